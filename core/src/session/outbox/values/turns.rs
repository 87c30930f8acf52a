//! Gives each key of a dashboard its turn on a link that can't carry all values.
//!
//! A replacement goes to the end of the outbox, and ids must rise on the wire. So a value could be replaced again and again
//! before the writer reaches it. The socket therefore keeps a replaced value that it has not sent, as a *spare*, and sends
//! it at its old place, as if it had been in a buffer already. The fold knows nothing of that.
//!
//! * A spare *waits* until its key's next value is replaced too. That value then waits in its stead, further back.
//! * But the socket's first spare is *fixed* instead, and will be sent. So are as many others as make up a share of the
//!   ordinary messages between them, which keeps a dashboard moving behind a long backlog.
//! * A key that was sent or fixed in this *round* gets no spare, so the others pass it. If none waits, a new round begins.
//!
//! Here, the keys a, b and c are published in one loop, and the link carries one value in that time:
//!
//! ```text
//! published   spares     outbox     sent
//! a1 b1 c1               a1 b1 c1   a1
//! a2 b2 c2    b1 c1      a2 b2 c2   b1
//! a3 b3 c3    c1         a3 b3 c3   c1
//! a4 b4 c4    a3 b3 c3   a4 b4 c4   a3
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Key, Value};
use crate::session::SharedMessage;

/// A round also ends after this many keys, which bounds its memory.
const ROUND_KEYS_MAX: usize = 16_384;
/// Each byte of a fixed spare needs this many bytes of ordinary messages.
const ORDINARY_BYTES_PER_FIXED: usize = 8;
/// About what a message takes on the wire besides its content, in bytes.
const ENVELOPE_BYTES: usize = 80;

/// Returns the size by which spares and ordinary messages share a link, in bytes.
pub(super) fn link_bytes(message: &SharedMessage) -> usize {
    ENVELOPE_BYTES + message.content_bytes()
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// By delivery number.
    spares: BTreeMap<u64, Value>,
    /// The delivery number of each key's spare that is not fixed.
    waiting: BTreeMap<Key, u64>,
    /// The payloads and metadata of the spares, in bytes.
    content_bytes: usize,
    /// The `link_bytes` of the ordinary messages behind the spares, less what fixed spares have used.
    credit_bytes: usize,
    /// The keys that have had their turn in this round.
    served: BTreeSet<Key>,
}

impl Turns {
    /// Counts ordinary messages that have been queued behind the spares, by their `link_bytes`.
    pub fn add_credit(&mut self, bytes: usize) {
        self.credit_bytes = self.credit_bytes.saturating_add(bytes);
    }

    /// Handles a value that was replaced before it was sent, and returns how many values are dropped by that. With
    /// `may_wait`, it can become a spare. The spares have at most `bytes_max` of content.
    pub fn offer(&mut self, value: Value, may_wait: bool, bytes_max: usize) -> u64 {
        let earlier = self.waiting.get(&value.key).copied();
        if let Some(number) = earlier {
            if self.try_fix(number) {
                return 1;
            }
            self.remove(number);
        }
        let is_kept = may_wait && self.keep(value, bytes_max);
        u64::from(earlier.is_some()) + u64::from(!is_kept)
    }

    /// Fixes a waiting spare, if it is the first or the credit suffices. Returns true in that case.
    fn try_fix(&mut self, number: u64) -> bool {
        let is_first = self.first().is_some_and(|first| first.number == number);
        let Some(spare) = self.spares.get_mut(&number) else {
            return false;
        };
        let cost_bytes = ORDINARY_BYTES_PER_FIXED * link_bytes(&spare.message);
        if let Some(rest_bytes) = self.credit_bytes.checked_sub(cost_bytes) {
            self.credit_bytes = rest_bytes;
            spare.is_within_share = true;
        } else if !is_first {
            return false;
        }
        self.fix(number);
        true
    }

    /// Lets a replaced value wait as a spare. Returns false if its key has had its turn, or if there is no room.
    fn keep(&mut self, value: Value, bytes_max: usize) -> bool {
        if self.served.contains(&value.key) {
            if !self.waiting.is_empty() {
                return false;
            }
            self.end_round();
        }
        if self.content_bytes + value.message.content_bytes() > bytes_max {
            return false;
        }
        if self.spares.is_empty() {
            self.credit_bytes = 0;
        }
        self.waiting.insert(value.key.clone(), value.number);
        self.insert(value);
        true
    }

    /// Adds a fixed spare.
    pub fn insert(&mut self, value: Value) {
        self.content_bytes += value.message.content_bytes();
        self.spares.insert(value.number, value);
    }

    /// Removes the spare with this delivery number, which is being sent. Returns false if there is none.
    pub fn take(&mut self, number: u64) -> bool {
        self.fix(number);
        self.remove(number)
    }

    /// Drops the spare with this delivery number. Returns false if there is none.
    fn remove(&mut self, number: u64) -> bool {
        let Some(spare) = self.spares.remove(&number) else {
            return false;
        };
        self.content_bytes -= spare.message.content_bytes();
        if self.is_waiting(&spare) {
            self.waiting.remove(&spare.key);
        }
        true
    }

    fn fix(&mut self, number: u64) {
        if let Some(spare) = self.spares.get(&number)
            && self.is_waiting(spare)
        {
            let key = spare.key.clone();
            self.waiting.remove(&key);
            self.on_served(key);
        }
    }

    fn is_waiting(&self, spare: &Value) -> bool {
        self.waiting.get(&spare.key) == Some(&spare.number)
    }

    pub fn first(&self) -> Option<&Value> {
        self.spares.values().next()
    }

    /// Notes that `key` has had its turn.
    pub fn on_served(&mut self, key: Key) {
        if self.served.len() >= ROUND_KEYS_MAX {
            self.end_round();
        }
        self.served.insert(key);
    }

    pub fn end_round(&mut self) {
        self.served.clear();
    }

    pub fn messages(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        self.spares.values().map(|spare| &spare.message)
    }

    /// Returns the approximate memory in bytes, without the messages. A B-tree's nodes are about half full.
    pub fn memory_bytes(&self) -> usize {
        let spare_bytes = size_of::<(u64, Value)>() + size_of::<(Key, u64)>();
        2 * (self.spares.len() * spare_bytes + self.served.len() * size_of::<Key>())
    }
}
