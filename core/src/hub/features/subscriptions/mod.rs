//! Durable subscriptions: named queues over groups, with competing workers.
//!
//! A subscription's state has no payloads. Its messages stay in the log until that is to be trimmed, and then
//! the leader copies the unfinished ones into pages (R13). The leader reads the next messages and appends them
//! again in an `Assigned` record. The fold leases each to a worker: a subscribed session, or a pull over HTTP.
//! The worker settles its lease in a transaction, which is ignored unless the lease is still current.
//!
//! An item is a message or the reason of a settlement, and its place is the `MessageRef` at which it entered the
//! log. An extent is a range of a subscription's items. Once sealed, it takes no further one, and can be copied.
//!
//! The hub-wide state:
//!
//! * [`state`]: all subscriptions, and the validation of their records. `index` finds them by group.
//! * [`queue`]: one subscription. Its `backlog` knows where the messages are, and `parked` holds the delayed
//!   and the dead ones. `workers` chooses among its workers, and [`settings`] has its limits. [`order`] holds the
//!   messages of busy groups, and `held_pages` stores them. [`purged_groups`] has the unfinished purges of groups.
//!
//! The live side:
//!
//! * [`leader`]: appends the records that `plan` chooses: deliveries and expiries. It keeps messages in a
//!   `buffer`, which a [`read`] fills. `forecast` lets a settlement and the next delivery share one write.
//!   `releases` paces the deliveries that releases cause. `offer` fills a record, and `held` has copies of held messages.
//!   `pacer` keeps to the setting `deliveries_per_second`.
//! * [`paging`]: copies messages into pages, and starts the [`sweep`]s that delete them.
//! * [`pulls`]: answers the application's pulls.
//! * [`requests`]: validates a worker's requests. [`sockets`] removes a session's workers when its socket ends.
//!   [`silence`] reports those whose clients answer no ping.
//! * [`backpressure`]: refuses publishes while a backlog is full. `base::space` keeps room in the store for pages.
//!   [`crowding`] refuses only the groups that fill an ordered subscription.
//! * [`status`] and [`listing`]: answer queries.
//!
//! [`rebuild`] is for a repair, while no gateway runs.

mod backlog;
pub mod backpressure;
mod buffer;
pub mod crowding;
pub mod extensions;
mod forecast;
mod held;
mod held_pages;
mod index;
pub mod leader;
pub mod listing;
mod offer;
pub mod order;
mod pacer;
pub mod page_out;
pub mod paging;
mod parked;
mod plan;
pub mod pulls;
pub mod purged_groups;
pub mod queue;
pub mod read;
pub mod rebuild;
mod releases;
pub mod requests;
pub mod settings;
pub mod silence;
pub mod sockets;
pub mod state;
pub mod status;
pub mod sweep;
pub mod workers;

pub use backlog::EXTENT_BYTES;
pub use state::Subscriptions;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::hooks::Feature;
use super::tokens::renewal::forbids_jobs;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::timer::APPEND_RETRY_MS;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::log::{FailureCertainty, Offset, PageId, SubscriptionRecord, Time};
use crate::session::{Charge, MemoryBudget};
use leader::Leader;
use pulls::Pulls;
use read::BacklogRead;
use silence::SilenceReporter;

/// Delivers the messages of an `Assigned` record to the sessions that the fold has leased them to.
pub fn deliver(ctx: &mut ApplyContext, record: &SubscriptionRecord) {
    let SubscriptionRecord::Assigned(assigned) = record else {
        return;
    };
    let Some(subscriptions) = ctx.hub_state().subscriptions() else {
        return;
    };
    let source = MessageSource::Assigned(assigned);
    for (lessee, part) in subscriptions.last_record().lessees.iter().zip(0..) {
        let session = lessee
            .connection_id
            .as_ref()
            .and_then(|id| ctx.sessions.find(id));
        let session = session.filter(|session| !forbids_jobs(session, &assigned.subscription));
        if let Some(key) = session.map(|session| session.key()) {
            ctx.deliver(source, part, &[key]);
        }
    }
}

/// Removes the workers of a session whose new holder or owner finds it without a socket.
pub fn on_ownership_changed(ctx: &mut LiveContext, key: SessionKey) {
    let session = &ctx.sessions[key];
    if session.features.has_workers && !session.outbox.lock().is_attached() {
        sockets::on_socket_ended(ctx, key);
    }
}

/// The live side of a hub's subscriptions.
#[derive(Debug)]
pub struct SubscriptionUpkeep {
    pub pulls: Pulls,
    pub silence: SilenceReporter,
    /// The leader's state. It exists only on the gateway that leads the hub, once that has had a subscription.
    /// After a resignation it stays until it has nothing in flight, so that a later term gets none of its results.
    leader: Option<Box<Leader>>,
    is_isolated: bool,
    /// True once the hub knows the log's epoch, which may be only after this boot's start record. The
    /// leader does no work until then, because keys contain the epoch.
    has_epoch: bool,
    /// Charges the leader's buffers to the application, in the pool for hub-wide state.
    charge: Charge,
}

impl Feature for SubscriptionUpkeep {
    fn new(budget: &Arc<MemoryBudget>) -> Self {
        let charge = budget.hub_state().charge(budget.application(), 0);
        Self {
            pulls: Pulls::default(),
            silence: SilenceReporter::default(),
            leader: None,
            is_isolated: false,
            has_epoch: false,
            charge,
        }
    }

    /// Returns true if no pull or read is in flight, and there is no work on pages.
    fn is_idle(&self) -> bool {
        self.pulls.is_empty() && self.leader.as_deref().is_none_or(Leader::is_idle)
    }

    /// Passes a record that has just been validated to the pulls and to the leader's state. Creates the
    /// leader's state if this gateway leads the hub and has none yet.
    ///
    /// This can't wait until the record is fully applied, which may take several batches for a transaction.
    /// Validation has already counted the record's messages as waiting in their subscriptions. The leader may
    /// plan its next record between those batches, so its buffers must have the messages by then.
    #[inline]
    fn on_validated(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if ctx.state.subscriptions.is_used() {
            self.observe(ctx, validated);
        }
    }

    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        if let Change::Ended(ended) = change
            && ended.session.features.has_workers
        {
            sockets::remove_workers(ctx, &ended.session.identity.connection_id);
        }
    }

    #[inline]
    fn on_resolved(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        sockets::on_resolved(ctx, validated);
        self.silence.on_resolved(ctx, validated);
        let deaths = &ctx.state.subscriptions.last_record().deaths;
        ctx.stats.deaths.extend(deaths.iter().cloned());
    }

    /// Does the leader's work that has become due.
    #[inline]
    fn after_input(&mut self, ctx: &mut LiveContext) {
        if let Some(leader) = &self.leader
            && leader.term != ctx.role.term()
            && !leader.has_work_in_flight()
        {
            self.leader = None;
            self.charge.set(0);
            self.lead_if_due(ctx);
        }
        let Some(leader) = &mut self.leader else {
            return;
        };
        if ctx.role.leads(ctx.state) && leader.term == ctx.role.term() {
            leader.run(ctx, self.is_isolated);
            self.charge.set(leader.memory_bytes());
        } else {
            self.charge.set(0);
        }
    }
}

impl SubscriptionUpkeep {
    /// Notes that an append of this gateway has failed, whether or not it concerned a subscription.
    pub fn on_append_failed(&mut self, ctx: &mut LiveContext, certainty: FailureCertainty) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        leader.discard_forecasts();
        // If the append's outcome is unknown, the store may be unreachable, so that workers can't renew their
        // leases. Start a grace period, in which no lease expires. Don't do so after a definite failure,
        // which may mean that the store is full: leases must then still expire, so that other workers can
        // finish their messages.
        if certainty == FailureCertainty::Indefinite {
            leader.restart_grace(ctx.now);
        }
    }

    /// No lease expires during isolation, or in the grace period after it.
    pub fn set_isolated(&mut self, ctx: &mut LiveContext, is_isolated: bool) {
        if self.is_isolated != is_isolated
            && let Some(leader) = &mut self.leader
        {
            leader.restart_grace(ctx.now);
        }
        self.is_isolated = is_isolated;
    }

    /// Continues after the leader's record for a subscription was read back, or has definitely not been stored.
    pub fn on_leader_resolved(&mut self, now: Time, subscription: Offset, is_stored: bool) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        let retry_at = if is_stored {
            Time(0)
        } else {
            now.plus_ms(APPEND_RETRY_MS)
        };
        leader.on_resolved(subscription, retry_at);
    }

    pub fn on_leader_timer(&mut self, subscription: Offset) {
        if let Some(leader) = &mut self.leader {
            leader.on_timer(subscription);
        }
    }

    pub fn on_paging_resolved(&mut self, now: Time, takes_effect: bool) {
        if let Some(leader) = &mut self.leader {
            leader.paging.on_resolved(now, takes_effect);
        }
    }

    pub fn on_paging_timer(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.paging.on_timer();
        }
    }

    fn observe(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        self.pulls.on_validated(ctx, validated);
        sockets::tell_dismissed(ctx);
        let Some(leader) = &mut self.leader else {
            return self.lead_if_due(ctx);
        };
        leader.on_validated(ctx, validated);
    }

    fn lead_if_due(&mut self, ctx: &LiveContext) {
        if self.leader.is_none()
            && self.has_epoch
            && ctx.state.subscriptions.is_used()
            && ctx.role.leads(ctx.state)
        {
            self.leader = Some(Box::new(Leader::new(ctx)));
        }
    }

    /// Notes that the hub knows the log's epoch.
    pub fn on_epoch(&mut self, ctx: &LiveContext) {
        self.has_epoch = true;
        self.lead_if_due(ctx);
    }

    pub fn set_trimmable(&mut self, before: Offset) {
        if let Some(leader) = &mut self.leader {
            leader.paging.set_trimmable(before);
        }
    }

    pub fn on_read(&mut self, ctx: &mut LiveContext, read: BacklogRead) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        for (subscription, extent) in read.lost_extents() {
            leader.on_lost(ctx.now, subscription, extent);
        }
        for (subscription, extent) in read.suspect_extents() {
            leader.on_suspect(subscription, extent);
        }
        leader.on_read(ctx, read);
    }

    pub fn on_pages_written(&mut self, ctx: &mut LiveContext, is_stored: bool) {
        if let Some(leader) = &mut self.leader {
            leader.paging.on_written(ctx, is_stored);
        }
    }

    /// Takes the result of a sweep: the pages that the store lacks, or `None` if the sweep has failed.
    pub fn on_swept(&mut self, ctx: &LiveContext, missing: Option<Vec<PageId>>) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        leader.paging.on_swept(ctx.now, missing.is_some());
        let missing: BTreeSet<PageId> = missing.into_iter().flatten().collect();
        if missing.is_empty() {
            return;
        }
        for subscription in ctx.state.subscriptions.iter() {
            let backlog = &subscription.backlog;
            for extent in backlog.extents() {
                if extent.id.page.is_some_and(|page| missing.contains(&page))
                    && !backlog.is_lost(extent)
                {
                    leader.on_lost(ctx.now, subscription.created(), extent.id);
                }
            }
        }
    }
}
