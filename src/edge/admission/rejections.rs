//! Logs and counts the connections that a listener closes, and the requests that it rejects before routing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use crate::telemetry::{ConnectionRejection, Counters, LogThrottle};

/// The reason a listener closed a connection that is not a WebSocket, or rejected a request before routing
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The connection was waiting for its client, and its listener's pool of HTTP connections needed the slot
    /// for another connection.
    #[error("the connection was idle and was evicted at the connection limit")]
    EvictedAtPoolLimit,
    /// The connection was waiting for its client, and file descriptors were running out.
    #[error("the connection was idle and was evicted at the open file limit")]
    EvictedForDescriptors,
    /// The client's address has reached `connections_per_address_max`.
    #[error("too many connections from this address")]
    AddressLimit,
    /// Few file descriptors are left, and the request does not resume a session.
    #[error(
        "the gateway is near its open file limit and accepts only clients that resume a session"
    )]
    DescriptorLimit,
    /// `http_connections_max` is reached, and all those connections are serving requests.
    #[error("too many HTTP connections")]
    HttpConnectionLimit,
    /// The client did not send a complete request head in time.
    #[error("timed out waiting for the request head")]
    HeaderTimeout,
    /// A keep-alive connection received no further request.
    #[error("timed out waiting for the next request")]
    IdleTimeout,
    /// The client did not read the response.
    #[error("timed out writing the response")]
    WriteTimeout,
    /// The request does not have exactly one valid `Host` header.
    #[error("the request must have exactly one valid Host header")]
    BadHost,
    /// The request has a transfer encoding other than just `chunked`.
    #[error("the only supported transfer encoding is chunked")]
    BadTransferEncoding,
    /// The request may come from a web page of another site: its `Origin` is not allowed, or its `Host` is
    /// neither loopback nor in `public_urls`. This is checked only while the gateway uses the publicly known
    /// access key of `oncewire dev`, with which any page could sign tokens.
    #[error(
        "the development key allows only local pages (localhost, 127.0.0.1, [::1]); set your own access key to allow others"
    )]
    ForeignOrigin,
    /// The TLS handshake failed.
    #[error("the TLS handshake failed")]
    TlsFailed,
    /// The client does not speak HTTP, or its request head is too long.
    #[error("the request is not valid HTTP")]
    InvalidHttp,
    /// A trusted proxy did not start the connection with a valid PROXY protocol header, which names the
    /// client's address. The configuration requires one.
    #[error("the PROXY protocol header is missing or invalid")]
    NoProxyHeader,
}

/// Reports rejected connections. Each gets a debug line and is counted. Rejections caused by a limit on
/// connections or file descriptors, or by a missing PROXY header, also log a warning. Each kind of warning
/// has a `LogThrottle`, which limits how often it is logged.
pub(super) struct RejectionReporter {
    counters: Arc<Counters>,
    pool_limit_throttle: LogThrottle,
    address_limit_throttle: LogThrottle,
    descriptors_throttle: LogThrottle,
    http_limit_throttle: LogThrottle,
    proxy_header_throttle: LogThrottle,
}

impl RejectionReporter {
    pub(super) fn new(counters: Arc<Counters>) -> Self {
        let throttle = |description| LogThrottle::new(description, "");
        Self {
            counters,
            pool_limit_throttle: throttle("closing idle connections at the connection limit"),
            address_limit_throttle: throttle(
                "rejecting connections at connections_per_address_max",
            ),
            descriptors_throttle: throttle("rejecting clients at the open file limit"),
            http_limit_throttle: throttle("rejecting HTTP requests at http_connections_max"),
            proxy_header_throttle: throttle(
                "rejecting connections without a PROXY protocol header",
            ),
        }
    }

    /// Logs and counts one rejection.
    pub(super) fn report(&self, reason: Rejection, peer: SocketAddr) {
        tracing::debug!(%peer, %reason, "connection rejected");
        self.counters.connections_rejected.inc(metric_label(reason));
        let (throttle, warning) = match reason {
            Rejection::EvictedAtPoolLimit => (
                &self.pool_limit_throttle,
                "closing idle connections: http_connections_max is reached, or twice as many are in their handshake",
            ),
            Rejection::AddressLimit => (
                &self.address_limit_throttle,
                "rejecting connections: an address has reached connections_per_address_max",
            ),
            Rejection::EvictedForDescriptors | Rejection::DescriptorLimit => (
                &self.descriptors_throttle,
                "rejecting clients: nearly all file descriptors are in use, and the rest are reserved for \
                 clients that resume a session; raise the open file limit (ulimit -n)",
            ),
            Rejection::HttpConnectionLimit => (
                &self.http_limit_throttle,
                "rejecting HTTP requests: http_connections_max is reached",
            ),
            Rejection::NoProxyHeader => (
                &self.proxy_header_throttle,
                "rejecting connections: a trusted proxy sent no valid PROXY protocol header; enable it in \
                 the proxy, or change client_address_from",
            ),
            _ => return,
        };
        if throttle.should_log(Instant::now()) {
            tracing::warn!(%peer, "{warning}");
        }
    }
}

fn metric_label(reason: Rejection) -> ConnectionRejection {
    match reason {
        Rejection::EvictedAtPoolLimit => ConnectionRejection::IdleAtConnectionLimit,
        Rejection::EvictedForDescriptors => ConnectionRejection::IdleAtDescriptorLimit,
        Rejection::AddressLimit => ConnectionRejection::AddressLimit,
        Rejection::DescriptorLimit => ConnectionRejection::DescriptorLimit,
        Rejection::HttpConnectionLimit => ConnectionRejection::HttpLimit,
        Rejection::HeaderTimeout => ConnectionRejection::HeaderTimeout,
        Rejection::IdleTimeout => ConnectionRejection::IdleTimeout,
        Rejection::WriteTimeout => ConnectionRejection::ResponseUnread,
        Rejection::BadHost => ConnectionRejection::BadHost,
        Rejection::BadTransferEncoding => ConnectionRejection::BadTransferEncoding,
        Rejection::ForeignOrigin => ConnectionRejection::NonLocalOrigin,
        Rejection::TlsFailed => ConnectionRejection::TlsFailed,
        Rejection::InvalidHttp => ConnectionRejection::InvalidHttp,
        Rejection::NoProxyHeader => ConnectionRejection::NoProxyHeader,
    }
}
