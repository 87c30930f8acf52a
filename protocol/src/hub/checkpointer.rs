//! Schedules and writes checkpoints, and decides how far the log may be trimmed.
//!
//! A checkpoint is written in a *round*. Each shard saves a few chunks of sessions at a time between its
//! turns, and is never paused. The parts of one checkpoint are therefore taken at different offsets:
//!
//! ```text
//! log          ... H(k-1) ................ H(k) ........ V(7) .... V(8) ........ end
//!                  hub part of the         hub part of this round
//!                  previous round          | chunk 7 as it was at V(7), chunk 8 at V(8), ...
//! trim         ----|  needed messages up to here are copied; after the round, the log is trimmed to here
//! ```
//! 1. Each shard snapshots the *hub part*, the state that belongs to no session. The snapshot with the lowest
//!    offset, H(k), is used. This state is the same function of the log in every shard. Its request ids, kept
//!    for deduplication, are in pages that the snapshot shares rather than copies.
//! 2. Each shard visits its chunks. It records the offset V of the visit, and writes the chunk unless the
//!    store already has the same bytes. It also copies into the checkpoint any message up to H(k-1) that its
//!    sessions still need and that has no copy yet.
//! 3. Once all that is stored, message copies that no session needs are deleted, as are request pages that
//!    the previous round's hub part does not use. New and grown pages are written.
//! 4. The hub part is written: the state at H(k), and each chunk's V. This completes the round. The log is
//!    trimmed only up to H(k-1), so messages that are acknowledged promptly are never copied.
//!
//! # Crash safety
//!
//! The store only has to replace each part atomically. After a crash between any two writes, it holds the hub
//! part of the last completed round, at offset H. Each chunk is either from that round or from a later visit.
//!
//! * *The fold.* Replay starts after H with the hub-wide state at H, so a duplicate append is recognized
//!   wherever its original is. A chunk is changed only by records after the offset it covers, which is at
//!   least H. That offset is the chunk's own V if it was written since. Otherwise it is the V in the hub
//!   part, because the chunk had the same bytes at that visit. Sessions in different chunks never depend on
//!   each other's state: a message goes to every member of its group, and a publish is validated before it is
//!   appended. Each chunk therefore passes through the same states as before the crash.
//! * *Messages.* Every message that a stored chunk refers to is in the log or has a copy. The last round
//!   copied the needed messages up to the previous round's H, and the log is trimmed only that far. A copy is
//!   deleted only when all stored chunks have been written or compared since the last session dropped the
//!   message.
//! * *Requests.* A page only grows. The stored hub part says which of a page's requests existed at H, and
//!   later ones are ignored. A page is deleted only when no stored part uses it.
//! * *The log.* The trim point is a whole round before H.
//!
//! A write that fails, or whose result is unknown, aborts the round safely, because the above holds after any
//! part of the write. The affected parts count as unknown and are written again in the next round.
//!
//! # Several gateways
//!
//! Only the leader runs rounds. It writes its own set of checkpoints under its *term*, the offset at which it
//! became leader. A starting gateway reads the completed set with the highest term. A new leader acts as if a
//! round had ended at its term with nothing stored, so its set needs no record before its term. A former
//! leader that does not yet know it was replaced has not applied the log that far. It can neither trim
//! records that the new set needs nor write into that set, so trimming needs no coordination through the log.
//!
//! Rounds are [`CheckpointBounds::shared_pause_ms`] apart, so other gateways have at least that long to read
//! a record before it is trimmed. While storage is full, the pause is a third of that.
//!
//! # Locking
//!
//! Each shard encodes its own chunks without holding a shared lock. [`Rounds`] is locked only to record
//! progress.
//!
//! # Sessions that are ending
//!
//! In a single gateway's log, a session whose end is decided but not yet in the log is saved as ending, and
//! the next boot completes the end.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::Shard;
use super::rounds::{Next, Rounds};
use super::stored::{Stored, StoredChunk};
use crate::log::{
    CHUNKS, CheckpointChange, CheckpointKey, MessageRef, Offset, RequestPage, Time, encode_requests,
};
use crate::session::SharedMessage;

/// Thresholds that start a checkpoint round, and limits on the work per step.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointBounds {
    /// The minimum log growth since the last round started, in bytes, before a new round starts.
    pub log_bytes_min: u64,
    /// The log must also have grown by this multiple of a full checkpoint's size, so that checkpoints never
    /// dominate writes.
    pub log_bytes_per_state_byte: u64,
    /// The log size at which appends are refused, in bytes. Growth by a quarter of this always suffices to
    /// start a round.
    pub log_bytes_max: u64,
    /// The log size, in bytes, above which a quiet hub is checkpointed to reclaim disk space. The log must
    /// also be larger than a full checkpoint. The round starts `rest_ms` after the previous one, or
    /// immediately if nothing has been appended since.
    pub rest_log_bytes_min: u64,
    /// The delay before a round triggered by `rest_log_bytes_min`, in milliseconds.
    pub rest_ms: u64,
    /// The delay before a new round after a failed write, in milliseconds.
    pub retry_ms: u64,
    /// In a shared log, the minimum delay before a round after the previous round or after becoming leader,
    /// in milliseconds. A gateway that lags further behind may find the log trimmed, and must restart.
    pub shared_pause_ms: u64,
    /// The size at which buffered chunks and message copies are written, in bytes.
    pub write_bytes: usize,
    /// The maximum number of chunks visited in one step.
    pub step_chunks: usize,
    /// The approximate limit on the chunks and message copies encoded in one step, in bytes.
    pub step_bytes: usize,
}

impl Default for CheckpointBounds {
    fn default() -> Self {
        Self {
            log_bytes_min: 64 << 20,
            log_bytes_per_state_byte: 2,
            rest_log_bytes_min: 1 << 20,
            rest_ms: 60_000,
            retry_ms: 10_000,
            log_bytes_max: u64::MAX,
            shared_pause_ms: 30_000,
            write_bytes: 256 << 10,
            step_chunks: 16,
            step_bytes: 32 << 10,
        }
    }
}

/// The store's shortage of space. Under pressure, rounds start earlier than [`CheckpointBounds`] specifies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StoragePressure {
    /// There is enough space.
    #[default]
    Normal,
    /// Space is running out. A log that is larger than its checkpoint is trimmed without the usual delay.
    Low,
    /// Publishes are refused. Every record that can be trimmed is trimmed.
    Full,
}

/// The result of a checkpoint step.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// There is nothing to do until something changes.
    Idle,
    /// More work remains. Take another step when convenient.
    More,
    /// Store these changes and report the result to [`Checkpointer::written`].
    Write(Vec<CheckpointChange>),
}

/// Coordinates checkpoint rounds across the shards of one hub.
#[derive(Debug)]
pub struct Checkpointer {
    bounds: CheckpointBounds,
    rounds: Mutex<Rounds>,
    /// Per-shard state. Only the shard itself locks its entry.
    parts: Vec<Mutex<Part>>,
}

/// One shard's checkpointing state.
#[derive(Debug, Default)]
struct Part {
    /// The stored state of the shard's chunks. Entry `i` is chunk `shard index + i * shard count`.
    chunks: Vec<StoredChunk>,
    /// [`Shard::applied_bytes`] at the start of the latest round, and of the round before it.
    began_at_bytes: [u64; 2],
    /// [`Rounds::completed`] at the start of the latest round.
    completed_rounds: u64,
    progress: Progress,
    write: Option<Writing>,
}

/// A shard's progress in a round.
#[derive(Debug, Default)]
struct Progress {
    round: u64,
    /// The number of chunks visited.
    visited: usize,
    to_copy: VecDeque<Arc<SharedMessage>>,
    buffer: Buffer,
    is_done: bool,
}

/// A write in flight.
#[derive(Debug)]
enum Writing {
    Parts { chunks: Vec<(usize, StoredChunk)>, messages: Vec<MessageRef> },
    Deletes { messages: Vec<MessageRef>, pages: Vec<RequestPage> },
    Pages(Vec<(RequestPage, usize)>),
    Hub(Offset),
}

/// The changes collected for a shard's next write.
#[derive(Debug, Default)]
struct Buffer {
    changes: Vec<CheckpointChange>,
    bytes: usize,
    /// The buffered chunks, each with its index in `Part::chunks`.
    chunks: Vec<(usize, StoredChunk)>,
    messages: Vec<MessageRef>,
}

impl Checkpointer {
    pub(super) fn new(
        shards: u16,
        bounds: CheckpointBounds,
        applied: Option<Offset>,
        stored: Stored,
    ) -> Self {
        let count = usize::from(shards.max(1));
        let part = |index: usize| {
            let chunks = stored.chunks.iter().skip(index).step_by(count).copied().collect();
            Mutex::new(Part { chunks, ..Part::default() })
        };
        let parts = (0..count).map(part).collect();
        Self { bounds, rounds: Mutex::new(Rounds::new(count, bounds, applied, stored)), parts }
    }

    /// Performs one checkpoint step for a shard, between two of its turns. The work stays within the
    /// configured limits, except that a single chunk, message or page is never split.
    pub fn step(&self, now: Time, shard: &Shard) -> Step {
        let index = usize::from(shard.id().index);
        let Some(mut part) = self.parts.get(index).map(Mutex::lock) else { return Step::Idle };
        let part = &mut *part;
        let mut rounds = self.rounds.lock();
        rounds.has_been_stepped(now);
        if let Some(term) = shard.moving.leads_since {
            rounds.lead(now, term);
        }
        if !rounds.is_in_round() {
            // Drop the messages that a failed round had yet to copy.
            part.progress = Progress::default();
        }
        if !shard.makes_checkpoints() || part.write.is_some() {
            return Step::Idle;
        }
        if !rounds.is_in_round() {
            if !rounds.is_due(now, shard.applied_bytes(), part.began_at_bytes) {
                return Step::Idle;
            }
            rounds.begin();
        }
        if rounds.number() != part.progress.round {
            rounds.take_state(shard);
            part.progress = Progress { round: rounds.number(), ..Progress::default() };
            // A failed round trimmed nothing, so the retry replaces it in `began_at_bytes`.
            let is_retry = part.completed_rounds == rounds.completed();
            part.completed_rounds = rounds.completed();
            let [last, before] = part.began_at_bytes;
            part.began_at_bytes = [shard.applied_bytes(), if is_retry { before } else { last }];
        }
        if part.progress.is_done {
            let next = rounds.next(index, self.bounds.write_bytes);
            drop(rounds);
            return finish(next, part);
        }
        let copied_up_to = rounds.applied();
        drop(rounds);
        let step = self.visit(shard, part, copied_up_to);
        let Progress { round, is_done, .. } = part.progress;
        self.rounds.lock().visited_by(round, index, is_done, part.write.is_some());
        step
    }

    /// Reports the result of a shard's write. Returns the new trim offset if it has advanced. Records before
    /// that offset are no longer needed.
    pub fn written(&self, now: Time, shard: u16, is_stored: bool) -> Option<Offset> {
        let index = usize::from(shard);
        let mut part = self.parts.get(index)?.lock();
        let writing = part.write.take()?;
        let mut rounds = self.rounds.lock();
        rounds.written_by(index);
        if !is_stored {
            rounds.fail(now);
        }
        match writing {
            Writing::Parts { chunks, messages } => {
                for (place, written) in chunks {
                    let known = &mut part.chunks[place];
                    rounds.chunk_changed(known.bytes, written.bytes);
                    // After a failed write the stored content is unknown, so forget its hash.
                    *known = StoredChunk { hash: written.hash.filter(|_| is_stored), ..written };
                }
                rounds.copied(messages, is_stored);
                None
            }
            Writing::Deletes { messages, pages } => {
                rounds.deleted(messages, pages, is_stored);
                None
            }
            Writing::Pages(pages) => {
                rounds.pages_written(pages, is_stored);
                None
            }
            Writing::Hub(applied) if is_stored => rounds.done(now, applied),
            Writing::Hub(_) => None,
        }
    }

    /// Sets the storage pressure. Returns true if it changed, in which case every shard should take a step.
    pub fn set_pressure(&self, pressure: StoragePressure) -> bool {
        self.rounds.lock().set_pressure(pressure)
    }

    /// Returns true if a round is in progress. Every shard must take steps to complete it.
    pub fn is_in_round(&self) -> bool {
        self.rounds.lock().is_in_round()
    }

    /// Returns the time at which to take a step even if nothing else happens.
    pub fn poll_timeout(&self, shard: &Shard) -> Option<Time> {
        let part = self.parts.get(usize::from(shard.id().index))?.lock();
        let rounds = self.rounds.lock();
        if rounds.is_in_round() || !shard.makes_checkpoints() {
            return None;
        }
        rounds.rests_until(shard.applied_bytes(), part.began_at_bytes)
    }

    /// Encodes the next chunks, and copies the messages that visited chunks need.
    fn visit(&self, shard: &Shard, part: &mut Part, copied_up_to: Option<Offset>) -> Step {
        let Some(applied) = shard.applied() else { return Step::Idle };
        let Self { bounds, rounds, parts } = self;
        let (index, count) = (usize::from(shard.id().index), parts.len());
        let Part { chunks: stored, progress, .. } = part;
        let Progress { round, visited, to_copy, buffer, is_done } = progress;
        let mut step_bytes = 0;
        while step_bytes < bounds.step_bytes && buffer.bytes < bounds.write_bytes {
            let Some(message) = to_copy.pop_front() else { break };
            let copy = message.to_checkpoint().encode();
            step_bytes += copy.len();
            buffer.messages.push(message.name());
            buffer.save(CheckpointKey::Message(message.name()), message.name().offset, copy);
        }
        let chunks = (*visited..).zip((index + *visited * count..usize::from(CHUNKS)).step_by(count));
        for (place, chunk) in chunks.take(bounds.step_chunks) {
            let is_enough = step_bytes >= bounds.step_bytes || buffer.bytes >= bounds.write_bytes;
            if is_enough || !to_copy.is_empty() {
                break;
            }
            *visited += 1;
            let number = chunk as u16;
            let mut kept = Vec::new();
            shard.for_each_message(number, copied_up_to, |message| kept.push(Arc::clone(message)));
            let encoded = shard.chunk_to_checkpoint(number).encode();
            step_bytes += encoded.len();
            let now_there = StoredChunk::of(&encoded);
            rounds.lock().visited(*round, chunk, (applied, now_there.short_hash()), kept, to_copy);
            if stored.get(place).is_some_and(|known| known.hash == now_there.hash) {
                continue;
            }
            buffer.chunks.push((place, now_there));
            buffer.save(CheckpointKey::Chunk(number), applied, encoded);
        }
        *is_done = *visited == stored.len() && to_copy.is_empty();
        if buffer.changes.is_empty() || (buffer.bytes < bounds.write_bytes && !*is_done) {
            return Step::More;
        }
        let Buffer { changes, chunks, messages, .. } = std::mem::take(buffer);
        part.write = Some(Writing::Parts { chunks, messages });
        Step::Write(changes)
    }
}

impl Buffer {
    fn save(&mut self, key: CheckpointKey, covers: Offset, bytes: Bytes) {
        self.bytes += bytes.len();
        self.changes.push(CheckpointChange::Save { key, covers, bytes });
    }
}

/// Runs the round's final steps, after this shard's chunks are stored: deletes, request pages and the hub
/// part.
fn finish(next: Next, part: &mut Part) -> Step {
    let (writing, changes) = match next {
        Next::Wait => return Step::Idle,
        Next::More => return Step::More,
        Next::Delete { messages, pages } => {
            let of_messages = messages.iter().map(|name| CheckpointKey::Message(*name));
            let keys = of_messages.chain(pages.iter().map(|page| CheckpointKey::Requests(*page)));
            let changes = keys.map(|key| CheckpointChange::Delete { key }).collect();
            (Writing::Deletes { messages, pages }, changes)
        }
        Next::Pages(pages) => {
            let changes = pages.iter().map(|(page, covers, requests)| CheckpointChange::Save {
                key: CheckpointKey::Requests(*page),
                covers: *covers,
                bytes: encode_requests(requests),
            });
            let changes = changes.collect();
            (
                Writing::Pages(pages.into_iter().map(|(page, _, requests)| (page, requests.len())).collect()),
                changes,
            )
        }
        Next::Hub(applied, hub) => {
            let bytes = hub.encode(applied);
            (
                Writing::Hub(applied),
                vec![CheckpointChange::Save { key: CheckpointKey::Hub, covers: applied, bytes }],
            )
        }
    };
    part.write = Some(writing);
    Step::Write(changes)
}
