//! A client's socket, which checks the received frames against the model.

use std::task::Waker;

use oncewire_protocol::hub::Attachment;
use oncewire_protocol::log::Time;
use oncewire_protocol::wire::{AckId, ErrorName, SequenceId, Subprotocol};

use super::model::Model;
use super::world::MESSAGE_ID_ACK_IDS_FROM;
use crate::frames::ClientFrame;

/// A socket and the requests and frames that have passed through it.
pub struct Socket {
    pub name: String,
    pub subprotocol: Subprotocol,
    pub attachment: Attachment,
    pub is_first: bool,
    pub is_closed: bool,
    pub last_id: SequenceId,
    /// Deliveries that a client without sequence ids has read.
    pub deliveries_read: usize,
    pub requested: Vec<AckId>,
    pub acked: Vec<AckId>,
    /// The payload of the last ping that it has read and not answered.
    pub ping: Option<Vec<u8>>,
}

impl Socket {
    /// Returns true if this is the session's newest socket.
    pub fn is_current(&self) -> bool {
        self.attachment
            .outbox
            .lock()
            .is_current(self.attachment.session.attach_id)
    }

    /// Checks that reading is not paused. Call it once all frames are read and all requests are resolved.
    pub fn check_reading(&self) {
        let attach_id = self.attachment.session.attach_id;
        let mut outbox = self.attachment.outbox.lock();
        // After a resume, replies may pile up behind messages that wait for the first sequence ack.
        let is_waiting = outbox.withheld_until().is_some() && outbox.pending_requests() == 0;
        let may_read = outbox.may_read(attach_id, Waker::noop()) || is_waiting;
        assert!(
            may_read || self.is_closed,
            "{} requests still count as pending",
            outbox.pending_requests()
        );
    }

    /// Checks a frame that the client received.
    pub fn on_frame(&mut self, frame: ClientFrame, model: &Model, latest: Time) {
        let name = &self.name;
        match frame {
            ClientFrame::Message { id, text } => {
                assert_eq!(
                    id.is_some(),
                    self.subprotocol.is_reliable(),
                    "only reliable sessions have sequence ids"
                );
                // Frames for a session that has just ended can't be checked, because the model has removed
                // it.
                let Some(session) = model.sessions.get(name) else {
                    return;
                };
                let Some(id) = id else {
                    let next = session
                        .deliveries
                        .get(self.deliveries_read)
                        .map(|delivery| &delivery.text);
                    assert_eq!(next, Some(&text), "{name} gets everything in order");
                    self.deliveries_read += 1;
                    return;
                };
                assert!(
                    id > self.last_id && id < 1 << 53,
                    "{id} after {}",
                    self.last_id
                );
                let named = session.deliveries.iter().find(|delivery| delivery.id == id);
                assert_eq!(
                    named.map(|delivery| &delivery.text),
                    Some(&text),
                    "{id} has the wrong message"
                );
                let skipped = session.unacknowledged().find(|delivery| {
                    (self.last_id + 1..id).contains(&delivery.id)
                        && delivery.expires_at.is_none_or(|at| at > latest)
                });
                assert_eq!(skipped, None, "{name} skipped a message before {id}");
                self.last_id = id;
            }
            ClientFrame::Ack { ack_id, error } => {
                self.acked.push(ack_id);
                let is_reused = matches!(
                    error,
                    Some(ErrorName::Duplicate | ErrorName::PayloadMismatch)
                );
                let says_executed =
                    error.is_none() || (is_reused && ack_id < MESSAGE_ID_ACK_IDS_FROM);
                assert!(
                    !says_executed || model.has_executed(name, ack_id),
                    "{name}: {ack_id} is not in the log"
                );
            }
            ClientFrame::Other => {}
        }
    }
}
