//! A shard's state as checkpoints hold it, and back.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::state::HubState;
use super::{Shard, ShardId};
use crate::log::{CHUNKS, ChunkCheckpoint, Disconnected, HubCheckpoint, Offset};
use crate::session::{Session, SharedMessage};

/// Up to where each chunk was restored. A record up to there is in its sessions already.
#[derive(Debug)]
pub struct Covered {
    /// None for a chunk of which no checkpoint was ever finished.
    chunks: Vec<Option<Offset>>,
    last: Option<Offset>,
}

impl Covered {
    /// Nothing is covered yet.
    pub fn nothing() -> Self {
        Self { chunks: vec![None; usize::from(CHUNKS)], last: None }
    }

    /// Takes note of a checkpoint of a chunk; the later one counts.
    pub fn note(&mut self, chunk: u16, covers: Offset) {
        if let Some(known) = self.chunks.get_mut(usize::from(chunk)) {
            *known = (*known).max(Some(covers));
            self.last = self.last.max(*known);
        }
    }

    /// Whether a chunk was restored with the effects of this offset.
    pub fn has(&self, chunk: u16, offset: Offset) -> bool {
        let covers = self.chunks.get(usize::from(chunk)).copied().flatten();
        covers >= Some(offset)
    }

    /// Whether all chunks were restored to less than this offset.
    pub fn is_behind(&self, offset: Offset) -> bool {
        self.last < Some(offset)
    }

    /// The last offset that some chunk covers.
    pub fn last(&self) -> Option<Offset> {
        self.last
    }
}

impl Shard {
    /// What every fold of a shared log must have alike at one offset, for the sessions of the shard `of`: everything but the
    /// messages that wait, which a holder lets go of before the others do. None while its parts stand at different offsets.
    pub fn to_compare(&self, of: ShardId) -> Option<(HubCheckpoint, Vec<ChunkCheckpoint>)> {
        let chunks: BTreeSet<u16> = self.by_chunk.keys().copied().chain(self.untold.chunks()).collect();
        let chunks = chunks.into_iter().filter(|chunk| of.owns_chunk(*chunk)).map(|chunk| {
            let mut chunk = self.chunk_to_checkpoint(chunk);
            chunk.sessions.iter_mut().for_each(|session| session.unacknowledged.clear());
            chunk
        });
        self.is_at_one_offset().then(|| (self.state.to_checkpoint(), chunks.collect()))
    }

    /// The sessions of a chunk in the order of their connection ids. Equal sessions give equal bytes.
    pub(super) fn chunk_to_checkpoint(&self, chunk: u16) -> ChunkCheckpoint {
        let mut sessions: Vec<_> = self.sessions_of(chunk).map(Session::to_checkpoint).collect();
        if self.state.is_shared() {
            // An end that is decided here is not one yet for others, and they restore this too.
            sessions.iter_mut().for_each(|session| session.ending = None);
        }
        sessions.sort_unstable_by(|a, b| a.identity.connection_id.cmp(&b.identity.connection_id));
        ChunkCheckpoint { sessions, untold: self.untold.of_chunk(chunk).cloned().collect() }
    }

    /// Visits the messages up to an offset that sessions of a chunk keep, each as often as a session keeps it.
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

    /// Goes on where a checkpoint was made: from a hub's part and the offset that it covers.
    pub(super) fn restore(&mut self, state: HubState, covered: Covered) {
        self.proposer.observe(state.time());
        self.state = state;
        self.covered = Some(covered);
    }

    /// Takes in one of which the application is still to be told.
    pub(super) fn insert_untold(&mut self, disconnected: Disconnected) {
        self.untold.insert(disconnected, None);
    }

    /// Whether checkpoints can be made of it now, and are this boot's to make.
    pub(super) fn makes_checkpoints(&self) -> bool {
        self.is_live && self.is_at_one_offset() && (self.leads() || !self.state.is_shared())
    }

    /// The term that this boot's checkpoints are stored under: where it came to lead. Offset 0 in a log of one gateway.
    pub fn term(&self) -> Offset {
        self.moving.leads_since.unwrap_or(Offset(0))
    }

    fn is_at_one_offset(&self) -> bool {
        self.covered.is_none() && self.folding.effect.is_none()
    }
}
