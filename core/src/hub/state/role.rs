//! Tracks this boot's role in the log, which determines the decisions that it may make (R5).

use std::collections::{BTreeSet, VecDeque};

use super::handoffs::PendingHandoffs;
use super::session::Session;
use super::table::SessionTable;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::features::HubState;
use crate::hub::output::Output;
use crate::log::{
    AppendKey, Body, BootId, ClusterRecord, FIRST_RECORD_VERSION, Offset, RECORD_VERSION,
    SECOND_VERSION, THIRD_VERSION,
};

/// This boot's liveness and leadership, according to the records so far.
#[derive(Debug)]
pub struct Role {
    boot: BootId,
    is_live: bool,
    /// True once this boot has joined a shared log. It stays true after the boot is gone.
    has_joined: bool,
    /// The offset at which this boot became the leader, unless it has resigned since.
    leader_since: Option<Offset>,
    /// The boots that have appended to a shared log while this boot was live, and are not gone.
    concurrent_boots: BTreeSet<BootId>,
    /// The highest record version that all gateways of the cluster can read, including those outside this hub.
    cluster_record_version: u8,
}

impl Role {
    pub fn new(boot: BootId) -> Self {
        Self {
            boot,
            is_live: false,
            has_joined: false,
            leader_since: None,
            concurrent_boots: BTreeSet::new(),
            cluster_record_version: FIRST_RECORD_VERSION,
        }
    }

    /// Returns true from when this boot's start record takes effect until the boot is gone. A hub makes
    /// decisions only while it is live.
    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Returns true if `boot` is this boot, and it is live.
    pub fn is_live_as(&self, boot: Option<BootId>) -> bool {
        self.is_live && boot == Some(self.boot)
    }

    /// Returns the offset at which this boot became the leader of a shared log. Returns `None` if it never
    /// did, or has resigned since. The offset is still returned once the boot is gone.
    pub fn leader_since(&self) -> Option<Offset> {
        self.leader_since
    }

    /// Returns `leader_since`, or else 0, which is before every resignation.
    pub fn term(&self) -> Offset {
        self.leader_since.unwrap_or(Offset(0))
    }

    /// Returns true if this boot is live, and no live boot has joined the log before it.
    pub fn is_oldest(&self, state: &HubState) -> bool {
        self.is_live && (state.nodes().oldest() == Some(self.boot) || !state.is_shared())
    }

    /// Returns true if this boot is live, and is either the leader or the log's only gateway.
    pub fn leads(&self, state: &HubState) -> bool {
        self.is_live && (self.leader_since.is_some() || !state.is_shared())
    }

    /// Returns the highest version of a record that this boot may propose now. It falls if an older gateway starts.
    ///
    /// The hub's own gateways are not enough to tell. Every gateway starts every hub, and exits if it can't read one,
    /// but a new hub has at first only the gateway that created it.
    pub fn record_version(&self, state: &HubState) -> u8 {
        if !state.is_shared() {
            return RECORD_VERSION;
        }
        let in_hub = state.nodes().record_version();
        let in_hub = in_hub.unwrap_or(FIRST_RECORD_VERSION);
        in_hub.min(self.cluster_record_version)
    }

    /// Returns true if this boot may propose records of [`SECOND_VERSION`].
    pub fn allows_second_version(&self, state: &HubState) -> bool {
        self.record_version(state) >= SECOND_VERSION
    }

    /// Returns true if this boot may propose records of [`THIRD_VERSION`].
    pub fn allows_third_version(&self, state: &HubState) -> bool {
        self.record_version(state) >= THIRD_VERSION
    }

    pub fn set_cluster_record_version(&mut self, version: u8) {
        self.cluster_record_version = version;
    }

    /// Returns true if this boot is live and makes the decisions for a session: it is both holder and owner,
    /// or the session has no holder and this boot is the leader. The decisions are those of R5: overflow,
    /// expiry and eviction.
    pub fn is_responsible_for(&self, session: &Session) -> bool {
        match session.ownership.holder {
            Some(_) => self.is_live && session.ownership.is_held_and_owned_by(self.boot),
            None => self.is_live && self.leader_since.is_some(),
        }
    }

    /// Returns true if `boot` is not gone and has appended since this boot joined the shared log. The two
    /// boots then ran at the same time on the same log, so it has not been replaced by an older copy between
    /// their runs. A session that moves from `boot` to this one therefore can't have received messages that
    /// the log has lost in an unnoticed rollback (R12).
    pub fn is_concurrent_with(&self, boot: BootId) -> bool {
        self.concurrent_boots.contains(&boot)
    }

    pub fn remove_concurrent_boot(&mut self, gone_boot: BootId) {
        self.concurrent_boots.remove(&gone_boot);
    }

    /// Updates the role for a record that has been validated, but not yet applied to the sessions.
    ///
    /// Adds at most one of these to `outputs`:
    ///
    /// * `StartRecordStale` if this boot has not joined yet, and its start record was ignored.
    /// * `DeclaredGone` if the record declares this boot gone. This boot is then not live.
    ///
    /// A boot that becomes the leader is responsible for the orphans until it resigns. At either
    /// change they are queued in `handoffs`, so that the right boot enforces their limits and retention.
    pub fn update(
        &mut self,
        validated: &ValidatedRecord,
        state: &HubState,
        sessions: &SessionTable,
        handoffs: &mut PendingHandoffs,
        outputs: &mut VecDeque<Output>,
    ) {
        let body = &validated.record.body;
        let AppendKey {
            boot: author,
            counter,
            ..
        } = validated.record.key.append;
        let is_own_join = matches!(body, Body::Cluster(ClusterRecord::NodeStarted(_)))
            && author == self.boot
            && counter == 0;
        if !validated.takes_effect() {
            return outputs
                .extend((is_own_join && !self.has_joined).then_some(Output::StartRecordStale));
        }
        if self.is_live && state.is_shared() {
            self.concurrent_boots.insert(author);
        }
        if let Body::Cluster(ClusterRecord::Booted { .. }) = body {
            self.is_live = author == self.boot;
        }
        let orphans = || sessions.keys_where(|session| session.ownership.holder.is_none());
        if is_own_join {
            self.is_live = true;
            self.has_joined = true;
            // A resume check tests the client's next sequence ack for signs of a log rollback (R12). Orphans
            // restored from a checkpoint have no such check yet, so start one here.
            for key in orphans() {
                sessions[key].outbox.lock().start_resume_check(true);
            }
        }
        if validated.gone_boot == Some(self.boot) {
            self.is_live = false;
            outputs.push_back(Output::DeclaredGone);
        }
        let is_leader = state.nodes().leader() == Some(self.boot);
        if self.is_live && is_leader != self.leader_since.is_some() {
            self.leader_since = is_leader.then_some(validated.offset);
            for key in orphans() {
                handoffs.mark_changed(key);
            }
        }
    }
}
