//! Deduplication of retried REST requests.
//!
//! An application can identify a request in two ways. The SDKs send `x-ms-client-request-id` with every
//! request, and its effect depends on the hub's `idempotency` setting. The headers of OASIS Repeatable
//! Requests 1.0 behave the same in every hub:
//!
//! | Request | Status | `Repeatability-Result` |
//! |---|---|---|
//! | a required header is missing, or a header is repeated or invalid | 400 | rejected |
//! | `Repeatability-First-Sent` is older than the window, or more than [`AHEAD_SECONDS_MAX`] in the future | 412 | rejected |
//! | it may have been executed, but newer requests have evicted its entry | 412 | rejected |
//! | a different request used the same id | 400 | rejected |
//! | it was not executed because of a problem in the hub or the gateway | 5xx | rejected |
//! | any other first attempt or retry | the operation's | accepted |
//!
//! A request that changes state, or that is refused because of the hub's state, is recorded in the log with
//! its outcome. A retry gets the original response, even after a crash. An invalid request simply fails
//! validation again. A client token is derived from the first-sent time, so a retry gets the same token. Only
//! reads (`HEAD`, `GET`) are evaluated again: they change nothing, and the first response may be stale.

use std::time::{Duration, UNIX_EPOCH};

use axum::http::header::{CONTENT_TYPE, HeaderName};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use oncewire_protocol::log::{IdempotencyKey, RequestName, RequestParts};

use super::body::{METADATA_PREFIX, is_blank};
use super::error::RestError;
use super::route::Kind;
use super::{CLIENT_REQUEST_ID, FIRST_SENT, REJECTED, REPEATABLE_ID, RESULT, Request};
use crate::config::{HubSettings, Idempotency};

const REPEATABLE_CLIENT_ID: &str = "repeatability-client-id";
const ACCEPTED: HeaderValue = HeaderValue::from_static("accepted");
/// Maximum length of a request id or client id, in bytes.
const REQUEST_ID_BYTES_MAX: usize = 256;
/// How far the application's clock may be ahead of the gateway's, in seconds.
const AHEAD_SECONDS_MAX: u64 = 300;

/// The repeatability headers of a request.
#[derive(Debug)]
pub(super) struct Repeatable {
    id: String,
    client_id: Option<String>,
    /// The time of the first attempt, in seconds since the Unix epoch.
    pub(super) first_sent: u64,
}

impl Repeatable {
    /// Parses the headers, or returns `None` if they are absent. `window_seconds` is the hub's deduplication
    /// window, and `now` is the wall-clock time in seconds since the Unix epoch.
    pub(super) fn of(headers: &HeaderMap, window_seconds: u64, now: u64) -> Result<Option<Self>, RestError> {
        let says = |name: &str| headers.get_all(name).iter().any(|value| !is_blank(value));
        if ![REPEATABLE_ID, REPEATABLE_CLIENT_ID, FIRST_SENT].iter().any(|name| says(name)) {
            return Ok(None);
        }
        let id = one(headers, REPEATABLE_ID)?.ok_or_else(|| malformed(REPEATABLE_ID))?;
        let client_id = one(headers, REPEATABLE_CLIENT_ID)?;
        let first_sent =
            one(headers, FIRST_SENT)?.and_then(seconds_of).ok_or_else(|| malformed(FIRST_SENT))?;
        if first_sent.saturating_add(window_seconds) < now
            || first_sent > now.saturating_add(AHEAD_SECONDS_MAX)
        {
            let message = format!(
                "The request was first sent more than {window_seconds} s ago, or more than {AHEAD_SECONDS_MAX} s ahead."
            );
            return Err(RestError::rejected(StatusCode::PRECONDITION_FAILED, FIRST_SENT, message));
        }
        Ok(Some(Self { id: id.to_owned(), client_id: client_id.map(str::to_owned), first_sent }))
    }
}

/// Returns the value of a header that may appear only once. Blank values are ignored.
fn one<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<Option<&'a str>, RestError> {
    let mut values = headers.get_all(name).iter().filter(|value| !is_blank(value));
    let value = match (values.next(), values.next()) {
        (None, _) => return Ok(None),
        (Some(value), None) => value.to_str().ok(),
        (Some(_), Some(_)) => None,
    };
    let value = value.filter(|value| value.len() <= REQUEST_ID_BYTES_MAX);
    value.map(Some).ok_or_else(|| malformed(name))
}

fn malformed(name: &'static str) -> RestError {
    let message = format!(
        "A repeatable request has one `Repeatability-Request-ID` of at most {REQUEST_ID_BYTES_MAX} bytes and one \
         `Repeatability-First-Sent`, a date as `Date` has it."
    );
    RestError::rejected(StatusCode::BAD_REQUEST, name, message)
}

/// Parses an HTTP date into Unix seconds. Accepts only IMF-fixdate, the one format that senders may use.
fn seconds_of(date: &str) -> Option<u64> {
    let time = httpdate::parse_http_date(date).ok()?;
    let seconds = time.duration_since(UNIX_EPOCH).ok()?.as_secs();
    (httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds)) == date).then_some(seconds)
}

/// Returns the key that identifies duplicates of a request, or `None` if it is not deduplicated. Each caller
/// has its own ids.
pub(super) fn key(
    request: &Request,
    settings: &HubSettings,
    body: &[u8],
) -> Result<Option<IdempotencyKey>, RestError> {
    let Request { head, call, caller, repeatable, .. } = request;
    let headers = telling_headers(&head.headers);
    let name = |id: &str, client_id| {
        RequestName::of(RequestParts {
            id: &caller.scoped(id),
            client_id,
            method: head.method.as_str(),
            target: head.uri.path_and_query().map_or("", |target| target.as_str()),
            headers: &headers,
            body,
        })
    };
    let bound = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    let window_requests = bound(settings.idempotency_requests_max as u64);
    if let Some(Repeatable { id, client_id, first_sent }) = repeatable {
        let key = IdempotencyKey {
            name: name(id, client_id.as_deref()),
            // The window starts at the first-sent time, which may be in the future.
            window_seconds: bound(settings.idempotency_window_seconds.saturating_add(AHEAD_SECONDS_MAX)),
            window_requests,
            first_sent: Some(*first_sent),
            is_strict: true,
        };
        return Ok(Some(key));
    }
    let is_meant = match settings.idempotency {
        Idempotency::Sends | Idempotency::Strict => call.kind == Kind::Send,
        Idempotency::All => true,
        Idempotency::Off => false,
    };
    let Some(id) = head.headers.get(CLIENT_REQUEST_ID).filter(|id| is_meant && !is_blank(id)) else {
        return Ok(None);
    };
    let id = id.to_str().ok().filter(|id| id.len() <= REQUEST_ID_BYTES_MAX).ok_or_else(|| {
        let message = format!("The request id is no text of at most {REQUEST_ID_BYTES_MAX} bytes.");
        RestError::bad_request(CLIENT_REQUEST_ID, message)
    })?;
    let key = IdempotencyKey {
        name: name(id, None),
        window_seconds: bound(settings.idempotency_window_seconds),
        window_requests,
        first_sent: None,
        is_strict: settings.idempotency == Idempotency::Strict,
    };
    Ok(Some(key))
}

/// Returns the headers that identify a request together with its method, target and body. They are sorted by
/// name, and values of the same name keep their order.
fn telling_headers(headers: &HeaderMap) -> Vec<(&str, &[u8])> {
    let tells =
        |name: &str| name == CONTENT_TYPE.as_str() || name == FIRST_SENT || name.starts_with(METADATA_PREFIX);
    // An empty content type counts as absent, but an empty metadata value is significant.
    let is_there = |name: &HeaderName, value: &HeaderValue| name != CONTENT_TYPE || !is_blank(value);
    let telling = headers.iter().filter(|(name, value)| tells(name.as_str()) && is_there(name, value));
    let mut telling: Vec<_> = telling.map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    telling.sort_by_key(|(name, _)| *name);
    telling
}

/// Sets `Repeatability-Result` unless it is already set: `rejected` for a 5xx response, otherwise `accepted`.
pub(super) fn tell_result(response: &mut Response) {
    let result = if response.status().is_server_error() { REJECTED } else { ACCEPTED };
    response.headers_mut().entry(RESULT).or_insert(result);
}
