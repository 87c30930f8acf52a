//! A witness: the bystanders of one hub, which use each feature during a flood and check what they have kept.
//!
//! * A *publisher* sends 100 messages a second, however long its acks take.
//! * A *resident* must get each of them once and in order. It also watches a room that no flood touches.
//! * One *visitor* after another connects, joins that room, publishes with an id, streams, invokes and leaves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use oncewire_core::log::MESSAGE_ID_KEY;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use super::handler::{CALLS_MAX, Handler};
use super::kind::Setup;
use super::requests::{self, LOBBY};
use super::session::{PAUSE, Session};
use crate::endpoint::Endpoint;
use crate::generator::background::Background;
use crate::generator::queue::http::Connection;
use crate::generator::steady::{SteadyLoad, SteadyPlan};
use crate::message::{EVENT, GROUP, HUB, Stamp};

/// The group whose history and ids must outlast the flood.
const KEPT_GROUP: &str = "room.kept";
const KEPT_MESSAGES: u64 = 20;
const VISITED_GROUP: &str = "room.visited";
/// The events that each visitor causes at the handler.
const VISIT_EVENTS: [&str; 3] = ["joined", "left", "disconnected"];
/// An event that has not come this long after the last visit counts as lost.
const EVENT_TIMEOUT: Duration = Duration::from_secs(8);
const AWAY: Duration = Duration::from_secs(3);
const UPLOAD_BYTES: usize = 500_000;
/// Frequent uploads would be a flood of their own.
const UPLOAD_PAUSE: Duration = Duration::from_millis(250);
const SLOW_LINK_BYTES_PER_SECOND: f64 = 1e6;

/// Returns the settings that turn on a hub's features. They change no limit.
pub fn hub_settings(hub: &str, handler: &Handler) -> String {
    let address = handler.address;
    format!(
        r#"[hubs.{hub}]
history = [{{ groups = "room.**" }}, {{ groups = "{LOBBY}" }}]
presence = [{{ groups = "room.**" }}, {{ groups = "{LOBBY}" }}]
[[hubs.{hub}.event_handlers]]
url_template = "http://{address}/"
user_event_pattern = "*"
system_events = ["disconnected"]
group_presence_events = ["joined", "left"]
group_presence_groups = "room.**"
"#
    )
}

/// What a witness has suffered.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Testimony {
    /// The longest wait for each kind of operation, including those that failed.
    pub waits_ms: BTreeMap<&'static str, u128>,
    /// The errors of connects and requests.
    pub refusals: Vec<String>,
    /// What was lost: sessions, messages, history, ids or events.
    pub losses: Vec<String>,
    /// True if the gateway was too slow for the final checks, so that losses may have gone unnoticed.
    pub is_cut_short: bool,
}

/// The running bystanders of one hub.
pub struct Witness {
    testimony: Notes,
    thread: Background<()>,
}

impl Witness {
    /// Publishes what must outlast the flood, and starts the bystanders on the cores of the calling thread. With
    /// [`Setup::Watchers`], two more in the flooded hub watch [`requests::long_room`].
    ///
    /// # Errors
    /// The gateway refuses or stalls.
    pub fn start(
        endpoint: &Endpoint,
        handler: &Arc<Handler>,
        hub: &'static str,
        setup: Setup,
    ) -> Result<Self> {
        let mut resident = Session::open(endpoint, hub, "resident")?;
        resident.perform(join(GROUP))?;
        resident.perform(watch(VISITED_GROUP))?;
        for number in 0..KEPT_MESSAGES {
            resident.perform(kept_message(number))?;
        }
        let mut watchers = Vec::new();
        if setup == Setup::Watchers && hub == HUB {
            watchers.push(start_watcher(endpoint, "slow", read_slowly)?);
            watchers.push(start_watcher(endpoint, "away", go_away)?);
        }
        let testimony = Notes::default();
        let mut bystanders = Bystanders {
            endpoint: endpoint.clone(),
            hub,
            setup,
            handler: Arc::clone(handler),
            resident,
            delivered: 0,
            visitors: Vec::new(),
            notes: testimony.clone(),
        };
        let thread = Background::start(move |is_stopped| {
            bystanders.run(is_stopped);
            for watcher in watchers {
                bystanders.notes.loss("a watcher's session", watcher.stop());
            }
            Ok(())
        });
        Ok(Self { testimony, thread })
    }

    /// Forgets the waits so far, but no refusal or loss.
    pub fn forget_waits(&self) {
        self.testimony.0.lock().waits_ms.clear();
    }

    /// Ends the visits, so that the final checks begin. Returns true once those are done.
    pub fn wind_down(&self) -> bool {
        self.thread.ask_to_stop()
    }

    /// Call this before the gateway is killed, so that the errors from then on are not held against it.
    pub fn dismiss(&self) {
        self.testimony.0.lock().is_cut_short = !self.wind_down();
    }

    /// Waits for the witness's thread.
    ///
    /// # Errors
    /// The witness's thread panicked.
    pub fn stop(self) -> Result<Testimony> {
        self.thread.stop()?;
        Ok(self.testimony.0.lock().clone())
    }
}

/// A testimony in the making.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Testimony>>);

impl Notes {
    fn wait(&self, operation: &'static str, wait: Duration) {
        let mut testimony = self.0.lock();
        let worst = testimony.waits_ms.entry(operation).or_default();
        *worst = wait.as_millis().max(*worst);
    }

    fn timed<T>(&self, operation: &'static str, run: impl FnOnce() -> Result<T>) -> Result<T> {
        let started_at = Instant::now();
        let result = run();
        self.wait(operation, started_at.elapsed());
        result.context(operation)
    }

    fn refusal(&self, who: &str, result: Result<()>) {
        let mut testimony = self.0.lock();
        if let Err(error) = result
            && !testimony.is_cut_short
        {
            testimony.refusals.push(format!("{who}: {error:#}"));
        }
    }

    fn loss(&self, what: &str, check: Result<()>) {
        let mut testimony = self.0.lock();
        if let Err(error) = check
            && !testimony.is_cut_short
        {
            testimony.losses.push(format!("{what}: {error:#}"));
        }
    }
}

struct Bystanders {
    endpoint: Endpoint,
    hub: &'static str,
    setup: Setup,
    handler: Arc<Handler>,
    resident: Session,
    /// The number of the publisher's messages that the resident has got.
    delivered: u64,
    /// The connection ids of the visitors that were served in full.
    visitors: Vec<String>,
    notes: Notes,
}

impl Bystanders {
    fn run(&mut self, is_stopped: &AtomicBool) {
        let notes = self.notes.clone();
        let plan = SteadyPlan {
            hub: self.hub,
            rate: 100,
            payload_bytes: 128,
        };
        let publisher = SteadyLoad::start(&self.endpoint, plan, Some("publisher"));
        let uploader = (self.setup == Setup::Uploads).then(|| self.start_uploader());
        let mut resident = Ok(());
        let mut number = 0;
        while resident.is_ok() && !is_stopped.load(Ordering::Relaxed) {
            number += 1;
            notes.refusal("a visitor", self.visit(&format!("visitor{number}")));
            thread::sleep(PAUSE);
            resident = self.check_deliveries(publisher.acknowledged());
            for wait in publisher.take_latencies() {
                notes.wait("publish", wait);
            }
        }
        notes.refusal("the publisher", publisher.stop());
        if let Some(uploader) = uploader {
            notes.refusal("the uploader", uploader.stop());
        }
        if resident.is_err() {
            return notes.loss("the resident's messages", resident);
        }
        notes.loss("history", self.check_history());
        notes.loss("message ids", self.check_ids());
        notes.loss("events", self.check_events());
        notes.loss("the handler's limit", self.check_calls());
        notes.refusal("a new subscription", self.create_subscription());
        notes.refusal("a new hub", self.create_hub());
    }

    /// Starts an application that keeps sending [`UPLOAD_BYTES`] through REST, each time on a new connection.
    fn start_uploader(&self) -> Background<()> {
        let endpoint = self.endpoint.clone();
        let notes = self.notes.clone();
        let path = format!("/api/hubs/{}/groups/uploads/:send", self.hub);
        let body = Value::from("x".repeat(UPLOAD_BYTES)).to_string();
        Background::start(move |is_stopped| {
            while !is_stopped.load(Ordering::Relaxed) {
                let send = || Connection::open(&endpoint)?.call("POST", &path, &body);
                notes.refusal("an application", notes.timed("upload", send).map(drop));
                thread::sleep(UPLOAD_PAUSE);
            }
            Ok(())
        })
    }

    fn visit(&mut self, user: &str) -> Result<()> {
        let connect = || Session::open(&self.endpoint, self.hub, user);
        let mut visitor = self.notes.timed("connect", connect)?;
        let used = self.use_features(&mut visitor, user);
        let connection = visitor.connection_id.clone();
        let closed = visitor.close();
        used.and(closed)?;
        self.notes.timed("presence", || {
            await_presence(&mut self.resident, &connection, "left")
        })?;
        self.visitors.push(connection);
        Ok(())
    }

    fn use_features(&mut self, visitor: &mut Session, user: &str) -> Result<()> {
        let notes = &self.notes;
        notes.timed("presence", || {
            notes.timed("join", || visitor.perform(join(VISITED_GROUP)))?;
            await_presence(&mut self.resident, &visitor.connection_id, "joined")
        })?;
        notes.timed("publish", || {
            visitor.perform(publish(VISITED_GROUP, user))?;
            visitor.receive(|message| message["data"] == user)
        })?;
        let start =
            json!({"type": "sendToGroup", "group": VISITED_GROUP, "stream": {"streamId": user}});
        notes.timed("stream", || visitor.perform(start))?;
        visitor.send(&json!({"type": "streamEnd", "streamId": user}).to_string())?;
        let response = notes.timed("invoke", || {
            visitor.send(&requests::invoke(EVENT, 0))?;
            visitor.receive(|message| message["type"] == "invokeResponse")
        })?;
        ensure!(response["success"] == true, "invoke: {response}");
        Ok(())
    }

    /// Checks that the resident gets the first `acknowledged` messages of the publisher, once and in order.
    fn check_deliveries(&mut self, acknowledged: u64) -> Result<()> {
        while self.delivered < acknowledged {
            let receive = || self.resident.receive(|message| message["group"] == GROUP);
            let message = self.notes.timed("delivery", receive)?;
            let payload = message["data"].as_str().unwrap_or_default();
            let stamp = Stamp::parse(payload.as_bytes()).context("no stamp")?;
            let expected = self.delivered;
            ensure!(stamp.number == expected, "{stamp:?} is not {expected}");
            self.delivered += 1;
        }
        Ok(())
    }

    fn check_history(&mut self) -> Result<()> {
        let rewind = KEPT_MESSAGES.to_string();
        let join = json!({"type": "joinGroup", "group": KEPT_GROUP, "rewind": rewind});
        let ack = self.resident.request(join)?;
        ensure!(
            ack["rewound"] == KEPT_MESSAGES,
            "a rewind of {KEPT_MESSAGES} got {ack}"
        );
        Ok(())
    }

    fn check_ids(&mut self) -> Result<()> {
        // The retries are pipelined, because each round trip may take long.
        for number in 0..KEPT_MESSAGES {
            self.resident.start_request(kept_message(number))?;
        }
        for _ in 0..KEPT_MESSAGES {
            let ack = self.resident.receive(|message| message["type"] == "ack")?;
            ensure!(ack["error"]["name"] == "Duplicate", "a retry got {ack}");
        }
        Ok(())
    }

    fn check_events(&self) -> Result<()> {
        let mut missing = Vec::new();
        for visitor in &self.visitors {
            missing.extend(VISIT_EVENTS.map(|event| (visitor, event)));
        }
        let expected = missing.len();
        let started_at = Instant::now();
        while !missing.is_empty() {
            ensure!(
                started_at.elapsed() < EVENT_TIMEOUT,
                "{} of {expected} did not come",
                missing.len()
            );
            thread::sleep(PAUSE);
            missing.retain(|(visitor, event)| !self.handler.has_event(visitor, event));
        }
        Ok(())
    }

    fn check_calls(&self) -> Result<()> {
        let peak = self.handler.calls_peak();
        ensure!(peak <= CALLS_MAX, "{peak} calls of one client ran at once");
        Ok(())
    }

    fn create_subscription(&self) -> Result<()> {
        let path = format!("/api/hubs/{}/subscriptions/jobs", self.hub);
        Connection::open(&self.endpoint)?.call("PUT", &path, r#"{"groups":["jobs"]}"#)?;
        Ok(())
    }

    fn create_hub(&self) -> Result<()> {
        Session::open(&self.endpoint, &format!("{}_new", self.hub), "founder")?.close()
    }
}

fn await_presence(watcher: &mut Session, connection: &str, event: &str) -> Result<Value> {
    watcher.receive(|message| {
        message["data"]["connectionId"] == connection && message["data"]["event"] == event
    })
}

fn publish(group: &str, id: &str) -> Value {
    json!({"type": "sendToGroup", "group": group, "dataType": "text", "data": id, "metadata": {MESSAGE_ID_KEY: id}})
}

fn kept_message(number: u64) -> Value {
    publish(KEPT_GROUP, &format!("kept{number}"))
}

fn join(group: &str) -> Value {
    json!({"type": "joinGroup", "group": group})
}

fn watch(group: &str) -> Value {
    join(&format!("{group}!presence"))
}

/// Starts a watcher of the flooded room, which repeats `step`. Its thread fails if it loses its session.
fn start_watcher(
    endpoint: &Endpoint,
    user: &'static str,
    step: fn(&mut Session) -> Result<()>,
) -> Result<Background<()>> {
    let mut watcher = Session::open(endpoint, HUB, user)?;
    watcher.perform(watch(&requests::long_room()))?;
    Ok(Background::start(move |is_stopped| {
        while !is_stopped.load(Ordering::Relaxed) {
            step(&mut watcher).context(user)?;
            watcher.inbox.clear();
        }
        // The end of its session may still be on the way, behind the messages that it has not read.
        watcher.perform(watch(VISITED_GROUP)).context(user)?;
        Ok(())
    }))
}

fn read_slowly(watcher: &mut Session) -> Result<()> {
    let bytes = watcher.poll(PAUSE)?;
    let seconds = bytes as f64 / SLOW_LINK_BYTES_PER_SECOND;
    thread::sleep(Duration::from_secs_f64(seconds));
    Ok(())
}

/// Drops the socket for [`AWAY`], and then reads for as long.
fn go_away(watcher: &mut Session) -> Result<()> {
    watcher.resume_after(AWAY)?;
    let resumed_at = Instant::now();
    while resumed_at.elapsed() < AWAY {
        watcher.poll(PAUSE)?;
    }
    Ok(())
}
