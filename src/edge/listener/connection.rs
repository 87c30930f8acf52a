//! Serves one accepted connection until it is upgraded or closed: the PROXY header, TLS, and then HTTP. The
//! PROXY header is a prefix with which a proxy reports the real client's address (the PROXY protocol).

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::ConnectInfo;
use axum::http::header::{CONNECTION, HOST, ORIGIN, RETRY_AFTER, TRANSFER_ENCODING, UPGRADE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::Request;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::ServiceExt;

use super::allowance::{Allowance, FREE_BYTES};
use super::timeouts::{AsTcpStream, TimeoutStream, Timeouts};
use super::{Listener, watch_body};
use crate::config::Scheme;
use crate::edge::admission::{Capacity, Permit, Rejection, Stage, StageHandle};
use crate::edge::http_socket::Operation;
use crate::edge::query::Query;
use crate::edge::tls::{Acceptor, ClientCertificate};
use crate::edge::{origin, proxy, sse};

/// The maximum size of an HTTP request head. A larger one is answered with 431. The limit is generous because
/// access tokens can list many groups.
const HTTP_HEAD_BYTES_MAX: usize = 64 * 1024;
/// The same with `trusted_proxies`. It has room for the headers that proxies add to the largest request.
const PROXIED_HEAD_BYTES_MAX: usize = HTTP_HEAD_BYTES_MAX + 4 * 1024;
/// The maximum number of a request's headers with `trusted_proxies`. Otherwise it is hyper's default of 100.
const PROXIED_HEADERS_MAX: usize = 128;
/// The default `Retry-After` of a 503 response, in seconds.
const RETRY_SECONDS: HeaderValue = HeaderValue::from_static("5");
/// A connection without a token gets one small response in this time without waiting, so that floods don't delay
/// health checks.
const FREE_RESPONSE_INTERVAL: Duration = Duration::from_millis(500);

/// A TCP connection that has passed the connection limits of `edge::admission`.
pub(super) struct Connection {
    pub listener: Arc<Listener>,
    /// The remote address. If a PROXY header names a client, that client's address replaces it.
    pub peer: SocketAddr,
    /// Counts the connection against the limits on file descriptors and on connections per address.
    pub permit: Permit,
    /// The connection's entry in its listener's table, the set of connections that are not WebSockets yet.
    /// The table tracks each one's stage, such as idle or handling a request. To make room, it may evict
    /// (close) those that wait for their client.
    pub stage_handle: Arc<StageHandle>,
    /// Whether enough file descriptors were free when the connection was accepted. Unless this is
    /// `Available`, the connection may only resume a session. Always `Available` on the admin listener.
    pub capacity: Capacity,
    /// The time of the latest response to a request without a token.
    pub answered_at: Mutex<Option<Instant>>,
}

impl Connection {
    /// Starts serving the connection in the background, beginning with the PROXY header if one is required.
    pub(super) fn start(self, stream: TcpStream) {
        if self.listener.is_public() && proxy::is_header_required(&self.listener.config, self.peer)
        {
            self.listener
                .tasks
                .clone()
                .spawn(self.read_proxy_header(stream));
        } else {
            self.start_serving(stream);
        }
    }

    /// Spawns the task that serves either plain HTTP or TLS. The two are separate futures, so that the task
    /// of a plain connection allocates no space for TLS state.
    fn start_serving(self, stream: TcpStream) {
        let tasks = self.listener.tasks.clone();
        match self.listener.tls.clone() {
            None => tasks.spawn(self.serve_plain(stream)),
            Some(tls) => tasks.spawn(self.serve_tls(tls, stream)),
        };
    }

    /// Reads the PROXY header, and then starts serving the connection. Closes the connection instead if no
    /// valid header arrives in time, or if the client that the header names is at its connection limit.
    async fn read_proxy_header(mut self, mut stream: TcpStream) {
        match self.run_setup_step(proxy::read_header(&mut stream)).await {
            None => {}
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                self.report_rejection(Rejection::NoProxyHeader)
            }
            Some(Err(error)) => tracing::debug!(%error, "connection lost"),
            Some(Ok(client)) => {
                self.peer = client.unwrap_or(self.peer);
                match self.permit_for(client) {
                    Ok(permit) => Self { permit, ..self }.start_serving(stream),
                    Err(reason) => self.report_rejection(reason),
                }
            }
        }
    }

    /// Runs a step that precedes the first request: reading the PROXY header, or the TLS handshake. Returns
    /// `None` if the step times out, the connection is evicted or the gateway stops. The first two are logged
    /// and counted as rejections.
    async fn run_setup_step<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let header_timeout = self.listener.config.limits.head_timeout;
        tokio::select! {
            result = timeout(header_timeout, step) => match result {
                Ok(output) => return Some(output),
                Err(_) => self.report_rejection(Rejection::HeaderTimeout),
            },
            () = self.stage_handle.evicted() => self.report_eviction(),
            () = self.listener.shutdown_token.cancelled() => {}
        }
        None
    }

    /// Returns a clone of this connection's permit. `client` is the real client's address, if a proxy
    /// reported one. On a public listener, the clone then also counts against that address, and the call
    /// fails if the address is at its connection limit.
    fn permit_for(&self, client: Option<SocketAddr>) -> Result<Permit, Rejection> {
        let Some(client) = client else {
            return Ok(self.permit.clone());
        };
        self.permit
            .for_client(client.ip(), self.listener.is_public())
            .ok_or(Rejection::AddressLimit)
    }

    async fn serve_plain(self, stream: TcpStream) {
        match stream.set_nodelay(true) {
            Ok(()) => self.serve_http(stream, Scheme::Http, None).await,
            Err(error) => tracing::debug!(%error, "connection lost"),
        }
    }

    /// Performs the TLS handshake, then serves HTTP.
    async fn serve_tls(self, tls: Acceptor, stream: TcpStream) {
        let handshake = Box::pin(async {
            stream.set_nodelay(true)?;
            tls.accept(stream).await
        });
        match self.run_setup_step(handshake).await {
            None => {}
            Some(Ok((stream, certificate))) => {
                self.serve_http(stream, Scheme::Https, certificate).await
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "TLS handshake failed");
                self.report_rejection(Rejection::TlsFailed);
            }
        }
    }

    async fn serve_http<S>(self, stream: S, scheme: Scheme, certificate: Option<ClientCertificate>)
    where
        S: AsyncRead + AsyncWrite + AsTcpStream + Unpin + Send + 'static,
    {
        let timeouts = Timeouts::new(&self.listener.config);
        let payer = self.stage_handle.payer().clone();
        let allowance = Allowance::new(self.listener.permits.clone(), payer);
        let stream =
            TimeoutStream::new(stream, Arc::clone(&self.stage_handle), timeouts, allowance);
        let service = service_fn(|mut request: Request<Incoming>| {
            request.extensions_mut().insert(scheme);
            if let Some(certificate) = &certificate {
                request.extensions_mut().insert(certificate.clone());
            }
            self.handle_request(request)
        });
        let mut builder = http1::Builder::new();
        // `TimeoutStream` enforces the timeouts, so hyper's own is disabled.
        builder
            .header_read_timeout(None)
            .max_buf_size(HTTP_HEAD_BYTES_MAX);
        if !self.listener.config.trusted_proxies.is_empty() {
            builder
                .max_buf_size(PROXIED_HEAD_BYTES_MAX)
                .max_headers(PROXIED_HEADERS_MAX);
        }
        let mut connection = pin!(
            builder
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades()
        );
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = self.stage_handle.evicted() => return self.report_eviction(),
            () = self.listener.shutdown_token.cancelled() => {
                if self.stage_handle.stage() == Stage::AwaitingRequest {
                    // The first request has not arrived, so no response is owed.
                    return;
                }
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Some(reason) = self.stage_handle.close_reason() {
            self.report_rejection(reason);
        } else if let Err(error) = result {
            tracing::debug!(%error, "connection failed");
            if error.is_parse() {
                self.report_rejection(Rejection::InvalidHttp);
            }
        }
    }

    fn report_rejection(&self, reason: Rejection) {
        self.listener.admission.report_rejection(reason, self.peer);
    }

    fn report_eviction(&self) {
        if let Some(reason) = self.stage_handle.close_reason() {
            self.report_rejection(reason);
        }
    }

    /// Checks and routes one request, and updates the connection's stage in the table. The response gets
    /// `Connection: close` if the connection has been evicted, or finds no room under `http_connections_max`.
    /// A 503 without a `Retry-After` gets the default one. A reader of Server-Sent Events never gets a 503,
    /// whether it comes from here, from the client endpoint, or from a gateway that is starting.
    async fn handle_request(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<ResponseBody>, Infallible> {
        let payer = self.stage_handle.payer();
        // A read would have ended this stage, so the request has arrived with an earlier one.
        if self.stage_handle.stage() == Stage::Idle {
            let _ = self.listener.permits.join_line(payer.get()).await;
        }
        payer.set(None);
        let forwarded =
            proxy::forwarded_client(&self.listener.config, self.peer, request.headers());
        let client = forwarded.unwrap_or(self.peer);
        let is_event_source = sse::is_route(request.uri());
        let page_origin = request.headers().get(ORIGIN).cloned();
        let permit = self
            .check_request(&request)
            .and_then(|()| self.permit_for(forwarded));
        let mut response = match permit {
            Err(reason) => {
                self.listener.admission.report_rejection(reason, client);
                rejection_response(reason)
            }
            Ok(permit) => self.route(request, client, permit).await,
        };
        if response.status() != StatusCode::SWITCHING_PROTOCOLS
            && !self.stage_handle.on_response_ready()
        {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if response.status() != StatusCode::SWITCHING_PROTOCOLS && payer.get().is_none() {
            let bytes = response.body().size_hint().lower();
            self.wait_to_answer_without_token(bytes).await;
        }
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            response
                .headers_mut()
                .entry(RETRY_AFTER)
                .or_insert(RETRY_SECONDS);
            if is_event_source {
                response = sse::retry_instead_of(&response, page_origin);
            }
        }
        Ok(response.map(|body| ResponseBody {
            body,
            stage_handle: Arc::clone(&self.stage_handle),
        }))
    }

    /// Waits for a turn, unless the response is small and the connection asks rarely. Pipelining is not the only way to
    /// keep thousands of connections ready.
    async fn wait_to_answer_without_token(&self, response_bytes: u64) {
        if self.stage_handle.stage() != Stage::Handling {
            return;
        }
        let is_large = response_bytes > FREE_BYTES as u64;
        let answered_at = *self.answered_at.lock();
        if is_large || answered_at.is_some_and(|at| at.elapsed() < FREE_RESPONSE_INTERVAL) {
            // The connection must be evictable meanwhile, or the line could take all slots.
            let _evictable = Arc::clone(&self.stage_handle).start_reading_body();
            let _ = self.listener.permits.join_line(None).await;
        }
        *self.answered_at.lock() = Some(Instant::now());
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
        if self.capacity != Capacity::Available && !is_resume(request) {
            return Err(Rejection::DescriptorLimit);
        }
        let config = &self.listener.config;
        if config.is_key_public
            && self.listener.is_public()
            && let Err(cause) = origin::check_local_request(headers, config)
        {
            self.listener.admission.explain_not_local(cause, headers);
            return Err(Rejection::ForeignOrigin);
        }
        Ok(())
    }

    /// Records the request in the table and passes it to the router. Evicts other connections if file
    /// descriptors are short.
    ///
    /// A request other than an upgrade is rejected instead if this connection has been evicted, or if
    /// `http_connections_max` is reached and no connection can be evicted.
    async fn route(
        &self,
        mut request: Request<Incoming>,
        client: SocketAddr,
        permit: Permit,
    ) -> Response {
        request.extensions_mut().insert(ConnectInfo(client));
        let payer = self.stage_handle.payer().clone();
        request.extensions_mut().insert(payer);
        // The request gets only a clone of `permit`, because a handler may drop the request early, and the
        // client must stay counted until the response is ready.
        request.extensions_mut().insert(permit.clone());
        if !self.start_request(&mut request) {
            self.report_rejection(Rejection::HttpConnectionLimit);
            return rejection_response(Rejection::HttpConnectionLimit);
        }
        // A request may open a hub, whose files need descriptors. So evict connections here if descriptors
        // are short, as the listener does when it accepts a connection.
        if self.listener.admission.capacity() != Capacity::Available {
            self.listener.admission.free_capacity();
        }
        let stage_handle = Arc::clone(&self.stage_handle);
        let on_wait = move || stage_handle.start_reading_body();
        let is_body_unread = Arc::new(AtomicBool::new(false));
        let request = request.map(|body| watch_body(Body::new(body), &is_body_unread, on_wait));
        let Ok(mut response) = self.listener.router.clone().oneshot(request).await;
        // hyper closes the connection if the rest of the body has not arrived yet, but doesn't announce that. The client's
        // next request would fail, with an unknown outcome.
        if is_body_unread.load(Ordering::Relaxed)
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        response
    }

    /// Moves the connection to the stage for `request`. Returns false if the table has no room for it.
    fn start_request(&self, request: &mut Request<Incoming>) -> bool {
        let stage_handle = &self.stage_handle;
        let is_upgrade = sse::is_route(request.uri()) || request.headers().contains_key(UPGRADE);
        let (guard, has_room) = match Operation::of(request) {
            Some(Operation::Open) => {
                let guard = stage_handle.start_handshake();
                let has_room = guard.is_some();
                (guard, has_room)
            }
            Some(Operation::Poll | Operation::Send) => (None, stage_handle.start_exchange()),
            None if is_upgrade => (stage_handle.start_upgrade(), true),
            None => return stage_handle.start_request(),
        };
        request.extensions_mut().insert(Arc::clone(stage_handle));
        if let Some(guard) = guard {
            request.extensions_mut().insert(Arc::new(guard));
        }
        has_room
    }
}

/// Returns true if the request has exactly one `Host` header, which is empty or a valid host. Before HTTP/1.1
/// the header may also be absent (RFC 9112, section 3.2).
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
    let Some(encoding) = encodings.next() else {
        return true;
    };
    let is_chunked = encoding
        .as_bytes()
        .trim_ascii()
        .eq_ignore_ascii_case(b"chunked");
    is_chunked && encodings.next().is_none()
}

/// Returns true if the request asks to resume a session, or continues a socket over HTTP. Its secret is not checked.
fn is_resume<B>(request: &Request<B>) -> bool {
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let names_session = query.is_ok_and(|query| query.connection_id.is_some());
    match Operation::of(request) {
        Some(Operation::Poll | Operation::Send) => true,
        Some(Operation::Open) => names_session,
        None => names_session && request.headers().contains_key(UPGRADE),
    }
}

/// Builds the response to a request that is rejected before routing. The body never quotes the request.
fn rejection_response(reason: Rejection) -> Response {
    let status = match reason {
        Rejection::BadHost | Rejection::BadTransferEncoding => StatusCode::BAD_REQUEST,
        Rejection::ForeignOrigin => StatusCode::FORBIDDEN,
        // Not 503, which a proxy would treat as a failure of the whole gateway.
        Rejection::AddressLimit => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, [(CONNECTION, "close")], reason.to_string()).into_response()
}

/// A response body that marks its connection as idle when dropped.
struct ResponseBody {
    body: Body,
    stage_handle: Arc<StageHandle>,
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
        self.stage_handle.mark_idle();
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
            assert_eq!(
                has_valid_host_header(&hosts(count), version),
                is_valid,
                "{count} in {version:?}"
            );
        }
    }
}
