//! A set of open messages that no worker has: a subscription's delayed messages, or its dead letters.

use std::collections::{BTreeMap, BTreeSet};

use crate::log::{MessageRef, OpenMessage, ReasonRef, Time};

/// Open messages, which can be visited in the order of their places or of their `time`.
#[derive(Debug, Default)]
pub struct Parked {
    by_place: BTreeMap<MessageRef, OpenMessage>,
    by_time: BTreeSet<(Time, MessageRef)>,
}

impl Parked {
    pub fn restore(by_place: BTreeMap<MessageRef, OpenMessage>) -> Self {
        let by_time = by_place
            .iter()
            .map(|(place, message)| (message.time, *place))
            .collect();
        Self { by_place, by_time }
    }

    pub fn len(&self) -> usize {
        self.by_place.len()
    }

    pub fn by_place(&self) -> &BTreeMap<MessageRef, OpenMessage> {
        &self.by_place
    }

    pub fn by_time(&self) -> impl Iterator<Item = (Time, MessageRef)> {
        self.by_time.iter().copied()
    }

    /// Returns the earliest `time` that is later than `now`.
    pub fn next_time_after(&self, now: Time) -> Option<Time> {
        let start = (now.plus_ms(1), MessageRef::default());
        self.by_time.range(start..).next().map(|(time, _)| *time)
    }

    /// Returns the number of messages whose `time` is `now` or earlier. It visits each of those.
    pub fn count_through(&self, now: Time) -> usize {
        self.by_time().take_while(|(time, _)| *time <= now).count()
    }

    /// Returns the messages' reasons.
    pub fn reasons_mut(&mut self) -> impl Iterator<Item = &mut Option<ReasonRef>> {
        self.by_place
            .values_mut()
            .map(|message| &mut message.reason)
    }

    pub fn insert(&mut self, place: MessageRef, message: OpenMessage) {
        self.by_time.insert((message.time, place));
        self.by_place.insert(place, message);
    }

    pub fn remove(&mut self, place: MessageRef) -> Option<OpenMessage> {
        let message = self.by_place.remove(&place)?;
        self.by_time.remove(&(message.time, place));
        Some(message)
    }
}
