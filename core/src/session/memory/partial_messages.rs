//! Tracks partially received messages and request bodies by account: one principal in one hub. When memory
//! is short, the messages of an account that holds many bytes are aborted: dropped before they are
//! complete.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::account::Account;
use super::ledger::{Ledger, Usage};

/// Tells the task that is reading a partial message to drop the message.
pub trait Abort: fmt::Debug + Send + Sync {
    /// Aborts the message. Must neither block nor use the memory budget.
    fn abort(&self);
}

/// Identifies a partial message. Keys sort by account, then by size, then from newest to oldest. An account's
/// last key is thus its largest message, or the oldest of several that large. It is aborted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartialKey {
    pub account: Account,
    pub bytes: usize,
    /// The message's number in order of creation.
    pub number: Reverse<u64>,
}

/// The sizes of all partial messages by account, and the handles of those that can be aborted.
#[derive(Debug, Default)]
pub(super) struct PartialMessages {
    /// Ranks the accounts by the bytes of their partial messages.
    ledger: Ledger,
    abortable: BTreeMap<PartialKey, Arc<dyn Abort>>,
}

impl PartialMessages {
    /// Changes a message's size from `key.bytes` to `bytes`. A new message starts at size 0, and a size of 0
    /// removes the message. `abort` is its handle, if it can be aborted. Returns false, and changes nothing,
    /// if the message was aborted before.
    pub fn resize(
        &mut self,
        key: PartialKey,
        bytes: usize,
        abort: Option<&Arc<dyn Abort>>,
    ) -> bool {
        if let Some(abort) = abort {
            if key.bytes > 0 && self.abortable.remove(&key).is_none() {
                return false;
            }
            if bytes > 0 {
                self.abortable
                    .insert(PartialKey { bytes, ..key }, Arc::clone(abort));
            }
        }
        self.ledger.update(
            key.account,
            Usage::exclusive(key.bytes),
            Usage::exclusive(bytes),
        );
        true
    }

    /// Returns the account whose messages are aborted first when memory is short: usually the largest
    /// principal of the hub with the most bytes (see `Ledger::largest`). Returns `None` if there are no
    /// partial messages.
    pub fn largest(&self) -> Option<Account> {
        self.ledger.largest()
    }

    /// Aborts an account's largest abortable message and returns its size in bytes, or `None` if there is
    /// none.
    pub fn abort_largest(&mut self, account: Account) -> Option<usize> {
        let last = PartialKey {
            account,
            bytes: usize::MAX,
            number: Reverse(0),
        };
        let (&key, _) = self.abortable.range(..=last).next_back()?;
        if key.account != account {
            return None;
        }
        self.abortable.remove(&key)?.abort();
        self.ledger
            .update(account, Usage::exclusive(key.bytes), Usage::default());
        Some(key.bytes)
    }
}
