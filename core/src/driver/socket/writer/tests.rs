use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

use super::*;
use crate::hub::{SessionHandle, SessionKey};
use crate::log::MessageRef;
use crate::session::{
    CloseRequest, MemoryBudget, Outbox, OutboxLimits, RequestLimits, SharedMessage,
};
use crate::wire::{
    Close, Downstream, Message, Metadata, Payload, PayloadKind, Sender, Subprotocol,
};

const PING_INTERVAL_MS: u64 = 20_000;

/// A fake connection that accepts at most `bytes_per_write` bytes per write, and sometimes none.
#[derive(Default)]
struct Pipe {
    written: Vec<u8>,
    bytes_per_write: usize,
    /// The number of bytes that can be written before writes block.
    capacity: usize,
    is_shut_down: bool,
    /// The size of each accepted write.
    write_sizes: Vec<usize>,
    /// The size of the internal buffer, which imitates that of a TLS stream. Zero means unbuffered.
    buffered_max: usize,
    buffered: Vec<u8>,
}

impl Pipe {
    /// Moves buffered bytes to `written`, up to the remaining capacity.
    fn flush_buffered(&mut self) {
        let flushed = self.buffered.len().min(self.capacity);
        self.capacity -= flushed;
        self.written.extend(self.buffered.drain(..flushed));
    }
}

impl Connection for Pipe {
    fn poll_write(&mut self, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.buffered_max > 0 {
            self.flush_buffered();
            let accepted = bytes.len().min(self.buffered_max - self.buffered.len());
            if accepted == 0 {
                return Poll::Pending;
            }
            self.buffered.extend_from_slice(&bytes[..accepted]);
            self.flush_buffered();
            return Poll::Ready(Ok(accepted));
        }
        let accepted = bytes.len().min(self.bytes_per_write).min(self.capacity);
        if accepted == 0 {
            return Poll::Pending;
        }
        self.capacity -= accepted;
        self.write_sizes.push(bytes.len());
        self.written.extend_from_slice(&bytes[..accepted]);
        Poll::Ready(Ok(accepted))
    }

    fn poll_write_vectored(
        &mut self,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let first = slices.iter().find(|slice| !slice.is_empty());
        first.map_or(Poll::Ready(Ok(0)), |slice| self.poll_write(context, slice))
    }

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.flush_buffered();
        if self.buffered.is_empty() {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(context))?;
        self.is_shut_down = true;
        Poll::Ready(Ok(()))
    }
}

/// A writer with its connection and its session's outbox.
struct Fixture {
    writer: SocketWriter,
    pipe: Pipe,
    scratch: Scratch,
    outbox: SharedOutbox,
    link: Link,
    budget: Arc<MemoryBudget>,
    now: Time,
}

impl Fixture {
    fn new(bytes_per_write: usize) -> Self {
        let limits = OutboxLimits {
            messages_max: 100,
            bytes_max: 8 << 20,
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
        Self {
            writer: SocketWriter::new(attachment, link.clone()),
            pipe: Pipe {
                bytes_per_write,
                capacity: usize::MAX,
                ..Pipe::default()
            },
            scratch: Scratch::default(),
            outbox,
            link,
            budget: Arc::new(MemoryBudget::new(usize::MAX)),
            now: Time(0),
        }
    }

    fn deliver(&self, text: &str) {
        let message = Message {
            sender: Sender::Server,
            payload: Payload {
                kind: PayloadKind::Text,
                bytes: Bytes::copy_from_slice(text.as_bytes()),
            },
            metadata: Metadata::default(),
            revision: None,
            part: 0,
            is_separate: false,
            detail: None,
        };
        self.outbox.lock().deliver(&SharedMessage::new(
            MessageRef::default(),
            message,
            None,
            &self.budget,
        ));
    }

    fn reply(&self, ack_id: u64) {
        self.outbox.lock().reply(Downstream::Ack {
            ack_id,
            error: None,
            position: None,
        });
    }

    fn close(&self, closing: CloseRequest) {
        self.outbox.lock().close(closing);
    }

    /// Polls the writer once.
    fn run_once(&mut self) -> Option<CloseMode> {
        match self.poll(Waker::noop()) {
            Poll::Ready(close_mode) => Some(close_mode),
            Poll::Pending => None,
        }
    }

    fn poll(&mut self, waker: &Waker) -> Poll<CloseMode> {
        let mut context = Context::from_waker(waker);
        self.writer
            .poll(self.now, &mut self.pipe, &mut self.scratch, &mut context)
    }

    /// Simulates the end of a ping interval.
    fn tick(&mut self) -> Option<CloseMode> {
        self.writer.tick(PING_INTERVAL_MS).or_else(|| self.run())
    }

    /// Returns the number of further ping intervals after which the client is disconnected. Calls `each` before
    /// each of them.
    fn intervals_until_abort(&mut self, each: impl Fn(&mut Self)) -> usize {
        for intervals in 1..100 {
            each(self);
            if self.tick().is_some() {
                return intervals;
            }
        }
        panic!("the client is never disconnected");
    }

    /// Writes `bytes` as messages of 50 kB, which the client has not acknowledged.
    fn stream(&mut self, bytes: usize) {
        for _ in 0..bytes / 50_000 {
            self.deliver(&"x".repeat(50_000));
            assert_eq!(self.run(), None);
        }
    }

    /// Finishes the reader, closes the socket with `close_mode`, and returns the bytes written.
    fn run_close_handshake(self, close_mode: CloseMode) -> Vec<u8> {
        drop(self.link.reader_guard());
        let Self {
            writer, mut pipe, ..
        } = self;
        let mut handshake = writer.end(close_mode).unwrap();
        assert!(
            handshake
                .poll(&mut pipe, &mut Context::from_waker(Waker::noop()))
                .is_ready()
        );
        assert!(pipe.is_shut_down);
        pipe.written
    }

    /// Polls the writer until it finishes or has to wait.
    fn run(&mut self) -> Option<CloseMode> {
        for _ in 0..10_000 {
            if let Some(close_mode) = self.run_once() {
                return Some(close_mode);
            }
            let is_written = !self.writer.partial.has_remaining()
                && !self.writer.is_ping_due
                && self.pipe.buffered.is_empty();
            if is_written && self.is_drained() || self.writer.is_blocked {
                return None;
            }
        }
        panic!("the writer never becomes idle");
    }

    /// Returns `true` if the outbox has nothing left to transmit. Anything pulled is put back.
    fn is_drained(&self) -> bool {
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        let mut outbox = self.outbox.lock();
        let attach_id = self.writer.attach_id;
        outbox.transmit(attach_id, Time(0), 1, &mut out, &mut sent, Waker::noop());
        outbox.requeue(attach_id, &sent);
        sent.is_empty()
    }

    fn take_written(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.pipe.written)
    }
}

/// Returns the bytes written to a connection that never blocks.
fn unblocked_output(fill: impl Fn(&Fixture)) -> Vec<u8> {
    let mut fixture = Fixture::new(usize::MAX);
    fill(&fixture);
    assert_eq!(fixture.run(), None);
    fixture.take_written()
}

fn queue_mixed_frames(fixture: &Fixture) {
    fixture.reply(1);
    fixture.deliver("first");
    fixture.deliver(&"long".repeat(40));
    fixture.reply(2);
    fixture.link.queue_pong(b"ping");
    fixture.deliver("last");
}

/// Splits bytes into server-to-client frames.
fn frames_of(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    while let [_, length, rest @ ..] = bytes {
        let (header, length) = match length {
            126 => (4, usize::from(u16::from_be_bytes([rest[0], rest[1]]))),
            length => (2, usize::from(*length)),
        };
        frames.push(bytes[..header + length].to_vec());
        bytes = &bytes[header + length..];
    }
    assert!(bytes.is_empty());
    frames
}

#[test]
fn every_size_of_partial_write_gives_the_same_bytes() {
    let expected = unblocked_output(queue_mixed_frames);
    assert_eq!(frames_of(&expected).len(), 6);
    for bytes_per_write in 1..=expected.len() {
        let mut fixture = Fixture::new(bytes_per_write);
        queue_mixed_frames(&fixture);
        assert_eq!(fixture.run(), None);
        assert_eq!(
            fixture.take_written(),
            expected,
            "{bytes_per_write} at a time"
        );
    }
}

#[test]
fn a_blocked_write_resumes_at_the_same_byte() {
    let expected = unblocked_output(queue_mixed_frames);
    for capacity in 0..expected.len() {
        let mut fixture = Fixture::new(usize::MAX);
        fixture.pipe.capacity = capacity;
        queue_mixed_frames(&fixture);
        assert_eq!(fixture.run(), None);
        assert!(fixture.writer.is_blocked);
        fixture.pipe.capacity = usize::MAX;
        fixture.writer.is_blocked = false;
        assert_eq!(fixture.run(), None);
        assert_eq!(fixture.take_written(), expected, "stopped after {capacity}");
    }
}

#[test]
fn only_the_partial_frame_is_kept_while_the_connection_is_blocked() {
    let expected = unblocked_output(queue_mixed_frames);
    let ends: Vec<_> = frames_of(&expected)
        .iter()
        .scan(0, |end, frame| {
            *end += frame.len();
            Some(*end)
        })
        .collect();
    for capacity in 1..expected.len() {
        let mut fixture = Fixture::new(usize::MAX);
        fixture.pipe.capacity = capacity;
        queue_mixed_frames(&fixture);
        fixture.run();
        let end = ends.iter().copied().find(|end| *end >= capacity).unwrap();
        assert_eq!(
            fixture.writer.partial.remaining(),
            end - capacity,
            "after {capacity}"
        );
    }
}

/// Covers several buffer sizes, and a blocked connection at every byte position.
#[test]
fn a_buffering_connection_is_fully_flushed() {
    let expected = unblocked_output(queue_mixed_frames);
    for buffered_max in [1, 7, expected.len()] {
        for capacity in 0..expected.len() {
            let mut fixture = Fixture::new(usize::MAX);
            fixture.pipe.buffered_max = buffered_max;
            fixture.pipe.capacity = capacity;
            queue_mixed_frames(&fixture);
            assert_eq!(fixture.run(), None);
            assert!(
                fixture.writer.is_blocked,
                "capacity {capacity}, buffer {buffered_max}"
            );
            fixture.link.take_activity();
            fixture.pipe.capacity = usize::MAX;
            fixture.run_once();
            assert!(
                fixture.link.take_activity(),
                "a read by the client counts as activity"
            );
            assert_eq!(fixture.run(), None);
            assert_eq!(
                fixture.take_written(),
                expected,
                "capacity {capacity}, buffer {buffered_max}"
            );
            assert!(!fixture.writer.is_blocked && !fixture.writer.is_unflushed);
        }
    }
}

#[test]
fn a_close_does_not_wait_for_messages_queued_after_unflushed_bytes() {
    let mut fixture = Fixture::new(usize::MAX);
    fixture.pipe.buffered_max = usize::MAX;
    fixture.pipe.capacity = 3;
    fixture.deliver("one");
    assert_eq!(fixture.run(), None);
    fixture.deliver("two");
    assert_eq!(fixture.run(), None);
    fixture.close(CloseRequest::Now(Close::OUTBOX_FULL));
    let close = frames::close(&Close::OUTBOX_FULL);
    assert_eq!(fixture.run(), Some(CloseMode::Close(close.clone())));
    fixture.pipe.capacity = usize::MAX;
    let first = unblocked_output(|fixture| fixture.deliver("one"));
    assert_eq!(
        fixture.run_close_handshake(CloseMode::Close(close.clone())),
        [&first[..], &close].concat()
    );
}

#[test]
fn messages_delivered_while_blocked_follow_the_partial_frame() {
    let mut fixture = Fixture::new(usize::MAX);
    fixture.pipe.capacity = 3;
    fixture.deliver("one");
    fixture.run();
    fixture.deliver("two");
    fixture.pipe.capacity = usize::MAX;
    fixture.writer.is_blocked = false;
    fixture.run();
    let together = unblocked_output(|fixture| {
        fixture.deliver("one");
        fixture.deliver("two");
    });
    assert_eq!(fixture.take_written(), together);
}

#[test]
fn a_close_follows_the_partial_frame_and_skips_queued_messages() {
    let first = unblocked_output(|fixture| fixture.deliver("one"));
    for capacity in 1..first.len() {
        let mut fixture = Fixture::new(usize::MAX);
        fixture.pipe.capacity = capacity;
        fixture.deliver("one");
        fixture.deliver("two");
        fixture.run();
        fixture.close(CloseRequest::Now(Close::OUTBOX_FULL));
        let close = frames::close(&Close::OUTBOX_FULL);
        assert_eq!(fixture.run(), Some(CloseMode::Close(close.clone())));
        fixture.pipe.capacity = usize::MAX;
        assert_eq!(
            fixture.run_close_handshake(CloseMode::Close(close.clone())),
            [&first[..], &close].concat()
        );
    }
}

#[test]
fn a_blocked_socket_is_aborted_immediately_when_detached() {
    let cut = |outbox: &SharedOutbox| drop(outbox.lock().close(CloseRequest::Abort));
    let take_over = |outbox: &SharedOutbox| {
        outbox.lock().attach();
    };
    for detach in [cut as fn(&SharedOutbox), take_over] {
        let mut fixture = Fixture::new(usize::MAX);
        fixture.pipe.capacity = 3;
        fixture.deliver("one");
        assert_eq!(fixture.run(), None);
        detach(&fixture.outbox);
        assert_eq!(fixture.run(), Some(CloseMode::Abort));
        assert_eq!(fixture.take_written().len(), 3);
    }
}

#[test]
fn closing_after_flush_writes_queued_frames_first() {
    let mut fixture = Fixture::new(usize::MAX);
    fixture.deliver("one");
    fixture.reply(1);
    fixture.close(CloseRequest::AfterFlush(Close::GOING_AWAY));
    let mut close_modes = VecDeque::new();
    while close_modes.is_empty() {
        close_modes.extend(fixture.run());
    }
    assert_eq!(
        close_modes[0],
        CloseMode::Close(frames::close(&Close::GOING_AWAY))
    );
    let expected = unblocked_output(|fixture| {
        fixture.deliver("one");
        fixture.reply(1);
    });
    assert_eq!(fixture.take_written(), expected);
}

#[test]
fn the_clients_close_is_answered_once_the_reader_is_done() {
    for code in [None, Some(1000), Some(4000)] {
        let mut fixture = Fixture::new(usize::MAX);
        let guard = fixture.link.reader_guard();
        fixture.link.set_peer_close(PeerClose(code));
        assert_eq!(fixture.run(), None);
        drop(guard);
        assert_eq!(
            fixture.run(),
            Some(CloseMode::Close(frames::close_echo(code)))
        );
    }
}

/// The session detaches from the socket before the reader has finished.
#[test]
fn the_clients_close_is_answered_even_if_the_session_detaches_first() {
    let mut fixture = Fixture::new(usize::MAX);
    let _guard = fixture.link.reader_guard();
    fixture.link.set_peer_close(PeerClose(Some(1000)));
    let attach_id = fixture.writer.attach_id;
    assert!(fixture.outbox.lock().detach(attach_id));
    assert_eq!(
        fixture.run(),
        Some(CloseMode::Close(frames::close_echo(Some(1000))))
    );
}

#[test]
fn a_finished_reader_ends_the_writer() {
    let mut fixture = Fixture::new(usize::MAX);
    drop(fixture.link.reader_guard());
    assert_eq!(fixture.run(), Some(CloseMode::Abort));
}

#[test]
fn each_ping_is_answered_in_order() {
    let mut fixture = Fixture::new(usize::MAX);
    for content in [&b"1"[..], b"2", b"3"] {
        fixture.link.queue_pong(content);
    }
    fixture.deliver("x");
    fixture.run();
    assert_eq!(
        frames_of(&fixture.take_written())[..3],
        [b"\x8a\x011", b"\x8a\x012", b"\x8a\x013"]
    );
}

#[test]
fn a_silent_client_is_pinged_and_then_disconnected() {
    let mut fixture = Fixture::new(usize::MAX);
    for interval in 0..=SILENT_INTERVALS_MAX {
        fixture.deliver("x");
        let close_mode = fixture.tick();
        if interval < SILENT_INTERVALS_MAX {
            assert_eq!(close_mode, None);
            assert!(fixture.take_written().starts_with(b"\x89\x00"));
        } else {
            assert_eq!(close_mode, Some(CloseMode::Abort));
        }
    }
}

#[test]
fn a_ping_behind_buffered_bytes_gets_the_time_that_a_slow_link_needs() {
    for (bytes, intervals) in [(550_000, 3), (1_050_000, 6), (4_900_000, 21)] {
        let mut fixture = Fixture::new(usize::MAX);
        fixture.stream(bytes);
        assert_eq!(fixture.tick(), None);
        assert_eq!(fixture.intervals_until_abort(|_| {}), intervals, "{bytes}");
    }
}

#[test]
fn bytes_after_the_unanswered_ping_give_no_extra_time() {
    let mut fixture = Fixture::new(usize::MAX);
    assert_eq!(fixture.tick(), None);
    let intervals = fixture.intervals_until_abort(|fixture| fixture.stream(1_000_000));
    assert_eq!(intervals, 3);
}

#[test]
fn a_client_whose_writes_stay_blocked_gets_no_extra_time() {
    let mut fixture = Fixture::new(usize::MAX);
    fixture.stream(2_000_000);
    assert_eq!(fixture.tick(), None);
    fixture.pipe.capacity = 0;
    fixture.stream(50_000);
    assert_eq!(fixture.intervals_until_abort(|_| {}), 3);
}

#[test]
fn a_large_message_is_followed_by_a_ping_whose_pong_ends_the_extra_time() {
    for (bytes_per_write, is_answered, intervals) in [
        (usize::MAX, true, 3),
        (usize::MAX, false, 6),
        (100_000, true, 3),
        (100_000, false, 6),
    ] {
        let mut fixture = Fixture::new(bytes_per_write);
        fixture.deliver(&"x".repeat(1 << 20));
        assert_eq!(fixture.run(), None);
        let written = fixture.take_written();
        let (header, payload) = written[written.len() - 6..].split_at(2);
        assert_eq!(header, b"\x89\x04");
        if is_answered {
            fixture.link.transit().on_pong(payload);
        }
        assert_eq!(fixture.tick(), None);
        assert_eq!(fixture.intervals_until_abort(|_| {}), intervals);
    }
}

#[test]
fn small_messages_that_have_arrived_give_no_extra_time() {
    let mut fixture = Fixture::new(usize::MAX);
    let mut pings = 0;
    for _ in 0..40 {
        fixture.stream(50_000);
        for frame in frames_of(&fixture.take_written()) {
            if let [0x89, _, payload @ ..] = &frame[..] {
                fixture.link.transit().on_pong(payload);
                pings += 1;
            }
        }
    }
    assert_eq!(fixture.tick(), None);
    assert_eq!(fixture.intervals_until_abort(|_| {}), 3);
    assert_eq!(pings, 7);
}

#[test]
fn received_bytes_or_paused_reading_prevent_the_silence_timeout() {
    let mut fixture = Fixture::new(usize::MAX);
    for interval in 0..20 {
        if interval < 10 {
            fixture.link.record_activity();
        } else {
            fixture.link.set_reading_paused(true);
        }
        assert_eq!(fixture.tick(), None, "{interval}");
    }
}

#[test]
fn with_reading_paused_a_stalled_client_is_disconnected_but_a_slow_one_is_not() {
    let mut fixture = Fixture::new(1);
    fixture.link.set_reading_paused(true);
    fixture.pipe.capacity = 0;
    fixture.deliver(&"x".repeat(100));
    for _ in 0..10 {
        fixture.pipe.capacity = 1;
        assert_eq!(fixture.tick(), None);
    }
    let mut close_mode = None;
    for _ in 0..=SILENT_INTERVALS_MAX {
        close_mode = fixture.tick();
    }
    assert_eq!(close_mode, Some(CloseMode::Abort));
}

#[test]
fn a_blocked_close_handshake_resumes_and_waits_for_the_client_to_close() {
    let mut fixture = Fixture::new(1);
    let guard = fixture.link.reader_guard();
    fixture.close(CloseRequest::Now(Close::NORMAL));
    let close_mode = fixture.run().unwrap();
    let Fixture {
        writer,
        mut pipe,
        link,
        ..
    } = fixture;
    let mut handshake = writer.end(close_mode).unwrap();
    assert!(matches!(
        link.gateway_close_cause(),
        Some(GatewayCloseCause::Closed(_))
    ));
    let mut context = Context::from_waker(Waker::noop());
    for capacity in [3, 1] {
        assert!(!pipe.is_shut_down);
        pipe.capacity = capacity;
        assert!(handshake.poll(&mut pipe, &mut context).is_pending());
    }
    assert!(pipe.is_shut_down);
    assert_eq!(pipe.written, frames::close(&Close::NORMAL));
    drop(guard);
    assert!(handshake.poll(&mut pipe, &mut context).is_ready());
}

#[test]
fn a_write_exceeds_the_size_limit_by_at_most_one_message() {
    const MESSAGE_BYTES: usize = 30_000;
    let mut fixture = Fixture::new(usize::MAX);
    (0..40).for_each(|_| fixture.deliver(&"x".repeat(MESSAGE_BYTES)));
    assert_eq!(fixture.run(), None);
    let write_sizes = &fixture.pipe.write_sizes;
    let (_, full) = write_sizes.split_last().unwrap();
    assert!(full.len() >= 3, "{write_sizes:?}");
    for bytes in full {
        assert!(
            (WRITE_BYTES_MAX..WRITE_BYTES_MAX + MESSAGE_BYTES + 100).contains(bytes),
            "{write_sizes:?}"
        );
    }
}

#[test]
fn a_scratch_buffer_is_kept_unless_one_huge_message_has_grown_it() {
    for (bytes, is_kept) in [
        (SCRATCH_BYTES_MAX / 2, true),
        (SCRATCH_BYTES_MAX + 1, false),
    ] {
        let mut fixture = Fixture::new(usize::MAX);
        fixture.deliver(&"x".repeat(bytes));
        assert_eq!(fixture.run(), None);
        let capacity = fixture.scratch.out.capacity();
        assert_eq!(capacity >= bytes, is_kept, "{bytes} bytes: {capacity}");
        assert!(capacity <= SCRATCH_BYTES_MAX);
    }
}

#[test]
fn the_writer_yields_after_the_maximum_writes_per_poll() {
    for (writes, is_interrupted) in [
        (WRITES_PER_POLL_MAX - 1, false),
        (WRITES_PER_POLL_MAX + 1, true),
    ] {
        let frame_bytes = unblocked_output(|fixture| fixture.deliver(&"x".repeat(1000))).len();
        let mut fixture = Fixture::new(frame_bytes.div_ceil(writes));
        fixture.deliver(&"x".repeat(1000));
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&wakes));
        assert!(fixture.poll(&waker).is_pending());
        assert_eq!(
            fixture.pipe.write_sizes.len(),
            writes.min(WRITES_PER_POLL_MAX)
        );
        assert_eq!(
            wakes.0.load(Ordering::Relaxed) > 0,
            is_interrupted,
            "the writer wakes itself to continue"
        );
    }
}

#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl std::task::Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_close_for_the_token_waits_one_second_for_acks_even_if_the_client_does_not_read() {
    for capacity in [usize::MAX, 3] {
        let mut fixture = Fixture::new(usize::MAX);
        fixture.pipe.capacity = capacity;
        fixture.deliver("waiting");
        fixture.reply(1);
        let start = fixture.now;
        fixture
            .outbox
            .lock()
            .refuse_token(Close::TOKEN_REVOKED, start);
        assert_eq!(fixture.run_once(), None);
        assert_eq!(fixture.writer.poll_timeout(), Some(start.plus_ms(1000)));
        fixture.now = start.plus_ms(999);
        assert_eq!(fixture.run_once(), None);
        fixture.now = start.plus_ms(1000);
        let close = frames::close(&Close::TOKEN_REVOKED);
        assert_eq!(fixture.run_once(), Some(CloseMode::Close(close.clone())));
        fixture.pipe.capacity = usize::MAX;
        let ack = unblocked_output(|fixture| fixture.reply(1));
        assert_eq!(
            fixture.run_close_handshake(CloseMode::Close(close.clone())),
            [&ack[..], &close].concat()
        );
    }
}
