//! The HTTP side of a poll or a send: its checks, its limits and its response.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, ORIGIN,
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
use crate::edge::admission::{SocketRegistry, StageHandle};
use crate::edge::origin::may_upgrade;
use crate::edge::refusal::{ERROR_CODE_HEADER, UpgradeError};
use crate::engine::Lane;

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

/// Serves polls and sends.
pub(in crate::edge) struct Endpoint<'a> {
    pub sockets: &'a Arc<HttpSockets>,
    pub registry: &'a Arc<SocketRegistry>,
}

impl Endpoint<'_> {
    pub(in crate::edge) async fn respond(
        &self,
        operation: Operation,
        request: Request,
    ) -> Response {
        let (mut head, body) = request.into_parts();
        let engine = &self.sockets.engine;
        if !may_upgrade(&head.headers, &engine.current_config().get(), true) {
            return closing(UpgradeError::ForeignOrigin.into_response());
        }
        let metrics = &engine.counters().metrics;
        metrics.http_socket_requests.inc();
        let mut response = match self.exchange(operation, &head, body).await {
            Ok(response) => response,
            Err(error) => {
                metrics.http_socket_failures.inc();
                tracing::debug!(?operation, %error, "a request of a socket over HTTP has failed");
                // A key outlives its socket. Whoever uses such a key waits with those that have no token.
                if let Some(payer) = head.extensions.get::<Payer>() {
                    payer.set(None);
                }
                let code = [(ERROR_CODE_HEADER, "Error.Socket.Dropped")];
                closing((status_of(error), code, error.to_string()).into_response())
            }
        };
        allow_origin(&mut response, head.headers.remove(ORIGIN));
        response
    }

    async fn exchange(
        &self,
        operation: Operation,
        head: &Parts,
        body: Body,
    ) -> Result<Response, ExchangeError> {
        let engine = &self.sockets.engine;
        let time_limit = engine.current_config().get().request_timeout();
        let reading = timeout(time_limit, self.read(operation, head, body));
        let (exchange, body) = reading.await.map_err(|_| ExchangeError::Incomplete)??;
        let account = exchange.key.account;
        let connection: &Arc<StageHandle> = head.extensions.get().ok_or(ExchangeError::Gone)?;
        let is_new = connection.count_as_socket(self.registry, account);
        let mut guard = CloseOnDrop {
            sockets: self.sockets,
            key: (operation == Operation::Poll).then_some(&exchange.key),
        };
        engine.yield_in_turn(Lane::of(account.principal)).await;
        let output = self.sockets.run(&exchange, body).await;
        guard.key = None;
        let response = success(output?);
        // Only now is the socket known to exist, so only now may its connection evict another.
        if is_new && !connection.confirm_socket() {
            return Ok(closing(response));
        }
        Ok(response)
    }

    /// Returns the whole body, and what its first line says. Reads no further unless that line has a good key.
    async fn read(
        &self,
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
        let exchange = self.sockets.parse(&bytes)?;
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
        let charge = self.sockets.charge(account, expected_bytes)?;
        bytes.reserve_exact(expected_bytes.saturating_sub(bytes.len()));
        while let Some(data) = next_data(&mut body).await? {
            if bytes.len() + data.len() > bytes_max {
                return Err(ExchangeError::TooLarge);
            }
            bytes.extend_from_slice(&data);
        }
        Ok((exchange, with_charge(bytes.into(), charge)))
    }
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
        ExchangeError::OutOfMemory => StatusCode::TOO_MANY_REQUESTS,
    }
}

/// Ends the connection after `response`, so that it no longer counts as a socket.
fn closing(mut response: Response) -> Response {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
    response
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
