//! Decides which records behind a hole take effect.

use std::collections::{BTreeMap, BTreeSet};

use super::offers::Offers;
use super::refused_steps::RefusedSteps;
use super::retries::Retries;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::state::LogEntry;
use crate::hub::features::subscriptions::rebuild::Corrections;
use crate::log::{
    Body, CommandRecord, HistoryRecord, IdentifiedMessage, MessageRecord, MessageRef, Offset,
    PartSet, Record, Replayed, Streamed, SubscriptionRecord,
};
use crate::session::Rejection;

const REFUSED: Result<(), IgnoreReason> = Err(IgnoreReason::ConditionFailed);

/// What is known about the verdicts that the log does not store.
#[derive(Debug, Default)]
pub struct Verdicts {
    refused_steps: RefusedSteps,
    offers: Offers,
    retries: Retries,
    /// The places behind the first hole whose messages are in pages.
    paged: BTreeSet<MessageRef>,
    /// The first record behind a hole. The verdicts before it are exact.
    first_in_doubt: Option<Offset>,
    /// The offset of the last record so far that may have changed the rules for message ids.
    id_rules_changed_at: Offset,
    /// The offset of the last record so far after which a message may reach more than an earlier one.
    receivers_changed_at: Offset,
    /// The offsets at which subscriptions may start, which can lie before the records that create them.
    starts: BTreeSet<Offset>,
    /// The transactions with a request id that are kept without some of their messages.
    reduced: BTreeSet<Offset>,
    /// True if it is unknown which messages have had ids.
    are_rules_guessed: bool,
}

impl Verdicts {
    /// Notes that the state's rules may not be those that the following records have met.
    pub fn distrust_rules(&mut self) {
        self.are_rules_guessed = true;
    }

    /// Notes the offset of the record that has set the stored rules. Call it before the first call of `check`.
    pub fn add_rule_change(&mut self, offset: Offset) {
        self.retries.add_rule_change(offset);
    }

    /// Notes that the fold has passed a hole in which the record at `offset` has changed the rules.
    pub fn pass_lost_rule_change(&mut self, offset: Offset) {
        self.id_rules_changed_at = offset;
        self.receivers_changed_at = offset;
    }

    /// Notes that a subscription may start at `offset`. Pass all of them before the first call of `check`.
    pub fn add_start(&mut self, offset: Offset) {
        self.starts.insert(offset);
    }

    /// Takes the next intact record behind the first hole. Pass all of them before the first call of `check`.
    pub fn preview(&mut self, offset: Offset, record: &Record) {
        self.first_in_doubt.get_or_insert(offset);
        self.refused_steps.add(offset, record);
        self.offers.add(offset, record);
        self.retries.add(offset, record);
    }

    /// Notes that a page has the message at `place`. Pass all of them before the first call of `check`.
    pub fn add_paged(&mut self, place: MessageRef) {
        self.paged.insert(place);
    }

    /// Returns the reason to ignore a record, if there is one. May change which of its messages are left out.
    pub fn check(
        &mut self,
        state: &HubState,
        entry: &mut LogEntry,
        corrections: &BTreeMap<Offset, Corrections>,
    ) -> Result<(), IgnoreReason> {
        if self.refused_steps.contains(entry.offset) {
            return REFUSED;
        }
        let body = &entry.record.body;
        if let Body::Configured(configured) = body {
            let is_same = configured.rules.message_ids.as_ref() == state.rules.message_ids();
            if !is_same || self.are_rules_guessed {
                self.id_rules_changed_at = entry.offset;
            }
        }
        if may_change_receivers(body) {
            self.receivers_changed_at = entry.offset;
        }
        if let Body::Message(record) = body {
            return self.check_publish(state, entry, record);
        }
        let Body::Subscription(record) = body else {
            return state.check(entry);
        };
        match record {
            SubscriptionRecord::Changed(_) | SubscriptionRecord::Sealed => state.check(entry),
            SubscriptionRecord::Replayed(replayed) => {
                self.check_replay(state, entry.offset, replayed, corrections)
            }
            SubscriptionRecord::Worker(_)
            | SubscriptionRecord::Assigned(_)
            | SubscriptionRecord::Advanced(_)
            | SubscriptionRecord::Paged(_)
            | SubscriptionRecord::Checked(_)
            | SubscriptionRecord::Purged(_) => REFUSED,
        }
    }

    fn check_publish(
        &mut self,
        state: &HubState,
        entry: &mut LogEntry,
        record: &MessageRecord,
    ) -> Result<(), IgnoreReason> {
        if let Err(reason) = state.check(entry) {
            if self.is_certain(state, entry, reason) {
                return Err(reason);
            }
            if let MessageRecord::Streamed(streamed) = record
                && !may_be_next_step(state, entry.record, streamed, reason)
            {
                return Err(reason);
            }
        }
        let passed = self.passed_parts(state, entry);
        let mut refused = self.retried_parts(state, entry);
        refused.extend(&passed);
        let MessageRecord::Transaction(_) = record else {
            return if refused.is_empty() { Ok(()) } else { REFUSED };
        };
        let mut left_out = PartSet::default();
        for message in entry.identified {
            if entry.left_out.contains(message.part) && self.is_needless(state, entry, message) {
                left_out.insert(message.part);
            }
        }
        let was_accepted = self.was_accepted(state, entry, left_out);
        for part in refused {
            if left_out.contains(part) {
                continue;
            }
            // A transaction that takes effect leaves out only messages with ids. So if a message without an id was not
            // published, the whole transaction was refused. That a retry published the message is no proof of this if
            // the transaction is known to have been accepted, because both attempts may have published it.
            let is_unpublished = passed.contains(&part) || !was_accepted;
            if is_unpublished && !has_id(entry, part) && !self.are_rules_guessed {
                return REFUSED;
            }
            left_out.insert(part);
            if entry.record.key.request.is_some() {
                // A retry with the same request id may have published what is left out here.
                self.reduced.insert(entry.offset);
            }
        }
        entry.left_out = left_out;
        Ok(())
    }

    /// Returns true if the gateway must have had this `reason` too, or if the publish is not needed.
    fn is_certain(&self, state: &HubState, entry: &LogEntry, reason: IgnoreReason) -> bool {
        if let IgnoreReason::DuplicateRequest(_) = reason {
            let request = entry.record.key.request.as_ref();
            let original = request.and_then(|key| state.dedup.offset_of(key));
            let is_reduced = original.is_some_and(|offset| self.reduced.contains(&offset));
            return !is_reduced
                && !self.has_any_taken_effect(entry.offset)
                && self.can_stand_in(original, entry.offset);
        }
        if reason == IgnoreReason::Rejected(Rejection::DuplicateMessage) {
            let mut messages = entry.identified.iter();
            return messages.all(|message| self.is_needless(state, entry, message));
        }
        reason == IgnoreReason::Rejected(Rejection::TokenRevoked)
    }

    /// Returns true if a message whose id the state knows can be left out.
    fn is_needless(&self, state: &HubState, entry: &LogEntry, message: &IdentifiedMessage) -> bool {
        let offset = entry.offset;
        let part = message.part;
        if self.has_taken_effect(MessageRef { offset, part }) {
            return false;
        }
        let original = state.message_ids.offset_of(message.id);
        // New rules can make the gateway forget an id that the repair still knows.
        if original.is_some_and(|original| original < self.id_rules_changed_at) {
            return false;
        }
        self.can_stand_in(original, offset)
    }

    /// Returns true if the publish at `original` makes its retry at `offset` needless: either the gateway has ignored
    /// that retry too, or the retry reaches no more.
    fn can_stand_in(&self, original: Option<Offset>, offset: Offset) -> bool {
        let Some(original) = original else {
            return true;
        };
        if self.first_in_doubt.is_some_and(|first| original < first) {
            return true;
        }
        let is_start_between = self
            .starts
            .iter()
            .any(|start| original < *start && *start <= offset);
        original > self.receivers_changed_at && !is_start_between
    }

    /// Returns the indexes of the record's messages that a subscription has passed without having them.
    fn passed_parts(&self, state: &HubState, entry: &LogEntry) -> Vec<u32> {
        let mut parts = Vec::new();
        let Some(source) = MessageSource::published_by(&entry.record.body) else {
            return parts;
        };
        let offset = entry.offset;
        for (part, group) in source.queued_parts() {
            let place = MessageRef { offset, part };
            let mut takers = state.subscriptions.matching(group);
            if takers.any(|taker| self.offers.was_passed(taker.name(), group, place)) {
                parts.push(part);
            }
        }
        parts
    }

    /// Returns the indexes of the record's messages whose retries have taken effect in their place.
    fn retried_parts(&self, state: &HubState, entry: &LogEntry) -> Vec<u32> {
        let offset = entry.offset;
        let mut parts = Vec::new();
        for (part, retry) in self.retries_of(state, entry) {
            if self.has_taken_effect(retry) && !self.has_taken_effect(MessageRef { offset, part }) {
                parts.push(part);
            }
        }
        parts
    }

    /// Returns true if a transaction has taken effect, whatever its retries have: the hub may forget a request id early.
    /// One sign is a retry that has taken effect but lacks one of this attempt's messages, other than those `left_out`.
    fn was_accepted(&self, state: &HubState, entry: &LogEntry, left_out: PartSet) -> bool {
        if self.has_any_taken_effect(entry.offset) {
            return true;
        }
        let Some(source) = MessageSource::published_by(&entry.record.body) else {
            return false;
        };
        let groups = BTreeMap::from_iter(source.queued_parts());
        for (part, retry) in self.retries_of(state, entry) {
            if has_id(entry, part)
                && !left_out.contains(part)
                && let Some(group) = groups.get(&part)
                && self.has_any_taken_effect(retry.offset)
                && self.offers.was_passed_by_any(group, retry)
            {
                return true;
            }
        }
        false
    }

    fn retries_of(&self, state: &HubState, entry: &LogEntry) -> Vec<(u32, MessageRef)> {
        let rules = if self.are_rules_guessed {
            None
        } else {
            state.rules.message_ids()
        };
        self.retries.of(entry.offset, entry.record, rules)
    }

    /// Returns true if a subscription is known to have had a message of the record at `offset`.
    fn has_any_taken_effect(&self, offset: Offset) -> bool {
        let places = MessageRef::at(offset)..MessageRef::at(Offset(offset.0 + 1));
        self.offers.contains_any(places.clone()) || self.paged.range(places).next().is_some()
    }

    /// Returns true if a subscription is known to have had the message at `place`.
    fn has_taken_effect(&self, place: MessageRef) -> bool {
        self.offers.contains(place) || self.paged.contains(&place)
    }

    /// A replay's messages need not be dead here, because no death behind a hole counts. But each has only one copy.
    fn check_replay(
        &self,
        state: &HubState,
        offset: Offset,
        replayed: &Replayed,
        corrections: &BTreeMap<Offset, Corrections>,
    ) -> Result<(), IgnoreReason> {
        let id = replayed.subscription;
        let Some(subscription) = state.subscriptions.by_id(id) else {
            return REFUSED;
        };
        let none = Corrections::default();
        let corrections = corrections.get(&id).unwrap_or(&none);
        let name = subscription.name();
        for (message, part) in replayed.messages.iter().zip(0..) {
            let copy = MessageRef { offset, part };
            let was_passed = self.offers.was_passed(name, &message.group, copy);
            if was_passed || corrections.has_ended(subscription, message.origin) {
                return REFUSED;
            }
        }
        Ok(())
    }
}

fn has_id(entry: &LogEntry, part: u32) -> bool {
    entry.identified.iter().any(|message| message.part == part)
}

/// Returns true if a message that follows this record may be kept in places where an earlier one is not.
fn may_change_receivers(body: &Body) -> bool {
    matches!(
        body,
        Body::Configured(_)
            | Body::Command(CommandRecord::Emptied { .. })
            | Body::History(HistoryRecord::HistoryDeleted(_))
            | Body::Subscription(SubscriptionRecord::Changed(_))
    )
}

/// Returns true if a stream's step that the state refuses for `reason` may have taken effect.
fn may_be_next_step(
    state: &HubState,
    record: &Record,
    streamed: &Streamed,
    reason: IgnoreReason,
) -> bool {
    // A hole can make the fold wrong only about the record's lease and its producer epoch.
    let is_in_doubt = matches!(
        reason,
        IgnoreReason::Rejected(Rejection::Fenced | Rejection::Subscription(_))
    );
    // A refused part would take the place of the one that its producer's successor sent.
    let producer = record.producer;
    let is_fenced = producer.is_some_and(|epoch| state.producers.is_replaced(epoch));
    is_in_doubt && !is_fenced && state.streams.is_next_step(streamed)
}
