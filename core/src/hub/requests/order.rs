//! Keeps a session's publishes in order after one of them has failed (R7). [`RetryOrder`] explains how.

use crate::hub::base::retry_order::{Attempt, RetryOrder};
use crate::hub::state::batch::{Batch, Refusal};
use crate::hub::state::session::Session;
use crate::log::{AckKey, Body, Time};
use crate::session::AttachId;
use crate::wire::{AckError, AckId, Upstream};

/// Forgets the session's expected retries, if they no longer hold back the requests of `batch`.
#[inline]
pub fn forget_if_finished(batch: &mut Batch) {
    let socket = batch.slots.socket();
    let order = &mut batch.session.local.retry_order;
    order.take_if(|order| order.is_finished(batch.now, socket));
}

/// Refuses a publish that has been overtaken, or would overtake an expected retry.
#[inline]
pub fn check(
    batch: &mut Batch,
    ack: Option<AckKey>,
    body: &Body,
    arrived_at: Time,
) -> Result<(), Refusal> {
    if let Some(refusals) = &batch.session.features.refusals
        && let Some(ack) = ack
    {
        let socket = batch.slots.socket();
        refusals
            .check(socket, ack.ack_id)
            .map_err(Refusal::Invalid)?;
    }
    if batch.session.local.retry_order.is_some()
        && let Some(attempt) = attempt(batch.session, ack, body)
        && let Some(order) = &mut batch.session.local.retry_order
        && !order.admit(arrived_at, attempt)
    {
        return Err(Refusal::OutOfOrder(order.refusal()));
    }
    Ok(())
}

/// Stops expecting the retry of a request that has been refused for good.
pub fn forget(session: &mut Session, ack_id: Option<AckId>) {
    if let Some(order) = &mut session.local.retry_order
        && let Some(ack_id) = ack_id
    {
        order.forget(ack_id);
    }
}

/// Remembers a publish that has been refused for good, in case its client sends it again without knowing that.
pub fn remember_refusal(batch: &mut Batch, request: &Upstream) {
    if let Some(ack_id) = request.ack_id()
        && request.is_publish()
        && batch.session.features.is_extended()
    {
        let refusals = batch.session.features.refusals.get_or_insert_default();
        refusals.insert(batch.slots.socket(), ack_id);
        batch.session.charge_state();
    }
}

/// Expects the retry of a publish that was refused for now, as after a failed append.
pub fn expect_retry(batch: &mut Batch, ack: Option<AckKey>, body: &Body) {
    if let Some(attempt) = attempt(batch.session, ack, body) {
        let order = expected_retries(batch.session, batch.slots.socket(), batch.now);
        order.on_append_failed(batch.now, vec![attempt]);
    }
}

/// Handles a publish that a subscription's backlog has refused with `error`.
///
/// A full backlog refuses publishes only to its subscription's groups, and many clients don't retry after that
/// error. So the retry is expected only if the session is extended, because its client promises to retry, or
/// if the session is already waiting for the retry of another publish.
pub fn on_backlog_full(batch: &mut Batch, ack: Option<AckKey>, body: &Body, error: &AckError) {
    let socket = batch.slots.socket();
    let order = batch.session.local.retry_order.as_ref();
    let is_waiting = order.is_some_and(|order| !order.is_finished(batch.now, socket));
    if !is_waiting && !batch.session.features.is_extended() {
        return;
    }
    if let Some(attempt) = attempt(batch.session, ack, body) {
        let order = expected_retries(batch.session, socket, batch.now);
        order.on_backlog_full(batch.now, attempt, error.clone());
    }
}

/// Expects the retries of the publishes in the session's batch, whose append has definitely failed. Only publishes
/// with an ack id are waited for.
pub fn on_batch_failed(session: &mut Session, now: Time) {
    let number = session.requests.batch_number();
    let mut attempts = Vec::new();
    for record in session.requests.unresolved_records() {
        if let Some(ack) = record.key.ack {
            attempts.extend(Attempt::new(ack.ack_id, &record.body, number));
        }
    }
    if attempts.is_empty() {
        return;
    }
    let socket = session.requests.oldest_arrival().unwrap_or_default().socket;
    expected_retries(session, socket, now).on_append_failed(now, attempts);
    session.charge_state();
}

/// Returns a request of the batch that is being validated as an attempt, if its order is kept.
fn attempt(session: &Session, ack: Option<AckKey>, body: &Body) -> Option<Attempt> {
    let attempt = Attempt::new(ack?.ack_id, body, session.requests.batch_number())?;
    if session.features.is_extended() {
        return Some(attempt.ignoring_content());
    }
    Some(attempt)
}

/// Returns the session's expected retries, which may be none yet. The failed publishes came from `socket`.
fn expected_retries(session: &mut Session, socket: AttachId, now: Time) -> &mut RetryOrder {
    session.local.retry_order.get_or_insert_with(|| {
        let is_attached = session.outbox.lock().is_attached();
        let strict_socket = session.features.is_extended().then_some(socket);
        Box::new(RetryOrder::new(now, is_attached, strict_socket))
    })
}
