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
use crate::log::{Body, Offset, Record, SequenceMark, Time};
use crate::session::{Phase, Unmarked};

/// The maximum number of ack floors in one record.
pub const MARKS_PER_RECORD_MAX: usize = 4096;
/// The delay before a sequence ack is written to the log, in milliseconds.
pub const MARK_MS: u64 = 1_000;

/// A shard's state for writing ack floors.
#[derive(Debug, Default)]
pub(super) struct Marks {
    pub(super) unmarked: Arc<Unmarked>,
    /// The time at which the next round of ack floors is due.
    due: Option<Time>,
    /// The number of sessions left in the current round.
    left: usize,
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
        self.marks.unmarked.poll_news(context)
    }

    /// Returns true if no ack floor update is queued or in flight.
    pub fn is_marked(&self) -> bool {
        self.marks.in_flight.is_none() && self.marks.unmarked.is_empty()
    }

    pub(super) fn acknowledged(&mut self, now: Time) {
        if self.marks.in_flight.is_none() {
            self.mark_or_wait(now);
        }
    }

    /// Writes all pending and future ack floors without delay. Called when the process is stopping.
    pub(super) fn mark_all(&mut self, now: Time) {
        self.marks.is_stopping = true;
        self.acknowledged(now);
    }

    pub(super) fn marks_due(&mut self, now: Time) {
        self.marks.due = None;
        if self.marks.in_flight.is_none() {
            self.begin_marks(now);
        }
    }

    fn mark_or_wait(&mut self, now: Time) {
        let Marks { unmarked, due, is_stopping, .. } = &self.marks;
        if unmarked.is_empty() || !self.is_live {
            return;
        }
        if *is_stopping || unmarked.is_urgent() {
            if let Some(at) = self.marks.due.take() {
                self.timers.cancel(at, Timer::Marks);
            }
            self.begin_marks(now);
        } else if due.is_none() {
            self.wait_for_marks(now);
        }
    }

    fn wait_for_marks(&mut self, now: Time) {
        let at = now.plus_ms(MARK_MS);
        self.marks.due = Some(at);
        self.timers.set(at, Timer::Marks);
    }

    fn begin_marks(&mut self, now: Time) {
        self.marks.left = self.marks.unmarked.len();
        self.append_marks(now);
    }

    /// Appends the next record of this round. Sessions queued since the round started wait for the next
    /// round.
    fn append_marks(&mut self, now: Time) {
        while self.marks.left > 0 {
            let sessions = self.marks.unmarked.take(self.marks.left.min(MARKS_PER_RECORD_MAX));
            self.marks.left = if sessions.is_empty() { 0 } else { self.marks.left - sessions.len() };
            let mut marks: Vec<_> = sessions.iter().filter_map(|session| self.mark_of(*session)).collect();
            if marks.is_empty() {
                continue;
            }
            marks.sort_unstable();
            let sessions = marks.iter().map(|mark| mark.session).collect();
            let (key, time) = self.proposer.next(now, None);
            let counter = key.boot.counter;
            let record = Record { key, time, sequence_ack: None, body: Body::Acked { marks } };
            self.marks.in_flight = Some(InFlight { counter, sessions });
            let append = AppendId::Marks(counter);
            self.outputs.push_back(Output::Append { append, records: vec![Arc::new(record)] });
            return;
        }
        self.mark_or_wait(now);
    }

    /// Returns the ack floor of a session taken from the queue, or `None` if the session is ending.
    fn mark_of(&self, session: Offset) -> Option<SequenceMark> {
        let session_key = *self.by_number.get(&session)?;
        let found = self.sessions.get(session_key)?;
        let sequence_id = found.outbox.lock().take_listed_mark()?;
        let is_ending = matches!(found.phase, Phase::Ending(_));
        (!is_ending).then_some(SequenceMark { session, sequence_id })
    }

    /// Continues after the ack floor record with this counter was read back. Returns false if the counter
    /// belongs to another record.
    pub(super) fn marks_settled(&mut self, now: Time, counter: u64) -> bool {
        if self.marks.in_flight.take_if(|marks| marks.counter == counter).is_none() {
            return false;
        }
        if self.marks.left > 0 {
            self.append_marks(now)
        } else {
            self.mark_or_wait(now)
        }
        true
    }

    /// Queues the floors of a failed append for a later record. If the process is stopping, they are dropped,
    /// and the next boot redelivers the messages.
    pub(super) fn marks_failed(&mut self, now: Time, counter: u64) {
        let Some(failed) = self.marks.in_flight.take_if(|marks| marks.counter == counter) else { return };
        self.proposer.settle(counter);
        self.marks.left = 0;
        if self.marks.is_stopping {
            self.marks.unmarked.take(usize::MAX);
            return;
        }
        for session in failed.sessions {
            if let Some(session) = self.by_number.get(&session).and_then(|key| self.sessions.get(*key)) {
                session.outbox.lock().mark_lost();
            }
        }
        if self.marks.due.is_none() && !self.marks.unmarked.is_empty() {
            self.wait_for_marks(now);
        }
    }

    pub(super) fn apply_acked(&mut self, offset: Offset, marks: &[SequenceMark]) {
        for SequenceMark { session, sequence_id } in marks {
            let Some(&key) = self.by_number.get(session) else { continue };
            if !self.is_covered(key, offset) {
                self.sessions[key].outbox.lock().acknowledge(*sequence_id);
            }
        }
    }
}
