//! Finds the steps of streams that later records prove to have been refused.
//!
//! A stream has one step for each number. Behind a hole, a refused step must not be kept in the place of the one
//! that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::log::{
    Body, MessageRecord, Offset, OpenStream, ProducerEpoch, Record, Stream, StreamChange,
    StreamOwner, Streamed,
};
use crate::wire::{ErrorName, StreamId};

/// Looks at the intact records before they are folded.
#[derive(Debug, Default)]
pub struct RefusedSteps {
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
    stream: Arc<Stream>,
    is_start: bool,
    /// For a gateway's end of a closing stream, the offset of that stream's start. Such an end has the number at
    /// which the stream was frozen.
    closes: Option<Offset>,
}

impl Step {
    fn new(offset: Offset, record: &Record, streamed: &Streamed) -> Self {
        let mut closes = None;
        // The end for a session that is gone has the same names. It freezes nothing, so a step may overtake it.
        if let StreamChange::End { start_offset, .. } = streamed.change
            && let Some(error) = streamed.error()
            && matches!(error.name, ErrorName::Stale | ErrorName::Cancelled)
            && *error == OpenStream::closing_error_named(error.name)
        {
            closes = start_offset;
        }
        Self {
            offset,
            number: streamed.number,
            producer: record.producer,
            stream: Arc::clone(&streamed.stream),
            is_start: streamed.change == StreamChange::Start,
            closes,
        }
    }
}

impl RefusedSteps {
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
        let step = Step::new(offset, record, streamed);
        let key = (streamed.stream.owner(), streamed.stream.id.clone());
        let mut steps = self.steps.remove(&key).unwrap_or_default();
        if step.is_start {
            steps.clear();
        }
        // A gateway's end may arrive after the next stream with the same id has started.
        let start = steps.first().filter(|first| first.is_start);
        let is_late = start.is_some_and(|start| Some(start.offset) != step.closes);
        let is_frozen = step.closes.is_some() && !is_late;
        for earlier in steps.iter().rev() {
            if earlier.number < step.number || earlier.is_start {
                break;
            }
            let was_frozen = is_frozen && earlier.stream == step.stream && earlier.closes.is_none();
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
