//! State and wakeups shared between a socket's reader and writer.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::frames::PongQueue;
use super::transit::Transit;
use crate::session::Abort;

/// A close frame received from the client, with its code if it had one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerClose(pub Option<u16>);

/// The reason why the gateway closed a socket.
#[derive(Debug, Clone)]
pub enum GatewayCloseCause {
    /// The gateway closed the socket with this frame, which may be the echo of the client's close frame.
    Closed(Bytes),
    /// The client was silent for too many ping intervals.
    Silent,
    /// The socket is no longer the session's current one, for example because the client has resumed on
    /// another.
    Detached,
}

/// The state shared by the reader and the writer of one socket.
#[derive(Debug, Clone)]
pub struct Link(Arc<State>);

/// A weak reference to a `Link`.
#[derive(Debug, Clone)]
pub struct WeakLink(Weak<State>);

/// The data behind a `Link`.
#[derive(Debug, Default)]
struct State {
    /// Set at each sign of life from the client: bytes arrive, or a blocked write makes progress. Cleared by
    /// the writer at the end of each ping interval.
    has_activity: AtomicBool,
    /// Set when the client should have answered the last ping. Cleared by the reader once it has nothing left to read.
    is_pong_due: AtomicBool,
    /// Set by the reader if a pong is due and there was no sign of life. Cleared when it gets bytes.
    is_silent: AtomicBool,
    /// Set while backpressure pauses reading, so that the writer does not mistake the client for silent.
    is_reading_paused: AtomicBool,
    /// Set when the writer has finished. The reader then stops, because the client can get no responses.
    is_writer_done: AtomicBool,
    /// Set when the reader must drop its partly received message, to free memory.
    is_abort_requested: AtomicBool,
    /// Set while `mailbox` has pongs for the writer, and once the reader has finished. The writer wakes for
    /// every message and the mailbox is usually empty, so it checks this flag before taking the lock.
    has_mail: AtomicBool,
    transit: Transit,
    mailbox: Mutex<Mailbox>,
}

/// The part of the shared state that needs a lock.
#[derive(Debug, Default)]
struct Mailbox {
    pongs: PongQueue,
    /// The client's close frame, with its code.
    peer_close: Option<PeerClose>,
    /// Set once the gateway has started to close the socket. Boxed, to keep an idle socket small.
    gateway_close_cause: Option<Box<GatewayCloseCause>>,
    is_reader_done: bool,
    writer_waker: Option<Waker>,
    reader_waker: Option<Waker>,
}

impl Link {
    /// Creates the link for a newly attached socket.
    #[expect(
        clippy::new_without_default,
        reason = "a new link starts with activity recorded"
    )]
    pub fn new() -> Self {
        // The client's WebSocket handshake counts as its first sign of life.
        let state = State {
            has_activity: AtomicBool::new(true),
            ..State::default()
        };
        Self(Arc::new(state))
    }

    /// Returns the count of the bytes that are on their way to the client.
    pub fn transit(&self) -> &Transit {
        &self.0.transit
    }

    // Methods for the memory budget. When memory is short, the budget makes readers drop partly received
    // messages.

    /// Returns a weak reference to this link.
    pub fn downgrade(&self) -> WeakLink {
        WeakLink(Arc::downgrade(&self.0))
    }

    /// Asks the reader to drop its partly received message and close the socket.
    pub fn request_abort(&self) {
        let mut mailbox = self.0.mailbox.lock();
        self.0.is_abort_requested.store(true, Ordering::Release);
        wake(&mut mailbox.reader_waker);
    }

    // Methods for the reader.

    /// Records a sign of life from the client. The writer calls this too, when a blocked write makes
    /// progress.
    pub fn record_activity(&self) {
        self.0.has_activity.store(true, Ordering::Relaxed);
    }

    /// Returns true if the client has just fallen silent: it has shown no sign of life since a ping whose answer is due. Call
    /// it when there is nothing to read, so that a gateway that is behind blames no client.
    pub fn begin_silence(&self) -> bool {
        if !self.0.is_pong_due.load(Ordering::Relaxed) {
            return false;
        }
        self.0.is_pong_due.store(false, Ordering::Relaxed);
        if self.0.has_activity.load(Ordering::Relaxed) {
            return false;
        }
        !self.0.is_silent.swap(true, Ordering::Relaxed)
    }

    /// Returns true if the client has been silent until now. Call it when bytes have arrived.
    pub fn end_silence(&self) -> bool {
        self.0.is_silent.load(Ordering::Relaxed) && self.0.is_silent.swap(false, Ordering::Relaxed)
    }

    /// Records that reading is paused or has resumed.
    pub fn set_reading_paused(&self, is_paused: bool) {
        self.0.is_reading_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Queues a pong with this payload and wakes the writer.
    pub fn queue_pong(&self, payload: &[u8]) {
        let mut mailbox = self.0.mailbox.lock();
        mailbox.pongs.push(payload);
        self.0.has_mail.store(true, Ordering::Release);
        if let Some(writer) = &mailbox.writer_waker {
            writer.wake_by_ref();
        }
    }

    /// Records the client's close frame. The writer replies once the reader has finished.
    pub fn set_peer_close(&self, close: PeerClose) {
        self.0.mailbox.lock().peer_close = Some(close);
    }

    /// Returns the cause for which the gateway is closing the socket, if it has started to.
    pub fn gateway_close_cause(&self) -> Option<GatewayCloseCause> {
        let mailbox = self.0.mailbox.lock();
        mailbox.gateway_close_cause.as_deref().cloned()
    }

    /// Completes when the writer has finished, or when a request from `request_abort` is pending. Either
    /// event wakes the task.
    pub fn poll_reader_stop(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut mailbox = self.0.mailbox.lock();
        register(&mut mailbox.reader_waker, context);
        // Both flags are set under the lock, so no wakeup can be missed.
        if self.should_reader_stop() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Returns true if [`Link::poll_reader_stop`] would be ready. Takes no lock.
    pub fn should_reader_stop(&self) -> bool {
        self.0.is_writer_done.load(Ordering::Acquire)
            || self.0.is_abort_requested.load(Ordering::Acquire)
    }

    /// Returns true if `request_abort` was called, and clears that request.
    pub fn take_abort_request(&self) -> bool {
        self.0.is_abort_requested.swap(false, Ordering::AcqRel)
    }

    /// Returns a guard that, when dropped, notifies the writer that the reader has finished.
    pub fn reader_guard(&self) -> ReaderGuard {
        ReaderGuard(self.clone())
    }

    // Methods for the writer.

    /// Returns true if the client has shown a sign of life since the last call.
    pub fn take_activity(&self) -> bool {
        self.0.has_activity.swap(false, Ordering::Relaxed)
    }

    /// Notes that the client should have answered the last ping by now, and wakes the reader.
    pub fn set_pong_due(&self) {
        if !self.0.has_activity.load(Ordering::Relaxed) {
            self.0.is_pong_due.store(true, Ordering::Relaxed);
            wake(&mut self.0.mailbox.lock().reader_waker);
        }
    }

    /// Returns true if reading is paused.
    pub fn is_reading_paused(&self) -> bool {
        self.0.is_reading_paused.load(Ordering::Relaxed)
    }

    /// Records why the gateway is closing the socket, for the code that reports the disconnect.
    pub fn set_gateway_close_cause(&self, cause: GatewayCloseCause) {
        self.0.mailbox.lock().gateway_close_cause = Some(Box::new(cause));
    }

    /// Returns the client's close frame, if one has been received.
    pub fn peer_close(&self) -> Option<PeerClose> {
        self.0.mailbox.lock().peer_close
    }

    /// Returns true if pongs are queued or the reader has finished. Takes no lock.
    pub fn has_mail(&self) -> bool {
        self.0.has_mail.load(Ordering::Acquire)
    }

    /// Moves the queued pongs to the end of `out`.
    pub fn write_pongs(&self, out: &mut BytesMut) {
        if !self.has_mail() {
            return;
        }
        let mut mailbox = self.0.mailbox.lock();
        mailbox.pongs.write(out);
        self.0
            .has_mail
            .store(mailbox.is_reader_done, Ordering::Release);
    }

    /// Completes when the reader has finished. The task is woken then, and whenever the reader queues a pong.
    pub fn poll_reader(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut mailbox = self.0.mailbox.lock();
        register(&mut mailbox.writer_waker, context);
        if mailbox.is_reader_done {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Returns a guard that, when dropped, notifies the reader that the writer has finished.
    pub fn writer_guard(&self) -> WriterGuard {
        WriterGuard(self.clone())
    }
}

/// A guard that the reader holds while it runs. Dropping it wakes the writer.
#[derive(Debug)]
pub struct ReaderGuard(Link);

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        let mut mailbox = self.0.0.mailbox.lock();
        mailbox.is_reader_done = true;
        self.0.0.has_mail.store(true, Ordering::Release);
        wake(&mut mailbox.writer_waker);
    }
}

/// A guard that the writer holds while it runs. Dropping it stops the reader.
#[derive(Debug)]
pub struct WriterGuard(Link);

impl Drop for WriterGuard {
    fn drop(&mut self) {
        let mut mailbox = self.0.0.mailbox.lock();
        self.0.0.is_writer_done.store(true, Ordering::Release);
        wake(&mut mailbox.reader_waker);
    }
}

impl WeakLink {
    /// Returns the link, unless all strong references have been dropped.
    pub fn upgrade(&self) -> Option<Link> {
        self.0.upgrade().map(Link)
    }
}

impl Abort for WeakLink {
    fn abort(&self) {
        if let Some(link) = self.upgrade() {
            link.request_abort();
        }
    }
}

/// Stores the task's waker in `slot`.
fn register(slot: &mut Option<Waker>, context: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(context.waker()),
        None => *slot = Some(context.waker().clone()),
    }
}

fn wake(slot: &mut Option<Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}
