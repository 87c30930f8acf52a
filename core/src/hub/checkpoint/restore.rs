//! Restores a hub from a checkpoint and the log.
//!
//! 1. `CheckpointLoader` loads every part of the checkpoint, in any order.
//! 2. `MessageResolver` reads records until it has every message that a session needs: its unacknowledged
//!    messages, and its stored responses to invocations.
//! 3. `RestoredHub` contains the hub, ready to fold the rest of the log.
//!
//! Each part of a checkpoint covers an offset: that of the last record that it includes. The hub folds the
//! log after the offset covered by the hub part, the state that belongs to no session. A chunk may cover a
//! later offset, and its sessions then skip the records that it already includes.
//!
//! A restore must need no more memory than the hub did (R9). A decoded chunk can be many times larger than its
//! sessions, so only one is decoded at a time. `CheckpointLoader` decodes each chunk to learn which messages it
//! needs, and `MessageResolver::finish` decodes it again. The messages of a stored run become one burst again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::checkpointer::Checkpointer;
use super::config::CheckpointConfig;
use super::inventory::{Inventory, StoredChunk};
use crate::hub::base::class::{RecordClass, classify};
use crate::hub::base::config::HubConfig;
use crate::hub::features::HubState;
use crate::hub::features::pages::StoredPages;
use crate::hub::features::state::StoredState;
use crate::hub::machine::Hub;
use crate::hub::state::context::Change;
use crate::hub::state::table::Coverage;
use crate::log::{
    BootId, CheckpointError, CheckpointKey, ChunkCheckpoint, HubCheckpoint, MessageCheckpoint,
    MessageRef, Offset, Record, SessionCheckpoint, StoredRun, Time,
};
use crate::session::{Burst, MemoryBudget, SharedMessage};

/// The first stage of a restore: collects the parts of a hub's checkpoint.
#[derive(Debug, Default)]
pub struct CheckpointLoader {
    /// The hub part, with the offset of the last record that it includes.
    hub: Option<(Offset, HubCheckpoint)>,
    /// The encoded chunks by number, each with the offset of the last record that it includes.
    chunks: BTreeMap<u16, (Offset, Bytes)>,
    /// The messages that the chunks refer to.
    needs: BTreeMap<MessageRef, Need>,
    /// The encoded messages that the checkpoint has copied from the log.
    messages: BTreeMap<MessageRef, Bytes>,
    pages: StoredPages,
    /// The list of the loaded parts, which tells the checkpointer what is already stored.
    stored: Inventory,
}

/// What the sessions that refer to a message say about it.
#[derive(Debug, Clone, Copy, Default)]
struct Need {
    /// The most messages that follow it in a run.
    followers: u8,
    /// True if it had a revision when it was delivered.
    has_revision: bool,
}

/// The second stage of a restore: reads the log to rebuild the messages that the sessions need.
#[derive(Debug)]
pub struct MessageResolver {
    hub: Hub,
    needed: NeededMessages,
    /// The parts of the checkpoint that the first stage has loaded.
    parts: CheckpointLoader,
}

/// A hub in the state of its checkpoint.
#[derive(Debug)]
pub struct RestoredHub {
    /// The hub.
    pub hub: Hub,
    /// The checkpointer, initialized with the parts that are already stored.
    pub checkpointer: Checkpointer,
    /// The hub must fold the log after this offset, or the whole log if it is `None`.
    pub applied: Option<Offset>,
}

impl CheckpointLoader {
    /// Loads one part of the checkpoint, which includes the log up to `covered_offset`.
    ///
    /// # Errors
    /// Fails if the key or the part cannot be decoded. The hub must not be used then.
    pub fn load(
        &mut self,
        key: &str,
        covered_offset: Offset,
        bytes: Bytes,
    ) -> Result<(), CheckpointError> {
        match CheckpointKey::of_part(key, &bytes)? {
            CheckpointKey::Hub => self.hub = Some((covered_offset, HubCheckpoint::decode(bytes)?)),
            CheckpointKey::Chunk(chunk) => {
                if let Some(stored) = self.stored.chunks.get_mut(usize::from(chunk)) {
                    *stored = StoredChunk::from_bytes(&bytes);
                }
                for session in ChunkCheckpoint::decode(bytes.clone())?.sessions {
                    self.add_needs(&session);
                }
                self.chunks.insert(chunk, (covered_offset, bytes));
            }
            key @ (CheckpointKey::Requests(_)
            | CheckpointKey::History(_)
            | CheckpointKey::Held(_)
            | CheckpointKey::Revocations(_)) => {
                self.pages.load(key, bytes)?;
                self.stored.pages.insert(key, None);
            }
            CheckpointKey::Definitions => self.stored.definitions = Some(covered_offset),
            CheckpointKey::RevocationsCopy(number) => {
                self.stored.revocation_copies.insert(number);
            }
            CheckpointKey::Message(message_ref) => {
                self.stored.messages.insert(message_ref, true);
                self.messages.insert(message_ref, bytes);
            }
        }
        Ok(())
    }

    /// Notes a session's unacknowledged messages, and the bodies of its responses to invocations.
    fn add_needs(&mut self, session: &SessionCheckpoint) {
        for (index, run) in session.unacknowledged.iter().enumerate() {
            let has_revision = session.has_revision.get(index) == Some(&true);
            self.add_run(run, has_revision);
        }
        for body in session.responses.iter().filter_map(|(_, body)| *body) {
            self.needs.entry(body).or_default();
        }
    }

    /// Notes the messages of one run.
    fn add_run(&mut self, run: &StoredRun, has_revision: bool) {
        for index in 0..=run.followers {
            let (_, message_ref) = run.message(index.into());
            let need = self.needs.entry(message_ref).or_default();
            need.has_revision |= has_revision;
            let followers = run.followers - index;
            if need.followers >= followers {
                // Either this is the run's last message, or an earlier run has added the remaining ones.
                return;
            }
            need.followers = followers;
        }
    }

    /// Moves to the next stage, once all parts are loaded. `log_end` is the offset after the log's last
    /// record. A checkpoint that includes later records does not belong to this log.
    ///
    /// # Errors
    /// Fails if a part cannot be decoded, if a chunk is missing or older than the version that the hub part
    /// refers to, or if the checkpoint covers or refers to an offset at or after `log_end`.
    pub fn into_resolver(
        mut self,
        config: &HubConfig,
        boot: BootId,
        budget: &Arc<MemoryBudget>,
        log_end: Offset,
    ) -> Result<MessageResolver, CheckpointError> {
        self.check_chunks()?;
        // An unfinished checkpoint round may have left pages that the hub part does not list. Don't restore from
        // those, or count them as up to date: this boot may reuse their keys for other content.
        let empty = HubCheckpoint::default();
        let hub_part = self.hub.as_ref().map_or(&empty, |(_, hub)| hub);
        for (key, version) in self.pages.keep_listed(hub_part) {
            self.stored.pages.insert(key, Some(version));
            self.stored.listed_pages.insert(key);
        }
        if !hub_part.nodes.is_empty() {
            // In a shared log, each leader writes its own complete set of parts, so none of the loaded ones
            // counts as already stored.
            self.stored = Inventory::default();
        }
        let copies = std::mem::take(&mut self.messages);
        if self.coverage().max_offset() >= Some(log_end) {
            return Err(CheckpointError::AheadOfLog);
        }
        let needs = std::mem::take(&mut self.needs);
        if needs.keys().next_back() >= Some(&MessageRef::at(log_end)) {
            return Err(CheckpointError::AheadOfLog);
        }
        let mut hub = Hub::new(config.clone(), boot, Arc::clone(budget));
        hub.scheduler.replay_end = log_end;
        let mut needed = NeededMessages::new(needs, &copies, &hub.budget)?;
        needed.read_pages(&self.pages, &hub.budget);
        Ok(MessageResolver {
            hub,
            needed,
            parts: self,
        })
    }

    /// Returns the offset of the last record that each chunk includes. That is the later of two offsets: the
    /// one that the hub part lists for the chunk, and the one stored with the chunk. The first is later if
    /// the chunk was unchanged and so not written again, and the second if an unfinished round has written
    /// it.
    fn coverage(&self) -> Coverage {
        // A visit is a chunk's number, with the offset that the hub part lists for that chunk.
        let visits = (0..).zip(
            self.hub
                .iter()
                .flat_map(|(_, hub)| hub.chunk_offsets.iter().copied()),
        );
        Coverage::new(
            visits.chain(
                self.chunks
                    .iter()
                    .map(|(chunk, (offset, _))| (*chunk, *offset)),
            ),
        )
    }

    /// Checks that each chunk is the version that the hub part refers to, or a later one. The hub part
    /// identifies each version by a hash. Only a shared log's hub part has these hashes, so nothing is
    /// checked for other logs.
    ///
    /// A shared log's checkpoint is read while the leader keeps writing it, and from replicas that may lag.
    /// Without this check, a missing chunk would look empty.
    fn check_chunks(&self) -> Result<(), CheckpointError> {
        let Some((_, hub)) = &self.hub else {
            return Ok(());
        };
        let visits = hub.chunk_offsets.iter().zip(&hub.chunk_hashes);
        for ((chunk, stored), (visited_at, hash)) in (0..).zip(&self.stored.chunks).zip(visits) {
            let is_later = self
                .chunks
                .get(&chunk)
                .is_some_and(|(offset, _)| offset >= visited_at);
            if !is_later && stored.short_hash() != *hash {
                return Err(CheckpointError::StaleChunk);
            }
        }
        Ok(())
    }
}

impl MessageResolver {
    /// Returns the offset of the first missing message, or `None` if all have been found.
    pub fn first_missing_offset(&self) -> Option<Offset> {
        self.needed.first_missing_offset()
    }

    /// Rebuilds the missing messages that `record` contains. Pass records in log order, starting at
    /// `first_missing_offset`.
    pub fn read(&mut self, offset: Offset, record: &Record) {
        self.needed.read(offset, record, &self.hub.budget);
    }

    /// Builds the hub, once all messages have been found.
    ///
    /// # Errors
    /// Fails if a message or a page is missing. The hub must not be used then.
    pub fn finish(self, config: CheckpointConfig) -> Result<RestoredHub, CheckpointError> {
        if self.first_missing_offset().is_some() {
            return Err(CheckpointError::MissingMessage);
        }
        let Self {
            mut hub,
            needed,
            parts,
        } = self;
        if let Some((applied, hub_part)) = &parts.hub {
            let stored = StoredState {
                hub: hub_part,
                pages: &parts.pages,
                boot: hub.proposer.boot(),
            };
            let state = HubState::restore(Some(*applied), &stored);
            hub.state = state.ok_or(CheckpointError::Invalid(
                "list of requests or history pages",
            ))?;
            hub.state.charge_to(&hub.budget);
            hub.state_charge.set(hub.state.application_bytes());
        }
        hub.proposer.advance_time(hub.state.time());
        hub.proposer.set_emptied_at(hub.state.emptied_at());
        let applied = parts.hub.as_ref().map(|(applied, _)| *applied);
        let mut coverage = parts.coverage();
        for message in needed.messages.iter().flatten() {
            if Some(message.message_ref().offset) > applied {
                coverage.share(message);
            }
        }
        hub.sessions.set_coverage(coverage);
        drop(parts.pages);
        // Keep the bursts alive until the outboxes have them. A message has only a weak reference to its burst.
        let _bursts = needed.form_bursts();
        for (chunk, (_, bytes)) in parts.chunks {
            restore_chunk(&mut hub, chunk, ChunkCheckpoint::decode(bytes)?, &needed);
        }
        let mut checkpointer = Checkpointer::new(config, applied, parts.stored);
        checkpointer.saved_sessions = Some(hub.session_count());
        Ok(RestoredHub {
            hub,
            checkpointer,
            applied,
        })
    }
}

/// Adds a chunk's sessions and feature state to the hub.
fn restore_chunk(
    hub: &mut Hub,
    chunk: u16,
    mut checkpoint: ChunkCheckpoint,
    needed: &NeededMessages,
) {
    hub.features.restore_chunk(chunk, &mut checkpoint);
    for session in checkpoint.sessions {
        let key = hub
            .sessions
            .restore(session, |message_ref| needed.get(message_ref));
        hub.effects.changes.push(Change::Added(key));
    }
    // `Time(0)` is a placeholder: the hub makes no decisions before this boot's start record is applied.
    hub.dispatcher(Time(0)).react_to_changes();
}

/// The messages that a hub's sessions refer to.
#[derive(Debug)]
struct NeededMessages {
    /// The location in the log of each needed message, in log order and without duplicates.
    message_refs: Vec<MessageRef>,
    /// Speeds up searches in `message_refs`.
    index: BucketIndex,
    /// The message for each reference, once it has been found.
    messages: Vec<Option<Arc<SharedMessage>>>,
    /// What is known about each reference's message.
    needs: Vec<Need>,
    /// The index of the first message that has not been found.
    first_missing_index: usize,
}

impl NeededMessages {
    /// Creates the list of needed messages, and fills in those for which `copies` has the checkpoint's
    /// encoded copy. Fails if such a copy cannot be decoded.
    fn new(
        needs: BTreeMap<MessageRef, Need>,
        copies: &BTreeMap<MessageRef, Bytes>,
        budget: &Arc<MemoryBudget>,
    ) -> Result<Self, CheckpointError> {
        let (message_refs, needs): (Vec<_>, Vec<_>) = needs.into_iter().unzip();
        let decode_copy = |message_ref: &MessageRef| {
            let Some(stored) = copies.get(message_ref) else {
                return Ok(None);
            };
            let MessageCheckpoint {
                message,
                expires_at,
            } = MessageCheckpoint::decode(stored.clone())?;
            Ok(Some(SharedMessage::new(
                *message_ref,
                message,
                expires_at,
                budget,
            )))
        };
        let messages = message_refs
            .iter()
            .map(decode_copy)
            .collect::<Result<_, CheckpointError>>()?;
        let index = BucketIndex::new(&message_refs);
        let mut needed = Self {
            message_refs,
            index,
            messages,
            needs,
            first_missing_index: 0,
        };
        needed.skip_found();
        Ok(needed)
    }

    fn first_missing_offset(&self) -> Option<Offset> {
        self.message_refs
            .get(self.first_missing_index)
            .map(|message_ref| message_ref.offset)
    }

    /// Fills in missing messages from the checkpoint's history pages. A message that a session received
    /// through a rewind may be so old that its record has been trimmed from the log.
    fn read_pages(&mut self, pages: &StoredPages, budget: &Arc<MemoryBudget>) {
        for kept in pages.messages() {
            if let Some(position) = self.position(kept.message_ref) {
                self.messages[position]
                    .get_or_insert_with(|| SharedMessage::from_history(kept, budget));
            }
        }
        self.skip_found();
    }

    /// Rebuilds the missing messages that the record at `offset` contains.
    fn read(&mut self, offset: Offset, record: &Record, budget: &Arc<MemoryBudget>) {
        let RecordClass::Delivery(source) = classify(&record.body) else {
            return;
        };
        if self
            .first_missing_offset()
            .is_none_or(|first_missing| first_missing > offset)
        {
            return;
        }
        let start = self
            .message_refs
            .partition_point(|message_ref| message_ref.offset < offset);
        let in_record = self.message_refs.iter().enumerate().skip(start);
        for (position, message_ref) in
            in_record.take_while(|(_, message_ref)| message_ref.offset == offset)
        {
            if self.messages[position].is_none() {
                self.messages[position] = source.build(
                    *message_ref,
                    record.time,
                    |_| self.needs[position].has_revision,
                    budget,
                );
            }
        }
        self.skip_found();
    }

    /// Advances `first_missing_index` past the messages that have been found.
    fn skip_found(&mut self) {
        while self
            .messages
            .get(self.first_missing_index)
            .is_some_and(Option::is_some)
        {
            self.first_missing_index += 1;
        }
    }

    /// Forms a burst from each set of overlapping runs. For example, runs at the offsets 1 to 5 and 3 to 8 give one burst
    /// of 1 to 8. Chunks from different boots may overlap in more messages than fit, and the burst is then split. All
    /// messages must have been found.
    fn form_bursts(&self) -> Vec<Arc<Burst>> {
        let mut bursts = Vec::new();
        let mut open = Burst::default();
        for (message, need) in self.messages.iter().flatten().zip(&self.needs) {
            if need.followers == 0 && open.messages().is_empty() {
                continue;
            }
            open.push(Arc::clone(message));
            if need.followers == 0 || open.is_full() {
                bursts.push(std::mem::take(&mut open).share());
            }
        }
        bursts
    }

    fn get(&self, message_ref: MessageRef) -> Option<Arc<SharedMessage>> {
        self.messages[self.position(message_ref)?].clone()
    }

    /// Returns the index of a reference in `message_refs`.
    fn position(&self, message_ref: MessageRef) -> Option<usize> {
        let range = self.index.bucket_range(message_ref)?;
        Some(
            range.start
                + self
                    .message_refs
                    .get(range)?
                    .binary_search(&message_ref)
                    .ok()?,
        )
    }
}

/// A bucket index over sorted message references.
///
/// The offset range is divided into equal buckets, about one per reference. Many sessions may
/// refer to the same messages, and a full binary search for each would be noticeably slow.
#[derive(Debug)]
struct BucketIndex {
    /// The offset at which the first bucket starts.
    first: Offset,
    /// The base-2 logarithm of the bucket width, in offsets. It is the bit length of `(last offset - first
    /// offset) / number of references`. That quotient is 0 for one reference, and below 2^63 for more. So
    /// this value is always below 64, and is a valid shift.
    bucket_bits: u32,
    /// The start index of each bucket, followed by the end of the last bucket.
    bucket_starts: Vec<usize>,
}

impl BucketIndex {
    fn new(message_refs: &[MessageRef]) -> Self {
        let first = message_refs
            .first()
            .map_or(Offset(0), |message_ref| message_ref.offset);
        let span = message_refs
            .last()
            .map_or(0, |message_ref| message_ref.offset.0 - first.0);
        let bucket_bits = u64::BITS - (span / message_refs.len().max(1) as u64).leading_zeros();
        let mut index = Self {
            first,
            bucket_bits,
            bucket_starts: Vec::with_capacity(message_refs.len() + 2),
        };
        for (position, message_ref) in message_refs.iter().enumerate() {
            let bucket = index.bucket(message_ref.offset).unwrap_or_default();
            while index.bucket_starts.len() <= bucket {
                index.bucket_starts.push(position);
            }
        }
        index.bucket_starts.push(message_refs.len());
        index
    }

    /// Returns the indexes of the references in the same bucket as `message_ref`, or `None` if its offset is
    /// outside all buckets.
    fn bucket_range(&self, message_ref: MessageRef) -> Option<Range<usize>> {
        let bucket = self.bucket(message_ref.offset)?;
        Some(*self.bucket_starts.get(bucket)?..*self.bucket_starts.get(bucket + 1)?)
    }

    fn bucket(&self, offset: Offset) -> Option<usize> {
        usize::try_from(offset.0.checked_sub(self.first.0)? >> self.bucket_bits).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refs_from(pairs: &[(u64, u32)]) -> Vec<MessageRef> {
        pairs
            .iter()
            .map(|(offset, part)| MessageRef {
                offset: Offset(*offset),
                part: *part,
            })
            .collect()
    }

    #[test]
    fn the_bucket_index_finds_every_reference_and_nothing_else() {
        let max_offset = u64::MAX;
        let scattered: Vec<_> = (0..1000)
            .map(|n: u64| (7 + n * n * n, (n % 3) as u32))
            .collect();
        for pairs in [
            &[][..],
            &[(5, 0)],
            &[(0, 0), (0, 1), (0, 2)],
            &[(1, 0), (2, 0), (3, 0), (3, 5), (9, 0)],
            &[(0, 0), (max_offset, 0), (max_offset, 1)],
            &[(max_offset - 1, 0), (max_offset, 0)],
            &scattered,
        ] {
            let message_refs = refs_from(pairs);
            let index = BucketIndex::new(&message_refs);
            assert!(
                index.bucket_starts.len() <= message_refs.len() + 2,
                "{pairs:?}"
            );
            let find = |message_ref| {
                let range: Range<usize> = index.bucket_range(message_ref)?;
                Some(range.start + message_refs[range].binary_search(&message_ref).ok()?)
            };
            for (position, message_ref) in message_refs.iter().enumerate() {
                assert_eq!(
                    find(*message_ref),
                    Some(position),
                    "{pairs:?} {message_ref:?}"
                );
                assert_eq!(
                    find(MessageRef {
                        part: message_ref.part + 7,
                        ..*message_ref
                    }),
                    None
                );
            }
            for offset in [0, 4, 6, 100, max_offset / 2, max_offset] {
                let message_ref = MessageRef {
                    offset: Offset(offset),
                    part: 99,
                };
                assert_eq!(find(message_ref), None, "{pairs:?} {offset}");
            }
        }
    }
}
