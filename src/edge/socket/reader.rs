//! The read side of a socket. It turns frames into requests with the core's `SocketReader`, and
//! submits them to the engine.
//!
//! Whenever the reader waits, the capacity of its `Input` is charged to the process-wide memory budget, as a partial
//! message. When memory is short, the budget may abort the message, which closes the socket.
//!
//! In this file, a batch is a `ReadBatch`: the requests that are decoded and submitted together.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use oncewire_core::driver::socket::{
    Link, NotifyOrder, PeerClose, ReadBatch, ReadEnd, SocketReader,
};
use oncewire_core::hub::SocketEnd;
use oncewire_core::session::PartialCharge;
use oncewire_protocol::wire::{Close, DecodeError, FrameKind};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::Message;

use super::compression::{self, SMALL_DEFLATED_BYTES_MAX, SMALL_INFLATED_BYTES_MAX};
use super::end_report;
use super::parser::{CompressedMessage, ParseError, Parsed, Parser};
use super::partial_messages::PARTIAL_MESSAGE_BYTES_MIN;
use super::{CLOSE_TIMEOUT, Settings, SocketInfo, drain, unless_aborted};
use crate::engine::{self, Lane};
use crate::telemetry::Direction;

/// The maximum size of one read from the connection. It also limits how many requests are passed to the
/// engine together.
const READ_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of messages to take from a socket before yielding to other tasks.
const MESSAGES_PER_YIELD_MAX: usize = 64;
/// With compression, a larger read is decoded only after a yield. Crafted blocks are slow to inflate, and hundreds of a
/// user's sockets may become readable at once.
const QUICK_COMPRESSED_READ_BYTES_MAX: usize = 256;
/// Messages of up to this many bytes are not checked against the store's limit on message size, so that
/// ordinary messages don't pay for looking up that limit.
const STORE_CHECK_BYTES: usize = 16 << 10;

thread_local! {
    /// The buffer into which all sockets of a thread read. A socket's parser copies only the bytes that have arrived.
    static READ_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Reads frames, has a `SocketReader` decode them into requests, and submits those to the engine in batches.
pub(super) struct Reader<R> {
    io: R,
    /// Set while there are bytes to parse or a partial message. An idle socket has none.
    input: Option<Box<Input>>,
    message_bytes_max: usize,
    socket: engine::AttachedSocket,
    /// The state shared with the writer.
    link: Link,
    info: Box<SocketInfo>,
    /// Decodes messages into requests.
    driver: SocketReader,
}

/// The state of parsing, from a read that starts at a message boundary until one that ends at one.
struct Input {
    parser: Parser,
    /// The memory charge for `held_bytes`, if those are at least `PARTIAL_MESSAGE_BYTES_MIN`.
    partial_charge: Option<PartialCharge>,
    /// Set if the last batch has ended before the bytes of the last read were used up.
    has_more_frames: bool,
    /// The compressed message at which the last batch has ended, because it is too large to inflate on this thread.
    /// Boxed, to keep the task of an idle socket small.
    large_message: Option<Box<CompressedMessage>>,
}

impl Input {
    fn new(parser: Parser) -> Box<Self> {
        Box::new(Self {
            parser,
            partial_charge: None,
            has_more_frames: false,
            large_message: None,
        })
    }

    /// Returns the capacity of all buffers, in bytes.
    fn held_bytes(&self) -> usize {
        match &self.large_message {
            Some(message) => self.parser.held_bytes() + message.held_bytes(),
            None => self.parser.held_bytes(),
        }
    }
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Creates a reader. `read_ahead` contains the bytes received after the upgrade request.
    pub(super) fn new(
        io: R,
        read_ahead: &[u8],
        socket: engine::AttachedSocket,
        link: Link,
        info: Box<SocketInfo>,
        settings: Settings,
    ) -> Self {
        let awaits_publish = info.candidate.is_some();
        let mut reader = Self {
            io,
            input: None,
            message_bytes_max: settings.message_bytes_max,
            socket,
            link,
            info,
            driver: SocketReader {
                encoding: settings.encoding,
                raw_target: settings.raw_target,
                awaits_publish,
            },
        };
        if !read_ahead.is_empty() {
            reader.feed(read_ahead);
        }
        reader
    }

    /// Passes the bytes of one read to the parser.
    fn feed(&mut self, bytes: &[u8]) {
        let input = self.input.get_or_insert_with(|| {
            let settings = self.info.parser_settings(self.message_bytes_max);
            Input::new(Parser::new(settings))
        });
        input.parser.feed(bytes);
    }

    /// Runs until the socket has ended and the engine has been notified.
    #[expect(
        clippy::manual_async_fn,
        reason = "an async fn would store its arguments twice in each task"
    )]
    pub(super) fn run(mut self) -> impl Future<Output = ()> {
        async move {
            let _guard = self.link.reader_guard();
            tracing::debug!(hub = %self.info.hub, connection_id = %self.info.connection_id, "socket attached");
            let mut batch = self.decode_batch();
            // The futures that don't wait for the client are boxed, so that an idle socket does not pay for them.
            let end = loop {
                if let Some(end) = Box::pin(self.submit(batch)).await {
                    break end;
                }
                batch = match self.take_large_message() {
                    Some(message) => Box::pin(self.decode_large_message(message)).await,
                    None => poll_fn(|context| self.poll_batch(context)).await,
                };
            };
            Box::pin(self.finish(end)).await;
        }
    }

    /// Submits a batch, and waits until the socket may be read again. Returns the reason if reading has ended.
    ///
    /// Each read and each batch leads here before the reader waits for anything, so the input is charged here.
    async fn submit(&mut self, batch: ReadBatch) -> Option<ReadEnd> {
        self.charge_input();
        if let Some(publish) = &batch.first_publish {
            Box::pin(self.recognise(publish)).await;
        }
        let mut sending = pin!(async {
            if !batch.requests.is_empty() {
                self.socket.submit(batch.requests).await;
            }
            if let Some(ping) = batch.pong {
                self.socket.submit_pong(ping).await;
            }
        });
        if unless_aborted(&self.link, &mut sending).await.is_none() {
            // The requests must still reach the hub. That can take a while, and the budget counts the input as freed.
            self.input = None;
            sending.await;
            return batch.end.or(Some(self.interruption_reason()));
        }
        if batch.end.is_some() {
            return batch.end;
        }
        if self.input.is_some() && !self.yield_in_turn().await {
            return Some(self.interruption_reason());
        }
        if !self.wait_until_readable().await {
            return Some(self.interruption_reason());
        }
        None
    }

    /// Tells the hub if the socket's first publish is an SDK's.
    async fn recognise(&mut self, publish: &[u8]) {
        self.driver.awaits_publish = false;
        if let Some(candidate) = self.info.candidate.take()
            && let Some(client) = candidate.recognise(publish, &self.info).await
        {
            self.socket.report_sdk(client).await;
        }
    }

    /// Lets other tasks run before more of this socket's input is handled. Returns false if reading is interrupted.
    ///
    /// That keeps a client that sends many small frames from starving the others. And when the memory budget aborts
    /// another socket's partial message, the memory is freed only once that socket's task runs.
    async fn yield_in_turn(&self) -> bool {
        let lane = Lane::of(self.info.principal);
        let yielding = pin!(self.info.engine.yield_in_turn(lane));
        unless_aborted(&self.link, yielding).await.is_some()
    }

    /// Returns true if a message of `bytes` bytes is too large for the store, whose own limit can be below
    /// the configured one.
    fn exceeds_store_limit(&self, bytes: usize) -> bool {
        bytes > self.info.engine.message_bytes_max(&self.info.hub)
    }

    /// Returns the reason why reading was interrupted: `Aborted` if the memory budget aborted the partial
    /// message, or `Lost` if the writer ended.
    fn interruption_reason(&self) -> ReadEnd {
        if self.link.take_abort_request() {
            ReadEnd::Aborted
        } else {
            ReadEnd::Lost
        }
    }

    /// Returns the next batch of requests, from frames left over from the last read or else from one new
    /// read. If reading is interrupted or the connection is lost, the batch has only that end.
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<ReadBatch> {
        let ended = |end| ReadBatch {
            end: Some(end),
            ..ReadBatch::default()
        };
        if self.link.should_reader_stop() {
            return Poll::Ready(ended(self.interruption_reason()));
        }
        if self
            .input
            .as_ref()
            .is_some_and(|input| input.has_more_frames)
        {
            return Poll::Ready(self.decode_batch());
        }
        let is_in_message = self.input.is_some();
        match self.poll_read(context) {
            Poll::Pending => {
                if self.link.begin_silence() {
                    self.socket.report_silence(true);
                }
                ready!(self.link.poll_reader_stop(context));
                Poll::Ready(ended(self.interruption_reason()))
            }
            Poll::Ready(Ok(read_bytes @ 1..)) => {
                self.link.record_activity();
                self.socket.record_heard(read_bytes);
                if self.link.end_silence() {
                    self.socket.report_silence(false);
                }
                let is_slow = self.info.has_compression
                    && (read_bytes > QUICK_COMPRESSED_READ_BYTES_MAX || is_in_message);
                if is_slow && let Some(input) = &mut self.input {
                    // An empty batch makes the reader yield before it decodes.
                    input.has_more_frames = true;
                    return Poll::Ready(ReadBatch::default());
                }
                Poll::Ready(self.decode_batch())
            }
            Poll::Ready(_) => Poll::Ready(ended(ReadEnd::Lost)),
        }
    }

    /// Reads once, and passes the bytes to the parser. Returns their number, which is 0 at the end of the stream.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut bytes = READ_BUFFER.take();
        bytes.resize(READ_BYTES_MAX, 0);
        let mut buffer = ReadBuf::new(&mut bytes);
        let result = Pin::new(&mut self.io).poll_read(context, &mut buffer);
        let read_bytes = buffer.filled().len();
        if read_bytes > 0 {
            self.feed(buffer.filled());
        }
        READ_BUFFER.set(bytes);
        result.map_ok(|()| read_bytes)
    }

    /// Decodes messages from the bytes of the last read. Once those bytes are used up, drops the parser, unless it
    /// holds the start of a message or of a control frame.
    fn decode_batch(&mut self) -> ReadBatch {
        let mut batch = ReadBatch::default();
        let Some(mut input) = self.input.take() else {
            return batch;
        };
        input.has_more_frames = self.decode_messages(&mut input, &mut batch);
        if input.has_more_frames || !input.parser.is_at_boundary() {
            self.input = Some(input);
        }
        batch
    }

    /// Adds messages to `batch` until the bytes are used up or reading ends. Returns true if it stops earlier: after
    /// `MESSAGES_PER_YIELD_MAX` messages, once the compressed ones add up to a large one, or at a large compressed
    /// message. Without those limits, one read could inflate to a thousand times its size.
    fn decode_messages(&self, input: &mut Input, batch: &mut ReadBatch) -> bool {
        let mut deflated_bytes = 0;
        let mut inflated_bytes = 0;
        for _ in 0..MESSAGES_PER_YIELD_MAX {
            match input.parser.read() {
                Ok(None) => return false,
                Ok(Some(Parsed::Plain(message))) => self.handle_message(message, batch),
                Ok(Some(Parsed::Compressed(message))) => {
                    let Some(inflated) =
                        compression::inflate_small(&message, self.message_bytes_max)
                    else {
                        input.large_message = Some(Box::new(message));
                        return true;
                    };
                    deflated_bytes += message.deflated_bytes();
                    inflated_bytes += inflated.as_ref().map_or(0, Message::len);
                    self.handle_inflated(inflated, message.deflated_bytes(), batch);
                }
                Err(error) => batch.end = Some(self.end_from_error(error)),
            }
            if batch.end.is_some() {
                return false;
            }
            if deflated_bytes >= SMALL_DEFLATED_BYTES_MAX
                || inflated_bytes >= SMALL_INFLATED_BYTES_MAX
            {
                break;
            }
        }
        true
    }

    /// Takes the large message. It stays charged until the next batch is submitted.
    fn take_large_message(&mut self) -> Option<Box<CompressedMessage>> {
        self.input.as_mut()?.large_message.take()
    }

    /// Has another thread inflate the large message at which the last batch has ended. Returns it as a batch.
    async fn decode_large_message(&mut self, message: Box<CompressedMessage>) -> ReadBatch {
        let mut batch = ReadBatch::default();
        let inflaters = &self.info.inflaters;
        let waiting = pin!(inflaters.take_turn(&self.info.hub, self.info.principal));
        self.link.set_reading_paused(true);
        let turn = unless_aborted(&self.link, waiting).await;
        self.link.set_reading_paused(false);
        let Some(turn) = turn else {
            batch.end = Some(self.interruption_reason());
            return batch;
        };
        let deflated_bytes = message.deflated_bytes();
        let inflated = turn.inflate(*message, self.message_bytes_max).await;
        // The turn includes decoding, because a ping that is padded to a megabyte never reaches the hub's limits.
        self.handle_inflated(inflated, deflated_bytes, &mut batch);
        // Without this, the next turn's message could be ready before the runtime has looked for other sockets' input.
        tokio::task::yield_now().await;
        batch
    }

    /// Counts and handles a message that has arrived as `deflated_bytes` bytes.
    fn handle_inflated(
        &self,
        inflated: Result<Message, ParseError>,
        deflated_bytes: usize,
        batch: &mut ReadBatch,
    ) {
        match inflated {
            Ok(message) => {
                let counters = self.info.engine.counters();
                counters.count_compression(Direction::Received, message.len(), deflated_bytes);
                self.handle_message(message, batch);
            }
            Err(error) => batch.end = Some(self.end_from_error(error)),
        }
    }

    /// Charges what the input holds to the memory budget. Aborts the input if the budget refuses the charge.
    fn charge_input(&mut self) {
        let Some(input) = &mut self.input else {
            return;
        };
        let bytes = input.held_bytes();
        if bytes < PARTIAL_MESSAGE_BYTES_MIN {
            input.partial_charge = None;
            return;
        }
        let charge = input.partial_charge.get_or_insert_with(|| {
            self.info
                .partial_messages
                .new_charge(&self.info, &self.link)
        });
        if !charge.set(bytes) {
            self.link.request_abort();
        }
    }

    /// Waits until the socket's unfinished requests and unsent replies are below their limits, so that it may
    /// read more. Returns false if the writer ends or the partial message is aborted first.
    async fn wait_until_readable(&self) -> bool {
        let mut ready = pin!(self.socket.ready_to_read());
        if ready.as_mut().now_or_never().is_some() {
            return true;
        }
        self.link.set_reading_paused(true);
        let is_ready = unless_aborted(&self.link, ready).await.is_some();
        self.link.set_reading_paused(false);
        is_ready
    }

    /// Handles one WebSocket message:
    ///
    /// - A text or binary message is decoded into `batch`.
    /// - A ping makes the writer send a pong.
    /// - A pong is noted in `batch.pong` if it answers a ping that the hub sent to learn which acks the
    ///   client has received. A pong for one of the writer's keep-alive pings goes to the link, and any other to the
    ///   outbox.
    /// - A close frame sets `batch.end`.
    #[inline(always)]
    fn handle_message(&self, message: Message, batch: &mut ReadBatch) {
        if message.len() > STORE_CHECK_BYTES && self.exceeds_store_limit(message.len()) {
            batch.end = Some(ReadEnd::Violation(Close::MESSAGE_TOO_LARGE));
            return;
        }
        let (kind, data) = match message {
            Message::Text(text) => (FrameKind::Text, Bytes::from(text)),
            Message::Binary(data) => (FrameKind::Binary, data),
            Message::Ping(content) => return self.link.queue_pong(&content),
            Message::Pong(content) => {
                self.link.transit().on_pong(&content);
                let now = self.socket.clock().now();
                if let Some(ping) = self.socket.attachment().receive_pong(&content, now) {
                    batch.pong = Some(ping);
                }
                return;
            }
            Message::Frame(_) => return,
            Message::Close(frame) => {
                // A reply to the gateway's close frame only echoes its reason.
                if let Some(frame) = &frame
                    && !frame.reason.is_empty()
                    && self.link.gateway_close_cause().is_none()
                {
                    self.socket.report_close_reason(frame.reason.as_str());
                }
                let code = frame.map(|frame| frame.code.into());
                batch.end = Some(ReadEnd::PeerClosed(PeerClose(code)));
                return;
            }
        };
        tracing::trace!(connection_id = %self.info.connection_id, bytes = data.len(), "message received");
        if let Err(error) = self
            .driver
            .decode_into(self.socket.attachment(), kind, &data, batch)
        {
            tracing::debug!(connection_id = %self.info.connection_id, %error, "message refused");
        }
    }

    /// Converts an error of the parser into the reason for ending the socket.
    fn end_from_error(&self, error: ParseError) -> ReadEnd {
        let close = match error {
            ParseError::TooLarge => Close::MESSAGE_TOO_LARGE,
            ParseError::NotUtf8 => DecodeError::Malformed.close(self.driver.encoding),
            ParseError::BadCompression => Close::BAD_COMPRESSION,
            ParseError::BrokenFraming => Close::BROKEN_FRAMING,
            ParseError::InflaterLost => return ReadEnd::Lost,
        };
        ReadEnd::Violation(close)
    }

    /// Logs and counts the socket's end, frees its buffers, starts the close handshake and notifies the
    /// engine. It may also read and discard the client's remaining input, because closing with unread bytes
    /// would reset the connection.
    async fn finish(mut self, end: ReadEnd) {
        let user = self.socket.user_id().map(|user| user.as_str());
        end_report::report(&self.info, user, end, self.link.gateway_close_cause());
        // Free the read buffers now, because closing can take a while.
        self.input = None;
        self.link.take_abort_request();
        if end == ReadEnd::Aborted {
            self.info.partial_messages.log_abort(&self.info, user);
        }
        let (end, notify_order) = end.start_close(self.socket.attachment(), &self.link);
        match notify_order {
            NotifyOrder::Immediately if end == SocketEnd::ClosedWithoutCode => {
                // The client's close frame has no code. Reporting that as `ClosedWithoutCode` shortens the
                // session's retention, because such a client has probably stopped. But it may also be running
                // and miss the gateway's reply to its close frame. It may then wait for that reply, and try
                // to resume only after the shorter retention has passed. So report `Closed` first, which
                // keeps the full retention, and `ClosedWithoutCode` only if the client ends the connection
                // within `CLOSE_TIMEOUT`.
                let writer_deadline = Instant::now() + CLOSE_TIMEOUT;
                self.socket.report_end(SocketEnd::Closed).await;
                unless_aborted(&self.link, pin!(drain(&mut self.io))).await;
                let is_complete = Instant::now() < writer_deadline;
                self.socket
                    .close(if is_complete { end } else { SocketEnd::Closed })
                    .await;
            }
            NotifyOrder::Immediately => self.socket.close(end).await,
            NotifyOrder::BeforeDrain => {
                self.socket.close(end).await;
                unless_aborted(&self.link, pin!(drain(&mut self.io))).await;
            }
            NotifyOrder::AfterDrain => {
                unless_aborted(&self.link, pin!(drain(&mut self.io))).await;
                self.socket.close(end).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
