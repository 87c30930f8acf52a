//! Lets a `latest` message replace the same publisher's earlier one to the same group.
//!
//! The earlier message goes whether or not it has been sent, so the fold can decide alone (R5). The new one is queued at
//! the end like any other, so all messages that arrive keep their order:
//!
//! ```text
//! 1:temperature=20  2:"hello"            becomes      2:"hello"  3:temperature=21
//! ```
//!
//! The replaced message leaves a hole, so that the places of the other entries stay valid for the socket's writer. A hole
//! counts against no limit. Now and then a sweep joins neighbouring holes, which bounds their memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use super::{Outbox, SharedMessage};
use crate::log::{LatestPublisher, StoredLatest};
use crate::wire::{GroupName, Sender, SequenceId, allocation_bytes};

/// A sweep is due after this many deliveries, plus one for every `VISITS_PER_DELIVERY` items that it will visit.
const SWEEP_DELIVERIES_MIN: usize = 8;
const VISITS_PER_DELIVERY: usize = 4;
/// The approximate memory of an entry of `LatestIndex::ids`, in bytes. The group's name is shared with the message.
const ID_BYTES: usize = 2 * size_of::<(LatestPublisher, GroupName, SequenceId)>();

/// The messages of an outbox that can be replaced.
#[derive(Debug, Default)]
pub(super) struct LatestIndex {
    /// The id of each publisher's last `latest` message to each group. The message may have left the outbox.
    ids: BTreeMap<(LatestPublisher, GroupName), SequenceId>,
    deliveries_since_sweep: usize,
}

impl Outbox {
    /// Like [`Outbox::deliver`], and drops the earlier `latest` message of `publisher` to the same group. Also returns
    /// true if this gateway's client will never get that message.
    pub fn deliver_latest(
        &mut self,
        message: &Arc<SharedMessage>,
        publisher: LatestPublisher,
    ) -> (Option<Waker>, bool) {
        let writer = self.deliver(message);
        if self.is_freed {
            return (writer, false);
        }
        let earlier = self.index_latest(publisher, message, self.ids.last());
        let is_skipped = earlier.is_some_and(|id| self.replace(id));
        self.sweep_if_due();
        self.update_charge();
        (writer, is_skipped)
    }

    /// Returns the waiting messages that can be replaced, oldest first, for a checkpoint.
    pub fn latest_messages(&self) -> Vec<StoredLatest> {
        let mut stored = Vec::new();
        for (&(publisher, _), &id) in self.latest.iter().flat_map(|index| &index.ids) {
            if self.entries.single(id).is_some() {
                stored.push(StoredLatest { id, publisher });
            }
        }
        stored.sort_unstable_by_key(|latest| latest.id);
        stored
    }

    /// Marks the restored messages that can be replaced. Call it after [`Outbox::restore`].
    pub fn restore_latest(&mut self, stored: &[StoredLatest]) {
        for &StoredLatest { id, publisher } in stored {
            if let Some(message) = self.entries.single(id).cloned() {
                self.index_latest(publisher, &message, id);
            }
        }
    }

    /// Returns the memory of the index, in bytes.
    #[inline]
    pub(super) fn latest_bytes(&self) -> usize {
        self.latest.as_ref().map_or(0, |index| {
            allocation_bytes(size_of::<LatestIndex>()) + index.ids.len() * ID_BYTES
        })
    }

    /// Notes that `message` has the id `id` and can be replaced. Returns the id of the message that it replaces.
    fn index_latest(
        &mut self,
        publisher: LatestPublisher,
        message: &SharedMessage,
        id: SequenceId,
    ) -> Option<SequenceId> {
        let Sender::Group { group, .. } = &message.message().sender else {
            return None;
        };
        let index = self.latest.get_or_insert_default();
        index.ids.insert((publisher, group.clone()), id)
    }

    /// Drops the message `id`, if it is still here. Returns true if it was waiting for this gateway to send it.
    fn replace(&mut self, id: SequenceId) -> bool {
        let next = self.entries.get(self.socket.cursor);
        let is_unsent = !self.is_remote && next.is_some_and(|next| next.id <= id);
        let Some(message) = self.entries.make_hole(id) else {
            return false;
        };
        // The holder may have had an ack that the other gateways have not read. Both must count the same.
        self.departures.removed += 1;
        self.on_removed(1, message.content_bytes());
        is_unsent
    }

    fn sweep_if_due(&mut self) {
        let Some(index) = &mut self.latest else {
            return;
        };
        index.deliveries_since_sweep += 1;
        let visits = self.entries.run_count() + index.ids.len();
        if index.deliveries_since_sweep < SWEEP_DELIVERIES_MIN + visits / VISITS_PER_DELIVERY {
            return;
        }
        index.deliveries_since_sweep = 0;
        self.entries.join_holes();
        let first_id = self.entries.first_id().unwrap_or(SequenceId::MAX);
        index.ids.retain(|_, id| *id >= first_id);
    }
}
