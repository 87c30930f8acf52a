//! The HTTP side of a poll or a send: its checks, its limits and its response.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
    CACHE_CONTROL, CONTENT_TYPE, ORIGIN,
};
use axum::http::request::Parts;
use axum::http::{self, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::exchange::{Action, Exchange, ExchangeError, LINE_BYTES_MAX};
use super::key::Key;
use super::table::{HttpSockets, with_charge};
use crate::auth::Payer;
use crate::edge::admission::StageHandle;
use crate::edge::origin::may_upgrade;
use crate::edge::refusal::{ERROR_CODE_HEADER, UpgradeError};

/// The value of a request's parameter `oncewire_http`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::edge) enum Operation {
    Open,
    Poll,
    Send,
}

impl Operation {
    /// Returns `None` if the request is not one of the HTTP transport.
    pub(in crate::edge) fn of<B>(request: &http::Request<B>) -> Option<Self> {
        if request.method() != Method::POST {
            return None;
        }
        let mut parameters = request.uri().query()?.split('&');
        parameters.find_map(
            |parameter| match parameter.strip_prefix("oncewire_http=")? {
                "open" => Some(Self::Open),
                "poll" => Some(Self::Poll),
                "send" => Some(Self::Send),
                _ => None,
            },
        )
    }
}

/// Responds to a poll or a send.
pub(in crate::edge) async fn respond(
    sockets: &Arc<HttpSockets>,
    operation: Operation,
    request: Request,
) -> Response {
    let (mut head, body) = request.into_parts();
    let engine = &sockets.engine;
    if !may_upgrade(&head.headers, &engine.current_config().get(), true) {
        return UpgradeError::ForeignOrigin.into_response();
    }
    let metrics = &engine.counters().metrics;
    metrics.http_socket_requests.inc();
    let mut response = match exchange(sockets, operation, &head, body).await {
        Ok(output) => success(output),
        Err(error) => {
            metrics.http_socket_failures.inc();
            tracing::debug!(?operation, %error, "a request of a socket over HTTP has failed");
            // A key outlives its socket. Whoever uses such a key waits with those that have no token.
            if let Some(payer) = head.extensions.get::<Payer>() {
                payer.set(None);
            }
            let code = [(ERROR_CODE_HEADER, "Error.Socket.Dropped")];
            (status_of(error), code, error.to_string()).into_response()
        }
    };
    allow_origin(&mut response, head.headers.remove(ORIGIN));
    response
}

/// Reads and runs a request, and returns the body of its response.
async fn exchange(
    sockets: &Arc<HttpSockets>,
    operation: Operation,
    head: &Parts,
    body: Body,
) -> Result<Bytes, ExchangeError> {
    let engine = &sockets.engine;
    let time_limit = engine.current_config().get().request_timeout();
    let reading = timeout(time_limit, read(sockets, operation, head, body));
    let (exchange, body) = reading.await.map_err(|_| ExchangeError::Incomplete)??;
    let mut guard = CloseOnDrop {
        sockets,
        key: (operation == Operation::Poll).then_some(&exchange.key),
    };
    let connection: &Arc<StageHandle> = head.extensions.get().ok_or(ExchangeError::Gone)?;
    connection.mark_polling(sockets.count());
    // The connection must be evictable while it waits in its user's line, which has no limit.
    let evictable = Arc::clone(connection).start_reading_body();
    sockets.wait_for_turn(exchange.key.account.principal).await;
    connection.start_delay();
    drop(evictable);
    let output = sockets.run(&exchange, body).await;
    guard.key = None;
    output
}

/// Returns the whole body, and what its first line says. Reads no further unless that line has a good key.
async fn read(
    sockets: &HttpSockets,
    operation: Operation,
    head: &Parts,
    mut body: Body,
) -> Result<(Exchange, Bytes), ExchangeError> {
    let announced_bytes = body.size_hint().upper();
    let mut bytes = Vec::new();
    while bytes.len() < LINE_BYTES_MAX && !bytes.contains(&b'\n') {
        let data = next_data(&mut body).await?;
        bytes.extend_from_slice(&data.ok_or(ExchangeError::Malformed)?);
    }
    let exchange = Exchange::parse(&bytes, &sockets.signer)?;
    match (operation, exchange.action) {
        (Operation::Poll, Action::Poll { .. }) | (Operation::Send, Action::Send { .. }) => {}
        _ => return Err(ExchangeError::Malformed),
    }
    let account = exchange.key.account;
    Payer::charge(&head.extensions, account);
    let bytes_max = exchange.body_bytes_max();
    let expected_bytes = announced_bytes.map_or(bytes_max, |bytes| bytes as usize);
    if expected_bytes.max(bytes.len()) > bytes_max {
        return Err(ExchangeError::TooLarge);
    }
    let charge = sockets.charge(account, expected_bytes)?;
    bytes.reserve_exact(expected_bytes.saturating_sub(bytes.len()));
    while let Some(data) = next_data(&mut body).await? {
        if bytes.len() + data.len() > bytes_max {
            return Err(ExchangeError::TooLarge);
        }
        bytes.extend_from_slice(&data);
    }
    Ok((exchange, with_charge(bytes.into(), charge)))
}

/// Returns the next piece of a body, or `None` at its end.
async fn next_data(body: &mut Body) -> Result<Option<Bytes>, ExchangeError> {
    let frame = body.frame().await.transpose();
    let frame = frame.map_err(|_| ExchangeError::Incomplete)?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Ends the socket of `key` if hyper drops a poll's handler, which it does when the connection ends.
struct CloseOnDrop<'a> {
    sockets: &'a Arc<HttpSockets>,
    key: Option<&'a Key>,
}

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(Arc::clone(self.sockets).close_soon(key.clone()));
        }
    }
}

fn status_of(error: ExchangeError) -> StatusCode {
    match error {
        ExchangeError::Malformed => StatusCode::BAD_REQUEST,
        ExchangeError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ExchangeError::Incomplete => StatusCode::REQUEST_TIMEOUT,
        ExchangeError::Gone => StatusCode::GONE,
        // Not 503, which a proxy would treat as a failure of the whole gateway.
        ExchangeError::OutOfMemory | ExchangeError::SocketLimit => StatusCode::TOO_MANY_REQUESTS,
    }
}

/// Returns the response to a request that has succeeded. Its type tells it from the page of a proxy.
pub(in crate::edge) fn success(body: Bytes) -> Response {
    let mut response = Response::new(body.into());
    let octets = HeaderValue::from_static("application/octet-stream");
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, octets);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Lets pages of `origin` read `response`, also if the request had cookies.
pub(in crate::edge) fn allow_origin(response: &mut Response, origin: Option<HeaderValue>) {
    let Some(origin) = origin else { return };
    let is_refusal = response.status() != StatusCode::OK;
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    let allowed = HeaderValue::from_static("true");
    headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, allowed);
    if is_refusal {
        let code = HeaderValue::from_static(ERROR_CODE_HEADER);
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, code);
    }
}
