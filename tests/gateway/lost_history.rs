//! Starting on a data directory in which a file was damaged after a kill.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::json;
use tempfile::TempDir;

use crate::gateway::startup::{log_output, serve, serve_damaged};
use crate::support::*;

const OTHER: &str = "other";
const LAST_MESSAGE: &str = "the second message";

/// A data directory of a killed gateway. In each of two hubs, one session has two messages waiting.
struct KilledGatewayData {
    directory: TempDir,
    subscriber: Identity,
    bystander: Identity,
}

impl KilledGatewayData {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (mut process, address) = serve(directory.path(), &[]).await;
        let (bystander, _publisher) = publish_two(address, OTHER).await;
        let (subscriber, _publisher) = publish_two(address, HUB).await;
        process.child.kill().unwrap();
        Self {
            directory,
            subscriber,
            bystander,
        }
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn segment(&self) -> PathBuf {
        self.path()
            .join("hubs")
            .join(HUB)
            .join("00000000000000000000.seg")
    }

    fn log_command(&self, arguments: &[&str]) -> bool {
        let mut command = std::process::Command::new(BINARY);
        command
            .arg("log")
            .args(arguments)
            .arg("--data-dir")
            .arg(self.path());
        command.output().unwrap().status.success()
    }
}

async fn connect(address: SocketAddr, hub: &str, token: Token) -> Socket {
    let mut socket = Connector::new(address)
        .hub(hub)
        .token(&token)
        .offer(RELIABLE)
        .open()
        .await
        .unwrap();
    socket.read_connected().await;
    socket
}

async fn publish_two(address: SocketAddr, hub: &str) -> (Identity, [Socket; 2]) {
    let subscriber = connect(address, hub, Token::user("s").group("g")).await;
    let mut publisher = connect(address, hub, Token::user("p")).await;
    publisher.request_ok(publish("g", 1, "one")).await;
    publisher.request_ok(publish("g", 2, LAST_MESSAGE)).await;
    (subscriber.identity(), [subscriber, publisher])
}

async fn resume(address: SocketAddr, hub: &str, identity: &Identity) -> Socket {
    Connector::new(address)
        .hub(hub)
        .recover(identity)
        .offer(RELIABLE)
        .open()
        .await
        .unwrap()
}

async fn expect_both_messages(address: SocketAddr, hub: &str, identity: &Identity) {
    let heard = resume(address, hub, identity).await.drain().await;
    let data: Vec<_> = heard
        .iter()
        .filter_map(|message| message["data"].as_str())
        .collect();
    assert_eq!(data, ["one", LAST_MESSAGE]);
}

#[tokio::test]
async fn a_flipped_bit_in_the_last_commit_stops_that_hub_until_it_is_repaired() {
    let killed = KilledGatewayData::new().await;
    // The journal would repair the commit if that happened to share its sync with the other hub.
    std::fs::remove_file(killed.path().join("journal-0")).unwrap();
    let mut bytes = std::fs::read(killed.segment()).unwrap();
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(LAST_MESSAGE.as_bytes()) {
            bytes[at] ^= 1;
        }
    }
    std::fs::write(killed.segment(), bytes).unwrap();
    for _ in 0..2 {
        assert!(!killed.log_command(&["verify"]));
        let (process, address, health) = serve_damaged(killed.path(), &[]).await;
        resume(address, HUB, &killed.subscriber)
            .await
            .drain_until_close(1008)
            .await;
        expect_both_messages(address, OTHER, &killed.bystander).await;
        assert_eq!(health, (200, json!([HUB])));
        let log = log_output(process).await;
        assert!(
            log.contains("history is lost") && log.contains("oncewire log repair"),
            "{log}"
        );
    }
    assert!(killed.log_command(&["repair", "--hub", HUB]) && killed.log_command(&["verify"]));
    let (_process, address) = serve(killed.path(), &[]).await;
    resume(address, HUB, &killed.subscriber)
        .await
        .drain_until_close(1008)
        .await;
    publish_two(address, HUB).await;
}

#[tokio::test]
async fn garbage_after_the_newest_segment_is_ignored() {
    let killed = KilledGatewayData::new().await;
    let bytes = [
        std::fs::read(killed.segment()).unwrap(),
        b"garbage".to_vec(),
    ]
    .concat();
    std::fs::write(killed.segment(), bytes).unwrap();
    assert!(killed.log_command(&["verify"]));
    let (_process, address) = serve(killed.path(), &[]).await;
    expect_both_messages(address, HUB, &killed.subscriber).await;
}

#[tokio::test]
async fn a_log_without_its_beginning_is_not_replayed_from_the_middle() {
    let killed = KilledGatewayData::new().await;
    // An empty segment at the log's end, as after a roll: that of a new hub has no records.
    let end = u64::from_le_bytes(
        std::fs::read(killed.path().join(format!("high-water/{HUB}.mark"))).unwrap()[16..24]
            .try_into()
            .unwrap(),
    );
    assert!(killed.log_command(&["remove", "--hub", OTHER]));
    let store =
        oncewire::store::EmbeddedStore::open(killed.path(), |_| oncewire::config::Durability::Sync)
            .unwrap();
    oncewire::store::Store::open(
        &store,
        &oncewire_protocol::wire::HubName::new(OTHER).unwrap(),
    )
    .await
    .unwrap();
    drop(store);
    let empty = killed
        .path()
        .join("hubs")
        .join(OTHER)
        .join("00000000000000000000.seg");
    std::fs::copy(
        empty,
        killed.segment().with_file_name(format!("{end:020}.seg")),
    )
    .unwrap();
    assert!(killed.log_command(&["verify"]));

    std::fs::remove_file(killed.segment()).unwrap();
    assert!(!killed.log_command(&["verify"]));
    let (_process, _, health) = serve_damaged(killed.path(), &[]).await;
    assert_eq!(health, (200, json!([HUB])));
}

#[tokio::test]
async fn a_deleted_or_changed_secret_is_reported() {
    for is_deleted in [true, false] {
        let killed = KilledGatewayData::new().await;
        let path = killed.path().join("reconnection-secret");
        if is_deleted {
            std::fs::remove_file(path)
        } else {
            std::fs::write(path, [1; 32])
        }
        .unwrap();
        let (process, address) = serve(killed.path(), &[]).await;
        resume(address, HUB, &killed.subscriber)
            .await
            .drain_until_close(1008)
            .await;
        let log = log_output(process).await;
        assert!(
            log.contains("the reconnection secret does not match"),
            "{log}"
        );
    }
}
