//! The state of checkpoint rounds that all shards of a hub share.
//!
//! A *round* writes one checkpoint: the shards *visit* each of their chunks to store its changes, and the hub
//! part is written last. See [`checkpointer`](super::checkpointer) for the algorithm. The *hub part* of a
//! checkpoint is the state that belongs to no session. A *message copy* is a message stored in the checkpoint
//! so that the log can be trimmed. A *request page* stores application requests or message ids that are
//! remembered for deduplication. A *step* is the checkpoint work that a shard does between two turns.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use super::inventory::Inventory;
use crate::hub::features::dedup::pages::RequestPages;
use crate::hub::features::history::pages::Page;
use crate::hub::{CheckpointConfig, HubState, StoragePressure};
use crate::log::{
    CHUNKS, HubCheckpoint, MessageRef, Offset, RememberedRequest, RequestKind, RequestPage, Time,
};
use crate::session::SharedMessage;

/// The maximum number of message copies examined in one step, and so deleted in one write.
const STEP_COPIES_MAX: usize = 4096;
/// The maximum number of request pages or history pages deleted in one write.
const DELETE_PAGES_MAX: usize = 4096;
/// The approximate size of a request in a page, in bytes.
const REQUEST_BYTES: usize = 36;
/// The limit on `idle_delay_ms` and `retry_ms` under *storage pressure*, that is, while the store is short of
/// space. In milliseconds.
const PRESSURE_DELAY_MS: u64 = 1000;
/// In a shared log, rounds are `shared_pause_ms` apart, so that the other gateways can read records before
/// they are trimmed. While storage is full, that pause is divided by this number. No publishes are stored
/// then, so the other gateways need less time to read the log.
const FULL_PAUSE_DIVISOR: u64 = 3;

/// Schedules a hub's checkpoint rounds and tracks their progress.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    config: CheckpointConfig,
    /// The total stored size of all chunks, in bytes.
    chunk_bytes: u64,
    /// The list of the checkpoint's stored parts. Its entries for chunks are not kept up to date, because
    /// each shard tracks its own chunks.
    stored: Inventory,
    /// The offset of the hub part of the last completed round. Until a new leader completes a round, this is
    /// its term: the offset from which it leads.
    applied: Option<Offset>,
    /// The number of rounds started.
    number: u64,
    round: Option<Round>,
    /// Shards with a write in flight.
    writing_shards: BTreeSet<usize>,
    shard_count: usize,
    /// The time at which the last round completed, or else the time of the first step.
    idle_since: Option<Time>,
    /// In a shared log, the start of the pause that precedes the next round (`shared_pause_ms`).
    paused_at: Option<Time>,
    /// The time of the last failure, until a round completes.
    failed_at: Option<Time>,
    /// The number of rounds completed.
    completed: u64,
    pressure: StoragePressure,
    /// True from a restore until the first round completes. The log may then still contain records that the
    /// restored checkpoint includes, and that a round would allow to be trimmed.
    has_old_log: bool,
    /// True once this boot leads a shared log.
    is_leader: bool,
}

/// A round in progress.
#[derive(Debug, Default)]
struct Round {
    /// The hub-wide state of the shard that had the lowest applied offset when it joined the round. `None`
    /// before any shard has joined, and once the write of the hub part has started.
    hub: Option<HubSnapshot>,
    /// For each visited chunk, the shard's applied offset at the visit and the hash of the chunk's bytes.
    visits: Vec<Option<(Offset, u64)>>,
    /// The messages that sessions still need from the part of the log that this round allows to be trimmed.
    /// Each must have a copy.
    needed_messages: BTreeSet<MessageRef>,
    /// Shards that have visited all their chunks. Their last write may still be in flight.
    done_shards: BTreeSet<usize>,
    /// The round goes through the stored message copies in order, and deletes those that are no longer
    /// needed. This is the last copy that it has examined.
    examined_up_to: Option<MessageRef>,
    /// For each `RequestKind`, the number of the first request page that this round's hub part needs.
    first_needed_pages: [u64; 3],
    /// The ids of the history pages that this round's hub part lists.
    history_pages: BTreeSet<u64>,
}

/// A snapshot of the hub-wide state at an offset.
#[derive(Debug)]
struct HubSnapshot {
    applied: Offset,
    state: HubCheckpoint,
    /// The requests and message ids remembered for deduplication, in the order of `RequestKind::ALL`.
    pages: [RequestPages; 3],
    /// The history pages that the round has yet to write, or to skip because they are already stored.
    history_pages: Vec<Arc<Page>>,
}

/// The next step of a round, once all sessions are stored.
pub(super) enum FinalStep {
    /// There is nothing to do yet.
    Wait,
    /// Call `next_final_step` again.
    Continue,
    /// Delete these message copies and request pages.
    Delete {
        messages: Vec<MessageRef>,
        pages: Vec<RequestPage>,
    },
    /// Write these request pages, as of this offset.
    Pages(Offset, Vec<(RequestPage, Arc<Vec<RememberedRequest>>)>),
    /// Delete the history pages with these ids.
    DeleteHistory(Vec<u64>),
    /// Write these history pages, as of this offset.
    History(Offset, Vec<Arc<Page>>),
    /// Write the hub part, as of this offset.
    Hub(Offset, Box<HubCheckpoint>),
}

impl Round {
    /// Returns the next write or deletion of history pages, or `None` if none is left. A write holds about
    /// `write_bytes`. Pages that neither this round's hub part nor the stored one lists are deleted first, to
    /// make space.
    fn next_history_step(&mut self, stored: &Inventory, write_bytes: usize) -> Option<FinalStep> {
        let hub = self.hub.as_mut()?;
        let is_unused = |id: &u64| {
            !self.history_pages.contains(id) && !stored.listed_history_pages.contains(id)
        };
        let unused: Vec<u64> = stored
            .history_pages
            .keys()
            .copied()
            .filter(is_unused)
            .take(DELETE_PAGES_MAX)
            .collect();
        if !unused.is_empty() {
            return Some(FinalStep::DeleteHistory(unused));
        }
        let mut pages = Vec::new();
        let mut bytes = 0;
        while (pages.is_empty() || bytes < write_bytes)
            && let Some(page) = hub.history_pages.pop()
        {
            if stored.history_pages.get(&page.id) != Some(&true) {
                bytes += page.bytes;
                pages.push(page);
            }
        }
        (!pages.is_empty()).then_some(FinalStep::History(hub.applied, pages))
    }
}

impl Rounds {
    pub fn new(
        shards: usize,
        config: CheckpointConfig,
        applied: Option<Offset>,
        stored: Inventory,
    ) -> Self {
        Self {
            config,
            chunk_bytes: stored.chunks.iter().map(|chunk| chunk.bytes).sum(),
            stored,
            applied,
            shard_count: shards,
            has_old_log: applied.is_some(),
            ..Self::default()
        }
    }

    /// Returns the offset of the hub part of the last completed round, or this leader's term if it has not
    /// completed a round yet.
    pub fn applied(&self) -> Option<Offset> {
        self.applied
    }

    pub fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Returns the number of the current round, or else of the last one.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the number of rounds that have completed.
    pub fn completed(&self) -> u64 {
        self.completed
    }

    /// Sets the storage pressure, and returns true if it changed.
    pub fn set_pressure(&mut self, pressure: StoragePressure) -> bool {
        std::mem::replace(&mut self.pressure, pressure) != pressure
    }

    /// Sets `idle_since` on the first step, so that the delay before the first round has a starting point.
    pub fn record_step(&mut self, now: Time) {
        self.idle_since.get_or_insert(now);
    }

    /// Records that this boot leads a shared log from offset `term`. Earlier leaders may still trim
    /// everything before that offset, so this leader's checkpoints must not need those records. `term` is
    /// therefore treated as the offset of the last completed round, which makes the first round copy the
    /// older messages that sessions need. Also starts the pause before the first round. Later calls do
    /// nothing.
    pub fn become_leader(&mut self, now: Time, term: Offset) {
        if !std::mem::replace(&mut self.is_leader, true) {
            self.applied = Some(term);
            self.pause(now);
        }
    }

    /// Starts the pause before the next round, if the log is shared.
    fn pause(&mut self, now: Time) {
        self.paused_at = self.is_leader.then_some(now);
    }

    /// Returns the earliest time at which the next round may start, given the retry delay after a failure and
    /// the pause between rounds in a shared log. Returns `None` if neither applies.
    fn earliest_start(&self) -> Option<Time> {
        let divisor = if self.pressure == StoragePressure::Full {
            FULL_PAUSE_DIVISOR
        } else {
            1
        };
        let retry_at = self
            .failed_at
            .map(|time| time.plus_ms(self.delay_ms(self.config.retry_ms)));
        retry_at.max(
            self.paused_at
                .map(|time| time.plus_ms(self.config.shared_pause_ms / divisor)),
        )
    }

    /// Shortens a delay under storage pressure.
    fn delay_ms(&self, normal_ms: u64) -> u64 {
        if self.pressure == StoragePressure::Normal {
            normal_ms
        } else {
            normal_ms.min(PRESSURE_DELAY_MS)
        }
    }

    pub fn start(&mut self) {
        self.number += 1;
        self.round = Some(Round {
            visits: vec![None; usize::from(CHUNKS)],
            ..Round::default()
        });
    }

    /// Snapshots the hub-wide state of a shard that joins the round, if its applied offset is the lowest so
    /// far.
    pub fn snapshot_hub_state(&mut self, state: &HubState) {
        let (Some(round), Some(applied)) = (&mut self.round, state.applied()) else {
            return;
        };
        if round
            .hub
            .as_ref()
            .is_none_or(|lowest| applied < lowest.applied)
        {
            let pages = state.pages();
            let history_pages = state.history().pages();
            round.history_pages = history_pages.iter().map(|page| page.id).collect();
            round.hub = Some(HubSnapshot {
                applied,
                state: state.to_checkpoint(),
                pages,
                history_pages,
            });
        }
    }

    /// Records a chunk's visit in round `number`. `visit` is the shard's applied offset and the chunk's hash.
    /// `needed_messages` are those that the chunk's sessions need from the part of the log that will be
    /// trimmed. Returns the ones that the caller must copy: they have no copy, and no earlier visit of this
    /// round has returned them.
    pub fn record_visit(
        &mut self,
        number: u64,
        chunk: usize,
        visit: (Offset, u64),
        mut needed_messages: Vec<Arc<SharedMessage>>,
    ) -> Vec<Arc<SharedMessage>> {
        // Ignore a visit that belongs to a round that has failed since.
        let Some(round) = self.round.as_mut().filter(|_| number == self.number) else {
            return Vec::new();
        };
        round.visits[chunk] = Some(visit);
        needed_messages.retain(|message| {
            let has_copy = *self
                .stored
                .messages
                .entry(message.message_ref())
                .or_insert(false);
            round.needed_messages.insert(message.message_ref()) && !has_copy
        });
        needed_messages
    }

    /// Records a shard's progress. `is_done` means that it has visited all its chunks in round `number`, and
    /// `is_writing` that it has started a write.
    pub fn record_progress(&mut self, number: u64, shard: usize, is_done: bool, is_writing: bool) {
        if is_writing {
            self.writing_shards.insert(shard);
        }
        if let Some(round) = self
            .round
            .as_mut()
            .filter(|_| is_done && number == self.number)
        {
            round.done_shards.insert(shard);
        }
    }

    /// Returns the next step for a shard that has stored its sessions. That is `Wait` until all shards have
    /// done so, and while any write is in flight. A write of pages holds about `write_bytes`. If the step is
    /// a write, the shard is marked as writing.
    pub fn next_final_step(&mut self, shard: usize, write_bytes: usize) -> FinalStep {
        let Some(round) = &mut self.round else {
            return FinalStep::Wait;
        };
        if !self.writing_shards.is_empty() || round.done_shards.len() < self.shard_count {
            return FinalStep::Wait;
        }
        let Some(hub) = &round.hub else {
            return FinalStep::Wait;
        };
        let next_copy = round
            .examined_up_to
            .map_or(Bound::Unbounded, Bound::Excluded);
        let copies = self
            .stored
            .messages
            .range((next_copy, Bound::Unbounded))
            .take(STEP_COPIES_MAX);
        let mut messages: Vec<MessageRef> = copies.map(|(message_ref, _)| *message_ref).collect();
        if let Some(last) = messages.last() {
            round.examined_up_to = Some(*last);
            messages.retain(|message_ref| !round.needed_messages.contains(message_ref));
            if messages.is_empty() {
                return FinalStep::Continue;
            }
            self.writing_shards.insert(shard);
            return FinalStep::Delete {
                messages,
                pages: Vec::new(),
            };
        }
        let first_needed = self.stored.first_needed_pages;
        let obsolete = self
            .stored
            .pages
            .keys()
            .filter(|page| page.number < first_needed[page.kind as usize]);
        let pages: Vec<RequestPage> = obsolete.take(DELETE_PAGES_MAX).copied().collect();
        if !pages.is_empty() {
            self.writing_shards.insert(shard);
            return FinalStep::Delete {
                messages: Vec::new(),
                pages,
            };
        }
        let mut bytes = 0;
        let mut pages_to_write = Vec::new();
        for (kind, pages) in RequestKind::ALL.into_iter().zip(&hub.pages) {
            for number in pages.numbers().pages() {
                let page = RequestPage { kind, number };
                let Some(requests) = pages.page(number) else {
                    continue;
                };
                let is_stored = self.stored.pages.get(&page) == Some(&Some(requests.len()));
                if !is_stored && bytes < write_bytes {
                    bytes += requests.len() * REQUEST_BYTES;
                    pages_to_write.push((page, Arc::clone(requests)));
                }
            }
        }
        if !pages_to_write.is_empty() {
            self.writing_shards.insert(shard);
            return FinalStep::Pages(hub.applied, pages_to_write);
        }
        if let Some(step) = round.next_history_step(&self.stored, write_bytes) {
            self.writing_shards.insert(shard);
            return step;
        }
        // Even a write that fails may replace the stored hub part. So from now on, the history pages that the
        // new hub part lists must not be deleted.
        self.stored
            .listed_history_pages
            .extend(&round.history_pages);
        let Some(HubSnapshot {
            applied,
            mut state,
            pages,
            ..
        }) = round.hub.take()
        else {
            return FinalStep::Wait;
        };
        self.writing_shards.insert(shard);
        round.first_needed_pages = pages.map(|pages| pages.numbers().pages().start);
        (state.chunk_offsets, state.chunk_hashes) = round
            .visits
            .iter()
            .map(|visit| visit.unwrap_or((applied, 0)))
            .unzip();
        if !self.is_leader {
            state.chunk_hashes.clear();
        }
        FinalStep::Hub(applied, Box::new(state))
    }

    /// Records that a shard's write is no longer in flight, whether it succeeded or failed.
    pub fn on_write_done(&mut self, shard: usize) {
        self.writing_shards.remove(&shard);
    }

    /// Abandons the round after a write has failed or has an unknown outcome.
    pub fn fail(&mut self, now: Time) {
        self.round = None;
        self.failed_at = Some(now);
    }

    /// Records that a stored chunk has changed its size.
    pub fn update_chunk_bytes(&mut self, from_bytes: u64, to_bytes: u64) {
        self.chunk_bytes = self.chunk_bytes - from_bytes + to_bytes;
    }

    /// Records the result of writing message copies. If `is_stored` is false, they may or may not be stored.
    pub fn on_copies_written(&mut self, messages: Vec<MessageRef>, is_stored: bool) {
        self.stored.messages.extend(
            messages
                .into_iter()
                .map(|message_ref| (message_ref, is_stored)),
        );
    }

    /// Records the result of deleting message copies and pages. After a failure, they may or may not still be
    /// stored.
    pub fn on_deleted(
        &mut self,
        messages: Vec<MessageRef>,
        pages: Vec<RequestPage>,
        is_deleted: bool,
    ) {
        if !is_deleted {
            self.on_copies_written(messages, false);
            return self
                .stored
                .pages
                .extend(pages.into_iter().map(|page| (page, None)));
        }
        for message_ref in messages {
            self.stored.messages.remove(&message_ref);
        }
        for page in pages {
            self.stored.pages.remove(&page);
        }
    }

    /// Records the result of writing request pages. Each page is paired with the number of requests in it.
    /// `is_stored` is true if the write succeeded.
    pub fn on_pages_written(&mut self, pages: Vec<(RequestPage, usize)>, is_stored: bool) {
        self.stored.pages.extend(
            pages
                .into_iter()
                .map(|(page, len)| (page, is_stored.then_some(len))),
        );
    }

    /// Records the result of writing history pages. If `is_stored` is false, they may or may not be stored.
    pub fn on_history_written(&mut self, ids: Vec<u64>, is_stored: bool) {
        self.stored
            .history_pages
            .extend(ids.into_iter().map(|id| (id, is_stored)));
    }

    /// Records the result of deleting history pages. After a failure, they may or may not still be stored.
    pub fn on_history_deleted(&mut self, ids: Vec<u64>, is_deleted: bool) {
        if !is_deleted {
            return self.on_history_written(ids, false);
        }
        ids.iter()
            .for_each(|id| _ = self.stored.history_pages.remove(id));
    }

    /// Completes the round after its hub part, as of offset `applied`, is stored. Returns the offset before
    /// which the log may be trimmed. That is one past the offset of the previous round's hub part, so
    /// trimming lags one round behind. In a new leader's first round, its term takes the place of the
    /// previous hub part's offset. Returns `None` after the first round of a single gateway's log.
    pub fn complete(&mut self, now: Time, applied: Offset) -> Option<Offset> {
        if let Some(round) = self.round.take() {
            self.stored.first_needed_pages = round.first_needed_pages;
            self.stored.listed_history_pages = round.history_pages;
        }
        self.completed += 1;
        self.failed_at = None;
        self.idle_since = Some(now);
        self.pause(now);
        self.has_old_log = false;
        self.applied.replace(applied).map(|last| Offset(last.0 + 1))
    }

    /// Returns true if a round should start. A round is due in these cases, but never before
    /// `earliest_start`:
    ///
    /// * The last round has failed.
    /// * The log has grown enough since the last round started (see `CheckpointConfig`).
    /// * `is_worth_a_round` holds, and `idle_delay_ms` has passed since the last round completed.
    ///
    /// `applied_bytes` is the total size of the records that the shard has applied. `round_start_bytes` holds
    /// the shard's `applied_bytes` at the start of the last round, and at the start of the last completed
    /// round before that one.
    pub fn is_due(&self, now: Time, applied_bytes: u64, round_start_bytes: [u64; 2]) -> bool {
        if self.earliest_start().is_some_and(|earliest| now < earliest) {
            return false;
        }
        let [last_start_bytes, _] = round_start_bytes;
        let idle_delay_ms = self.idle_delay_ms(applied_bytes, last_start_bytes);
        let is_delay_over = self
            .idle_since
            .is_some_and(|since| now >= since.plus_ms(idle_delay_ms));
        let proportional_threshold = self
            .chunk_bytes
            .saturating_mul(self.config.log_bytes_per_state_byte);
        let has_grown = applied_bytes - last_start_bytes
            >= self
                .config
                .log_bytes_min
                .max(proportional_threshold)
                .min(self.config.log_bytes_max / 4);
        self.failed_at.is_some()
            || has_grown
            || (is_delay_over && self.is_worth_a_round(applied_bytes, round_start_bytes))
    }

    /// Returns the time at which the next round is due even without new records, or `None` if none is needed.
    /// The arguments are as for `is_due`.
    pub fn next_due_time(&self, applied_bytes: u64, round_start_bytes: [u64; 2]) -> Option<Time> {
        if self.failed_at.is_some() {
            return self.earliest_start();
        }
        let since = self
            .idle_since
            .filter(|_| self.is_worth_a_round(applied_bytes, round_start_bytes))?;
        let due_at = since.plus_ms(self.idle_delay_ms(applied_bytes, round_start_bytes[0]));
        Some(
            self.earliest_start()
                .map_or(due_at, |earliest| earliest.max(due_at)),
        )
    }

    /// Returns the delay before a round that is due only because `is_worth_a_round` holds. `last_start_bytes`
    /// is the shard's `applied_bytes` at the start of the last round. If the two are equal, no record has
    /// arrived since, and the delay is zero. Another round then rewrites few chunks, and allows the rest of
    /// the log to be trimmed, as trimming lags one round behind.
    fn idle_delay_ms(&self, applied_bytes: u64, last_start_bytes: u64) -> u64 {
        let is_idle = last_start_bytes > 0 && applied_bytes == last_start_bytes;
        if is_idle {
            0
        } else {
            self.delay_ms(self.config.idle_delay_ms)
        }
    }

    /// Returns true if a round is worth running for the records that it allows to be trimmed, even though the
    /// log has grown little. The arguments are as for `is_due`. Any of these suffices:
    ///
    /// * No round has completed since the restore, so the log may still have records that the restored
    ///   checkpoint includes.
    /// * Storage is full, and some record is untrimmed.
    /// * The untrimmed records are larger than both `idle_log_bytes_min` and all stored chunks together.
    /// * The untrimmed records are larger than a quarter of `log_bytes_max`.
    fn is_worth_a_round(&self, applied_bytes: u64, [_, previous_start_bytes]: [u64; 2]) -> bool {
        let untrimmed_bytes = applied_bytes - previous_start_bytes;
        self.has_old_log
            || (self.pressure == StoragePressure::Full && untrimmed_bytes > 0)
            || untrimmed_bytes
                > self
                    .config
                    .idle_log_bytes_min
                    .max(self.chunk_bytes)
                    .min(self.config.log_bytes_max / 4)
    }
}
