//! The hub-wide state that belongs to no feature: how far the log has been folded, and who may write it.

use super::appends::AppendDedup;
use super::nodes::Nodes;
use super::verdict::IgnoreReason;
use crate::log::{
    AckRecord, AppendKey, Body, BootId, ClusterRecord, HistoryRecord, HubCheckpoint, Offset,
    Record, Report, SubscriptionRecord, Time,
};

/// The state of the log itself.
#[derive(Debug, Default)]
pub struct LogState {
    /// The offset of the last validated record, even if that record was ignored.
    pub applied: Option<Offset>,
    /// The approximate size of the records validated since this state was created or restored.
    pub applied_bytes: u64,
    /// The number of those records that are not upkeep.
    pub changes: u64,
    /// The number of validated records that request an immediate erasure: `Emptied`, and later records with content
    /// that were proposed before it was applied.
    pub erasure_requests: u64,
    /// The offset of the last record that has emptied the hub.
    pub emptied_at: Option<Offset>,
    /// The fold's time when the hub was last emptied, if it has ever been.
    pub emptied_time: Option<Time>,
    /// True once an `Upgraded` record has taken effect.
    pub is_upgraded: bool,
    /// The fold's time.
    pub time: Time,
    /// The boots that share the log. Empty if the log is not shared.
    pub nodes: Nodes,
    /// The recent appends, for detecting second copies (R8).
    appends: AppendDedup,
}

impl LogState {
    /// Returns true if a record with this key would be ignored as a second copy, or because its boot is gone.
    pub fn is_late(&self, key: &AppendKey) -> bool {
        let is_gone = !self.nodes.is_empty() && !self.nodes.is_live(key.boot);
        is_gone || self.appends.contains(key)
    }

    /// Returns true if `record` was proposed before its gateway had applied the last record that has emptied the hub.
    #[inline]
    fn is_proposed_before_emptying(&self, record: &Record) -> bool {
        record.key.emptied_at < self.emptied_at
    }

    /// Returns true if `record` is ignored because the hub has been emptied, which has ended its session (R17).
    #[inline]
    pub fn is_from_emptied_session(&self, record: &Record) -> bool {
        self.is_proposed_before_emptying(record) && record.body.is_from_session()
    }

    /// Restores the state from the hub part of a checkpoint taken at offset `applied`. That is `None` if a repair
    /// has made up the hub part, so that it includes no record.
    pub fn restore(applied: Option<Offset>, stored: &HubCheckpoint) -> Self {
        Self {
            applied,
            applied_bytes: 0,
            changes: 0,
            erasure_requests: 0,
            emptied_time: stored.emptied_time,
            emptied_at: stored.emptied_at,
            is_upgraded: stored.is_upgraded,
            time: stored.time,
            nodes: Nodes::restore(&stored.nodes, stored.resignation),
            appends: AppendDedup::restore(&stored.proposers),
        }
    }

    pub fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.time = self.time;
        checkpoint.emptied_time = self.emptied_time;
        checkpoint.emptied_at = self.emptied_at;
        checkpoint.is_upgraded = self.is_upgraded;
        checkpoint.nodes = self.nodes.to_checkpoint();
        checkpoint.resignation = self.nodes.resignation();
        checkpoint.proposers = self.appends.to_checkpoint();
    }

    /// Returns the boot that is gone if `record` takes effect: the one that a `NodeGone` names, or the
    /// previous boot of the gateway that a `NodeStarted` names. Returns `None` for other records, or if that
    /// boot is not a current member of the shared log.
    pub fn boot_ended_by(&self, record: &Record) -> Option<BootId> {
        if let Body::Cluster(ClusterRecord::NodeStarted(started)) = &record.body {
            return self.nodes.live_boot_of(&started.node);
        }
        let Body::Cluster(ClusterRecord::NodeGone(gone)) = &record.body else {
            return None;
        };
        self.nodes.is_live(gone.boot).then_some(gone.boot)
    }

    /// Moves on to the next record, and remembers its append, even if a feature ignores the record later.
    /// `gone_boot` is the result of `boot_ended_by`.
    ///
    /// Fails if the record's boot may not write the log, if the record is a second copy, if it is from a
    /// leader that has resigned since, if it is from a session that the hub's emptying has ended, if it starts,
    /// ends or appoints a boot too late, or if it upgrades the hub a second time.
    #[inline]
    pub fn advance(
        &mut self,
        offset: Offset,
        record: &Record,
        gone_boot: Option<BootId>,
    ) -> Result<(), IgnoreReason> {
        self.applied = Some(offset);
        self.applied_bytes += record.encoded_bytes() as u64;
        self.changes += u64::from(!is_upkeep(&record.body));
        // Even if it is ignored, the record may have brought some of the dropped contents back into the store.
        if self.is_proposed_before_emptying(record) && may_have_content(&record.body) {
            self.erasure_requests += 1;
        }
        // This record precedes its gateway's start record, so the checks of its boot don't apply.
        if let Body::Cluster(ClusterRecord::Upgraded { .. }) = record.body {
            if self.is_upgraded {
                return Err(IgnoreReason::ConditionFailed);
            }
            self.is_upgraded = true;
            return Ok(());
        }
        let boot = record.key.append.boot;
        if let Body::Cluster(ClusterRecord::NodeStarted(started)) = &record.body {
            if !self.nodes.start(offset, boot, started) {
                return Err(IgnoreReason::ConditionFailed);
            }
        } else if !self.nodes.is_empty() && !self.nodes.is_live(boot) {
            return Err(IgnoreReason::GoneBoot);
        }
        self.time = self.time.max(record.time);
        if !self.appends.insert(&record.key.append) {
            return Err(IgnoreReason::DuplicateAppend);
        }
        if let Some(term) = record.key.term
            && self.nodes.has_resigned_since(term)
        {
            return Err(IgnoreReason::ConditionFailed);
        }
        if self.is_from_emptied_session(record) {
            return Err(IgnoreReason::ConditionFailed);
        }
        if let Body::Cluster(ClusterRecord::Resigned { successor }) = record.body
            && !self.nodes.resign(offset, boot, successor)
        {
            return Err(IgnoreReason::ConditionFailed);
        }
        if let Body::Cluster(ClusterRecord::NodeGone(gone)) = &record.body
            && !self.nodes.end(offset, gone.boot)
        {
            return Err(IgnoreReason::ConditionFailed);
        }
        // Late records of a gone boot are ignored anyway. In a log that is not shared, no record of an
        // earlier boot can still arrive.
        if let Some(gone_boot) = gone_boot {
            self.appends.retain_boots(|other| other != gone_boot);
        }
        if let Body::Cluster(ClusterRecord::Booted { .. }) = record.body {
            self.appends.retain_boots(|other| other == boot);
        }
        Ok(())
    }
}

/// Returns true if a record may contain data of a client or the application, such as a payload or a user id, so that an
/// erasure must remove it. False for the records that an erasure itself causes, or each erasure would cause the next.
pub fn may_have_content(body: &Body) -> bool {
    if let Body::Ack(AckRecord::Report(report)) = body {
        return *report != Report::default();
    }
    !is_upkeep(body)
}

/// Returns true for the records that a hub writes even if nobody uses it: when gateways come and go, and after a
/// checkpoint. If they counted as changes, each checkpoint could cause the next.
#[inline]
fn is_upkeep(body: &Body) -> bool {
    matches!(
        body,
        Body::Cluster(
            ClusterRecord::Booted { .. }
                | ClusterRecord::NodeStarted(_)
                | ClusterRecord::NodeGone(_)
                | ClusterRecord::Resigned { .. }
        ) | Body::History(HistoryRecord::LogStart(_))
            | Body::Subscription(SubscriptionRecord::Sealed | SubscriptionRecord::Paged(_))
    )
}
