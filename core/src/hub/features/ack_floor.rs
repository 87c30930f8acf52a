//! Writes ack floors to the log, so that a restart does not redeliver the messages that clients have
//! acknowledged, except for the latest ones (R14).
//!
//! A session's ack floor is the sequence id up to which its client has acknowledged everything. No request
//! waits for it. When a record is appended for one of a session's requests, that record also carries the
//! session's floor.
//!
//! The other floors are listed in `Acked` records, of which each hub has at most one in flight. A session is
//! queued when its floor moves. A round writes the floors of all sessions that were queued at its start, in
//! several records if there are many. A failed record is not retried, because the next record supersedes it.
//!
//! Every gateway pays for every floor, so a larger hub waits longer for a round: see [`ack_floor_delay_ms`].
//! Until then, other gateways keep the acknowledged messages, and a restart would restore them. That is bounded
//! whatever the delay:
//!
//! * For each outbox: the floor of a session that has acknowledged a quarter of its outbox limit is urgent. It
//!   goes into the next record, ahead of any round.
//! * For the memory budget: once a second, the hub checks whether it can afford to wait longer.

use std::sync::Arc;

use super::hooks::Feature;
use crate::hub::base::config::HubConfig;
use crate::hub::base::ids::AppendId;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::hub::state::session::{Phase, Session};
use crate::hub::state::table::PREFETCH_OUTBOXES;
use crate::log::{AckFloor, AckRecord, Body, Offset, Record, Time};
use crate::session::{AckFloorQueue, AckFloorTracker, MemoryBudget, Urgency};

/// The maximum number of ack floors in one record.
pub const ACK_FLOORS_PER_RECORD_MAX: usize = 4096;
/// The delay before a round of ack floors in a small hub, in milliseconds.
pub const ACK_FLOOR_DELAY_MS: u64 = 1_000;
/// The same in a very large hub.
pub const ACK_FLOOR_DELAY_MS_MAX: u64 = 5_000;
/// A wait ends early once its deliveries take the free part of the memory budget, divided by this number. The rest
/// is left for their encodings, for the next second's deliveries, and for other hubs.
const FREE_MEMORY_DIVISOR: usize = 4;

const TIMER: Timer = Timer::Feature(FeatureTimer::AckFloors);

/// Returns the delay before a round of ack floors in a hub with this many sessions, in milliseconds: a second for
/// every [`HubConfig::ack_floors_per_second`] sessions, from [`ACK_FLOOR_DELAY_MS`] to [`ACK_FLOOR_DELAY_MS_MAX`].
pub fn ack_floor_delay_ms(config: &HubConfig, sessions: usize) -> u64 {
    let delay_ms = sessions as u64 * 1_000 / config.ack_floors_per_second.max(1);
    delay_ms.clamp(ACK_FLOOR_DELAY_MS, ACK_FLOOR_DELAY_MS_MAX)
}

/// Applies an `Acked` record: removes the acknowledged messages from the sessions' outboxes. Also updates
/// each session's count of expired messages for the delivery audit. The record carries that count because
/// only the session's holder sees a message expire.
pub fn apply(ctx: &mut ApplyContext, ack_floors: &[AckFloor]) {
    for batch in ack_floors.chunks(PREFETCH_OUTBOXES) {
        let offsets = batch.iter().map(|ack_floor| ack_floor.session);
        let outboxes = ctx.sessions.outboxes_by_opened_offset(offsets);
        for (ack_floor, outbox) in batch.iter().zip(outboxes) {
            let Some(outbox) = outbox else {
                continue;
            };
            let mut outbox = outbox.lock();
            outbox.acknowledge(ack_floor.sequence_id);
            outbox.on_expiry_logged(ack_floor.expired);
        }
    }
}

/// A hub's state for writing ack floors.
#[derive(Debug, Default)]
pub struct AckFloors {
    /// The sessions whose ack floor has moved and has yet to be written.
    queue: Arc<AckFloorQueue>,
    wait: Option<Wait>,
    /// True if an append has failed since the last round started. It may have carried floors, even urgent ones.
    has_append_failed: bool,
    /// The number of sessions left in the current round.
    remaining: usize,
    in_flight: Option<InFlight>,
    /// Set when the process is stopping. Ack floors are then written without delay.
    is_stopping: bool,
}

/// The wait for the next round.
#[derive(Debug)]
struct Wait {
    started_at: Time,
    /// The value of `LiveContext::delivered_bytes` at `started_at`.
    delivered_bytes: u64,
    /// The time for which the timer is set.
    checked_at: Time,
}

impl Wait {
    /// Returns true if the messages that were delivered during the wait take too much memory. This gateway frees
    /// those that its own clients acknowledge, so its use of the budget does not show what the others keep.
    fn holds_too_much(&self, ctx: &LiveContext) -> bool {
        let held_bytes = ctx.delivered_bytes - self.delivered_bytes;
        held_bytes >= (ctx.budget.free_bytes() / FREE_MEMORY_DIVISOR) as u64
    }
}

/// An `Acked` record that is being appended.
#[derive(Debug)]
struct InFlight {
    /// The record's counter: its number among this gateway's appends.
    counter: u64,
    /// The sessions that it lists, each identified by the offset of its `Opened` record.
    sessions: Vec<Offset>,
}

impl Feature for AckFloors {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self::default()
    }

    /// Makes a new reliable session's outbox add the session to the queue whenever its ack floor moves.
    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        let Change::Added(key) = *change else {
            return;
        };
        let session = &ctx.sessions[key];
        if session.identity.subprotocol.is_reliable() {
            let tracker = AckFloorTracker::new(session.opened_offset, Arc::clone(&self.queue));
            session.outbox.lock().set_ack_floor_tracker(tracker);
        }
    }

    /// Handles a record of this gateway that has been read back. If it is an `Acked` record that takes
    /// effect, counts its floors in the statistics. Continues the round if it is the `Acked` record in
    /// flight.
    fn on_resolved(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        let Body::Ack(AckRecord::Acked { ack_floors }) = &validated.record.body else {
            return;
        };
        if validated.takes_effect() {
            ctx.stats.ack_floors += ack_floors.len() as u64;
        }
        let counter = validated.record.key.append.counter;
        if self
            .in_flight
            .take_if(|in_flight| in_flight.counter == counter)
            .is_some()
        {
            self.schedule(ctx);
        }
    }
}

impl AckFloors {
    /// Starts the round if it is due, or if waiting longer is not safe. Otherwise checks again within a second.
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        let Some(wait) = &mut self.wait else {
            return;
        };
        let delay_ms = ack_floor_delay_ms(ctx.config, ctx.sessions.len());
        let due_at = wait.started_at.plus_ms(delay_ms);
        if ctx.now < due_at && !self.has_append_failed && !wait.holds_too_much(ctx) {
            wait.checked_at = due_at.min(ctx.now.plus_ms(ACK_FLOOR_DELAY_MS));
            return ctx.timers.set(wait.checked_at, TIMER);
        }
        self.start_round(ctx);
        self.schedule(ctx);
    }

    /// Handles a failed append. If it is an `Acked` record, ends the round, and queues the record's sessions for
    /// a later round. If the process is stopping, there is no later round: all unwritten floors are dropped, and
    /// the next boot redelivers the messages that they cover.
    pub fn on_append_failed(&mut self, ctx: &mut LiveContext, append: AppendId) {
        self.has_append_failed = true;
        let AppendId::AckFloors(counter) = append else {
            return;
        };
        let Some(failed) = self
            .in_flight
            .take_if(|in_flight| in_flight.counter == counter)
        else {
            return;
        };
        ctx.proposer.resolve(counter);
        self.remaining = 0;
        if self.is_stopping {
            self.queue.take(Urgency::Regular, usize::MAX);
            self.queue.take(Urgency::Urgent, usize::MAX);
            return;
        }
        for session in failed
            .sessions
            .iter()
            .filter_map(|offset| ctx.sessions.find_by_opened_offset(*offset))
        {
            session.outbox.lock().on_ack_floor_lost();
        }
        if !self.queue.is_empty() {
            self.start_wait(ctx);
        }
    }

    /// Writes all pending and future ack floors without delay. Called when the process is stopping.
    pub fn flush(&mut self, ctx: &mut LiveContext) {
        self.is_stopping = true;
        self.schedule(ctx);
    }

    /// Returns the queue of sessions whose ack floor has moved. The queue wakes the hub's driver when it
    /// stops being empty, or when a floor must be written without delay.
    pub fn queue(&self) -> &Arc<AckFloorQueue> {
        &self.queue
    }

    /// Returns true if no ack floor update is queued or in flight.
    pub fn is_flushed(&self) -> bool {
        self.in_flight.is_none() && self.queue.is_empty()
    }

    /// Appends the next record, if one is due, and starts the wait for the next round. Does nothing while a
    /// record is in flight, before this boot's start record has taken effect, or once the boot is gone.
    pub fn schedule(&mut self, ctx: &mut LiveContext) {
        while self.in_flight.is_none() && ctx.role.is_live() {
            if self.remaining == 0 {
                self.plan_round(ctx);
            }
            // Urgent floors leave half of a record to the round, so that they can't keep it from ending.
            let reserved = self.remaining.min(ACK_FLOORS_PER_RECORD_MAX / 2);
            let urgent = self
                .queue
                .take(Urgency::Urgent, ACK_FLOORS_PER_RECORD_MAX - reserved);
            let count = self.remaining.min(ACK_FLOORS_PER_RECORD_MAX - urgent.len());
            self.remaining -= count;
            let regular = self.queue.take(Urgency::Regular, count);
            if urgent.is_empty() && regular.is_empty() {
                return;
            }
            let mut ack_floors = take_ack_floors(ctx, Urgency::Urgent, &urgent);
            ack_floors.extend(take_ack_floors(ctx, Urgency::Regular, &regular));
            if !ack_floors.is_empty() {
                self.append(ctx, ack_floors);
            }
        }
    }

    /// Starts a round now if the process is stopping, or if an urgent record has room for all queued sessions.
    /// Otherwise starts the wait for one.
    fn plan_round(&mut self, ctx: &mut LiveContext) {
        let queued = self.queue.count(Urgency::Regular);
        let has_urgent = self.queue.count(Urgency::Urgent) > 0;
        if self.is_stopping || (has_urgent && queued <= ACK_FLOORS_PER_RECORD_MAX) {
            self.start_round(ctx);
        } else if queued > 0 {
            self.start_wait(ctx);
        }
    }

    /// Starts the wait for the next round, unless it has started already.
    fn start_wait(&mut self, ctx: &mut LiveContext) {
        if self.wait.is_none() {
            let checked_at = ctx.now.plus_ms(ACK_FLOOR_DELAY_MS);
            ctx.timers.set(checked_at, TIMER);
            self.wait = Some(Wait {
                started_at: ctx.now,
                delivered_bytes: ctx.delivered_bytes,
                checked_at,
            });
        }
    }

    /// Starts a round for the sessions that are queued now. Those that are queued later wait for the next one.
    fn start_round(&mut self, ctx: &mut LiveContext) {
        if let Some(wait) = self.wait.take() {
            ctx.timers.cancel(wait.checked_at, TIMER);
        }
        self.has_append_failed = false;
        self.remaining = self.queue.count(Urgency::Regular);
    }

    fn append(&mut self, ctx: &mut LiveContext, mut ack_floors: Vec<AckFloor>) {
        ack_floors.sort_unstable();
        let sessions = ack_floors
            .iter()
            .map(|ack_floor| ack_floor.session)
            .collect();
        let (key, time) = ctx.proposer.next_key(ctx.now, None);
        let record = Record {
            key,
            time,
            sequence_ack: None,
            producer: None,
            body: Body::Ack(AckRecord::Acked { ack_floors }),
            token: None,
            overtaken: Box::default(),
        };
        let counter = key.append.counter;
        self.in_flight = Some(InFlight { counter, sessions });
        ctx.append(AppendId::AckFloors(counter), vec![Arc::new(record)]);
    }
}

/// Takes the pending ack floors of the sessions that have been removed from a list.
fn take_ack_floors(ctx: &LiveContext, urgency: Urgency, offsets: &[Offset]) -> Vec<AckFloor> {
    let mut ack_floors = Vec::new();
    for offset in offsets {
        if let Some(session) = ctx.sessions.find_by_opened_offset(*offset) {
            ack_floors.extend(take_ack_floor(session, urgency));
        }
    }
    ack_floors
}

/// Takes the pending ack floor of a session that has been removed from a list. The floor then no longer
/// counts as pending. Returns `None` if no floor is pending or the session is ending.
fn take_ack_floor(session: &Session, urgency: Urgency) -> Option<AckFloor> {
    let mut outbox = session.outbox.lock();
    let sequence_id = outbox.take_queued_ack_floor(urgency)?;
    let expired = outbox.counts().expired;
    let is_ending = matches!(session.phase, Phase::Ending(_));
    (!is_ending).then_some(AckFloor {
        session: session.opened_offset,
        sequence_id,
        expired,
    })
}
