//! The unfinished steps of this boot's handoffs. A *handoff* moves a session between gateways: the new
//! gateway appends an `Attached` record, and the previous owner responds with a `Released` record.

use std::collections::BTreeMap;

use crate::hub::{ResumeRequest, SessionKey};
use crate::log::Offset;
use crate::session::Session;
use crate::wire::ConnectionId;

/// A shard's pending attachments, releases and ownership changes.
#[derive(Debug, Default)]
pub struct PendingHandoffs {
    /// The sessions whose `Attached` record is in flight.
    attachments: BTreeMap<ConnectionId, PendingAttachment>,
    /// Sessions with an ownership change that this boot has yet to act on.
    changed_sessions: Vec<SessionKey>,
    /// Sessions for the next `Released` record, each with the offset of the `Attached` record that the
    /// release responds to.
    queued_releases: Vec<(SessionKey, Offset)>,
    /// The sessions whose release is queued or in flight, each with the offset of the attachment that the
    /// release responds to.
    unresolved_releases: BTreeMap<SessionKey, Offset>,
}

/// The state of an `Attached` record in flight. A session has at most one.
#[derive(Debug)]
pub struct PendingAttachment {
    /// The newest resume that waits for the record. `None` if this boot already held the session and attached
    /// the socket at once. Only the socket's requests and acks then wait for the record.
    pub waiting_resume: Option<ResumeRequest>,
    /// True if another socket has resumed the session on this gateway since the record was proposed.
    pub has_newer_socket: bool,
}

impl PendingHandoffs {
    /// Returns true if this boot has an `Attached` record in flight for the session.
    pub fn is_attaching(&self, session: &Session) -> bool {
        self.attachments.contains_key(&session.identity.connection_id)
    }

    /// Notes that a session has a new socket, which needs an `Attached` record. If such a record is already
    /// in flight, replaces its state and returns the previous state. Otherwise returns `None`, and the caller
    /// must propose the record.
    pub fn add_socket(
        &mut self,
        id: ConnectionId,
        waiting_resume: Option<ResumeRequest>,
    ) -> Option<PendingAttachment> {
        let has_newer_socket = self.attachments.contains_key(&id);
        self.attachments.insert(id, PendingAttachment { waiting_resume, has_newer_socket })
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

    /// Removes and returns the sessions that `mark_changed` has queued.
    pub fn take_changed(&mut self) -> Vec<SessionKey> {
        std::mem::take(&mut self.changed_sessions)
    }

    /// Queues a session's release in response to the attachment at `attach_offset`, unless that release is
    /// already queued or in flight. For a session that has moved to another boot, call this only once none of
    /// its records is in flight here.
    pub fn queue_release(&mut self, key: SessionKey, attach_offset: Offset) {
        if self.unresolved_releases.insert(key, attach_offset) != Some(attach_offset) {
            self.queued_releases.push((key, attach_offset));
        }
    }

    pub fn take_queued_releases(&mut self) -> Vec<(SessionKey, Offset)> {
        std::mem::take(&mut self.queued_releases)
    }

    /// Forgets the session's unresolved release, if it responds to the attachment at `attach_offset`. Call it
    /// when the release's record has been read back.
    pub fn resolve_release(&mut self, key: SessionKey, attach_offset: Offset) {
        if self.unresolved_releases.get(&key) == Some(&attach_offset) {
            self.unresolved_releases.remove(&key);
        }
    }

    /// Forgets the session's unresolved release, if any.
    pub fn on_session_removed(&mut self, key: SessionKey) {
        self.unresolved_releases.remove(&key);
    }
}
