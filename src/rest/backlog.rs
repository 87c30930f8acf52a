//! Lists, replays and purges the messages of a subscription.

use std::collections::BTreeSet;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use oncewire_core::hub::ListedMessage;
use oncewire_core::log::{
    ClockOffset, IdempotencyKey, MessageKey, MessageRef, MessageState, Offset, QueuedMessage, Time,
};
use oncewire_protocol::wire::{
    GroupName, Metadata, Payload, PayloadKind, UserId, encode_rest_message,
};
use serde_json::json;
use serde_json::value::RawValue;

use super::audit::RequestAudit;
use super::body::{self, MediaType, parse_fields};
use super::commands::response_error;
use super::error::RestError;
use super::paging::{invalid_token, next_link, page_response};
use super::subscription_json::{KeysBody, List, MessageDetails};
use super::subscriptions::existing_hub;
use super::{DUPLICATE_HEADER, Request, RestApi, dedup};
use crate::engine::{BacklogError, Purge, USER_BYTES_SHOWN_MAX, format_time};
use crate::telemetry::truncate_with_ellipsis;

/// The maximum number of messages in a page.
const PAGE_MESSAGES_MAX: u32 = 1000;
const PAGE_MESSAGES_DEFAULT: u32 = 100;
/// The maximum number of messages in a page for an operator.
const OPERATOR_MESSAGES_MAX: usize = 10;
/// The length at which a message's data is truncated for an operator, in bytes.
const OPERATOR_DATA_BYTES_MAX: usize = 1024;

/// Returns one page of the messages that are in one state, oldest first.
pub(super) async fn list(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let Some(state) = query.get("state")?.and_then(MessageState::parse) else {
        return Err(RestError::bad_request(
            "state",
            "state must be waiting, leased, delayed or dead.",
        ));
    };
    let page_size = query.number("maxpagesize", 1..=PAGE_MESSAGES_MAX)?;
    let from = match query.get("continuationToken")? {
        Some(token) => parse_token(token).ok_or_else(invalid_token)?,
        None => MessageRef::default(),
    };
    let hub = existing_hub(api, request).await?;
    let mut count_max = page_size.unwrap_or(PAGE_MESSAGES_DEFAULT) as usize;
    if request.caller.is_operator() {
        count_max = count_max.min(OPERATOR_MESSAGES_MAX);
    }
    let list = hub
        .list_messages(call.subscription()?, state, from, count_max)
        .await?;
    let mut page = List {
        value: Vec::new(),
        next_link: None,
    };
    let now = hub.now();
    let clock_offset = hub.clock_offset();
    for mut listed in list.messages {
        if request.caller.is_operator() {
            abridge(&mut listed.message);
        }
        let entry = to_entry(&listed, now, clock_offset).map_err(|_| RestError::unavailable())?;
        page.value.push(entry);
    }
    if let Some(MessageRef { offset, part }) = list.next {
        let token = format!("{}.{part}", offset.0);
        let mut url = next_link(api, request, page_size, None, &token)?;
        url.query_pairs_mut().append_pair("state", state.as_str());
        page.next_link = Some(url);
    }
    page_response(api, request, &page)
}

/// Replays all dead letters, or those whose keys the body lists.
pub(super) async fn replay(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let (keys, id) = read_keys(api, request, body, audit).await?;
    let hub = existing_hub(api, request).await?;
    let outcome = hub.replay(request.call.subscription()?, keys, id).await;
    count_response(request, "replayed", outcome)
}

/// Reads the body of a replay or a purge. Returns the keys that it lists, and the request's idempotency key.
async fn read_keys(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<(Option<BTreeSet<MessageKey>>, Option<IdempotencyKey>), RestError> {
    let mut body = api.read_body(request, body).await?;
    let mut keys = None;
    if !body.bytes.is_empty() {
        let charset = MediaType::from_headers(&request.head.headers)?.json_charset()?;
        let json = body.json(charset, body::NAMES_SIZE_FACTOR)?;
        let parsed: KeysBody = parse_fields(&json).map_err(RestError::invalid_body)?;
        if let Some(texts) = &parsed.keys.0 {
            audit.set_details(texts.iter().map(|text| ("key", text.as_str())));
        }
        keys = parsed.parse_keys().map_err(invalid_key)?;
    }
    let config = api.config.hub(request.call.hub.as_str());
    let id = dedup::idempotency_key(request, &config, &body.bytes)?;
    Ok((keys, id))
}

/// Drops the messages that are in one state, the waiting ones of a group, the dead letters whose keys the body lists, or
/// the messages that are lost.
pub(super) async fn purge(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let Some(mut purge) = query.get("state")?.and_then(Purge::parse) else {
        return Err(RestError::bad_request(
            "state",
            "state must be waiting, leased, delayed, dead or lost.",
        ));
    };
    if let Some(name) = query.get("group")? {
        if purge != Purge::State(MessageState::Waiting) {
            let message = "group can be used only with state=waiting.";
            return Err(RestError::bad_request("group", message));
        }
        let group = GroupName::new(name)
            .map_err(|_| RestError::bad_request("group", "Invalid group name."))?;
        purge = Purge::Group(group);
    }
    let (keys, id) = read_keys(api, request, body, audit).await?;
    if let Some(keys) = keys {
        if purge != Purge::State(MessageState::Dead) {
            let message = "keys can be used only with state=dead.";
            return Err(RestError::bad_request("keys", message));
        }
        purge = Purge::DeadLetters(keys);
    }
    let hub = existing_hub(api, request).await?;
    let outcome = hub.purge(call.subscription()?, purge, id).await;
    count_response(request, "purged", outcome)
}

/// Responds with the number of messages, under `name`. The hub does not remember that number, so a duplicate
/// gets 0, and is marked even if it is a repeatable request.
fn count_response(
    request: &Request,
    name: &str,
    outcome: Result<Option<u64>, BacklogError>,
) -> Result<Response, RestError> {
    if let Err(BacklogError::Command(error)) = outcome {
        return Err(response_error(request, error));
    }
    let count = outcome?;
    let header = count.is_none().then_some([(DUPLICATE_HEADER, "true")]);
    Ok((header, Json(json!({ name: count.unwrap_or(0) }))).into_response())
}

/// Parses a continuation token, which is the place at which a page starts. It needs no signature, because the
/// caller may read from any place.
fn parse_token(token: &str) -> Option<MessageRef> {
    let (offset, part) = token.split_once('.')?;
    Some(MessageRef {
        offset: Offset(offset.parse().ok()?),
        part: part.parse().ok()?,
    })
}

fn invalid_key(index: usize) -> RestError {
    let message =
        format!("keys[{index}] must be a message's key: a delivery id without its last field.");
    RestError::bad_request("keys", message)
}

/// Reduces a message to what an operator sees: the start of its user id, and the start of its data as text, or
/// in base64 if it is binary. The admin page asks for its list every few seconds.
fn abridge(message: &mut QueuedMessage) {
    let bytes = &message.payload.bytes;
    // Twice the length keeps a character that is cut here out of the truncated text.
    let start = &bytes[..bytes.len().min(2 * OPERATOR_DATA_BYTES_MAX)];
    let text = match message.payload.kind {
        PayloadKind::Text | PayloadKind::Json => String::from_utf8_lossy(start),
        PayloadKind::Binary | PayloadKind::Any => BASE64_STANDARD.encode(start).into(),
    };
    message.payload = Payload {
        kind: PayloadKind::Text,
        bytes: truncate_with_ellipsis(&text, OPERATOR_DATA_BYTES_MAX).into(),
    };
    message.metadata = Metadata::default();
    if let Some(user) = &mut message.user_id {
        *user = UserId::new(&truncate_with_ellipsis(user.as_str(), USER_BYTES_SHOWN_MAX));
    }
}

/// Returns the JSON form of a listed message. `now` is the hub's time.
fn to_entry(
    listed: &ListedMessage,
    now: Time,
    clock_offset: ClockOffset,
) -> serde_json::Result<Box<RawValue>> {
    let format = |time| format_time(clock_offset.to_wall_time(time));
    let message = &listed.message;
    let lease = listed.lease.as_ref();
    let cause = listed.open.and_then(|open| open.cause);
    let mut details = MessageDetails {
        group: message.group.to_string(),
        key: message.key.to_string(),
        age_seconds: now.0.saturating_sub(message.published_at.0) / 1000,
        attempts: listed.open.map_or(0, |open| open.attempts),
        reason: listed.reason.clone(),
        cause: cause.map(|cause| cause.as_str().to_owned()),
        worker: lease.and_then(|lease| Some(lease.worker.as_ref()?.to_string())),
        connection_id: lease.and_then(|lease| Some(lease.connection_id.as_ref()?.to_string())),
        until: listed.open.map(|open| format(open.time)),
        died_at: None,
    };
    if cause.is_some() {
        details.died_at = details.until.take();
    }
    // Join the two objects as text, so that JSON data stays exactly as it was published.
    let mut json = serde_json::to_vec(&details)?;
    json.pop();
    json.push(b',');
    let entry = encode_rest_message(&message.to_message(), &format(message.published_at));
    json.extend_from_slice(&entry[1..]);
    serde_json::from_slice(&json)
}

#[cfg(test)]
mod tests {
    use oncewire_core::log::{DeathCause, MessageKey, OpenMessage};

    use super::*;

    #[test]
    fn a_dead_letter_is_listed_with_its_data_as_it_was_published() {
        let message = QueuedMessage {
            origin: MessageRef::at(Offset(7)),
            published_at: Time(1_000),
            attempt: 1,
            group: GroupName::new("jobs").unwrap(),
            user_id: None,
            payload: Payload::json(r#"{"b":1.50,"a":1e400}"#.into()).unwrap(),
            metadata: Metadata::default(),
            key: MessageKey::parse("00000000000000ab.9.0").unwrap(),
            lacks_position: false,
        };
        let open = OpenMessage {
            serial: 9,
            published_at: Time(1_000),
            time: Time(2_000),
            bytes: 1,
            attempts: 3,
            has_expired: false,
            is_released: false,
            cause: Some(DeathCause::Rejected),
            reason: None,
        };
        let listed = ListedMessage {
            message,
            open: Some(open),
            lease: None,
            reason: Some("no".to_owned()),
        };
        let expected = concat!(
            r#"{"group":"jobs","key":"00000000000000ab.9.0","ageSeconds":4,"attempts":3,"reason":"no","#,
            r#""cause":"deadLetter","diedAt":"1970-01-01T00:00:02.000Z","time":"1970-01-01T00:00:01.000Z","#,
            r#""revision":7,"dataType":"json","data":{"b":1.50,"a":1e400}}"#
        );
        let entry = to_entry(&listed, Time(5_999), ClockOffset::default());
        assert_eq!(entry.unwrap().get(), expected);
    }

    #[test]
    fn null_keys_and_delivery_ids_are_refused() {
        assert!(parse_fields::<KeysBody>(b"{}").unwrap().keys.0.is_none());
        assert!(parse_fields::<KeysBody>(br#"{"keys":null}"#).is_err());
        let json = br#"{"keys":["00000000000000ab.9.0","00000000000000ab.9.0.12"]}"#;
        let body: KeysBody = parse_fields(json).unwrap();
        assert_eq!(body.parse_keys(), Err(1));
    }
}
