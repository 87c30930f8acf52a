//! Bystanders that use each feature while one client fills a shared pool, and check what they have kept.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::handler;
use super::kind::{self, ATTACKER, CALLS_MAX, Kind};
use super::newcomers::{NewcomerStats, PAUSE};
use super::session::Session;
use crate::endpoint::Endpoint;
use crate::generator::background::Background;
use crate::generator::queue::http::Connection;
use crate::message::{EVENT, HUB};

/// The hub that no flood reaches.
pub const OTHER_HUB: &str = "other";
/// The metadata key of message ids.
pub const ID_KEY: &str = "oncewire-message-id";
/// The group whose history and ids must outlast the flood.
const KEPT_GROUP: &str = "room.kept";
const KEPT_MESSAGES: u64 = 20;
const VISITED_GROUP: &str = "room.visited";
/// The events that each visitor causes at the handler.
const VISIT_EVENTS: [&str; 3] = ["joined", "left", "disconnected"];
/// An event that has not come this long after the last visit counts as lost.
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that the handler takes for each of the attacker's events, even if the gateway hangs up.
const SLOW_CALL: Duration = Duration::from_secs(2);
const AWAY: Duration = Duration::from_secs(3);
const SLOW_LINK_BYTES_PER_SECOND: f64 = 1e6;

/// The record of the event handler of both hubs.
#[derive(Default)]
pub struct Handler {
    /// The connection id and name of each bystander's event.
    events: Mutex<HashSet<(String, String)>>,
    /// The attacker's invocations that are running.
    calls: AtomicUsize,
    calls_peak: AtomicUsize,
}

impl Handler {
    /// Starts the handler. Returns it with the settings that turn on all features in both hubs.
    ///
    /// # Errors
    /// Fails if it can't listen.
    pub fn start() -> Result<(Arc<Self>, String)> {
        let handler = Arc::new(Self::default());
        let shared = Arc::clone(&handler);
        let address = handler::start(move |head| shared.handle(head))?;
        let settings = hub_settings(HUB, address) + &hub_settings(OTHER_HUB, address);
        Ok((handler, settings))
    }

    fn handle(&self, head: &str) {
        let event = header(head, "ce-eventName");
        if header(head, "ce-userId") != ATTACKER {
            let connection = header(head, "ce-connectionId");
            let mut events = self.events.lock();
            events.insert((connection.to_owned(), event.to_owned()));
            return;
        }
        let calls = usize::from(event == EVENT);
        let running = self.calls.fetch_add(calls, Ordering::Relaxed) + calls;
        self.calls_peak.fetch_max(running, Ordering::Relaxed);
        thread::sleep(SLOW_CALL);
        self.calls.fetch_sub(calls, Ordering::Relaxed);
    }

    fn has_event(&self, connection: &str, event: &str) -> bool {
        let events = self.events.lock();
        events.contains(&(connection.to_owned(), event.to_owned()))
    }
}

/// Names the key of message ids, so that gateways that have no default for it check them too.
fn hub_settings(hub: &str, handler: SocketAddr) -> String {
    format!(
        r#"[hubs.{hub}]
message_id_metadata = "{ID_KEY}"
[[hubs.{hub}.history]]
groups = "room.**"
[[hubs.{hub}.presence]]
groups = "room.**"
[[hubs.{hub}.event_handlers]]
url_template = "http://{handler}/"
user_event_pattern = "*"
system_events = ["disconnected"]
group_presence_events = ["joined", "left"]
"#
    )
}

/// Returns a header's value, or an empty text.
fn header<'a>(head: &'a str, name: &str) -> &'a str {
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let found = headers.find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or("", |(_, value)| value.trim())
}

/// The bystanders of one hub: a *resident* that is there before the flood, and a series of *visitors*.
pub struct Witness {
    visits: Background<NewcomerStats>,
    watchers: Vec<Background<()>>,
}

impl Witness {
    /// Publishes what must outlast the flood, and starts the visits on the cores of the calling thread.
    ///
    /// # Errors
    /// The gateway refuses or stalls.
    pub fn start(
        endpoint: &Endpoint,
        hub: &'static str,
        kind: Kind,
        handler: &Arc<Handler>,
    ) -> Result<Self> {
        let mut resident = Session::open(endpoint, hub, "resident")?;
        resident.perform(watch(VISITED_GROUP))?;
        for number in 0..KEPT_MESSAGES {
            resident.perform(kept_message(number))?;
        }
        let mut watchers = Vec::new();
        if kind == Kind::WatchedRoom && hub == HUB {
            watchers.push(start_watcher(endpoint, "slow", read_slowly)?);
            watchers.push(start_watcher(endpoint, "away", go_away)?);
        }
        let mut visits = Visits {
            endpoint: endpoint.clone(),
            hub,
            handler: Arc::clone(handler),
            resident,
            visitors: Vec::new(),
            stats: NewcomerStats::default(),
        };
        let visits = Background::start(move |is_stopped| {
            visits.run(is_stopped);
            Ok(visits.stats)
        });
        Ok(Self { visits, watchers })
    }

    /// Ends the visits, and checks what the bystanders have kept. The flood should still be running.
    ///
    /// # Errors
    /// A thread panicked.
    pub fn stop(self) -> Result<NewcomerStats> {
        let mut stats = self.visits.stop()?;
        for watcher in self.watchers {
            stats.note_loss("a watcher's session", watcher.stop());
        }
        Ok(stats)
    }
}

struct Visits {
    endpoint: Endpoint,
    hub: &'static str,
    handler: Arc<Handler>,
    resident: Session,
    /// The connection ids of the visitors that were served in full.
    visitors: Vec<String>,
    stats: NewcomerStats,
}

impl Visits {
    fn run(&mut self, is_stopped: &AtomicBool) {
        while !is_stopped.load(Ordering::Relaxed) {
            if let Err(error) = self.visit() {
                self.stats.failures.push(format!("{error:#}"));
            }
            if let Err(error) = self.resident.poll(Duration::ZERO) {
                self.stats.note_loss("the resident's session", Err(error));
                return;
            }
            thread::sleep(PAUSE);
        }
        let checks = [
            ("history", self.check_history()),
            ("message ids", self.check_ids()),
            ("subscriptions", self.check_subscriptions()),
            ("presence messages", self.check_presence()),
            ("events", self.check_events()),
            ("the handler's limit", self.check_calls()),
        ];
        for (name, result) in checks {
            self.stats.note_loss(name, result);
        }
    }

    fn visit(&mut self) -> Result<()> {
        let user = format!("visitor{}", self.stats.connects.len());
        let dialled = Instant::now();
        let opened = Session::open(&self.endpoint, self.hub, &user);
        self.stats.connects.push(dialled.elapsed());
        let mut visitor = opened?;
        let used = self.use_features(&mut visitor, &user);
        let connection = visitor.connection_id.clone();
        let closed = visitor.close();
        used.and(closed)?;
        self.visitors.push(connection);
        Ok(())
    }

    fn use_features(&mut self, visitor: &mut Session, user: &str) -> Result<()> {
        let join = json!({"type": "joinGroup", "group": VISITED_GROUP});
        let wait = visitor.perform(join).context("a join")?;
        self.stats.joins.push(wait);
        let wait = visitor
            .perform(publish(VISITED_GROUP, user))
            .context("a publish")?;
        self.stats.publishes.push(wait);
        let start =
            json!({"type": "sendToGroup", "group": VISITED_GROUP, "stream": {"streamId": user}});
        visitor.perform(start).context("a stream")?;
        visitor.send(&json!({"type": "streamEnd", "streamId": user}).to_string())?;
        visitor.send(&kind::invocation(0))?;
        let response = visitor.receive(|message| message["type"] == "invokeResponse")?;
        ensure!(response["success"] == true, "an invocation: {response}");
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
        for number in 0..KEPT_MESSAGES {
            let ack = self.resident.request(kept_message(number))?;
            ensure!(ack["error"]["name"] == "Duplicate", "a retry got {ack}");
        }
        Ok(())
    }

    fn check_subscriptions(&self) -> Result<()> {
        let path = format!("/api/hubs/{}/subscriptions/jobs", self.hub);
        Connection::open(&self.endpoint)?.call("PUT", &path, r#"{"groups":["jobs"]}"#)?;
        Ok(())
    }

    fn check_presence(&mut self) -> Result<()> {
        for visitor in &self.visitors {
            for event in ["joined", "left"] {
                self.resident.receive(|message| {
                    message["data"]["connectionId"] == *visitor && message["data"]["event"] == event
                })?;
            }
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
        let peak = self.handler.calls_peak.load(Ordering::Relaxed);
        ensure!(
            self.hub != HUB || peak <= CALLS_MAX,
            "{peak} calls of one client ran at once"
        );
        Ok(())
    }
}

fn publish(group: &str, id: &str) -> Value {
    json!({"type": "sendToGroup", "group": group, "dataType": "text", "data": id, "metadata": {ID_KEY: id}})
}

fn kept_message(number: u64) -> Value {
    publish(KEPT_GROUP, &format!("kept{number}"))
}

fn watch(group: &str) -> Value {
    json!({"type": "joinGroup", "group": format!("{group}!presence")})
}

/// Starts a watcher of the flooded room, which repeats `step`. Its thread fails if it loses its session.
fn start_watcher(
    endpoint: &Endpoint,
    user: &'static str,
    step: fn(&mut Session) -> Result<()>,
) -> Result<Background<()>> {
    let mut watcher = Session::open(endpoint, HUB, user)?;
    watcher.perform(watch(&kind::long_room()))?;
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
