//! Whoever fills a shared pool pays for it: bystanders lose nothing, and one tenant alone may use the pool.
//!
//! The tests use only the sockets of a gateway. They leave open how a flooder is treated: it may be
//! refused, be delayed, or lose its own entries. A flood ends when all of it is answered, or when the gateway
//! says that it delays it. With `ONCEWIRE_FULL_SIZE=1`, the floods of changes meet outboxes of the default size.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use futures_util::future::{join_all, select_all};
use oncewire::config::Config;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::gateway::diagnostics::LoggedGateway;
use crate::support::*;

const OTHER_HUB: &str = "other";
/// The gateways of a [`Site`] checkpoint this hub every few records.
const CHECKPOINTED_HUB: &str = "queues";
const FLOODER: &str = "mallory";
const MIB: usize = 1 << 20;

/// The number of requests that a flooder sends before it waits for their acks.
const BATCH_REQUESTS: usize = 500;
/// A flooder sits out shorter delays than this.
const PATIENCE: Duration = Duration::from_secs(2);
/// The changes of membership that a user may make before the rate applies.
const CHANGES_AT_ONCE: u64 = 20_000;
/// More changes of membership than a watcher's outbox holds messages.
const CHANGES: u64 = 31_000;
/// The number of invocations that one session may have running.
const CALLS_MAX: usize = 16;

/// Returns how many entries of this size make up 85 % of a pool, which a lone tenant must be able to use.
fn nearly_all(pool: usize, entry: usize) -> usize {
    pool / entry * 85 / 100
}

/// Returns a group name of 3 kB.
fn long_name() -> String {
    "語".repeat(1_000)
}

/// Opens a reliable session, or returns `None` if it is refused.
async fn try_connect(site: &Site, hub: &str, token: &Token) -> Option<Socket> {
    let connector = Connector::new(site.address()).hub(hub);
    let mut socket = connector.token(token).offer(RELIABLE).open().await.ok()?;
    socket.read_connected().await;
    Some(socket)
}

async fn connect(site: &Site, hub: &str, user: &str) -> Socket {
    let connector = Connector::new(site.address()).hub(hub);
    connector.session(RELIABLE, &Token::user(user)).await
}

fn rest(site: &Site, hub: &str, method: &'static str, path: &str) -> HttpRequest {
    signed_at(site.address(), method, &format!("/api/hubs/{hub}/{path}"))
}

fn with_json(request: HttpRequest, body: &Value) -> HttpRequest {
    request
        .header("content-type", "application/json")
        .body(body.to_string())
}

/// Adds all sessions of the test hub to `groups`, or removes them.
async fn change_groups(site: &Site, operation: &str, groups: &[String]) {
    let request = rest(site, HUB, "POST", operation);
    let response = with_json(request, &json!({"groups": groups})).send().await;
    assert_eq!(response.status, 200, "{operation}");
}

fn publish_with_id(group: &str, ack_id: u64, text: &str) -> Value {
    let mut request = publish(group, ack_id, text);
    request["metadata"] = json!({"oncewire-message-id": format!("{group}/{ack_id}")});
    request
}

/// Returns requests that join and leave `group` in turn.
fn churn(group: &str, ack_ids: Range<u64>) -> impl Iterator<Item = Value> {
    ack_ids.map(move |ack_id| [join, leave][ack_id as usize % 2](group, ack_id))
}

/// Sends all requests in batches, waits for their acks, and returns the number of refusals.
async fn flood(socket: &mut Socket, requests: impl Iterator<Item = Value>) -> usize {
    let requests = Vec::from_iter(requests);
    let mut refusals = 0;
    for batch in requests.chunks(BATCH_REQUESTS) {
        socket.send_together(batch.iter().cloned()).await;
        for _ in batch {
            let ack = socket.read().await;
            refusals += usize::from(ack["success"] != true);
        }
    }
    refusals
}

// Message ids and history

const IDS_MAX: usize = 1_000;
/// What a message counts towards `history_bytes_max` on top of its content.
const HISTORY_OVERHEAD_BYTES: usize = 300;
/// The number of messages that each bystander publishes.
const BYSTANDER_MESSAGES: u64 = 10;

/// Starts a gateway whose hubs remember `IDS_MAX` ids and 1 MiB of history.
async fn start_with_small_folds(store: Store) -> Site {
    let mut settings = format!(
        "message_id_messages_max = {IDS_MAX}\n\
         history_bytes_max = {MIB}\n"
    );
    if store == Store::Disk {
        settings += "durability = 'os'\n";
    }
    for hub in [HUB, CHECKPOINTED_HUB] {
        settings += &format!("[[hubs.{hub}.history]]\ngroups = '**'\nmessages_max = 1000\n");
    }
    Site::start(store, &settings).await
}

/// Makes a bystander's group larger than each of a flooder's many groups.
fn bystander_text(number: u64) -> String {
    format!("{number:>500}")
}

/// Publishes the same messages with ids at each call: a client to `room`, and the application to `news`.
async fn publish_as_bystanders(site: &Site, hub: &str, is_retry: bool) {
    let mut ann = connect(site, hub, "ann").await;
    for number in 0..BYSTANDER_MESSAGES {
        let text = bystander_text(number);
        let request = publish_with_id("room", number, &text);
        if is_retry {
            ann.request_refused(request, "Duplicate").await;
        } else {
            ann.request_ok(request).await;
        }
        let response = rest(site, hub, "POST", "groups/news/:send")
            .header("content-type", "text/plain")
            .header(
                "x-webpubsub-metadata-oncewire-message-id",
                &number.to_string(),
            )
            .body(text)
            .send()
            .await;
        assert_eq!(response.status, 202);
        assert_eq!(response.has_header("x-oncewire-duplicate"), is_retry);
    }
}

async fn history_of(site: &Site, hub: &str, group: &str) -> Vec<String> {
    let request = rest(site, hub, "GET", &format!("groups/{group}/messages"));
    let page = request.send_until_served().await.json();
    let text = |message: &Value| message["data"].as_str().unwrap().to_owned();
    page["value"].as_array().unwrap().iter().map(text).collect()
}

async fn expect_history_of_bystanders(site: &Site, hub: &str) {
    let expected = Vec::from_iter((0..BYSTANDER_MESSAGES).map(bystander_text));
    for group in ["room", "news"] {
        let history = history_of(site, hub, group).await;
        assert!(history == expected, "{hub}, {group}: {}", history.len());
    }
}

#[tokio::test]
async fn a_flood_of_ids_does_not_make_the_retries_of_others_publish_twice() {
    let site = start_with_small_folds(Store::Memory).await;
    publish_as_bystanders(&site, HUB, false).await;
    let mut flooder = connect(&site, HUB, FLOODER).await;
    let requests = (0..1_500).map(|number| publish_with_id("own", number, ""));
    flood(&mut flooder, requests).await;
    publish_as_bystanders(&site, HUB, true).await;
    let request = publish_with_id("room", BYSTANDER_MESSAGES, "new");
    connect(&site, HUB, "ann").await.request_ok(request).await;
}

#[tokio::test]
async fn the_ids_of_all_clients_without_a_user_count_together() {
    let site = start_with_small_folds(Store::Memory).await;
    publish_as_bystanders(&site, HUB, false).await;
    // Each session, and each group, has fewer ids than a bystander.
    let token = Token::bare().role("webpubsub.sendToGroup");
    for session in 0..150 {
        let Some(mut flooder) = try_connect(&site, HUB, &token).await else {
            break;
        };
        let group = format!("own-{session}");
        let requests = (1..BYSTANDER_MESSAGES).map(|number| publish_with_id(&group, number, ""));
        flood(&mut flooder, requests).await;
    }
    publish_as_bystanders(&site, HUB, true).await;
}

#[tokio::test]
async fn large_messages_to_one_group_leave_the_history_of_others() {
    let site = start_with_small_folds(Store::Memory).await;
    publish_as_bystanders(&site, HUB, false).await;
    let mut flooder = connect(&site, HUB, FLOODER).await;
    let text = "x".repeat(100_000);
    let requests = (0..20).map(|number| publish("own", number, &text));
    flood(&mut flooder, requests).await;
    expect_history_of_bystanders(&site, HUB).await;
}

#[tokio::test]
async fn small_messages_to_many_groups_leave_the_history_of_others() {
    let site = start_with_small_folds(Store::Memory).await;
    publish_as_bystanders(&site, HUB, false).await;
    let mut flooder = connect(&site, HUB, FLOODER).await;
    let text = "x".repeat(1_000);
    let requests = (0..1_200).map(|number| publish(&format!("own-{number}"), number, &text));
    flood(&mut flooder, requests).await;
    expect_history_of_bystanders(&site, HUB).await;
}

#[tokio::test]
async fn after_a_crash_a_flooder_still_pays_for_its_ids_and_its_history() {
    async fn fill(site: &Site, hub: &str, numbers: Range<u64>) {
        let mut flooder = connect(site, hub, FLOODER).await;
        let text = "x".repeat(1_000);
        let request = |number: u64| publish_with_id(&format!("own-{number}"), number, &text);
        flood(&mut flooder, numbers.map(request)).await;
    }

    // One hub comes back from its log, and the other from a checkpoint.
    let hubs = [HUB, CHECKPOINTED_HUB];
    let mut site = start_with_small_folds(Store::Disk).await;
    for hub in hubs {
        publish_as_bystanders(&site, hub, false).await;
        fill(&site, hub, 0..1_100).await;
    }
    site.crash().await;
    for hub in hubs {
        expect_history_of_bystanders(&site, hub).await;
        fill(&site, hub, 1_100..2_200).await;
        expect_history_of_bystanders(&site, hub).await;
        publish_as_bystanders(&site, hub, true).await;
    }
}

#[tokio::test]
async fn one_user_alone_may_use_nearly_all_ids() {
    let site = start_with_small_folds(Store::Memory).await;
    let count = nearly_all(IDS_MAX, 1) as u64;
    for error in [Value::Null, json!("Duplicate")] {
        let mut ann = connect(&site, HUB, "ann").await;
        let requests = (0..count).map(|number| publish_with_id("room", number, ""));
        ann.send_together(requests).await;
        for _ in 0..count {
            let ack = ann.read().await;
            assert_eq!(ack["error"]["name"], error, "{ack}");
        }
    }
}

#[tokio::test]
async fn a_full_history_keeps_the_newest_orders_and_warns_once() {
    const ORDERS: usize = 1_000;
    const UPDATES: usize = 3;
    const ORDER_BYTES: usize = UPDATES * (200 + HISTORY_OVERHEAD_BYTES);

    let settings = format!("history_bytes_max = {MIB}\nhistory = [{{ groups = '**' }}]");
    let gateway = LoggedGateway::start(&settings).await;
    let request = |method, path: &str| {
        signed_at(
            gateway.address(),
            method,
            &format!("/api/hubs/{HUB}/{path}"),
        )
    };
    let text = "x".repeat(200);
    for first in (0..ORDERS).step_by(25) {
        let mut messages = Vec::new();
        for order in first..first + 25 {
            let update = json!({"group": format!("o{order}"), "dataType": "text", "data": text});
            messages.extend(vec![update; UPDATES]);
        }
        let body = json!({"messages": messages});
        let transaction = with_json(request("POST", ":transaction"), &body);
        assert!(transaction.send().await.status < 300);
    }

    let oldest_kept = ORDERS - MIB / ORDER_BYTES;
    for (order, expected) in [(0, 0), (oldest_kept - 2, 0), (oldest_kept, 3), (999, 3)] {
        let page = request("GET", &format!("groups/o{order}/messages"));
        let page = page.send().await.json();
        assert_eq!(page["value"].as_array().unwrap().len(), expected, "{order}");
    }
    let log = gateway.stop().await;
    let warning = &log.find_one("WARN", "the hub's history is full")["message"];
    assert!(warning.as_str().unwrap().contains("history_bytes_max"));
}

#[tokio::test]
async fn one_user_alone_may_use_nearly_all_history() {
    let site = start_with_small_folds(Store::Memory).await;
    let text = "x".repeat(10_000);
    let count = nearly_all(MIB, text.len() + HISTORY_OVERHEAD_BYTES);
    let mut ann = connect(&site, HUB, "ann").await;
    for number in 0..count as u64 {
        ann.request_ok(publish("room", number, &text)).await;
    }
    assert_eq!(history_of(&site, HUB, "room").await.len(), count);
}

// Open streams

/// The memory for hub state with a budget of 128 MiB.
const HUB_STATE_BYTES: usize = 32 * MIB;
/// The memory of a stream that `open_large_streams` opens.
const LARGE_STREAM_BYTES: usize = 11_700;
const STREAMS_PER_SESSION: usize = 64;

fn start_stream(group: &str, id: usize) -> Value {
    json!({"type": "sendToGroup", "group": group, "stream": {"streamId": id.to_string()}})
}

/// Tries to open as many streams as a session may have, and returns the number that opened.
async fn open_large_streams(socket: &mut Socket) -> usize {
    let group = long_name();
    let requests = (0..STREAMS_PER_SESSION).map(|id| {
        let mut request = start_stream(&group, id);
        for key in 0..8 {
            request["metadata"][format!("k{key}")] = "v".repeat(1_000).into();
        }
        request
    });
    socket.send_together(requests).await;
    let mut opened = 0;
    for _ in 0..STREAMS_PER_SESSION {
        opened += usize::from(socket.read().await["type"] == "streamAck");
    }
    opened
}

#[tokio::test]
async fn idle_streams_may_use_nearly_all_hub_state_and_others_are_still_served() {
    let settings = format!(
        "message_memory_bytes_max = {}\n\
         [[hubs.{HUB}.presence]]\ngroups = 'room'\n[[hubs.{OTHER_HUB}.presence]]\ngroups = 'room'",
        128 * MIB
    );
    let site = Site::start(Store::Memory, &settings).await;
    let mut flooders = Vec::new();
    let mut opened = 0;
    while opened == flooders.len() * STREAMS_PER_SESSION {
        assert!(opened * LARGE_STREAM_BYTES < 2 * HUB_STATE_BYTES);
        let Some(mut flooder) = try_connect(&site, HUB, &Token::user(FLOODER)).await else {
            break;
        };
        opened += open_large_streams(&mut flooder).await;
        flooders.push(flooder);
    }
    let opened_min = nearly_all(HUB_STATE_BYTES, LARGE_STREAM_BYTES);
    assert!(opened >= opened_min, "{opened} of {opened_min} streams");

    for hub in [OTHER_HUB, HUB] {
        let mut ann = connect(&site, hub, "ann").await;
        ann.send(start_stream("answers", 0)).await;
        let response = ann.read().await;
        assert_eq!(response["type"], "streamAck", "{hub}: {response}");
        ann.request_ok(publish_with_id("orders", 1, "order")).await;
        ann.request_ok(join("room", 2)).await;
        let request = rest(&site, hub, "PUT", "subscriptions/jobs");
        let response = with_json(request, &json!({"groups": ["in"]})).send().await;
        assert_eq!(response.status, 201, "{hub}");
    }
}

// Events and invocations

/// The memory for notifications with a budget of 16 MiB.
const NOTIFICATION_BYTES: usize = 4 * MIB;
/// The memory of a presence event for a group with a [`long_name`].
const LONG_EVENT_BYTES: usize = 3_630;

/// An event handler. It answers `disconnected` and `quick` at once, and other events after `release`.
#[derive(Clone)]
struct Handler {
    address: SocketAddr,
    /// The user of each call so far.
    users: Arc<Mutex<Vec<String>>>,
    /// Has no permits, so calls wait until it is closed.
    gate: Arc<Semaphore>,
}

impl Handler {
    /// Starts a handler, and a gateway with a budget of 16 MiB whose hubs send it their events.
    async fn start(timeout_seconds: u32) -> (Self, Site) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let handler = Self {
            address: listener.local_addr().unwrap(),
            users: Arc::default(),
            gate: Arc::new(Semaphore::new(0)),
        };
        let serving = handler.clone();
        let router =
            axum::Router::new().fallback(move |headers, body| serving.respond(headers, body));
        tokio::spawn(axum::serve(listener, router).into_future());

        let mut settings = format!("message_memory_bytes_max = {}\n", 16 * MIB);
        for hub in [HUB, OTHER_HUB] {
            settings += &format!(
                "[[hubs.{hub}.event_handlers]]\nurl_template = 'http://{}/'\n\
                 abuse_protection = false\ntimeout_seconds = {timeout_seconds}\n\
                 user_event_pattern = '*'\nsystem_events = ['disconnected']\n\
                 group_presence_events = ['joined', 'left']\n",
                handler.address
            );
        }
        (handler, Site::start(Store::Memory, &settings).await)
    }

    fn release(&self) {
        self.gate.close();
    }

    fn calls_of(&self, user: &str) -> usize {
        let users = self.users.lock();
        users.iter().filter(|caller| *caller == user).count()
    }

    #[track_caller]
    fn wait_for(&self, user: &str, calls: usize) -> impl Future<Output = ()> {
        wait_until(async move || self.calls_of(user) >= calls)
    }

    async fn respond(self, headers: HeaderMap, _body: String) -> StatusCode {
        let user = headers["ce-userid"].to_str().unwrap().to_owned();
        self.users.lock().push(user);
        if headers["ce-eventname"] != "disconnected" && headers["ce-eventname"] != "quick" {
            let _ = self.gate.acquire().await;
        }
        StatusCode::NO_CONTENT
    }
}

#[tokio::test]
async fn a_flood_of_presence_events_costs_others_none_of_their_events() {
    const EVENTS: usize = 10;
    let (handler, site) = Handler::start(600).await;
    let mut ann = connect(&site, HUB, "ann").await;
    for request in churn("room", 0..EVENTS as u64) {
        ann.request_ok(request).await;
    }
    let mut leavers = Vec::new();
    for _ in 0..EVENTS {
        leavers.push(connect(&site, HUB, "neighbour").await);
        leavers.push(connect(&site, OTHER_HUB, "stranger").await);
    }

    // Each session has one event in flight, so the pool stays full even if all waiting ones are dropped.
    let token = Token::user(&"m".repeat(8_000));
    let group = long_name();
    for _ in 0..400 {
        let Some(mut flooder) = try_connect(&site, HUB, &token).await else {
            break;
        };
        flood(&mut flooder, churn(&group, 0..2)).await;
        flooder.cut();
    }

    for leaver in leavers {
        leaver.close(1000).await;
    }
    handler.wait_for("stranger", EVENTS).await;
    handler.wait_for("neighbour", EVENTS).await;
    handler.release();
    handler.wait_for("ann", EVENTS).await;
}

#[tokio::test]
async fn one_hub_alone_may_use_nearly_all_memory_for_events() {
    const ROUNDS: usize = 2;
    let (handler, site) = Handler::start(600).await;
    let _ann = connect(&site, HUB, "ann").await;
    let count = nearly_all(NOTIFICATION_BYTES, LONG_EVENT_BYTES).div_ceil(2 * ROUNDS);
    let groups = Vec::from_iter((0..count).map(|number| format!("{number}{}", long_name())));
    for _ in 0..ROUNDS {
        change_groups(&site, ":addToGroups", &groups).await;
        change_groups(&site, ":removeFromGroups", &groups).await;
    }
    handler.release();
    handler.wait_for("ann", 2 * ROUNDS * count).await;
}

fn invoke(id: usize, event: &str) -> Value {
    let id = id.to_string();
    json!({"type": "invoke", "invocationId": id, "target": "event", "event": event, "dataType": "text", "data": "x"})
}

fn cancel(id: usize) -> Value {
    json!({"type": "cancelInvocation", "invocationId": id.to_string()})
}

/// Invokes the event `quick`, and returns true if that succeeds.
async fn invoke_quick(socket: &mut Socket, id: usize) -> bool {
    let request = invoke(id, "quick");
    socket.send(request.clone()).await;
    loop {
        let response = socket.read().await;
        if response["invocationId"] == request["invocationId"] {
            return response["success"] == true;
        }
    }
}

#[tokio::test]
async fn cancelling_invocations_gives_the_handler_no_more_calls_than_the_limit() {
    let (handler, site) = Handler::start(600).await;
    let mut flooder = connect(&site, HUB, FLOODER).await;
    for round in 0..3 {
        let ids = round * CALLS_MAX..(round + 1) * CALLS_MAX;
        for id in ids.clone() {
            flooder.send(invoke(id, "slow")).await;
        }
        handler.wait_for(FLOODER, CALLS_MAX).await;
        wait_quiet_period().await;
        for id in ids {
            flooder.send(cancel(id)).await;
        }
    }
    for hub in [HUB, OTHER_HUB] {
        let mut ann = connect(&site, hub, "ann").await;
        assert!(invoke_quick(&mut ann, 0).await, "{hub}");
    }
    assert_eq!(handler.calls_of(FLOODER), CALLS_MAX);
}

#[tokio::test]
async fn a_cancelled_call_is_no_longer_charged_once_it_would_have_timed_out() {
    let (_handler, site) = Handler::start(1).await;
    let mut ann = connect(&site, HUB, "ann").await;
    let calls = (0..CALLS_MAX).map(|id| invoke(id, "slow"));
    ann.send_together(calls).await;
    ann.drain().await;
    ann.send_together((0..CALLS_MAX).map(cancel)).await;
    let mut id = CALLS_MAX;
    wait_until(async || {
        id += 1;
        invoke_quick(&mut ann, id).await
    })
    .await;
}

// Sessions

const SESSIONS_MAX: usize = 100;

async fn start_with_few_sessions() -> Site {
    Site::start(Store::Memory, &format!("sessions_max = {SESSIONS_MAX}")).await
}

#[tokio::test]
async fn abandoned_sessions_of_invented_users_do_not_lock_out_other_hubs() {
    let site = start_with_few_sessions().await;
    let absent = connect(&site, HUB, "absent").await;
    let identity = absent.identity();
    absent.cut();
    for number in 0..2 * SESSIONS_MAX {
        let token = Token::user(&format!("invented-{number}"));
        if let Some(flooder) = try_connect(&site, OTHER_HUB, &token).await {
            flooder.cut();
        }
    }

    let mut bystanders = vec![site.resume(&identity).await];
    for (hub, user) in [(HUB, "ann"), (HUB, "bob"), ("third", "cy")] {
        bystanders.push(connect(&site, hub, user).await);
    }
    for bystander in &mut bystanders {
        bystander.request_ok(join("room", 1)).await;
    }
}

#[tokio::test]
async fn one_user_alone_may_have_nearly_all_sessions() {
    let site = start_with_few_sessions().await;
    let mut sockets = Vec::new();
    for _ in 0..nearly_all(SESSIONS_MAX, 1) {
        sockets.push(connect(&site, HUB, "ann").await);
    }
    for socket in &mut sockets {
        socket.request_ok(join("room", 1)).await;
    }
}

// Changes of membership

/// Returns how many changes one change of [`changing_user`] counts as.
///
/// A flood must exceed the rate about threefold, or it fills a watcher's outbox before it is delayed. A busy machine
/// can't do that with ordinary changes. So it makes costly ones, and floods and outboxes shrink by the same factor.
fn change_weight() -> u64 {
    scaled_count(10, 1)
}

fn changing_user() -> String {
    let padding = "m".repeat(256 * (change_weight() as usize - 1));
    format!("{FLOODER}{padding}")
}

/// Returns how often the gateway has made a session wait.
async fn pauses(site: &Site) -> u64 {
    let request = HttpRequest::new(site.address(), "GET", "/metrics");
    let text = String::from_utf8(request.send().await.body).unwrap();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("oncewire_session_pauses_total "));
    value.unwrap().parse().unwrap()
}

/// Awaits the step of a flood that follows `changes` changes. Returns `None` if the rate delays it.
///
/// A long step may be due to a slow machine. So the burst must also be used up, and the gateway must report a wait.
async fn unless_delayed<T>(site: &Site, changes: u64, step: impl Future<Output = T>) -> Option<T> {
    let weighted = changes * change_weight();
    assert!(
        weighted < CHANGES,
        "the flood was never delayed: the rate is missing, or the machine is too slow to exceed it"
    );
    if weighted < CHANGES_AT_ONCE {
        return Some(step.await);
    }
    let pauses_before = pauses(site).await;
    let delayed = async {
        tokio::time::sleep(PATIENCE).await;
        wait_until(async || pauses(site).await > pauses_before).await;
    };
    tokio::select! {
        value = step => Some(value),
        () = delayed => None,
    }
}

/// Joins and leaves `room` until the gateway delays that. Nothing may be refused.
async fn churn_until_delayed(site: &Site, socket: &mut Socket, room: &str) {
    for first in (0..).step_by(BATCH_REQUESTS) {
        let batch = churn(room, first..first + BATCH_REQUESTS as u64);
        let Some(refusals) = unless_delayed(site, first, flood(socket, batch)).await else {
            return;
        };
        assert_eq!(refusals, 0);
    }
}

/// Starts a gateway whose outboxes hold the default number of changes, by weight. Returns a watcher of `room`.
async fn start_watching(room: &str) -> (Site, Socket) {
    let outbox_messages_max = Config::default().outbox_messages_max as u64 / change_weight();
    let settings = format!(
        "metrics = true\nmessage_memory_bytes_max = {}\noutbox_messages_max = {outbox_messages_max}\n\
         [[hubs.{HUB}.presence]]\ngroups = '**'",
        512 * MIB
    );
    let site = Site::start(Store::Memory, &settings).await;
    let mut watcher = connect(&site, HUB, "watcher").await;
    let companion = format!("{room}!presence");
    watcher.request_ok(join(&companion, 1)).await;
    assert_eq!(watcher.read().await["data"]["event"], "present");
    (site, watcher)
}

async fn flood_room(site: &Site, room: &str) {
    let mut flooder = connect(site, HUB, &changing_user()).await;
    churn_until_delayed(site, &mut flooder, room).await;
    flooder.cut();
}

/// Asserts that a watcher's session lives: it learns of a new member of `room`.
async fn expect_watching(site: &Site, watcher: &mut Socket, room: &str) {
    let mut ann = connect(site, HUB, "ann").await;
    ann.request_ok(join(room, 1)).await;
    while watcher.read().await["data"]["userId"] != "ann" {}
}

#[tokio::test]
async fn a_slow_watcher_outlives_a_flood_of_joins_and_leaves() {
    let room = "r".repeat(200);
    let (site, mut watcher) = start_watching(&room).await;
    flood_room(&site, &room).await;
    expect_watching(&site, &mut watcher, &room).await;
}

#[tokio::test]
async fn a_watcher_that_is_away_outlives_a_flood_of_joins_and_leaves() {
    let (site, watcher) = start_watching("room").await;
    let identity = watcher.identity();
    watcher.cut();
    flood_room(&site, "room").await;
    let mut watcher = site.resume(&identity).await;
    expect_watching(&site, &mut watcher, "room").await;
}

fn rooms() -> Vec<String> {
    Vec::from_iter((0..400).map(|number| number.to_string()))
}

#[tokio::test]
async fn a_watcher_that_is_away_outlives_a_loop_of_sessions_with_groups_in_their_token() {
    let mut rooms = rooms();
    rooms.truncate(rooms.len() / change_weight() as usize);
    let (site, mut watcher) = start_watching("room").await;
    for (ack_id, room) in (2..).zip(&rooms) {
        let companion = format!("{room}!presence");
        watcher.request_ok(join(&companion, ack_id)).await;
        assert_eq!(watcher.read().await["data"]["event"], "present");
    }
    let identity = watcher.identity();
    watcher.cut();
    let token = Token::user(&changing_user()).groups(&rooms);
    let mut changes = 0;
    while let Some(flooder) = unless_delayed(&site, changes, site.reliable(&token)).await {
        flooder.close(1000).await;
        changes += 2 * rooms.len() as u64;
    }
    let mut watcher = site.resume(&identity).await;
    expect_watching(&site, &mut watcher, "room").await;
}

/// Returns the id of a user whose every change of membership counts as 100.
fn costly_user() -> String {
    "m".repeat(99 * 256)
}

#[tokio::test]
async fn sessions_with_groups_from_the_handler_are_delayed_and_all_open_after_one_call_each() {
    const SESSIONS: usize = 6;
    let events = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&events);
    let respond = move |headers: HeaderMap, _body: String| {
        let mut events = received.lock();
        // The first session uses up the burst.
        let count = if events.is_empty() { 200 } else { 1 };
        events.push(headers["ce-eventname"].clone());
        let answer = json!({"userId": costly_user(), "groups": rooms()[..count]});
        std::future::ready(([("content-type", "application/json")], answer.to_string()))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let settings = format!(
        "[[hubs.{HUB}.presence]]\ngroups = '**'\n[[hubs.{HUB}.event_handlers]]\nurl_template = 'http://{}/'\n\
         abuse_protection = false\ntimeout_seconds = 600\nsystem_events = ['connect', 'disconnected']",
        listener.local_addr().unwrap()
    );
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let site = Site::start(Store::Memory, &settings).await;

    let token = Token::bare();
    let _sockets = join_all((0..SESSIONS).map(|_| site.reliable(&token))).await;
    assert_eq!(*events.lock(), ["connect"; SESSIONS]);
}

#[tokio::test]
async fn delayed_sessions_keep_out_no_resume_no_other_user_and_no_rest_request() {
    const SOCKETS_MAX: usize = 8;
    let gateway = Gateway::with(|config| {
        let hub = toml::from_str("presence = [{ groups = '**' }]").unwrap();
        config.hubs.insert(HUB.to_owned(), hub);
        limit_sockets(config, SOCKETS_MAX);
        config.http_connections_max = SOCKETS_MAX / 2;
    })
    .await;
    let address = gateway.address();
    // The rate takes two minutes to make up for this session.
    let token = Token::user(&costly_user()).groups(&rooms());
    let first = Connector::new(address).session(RELIABLE, &token).await;
    let identity = first.identity();
    first.cut();

    // A connection that has served a request counts against `http_connections_max`.
    let url = token.client_url(address, HUB);
    let target = &url[url.find("/client").unwrap()..];
    let requests = format!(
        "HEAD /api/health HTTP/1.1\r\nHost: {address}\r\n\r\n\
         GET {target} HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    );
    let mut delayed = Vec::new();
    for _ in 0..SOCKETS_MAX {
        let mut connection = TcpStream::connect(address).await.unwrap();
        connection.write_all(requests.as_bytes()).await.unwrap();
        wait_quiet_period().await;
        delayed.push(BufReader::new(connection).lines());
    }

    let path = format!("/api/hubs/{HUB}/connections/{}", identity.connection_id);
    assert_eq!(signed_at(address, "HEAD", &path).send().await.status, 200);
    let ann = Token::user("ann").groups(&rooms());
    let _ann = Connector::new(address).session(RELIABLE, &ann).await;
    let refusals = delayed.iter_mut().map(|lines| {
        Box::pin(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                assert!(!line.starts_with("HTTP/1.1 101"));
                if line.starts_with("HTTP/1.1 503") {
                    return;
                }
            }
            panic!("an evicted client gets a response");
        })
    });
    with_timeout(select_all(refusals)).await;
    let mut resumed = gateway.recover(&identity).await;
    resumed.request_ok(publish("nobody", 1, "text")).await;
}

#[tokio::test]
async fn the_rate_of_membership_changes_only_delays_and_spares_rest_and_other_users() {
    let settings = format!("metrics = true\n[[hubs.{HUB}.presence]]\ngroups = '**'");
    let site = Site::start(Store::Memory, &settings).await;
    let mut client = connect(&site, HUB, &changing_user()).await;
    churn_until_delayed(&site, &mut client, "room").await;
    // Under `messages_per_second`, so many waiting requests would end the session.
    let waiting = churn("room", CHANGES..CHANGES + 2_000);
    client.send_together(waiting).await;

    // At the client's rate, this would take longer than a request may.
    let groups = Vec::from_iter((0..5_000).map(|number| number.to_string()));
    change_groups(&site, ":addToGroups", &groups).await;
    change_groups(&site, ":removeFromGroups", &groups).await;
    let mut ann = connect(&site, HUB, "ann").await;
    ann.request_ok(join("room", 1)).await;

    for _ in 0..200 / change_weight() {
        let ack = client.read().await;
        assert_eq!(ack["success"], true, "{ack}");
    }
    let path = format!("connections/{}", client.identity().connection_id);
    assert_eq!(rest(&site, HUB, "HEAD", &path).send().await.status, 200);
}

#[tokio::test]
async fn a_client_may_rejoin_10_000_groups_at_once() {
    let settings = format!("[[hubs.{HUB}.presence]]\ngroups = '**'");
    let site = Site::start(Store::Memory, &settings).await;
    for _ in 0..2 {
        let mut ann = connect(&site, HUB, "ann").await;
        let joins = (0..10_000).map(|number| join(&format!("room-{number}"), number));
        ann.send_together(joins).await;
        for ack_id in 0..10_000 {
            ann.expect(success(ack_id)).await;
        }
        ann.close(1000).await;
    }
}

#[tokio::test]
async fn a_thousand_anonymous_clients_may_join_from_one_address() {
    let settings = format!("[[hubs.{HUB}.presence]]\ngroups = '**'");
    let site = Site::start(Store::Memory, &settings).await;
    let token = Token::bare()
        .role("webpubsub.joinLeaveGroup")
        .groups(&["news", "help"]);
    // In waves, so that the test needs few file descriptors. The sessions stay.
    for _ in 0..20 {
        let wave = (0..50).map(async |_| {
            let mut client = site.reliable(&token).await;
            client.request_ok(join("lobby", 1)).await;
            client.request_ok(join("room", 2)).await;
            client.cut();
        });
        join_all(wave).await;
    }
}
