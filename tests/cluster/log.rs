//! `oncewire log` on NATS.

use super::nodes::*;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_hub_is_inspected_while_it_runs_and_gets_a_new_epoch_after_its_stream_was_wiped() {
    let cluster = Cluster::start();
    let log = async |arguments: &[&str], code, said: &[&str]| {
        // The container image sets this variable for every store.
        let mut command = cluster.command(&[&["log"], arguments].concat());
        expect_output(command.env("ONCEWIRE_DATA_DIR", "nowhere"), code, said).await;
    };
    let a = cluster.node("a").await;
    log(&["inspect"], 0, &["there are no hubs"]).await;
    let mut ann = a.reliable("ann").await;
    ann.request_ok(publish_no_echo(1, "hello")).await;
    let identity = ann.identity();
    drop(ann);
    log(
        &["inspect"],
        0,
        &["hub chat: ok", "publishes: ", "sessions opened: "],
    )
    .await;
    log(&["verify", "--hub", "chat"], 0, &["1 sessions: ok"]).await;
    log(&["remove", "--hub", "other"], 1, &["there is no hub other"]).await;
    log(&["repair", "--discard"], 0, &["hub chat: not damaged"]).await;
    log(
        &["repair", "--restored", "--discard"],
        1,
        &["stop all gateways first"],
    )
    .await;
    a.stop().await;
    log(
        &["repair", "--restored", "--dry-run"],
        0,
        &["would be kept"],
    )
    .await;
    log(&["verify", "--hub", "chat"], 0, &["1 sessions: ok"]).await;
    log(
        &["repair", "--data-dir", "typed"],
        1,
        &["no data directory typed"],
    )
    .await;

    cluster
        .nats
        .request("$JS.API.STREAM.PURGE.OW_H_chat", r#"{"keep":1}"#)
        .unwrap();
    log(&["verify"], 1, &["hub chat: failed: the log begins at"]).await;
    log(&["repair"], 1, &["the log begins at", "Add --discard"]).await;
    cluster
        .nats
        .request("$JS.API.STREAM.DELETE.OW_H_chat", "")
        .unwrap();
    log(
        &["verify"],
        1,
        &["the stream is gone", "oncewire log repair --discard"],
    )
    .await;
    log(&["repair"], 1, &["the stream is gone", "Add --discard"]).await;
    log(
        &["repair", "--discard", "--dry-run"],
        0,
        &["hub chat: would be emptied"],
    )
    .await;
    log(
        &["repair", "--discard"],
        0,
        &["hub chat: empty, in a new epoch"],
    )
    .await;
    let a = cluster.node("a").await;
    a.reliable("bob")
        .await
        .request_ok(publish_no_echo(1, "anew"))
        .await;
    a.recover(&identity).await.expect_close(1008).await;
    a.stop().await;
    log(&["remove", "--hub", "chat"], 0, &["hub chat: removed"]).await;
    log(&["verify"], 0, &["there are no hubs"]).await;
}
