//! The hub registry and lifecycle: hubs start on first use, close when idle, and are eventually removed.
//!
//! ```text
//! (none) --a session joins------> busy --> live, or failed (a new hub is usually forgotten instead)
//! live   --idle and empty-------> busy --> closed, or live if it turns out to be in use
//! closed --a session or command-> busy --> live or failed
//! closed --unused for long------> busy --> (none)
//! failed --needed again---------> busy --> live or failed
//! ```
//! At most one task starts, closes or removes a hub at a time. Callers wait for that task and then look the
//! hub up again, so a log never has two writers. A hub is closed only if nobody else has a handle to it and
//! its shards then report no sessions and nothing in flight. Everything acknowledged is therefore in its log,
//! and a session that arrives meanwhile starts after the close.
//!
//! A closed hub has no sessions: a resume is definitely refused, and queries treat the hub as nonexistent.
//!
//! The number of open hubs is limited (`open_hubs.rs`). At the limit, a hub is closed early so that another
//! can open.
//!
//! In a cluster no hub is closed or removed, because another gateway may be about to write to it. A hub that
//! is unknown here may still exist, so the store is checked.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt, OptionFuture, Shared, join_all};
use oncewire_protocol::hub::{Action, CommandError, CommandOutcome};
use oncewire_protocol::log::{Audience, BootId, IdempotencyKey, Selection, Time};
use oncewire_protocol::session::is_within_group_limits;
use oncewire_protocol::wire::{GroupName, HubName};
use tokio::sync::OwnedSemaphorePermit;

use super::counts::LiveCounts;
use super::open_hubs::{EvictionCandidate, OpenHubs, descriptor_limit, is_within_fair_share};
use super::start_permits::StartPermits;
use super::{Engine, HubHandle, HubUnavailable, Principal};
use crate::config::Config;
use crate::store::StoreError;
use crate::telemetry::{Eviction, LogThrottle};

/// The advice that is logged for a hub that can't start because it is damaged.
const DAMAGED_HUB_ADVICE: &str = "check it with `oncewire log verify`. Then restore it from a backup, or empty \
                                  it with `oncewire log new-epoch --hub NAME`";

/// The interval between sweeps for hubs to close or remove.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of hubs that one sweep closes or removes. The rest wait for the next sweep.
pub const HUBS_PER_SWEEP_MAX: usize = 256;
/// The most closed hubs that one storage check reopens to trim their logs.
const REOPENED_HUBS_MAX: usize = 8;
/// The `Retry-After` value, in seconds, for a request that is refused because of a limit on hubs.
pub const TOO_MANY_HUBS_RETRY_SECONDS: u64 = 60;
/// The most hubs that one client tries to evict before it is refused.
const EVICTION_ATTEMPTS_MAX: usize = 8;
/// The time allowed for the sessions of an evicted hub to end. If it expires, the hub stays open.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The reason that the clients of an evicted hub are given.
const EVICTION_REASON: &str = "The gateway has too many open hubs.";

/// The retention periods of unused hubs.
#[derive(Debug, Clone, Copy)]
pub struct HubRetention {
    /// The idle time after which a hub without sessions is closed.
    pub close_after: Duration,
    /// The idle time after which a hub without sessions is removed. If the hub's idempotency window is
    /// longer, that applies instead.
    pub remove_after: Duration,
}

impl Default for HubRetention {
    fn default() -> Self {
        Self { close_after: Duration::from_secs(60), remove_after: Duration::from_secs(24 * 60 * 60) }
    }
}

/// The registry of all known hubs.
pub(super) struct HubRegistry {
    entries: HashMap<HubName, Entry>,
    open: OpenHubs,
    /// Queues the hubs that wait for capacity and that no client is opening.
    start_queue: Arc<tokio::sync::Mutex<()>>,
    start_permits: StartPermits,
    eviction_throttle: LogThrottle,
    /// Set at shutdown. No hub is started after that.
    is_shutting_down: bool,
}

impl HubRegistry {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            entries: HashMap::new(),
            open: OpenHubs::new(config, descriptor_limit()),
            start_queue: Arc::default(),
            start_permits: StartPermits::default(),
            eviction_throttle: LogThrottle::new("hubs are evicted to make room for other users", ""),
            is_shutting_down: false,
        }
    }

    fn charge(&mut self, name: &HubName, principal: Principal) {
        self.open.charge(name, principal);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.creator.get_or_insert(principal);
        }
    }

    /// Returns true if a session in this hub would have to open it first.
    fn needs_opening(&self, name: &HubName) -> bool {
        self.entries.get(name).is_none_or(|entry| match entry.phase {
            Phase::Closed | Phase::Failed => entry.permanent_failure().is_none(),
            Phase::Busy(_) | Phase::Live(_) => false,
        })
    }

    /// Returns the pending work of any open hub. When it completes, there may be capacity, or a hub that can
    /// be closed.
    fn any_transition(&self) -> Option<Transition> {
        self.open.names().find_map(|name| match &self.entries.get(name)?.phase {
            Phase::Busy(transition) => Some(transition.clone()),
            Phase::Live(_) | Phase::Closed | Phase::Failed => None,
        })
    }
}

struct Entry {
    phase: Phase,
    /// The first principal that is known to have used it.
    creator: Option<Principal>,
    /// The boot id for the hub's next start. It changes between starts, so that record keys are not reused
    /// (R8).
    boot: BootId,
    /// The last known time that the hub was used or had a session.
    last_used_at: Instant,
    /// The last time that it was reopened to trim its log.
    reopened_at: Option<Instant>,
    /// True until the hub is known to be in the store. A new hub is forgotten if its start fails transiently.
    is_new: bool,
    /// The number of duplicate application requests that were not executed.
    duplicate_requests: Arc<AtomicU64>,
    /// The error that keeps the hub out of service, if any. Any sessions that it has are then unavailable.
    failure: Option<HubUnavailable>,
}

enum Phase {
    /// A task is starting, closing or removing the hub.
    Busy(Transition),
    Live(HubHandle),
    /// The hub's log is closed, and it has no sessions.
    Closed,
    /// The hub could not be started, or has failed. The next use retries the start unless the error is
    /// permanent.
    Failed,
}

/// A future that completes when a hub leaves `Phase::Busy`. It returns the error of a failed start.
type Transition = Shared<BoxFuture<'static, Result<(), HubUnavailable>>>;

/// The target of an application command.
pub enum CommandTarget {
    /// The hub exists.
    Hub(HubHandle),
    /// The hub does not exist. A command does not create it, because there is no session to affect.
    NoHub,
}

impl CommandTarget {
    /// Executes an application command; see [`HubHandle::execute`].
    ///
    /// # Errors
    /// Fails if the command is refused or can't be stored.
    pub async fn execute(
        &self,
        action: Action,
        idempotency_key: Option<IdempotencyKey>,
    ) -> Result<CommandOutcome, CommandError> {
        match self {
            Self::Hub(hub) => hub.execute(action, idempotency_key).await,
            Self::NoHub => result_without_sessions(&action),
        }
    }
}

/// Returns the result of a command on a hub without sessions.
fn result_without_sessions(action: &Action) -> Result<CommandOutcome, CommandError> {
    match action {
        Action::ChangeRule { .. } => Err(CommandError::UnknownConnection),
        Action::Refuse(refusal) => Err((*refusal).into()),
        Action::Add { selection, .. } => match selection.audience {
            Audience::Connection(_) => Err(CommandError::UnknownConnection),
            Audience::User(_) => Err(CommandError::UnknownUser),
            Audience::All | Audience::Group(_) => Ok(CommandOutcome::Executed),
        },
        Action::Send(_) | Action::Remove { .. } | Action::Close { .. } => Ok(CommandOutcome::Executed),
    }
}

/// The purpose of a hub lookup, which decides whether the hub is started or created.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LookupMode {
    /// Find existing sessions. A closed hub is not started.
    SkipClosed,
    /// Use the hub if it exists, and start it if it is closed.
    StartClosed,
    /// Use the hub, and create or start it if necessary.
    CreateOrStart,
}

/// The result of a hub lookup.
enum LookupResult {
    Live(HubHandle),
    Busy(Transition),
    /// The hub is unknown or closed, so it has no sessions here.
    Empty,
}

impl Engine {
    /// Returns a hub, creating and starting it if necessary.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if it is new and the limit on hubs has been reached.
    pub async fn get_or_create_hub(&self, name: &HubName) -> Result<HubHandle, HubUnavailable> {
        loop {
            match self.lookup(name, LookupMode::CreateOrStart)? {
                LookupResult::Live(handle) => return Ok(handle),
                LookupResult::Busy(transition) => transition.await?,
                LookupResult::Empty => return Err(HubUnavailable::Starting),
            }
        }
    }

    /// Waits until `principal` may start another hub. Returns `None` if the hub is open already. Hold the
    /// permit until [`Engine::get_or_create_hub_for`] has returned.
    ///
    /// # Errors
    /// [`HubUnavailable::Starting`] if too many clients of the principal are waiting.
    pub async fn acquire_start_permit(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<Option<OwnedSemaphorePermit>, HubUnavailable> {
        let semaphore = match &mut *self.0.hubs.lock() {
            hubs if hubs.needs_opening(name) => {
                hubs.start_permits.semaphore_for(principal).ok_or(HubUnavailable::Starting)?
            }
            _ => return Ok(None),
        };
        Ok(semaphore.acquire_owned().await.ok())
    }

    /// Like [`Engine::get_or_create_hub`], and charges the hub to `principal`. Call [`Engine::ensure_hub_capacity`]
    /// just before.
    ///
    /// # Errors
    /// See [`Engine::get_or_create_hub`].
    pub async fn get_or_create_hub_for(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<HubHandle, HubUnavailable> {
        // Charge the hub before it has started. Otherwise one burst could take all capacity.
        self.lookup(name, LookupMode::CreateOrStart)?;
        self.charge_hub(name, principal);
        let handle = self.get_or_create_hub(name).await?;
        // Charge it again, in case it was closing above. It can't be evicted while the handle exists.
        self.charge_hub(name, principal);
        Ok(handle)
    }

    /// Records that `principal` has a session in a hub. The caller must hold a handle of the hub.
    pub fn charge_hub(&self, name: &HubName, principal: Principal) {
        self.0.hubs.lock().charge(name, principal);
    }

    /// Returns the number of descriptors that are set aside for the open hubs.
    pub fn hub_descriptors(&self) -> usize {
        self.0.hubs.lock().open.descriptors()
    }

    /// Checks that `principal` may open a hub, and closes another hub if that is needed and fair. Returns the
    /// number of descriptors that opening it will take, which is 0 if it is open.
    ///
    /// # Errors
    /// [`HubUnavailable::TooMany`] if the remaining capacity is reserved for smaller principals, or no hub
    /// can be closed.
    pub async fn ensure_hub_capacity(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<usize, HubUnavailable> {
        let mut attempts = 0..EVICTION_ATTEMPTS_MAX;
        loop {
            let eviction = {
                let mut hubs = self.0.hubs.lock();
                if !hubs.needs_opening(name) {
                    return Ok(0);
                }
                if !hubs.entries.contains_key(name) {
                    self.check_fair_share(&hubs, principal)?;
                }
                if hubs.open.has_capacity(Some(principal)) {
                    return Ok(hubs.open.descriptors_per_hub());
                }
                let eviction = attempts.next().and_then(|_| self.start_eviction(&mut hubs, Some(principal)));
                eviction.ok_or(HubUnavailable::TooMany(hubs.open.max()))?
            };
            eviction.await?;
        }
    }

    /// Refuses a principal that has created many hubs when `hubs_max` is nearly reached. An evicted hub still
    /// exists, so eviction can't free this capacity.
    fn check_fair_share(&self, hubs: &HubRegistry, principal: Principal) -> Result<(), HubUnavailable> {
        let config = &self.0.config;
        let max = if self.0.node.is_some() { Some(config.cluster_hubs_max()) } else { config.hubs_max };
        let Some(max) = max else { return Ok(()) };
        let free = max.saturating_sub(hubs.entries.len());
        let created_count = || hubs.entries.values().filter(|entry| entry.creator == Some(principal)).count();
        // At the limit itself the store decides, because a cluster may have this hub already.
        let is_allowed = free == 0
            || is_within_fair_share(hubs.entries.len(), free)
            || is_within_fair_share(created_count(), free);
        if is_allowed { self.check_hub_limit(hubs) } else { Err(HubUnavailable::TooMany(max)) }
    }

    /// Waits for capacity to open a stored hub that no client is opening, such as at startup, and counts it
    /// as open. If no hub can be closed, one that `may_have_sessions` exceeds the limit, and any other is
    /// refused.
    async fn wait_for_capacity(&self, name: &HubName, may_have_sessions: bool) -> Result<(), HubUnavailable> {
        let queue = {
            let hubs = self.0.hubs.lock();
            if hubs.open.contains(name) {
                return Ok(());
            }
            Arc::clone(&hubs.start_queue)
        };
        let _guard = queue.lock().await;
        let mut attempts = 0..EVICTION_ATTEMPTS_MAX;
        loop {
            let transition = {
                let mut hubs = self.0.hubs.lock();
                let must_wait =
                    !hubs.open.has_capacity(None) && !hubs.is_shutting_down && !attempts.is_empty();
                let eviction = must_wait.then(|| self.start_eviction(&mut hubs, None)).flatten();
                let eviction = eviction.inspect(|_| attempts.start += 1);
                match eviction.or_else(|| must_wait.then(|| hubs.any_transition()).flatten()) {
                    Some(transition) => transition,
                    None if may_have_sessions || hubs.open.has_capacity(None) => {
                        hubs.open.insert(name);
                        return Ok(());
                    }
                    None => return Err(HubUnavailable::TooMany(hubs.open.max())),
                }
            };
            // The work logs its own errors.
            let _ = transition.await;
        }
    }

    fn start_eviction(&self, hubs: &mut HubRegistry, principal: Option<Principal>) -> Option<Transition> {
        if hubs.is_shutting_down || self.0.node.is_some() {
            return None;
        }
        let (name, EvictionCandidate { is_empty, .. }) = hubs.open.select_victim(principal, |name| {
            let entry = hubs.entries.get(name)?;
            let Phase::Live(handle) = &entry.phase else { return None };
            handle.is_only_handle().then(|| EvictionCandidate {
                is_empty: !handle.0.counts.has_sessions(),
                last_used_at: entry.last_used_at,
            })
        })?;
        let entry = hubs.entries.get_mut(&name)?;
        let Phase::Live(handle) = &entry.phase else { return None };
        let handle = handle.clone();
        if !is_empty {
            self.0.counters.evictions.inc(Eviction::Hub);
            if hubs.eviction_throttle.should_log(Instant::now()) {
                tracing::warn!(
                    hub = %name,
                    "a hub is evicted: too many hubs are open, and its users hold the most hubs"
                );
            }
        }
        Some(self.spawn_transition(&name, entry, |engine, name| engine.evict_hub(name, handle, !is_empty)))
    }

    /// Closes a hub that has no other handle, without the usual idle period. The hub stays open if it does
    /// not become empty in time.
    async fn evict_hub(
        self,
        name: HubName,
        handle: HubHandle,
        should_end_sessions: bool,
    ) -> Result<(), HubUnavailable> {
        let close_sessions = async {
            let close = Action::Close {
                selection: Selection::unfiltered(Audience::All),
                reason: EVICTION_REASON.to_owned(),
            };
            (!should_end_sessions || handle.execute(close, None).await.is_ok())
                && handle.wait_until_empty().await
        };
        let is_empty = tokio::time::timeout(EVICTION_TIMEOUT, close_sessions).await.unwrap_or(false);
        if let Some(entry) =
            self.0.hubs.lock().entries.get_mut(&name).filter(|_| should_end_sessions || !is_empty)
        {
            // If the hub stays open, this makes the next eviction try another one.
            entry.last_used_at = Instant::now();
        }
        if is_empty {
            let is_in_memory = !handle.is_persistent();
            return self.close_empty_hub(name, handle, is_in_memory).await;
        }
        self.set_phase(&name, Phase::Live(handle));
        Ok(())
    }

    /// Returns a hub that may have sessions, or `None` if it is closed or does not exist.
    ///
    /// # Errors
    /// Fails if the hub exists but is unavailable.
    pub async fn hub_with_sessions(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        self.find_hub(name, LookupMode::SkipClosed).await
    }

    async fn find_hub(&self, name: &HubName, mode: LookupMode) -> Result<Option<HubHandle>, HubUnavailable> {
        loop {
            match self.lookup(name, mode)? {
                LookupResult::Live(handle) => return Ok(Some(handle)),
                LookupResult::Busy(transition) => transition.await?,
                LookupResult::Empty if self.find_in_cluster(name).await? => {}
                LookupResult::Empty => return Ok(None),
            }
        }
    }

    /// Returns the hub in which to resume a session, or `None` if the session definitely does not exist.
    ///
    /// A resume never creates a hub. A hub that has lost history has no sessions, so its clients are closed
    /// with 1008 (R10).
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or the store can't determine whether it exists.
    pub async fn hub_to_recover(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        match self.find_for_recovery(name).await {
            Err(error) if self.are_sessions_lost(&error) => Ok(None),
            result => result,
        }
    }

    async fn find_for_recovery(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        let Some(node) = &self.0.node else { return self.try_get_hub(name) };
        let is_unknown = !self.0.hubs.lock().entries.contains_key(name);
        let permit = is_unknown.then(|| node.unknown_hub_recoveries.try_acquire());
        let _permit = permit.transpose().map_err(|_| HubUnavailable::TooManyLookups)?;
        self.hub_with_sessions(name).await
    }

    /// Returns a locally known hub that may have sessions, without waiting. Returns `None` if it is closed or
    /// unknown.
    ///
    /// # Errors
    /// Fails if the hub exists but is not live yet. A start that failed is retried in the background.
    pub fn try_get_hub(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        match self.lookup(name, LookupMode::SkipClosed)? {
            LookupResult::Live(handle) => Ok(Some(handle)),
            LookupResult::Busy(_) => Err(HubUnavailable::Starting),
            LookupResult::Empty => Ok(None),
        }
    }

    /// Returns the target of an application command. Never creates a hub, but starts a closed one, because
    /// the command may be a duplicate that its log remembers.
    ///
    /// # Errors
    /// Fails if the hub exists but is unavailable.
    pub async fn command_target(&self, name: &HubName) -> Result<CommandTarget, HubUnavailable> {
        let hub = self.find_hub(name, LookupMode::StartClosed).await?;
        Ok(hub.map_or(CommandTarget::NoHub, CommandTarget::Hub))
    }

    /// Checks that a session could start in a hub, without creating the hub.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if it is new and the limit on hubs has been reached.
    pub async fn check_admission(&self, name: &HubName) -> Result<(), HubUnavailable> {
        if self.is_isolated() {
            return Err(HubUnavailable::Isolated);
        }
        if self.hub_with_sessions(name).await?.is_some() {
            return Ok(());
        }
        let hubs = self.0.hubs.lock();
        if hubs.entries.contains_key(name) { Ok(()) } else { self.check_hub_limit(&hubs) }
    }

    /// Returns true if one session may be a member of all these groups.
    pub fn is_within_group_limit(&self, groups: &[GroupName]) -> bool {
        let groups: std::collections::BTreeSet<_> = groups.iter().collect();
        is_within_group_limits(groups.into_iter(), self.0.config.groups_per_session_max)
    }

    /// Looks up a hub. Depending on `mode`, creates it or starts it if it is closed. Retries a failed start.
    fn lookup(&self, name: &HubName, mode: LookupMode) -> Result<LookupResult, HubUnavailable> {
        let mut hubs = self.0.hubs.lock();
        let hubs = &mut *hubs;
        if !hubs.entries.contains_key(name) {
            if mode != LookupMode::CreateOrStart {
                return Ok(LookupResult::Empty);
            }
            self.check_hub_limit(hubs)?;
        }
        let entry = hubs.entries.entry(name.clone()).or_insert_with(|| Entry::new(self.0.boot, true));
        match &entry.phase {
            Phase::Live(handle) => {
                if mode != LookupMode::SkipClosed {
                    entry.last_used_at = Instant::now();
                }
                Ok(LookupResult::Live(handle.clone()))
            }
            Phase::Busy(transition) => Ok(LookupResult::Busy(transition.clone())),
            Phase::Closed if mode == LookupMode::SkipClosed => Ok(LookupResult::Empty),
            Phase::Closed | Phase::Failed if hubs.is_shutting_down => Err(HubUnavailable::Starting),
            Phase::Closed | Phase::Failed => {
                if let Some(error) = entry.permanent_failure() {
                    return Err(error);
                }
                if mode == LookupMode::CreateOrStart {
                    hubs.open.insert(name);
                }
                if mode == LookupMode::StartClosed && matches!(entry.phase, Phase::Closed) {
                    return Ok(LookupResult::Busy(self.spawn_transition(name, entry, Engine::reopen_hub)));
                }
                let is_used = mode != LookupMode::SkipClosed;
                Ok(LookupResult::Busy(
                    self.spawn_transition(name, entry, |engine, name| engine.start_hub(name, is_used)),
                ))
            }
        }
    }

    fn check_hub_limit(&self, hubs: &HubRegistry) -> Result<(), HubUnavailable> {
        if hubs.is_shutting_down {
            return Err(HubUnavailable::Starting);
        }
        let hubs_max = self.0.config.hubs_max.unwrap_or(usize::MAX);
        if hubs.entries.len() < hubs_max { Ok(()) } else { Err(HubUnavailable::TooMany(hubs_max)) }
    }

    /// Marks a hub as busy and runs `transition` in its own task, so that the work finishes even if the caller is
    /// cancelled.
    fn spawn_transition<F: Future<Output = Result<(), HubUnavailable>> + Send + 'static>(
        &self,
        name: &HubName,
        entry: &mut Entry,
        transition: impl FnOnce(Engine, HubName) -> F,
    ) -> Transition {
        let failures = self.0.fatal_errors.clone();
        let transition = transition(self.clone(), name.clone());
        let task = tokio::spawn(async move {
            // A panic is fatal, because it would leave the hub busy forever.
            let _guard = failures.panic_guard();
            transition.await
        });
        let transition = task.map(|result| result.unwrap_or(Err(HubUnavailable::Starting))).boxed().shared();
        entry.phase = Phase::Busy(transition.clone());
        transition
    }

    /// Starts a closed hub for a command of the application, within the limit on open hubs.
    async fn reopen_hub(self, name: HubName) -> Result<(), HubUnavailable> {
        self.wait_for_capacity(&name, false).await.inspect_err(|_| self.set_phase(&name, Phase::Closed))?;
        self.start_hub(name, true).await
    }

    /// Starts a hub and records the outcome in its entry. If `is_used` is true, the start resets its idle
    /// time.
    async fn start_hub(self, name: HubName, is_used: bool) -> Result<(), HubUnavailable> {
        self.wait_for_capacity(&name, true).await?;
        let start_args = {
            let hubs = self.0.hubs.lock();
            hubs.entries.get(&name).map(|entry| (entry.boot, Arc::clone(&entry.duplicate_requests)))
        };
        let (boot, duplicate_requests) = start_args.ok_or(HubUnavailable::Starting)?;
        let result = self
            .launch_hub(&name, boot, duplicate_requests)
            .await
            .inspect_err(|error| self.report_start_failure(&name, error));
        let principals = match &result {
            Ok((handle, _)) => handle.principals().await,
            Err(_) => None,
        };
        let mut hubs = self.0.hubs.lock();
        match principals {
            Some(principals) => principals.into_iter().for_each(|principal| hubs.charge(&name, principal)),
            None if result.is_ok() => hubs.open.clear_charges(&name),
            None => hubs.open.remove(&name),
        }
        let Some(entry) = hubs.entries.get_mut(&name) else { return Err(HubUnavailable::Starting) };
        match result {
            Ok((handle, empty_since)) => {
                entry.is_new = false;
                entry.failure = None;
                entry.last_used_at = to_instant(handle.time(), empty_since.filter(|_| !is_used));
                entry.phase = Phase::Live(handle);
                Ok(())
            }
            Err(error) => {
                if error.is_shutdown() {
                    entry.phase = Phase::Failed;
                } else if entry.is_new && !error.is_permanent() {
                    if self.0.start_failure_throttle.should_log(Instant::now()) {
                        tracing::warn!(hub = %name, %error, "a hub can't be started");
                    } else {
                        tracing::debug!(hub = %name, %error, "a hub can't be started");
                    }
                    hubs.entries.remove(&name);
                } else {
                    entry.phase = Phase::Failed;
                    entry.record_failure(&name, &error);
                }
                Err(error)
            }
        }
    }

    /// Registers a hub that is already in the store, and starts it in the background. Returns false if the
    /// hub was already known.
    pub(super) fn register_stored_hub(&self, name: &HubName) -> bool {
        let mut hubs = self.0.hubs.lock();
        if hubs.entries.contains_key(name) {
            return false;
        }
        let is_shutting_down = hubs.is_shutting_down;
        let entry = hubs.entries.entry(name.clone()).or_insert_with(|| Entry::new(self.0.boot, false));
        if is_shutting_down {
            entry.phase = Phase::Failed;
        } else {
            drop(self.spawn_transition(name, entry, |engine, name| engine.start_hub(name, false)));
        }
        true
    }

    /// Retries the start of a hub that failed to start. This does not reset its idle time.
    pub(super) async fn retry_start(&self, name: &HubName) -> Result<(), HubUnavailable> {
        self.find_hub(name, LookupMode::SkipClosed).await.map(drop)
    }

    /// Returns the sorted names of the hubs that are out of service because their stored data is damaged or
    /// unreadable.
    pub fn damaged_hubs(&self) -> Vec<HubName> {
        let hubs = self.0.hubs.lock();
        // A cluster counts only permanent failures. Otherwise a stream that briefly has no leader would take
        // all gateways out of the load balancer at once.
        let is_damage = |failure: &HubUnavailable| {
            (self.0.node.is_none() && !failure.is_storage_full()) || failure.is_permanent()
        };
        let damaged = hubs.entries.iter().filter(|(_, entry)| entry.failure.as_ref().is_some_and(is_damage));
        let mut names: Vec<_> = damaged.map(|(name, _)| name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// Returns true if the gateway has damaged hubs, but no other gateway of its cluster serves any of them.
    pub fn is_damage_cluster_wide(&self) -> bool {
        let hubs = self.0.hubs.lock();
        let failures: Vec<_> = hubs.entries.values().filter_map(Entry::permanent_failure).collect();
        drop(hubs);
        self.0.node.is_some()
            && !failures.is_empty()
            && failures.iter().all(|error| self.are_sessions_lost(error))
    }

    /// Takes a running hub out of service. `counts` identifies the start of the hub that found the loss.
    pub(super) async fn mark_hub_lost(&self, name: &HubName, counts: &Arc<LiveCounts>, loss: StoreError) {
        let transition = match self.0.hubs.lock().entries.get(name).map(|entry| &entry.phase) {
            Some(Phase::Busy(transition)) => Some(transition.clone()),
            _ => None,
        };
        OptionFuture::from(transition).await;
        if let Some(entry) = self.0.hubs.lock().entries.get_mut(name)
            && matches!(&entry.phase, Phase::Live(handle) if Arc::ptr_eq(&handle.0.counts, counts))
        {
            tracing::error!(
                hub = %name, error = %loss,
                "a hub is out of service, and its sessions are closed"
            );
            (entry.phase, entry.failure) = (Phase::Failed, Some(loss.into()));
        }
    }

    /// Returns the hubs that are out of service because their logs have lost history.
    pub(super) fn lost_hubs(&self) -> Vec<HubName> {
        let hubs = self.0.hubs.lock();
        let lost = hubs
            .entries
            .iter()
            .filter(|(_, entry)| entry.failure.as_ref().is_some_and(HubUnavailable::is_lost));
        lost.map(|(name, _)| name.clone()).collect()
    }

    /// Forgets one of [`Engine::lost_hubs`], whose log has been removed.
    pub(super) fn remove_lost_hub(&self, name: &HubName) {
        self.0.hubs.lock().entries.remove(name);
    }

    /// Returns true if a hub could not be started for lack of storage space.
    pub(super) fn has_hub_waiting_for_space(&self) -> bool {
        self.0.hubs.lock().entries.values().any(Entry::is_waiting_for_space)
    }

    /// Starts some hubs that are closed or had no space to start, because only an open hub can trim its log.
    /// A closed hub is reopened once after each use.
    pub(super) fn reopen_hubs_to_trim(&self) {
        let mut hubs = self.0.hubs.lock();
        if hubs.is_shutting_down {
            return;
        }
        let candidates = hubs.entries.iter_mut().filter(|(_, entry)| match entry.phase {
            Phase::Closed => entry.reopened_at.is_none_or(|at| at < entry.last_used_at),
            Phase::Failed => entry.is_waiting_for_space(),
            Phase::Busy(_) | Phase::Live(_) => false,
        });
        for (name, entry) in candidates.take(REOPENED_HUBS_MAX) {
            entry.reopened_at = Some(Instant::now());
            drop(self.spawn_transition(name, entry, |engine, name| engine.start_hub(name, false)));
        }
    }

    /// Periodically closes idle, empty hubs and removes those that have long been unused. Never returns.
    pub async fn run_hub_sweeper(self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.sweep_hubs().await;
        }
    }

    /// Runs one sweep, which closes or removes up to `HUBS_PER_SWEEP_MAX` hubs. It does not block hubs in
    /// use.
    pub async fn sweep_hubs(&self) {
        let retention = self.0.hub_retention;
        let mut to_close = Vec::new();
        let mut removals = Vec::new();
        {
            let mut hubs = self.0.hubs.lock();
            if hubs.is_shutting_down || self.0.node.is_some() {
                return;
            }
            for (name, entry) in &mut hubs.entries {
                if to_close.len() + removals.len() == HUBS_PER_SWEEP_MAX {
                    break;
                }
                let idle_time = entry.last_used_at.elapsed();
                match &entry.phase {
                    // An in-memory log is dropped with its shards, so such a hub can only be removed, not
                    // closed.
                    Phase::Live(handle)
                        if !handle.is_persistent() && idle_time < self.removal_delay(name) => {}
                    Phase::Live(handle) if idle_time >= retention.close_after && handle.is_only_handle() => {
                        to_close.push((name.clone(), handle.clone(), entry.last_used_at));
                    }
                    Phase::Closed if idle_time >= self.removal_delay(name) => {
                        removals.push(self.spawn_transition(name, entry, Engine::remove_hub));
                    }
                    _ => {}
                }
            }
        }
        join_all(
            to_close
                .into_iter()
                .map(|(name, handle, last_used_at)| self.close_if_idle(name, handle, last_used_at)),
        )
        .await;
        join_all(removals).await;
    }

    /// Returns the idle time after which a hub is removed. It is at least the hub's idempotency window.
    fn removal_delay(&self, name: &HubName) -> Duration {
        let window = self.0.config.hub(name.as_str()).idempotency_window_seconds;
        self.0.hub_retention.remove_after.max(Duration::from_secs(window))
    }

    async fn close_if_idle(&self, name: HubName, handle: HubHandle, last_used_at: Instant) {
        // Check before marking the hub busy: most candidates are not idle, and their callers should not wait.
        let is_idle = handle.is_idle().await;
        drop(handle);
        let transition = {
            let mut hubs = self.0.hubs.lock();
            let is_shutting_down = hubs.is_shutting_down;
            let Some(entry) = hubs.entries.get_mut(&name) else { return };
            if !is_idle {
                entry.last_used_at = Instant::now();
                return;
            }
            match &entry.phase {
                Phase::Live(handle)
                    if entry.last_used_at == last_used_at && handle.is_only_handle() && !is_shutting_down =>
                {
                    let handle = handle.clone();
                    self.spawn_transition(&name, entry, |engine, name| engine.close_hub(name, handle))
                }
                _ => return,
            }
        };
        // The work logs its own errors.
        let _ = transition.await;
    }

    /// Closes a hub that has no other handle if it is still idle, and removes it if it has long been empty.
    async fn close_hub(self, name: HubName, handle: HubHandle) -> Result<(), HubUnavailable> {
        let idle_time = self.0.hubs.lock().entries.get(&name).map(|entry| entry.last_used_at.elapsed());
        let should_remove = idle_time.is_some_and(|idle_time| idle_time >= self.removal_delay(&name));
        if !handle.is_idle().await {
            self.set_phase(&name, Phase::Live(handle));
            return Ok(());
        }
        self.close_empty_hub(name, handle, should_remove).await
    }

    async fn close_empty_hub(
        self,
        name: HubName,
        handle: HubHandle,
        should_remove: bool,
    ) -> Result<(), HubUnavailable> {
        let idle_time = self.0.hubs.lock().entries.get(&name).map(|entry| entry.last_used_at.elapsed());
        let now = handle.time();
        handle.stop_shards().await;
        if should_remove {
            return self.remove_hub(name).await;
        }
        let empty_since =
            Time(now.0.saturating_sub(idle_time.map_or(0, |idle_time| idle_time.as_millis() as u64)));
        match self.0.store.close_hub(&name, empty_since).await {
            Ok(()) => {
                tracing::info!(hub = %name, "hub closed: it has no session");
                self.set_phase(&name, Phase::Closed);
            }
            Err(error) => {
                self.report_store_error(&name, &error, "a hub was not closed in good order");
                self.set_phase(&name, Phase::Failed);
            }
        }
        Ok(())
    }

    async fn remove_hub(self, name: HubName) -> Result<(), HubUnavailable> {
        match self.0.store.remove(&name).await {
            Ok(()) => {
                tracing::info!(hub = %name, "hub removed: it has had no session for long");
                let mut hubs = self.0.hubs.lock();
                hubs.open.remove(&name);
                hubs.entries.remove(&name);
            }
            Err(error) => {
                self.report_store_error(&name, &error, "a hub could not be removed");
                // The removal is retried after another full retention period.
                self.set_phase(&name, Phase::Closed);
            }
        }
        Ok(())
    }

    fn report_store_error(&self, name: &HubName, error: &StoreError, message: &str) {
        tracing::warn!(hub = %name, %error, "{message}");
        self.0.fatal_errors.report_if_fatal(error);
    }

    /// Sets the phase of a hub that was busy. Unless the hub stays live, its next start gets a new boot id.
    fn set_phase(&self, name: &HubName, phase: Phase) {
        let hubs = &mut *self.0.hubs.lock();
        if let Some(entry) = hubs.entries.get_mut(name) {
            if !matches!(phase, Phase::Live(_)) {
                hubs.open.remove(name);
                entry.boot = BootId(rand::random());
            }
            if matches!(phase, Phase::Closed) && entry.last_used_at.elapsed() >= self.removal_delay(name) {
                entry.last_used_at = Instant::now();
            }
            entry.phase = phase;
        }
    }

    /// Stops starting hubs, and drains each hub once any start or close in progress has finished. Hubs drain
    /// concurrently.
    pub(super) async fn drain_hubs(&self) {
        let names: Vec<_> = {
            let mut hubs = self.0.hubs.lock();
            hubs.is_shutting_down = true;
            hubs.entries.keys().cloned().collect()
        };
        let drains = names.iter().map(|name| async {
            if let Ok(LookupResult::Busy(transition)) = self.lookup(name, LookupMode::SkipClosed) {
                // The work logs its own errors.
                let _ = transition.await;
            }
            if let Ok(LookupResult::Live(handle)) = self.lookup(name, LookupMode::SkipClosed) {
                handle.drain(self.0.boot).await;
            }
        });
        join_all(drains).await;
    }

    /// Returns the number of hubs that are known to exist.
    pub(super) fn known_hub_count(&self) -> usize {
        self.0.hubs.lock().entries.len()
    }

    /// Returns each live or closed hub with its counters (if live) and its number of duplicate requests.
    pub(super) fn counts_by_hub(&self) -> Vec<(HubName, Option<Arc<LiveCounts>>, u64)> {
        let hubs = self.0.hubs.lock();
        let rows = hubs.entries.iter().filter_map(|(name, entry)| {
            let counts = match &entry.phase {
                Phase::Live(handle) => Some(Arc::clone(&handle.0.counts)),
                Phase::Closed => None,
                Phase::Busy(_) | Phase::Failed => return None,
            };
            Some((name.clone(), counts, entry.duplicate_requests.load(Ordering::Relaxed)))
        });
        rows.collect()
    }
}

impl Entry {
    fn new(boot: BootId, is_new: bool) -> Self {
        Self {
            phase: Phase::Closed,
            creator: None,
            boot,
            last_used_at: Instant::now(),
            reopened_at: None,
            is_new,
            duplicate_requests: Arc::default(),
            failure: None,
        }
    }

    fn is_waiting_for_space(&self) -> bool {
        self.failure.as_ref().is_some_and(HubUnavailable::is_storage_full)
    }

    /// Returns the hub's error if it is permanent, so that retrying the start is pointless.
    fn permanent_failure(&self) -> Option<HubUnavailable> {
        self.failure.clone().filter(HubUnavailable::is_permanent)
    }

    /// Records a failed start. Only the first of consecutive failures is logged as an error.
    fn record_failure(&mut self, hub: &HubName, error: &HubUnavailable) {
        if self.failure.replace(error.clone()).is_none() {
            let advice = match error {
                _ if error.is_lost() => "the error names the remedy",
                _ if error.is_permanent() => DAMAGED_HUB_ADVICE,
                _ => "it is tried again",
            };
            tracing::error!(%hub, %error, "a hub can't be started, and its clients are refused: {advice}");
        } else {
            tracing::debug!(%hub, %error, "a hub still can't be started");
        }
    }
}

/// Converts the hub time `since` to an `Instant`, given the current hub time `now`. `None` means now.
fn to_instant(now: Time, since: Option<Time>) -> Instant {
    let elapsed = Duration::from_millis(since.map_or(0, |since| now.0.saturating_sub(since.0)));
    let instant_now = Instant::now();
    // The subtraction can fail if the machine's uptime is shorter than `elapsed`.
    instant_now.checked_sub(elapsed).unwrap_or(instant_now)
}
