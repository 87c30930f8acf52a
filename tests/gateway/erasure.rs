//! What a hub no longer needs leaves its storage, and the rest stays.
//!
//! Content that must go has the marker `GONE`, and the tests search all that is stored for it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::{HeaderMap, Method, StatusCode};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use oncewire::config::{Config, Durability};
use oncewire::engine::{Action, Engine, EngineOptions, HubRetention};
use oncewire::store::EmbeddedStore;
use oncewire_core::log::{Audience, BootId, Selection, Sent};
use oncewire_harness::nats::Nats;
use oncewire_protocol::wire::{GroupName, HubName, Metadata, Payload};
use oncewire_soak::Request;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::support::{
    ACCESS_KEY, BINARY, Connector, GatewayProcess, HUB, JSON, LogCapture, RELIABLE, Socket, Store,
    Token, join, message, now_unix_seconds, patient, publish, signed_at, wait_until, with_timeout,
};

/// Values of `ONCEWIRE_TEST_ERASURE_MS`.
const OFTEN: &str = "500,1000";
const ONLY_AFTER_THE_START: &str = "500,86400000";
const NEVER: &str = "86400000,86400000";

const HISTORY: &str = "
[[history]]
groups = 'room.*'
[[history]]
groups = 'latest'
messages_max = 1
[[history]]
groups = 'brief'
seconds = 2
";

/// One gateway on disk, or two on NATS.
struct Site {
    gateways: Vec<GatewayProcess>,
    nats: Option<Nats>,
    directory: TempDir,
}

impl Site {
    async fn start(store: Store, settings: &str, pass_times: &str) -> Self {
        let nats = (store == Store::Nats).then(|| Nats::start(1).unwrap());
        Self::start_on(nats, settings, pass_times).await
    }

    /// Starts on `nats`, with a replica on each of its servers, or else on disk.
    async fn start_on(nats: Option<Nats>, settings: &str, pass_times: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let storage = match &nats {
            Some(nats) => format!(
                "store = 'nats'\nnats_urls = {:?}\nnats_monitor_urls = {:?}\nnats_replicas = {}\n\
                 hub_log_bytes_max = 268435456",
                nats.urls(),
                nats.monitor_urls(),
                nats.urls().len()
            ),
            None => format!("data_dir = {:?}", directory.path().join("data")),
        };
        let settings = format!("{storage}\naccess_key = '{ACCESS_KEY}'\n{settings}\n{HISTORY}");
        fs::write(directory.path().join("oncewire.toml"), patient(&settings)).unwrap();
        let mut site = Self {
            gateways: Vec::new(),
            nats,
            directory,
        };
        site.restart(pass_times).await;
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Kills the gateways, and starts new ones.
    async fn restart(&mut self, pass_times: &str) {
        self.restart_with(&[("ONCEWIRE_TEST_ERASURE_MS", pass_times)])
            .await;
    }

    async fn restart_with(&mut self, variables: &[(&str, &str)]) {
        for mut gateway in self.gateways.drain(..) {
            gateway.child.kill().unwrap();
        }
        let config = format!("--config={}", self.path("oncewire.toml").display());
        if self.nats.is_none() {
            let gateway = GatewayProcess::start_on_with_env("disk", variables, &[&config]).await;
            return self.gateways.push(gateway);
        }
        for name in ["--node-name=a", "--node-name=b"] {
            let arguments = [config.as_str(), name];
            let gateway = GatewayProcess::start_on_with_env("nats", variables, &arguments).await;
            self.gateways.push(gateway);
        }
    }

    fn address(&self) -> SocketAddr {
        self.gateways.last().unwrap().address
    }

    async fn call_in(&self, hub: &str, method: &str, path: &str, body: Value) -> Value {
        let mut request = Request::new(method, hub, path);
        if !body.is_null() {
            request = request.json(&body);
        }
        let (status, body) = with_timeout(request.send(self.address())).await;
        assert!(status < 300, "{method} {path}: {status} {body}");
        body
    }

    async fn call(&self, method: &str, path: &str) -> Value {
        self.call_in(HUB, method, path, Value::Null).await
    }

    async fn send_in(&self, hub: &str, group: &str, text: &str) {
        let body = json!({"messages": [{"group": group, "data": text}]});
        self.call_in(hub, "POST", ":transaction", body).await;
    }

    async fn send(&self, group: &str, text: &str) {
        self.send_in(HUB, group, text).await;
    }

    async fn empty(&self) {
        let target = format!("/api/hubs/{HUB}/:empty");
        let response = signed_at(self.address(), "POST", &target).send().await;
        assert_eq!(response.status, 204);
    }

    /// Creates a hub, with a message in its history. A message that nobody would get creates none.
    async fn create(&self, hub: &str) {
        self.send_in(hub, "room.first", "KEPT-history").await;
    }

    /// Creates a subscription to the group of the same name, with one job.
    async fn queue(&self, name: &str, text: &str) {
        let settings = json!({"groups": [name], "ackWaitSeconds": 3600});
        let path = format!("subscriptions/{name}");
        self.call_in(HUB, "PUT", &path, settings).await;
        self.send(name, text).await;
    }

    /// Settles the next job of a subscription, and returns its data.
    async fn settle(&self, name: &str, outcome: &str, reason: &str) -> Value {
        let pull = format!("subscriptions/{name}/:pull?waitSeconds=1");
        let mut job = Value::Null;
        wait_until(async || {
            job = self.call("POST", &pull).await["value"][0].take();
            !job.is_null()
        })
        .await;
        let body = json!({"delivery": job["delivery"]["id"], "outcome": outcome, "reason": reason});
        let path = format!("subscriptions/{name}/:settle");
        self.call_in(HUB, "POST", &path, body).await;
        job["data"].take()
    }

    async fn session(&self, subprotocol: &str, user: &str) -> Socket {
        let connector = Connector::new(self.address());
        connector.session(subprotocol, &Token::user(user)).await
    }

    /// Returns the files of the data directory, or the messages of the streams that hubs write, by name.
    fn stored(&self) -> BTreeMap<String, Vec<u8>> {
        match &self.nats {
            Some(nats) => messages_in(nats),
            None => files_in(&self.path("data")),
        }
    }

    #[allow(
        clippy::print_stdout,
        reason = "after a timeout, it shows what is left"
    )]
    async fn wait_until_erased(&self, prefix: &str) {
        let mut last = BTreeSet::new();
        wait_until(async || {
            let found = markers(&self.stored(), prefix);
            if found != last {
                println!("still stored: {found:?}");
                last = found;
            }
            last.is_empty()
        })
        .await;
    }

    /// Waits until a whole erasure of `hub` has run.
    async fn wait_for_erasure(&self, hub: &str) {
        for _ in 0..2 {
            self.send_in(hub, "nobody", "TICK-tock").await;
            self.wait_until_erased("TICK").await;
        }
    }

    /// Returns the files of a new backup.
    async fn back_up(&self) -> BTreeMap<String, Vec<u8>> {
        let target = tempfile::tempdir().unwrap();
        let mut command = Command::new(BINARY);
        command.args(["log", "backup", "--config"]);
        command.arg(self.path("oncewire.toml"));
        command.arg("--to").arg(target.path());
        if self.nats.is_some() {
            command.arg("--drop-retained");
        }
        let output = with_timeout(command.output()).await.unwrap();
        assert!(output.status.success(), "{output:?}");
        files_in(target.path())
    }
}

/// Reads the files below a directory. If one vanishes meanwhile, its bytes may have moved, so this starts again.
fn files_in(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    fn add(directory: &Path, files: &mut BTreeMap<String, Vec<u8>>) -> std::io::Result<()> {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let kind = fs::metadata(&path)?.file_type();
            if kind.is_dir() {
                add(&path, files)?;
            } else if kind.is_file() && !path.ends_with("ballast") {
                files.insert(path.display().to_string(), fs::read(&path)?);
            }
        }
        Ok(())
    }
    loop {
        let mut files = BTreeMap::new();
        match add(directory, &mut files) {
            Ok(()) => return files,
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound),
        }
    }
}

fn messages_in(nats: &Nats) -> BTreeMap<String, Vec<u8>> {
    let mut messages = BTreeMap::new();
    let names = nats.request("$JS.API.STREAM.NAMES", "").unwrap();
    for stream in names["streams"].as_array().unwrap() {
        let stream = stream.as_str().unwrap();
        if stream == "OW_CLUSTER" {
            continue;
        }
        let subject = format!("$JS.API.STREAM.MSG.GET.{stream}");
        let mut next = 1;
        loop {
            let request = json!({"seq": next, "next_by_subj": ">"}).to_string();
            let response = nats.request(&subject, &request).unwrap();
            let Some(sequence) = response["message"]["seq"].as_u64() else {
                assert_eq!(response["error"]["code"], 404, "{response}");
                break;
            };
            let data = response["message"]["data"].as_str().unwrap_or_default();
            let name = format!("{} {sequence}", response["message"]["subject"]);
            messages.insert(name, BASE64_STANDARD.decode(data).unwrap());
            next = sequence + 1;
        }
    }
    messages
}

/// Returns the markers with this prefix, such as `GONE-job`, each with the name of the place that has it.
fn markers(stored: &BTreeMap<String, Vec<u8>>, prefix: &str) -> BTreeSet<(String, String)> {
    let mut found = BTreeSet::new();
    for (name, bytes) in stored {
        let text = String::from_utf8_lossy(bytes);
        for rest in text.split(&format!("{prefix}-")).skip(1) {
            let kind = rest.chars().take_while(char::is_ascii_lowercase);
            found.insert((kind.collect(), name.clone()));
        }
    }
    found
}

fn has_marker(stored: &BTreeMap<String, Vec<u8>>, prefix: &str, kind: &str) -> bool {
    let found = markers(stored, prefix);
    found.iter().any(|(text, _)| text.starts_with(kind))
}

/// Stores every kind of content, and returns the session that holds some of it.
async fn store_everything(site: &Site) -> Socket {
    // The kept message is large, so that its page is not compacted for its size.
    let kept = format!("KEPT-history {}", "x".repeat(20_000));
    site.send("room.kept", &kept).await;
    site.send("room.deleted", "GONE-deleted").await;
    site.queue("kept", "KEPT-job").await;
    site.queue("completed", "GONE-completed").await;
    site.queue("purged", "GONE-purged").await;
    site.queue("dropped", "GONE-dropped").await;
    site.queue("dead", "GONE-dead").await;
    site.settle("dead", "deadLetter", "GONE-reason").await;
    site.send("latest", "GONE-displaced").await;
    site.send("brief", "GONE-expired").await;

    let mut socket = site.session(RELIABLE, "GONE-user").await;
    socket.request_ok(join("GONE-group", 1)).await;
    let mut request = publish("nobody", 2, "GONE-plain");
    request["metadata"] = json!({"note": "GONE-metadata"});
    socket.request_ok(request).await;
    let stream = json!({"streamId": "GONE-stream"});
    let start = json!({"type": "sendToGroup", "group": "nobody", "stream": stream});
    socket.send(start).await;
    let mut part = json!({"type": "streamData", "streamId": "GONE-stream", "streamSequenceId": 1});
    part["dataType"] = "text".into();
    part["data"] = "GONE-part".into();
    socket.send(part).await;
    site.send("GONE-group", "GONE-unacknowledged").await;
    socket
}

async fn every_kind_of_content_is_erased(store: Store) {
    let mut site = Site::start(store, "", OFTEN).await;
    let socket = store_everything(&site).await;
    let mut reader = site.session(RELIABLE, "reader").await;
    reader.request_ok(join("inbox", 1)).await;
    let mut writer = site.session(RELIABLE, "writer").await;
    writer.request_ok(publish("inbox", 1, "KEPT-unread")).await;

    // What the hub still needs moves from the log into checkpoints and pages.
    site.wait_for_erasure(HUB).await;
    let stored = site.stored();
    let in_checkpoints = ["deleted", "displaced", "user", "group", "unacknowledged"];
    let in_pages = ["completed", "purged", "dropped", "dead", "reason"];
    for kind in in_checkpoints.into_iter().chain(in_pages) {
        assert!(has_marker(&stored, "GONE", kind), "{kind}");
    }

    site.call("POST", "groups/room.deleted/:deleteHistory")
        .await;
    site.settle("completed", "complete", "GONE-result").await;
    let purges = ["purged/:purge?state=waiting", "dead/:purge?state=dead"];
    for purge in purges {
        site.call("POST", &format!("subscriptions/{purge}")).await;
    }
    site.call("POST", "subscriptions/dropped/:deleteSubscription")
        .await;
    let id = socket.identity().connection_id;
    site.call("DELETE", &format!("connections/{id}")).await;
    site.wait_for_erasure(HUB).await;
    // This removal is the only one from its page.
    site.send("room.kept", &"x".repeat(300_000)).await;
    site.wait_for_erasure(HUB).await;
    site.send("latest", "KEPT-latest").await;
    site.wait_until_erased("GONE").await;

    let backup = site.back_up().await;
    assert_eq!(markers(&backup, "GONE"), BTreeSet::new());
    assert!(has_marker(&backup, "KEPT", "history"));
    assert!(has_marker(&backup, "KEPT", "job"));

    site.restart(NEVER).await;
    let history = site.call("GET", "groups/room.kept/messages").await;
    assert!(history.to_string().contains("KEPT-history"));
    assert_eq!(site.settle("kept", "complete", "done").await, "KEPT-job");
    let connector = Connector::new(site.address());
    let mut reader = connector.resume(&reader.identity()).await;
    let unread = message(1, "inbox", "writer", "KEPT-unread");
    reader.expect(unread).await;
}

#[tokio::test]
async fn every_kind_of_content_leaves_the_disk_and_its_backups() {
    every_kind_of_content_is_erased(Store::Disk).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn every_kind_of_content_leaves_nats_and_its_backups() {
    every_kind_of_content_is_erased(Store::Nats).await;
}

async fn an_emptied_hub_is_erased_at_once(store: Store) {
    let site = Site::start(store, "log_retention_seconds = 3600", NEVER).await;
    // In a cluster, the first gateway leads the hub, and the last one gets the requests.
    let connector = Connector::new(site.gateways[0].address);
    let _first = connector.session(JSON, &Token::user("GONE-first")).await;
    let _socket = store_everything(&site).await;
    site.empty().await;
    site.send("nobody", "LATER-retained").await;

    site.wait_until_erased("GONE").await;
    site.wait_until_erased("KEPT").await;
    let backup = site.back_up().await;
    assert_eq!(markers(&backup, "GONE"), BTreeSet::new());
    let page = site.call("GET", "groups/nobody/messages").await;
    assert!(page.to_string().contains("LATER-retained"));
}

#[tokio::test]
async fn an_emptied_hub_leaves_the_disk_at_once_despite_log_retention() {
    an_emptied_hub_is_erased_at_once(Store::Disk).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_emptied_hub_leaves_nats_at_once_despite_log_retention() {
    an_emptied_hub_is_erased_at_once(Store::Nats).await;
}

/// An event handler that gives each session a state, and whose validation can be made to fail.
#[derive(Default)]
struct Handler {
    /// The status of all responses, or 0 if the handler works.
    failure: AtomicU16,
    /// The number of validations that have failed.
    refusals: AtomicUsize,
    /// The number of events besides `connect` that it has accepted.
    notifications: AtomicUsize,
}

const DISCONNECTED: &str = "system_events = ['connect', 'disconnected']";
const LEFT: &str =
    "system_events = ['connect']\ngroup_presence_events = ['left']\ngroup_presence_groups = '**'";

impl Handler {
    /// Returns the handler, and a site whose emptied hub has one notification that waits for it.
    async fn with_emptied_site(store: Store, events: &str) -> (Arc<Self>, Site) {
        let handler = Arc::new(Self::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = Arc::clone(&handler);
        let respond = move |method, headers, _body: String| {
            std::future::ready(serving.respond(&method, &headers))
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());

        let settings =
            format!("[[hubs.chat.event_handlers]]\nurl_template = 'http://{address}/'\n{events}");
        let site = Site::start(store, &settings, NEVER).await;
        let mut socket = site.session(RELIABLE, "GONE-user").await;
        socket.request_ok(join("GONE-group", 1)).await;
        site.send("room.first", "TICK-tock").await;
        handler.failure.store(503, Ordering::SeqCst);
        site.empty().await;
        site.wait_until_erased("TICK").await;
        for kind in ["user", "state"] {
            assert!(has_marker(&site.stored(), "GONE", kind), "{kind}");
        }
        (handler, site)
    }

    fn respond(&self, method: &Method, headers: &HeaderMap) -> (StatusCode, HeaderMap) {
        let mut response = HeaderMap::new();
        if let Ok(status) = StatusCode::from_u16(self.failure.load(Ordering::SeqCst)) {
            self.refusals
                .fetch_add(usize::from(method == Method::OPTIONS), Ordering::SeqCst);
            return (status, response);
        }
        if method == Method::OPTIONS {
            response.insert("webhook-allowed-origin", "*".parse().unwrap());
        } else if headers["ce-eventname"] == "connect" {
            response.insert("ce-connectionstate", "GONE-state".parse().unwrap());
        } else {
            self.notifications.fetch_add(1, Ordering::SeqCst);
        }
        (StatusCode::NO_CONTENT, response)
    }

    /// Restarts the site `minutes` in the future, where each request to the handler gets `status`.
    async fn fail_after(&self, site: &mut Site, minutes: i64, status: u16) {
        site.gateways.clear();
        self.failure.store(status, Ordering::SeqCst);
        self.refusals.store(0, Ordering::SeqCst);
        let clock = (now_unix_seconds() + 60 * minutes).to_string();
        let variables = [
            ("ONCEWIRE_TEST_ERASURE_MS", NEVER),
            ("ONCEWIRE_TEST_CLOCK_SECONDS", clock.as_str()),
        ];
        site.restart_with(&variables).await;
    }
}

async fn a_notification_that_outlives_the_emptying_is_erased_once_it_is_delivered(store: Store) {
    for (events, has_restart) in [(DISCONNECTED, false), (DISCONNECTED, true), (LEFT, true)] {
        let (handler, mut site) = Handler::with_emptied_site(store, events).await;
        if has_restart {
            site.restart(NEVER).await;
        }
        handler.failure.store(0, Ordering::SeqCst);
        site.wait_until_erased("GONE").await;
        assert!(handler.notifications.load(Ordering::SeqCst) > 0);
    }
}

#[tokio::test]
async fn a_delivered_notification_of_an_emptied_hub_leaves_the_disk() {
    a_notification_that_outlives_the_emptying_is_erased_once_it_is_delivered(Store::Disk).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_delivered_notification_of_an_emptied_hub_leaves_nats() {
    a_notification_that_outlives_the_emptying_is_erased_once_it_is_delivered(Store::Nats).await;
}

#[tokio::test]
async fn only_a_404_to_the_validation_ends_a_notification_and_only_after_an_hour() {
    let (handler, mut site) = Handler::with_emptied_site(Store::Disk, DISCONNECTED).await;
    for (minutes, status) in [(50, 404), (61, 403)] {
        handler.fail_after(&mut site, minutes, status).await;
        // Only a notification that still waits causes a second validation.
        wait_until(async || handler.refusals.load(Ordering::SeqCst) >= 2).await;
    }
    handler.fail_after(&mut site, 62, 404).await;
    site.wait_until_erased("GONE").await;
}

/// Stops a server, lets `meanwhile` change it, and starts it. Returns once all replicas are current.
async fn restart_server(nats: &mut Nats, index: usize, meanwhile: impl FnOnce(&mut Nats)) {
    nats.stop(index).unwrap();
    meanwhile(nats);
    nats.restart(index).unwrap();
    nats.wait_until_healthy().unwrap();
    wait_until(async || {
        let list = nats.request("$JS.API.STREAM.LIST", "").unwrap();
        let streams = list["streams"].as_array();
        list["missing"].is_null() && streams.is_some_and(|all| all.iter().all(is_replicated))
    })
    .await;
}

/// Stands in for the manual's wait of five minutes. A server that stops compacts its replication logs at once, but only
/// as a best effort, so this restarts it until they have no erased content.
async fn compact_replication_logs(nats: &mut Nats, index: usize) {
    let logs = nats.data_directory(index).join("jetstream/$SYS/_js_");
    wait_until(async || {
        restart_server(nats, index, |_| ()).await;
        markers(&files_in(&logs), "GONE").is_empty()
    })
    .await;
}

fn is_replicated(stream: &Value) -> bool {
    let Some(followers) = stream["cluster"]["replicas"].as_array() else {
        return false;
    };
    let is_current = |follower: &Value| follower["current"] == true && follower["lag"].is_null();
    stream["cluster"]["leader"].is_string() && followers.iter().all(is_current)
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn erased_content_leaves_the_files_of_nats_servers_that_are_rebuilt_in_turn() {
    let mut site = Site::start_on(Some(Nats::start(3).unwrap()), "", OFTEN).await;
    site.queue("kept", "KEPT-job").await;
    site.queue("dropped", "GONE-page").await;
    site.send("room.deleted", "GONE-checkpoint").await;
    site.send("nobody", "GONE-log").await;
    site.wait_for_erasure(HUB).await;
    site.call("POST", "subscriptions/dropped/:deleteSubscription")
        .await;
    site.call("POST", "groups/room.deleted/:deleteHistory")
        .await;
    site.wait_until_erased("GONE").await;
    site.gateways.clear();

    let nats = site.nats.as_mut().unwrap();
    for index in 0..3 {
        compact_replication_logs(nats, index).await;
    }
    let files = files_in(&nats.data_directory(0));
    for kind in ["page", "checkpoint", "log"] {
        assert!(has_marker(&files, "GONE", kind), "{kind}");
    }
    for index in 0..3 {
        restart_server(nats, index, |nats| nats.wipe(index).unwrap()).await;
    }
    for index in 0..3 {
        let files = files_in(&nats.data_directory(index));
        assert_eq!(markers(&files, "GONE"), BTreeSet::new());
        assert!(has_marker(&files, "KEPT", "job"));
    }

    site.restart(NEVER).await;
    assert_eq!(site.settle("kept", "complete", "done").await, "KEPT-job");
}

async fn one_pass_after_a_start_is_enough(store: Store) {
    let mut site = Site::start(store, "", OFTEN).await;
    site.queue("kept", "KEPT-job").await;
    let _socket = site.session(JSON, "GONE-user").await;
    site.wait_for_erasure(HUB).await;
    // Only the start ends this session, and no record says so.
    site.restart(ONLY_AFTER_THE_START).await;
    site.wait_until_erased("GONE").await;

    site.restart(NEVER).await;
    site.send("nobody", "GONE-plain").await;
    site.restart(ONLY_AFTER_THE_START).await;
    site.wait_until_erased("GONE").await;
    assert_eq!(site.settle("kept", "complete", "done").await, "KEPT-job");
}

#[tokio::test]
async fn restarts_do_not_put_erasure_off_on_disk() {
    one_pass_after_a_start_is_enough(Store::Disk).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn restarts_do_not_put_erasure_off_on_nats() {
    one_pass_after_a_start_is_enough(Store::Nats).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_new_leader_makes_up_for_the_pass_that_it_has_left_to_the_old_one() {
    let mut site = Site::start(Store::Nats, "", NEVER).await;
    site.create(HUB).await;
    site.send("nobody", "GONE-plain").await;
    let config = format!("--config={}", site.path("oncewire.toml").display());
    let variables = [("ONCEWIRE_TEST_ERASURE_MS", ONLY_AFTER_THE_START)];
    let arguments = [config.as_str(), "--node-name=c"];
    let follower = GatewayProcess::start_on_with_env("nats", &variables, &arguments).await;
    site.gateways.push(follower);
    site.send("nobody", "GONE-later").await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(has_marker(&site.stored(), "GONE", "plain"));

    drop(site.gateways.drain(..2));
    site.wait_until_erased("GONE").await;
}

async fn a_hub_with_nothing_to_erase_writes_nothing(store: Store) {
    let mut site = Site::start(store, "", OFTEN).await;
    site.create(HUB).await;
    site.create("other").await;
    site.wait_for_erasure(HUB).await;
    let of_hub = |site: &Site| {
        let mut stored = site.stored();
        stored.retain(|name, _| name.contains("/chat/") || name.contains(".chat."));
        assert!(has_marker(&stored, "KEPT", "history"));
        stored
    };
    site.wait_for_erasure("other").await;
    let before = of_hub(&site);
    site.wait_for_erasure("other").await;
    assert!(of_hub(&site) == before);

    // A start appends its record, but leaves a log on disk in the same segment.
    if store == Store::Disk {
        site.restart(OFTEN).await;
        site.wait_for_erasure("other").await;
        assert!(of_hub(&site).keys().eq(before.keys()));
    }
}

#[tokio::test]
async fn a_hub_with_nothing_to_erase_writes_nothing_to_the_disk() {
    a_hub_with_nothing_to_erase_writes_nothing(Store::Disk).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_hub_with_nothing_to_erase_writes_nothing_to_nats() {
    a_hub_with_nothing_to_erase_writes_nothing(Store::Nats).await;
}

#[tokio::test]
async fn the_journal_keeps_no_copy_and_more_hubs_than_are_erased_at_once_get_their_turn() {
    let site = Site::start(Store::Disk, "", OFTEN).await;
    let hubs = Vec::from_iter((0..40).map(|number| format!("hub{number}")));
    join_all(hubs.iter().map(|hub| site.create(hub))).await;
    // Only hubs that commit at the same time use the journal.
    wait_until(async || {
        let send = async |hub: &String| site.send_in(hub, "nobody", "GONE-plain").await;
        join_all(hubs.iter().map(send)).await;
        let journal = fs::read(site.path("data/journal-0")).unwrap();
        String::from_utf8_lossy(&journal).contains("GONE")
    })
    .await;
    site.wait_until_erased("GONE").await;
}

#[tokio::test]
async fn a_retained_record_is_erased_once_its_retention_is_over() {
    let settings = "log_retention_seconds = 5\n[hubs.other]\nlog_retention_seconds = 3600";
    let site = Site::start(Store::Disk, settings, OFTEN).await;
    site.create(HUB).await;
    site.create("other").await;
    site.send_in("other", "nobody", "KEPT-retained").await;
    site.send("nobody", "GONE-retained").await;
    site.wait_until_erased("GONE").await;
    let path = "groups/nobody/messages";
    let page = site.call_in("other", "GET", path, Value::Null).await;
    assert!(page.to_string().contains("KEPT-retained"));
}

#[tokio::test]
async fn a_closed_hub_is_opened_only_if_it_has_something_to_erase() {
    let _capture = LogCapture::start();
    let directory = tempfile::tempdir().unwrap();
    let store = EmbeddedStore::open(directory.path(), |_| Durability::Sync).unwrap();
    let config: Config = toml::from_str(HISTORY).unwrap();
    let options = EngineOptions {
        hub_retention: HubRetention {
            close_after: Duration::ZERO,
            ..HubRetention::default()
        },
        ..EngineOptions::default()
    };
    let engine = Engine::with_options(Arc::new(config), Arc::new(store), BootId(1), options);
    let name = HubName::new(HUB).unwrap();
    let hub = engine.get_or_create_hub(&name).await.unwrap();
    for (group, text) in [("nobody", "TICK-tock"), ("brief", "GONE-expired")] {
        let send = Action::send(Sent {
            selection: Selection::unfiltered(Audience::Group(GroupName::new(group).unwrap())),
            ttl_seconds: 0,
            payload: Payload::text(text.into()).unwrap(),
            metadata: Metadata::default(),
            is_job_despite_exclusions: false,
            is_latest: false,
        });
        hub.execute(send, None).await.unwrap();
    }
    drop(hub);
    let is_closed = || matches!(engine.try_get_hub(&name), Ok(None));
    let close = async || {
        wait_until(async || {
            engine.sweep_hubs().await;
            is_closed()
        })
        .await;
    };

    // The history expires while the hub is closed.
    for prefix in ["TICK", "GONE"] {
        wait_until(async || {
            close().await;
            engine.erase_hub(&name).await.unwrap();
            markers(&files_in(directory.path()), prefix).is_empty()
        })
        .await;
    }
    close().await;
    let before = files_in(directory.path());
    engine.erase_hub(&name).await.unwrap();
    assert!(is_closed());
    assert!(files_in(directory.path()) == before);
}
