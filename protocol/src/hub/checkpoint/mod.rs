//! Converts a shard's state to checkpoints and restores it from them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::state::HubState;
use super::{Shard, ShardId};
use crate::log::{CHUNKS, ChunkCheckpoint, Disconnected, HubCheckpoint, Offset};
use crate::session::{Session, SharedMessage};

/// The offset that each restored chunk's checkpoint covers. Replay must not apply records up to that offset
/// to the chunk's sessions again.
#[derive(Debug)]
pub struct Coverage {
    /// The covered offset per chunk, or `None` if the chunk has no completed checkpoint.
    chunks: Vec<Option<Offset>>,
    max_offset: Option<Offset>,
}

impl Coverage {
    /// Returns a value in which no chunk covers any offset.
    pub fn empty() -> Self {
        Self { chunks: vec![None; usize::from(CHUNKS)], max_offset: None }
    }

    /// Records that a checkpoint of `chunk` covers the log up to `covered_offset`. The highest offset wins.
    pub fn record(&mut self, chunk: u16, covered_offset: Offset) {
        if let Some(current) = self.chunks.get_mut(usize::from(chunk)) {
            *current = (*current).max(Some(covered_offset));
            self.max_offset = self.max_offset.max(*current);
        }
    }

    /// Returns true if the chunk's checkpoint includes the record at `offset`.
    pub fn contains(&self, chunk: u16, offset: Offset) -> bool {
        let covered_offset = self.chunks.get(usize::from(chunk)).copied().flatten();
        covered_offset >= Some(offset)
    }

    /// Returns true if no chunk's checkpoint reaches `offset`.
    pub fn ends_before(&self, offset: Offset) -> bool {
        self.max_offset < Some(offset)
    }

    /// Returns the highest offset that any chunk covers.
    pub fn max_offset(&self) -> Option<Offset> {
        self.max_offset
    }
}

impl Shard {
    /// Returns the state on which all gateways sharing a log must agree at a given offset, limited to the
    /// sessions of shard `shard_id`. Unacknowledged messages are left out, because the holder drops them earlier
    /// than other gateways do. Returns `None` while parts of the shard are at different offsets.
    pub fn comparable_state(&self, shard_id: ShardId) -> Option<(HubCheckpoint, Vec<ChunkCheckpoint>)> {
        let chunks: BTreeSet<u16> =
            self.by_chunk.keys().copied().chain(self.notifications.chunks()).collect();
        let chunks = chunks.into_iter().filter(|chunk| shard_id.owns_chunk(*chunk)).map(|chunk| {
            let mut chunk = self.chunk_to_checkpoint(chunk);
            chunk.sessions.iter_mut().for_each(|session| session.unacknowledged.clear());
            chunk
        });
        self.is_at_single_offset().then(|| (self.state.to_checkpoint(), chunks.collect()))
    }

    /// Builds a chunk's checkpoint. Sessions are sorted by connection id, so equal state encodes to equal
    /// bytes.
    pub(super) fn chunk_to_checkpoint(&self, chunk: u16) -> ChunkCheckpoint {
        let mut sessions: Vec<_> = self.sessions_of(chunk).map(Session::to_checkpoint).collect();
        if self.state.is_shared() {
            // Other gateways restore this checkpoint too, and must not see an end that is not yet in the log.
            sessions.iter_mut().for_each(|session| session.end_reason = None);
        }
        sessions.sort_unstable_by(|a, b| a.identity.connection_id.cmp(&b.identity.connection_id));
        ChunkCheckpoint {
            sessions,
            pending_notifications: self.notifications.in_chunk(chunk).cloned().collect(),
        }
    }

    /// Visits the unacknowledged messages of a chunk's reliable sessions, up to offset `up_to`. A shared
    /// message is visited once per session.
    pub(super) fn for_each_message(
        &self,
        chunk: u16,
        up_to: Option<Offset>,
        mut visit: impl FnMut(&Arc<SharedMessage>),
    ) {
        for session in self.sessions_of(chunk).filter(|session| session.identity.subprotocol.is_reliable()) {
            let outbox = session.outbox.lock();
            let messages = outbox.unacknowledged().map(|(_, message)| message);
            messages.take_while(|message| Some(message.message_ref().offset) <= up_to).for_each(&mut visit);
        }
    }

    fn sessions_of(&self, chunk: u16) -> impl Iterator<Item = &Session> {
        self.by_chunk.get(&chunk).into_iter().flatten().filter_map(|key| self.sessions.get(*key))
    }

    /// Installs the hub-wide state and the chunks' covered offsets from a checkpoint.
    pub(super) fn restore(&mut self, state: HubState, coverage: Coverage) {
        self.proposer.advance_time(state.time());
        self.state = state;
        self.coverage = Some(coverage);
    }

    /// Restores a pending `disconnected` notification.
    pub(super) fn restore_notification(&mut self, disconnected: Disconnected) {
        self.notifications.insert(disconnected, None);
    }

    /// Returns true if this boot is responsible for checkpoints and the shard can be checkpointed now.
    pub(super) fn can_checkpoint(&self) -> bool {
        self.is_live && self.is_at_single_offset() && (self.is_leader() || !self.state.is_shared())
    }

    /// Returns the term under which this boot stores checkpoints: the offset at which it became leader, or 0
    /// in a single gateway's log.
    pub fn term(&self) -> Offset {
        self.handoff.leader_since.unwrap_or(Offset(0))
    }

    fn is_at_single_offset(&self) -> bool {
        self.coverage.is_none() && self.scheduler.bulk.is_none()
    }
}
