//! Producer fencing: once a producer has a new epoch, records that present an older one are ignored.
//!
//! Only the fold refuses such a record. A gateway that lags behind the log can't tell a stale epoch from a
//! duplicate that it has not seen yet, or from an epoch that it has not read yet.

use std::collections::BTreeMap;

use crate::hub::IgnoreReason;
use crate::log::{Offset, Producer, ProducerEpoch};

/// The maximum number of producers in a hub. The fold depends on it, so it never changes within a record
/// version.
pub const PRODUCERS_MAX: usize = 10_000;

/// The approximate memory of a producer, in bytes.
const PRODUCER_BYTES: usize = 32;

/// The current epoch of each producer, by the hash of its name. This is hub-wide state.
#[derive(Debug, Default)]
pub struct Producers(BTreeMap<u64, u64>);

impl Producers {
    pub fn restore(stored: &[ProducerEpoch]) -> Self {
        Self(stored.iter().map(|epoch| (epoch.name_hash, epoch.offset)).collect())
    }

    pub fn to_checkpoint(&self) -> Vec<ProducerEpoch> {
        self.0.iter().map(|(&name_hash, &offset)| ProducerEpoch { name_hash, offset }).collect()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn memory_bytes(&self) -> usize {
        self.0.len() * PRODUCER_BYTES
    }

    /// Returns true if `epoch` is its producer's current one. An unknown producer has none, so removing a
    /// producer fences it.
    pub fn is_current(&self, epoch: ProducerEpoch) -> bool {
        self.0.get(&epoch.name_hash) == Some(&epoch.offset)
    }

    /// Applies the `Producer` record at `offset`. Fails for a new name if the hub already has `PRODUCERS_MAX`
    /// producers.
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
