//! The last sessions that ended on this gateway, kept in memory for an operator.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use oncewire_protocol::hub::SessionEnded;
use oncewire_protocol::log::Time;
use oncewire_protocol::wire::{ConnectionId, HubName};
use parking_lot::Mutex;

use super::clock::wall_clock;
use crate::telemetry::{Reason as _, SessionEnd, shortened};

/// Ends that are kept for each reason. So ordinary ends do not push out rare ones.
const ENDS_PER_REASON_MAX: usize = 100;
/// An operator is shown so many bytes of a user id, which has no limit of its own.
pub const USER_BYTES_SHOWN_MAX: usize = 256;

/// A session that has ended.
#[derive(Debug, Clone)]
pub struct RecentEnd {
    /// When, by the wall clock.
    pub at: Time,
    /// Its hub.
    pub hub: HubName,
    /// Its id.
    pub connection_id: ConnectionId,
    /// Its user, cut after [`USER_BYTES_SHOWN_MAX`].
    pub user: Option<String>,
    /// Why it ended.
    pub reason: SessionEnd,
}

/// Copies share the ends.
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
