//! The unfinished steps of this boot's handoffs. A handoff moves a session between gateways: the new
//! gateway appends an `Attached` record, and the previous owner responds with a `HandedOff` record. A renewal
//! waits here for its `Attached` record too, also on a single gateway.

use std::collections::BTreeMap;

use super::session::Session;
use crate::hub::base::ids::SessionKey;
use crate::hub::input::ResumeRequest;
use crate::log::Offset;
use crate::wire::ConnectionId;

/// A hub's pending attachments, handoffs and ownership changes.
#[derive(Debug, Default)]
pub struct PendingHandoffs {
    /// The sessions whose `Attached` record is in flight.
    attachments: BTreeMap<ConnectionId, PendingAttachment>,
    /// Sessions with an ownership change that this boot has yet to act on.
    changed_sessions: Vec<SessionKey>,
    /// Sessions for the next `HandedOff` record, each with the `attach_offset` from `queue_handoff`.
    queued_handoffs: Vec<(SessionKey, Offset)>,
    /// The sessions whose handoff is queued or in flight, each with the `attach_offset` from `queue_handoff`.
    unresolved_handoffs: BTreeMap<SessionKey, Offset>,
}

/// The state of an `Attached` record in flight. A session has at most one.
#[derive(Debug)]
pub struct PendingAttachment {
    /// The newest resume, if its socket is not attached yet because it waits for the record. `None` if this
    /// boot already held the session and attached the socket at once. That socket gets messages, but its
    /// requests and sequence acks wait for the record.
    pub waiting_resume: Option<ResumeRequest>,
    /// True if another socket has resumed the session on this gateway since the record was proposed.
    pub has_newer_socket: bool,
}

impl PendingHandoffs {
    /// Returns true if this boot has an `Attached` record in flight for the session.
    pub fn is_attaching(&self, session: &Session) -> bool {
        self.attachments
            .contains_key(&session.identity.connection_id)
    }

    /// Returns true if a socket of the session waits here for an `Attached` record.
    pub fn has_waiting_resume(&self, id: &ConnectionId) -> bool {
        let attachment = self.attachments.get(id);
        attachment.is_some_and(|attachment| attachment.waiting_resume.is_some())
    }

    /// Notes that a session has a new socket, which needs an `Attached` record. `waiting_resume` is `None` if
    /// the socket is attached already. If the session has such a record in flight, replaces the session's
    /// `PendingAttachment` and returns the old one. Otherwise returns `None`, and the caller must propose the
    /// record.
    pub fn add_socket(
        &mut self,
        id: ConnectionId,
        waiting_resume: Option<ResumeRequest>,
    ) -> Option<PendingAttachment> {
        let has_newer_socket = self.attachments.contains_key(&id);
        self.attachments.insert(
            id,
            PendingAttachment {
                waiting_resume,
                has_newer_socket,
            },
        )
    }

    /// Removes and returns the state of the session's `Attached` record. Call it when that record is
    /// resolved.
    pub fn take_attachment(&mut self, id: &ConnectionId) -> Option<PendingAttachment> {
        self.attachments.remove(id)
    }

    /// Queues a session for `handoff::process_ownership_changes`.
    pub fn mark_changed(&mut self, key: SessionKey) {
        self.changed_sessions.push(key);
    }

    /// Returns true if `mark_changed` has queued a session.
    #[inline]
    pub fn has_changed(&self) -> bool {
        !self.changed_sessions.is_empty()
    }

    /// Removes and returns the sessions that `mark_changed` has queued.
    pub fn take_changed(&mut self) -> Vec<SessionKey> {
        std::mem::take(&mut self.changed_sessions)
    }

    /// Queues a session for the next `HandedOff` record. `attach_offset` is the offset of the record that
    /// attached the session's newest socket. Does nothing if a handoff with that offset is already queued or
    /// in flight. A handoff has one of two purposes:
    ///
    /// * The session has moved to another boot, which the handoff makes the owner. Call this only once this
    ///   boot has no record in flight for the session.
    /// * The session is still held here, and the handoff tells the other gateways that its socket is lost.
    pub fn queue_handoff(&mut self, key: SessionKey, attach_offset: Offset) {
        if self.unresolved_handoffs.insert(key, attach_offset) != Some(attach_offset) {
            self.queued_handoffs.push((key, attach_offset));
        }
    }

    pub fn take_queued_handoffs(&mut self) -> Vec<(SessionKey, Offset)> {
        std::mem::take(&mut self.queued_handoffs)
    }

    /// Forgets the session's unresolved handoff, if it was queued with this `attach_offset`. Call it when the
    /// handoff's record has been read back.
    pub fn resolve_handoff(&mut self, key: SessionKey, attach_offset: Offset) {
        if self.unresolved_handoffs.get(&key) == Some(&attach_offset) {
            self.unresolved_handoffs.remove(&key);
        }
    }

    /// Forgets the session's unresolved handoff, if any.
    pub fn on_session_removed(&mut self, key: SessionKey) {
        self.unresolved_handoffs.remove(&key);
    }
}
