//! A single HTTP request to an event handler, with a size limit on the response. Retries and timeouts are up
//! to the caller.

use std::time::Duration;

use axum::http::{HeaderMap, Request, StatusCode};
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Limited};
use reqwest::Body;

use super::memory::{BudgetExhausted, RESPONSE_BYTES_MAX, ResponseReservation};
use super::request::BadHeader;
use crate::http::{HttpClient, NetworkError};
use crate::telemetry::EventFailure;

/// The most bytes of a non-2xx body that are read and discarded, so that the connection can be reused.
const DISCARDED_BYTES_MAX: usize = 16 * 1024;

/// The reason that an event got no usable response. Error messages never quote the request or the response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    /// The handler has not given permission to send events (abuse protection).
    #[error("the event handler does not allow requests from this gateway")]
    NotAllowed,
    /// The handler has answered the request for that permission with 404.
    #[error("the event handler's validation got 404")]
    NoRoute,
    /// No valid URL can be built for the event.
    #[error("the event's URL is too long")]
    BadUrl,
    /// The timeout, which covers all attempts, expired.
    #[error("no response in {} s", .0.as_secs())]
    TimedOut(Duration),
    /// The handler can't be reached, or the connection was lost. A retry may succeed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The request can't be built, because a header value is invalid.
    #[error(transparent)]
    InvalidRequest(#[from] BadHeader),
    /// The memory budget for responses is exhausted.
    #[error(transparent)]
    OutOfMemory(#[from] BudgetExhausted),
    /// The response body exceeds the size limit.
    #[error("the response is larger than {RESPONSE_BYTES_MAX} bytes")]
    TooLarge,
    /// The response has an unsupported content encoding.
    #[error("the response has a content encoding other than a single gzip")]
    UnknownEncoding,
    /// The response body can't be decompressed.
    #[error("the response's body does not match its content encoding")]
    BadEncoding,
}

impl ExchangeError {
    /// Returns the metric label for this failure.
    pub(super) fn label(&self) -> EventFailure {
        match self {
            Self::NotAllowed | Self::NoRoute => EventFailure::NotAllowed,
            Self::OutOfMemory(_) => EventFailure::Busy,
            Self::TimedOut(_) => EventFailure::TimedOut,
            Self::Network(_) => EventFailure::Network,
            Self::TooLarge | Self::UnknownEncoding | Self::BadEncoding => {
                EventFailure::InvalidResponse
            }
            Self::BadUrl | Self::InvalidRequest(_) => EventFailure::InvalidRequest,
        }
    }

    /// Returns true if a retry can't succeed.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(
            self.label(),
            EventFailure::InvalidResponse | EventFailure::InvalidRequest
        )
    }
}

/// A handler's response. The body is empty unless the status is 2xx.
pub(super) struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// The memory reserved for the body.
    pub reservation: ResponseReservation,
}

/// Sends a request once and reads the response. The body of a 2xx response is charged to `reservation`. The
/// body of any other response is discarded. Redirects are not followed.
pub(super) async fn send(
    client: &HttpClient,
    request: Request<Bytes>,
    mut reservation: ResponseReservation,
) -> Result<HttpResponse, ExchangeError> {
    let (parts, body) = client.send(request).await?.into_parts();
    let body = if parts.status.is_success() {
        read_body(body, &mut reservation).await?
    } else {
        // Ignore errors here, because only the status matters.
        let _ = Limited::new(body, DISCARDED_BYTES_MAX).collect().await;
        Bytes::new()
    };
    Ok(HttpResponse {
        status: parts.status,
        headers: parts.headers,
        body,
        reservation,
    })
}

async fn read_body(
    mut body: Body,
    reservation: &mut ResponseReservation,
) -> Result<Bytes, ExchangeError> {
    let mut buffer = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(NetworkError::from)?.into_data() else {
            continue;
        };
        let total_bytes = buffer.len() + data.len();
        if total_bytes > RESPONSE_BYTES_MAX {
            return Err(ExchangeError::TooLarge);
        }
        reservation.grow_to(total_bytes)?;
        buffer.extend_from_slice(&data);
    }
    Ok(buffer.freeze())
}
