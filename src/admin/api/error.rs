//! The errors of the admin API and their HTTP responses.

use axum::Json;
use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_protocol::log::SubscriptionError;

use super::responses::ErrorBody;
use crate::engine::{BacklogError, CommandError};

/// An error of the admin API. Its text becomes the `message` of the response.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminError {
    #[error(
        "The admin API is disabled. Set admin_key in the gateway's configuration, or ONCEWIRE_ADMIN_KEY."
    )]
    Disabled,
    #[error("The admin key is missing or wrong. Send it in the header Authorization: Bearer KEY.")]
    Unauthorized,
    #[error("The admin API does not allow cross-origin requests.")]
    CrossOrigin,
    #[error(
        "In development mode the admin API is available only at localhost or a loopback address."
    )]
    NotLoopback,
    #[error("{0}")]
    BadRequest(String),
    #[error("There is no such operation. Try /admin/api/overview.")]
    NoSuchOperation,
    #[error("This hub has no such connection. It may have ended.")]
    NoSuchConnection,
    #[error("This hub has no such subscription. It may have been deleted.")]
    NoSuchSubscription,
    #[error("Some of these messages are lost. Restore a backup, or give the lost messages up.")]
    MessagesLost,
    #[error("{0}")]
    Conflict(String),
    #[error("Too many admin requests are in progress. Try again in a moment.")]
    Busy,
    #[error("The hub is currently unavailable. Check /api/health and the log, and try again.")]
    Unavailable,
    #[error("{0}")]
    BackupFailed(String),
}

impl AdminError {
    /// Returns the HTTP status and the stable error code.
    pub(super) fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Self::Disabled => (StatusCode::NOT_FOUND, "disabled"),
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, "unauthorized"),
            Self::CrossOrigin | Self::NotLoopback => (StatusCode::FORBIDDEN, "forbidden"),
            Self::BadRequest(_) => (StatusCode::BAD_REQUEST, "bad_request"),
            Self::NoSuchOperation | Self::NoSuchConnection | Self::NoSuchSubscription => {
                (StatusCode::NOT_FOUND, "not_found")
            }
            Self::MessagesLost => (StatusCode::CONFLICT, "messages_lost"),
            Self::Conflict(_) => (StatusCode::CONFLICT, "conflict"),
            Self::Busy => (StatusCode::SERVICE_UNAVAILABLE, "busy"),
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            Self::BackupFailed(_) => (StatusCode::INTERNAL_SERVER_ERROR, "backup_failed"),
        }
    }
}

impl From<CommandError> for AdminError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Subscription(SubscriptionError::NotFound) => Self::NoSuchSubscription,
            CommandError::Unavailable => Self::Unavailable,
            error => Self::Conflict(format!("The change is refused: {error}.")),
        }
    }
}

impl From<BacklogError> for AdminError {
    fn from(error: BacklogError) -> Self {
        match error {
            BacklogError::Lost => Self::MessagesLost,
            BacklogError::Command(error) => error.into(),
        }
    }
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        let (status, code) = self.status_and_code();
        let body = ErrorBody {
            code: code.to_owned(),
            message: self.to_string(),
        };
        let mut response = (status, Json(body)).into_response();
        if status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
