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
use oncewire_protocol::hub::{Action, CommandError, Done};
use oncewire_protocol::log::{Audience, BootId, IdempotencyKey, Selection, Time};
use oncewire_protocol::session::may_be_in;
use oncewire_protocol::wire::{GroupName, HubName};
use tokio::sync::OwnedSemaphorePermit;

use super::counts::LiveCounts;
use super::open_hubs::{Candidate, OpenHubs, descriptor_limit, leaves_room};
use super::start_permits::StartPermits;
use super::{Engine, HubHandle, HubUnavailable, Principal};
use crate::config::Config;
use crate::store::StoreError;
use crate::telemetry::{Episode, Eviction};

/// The advice that is logged for a hub that can't start because it is damaged.
const DAMAGED_HUB_ADVICE: &str = "check it with `oncewire log verify`. Then restore it from a backup, or empty \
                                  it with `oncewire log new-epoch --hub NAME`";

/// The interval between sweeps for hubs to close or remove.
const ROUND: Duration = Duration::from_secs(15);
/// The maximum number of hubs that one sweep closes or removes. The rest wait for the next sweep.
pub const HUBS_PER_ROUND_MAX: usize = 256;
/// The most closed hubs that one storage check reopens to trim their logs.
const REOPENED_HUBS_MAX: usize = 8;
/// The `Retry-After` value, in seconds, for a request that is refused because of a limit on hubs.
pub const TOO_MANY_HUBS_RETRY_SECONDS: u64 = 60;
/// The most hubs that one client tries to evict before it is refused.
const EVICTIONS_MAX: usize = 8;
/// The time allowed for the sessions of an evicted hub to end. If it expires, the hub stays open.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The reason that the clients of an evicted hub are given.
const EVICTION_REASON: &str = "The gateway has too many open hubs.";

/// The retention periods of unused hubs.
#[derive(Debug, Clone, Copy)]
pub struct HubBounds {
    /// The idle time after which a hub without sessions is closed.
    pub open: Duration,
    /// The idle time after which a hub without sessions is removed. If the hub's idempotency window is
    /// longer, that applies instead.
    pub kept: Duration,
}

impl Default for HubBounds {
    fn default() -> Self {
        Self { open: Duration::from_secs(60), kept: Duration::from_secs(24 * 60 * 60) }
    }
}

/// The registry of all known hubs.
pub(super) struct Hubs {
    entries: HashMap<HubName, Entry>,
    open: OpenHubs,
    /// Queues the hubs that wait for capacity and that no client is opening.
    start_queue: Arc<tokio::sync::Mutex<()>>,
    start_permits: StartPermits,
    evictions: Episode,
    /// Set at shutdown. No hub is started after that.
    is_closed: bool,
}

impl Hubs {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            entries: HashMap::new(),
            open: OpenHubs::new(config, descriptor_limit()),
            start_queue: Arc::default(),
            start_permits: StartPermits::default(),
            evictions: Episode::new("hubs are evicted to make room for other users", ""),
            is_closed: false,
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
            Phase::Closed | Phase::Failed => entry.lasting_failure().is_none(),
            Phase::Busy(_) | Phase::Live(_) => false,
        })
    }

    /// Returns the pending work of any open hub. When it completes, there may be capacity, or a hub that can
    /// be closed.
    fn any_work(&self) -> Option<Work> {
        self.open.names().find_map(|name| match &self.entries.get(name)?.phase {
            Phase::Busy(work) => Some(work.clone()),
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
    used: Instant,
    /// The last time that it was reopened to trim its log.
    reopened_at: Option<Instant>,
    /// True until the hub is known to be in the store. A new hub is forgotten if its start fails transiently.
    is_new: bool,
    /// The number of duplicate application requests that were not executed.
    repeated: Arc<AtomicU64>,
    /// The error that keeps the hub out of service, if any. Any sessions that it has are then unavailable.
    failure: Option<HubUnavailable>,
}

enum Phase {
    /// A task is starting, closing or removing the hub.
    Busy(Work),
    Live(HubHandle),
    /// The hub's log is closed, and it has no sessions.
    Closed,
    /// The hub could not be started, or has failed. The next use retries the start unless the error is
    /// permanent.
    Failed,
}

/// A future that completes when a hub leaves `Phase::Busy`. It returns the error of a failed start.
type Work = Shared<BoxFuture<'static, Result<(), HubUnavailable>>>;

/// The target of an application command.
pub enum Commanded {
    /// The hub exists.
    Hub(HubHandle),
    /// The hub does not exist. A command does not create it, because there is no session to affect.
    Nobody,
}

impl Commanded {
    /// Executes an application command; see [`HubHandle::ask`].
    ///
    /// # Errors
    /// Fails if the command is refused or can't be stored.
    pub async fn ask(&self, action: Action, request: Option<IdempotencyKey>) -> Result<Done, CommandError> {
        match self {
            Self::Hub(hub) => hub.ask(action, request).await,
            Self::Nobody => of_nobody(&action),
        }
    }
}

/// Returns the result of a command on a hub without sessions.
fn of_nobody(action: &Action) -> Result<Done, CommandError> {
    match action {
        Action::ChangeRule { .. } => Err(CommandError::UnknownConnection),
        Action::Refuse(refusal) => Err((*refusal).into()),
        Action::Add { selection, .. } => match selection.audience {
            Audience::Connection(_) => Err(CommandError::UnknownConnection),
            Audience::User(_) => Err(CommandError::UnknownUser),
            Audience::All | Audience::Group(_) => Ok(Done::Executed),
        },
        Action::Send(_) | Action::Remove { .. } | Action::Close { .. } => Ok(Done::Executed),
    }
}

/// The purpose of a hub lookup, which decides whether the hub is started or created.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Want {
    /// Find existing sessions. A closed hub is not started.
    Sessions,
    /// Use the hub if it exists, and start it if it is closed.
    Existing,
    /// Use the hub, and create or start it if necessary.
    Any,
}

/// The result of a hub lookup.
enum Found {
    Live(HubHandle),
    Busy(Work),
    /// The hub is unknown or closed, so it has no sessions here.
    Empty,
}

impl Engine {
    /// Returns a hub, creating and starting it if necessary.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if it is new and the limit on hubs has been reached.
    pub async fn hub_to_join(&self, name: &HubName) -> Result<HubHandle, HubUnavailable> {
        loop {
            match self.look(name, Want::Any)? {
                Found::Live(handle) => return Ok(handle),
                Found::Busy(work) => work.await?,
                Found::Empty => return Err(HubUnavailable::Starting),
            }
        }
    }

    /// Waits until `principal` may start another hub. Returns `None` if the hub is open already. Hold the
    /// permit until [`Engine::hub_for`] has returned.
    ///
    /// # Errors
    /// [`HubUnavailable::Starting`] if too many clients of the principal are waiting.
    pub async fn start_permit(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<Option<OwnedSemaphorePermit>, HubUnavailable> {
        let semaphore = match &mut *self.0.hubs.lock() {
            hubs if hubs.needs_opening(name) => {
                hubs.start_permits.of(principal).ok_or(HubUnavailable::Starting)?
            }
            _ => return Ok(None),
        };
        Ok(semaphore.acquire_owned().await.ok())
    }

    /// Like [`Engine::hub_to_join`], and charges the hub to `principal`. Call [`Engine::make_room_for_hub`]
    /// just before.
    ///
    /// # Errors
    /// See [`Engine::hub_to_join`].
    pub async fn hub_for(&self, name: &HubName, principal: Principal) -> Result<HubHandle, HubUnavailable> {
        // Charge the hub before it has started. Otherwise one burst could take all capacity.
        self.look(name, Want::Any)?;
        self.charge_hub(name, principal);
        let handle = self.hub_to_join(name).await?;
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
    pub async fn make_room_for_hub(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<usize, HubUnavailable> {
        let mut evictions = 0..EVICTIONS_MAX;
        loop {
            let eviction = {
                let mut hubs = self.0.hubs.lock();
                if !hubs.needs_opening(name) {
                    return Ok(0);
                }
                if !hubs.entries.contains_key(name) {
                    self.check_share(&hubs, principal)?;
                }
                if hubs.open.has_room(Some(principal)) {
                    return Ok(hubs.open.descriptors_each());
                }
                let eviction = evictions.next().and_then(|_| self.begin_eviction(&mut hubs, Some(principal)));
                eviction.ok_or(HubUnavailable::TooMany(hubs.open.max()))?
            };
            eviction.await?;
        }
    }

    /// Refuses a principal that has created many hubs when `hubs_max` is nearly reached. An evicted hub still
    /// exists, so eviction can't free this capacity.
    fn check_share(&self, hubs: &Hubs, principal: Principal) -> Result<(), HubUnavailable> {
        let config = &self.0.config;
        let max = if self.0.node.is_some() { Some(config.cluster_hubs_max()) } else { config.hubs_max };
        let Some(max) = max else { return Ok(()) };
        let free = max.saturating_sub(hubs.entries.len());
        let created = || hubs.entries.values().filter(|entry| entry.creator == Some(principal)).count();
        // At the limit itself the store decides, because a cluster may have this hub already.
        let is_allowed = free == 0 || leaves_room(hubs.entries.len(), free) || leaves_room(created(), free);
        if is_allowed { self.check_room(hubs) } else { Err(HubUnavailable::TooMany(max)) }
    }

    /// Waits for capacity to open a stored hub that no client is opening, such as at startup, and counts it
    /// as open. If no hub can be closed, one that `may_have_sessions` exceeds the limit, and any other is
    /// refused.
    async fn wait_for_room(&self, name: &HubName, may_have_sessions: bool) -> Result<(), HubUnavailable> {
        let queue = {
            let hubs = self.0.hubs.lock();
            if hubs.open.contains(name) {
                return Ok(());
            }
            Arc::clone(&hubs.start_queue)
        };
        let _turn = queue.lock().await;
        let mut evictions = 0..EVICTIONS_MAX;
        loop {
            let work = {
                let mut hubs = self.0.hubs.lock();
                let must_wait = !hubs.open.has_room(None) && !hubs.is_closed && !evictions.is_empty();
                let eviction = must_wait.then(|| self.begin_eviction(&mut hubs, None)).flatten();
                let eviction = eviction.inspect(|_| evictions.start += 1);
                match eviction.or_else(|| must_wait.then(|| hubs.any_work()).flatten()) {
                    Some(work) => work,
                    None if may_have_sessions || hubs.open.has_room(None) => {
                        hubs.open.insert(name);
                        return Ok(());
                    }
                    None => return Err(HubUnavailable::TooMany(hubs.open.max())),
                }
            };
            // The work logs its own errors.
            let _ = work.await;
        }
    }

    fn begin_eviction(&self, hubs: &mut Hubs, principal: Option<Principal>) -> Option<Work> {
        if hubs.is_closed || self.0.node.is_some() {
            return None;
        }
        let (name, Candidate { is_empty, .. }) = hubs.open.victim(principal, |name| {
            let entry = hubs.entries.get(name)?;
            let Phase::Live(handle) = &entry.phase else { return None };
            handle
                .is_alone()
                .then(|| Candidate { is_empty: !handle.0.counts.has_sessions(), used: entry.used })
        })?;
        let entry = hubs.entries.get_mut(&name)?;
        let Phase::Live(handle) = &entry.phase else { return None };
        let handle = handle.clone();
        if !is_empty {
            self.0.counters.evictions.count(Eviction::Hub);
            if hubs.evictions.is_news(Instant::now()) {
                tracing::warn!(
                    hub = %name,
                    "a hub is evicted: too many hubs are open, and its users hold the most hubs"
                );
            }
        }
        Some(self.begin(&name, entry, |engine, name| engine.evict_hub(name, handle, !is_empty)))
    }

    /// Closes a hub that has no other handle, without the usual idle period. The hub stays open if it does
    /// not become empty in time.
    async fn evict_hub(
        self,
        name: HubName,
        handle: HubHandle,
        ends_sessions: bool,
    ) -> Result<(), HubUnavailable> {
        let emptying = async {
            let close = Action::Close {
                selection: Selection::whole(Audience::All),
                reason: EVICTION_REASON.to_owned(),
            };
            (!ends_sessions || handle.ask(close, None).await.is_ok()) && handle.becomes_empty().await
        };
        let is_empty = tokio::time::timeout(EVICTION_TIMEOUT, emptying).await.unwrap_or(false);
        if let Some(entry) = self.0.hubs.lock().entries.get_mut(&name).filter(|_| ends_sessions || !is_empty)
        {
            // If the hub stays open, this makes the next eviction try another one.
            entry.used = Instant::now();
        }
        if is_empty {
            let is_in_memory = !handle.outlives_process();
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
        self.wanted_hub(name, Want::Sessions).await
    }

    async fn wanted_hub(&self, name: &HubName, want: Want) -> Result<Option<HubHandle>, HubUnavailable> {
        loop {
            match self.look(name, want)? {
                Found::Live(handle) => return Ok(Some(handle)),
                Found::Busy(work) => work.await?,
                Found::Empty if self.find_in_cluster(name).await? => {}
                Found::Empty => return Ok(None),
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
            Err(error) if self.ends_sessions(&error) => Ok(None),
            found => found,
        }
    }

    async fn find_for_recovery(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        let Some(node) = &self.0.node else { return self.hub_at_once(name) };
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
    pub fn hub_at_once(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        match self.look(name, Want::Sessions)? {
            Found::Live(handle) => Ok(Some(handle)),
            Found::Busy(_) => Err(HubUnavailable::Starting),
            Found::Empty => Ok(None),
        }
    }

    /// Returns the target of an application command. Never creates a hub, but starts a closed one, because
    /// the command may be a duplicate that its log remembers.
    ///
    /// # Errors
    /// Fails if the hub exists but is unavailable.
    pub async fn hub_to_command(&self, name: &HubName) -> Result<Commanded, HubUnavailable> {
        let hub = self.wanted_hub(name, Want::Existing).await?;
        Ok(hub.map_or(Commanded::Nobody, Commanded::Hub))
    }

    /// Checks that a session could start in a hub, without creating the hub.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if it is new and the limit on hubs has been reached.
    pub async fn admits(&self, name: &HubName) -> Result<(), HubUnavailable> {
        if self.is_isolated() {
            return Err(HubUnavailable::Isolated);
        }
        if self.hub_with_sessions(name).await?.is_some() {
            return Ok(());
        }
        let hubs = self.0.hubs.lock();
        if hubs.entries.contains_key(name) { Ok(()) } else { self.check_room(&hubs) }
    }

    /// Returns true if one session may be a member of all these groups.
    pub fn takes_groups(&self, groups: &[GroupName]) -> bool {
        let groups: std::collections::BTreeSet<_> = groups.iter().collect();
        may_be_in(groups.into_iter(), self.0.config.groups_per_session_max)
    }

    /// Looks up a hub. Depending on `want`, creates it or starts it if it is closed. Retries a failed start.
    fn look(&self, name: &HubName, want: Want) -> Result<Found, HubUnavailable> {
        let mut hubs = self.0.hubs.lock();
        let hubs = &mut *hubs;
        if !hubs.entries.contains_key(name) {
            if want != Want::Any {
                return Ok(Found::Empty);
            }
            self.check_room(hubs)?;
        }
        let entry = hubs.entries.entry(name.clone()).or_insert_with(|| Entry::new(self.0.boot, true));
        match &entry.phase {
            Phase::Live(handle) => {
                if want != Want::Sessions {
                    entry.used = Instant::now();
                }
                Ok(Found::Live(handle.clone()))
            }
            Phase::Busy(work) => Ok(Found::Busy(work.clone())),
            Phase::Closed if want == Want::Sessions => Ok(Found::Empty),
            Phase::Closed | Phase::Failed if hubs.is_closed => Err(HubUnavailable::Starting),
            Phase::Closed | Phase::Failed => {
                if let Some(error) = entry.lasting_failure() {
                    return Err(error);
                }
                if want == Want::Any {
                    hubs.open.insert(name);
                }
                if want == Want::Existing && matches!(entry.phase, Phase::Closed) {
                    return Ok(Found::Busy(self.begin(name, entry, Engine::reopen_hub)));
                }
                let is_used = want != Want::Sessions;
                Ok(Found::Busy(self.begin(name, entry, |engine, name| engine.start_hub(name, is_used))))
            }
        }
    }

    fn check_room(&self, hubs: &Hubs) -> Result<(), HubUnavailable> {
        if hubs.is_closed {
            return Err(HubUnavailable::Starting);
        }
        let hubs_max = self.0.config.hubs_max.unwrap_or(usize::MAX);
        if hubs.entries.len() < hubs_max { Ok(()) } else { Err(HubUnavailable::TooMany(hubs_max)) }
    }

    /// Marks a hub as busy and runs `work` in its own task, so that the work finishes even if the caller is
    /// cancelled.
    fn begin<F: Future<Output = Result<(), HubUnavailable>> + Send + 'static>(
        &self,
        name: &HubName,
        entry: &mut Entry,
        work: impl FnOnce(Engine, HubName) -> F,
    ) -> Work {
        let failures = self.0.failures.clone();
        let work = work(self.clone(), name.clone());
        let task = tokio::spawn(async move {
            // A panic is fatal, because it would leave the hub busy forever.
            let _guard = failures.panic_guard();
            work.await
        });
        let work = task.map(|done| done.unwrap_or(Err(HubUnavailable::Starting))).boxed().shared();
        entry.phase = Phase::Busy(work.clone());
        work
    }

    /// Starts a closed hub for a command of the application, within the limit on open hubs.
    async fn reopen_hub(self, name: HubName) -> Result<(), HubUnavailable> {
        self.wait_for_room(&name, false).await.inspect_err(|_| self.set_phase(&name, Phase::Closed))?;
        self.start_hub(name, true).await
    }

    /// Starts a hub and records the outcome in its entry. If `is_used` is true, the start resets its idle
    /// time.
    async fn start_hub(self, name: HubName, is_used: bool) -> Result<(), HubUnavailable> {
        self.wait_for_room(&name, true).await?;
        let start = {
            let hubs = self.0.hubs.lock();
            hubs.entries.get(&name).map(|entry| (entry.boot, Arc::clone(&entry.repeated)))
        };
        let (boot, repeated) = start.ok_or(HubUnavailable::Starting)?;
        let started =
            self.start(&name, boot, repeated).await.inspect_err(|error| self.report_start(&name, error));
        let principals = match &started {
            Ok((handle, _)) => handle.principals().await,
            Err(_) => None,
        };
        let mut hubs = self.0.hubs.lock();
        match principals {
            Some(principals) => principals.into_iter().for_each(|principal| hubs.charge(&name, principal)),
            None if started.is_ok() => hubs.open.charge_nobody(&name),
            None => hubs.open.remove(&name),
        }
        let Some(entry) = hubs.entries.get_mut(&name) else { return Err(HubUnavailable::Starting) };
        match started {
            Ok((handle, empty_since)) => {
                entry.is_new = false;
                entry.failure = None;
                entry.used = before(handle.time(), empty_since.filter(|_| !is_used));
                entry.phase = Phase::Live(handle);
                Ok(())
            }
            Err(error) => {
                if error.is_of_stop() {
                    entry.phase = Phase::Failed;
                } else if entry.is_new && !error.is_lasting() {
                    if self.0.start_failures.is_news(Instant::now()) {
                        tracing::warn!(hub = %name, %error, "a hub can't be started");
                    } else {
                        tracing::debug!(hub = %name, %error, "a hub can't be started");
                    }
                    hubs.entries.remove(&name);
                } else {
                    entry.phase = Phase::Failed;
                    entry.note_failure(&name, &error);
                }
                Err(error)
            }
        }
    }

    /// Registers a hub that is already in the store, and starts it in the background. Returns false if the
    /// hub was already known.
    pub(super) fn begin_kept(&self, name: &HubName) -> bool {
        let mut hubs = self.0.hubs.lock();
        if hubs.entries.contains_key(name) {
            return false;
        }
        let is_closed = hubs.is_closed;
        let entry = hubs.entries.entry(name.clone()).or_insert_with(|| Entry::new(self.0.boot, false));
        if is_closed {
            entry.phase = Phase::Failed;
        } else {
            drop(self.begin(name, entry, |engine, name| engine.start_hub(name, false)));
        }
        true
    }

    /// Retries the start of a hub that failed to start. This does not reset its idle time.
    pub(super) async fn try_again(&self, name: &HubName) -> Result<(), HubUnavailable> {
        self.wanted_hub(name, Want::Sessions).await.map(drop)
    }

    /// Returns the sorted names of the hubs that are out of service because their stored data is damaged or
    /// unreadable.
    pub fn damaged_hubs(&self) -> Vec<HubName> {
        let hubs = self.0.hubs.lock();
        // A cluster counts only permanent failures. Otherwise a stream that briefly has no leader would take
        // all gateways out of the load balancer at once.
        let counts = |failure: &HubUnavailable| {
            (self.0.node.is_none() && !failure.is_storage_full()) || failure.is_lasting()
        };
        let damaged = hubs.entries.iter().filter(|(_, entry)| entry.failure.as_ref().is_some_and(counts));
        let mut names: Vec<_> = damaged.map(|(name, _)| name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// Returns true if the gateway has damaged hubs, but no other gateway of its cluster serves any of them.
    pub fn is_damage_shared(&self) -> bool {
        let hubs = self.0.hubs.lock();
        let failures: Vec<_> = hubs.entries.values().filter_map(Entry::lasting_failure).collect();
        drop(hubs);
        self.0.node.is_some()
            && !failures.is_empty()
            && failures.iter().all(|error| self.ends_sessions(error))
    }

    /// Takes a running hub out of service. `counts` identifies the start of the hub that found the loss.
    pub(super) async fn hub_lost(&self, name: &HubName, counts: &Arc<LiveCounts>, loss: StoreError) {
        let starting = match self.0.hubs.lock().entries.get(name).map(|entry| &entry.phase) {
            Some(Phase::Busy(work)) => Some(work.clone()),
            _ => None,
        };
        OptionFuture::from(starting).await;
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
    pub(super) fn forget_lost_hub(&self, name: &HubName) {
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
        if hubs.is_closed {
            return;
        }
        let due = hubs.entries.iter_mut().filter(|(_, entry)| match entry.phase {
            Phase::Closed => entry.reopened_at.is_none_or(|at| at < entry.used),
            Phase::Failed => entry.is_waiting_for_space(),
            Phase::Busy(_) | Phase::Live(_) => false,
        });
        for (name, entry) in due.take(REOPENED_HUBS_MAX) {
            entry.reopened_at = Some(Instant::now());
            drop(self.begin(name, entry, |engine, name| engine.start_hub(name, false)));
        }
    }

    /// Periodically closes idle, empty hubs and removes those that have long been unused. Never returns.
    pub async fn look_after_hubs(self) {
        loop {
            tokio::time::sleep(ROUND).await;
            self.look_at_hubs().await;
        }
    }

    /// Runs one sweep, which closes or removes up to `HUBS_PER_ROUND_MAX` hubs. It does not block hubs in
    /// use.
    pub async fn look_at_hubs(&self) {
        let bounds = self.0.hub_bounds;
        let mut to_close = Vec::new();
        let mut removals = Vec::new();
        {
            let mut hubs = self.0.hubs.lock();
            if hubs.is_closed || self.0.node.is_some() {
                return;
            }
            for (name, entry) in &mut hubs.entries {
                if to_close.len() + removals.len() == HUBS_PER_ROUND_MAX {
                    break;
                }
                let unused = entry.used.elapsed();
                match &entry.phase {
                    // An in-memory log is dropped with its shards, so such a hub can only be removed, not
                    // closed.
                    Phase::Live(handle) if !handle.outlives_process() && unused < self.kept(name) => {}
                    Phase::Live(handle) if unused >= bounds.open && handle.is_alone() => {
                        to_close.push((name.clone(), handle.clone(), entry.used));
                    }
                    Phase::Closed if unused >= self.kept(name) => {
                        removals.push(self.begin(name, entry, Engine::remove_hub));
                    }
                    _ => {}
                }
            }
        }
        join_all(to_close.into_iter().map(|(name, handle, used)| self.close_if_idle(name, handle, used)))
            .await;
        join_all(removals).await;
    }

    /// Returns the idle time after which a hub is removed. It is at least the hub's idempotency window.
    fn kept(&self, name: &HubName) -> Duration {
        let window = self.0.config.hub(name.as_str()).idempotency_window_seconds;
        self.0.hub_bounds.kept.max(Duration::from_secs(window))
    }

    async fn close_if_idle(&self, name: HubName, handle: HubHandle, used: Instant) {
        // Check before marking the hub busy: most candidates are not idle, and their callers should not wait.
        let is_idle = handle.is_idle().await;
        drop(handle);
        let work = {
            let mut hubs = self.0.hubs.lock();
            let is_closed = hubs.is_closed;
            let Some(entry) = hubs.entries.get_mut(&name) else { return };
            if !is_idle {
                entry.used = Instant::now();
                return;
            }
            match &entry.phase {
                Phase::Live(handle) if entry.used == used && handle.is_alone() && !is_closed => {
                    let handle = handle.clone();
                    self.begin(&name, entry, |engine, name| engine.close_hub(name, handle))
                }
                _ => return,
            }
        };
        // The work logs its own errors.
        let _ = work.await;
    }

    /// Closes a hub that has no other handle if it is still idle, and removes it if it has long been empty.
    async fn close_hub(self, name: HubName, handle: HubHandle) -> Result<(), HubUnavailable> {
        let unused = self.0.hubs.lock().entries.get(&name).map(|entry| entry.used.elapsed());
        let is_to_be_removed = unused.is_some_and(|unused| unused >= self.kept(&name));
        if !handle.is_idle().await {
            self.set_phase(&name, Phase::Live(handle));
            return Ok(());
        }
        self.close_empty_hub(name, handle, is_to_be_removed).await
    }

    async fn close_empty_hub(
        self,
        name: HubName,
        handle: HubHandle,
        is_to_be_removed: bool,
    ) -> Result<(), HubUnavailable> {
        let unused = self.0.hubs.lock().entries.get(&name).map(|entry| entry.used.elapsed());
        let now = handle.time();
        handle.quit().await;
        if is_to_be_removed {
            return self.remove_hub(name).await;
        }
        let empty_since = Time(now.0.saturating_sub(unused.map_or(0, |unused| unused.as_millis() as u64)));
        match self.0.store.close_hub(&name, empty_since).await {
            Ok(()) => {
                tracing::info!(hub = %name, "hub closed: it has no session");
                self.set_phase(&name, Phase::Closed);
            }
            Err(error) => {
                self.report(&name, &error, "a hub was not closed in good order");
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
                self.report(&name, &error, "a hub could not be removed");
                // The removal is retried after another full retention period.
                self.set_phase(&name, Phase::Closed);
            }
        }
        Ok(())
    }

    fn report(&self, name: &HubName, error: &StoreError, what: &str) {
        tracing::warn!(hub = %name, %error, "{what}");
        self.0.failures.report(error);
    }

    /// Sets the phase of a hub that was busy. Unless the hub stays live, its next start gets a new boot id.
    fn set_phase(&self, name: &HubName, phase: Phase) {
        let hubs = &mut *self.0.hubs.lock();
        if let Some(entry) = hubs.entries.get_mut(name) {
            if !matches!(phase, Phase::Live(_)) {
                hubs.open.remove(name);
                entry.boot = BootId(rand::random());
            }
            if matches!(phase, Phase::Closed) && entry.used.elapsed() >= self.kept(name) {
                entry.used = Instant::now();
            }
            entry.phase = phase;
        }
    }

    /// Stops starting hubs, and drains each hub once any start or close in progress has finished. Hubs drain
    /// concurrently.
    pub(super) async fn drain_hubs(&self) {
        let names: Vec<_> = {
            let mut hubs = self.0.hubs.lock();
            hubs.is_closed = true;
            hubs.entries.keys().cloned().collect()
        };
        let drains = names.iter().map(|name| async {
            if let Ok(Found::Busy(work)) = self.look(name, Want::Sessions) {
                // The work logs its own errors.
                let _ = work.await;
            }
            if let Ok(Found::Live(handle)) = self.look(name, Want::Sessions) {
                handle.drain(self.0.boot).await;
            }
        });
        join_all(drains).await;
    }

    /// Returns the number of hubs that are known to exist.
    pub(super) fn known_hubs(&self) -> usize {
        self.0.hubs.lock().entries.len()
    }

    /// Returns each live or closed hub with its counters (if live) and its number of duplicate requests.
    pub(super) fn all_hubs(&self) -> Vec<(HubName, Option<Arc<LiveCounts>>, u64)> {
        let hubs = self.0.hubs.lock();
        let all = hubs.entries.iter().filter_map(|(name, entry)| {
            let counts = match &entry.phase {
                Phase::Live(handle) => Some(Arc::clone(&handle.0.counts)),
                Phase::Closed => None,
                Phase::Busy(_) | Phase::Failed => return None,
            };
            Some((name.clone(), counts, entry.repeated.load(Ordering::Relaxed)))
        });
        all.collect()
    }
}

impl Entry {
    fn new(boot: BootId, is_new: bool) -> Self {
        Self {
            phase: Phase::Closed,
            creator: None,
            boot,
            used: Instant::now(),
            reopened_at: None,
            is_new,
            repeated: Arc::default(),
            failure: None,
        }
    }

    fn is_waiting_for_space(&self) -> bool {
        self.failure.as_ref().is_some_and(HubUnavailable::is_storage_full)
    }

    /// Returns the hub's error if it is permanent, so that retrying the start is pointless.
    fn lasting_failure(&self) -> Option<HubUnavailable> {
        self.failure.clone().filter(HubUnavailable::is_lasting)
    }

    /// Records a failed start. Only the first of consecutive failures is logged as an error.
    fn note_failure(&mut self, hub: &HubName, error: &HubUnavailable) {
        if self.failure.replace(error.clone()).is_none() {
            let advice = match error {
                _ if error.is_lost() => "the error names the remedy",
                _ if error.is_lasting() => DAMAGED_HUB_ADVICE,
                _ => "it is tried again",
            };
            tracing::error!(%hub, %error, "a hub can't be started, and its clients are refused: {advice}");
        } else {
            tracing::debug!(%hub, %error, "a hub still can't be started");
        }
    }
}

/// Converts the hub time `since` to an `Instant`, given the current hub time `now`. `None` means now.
fn before(now: Time, since: Option<Time>) -> Instant {
    let elapsed = Duration::from_millis(since.map_or(0, |since| now.0.saturating_sub(since.0)));
    let this = Instant::now();
    // The subtraction can fail if the machine's uptime is shorter than `elapsed`.
    this.checked_sub(elapsed).unwrap_or(this)
}
