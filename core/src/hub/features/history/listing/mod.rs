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
//! Before that point, a buffer may have older messages with holes between them, where it has dropped a stream.
//! They are listed only if there is no retained log, and never from a position.
//!
//! The log is read outside the hub (R15), in scans of a few megabytes. The driver alternates between two
//! calls until the page is complete:
//!
//! 1. [`Hub::plan_page`](crate::hub::Hub::plan_page) takes messages from the buffer, and chooses the next
//!    scan. A scan covers only records that the hub has validated, and has its own copy of their skip list.
//!    So it stays correct however the hub changes meanwhile.
//! 2. [`PageReader::read`] is called with each record of that scan.

mod cursor;
pub mod search;
mod sources;

pub use cursor::Cursor;

use self::cursor::{Progress, before};
use self::search::Search;
use self::sources::{Scan, Sources, last_offset};
use super::buffers::HistoryView;
use super::whole_streams::{FOLLOWED_STREAMS_MAX, Filter, Found};
use crate::hub::base::messages::MessageSource;
use crate::hub::features::HubState;
use crate::log::{
    HistoryMessage, LogEpoch, MessageRef, Offset, OffsetRange, Position, Record, StreamOwner, Time,
};
use crate::wire::limits::JOINED_BYTES_MAX;
use crate::wire::{GroupName, Message, MessageDetail};

/// A page starts no further scan once it has read this many bytes of records.
pub const PAGE_SCAN_BYTES_MAX: u64 = 64 << 20;
/// The size of payloads and metadata at which a page takes no further message, in bytes.
pub const PAGE_BYTES_MAX: usize = 4 << 20;

/// The place at which a page begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PageStart {
    /// After the record at this position.
    After(Position),
    /// After the message with this index in the record at this position.
    AfterMessage(Position, u32),
    /// At the oldest kept message that was published at or after this time.
    Since(Time),
    /// `Last(n)` lists the group's newest `n` messages, oldest first. Messages that are published later are
    /// not listed. A stream counts as one message, and older messages are added until no stream is split, and no
    /// record unless its messages are separate.
    Last(u32),
    /// Like `Last`, for the records before the position. If that lies within a stream, and no other message lies
    /// between it and the stream's first part, that stream is left out.
    Before(Position, u32),
    /// Like `Before`, for the messages before one message. The fields are its position, its part, and the count.
    BeforeMessage(Position, u32, u32),
    /// At the end of an earlier page.
    Continue(Box<Cursor>),
}

/// A page of a group's messages.
#[derive(Debug)]
pub struct HistoryPage {
    /// The messages, oldest first, each with its `revision` and the time at which it was published. Joined
    /// parts of a stream have the last one's place and the first one's time.
    pub messages: Vec<(Message, Time)>,
    /// The position right before the oldest message that is kept.
    pub first: Position,
    /// The end of the listing as of this page: the position of the newest record that had been applied when
    /// the page was started. A later page may have a later end, except in a listing that began with
    /// `PageStart::Last`, whose end is fixed by its first page.
    pub end: Position,
    /// In a listing of the last messages, the position for `PageStart::Before` that gives the next older ones.
    /// `None` if nothing older is kept, and on empty pages that come before the listing's first message.
    pub before: Option<Position>,
    /// If not 0, the listing begins at this part of the record at `before`. Use `PageStart::BeforeMessage` then.
    pub before_part: u32,
    /// The start of the next page, or `None` if this page is the last.
    pub next: Option<Cursor>,
    /// False if the page has passed damaged records, which may have had messages of the group.
    pub is_complete: bool,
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
    /// In a backward search, the group's messages that `scan` has found, oldest first.
    found: Vec<Found>,
    scanned_bytes: u64,
    messages: Vec<Listed>,
    /// The size of the payloads and metadata in `messages`, in bytes.
    message_bytes: usize,
    /// True once a message did not fit into the page. That message is at `progress.next`.
    is_full: bool,
    /// True once a scan has passed damaged records.
    has_hole: bool,
}

/// A message of the page, to which further parts of its stream may be joined.
#[derive(Debug)]
struct Listed {
    /// The message. Its payload is that of the first part.
    message: Message,
    /// The payloads of the later parts.
    tail: Vec<u8>,
    time: Time,
    origin: Origin,
}

/// Tells streams apart whose messages look alike, such as those that two sessions of one user write under one id.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Origin {
    /// From the history buffer. A stream is known by the offset of its first part.
    Buffer(Option<Offset>),
    /// From the log. A stream is known by its owner.
    Log(Option<StreamOwner>),
}

impl Listed {
    /// Joins `part`, which is at `place`, to the message. Returns false if they can't be joined.
    fn join(&mut self, part: &Message, place: MessageRef, origin: &Origin) -> bool {
        let bytes = self.message.payload.bytes.len() + self.tail.len() + part.payload.bytes.len();
        if !part.continues(&self.message) || *origin != self.origin || bytes > JOINED_BYTES_MAX {
            return false;
        }
        self.tail.extend_from_slice(&part.payload.bytes);
        self.message.set_place(place.offset.0, place.part);
        if let Some(MessageDetail::Stream(stream)) = self.message.detail.as_deref_mut() {
            stream.parts += 1;
        }
        true
    }

    fn finish(mut self) -> (Message, Time) {
        if !self.tail.is_empty() {
            let text = [&self.message.payload.bytes[..], &self.tail[..]].concat();
            self.message.payload.bytes = text.into();
        }
        (self.message, self.time)
    }
}

impl PageReader {
    /// Starts a page of at most `messages_max` messages, which must be at least 1. `now` is the hub's time.
    pub fn new(
        group: GroupName,
        start: PageStart,
        messages_max: usize,
        epoch: LogEpoch,
        mut now: Time,
    ) -> Self {
        let offset_of = |position: Position| position.offset_in(epoch).unwrap_or(Offset(u64::MAX));
        let all = Progress {
            next: MessageRef::at(Offset(0)),
            since: Some(Time(0)),
            search: None,
            filter: Some(Filter::new(FOLLOWED_STREAMS_MAX)),
            seed: now.0,
            older: None,
            until: MessageRef::last_of(Offset(u64::MAX)),
            buffered: None,
        };
        let exactly_from = |next| Progress {
            next,
            since: None,
            filter: None,
            ..all.clone()
        };
        let last_before = |place: MessageRef, count| Progress {
            // The search looks at the place's own record, to learn whether it is within a stream.
            next: MessageRef::after(place.offset),
            search: Some(Search::new(count)),
            until: place.previous(),
            ..all.clone()
        };
        let (required_offset, progress) = match start {
            PageStart::After(position) => {
                let offset = offset_of(position);
                (offset, exactly_from(MessageRef::after(offset)))
            }
            PageStart::AfterMessage(position, part) => {
                let offset = offset_of(position);
                let next = match part.checked_add(1) {
                    Some(part) => MessageRef { offset, part },
                    None => MessageRef::after(offset),
                };
                (offset, exactly_from(next))
            }
            PageStart::Since(time) => (
                Offset(0),
                Progress {
                    since: Some(time),
                    ..all
                },
            ),
            PageStart::Last(count) => (
                Offset(0),
                Progress {
                    next: MessageRef::at(all.until.offset),
                    search: Some(Search::new(count)),
                    ..all
                },
            ),
            PageStart::Before(position, count) => {
                let offset = offset_of(position);
                (offset, last_before(MessageRef::at(offset), count))
            }
            PageStart::BeforeMessage(position, part, count) => {
                let offset = offset_of(position);
                (offset, last_before(MessageRef { offset, part }, count))
            }
            PageStart::Continue(cursor) => {
                now = now.max(cursor.now);
                (before(offset_of(cursor.position)), cursor.progress)
            }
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
            found: Vec::new(),
            scanned_bytes: 0,
            messages: Vec::new(),
            message_bytes: 0,
            is_full: false,
            has_hole: false,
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
        let mut sources = Sources::new(state, buffer, &self.group, self.now, self.trimmed_before)
            .ok_or(PageError::NotKept)?;
        let expected_count = self.progress.buffered.take();
        let Progress { next, until, .. } = self.progress;
        let remaining = sources.buffered(next, MessageRef::after(until.offset));
        let has_lost_none = expected_count.is_some_and(|count| count == remaining.count());
        // Only a listing that has no message yet, or has lost none since its last page, may pass holes.
        if self.progress.since.is_some() || has_lost_none {
            sources.pass_holes();
        }
        // If the period of log retention grows while the page is being read, expired records become readable
        // again. The page may already have passed over them, so it must not report them as kept.
        self.first = self.first.max(sources.first());
        let compacted = PageError::Compacted(Position::new(self.epoch, sources.first()));
        if self.required_offset > sources.applied {
            return Err(compacted);
        }

        self.search_in_buffer(&sources);
        let end = self
            .end
            .unwrap_or(sources.applied)
            .min(self.progress.until.offset);
        self.end = Some(end);
        if let Some(scan) = self.search_in_log(&sources) {
            return Ok(self.start_scan(scan));
        }

        self.skip_to_first_message(&sources);
        if sources.has_pruned_only_before(self.progress.next) {
            self.progress.next = self.progress.next.max(sources.oldest);
        }
        let next = self.progress.next;
        if next < sources.oldest && self.messages.is_empty() {
            return Err(compacted);
        }
        // If `next` is no longer kept, return the messages so far. The next page then fails with `Compacted`.
        if next < sources.oldest || next >= MessageRef::after(end) || self.is_full {
            return Ok(None);
        }
        if let Some(scan) = sources.scan_from(next, end) {
            return Ok(self.start_scan(scan));
        }
        self.take_from_buffer(&sources, end);
        Ok(None)
    }

    /// Continues the backward search, if there is one, as far as the buffer reaches.
    fn search_in_buffer(&mut self, sources: &Sources) {
        let progress = &mut self.progress;
        if progress.search.is_none() {
            return;
        }
        progress.until = progress.until.min(MessageRef::last_of(sources.applied));
        progress.next = progress.next.min(MessageRef::after(sources.applied));
        if progress.next <= sources.buffer_start {
            return;
        }
        let kept = sources.buffered(sources.buffer_start, progress.next).rev();
        let seed = progress.seed;
        let found = kept.map(|kept| found_in_buffer(kept, self.now, seed));
        progress.search_in(found, sources.buffer_start);
    }

    /// Returns the scan that the backward search needs next. If it needs none, ends it.
    fn search_in_log(&mut self, sources: &Sources) -> Option<Scan> {
        let search = self.progress.search.as_ref()?;
        let to = self.progress.next;
        let is_done = search.is_satisfied() && to.part == 0;
        if !is_done && let Some(scan) = sources.scan_before(to) {
            return Some(scan);
        }
        self.progress.end_search(to > sources.oldest);
        None
    }

    /// Passes what is too old or no longer kept, while the listing is looking for its first message.
    fn skip_to_first_message(&mut self, sources: &Sources) {
        let progress = &mut self.progress;
        let Some(since) = progress.since else {
            return;
        };
        progress.next = progress.next.max(sources.start_since(since));
        if progress.next == sources.oldest {
            progress.filter = Some(Filter::from_oldest(FOLLOWED_STREAMS_MAX));
        }
    }

    /// Adds the buffer's messages through the offset `end`, as far as they fit.
    fn take_from_buffer(&mut self, sources: &Sources, end: Offset) {
        let after_end = MessageRef::after(end);
        for kept in sources.buffered(self.progress.next, after_end) {
            let origin = Origin::Buffer(kept.stream_start());
            let found = found_in_buffer(kept, self.now, self.progress.seed);
            if !self.offer(&found, &kept.message, kept.published_at, &origin) {
                break;
            }
        }
        let progress = &mut self.progress;
        if !self.is_full {
            progress.next = after_end;
            return;
        }
        let has_fixed_end = progress.until.offset == end;
        if !sources.has_log() && (has_fixed_end || sources.has_holes_after(progress.next)) {
            progress.until = progress.until.min(MessageRef::last_of(end));
            progress.buffered = Some(sources.buffered(progress.next, after_end).count());
        }
    }

    /// Makes `scan` the current one, and returns its first offset. Returns `None` if the page has already read
    /// `PAGE_SCAN_BYTES_MAX`.
    fn start_scan(&mut self, scan: Scan) -> Option<Offset> {
        self.scan = scan;
        self.found.clear();
        (self.scanned_bytes < PAGE_SCAN_BYTES_MAX).then_some(self.scan.from.offset)
    }

    /// Returns the end of the current scan: it needs no record after the first one at or after this offset.
    pub fn scan_last(&self) -> Offset {
        last_offset(self.scan.to)
    }

    /// Processes the next record of the current scan. Returns true if the scan needs another record. That
    /// record is already in the log, so the caller need not wait for an append.
    pub fn read(&mut self, offset: Offset, record: &Record) -> bool {
        let bytes = record.encoded_bytes() as u64;
        self.scanned_bytes += bytes;
        let Scan {
            from,
            to,
            ref skipped,
        } = self.scan;
        let range = skipped.get(skipped.partition_point(|range| range.end <= offset.0));
        if let Some(record) = OffsetRange::effect_of(range, offset, record)
            && let Some(source) = MessageSource::published_by(&record.body)
        {
            let origin = if let MessageSource::Streamed(streamed) = source {
                Origin::Log(Some(streamed.stream.owner()))
            } else {
                Origin::Log(None)
            };
            for (part, group) in source.group_parts() {
                let message_ref = MessageRef { offset, part };
                if *group != self.group || !(from..to).contains(&message_ref) {
                    continue;
                }
                let Some((message, expires_at)) = source.message(part, record.time) else {
                    continue;
                };
                let seed = self.progress.seed;
                let found = Found {
                    is_separate: source.is_separable(),
                    ..Found::for_listing(message_ref, &message, expires_at, self.now, seed)
                };
                if self.progress.search.is_some() {
                    self.found.push(found);
                } else if !self.offer(&found, &message, record.time, &origin) {
                    return false;
                }
            }
        }
        if let Some(search) = &mut self.progress.search {
            search.add_scanned(bytes);
        }
        self.advance_to(MessageRef::after(offset))
    }

    /// Passes damaged records, up to the offset `end`. Returns true if the scan needs the record there.
    pub fn on_hole(&mut self, end: Offset) -> bool {
        self.has_hole = true;
        if let Some(filter) = &mut self.progress.filter {
            filter.on_messages_missed();
        }
        self.advance_to(MessageRef::at(end))
    }

    /// Notes that the scan has reached `next`. Returns true if it goes on.
    fn advance_to(&mut self, next: MessageRef) -> bool {
        let to = self.scan.to;
        if self.progress.search.is_none() {
            self.progress.next = next.min(to);
        } else if next >= to {
            self.search_in_scan();
        }
        next < to
    }

    /// Continues the search with the messages of a scan that is complete.
    fn search_in_scan(&mut self) {
        let from = self.scan.from;
        self.progress
            .search_in(self.found.iter().rev().copied(), from);
        // A listing must not begin at a later part of a stream, because the next older listing would assume that
        // its caller has the earlier parts.
        let is_within_stream = self
            .found
            .first()
            .is_some_and(|oldest| oldest.place.offset == from.offset && oldest.is_continuation());
        if let Some(search) = &mut self.progress.search
            && !is_within_stream
        {
            search.give_up_if_exhausted();
        }
    }

    /// Ends the current scan because the store has trimmed the records before `first`. That happens if the
    /// log start has risen since the scan was planned, or if this gateway has not yet read the record that
    /// raised it.
    pub fn on_trimmed(&mut self, first: Offset) {
        // Advance past the scan's first offset in any case, so that the same scan is never tried twice.
        self.trimmed_before = first.max(MessageRef::after(self.scan.from.offset).offset);
    }

    /// Offers the page the group's next message. Returns false if the page is full, so that the next page starts
    /// with this message.
    fn offer(&mut self, found: &Found, message: &Message, time: Time, origin: &Origin) -> bool {
        if found.place > self.progress.until {
            return true;
        }
        let is_wanted = match &self.progress.filter {
            Some(filter) => filter.passes(found),
            None => !found.is_expired,
        };
        if is_wanted && !self.push(found.place, message, time, origin) {
            return false;
        }
        if let Some(filter) = &mut self.progress.filter {
            filter.advance(found);
        }
        true
    }

    /// Adds a message that was published at `time`:
    ///
    /// * If it can be joined to the page's last message, does that and returns true.
    /// * If the page is full, returns false. The next page starts with this message.
    /// * If the message is older than `Progress::since`, skips it and returns true.
    /// * Otherwise adds it and returns true.
    fn push(&mut self, place: MessageRef, message: &Message, time: Time, origin: &Origin) -> bool {
        self.progress.next = place;
        if let Some(last) = self.messages.last_mut()
            && last.join(message, place, origin)
        {
            self.message_bytes += message.payload.bytes.len();
            return true;
        }
        self.is_full =
            self.messages.len() >= self.messages_max || self.message_bytes >= PAGE_BYTES_MAX;
        if !self.is_full && self.progress.since.is_none_or(|since| time >= since) {
            // Stop filtering by time after the first message. Gateways' clocks differ, so a later message may
            // have a time before `since`, and must still be listed.
            self.progress.since = None;
            self.message_bytes += message.payload.bytes.len() + message.metadata.bytes();
            self.messages.push(Listed {
                message: Message {
                    revision: Some(place.offset.0),
                    part: place.part,
                    ..message.clone()
                },
                tail: Vec::new(),
                time,
                origin: origin.clone(),
            });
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
            has_hole,
            ..
        } = self;
        let end = self.end.unwrap_or_default();
        let before = progress
            .older
            .map(|place| Position::new(epoch, place.offset));
        let before_part = progress.older.map_or(0, |place| place.part);
        let has_more = progress.search.is_some() || progress.next < MessageRef::after(end);
        let next = has_more.then(|| Cursor {
            position: Position::new(epoch, progress.next.offset),
            progress,
            now,
        });
        let first = Position::new(epoch, self.first);
        let end = Position::new(epoch, end);
        HistoryPage {
            messages: messages.into_iter().map(Listed::finish).collect(),
            first,
            end,
            before,
            before_part,
            next,
            is_complete: !has_hole,
            scanned_bytes,
        }
    }
}

fn found_in_buffer(kept: &HistoryMessage, now: Time, seed: u64) -> Found {
    let expires_at = kept.expires_at();
    Found {
        is_separate: kept.message.is_separate,
        ..Found::for_listing(kept.message_ref, &kept.message, expires_at, now, seed)
    }
}
