//! Runs a cluster under faults, and validates the history with the checker. Use `oncewire-soak --cluster`
//! for longer runs.
//!
//! `tests/run --all` runs it alone, so that it does not share the machine with the servers of other Rust
//! tests.

use oncewire_soak::cluster::{Cluster, Fault, Round, Setup, Stats};
use oncewire_soak::{FeatureLoad, GatewayCommand};

use crate::support::BINARY;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_cluster_under_faults_loses_duplicates_and_reorders_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let command = GatewayCommand {
        binary: BINARY.into(),
        arguments: Vec::new(),
    };
    let features = FeatureLoad::start().await.unwrap();
    // Sessions must not expire on a slow machine.
    let configuration = "session_retention_seconds = 600\n".to_owned() + &features.configuration();
    let cluster = Cluster::start(Setup {
        configuration,
        ..Setup::new(command, directory.path())
    })
    .await
    .unwrap();
    let faults = [
        Fault::LinkStalled,
        Fault::LinkLossy,
        Fault::GatewayFrozen,
        Fault::NatsLeaderKilled,
        Fault::LateAppends,
        Fault::RollingRestart,
    ];
    let seed = std::env::var("ONCEWIRE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let features = Some(features);
    let round = Round {
        faults: &faults,
        clients: 8,
        pause_ms_max: 500,
        has_official_clients: false,
        features,
        seed,
    };
    let mut stats = Stats::default();
    if let (_, Err(error)) = round.run(&cluster, &mut stats).await {
        panic!(
            "{error:#}\n{stats}\nthe gateways' logs are in {}",
            directory.keep().display()
        );
    }
    assert!(
        stats.counts.resumed >= 8,
        "the rolling restart alone moves every client: {stats}"
    );
}
