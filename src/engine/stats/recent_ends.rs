//! An in-memory history of the sessions that ended most recently on this gateway, for operators.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use oncewire_protocol::hub::SessionEnded;
use oncewire_protocol::log::Time;
use oncewire_protocol::wire::{ConnectionId, HubName};
use parking_lot::Mutex;

use super::clock::wall_clock;
use crate::telemetry::{LabelValue as _, SessionEnd, truncate_with_ellipsis};

/// The number of entries kept per reason, so that common reasons do not push out rare ones.
const ENDS_PER_REASON_MAX: usize = 100;
/// User ids, which have no length limit of their own, are truncated to this many bytes for display.
pub const USER_BYTES_SHOWN_MAX: usize = 256;

/// A session that has ended.
#[derive(Debug, Clone)]
pub struct EndedSession {
    /// The wall clock time at which the session ended.
    pub ended_at: Time,
    /// The session's hub.
    pub hub: HubName,
    /// The session's connection id.
    pub connection_id: ConnectionId,
    /// The session's user id, truncated to [`USER_BYTES_SHOWN_MAX`].
    pub user: Option<String>,
    /// The reason that the session ended.
    pub reason: SessionEnd,
}

/// Recently ended sessions, by reason. Clones share the history.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentSessionEnds(Arc<Mutex<BTreeMap<usize, VecDeque<EndedSession>>>>);

impl RecentSessionEnds {
    pub(super) fn add(&self, hub: &HubName, ended: &SessionEnded, reason: SessionEnd) {
        let user =
            ended.user_id.as_ref().map(|user| truncate_with_ellipsis(user.as_str(), USER_BYTES_SHOWN_MAX));
        let (hub, connection_id) = (hub.clone(), ended.connection_id.clone());
        let entry = EndedSession { ended_at: wall_clock(), hub, connection_id, user, reason };
        let mut by_reason = self.0.lock();
        let entries = by_reason.entry(reason.index()).or_default();
        entries.truncate(ENDS_PER_REASON_MAX - 1);
        entries.push_front(entry);
    }

    pub(super) fn snapshot(&self) -> Vec<EndedSession> {
        self.0.lock().values().flatten().cloned().collect()
    }
}
