//! The refused publishes that one session remembers.

use std::collections::VecDeque;

use crate::session::AttachId;
use crate::wire::{AckError, AckId, ErrorName};

/// The number of refusals that a session remembers, which is at least the number of requests that our clients have
/// outstanding. All gateways must keep the same ones, so changing this number needs a new record version.
pub const REFUSALS_MAX: usize = 512;

/// The refused publishes of one session. Each list has the oldest first.
#[derive(Debug, Default)]
pub struct Refusals {
    /// Those that a publish in the log has overtaken. Only this field is stored.
    overtaken: VecDeque<AckId>,
    /// The socket to which the following fields apply.
    socket: AttachId,
    /// Those that the socket has been told of.
    reported: VecDeque<AckId>,
    /// Those of them that no applied record has listed.
    unlogged: VecDeque<AckId>,
}

impl Refusals {
    pub fn restore(overtaken: &[AckId]) -> Option<Box<Self>> {
        if overtaken.is_empty() {
            return None;
        }
        Some(Box::new(Self {
            overtaken: overtaken.iter().copied().collect(),
            ..Self::default()
        }))
    }

    pub fn to_checkpoint(&self) -> Vec<AckId> {
        self.overtaken.iter().copied().collect()
    }

    pub fn memory_bytes(&self) -> usize {
        let count = self.overtaken.capacity() + self.reported.capacity() + self.unlogged.capacity();
        size_of::<Self>() + count * size_of::<AckId>()
    }

    /// Notes that a publish from `socket` has been refused for good.
    pub fn insert(&mut self, socket: AttachId, ack_id: AckId) {
        if socket != self.socket {
            self.socket = socket;
            self.reported.clear();
            self.unlogged.clear();
        }
        push(&mut self.reported, ack_id);
        push(&mut self.unlogged, ack_id);
    }

    /// Fails if a publish from `socket` has been overtaken, and the client may not know of its refusal.
    pub fn check(&self, socket: AttachId, ack_id: AckId) -> Result<(), AckError> {
        let is_reported = socket == self.socket && self.reported.contains(&ack_id);
        if is_reported || !self.overtaken.contains(&ack_id) {
            return Ok(());
        }
        let message = "This message was refused on an earlier socket, and later ones have been published since.";
        Err(AckError::new(ErrorName::Forbidden, message))
    }

    /// Returns the ack ids that the record of the next publish from `socket` must list.
    pub fn overtaken_by_next(&self, socket: AttachId) -> Box<[AckId]> {
        if socket != self.socket {
            return Box::default();
        }
        self.unlogged.iter().copied().collect()
    }

    /// Applies the list in a record.
    pub fn on_overtaken(&mut self, ack_ids: &[AckId]) {
        self.unlogged.retain(|ack_id| !ack_ids.contains(ack_id));
        for ack_id in ack_ids {
            push(&mut self.overtaken, *ack_id);
        }
    }
}

/// Appends an ack id that a list lacks, and keeps the newest `REFUSALS_MAX`.
fn push(list: &mut VecDeque<AckId>, ack_id: AckId) {
    if list.contains(&ack_id) {
        return;
    }
    if list.len() == REFUSALS_MAX {
        list.pop_front();
    }
    list.push_back(ack_id);
}
