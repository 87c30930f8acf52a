//! The hub registry and lifecycle: hubs start on first use, close when idle, and are eventually removed. Here
//! a hub is "live" while it is in service, and "busy" while it is being started, closed or removed.
//!
//! ```text
//! state         event                           state after being busy
//! unregistered  a session starts                live; if the start fails, usually unregistered, else failed
//! live          it is idle and has no sessions  closed, or live if it turns out to be in use
//! deferred      it is needed, or has its turn   live, or failed if the start fails
//! closed        a session or command needs it   live, or failed if the start fails
//! closed        it has something to erase       live, or failed if the start fails
//! closed        it has long been unused         unregistered, with its log deleted
//! failed        it is needed again              live, or failed if the start fails
//! ```
//! At most one task starts, closes or removes a hub at a time. Callers wait for that task and then look the
//! hub up again, so this gateway never runs a hub twice at once. A hub is closed only if nobody else has a
//! handle to it and it then reports no sessions and nothing in flight. Everything acknowledged is therefore
//! in its log, and a session that arrives meanwhile starts after the close.
//!
//! A hub has lasting state if it has producers, subscriptions or revocations, or if it has message ids, history or
//! messages in its retained log that have not expired. Such a hub is never removed. In two cases it is not
//! closed or evicted either:
//!
//! * Its log is in memory, so closing the hub would lose that state.
//! * It has subscriptions, whose leases expire only while the hub runs.
//!
//! Tombstones keep a hub like lasting state, except that an in-memory hub may be evicted with them.
//!
//! A closed hub has no sessions: a resume is definitely refused, and queries treat the hub as nonexistent. If the hub has
//! tombstones, a resume with a genuine token starts it first.
//!
//! A hub that was closed when the gateway last stopped is deferred: the gateway is ready without it (`start.rs`). Nothing is
//! known about such a hub until it has started, so every lookup starts it.
//!
//! The number of open hubs is limited (`open_hubs.rs`). At the limit, a hub is evicted so that another can
//! open (`capacity.rs`).
//!
//! In a cluster no hub is evicted, or closed or removed for being idle, because another gateway may be about
//! to write to it. Another gateway may also have created a hub that is not in this registry, so a lookup of
//! an unknown hub asks the store.

mod capacity;
mod close;
mod failures;
mod launch;
mod lookup;
mod open_hubs;
mod replay_limit;
mod restore;
mod start;

pub use capacity::TOO_MANY_HUBS_RETRY_SECONDS;
pub use close::{HUBS_PER_SWEEP_MAX, HubRetention};
pub use open_hubs::descriptor_limit;
pub(super) use replay_limit::ReplayLimit;
pub use restore::restore;
pub(super) use start::DEFERRED_STARTS_MAX;
pub use start::StartingHubs;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt, Shared, join_all};
use oncewire_core::log::{BootId, LogEpoch};
use oncewire_core::session::Principal;
use oncewire_protocol::wire::HubName;

use super::stats::{HubTotals, LiveCounts};
use super::{Engine, HubCounts, HubHandle, HubUnavailable, KeyedSemaphore, ObservedRules};
use crate::config::Config;
use crate::telemetry::LogThrottle;
use open_hubs::OpenHubs;

/// The most hubs that one principal starts at the same time. A start takes milliseconds of CPU and several disk syncs,
/// so a hundred at once would stall every other client.
const STARTS_MAX: usize = 4;
/// The most clients of one principal that start a hub or wait to do so. Each has an unfinished handshake, and one
/// principal must not use up the listener's limit on those.
const STARTING_CLIENTS_MAX: usize = 512;

/// The registry of all known hubs.
pub(super) struct HubRegistry {
    entries: HashMap<HubName, HubEntry>,
    /// The hubs that count towards the limit on open hubs.
    open: OpenHubs,
    /// The limit on `entries`.
    hubs_max: usize,
    /// Held by a starting hub while it waits for room under the limit on open hubs, so that such hubs take
    /// turns (see `wait_for_capacity`). A hub that is started for a new session does not queue here, because
    /// room is made for it before its start.
    start_queue: Arc<tokio::sync::Mutex<()>>,
    /// Limits the number of hubs that one principal starts at a time.
    starts: Arc<KeyedSemaphore<Principal>>,
    /// Limits the rate of warnings about evicted hubs.
    eviction_throttle: LogThrottle,
    /// Set at shutdown. No hub is started after that.
    is_shutting_down: bool,
}

impl HubRegistry {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            entries: HashMap::new(),
            open: OpenHubs::new(config, config.descriptors_max(descriptor_limit())),
            hubs_max: config.hubs_max.unwrap_or(usize::MAX),
            start_queue: Arc::default(),
            starts: Arc::new(KeyedSemaphore::new(STARTS_MAX, STARTING_CLIENTS_MAX)),
            eviction_throttle: LogThrottle::new("hubs evicted at the limit on open hubs", ""),
            is_shutting_down: false,
        }
    }

    /// Fails if no hub may be created: `hubs_max` is reached, or the gateway is shutting down.
    fn check_limit(&self) -> Result<(), HubUnavailable> {
        if self.is_shutting_down {
            return Err(HubUnavailable::Starting);
        }
        if self.entries.len() < self.hubs_max {
            Ok(())
        } else {
            Err(HubUnavailable::TooMany(self.hubs_max))
        }
    }

    /// Returns those statistics of a hub that survive when it is closed and reopened.
    pub(super) fn totals(&self, name: &HubName) -> Arc<HubTotals> {
        self.entries
            .get(name)
            .map(|entry| Arc::clone(&entry.totals))
            .unwrap_or_default()
    }

    fn remove(&mut self, name: &HubName) {
        self.open.remove(name);
        self.entries.remove(name);
    }

    /// Counts a hub towards `principal`'s fair share of the limit on open hubs. Also makes `principal` the
    /// hub's creator, if it has none.
    fn charge(&mut self, name: &HubName, principal: Principal) {
        self.open.charge(name, principal);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.creator.get_or_insert(principal);
        }
    }

    /// Returns true if using the hub would start it: it is unknown, deferred or closed, or has failed with a temporary
    /// error.
    fn needs_opening(&self, name: &HubName) -> bool {
        let Some(entry) = self.entries.get(name) else {
            return true;
        };
        match entry.phase {
            Phase::Deferred | Phase::Closed | Phase::Failed => entry.permanent_failure().is_none(),
            Phase::Busy(_) | Phase::Live(_) => false,
        }
    }

    /// Picks any open hub that is being started, closed or removed, and returns the future that completes
    /// when that is done. There may then be room for another hub, or a hub that can be closed.
    fn any_transition(&self) -> Option<Transition> {
        self.open
            .names()
            .find_map(|name| self.entries.get(name)?.transition())
    }
}

/// The state of one hub in the registry.
struct HubEntry {
    phase: Phase,
    /// The first principal that is known to have used the hub. The hub counts towards that principal's fair
    /// share of `hubs_max`.
    creator: Option<Principal>,
    /// The boot id for the hub's next start. The first start uses the process's boot id. After a close the id
    /// is random, so that the log treats the reopening like a restart of the gateway and record keys are not
    /// reused (R8).
    boot: BootId,
    /// The last known time that the hub was used or had a session.
    last_used_at: Instant,
    /// The last time that the hub was reopened so that it could trim its log and free storage space.
    reopened_at: Option<Instant>,
    /// True if this gateway is creating the hub, and no start of it has succeeded yet. If the start of such a
    /// hub fails with a temporary error, the hub is unregistered.
    is_new: bool,
    /// The statistics that survive when the hub is closed and reopened.
    totals: Arc<HubTotals>,
    /// The error that keeps the hub out of service, if any. Any sessions that it has are then unavailable.
    failure: Option<HubUnavailable>,
    /// The hub's rules, once it has been started.
    rules: Option<ObservedRules>,
    /// True if the hub had lasting state at the last attempt to close it. Each sweep for idle hubs clears the
    /// flag if the hub is live, because that state may have expired.
    has_lasting_state: bool,
    /// The epoch of the hub's log, if the hub had tombstones at the last attempt to close it.
    tombstone_epoch: Option<LogEpoch>,
    /// The time from which the hub may have something to erase, as of its last close. `None` means never.
    erase_at: Option<Instant>,
}

enum Phase {
    /// A task is starting, closing or removing the hub.
    Busy(Transition),
    /// The hub is in service.
    Live(HubHandle),
    /// The hub is in the store, where it seems to be closed, and this process has yet to start it.
    Deferred,
    /// The hub's log is closed, and it has no sessions.
    Closed,
    /// The hub could not be started, or has failed. The next use retries the start unless the error is
    /// permanent.
    Failed,
}

/// A future that completes when a hub leaves `Phase::Busy`. It returns the error of a failed start.
type Transition = Shared<BoxFuture<'static, Result<(), HubUnavailable>>>;

impl Engine {
    /// Marks a hub as busy and runs `transition` in its own task, so that it finishes even if the caller is
    /// cancelled.
    fn spawn_transition<F: Future<Output = Result<(), HubUnavailable>> + Send + 'static>(
        &self,
        name: &HubName,
        entry: &mut HubEntry,
        transition: impl FnOnce(Engine, HubName) -> F,
    ) -> Transition {
        let fatal_errors = self.0.fatal_errors.clone();
        let transition = transition(self.clone(), name.clone());
        let task = tokio::spawn(async move {
            // A panic is fatal, because it would leave the hub busy forever.
            let _guard = fatal_errors.panic_guard();
            transition.await
        });
        let transition = task
            .map(|result| result.unwrap_or(Err(HubUnavailable::Starting)))
            .boxed()
            .shared();
        entry.phase = Phase::Busy(transition.clone());
        transition
    }

    /// Sets the phase of a hub that was busy. Unless `phase` is `Live`, the hub stops counting as open, and
    /// its next start gets a new boot id.
    ///
    /// If `phase` is `Closed` and the hub has been idle for long enough to be removed, it has lasting state,
    /// or the attempt to check or remove it has failed. Its idle time then restarts, so that not every sweep
    /// tries to remove it again.
    fn set_phase(&self, name: &HubName, phase: Phase) {
        let hubs = &mut *self.0.hubs.lock();
        if let Some(entry) = hubs.entries.get_mut(name) {
            if !matches!(phase, Phase::Live(_)) {
                hubs.open.remove(name);
                entry.boot = BootId(rand::random());
            }
            if matches!(phase, Phase::Closed)
                && entry.last_used_at.elapsed() >= self.removal_delay(name)
            {
                entry.last_used_at = Instant::now();
            }
            entry.phase = phase;
        }
    }

    /// Prevents further starts, and lets all hubs finish their pending requests, concurrently. For a busy
    /// hub, first waits until its start or close has finished.
    pub(super) async fn drain_hubs(&self) {
        let names: Vec<_> = {
            let mut hubs = self.0.hubs.lock();
            hubs.is_shutting_down = true;
            hubs.entries.keys().cloned().collect()
        };
        let drains = names.iter().map(|name| async {
            if let Some(handle) = self.live_hub_after_transition(name).await {
                handle.finish_and_leave(self.0.boot).await;
            }
        });
        join_all(drains).await;
    }

    /// Returns the number of hubs that are known to exist.
    pub(super) fn known_hub_count(&self) -> usize {
        self.0.hubs.lock().entries.len()
    }

    /// Returns the sorted names of the hubs that are known to exist.
    pub fn hub_names(&self) -> Vec<HubName> {
        let mut names: Vec<_> = self.0.hubs.lock().entries.keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// Returns a hub if it is live, without starting it or counting it as used.
    ///
    /// # Errors
    /// Fails if the hub is being started, closed or removed.
    pub fn peek_hub(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        let hubs = self.0.hubs.lock();
        let Some(entry) = hubs.entries.get(name) else {
            return Ok(None);
        };
        match &entry.phase {
            Phase::Busy(_) => Err(HubUnavailable::Starting),
            Phase::Live(handle) => Ok(Some(handle.clone())),
            Phase::Deferred | Phase::Closed | Phase::Failed => Ok(None),
        }
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.0.hubs.lock().is_shutting_down
    }

    /// Returns the rules of all hubs that have been started, sorted by name.
    pub fn hub_rules(&self) -> Vec<(HubName, ObservedRules)> {
        let with_rules = |name| self.last_rules(&name).map(|rules| (name, rules));
        self.hub_names()
            .into_iter()
            .filter_map(with_rules)
            .collect()
    }

    /// Returns a hub's rules as last stored by `set_last_rules`, even if it is closed now.
    pub(super) fn last_rules(&self, name: &HubName) -> Option<ObservedRules> {
        self.0.hubs.lock().entries.get(name)?.rules.clone()
    }

    /// Stores a hub's rules, and returns the previous ones.
    pub(super) fn set_last_rules(
        &self,
        name: &HubName,
        rules: ObservedRules,
    ) -> Option<ObservedRules> {
        let mut hubs = self.0.hubs.lock();
        hubs.entries.get_mut(name)?.rules.replace(rules)
    }

    /// Returns the age of the oldest unfinished write or read of any live hub. A hub that is being opened has old
    /// records to read, and does not count.
    pub(super) fn oldest_work_of_hubs(&self) -> Duration {
        let now = Instant::now();
        let hubs = self.0.hubs.lock();
        let mut oldest = Duration::ZERO;
        for name in hubs.open.names() {
            let Some(hub) = hubs.entries.get(name).and_then(HubEntry::live_handle) else {
                continue;
            };
            let known = hub.0.log.health().borrow().known_offset;
            oldest = oldest.max(hub.0.counts.progress.measure(now, known));
        }
        oldest
    }

    /// Returns the statistics of all live, deferred and closed hubs, sorted by name. Only live ones have sessions.
    pub fn hub_counts(&self) -> Vec<HubCounts> {
        let mut hubs = Vec::new();
        let closed_counts = LiveCounts::default();
        for (name, entry) in &self.0.hubs.lock().entries {
            let counts = match &entry.phase {
                Phase::Live(handle) => &handle.0.counts,
                Phase::Deferred | Phase::Closed => &closed_counts,
                Phase::Busy(_) | Phase::Failed => continue,
            };
            hubs.push(counts.snapshot(name.clone(), &entry.totals));
        }
        hubs.sort_unstable_by(|a, b| a.hub.cmp(&b.hub));
        hubs
    }
}

impl HubEntry {
    fn new(boot: BootId, is_new: bool) -> Self {
        Self {
            phase: Phase::Closed,
            creator: None,
            boot,
            last_used_at: Instant::now(),
            reopened_at: None,
            is_new,
            totals: Arc::default(),
            failure: None,
            rules: None,
            has_lasting_state: false,
            tombstone_epoch: None,
            erase_at: Some(Instant::now()),
        }
    }

    fn live_handle(&self) -> Option<&HubHandle> {
        if let Phase::Live(handle) = &self.phase {
            Some(handle)
        } else {
            None
        }
    }

    fn transition(&self) -> Option<Transition> {
        if let Phase::Busy(transition) = &self.phase {
            Some(transition.clone())
        } else {
            None
        }
    }

    /// Returns the hub's error if it is permanent, so that retrying the start is pointless.
    fn permanent_failure(&self) -> Option<HubUnavailable> {
        self.failure.clone().filter(HubUnavailable::is_permanent)
    }
}
