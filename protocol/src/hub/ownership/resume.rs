//! Session resume in a log that several gateways share. The order of `Attached` records determines which
//! socket is the newest (R6).
//!
//! ```text
//! held elsewhere   resume --Attached--> applied: the socket is served
//! held here        resume: the socket is served at once --Attached--> applied: its requests proceed
//! ```
//! A gateway may lag behind the log and not know that the client has connected elsewhere in the meantime. The
//! messages it sends are still correct, but requests from the other gateway's older socket could execute
//! after requests from the new one. Requests and acks therefore wait for an `Attached` record that was
//! proposed after their socket arrived.
//!
//! If another gateway's `Attached` is applied during that wait, the socket stays: its own record comes later
//! in the log and will close the other socket. This socket is closed only if that record fails, or if a
//! request of the other socket is executed first.

use std::collections::btree_map::Entry;

use super::lifecycle::Purpose;
use super::{OpenError, ResumeRequest, SessionKey, Shard};
use crate::log::{Body, Record, Time};
use crate::wire::{ConnectionId, Subprotocol};

/// The state of an `Attached` record in flight. A session has at most one.
#[derive(Debug)]
pub(super) struct PendingAttachment {
    /// The newest socket, unless it is already being served.
    waiting_resume: Option<ResumeRequest>,
    /// True if another socket has arrived since the record was proposed.
    has_newer_socket: bool,
}

impl Shard {
    /// Starts a resume for a session that, in the applied state, this boot does not hold. The socket waits
    /// for the `Attached` record.
    pub(super) fn begin_remote_resume(&mut self, now: Time, request: ResumeRequest) {
        self.propose_attached(now, request.connection_id.clone(), request.subprotocol, Some(request));
    }

    /// Proposes an `Attached` record to confirm the new socket of a session that this boot already holds.
    pub(super) fn confirm_attachment(&mut self, now: Time, key: SessionKey) {
        let identity = &self.sessions[key].identity;
        self.propose_attached(now, identity.connection_id.clone(), identity.subprotocol, None);
    }

    fn propose_attached(
        &mut self,
        now: Time,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
        waiting_resume: Option<ResumeRequest>,
    ) {
        match self.pending_attachments.entry(connection_id.clone()) {
            Entry::Occupied(mut entry) => {
                if let Some(older) =
                    entry.insert(PendingAttachment { waiting_resume, has_newer_socket: true }).waiting_resume
                {
                    self.refuse_open(older.open_id, OpenError::Unavailable);
                }
            }
            Entry::Vacant(entry) => {
                entry.insert(PendingAttachment { waiting_resume, has_newer_socket: false });
                let body = Body::Attached { connection_id: connection_id.clone(), subprotocol };
                self.propose(now, body, None, Purpose::Attach(connection_id));
            }
        }
    }

    /// Continues a resume after its `Attached` record was applied, was ignored, or definitely failed to
    /// append.
    pub(super) fn on_attachment_resolved(
        &mut self,
        now: Time,
        connection_id: &ConnectionId,
        outcome: Result<(), OpenError>,
    ) {
        let Some(PendingAttachment { waiting_resume, has_newer_socket }) =
            self.pending_attachments.remove(connection_id)
        else {
            return;
        };
        let key = self.locally_held_session(connection_id);
        if key.is_none()
            && let Some(&lost_key) = self.by_connection_id.get(connection_id)
        {
            self.drop_socket(lost_key);
        }
        match (waiting_resume, outcome) {
            // The record may name a different subprotocol than the newer socket uses.
            (Some(waiting_resume), Ok(()) | Err(OpenError::Refused)) if has_newer_socket => {
                self.resume(now, waiting_resume)
            }
            (Some(waiting_resume), Ok(())) => drop(self.try_resume(now, waiting_resume)),
            (Some(waiting_resume), Err(error)) => self.refuse_open(waiting_resume.open_id, error),
            (None, _) => {
                if let Some(key) = key.filter(|_| has_newer_socket) {
                    self.confirm_attachment(now, key);
                }
            }
        }
        self.handoff.changed_sessions.extend(key);
    }

    /// Returns true if the session is held here or has a socket here, and the log has yet to confirm that
    /// socket as the newest.
    pub(super) fn is_unconfirmed(&self, key: SessionKey) -> bool {
        self.sessions.get(key).is_some_and(|session| {
            self.pending_attachments.contains_key(&session.identity.connection_id)
                && (session.ownership.is_held_by(self.proposer.boot()) || session.outbox.lock().is_attached())
        })
    }

    /// Closes an unconfirmed socket when the session's new holder executes a request, because the requests
    /// that wait here may be older.
    pub(super) fn detach_if_superseded(&mut self, record: &Record, key: SessionKey) {
        let (session, author) = (&self.sessions[key], record.key.append.boot);
        if author != self.proposer.boot()
            && self.pending_attachments.contains_key(&session.identity.connection_id)
            && session.ownership.is_held_and_owned_by(author)
            && !matches!(record.body, Body::Attached { .. })
        {
            self.drop_socket(key);
        }
    }

    /// Discards the batch's acks while another gateway holds the session. That gateway sends them, and an
    /// unconfirmed socket must not receive them again.
    pub(super) fn discard_acks_sent_by_holder(&mut self, key: SessionKey) {
        let session = &mut self.sessions[key];
        if !session.ownership.is_held_by(self.proposer.boot()) {
            while let Some(resolved) = session.requests.resolve_next(&session.ack_window) {
                session.outbox.lock().resolve_requests(1, resolved.bytes);
            }
        }
    }

    fn drop_socket(&mut self, key: SessionKey) {
        self.sessions[key].outbox.lock().release_socket();
        self.drop_queued_requests(key);
        self.handoff.changed_sessions.push(key);
    }

    /// Returns the session's key if this boot holds it.
    pub(super) fn locally_held_session(&self, connection_id: &ConnectionId) -> Option<SessionKey> {
        let key = *self.by_connection_id.get(connection_id)?;
        self.sessions[key].ownership.is_held_by(self.proposer.boot()).then_some(key)
    }

    /// Returns true if the session can be resumed by a socket with this subprotocol.
    pub(super) fn can_attach(&self, key: SessionKey, subprotocol: Subprotocol) -> bool {
        let session_subprotocol = self.sessions[key].identity.subprotocol;
        session_subprotocol.is_reliable() && session_subprotocol == subprotocol
    }
}
