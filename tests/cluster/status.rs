//! `oncewire cluster status`.

use super::nodes::*;
use crate::support::wait_until;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_status_shows_leaders_and_session_counts_and_its_exit_code_reports_problems() {
    let cluster = Cluster::start();
    let status = || cluster.command(&["cluster", "status"]);
    expect_output(&mut status(), 1, &["start a gateway first"]).await;

    let (a, b) = cluster.pair().await;
    let sockets = (
        a.reliable("ann").await,
        b.reliable("bob").await,
        b.reliable("cy").await,
    );
    let version = env!("CARGO_PKG_VERSION");
    let first = format!("a ready {version} 1 of 1 1 1 0");
    let second = format!("b ready {version} 0 of 1 2 2 0");
    wait_until(async || {
        let output = status().output().await.unwrap();
        let words = String::from_utf8(output.stdout)
            .unwrap()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        output.status.success()
            && [&first, &second, "OW_H_chat n0", "No problems found."]
                .iter()
                .all(|part| words.contains(part))
    })
    .await;

    drop(sockets);
    tokio::join!(a.stop(), b.stop());
    expect_output(&mut status(), 1, &["no gateway is ready: start one"]).await;
}
