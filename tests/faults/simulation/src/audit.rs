//! Feeds the oracle, and checks each gateway's delivery audit against it.

use oncewire_core::hub::Hub;
use oncewire_core::log::{Body, DeliveryCounts, Offset, SubscriptionRecord};
use oncewire_protocol::wire::ConnectionId;

use crate::Failure;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::oracle::{Delivery, Oracle};
use crate::world::World;

impl World {
    /// Passes the records that have become durable to the hub's oracle.
    pub(crate) fn update_oracle(&mut self, hub: usize) {
        let state = &mut self.hubs[hub];
        if state.oracle.record_count > state.log.durable_count() {
            // The log has lost history.
            state.oracle = Oracle::default();
        }
        for (offset, record) in state
            .log
            .read(state.oracle.record_count, state.log.durable_count())
        {
            match self.hubs[hub].oracle.apply(offset, &record, self.now_us) {
                Ok(path) => path.into_iter().for_each(|path| self.cover(path)),
                Err(rule) => self.fail(Failure::Log(format!("{rule}: {record:?}"))),
            }
            let oracle = &mut self.hubs[hub].oracle;
            let mut paths = std::mem::take(&mut oracle.subscriptions.paths);
            paths.append(&mut oracle.message_ids.paths);
            paths.append(&mut oracle.history.paths);
            paths.append(&mut oracle.streams.paths);
            paths.append(&mut oracle.tokens.paths);
            paths.append(&mut oracle.values.paths);
            for path in paths {
                self.cover(path);
            }
            self.follow_session_ends(hub, offset, &record);
            if let Body::Subscription(SubscriptionRecord::Paged(_)) = record.body {
                self.check_pages_stored(hub);
            }
        }
    }

    /// Checks an accepted resume. Its gateway must have held the live session at some offset between
    /// `arrived_at`, which the hub had applied when the resume arrived, and the offset that it has applied
    /// now.
    ///
    /// The session may have ended since then, and another gateway may have sent its `disconnected` event. A
    /// fold may lag (R4), and R10 forbids only wrong refusals. The socket is closed once the end is applied.
    pub(crate) fn check_resume(
        &mut self,
        at: HubLocation,
        id: &ConnectionId,
        arrived_at: Option<Offset>,
    ) {
        if self.is_lagging(at) {
            self.cover(Path::ResumedWhileLagging);
        }
        let boot = self.nodes[at].boot();
        let applied = self.nodes[at].task().hub().applied_offset();
        let session = self.hubs[at.hub].oracle.sessions.get(id);
        if !session.is_some_and(|session| session.was_held_by(boot, arrived_at, applied)) {
            let what = format!(
                "{at} resumed {id}, which it never held from {arrived_at:?} to {applied:?}"
            );
            self.fail(Failure::Oracle(what));
        }
    }

    /// Audits every hub of every gateway.
    pub(crate) fn audit_all(&mut self) {
        for at in HubLocation::all(self.nodes.len()) {
            self.audit(at);
        }
    }

    /// Checks a hub's totals and, after its replay, that its audit balances. If the hub is live and between records,
    /// also compares its counts with the oracle's.
    pub(crate) fn audit(&mut self, at: HubLocation) {
        let Some(hub) = self.nodes[at].hub() else {
            return;
        };
        let totals = hub.session_totals();
        let recount = hub.recount_sessions();
        if totals != recount {
            let what = format!("{at} has {totals:?}, and a recount finds {recount:?}");
            return self.fail(Failure::Imbalance(what));
        }
        if hub.is_replaying() {
            // It may owe its sessions an open burst.
            return;
        }
        let mut counts = DeliveryCounts::default();
        let mut cursor = Some(0);
        while let Some((batch, next)) = cursor.map(|cursor| hub.audit_sessions(cursor)) {
            counts += batch;
            cursor = next;
        }
        let accounted =
            counts.acknowledged + counts.expired + counts.waiting + counts.ended_unacknowledged;
        if counts.imbalance > 0 || counts.owed != counts.delivered || counts.delivered != accounted
        {
            return self.fail(Failure::Imbalance(format!("{at}: {counts:?}")));
        }
        if !hub.is_live() || hub.has_pending_records() {
            return;
        }
        match compare(hub, counts.owed, &self.hubs[at.hub].oracle) {
            Ok(true) => self.coverage.increment(Path::AuditCompared),
            Ok(false) => {}
            Err(what) => self.fail(Failure::Oracle(format!("{at}: {what}"))),
        }
        self.audit_tombstones(at);
    }
}

/// Compares a hub's counts with the oracle's at the hub's offset. Returns true if any message was owed.
fn compare(hub: &Hub, owed: u64, oracle: &Oracle) -> Result<bool, String> {
    let applied = hub.applied_offset();
    let count_applied = |messages: &[Delivery]| {
        messages.partition_point(|message| Some(message.offset) <= applied) as u64
    };
    let published = hub.audit_hub().published;
    let expected = count_applied(&oracle.published);
    if published != expected {
        return Err(format!(
            "{published} messages were published up to {applied:?}, not {expected}"
        ));
    }
    let mut expected = 0;
    for session in oracle.sessions.values() {
        expected += count_applied(&session.deliveries);
    }
    if owed != expected {
        return Err(format!(
            "the hub owes {owed} at {applied:?}, not {expected}"
        ));
    }
    Ok(owed > 0)
}
