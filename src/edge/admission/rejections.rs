//! Logs and counts the connections that a listener closes, and the requests that it rejects before routing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::http::HeaderMap;
use axum::http::header::{HOST, ORIGIN};

use crate::edge::origin::NotLocal;
use crate::telemetry::{
    Counters, KeyedLogThrottle, LogThrottle, Rejection, truncate_with_ellipsis,
};

/// The maximum length of a header's value in the log, in bytes.
const LOGGED_HEADER_BYTES_MAX: usize = 200;

/// Reports rejected connections. Each gets a debug line and is counted. Rejections caused by a limit on
/// connections or file descriptors, or by a missing PROXY header, also log a warning. Each kind of warning
/// has a `LogThrottle`, which limits how often it is logged.
pub(super) struct RejectionReporter {
    counters: Arc<Counters>,
    connection_limit_throttle: LogThrottle,
    address_limit_throttle: LogThrottle,
    descriptors_throttle: LogThrottle,
    http_limit_throttle: LogThrottle,
    proxy_header_throttle: LogThrottle,
    not_local_throttle: KeyedLogThrottle<NotLocal>,
}

impl RejectionReporter {
    pub(super) fn new(counters: Arc<Counters>) -> Self {
        let throttle = |description| LogThrottle::new(description, "");
        Self {
            counters,
            connection_limit_throttle: throttle("closing idle connections at the connection limit"),
            address_limit_throttle: throttle(
                "rejecting connections at connections_per_address_max",
            ),
            descriptors_throttle: throttle("rejecting clients at the open file limit"),
            http_limit_throttle: throttle("rejecting HTTP requests at http_connections_max"),
            proxy_header_throttle: throttle(
                "rejecting connections without a PROXY protocol header",
            ),
            not_local_throttle: KeyedLogThrottle::new("refusing requests that are not local"),
        }
    }

    /// Logs why a request is refused under the development key. A browser does not tell a page why its
    /// WebSocket has failed, so the page's author can only learn it here.
    pub(super) fn explain_not_local(&self, cause: NotLocal, headers: &HeaderMap) {
        if !self.not_local_throttle.should_log(&cause, Instant::now()) {
            return;
        }
        let logged = |name| {
            let value = headers.get(name)?.to_str().ok()?;
            Some(truncate_with_ellipsis(value, LOGGED_HEADER_BYTES_MAX))
        };
        tracing::warn!(
            origin = logged(ORIGIN).as_deref(),
            host = logged(HOST).as_deref(),
            "refusing a request: {cause}. The development key is public, so other pages and machines need \
             `oncewire serve` with your own access key"
        );
    }

    /// Logs and counts one rejection.
    pub(super) fn report(&self, reason: Rejection, peer: SocketAddr) {
        tracing::debug!(%peer, %reason, "connection rejected");
        self.counters.connections_rejected.inc(reason);
        let (throttle, warning) = match reason {
            Rejection::EvictedAtConnectionLimit => (
                &self.connection_limit_throttle,
                "closing idle connections: http_connections_max is reached, or twice as many are in their handshake",
            ),
            Rejection::AddressLimit => (
                &self.address_limit_throttle,
                "rejecting connections: an address has reached connections_per_address_max",
            ),
            Rejection::EvictedForDescriptors | Rejection::DescriptorLimit => (
                &self.descriptors_throttle,
                "rejecting clients: nearly all file descriptors are in use, and the rest are reserved for \
                 clients that resume a session; add memory, or raise sockets_max or the open file limit (ulimit -n)",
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
