//! Assigns sequence ids as a pure function of the delivered messages (R2).
//!
//! The ids normally rise by one. At intervals they jump by `JUMP_SIZE`, to prompt the client to acknowledge
//! immediately.

use crate::log::SequenceIdGenerator;
use crate::wire::SequenceId;

/// The size of a jump. The official JavaScript client acknowledges immediately when an id is more than 300
/// above the largest it has seen, and otherwise only once a second.
pub const JUMP_SIZE: u64 = 301;
/// The number of deliveries after which the id jumps.
pub const JUMP_DELIVERIES: u32 = 128;
/// The payload bytes after which the id jumps, if that comes before `JUMP_DELIVERIES` deliveries.
pub const JUMP_PAYLOAD_BYTES: u64 = 4 * 1024 * 1024;

impl SequenceIdGenerator {
    /// Assigns and returns the id for a delivery with a payload of `payload_bytes` bytes.
    pub fn next(&mut self, payload_bytes: usize) -> SequenceId {
        if self.deliveries >= JUMP_DELIVERIES || self.payload_bytes >= JUMP_PAYLOAD_BYTES {
            *self = Self {
                last: self.last + JUMP_SIZE,
                deliveries: 0,
                payload_bytes: 0,
            };
        } else {
            self.last += 1;
        }
        self.deliveries += 1;
        self.payload_bytes += payload_bytes as u64;
        self.last
    }

    /// Returns the last assigned id, or 0 if there is none yet.
    pub fn last(&self) -> SequenceId {
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_start_at_1_and_jump_after_128_deliveries() {
        let mut ids = SequenceIdGenerator::default();
        let assigned: Vec<_> = (0..258).map(|_| ids.next(10)).collect();
        assert_eq!(assigned[..3], [1, 2, 3]);
        assert_eq!(assigned[127], 128);
        assert_eq!(assigned[128], 128 + 301);
        assert_eq!(assigned[255], 128 + 301 + 127);
        assert_eq!(assigned[256], 128 + 301 + 127 + 301);
    }

    #[test]
    fn ids_jump_after_4_mib_of_payload() {
        let mut ids = SequenceIdGenerator::default();
        let half = JUMP_PAYLOAD_BYTES as usize / 2;
        assert_eq!([ids.next(half), ids.next(half - 1), ids.next(1)], [1, 2, 3]);
        assert_eq!(ids.next(1), 3 + 301);
        assert_eq!(ids.next(1), 3 + 302);
    }
}
