//! Finds the steps of streams that later records prove to have been refused.
//!
//! A stream has one step for each number. Behind a hole, a refused step must not be kept in the place of the one
//! that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use crate::log::{Body, MessageRecord, Offset, ProducerEpoch, Record, StreamChange, StreamOwner};
use crate::wire::{ErrorName, StreamId};

/// Looks at the intact records before they are folded.
#[derive(Debug, Default)]
pub struct Refusals {
    refused: BTreeSet<Offset>,
    /// The offset after the last record.
    next: Offset,
    /// The steps of each stream since its start and the last hole, oldest first.
    steps: BTreeMap<(StreamOwner, StreamId), Vec<Step>>,
    /// The offset of each producer's last `Producer` record, by the hash of its name.
    fenced_at: BTreeMap<u64, Offset>,
}

#[derive(Debug)]
struct Step {
    offset: Offset,
    number: u64,
    producer: Option<ProducerEpoch>,
    /// True for a leader's end of a closing stream. It has the number at which the stream was frozen.
    ends_closing: bool,
}

impl Refusals {
    /// Returns true if the record at `offset` is known to have had no effect.
    pub fn contains(&self, offset: Offset) -> bool {
        self.refused.contains(&offset)
    }

    /// Takes the next intact record.
    pub fn add(&mut self, offset: Offset, record: &Record) {
        if offset != self.next {
            // The lost records may explain why a number is used again.
            self.steps.clear();
        }
        self.next = Offset(offset.0 + 1);
        if let Body::Producer(producer) = record.body {
            self.fenced_at.insert(producer.name_hash, offset);
        }
        let Body::Message(MessageRecord::Streamed(streamed)) = &record.body else {
            return;
        };
        let error = streamed.error().map(|error| error.name);
        let step = Step {
            offset,
            number: streamed.number,
            producer: record.producer,
            ends_closing: matches!(error, Some(ErrorName::Stale | ErrorName::Cancelled)),
        };
        let key = (streamed.stream.owner(), streamed.stream.id.clone());
        let mut steps = self.steps.remove(&key).unwrap_or_default();
        if streamed.change == StreamChange::Start {
            steps.clear();
        }
        for earlier in steps.iter().rev() {
            if earlier.number < step.number {
                break;
            }
            let was_frozen = step.ends_closing && !earlier.ends_closing;
            if was_frozen || self.was_fenced(earlier, &step) {
                self.refused.insert(earlier.offset);
            }
        }
        steps.push(step);
        self.steps.insert(key, steps);
    }

    /// Returns true if `later` has a newer epoch of the same producer, which began before `earlier`.
    fn was_fenced(&self, earlier: &Step, later: &Step) -> bool {
        let (Some(old), Some(new)) = (earlier.producer, later.producer) else {
            return false;
        };
        let fenced_at = self.fenced_at.get(&new.name_hash);
        old.name_hash == new.name_hash
            && old.serial < new.serial
            && fenced_at.is_none_or(|offset| *offset < earlier.offset)
    }
}
