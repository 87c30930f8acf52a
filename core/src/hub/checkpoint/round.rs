//! The steps that write one checkpoint. See [`checkpointer`](super::checkpointer) for the algorithm.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::config::CheckpointConfig;
use super::inventory::{Inventory, StoredChunk};
use crate::hub::features::pages::StatePage;
use crate::hub::machine::Hub;
use crate::log::{CHUNKS, CheckpointChange, CheckpointKey, HubCheckpoint, MessageRef, Offset};
use crate::session::SharedMessage;

/// The maximum number of message copies examined in one step, and so deleted in one write.
const STEP_COPIES_MAX: usize = 4096;
/// The maximum number of pages deleted in one write.
const DELETE_PAGES_MAX: usize = 4096;

/// A round in progress.
#[derive(Debug)]
pub(super) struct Round {
    /// The offset at which the round started, and as of which it saves the hub-wide state.
    offset: Offset,
    /// The hub-wide state. Each visit of a chunk adds to its lists of chunks.
    hub_part: HubCheckpoint,
    /// The pages that `hub_part` lists.
    listed_pages: BTreeSet<CheckpointKey>,
    /// The pages that the round has yet to write, or to skip because they are already stored.
    unwritten_pages: Vec<StatePage>,
    /// The offset up to which this round allows the log to be trimmed.
    copy_up_to: Option<Offset>,
    /// The messages up to `copy_up_to` that the visited chunks need. Each must have a copy.
    needed_messages: BTreeSet<MessageRef>,
    /// The runs of bursts that the visited chunks have. See `Hub::needed_messages`.
    seen_runs: BTreeSet<(MessageRef, u8)>,
    /// The needed messages that have yet to be copied.
    to_copy: VecDeque<Arc<SharedMessage>>,
    next_chunk: u16,
    buffer: WriteBuffer,
    /// The chunks that wait until the copies of their joined messages are stored. A restore could find other
    /// messages in the log, but not those.
    held: WriteBuffer,
    /// The last stored message copy that was examined for deletion.
    examined_up_to: Option<MessageRef>,
}

/// The result of [`Round::step`].
pub(super) enum RoundStep {
    /// Take another step.
    Continue,
    /// Store these changes before the next step.
    Write(Write, Vec<CheckpointChange>),
}

/// The contents of a write, kept to update the [`Inventory`] when the result arrives.
#[derive(Debug)]
pub(super) enum Write {
    /// Chunks, each with its number, and message copies.
    Chunks {
        chunks: Vec<(u16, StoredChunk)>,
        copies: Vec<MessageRef>,
    },
    DeleteCopies(Vec<MessageRef>),
    DeletePages(Vec<CheckpointKey>),
    /// Pages, each with its version.
    Pages(Vec<(CheckpointKey, usize)>),
    /// The round's last write.
    HubPart,
    /// The definitions, which belong to no round.
    Definitions,
}

/// The chunks and message copies collected for the next write.
#[derive(Debug, Default)]
struct WriteBuffer {
    changes: Vec<CheckpointChange>,
    /// The total encoded size of `changes`.
    bytes: usize,
    chunks: Vec<(u16, StoredChunk)>,
    copies: Vec<MessageRef>,
}

impl Round {
    /// Starts a round with a snapshot of the hub-wide state. `offset` is the hub's applied offset.
    pub fn new(hub: &Hub, offset: Offset, copy_up_to: Option<Offset>) -> Self {
        let pages = hub.state.pages();
        Self {
            offset,
            hub_part: hub.state.to_checkpoint(),
            listed_pages: pages.iter().map(StatePage::key).collect(),
            unwritten_pages: pages,
            copy_up_to,
            needed_messages: BTreeSet::new(),
            seen_runs: BTreeSet::new(),
            to_copy: VecDeque::new(),
            next_chunk: 0,
            buffer: WriteBuffer::default(),
            held: WriteBuffer::default(),
            examined_up_to: None,
        }
    }

    /// Takes the next step. `applied` is the hub's applied offset. All earlier writes must have succeeded.
    pub fn step(
        &mut self,
        hub: &Hub,
        applied: Offset,
        stored: &mut Inventory,
        config: &CheckpointConfig,
    ) -> RoundStep {
        if !self.has_saved_sessions() {
            return self.save_sessions(hub, applied, stored, config);
        }
        if let Some(step) = self.delete_copies(stored) {
            return step;
        }
        if let Some(step) = self.delete_pages(stored) {
            return step;
        }
        if let Some(step) = self.write_pages(stored, config.write_bytes) {
            return step;
        }
        self.write_hub_part(stored)
    }

    /// Ends the round once its hub part is stored, and returns the offset of that part.
    pub fn complete(self, stored: &mut Inventory) -> Offset {
        stored.listed_pages = self.listed_pages;
        self.offset
    }

    fn has_saved_sessions(&self) -> bool {
        self.next_chunk == CHUNKS && self.to_copy.is_empty() && self.held.changes.is_empty()
    }

    fn may_visit(&self, config: &CheckpointConfig) -> bool {
        self.next_chunk < CHUNKS && self.held.bytes < config.write_bytes
    }

    /// Copies the messages that the visited chunks need, and visits further chunks. Returns a write once the
    /// buffer is full or nothing is left to visit or copy.
    fn save_sessions(
        &mut self,
        hub: &Hub,
        applied: Offset,
        stored: &mut Inventory,
        config: &CheckpointConfig,
    ) -> RoundStep {
        if self.to_copy.is_empty() && self.buffer.changes.is_empty() {
            self.buffer = std::mem::take(&mut self.held);
        }
        let mut step_bytes = 0;
        let mut step_chunks = 0;
        while step_bytes < config.step_bytes && self.buffer.bytes < config.write_bytes {
            if let Some(message) = self.to_copy.pop_front() {
                step_bytes += self.copy_message(&message);
            } else if self.may_visit(config) && step_chunks < config.step_chunks {
                step_bytes += self.visit_next_chunk(hub, applied, stored);
                step_chunks += 1;
            } else {
                break;
            }
        }
        let has_more = self.may_visit(config) || !self.to_copy.is_empty();
        let is_buffer_ready = self.buffer.bytes >= config.write_bytes || !has_more;
        if self.buffer.changes.is_empty() || !is_buffer_ready {
            return RoundStep::Continue;
        }
        let WriteBuffer {
            changes,
            chunks,
            copies,
            ..
        } = std::mem::take(&mut self.buffer);
        RoundStep::Write(Write::Chunks { chunks, copies }, changes)
    }

    /// Buffers a copy of a message, and returns its size.
    fn copy_message(&mut self, message: &SharedMessage) -> usize {
        let message_ref = message.message_ref();
        let encoded = message.to_checkpoint().encode();
        let bytes = encoded.len();
        self.buffer.copies.push(message_ref);
        self.buffer.save(
            CheckpointKey::Message(message_ref),
            message_ref.offset,
            encoded,
        );
        bytes
    }

    /// Encodes the next chunk, and buffers it unless the store has the same bytes. Queues the messages that it
    /// needs and that have no copy. Returns the chunk's size.
    fn visit_next_chunk(&mut self, hub: &Hub, applied: Offset, stored: &mut Inventory) -> usize {
        let number = self.next_chunk;
        self.next_chunk += 1;
        let mut must_wait = false;
        for message in hub.needed_messages(number, self.copy_up_to, &mut self.seen_runs) {
            let message_ref = message.message_ref();
            let has_copy = *stored.messages.entry(message_ref).or_insert(false);
            let is_new = self.needed_messages.insert(message_ref);
            must_wait |= message_ref.is_joined() && !has_copy;
            if is_new && !has_copy {
                self.to_copy.push_back(message);
            }
        }
        let encoded = hub.chunk_to_checkpoint(number).encode();
        let bytes = encoded.len();
        let chunk = StoredChunk::from_bytes(&encoded);
        self.hub_part.chunk_offsets.push(applied);
        if hub.is_shared() {
            self.hub_part.chunk_hashes.push(chunk.short_hash());
        }
        if stored.chunks[usize::from(number)].hash != chunk.hash {
            let buffer = if must_wait {
                &mut self.held
            } else {
                &mut self.buffer
            };
            buffer.chunks.push((number, chunk));
            buffer.save(CheckpointKey::Chunk(number), applied, encoded);
        }
        bytes
    }

    /// Examines the next stored message copies, and deletes those that no session needs. Returns `None` once
    /// all have been examined.
    fn delete_copies(&mut self, stored: &Inventory) -> Option<RoundStep> {
        let start = self
            .examined_up_to
            .map_or(Bound::Unbounded, Bound::Excluded);
        let remaining = stored.messages.range((start, Bound::Unbounded));
        let mut copies: Vec<MessageRef> = remaining
            .take(STEP_COPIES_MAX)
            .map(|(copy, _)| *copy)
            .collect();
        self.examined_up_to = Some(*copies.last()?);
        copies.retain(|copy| !self.needed_messages.contains(copy));
        if copies.is_empty() {
            return Some(RoundStep::Continue);
        }
        let changes = deletions(copies.iter().copied().map(CheckpointKey::Message));
        Some(RoundStep::Write(Write::DeleteCopies(copies), changes))
    }

    /// Deletes pages that neither this round's hub part nor the stored one lists.
    fn delete_pages(&self, stored: &Inventory) -> Option<RoundStep> {
        let is_unused = |key: &CheckpointKey| {
            !self.listed_pages.contains(key) && !stored.listed_pages.contains(key)
        };
        let keys = stored.pages.keys().copied();
        let unused: Vec<_> = keys.filter(is_unused).take(DELETE_PAGES_MAX).collect();
        if unused.is_empty() {
            return None;
        }
        let changes = deletions(unused.iter().copied());
        Some(RoundStep::Write(Write::DeletePages(unused), changes))
    }

    /// Writes about `write_bytes` of the pages that are new or have changed.
    fn write_pages(&mut self, stored: &Inventory, write_bytes: usize) -> Option<RoundStep> {
        let mut bytes = 0;
        let mut written = Vec::new();
        let mut changes = Vec::new();
        while (written.is_empty() || bytes < write_bytes)
            && let Some(page) = self.unwritten_pages.pop()
        {
            if stored.pages.get(&page.key()) != Some(&Some(page.version())) {
                let encoded = page.encode();
                bytes += encoded.len();
                written.push((page.key(), page.version()));
                changes.push(self.save(page.key(), encoded));
            }
        }
        if written.is_empty() {
            return None;
        }
        Some(RoundStep::Write(Write::Pages(written), changes))
    }

    fn write_hub_part(&self, stored: &mut Inventory) -> RoundStep {
        // Even a write that fails may replace the stored hub part. So from now on, the pages that the new hub
        // part lists must not be deleted.
        stored.listed_pages.extend(&self.listed_pages);
        let change = self.save(CheckpointKey::Hub, self.hub_part.encode());
        RoundStep::Write(Write::HubPart, vec![change])
    }

    /// Returns the change that saves a part of the hub-wide state.
    fn save(&self, key: CheckpointKey, bytes: Bytes) -> CheckpointChange {
        CheckpointChange::Save {
            key,
            covered_offset: self.offset,
            bytes,
        }
    }
}

fn deletions(keys: impl Iterator<Item = CheckpointKey>) -> Vec<CheckpointChange> {
    keys.map(|key| CheckpointChange::Delete { key }).collect()
}

impl Write {
    /// Enters the result of this write into the inventory. After a failure, the stored content of the
    /// affected parts is unknown.
    pub fn record_result(self, stored: &mut Inventory, is_success: bool) {
        match self {
            Self::Chunks { chunks, copies } => {
                for (number, mut chunk) in chunks {
                    if !is_success {
                        chunk.hash = None;
                    }
                    stored.chunks[usize::from(number)] = chunk;
                }
                for copy in copies {
                    stored.messages.insert(copy, is_success);
                }
            }
            Self::DeleteCopies(copies) => {
                for copy in copies {
                    if is_success {
                        stored.messages.remove(&copy);
                    } else {
                        stored.messages.insert(copy, false);
                    }
                }
            }
            Self::DeletePages(keys) => {
                for key in keys {
                    if is_success {
                        stored.pages.remove(&key);
                    } else {
                        stored.pages.insert(key, None);
                    }
                }
            }
            Self::Pages(pages) => {
                for (key, version) in pages {
                    stored.pages.insert(key, is_success.then_some(version));
                }
            }
            Self::HubPart | Self::Definitions => {}
        }
    }
}

impl WriteBuffer {
    /// Buffers a part of the checkpoint. `covered_offset` is the offset of the last record that it includes.
    fn save(&mut self, key: CheckpointKey, covered_offset: Offset, bytes: Bytes) {
        self.bytes += bytes.len();
        self.changes.push(CheckpointChange::Save {
            key,
            covered_offset,
            bytes,
        });
    }
}
