//! Gateways and commands whose wall clock differs from that of NATS, or from a hub's time on either store.
//!
//! The clocks are wrong by hours, so that no check depends on the machine's speed.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use oncewire::engine::format_time;
use oncewire_core::log::Time;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::process::Command;

use super::nodes::*;
use super::rules::ConfigFile;
use crate::gateway::lag::metric;
use crate::gateway::rest::subscriptions::{Api, data_of};
use crate::support::*;

const ADMIN_KEY: &str = "an-admin-key-for-tests-which-is-long-enough";
const HISTORY: &str = "[[hubs.chat.history]]\ngroups = 'news'";
/// Longer than a test takes, and shorter than the errors of the clocks.
const MARGIN_SECONDS: i64 = 1_800;

/// A wall clock for other processes. It leaves their monotonic clock alone.
struct FakeClock(TempDir);

impl FakeClock {
    fn new(offset: &str) -> Self {
        let clock = Self(tempfile::tempdir().unwrap());
        clock.set(offset);
        clock
    }

    fn set(&self, offset: &str) {
        let next = self.0.path().join("next");
        fs::write(&next, offset).unwrap();
        fs::rename(next, self.0.path().join("clock")).unwrap();
    }

    fn apply(&self, mut command: Command) -> Command {
        command
            .env("LD_PRELOAD", libfaketime())
            .env("FAKETIME_TIMESTAMP_FILE", self.0.path().join("clock"))
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .env("NO_FAKE_STAT", "1");
        command
    }
}

/// An application, with an event handler that keeps the latest `ce-time` of each kind of event.
struct Application {
    settings: String,
    event_times: Arc<Mutex<BTreeMap<String, Value>>>,
}

impl Application {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = format!(
            "admin_listen = '127.0.0.1:0'\nadmin_key = '{ADMIN_KEY}'\n{HISTORY}\n\
             [[hubs.chat.event_handlers]]\nurl_template = 'http://{}/'\nabuse_protection = false\n\
             timeout_seconds = 60\nuser_event_pattern = '*'\ngroup_presence_events = ['joined']\n\
             system_events = ['connect', 'connected', 'disconnected']",
            listener.local_addr().unwrap()
        );
        let event_times = Arc::new(Mutex::new(BTreeMap::new()));
        let times = Arc::clone(&event_times);
        let router = axum::Router::new().fallback(move |headers: HeaderMap, _body: String| {
            let header = |name: &str| headers[name].to_str().unwrap().to_owned();
            times
                .lock()
                .insert(header("ce-eventname"), json!(header("ce-time")));
            std::future::ready(StatusCode::NO_CONTENT)
        });
        tokio::spawn(axum::serve(listener, router).into_future());
        Self {
            settings,
            event_times,
        }
    }

    /// Checks all times and ages of a gateway whose wall clock is right. Its hub must have no history yet.
    async fn expect_true_times(&self, node: &Node) {
        expect_true_history(node).await;
        expect_true_jobs(node).await;

        let mut ann = node.reliable("ann").await;
        let event =
            json!({"type": "event", "event": "hello", "ackId": 1, "dataType": "text", "data": "x"});
        ann.request_ok(event).await;
        let connection = admin_row(node, "connections").await;
        expect_near(&connection["connectedAt"], 0);
        expect_near(&connection["lastHeardAt"], 0);
        ann.close(1000).await;
        for name in ["connect", "connected", "joined", "hello", "disconnected"] {
            wait_until(async || self.event_times.lock().contains_key(name)).await;
            expect_near(&self.event_times.lock()[name], 0);
        }
    }
}

/// Returns the true time that lies `seconds` ahead. Such texts sort by time.
fn time_in(seconds: i64) -> String {
    format_time(Time((now_unix_seconds() + seconds) as u64 * 1_000))
}

#[track_caller]
fn expect_near(time: &Value, seconds_ahead: i64) {
    let time = time.as_str().unwrap().to_owned();
    let range = time_in(seconds_ahead - MARGIN_SECONDS)..time_in(seconds_ahead + MARGIN_SECONDS);
    assert!(range.contains(&time), "{time} is not in {range:?}");
}

async fn history(node: &Node, query: &str) -> Vec<Value> {
    let target = format!("/api/hubs/{HUB}/groups/news/messages{query}");
    let response = signed_at(node.address, "GET", &target)
        .send_until_served()
        .await;
    response.json()["value"].as_array().unwrap().clone()
}

fn admin_address(node: &Node) -> SocketAddr {
    let log = node.log();
    let (_, rest) = log.split_once("the admin API address=").unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

/// Waits for the first row of one of the admin API's lists.
async fn admin_row(node: &Node, list: &str) -> Value {
    let request = HttpRequest::new(admin_address(node), "GET", &format!("/admin/api/{list}"))
        .header("authorization", &format!("Bearer {ADMIN_KEY}"));
    let mut row = Value::Null;
    wait_until(async || {
        row = request.send().await.json()["rows"][0].take();
        !row.is_null()
    })
    .await;
    row
}

async fn expect_true_history(node: &Node) {
    Api::new([node.address]).publish("news", &["new"]).await;
    let messages = history(node, "").await;
    expect_near(&messages[0]["time"], 0);
    let own_time = messages[0]["time"].as_str().unwrap();
    for since in [own_time, &time_in(-MARGIN_SECONDS)] {
        assert_eq!(history(node, &format!("?since={since}")).await, messages);
    }
    let later = format!("?since={}", time_in(MARGIN_SECONDS));
    assert!(history(node, &later).await.is_empty());
}

async fn expect_true_jobs(node: &Node) {
    let api = Api::new([node.address]);
    api.create("jobs", json!({"groups": ["in"], "ackWaitSeconds": 3_600}))
        .await;
    api.publish("in", &["taken", "waiting"]).await;
    let job = api.take_one("jobs").await;
    expect_near(&job["time"], 0);
    let leased = api.list("jobs", "leased").await;
    assert_eq!(leased[0]["time"], job["time"]);
    expect_near(&leased[0]["until"], 3_600);
    api.settle_all(&[job], json!({"outcome": "deadLetter"}))
        .await;
    expect_near(&api.list("jobs", "dead").await[0]["diedAt"], 0);

    wait_until(async || api.get("jobs").await["oldestWaitingSeconds"] != 0).await;
    let row = admin_row(node, "subscriptions").await;
    let waiting = api.list("jobs", "waiting").await;
    for age in [
        &row["oldestWaitingSeconds"],
        &row["oldestDueSeconds"],
        &waiting[0]["ageSeconds"],
    ] {
        assert!(
            (1..MARGIN_SECONDS).contains(&age.as_i64().unwrap()),
            "{age} in {row}"
        );
    }
    let name = r#"subscription_oldest_waiting_seconds{hub="chat",subscription="jobs"}"#;
    let request = HttpRequest::new(admin_address(node), "GET", "/metrics");
    // A slow scrape leaves the subscriptions out.
    wait_until(async || String::from_utf8_lossy(&request.send().await.body).contains(name)).await;
    let age = metric(admin_address(node), name).await as i64;
    assert!((1..MARGIN_SECONDS).contains(&age), "{age}");
}

/// Starts a gateway on a data directory.
async fn start_on_disk(file: &ConfigFile, clock: &FakeClock, settings: &str) -> Node {
    Node::start(&mut clock.apply(file.serve(BINARY, &patient(settings)))).await
}

/// Returns a data directory whose hub's time is two hours ahead.
async fn directory_from_the_future() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let file = ConfigFile::on_disk(&directory);
    let clock = FakeClock::new("+2h");
    let node = start_on_disk(&file, &clock, HISTORY).await;
    assert_eq!(node.status("POST", "users/bob/:revokeTokens").await, 204);
    node.kill().await;
    directory
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn times_follow_a_corrected_clock_and_ages_do_not() {
    for offset in ["-2h", "+2h"] {
        let application = Application::start().await;
        let directory = tempfile::tempdir().unwrap();
        let file = ConfigFile::on_disk(&directory);
        let clock = FakeClock::new(offset);
        let node = start_on_disk(&file, &clock, &application.settings).await;
        assert!(history(&node, "").await.is_empty());
        clock.set("+0");
        application.expect_true_times(&node).await;

        let token = Token::bare().claim("sub", json!("eve"));
        let mut eve = Connector::new(node.address).session(RELIABLE, &token).await;
        eve.request_refused(join("room", 1), "Forbidden").await;
        clock.set("+2h");
        for list in ["ended-sessions", "refusals"] {
            let row = admin_row(&node, list).await;
            assert!(
                row["secondsAgo"].as_i64().unwrap() < MARGIN_SECONDS,
                "{row}"
            );
        }
        let leftover = Api::new([node.address]).take("jobs", 1).await;
        assert!(data_of(&leftover) == ["waiting"]);
    }
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn a_log_that_is_ahead_shows_true_times_on_disk() {
    let application = Application::start().await;
    let directory = directory_from_the_future().await;
    let file = ConfigFile::on_disk(&directory);
    let node = Node::start(&mut file.serve(BINARY, &patient(&application.settings))).await;
    application.expect_true_times(&node).await;
}

#[tokio::test]
#[ignore = "needs nats-server and libfaketime"]
async fn a_log_that_is_ahead_shows_true_times_in_nats() {
    let application = Application::start().await;
    let directory = directory_from_the_future().await;
    let cluster = Cluster::with(&application.settings);
    cluster.node("a").await.stop().await;
    let mut restore = cluster.command(&["log", "restore", "--replace"]);
    expect_output(restore.arg("--from").arg(directory.path()), 0, &[]).await;
    application
        .expect_true_times(&cluster.node("a").await)
        .await;
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn the_token_of_an_open_socket_expires_by_the_corrected_clock() {
    let directory = tempfile::tempdir().unwrap();
    let file = ConfigFile::on_disk(&directory);
    let clock = FakeClock::new("-2h");
    let node = start_on_disk(&file, &clock, "end_session_on_token_expiry = true").await;
    let token = Token::user("ann").claim("exp", json!(now_unix_seconds() - 3_600));
    let ann = Connector::new(node.address).session(RELIABLE, &token).await;
    clock.set("+0");
    let keep_hub_busy = wait_until(async || node.status("HEAD", "users/nobody").await == 200);
    tokio::select! {
        () = ann.expect_close(4001) => {}
        () = keep_hub_busy => unreachable!(),
    }
}

#[tokio::test]
#[ignore = "needs nats-server and libfaketime"]
async fn the_clock_of_a_backup_or_a_restore_stays_out_of_the_cluster() {
    let cluster = Cluster::with(&format!("log_retention_seconds = 3600\n{HISTORY}"));
    let node = cluster.node("a").await;
    let api = Api::new([node.address]);
    api.publish("news", &["in history"]).await;
    api.publish("other", &["only retained"]).await;
    let before = history(&node, "").await;
    node.stop().await;

    // By this clock, both messages have expired.
    let clock = FakeClock::new("+400d");
    let directory = tempfile::tempdir().unwrap();
    for (line, code, said) in [
        ("log backup --to copy", 1, "--drop-retained"),
        ("log backup --to copy --drop-retained", 0, "chat"),
        ("log restore --from copy", 1, "--replace"),
        ("log restore --from copy --replace", 0, "chat"),
    ] {
        let mut command = clock.apply(cluster.command(&Vec::from_iter(line.split(' '))));
        expect_output(command.current_dir(directory.path()), code, &[said]).await;
    }
    let node = cluster.node("a").await;
    let after = history(&node, "").await;
    assert_eq!(data_of(&after), data_of(&before));
    expect_near(&after[0]["time"], 0);
}

#[tokio::test]
#[ignore = "needs nats-server and libfaketime"]
async fn with_a_wrong_clock_a_gateway_is_not_ready_and_does_not_start() {
    let cluster = Cluster::start();
    let clock = FakeClock::new("+0");
    let mut command = clock.apply(cluster.serve("a"));
    for (offset, said) in [("+1h", "clock is +3"), ("-1h", "clock is -3")] {
        clock.set(offset);
        expect_output(&mut command, 2, &[said, "run NTP"]).await;
    }
    clock.set("+0");
    let a = Node::start(&mut command).await;
    clock.set("+1h");
    a.wait_for_line("/api/health", r#"{"status":"clock-skew"}"#)
        .await;
    let lag_seconds = metric(a.address, "lag_seconds").await;
    assert!(lag_seconds < 3_000.0, "the jump is taken for lag");
}
