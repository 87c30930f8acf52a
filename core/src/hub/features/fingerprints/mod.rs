//! Decides when the fingerprints of a session's ack ids expire, which keeps a busy session small.
//!
//! A fingerprint is needed while a retry is plausible. So it ages only while the client is there, which only the
//! session's holder can tell. The holder measures that time in rounds, and logs each expiry in a `Report` record.
//! The fold needs no clock for it, and every gateway drops the same fingerprints.
//!
//! ```text
//! round begins --timer--> ping --pong--> the round counts --> next round, or done
//! ```
//! The ping follows the acks on the same socket, so its pong proves that they have arrived, and that the gateway has
//! read what the client sent before. A session that is away, or has no fingerprint to lose, has no timer.
//!
//! The ages are local. After a restart or a move they begin at zero, which only keeps fingerprints longer.

pub mod session;

use std::sync::Arc;

use super::hooks::Feature;
use super::reports;
use crate::hub::base::config::FingerprintLimits;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::input::SessionHandle;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::hub::state::session::Session;
use crate::log::FingerprintExpiry;
use crate::session::{MemoryBudget, Ping};
use crate::wire::AckId;
use session::{Round, TICKS};

/// The hooks of the feature. Its state is in the sessions.
#[derive(Debug)]
pub struct FingerprintUpkeep;

impl Feature for FingerprintUpkeep {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self
    }

    #[inline]
    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        if let Change::Ended(ended) = change
            && let Some(ages) = &ended.session.features.fingerprint_ages
            && let Some(deadline) = ages.round.timer
        {
            ctx.timers.cancel(deadline, timer(ended.key));
        }
    }

    /// Begins a round if the session has its first fingerprint to lose, or has become busy during a long round.
    #[inline]
    fn after_record(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        let Some(key) = validated.session else {
            return;
        };
        let Some(session) = ctx.sessions.get(key) else {
            return;
        };
        let limits = ctx.config.fingerprints;
        let needs_round = match &session.features.fingerprint_ages {
            Some(ages) => ages.round.ticks > 1 && is_busy(session, limits),
            None => surplus(session, limits) > 0 && session.ownership.is_held_by(ctx.boot),
        };
        if needs_round {
            begin_round(ctx, key);
        }
    }
}

/// Drops the fingerprints that a `Report` record names, and the receipts that go with them.
pub fn apply(ctx: &mut ApplyContext, expiries: &[FingerprintExpiry]) {
    for expiry in expiries {
        let Some(mut session) = ctx.sessions.find(&expiry.connection_id) else {
            continue;
        };
        let session = &mut *session;
        let steps = session.ack_window.expire_fingerprints(expiry.before);
        if let Some(receipts) = &mut session.features.receipts {
            receipts.shrink_to(&session.ack_window);
        }
        session.charge_state();
        ctx.sessions.add_steps(steps);
    }
}

/// Abandons the session's round, and begins another if one is needed. Call it when the session has a new socket, holder
/// or owner, or its silence has changed.
pub fn review(ctx: &mut LiveContext, key: SessionKey) {
    begin_round(ctx, key);
    if let Some(session) = ctx.sessions.get_mut(key)
        && let Some(ages) = &mut session.features.fingerprint_ages
    {
        ages.unrepeated = session.ack_window.insertion_numbers();
    }
}

/// Notes that a request was resent under its original ack id.
pub fn on_resent(session: &mut Session, ack_id: AckId) {
    if let Some(ages) = &mut session.features.fingerprint_ages
        && let Some(number) = session.ack_window.insertion_number(ack_id)
        && ages.unrepeated.contains(&number)
    {
        ages.unrepeated.start = number + 1;
        ages.round.has_repeat = true;
    }
}

/// Sends the ping that ends a round. Another follows after each tick, because a full queue of replies drops a ping.
pub fn on_timer(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    let Some(ages) = &mut session.features.fingerprint_ages else {
        return;
    };
    ages.round.timer = None;
    let mut outbox = session.outbox.lock();
    if !outbox.is_attached() {
        return;
    }
    ctx.wakers.extend(outbox.ping(Ping {
        through: Default::default(),
        sent_at: ctx.now,
    }));
    let again_at = ctx.now.plus_ms(tick_ms(ctx.config.fingerprints));
    ages.round.timer = Some(again_at);
    ctx.timers.set(again_at, timer(key));
}

/// Ends the round, if `ping` was sent after it. It does not count if a retry may still be on its way: the client was
/// repeating requests, or a request has waited for the whole round.
pub fn on_pong(ctx: &mut LiveContext, handle: SessionHandle, ping: Ping) {
    let key = handle.key;
    let limits = ctx.config.fingerprints;
    let is_served = ctx.is_responsible_for(key) && !ctx.is_unconfirmed(key);
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    if !is_served || !session.is_attached_to(handle.attach_id) {
        return;
    }
    let oldest_pending = session.oldest_pending_arrival();
    let Some(ages) = &mut session.features.fingerprint_ages else {
        return;
    };
    let round = &ages.round;
    let ended_at = round.began_at.plus_ms(round.ticks * tick_ms(limits));
    if ping.sent_at.min(ctx.now) < ended_at {
        return;
    }
    if !round.has_repeat && oldest_pending.is_none_or(|arrival| arrival > round.began_at) {
        let numbers = session.ack_window.insertion_numbers();
        let first_kept = numbers.end.saturating_sub(limits.newest);
        let before = ages.count_round().min(first_kept);
        if before > numbers.start.max(ages.reported) {
            ages.reported = before;
            let expiry = FingerprintExpiry {
                connection_id: session.identity.connection_id.clone(),
                before,
            };
            let entries = session.ack_window.entry_count();
            reports::add_expiry(ctx, expiry, entries);
        }
    }
    begin_round(ctx, key);
}

/// Replaces the session's round. Drops the ages instead if this gateway does not hold the session, or no fingerprint
/// can expire.
fn begin_round(ctx: &mut LiveContext, key: SessionKey) {
    let limits = ctx.config.fingerprints;
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    let is_needed = surplus(session, limits) > 0 && session.ownership.is_held_by(ctx.boot);
    let is_busy = is_busy(session, limits);
    let ages = &mut session.features.fingerprint_ages;
    if let Some(deadline) = ages.as_ref().and_then(|ages| ages.round.timer) {
        ctx.timers.cancel(deadline, timer(key));
    }
    if !is_needed {
        if ages.take().is_some() {
            session.charge_state();
        }
        return;
    }
    let ages = ages.get_or_insert_default();
    let ticks = ages.plan_round(session.ack_window.insertion_numbers().end, is_busy);
    let deadline = ctx.now.plus_ms(ticks * tick_ms(limits));
    ages.round = Round {
        ticks,
        began_at: ctx.now,
        timer: session.outbox.lock().is_attached().then_some(deadline),
        has_repeat: false,
    };
    if ages.round.timer.is_some() {
        ctx.timers.set(deadline, timer(key));
    }
    session.charge_state();
}

/// Returns the number of the session's fingerprints that will expire if it executes nothing more.
#[inline]
fn surplus(session: &Session, limits: FingerprintLimits) -> u64 {
    let numbers = session.ack_window.insertion_numbers();
    let ages = session.features.fingerprint_ages.as_ref();
    let first = ages.map_or(0, |ages| ages.reported).max(numbers.start);
    (numbers.end - first).saturating_sub(limits.newest)
}

#[inline]
fn is_busy(session: &Session, limits: FingerprintLimits) -> bool {
    surplus(session, limits) > limits.newest
}

fn tick_ms(limits: FingerprintLimits) -> u64 {
    limits.age_ms.div_ceil(TICKS).max(1)
}

fn timer(key: SessionKey) -> Timer {
    Timer::Feature(FeatureTimer::Fingerprints(key))
}
