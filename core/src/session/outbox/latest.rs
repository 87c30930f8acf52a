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
//!
//! The socket may still send a replaced message. See `values/turns.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use super::shared_message::Key;
use super::values::Value;
use super::{Outbox, SharedMessage};
use crate::log::{LatestPublisher, StoredLatest};
use crate::wire::{SequenceId, allocation_bytes};

/// A sweep is due after this many deliveries, plus one for every `VISITS_PER_DELIVERY` items that it will visit.
const SWEEP_DELIVERIES_MIN: usize = 8;
const VISITS_PER_DELIVERY: usize = 4;
/// The approximate memory of an entry of `LatestIndex::places`, in bytes. The group's name is shared with the message.
const PLACE_BYTES: usize = 2 * size_of::<(Key, Place)>();

/// The messages of an outbox that can be replaced.
#[derive(Debug, Default)]
pub(super) struct LatestIndex {
    /// Each publisher's last `latest` message to each group. The message may have left the outbox.
    places: BTreeMap<Key, Place>,
    deliveries_since_sweep: usize,
}

#[derive(Debug, Clone, Copy)]
struct Place {
    id: SequenceId,
    /// The delivery number.
    number: u64,
}

impl Outbox {
    /// Like [`Outbox::deliver`], and drops the earlier `latest` message of `publisher` to the same group. Also returns
    /// how many messages this gateway's client misses by that.
    pub fn deliver_latest(
        &mut self,
        message: &Arc<SharedMessage>,
        publisher: LatestPublisher,
    ) -> (Option<Waker>, u64) {
        let writer = self.deliver(message);
        if self.is_freed {
            return (writer, 0);
        }
        let place = Place {
            id: self.ids.last(),
            number: self.delivery_count - 1,
        };
        let earlier = self.index_latest(publisher, message, place);
        let skipped = earlier.map_or(0, |place| self.replace(place));
        self.sweep_if_due();
        self.update_charge();
        (writer, skipped)
    }

    /// Returns the waiting messages that can be replaced, oldest first, for a checkpoint.
    pub fn latest_messages(&self) -> Vec<StoredLatest> {
        let mut stored = Vec::new();
        for (&(publisher, _), &Place { id, .. }) in
            self.latest.iter().flat_map(|index| &index.places)
        {
            if self.entries.single(id).is_some() {
                stored.push(StoredLatest { id, publisher });
            }
        }
        stored.sort_unstable_by_key(|latest| latest.id);
        stored
    }

    /// Marks the restored messages that can be replaced, given oldest first. Call it after [`Outbox::restore_counts`].
    pub fn restore_latest(&mut self, stored: &[StoredLatest]) {
        let mut index = 0;
        for &StoredLatest { id, publisher } in stored {
            while self.entries.get(index).is_some_and(|entry| entry.id < id) {
                index += 1;
            }
            if let Some(message) = self.entries.single(id).cloned() {
                let number = self.base_number() + index as u64;
                self.index_latest(publisher, &message, Place { id, number });
            }
        }
    }

    /// Returns the memory of the index, in bytes.
    #[inline]
    pub(super) fn latest_bytes(&self) -> usize {
        self.latest.as_ref().map_or(0, |index| {
            allocation_bytes(size_of::<LatestIndex>()) + index.places.len() * PLACE_BYTES
        })
    }

    /// Notes that `message` is at `place` and can be replaced. Returns the place of the message that it replaces.
    fn index_latest(
        &mut self,
        publisher: LatestPublisher,
        message: &SharedMessage,
        place: Place,
    ) -> Option<Place> {
        message.mark_latest(publisher);
        let key = message.latest_key()?;
        self.latest
            .get_or_insert_default()
            .places
            .insert(key, place)
    }

    /// Drops the message at `place`, if it is still here. Returns how many messages this gateway's client misses by that.
    fn replace(&mut self, Place { id, number }: Place) -> u64 {
        let Some(message) = self.entries.make_hole(id) else {
            return 0;
        };
        // The holder may have had an ack that the other gateways have not read. Both must count the same.
        self.departures.removed += 1;
        self.on_removed(1, message.content_bytes());
        let is_unsent = !self.is_remote && number >= self.cursor_number();
        if is_unsent && let Some(key) = message.latest_key() {
            return self.offer_spare(Value {
                key,
                id,
                number,
                message,
                is_within_share: false,
            });
        }
        0
    }

    fn sweep_if_due(&mut self) {
        let Some(index) = &mut self.latest else {
            return;
        };
        index.deliveries_since_sweep += 1;
        let visits = self.entries.run_count() + index.places.len();
        if index.deliveries_since_sweep < SWEEP_DELIVERIES_MIN + visits / VISITS_PER_DELIVERY {
            return;
        }
        index.deliveries_since_sweep = 0;
        self.entries.join_holes();
        let first_id = self.entries.first_id().unwrap_or(SequenceId::MAX);
        index.places.retain(|_, place| place.id >= first_id);
    }
}
