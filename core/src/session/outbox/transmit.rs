//! The side of an outbox that the socket's writer uses: encodes queued items into frames, and requeues those
//! left unwritten. An item is a message, or a reply such as an ack, which has no sequence id. A
//! transmission is the output of one call to `Outbox::transmit`.
//!
//! Each message has an entry in the outbox. Its delivery number is the number of
//! messages that were delivered to the session before it. The cursor is the index of the next entry to
//! transmit.

use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::BytesMut;

use super::item::{Format, Item, SentItem, Wait, write_message, write_ping};
use super::replies::ReplyContent;
use super::values::Value;
use super::{AttachId, CloseRequest, DeltaSizes, Outbox, SharedMessage};
use crate::log::{CurrentTime, Time};
use crate::wire::{
    Close, CompressedSizes, Downstream, Encoding, GroupName, SequenceId, UnwrittenBytes,
    encode_downstream,
};

/// The writer's next step after [`Outbox::transmit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransmitStatus {
    /// Write the bytes, then call again; after a partial write call [`Outbox::requeue`] first.
    Frames,
    /// Write the bytes. No further call is needed until the `waker` passed to `transmit` is woken. After a
    /// partial write, continue as for `Frames`.
    LastFrames,
    /// Nothing to write. Call again when the `waker` passed to `transmit` is woken. If
    /// `Outbox::withheld_until` or `Outbox::check_close_deadline` returns a time, also call again at that time, for
    /// which there is no wake-up.
    Idle,
    /// Nothing to write, because the next message has yet to be deflated. Call [`Outbox::claim_deflations`].
    NeedsDeflation,
    /// Nothing to write, because the next message's delta has yet to be computed. Call [`Outbox::claim_deltas`].
    NeedsDelta,
    /// Send this close frame and stop.
    Close(Close),
    /// Drop the socket without a close frame.
    Abort,
}

/// What [`Outbox::poll_event`] returns.
#[derive(Debug)]
pub enum ReaderEvent {
    /// The session's next message.
    Message(Arc<SharedMessage>),
    /// The application has removed the session from these groups.
    Removed(Vec<GroupName>),
}

impl Outbox {
    /// Appends queued replies and unsent messages to `out` as frames, until none is left or `out` holds at
    /// least `budget_bytes`. Each item is pushed to `sent` with the byte position at which it ends in `out`.
    /// `attach_id` identifies the writer's socket. If the result is `Idle` or `LastFrames`, `waker` is woken
    /// when there is more to do.
    ///
    /// The previous transmission counts as written, except for the items passed to `requeue`. So its items
    /// that need no sequence ack are freed. Reliable sessions skip expired messages.
    ///
    /// After a restart or a move to another gateway, new messages may be withheld until the client's first
    /// sequence ack. If that ack names an id that the log has not assigned, the log has lost records (R12).
    /// Sending new messages first could make that id look valid, and hide the loss. No message is sent while
    /// another gateway holds the session, because that gateway would take the message's id for such a loss.
    pub fn transmit(
        &mut self,
        attach_id: AttachId,
        now: impl CurrentTime,
        budget_bytes: usize,
        out: &mut BytesMut,
        sent: &mut Vec<SentItem>,
        waker: &Waker,
    ) -> TransmitStatus {
        if !self.is_current(attach_id) {
            return TransmitStatus::Abort;
        }
        let skips_messages = match self.socket.closing() {
            Some(CloseRequest::Abort) => return TransmitStatus::Abort,
            Some(CloseRequest::Now(close)) => return TransmitStatus::Close(close),
            Some(CloseRequest::AfterAcks { .. }) => true,
            Some(CloseRequest::AfterFlush(_)) | None => false,
        };
        self.socket.has_writer = true;
        if self.has_taken_values() {
            self.settle_values(0);
        }
        self.drop_written();
        let mut wait = Wait::Delivery;
        let format = self.format();
        let may_have_spares = self.socket.values.is_some();
        while out.len() < budget_bytes {
            let cursor_number = self.cursor_number();
            let number = if may_have_spares {
                self.next_number()
            } else {
                cursor_number
            };
            let passed = if skips_messages { u64::MAX } else { number };
            if let Some(reply) = self.socket.replies.next_due(passed) {
                match reply {
                    // The notice must not overtake the messages before it. The next socket gets it again.
                    ReplyContent::Message(
                        Downstream::Removed { .. } | Downstream::Added { .. },
                    ) if skips_messages || !self.is_extended => {}
                    ReplyContent::Message(message) => {
                        encode_downstream(self.subprotocol.encoding(), message, out)
                    }
                    ReplyContent::Ping(ping) => write_ping(&ping.to_bytes(), out),
                    ReplyContent::StatePing(id) => write_ping(&id.to_be_bytes(), out),
                    ReplyContent::Hold => break,
                }
                self.socket.replies.mark_sent();
                sent.push(SentItem {
                    end: out.len(),
                    compressed: CompressedSizes::default(),
                    item: Item::Reply,
                });
                continue;
            }
            if skips_messages || self.is_remote {
                break;
            }
            if self.resume_check.is_some() && self.should_withhold_next(now.get()) {
                break;
            }
            let result = if number < cursor_number {
                self.transmit_spare(now.get(), out, sent)
            } else {
                self.transmit_entry(number, format, now, out, sent)
            };
            if let Err(reason) = result {
                wait = reason;
                break;
            }
        }
        if self.observers.is_some() {
            self.notify_transmitted(|number| {
                sent.iter().any(|sent| sent.item.number() == Some(number))
            });
        }
        let is_last = !self.has_unsent() && self.can_idle_after_write();
        if !out.is_empty() && !is_last {
            return TransmitStatus::Frames;
        }
        match wait {
            Wait::Deflation => return TransmitStatus::NeedsDeflation,
            Wait::Delta => return TransmitStatus::NeedsDelta,
            Wait::Delivery | Wait::Pong => {}
        }
        if self.socket.cursor > 0 && !self.subprotocol.is_reliable() {
            // An unreliable session gets here only if `out` is empty. So the messages before the cursor are
            // terminal messages that were skipped for a raw client. Normally the next call to `transmit`
            // frees them. But there is nothing to write, so that call may not come for a long time. Free them
            // now.
            self.drop_written();
        }
        self.drop_expired_front();
        if let Some(close) = self.close_after_flush() {
            return TransmitStatus::Close(close);
        }
        match &mut self.socket.writer_waker {
            Some(writer) => writer.clone_from(waker),
            None => self.socket.writer_waker = Some(waker.clone()),
        }
        if out.is_empty() {
            TransmitStatus::Idle
        } else {
            TransmitStatus::LastFrames
        }
    }

    /// Appends the message at the cursor, whose delivery number is `number`, or skips it. Advances the cursor.
    #[inline(always)]
    fn transmit_entry(
        &mut self,
        number: u64,
        format: Format,
        now: impl CurrentTime,
        out: &mut BytesMut,
        sent: &mut Vec<SentItem>,
    ) -> Result<(), Wait> {
        let Some(entry) = self.entries.get(self.socket.cursor) else {
            return Err(Wait::Delivery);
        };
        match entry.message {
            None => self.socket.cursor = self.entries.end_of_run(self.socket.cursor) - 1,
            Some(message) if format.is_reliable && message.is_expired(now) => {
                let content_bytes = message.content_bytes();
                self.ack_floor_tracker.on_expired(content_bytes);
                self.entries.expire(self.socket.cursor);
                self.on_removed(0, content_bytes);
            }
            // A raw client could not tell a stream's terminal message from an empty part.
            Some(message) if format.encoding == Encoding::Raw && message.is_stream_end() => {}
            Some(message) if let Some(key) = message.latest_key() => {
                let value = Value {
                    key,
                    id: entry.id,
                    number,
                    message: Arc::clone(message),
                    is_within_share: false,
                };
                self.transmit_value(value, now.get(), out, sent)?;
            }
            Some(message) => {
                let compressed = write_message(message, entry.id, format, out)?;
                sent.push(SentItem {
                    end: out.len(),
                    compressed,
                    item: Item::Delivery(number),
                });
            }
        }
        self.socket.cursor += 1;
        Ok(())
    }

    /// Appends the spare that is due, or drops it if it has expired.
    fn transmit_spare(
        &mut self,
        now: Time,
        out: &mut BytesMut,
        sent: &mut Vec<SentItem>,
    ) -> Result<(), Wait> {
        let spare = self.due_spare().ok_or(Wait::Delivery)?.clone();
        if self.subprotocol.is_reliable() && spare.message.is_expired(now) {
            self.take_spare(spare.number);
            return Ok(());
        }
        self.transmit_value(spare, now, out, sent)
    }

    /// Returns the close frame that is due once nothing is left to write, if any.
    #[inline(always)]
    fn close_after_flush(&self) -> Option<Close> {
        match self.socket.closing()? {
            // The messages wait until the session is back. If it stays away, the hub drops the socket.
            CloseRequest::AfterFlush(_) if self.is_remote => None,
            CloseRequest::AfterFlush(close) => Some(close),
            CloseRequest::AfterAcks {
                close,
                has_all_acks,
                ..
            } => has_all_acks.then_some(close),
            CloseRequest::Now(_) | CloseRequest::Abort => None,
        }
    }

    #[inline(always)]
    pub(super) fn format(&self) -> Format {
        Format {
            encoding: self.subprotocol.encoding(),
            is_reliable: self.subprotocol.is_reliable(),
            has_compression: self.socket.has_compression,
            has_deltas: self.socket.has_deltas,
        }
    }

    /// Removes and returns an unreliable session's next message or removal, for a writer that does not send frames. Other
    /// replies are dropped. Returns `None` when the socket is to be closed. After `Pending`, `waker` is woken when there is more
    /// to do.
    pub fn poll_event(&mut self, attach_id: AttachId, waker: &Waker) -> Poll<Option<ReaderEvent>> {
        if self.should_abort_write(attach_id, waker) || self.socket.is_token_refused() {
            return Poll::Ready(None);
        }
        self.socket.has_writer = true;
        self.drop_expired_front();
        if let Some(groups) = self.take_due_removal() {
            self.drop_written();
            return Poll::Ready(Some(ReaderEvent::Removed(groups)));
        }
        if let Some(spare) = self.due_spare().cloned() {
            self.take_spare(spare.number);
            return Poll::Ready(Some(ReaderEvent::Message(spare.message)));
        }
        let message = self.entries.get(0).and_then(|entry| entry.message.cloned());
        if let Some(message) = &message {
            self.socket.cursor = 1;
            self.end_turn(message);
        }
        if self.observers.is_some() {
            let sent = message.is_some().then(|| self.base_number());
            self.notify_transmitted(|number| Some(number) == sent);
        }
        self.drop_written();
        if message.is_some() || self.socket.closing.is_some() {
            return Poll::Ready(message.map(ReaderEvent::Message));
        }
        self.socket.writer_waker = Some(waker.clone());
        Poll::Pending
    }

    /// Passes the replies that precede the next message, up to the first removal. Returns that removal's groups.
    fn take_due_removal(&mut self) -> Option<Vec<GroupName>> {
        while let Some(reply) = self.socket.replies.next_due(self.next_number()) {
            let groups = match reply {
                ReplyContent::Message(Downstream::Removed { groups, .. }) => Some(groups.clone()),
                _ => None,
            };
            self.socket.replies.mark_sent();
            if groups.is_some() {
                return groups;
            }
        }
        None
    }

    /// Returns the time until which messages wait for the client's first sequence ack or for a pong, if any do. The
    /// writer must call [`Outbox::transmit`] then, even if it is not woken.
    #[inline]
    pub fn withheld_until(&self) -> Option<Time> {
        let may_wait = self.resume_check.is_some() || self.socket.values.is_some();
        if !may_wait || !self.has_unsent() {
            return None;
        }
        let checked_until = self
            .resume_check
            .as_ref()
            .and_then(|check| check.deadline());
        checked_until.or(self.paced_until())
    }

    /// Returns true if the resume check makes the next message wait for the client's first sequence ack. The
    /// wait ends early if the outbox is half full, or must be flushed before a close. An expired message
    /// never waits. Any other message that need not wait is recorded in the check as sent.
    fn should_withhold_next(&mut self, now: Time) -> bool {
        let next = match self.due_spare() {
            Some(spare) => Some((spare.id, &spare.message)),
            None => {
                let entry = self.entries.get(self.socket.cursor);
                entry.and_then(|entry| Some((entry.id, entry.message?)))
            }
        };
        let Some((id, _)) = next.filter(|(_, message)| !message.is_expired(now)) else {
            return false;
        };
        let is_urgent = self.socket.closing.is_some()
            || self.message_count as usize > self.limits.messages_max / 2
            || self.content_bytes > self.limits.bytes_max / 2;
        let check = self.resume_check.as_mut();
        check.is_some_and(|check| !check.try_send(now, id, is_urgent))
    }

    /// Returns true if the write in progress should be abandoned, because the socket must close now or is no
    /// longer attached. If it returns false, `waker` is woken when the answer may have changed.
    pub fn should_abort_write(&mut self, attach_id: AttachId, waker: &Waker) -> bool {
        let should_abort = !self.is_current(attach_id)
            || matches!(
                self.socket.closing(),
                Some(CloseRequest::Now(_) | CloseRequest::Abort)
            );
        if !should_abort {
            self.socket.blocked_writer_waker = Some(waker.clone());
        }
        should_abort
    }

    /// Returns the last `remaining_bytes` bytes of a message from the last transmission to the socket `attach_id`, without
    /// copying its shared body. Returns `None` for a reply, or for a message that the outbox no longer holds.
    pub fn rest_of_message(
        &self,
        attach_id: AttachId,
        sent: &SentItem,
        remaining_bytes: usize,
    ) -> Option<UnwrittenBytes> {
        match sent.item {
            Item::Delivery(number) => {
                let index = number.checked_sub(self.base_number())?;
                let entry = self.entries.get(index as usize)?;
                self.rest_of_whole(entry.message?, entry.id, sent, remaining_bytes)
            }
            Item::Value(number) if self.is_current(attach_id) => {
                self.rest_of_value(number, sent, remaining_bytes)
            }
            Item::Value(_) | Item::Reply | Item::PacingPing => None,
        }
    }

    /// The same for `message`, which was not sent as a delta.
    pub(super) fn rest_of_whole(
        &self,
        message: &SharedMessage,
        id: SequenceId,
        sent: &SentItem,
        remaining_bytes: usize,
    ) -> Option<UnwrittenBytes> {
        let id = self.subprotocol.is_reliable().then_some(id);
        let encoding = self.subprotocol.encoding();
        // The item decides, because the socket that is attached now may be a newer one.
        if sent.compressed.is_empty() {
            let body = message.body(encoding);
            return Some(body.message_remainder(id, remaining_bytes));
        }
        let Poll::Ready(Some(body)) = message.deflated_body(encoding) else {
            return None;
        };
        Some(body.message_remainder(id, remaining_bytes))
    }

    /// Requeues `unwritten`, the items of the last transmission of which no byte was written. The writer must
    /// finish a partly written item itself. Returns the sizes of the deltas that were not requeued.
    pub fn requeue(&mut self, attach_id: AttachId, unwritten: &[SentItem]) -> DeltaSizes {
        if !self.is_current(attach_id) {
            return DeltaSizes::default();
        }
        let replies = unwritten
            .iter()
            .filter(|sent| sent.item == Item::Reply)
            .count();
        self.socket.replies.mark_unsent(replies);
        if let Some(number) = unwritten.iter().find_map(|sent| sent.item.number()) {
            // Saturate, because the message may have left the outbox: a client that received it on an earlier
            // socket can acknowledge it at any time.
            self.socket.cursor = number.saturating_sub(self.base_number()) as usize;
        }
        let is_of_values =
            |sent: &&SentItem| matches!(sent.item, Item::Value(_) | Item::PacingPing);
        self.settle_values(unwritten.iter().filter(is_of_values).count())
    }

    /// Returns true if an entry or a spare has yet to be transmitted.
    #[inline]
    pub(super) fn has_unsent(&self) -> bool {
        self.socket.cursor < self.entries.len() || self.due_spare().is_some()
    }

    /// Returns the delivery number of the next spare or entry to transmit.
    #[inline]
    fn next_number(&self) -> u64 {
        self.due_spare()
            .map_or(self.cursor_number(), |spare| spare.number)
    }

    /// Returns true if the writer need not call `transmit` again after the write: there are no replies to
    /// free, no unreliable messages to drop, and no pending close. This is the usual state between publishes,
    /// so skipping the call saves one call per member and publish.
    fn can_idle_after_write(&self) -> bool {
        self.socket.replies.is_empty()
            && self.subprotocol.is_reliable()
            && self.socket.closing.is_none()
    }

    /// Returns the delivery number of the first entry.
    pub(super) fn base_number(&self) -> u64 {
        self.delivery_count - self.entries.len() as u64
    }

    /// Returns the delivery number of the next entry to transmit.
    pub(super) fn cursor_number(&self) -> u64 {
        self.base_number() + self.socket.cursor as u64
    }

    /// Drops the items of the last transmission that need no ack: replies, and an unreliable session's
    /// messages. Then wakes the socket's reader, which may be waiting for the space.
    fn drop_written(&mut self) {
        self.socket.replies.drop_sent();
        if !self.subprotocol.is_reliable()
            && let Some(index) = self.socket.cursor.checked_sub(1)
            && let Some(last_written) = self.entries.get(index)
        {
            self.drop_up_to(last_written.id);
        }
        self.shrink_if_empty();
        self.wake_reader();
    }

    /// Removes the leading entries whose messages were replaced or dropped as expired, and requests an ack floor update
    /// if any had expired.
    fn drop_expired_front(&mut self) {
        let entries = self.entries.len();
        let messages = self.message_count();
        // No message has the id 0, so this removes only entries without a message.
        self.drop_up_to(0);
        if self.entries.len() == entries {
            return;
        }
        if self.message_count() < messages {
            self.ack_floor_tracker
                .on_freed(messages - self.message_count(), 0, &self.limits);
        }
        self.shrink_if_empty();
    }
}
