//! Finds the messages that a subscription's deliveries prove it never had.
//!
//! A leader offers the waiting messages in the order of their places, and skips none. Each of its records names the
//! one before it. So if an unbroken chain of such records has passed a message without offering it, that message was
//! refused. Behind a hole, it must not be kept in the place of its retry, whose key a worker has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::log::{Body, MessageRef, Offset, Record, SubscriptionRecord};
use crate::wire::{GroupName, SubscriptionName};

/// The last place of each group that a chain has offered.
type LastPlaces = BTreeMap<GroupName, MessageRef>;

/// Looks at the intact records behind the first hole before they are folded.
#[derive(Debug, Default)]
pub struct Offers {
    /// The places of the messages that have been offered, held or aged.
    offered: BTreeSet<MessageRef>,
    /// For each `Assigned` and `Advanced` record, the start of its chain: the offset of a creation, a purge or a
    /// record that has not been seen.
    starts: BTreeMap<Offset, Offset>,
    /// Each subscription's chains, by their starts.
    chains: BTreeMap<SubscriptionName, BTreeMap<Offset, LastPlaces>>,
}

impl Offers {
    /// Takes the next intact record.
    pub fn add(&mut self, offset: Offset, record: &Record) {
        if let Body::Subscription(SubscriptionRecord::Advanced(advanced)) = &record.body {
            self.link(offset, advanced.previous);
            let aged = advanced.aged_waiting.iter();
            self.offered.extend(aged.map(|message| message.origin));
        }
        let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body else {
            return;
        };
        let start = self.link(offset, assigned.previous);
        let chains = self.chains.entry(assigned.subscription.clone());
        let last_places = chains.or_default().entry(start).or_default();
        let leased = assigned.messages.iter().map(|it| (&it.group, it.origin));
        let held = assigned
            .held
            .iter()
            .map(|it| (&it.group, it.message.origin));
        for (group, place) in leased.chain(held) {
            self.offered.insert(place);
            let last = last_places.entry(group.clone()).or_insert(place);
            *last = place.max(*last);
        }
    }

    /// Adds the record at `offset` to the chain of the one at `previous`, and returns that chain's start.
    fn link(&mut self, offset: Offset, previous: Offset) -> Offset {
        let start = self.starts.get(&previous).copied().unwrap_or(previous);
        self.starts.insert(offset, start);
        start
    }

    /// Returns true if a subscription has offered, held or aged the message at `place`.
    pub fn contains(&self, place: MessageRef) -> bool {
        self.offered.contains(&place)
    }

    /// Like `contains`, for any of these `places`.
    pub fn contains_any(&self, places: Range<MessageRef>) -> bool {
        self.offered.range(places).next().is_some()
    }

    /// Like `was_passed`, for any subscription.
    pub fn was_passed_by_any(&self, group: &GroupName, place: MessageRef) -> bool {
        let mut names = self.chains.keys();
        names.any(|name| self.was_passed(name, group, place))
    }

    /// Returns true if a subscription has passed the message at `place` without having it. Only a later message of
    /// the same group counts as proof, because the subscription's patterns may be in doubt.
    pub fn was_passed(
        &self,
        name: &SubscriptionName,
        group: &GroupName,
        place: MessageRef,
    ) -> bool {
        let Some(chains) = self.chains.get(name) else {
            return false;
        };
        let Some((_, last_places)) = chains.range(..place.offset).next_back() else {
            return false;
        };
        last_places.get(group) > Some(&place) && !self.offered.contains(&place)
    }
}
