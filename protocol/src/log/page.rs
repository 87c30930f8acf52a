//! Pages: immutable copies of a subscription's messages, which let the log be trimmed.
//!
//! ```text
//! byte 0        format version
//! bytes 1..9    XXH3-64 of the rest, little-endian
//! bytes 9..     the `Page`, as CBOR
//! ```

use std::fmt;

use bytes::Bytes;
use minicbor::{Decode, Encode};
use xxhash_rust::xxh3::xxh3_64;

use super::records::ITEM_BYTES;
use super::{BootId, MessageRef, Offset, QueuedMessage};
use crate::cbor;

/// The version of the pages that this build reads and writes.
const PAGE_VERSION: u8 = 1;
const HEADER_BYTES: usize = 9;

/// Identifies a page within its hub. No two pages ever have the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PageId {
    /// The offset up to which the page's writer had applied the log when it chose the content.
    #[n(0)]
    pub planned_at: Offset,
    /// The page's writer.
    #[n(1)]
    pub boot: BootId,
    /// The page's number among those that `boot` has written.
    #[n(2)]
    pub number: u64,
}

impl PageId {
    /// Parses an id. Returns `None` unless `text` is exactly as `Display` writes it.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let id = Self {
            planned_at: Offset(fields.next()?.parse().ok()?),
            boot: BootId(u128::from_str_radix(fields.next()?, 16).ok()?),
            number: fields.next()?.parse().ok()?,
        };
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for PageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:020}-{:032x}-{}",
            self.planned_at.0, self.boot.0, self.number
        )
    }
}

/// The items that one extent of a subscription still needed when it was copied.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Page {
    /// The id under which the page is stored.
    #[n(0)]
    pub id: PageId,
    /// The items, in the order of their places.
    #[n(1)]
    pub items: Vec<Item>,
}

impl Page {
    /// Encodes the page as it is stored.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![PAGE_VERSION; HEADER_BYTES];
        cbor::append(self, &mut out);
        let checksum = xxh3_64(&out[HEADER_BYTES..]);
        out[1..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        // A store may keep the page in memory.
        out.shrink_to_fit();
        out.into()
    }

    /// Decodes the page `id`. Returns `None` if the bytes are damaged, or are those of another page.
    pub fn decode(id: PageId, bytes: &[u8]) -> Option<Self> {
        let (header, encoded) = bytes.split_at_checked(HEADER_BYTES)?;
        if header[0] != PAGE_VERSION || header[1..] != xxh3_64(encoded).to_le_bytes() {
            return None;
        }
        let page: Self = cbor::decode_all(encoded).ok()?;
        (page.id == id).then_some(page)
    }
}

/// Content that a subscription keeps in the store, and finds by the place at which it entered the log.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum Item {
    /// A message.
    #[n(0)]
    Message(#[n(0)] QueuedMessage),
    /// The reason of a settlement. A transaction's settlements are numbered after its messages.
    #[n(1)]
    Reason(#[n(0)] MessageRef, #[n(1)] String),
}

impl Item {
    /// Returns the place at which the item entered the log.
    pub fn place(&self) -> MessageRef {
        match self {
            Self::Message(message) => message.origin,
            Self::Reason(place, _) => *place,
        }
    }

    /// Returns the size with which the item counts against its subscription's `backlog_bytes_max`.
    pub fn backlog_bytes(&self) -> u32 {
        match self {
            Self::Message(message) => message.backlog_bytes(),
            Self::Reason(_, text) => Self::reason_bytes(text).into(),
        }
    }

    /// Like `backlog_bytes`, for a reason with this text.
    pub fn reason_bytes(text: &str) -> u16 {
        u16::try_from(ITEM_BYTES + text.len()).unwrap_or(u16::MAX)
    }
}

/// Consecutive items of one subscription, of which at least one is still needed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Extent {
    /// Where the items are.
    #[n(0)]
    pub id: ExtentId,
    /// The size of all items that are stored there, needed or not, in bytes.
    #[n(1)]
    pub stored_bytes: u64,
    /// The number of waiting messages.
    #[n(2)]
    pub waiting: u64,
    /// The size of the waiting messages, in bytes.
    #[n(3)]
    pub waiting_bytes: u64,
    /// The size of the open messages, and of the reasons that open messages refer to, in bytes.
    #[n(4)]
    pub open_bytes: u64,
}

impl Extent {
    /// Returns the size of the items that are still needed, in bytes.
    pub fn needed_bytes(&self) -> u64 {
        self.waiting_bytes.saturating_add(self.open_bytes)
    }
}

/// The range of an extent, and the location of its items.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct ExtentId {
    /// The first place of the range.
    #[n(0)]
    pub first: MessageRef,
    /// The last place of the range.
    #[n(1)]
    pub last: MessageRef,
    /// The page that has the items, or `None` while they are in the log.
    #[n(2)]
    pub page: Option<PageId>,
}

impl ExtentId {
    /// Returns true if `place` is in the range.
    pub fn contains(&self, place: MessageRef) -> bool {
        self.first <= place && place <= self.last
    }
}
