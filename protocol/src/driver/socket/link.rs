//! State and wakeups shared between a socket's reader and writer.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

use super::frames::Pongs;
use crate::session::Abort;

/// A close frame received from the client, with its code if it had one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerClose(pub Option<u16>);

/// The way in which the gateway ended a socket.
#[derive(Debug, Clone)]
pub enum GatewayEnd {
    /// The gateway closed the socket with this frame.
    Closed(Bytes),
    /// The client was silent for too many ping intervals.
    Silent,
    /// The session detached the socket.
    LetGo,
}

/// The state shared by the reader and the writer of one socket.
#[derive(Debug, Clone)]
pub struct Link(Arc<State>);

/// A weak reference to a `Link`.
#[derive(Debug, Clone)]
pub struct WeakLink(Weak<State>);

#[derive(Debug, Default)]
struct State {
    /// Set by the reader when bytes arrive. Cleared by the writer at each ping.
    is_heard: AtomicBool,
    /// Set while reading is paused, so that the silence is not blamed on the client.
    is_reading_paused: AtomicBool,
    /// Set when the writer has finished. The reader then stops, because the client can get no responses.
    is_cut: AtomicBool,
    /// Set when the reader must drop its partial message.
    is_giving_up: AtomicBool,
    /// Set while `news` has something for the writer. The writer wakes for every message and rarely has news,
    /// so it checks this flag before taking the lock.
    has_news: AtomicBool,
    news: Mutex<News>,
}

#[derive(Debug, Default)]
struct News {
    pongs: Pongs,
    /// The client's close frame, with its code.
    peer_close: Option<PeerClose>,
    /// Set if the gateway is ending the socket.
    gateway_end: Option<GatewayEnd>,
    is_reader_done: bool,
    writer: Option<Waker>,
    reader: Option<Waker>,
}

impl Link {
    /// Creates the link for a newly attached socket.
    #[expect(clippy::new_without_default, reason = "it is not an empty one")]
    pub fn new() -> Self {
        // The upgrade itself was a sign of life.
        let state = State { is_heard: AtomicBool::new(true), ..State::default() };
        Self(Arc::new(state))
    }

    // For the memory budget.

    /// Returns a weak reference to this link.
    pub fn downgrade(&self) -> WeakLink {
        WeakLink(Arc::downgrade(&self.0))
    }

    /// Orders the reader to drop its partial message and close the socket.
    pub fn give_up(&self) {
        let mut news = self.0.news.lock();
        self.0.is_giving_up.store(true, Ordering::Release);
        wake(&mut news.reader);
    }

    // For the reader.

    /// Records a sign of life from the client.
    pub fn heard(&self) {
        self.0.is_heard.store(true, Ordering::Relaxed);
    }

    /// Records that reading is paused or has resumed.
    pub fn set_reading_paused(&self, is_paused: bool) {
        self.0.is_reading_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Queues a pong with this payload and wakes the writer.
    pub fn pong(&self, content: &[u8]) {
        let mut news = self.0.news.lock();
        news.pongs.push(content);
        self.0.has_news.store(true, Ordering::Release);
        wake(&mut news.writer);
    }

    /// Records the client's close frame. The writer replies once the reader has finished.
    pub fn peer_closed(&self, close: PeerClose) {
        self.0.news.lock().peer_close = Some(close);
    }

    /// Returns the way in which the gateway is ending the socket, if it has started to.
    pub fn gateway_end(&self) -> Option<GatewayEnd> {
        self.0.news.lock().gateway_end.clone()
    }

    /// Completes when the writer has finished or `give_up` was called. Either event wakes the task.
    pub fn poll_over(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut news = self.0.news.lock();
        register(&mut news.reader, context);
        // Both flags are set under the lock, so no wakeup can be missed.
        if self.is_over() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns true if [`Link::poll_over`] would be ready. Takes no lock.
    pub fn is_over(&self) -> bool {
        self.0.is_cut.load(Ordering::Acquire) || self.0.is_giving_up.load(Ordering::Acquire)
    }

    /// Returns true if `give_up` was called, and clears that request.
    pub fn take_giving_up(&self) -> bool {
        self.0.is_giving_up.swap(false, Ordering::AcqRel)
    }

    /// Returns a guard that, when dropped, notifies the writer that the reader has finished.
    pub fn reader_guard(&self) -> ReaderGuard {
        ReaderGuard(self.clone())
    }

    // For the writer.

    /// Returns true if the client has shown a sign of life since the last call.
    pub fn take_heard(&self) -> bool {
        self.0.is_heard.swap(false, Ordering::Relaxed)
    }

    /// Returns true if reading is paused.
    pub fn is_reading_paused(&self) -> bool {
        self.0.is_reading_paused.load(Ordering::Relaxed)
    }

    /// Records how the gateway is ending the socket, for the code that reports the disconnect.
    pub fn gateway_ends(&self, end: GatewayEnd) {
        self.0.news.lock().gateway_end = Some(end);
    }

    /// Returns the client's close frame, if one has been received.
    pub fn peer_close(&self) -> Option<PeerClose> {
        self.0.news.lock().peer_close
    }

    /// Returns true if [`Link::poll_reader`] has pongs to collect or would be ready.
    pub fn has_news(&self) -> bool {
        self.0.has_news.load(Ordering::Acquire)
    }

    /// Moves queued pongs into `pongs`, and completes when the reader has finished. Either event wakes the
    /// task.
    pub fn poll_reader(&self, context: &mut Context<'_>, pongs: &mut Pongs) -> Poll<()> {
        let mut news = self.0.news.lock();
        register(&mut news.writer, context);
        pongs.append(&mut news.pongs);
        self.0.has_news.store(news.is_reader_done, Ordering::Release);
        if news.is_reader_done { Poll::Ready(()) } else { Poll::Pending }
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
        let mut news = self.0.0.news.lock();
        news.is_reader_done = true;
        self.0.0.has_news.store(true, Ordering::Release);
        wake(&mut news.writer);
    }
}

/// A guard that the writer holds while it runs. Dropping it stops the reader.
#[derive(Debug)]
pub struct WriterGuard(Link);

impl Drop for WriterGuard {
    fn drop(&mut self) {
        let mut news = self.0.0.news.lock();
        self.0.0.is_cut.store(true, Ordering::Release);
        wake(&mut news.reader);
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
            link.give_up();
        }
    }
}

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
