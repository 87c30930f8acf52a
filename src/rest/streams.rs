//! Appends to a group's streams, and cancels them.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use oncewire_core::hub::StreamAppend;
use oncewire_core::log::{DeliveryId, ProducerEpoch};
use oncewire_protocol::wire::limits::{CANCEL_PENDING_SECONDS_MAX, STREAM_IDLE_MS_RANGE};
use oncewire_protocol::wire::{
    ErrorName, Metadata, Payload, StreamError, StreamLease, SubscriptionName, decode_json_content,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::RawValue;

use super::body::{self, CappedList, MediaType, MemoryCharge, parse_each, parse_fields};
use super::commands::{build_response, execute};
use super::error::RestError;
use super::{Request, RestApi, producers};
use crate::engine::{Action, CommandError, CommandTarget};
use crate::identity::Right;

/// The maximum number of parts in one request.
const PARTS_PER_REQUEST_MAX: usize = 25_000;
/// The approximate memory of a parsed part without its data, in bytes.
const PART_BYTES: usize = 128;

/// The body of `:append`, before validation.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AppendBody<'a> {
    from: Option<u64>,
    #[serde(borrow)]
    parts: Option<CappedList<&'a RawValue, PARTS_PER_REQUEST_MAX>>,
    end: Option<bool>,
    #[serde(borrow)]
    error: Option<&'a RawValue>,
    idle_timeout_ms: Option<u32>,
    #[serde(borrow)]
    metadata: Option<&'a RawValue>,
    subscription: Option<String>,
    delivery: Option<String>,
}

/// Refuses a part's unknown properties, which the decoder of messages would ignore.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PartProperties {
    #[serde(rename = "dataType")]
    _data_type: Option<IgnoredAny>,
    data: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ErrorProperties {
    message: String,
    user_error_code: Option<String>,
}

/// Opens, continues or ends a stream, and creates its hub if necessary. The numbers of the parts make a retry
/// harmless, so the request's id is not used.
pub(super) async fn append(
    api: &RestApi,
    request: &Request,
    body: Body,
) -> Result<Response, RestError> {
    let Request {
        call, caller, head, ..
    } = request;
    if body::has_metadata(&head.headers) {
        let message = "Give a stream's metadata in the body.";
        return Err(RestError::bad_request("metadata", message));
    }
    let producer = producers::presented_epoch(&head.headers)?;
    let charset = MediaType::from_headers(&head.headers)?.json_charset()?;
    let mut body = api.read_body(request, body).await?;
    let mut charge = MemoryCharge::new(api.engine.memory_budget(), &call.hub);
    let append = parse_append(request, &body.json(charset, 1)?, &mut charge)?;
    if append.lease.is_some() {
        caller.authorize(Right::SubscriptionConsume, call.hub.as_str())?;
    }
    let target = api.find_hub(request, || true).await?;
    let CommandTarget::Hub(hub) = &target else {
        return Err(RestError::unavailable());
    };
    let producer = producer
        .map(|text| ProducerEpoch::parse(text, hub.epoch()).unwrap_or(ProducerEpoch::FENCED));
    let outcome = hub.append_to_stream(producer, append).await;
    if let Err(CommandError::BacklogFull(full)) = outcome {
        let subscription = target.subscription_name(full.created).await;
        return Err(RestError::backlog_full(full.limit, subscription));
    }
    let expected = outcome??;
    Ok(Json(json!({ "expected": expected })).into_response())
}

/// Ends the group's open streams that have the id in the path. If there is none, the cancel is kept for
/// `pendingSeconds`, or else fails with 404.
pub(super) async fn cancel(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let call = &request.call;
    let not_found = || RestError::not_found("Error.Stream.NotExisted", "Stream");
    let pending_seconds = request
        .query
        .number("pendingSeconds", 0..=CANCEL_PENDING_SECONDS_MAX)?
        .unwrap_or(0);
    let action = Action::cancel_streams(call.group()?, call.stream_id()?, pending_seconds);
    let CommandTarget::Hub(_hub) = api.find_hub(request, || pending_seconds > 0).await? else {
        return Err(not_found());
    };
    match execute(api, request, action, &[]).await? {
        Err(CommandError::Outdated) => Err(not_found()),
        outcome => build_response(request, outcome),
    }
}

/// Parses and validates the body of `:append`, and charges its parts to `charge`. The result shares no memory
/// with `json`.
fn parse_append(
    request: &Request,
    json: &[u8],
    charge: &mut MemoryCharge,
) -> Result<StreamAppend, RestError> {
    let body: AppendBody = parse_fields(json).map_err(RestError::invalid_body)?;
    let parts = body.parts.unwrap_or_default();
    if parts.count > PARTS_PER_REQUEST_MAX {
        let message = format!("A request may have {PARTS_PER_REQUEST_MAX} parts at most.");
        return Err(RestError::bad_request("parts", message));
    }
    if body.from == Some(0) || (body.from.is_none() && parts.count > 0) {
        let message = "from must be the number of the first of the parts. A stream starts at 1.";
        return Err(RestError::bad_request("from", message));
    }
    if let Some(ms) = body.idle_timeout_ms
        && !STREAM_IDLE_MS_RANGE.contains(&ms)
    {
        let (min, max) = STREAM_IDLE_MS_RANGE.into_inner();
        let message = format!("idleTimeoutMs must be an integer from {min} to {max}.");
        return Err(RestError::bad_request("idleTimeoutMs", message));
    }
    let end = match (body.end.unwrap_or(false), body.error) {
        (false, None) => None,
        (true, None) => Some(None),
        (false, Some(error)) => Some(Some(parse_error(error)?)),
        (true, Some(_)) => {
            let message = "end completes a stream, and error aborts it. Give only one of them.";
            return Err(RestError::bad_request("end", message));
        }
    };
    charge.grow_to(parts.count * PART_BYTES)?;
    Ok(StreamAppend {
        group: request.call.group()?,
        id: request.call.stream_id()?,
        from: body.from,
        parts: parse_each("parts", &parts.stored, parse_part)?,
        end,
        idle_timeout_ms: body.idle_timeout_ms,
        metadata: body.metadata.map(parse_metadata).transpose()?,
        lease: parse_lease(body.subscription, body.delivery)?,
        remember_seconds: request.id_window.seconds,
    })
}

fn parse_part(json: &[u8]) -> Result<Payload, String> {
    // The decoder would refuse this too, but without saying why.
    if parse_fields::<PartProperties>(json)?.data.is_none() {
        return Err("data must be given, and not null".to_owned());
    }
    // Decode a copy, or a part in an outbox would keep the whole request body in memory.
    let content = decode_json_content(&Bytes::copy_from_slice(json));
    let (payload, ..) = content.map_err(|error| error.to_string())?;
    Ok(payload)
}

fn parse_error(json: &RawValue) -> Result<StreamError, RestError> {
    let properties: ErrorProperties = parse_fields(json.get().as_bytes())
        .map_err(|reason| RestError::bad_request("error", format!("error: {reason}.")))?;
    let error = StreamError {
        name: ErrorName::UserError,
        message: properties.message,
        user_error_code: properties.user_error_code,
    };
    Ok(error.shortened())
}

/// Parses metadata by the rules for that of a message.
fn parse_metadata(json: &RawValue) -> Result<Metadata, RestError> {
    let message = Bytes::from(format!(r#"{{"metadata":{json}}}"#));
    let (_, metadata, _) = decode_json_content(&message)
        .map_err(|error| RestError::bad_request("metadata", format!("metadata: {error}.")))?;
    Ok(metadata)
}

fn parse_lease(
    subscription: Option<String>,
    delivery: Option<String>,
) -> Result<Option<StreamLease>, RestError> {
    if subscription.is_none() && delivery.is_none() {
        return Ok(None);
    }
    let (Some(subscription), Some(delivery)) = (subscription, delivery) else {
        let message = "Give both subscription and delivery, or neither.";
        return Err(RestError::bad_request("Request", message));
    };
    if let Err(error) = SubscriptionName::new(&subscription) {
        let message = format!("Invalid subscription name: {error}.");
        return Err(RestError::bad_request("subscription", message));
    }
    if DeliveryId::parse(&delivery).is_none() {
        let message = "delivery must be the id of a delivery, as :pull returns it.";
        return Err(RestError::bad_request("delivery", message));
    }
    Ok(Some(StreamLease {
        subscription,
        delivery,
    }))
}
