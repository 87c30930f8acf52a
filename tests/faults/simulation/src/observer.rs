//! Observes a cluster's log, to count coverage and to check invariants that clients can't see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use oncewire_core::hub::{Hub, HubConfig, Input};
use oncewire_core::log::{
    Audience, Body, BootId, ClusterRecord, EndReason, Offset, Record, SessionRecord, Time,
};
use oncewire_core::session::MemoryBudget;
use oncewire_protocol::wire::ConnectionId;

use crate::coverage::Path;

/// An independent reader of a cluster's log.
pub struct Observer {
    /// A hub that applies each record as it is stored. It never restarts and never appends.
    pub fold: Hub,
    /// Boots that are or were live.
    started_boots: BTreeSet<BootId>,
    /// For each opened session, the records that attached it, by boot and counter, with the offset of their
    /// first copy.
    attachments: BTreeMap<ConnectionId, BTreeMap<(BootId, u64), Offset>>,
}

impl Observer {
    pub fn new(settings: HubConfig) -> Self {
        let budget = Arc::new(MemoryBudget::new(usize::MAX / 4));
        let fold = Hub::new(settings, BootId(0), budget);
        Self {
            fold,
            started_boots: BTreeSet::new(),
            attachments: BTreeMap::new(),
        }
    }

    pub fn is_live(&self, boot: BootId) -> bool {
        self.fold
            .nodes()
            .iter()
            .any(|node| node.is_live && node.boot == boot)
    }

    /// Returns true if a record of the session `id` names a revoked token, so that it has no effect.
    fn has_revoked_token(&self, id: &ConnectionId, record: &Record) -> bool {
        let (Some(stamp), Some((user_id, mut token))) = (record.token, self.fold.token_of(id))
        else {
            return false;
        };
        token.issued_at = stamp.issued_at;
        self.fold.check_token(user_id.as_ref(), &token).is_err()
    }

    /// Returns true if a record is a renewal that rests on a state which its session no longer has, so that it has no effect.
    fn has_stale_state(&self, record: &Record) -> bool {
        let seen = record.body.renewal().and_then(|it| it.state_renewals);
        let (Some(seen), Some(id)) = (seen, record.body.connection_id()) else {
            return false;
        };
        let current = self.fold.connection_state(id);
        current.is_none_or(|(_, state_renewals)| state_renewals != seen)
    }

    /// Applies a newly stored record, and returns the coverage path that it took, if any.
    ///
    /// # Errors
    /// A description of the invariant that was violated.
    pub fn apply(
        &mut self,
        offset: Offset,
        record: &Arc<Record>,
    ) -> Result<Option<Path>, &'static str> {
        let boot = record.key.append.boot;
        let has_session = |fold: &Hub| {
            record
                .body
                .connection_id()
                .is_some_and(|id| fold.has_session_in(&Audience::Connection(id.clone())))
        };
        let was_live = self.is_live(boot);
        let had_session = has_session(&self.fold);
        let has_stale_state = self.has_stale_state(record);
        let orphans = self.fold.holder_counts().orphans;
        let leader = self.fold.leader();
        let time = self.fold.time();
        self.fold
            .handle(Time(0), Input::Records(vec![(offset, Arc::clone(record))]));
        if self.fold.time() < time {
            return Err("the fold's time went back");
        }
        if !was_live && self.is_live(boot) && !self.started_boots.insert(boot) {
            return Err("a boot that was gone is live again");
        }
        let is_orphan = self.fold.holder_counts().orphans < orphans;
        Ok(match (&record.body, record.body.connection_id()) {
            _ if leader.is_some() && self.fold.leader() != leader => Some(Path::LeaderChanged),
            (Body::Cluster(ClusterRecord::NodeStarted(_)), _) => Some(Path::NodeStarted),
            _ if !was_live => Some(Path::GoneBootIgnored),
            (Body::Cluster(ClusterRecord::NodeGone(gone)), _) if gone.is_graceful => {
                Some(Path::NodeStopped)
            }
            (Body::Cluster(ClusterRecord::NodeGone(_)), _) => Some(Path::NodeDeclaredGone),
            (Body::Cluster(ClusterRecord::HandedOff { .. }), _) => Some(Path::HandedOff),
            (Body::Cluster(ClusterRecord::Attached { .. }), Some(id))
                if has_stale_state || self.has_revoked_token(id, record) =>
            {
                None
            }
            (
                Body::Session(SessionRecord::Opened(_))
                | Body::Cluster(ClusterRecord::Attached { .. }),
                Some(id),
            ) if has_session(&self.fold) => {
                let attachments = self.attachments.entry(id.clone()).or_default();
                attachments
                    .entry((boot, record.key.append.counter))
                    .or_insert(offset);
                is_orphan.then_some(Path::OrphanResumed)
            }
            (Body::Session(SessionRecord::Ended { .. }), _) if has_session(&self.fold) => {
                Some(Path::EndOvertaken)
            }
            (
                Body::Session(SessionRecord::Ended {
                    reason,
                    attach_offset: attached,
                    ..
                }),
                Some(id),
            ) if had_session => {
                let attachments = self
                    .attachments
                    .get(id)
                    .ok_or("a session ended that was never opened")?;
                if leader != Some(boot) && attachments.keys().all(|(holder, _)| *holder != boot) {
                    return Err(
                        "a session was ended by a boot that never held it and does not lead",
                    );
                }
                let is_expired = *reason == EndReason::Expired;
                if (is_expired || attached.is_some())
                    && attachments.values().max() != attached.as_ref()
                {
                    return Err("a gateway ended a session although its client had resumed");
                }
                (is_expired && is_orphan).then_some(Path::OrphanExpired)
            }
            _ => None,
        })
    }
}
