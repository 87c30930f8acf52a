//! Writes ack floors to the log, so that a restart does not redeliver acknowledged messages (R14).
//!
//! A session's ack floor (a "mark" in identifiers) is the sequence id up to which its client has acknowledged
//! everything. Once a second, one record lists the floors that have moved. The record is written immediately
//! if a session has acknowledged a large part of its outbox limit. No request waits for it. A session that
//! appends a record anyway carries its floor in that record.
//!
//! Only one such record is in flight at a time. Many sessions are split over several records, with other work
//! in between. A failed record is not retried, because the next record supersedes it.

use std::sync::Arc;
use std::task::{Context, Poll};

use super::timer::Timer;
use super::{AppendId, Output, Shard};
use crate::log::{AckFloor, Body, Offset, Record, Time};
use crate::session::{AckFloorQueue, Phase};

/// The maximum number of ack floors in one record.
pub const ACK_FLOORS_PER_RECORD_MAX: usize = 4096;
/// The delay before a sequence ack is written to the log, in milliseconds.
pub const ACK_FLOOR_DELAY_MS: u64 = 1_000;

/// A shard's state for writing ack floors.
#[derive(Debug, Default)]
pub(super) struct AckFloors {
    pub(super) queue: Arc<AckFloorQueue>,
    /// The time at which the next round of ack floors is due.
    deadline: Option<Time>,
    /// The number of sessions left in the current round.
    remaining: usize,
    in_flight: Option<InFlight>,
    /// Set when the process is stopping. Ack floors are then written without delay.
    is_stopping: bool,
}

#[derive(Debug)]
struct InFlight {
    counter: u64,
    sessions: Vec<Offset>,
}

impl Shard {
    /// Completes when the driver must pass [`Input::Acknowledged`](super::Input::Acknowledged): clients have
    /// acknowledged messages, or this shard must measure or evict its sessions to free memory.
    pub fn poll_acknowledged(&self, context: &mut Context<'_>) -> Poll<()> {
        self.ack_floors.queue.poll_notified(context)
    }

    /// Returns true if no ack floor update is queued or in flight.
    pub fn are_ack_floors_flushed(&self) -> bool {
        self.ack_floors.in_flight.is_none() && self.ack_floors.queue.is_empty()
    }

    pub(super) fn on_acknowledged(&mut self, now: Time) {
        if self.ack_floors.in_flight.is_none() {
            self.schedule_ack_floors(now);
        }
    }

    /// Writes all pending and future ack floors without delay. Called when the process is stopping.
    pub(super) fn flush_ack_floors(&mut self, now: Time) {
        self.ack_floors.is_stopping = true;
        self.on_acknowledged(now);
    }

    pub(super) fn on_ack_floor_timer(&mut self, now: Time) {
        self.ack_floors.deadline = None;
        if self.ack_floors.in_flight.is_none() {
            self.start_ack_floor_round(now);
        }
    }

    fn schedule_ack_floors(&mut self, now: Time) {
        let AckFloors { queue, deadline, is_stopping, .. } = &self.ack_floors;
        if queue.is_empty() || !self.is_live {
            return;
        }
        if *is_stopping || queue.is_urgent() {
            if let Some(next_deadline) = self.ack_floors.deadline.take() {
                self.timers.cancel(next_deadline, Timer::AckFloors);
            }
            self.start_ack_floor_round(now);
        } else if deadline.is_none() {
            self.set_ack_floor_timer(now);
        }
    }

    fn set_ack_floor_timer(&mut self, now: Time) {
        let next_deadline = now.plus_ms(ACK_FLOOR_DELAY_MS);
        self.ack_floors.deadline = Some(next_deadline);
        self.timers.set(next_deadline, Timer::AckFloors);
    }

    fn start_ack_floor_round(&mut self, now: Time) {
        self.ack_floors.remaining = self.ack_floors.queue.len();
        self.append_ack_floors(now);
    }

    /// Appends the next record of this round. Sessions queued since the round started wait for the next
    /// round.
    fn append_ack_floors(&mut self, now: Time) {
        while self.ack_floors.remaining > 0 {
            let sessions =
                self.ack_floors.queue.take(self.ack_floors.remaining.min(ACK_FLOORS_PER_RECORD_MAX));
            self.ack_floors.remaining =
                if sessions.is_empty() { 0 } else { self.ack_floors.remaining - sessions.len() };
            let mut ack_floors: Vec<_> =
                sessions.iter().filter_map(|session| self.ack_floor_of(*session)).collect();
            if ack_floors.is_empty() {
                continue;
            }
            ack_floors.sort_unstable();
            let sessions = ack_floors.iter().map(|ack_floor| ack_floor.session).collect();
            let (key, time) = self.proposer.next_key(now, None);
            let counter = key.append.counter;
            let record = Record { key, time, sequence_ack: None, body: Body::Acked { ack_floors } };
            self.ack_floors.in_flight = Some(InFlight { counter, sessions });
            let append = AppendId::AckFloors(counter);
            self.outputs.push_back(Output::Append { append, records: vec![Arc::new(record)] });
            return;
        }
        self.schedule_ack_floors(now);
    }

    /// Returns the ack floor of a session taken from the queue, or `None` if the session is ending.
    fn ack_floor_of(&self, session: Offset) -> Option<AckFloor> {
        let session_key = *self.by_number.get(&session)?;
        let entry = self.sessions.get(session_key)?;
        let sequence_id = entry.outbox.lock().take_queued_ack_floor()?;
        let is_ending = matches!(entry.phase, Phase::Ending(_));
        (!is_ending).then_some(AckFloor { session, sequence_id })
    }

    /// Continues after the ack floor record with this counter was read back. Returns false if the counter
    /// belongs to another record.
    pub(super) fn on_ack_floors_resolved(&mut self, now: Time, counter: u64) -> bool {
        if self.ack_floors.in_flight.take_if(|in_flight| in_flight.counter == counter).is_none() {
            return false;
        }
        if self.ack_floors.remaining > 0 {
            self.append_ack_floors(now)
        } else {
            self.schedule_ack_floors(now)
        }
        true
    }

    /// Queues the floors of a failed append for a later record. If the process is stopping, they are dropped,
    /// and the next boot redelivers the messages.
    pub(super) fn on_ack_floors_failed(&mut self, now: Time, counter: u64) {
        let Some(failed) = self.ack_floors.in_flight.take_if(|in_flight| in_flight.counter == counter) else {
            return;
        };
        self.proposer.resolve(counter);
        self.ack_floors.remaining = 0;
        if self.ack_floors.is_stopping {
            self.ack_floors.queue.take(usize::MAX);
            return;
        }
        for session in failed.sessions {
            if let Some(session) = self.by_number.get(&session).and_then(|key| self.sessions.get(*key)) {
                session.outbox.lock().on_ack_floor_lost();
            }
        }
        if self.ack_floors.deadline.is_none() && !self.ack_floors.queue.is_empty() {
            self.set_ack_floor_timer(now);
        }
    }

    pub(super) fn apply_acked(&mut self, offset: Offset, ack_floors: &[AckFloor]) {
        for AckFloor { session, sequence_id } in ack_floors {
            let Some(&key) = self.by_number.get(session) else { continue };
            if !self.is_covered(key, offset) {
                self.sessions[key].outbox.lock().acknowledge(*sequence_id);
            }
        }
    }
}
