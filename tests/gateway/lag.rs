//! A single gateway whose writes hang.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_json::json;
use tempfile::TempDir;

use crate::gateway::rest::subscriptions::Api;
use crate::support::*;

/// The body of the health check of a gateway that lags.
pub const LAGGING: &str = r#"{"status":"lagging"}"#;

async fn get(address: SocketAddr, path: &str) -> (u16, String) {
    let response = HttpRequest::new(address, "GET", path).send().await;
    (response.status, String::from_utf8(response.body).unwrap())
}

/// Returns the status and the body of the health check.
pub async fn health(address: SocketAddr) -> (u16, String) {
    get(address, "/api/health").await
}

/// Waits until the health check has this status and body.
pub async fn wait_for_health(address: SocketAddr, status: u16, body: &str) {
    wait_until(async || health(address).await == (status, body.to_owned())).await;
}

/// Returns the value of a metric that has no labels.
pub async fn metric(address: SocketAddr, name: &str) -> f64 {
    let mut text = String::new();
    // A scrape may time out where a test has shortened the timeout of requests.
    wait_until(async || {
        let (status, body) = get(address, "/metrics").await;
        text = body;
        status == 200
    })
    .await;
    let prefix = format!("oncewire_{name} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
    value.unwrap().parse().unwrap()
}

/// Checks what a gateway says while its writes hang.
async fn expect_hanging_writes(address: SocketAddr) {
    let api = Api::new([address]);
    let request = api.request("PUT", "subscriptions/jobs", &json!({"groups": ["in"]}));
    assert_eq!(request.send().await.status, 503);
    wait_for_health(address, 503, LAGGING).await;
    assert_eq!(get(address, "/livez").await.0, 200);
    assert!(metric(address, "lag_seconds").await > 10.0);
    assert_eq!(metric(address, "lagging").await, 1.0);
    let response = request.send().await;
    let text = String::from_utf8(response.body).unwrap();
    assert_eq!(response.status, 503);
    assert!(
        text.contains("s behind in writing to its storage"),
        "{text}"
    );
}

#[tokio::test]
async fn a_gateway_whose_appends_hang_is_not_ready_and_says_why() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(Arc::new(store.clone()), |config| {
        config.metrics = true;
        config.request_timeout_seconds = 1;
    })
    .await;
    let _ann = gateway.reliable("ann").await;
    store.pause();
    expect_hanging_writes(gateway.address()).await;
    store.resume();
    wait_for_health(gateway.address(), 200, "").await;
}

/// A temporary file system that can be frozen.
struct Volume(TempDir);

impl Volume {
    fn mount() -> Self {
        let volume = Self(tempfile::tempdir().unwrap());
        volume.run(
            "truncate -s 2G image && mkfs.ext4 -q image && mkdir data && mount -o loop image data",
        );
        volume
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn run(&self, script: &str) {
        assert!(shell(self.0.path(), script), "{script}");
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        shell(
            self.0.path(),
            "fsfreeze --unfreeze data; umount --lazy data",
        );
    }
}

fn shell(directory: &Path, script: &str) -> bool {
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(directory);
    command.output().unwrap().status.success()
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn manual_on_a_frozen_volume_a_gateway_is_not_ready_whether_or_not_its_hub_is_open() {
    for is_hub_open in [true, false] {
        let volume = Volume::mount();
        let config = volume.0.path().join("oncewire.toml");
        let data_dir = volume.path().join("oncewire");
        let settings =
            format!("data_dir = {data_dir:?}\nmetrics = true\nrequest_timeout_seconds = 1");
        std::fs::write(&config, patient(&settings)).unwrap();
        let gateway =
            GatewayProcess::start_on(None, "disk", &["--config", config.to_str().unwrap()]).await;
        let api = Api::new([gateway.address]);
        wait_for_health(gateway.address, 200, "").await;
        if is_hub_open {
            gateway.reliable("ann").await.unwrap();
        }
        volume.run("fsfreeze --freeze data");
        expect_hanging_writes(gateway.address).await;
        volume.run("fsfreeze --unfreeze data");
        wait_for_health(gateway.address, 200, "").await;
        api.publish("room", &["after"]).await;
        let (_, log) = gateway.stop().await;
        assert!(log.contains("writes to the data directory hang"), "{log}");
    }
}
