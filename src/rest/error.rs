//! The errors of the REST API and the admin API, and their mapping to HTTP statuses and response bodies.
//!
//! Applications may match on the codes and messages, so they are part of the API.

use std::borrow::Cow;

use axum::Json;
use axum::http::header::{ALLOW, CONTENT_TYPE, HeaderName, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_core::filter::{FilterError, FilterErrorKind};
use oncewire_core::hub::{
    AppendError, BacklogLimit, PRODUCERS_MAX, PURGED_GROUPS_MAX, PageError, SUBSCRIPTIONS_MAX,
    WORKERS_MAX,
};
use oncewire_core::log::{Position, RewindError, SubscriptionError};
use oncewire_protocol::wire::limits::STREAM_PARTS_MAX;
use oncewire_protocol::wire::{ErrorName, HubName, StreamError, SubscriptionName};
use serde::Serialize;
use serde_json::{Value, json};

use super::{FIRST_SENT_HEADER, REJECTED, REPEATABILITY_ID_HEADER, REPEATABILITY_RESULT_HEADER};
use crate::auth::TokenError;
use crate::engine::{
    BacklogError, CommandError, GATEWAY_SET_HEADER, HubUnavailable, MEMBERSHIPS_PER_REQUEST_MAX,
    PullError, ReadHistoryError, TOO_MANY_HUBS_RETRY_SECONDS, clock_hint,
};
use crate::identity::Forbidden;

/// The `target` of the error for a limit on hubs, which has a label of its own in the metrics.
pub(super) const HUBS_MAX_TARGET: &str = "hubs_max";

/// The `target` of errors about a filter.
const FILTER_TARGET: &str = "filter";
/// The code of errors about a lease that has ended.
const STALE_CODE: &str = "Error.Delivery.Stale";
/// The code of errors about a subscription that does not exist.
const NO_SUBSCRIPTION_CODE: &str = "Error.Subscription.NotExisted";
/// The maximum number of characters of a filter that an error quotes.
const QUOTED_FILTER_CHARS_MAX: usize = 1024;

/// An error response. It is serialized as an `ErrorDetail`, as Azure's API specifies it. An error about a
/// `filter` expression has a problem details body (RFC 9457) instead. The error code is repeated in the
/// `x-ms-error-code` header, because a response to `HEAD` has no body.
#[derive(Debug, Serialize)]
pub(crate) struct RestError {
    #[serde(skip)]
    pub(crate) status: StatusCode,
    /// The error code, such as `Error.BadRequest`.
    code: &'static str,
    pub(crate) message: Cow<'static, str>,
    /// The parameter, header or resource that the error is about.
    target: &'static str,
    /// Always serialized as an empty list.
    details: [(); 0],
    /// An additional response header. It is boxed to keep the error small.
    #[serde(skip)]
    header: Option<Box<(HeaderName, HeaderValue)>>,
    /// An object with further properties, such as `first` or `expected`. It is boxed to keep the error small.
    #[serde(flatten)]
    properties: Option<Box<Value>>,
}

/// The parts of an error that are safe to log. The message is omitted because it may contain application
/// data.
#[derive(Debug, Clone, Copy)]
pub(super) struct ErrorSummary {
    pub(super) code: &'static str,
    pub(super) target: &'static str,
}

impl RestError {
    pub(crate) fn new(
        status: StatusCode,
        code: &'static str,
        target: &'static str,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            status,
            code,
            target,
            message: message.into(),
            details: [],
            header: None,
            properties: None,
        }
    }

    /// Adds a response header, unless `value` is not valid in a header.
    fn with_header(mut self, name: HeaderName, value: impl TryInto<HeaderValue>) -> Self {
        self.header = value.try_into().ok().map(|value| Box::new((name, value)));
        self
    }

    /// Adds the properties of a JSON object to the body.
    fn with_properties(mut self, properties: Value) -> Self {
        self.properties = Some(Box::new(properties));
        self
    }

    pub(crate) fn bad_request(target: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "Error.BadRequest", target, message)
    }

    /// Creates the 400 response to a query parameter that the operation refuses.
    pub(super) fn unknown_parameter(name: &str) -> Self {
        let is_rewind = name.eq_ignore_ascii_case("rewind");
        let target = if is_rewind { "rewind" } else { "Request" };
        Self::bad_request(target, format!("This operation has no parameter `{name}`."))
    }

    /// Creates the 400 response to `name`, which is `parameter` with brackets, such as `excluded[0]`.
    pub(super) fn bracketed_parameter(name: &str, parameter: &'static str) -> Self {
        let spelling = match parameter {
            "excluded" | "role" | "group" => format!("{parameter}=a&{parameter}=b"),
            _ => format!("{parameter}=a"),
        };
        let message = format!("The parameter `{name}` must have no brackets. Write `{spelling}`.");
        Self::bad_request(parameter, message)
    }

    /// Creates the 400 response to a body that is invalid for `reason`.
    pub(super) fn invalid_body(reason: String) -> Self {
        Self::bad_request("Request", format!("The request body is invalid: {reason}."))
    }

    /// Creates the 400 response to the invalid filter `text`. The message has Azure's wording where that is
    /// known.
    pub(super) fn invalid_filter(text: &str, error: &FilterError) -> Self {
        let quoted = match text.char_indices().nth(QUOTED_FILTER_CHARS_MAX) {
            Some((end, _)) => format!("{}...", &text[..end]),
            None => text.to_owned(),
        };
        let reason = match &error.kind {
            FilterErrorKind::MissingOperator { token_end } => {
                format!("Syntax error at position {token_end} in '{quoted}'.")
            }
            // Azure's message gives no position: it shows where the error is by quoting only the operand of
            // the wrong type. This message quotes the whole filter, so Azure's wording points to the right
            // place only if the filter starts with that operand. Otherwise the last arm below is used.
            FilterErrorKind::TypeMismatch { actual, expected } if error.position == 0 => {
                format!("Type '{actual}', expect '{expected}'.")
            }
            FilterErrorKind::Unsupported(token) => format!("Token '{token}' is not supported."),
            _ => error.to_string(),
        };
        Self::bad_request(
            FILTER_TARGET,
            format!("Invalid syntax for '{quoted}': {reason} (Parameter 'filter')"),
        )
    }

    pub(super) fn no_such_operation() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "Error.NotFound",
            "Request",
            "There is no such operation.",
        )
    }

    /// Creates the 404 response to a request for the API of Azure's chat service, which is not implemented.
    pub(super) fn no_chat_service() -> Self {
        Self {
            message: "Azure's chat service is not supported.".into(),
            ..Self::no_such_operation()
        }
    }

    /// Creates a 405 response. `allowed` is the value of its `Allow` header.
    pub(super) fn method_not_allowed(allowed: &str) -> Self {
        let status = StatusCode::METHOD_NOT_ALLOWED;
        let message = "The method is not allowed here.";
        Self::new(status, "Error.MethodNotAllowed", "Request", message).with_header(ALLOW, allowed)
    }

    /// Creates the response to a refused token, with the same reason that a WebSocket client would get.
    /// `None` means that the request had no token. The status is 401, or 503 if the token can't be checked
    /// because its identity provider's keys are unavailable.
    pub(super) fn from_token_error(error: Option<TokenError>) -> Self {
        let message = error
            .as_ref()
            .map_or_else(|| "An access token is needed.".to_owned(), to_sentence);
        if matches!(error, Some(TokenError::IssuerUnavailable)) {
            return Self {
                target: "Authorization",
                message: message.into(),
                ..Self::unavailable()
            };
        }
        Self::unauthorized(message)
    }

    pub(crate) fn unauthorized(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(
            StatusCode::UNAUTHORIZED,
            "Error.Unauthorized",
            "Authorization",
            message,
        )
        .with_header(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
    }

    pub(crate) fn forbidden(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(
            StatusCode::FORBIDDEN,
            "Error.Forbidden",
            "Authorization",
            message,
        )
    }

    pub(super) fn unsupported_media_type() -> Self {
        let message = "The content type is not supported. A message is text/plain, application/json or \
                       application/octet-stream, every other body is \
                       application/json; a charset has to be a known one.";
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        Self::new(
            status,
            "Error.UnsupportedMediaType",
            "Content-Type",
            message,
        )
    }

    pub(super) fn unsupported_content_encoding() -> Self {
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        let message = "The body must not be encoded.";
        Self::new(
            status,
            "Error.UnsupportedMediaType",
            "Content-Encoding",
            message,
        )
    }

    pub(super) fn body_too_large(bytes_max: usize) -> Self {
        let message = format!("The request body is larger than {bytes_max} bytes.");
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "Error.BadRequest",
            "Request",
            message,
        )
    }

    pub(super) fn not_implemented(target: &'static str, message: &'static str) -> Self {
        Self::new(
            StatusCode::NOT_IMPLEMENTED,
            "Error.NotImplemented",
            target,
            message,
        )
    }

    pub(crate) fn unavailable() -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        let message = "The hub is not available now.";
        Self::new(status, "Error.ServiceUnavailable", "Hub", message)
    }

    /// Creates the 503 response for a hub that does not fit under a `limit` on the number of hubs.
    fn too_many_hubs(limit: usize) -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        let message = format!(
            "There are too many hubs: hubs_max or the limit on open hubs is {limit}, and one caller gets at most \
             eight ninths of that."
        );
        Self::new(status, "Error.ServiceUnavailable", HUBS_MAX_TARGET, message)
            .with_header(RETRY_AFTER, TOO_MANY_HUBS_RETRY_SECONDS)
    }

    /// Creates the 421 response for a hub that belongs to another set of gateways.
    fn other_set(set: &str) -> Self {
        let message = format!("The hub belongs to the gateway set {set}.");
        let status = StatusCode::MISDIRECTED_REQUEST;
        Self::new(status, "Error.Hub.OtherSet", "Hub", message)
            .with_header(HeaderName::from_static(GATEWAY_SET_HEADER), set)
    }

    /// Creates the 503 response for a body, filter or page of results that the memory budget has no room for.
    pub(super) fn out_of_memory() -> Self {
        Self::overloaded("The gateway is short of memory.")
    }

    /// Creates a 503 response that asks for a retry in a second.
    pub(crate) fn overloaded(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "Error.ServiceUnavailable",
            "Request",
            message,
        )
        .with_header(RETRY_AFTER, HeaderValue::from_static("1"))
    }

    /// Creates the response to a publish that was refused because the backlog of `subscription` has reached
    /// `limit`. `subscription` is `None` if its name is unknown, as when it has been deleted since.
    pub(super) fn backlog_full(
        limit: BacklogLimit,
        subscription: Option<SubscriptionName>,
    ) -> Self {
        let message = subscription.map_or("A subscription's backlog is full.".to_owned(), |name| {
            limit.explain(&name)
        });
        Self::too_many_requests("Subscription", message)
    }

    /// Creates the response to separate messages that a subscription has no room for. Unlike a 429, it tells the caller to
    /// send fewer: waiting would not help if they exceed the limit by themselves.
    pub(super) fn batch_does_not_fit() -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "Error.BadRequest",
            "Subscription",
            "A subscription has no room for all of these messages. Send fewer at a time.",
        )
    }

    /// Creates a 404 response. `target` is the kind of resource that is missing, such as `Connection`. `code`
    /// must tell that too, because a response to `HEAD` carries only the code.
    pub(super) fn not_found(code: &'static str, target: &'static str) -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            code,
            target,
            format!("{target} is not found."),
        )
    }

    /// Adds the `name` of the missing resource to the message of a [`Self::not_found`] error, as Azure does.
    /// Does nothing if `name` is `None`.
    pub(super) fn with_name(mut self, name: Option<&str>) -> Self {
        let Some(name) = name else { return self };
        self.message = format!("{} `{name}` is not found.", self.target).into();
        self
    }

    /// If the error says that a subscription does not exist, adds its `name`, and how to create it in `hub`.
    pub(super) fn with_subscription(
        mut self,
        hub: &HubName,
        name: Option<&SubscriptionName>,
    ) -> Self {
        if self.code == NO_SUBSCRIPTION_CODE
            && let Some(name) = name
        {
            self.message = format!(
                "Subscription `{name}` is not found. Create it with PUT /api/hubs/{hub}/subscriptions/{name}."
            )
            .into();
        }
        self
    }

    /// Creates a response with `Repeatability-Result: rejected`, for a repeatable request that is refused
    /// because of its `Repeatability-*` headers, as when it was first sent too long ago.
    pub(super) fn repeatability_rejected(
        status: StatusCode,
        target: &'static str,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        let code = match status {
            StatusCode::PRECONDITION_FAILED => "Error.PreconditionFailed",
            _ => "Error.BadRequest",
        };
        Self::new(status, code, target, message).with_header(REPEATABILITY_RESULT_HEADER, REJECTED)
    }

    /// Creates the 410 response for a read or a rewind from a position that is too old, or is not from this
    /// log. `first` is the position right before the oldest message that is kept.
    fn compacted(target: &'static str, first: Position) -> Self {
        let message =
            "The messages after this position are no longer all kept, or it is from another log.";
        Self::new(StatusCode::GONE, "Error.History.Compacted", target, message)
            .with_properties(json!({ "first": first.to_string() }))
    }

    /// Creates the 409 response to an append to a stream that has ended with `error`, or is complete. The
    /// properties say so as the stream's terminal message does.
    fn stream_ended(expected: u64, error: Option<StreamError>) -> Self {
        let mut properties = json!({ "expected": expected, "endOfStream": true });
        let mut code = "Error.Stream.Ended";
        let mut message = "The stream has ended, and is complete.".to_owned();
        if let Some(error) = error {
            let name = error.name.as_str();
            message = format!("The stream has ended with the error {name}.");
            properties["error"] = json!({ "name": name, "message": error.message });
            if let Some(user_error_code) = error.user_error_code {
                properties["error"]["userErrorCode"] = user_error_code.into();
            }
            if error.name == ErrorName::Stale {
                code = STALE_CODE;
            }
        }
        Self::new(StatusCode::CONFLICT, code, "Stream", message).with_properties(properties)
    }

    fn too_many_requests(target: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            "Error.TooManyRequests",
            target,
            message,
        )
        .with_header(RETRY_AFTER, HeaderValue::from_static("1"))
    }

    pub(super) fn subscription_conflict(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(
            StatusCode::CONFLICT,
            "Error.Subscription.Conflict",
            "Subscription",
            message,
        )
    }

    fn conflict(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(
            StatusCode::CONFLICT,
            "Error.Connection.Conflict",
            "Connection",
            message,
        )
    }
}

/// Returns the error's message with a capital letter and a full stop, and the gateway's time if that matters.
fn to_sentence(error: &TokenError) -> String {
    let mut text = error.to_string();
    if let Some(first_letter) = text.get_mut(..1) {
        first_letter.make_ascii_uppercase();
    }
    if error.is_due_to_time() {
        return format!("{text}. {}", clock_hint());
    }
    // Omit the full stop after a URL, where it would look like part of the URL.
    let ends_with_url = matches!(
        error,
        TokenError::WrongAudience(_) | TokenError::WrongIssuerAudience(_)
    );
    if ends_with_url { text } else { text + "." }
}

impl From<Forbidden> for RestError {
    fn from(error: Forbidden) -> Self {
        Self::forbidden(error.to_string())
    }
}

impl From<RewindError> for RestError {
    fn from(error: RewindError) -> Self {
        match error {
            RewindError::Compacted(first) => Self::compacted("rewind", first),
            _ => Self::bad_request("rewind", format!("The rewind is refused: {error}.")),
        }
    }
}

impl From<HubUnavailable> for RestError {
    fn from(error: HubUnavailable) -> Self {
        tracing::debug!(%error, "a hub is not available");
        match error {
            HubUnavailable::TooMany(limit) => Self::too_many_hubs(limit),
            _ => error
                .other_set()
                .map_or_else(Self::unavailable, Self::other_set),
        }
    }
}

impl From<ReadHistoryError> for RestError {
    fn from(error: ReadHistoryError) -> Self {
        match error {
            ReadHistoryError::Page(PageError::Compacted(first)) => {
                Self::compacted("History", first)
            }
            ReadHistoryError::Page(PageError::NotKept) => Self::new(
                StatusCode::NOT_FOUND,
                "Error.History.NotKept",
                "History",
                "The group keeps no history. Add a [[hubs.\"NAME\".history]] section that matches it to the \
                 gateway's configuration, or set log_retention_seconds. If you have, `oncewire rules apply --dry-run` shows why the change waits.",
            ),
            ReadHistoryError::Unavailable => Self::unavailable(),
        }
    }
}

impl From<SubscriptionError> for RestError {
    fn from(error: SubscriptionError) -> Self {
        match error {
            SubscriptionError::Stale => Self::new(
                StatusCode::CONFLICT,
                STALE_CODE,
                "Delivery",
                "A lease has run out or was already settled, or its subscription does not exist. Nothing was \
                 settled or published.",
            ),
            SubscriptionError::NotFound => Self::not_found(NO_SUBSCRIPTION_CODE, "Subscription"),
            SubscriptionError::TooManyPurges => Self::too_many_requests(
                "Subscription",
                format!(
                    "The subscription has yet to pass the purged messages of {PURGED_GROUPS_MAX} groups."
                ),
            ),
            SubscriptionError::TooManyWorkers => Self::too_many_requests(
                "Subscription",
                format!(
                    "The subscription has {WORKERS_MAX} workers already, counting pulls that wait."
                ),
            ),
            SubscriptionError::TooManySubscriptions => Self::subscription_conflict(format!(
                "The hub has {SUBSCRIPTIONS_MAX} subscriptions already. Delete those that are no longer used."
            )),
            SubscriptionError::GroupsChanged => Self::subscription_conflict(
                "The subscription exists with other groups, which can't be changed. Create another one.",
            ),
            SubscriptionError::OrderChanged => Self::subscription_conflict(
                "The subscription exists with another value of ordered, which can't be changed. Create another one.",
            ),
            SubscriptionError::Compacted => Self::new(
                StatusCode::GONE,
                "Error.History.Compacted",
                "from",
                "The messages after this position are no longer all kept, or it is from another log. To start \
                 at the oldest message that is kept, set from to first.",
            ),
        }
    }
}

impl From<AppendError> for RestError {
    fn from(error: AppendError) -> Self {
        let conflict = |code, message: &'static str, properties| {
            Self::new(StatusCode::CONFLICT, code, "Stream", message).with_properties(properties)
        };
        match error {
            AppendError::Gap { expected } => conflict(
                "Error.Stream.Gap",
                "Earlier parts are missing, or the stream is not open. Nothing was stored. A job's answer needs \
                 its subscription and delivery in every request.",
                json!({ "expected": expected }),
            ),
            AppendError::Conflict { expected } => conflict(
                "Error.Stream.Conflict",
                "The stream with this id has other content. Use a new id.",
                json!({ "expected": expected }),
            ),
            AppendError::Ended { expected, error } => Self::stream_ended(expected, error),
            AppendError::Stale => {
                let message = "The lease has run out or was already settled.";
                let error = json!({ "name": ErrorName::Stale.as_str(), "message": message });
                conflict(STALE_CODE, message, json!({ "error": error }))
            }
            AppendError::TooLong => Self::bad_request(
                "parts",
                format!("A stream may have {STREAM_PARTS_MAX} parts at most."),
            ),
        }
    }
}

impl From<BacklogError> for RestError {
    fn from(error: BacklogError) -> Self {
        match error {
            BacklogError::Lost => Self::new(
                StatusCode::CONFLICT,
                "Error.Subscription.MessagesLost",
                "Subscription",
                error.to_string(),
            ),
            BacklogError::Command(error) => error.into(),
        }
    }
}

impl From<PullError> for RestError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::TooMany(limit) => Self::too_many_requests(
                "Request",
                format!(
                    "The gateway has {limit} pulls in progress, which is half of http_connections_max."
                ),
            ),
            PullError::Command(error) => error.into(),
        }
    }
}

impl From<CommandError> for RestError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::BacklogFull(full) => Self::backlog_full(full.limit, None),
            CommandError::NoRoomForImport => Self::too_many_requests(
                "Subscription",
                "The store has no room for a copy of the log from this start. Choose a later start, or add space.",
            ),
            CommandError::UnknownConnection => {
                Self::not_found("Error.Connection.NotExisted", "Connection")
            }
            CommandError::UnknownUser => Self::not_found("Warning.User.NotExisted", "User"),
            CommandError::Permission(error) => Self::conflict(error.to_string()),
            CommandError::TooManyGroups => Self::conflict(
                "A connection would be in more than 20,000 groups, or in groups whose names take more than 2 MiB.",
            ),
            CommandError::TooManyMemberships => Self::bad_request(
                "groups",
                format!(
                    "One request may make {MEMBERSHIPS_PER_REQUEST_MAX} memberships at most, connections times groups: name \
                     fewer groups, or select fewer connections."
                ),
            ),
            CommandError::NoPresenceRule => Self::bad_request(
                "group",
                "A group to watch has no presence rule. Add a [[hubs.\"NAME\".presence]] \
                 section whose groups match it to the gateway's configuration.",
            ),
            CommandError::IdConflict => Self::repeatability_rejected(
                StatusCode::BAD_REQUEST,
                REPEATABILITY_ID_HEADER,
                "Another request had this request id.",
            ),
            CommandError::OutcomeUnknown => Self::repeatability_rejected(
                StatusCode::PRECONDITION_FAILED,
                FIRST_SENT_HEADER,
                format!(
                    "The request is so old that it may have been executed and forgotten. {}",
                    clock_hint()
                ),
            ),
            CommandError::MessageIdConflict => Self::new(
                StatusCode::CONFLICT,
                "Error.Message.PayloadMismatch",
                "Message",
                "Another message was already published with this message id.",
            ),
            CommandError::ProducerFenced => Self::new(
                StatusCode::CONFLICT,
                "Error.Producer.Fenced",
                "Producer",
                "This producer has been replaced or removed. Nothing was published.",
            ),
            CommandError::TooManyProducers => Self::new(
                StatusCode::CONFLICT,
                "Error.Producer.Conflict",
                "Producer",
                format!(
                    "The hub has {PRODUCERS_MAX} producers already. Remove those that are no longer used."
                ),
            ),
            CommandError::Rewind(error) => error.into(),
            CommandError::Subscription(error) => error.into(),
            CommandError::Unavailable | CommandError::Outdated => Self::unavailable(),
        }
    }
}

impl IntoResponse for RestError {
    fn into_response(self) -> Response {
        let Self { code, target, .. } = self;
        let mut response = if target == FILTER_TARGET {
            validation_problem(&self)
        } else {
            (self.status, Json(&self)).into_response()
        };
        response
            .headers_mut()
            .extend(self.header.map(|header| *header));
        response
            .headers_mut()
            .insert("x-ms-error-code", HeaderValue::from_static(code));
        response
            .extensions_mut()
            .insert(ErrorSummary { code, target });
        response
    }
}

/// Builds the problem details (RFC 9457) with which Azure refuses a filter. Applications depend on the
/// content type, `application/problem+json`. The JavaScript SDK does not parse a body of that type, and so
/// passes on the whole body as the error's `message`.
fn validation_problem(error: &RestError) -> Response {
    let problem = json!({
        "code": error.code,
        "message": error.message,
        "target": error.target,
        "errors": { error.target: [error.message] },
        "type": null,
        "title": "One or more validation errors occurred.",
        "status": error.status.as_u16(),
        "detail": null,
        "instance": null,
        "extensions": {},
    });
    (
        error.status,
        [(CONTENT_TYPE, "application/problem+json; charset=utf-8")],
        Json(problem),
    )
        .into_response()
}
