//! Receipts let the retry guard protect Azure's SDKs by default, without dropping a message that is repeated on purpose.
//!
//! The missing fact is whether the client has seen an ack. A receipt is a further `connected` frame right before that ack,
//! whose reconnection token ends in the offset of the publish. The SDKs keep the newest token, and present it when they resume:
//!
//! ```text
//! publish "a"  -->  receipt TOKEN.7, ack
//! publish "b"  -->  (the socket drops)
//! resume with TOKEN.7: only "b" is a suspect, and only the next publish can be its retry
//! ```
//!
//! A client that merely writes its frames like an SDK may publish at each `connected`, and would never stop. So its first
//! ack waits for a probe: a ping lets the requests in flight arrive, a `connected` follows the pong, and a client that then
//! sends a request gets no more receipts.

use std::task::Waker;

use super::sdk_socket::{Probe, SdkSocket};
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::Timer;
use crate::hub::features::session::SessionFeatures;
use crate::hub::input::{SdkClient, SessionHandle};
use crate::hub::state::batch::Batch;
use crate::hub::state::context::LiveContext;
use crate::log::{Offset, SessionIdentity};
use crate::session::{Outbox, Ping};
use crate::wire::{AckId, Downstream, ReconnectionToken};

/// How long the probe waits for the pong, in milliseconds.
pub const PROBE_PONG_WAIT_MS: u64 = 2_000;
/// How long the probe waits for a request, beyond a round trip, in milliseconds.
pub const PROBE_ANSWER_WAIT_MS: u64 = 250;
/// The SDKs count from 1. An application that gives higher ids keeps them for its retries, so each new one is a new message.
const OWN_ACK_IDS_FROM: AckId = 1 << 32;
/// The last receipt of a client that has failed the probe. It leaves no suspect, and tells every gateway to send no other.
const FINAL_RECEIPT: Offset = Offset(u64::MAX);

/// Splits a reconnection token that a client presents into the token that was issued, and the offset of its receipt.
pub fn split_receipt(token: &str) -> (&str, Option<Offset>) {
    let split = token.rsplit_once('.');
    let receipt = split.and_then(|(issued, offset)| Some((issued, offset.parse().ok()?)));
    receipt.map_or((token, None), |(issued, offset)| {
        (issued, Some(Offset(offset)))
    })
}

/// Notes that the socket's publishes, which follow, may be an SDK's.
pub fn on_recognised(ctx: &mut LiveContext, handle: SessionHandle, client: SdkClient) {
    let Some(session) = ctx.sessions.get_mut(handle.key) else {
        return;
    };
    if !session.outbox.lock().is_current(handle.attach_id) {
        return;
    }
    let guard = &mut session.features.retry_guard;
    let earlier = guard.sdk().map(|sdk| sdk.probe);
    let probe = if guard.seen_through() == FINAL_RECEIPT || earlier == Some(Probe::Failed) {
        Probe::Failed
    } else if client.is_named || guard.seen_through() > Offset(0) {
        Probe::Passed
    } else {
        Probe::NotBegun
    };
    guard.set_sdk(SdkSocket {
        socket: handle.attach_id,
        token: client.token,
        probe,
        sent_through: Offset(0),
    });
    session.charge_state();
}

/// Returns true if the publish with this ack id, which `batch` is validating, is to get a receipt.
#[inline]
pub fn is_due(batch: &Batch, ack_id: Option<AckId>) -> bool {
    let Some(sdk) = batch.session.features.retry_guard.sdk() else {
        return false;
    };
    sdk.serves(batch.slots.socket())
        && ack_id.is_some_and(|id| id < OWN_ACK_IDS_FROM)
        && !batch.state.rules.is_retry_guard_on()
        && batch.role.allows_third_version(batch.state)
}

/// Advances the probe. Returns true if the session's acks must wait for it, in which case a timer asks again.
#[inline]
pub fn holds_acks(ctx: &mut LiveContext, key: SessionKey) -> bool {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return false;
    };
    let guard = &mut session.features.retry_guard;
    if guard.sdk().is_none() {
        return false;
    }
    let newest = guard.newest_for_receipt(false);
    let Some(sdk) = guard.sdk_mut() else {
        return false;
    };
    let mut outbox = session.outbox.lock();
    if !outbox.accepts_requests(sdk.socket) {
        return false;
    }
    match sdk.probe {
        Probe::NotBegun if newest.is_some() => {
            let ping = Ping {
                through: Offset(0),
                sent_at: ctx.now,
            };
            ctx.wakers.extend(outbox.ping(ping));
            sdk.probe = Probe::AwaitsPong(ctx.now);
        }
        Probe::AwaitsPong(since) if ctx.now >= since.plus_ms(PROBE_PONG_WAIT_MS) => {
            sdk.probe = Probe::Failed;
        }
        Probe::AwaitsAnswer(until) if ctx.now >= until => sdk.probe = Probe::Passed,
        Probe::NotBegun
        | Probe::AwaitsPong(_)
        | Probe::AwaitsAnswer(_)
        | Probe::Passed
        | Probe::Failed => {}
    }
    let deadline = match sdk.probe {
        Probe::AwaitsPong(since) => since.plus_ms(PROBE_PONG_WAIT_MS),
        Probe::AwaitsAnswer(until) => until,
        Probe::NotBegun | Probe::Passed | Probe::Failed => return false,
    };
    ctx.timers.set(deadline, Timer::HeldAcks(key));
    true
}

/// Sends the probe's `connected`, if the probe has waited for this pong.
pub(super) fn on_pong(ctx: &mut LiveContext, handle: SessionHandle) {
    let Some(session) = ctx.sessions.get_mut(handle.key) else {
        return;
    };
    let Some(sdk) = session.features.retry_guard.sdk_mut() else {
        return;
    };
    let Probe::AwaitsPong(since) = sdk.probe else {
        return;
    };
    let mut outbox = session.outbox.lock();
    if sdk.socket != handle.attach_id || !outbox.is_current(sdk.socket) {
        return;
    }
    let round_trip_ms = ctx.now.0.saturating_sub(since.0);
    let until = ctx.now.plus_ms(round_trip_ms + PROBE_ANSWER_WAIT_MS);
    sdk.probe = Probe::AwaitsAnswer(until);
    let connected = session.identity.connected_again(sdk.token.clone());
    ctx.wakers.extend(outbox.reply_with_token(connected));
    ctx.timers.set(until, Timer::HeldAcks(handle.key));
}

/// Lets the acks go that wait for the probe of a socket which has ended.
pub fn on_socket_ended(ctx: &mut LiveContext, key: SessionKey) {
    if let Some(sdk) = ctx.sessions[key].features.retry_guard.sdk_mut()
        && sdk.is_probing()
    {
        sdk.probe = Probe::NotBegun;
        ctx.timers.set(ctx.now, Timer::HeldAcks(key));
    }
}

/// Queues the receipt that must precede `response`, if any. The other arguments are the session's. Returns the writer to wake.
#[inline]
pub fn send_before(
    response: &Downstream,
    identity: &SessionIdentity,
    features: &mut SessionFeatures,
    outbox: &mut Outbox,
) -> Option<Waker> {
    let guard = &mut features.retry_guard;
    guard.sdk()?;
    // A suspect that is resent under its own ack id has no new record.
    let newest = guard.newest_for_receipt(response.is_duplicate_ack())?;
    let sdk = guard.sdk_mut()?;
    if newest <= sdk.sent_through || !outbox.is_current(sdk.socket) {
        return None;
    }
    sdk.sent_through = if sdk.probe == Probe::Failed {
        FINAL_RECEIPT
    } else {
        newest
    };
    let token = ReconnectionToken(format!("{}.{}", sdk.token.0, sdk.sent_through.0));
    // That token is older, and this frame lets the client's streams go on just as well.
    features.resume_token = None;
    outbox.reply_with_token(identity.connected_again(token))
}
