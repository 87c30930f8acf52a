//! Tracks which parts of a hub's checkpoint are in the store.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_128;

use crate::log::{CHUNKS, ChunkCheckpoint, MessageRef, RequestPage, RequestsCheckpoint};

/// An inventory of the stored checkpoint parts.
#[derive(Debug)]
pub struct Inventory {
    pub(super) chunks: Vec<StoredChunk>,
    /// The message copies. The value is true if the copy is known to be stored.
    pub(super) messages: BTreeMap<MessageRef, bool>,
    /// The number of requests in each stored page, or `None` if unknown.
    pub(super) pages: BTreeMap<RequestPage, Option<usize>>,
    /// For each request kind, the first page that the stored hub part needs.
    pub(super) first_needed_pages: [u64; 2],
}

/// The hash and size of a stored chunk.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredChunk {
    /// `None` after a failed write, when the stored content is unknown.
    pub hash: Option<u128>,
    pub bytes: u64,
}

impl Inventory {
    /// Returns the inventory of a store without a checkpoint, which is equivalent to having empty chunks.
    pub fn empty() -> Self {
        let empty_chunk = StoredChunk::from_bytes(&ChunkCheckpoint::default().encode());
        let chunks = vec![empty_chunk; usize::from(CHUNKS)];
        Self { chunks, messages: BTreeMap::new(), pages: BTreeMap::new(), first_needed_pages: [0; 2] }
    }

    /// Records a stored chunk.
    pub fn record_chunk(&mut self, chunk: u16, bytes: &[u8]) {
        if let Some(entry) = self.chunks.get_mut(usize::from(chunk)) {
            *entry = StoredChunk::from_bytes(bytes);
        }
    }

    /// Records a stored message copy.
    pub fn record_message(&mut self, message_ref: MessageRef) {
        self.messages.insert(message_ref, true);
    }

    /// Records which request pages the stored hub part needs.
    pub fn record_needed_pages(&mut self, requests: &RequestsCheckpoint) {
        self.first_needed_pages = [requests.plain, requests.repeatable].map(|numbers| numbers.pages().start);
    }

    /// Records a stored page and the number of requests in it.
    pub fn record_page(&mut self, page: RequestPage, requests: usize) {
        self.pages.insert(page, Some(requests));
    }
}

impl StoredChunk {
    /// Returns the low 64 bits of the hash, as kept in the hub part.
    pub fn short_hash(&self) -> u64 {
        self.hash.unwrap_or_default() as u64
    }

    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self { hash: Some(xxh3_128(bytes)), bytes: bytes.len() as u64 }
    }
}
