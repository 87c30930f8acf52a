//! Deduplication of retried REST requests.
//!
//! A hub remembers requests by their ids for a time, its deduplication window. An application can
//! identify a request in two ways. The SDKs send `x-ms-client-request-id` with every request, and whether
//! that header deduplicates the request depends on the hub's `idempotency` setting. The headers of OASIS
//! Repeatable Requests 1.0 behave the same in every hub:
//!
//! | Request | Status | `Repeatability-Result` |
//! |---|---|---|
//! | a required header is missing, or a header is repeated or invalid | 400 | rejected |
//! | `Repeatability-First-Sent` is older than the window, or more than [`CLOCK_AHEAD_SECONDS_MAX`] in the future | 412 | rejected |
//! | the request may have been executed, but newer ones pushed it out of the window | 412 | rejected |
//! | the operation is `:pull` | 400 | rejected |
//! | a different request used the same id | 400 | rejected |
//! | the request failed because of a problem in the hub or the gateway | 5xx | rejected |
//! | any other first attempt or retry | the operation's own status | accepted |
//!
//! A repeatable request is one with the OASIS headers. How its retry is answered depends on the request:
//!
//! * A request that changed state, or was refused because of the hub's state, is recorded in the log with its
//!   outcome. A retry gets the original response, even after a crash if the store is durable.
//! * `:replay` and `:purge` are recorded without their number of messages. A retry gets 0, and is marked as a
//!   duplicate.
//! * `:append` is not recorded: its stream recognizes a retry. Nor is a `:cancel` that gets 404.
//! * An invalid request is not recorded. A retry fails validation again.
//! * `:generateToken` is not recorded. It uses the first-sent time as the token's time of issue, so a retry
//!   gets the same token.
//! * A read (`HEAD`, `GET`) is executed again, and may get a different response. It changes nothing, and the
//!   first response may be stale.

use std::time::{Duration, UNIX_EPOCH};

use axum::http::header::{CONTENT_TYPE, HeaderName};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use oncewire_core::log::{IdempotencyKey, RequestDigest, RequestParts};

use super::body::{METADATA_PREFIX, is_blank};
use super::error::RestError;
use super::route::OperationKind;
use super::{
    CLIENT_REQUEST_ID_HEADER, FIRST_SENT_HEADER, REJECTED, REPEATABILITY_ID_HEADER,
    REPEATABILITY_RESULT_HEADER, Request,
};
use crate::config::{HubSettings, Idempotency};
use crate::engine::clock_hint;

const REPEATABILITY_CLIENT_ID_HEADER: &str = "repeatability-client-id";
const ACCEPTED: HeaderValue = HeaderValue::from_static("accepted");
/// Maximum length of a request id or client id, in bytes.
const REQUEST_ID_BYTES_MAX: usize = 256;
/// How far the application's clock may be ahead of the gateway's, in seconds.
const CLOCK_AHEAD_SECONDS_MAX: u64 = 300;

/// The repeatability headers of a request.
#[derive(Debug)]
pub(super) struct RepeatabilityHeaders {
    id: String,
    client_id: Option<String>,
    /// The time of the first attempt, in seconds since the Unix epoch.
    pub(super) first_sent: u64,
}

impl RepeatabilityHeaders {
    /// Parses the headers, or returns `None` if they are absent. `window_seconds` is the hub's deduplication
    /// window, and `now` is the wall-clock time in seconds since the Unix epoch. Fails if a header is
    /// malformed or missing, or the first-sent time is too old or too far ahead.
    pub(super) fn parse(
        headers: &HeaderMap,
        window_seconds: u64,
        now: u64,
    ) -> Result<Option<Self>, RestError> {
        if !has_repeatability_header(headers) {
            return Ok(None);
        }
        let id = single_header(headers, REPEATABILITY_ID_HEADER)?
            .ok_or_else(|| malformed(REPEATABILITY_ID_HEADER))?;
        let client_id = single_header(headers, REPEATABILITY_CLIENT_ID_HEADER)?;
        let first_sent = single_header(headers, FIRST_SENT_HEADER)?.and_then(parse_http_date);
        let first_sent = first_sent.ok_or_else(|| malformed(FIRST_SENT_HEADER))?;
        let window =
            now.saturating_sub(window_seconds)..=now.saturating_add(CLOCK_AHEAD_SECONDS_MAX);
        if !window.contains(&first_sent) {
            let message = format!(
                "The request was first sent more than {window_seconds} s ago, or more than {CLOCK_AHEAD_SECONDS_MAX} s ahead. {}",
                clock_hint()
            );
            let status = StatusCode::PRECONDITION_FAILED;
            return Err(RestError::repeatability_rejected(
                status,
                FIRST_SENT_HEADER,
                message,
            ));
        }
        Ok(Some(Self {
            id: id.to_owned(),
            client_id: client_id.map(str::to_owned),
            first_sent,
        }))
    }
}

fn has_repeatability_header(headers: &HeaderMap) -> bool {
    let has_header = |name: &str| headers.get_all(name).iter().any(|value| !is_blank(value));
    [
        REPEATABILITY_ID_HEADER,
        REPEATABILITY_CLIENT_ID_HEADER,
        FIRST_SENT_HEADER,
    ]
    .into_iter()
    .any(has_header)
}

/// Fails if a pull has a repeatability header. Its response is not stored, so a retry could not get it again.
pub(super) fn check_not_repeatable(headers: &HeaderMap) -> Result<(), RestError> {
    if !has_repeatability_header(headers) {
        return Ok(());
    }
    let message = "A pull is not repeatable. If its response is lost, its messages are delivered again when \
                   their leases run out.";
    Err(RestError::repeatability_rejected(
        StatusCode::BAD_REQUEST,
        REPEATABILITY_ID_HEADER,
        message,
    ))
}

/// Returns the value of a header that may appear only once. Blank values are ignored. Fails if the header is
/// repeated, is not text, or exceeds `REQUEST_ID_BYTES_MAX`.
fn single_header<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> Result<Option<&'a str>, RestError> {
    let mut values = headers
        .get_all(name)
        .iter()
        .filter(|value| !is_blank(value));
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() || value.len() > REQUEST_ID_BYTES_MAX {
        return Err(malformed(name));
    }
    value.to_str().map(Some).map_err(|_| malformed(name))
}

fn malformed(name: &'static str) -> RestError {
    let message = format!(
        "A repeatable request needs exactly one `Repeatability-Request-ID` header of at most \
         {REQUEST_ID_BYTES_MAX} bytes, and exactly one `Repeatability-First-Sent` header with an HTTP date."
    );
    RestError::repeatability_rejected(StatusCode::BAD_REQUEST, name, message)
}

/// Parses an HTTP date into Unix seconds. Accepts only IMF-fixdate, the one format that senders may use.
fn parse_http_date(date: &str) -> Option<u64> {
    let time = httpdate::parse_http_date(date).ok()?;
    let seconds = time.duration_since(UNIX_EPOCH).ok()?.as_secs();
    (httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds)) == date).then_some(seconds)
}

/// Returns the key that identifies duplicates of a request, or `None` if it is not deduplicated. Request ids
/// are scoped to the caller, so callers with different identities do not collide.
pub(super) fn idempotency_key(
    request: &Request,
    settings: &HubSettings,
    body: &[u8],
) -> Result<Option<IdempotencyKey>, RestError> {
    let Request {
        head,
        call,
        caller,
        repeatability,
        ..
    } = request;
    let headers = identifying_headers(&head.headers);
    let digest = |id: &str, client_id| {
        RequestDigest::of(RequestParts {
            id: &caller.scoped_request_id(id),
            client_id,
            method: head.method.as_str(),
            target: head
                .uri
                .path_and_query()
                .map_or("", |target| target.as_str()),
            headers: &headers,
            body,
        })
    };
    let window_size = request.id_window.ids_max;
    let window_seconds = request.id_window.seconds;
    if let Some(RepeatabilityHeaders {
        id,
        client_id,
        first_sent,
    }) = repeatability
    {
        return Ok(Some(IdempotencyKey {
            digest: digest(id, client_id.as_deref()),
            // A retry is accepted until one window after the first-sent time, and that time may be up to
            // `CLOCK_AHEAD_SECONDS_MAX` in the future. So the hub must remember the request for the sum of
            // the two.
            window_seconds: window_seconds + CLOCK_AHEAD_SECONDS_MAX as u32,
            window_size,
            first_sent_at: Some(*first_sent),
        }));
    }
    let is_deduplicated = match settings.idempotency {
        // Also deduplicate `:fence`, with which an instance of a producer starts a new producer epoch.
        // Otherwise a late retry from an old instance would start yet another epoch, and so lock out the
        // instance that has replaced it. Likewise, a late retry of a purge would drop newer messages, and
        // that of a replay or a `PATCH` would undo what has happened since. That of `:cancel` would get 404,
        // or end a newer stream.
        Idempotency::Sends => {
            use OperationKind::{CancelStream, FenceProducer, PatchSubscription, Purge, Replay};
            call.kind.sends_or_settles()
                || matches!(
                    call.kind,
                    CancelStream | FenceProducer | PatchSubscription | Purge | Replay
                )
        }
        Idempotency::Off => false,
    };
    let id = match head.headers.get(CLIENT_REQUEST_ID_HEADER) {
        Some(id) if is_deduplicated && !is_blank(id) => id,
        _ => return Ok(None),
    };
    let id = id
        .to_str()
        .ok()
        .filter(|id| id.len() <= REQUEST_ID_BYTES_MAX)
        .ok_or_else(|| {
            let message = format!(
                "The request id must be ASCII text of at most {REQUEST_ID_BYTES_MAX} bytes."
            );
            RestError::bad_request(CLIENT_REQUEST_ID_HEADER, message)
        })?;
    let digest = digest(id, None);
    Ok(Some(IdempotencyKey {
        digest,
        window_seconds,
        window_size,
        first_sent_at: None,
    }))
}

/// Returns the headers that identify a request together with its method, target and body. They are sorted by
/// name, and values of the same name keep their order.
///
/// The header with the producer epoch is left out. So if a producer's new instance repeats a request of the
/// old one, it is recognized as a duplicate.
fn identifying_headers(headers: &HeaderMap) -> Vec<(&str, &[u8])> {
    let is_identifying = |name: &str| {
        name == CONTENT_TYPE.as_str()
            || name == FIRST_SENT_HEADER
            || name.starts_with(METADATA_PREFIX)
    };
    // An empty content type counts as absent, but an empty metadata value is significant.
    let is_present =
        |name: &HeaderName, value: &HeaderValue| name != CONTENT_TYPE || !is_blank(value);
    let selected = headers
        .iter()
        .filter(|(name, value)| is_identifying(name.as_str()) && is_present(name, value));
    let mut selected: Vec<_> = selected
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect();
    selected.sort_by_key(|(name, _)| *name);
    selected
}

/// Sets `Repeatability-Result` unless it is already set: `rejected` for a 5xx response, otherwise
/// `accepted`.
pub(super) fn set_result_header(response: &mut Response) {
    let result = if response.status().is_server_error() {
        REJECTED
    } else {
        ACCEPTED
    };
    response
        .headers_mut()
        .entry(REPEATABILITY_RESULT_HEADER)
        .or_insert(result);
}
