//! Authentication and the concurrency limit for the admin API.
//!
//! The key is sent in a header that browsers never add automatically. So another site cannot act for an
//! operator, either by CSRF or by DNS rebinding. Development mode has no secret key, so it requires a
//! loopback peer and `Host` instead.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::HeaderMap;
use axum::http::header::HOST;
use axum::middleware::Next;
use axum::response::Response;
use hmac::digest::CtOutput;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use super::error::AdminError;
use crate::auth::{bearer_token, dialled};
use crate::config::{Current, DEVELOPMENT_ADMIN_KEY, is_loopback};
use crate::telemetry::Episode;

/// The maximum number of concurrent admin requests. It leaves the rest of the listener's capacity for health
/// checks and metrics.
pub(super) const REQUESTS_MAX: usize = 16;

pub(super) struct Access {
    config: Current,
    places: Semaphore,
    wrong_keys: Episode,
}

pub(super) async fn guard(
    State(access): State<Arc<Access>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Result<Response, AdminError> {
    access.check(request.headers(), from)?;
    let _place = access.places.try_acquire().map_err(|_| AdminError::Busy)?;
    Ok(next.run(request).await)
}

impl Access {
    pub(super) fn new(config: Current) -> Self {
        let wrong_keys = Episode::new("the admin API was called with a wrong key", "");
        Self { config, places: Semaphore::new(REQUESTS_MAX), wrong_keys }
    }

    fn check(&self, headers: &HeaderMap, from: SocketAddr) -> Result<(), AdminError> {
        let config = self.config.get();
        let key = config.admin_key.as_ref().ok_or(AdminError::Off)?.expose();
        if headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none") {
            return Err(AdminError::ForeignPage);
        }
        if key == DEVELOPMENT_ADMIN_KEY {
            let host = headers.get(HOST).and_then(|host| dialled("http", host.to_str().ok()?));
            let is_local = from.ip().to_canonical().is_loopback() && host.as_ref().is_some_and(is_loopback);
            return if is_local { Ok(()) } else { Err(AdminError::ForeignHost) };
        }
        if digest(bearer_token(headers).ok_or(AdminError::Unauthorized)?) == digest(key) {
            return Ok(());
        }
        if self.wrong_keys.is_news(Instant::now()) {
            tracing::warn!(from = %from.ip(), "the admin API is called with a wrong key");
        }
        Err(AdminError::Unauthorized)
    }
}

/// Hashes a key. Digests compare in constant time, even for keys of different lengths.
fn digest(key: &str) -> CtOutput<Sha256> {
    CtOutput::new(Sha256::digest(key))
}
