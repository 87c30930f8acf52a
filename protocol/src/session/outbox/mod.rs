//! A session's outgoing queue: unacknowledged messages, replies, and a pending close.
//!
//! A delivery adds a message to the outbox, as an entry. The entry's position is the number of
//! deliveries before it, and is unrelated to a position in the log. A reply is a control message, such as
//! an ack. The cursor marks the next entry to send.
//!
//! A burst is a session's consecutive publishes to one group. Its entries are stored together; see `entries.rs`.
//!
//! The hub pushes and the socket's writer pulls; the outbox is the only state that they share. It is also
//! the session's only outgoing queue, so a slow socket fills nothing else. The socket's reader uses it too,
//! to pass on sequence acks and to count the requests that are pending. When a socket is lost, the cursor
//! returns to the first unacknowledged entry, so redelivery needs no separate code.
//!
//! After a restart, or a move to another gateway, the resume check looks for a rollback of the log (R12).
//! It rejects a sequence ack whose id the client can't have received from this log, and the session then
//! ends. The first sequence ack that it accepts ends the check.
//!
//! ```text
//! entries   | acknowledged, freed | sent, not acknowledged | not sent |
//!                                 ^ base_position          ^ cursor   ^ delivery_count
//! ```

mod counts;
mod entries;
mod observer;
mod ping;
mod resume_check;
mod sequence_ids;
mod shared_message;
#[cfg(test)]
mod tests;
mod transmit;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use parking_lot::Mutex;

use super::{AckFloorTracker, MemoryBudget, MemoryCharge, OutboxLimits, RequestLimits, Usage};
use crate::log::SequenceIdGenerator;
use crate::wire::{Close, Downstream, Encoding, SequenceId, Subprotocol};
use counts::Departures;
use entries::{Entries, Removed};
use resume_check::ResumeCheck;

pub use observer::{DeliveryObserver, OBSERVED_DELIVERIES_MAX};
pub use ping::Ping;
pub use resume_check::FIRST_ACK_WAIT_MS;
pub use shared_message::{BURST_BYTES_MAX, BURST_MESSAGES_MAX, Burst, SharedMessage};
pub use transmit::{SentItem, TransmitStatus};

/// An outbox shared by a hub and a socket's writer. The lock is held briefly, and never across I/O.
pub type SharedOutbox = Arc<Mutex<Outbox>>;

/// Identifies one of a session's sockets. Each attach gets a higher id, so that the outbox can ignore calls
/// from a socket that has been replaced (R6).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttachId(u64);

/// The way in which a socket is to be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseRequest {
    /// Sends this close frame after everything queued has been written.
    AfterFlush(Close),
    /// Sends this close frame immediately.
    Now(Close),
    /// Drops the socket immediately without a close frame, so that the client does not assume that the
    /// session has ended.
    Abort,
}

/// The approximate memory of a pending request in bytes, excluding its frame.
const REQUEST_BYTES: usize = 256;

/// Caps the discount for shared messages in `Usage::weight`, the size by which eviction ranks sessions.
///
/// If N outboxes hold a message of B bytes, it adds B / N to each one's `Usage::bytes`, but only B / N /
/// min(N, `SHARED_DISCOUNT_MAX`) to its weight, because evicting one of the sessions does not free the
/// message. Without the cap, sessions could avoid eviction by sharing their messages widely. A session without
/// a socket gets no discount, because it is not about to release its messages.
const SHARED_DISCOUNT_MAX: usize = 16;

/// A control message that is waiting to be written, such as an ack, a pong or `Connected`.
#[derive(Debug)]
struct Reply {
    /// The reply is sent once the cursor has reached this position, that is, after this many of the session's
    /// deliveries. With 0, it waits for no message.
    after_deliveries: u64,
    content: ReplyContent,
}

#[derive(Debug)]
enum ReplyContent {
    Message(Downstream),
    /// A WebSocket ping whose pong proves that the client has received the replies before it.
    Ping(Ping),
    /// A marker that the writer does not pass: nothing after it is sent until the marker is removed. See
    /// [`Outbox::hold_messages`].
    Hold,
}

impl Reply {
    /// Returns the memory of the reply, in bytes.
    fn memory_bytes(&self) -> usize {
        let ReplyContent::Message(message) = &self.content else {
            return size_of::<Self>();
        };
        let text_bytes = match message {
            // A replayed response shares its payload with the stored one, which is already charged.
            Downstream::InvokeResponse(response) if response.is_duplicate => {
                response.invocation_id.len()
            }
            Downstream::InvokeResponse(response) => {
                let payload_bytes = response
                    .payload
                    .as_ref()
                    .map_or(0, |payload| payload.bytes.len());
                response.invocation_id.len() + payload_bytes + response.metadata.bytes()
            }
            Downstream::Ack {
                error, position, ..
            } => {
                let position_bytes = position
                    .as_ref()
                    .map_or(0, |fields| size_of_val(&**fields) + fields.position.len());
                error.as_ref().map_or(0, |error| error.message.len()) + position_bytes
            }
            Downstream::InvokeFailed {
                invocation_id,
                error,
            } => invocation_id.len() + error.message.len(),
            Downstream::StreamAck { stream_id, .. }
            | Downstream::StreamClosed {
                stream_id,
                error: None,
            } => stream_id.as_str().len(),
            Downstream::StreamNack {
                stream_id, error, ..
            }
            | Downstream::StreamClosed {
                stream_id,
                error: Some(error),
            } => stream_id.as_str().len() + error.message.len(),
            Downstream::Unsubscribed {
                subscription,
                error,
            } => subscription.len() + error.message.len(),
            Downstream::Disconnected { message } => message.len(),
            Downstream::Connected { .. } | Downstream::Pong => 0,
        };
        size_of::<Self>() + text_bytes
    }
}

/// The queue of messages and replies for one session's client.
///
/// The fields that a delivery touches come first, up to `is_freed`, and must stay in this order: with many
/// sessions, cache misses dominate the cost of a delivery.
#[derive(Debug)]
#[repr(C)]
pub struct Outbox {
    entries: Entries,
    ids: SequenceIdGenerator,
    /// The total number of deliveries, which is also the position of the next one.
    delivery_count: u64,
    /// The payloads and metadata of the queued messages, in bytes.
    content_bytes: usize,
    /// The waker of a writer that waits for something to send.
    writer_waker: Option<Waker>,
    limits: OutboxLimits,
    /// The last id that was assigned before a restart or a move to another gateway. The outbox's limits are
    /// doubled until the client has acknowledged this id (R14). `None` while the normal limits apply.
    restored_up_to: Option<SequenceId>,
    /// True once `free` has dropped the messages, usually because the session is ending. Ids are still
    /// assigned, but messages are not stored.
    is_freed: bool,
    is_attached: bool,
    /// True once a socket has asked for strict order: after a publish is refused because a subscription's
    /// backlog is full, later publishes are refused too, so that they can't overtake its retry. The flag
    /// stays set when that socket is lost, because the socket's queued requests may still be executed.
    pub(crate) is_order_strict: bool,
    /// True while the socket that opened the session is attached.
    is_first_socket: bool,
    subprotocol: Subprotocol,
    request_limits: RequestLimits,
    ack_floor_tracker: AckFloorTracker,
    /// Counts the messages that have left the outbox, for the delivery audit.
    departures: Departures,
    /// The number of pings queued by `ping` on this socket that have not been answered.
    unanswered_pings: u32,
    /// Index of the next entry to transmit.
    cursor: usize,
    /// Control messages, in the order in which they are sent.
    replies: VecDeque<Reply>,
    /// The number of replies at the front that have been handed to the writer.
    replies_sent: usize,
    /// The memory of `replies`, in bytes.
    reply_bytes: usize,
    /// The number of requests that have been read but not resolved.
    requests: usize,
    /// The total size of the unresolved requests on the wire, in bytes.
    request_bytes: usize,
    /// The id of the newest socket, even if it is no longer attached.
    attach_id: AttachId,
    /// Set once the attached socket is to be closed. Boxed, to keep an idle outbox small.
    closing: Option<Box<CloseRequest>>,
    /// The waker of a reader that has stopped at one of the `request_limits`.
    reader_waker: Option<Waker>,
    /// The waker of a writer that is blocked in the middle of a write. It is woken only when the socket is
    /// closed or detached.
    blocked_writer_waker: Option<Waker>,
    /// The outbox's own memory, as counted against the memory budget.
    charge: MemoryCharge,
    /// The observers of the deliveries that are being traced, if any.
    observers: Option<Box<observer::Observers>>,
    /// The resume check, which detects a rollback from the client's first sequence ack after a restart or a
    /// move (R12). Set while that ack is awaited.
    resume_check: Option<Box<ResumeCheck>>,
    /// The early ack: the attached socket's latest sequence ack of an id that this outbox had not assigned
    /// when the ack arrived. The client may have received that id from a gateway that is further ahead in the
    /// log. See `apply_early_ack`.
    early_ack: Option<SequenceId>,
}

impl Outbox {
    /// Creates an empty outbox with no socket attached.
    pub fn new(
        subprotocol: Subprotocol,
        limits: OutboxLimits,
        request_limits: RequestLimits,
    ) -> Self {
        Self {
            subprotocol,
            limits,
            restored_up_to: None,
            request_limits,
            ids: SequenceIdGenerator::default(),
            ack_floor_tracker: AckFloorTracker::default(),
            departures: Departures::default(),
            unanswered_pings: 0,
            entries: Entries::default(),
            content_bytes: 0,
            delivery_count: 0,
            cursor: 0,
            replies: VecDeque::new(),
            replies_sent: 0,
            reply_bytes: 0,
            requests: 0,
            request_bytes: 0,
            attach_id: AttachId(0),
            is_attached: false,
            is_order_strict: false,
            is_first_socket: false,
            is_freed: false,
            closing: None,
            writer_waker: None,
            reader_waker: None,
            blocked_writer_waker: None,
            charge: MemoryCharge::default(),
            observers: None,
            resume_check: None,
            early_ack: None,
        }
    }

    /// Restores an outbox from a checkpoint, with no socket attached. `unacknowledged` is ordered oldest
    /// first.
    pub fn restore(
        subprotocol: Subprotocol,
        limits: OutboxLimits,
        request_limits: RequestLimits,
        ids: SequenceIdGenerator,
        unacknowledged: impl Iterator<Item = (SequenceId, Arc<SharedMessage>)>,
    ) -> Self {
        let mut outbox = Self::new(subprotocol, limits, request_limits);
        outbox.ids = ids;
        for (id, message) in unacknowledged {
            outbox.content_bytes += message.content_bytes();
            outbox.entries.push(id, message);
        }
        outbox.delivery_count = outbox.entries.len() as u64;
        outbox
    }

    // Methods called by the hub.

    /// Charges the outbox's memory to `budget` from now on.
    pub fn charge_to(&mut self, budget: &Arc<MemoryBudget>) {
        self.charge = MemoryCharge::new(budget);
        self.update_charge();
    }

    /// Updates the memory that entries, replies and requests count against the budget. Message content is
    /// left out, because each `SharedMessage` counts its own.
    fn update_charge(&mut self) {
        self.charge
            .set(self.overhead_bytes() + self.reply_bytes + self.request_bytes);
    }

    /// Returns the memory of the entry buffer and the fixed cost of pending requests, in bytes.
    fn overhead_bytes(&self) -> usize {
        self.entries.memory_bytes() + self.requests * REQUEST_BYTES
    }

    /// Sets the tracker that notifies the hub when the ack floor needs to be written to the log.
    pub fn set_ack_floor_tracker(&mut self, ack_floor_tracker: AckFloorTracker) {
        self.ack_floor_tracker = ack_floor_tracker;
    }

    /// Returns the ack floor as this outbox knows it, which may be ahead of the log: the first unacknowledged
    /// message's id minus 1, or the last assigned id if there is no such message. Returns `None` for an
    /// unreliable session or a freed outbox.
    pub fn ack_floor(&self) -> Option<SequenceId> {
        if !self.subprotocol.is_reliable() || self.is_freed {
            return None;
        }
        match self.first_unacknowledged() {
            Some((first, _)) => Some(first - 1),
            None => Some(self.ids.last()),
        }
    }

    /// Takes the pending ack floor update, if any, and returns the floor. The caller must write it to the
    /// log, for example as part of the record of a client's request. An update is pending if the floor has
    /// advanced since it was last taken, or if `on_ack_floor_lost` has been called since.
    ///
    /// Returns `None`, and leaves the update pending, if messages have expired unsent and the log does not
    /// have their number yet. That number must be logged with the floor, and only an `Acked` record has a
    /// field for it. So the update is left to `take_queued_ack_floor`, whose caller builds such a record.
    pub fn take_ack_floor(&mut self) -> Option<SequenceId> {
        let is_pending =
            !self.departures.has_unlogged_expiry && self.ack_floor_tracker.take_pending();
        if is_pending { self.ack_floor() } else { None }
    }

    /// Takes the pending ack floor update, if any, for an `Acked` record. Call it right after removing the
    /// session from the hub's `AckFloorQueue`, which lists the sessions that need an update.
    ///
    /// Unlike `take_ack_floor`, this returns the floor even if messages have expired unsent. So the caller
    /// must put their number, `counts().expired`, into the record too.
    pub fn take_queued_ack_floor(&mut self) -> Option<SequenceId> {
        self.ack_floor_tracker.on_dequeued();
        self.departures.has_unlogged_expiry = false;
        self.take_ack_floor()
    }

    /// Requests another ack floor update, because the last one may not have reached the log.
    pub fn on_ack_floor_lost(&mut self) {
        self.ack_floor_tracker.on_update_lost();
    }

    /// Records that the session has passed to another boot, by a restart or a move. The client may have
    /// acknowledged more than the log shows, so the limits are doubled until it has acknowledged all restored
    /// messages (R14).
    pub fn on_restored(&mut self) {
        self.restored_up_to = Some(self.ids.last());
    }

    /// Returns the state of the sequence id generator, for a checkpoint.
    pub fn sequence_ids(&self) -> SequenceIdGenerator {
        self.ids
    }

    /// Starts the resume check, unless it is running already.
    ///
    /// Call this once no other gateway or earlier process can send to the client. From then on, the client
    /// can know only the ids that were assigned before this call, and those that this outbox sends later. A
    /// sequence ack of a higher id reveals a rollback (R12).
    ///
    /// Sending new messages could make such an id look valid. Set `should_withhold` to prevent that if the
    /// log may have been rolled back unnoticed. The outbox then sends one message, to prompt a sequence ack,
    /// and any others that the client may already have seen. Further messages wait until the ack arrives, a
    /// timeout passes, or the outbox is half full or closing.
    pub fn start_resume_check(&mut self, should_withhold: bool) {
        if self.resume_check.is_none() {
            let check = ResumeCheck::new(self.ids.last(), should_withhold);
            self.resume_check = Some(Box::new(check));
        }
    }

    /// Makes the resume check, if there is one, wait longer for the client's first sequence ack.
    pub fn expect_slow_ack(&mut self) {
        if let Some(check) = &mut self.resume_check {
            check.expect_slow_ack();
        }
    }

    /// Cancels the resume check. Call it if another gateway or process may have sent messages to the client,
    /// whose ids the check would wrongly reject, or if the client has shown in another way which ids it has
    /// received.
    pub fn cancel_resume_check(&mut self) {
        self.resume_check = None;
    }

    /// Iterates over the unacknowledged messages, oldest first. Skips those that had expired when they were
    /// due to be sent.
    pub fn unacknowledged(&self) -> impl Iterator<Item = (SequenceId, &Arc<SharedMessage>)> {
        self.entries.messages()
    }

    /// Returns the oldest unacknowledged message and its id.
    pub fn first_unacknowledged(&self) -> Option<(SequenceId, &Arc<SharedMessage>)> {
        self.unacknowledged().next()
    }

    /// Assigns the next sequence id to a message and queues it, unless the outbox is freed. Limits are not
    /// enforced here (R5). Returns the writer to wake, if any.
    pub fn deliver(&mut self, message: &Arc<SharedMessage>) -> Option<Waker> {
        let id = self.ids.next(message.payload_bytes());
        self.delivery_count += 1;
        if self.is_freed {
            self.departures.discarded += 1;
            return None;
        }
        self.content_bytes += message.content_bytes();
        let old_memory_bytes = self.entries.memory_bytes();
        self.entries.push(id, Arc::clone(message));
        if self.entries.memory_bytes() != old_memory_bytes {
            self.update_charge();
        }
        self.writer_waker.take()
    }

    /// Like calling [`Outbox::deliver`] for each message of `burst`, but stores one run for each range of
    /// consecutive ids. That is usually one for the whole burst.
    pub fn deliver_burst(&mut self, burst: &Arc<Burst>) -> Option<Waker> {
        let messages = burst.messages();
        let mut first_id = self.ids.next(messages.first()?.payload_bytes());
        let mut start = 0;
        for (index, message) in messages.iter().enumerate().skip(1) {
            let id = self.ids.next(message.payload_bytes());
            if id != first_id + (index - start) as u64 {
                self.entries.push_range(first_id, burst, start..index);
                first_id = id;
                start = index;
            }
        }
        self.entries
            .push_range(first_id, burst, start..messages.len());
        self.delivery_count += messages.len() as u64;
        if self.is_freed {
            self.free();
            return None;
        }
        self.content_bytes += burst.content_bytes();
        self.update_charge();
        self.writer_waker.take()
    }

    /// Queues a reply after all messages delivered so far, except those that `hold_messages` holds back. The
    /// reply is dropped if no socket is attached, or if the socket is closing or belongs to a raw client.
    /// Returns the writer to wake, if any.
    pub fn reply(&mut self, message: Downstream) -> Option<Waker> {
        let (index, after_deliveries) = match self.replies.back() {
            Some(&Reply {
                after_deliveries,
                content: ReplyContent::Hold,
            }) => (self.replies.len() - 1, after_deliveries),
            _ => (self.replies.len(), self.delivery_count),
        };
        self.insert_reply(index, after_deliveries, ReplyContent::Message(message))
    }

    /// Like `reply`, but ahead of all messages and replies that have not been handed to the writer.
    pub fn reply_first(&mut self, message: Downstream) -> Option<Waker> {
        self.insert_reply(self.replies_sent, 0, ReplyContent::Message(message))
    }

    /// Queues `Connected` for the socket that has opened the session. Its writer has not started yet.
    pub fn announce(&mut self, connected: Downstream) {
        self.is_first_socket = true;
        self.reply_first(connected);
    }

    /// Returns true if no byte of the message that `announce` has queued can have left the gateway. The client then
    /// has no reconnection token.
    pub fn is_unannounced(&self) -> bool {
        let first = self.replies.front().map(|reply| &reply.content);
        self.is_first_socket
            && self.replies_sent == 0
            && matches!(
                first,
                Some(ReplyContent::Message(Downstream::Connected { .. }))
            )
    }

    /// Holds back the messages that are delivered from now on, until `release_messages` is called. Replies
    /// that are queued meanwhile are sent before those messages. This lets a join's ack precede the messages
    /// of its rewind.
    pub fn hold_messages(&mut self) {
        // `insert_reply` takes the writer's waker, for its caller to wake. The marker gives the writer
        // nothing to send, so save the waker and put it back.
        let writer = self.writer_waker.take();
        self.insert_reply(self.replies.len(), self.delivery_count, ReplyContent::Hold);
        self.writer_waker = writer;
    }

    /// Ends the effect of `hold_messages`, if any. Returns the writer to wake, if any.
    pub fn release_messages(&mut self) -> Option<Waker> {
        let index = self
            .replies
            .iter()
            .rposition(|reply| matches!(reply.content, ReplyContent::Hold))?;
        self.reply_bytes -= self.replies.remove(index)?.memory_bytes();
        self.writer_waker.take()
    }

    /// Queues a WebSocket ping after all replies so far. Does nothing if the queued replies have reached
    /// `RequestLimits::reply_bytes_max`. Returns the writer to wake, if any.
    pub fn ping(&mut self, ping: Ping) -> Option<Waker> {
        if self.reply_bytes >= self.request_limits.reply_bytes_max {
            return None;
        }
        self.unanswered_pings = self.unanswered_pings.saturating_add(1);
        let after_deliveries = self.replies.back().map_or(0, |last| last.after_deliveries);
        self.insert_reply(
            self.replies.len(),
            after_deliveries,
            ReplyContent::Ping(ping),
        )
    }

    /// Returns true if the queued messages exceed the limits, which are doubled for a while after a restart
    /// or a move (R14).
    pub fn is_over_limits(&self) -> bool {
        let is_over = |factor| {
            self.entries.len() > self.limits.messages_max.saturating_mul(factor)
                || self.content_bytes > self.limits.bytes_max.saturating_mul(factor)
        };
        // This runs twice per delivery, so the common case is checked first.
        is_over(1) && (self.restored_up_to.is_none() || is_over(2))
    }

    /// Returns the limits on the queued messages.
    pub fn limits(&self) -> OutboxLimits {
        self.limits
    }

    /// Returns how many more messages, and how many more bytes, can be queued within the outbox's normal (not
    /// doubled) limits.
    pub fn free_capacity(&self) -> OutboxLimits {
        OutboxLimits {
            messages_max: self.limits.messages_max.saturating_sub(self.entries.len()),
            bytes_max: self.limits.bytes_max.saturating_sub(self.content_bytes),
        }
    }

    /// Returns the payload and metadata of the queued messages, in bytes.
    pub fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    /// Returns the memory that is attributed to this outbox: its own, plus a fraction of each shared message.
    /// It visits every message, so call it only when the memory budget is exceeded.
    pub fn usage(&self) -> Usage {
        let mut usage = Usage::exclusive(self.charge.bytes());
        let discount_max = if self.is_attached {
            SHARED_DISCOUNT_MAX
        } else {
            1
        };
        for message in self.entries.held_messages() {
            let holders = message.holder_count();
            let bytes = (message.message_bytes() + message.encoded_bytes()).div_ceil(holders);
            usage += Usage {
                bytes,
                weight: bytes.div_ceil(holders.min(discount_max)),
            };
        }
        usage
    }

    /// Returns the number of queued messages.
    pub fn message_count(&self) -> usize {
        self.entries.len()
    }

    /// Attaches a new socket and returns its id. Disconnects the previous socket, if any. Transmission
    /// restarts at the first unacknowledged message, and unwritten replies are dropped.
    pub fn attach(&mut self) -> AttachId {
        if let Some(check) = &mut self.resume_check {
            check.on_attach();
        }
        self.release_socket();
        self.attach_id.0 += 1;
        self.is_attached = true;
        self.attach_id
    }

    /// Detaches the socket if it is the attached one, and returns true in that case.
    pub fn detach(&mut self, attach_id: AttachId) -> bool {
        let is_current = self.is_current(attach_id);
        if is_current {
            self.release_socket();
        }
        is_current
    }

    /// Detaches the current socket, if any, drops its replies, and wakes its reader and writer. The next
    /// socket starts at the first unacknowledged message.
    pub fn release_socket(&mut self) {
        self.is_attached = false;
        self.cursor = 0;
        self.replies = VecDeque::new();
        self.replies_sent = 0;
        self.reply_bytes = 0;
        self.unanswered_pings = 0;
        self.early_ack = None;
        self.is_first_socket = false;
        self.closing = None;
        self.update_charge();
        let wakers = [
            self.writer_waker.take(),
            self.reader_waker.take(),
            self.blocked_writer_waker.take(),
        ];
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
    }

    /// Returns true if a socket is attached.
    pub fn is_attached(&self) -> bool {
        self.is_attached
    }

    /// Returns the id of the attached socket, if any.
    pub fn attached_socket(&self) -> Option<AttachId> {
        self.is_attached.then_some(self.attach_id)
    }

    /// Returns true if no socket was attached after the one with this id.
    pub fn is_latest(&self, attach_id: AttachId) -> bool {
        self.attach_id == attach_id
    }

    /// Returns true if the socket with this id is the attached one.
    pub fn is_current(&self, attach_id: AttachId) -> bool {
        self.is_attached && self.attach_id == attach_id
    }

    /// Requests that the attached socket be closed. An earlier close request takes precedence. Returns the
    /// writer to wake, if any.
    pub fn close(&mut self, closing: CloseRequest) -> Option<Waker> {
        if !self.is_attached {
            return None;
        }
        self.closing.get_or_insert_with(|| Box::new(closing));
        if let Some(blocked) = self.blocked_writer_waker.take() {
            blocked.wake();
        }
        self.writer_waker.take()
    }

    fn closing(&self) -> Option<CloseRequest> {
        self.closing.as_deref().copied()
    }

    /// Drops all queued messages and discards future ones. Sequence ids are still assigned.
    pub fn free(&mut self) {
        self.is_freed = true;
        self.departures.discarded += self.entries.len() as u64;
        self.entries = Entries::default();
        self.content_bytes = 0;
        self.cursor = 0;
        self.update_charge();
    }

    /// Handles the end of the session: drops the queued messages and disconnects the socket. Does neither if
    /// the socket is already flushing before a close. Returns the writer to wake, if any.
    pub fn end(&mut self) -> Option<Waker> {
        if self.is_attached && matches!(self.closing(), Some(CloseRequest::AfterFlush(_))) {
            return None;
        }
        self.free();
        self.close(CloseRequest::Abort)
    }

    /// Subtracts resolved requests from the number and size of the pending requests, and wakes the reader if
    /// it may continue.
    pub fn resolve_requests(&mut self, requests: usize, bytes: usize) {
        self.requests = self.requests.saturating_sub(requests);
        self.request_bytes = self.request_bytes.saturating_sub(bytes);
        self.update_charge();
        self.wake_reader();
    }

    /// Sets the number and size of the pending requests to 0. Call it after all of the session's requests
    /// have been dropped.
    pub fn reset_requests(&mut self) {
        self.resolve_requests(self.requests, self.request_bytes);
    }

    /// Frees all messages up to and including `id`, and the entries of expired messages right after them. An
    /// `id` above the last assigned one frees all messages. Does nothing for an unreliable session.
    ///
    /// Also tells the freed messages' `DeliveryObserver`s. If `id` covers all messages from before a restart
    /// or a move, the outbox's doubled limits (R14) return to normal. Unlike `sequence_ack`, this requests no
    /// ack floor update.
    pub fn acknowledge(&mut self, id: SequenceId) {
        if !self.subprotocol.is_reliable() {
            return;
        }
        self.drop_up_to(id);
        if self.restored_up_to.is_some_and(|last| id >= last) {
            self.restored_up_to = None;
        }
        self.shrink_if_empty();
        if self.observers.is_some() {
            self.notify_acknowledged();
        }
    }

    /// Like `acknowledge`, for a transaction that acknowledges its input: the received messages up to `id`.
    /// If expired messages have been freed and the log does not have their number yet, it also requests an
    /// ack floor update, because only an `Acked` record can log that number.
    pub fn acknowledge_input(&mut self, id: SequenceId) {
        self.acknowledge(id);
        if self.departures.has_unlogged_expiry {
            self.on_ack_floor_lost();
        }
    }

    /// Handles the early ack, if any: a sequence ack of an id that this outbox had not assigned when the
    /// ack arrived. A client that has moved here can send one if its previous gateway was further ahead in
    /// the log.
    ///
    /// Call this when the `Attached` record that moves the session to this gateway is applied, because the
    /// outbox has then caught up. If `may_have_sent` is now true for the id, the ack is passed to
    /// `sequence_ack`. Otherwise it is kept, and frees nothing.
    pub fn apply_early_ack(&mut self) {
        if let Some(id) = self.early_ack
            && self.may_have_sent(id)
        {
            self.early_ack = None;
            self.sequence_ack(self.attach_id, id);
        }
    }

    // Methods called by the socket.

    /// Checks a sequence ack from the socket `attach_id`, before it is passed to `sequence_ack`. Returns
    /// false if it reveals a rollback (R12):
    ///
    /// * If that socket is no longer attached, or no resume check is running, returns true.
    /// * If the resume check rejects `id`, returns false. The check then rejects the socket's later acks too.
    /// * If the resume check accepts `id`, ends the check, wakes the writer to send any messages that waited
    ///   for the ack, and returns true.
    ///
    /// Whatever the result, if the socket is attached and `id` has not been assigned yet, the id is also kept
    /// for [`Outbox::apply_early_ack`].
    pub fn check_sequence_ack(&mut self, attach_id: AttachId, id: SequenceId) -> bool {
        if !self.is_current(attach_id) {
            return true;
        }
        if id > self.ids.last() {
            self.early_ack = Some(id);
        }
        let Some(check) = &mut self.resume_check else {
            return true;
        };
        if !check.accepts(id) {
            return false;
        }
        self.resume_check = None;
        if let Some(writer) = self.writer_waker.take() {
            writer.wake();
        }
        true
    }

    /// Returns true if the resume check is running and rejects an ack of `id` (R12). The check then rejects
    /// all later acks of the socket too. Unlike [`Outbox::check_sequence_ack`], an ack that passes does not
    /// end the check.
    pub fn rejects_sequence_ack(&mut self, id: SequenceId) -> bool {
        self.resume_check
            .as_mut()
            .is_some_and(|check| !check.accepts(id))
    }

    /// Returns true if the client may have received `id` from this log (R12): this outbox has assigned ids up
    /// to it, and the resume check, if any, accepts it. If the check rejects it, the check rejects all later
    /// acks of the socket too.
    pub fn may_have_sent(&mut self, id: SequenceId) -> bool {
        id <= self.ids.last() && !self.rejects_sequence_ack(id)
    }

    /// Handles a sequence ack, if it is from the attached socket: frees the acknowledged messages, and
    /// requests an ack floor update.
    pub fn sequence_ack(&mut self, attach_id: AttachId, id: SequenceId) {
        if !self.is_current(attach_id) {
            return;
        }
        let messages = self.entries.len();
        let bytes = self.content_bytes;
        self.acknowledge(id);
        let freed_messages = messages - self.entries.len();
        let freed_bytes = bytes - self.content_bytes;
        self.ack_floor_tracker
            .on_freed(freed_messages, freed_bytes, &self.limits);
    }

    /// Queues the response to a `ping` request from the socket `attach_id`, if that socket is still attached.
    /// The response is a `pong` message, not a WebSocket pong frame. It goes ahead of queued messages, but
    /// after the session's `Connected` message. Returns the writer to wake, if any.
    pub fn pong(&mut self, attach_id: AttachId) -> Option<Waker> {
        if !self.is_current(attach_id) {
            return None;
        }
        let waiting = self.replies.range(self.replies_sent..);
        let index = self.replies_sent
            + waiting
                .take_while(|reply| reply.after_deliveries == 0)
                .count();
        self.insert_reply(index, 0, ReplyContent::Message(Downstream::Pong))
    }

    /// Counts a WebSocket pong frame that answers a ping queued by `ping`. Returns false if this socket has
    /// no unanswered ping, so that a client can't make work for the hub with unsolicited pongs.
    pub fn on_pong(&mut self, attach_id: AttachId) -> bool {
        let is_expected = self.is_current(attach_id) && self.unanswered_pings > 0;
        if is_expected {
            self.unanswered_pings -= 1;
        }
        is_expected
    }

    /// Counts requests as pending when the socket passes them to the hub. `bytes` is their total size on
    /// the wire.
    pub fn add_requests(&mut self, requests: usize, bytes: usize) {
        self.requests += requests;
        self.request_bytes += bytes;
        self.update_charge();
    }

    /// Returns the number of requests that have been read but not resolved.
    pub fn pending_requests(&self) -> usize {
        self.requests
    }

    /// Returns true if this socket may continue reading. At a limit on pending requests or replies, returns
    /// false and wakes `waker` when reading may resume. For a socket that is no longer attached, returns
    /// false and never wakes `waker`.
    pub fn may_read(&mut self, attach_id: AttachId, waker: &Waker) -> bool {
        let is_current = self.is_current(attach_id);
        if is_current && !self.is_within_request_limits() {
            self.reader_waker = Some(waker.clone());
            return false;
        }
        is_current
    }

    /// Inserts a reply at `index` in `replies`, and returns the writer to wake, if any. Drops the reply if no
    /// socket is attached, or if the socket is closing or belongs to a raw client.
    fn insert_reply(
        &mut self,
        index: usize,
        after_deliveries: u64,
        content: ReplyContent,
    ) -> Option<Waker> {
        if !self.is_attached
            || self.closing.is_some()
            || self.subprotocol.encoding() == Encoding::Raw
        {
            return None;
        }
        let reply = Reply {
            after_deliveries,
            content,
        };
        self.reply_bytes += reply.memory_bytes();
        self.replies.insert(index, reply);
        self.update_charge();
        self.writer_waker.take()
    }

    fn shrink_if_empty(&mut self) {
        self.entries.shrink_if_empty();
        self.update_charge();
    }

    /// Removes the entries up to and including `id`, and the entries of expired messages right after them.
    fn drop_up_to(&mut self, id: SequenceId) {
        while let Some(removed) = self.entries.pop_run(id) {
            let count = match removed {
                Removed::Expired => {
                    self.departures.expired += 1;
                    self.departures.has_unlogged_expiry = true;
                    1
                }
                Removed::Messages {
                    count,
                    content_bytes,
                } => {
                    self.content_bytes -= content_bytes;
                    count
                }
            };
            self.departures.removed += count as u64;
            self.cursor = self.cursor.saturating_sub(count);
        }
    }

    /// Returns true if the pending requests and replies are below their limits, so that the socket may be
    /// read.
    pub fn is_within_request_limits(&self) -> bool {
        self.requests < self.request_limits.requests_max
            && self.request_bytes < self.request_limits.request_bytes_max
            && self.reply_bytes < self.request_limits.reply_bytes_max
    }

    /// Wakes a reader that has stopped at a limit, if the pending requests and replies are below their limits
    /// again.
    fn wake_reader(&mut self) {
        if self.is_within_request_limits()
            && let Some(reader) = self.reader_waker.take()
        {
            reader.wake();
        }
    }
}
