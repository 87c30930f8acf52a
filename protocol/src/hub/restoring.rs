//! Restores a hub's shards from a checkpoint and the log.
//!
//! ```text
//! log      first ................ applied | ............. covers .......... end
//! read     to rebuild referenced messages, in one pass from the first missing message
//! folded                                  | by `apply`; a chunk's sessions only after the offset it covers
//! ```
//!
//! 1. `Restoring` loads every part of the checkpoint, in any order.
//! 2. `Resolving` reads records until it has every message that a session's outbox refers to.
//! 3. `Restored` contains the shards, ready to fold the rest of the log.
//!
//! The number of shards may differ from when the checkpoint was written.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::checkpoint::Covered;
use super::messages::message_of;
use super::state::HubState;
use super::stored::Stored;
use super::{CheckpointBounds, Checkpointer, HubSettings, Shard, ShardId};
use crate::log::{
    BootId, CheckpointError, CheckpointKey, ChunkCheckpoint, ExecutedRequest, HubCheckpoint,
    MessageCheckpoint, MessageRef, Offset, Record, RequestPage, decode_requests,
};
use crate::session::{MemoryBudget, Session, SharedMessage};

/// The first stage of a restore: collects the parts of a hub's checkpoint.
#[derive(Debug)]
pub struct Restoring {
    hub: Option<(Offset, HubCheckpoint)>,
    chunks: BTreeMap<u16, (Offset, ChunkCheckpoint)>,
    messages: BTreeMap<MessageRef, Bytes>,
    requests: BTreeMap<RequestPage, Arc<Vec<ExecutedRequest>>>,
    stored: Stored,
}

/// The second stage of a restore: rebuilds the sessions' unacknowledged messages from the log.
#[derive(Debug)]
pub struct Resolving {
    shards: Vec<(Shard, Wanted)>,
    hub: Option<(Offset, HubCheckpoint)>,
    chunks: BTreeMap<u16, (Offset, ChunkCheckpoint)>,
    requests: BTreeMap<RequestPage, Arc<Vec<ExecutedRequest>>>,
    stored: Stored,
}

/// A hub in the state of its checkpoint.
#[derive(Debug)]
pub struct Restored {
    /// The shards, in index order.
    pub shards: Vec<Shard>,
    /// The checkpointer, initialized with the parts that are already stored.
    pub checkpointer: Checkpointer,
    /// The shards must fold the log after this offset, or the whole log if it is `None`.
    pub applied: Option<Offset>,
}

impl Default for Restoring {
    fn default() -> Self {
        Self {
            hub: None,
            chunks: BTreeMap::new(),
            messages: BTreeMap::new(),
            requests: BTreeMap::new(),
            stored: Stored::nothing(),
        }
    }
}

impl Restoring {
    /// Loads one part of the checkpoint.
    ///
    /// # Errors
    /// Fails if the key or the part cannot be decoded. The hub must not be used then.
    pub fn load(&mut self, key: &str, covers: Offset, bytes: Bytes) -> Result<(), CheckpointError> {
        match CheckpointKey::parse(key).ok_or(CheckpointError::Invalid("key"))? {
            CheckpointKey::Hub => {
                let hub = HubCheckpoint::decode(bytes, covers)?;
                self.stored.note_requests(&hub.requests);
                self.hub = Some((covers, hub));
            }
            CheckpointKey::Chunk(chunk) => {
                self.stored.note_chunk(chunk, &bytes);
                self.chunks.insert(chunk, (covers, ChunkCheckpoint::decode(bytes)?));
            }
            CheckpointKey::Requests(page) => {
                let requests = decode_requests(page.kind, bytes)?;
                self.stored.note_page(page, requests.len());
                self.requests.insert(page, Arc::new(requests));
            }
            CheckpointKey::Message(name) => {
                self.stored.note_message(name);
                self.messages.insert(name, bytes);
            }
        }
        Ok(())
    }

    /// Moves to the next stage, once all parts are loaded. `end` is the end of the log. A checkpoint that
    /// covers more belongs to a different log.
    ///
    /// # Errors
    /// Fails if a part cannot be decoded, if a chunk is missing or stale, or if the checkpoint covers or
    /// refers to an offset at or after `end`.
    pub fn resolve(
        self,
        settings: &HubSettings,
        shards: u16,
        boot: BootId,
        budget: &Arc<MemoryBudget>,
        end: Offset,
    ) -> Result<Resolving, CheckpointError> {
        self.check_chunks()?;
        let Self { hub, chunks, messages, requests, mut stored } = self;
        if hub.as_ref().is_some_and(|(_, hub)| !hub.nodes.is_empty()) {
            // In a shared log, this boot writes its own complete set of parts if it becomes the leader.
            stored = Stored::nothing();
        }
        if covered(hub.as_ref(), &chunks).last().is_some_and(|last| last >= end) {
            return Err(CheckpointError::AheadOfLog);
        }
        let new_shard = |index| {
            let id = ShardId { index, count: shards };
            let shard = Shard::new(settings.clone(), id, boot, Arc::clone(budget));
            let its_own = chunks.iter().filter(|(chunk, _)| id.owns_chunk(**chunk));
            let sessions = its_own.flat_map(|(_, (_, chunk))| &chunk.sessions);
            let names = sessions.flat_map(|session| session.unacknowledged.iter().map(|(_, name)| *name));
            let names: Vec<MessageRef> = names.collect();
            if names.iter().any(|name| name.offset >= end) {
                return Err(CheckpointError::AheadOfLog);
            }
            let wanted = Wanted::new(names, &messages, &shard.budget)?;
            Ok((shard, wanted))
        };
        let shards = (0..shards.max(1)).map(new_shard).collect::<Result<_, CheckpointError>>()?;
        Ok(Resolving { shards, hub, chunks, requests, stored })
    }

    /// Checks that each chunk is the version that the hub part refers to, or a later one.
    ///
    /// A shared log's checkpoint is read while the leader keeps writing it, and from replicas that may lag.
    /// Without this check, a missing chunk would look empty.
    fn check_chunks(&self) -> Result<(), CheckpointError> {
        let Some((_, hub)) = &self.hub else { return Ok(()) };
        for ((chunk, hash), (visited, stored)) in
            (0..).zip(&hub.hashes).zip(hub.covers.iter().zip(&self.stored.chunks))
        {
            let is_later = self.chunks.get(&chunk).is_some_and(|(covers, _)| covers >= visited);
            if !is_later && stored.short_hash() != *hash {
                return Err(CheckpointError::StaleChunk);
            }
        }
        Ok(())
    }
}

impl Resolving {
    /// Returns the offset of the first missing message, or `None` if all have been found.
    pub fn next(&self) -> Option<Offset> {
        self.shards.iter().filter_map(|(_, wanted)| wanted.first_missing()).map(|name| name.offset).min()
    }

    /// Rebuilds the missing messages that `record` contains. Pass records in log order.
    pub fn read(&mut self, offset: Offset, record: &Record) {
        for (shard, wanted) in &mut self.shards {
            wanted.read(offset, record, &shard.budget);
        }
    }

    /// Builds the shards, once all messages have been found.
    ///
    /// # Errors
    /// Fails if a message or a page of requests is missing. The hub must not be used then.
    pub fn finish(self, bounds: CheckpointBounds) -> Result<Restored, CheckpointError> {
        if self.next().is_some() {
            return Err(CheckpointError::MissingMessage);
        }
        let Self { shards, hub, chunks, requests, stored } = self;
        let mut restored = Vec::with_capacity(shards.len());
        let mut wanted = Vec::with_capacity(shards.len());
        for (mut shard, its_own) in shards {
            let covered = covered(hub.as_ref(), &chunks);
            let state = match &hub {
                Some((applied, hub)) => HubState::restore(*applied, hub, |page| requests.get(&page).cloned())
                    .ok_or(CheckpointError::Invalid("list of requests"))?,
                None => HubState::default(),
            };
            shard.restore(state, covered);
            restored.push(shard);
            wanted.push(its_own);
        }
        let count = restored.len();
        for (chunk, (_, stored)) in chunks {
            let index = usize::from(chunk) % count;
            for disconnected in stored.untold {
                restored[index].insert_untold(disconnected);
            }
            for mut session in stored.sessions {
                let (shard, wanted) = (&mut restored[index], &wanted[index]);
                let named = std::mem::take(&mut session.unacknowledged);
                let messages = named.into_iter().filter_map(|(id, name)| Some((id, wanted.get(name)?)));
                let (outbox, requests) = (shard.settings.outbox, shard.settings.requests);
                let session = Session::restore(session, messages, outbox, requests, &shard.budget);
                shard.insert(session);
            }
        }
        let applied = hub.map(|(applied, _)| applied);
        let checkpointer = Checkpointer::new(restored.len() as u16, bounds, applied, stored);
        Ok(Restored { shards: restored, checkpointer, applied })
    }
}

/// Returns the offset up to which each chunk covers the log. The hub part lists an offset for every chunk. A
/// chunk that was stored later carries its own offset.
fn covered(
    hub: Option<&(Offset, HubCheckpoint)>,
    chunks: &BTreeMap<u16, (Offset, ChunkCheckpoint)>,
) -> Covered {
    let mut covered = Covered::nothing();
    for (covers, chunk) in hub.iter().flat_map(|(_, hub)| &hub.covers).zip(0..) {
        covered.note(chunk, *covers);
    }
    for (chunk, (covers, _)) in chunks {
        covered.note(*chunk, *covers);
    }
    covered
}

/// The messages that a shard's outboxes refer to.
#[derive(Debug)]
struct Wanted {
    /// Sorted, without duplicates.
    names: Vec<MessageRef>,
    places: Places,
    found: Vec<Option<Arc<SharedMessage>>>,
    /// The index of the first message that has not been found.
    next: usize,
}

impl Wanted {
    fn new(
        mut names: Vec<MessageRef>,
        copies: &BTreeMap<MessageRef, Bytes>,
        budget: &Arc<MemoryBudget>,
    ) -> Result<Self, CheckpointError> {
        names.sort_unstable();
        names.dedup();
        let copy = |name: &MessageRef| {
            let Some(stored) = copies.get(name) else { return Ok(None) };
            let MessageCheckpoint { message, expires_at } = MessageCheckpoint::decode(stored.clone())?;
            Ok(Some(SharedMessage::new(*name, message, expires_at, budget)))
        };
        let found = names.iter().map(copy).collect::<Result<_, CheckpointError>>()?;
        let places = Places::of(&names);
        let mut wanted = Self { names, places, found, next: 0 };
        wanted.pass_over_found();
        Ok(wanted)
    }

    fn first_missing(&self) -> Option<MessageRef> {
        self.names.get(self.next).copied()
    }

    fn read(&mut self, offset: Offset, record: &Record, budget: &Arc<MemoryBudget>) {
        if self.first_missing().is_none_or(|name| name.offset > offset) {
            return;
        }
        let from = self.names.partition_point(|name| name.offset < offset);
        for at in from..self.names.len() {
            let name = self.names[at];
            if name.offset != offset {
                break;
            }
            if self.found[at].is_none() {
                self.found[at] = message_of(name, record, budget);
            }
        }
        self.pass_over_found();
    }

    fn pass_over_found(&mut self) {
        while self.found.get(self.next).is_some_and(Option::is_some) {
            self.next += 1;
        }
    }

    fn get(&self, name: MessageRef) -> Option<Arc<SharedMessage>> {
        let near = self.places.near(name)?;
        let at = near.start + self.names.get(near)?.binary_search(&name).ok()?;
        self.found[at].clone()
    }
}

/// A bucket index over sorted message references.
///
/// The offset range is divided into equal buckets ("stretches"), about one per reference. Many sessions may
/// refer to the same messages, and a full binary search for each would be noticeably slow.
#[derive(Debug)]
struct Places {
    first: Offset,
    /// The base-2 logarithm of the bucket width. Below 64, because a nonzero span needs at least two
    /// references.
    stretch_bits: u32,
    /// The start index of each bucket, followed by the end of the last bucket.
    begins: Vec<usize>,
}

impl Places {
    fn of(names: &[MessageRef]) -> Self {
        let first = names.first().map_or(Offset(0), |name| name.offset);
        let span = names.last().map_or(0, |name| name.offset.0 - first.0);
        let stretch_bits = u64::BITS - (span / names.len().max(1) as u64).leading_zeros();
        let mut places = Self { first, stretch_bits, begins: Vec::with_capacity(names.len() + 2) };
        for (at, name) in names.iter().enumerate() {
            let stretch = places.stretch(name.offset).unwrap_or_default();
            while places.begins.len() <= stretch {
                places.begins.push(at);
            }
        }
        places.begins.push(names.len());
        places
    }

    fn near(&self, name: MessageRef) -> Option<Range<usize>> {
        let stretch = self.stretch(name.offset)?;
        Some(*self.begins.get(stretch)?..*self.begins.get(stretch + 1)?)
    }

    fn stretch(&self, offset: Offset) -> Option<usize> {
        usize::try_from(offset.0.checked_sub(self.first.0)? >> self.stretch_bits).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(all: &[(u64, u32)]) -> Vec<MessageRef> {
        all.iter().map(|(offset, part)| MessageRef { offset: Offset(*offset), part: *part }).collect()
    }

    #[test]
    fn every_name_is_found_where_it_is_and_no_other() {
        let far = u64::MAX;
        let scattered: Vec<_> = (0..1000).map(|n: u64| (7 + n * n * n, (n % 3) as u32)).collect();
        for all in [
            &[][..],
            &[(5, 0)],
            &[(0, 0), (0, 1), (0, 2)],
            &[(1, 0), (2, 0), (3, 0), (3, 5), (9, 0)],
            &[(0, 0), (far, 0), (far, 1)],
            &[(far - 1, 0), (far, 0)],
            &scattered,
        ] {
            let names = names(all);
            let places = Places::of(&names);
            assert!(places.begins.len() <= names.len() + 2, "{all:?}");
            let find = |name| {
                let near: Range<usize> = places.near(name)?;
                Some(near.start + names[near].binary_search(&name).ok()?)
            };
            for (at, name) in names.iter().enumerate() {
                assert_eq!(find(*name), Some(at), "{all:?} {name:?}");
                assert_eq!(find(MessageRef { part: name.part + 7, ..*name }), None);
            }
            for offset in [0, 4, 6, 100, far / 2, far] {
                let name = MessageRef { offset: Offset(offset), part: 99 };
                assert_eq!(find(name), None, "{all:?} {offset}");
            }
        }
    }
}
