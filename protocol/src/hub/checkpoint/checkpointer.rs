//! Schedules and writes checkpoints, and decides how far the log may be trimmed.
//!
//! A checkpoint is written in a *round*. Sessions are hashed into a fixed number of *chunks*. Each shard
//! saves a few chunks at a time between the turns of its event loop, and is never paused. The parts of one
//! checkpoint are therefore taken at different offsets:
//!
//! ```text
//! log offsets  ---- H(k-1) ---------- H(k) ---- V(7) ---- V(8) ---->
//!
//! H(k)    the offset at which this round, number k, saves the state that belongs to no session
//! H(k-1)  the same for the previous round; after round k, the log is trimmed up to here
//! V(n)    the offset at which this round visits and saves chunk n
//! ```
//! 1. Each shard snapshots the *hub part*, the state that belongs to no session. All shards compute the same
//!    such state, but may be at different offsets. The snapshot with the lowest offset, H(k), is used. The
//!    history, and the application requests that are remembered for deduplication, are kept in runs called
//!    *pages*. The snapshot shares these pages with the shard rather than copying them, and each page is
//!    stored as a separate part.
//! 2. Each shard visits its chunks. It records the offset V of the visit, and writes the chunk unless the
//!    store already has the same bytes. It also copies into the checkpoint any message up to H(k-1) that its
//!    sessions still need and that has no copy yet.
//! 3. Once all that is stored, message copies that no session needs are deleted, as are pages that neither
//!    the previous round's hub part nor the new one uses. New and grown pages are written.
//! 4. The hub part is written: the state at H(k), and each chunk's V. This completes the round. The log is
//!    trimmed only up to H(k-1), so messages that are acknowledged promptly are never copied.
//!
//! # Crash safety
//!
//! The store only has to replace each part atomically. After a crash between any two writes, it holds the hub
//! part of the last completed round, at offset H. Each chunk is either from that round or from a later visit.
//!
//! * *The fold.* Replay starts after H with the hub-wide state at H, so a retried append is recognized as a
//!   duplicate even if its first copy is before H. A restored chunk skips the records up to its V, which is
//!   at least H. A chunk that was written after the hub part carries its own V. For any other chunk, the V in
//!   the hub part applies, because the chunk had the same bytes at that visit.
//! * *Independence of chunks.* During replay, chunks are at different offsets. That is harmless, because a
//!   record's effect on a session never depends on the sessions of other chunks. For example, a publisher's
//!   permission is checked before the append, and delivery depends only on each recipient's own groups. Each
//!   chunk therefore passes through the same states as before the crash.
//! * *Messages.* Every message that a stored chunk refers to is in the log or has a copy. The last round
//!   copied the needed messages up to the previous round's H, and the log is trimmed only that far. A copy is
//!   deleted only after a round has visited and stored all chunks, and found no session that needs the
//!   message.
//! * *Requests.* A page of requests only grows, so a later round may have stored a longer version. The stored
//!   hub part says which of the page's requests existed at H, and a restore ignores the others. A page is
//!   deleted only when the stored hub part does not use it.
//! * *History.* A stored page never changes, and is deleted only when the stored hub part does not list it.
//! * *Rewinds.* A rewind can put a message into an outbox long after its record was trimmed. After a crash,
//!   the store may then have a chunk that refers to the message, but no copy of the message yet. Such a
//!   rewind happened after H, or the completed round would have made the copy. So the message was in the
//!   history at H, or was published after H, and a restore finds it in a history page or in the log.
//! * *The log.* It is trimmed only up to the H of the round before, so replay finds every record after H.
//!
//! A write that fails, or whose result is unknown, aborts the round safely, because these guarantees hold
//! however much of the write was stored. The stored content of the affected parts counts as unknown, and the
//! next round writes or deletes them again.
//!
//! # Several gateways
//!
//! Only the leader runs rounds. It writes its own set of checkpoints under its *term*, the offset at which it
//! became leader. A starting gateway reads the completed set with the highest term. A new leader acts as if a
//! round had ended at its term with nothing stored, so its set needs no record before its term.
//!
//! A former leader may not know yet that it was replaced. In that case its fold has not reached the new
//! leader's term. It trims only records that it has applied, so it can't trim any that the new set needs. It
//! also writes only into its own set. Trimming therefore needs no coordination through the log.
//!
//! Rounds are [`CheckpointConfig::shared_pause_ms`] apart, so other gateways have at least that long to read
//! a record before it is trimmed. While storage is full, the pause is a third as long. A failed round is
//! retried without a new pause.
//!
//! # Locking
//!
//! Each shard encodes its own chunks without holding a shared lock. [`Rounds`] is locked to schedule rounds,
//! record progress, snapshot the hub part and choose the final steps.
//!
//! # Sessions that are ending
//!
//! A gateway may have decided to end a session whose `Ended` record is not in the log yet. A single gateway
//! saves such a session as ending, and after a restore the next boot appends the record. In a shared log, the
//! session is saved as live, because other gateways restore the checkpoint too.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::inventory::{Inventory, StoredChunk};
use super::rounds::{FinalStep, Rounds};
use crate::hub::{CheckpointConfig, Hub, StoragePressure};
use crate::log::{
    CheckpointChange, CheckpointKey, MessageRef, Offset, RequestPage, Time, encode_requests,
};
use crate::session::SharedMessage;

/// The result of a *step*: the checkpoint work that a shard does between two turns.
#[derive(Debug, PartialEq, Eq)]
pub enum CheckpointStep {
    /// There is nothing to do until something changes.
    Idle,
    /// More work remains. Take another step when convenient.
    Continue,
    /// Store these changes and report the result to [`Checkpointer::on_write_done`].
    Write(Vec<CheckpointChange>),
}

/// Coordinates checkpoint rounds across the shards of one hub.
#[derive(Debug)]
pub struct Checkpointer {
    config: CheckpointConfig,
    rounds: Mutex<Rounds>,
    /// Per-shard state. Only the shard itself locks its entry.
    shard_states: Vec<Mutex<ShardState>>,
}

/// One shard's checkpointing state.
#[derive(Debug, Default)]
struct ShardState {
    /// The hash and size of each of the shard's chunks, as last stored. Entry `i` is chunk `shard index + i *
    /// shard count`.
    chunks: Vec<StoredChunk>,
    /// Two readings of [`Hub::applied_bytes`], the total size of the records applied. The first is from the
    /// start of the latest round, and measures the log's growth since then. The second is from the start of
    /// the last completed round before that one, and measures how much of the log is still untrimmed.
    round_start_bytes: [u64; 2],
    /// The number of completed rounds ([`Rounds::completed`]) at the start of the latest round.
    completed_rounds: u64,
    progress: Progress,
    write_in_flight: Option<PendingWrite>,
}

/// A shard's progress in a round.
#[derive(Debug, Default)]
struct Progress {
    /// The round's number.
    round: u64,
    /// The number of chunks visited.
    visited_chunks: usize,
    /// Messages that visited chunks need, and that have yet to be copied into the checkpoint.
    to_copy: VecDeque<Arc<SharedMessage>>,
    buffer: WriteBuffer,
    /// True once all chunks are visited and all messages copied.
    is_done: bool,
}

/// The contents of a write in flight, kept to update the `Inventory` of stored parts when the result arrives.
#[derive(Debug)]
enum PendingWrite {
    /// Chunks, each with its index in `ShardState::chunks`, and message copies.
    Chunks {
        chunks: Vec<(usize, StoredChunk)>,
        messages: Vec<MessageRef>,
    },
    /// The message copies and request pages that are deleted.
    Deletes {
        messages: Vec<MessageRef>,
        pages: Vec<RequestPage>,
    },
    /// Request pages, each with its number of requests.
    Pages(Vec<(RequestPage, usize)>),
    /// The ids of the history pages that are written.
    History(Vec<u64>),
    /// The ids of the history pages that are deleted.
    HistoryDeletes(Vec<u64>),
    /// The hub part, as of this offset.
    Hub(Offset),
}

/// The changes collected for a shard's next write.
#[derive(Debug, Default)]
struct WriteBuffer {
    changes: Vec<CheckpointChange>,
    /// The total encoded size of `changes`.
    bytes: usize,
    /// The buffered chunks, each with its index in `ShardState::chunks`.
    chunks: Vec<(usize, StoredChunk)>,
    /// The messages whose copies are buffered.
    messages: Vec<MessageRef>,
}

impl Checkpointer {
    /// Creates the checkpointer for a hub with `shards` shards. `stored` lists the parts in the store, and
    /// `applied` is the offset of the stored hub part, if there is one.
    pub(crate) fn new(
        shards: u16,
        config: CheckpointConfig,
        applied: Option<Offset>,
        stored: Inventory,
    ) -> Self {
        let shard_count = usize::from(shards.max(1));
        let new_shard_state = |index: usize| {
            let chunks = stored
                .chunks
                .iter()
                .skip(index)
                .step_by(shard_count)
                .copied()
                .collect();
            Mutex::new(ShardState {
                chunks,
                ..ShardState::default()
            })
        };
        let shard_states = (0..shard_count).map(new_shard_state).collect();
        Self {
            config,
            rounds: Mutex::new(Rounds::new(shard_count, config, applied, stored)),
            shard_states,
        }
    }

    /// Performs one checkpoint step for a shard, between two of its turns. The work stays within the
    /// configured limits, except that a single chunk, message or page is never split.
    pub fn step(&self, now: Time, shard: &Hub) -> CheckpointStep {
        let index = usize::from(shard.id().index);
        let Some(shard_state) = self.shard_states.get(index) else {
            return CheckpointStep::Idle;
        };
        let shard_state = &mut *shard_state.lock();
        let mut rounds = self.rounds.lock();
        rounds.record_step(now);
        if let Some(term) = shard.role.leader_since() {
            rounds.become_leader(now, term);
        }
        if !rounds.is_in_round() {
            // Drop the messages that a failed round had yet to copy.
            shard_state.progress = Progress::default();
        }
        if !shard.can_checkpoint() || shard_state.write_in_flight.is_some() {
            return CheckpointStep::Idle;
        }
        if !rounds.is_in_round() {
            if !rounds.is_due(now, shard.applied_bytes(), shard_state.round_start_bytes) {
                return CheckpointStep::Idle;
            }
            rounds.start();
        }
        if rounds.number() != shard_state.progress.round {
            rounds.snapshot_hub_state(&shard.state);
            shard_state.progress = Progress {
                round: rounds.number(),
                ..Progress::default()
            };
            // If no round has completed since this shard joined the last one, that round failed and this one
            // is its retry. A failed round trims nothing, so the retry replaces it as the first entry of
            // `round_start_bytes`, and the second entry stays.
            let is_retry = shard_state.completed_rounds == rounds.completed();
            shard_state.completed_rounds = rounds.completed();
            let [last, previous] = shard_state.round_start_bytes;
            shard_state.round_start_bytes = [
                shard.applied_bytes(),
                if is_retry { previous } else { last },
            ];
        }
        if shard_state.progress.is_done {
            let next_step = rounds.next_final_step(index, self.config.write_bytes);
            drop(rounds);
            return start_final_step(next_step, shard_state);
        }
        let copy_up_to = rounds.applied();
        drop(rounds);
        let step = self.visit_chunks(shard, shard_state, copy_up_to);
        let Progress { round, is_done, .. } = shard_state.progress;
        self.rounds.lock().record_progress(
            round,
            index,
            is_done,
            shard_state.write_in_flight.is_some(),
        );
        step
    }

    /// Reports the result of the write by the shard with index `shard`. A failed write aborts the round. If
    /// the write completes a round that allows trimming, returns the offset before which records are no
    /// longer needed.
    pub fn on_write_done(&self, now: Time, shard: u16, is_success: bool) -> Option<Offset> {
        let index = usize::from(shard);
        let mut shard_state = self.shard_states.get(index)?.lock();
        let pending_write = shard_state.write_in_flight.take()?;
        let mut rounds = self.rounds.lock();
        rounds.on_write_done(index);
        if !is_success {
            rounds.fail(now);
        }
        match pending_write {
            PendingWrite::Chunks { chunks, messages } => {
                for (index_in_shard, new_chunk) in chunks {
                    let stored_chunk = &mut shard_state.chunks[index_in_shard];
                    rounds.update_chunk_bytes(stored_chunk.bytes, new_chunk.bytes);
                    // After a failed write the stored content is unknown, so forget its hash.
                    *stored_chunk = StoredChunk {
                        hash: new_chunk.hash.filter(|_| is_success),
                        ..new_chunk
                    };
                }
                rounds.on_copies_written(messages, is_success);
            }
            PendingWrite::Deletes { messages, pages } => {
                rounds.on_deleted(messages, pages, is_success)
            }
            PendingWrite::Pages(pages) => rounds.on_pages_written(pages, is_success),
            PendingWrite::History(ids) => rounds.on_history_written(ids, is_success),
            PendingWrite::HistoryDeletes(ids) => rounds.on_history_deleted(ids, is_success),
            PendingWrite::Hub(applied) if is_success => return rounds.complete(now, applied),
            PendingWrite::Hub(_) => {}
        }
        None
    }

    /// Sets how short of space the store is. Returns true if it changed, in which case every shard should
    /// take a step.
    pub fn set_pressure(&self, pressure: StoragePressure) -> bool {
        self.rounds.lock().set_pressure(pressure)
    }

    /// Returns true if a round is in progress. Every shard must take steps to complete it.
    pub fn is_in_round(&self) -> bool {
        self.rounds.lock().is_in_round()
    }

    /// Returns the time at which the shard must take a step to start the next round, even if nothing else
    /// happens. Returns `None` during a round, if the shard can't be checkpointed now, or if no round is
    /// needed.
    pub fn poll_timeout(&self, shard: &Hub) -> Option<Time> {
        let shard_state = self.shard_states.get(usize::from(shard.id().index))?.lock();
        let rounds = self.rounds.lock();
        if rounds.is_in_round() || !shard.can_checkpoint() {
            return None;
        }
        rounds.next_due_time(shard.applied_bytes(), shard_state.round_start_bytes)
    }

    /// Encodes the next chunks, and copies the messages up to offset `copy_up_to` that visited chunks need.
    /// Changed chunks and the copies are buffered, and returned as a write once the buffer is full or the
    /// shard has nothing left to visit or copy.
    fn visit_chunks(
        &self,
        shard: &Hub,
        shard_state: &mut ShardState,
        copy_up_to: Option<Offset>,
    ) -> CheckpointStep {
        let Some(applied) = shard.applied_offset() else {
            return CheckpointStep::Idle;
        };
        let Self {
            config,
            rounds,
            shard_states,
        } = self;
        let index = usize::from(shard.id().index);
        let shard_count = shard_states.len();
        let ShardState {
            chunks: stored,
            progress,
            ..
        } = shard_state;
        let Progress {
            round,
            visited_chunks,
            to_copy,
            buffer,
            is_done,
        } = progress;
        let mut step_bytes = 0;
        while step_bytes < config.step_bytes && buffer.bytes < config.write_bytes {
            let Some(message) = to_copy.pop_front() else {
                break;
            };
            let message_ref = message.message_ref();
            let encoded = message.to_checkpoint().encode();
            step_bytes += encoded.len();
            buffer.messages.push(message_ref);
            buffer.save(
                CheckpointKey::Message(message_ref),
                message_ref.offset,
                encoded,
            );
        }
        for index_in_shard in (*visited_chunks..stored.len()).take(config.step_chunks) {
            let is_at_limit = step_bytes >= config.step_bytes || buffer.bytes >= config.write_bytes;
            if is_at_limit || !to_copy.is_empty() {
                break;
            }
            *visited_chunks += 1;
            let chunk = index + index_in_shard * shard_count;
            let chunk_number = chunk as u16;
            let needed_messages = shard.needed_messages(chunk_number, copy_up_to);
            let encoded = shard.chunk_to_checkpoint(chunk_number).encode();
            step_bytes += encoded.len();
            let new_chunk = StoredChunk::from_bytes(&encoded);
            let visit = (applied, new_chunk.short_hash());
            to_copy.extend(
                rounds
                    .lock()
                    .record_visit(*round, chunk, visit, needed_messages),
            );
            if stored[index_in_shard].hash != new_chunk.hash {
                buffer.chunks.push((index_in_shard, new_chunk));
                buffer.save(CheckpointKey::Chunk(chunk_number), applied, encoded);
            }
        }
        *is_done = *visited_chunks == stored.len() && to_copy.is_empty();
        if buffer.changes.is_empty() || (buffer.bytes < config.write_bytes && !*is_done) {
            return CheckpointStep::Continue;
        }
        let WriteBuffer {
            changes,
            chunks,
            messages,
            ..
        } = std::mem::take(buffer);
        shard_state.write_in_flight = Some(PendingWrite::Chunks { chunks, messages });
        CheckpointStep::Write(changes)
    }
}

impl WriteBuffer {
    /// Buffers a part of the checkpoint. `covered_offset` is the offset of the last record that the part
    /// includes.
    fn save(&mut self, key: CheckpointKey, covered_offset: Offset, bytes: Bytes) {
        self.bytes += bytes.len();
        self.changes.push(CheckpointChange::Save {
            key,
            covered_offset,
            bytes,
        });
    }
}

/// Converts one of the round's final steps (deletes, pages, the hub part) to a checkpoint step. A
/// write is recorded as in flight.
fn start_final_step(next_step: FinalStep, shard_state: &mut ShardState) -> CheckpointStep {
    let (pending_write, changes) = match next_step {
        FinalStep::Wait => return CheckpointStep::Idle,
        FinalStep::Continue => return CheckpointStep::Continue,
        FinalStep::Delete { messages, pages } => {
            let message_keys = messages
                .iter()
                .map(|message_ref| CheckpointKey::Message(*message_ref));
            let keys = message_keys.chain(pages.iter().map(|page| CheckpointKey::Requests(*page)));
            let changes = keys.map(|key| CheckpointChange::Delete { key }).collect();
            (PendingWrite::Deletes { messages, pages }, changes)
        }
        FinalStep::Pages(covered_offset, pages) => {
            let lengths = pages.iter().map(|(page, requests)| (*page, requests.len()));
            let changes = pages.iter().map(|(page, requests)| {
                let key = CheckpointKey::Requests(*page);
                CheckpointChange::Save {
                    key,
                    covered_offset,
                    bytes: encode_requests(requests),
                }
            });
            (PendingWrite::Pages(lengths.collect()), changes.collect())
        }
        FinalStep::DeleteHistory(ids) => {
            let changes = ids
                .iter()
                .map(|id| CheckpointChange::Delete {
                    key: CheckpointKey::History(*id),
                })
                .collect();
            (PendingWrite::HistoryDeletes(ids), changes)
        }
        FinalStep::History(covered_offset, pages) => {
            let changes = pages.iter().map(|page| CheckpointChange::Save {
                key: CheckpointKey::History(page.id),
                covered_offset,
                bytes: page.encode(),
            });
            (
                PendingWrite::History(pages.iter().map(|page| page.id).collect()),
                changes.collect(),
            )
        }
        FinalStep::Hub(covered_offset, hub) => {
            let key = CheckpointKey::Hub;
            let bytes = hub.encode(covered_offset);
            (
                PendingWrite::Hub(covered_offset),
                vec![CheckpointChange::Save {
                    key,
                    covered_offset,
                    bytes,
                }],
            )
        }
    };
    shard_state.write_in_flight = Some(pending_write);
    CheckpointStep::Write(changes)
}
