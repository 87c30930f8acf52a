//! Creates, changes, reads and lists durable subscriptions, and pulls their messages. `transaction.rs` parses
//! the settlements that end the leases.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use oncewire_core::hub::PULL_MESSAGES_MAX;
use oncewire_core::log::{
    LogEpoch, Offset, Position, ProducerEpoch, SubscriptionError, SubscriptionSettings,
    SubscriptionStart,
};
use oncewire_protocol::wire::WorkerName;

use super::audit::RequestAudit;
use super::body::{self, ChargedBody, MediaType, MemoryCharge, parse_fields};
use super::commands::{ActionOutcome, execute, response_error};
use super::error::RestError;
use super::history::to_entries;
use super::paging::{ChargedJson, page_response};
use super::subscription_json::{InvalidSettings, List, NamedSettings, SubscriptionReport};
use super::{DUPLICATE_HEADER, Request, RestApi, producers};
use crate::engine::{Action, CommandError, CommandTarget, HubHandle};

/// The longest and default wait of a pull, in seconds. It stays below 30 s, which most proxies and HTTP
/// clients allow for a response.
const WAIT_SECONDS_MAX: u32 = 20;
/// A pull is refused unless the memory budget has room for a response of this size, in bytes.
const PULL_RESPONSE_BYTES: usize = 256 << 10;
/// The maximum number of attempts at a `PATCH`. One fails only if another change succeeds meanwhile.
const PATCH_ATTEMPTS_MAX: usize = 16;

fn parse_settings(json: &[u8]) -> Result<NamedSettings, RestError> {
    parse_fields(json).map_err(RestError::invalid_body)
}

impl From<InvalidSettings> for RestError {
    fn from(error: InvalidSettings) -> Self {
        let target = match error {
            InvalidSettings::BacklogTooLarge(_) => "backlogBytesMax",
            InvalidSettings::BacklogTooLong => "backlogMax",
            InvalidSettings::Other(_) => "Request",
        };
        Self::bad_request(target, error.to_string())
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

/// Creates a subscription, and its hub if necessary, or replaces the subscription's settings. Responds like
/// [`get`], but with status 201 if the subscription was created.
pub(super) async fn put(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let name = request.call.subscription()?;
    let (named, body) = read_settings(api, request, body).await?;
    let from = named.from.or("new".to_owned());
    let patterns = named.groups.or(Vec::new());
    let groups = patterns.iter().map(|pattern| ("group", pattern.as_str()));
    audit.set_details(groups.chain([("from", from.as_str())]));
    let start = Start::parse(&from)?;
    // An invalid request must not create the hub.
    let mut settings = named.apply(SubscriptionSettings::default(), u64::MAX)?;
    let CommandTarget::Hub(hub) = api.find_hub(request, || true).await? else {
        return Err(RestError::unavailable());
    };
    let bytes_max = api.engine.prepare_backlog(&hub).await?;
    // A default that is too large for the store is lowered, whereas `apply` refuses a named value that is.
    // Only the default depends on the free space, so that a request with a named value also succeeds on a full disk.
    let share_bytes = api.engine.backlog_share_bytes(&hub).min(bytes_max);
    settings.backlog_bytes_max = settings.backlog_bytes_max.min(share_bytes);
    let settings = named.apply(settings, bytes_max)?;
    let start = start.in_log(hub.epoch());
    // Workers put their subscription at each start, which must not end an operator's pause.
    let action = match named.paused.0 {
        Some(_) => Action::put_subscription(name.clone(), settings, start),
        None => Action::put_subscription_keeping_pause(name.clone(), settings, start),
    };
    let outcome = execute(api, request, action, &body.bytes).await?;
    change_response(request, &hub, outcome).await
}

/// Changes the settings that the request names, and keeps the others. Responds like [`get`].
pub(super) async fn patch(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let name = request.call.subscription()?;
    let (named, body) = read_settings(api, request, body).await?;
    audit.add_settings(&named);
    if named.from.0.is_some() {
        return Err(RestError::bad_request(
            "from",
            "from applies only when a subscription is created.",
        ));
    }
    let hub = existing_hub(api, request).await?;
    for _ in 0..PATCH_ATTEMPTS_MAX {
        let status = hub.subscription(name).await?;
        let old = status.ok_or(SubscriptionError::NotFound)?.settings;
        let bytes_max = api.engine.prepare_backlog(&hub).await?;
        let new = named.apply(old.clone(), bytes_max)?;
        let action = Action::update_subscription(name.clone(), old, new);
        match execute(api, request, action, &body.bytes).await? {
            Err(CommandError::Outdated) => {}
            outcome => return change_response(request, &hub, outcome).await,
        }
    }
    Err(RestError::unavailable())
}

async fn read_settings(
    api: &RestApi,
    request: &Request,
    body: Body,
) -> Result<(NamedSettings, ChargedBody), RestError> {
    let charset = MediaType::from_headers(&request.head.headers)?.json_charset()?;
    let mut body = api.read_body(request, body).await?;
    let settings = parse_settings(&body.json(charset, body::NAMES_SIZE_FACTOR)?)?;
    Ok((settings, body))
}

/// Converts the outcome of a `PUT` or `PATCH` to the response.
async fn change_response(
    request: &Request,
    hub: &HubHandle,
    outcome: Result<ActionOutcome, CommandError>,
) -> Result<Response, RestError> {
    let outcome = outcome.map_err(|error| response_error(request, error))?;
    let Some(status) = hub.subscription(request.call.subscription()?).await? else {
        let message = "The subscription was stored, but another request has deleted it.";
        return Err(RestError::subscription_conflict(message));
    };
    let code = if outcome.is_created {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let header = outcome.is_duplicate.then_some([(DUPLICATE_HEADER, "true")]);
    let report = SubscriptionReport::new(status);
    Ok((code, header, Json(report)).into_response())
}

/// Returns the hub of a request about an existing subscription. Fails with 404 if there is no such hub.
pub(super) async fn existing_hub(api: &RestApi, request: &Request) -> Result<HubHandle, RestError> {
    match api.engine.command_target(&request.call.hub).await? {
        CommandTarget::Hub(hub) => Ok(hub),
        CommandTarget::NoHub => Err(SubscriptionError::NotFound.into()),
    }
}

/// Returns a subscription's settings and counters.
pub(super) async fn get(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let hub = existing_hub(api, request).await?;
    let status = hub.subscription(request.call.subscription()?).await?;
    let status = status.ok_or(SubscriptionError::NotFound)?;
    Ok(Json(SubscriptionReport::new(status)).into_response())
}

/// Returns all subscriptions of a hub, sorted by name.
pub(super) async fn list(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let mut value = Vec::new();
    if let CommandTarget::Hub(hub) = api.engine.command_target(&request.call.hub).await? {
        for status in hub.subscriptions().await? {
            value.push(SubscriptionReport::new(status));
        }
    }
    page_response(
        api,
        request,
        &List {
            value,
            next_link: None,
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
    let worker = query.get("worker")?.map(WorkerName::new).transpose();
    let worker = worker.map_err(|error| {
        RestError::bad_request("worker", format!("Invalid worker name: {error}."))
    })?;
    let producer = producers::presented_epoch(&request.head.headers)?;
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
    let hub = existing_hub(api, request).await?;
    let producer = producer
        .map(|text| ProducerEpoch::parse(text, hub.epoch()).unwrap_or(ProducerEpoch::FENCED));
    let name = call.subscription()?.clone();
    let messages = api
        .engine
        .pull(&hub, name, messages_max, wait, worker, producer)
        .await?;
    let list = List {
        value: to_entries(messages, hub.clock_offset())?,
        next_link: None,
    };
    let (json, _is_within_budget) = ChargedJson::new(api, request, &list)?;
    Ok(json.into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn old() -> SubscriptionSettings {
        SubscriptionSettings {
            groups: vec!["jobs".to_owned()],
            deliveries_max: 3,
            backlog_max: Some(5),
            backlog_bytes_max: 2_000,
            ..SubscriptionSettings::default()
        }
    }

    /// Applies `json` to `old()`, in a store whose quarter is 1,000 bytes.
    fn apply(json: &str) -> Result<SubscriptionSettings, RestError> {
        Ok(parse_settings(json.as_bytes())?.apply(old(), 1_000)?)
    }

    #[test]
    fn only_the_named_settings_change() {
        assert_eq!(apply("{}").unwrap(), old());
        let expected = SubscriptionSettings {
            ack_wait_seconds: 7,
            backlog_max: None,
            ..old()
        };
        assert_eq!(
            apply(r#"{"ackWaitSeconds":7,"backlogMax":null}"#).unwrap(),
            expected
        );
        assert!(apply(r#"{"deliveriesMax":null}"#).is_err());
    }

    #[test]
    fn a_named_backlog_size_is_at_most_a_quarter_of_the_store() {
        assert_eq!(
            apply(r#"{"backlogBytesMax":1000}"#)
                .unwrap()
                .backlog_bytes_max,
            1_000
        );
        assert!(apply(r#"{"backlogBytesMax":1001}"#).is_err());
        assert!(apply(r#"{"backlogBytesMax":0}"#).is_err());
    }
}
