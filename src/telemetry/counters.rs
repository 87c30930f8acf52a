//! Event counters since process start, labelled by reason or result. The metric names are stable:
//! `oncewire_<what>_total{reason}`.
//!
//! Counting is one atomic addition in an array, with no label lookup.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};

use super::metrics::Metrics;

/// The label values of one counter family.
pub trait LabelValue: Copy + 'static {
    /// The label's name.
    const LABEL: &'static str = "reason";

    /// All values, in index order.
    const ALL: &'static [Self];

    /// Returns the label value as it is exported.
    fn as_str(self) -> &'static str;

    /// Returns this value's index in `ALL`.
    fn index(self) -> usize;
}

/// A counter family, with one counter for each value of `R`.
#[derive(Debug)]
pub struct CounterVec<R> {
    counts: Box<[AtomicU64]>,
    reasons: PhantomData<R>,
}

impl<R: LabelValue> Default for CounterVec<R> {
    fn default() -> Self {
        Self { counts: R::ALL.iter().map(|_| AtomicU64::new(0)).collect(), reasons: PhantomData }
    }
}

impl<R: LabelValue> CounterVec<R> {
    /// Increments the counter for `reason`.
    pub fn inc(&self, reason: R) {
        self.add(reason, 1);
    }

    /// Adds `inc` to the counter for `reason`.
    pub fn add(&self, reason: R, count: u64) {
        self.counts[reason.index()].fetch_add(count, Ordering::Relaxed);
    }

    /// Returns each label value with its count, including counts of 0.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        R::ALL
            .iter()
            .zip(&self.counts)
            .map(|(reason, count)| (reason.as_str(), count.load(Ordering::Relaxed)))
    }
}

macro_rules! reasons {
    ($(#[$doc:meta])* $name:ident $(by $label:literal)? { $($(#[$variant_doc:meta])* $variant:ident = $as_str:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl LabelValue for $name {
            $(const LABEL: &'static str = $label;)?
            const ALL: &'static [Self] = &[$(Self::$variant,)*];

            fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $as_str,)*
                }
            }

            fn index(self) -> usize {
                self as usize
            }
        }
    };
}

reasons! {
    /// The result in the ack of a client's request.
    AckResult by "result" {
        /// The request was executed.
        Success = "success",
        /// The request had already been executed.
        Duplicate = "duplicate",
        /// The ack id was already used for a different request.
        PayloadMismatch = "payload_mismatch",
        /// The client lacks a permission.
        Forbidden = "forbidden",
        /// The request is unsupported or exceeds a limit.
        BadRequest = "bad_request",
        /// The client exceeded a rate limit by too much.
        TooManyRequests = "too_many_requests",
        /// The request failed and may be retried.
        InternalServerError = "internal_server_error",
    }
}

reasons! {
    /// The result of an attempt to resume a session.
    RecoveryResult by "result" {
        /// The session was resumed.
        Recovered = "recovered",
        /// The attempt was refused permanently.
        Refused = "refused",
        /// The attempt could not be decided now. The client may retry.
        Unavailable = "unavailable",
    }
}

reasons! {
    /// The export result of a span.
    SpanResult by "result" {
        /// The collector accepted the span.
        Exported = "exported",
        /// The collector was unreachable or rejected the span.
        ExportFailed = "export_failed",
        /// The span was dropped because the export queue was full.
        QueueFull = "queue_full",
    }
}

reasons! {
    /// The reason why a session ended.
    SessionEnd {
        /// The client closed the session, or a session that can't be resumed lost its socket.
        ClientClosed = "client_closed",
        /// The client violated the protocol, or a request was refused and closing was the only way to report
        /// it.
        ProtocolViolation = "protocol_violation",
        /// The session's outbox overflowed.
        OutboxFull = "outbox_full",
        /// The client did not resume in time.
        Expired = "expired",
        /// The session was evicted as the largest user of memory when memory was short.
        Evicted = "shed",
        /// The application closed the session.
        ClosedByApplication = "closed_by_application",
        /// The gateway stopped, and its log was not persistent.
        Stopped = "stopped",
        /// The gateway restarted, and the session was not resumable.
        Restarted = "restarted",
    }
}

reasons! {
    /// The reason why a socket ended.
    SocketEnd {
        /// The client sent a close frame.
        ClientClosed = "client_closed",
        /// The connection was lost.
        Lost = "lost",
        /// Nothing was received from the client for three ping intervals.
        Silent = "silent",
        /// The client violated the protocol.
        ProtocolViolation = "protocol_violation",
        /// Memory was short, and the socket held a large partial message.
        PartialMessageEvicted = "half_message_given_up",
        /// The gateway sent a close frame, because the session ended or the gateway is stopping.
        ClosedByGateway = "closed_by_gateway",
        /// Another socket took over the session. No close frame was sent.
        TakenOver = "let_go",
    }
}

reasons! {
    /// The reason why a WebSocket upgrade was refused.
    UpgradeRefusal {
        /// The request is not a WebSocket upgrade.
        NotAnUpgrade = "not_an_upgrade",
        /// The request's origin is not allowed.
        Origin = "origin",
        /// The hub name is missing or invalid.
        Hub = "hub",
        /// The access token is missing or refused; `oncewire_tokens_refused_total` has the reason.
        Token = "token",
        /// The request or the token has an invalid value.
        BadRequest = "bad_request",
        /// The application refused the connection.
        Application = "application",
        /// The application's event handler failed.
        HandlerFailed = "handler_failed",
        /// The application's event handler has reached its limit of events in flight.
        HandlerBusy = "handler_busy",
        /// The limit on sockets is reached.
        ConnectionsMax = "connections_max",
        /// The limit on sessions or on their memory is reached.
        AtCapacity = "no_room",
        /// The limit on hubs is reached.
        HubsMax = "hubs_max",
        /// The hub is currently unavailable.
        Unavailable = "unavailable",
    }
}

reasons! {
    /// A resource that was taken from the principal with the most, so that another could have it.
    Eviction {
        /// A socket was aborted. A reliable session can resume.
        Socket = "socket",
        /// The sessions of a hub were ended, and the hub was closed.
        Hub = "hub",
    }
}

reasons! {
    /// The reason why an attempt to resume a session was refused permanently.
    RecoveryRefusal {
        /// The request is not a valid resume request.
        Malformed = "malformed",
        /// The reconnection token is not valid for the session.
        Token = "token",
        /// The session does not exist or has ended.
        UnknownSession = "unknown_session",
    }
}

reasons! {
    /// The reason why an attempt to resume a session was delayed.
    RecoveryDelay {
        /// The client is in a reconnect loop: it repeatedly closed its socket soon without acknowledging
        /// anything.
        ReconnectLoop = "in_vain",
    }
}

reasons! {
    /// The reason why a connection or its request was rejected before authentication.
    ConnectionRejection {
        /// The connection had been silent the longest when a new one arrived at the connection limit.
        IdleAtConnectionLimit = "silent_for_longest",
        /// The connection had been silent the longest when file descriptors ran short.
        IdleAtDescriptorLimit = "silent_while_descriptors_short",
        /// The client's address has reached its connection limit.
        AddressLimit = "connections_per_address_max",
        /// File descriptors are short, and the request does not resume a session.
        DescriptorLimit = "descriptors_short",
        /// The limit on HTTP connections is reached.
        HttpLimit = "http_connections_max",
        /// The client did not complete its request head or TLS handshake in time.
        HeadTooSlow = "head_too_slow",
        /// A keep-alive connection timed out waiting for the next request.
        Idle = "idle",
        /// The client did not read the response.
        ResponseUnread = "answer_unread",
        /// The request has no `Host` header, or several.
        BadHost = "bad_host",
        /// The request body has an unsupported transfer encoding or two lengths.
        BadTransferEncoding = "bad_transfer_encoding",
        /// The gateway uses the public development key, and the request's origin or host is not local.
        NonLocalOrigin = "foreign_page",
        /// The TLS handshake failed.
        TlsFailed = "tls_failed",
        /// The client sent invalid HTTP or an oversized request head.
        InvalidHttp = "no_http",
        /// A trusted proxy sent no valid PROXY protocol header.
        NoProxyHeader = "no_proxy_header",
    }
}

reasons! {
    /// The reason why an HTTP request was aborted with status 503.
    RequestAbort {
        /// The limit on concurrent API requests is reached.
        Api = "api_requests_max",
        /// The limit on concurrent demo requests is reached.
        Demo = "demo_requests_max",
        /// The limit on concurrent requests to the operator's listener is reached.
        Operator = "operator_requests_max",
        /// The request timed out. Reading its body counts toward the timeout.
        TimedOut = "timed_out",
    }
}

reasons! {
    /// The reason why an access token of a client or the application was refused.
    TokenRefusal {
        /// The request has no token.
        Missing = "missing",
        /// The token can't be parsed.
        Malformed = "malformed",
        /// The token's signature algorithm is not accepted.
        Algorithm = "algorithm",
        /// The token is signed with a different access key.
        WrongKey = "wrong_key",
        /// The token has no expiry time.
        NoExpiry = "no_expiry",
        /// The token has expired.
        Expired = "expired",
        /// The token is not valid yet.
        NotYetValid = "not_yet_valid",
        /// The token's user id is invalid.
        BadUser = "bad_user",
        /// The token's audience is a different URL.
        WrongAudience = "wrong_audience",
        /// The token needs an access key, but authentication by access key is disabled.
        LocalAuthOff = "local_auth_off",
        /// The token's issuer is not trusted.
        UnknownIssuer = "unknown_issuer",
        /// The issuer's keys can't be fetched at the moment.
        IssuerUnavailable = "issuer_unavailable",
    }
}

reasons! {
    /// The result of fetching an issuer's keys.
    KeyFetchResult {
        /// The keys were refreshed.
        Done = "done",
        /// The fetch failed, and the previous keys stay in use.
        Failed = "failed",
    }
}

reasons! {
    /// The HTTP status with which a REST API request was refused.
    RestRefusal {
        /// 400
        BadRequest = "bad_request",
        /// 401
        Unauthorized = "unauthorized",
        /// 403
        Forbidden = "forbidden",
        /// 404
        NotFound = "not_found",
        /// 405
        MethodNotAllowed = "method_not_allowed",
        /// 409
        Conflict = "conflict",
        /// 412
        PreconditionFailed = "precondition_failed",
        /// 413
        TooLarge = "too_large",
        /// 415
        UnsupportedMediaType = "unsupported_media_type",
        /// 501
        NotImplemented = "not_implemented",
        /// 503
        Unavailable = "unavailable",
        /// Any other status.
        Other = "other",
    }
}

reasons! {
    /// The reason why a call to an event handler failed.
    EventFailure {
        /// No handler is configured for the event.
        NoHandler = "no_handler",
        /// The handler has reached its limit of events in flight.
        Busy = "busy",
        /// The handler has not allowed this gateway to send it events.
        NotAllowed = "not_allowed",
        /// The handler did not respond in time.
        TimedOut = "timed_out",
        /// The handler was unreachable, or the connection was lost.
        Network = "network",
        /// The handler responded with a non-success status.
        Status = "status",
        /// The handler's response is invalid.
        InvalidResponse = "bad_answer",
        /// The event could not be encoded as an HTTP request.
        Unsendable = "unsendable",
    }
}

reasons! {
    /// The kind of failure of an append to a log.
    AppendFailure {
        /// Nothing was stored.
        Definite = "definite",
        /// The records may have been stored, and the append is retried.
        Indefinite = "indefinite",
    }
}

reasons! {
    /// The reason why this gateway declared another one gone.
    NodeSuspicion {
        /// The gateway's heartbeats stopped, and it was not connected to NATS.
        Absent = "absent",
        /// The gateway's heartbeats stopped.
        Silent = "silent",
        /// The gateway did not release a session.
        Stuck = "stuck",
    }
}

/// A snapshot of a counter family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FamilySnapshot {
    /// The metric's name, without `oncewire_` and `_total`.
    pub name: &'static str,
    /// The metric's help text.
    pub help: &'static str,
    /// The label's name.
    pub label: &'static str,
    /// Each label value with its count.
    pub counts: Vec<(&'static str, u64)>,
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident: $reason:ty = $help:literal,)*) => {
        /// All counter families of the gateway.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: CounterVec<$reason>,)*
            /// Traffic and latency metrics.
            pub metrics: Metrics,
        }

        impl Counters {
            /// Returns a snapshot of every counter family.
            pub fn families(&self) -> Vec<FamilySnapshot> {
                vec![$(FamilySnapshot {
                    name: stringify!($name),
                    help: $help,
                    label: <$reason>::LABEL,
                    counts: self.$name.iter().collect(),
                },)*]
            }
        }
    };
}

counters! {
    /// Acks of clients' requests.
    acks: AckResult = "Requests of clients that were answered with an ack",
    /// Attempts to resume a session.
    recoveries: RecoveryResult = "Attempts of clients to recover their session",
    /// Spans of traces.
    spans: SpanResult = "Spans of traces that ended",
    /// Sessions that ended.
    sessions_ended: SessionEnd = "Sessions that ended",
    /// Sockets that ended.
    sockets_ended: SocketEnd = "Sockets that ended",
    /// Upgrades that were refused.
    upgrades_refused: UpgradeRefusal = "Upgrades that were refused",
    /// Sockets and hubs that were evicted.
    evictions: Eviction = "Sockets and open hubs that were taken from the user or address with the most",
    /// Attempts to resume that were refused permanently.
    recoveries_refused: RecoveryRefusal = "Recoveries that were refused for good",
    /// Attempts to resume that were delayed.
    recoveries_delayed: RecoveryDelay = "Recoveries that had to wait before they were let in",
    /// Connections rejected before authentication.
    strangers_turned_away: ConnectionRejection = "Connections that were closed, or whose request was refused, before anybody looked at who it is",
    /// HTTP requests aborted with status 503.
    http_requests_shed: RequestAbort = "HTTP requests that were answered 503 without having been finished",
    /// Access tokens that were refused.
    tokens_refused: TokenRefusal = "Access tokens that were refused, of clients and of the application",
    /// Fetches of the keys of OpenID Connect providers.
    issuer_key_fetches: KeyFetchResult = "Fetches of the keys of OpenID Connect providers",
    /// Requests of the REST API that were refused.
    rest_requests_refused: RestRefusal = "Requests of the REST API that were refused",
    /// Events that were not handled.
    events_failed: EventFailure = "Events that their handler did not take, further attempts for one event not counted",
    /// Appends that failed.
    appends_failed: AppendFailure = "Appends to a log that failed, each attempt",
    /// Gateways that this one declared gone.
    nodes_suspected: NodeSuspicion = "Other gateways that this one declared gone, once for each hub",
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_own_count() {
        let counters = Counters::default();
        counters.sessions_ended.inc(SessionEnd::Evicted);
        counters.sessions_ended.inc(SessionEnd::Evicted);
        counters.sessions_ended.inc(SessionEnd::Restarted);
        let counts: Vec<_> = counters.sessions_ended.iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(counts, [("shed", 2), ("restarted", 1)]);
    }

    #[test]
    fn metric_names_and_label_values_are_valid_and_unique() {
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        for FamilySnapshot { name, help, counts, .. } in Counters::default().families() {
            assert!(is_name(name) && !help.is_empty() && !counts.is_empty(), "{name}");
            let mut reasons: Vec<_> = counts.iter().map(|(reason, _)| *reason).collect();
            assert!(reasons.iter().all(|reason| is_name(reason)), "{reasons:?}");
            reasons.sort_unstable();
            reasons.dedup();
            assert_eq!(reasons.len(), counts.len(), "{name}");
        }
    }
}
