//! The write half of a socket: sends the session's outbox and control frames, and closes the connection.
//!
//! The writer calls `Outbox::transmit` in a loop, and acts on the status that it returns:
//!
//! * `Frames`: writes the frames in one call. If only some bytes are written, the writer keeps the rest of
//!   the message that was cut off, and returns the later messages to the outbox. If the write blocks, it
//!   waits until the connection is writable or the session asks to close the socket.
//! * `LastFrames`: the same, but after a complete write it continues as for `Idle`.
//! * `Idle`: flushes the connection, and waits until the outbox has more to send.
//! * `NeedsDeflation` and `NeedsDelta`: the same, but it waits for that form of the next message, and may ask its caller
//!   to compute it.
//! * `Close`: sends the close frame, and waits for the client to close its side.
//! * `Abort`: drops the connection, after echoing the client's close frame if it sent one.
//!
//! The writer shares a `Link` with the socket's reader. Any of the waits for the outbox or for a writable
//! connection also ends when the reader queues a pong, when the reader finishes, and when a ping is due.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};

use super::frames;
use super::link::{GatewayCloseCause, Link, PeerClose};
use crate::hub::Attachment;
use crate::log::{CurrentTime, Time};
use crate::session::{
    AttachId, Deflation, DeltaSizes, DeltaTask, SentItem, SharedOutbox, TransmitStatus,
    slow_transfer_ms,
};
use crate::wire::{CloseCode, CompressedSizes, UnwrittenBytes};

/// A non-blocking byte sink. A method that cannot make progress returns `Pending` and wakes the task later.
pub trait Connection {
    /// Writes a prefix of `bytes` and returns its length.
    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>>;

    /// Writes a prefix of the concatenated `slices` and returns its length.
    fn poll_write_vectored(
        &mut self,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>>;

    /// Completes when the connection has flushed all buffered bytes.
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Shuts down the write direction of the connection.
    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>>;
}

/// The time a client has to read the remaining data and reply to a close frame, in milliseconds.
pub const CLOSE_WAIT_MS: u64 = 5_000;

/// The size limit of one write, in bytes. The last message of a write may exceed it. The limit also bounds
/// how much is copied under the outbox's lock.
pub const WRITE_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of slices in one vectored write of a partially written message.
const PARTIAL_SLICES_MAX: usize = 16;
/// A scratch buffer that a large message has grown beyond this size, in bytes, is freed.
const SCRATCH_BYTES_MAX: usize = 16 * WRITE_BYTES_MAX;
/// The maximum number of writes before yielding to other tasks.
const WRITES_PER_POLL_MAX: usize = 16;
/// The number of consecutive ping intervals without a sign of life after which a client counts as lost, unless
/// a slow link would need longer for the bytes that precede the ping.
const SILENT_INTERVALS_MAX: u16 = 3;
/// The most bytes that a ping is assumed to wait behind. A slow link needs 7 minutes for them.
const TRANSIT_BYTES_MAX: usize = 4 << 20;
/// The same while writes are blocked. They go on, which is a sign of life, before the client has read this much.
const BLOCKED_TRANSIT_BYTES_MAX: usize = 512 << 10;

/// A buffer for assembling frames. It is empty between writes, so writers that run on the same thread can
/// share it.
#[derive(Debug)]
pub struct Scratch {
    out: BytesMut,
    /// The outbox items whose frames are in `out`, in order.
    sent: Vec<SentItem>,
    /// The size limit of one write, in bytes. The last message may exceed it.
    write_bytes_max: usize,
    /// The bytes that writers have put into the buffer, as a measure of their work. The caller may reset it.
    pub copied_bytes: usize,
    /// The total sizes of the compressed messages that writers have sent. The caller may reset them.
    pub compressed: CompressedSizes,
    /// The deflations that a writer has taken on. The caller must run them after each `poll`, outside its locks.
    pub deflations: Vec<Deflation>,
    /// The total sizes of the deltas that writers have sent. The caller may reset them.
    pub delta_sizes: DeltaSizes,
    /// Like `deflations`, for deltas.
    pub delta_tasks: Vec<DeltaTask>,
}

impl Default for Scratch {
    fn default() -> Self {
        Self::with_write_limit(WRITE_BYTES_MAX)
    }
}

impl Scratch {
    /// Creates a buffer that limits each write to `write_bytes_max` instead of [`WRITE_BYTES_MAX`].
    pub fn with_write_limit(write_bytes_max: usize) -> Self {
        Self {
            out: BytesMut::new(),
            sent: Vec::new(),
            write_bytes_max,
            copied_bytes: 0,
            compressed: CompressedSizes::default(),
            deflations: Vec::new(),
            delta_sizes: DeltaSizes::default(),
            delta_tasks: Vec::new(),
        }
    }
}

/// Pulls frames from a session's outbox and writes them to the connection.
#[derive(Debug)]
pub struct SocketWriter {
    outbox: SharedOutbox,
    /// Identifies this socket among the session's earlier and later ones.
    attach_id: AttachId,
    link: Link,
    /// The remainder of a partially written message.
    partial: UnwrittenBytes,
    /// Set when a write or flush is blocked, and cleared when the writer makes progress again.
    is_blocked: bool,
    /// Set if there is nothing more to write but the connection still buffers bytes, as TLS may.
    is_unflushed: bool,
    is_ping_due: bool,
    /// True from a ping until its answer is due.
    is_awaiting_pong: bool,
    /// The number of ping intervals for which the client may still be silent.
    silent_intervals_left: u16,
    /// True until the first `poll` has registered the waker with the link.
    needs_registration: bool,
    /// The deadline of a close that waits for acks, or else `Outbox::withheld_until`.
    timeout: Option<Time>,
}

/// The way to end the connection once writing stops.
#[derive(Debug, PartialEq, Eq)]
pub enum CloseMode {
    /// Close gracefully with this close frame.
    Close(Bytes),
    /// Drop the connection immediately.
    Abort,
}

/// The result of one write attempt.
enum WriteStep {
    /// A write or flush made progress, and there may be more to write.
    Wrote,
    /// The connection accepts no more bytes for now.
    Blocked,
    /// There is nothing more to write, and the task is woken when there is.
    Idle,
    /// Writing has stopped, and the connection must be ended in this way.
    Ended(CloseMode),
}

impl SocketWriter {
    /// Creates the writer for a newly attached socket.
    pub fn new(attachment: Attachment, link: Link) -> Self {
        Self {
            outbox: attachment.outbox,
            attach_id: attachment.session.attach_id,
            link,
            partial: UnwrittenBytes::default(),
            is_blocked: false,
            is_unflushed: false,
            is_ping_due: false,
            is_awaiting_pong: false,
            silent_intervals_left: SILENT_INTERVALS_MAX,
            needs_registration: true,
            timeout: None,
        }
    }

    /// Returns the state shared with the reader.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Returns true if a write or flush was blocked, and the writer has not made progress since.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns the time at which [`SocketWriter::poll`] must be called even if the task is not woken.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.timeout
    }

    /// Handles the end of a ping interval of `interval_ms`: schedules a ping, and returns `CloseMode::Abort` if the
    /// client has shown no sign of life for too many intervals in a row.
    ///
    /// While backpressure pauses reading, the client can't be heard, so it counts as alive. The exception is
    /// when writes are blocked too, which shows that the client is not reading.
    pub fn tick(&mut self, interval_ms: u64) -> Option<CloseMode> {
        let is_silence_expected = self.link.is_reading_paused() && !self.is_blocked;
        let is_alive = self.link.take_activity() || is_silence_expected;
        self.is_ping_due = true;
        self.is_awaiting_pong = true;
        let allowed = self.silent_intervals_allowed(interval_ms);
        if is_alive {
            self.silent_intervals_left = allowed;
            return None;
        }
        // What was written after the first unanswered ping does not delay its pong, so the wait can only shrink.
        self.silent_intervals_left = self.silent_intervals_left.min(allowed).saturating_sub(1);
        (self.silent_intervals_left == 0).then_some(CloseMode::Abort)
    }

    /// Returns the number of intervals after which a client must have shown a sign of life, if it is pinged now.
    fn silent_intervals_allowed(&self, interval_ms: u64) -> u16 {
        let bytes_max = if self.is_blocked {
            BLOCKED_TRANSIT_BYTES_MAX
        } else {
            TRANSIT_BYTES_MAX
        };
        let bytes = self.link.transit().unconfirmed_bytes().min(bytes_max);
        let intervals = slow_transfer_ms(bytes).div_ceil(interval_ms.max(1));
        let intervals = u16::try_from(intervals).unwrap_or(u16::MAX);
        intervals.max(SILENT_INTERVALS_MAX)
    }

    /// Returns true between a `tick` and `on_pong_due`.
    pub fn is_awaiting_pong(&self) -> bool {
        self.is_awaiting_pong
    }

    /// Handles the time at which the answer to the ping of the last `tick` is due.
    pub fn on_pong_due(&mut self) {
        self.is_awaiting_pong = false;
        self.link.set_pong_due();
    }

    /// Writes as much as the connection accepts, yielding after a limited number of writes. Completes when
    /// the socket must be closed. The caller then calls [`SocketWriter::end`]. Every call must have the same
    /// waker.
    pub fn poll(
        &mut self,
        now: impl CurrentTime,
        io: &mut impl Connection,
        scratch: &mut Scratch,
        context: &mut Context<'_>,
    ) -> Poll<CloseMode> {
        for _ in 0..WRITES_PER_POLL_MAX {
            let should_poll_link =
                std::mem::take(&mut self.needs_registration) || self.link.has_mail();
            if should_poll_link && self.link.poll_reader(context).is_ready() {
                return Poll::Ready(self.detached_close_mode());
            }
            match self.poll_write(now, io, scratch, context) {
                WriteStep::Wrote => {}
                WriteStep::Idle => return Poll::Pending,
                WriteStep::Ended(close_mode) => return Poll::Ready(close_mode),
                WriteStep::Blocked => {
                    let mut outbox = self.outbox.lock();
                    self.timeout = outbox.check_close_deadline(now).or(self.timeout);
                    if !outbox.should_abort_write(self.attach_id, context.waker()) {
                        return Poll::Pending;
                    }
                    drop(outbox);
                    return Poll::Ready(self.requested_close_mode(now, context));
                }
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Returns the close mode for a socket that is no longer attached, or whose reader has ended: echo the
    /// client's close frame if it sent one, and otherwise abort.
    fn detached_close_mode(&self) -> CloseMode {
        match self.link.peer_close() {
            Some(PeerClose(code)) => CloseMode::Close(frames::close_echo(code)),
            None => CloseMode::Abort,
        }
    }

    /// Returns the close mode for a blocked write that is given up, because the session wants the socket
    /// closed immediately or the socket is no longer attached.
    fn requested_close_mode(&self, now: impl CurrentTime, context: &Context<'_>) -> CloseMode {
        // In both cases, `transmit` only reports how to close, and produces no frames.
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        match self.outbox.lock().transmit(
            self.attach_id,
            now,
            0,
            &mut out,
            &mut sent,
            context.waker(),
        ) {
            TransmitStatus::Close(close) => CloseMode::Close(frames::close(&close)),
            TransmitStatus::Abort
            | TransmitStatus::Idle
            | TransmitStatus::NeedsDeflation
            | TransmitStatus::NeedsDelta
            | TransmitStatus::Frames
            | TransmitStatus::LastFrames => self.detached_close_mode(),
        }
    }

    /// Takes one step: finishes a pending flush, or else writes the remainder of a partially written message,
    /// or else writes new frames.
    fn poll_write(
        &mut self,
        now: impl CurrentTime,
        io: &mut impl Connection,
        scratch: &mut Scratch,
        context: &mut Context<'_>,
    ) -> WriteStep {
        if self.is_unflushed {
            return match self.flush_before_idle(io, context) {
                WriteStep::Idle => self.on_written(),
                step => step,
            };
        }
        if !self.partial.has_remaining() {
            let step = self.poll_new_frames(now, io, scratch, context);
            scratch.copied_bytes += scratch.out.len();
            scratch.out.clear();
            scratch.sent.clear();
            if scratch.out.capacity() > SCRATCH_BYTES_MAX {
                scratch.out = BytesMut::new();
            }
            return step;
        }
        match self.poll_write_partial(io, context) {
            Poll::Pending => self.on_blocked(),
            Poll::Ready(Ok(())) => self.on_written(),
            Poll::Ready(Err(_)) => WriteStep::Ended(CloseMode::Abort),
        }
    }

    /// Performs one write of the partially written message.
    fn poll_write_partial(
        &mut self,
        io: &mut impl Connection,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut slices = [IoSlice::new(&[]); PARTIAL_SLICES_MAX];
        let count = self.partial.chunks_vectored(&mut slices);
        match ready!(io.poll_write_vectored(context, &slices[..count]))? {
            0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => {
                self.partial.advance(written);
                Poll::Ready(Ok(()))
            }
        }
    }

    /// Writes any due ping and pongs, followed by frames from the outbox. The rest of a partially written
    /// message is saved in `partial`, and messages of which no byte was written are returned to the outbox.
    /// Flushes once the outbox has nothing more to send.
    fn poll_new_frames(
        &mut self,
        now: impl CurrentTime,
        io: &mut impl Connection,
        scratch: &mut Scratch,
        context: &mut Context<'_>,
    ) -> WriteStep {
        let Scratch {
            out,
            sent,
            write_bytes_max,
            compressed,
            deflations,
            delta_sizes,
            delta_tasks,
            ..
        } = scratch;
        if std::mem::take(&mut self.is_ping_due) {
            self.link.transit().write_ping(out);
        }
        self.link.write_pongs(out);
        let control_bytes = out.len();
        let mut outbox = self.outbox.lock();
        let close_deadline = outbox.check_close_deadline(now);
        let status = outbox.transmit(
            self.attach_id,
            now,
            *write_bytes_max,
            out,
            sent,
            context.waker(),
        );
        self.timeout = close_deadline.or_else(|| outbox.withheld_until());
        if status == TransmitStatus::NeedsDeflation {
            outbox.claim_deflations(context.waker(), deflations);
        } else if status == TransmitStatus::NeedsDelta {
            outbox.claim_deltas(context.waker(), delta_tasks);
        }
        let has_compression = outbox.has_compression();
        let has_values = outbox.has_taken_values();
        drop(outbox);
        match status {
            TransmitStatus::Frames | TransmitStatus::LastFrames => {}
            TransmitStatus::Idle | TransmitStatus::NeedsDeflation | TransmitStatus::NeedsDelta => {
                return self.flush_before_idle(io, context);
            }
            TransmitStatus::Close(close) => {
                return WriteStep::Ended(CloseMode::Close(frames::close(&close)));
            }
            TransmitStatus::Abort => return WriteStep::Ended(self.detached_close_mode()),
        }
        let (written, step) = match io.poll_write(context, out) {
            Poll::Pending => (0, self.on_blocked()),
            Poll::Ready(Ok(written @ 1..)) => (written, self.on_written()),
            Poll::Ready(_) => return WriteStep::Ended(CloseMode::Abort),
        };
        if written == out.len() && status == TransmitStatus::LastFrames {
            self.count_output(written);
            if has_compression {
                add_compressed_sizes(sent, compressed);
            }
            if has_values {
                self.requeue(&[], delta_sizes);
            }
            if self.is_ping_due {
                return step;
            }
            return self.flush_before_idle(io, context);
        }
        let (partial, unwritten) = split_unwritten(written, control_bytes, sent);
        self.count_output(partial.end);
        let started = &sent[..sent.len() - unwritten.len()];
        if has_compression {
            add_compressed_sizes(started, compressed);
        }
        if !partial.is_empty() {
            self.save_partial(&out[partial], started.last());
        }
        if has_values || !unwritten.is_empty() {
            self.requeue(unwritten, delta_sizes);
        }
        step
    }

    /// Returns the unwritten items to the outbox, and adds the sizes of the written deltas to `total`.
    fn requeue(&self, unwritten: &[SentItem], total: &mut DeltaSizes) {
        *total += self.outbox.lock().requeue(self.attach_id, unwritten);
    }

    /// Counts bytes that have been written, or that are saved in `partial`.
    fn count_output(&mut self, bytes: usize) {
        self.is_ping_due = self.link.transit().on_written(bytes);
    }

    /// Flushes the connection before the task goes idle.
    fn flush_before_idle(
        &mut self,
        io: &mut impl Connection,
        context: &mut Context<'_>,
    ) -> WriteStep {
        let flushed = io.poll_flush(context);
        self.is_unflushed = flushed.is_pending();
        match flushed {
            Poll::Ready(Ok(())) => WriteStep::Idle,
            Poll::Pending => self.on_blocked(),
            Poll::Ready(Err(_)) => WriteStep::Ended(CloseMode::Abort),
        }
    }

    /// Saves the remainder of a partial write in `partial`. `item` is the outbox item that was cut off, or
    /// `None` if the remainder consists of pings and pongs. A message body is shared rather than copied,
    /// because thousands of slow clients may be waiting on the same one.
    fn save_partial(&mut self, remainder: &[u8], item: Option<&SentItem>) {
        let shared = item.and_then(|item| {
            self.outbox
                .lock()
                .rest_of_message(self.attach_id, item, remainder.len())
        });
        self.partial = shared.unwrap_or_else(|| Bytes::copy_from_slice(remainder).into());
    }

    fn on_blocked(&mut self) -> WriteStep {
        self.is_blocked = true;
        WriteStep::Blocked
    }

    fn on_written(&mut self) -> WriteStep {
        if std::mem::take(&mut self.is_blocked) {
            // The send buffer was full and now has space, so the client is reading.
            self.link.record_activity();
        }
        WriteStep::Wrote
    }

    /// Returns true if the client takes no bytes, and can't resume its session.
    pub fn is_abandoned(&self) -> bool {
        self.is_blocked() && self.outbox.lock().is_final()
    }

    /// Stops writing. If it is the gateway that ends the socket, records the cause in the link, for the
    /// reader to report. A broken connection needs no such record, because the reader detects it too. Returns
    /// the closing handshake to run, or `None` for `CloseMode::Abort`.
    pub fn end(self, close_mode: CloseMode) -> Option<CloseHandshake> {
        let cause = match &close_mode {
            CloseMode::Close(frame) => Some(GatewayCloseCause::Closed(frame.clone())),
            CloseMode::Abort if self.silent_intervals_left == 0 => Some(GatewayCloseCause::Silent),
            CloseMode::Abort if !self.outbox.lock().is_current(self.attach_id) => {
                Some(GatewayCloseCause::Detached)
            }
            CloseMode::Abort => None,
        };
        if let Some(cause) = cause {
            self.link.set_gateway_close_cause(cause);
        }
        match close_mode {
            CloseMode::Close(close) => Some(CloseHandshake {
                writer: self,
                is_orderly: is_orderly(&close),
                close,
                is_shut_down: false,
            }),
            CloseMode::Abort => None,
        }
    }
}

/// The closing handshake. It finishes any partial write, sends the close frame and shuts down the
/// connection's write direction. It then waits for the client to close its side. All of this may take up to
/// [`CLOSE_WAIT_MS`].
#[derive(Debug)]
pub struct CloseHandshake {
    writer: SocketWriter,
    /// The part of the close frame that has not been written yet.
    close: Bytes,
    /// True once the close frame has been written and the connection's write direction is shut down.
    is_shut_down: bool,
    /// True if the application has closed the session, or the gateway drains.
    is_orderly: bool,
}

fn is_orderly(close_frame: &[u8]) -> bool {
    let codes = [CloseCode::Normal, CloseCode::GoingAway].map(|code| (code as u16).to_be_bytes());
    codes.iter().any(|code| close_frame.get(2..4) == Some(code))
}

impl CloseHandshake {
    /// Like [`SocketWriter::is_abandoned`]. A slow client must still get a close frame that has been written, and all that
    /// precedes an orderly one.
    pub fn is_abandoned(&self) -> bool {
        !self.is_shut_down && !self.is_orderly && self.writer.outbox.lock().is_final()
    }

    /// Completes when the reader has ended, normally because the client closed its side, or when a write
    /// fails. The caller enforces the time limit.
    pub fn poll(&mut self, io: &mut impl Connection, context: &mut Context<'_>) -> Poll<()> {
        let Self {
            writer,
            close,
            is_shut_down,
            ..
        } = self;
        if !*is_shut_down {
            if ready!(Self::poll_send_close(writer, close, io, context)).is_err() {
                return Poll::Ready(());
            }
            *is_shut_down = true;
        }
        writer.link.poll_reader(context)
    }

    fn poll_send_close(
        writer: &mut SocketWriter,
        close: &mut Bytes,
        io: &mut impl Connection,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while writer.partial.has_remaining() {
            ready!(writer.poll_write_partial(io, context))?;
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

fn add_compressed_sizes(items: &[SentItem], total: &mut CompressedSizes) {
    for SentItem { compressed, .. } in items {
        total.plain_bytes = total.plain_bytes.saturating_add(compressed.plain_bytes);
        total.deflated_bytes = total
            .deflated_bytes
            .saturating_add(compressed.deflated_bytes);
    }
}

/// Finds what is left to send after the first `written` bytes of a buffer were written. The buffer holds
/// `control_bytes` of pings and pongs, followed by the frames of the items in `sent`.
///
/// Returns a range of the buffer that must be written next, and the items of which no byte was written. The
/// range depends on where the write ended:
///
/// * Within an item: it is the rest of that item.
/// * Within the pings and pongs: it is the rest of them, because the outbox cannot produce them again.
/// * Anywhere else: it is empty.
fn split_unwritten(
    written: usize,
    control_bytes: usize,
    sent: &[SentItem],
) -> (Range<usize>, &[SentItem]) {
    if written < control_bytes {
        return (written..control_bytes, sent);
    }
    let first = sent.partition_point(|item| item.end <= written);
    let (complete, unfinished) = sent.split_at(first);
    let start = complete.last().map_or(control_bytes, |item| item.end);
    match unfinished.split_first() {
        Some((partial, unwritten)) if start < written => (written..partial.end, unwritten),
        _ => (written..written, unfinished),
    }
}

#[cfg(test)]
mod tests;
