//! Keeps the messages that scans have read last, for the scans that follow.
//!
//! A copy of a hub's backlogs starts a scan for each extent, and an extent is much smaller than one read from NATS.
//! Without the cache, each scan would fetch again most of what the one before it had fetched.

use std::collections::VecDeque;

use crate::store::nats::client::read_budget::READ_BYTES;
use crate::store::nats::client::stream::StoredMessage;

/// The most that the cache keeps besides the newest read, in bytes.
const OLDER_BYTES_MAX: usize = 2 * READ_BYTES;

/// Consecutive messages of one log.
#[derive(Default)]
pub struct ReadCache {
    messages: VecDeque<StoredMessage>,
    bytes: usize,
}

impl ReadCache {
    pub fn get(&self, sequence: u64) -> Option<StoredMessage> {
        let index = sequence.checked_sub(self.messages.front()?.sequence)?;
        self.messages.get(index as usize).cloned()
    }

    /// Adds the consecutive messages of one read. Older messages stay only if the read continues them.
    pub fn add(&mut self, read: &VecDeque<StoredMessage>) {
        if let Some((last, next)) = self.messages.back().zip(read.front())
            && next.sequence != last.sequence + 1
        {
            *self = Self::default();
        }
        while self.bytes > OLDER_BYTES_MAX
            && let Some(oldest) = self.messages.pop_front()
        {
            self.bytes -= oldest.bytes.len();
        }
        for message in read {
            self.bytes += message.bytes.len();
            self.messages.push_back(message.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_messages_are_kept_up_to_the_limit_and_never_across_a_gap() {
        let mut cache = ReadCache::default();
        let mut add = |sequence| {
            let bytes = vec![0; OLDER_BYTES_MAX].into();
            cache.add(&VecDeque::from([StoredMessage { sequence, bytes }]));
            let kept = (0..9).filter(|sequence| cache.get(*sequence).is_some());
            Vec::from_iter(kept)
        };
        assert_eq!(add(1), [1]);
        assert_eq!(add(2), [1, 2]);
        assert_eq!(add(3), [2, 3]);
        assert_eq!(add(5), [5]);
    }
}
