//! The errors of the demo page's HTTP endpoints, and their HTTP status codes.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::{QUEUES_MAX, STALL_MILLISECONDS_MAX, USER_BYTES_MAX, json_response};

/// The reason for refusing a request. The error message is sent to the client and never quotes the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum DemoError {
    /// The `Host` header names neither a loopback host nor the host of one of the configured `public_urls`.
    /// This may be DNS rebinding, in which an attacker points their own domain at the gateway's address.
    #[error("this host is neither loopback nor one of public_urls")]
    ForeignHost,
    /// The `Origin` header names another site, or is missing because the sender is not a browser.
    #[error("the Origin header is required and must name this site")]
    ForeignOrigin,
    /// The content type is not JSON, so an HTML form on another site could have sent the request.
    #[error("the content type must be application/json")]
    NotJson,
    /// Reading the body failed.
    #[error("the body can't be read")]
    UnreadableBody,
    /// The body exceeds `BODY_BYTES_MAX`.
    #[error("the body is too large")]
    BodyTooLarge,
    /// The body is not JSON, or its fields don't match the endpoint.
    #[error("the body is not a JSON object with the expected fields")]
    BadBody,
    /// The user name for the requested access token is empty, too long or invalid.
    #[error(
        "the user name must have 1 to {USER_BYTES_MAX} bytes, and {}",
        crate::auth::USER_RULE
    )]
    BadUser,
    /// The session that the request names has no socket on this gateway, does not exist, or is not in one of
    /// the demo's hubs.
    #[error("the session has no socket on this gateway")]
    NoSocket,
    /// The duration of a stall, a simulated pause of a socket, is zero or too long.
    #[error("a stall must last 1 to {STALL_MILLISECONDS_MAX} milliseconds")]
    BadStall,
    /// The request asks the gateway to kill itself, but no supervisor process would restart it.
    /// `oncewire dev` has such a supervisor.
    #[error("no supervisor would restart this gateway; use oncewire dev")]
    NoSupervisor,
    /// The page's visitors have as many subscriptions as they may.
    #[error("the demo has {QUEUES_MAX} queues already; try again in a few minutes")]
    TooManyQueues,
    /// The demo's hub can't be opened, or can't store a subscription.
    #[error("the demo's hub is unavailable")]
    Unavailable,
    /// Signing the access token failed.
    #[error("can't sign an access token")]
    SigningFailed,
}

impl DemoError {
    fn status(self) -> StatusCode {
        match self {
            Self::ForeignHost | Self::ForeignOrigin => StatusCode::FORBIDDEN,
            Self::NotJson => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::UnreadableBody | Self::BadBody | Self::BadUser | Self::BadStall => {
                StatusCode::BAD_REQUEST
            }
            Self::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NoSocket => StatusCode::NOT_FOUND,
            Self::NoSupervisor => StatusCode::CONFLICT,
            Self::TooManyQueues => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::SigningFailed => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl IntoResponse for DemoError {
    fn into_response(self) -> Response {
        let status = self.status();
        tracing::debug!(status = status.as_u16(), reason = %self, "demo request refused");
        (status, json_response(json!({ "error": self.to_string() }))).into_response()
    }
}
