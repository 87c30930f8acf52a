//! Lets the sessions that rewind the same message share one copy of it and of its encodings. The copy lives
//! as long as an outbox holds it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use super::selection::MessageRun;
use crate::log::MessageRef;
use crate::session::{MemoryBudget, SharedMessage};
use crate::wire::Message;

/// A rewind cleans up the cache if it has at least this many entries, and at least twice as many as the last cleanup
/// left.
const CLEANUP_ENTRIES_MIN: usize = 256;
/// The time between two cleanups of a cache that has entries, in milliseconds. So a hub in which nobody rewinds any
/// more ends up with an empty cache.
pub const CLEANUP_INTERVAL_MS: u64 = 10_000;

/// The messages that a hub has recently rewound.
#[derive(Debug, Default)]
pub struct RewindCache {
    messages: BTreeMap<MessageRef, Weak<SharedMessage>>,
    /// The number of entries that the last cleanup has left.
    remaining: usize,
}

impl RewindCache {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the number of entries, including those of freed messages.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.messages.len()
    }

    /// Removes the entries of freed messages. Such an entry still takes about 400 bytes that no pool counts, because its
    /// weak reference keeps the allocation alive.
    pub fn clean_up(&mut self) {
        self.messages
            .retain(|_, message| message.strong_count() > 0);
        self.remaining = self.messages.len();
    }

    /// Returns a run of messages from a history buffer as the one message that outboxes hold. Reuses the cached
    /// copy if it is still alive. Otherwise creates a copy, charges it to `budget` and caches it.
    pub fn share(
        &mut self,
        run: &MessageRun,
        budget: &Arc<MemoryBudget>,
    ) -> Option<Arc<SharedMessage>> {
        if self.messages.len() >= CLEANUP_ENTRIES_MIN.max(2 * self.remaining) {
            self.clean_up();
        }
        let entry = self.messages.entry(run.message_ref()).or_default();
        if let Some(message) = entry.upgrade() {
            return Some(message);
        }
        let all = run.earlier.iter().chain([&run.last]);
        let parts: Vec<&Message> = all.map(|kept| &kept.message).collect();
        let joined = Message::join(&parts)?;
        let message = SharedMessage::new(run.message_ref(), joined, run.last.expires_at(), budget);
        *entry = Arc::downgrade(&message);
        Some(message)
    }
}
