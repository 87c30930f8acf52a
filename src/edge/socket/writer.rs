//! The writer task of a socket. It provides I/O and timers to the protocol crate's `SocketWriter`.

use std::cell::{LazyCell, RefCell};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use oncewire_protocol::driver::socket::{
    CloseHandshake, CloseMode, Connection, Scratch, SocketWriter,
};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, timeout};

use super::CLOSE_TIMEOUT;
use crate::edge::admission::SocketSlot;
use crate::engine::HubClock;

thread_local! {
    /// Write buffers shared by all sockets of a thread.
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// Writes pending frames and pings to the client.
pub(super) struct Writer<W> {
    io: Io<W>,
    /// The protocol crate's state machine, which decides what to write and when to close.
    driver: SocketWriter,
    /// The hub's clock, against which a message's time-to-live is checked.
    clock: HubClock,
    ping_interval: Duration,
    /// Wakes the task at the deadline that `driver.poll_timeout` returns. Boxed, since few sockets ever have
    /// such a deadline.
    timer: Option<Pin<Box<Sleep>>>,
}

/// Adapts a tokio `AsyncWrite` to the `Connection` trait that `SocketWriter` writes to.
struct Io<W>(W);

impl<W: AsyncWrite + Unpin> Connection for Io<W> {
    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        &mut self,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, slices)
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    pub(super) fn new(
        io: W,
        driver: SocketWriter,
        clock: HubClock,
        ping_interval: Duration,
    ) -> Self {
        Self {
            io: Io(io),
            driver,
            clock,
            ping_interval,
            timer: None,
        }
    }

    /// Runs until the socket is closed, and holds `slot`, the socket's place under the connection limit,
    /// until then. Notifies the socket's reader when it finishes or is dropped.
    #[expect(
        clippy::manual_async_fn,
        reason = "an async fn would store its arguments twice in each task"
    )]
    pub(super) fn run(mut self, slot: SocketSlot) -> impl Future<Output = ()> {
        async move {
            let _slot = slot;
            let _guard = self.driver.link().writer_guard();
            let mut ping_timer = pin!(tokio::time::sleep(self.ping_interval));
            let close_mode =
                poll_fn(|context| self.poll_frames(ping_timer.as_mut(), context)).await;
            if let Some(close_handshake) = self.end(close_mode) {
                close_handshake.await;
            }
        }
    }

    /// Stops the writer. Returns the future that closes the socket gracefully, or `None` if the connection is
    /// just dropped. The future is boxed to keep every socket's task small.
    fn end(self, close_mode: CloseMode) -> Option<Pin<Box<impl Future<Output = ()>>>> {
        self.driver
            .end(close_mode)
            .map(|close_handshake| Box::pin(close_gracefully(close_handshake, self.io)))
    }

    /// Writes pending frames and pings. Returns `Ready` when the socket is to be closed.
    fn poll_frames(
        &mut self,
        mut ping_timer: Pin<&mut Sleep>,
        context: &mut Context<'_>,
    ) -> Poll<CloseMode> {
        if self.driver.update_waker(context.waker()) || ping_timer.is_elapsed() {
            while ping_timer.as_mut().poll(context).is_ready() {
                if let Some(close_mode) = self.driver.tick() {
                    return Poll::Ready(close_mode);
                }
                ping_timer
                    .as_mut()
                    .reset(Instant::now() + self.ping_interval);
            }
        }
        let now = LazyCell::new(|| self.clock.now());
        let close_mode = SCRATCH
            .with_borrow_mut(|scratch| self.driver.poll(&now, &mut self.io, scratch, context));
        let wait_ms = self
            .driver
            .poll_timeout()
            .filter(|deadline| *deadline > *now)
            .map(|deadline| deadline.0 - now.0);
        self.timer = wait_ms.map(|ms| Box::pin(tokio::time::sleep(Duration::from_millis(ms))));
        if self
            .timer
            .as_mut()
            .is_some_and(|timer| timer.as_mut().poll(context).is_ready())
        {
            context.waker().wake_by_ref();
        }
        close_mode
    }
}

/// Closes the socket gracefully. Ignores errors, and gives up after `CLOSE_TIMEOUT`.
async fn close_gracefully<W: AsyncWrite + Unpin>(
    mut close_handshake: CloseHandshake,
    mut io: Io<W>,
) {
    let _ = timeout(
        CLOSE_TIMEOUT,
        poll_fn(|context| close_handshake.poll(&mut io, context)),
    )
    .await;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use oncewire_protocol::driver::socket::Link;
    use oncewire_protocol::hub::{Attachment, SessionHandle, SessionKey};
    use oncewire_protocol::session::{
        CloseRequest, Outbox, OutboxLimits, RequestLimits, SharedOutbox,
    };
    use oncewire_protocol::wire::{Close, Subprotocol};
    use parking_lot::Mutex;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::edge::admission::SocketRegistry;

    const PING_INTERVAL: Duration = Duration::from_secs(20);

    /// Returns a writer with its link and its session's outbox.
    fn writer<W: AsyncWrite + Unpin>(io: W) -> (Writer<W>, Link, SharedOutbox) {
        let limits = OutboxLimits {
            messages_max: 100,
            bytes_max: 1 << 20,
        };
        let request_limits = RequestLimits {
            requests_max: 10,
            request_bytes_max: 1000,
            reply_bytes_max: 1000,
        };
        let mut outbox = Outbox::new(Subprotocol::JsonReliable, limits, request_limits);
        let attach_id = outbox.attach();
        let outbox = Arc::new(Mutex::new(outbox));
        let session = SessionHandle {
            key: SessionKey::default(),
            attach_id,
        };
        let attachment = Attachment {
            session,
            outbox: Arc::clone(&outbox),
        };
        let link = Link::new();
        let driver = SocketWriter::new(attachment, link.clone());
        (
            Writer::new(io, driver, HubClock::for_test(), PING_INTERVAL),
            link,
            outbox,
        )
    }

    fn slot() -> SocketSlot {
        SocketRegistry::new(None).reserve_for_resume().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_client_is_pinged_and_then_dropped() {
        let (mut client, io) = tokio::io::duplex(100);
        let (writer, link, _outbox) = writer(io);
        let _guard = link.reader_guard();
        let started_at = Instant::now();
        writer.run(slot()).await;
        // The upgrade itself counts as client activity.
        assert_eq!(started_at.elapsed(), 4 * PING_INTERVAL);
        let mut written = Vec::new();
        client.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, b"\x89\x00".repeat(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_closes_is_dropped_after_the_close_timeout() {
        let (mut client, io) = tokio::io::duplex(100);
        let (writer, link, outbox) = writer(io);
        let _guard = link.reader_guard();
        outbox.lock().close(CloseRequest::Now(Close::NORMAL));
        let started_at = Instant::now();
        writer.run(slot()).await;
        assert_eq!(started_at.elapsed(), CLOSE_TIMEOUT);
        let mut written = Vec::new();
        client.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, b"\x88\x02\x03\xe8");
    }
}
