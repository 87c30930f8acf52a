//! Durable subscriptions: named queues over groups, with competing workers.
//!
//! A subscription stores no messages. It consists of a *cursor* into the hub's log, and a short list of
//! *open* messages: those that have been delivered and have not ended. The log is trimmed neither past the
//! cursor nor past an open message (R13). The leader reads the next messages and appends them again in an
//! `Assigned` record. The fold *leases* each to a *worker*: a subscribed session, or a *pull* over HTTP. The
//! worker *settles* its lease in a transaction, which is ignored unless the lease is still current.
//!
//! The hub-wide state:
//!
//! * [`table`]: all subscriptions, and the validation of their records. `index` finds them by group.
//! * [`queue`]: one subscription. `workers` chooses among its workers, and [`settings`] has its limits.
//!
//! The live side:
//!
//! * [`leader`]: appends the records that `plan` chooses: deliveries, expiries and `dead_letters`. It keeps
//!   messages in a `buffer`, which a [`scan`] of the log fills. `forecast` lets a settlement and the next
//!   delivery share one write.
//! * [`pulls`]: answers the application's pulls.
//! * [`sockets`]: removes a session's workers when its socket ends.
//! * [`backpressure`]: refuses publishes while a backlog is full.
//! * [`status`]: answers queries.

pub mod backpressure;
mod buffer;
mod dead_letters;
mod forecast;
mod index;
pub mod leader;
mod plan;
pub mod pulls;
pub mod queue;
pub mod scan;
pub mod settings;
pub mod sockets;
pub mod status;
pub mod table;
pub mod workers;

use std::sync::Arc;

use crate::hub::apply::messages::MessageSource;
use crate::hub::timer::APPEND_RETRY_MS;
use crate::hub::{ApplyContext, LiveContext, ValidatedRecord};
use crate::log::{Assigned, FailureCertainty, Offset, Time};
use crate::session::{MemoryBudget, ShareCharge};
use leader::Leader;
use pulls::Pulls;
use scan::LogScan;

/// Delivers the messages of an `Assigned` record to the sessions that the fold has leased them to.
pub fn deliver(ctx: &mut ApplyContext, assigned: &Assigned) {
    let Some(subscriptions) = ctx.hub_state().subscriptions() else {
        return;
    };
    let source = MessageSource::Assigned(assigned);
    for (lessee, part) in subscriptions.last_record().lessees.iter().zip(0..) {
        let session = lessee
            .connection_id
            .as_ref()
            .and_then(|id| ctx.sessions.find(id));
        if let Some(key) = session.map(|session| session.key()) {
            ctx.deliver(source, part, &[key]);
        }
    }
}

/// The live side of a hub's subscriptions.
#[derive(Debug)]
pub struct SubscriptionUpkeep {
    pub pulls: Pulls,
    /// The leader's state. It exists only on the gateway that leads the hub.
    leader: Option<Box<Leader>>,
    /// True once the hub has had a subscription. Until then, records and inputs cause no work here.
    is_used: bool,
    is_isolated: bool,
    /// True once the hub knows the log's epoch, which may be only after this boot's start record. The
    /// leader does no work until then, because delivery ids and dead letters contain the epoch.
    pub has_epoch: bool,
    charge: ShareCharge,
}

impl SubscriptionUpkeep {
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        let charge = ShareCharge::hub_state(budget);
        Self {
            pulls: Pulls::default(),
            leader: None,
            is_used: false,
            is_isolated: false,
            has_epoch: false,
            charge,
        }
    }

    /// Returns true if no pull or scan is in flight.
    pub fn is_idle(&self) -> bool {
        self.pulls.is_empty()
            && !self
                .leader
                .as_ref()
                .is_some_and(|leader| leader.is_scanning())
    }

    /// Passes a record that has just been validated to the pulls and to the leader's state. Creates the
    /// leader's state if this gateway leads the hub and has none yet.
    ///
    /// This can't wait until the record is fully applied, which may take several batches for a transaction.
    /// Validation has already counted the record's messages as waiting in their subscriptions. The leader may
    /// plan its next record between those batches, so its buffers must have the messages by then.
    #[inline]
    pub fn on_validated(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if self.is_used || ctx.state.subscriptions().is_some() {
            self.observe(ctx, validated);
        }
    }

    fn observe(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        self.is_used = true;
        self.pulls.on_validated(ctx, validated);
        if let Some(leader) = &mut self.leader {
            leader.on_validated(ctx, validated);
        } else if let Some(subscriptions) = ctx.state.subscriptions()
            && ctx.role.leads(ctx.state)
        {
            self.leader = Some(Box::new(Leader::new(subscriptions, ctx.now)));
        }
    }

    /// Does the leader's work that has become due, and updates the memory charge. Call it after each input.
    #[inline]
    pub fn after_input(&mut self, ctx: &mut LiveContext) {
        if self.is_used {
            self.run(ctx);
        }
    }

    fn run(&mut self, ctx: &mut LiveContext) {
        let mut bytes = ctx
            .state
            .subscriptions()
            .map_or(0, table::Subscriptions::memory_bytes);
        if let Some(leader) = self
            .leader
            .as_mut()
            .filter(|_| self.has_epoch && ctx.role.leads(ctx.state))
        {
            leader.run(ctx, self.is_isolated);
            bytes += leader.memory_bytes();
        }
        self.charge.set(bytes);
    }

    /// Notes that the leader's record for the subscription `id` has been read back.
    pub fn on_resolved(&mut self, id: Offset) {
        self.leader
            .iter_mut()
            .for_each(|leader| leader.on_resolved(id, Time(0)));
    }

    /// Notes that the leader's record for the subscription `id` has definitely not been stored. The next one
    /// waits for `APPEND_RETRY_MS`.
    pub fn on_not_stored(&mut self, id: Offset, now: Time) {
        self.leader
            .iter_mut()
            .for_each(|leader| leader.on_resolved(id, now.plus_ms(APPEND_RETRY_MS)));
    }

    /// Handles the timer of the subscription `id`, so that the leader plans its work again.
    pub fn on_timer(&mut self, id: Offset) {
        self.leader
            .iter_mut()
            .for_each(|leader| leader.on_timer(id));
    }

    pub fn on_scanned(&mut self, ctx: &LiveContext, scan: LogScan) {
        if let Some(leader) = &mut self.leader {
            leader.on_scanned(ctx, scan);
        }
    }

    /// Notes that an append of this gateway has failed, whether or not it concerned a subscription.
    pub fn on_append_failed(&mut self, now: Time, certainty: FailureCertainty) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        leader.discard_forecasts();
        // If the append's outcome is unknown, the store may be unreachable, so that workers can't renew their
        // leases. Start a grace period, in which no lease expires. Don't do so after a definite failure,
        // which may mean that the store is full: leases must then still expire, so that the backlog can
        // shrink.
        if certainty == FailureCertainty::Indefinite {
            leader.restart_grace(now);
        }
    }

    /// Sets whether the gateway is isolated from its cluster. No lease expires during isolation, or in the
    /// grace period after it.
    pub fn set_isolated(&mut self, now: Time, is_isolated: bool) {
        if std::mem::replace(&mut self.is_isolated, is_isolated) != is_isolated {
            self.leader
                .iter_mut()
                .for_each(|leader| leader.restart_grace(now));
        }
    }
}
