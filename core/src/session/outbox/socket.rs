//! The side of an outbox that belongs to its socket: attaching and closing it, queueing its replies, and limiting its
//! pending requests.

use std::task::Waker;

use super::replies::{Replies, ReplyContent, ReplyPlace};
use super::values::Values;
use super::{Outbox, Ping};
use crate::log::{CurrentTime, Time};
use crate::session::RequestLimits;
use crate::wire::{Close, CloseCode, Downstream, Encoding, SequenceId};

/// The longest time for which the close of a socket whose token is refused waits for acks, in milliseconds.
const LAST_ACKS_WAIT_MS: u64 = 1_000;

/// Identifies one of a session's sockets. Each attach gets a higher id, so that the outbox can ignore calls
/// from a socket that has been replaced (R6).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttachId(pub(super) u64);

/// The way in which a socket is to be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseRequest {
    /// Sends this close frame after everything queued has been written.
    AfterFlush(Close),
    /// Sends the queued replies and further acks of stored requests, but no message, and then the close frame.
    AfterAcks {
        /// The close frame.
        close: Close,
        /// The time from which this counts as `Now`.
        deadline: Time,
        /// True once no further ack can follow.
        has_all_acks: bool,
    },
    /// Sends this close frame immediately.
    Now(Close),
    /// Drops the socket immediately without a close frame, so that the client does not assume that the
    /// session has ended.
    Abort,
}

/// How far a socket has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// It has resumed the session.
    #[default]
    Resumed,
    /// It has opened the session.
    Opened,
    /// It was sent a message that has since left the outbox, or a further `Connected`.
    Delivered,
}

/// The way in which a socket's bytes travel. It is only shown to operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// A WebSocket.
    WebSocket,
    /// A WebSocket's bytes in HTTP requests.
    Http,
    /// Server-Sent Events.
    EventSource,
}

/// When a socket was attached, and when bytes last arrived on it. They are whole seconds, to keep an outbox small.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SocketTimes {
    attached_seconds: u32,
    heard_seconds: u32,
}

impl SocketTimes {
    /// Returns the time at which the socket opened or resumed its session.
    pub fn attached_at(self) -> Time {
        Time(u64::from(self.attached_seconds) * 1_000)
    }

    /// Returns the time at which the client last sent anything, such as its answer to a ping.
    pub fn heard_at(self) -> Time {
        Time(u64::from(self.heard_seconds) * 1_000)
    }
}

fn whole_seconds(time: Time) -> u32 {
    u32::try_from(time.0 / 1_000).unwrap_or(u32::MAX)
}

/// The state of an outbox that ends with its socket. The default stands for no socket.
///
/// A delivery touches the first three fields, so they must stay first.
#[derive(Debug, Default)]
#[repr(C)]
pub(super) struct Socket {
    /// The waker of a writer that waits for something to send.
    pub writer_waker: Option<Waker>,
    /// `None` while no socket is attached.
    transport: Option<Transport>,
    /// True if this socket has negotiated `permessage-deflate`.
    pub has_compression: bool,
    /// True if this socket is sent `latest` messages as deltas.
    pub has_deltas: bool,
    /// True once the writer has asked for something to send. Until then, the socket is like none for replaced messages.
    pub has_writer: bool,
    pub stage: Stage,
    /// True while the client is late with its answer to a keepalive ping.
    is_silent: bool,
    /// The number of pings queued by `ping` on this socket that have not been answered.
    unanswered_pings: u16,
    /// Index of the next entry to transmit.
    pub cursor: usize,
    /// Set once the socket has met a `latest` message.
    pub values: Option<Box<Values>>,
    pub replies: Replies,
    /// Set once the attached socket is to be closed. Boxed, to keep an idle outbox small.
    pub closing: Option<Box<CloseRequest>>,
    /// The waker of a reader that has stopped at one of the `request_limits`.
    reader_waker: Option<Waker>,
    /// The waker of a writer that is blocked in the middle of a write. It is woken only when the socket is
    /// closed or detached.
    pub blocked_writer_waker: Option<Waker>,
    /// The early ack: the attached socket's latest sequence ack of an id that this outbox had not assigned
    /// when the ack arrived. The client may have received that id from a gateway that is further ahead in the
    /// log. See `apply_early_ack`. Boxed, because it is rare.
    pub early_ack: Option<Box<SequenceId>>,
    times: SocketTimes,
}

/// [`RequestLimits`] in half the space, which keeps an idle outbox small.
#[derive(Debug, Clone, Copy)]
pub(super) struct PackedRequestLimits {
    requests_max: u32,
    request_bytes_max: u32,
    pub reply_bytes_max: u32,
}

fn pack(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl From<RequestLimits> for PackedRequestLimits {
    fn from(limits: RequestLimits) -> Self {
        Self {
            requests_max: pack(limits.requests_max),
            request_bytes_max: pack(limits.request_bytes_max),
            reply_bytes_max: pack(limits.reply_bytes_max),
        }
    }
}

impl Socket {
    pub fn is_attached(&self) -> bool {
        self.transport.is_some()
    }

    pub fn closing(&self) -> Option<CloseRequest> {
        self.closing.as_deref().copied()
    }

    #[inline]
    pub fn is_token_refused(&self) -> bool {
        match self.closing() {
            Some(CloseRequest::AfterAcks { .. }) => true,
            Some(CloseRequest::Now(close)) => close.code == CloseCode::TokenRefused,
            Some(CloseRequest::AfterFlush(_) | CloseRequest::Abort) | None => false,
        }
    }

    /// Returns true if the socket may still be sent `content`.
    fn accepts_reply(&self, content: &ReplyContent) -> bool {
        match self.closing() {
            None => self.is_attached(),
            Some(CloseRequest::AfterAcks { .. }) => content.is_ack_of_stored(),
            Some(_) => false,
        }
    }

    /// Wakes the reader and the writer, so that they find the socket detached.
    fn wake_all(self) {
        let wakers = [
            self.writer_waker,
            self.reader_waker,
            self.blocked_writer_waker,
        ];
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
    }
}

impl Outbox {
    /// Attaches a new socket and returns its id. Disconnects the previous socket, if any. Transmission
    /// restarts at the first unacknowledged message, and unwritten replies are dropped.
    pub fn attach(&mut self) -> AttachId {
        if let Some(check) = &mut self.resume_check {
            check.on_attach();
        }
        self.drop_socket();
        self.attach_id.0 += 1;
        self.change_state(|outbox| outbox.socket.transport = Some(Transport::WebSocket));
        self.repeat_notices();
        self.attach_id
    }

    /// Detaches the socket if it is the attached one, and returns true in that case.
    pub fn detach(&mut self, attach_id: AttachId) -> bool {
        let is_current = self.is_current(attach_id);
        if is_current {
            self.drop_socket();
        }
        is_current
    }

    /// Detaches the current socket, if any, drops its replies, and wakes its reader and writer. The next
    /// socket starts at the first unacknowledged message.
    pub fn drop_socket(&mut self) {
        let socket = self.change_state(|outbox| std::mem::take(&mut outbox.socket));
        self.update_charge();
        socket.wake_all();
    }

    /// Returns true if a socket is attached.
    pub fn is_attached(&self) -> bool {
        self.socket.is_attached()
    }

    /// Returns true if a socket is attached, and its client is late with its answer to a keepalive ping.
    pub fn is_silent(&self) -> bool {
        self.socket.is_silent
    }

    /// Sets `is_silent`, if the socket with this id is the attached one.
    pub fn set_silent(&mut self, attach_id: AttachId, is_silent: bool) {
        if self.is_current(attach_id) {
            self.socket.is_silent = is_silent;
        }
    }

    /// Returns the transport of the attached socket, if any.
    pub fn transport(&self) -> Option<Transport> {
        self.socket.transport
    }

    /// Notes the transport, if the socket with this id is the attached one. Until then it is a WebSocket.
    pub fn set_transport(&mut self, attach_id: AttachId, transport: Transport) {
        if self.is_current(attach_id) {
            self.socket.transport = Some(transport);
        }
    }

    /// Returns the times of the attached socket, if any.
    pub fn socket_times(&self) -> Option<SocketTimes> {
        self.socket.is_attached().then_some(self.socket.times)
    }

    /// Notes the time of the last `attach`. The client's handshake counts as hearing from it.
    pub fn set_attached_at(&mut self, now: Time) {
        self.socket.times = SocketTimes {
            attached_seconds: whole_seconds(now),
            heard_seconds: whole_seconds(now),
        };
    }

    /// Notes that this many bytes have arrived, if the socket with this id is the attached one.
    pub fn on_heard(&mut self, attach_id: AttachId, bytes: usize, now: Time) {
        if self.is_current(attach_id) {
            self.socket.times.heard_seconds = whole_seconds(now);
            self.count_upload(bytes, now);
        }
    }

    /// Returns the id of the attached socket, if any.
    pub fn attached_socket(&self) -> Option<AttachId> {
        self.socket.is_attached().then_some(self.attach_id)
    }

    /// Returns true if no socket was attached after the one with this id.
    pub fn is_latest(&self, attach_id: AttachId) -> bool {
        self.attach_id == attach_id
    }

    /// Returns true if the socket with this id is the attached one.
    pub fn is_current(&self, attach_id: AttachId) -> bool {
        self.socket.is_attached() && self.attach_id == attach_id
    }

    /// Requests that the attached socket be closed. An earlier close request takes precedence. Returns the
    /// writer to wake, if any.
    pub fn close(&mut self, closing: CloseRequest) -> Option<Waker> {
        if !self.socket.is_attached() {
            return None;
        }
        self.socket.closing.get_or_insert_with(|| Box::new(closing));
        if let Some(blocked) = self.socket.blocked_writer_waker.take() {
            blocked.wake();
        }
        self.socket.writer_waker.take()
    }

    /// Stops the attached socket's messages because of its token, even if an earlier close request would flush them. The
    /// socket is closed once `finish_acks` has been called and its acks are written, or after `LAST_ACKS_WAIT_MS`. A client
    /// that can't renew its session would repeat each unanswered request in a new one. Returns the writer to wake, if any.
    pub fn refuse_token(&mut self, close: Close, now: Time) -> Option<Waker> {
        let request = match self.socket.closing() {
            Some(CloseRequest::AfterAcks { .. }) => return None,
            Some(CloseRequest::Now(_) | CloseRequest::Abort) => CloseRequest::Now(close),
            _ if self.subprotocol.encoding() == Encoding::Raw => CloseRequest::Now(close),
            Some(CloseRequest::AfterFlush(_)) | None => CloseRequest::AfterAcks {
                close,
                deadline: now.plus_ms(LAST_ACKS_WAIT_MS),
                has_all_acks: false,
            },
        };
        self.socket.replies.remove_hold();
        self.socket.closing = None;
        self.close(request)
    }

    /// Notes that no request is in flight, which ends the wait of `refuse_token`. Returns the writer to wake, if any.
    #[inline]
    pub fn finish_acks(&mut self) -> Option<Waker> {
        let CloseRequest::AfterAcks { has_all_acks, .. } = self.socket.closing.as_deref_mut()?
        else {
            return None;
        };
        *has_all_acks = true;
        self.socket.writer_waker.take()
    }

    /// Ends the wait of `refuse_token` if its time is up. Otherwise returns its deadline, if there is such a wait.
    pub fn check_close_deadline(&mut self, now: impl CurrentTime) -> Option<Time> {
        let request = self.socket.closing.as_deref_mut()?;
        let CloseRequest::AfterAcks {
            close, deadline, ..
        } = *request
        else {
            return None;
        };
        if now.get() < deadline {
            return Some(deadline);
        }
        *request = CloseRequest::Now(close);
        None
    }

    /// Returns true if the socket with this id is the attached one, and its token has not been refused.
    pub fn accepts_requests(&self, attach_id: AttachId) -> bool {
        self.is_current(attach_id) && !self.socket.is_token_refused()
    }

    /// Queues a reply after all messages delivered so far, except those that `hold_messages` holds back. The
    /// reply is dropped if no socket is attached, or if the socket is closing or belongs to a raw client.
    /// See `refuse_token` for an exception. Returns the writer to wake, if any.
    pub fn reply(&mut self, message: Downstream) -> Option<Waker> {
        let place = self.socket.replies.place_last(self.delivery_count);
        self.insert_reply(place, ReplyContent::Message(message))
    }

    /// Like `reply`, for a further `Connected`, which `is_unannounced` must not take for the first.
    pub fn reply_with_token(&mut self, connected: Downstream) -> Option<Waker> {
        if self.socket.stage == Stage::Opened {
            self.socket.stage = Stage::Delivered;
        }
        self.reply(connected)
    }

    /// Like `reply`, but ahead of all messages and replies that have not been handed to the writer, except `Renewed`.
    pub fn reply_first(&mut self, message: Downstream) -> Option<Waker> {
        let place = self.socket.replies.place_first();
        self.insert_reply(place, ReplyContent::Message(message))
    }

    /// Queues `Connected` for the socket that has opened the session. Its writer has not started yet.
    pub fn announce(&mut self, connected: Downstream) {
        self.socket.stage = Stage::Opened;
        self.reply_first(connected);
    }

    /// Sets `message_bytes_max` in the message that `announce` has queued.
    pub fn announce_limit(&mut self, bytes: u32) {
        if let Some(Downstream::Connected {
            message_bytes_max, ..
        }) = self.socket.replies.first_message_mut()
        {
            *message_bytes_max = Some(bytes);
        }
    }

    /// Returns true if no byte of the message that `announce` has queued can have left the gateway. The client then
    /// has no reconnection token.
    pub fn is_unannounced(&self) -> bool {
        self.socket.stage == Stage::Opened && self.socket.replies.starts_with_unsent_connected()
    }

    /// Returns true if the attached socket has resumed the session, and may not have been sent a frame yet. To its client,
    /// a close would then look like a refusal of the resume.
    pub fn may_look_refused(&self) -> bool {
        self.socket.stage == Stage::Resumed && self.socket.cursor == 0
    }

    /// Holds back the messages that are delivered from now on, until `end_hold` is called. Replies
    /// that are queued meanwhile are sent before those messages. This lets a join's ack precede the messages
    /// of its rewind.
    pub fn hold_messages(&mut self) {
        // `insert_reply` takes the writer's waker, for its caller to wake. The marker gives the writer
        // nothing to send, so save the waker and put it back.
        let writer = self.socket.writer_waker.take();
        let place = self.socket.replies.place_last(self.delivery_count);
        self.insert_reply(place, ReplyContent::Hold);
        self.socket.writer_waker = writer;
    }

    /// Ends the effect of `hold_messages`, if any. Returns the writer to wake, if any.
    pub fn end_hold(&mut self) -> Option<Waker> {
        if !self.socket.replies.remove_hold() {
            return None;
        }
        self.socket.writer_waker.take()
    }

    /// Queues a WebSocket ping after all replies so far. Does nothing if the queued replies have reached
    /// `RequestLimits::reply_bytes_max`. Returns the writer to wake, if any.
    pub fn ping(&mut self, ping: Ping) -> Option<Waker> {
        if self.socket.replies.bytes() >= self.request_limits.reply_bytes_max as usize {
            return None;
        }
        self.socket.unanswered_pings = self.socket.unanswered_pings.saturating_add(1);
        let place = self.socket.replies.place_after_replies();
        self.insert_reply(place, ReplyContent::Ping(ping))
    }

    /// Queues the response to a `ping` request from the socket `attach_id`, if that socket is still attached.
    /// The response is a `pong` message, not a WebSocket pong frame. It goes ahead of queued messages, but
    /// after the session's `Connected` message. Returns the writer to wake, if any.
    pub fn pong(&mut self, attach_id: AttachId) -> Option<Waker> {
        if !self.is_current(attach_id) {
            return None;
        }
        let place = self.socket.replies.place_before_messages();
        self.insert_reply(place, ReplyContent::Message(Downstream::Pong))
    }

    /// Counts a WebSocket pong frame that answers a ping queued by `ping`. Returns false if this socket has
    /// no unanswered ping, so that a client can't make work for the hub with unsolicited pongs.
    pub fn on_pong(&mut self, attach_id: AttachId) -> bool {
        let is_expected = self.is_current(attach_id) && self.socket.unanswered_pings > 0;
        if is_expected {
            self.socket.unanswered_pings -= 1;
        }
        is_expected
    }

    /// Inserts a reply at `place`, and returns the writer to wake, if any. Drops the reply if no
    /// socket is attached, or if the socket is closing or belongs to a raw client.
    pub(super) fn insert_reply(
        &mut self,
        place: ReplyPlace,
        content: ReplyContent,
    ) -> Option<Waker> {
        if !self.socket.accepts_reply(&content) || self.subprotocol.encoding() == Encoding::Raw {
            return None;
        }
        self.socket.replies.insert(place, content);
        self.update_charge();
        self.socket.writer_waker.take()
    }

    /// Counts requests as pending when the socket passes them to the hub. `bytes` is their total size on
    /// the wire.
    pub fn add_requests(&mut self, requests: usize, bytes: usize) {
        self.requests = self.requests.saturating_add(pack(requests));
        self.request_bytes = self.request_bytes.saturating_add(pack(bytes));
        self.update_charge();
    }

    /// Subtracts resolved requests from the number and size of the pending requests, and wakes the reader if
    /// it may continue.
    pub fn resolve_requests(&mut self, requests: usize, bytes: usize) {
        self.requests = self.requests.saturating_sub(pack(requests));
        self.request_bytes = self.request_bytes.saturating_sub(pack(bytes));
        self.update_charge();
        self.wake_reader();
    }

    /// Sets the number and size of the pending requests to 0. Call it after all of the session's requests
    /// have been dropped.
    pub fn reset_requests(&mut self) {
        self.resolve_requests(usize::MAX, usize::MAX);
    }

    /// Returns the number of requests that have been read but not resolved.
    pub fn pending_requests(&self) -> usize {
        self.requests as usize
    }

    /// Returns true if this socket may continue reading. At a limit on pending requests or replies, returns
    /// false and wakes `waker` when reading may resume. For a socket that is no longer attached, returns
    /// false and never wakes `waker`.
    pub fn may_read(&mut self, attach_id: AttachId, waker: &Waker) -> bool {
        let is_current = self.is_current(attach_id);
        if is_current && !self.is_within_request_limits() {
            self.socket.reader_waker = Some(waker.clone());
            self.wake_paced_writer();
            return false;
        }
        is_current
    }

    /// Returns true if the pending requests and replies are below their limits, so that the socket may be
    /// read.
    pub fn is_within_request_limits(&self) -> bool {
        self.requests < self.request_limits.requests_max
            && self.request_bytes < self.request_limits.request_bytes_max
            && self.socket.replies.bytes() < self.request_limits.reply_bytes_max as usize
    }

    /// Wakes a reader that has stopped at a limit, if the pending requests and replies are below their limits
    /// again.
    pub(super) fn wake_reader(&mut self) {
        if self.is_within_request_limits()
            && let Some(reader) = self.socket.reader_waker.take()
        {
            reader.wake();
        }
    }
}
