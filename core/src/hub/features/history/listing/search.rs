//! Decides how far back a listing of a group's last messages reaches. It sees the messages newest first.

use std::fmt;

use crate::hub::features::history::whole_streams::{Counter, FOLLOWED_STREAMS_MAX, Found, PartKey};

/// The bytes of log in which a search that has enough messages looks for the beginnings of their streams.
pub const EXTENSION_BYTES_MAX: u64 = 256 << 20;

/// A backward search that is in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Search {
    wanted: u32,
    counter: Counter,
    /// The bytes of log that were read since the search had enough messages.
    extension_bytes: u64,
    /// The key of the next older part of the stream at the caller's position, until another message is met.
    callers_part: Option<PartKey>,
}

impl Search {
    pub fn new(wanted: u32) -> Self {
        Self {
            wanted,
            counter: Counter::new(FOLLOWED_STREAMS_MAX),
            extension_bytes: 0,
            callers_part: None,
        }
    }

    /// Returns true if the search has enough messages, and is within no stream.
    pub fn is_satisfied(&self) -> bool {
        self.counter.count() >= self.wanted && !self.counter.is_within_stream()
    }

    /// Notes a message of the record at the caller's position, which is not listed.
    pub fn pass(&mut self, message: &Found) {
        self.callers_part = message.previous;
    }

    /// Takes the next older message. Returns true if it is the first part of the stream at the caller's position,
    /// and no other message lies in between. The caller has those parts, so the search begins anew.
    pub fn take(&mut self, message: &Found) -> bool {
        let callers_part = self.callers_part.take();
        if callers_part.is_some() && callers_part == message.key {
            if !message.is_continuation() {
                *self = Self::new(self.wanted);
                return true;
            }
            self.callers_part = message.previous;
        }
        self.counter.add(message);
        false
    }

    /// Notes that a record of `bytes` was read from the log.
    pub fn add_scanned(&mut self, bytes: u64) {
        if self.counter.count() >= self.wanted {
            self.extension_bytes = self.extension_bytes.saturating_add(bytes);
        }
    }

    /// Stops following streams if that has taken `EXTENSION_BYTES_MAX`.
    pub fn give_up_if_exhausted(&mut self) {
        if self.extension_bytes >= EXTENSION_BYTES_MAX {
            self.counter.leave_streams();
        }
    }

    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(',');
        Some(Self {
            wanted: fields.next()?.parse().ok()?,
            counter: Counter::parse(fields.next()?)?,
            extension_bytes: fields.next()?.parse().ok()?,
            callers_part: PartKey::from_str_radix(fields.next()?, 16).ok(),
        })
    }
}

impl fmt::Display for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{},{},{},",
            self.wanted, self.counter, self.extension_bytes
        )?;
        if let Some(key) = self.callers_part {
            write!(f, "{key:x}")?;
        }
        Ok(())
    }
}
