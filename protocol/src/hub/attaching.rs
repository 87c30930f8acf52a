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

use super::owner::Purpose;
use super::{OpenError, Resuming, SessionKey, Shard};
use crate::log::{Body, Record, Time};
use crate::wire::{ConnectionId, Subprotocol};

/// The state of an `Attached` record in flight. A session has at most one.
#[derive(Debug)]
pub(super) struct Attaching {
    /// The newest socket, unless it is already being served.
    waiting: Option<Resuming>,
    /// True if another socket has arrived since the record was proposed.
    has_newer: bool,
}

impl Shard {
    /// Starts a resume for a session that, in the applied state, this boot does not hold. The socket waits
    /// for the `Attached` record.
    pub(super) fn attach_here(&mut self, now: Time, resuming: Resuming) {
        self.propose_attached(now, resuming.connection_id.clone(), resuming.subprotocol, Some(resuming));
    }

    /// Proposes an `Attached` record to confirm the new socket of a session that this boot already holds.
    pub(super) fn confirm_hold(&mut self, now: Time, key: SessionKey) {
        let identity = &self.sessions[key].identity;
        self.propose_attached(now, identity.connection_id.clone(), identity.subprotocol, None);
    }

    fn propose_attached(
        &mut self,
        now: Time,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
        waiting: Option<Resuming>,
    ) {
        match self.attaching.entry(connection_id.clone()) {
            Entry::Occupied(mut entry) => {
                if let Some(older) = entry.insert(Attaching { waiting, has_newer: true }).waiting {
                    self.refuse(older.open, OpenError::Unavailable);
                }
            }
            Entry::Vacant(entry) => {
                entry.insert(Attaching { waiting, has_newer: false });
                let body = Body::Attached { connection_id: connection_id.clone(), subprotocol };
                self.propose(now, body, None, Purpose::Attach(connection_id));
            }
        }
    }

    /// Continues a resume after its `Attached` record was applied, was ignored, or definitely failed to
    /// append.
    pub(super) fn attaching_settled(
        &mut self,
        now: Time,
        connection_id: &ConnectionId,
        outcome: Result<(), OpenError>,
    ) {
        let Some(Attaching { waiting, has_newer }) = self.attaching.remove(connection_id) else { return };
        let key = self.held_here(connection_id);
        if key.is_none()
            && let Some(&lost) = self.by_connection_id.get(connection_id)
        {
            self.give_up_socket(lost);
        }
        match (waiting, outcome) {
            // The record may name a different subprotocol than the newer socket uses.
            (Some(waiting), Ok(()) | Err(OpenError::Refused)) if has_newer => self.resume(now, waiting),
            (Some(waiting), Ok(())) => drop(self.serve_resume(now, waiting)),
            (Some(waiting), Err(error)) => self.refuse(waiting.open, error),
            (None, _) => {
                if let Some(key) = key.filter(|_| has_newer) {
                    self.confirm_hold(now, key);
                }
            }
        }
        self.moving.changed.extend(key);
    }

    /// Returns true if the session is held here or has a socket here, and the log has yet to confirm that
    /// socket as the newest.
    pub(super) fn is_unconfirmed(&self, key: SessionKey) -> bool {
        self.sessions.get(key).is_some_and(|session| {
            self.attaching.contains_key(&session.identity.connection_id)
                && (session.hold.is_held_by(self.proposer.boot()) || session.outbox.lock().is_attached())
        })
    }

    /// Closes an unconfirmed socket when the session's new holder executes a request, because the requests
    /// that wait here may be older.
    pub(super) fn cut_if_overtaken(&mut self, record: &Record, key: SessionKey) {
        let (session, author) = (&self.sessions[key], record.key.boot.boot);
        if author != self.proposer.boot()
            && self.attaching.contains_key(&session.identity.connection_id)
            && session.hold.is_all_of(author)
            && !matches!(record.body, Body::Attached { .. })
        {
            self.give_up_socket(key);
        }
    }

    /// Discards the batch's acks while another gateway holds the session. That gateway sends them, and an
    /// unconfirmed socket must not receive them again.
    pub(super) fn discard_answers_given_elsewhere(&mut self, key: SessionKey) {
        let session = &mut self.sessions[key];
        if !session.hold.is_held_by(self.proposer.boot()) {
            while let Some(settled) = session.requests.settle_next(&session.window) {
                session.outbox.lock().settle_requests(1, settled.bytes);
            }
        }
    }

    fn give_up_socket(&mut self, key: SessionKey) {
        self.sessions[key].outbox.lock().let_go_of_socket();
        self.drop_waiting(key);
        self.moving.changed.push(key);
    }

    /// Returns the session's key if this boot holds it.
    pub(super) fn held_here(&self, connection_id: &ConnectionId) -> Option<SessionKey> {
        let key = *self.by_connection_id.get(connection_id)?;
        self.sessions[key].hold.is_held_by(self.proposer.boot()).then_some(key)
    }

    /// Returns true if the session can be resumed by a socket with this subprotocol.
    pub(super) fn can_be_attached(&self, key: SessionKey, subprotocol: Subprotocol) -> bool {
        let own = self.sessions[key].identity.subprotocol;
        own.is_reliable() && own == subprotocol
    }
}
