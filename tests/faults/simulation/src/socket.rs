//! Schedules the reader and writer of an attached socket, and connects them to the simulated network. They
//! use the same driver as the real gateway.

use std::io::{self, IoSlice};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use oncewire_core::driver::socket::{
    CLOSE_WAIT_MS, CloseHandshake, CloseMode, Connection, Link, NotifyOrder, PeerClose, ReadBatch,
    ReadEnd, ReaderGuard, Scratch, SocketReader, SocketWriter, WriterGuard, submit,
};
use oncewire_core::hub::{Attachment, Input, SocketEnd};
use oncewire_core::log::Time;
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{Close, CloseCode, ConnectionId, FrameKind, Opcode, Subprotocol};

use crate::Failure;
use crate::coverage::Path;
use crate::edge::GatewayEnd;
use crate::network::{Conn, Upgrade};
use crate::pipe::{Pipe, close_code, message_bytes, take_frame};
use crate::random::Random;
use crate::world::{Event, Task, World};

/// Reader and writer of a socket.
pub struct AttachedSocket {
    pub(crate) attachment: Attachment,
    pub(crate) connection_id: ConnectionId,
    subprotocol: Subprotocol,
    link: Link,
    reader: SocketReader,
    reader_waker: Waker,
    reader_state: ReaderState,
    is_read_scheduled: bool,
    /// The bytes of an incomplete frame.
    partial: BytesMut,
    writer_waker: Waker,
    writer_state: WriterState,
    is_write_scheduled: bool,
    /// The writer's timeout for which an event is scheduled.
    write_timeout: Option<Time>,
    /// The unwritten remainder of a partially written message.
    unwritten: BytesMut,
    /// True once the gateway's operating system has detected that the connection is dead.
    is_broken: bool,
    /// True from `begin_silence` until the next bytes are read.
    is_silent: bool,
}

/// The state of a socket's reader.
enum ReaderState {
    /// The reader is processing frames.
    Active(ReaderGuard),
    /// The reader discards its input. Afterwards it reports `pending_end` to the hub, if set.
    Discarding {
        _guard: ReaderGuard,
        pending_end: Option<SocketEnd>,
    },
    Done,
}

/// The state of a socket's writer.
enum WriterState {
    Active(Box<SocketWriter>, WriterGuard),
    Goodbye {
        goodbye: Box<CloseHandshake>,
        _guard: WriterGuard,
    },
    Done,
}

impl AttachedSocket {
    /// A socket that has just been attached.
    pub fn new(
        attachment: Attachment,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
        publishes_to: Option<RawTarget>,
        [reader_waker, writer_waker]: [Waker; 2],
    ) -> Self {
        let link = Link::new();
        let writer = SocketWriter::new(attachment.clone(), link.clone());
        Self {
            attachment,
            connection_id,
            subprotocol,
            reader: SocketReader {
                encoding: subprotocol.encoding(),
                raw_target: publishes_to,
                awaits_publish: false,
            },
            reader_waker,
            reader_state: ReaderState::Active(link.reader_guard()),
            is_read_scheduled: false,
            partial: BytesMut::new(),
            writer_waker,
            writer_state: WriterState::Active(Box::new(writer), link.writer_guard()),
            is_write_scheduled: false,
            write_timeout: None,
            unwritten: BytesMut::new(),
            is_broken: false,
            is_silent: false,
            link,
        }
    }

    /// Returns the socket's subprotocol.
    pub fn subprotocol(&self) -> Subprotocol {
        self.subprotocol
    }

    /// Notes that the client is silent or has been heard. Returns the input that tells the hub, if that is a change.
    fn set_silent(&mut self, is_silent: bool) -> Option<Input> {
        if std::mem::replace(&mut self.is_silent, is_silent) == is_silent {
            return None;
        }
        let Attachment { session, outbox } = &self.attachment;
        outbox.lock().set_silent(session.attach_id, is_silent);
        Some(Input::SilenceChanged(session.key))
    }

    /// Returns true if there is nothing to write, and every request has been resolved.
    pub fn is_idle(&self) -> bool {
        let is_waiting =
            |writer: &SocketWriter| writer.is_blocked() || writer.poll_timeout().is_some();
        !self.is_write_scheduled
            && self.attachment.outbox.lock().pending_requests() == 0
            && !matches!(&self.writer_state, WriterState::Active(writer, _) if is_waiting(writer))
    }
}

/// The gateway's end of the direction towards a client.
struct Wire<'a> {
    pipe: &'a mut Pipe,
    random: &'a mut Random,
    /// The probability of a partial write, per thousand.
    partial_write_permille: u64,
    is_broken: bool,
    unwritten: &'a mut BytesMut,
    stats: WireStats,
}

/// Observations about the writes to a wire.
#[derive(Default)]
struct WireStats {
    has_written: bool,
    is_partial: bool,
    /// A write was partial, and left whole messages unwritten.
    is_rewound: bool,
    /// A partially written message was continued with the wrong bytes.
    has_mismatch: bool,
}

impl Wire<'_> {
    /// Writes as many bytes as fit, or randomly fewer.
    fn write_to_pipe(&mut self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_broken {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let all = bytes.len();
        let most = if self.random.permille(self.partial_write_permille) {
            self.random.index(all) + 1
        } else {
            all
        };
        match self.pipe.write(&bytes[..most]) {
            0 => Poll::Pending,
            taken => {
                self.stats.has_written = true;
                self.stats.is_partial |= taken < all;
                Poll::Ready(Ok(taken))
            }
        }
    }

    /// Writes the remainder of a partially written message, and checks that it matches.
    fn write_remainder(&mut self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stats.has_mismatch |= !self.unwritten.starts_with(bytes);
        let taken = self.write_to_pipe(bytes);
        if let Poll::Ready(Ok(taken)) = taken {
            self.unwritten.advance(taken.min(self.unwritten.len()));
        }
        taken
    }
}

/// Returns the length of the writer's own ping at the start of `bytes`, or 0 if there is none. Its payload has 0 or 4
/// bytes, while that of the outbox's pings has 16.
fn keepalive_ping_bytes(bytes: &[u8]) -> usize {
    const FINAL_PING: u8 = 0x80 | Opcode::Ping as u8;
    match bytes {
        [FINAL_PING, 0 | 4, ..] => message_bytes(bytes),
        _ => 0,
    }
}

impl Connection for Wire<'_> {
    fn poll_write(&mut self, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.unwritten.is_empty() {
            return self.write_remainder(bytes);
        }
        let polled = self.write_to_pipe(bytes);
        let taken = match polled {
            Poll::Ready(Ok(taken)) => taken,
            Poll::Pending => 0,
            Poll::Ready(Err(_)) => return polled,
        };
        // The outbox can't produce the writer's own ping again, so it is owed even if none of its bytes was taken.
        let mut end = keepalive_ping_bytes(bytes);
        while end < taken {
            end += message_bytes(&bytes[end..]);
        }
        self.unwritten.extend_from_slice(&bytes[taken..end]);
        self.stats.is_rewound |= taken > 0 && end < bytes.len();
        polled
    }

    fn poll_write_vectored(
        &mut self,
        _: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: Vec<u8> = pieces
            .iter()
            .flat_map(|piece| piece.iter().copied())
            .collect();
        self.write_remainder(&bytes)
    }

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pipe.finish();
        Poll::Ready(Ok(()))
    }
}

impl World {
    pub(crate) fn serve(
        &mut self,
        conn: u64,
        attachment: Attachment,
        (connection_id, subprotocol, publishes_to): (ConnectionId, Subprotocol, Option<RawTarget>),
    ) {
        let wakers = [Task::Reader, Task::Writer].map(|task| self.waker(conn, task));
        let serving =
            AttachedSocket::new(attachment, connection_id, subprotocol, publishes_to, wakers);
        if let Some(state) = self.conns.get_mut(&conn) {
            state.gateway = GatewayEnd::Serving(Box::new(serving));
            self.schedule_read(conn);
            self.schedule_write(conn);
        }
    }

    fn attached_socket_mut(&mut self, conn: u64) -> Option<&mut AttachedSocket> {
        match &mut self.conns.get_mut(&conn)?.gateway {
            GatewayEnd::Serving(serving) => Some(serving),
            _ => None,
        }
    }

    pub(crate) fn schedule_read(&mut self, conn: u64) {
        if let Some(serving) = self.attached_socket_mut(conn)
            && !std::mem::replace(&mut serving.is_read_scheduled, true)
        {
            self.schedule_in((0, 1), Event::Read { conn });
        }
    }

    pub(crate) fn schedule_write(&mut self, conn: u64) {
        if let Some(serving) = self.attached_socket_mut(conn)
            && !std::mem::replace(&mut serving.is_write_scheduled, true)
        {
            self.schedule_in((0, 1), Event::Write { conn });
        }
    }

    pub(crate) fn write_timeout(&mut self, conn: u64) {
        if let Some(serving) = self.attached_socket_mut(conn) {
            serving.write_timeout = None;
            self.schedule_write(conn);
        }
    }

    /// Schedules a blocked writer, since the socket may have capacity again.
    pub(crate) fn schedule_blocked_write(&mut self, conn: u64) {
        let is_blocked =
            self.attached_socket_mut(conn)
                .is_some_and(|serving| match &serving.writer_state {
                    WriterState::Active(writer, _) => writer.is_blocked(),
                    WriterState::Goodbye { .. } => true,
                    WriterState::Done => false,
                });
        if is_blocked {
            self.schedule_write(conn);
        }
    }

    /// Marks a connection as dead, and wakes its reader and writer.
    pub(crate) fn break_socket(&mut self, conn: u64) {
        if let Some(serving) = self.attached_socket_mut(conn) {
            serving.is_broken = true;
            self.schedule_read(conn);
            self.schedule_write(conn);
        }
    }

    /// Lets the gateway find that the answer to a ping is late.
    pub(crate) fn begin_silence(&mut self, conn: u64) {
        let serving = self.attached_socket_mut(conn);
        if let Some(input) = serving.and_then(|serving| serving.set_silent(true)) {
            self.send(self.conns[&conn].at, input, None);
        }
    }

    pub(crate) fn run_reader(&mut self, conn: u64) {
        let most = self.random.pick(&[1, 100, 5_000, usize::MAX]);
        let Some(at) = self.conns.get(&conn).map(|state| state.at) else {
            return;
        };
        let now = self.hub_time(at);
        let Some(Conn {
            gateway: GatewayEnd::Serving(serving),
            up,
            ..
        }) = self.conns.get_mut(&conn)
        else {
            return;
        };
        serving.is_read_scheduled = false;
        let mut context = Context::from_waker(&serving.reader_waker);
        let is_over = serving.link.poll_reader_stop(&mut context).is_ready() || serving.is_broken;
        match &mut serving.reader_state {
            ReaderState::Active(_) if is_over => return self.end_reading(conn, ReadEnd::Lost),
            ReaderState::Active(_) => {}
            ReaderState::Discarding { pending_end, .. } => {
                up.read(usize::MAX);
                if is_over || up.is_at_end() {
                    let pending_end = pending_end.take();
                    serving.reader_state = ReaderState::Done;
                    self.report_end(conn, pending_end);
                }
                return self.refill(conn);
            }
            ReaderState::Done => return,
        }
        let Attachment { session, outbox } = &serving.attachment;
        if !outbox
            .lock()
            .may_read(session.attach_id, &serving.reader_waker)
        {
            self.cover(Path::ReadingStopped);
            return;
        }
        let bytes = up.read(most);
        let mut heard = None;
        if !bytes.is_empty() {
            serving.link.record_activity();
            heard = serving.set_silent(false);
        }
        serving.partial.unsplit(bytes);
        let mut batch = ReadBatch::default();
        while batch.end.is_none()
            && let Some(frame) = take_frame(&mut serving.partial)
        {
            if frame.opcode == Opcode::Close as u8 {
                batch.end = Some(ReadEnd::PeerClosed(PeerClose(close_code(&frame.payload))));
                break;
            }
            if frame.opcode == Opcode::Pong as u8 {
                batch.pong = serving
                    .attachment
                    .receive_pong(&frame.payload, now)
                    .or(batch.pong);
                continue;
            }
            let kind = if frame.opcode == Opcode::Text as u8 {
                FrameKind::Text
            } else {
                FrameKind::Binary
            };
            // An invalid frame is recorded as the end of the batch.
            let _ =
                serving
                    .reader
                    .decode_into(&serving.attachment, kind, &frame.payload, &mut batch);
        }
        let ReadBatch {
            requests,
            first_publish: _,
            pong,
            mut end,
        } = batch;
        if up.is_at_end() {
            end.get_or_insert(ReadEnd::Lost);
        }
        let is_more = up.readable() > 0;
        let pong = pong.map(|ping| Input::Pong(serving.attachment.session, ping));
        if !requests.is_empty() {
            let outbox = serving.attachment.outbox.clone();
            let input = submit(&serving.attachment, requests);
            self.send(at, input, Some(outbox));
        }
        for input in heard.into_iter().chain(pong) {
            self.send(at, input, None);
        }
        self.refill(conn);
        match end {
            Some(end) => self.end_reading(conn, end),
            None if is_more => self.schedule_read(conn),
            None => {}
        }
    }

    fn end_reading(&mut self, conn: u64, end: ReadEnd) {
        let Some(serving) = self.attached_socket_mut(conn) else {
            return;
        };
        let ReaderState::Active(guard) =
            std::mem::replace(&mut serving.reader_state, ReaderState::Done)
        else {
            return;
        };
        let (pending_end, telling) = end.start_close(&serving.attachment, &serving.link);
        match telling {
            NotifyOrder::Immediately => {
                self.report_end(conn, Some(pending_end));
                // Drop the guard last: the hub must be notified before the writer sees that the reader is
                // done.
                drop(guard);
            }
            NotifyOrder::BeforeDrain => {
                serving.reader_state = ReaderState::Discarding {
                    _guard: guard,
                    pending_end: None,
                };
                self.report_end(conn, Some(pending_end));
                self.schedule_read(conn);
            }
            NotifyOrder::AfterDrain => {
                serving.reader_state = ReaderState::Discarding {
                    _guard: guard,
                    pending_end: Some(pending_end),
                };
                self.schedule_read(conn);
            }
        }
    }

    /// Reports `end` to the hub, if set, and closes the socket once its reader and writer are both done.
    fn report_end(&mut self, conn: u64, end: Option<SocketEnd>) {
        let Some(state) = self.conns.get(&conn) else {
            return;
        };
        let GatewayEnd::Serving(serving) = &state.gateway else {
            return;
        };
        let is_over = matches!(
            (&serving.reader_state, &serving.writer_state),
            (ReaderState::Done, WriterState::Done)
        );
        let at = state.at;
        let Attachment { session, outbox } = serving.attachment.clone();
        if let Some(end) = end {
            self.send(at, Input::SocketClosed { session, end }, Some(outbox));
        }
        if is_over {
            self.close_gateway_end(conn);
        }
    }

    pub(crate) fn run_writer(&mut self, conn: u64) {
        let write_bytes_max = self.random.within(self.profile.write_budget_bytes) as usize;
        let Some(at) = self.conns.get(&conn).map(|state| state.at) else {
            return;
        };
        let now = self.hub_time(at);
        let Some(Conn {
            gateway: GatewayEnd::Serving(serving),
            down,
            ..
        }) = self.conns.get_mut(&conn)
        else {
            return;
        };
        serving.is_write_scheduled = false;
        let mut context = Context::from_waker(&serving.writer_waker);
        let random = &mut self.random;
        let partial = self.profile.partial_write;
        let unwritten = &mut serving.unwritten;
        let is_broken = serving.is_broken;
        let mut wire = Wire {
            pipe: down,
            random,
            partial_write_permille: partial,
            is_broken,
            unwritten,
            stats: WireStats::default(),
        };
        let mut was_blocked = false;
        let mut ending = None;
        let mut is_done = false;
        let mut timeout = None;
        match &mut serving.writer_state {
            WriterState::Active(writer, _) => {
                was_blocked = writer.is_blocked();
                let mut scratch = Scratch::with_write_limit(write_bytes_max);
                if let Poll::Ready(ended) = writer.poll(now, &mut wire, &mut scratch, &mut context)
                {
                    ending = Some(ended);
                }
                timeout = writer
                    .poll_timeout()
                    .filter(|at| *at > now && serving.write_timeout != Some(*at));
                serving.write_timeout = timeout.or(serving.write_timeout);
            }
            WriterState::Goodbye { goodbye, .. } => {
                is_done = goodbye.poll(&mut wire, &mut context).is_ready()
            }
            WriterState::Done => {}
        }
        let WireStats {
            has_written,
            is_partial,
            is_rewound,
            has_mismatch,
        } = wire.stats;
        if let Some(at) = timeout {
            self.schedule_in((at.0 - now.0, at.0 - now.0), Event::WriteTimeout { conn });
        }
        if has_mismatch {
            self.fail(Failure::Driver(
                "a partial write continued with the wrong bytes".to_owned(),
            ));
        }
        if is_partial {
            self.cover(Path::PartialWrite);
        }
        if is_rewound {
            self.cover(Path::PartialWriteRewound);
        }
        if was_blocked && !has_written && ending.is_some() {
            self.cover(Path::WriteAbandoned);
        }
        self.pump(conn, false);
        if let Some(ending) = ending {
            self.end_writing(conn, ending);
        } else if is_done {
            self.on_goodbye_timeout(conn);
        }
    }

    fn end_writing(&mut self, conn: u64, ending: CloseMode) {
        if let CloseMode::Close(frame) = &ending {
            self.count_close(conn, frame);
        }
        let Some(serving) = self.attached_socket_mut(conn) else {
            return;
        };
        let WriterState::Active(writer, guard) =
            std::mem::replace(&mut serving.writer_state, WriterState::Done)
        else {
            return;
        };
        match writer.end(ending) {
            Some(goodbye) => {
                serving.writer_state = WriterState::Goodbye {
                    goodbye: Box::new(goodbye),
                    _guard: guard,
                };
                self.schedule_in(
                    (CLOSE_WAIT_MS, CLOSE_WAIT_MS),
                    Event::GoodbyeTimeout { conn },
                );
                self.schedule_write(conn);
            }
            None => {
                drop(guard);
                self.report_end(conn, None);
            }
        }
    }

    /// Ends the close handshake after its timeout.
    pub(crate) fn on_goodbye_timeout(&mut self, conn: u64) {
        if let Some(serving) = self.attached_socket_mut(conn)
            && matches!(serving.writer_state, WriterState::Goodbye { .. })
        {
            serving.writer_state = WriterState::Done;
            self.report_end(conn, None);
        }
    }

    /// Counts the ways in which the gateway closes a socket.
    fn count_close(&mut self, conn: u64, frame: &Bytes) {
        let Some(frame) = take_frame(&mut BytesMut::from(&frame[..])) else {
            return;
        };
        let sent = close_code(&frame.payload);
        let reason = frame.payload.get(2..).filter(|reason| !reason.is_empty());
        let is = |code: CloseCode| sent == Some(code as u16) && reason.is_some();
        if is(CloseCode::PolicyViolation) {
            let is_raw = [Close::RAW_SEND_FORBIDDEN, Close::RAW_SEND_REFUSED]
                .iter()
                .any(|close| reason == Some(close.reason.as_bytes()));
            self.cover(if is_raw {
                Path::RawForbidden
            } else {
                Path::DroppedAsSlow
            });
        } else if is(CloseCode::InvalidMessage) {
            self.cover(Path::Garbage);
        } else if is(CloseCode::WrongFrameType) {
            self.cover(Path::WrongFrame);
        } else if is(CloseCode::InternalError) {
            self.cover(match self.conns.get(&conn).map(|state| &state.upgrade) {
                Some(Upgrade::Open {
                    publishes_to: Some(_),
                    ..
                }) => Path::RawNotStored,
                Some(Upgrade::Open {
                    subprotocol: Subprotocol::Raw,
                    ..
                }) => Path::RawEventFailed,
                _ => Path::ClosedOnEventFailure,
            });
        }
    }
}
