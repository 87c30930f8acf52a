//! A session's outbox (send buffer), which keeps each message until the client has acknowledged it. If the connection
//! drops, the outbox sends the unacknowledged messages again on the next socket.
//!
//! # Example
//!
//! The outbox gives each message the session's next sequence id. The client confirms all messages up to an id with a
//! sequence ack. The cursor marks the next message to send.
//!
//! | Event | Messages in the outbox | Cursor |
//! |---|---|---|
//! | The hub delivers three messages to the outbox | 1, 2, 3 | at 1 |
//! | The socket's writer sends all three | 1, 2, 3 | after 3 |
//! | The client acknowledges 1 | 2, 3 | after 3 |
//! | The socket is lost | 2, 3 | at 2 |
//! | The client resumes, and the writer sends 2 and 3 again | 2, 3 | after 3 |
//! | The client acknowledges 3 | none | at the next message to arrive |
//!
//! Losing the socket moves the cursor back to the first unacknowledged message, so redelivery needs no separate
//! code. If the client already had message 2, it recognizes the sequence id and drops the second copy.
//!
//! # Who uses an outbox
//!
//! * The hub adds messages. It also adds replies, which are control messages such as acks, and may ask to close the
//!   socket.
//! * The socket's writer takes what is to be sent. The outbox is the only state that the hub and the writer share.
//! * The socket's reader passes on the client's sequence acks, and counts the client's pending requests.
//!
//! The outbox is the session's only outgoing queue, so a slow socket fills nothing else.
//!
//! This file has the messages, which outlive a socket. `socket.rs` has what ends with the socket, such as its replies
//! and a pending close.
//!
//! # Exceptions
//!
//! * An outbox never drops a message to make room. If the outbox exceeds its limits, the hub ends the session (R9). The
//!   default limits are 30,000 messages and 32 MiB. After a restart, they are doubled until the client has caught up
//!   (R14).
//! * A session without a reliable subprotocol gets no redelivery. Its outbox frees each message once it is written.
//! * A reliable session's outbox skips a message whose time to live has run out.
//! * A `latest` message replaces an earlier one, whose sequence id is then skipped. See `latest.rs`. Such
//!   messages also wait for a slow link, and may be sent as deltas. See `values`.
//! * Sequence ids sometimes jump, to prompt a sequence ack (R2).
//! * The log may have been rolled back, for example to a disk snapshot (R12). So after a restart, or a move to another
//!   gateway, the outbox runs the resume check. The check rejects a sequence ack whose id the client can't have
//!   received from this log, and the session then ends. The first sequence ack that passes ends the check. See
//!   `resume_check.rs`.

mod counts;
mod deflated_bodies;
mod deflation;
mod entries;
mod item;
mod latest;
mod notices;
mod observer;
mod ping;
mod replies;
mod resume_check;
mod sequence_ids;
mod shared_message;
mod shared_work;
mod socket;
mod state_acks;
#[cfg(test)]
mod tests;
mod totals;
mod transmit;
mod values;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::Waker;

use parking_lot::Mutex;

use super::{
    AckFloorTracker, MemoryBudget, MemoryCharge, OutboxLimits, RequestLimits, Urgency, Usage,
};
use crate::log::{MessageRef, SequenceIdGenerator, StoredRun};
use crate::wire::{SequenceId, Subprotocol};
use counts::Departures;
use entries::{Entries, OutboxEntry, Removed};
use latest::LatestIndex;
use notices::Notices;
use resume_check::ResumeCheck;
use socket::{PackedRequestLimits, Socket, Stage};

pub use deflation::Deflation;
pub use entries::DELIVERY_BYTES;
pub use item::SentItem;
pub use notices::MembershipChange;
pub use observer::{DeliveryObserver, OBSERVED_DELIVERIES_MAX};
pub use ping::Ping;
pub use resume_check::FIRST_ACK_WAIT_MS;
pub use shared_message::{BURST_BYTES_MAX, BURST_MESSAGES_MAX, Burst, DeltaTask, SharedMessage};
pub use socket::{AttachId, CloseRequest, SocketTimes, Transport};
pub use totals::{ClientState, SessionCounters, SessionTotals};
pub use transmit::{ReaderEvent, TransmitStatus};
pub use values::{DeltaSizes, PacingPing};

/// An outbox shared by a hub and a socket's writer. The lock is held briefly, and never across I/O.
pub type SharedOutbox = Arc<Mutex<Outbox>>;

/// The approximate memory of a pending request in bytes, excluding its frame.
const REQUEST_BYTES: usize = 256;

/// Caps the discount for shared messages in `Usage::weight`, the size by which eviction ranks sessions.
///
/// If N outboxes hold a message of B bytes, it adds B / N to each one's `Usage::bytes`, but only B / N /
/// min(N, `SHARED_DISCOUNT_MAX`) to its weight, because evicting one of the sessions does not free the
/// message. Without the cap, sessions could avoid eviction by sharing their messages widely. A session without
/// a socket gets no discount, because it is not about to free its messages.
const SHARED_DISCOUNT_MAX: usize = 16;

/// The queue of messages and replies for one session's client.
///
/// A delivery adds a message to the outbox, as an entry. The entry's delivery number is the number of deliveries before
/// it. The cursor marks the next entry to send.
///
/// ```text
/// entries   | acknowledged, freed | sent, not acknowledged | not sent |
///                                 ^ base_number            ^ cursor   ^ delivery_count
/// ```
///
/// A burst is a session's consecutive publishes to one group. The entries of a burst are stored together; see
/// `entries.rs`.
///
/// The fields that a delivery touches come first, up to the start of `socket`, and must stay in this order: with many
/// sessions, cache misses dominate the cost of a delivery.
#[derive(Debug)]
#[repr(C)]
pub struct Outbox {
    entries: Entries,
    ids: SequenceIdGenerator,
    /// The total number of deliveries, which is also the delivery number of the next one.
    delivery_count: u64,
    /// The payloads and metadata of the queued messages, and the memory of `notices`, in bytes. `on_added` and
    /// `on_removed` change it.
    content_bytes: usize,
    /// The number of entries that are not in holes. `on_added` and `on_removed` change it.
    message_count: u32,
    request_limits: PackedRequestLimits,
    limits: OutboxLimits,
    /// The totals of the session's hub, while it has the session.
    counters: Option<Arc<SessionCounters>>,
    /// One more than the last id that was assigned before a restart or a move to another gateway. The outbox's limits
    /// are doubled until the client has acknowledged all lower ids (R14). `None` while the normal limits apply.
    restored_below: Option<NonZeroU64>,
    /// True once `free` has dropped the messages, usually because the session is ending. Ids are still
    /// assigned, but messages are not stored.
    is_freed: bool,
    /// A copy of `SessionFeatures::is_extended` for the socket's reader, which has no access to the session.
    pub(crate) is_extended: bool,
    subprotocol: Subprotocol,
    /// True if another gateway holds the session.
    is_remote: bool,
    /// True once the session has ended.
    has_ended: bool,
    /// True if the session is finishing its last requests, or ending.
    is_ending: bool,
    /// The fill level that `counters` has for this outbox, in thousandths.
    fill_level: u16,
    socket: Socket,
    ack_floor_tracker: AckFloorTracker,
    /// Counts the messages that have left the outbox, for the delivery audit.
    departures: Departures,
    /// The number of requests that have been read but not resolved.
    requests: u32,
    /// The total size of the unresolved requests on the wire, in bytes.
    request_bytes: u32,
    /// The id of the newest socket, even if it is no longer attached.
    attach_id: AttachId,
    /// The outbox's own memory, as counted against the memory budget.
    charge: MemoryCharge,
    /// The observers of the deliveries that are being traced, if any.
    observers: Option<Box<observer::Observers>>,
    /// The resume check, which detects a rollback from the client's first sequence ack after a restart or a
    /// move (R12). Set while that ack is awaited.
    resume_check: Option<Box<ResumeCheck>>,
    notices: Option<Box<Notices>>,
    latest: Option<Box<LatestIndex>>,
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
            counters: None,
            is_remote: false,
            has_ended: false,
            is_ending: false,
            fill_level: 0,
            restored_below: None,
            request_limits: request_limits.into(),
            ids: SequenceIdGenerator::default(),
            ack_floor_tracker: AckFloorTracker::default(),
            departures: Departures::default(),
            entries: Entries::default(),
            content_bytes: 0,
            message_count: 0,
            delivery_count: 0,
            requests: 0,
            request_bytes: 0,
            attach_id: AttachId::default(),
            socket: Socket::default(),
            is_extended: false,
            is_freed: false,
            charge: MemoryCharge::default(),
            observers: None,
            resume_check: None,
            notices: None,
            latest: None,
        }
    }

    /// Restores an outbox from a checkpoint, with no socket attached. `unacknowledged` is ordered oldest
    /// first, and `find` returns its messages. A run takes one entry if its messages are in one shared [`Burst`].
    pub fn restore(
        subprotocol: Subprotocol,
        limits: OutboxLimits,
        request_limits: RequestLimits,
        ids: SequenceIdGenerator,
        unacknowledged: &[StoredRun],
        find: impl Fn(MessageRef) -> Option<Arc<SharedMessage>>,
    ) -> Self {
        let mut outbox = Self::new(subprotocol, limits, request_limits);
        outbox.ids = ids;
        for run in unacknowledged {
            let mut index = 0;
            while index < run.message_count() {
                let (id, message_ref) = run.message(index);
                index += match find(message_ref) {
                    Some(message) => outbox.restore_from(id, message, run.message_count() - index),
                    None => 1,
                };
            }
        }
        outbox.delivery_count = outbox.entries.len() as u64;
        outbox
    }

    /// Queues `message` and those that follow it in its burst, at most `count_max` in all. Returns their number.
    fn restore_from(
        &mut self,
        id: SequenceId,
        message: Arc<SharedMessage>,
        count_max: usize,
    ) -> usize {
        if count_max > 1
            && let Some((burst, start)) = message.place_in_burst()
        {
            let range = start..burst.messages().len().min(start + count_max);
            let messages = &burst.messages()[range.clone()];
            let content_bytes = messages.iter().map(|message| message.content_bytes()).sum();
            self.entries.push_range(id, &burst, range);
            self.on_added(messages.len(), content_bytes);
            return messages.len();
        }
        let content_bytes = message.content_bytes();
        self.entries.push(id, message);
        self.on_added(1, content_bytes);
        1
    }

    /// Charges the outbox's memory to `budget` from now on.
    pub fn charge_to(&mut self, budget: &Arc<MemoryBudget>) {
        self.charge = MemoryCharge::new(budget);
        self.update_charge();
    }

    /// Updates the memory that entries, replies and requests count against the budget. Message content is
    /// left out, because each `SharedMessage` counts its own.
    fn update_charge(&mut self) {
        self.charge
            .set(self.overhead_bytes() + self.socket.replies.bytes() + self.request_bytes as usize);
    }

    /// Returns the memory of the entry buffer, the kept notices and the socket's state for values, and the fixed cost of
    /// pending requests, in bytes.
    fn overhead_bytes(&self) -> usize {
        self.entry_bytes()
            + self.notice_bytes()
            + self.values_bytes()
            + self.pending_requests() * REQUEST_BYTES
    }

    /// Returns the memory of the entry buffer and its index, in bytes.
    pub(crate) fn entry_bytes(&self) -> usize {
        self.entries.memory_bytes() + self.latest_bytes()
    }

    /// Returns what the outbox itself is charged, in bytes. Its messages are charged separately.
    pub(crate) fn charged_bytes(&self) -> usize {
        self.charge.bytes()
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
        let floor = match self.first_unacknowledged() {
            Some((first, _)) => first - 1,
            None => self.ids.last(),
        };
        Some(floor.min(self.ack_floor_max()))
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
    /// session from the list for `urgency` in the hub's `AckFloorQueue`, which lists the sessions that need an update.
    ///
    /// Unlike `take_ack_floor`, this returns the floor even if messages have expired unsent. So the caller
    /// must put their number, `counts().expired`, into the record too.
    pub fn take_queued_ack_floor(&mut self, urgency: Urgency) -> Option<SequenceId> {
        self.ack_floor_tracker.on_dequeued(urgency);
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
        self.restored_below = Some(NonZeroU64::MIN.saturating_add(self.ids.last()));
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
        self.count_walk();
        self.entries.messages()
    }

    /// Like `unacknowledged`, a run at a time. Each comes as a checkpoint stores it, and with its messages.
    pub fn unacknowledged_runs(&self) -> impl Iterator<Item = (StoredRun, &[Arc<SharedMessage>])> {
        self.count_walk();
        self.entries.runs().map(|(first_id, messages)| {
            let followers = messages.len() - 1;
            let run = StoredRun {
                first_id,
                first: messages[0].message_ref(),
                followers: followers as u8,
            };
            debug_assert_eq!(run.message(followers).1, messages[followers].message_ref());
            (run, messages)
        })
    }

    /// Returns the oldest unacknowledged message and its id.
    pub fn first_unacknowledged(&self) -> Option<(SequenceId, &Arc<SharedMessage>)> {
        self.entries.messages().next()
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
        let old_memory_bytes = self.entries.memory_bytes();
        self.entries.push(id, Arc::clone(message));
        self.on_added(1, message.content_bytes());
        if self.entries.memory_bytes() != old_memory_bytes {
            self.update_charge();
        }
        self.socket.writer_waker.take()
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
        self.on_added(messages.len(), burst.content_bytes());
        if self.is_freed {
            self.free();
            return None;
        }
        self.update_charge();
        self.socket.writer_waker.take()
    }

    /// Returns true if the queued messages exceed the limits, which are doubled for a while after a restart
    /// or a move (R14).
    pub fn is_over_limits(&self) -> bool {
        let is_over = |factor| {
            self.message_count() > self.limits.messages_max.saturating_mul(factor)
                || self.content_bytes > self.limits.bytes_max.saturating_mul(factor)
        };
        // This runs twice per delivery, so the common case is checked first.
        is_over(1) && (self.restored_below.is_none() || is_over(2))
    }

    /// Returns the limits on the queued messages.
    pub fn limits(&self) -> OutboxLimits {
        self.limits
    }

    /// Returns how much a rewind may add now, by the outbox's normal (not doubled) limits.
    pub fn rewind_limits(&self) -> OutboxLimits {
        self.limits
            .for_rewind(self.message_count(), self.content_bytes)
    }

    /// Returns the payload and metadata of the queued messages, in bytes.
    pub fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    /// Returns the memory that is attributed to this outbox: its own, plus a fraction of each shared message.
    /// It visits every message, so call it only when the memory budget is exceeded.
    pub fn usage(&self) -> Usage {
        self.count_walk();
        let mut usage = Usage::exclusive(self.charge.bytes());
        let discount_max = if self.socket.is_attached() {
            SHARED_DISCOUNT_MAX
        } else {
            1
        };
        let of_socket = self.spares().chain(self.bases());
        let of_socket = of_socket.map(|message| (message, message.holder_count(None)));
        for (message, holders) in self.entries.held_messages().chain(of_socket) {
            let bytes = (message.message_bytes() + message.encoded_bytes()).div_ceil(holders);
            usage += Usage {
                bytes,
                weight: bytes.div_ceil(holders.min(discount_max)),
            };
        }
        usage
    }

    /// Returns the number of queued messages.
    #[inline]
    pub fn message_count(&self) -> usize {
        self.message_count as usize
    }

    /// Treats the queued messages that `is_skipped` selects as expired. It is called once for each, oldest first.
    pub fn skip(&mut self, is_skipped: impl FnMut(&SharedMessage) -> bool) {
        self.count_walk();
        self.drop_spares();
        let content_bytes = self.entries.skip(is_skipped);
        self.on_removed(0, content_bytes);
        self.update_charge();
    }

    /// Drops all queued messages and discards future ones. Sequence ids are still assigned.
    pub fn free(&mut self) {
        self.is_freed = true;
        self.notices = None;
        self.latest = None;
        self.drop_spares();
        self.entries = Entries::default();
        let discarded = self.message_count();
        self.departures.discarded += discarded as u64;
        self.on_removed(discarded, self.content_bytes);
        self.socket.cursor = 0;
        self.update_charge();
    }

    /// Returns true if no client can resume the session, because it has ended or ends with its socket.
    pub fn is_final(&self) -> bool {
        self.has_ended || !self.subprotocol.is_reliable()
    }

    /// Handles the end of the session: drops the queued messages and disconnects the socket. Does neither if
    /// the socket is already flushing before a close. Returns the writer to wake, if any.
    pub fn end(&mut self) -> Option<Waker> {
        self.has_ended = true;
        if self.socket.is_attached()
            && matches!(self.socket.closing(), Some(CloseRequest::AfterFlush(_)))
        {
            // No resume check can follow now, so the messages need not wait for the session to come back.
            self.set_remote(false);
            return None;
        }
        self.free();
        self.close(CloseRequest::Abort)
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
        self.drop_notices_before(id);
        self.drop_up_to(id);
        if self.restored_below.is_some_and(|end| id >= end.get() - 1) {
            self.restored_below = None;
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
    /// outbox has then caught up. If the id now passes `verify_sequence_id`, the ack is passed to
    /// `sequence_ack`. Otherwise it is kept, and frees nothing.
    pub fn apply_early_ack(&mut self) {
        if let Some(&id) = self.socket.early_ack.as_deref()
            && self.verify_sequence_id(id)
        {
            self.socket.early_ack = None;
            self.sequence_ack(self.attach_id, id);
        }
    }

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
            self.socket.early_ack = Some(Box::new(id));
        }
        let Some(check) = &mut self.resume_check else {
            return true;
        };
        if !check.verify(id) {
            return false;
        }
        self.resume_check = None;
        if let Some(writer) = self.socket.writer_waker.take() {
            writer.wake();
        }
        true
    }

    /// Passes an ack of `id` to the resume check, if it is running, and returns true if that rejects it (R12). The
    /// check then rejects all later acks of the socket too. Unlike [`Outbox::check_sequence_ack`], an ack that passes
    /// does not end the check.
    pub fn detect_rollback(&mut self, id: SequenceId) -> bool {
        self.resume_check
            .as_mut()
            .is_some_and(|check| !check.verify(id))
    }

    /// Returns true if the client may have received `id` from this log (R12): this outbox has assigned ids up
    /// to it, and the resume check, if any, accepts it. If the check rejects it, the check rejects all later
    /// acks of the socket too.
    pub fn verify_sequence_id(&mut self, id: SequenceId) -> bool {
        id <= self.ids.last() && !self.detect_rollback(id)
    }

    /// Handles a sequence ack, if it is from the attached socket: frees the acknowledged messages, and
    /// requests an ack floor update.
    pub fn sequence_ack(&mut self, attach_id: AttachId, id: SequenceId) {
        if !self.is_current(attach_id) {
            return;
        }
        let messages = self.message_count();
        let bytes = self.content_bytes;
        self.acknowledge(id);
        let freed_messages = messages - self.message_count();
        let freed_bytes = bytes - self.content_bytes;
        self.ack_floor_tracker
            .on_freed(freed_messages, freed_bytes, &self.limits);
    }

    fn shrink_if_empty(&mut self) {
        if self.entries.len() == 0 {
            self.entries.shrink_if_empty();
            self.latest = None;
        }
        self.update_charge();
    }

    /// Returns false if the first entry must stay even if it has expired, because the ack floor can't pass it yet.
    fn may_drop_first(&self) -> bool {
        let is_within_floor = |entry: OutboxEntry<'_>| entry.id <= self.ack_floor_max();
        self.notices.is_none() || self.entries.get(0).is_some_and(is_within_floor)
    }

    /// Removes the entries up to and including `id`, and the holes and the entries of expired messages right after them.
    fn drop_up_to(&mut self, id: SequenceId) {
        let mut removed_count = 0;
        let mut removed_bytes = 0;
        while self.may_drop_first()
            && let Some(removed) = self.entries.pop_run(id)
        {
            let count = match removed {
                Removed::Expired => {
                    self.departures.expired += 1;
                    self.departures.has_unlogged_expiry = true;
                    1
                }
                Removed::Hole(len) => {
                    self.socket.cursor = self.socket.cursor.saturating_sub(len);
                    continue;
                }
                Removed::Messages {
                    count,
                    content_bytes,
                } => {
                    removed_bytes += content_bytes;
                    if self.socket.cursor > 0 {
                        self.socket.stage = Stage::Delivered;
                    }
                    count
                }
            };
            removed_count += count;
            self.socket.cursor = self.socket.cursor.saturating_sub(count);
        }
        self.departures.removed += removed_count as u64;
        self.on_removed(removed_count, removed_bytes);
    }
}
