//! Counts how messages leave an outbox, for the delivery audit.

use super::Outbox;
use crate::log::DeliveryCounts;

/// The numbers of messages that have left an outbox.
#[derive(Debug, Default)]
pub(super) struct Departures {
    /// Messages that were acknowledged or replaced, or had expired. An unreliable session has no sequence acks, so its
    /// messages are counted here once they have been written to the socket. That count includes the terminal
    /// messages of streams, even for a raw client, which is not sent them.
    pub removed: u64,
    /// The expired messages among `removed`. Only the holder sees a message expire. To other gateways it
    /// looks acknowledged until they read this number in an `Acked` record.
    pub expired: u64,
    /// Messages that were dropped by [`Outbox::free`], which empties the outbox for good, or that were
    /// delivered after that call.
    pub discarded: u64,
    /// True if `expired` has grown since the last `Outbox::take_queued_ack_floor`, whose caller logs its
    /// value in an `Acked` record.
    pub has_unlogged_expiry: bool,
    /// True if the session is unreliable (it can't be resumed) and another boot holds it.
    is_foreign: bool,
}

impl Outbox {
    /// Returns the delivery audit's counts, with two fields left at 0: `owed`, the number of messages
    /// addressed to the session, which the outbox does not know, and `imbalance`, which is derived from
    /// `owed`.
    pub fn counts(&self) -> DeliveryCounts {
        let Departures {
            removed,
            expired,
            discarded,
            is_foreign,
            ..
        } = self.departures;
        let expired = expired.min(removed);
        let sent_elsewhere = if is_foreign { discarded } else { 0 };
        DeliveryCounts {
            delivered: self.delivery_count,
            acknowledged: removed - expired + sent_elsewhere,
            expired,
            waiting: self.message_count() as u64,
            ended_unacknowledged: discarded - sent_elsewhere,
            ..DeliveryCounts::default()
        }
    }

    /// Continues from the counts in a checkpoint. Call it after [`Outbox::restore`].
    pub fn restore_counts(&mut self, counts: &DeliveryCounts) {
        self.delivery_count = self.delivery_count.max(counts.delivered);
        self.departures.removed = counts.acknowledged.saturating_add(counts.expired);
        self.departures.expired = counts.expired;
        self.departures.discarded = counts.ended_unacknowledged;
    }

    /// Raises the number of expired messages to the `total` that the session's holder has logged, but not
    /// above the number of messages that have left this outbox by ack or expiry.
    pub fn on_expiry_logged(&mut self, total: u64) {
        self.departures.expired = self
            .departures
            .expired
            .max(total.min(self.departures.removed));
    }

    /// Frees the outbox of an unreliable session that another boot serves. That boot does not log what it has
    /// sent, so the messages count as acknowledged here.
    pub fn free_as_foreign(&mut self) {
        self.departures.is_foreign = true;
        self.free();
    }
}
