//! The batch that is being validated, and its view of the hub.

use std::sync::Arc;

use super::context::LiveContext;
use super::debts::{BatchCost, Debts, FanOut, Grant, MESSAGE_COST, Waits};
use super::joins::PendingGroups;
use super::role::Role;
use super::session::Session;
use super::state_index::StateIndex;
use super::table::Groups;
use crate::hub::base::config::HubConfig;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::refusals::{RequestSummary, error_of};
use crate::hub::base::stats::Stats;
use crate::hub::features::HubState;
use crate::hub::features::session::BatchFeatures;
use crate::hub::features::state::NewRecord;
use crate::log::{AckKey, Body, LogEpoch, Permission, Proposer, Record, RewindError, Time};
use crate::session::{
    AppendOutcome, BatchBuilder, MemoryBudget, Permissions, Rejection, Slot, rewind_error,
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
    pub role: &'a Role,
    pub session: &'a mut Session,
    /// The hub's groups that have members.
    members: &'a Groups,
    pub state_index: &'a StateIndex,
    proposer: &'a mut Proposer,
    debts: &'a mut Debts,
    stats: &'a mut Stats,

    /// The slots of the requests so far.
    pub slots: BatchBuilder,
    /// The session's groups, with the joins and leaves so far.
    pub groups: PendingGroups,
    pub features: BatchFeatures<'a>,
    pub cost: BatchCost,
    /// The user event, if the batch consists of one.
    pub event: Option<Upstream>,
    /// Set once a refusal must close the socket. The later requests then get neither a record nor a response.
    pub close: Option<Close>,
    grant: Grant,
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

    /// Returns the error that an ack would have, or `None` if only a close frame reports this refusal.
    pub fn to_error(&self) -> Option<AckError> {
        match self {
            Self::Invalid(error)
            | Self::CannotJoin(error)
            | Self::OutOfOrder(error)
            | Self::BacklogFull(error) => Some(error.clone()),
            Self::Rewind(error) => Some(rewind_error(*error)),
            Self::Rejected(rejection, _) => Some(rejection.to_ack_error()),
            Self::UnknownSequenceId => None,
        }
    }
}

impl<'a> Batch<'a> {
    /// Begins the session's next batch. Returns `None` if the session does not exist.
    #[inline]
    pub fn begin(ctx: &'a mut LiveContext<'_>, key: SessionKey, grant: Grant) -> Option<Self> {
        let (session, members, state_index) = ctx.sessions.get_with_indexes(key)?;
        let id = &session.identity.connection_id;
        let features = BatchFeatures::new(id, ctx.state, ctx.shared, ctx.proposer, ctx.config);
        Some(Self {
            slots: session.requests.begin_batch(),
            groups: PendingGroups::new(&session.groups),
            features,
            cost: BatchCost::begin(&mut session.local.fold_cost),
            event: None,
            close: None,
            grant,
            now: ctx.now,
            config: ctx.config,
            epoch: ctx.epoch,
            budget: ctx.budget,
            state: ctx.state,
            role: ctx.role,
            session,
            members,
            state_index,
            proposer: ctx.proposer,
            debts: ctx.debts,
            stats: ctx.stats,
        })
    }

    /// Returns true if the batch must end before `request`, because the session has not waited for it.
    #[inline]
    pub fn must_wait(&self, request: &Upstream) -> bool {
        let cost = self.cost.total(self.slots.record_bytes());
        !self.slots.is_empty()
            && (cost >= self.grant.cost_max || Waits::of(request) > self.grant.covers)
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
        if self.session.outbox.lock().detect_rollback(id) {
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

    /// Reports that a request is refused with `error`.
    pub fn report_refusal(&mut self, request: RequestSummary, error: &AckError) {
        let session = self.session.ids();
        self.stats
            .refusals
            .record(self.now, session, request, error);
    }

    /// Reports `request` as refused, if its slot has a response with an error.
    pub fn report_if_refused(&mut self, request: &Upstream, slot: &Slot) {
        let response = match slot {
            Slot::Response(response) => response.as_ref(),
            Slot::Stream { response, ack } => ack.as_deref().or(Some(&**response)),
            Slot::Append { .. } | Slot::Duplicate(_) | Slot::Call(_) => None,
        };
        if let Some(error) = response.and_then(error_of) {
            self.report_refusal(RequestSummary::of_request(request), error);
        }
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
        // A suppressed retry executes nothing. If it were ignored, the client's next attempt would be executed.
        let token = if let Body::Ack(_) = body {
            None
        } else {
            self.session.features.token.stamp()
        };
        let overtaken = match (&self.session.features.refusals, &body) {
            (Some(refusals), Body::Message(_)) => refusals.overtaken_by_next(self.slots.socket()),
            _ => Box::default(),
        };
        let fan_out = self.fan_out_of(&body);
        self.cost
            .add_record(&fan_out, &mut self.session.local.fold_cost);
        let record = Arc::new(Record {
            key,
            time,
            sequence_ack,
            producer,
            body,
            token,
            overtaken,
        });
        Slot::Append {
            record,
            outcome: AppendOutcome::Pending,
        }
    }

    /// Returns what a record will send to the members that its groups have now.
    #[inline]
    fn fan_out_of(&self, body: &Body) -> FanOut {
        let mut fan_out = FanOut::default();
        let Some(source) = MessageSource::published_by(body) else {
            return fan_out;
        };
        let mut largest_group = 0;
        for (_, group) in source.group_parts() {
            let members = self.members.get(group).map_or(0, |members| members.len());
            fan_out.messages += 1;
            fan_out.deliveries += members;
            largest_group = largest_group.max(members);
        }
        if largest_group > 0
            && let Some((_, bytes)) = body.published()
        {
            fan_out.written_bytes = bytes * largest_group;
        }
        fan_out
    }

    /// Makes this the session's batch in flight, and charges its cost to the session's principal.
    #[inline]
    pub fn finish(self) -> BatchWork {
        let principal = self.session.principal();
        let mut check_cost = self.cost.checks.get();
        let mut shares = None;
        if self.slots.has_records() {
            let cost = self.cost.total(self.slots.record_bytes());
            // A flood could fill memory faster than eviction frees it. So while the hub is over its memory budget, the
            // batch's cost is also charged as the cost of checks. That counts towards the hub's load for a while after
            // the batch is resolved, so the next batches wait longer.
            if self.grant.covers != Waits::Never && self.budget.is_exceeded_by_hub() {
                check_cost += cost;
            }
            let debts = &mut *self.debts;
            shares = Some(debts.charge_batch(self.now, principal, self.grant, cost));
        }
        if check_cost >= MESSAGE_COST {
            self.debts
                .turns
                .charge_checks(self.now, principal, check_cost);
        }

        let requests = &mut self.session.requests;
        let records = requests.finish_batch(self.slots);
        requests.hold_for_batch(self.groups.reservation, shares);
        BatchWork {
            number: requests.batch_number(),
            records,
            event: self.event,
            close: self.close,
        }
    }
}
