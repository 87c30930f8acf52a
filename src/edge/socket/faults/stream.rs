//! Wrappers for the read half and the write half of a connection that inject faults: simulated network
//! failures.
//!
//! The socket's reader and writer know nothing about faults, and just see a broken or blocked
//! connection. Only the sockets of hubs with fault injection are wrapped. There are three faults:
//!
//! - `cut` breaks the connection, and is logged at once.
//! - `stall` blocks reads and writes for its duration, and is logged when it ends. As on a dead network, a
//!   disconnect by the client is noticed only afterwards.
//! - `lose-next-ack` breaks the connection just before the ack of an executed request, and is logged then.
//!
//! Each fault is logged as one event with the fields `fault`, `connection_id` and `effect`, even if the
//! socket ends before the fault takes effect. Injecting the same fault twice before it is logged produces
//! only one event.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use oncewire_core::driver::socket::Link;
use oncewire_core::session::{AttachId, SharedOutbox};
use oncewire_protocol::wire::{AckId, ConnectionId, Encoding, UserId};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use super::lost_ack::{AckScanner, RequestScanner, UnackedRequests};
use super::{Fault, FaultInjector, SocketFilter};
use crate::edge::socket::parser::ParserSettings;

type ReadHalf = Box<dyn AsyncRead + Unpin + Send + Sync>;
type WriteHalf = Box<dyn AsyncWrite + Unpin + Send>;

/// The details of a socket that fault injection needs.
pub struct FaultSocket {
    /// The session's id, by which the fault injector selects the socket.
    pub connection_id: ConnectionId,
    /// Higher for each later socket of a session, so the injector can tell which one is the newest.
    pub attach_id: AttachId,
    /// The session's user, if it has one. The fault injector can also select sockets by user.
    pub user_id: Option<UserId>,
    /// The session's outbox, used to log the number of unacknowledged messages.
    pub outbox: SharedOutbox,
    /// The state that the socket's reader and writer share. A stall records client activity in it, so
    /// that the gateway does not close the socket for unanswered pings.
    pub link: Link,
    /// The encoding of the socket's messages.
    pub encoding: Encoding,
    /// What the socket accepts from its client.
    pub parser_settings: ParserSettings,
}

impl FaultSocket {
    /// Wraps the halves of a connection and registers them with `faults`. `read_ahead` contains the bytes
    /// that were already read after the upgrade request.
    pub fn wrap_halves(
        self,
        read_half: ReadHalf,
        write_half: WriteHalf,
        read_ahead: &[u8],
        faults: Arc<FaultInjector>,
    ) -> (FaultReadHalf, FaultWriteHalf) {
        let request_scanner = RequestScanner::new(read_ahead, self.encoding, self.parser_settings);
        let ack_scanner = AckScanner::new(self.encoding);
        let target = Arc::new(FaultTarget {
            socket: self,
            state: Mutex::default(),
        });
        faults.register(&target);
        (
            FaultReadHalf {
                io: read_half,
                target: Arc::clone(&target),
                request_scanner,
                stall_timer: None,
            },
            FaultWriteHalf {
                io: write_half,
                target,
                ack_scanner,
                stall_timer: None,
                faults,
            },
        )
    }
}

/// A socket that faults can be injected into. Both halves and the fault injector share it.
pub(super) struct FaultTarget {
    pub socket: FaultSocket,
    /// Locked during each non-blocking read or write, so that no byte passes once a cut or stall is injected.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    cut: CutState,
    /// The current stall, if any.
    stall: Option<Stall>,
    /// `Some` while a `lose-next-ack` fault is pending. It tracks the requests that have been read since the
    /// fault was injected, one of whose acks is to be lost.
    unacked: Option<UnackedRequests>,
    /// Wakes the task that last polled the read half, so that it notices a new fault.
    reader_waker: Option<Waker>,
    /// Wakes the task that last polled the write half, so that it notices a new fault.
    writer_waker: Option<Waker>,
    /// Set by the first write, which carries the `connected` message if the client has a subprotocol.
    has_written: bool,
    /// Set once the write half has been dropped.
    has_ended: bool,
}

/// Whether a fault has broken the connection.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum CutState {
    /// No fault has broken the connection.
    #[default]
    Intact,
    /// A `cut` was injected. The next read or write carries it out.
    Requested,
    /// A `cut` or a `lose-next-ack` has broken the connection. All reads and writes fail.
    Done,
}

#[derive(Clone, Copy)]
struct Stall {
    duration: Duration,
    ends_at: Instant,
}

/// The timer that wakes the reader or writer at the end of a stall. `None` outside a stall.
type StallTimer = Option<Pin<Box<Sleep>>>;

impl FaultTarget {
    /// Returns true if `filter` selects this socket, and `fault` can have an effect on it. No fault affects a
    /// socket that is already cut, and a raw client gets no acks that could be lost.
    pub(super) fn matches(&self, filter: &SocketFilter, fault: Fault) -> bool {
        let FaultSocket {
            connection_id,
            user_id,
            encoding,
            ..
        } = &self.socket;
        filter
            .connection_id
            .as_deref()
            .is_none_or(|id| id == connection_id.as_str())
            && filter
                .user
                .as_deref()
                .is_none_or(|user| user_id.as_ref().is_some_and(|id| id.as_str() == user))
            && (fault != Fault::LoseNextAck || *encoding != Encoding::Raw)
            && self.state.lock().cut == CutState::Intact
    }

    /// Returns true until the gateway starts to write the `connected` message. That message has the token
    /// that a client needs to resume. A raw client gets no such message, so the result is always false for
    /// its socket.
    pub(super) fn is_opening(&self) -> bool {
        self.socket.encoding != Encoding::Raw && !self.state.lock().has_written
    }

    /// Injects a fault. Returns false if the socket has already ended.
    pub(super) fn inject(&self, fault: Fault) -> bool {
        let mut state = self.state.lock();
        if state.has_ended {
            return false;
        }
        match fault {
            Fault::Cut => state.cut = CutState::Requested,
            Fault::Stall(duration) => {
                state.stall = Some(Stall {
                    duration,
                    ends_at: Instant::now() + duration,
                })
            }
            Fault::LoseNextAck => {
                state.unacked.get_or_insert_default();
            }
        }
        let wakers = [state.reader_waker.take(), state.writer_waker.take()];
        drop(state);
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
        true
    }

    /// Returns `Ready(Ok)` if I/O may proceed, an error after a cut, and `Pending` until a stall ends.
    /// Carries out and logs a requested cut, and logs a stall that has ended.
    fn poll_ready(
        &self,
        state: &mut State,
        stall_timer: &mut StallTimer,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if state.cut == CutState::Requested {
            state.cut = CutState::Done;
            let unacknowledged = self.socket.outbox.lock().message_count();
            self.log_fault("cut", "dropped without a close frame", Some(unacknowledged));
        }
        if state.cut == CutState::Done {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let Some(stall) = state.stall else {
            *stall_timer = None;
            return Poll::Ready(Ok(()));
        };
        // During a stall, the client's answers to pings are not read. Record activity, so that the gateway
        // does not take the client for dead.
        self.socket.link.record_activity();
        let timer = stall_timer.get_or_insert_with(|| Box::pin(sleep_until(stall.ends_at)));
        if timer.deadline() != stall.ends_at {
            timer.as_mut().reset(stall.ends_at);
        }
        ready!(timer.as_mut().poll(context));
        *stall_timer = None;
        let unacknowledged = self.socket.outbox.lock().message_count();
        self.finish_stall(state, "neither read nor written", Some(unacknowledged));
        Poll::Ready(Ok(()))
    }

    /// Like `poll_ready`, and has the writer woken when a fault is injected.
    fn poll_writable(
        &self,
        state: &mut State,
        stall_timer: &mut StallTimer,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        register_waker(&mut state.writer_waker, context);
        self.poll_ready(state, stall_timer, context)
    }

    /// Logs a fault and its effect. `unacknowledged` is the number of messages in the session's outbox, or
    /// `None` if the socket has ended.
    fn log_fault(&self, fault: &str, effect: &str, unacknowledged: Option<usize>) {
        let connection_id = &self.socket.connection_id;
        tracing::info!(fault, %connection_id, effect, unacknowledged, "fault injected");
    }

    /// Ends and logs the current stall, if any. `effect` and `unacknowledged` are as in `log_fault`.
    fn finish_stall(&self, state: &mut State, effect: &str, unacknowledged: Option<usize>) {
        if let Some(Stall { duration, .. }) = state.stall.take() {
            let connection_id = &self.socket.connection_id;
            let milliseconds = duration.as_millis() as u64;
            tracing::info!(fault = "stall", %connection_id, effect, milliseconds, unacknowledged, "fault injected");
        }
    }

    fn log_lost_ack(&self, ack_id: AckId) {
        let connection_id = &self.socket.connection_id;
        let effect = "executed, dropped in place of its ack";
        tracing::info!(fault = "lose-next-ack", %connection_id, effect, ack_id, "fault injected");
    }

    /// Marks the socket as ended, and logs the faults that are still pending.
    fn on_socket_end(&self) {
        let mut state = self.state.lock();
        state.has_ended = true;
        let effect = "none: the socket ended first";
        if state.unacked.take().is_some() {
            self.log_fault("lose-next-ack", effect, None);
        }
        if state.cut == CutState::Requested {
            self.log_fault("cut", effect, None);
        }
        self.finish_stall(
            &mut state,
            "neither read nor written until the socket ended",
            None,
        );
    }
}

/// The read half of a connection with fault injection.
pub struct FaultReadHalf {
    io: ReadHalf,
    target: Arc<FaultTarget>,
    request_scanner: RequestScanner,
    stall_timer: StallTimer,
}

impl AsyncRead for FaultReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            io,
            target,
            request_scanner,
            stall_timer,
        } = self.get_mut();
        let state = &mut *target.state.lock();
        register_waker(&mut state.reader_waker, context);
        ready!(target.poll_ready(state, stall_timer, context))?;
        let filled_before = buffer.filled().len();
        ready!(Pin::new(io).poll_read(context, buffer))?;
        request_scanner.advance(&buffer.filled()[filled_before..], state.unacked.as_mut());
        Poll::Ready(Ok(()))
    }
}

/// The write half of a connection with fault injection. Dropping it unregisters the socket.
pub struct FaultWriteHalf {
    io: WriteHalf,
    target: Arc<FaultTarget>,
    ack_scanner: AckScanner,
    stall_timer: StallTimer,
    /// The injector that the socket is registered with.
    faults: Arc<FaultInjector>,
}

impl AsyncWrite for FaultWriteHalf {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self {
            io,
            target,
            ack_scanner,
            stall_timer,
            ..
        } = self.get_mut();
        let state = &mut *target.state.lock();
        ready!(target.poll_writable(state, stall_timer, context))?;
        let writable_bytes = match ack_scanner.bytes_before_lost_ack(bytes, state.unacked.as_mut())
        {
            Ok(writable_bytes) => writable_bytes,
            Err(ack_id) => {
                state.cut = CutState::Done;
                state.unacked = None;
                target.log_lost_ack(ack_id);
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
        };
        let result = Pin::new(io).poll_write(context, &bytes[..writable_bytes]);
        let count = match result {
            Poll::Ready(Ok(count)) => count,
            _ => 0,
        };
        state.has_written |= count > 0;
        ack_scanner.advance(&bytes[..count], state.unacked.as_mut());
        result
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let state = &mut *this.target.state.lock();
        ready!(
            this.target
                .poll_writable(state, &mut this.stall_timer, context)
        )?;
        Pin::new(&mut this.io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let state = &mut *this.target.state.lock();
        ready!(
            this.target
                .poll_writable(state, &mut this.stall_timer, context)
        )?;
        Pin::new(&mut this.io).poll_shutdown(context)
    }
}

impl Drop for FaultWriteHalf {
    fn drop(&mut self) {
        // Unregister first, so that no further fault is accepted.
        self.faults.unregister(&self.target.socket);
        self.target.on_socket_end();
    }
}

fn register_waker(slot: &mut Option<Waker>, context: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(context.waker()),
        None => *slot = Some(context.waker().clone()),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use oncewire_core::session::{Outbox, OutboxLimits, RequestLimits};
    use oncewire_protocol::wire::Subprotocol;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    struct Fixture {
        faults: Arc<FaultInjector>,
        link: Link,
        reader: FaultReadHalf,
        writer: FaultWriteHalf,
        client: DuplexStream,
    }

    impl Fixture {
        fn new() -> Self {
            let limits = OutboxLimits {
                messages_max: 1,
                bytes_max: 1,
            };
            let request_limits = RequestLimits {
                requests_max: 1,
                request_bytes_max: 1,
                reply_bytes_max: 1,
            };
            let outbox = Arc::new(Mutex::new(Outbox::new(
                Subprotocol::JsonReliable,
                limits,
                request_limits,
            )));
            let attach_id = outbox.lock().attach();
            let faults = FaultInjector::new(&["demo"]);
            let link = Link::new();
            let socket = FaultSocket {
                connection_id: ConnectionId::new("c"),
                attach_id,
                user_id: None,
                outbox,
                link: link.clone(),
                encoding: Encoding::Json,
                parser_settings: ParserSettings {
                    message_bytes_max: 1000,
                    has_compression: false,
                },
            };
            let (gateway, client) = duplex(1000);
            let (read_half, write_half) = split(gateway);
            let (reader, writer) = socket.wrap_halves(
                Box::new(read_half),
                Box::new(write_half),
                &[],
                Arc::clone(&faults),
            );
            Self {
                faults,
                link,
                reader,
                writer,
                client,
            }
        }

        fn inject(&self, fault: Fault) -> bool {
            self.faults.inject("c", fault)
        }
    }

    #[tokio::test]
    async fn a_socket_is_opening_until_its_first_write_and_matches_until_it_is_cut() {
        let mut fixture = Fixture::new();
        let faults = Arc::clone(&fixture.faults);
        let all = SocketFilter::default();
        assert!(faults.has_opening_sockets(), "nothing was written");
        fixture.writer.write_all(b"\x81\x00").await.unwrap();
        let upgrade = faults.track_upgrade();
        assert!(
            faults.has_opening_sockets(),
            "another socket is about to register"
        );
        drop(upgrade);
        assert!(!faults.has_opening_sockets());
        assert!(faults.inject_matching(&all, Fault::Cut));
        assert!(!faults.inject_matching(&all, Fault::LoseNextAck));
    }

    #[tokio::test(start_paused = true)]
    async fn both_halves_wake_when_a_stall_ends_even_if_it_was_shortened() {
        for seconds in [10, 1] {
            let mut fixture = Fixture::new();
            assert!(fixture.inject(Fault::Stall(10 * SECOND)));
            fixture.client.write_all(b"up").await.unwrap();
            let mut up = [0; 2];
            let mut down = [0; 4];
            let started_at = Instant::now();
            assert!(fixture.reader.read_exact(&mut up).now_or_never().is_none());
            assert!(fixture.writer.write_all(b"down").now_or_never().is_none());
            assert!(fixture.writer.flush().now_or_never().is_none());
            assert!(fixture.client.read(&mut down).now_or_never().is_none());
            if seconds == 1 {
                assert!(fixture.inject(Fault::Stall(SECOND)));
            }
            let (read, written) = tokio::join!(
                fixture.reader.read_exact(&mut up),
                fixture.writer.write_all(b"down")
            );
            assert_eq!((read.unwrap(), written.unwrap(), &up), (2, (), b"up"));
            // The clock is paused, and a timer fires at most a millisecond late.
            let late = started_at.elapsed() - seconds * SECOND;
            assert!(late <= Duration::from_millis(1), "{late:?}");
            fixture.client.read_exact(&mut down).await.unwrap();
            assert_eq!(&down, b"down");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_blocked_by_a_stall_counts_as_client_activity() {
        let mut fixture = Fixture::new();
        assert!(fixture.inject(Fault::Stall(SECOND)));
        fixture.link.take_activity();
        for _ in 0..3 {
            assert!(fixture.writer.flush().now_or_never().is_none());
            assert!(fixture.link.take_activity());
        }
        fixture.writer.flush().await.unwrap();
        assert!(fixture.link.take_activity());
        fixture.writer.flush().await.unwrap();
        assert!(!fixture.link.take_activity(), "the stall is over");
    }

    #[tokio::test(start_paused = true)]
    async fn a_cut_breaks_both_halves_even_during_a_stall() {
        let mut fixture = Fixture::new();
        assert!(fixture.inject(Fault::Stall(SECOND)));
        let mut byte = [0];
        let read = async {
            let broken = fixture.reader.read(&mut byte).await;
            assert_eq!(broken.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        };
        let write = async {
            let broken = fixture.writer.write_all(b"x").await;
            assert_eq!(broken.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        };
        let started_at = Instant::now();
        let cutting = async { assert!(fixture.faults.inject("c", Fault::Cut)) };
        tokio::join!(read, write, cutting);
        assert_eq!(started_at.elapsed(), Duration::ZERO);
        assert!(fixture.writer.flush().await.is_err(), "it stays broken");
        let mut received = Vec::new();
        drop((fixture.reader, fixture.writer));
        fixture.client.read_to_end(&mut received).await.unwrap();
        assert!(received.is_empty());
    }

    #[tokio::test]
    async fn no_fault_can_be_injected_after_the_write_half_is_dropped() {
        let fixture = Fixture::new();
        let target = Arc::clone(&fixture.writer.target);
        assert!(fixture.inject(Fault::LoseNextAck));
        drop(fixture.writer);
        for fault in [Fault::Cut, Fault::LoseNextAck, Fault::Stall(SECOND)] {
            assert!(!fixture.faults.inject("c", fault));
            assert!(
                !target.inject(fault),
                "not even through a hand that held on to it"
            );
        }
    }
}
