//! Runs hubs: appends the records they propose, feeds them the log, fires their timers and wakes socket
//! writers.
//!
//! Each hub is owned by one task. The core's
//! [`HubDriver`](oncewire_core::driver::HubDriver) decides what happens and in which order, and the
//! task provides I/O and timers. Other tasks reach a hub through its inbox. The only session state that is
//! shared with them is the outbox, which the socket's writer reads from.
//!
//! * `hubs/` keeps the registry of hubs, and starts, closes and removes them.
//! * `handle/` is the interface to a running hub: sessions, commands and queries.
//! * `task/` is the task of one hub.
//! * `write_queue.rs` has the loops that write to a hub's sockets.
//! * `compactor/` writes checkpoints and trims logs.
//! * `erasure.rs` removes from the store what hubs no longer need, however quiet they are.
//! * `cluster/` coordinates with the other gateways that share the store.
//! * `rules.rs` keeps each hub's rules in line with the configuration.
//! * `history_pages.rs` reads pages of a group's old messages.
//! * `subscriptions.rs` runs pulls, and answers queries about durable subscriptions.
//! * `backlog.rs` lists, replays and purges the messages of a subscription.
//! * `scanner.rs` reads old records for history pages, and the backlogs of subscriptions.
//! * `connect_queue.rs` lets clients wait for a busy `connect` handler.
//! * `audit.rs` runs the delivery audit.
//! * `lag.rs` measures how far the gateway is behind.
//! * `stats/` collects statistics for operators.
//!
//! Network I/O is left to `edge`, and the storage of logs to `store`.

mod audit;
mod backlog;
mod clock;
mod cluster;
mod compactor;
mod connect_queue;
mod deletions;
mod erasure;
mod erasure_requests;
mod event_handlers;
mod fatal;
mod handle;
mod history_pages;
mod hubs;
mod keyed_semaphore;
mod lag;
mod rules;
mod scanner;
mod stats;
mod streams;
mod subscription_warnings;
mod subscriptions;
mod task;
mod unavailable;
mod write_queue;

pub use audit::{DeliveryAudit, find_losses, read_backlog};
pub use backlog::{BacklogError, Purge};
pub use clock::{HubClock, clock_hint, format_time, issue_time, wall_clock};
pub use cluster::{CLOCK_SKEW_MS_WARNING, LocalNodeStatus, MembershipState, NodeReport};
pub use connect_queue::{CallOutcome, ConnectKind, ConnectQueue, ConnectTurn};
pub use erasure::ErasureError;
pub use event_handlers::{
    ConnectError, ConnectRequest, ConnectResponse, EventHandlers, NoEventHandlers,
    SpareDescriptors, account_of,
};
pub use fatal::FatalError;
pub use handle::{AttachedSocket, CommandTarget, HubHandle, ScanThrottle};
pub use history_pages::ReadHistoryError;
pub use hubs::{
    HUBS_PER_SWEEP_MAX, HubRetention, StartingHubs, TOO_MANY_HUBS_RETRY_SECONDS, descriptor_limit,
    restore,
};
pub use keyed_semaphore::{KeyedPermit, KeyedSemaphore};
pub use oncewire_core::hub::{
    Action, CommandError, CommandOutcome, ConnectedEvent, EventError, HandlerResponse,
    MEMBERSHIPS_PER_REQUEST_MAX, NewSession, UserEvent,
};
pub use rules::{ObservedRules, RulesChange, RulesDifference};
pub use scanner::ScanError;
pub use stats::{
    EndedSession, HubClusterCounts, HubCounts, ReplayProgress, Throughput, ThroughputMeter,
    USER_BYTES_SHOWN_MAX,
};
pub use subscriptions::PullError;
pub use unavailable::{GATEWAY_SET_HEADER, HubUnavailable};
pub use write_queue::{Lane, QueuedSocket, WriteQueue};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use oncewire_core::cluster::LagDetector;
use oncewire_core::hub::{CheckpointConfig, HashKey, HubConfig, Refusals, RefusedRequest};
use oncewire_core::log::{BootId, Time};
use oncewire_core::session::{MemoryBudget, OutboxLimits, Pool, is_within_group_limits};
use oncewire_protocol::wire::{GroupName, HubName};
use parking_lot::Mutex;

use crate::config::{ActiveConfig, Config, EventFailure};
pub use crate::store::Relay;
use crate::store::{BlockingPool, Store, StoreError};
use crate::telemetry::{Counters, LogThrottle};
use clock::BootClock;
use cluster::Node;
use compactor::StorageMonitor;
use erasure_requests::ErasureRequests;
use fatal::FatalErrors;
use hubs::{HubRegistry, ReplayLimit};
use scanner::{ScanCounters, Scanner};
use stats::{RecentRefusals, RecentSessionEnds, RefusedConnections};
use subscriptions::Pulls;

/// The approximate memory use of a session that has no socket, groups or messages.
const SESSION_OVERHEAD_BYTES: usize = 2048;

/// The timeout for finishing pending work when the engine is closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces `DRAIN_TIMEOUT` in a cluster. It is longer to allow for a NATS leader election.
const CLUSTER_DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The most sockets of one lane that continue to read in one round of the runtime.
const BUSY_READERS_PER_LANE_MAX: usize = 4;

/// Owns and runs all hubs of a process. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<EngineState>);

pub(crate) struct EngineState {
    /// The configuration at startup, for the settings that can't be reloaded.
    config: Arc<Config>,
    /// The configuration as last reloaded.
    current_config: ActiveConfig,
    store: Arc<dyn Store>,
    boot: BootId,
    /// This gateway's membership in its cluster. `None` on a standalone gateway.
    node: Option<Node>,
    clock: BootClock,
    /// The limit on memory that is held for clients, shared by all hubs.
    budget: Arc<MemoryBudget>,
    checkpoint_config: CheckpointConfig,
    hub_retention: HubRetention,
    hubs: Mutex<HubRegistry>,
    erasures: Arc<ErasureRequests>,
    /// Set if some hub's rules could not be brought up to date. `run_rules_task` then checks
    /// all hubs again.
    rules_need_retry: AtomicBool,
    /// The lowest capacity that the store has reported, in bytes. The size that each hub's rules allow for
    /// the retained log is capped at a fraction of it. A store reports an unlimited capacity while it can't
    /// measure it, so using the latest value instead would make the rules change back and forth.
    store_capacity_bytes: AtomicU64,
    /// Runs the scans that requests ask for.
    scanner: Scanner,
    /// Runs the scans that hubs ask for, to feed workers and to fill pages. It has its own pool, so that
    /// neither kind waits for the other.
    hub_scanner: Scanner,
    /// The bytes of the backlogs of the open hubs whose logs are persistent.
    stored_backlogs: Arc<Pool>,
    /// The same for the hubs whose logs are in memory.
    memory_backlogs: Arc<Pool>,
    pulls: Pulls,
    /// See [`Engine::yield_in_turn`].
    busy_readers: KeyedSemaphore<Lane>,
    /// Decodes the checkpoints of the hubs that start.
    restore_pool: BlockingPool,
    replay_limit: ReplayLimit,
    replay_progress: Arc<ReplayProgress>,
    /// Tracks whether the store is full.
    storage: Arc<StorageMonitor>,
    lag: Mutex<LagDetector>,
    fatal_errors: FatalErrors,
    event_handlers: Arc<dyn EventHandlers>,
    counters: Arc<Counters>,
    /// The log throttle for sessions that are evicted to free memory.
    eviction_throttle: LogThrottle,
    /// The log throttle for new hubs that fail to start.
    start_failure_throttle: LogThrottle,
    /// The log throttle for hubs that a limit on hubs refuses.
    hub_limit_throttle: LogThrottle,
    /// The log throttle for failures to set up the storage for pages.
    page_setup_throttle: LogThrottle,
    /// The sessions that ended most recently, for operators.
    recent_ends: RecentSessionEnds,
    recent_refusals: RecentRefusals,
    refused_connections: RefusedConnections,
}

/// The parts of an engine that have defaults.
pub struct EngineOptions {
    /// The application's event handlers. By default there are none.
    pub event_handlers: Arc<dyn EventHandlers>,
    /// The metric counters that the engine updates.
    pub counters: Arc<Counters>,
    /// The frequency and size of checkpoints.
    pub checkpoint_config: CheckpointConfig,
    /// The retention periods of unused hubs.
    pub hub_retention: HubRetention,
    /// The wall clock time at which the engine's clock starts. The default is now.
    pub start_time: Time,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            event_handlers: Arc::new(NoEventHandlers::default()),
            counters: Arc::default(),
            checkpoint_config: CheckpointConfig::default(),
            hub_retention: HubRetention::default(),
            start_time: wall_clock(),
        }
    }
}

impl Engine {
    /// Creates an engine without hubs. They are created on first use. `boot` identifies this run of the
    /// process.
    pub fn new(config: Arc<Config>, store: Arc<dyn Store>, boot: BootId) -> Self {
        Self::with_options(config, store, boot, EngineOptions::default())
    }

    /// Like [`Engine::new`], with custom options.
    pub fn with_options(
        config: Arc<Config>,
        store: Arc<dyn Store>,
        boot: BootId,
        options: EngineOptions,
    ) -> Self {
        let bytes_max = usize::try_from(config.message_memory_bytes_max).unwrap_or(usize::MAX);
        let budget = Arc::new(MemoryBudget::with_session_overhead(
            bytes_max,
            SESSION_OVERHEAD_BYTES,
        ));
        let storage = Arc::new(StorageMonitor::new(store.damaged_directory()));
        Self(Arc::new(EngineState {
            node: config
                .node()
                .zip(store.cluster())
                .map(|(name, cluster)| Node::new(name, cluster, boot)),
            current_config: ActiveConfig::new(Arc::clone(&config)),
            hubs: Mutex::new(HubRegistry::new(&config)),
            erasures: Arc::default(),
            pulls: Pulls::new(&config),
            replay_limit: ReplayLimit::new(config.message_memory_bytes_max),
            config,
            store,
            boot,
            clock: BootClock::start(options.start_time),
            budget,
            checkpoint_config: options.checkpoint_config,
            hub_retention: options.hub_retention,
            rules_need_retry: AtomicBool::new(false),
            store_capacity_bytes: AtomicU64::new(u64::MAX),
            scanner: Scanner::new(ScanCounters::from(&*options.counters)),
            hub_scanner: Scanner::new(ScanCounters::from(&*options.counters)),
            stored_backlogs: Pool::new(usize::MAX),
            memory_backlogs: Pool::new(usize::MAX),
            busy_readers: KeyedSemaphore::new(BUSY_READERS_PER_LANE_MAX, usize::MAX),
            restore_pool: BlockingPool::default(),
            replay_progress: Arc::default(),
            storage,
            lag: Mutex::default(),
            fatal_errors: FatalErrors::default(),
            event_handlers: options.event_handlers,
            counters: options.counters,
            eviction_throttle: LogThrottle::new("sessions evicted to free memory", ""),
            recent_ends: RecentSessionEnds::default(),
            recent_refusals: RecentRefusals::default(),
            refused_connections: RefusedConnections::default(),
            hub_limit_throttle: LogThrottle::new("refusing hubs at the hub limit", ""),
            start_failure_throttle: LogThrottle::new("hubs could not be started", ""),
            page_setup_throttle: LogThrottle::new("the storage for pages could not be set up", ""),
        }))
    }

    /// Yields to other tasks, for a socket that has more to read. Only a few sockets of a lane do so at once, and the
    /// others wait. The runtime gives each task the same share, so a user with 500 busy sockets would otherwise get 500.
    pub async fn yield_in_turn(&self, lane: Lane) {
        let _permit = self.0.busy_readers.acquire(lane).await;
        tokio::task::yield_now().await;
    }

    /// Returns the current configuration, which the whole gateway shares.
    pub fn current_config(&self) -> &ActiveConfig {
        &self.0.current_config
    }

    /// Returns the size of the largest message that a hub can store now, in bytes.
    pub fn message_bytes_max(&self, hub: &HubName) -> usize {
        self.0.store.message_bytes_max(hub)
    }

    /// Returns the way to call the other gateways, in a cluster.
    pub fn relay(&self) -> Option<Arc<dyn Relay>> {
        Some(self.0.store.cluster()?.relay())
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

    /// Reads the monotonic clock that stamps [`Self::recent_ends`] and [`Self::recent_refusals`].
    pub fn now(&self) -> Time {
        self.0.clock.now()
    }

    /// Returns the sessions that ended most recently on this gateway, grouped by reason, newest first.
    pub fn recent_ends(&self) -> Vec<EndedSession> {
        self.0.recent_ends.snapshot()
    }

    /// Returns the latest connections and requests of clients that this gateway has refused. A hub may have two lists.
    pub fn recent_refusals(&self) -> Vec<(HubName, Refusals)> {
        let mut lists = self.0.recent_refusals.snapshot();
        lists.extend(self.0.refused_connections.snapshot());
        lists
    }

    /// Adds a refused connection to [`Self::recent_refusals`], and logs it as a refused request would be.
    pub fn report_refused_connection(&self, hub: &HubName, refused: &RefusedRequest) {
        let should_log = self.current_config().get().logs_refusals;
        let recent = &self.0.recent_refusals;
        let connections = &self.0.refused_connections;
        connections.report(hub, refused, recent, should_log);
    }

    /// Returns the application's event handlers.
    pub fn event_handlers(&self) -> &Arc<dyn EventHandlers> {
        &self.0.event_handlers
    }

    /// Returns true if these groups, without duplicates, are within a session's limits on the number of
    /// groups and on the total size of their names.
    pub fn is_within_group_limit(&self, groups: &[GroupName]) -> bool {
        let groups: BTreeSet<_> = groups.iter().collect();
        is_within_group_limits(
            groups.into_iter(),
            self.0.config.limits.groups_per_session_max,
        )
    }

    /// Waits for a fatal error. The process must exit immediately when this returns.
    ///
    /// If the error is that the cluster has declared this gateway gone, the store first checks whether the
    /// cluster's log has lost its newest records (a rollback). This gateway may be the only one that saw
    /// those records, so the loss would go unnoticed once it has exited.
    pub async fn wait_for_fatal_error(&self) -> FatalError {
        let fatal = self.0.fatal_errors.wait().await;
        if let (FatalError::DeclaredGone(_), Some(node)) = (&fatal, &self.0.node) {
            node.check_for_rollback().await;
        }
        fatal
    }

    /// Finishes pending requests and, in a cluster, appends a record to each hub's log that declares this
    /// boot gone. Then closes the logs, even if those steps have timed out. Later requests are refused.
    ///
    /// # Errors
    /// Fails if a log can't be closed cleanly. The next start then recovers as it does after a crash.
    pub async fn close(&self) -> Result<(), StoreError> {
        let timeout = if self.0.node.is_some() {
            CLUSTER_DRAIN_TIMEOUT
        } else {
            DRAIN_TIMEOUT
        };
        if tokio::time::timeout(timeout, self.drain_hubs())
            .await
            .is_err()
        {
            tracing::warn!(
                "shutdown timed out before all pending records and `disconnected` events were handled"
            );
        }
        self.0.store.close().await
    }
}

/// Returns the part of a hub's configuration that the core needs.
fn hub_config(config: &Config, name: &HubName) -> HubConfig {
    let hub_config = config.hub(name.as_str());
    let saturating_u32 = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    let defaults = HubConfig::default();
    let mut response_bytes_max = defaults.response_bytes_max;
    if config.store == crate::config::Store::Nats {
        // An event handler's response may be stored in the log, so it must fit the `max_payload` of the NATS
        // servers. Only the maximum size of a message is known to fit, so limit responses to that size.
        response_bytes_max = response_bytes_max.min(config.message_bytes_max);
    }
    // No `..defaults` here: a new field must not compile until somebody has decided where its value comes from.
    HubConfig {
        outbox: OutboxLimits {
            messages_max: hub_config.outbox_messages_max,
            bytes_max: hub_config.outbox_bytes_max,
        },
        requests: config.limits.requests,
        ack_window_ids: config.limits.ack_window_ids,
        fingerprints: config.limits.fingerprints,
        session_retention_seconds: saturating_u32(hub_config.session_retention_seconds),
        sessions_max: config.sessions_max.unwrap_or(usize::MAX),
        sessions_per_user_max: config.sessions_per_user_max,
        groups_per_session_max: config.limits.groups_per_session_max,
        closes_on_event_failure: hub_config.on_event_failure == EventFailure::Close,
        response_bytes_max,
        hash_key: HashKey(rand::random()),

        // No setting changes these.
        ack_floors_per_second: defaults.ack_floors_per_second,
        retention_after_close_seconds: defaults.retention_after_close_seconds,
        held_messages_max: defaults.held_messages_max,
        is_rule_change_waiting: defaults.is_rule_change_waiting,

        // These depend on the hub's store, so `hubs/launch.rs` replaces them.
        is_log_in_memory: defaults.is_log_in_memory,
        backlogs: defaults.backlogs,
        backlogs_bytes_max: defaults.backlogs_bytes_max,
        space: defaults.space,
    }
}

#[cfg(test)]
mod tests;
