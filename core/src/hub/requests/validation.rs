//! Validates a session's queued requests before they are appended, and builds their records or refusals (R4).
//!
//! ```text
//! used ack id --> retry guard --> checks of its kind --> order --> each feature --> backlogs --> record
//! ```
//! A repeated request is recognised first, so that it is answered like its original, even if the session has lost
//! its permission since.
//!
//! A new check of one kind of request belongs in that kind's function, such as [`join`]. A check that needs
//! hub-wide state, or also applies to the application's requests, belongs in a feature's `State::admit`. That sees only
//! the applied records, not the earlier ones of the batch.

use super::order;
use crate::hub::base::refusals::RequestSummary;
use crate::hub::features::subscriptions::backpressure::{BacklogLimit, deadlock_error};
use crate::hub::features::{
    fingerprints, group_states, history, retry_guard, streams, subscriptions, transactions,
};
use crate::hub::state::batch::{Batch, Refusal};
use crate::log::{
    AckKey, Body, Fingerprint, MessageRecord, Permission, Published, SessionRecord, Time,
};
use crate::session::{AckIdStatus, Rejection, Slot, reused_ack_id_error, rewind_refusal};
use crate::wire::limits::MEMBER_METADATA_BYTES_MAX;
use crate::wire::{
    AckError, Close, Downstream, Encoding, ErrorName, GroupName, Metadata, Upstream,
};

/// Moves queued requests into `batch`, until it is full.
pub fn fill(batch: &mut Batch) {
    let had_retry_order = batch.session.local.retry_order.is_some();
    order::forget_if_finished(batch);
    retry_guard::on_batch_begun(batch);

    while let Some((arrival, request)) = batch.session.requests.pop_for(&mut batch.slots) {
        let message = &request.message;
        if batch.must_wait(message) {
            batch.session.requests.put_back(arrival, request);
            break;
        }
        let permissions = &batch.session.permissions;
        *batch.cost.checks.get_mut() +=
            permissions.match_cost(message, batch.features.streams.applied);

        let slot = match validate(batch, message, arrival.time) {
            Ok(slot) => slot,
            Err(refusal) => refuse(batch, message, refusal),
        };
        // A user event forms a batch of its own.
        if let Slot::Call(_) = slot {
            if batch.slots.is_empty() {
                batch.slots.push(slot, request.bytes);
                batch.event = Some(request.message);
            } else {
                batch.session.requests.put_back(arrival, request);
            }
            break;
        }
        batch.slots.push(slot, request.bytes);
    }

    if had_retry_order || batch.session.local.retry_order.is_some() {
        batch.session.charge_state();
    }
}

/// Validates one request, and returns its slot in the batch.
fn validate(batch: &mut Batch, request: &Upstream, arrived_at: Time) -> Result<Slot, Refusal> {
    if batch.close.is_some() {
        return Ok(Slot::Response(None));
    }
    let ack = request.ack_id().map(|ack_id| AckKey {
        ack_id,
        fingerprint: Fingerprint::of(request),
    });
    if let Some(ack) = ack
        && let Some(slot) = answer_repeat(batch, request, ack, arrived_at)
    {
        batch.report_if_refused(request, &slot);
        return Ok(slot);
    }
    validate_new(batch, request, ack, arrived_at)
}

/// Like `validate`, for a request that repeats no earlier one.
#[inline]
fn validate_new(
    batch: &mut Batch,
    request: &Upstream,
    ack: Option<AckKey>,
    arrived_at: Time,
) -> Result<Slot, Refusal> {
    let clears_suspects = retry_guard::on_new_request(batch, request);

    // A request that becomes a record is matched without `..`, so that the compiler reports a new property here.
    let body = match request {
        Upstream::SendToGroup {
            group,
            payload,
            metadata,
            no_echo,
            ttl_seconds,
            is_latest,
            age_seconds,
            ack_id,
        } => {
            batch.require_permission(Permission::SendToGroup, group, "send to group")?;
            let identity = &batch.session.identity;
            Body::Message(MessageRecord::Published(Published {
                publisher: Some(identity.connection_id.clone()),
                user_id: identity.user_id.clone(),
                groups: vec![group.clone()],
                no_echo: *no_echo,
                ttl_seconds: ttl_seconds.saturating_sub(*age_seconds),
                payload: payload.clone(),
                metadata: metadata.clone(),
                client: batch.session.features.unechoed_client(*no_echo),
                is_latest: *is_latest && batch.role.allows_second_version(batch.state),
                has_receipt: retry_guard::receipts::is_due(batch, *ack_id),
                clears_suspects,
            }))
        }
        Upstream::JoinGroup {
            group,
            rewind,
            metadata,
            ack_id: _,
        } => join(batch, group, rewind.as_deref(), metadata)?,
        Upstream::LeaveGroup { group, ack_id: _ } => leave(batch, group)?,
        Upstream::Transaction {
            messages,
            sequence_id,
            settlements,
            ack_id: _,
        } => transactions::validate(batch, messages, *sequence_id, settlements)?,
        Upstream::Subscribe {
            subscription,
            credit,
            worker,
            ack_id: _,
        } => subscriptions::requests::subscribe(
            batch.session,
            subscription,
            *credit,
            worker.as_deref(),
        )?,
        Upstream::Unsubscribe {
            subscription,
            ack_id: _,
        } => subscriptions::requests::unsubscribe(batch.session, subscription)?,
        Upstream::Settle { settle, ack_id: _ } => {
            subscriptions::requests::settle(batch.session, settle)?
        }
        Upstream::Stream {
            stream_id: id,
            action,
            ack_id: _,
        } => {
            let stream_request = streams::requests::StreamRequest {
                id,
                action,
                ack,
                arrived_at,
            };
            let slot = streams::requests::validate(batch, stream_request);
            batch.report_if_refused(request, &slot);
            return Ok(slot);
        }
        Upstream::Event { .. } => return Ok(Slot::Call(ack)),
        // A sequence ack is queued only if it seemed to name an id that the log never assigned. This gateway may just
        // have been behind in reading the log, so check again now that it owns the session.
        Upstream::SequenceAck { sequence_id } => {
            batch.check_sequence_id(*sequence_id)?;
            return Ok(Slot::Response(None));
        }
        Upstream::GroupState {
            group,
            action,
            ack_id: _,
        } => group_states::requests::validate(batch, group, action)?,
        Upstream::Invalid { error, .. } => {
            let message = format!("The request is invalid: {error}.");
            return Err(Refusal::bad_request(message));
        }
        // These never enter a batch.
        Upstream::Invoke { .. } | Upstream::CancelInvocation { .. } | Upstream::Ping => {
            return Ok(Slot::Response(None));
        }
    };

    order::check(batch, ack, &body, arrived_at)?;
    check_features(batch, ack, &body)?;
    // This follows the message ids, so that a message that is stored already is never called expired.
    check_age(request)?;
    // This comes last, because it counts the messages of a record that passes.
    check_backlogs(batch, ack, &body)?;
    Ok(batch.append(ack, body))
}

/// Returns the slot of a request that repeats an earlier one, under the same ack id or a new one.
fn answer_repeat(
    batch: &mut Batch,
    request: &Upstream,
    ack: AckKey,
    arrived_at: Time,
) -> Option<Slot> {
    let reused = check_ack_id(batch, ack);
    if let Upstream::Stream { stream_id, .. } = request {
        return Some(streams::requests::answer_reused_ack_id(
            batch, stream_id, reused?,
        ));
    }
    if reused.is_some() {
        retry_guard::on_resent(batch, ack);
        fingerprints::on_resent(batch.session, ack.ack_id);
        return reused;
    }
    retry_guard::suppress_retry(batch, request, ack, arrived_at)
}

/// Returns the slot of a request whose ack id was used before:
///
/// * If the id was executed, an error ack: `Duplicate` if the content is the same, `PayloadMismatch` if not, and
///   `AlreadyUsed` if neither the ack window nor the retry guard has the fingerprint that would tell.
/// * If an earlier record of this batch has the id, `Slot::Duplicate`, which waits for the outcome of that record.
fn check_ack_id(batch: &Batch, ack: AckKey) -> Option<Slot> {
    let mut status = batch.session.ack_window.lookup(ack.ack_id, ack.fingerprint);
    if status == AckIdStatus::AlreadyUsed && retry_guard::is_suspect(batch, ack) {
        status = AckIdStatus::Duplicate;
    }
    if status != AckIdStatus::New {
        let error = reused_ack_id_error(ack.ack_id, status);
        return Some(Slot::Response(Some(Downstream::error_ack(
            ack.ack_id, error,
        ))));
    }
    if batch.slots.has_ack_id(ack.ack_id) {
        return Some(Slot::Duplicate(ack));
    }
    None
}

fn join(
    batch: &mut Batch,
    group: &GroupName,
    rewind: Option<&str>,
    metadata: &Metadata,
) -> Result<Body, Refusal> {
    if !metadata.is_empty() || !history::requests::continues_token_group(batch, group, rewind) {
        batch.require_permission(Permission::JoinLeaveGroup, group, "join group")?;
    }
    if metadata.is_invalid() || metadata.bytes() > MEMBER_METADATA_BYTES_MAX {
        return Err(Refusal::bad_request(format!(
            "A join's metadata must be an object of strings, with keys like HTTP header names, and may take \
             {MEMBER_METADATA_BYTES_MAX} bytes at most."
        )));
    }
    let rules = &batch.state.rules;
    rules
        .check_presence_suffix(group, batch.config.is_rule_change_waiting)
        .map_err(Refusal::CannotJoin)?;
    let rewind = history::requests::plan_rewind(batch, group, rewind).map_err(Refusal::Rewind)?;
    let groups_max = batch.config.groups_per_session_max;
    batch
        .groups
        .join(batch.session, group, metadata, groups_max, batch.budget)
        .map_err(Refusal::CannotJoin)?;
    Ok(Body::Session(SessionRecord::Joined {
        connection_id: batch.session.identity.connection_id.clone(),
        groups: vec![group.clone()],
        rewind,
        metadata: (!metadata.is_empty()).then(|| metadata.clone()),
    }))
}

fn leave(batch: &mut Batch, group: &GroupName) -> Result<Body, Refusal> {
    batch.require_permission(Permission::JoinLeaveGroup, group, "leave group")?;
    batch.groups.leave(batch.session, group);
    Ok(Body::Session(SessionRecord::Left {
        connection_id: batch.session.identity.connection_id.clone(),
        groups: vec![group.clone()],
    }))
}

/// Refuses a publish whose time to live has passed on its way here.
fn check_age(request: &Upstream) -> Result<(), Refusal> {
    if let Upstream::SendToGroup {
        ttl_seconds: ttl @ 1..,
        age_seconds,
        ..
    } = request
        && age_seconds >= ttl
    {
        let message = "The message's time to live has passed, so it was not published.";
        return Err(Refusal::Invalid(AckError::new(ErrorName::Expired, message)));
    }
    Ok(())
}

/// Refuses a record that a feature's hub-wide state rejects, for example because its message id has been used.
fn check_features(batch: &mut Batch, ack: Option<AckKey>, body: &Body) -> Result<(), Refusal> {
    let Err(rejection) = batch.admit(body) else {
        return Ok(());
    };
    if rejection.expects_retry() {
        order::expect_retry(batch, ack, body);
    }
    let producer = batch.session.producer();
    let original =
        history::positions::of_original(batch.state, *batch.epoch, body, producer, rejection);
    let response = ack.map(|ack| rejection.to_ack(ack.ack_id, body, original));
    Err(Refusal::Rejected(rejection, response))
}

/// Refuses a record whose messages don't fit into the backlog of a subscription.
fn check_backlogs(batch: &mut Batch, ack: Option<AckKey>, body: &Body) -> Result<(), Refusal> {
    let Some(backlogs) = &mut batch.features.backlogs else {
        return Ok(());
    };
    let producer = batch.session.producer();
    let known = batch.state.known_messages(body, producer, batch.now);
    let Err(reached) = backlogs.admit(body, known, ack.is_some()) else {
        return Ok(());
    };
    let subscription = reached.subscription.name();
    if reached.limit == BacklogLimit::Group
        && batch.session.features.is_extended()
        && backlogs.may_be_deadlock(&reached, &batch.session.identity.connection_id, batch.now)
    {
        return Err(Refusal::Invalid(deadlock_error(subscription)));
    }
    let error = reached.limit.to_ack_error(subscription);
    order::on_backlog_full(batch, ack, body, &error);
    Err(Refusal::BacklogFull(error))
}

/// Returns the slot of a refused request. If no ack can report the refusal, the socket may be closed instead.
fn refuse(batch: &mut Batch, request: &Upstream, refusal: Refusal) -> Slot {
    if let Some(error) = refusal.to_error() {
        batch.report_refusal(RequestSummary::of_request(request), &error);
    }
    let ack_id = request.ack_id();
    let is_raw = batch.session.identity.subprotocol.encoding() == Encoding::Raw;
    let error_ack = |error: AckError| Some(Downstream::error_ack(ack_id?, error));
    let response = match refusal {
        Refusal::Invalid(error) => {
            order::forget(batch.session, ack_id);
            order::remember_refusal(batch, request);
            batch.close = is_raw.then_some(Close::RAW_SEND_FORBIDDEN);
            error_ack(error)
        }
        Refusal::CannotJoin(error) | Refusal::OutOfOrder(error) => error_ack(error),
        Refusal::Rewind(error) => ack_id.map(|ack_id| rewind_refusal(ack_id, error)),
        Refusal::Rejected(rejection, response) => {
            // A known message counts as published.
            if !rejection.expects_retry() && rejection != Rejection::DuplicateMessage {
                order::remember_refusal(batch, request);
            }
            if is_raw && rejection.closes_raw_socket() {
                batch.close = Some(Close::RAW_SEND_REFUSED);
            }
            response
        }
        Refusal::BacklogFull(error) => {
            batch.close = is_raw.then_some(Close::NOT_STORED);
            error_ack(error)
        }
        Refusal::UnknownSequenceId => {
            batch.close = Some(Close::UNKNOWN_SEQUENCE_ID);
            None
        }
    };
    Slot::Response(response)
}
