//! A data directory on a small file system that fills up and is then freed.

mod repair;

use std::path::PathBuf;
use std::process::Command;

use oncewire_soak::GatewayCommand;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::gateway::rest::subscriptions::Api;
use crate::support::*;

/// A payload size large enough for a few messages to fill the disk.
const PAYLOAD_BYTES: usize = 200_000;

/// A temporary file system, by default of 16 MiB.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn mount() -> Self {
        Self::mount_with("size=16m")
    }

    fn mount_with(options: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "tmpfs"])
            .arg(directory.path())
            .output()
            .unwrap();
        assert!(mounted.status.success(), "{mounted:?}");
        Self(directory)
    }

    /// Returns the path of a filler file that the test can delete to free space.
    fn ballast(&self) -> PathBuf {
        self.0.path().join("ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(self.0.path())
            .status();
    }
}

fn large_publish(ack_id: u64) -> Value {
    publish(
        "g",
        ack_id,
        &format!("{ack_id} {}", "x".repeat(PAYLOAD_BYTES)),
    )
}

fn is_from(message: &Value, ack_id: u64) -> bool {
    message["data"]
        .as_str()
        .is_some_and(|data| data.starts_with(&format!("{ack_id} ")))
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn on_a_full_disk_publishes_are_refused_and_everything_else_works() {
    let disk = SmallDisk::mount();
    let data_dir = disk.0.path().join("data");
    let command = GatewayCommand::on_disk(&PathBuf::from(BINARY), &data_dir, "sync");
    let mut gateway = oncewire_soak::Gateway::start(command).await.unwrap();
    let open =
        async |address, token: Token| Connector::new(address).session(RELIABLE, &token).await;
    let address = gateway.address();
    let mut subscriber = open(address, Token::user("s").group("g")).await;
    let mut publisher = open(address, Token::user("p")).await;
    let identities = [subscriber.identity(), publisher.identity()];

    let mut sequence_id = 0;
    let mut full_at = None;
    for ack_id in 1..200 {
        let ack = publisher.request_ack(large_publish(ack_id)).await;
        if ack["success"] == false {
            assert_eq!(ack["error"]["name"], "InternalServerError", "{ack}");
            full_at = Some(ack_id);
            break;
        }
        let message = subscriber.read().await;
        assert!(
            is_from(&message, ack_id),
            "message {ack_id} arrives in order"
        );
        sequence_id = message["sequenceId"].as_u64().unwrap();
        subscriber.send(sequence_ack(sequence_id)).await;
        if ack_id == 1 {
            // Fill the disk with another file, because space used by the log would be freed automatically.
            std::fs::write(disk.ballast(), vec![1; 16 << 20]).unwrap_err();
        }
    }
    let full_at = full_at.expect("the 16 MiB disk never filled up");
    assert!(full_at > 1);

    // Retries are refused too, and refused messages are not delivered.
    for _ in 0..3 {
        publisher
            .request_refused(large_publish(full_at), "InternalServerError")
            .await;
    }
    subscriber.expect_quiet_on_a_full_disk().await;
    subscriber.cut();
    let mut subscriber = Connector::new(address).resume(&identities[0]).await;
    subscriber.expect_quiet_on_a_full_disk().await;

    // With space available, the same request is executed exactly once.
    std::fs::remove_file(disk.ballast()).unwrap();
    publisher.request_ok(large_publish(full_at)).await;
    publisher
        .request_refused(large_publish(full_at), "Duplicate")
        .await;
    let message = subscriber.read().await;
    assert!(is_from(&message, full_at) && message["sequenceId"].as_u64() > Some(sequence_id));

    // The same holds after a crash.
    gateway.kill().await.unwrap();
    gateway.restart().await.unwrap();
    let mut publisher = Connector::new(address).resume(&identities[1]).await;
    publisher
        .request_refused(large_publish(full_at), "Duplicate")
        .await;
    let mut subscriber = Connector::new(address).resume(&identities[0]).await;
    let heard = subscriber.drain().await;
    assert!(
        heard.last().is_some_and(|last| is_from(last, full_at)),
        "{} messages",
        heard.len()
    );
    let ids: Vec<_> = heard
        .iter()
        .map(|message| message["sequenceId"].as_u64())
        .collect();
    assert!(ids.is_sorted_by(|a, b| a < b), "{ids:?}");
}

/// Publishes until a request is accepted or refused, as `is_accepted` says. Returns the last ack id.
async fn publish_until(publisher: &mut Socket, mut ack_id: u64, is_accepted: bool) -> u64 {
    loop {
        let ack = publisher.request_ack(large_publish(ack_id)).await;
        if ack["success"] == is_accepted {
            return ack_id;
        }
        if is_accepted {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        } else {
            ack_id += 1;
        }
    }
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_full_disk_heals_by_itself_also_after_a_restart() {
    let disk = SmallDisk::mount();
    let data_dir = disk.0.path().join("data");
    let command = GatewayCommand::on_disk(&PathBuf::from(BINARY), &data_dir, "sync");
    let mut gateway = oncewire_soak::Gateway::start(command).await.unwrap();
    let address = gateway.address();
    let open = async |token: Token| Connector::new(address).session(RELIABLE, &token).await;
    let mut idle = Vec::new();
    for session in 0..100 {
        let groups = (0..20).map(|group| format!("group-{session}-{group}"));
        idle.push(open(groups.fold(Token::user("idle"), |token, group| token.group(&group))).await);
    }
    // The subscriber's messages keep the disk full until it acknowledges them.
    let mut subscriber = open(Token::user("s").group("g")).await;
    let mut publisher = open(Token::user("p")).await;
    let refused = publish_until(&mut publisher, 1, false).await;
    let health = || async { HttpRequest::new(address, "GET", "/api/health").send().await };
    assert_eq!(health().await.json()["status"], "full");

    // Another file takes the remaining space, so the write fails.
    gateway.kill().await.unwrap();
    std::fs::write(disk.ballast(), vec![1; 16 << 20]).unwrap_err();
    gateway.restart().await.unwrap();
    assert_eq!(health().await.status, 200);
    Connector::new(address).resume(&idle[0].identity()).await;
    subscriber = Connector::new(address).resume(&subscriber.identity()).await;
    for _ in 1..refused {
        let sequence_id = subscriber.read().await["sequenceId"].as_u64().unwrap();
        subscriber.send(sequence_ack(sequence_id)).await;
    }
    publisher = Connector::new(address).resume(&publisher.identity()).await;
    let healed = publish_until(&mut publisher, refused, true);
    let timeout = oncewire_harness::hang_timeout(std::time::Duration::from_secs(120));
    tokio::time::timeout(timeout, healed)
        .await
        .expect("the log is trimmed");
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_retained_log_is_readable_on_a_full_disk_and_never_fills_it() {
    let disk = SmallDisk::mount();
    let file = disk.0.path().join("oncewire.toml");
    let settings = format!(
        "data_dir = {:?}\nlog_retention_seconds = 3600",
        disk.0.path().join("data")
    );
    std::fs::write(&file, settings).unwrap();
    let gateway =
        GatewayProcess::start_on(None, "disk", &["--config", file.to_str().unwrap()]).await;
    let mut publisher = gateway.reliable("p").await.unwrap();
    // Twice the size of the disk.
    for ack_id in 1..=160 {
        with_timeout(async {
            while publisher.request_ack(large_publish(ack_id)).await["success"] == false {
                wait_quiet_period().await;
            }
        })
        .await;
    }
    std::fs::write(disk.ballast(), vec![1; 16 << 20]).unwrap_err();
    let target = format!("/api/hubs/{HUB}/groups/g/messages?last=8");
    let page = signed_at(gateway.address, "GET", &target)
        .send()
        .await
        .json();
    let messages = page["value"].as_array().unwrap();
    assert!(
        messages.len() == 8
            && messages
                .iter()
                .zip(153..)
                .all(|(message, id)| is_from(message, id))
    );
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_worker_drains_a_backlog_on_a_full_disk() {
    let disk = SmallDisk::mount();
    std::fs::write(disk.ballast(), vec![1; 12 << 20]).unwrap();
    let data_dir = disk.0.path().join("data");
    let gateway =
        GatewayProcess::start_on(None, "disk", &["--data-dir", data_dir.to_str().unwrap()]).await;
    let api = Api::new([gateway.address]);
    api.create("jobs", json!({"groups": ["jobs"]})).await;
    let job = |number: u64| format!("{number} {}", "x".repeat(20_000));

    // A trim may free space after a refusal, so go on until the refusals last.
    let mut count = 0;
    let mut refusals = 0;
    while refusals < 10 {
        let outcome = api.send("jobs", &job(count)).await;
        if outcome == "202" {
            count += 1;
            refusals = 0;
            continue;
        }
        assert!(matches!(&outcome[..3], "429" | "503"), "{outcome}");
        refusals += 1;
        wait_quiet_period().await;
    }
    api.expect("jobs", json!({"waiting": count})).await;
    assert!(count > 10, "{count}");

    for number in 0..count {
        let message = api.take_one("jobs").await;
        assert!(is_from(&message, number), "job {number} arrives in order");
        assert_eq!(api.settle(&message, "complete").await, "204");
    }
    let pages = data_dir.join("hubs").join(HUB).join("pages");
    wait_until(async || std::fs::read_dir(&pages).unwrap().next().is_none()).await;
    wait_until(async || api.send("jobs", &job(count)).await == "202").await;
}
