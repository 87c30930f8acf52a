//! Producer fencing: once a producer has a new epoch, records that carry an older epoch of that producer are
//! ignored.
//!
//! A producer's epoch is the serial number of the `Producer` record that started it: see `starts`.
//!
//! The epoch is checked only by the fold, and not before the append, because a gateway may lag behind the
//! log. A lagging gateway could refuse a request wrongly in two ways:
//!
//! * The request's epoch is new, and the gateway has not yet read the record that started it.
//! * The request's epoch is old, but the request is the retry of one that succeeded, in a record that the
//!   gateway has not read yet. It must be answered as a duplicate.

use std::collections::BTreeMap;

use super::HubState;
use super::state::{LogEntry, State, StoredState};
use crate::hub::base::verdict::IgnoreReason;
use crate::log::{Body, HubCheckpoint, ProducerEpoch};
use crate::session::Rejection;

/// The maximum number of producers in a hub. All gateways must ignore the same records, so changing this
/// number needs a new record version.
pub const PRODUCERS_MAX: usize = 10_000;

/// The approximate memory of a producer, in bytes.
const PRODUCER_BYTES: usize = 32;

/// The current epoch of each producer, by the hash of its name. This is hub-wide state.
#[derive(Debug, Default)]
pub struct Producers(BTreeMap<u64, u64>);

impl Producers {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if `epoch` is its producer's current one. An unknown producer has no current epoch, so
    /// removing a producer fences all its instances.
    fn is_current(&self, epoch: ProducerEpoch) -> bool {
        self.0.get(&epoch.name_hash) == Some(&epoch.serial)
    }

    /// Returns true if the producer of `epoch` is known to have a later one.
    pub fn is_replaced(&self, epoch: ProducerEpoch) -> bool {
        self.0.get(&epoch.name_hash) > Some(&epoch.serial)
    }
}

impl State for Producers {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        for (&name_hash, &serial) in &self.0 {
            checkpoint
                .producers
                .push(ProducerEpoch { name_hash, serial });
        }
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let epochs = stored.hub.producers.iter();
        Some(Self(
            epochs
                .map(|epoch| (epoch.name_hash, epoch.serial))
                .collect(),
        ))
    }

    /// A publish or a worker must present the current epoch, if any. A new producer must fit within `PRODUCERS_MAX`.
    #[inline]
    fn check(state: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        let producers = &state.producers;
        if let Some(epoch) = entry.record.producer
            && entry.record.body.is_fenceable()
            && !producers.is_current(epoch)
        {
            return Err(IgnoreReason::Rejected(Rejection::Fenced));
        }
        if let Body::Producer(producer) = entry.record.body
            && !producer.is_removed
            && producers.len() >= PRODUCERS_MAX
            && !producers.0.contains_key(&producer.name_hash)
        {
            return Err(IgnoreReason::ConditionFailed);
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let Body::Producer(producer) = entry.record.body else {
            return;
        };
        if producer.is_removed {
            state.producers.0.remove(&producer.name_hash);
        } else {
            let serial = state.starts.serial_of(entry.offset);
            state.producers.0.insert(producer.name_hash, serial);
        }
    }

    fn application_bytes(&self) -> usize {
        self.len() * PRODUCER_BYTES
    }
}
