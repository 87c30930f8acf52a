//! The batch that is being validated, and its view of the hub.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::context::LiveContext;
use super::joins::PendingGroups;
use super::pacing::{Pacing, SHORTAGE_FACTOR, VISIT_WEIGHT, membership_cost, record_weight};
use super::session::Session;
use super::table::Group;
use crate::hub::base::config::HubConfig;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::stats::Stats;
use crate::hub::base::timer::{Timer, Timers};
use crate::hub::features::HubState;
use crate::hub::features::session::BatchFeatures;
use crate::hub::features::state::NewRecord;
use crate::log::{AckKey, Body, LogEpoch, Permission, Proposer, Record, RewindError, Time};
use crate::session::{
    AppendOutcome, BATCH_WEIGHT_MAX, BatchBuilder, MemoryBudget, Permissions, Rejection, Request,
    Slot,
};
use crate::wire::{AckError, Close, Downstream, ErrorName, GroupName, SequenceId, Upstream};

/// A session's next batch, while its requests are validated. Each request is checked against the applied state and
/// the earlier requests of the batch (R4).
pub struct Batch<'a> {
    pub now: Time,
    pub config: &'a HubConfig,
    pub epoch: &'a LogEpoch,
    pub budget: &'a Arc<MemoryBudget>,
    pub state: &'a HubState,
    pub session: &'a mut Session,
    key: SessionKey,
    /// The hub's groups that have members.
    members: &'a BTreeMap<GroupName, Group>,
    proposer: &'a mut Proposer,
    pacing: &'a mut Pacing,
    timers: &'a mut Timers,
    stats: &'a mut Stats,

    /// The slots of the requests so far.
    pub slots: BatchBuilder,
    /// The session's groups, with the joins and leaves so far.
    pub groups: PendingGroups,
    pub features: BatchFeatures<'a>,
    /// The number of kept messages that the checks of rewinds have looked at.
    pub visits: Cell<usize>,
    /// The user event, if the batch consists of one.
    pub event: Option<Upstream>,
    /// Set once a refusal must close the socket. The later requests then get neither a record nor a response.
    pub close: Option<Close>,
    /// The time at which the principal's rate allows the request that ended the batch.
    paused_until: Option<Time>,
}

/// The work that a validated batch requires.
pub struct BatchWork {
    /// The batch's number within its session.
    pub number: u64,
    /// The records to append.
    pub records: Vec<Arc<Record>>,
    /// The user event whose handler must be called. If set, `records` is empty.
    pub event: Option<Upstream>,
    /// Set if the socket must be closed.
    pub close: Option<Close>,
}

/// The reason why a request is not appended.
pub enum Refusal {
    /// The request is malformed or not permitted, so a retry would fail too.
    Invalid(AckError),
    /// The hub's rules or limits don't allow the join.
    CannotJoin(AckError),
    /// The join's rewind can't be delivered.
    Rewind(RewindError),
    /// The publish would overtake the retry of a failed one (R7).
    OutOfOrder(AckError),
    /// A feature's hub-wide state rejects the record. The second field is the ack, if the request has an ack id.
    Rejected(Rejection, Option<Downstream>),
    /// A subscription's backlog is at a limit.
    BacklogFull(AckError),
    /// The request acknowledges a sequence id that the log never assigned (R12).
    UnknownSequenceId,
}

impl Refusal {
    /// Returns the refusal of a malformed request.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::Invalid(AckError::new(ErrorName::BadRequest, message))
    }
}

impl<'a> Batch<'a> {
    /// Begins the session's next batch. Returns `None` if the session does not exist.
    #[inline]
    pub fn begin(ctx: &'a mut LiveContext<'_>, key: SessionKey) -> Option<Self> {
        let (session, members) = ctx.sessions.get_with_groups(key)?;
        let id = &session.identity.connection_id;
        let features = BatchFeatures::new(id, ctx.state, ctx.shared, ctx.proposer, ctx.config);
        Some(Self {
            slots: session.requests.begin_batch(),
            groups: PendingGroups::new(&session.groups),
            features,
            visits: Cell::new(0),
            event: None,
            close: None,
            paused_until: None,
            now: ctx.now,
            config: ctx.config,
            epoch: ctx.epoch,
            budget: ctx.budget,
            state: ctx.state,
            session,
            key,
            members,
            proposer: ctx.proposer,
            pacing: ctx.pacing,
            timers: ctx.timers,
            stats: ctx.stats,
        })
    }

    /// Charges a request to the session's principal, unless the session has already paused for it. Returns true if
    /// the session must pause before it.
    #[inline]
    pub fn must_wait(&mut self, request: &Request) -> bool {
        if self.session.requests.take_has_waited() {
            return false;
        }
        if let Some(cost) = membership_cost(&self.state.rules, &self.session.identity, request) {
            let principal = self.session.principal();
            self.paused_until = self.pacing.charge_changes(self.now, principal, cost);
        }
        self.paused_until.is_some() || self.visits.get() * VISIT_WEIGHT >= BATCH_WEIGHT_MAX
    }

    /// Fails with `Forbidden` unless the session has `permission` for `group`. `verb` names the action in the error
    /// message.
    #[inline]
    pub fn require_permission(
        &self,
        permission: Permission,
        group: &GroupName,
        verb: &str,
    ) -> Result<(), Refusal> {
        if self.session.permissions.allows(permission, group) {
            return Ok(());
        }
        let text = Permissions::describe_refusal(permission, verb, group);
        Err(Refusal::Invalid(AckError::new(ErrorName::Forbidden, text)))
    }

    /// Fails if an ack of `id` reveals a rollback of the log (R12).
    pub fn check_sequence_id(&self, id: SequenceId) -> Result<(), Refusal> {
        if self.session.outbox.lock().rejects_sequence_ack(id) {
            return Err(Refusal::UnknownSequenceId);
        }
        Ok(())
    }

    /// Checks a record against each feature's hub-wide state: see `State::admit`.
    #[inline]
    pub fn admit(&mut self, body: &Body) -> Result<(), Rejection> {
        let record = NewRecord {
            body,
            producer: self.session.producer(),
            principal: self.session.principal(),
            now: self.now,
            budget: self.budget,
        };
        self.state
            .admit(&record)
            .inspect_err(|rejection| self.stats.record_rejection(*rejection))
    }

    /// Builds a request's record, and returns the slot that waits for it. Applying the record marks `ack` as
    /// executed.
    #[inline]
    pub fn append(&mut self, ack: Option<AckKey>, body: Body) -> Slot {
        let (key, time) = self.proposer.next_key(self.now, ack);
        // Only the first record of a batch carries the ack floor.
        let sequence_ack = if self.slots.has_records() {
            None
        } else {
            self.session.outbox.lock().take_ack_floor()
        };
        let producer = if body.is_fenceable() {
            self.session.producer()
        } else {
            None
        };
        self.slots.add_weight(record_weight(self.members, &body));
        let record = Arc::new(Record {
            key,
            time,
            sequence_ack,
            producer,
            body,
        });
        Slot::Append {
            record,
            outcome: AppendOutcome::Pending,
        }
    }

    /// Makes this the session's batch in flight, and charges its weight to the session's principal. If the session
    /// has paused, sets the timer that ends the pause.
    #[inline]
    pub fn finish(self) -> BatchWork {
        let account = self.budget.account(self.session.principal());
        let requests = &mut self.session.requests;
        let records = requests.finish_batch(self.slots);
        if let Some(reservation) = self.groups.reservation {
            requests.hold_for_batch(reservation);
        }

        if let Some(deadline) = self.paused_until {
            self.stats.throttled += 1;
            self.timers.set(deadline, Timer::Pause(self.key));
        } else if requests.is_paused() {
            self.timers.set_pause(self.now, self.key);
        }

        let weight = requests.batch_weight();
        let mut lasting_weight = self.visits.get() * VISIT_WEIGHT;
        if self.budget.is_exceeded_by_hub() {
            lasting_weight += SHORTAGE_FACTOR * weight;
        }
        self.pacing
            .charge_lasting(self.now, self.timers, account, lasting_weight);
        if let Some(charge) = self.pacing.charge_batch(account, weight) {
            requests.hold_for_batch(charge);
        }

        BatchWork {
            number: requests.batch_number(),
            records,
            event: self.event,
            close: self.close,
        }
    }
}
