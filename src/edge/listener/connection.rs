//! The accept loop, and HTTP on a connection until it is upgraded or closed.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::ConnectInfo;
use axum::http::header::{CONNECTION, HOST, RETRY_AFTER, TRANSFER_ENCODING, UPGRADE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::Request;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::admission::{AddressPermit, Admission, Capacity, Permit};
use super::origin;
use super::pool::{Pool, PoolHandle, Stage};
use super::proxy;
use super::query::Query;
use super::rejections::Rejection;
use super::timeouts::{AsTcpStream, TimeoutStream, Timeouts};
use super::tls::{Acceptor, ClientCertificate};
use super::watched_body;
use crate::config::{Config, Scheme};
use crate::engine::client_network;
use crate::telemetry::LogThrottle;

/// The number of connections that the kernel queues for [`Listener::run`].
const LISTEN_BACKLOG: i32 = 4096;
/// The maximum size of an HTTP request head. A larger one is answered with 431. The limit is generous because
/// access tokens can list many groups.
const HTTP_HEAD_BYTES_MAX: usize = 64 * 1024;
/// The delay before accepting again when the process or the machine has run out of a resource.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of connections to accept before yielding, so that the runtime polls for I/O. A connection
/// counts as silent until its request has been read, so a loop that ran far ahead would dismiss honest
/// clients whose requests have arrived.
const ACCEPT_BATCH: usize = 8;
/// The default `Retry-After` of a 503 response, in seconds.
const RETRY_SECONDS: HeaderValue = HeaderValue::from_static("5");

/// A shared permit for a connection. It is passed on as a request extension, so that an upgraded socket can
/// keep the connection counted.
#[derive(Clone)]
pub(super) struct SharedPermit {
    connection: Arc<Permit>,
    /// Counts the client against its own address, if a proxy forwarded one.
    _client: Option<Arc<AddressPermit>>,
}

impl SharedPermit {
    /// Logs and counts the rejection of this connection.
    pub(super) fn log_rejection(&self, reason: Rejection, peer: SocketAddr) {
        self.connection.rejections().report(reason, peer);
    }
}

/// Binds a listener with a backlog large enough for a burst of reconnecting clients.
///
/// # Errors
/// Fails if the socket can't be created, bound to `address` or set to listen.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Allows rebinding right after a restart. On non-Unix systems, it would let two processes share the port.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// The audience of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListenerKind {
    /// Clients and applications. Anybody may connect.
    Public,
    /// Health checks, metrics and the admin API.
    Admin,
}

/// A listener and the state that its connections need.
pub(super) struct Listener {
    pub listener: TcpListener,
    /// The TLS acceptor, if this listener serves HTTPS.
    pub tls: Option<Acceptor>,
    pub kind: ListenerKind,
    pub state: ListenerState,
}

/// The state shared by all connections of a listener.
#[derive(Clone)]
pub(super) struct ListenerState {
    pub config: Arc<Config>,
    pub router: Router,
    pub admission: Arc<Admission>,
    pub pool: Arc<Pool>,
    pub tasks: TaskTracker,
    pub shutdown_token: CancellationToken,
}

impl Listener {
    /// Accepts connections until the gateway stops.
    ///
    /// At the pool's limit, each new connection displaces one that is waiting for its client. If there is
    /// none, new connections wait in order and are not refused.
    pub(super) async fn run(self) {
        let Self { listener, tls, kind, state } = self;
        state.admission.register_pool(&state.pool);
        let failure_throttle = LogThrottle::new("accepting connections failed", "");
        let mut log_failure = |error: &dyn std::fmt::Display| {
            if failure_throttle.should_log(Instant::now()) {
                tracing::warn!(%error, "can't accept connections now; trying again until it works");
            }
        };
        let shutdown_token = state.shutdown_token.clone();
        let mut batch_position = 0;
        while let Some(accepted) = shutdown_token.run_until_cancelled(listener.accept()).await {
            batch_position = (batch_position + 1) % ACCEPT_BATCH;
            if batch_position == 0 {
                tokio::task::yield_now().await;
            }
            match accepted {
                Ok((stream, peer)) => {
                    tracing::debug!(%peer, "connection accepted");
                    let admitting = state.admit(peer, kind, &mut log_failure);
                    let Some(connection) = shutdown_token.run_until_cancelled(admitting).await else {
                        return;
                    };
                    let Some(connection) = connection else { continue };
                    if kind == ListenerKind::Public && proxy::is_header_required(&state.config, peer) {
                        state.tasks.spawn(connection.start_after_proxy_header(tls.clone(), stream));
                    } else {
                        connection.start(tls.clone(), stream);
                    }
                }
                Err(error) if is_connection_error(&error) => tracing::debug!(%error, "connection lost"),
                Err(error) => {
                    log_failure(&error);
                    state.admission.free_capacity();
                    let wait = tokio::time::sleep(ACCEPT_RETRY_DELAY);
                    shutdown_token.run_until_cancelled(wait).await;
                }
            }
        }
    }
}

/// Returns true if an accept error affects only that one connection. Other errors, above all running out of
/// descriptors, are treated as temporary: the loop waits while existing connections continue.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

impl ListenerState {
    /// Admits an accepted connection, waiting for capacity if necessary. Returns `None` if it is rejected.
    async fn admit(
        &self,
        peer: SocketAddr,
        kind: ListenerKind,
        log_failure: &mut impl FnMut(&dyn std::fmt::Display),
    ) -> Option<Connection> {
        let is_address_limited = kind == ListenerKind::Public;
        let Some(permit) = self.admission.acquire(peer.ip(), is_address_limited) else {
            self.admission.rejections().report(Rejection::AddressLimit, peer);
            return None;
        };
        let capacity = loop {
            match self.admission.capacity() {
                Capacity::Exhausted => {
                    log_failure(&"nearly all descriptors are in use");
                    self.admission.free_capacity();
                    // Dismissed connections close within microseconds. A fixed pause would let a flood fill
                    // the backlog.
                    let _ = timeout(ACCEPT_RETRY_DELAY, self.admission.wait_for_connection_end()).await;
                }
                Capacity::RecoveriesOnly if self.admission.free_capacity() => break Capacity::Available,
                capacity => break capacity,
            }
        };
        let pool_handle = self.pool.insert(client_network(peer.ip())).await;
        Some(Connection {
            state: self.clone(),
            peer,
            kind,
            permit: SharedPermit { connection: Arc::new(permit), _client: None },
            pool_handle,
            capacity: if kind == ListenerKind::Admin { Capacity::Available } else { capacity },
        })
    }
}

/// An admitted connection.
struct Connection {
    state: ListenerState,
    peer: SocketAddr,
    kind: ListenerKind,
    permit: SharedPermit,
    pool_handle: Arc<PoolHandle>,
    capacity: Capacity,
}

impl Connection {
    fn start(self, tls: Option<Acceptor>, stream: TcpStream) {
        let tasks = self.state.tasks.clone();
        match tls {
            None => tasks.spawn(self.serve_plain(stream)),
            Some(tls) => tasks.spawn(self.serve_tls(tls, stream)),
        };
    }

    async fn start_after_proxy_header(mut self, tls: Option<Acceptor>, mut stream: TcpStream) {
        let header_timeout = Duration::from_secs(self.state.config.header_read_timeout_seconds);
        let header = tokio::select! {
            header = timeout(header_timeout, proxy::read_header(&mut stream)) => header,
            () = self.pool_handle.evicted() => return self.log_close_reason(),
            () = self.state.shutdown_token.cancelled() => return,
        };
        match header {
            Err(_) => self.log_rejection(Rejection::HeaderTimeout),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                self.log_rejection(Rejection::NoProxyHeader)
            }
            Ok(Err(error)) => tracing::debug!(%error, "connection lost"),
            Ok(Ok(client)) => {
                self.peer = client.unwrap_or(self.peer);
                match self.permit_for(client) {
                    Ok(permit) => Self { permit, ..self }.start(tls, stream),
                    Err(reason) => self.log_rejection(reason),
                }
            }
        }
    }

    /// Returns this connection's permit. If a proxy forwarded a `client` address, the permit also counts
    /// against that address.
    fn permit_for(&self, client: Option<SocketAddr>) -> Result<SharedPermit, Rejection> {
        let Some(client) = client else { return Ok(self.permit.clone()) };
        let address_permit =
            self.state.admission.acquire_for_address(client.ip(), self.kind == ListenerKind::Public);
        let address_permit = Arc::new(address_permit.ok_or(Rejection::AddressLimit)?);
        Ok(SharedPermit { connection: Arc::clone(&self.permit.connection), _client: Some(address_permit) })
    }

    async fn serve_plain(self, stream: TcpStream) {
        match stream.set_nodelay(true) {
            Ok(()) => self.serve_http(stream, Scheme::Http, None).await,
            Err(error) => tracing::debug!(%error, "connection lost"),
        }
    }

    /// Performs the TLS handshake, then serves HTTP.
    async fn serve_tls(self, tls: Acceptor, stream: TcpStream) {
        let header_timeout = Duration::from_secs(self.state.config.header_read_timeout_seconds);
        let handshake = async {
            stream.set_nodelay(true)?;
            timeout(header_timeout, tls.accept(stream)).await?
        };
        let handshake = async {
            tokio::select! {
                result = Box::pin(handshake) => Some(result),
                () = self.pool_handle.evicted() => None,
            }
        };
        // No request has arrived yet, so shutdown can cancel the handshake.
        match self.state.shutdown_token.run_until_cancelled(handshake).await {
            None => {}
            Some(None) => self.log_close_reason(),
            Some(Some(Ok((stream, certificate)))) => {
                self.serve_http(stream, Scheme::Https, certificate).await
            }
            Some(Some(Err(error))) if error.kind() == io::ErrorKind::TimedOut => {
                self.log_rejection(Rejection::HeaderTimeout);
            }
            Some(Some(Err(error))) => {
                tracing::debug!(%error, "TLS handshake failed");
                self.log_rejection(Rejection::TlsFailed);
            }
        }
    }

    async fn serve_http<S>(self, stream: S, scheme: Scheme, certificate: Option<ClientCertificate>)
    where
        S: AsyncRead + AsyncWrite + AsTcpStream + Unpin + Send + 'static,
    {
        let stream =
            TimeoutStream::new(stream, Arc::clone(&self.pool_handle), Timeouts::new(&self.state.config));
        let service = service_fn(|mut request: Request<Incoming>| {
            if let Some(certificate) = &certificate {
                request.extensions_mut().insert(certificate.clone());
            }
            self.handle_request(request, scheme)
        });
        let mut builder = http1::Builder::new();
        // `TimeoutStream` enforces the timeouts, so hyper's own is disabled.
        builder.header_read_timeout(None).max_buf_size(HTTP_HEAD_BYTES_MAX);
        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        let mut connection = std::pin::pin!(connection);
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = self.pool_handle.evicted() => return self.log_close_reason(),
            () = self.state.shutdown_token.cancelled() => {
                if self.pool_handle.stage_visit().stage() == Stage::AwaitingRequest {
                    // The first request has not arrived, so no response is owed.
                    return;
                }
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        match (self.pool_handle.close_reason(), result) {
            (Some(reason), _) => self.log_rejection(reason),
            (None, Err(error)) => {
                tracing::debug!(%error, "connection failed");
                if error.is_parse() {
                    self.log_rejection(Rejection::InvalidHttp);
                }
            }
            (None, Ok(())) => {}
        }
    }

    fn log_rejection(&self, reason: Rejection) {
        self.state.admission.rejections().report(reason, self.peer);
    }

    fn log_close_reason(&self) {
        self.log_rejection(self.pool_handle.close_reason().unwrap_or(Rejection::EvictedAtPoolLimit));
    }

    /// Handles one request and updates the connection's stage in the pool.
    async fn handle_request(
        &self,
        mut request: Request<Incoming>,
        scheme: Scheme,
    ) -> Result<Response<ResponseBody>, Infallible> {
        let forwarded = proxy::forwarded_client(&self.state.config, self.peer, request.headers());
        let client = forwarded.unwrap_or(self.peer);
        let mut response = match self.check_request(&request).and_then(|()| self.permit_for(forwarded)) {
            Err(reason) => {
                self.state.admission.rejections().report(reason, client);
                rejection_response(reason)
            }
            Ok(permit) => {
                request.extensions_mut().insert(ConnectInfo(client));
                // Keep a clone of the permit, because a handler may drop the request before it responds.
                request.extensions_mut().insert(permit.clone());
                self.route(request, scheme).await
            }
        };
        if response.status() != StatusCode::SWITCHING_PROTOCOLS && !self.pool_handle.on_response_ready() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().entry(RETRY_AFTER).or_insert(RETRY_SECONDS);
        }
        Ok(response.map(|body| ResponseBody { body, pool_handle: Arc::clone(&self.pool_handle) }))
    }

    /// Runs the checks that can reject a request before it is routed.
    fn check_request(&self, request: &Request<Incoming>) -> Result<(), Rejection> {
        let headers = request.headers();
        if !has_valid_host_header(headers, request.version()) {
            return Err(Rejection::BadHost);
        }
        if !has_valid_transfer_encoding(headers) {
            return Err(Rejection::BadTransferEncoding);
        }
        if self.capacity != Capacity::Available && !is_recovery(request) {
            return Err(Rejection::DescriptorsShort);
        }
        let config = &self.state.config;
        if config.is_key_public
            && self.kind == ListenerKind::Public
            && !origin::is_local_request(headers, config)
        {
            return Err(Rejection::ForeignOrigin);
        }
        Ok(())
    }

    async fn route(&self, mut request: Request<Incoming>, scheme: Scheme) -> Response {
        request.extensions_mut().insert(scheme);
        if request.headers().contains_key(UPGRADE) {
            if let Some(upgrading) = self.pool_handle.start_upgrade() {
                request.extensions_mut().insert(Arc::new(upgrading));
            }
        } else if !self.pool_handle.start_request() {
            self.log_rejection(Rejection::HttpConnectionLimit);
            return rejection_response(Rejection::HttpConnectionLimit);
        }
        // Requests open hubs, which take descriptors although no connection is accepted.
        if self.state.admission.capacity() != Capacity::Available {
            self.state.admission.free_capacity();
        }
        let pool_handle = Arc::clone(&self.pool_handle);
        let request = request
            .map(|body| watched_body::watch(Body::new(body), move || pool_handle.start_reading_body()));
        match self.state.router.clone().oneshot(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}

/// Returns true if the request has exactly one valid `Host` header. Before HTTP/1.1 the header is optional
/// (RFC 9112, section 3.2).
fn has_valid_host_header(headers: &HeaderMap, version: Version) -> bool {
    let mut hosts = headers.get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) => version < Version::HTTP_11,
        (Some(host), None) => host.is_empty() || is_valid_host(host.as_bytes()),
        (Some(_), Some(_)) => false,
    }
}

/// Returns true for a host with an optional port and without user information.
fn is_valid_host(host: &[u8]) -> bool {
    Authority::try_from(host).is_ok() && !host.contains(&b'@')
}

/// Returns true if `Transfer-Encoding` is absent or just `chunked`, so that the body has a clear end and
/// needs no further decoding (RFC 9112, section 6). If a chunked request also has a `Content-Length`, hyper
/// ignores it and closes the connection after the response.
fn has_valid_transfer_encoding(headers: &HeaderMap) -> bool {
    let mut encodings = headers.get_all(TRANSFER_ENCODING).iter();
    let Some(encoding) = encodings.next() else { return true };
    let is_chunked = encoding.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked");
    is_chunked && encodings.next().is_none()
}

fn is_recovery<B>(request: &Request<B>) -> bool {
    let query = Query::parse(request.uri().query().unwrap_or_default());
    request.headers().contains_key(UPGRADE) && query.is_ok_and(|query| query.connection_id.is_some())
}

/// Builds the response to a request that is rejected before routing. The body never quotes the request.
fn rejection_response(reason: Rejection) -> Response {
    let status = match reason {
        Rejection::BadHost | Rejection::BadTransferEncoding => StatusCode::BAD_REQUEST,
        Rejection::ForeignOrigin => StatusCode::FORBIDDEN,
        // A proxy would take 503 for a failure of the gateway.
        Rejection::AddressLimit => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let mut response = (status, reason.to_string()).into_response();
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A response body that marks its connection as idle when dropped.
struct ResponseBody {
    body: Body,
    pool_handle: Arc<PoolHandle>,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.pool_handle.mark_idle();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_host_header_is_required_from_http_1_1() {
        let hosts = |count: usize| {
            let host = (HOST, HeaderValue::from_static("h.example"));
            std::iter::repeat_n(host, count).fold(HeaderMap::new(), |mut headers, (name, value)| {
                headers.append(name, value);
                headers
            })
        };
        for (count, version, is_valid) in [
            (0, Version::HTTP_11, false),
            (1, Version::HTTP_11, true),
            (2, Version::HTTP_11, false),
            (0, Version::HTTP_10, true),
            (1, Version::HTTP_10, true),
            (2, Version::HTTP_10, false),
        ] {
            assert_eq!(has_valid_host_header(&hosts(count), version), is_valid, "{count} in {version:?}");
        }
    }

    #[test]
    fn running_out_of_descriptors_is_not_a_connection_error() {
        const ENFILE: i32 = 23;
        const EMFILE: i32 = 24;
        for code in [ENFILE, EMFILE] {
            assert!(!is_connection_error(&io::Error::from_raw_os_error(code)));
        }
        assert!(is_connection_error(&io::ErrorKind::ConnectionAborted.into()));
    }
}
