//! Lets a pong acknowledge the frames of group state. Azure's SDK never does, so they would fill its outbox.

use std::task::Waker;

use super::replies::ReplyContent;
use super::{AttachId, Outbox};
use crate::wire::SequenceId;

/// A ping follows each frame whose sequence id is a multiple of this, and each that is not small.
const FRAMES_PER_PING: u64 = 16;
/// The most content of a small frame, in bytes.
const SMALL_FRAME_BYTES: usize = 4096;

impl Outbox {
    /// Follows the delivery of a frame of group state with `bytes` of content. Returns the writer to wake, if any.
    pub fn on_states_delivered(&mut self, bytes: usize) -> Option<Waker> {
        let id = self.sequence_ids().last;
        let is_due = id.is_multiple_of(FRAMES_PER_PING) || bytes > SMALL_FRAME_BYTES;
        // The pings of a slow reader must leave room for its acks.
        let has_room =
            self.socket.replies.bytes() < self.request_limits.reply_bytes_max as usize / 2;
        if !is_due || !has_room || self.is_extended || !self.subprotocol.is_reliable() {
            return None;
        }
        let place = self.socket.replies.place_last(self.delivery_count);
        self.insert_reply(place, ReplyContent::StatePing(id))
    }

    /// Handles the pong to a ping that followed the frame `through`. It acknowledges no other message, which the client
    /// may have received without processing it.
    pub fn on_state_pong(&mut self, attach_id: AttachId, through: SequenceId) {
        let states = self
            .unacknowledged()
            .take_while(|(id, message)| *id <= through && message.message().is_group_states());
        if let Some((id, _)) = states.last()
            && self.check_sequence_ack(attach_id, id)
        {
            self.sequence_ack(attach_id, id);
        }
    }
}
