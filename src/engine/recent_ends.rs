//! An in-memory history of the sessions that ended most recently on this gateway, for operators.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use oncewire_protocol::hub::SessionEnded;
use oncewire_protocol::log::Time;
use oncewire_protocol::wire::{ConnectionId, HubName};
use parking_lot::Mutex;

use super::clock::wall_clock;
use crate::telemetry::{Reason as _, SessionEnd, shortened};

/// The number of entries kept per reason, so that common reasons do not push out rare ones.
const ENDS_PER_REASON_MAX: usize = 100;
/// User ids, which have no length limit of their own, are truncated to this many bytes for display.
pub const USER_BYTES_SHOWN_MAX: usize = 256;

/// A session that has ended.
#[derive(Debug, Clone)]
pub struct RecentEnd {
    /// The wall clock time at which the session ended.
    pub at: Time,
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
pub(super) struct RecentEnds(Arc<Mutex<BTreeMap<usize, VecDeque<RecentEnd>>>>);

impl RecentEnds {
    pub(super) fn add(&self, hub: &HubName, ended: &SessionEnded, reason: SessionEnd) {
        let user = ended.user_id.as_ref().map(|user| shortened(user.as_str(), USER_BYTES_SHOWN_MAX));
        let (hub, connection_id) = (hub.clone(), ended.connection_id.clone());
        let end = RecentEnd { at: wall_clock(), hub, connection_id, user, reason };
        let mut by_reason = self.0.lock();
        let ends = by_reason.entry(reason.place()).or_default();
        ends.truncate(ENDS_PER_REASON_MAX - 1);
        ends.push_front(end);
    }

    pub(super) fn all(&self) -> Vec<RecentEnd> {
        self.0.lock().values().flatten().cloned().collect()
    }
}
