//! The side of an outbox that the socket's writer uses: encodes queued items into frames, and requeues those
//! left unwritten. An item is a message, or a reply such as an ack, which has no sequence id. A
//! transmission is the output of one call to `Outbox::transmit`.
//!
//! Each message has an entry in the outbox. Its delivery number is the number of
//! messages that were delivered to the session before it. The cursor is the index of the next entry to
//! transmit.

use std::sync::Arc;
use std::task::{Poll, Waker, ready};

use bytes::BytesMut;

use super::replies::ReplyContent;
use super::{AttachId, CloseRequest, Outbox, SharedMessage};
use crate::log::{CurrentTime, Time};
use crate::wire::{
    Close, CompressedSizes, Downstream, Encoding, GroupName, Opcode, SequenceId, UnwrittenBytes,
    encode_downstream, write_frame_header,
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

/// One reply or message in the output of `Outbox::transmit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SentItem {
    /// The end of the item's last frame, in bytes from the start of the output.
    pub end: usize,
    /// The sizes of a message that is sent compressed. They are empty for any other item.
    pub compressed: CompressedSizes,
    pub(super) item: Item,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Item {
    Reply,
    /// A message, with its delivery number.
    Delivery(u64),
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
        self.drop_written();
        let mut needs_deflation = false;
        while out.len() < budget_bytes {
            let number = self.cursor_number();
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
            let Some(entry) = self.entries.get(self.socket.cursor) else {
                break;
            };
            let is_reliable = self.subprotocol.is_reliable();
            let encoding = self.subprotocol.encoding();
            match entry.message {
                None => self.socket.cursor = self.entries.end_of_run(self.socket.cursor) - 1,
                Some(message) if is_reliable && message.is_expired(now) => {
                    let content_bytes = message.content_bytes();
                    self.ack_floor_tracker.on_expired(content_bytes);
                    self.entries.expire(self.socket.cursor);
                    self.on_removed(0, content_bytes);
                }
                // A raw client could not tell a stream's terminal message from an empty part.
                Some(message) if encoding == Encoding::Raw && message.is_stream_end() => {}
                Some(message) => {
                    let id = is_reliable.then_some(entry.id);
                    let Poll::Ready(compressed) = self.write_message(message, id, out) else {
                        needs_deflation = true;
                        break;
                    };
                    sent.push(SentItem {
                        end: out.len(),
                        compressed,
                        item: Item::Delivery(number),
                    });
                }
            }
            self.socket.cursor += 1;
        }
        if self.observers.is_some() {
            self.notify_transmitted(|number| {
                sent.iter().any(|sent| sent.item == Item::Delivery(number))
            });
        }
        let is_last = self.socket.cursor == self.entries.len() && self.can_idle_after_write();
        if !out.is_empty() && !is_last {
            return TransmitStatus::Frames;
        }
        if needs_deflation {
            return TransmitStatus::NeedsDeflation;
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

    /// Appends a message in the form that the attached socket takes. Returns `Pending` if it has yet to be deflated.
    #[inline(always)]
    fn write_message(
        &self,
        message: &SharedMessage,
        id: Option<SequenceId>,
        out: &mut BytesMut,
    ) -> Poll<CompressedSizes> {
        let encoding = self.subprotocol.encoding();
        if self.socket.has_compression
            && let Some(deflated) = ready!(message.deflated_body(encoding))
        {
            return Poll::Ready(deflated.write_message(id, out));
        }
        message.body(encoding).write_message(id, out);
        Poll::Ready(CompressedSizes::default())
    }

    /// Removes and returns an unreliable session's next message or removal, for a writer that does not send frames. Other
    /// replies are dropped. Returns `None` when the socket is to be closed. After `Pending`, `waker` is woken when there is more
    /// to do.
    pub fn poll_event(&mut self, attach_id: AttachId, waker: &Waker) -> Poll<Option<ReaderEvent>> {
        if self.should_abort_write(attach_id, waker) || self.socket.is_token_refused() {
            return Poll::Ready(None);
        }
        self.drop_expired_front();
        if let Some(groups) = self.take_due_removal() {
            self.drop_written();
            return Poll::Ready(Some(ReaderEvent::Removed(groups)));
        }
        let message = self.entries.get(0).and_then(|entry| entry.message.cloned());
        if message.is_some() {
            self.socket.cursor = 1;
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
        while let Some(reply) = self.socket.replies.next_due(self.cursor_number()) {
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

    /// Returns the time until which messages wait for the client's first sequence ack, if any do. The writer
    /// must call [`Outbox::transmit`] then, even if it is not woken.
    pub fn withheld_until(&self) -> Option<Time> {
        let check = self.resume_check.as_ref()?;
        if self.socket.cursor >= self.entries.len() {
            return None;
        }
        check.deadline()
    }

    /// Returns true if the resume check makes the next message wait for the client's first sequence ack. The
    /// wait ends early if the outbox is half full, or must be flushed before a close. An expired message
    /// never waits. Any other message that need not wait is recorded in the check as sent.
    fn should_withhold_next(&mut self, now: Time) -> bool {
        let Some(check) = &mut self.resume_check else {
            return false;
        };
        let Some(entry) = self.entries.get(self.socket.cursor) else {
            return false;
        };
        let is_urgent = self.socket.closing.is_some()
            || self.message_count as usize > self.limits.messages_max / 2
            || self.content_bytes > self.limits.bytes_max / 2;
        let is_sendable = entry
            .message
            .is_some_and(|message| !message.is_expired(now));
        is_sendable && !check.try_send(now, entry.id, is_urgent)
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

    /// Returns the last `remaining_bytes` bytes of a message from the last transmission, without copying its
    /// shared body. Returns `None` for a reply, or for a message that the outbox no longer holds.
    pub fn rest_of_message(
        &self,
        sent: &SentItem,
        remaining_bytes: usize,
    ) -> Option<UnwrittenBytes> {
        let Item::Delivery(number) = sent.item else {
            return None;
        };
        let index = number.checked_sub(self.base_number())?;
        let entry = self.entries.get(index as usize)?;
        let id = self.subprotocol.is_reliable().then_some(entry.id);
        let message = entry.message?;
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
    /// finish a partly written item itself.
    pub fn requeue(&mut self, attach_id: AttachId, unwritten: &[SentItem]) {
        if !self.is_current(attach_id) {
            return;
        }
        let replies = unwritten
            .iter()
            .filter(|sent| sent.item == Item::Reply)
            .count();
        self.socket.replies.mark_unsent(replies);
        let first = unwritten.iter().find_map(|sent| match sent.item {
            Item::Delivery(number) => Some(number),
            Item::Reply => None,
        });
        if let Some(number) = first {
            // Saturate, because the message may have left the outbox: a client that received it on an earlier
            // socket can acknowledge it at any time.
            self.socket.cursor = number.saturating_sub(self.base_number()) as usize;
        }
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

fn write_ping(payload: &[u8], out: &mut BytesMut) {
    write_frame_header(Opcode::Ping, payload.len(), out);
    out.extend_from_slice(payload);
}
