//! The progress of a listing, and the text in which it passes from one page to the next.

use std::fmt;
use std::str::FromStr;

use super::search::Search;
use crate::hub::features::history::whole_streams::{Filter, Found};
use crate::log::{MessageRef, Offset, Position, Time};

/// The state of a listing between two pages. It is valid on every gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// The position of `progress.next`, which binds the cursor to the log's epoch.
    pub(super) position: Position,
    pub(super) progress: Progress,
    /// The time against which the previous page checked whether messages had expired. The next page uses this
    /// time if its own gateway's clock is earlier. Otherwise a `PageStart::Last` listing could include a
    /// message that it did not count among the newest `n`, because that message had expired.
    pub(super) now: Time,
}

/// The point that a listing has reached, and its bounds.
///
/// A listing reads forwards. For `PageStart::Last` and `PageStart::Before`, a backward search for its first
/// message comes first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Progress {
    /// The place to look at next. There need not be a message at it. A search goes backwards from here.
    pub(super) next: MessageRef,
    /// `Some` while the listing is looking for its first message: the earliest time at which that message may
    /// have been published, or 0 for `PageStart::Last`. `None` once the listing has a message, and always for
    /// `PageStart::After` and `PageStart::AfterMessage`.
    ///
    /// This also decides what happens if the messages at `next` are no longer kept. With `Some`, the listing
    /// skips ahead to the oldest kept message. With `None`, that would leave a hole in the listing, so it
    /// fails with `PageError::Compacted`.
    pub(super) since: Option<Time>,
    /// The backward search, until it has ended.
    pub(super) search: Option<Search>,
    /// `None` for `PageStart::After`, whose caller may have the earlier parts of any stream.
    pub(super) filter: Option<Filter>,
    /// The seed of the keys in `search` and `filter`: the time of the listing's first page.
    pub(super) seed: u64,
    /// The place at which the search has ended, if older messages may be kept. Its part is 0, unless the search has
    /// ended between two messages of a record.
    pub(super) older: Option<MessageRef>,
    /// The last place that the listing may include. Its offset is `u64::MAX`, unless the listing begins with a search
    /// or passes a hole.
    pub(super) until: MessageRef,
    /// Set if there is no retained log and `until` is fixed: the number of buffered messages that remain to be
    /// listed. While the buffer has as many, none was pruned, and so the listing may pass holes.
    pub(super) buffered: Option<usize>,
}

impl Progress {
    /// Continues the search with `messages`: all those from `from` up to `next`, newest first.
    pub(super) fn search_in(&mut self, messages: impl Iterator<Item = Found>, from: MessageRef) {
        let Some(search) = &mut self.search else {
            return;
        };
        for message in messages {
            let offset = message.place.offset;
            let is_in_last_record = offset == self.next.offset;
            if message.place > self.until {
                search.pass(&message);
            } else if !search.is_satisfied() || (is_in_last_record && !message.is_separate) {
                self.next = message.place;
                if search.take(&message) {
                    self.until = MessageRef::before(offset);
                }
            } else if !message.is_expired {
                self.end_search(true);
                if is_in_last_record {
                    self.older = Some(self.next);
                }
                return;
            }
        }
        self.next = from;
    }

    /// Ends the search at `next`. `has_older` is true if earlier messages may be kept.
    pub(super) fn end_search(&mut self, has_older: bool) {
        self.search = None;
        self.older = has_older.then_some(MessageRef::at(self.next.offset));
    }
}

impl Cursor {
    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let [
            position,
            part,
            since,
            search,
            filter,
            seed,
            older,
            until_offset,
            until_part,
            buffered,
            now,
        ] = text.split(':').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let position = Position::parse(position)?;
        let progress = Progress {
            next: MessageRef {
                offset: position.revision(),
                part: part.parse().ok()?,
            },
            since: parse_optional(since)?.map(Time),
            search: match search {
                "" => None,
                text => Some(Search::parse(text)?),
            },
            filter: match filter {
                "" => None,
                text => Some(Filter::parse(text)?),
            },
            seed: seed.parse().ok()?,
            older: match older {
                "" => None,
                text => Some(parse_place(text)?),
            },
            until: MessageRef {
                offset: Offset(until_offset.parse().ok()?),
                part: until_part.parse().ok()?,
            },
            buffered: parse_optional(buffered)?,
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
        let progress = &self.progress;
        let since = optional_text(progress.since.map(|time| time.0));
        let search = optional_text(progress.search.as_ref());
        let filter = optional_text(progress.filter.as_ref());
        let older = optional_text(progress.older.map(place_text));
        let until = format!("{}:{}", progress.until.offset.0, progress.until.part);
        let buffered = optional_text(progress.buffered);
        write!(
            f,
            "{}:{}:{since}:{search}:{filter}:{}:{older}:{until}:{buffered}:{}",
            self.position, progress.next.part, progress.seed, self.now.0
        )
    }
}

/// Returns `OFFSET`, or `OFFSET.PART` for a place within a record.
fn place_text(place: MessageRef) -> String {
    match place.part {
        0 => place.offset.0.to_string(),
        part => format!("{}.{part}", place.offset.0),
    }
}

/// Parses the text of [`place_text`].
fn parse_place(text: &str) -> Option<MessageRef> {
    let (offset, part) = text.split_once('.').unwrap_or((text, "0"));
    Some(MessageRef {
        offset: Offset(offset.parse().ok()?),
        part: part.parse().ok()?,
    })
}

/// Parses a number, or the empty text that stands for none. Returns `None` for any other text.
fn parse_optional<T: FromStr>(text: &str) -> Option<Option<T>> {
    if text.is_empty() {
        return Some(None);
    }
    text.parse().ok().map(Some)
}

fn optional_text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Returns the offset before `offset`, or 0.
pub(super) fn before(offset: Offset) -> Offset {
    Offset(offset.0.saturating_sub(1))
}
