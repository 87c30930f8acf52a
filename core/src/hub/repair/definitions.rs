//! Makes up for lost changes of the rules and the subscriptions, with the stored definitions.
//!
//! The definitions were stored after the hole, so they may include later changes too. At the hole, the repair takes from
//! them only what the lost records may have changed. It takes the rest when it reaches the definitions' own offset, so
//! that the records in between are folded with the settings that applied when they were written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::hub::features::HubState;
use crate::hub::features::subscriptions::rebuild::Corrections;
use crate::log::{
    Body, DefinitionsCheckpoint, HistoryRecord, Offset, Record, SubscriptionChange,
    SubscriptionDefinition, SubscriptionRecord, SubscriptionStart,
};

/// The stored definitions, and what the intact records add to them.
#[derive(Debug)]
pub struct Definitions {
    /// The stored definitions, with the offset of the last record that they include.
    stored: Option<(Offset, DefinitionsCheckpoint)>,
    /// The offsets of the `Configured` records that are known to have taken effect.
    configured: BTreeSet<Offset>,
    /// The log start that the leader asked for, by the offset of each `LogStart` record. The state's log start can be
    /// lower: behind a hole, the repair ignores the records that move backlogs into pages, so the state believes that
    /// its subscriptions still need the older records.
    log_starts: BTreeMap<Offset, Offset>,
}

impl Definitions {
    pub fn new(stored: Option<(Offset, DefinitionsCheckpoint)>) -> Self {
        let last = stored
            .as_ref()
            .and_then(|(_, it)| it.rules.configured_offset);
        Self {
            stored,
            configured: last.into_iter().map(Offset).collect(),
            log_starts: BTreeMap::new(),
        }
    }

    pub fn stored(&self) -> Option<&DefinitionsCheckpoint> {
        self.stored.as_ref().map(|(_, stored)| stored)
    }

    pub fn covered_offset(&self) -> Option<Offset> {
        self.stored.as_ref().map(|(offset, _)| *offset)
    }

    /// Returns the offset of the last record that is known to have emptied the hub.
    pub fn emptied_at(&self) -> Option<Offset> {
        self.stored()?.emptied_at
    }

    /// Returns the definitions if they include the record at `offset`.
    fn covering(&self, offset: Offset) -> Option<&DefinitionsCheckpoint> {
        self.stored()
            .filter(|_| Some(offset) <= self.covered_offset())
    }

    /// Takes an intact record behind the first hole, before any is folded. If the record may create a subscription,
    /// returns the first offset of that.
    pub fn preview(&mut self, offset: Offset, record: &Record) -> Option<Offset> {
        if let Body::Configured(configured) = &record.body {
            self.configured.extend(configured.previous);
        }
        if let Body::History(HistoryRecord::LogStart(start)) = record.body {
            let start = self.log_start_at(offset).max(start.min(offset));
            self.log_starts.insert(offset, start);
        }
        let Body::Subscription(SubscriptionRecord::Changed(change)) = &record.body else {
            return None;
        };
        Some(self.first_offset(change, offset))
    }

    fn log_start_at(&self, offset: Offset) -> Offset {
        let latest = self.log_starts.range(..=offset).next_back();
        latest.map_or(Offset(0), |(_, start)| *start)
    }

    /// Returns the offset of the last record in a `hole` that is known to have changed the rules.
    pub fn last_rule_change_in(&self, hole: &Range<Offset>) -> Option<Offset> {
        self.configured.range(hole.clone()).next_back().copied()
    }

    /// Returns true if the rules at the end of a `hole` are neither those of `state` nor the stored ones.
    pub fn lacks_rules_after(&self, state: &HubState, hole: &Range<Offset>) -> bool {
        let lost_change = self.last_rule_change_in(hole);
        let covering = self.covering(hole.start);
        let stored_change = covering.and_then(|it| it.rules.configured_offset);
        (lost_change.is_some() || state.applied().is_none())
            && lost_change.map(|offset| offset.0) != stored_change
    }

    /// Brings the rules and the subscriptions to the end of a `hole`.
    pub fn pass_hole(
        &self,
        state: &mut HubState,
        hole: &Range<Offset>,
        corrections: &mut BTreeMap<Offset, Corrections>,
    ) {
        let covering = self.covering(hole.start);
        let lost_change = self.last_rule_change_in(hole);
        // A state that has applied no record may have been given the last rules.
        if lost_change.is_some() || state.applied().is_none() {
            let mut rules =
                covering.map_or_else(|| state.definitions().rules, |it| it.rules.clone());
            rules.configured_offset = lost_change.map(|offset| offset.0);
            state.restore_rules(&rules);
        }
        for subscription in state.subscriptions.iter() {
            let own = corrections.entry(subscription.created()).or_default();
            own.missed.push(hole.clone());
        }
        if let Some(stored) = covering {
            let all = stored.subscriptions.iter();
            let created = all.filter(|definition| hole.contains(&definition.created));
            add(state, created.cloned().collect(), hole.end, corrections);
        }
        self.catch_up(state, hole, corrections);
    }

    /// Prepares for a record behind a hole. Returns false if that is known to have had no effect.
    pub fn prepare(
        &self,
        state: &mut HubState,
        offset: Offset,
        record: &Record,
        corrections: &mut BTreeMap<Offset, Corrections>,
    ) -> bool {
        // An `Emptied` record that retries a lost one had no effect. An older subscription that has outlived it shows that.
        if record.body.empties_hub()
            && let Some(stored) = self.covering(offset)
        {
            let mut all = stored.subscriptions.iter();
            return all.all(|definition| definition.created > offset);
        }
        let Body::Subscription(SubscriptionRecord::Changed(change)) = &record.body else {
            return true;
        };
        let existing = state.subscriptions.get(&change.name);
        let existing = existing.map(|subscription| subscription.created());
        let first = self.first_offset(change, offset);
        let Some(stored) = self.covering(offset) else {
            return existing.is_some() || first >= self.log_start_at(offset);
        };
        let mut all = stored.subscriptions.iter();
        let Some(definition) = all.find(|definition| definition.name == change.name) else {
            return true;
        };
        if definition.created == offset {
            let mut definition = definition.clone();
            definition.start = definition.start.min(first);
            add(state, vec![definition], Offset(offset.0 + 1), corrections);
        }
        // Skip a deletion of this subscription: the definitions are newer, and still have it.
        change.settings.is_some() || existing != Some(definition.created)
    }

    /// Returns the first offset of the subscription that the record at `offset` would create.
    fn first_offset(&self, change: &SubscriptionChange, offset: Offset) -> Offset {
        match change.start {
            SubscriptionStart::New => offset,
            SubscriptionStart::First => self.log_start_at(offset),
            SubscriptionStart::After(after) => Offset(after.0.saturating_add(1)),
        }
    }

    /// Gives the state exactly the stored subscriptions, if the offsets that have just been `passed` include theirs.
    pub fn catch_up(
        &self,
        state: &mut HubState,
        passed: &Range<Offset>,
        corrections: &mut BTreeMap<Offset, Corrections>,
    ) {
        if let Some((covered_offset, stored)) = &self.stored
            && passed.contains(covered_offset)
        {
            redefine(state, &stored.subscriptions, passed.end, corrections);
        }
    }
}

/// Creates subscriptions that have missed the records before `end`. They replace those with the same names.
fn add(
    state: &mut HubState,
    new: Vec<SubscriptionDefinition>,
    end: Offset,
    corrections: &mut BTreeMap<Offset, Corrections>,
) {
    let mut all = state.subscriptions.definitions();
    all.retain(|old| new.iter().all(|definition| definition.name != old.name));
    all.extend(new);
    redefine(state, &all, end, corrections);
}

/// Makes the subscriptions match `definitions`. Those that are new have missed the records before `end`.
fn redefine(
    state: &mut HubState,
    definitions: &[SubscriptionDefinition],
    end: Offset,
    corrections: &mut BTreeMap<Offset, Corrections>,
) {
    let log_start = state.readable_log().map_or(end, |log| log.start());
    for (id, import_start) in state.subscriptions.redefine(definitions, log_start, end) {
        // The subscription may have imported messages from before `import_start`, which pages may still have.
        let mut missed = vec![Offset(0)..import_start, id..end];
        missed.retain(|offsets| !offsets.is_empty());
        corrections.entry(id).or_default().missed = missed;
    }
}
