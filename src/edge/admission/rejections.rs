//! Logs and counts connections and requests that are rejected before authentication.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use crate::telemetry::{ConnectionRejection, Counters, LogThrottle};

/// The reason for closing a connection or rejecting a request before the client is authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    /// The connection had been idle the longest on its listener, and was evicted for a new one.
    #[error("it was silent for longest when another connection came")]
    EvictedAtPoolLimit,
    /// The connection had been idle the longest on any listener, and file descriptors were running out.
    #[error("it was silent for longest when descriptors were short")]
    EvictedForDescriptors,
    /// The client's address has reached its connection limit.
    #[error("its address has as many connections as it may have")]
    AddressLimit,
    /// Few file descriptors are left, and the request does not resume a session.
    #[error("descriptors are short, and it recovers no session")]
    DescriptorsShort,
    /// The HTTP connection limit is reached, and all those connections are serving requests.
    #[error("there are as many HTTP connections as there may be")]
    HttpConnectionLimit,
    /// The client did not send a complete request head in time.
    #[error("it sent no request head in time")]
    HeaderTimeout,
    /// A keep-alive connection received no further request.
    #[error("no further request came")]
    IdleTimeout,
    /// The client did not read the response.
    #[error("it did not take its answer")]
    WriteTimeout,
    /// The request has no `Host` header, or more than one.
    #[error("its request has no Host header, or several")]
    BadHost,
    /// The request has a transfer encoding other than just `chunked`, or also has a `Content-Length`.
    #[error("the transfer encoding of its body is not chunked alone")]
    BadTransferEncoding,
    /// The publicly known development key is in use, and the request comes from a page of another site or
    /// uses a host name that anybody could control.
    #[error(
        "with the development key only pages of this machine (localhost, 127.0.0.1, [::1]) may connect: set an access key of your own for others"
    )]
    ForeignOrigin,
    /// The TLS handshake failed.
    #[error("its TLS handshake failed")]
    TlsFailed,
    /// The client does not speak HTTP, or its request head is too long.
    #[error("it sent no request that can be read")]
    InvalidHttp,
    /// A trusted proxy that must use the PROXY protocol sent no valid header.
    #[error("it sent no valid PROXY protocol header")]
    NoProxyHeader,
}

/// Reports rejected connections. Each gets a debug line and is counted. Rejections caused by a gateway limit
/// or a missing PROXY header also log a throttled warning.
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
        Self {
            counters,
            pool_limit_throttle: LogThrottle::new(
                "silent connections are closed: handshakes_pending_max or http_connections_max",
                "",
            ),
            address_limit_throttle: LogThrottle::new(
                "connections are closed: connections_per_address_max",
                "",
            ),
            descriptors_throttle: LogThrottle::new("clients are turned away: descriptors are short", ""),
            http_limit_throttle: LogThrottle::new("HTTP requests are refused: http_connections_max", ""),
            proxy_header_throttle: LogThrottle::new("connections are closed: no PROXY protocol header", ""),
        }
    }

    /// Logs and counts one rejection.
    pub(super) fn report(&self, reason: Rejection, peer: SocketAddr) {
        tracing::debug!(%peer, %reason, "turned away");
        self.counters.connections_rejected.inc(metric_label(reason));
        let now = Instant::now();
        match reason {
            Rejection::EvictedAtPoolLimit if self.pool_limit_throttle.should_log(now) => tracing::warn!(
                %peer,
                "silent connections are closed: there are as many as handshakes_pending_max or http_connections_max \
                 allows, and others come"
            ),
            Rejection::AddressLimit if self.address_limit_throttle.should_log(now) => tracing::warn!(
                %peer,
                "connections are closed: their address has as many as connections_per_address_max allows"
            ),
            Rejection::EvictedForDescriptors | Rejection::DescriptorsShort
                if self.descriptors_throttle.should_log(now) =>
            {
                tracing::warn!(
                    %peer,
                    "clients are turned away: nearly all descriptors that the process may have are in use, and the last \
                     ones are kept for clients that recover a session; raise its limit of open files (ulimit -n)"
                );
            }
            Rejection::HttpConnectionLimit if self.http_limit_throttle.should_log(now) => tracing::warn!(
                %peer,
                "HTTP requests are refused: as many connections are being answered as http_connections_max allows"
            ),
            Rejection::NoProxyHeader if self.proxy_header_throttle.should_log(now) => tracing::warn!(
                %peer,
                "connections are closed: a trusted proxy sends no valid PROXY protocol header; turn it on in the proxy, \
                 or change client_address_from"
            ),
            _ => {}
        }
    }
}

fn metric_label(reason: Rejection) -> ConnectionRejection {
    match reason {
        Rejection::EvictedAtPoolLimit => ConnectionRejection::IdleAtConnectionLimit,
        Rejection::EvictedForDescriptors => ConnectionRejection::IdleAtDescriptorLimit,
        Rejection::AddressLimit => ConnectionRejection::AddressLimit,
        Rejection::DescriptorsShort => ConnectionRejection::DescriptorLimit,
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
