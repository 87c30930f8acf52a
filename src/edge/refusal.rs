//! The reasons for refusing an upgrade, with their HTTP responses, log messages and metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{ConnectInfo, Request};
use axum::http::header::{
    HeaderName, ORIGIN, RETRY_AFTER, SEC_WEBSOCKET_VERSION, WWW_AUTHENTICATE,
};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_core::hub::RefusedRequest;
use oncewire_core::log::RewindError;
use oncewire_protocol::wire::{AckError, Close, ConnectionId, ErrorName, HubName, UserId};

use super::unsupported::UnsupportedProtocol;
use crate::auth::{TokenError, TokenRefusalReporter};
use crate::engine::{
    ConnectError, Engine, GATEWAY_SET_HEADER, HubUnavailable, TOO_MANY_HUBS_RETRY_SECONDS,
    clock_hint,
};
use crate::telemetry::{
    Counters, EventFailure, KeyedLogThrottle, LogThrottle, RecoveryDelay, RecoveryRefusal,
    UpgradeRefusal, truncate_with_ellipsis,
};

/// The `Retry-After` value, in seconds, for a client that is refused because the gateway is at capacity.
const AT_CAPACITY_RETRY_SECONDS: u64 = 5;
/// The maximum number of characters of a client-supplied hub name to log.
const HUB_CHARS_MAX: usize = 128;
/// The maximum number of characters of an unknown parameter's name to log.
const PARAMETER_CHARS_MAX: usize = 64;
/// The maximum number of bytes of a refused origin to log, after escaping.
const ORIGIN_BYTES_MAX: usize = 200;

/// The reason for responding with an error status instead of upgrading.
///
/// The message is the response body. It echoes nothing from the request, except the requested URL when a
/// token was issued for a different one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum UpgradeError {
    #[error(
        "expected a WebSocket upgrade request, version 13. If the client has sent one, a proxy has removed its Upgrade header"
    )]
    NotAnUpgrade,
    #[error("{}", .0.explanation())]
    Unsupported(UnsupportedProtocol),
    #[error("this origin is not allowed")]
    ForeignOrigin,
    #[error("without a token, the host must be an IP address, localhost or in public_urls")]
    ForeignHost,
    #[error("a query parameter is not valid UTF-8")]
    BadQuery,
    #[error("the query has more than {0} parameters")]
    TooManyParameters(usize),
    #[error("the query parameter {0} is not valid")]
    BadParameter(&'static str),
    #[error("oncewire_client needs a reliable subprotocol")]
    UnreliableExtension,
    #[error("the hub name is missing")]
    NoHub,
    #[error("the hub name is not valid")]
    BadHub,
    #[error("an access token is needed")]
    NoToken,
    #[error(transparent)]
    BadToken(#[from] TokenError),
    #[error("the access token contains an invalid group name")]
    BadGroup,
    #[error("the access token contains too many groups")]
    TooManyGroups,
    #[error("the group name is not valid")]
    BadGroupInPath,
    #[error("the client may not join this group: it needs the role webpubsub.joinLeaveGroup.GROUP")]
    ForbiddenGroup,
    #[error(
        "a group to watch has no presence rule: add a [[hubs.\"NAME\".presence]] section \
         whose groups match it to the gateway's configuration. If you have, `oncewire rules apply --dry-run` shows why the change waits"
    )]
    NoPresenceRule,
    #[error("Last-Event-ID or lastEventId is not the id of an event")]
    BadEventId,
    #[error("webpubsub_mode, group or noEcho is not valid")]
    BadMode,
    #[error("the rewind is refused: {0}")]
    Rewind(#[from] RewindError),
    #[error(transparent)]
    Handler(#[from] ConnectError),
    #[error("the gateway has reached its connection limit")]
    SocketLimit,
    #[error("this address has reached connections_per_address_max")]
    AddressLimit,
    #[error("the gateway has reached its session or memory limit")]
    AtCapacity,
    #[error("the gateway has reached its hub limit: hubs_max, or the limit on open hubs")]
    TooManyHubs,
    #[error("the hub belongs to the gateway set {0}")]
    OtherSet(String),
    #[error("the hub is not available now")]
    Unavailable,
}

impl UpgradeError {
    /// Returns true if this error is about a token whose signature has been verified.
    pub(super) fn has_good_signature(&self) -> bool {
        match self {
            Self::BadToken(error) => error.has_good_signature(),
            _ => *self == Self::BadGroup,
        }
    }

    /// Returns the error in the form that the list of refusals has.
    fn to_ack_error(&self) -> AckError {
        let status = self.status();
        let name = match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ErrorName::Forbidden,
            _ if status.is_server_error() => ErrorName::InternalServerError,
            _ => ErrorName::BadRequest,
        };
        AckError::new(name, format!("HTTP {}: {self}", status.as_u16()))
    }

    pub(super) fn status(&self) -> StatusCode {
        match *self {
            Self::NotAnUpgrade
            | Self::BadQuery
            | Self::TooManyParameters(_)
            | Self::BadParameter(_)
            | Self::UnreliableExtension
            | Self::BadMode => StatusCode::BAD_REQUEST,
            Self::NoHub | Self::BadHub | Self::BadGroup | Self::TooManyGroups => {
                StatusCode::BAD_REQUEST
            }
            Self::BadGroupInPath | Self::BadEventId | Self::NoPresenceRule => {
                StatusCode::BAD_REQUEST
            }
            Self::ForbiddenGroup => StatusCode::FORBIDDEN,
            // Not 501, which a proxy may treat as a failure of the gateway.
            Self::Unsupported(_) => StatusCode::NOT_FOUND,
            Self::Rewind(RewindError::Compacted(_)) => StatusCode::GONE,
            Self::Rewind(_) => StatusCode::BAD_REQUEST,
            Self::ForeignOrigin | Self::ForeignHost | Self::BadToken(TokenError::HubNotAllowed) => {
                StatusCode::FORBIDDEN
            }
            Self::BadToken(TokenError::IssuerUnavailable) => StatusCode::SERVICE_UNAVAILABLE,
            Self::NoToken | Self::BadToken(_) => StatusCode::UNAUTHORIZED,
            // A handler's 1xx or 2xx status is not passed on: the client would wait, or assume success.
            Self::Handler(
                ConnectError::Refused(status @ 300..)
                | ConnectError::FailedWithStatus(status @ 300..),
            ) => StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            Self::Handler(ConnectError::Busy) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Handler(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::SocketLimit | Self::AtCapacity | Self::TooManyHubs => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::AddressLimit => StatusCode::TOO_MANY_REQUESTS,
            Self::OtherSet(_) => StatusCode::MISDIRECTED_REQUEST,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// The header by which clients tell the gateway's 404 from a proxy's. The REST API's errors have it too.
pub(super) const ERROR_CODE_HEADER: &str = "x-ms-error-code";

impl IntoResponse for UpgradeError {
    fn into_response(self) -> Response {
        let status = self.status();
        let header = match self {
            Self::NotAnUpgrade => Some((SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"))),
            Self::TooManyHubs => Some((RETRY_AFTER, TOO_MANY_HUBS_RETRY_SECONDS.into())),
            Self::SocketLimit | Self::AtCapacity => {
                Some((RETRY_AFTER, AT_CAPACITY_RETRY_SECONDS.into()))
            }
            Self::Rewind(RewindError::Compacted(first)) => {
                let first = HeaderValue::try_from(first.to_string()).ok();
                first.map(|first| (HeaderName::from_static("x-oncewire-position"), first))
            }
            Self::OtherSet(ref set) => HeaderValue::try_from(set)
                .ok()
                .map(|set| (HeaderName::from_static(GATEWAY_SET_HEADER), set)),
            _ if status == StatusCode::UNAUTHORIZED => {
                Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")))
            }
            _ => None,
        };
        let code = [(ERROR_CODE_HEADER, "Error.Connect.Refused")];
        let header = header.map(|header| [header]);
        let body = match self {
            Self::BadToken(error) if error.is_due_to_time() => format!("{error}. {}", clock_hint()),
            _ => self.to_string(),
        };
        (status, code, header, body).into_response()
    }
}

impl From<HubUnavailable> for UpgradeError {
    fn from(error: HubUnavailable) -> Self {
        match error {
            HubUnavailable::TooMany(_) => Self::TooManyHubs,
            _ => error
                .other_set()
                .map_or(Self::Unavailable, |set| Self::OtherSet(set.to_owned())),
        }
    }
}

/// What a refusal of an upgrade request is logged and listed with.
pub(super) struct RequestInfo {
    /// The hub name as the client gave it, truncated.
    pub hub: String,
    /// The client's address. Behind a trusted proxy, it is the address that the proxy reports.
    pub peer: Option<SocketAddr>,
    /// The client's user, once a good signature has shown it.
    pub user: Option<UserId>,
    /// The `Origin` header, as the client sent it.
    origin: Option<HeaderValue>,
}

impl RequestInfo {
    /// Describes `request`, which is for the hub that the client has named `hub`.
    pub(super) fn new(request: &Request, mut hub: String) -> Self {
        if let Some((end, _)) = hub.char_indices().nth(HUB_CHARS_MAX) {
            hub.truncate(end);
        }
        Self {
            hub,
            peer: request.extensions().get().map(|ConnectInfo(peer)| *peer),
            user: None,
            origin: request.headers().get(ORIGIN).cloned(),
        }
    }

    /// Returns the origin escaped and truncated, because any client can send any bytes there.
    fn printable_origin(&self) -> Option<String> {
        let escaped = self.origin.as_ref()?.as_bytes().escape_ascii().to_string();
        Some(truncate_with_ellipsis(&escaped, ORIGIN_BYTES_MAX))
    }
}

/// Reports refused upgrades. Each is counted, listed for operators, and logged at debug level. These causes also log a throttled
/// warning:
///
/// - a limit on sockets, sessions or memory. The engine warns of a limit on hubs;
/// - a missing or invalid access token;
/// - an origin that is not allowed;
/// - an unsupported protocol.
///
/// Also reports delayed resumes, dropped `disconnected` events, unknown parameters, and `connect` handlers that choose a
/// subprotocol that the client did not offer.
pub struct RefusalReporter {
    engine: Engine,
    counters: Arc<Counters>,
    /// Reports the refusals that are caused by a missing or invalid access token.
    tokens: TokenRefusalReporter,
    connections_max_throttle: LogThrottle,
    at_capacity_throttle: LogThrottle,
    origin_throttle: LogThrottle,
    unsupported_throttle: KeyedLogThrottle<UnsupportedProtocol>,
    /// Throttles warnings about clients that keep resuming without acknowledging anything.
    reconnect_loop_throttle: KeyedLogThrottle<HubName>,
    dropped_disconnect_throttle: LogThrottle,
    /// Throttles warnings about `connect` handlers that choose a subprotocol that the client did not offer.
    subprotocol_throttle: KeyedLogThrottle<HubName>,
    unknown_parameter_throttle: KeyedLogThrottle<String>,
}

impl RefusalReporter {
    pub fn new(engine: &Engine) -> Self {
        let counters = engine.counters();
        let throttle = |description| LogThrottle::new(description, "");
        Self {
            engine: engine.clone(),
            counters: Arc::clone(counters),
            tokens: TokenRefusalReporter::new("clients", Arc::clone(counters)),
            connections_max_throttle: throttle("refusing clients at the socket limit"),
            at_capacity_throttle: throttle("refusing clients at the session or memory limit"),
            origin_throttle: throttle("refusing origins that are not allowed"),
            unsupported_throttle: KeyedLogThrottle::new(
                "refusing clients of an unsupported protocol",
            ),
            reconnect_loop_throttle: KeyedLogThrottle::new("delaying clients in a reconnect loop"),
            dropped_disconnect_throttle: throttle(
                "dropping disconnected events of unopened sessions",
            ),
            subprotocol_throttle: KeyedLogThrottle::new(
                "a connect handler chose a subprotocol not on offer",
            ),
            unknown_parameter_throttle: KeyedLogThrottle::new(
                "ignoring an unknown query parameter",
            ),
        }
    }

    /// Logs and counts an upgrade that is refused with an HTTP status.
    pub(super) fn report(&self, refusal: &UpgradeError, request_info: &RequestInfo) {
        let RequestInfo { hub, peer, .. } = request_info;
        let status = refusal.status().as_u16();
        let now = Instant::now();
        tracing::debug!(hub, peer = peer.map(tracing::field::display), status, reason = %refusal, "upgrade refused");
        self.counters.upgrades_refused.inc(metric_label(refusal));
        self.list(request_info, "", "connect", &refusal.to_ack_error());
        match refusal {
            UpgradeError::NoToken => self.tokens.report(None, &hub.escape_debug()),
            UpgradeError::BadToken(error) => self.tokens.report(Some(error), &hub.escape_debug()),
            UpgradeError::Unsupported(protocol)
                if self.unsupported_throttle.should_log(protocol, now) =>
            {
                tracing::warn!(%protocol, peer = peer.map(tracing::field::display), "{refusal}");
            }
            // A browser does not tell a page why its WebSocket has failed, so the page's author can only learn it here.
            UpgradeError::ForeignOrigin if self.origin_throttle.should_log(now) => {
                tracing::warn!(
                    hub,
                    origin = request_info.printable_origin().as_deref(),
                    "refusing a web page: its origin is not in allowed_origins"
                );
            }
            UpgradeError::SocketLimit if self.connections_max_throttle.should_log(now) => {
                tracing::warn!(
                    "refusing clients: sockets_max (by default set by the memory) or the open file limit \
                     (ulimit -n) is reached"
                );
            }
            UpgradeError::AtCapacity if self.at_capacity_throttle.should_log(now) => {
                tracing::warn!(
                    hub,
                    "refusing clients: sessions_max, sessions_per_user_max or message_memory_bytes_max is reached"
                )
            }
            _ => {}
        }
    }

    /// Lists a resume of the session `id` that is closed with `close`, because the session needs another access token.
    pub(super) fn list_refused_renewal(
        &self,
        id: &ConnectionId,
        close: Close,
        request_info: &RequestInfo,
    ) {
        let error = AckError::new(ErrorName::Forbidden, close.reason);
        self.list(request_info, id.as_str(), "resume", &error);
    }

    /// Lists a refusal for operators, unless its hub's name is invalid. See [`RefusedRequest::of_connection`].
    fn list(&self, request_info: &RequestInfo, id: &str, request: &'static str, error: &AckError) {
        let Ok(hub) = HubName::new(&request_info.hub) else {
            return;
        };
        let client = (id, request_info.user.as_ref().map(UserId::as_str));
        let refused = RefusedRequest::of_connection(self.engine.now(), client, request, error);
        self.engine.report_refused_connection(&hub, &refused);
    }

    /// Logs and counts a `disconnected` event that was dropped because too many are in flight. The event was
    /// for a session that the handler accepted but that never opened.
    pub(super) fn report_dropped_disconnect_event(&self, hub: &HubName) {
        self.counters.events_failed.inc(EventFailure::Busy);
        if self.dropped_disconnect_throttle.should_log(Instant::now()) {
            tracing::warn!(%hub, "dropping the disconnected event of a session that failed to open: too many are in flight");
        }
    }

    /// Warns that the hub's `connect` handler chose a subprotocol that the client did not offer.
    pub(super) fn report_unoffered_subprotocol(&self, hub: &HubName) {
        if self.subprotocol_throttle.should_log(hub, Instant::now()) {
            tracing::warn!(%hub, "the connect handler chose a subprotocol that the client did not offer");
        }
    }

    /// Warns that a client's URL has a parameter with this name, which has no effect. Its value is not logged, because
    /// it may be a secret.
    pub(super) fn report_unknown_parameter(&self, name: &str, request_info: &RequestInfo) {
        let start = name.chars().take(PARAMETER_CHARS_MAX);
        let parameter: String = start.flat_map(char::escape_debug).collect();
        if self
            .unknown_parameter_throttle
            .should_log(&parameter, Instant::now())
        {
            let hub = &request_info.hub;
            tracing::warn!(hub, parameter, "ignoring an unknown query parameter");
        }
    }

    /// Logs and counts a resume that is delayed by `wait_ms` because the client acknowledged no message after
    /// its earlier resumes. `first_message_bytes` is the size of the first unacknowledged message, including
    /// metadata.
    pub(super) fn report_delayed_resume(
        &self,
        hub: &HubName,
        id: &ConnectionId,
        wait_ms: u64,
        first_message_bytes: usize,
    ) {
        self.counters
            .recoveries_delayed
            .inc(RecoveryDelay::ReconnectLoop);
        tracing::debug!(%hub, connection_id = %id, wait_ms, first_message_bytes, "resume delayed");
        if self.reconnect_loop_throttle.should_log(hub, Instant::now()) {
            tracing::warn!(
                %hub, connection_id = %id, first_message_bytes,
                "a client keeps resuming its session without acknowledging any message; delaying its resume"
            );
        }
    }

    /// Logs and counts the reason why the access token in a resume would not open a session.
    pub(super) fn report_refused_token(&self, refusal: &UpgradeError, request_info: &RequestInfo) {
        let hub = &request_info.hub;
        tracing::debug!(hub, reason = %refusal, "renewal refused");
        if let UpgradeError::BadToken(error) = refusal {
            self.tokens.report(Some(error), &hub.escape_debug());
        }
    }

    /// Logs and counts a resume that can never succeed. The caller notifies the client with a close frame.
    pub(super) fn report_refused_resume(
        &self,
        refusal: RecoveryRefusal,
        connection_id: Option<&str>,
        request_info: &RequestInfo,
    ) {
        let RequestInfo { hub, peer, .. } = request_info;
        let peer = peer.map(tracing::field::display);
        let reason = refusal_text(refusal);
        tracing::debug!(hub, connection_id, peer, reason, "resume refused");
        self.counters.recoveries_refused.inc(refusal);
    }
}

fn refusal_text(refusal: RecoveryRefusal) -> &'static str {
    match refusal {
        RecoveryRefusal::Malformed => "the resume request is malformed",
        RecoveryRefusal::Token => {
            "the reconnection token is malformed, or for another session or epoch"
        }
        RecoveryRefusal::AccessToken => "the access token is not accepted",
        RecoveryRefusal::Application => "the connect handler has refused the renewal",
        RecoveryRefusal::UnknownSession => "the session does not exist or has ended",
    }
}

fn metric_label(refusal: &UpgradeError) -> UpgradeRefusal {
    match refusal {
        UpgradeError::NotAnUpgrade => UpgradeRefusal::NotAnUpgrade,
        UpgradeError::Unsupported(_) => UpgradeRefusal::UnsupportedProtocol,
        UpgradeError::ForeignOrigin | UpgradeError::ForeignHost => UpgradeRefusal::Origin,
        UpgradeError::NoHub | UpgradeError::BadHub => UpgradeRefusal::Hub,
        UpgradeError::NoToken | UpgradeError::BadToken(_) | UpgradeError::ForbiddenGroup => {
            UpgradeRefusal::Token
        }
        UpgradeError::BadQuery
        | UpgradeError::TooManyParameters(_)
        | UpgradeError::BadParameter(_)
        | UpgradeError::UnreliableExtension
        | UpgradeError::BadGroup
        | UpgradeError::BadGroupInPath
        | UpgradeError::BadEventId
        | UpgradeError::NoPresenceRule
        | UpgradeError::TooManyGroups
        | UpgradeError::BadMode => UpgradeRefusal::BadRequest,
        UpgradeError::Rewind(RewindError::Compacted(_)) => UpgradeRefusal::Compacted,
        UpgradeError::Rewind(_) => UpgradeRefusal::BadRequest,
        UpgradeError::Handler(ConnectError::Refused(_)) => UpgradeRefusal::Application,
        UpgradeError::Handler(ConnectError::Busy) => UpgradeRefusal::HandlerBusy,
        UpgradeError::Handler(_) => UpgradeRefusal::HandlerFailed,
        UpgradeError::SocketLimit | UpgradeError::AddressLimit => UpgradeRefusal::ConnectionsMax,
        UpgradeError::AtCapacity => UpgradeRefusal::AtCapacity,
        UpgradeError::TooManyHubs => UpgradeRefusal::HubsMax,
        UpgradeError::OtherSet(_) => UpgradeRefusal::OtherSet,
        UpgradeError::Unavailable => UpgradeRefusal::Unavailable,
    }
}
