//! The live side's reactions when a session changes its holder or owner. Also proposes the `NodeGone`,
//! `Resigned` and `HandedOff` records that cause such changes.
//!
//! After a move, the outbox runs a resume check: it tests the client's next sequence ack for an id that the
//! log never assigned, which would reveal a rollback (R12).

use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::features::routes;
use crate::hub::requests;
use crate::hub::sessions::{end, expiry};
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::Phase;
use crate::hub::state::user_limit;
use crate::log::{Body, BootId, ClusterRecord, Handoff, NodeGone};
use crate::session::ack_for_applied;

/// Proposes a `NodeGone` record, after which the records of `boot` are ignored even if it still runs. Does
/// nothing if `boot` is gone already, if such a record is in flight, or if this boot has not joined the log
/// or is gone itself.
pub fn declare_gone(ctx: &mut LiveContext, boot: BootId) {
    let mut proposed_bodies = ctx.proposals.values().map(|proposal| &proposal.record.body);
    let is_proposed = proposed_bodies.any(
        |body| matches!(body, Body::Cluster(ClusterRecord::NodeGone(gone)) if gone.boot == boot),
    );
    if ctx.role.is_live() && ctx.state.nodes().is_live(boot) && !is_proposed {
        let gone = NodeGone {
            boot,
            is_graceful: boot == ctx.boot,
            notify_disconnected: ctx.should_notify(ctx.budget.application()),
        };
        ctx.propose(
            Body::Cluster(ClusterRecord::NodeGone(gone)),
            Purpose::Background,
        );
    }
}

/// Proposes a `Resigned` record. Does nothing unless this boot leads, `successor` is another live boot, and no
/// such record is in flight.
///
/// The leader goes on with its duties until it reads the record back. It does not wait for its checkpoint, trim
/// or sweep to end, which may take longest when it lags. They may safely finish late, as those of a leader
/// that is gone do.
pub fn resign(ctx: &mut LiveContext, successor: BootId) {
    let can_succeed = successor != ctx.boot && ctx.state.nodes().is_live(successor);
    if !ctx.role.leads(ctx.state) || !can_succeed {
        return;
    }
    let mut proposed_bodies = ctx.proposals.values().map(|proposal| &proposal.record.body);
    if proposed_bodies.any(|body| matches!(body, Body::Cluster(ClusterRecord::Resigned { .. }))) {
        return;
    }
    let record = ClusterRecord::Resigned { successor };
    ctx.propose_as_leader(Body::Cluster(record), Purpose::Background);
}

/// Reacts to an applied `Attached` record, which has made its author the session's holder. `previous_holder`
/// is the holder before the record, or `None` if the session was an orphan.
///
/// * The session counts against its user's session limit, if it did not already.
/// * If the session has moved here from another holder, the resume check starts. An orphan's check is running
///   already.
/// * If the holder is another gateway, the resume check is cancelled.
/// * If the holder has changed, the outbox limits are doubled (R14), the retention timer is cancelled, and
///   the session is queued for `process_ownership_changes`. The new holder logs the ack floor again.
/// * If the holder has changed to another gateway, the session's socket on this gateway is dropped, unless
///   that socket's own `Attached` record is still in flight.
pub fn on_attached(ctx: &mut LiveContext, key: SessionKey, previous_holder: Option<BootId>) {
    let session = &mut ctx.sessions[key];
    // This gateway may have tried to end the session to make space for another of the same user, and stopped
    // counting it then. The resume reached the log first, so count the session again.
    session.local.counts_against_user_limit = user_limit::applies_to(ctx.config, &session.identity);
    let is_held_here = session.ownership.is_held_by(ctx.boot);
    let mut outbox = session.outbox.lock();
    if !is_held_here {
        outbox.cancel_resume_check();
    } else if let Some(previous_holder) = previous_holder.filter(|holder| *holder != ctx.boot) {
        outbox.start_resume_check(!ctx.role.is_concurrent_with(previous_holder));
    }
    if is_held_here {
        // The client may have acknowledged messages that it got from the previous holder, before this gateway
        // had applied their records. Handle such an ack now.
        outbox.apply_early_ack();
    }
    if session.ownership.holder == previous_holder {
        return;
    }
    // Double the outbox limits (R14): after the move, the outbox may still hold messages that the client
    // acknowledged after the log's last ack floor.
    outbox.on_restored();
    // This gateway may have started from a checkpoint with an ack that its author never logged. The other
    // gateways would then keep acknowledged messages until the client's next ack.
    if is_held_here && outbox.ack_floor().is_some_and(|floor| floor > 0) {
        outbox.on_ack_floor_lost();
    }
    // Keep a socket whose own `Attached` record is still in flight. That record comes later in the log, and
    // moves the session back here.
    let was_unconfirmed = ctx.handoffs.is_attaching(session)
        && (previous_holder == Some(ctx.boot) || outbox.is_attached());
    if !is_held_here && !was_unconfirmed {
        outbox.drop_socket();
    }
    drop(outbox);
    expiry::set_deadline(ctx, key, None);
    ctx.handoffs.mark_changed(key);
}

/// Reacts to a reliable session becoming an orphan: its holder in a shared log, `gone_boot`, is gone.
/// Detaches the session with `detach_from_gone_boot`, and queues it for `process_ownership_changes`.
pub fn on_orphaned(ctx: &mut LiveContext, key: SessionKey, gone_boot: BootId) {
    detach_from_gone_boot(ctx, key, !ctx.role.is_concurrent_with(gone_boot));
    ctx.handoffs.mark_changed(key);
}

/// Reacts to a reliable session passing to a new boot, because a gateway without a cluster has restarted.
/// Detaches the session with `detach_from_gone_boot`, restarts its retention period, and tells the features.
pub fn on_taken_over(ctx: &mut LiveContext, key: SessionKey) {
    detach_from_gone_boot(ctx, key, true);
    expiry::start_retention(ctx, key, ctx.state.time());
    routes::on_ownership_changed(ctx, key);
}

/// Detaches a session whose holder is gone. Doubles its outbox limits (R14), because the outbox may still
/// hold messages that the client acknowledged after the log's last ack floor. Also starts the resume check.
/// `may_be_rolled_back` is true if the log may have lost messages that the client has received. The check
/// then also holds new messages back for a while, until the client's first sequence ack.
fn detach_from_gone_boot(ctx: &mut LiveContext, key: SessionKey, may_be_rolled_back: bool) {
    let mut outbox = ctx.sessions[key].outbox.lock();
    outbox.drop_socket();
    outbox.on_restored();
    ctx.overflowed
        .extend(outbox.is_over_limits().then_some(key));
    outbox.cancel_resume_check();
    outbox.start_resume_check(may_be_rolled_back);
}

/// Handles a record that has been read back. Any of these cases may apply:
///
/// * It is a `HandedOff` record in which a session's holder names the session's current attachment. The
///   session has not moved, and the holder is reporting that it has lost the socket. This is noted in
///   `LocalState::lost_attachment`, so that any gateway may end the session to make space for its user (R5).
/// * It is a `HandedOff` record that this gateway proposed. Its handoffs are no longer tracked as in flight.
/// * It is a client's request that takes effect, and another boot appended it before handing the session over
///   to this one. The request's ack is sent from here, unless this boot has an `Attached` record in flight
///   for the session.
pub fn after_apply(ctx: &mut LiveContext, validated: &ValidatedRecord) {
    let record = &validated.record;
    let author = record.key.append.boot;
    if let Body::Cluster(ClusterRecord::HandedOff { handoffs }) = &record.body {
        for &Handoff {
            ref connection_id,
            attach_offset,
        } in handoffs
        {
            let Some(key) = ctx.sessions.key_of(connection_id) else {
                continue;
            };
            let ownership = ctx.sessions[key].ownership;
            // A holder may hand off a session that has not moved. That changes no owner, but tells the other
            // gateways that the holder has lost the session's socket.
            let is_own_attachment =
                ownership.is_held_by(author) && ownership.attach_offset == attach_offset;
            if is_own_attachment && validated.takes_effect() {
                ctx.sessions[key].local.lost_attachment = Some(Box::new(attach_offset));
            }
            if validated.resolves_append_of(ctx.proposer) {
                ctx.handoffs.resolve_handoff(key, attach_offset);
            }
        }
    }
    // The ack goes to the session's newest socket (R6).
    if let Some(ack) = record.key.ack
        && author != ctx.boot
        && validated.takes_effect()
        && let Some(session) = validated.session.and_then(|key| ctx.sessions.get(key))
        && session.ownership.is_held_by(ctx.boot)
        && !ctx.handoffs.is_attaching(session)
    {
        let mut response = ack_for_applied(ack.ack_id, &record.body);
        routes::complete_ack(&mut response, session, ctx.epoch);
        ctx.wakers.extend(session.outbox.lock().reply(response));
    }
}

/// Acts on the sessions that `PendingHandoffs::mark_changed` has queued. If this boot is live, it does the
/// following for each session:
///
/// * If the session is not held here and has no unconfirmed socket here, stops serving it: drops its queued
///   requests and event handler calls.
/// * If this boot is responsible for the session (R5), has its outbox limits checked. Also starts its
///   retention period if it has no socket and the period is not running.
/// * Tells the features, and answers the requests whose outcome is known.
/// * If the session is held here but has lost its socket, tells the other gateways.
pub fn process_ownership_changes(ctx: &mut LiveContext) {
    for key in ctx.handoffs.take_changed() {
        let is_unconfirmed = ctx.is_unconfirmed(key);
        if !ctx.role.is_live() {
            continue;
        }
        let Some(session) = ctx.sessions.get_mut(key) else {
            continue;
        };
        if !session.ownership.is_held_by(ctx.boot) && !is_unconfirmed {
            // The session has left this gateway, so cancel an end that was only planned (`Finishing`).
            // `Ending` stays, because its `Ended` record is in flight and may still take effect.
            if let Phase::Finishing(_) = session.phase {
                session.set_phase(Phase::Live);
            }
            session.on_detach(ctx.now);
            end::drop_queued_requests(session, ctx.now, ctx.user_rates);
            // Stop waiting for an event handler call in flight, so its response will be ignored. If the
            // client resends the event with the same ack id, the new call has the same event id.
            if let Some(bytes) = session.requests.drop_call() {
                session.outbox.lock().resolve_requests(1, bytes);
            }
            routes::on_moved_away(ctx, key);
        }
        let session = &ctx.sessions[key];
        if ctx.role.is_responsible_for(session) {
            // The session may have exceeded a limit while another boot was responsible for it.
            ctx.overflowed.push(key);
            if session.local.expires_at.is_none() && !session.outbox.lock().is_attached() {
                // Start the retention now, not at the record's timestamp: a slow append would otherwise
                // shorten it.
                expiry::start_retention(ctx, key, ctx.now);
            }
        }
        routes::on_ownership_changed(ctx, key);
        requests::respond_to_resolved(ctx, key);
        expiry::report_lost_socket(ctx, key);
    }
}

/// Proposes the queued handoffs in as few records as possible.
pub fn propose_handoffs(ctx: &mut LiveContext) {
    let queued = ctx.handoffs.take_queued_handoffs();
    if queued.is_empty() {
        return;
    }
    routes::before_handoffs(ctx);
    let handoffs = queued.into_iter().filter_map(|(key, attach_offset)| {
        Some(Handoff {
            connection_id: ctx.sessions.get(key)?.identity.connection_id.clone(),
            attach_offset,
        })
    });
    let handoffs = Vec::from_iter(handoffs);
    ctx.propose_handoffs(&handoffs);
}
