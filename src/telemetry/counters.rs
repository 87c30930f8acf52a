//! Counters since process start, with one label each. A counter family `name` in [`Counters`] is exported as
//! `oncewire_<name>_total`, so renaming a field or a label value breaks users' dashboards and alerts.
//!
//! Counting is one atomic addition in an array, with no label lookup.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};

use oncewire_core::cluster::Suspicion;
use oncewire_core::log::FailureCertainty;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::metrics::{Metrics, help_text};

/// A value of the label of a counter family. Each kind of label is an enum that implements this trait.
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

/// A counter family, with one counter for each value of the label `L`.
#[derive(Debug)]
pub struct CounterVec<L> {
    counts: Box<[AtomicU64]>,
    label: PhantomData<L>,
}

impl<L: LabelValue> Default for CounterVec<L> {
    fn default() -> Self {
        Self {
            counts: L::ALL.iter().map(|_| AtomicU64::new(0)).collect(),
            label: PhantomData,
        }
    }
}

impl<L: LabelValue> CounterVec<L> {
    /// Increments the counter for `value`.
    pub fn inc(&self, value: L) {
        self.add(value, 1);
    }

    /// Adds `count` to the counter for `value`.
    pub fn add(&self, value: L, count: u64) {
        // All hubs share the counters, so writes to them contend.
        if count > 0 {
            self.counts[value.index()].fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Returns each label value with its count, including counts of 0.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        L::ALL
            .iter()
            .zip(&self.counts)
            .map(|(value, count)| (value.as_str(), count.load(Ordering::Relaxed)))
    }

    /// Copies the current counts into a Prometheus metric family.
    fn snapshot(&self) -> Family<[(&'static str, &'static str); 1], Counter> {
        let family = Family::<_, Counter>::default();
        for (value, count) in self.iter() {
            family.get_or_create(&[(L::LABEL, value)]).inc_by(count);
        }
        family
    }
}

/// Defines enums that implement [`LabelValue`]. The label is named `reason`, unless `by "name"` follows the
/// enum's name. Each variant is written as `Variant = "exported label value"`.
macro_rules! label_values {
    ($($(#[$doc:meta])* $name:ident $(by $label:literal)? {
        $($(#[$variant_doc:meta])* $variant:ident = $as_str:literal,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl_label_value!($name $(by $label)? { $($variant = $as_str,)* });
    )*};
}

/// Implements [`LabelValue`] for an enum without fields. List the variants in the order of their definition.
macro_rules! impl_label_value {
    ($name:ident $(by $label:literal)? { $($variant:ident = $as_str:literal,)* }) => {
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

label_values! {
    /// An outcome of the deduplication by message id.
    MessageIdEvent by "result" {
        /// A publish was not executed, because the same message had been published under its id.
        Duplicate = "duplicate",
        /// A publish was refused, because a different message had its id.
        PayloadMismatch = "payload_mismatch",
        /// An id was forgotten early, because the hub had reached the limit `message_id_messages_max`.
        EvictedEarly = "evicted_early",
    }

    /// The way in which an invocation was answered.
    InvocationResult by "result" {
        /// The event handler was called, and its response was returned to the client.
        Executed = "executed",
        /// The stored response of an earlier invocation with the same id was returned.
        Replayed = "replayed",
        /// An error was returned.
        Failed = "failed",
    }

    /// The way in which a stream ended.
    StreamResult by "result" {
        /// The publisher ended the stream without an error.
        Completed = "completed",
        /// The publisher ended the stream with an error.
        Aborted = "aborted",
        /// The stream had no part or keepalive within its idle timeout.
        TimedOut = "timed_out",
        /// The publisher's session ended.
        Cancelled = "cancelled",
        /// One of the stream's requests was refused or could not be stored.
        Failed = "failed",
    }

    /// The result in the ack of a client's request.
    AckResult by "result" {
        /// The request was executed.
        Success = "success",
        /// The request had already been executed.
        Duplicate = "duplicate",
        /// The ack id or the message id was already used for a different request.
        PayloadMismatch = "payload_mismatch",
        /// The ack id was used too long ago to tell for which request.
        AlreadyUsed = "already_used",
        /// The client lacks a permission.
        Forbidden = "forbidden",
        /// The publisher's producer epoch is not the current one.
        Stale = "stale",
        /// The time to live of a publish had passed.
        Expired = "expired",
        /// A join asked for the messages after a position, and they are no longer kept.
        Compacted = "compacted",
        /// The request is unsupported or exceeds a limit.
        BadRequest = "bad_request",
        /// The request was refused, because the client was so far over a rate limit that delaying the request
        /// was not enough.
        TooManyRequests = "too_many_requests",
        /// The request failed and may be retried.
        InternalServerError = "internal_server_error",
    }

    /// The result of an attempt to resume a session. The metrics call a resume a recovery, as Azure does.
    RecoveryResult by "result" {
        /// The session was resumed.
        Recovered = "recovered",
        /// The attempt was refused permanently.
        Refused = "refused",
        /// The attempt could not be decided now. The client may retry.
        Unavailable = "unavailable",
    }

    /// The way in which a message travels, as the gateway sees it.
    Direction by "direction" {
        /// To a client.
        Sent = "sent",
        /// From a client.
        Received = "received",
    }

    /// The result of exporting a trace span.
    SpanResult by "result" {
        /// The collector accepted the span.
        Exported = "exported",
        /// The collector was unreachable or rejected the span.
        ExportFailed = "export_failed",
        /// The span was dropped because the export queue was full.
        QueueFull = "queue_full",
    }

    /// The reason why a session ended.
    SessionEnd {
        /// The client closed the session, or a session that can't be resumed lost its socket.
        ClientClosed = "client_closed",
        /// The client violated the protocol, or a request was refused and closing was the only way to report
        /// it.
        ProtocolViolation = "protocol_violation",
        /// The session's outbox overflowed.
        OutboxFull = "outbox_full",
        /// The client did not resume in time, or the session had no socket and was ended early to make room
        /// for a new session of the same user.
        Expired = "expired",
        /// The session's access token expired, on a hub with `end_session_on_token_expiry`, and its client could not
        /// renew it.
        TokenExpired = "token_expired",
        /// The session's access token was revoked, and its client could not renew it.
        TokenRevoked = "token_revoked",
        /// The session was evicted to free memory.
        Evicted = "evicted",
        /// The application closed the session.
        ClosedByApplication = "closed_by_application",
        /// The gateway stopped, and its log was not persistent.
        Stopped = "stopped",
        /// The session's gateway restarted or left the cluster, and the session was not resumable. Also used
        /// for the sessions that end after a backup is restored.
        Restarted = "restarted",
    }

    /// The reason why a socket ended.
    SocketEnd {
        /// The client sent a close frame.
        ClientClosed = "client_closed",
        /// The connection was lost.
        Lost = "lost",
        /// Nothing was received from the client for three ping intervals.
        PingTimeout = "ping_timeout",
        /// The client violated the protocol.
        ProtocolViolation = "protocol_violation",
        /// The socket was closed to free the memory of a large, partly received message.
        PartialMessageEvicted = "partial_message_evicted",
        /// The gateway sent a close frame, for example because the session ended or the gateway is stopping.
        ClosedByGateway = "closed_by_gateway",
        /// The socket is no longer its session's current one, for example because the client resumed on
        /// another. No close frame was sent.
        TakenOver = "taken_over",
    }

    /// The reason why a WebSocket upgrade was refused.
    UpgradeRefusal {
        /// The request is not a WebSocket upgrade.
        NotAnUpgrade = "not_an_upgrade",
        /// The request is from a Socket.IO, MQTT or tunnel client.
        UnsupportedProtocol = "unsupported_protocol",
        /// The request's origin is not allowed.
        Origin = "origin",
        /// The hub name is missing or invalid.
        Hub = "hub",
        /// The access token is missing or refused; `oncewire_tokens_refused_total` has the reason.
        Token = "token",
        /// The request or the token has an invalid value.
        BadRequest = "bad_request",
        /// The query parameter `oncewire_rewind` asks for the messages after a position, and they are no
        /// longer kept.
        Compacted = "compacted",
        /// The application refused the connection.
        Application = "application",
        /// The application's event handler failed.
        HandlerFailed = "handler_failed",
        /// The application's event handler has reached its limit of events in flight.
        HandlerBusy = "handler_busy",
        /// The limit on sockets is reached.
        ConnectionsMax = "connections_max",
        /// The limit on all sessions, on one user's sessions, or on the sessions' memory is reached.
        AtCapacity = "at_capacity",
        /// The limit on hubs is reached.
        HubsMax = "hubs_max",
        /// The hub belongs to another set of gateways.
        OtherSet = "other_set",
        /// The hub is currently unavailable.
        Unavailable = "unavailable",
    }

    /// The kind of resource that was freed to admit another client. The resource is taken from the user or
    /// client address that has the most sockets, or the most open hubs, respectively.
    Eviction by "resource" {
        /// A socket was aborted. A reliable session can resume.
        Socket = "socket",
        /// The sessions of a hub were ended, and the hub was closed.
        Hub = "hub",
    }

    /// The reason why an attempt to resume a session was refused permanently.
    RecoveryRefusal {
        /// The request is not a valid resume request.
        Malformed = "malformed",
        /// The reconnection token is not valid for the session.
        Token = "token",
        /// The access token is revoked, expired, invalid or for another user. The session goes on.
        AccessToken = "access_token",
        /// The application's `connect` handler refused a renewal, which ended the session.
        Application = "application",
        /// The session does not exist or has ended.
        UnknownSession = "unknown_session",
    }

    /// The reason why an attempt to resume a session was delayed.
    RecoveryDelay {
        /// The client is in a reconnect loop: it repeatedly closed its socket soon after connecting, without
        /// acknowledging any message.
        ReconnectLoop = "reconnect_loop",
    }

    /// The reason a listener closed a connection that is not a WebSocket, or rejected a request before routing
    /// it.
    #[derive(thiserror::Error)]
    Rejection {
        /// The connection was waiting for its client, and its listener's table of HTTP connections needed the
        /// slot for another connection.
        #[error("the connection was idle and was evicted at the connection limit")]
        EvictedAtConnectionLimit = "idle_at_connection_limit",
        /// The connection was waiting for its client, and file descriptors were running out.
        #[error("the connection was idle and was evicted at the limit on sockets or open files")]
        EvictedForDescriptors = "idle_at_descriptor_limit",
        /// The client's address has reached `connections_per_address_max`.
        #[error("too many connections from this address")]
        AddressLimit = "connections_per_address_max",
        /// Few file descriptors are left, and the request does not resume a session.
        #[error(
            "the gateway is near its limit on sockets or open files, and accepts only clients that resume a session"
        )]
        DescriptorLimit = "descriptor_limit",
        /// `http_connections_max` is reached, and all those connections are serving requests.
        #[error("too many HTTP connections")]
        HttpConnectionLimit = "http_connections_max",
        /// The client did not send a complete request head in time.
        #[error("timed out waiting for the request head")]
        HeaderTimeout = "header_timeout",
        /// A keep-alive connection received no further request.
        #[error("timed out waiting for the next request")]
        IdleTimeout = "idle_timeout",
        /// The client did not read the response.
        #[error("timed out writing the response")]
        WriteTimeout = "response_unread",
        /// The request does not have exactly one valid `Host` header.
        #[error("the request must have exactly one valid Host header")]
        BadHost = "bad_host",
        /// The request has a transfer encoding other than just `chunked`.
        #[error("the only supported transfer encoding is chunked")]
        BadTransferEncoding = "bad_transfer_encoding",
        /// The request may come from a web page of another site: its `Origin` is not allowed, or its `Host` is
        /// neither loopback nor in `public_urls`. This is checked only while the gateway uses the publicly
        /// known access key of `oncewire dev`, with which any page could sign tokens.
        #[error(
            "the development key allows only local clients and pages (localhost, 127.0.0.1, [::1]); to allow others, run `oncewire serve` with your own access key"
        )]
        ForeignOrigin = "non_local_origin",
        /// The TLS handshake failed.
        #[error("the TLS handshake failed")]
        TlsFailed = "tls_failed",
        /// The client does not speak HTTP, or its request head is too long.
        #[error("the request is not valid HTTP")]
        InvalidHttp = "invalid_http",
        /// A trusted proxy did not start the connection with a valid PROXY protocol header, which names the
        /// client's address. The configuration requires one.
        #[error("the PROXY protocol header is missing or invalid")]
        NoProxyHeader = "no_proxy_header",
    }

    /// The reason why an HTTP request was aborted with status 503.
    RequestAbort {
        /// The limit on concurrent API requests is reached.
        Api = "api_requests_max",
        /// The limit on concurrent demo requests is reached.
        Demo = "demo_requests_max",
        /// The limit on concurrent requests to the admin listener is reached.
        Admin = "admin_requests_max",
        /// The request timed out. Reading its body counts toward the timeout.
        TimedOut = "timed_out",
    }

    /// The reason why an access token of a client or the application was refused.
    TokenRefusal {
        /// The request has no token.
        Missing = "missing",
        /// The token can't be parsed.
        Malformed = "malformed",
        /// The token's signature algorithm is not accepted.
        Algorithm = "algorithm",
        /// The token's signature matches none of the accepted keys.
        WrongKey = "wrong_key",
        /// The token has no expiry time.
        NoExpiry = "no_expiry",
        /// The token has expired.
        Expired = "expired",
        /// The application has revoked the token.
        Revoked = "revoked",
        /// The token is not valid yet.
        NotYetValid = "not_yet_valid",
        /// The token's user id is invalid.
        BadUser = "bad_user",
        /// The token's audience is a different URL.
        WrongAudience = "wrong_audience",
        /// The token needs an access key, but authentication by access key is disabled.
        LocalAuthOff = "local_auth_disabled",
        /// The token's issuer is not trusted.
        UnknownIssuer = "unknown_issuer",
        /// The issuer's keys can't be fetched at the moment.
        IssuerUnavailable = "issuer_unavailable",
    }

    /// The result of fetching an issuer's keys.
    KeyFetchResult by "result" {
        /// The keys were refreshed.
        Success = "success",
        /// The fetch failed. Any previous keys stay in use until they are a day old.
        Failure = "failure",
    }

    /// The HTTP status with which a REST API request was refused. Each variant's comment is its status code.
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
        /// 410
        Gone = "gone",
        /// 412
        PreconditionFailed = "precondition_failed",
        /// 413
        TooLarge = "too_large",
        /// 415
        UnsupportedMediaType = "unsupported_media_type",
        /// 421
        OtherSet = "other_set",
        /// 429
        TooManyRequests = "too_many_requests",
        /// 501
        NotImplemented = "not_implemented",
        /// 503, because the limit on hubs is reached
        HubsMax = "hubs_max",
        /// Any other 503
        Unavailable = "unavailable",
        /// Any other status.
        Other = "other",
    }

    /// The reason why a call to an event handler failed.
    EventFailure {
        /// No handler is configured for the event.
        NoHandler = "no_handler",
        /// The handler has reached its limit of events in flight, or the memory for events is used up.
        Busy = "busy",
        /// The handler did not allow events from this gateway when it was asked with a CloudEvents validation
        /// request.
        NotAllowed = "not_allowed",
        /// The handler did not respond in time.
        TimedOut = "timed_out",
        /// The handler was unreachable, or the connection was lost.
        Network = "network",
        /// The handler responded with a non-success status.
        Status = "status",
        /// The handler's response is invalid.
        InvalidResponse = "invalid_response",
        /// The event could not be encoded as an HTTP request.
        InvalidRequest = "invalid_request",
    }
}

impl_label_value!(FailureCertainty {
    Definite = "definite",
    Indefinite = "indefinite",
});

impl_label_value!(Suspicion {
    Absent = "disconnected",
    Silent = "heartbeat_timeout",
    Stuck = "release_timeout",
});

/// Defines [`Counters`] with the given fields.
macro_rules! counters {
    ($(#[doc = $help:literal] $name:ident: $label:ty,)*) => {
        /// All counter families of the gateway. Each field's doc comment is also its help text.
        #[derive(Debug, Default)]
        pub struct Counters {
            $(#[doc = $help] pub $name: CounterVec<$label>,)*
            /// Traffic and latency metrics.
            pub metrics: Metrics,
        }

        impl Counters {
            /// Adds a snapshot of every counter family, and the traffic and latency metrics, to `registry`.
            pub fn register(&self, registry: &mut Registry) {
                $(registry.register(stringify!($name), help_text($help), self.$name.snapshot());)*
                self.metrics.register(registry);
            }
        }

        #[cfg(test)]
        fn all_label_values() -> Vec<Vec<&'static str>> {
            vec![$(<$label>::ALL.iter().map(|value| value.as_str()).collect(),)*]
        }
    };
}

counters! {
    /// Acks sent in response to client requests.
    acks: AckResult,
    /// Publishes that had a known message id, and ids that were forgotten early.
    message_ids: MessageIdEvent,
    /// Invocations that were answered.
    invocations: InvocationResult,
    /// Streams that have ended.
    streams_ended: StreamResult,
    /// Attempts to resume a session.
    recoveries: RecoveryResult,
    /// Finished trace spans, by export result.
    spans: SpanResult,
    /// Sessions that ended.
    sessions_ended: SessionEnd,
    /// Sockets that ended.
    sockets_ended: SocketEnd,
    /// WebSocket upgrades that were refused.
    upgrades_refused: UpgradeRefusal,
    /// Sockets and open hubs evicted from the user or address that had the most.
    evictions: Eviction,
    /// Attempts to resume a session that were refused permanently.
    recoveries_refused: RecoveryRefusal,
    /// Attempts to resume a session that were delayed.
    recoveries_delayed: RecoveryDelay,
    /// Connections and requests rejected before authentication.
    connections_rejected: Rejection,
    /// HTTP requests aborted with status 503.
    http_requests_aborted: RequestAbort,
    /// Access tokens of clients and REST callers that were refused.
    tokens_refused: TokenRefusal,
    /// Attempts to fetch the signing keys of OpenID Connect providers.
    issuer_key_fetches: KeyFetchResult,
    /// REST API requests that were refused.
    rest_requests_refused: RestRefusal,
    /// Events that no handler processed successfully. Retries are not counted.
    events_failed: EventFailure,
    /// Failed attempts to append to a log.
    appends_failed: FailureCertainty,
    /// Other gateways that this one declared gone, counted once per hub.
    nodes_declared_gone: Suspicion,
    /// Bytes of the WebSocket messages that travelled compressed, without compression.
    compression_plain_bytes: Direction,
    /// Bytes of the WebSocket messages that travelled compressed, as they travelled.
    compression_deflated_bytes: Direction,
}

impl Counters {
    /// Counts compressed messages by their sizes before and after deflating.
    pub fn count_compression(&self, direction: Direction, plain: usize, deflated: usize) {
        self.compression_plain_bytes.add(direction, plain as u64);
        self.compression_deflated_bytes
            .add(direction, deflated as u64);
    }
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
        let counts: Vec<_> = counters
            .sessions_ended
            .iter()
            .filter(|(_, count)| *count > 0)
            .collect();
        assert_eq!(counts, [("evicted", 2), ("restarted", 1)]);
    }

    #[test]
    fn metric_names_and_label_values_are_valid_and_unique() {
        let is_name = |name: &str| {
            !name.is_empty()
                && name
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        };
        let counters = Counters::default();
        let mut registry = Registry::default();
        let mut text = String::new();
        counters.register(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let mut names = std::collections::BTreeSet::new();
        for line in text.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
            let (name, help) = line.split_once(' ').unwrap();
            assert!(
                is_name(name) && help.len() > 1 && names.insert(name),
                "{line}"
            );
        }
        assert!(
            names.contains("acks") && names.contains("messages_in"),
            "{names:?}"
        );
        for values in all_label_values() {
            assert!(
                !values.is_empty() && values.iter().all(|value| is_name(value)),
                "{values:?}"
            );
            assert_eq!(
                std::collections::BTreeSet::from_iter(&values).len(),
                values.len(),
                "{values:?}"
            );
        }
    }
}
