//! Writes ack floors to the log, so that a restart does not redeliver the messages that clients have
//! acknowledged, except for the latest ones (R14).
//!
//! A session's ack floor is the sequence id up to which its client has acknowledged everything. Once a
//! second, one record lists the floors that have moved. The record is written immediately if a session has
//! acknowledged a quarter of its outbox limit. No request waits for it. When a record is appended for one of
//! a session's requests, that record also carries the session's floor.
//!
//! The floors are listed in `Acked` records, of which each hub has at most one in flight. A session is
//! queued when its floor moves. A round writes the floors of all sessions that were queued at its start, in
//! several records if there are many. A failed record is not retried, because the next record supersedes it.

use std::sync::Arc;

use super::hooks::Feature;
use crate::hub::base::ids::AppendId;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::hub::state::session::{Phase, Session};
use crate::log::{AckFloor, AckRecord, Body, Offset, Record, Time};
use crate::session::{AckFloorQueue, AckFloorTracker, MemoryBudget};

/// The maximum number of ack floors in one record.
pub const ACK_FLOORS_PER_RECORD_MAX: usize = 4096;
/// The delay before a round of ack floors starts, in milliseconds, unless a session has acknowledged a
/// quarter of its outbox limit or the process is stopping.
pub const ACK_FLOOR_DELAY_MS: u64 = 1_000;

const TIMER: Timer = Timer::Feature(FeatureTimer::AckFloors);

/// Applies an `Acked` record: removes the acknowledged messages from the sessions' outboxes. Also updates
/// each session's count of expired messages for the delivery audit. The record carries that count because
/// only the session's holder sees a message expire.
pub fn apply(ctx: &mut ApplyContext, ack_floors: &[AckFloor]) {
    for ack_floor in ack_floors {
        if let Some(session) = ctx.sessions.find_by_opened_offset(ack_floor.session) {
            let mut outbox = session.outbox.lock();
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
    /// The time at which the next round of ack floors is due.
    deadline: Option<Time>,
    /// The number of sessions left in the current round.
    remaining: usize,
    in_flight: Option<InFlight>,
    /// Set when the process is stopping. Ack floors are then written without delay.
    is_stopping: bool,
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
            self.continue_round(ctx);
        }
    }
}

impl AckFloors {
    /// Starts the round that is due, unless a record is in flight.
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.deadline = None;
        if self.in_flight.is_none() {
            self.start_round(ctx);
        }
    }

    /// Handles the failed append of an `Acked` record. Ends the round, and queues the record's sessions for a later round. If the process is
    /// stopping, there is no later round: all unwritten floors are dropped, and the next boot redelivers the
    /// messages that they cover.
    pub fn on_append_failed(&mut self, ctx: &mut LiveContext, append: AppendId) {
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
            self.queue.take(usize::MAX);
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
            self.set_timer(ctx);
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

    /// Starts a round for the queued sessions: now if one of them has acknowledged a quarter of its outbox
    /// limit or the process is stopping, and otherwise after `ACK_FLOOR_DELAY_MS`. Does nothing while a
    /// record is in flight, before this boot's start record has taken effect, or once the boot is gone.
    pub fn schedule(&mut self, ctx: &mut LiveContext) {
        if self.in_flight.is_some() || self.queue.is_empty() || !ctx.role.is_live() {
            return;
        }
        if !self.is_stopping && !self.queue.is_urgent() {
            return self.set_timer(ctx);
        }
        if let Some(deadline) = self.deadline.take() {
            ctx.timers.cancel(deadline, TIMER);
        }
        self.start_round(ctx);
    }

    /// Sets the timer for the next round, unless it is already set.
    fn set_timer(&mut self, ctx: &mut LiveContext) {
        if self.deadline.is_none() {
            ctx.timers.set(
                *self.deadline.insert(ctx.now.plus_ms(ACK_FLOOR_DELAY_MS)),
                TIMER,
            );
        }
    }

    fn start_round(&mut self, ctx: &mut LiveContext) {
        self.remaining = self.queue.len();
        self.continue_round(ctx);
    }

    /// Appends the next record of this round, or else schedules the next round. Sessions queued since the
    /// round started wait for the next one.
    fn continue_round(&mut self, ctx: &mut LiveContext) {
        while self.remaining > 0 {
            let offsets = self
                .queue
                .take(self.remaining.min(ACK_FLOORS_PER_RECORD_MAX));
            self.remaining = if offsets.is_empty() {
                0
            } else {
                self.remaining - offsets.len()
            };
            let sessions = offsets
                .iter()
                .filter_map(|offset| ctx.sessions.find_by_opened_offset(*offset));
            let mut ack_floors: Vec<_> = sessions.filter_map(take_ack_floor).collect();
            if ack_floors.is_empty() {
                continue;
            }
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
            };
            self.in_flight = Some(InFlight {
                counter: key.append.counter,
                sessions,
            });
            return ctx.append(
                AppendId::AckFloors(key.append.counter),
                vec![Arc::new(record)],
            );
        }
        self.schedule(ctx);
    }
}

/// Takes the pending ack floor of a session that has been removed from the queue. The floor then no longer
/// counts as pending. Returns `None` if no floor is pending or the session is ending.
fn take_ack_floor(session: &Session) -> Option<AckFloor> {
    let mut outbox = session.outbox.lock();
    let sequence_id = outbox.take_queued_ack_floor()?;
    let expired = outbox.counts().expired;
    let is_ending = matches!(session.phase, Phase::Ending(_));
    (!is_ending).then_some(AckFloor {
        session: session.opened_offset,
        sequence_id,
        expired,
    })
}
