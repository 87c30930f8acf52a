//! Finds the later attempts of a publish.
//!
//! A hub accepts only one attempt while it remembers the id. So a retry that has taken effect shows that the attempts
//! before it were refused. If the hub had to forget the id early, the retry still reaches every subscription that they do.

use std::collections::{BTreeMap, BTreeSet};

use crate::hub::base::messages::MessageSource;
use crate::log::{
    Body, IdentifiedMessage, MESSAGE_ID_KEY, MessageRef, Offset, Record, RequestDigest, Time,
};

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
    /// The offsets of the records that may change for how long ids are remembered.
    rule_changes: BTreeSet<Offset>,
}

impl Retries {
    /// Takes the next intact record.
    pub fn add(&mut self, offset: Offset, record: &Record) {
        if let Body::Configured(_) = record.body {
            self.rule_changes.insert(offset);
        }
        for (part, id) in ids_in(record) {
            let place = MessageRef { offset, part };
            self.attempts.insert((id, place), record.time);
        }
    }

    /// Returns the later attempts that the hub would have ignored if the record at `offset` had taken effect, each after
    /// the index of the message that it repeats. `message_seconds` is the time for which message ids are remembered.
    pub fn of(
        &self,
        offset: Offset,
        record: &Record,
        message_seconds: u32,
    ) -> Vec<(u32, MessageRef)> {
        let next_change = self.rule_changes.range(offset..).next();
        let start = MessageRef::at(Offset(offset.0 + 1));
        let end = MessageRef::at(next_change.copied().unwrap_or(Offset(u64::MAX)));
        let mut retries = Vec::new();
        for (part, id) in ids_in(record) {
            let seconds = match (id, record.key.request) {
                (Id::Request(..), Some(request)) => request.window_seconds,
                _ => message_seconds,
            };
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
}

/// Returns the ids of a record's messages, each after the index of its message.
fn ids_in(record: &Record) -> Vec<(u32, Id)> {
    let mut ids = Vec::new();
    for message in IdentifiedMessage::all_in(&record.body, record.producer, MESSAGE_ID_KEY) {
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
