//! Reads a subscription's messages from the log. The driver does the reading outside the hub (R15).

use std::collections::BTreeSet;

use super::queue::{Patterns, Subscription};
use crate::hub::apply::messages::MessageSource;
use crate::hub::features::retention::retained_log::RetainedLog;
use crate::log::{MessageRef, Offset, OffsetRange, QueuedMessage, Record, Time};

/// A request to read a part of the log. It also collects the messages that are found there.
///
/// The scan covers only records that the hub has already validated, and has its own copy of the list of
/// those that the fold ignored. So it stays correct however the hub changes meanwhile.
#[derive(Debug)]
pub struct LogScan {
    /// The subscription's id: the offset of the record that created it.
    pub(super) subscription: Offset,
    patterns: Patterns,
    /// If set, only the messages at these places are collected: open messages that the leader needs to read
    /// again. If `None`, the scan collects waiting messages: all that match `patterns`.
    pub(super) wanted: Option<BTreeSet<MessageRef>>,
    /// The offset of the last record to read.
    pub(super) last: Offset,
    /// The records that the fold has ignored.
    skipped: Vec<OffsetRange>,
    /// The memory that further messages may use, in bytes. The last message may exceed it.
    bytes_left: usize,
    /// The messages found so far, in order.
    pub(super) messages: Vec<QueuedMessage>,
    /// The first place that has not been read.
    pub(super) next: MessageRef,
    /// Set if the scan has stopped at a message that did not fit: the time at which that message was
    /// published.
    pub(super) next_published_at: Option<Time>,
}

impl LogScan {
    /// Plans a scan from `start` through the record at `last`. It ends earlier if that is more than about
    /// `SCAN_BYTES` of the log. The scan collects messages until they use `bytes_max` of memory. If
    /// `bytes_max` is 0, it collects none, and only finds the place and time of the first message.
    pub(super) fn new(
        subscription: &Subscription,
        log: &RetainedLog,
        start: MessageRef,
        last: Offset,
        bytes_max: usize,
    ) -> Self {
        let end = log.offset_after(start.offset);
        let last = end.map_or(last, |end| last.min(Offset(end.0.saturating_sub(1))));
        Self {
            subscription: subscription.created(),
            patterns: subscription.patterns().clone(),
            wanted: None,
            last,
            skipped: log.skipped_between(start.offset, last),
            bytes_left: bytes_max,
            messages: Vec::new(),
            next: start,
            next_published_at: None,
        }
    }

    /// Returns the offset from which the log must be read.
    pub fn start(&self) -> Offset {
        self.next.offset
    }

    /// Collects the wanted messages of the log's next record. Returns true if the scan needs another record.
    /// Pass the records in order and without gaps, until this returns false.
    pub fn read(&mut self, offset: Offset, record: &Record) -> bool {
        if self.is_complete() {
            return false;
        }
        let range = self
            .skipped
            .get(self.skipped.partition_point(|range| range.end <= offset.0));
        let takes_effect = offset <= self.last && range.is_none_or(|range| range.start > offset.0);
        if takes_effect && let Some(source) = MessageSource::published_by(&record.body) {
            for (part, group) in source.queued_parts() {
                let origin = MessageRef { offset, part };
                let is_wanted = self
                    .wanted
                    .as_ref()
                    .is_none_or(|wanted| wanted.contains(&origin));
                if origin < self.next || !is_wanted || !self.patterns.matches(group) {
                    continue;
                }
                if self.bytes_left == 0 {
                    self.next = origin;
                    self.next_published_at = Some(record.time);
                    return false;
                }
                if let Some(message) = source.queued_message(origin, record.time) {
                    self.bytes_left = self.bytes_left.saturating_sub(message.memory_bytes());
                    self.messages.push(message);
                }
            }
        }
        self.next = self.next.max(MessageRef::after(offset.min(self.last)));
        !self.is_complete()
    }

    /// Returns true once the scan has read through `last`, or has stopped at a message that did not fit. The
    /// driver returns an incomplete scan only if the log could not be read.
    pub(super) fn is_complete(&self) -> bool {
        self.next_published_at.is_some() || self.next.offset > self.last
    }
}
