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

use super::awaited_body;
use super::gate::{AddressCount, Gate, Presence, Room};
use super::origin;
use super::patient::{OverTcp, Patience, Patient};
use super::pool::{Guest, Pool, Stage};
use super::proxied;
use super::query::Query;
use super::tls::{Acceptor, ClientCertificate};
use super::turned_away::TurnedAway;
use crate::config::{Config, Scheme};
use crate::engine::client_network;
use crate::telemetry::Episode;

/// The number of connections that the kernel queues for [`Front::accept`].
const LISTEN_BACKLOG: i32 = 4096;
/// The maximum size of an HTTP request head. A larger one is answered with 431. The limit is generous because
/// access tokens can list many groups.
const HTTP_HEAD_BYTES_MAX: usize = 64 * 1024;
/// The delay before accepting again when the process or the machine has run out of a resource.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The number of connections to accept before yielding, so that the runtime polls for I/O. A connection
/// counts as silent until its request has been read, so a loop that ran far ahead would dismiss honest
/// clients whose requests have arrived.
const ACCEPT_BATCH: usize = 8;
/// The default `Retry-After` of a 503 response, in seconds.
const RETRY_SECONDS: HeaderValue = HeaderValue::from_static("5");

/// A shared permit for a connection. It is passed on as a request extension, so that an upgraded socket can
/// keep the connection counted.
#[derive(Clone)]
pub(super) struct Present {
    connection: Arc<Presence>,
    /// Counts the client against its own address, if a proxy forwarded one.
    _client: Option<Arc<AddressCount>>,
}

impl Present {
    /// Logs and counts the rejection of this connection.
    pub(super) fn log_rejection(&self, reason: TurnedAway, peer: SocketAddr) {
        self.connection.strangers().tell(reason, peer);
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
pub(super) enum Purpose {
    /// Clients and applications. Anybody may connect.
    Anybody,
    /// Health checks, metrics and the admin API.
    Operator,
}

/// A listener and the state that its connections need.
pub(super) struct Front {
    pub listener: TcpListener,
    /// The TLS acceptor, if this listener serves HTTPS.
    pub tls: Option<Acceptor>,
    pub purpose: Purpose,
    pub connections: Connections,
}

/// The state shared by all connections of a listener.
#[derive(Clone)]
pub(super) struct Connections {
    pub config: Arc<Config>,
    pub router: Router,
    pub gate: Arc<Gate>,
    pub pool: Arc<Pool>,
    pub tasks: TaskTracker,
    pub is_stopping: CancellationToken,
}

impl Front {
    /// Accepts connections until the gateway stops.
    ///
    /// At the pool's limit, each new connection displaces one that is waiting for its client. If there is
    /// none, new connections wait in order and are not refused.
    pub(super) async fn accept(self) {
        let Self { listener, tls, purpose, connections } = self;
        connections.gate.add(&connections.pool);
        let failures = Episode::new("accepting connections failed", "");
        let mut complain = |error: &dyn std::fmt::Display| {
            if failures.is_news(Instant::now()) {
                tracing::warn!(%error, "can't accept connections now; trying again until it works");
            }
        };
        let is_stopping = connections.is_stopping.clone();
        let mut batch = 0;
        while let Some(accepted) = is_stopping.run_until_cancelled(listener.accept()).await {
            batch = (batch + 1) % ACCEPT_BATCH;
            if batch == 0 {
                tokio::task::yield_now().await;
            }
            match accepted {
                Ok((stream, peer)) => {
                    tracing::debug!(%peer, "connection accepted");
                    let entering = connections.let_in(peer, purpose, &mut complain);
                    let Some(visit) = is_stopping.run_until_cancelled(entering).await else { return };
                    let Some(visit) = visit else { continue };
                    if purpose == Purpose::Anybody && proxied::is_header_due(&connections.config, peer) {
                        connections.tasks.spawn(visit.start_after_proxy_header(tls.clone(), stream));
                    } else {
                        visit.start(tls.clone(), stream);
                    }
                }
                Err(error) if is_of_one_connection(&error) => tracing::debug!(%error, "connection lost"),
                Err(error) => {
                    complain(&error);
                    connections.gate.make_room();
                    let wait = tokio::time::sleep(ACCEPT_RETRY);
                    is_stopping.run_until_cancelled(wait).await;
                }
            }
        }
    }
}

/// Returns true if an accept error affects only that one connection. Other errors, above all running out of
/// descriptors, are treated as temporary: the loop waits while existing connections continue.
fn is_of_one_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

impl Connections {
    /// Admits an accepted connection, waiting for capacity if necessary. Returns `None` if it is rejected.
    async fn let_in(
        &self,
        peer: SocketAddr,
        purpose: Purpose,
        complain: &mut impl FnMut(&dyn std::fmt::Display),
    ) -> Option<Visit> {
        let is_bounded = purpose == Purpose::Anybody;
        let Some(presence) = self.gate.enter(peer.ip(), is_bounded) else {
            self.gate.strangers().tell(TurnedAway::AddressFull, peer);
            return None;
        };
        let room = loop {
            match self.gate.room() {
                Room::Nobody => {
                    complain(&"nearly all descriptors are in use");
                    self.gate.make_room();
                    // Dismissed connections close within microseconds. A fixed pause would let a flood fill
                    // the backlog.
                    let _ = timeout(ACCEPT_RETRY, self.gate.freed()).await;
                }
                Room::Recoveries if self.gate.make_room() => break Room::Everybody,
                room => break room,
            }
        };
        let guest = self.pool.enter(client_network(peer.ip())).await;
        Some(Visit {
            connections: self.clone(),
            peer,
            purpose,
            presence: Present { connection: Arc::new(presence), _client: None },
            guest,
            room: if purpose == Purpose::Operator { Room::Everybody } else { room },
        })
    }
}

/// An admitted connection.
struct Visit {
    connections: Connections,
    peer: SocketAddr,
    purpose: Purpose,
    presence: Present,
    guest: Arc<Guest>,
    room: Room,
}

impl Visit {
    fn start(self, tls: Option<Acceptor>, stream: TcpStream) {
        let tasks = self.connections.tasks.clone();
        match tls {
            None => tasks.spawn(self.serve(stream)),
            Some(tls) => tasks.spawn(self.serve_inside(tls, stream)),
        };
    }

    async fn start_after_proxy_header(mut self, tls: Option<Acceptor>, mut stream: TcpStream) {
        let limit = Duration::from_secs(self.connections.config.header_read_timeout_seconds);
        let header = tokio::select! {
            header = timeout(limit, proxied::read_header(&mut stream)) => header,
            () = self.guest.dismissed() => return self.tell_given_up(),
            () = self.connections.is_stopping.cancelled() => return,
        };
        match header {
            Err(_) => self.tell(TurnedAway::HeadTooSlow),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                self.tell(TurnedAway::NoProxyHeader)
            }
            Ok(Err(error)) => tracing::debug!(%error, "connection lost"),
            Ok(Ok(client)) => {
                self.peer = client.unwrap_or(self.peer);
                match self.presence_of(client) {
                    Ok(presence) => Self { presence, ..self }.start(tls, stream),
                    Err(reason) => self.tell(reason),
                }
            }
        }
    }

    /// Returns this connection's permit. If a proxy forwarded a `client` address, the permit also counts
    /// against that address.
    fn presence_of(&self, client: Option<SocketAddr>) -> Result<Present, TurnedAway> {
        let Some(client) = client else { return Ok(self.presence.clone()) };
        let count = self.connections.gate.count_address(client.ip(), self.purpose == Purpose::Anybody);
        let count = Arc::new(count.ok_or(TurnedAway::AddressFull)?);
        Ok(Present { connection: Arc::clone(&self.presence.connection), _client: Some(count) })
    }

    async fn serve(self, stream: TcpStream) {
        match stream.set_nodelay(true) {
            Ok(()) => self.serve_http(stream, Scheme::Http, None).await,
            Err(error) => tracing::debug!(%error, "connection lost"),
        }
    }

    /// Performs the TLS handshake, then serves HTTP.
    async fn serve_inside(self, tls: Acceptor, stream: TcpStream) {
        let limit = Duration::from_secs(self.connections.config.header_read_timeout_seconds);
        let handshake = async {
            stream.set_nodelay(true)?;
            timeout(limit, tls.accept(stream)).await?
        };
        let handshake = async {
            tokio::select! {
                shaken = Box::pin(handshake) => Some(shaken),
                () = self.guest.dismissed() => None,
            }
        };
        // No request has arrived yet, so shutdown can cancel the handshake.
        match self.connections.is_stopping.run_until_cancelled(handshake).await {
            None => {}
            Some(None) => self.tell_given_up(),
            Some(Some(Ok((stream, certificate)))) => {
                self.serve_http(stream, Scheme::Https, certificate).await
            }
            Some(Some(Err(error))) if error.kind() == io::ErrorKind::TimedOut => {
                self.tell(TurnedAway::HeadTooSlow);
            }
            Some(Some(Err(error))) => {
                tracing::debug!(%error, "TLS handshake failed");
                self.tell(TurnedAway::TlsFailed);
            }
        }
    }

    async fn serve_http<S>(self, stream: S, scheme: Scheme, certificate: Option<ClientCertificate>)
    where
        S: AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static,
    {
        let stream = Patient::new(stream, Arc::clone(&self.guest), Patience::new(&self.connections.config));
        let service = service_fn(|mut request: Request<Incoming>| {
            if let Some(certificate) = &certificate {
                request.extensions_mut().insert(certificate.clone());
            }
            self.answer(request, scheme)
        });
        let mut builder = http1::Builder::new();
        // `Patient` enforces the timeouts, so hyper's own is disabled.
        builder.header_read_timeout(None).max_buf_size(HTTP_HEAD_BYTES_MAX);
        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        let mut connection = std::pin::pin!(connection);
        let served = tokio::select! {
            served = connection.as_mut() => served,
            () = self.guest.dismissed() => return self.tell_given_up(),
            () = self.connections.is_stopping.cancelled() => {
                if self.guest.turn().stage() == Stage::Arriving {
                    // The first request has not arrived, so no response is owed.
                    return;
                }
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        match (self.guest.given_up(), served) {
            (Some(reason), _) => self.tell(reason),
            (None, Err(error)) => {
                tracing::debug!(%error, "connection failed");
                if error.is_parse() {
                    self.tell(TurnedAway::NoHttp);
                }
            }
            (None, Ok(())) => {}
        }
    }

    fn tell(&self, reason: TurnedAway) {
        self.connections.gate.strangers().tell(reason, self.peer);
    }

    fn tell_given_up(&self) {
        self.tell(self.guest.given_up().unwrap_or(TurnedAway::SilentForLongest));
    }

    /// Handles one request and updates the connection's stage in the pool.
    async fn answer(
        &self,
        mut request: Request<Incoming>,
        scheme: Scheme,
    ) -> Result<Response<Answer>, Infallible> {
        let forwarded = proxied::forwarded_client(&self.connections.config, self.peer, request.headers());
        let client = forwarded.unwrap_or(self.peer);
        let mut response = match self.admit(&request).and_then(|()| self.presence_of(forwarded)) {
            Err(reason) => {
                self.connections.gate.strangers().tell(reason, client);
                refusal(reason)
            }
            Ok(presence) => {
                request.extensions_mut().insert(ConnectInfo(client));
                // Keep a clone of the permit, because a handler may drop the request before it responds.
                request.extensions_mut().insert(presence.clone());
                self.routed(request, scheme).await
            }
        };
        if response.status() != StatusCode::SWITCHING_PROTOCOLS && !self.guest.answered() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().entry(RETRY_AFTER).or_insert(RETRY_SECONDS);
        }
        Ok(response.map(|body| Answer { body, guest: Arc::clone(&self.guest) }))
    }

    /// Runs the checks that can reject a request before it is routed.
    fn admit(&self, request: &Request<Incoming>) -> Result<(), TurnedAway> {
        let headers = request.headers();
        if !names_one_host(headers, request.version()) {
            return Err(TurnedAway::BadHost);
        }
        if !has_one_length(headers) {
            return Err(TurnedAway::BadTransferEncoding);
        }
        if self.room != Room::Everybody && !is_recovery(request) {
            return Err(TurnedAway::NoRecovery);
        }
        let config = &self.connections.config;
        if config.is_key_public && self.purpose == Purpose::Anybody && !origin::is_local(headers, config) {
            return Err(TurnedAway::ForeignPage);
        }
        Ok(())
    }

    async fn routed(&self, mut request: Request<Incoming>, scheme: Scheme) -> Response {
        request.extensions_mut().insert(scheme);
        if request.headers().contains_key(UPGRADE) {
            if let Some(upgrading) = self.guest.upgrades() {
                request.extensions_mut().insert(Arc::new(upgrading));
            }
        } else if !self.guest.asks() {
            self.tell(TurnedAway::HttpFull);
            return refusal(TurnedAway::HttpFull);
        }
        // Requests open hubs, which take descriptors although no connection is accepted.
        if self.connections.gate.room() != Room::Everybody {
            self.connections.gate.make_room();
        }
        let guest = Arc::clone(&self.guest);
        let request = request.map(|body| awaited_body::watch(Body::new(body), move || guest.receives()));
        match self.connections.router.clone().oneshot(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}

/// Returns true if the request has exactly one valid `Host` header. Before HTTP/1.1 the header is optional
/// (RFC 9112, section 3.2).
fn names_one_host(headers: &HeaderMap, version: Version) -> bool {
    let mut hosts = headers.get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) => version < Version::HTTP_11,
        (Some(host), None) => host.is_empty() || is_host(host.as_bytes()),
        (Some(_), Some(_)) => false,
    }
}

/// Returns true for a host with an optional port and without user information.
fn is_host(host: &[u8]) -> bool {
    Authority::try_from(host).is_ok() && !host.contains(&b'@')
}

/// Returns true if `Transfer-Encoding` is absent or just `chunked`, so that the body has a clear end and
/// needs no further decoding (RFC 9112, section 6). If a chunked request also has a `Content-Length`, hyper
/// ignores it and closes the connection after the response.
fn has_one_length(headers: &HeaderMap) -> bool {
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
fn refusal(reason: TurnedAway) -> Response {
    let status = match reason {
        TurnedAway::BadHost | TurnedAway::BadTransferEncoding => StatusCode::BAD_REQUEST,
        TurnedAway::ForeignPage => StatusCode::FORBIDDEN,
        // A proxy would take 503 for a failure of the gateway.
        TurnedAway::AddressFull => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let mut response = (status, reason.to_string()).into_response();
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A response body that marks its connection as idle when dropped.
struct Answer {
    body: Body,
    guest: Arc<Guest>,
}

impl hyper::body::Body for Answer {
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

impl Drop for Answer {
    fn drop(&mut self) {
        self.guest.rests();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_names_one_host_and_before_http_1_1_perhaps_none() {
        let hosts = |count: usize| {
            let host = (HOST, HeaderValue::from_static("h.example"));
            std::iter::repeat_n(host, count).fold(HeaderMap::new(), |mut headers, (name, value)| {
                headers.append(name, value);
                headers
            })
        };
        for (count, version, is_good) in [
            (0, Version::HTTP_11, false),
            (1, Version::HTTP_11, true),
            (2, Version::HTTP_11, false),
            (0, Version::HTTP_10, true),
            (1, Version::HTTP_10, true),
            (2, Version::HTTP_10, false),
        ] {
            assert_eq!(names_one_host(&hosts(count), version), is_good, "{count} in {version:?}");
        }
    }

    #[test]
    fn running_out_of_descriptors_is_no_matter_of_one_connection() {
        const ENFILE: i32 = 23;
        const EMFILE: i32 = 24;
        for code in [ENFILE, EMFILE] {
            assert!(!is_of_one_connection(&io::Error::from_raw_os_error(code)));
        }
        assert!(is_of_one_connection(&io::ErrorKind::ConnectionAborted.into()));
    }
}
