//! The batch that is being validated, and its view of the hub.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::context::LiveContext;
use super::debts::{Debts, Grant, MESSAGE_COST, WRITTEN_BYTES_PER_COST, Waits, delivery_cost};
use super::joins::PendingGroups;
use super::session::Session;
use super::table::Group;
use crate::hub::base::config::HubConfig;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::stats::Stats;
use crate::hub::features::HubState;
use crate::hub::features::session::BatchFeatures;
use crate::hub::features::state::NewRecord;
use crate::log::{AckKey, Body, LogEpoch, Permission, Proposer, Record, RewindError, Time};
use crate::session::{AppendOutcome, BatchBuilder, MemoryBudget, Permissions, Rejection, Slot};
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
    /// The hub's groups that have members.
    members: &'a BTreeMap<GroupName, Group>,
    proposer: &'a mut Proposer,
    debts: &'a mut Debts,
    stats: &'a mut Stats,

    /// The slots of the requests so far.
    pub slots: BatchBuilder,
    /// The session's groups, with the joins and leaves so far.
    pub groups: PendingGroups,
    pub features: BatchFeatures<'a>,
    /// The cost of the checks so far. A check that takes long adds to it.
    pub check_cost: Cell<usize>,
    /// The user event, if the batch consists of one.
    pub event: Option<Upstream>,
    /// Set once a refusal must close the socket. The later requests then get neither a record nor a response.
    pub close: Option<Close>,
    grant: Grant,
    /// The least that a record pays for being applied.
    price: usize,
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
    pub fn begin(ctx: &'a mut LiveContext<'_>, key: SessionKey, grant: Grant) -> Option<Self> {
        let (session, members) = ctx.sessions.get_with_groups(key)?;
        let id = &session.identity.connection_id;
        let features = BatchFeatures::new(id, ctx.state, ctx.shared, ctx.proposer, ctx.config);
        Some(Self {
            slots: session.requests.begin_batch(grant.cost_max),
            groups: PendingGroups::new(&session.groups),
            features,
            check_cost: Cell::new(0),
            event: None,
            close: None,
            price: session.local.fold_cost.take_price(),
            grant,
            now: ctx.now,
            config: ctx.config,
            epoch: ctx.epoch,
            budget: ctx.budget,
            state: ctx.state,
            session,
            members,
            proposer: ctx.proposer,
            debts: ctx.debts,
            stats: ctx.stats,
        })
    }

    /// Returns true if the batch must end before `request`, because the session has not waited for it.
    #[inline]
    pub fn must_wait(&self, request: &Upstream) -> bool {
        let cost = self.slots.cost() + self.check_cost.get();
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
        // A suppressed retry executes nothing. If it were ignored, the client's next attempt would be executed.
        let token = if let Body::Ack(_) = body {
            None
        } else {
            self.session.features.token.stamp()
        };
        self.pay_for(&body);
        let record = Arc::new(Record {
            key,
            time,
            sequence_ack,
            producer,
            body,
            token,
        });
        Slot::Append {
            record,
            outcome: AppendOutcome::Pending,
        }
    }

    /// Adds a record's cost to the batch: its messages, an advance for applying it, and the bytes that the members get.
    #[inline]
    fn pay_for(&mut self, body: &Body) {
        let mut messages = 0;
        let mut deliveries = 0;
        let mut largest_group = 0;
        if let Some(source) = MessageSource::published_by(body) {
            for (_, group) in source.group_parts() {
                let members = self.members.get(group).map_or(0, |members| members.len());
                messages += 1;
                deliveries += members;
                largest_group = largest_group.max(members);
            }
        }
        if largest_group > 0
            && let Some((_, bytes)) = body.published()
        {
            self.slots
                .add_cost(bytes * largest_group / WRITTEN_BYTES_PER_COST);
        }
        let advance = self.price.max(delivery_cost(deliveries));
        self.session.local.fold_cost.add_advance(advance);
        self.slots
            .add_cost(messages.max(1) * MESSAGE_COST + advance);
    }

    /// Makes this the session's batch in flight, and charges its cost to the session's principal.
    #[inline]
    pub fn finish(self) -> BatchWork {
        let principal = self.session.principal();
        let mut check_cost = self.check_cost.get();
        let mut shares = None;
        if self.slots.has_records() {
            // What took long to check takes long to apply.
            let cost = self.slots.cost() + check_cost;
            // Eviction needs time, which a flood would not leave it.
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
