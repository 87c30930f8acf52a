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
use std::ops::AddAssign;

use super::held_pages;
use crate::log::{AgedMessage, HeldPage, MessageRef, Offset, OpenMessage, OrderCheckpoint};
use crate::wire::GroupName;

/// The approximate memory of a line without its group's name and its messages, in bytes.
const LINE_BYTES: usize = 192;
/// The approximate memory of a message's entries in its line, in bytes.
pub const ENTRY_BYTES: usize = 96;

/// A number of messages, and their size in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Total {
    pub count: u64,
    pub bytes: u64,
}

impl AddAssign for Total {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }
}

/// The lines of a subscription's groups.
#[derive(Debug, Default)]
pub struct Order {
    /// No line is empty.
    lines: BTreeMap<GroupName, Line>,
    /// The group of each message in `lines`.
    groups: BTreeMap<MessageRef, GroupName>,
    held: BTreeMap<MessageRef, OpenMessage>,
    /// The held messages that are the first of their lines.
    ready: BTreeSet<MessageRef>,
    /// The total length of the names in `lines`.
    name_bytes: usize,
}

#[derive(Debug, Default)]
struct Line {
    places: VecDeque<MessageRef>,
    /// The number and the size of the line's held messages.
    held: Total,
}

impl Order {
    /// Restores the lines. `stored` must have the messages of its pages: see [`held_pages::merge`].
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

    /// Returns the stored form, which refers to `pages`. `subscription` is the id of the subscription.
    pub fn to_checkpoint(&self, subscription: Offset) -> OrderCheckpoint {
        let mut stored = OrderCheckpoint::default();
        let mut unpaged_from = MessageRef::default();
        for (id, places) in held_pages::divide(subscription, &self.held) {
            stored.pages.push(id);
            unpaged_from = places.end().next();
        }
        for (&place, &message) in self.held.range(unpaged_from..) {
            stored.held.insert(place, message);
        }
        for (group, line) in &self.lines {
            let mut places = VecDeque::new();
            for &place in &line.places {
                if place >= unpaged_from || !self.held.contains_key(&place) {
                    places.push_back(place);
                }
            }
            if !places.is_empty() {
                stored.lines.insert(group.clone(), places);
            }
        }
        stored
    }

    /// Returns the pages that `to_checkpoint` lists, each with its id.
    pub fn pages(&self, subscription: Offset) -> Vec<(u64, HeldPage)> {
        let mut pages = Vec::new();
        for (id, places) in held_pages::divide(subscription, &self.held) {
            let mut page = HeldPage::default();
            for (&origin, message) in self.held.range(places) {
                let group = self.groups[&origin].clone();
                page.groups.entry(group).or_default().push(AgedMessage {
                    origin,
                    serial: message.serial,
                    published_at: message.published_at,
                    bytes: message.bytes,
                });
            }
            pages.push((id, page));
        }
        pages
    }

    /// Returns the approximate memory of the lines, in bytes. The held messages' own entries come on top.
    pub fn memory_bytes(&self) -> usize {
        self.name_bytes + self.lines.len() * LINE_BYTES + self.groups.len() * ENTRY_BYTES
    }

    /// Returns the held messages by their places.
    pub fn held(&self) -> &BTreeMap<MessageRef, OpenMessage> {
        &self.held
    }

    /// Returns the held messages of a group by their places.
    pub fn held_of(&self, group: &GroupName) -> BTreeMap<MessageRef, OpenMessage> {
        let line = self.lines.get(group);
        let places = line.into_iter().flat_map(|line| &line.places);
        places
            .filter_map(|place| Some((*place, *self.held.get(place)?)))
            .collect()
    }

    /// Returns the number and the size of a group's held messages.
    pub fn total_of(&self, group: &GroupName) -> Total {
        self.lines
            .get(group)
            .map_or_else(Total::default, |line| line.held)
    }

    /// Returns the group with the longest line.
    pub fn longest_group(&self) -> Option<&GroupName> {
        let (group, _) = self
            .lines
            .iter()
            .max_by_key(|(_, line)| line.places.len())?;
        Some(group)
    }

    /// Returns the places of the held messages that may be leased, in order.
    pub fn ready(&self) -> impl ExactSizeIterator<Item = MessageRef> {
        self.ready.iter().copied()
    }

    pub fn is_ready(&self, place: MessageRef) -> bool {
        self.ready.contains(&place)
    }

    /// Returns the first message of a group's line, or `None` if the group is not busy.
    pub fn first_of(&self, group: &GroupName) -> Option<MessageRef> {
        self.lines.get(group)?.places.front().copied()
    }

    /// Returns the last message of a group's line, or `None` if the group is not busy.
    pub fn last_of(&self, group: &GroupName) -> Option<MessageRef> {
        self.lines.get(group)?.places.back().copied()
    }

    /// Returns the message that follows the one at `place` in its line.
    pub fn next_after(&self, place: MessageRef) -> Option<MessageRef> {
        let (line, index) = self.find(place)?;
        line.get(index + 1).copied()
    }

    /// Iterates over the message at `place` and those that follow it in its line.
    pub fn line_from(&self, place: MessageRef) -> impl Iterator<Item = MessageRef> {
        let found = self.find(place).into_iter();
        found.flat_map(|(line, index)| line.range(index..).copied())
    }

    /// Returns the number of messages before the one at `place` in its line.
    pub fn count_before(&self, place: MessageRef) -> Option<usize> {
        self.find(place).map(|(_, index)| index)
    }

    fn find(&self, place: MessageRef) -> Option<(&VecDeque<MessageRef>, usize)> {
        let line = &self.lines.get(self.groups.get(&place)?)?.places;
        Some((line, line.binary_search(&place).ok()?))
    }

    /// Adds a message that the cursor has just passed to the end of its group's line.
    pub fn push(&mut self, group: &GroupName, place: MessageRef) {
        // All messages of a line share one copy of the name.
        let known = self.lines.get_key_value(group);
        let group = known.map_or(group, |(shared, _)| shared).clone();
        let line = &mut self.lines.entry(group.clone()).or_default().places;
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
        if let Some(line) = self.lines.get_mut(group) {
            line.held.count += 1;
            line.held.bytes += u64::from(message.bytes);
        }
    }

    /// Takes a held message for a lease. It stays in its line. Returns `None` unless it is the first there.
    pub fn take_ready(&mut self, place: MessageRef) -> Option<OpenMessage> {
        if !self.is_ready(place) {
            return None;
        }
        self.take_held(place)
    }

    fn take_held(&mut self, place: MessageRef) -> Option<OpenMessage> {
        let message = self.held.remove(&place)?;
        self.ready.remove(&place);
        let line = self.lines.get_mut(self.groups.get(&place)?)?;
        line.held.count -= 1;
        line.held.bytes -= u64::from(message.bytes);
        Some(message)
    }

    /// Removes a message from its line, if it is in one. Returns it if it was held.
    pub fn remove(&mut self, place: MessageRef) -> Option<OpenMessage> {
        let held = self.take_held(place);
        let group = self.groups.remove(&place)?;
        let line = &mut self.lines.get_mut(&group)?.places;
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
        held
    }
}
