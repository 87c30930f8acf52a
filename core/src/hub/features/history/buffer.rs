//! One group's history buffer.
//!
//! A stream is pruned whole when its first part is the oldest message. Its other parts may lie anywhere behind that, so
//! cutting them out would cost a walk over the buffer for each stream. Instead they stay in place as *dead* entries,
//! which readers skip, until they are large enough to pay for one walk.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::log::{HistoryMessage, Offset, Time};

/// Dead entries are swept out once they have this many bytes for each entry of the buffer. An entry counts at least 300
/// bytes, so they add at most about a tenth to the buffer's memory.
const DEAD_BYTES_PER_ENTRY: usize = 32;

/// A message's number in `Pages`, and the message. `Pages` numbers the messages and empty buffers of all
/// groups in order of arrival, for checkpoints.
pub type BufferEntry = (u64, Arc<HistoryMessage>);

#[derive(Debug)]
pub struct Buffer {
    /// The messages, oldest first. The first and the last are never dead.
    entries: VecDeque<BufferEntry>,
    /// The parts of streams that are not dead, each as its stream's start and its own number.
    parts: BTreeSet<(Offset, u64)>,
    /// The bytes of the streams that were pruned since the last sweep. The dead entries are among them.
    dead_bytes: usize,
    /// The number of messages, where a stream counts as one.
    count: usize,
    /// The buffer's time in `History::expiry_queue`. No message expires before it. When a new message pushes
    /// the oldest out of a full buffer, this time is not updated, which saves work on each publish. The cost
    /// is one check that finds nothing expired.
    pub due_at: Time,
}

impl Buffer {
    pub fn new(entry: BufferEntry, due_at: Time) -> Self {
        let mut buffer = Self {
            entries: VecDeque::with_capacity(1),
            parts: BTreeSet::new(),
            dead_bytes: 0,
            count: 0,
            due_at,
        };
        buffer.push(entry);
        buffer
    }

    /// Returns the entries, oldest first. Those of streams that began before [`Buffer::start`] are dead.
    pub fn entries(&self) -> &VecDeque<BufferEntry> {
        &self.entries
    }

    /// Returns the offset of the oldest message.
    pub fn start(&self) -> Offset {
        self.oldest()
            .map_or(Offset(0), |oldest| oldest.message_ref.offset)
    }

    /// Iterates over the messages, oldest first.
    pub fn messages(&self) -> impl Iterator<Item = &Arc<HistoryMessage>> {
        let start = self.start();
        let messages = self.entries.iter().map(|(_, message)| message);
        messages.filter(move |message| !is_of_stream_before(message, start))
    }

    pub fn oldest(&self) -> Option<&Arc<HistoryMessage>> {
        self.entries.front().map(|(_, message)| message)
    }

    pub fn newest(&self) -> Option<&Arc<HistoryMessage>> {
        self.entries.back().map(|(_, message)| message)
    }

    /// Returns the number of messages, where a stream counts as one.
    pub fn count(&self) -> usize {
        self.count
    }

    #[inline]
    pub fn push(&mut self, (number, message): BufferEntry) {
        self.count += usize::from(message.is_counted());
        if let Some(start) = message.stream_start() {
            self.parts.insert((start, number));
        }
        self.entries.push_back((number, message));
    }

    /// Removes the oldest message if it belongs to `holder`, and not to a stream. Returns its number.
    #[inline]
    pub fn pop_plain(&mut self, holder: u64) -> Option<u64> {
        let is_plain = |(_, oldest): &mut BufferEntry| {
            oldest.holder == holder && oldest.stream_start().is_none()
        };
        let (number, _) = self.entries.pop_front_if(is_plain)?;
        self.count -= 1;
        if self.dead_bytes > 0 {
            self.sweep();
        }
        Some(number)
    }

    /// Removes the oldest message, or its whole stream. `release` gets each removed entry in order, and returns its
    /// size in bytes. Returns the number of entries that a sweep has visited.
    pub fn remove_oldest(&mut self, mut release: impl FnMut(&BufferEntry) -> usize) -> usize {
        let Some(oldest) = self.entries.front() else {
            return 0;
        };
        if let Some(start) = oldest.1.stream_start() {
            let parts = (start, 0)..=(start, u64::MAX);
            for (_, number) in self.parts.extract_if(parts, |_| true) {
                let index = self.entries.partition_point(|entry| entry.0 < number);
                self.dead_bytes += release(&self.entries[index]);
            }
        } else {
            release(oldest);
            self.entries.pop_front();
        }
        self.count = self.count.saturating_sub(1);
        self.sweep()
    }

    /// Drops the dead entries at both ends, and all others if that is due. Returns the number of entries visited for those.
    fn sweep(&mut self) -> usize {
        let Self { entries, parts, .. } = self;
        let is_dead = |(number, message): &BufferEntry| {
            let start = message.stream_start();
            start.is_some_and(|start| !parts.contains(&(start, *number)))
        };
        while entries.pop_front_if(|entry| is_dead(entry)).is_some() {}
        while entries.pop_back_if(|entry| is_dead(entry)).is_some() {}
        let mut visited = 0;
        if self.dead_bytes >= entries.len() * DEAD_BYTES_PER_ENTRY {
            visited = entries.len();
            self.dead_bytes = 0;
            let start = self.start();
            self.entries
                .retain(|(_, message)| !is_of_stream_before(message, start));
        }
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
        visited
    }
}

/// Returns true if `message` is a part of a stream that began before `offset`.
pub fn is_of_stream_before(message: &HistoryMessage, offset: Offset) -> bool {
    message.stream_start().is_some_and(|start| start < offset)
}
