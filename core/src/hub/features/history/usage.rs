//! Counts who holds the bytes of a hub's history, and chooses the group to prune while the history is above
//! `history_bytes_max`.
//!
//! Old messages go before new ones. But one flood must not push out everybody else's messages. So a publisher or a
//! group that holds more than its *share*, an eighth of the limit, loses its own oldest messages first. Suppose that the
//! limit is 64 MiB, so that a share is 8 MiB:
//!
//! | The history holds | This goes first |
//! |---|---|
//! | a few messages from each of many users | the hub's oldest message |
//! | 40 MiB that one server has spread over many groups | that server's oldest message |
//! | the same, with 10 MiB of it in one group | that group's oldest message |
//! | 40 MiB that many users have sent to one group | that group's oldest message |
//!
//! If several holders exceed their share, the largest loses first. Suppose that a server has filled all 64 MiB, and
//! many users then write in one room. The server's messages go until the room has grown to 32 MiB, and then the room's
//! own. A publisher that is five times as busy as another, and holds as much, keeps its messages a fifth as long.
//!
//! A group with only one message or stream may hold three quarters of the limit. But if that message's publisher
//! exceeds its own share, the message can still go as that publisher's oldest.
//!
//! The choice depends only on the kept messages and their order in the log. So all gateways make the same choice, also
//! after a restore (R5).

use std::collections::BTreeMap;

use super::pages::Pages;
use crate::log::HistoryItem;
use crate::session::{Principal, Ranking};
use crate::wire::GroupName;

/// A share is the limit divided by this number. It decides what all gateways keep, so changing it needs a new record
/// version.
const SHARES: u64 = 8;
/// The share of a group that has only one message or stream, in ordinary shares. Pruning such a group would drop its newest
/// content, such as a long answer that is still being written. An endless stream must not take the whole history, though.
const SINGLE_MESSAGE_SHARES: u64 = 6;
/// The maximum number of items that one search for an oldest message looks at (R15).
const SEARCH_ITEMS_MAX: usize = if cfg!(test) { 4 } else { 100 };

/// The number of messages and their size, as counted against `history_bytes_max`.
#[derive(Debug, Default)]
pub struct Usage {
    pub count: usize,
    pub bytes: usize,
    by_publisher: Ranking<(), Principal>,
    by_group: Ranking<(), GroupName>,
    by_publisher_and_group: Ranking<Principal, GroupName>,
    /// The item number at which the search for a publisher's oldest message continues, or with the key `None`, the search
    /// for the hub's oldest. No earlier item can match. With these cursors, a publish needs to update no index by age.
    cursors: BTreeMap<Option<Principal>, u64>,
}

impl Usage {
    /// Replaces a message of `from` bytes with one of `to` bytes. A size of 0 stands for no message.
    pub fn update(&mut self, publisher: u64, group: &GroupName, from: usize, to: usize) {
        if from == to {
            return;
        }
        self.count = self.count + usize::from(to > 0) - usize::from(from > 0);
        self.bytes = self.bytes + to - from;
        let publisher = Principal(publisher);
        self.by_publisher.update((), publisher, from, to);
        self.by_group.update((), group.clone(), from, to);
        self.by_publisher_and_group
            .update(publisher, group.clone(), from, to);
        if to == 0 && self.by_publisher.get((), publisher) == 0 {
            self.cursors.remove(&Some(publisher));
        }
    }

    /// Returns the group that must lose its oldest message, in a history that is above `bytes_max`. `is_single` tells
    /// whether a group has only one message or stream. Returns `None` if the search needs another call.
    ///
    /// A group is cut only at its old end. So the messages in front of a publisher's oldest go first, whoever sent them.
    pub fn group_to_prune(
        &mut self,
        bytes_max: u64,
        pages: &Pages,
        is_single: impl Fn(&GroupName) -> bool,
    ) -> Option<GroupName> {
        let share = bytes_max / SHARES;
        let is_above_share = |(group, bytes): &(GroupName, usize)| {
            let shares = if is_single(group) {
                SINGLE_MESSAGE_SHARES
            } else {
                1
            };
            *bytes as u64 > shares * share
        };
        let (publisher, publisher_bytes) = self.by_publisher.largest(())?;

        // A group that is smaller than the largest publisher loses nothing for other publishers' messages. Otherwise that
        // publisher's flood could push out the group.
        let groups = self.by_group.largest_first(());
        if let Some((group, bytes)) = groups.take(SHARES as usize).find(is_above_share)
            && bytes > publisher_bytes
        {
            return Some(group);
        }
        let own_groups = self.by_publisher_and_group.largest_first(publisher);
        if let Some((group, _)) = own_groups.take(SHARES as usize).find(is_above_share) {
            return Some(group);
        }
        if publisher_bytes as u64 > share {
            return self.group_of_oldest(Some(publisher), pages);
        }
        self.group_of_oldest(None, pages)
    }

    /// Returns the group that has the oldest message of `publisher`, or of the whole hub if `publisher` is `None`. Returns
    /// `None` if the next `SEARCH_ITEMS_MAX` items don't include that message.
    fn group_of_oldest(
        &mut self,
        publisher: Option<Principal>,
        pages: &Pages,
    ) -> Option<GroupName> {
        let cursor = self.cursors.entry(publisher).or_default();
        for (number, item) in pages.items_from(*cursor).take(SEARCH_ITEMS_MAX) {
            if let HistoryItem::Message(kept) = item
                && publisher.is_none_or(|publisher| publisher.0 == kept.holder)
            {
                *cursor = number;
                return item.group().cloned();
            }
            *cursor = number + 1;
        }
        None
    }
}
