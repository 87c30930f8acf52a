//! The write half of a socket: sends the session's outbox and control frames, and closes the connection.
//!
//! ```text
//! poll --Progress::Idle--> flush, wait for: outbox, link, tick
//!      --bytes--> one write --complete--> poll, or if the outbox is drained: wait for: outbox, link, tick
//!                           --partial--> keep the message's remainder, rewind the later ones --> poll
//!                           --write or flush blocked--> wait for: connection, order to close, link, tick
//!      --Progress::Close--> close frame, wait for the client to close, end
//!      --Progress::Cut, client silent or gone--> end
//! ```

use std::io::{self, IoSlice};
use std::ops::Range;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes, BytesMut};

use super::frames::{self, Pongs};
use super::link::{GatewayEnd, Link, PeerClose};
use crate::hub::Attachment;
use crate::log::Time;
use crate::session::{AttachEpoch, Progress, SentItem, SharedOutbox};
use crate::wire::MessageRest;

/// A non-blocking byte sink. A method that cannot make progress returns `Pending` and wakes the task later.
pub trait Connection {
    /// Writes a prefix of `bytes` and returns its length.
    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>>;

    /// Writes a prefix of the concatenated `pieces` and returns its length.
    fn poll_write_vectored(
        &mut self,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>>;

    /// Completes when the connection has flushed all buffered bytes.
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Shuts down the write direction of the connection.
    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>>;
}

/// The time a client has to read the remaining data and reply to a close frame, in milliseconds.
pub const CLOSE_WAIT_MS: u64 = 5_000;

/// The size limit of one write, in bytes. The last message may exceed it. This also limits how much is copied
/// under the outbox's lock.
pub const WRITE_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of slices in one vectored write of a partially written message.
const BEGUN_SLICES_MAX: usize = 16;
/// A scratch buffer that a large message has grown beyond this size, in bytes, is freed.
const SCRATCH_BYTES_MAX: usize = 16 * WRITE_BYTES_MAX;
/// The maximum number of writes before yielding to other tasks.
const WRITES_PER_TURN_MAX: usize = 16;
/// The number of consecutive ping intervals without a sign of life after which a client counts as lost.
const SILENT_INTERVALS_MAX: u8 = 3;

/// A buffer for assembling frames. It is empty between writes, so sockets that are written one after another
/// can share it.
#[derive(Debug)]
pub struct Scratch {
    out: BytesMut,
    sent: Vec<SentItem>,
    /// The size limit of one write, in bytes. The last message may exceed it.
    write_bytes_max: usize,
}

impl Default for Scratch {
    fn default() -> Self {
        Self::for_writes_of(WRITE_BYTES_MAX)
    }
}

impl Scratch {
    /// Creates a buffer that limits each write to `write_bytes_max` instead of [`WRITE_BYTES_MAX`].
    pub fn for_writes_of(write_bytes_max: usize) -> Self {
        Self { out: BytesMut::new(), sent: Vec::new(), write_bytes_max }
    }
}

/// Pulls frames from a session's outbox and writes them to the connection.
#[derive(Debug)]
pub struct SocketWriter {
    outbox: SharedOutbox,
    epoch: AttachEpoch,
    link: Link,
    /// The remainder of a partially written message.
    begun: MessageRest,
    /// Set while the last write or flush is pending.
    is_blocked: bool,
    /// Set if there is nothing more to write but the connection still buffers bytes, as TLS may.
    is_unflushed: bool,
    pongs: Pongs,
    is_ping_due: bool,
    silent_intervals: u8,
    /// Set until the task's waker is registered with the link.
    is_new_task: bool,
    /// The waker registered with the link and the ping timer. Normally it never changes.
    registered: Option<Waker>,
    timeout: Option<Time>,
}

/// The way to end the connection once writing stops.
#[derive(Debug, PartialEq, Eq)]
pub enum Ending {
    /// Close gracefully with this close frame.
    Close(Bytes),
    /// Drop the connection immediately.
    Cut,
}

/// The result of one write attempt.
enum Step {
    Wrote,
    Blocked,
    /// There is nothing more to write, and the task is woken when there is.
    Idle,
    Ended(Ending),
}

impl SocketWriter {
    /// Creates the writer for a newly attached socket.
    pub fn new(attachment: Attachment, link: Link) -> Self {
        Self {
            outbox: attachment.outbox,
            epoch: attachment.session.epoch,
            link,
            begun: MessageRest::default(),
            is_blocked: false,
            is_unflushed: false,
            pongs: Pongs::default(),
            is_ping_due: false,
            silent_intervals: 0,
            is_new_task: true,
            registered: None,
            timeout: None,
        }
    }

    /// Returns the state shared with the reader.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Returns true if the connection did not accept the last write or flush.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns the time at which [`SocketWriter::poll`] must be called even if the task is not woken.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.timeout
    }

    /// Records the waker of the writer's task. Returns true if it changed, in which case the caller must
    /// register it again with every event source.
    pub fn is_new_task(&mut self, waker: &Waker) -> bool {
        let is_registered = self.registered.as_ref().is_some_and(|registered| registered.will_wake(waker));
        if !is_registered {
            self.registered = Some(waker.clone());
            self.is_new_task = true;
        }
        !is_registered
    }

    /// Handles the end of a ping interval: schedules a ping, and returns `Ending::Cut` if the client has been
    /// silent for too long. Silence does not count while backpressure pauses reading, unless writes are
    /// blocked too.
    pub fn tick(&mut self) -> Option<Ending> {
        let is_excused = self.link.is_reading_paused() && !self.is_blocked;
        let is_alive = self.link.take_heard() || is_excused;
        self.silent_intervals = if is_alive { 0 } else { self.silent_intervals + 1 };
        self.is_ping_due = true;
        (self.silent_intervals >= SILENT_INTERVALS_MAX).then_some(Ending::Cut)
    }

    /// Writes as much as the connection accepts, yielding after a limited number of writes. Completes when
    /// the socket must be closed. The caller then calls [`SocketWriter::end`].
    pub fn poll(
        &mut self,
        now: Time,
        io: &mut impl Connection,
        scratch: &mut Scratch,
        context: &mut Context<'_>,
    ) -> Poll<Ending> {
        for _ in 0..WRITES_PER_TURN_MAX {
            let is_told = std::mem::take(&mut self.is_new_task) || self.link.has_news();
            if is_told && self.link.poll_reader(context, &mut self.pongs).is_ready() {
                return Poll::Ready(self.without_session());
            }
            match self.poll_write(now, io, scratch, context) {
                Step::Wrote => {}
                Step::Idle => return Poll::Pending,
                Step::Ended(ending) => return Poll::Ready(ending),
                Step::Blocked => {
                    if !self.outbox.lock().is_write_over(self.epoch, context.waker()) {
                        return Poll::Pending;
                    }
                    return Poll::Ready(self.ordered_ending(now, context));
                }
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Returns the ending for a socket that is no longer attached. A client's close frame is still echoed.
    fn without_session(&self) -> Ending {
        match self.link.peer_close() {
            Some(PeerClose(code)) => Ending::Close(frames::close_echo(code)),
            None => Ending::Cut,
        }
    }

    /// Returns the ending after the session has ordered an immediate close.
    fn ordered_ending(&self, now: Time, context: &Context<'_>) -> Ending {
        // After that order, the outbox returns no more frames.
        let (mut out, mut sent) = (BytesMut::new(), Vec::new());
        match self.outbox.lock().transmit(self.epoch, now, 0, &mut out, &mut sent, context.waker()) {
            Progress::Close(close) => Ending::Close(frames::close(&close)),
            Progress::Cut | Progress::Idle | Progress::Frames | Progress::LastFrames => {
                self.without_session()
            }
        }
    }

    /// Performs one write: the remainder of a partially written message if there is one, otherwise new
    /// frames.
    fn poll_write(
        &mut self,
        now: Time,
        io: &mut impl Connection,
        scratch: &mut Scratch,
        context: &mut Context<'_>,
    ) -> Step {
        if self.is_unflushed {
            return match self.poll_rest(io, context) {
                Step::Idle => self.wrote(),
                step => step,
            };
        }
        if !self.begun.has_remaining() {
            let step = self.poll_new_frames(now, io, scratch, context);
            scratch.out.clear();
            scratch.sent.clear();
            if scratch.out.capacity() > SCRATCH_BYTES_MAX {
                scratch.out = BytesMut::new();
            }
            return step;
        }
        match self.poll_begun(io, context) {
            Poll::Pending => self.blocked(),
            Poll::Ready(Ok(())) => self.wrote(),
            Poll::Ready(Err(_)) => Step::Ended(Ending::Cut),
        }
    }

    /// Performs one write of the partially written message.
    fn poll_begun(&mut self, io: &mut impl Connection, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut slices = [IoSlice::new(&[]); BEGUN_SLICES_MAX];
        let count = self.begun.chunks_vectored(&mut slices);
        match ready!(io.poll_write_vectored(context, &slices[..count]))? {
            0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => {
                self.begun.advance(written);
                Poll::Ready(Ok(()))
            }
        }
    }

    fn poll_new_frames(
        &mut self,
        now: Time,
        io: &mut impl Connection,
        scratch: &mut Scratch,
        context: &mut Context<'_>,
    ) -> Step {
        let Scratch { out, sent, write_bytes_max } = scratch;
        if std::mem::take(&mut self.is_ping_due) {
            frames::write_ping(out);
        }
        self.pongs.write(out);
        let control_bytes = out.len();
        let mut outbox = self.outbox.lock();
        let transmitted = outbox.transmit(self.epoch, now, *write_bytes_max, out, sent, context.waker());
        self.timeout = outbox.withheld_until();
        drop(outbox);
        match transmitted {
            Progress::Frames | Progress::LastFrames => {}
            Progress::Idle => return self.poll_rest(io, context),
            Progress::Close(close) => return Step::Ended(Ending::Close(frames::close(&close))),
            Progress::Cut => return Step::Ended(self.without_session()),
        }
        let (written, step) = match io.poll_write(context, out) {
            Poll::Pending => (0, self.blocked()),
            Poll::Ready(Ok(written @ 1..)) => (written, self.wrote()),
            Poll::Ready(_) => return Step::Ended(Ending::Cut),
        };
        if written == out.len() && transmitted == Progress::LastFrames {
            return self.poll_rest(io, context);
        }
        let (begun, unwritten) = divide(written, control_bytes, sent);
        if !begun.is_empty() {
            let index = sent.len().checked_sub(unwritten.len() + 1);
            self.keep_begun(&out[begun], index.and_then(|index| sent.get(index)));
        }
        if !unwritten.is_empty() {
            self.outbox.lock().rewind(self.epoch, unwritten);
        }
        step
    }

    /// Flushes the connection before the task goes idle.
    fn poll_rest(&mut self, io: &mut impl Connection, context: &mut Context<'_>) -> Step {
        let flushed = io.poll_flush(context);
        self.is_unflushed = flushed.is_pending();
        match flushed {
            Poll::Ready(Ok(())) => Step::Idle,
            Poll::Pending => self.blocked(),
            Poll::Ready(Err(_)) => Step::Ended(Ending::Cut),
        }
    }

    /// Saves the remainder of a partial write. A message body is shared rather than copied, because thousands
    /// of slow clients may be waiting on the same one.
    fn keep_begun(&mut self, rest: &[u8], item: Option<&SentItem>) {
        let shared = item.and_then(|item| self.outbox.lock().rest_of_message(item, rest.len()));
        self.begun = shared.unwrap_or_else(|| Bytes::copy_from_slice(rest).into());
    }

    fn blocked(&mut self) -> Step {
        self.is_blocked = true;
        Step::Blocked
    }

    fn wrote(&mut self) -> Step {
        if std::mem::take(&mut self.is_blocked) {
            // The send buffer was full and now has space, so the client is reading.
            self.link.heard();
        }
        Step::Wrote
    }

    /// Stops writing, and records in the link why the gateway ended the socket. A broken connection is not
    /// recorded, because the reader detects it too. Returns the closing handshake to run, if any.
    pub fn end(self, ending: Ending) -> Option<Goodbye> {
        let end = match &ending {
            Ending::Close(frame) => Some(GatewayEnd::Closed(frame.clone())),
            Ending::Cut if self.silent_intervals >= SILENT_INTERVALS_MAX => Some(GatewayEnd::Silent),
            Ending::Cut if !self.outbox.lock().is_current(self.epoch) => Some(GatewayEnd::LetGo),
            Ending::Cut => None,
        };
        if let Some(end) = end {
            self.link.gateway_ends(end);
        }
        match ending {
            Ending::Close(close) => Some(Goodbye { writer: self, close, is_shut: false }),
            Ending::Cut => None,
        }
    }
}

/// The closing handshake. It finishes any partial write, sends the close frame and shuts down the stream. The
/// client then has [`CLOSE_WAIT_MS`] to close its side.
#[derive(Debug)]
pub struct Goodbye {
    writer: SocketWriter,
    close: Bytes,
    is_shut: bool,
}

impl Goodbye {
    /// Completes when the client has closed its side or the connection is lost.
    pub fn poll(&mut self, io: &mut impl Connection, context: &mut Context<'_>) -> Poll<()> {
        let Self { writer, close, is_shut } = self;
        if !*is_shut {
            if ready!(Self::poll_last(writer, close, io, context)).is_err() {
                return Poll::Ready(());
            }
            *is_shut = true;
        }
        writer.link.poll_reader(context, &mut Pongs::default())
    }

    fn poll_last(
        writer: &mut SocketWriter,
        close: &mut Bytes,
        io: &mut impl Connection,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while writer.begun.has_remaining() {
            ready!(writer.poll_begun(io, context))?;
        }
        while close.has_remaining() {
            match ready!(io.poll_write(context, close))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => close.advance(written),
            }
        }
        io.poll_shutdown(context)
    }
}

/// Splits the output left over after `written` bytes into the byte range that completes a partially written
/// item, and the items not yet started. Unwritten control frames are always part of the range, because the
/// outbox cannot produce them again.
fn divide(written: usize, control_bytes: usize, sent: &[SentItem]) -> (Range<usize>, &[SentItem]) {
    if written < control_bytes {
        return (written..control_bytes, sent);
    }
    let first = sent.partition_point(|item| item.end <= written);
    let (whole, rest) = sent.split_at(first);
    let start = whole.last().map_or(control_bytes, |item| item.end);
    match rest.split_first() {
        Some((begun, unwritten)) if start < written => (written..begun.end, unwritten),
        _ => (written..written, rest),
    }
}

#[cfg(test)]
#[path = "writer_tests.rs"]
mod tests;
