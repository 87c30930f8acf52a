//! Completes a user event once the application's handler has answered it.

use std::sync::Arc;

use super::{append_next_batch, respond_to_resolved};
use crate::hub::base::ids::{AppendId, SessionKey};
use crate::hub::base::refusals::RequestSummary;
use crate::hub::input::{CallId, EventError, HandlerResponse};
use crate::hub::sessions::end;
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::Phase;
use crate::log::{Body, Record, WebhookRecord};
use crate::session::{AppendOutcome, CloseRequest, Slot};
use crate::wire::{Close, Downstream, Encoding};

/// Handles the result of a user event's call:
///
/// * If the session has ended or is ending, or no longer waits for this call, the result is ignored.
/// * A success is appended as a `Handled` record. No record is needed if the response has neither a reply nor
///   a new connection state, and the event has no ack id.
/// * A failure is reported in the event's ack, if the event has an ack id, and may end the session (see
///   `on_event_failed`). A reply that is too large for the outbox counts as a failure.
pub fn on_call_done(
    ctx: &mut LiveContext,
    call: CallId,
    response: Result<HandlerResponse, EventError>,
) {
    let CallId {
        session: key,
        number: batch,
        ..
    } = call;
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    if matches!(session.phase, Phase::Ending(_)) {
        return;
    }
    let Some(slot) = session.requests.first_slot_of(batch) else {
        return;
    };
    let Slot::Call(ack) = *slot else {
        return;
    };
    let bytes_max = ctx.config.outbox.bytes_max;
    let HandlerResponse { reply, state } = match response
        .and_then(|response| check_size(response, bytes_max))
    {
        Ok(response) => response,
        Err(error) => {
            let response = ack.map(|ack| Downstream::error_ack(ack.ack_id, error.to_ack_error()));
            *slot = Slot::Response(response);
            let request = RequestSummary::new("event", []);
            let refusals = &mut ctx.stats.refusals;
            refusals.record(ctx.now, session.ids(), request, &error.to_ack_error());
            return on_event_failed(ctx, key, error.close_frame());
        }
    };
    if reply.is_none() && state.is_none() && ack.is_none() {
        *slot = Slot::Response(None);
        return respond_to_resolved(ctx, key);
    }
    let (record_key, time) = ctx.proposer.next_key(ctx.now, ack);
    let handled = WebhookRecord::Handled {
        connection_id: session.identity.connection_id.clone(),
        reply,
        state_renewals: call.state_renewals,
        state,
    };
    let record = Arc::new(Record {
        key: record_key,
        time,
        sequence_ack: None,
        producer: None,
        body: Body::Webhook(handled),
        token: None,
        overtaken: Box::default(),
    });
    *slot = Slot::Append {
        record: Arc::clone(&record),
        outcome: AppendOutcome::Pending,
    };
    let append = AppendId::Batch {
        session: key,
        number: batch,
    };
    ctx.append(append, vec![record]);
}

/// Refuses a reply above `bytes_max` before the append (R4), because it would overflow the outbox and end the session.
fn check_size(response: HandlerResponse, bytes_max: usize) -> Result<HandlerResponse, EventError> {
    if let Some(reply) = &response.reply
        && reply.payload.bytes.len() + reply.metadata.bytes() > bytes_max
    {
        return Err(EventError::Failed);
    }
    Ok(response)
}

/// Answers a failed user event. Also ends the session with `close` if the client is raw, or if
/// `closes_on_event_failure` is set.
fn on_event_failed(ctx: &mut LiveContext, key: SessionKey, close: Close) {
    if ctx.sessions[key].identity.subprotocol.encoding() == Encoding::Raw {
        end::close_for_refusal(ctx, key, CloseRequest::Now(close));
        respond_to_resolved(ctx, key);
    } else if ctx.config.closes_on_event_failure {
        // Drop the queued requests first, or `respond_to_resolved` would start them.
        end::drop_queued_requests(&mut ctx.sessions[key], ctx.now, ctx.user_rates);
        // Queue the ack now, because none can be sent after the close.
        respond_to_resolved(ctx, key);
        end::close_for_refusal(ctx, key, CloseRequest::AfterFlush(close));
        append_next_batch(ctx, key);
    } else {
        respond_to_resolved(ctx, key);
    }
}
