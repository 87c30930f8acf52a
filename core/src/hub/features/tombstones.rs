//! Remembers which requests an ended session has executed, so that its client can send the others again in a new session.
//!
//! ```text
//! session ends --> provisional --the last owner hands it off, is gone, or has restarted--> final
//! ```
//! A batch that is in flight when its session ends still takes effect (R4). So a provisional tombstone takes in the
//! session's late records, and no client gets it.
//!
//! The owner stops waiting for that batch, and appends a `HandedOff` record once all its older appends are resolved
//! too. That record's `AppendKey::resolved_below` makes the fold ignore whatever arrives of the batch afterwards
//! (R8).
//!
//! A client takes a missing tombstone for an unknown outcome, so dropping one is always safe. A client has a tombstone
//! dropped before it sends the unexecuted requests again, by closing the ended session once more. An older copy of its store
//! would otherwise be told to send them too.
//!
//! The first record after a tombstone's expiry drops it, so that it makes room for new ones. In an idle hub, the leader
//! appends an empty record for that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::hooks::{AppliedBatch, Feature};
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::state::context::{ApplyContext, Change, EndCause, EndedSession, LiveContext};
use crate::hub::state::table::INDEXING_STEPS;
use crate::log::{
    AwaitedHandoff, Body, BootId, ChunkCheckpoint, ClusterRecord, EndReason, Handoff,
    SessionRecord, Time, TombstoneCheckpoint, chunk_of,
};
use crate::session::{Charge, MemoryBudget, Principal};
use crate::wire::{AckId, ConnectionId, SequenceId, Tombstone, allocation_bytes};

/// The number of tombstones that each chunk keeps. All gateways must keep the same ones, so changing this number needs a
/// new record version.
pub const TOMBSTONES_PER_CHUNK_MAX: usize = 100;
/// The time for which a tombstone is kept, in seconds.
pub const TOMBSTONE_SECONDS: u64 = 7 * 24 * 60 * 60;
/// The minimum time between two records that an idle hub appends to drop expired tombstones, in milliseconds.
const EXPIRY_INTERVAL_MS: u64 = 60_000;

/// The answer to a client whose resume has been refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TombstoneLookup {
    /// The session has ended, and this is what it has executed.
    Found(Tombstone),
    /// The session's end has not been applied, or its tombstone is not final. The client must ask again (R10).
    Pending,
    /// There is no tombstone, and there will be none.
    Absent,
}

/// The tombstones of a hub.
#[derive(Debug)]
pub struct Tombstones {
    /// Each chunk's tombstones, oldest first.
    by_chunk: BTreeMap<u16, Vec<TombstoneCheckpoint>>,
    /// The chunks in `by_chunk`, ordered by the expiry of their oldest tombstone.
    expiry_queue: BTreeSet<(Time, u16)>,
    /// The deadline of the timer that checks for expired tombstones, if the timer is set.
    timer: Option<Time>,
    len: usize,
    charge: Charge,
    /// The handoffs that this boot owes. Each waits until the appends with a counter below its key are resolved.
    owed_handoffs: BTreeMap<u64, Vec<Handoff>>,
}

/// Returns true if a new session may get a tombstone. It may not while this hub's tombstones are what fills the pool
/// for hub-wide state (R9).
pub fn has_room(budget: &MemoryBudget) -> bool {
    let account = budget.account(Principal::TOMBSTONES);
    budget.hub_state().admits(account, 1)
}

impl Feature for Tombstones {
    fn new(budget: &Arc<MemoryBudget>) -> Self {
        let account = budget.account(Principal::TOMBSTONES);
        Self {
            by_chunk: BTreeMap::new(),
            expiry_queue: BTreeSet::new(),
            timer: None,
            len: 0,
            charge: budget.hub_state().charge(account, 0),
            owed_handoffs: BTreeMap::new(),
        }
    }

    fn is_idle(&self) -> bool {
        self.owed_handoffs.is_empty()
    }

    /// Stores the tombstones of the sessions that have ended.
    #[inline]
    fn apply_session_changes(&mut self, ctx: &mut ApplyContext) {
        let mut steps = 0;
        for change in ctx.changes() {
            if let Change::Ended(ended) = change
                && leaves_tombstone(ended)
            {
                self.insert(build(ctx, ended));
                steps += INDEXING_STEPS + ended.session.ack_window.entry_count();
            }
        }
        ctx.sessions.add_steps(steps);
    }

    #[inline]
    fn finish_record(&mut self, ctx: &mut ApplyContext) {
        self.drop_expired(ctx.time);
        if ctx.session.is_some() {
            return;
        }
        if let Body::Cluster(record) = &ctx.record.body {
            self.apply_cluster_record(ctx, record);
        } else if ctx.record.body.empties_hub() {
            self.change_all_chunks(ctx, Vec::clear);
        } else if let Body::Session(SessionRecord::Ended {
            connection_id,
            reason: EndReason::ClientClosed,
            ..
        }) = &ctx.record.body
        {
            self.remove(ctx, connection_id);
        } else if let Some(ack) = ctx.record.key.ack {
            self.apply_late_request(ctx, ack.ack_id);
        }
    }

    fn add_chunks(&self, chunks: &mut BTreeSet<u16>) {
        chunks.extend(self.by_chunk.keys());
    }

    fn save_chunk(&self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        checkpoint.tombstones = self.by_chunk.get(&chunk).cloned().unwrap_or_default();
    }

    fn restore_chunk(&mut self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        let restored = std::mem::take(&mut checkpoint.tombstones);
        self.change_chunk(chunk, |tombstones| *tombstones = restored);
    }

    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        if let Change::Ended(ended) = change
            && ctx.role.is_live_as(ended.session.ownership.owner)
        {
            self.queue_handoff(ended);
        }
    }

    #[inline]
    fn after_batch(&mut self, ctx: &mut LiveContext, _: AppliedBatch) {
        self.set_timer(ctx);
    }

    #[inline]
    fn after_input(&mut self, ctx: &mut LiveContext) {
        if !self.owed_handoffs.is_empty() {
            self.propose_due_handoffs(ctx);
        }
    }
}

impl Tombstones {
    /// Returns the number of tombstones, which may include some that have expired.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if a tombstone has not expired by `now`.
    pub fn outlasts(&self, now: Time) -> bool {
        let mut newest = self.by_chunk.values().filter_map(|chunk| chunk.last());
        newest.any(|tombstone| !has_expired(tombstone, now))
    }

    /// Looks up the tombstone of a session that does not exist. `last_seen` is the highest sequence id that its client
    /// has received, if it says so.
    pub fn look_up(
        &self,
        id: &ConnectionId,
        last_seen: Option<SequenceId>,
        now: Time,
    ) -> TombstoneLookup {
        let Some(tombstone) = self.find(id) else {
            return TombstoneLookup::Absent;
        };
        // The records that a rollback has lost may have executed further requests (R12).
        let shows_rollback = last_seen > Some(tombstone.last_sequence_id);
        if shows_rollback || has_expired(tombstone, now) {
            return TombstoneLookup::Absent;
        }
        if tombstone.awaited.is_some() {
            return TombstoneLookup::Pending;
        }
        TombstoneLookup::Found(tombstone.executed.to_wire())
    }

    /// Proposes an empty record if this gateway leads the hub and a tombstone has expired. Then sets the timer again.
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.timer = None;
        let first = self.expiry_queue.first();
        if ctx.role.leads(ctx.state) && first.is_some_and(|(expiry, _)| *expiry <= ctx.now) {
            super::reports::propose_unless_in_flight(ctx);
        }
        self.set_timer(ctx);
    }

    fn set_timer(&mut self, ctx: &mut LiveContext) {
        if let Some(&(expiry, _)) = self.expiry_queue.first() {
            let deadline = expiry.max(ctx.now.plus_ms(EXPIRY_INTERVAL_MS));
            let timer = Timer::Feature(FeatureTimer::Tombstones);
            ctx.timers.set_earlier(&mut self.timer, deadline, timer);
        }
    }

    /// Drops the tombstones that have expired by the fold's `time`. This is safe in a replay: if a chunk's checkpoint
    /// already includes the current record, the chunk has no such tombstones left.
    #[inline]
    fn drop_expired(&mut self, time: Time) {
        while let Some(&(expiry, chunk)) = self.expiry_queue.first()
            && expiry <= time
        {
            self.change_chunk(chunk, |tombstones| {
                tombstones.retain(|tombstone| !has_expired(tombstone, time));
            });
        }
    }

    fn find(&self, id: &ConnectionId) -> Option<&TombstoneCheckpoint> {
        let tombstones = self.by_chunk.get(&chunk_of(id))?;
        tombstones
            .iter()
            .find(|tombstone| tombstone.connection_id == *id)
    }

    fn insert(&mut self, new: TombstoneCheckpoint) {
        self.change_chunk(chunk_of(&new.connection_id), |tombstones| {
            // The order in which one record ends its sessions differs between gateways, and must not matter.
            let index = tombstones.partition_point(|other| age_order(other) < age_order(&new));
            tombstones.insert(index, new);
            if tombstones.len() > TOMBSTONES_PER_CHUNK_MAX {
                tombstones.remove(oldest_of_largest_holder(tombstones));
            }
        });
    }

    /// Drops a session's tombstone, if its chunk lacks the record that is being applied.
    fn remove(&mut self, ctx: &ApplyContext, id: &ConnectionId) {
        let chunk = chunk_of(id);
        if ctx.sessions.contains_chunk(chunk) {
            self.change_chunk(chunk, |tombstones| {
                tombstones.retain(|tombstone| tombstone.connection_id != *id);
            });
        }
    }

    /// Adds the ack id of a record that has taken effect after its session ended.
    fn apply_late_request(&mut self, ctx: &ApplyContext, ack_id: AckId) {
        if let Some(id) = ctx.record.body.connection_id() {
            self.change_one(ctx, id, |tombstone| tombstone.executed.insert(ack_id));
        }
    }

    fn apply_cluster_record(&mut self, ctx: &ApplyContext, record: &ClusterRecord) {
        match record {
            ClusterRecord::HandedOff { handoffs } => {
                for handoff in handoffs {
                    self.apply_handoff(ctx, handoff);
                }
            }
            // The log has been restored from a backup, and has a new epoch.
            ClusterRecord::Booted {
                ends_all_sessions: true,
                ..
            } => self.change_all_chunks(ctx, Vec::clear),
            ClusterRecord::Booted { .. } => self.stop_waiting_for(ctx, |_| true),
            ClusterRecord::NodeStarted(_) | ClusterRecord::NodeGone(_) => {
                if let Some(gone_boot) = ctx.gone_boot {
                    self.stop_waiting_for(ctx, |owner| owner == gone_boot);
                }
            }
            ClusterRecord::Attached { .. }
            | ClusterRecord::Resigned { .. }
            | ClusterRecord::Upgraded { .. }
            | ClusterRecord::Heartbeat(_) => {}
        }
    }

    fn apply_handoff(&mut self, ctx: &ApplyContext, handoff: &Handoff) {
        let offered = AwaitedHandoff {
            owner: ctx.record.key.append.boot,
            end_offset: handoff.attach_offset,
        };
        self.change_one(ctx, &handoff.connection_id, |tombstone| {
            tombstone.awaited.take_if(|awaited| **awaited == offered);
        });
    }

    /// Makes the tombstones final whose owners can append nothing any more.
    fn stop_waiting_for(&mut self, ctx: &ApplyContext, is_gone: impl Fn(BootId) -> bool) {
        self.change_all_chunks(ctx, |tombstones| {
            for tombstone in tombstones {
                tombstone.awaited.take_if(|awaited| is_gone(awaited.owner));
            }
        });
    }

    /// Changes a session's tombstone, if it has one and its chunk lacks the record that is being applied.
    fn change_one(
        &mut self,
        ctx: &ApplyContext,
        id: &ConnectionId,
        change: impl FnOnce(&mut TombstoneCheckpoint),
    ) {
        let chunk = chunk_of(id);
        if ctx.sessions.contains_chunk(chunk)
            && let Some(tombstones) = self.by_chunk.get(&chunk)
            && let Some(index) = tombstones.iter().position(|one| one.connection_id == *id)
        {
            self.change_chunk(chunk, |tombstones| change(&mut tombstones[index]));
        }
    }

    /// Changes each chunk that lacks the record that is being applied.
    fn change_all_chunks(
        &mut self,
        ctx: &ApplyContext,
        change: impl Fn(&mut Vec<TombstoneCheckpoint>),
    ) {
        for chunk in Vec::from_iter(self.by_chunk.keys().copied()) {
            if ctx.sessions.contains_chunk(chunk) {
                self.change_chunk(chunk, &change);
            }
        }
    }

    /// Changes a chunk's tombstones, and keeps their number, their charge and `expiry_queue` up to date.
    fn change_chunk(&mut self, chunk: u16, change: impl FnOnce(&mut Vec<TombstoneCheckpoint>)) {
        let mut tombstones = self.by_chunk.remove(&chunk).unwrap_or_default();
        let other_bytes = self.charge.amount() - memory_bytes(&tombstones);
        self.len -= tombstones.len();
        if let Some(oldest) = tombstones.first() {
            self.expiry_queue.remove(&(expiry(oldest), chunk));
        }

        change(&mut tombstones);

        self.len += tombstones.len();
        self.charge.set(other_bytes + memory_bytes(&tombstones));
        if let Some(oldest) = tombstones.first() {
            self.expiry_queue.insert((expiry(oldest), chunk));
            tombstones.shrink_to_fit();
            self.by_chunk.insert(chunk, tombstones);
        }
    }

    /// Queues the handoff of an ended session that this boot has owned, if its tombstone waits for that.
    fn queue_handoff(&mut self, ended: &EndedSession) {
        let session = &ended.session;
        let connection_id = &session.identity.connection_id;
        let tombstone = self.find(connection_id);
        let Some(awaited) = tombstone.and_then(|tombstone| tombstone.awaited.as_deref()) else {
            return;
        };
        let handoff = Handoff {
            connection_id: connection_id.clone(),
            attach_offset: awaited.end_offset,
        };
        let last_in_flight = session.requests.unresolved_records().last();
        let counter_end = last_in_flight.map_or(0, |record| record.key.append.counter + 1);
        self.owed_handoffs
            .entry(counter_end)
            .or_default()
            .push(handoff);
    }

    fn propose_due_handoffs(&mut self, ctx: &mut LiveContext) {
        let mut due = Vec::new();
        while let Some(entry) = self.owed_handoffs.first_entry()
            && *entry.key() <= ctx.proposer.resolved_below()
        {
            due.extend(entry.remove());
        }
        ctx.propose_handoffs(&due);
    }
}

fn leaves_tombstone(ended: &EndedSession) -> bool {
    // No other session can be resumed, and gateways need not agree on its sequence ids.
    let is_reliable = ended.session.identity.subprotocol.is_reliable();
    if !is_reliable || !ended.session.features.gets_tombstone {
        return false;
    }
    match ended.cause {
        EndCause::Decided {
            reason,
            may_show_rollback,
            ..
        } => !may_show_rollback && reason != EndReason::ClientClosed,
        EndCause::Closed { .. } | EndCause::TokenRevoked { .. } => true,
        // Only a new epoch ends a reliable session in this way.
        EndCause::BootGone { .. } => false,
    }
}

fn build(ctx: &ApplyContext, ended: &EndedSession) -> TombstoneCheckpoint {
    let session = &ended.session;
    let awaited = session.ownership.owner.map(|owner| AwaitedHandoff {
        owner,
        end_offset: ctx.offset,
    });
    TombstoneCheckpoint {
        connection_id: session.identity.connection_id.clone(),
        principal: session.principal().0,
        ended_at: ended.time,
        last_sequence_id: session.outbox.lock().sequence_ids().last,
        executed: session.ack_window.executed_ids(),
        awaited: awaited.map(Box::new),
    }
}

fn expiry(tombstone: &TombstoneCheckpoint) -> Time {
    tombstone.ended_at.plus_seconds(TOMBSTONE_SECONDS)
}

fn has_expired(tombstone: &TombstoneCheckpoint, now: Time) -> bool {
    expiry(tombstone) <= now
}

/// Returns the key by which a chunk's tombstones are sorted.
fn age_order(tombstone: &TombstoneCheckpoint) -> (Time, &ConnectionId) {
    (tombstone.ended_at, &tombstone.connection_id)
}

/// Returns the index of the oldest tombstone among those of the principals that have the most.
fn oldest_of_largest_holder(tombstones: &[TombstoneCheckpoint]) -> usize {
    let mut counts = BTreeMap::new();
    let mut most = 0;
    for tombstone in tombstones {
        let count = counts.entry(tombstone.principal).or_insert(0);
        *count += 1;
        most = most.max(*count);
    }
    tombstones
        .iter()
        .position(|tombstone| counts[&tombstone.principal] == most)
        .unwrap_or(0)
}

/// Returns the approximate memory of a chunk's tombstones, in bytes.
fn memory_bytes(tombstones: &[TombstoneCheckpoint]) -> usize {
    /// The reference counts that precede the text of an id.
    const ID_HEADER_BYTES: usize = 2 * size_of::<usize>();

    let mut bytes = size_of_val(tombstones);
    for tombstone in tombstones {
        bytes += allocation_bytes(ID_HEADER_BYTES + tombstone.connection_id.as_str().len());
        bytes += tombstone.executed.range_bytes();
    }
    bytes
}
