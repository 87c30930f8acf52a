//! The two places that keep a group's old messages, and how far back each reaches.

use std::sync::Arc;

use super::cursor::before;
use crate::hub::features::HubState;
use crate::hub::features::history::buffers::HistoryView;
use crate::hub::features::retention::retained_log::RetainedLog;
use crate::log::{HistoryMessage, MessageRef, Offset, OffsetRange, Time};
use crate::wire::GroupName;

/// A group's history buffer and the retained log, at one moment. At least one of them exists.
pub(super) struct Sources<'a> {
    buffer: Option<HistoryView<'a>>,
    /// The retained log, with the first offset at which the group's messages may be read.
    log: Option<(&'a RetainedLog, Offset)>,
    /// The offset of the newest record.
    pub applied: Offset,
    /// The place from which messages can be listed.
    pub oldest: MessageRef,
    /// The place from which they are taken from the buffer.
    pub buffer_start: MessageRef,
}

/// A part of the log to read.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The scan covers the messages `from..to`.
    pub from: MessageRef,
    pub to: MessageRef,
    /// The offsets of the records within the scan which the fold has ignored.
    pub skipped: Vec<OffsetRange>,
}

impl<'a> Sources<'a> {
    /// Returns `None` if neither keeps the group's messages. The store has no records before `trimmed_before`.
    pub fn new(
        state: &'a HubState,
        buffer: Option<HistoryView<'a>>,
        group: &GroupName,
        now: Time,
        trimmed_before: Offset,
    ) -> Option<Self> {
        let log = state.retained_log().map(|(log, rule)| {
            let start = log.unexpired_start(rule, now);
            let start = start.max(log.start_after_deletion(group));
            (log, start.max(trimmed_before))
        });
        let log_start = log.map(|(_, start)| MessageRef::at(start));
        let buffer_start = buffer.as_ref().map(start_after_holes);
        let applied = state.applied().unwrap_or_default();
        let end = MessageRef::after(applied);
        Some(Self {
            buffer,
            log,
            applied,
            oldest: log_start.into_iter().chain(buffer_start).min()?,
            buffer_start: buffer_start.unwrap_or(end).min(end),
        })
    }

    pub fn has_log(&self) -> bool {
        self.log.is_some()
    }

    /// Includes the buffer's messages from before its holes, unless there is a retained log.
    pub fn pass_holes(&mut self) {
        let mut messages = self.buffer.iter().flat_map(HistoryView::messages);
        if !self.has_log()
            && let Some(oldest) = messages.next()
        {
            self.oldest = self.oldest.min(oldest.message_ref);
            self.buffer_start = self.buffer_start.min(oldest.message_ref);
        }
    }

    /// Returns true if the buffer has all of the group's messages from `place` on. `oldest` does not show that for a place
    /// within a record.
    pub fn has_pruned_only_before(&self, place: MessageRef) -> bool {
        let buffer = self.buffer.as_ref();
        place.part > 0 && buffer.is_some_and(|buffer| buffer.pruned.place() < place)
    }

    /// Returns true if the buffer may lack messages after `place`.
    pub fn has_holes_after(&self, place: MessageRef) -> bool {
        Some(place) < self.buffer.as_ref().map(start_after_holes)
    }

    /// Returns the offset after which the application is told that it can list all kept messages.
    pub fn first(&self) -> Offset {
        let Some((_, log_start)) = self.log else {
            return self.buffer.as_ref().map_or(Offset(0), HistoryView::first);
        };
        // An empty buffer does not count. Its position could lie before the log start, and would then be refused as
        // soon as the buffer pruned any message, even though the log still had every message after that position.
        if let Some(buffer) = &self.buffer
            && buffer.messages().next().is_some()
        {
            return before(log_start).min(buffer.first());
        }
        before(log_start)
    }

    /// Returns a place before which no message is kept that was published at or after `time`.
    pub fn start_since(&self, time: Time) -> MessageRef {
        let Some((log, log_start)) = self.log else {
            return self.oldest;
        };
        let start = log.start_since(time);
        // If no readable span is older, the buffer may have wanted messages from before the log start.
        if start <= log_start {
            return self.oldest;
        }
        self.oldest.max(MessageRef::at(start))
    }

    /// Returns the buffer's messages in `from..to`, oldest first.
    pub fn buffered(
        &self,
        from: MessageRef,
        to: MessageRef,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<HistoryMessage>> {
        let messages = self.buffer.iter().flat_map(HistoryView::messages);
        messages.filter(move |message| (from..to).contains(&message.message_ref))
    }

    /// Returns the next scan of a listing that ends at the offset `end`, or `None` if the buffer has the rest.
    pub fn scan_from(&self, from: MessageRef, end: Offset) -> Option<Scan> {
        let (log, _) = self.log?;
        let mut to = self.buffer_start.min(MessageRef::after(end));
        if from >= to {
            return None;
        }
        if let Some(scan_end) = log.offset_after(from.offset) {
            to = to.min(MessageRef::at(scan_end));
        }
        Some(Scan::new(log, from, to))
    }

    /// Returns the next scan of a backward search, or `None` if the log has nothing before `to`.
    pub fn scan_before(&self, to: MessageRef) -> Option<Scan> {
        let (log, _) = self.log?;
        if to <= self.oldest {
            return None;
        }
        let from = MessageRef::at(log.offset_before(last_offset(to)));
        Some(Scan::new(log, from.max(self.oldest), to))
    }
}

impl Scan {
    fn new(log: &RetainedLog, from: MessageRef, to: MessageRef) -> Self {
        let skipped = log.skipped_between(from.offset, to.offset);
        Self { from, to, skipped }
    }
}

/// Returns the place from which a buffer has all of its group's messages. That is the record after its last pruned
/// message, or a place within that message's record if only some of the record's messages were pruned.
fn start_after_holes(buffer: &HistoryView<'_>) -> MessageRef {
    let after = MessageRef::after(buffer.pruned());
    let mut places = buffer.messages().map(|message| message.message_ref);
    let oldest = places.find(|place| place.offset >= buffer.pruned());
    after.min(oldest.unwrap_or(after))
}

/// Returns the highest offset whose record may have a message before `place`.
pub(super) fn last_offset(place: MessageRef) -> Offset {
    if place.part > 0 {
        place.offset
    } else {
        before(place.offset)
    }
}
