//! Runs hub shards: appends the records they propose, feeds them the log, fires their timers and wakes socket
//! writers.
//!
//! Each shard is owned by one task (`shard.rs`). The protocol crate's
//! [`ShardDriver`](oncewire_protocol::driver::ShardDriver) decides what happens and in which order, and the
//! task provides I/O and timers. Other tasks reach a shard through its inbox. The only other shared state is
//! each session's outbox, which its socket's writer reads from.
//!
//! `hubs.rs` starts, closes and removes hubs. `cluster/` coordinates with the other gateways that share the
//! store. The engine does not depend on WebSocket frames, HTTP types or file formats.

mod application;
mod attached_socket;
mod calls;
mod clock;
mod cluster;
mod counts;
mod ends;
mod event_handlers;
mod failures;
mod hubs;
mod kept;
mod measuring;
mod meter;
mod open_hubs;
mod principal;
mod rates;
mod recent_ends;
mod replay;
mod restart;
mod shard;
mod start;
mod start_permits;
mod storage_monitor;
mod survey;
mod upkeep;

pub use attached_socket::AttachedSocket;
pub use clock::{HubClock, wall_clock};
pub use cluster::{CLOCK_SKEW_MS_WARNING, NodeCounts, NodeReport, Standing};
pub use counts::{HubCounts, HubShare};
pub use event_handlers::{Accepted, ConnectRefused, Connecting, EventHandlers, NoEventHandlers};
pub use failures::Fatal;
pub use hubs::{Commanded, HUBS_PER_ROUND_MAX, HubBounds, TOO_MANY_HUBS_RETRY_SECONDS};
pub use kept::KeptHubs;
pub use meter::{Meter, Throughput};
pub use oncewire_protocol::hub::{
    Action, CommandError, Connected, Done, EventError, Handled, MEMBERSHIPS_PER_REQUEST_MAX, Member,
    NewSession, UserEvent,
};
pub use open_hubs::descriptor_limit;
pub use principal::{Principal, client_network};
pub use recent_ends::{RecentEnd, USER_BYTES_SHOWN_MAX};
pub use replay::Replays;
pub use restart::restore;
pub use survey::Pace;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use oncewire_protocol::hub::{
    CheckpointBounds, HubSettings, Input, OpenError, OpenId, Opening, Resuming, Shard, ShardId,
};
use oncewire_protocol::log::{BootId, CheckpointError, LogEpoch, Time};
use oncewire_protocol::session::{MemoryBudget, OutboxLimits, RequestBounds, SessionLimits, UserSessions};
use oncewire_protocol::wire::{ConnectionId, HubName, Subprotocol, UserId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::config::{Config, Current, EventFailure};
use crate::store::{Log, Store, StoreError};
use crate::telemetry::{Counters, Episode};
use clock::BootClock;
use cluster::Node;
use counts::LiveCounts;
use failures::Failures;
use hubs::Hubs;
use recent_ends::RecentEnds;
use shard::Command;
use storage_monitor::StorageMonitor;

/// The approximate memory use of a session that has no socket, groups or messages.
const SESSION_OVERHEAD_BYTES: usize = 2048;

/// The capacity of a shard's inbox. Senders wait while it is full.
const INBOX_INPUTS_MAX: usize = 1024;
/// The number of times that a new session tries to evict an older one of its user. Concurrent new sessions
/// compete for the freed places.
const SESSION_EVICTION_ATTEMPTS_MAX: usize = 5;
/// The pause after an attempt that found no session to evict. A page that reloads may connect before the loss
/// of its old socket is known here.
const SESSION_EVICTION_PAUSE: Duration = Duration::from_millis(50);
/// The timeout for finishing pending work when the engine is closed.
const DRAIN_WAIT: Duration = Duration::from_secs(5);
/// The drain timeout in a cluster, which is longer to allow for an election.
const CLUSTER_DRAIN_WAIT: Duration = Duration::from_secs(15);
/// The interval at which an evicted hub is polled until its sessions have ended.
const EMPTY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Owns and runs all hubs of a process. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<EngineState>);

struct EngineState {
    config: Arc<Config>,
    current: Current,
    store: Arc<dyn Store>,
    boot: BootId,
    /// `None` on a standalone gateway.
    node: Option<Node>,
    clock: BootClock,
    budget: Arc<MemoryBudget>,
    checkpoints: CheckpointBounds,
    hub_bounds: HubBounds,
    hubs: Mutex<Hubs>,
    replays: Arc<Replays>,
    storage: Arc<StorageMonitor>,
    failures: Failures,
    event_handlers: Arc<dyn EventHandlers>,
    counters: Arc<Counters>,
    /// The log throttle for sessions that are evicted to free memory.
    shedding: Episode,
    /// The log throttle for new hubs that fail to start.
    start_failures: Episode,
    recent_ends: RecentEnds,
}

/// The reason that a hub can't be used now. The request may be retried.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HubUnavailable {
    /// The hub's log can't be used.
    #[error("the hub's log is not available: {0}")]
    Log(#[from] StoreError),
    /// The hub's checkpoints can't be used.
    #[error("the hub cannot be restored: {0}")]
    Checkpoint(#[from] CheckpointError),
    /// The hub can't be created or opened, because this limit on hubs has been reached.
    #[error("there are {0} hubs, as many as there may be")]
    TooMany(usize),
    /// The hub exists, but its sessions have not been restored yet.
    #[error("the hub is starting")]
    Starting,
    /// The gateway is cut off from its cluster.
    #[error("the gateway is cut off from its cluster")]
    Isolated,
    /// Too many resumes are waiting to learn whether their hubs exist.
    #[error("too many unknown hubs are being looked for")]
    TooManyLookups,
}

impl Engine {
    /// Creates an engine without hubs. They are created on first use. `boot` identifies this run of the
    /// process.
    pub fn new(config: Arc<Config>, store: Arc<dyn Store>, boot: BootId) -> Self {
        Self::with_checkpoints(config, store, boot, CheckpointBounds::default())
    }

    /// Creates an engine that calls `event_handlers` and records its metrics in `counters`.
    pub fn with_event_handlers(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        event_handlers: Arc<dyn EventHandlers>,
        counters: Arc<Counters>,
    ) -> Self {
        let (checkpoints, bounds) = (CheckpointBounds::default(), HubBounds::default());
        Self::with_all(config, store, boot, wall_clock(), checkpoints, bounds, event_handlers, counters)
    }

    /// Creates an engine with custom checkpoint limits.
    pub fn with_checkpoints(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        checkpoints: CheckpointBounds,
    ) -> Self {
        Self::with_bounds(config, store, boot, checkpoints, HubBounds::default())
    }

    /// Creates an engine with custom checkpoint limits and retention periods for unused hubs.
    pub fn with_bounds(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        checkpoints: CheckpointBounds,
        hub_bounds: HubBounds,
    ) -> Self {
        let (handlers, counters) = (Arc::new(NoEventHandlers::default()), Arc::default());
        Self::with_all(config, store, boot, wall_clock(), checkpoints, hub_bounds, handlers, counters)
    }

    /// Creates an engine from all its parts. `clock` is the wall clock time at this start.
    #[expect(clippy::too_many_arguments, reason = "all that an engine is made of, for tests")]
    fn with_all(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        clock: Time,
        checkpoints: CheckpointBounds,
        hub_bounds: HubBounds,
        event_handlers: Arc<dyn EventHandlers>,
        counters: Arc<Counters>,
    ) -> Self {
        let bytes_max = usize::try_from(config.message_memory_bytes_max).unwrap_or(usize::MAX);
        let budget = Arc::new(MemoryBudget::with_session_overhead(bytes_max, SESSION_OVERHEAD_BYTES));
        Self(Arc::new(EngineState {
            node: config.node().zip(store.cluster()).map(|(name, cluster)| Node::new(name, cluster, boot)),
            current: Current::new(Arc::clone(&config)),
            hubs: Mutex::new(Hubs::new(&config)),
            config,
            store,
            boot,
            clock: BootClock::begin(clock),
            budget,
            checkpoints,
            hub_bounds,
            replays: Arc::default(),
            storage: Arc::default(),
            failures: Failures::default(),
            event_handlers,
            counters,
            shedding: Episode::new("sessions ended since memory was short", ""),
            recent_ends: RecentEnds::default(),
            start_failures: Episode::new("hubs could not be started", ""),
        }))
    }

    /// Returns the current configuration, which the whole gateway shares.
    pub fn current(&self) -> &Current {
        &self.0.current
    }

    /// Returns the metric counters, which the whole gateway shares.
    pub fn counters(&self) -> &Arc<Counters> {
        &self.0.counters
    }

    /// Returns the log replay progress of starting hubs.
    pub fn replays(&self) -> Arc<Replays> {
        Arc::clone(&self.0.replays)
    }

    /// Returns the budget for memory that is held on behalf of clients, shared by all hubs.
    pub fn memory_budget(&self) -> &Arc<MemoryBudget> {
        &self.0.budget
    }

    /// Returns the sessions that ended most recently on this gateway, grouped by reason, newest first.
    pub fn recent_ends(&self) -> Vec<RecentEnd> {
        self.0.recent_ends.all()
    }

    /// Returns the application's event handlers.
    pub fn event_handlers(&self) -> &Arc<dyn EventHandlers> {
        &self.0.event_handlers
    }

    /// Waits for a fatal error, after which the process must exit immediately.
    pub async fn failed(&self) -> Fatal {
        let fatal = self.0.failures.first().await;
        if let (Fatal::Gone(_), Some(node)) = (&fatal, &self.0.node) {
            node.check_history().await;
        }
        fatal
    }

    /// Finishes pending requests, up to a timeout, and closes the logs. Later requests are refused.
    ///
    /// # Errors
    /// Fails if a log can't be closed cleanly. The next start still finds everything that was acknowledged.
    pub async fn close(&self) -> Result<(), StoreError> {
        let wait = if self.0.node.is_some() { CLUSTER_DRAIN_WAIT } else { DRAIN_WAIT };
        if tokio::time::timeout(wait, self.drain_hubs()).await.is_err() {
            tracing::warn!(
                "not everything that was asked for last could be written, or ends told to the application"
            );
        }
        self.0.store.close().await
    }
}

/// Returns the part of a hub's configuration that the protocol crate needs.
pub fn hub_settings(config: &Config, name: &HubName) -> HubSettings {
    let own = config.hub(name.as_str());
    let u32_of = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    HubSettings {
        outbox: OutboxLimits { messages_max: own.outbox_messages_max, bytes_max: own.outbox_bytes_max },
        requests: RequestBounds {
            requests_max: config.pending_requests_max,
            request_bytes_max: config.pending_request_bytes_max,
            reply_bytes_max: config.pending_reply_bytes_max,
        },
        ack_window_ids: u32_of(own.ack_window_ids as u64),
        session_retention_seconds: u32_of(own.session_retention_seconds),
        sessions: SessionLimits {
            sessions_max: config.sessions_max.unwrap_or(usize::MAX),
            per_user: config.sessions_per_user_max.map(UserSessions::new),
            user_rates: Arc::default(),
        },
        groups_per_session_max: config.groups_per_session_max,
        closes_on_event_failure: own.on_event_failure == EventFailure::Close,
    }
}

/// A handle to a live hub. Cheap to clone.
#[derive(Clone)]
pub struct HubHandle(Arc<HubState>);

struct HubState {
    epoch: LogEpoch,
    clock: HubClock,
    /// True if the hub's log survives a restart of the process.
    outlives_process: bool,
    /// The hub's log, if other gateways also write to it.
    shared_log: Option<Arc<dyn Log>>,
    shards: Vec<mpsc::Sender<Command>>,
    next_id: AtomicU64,
    /// The highest log offset that the application may have seen acknowledged. Queries wait until it is
    /// applied.
    answered: AtomicU64,
    /// Held while a costly application command is in flight.
    costly: Arc<tokio::sync::Mutex<()>>,
    /// The number of duplicate application requests that were not executed.
    requests_repeated: Arc<AtomicU64>,
    counts: Arc<LiveCounts>,
}

impl HubHandle {
    /// Returns the epoch of the hub's log. Reconnection tokens are tied to it.
    pub fn epoch(&self) -> LogEpoch {
        self.0.epoch
    }

    /// Starts a session with a socket attached. Returns once the session is in the log. If its user has
    /// `sessions_per_user_max` sessions, the oldest one without a socket is ended first.
    pub async fn open(&self, session: NewSession) -> Result<AttachedSocket, OpenError> {
        if let Some(user_id) = &session.identity.user_id {
            for _ in 0..SESSION_EVICTION_ATTEMPTS_MAX {
                match self.try_open(session.clone()).await {
                    Err(OpenError::UserFull) => {}
                    outcome => return outcome,
                }
                if !self.evict_oldest(user_id).await? {
                    tokio::time::sleep(SESSION_EVICTION_PAUSE).await;
                }
            }
        }
        self.try_open(session).await
    }

    /// Ends the user's oldest session without a socket. Returns false if there is none.
    async fn evict_oldest(&self, user_id: &UserId) -> Result<bool, OpenError> {
        let user_id = user_id.clone();
        let found = self.look_everywhere(move |shard| shard.oldest_evictable(&user_id)).await;
        let oldest = found.map_err(|_| OpenError::Unavailable)?.into_iter().flatten().min();
        let Some((_, connection_id)) = oldest else { return Ok(false) };
        let shard = self.shard_of(&connection_id);
        shard.send(Command::Input(Input::Evict(connection_id))).await.map_err(|_| OpenError::Unavailable)?;
        // Wait until the eviction is handled, because the new session may belong to another shard.
        self.look(shard, |_| true).await.map_err(|_| OpenError::Unavailable)
    }

    async fn try_open(&self, session: NewSession) -> Result<AttachedSocket, OpenError> {
        let shard = self.shard_of(&session.identity.connection_id);
        let open = OpenId(self.next_id());
        attach(shard, &self.0, open, Input::from(Opening { open, session })).await
    }

    /// Attaches a socket to an existing session, disconnecting any previous socket (R6). The caller must have
    /// verified the reconnection token.
    pub async fn resume(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
    ) -> Result<AttachedSocket, OpenError> {
        self.resume_with(connection_id, subprotocol, false).await
    }

    /// Like `resume`, for a client that has waited for the delay given in [`OpenError::TooEarly`].
    pub async fn resume_after_wait(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
    ) -> Result<AttachedSocket, OpenError> {
        self.resume_with(connection_id, subprotocol, true).await
    }

    async fn resume_with(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
        has_waited: bool,
    ) -> Result<AttachedSocket, OpenError> {
        let shard = self.shard_of(&connection_id);
        let open = OpenId(self.next_id());
        let resuming = Resuming { open, connection_id, subprotocol, has_waited };
        attach(shard, &self.0, open, Input::Resume(resuming)).await
    }

    /// Returns true if this gateway is the session's holder, according to the records it has applied so far.
    pub async fn holds(&self, connection_id: ConnectionId) -> bool {
        let shard = self.shard_of(&connection_id);
        self.look(shard, move |shard| shard.is_holder_of(&connection_id)).await.unwrap_or(false)
    }

    /// Returns the current hub time.
    fn time(&self) -> Time {
        self.0.clock.now()
    }

    /// Returns true if this is the only handle to the hub.
    fn is_alone(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    fn outlives_process(&self) -> bool {
        self.0.outlives_process
    }

    /// Returns true if the hub has no sessions and nothing in flight. The result may be stale unless this is
    /// the only handle.
    async fn is_idle(&self) -> bool {
        let asks = self.0.shards.iter().map(|shard| async move {
            let (reply, is_idle) = oneshot::channel();
            shard.send(Command::IsIdle(reply)).await.is_ok() && is_idle.await.unwrap_or(false)
        });
        join_all(asks).await.into_iter().all(|is_idle| is_idle)
    }

    /// Returns true once no shard has a session or a record in flight. Unlike [`HubHandle::is_idle`], it does
    /// not wait for a checkpoint that is due.
    async fn becomes_empty(&self) -> bool {
        while let Ok(shards) = self.look_everywhere(Shard::is_idle).await {
            if !shards.contains(&false) {
                return true;
            }
            tokio::time::sleep(EMPTY_POLL_INTERVAL).await;
        }
        false
    }

    /// Returns the principals of all sessions. Returns `None` if a shard has more than one page of sessions,
    /// or if one is anonymous, because its address is not stored.
    async fn principals(&self) -> Option<Vec<Principal>> {
        let of_shard = |shard: &Shard| -> Option<Vec<_>> {
            let portion = shard.survey_sessions(None, None);
            let users = portion
                .rows
                .iter()
                .map(|session| Some(Principal::new(Some(session.user_id.as_ref()?), None)));
            portion.more_behind.is_none().then(|| users.collect())?
        };
        let shards: Option<Vec<_>> = self.look_everywhere(of_shard).await.ok()?.into_iter().collect();
        Some(shards?.concat())
    }

    /// Finishes all pending requests. In a cluster it then notifies the other gateways that this boot has
    /// ended.
    async fn drain(&self, boot: BootId) {
        let drains = self.0.shards.iter().map(|shard| async move {
            let (drained, is_drained) = oneshot::channel();
            if shard.send(Command::Drain(drained)).await.is_ok() {
                let _ = is_drained.await;
            }
        });
        join_all(drains).await;
        if self.0.shared_log.is_some() {
            self.leave(boot).await;
        }
    }

    /// Stops the shards of a hub that is idle and has no other handle. When this returns, they no longer use
    /// the log.
    async fn quit(self) {
        let quits = self.0.shards.iter().map(|shard| async move {
            let (quitting, has_quit) = oneshot::channel();
            if shard.send(Command::Quit(quitting)).await.is_ok() {
                // The sender is dropped with the shard.
                let _ = has_quit.await;
            }
        });
        join_all(quits).await;
    }

    fn shard_of(&self, connection_id: &ConnectionId) -> &mpsc::Sender<Command> {
        let count = self.0.shards.len() as u16;
        &self.0.shards[usize::from(ShardId::of(connection_id, count))]
    }

    fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

async fn attach(
    shard: &mpsc::Sender<Command>,
    hub: &HubState,
    open: OpenId,
    input: Input,
) -> Result<AttachedSocket, OpenError> {
    let (reply, outcome) = oneshot::channel();
    shard.send(Command::Open(open, input, reply)).await.map_err(|_| OpenError::Unavailable)?;
    let mut waiting = Waiting { outcome, shard, hub };
    let attached = (&mut waiting.outcome).await.unwrap_or(Err(OpenError::Unavailable))?;
    Ok(AttachedSocket::new(attached, shard.clone(), hub.clock.clone(), &hub.counts))
}

/// A guard for a pending attach. If the caller is cancelled after the shard has replied, it reports the
/// socket as lost, so that the session does not stay attached to a socket that doesn't exist.
struct Waiting<'a> {
    outcome: oneshot::Receiver<Result<shard::Attached, OpenError>>,
    shard: &'a mpsc::Sender<Command>,
    hub: &'a HubState,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.outcome.close();
        if let Ok(Ok(attached)) = self.outcome.try_recv() {
            let HubState { clock, counts, .. } = self.hub;
            drop(AttachedSocket::new(attached, self.shard.clone(), clock.clone(), counts));
        }
    }
}

#[cfg(test)]
mod tests;
