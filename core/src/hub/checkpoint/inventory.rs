//! Tracks which parts of a hub's checkpoint are in the store: chunks of sessions, copies of messages that
//! sessions still need, and pages. The hub part holds the state that belongs to no session, and lists the pages.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_128;

use crate::log::{CHUNKS, CheckpointKey, ChunkCheckpoint, MessageRef, Offset};

/// An inventory of the stored checkpoint parts.
#[derive(Debug)]
pub struct Inventory {
    /// The chunks, in chunk order.
    pub chunks: Vec<StoredChunk>,
    /// The copies of messages. The value is true if the copy is known to be stored. It is false until the
    /// copy has been written, and after a failed write or delete.
    pub messages: BTreeMap<MessageRef, bool>,
    /// The version of each stored page. It is `None` if the stored content is uncertain: a write or a delete has
    /// failed, or an earlier boot wrote the page for a checkpoint that it did not finish.
    pub pages: BTreeMap<CheckpointKey, Option<usize>>,
    /// The pages that the stored hub part may list. They must not be deleted.
    pub listed_pages: BTreeSet<CheckpointKey>,
    /// The offset that the definitions covered when the hub was restored.
    pub definitions: Option<Offset>,
    /// The numbers of the pages of revocations that they had then.
    pub revocation_copies: BTreeSet<u64>,
}

/// The hash and size of a stored chunk.
#[derive(Debug, Clone, Copy)]
pub struct StoredChunk {
    /// The hash of the encoded chunk. `None` after a failed write, when the stored content is unknown.
    pub hash: Option<u128>,
    pub bytes: u64,
}

impl Default for Inventory {
    /// Returns the inventory of a store without a checkpoint, which is equivalent to having empty chunks.
    fn default() -> Self {
        let mut empty_chunk = StoredChunk::from_bytes(&ChunkCheckpoint::default().encode());
        // These chunks are not stored, so they must not count in `chunk_bytes`.
        empty_chunk.bytes = 0;
        let chunks = vec![empty_chunk; usize::from(CHUNKS)];
        Self {
            chunks,
            messages: BTreeMap::new(),
            pages: BTreeMap::new(),
            listed_pages: BTreeSet::new(),
            definitions: None,
            revocation_copies: BTreeSet::new(),
        }
    }
}

impl Inventory {
    /// Takes the content of every stored part as unknown, so that the next round writes or deletes it again.
    pub fn distrust(&mut self) {
        for chunk in &mut self.chunks {
            if chunk.bytes > 0 {
                chunk.hash = None;
            }
        }
        for is_stored in self.messages.values_mut() {
            *is_stored = false;
        }
        for version in self.pages.values_mut() {
            *version = None;
        }
    }

    /// Returns the total size of the stored chunks, in bytes.
    pub fn chunk_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.bytes).sum()
    }
}

impl StoredChunk {
    /// Returns the low 64 bits of the hash, as kept in the hub part, or 0 if the hash is unknown.
    pub fn short_hash(&self) -> u64 {
        self.hash.unwrap_or_default() as u64
    }

    /// Computes the hash and size of an encoded chunk.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self {
            hash: Some(xxh3_128(bytes)),
            bytes: bytes.len() as u64,
        }
    }
}
