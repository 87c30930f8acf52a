//! Clocks: the world's own, the gateway's wall clock, which jumps, and each hub's time, which must not. And what is
//! promised in terms of time: a message is neither sent after its time-to-live nor left out before; a detached session is
//! kept as long as its retention and no longer (`heal.rs` looks); a request is remembered for its window and no longer.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use oncewire_protocol::driver::ReplaySummary;
use oncewire_protocol::hub::Shard;
use oncewire_protocol::log::{Body, HubTime, IdempotencyKey, Record, RequestDigest, Time};

use crate::Failure;
use crate::cluster::SKEW_MS_MAX;
use crate::coverage::Path;
use crate::fault_profile::Fault;
use crate::node::HubLocation;
use crate::world::World;

/// The wall clock when the world begins, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_700_000_000_000;
/// How long requests of the application are remembered. They are repeated for a much shorter time, and the world rests for
/// a longer one.
const WINDOW_SECONDS: u32 = 90;
/// The same where a boot may find the wall clock far ahead.
const LONG_WINDOW_SECONDS: u32 = 1_000_000;

/// When the time of a message is over, for the key of each record that holds it, in microseconds.
type ExpiryByRecord = BTreeMap<(u128, u16, u64), u64>;

/// The gateway's clocks, and what is judged by them.
#[derive(Default)]
pub struct Clocks {
    /// How far the wall clock is off.
    pub skew_ms: i64,
    /// By how much hubs' times were further than the world's when they began anew, all together: for so much the wall clock
    /// had jumped ahead, which can't be told from a long stop.
    forward_jumps_ms: u64,
    /// When the times of each hub's messages are over at the latest, by the world's clock; for each payload the records
    /// that hold it, since a client may have published it again.
    ttl_expiry_us: Vec<BTreeMap<Bytes, ExpiryByRecord>>,
    /// Requests of the application, with their hubs.
    requests: Vec<(usize, IdempotencyKey)>,
}

/// A hub's time in one process.
#[derive(Debug, Default)]
pub struct HubClock {
    time: Option<HubTime>,
    /// Shards that have not folded what was in the log: with that it begins.
    shards_folding: u16,
    /// The latest time in the log, as far as they have.
    latest_log_time: Time,
    /// What the hub's time was at the end of the process before, and when that was.
    previous_boot_end: Option<(Time, u64)>,
}

impl World {
    /// A process starts: it looks at the wall clock, once.
    pub(crate) fn start_clock(&mut self, node: usize) {
        let skew_ms = if self.profile.is_cluster { self.random.below(SKEW_MS_MAX) } else { 0 };
        self.nodes[node].started = (self.wall_clock().plus_ms(skew_ms), self.now_us);
        self.clocks.ttl_expiry_us.resize(self.hubs.len(), BTreeMap::new());
    }

    /// A hub is opened by a new process.
    pub(crate) fn open_hub_clock(&mut self, at: HubLocation, shards: u16) {
        let HubClock { previous_boot_end: before, .. } = self.nodes[at].clock;
        self.nodes[at].clock = HubClock {
            time: None,
            shards_folding: shards,
            latest_log_time: Time::default(),
            previous_boot_end: before,
        };
    }

    /// The process is gone.
    pub(crate) fn stop_hub_clock(&mut self, at: HubLocation) {
        let now = self.hub_time(at);
        let (now_us, clock) = (self.now_us, &mut self.nodes[at].clock);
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

    /// A hub's time, of use once it has begun.
    pub(crate) fn hub_time(&self, at: HubLocation) -> Time {
        self.nodes[at].clock.time.unwrap_or_default().at(self.boot_time(at))
    }

    /// The clock for the checker: no hub's time runs faster.
    pub(crate) fn checker_us(&self) -> u64 {
        self.now_us + self.clocks.forward_jumps_ms * 1000
    }

    /// A shard has folded all that was in the log. With the last of them the hub's time begins and its boot is appended.
    pub(crate) fn on_shard_folded(&mut self, at: HubLocation, folded: ReplaySummary) {
        let HubClock { shards_folding: folding, latest_log_time: last, .. } = &mut self.nodes[at].clock;
        *folding -= 1;
        *last = folded.time.max(*last);
        if *folding == 0 {
            let last = *last;
            self.start_hub_time(at, last);
        }
    }

    fn start_hub_time(&mut self, at: HubLocation, last: Time) {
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
            let over_us = self.clocks.ttl_expiry_us[at.hub].values_mut().flat_map(BTreeMap::values_mut);
            over_us.for_each(|over_us| *over_us += lost_us);
        }
        let node = &mut self.nodes[at];
        let takes_disconnected = self.profile.wants_disconnected[at.hub];
        node.boot_record = Some(Arc::new(Shard::booted_record(node.boot(), now, takes_disconnected)));
        self.append_booted(at);
    }

    /// Takes note of a message whose record comes back from the log.
    pub(crate) fn record_ttl(&mut self, hub: usize, record: &Record) {
        let (ttl_seconds, payload) = match &record.body {
            Body::Published(published) => (published.ttl_seconds, &published.payload),
            Body::Sent(sent) => (sent.ttl_seconds, &sent.payload),
            _ => return,
        };
        if ttl_seconds > 0 {
            let key = (record.key.append.boot.0, record.key.append.shard, record.key.append.counter);
            let skew_us = if self.profile.is_cluster { (SKEW_MS_MAX + 10) * 1000 } else { 0 };
            let over_us = self.now_us + skew_us + u64::from(ttl_seconds) * 1_000_000;
            // When it is read again, its time goes on.
            self.clocks.ttl_expiry_us[hub]
                .entry(payload.bytes.clone())
                .or_default()
                .entry(key)
                .or_insert(over_us);
        }
    }

    /// A client has got a message over a socket: it must not have been made after the message's time was over.
    pub(crate) fn check_ttl(&mut self, hub: usize, conn: u64, payload: &Bytes) {
        let made_us = self.conns.get(&conn).map(|state| state.created_us);
        let records = self.clocks.ttl_expiry_us[hub].get(payload);
        let over_us = records.and_then(|records| records.values().max().copied());
        if let (Some(made_us), Some(over_us)) = (made_us, over_us) {
            self.cover(Path::TtlChecked);
            if made_us > over_us {
                let late_ms = (made_us - over_us) / 1000;
                self.fail(Failure::Clock(format!("a message was sent {late_ms} ms after its time or later")));
            }
        }
    }

    /// The name of a request of the application, and for how long it is to be remembered. Of repeatable ones so few are
    /// remembered that some are forgotten before they come again.
    pub(crate) fn new_idempotency_key(
        &mut self,
        hub: usize,
        number: u64,
        is_repeatable: bool,
    ) -> IdempotencyKey {
        let has_leaps = self.profile.has(Fault::ClockForward);
        let key = IdempotencyKey {
            digest: RequestDigest { id: u128::from(number), fingerprint: 0 },
            window_seconds: if has_leaps { LONG_WINDOW_SECONDS } else { WINDOW_SECONDS },
            window_size: if is_repeatable { 6 } else { 10_000 },
            is_strict: false,
            first_sent_at: is_repeatable.then_some(self.now_us / 1_000_000),
        };
        self.clocks.requests.push((hub, key));
        key
    }

    /// The world has rested: a request that is remembered although its window is over, if there is one.
    pub(crate) fn find_expired_request(&self) -> Option<String> {
        let is_known = |(hub, key): &&(usize, IdempotencyKey)| {
            let at = HubLocation { node: 0, hub: *hub };
            let now = self.hub_time(at);
            self.nodes[at].shards.iter().any(|shard| shard.shard().is_duplicate_request(key, now))
        };
        // Repeatable ones are forgotten for their number, not for their time.
        let is_short = |(_, key): &&(usize, IdempotencyKey)| {
            key.window_seconds == WINDOW_SECONDS && !key.is_repeatable()
        };
        let mut requests = self.clocks.requests.iter().filter(is_short);
        let (hub, key) = requests.find(is_known)?;
        Some(format!("{}: request {} after its window", self.hubs[*hub].name, key.digest.id))
    }
}
