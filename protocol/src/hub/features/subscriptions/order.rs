//! Keeps the messages of each group in order, in a subscription that is `ordered`. This is hub-wide state.
//!
//! A group's unfinished open messages form its line, in the order of their places. Only the first of a line may be
//! leased or delayed. The others are held: the cursor has passed them, so that it can reach other groups.
//!
//! ```text
//! group a:  leased   held  held
//! group b:  delayed  held
//! group c:  held     held          its first is ready: the message before it has ended
//! ```
//!
//! A message leaves its line when it is completed, dies or is dropped. A subscription that is not `ordered` has no
//! lines.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::log::{MessageRef, OpenMessage, OrderCheckpoint};
use crate::wire::GroupName;

/// The number of held messages at which the cursor stops. All gateways must lease the same messages, so changing
/// this number needs a new record version.
pub const HELD_MAX: usize = 10_000;

/// The approximate memory of a line without its group's name and its messages, in bytes.
const LINE_BYTES: usize = 192;
/// The approximate memory of a message's entries in its line, in bytes.
const ENTRY_BYTES: usize = 96;

/// The lines of a subscription's groups.
#[derive(Debug, Default)]
pub struct Order {
    /// No line is empty.
    lines: BTreeMap<GroupName, VecDeque<MessageRef>>,
    /// The group of each message in `lines`.
    groups: BTreeMap<MessageRef, GroupName>,
    held: BTreeMap<MessageRef, OpenMessage>,
    /// The held messages that are the first of their lines.
    ready: BTreeSet<MessageRef>,
    /// The total length of the names in `lines`.
    name_bytes: usize,
}

impl Order {
    pub fn restore(stored: OrderCheckpoint) -> Self {
        let mut order = Self::default();
        for (group, places) in &stored.lines {
            for &place in places {
                match stored.held.get(&place) {
                    Some(message) => order.hold(group, place, *message),
                    None => order.push(group, place),
                }
            }
        }
        order
    }

    pub fn to_checkpoint(&self) -> OrderCheckpoint {
        OrderCheckpoint {
            lines: self.lines.clone(),
            held: self.held.clone(),
        }
    }

    /// Returns the approximate memory of the lines, in bytes. The held messages' own entries come on top.
    pub fn memory_bytes(&self) -> usize {
        self.name_bytes + self.lines.len() * LINE_BYTES + self.groups.len() * ENTRY_BYTES
    }

    /// Returns the held messages by their places.
    pub fn held(&self) -> &BTreeMap<MessageRef, OpenMessage> {
        &self.held
    }

    /// Returns true if the cursor must stop.
    pub fn is_full(&self) -> bool {
        self.held.len() >= HELD_MAX
    }

    /// Returns the group with the longest line.
    pub fn longest_group(&self) -> Option<&GroupName> {
        let (group, _) = self.lines.iter().max_by_key(|(_, line)| line.len())?;
        Some(group)
    }

    /// Returns the places of the held messages that may be leased, in order.
    pub fn ready(&self) -> impl Iterator<Item = MessageRef> {
        self.ready.iter().copied()
    }

    pub fn is_ready(&self, place: MessageRef) -> bool {
        self.ready.contains(&place)
    }

    /// Returns the last message of a group's line, or `None` if the group is not busy.
    pub fn last_of(&self, group: &GroupName) -> Option<MessageRef> {
        self.lines.get(group)?.back().copied()
    }

    /// Returns the message that follows the one at `place` in its line.
    pub fn next_after(&self, place: MessageRef) -> Option<MessageRef> {
        let (line, index) = self.find(place)?;
        line.get(index + 1).copied()
    }

    /// Returns the number of messages before the one at `place` in its line.
    pub fn count_before(&self, place: MessageRef) -> Option<usize> {
        self.find(place).map(|(_, index)| index)
    }

    fn find(&self, place: MessageRef) -> Option<(&VecDeque<MessageRef>, usize)> {
        let line = self.lines.get(self.groups.get(&place)?)?;
        Some((line, line.binary_search(&place).ok()?))
    }

    /// Adds a message that the cursor has just passed to the end of its group's line.
    pub fn push(&mut self, group: &GroupName, place: MessageRef) {
        // All messages of a line share one copy of the name.
        let known = self.lines.get_key_value(group);
        let group = known.map_or(group, |(shared, _)| shared).clone();
        let line = self.lines.entry(group.clone()).or_default();
        if line.is_empty() {
            self.name_bytes += group.as_str().len();
        }
        line.push_back(place);
        self.groups.insert(place, group);
    }

    /// Like `push`, for a message that gets no lease yet.
    pub fn hold(&mut self, group: &GroupName, place: MessageRef, message: OpenMessage) {
        if self.last_of(group).is_none() {
            self.ready.insert(place);
        }
        self.push(group, place);
        self.held.insert(place, message);
    }

    /// Takes a held message for a lease. It stays in its line. Returns `None` unless it is the first there.
    pub fn take_ready(&mut self, place: MessageRef) -> Option<OpenMessage> {
        self.ready.take(&place)?;
        self.held.remove(&place)
    }

    /// Removes a message from its line, if it is in one. Returns it if it was held.
    pub fn remove(&mut self, place: MessageRef) -> Option<OpenMessage> {
        let group = self.groups.remove(&place)?;
        let line = self.lines.get_mut(&group)?;
        line.remove(line.binary_search(&place).ok()?);
        if line.len() < line.capacity() / 4 {
            line.shrink_to_fit();
        }
        match line.front() {
            Some(first) if self.held.contains_key(first) => {
                self.ready.insert(*first);
            }
            Some(_) => {}
            None => {
                self.lines.remove(&group);
                self.name_bytes -= group.as_str().len();
            }
        }
        self.ready.remove(&place);
        self.held.remove(&place)
    }
}
