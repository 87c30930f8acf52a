//! Positions: offsets in a form that can be given to the application.

use std::fmt;

use super::{LogEpoch, Offset};

/// A record's offset, together with the epoch of its log. A bare offset would name another record after the
/// log was wiped or restored.
///
/// Its text is `EPOCH.REVISION`: the first 16 hex digits of the log's epoch, and the offset in decimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The upper 64 bits of the log's epoch.
    epoch_prefix: u64,
    offset: Offset,
}

impl Position {
    /// Returns the position of the record at `offset` in a log with this epoch.
    pub fn new(epoch: LogEpoch, offset: Offset) -> Self {
        Self::from_prefix(epoch.prefix(), offset)
    }

    pub(super) fn from_prefix(epoch_prefix: u64, offset: Offset) -> Self {
        Self {
            epoch_prefix,
            offset,
        }
    }

    /// Parses a position. Returns `None` unless `text` is exactly as `Display` writes it.
    pub fn parse(text: &str) -> Option<Self> {
        let (epoch, revision) = text.split_once('.')?;
        let epoch_prefix = u64::from_str_radix(epoch, 16).ok()?;
        let offset = Offset(revision.parse().ok()?);
        Some(Self {
            epoch_prefix,
            offset,
        })
        .filter(|position| position.to_string() == text)
    }

    /// Returns the position of the record at `offset` in the same log.
    pub(super) fn with_offset(self, offset: Offset) -> Self {
        Self { offset, ..self }
    }

    /// Returns the offset, whatever the epoch.
    pub(crate) fn revision(self) -> Offset {
        self.offset
    }

    /// Returns the position's text. It is built without `format!` for speed, because acks carry it.
    pub fn to_text(self) -> String {
        let digit = |index: u32| {
            char::from(b"0123456789abcdef"[(self.epoch_prefix >> (60 - 4 * index)) as usize % 16])
        };
        let mut text = String::with_capacity(32);
        text.extend((0..16).map(digit).chain(['.']));
        text + itoa::Buffer::new().format(self.offset.0)
    }

    /// Returns the offset, or `None` if the position belongs to another epoch.
    pub fn offset_in(self, epoch: LogEpoch) -> Option<Offset> {
        (self == Self::new(epoch, self.offset)).then_some(self.offset)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text())
    }
}
