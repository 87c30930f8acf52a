//! History and rewind: groups keep their last messages, and a session that joins can get those before any new
//! message. A group has history if one of the hub's history rules matches its name. That rule says how many
//! messages the group keeps, and for how long.
//!
//! * `buffers`: the history buffers, which are hub-wide state. `buffer` is one of them, `pages` arranges them for checkpoints,
//!   `usage` chooses what a full history drops, and `state` applies records to them.
//! * `check` and `rewind`: check and deliver a rewind. `selection` chooses its messages, and `cache` lets
//!   sessions share one copy of each message.
//! * `forgotten`: remembers the groups that no longer have a buffer, so that a rewind in a new group reports no gap.
//! * `losses`: finds out whether a change of rules would drop messages.
//! * `partial_sends`: remembers the sends that history can't keep, so that a continuation reports its gap.
//! * `listing`: reads pages of a group's messages for the application, from its buffer and the retained log.
//! * `reader`: tells a reader of events where its messages begin.
//! * `whole_streams`: the rules on streams that rewinds and listings share.
//! * `positions`: adds positions and the outcomes of rewinds to acks and other responses.

mod buffer;
pub mod buffers;
pub mod cache;
pub mod check;
mod forgotten;
pub mod listing;
pub mod losses;
pub mod pages;
mod partial_sends;
pub mod positions;
pub mod reader;
pub mod receipts;
pub mod requests;
pub mod rewind;
pub mod selection;
mod state;
mod usage;
pub mod whole_streams;

pub use buffers::History;

use std::sync::Arc;

use super::hooks::{AppliedBatch, Feature};
use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::log::{Body, HistoryRecord, Receipt, SessionRecord, Time};
use crate::session::{AckFloorQueue, HistoryShare, MemoryBudget, Throttle};
use crate::wire::RewindOutcome;
use cache::{CLEANUP_INTERVAL_MS, RewindCache};

/// The time from a message's expiry until the leader appends a `Report` record to get the message pruned, in
/// milliseconds. Messages are pruned by the fold's time, which advances only with records, so an idle hub
/// would otherwise never prune. The report may be empty, because only its timestamp matters.
const PRUNE_DELAY_MS: u64 = 5_000;
/// The minimum interval between two `Report` records that are appended for pruning, in milliseconds.
const PRUNE_INTERVAL_MS: u64 = 1_000;
/// The number of rewound messages that count as one more join against the rate limits.
const MESSAGES_PER_JOIN: u32 = 100;

/// Charges a hub's history to the pool that all hubs share, and appends a cut when that pool asks for one. In an idle hub,
/// also appends the empty records that advance the fold's time, so that expired messages are pruned.
#[derive(Debug)]
pub struct HistoryUpkeep {
    /// `None` until the hub has history.
    share: Option<HistoryShare>,
    /// `History::added_bytes` as of the last update of `share`.
    charged_bytes: u64,
    /// True while a `HistoryCut` record is in flight.
    is_cutting: bool,
    pub cache: RewindCache,
    /// The number of messages pruned to keep the hub's whole history within its byte limit, as of the last
    /// update of the statistics.
    reported_evictions: u64,
    /// The deadline of the timer that checks for overdue pruning, if the timer is set.
    timer: Option<Time>,
    /// The deadline of the timer that cleans up `cache`, if the timer is set.
    cache_timer: Option<Time>,
}

impl Feature for HistoryUpkeep {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self {
            share: None,
            charged_bytes: 0,
            is_cutting: false,
            cache: RewindCache::default(),
            reported_evictions: 0,
            timer: None,
            cache_timer: None,
        }
    }

    /// Keeps a receipt with the record's ack id, if the record has carried out a rewind or added a message to a buffer.
    #[inline]
    fn finish_record(&mut self, ctx: &mut ApplyContext) {
        let offset = ctx.offset;
        let rewind = ctx.rewind_outcome;
        let has_receipt = rewind.is_some() || ctx.hub_state().history.has_kept_from(offset);
        if has_receipt && ctx.record.key.ack.is_some() {
            ctx.update_session(|session| {
                let session = &mut **session;
                let receipts = session.features.receipts.get_or_insert_default();
                receipts.insert_for_ack(&session.ack_window, Receipt { offset, rewind });
            });
        }
    }

    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        if let Change::Rewound {
            key,
            outcome,
            is_by_client,
        } = *change
        {
            on_rewound(ctx, key, outcome, is_by_client);
        }
    }

    /// Lets the socket's writer send the messages that a client's join has rewound. They are held back so that
    /// the join's ack goes first, and that ack is queued by now.
    #[inline]
    fn after_record(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if let Body::Session(SessionRecord::Joined {
            rewind: Some(_), ..
        }) = validated.record.body
            && let Some(session) = validated.session.and_then(|key| ctx.sessions.get(key))
        {
            ctx.wakers.extend(session.outbox.lock().end_hold());
        }
    }

    fn on_resolved(&mut self, _: &mut LiveContext, validated: &ValidatedRecord) {
        if let Body::History(HistoryRecord::HistoryCut(_)) = validated.record.body {
            self.is_cutting = false;
        }
    }

    /// Proposes the cut that the pool has asked for. Any gateway may, because each has its own memory. A cut states a
    /// size, so two gateways that ask for the same drop no more than one.
    #[inline]
    fn after_input(&mut self, ctx: &mut LiveContext) {
        if !self.is_cutting
            && let Some(level) = self.share.as_ref().and_then(HistoryShare::take_cut)
            && ctx.role.is_live()
            && ctx.role.allows_second_version(ctx.state)
            && let Some(bytes_max) = ctx.state.history.limit_for(level)
        {
            self.is_cutting = true;
            let cut = HistoryRecord::HistoryCut(bytes_max);
            ctx.propose(Body::History(cut), Purpose::Background);
        }
    }
}

impl HistoryUpkeep {
    /// Updates the memory charge, the timers and the statistics, which leave out the pruning of a replay. `wakeup` wakes
    /// the hub.
    #[inline]
    pub fn update(
        &mut self,
        ctx: &mut LiveContext,
        batch: AppliedBatch,
        wakeup: &Arc<AckFloorQueue>,
    ) {
        let history = &ctx.state.history;
        let memory_bytes = history.memory_bytes();
        if memory_bytes == 0 && self.share.as_ref().is_none_or(|share| share.bytes() == 0) {
            return;
        }
        let join = || ctx.budget.join_history_pool(Arc::clone(wakeup));
        let share = self.share.get_or_insert_with(join);
        if batch.was_live {
            share.update(
                memory_bytes,
                (history.added_bytes - self.charged_bytes) as usize,
            );
            ctx.stats.history_evicted += history.evicted_count - self.reported_evictions;
        } else {
            share.restore(memory_bytes);
        }
        self.charged_bytes = history.added_bytes;
        self.reported_evictions = history.evicted_count;
        self.set_timer(ctx);
        self.set_cache_timer(ctx);
    }

    /// Cleans up the cache of rewound messages, and sets its timer again.
    pub fn on_cache_timer(&mut self, ctx: &mut LiveContext) {
        self.cache_timer = None;
        self.cache.clean_up();
        self.set_cache_timer(ctx);
    }

    fn set_cache_timer(&mut self, ctx: &mut LiveContext) {
        if !self.cache.is_empty() {
            ctx.timers.set_earlier(
                &mut self.cache_timer,
                ctx.now.plus_ms(CLEANUP_INTERVAL_MS),
                Timer::Feature(FeatureTimer::RewindCache),
            );
        }
    }

    /// Proposes a `Report` record, even an empty one, if this gateway leads the hub, a message may be overdue
    /// for pruning, and no report is in flight. Then sets the timer again.
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.timer = None;
        if ctx.role.leads(ctx.state) && prune_time(ctx).is_some_and(|time| time <= ctx.now) {
            super::reports::propose_unless_in_flight(ctx);
        }
        self.set_timer(ctx);
    }

    /// Sets the timer for when a message may be overdue for pruning, but at least `PRUNE_INTERVAL_MS` from
    /// now. Does nothing if the timer is already set for an earlier time, the history has no message, or the
    /// hub is not live: this boot's start record has not taken effect yet, or the boot is gone.
    fn set_timer(&mut self, ctx: &mut LiveContext) {
        if ctx.role.is_live()
            && let Some(time) = prune_time(ctx)
        {
            let deadline = time.max(ctx.now.plus_ms(PRUNE_INTERVAL_MS));
            ctx.timers.set_earlier(
                &mut self.timer,
                deadline,
                Timer::Feature(FeatureTimer::History),
            );
        }
    }
}

/// Returns the earliest time at which a message may be overdue for pruning, which is `PRUNE_DELAY_MS` after
/// its expiry. Returns `None` if the history has no message.
fn prune_time(ctx: &LiveContext) -> Option<Time> {
    Some(ctx.state.history.first_expiry()?.plus_ms(PRUNE_DELAY_MS))
}

/// Adds a rewind to the statistics, and charges it to the session's rate limit on joins. Does nothing unless
/// the hub is live and this gateway holds the session.
///
/// Every `MESSAGES_PER_JOIN` rewound messages count as one extra join. Their number is known only after the
/// join, so the charge delays later joins. `is_by_client` is false if the application added the session to
/// the groups, in which case nothing is charged.
fn on_rewound(ctx: &mut LiveContext, key: SessionKey, outcome: RewindOutcome, is_by_client: bool) {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    if !ctx.role.is_live() || !session.ownership.is_held_by(ctx.boot) {
        return;
    }
    ctx.stats.rewinds += 1;
    ctx.stats.rewound_messages += u64::from(outcome.rewound);
    ctx.stats.rewinds_incomplete += u64::from(!outcome.is_complete);
    let joins = outcome.rewound / MESSAGES_PER_JOIN;
    if is_by_client && joins > 0 && !ctx.rate_limits.is_unlimited() {
        let user = &session.identity.user_id;
        let throttle = session
            .local
            .throttle
            .get_or_insert_with(|| Box::new(Throttle::new(user.clone())));
        let retention_ms = u64::from(ctx.config.session_retention_seconds) * 1_000;
        let rates = (ctx.rate_limits, &mut *ctx.user_rates, retention_ms);
        throttle.charge_joins(ctx.now, rates, joins.into());
    }
}
