//! Ties the workers of a session to its socket. A worker leaves when the socket that subscribed ends, so that
//! no delivery attempts are wasted on an absent client. The leases that the worker already has stay valid.
//!
//! The gateway that appended a worker's `Join` record also appends its `Leave` record. If that gateway is
//! gone, the fold removes its workers. It also removes those whose token is revoked.

use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::LiveContext;
use crate::log::{Body, Offset, SubscriptionRecord, WorkerChange};
use crate::session::Rejection;
use crate::wire::{AckError, ConnectionId, Downstream, ErrorName, SubscriptionName};

/// Handles a record that this gateway proposed and has read back. Does nothing unless the record has made a
/// session a worker. Then there are two cases:
///
/// * The socket that subscribed is still attached. Sets the session's `has_workers`, so that
///   `on_socket_ended` makes the worker leave later.
/// * That socket, its token or the session has ended during the append. Proposes the worker's `Leave` record now.
///
/// Call this before the subscribe request is answered, because only the pending request tells which socket
/// subscribed.
#[inline]
pub fn on_resolved(ctx: &mut LiveContext, validated: &ValidatedRecord) {
    let Body::Subscription(SubscriptionRecord::Worker(WorkerChange::Join {
        subscription,
        connection_id: Some(id),
        ..
    })) = &validated.record.body
    else {
        return;
    };
    let found = ctx
        .state
        .subscriptions()
        .and_then(|all| all.get(subscription)?.workers.of_session(id));
    if found.is_none_or(|worker| worker.joined != validated.offset) {
        return;
    }
    if let Some(session) = validated.session.and_then(|key| ctx.sessions.get_mut(key))
        && let Some(arrival) = session.requests.oldest_arrival()
        && session.outbox.lock().accepts_requests(arrival.socket)
    {
        session.features.has_workers = true;
    } else {
        propose_leave(ctx, subscription.clone(), validated.offset);
    }
}

/// Tells the sessions on this gateway that the last record has dismissed their workers.
pub fn tell_dismissed(ctx: &mut LiveContext) {
    for dismissal in &ctx.state.subscriptions.last_record().dismissed {
        let id = dismissal.worker.connection_id.as_ref();
        let Some(session) = id.and_then(|id| ctx.sessions.find_live(id)) else {
            continue;
        };
        let error = if dismissal.cause == Rejection::Fenced {
            dismissal.cause.to_ack_error()
        } else {
            AckError::new(ErrorName::NotFound, "The subscription has been deleted.")
        };
        let subscription = dismissal.subscription.to_string();
        let notice = Downstream::Unsubscribed {
            subscription,
            error,
        };
        ctx.wakers.extend(session.outbox.lock().reply(notice));
    }
}

/// Makes a session's workers leave, because its socket has ended, is being replaced, or has lost its token.
#[inline]
pub fn on_socket_ended(ctx: &mut LiveContext, key: SessionKey) {
    if std::mem::take(&mut ctx.sessions[key].features.has_workers) {
        let id = ctx.sessions[key].identity.connection_id.clone();
        remove_workers(ctx, &id);
    }
}

/// Proposes a `Leave` record for each of a session's workers that this boot has added.
pub fn remove_workers(ctx: &mut LiveContext, id: &ConnectionId) {
    let Some(subscriptions) = ctx.state.subscriptions() else {
        return;
    };
    for (subscription, worker) in subscriptions.workers_of(id) {
        if worker.boot == ctx.boot {
            propose_leave(ctx, subscription.clone(), worker.joined);
        }
    }
}

fn propose_leave(ctx: &mut LiveContext, subscription: SubscriptionName, worker: Offset) {
    ctx.propose(
        Body::Subscription(SubscriptionRecord::Worker(WorkerChange::Leave {
            subscription,
            worker,
        })),
        Purpose::Background,
    );
}
