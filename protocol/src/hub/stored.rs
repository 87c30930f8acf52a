//! Tracks which parts of a hub's checkpoint are in the store.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_128;

use crate::log::{CHUNKS, ChunkCheckpoint, MessageRef, RequestPage, RequestsCheckpoint};

/// An inventory of the stored checkpoint parts.
#[derive(Debug)]
pub struct Stored {
    pub(super) chunks: Vec<StoredChunk>,
    /// The message copies. The value is true if the copy is known to be stored.
    pub(super) messages: BTreeMap<MessageRef, bool>,
    /// The number of requests in each stored page, or `None` if unknown.
    pub(super) pages: BTreeMap<RequestPage, Option<usize>>,
    /// For each request kind, the first page that the stored hub part needs.
    pub(super) pages_from: [u64; 2],
}

/// The hash and size of a stored chunk.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredChunk {
    /// `None` after a failed write, when the stored content is unknown.
    pub hash: Option<u128>,
    pub bytes: u64,
}

impl Stored {
    /// Returns the inventory of a store without a checkpoint, which is equivalent to having empty chunks.
    pub fn nothing() -> Self {
        let empty = StoredChunk::of(&ChunkCheckpoint::default().encode());
        let chunks = vec![empty; usize::from(CHUNKS)];
        Self { chunks, messages: BTreeMap::new(), pages: BTreeMap::new(), pages_from: [0; 2] }
    }

    /// Records a stored chunk.
    pub fn note_chunk(&mut self, chunk: u16, bytes: &[u8]) {
        if let Some(known) = self.chunks.get_mut(usize::from(chunk)) {
            *known = StoredChunk::of(bytes);
        }
    }

    /// Records a stored message copy.
    pub fn note_message(&mut self, name: MessageRef) {
        self.messages.insert(name, true);
    }

    /// Records which request pages the stored hub part needs.
    pub fn note_requests(&mut self, requests: &RequestsCheckpoint) {
        self.pages_from = [requests.plain, requests.repeatable].map(|numbers| numbers.pages().start);
    }

    /// Records a stored page and the number of requests in it.
    pub fn note_page(&mut self, page: RequestPage, requests: usize) {
        self.pages.insert(page, Some(requests));
    }
}

impl StoredChunk {
    /// Returns the low 64 bits of the hash, as kept in the hub part.
    pub fn short_hash(&self) -> u64 {
        self.hash.unwrap_or_default() as u64
    }

    pub fn of(bytes: &[u8]) -> Self {
        Self { hash: Some(xxh3_128(bytes)), bytes: bytes.len() as u64 }
    }
}
