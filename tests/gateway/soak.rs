//! Short soak runs under load and faults, verified by the checker.

use std::path::PathBuf;
use std::time::Duration;

use oncewire_soak::storage::{self, Outcome, Target};
use oncewire_soak::{
    FastLoad, FeatureLoad, Gateway, GatewayCommand, Request, Round, SlowAckScenario, check_report,
    run,
};

use crate::support::{BINARY, patient, scaled_count};

fn in_memory() -> GatewayCommand {
    GatewayCommand {
        binary: PathBuf::from(BINARY),
        arguments: vec!["--store=memory".to_owned()],
    }
}

#[tokio::test]
async fn clients_whose_sockets_are_cut_lose_duplicate_and_reorder_nothing() {
    let mut gateway = Gateway::start(in_memory()).await.unwrap();
    let round = Round {
        outcomes_min: 2_000,
        seed: 1,
        ..Round::default()
    };
    let report = run(&mut gateway, &round).await.unwrap();
    check_report(&report).unwrap();
    assert!(report.cuts > 0 && report.counts.resumed > 0, "{report}");
    gateway.stop().await.unwrap();
}

#[tokio::test]
async fn a_round_leaves_no_session_for_the_next_one() {
    let mut gateway = Gateway::start(in_memory()).await.unwrap();
    run(&mut gateway, &Round::default()).await.unwrap();
    let request = Request::new("GET", "soak", "groups/everybody/connections");
    let (_, members) = request.send(gateway.address()).await;
    assert_eq!(members["value"], serde_json::json!([]));
    gateway.stop().await.unwrap();
}

#[tokio::test]
async fn a_gateway_that_forgets_its_sessions_does_not_pass() {
    let mut gateway = Gateway::start(in_memory()).await.unwrap();
    let round = Round {
        kills: 1,
        clients: 4,
        outcomes_min: 50,
        seed: 2,
        ..Round::default()
    };
    let error = run(&mut gateway, &round).await.err().unwrap();
    assert!(format!("{error:#}").contains("is lost"), "{error:#}");
}

#[tokio::test]
#[ignore = "slow"]
async fn gateways_that_are_killed_lose_duplicate_and_reorder_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let binary = PathBuf::from(BINARY);
    let fast = FastLoad {
        subscribers: 3,
        publishes_per_second: 500,
        ack_speedup: 5,
    };
    let configuration = directory.path().join("oncewire.toml");
    let features = FeatureLoad::start().await.unwrap();
    std::fs::write(
        &configuration,
        patient(&(features.configuration() + &fast.configuration())),
    )
    .unwrap();
    let mut command = GatewayCommand::on_disk(&binary, &directory.path().join("data"), "sync");
    command
        .arguments
        .extend(["--config".to_owned(), configuration.display().to_string()]);
    let mut gateway = Gateway::start(command).await.unwrap();
    let round = Round {
        kills: 15,
        stops_permille: 250,
        // Sometimes long enough for an ack floor to be appended before the kill.
        run_jitter: Duration::from_millis(1_800),
        pause_ms_max: 50,
        fast: Some(fast),
        features: Some(features),
        seed: 3,
        ..Round::default()
    };
    let report = run(&mut gateway, &round).await.unwrap();
    check_report(&report).unwrap();
    assert!(report.counts.resumed >= 15 && report.stops > 0, "{report}");
    let redelivered = report.redelivered.unwrap();
    assert!(
        redelivered.terminations_checked > 0 && redelivered.eager.count > 0,
        "{report}"
    );
    gateway.stop().await.unwrap();
}

#[tokio::test]
async fn a_client_that_acknowledges_every_5_s_stays_within_the_default_limits() {
    let mut gateway = Gateway::start(in_memory()).await.unwrap();
    let cut_every = Some(Duration::from_millis(700));
    for (hub, cut_every) in [("one_socket", None), ("cut", cut_every)] {
        let report = SlowAckScenario {
            hub,
            publishes_per_second: 500,
            seconds: 2,
            cut_every,
        }
        .run(&gateway)
        .await
        .unwrap();
        assert!(report.is_ok(), "{report}\n{}", report.verdict);
        assert_eq!((report.sent, report.delivered), (1_000, 1_000));
        assert_eq!(report.cuts > 0, cut_every.is_some(), "{report}");
    }
    gateway.stop().await.unwrap();
}

#[tokio::test]
async fn outbox_limits_too_low_for_a_slowly_acknowledging_client_show_in_the_report() {
    let directory = tempfile::tempdir().unwrap();
    let configuration = directory.path().join("oncewire.toml");
    std::fs::write(&configuration, "outbox_messages_max = 100\n").unwrap();
    let mut command = in_memory();
    command
        .arguments
        .extend(["--config".to_owned(), configuration.display().to_string()]);
    let mut gateway = Gateway::start(command).await.unwrap();
    let report = SlowAckScenario {
        hub: "h",
        publishes_per_second: 500,
        seconds: 2,
        cut_every: None,
    }
    .run(&gateway)
    .await
    .unwrap();
    assert!(
        !report.is_ok() && report.failure.is_some() && report.counts.closed > 0,
        "{report}"
    );
    gateway.stop().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_file_that_is_extended_or_replaced_by_an_older_copy_is_survived_or_reported() {
    let binary = PathBuf::from(BINARY);
    let mut cases = Vec::new();
    // These seeds cover a kill and a stop.
    let seeds = scaled_count(44..56, 25..75);
    let summary = storage::run(&binary, Target::Disk, seeds, |case| {
        cases.push(case.to_owned())
    })
    .await
    .unwrap();
    assert_eq!(summary.failed, 0, "{}", cases.join("\n"));
    for outcome in [Outcome::Survived, Outcome::SessionsEnded] {
        assert!(summary.count(outcome) > 0, "{summary}");
    }
}
