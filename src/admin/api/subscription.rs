//! The admin API handlers that show and change one subscription, and list, replay and purge its messages.
//!
//! Each change needs a JSON body. A page of another site can't send one without a preflight request, even in a
//! browser that does not say where a request comes from.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request, State};
use axum::http::request::Parts;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use oncewire_protocol::hub::{ListedMessage, SubscriptionStatus};
use oncewire_protocol::log::{MessageRef, MessageState, Offset, Time};
use oncewire_protocol::wire::{HubName, PayloadKind, SubscriptionName};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::access::Caller;
use super::connection::parse_hub_name;
use super::error::AdminError;
use super::responses::{Message, MessagePage, PageStart, Subscription};
use crate::engine::{
    Action, Engine, HubHandle, NamedSettings, Purge, ReplayBody, SubscriptionReport,
    USER_BYTES_SHOWN_MAX, wall_clock,
};
use crate::telemetry::{AuditEntry, truncate_with_ellipsis};

/// The maximum number of messages in a page.
const PAGE_MESSAGES_MAX: usize = 10;
/// The length at which a listed message's data is truncated, in bytes.
const DATA_BYTES_SHOWN_MAX: usize = 1024;

/// The subscription that a request's path names. Its hub is running, but may not have it.
pub(super) struct Target {
    hub_name: HubName,
    hub: HubHandle,
    name: SubscriptionName,
}

impl FromRequestParts<Engine> for Target {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, engine: &Engine) -> Result<Self, AdminError> {
        let path = Path::<(String, String)>::from_request_parts(parts, engine).await;
        let Path((hub, name)) = path.map_err(|_| AdminError::NoSuchSubscription)?;
        let hub_name = parse_hub_name(&hub)?;
        let name = SubscriptionName::new(&name).map_err(|_| AdminError::NoSuchSubscription)?;
        if engine.is_isolated() {
            return Err(AdminError::Unavailable);
        }
        let hub = engine
            .try_get_hub(&hub_name)
            .map_err(|_| AdminError::Unavailable)?;
        Ok(Self {
            hub: hub.ok_or(AdminError::NoSuchSubscription)?,
            hub_name,
            name,
        })
    }
}

impl Target {
    async fn status(&self) -> Result<SubscriptionStatus, AdminError> {
        let status = self.hub.subscription(&self.name).await?;
        status.ok_or(AdminError::NoSuchSubscription)
    }
}

/// A request that changes a subscription.
pub(super) struct Change {
    caller: Caller,
    path: String,
    body: Value,
}

impl FromRequest<Engine> for Change {
    type Rejection = AdminError;

    async fn from_request(request: Request, engine: &Engine) -> Result<Self, AdminError> {
        let caller = request.extensions().get::<Caller>().cloned();
        let path = request.uri().path().to_owned();
        let Json(body) = Json::from_request(request, engine)
            .await
            .map_err(bad_request)?;
        Ok(Self {
            caller: caller.ok_or(AdminError::Unauthorized)?,
            path,
            body: Value::Object(body),
        })
    }
}

impl Change {
    fn parse<T: DeserializeOwned>(&self) -> Result<T, AdminError> {
        T::deserialize(&self.body).map_err(bad_request)
    }

    /// Runs `change`, and records it in the audit log as `action`.
    async fn audit<T>(
        &self,
        action: &'static str,
        change: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<Json<T>, AdminError> {
        let mut audit =
            AuditEntry::start(&self.caller.name, self.caller.address, action, &self.path);
        audit.set_details(&self.body);
        let outcome = change.await;
        match &outcome {
            Ok(_) => audit.succeeded(),
            Err(error) => audit.failed(error.status_and_code().0),
        }
        outcome.map(Json)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MessagesQuery {
    state: String,
    #[serde(default)]
    offset: u64,
    #[serde(default)]
    part: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PurgeBody {
    state: String,
}

/// Handles `GET /admin/api/hubs/{hub}/subscriptions/{name}`.
pub(super) async fn show(target: Target) -> Result<Json<Subscription>, AdminError> {
    let status = target.status().await?;
    Ok(Json(subscription_row(&target.hub_name, status)))
}

/// Handles `PATCH` on the same path, with the same body as in the REST API.
pub(super) async fn patch(
    State(engine): State<Engine>,
    target: Target,
    change: Change,
) -> Result<Json<Subscription>, AdminError> {
    let named: NamedSettings = change.parse()?;
    if named.from.0.is_some() {
        return Err(bad_request(
            "from applies only when a subscription is created.",
        ));
    }
    let patch = async {
        let old = target.status().await?.settings;
        let bytes_max = engine.prepare_backlog(&target.hub).await?;
        let new = named.apply(old.clone(), bytes_max).map_err(bad_request)?;
        let action = Action::update_subscription(target.name.clone(), old, new);
        target.hub.execute(action, None).await?;
        Ok(subscription_row(&target.hub_name, target.status().await?))
    };
    change.audit("patch_subscription", patch).await
}

/// Handles `GET …/messages?state=STATE`. A later page also needs the parameters in the previous one's `next`.
pub(super) async fn messages(
    target: Target,
    query: Result<Query<MessagesQuery>, QueryRejection>,
) -> Result<Json<MessagePage>, AdminError> {
    let Query(query) = query.map_err(bad_request)?;
    let Some(state) = MessageState::parse(&query.state) else {
        return Err(bad_request(
            "state must be waiting, leased, delayed or dead.",
        ));
    };
    let from = MessageRef {
        offset: Offset(query.offset),
        part: query.part,
    };
    let list = target
        .hub
        .list_messages(&target.name, state, from, PAGE_MESSAGES_MAX)
        .await?;
    let now = target.hub.now();
    let mut rows = Vec::new();
    for listed in &list.messages {
        rows.push(message_row(listed, now));
    }
    let next = list.next.map(|place| PageStart {
        offset: place.offset.0,
        part: place.part,
    });
    Ok(Json(MessagePage { rows, next }))
}

/// Handles `POST …/replay`, with `{}` for all dead letters or with `{"keys": […]}`.
pub(super) async fn replay(target: Target, change: Change) -> Result<Json<Value>, AdminError> {
    let body: ReplayBody = change.parse()?;
    let keys = body
        .parse_keys()
        .map_err(|_| bad_request("keys must be the keys of messages."))?;
    let replay = async {
        let count = target.hub.replay(&target.name, keys, None).await?;
        Ok(json!({ "replayed": count }))
    };
    change.audit("replay", replay).await
}

/// Handles `POST …/purge`, with `{"state": STATE}`.
pub(super) async fn purge(target: Target, change: Change) -> Result<Json<Value>, AdminError> {
    let body: PurgeBody = change.parse()?;
    let Some(chosen) = Purge::parse(&body.state) else {
        return Err(bad_request(
            "state must be waiting, leased, delayed, dead or lost.",
        ));
    };
    let purge = async {
        let count = target.hub.purge(&target.name, chosen, None).await?;
        Ok(json!({ "purged": count }))
    };
    change.audit("purge", purge).await
}

fn bad_request(reason: impl ToString) -> AdminError {
    AdminError::BadRequest(reason.to_string())
}

/// Converts a subscription's status into its form in a response.
pub(super) fn subscription_row(hub: &HubName, status: SubscriptionStatus) -> Subscription {
    Subscription {
        hub: hub.to_string(),
        report: SubscriptionReport::new(status, wall_clock()),
    }
}

fn message_row(listed: &ListedMessage, now: Time) -> Message {
    let message = &listed.message;
    let lease = listed.lease.as_ref();
    let cause = listed.open.and_then(|open| open.cause);
    // Twice the length keeps a character that is cut here out of the truncated text.
    let bytes = &message.payload.bytes;
    let start = &bytes[..bytes.len().min(2 * DATA_BYTES_SHOWN_MAX)];
    let data = match message.payload.kind {
        PayloadKind::Text | PayloadKind::Json => String::from_utf8_lossy(start),
        PayloadKind::Binary | PayloadKind::Any => BASE64_STANDARD.encode(start).into(),
    };
    let mut seconds_left = None;
    if let Some(open) = listed.open
        && cause.is_none()
    {
        seconds_left = Some(open.time.0.saturating_sub(now.0).div_ceil(1000));
    }
    Message {
        key: message.key.to_string(),
        group: message.group.to_string(),
        user: message
            .user_id
            .as_ref()
            .map(|user| truncate_with_ellipsis(user.as_str(), USER_BYTES_SHOWN_MAX)),
        data: truncate_with_ellipsis(&data, DATA_BYTES_SHOWN_MAX),
        age_seconds: now.0.saturating_sub(message.published_at.0) / 1000,
        attempts: listed.open.map_or(0, |open| open.attempts),
        reason: listed.reason.clone(),
        cause: cause.map(|cause| cause.as_str()),
        worker: lease.and_then(|lease| Some(lease.worker.as_ref()?.as_str().to_owned())),
        connection_id: lease.and_then(|lease| Some(lease.connection_id.as_ref()?.to_string())),
        seconds_left,
    }
}
