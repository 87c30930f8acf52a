//! This gateway's sockets over HTTP, and the way to those of the other gateways.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use oncewire_core::session::{Account, PartialCharge, Principal};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::ended::EndedSockets;
use super::exchange::{Action, Exchange, ExchangeError, WAIT_MAX};
use super::key::Key;
use super::pipe::Pipe;
use crate::auth::ReconnectionTokens;
use crate::edge::admission::SocketRegistry;
use crate::edge::socket::{PARTIAL_MESSAGE_BYTES_MIN, Reset};
use crate::engine::{Engine, KeyedSemaphore, Relay};

/// The time for a close frame to pass, after a client has cancelled its poll or the gateway has stopped listening.
const CLOSE_GRACE: Duration = Duration::from_secs(1);
/// The time after which a forwarded request or its answer counts as lost.
const FORWARD_TIMEOUT: Duration = WAIT_MAX.saturating_add(Duration::from_secs(3));
/// The most requests of one principal that go on in one round of the runtime.
const REQUESTS_PER_ROUND_MAX: usize = 16;
/// The last byte of the answer to a forwarded request that has succeeded. Any other answer is empty.
const SUCCESS: u8 = 1;

pub(in crate::edge) struct HttpSockets {
    pipes: Mutex<HashMap<u128, Arc<Pipe>>>,
    pub(super) engine: Engine,
    pub(super) signer: Arc<ReconnectionTokens>,
    registry: Arc<SocketRegistry>,
    relay: Option<Arc<dyn Relay>>,
    ended: Mutex<EndedSockets>,
    turns: KeyedSemaphore<Principal>,
    shutdown_token: CancellationToken,
}

/// The connection of a socket over HTTP. Dropping it ends the socket's requests.
pub(in crate::edge) struct PipeEnd {
    pipe: Arc<Pipe>,
    id: u128,
    sockets: Arc<HttpSockets>,
}

/// Bytes that count against the memory budget until they are dropped.
struct Charged {
    bytes: Bytes,
    _charge: PartialCharge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpSockets {
    pub(in crate::edge) fn new(
        engine: Engine,
        signer: Arc<ReconnectionTokens>,
        registry: Arc<SocketRegistry>,
        shutdown_token: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            pipes: Mutex::default(),
            relay: engine.relay(),
            engine,
            signer,
            registry,
            ended: Mutex::default(),
            turns: KeyedSemaphore::new(REQUESTS_PER_ROUND_MAX, usize::MAX),
            shutdown_token,
        })
    }

    /// Answers the requests that other gateways forward. At shutdown, ends the sockets that no poll comes for.
    pub(in crate::edge) async fn serve(self: Arc<Self>) {
        let answering = async {
            if let Some(relay) = &self.relay {
                let sockets = Arc::clone(&self);
                let answer = move |body| Arc::clone(&sockets).answer(body).boxed();
                Arc::clone(relay).serve(Box::new(answer)).await;
            }
            std::future::pending().await
        };
        let stopping = async {
            self.shutdown_token.cancelled().await;
            if !self.pipes.lock().is_empty() {
                sleep(CLOSE_GRACE).await;
            }
        };
        tokio::select! {
            () = answering => {}
            () = stopping => {}
        }
        let pipes = std::mem::take(&mut *self.pipes.lock());
        for pipe in pipes.values() {
            pipe.close();
        }
    }

    /// Adds a socket whose requests `account` pays for. Returns the client's key, and the socket's connection.
    pub(in crate::edge) fn open(self: &Arc<Self>, account: Account) -> (String, PipeEnd) {
        let address = self.relay.as_ref().map_or("", |relay| relay.address());
        let key = Key {
            id: rand::random(),
            account,
            address: address.to_owned(),
        };
        let end = PipeEnd {
            pipe: Arc::default(),
            id: key.id,
            sockets: Arc::clone(self),
        };
        self.pipes.lock().insert(key.id, Arc::clone(&end.pipe));
        self.engine.counters().metrics.http_sockets.inc();
        (key.encode(&self.signer), end)
    }

    /// Returns the number of this gateway's sockets.
    pub(super) fn count(&self) -> usize {
        self.pipes.lock().len()
    }

    /// Waits in the principal's own line. The runtime gives each task the same share, so a user with 500 busy sockets would
    /// otherwise get 500.
    pub(super) async fn wait_for_turn(&self, principal: Principal) {
        let _permit = self.turns.acquire(principal).await;
        tokio::task::yield_now().await;
    }

    /// Runs a request on the gateway that has its socket. `body` begins with the line of `exchange`. Returns the body of
    /// the response.
    pub(super) async fn run(
        &self,
        exchange: &Exchange,
        body: Bytes,
    ) -> Result<Bytes, ExchangeError> {
        let key = &exchange.key;
        let output = match &self.relay {
            Some(relay) if relay.address() != key.address => self.forward(relay, key, body).await?,
            _ => self.run_here(exchange, body).await?.into(),
        };
        self.charged(key.account, output)
    }

    /// Ends the socket of a poll that its client has cancelled, as the end of a connection ends a WebSocket.
    pub(super) async fn close_soon(self: Arc<Self>, key: Key) {
        sleep(CLOSE_GRACE).await;
        let line = key.encode(&self.signer) + "\n";
        let exchange = Exchange {
            key,
            action: Action::Close,
            line_bytes: line.len(),
        };
        // If this does not arrive, the socket's pings end it.
        let _ = self.run(&exchange, line.into()).await;
    }

    async fn run_here(&self, exchange: &Exchange, body: Bytes) -> Result<Vec<u8>, ExchangeError> {
        let pipe = self.pipes.lock().get(&exchange.key.id).cloned();
        let pipe = pipe.ok_or(ExchangeError::Gone)?;
        let output = match exchange.action {
            Action::Poll { offset, wait } => pipe.poll(offset, wait).await,
            Action::Send { offset } => {
                let input = body.slice(exchange.line_bytes..);
                pipe.send(offset, input).await.then(Vec::new)
            }
            Action::Close => {
                pipe.close();
                None
            }
        };
        output.ok_or(ExchangeError::Gone)
    }

    async fn forward(
        &self,
        relay: &Arc<dyn Relay>,
        key: &Key,
        body: Bytes,
    ) -> Result<Bytes, ExchangeError> {
        if self.ended.lock().contains(key.id) {
            return Err(ExchangeError::Gone);
        }
        let slot = self.registry.take_for_forward(key.account);
        let slot = slot.ok_or(ExchangeError::SocketLimit)?;
        self.engine.counters().metrics.http_socket_forwards.inc();
        let answer = tokio::select! {
            answer = Arc::clone(relay).call(&key.address, body) => answer.unwrap_or_default(),
            () = sleep(FORWARD_TIMEOUT) => Bytes::new(),
            () = self.shutdown_token.cancelled() => Bytes::new(),
            () = slot.evicted() => return Err(ExchangeError::SocketLimit),
        };
        let Some(output) = answer.strip_suffix(&[SUCCESS]) else {
            self.ended.lock().insert(key.id);
            return Err(ExchangeError::Gone);
        };
        Ok(answer.slice(..output.len()))
    }

    /// Runs a request that another gateway has forwarded, and returns the answer.
    async fn answer(self: Arc<Self>, body: Bytes) -> Bytes {
        let answer = async {
            let exchange = Exchange::parse(&body, &self.signer)?;
            let account = exchange.key.account;
            // A copy, because `body` is a part of a larger buffer, which a held request would keep.
            let copy = self.charged(account, Bytes::copy_from_slice(&body))?;
            drop(body);
            let mut output = self.run_here(&exchange, copy).await?;
            output.reserve_exact(1);
            output.push(SUCCESS);
            self.charged(account, output.into())
        };
        answer.await.unwrap_or_default()
    }

    /// Charges `bytes` to the memory budget, like a partial message, until the result is dropped.
    pub(super) fn charge(
        &self,
        account: Account,
        bytes: usize,
    ) -> Result<Option<PartialCharge>, ExchangeError> {
        if bytes < PARTIAL_MESSAGE_BYTES_MIN {
            return Ok(None);
        }
        let mut charge = PartialCharge::new(self.engine.memory_budget(), account, None);
        if !charge.set(bytes) {
            return Err(ExchangeError::OutOfMemory);
        }
        Ok(Some(charge))
    }

    fn charged(&self, account: Account, bytes: Bytes) -> Result<Bytes, ExchangeError> {
        let charge = self.charge(account, bytes.len())?;
        Ok(with_charge(bytes, charge))
    }
}

/// Returns `bytes` in a form that keeps `charge` until it is dropped.
pub(super) fn with_charge(bytes: Bytes, charge: Option<PartialCharge>) -> Bytes {
    match charge {
        Some(_charge) => Bytes::from_owner(Charged { bytes, _charge }),
        None => bytes,
    }
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        self.pipe.close();
        self.sockets.pipes.lock().remove(&self.id);
        self.sockets.engine.counters().metrics.http_sockets.dec();
    }
}

impl Reset for PipeEnd {
    fn reset_on_drop(&self) {}
}

impl AsyncRead for PipeEnd {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.pipe.poll_read(context, buffer).map(Ok)
    }
}

impl AsyncWrite for PipeEnd {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.pipe.poll_write(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.pipe.poll_write(context, slices)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pipe.flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pipe.poll_shutdown(context).map(Ok)
    }
}
