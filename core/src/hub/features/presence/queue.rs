//! A hub's unsent presence notifications for one destination: companion groups, event handlers, or the subscribers of
//! group states.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::log::{NotificationKey, Offset, PresenceKind, PresenceNotification, Time, chunk_of};
use crate::session::{Holdings, HubId, Pool, Principal};
use crate::wire::{ConnectionId, GroupName};

/// The approximate memory per notification, in bytes, without its group name and its session's identity and
/// connection state.
const ENTRY_BYTES: usize = 2
    * (size_of::<NotificationEntry>()
        + size_of::<(SortKey, u64)>()
        + size_of::<(GroupName, u64)>());

/// The chunk of a notification's session, and the `NotificationKey`. The latter consists of the session's
/// connection id, the offset of the record that caused the notification, and an index that numbers the
/// notifications with the same id and offset. Sorting by `SortKey` keeps the notifications of a chunk
/// adjacent, and also those of a session.
type SortKey = (u16, NotificationKey);

/// Notifications, numbered in the order of their arrival. A session's notifications are always in the order
/// of the log. After a restore, those of different sessions may be in another order.
#[derive(Debug)]
pub struct Queue {
    by_number: BTreeMap<u64, NotificationEntry>,
    /// The number under which each notification is stored in `by_number`.
    numbers: BTreeMap<SortKey, u64>,
    next_number: u64,
    /// The number of the one notification that a watcher has for a group's list.
    owed_lists: BTreeMap<(ConnectionId, GroupName), u64>,
    /// The group and number of each notification that is not deferred.
    by_group: BTreeSet<(GroupName, u64)>,
    /// The numbers of the notifications that wait for their principal's rate. Some may have been removed since.
    deferred: BTreeMap<Principal, Vec<u64>>,
    /// The bytes of each principal's notifications.
    holdings: Holdings,
}

/// A queued notification.
#[derive(Debug)]
pub struct NotificationEntry {
    pub notification: PresenceNotification,
    /// For a change of a member that watchers are told about, the group's number of members right after it.
    /// `None` if this gateway could not count them at that time. Only the leader can, from its `MemberLists`.
    /// So this number is not part of the fold.
    pub members: Option<usize>,
}

impl NotificationEntry {
    /// Returns the principal that pays for the notification: that of its session.
    pub fn principal(&self) -> Principal {
        Principal::of_session(&self.notification.subject.identity)
    }
}

impl Queue {
    /// Creates an empty queue whose memory is charged to `pool`, to the accounts in `hub`.
    pub fn new(pool: &Arc<Pool>, hub: HubId) -> Self {
        let mut holdings = Holdings::default();
        holdings.attach(pool, hub);
        Self {
            by_number: BTreeMap::new(),
            numbers: BTreeMap::new(),
            next_number: 0,
            owed_lists: BTreeMap::new(),
            by_group: BTreeSet::new(),
            deferred: BTreeMap::new(),
            holdings,
        }
    }

    pub fn len(&self) -> usize {
        self.by_number.len()
    }

    /// Returns the number of notifications that have ever been added.
    pub fn pushed_count(&self) -> u64 {
        self.next_number
    }

    /// Returns the principal whose notifications take the most memory, and their bytes.
    pub fn largest_holder(&self) -> Option<(Principal, usize)> {
        self.holdings.largest()
    }

    /// Adds a new notification, and gives it the next free index for its session and offset.
    pub fn push(&mut self, mut notification: PresenceNotification, members: Option<usize>) {
        let first = sort_key(NotificationKey {
            index: 0,
            ..notification.key()
        });
        let last = (
            first.0,
            NotificationKey {
                index: u32::MAX,
                ..notification.key()
            },
        );
        let previous = self.numbers.range(first..=last).next_back();
        notification.index = previous.map_or(0, |((_, key), _)| key.index.saturating_add(1));
        self.insert(notification, members);
    }

    /// Adds a notification that already has its index, such as one from a checkpoint. Replaces any
    /// notification with the same key, and an earlier one that owes its watcher the same list.
    pub fn insert(&mut self, notification: PresenceNotification, members: Option<usize>) {
        let principal = Principal::of_session(&notification.subject.identity);
        self.holdings.add(principal, memory_bytes(&notification));
        let replaced = self
            .numbers
            .insert(sort_key(notification.key()), self.next_number);
        self.remove_entry(replaced);
        if let Some((watcher, group)) = list_of(&notification) {
            self.remove_list(&watcher, &group);
            self.owed_lists.insert((watcher, group), self.next_number);
        }
        self.by_group
            .insert((notification.group.clone(), self.next_number));
        self.by_number.insert(
            self.next_number,
            NotificationEntry {
                notification,
                members,
            },
        );
        self.next_number += 1;
    }

    /// Returns a notification, if it is in the queue.
    pub fn get(&self, key: &NotificationKey) -> Option<&NotificationEntry> {
        self.by_number
            .get(self.numbers.get(&sort_key(key.clone()))?)
    }

    /// Returns the time of a notification, if it is in the queue.
    pub fn time_of(&self, key: &NotificationKey) -> Option<Time> {
        Some(self.get(key)?.notification.time)
    }

    /// Removes a notification, if it is in the queue.
    pub fn remove(&mut self, key: &NotificationKey) {
        let number = self.numbers.remove(&sort_key(key.clone()));
        self.remove_entry(number);
    }

    /// Removes the notifications of the records up to `offset`. A restored chunk may already have later ones.
    pub fn remove_up_to(&mut self, offset: Offset) {
        let removed = self
            .numbers
            .extract_if(.., |(_, key), _| key.offset <= offset);
        let numbers: Vec<u64> = removed.map(|(_, number)| number).collect();
        for number in numbers {
            self.remove_entry(Some(number));
        }
    }

    /// Removes the notification that owes `watcher` the list of `group`, if there is one.
    pub fn remove_list(&mut self, watcher: &ConnectionId, group: &GroupName) {
        if let Some(number) = self.owed_lists.get(&(watcher.clone(), group.clone()))
            && let Some(entry) = self.by_number.get(number)
        {
            self.remove(&entry.notification.key());
        }
    }

    fn remove_entry(&mut self, number: Option<u64>) {
        let Some((number, entry)) = number.and_then(|number| self.by_number.remove_entry(&number))
        else {
            return;
        };
        let bytes = memory_bytes(&entry.notification);
        self.holdings.remove(entry.principal(), bytes);
        if let Some(list) = list_of(&entry.notification) {
            self.owed_lists.remove(&list);
        }
        self.by_group.remove(&(entry.notification.group, number));
    }

    /// Iterates over the notifications that are not deferred, each with its number. It goes group by group, and ends with
    /// `last_group`.
    pub fn in_turns(
        &self,
        last_group: Option<GroupName>,
    ) -> impl Iterator<Item = (u64, &NotificationEntry)> {
        let end = last_group.map(|group| (group, u64::MAX));
        let start = end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.by_group.range((start, Bound::Unbounded));
        let earlier = end.into_iter().flat_map(|end| self.by_group.range(..=end));
        later
            .chain(earlier)
            .filter_map(|(_, number)| Some((*number, self.by_number.get(number)?)))
    }

    /// Leaves a notification out of `in_turns` until `end_deferral` is called for its principal.
    pub fn defer(&mut self, number: u64) {
        if let Some(entry) = self.by_number.get(&number) {
            self.by_group
                .remove(&(entry.notification.group.clone(), number));
            self.deferred
                .entry(entry.principal())
                .or_default()
                .push(number);
        }
    }

    pub fn end_deferral(&mut self, principal: Principal) {
        for number in self.deferred.remove(&principal).unwrap_or_default() {
            if let Some(entry) = self.by_number.get(&number) {
                self.by_group
                    .insert((entry.notification.group.clone(), number));
            }
        }
    }

    /// Iterates over the notifications from number `first` on, each with its number.
    pub fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, &NotificationEntry)> {
        self.by_number
            .range(first..)
            .map(|(number, entry)| (*number, entry))
    }

    /// Returns the notification that follows `key` among those of the same session, with its number.
    pub fn next_of_session(&self, key: &NotificationKey) -> Option<(u64, &NotificationEntry)> {
        let mut later = self
            .numbers
            .range((Bound::Excluded(sort_key(key.clone())), Bound::Unbounded));
        let (_, number) = later
            .next()
            .filter(|((_, next), _)| next.connection_id == key.connection_id)?;
        Some((*number, self.by_number.get(number)?))
    }

    /// Returns the chunk of each notification.
    pub fn chunks(&self) -> impl Iterator<Item = u16> {
        self.numbers.keys().map(|(chunk, _)| *chunk)
    }

    /// Returns a chunk's notifications, sorted by connection id, then offset, then index.
    pub fn in_chunk(&self, chunk: u16) -> impl Iterator<Item = &PresenceNotification> {
        let lowest = NotificationKey {
            connection_id: ConnectionId::new(""),
            offset: Offset(0),
            index: 0,
        };
        let numbers = self
            .numbers
            .range((chunk, lowest)..)
            .take_while(move |((other, _), _)| *other == chunk);
        numbers.filter_map(|(_, number)| Some(&self.by_number.get(number)?.notification))
    }
}

/// Returns the watcher and the group, if the notification is for one watcher: it gets the list, or learns that there is none.
fn list_of(notification: &PresenceNotification) -> Option<(ConnectionId, GroupName)> {
    if !matches!(
        notification.kind,
        PresenceKind::Present | PresenceKind::Suspended
    ) {
        return None;
    }
    let watcher = &notification.subject.identity.connection_id;
    Some((watcher.clone(), notification.group.clone()))
}

fn sort_key(key: NotificationKey) -> SortKey {
    (chunk_of(&key.connection_id), key)
}

fn memory_bytes(notification: &PresenceNotification) -> usize {
    let state = notification.member.group_state.as_ref();
    ENTRY_BYTES
        + state.map_or(0, |state| state.as_json().len())
        + notification.subject.size_bytes()
        + notification.group.as_str().len()
        + notification.member.metadata.memory_bytes()
}
