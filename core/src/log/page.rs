//! Pages: immutable copies of a subscription's messages, which let the log be trimmed.
//!
//! A page is a series of blocks, each with its own checksum, so that damage costs only the blocks that it hits.
//! All integers are little-endian.
//!
//! ```text
//! bytes 0..8     the page's tag: the XXH3-64 of its id as text. A search for it finds the next block
//! bytes 8..12    the length of the content
//! bytes 12..20   the XXH3-64 of the content
//! bytes 20..     the content: the format version, and a `Block` as CBOR
//! ```

use std::fmt;

use bytes::{Buf as _, BufMut as _, Bytes};
use minicbor::{Decode, Encode};
use xxhash_rust::xxh3::xxh3_64;

use super::records::ITEM_BYTES;
use super::{BootId, MessageRef, Offset, QueuedMessage};
use crate::cbor;

/// The version of the pages that this build reads and writes.
const PAGE_VERSION: u8 = 1;
/// A block ends with the item that reaches this size, in bytes.
const BLOCK_BYTES: u64 = 4 << 10;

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

    fn tag(self) -> [u8; 8] {
        xxh3_64(self.to_string().as_bytes()).to_le_bytes()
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
#[derive(Debug, Clone, PartialEq)]
pub struct Page {
    /// The id under which the page is stored.
    pub id: PageId,
    /// The offset of the record that created the subscription.
    pub subscription: Offset,
    /// The items, in the order of their places.
    pub items: Vec<Item>,
}

/// The intact part of a stored page.
#[derive(Debug, Clone, PartialEq)]
pub struct DecodedPage {
    /// The page, without the items of damaged blocks.
    pub page: Page,
    /// For each run of damaged blocks, the number of intact items before it.
    pub holes: Vec<usize>,
}

/// Consecutive items of a page.
#[derive(Encode, Decode)]
struct Block<Items> {
    #[n(0)]
    subscription: Offset,
    /// The block's number within its page, from 0.
    #[n(1)]
    number: u32,
    #[n(2)]
    is_last: bool,
    #[n(3)]
    items: Items,
}

impl Page {
    /// Encodes the page as it is stored.
    pub fn encode(&self) -> Bytes {
        let tag = self.id.tag();
        let mut out = Vec::new();
        let mut rest = &self.items[..];
        for number in 0.. {
            let items;
            (items, rest) = rest.split_at(block_length(rest));
            let block = Block {
                subscription: self.subscription,
                number,
                is_last: rest.is_empty(),
                items,
            };
            let mut content = vec![PAGE_VERSION];
            cbor::append(&block, &mut content);
            out.put_slice(&tag);
            out.put_u32_le(content.len() as u32);
            out.put_u64_le(xxh3_64(&content));
            out.put_slice(&content);
            if block.is_last {
                break;
            }
        }
        // A store may keep the page in memory.
        out.shrink_to_fit();
        out.into()
    }

    /// Decodes the intact blocks of the page `id`. Returns `None` if there is none, as in another page's bytes.
    pub fn decode(id: PageId, mut bytes: &[u8]) -> Option<DecodedPage> {
        let tag = id.tag();
        let mut items = Vec::new();
        let mut holes = Vec::new();
        let mut last = None;
        let mut next_number = 0;
        while let Some(start) = memchr::memmem::find(bytes, &tag) {
            bytes = &bytes[start + tag.len()..];
            let Some((mut block, rest)) = decode_block(bytes) else {
                continue;
            };
            bytes = rest;
            if block.number < next_number {
                continue;
            }
            if block.number > next_number {
                holes.push(items.len());
            }
            next_number = block.number.saturating_add(1);
            items.append(&mut block.items);
            last = Some(block);
        }
        let last = last?;
        if !last.is_last || !bytes.is_empty() {
            holes.push(items.len());
        }
        let page = Self {
            id,
            subscription: last.subscription,
            items,
        };
        Some(DecodedPage { page, holes })
    }
}

/// Returns the number of `items` that the next block takes.
fn block_length(items: &[Item]) -> usize {
    let mut bytes = 0;
    for (index, item) in items.iter().enumerate() {
        bytes += u64::from(item.backlog_bytes());
        if bytes >= BLOCK_BYTES {
            return index + 1;
        }
    }
    items.len()
}

/// Decodes the block that follows a tag, and also returns the bytes after it. Returns `None` if it is damaged.
fn decode_block(mut bytes: &[u8]) -> Option<(Block<Vec<Item>>, &[u8])> {
    let length = bytes.try_get_u32_le().ok()?;
    let checksum = bytes.try_get_u64_le().ok()?;
    let (content, rest) = bytes.split_at_checked(length as usize)?;
    if xxh3_64(content) != checksum {
        return None;
    }
    let encoded = content.strip_prefix(&[PAGE_VERSION])?;
    Some((cbor::decode_all(encoded).ok()?, rest))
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
    /// Returns an extent without items that begins at `first`.
    pub(crate) fn empty_at(first: MessageRef, page: Option<PageId>) -> Self {
        let last = first;
        Self {
            id: ExtentId { first, last, page },
            ..Self::default()
        }
    }

    /// Extends the range to `item`, and counts that as waiting or as open.
    pub(crate) fn push(&mut self, item: &Item, is_waiting: bool) {
        let bytes = u64::from(item.backlog_bytes());
        self.id.last = item.place();
        self.stored_bytes += bytes;
        if is_waiting {
            self.waiting += 1;
            self.waiting_bytes += bytes;
        } else {
            self.open_bytes += bytes;
        }
    }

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
