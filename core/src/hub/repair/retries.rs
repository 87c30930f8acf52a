//! Finds the later attempts of a publish.
//!
//! A hub accepts only one attempt while it remembers the id. So a retry that has taken effect shows that the attempts
//! before it were refused. If the hub had to forget the id early, each message that the retry has published still reaches
//! every subscription that those attempts do.

use std::collections::BTreeMap;

use crate::hub::base::messages::MessageSource;
use crate::log::{
    Body, IdentifiedMessage, MessageIdRules, MessageRef, Offset, Record, RequestDigest, Time,
};

const NO_END: Offset = Offset(u64::MAX);

/// What all attempts of a message have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Id {
    Message(RequestDigest),
    /// With the message's index in the request.
    Request(RequestDigest, u32),
}

/// Looks at the intact records behind the first hole before they are folded.
#[derive(Debug, Default)]
pub struct Retries {
    /// The time of each attempt.
    attempts: BTreeMap<(Id, MessageRef), Time>,
    /// The rules for message ids that each `Configured` record has. `None` if it has none, or has not been seen.
    id_rules: BTreeMap<Offset, Option<MessageIdRules>>,
}

impl Retries {
    /// Notes that the record at `offset`, which may be lost, has changed the rules.
    pub fn add_rule_change(&mut self, offset: Offset) {
        self.id_rules.entry(offset).or_default();
    }

    /// Takes the next intact record.
    pub fn add(&mut self, offset: Offset, record: &Record) {
        if let Body::Configured(configured) = &record.body {
            let rules = configured.rules.message_ids.clone();
            self.id_rules.insert(offset, rules);
            if let Some(previous) = configured.previous {
                self.add_rule_change(previous);
            }
        }
        for (part, id) in ids_in(record) {
            let place = MessageRef { offset, part };
            self.attempts.insert((id, place), record.time);
        }
    }

    /// Returns the later attempts that the hub would have ignored if the record at `offset` had taken effect, each after
    /// the index of the message that it repeats. `rules` are those that the record has met, if they are known.
    pub fn of(
        &self,
        offset: Offset,
        record: &Record,
        rules: Option<&MessageIdRules>,
    ) -> Vec<(u32, MessageRef)> {
        let start = MessageRef::at(Offset(offset.0 + 1));
        let mut retries = Vec::new();
        for (part, id) in ids_in(record) {
            let (seconds, end) = match (id, record.key.request, rules) {
                (Id::Request(..), Some(request), _) => (request.window_seconds, NO_END),
                (Id::Message(_), _, Some(rules)) => {
                    (rules.window_seconds, self.end_of(rules, offset))
                }
                _ => continue,
            };
            let end = MessageRef::at(end);
            let forgotten_at = record.time.plus_seconds(seconds.into());
            for (&(_, place), &time) in self.attempts.range((id, start)..(id, end)) {
                if time >= forgotten_at {
                    break;
                }
                retries.push((part, place));
            }
        }
        retries
    }

    /// Returns the offset of the first record after `offset` that may replace `rules` by others.
    fn end_of(&self, rules: &MessageIdRules, offset: Offset) -> Offset {
        for (&changed_at, new) in self.id_rules.range(Offset(offset.0 + 1)..) {
            if new.as_ref() != Some(rules) {
                return changed_at;
            }
        }
        NO_END
    }
}

/// Returns the ids of a record's messages, each after the index of its message.
fn ids_in(record: &Record) -> Vec<(u32, Id)> {
    let mut ids = Vec::new();
    for message in IdentifiedMessage::all_in(&record.body, record.producer) {
        ids.push((message.part, Id::Message(message.digest())));
    }
    if let Some(request) = record.key.request
        && let Some(source) = MessageSource::published_by(&record.body)
    {
        for (part, _) in source.queued_parts() {
            ids.push((part, Id::Request(request.digest, part)));
        }
    }
    ids
}
