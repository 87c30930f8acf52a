//! The messages of an outbox, stored as runs.
//!
//! A run is a single message, or a range of a [`Burst`] whose sequence ids are consecutive. So a burst costs each
//! member of a group one reference, and one sequence ack frees it. A run can also be a *hole*: the entries of messages that
//! newer ones have replaced.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::{BURST_MESSAGES_MAX, Burst, SharedMessage};
use crate::session::limits::shrink_if_empty;
use crate::wire::SequenceId;

/// A longer queue grows by only a quarter. The queues of a group's members all grow with the same message, so doubling
/// would take the process far past its memory budget before eviction could react.
const DOUBLING_RUNS_MAX: usize = 256;

/// The memory that one delivery, of a message or of a burst, takes in an outbox, in bytes.
pub const DELIVERY_BYTES: usize = size_of::<EntryRun>();

/// An unacknowledged message.
#[derive(Debug, Clone, Copy)]
pub(super) struct OutboxEntry<'a> {
    /// In a hole, this may be lower than the message's id was.
    pub id: SequenceId,
    /// `None` in a hole, or if the message had expired when it was due to be sent.
    pub message: Option<&'a Arc<SharedMessage>>,
}

/// The entries that [`Entries::pop_run`] has removed.
pub(super) enum Removed {
    /// One entry, whose message had expired or been skipped.
    Expired,
    /// This many entries, whose messages had been replaced.
    Hole(usize),
    Messages {
        count: usize,
        content_bytes: usize,
    },
}

/// One or more entries with consecutive ids.
#[derive(Debug)]
struct EntryRun {
    first_id: SequenceId,
    content: RunContent,
}

#[derive(Debug)]
enum RunContent {
    Expired,
    Hole(usize),
    Single(Arc<SharedMessage>),
    Range(Arc<Burst>, Range<u8>),
}

impl EntryRun {
    fn messages(&self) -> &[Arc<SharedMessage>] {
        match &self.content {
            RunContent::Expired | RunContent::Hole(_) => &[],
            RunContent::Single(message) => std::slice::from_ref(message),
            RunContent::Range(burst, range) => {
                &burst.messages()[usize::from(range.start)..usize::from(range.end)]
            }
        }
    }

    /// Returns the number of entries.
    fn len(&self) -> usize {
        match &self.content {
            RunContent::Expired | RunContent::Single(_) => 1,
            RunContent::Range(_, range) => range.len(),
            RunContent::Hole(len) => *len,
        }
    }
}

/// A run's index among the runs, and the index of its first entry among all entries.
#[derive(Debug, Clone, Copy, Default)]
struct RunPlace {
    run: usize,
    first_entry: usize,
}

/// A queue of entries in ascending order of their ids.
#[derive(Debug, Default)]
pub(super) struct Entries {
    runs: VecDeque<EntryRun>,
    /// The number of entries in all runs.
    len: usize,
    /// The run that was looked up last. The next lookup starts there, and is nearly always for the next entry.
    last_place: Cell<RunPlace>,
}

impl Entries {
    /// Returns the number of entries, including those in holes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory of the queue in bytes, without the messages.
    pub fn memory_bytes(&self) -> usize {
        self.runs.capacity() * size_of::<EntryRun>()
    }

    pub fn push(&mut self, id: SequenceId, message: Arc<SharedMessage>) {
        self.push_run(id, RunContent::Single(message));
    }

    /// Appends the messages in `range` of `burst`, with ids from `first_id` on. The range must not be empty.
    pub fn push_range(&mut self, first_id: SequenceId, burst: &Arc<Burst>, range: Range<usize>) {
        const { assert!(BURST_MESSAGES_MAX <= u8::MAX as usize) };
        let range = range.start as u8..range.end as u8;
        self.push_run(first_id, RunContent::Range(Arc::clone(burst), range));
    }

    fn push_run(&mut self, first_id: SequenceId, content: RunContent) {
        let run = EntryRun { first_id, content };
        if self.runs.len() == self.runs.capacity() {
            self.grow();
        }
        self.len += run.len();
        self.runs.push_back(run);
    }

    /// Starts with the one run that a quiet session needs, and doubles up to `DOUBLING_RUNS_MAX`.
    #[cold]
    fn grow(&mut self) {
        let len = self.runs.len();
        let additional = if len < DOUBLING_RUNS_MAX {
            len.max(1)
        } else {
            len / 4
        };
        self.runs.reserve_exact(additional);
    }

    #[inline(always)]
    pub fn get(&self, index: usize) -> Option<OutboxEntry<'_>> {
        let place = self.find(index)?;
        let run = &self.runs[place.run];
        let index_in_run = index - place.first_entry;
        Some(OutboxEntry {
            id: run.first_id + index_in_run as u64,
            message: run.messages().get(index_in_run),
        })
    }

    /// Returns the index after the run that has the entry at `index`.
    pub fn end_of_run(&self, index: usize) -> usize {
        self.find(index).map_or(self.len, |place| {
            place.first_entry + self.runs[place.run].len()
        })
    }

    pub fn run_count(&self) -> usize {
        self.runs.len()
    }

    pub fn first_id(&self) -> Option<SequenceId> {
        self.runs.front().map(|run| run.first_id)
    }

    /// Returns the message `id`, if it was added with [`Entries::push`] and is still here.
    pub fn single(&self, id: SequenceId) -> Option<&Arc<SharedMessage>> {
        match &self.runs[self.run_of(id)?].content {
            RunContent::Single(message) => Some(message),
            RunContent::Expired | RunContent::Hole(_) | RunContent::Range(..) => None,
        }
    }

    /// Takes the message that [`Entries::single`] returns, and leaves a hole.
    pub fn make_hole(&mut self, id: SequenceId) -> Option<Arc<SharedMessage>> {
        let message = Arc::clone(self.single(id)?);
        let run = self.run_of(id)?;
        self.runs[run].content = RunContent::Hole(1);
        Some(message)
    }

    /// Joins neighbouring holes into one run. The indexes of the entries don't change.
    pub fn join_holes(&mut self) {
        let mut runs = Vec::from(std::mem::take(&mut self.runs));
        runs.dedup_by(|next, run| match (&mut run.content, &next.content) {
            (RunContent::Hole(len), RunContent::Hole(more)) => {
                *len += more;
                true
            }
            _ => false,
        });
        self.runs = runs.into();
        self.last_place.take();
    }

    /// Returns the index of the run that begins with `id`.
    fn run_of(&self, id: SequenceId) -> Option<usize> {
        self.runs.binary_search_by_key(&id, |run| run.first_id).ok()
    }

    /// Drops the message of an entry that was added with [`Entries::push`], and keeps the entry.
    pub fn expire(&mut self, index: usize) {
        if let Some(place) = self.find(index) {
            debug_assert!(matches!(
                self.runs[place.run].content,
                RunContent::Single(_)
            ));
            self.runs[place.run].content = RunContent::Expired;
        }
    }

    /// Drops the messages that `is_skipped` selects, and keeps their entries. Returns their content, in bytes.
    pub fn skip(&mut self, mut is_skipped: impl FnMut(&SharedMessage) -> bool) -> usize {
        let mut content_bytes = 0;
        for run in std::mem::take(self).runs {
            let messages = run.messages();
            let Some(first) = messages.iter().position(|message| is_skipped(message)) else {
                self.push_run(run.first_id, run.content);
                continue;
            };
            for (index, message) in messages.iter().enumerate() {
                let id = run.first_id + index as u64;
                if index == first || (index > first && is_skipped(message)) {
                    content_bytes += message.content_bytes();
                    self.push_run(id, RunContent::Expired);
                } else {
                    self.push(id, Arc::clone(message));
                }
            }
        }
        content_bytes
    }

    /// Returns the place of the run that has the entry at `index`.
    #[inline(always)]
    fn find(&self, index: usize) -> Option<RunPlace> {
        if index >= self.len {
            return None;
        }
        let mut place = self.last_place.get();
        while index < place.first_entry {
            place.run -= 1;
            place.first_entry -= self.runs[place.run].len();
        }
        while index >= place.first_entry + self.runs[place.run].len() {
            place.first_entry += self.runs[place.run].len();
            place.run += 1;
        }
        self.last_place.set(place);
        Some(place)
    }

    /// Removes the entries of the first run that have an id up to `id_max`. An expired entry or a hole is removed
    /// whatever its id. Returns `None` if there is nothing to remove.
    pub fn pop_run(&mut self, id_max: SequenceId) -> Option<Removed> {
        let run = self.runs.front_mut()?;
        if let RunContent::Expired = run.content {
            self.runs.pop_front();
            self.on_removed(1, 1);
            return Some(Removed::Expired);
        }
        if let RunContent::Hole(len) = run.content {
            self.runs.pop_front();
            self.on_removed(1, len);
            return Some(Removed::Hole(len));
        }
        let last_index = id_max.checked_sub(run.first_id)?;
        let count = last_index.min(run.len() as u64 - 1) as usize + 1;
        let removed = &run.messages()[..count];
        let content_bytes = removed.iter().map(|message| message.content_bytes()).sum();
        match &mut run.content {
            RunContent::Range(_, range) if count < range.len() => {
                range.start += count as u8;
                run.first_id += count as u64;
                self.on_removed(0, count);
            }
            _ => {
                self.runs.pop_front();
                self.on_removed(1, count);
            }
        }
        Some(Removed::Messages {
            count,
            content_bytes,
        })
    }

    /// Updates `len` and `last_place` after `entries` were removed from the first run. `runs` is 1 if that removed the
    /// whole run, and otherwise 0.
    fn on_removed(&mut self, runs: usize, entries: usize) {
        self.len -= entries;
        let place = self.last_place.get_mut();
        if place.run > 0 {
            place.run -= runs;
            place.first_entry -= entries;
        }
    }

    /// Frees the buffer if it is empty and large.
    pub fn shrink_if_empty(&mut self) {
        shrink_if_empty(&mut self.runs);
    }

    /// Iterates over the messages that have not expired, oldest first.
    pub fn messages(&self) -> impl Iterator<Item = (SequenceId, &Arc<SharedMessage>)> {
        self.runs
            .iter()
            .flat_map(|run| (run.first_id..).zip(run.messages()))
    }

    /// Iterates over the messages of the runs that begin after `id`. It visits no others.
    pub fn newest_after(&self, id: SequenceId) -> impl Iterator<Item = &Arc<SharedMessage>> {
        let runs = self.runs.iter().rev();
        runs.take_while(move |run| run.first_id > id)
            .flat_map(EntryRun::messages)
    }

    /// Like `messages`, a run at a time. Each comes with its first id, and none is empty.
    pub fn runs(&self) -> impl Iterator<Item = (SequenceId, &[Arc<SharedMessage>])> {
        let runs = self.runs.iter().map(|run| (run.first_id, run.messages()));
        runs.filter(|(_, messages)| !messages.is_empty())
    }

    /// Iterates over the messages that this queue keeps in memory, each with its number of holders. They include the
    /// acknowledged part of a burst.
    pub fn held_messages(&self) -> impl Iterator<Item = (&Arc<SharedMessage>, usize)> {
        self.runs.iter().flat_map(|run| {
            let (messages, burst) = match &run.content {
                RunContent::Expired | RunContent::Hole(_) | RunContent::Single(_) => {
                    (run.messages(), None)
                }
                RunContent::Range(burst, _) => (burst.messages(), Some(burst)),
            };
            let messages = messages.iter();
            messages.map(move |message| (message, message.holder_count(burst)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_queue_never_grows_by_more_than_a_quarter() {
        let mut entries = Entries::default();
        for id in 1..20_000 {
            let before = entries.memory_bytes();
            entries.push_run(id, RunContent::Expired);
            assert!(
                entries.len() <= DOUBLING_RUNS_MAX || entries.memory_bytes() <= before + before / 4
            );
        }
    }

    #[test]
    fn a_run_takes_at_most_24_bytes() {
        assert!(size_of::<EntryRun>() <= 24);
    }
}
