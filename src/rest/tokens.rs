//! Generates client access tokens for applications that do not sign their own, and revokes a user's tokens.

use axum::Json;
use axum::http::header::CACHE_CONTROL;
use axum::response::{IntoResponse, Response};
use oncewire_core::log::IssueTime;
use serde_json::json;

use super::error::RestError;
use super::{Request, RestApi, history, route};
use crate::auth::{CLOCK_SKEW_SECONDS, ClientGrant, SignError};
use crate::engine::{self, Action};

/// Default token lifetime, in minutes.
const DEFAULT_LIFETIME_MINUTES: u32 = 60;

/// Handles `:generateToken`: signs a client token for the hub.
pub(super) fn generate(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let Request {
        call,
        query,
        repeatability,
        ..
    } = request;
    match query.get("clientType")? {
        None => {}
        Some(kind) if kind.eq_ignore_ascii_case("default") => {}
        Some(kind) if kind.eq_ignore_ascii_case("mqtt") => {
            return Err(RestError::not_implemented(
                "clientType",
                "MQTT clients are not supported.",
            ));
        }
        Some(kind) if kind.eq_ignore_ascii_case("socketio") => {
            return Err(RestError::not_implemented(
                "clientType",
                "Socket.IO clients are not supported.",
            ));
        }
        Some(_) => return Err(RestError::bad_request("clientType", "Invalid client type.")),
    }
    let minutes = query
        .number("minutesToExpire", 1..=i32::MAX as u32)?
        .unwrap_or(DEFAULT_LIFETIME_MINUTES);
    let roles: Vec<String> = query.get_all("role").map(str::to_owned).collect();
    let groups: Vec<String> = query.get_all("group").map(str::to_owned).collect();
    let group_names = groups
        .iter()
        .map(|group| route::parse_group_name("group", group));
    if !api
        .engine
        .is_within_group_limit(&group_names.collect::<Result<Vec<_>, _>>()?)
    {
        return Err(RestError::bad_request(
            "group",
            "A session can't be in so many groups.",
        ));
    }
    let user_id = query.get("userId")?;
    if user_id == Some("") {
        let message = "The user is empty. For an anonymous token, leave the parameter out.";
        return Err(RestError::bad_request("userId", message));
    }
    let grant = ClientGrant {
        endpoint: &api.base_url(request)?,
        hub: &call.hub_as_given,
        user_id,
        roles: &roles,
        groups: &groups,
        validity_seconds: u64::from(minutes) * 60,
    };
    // For a repeatable request, the token's issue time is the time at which the request was first sent, so
    // that a retry gets the same token.
    let first_sent = repeatability.as_ref().map(|headers| headers.first_sent);
    let issued_at = first_sent.map_or_else(engine::issue_time, IssueTime::from_unix_seconds);
    let token = api
        .identity
        .local_keys()
        .sign_client_token(&grant, issued_at);
    let token = token.map_err(|error| match error {
        SignError::BadUser => RestError::bad_request("userId", format!("Invalid user: {error}.")),
        SignError::BadEndpoint | SignError::Failed => RestError::unavailable(),
    })?;
    let body = Json(json!({ "token": token }));
    Ok(([(CACHE_CONTROL, "no-store")], body).into_response())
}

/// Returns the action of `:revokeTokens`.
pub(super) fn revocation(request: &Request) -> Result<Action, RestError> {
    let now = engine::issue_time();
    let issued_before = match request.query.get("issuedBefore")? {
        Some(text) => parse_issued_before(text, now)?,
        None => now,
    };
    Ok(Action::RevokeTokens {
        user_id: request.call.user_id()?,
        issued_before,
    })
}

fn parse_issued_before(text: &str, now: IssueTime) -> Result<IssueTime, RestError> {
    let Some(nanoseconds) = history::parse_nanoseconds(text) else {
        let message = "issuedBefore must be a time in RFC 3339, such as 2026-01-31T12:00:00.250Z.";
        return Err(RestError::bad_request("issuedBefore", message));
    };
    let time = IssueTime(nanoseconds.div_ceil(1000));
    // A revocation can't be taken back, so a wrong clock must not lock a user out for long.
    if time.0.saturating_sub(now.0) > IssueTime::from_unix_seconds(CLOCK_SKEW_SECONDS).0 {
        let message = format!(
            "issuedBefore is more than {CLOCK_SKEW_SECONDS} s ahead of the gateway's clock. {}",
            engine::clock_hint()
        );
        return Err(RestError::bad_request("issuedBefore", message));
    }
    Ok(time)
}
