//! Detects duplicate messages by sequence id, and schedules sequence acks.

use super::ClientTime;
use super::settings::QUICK_ACK_JUMP;
use crate::wire::SequenceId;

/// The classification of an incoming message by its sequence id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SequenceCheck {
    /// True unless the message is a duplicate.
    pub(super) is_new: bool,
    /// True if the id exceeds the largest earlier one by more than `QUICK_ACK_JUMP`. The gateway makes such a
    /// jump to ask for an immediate ack (R2).
    pub(super) is_jump: bool,
}

/// The sequence state of one session. It survives reconnects.
#[derive(Debug, Default)]
pub(super) struct SequenceTracker {
    /// The largest id received. A message with this id or a lower one is a duplicate.
    largest: SequenceId,
    /// The id that the next sequence ack carries.
    acknowledged: SequenceId,
    /// The time at which the next sequence ack is due, or `None` if none is scheduled.
    ack_deadline: Option<ClientTime>,
}

impl SequenceTracker {
    /// Creates the state of a session whose messages up to `acknowledged` have been received and processed.
    pub(super) fn after(acknowledged: SequenceId) -> Self {
        Self {
            largest: acknowledged,
            acknowledged,
            ack_deadline: None,
        }
    }

    /// Returns the largest id seen, or 0 before the first.
    pub(super) fn largest(&self) -> SequenceId {
        self.largest
    }

    /// Records a message's sequence id, and returns whether the id is new and whether it is a jump.
    pub(super) fn record(&mut self, id: SequenceId) -> SequenceCheck {
        let is_new = id > self.largest;
        let is_jump = is_new && id - self.largest > QUICK_ACK_JUMP;
        self.largest = self.largest.max(id);
        SequenceCheck { is_new, is_jump }
    }

    /// Returns true if an ack that covers `id` was sent or is scheduled.
    pub(super) fn is_acknowledged(&self, id: SequenceId) -> bool {
        id <= self.acknowledged
    }

    /// Schedules an ack for the messages up to `id`, but not beyond the largest id received. It is due in
    /// `ack_ms` milliseconds, unless an ack is already scheduled, whose time is then kept.
    pub(super) fn acknowledge(&mut self, now: ClientTime, id: SequenceId, ack_ms: u64) {
        self.acknowledged = self.acknowledged.max(id.min(self.largest));
        self.ack_deadline.get_or_insert(now.plus_ms(ack_ms));
    }

    /// Restarts the ack timer for a new socket, if an ack is pending.
    pub(super) fn restart_ack_timer(&mut self, now: ClientTime, ack_ms: u64) {
        if self.ack_deadline.is_some() {
            self.ack_deadline = Some(now.plus_ms(ack_ms));
        }
    }

    /// Returns the time at which the next ack is due, or `None` if none is scheduled.
    pub(super) fn ack_deadline(&self) -> Option<ClientTime> {
        self.ack_deadline
    }

    /// Clears the ack timer and returns the id to acknowledge.
    pub(super) fn take_ack(&mut self) -> SequenceId {
        self.ack_deadline = None;
        self.acknowledged
    }
}
