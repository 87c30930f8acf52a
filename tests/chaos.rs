//! A cluster under faults for about a minute, judged by the checker. `oncewire-soak --cluster` makes longer runs.
//!
//! This is a program of its own, so that it does not share the machine with the servers of other tests.

use std::process::Command;

use oncewire_soak::GatewayCommand;
use oncewire_soak::cluster::{Cluster, Fault, Round, Setup, Tally};

#[tokio::test]
async fn a_cluster_under_faults_loses_repeats_and_reorders_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let command = GatewayCommand { binary: env!("CARGO_BIN_EXE_oncewire").into(), arguments: Vec::new() };
    // No session shall expire because the machine is slow.
    let configuration = "session_retention_seconds = 600\n".to_owned();
    let cluster =
        Cluster::start(Setup { configuration, ..Setup::new(command, directory.path()) }).await.unwrap();
    let faults = [
        Fault::LinkStalled,
        Fault::NatsLeaderKilled,
        Fault::LateAppends,
        Fault::LinkLossy,
        Fault::GatewayFrozen,
        Fault::RollingRestart,
    ];
    let seed = std::env::var("ONCEWIRE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let round = Round { faults: &faults, clients: 8, rest_ms_max: 500, has_official_clients: false, seed };
    let mut tally = Tally::default();
    if let (_, Err(error)) = round.run(&cluster, &mut tally).await {
        panic!("{error:#}\n{tally}\nthe gateways' logs are in {}", directory.keep().display());
    }
    assert!(tally.counts.resumed >= 8, "the rolling restart alone moves every client: {tally}");
}

#[test]
fn the_controls_still_apply() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/soak/controls/run");
    let output = Command::new(script).arg("--check").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
