//! Creates, reads and lists durable subscriptions, and pulls their messages. `transaction.rs` parses the
//! settlements that end the leases.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use oncewire_protocol::hub::{PULL_MESSAGES_MAX, SubscriptionStatus};
use oncewire_protocol::log::{
    BacklogPolicy, LogEpoch, Offset, Position, SubscriptionError, SubscriptionSettings,
    SubscriptionStart,
};
use serde::{Deserialize, Serialize};

use super::audit::RequestAudit;
use super::body::{self, MediaType, MemoryCharge, parse_fields};
use super::commands::{ActionOutcome, execute, response_error};
use super::error::RestError;
use super::history::to_entry;
use super::paging::{ChargedJson, page_response};
use super::{DUPLICATE_HEADER, Request, RestApi, route};
use crate::engine::{Action, CommandTarget};

/// The longest and default wait of a pull, in seconds. It stays below 30 s, which most proxies and HTTP
/// clients allow for a response.
const WAIT_SECONDS_MAX: u32 = 20;
/// A pull is refused unless the memory budget has room for a response of this size, in bytes.
const PULL_RESPONSE_BYTES: usize = 256 << 10;

/// The JSON form of a subscription's settings. `SubscriptionSettings` describes the fields.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Settings {
    groups: Vec<String>,
    /// The subscription's starting point: `new`, `first` or a position (see `Start`). It is used only to
    /// create the subscription, and is not stored.
    #[serde(skip_serializing)]
    from: String,
    ack_wait_seconds: u32,
    deliveries_max: u32,
    backoff_seconds: Vec<u32>,
    outstanding_max: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letter_group: Option<String>,
    retention_seconds: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    backlog_max: Option<u64>,
    on_backlog_full: String,
}

impl Default for Settings {
    fn default() -> Self {
        SubscriptionSettings::default().into()
    }
}

impl From<SubscriptionSettings> for Settings {
    fn from(settings: SubscriptionSettings) -> Self {
        let on_backlog_full = match settings.on_backlog_full {
            BacklogPolicy::Refuse => "refuse",
            BacklogPolicy::Skip => "skip",
        };
        Self {
            groups: settings.groups,
            from: "new".to_owned(),
            ack_wait_seconds: settings.ack_wait_seconds,
            deliveries_max: settings.deliveries_max,
            backoff_seconds: settings.backoff_seconds,
            outstanding_max: settings.outstanding_max,
            dead_letter_group: settings.dead_letter_group.map(|group| group.to_string()),
            retention_seconds: settings.retention_seconds,
            backlog_max: settings.backlog_max,
            on_backlog_full: on_backlog_full.to_owned(),
        }
    }
}

impl Settings {
    /// Validates everything but `from`. The caller must set `backlog_bytes_max`, which depends on the hub's log.
    fn validate(self) -> Result<SubscriptionSettings, RestError> {
        let on_backlog_full = match self.on_backlog_full.as_str() {
            "refuse" => BacklogPolicy::Refuse,
            "skip" => BacklogPolicy::Skip,
            _ => {
                return Err(RestError::bad_request(
                    "onBacklogFull",
                    "onBacklogFull must be refuse or skip.",
                ));
            }
        };
        let dead_letter_group = self
            .dead_letter_group
            .map(|name| route::parse_group_name("deadLetterGroup", &name));
        let settings = SubscriptionSettings {
            groups: self.groups,
            ack_wait_seconds: self.ack_wait_seconds,
            deliveries_max: self.deliveries_max,
            backoff_seconds: self.backoff_seconds,
            outstanding_max: self.outstanding_max,
            dead_letter_group: dead_letter_group.transpose()?,
            retention_seconds: self.retention_seconds,
            backlog_max: self.backlog_max,
            backlog_bytes_max: u64::MAX,
            on_backlog_full,
        };
        settings
            .validate()
            .map_err(|error| RestError::bad_request("Request", error.to_string()))?;
        Ok(settings)
    }
}

/// The parsed form of `from`: the point in the log at which a new subscription starts.
#[derive(Clone, Copy)]
enum Start {
    /// With the messages that are published after the subscription is created.
    New,
    /// At the log start, the oldest offset that the hub keeps readable.
    First,
    /// With the first message after this position.
    After(Position),
}

impl Start {
    fn parse(text: &str) -> Result<Self, RestError> {
        match text {
            "new" => Ok(Self::New),
            "first" => Ok(Self::First),
            _ => Position::parse(text).map(Self::After).ok_or_else(|| {
                RestError::bad_request(
                    "from",
                    "from must be new, first, or a position of the form EPOCH.REVISION.",
                )
            }),
        }
    }

    /// Converts this to a start in the hub's log, whose epoch is `epoch`. A position from another epoch is
    /// not refused here, because `from` is ignored if the subscription already exists. Such a position
    /// becomes an offset that no log reaches, which the hub refuses if it has to create the subscription.
    fn in_log(self, epoch: LogEpoch) -> SubscriptionStart {
        match self {
            Self::New => SubscriptionStart::New,
            Self::First => SubscriptionStart::First,
            Self::After(position) => {
                SubscriptionStart::After(position.offset_in(epoch).unwrap_or(Offset(u64::MAX)))
            }
        }
    }
}

/// The JSON form of a subscription: its settings and its counters. `SubscriptionStatus` and
/// `SubscriptionCounts` describe the counters.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    name: String,
    #[serde(flatten)]
    settings: Settings,
    /// The log position up to which all of the subscription's messages have been completed, dead-lettered or
    /// skipped.
    position: String,
    waiting: u64,
    outstanding: u64,
    leased: u64,
    completed: u64,
    redelivered: u64,
    dead_lettered: u64,
    skipped: u64,
    workers: u64,
    backlog_bytes: u64,
    backlog_bytes_max: u64,
}

impl From<SubscriptionStatus> for Subscription {
    fn from(status: SubscriptionStatus) -> Self {
        Self {
            name: status.name.to_string(),
            position: status.position.to_string(),
            waiting: status.waiting,
            outstanding: status.outstanding,
            leased: status.leased,
            completed: status.counts.completed,
            redelivered: status.counts.redelivered,
            dead_lettered: status.counts.dead_lettered,
            skipped: status.counts.skipped,
            workers: status.workers,
            backlog_bytes: status.backlog_bytes,
            backlog_bytes_max: status.settings.backlog_bytes_max,
            settings: status.settings.into(),
        }
    }
}

/// A response that is a list.
#[derive(Serialize)]
struct List<T> {
    value: Vec<T>,
}

/// Creates a subscription, and its hub if necessary, or replaces the subscription's settings. Responds like
/// [`get`], but with status 201 if the subscription was created.
pub(super) async fn put(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let name = request.call.subscription()?;
    let charset = MediaType::from_headers(&request.head.headers)?.json_charset()?;
    let mut body = api.read_body(request, body).await?;
    let settings: Settings = parse_fields(&body.json(charset, body::NAMES_SIZE_FACTOR)?)
        .map_err(RestError::invalid_body)?;
    let groups = settings
        .groups
        .iter()
        .map(|pattern| ("group", pattern.as_str()));
    let dead_letter_group = settings
        .dead_letter_group
        .as_deref()
        .map(|group| ("deadLetterGroup", group));
    audit.set_details(
        groups
            .chain([("from", settings.from.as_str())])
            .chain(dead_letter_group),
    );
    let start = Start::parse(&settings.from)?;
    let mut settings = settings.validate()?;
    let CommandTarget::Hub(hub) = api.find_hub(request, || true).await? else {
        return Err(RestError::unavailable());
    };
    settings.backlog_bytes_max = api.engine.backlog_bytes_max(&request.call.hub, &hub);
    let action = Action::put_subscription(name.clone(), settings, start.in_log(hub.epoch()));
    let outcome = execute(api, request, action, &body.bytes).await?;
    let ActionOutcome {
        is_created,
        is_duplicate,
        ..
    } = outcome.map_err(|error| response_error(request, error))?;
    let subscription = hub
        .subscription(name)
        .await?
        .map(Subscription::from)
        .ok_or_else(|| {
            RestError::subscription_conflict(
                "The subscription was stored, but another request has deleted it.",
            )
        })?;
    let status = if is_created {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    Ok((
        status,
        is_duplicate.then_some([(DUPLICATE_HEADER, "true")]),
        Json(subscription),
    )
        .into_response())
}

/// Returns a subscription's settings and counters.
pub(super) async fn get(
    api: &RestApi,
    Request { call, .. }: &Request,
) -> Result<Response, RestError> {
    let status = match api.engine.command_target(&call.hub).await? {
        CommandTarget::Hub(hub) => hub.subscription(call.subscription()?).await?,
        CommandTarget::NoHub => None,
    };
    Ok(Json(Subscription::from(
        status.ok_or(SubscriptionError::NotFound)?,
    ))
    .into_response())
}

/// Returns all subscriptions of a hub, sorted by name.
pub(super) async fn list(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let statuses = match api.engine.command_target(&request.call.hub).await? {
        CommandTarget::Hub(hub) => hub.subscriptions().await?,
        CommandTarget::NoHub => Vec::new(),
    };
    page_response(
        api,
        request,
        &List {
            value: statuses.into_iter().map(Subscription::from).collect(),
        },
    )
}

/// Waits for messages of a subscription, and leases them to the caller.
pub(super) async fn pull(
    api: &RestApi,
    request: &Request,
    body: Body,
) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let messages_max = query.number("max", 1..=PULL_MESSAGES_MAX)?.unwrap_or(1);
    let wait_seconds = query
        .number("waitSeconds", 1..=WAIT_SECONDS_MAX)?
        .unwrap_or(WAIT_SECONDS_MAX);
    // Wait for at most two thirds of the request timeout. The rest is for appending the log records that
    // start and end the pull.
    let wait_max = api.config.request_timeout() * 2 / 3;
    let wait = Duration::from_secs(wait_seconds.into()).min(wait_max);
    // Read the body although a pull does not use it: the HTTP server notices that a caller has disconnected
    // only after the body has been read. A failure to read it is ignored.
    drop(api.read_body(request, body).await);
    // Check the memory budget now, and not when the response is built. By then the messages are leased, and
    // refusing the request would use up one delivery attempt of each.
    MemoryCharge::new(api.engine.memory_budget(), &call.hub).grow_to(PULL_RESPONSE_BYTES)?;
    let CommandTarget::Hub(hub) = api.engine.command_target(&call.hub).await? else {
        return Err(SubscriptionError::NotFound.into());
    };
    let messages = api
        .engine
        .pull(&hub, call.subscription()?.clone(), messages_max, wait)
        .await?;
    let list = List {
        value: messages
            .into_iter()
            .map(to_entry)
            .collect::<Result<_, _>>()?,
    };
    let (json, _is_within_budget) = ChargedJson::new(api, request, &list)?;
    Ok(json.into_response())
}
