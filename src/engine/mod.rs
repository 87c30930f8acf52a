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

mod attached_socket;
mod clock;
mod cluster;
mod commands;
mod compactor;
mod counts;
mod event_handlers;
mod fatal;
mod handler_calls;
mod hubs;
mod list;
mod metrics;
mod open_hubs;
mod principal;
mod rate_limits;
mod recent_ends;
mod replay;
mod restore;
mod session_ends;
mod shard;
mod start;
mod start_permits;
mod storage_monitor;
mod stored_hubs;
mod throughput;

pub use attached_socket::AttachedSocket;
pub use clock::{HubClock, wall_clock};
pub use cluster::{CLOCK_SKEW_MS_WARNING, MembershipState, NodeCounts, NodeReport};
pub use counts::{HubClusterCounts, HubCounts};
pub use event_handlers::{ConnectError, ConnectRequest, ConnectResponse, EventHandlers, NoEventHandlers};
pub use fatal::FatalError;
pub use hubs::{CommandTarget, HUBS_PER_SWEEP_MAX, HubRetention, TOO_MANY_HUBS_RETRY_SECONDS};
pub use list::ScanThrottle;
pub use oncewire_protocol::hub::{
    Action, CommandError, CommandOutcome, ConnectedEvent, EventError, HandlerResponse,
    MEMBERSHIPS_PER_REQUEST_MAX, Member, NewSession, UserEvent,
};
pub use open_hubs::descriptor_limit;
pub use principal::{Principal, client_network};
pub use recent_ends::{EndedSession, USER_BYTES_SHOWN_MAX};
pub use replay::ReplayProgress;
pub use restore::restore;
pub use stored_hubs::StartingHubs;
pub use throughput::{Throughput, ThroughputMeter};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use oncewire_protocol::hub::{
    CheckpointConfig, Input, OpenError, OpenId, OpenRequest, ResumeRequest, Shard, ShardConfig, ShardId,
};
use oncewire_protocol::log::{BootId, CheckpointError, LogEpoch, Time};
use oncewire_protocol::session::{MemoryBudget, OutboxLimits, RequestLimits, SessionLimits, UserSessions};
use oncewire_protocol::wire::{ConnectionId, HubName, Subprotocol, UserId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::config::{ActiveConfig, Config, EventFailure};
use crate::store::{Log, Store, StoreError};
use crate::telemetry::{Counters, LogThrottle};
use clock::BootClock;
use cluster::Node;
use counts::LiveCounts;
use fatal::FatalErrors;
use hubs::HubRegistry;
use recent_ends::RecentSessionEnds;
use shard::ShardMessage;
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
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The drain timeout in a cluster, which is longer to allow for an election.
const CLUSTER_DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval at which an evicted hub is polled until its sessions have ended.
const EMPTY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Owns and runs all hubs of a process. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<EngineState>);

struct EngineState {
    config: Arc<Config>,
    current_config: ActiveConfig,
    store: Arc<dyn Store>,
    boot: BootId,
    /// `None` on a standalone gateway.
    node: Option<Node>,
    clock: BootClock,
    budget: Arc<MemoryBudget>,
    checkpoint_limits: CheckpointConfig,
    hub_retention: HubRetention,
    hubs: Mutex<HubRegistry>,
    replay_progress: Arc<ReplayProgress>,
    storage: Arc<StorageMonitor>,
    fatal_errors: FatalErrors,
    event_handlers: Arc<dyn EventHandlers>,
    counters: Arc<Counters>,
    /// The log throttle for sessions that are evicted to free memory.
    eviction_throttle: LogThrottle,
    /// The log throttle for new hubs that fail to start.
    start_failure_throttle: LogThrottle,
    recent_ends: RecentSessionEnds,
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
        Self::with_checkpoint_limits(config, store, boot, CheckpointConfig::default())
    }

    /// Creates an engine that calls `event_handlers` and records its metrics in `counters`.
    pub fn with_event_handlers(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        event_handlers: Arc<dyn EventHandlers>,
        counters: Arc<Counters>,
    ) -> Self {
        let (checkpoint_limits, retention) = (CheckpointConfig::default(), HubRetention::default());
        Self::from_parts(
            config,
            store,
            boot,
            wall_clock(),
            checkpoint_limits,
            retention,
            event_handlers,
            counters,
        )
    }

    /// Creates an engine with custom checkpoint limits.
    pub fn with_checkpoint_limits(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        checkpoint_limits: CheckpointConfig,
    ) -> Self {
        Self::with_limits(config, store, boot, checkpoint_limits, HubRetention::default())
    }

    /// Creates an engine with custom checkpoint limits and retention periods for unused hubs.
    pub fn with_limits(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        checkpoint_limits: CheckpointConfig,
        hub_retention: HubRetention,
    ) -> Self {
        let (handlers, counters) = (Arc::new(NoEventHandlers::default()), Arc::default());
        Self::from_parts(
            config,
            store,
            boot,
            wall_clock(),
            checkpoint_limits,
            hub_retention,
            handlers,
            counters,
        )
    }

    /// Creates an engine from all its parts. `clock` is the wall clock time at this start.
    #[expect(clippy::too_many_arguments, reason = "all that an engine is made of, for tests")]
    fn from_parts(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        wall_time: Time,
        checkpoint_limits: CheckpointConfig,
        hub_retention: HubRetention,
        event_handlers: Arc<dyn EventHandlers>,
        counters: Arc<Counters>,
    ) -> Self {
        let bytes_max = usize::try_from(config.message_memory_bytes_max).unwrap_or(usize::MAX);
        let budget = Arc::new(MemoryBudget::with_session_overhead(bytes_max, SESSION_OVERHEAD_BYTES));
        Self(Arc::new(EngineState {
            node: config.node().zip(store.cluster()).map(|(name, cluster)| Node::new(name, cluster, boot)),
            current_config: ActiveConfig::new(Arc::clone(&config)),
            hubs: Mutex::new(HubRegistry::new(&config)),
            config,
            store,
            boot,
            clock: BootClock::start(wall_time),
            budget,
            checkpoint_limits,
            hub_retention,
            replay_progress: Arc::default(),
            storage: Arc::default(),
            fatal_errors: FatalErrors::default(),
            event_handlers,
            counters,
            eviction_throttle: LogThrottle::new("sessions ended since memory was short", ""),
            recent_ends: RecentSessionEnds::default(),
            start_failure_throttle: LogThrottle::new("hubs could not be started", ""),
        }))
    }

    /// Returns the current configuration, which the whole gateway shares.
    pub fn current_config(&self) -> &ActiveConfig {
        &self.0.current_config
    }

    /// Returns the metric counters, which the whole gateway shares.
    pub fn counters(&self) -> &Arc<Counters> {
        &self.0.counters
    }

    /// Returns the log replay progress of starting hubs.
    pub fn replay_progress(&self) -> Arc<ReplayProgress> {
        Arc::clone(&self.0.replay_progress)
    }

    /// Returns the budget for memory that is held on behalf of clients, shared by all hubs.
    pub fn memory_budget(&self) -> &Arc<MemoryBudget> {
        &self.0.budget
    }

    /// Returns the sessions that ended most recently on this gateway, grouped by reason, newest first.
    pub fn recent_ends(&self) -> Vec<EndedSession> {
        self.0.recent_ends.snapshot()
    }

    /// Returns the application's event handlers.
    pub fn event_handlers(&self) -> &Arc<dyn EventHandlers> {
        &self.0.event_handlers
    }

    /// Waits for a fatal error, after which the process must exit immediately.
    pub async fn wait_for_fatal_error(&self) -> FatalError {
        let fatal = self.0.fatal_errors.wait().await;
        if let (FatalError::DeclaredGone(_), Some(node)) = (&fatal, &self.0.node) {
            node.check_for_rollback().await;
        }
        fatal
    }

    /// Finishes pending requests, up to a timeout, and closes the logs. Later requests are refused.
    ///
    /// # Errors
    /// Fails if a log can't be closed cleanly. The next start still finds everything that was acknowledged.
    pub async fn close(&self) -> Result<(), StoreError> {
        let timeout = if self.0.node.is_some() { CLUSTER_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT };
        if tokio::time::timeout(timeout, self.drain_hubs()).await.is_err() {
            tracing::warn!(
                "not everything that was asked for last could be written, or ends told to the application"
            );
        }
        self.0.store.close().await
    }
}

/// Returns the part of a hub's configuration that the protocol crate needs.
pub fn shard_config(config: &Config, name: &HubName) -> ShardConfig {
    let hub_config = config.hub(name.as_str());
    let saturating_u32 = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    ShardConfig {
        outbox: OutboxLimits {
            messages_max: hub_config.outbox_messages_max,
            bytes_max: hub_config.outbox_bytes_max,
        },
        requests: RequestLimits {
            requests_max: config.pending_requests_max,
            request_bytes_max: config.pending_request_bytes_max,
            reply_bytes_max: config.pending_reply_bytes_max,
        },
        ack_window_ids: saturating_u32(hub_config.ack_window_ids as u64),
        session_retention_seconds: saturating_u32(hub_config.session_retention_seconds),
        sessions: SessionLimits {
            sessions_max: config.sessions_max.unwrap_or(usize::MAX),
            per_user: config.sessions_per_user_max.map(UserSessions::new),
            user_rates: Arc::default(),
        },
        groups_per_session_max: config.groups_per_session_max,
        closes_on_event_failure: hub_config.on_event_failure == EventFailure::Close,
    }
}

/// A handle to a live hub. Cheap to clone.
#[derive(Clone)]
pub struct HubHandle(Arc<HubState>);

struct HubState {
    epoch: LogEpoch,
    clock: HubClock,
    /// True if the hub's log survives a restart of the process.
    is_persistent: bool,
    /// The hub's log, if other gateways also write to it.
    shared_log: Option<Arc<dyn Log>>,
    shards: Vec<mpsc::Sender<ShardMessage>>,
    next_id: AtomicU64,
    /// The highest log offset that the application may have seen acknowledged. Queries wait until it is
    /// applied.
    acked_offset: AtomicU64,
    /// Held while a costly application command is in flight.
    costly_command_lock: Arc<tokio::sync::Mutex<()>>,
    /// The number of duplicate application requests that were not executed.
    duplicate_requests: Arc<AtomicU64>,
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
                    Err(OpenError::UserAtCapacity) => {}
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
        let candidates = self.query_all_shards(move |shard| shard.oldest_evictable(&user_id)).await;
        let oldest = candidates.map_err(|_| OpenError::Unavailable)?.into_iter().flatten().min();
        let Some((_, connection_id)) = oldest else { return Ok(false) };
        let shard = self.shard_of(&connection_id);
        shard
            .send(ShardMessage::Input(Input::Evict(connection_id)))
            .await
            .map_err(|_| OpenError::Unavailable)?;
        // Wait until the eviction is handled, because the new session may belong to another shard.
        self.query_shard(shard, |_| true).await.map_err(|_| OpenError::Unavailable)
    }

    async fn try_open(&self, session: NewSession) -> Result<AttachedSocket, OpenError> {
        let shard = self.shard_of(&session.identity.connection_id);
        let open_id = OpenId(self.next_id());
        attach(shard, &self.0, open_id, Input::from(OpenRequest { open_id, session })).await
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
        let open_id = OpenId(self.next_id());
        let request = ResumeRequest { open_id, connection_id, subprotocol, has_waited };
        attach(shard, &self.0, open_id, Input::Resume(request)).await
    }

    /// Returns true if this gateway is the session's holder, according to the records it has applied so far.
    pub async fn is_holder_of(&self, connection_id: ConnectionId) -> bool {
        let shard = self.shard_of(&connection_id);
        self.query_shard(shard, move |shard| shard.is_holder_of(&connection_id)).await.unwrap_or(false)
    }

    /// Returns the current hub time.
    fn time(&self) -> Time {
        self.0.clock.now()
    }

    /// Returns true if this is the only handle to the hub.
    fn is_only_handle(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    fn is_persistent(&self) -> bool {
        self.0.is_persistent
    }

    /// Returns true if the hub has no sessions and nothing in flight. The result may be stale unless this is
    /// the only handle.
    async fn is_idle(&self) -> bool {
        let queries = self.0.shards.iter().map(|shard| async move {
            let (reply, reply_rx) = oneshot::channel();
            shard.send(ShardMessage::IsIdle(reply)).await.is_ok() && reply_rx.await.unwrap_or(false)
        });
        join_all(queries).await.into_iter().all(|is_idle| is_idle)
    }

    /// Returns true once no shard has a session or a record in flight. Unlike [`HubHandle::is_idle`], it does
    /// not wait for a checkpoint that is due.
    async fn wait_until_empty(&self) -> bool {
        while let Ok(shards) = self.query_all_shards(Shard::is_idle).await {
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
        let shard_principals = |shard: &Shard| -> Option<Vec<_>> {
            let page = shard.list_sessions(None, None);
            let users =
                page.rows.iter().map(|session| Some(Principal::new(Some(session.user_id.as_ref()?), None)));
            page.next_cursor.is_none().then(|| users.collect())?
        };
        let shards: Option<Vec<_>> =
            self.query_all_shards(shard_principals).await.ok()?.into_iter().collect();
        Some(shards?.concat())
    }

    /// Finishes all pending requests. In a cluster it then notifies the other gateways that this boot has
    /// ended.
    async fn drain(&self, boot: BootId) {
        let drains = self.0.shards.iter().map(|shard| async move {
            let (drained_tx, drained_rx) = oneshot::channel();
            if shard.send(ShardMessage::Drain(drained_tx)).await.is_ok() {
                let _ = drained_rx.await;
            }
        });
        join_all(drains).await;
        if self.0.shared_log.is_some() {
            self.leave(boot).await;
        }
    }

    /// Stops the shards of a hub that is idle and has no other handle. When this returns, they no longer use
    /// the log.
    async fn stop_shards(self) {
        let stops = self.0.shards.iter().map(|shard| async move {
            let (stopped_tx, stopped_rx) = oneshot::channel();
            if shard.send(ShardMessage::Stop(stopped_tx)).await.is_ok() {
                // The sender is dropped with the shard.
                let _ = stopped_rx.await;
            }
        });
        join_all(stops).await;
    }

    fn shard_of(&self, connection_id: &ConnectionId) -> &mpsc::Sender<ShardMessage> {
        let count = self.0.shards.len() as u16;
        &self.0.shards[usize::from(ShardId::index_for(connection_id, count))]
    }

    fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

async fn attach(
    shard: &mpsc::Sender<ShardMessage>,
    hub: &HubState,
    open_id: OpenId,
    input: Input,
) -> Result<AttachedSocket, OpenError> {
    let (reply, reply_rx) = oneshot::channel();
    shard.send(ShardMessage::Open(open_id, input, reply)).await.map_err(|_| OpenError::Unavailable)?;
    let mut pending = PendingAttach { reply_rx, shard, hub };
    let attached = (&mut pending.reply_rx).await.unwrap_or(Err(OpenError::Unavailable))?;
    Ok(AttachedSocket::new(attached, shard.clone(), hub.clock.clone(), &hub.counts))
}

/// A guard for a pending attach. If the caller is cancelled after the shard has replied, it reports the
/// socket as lost, so that the session does not stay attached to a socket that doesn't exist.
struct PendingAttach<'a> {
    reply_rx: oneshot::Receiver<Result<shard::AttachReply, OpenError>>,
    shard: &'a mpsc::Sender<ShardMessage>,
    hub: &'a HubState,
}

impl Drop for PendingAttach<'_> {
    fn drop(&mut self) {
        self.reply_rx.close();
        if let Ok(Ok(attached)) = self.reply_rx.try_recv() {
            let HubState { clock, counts, .. } = self.hub;
            drop(AttachedSocket::new(attached, self.shard.clone(), clock.clone(), counts));
        }
    }
}

#[cfg(test)]
mod tests;
