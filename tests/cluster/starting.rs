//! What a start refuses, and what it finds.

use crate::nodes::*;

#[tokio::test]
async fn what_does_not_go_with_nats_is_refused_before_it_is_dialled() {
    let nats = "--store nats --nats-url nats://127.0.0.1:1";
    for (arguments, said) in [
        (format!("serve {nats} --nats-replicas 1"), "--allow-single-replica"),
        (format!("serve {nats} --durability os"), "durability does not go with the nats store"),
        ("dev --store nats".to_owned(), "use serve --store nats"),
    ] {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_oncewire"));
        expect_output(command.args(arguments.split(' ')).kill_on_drop(true), 2, &[said]).await;
    }
}

#[tokio::test]
async fn a_configured_reconnection_secret_replaces_the_one_in_nats() {
    let cluster = Cluster::start();
    let secret = "a secret that is not kept in NATS at all";
    let with_secret =
        async |name| Node::start(cluster.serve(name).env("ONCEWIRE_RECONNECTION_SECRET", secret)).await;
    let (a, b, without) = tokio::join!(with_secret("a"), with_secret("b"), cluster.node("c"));
    let ann = a.reliable("ann").await.identity();
    without.recover(&ann).await.expect_close(1008).await;
    b.recover(&ann).await.done(say(1, "here")).await;
}
