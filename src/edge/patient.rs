//! Header, idle and write timeouts for a connection before its WebSocket upgrade.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};

use super::pool::{Guest, Stage, Turn};
use super::tls;
use super::turned_away::TurnedAway;
use crate::config::Config;

/// The kernel send buffer size for HTTP responses, in bytes, which limits the memory held for a client that
/// does not read. The kernel doubles this value. It is not applied to a connection that upgrades on its first
/// request.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// The timeouts of an HTTP connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    /// The time allowed for sending a request head.
    pub head: Duration,
    /// The time allowed between a response and the start of the next request.
    pub idle: Duration,
    /// The time for which a write of a response may stay blocked.
    pub answer: Duration,
}

impl Patience {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            head: Duration::from_secs(config.header_read_timeout_seconds),
            idle: Duration::from_secs(config.http_keep_alive_seconds),
            answer: Duration::from_secs(config.http_write_timeout_seconds),
        }
    }

    /// Returns the read timeout of a stage and the reason to report when it expires, or `None` if the stage
    /// has no read timeout.
    fn of(&self, stage: Stage) -> Option<(Duration, TurnedAway)> {
        match stage {
            Stage::Arriving | Stage::Reading => Some((self.head, TurnedAway::HeadTooSlow)),
            Stage::Idle => Some((self.idle, TurnedAway::Idle)),
            Stage::Upgrading
            | Stage::Unbound
            | Stage::Asking
            | Stage::Receiving
            | Stage::Stalled
            | Stage::Closing => None,
        }
    }
}

/// A stream that runs over TCP.
pub(super) trait OverTcp {
    /// Returns the underlying TCP connection.
    fn tcp(&self) -> &TcpStream;
}

impl OverTcp for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

impl OverTcp for tls::Stream {
    fn tcp(&self) -> &TcpStream {
        self.get_ref().0
    }
}

/// A stream wrapper that enforces the timeouts. An expired timeout yields a `TimedOut` error with the reason.
pub(super) struct Patient<S> {
    stream: S,
    guest: Arc<Guest>,
    patience: Patience,
    /// The read deadline, and the visit to a stage (`Turn`) that it applies to.
    reading: Option<(Turn, Pin<Box<Sleep>>)>,
    /// The deadline of the write that is currently blocked.
    writing: Option<Pin<Box<Sleep>>>,
    has_small_buffer: bool,
}

impl<S> Patient<S> {
    pub(super) fn new(stream: S, guest: Arc<Guest>, patience: Patience) -> Self {
        Self { stream, guest, patience, reading: None, writing: None, has_small_buffer: false }
    }

    /// Returns the underlying stream and its pool handle.
    pub(super) fn into_parts(self) -> (S, Arc<Guest>) {
        (self.stream, self.guest)
    }

    /// Polls the read timeout after a read has returned `Pending`.
    fn poll_heard_nothing(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        // Register even if this stage has no timeout: the connection may become idle without another read.
        self.guest.wake_at_rest(context.waker());
        let turn = self.guest.turn();
        let Some((limit, reason)) = self.patience.of(turn.stage()) else { return Poll::Pending };
        let deadline = || Instant::now() + limit;
        let (of, sleep) = self.reading.get_or_insert_with(|| (turn, Box::pin(sleep_until(deadline()))));
        if *of != turn {
            *of = turn;
            sleep.as_mut().reset(deadline());
        }
        sleep.as_mut().poll(context).map(|()| took_too_long(&self.guest, reason))
    }

    /// Updates the stalled state and the write timeout from the result of a write.
    fn after_write<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.guest.set_stalled(written.is_pending());
        if written.is_ready() {
            self.writing = None;
            return written;
        }
        let limit = self.patience.answer;
        let sleep = self.writing.get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + limit)));
        sleep.as_mut().poll(context).map(|()| Err(took_too_long(&self.guest, TurnedAway::AnswerUnread)))
    }
}

impl<S: OverTcp> Patient<S> {
    /// Shrinks the kernel send buffer before the first HTTP response is written.
    fn before_write(&mut self) {
        if !self.has_small_buffer && matches!(self.guest.turn().stage(), Stage::Asking | Stage::Idle) {
            self.has_small_buffer = true;
            if let Err(error) = SockRef::from(self.stream.tcp()).set_send_buffer_size(SEND_BUFFER_BYTES) {
                tracing::debug!(%error, "a send buffer is as large as the system likes");
            }
        }
    }
}

/// Returns a timeout error. Also stores the reason in `guest`, because hyper does not propagate every I/O
/// error.
fn took_too_long(guest: &Guest, reason: TurnedAway) -> io::Error {
    guest.give_up(reason);
    io::Error::new(io::ErrorKind::TimedOut, reason)
}

impl<S: AsyncRead + Unpin> AsyncRead for Patient<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        match Pin::new(&mut this.stream).poll_read(context, buffer) {
            Poll::Ready(read) => {
                if buffer.filled().len() > before {
                    this.guest.heard();
                }
                Poll::Ready(read)
            }
            Poll::Pending => this.poll_heard_nothing(context).map(Err),
        }
    }
}

impl<S: AsyncWrite + OverTcp + Unpin> AsyncWrite for Patient<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.before_write();
        let written = Pin::new(&mut this.stream).poll_write(context, bytes);
        this.after_write(context, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.before_write();
        let written = Pin::new(&mut this.stream).poll_write_vectored(context, parts);
        this.after_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.stream).poll_flush(context);
        this.after_write(context, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let shut = Pin::new(&mut this.stream).poll_shutdown(context);
        this.after_write(context, shut)
    }
}
