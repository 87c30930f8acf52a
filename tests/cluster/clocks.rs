//! A gateway whose wall clock differs from that of NATS.

use super::nodes::*;
use crate::gateway::lag::metric;
use crate::support::*;

#[tokio::test]
#[ignore = "needs nats-server and libfaketime"]
async fn with_a_wrong_clock_a_gateway_is_not_ready_and_does_not_start() {
    let library = libfaketime();
    let cluster = Cluster::start();
    let directory = tempfile::tempdir().unwrap();
    let clock = directory.path().join("clock");
    let next = directory.path().join("next");
    let set_clock = |offset| {
        std::fs::write(&next, offset)
            .and_then(|()| std::fs::rename(&next, &clock))
            .unwrap()
    };
    let mut command = cluster.serve("a");
    command
        .env("LD_PRELOAD", library)
        .env("FAKETIME_TIMESTAMP_FILE", &clock);
    command.envs([
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ]);
    for (offset, said) in [("+1h", "clock is +3"), ("-1h", "clock is -3")] {
        set_clock(offset);
        expect_output(&mut command, 2, &[said, "run NTP"]).await;
    }
    set_clock("+0");
    let a = Node::start(&mut command).await;
    set_clock("+1h");
    a.wait_for_line("/api/health", r#"{"status":"clock-skew"}"#)
        .await;
    let lag_seconds = metric(a.address, "lag_seconds").await;
    assert!(lag_seconds < 3_000.0, "the jump is taken for lag");
}
