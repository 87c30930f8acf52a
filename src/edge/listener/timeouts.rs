//! Header, idle and write timeouts for a connection before its WebSocket upgrade.
//!
//! The timeout that applies depends on the connection's stage, such as reading a request head or being
//! idle. The stage is kept in the listener's table, which tracks all connections that are not WebSockets
//! yet.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};

use super::allowance::Allowance;
use crate::config::Config;
use crate::edge::admission::{Rejection, Stage, StageHandle, StageVisitId};
use crate::edge::tls;

/// The kernel send buffer size for HTTP responses, in bytes, which limits the memory held for a client that
/// does not read. Linux doubles this value. The limit is not applied to a connection that upgrades on
/// its first request.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// The timeouts of an HTTP connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// The time that the client has to send a request head (the request line and headers).
    pub head: Duration,
    /// The time allowed between a response and the start of the next request.
    pub idle: Duration,
    /// The time for which a write of a response may stay blocked.
    pub write: Duration,
}

impl Timeouts {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            head: config.limits.head_timeout,
            idle: config.keep_alive(),
            write: config.request_timeout(),
        }
    }

    /// Returns the read timeout of a stage and the reason to report when it expires, or `None` if the stage
    /// has no read timeout.
    fn read_timeout(&self, stage: Stage) -> Option<(Duration, Rejection)> {
        match stage {
            Stage::AwaitingRequest | Stage::ReadingHead => {
                Some((self.head, Rejection::HeaderTimeout))
            }
            Stage::Idle => Some((self.idle, Rejection::IdleTimeout)),
            Stage::Upgrading | Stage::Exempt | Stage::Closing | Stage::Streaming => None,
            Stage::Handling | Stage::ReadingBody | Stage::Stalled => None,
        }
    }
}

/// A stream that runs over TCP.
pub trait AsTcpStream {
    /// Returns the underlying TCP connection.
    fn as_tcp(&self) -> &TcpStream;
}

impl AsTcpStream for TcpStream {
    fn as_tcp(&self) -> &TcpStream {
        self
    }
}

impl AsTcpStream for tls::Stream {
    fn as_tcp(&self) -> &TcpStream {
        self.tcp()
    }
}

/// A stream wrapper that enforces the timeouts. An expired timeout yields a `TimedOut` error with the reason.
///
/// It also enforces the connection's [`Allowance`]. A read that waits for a permit counts as waiting for the client.
pub struct TimeoutStream<S> {
    stream: S,
    /// The connection's entry in the table, which holds its stage.
    stage_handle: Arc<StageHandle>,
    timeouts: Timeouts,
    allowance: Allowance,
    /// The read timer, and the `StageVisitId` for which it was started. The `StageVisitId` changes each time
    /// the connection enters a stage, even the same one again, and the timer then restarts.
    read_timer: Option<(StageVisitId, Pin<Box<Sleep>>)>,
    /// The deadline of the write that is currently blocked.
    write_timer: Option<Pin<Box<Sleep>>>,
    /// True once the send buffer has been set to `SEND_BUFFER_BYTES`.
    is_send_buffer_limited: bool,
}

impl<S> TimeoutStream<S> {
    pub(super) fn new(
        stream: S,
        stage_handle: Arc<StageHandle>,
        timeouts: Timeouts,
        allowance: Allowance,
    ) -> Self {
        Self {
            stream,
            stage_handle,
            timeouts,
            allowance,
            read_timer: None,
            write_timer: None,
            is_send_buffer_limited: false,
        }
    }

    /// Returns the underlying stream and its stage handle.
    pub fn into_parts(self) -> (S, Arc<StageHandle>) {
        (self.stream, self.stage_handle)
    }

    /// Polls the read timeout after a read has returned `Pending`.
    fn poll_read_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        // Register the waker even if this stage has no timeout. The connection may become idle while no data
        // arrives, and the task must then be polled again to start the idle timer.
        self.stage_handle.wake_when_idle(context.waker());
        let stage_visit = self.stage_handle.stage_visit();
        let Some((timeout, reason)) = self.timeouts.read_timeout(stage_visit.stage()) else {
            return Poll::Pending;
        };
        let deadline = || Instant::now() + timeout;
        let (timed_visit, sleep) = self
            .read_timer
            .get_or_insert_with(|| (stage_visit, Box::pin(sleep_until(deadline()))));
        if *timed_visit != stage_visit {
            *timed_visit = stage_visit;
            sleep.as_mut().reset(deadline());
        }
        ready!(sleep.as_mut().poll(context));
        Poll::Ready(timeout_error(&self.stage_handle, reason))
    }

    /// Tells the table whether the write is blocked, and starts or cancels the write timeout accordingly.
    /// Returns `result`, or an error once the timeout has expired.
    fn after_write<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.stage_handle.set_stalled(result.is_pending());
        if result.is_ready() {
            self.write_timer = None;
            return result;
        }
        let timeout = self.timeouts.write;
        let sleep = self
            .write_timer
            .get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + timeout)));
        ready!(sleep.as_mut().poll(context));
        let error = timeout_error(&self.stage_handle, Rejection::WriteTimeout);
        Poll::Ready(Err(error))
    }
}

impl<S: AsTcpStream> TimeoutStream<S> {
    /// Limits the kernel send buffer to `SEND_BUFFER_BYTES` before the first HTTP response is written.
    ///
    /// If that response is the 101 that upgrades the connection, the stage is neither `Handling` nor `Idle`.
    /// No limit is set then, and the WebSocket keeps the kernel's default buffer.
    fn before_write(&mut self) {
        if !self.is_send_buffer_limited
            && matches!(self.stage_handle.stage(), Stage::Handling | Stage::Idle)
        {
            self.is_send_buffer_limited = true;
            if let Err(error) =
                SockRef::from(self.stream.as_tcp()).set_send_buffer_size(SEND_BUFFER_BYTES)
            {
                tracing::debug!(%error, "can't limit the send buffer");
            }
        }
    }
}

/// Returns a timeout error. Also stores the reason in `stage_handle`, because hyper does not propagate every
/// I/O error.
fn timeout_error(stage_handle: &StageHandle, reason: Rejection) -> io::Error {
    stage_handle.set_close_reason(reason);
    io::Error::new(io::ErrorKind::TimedOut, reason)
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.allowance.poll_ready(context).is_pending() {
            return this.poll_read_timeout(context).map(Err);
        }
        let filled_before = buffer.filled().len();
        let Poll::Ready(result) = Pin::new(&mut this.stream).poll_read(context, buffer) else {
            if this.stage_handle.stage() == Stage::Idle {
                this.allowance.renew();
            }
            return this.poll_read_timeout(context).map(Err);
        };
        let bytes = buffer.filled().len() - filled_before;
        if bytes > 0 {
            this.allowance.spend(bytes);
            this.stage_handle.on_bytes_received();
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + AsTcpStream + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.before_write();
        let result = Pin::new(&mut this.stream).poll_write(context, bytes);
        this.after_write(context, result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.before_write();
        let result = Pin::new(&mut this.stream).poll_write_vectored(context, slices);
        this.after_write(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(context);
        this.after_write(context, result)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_shutdown(context);
        this.after_write(context, result)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt as _;
    use oncewire_core::session::{Account, HubId, Principal};
    use oncewire_protocol::wire::{HubName, UserId};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::task::yield_now;

    use super::super::allowance::{PERMITS_PER_ROUND, Permits};
    use super::*;
    use crate::edge::admission::ConnectionTable;

    const CHUNK_BYTES: usize = 64 * 1024;

    /// Wraps the stream of a connection that is handling a request.
    async fn handling<S>(stream: S, permits: &Permits) -> TimeoutStream<S> {
        let table = ConnectionTable::new(1, 1);
        let stage_handle = table.insert(Ipv4Addr::LOCALHOST.into()).await;
        assert!(stage_handle.start_request());
        let timeouts = Timeouts {
            head: Duration::from_secs(3600),
            idle: Duration::from_secs(3600),
            write: Duration::from_secs(3600),
        };
        let allowance = Allowance::new(permits.clone(), stage_handle.payer().clone());
        TimeoutStream::new(stream, stage_handle, timeouts, allowance)
    }

    #[tokio::test]
    async fn many_uploads_take_turns_and_do_little_between_two_turns_of_another_task() {
        const UPLOADS: usize = 200;
        const CHUNKS: usize = 5;
        let permits = Permits::default();
        let later_chunks = Arc::new(AtomicUsize::new(0));
        for user in 0..UPLOADS {
            let mut stream = handling(tokio::io::repeat(0), &permits).await;
            stream.stage_handle.payer().set(Some(account("chat", user)));
            let later_chunks = Arc::clone(&later_chunks);
            tokio::spawn(async move {
                let mut chunk = vec![0; CHUNK_BYTES];
                stream.read_exact(&mut chunk).await.unwrap();
                for _ in 0..CHUNKS {
                    stream.read_exact(&mut chunk).await.unwrap();
                    later_chunks.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let bystander = tokio::spawn(async move {
            let mut seen = 0;
            while seen < UPLOADS * CHUNKS {
                yield_now().await;
                let count = later_chunks.load(Ordering::Relaxed);
                // The bystander may be first in one round, and last in the next.
                assert!(count - seen <= 2 * PERMITS_PER_ROUND, "{seen} to {count}");
                seen = count;
            }
        });
        bystander.await.unwrap();
    }

    fn account(hub: &str, user: usize) -> Account {
        Account {
            hub: HubId::of(&HubName::new(hub).unwrap()),
            principal: Principal::user(&UserId::new(&user.to_string())),
        }
    }

    #[tokio::test]
    async fn an_upload_does_not_wait_behind_the_uploads_of_another_payer() {
        const UPLOADS: usize = 500;
        const CHUNKS: usize = 8;
        let floods: [fn(usize) -> Option<Account>; 3] = [
            |_| None,
            |_| Some(account("chat", 1)),
            |user| Some(account("other", user)),
        ];
        for payer_of in floods {
            let permits = Permits::default();
            let flood_chunks = Arc::new(AtomicUsize::new(0));
            let mut flood = tokio::task::JoinSet::new();
            for number in 0..UPLOADS {
                let mut stream = handling(tokio::io::repeat(0), &permits).await;
                stream.stage_handle.payer().set(payer_of(number));
                let flood_chunks = Arc::clone(&flood_chunks);
                flood.spawn(async move {
                    let mut chunk = vec![0; CHUNK_BYTES];
                    while stream.read_exact(&mut chunk).await.is_ok() {
                        flood_chunks.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            while flood_chunks.load(Ordering::Relaxed) < 2 * UPLOADS {
                yield_now().await;
            }
            let mut stream = handling(tokio::io::repeat(0), &permits).await;
            let bystander = tokio::spawn(async move {
                let mut chunk = vec![0; CHUNK_BYTES];
                stream.read_exact(&mut chunk).await.unwrap();
                // It joins a line before it is authorized.
                assert!(stream.read(&mut chunk).now_or_never().is_none());
                stream.stage_handle.payer().set(Some(account("chat", 0)));
                let before = flood_chunks.load(Ordering::Relaxed);
                for _ in 0..CHUNKS {
                    stream.read_exact(&mut chunk).await.unwrap();
                }
                flood_chunks.load(Ordering::Relaxed) - before
            });
            let overtaking = bystander.await.unwrap();
            // In one line for all, each of its chunks would wait for all uploads.
            assert!(overtaking < CHUNKS * UPLOADS / 4, "{overtaking}");
        }
    }

    #[tokio::test]
    async fn connections_that_stop_reading_keep_no_permit() {
        let permits = Permits::default();
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut stopped = Vec::new();
        for _ in 0..2 * PERMITS_PER_ROUND {
            let mut stream = handling(tokio::io::repeat(0), &permits).await;
            stream.read_exact(&mut chunk).await.unwrap();
            assert!(stream.read(&mut chunk).now_or_never().is_none());
            stopped.push(stream);
        }
        let mut stream = handling(tokio::io::repeat(0), &permits).await;
        for _ in 0..3 {
            stream.read_exact(&mut chunk).await.unwrap();
        }
    }

    #[tokio::test]
    async fn small_requests_need_no_permit_if_the_connection_is_idle_between_them() {
        let (mut client, server) = tokio::io::duplex(CHUNK_BYTES);
        let mut request = [0; 8 * 1024];
        let mut stream = handling(server, &Permits::default()).await;
        for _ in 0..20 {
            client.write_all(&request).await.unwrap();
            assert!(stream.read_exact(&mut request).now_or_never().is_some());
            assert!(stream.stage_handle.start_request());
            stream.stage_handle.mark_idle();
            assert!(stream.read_u8().now_or_never().is_none());
        }
    }
}
