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
pub struct Covered {
    /// The covered offset per chunk, or `None` if the chunk has no completed checkpoint.
    chunks: Vec<Option<Offset>>,
    last: Option<Offset>,
}

impl Covered {
    /// Returns a value in which no chunk covers any offset.
    pub fn nothing() -> Self {
        Self { chunks: vec![None; usize::from(CHUNKS)], last: None }
    }

    /// Records that a checkpoint of `chunk` covers the log up to `covers`. The highest offset wins.
    pub fn note(&mut self, chunk: u16, covers: Offset) {
        if let Some(known) = self.chunks.get_mut(usize::from(chunk)) {
            *known = (*known).max(Some(covers));
            self.last = self.last.max(*known);
        }
    }

    /// Returns true if the chunk's checkpoint includes the record at `offset`.
    pub fn has(&self, chunk: u16, offset: Offset) -> bool {
        let covers = self.chunks.get(usize::from(chunk)).copied().flatten();
        covers >= Some(offset)
    }

    /// Returns true if no chunk's checkpoint reaches `offset`.
    pub fn is_behind(&self, offset: Offset) -> bool {
        self.last < Some(offset)
    }

    /// Returns the highest offset that any chunk covers.
    pub fn last(&self) -> Option<Offset> {
        self.last
    }
}

impl Shard {
    /// Returns the state on which all gateways sharing a log must agree at a given offset, limited to the
    /// sessions of shard `of`. Unacknowledged messages are left out, because the holder drops them earlier
    /// than other gateways do. Returns `None` while parts of the shard are at different offsets.
    pub fn to_compare(&self, of: ShardId) -> Option<(HubCheckpoint, Vec<ChunkCheckpoint>)> {
        let chunks: BTreeSet<u16> = self.by_chunk.keys().copied().chain(self.untold.chunks()).collect();
        let chunks = chunks.into_iter().filter(|chunk| of.owns_chunk(*chunk)).map(|chunk| {
            let mut chunk = self.chunk_to_checkpoint(chunk);
            chunk.sessions.iter_mut().for_each(|session| session.unacknowledged.clear());
            chunk
        });
        self.is_at_one_offset().then(|| (self.state.to_checkpoint(), chunks.collect()))
    }

    /// Builds a chunk's checkpoint. Sessions are sorted by connection id, so equal state encodes to equal
    /// bytes.
    pub(super) fn chunk_to_checkpoint(&self, chunk: u16) -> ChunkCheckpoint {
        let mut sessions: Vec<_> = self.sessions_of(chunk).map(Session::to_checkpoint).collect();
        if self.state.is_shared() {
            // Other gateways restore this checkpoint too, and must not see an end that is not yet in the log.
            sessions.iter_mut().for_each(|session| session.ending = None);
        }
        sessions.sort_unstable_by(|a, b| a.identity.connection_id.cmp(&b.identity.connection_id));
        ChunkCheckpoint { sessions, untold: self.untold.of_chunk(chunk).cloned().collect() }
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
            let all = outbox.unacknowledged().map(|(_, message)| message);
            all.take_while(|message| Some(message.name().offset) <= up_to).for_each(&mut visit);
        }
    }

    fn sessions_of(&self, chunk: u16) -> impl Iterator<Item = &Session> {
        self.by_chunk.get(&chunk).into_iter().flatten().filter_map(|key| self.sessions.get(*key))
    }

    /// Installs the hub-wide state and the chunks' covered offsets from a checkpoint.
    pub(super) fn restore(&mut self, state: HubState, covered: Covered) {
        self.proposer.observe(state.time());
        self.state = state;
        self.covered = Some(covered);
    }

    /// Restores a pending `disconnected` notification.
    pub(super) fn insert_untold(&mut self, disconnected: Disconnected) {
        self.untold.insert(disconnected, None);
    }

    /// Returns true if this boot is responsible for checkpoints and the shard can be checkpointed now.
    pub(super) fn makes_checkpoints(&self) -> bool {
        self.is_live && self.is_at_one_offset() && (self.leads() || !self.state.is_shared())
    }

    /// Returns the term under which this boot stores checkpoints: the offset at which it became leader, or 0
    /// in a single gateway's log.
    pub fn term(&self) -> Offset {
        self.moving.leads_since.unwrap_or(Offset(0))
    }

    fn is_at_one_offset(&self) -> bool {
        self.covered.is_none() && self.folding.effect.is_none()
    }
}
