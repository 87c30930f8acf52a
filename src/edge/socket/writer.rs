//! The write side of a socket. It provides I/O and timers to the core's `SocketWriter`.
//!
//! The writer is its own waker. Whatever wakes it, such as a delivery, a pong or a connection that is writable again,
//! puts it into the hub's [`WriteQueue`], whose loops then write. The socket's task runs the reader, the ping timer
//! and the closing handshake.
//!
//! ```text
//! Open --close frame due--> Closing --client has closed, or timeout--> Closed
//!   '--broken, lost or evicted------------------------------------------^
//! ```

use std::cell::{Cell, LazyCell};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use oncewire_core::driver::socket::{
    CloseHandshake, CloseMode, Connection, Scratch, SocketWriter, WriterGuard,
};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::CLOSE_TIMEOUT;
use super::compression::run_deflations;
use super::deltas::run_delta_tasks;
use super::streams::Reset;
use crate::edge::admission::SocketSlot;
use crate::engine::{HubClock, Lane, QueuedSocket, WriteQueue};
use crate::telemetry::Direction;

/// The time after a ping from which a client that has not answered counts as silent. Its socket stays open. Its workers
/// get no new jobs, and presence reports it as away `AWAY_AFTER_MS` later.
const PONG_WAIT: Duration = Duration::from_secs(2);

thread_local! {
    /// Write buffers shared by all sockets of a thread.
    static SCRATCH: Cell<Option<Box<Scratch>>> = const { Cell::new(None) };
}

/// Owns a socket's connection, and writes pending frames and pings to it.
pub(super) struct Writer<S> {
    queue: Arc<WriteQueue>,
    lane: Lane,
    /// Set while the writer is in `queue`.
    is_queued: AtomicBool,
    /// The hub's clock, against which a message's time-to-live is checked.
    clock: HubClock,
    /// Locked only during non-blocking calls.
    state: Mutex<State<S>>,
}

struct State<S> {
    phase: Phase<S>,
    /// Wakes the writer at the deadline that `SocketWriter::poll_timeout` returns. Boxed, since few sockets ever have
    /// such a deadline.
    timer: Option<Pin<Box<Sleep>>>,
    /// Wakes the socket's task when the phase changes.
    task: Option<Waker>,
}

enum Phase<S> {
    Open(Io<S>, SocketWriter),
    /// The `Instant` is the handshake's deadline.
    Closing(Io<S>, Box<CloseHandshake>, Instant),
    Closed,
}

/// The read side of a [`Writer`]'s connection. The stream ends when the writer has dropped the connection.
pub(super) struct ReadHalf<S>(pub Arc<Writer<S>>);

/// Drops the connection when the socket's task ends or is cancelled. The writer's own drop would be too late, because
/// wakers keep it alive.
struct ConnectionGuard<S> {
    writer: Arc<Writer<S>>,
    _slot: SocketSlot,
    _link: WriterGuard,
}

impl<S: AsyncWrite + Reset + Unpin + Send + 'static> Writer<S> {
    pub(super) fn new(
        stream: S,
        driver: SocketWriter,
        clock: HubClock,
        queue: Arc<WriteQueue>,
        lane: Lane,
    ) -> Arc<Self> {
        let state = State {
            phase: Phase::Open(Io(stream), driver),
            timer: None,
            task: None,
        };
        Arc::new(Self {
            queue,
            lane,
            is_queued: AtomicBool::new(false),
            clock,
            state: Mutex::new(state),
        })
    }

    /// Starts to write, and runs until the connection is dropped. It then releases `slot`, the socket's place in the
    /// limit on open sockets, and drops `link`, which stops the reader.
    pub(super) fn run(
        self: Arc<Self>,
        ping_interval: Duration,
        slot: SocketSlot,
        link: WriterGuard,
    ) -> impl Future<Output = ()> {
        let guard = ConnectionGuard {
            writer: self,
            _slot: slot,
            _link: link,
        };
        async move {
            guard.writer.wake_by_ref();
            let mut timer = pin!(sleep(ping_interval));
            poll_fn(|context| {
                guard
                    .writer
                    .poll_closed(timer.as_mut(), ping_interval, context)
            })
            .await;
            drop(guard);
        }
    }

    /// Schedules pings while the socket is open, and then runs the closing handshake. `timer` serves both. While the
    /// socket is open, it fires twice in each interval: for the ping, and when its answer is due.
    fn poll_closed(
        self: &Arc<Self>,
        mut timer: Pin<&mut Sleep>,
        ping_interval: Duration,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        let mut state = self.state.lock();
        loop {
            match &mut state.phase {
                Phase::Open(_, driver) => {
                    if timer.as_mut().poll(context).is_pending() {
                        break;
                    }
                    let pong_wait = PONG_WAIT.min(ping_interval / 2);
                    if driver.is_awaiting_pong() {
                        driver.on_pong_due();
                        timer
                            .as_mut()
                            .reset(Instant::now() + ping_interval.saturating_sub(pong_wait));
                        continue;
                    }
                    timer.as_mut().reset(Instant::now() + pong_wait);
                    match driver.tick(ping_interval.as_millis() as u64) {
                        Some(close_mode) => state.end(close_mode),
                        None => self.wake_by_ref(),
                    }
                }
                Phase::Closing(io, handshake, deadline) => {
                    if timer.deadline() != *deadline {
                        timer.as_mut().reset(*deadline);
                    }
                    if handshake.poll(io, context).is_pending() {
                        if timer.as_mut().poll(context).is_pending() {
                            break;
                        }
                        if handshake.is_abandoned() {
                            io.0.reset_on_drop();
                        }
                    }
                    return Poll::Ready(());
                }
                Phase::Closed => return Poll::Ready(()),
            }
        }
        match &mut state.task {
            Some(task) => task.clone_from(context.waker()),
            None => state.task = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

impl<S: AsyncWrite + Reset + Unpin + Send + 'static> Wake for Writer<S> {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.queue.push(self.lane, Arc::<Self>::clone(self));
        }
    }
}

impl<S: AsyncWrite + Reset + Unpin + Send + 'static> QueuedSocket for Writer<S> {
    fn write(self: Arc<Self>) -> usize {
        // Taken and not borrowed, so that a panic leaves no bytes behind for another client.
        let mut scratch = SCRATCH.take().unwrap_or_default();
        self.write_frames(&mut scratch);
        let mut bytes = std::mem::take(&mut scratch.copied_bytes);
        let counters = self.queue.counters();
        if !scratch.compressed.is_empty() {
            let sizes = std::mem::take(&mut scratch.compressed);
            let plain_bytes = sizes.plain_bytes as usize;
            let deflated_bytes = sizes.deflated_bytes as usize;
            counters.count_compression(Direction::Sent, plain_bytes, deflated_bytes);
        }
        if !scratch.deflations.is_empty() {
            bytes += run_deflations(std::mem::take(&mut scratch.deflations), counters);
        }
        if scratch.delta_sizes.sent_bytes > 0 {
            let sizes = std::mem::take(&mut scratch.delta_sizes);
            let metrics = &counters.metrics;
            metrics.delta_plain_bytes.inc_by(sizes.plain_bytes as u64);
            metrics.delta_sent_bytes.inc_by(sizes.sent_bytes as u64);
        }
        if !scratch.delta_tasks.is_empty() {
            bytes += run_delta_tasks(std::mem::take(&mut scratch.delta_tasks), counters);
        }
        SCRATCH.set(Some(scratch));
        bytes
    }

    fn abort(&self) {
        self.state.lock().enter(Phase::Closed);
    }
}

impl<S: AsyncWrite + Reset + Unpin + Send + 'static> Writer<S> {
    /// Lets the driver write what it can, and sets the timer that it asks for.
    fn write_frames(self: &Arc<Self>, scratch: &mut Scratch) {
        let mut state = self.state.lock();
        // Unlike a store, a swap acquires. So this write sees the changes of every waker that found the flag set.
        self.is_queued.swap(false, Ordering::AcqRel);
        let Phase::Open(io, driver) = &mut state.phase else {
            return;
        };
        let waker = Waker::from(Arc::clone(self));
        let mut context = Context::from_waker(&waker);
        let now = LazyCell::new(|| self.clock.now());
        if let Poll::Ready(close_mode) = driver.poll(&now, io, scratch, &mut context) {
            return state.end(close_mode);
        }
        let deadline = driver.poll_timeout();
        state.timer = None;
        if let Some(deadline) = deadline
            && deadline > *now
        {
            let mut timer = Box::pin(sleep(Duration::from_millis(deadline.0 - now.0)));
            if timer.as_mut().poll(&mut context).is_ready() {
                waker.wake_by_ref();
            }
            state.timer = Some(timer);
        }
    }
}

impl<S> State<S> {
    /// Stops writing frames, and starts the closing handshake if `close_mode` has one.
    fn end(&mut self, close_mode: CloseMode)
    where
        S: Reset,
    {
        let mut next = Phase::Closed;
        if let Phase::Open(io, driver) = std::mem::replace(&mut self.phase, Phase::Closed) {
            let is_abandoned = driver.is_abandoned();
            if let Some(handshake) = driver.end(close_mode) {
                next = Phase::Closing(io, Box::new(handshake), Instant::now() + CLOSE_TIMEOUT);
            } else if is_abandoned {
                io.0.reset_on_drop();
            }
        }
        self.enter(next);
    }

    fn enter(&mut self, phase: Phase<S>) {
        self.phase = phase;
        self.timer = None;
        if let Some(task) = self.task.take() {
            task.wake();
        }
    }
}

impl<S> Drop for ConnectionGuard<S> {
    fn drop(&mut self) {
        self.writer.state.lock().enter(Phase::Closed);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadHalf<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.0.state.lock().phase {
            Phase::Open(io, _) | Phase::Closing(io, ..) => {
                Pin::new(&mut io.0).poll_read(context, buffer)
            }
            Phase::Closed => Poll::Ready(Ok(())),
        }
    }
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

#[cfg(test)]
mod tests {
    use oncewire_core::driver::socket::Link;
    use oncewire_core::hub::{Attachment, SessionHandle, SessionKey};
    use oncewire_core::session::{CloseRequest, Outbox, OutboxLimits, RequestLimits, SharedOutbox};
    use oncewire_protocol::wire::{Close, Downstream, Subprotocol};
    use tokio::io::{AsyncReadExt, DuplexStream};
    use tokio::runtime::Handle;

    use super::*;
    use crate::edge::admission::SocketRegistry;

    const PING_INTERVAL: Duration = Duration::from_secs(20);

    impl Reset for DuplexStream {
        fn reset_on_drop(&self) {}
    }

    /// Returns a writer with its link and its session's outbox.
    fn writer(io: DuplexStream) -> (Arc<Writer<DuplexStream>>, Link, SharedOutbox) {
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
            Writer::new(
                io,
                driver,
                HubClock::for_test(),
                WriteQueue::new(Handle::current(), Arc::default()),
                Lane::of(oncewire_core::session::Principal::ANONYMOUS),
            ),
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
        writer.run(PING_INTERVAL, slot(), link.writer_guard()).await;
        // The upgrade itself counts as client activity.
        assert_eq!(started_at.elapsed(), 4 * PING_INTERVAL);
        let mut written = Vec::new();
        client.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, b"\x89\x00".repeat(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_silent_from_two_seconds_after_a_ping_until_it_is_heard() {
        let (_client, io) = tokio::io::duplex(100);
        let (writer, link, _outbox) = writer(io);
        let _guard = link.reader_guard();
        tokio::spawn(writer.run(PING_INTERVAL, slot(), link.writer_guard()));
        sleep(Duration::from_millis(21_999)).await;
        assert!(!link.begin_silence());
        sleep(Duration::from_millis(2)).await;
        assert!(link.begin_silence());
        sleep(PING_INTERVAL).await;
        assert!(!link.begin_silence(), "it is the same silence");
        assert!(link.end_silence());

        sleep(Duration::from_secs(19)).await;
        link.record_activity();
        sleep(Duration::from_secs(2)).await;
        assert!(!link.begin_silence());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_closes_is_dropped_after_the_close_timeout() {
        let (mut client, io) = tokio::io::duplex(100);
        let (writer, link, outbox) = writer(io);
        let _guard = link.reader_guard();
        outbox.lock().close(CloseRequest::Now(Close::NORMAL));
        let started_at = Instant::now();
        writer.run(PING_INTERVAL, slot(), link.writer_guard()).await;
        assert_eq!(started_at.elapsed(), CLOSE_TIMEOUT);
        let mut written = Vec::new();
        client.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, b"\x88\x02\x03\xe8");
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_write_continues_when_the_client_reads() {
        let (mut client, io) = tokio::io::duplex(3);
        let (writer, link, outbox) = writer(io);
        let _guard = link.reader_guard();
        tokio::spawn(writer.run(PING_INTERVAL, slot(), link.writer_guard()));
        let started_at = Instant::now();
        for _ in 0..2 {
            if let Some(writer) = outbox.lock().reply(Downstream::Pong) {
                writer.wake();
            }
            let mut frame = [0; 17];
            client.read_exact(&mut frame).await.unwrap();
            assert_eq!(&frame, b"\x81\x0f{\"type\":\"pong\"}");
        }
        assert_eq!(started_at.elapsed(), Duration::ZERO, "no ping has helped");
    }

    #[tokio::test(start_paused = true)]
    async fn the_connection_is_dropped_with_the_task_although_the_outbox_holds_the_writer() {
        let (mut client, io) = tokio::io::duplex(100);
        let (writer, link, _outbox) = writer(io);
        let _guard = link.reader_guard();
        let task = tokio::spawn(writer.run(PING_INTERVAL, slot(), link.writer_guard()));
        client.read_exact(&mut [0; 2]).await.unwrap();
        task.abort();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_abort_does_not_wait_for_the_closing_handshake() {
        let (mut client, io) = tokio::io::duplex(100);
        let (writer, link, outbox) = writer(io);
        let _guard = link.reader_guard();
        outbox.lock().close(CloseRequest::Now(Close::NORMAL));
        let task =
            tokio::spawn(Arc::clone(&writer).run(PING_INTERVAL, slot(), link.writer_guard()));
        let started_at = Instant::now();
        client.read_to_end(&mut Vec::new()).await.unwrap();
        writer.abort();
        task.await.unwrap();
        assert_eq!(started_at.elapsed(), Duration::ZERO);
        assert!(link.should_reader_stop());
    }
}
