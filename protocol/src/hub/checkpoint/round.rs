//! The steps that write one checkpoint. See [`checkpointer`](super::checkpointer) for the algorithm.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::config::CheckpointConfig;
use super::inventory::{Inventory, StoredChunk};
use crate::hub::features::dedup::pages::RequestPages;
use crate::hub::features::history::pages::Page;
use crate::hub::machine::Hub;
use crate::log::{
    CHUNKS, CheckpointChange, CheckpointKey, HubCheckpoint, MessageRef, Offset, RequestKind,
    RequestPage, encode_requests,
};
use crate::session::SharedMessage;

/// The maximum number of message copies examined in one step, and so deleted in one write.
const STEP_COPIES_MAX: usize = 4096;
/// The maximum number of request pages or history pages deleted in one write.
const DELETE_PAGES_MAX: usize = 4096;
/// The approximate size of a request in a page, in bytes.
const REQUEST_BYTES: usize = 40;

/// A round in progress.
#[derive(Debug)]
pub(super) struct Round {
    /// The offset at which the round started, and as of which it saves the hub-wide state.
    offset: Offset,
    /// The hub-wide state. Each visit of a chunk adds to its lists of chunks.
    hub_part: HubCheckpoint,
    /// The requests and message ids remembered for deduplication, in the order of `RequestKind::ALL`.
    request_pages: [RequestPages; 3],
    /// The ids of the history pages that `hub_part` lists.
    listed_history_pages: BTreeSet<u64>,
    /// The history pages that the round has yet to write, or to skip because they are already stored.
    unwritten_history_pages: Vec<Arc<Page>>,
    /// The offset up to which this round allows the log to be trimmed.
    copy_up_to: Option<Offset>,
    /// The messages up to `copy_up_to` that the visited chunks need. Each must have a copy.
    needed_messages: BTreeSet<MessageRef>,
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
    DeleteRequestPages(Vec<RequestPage>),
    /// Request pages, each with its number of requests.
    RequestPages(Vec<(RequestPage, usize)>),
    DeleteHistoryPages(Vec<u64>),
    HistoryPages(Vec<u64>),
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
        let history_pages = hub.state.history.pages();
        Self {
            offset,
            hub_part: hub.state.to_checkpoint(),
            request_pages: hub.state.pages(),
            listed_history_pages: history_pages.iter().map(|page| page.id).collect(),
            unwritten_history_pages: history_pages,
            copy_up_to,
            needed_messages: BTreeSet::new(),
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
        if let Some(step) = delete_request_pages(stored) {
            return step;
        }
        if let Some(step) = self.write_request_pages(stored, config.write_bytes) {
            return step;
        }
        if let Some(step) = self.delete_history_pages(stored) {
            return step;
        }
        if let Some(step) = self.write_history_pages(stored, config.write_bytes) {
            return step;
        }
        self.write_hub_part(stored)
    }

    /// Ends the round once its hub part is stored, and returns the offset of that part.
    pub fn complete(self, stored: &mut Inventory) -> Offset {
        stored.first_needed_pages = self
            .request_pages
            .map(|pages| pages.numbers().pages().start);
        stored.listed_history_pages = self.listed_history_pages;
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
        for message in hub.needed_messages(number, self.copy_up_to) {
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
        let changes = deletions(&copies, CheckpointKey::Message);
        Some(RoundStep::Write(Write::DeleteCopies(copies), changes))
    }

    /// Writes about `write_bytes` of the request pages that are new or have grown.
    fn write_request_pages(&self, stored: &Inventory, write_bytes: usize) -> Option<RoundStep> {
        let mut bytes = 0;
        let mut written = Vec::new();
        let mut changes = Vec::new();
        for (kind, pages) in RequestKind::ALL.into_iter().zip(&self.request_pages) {
            for number in pages.numbers().pages() {
                let page = RequestPage { kind, number };
                let Some(requests) = pages.page(number) else {
                    continue;
                };
                let is_stored = stored.pages.get(&page) == Some(&Some(requests.len()));
                if !is_stored && bytes < write_bytes {
                    bytes += requests.len() * REQUEST_BYTES;
                    written.push((page, requests.len()));
                    changes
                        .push(self.save(CheckpointKey::Requests(page), encode_requests(requests)));
                }
            }
        }
        if written.is_empty() {
            return None;
        }
        Some(RoundStep::Write(Write::RequestPages(written), changes))
    }

    /// Deletes history pages that neither this round's hub part nor the stored one lists.
    fn delete_history_pages(&self, stored: &Inventory) -> Option<RoundStep> {
        let is_unused = |id: &u64| {
            !self.listed_history_pages.contains(id) && !stored.listed_history_pages.contains(id)
        };
        let ids = stored.history_pages.keys().copied();
        let unused: Vec<u64> = ids.filter(is_unused).take(DELETE_PAGES_MAX).collect();
        if unused.is_empty() {
            return None;
        }
        let changes = deletions(&unused, CheckpointKey::History);
        Some(RoundStep::Write(Write::DeleteHistoryPages(unused), changes))
    }

    /// Writes about `write_bytes` of the history pages that are not stored yet.
    fn write_history_pages(&mut self, stored: &Inventory, write_bytes: usize) -> Option<RoundStep> {
        let mut bytes = 0;
        let mut written = Vec::new();
        let mut changes = Vec::new();
        while (written.is_empty() || bytes < write_bytes)
            && let Some(page) = self.unwritten_history_pages.pop()
        {
            if stored.history_pages.get(&page.id) != Some(&true) {
                bytes += page.bytes;
                written.push(page.id);
                changes.push(self.save(CheckpointKey::History(page.id), page.encode()));
            }
        }
        if written.is_empty() {
            return None;
        }
        Some(RoundStep::Write(Write::HistoryPages(written), changes))
    }

    fn write_hub_part(&self, stored: &mut Inventory) -> RoundStep {
        // Even a write that fails may replace the stored hub part. So from now on, the history pages that the
        // new hub part lists must not be deleted.
        stored
            .listed_history_pages
            .extend(&self.listed_history_pages);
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

/// Deletes request pages that the stored hub part does not use.
fn delete_request_pages(stored: &Inventory) -> Option<RoundStep> {
    let is_unused =
        |page: &RequestPage| page.number < stored.first_needed_pages[page.kind as usize];
    let pages = stored.pages.keys().copied();
    let unused: Vec<RequestPage> = pages.filter(is_unused).take(DELETE_PAGES_MAX).collect();
    if unused.is_empty() {
        return None;
    }
    let changes = deletions(&unused, CheckpointKey::Requests);
    Some(RoundStep::Write(Write::DeleteRequestPages(unused), changes))
}

fn deletions<Id: Copy>(ids: &[Id], to_key: fn(Id) -> CheckpointKey) -> Vec<CheckpointChange> {
    ids.iter()
        .map(|id| CheckpointChange::Delete { key: to_key(*id) })
        .collect()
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
            Self::DeleteRequestPages(pages) => {
                for page in pages {
                    if is_success {
                        stored.pages.remove(&page);
                    } else {
                        stored.pages.insert(page, None);
                    }
                }
            }
            Self::RequestPages(pages) => {
                for (page, requests) in pages {
                    stored.pages.insert(page, is_success.then_some(requests));
                }
            }
            Self::DeleteHistoryPages(ids) => {
                for id in ids {
                    if is_success {
                        stored.history_pages.remove(&id);
                    } else {
                        stored.history_pages.insert(id, false);
                    }
                }
            }
            Self::HistoryPages(ids) => {
                for id in ids {
                    stored.history_pages.insert(id, is_success);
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
