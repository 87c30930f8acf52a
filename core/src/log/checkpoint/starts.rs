//! The starts of gateways, as the hub part of a checkpoint stores them.

use minicbor::{Decode, Encode};

use crate::log::{Offset, Time};

/// A boot's start in a hub's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Start {
    /// The offset of the boot's start record.
    #[n(0)]
    pub offset: Offset,
    /// The fold's time at that record.
    #[n(1)]
    pub time: Time,
    /// The amount that is added to the offset of this record and of later ones to get their serial numbers.
    #[n(2)]
    pub shift: u64,
    /// The time for which the hub was down before, in milliseconds.
    #[n(3)]
    pub downtime_ms: u64,
    /// If the log was restored from a backup, the upper 64 bits of the epoch that has ended.
    #[n(4)]
    pub ended_epoch_prefix: Option<u64>,
}
