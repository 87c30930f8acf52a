//! Authentication and the concurrency limit for the admin API.
//!
//! The admin key is sent in `Authorization: Bearer`, a header that browsers never add automatically. So
//! another site cannot act for an operator, either by CSRF or by DNS rebinding.
//!
//! The admin key of `oncewire dev` is publicly known, and so protects nothing. If the gateway is configured
//! with that key, requests need no key. They must be local instead: both the peer's address and the `Host`
//! header must be loopback.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::HOST;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use hmac::digest::CtOutput;
use oncewire_core::session::{Account, HubId};
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use crate::auth::{Payer, bearer_token, url_from_authority};
use crate::config::{ActiveConfig, DEVELOPMENT_ADMIN_KEY, is_loopback};
use crate::rest::RestError;
use crate::telemetry::LogThrottle;

/// The maximum number of concurrent admin requests. It leaves the rest of the listener's capacity for health
/// checks and metrics.
pub(super) const REQUESTS_MAX: usize = 16;

/// Who has sent an authorized request, for the audit log. It is an extension of the request.
#[derive(Debug, Clone)]
pub(in crate::admin) struct Caller {
    pub name: String,
    /// `None` on the control socket.
    pub address: Option<IpAddr>,
}

/// The state of the [`authorize`] middleware.
pub(super) struct Access {
    config: ActiveConfig,
    /// Has `REQUESTS_MAX` permits. Each request holds one while it is in progress.
    permits: Semaphore,
    /// Limits how often a wrong key is logged.
    wrong_key_throttle: LogThrottle,
}

/// Middleware that passes a request on if it is authorized and within the concurrency limit.
pub(super) async fn authorize(
    State(access): State<Arc<Access>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Result<Response, RestError> {
    access.check(request.headers(), peer)?;
    // Operators belong to no hub.
    Payer::charge(request.extensions(), Account::application(HubId::default()));
    let _permit = access.permits.try_acquire().map_err(|_| {
        RestError::overloaded("Too many admin requests are in progress. Try again in a moment.")
    })?;
    request.extensions_mut().insert(Caller {
        name: "key:admin".to_owned(),
        address: Some(peer.ip()),
    });
    Ok(next.run(request).await)
}

impl Access {
    pub(super) fn new(config: ActiveConfig) -> Self {
        let wrong_key_throttle = LogThrottle::new("the admin API was called with a wrong key", "");
        Self {
            config,
            permits: Semaphore::new(REQUESTS_MAX),
            wrong_key_throttle,
        }
    }

    /// Checks that the admin API is enabled, that the request is not cross-origin, and that it has the admin
    /// key. If the configured key is the public one of `oncewire dev`, the request needs no key, but must be
    /// local.
    fn check(&self, headers: &HeaderMap, peer: SocketAddr) -> Result<(), RestError> {
        let config = self.config.get();
        let Some(key) = &config.admin_key else {
            let message = "The admin API is disabled. Set admin_key in the gateway's configuration, or ONCEWIRE_ADMIN_KEY.";
            return Err(RestError::new(
                StatusCode::NOT_FOUND,
                "Error.Admin.Disabled",
                "Request",
                message,
            ));
        };
        let key = key.expose();
        if headers
            .get("sec-fetch-site")
            .is_some_and(|site| site != "same-origin" && site != "none")
        {
            return Err(RestError::forbidden(
                "The admin API does not allow cross-origin requests.",
            ));
        }
        if key == DEVELOPMENT_ADMIN_KEY {
            let host = headers
                .get(HOST)
                .and_then(|host| url_from_authority("http", host.to_str().ok()?));
            let is_local =
                peer.ip().to_canonical().is_loopback() && host.as_ref().is_some_and(is_loopback);
            return if is_local {
                Ok(())
            } else {
                Err(RestError::forbidden(
                    "In development mode the admin API is available only at localhost or a loopback address.",
                ))
            };
        }
        let token = bearer_token(headers).ok_or_else(wrong_key)?;
        if digest(token) == digest(key) {
            return Ok(());
        }
        if self.wrong_key_throttle.should_log(Instant::now()) {
            tracing::warn!(peer = %peer.ip(), "the admin API was called with a wrong key");
        }
        Err(wrong_key())
    }
}

fn wrong_key() -> RestError {
    RestError::unauthorized(
        "The admin key is missing or wrong. Send it in the header Authorization: Bearer KEY.",
    )
}

/// Hashes a key for comparison. Digests have a fixed length, so they can be compared in constant time even if
/// the keys have different lengths.
fn digest(key: &str) -> CtOutput<Sha256> {
    CtOutput::new(Sha256::digest(key))
}
