//! One shard of a hub: its sessions, group index, timers and fan-out.
//!
//! A shard folds its hub's whole log but keeps only its own sessions (see [`ShardId`]). It is a synchronous
//! state machine without I/O. The driver calls [`Shard::handle`] with one input, drains
//! [`Shard::poll_output`], and then calls [`Shard::wake_writers`]. While [`Shard::has_pending_records`] returns true,
//! the driver passes [`Input::Continue`] in each turn of its loop.

mod ack_floor;
mod append_dedup;
mod apply;
mod bulk;
mod checkpoint;
mod checkpointer;
mod commands;
mod counts;
mod eviction;
mod expiry;
mod handoff;
mod input;
mod inventory;
mod lifecycle;
mod list;
mod messages;
mod nodes;
mod proposals;
mod query;
mod rate_limit;
mod recipients;
mod request_pages;
mod request_window;
mod restore;
mod resume;
mod rounds;
mod scheduler;
mod state;
mod stats;
mod table;
#[cfg(test)]
mod tests;
mod timer;
mod trace;
mod webhooks;

pub use ack_floor::{ACK_FLOOR_DELAY_MS, ACK_FLOORS_PER_RECORD_MAX};
pub use checkpointer::{CheckpointConfig, CheckpointStep, Checkpointer, StoragePressure};
pub use commands::{Action, Command, CommandOutcome, MEMBERSHIPS_PER_REQUEST_MAX};
pub use counts::HolderCounts;
pub use input::{
    AppendId, Attachment, CommandError, CommandId, Input, NewSession, OpenError, OpenId, OpenRequest, Output,
    ResumeRequest, SessionEnded, SessionHandle, SocketEnd,
};
pub use list::{ClientState, LIST_PAGE_MAX, Page, SessionSummary};
pub use query::Member;
pub use restore::{CheckpointLoader, MessageResolver, RestoredHub};
pub use scheduler::FOLD_STEPS_MAX;
pub use stats::{Stats, Traffic};
pub use trace::{FoldObserver, OBSERVED_RECEIVERS_MAX, Observer};
pub use webhooks::{
    CallId, ConnectedEvent, EventError, HandlerResponse, PENDING_NOTIFICATIONS_MAX, UserEvent,
};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::task::Waker;

use indexmap::IndexMap;
use slotmap::{SlotMap, new_key_type};

use crate::log::{BootId, Offset, Proposer, Record, RequestDigest, Time, chunk_of};
use crate::session::{
    CloseRequest, MemoryBudget, OutboxLimits, RateLimits, RequestLimits, Session, SessionLimits, SharedOutbox,
};
use crate::wire::{Close, ConnectionId, GroupName, UserId};
use ack_floor::AckFloors;
use checkpoint::Coverage;
use counts::OwnershipTracker;
use eviction::Eviction;
use expiry::ExpiryQueue;
use handoff::Handoff;
use lifecycle::Proposal;
use resume::PendingAttachment;
use scheduler::Scheduler;
use state::HubState;
use timer::Timers;
use webhooks::Notifications;

new_key_type! {
    /// A generational key for a session in its shard. A stale key never matches a later session.
    pub struct SessionKey;
}

/// Identifies a shard of a hub. Sessions are hashed into chunks, and each chunk belongs to one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardId {
    /// The shard's index, starting at 0.
    pub index: u16,
    /// The number of shards in the hub, at least 1.
    pub count: u16,
}

impl ShardId {
    /// The only shard of an unsharded hub.
    pub const UNSHARDED: Self = Self { index: 0, count: 1 };

    /// Returns the index of the shard that a session belongs to, out of `count` shards.
    pub fn index_for(connection_id: &ConnectionId, count: u16) -> u16 {
        chunk_of(connection_id) % count.max(1)
    }

    /// Returns true if the sessions of `chunk` belong to this shard.
    pub fn owns_chunk(self, chunk: u16) -> bool {
        chunk % self.count.max(1) == self.index
    }

    fn owns(self, connection_id: &ConnectionId) -> bool {
        self.owns_chunk(chunk_of(connection_id))
    }
}

/// A hub's settings. Those that the fold depends on are copied into each session's `Opened` record.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// Limits on each session's outbox.
    pub outbox: OutboxLimits,
    /// Limits on each socket's pending requests and replies.
    pub requests: RequestLimits,
    /// The number of executed ack ids that a new session remembers.
    pub ack_window_ids: u32,
    /// The time that a new session waits for its client while detached, in seconds.
    pub session_retention_seconds: u32,
    /// Limits on the number of sessions.
    pub sessions: SessionLimits,
    /// The maximum number of groups that a session may be in.
    pub groups_per_session_max: usize,
    /// If true, a session ends when one of its user events fails. A raw client's session always does.
    pub closes_on_event_failure: bool,
}

/// A group's members in fan-out order. Each entry has the outbox, so fan-out needs no session lookup.
type Members = IndexMap<SessionKey, SharedOutbox, BuildHasherDefault<DefaultHasher>>;

/// The state machine for one shard of a hub. Applies records to its sessions and proposes new records.
#[derive(Debug)]
pub struct Shard {
    settings: ShardConfig,
    rate_limits: RateLimits,
    id: ShardId,
    budget: Arc<MemoryBudget>,
    proposer: Proposer,
    /// True from when this boot's first record is applied until the boot is gone. The shard makes decisions
    /// only while it is live (R5).
    is_live: bool,
    state: HubState,
    /// The offsets that the restored chunks already cover. Set until the fold has passed them.
    coverage: Option<Coverage>,
    sessions: SlotMap<SessionKey, Session>,
    by_connection_id: BTreeMap<ConnectionId, SessionKey>,
    by_number: BTreeMap<Offset, SessionKey>,
    by_chunk: BTreeMap<u16, BTreeSet<SessionKey>>,
    groups: BTreeMap<GroupName, Members>,
    users: BTreeMap<UserId, BTreeSet<SessionKey>>,
    /// Application requests that are being appended, each with the duplicate commands that wait for it.
    pending_requests: BTreeMap<RequestDigest, Vec<CommandId>>,
    /// Unresolved records that are not part of a session's batch, by append counter.
    proposals: BTreeMap<u64, Proposal>,
    expiry_queue: ExpiryQueue,
    scheduler: Scheduler,
    timers: Timers,
    ack_floors: AckFloors,
    /// True if an event handler of the application subscribes to `disconnected` events.
    notify_disconnected: bool,
    notifications: Notifications,
    handoff: Handoff,
    pending_attachments: BTreeMap<ConnectionId, PendingAttachment>,
    ownership_tracker: OwnershipTracker,
    eviction: Eviction,
    /// Sessions whose outbox went over its limits.
    overflowed: Vec<SessionKey>,
    outputs: VecDeque<Output>,
    wakers: Vec<Waker>,
    stats: Stats,
    observer: Option<Box<dyn Observer>>,
}

impl Shard {
    /// Creates an empty shard. It accepts no sockets until this boot's `Booted` record has been applied.
    pub fn new(settings: ShardConfig, id: ShardId, boot: BootId, budget: Arc<MemoryBudget>) -> Self {
        Self {
            settings,
            rate_limits: RateLimits::default(),
            id,
            budget: budget.for_shard(),
            proposer: Proposer::new(boot, id.index),
            is_live: false,
            state: HubState::default(),
            coverage: None,
            sessions: SlotMap::with_key(),
            by_connection_id: BTreeMap::new(),
            by_number: BTreeMap::new(),
            by_chunk: BTreeMap::new(),
            groups: BTreeMap::new(),
            users: BTreeMap::new(),
            pending_requests: BTreeMap::new(),
            proposals: BTreeMap::new(),
            expiry_queue: ExpiryQueue::default(),
            scheduler: Scheduler::default(),
            timers: Timers::default(),
            ack_floors: AckFloors::default(),
            notify_disconnected: false,
            notifications: Notifications::new(&budget),
            handoff: Handoff::default(),
            pending_attachments: BTreeMap::new(),
            ownership_tracker: OwnershipTracker::default(),
            eviction: Eviction::default(),
            overflowed: Vec::new(),
            outputs: VecDeque::new(),
            wakers: Vec::new(),
            stats: Stats::default(),
            observer: None,
        }
    }

    /// Returns the `Booted` record that starts a boot.
    ///
    /// The driver appends it once per hub, after all shards have folded the existing log and before any other
    /// input. `now` is the hub's time (see [`HubTime`](crate::log::HubTime)). If `notify_disconnected` is
    /// true, the application is notified of the sessions that the record ends.
    pub fn booted_record(boot: BootId, now: Time, notify_disconnected: bool) -> Record {
        Record {
            key: Proposer::first_key(boot),
            time: now,
            sequence_ack: None,
            body: crate::log::Body::Booted { notify_disconnected, ends_all_sessions: false },
        }
    }

    /// Returns the `Booted` record for a log restored from a backup. The record ends all sessions.
    pub fn booted_from_backup_record(boot: BootId, now: Time, notify_disconnected: bool) -> Record {
        let body = crate::log::Body::Booted { notify_disconnected, ends_all_sessions: true };
        Record { body, ..Self::booted_record(boot, now, notify_disconnected) }
    }

    /// Handles one input.
    ///
    /// From this boot's `Booted` record on, `now` must be the hub's time, which never decreases and is never
    /// earlier than the log's timestamps. Before that record, `now` has no effect.
    pub fn handle(&mut self, now: Time, input: Input) {
        match input {
            Input::Open(open_request) => self.open(now, *open_request),
            Input::Resume(resume_request) => self.resume(now, resume_request),
            Input::Requests { session, requests } => self.handle_requests(now, session, requests),
            Input::SocketClosed { session, end } => self.on_socket_closed(now, session, end),
            Input::Command(command) => self.command(now, *command),
            Input::Records(records) => self.handle_records(now, records),
            Input::Continue => self.fold(now),
            Input::CallDone { call, response } => self.on_call_done(now, call, response),
            Input::Evict(connection_id) => self.evict(now, &connection_id),
            Input::Notified(connection_ids) => self.propose_notified(now, connection_ids),
            Input::SetNotifyDisconnected(notify_disconnected) => {
                self.notify_disconnected = notify_disconnected
            }
            Input::SetRateLimits(rate_limits) => self.rate_limits = *rate_limits,
            Input::Acknowledged => self.on_acknowledged(now),
            Input::EndAllSessions => self.end_all_sessions(now),
            Input::FlushAckFloors => self.flush_ack_floors(now),
            Input::AppendFailed { append, certainty } => self.on_append_failed(now, append, certainty),
            Input::DeclareGone(boot) => self.declare_gone(now, boot),
            Input::SetIsolated(is_isolated) => self.set_isolated(now, is_isolated),
            Input::Timeout => self.fire_timers(now),
        }
        self.serve_eviction_round(now);
        self.propose_releases(now);
    }

    /// Returns the next action for the driver, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the time at which [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.timers.next_deadline()
    }

    /// Wakes the writers of all sockets that have new data. Call it after draining the outputs, so that many
    /// messages cause only one wakeup.
    pub fn wake_writers(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }

    /// Closes all sockets without writing to the log, because the log has lost history. The shard must not be
    /// used afterwards.
    pub fn abandon(&mut self) {
        for session in self.sessions.values() {
            let mut outbox = session.outbox.lock();
            outbox.free();
            self.wakers.extend(outbox.close(CloseRequest::Now(Close::RECOVERY_REFUSED)));
        }
        self.wake_writers();
    }

    /// Returns this shard's id.
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Returns true if the shard accepts sockets.
    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Returns the offset of the last fully applied record.
    pub fn applied_offset(&self) -> Option<Offset> {
        // A partly applied record does not count.
        self.scheduler.bulk.as_ref().map_or(self.state.applied(), |effect| effect.previous_offset)
    }

    /// Returns the latest timestamp of the records applied so far.
    pub fn time(&self) -> Time {
        self.state.time()
    }

    /// Returns the approximate bytes of the records applied since the shard was created or restored.
    pub fn applied_bytes(&self) -> u64 {
        self.state.applied_bytes()
    }

    /// Returns true if this boot makes the decisions for a session (R5): it is both holder and owner, or the
    /// session has no holder and this boot is the leader.
    fn is_responsible_for(&self, key: SessionKey) -> bool {
        let Some(session) = self.sessions.get(key).filter(|_| self.is_live) else { return false };
        match session.ownership.holder {
            Some(_) => session.ownership.is_held_and_owned_by(self.proposer.boot()),
            None => self.is_leader(),
        }
    }

    /// Returns the number of sessions, including detached ones.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns a session's user id, or `None` if the session has no user or does not exist.
    pub fn user_of(&self, session: SessionHandle) -> Option<UserId> {
        self.sessions.get(session.key)?.identity.user_id.clone()
    }

    /// Returns true if the shard is live and has no sessions and no pending work. An idle shard may be closed
    /// and later restored from its log.
    pub fn is_idle(&self) -> bool {
        self.is_live
            && self.sessions.is_empty()
            && self.pending_notifications() == 0
            && self.proposals.is_empty()
            && !self.has_pending_records()
    }
}
