//! Tells the fold which workers are silent: their clients are late with the answer to a ping.
//!
//! The socket of a machine that has lost power stays open for a minute, and each job that it got meanwhile would
//! wait for its lease to run out. So a silent worker gets no new lease. It keeps those that it has, because it may
//! only be busy.
//!
//! Only the gateway that has the socket knows of the silence. When that differs from `Worker::is_silent`, it appends
//! a `Silence` record, and compares the two again once the record is read back. The record names the worker and not
//! its session, so a late one can't affect the worker of the session's next socket.

use std::collections::BTreeSet;

use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::LiveContext;
use crate::log::{Body, Offset, SubscriptionRecord, Worker, WorkerChange};
use crate::wire::SubscriptionName;

/// Appends the `Silence` records for the workers whose sockets this gateway has.
#[derive(Debug, Default)]
pub struct SilenceReporter {
    /// The ids of the workers that have a record in flight. Each has at most one, so that a retried record can't
    /// undo a later one.
    in_flight: BTreeSet<Offset>,
}

impl SilenceReporter {
    /// Reports a session's workers. Call it when its client has fallen silent, or has been heard again.
    pub fn on_changed(&mut self, ctx: &mut LiveContext, key: SessionKey) {
        let session = ctx.sessions.get(key);
        let Some(session) = session.filter(|session| session.features.has_workers) else {
            return;
        };
        let id = session.identity.connection_id.clone();
        for (subscription, worker) in ctx.state.subscriptions.workers_of(&id) {
            self.review(ctx, subscription, worker);
        }
    }

    /// Continues after this gateway's `Join` or `Silence` record has been read back. The silence may have changed
    /// during the append.
    #[inline]
    pub fn on_resolved(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        let Body::Subscription(SubscriptionRecord::Worker(change)) = &validated.record.body else {
            return;
        };
        let joined = match change {
            WorkerChange::Join {
                connection_id: Some(_),
                ..
            } => validated.offset,
            WorkerChange::Silence { worker, .. } => *worker,
            WorkerChange::Join { .. }
            | WorkerChange::Unsubscribe { .. }
            | WorkerChange::Leave { .. } => return,
        };
        self.in_flight.remove(&joined);
        if let Some(subscription) = ctx.state.subscriptions.get(change.subscription())
            && let Some(worker) = subscription.workers.get(joined)
        {
            self.review(ctx, subscription.name(), worker);
        }
    }

    fn review(&mut self, ctx: &mut LiveContext, subscription: &SubscriptionName, worker: &Worker) {
        let Some(is_silent) = is_socket_silent(ctx, worker) else {
            return;
        };
        if is_silent == worker.is_silent || !self.in_flight.insert(worker.joined) {
            return;
        }
        let change = WorkerChange::Silence {
            subscription: subscription.clone(),
            worker: worker.joined,
            is_silent,
        };
        let body = Body::Subscription(SubscriptionRecord::Worker(change));
        ctx.propose(body, Purpose::Background);
    }
}

/// Returns `None` if this gateway does not have the worker's socket, or no longer. The worker is then about to leave.
fn is_socket_silent(ctx: &LiveContext, worker: &Worker) -> Option<bool> {
    let session = ctx.sessions.find_live(worker.connection_id.as_ref()?)?;
    let outbox = session.outbox.lock();
    let has_socket =
        worker.boot == ctx.boot && session.features.has_workers && outbox.is_attached();
    has_socket.then(|| outbox.is_silent())
}
