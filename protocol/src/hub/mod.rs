//! One shard of a hub: its sessions, group index, timers and fan-out.
//!
//! A shard folds its hub's whole log but keeps only its own sessions (see [`ShardId`]). It is a synchronous
//! state machine without I/O. The driver calls [`Shard::handle`] with one input, drains
//! [`Shard::poll_output`], and then calls [`Shard::wake_writers`]. While [`Shard::has_waiting`] returns true,
//! the driver passes [`Input::GoOn`] in each turn of its loop.

mod apply;
mod attaching;
mod checkpoint;
mod checkpointer;
mod choosing;
mod commands;
mod effect;
mod expiry;
mod folding;
mod handling;
mod holding;
mod holds;
mod input;
mod marks;
mod members;
mod messages;
mod nodes;
mod observing;
mod owner;
mod repeats;
mod request_pages;
mod request_window;
mod restoring;
mod rounds;
mod selecting;
mod settling;
mod shedding;
mod state;
mod stored;
mod survey;
mod tally;
#[cfg(test)]
mod tests;
mod throttling;
mod timer;

pub use checkpointer::{CheckpointBounds, Checkpointer, Step, StoragePressure};
pub use commands::{Action, Command, Done, MEMBERSHIPS_PER_REQUEST_MAX};
pub use folding::FOLD_STEPS_MAX;
pub use handling::{CallId, Connected, EventError, Handled, UNTOLD_MAX, UserEvent};
pub use holds::Holds;
pub use input::{
    AppendId, Attachment, CommandError, CommandId, Input, NewSession, OpenError, OpenId, Opening, Output,
    Resuming, SessionEnded, SessionHandle, SocketEnd,
};
pub use marks::{MARK_MS, MARKS_PER_RECORD_MAX};
pub use observing::{FoldObserver, OBSERVED_RECEIVERS_MAX, Observer};
pub use restoring::{Resolving, Restored, Restoring};
pub use selecting::Member;
pub use survey::{Portion, Presence, SURVEY_PORTION_MAX, SessionSummary};
pub use tally::{Tally, Traffic};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::task::Waker;

use indexmap::IndexMap;
use slotmap::{SlotMap, new_key_type};

use crate::log::{BootId, Offset, Proposer, Record, RequestName, Time, chunk_of};
use crate::session::{
    Closing, MemoryBudget, OutboxLimits, RateLimits, RequestBounds, Session, SessionLimits, SharedOutbox,
};
use crate::wire::{Close, ConnectionId, GroupName, UserId};
use attaching::Attaching;
use checkpoint::Covered;
use expiry::Expired;
use folding::Folding;
use handling::Untold;
use holding::Moving;
use holds::HoldCounts;
use marks::Marks;
use owner::Proposal;
use shedding::Shedding;
use state::HubState;
use timer::Timers;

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
    pub const WHOLE: Self = Self { index: 0, count: 1 };

    /// Returns the index of the shard that a session belongs to, out of `count` shards.
    pub fn of(connection_id: &ConnectionId, count: u16) -> u16 {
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
pub struct HubSettings {
    /// Limits on each session's outbox.
    pub outbox: OutboxLimits,
    /// Limits on each socket's pending requests and replies.
    pub requests: RequestBounds,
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
    settings: HubSettings,
    rates: RateLimits,
    id: ShardId,
    budget: Arc<MemoryBudget>,
    proposer: Proposer,
    /// True from when this boot's first record is applied until the boot is gone. The shard makes decisions
    /// only while it is live (R5).
    is_live: bool,
    state: HubState,
    /// The offsets that the restored chunks already cover. Set until the fold has passed them.
    covered: Option<Covered>,
    sessions: SlotMap<SessionKey, Session>,
    by_connection_id: BTreeMap<ConnectionId, SessionKey>,
    by_number: BTreeMap<Offset, SessionKey>,
    by_chunk: BTreeMap<u16, BTreeSet<SessionKey>>,
    groups: BTreeMap<GroupName, Members>,
    users: BTreeMap<UserId, BTreeSet<SessionKey>>,
    /// Application requests that are being appended, each with the duplicate commands that wait for it.
    pending_requests: BTreeMap<RequestName, Vec<CommandId>>,
    /// Unresolved records that are not part of a session's batch, by append counter.
    proposals: BTreeMap<u64, Proposal>,
    expired: Expired,
    folding: Folding,
    timers: Timers,
    marks: Marks,
    /// True if an event handler of the application subscribes to `disconnected` events.
    takes_disconnected: bool,
    untold: Untold,
    moving: Moving,
    attaching: BTreeMap<ConnectionId, Attaching>,
    hold_counts: HoldCounts,
    shedding: Shedding,
    /// Sessions whose outbox went over its limits.
    overflowed: Vec<SessionKey>,
    outputs: VecDeque<Output>,
    woken: Vec<Waker>,
    tally: Tally,
    observer: Option<Box<dyn Observer>>,
}

impl Shard {
    /// Creates an empty shard. It accepts no sockets until this boot's `Booted` record has been applied.
    pub fn new(settings: HubSettings, id: ShardId, boot: BootId, budget: Arc<MemoryBudget>) -> Self {
        Self {
            settings,
            rates: RateLimits::default(),
            id,
            budget: budget.part(),
            proposer: Proposer::new(boot, id.index),
            is_live: false,
            state: HubState::default(),
            covered: None,
            sessions: SlotMap::with_key(),
            by_connection_id: BTreeMap::new(),
            by_number: BTreeMap::new(),
            by_chunk: BTreeMap::new(),
            groups: BTreeMap::new(),
            users: BTreeMap::new(),
            pending_requests: BTreeMap::new(),
            proposals: BTreeMap::new(),
            expired: Expired::default(),
            folding: Folding::default(),
            timers: Timers::default(),
            marks: Marks::default(),
            takes_disconnected: false,
            untold: Untold::new(&budget),
            moving: Moving::default(),
            attaching: BTreeMap::new(),
            hold_counts: HoldCounts::default(),
            shedding: Shedding::default(),
            overflowed: Vec::new(),
            outputs: VecDeque::new(),
            woken: Vec::new(),
            tally: Tally::default(),
            observer: None,
        }
    }

    /// Returns the `Booted` record that starts a boot.
    ///
    /// The driver appends it once per hub, after all shards have folded the existing log and before any other
    /// input. `now` is the hub's time (see [`HubTime`](crate::log::HubTime)). If `takes_disconnected` is
    /// true, the application is notified of the sessions that the record ends.
    pub fn booted(boot: BootId, now: Time, takes_disconnected: bool) -> Record {
        Record {
            key: Proposer::first_key(boot),
            time: now,
            sequence_ack: None,
            body: crate::log::Body::Booted { takes_disconnected, ends_all: false },
        }
    }

    /// Returns the `Booted` record for a log restored from a backup. The record ends all sessions.
    pub fn booted_from_copy(boot: BootId, now: Time, takes_disconnected: bool) -> Record {
        let body = crate::log::Body::Booted { takes_disconnected, ends_all: true };
        Record { body, ..Self::booted(boot, now, takes_disconnected) }
    }

    /// Handles one input.
    ///
    /// From this boot's `Booted` record on, `now` must be the hub's time, which never decreases and is never
    /// earlier than the log's timestamps. Before that record, `now` has no effect.
    pub fn handle(&mut self, now: Time, input: Input) {
        match input {
            Input::Open(opening) => self.open(now, *opening),
            Input::Resume(resuming) => self.resume(now, resuming),
            Input::Requests { session, requests } => self.take_requests(now, session, requests),
            Input::SocketClosed { session, end } => self.socket_closed(now, session, end),
            Input::Command(command) => self.command(now, *command),
            Input::Records(records) => self.take_records(now, records),
            Input::GoOn => self.fold(now),
            Input::Called { call, answer } => self.called(now, call, answer),
            Input::Evict(connection_id) => self.evict(now, &connection_id),
            Input::Told(connection_ids) => self.told(now, connection_ids),
            Input::TakesDisconnected(takes_disconnected) => self.takes_disconnected = takes_disconnected,
            Input::Rates(rates) => self.rates = *rates,
            Input::Acknowledged => self.acknowledged(now),
            Input::Stop => self.stop(now),
            Input::Leave => self.mark_all(now),
            Input::AppendFailed { append, certainty } => self.append_failed(now, append, certainty),
            Input::Gone(boot) => self.declare_gone(now, boot),
            Input::Isolated(is_isolated) => self.set_isolated(now, is_isolated),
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
        self.timers.next()
    }

    /// Wakes the writers of all sockets that have new data. Call it after draining the outputs, so that many
    /// messages cause only one wakeup.
    pub fn wake_writers(&mut self) {
        self.woken.drain(..).for_each(Waker::wake);
    }

    /// Closes all sockets without writing to the log, because the log has lost history. The shard must not be
    /// used afterwards.
    pub fn abandon(&mut self) {
        for session in self.sessions.values() {
            let mut outbox = session.outbox.lock();
            outbox.free();
            self.woken.extend(outbox.close(Closing::Now(Close::RECOVERY_REFUSED)));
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
    pub fn applied(&self) -> Option<Offset> {
        // A partly applied record does not count.
        self.folding.effect.as_ref().map_or(self.state.applied(), |effect| effect.before)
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
    fn decides_for(&self, key: SessionKey) -> bool {
        let Some(session) = self.sessions.get(key).filter(|_| self.is_live) else { return false };
        match session.hold.holder {
            Some(_) => session.hold.is_all_of(self.proposer.boot()),
            None => self.leads(),
        }
    }

    /// Returns the number of sessions, including detached ones.
    pub fn sessions(&self) -> usize {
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
            && self.untold() == 0
            && self.proposals.is_empty()
            && !self.has_waiting()
    }
}
