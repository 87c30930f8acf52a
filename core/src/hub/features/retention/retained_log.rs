//! The hub-wide state that describes the retained log: the records from the log start on, which the
//! application can read again.
//!
//! The store has the records themselves, including those that the fold has ignored. A reader can't tell which
//! those are, so this state lists them in the skip list.
//!
//! The list has only the records that hub-wide validation (`HubState::fold`) ignores. A record can also
//! be ignored because of its session's state. Such records need not be listed, because they have no messages
//! for a group. The one exception would be a publish that repeats an ack id, but that is never appended (R7).

use std::collections::{BTreeMap, VecDeque};

use crate::hub::base::messages::MessageSource;
use crate::hub::features::state::LogEntry;
use crate::log::{
    Body, HistoryRecord, LogRetention, LogSpan, Offset, OffsetRange, PartSet, Record,
    RetainedLogCheckpoint, SubscriptionRecord, Time,
};
use crate::wire::GroupName;

/// The number of ranges in the skip list at which the log start must rise, whatever the other limits allow.
pub const SKIPPED_RANGES_MAX: usize = 500_000;

/// The size of the records that one read of old records covers, in bytes. It is rounded up to whole spans.
const SCAN_BYTES: u64 = 4 << 20;

/// A span covers about 1/`SPAN_DIVISOR` of the time for which records are retained, or of the retained bytes,
/// whichever it reaches first. The constants below bound a span's duration and size. The log start rises by
/// whole spans, so this divisor sets how precisely the limits on age and size are met.
const SPAN_DIVISOR: u64 = 64;
const SPAN_MS_MIN: u64 = 1_000;
const SPAN_MS_MAX: u64 = 60_000;
const SPAN_BYTES_MIN: u64 = 16 << 10;
const SPAN_BYTES_MAX: u64 = 8 << 20;

/// The approximate memory of an entry in `RetainedLog::deletions`, without the group's name, in bytes.
const DELETION_BYTES: usize = 80;

/// The log start, and the data that a reader needs to search and interpret the records from there on.
#[derive(Debug)]
pub struct RetainedLog {
    /// The first offset that may be read.
    start: Offset,
    /// The index: the retained records, divided into consecutive spans, oldest first.
    spans: VecDeque<LogSpan>,
    /// The sum of the spans' sizes, in bytes.
    bytes: u64,
    /// The skip list: the ignored records that have a message for a group, in log order.
    skipped: VecDeque<OffsetRange>,
    /// For each group whose history was deleted since the log start, the offset of the latest deletion.
    deletions: BTreeMap<String, u64>,
    /// Older deletions of history, as a map from the deletion's offset to its group. A deletion moves here
    /// from `deletions` if the group's history is deleted again while the hub has subscriptions. A
    /// subscription that starts in the past may still need it, to leave out the deleted messages.
    earlier_deletions: BTreeMap<u64, String>,
    /// The approximate memory of `deletions` and `earlier_deletions`, in bytes.
    deletion_bytes: usize,
    /// The offset of the last record that took effect and has a message for any group, or 0 if there was
    /// none.
    last_message: Offset,
}

impl RetainedLog {
    /// Creates the state of a log that is retained from the record after `offset` on.
    pub fn starting_after(offset: Offset) -> Self {
        Self::restore(RetainedLogCheckpoint {
            start: offset.0.saturating_add(1),
            ..Default::default()
        })
    }

    pub fn restore(stored: RetainedLogCheckpoint) -> Self {
        let mut bytes = 0_u64;
        for span in &stored.spans {
            bytes = bytes.saturating_add(span.bytes);
        }
        Self {
            start: Offset(stored.start),
            bytes,
            spans: stored.spans.into(),
            skipped: stored.skipped.into(),
            deletion_bytes: deletion_bytes(
                stored
                    .deletions
                    .keys()
                    .chain(stored.earlier_deletions.values()),
            ),
            earlier_deletions: stored.earlier_deletions,
            deletions: stored.deletions,
            last_message: Offset(stored.last_message),
        }
    }

    pub fn to_checkpoint(&self) -> RetainedLogCheckpoint {
        RetainedLogCheckpoint {
            start: self.start.0,
            spans: self.spans.iter().copied().collect(),
            skipped: self.skipped.iter().copied().collect(),
            deletions: self.deletions.clone(),
            earlier_deletions: self.earlier_deletions.clone(),
            last_message: self.last_message.0,
        }
    }

    /// Returns the log start.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// Returns the offset after the last span, or the log start if there is no span.
    pub fn end(&self) -> Offset {
        self.start_of_span(self.spans.len())
    }

    /// Returns the fold's time at the end of the oldest span.
    pub fn oldest_time(&self) -> Option<Time> {
        self.spans.front().map(|span| Time(span.time))
    }

    /// Returns the start of the span that contains `offset`.
    pub fn start_of_span_at(&self, offset: Offset) -> Offset {
        self.start_of_span(self.span_index(offset))
    }

    /// Returns the approximate encoded size of the retained records, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size of the spans that have records in `start..end`, in bytes.
    pub fn bytes_between(&self, start: Offset, end: Offset) -> u64 {
        if start >= end {
            return 0;
        }
        let mut bytes = 0_u64;
        for span in self.spans.range(self.span_index(start)..) {
            bytes = bytes.saturating_add(span.bytes);
            if span.end >= end.0 {
                break;
            }
        }
        bytes
    }

    /// Returns the approximate memory of this state, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.spans.len() * size_of::<LogSpan>()
            + self.skipped.len() * size_of::<OffsetRange>()
            + self.deletion_bytes
    }

    /// Adds the next record of the log to the spans, whether it took effect or not. Only a `LogStart` record
    /// that takes effect is left out. Also adds the record to the skip list
    /// if it was ignored and has a message for a group, or if messages were left out of it.
    ///
    /// `time` is the fold's time. `period_ms` is about the time for which records are retained, which sets
    /// the duration of spans.
    pub fn add(&mut self, entry: &LogEntry, takes_effect: bool, time: Time, period_ms: u64) {
        let LogEntry { offset, record, .. } = *entry;
        if takes_effect && matches!(record.body, Body::History(HistoryRecord::LogStart(_))) {
            // If this record were added to a span, that span would expire and cause another `LogStart`
            // record, so an idle hub would never stop writing.
            return;
        }
        if has_group_message(&record.body) {
            if takes_effect {
                self.last_message = offset;
            } else {
                self.skip(offset, None);
            }
        }
        if !entry.left_out.is_empty() {
            self.skip(offset, Some(entry.left_out));
        }
        let span_ms = (period_ms / SPAN_DIVISOR).clamp(SPAN_MS_MIN, SPAN_MS_MAX);
        let span_bytes = (self.bytes / SPAN_DIVISOR).clamp(SPAN_BYTES_MIN, SPAN_BYTES_MAX);
        let added = LogSpan {
            end: offset.0 + 1,
            time: time.0,
            bytes: (record.encoded_bytes() + entry.left_out_bytes) as u64,
        };
        self.bytes = self.bytes.saturating_add(added.bytes);
        match self.spans.back_mut() {
            Some(last) if last.bytes < span_bytes && last.time / span_ms == time.0 / span_ms => {
                *last = LogSpan {
                    bytes: last.bytes + added.bytes,
                    ..added
                };
            }
            _ => self.spans.push_back(added),
        }
    }

    fn skip(&mut self, Offset(offset): Offset, parts: Option<PartSet>) {
        match self.skipped.back_mut() {
            Some(range) if range.end == offset && range.parts == parts => range.end += 1,
            Some(_) | None => self.skipped.push_back(OffsetRange {
                start: offset,
                end: offset + 1,
                parts,
            }),
        }
    }

    /// Raises the log start to `start`, if that is higher, and forgets everything about earlier records.
    pub fn raise_start(&mut self, start: Offset) {
        self.start = self.start.max(start);
        let Offset(start) = self.start;
        while let Some(span) = self.spans.pop_front_if(|span| span.end <= start) {
            self.bytes = self.bytes.saturating_sub(span.bytes);
        }
        self.skipped
            .drain(..self.skipped.partition_point(|range| range.end <= start));
        self.deletions.retain(|_, offset| *offset >= start);
        self.earlier_deletions = self.earlier_deletions.split_off(&start);
        self.deletion_bytes =
            deletion_bytes(self.deletions.keys().chain(self.earlier_deletions.values()));
    }

    /// Returns the time at which the oldest span expires.
    pub fn next_expiry(&self, rule: LogRetention) -> Option<Time> {
        Some(Time(self.spans.front()?.time).plus_seconds(rule.seconds.into()))
    }

    /// Returns the start of the oldest span that has not expired at `now`. This is past the log start if
    /// spans have expired and the leader has not raised the log start yet.
    pub fn unexpired_start(&self, rule: LogRetention, now: Time) -> Offset {
        self.start_since(Time(
            now.0
                .saturating_add(1)
                .saturating_sub(u64::from(rule.seconds) * 1_000),
        ))
    }

    /// Returns true if a message for a group is retained and has not expired at `now`.
    pub fn has_messages(&self, rule: LogRetention, now: Time) -> bool {
        self.last_message >= self.unexpired_start(rule, now)
    }

    /// Returns an offset, at least the log start, before which all messages are older than `time`.
    pub fn start_since(&self, time: Time) -> Offset {
        self.start_of_span(self.spans.partition_point(|span| span.time < time.0))
    }

    /// Returns the log start that is needed to fit the records into `bytes_max`, giving up as few whole spans
    /// as possible. If the skip list has reached `SKIPPED_RANGES_MAX`, the result also lies past its oldest
    /// ranges. The size is the records' encoded size, plus an overhead for each offset if the log
    /// `is_in_memory`.
    pub fn start_within(&self, bytes_max: u64, is_in_memory: bool) -> Offset {
        let bytes_per_offset = bytes_per_offset(is_in_memory);
        let end = self.spans.back().map_or(0, |span| span.end);
        let mut start = self.start.0;
        let mut bytes = self.bytes;
        for span in &self.spans {
            if bytes.saturating_add(end.saturating_sub(start).saturating_mul(bytes_per_offset))
                <= bytes_max
            {
                break;
            }
            start = span.end;
            bytes = bytes.saturating_sub(span.bytes);
        }
        if self.skipped.len() >= SKIPPED_RANGES_MAX {
            // Give up about 1/`SPAN_DIVISOR` of the ranges at once. If only the oldest were given up, every
            // new range would need another `LogStart` record.
            let kept = SKIPPED_RANGES_MAX - SKIPPED_RANGES_MAX / SPAN_DIVISOR as usize;
            start = start.max(self.skipped[self.skipped.len() - kept].end);
        }
        Offset(start)
    }

    /// Returns the offset after the latest deletion of a group's history, or 0 if none is retained.
    pub fn start_after_deletion(&self, group: &GroupName) -> Offset {
        Offset(
            self.deletions
                .get(group.as_str())
                .map_or(0, |offset| offset.saturating_add(1)),
        )
    }

    /// Notes that a group's history was deleted at `offset`. With `keeps_previous`, `is_deleted_between`
    /// still finds the group's previous deletion.
    pub fn add_deletion(&mut self, group: &GroupName, offset: Offset, keeps_previous: bool) {
        match self.deletions.insert(group.to_string(), offset.0) {
            Some(previous) if keeps_previous => {
                self.earlier_deletions.insert(previous, group.to_string());
            }
            Some(_) => return,
            None => {}
        }
        self.deletion_bytes += DELETION_BYTES + group.as_str().len();
    }

    /// Returns true if a group's history was deleted at an offset in `after..before`. Only the group's latest
    /// deletion and those saved by `add_deletion` are considered.
    pub fn is_deleted_between(&self, group: &GroupName, after: Offset, before: Offset) -> bool {
        let range = after.0..before.0;
        match self.deletions.get(group.as_str()) {
            Some(latest) if *latest >= before.0 && !range.is_empty() => self
                .earlier_deletions
                .range(range)
                .any(|(_, deleted)| deleted == group.as_str()),
            latest => latest.is_some_and(|latest| range.contains(latest)),
        }
    }

    /// Returns the exclusive end of a forward scan of about `SCAN_BYTES`. Adds up whole spans, starting with
    /// the one that contains `offset`, until they have that size. Returns `None` if the rest of the log is
    /// smaller.
    pub fn offset_after(&self, offset: Offset) -> Option<Offset> {
        let mut spans = self.spans.range(self.span_index(offset)..);
        let mut sum = 0_u64;
        let last = spans.find(|span| {
            sum = sum.saturating_add(span.bytes);
            sum >= SCAN_BYTES
        });
        last.map(|span| Offset(span.end))
    }

    /// Returns the start of a backward scan of about `SCAN_BYTES`. Adds up whole spans, going back from the
    /// one that contains `offset`, until they have that size. Returns the log start if they never do.
    pub fn offset_before(&self, offset: Offset) -> Offset {
        let mut spans = self
            .spans
            .range(..self.spans.len().min(self.span_index(offset) + 1));
        let mut sum = 0_u64;
        let first = spans.rposition(|span| {
            sum = sum.saturating_add(span.bytes);
            sum >= SCAN_BYTES
        });
        self.start_of_span(first.unwrap_or(0))
    }

    /// Returns the ranges of the skip list that overlap the offsets `first..=last`.
    pub fn skipped_between(&self, first: Offset, last: Offset) -> Vec<OffsetRange> {
        let ranges = self
            .skipped
            .range(self.skipped.partition_point(|range| range.end <= first.0)..);
        ranges
            .take_while(|range| range.start <= last.0)
            .copied()
            .collect()
    }

    /// Returns the index of the span that contains `offset`, or the number of spans if `offset` is beyond the
    /// last.
    fn span_index(&self, offset: Offset) -> usize {
        self.spans.partition_point(|span| span.end <= offset.0)
    }

    fn start_of_span(&self, index: usize) -> Offset {
        let previous = index
            .checked_sub(1)
            .and_then(|previous| self.spans.get(previous));
        previous.map_or(self.start, |span| Offset(span.end))
    }
}

/// Returns the size that each offset adds to the encoded records. An in-memory log has one decoded record at
/// each offset, and a small record takes much more memory than its encoded size.
fn bytes_per_offset(is_in_memory: bool) -> u64 {
    if is_in_memory {
        size_of::<Record>() as u64
    } else {
        0
    }
}

fn has_group_message(body: &Body) -> bool {
    matches!(body, Body::Subscription(SubscriptionRecord::Replayed(_)))
        || MessageSource::published_by(body).is_some_and(|source| {
            source
                .group_parts()
                .chain(source.queued_parts())
                .next()
                .is_some()
        })
}

fn deletion_bytes<'a>(groups: impl Iterator<Item = &'a String>) -> usize {
    groups.map(|group| DELETION_BYTES + group.len()).sum()
}
