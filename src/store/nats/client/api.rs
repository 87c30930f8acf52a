//! Classifies the errors of the JetStream API, and makes best-effort queries to it.

use std::error::Error;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use async_nats::StatusCode;
use async_nats::jetstream::context::{
    CreateStreamError, CreateStreamErrorKind, GetStreamError, GetStreamErrorKind, RequestError,
    RequestErrorKind,
};
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::{
    PurgeError, PurgeErrorKind, RawMessageError, RawMessageErrorKind,
};
use async_nats::jetstream::{self, ErrorCode};
use serde::de::DeserializeOwned;

use super::router::Requester;
use crate::store::error::{definite, in_doubt};
use crate::store::nats::errors::{misconfigured, transient};
use crate::store::{StoreError, StoreErrorCause};
use crate::telemetry::LogThrottle;

/// The hint in the error message for a request that no NATS server is listening for.
pub const NO_RESPONDERS_ADVICE: &str = "are most of the servers up, with JetStream?";

const PARSE_FAILURE: &str = "a JetStream response can't be parsed, so a full NATS account or an isolated server may go unnoticed";
static PARSE_FAILURE_THROTTLE: LazyLock<LogThrottle> =
    LazyLock::new(|| LogThrottle::new(PARSE_FAILURE, ""));

/// A failed JetStream request. The `async_nats` library has one error type per operation, and they all
/// convert to this.
pub struct ApiError {
    /// The code of JetStream's error response, or `None` if no valid error response was received.
    pub code: Option<ErrorCode>,
    text: String,
}

impl ApiError {
    /// Converts a failure to send a request or to parse its response.
    pub fn without_response(error: &(dyn Error + 'static)) -> Self {
        let request_error = error
            .downcast_ref()
            .or_else(|| error.source()?.downcast_ref());
        let text = match request_error.map(RequestError::kind) {
            // The library's own text would claim that a resource does not exist.
            Some(RequestErrorKind::NoResponders) => {
                format!("no server responds: {NO_RESPONDERS_ADVICE}")
            }
            _ => error.to_string(),
        };
        Self { code: None, text }
    }
}

impl From<jetstream::Error> for ApiError {
    fn from(response: jetstream::Error) -> Self {
        Self {
            code: Some(response.error_code()),
            text: response.to_string(),
        }
    }
}

/// Converts an error of the NATS client whose kind may hold the server's response.
macro_rules! from_client_error {
    ($error:ident, $kind:ident) => {
        impl From<$error> for ApiError {
            fn from(error: $error) -> Self {
                match error.kind() {
                    $kind::JetStream(response) => response.into(),
                    _ => Self::without_response(&error),
                }
            }
        }
    };
}

from_client_error!(CreateStreamError, CreateStreamErrorKind);
from_client_error!(GetStreamError, GetStreamErrorKind);
from_client_error!(PurgeError, PurgeErrorKind);

impl From<RawMessageError> for ApiError {
    fn from(error: RawMessageError) -> Self {
        match error.kind() {
            RawMessageErrorKind::JetStream(response) => response.into(),
            RawMessageErrorKind::NoMessageFound => Self {
                code: Some(ErrorCode::NO_MESSAGE_FOUND),
                text: error.to_string(),
            },
            _ => Self::without_response(&error),
        }
    }
}

impl From<ApiError> for StoreError {
    /// Classifies an error as definite (the request had no effect) only if it has a code that NATS returns
    /// before it starts to replicate the message. Other codes, and failures without a response, are
    /// indefinite: the request may have taken effect.
    fn from(ApiError { code, text }: ApiError) -> Self {
        let needs_change = |advice| misconfigured(format!("{text}: {advice}"));
        let is_unreservable = code == Some(ErrorCode::STORAGE_RESOURCES_EXCEEDED)
            || (code == Some(ErrorCode::CLUSTER_NO_PEERS)
                && text.contains("insufficient storage")
                && !text.contains("offline"));
        match code.unwrap_or_default() {
            ErrorCode::ACCOUNT_RESOURCES_EXCEEDED | ErrorCode::INSUFFICIENT_RESOURCES => definite(
                StoreErrorCause::Full(format!("{text}: give JetStream more file storage")),
            ),
            // This failure is definite: a stream that refuses messages when full (`discard: new`) checks its
            // size before it replicates a message.
            ErrorCode::STREAM_STORE_FAILED if text.contains("maximum bytes exceeded") => {
                definite(StoreErrorCause::Full(format!(
                    "{text}: raise the stream's max_bytes with `nats stream edit`"
                )))
            }
            _ if is_unreservable => definite(StoreErrorCause::Full(format!(
                "{text}: NATS can't reserve a new stream's max_bytes. Give the account or the servers more \
                 file storage, or remove a hub"
            ))),
            // The NATS account requires a `max_bytes` on each stream. A retry can succeed, because it queries
            // the account's limits again and then sets one.
            ErrorCode::STREAM_MAX_BYTES_REQUIRED => transient(text),
            ErrorCode::NO_LIMITS => {
                needs_change("set nats_replicas to a tier that the NATS account has")
            }
            ErrorCode::CLUSTER_NO_PEERS => transient(format!(
                "{text}: a new stream needs nats_replicas running servers"
            )),
            ErrorCode::MAXIMUM_STREAMS_LIMIT => {
                needs_change("raise max_streams of the NATS account")
            }
            ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT => {
                needs_change("enable JetStream for the NATS account")
            }
            ErrorCode::STREAM_SUBJECT_OVERLAP => needs_change("choose another nats_prefix"),
            ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED => {
                needs_change("run three NATS servers as a cluster, or set nats_replicas = 1")
            }
            ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM
            | ErrorCode::STREAM_SEALED
            | ErrorCode::STREAM_TOO_MANY_REQUESTS
            | ErrorCode::STREAM_WRONG_LAST_SEQUENCE => transient(text),
            _ => in_doubt(transient(text)),
        }
    }
}

/// Makes one request without a body to the JetStream API. Returns `None` if it fails, is refused or times
/// out. A response that is not a valid `T` also yields `None`, and logs a throttled warning.
///
/// Use this function for requests that are repeated throughout an outage, because a [`jetstream::Context`]
/// leaks memory for each unanswered request.
pub async fn query<T: DeserializeOwned>(
    requester: &Requester,
    subject: String,
    time_limit: Duration,
) -> Option<T> {
    let message = requester
        .timeout(time_limit, requester.ask(subject.clone()))
        .await??;
    if message.status == Some(StatusCode::NO_RESPONDERS) {
        return None;
    }
    match serde_json::from_slice::<Response<T>>(&message.payload) {
        Ok(Response::Ok(response)) => Some(response),
        Ok(Response::Err { .. }) => None,
        Err(_) => {
            if PARSE_FAILURE_THROTTLE.should_log(Instant::now()) {
                // `Response` is an untagged serde enum, so its error does not name the field at fault. Parse
                // the response again as `T` for a better error.
                let error = serde_json::from_slice::<T>(&message.payload)
                    .err()
                    .map(|error| error.to_string());
                tracing::warn!(%subject, error = error.as_deref(), "{PARSE_FAILURE}");
            }
            None
        }
    }
}
