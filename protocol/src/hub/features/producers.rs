//! Producer fencing: once a producer has a new epoch, records that carry an older epoch of that producer are
//! ignored.
//!
//! A producer's epoch is the offset of the `Producer` record that started it.
//!
//! The epoch is checked only by the fold, and not before the append, because a gateway may lag behind the
//! log. A lagging gateway could refuse a request wrongly in two ways:
//!
//! * The request's epoch is new, and the gateway has not yet read the record that started it.
//! * The request's epoch is old, but the request is the retry of one that succeeded, in a record that the
//!   gateway has not read yet. It must be answered as a duplicate.

use std::collections::BTreeMap;

use crate::hub::IgnoreReason;
use crate::log::{Offset, Producer, ProducerEpoch};

/// The maximum number of producers in a hub. All gateways must ignore the same records, so changing this
/// number needs a new record version.
pub const PRODUCERS_MAX: usize = 10_000;

/// The approximate memory of a producer, in bytes.
const PRODUCER_BYTES: usize = 32;

/// The current epoch of each producer, by the hash of its name. This is hub-wide state.
#[derive(Debug, Default)]
pub struct Producers(BTreeMap<u64, u64>);

impl Producers {
    pub fn restore(stored: &[ProducerEpoch]) -> Self {
        Self(
            stored
                .iter()
                .map(|epoch| (epoch.name_hash, epoch.offset))
                .collect(),
        )
    }

    pub fn to_checkpoint(&self) -> Vec<ProducerEpoch> {
        self.0
            .iter()
            .map(|(&name_hash, &offset)| ProducerEpoch { name_hash, offset })
            .collect()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn memory_bytes(&self) -> usize {
        self.0.len() * PRODUCER_BYTES
    }

    /// Returns true if `epoch` is its producer's current one. An unknown producer has no current epoch, so
    /// removing a producer fences all its instances.
    pub fn is_current(&self, epoch: ProducerEpoch) -> bool {
        self.0.get(&epoch.name_hash) == Some(&epoch.offset)
    }

    /// Applies the `Producer` record at `offset`, which starts a new epoch or removes the producer. Fails for
    /// a new name if the hub already has `PRODUCERS_MAX` producers.
    pub fn apply(&mut self, offset: Offset, producer: Producer) -> Result<(), IgnoreReason> {
        if producer.is_removed {
            self.0.remove(&producer.name_hash);
        } else if self.0.len() < PRODUCERS_MAX || self.0.contains_key(&producer.name_hash) {
            self.0.insert(producer.name_hash, offset.0);
        } else {
            return Err(IgnoreReason::ConditionFailed);
        }
        Ok(())
    }
}
