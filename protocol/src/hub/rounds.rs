//! The state of checkpoint rounds that all shards of a hub share.
//!
//! See [`checkpointer`](super::checkpointer) for the algorithm. The *hub part* of a checkpoint is the state
//! that belongs to no session. A *message copy* is a message stored in the checkpoint so that the log can be
//! trimmed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use super::request_pages::RequestPages;
use super::stored::Stored;
use super::{CheckpointBounds, Shard, StoragePressure};
use crate::log::{
    CHUNKS, ExecutedRequest, HubCheckpoint, MessageRef, Offset, RequestKind, RequestPage, Time,
};
use crate::session::SharedMessage;

/// The maximum number of message copies examined in one step, and so deleted in one write.
const LOOK_COPIES: usize = 4096;
/// The maximum number of request pages deleted in one write.
const DELETE_PAGES: usize = 4096;
/// The approximate size of a request in a page, in bytes.
const REQUEST_BYTES: usize = 36;
/// The longest delay between rounds under storage pressure, in milliseconds.
const PRESSURE_DELAY_MS: u64 = 1000;
/// Divides the pause of a shared log while storage is full. No publishes arrive then, so readers catch up
/// sooner.
const FULL_PAUSE_DIVISOR: u64 = 3;

/// Schedules a hub's checkpoint rounds and tracks their progress.
#[derive(Debug)]
pub(super) struct Rounds {
    bounds: CheckpointBounds,
    /// The total stored size of all chunks, in bytes.
    chunk_bytes: u64,
    /// The message copies. The value is true if the copy is known to be stored.
    messages: BTreeMap<MessageRef, bool>,
    /// The number of requests in each stored page, or `None` if unknown.
    pages: BTreeMap<RequestPage, Option<usize>>,
    /// The offset of the hub part of the last completed round.
    applied: Option<Offset>,
    /// For each request kind, the first page that the stored hub part needs.
    pages_from: [u64; 2],
    /// The number of rounds started.
    number: u64,
    round: Option<Round>,
    /// Shards with a write in flight.
    writing: BTreeSet<usize>,
    shards: usize,
    /// The time at which the last round completed, or else the time of the first step.
    rests_since: Option<Time>,
    /// The start of the current pause of a shared log.
    paused_at: Option<Time>,
    /// The time of the last failure, until a round completes.
    failed_at: Option<Time>,
    completed: u64,
    pressure: StoragePressure,
    /// True if the log may still contain records that an earlier boot checkpointed.
    has_old_log: bool,
    /// True once this boot leads a shared log.
    leads: bool,
}

#[derive(Debug)]
struct Round {
    /// The hub-wide state of the shard with the lowest applied offset at the start of the round.
    hub: Option<HubAt>,
    /// For each visited chunk, the offset of the visit and the hash of the chunk's bytes.
    visited: Vec<Option<(Offset, u64)>>,
    /// The messages, up to the previous round's offset, that sessions still need.
    kept: BTreeSet<MessageRef>,
    /// Shards whose sessions are all stored.
    done: BTreeSet<usize>,
    /// Message copies up to this one have been either kept or deleted.
    looked_up_to: Option<MessageRef>,
    /// For each request kind, the first page that this round's hub part needs.
    pages_from: [u64; 2],
}

/// A snapshot of the hub-wide state at an offset.
#[derive(Debug)]
struct HubAt {
    applied: Offset,
    state: HubCheckpoint,
    pages: [RequestPages; 2],
}

/// The next step of a round, once all sessions are stored.
pub(super) enum Next {
    /// There is nothing to do yet.
    Wait,
    /// Call `next` again.
    More,
    Delete {
        messages: Vec<MessageRef>,
        pages: Vec<RequestPage>,
    },
    Pages(Vec<(RequestPage, Offset, Arc<Vec<ExecutedRequest>>)>),
    Hub(Offset, Box<HubCheckpoint>),
}

const KINDS: [RequestKind; 2] = [RequestKind::Plain, RequestKind::Repeatable];

impl Rounds {
    pub fn new(shards: usize, bounds: CheckpointBounds, applied: Option<Offset>, stored: Stored) -> Self {
        Self {
            bounds,
            chunk_bytes: stored.chunks.iter().map(|chunk| chunk.bytes).sum(),
            messages: stored.messages,
            pages: stored.pages,
            applied,
            pages_from: stored.pages_from,
            number: 0,
            round: None,
            writing: BTreeSet::new(),
            shards,
            rests_since: None,
            paused_at: None,
            failed_at: None,
            completed: 0,
            pressure: StoragePressure::Normal,
            has_old_log: applied.is_some(),
            leads: false,
        }
    }

    /// Returns the offset of the hub part of the last completed round.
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

    /// Returns true if the pressure changed.
    pub fn set_pressure(&mut self, pressure: StoragePressure) -> bool {
        std::mem::replace(&mut self.pressure, pressure) != pressure
    }

    pub fn has_been_stepped(&mut self, now: Time) {
        self.rests_since.get_or_insert(now);
    }

    /// Records that this boot leads a shared log from offset `term`. Earlier leaders may still trim
    /// everything before that offset.
    pub fn lead(&mut self, now: Time, term: Offset) {
        if !std::mem::replace(&mut self.leads, true) {
            self.applied = Some(term);
            self.pause(now);
        }
    }

    fn pause(&mut self, now: Time) {
        self.paused_at = self.leads.then_some(now);
    }

    /// Returns the earliest start of the next round, after a failure or in the pause of a shared log.
    fn not_before(&self) -> Option<Time> {
        let divisor = if self.pressure == StoragePressure::Full { FULL_PAUSE_DIVISOR } else { 1 };
        let retry = self.failed_at.map(|at| at.plus_ms(self.delay_ms(self.bounds.retry_ms)));
        retry.max(self.paused_at.map(|at| at.plus_ms(self.bounds.shared_pause_ms / divisor)))
    }

    fn delay_ms(&self, normal_ms: u64) -> u64 {
        if self.pressure == StoragePressure::Normal { normal_ms } else { normal_ms.min(PRESSURE_DELAY_MS) }
    }

    pub fn begin(&mut self) {
        self.number += 1;
        self.round = Some(Round {
            hub: None,
            visited: vec![None; usize::from(CHUNKS)],
            kept: BTreeSet::new(),
            done: BTreeSet::new(),
            looked_up_to: None,
            pages_from: [0; 2],
        });
    }

    /// Snapshots the hub-wide state of a shard that joins the round, if its applied offset is the lowest so
    /// far.
    pub fn take_state(&mut self, shard: &Shard) {
        let (Some(round), Some(applied)) = (&mut self.round, shard.applied()) else { return };
        if round.hub.as_ref().is_none_or(|lowest| applied < lowest.applied) {
            let pages = KINDS.map(|kind| shard.state.requests().pages(kind).clone());
            round.hub = Some(HubAt { applied, state: shard.state.to_checkpoint(), pages });
        }
    }

    /// Records a chunk's visit in round `number`. `at` is the offset of the visit and the chunk's hash. Adds
    /// the messages in `kept` that have no stored copy to `to_copy`.
    pub fn visited(
        &mut self,
        number: u64,
        chunk: usize,
        at: (Offset, u64),
        kept: Vec<Arc<SharedMessage>>,
        to_copy: &mut VecDeque<Arc<SharedMessage>>,
    ) {
        // Ignore a visit that belongs to a round that has failed since.
        let Some(round) = self.round.as_mut().filter(|_| number == self.number) else { return };
        round.visited[chunk] = Some(at);
        for message in kept {
            let name = message.name();
            let has_copy = self.messages.get(&name) == Some(&true);
            if round.kept.insert(name) && !has_copy {
                self.messages.insert(name, false);
                to_copy.push_back(message);
            }
        }
    }

    /// Records a shard's progress. `is_done` means that it has visited all its chunks, and `writes` that it
    /// has started a write.
    pub fn visited_by(&mut self, number: u64, shard: usize, is_done: bool, writes: bool) {
        if writes {
            self.writing.insert(shard);
        }
        if let Some(round) = self.round.as_mut().filter(|_| is_done && number == self.number) {
            round.done.insert(shard);
        }
    }

    /// Returns the next step for a shard that has stored its sessions. If the step is a write, the shard is
    /// marked as writing.
    pub fn next(&mut self, shard: usize, write_bytes: usize) -> Next {
        let Some(round) = &mut self.round else { return Next::Wait };
        if !self.writing.is_empty() || round.done.len() < self.shards {
            return Next::Wait;
        }
        let Some(hub) = &round.hub else { return Next::Wait };
        let behind = round.looked_up_to.map_or(Bound::Unbounded, Bound::Excluded);
        let copies = self.messages.range((behind, Bound::Unbounded)).take(LOOK_COPIES);
        let copies: Vec<MessageRef> = copies.map(|(name, _)| *name).collect();
        if let Some(last) = copies.last() {
            round.looked_up_to = Some(*last);
            let messages: Vec<_> = copies.into_iter().filter(|name| !round.kept.contains(name)).collect();
            if messages.is_empty() {
                return Next::More;
            }
            self.writing.insert(shard);
            return Next::Delete { messages, pages: Vec::new() };
        }
        let is_over = |page: &&RequestPage| page.number < self.pages_from[page.kind as usize];
        let pages: Vec<RequestPage> = self.pages.keys().filter(is_over).take(DELETE_PAGES).copied().collect();
        if !pages.is_empty() {
            self.writing.insert(shard);
            return Next::Delete { messages: Vec::new(), pages };
        }
        let mut bytes = 0;
        let mut new = Vec::new();
        for (kind, pages) in KINDS.into_iter().zip(&hub.pages) {
            for number in pages.numbers().pages() {
                let page = RequestPage { kind, number };
                let Some(requests) = pages.page(number) else { continue };
                let is_there = self.pages.get(&page) == Some(&Some(requests.len()));
                if !is_there && bytes < write_bytes {
                    bytes += requests.len() * REQUEST_BYTES;
                    new.push((page, hub.applied, Arc::clone(requests)));
                }
            }
        }
        self.writing.insert(shard);
        if !new.is_empty() {
            return Next::Pages(new);
        }
        let Some(HubAt { applied, mut state, pages }) = round.hub.take() else { return Next::Wait };
        round.pages_from = pages.map(|pages| pages.numbers().pages().start);
        (state.covers, state.hashes) =
            round.visited.iter().map(|visited| visited.unwrap_or((applied, 0))).unzip();
        if !self.leads {
            state.hashes.clear();
        }
        Next::Hub(applied, Box::new(state))
    }

    pub fn written_by(&mut self, shard: usize) {
        self.writing.remove(&shard);
    }

    /// Abandons the round after a write has failed or has an unknown outcome.
    pub fn fail(&mut self, now: Time) {
        self.round = None;
        self.failed_at = Some(now);
    }

    pub fn chunk_changed(&mut self, from_bytes: u64, to_bytes: u64) {
        self.chunk_bytes = self.chunk_bytes - from_bytes + to_bytes;
    }

    pub fn copied(&mut self, messages: Vec<MessageRef>, is_stored: bool) {
        self.messages.extend(messages.into_iter().map(|name| (name, is_stored)));
    }

    pub fn deleted(&mut self, messages: Vec<MessageRef>, pages: Vec<RequestPage>, is_stored: bool) {
        if !is_stored {
            self.copied(messages, false);
            return self.pages.extend(pages.into_iter().map(|page| (page, None)));
        }
        for name in messages {
            self.messages.remove(&name);
        }
        for page in pages {
            self.pages.remove(&page);
        }
    }

    pub fn pages_written(&mut self, pages: Vec<(RequestPage, usize)>, is_stored: bool) {
        self.pages.extend(pages.into_iter().map(|(page, len)| (page, is_stored.then_some(len))));
    }

    /// Completes the round after the hub part is stored. Returns the offset before which the log may be
    /// trimmed.
    pub fn done(&mut self, now: Time, applied: Offset) -> Option<Offset> {
        if let Some(round) = self.round.take() {
            self.pages_from = round.pages_from;
        }
        self.completed += 1;
        self.failed_at = None;
        self.rests_since = Some(now);
        self.pause(now);
        self.has_old_log = false;
        self.applied.replace(applied).map(|last| Offset(last.0 + 1))
    }

    /// Returns true if a round should start. `began_at_bytes` is the shard's `applied_bytes` at the start of
    /// the last round and of the round before it.
    pub fn is_due(&self, now: Time, applied_bytes: u64, began_at_bytes: [u64; 2]) -> bool {
        if self.not_before().is_some_and(|at| now < at) {
            return false;
        }
        let [last, _] = began_at_bytes;
        let rest_ms = self.rest_ms(applied_bytes, last);
        let has_rested = self.rests_since.is_some_and(|since| now >= since.plus_ms(rest_ms));
        let whole = self.chunk_bytes.saturating_mul(self.bounds.log_bytes_per_state_byte);
        let has_grown =
            applied_bytes - last >= self.bounds.log_bytes_min.max(whole).min(self.bounds.log_bytes_max / 4);
        self.failed_at.is_some()
            || has_grown
            || (has_rested && self.holds_much(applied_bytes, began_at_bytes))
    }

    /// Returns the time at which the next round is due even without new records, or `None` if none is needed.
    pub fn rests_until(&self, applied_bytes: u64, began_at_bytes: [u64; 2]) -> Option<Time> {
        if self.failed_at.is_some() {
            return self.not_before();
        }
        let since = self.rests_since.filter(|_| self.holds_much(applied_bytes, began_at_bytes))?;
        let at = since.plus_ms(self.rest_ms(applied_bytes, began_at_bytes[0]));
        Some(self.not_before().map_or(at, |not_before| not_before.max(at)))
    }

    /// Returns the delay between rounds when the log is too large. It is zero if no record has arrived since
    /// the last round started: another round is then cheap, and allows trimming everything before it.
    fn rest_ms(&self, applied_bytes: u64, last: u64) -> u64 {
        let is_at_rest = last > 0 && applied_bytes == last;
        if is_at_rest { 0 } else { self.delay_ms(self.bounds.rest_ms) }
    }

    /// Returns true if the log is larger than an idle hub's log should be.
    fn holds_much(&self, applied_bytes: u64, [_, before]: [u64; 2]) -> bool {
        let held = applied_bytes - before;
        self.has_old_log
            || (self.pressure == StoragePressure::Full && held > 0)
            || held > self.bounds.rest_log_bytes_min.max(self.chunk_bytes).min(self.bounds.log_bytes_max / 4)
    }
}
