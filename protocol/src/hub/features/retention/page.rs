//! Reads a page of a group's messages for the application. A listing is a series of such pages, each
//! continuing the one before.
//!
//! The group's history buffer and the retained log each have all messages from some point up to the newest.
//! The buffer is used as far back as it reaches, and the log for older messages:
//!
//! ```text
//! log start             start of the buffer          newest record
//!     |------ scanned ------|------ from the buffer ------|
//! ```
//!
//! The log is read outside the hub (R15), in scans of a few megabytes. The driver alternates between two
//! calls until the page is complete:
//!
//! 1. [`Hub::plan_page`](crate::hub::Hub::plan_page) takes messages from the buffer, and chooses the next
//!    scan. A scan covers only records that the hub has validated, and has its own copy of their skip list.
//!    So it stays correct however the hub changes meanwhile.
//! 2. [`PageReader::read`] is called with each record of that scan.

use std::fmt;

use super::retained_log::RetainedLog;
use crate::hub::apply::messages::MessageSource;
use crate::hub::{HistoryView, HubState};
use crate::log::{LogEpoch, MessageRef, Offset, OffsetRange, Position, Record, Time};
use crate::wire::{GroupName, Message};

/// A page starts no further scan once it has read this many bytes of records.
pub const PAGE_SCAN_BYTES_MAX: u64 = 64 << 20;
/// The size of payloads and metadata at which a page takes no further message, in bytes.
pub const PAGE_BYTES_MAX: usize = 4 << 20;

/// The place at which a page begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageStart {
    /// After the record at this position.
    After(Position),
    /// At the oldest kept message that was published at or after this time.
    Since(Time),
    /// `Last(n)` lists the group's newest `n` messages, oldest first. Messages that are published later are
    /// not listed.
    Last(u32),
    /// At the end of an earlier page.
    Continue(Cursor),
}

/// The state of a listing between two pages. It is valid on every gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The position of `progress.next`, which binds the cursor to the log's epoch.
    position: Position,
    progress: Progress,
    /// The time against which the previous page checked whether messages had expired. The next page uses this
    /// time if its own gateway's clock is earlier. Otherwise a `PageStart::Last` listing could include a
    /// message that it did not count among the newest `n`, because that message had expired.
    now: Time,
}

/// The point that a listing has reached, and its bounds.
///
/// A listing reads forwards. For `PageStart::Last(n)`, a backward search comes first: it counts `n`
/// messages back from the newest, to find the listing's first message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    /// The place to look at next. There need not be a message at it. While `left_to_find` is not 0, the
    /// listing searches backwards from here for its first message.
    next: MessageRef,
    /// `Some` while the listing is looking for its first message: the earliest time at which that message may
    /// have been published, or 0 for `PageStart::Last`. `None` once the listing has a message, and always for
    /// `PageStart::After`.
    ///
    /// This also decides what happens if the messages at `next` are no longer kept. With `Some`, the listing
    /// skips ahead to the oldest kept message. With `None`, that would leave a hole in the listing, so it
    /// fails with `PageError::Compacted`.
    since: Option<Time>,
    /// For [`PageStart::Last`], the number of messages that the backward search must still find. Otherwise 0.
    left_to_find: u32,
    /// The last offset that the listing may include. It is `u64::MAX`, except that a listing which begins
    /// with `PageStart::Last` sets it to the newest offset when its first page is read.
    until: Offset,
}

impl Cursor {
    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let [position, part, since, left_to_find, until, now] =
            text.split(':').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let position = Position::parse(position)?;
        let progress = Progress {
            next: MessageRef {
                offset: position.revision(),
                part: part.parse().ok()?,
            },
            since: if since.is_empty() {
                None
            } else {
                Some(Time(since.parse().ok()?))
            },
            left_to_find: left_to_find.parse().ok()?,
            until: Offset(until.parse().ok()?),
        };
        Some(Self {
            position,
            progress,
            now: Time(now.parse().ok()?),
        })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Progress {
            next,
            since,
            left_to_find,
            until,
        } = self.progress;
        let since = since.map(|time| time.0.to_string()).unwrap_or_default();
        write!(
            f,
            "{}:{}:{since}:{left_to_find}:{}:{}",
            self.position, next.part, until.0, self.now.0
        )
    }
}

/// A page of a group's messages.
#[derive(Debug)]
pub struct HistoryPage {
    /// The messages, oldest first, each with its `revision` and the time at which it was published.
    pub messages: Vec<(Message, Time)>,
    /// The position right before the oldest message that is kept.
    pub first: Position,
    /// The end of the listing as of this page: the position of the newest record that had been applied when
    /// the page was started. A later page may have a later end, except in a listing that began with
    /// `PageStart::Last`, whose end is fixed by its first page.
    pub end: Position,
    /// The start of the next page, or `None` if this page is the last.
    pub next: Option<Cursor>,
    /// The size of the records that were read from the log, in bytes.
    pub scanned_bytes: u64,
}

/// The reason why a page can't be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageError {
    /// The group has no history rule, and the hub has no log retention.
    NotKept,
    /// Messages after the page's start may no longer be kept, or the start is a position of another epoch or
    /// beyond the log's end. Contains the position right before the oldest message that is kept.
    Compacted(Position),
}

/// Collects one page. See the module's documentation.
#[derive(Debug)]
pub struct PageReader {
    group: GroupName,
    epoch: LogEpoch,
    /// The current time, against which each message's time-to-live is checked.
    now: Time,
    messages_max: usize,
    progress: Progress,
    /// The offset that the page continues after, or 0 if the page does not start at a position or cursor. If
    /// the hub has not applied this offset, the page fails with `PageError::Compacted`. A position of another
    /// epoch gets a value above any real offset, so it always fails.
    required_offset: Offset,
    /// The last offset of this page. The first call of `plan` sets it, so that new records can't keep the
    /// page from ending.
    end: Option<Offset>,
    /// The offset right before the oldest message that is kept: the highest that any call of `plan` has seen.
    first: Offset,
    /// The store is known to have trimmed the records before this offset.
    trimmed_before: Offset,
    scan: Scan,
    scanned_bytes: u64,
    messages: Vec<(Message, Time)>,
    /// The size of the payloads and metadata in `messages`, in bytes.
    message_bytes: usize,
    /// True once a message did not fit into the page. That message is at `progress.next`.
    is_full: bool,
}

/// A part of the log that is being read.
#[derive(Debug, Default)]
struct Scan {
    /// The scan covers the messages `from..to`.
    from: MessageRef,
    to: MessageRef,
    /// The offsets of the records within the scan which the fold has ignored.
    skipped: Vec<OffsetRange>,
    /// In a backward search, the places of the group's unexpired messages that this scan has found, oldest
    /// first.
    found: Vec<MessageRef>,
}

impl PageReader {
    /// Starts a page of at most `messages_max` messages, which must be at least 1. `now` is the hub's time.
    pub fn new(
        group: GroupName,
        start: PageStart,
        messages_max: usize,
        epoch: LogEpoch,
        now: Time,
    ) -> Self {
        let offset_of = |position: Position| position.offset_in(epoch).unwrap_or(Offset(u64::MAX));
        let all = Progress {
            next: MessageRef::at(Offset(0)),
            since: Some(Time(0)),
            left_to_find: 0,
            until: Offset(u64::MAX),
        };
        let (required_offset, progress) = match start {
            PageStart::After(position) => (
                offset_of(position),
                Progress {
                    next: MessageRef::after(offset_of(position)),
                    since: None,
                    ..all
                },
            ),
            PageStart::Since(time) => (
                Offset(0),
                Progress {
                    since: Some(time),
                    ..all
                },
            ),
            PageStart::Last(left_to_find) => (
                Offset(0),
                Progress {
                    next: MessageRef::at(all.until),
                    left_to_find,
                    ..all
                },
            ),
            PageStart::Continue(Cursor {
                position, progress, ..
            }) => (before(offset_of(position)), progress),
        };
        let now = if let PageStart::Continue(cursor) = start {
            now.max(cursor.now)
        } else {
            now
        };
        Self {
            group,
            epoch,
            now,
            messages_max,
            progress,
            required_offset,
            end: None,
            first: Offset(0),
            trimmed_before: Offset(0),
            scan: Scan::default(),
            scanned_bytes: 0,
            messages: Vec::new(),
            message_bytes: 0,
            is_full: false,
        }
    }

    pub(in crate::hub) fn group_and_time(&self) -> (&GroupName, Time) {
        (&self.group, self.now)
    }

    /// Adds the next messages to the page if `buffer`, the group's history buffer, has them, or else prepares
    /// a scan of the log. Returns the offset at which the next scan starts, or `None` if the page is
    /// complete.
    pub(in crate::hub) fn plan(
        &mut self,
        state: &HubState,
        buffer: Option<HistoryView<'_>>,
    ) -> Result<Option<Offset>, PageError> {
        let retained = state.retained_log();
        let log_start = retained.map(|(log, rule)| {
            let start = log
                .unexpired_start(rule, self.now)
                .max(log.start_after_deletion(&self.group));
            start.max(self.trimmed_before)
        });
        let log = retained.map(|(log, _)| log);
        let buffer_start = buffer.as_ref().map(|buffer| {
            // The buffer is complete from the record after its last pruned message on. It may start earlier,
            // within the record of that message, if only some of the record's messages were pruned.
            let oldest = buffer.messages().next().map(|message| message.message_ref);
            MessageRef::after(buffer.pruned())
                .min(oldest.unwrap_or(MessageRef::after(buffer.pruned())))
        });
        let oldest = log_start
            .map(MessageRef::at)
            .into_iter()
            .chain(buffer_start)
            .min()
            .ok_or(PageError::NotKept)?;
        // `first` is the position from which the application is told that it can list all kept messages. If
        // there is a retained log, an empty buffer does not count. Its position could lie before the log
        // start, and would then be refused as soon as the buffer pruned any message, even though the log
        // still had every message after that position.
        let counts =
            |buffer: &&HistoryView| log_start.is_none() || buffer.messages().next().is_some();
        let buffer_first = buffer.as_ref().filter(counts).map(HistoryView::first);
        let firsts = log_start.map(before).into_iter().chain(buffer_first);
        let first = firsts.min().unwrap_or_default();
        // If the period of log retention grows while the page is being read, expired records become readable
        // again. The page may already have passed over them, so it must not report them as kept.
        self.first = self.first.max(first);
        let compacted = PageError::Compacted(Position::new(self.epoch, first));
        let applied = state.applied().unwrap_or_default();
        if self.required_offset > applied {
            return Err(compacted);
        }
        let end = *self.end.get_or_insert(applied.min(self.progress.until));
        let buffer_start = buffer_start
            .unwrap_or(MessageRef::after(end))
            .min(MessageRef::after(end));
        let now = self.now;
        let buffered = || {
            let messages = buffer.iter().flat_map(HistoryView::messages);
            messages.filter(move |message| !is_expired(message.expires_at, now))
        };

        let progress = &mut self.progress;
        if progress.left_to_find > 0 {
            progress.until = end;
            progress.next = progress.next.min(MessageRef::after(end));
            let top = progress.next;
            let older = buffered().rev().filter(|message| message.message_ref < top);
            for message in older.take(progress.left_to_find as usize) {
                progress.next = message.message_ref;
                progress.left_to_find -= 1;
            }
        }
        if progress.left_to_find > 0 {
            let to = progress.next.min(buffer_start);
            progress.next = to;
            if let Some(log) = log
                && to > oldest
            {
                let from = MessageRef::at(log.offset_before(last_offset(to))).max(oldest);
                return Ok(self.start_scan(log, from, to));
            }
            progress.left_to_find = 0;
        }

        if let Some(since) = progress.since {
            // Skip the spans of the log that are older than `since`. If no readable span is older, don't even
            // skip to `log_start`: the buffer may have wanted messages from before it.
            let skip_to = log
                .map(|log| log.start_since(since))
                .filter(|offset| Some(*offset) > log_start);
            progress.next = progress
                .next
                .max(oldest)
                .max(MessageRef::at(skip_to.unwrap_or_default()));
        }
        let next = progress.next;
        if next < oldest && self.messages.is_empty() {
            return Err(compacted);
        }
        // If `next` is no longer kept, return the messages so far. The next page then fails with `Compacted`.
        if next < oldest || next >= MessageRef::after(end) || self.is_full {
            return Ok(None);
        }
        if let Some(log) = log
            && next < buffer_start
        {
            let to = log
                .offset_after(next.offset)
                .map_or(buffer_start, MessageRef::at)
                .min(buffer_start);
            return Ok(self.start_scan(log, next, to));
        }
        for message in buffered()
            .filter(|message| (next..MessageRef::after(end)).contains(&message.message_ref))
        {
            if !self.push(
                message.message_ref,
                message.message.clone(),
                message.published_at,
            ) {
                return Ok(None);
            }
        }
        self.progress.next = MessageRef::after(end);
        Ok(None)
    }

    /// Prepares a scan of the messages `from..to`, and returns its first offset. Returns `None` if the page
    /// has already read `PAGE_SCAN_BYTES_MAX`.
    fn start_scan(
        &mut self,
        log: &RetainedLog,
        from: MessageRef,
        to: MessageRef,
    ) -> Option<Offset> {
        let skipped = log.skipped_between(from.offset, to.offset);
        self.scan = Scan {
            from,
            to,
            skipped,
            found: Vec::new(),
        };
        (self.scanned_bytes < PAGE_SCAN_BYTES_MAX).then_some(from.offset)
    }

    /// Processes the next record of the current scan. Returns true if the scan needs another record. That
    /// record is already in the log, so the caller need not wait for an append.
    pub fn read(&mut self, offset: Offset, record: &Record) -> bool {
        self.scanned_bytes += record.encoded_bytes() as u64;
        let Scan {
            from,
            to,
            ref skipped,
            ..
        } = self.scan;
        let range = skipped.get(skipped.partition_point(|range| range.end <= offset.0));
        if let Some(record) = OffsetRange::effect_of(range, offset, record)
            && let Some(source) = MessageSource::published_by(&record.body)
        {
            for (part, group) in source.group_parts() {
                let message_ref = MessageRef { offset, part };
                if *group != self.group || !(from..to).contains(&message_ref) {
                    continue;
                }
                let message = source.message(part, record.time);
                let Some((message, _)) =
                    message.filter(|(_, expiry)| !is_expired(*expiry, self.now))
                else {
                    continue;
                };
                if self.progress.left_to_find > 0 {
                    self.scan.found.push(message_ref);
                } else if !self.push(message_ref, message, record.time) {
                    return false;
                }
            }
        }
        let Progress {
            next, left_to_find, ..
        } = &mut self.progress;
        if *left_to_find == 0 {
            *next = MessageRef::after(offset).min(to);
        } else if MessageRef::after(offset) >= to {
            let found = &self.scan.found;
            *next = found
                .len()
                .checked_sub(*left_to_find as usize)
                .map_or(from, |index| found[index]);
            *left_to_find = left_to_find.saturating_sub(found.len() as u32);
        }
        MessageRef::after(offset) < to
    }

    /// Ends the current scan because the store has trimmed the records before `first`. That happens if the
    /// log start has risen since the scan was planned, or if this gateway has not yet read the record that
    /// raised it.
    pub fn on_trimmed(&mut self, first: Offset) {
        // Advance past the scan's first offset in any case, so that the same scan is never tried twice.
        self.trimmed_before = first.max(MessageRef::after(self.scan.from.offset).offset);
    }

    /// Offers the page a message that was published at `time`:
    ///
    /// * If the page is full, returns false. The next page starts with this message.
    /// * If the message is older than `Progress::since`, skips it and returns true.
    /// * Otherwise adds it and returns true.
    fn push(&mut self, message_ref: MessageRef, message: Message, time: Time) -> bool {
        self.progress.next = message_ref;
        self.is_full =
            self.messages.len() >= self.messages_max || self.message_bytes >= PAGE_BYTES_MAX;
        if !self.is_full && self.progress.since.is_none_or(|since| time >= since) {
            // Stop filtering by time after the first message. Gateways' clocks differ, so a later message may
            // have a time before `since`, and must still be listed.
            self.progress.since = None;
            self.message_bytes += message.payload.bytes.len() + message.metadata.bytes();
            self.messages.push((
                Message {
                    revision: Some(message_ref.offset.0),
                    ..message
                },
                time,
            ));
        }
        !self.is_full
    }

    /// Returns the page. Call it once `Hub::plan_page` has returned `None`.
    pub fn finish(self) -> HistoryPage {
        let Self {
            epoch,
            now,
            progress,
            messages,
            scanned_bytes,
            ..
        } = self;
        let end = self.end.unwrap_or_default();
        let has_more = progress.left_to_find > 0 || progress.next < MessageRef::after(end);
        let next = has_more.then(|| Cursor {
            position: Position::new(epoch, progress.next.offset),
            progress,
            now,
        });
        let first = Position::new(epoch, self.first);
        let end = Position::new(epoch, end);
        HistoryPage {
            messages,
            first,
            end,
            next,
            scanned_bytes,
        }
    }
}

fn before(offset: Offset) -> Offset {
    Offset(offset.0.saturating_sub(1))
}

/// Returns the highest offset whose record may have a message before `place`.
fn last_offset(place: MessageRef) -> Offset {
    if place.part > 0 {
        place.offset
    } else {
        before(place.offset)
    }
}

fn is_expired(expires_at: Option<Time>, now: Time) -> bool {
    expires_at.is_some_and(|time| time <= now)
}
