//! The stored form of the executed ack ids that have no fingerprint any more.

use minicbor::{Decode, Encode};

use crate::cbor;
use crate::wire::AckId;

/// The ack ids that a session executed before those that have a fingerprint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct OlderAcks {
    /// The number of ids, including the forgotten ones.
    #[n(0)]
    pub count: u64,
    /// The ids that are remembered, sorted. No two ranges overlap or touch.
    #[cbor(n(1), with = "cbor::deltas")]
    pub ranges: Vec<AckRange>,
    /// The highest forgotten id that a tombstone could list, if there is one.
    #[n(2)]
    pub forgotten_max: Option<AckId>,
}

impl OlderAcks {
    /// Returns true if the fields are as documented, and `count` is too small to overflow.
    pub(super) fn is_valid(&self) -> bool {
        let is_valid = |range: &AckRange| range.first <= range.last && range.newest < self.count;
        let are_apart = |range: &AckRange, next: &AckRange| range.ends_apart_from(next);
        self.count >> 63 == 0
            && self.ranges.iter().all(is_valid)
            && self.ranges.is_sorted_by(are_apart)
    }
}

/// Consecutive ack ids, all of which were executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckRange {
    /// The lowest id.
    pub first: AckId,
    /// The highest id.
    pub last: AckId,
    /// The number of ack ids that the session executed before the newest one in the range.
    pub newest: u64,
}

impl AckRange {
    /// Adds the ids of `next`, which must not start before this range, unless there is a gap between the two.
    /// Returns false if there is.
    #[inline]
    pub fn absorb(&mut self, next: &Self) -> bool {
        if self.ends_apart_from(next) {
            return false;
        }
        self.last = self.last.max(next.last);
        self.newest = self.newest.max(next.newest);
        true
    }

    fn ends_apart_from(&self, next: &Self) -> bool {
        self.last.saturating_add(1) < next.first
    }
}

impl cbor::deltas::Row<3> for AckRange {
    fn to_row(&self) -> [u64; 3] {
        [self.first, self.last, self.newest]
    }

    fn from_row([first, last, newest]: [u64; 3]) -> Option<Self> {
        Some(Self {
            first,
            last,
            newest,
        })
    }
}
