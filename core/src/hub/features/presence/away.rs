//! Decides when a session is away, and when it is back.
//!
//! A session is away when it has been unreachable for a while: it has no socket, or its client has not answered a ping. The
//! socket of a silent client stays open much longer, so a client that is only busy loses nothing.
//!
//! Only the gateway that is responsible for a session (R5) knows whether it is reachable. When that differs
//! from `Session::is_away`, it appends an `Away` record, and compares the two again once the record is read
//! back. So a session has at most one such record in flight, and its records alternate. If a resume overtakes
//! one in a shared log, the record is ignored. On a single gateway, where a resume has no record, it takes
//! effect, and the next one takes it back.

use std::collections::{BTreeMap, BTreeSet};

use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::{Phase, Session};
use crate::log::{Body, SessionRecord, Time};
use crate::wire::ConnectionId;

/// The time after which an unreachable session is away, in milliseconds.
pub const AWAY_AFTER_MS: u64 = 5_000;
/// No further session is reported as away while those whose record is in flight have this many memberships,
/// so that other records don't wait long when many sockets are lost at once.
pub const AWAY_MEMBERSHIPS_IN_FLIGHT_MAX: usize = 256;

/// Paces the records of the sessions that have been unreachable for long enough.
#[derive(Debug, Default)]
pub struct AwayReporter {
    due: BTreeSet<SessionKey>,
    /// The number of groups of each session whose record is in flight.
    in_flight: BTreeMap<ConnectionId, usize>,
    /// The sum of the numbers in `in_flight`.
    memberships: usize,
    /// The sessions that have joined a watched group in the current batch of records.
    new_members: Vec<ConnectionId>,
}

impl AwayReporter {
    /// Notes that a session has joined a watched group. It may have lost its socket long before.
    pub fn on_joined(&mut self, id: &ConnectionId) {
        self.new_members.push(id.clone());
    }

    pub fn after_batch(&mut self, ctx: &mut LiveContext) {
        for id in self.new_members.drain(..) {
            if let Some(key) = ctx.sessions.key_of(&id) {
                review(ctx, key);
            }
        }
    }

    pub fn on_timer(&mut self, ctx: &mut LiveContext, key: SessionKey) {
        self.due.insert(key);
        self.report_due(ctx);
    }

    /// Continues after this gateway's `Away` record has been read back.
    pub fn on_resolved(&mut self, ctx: &mut LiveContext, id: &ConnectionId) {
        self.memberships -= self.in_flight.remove(id).unwrap_or_default();
        if let Some(key) = ctx.sessions.key_of(id) {
            ctx.sessions[key].features.is_reporting_away = false;
            review(ctx, key);
        }
        self.report_due(ctx);
    }

    fn report_due(&mut self, ctx: &mut LiveContext) {
        while self.memberships < AWAY_MEMBERSHIPS_IN_FLIGHT_MAX
            && let Some(key) = self.due.pop_first()
        {
            let Some(session) = ctx.sessions.get(key) else {
                continue;
            };
            let away_at = session.features.away_at.as_deref();
            let is_due = away_at.is_some_and(|time| *time <= ctx.now);
            if !is_due || !may_report(ctx, session) || !is_watched(ctx, session) {
                continue;
            }
            let id = session.identity.connection_id.clone();
            self.memberships += session.groups.len();
            self.in_flight.insert(id, session.groups.len());
            propose(ctx, key, true);
        }
    }
}

/// Starts or cancels a session's timer, or reports that the session is back. Call it when the session's socket,
/// its silence, its ownership or its watched groups may have changed.
pub fn review(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get(key) else {
        return;
    };
    let outbox = session.outbox.lock();
    let is_silent = outbox.is_silent();
    let is_reachable = outbox.is_attached() && !is_silent;
    drop(outbox);
    let is_back = is_reachable && session.is_away && may_report(ctx, session);
    let needs_timer = !is_reachable
        && !session.is_away
        && (is_silent || session.identity.subprotocol.is_reliable())
        && ctx.role.is_responsible_for(session)
        && !ctx.state.rules.current().presence.is_empty();
    let deadline = match session.features.away_at.as_deref() {
        Some(deadline) => ctx.now.max(*deadline),
        None => ctx.now.plus_ms(AWAY_AFTER_MS),
    };
    set_deadline(ctx, key, needs_timer.then_some(deadline));
    if is_back {
        propose(ctx, key, false);
    }
}

/// Cancels the timer of a session that has ended, or whose deadline changes.
pub fn cancel_timer(ctx: &mut LiveContext, key: SessionKey, deadline: Option<&Time>) {
    if let Some(deadline) = deadline {
        ctx.timers.cancel(*deadline, timer(key));
    }
}

fn set_deadline(ctx: &mut LiveContext, key: SessionKey, deadline: Option<Time>) {
    let away_at = &mut ctx.sessions[key].features.away_at;
    let previous = std::mem::replace(away_at, deadline.map(Box::new));
    cancel_timer(ctx, key, previous.as_deref());
    if let Some(deadline) = deadline {
        ctx.timers.set(deadline, timer(key));
    }
}

fn timer(key: SessionKey) -> Timer {
    Timer::Feature(FeatureTimer::Away(key))
}

fn may_report(ctx: &LiveContext, session: &Session) -> bool {
    !session.features.is_reporting_away
        && session.phase == Phase::Live
        && ctx.role.is_responsible_for(session)
}

fn is_watched(ctx: &LiveContext, session: &Session) -> bool {
    let mut groups = session.groups.iter();
    groups.any(|group| ctx.state.rules.presence_rule(group.as_str()).is_some())
}

fn propose(ctx: &mut LiveContext, key: SessionKey, is_away: bool) {
    let session = &mut ctx.sessions[key];
    session.features.is_reporting_away = true;
    let record = SessionRecord::Away {
        connection_id: session.identity.connection_id.clone(),
        is_away,
        attach_offset: session.ownership.attach_offset,
    };
    if session.ownership.holder.is_some() {
        ctx.propose(Body::Session(record), Purpose::Background);
    } else {
        ctx.propose_as_leader(Body::Session(record), Purpose::Background);
    }
}
