//! Tracks the free file storage of NATS, and refuses writes before it runs out.
//!
//! NATS does not recover from a full store. A server over its `max_file_store` stops replicating, even the
//! purges that would free space. A NATS account at its storage limit rejects the checkpoint that would allow
//! a log to be trimmed. So the last part of each limit is a reserve, and a write's [`Priority`] decides how
//! much of it the write may use. Heartbeats, and the records of a gateway's start or end, are never refused
//! here. Publishes also leave the space that is owed to pages: see [`StoreSpace`].
//!
//! The limits and their usage come from the JetStream API (`$JS.API.INFO`) for the NATS account, and from
//! each server's monitoring page `/jsz`. A `max_bytes` on the checkpoint stream is a limit too. Each query of
//! these sources is a measurement. Between two measurements, this gateway estimates the usage by adding the
//! writes that it sees. All sizes are in bytes of one replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::connection::State as ConnectionState;
use async_nats::jetstream::account::{Account, Limits};
use futures_util::future::{join_all, join4};
use oncewire_core::hub::{FreeSpace, SpaceReport, SpaceUse, StoragePressure, StoreSpace};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::timeout;

use super::api::query;
use super::monitor::Monitor;
use super::router::Requester;
use crate::store::error::{Result, definite};
use crate::store::nats::settings::NatsSettings;
use crate::store::{StoreError, StoreErrorCause};

/// A limit's reserve is a third of the limit, but at most this many bytes.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// If other applications have used a part of the reserve, it shrinks, but at most by this factor.
const RESERVE_SHRINK_MAX: u64 = 4;
/// The approximate number of bytes that NATS stores in addition to each message's payload: the subject, a
/// header and a checksum.
const MESSAGE_OVERHEAD_BYTES: u64 = 128;
/// A limit with fewer bytes left counts as exhausted: NATS will soon reject even heartbeats.
const EXHAUSTED_BYTES: u64 = 4 << 10;
/// A gateway measures again once it has written 1/`MEASURE_DIVISOR` of some limit's free space, or of that
/// limit's reserve if the reserve is larger. This is needed because the gateway can't see all other writers,
/// so its estimate drifts.
const MEASURE_DIVISOR: u64 = 32;
/// The timeout of the request for the account's usage.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a write waits for one measurement, so that a silent server does not stall it.
const WRITER_TIMEOUT: Duration = Duration::from_millis(500);
/// Writes younger than this may be missing from a measurement, because servers exchange the usage of an
/// account only every 1.5 s.
const REPORT_LAG: Duration = Duration::from_secs(2);
/// A limit is forgotten when it could not be measured for this long.
const LIMIT_EXPIRY: Duration = Duration::from_secs(10);
/// The assumed number of gateways that write at once. To allow for the writes that it can't see, a gateway
/// assumes that each of the others writes as much as it does. So it multiplies three amounts by this number:
///
/// * Its bytes in flight, when it checks if a `Publish`, `Page`, `Worker` or `MessageCopy` write fits.
/// * Its stored `Page` and `MessageCopy` writes, when it estimates the account's usage.
/// * The pages that it owes, when it admits more messages to subscriptions.
const CONCURRENT_GATEWAYS: u64 = 4;

/// The kinds of writes, in the order in which they are refused as space runs out. `Publish` is refused first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Publishes, new sessions and other new work.
    Publish,
    /// The records with which workers process a subscription's messages, and so reduce its backlog.
    Worker,
    /// A subscription's messages that are copied from the log into pages, so that the log can be trimmed.
    Page,
    /// A checkpoint write that contains many bytes of sessions' unacknowledged messages. They are copied from
    /// the log into the checkpoint, so that the log can be trimmed (R13).
    MessageCopy,
    /// Records that keep existing sessions running or free space, such as those that move a session, end it
    /// or raise its ack floor.
    Session,
    /// Any other checkpoint write.
    Checkpoint,
}

/// The storage to divide among the streams, if the NATS account requires a size limit (`max_bytes`) on each
/// stream.
#[derive(Debug, Clone, Copy)]
pub struct StreamBudget {
    /// The smallest storage limit of the account and the servers, in bytes. `None` if no limit is known.
    pub capacity: Option<u64>,
    /// The largest `max_bytes` that the account allows for a stream.
    pub stream_bytes_max: u64,
}

/// One gateway's estimate of the free space in NATS.
pub struct SpaceTracker {
    requester: Requester,
    monitor: Monitor,
    monitor_urls: Vec<String>,
    replicas: u8,
    /// The name of the stream that stores the checkpoints.
    checkpoint_stream: String,
    page_stream: String,
    account: Arc<StoreSpace>,
    state: Mutex<State>,
    /// Held by the task that waits for a measurement in `measure_if_due`, so that other tasks share that
    /// measurement instead of starting their own.
    measure_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    limits: BTreeMap<Scope, Limit>,
    /// The limit of the stream of pages, if it has one. It concerns no other write.
    pages: Option<Usage>,
    /// The account's limits for streams with the configured number of replicas.
    account_limits: Limits,
    /// The total size of the existing `Claim`s, that is, of this gateway's writes in flight.
    in_flight_bytes: u64,
    /// Bytes claimed since the last measurement began.
    unmeasured_bytes: u64,
    /// Set when NATS rejects a write for lack of space, and cleared when a write succeeds.
    is_rejecting: bool,
}

/// The scope of a storage limit: the NATS account, one server, or one stream.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Account,
    /// A server, identified by the host and port of its monitoring URL.
    Server(String),
    /// The checkpoint stream, identified by its name.
    Checkpoints(String),
}

/// The used and the total size of one storage limit, in bytes of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Usage {
    used: u64,
    capacity: u64,
}

/// One storage limit and its estimated usage.
struct Limit {
    /// The result of the last measurement.
    reported_usage: Usage,
    measured_at: Instant,
    /// Stored bytes that `reported_usage` may not include yet. The estimated usage is the sum of the two.
    unreported_bytes: u64,
    /// The bytes stored in the current period and in the previous one, in that order. A new period starts at
    /// the first measurement after the current one has lasted `REPORT_LAG`.
    ///
    /// NATS has reported all writes from before these two periods, so `update` caps `unreported_bytes` at the
    /// sum of the two. Without that cap, the estimate would never fall: `update` would take a measurement
    /// that is lower because of a trim for one that lacks recent writes.
    recent_bytes: [u64; 2],
    /// The start of the current period of `recent_bytes`.
    rotated_at: Instant,
    /// The free space if this gateway's logs were empty. See [`SpaceTracker::set_log_bytes`].
    trimmed_free: u64,
}

/// Space reserved for a write in flight. Dropping the claim releases it.
pub struct Claim<'a> {
    space: &'a SpaceTracker,
    bytes: u64,
}

impl SpaceTracker {
    pub fn new(requester: Requester, monitor: Monitor, settings: &NatsSettings) -> Self {
        Self {
            requester,
            monitor,
            monitor_urls: settings.monitor_urls.clone(),
            replicas: settings.replicas,
            checkpoint_stream: settings.checkpoint_stream(),
            page_stream: settings.page_stream(),
            account: Arc::default(),
            state: Mutex::default(),
            measure_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Measures all limits, and waits for the responses for at most [`WRITER_TIMEOUT`]. Later responses are
    /// recorded in the background.
    pub async fn measure(self: &Arc<Self>) {
        let space = Arc::clone(self);
        let _ = timeout(
            WRITER_TIMEOUT,
            tokio::spawn(async move { space.measure_all().await }),
        )
        .await;
    }

    /// Measures all limits, and waits for each response or its timeout. Then forgets the limits that have not
    /// been measured for `LIMIT_EXPIRY`.
    pub async fn measure_all(&self) {
        self.state.lock().unmeasured_bytes = 0;
        let checkpoints = async {
            if let Some(usage) = self.measure_stream(&self.checkpoint_stream).await {
                self.record(Scope::Checkpoints(self.checkpoint_stream.clone()), usage);
            }
        };
        let pages = async {
            if let Some(usage) = self.measure_stream(&self.page_stream).await {
                self.state.lock().pages = usage;
            }
        };
        let servers = self.monitor_urls.iter().map(|url| async move {
            let Some(page) = self.monitor.fetch_page(url, "jsz").await else {
                return;
            };
            // Keep only the host and port, because a URL may hold a password.
            let address = url
                .rsplit(['@', '/'])
                .find(|part| !part.is_empty())
                .unwrap_or_default();
            self.record(Scope::Server(address.to_owned()), server_usage(&page));
        });
        join4(
            self.measure_account(),
            checkpoints,
            pages,
            join_all(servers),
        )
        .await;
        let mut state = self.state.lock();
        state
            .limits
            .retain(|_, limit| limit.measured_at.elapsed() < LIMIT_EXPIRY);
        self.account.set_report(state.report());
    }

    /// Asks NATS for a stream's size and `max_bytes`, if the account requires that limit. Returns `None` without
    /// a response, and `Some(None)` if the stream has no limit.
    async fn measure_stream(&self, name: &str) -> Option<Option<Usage>> {
        self.stream_budget()?;
        let subject = format!("$JS.API.STREAM.INFO.{name}");
        let info = query::<Value>(&self.requester, subject, MEASURE_TIMEOUT).await?;
        let used = info["state"]["bytes"].as_u64();
        let usage = used.zip(info["config"]["max_bytes"].as_u64());
        Some(usage.map(|(used, capacity)| Usage { used, capacity }))
    }

    /// Asks NATS for the account's limits, and waits for the response or its timeout.
    pub async fn measure_account(&self) {
        if let Some(account) =
            query::<Account>(&self.requester, "$JS.API.INFO".to_owned(), MEASURE_TIMEOUT).await
        {
            self.record(Scope::Account, account_usage(&account, self.replicas));
            let tier = account.tiers.get(&format!("R{}", self.replicas));
            self.state.lock().account_limits = tier.map_or(account.limits, |tier| tier.limits);
        }
    }

    /// Measures again if this gateway has written enough since the last measurement. Call it before a write.
    pub async fn measure_if_due(self: &Arc<Self>) {
        while self.state.lock().is_measurement_due() {
            let _guard = self.measure_lock.lock().await;
            if self.state.lock().is_measurement_due() {
                self.measure().await;
            }
        }
    }

    /// Fails with `Full` if a write of this kind and size must be refused.
    pub fn check(&self, priority: Priority, bytes: usize) -> Result<()> {
        let state = self.state.lock();
        for (scope, limit) in &state.limits {
            // Pages neither use the checkpoint stream nor cause more to be stored in it.
            if priority == Priority::Page && matches!(scope, Scope::Checkpoints(_)) {
                continue;
            }
            let owed_bytes = match scope {
                Scope::Account | Scope::Server(_) => self.account.owed_bytes(),
                Scope::Checkpoints(_) => 0,
            };
            if !limit.admits(priority, bytes as u64, state.in_flight_bytes, owed_bytes) {
                return Err(definite(StoreErrorCause::Full(describe(scope, limit))));
            }
        }
        Ok(())
    }

    /// Counts `bytes` as in flight until the returned claim is dropped. This does not check for free space,
    /// so call [`SpaceTracker::check`] first.
    pub fn claim(&self, bytes: usize) -> Claim<'_> {
        let mut claim = Claim {
            space: self,
            bytes: 0,
        };
        claim.resize(bytes);
        claim
    }

    /// Adds a write that NATS has stored to the estimated usage of each limit. The write may be another
    /// gateway's. The limit of the checkpoint stream counts only checkpoint writes.
    pub fn record_stored(&self, priority: Priority, bytes: usize) {
        let mut state = self.state.lock();
        if let Some(pages) = &mut state.pages
            && priority == Priority::Page
        {
            pages.used += bytes as u64 + MESSAGE_OVERHEAD_BYTES;
        }
        for (scope, limit) in &mut state.limits {
            if matches!(scope, Scope::Checkpoints(_))
                && !matches!(priority, Priority::MessageCopy | Priority::Checkpoint)
            {
                continue;
            }
            // Gateways can't see each other's pages and checkpoints, and NATS reports an account's usage late. So
            // assume that the other gateways are copying as many message bytes as this one.
            let is_hidden_from_peers = matches!(priority, Priority::Page | Priority::MessageCopy)
                && *scope == Scope::Account;
            let weight = if is_hidden_from_peers {
                CONCURRENT_GATEWAYS
            } else {
                1
            };
            limit.add((bytes as u64 + MESSAGE_OVERHEAD_BYTES) * weight);
        }
        self.account.set_report(state.report());
    }

    /// Sets the size of the logs that this gateway has open, in bytes. If even trimming them would not free the
    /// whole reserve, others have taken a part. Workers, pages and checkpoints then divide the rest.
    pub fn set_log_bytes(&self, bytes: u64) {
        let mut state = self.state.lock();
        for (scope, limit) in &mut state.limits {
            if !matches!(scope, Scope::Checkpoints(_)) {
                limit.trimmed_free = limit.free().saturating_add(bytes);
            }
        }
        self.account.set_report(state.report());
    }

    /// Returns the account that the store shares with its hubs.
    pub fn account(&self) -> Arc<StoreSpace> {
        Arc::clone(&self.account)
    }

    /// Records the outcome of the latest write. `is_rejecting` is true if NATS rejected it for lack of space,
    /// and false if NATS accepted it.
    pub fn set_rejecting(&self, is_rejecting: bool) {
        self.state.lock().is_rejecting = is_rejecting;
    }

    /// Returns the total size of the smallest storage limit, or `u64::MAX` if no limit is known.
    pub fn capacity(&self) -> u64 {
        self.state
            .lock()
            .limits
            .values()
            .map(|limit| limit.reported_usage.capacity)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Returns the storage that streams can reserve, or `None` if the account does not require `max_bytes`.
    pub fn stream_budget(&self) -> Option<StreamBudget> {
        let state = self.state.lock();
        let Limits {
            max_bytes_required,
            storage_max_stream_bytes,
            ..
        } = state.account_limits;
        let shared_limits = state
            .limits
            .iter()
            .filter(|(scope, _)| !matches!(scope, Scope::Checkpoints(_)));
        if !max_bytes_required {
            return None;
        }
        Some(StreamBudget {
            capacity: shared_limits
                .map(|(_, limit)| limit.reported_usage.capacity)
                .min(),
            stream_bytes_max: storage_max_stream_bytes
                .filter(|bytes| *bytes > 0)
                .map_or(u64::MAX, i64::cast_unsigned),
        })
    }

    /// Returns `Full` if publishes are refused or storage is exhausted, `Low` if some limit has less than
    /// twice its reserve free, and otherwise `Normal`.
    pub fn pressure(&self) -> StoragePressure {
        if self.is_exhausted() || self.check(Priority::Publish, 0).is_err() {
            StoragePressure::Full
        } else if self
            .state
            .lock()
            .limits
            .values()
            .any(|limit| limit.free() < 2 * limit.reserve())
        {
            StoragePressure::Low
        } else {
            StoragePressure::Normal
        }
    }

    /// Returns true if even the reserve is used up, so that NATS itself rejects writes or stalls.
    pub fn is_exhausted(&self) -> bool {
        self.exhaustion_reason().is_some()
    }

    /// If `error` is transient and storage is exhausted, returns an error that names the lack of space,
    /// because that is the likely cause. Returns other errors unchanged.
    pub fn explain_error(&self, error: StoreError) -> StoreError {
        if error.is_transient()
            && let Some(detail) = self.exhaustion_reason()
        {
            let cause = StoreErrorCause::Unreachable(format!("its storage is full: {detail}"));
            return StoreError { cause, ..error };
        }
        error
    }

    /// Returns the reason why storage is exhausted, as text for an error message:
    ///
    /// * If a limit had less than `EXHAUSTED_BYTES` left when it was last measured, a description of that
    ///   limit.
    /// * Otherwise, if NATS rejected the latest write for lack of space, advice to raise the limits.
    /// * `None` if neither holds, or while the gateway is disconnected from NATS.
    fn exhaustion_reason(&self) -> Option<String> {
        if self.requester.client.connection_state() != ConnectionState::Connected {
            return None;
        }
        let state = self.state.lock();
        let is_exhausted = |Usage { used, capacity }| used + EXHAUSTED_BYTES > capacity;
        match state
            .limits
            .iter()
            .find(|(_, limit)| is_exhausted(limit.reported_usage))
        {
            Some((scope, limit)) => Some(describe(scope, limit)),
            None => state
                .is_rejecting
                .then(|| "raise max_file_store, or the account's max_file".to_owned()),
        }
    }

    /// Stores a measurement. A `usage` of `None` means that `scope` has no limit.
    fn record(&self, scope: Scope, usage: Option<Usage>) {
        let limits = &mut self.state.lock().limits;
        let now = Instant::now();
        let Some(usage) = usage else {
            limits.remove(&scope);
            return;
        };
        let limit = limits
            .entry(scope)
            .or_insert_with(|| Limit::new(usage, now));
        limit.update(usage, now);
    }
}

impl State {
    /// Returns the free space under the tightest limit, for the hubs.
    fn report(&self) -> SpaceReport {
        let mut report = SpaceReport::default();
        for (scope, limit) in &self.limits {
            let free = limit.to_free_space();
            if !matches!(scope, Scope::Checkpoints(_))
                && free.room(SpaceUse::Delivery) <= report.shared.room(SpaceUse::Delivery)
            {
                report.shared = free;
            }
        }
        if let Some(Usage { used, capacity }) = self.pages {
            report.pages = FreeSpace {
                bytes: capacity.saturating_sub(used),
                reserve_bytes: capacity / 4,
            };
        }
        report.gateways = CONCURRENT_GATEWAYS;
        report
    }

    fn is_measurement_due(&self) -> bool {
        self.limits.values().any(|limit| {
            self.unmeasured_bytes > limit.free().max(limit.reserve()) / MEASURE_DIVISOR
        })
    }
}

impl Limit {
    fn new(reported_usage: Usage, now: Instant) -> Self {
        Self {
            reported_usage,
            measured_at: now,
            unreported_bytes: 0,
            recent_bytes: [0; 2],
            rotated_at: now,
            trimmed_free: u64::MAX,
        }
    }

    fn add(&mut self, bytes: u64) {
        self.unreported_bytes += bytes;
        self.recent_bytes[0] += bytes;
    }

    /// Stores a measurement. If it is below the previous estimate, the difference is assumed to be writes
    /// that NATS has not reported yet, and becomes `unreported_bytes`, up to the sum of `recent_bytes`.
    fn update(&mut self, usage: Usage, now: Instant) {
        if now >= self.rotated_at + REPORT_LAG {
            self.recent_bytes = [0, self.recent_bytes[0]];
            self.rotated_at = now;
        }
        self.unreported_bytes = self
            .used()
            .saturating_sub(usage.used)
            .min(self.recent_bytes.iter().sum());
        self.reported_usage = usage;
        self.measured_at = now;
    }

    fn used(&self) -> u64 {
        self.reported_usage
            .used
            .saturating_add(self.unreported_bytes)
    }

    fn free(&self) -> u64 {
        self.reported_usage.capacity.saturating_sub(self.used())
    }

    /// Returns the size of the limit's reserve, in bytes.
    fn reserve(&self) -> u64 {
        RESERVE_BYTES_MAX.min(self.reported_usage.capacity / 3)
    }

    /// Returns the part of the reserve that others have left to this gateway, in bytes.
    fn remaining_reserve(&self) -> u64 {
        let reserve = self.reserve();
        self.trimmed_free
            .clamp(reserve / RESERVE_SHRINK_MAX, reserve)
    }

    /// Returns the free space as the hubs see it. They expect pages to be accepted down to a quarter of the reserve,
    /// but `admits` refuses them at a half. Hiding a third of the reserve makes the two agree.
    fn to_free_space(&self) -> FreeSpace {
        let third = self.remaining_reserve() / 3;
        FreeSpace {
            bytes: self.free().saturating_sub(third),
            reserve_bytes: 2 * third,
        }
    }

    /// Returns true if a write of `bytes` leaves as much of the reserve free as its priority requires.
    /// `in_flight_bytes` is the size of this gateway's writes in flight, which also need space. A publish must
    /// also leave the `owed_bytes` of pages.
    fn admits(
        &self,
        priority: Priority,
        bytes: u64,
        in_flight_bytes: u64,
        owed_bytes: u64,
    ) -> bool {
        let reserve = match priority {
            Priority::Publish => self.reserve(),
            _ => self.remaining_reserve(),
        };
        let required_bytes = match priority {
            // A publish needs the whole reserve to be free before it is written, and half of the reserve
            // afterwards. If it needed the whole reserve afterwards too, large publishes would be refused
            // while `pressure`, which checks a publish of size zero, does not report `Full` yet. They could
            // then stay refused for long, because a hub's log is trimmed immediately only when `Full` is
            // reported.
            Priority::Publish => {
                CONCURRENT_GATEWAYS * in_flight_bytes
                    + owed_bytes
                    + reserve.max(bytes + reserve / 2)
            }
            // Refuse the records of subscription workers a little earlier than pages and a checkpoint's copies
            // of messages, because the log can't be trimmed without those copies.
            Priority::Worker => {
                CONCURRENT_GATEWAYS * in_flight_bytes + bytes + reserve / 2 + reserve / 16
            }
            Priority::Page | Priority::MessageCopy => {
                CONCURRENT_GATEWAYS * in_flight_bytes + bytes + reserve / 2
            }
            Priority::Session => in_flight_bytes + bytes + reserve / 4,
            Priority::Checkpoint => in_flight_bytes + bytes + reserve / 8,
        };
        self.free() >= required_bytes
    }
}

impl Claim<'_> {
    /// Sets the claimed size, in bytes. An increase is added to `unmeasured_bytes`, and so makes the next
    /// measurement due sooner.
    pub fn resize(&mut self, bytes: usize) {
        let mut state = self.space.state.lock();
        let bytes = bytes as u64;
        state.unmeasured_bytes += bytes.saturating_sub(self.bytes);
        state.in_flight_bytes = state.in_flight_bytes - self.bytes + bytes;
        self.bytes = bytes;
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Describes a limit's usage for an error message, and names the setting that raises the limit.
fn describe(scope: &Scope, limit: &Limit) -> String {
    let percent = limit.used().saturating_mul(100) / limit.reported_usage.capacity.max(1);
    let (owner, setting) = match scope {
        Scope::Account => ("the NATS account".to_owned(), "max_file"),
        Scope::Server(address) => (format!("the NATS server at {address}"), "max_file_store"),
        Scope::Checkpoints(name) => (format!("the NATS stream {name}"), "max_bytes"),
    };
    let reserve_note = if percent < 100 {
        ", and the rest is reserved"
    } else {
        ""
    };
    format!(
        "{owner} has used {percent} % of its {setting}{reserve_note}: raise that limit if this lasts"
    )
}

/// Returns an account's usage and limit per replica, or `None` if it has no limit.
///
/// NATS reports the usage summed over all replicas, so it is divided by `replicas`. The limit is one of two
/// kinds:
///
/// * The limit of the tier, that is, of the account's streams with this number of replicas. It already
///   applies to one replica.
/// * If there is no such tier, the account-wide limit. It applies to the sum over all replicas, so it is
///   divided too.
fn account_usage(account: &Account, replicas: u8) -> Option<Usage> {
    let replicas = u64::from(replicas.max(1));
    let (storage, limits, divisor) = match account.tiers.get(&format!("R{replicas}")) {
        Some(tier) => (tier.storage, tier.limits, 1),
        None => (account.storage, account.limits, replicas),
    };
    let capacity = limits
        .max_storage
        .filter(|bytes| *bytes > 0)?
        .cast_unsigned()
        / divisor;
    Some(Usage {
        used: zero_if_negative(storage) / replicas,
        capacity,
    })
}

/// Returns a server's usage from its `/jsz` page, or `None` if it has no limit.
fn server_usage(page: &Value) -> Option<Usage> {
    let capacity = page["config"]["max_storage"]
        .as_u64()
        .filter(|bytes| *bytes > 0)?;
    Some(Usage {
        used: zero_if_negative(page["storage"].as_u64()?),
        capacity,
    })
}

/// Returns a usage counter, or zero if it is negative. The counter in NATS can drift below zero for a moment,
/// and NATS then reports it as a huge unsigned number.
fn zero_if_negative(bytes: u64) -> u64 {
    bytes.cast_signed().max(0).cast_unsigned()
}

#[cfg(test)]
mod tests {
    use async_nats::jetstream::account::Tier;

    use super::*;

    #[test]
    fn account_limits_are_converted_to_one_replica() {
        let limits = |max_storage| Limits {
            max_storage,
            ..Limits::default()
        };
        let account = |storage, max| Account {
            storage,
            limits: limits(max),
            ..Account::default()
        };
        let tier = |storage, max| Tier {
            storage,
            limits: limits(Some(max)),
            ..Tier::default()
        };
        assert_eq!(
            account_usage(&account(30, Some(96)), 3),
            Some(Usage {
                used: 10,
                capacity: 32
            })
        );
        assert_eq!(account_usage(&account(30, None), 3), None);
        let tiers = [
            ("R1".to_owned(), tier(5, 7)),
            ("R3".to_owned(), tier(30, 96)),
        ]
        .into();
        let tiered = Account {
            tiers,
            ..account(35, Some(0))
        };
        assert_eq!(
            account_usage(&tiered, 3),
            Some(Usage {
                used: 10,
                capacity: 96
            })
        );
        assert_eq!(account_usage(&tiered, 5), None);
        assert_eq!(zero_if_negative(u64::MAX), 0);
    }

    #[test]
    fn each_priority_may_use_only_its_share_of_the_reserve() {
        for (capacity, reserve) in [(2_400, 800), (1 << 40, RESERVE_BYTES_MAX)] {
            let with_free = |free| {
                Limit::new(
                    Usage {
                        used: capacity - free,
                        capacity,
                    },
                    Instant::now(),
                )
            };
            for (write, free) in [
                (Priority::Publish, reserve),
                (Priority::Page, reserve / 2 + 10),
                (Priority::Worker, reserve / 2 + reserve / 16 + 10),
                (Priority::MessageCopy, reserve / 2 + 10),
                (Priority::Session, reserve / 4 + 10),
                (Priority::Checkpoint, reserve / 8 + 10),
            ] {
                assert!(with_free(free).admits(write, 10, 0, 0), "{write:?}");
                assert!(!with_free(free - 1).admits(write, 10, 0, 0), "{write:?}");
                assert!(!with_free(free).admits(write, 10, 1, 0), "{write:?}");
            }
            assert!(!with_free(reserve).admits(Priority::Publish, reserve / 2 + 1, 0, 0));
            assert!(!with_free(reserve).admits(Priority::Publish, 10, 0, 1));
        }
    }

    #[test]
    fn usage_includes_unreported_writes_and_drops_after_a_trim() {
        let usage = |used| Usage {
            used,
            capacity: 1_000,
        };
        let start = Instant::now();
        let mut limit = Limit::new(usage(100), start);
        limit.add(300);
        for (periods, reported, used) in [(0, 200, 400), (1, 400, 400), (2, 50, 50), (2, 700, 700)]
        {
            limit.update(usage(reported), start + REPORT_LAG * periods);
            assert_eq!(limit.used(), used);
        }
    }
}
