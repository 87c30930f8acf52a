//! Saves a hub's state so that its log can be trimmed, and restores it.
//!
//! [`checkpointer`] explains the algorithm. This file converts a hub's state to checkpoint form.

mod changes;
pub mod checkpointer;
pub mod config;
pub mod definitions;
pub mod inventory;
pub mod restore;
mod round;
mod schedule;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::machine::Hub;
use super::state::session::Session;
use crate::log::{ChunkCheckpoint, HubCheckpoint, MessageRef, Offset};
use crate::session::SharedMessage;

impl Hub {
    /// Returns the state on which all gateways sharing a log must agree at a given offset, for tests to
    /// compare. It has the hub part and the chunks. Returns `None` unless `is_at_single_offset` holds, for
    /// example while a record is partly applied.
    ///
    /// Unacknowledged messages and notices, unconfirmed requests and the sessions' counts for the delivery audit are left
    /// out, because the holder learns of acks and pongs before the other gateways do.
    pub fn comparable_state(&self) -> Option<(HubCheckpoint, Vec<ChunkCheckpoint>)> {
        let mut chunks: BTreeSet<u16> = self.sessions.by_chunk().keys().copied().collect();
        self.features.add_chunks(&mut chunks);
        let chunks = chunks.into_iter().map(|chunk| {
            let mut chunk = self.chunk_to_checkpoint(chunk);
            chunk.ended_counts = None;
            for session in &mut chunk.sessions {
                session.unacknowledged.clear();
                session.latest.clear();
                session.removals.clear();
                session.additions.clear();
                session.unconfirmed.clear();
                session.receipts_confirmed = None;
                session.counts = Default::default();
                session.has_revision.clear();
            }
            chunk
        });
        self.is_at_single_offset()
            .then(|| (self.state.to_comparable(), chunks.collect()))
    }

    /// Builds a chunk's checkpoint. Sessions are sorted by connection id, so equal state encodes to equal
    /// bytes.
    fn chunk_to_checkpoint(&self, chunk: u16) -> ChunkCheckpoint {
        let to_checkpoint =
            |session: &Session| session.to_checkpoint(self.sessions.owed_to(session));
        let mut sessions: Vec<_> = self.sessions_of(chunk).map(to_checkpoint).collect();
        if self.state.is_shared() {
            // Other gateways restore this checkpoint too, and must not see a session as ending before the log
            // has its `Ended` record.
            for session in &mut sessions {
                session.end_reason = None;
            }
        }
        sessions.sort_unstable_by(|a, b| a.identity.connection_id.cmp(&b.identity.connection_id));
        let mut checkpoint = ChunkCheckpoint {
            sessions,
            ..ChunkCheckpoint::default()
        };
        self.features.save_chunk(chunk, &mut checkpoint);
        checkpoint
    }

    /// Returns the messages up to offset `up_to` that a chunk's checkpoint refers to: those that its reliable
    /// sessions have not acknowledged, and their stored responses to invocations. Joined messages are included
    /// whatever their offset, because the log does not have them.
    ///
    /// A message that several sessions need may appear once for each. But the members of a group usually have equal
    /// runs, so a run of several messages is returned only the first time. `seen_runs` remembers those runs across calls,
    /// by their `first` and `followers`.
    fn needed_messages(
        &self,
        chunk: u16,
        up_to: Option<Offset>,
        seen_runs: &mut BTreeSet<(MessageRef, u8)>,
    ) -> Vec<Arc<SharedMessage>> {
        let is_old = |message: &&Arc<SharedMessage>| {
            let place = message.message_ref();
            Some(place.offset) <= up_to || place.is_joined()
        };
        let mut needed = Vec::new();
        for session in self
            .sessions_of(chunk)
            .filter(|session| session.identity.subprotocol.is_reliable())
        {
            let outbox = session.outbox.lock();
            // A rewind puts old messages behind newer ones, so the whole outbox must be searched.
            for (run, messages) in outbox.unacknowledged_runs() {
                if run.followers == 0 || seen_runs.insert((run.first, run.followers)) {
                    needed.extend(messages.iter().take_while(is_old).cloned());
                }
            }
            needed.extend(session.features.messages().take_while(is_old).cloned());
        }
        needed
    }

    fn sessions_of(&self, chunk: u16) -> impl Iterator<Item = &Session> {
        self.sessions
            .by_chunk()
            .get(&chunk)
            .into_iter()
            .flatten()
            .filter_map(|key| self.sessions.get(*key))
    }

    /// Returns true if this boot is responsible for checkpoints and the hub can be checkpointed now.
    fn can_checkpoint(&self) -> bool {
        self.role.leads(&self.state) && self.is_at_single_offset()
    }

    /// Returns the offset at which this boot became the leader, or 0 if the log is not shared or this boot is
    /// not its leader.
    pub fn term(&self) -> Offset {
        self.role.term()
    }

    /// Returns true if the hub's whole state reflects the same offset. That is not so in these cases:
    ///
    /// * After a restore, some chunks were saved at an offset that the fold has not reached again yet.
    /// * A bulk record is partly applied, or a replay has left a burst open.
    /// * History buffers still hold messages that must be pruned before the next record.
    fn is_at_single_offset(&self) -> bool {
        !self.sessions.is_catching_up()
            && self.scheduler.bulk.is_none()
            && self.effects.burst.is_none()
            && !self.state.needs_pruning()
    }
}
