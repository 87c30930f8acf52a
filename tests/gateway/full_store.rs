//! Backlogs that fill a store which others use too. These tests need no root: without it, the volume is simulated.

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::*;

const MIB: u64 = 1 << 20;
const VOLUME_BYTES: u64 = 128 * MIB;
/// The part of the volume that others leave at first.
const FREE_BYTES: u64 = 24 * MIB;

/// Hubs that each have the same subscriptions on the group `in`.
pub struct Queues {
    pub address: SocketAddr,
    /// Each hub, with the number of jobs that it has accepted.
    hubs: Vec<(&'static str, u64)>,
    names: Vec<String>,
    pub job_bytes: usize,
}

impl Queues {
    pub async fn create(
        address: SocketAddr,
        hubs: &[&'static str],
        subscription_count: usize,
        job_bytes: usize,
    ) -> Self {
        let queues = Self {
            address,
            hubs: hubs.iter().map(|hub| (*hub, 0)).collect(),
            names: (0..subscription_count).map(|n| format!("s{n}")).collect(),
            job_bytes,
        };
        let settings = json!({"groups": ["in"], "ackWaitSeconds": 3600});
        for hub in hubs {
            for name in &queues.names {
                let path = format!("subscriptions/{name}");
                let response = queues.call("PUT", hub, &path, &settings).await;
                assert_eq!(response.status, 201);
            }
        }
        queues
    }

    /// Publishes to the hubs in turn, until `refusals_max` sends in a row are refused.
    pub async fn fill(&mut self, refusals_max: usize) {
        let mut refusals = 0;
        for index in (0..self.hubs.len()).cycle() {
            if self.send(index).await {
                refusals = 0;
                continue;
            }
            refusals += 1;
            if refusals == refusals_max {
                break;
            }
            wait_quiet_period().await;
        }
        assert!(self.hubs.iter().all(|(_, count)| *count > 0));
    }

    /// Completes all jobs, and expects publishing to resume.
    pub async fn drain(&mut self) {
        self.complete_all().await;
        for index in 0..self.hubs.len() {
            wait_until(async || self.send(index).await).await;
        }
    }

    /// Expects every subscription to deliver all its jobs in order. One is drained at a time, so the others keep
    /// their jobs. The first worker of a hub has a new socket.
    pub async fn complete_all(&self) {
        for &(hub, count) in &self.hubs {
            self.drain_by_socket(hub, &self.names[0], count).await;
            for name in &self.names[1..] {
                with_timeout(self.drain_by_pulls(hub, name, count)).await;
            }
        }
    }

    /// Sends the next job to a hub. Returns false if it is refused.
    pub async fn send(&mut self, index: usize) -> bool {
        let (hub, number) = self.hubs[index];
        let target = format!("/api/hubs/{hub}/groups/in/:send");
        let request = signed_at(self.address, "POST", &target)
            .header("content-type", "text/plain")
            .body(self.job(number));
        let status = request.send().await.status;
        assert!(matches!(status, 202 | 429 | 503), "{status}");
        self.hubs[index].1 += u64::from(status == 202);
        status == 202
    }

    async fn drain_by_socket(&self, hub: &str, name: &str, count: u64) {
        let token = Token::user("worker").role("oncewire.subscribe");
        let connector = Connector::new(self.address).hub(hub).token(&token);
        let opened = connector.offer(RELIABLE).open_until_served();
        let mut socket = with_timeout(opened).await.unwrap();
        socket.read_connected().await;
        let mut request = json!({"type": "subscribe", "subscription": name, "credit": 1});
        for number in 0..=count {
            request["ackId"] = json!(number + 1);
            socket.send(request.clone()).await;
            let mut is_acked = false;
            let mut job = None;
            while !is_acked || (job.is_none() && number < count) {
                let frame = socket.read().await;
                if frame["type"] != "ack" {
                    let sequence_id = frame["sequenceId"].as_u64().unwrap();
                    socket.send(sequence_ack(sequence_id)).await;
                    assert!(frame["data"] == self.job(number), "job {number}");
                    job = Some(frame["delivery"]["id"].clone());
                } else if frame["success"] == true {
                    is_acked = true;
                } else {
                    assert_eq!(frame["error"]["name"], "InternalServerError");
                    wait_quiet_period().await;
                    socket.send(request.clone()).await;
                }
            }
            request = json!({"type": "settle", "subscription": name, "delivery": job, "outcome": "complete"});
        }
        socket.close(1000).await;
    }

    async fn drain_by_pulls(&self, hub: &str, name: &str, count: u64) {
        let pull = format!("subscriptions/{name}/:pull?max=100&waitSeconds=1");
        let mut number = 0;
        while number < count {
            let pulled = self.call("POST", hub, &pull, &Value::Null).await.json();
            let mut settlements = Vec::new();
            for job in pulled["value"].as_array().unwrap() {
                assert!(job["data"] == self.job(number), "job {number} of {name}");
                number += 1;
                let delivery = &job["delivery"]["id"];
                settlements.push(
                    json!({"subscription": name, "delivery": delivery, "outcome": "complete"}),
                );
            }
            if !settlements.is_empty() {
                let body = json!({"settle": settlements});
                let response = self.call("POST", hub, ":transaction", &body).await;
                assert_eq!(response.status, 202);
            }
        }
    }

    /// Sends a request, and retries it after a 503.
    async fn call(
        &self,
        method: &'static str,
        hub: &str,
        path: &str,
        body: &Value,
    ) -> HttpResponse {
        let mut request = signed_at(self.address, method, &format!("/api/hubs/{hub}/{path}"));
        if !body.is_null() {
            request = request
                .header("content-type", "application/json")
                .body(body.to_string());
        }
        with_timeout(async {
            loop {
                let response = request.send().await;
                if response.status != 503 {
                    return response;
                }
                wait_quiet_period().await;
            }
        })
        .await
    }

    fn job(&self, number: u64) -> String {
        format!("{number} {}", "x".repeat(self.job_bytes))
    }
}

/// A volume of `VOLUME_BYTES`, of which others have taken all but `FREE_BYTES`.
struct SharedVolume {
    directory: TempDir,
    is_mounted: bool,
}

impl SharedVolume {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args([
                "-t",
                "tmpfs",
                "-o",
                &format!("size={VOLUME_BYTES}"),
                "tmpfs",
            ])
            .arg(directory.path())
            .output();
        let volume = Self {
            directory,
            is_mounted: mounted.is_ok_and(|output| output.status.success()),
        };
        volume.allocate("first", VOLUME_BYTES - FREE_BYTES);
        volume
    }

    async fn start_gateway(&self) -> GatewayProcess {
        self.start_gateway_with("").await
    }

    async fn start_gateway_with(&self, settings: &str) -> GatewayProcess {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(settings.as_bytes()).unwrap();
        let size = VOLUME_BYTES.to_string();
        let simulated = [("ONCEWIRE_TEST_VOLUME_BYTES", size.as_str())];
        let variables = if self.is_mounted { &[][..] } else { &simulated };
        let data_dir = self.path("data");
        let arguments = [
            "--data-dir",
            data_dir.to_str().unwrap(),
            "--config",
            file.path().to_str().unwrap(),
        ];
        GatewayProcess::start_on_with_env("disk", variables, &arguments).await
    }

    /// Takes all free space, as another program might.
    fn exhaust(&self) {
        let free_bytes = if self.is_mounted {
            let volume = statvfs(self.directory.path()).unwrap();
            volume.f_bavail * volume.f_frsize
        } else {
            VOLUME_BYTES - self.simulated_usage()
        };
        self.allocate("second", free_bytes);
    }

    fn simulated_usage(&self) -> u64 {
        VOLUME_BYTES - FREE_BYTES + oncewire::store::disk_usage(&self.path("data"))
    }

    fn allocate(&self, name: &str, bytes: u64) {
        let file = File::create(self.path(name)).unwrap();
        fallocate(file, FallocateFlags::empty(), 0, bytes).unwrap();
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for SharedVolume {
    fn drop(&mut self) {
        if self.is_mounted {
            let mut umount = Command::new("umount");
            let _ = umount.arg("--lazy").arg(self.directory.path()).status();
        }
    }
}

#[tokio::test]
async fn workers_drain_ten_subscriptions_on_one_group_that_have_filled_a_shared_disk() {
    let volume = SharedVolume::new();
    let gateway = volume.start_gateway().await;
    let mut queues = Queues::create(gateway.address, &["one"], 10, 50_000).await;
    queues.fill(10).await;
    queues.drain().await;
}

#[tokio::test]
async fn workers_drain_several_hubs_after_a_restart_on_a_disk_that_others_have_filled() {
    let volume = SharedVolume::new();
    let mut gateway = volume.start_gateway().await;
    let mut queues = Queues::create(gateway.address, &["one", "two"], 3, 50_000).await;
    // The newest jobs are not in pages yet.
    queues.fill(1).await;
    gateway.child.kill().unwrap();
    volume.exhaust();

    let gateway = volume.start_gateway().await;
    queues.address = gateway.address;
    queues.drain().await;
}

#[tokio::test]
async fn a_message_is_refused_unless_its_pages_fit_and_limits_follow_the_free_space() {
    let volume = SharedVolume::new();
    let gateway = volume.start_gateway().await;
    let mut queues = Queues::create(gateway.address, &["one"], 30, 900_000).await;
    let subscription = queues.call("GET", "one", "subscriptions/s0", &Value::Null);
    let limit = subscription.await.json()["backlogBytesMax"]
        .as_u64()
        .unwrap();
    assert!(limit <= FREE_BYTES / 4, "{limit}");

    assert!(!queues.send(0).await);
    queues.job_bytes = 1_000;
    assert!(queues.send(0).await);
}

#[tokio::test]
async fn a_hub_is_repaired_on_a_disk_that_others_have_filled() {
    let volume = SharedVolume::new();
    let mut gateway = volume.start_gateway().await;
    let mut queues = Queues::create(gateway.address, &["one"], 1, 50_000).await;
    queues.fill(10).await;
    let pages = volume.path("data/hubs/one/pages");
    let first_page = || std::fs::read_dir(&pages).ok()?.next();
    wait_until(async || first_page().is_some()).await;
    gateway.child.kill().unwrap();
    std::fs::write(first_page().unwrap().unwrap().path(), "damaged").unwrap();
    volume.exhaust();

    let mut repair = Command::new(BINARY);
    repair.args(["log", "repair", "--data-dir"]);
    let output = repair.arg(volume.path("data")).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("hub one: repaired"), "{output:?}");
}

#[tokio::test]
#[ignore = "takes minutes"]
async fn manual_workers_drain_small_jobs_on_a_full_disk_with_log_retention() {
    let volume = SharedVolume::new();
    let gateway = volume
        .start_gateway_with("log_retention_seconds = 3600")
        .await;
    let mut queues = Queues::create(gateway.address, &["one"], 10, 10).await;
    queues.fill(10).await;
    volume.exhaust();
    queues.complete_all().await;
}
