//! The simulated clocks: the world's true time, the gateway's wall clock, which can jump, and each hub's
//! time, which must not.
//!
//! Three guarantees depend on time. A message is not sent after its time-to-live, nor skipped before. A
//! detached session is kept for exactly its retention (checked in `retention.rs` and `heal.rs`). A request is
//! remembered for exactly its deduplication window.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use oncewire_core::hub::Hub;
use oncewire_core::log::{
    Body, HubTime, IdempotencyKey, MessageRecord, Record, RequestDigest, Time,
};

use crate::Failure;
use crate::cluster::SKEW_MS_MAX;
use crate::coverage::Path;
use crate::fault_profile::Fault;
use crate::node::HubLocation;
use crate::world::World;

/// The wall clock when the world begins, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_700_000_000_000;
/// The deduplication window for application requests. It is much longer than their retries, and shorter than
/// the idle stage.
const WINDOW_SECONDS: u32 = 90;
/// The deduplication window for worlds whose wall clock can jump forward.
const LONG_WINDOW_SECONDS: u32 = 1_000_000;

/// The expiry time of a message in microseconds, by the key of each record that contains it.
type ExpiryByRecord = BTreeMap<(u128, u64), u64>;

/// The state of the gateway's clocks, and of the checks that depend on time.
#[derive(Default)]
pub struct Clocks {
    /// The wall clock's offset from the world's time.
    pub skew_ms: i64,
    /// The total by which hub times have jumped ahead of the world's time at restarts. A gateway can't
    /// distinguish a forward jump of the wall clock from a long downtime.
    forward_jumps_ms: u64,
    /// The latest possible expiry of each message in world time, by hub and payload. A payload can be in
    /// several records, since a client may publish it again.
    ttl_expiry_us: Vec<BTreeMap<Bytes, ExpiryByRecord>>,
    /// Requests of the application, with their hubs.
    requests: Vec<(usize, IdempotencyKey)>,
}

/// A hub's time in one process.
#[derive(Debug, Default)]
pub struct HubClock {
    time: Option<HubTime>,
    /// The hub's time and the world's time when the previous process ended.
    previous_boot_end: Option<(Time, u64)>,
}

impl World {
    /// Reads the wall clock at the start of a process, which is the only time it is read.
    pub(crate) fn start_clock(&mut self, node: usize) {
        let skew_ms = if self.profile.is_cluster {
            self.random.below(SKEW_MS_MAX)
        } else {
            0
        };
        self.nodes[node].started = (self.wall_clock().plus_ms(skew_ms), self.now_us);
        self.clocks
            .ttl_expiry_us
            .resize(self.hubs.len(), BTreeMap::new());
    }

    /// Resets a hub's clock for a new process.
    pub(crate) fn open_hub_clock(&mut self, at: HubLocation) {
        self.nodes[at].clock.time = None;
    }

    /// Stops a hub's clock when its process ends.
    pub(crate) fn stop_hub_clock(&mut self, at: HubLocation) {
        let now = self.hub_time(at);
        let now_us = self.now_us;
        let clock = &mut self.nodes[at].clock;
        if clock.time.take().is_some() {
            clock.previous_boot_end = Some((now, now_us));
        }
    }

    fn wall_clock(&self) -> Time {
        Time((WALL_START_MS + self.now_us / 1000).saturating_add_signed(self.clocks.skew_ms))
    }

    fn boot_time(&self, at: HubLocation) -> Time {
        let (wall, at_us) = self.nodes[at.node].started;
        wall.plus_ms((self.now_us - at_us) / 1000)
    }

    /// Returns a hub's time. It is meaningful only after the hub's clock has started.
    pub(crate) fn hub_time(&self, at: HubLocation) -> Time {
        self.nodes[at]
            .clock
            .time
            .unwrap_or_default()
            .at(self.boot_time(at))
    }

    /// Returns the time for the checker. No hub's time runs faster.
    pub(crate) fn checker_us(&self) -> u64 {
        self.now_us + self.clocks.forward_jumps_ms * 1000
    }

    /// Starts a hub's clock after its replay, and appends the boot record. `last` is the latest time in the log.
    pub(crate) fn start_hub_time(&mut self, at: HubLocation, last: Time) {
        let time = HubTime::start(self.boot_time(at), last);
        if last > self.boot_time(at) {
            self.cover(Path::BootBehindLog);
        }
        self.nodes[at].clock.time = Some(time);
        if self.profile.is_cluster {
            return self.append_node_started(at);
        }
        let now = self.hub_time(at);
        if let Some((before, at_us)) = self.nodes[at].clock.previous_boot_end {
            let expected = before.plus_ms((self.now_us - at_us) / 1000);
            if now > expected {
                self.cover(Path::BootAhead);
                self.clocks.forward_jumps_ms += now.0 - expected.0;
            }
            let lost_us = expected.0.saturating_sub(now.0) * 1000;
            let over_us = self.clocks.ttl_expiry_us[at.hub]
                .values_mut()
                .flat_map(BTreeMap::values_mut);
            over_us.for_each(|over_us| *over_us += lost_us);
        }
        let node = &mut self.nodes[at];
        let takes_disconnected = self.profile.wants_disconnected[at.hub];
        node.boot_record = Some(Arc::new(Hub::booted_record(
            node.boot(),
            now,
            takes_disconnected,
        )));
        self.append_booted(at);
    }

    /// Records the expiry time of a message that is read from the log.
    pub(crate) fn record_ttl(&mut self, hub: usize, record: &Record) {
        let (ttl_seconds, payload) = match &record.body {
            Body::Message(MessageRecord::Published(published)) => {
                (published.ttl_seconds, &published.payload)
            }
            Body::Message(MessageRecord::Sent(sent)) => (sent.ttl_seconds, &sent.payload),
            _ => return,
        };
        if ttl_seconds > 0 {
            let key = (record.key.append.boot.0, record.key.append.counter);
            let skew_us = if self.profile.is_cluster {
                (SKEW_MS_MAX + 10) * 1000
            } else {
                0
            };
            let over_us = self.now_us + skew_us + u64::from(ttl_seconds) * 1_000_000;
            // Reading a record again does not extend its time-to-live.
            self.clocks.ttl_expiry_us[hub]
                .entry(payload.bytes.clone())
                .or_default()
                .entry(key)
                .or_insert(over_us);
        }
    }

    /// Checks that the socket that received a message was not created after the message expired.
    pub(crate) fn check_ttl(&mut self, hub: usize, conn: u64, payload: &Bytes) {
        let made_us = self.conns.get(&conn).map(|state| state.created_us);
        let records = self.clocks.ttl_expiry_us[hub].get(payload);
        let over_us = records.and_then(|records| records.values().max().copied());
        if let (Some(made_us), Some(over_us)) = (made_us, over_us) {
            self.cover(Path::TtlChecked);
            if made_us > over_us {
                let late_ms = (made_us - over_us) / 1000;
                self.fail(Failure::Clock(format!(
                    "a message was sent at least {late_ms} ms after it expired"
                )));
            }
        }
    }

    /// Creates the idempotency key of an application request. The window for repeatable requests is so small
    /// that some are forgotten before they are retried.
    pub(crate) fn new_idempotency_key(
        &mut self,
        hub: usize,
        number: u64,
        is_repeatable: bool,
    ) -> IdempotencyKey {
        let has_leaps = self.profile.has(Fault::ClockForward);
        let key = IdempotencyKey {
            digest: RequestDigest {
                id: u128::from(number),
                fingerprint: 0,
            },
            window_seconds: if has_leaps {
                LONG_WINDOW_SECONDS
            } else {
                WINDOW_SECONDS
            },
            window_size: if is_repeatable { 6 } else { 10_000 },
            first_sent_at: is_repeatable.then_some(self.now_us / 1_000_000),
        };
        self.clocks.requests.push((hub, key));
        key
    }

    /// Returns a request that is still remembered after its window, if any. Call it after the idle stage.
    pub(crate) fn find_expired_request(&self) -> Option<String> {
        let is_known = |(hub, key): &&(usize, IdempotencyKey)| {
            let at = HubLocation { node: 0, hub: *hub };
            let now = self.hub_time(at);
            self.nodes[at]
                .hub()
                .is_some_and(|hub| hub.is_duplicate_request(key, now))
        };
        // Repeatable requests are evicted by count, not by age.
        let is_short = |(_, key): &&(usize, IdempotencyKey)| {
            key.window_seconds == WINDOW_SECONDS && !key.is_repeatable()
        };
        let mut requests = self.clocks.requests.iter().filter(is_short);
        let (hub, key) = requests.find(is_known)?;
        Some(format!(
            "{}: request {} after its window",
            self.hubs[*hub].name, key.digest.id
        ))
    }
}
