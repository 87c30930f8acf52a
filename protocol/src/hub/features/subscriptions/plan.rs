//! Decides the leader's next record for a subscription. The decision uses the fold, the time, and state that
//! any leader builds for itself, such as the buffered messages. So a new leader needs no handover.

use std::collections::BTreeSet;

use super::buffer::{Buffer, has_spare_memory};
use super::dead_letters::DeadLetter;
use super::forecast::Capacity;
use super::queue::{Subscription, lease_bytes};
use crate::hub::LiveContext;
use crate::log::{
    Advanced, Assigned, BacklogPolicy, Body, DeadReason, MessageRecord, MessageRef, Offset,
    OpenMessage, OpenState, QueuedMessage, SubscriptionRecord, Time, Transaction,
};
use crate::wire::GroupName;
use crate::wire::limits::TRANSACTION_MESSAGES_MAX;

/// The size up to which messages share one of the leader's records, in bytes. A larger message gets a record
/// of its own.
pub const LEADER_RECORD_BYTES_MAX: usize = 256 << 10;
/// The approximate encoded size of a dead letter without its payload, metadata and group, in bytes.
const DEAD_LETTER_BYTES: usize = 128;
/// The other bytes of `Assigned` records, besides the leased messages' payloads and metadata, are allowed for
/// as `backlog_bytes_max` divided by this number. See `skip_above_bytes`.
const LEASE_ROOM_DIVISOR: u64 = 16;

/// Determines the work that is due for one subscription.
pub struct Planner<'a> {
    ctx: &'a LiveContext<'a>,
    subscription: &'a Subscription,
    buffer: &'a Buffer,
    /// The further leases that this gateway's records in flight are expected to make possible.
    expected: Capacity,
    /// No lease expires before this time.
    grace_end: Time,
    /// The messages before this offset must be dropped to bring the backlog within `backlog_bytes_max`. It is
    /// 0 unless the subscription has `BacklogPolicy::Skip` and its backlog is larger than `skip_above_bytes`.
    skip_before: Offset,
}

/// The result of planning.
#[derive(Debug, Default)]
pub struct Plan {
    /// The record to append, if any.
    pub record: Option<Body>,
    /// Open messages that are needed now and must be read from the log.
    pub open_to_read: BTreeSet<MessageRef>,
    /// True if the buffer should be filled with more waiting messages, because they are being delivered or
    /// dropped.
    pub needs_refill: bool,
    /// The next time at which a lease, a backoff or a message's retention ends. `None` if there is no such
    /// time, or if `record` is set.
    pub deadline: Option<Time>,
}

impl<'a> Planner<'a> {
    pub fn new(
        ctx: &'a LiveContext<'a>,
        subscription: &'a Subscription,
        buffer: &'a Buffer,
        expected: Capacity,
        grace_end: Time,
    ) -> Self {
        let settings = subscription.settings();
        let is_in_memory = ctx.config.is_log_in_memory;
        let must_skip = settings.on_backlog_full == BacklogPolicy::Skip
            && ctx.state.backlog_bytes(subscription, is_in_memory) > skip_above_bytes(subscription);
        let skip_before = match ctx.state.readable_log() {
            Some(log) if must_skip => log.start_within(settings.backlog_bytes_max, is_in_memory),
            Some(_) | None => Offset(0),
        };
        Self {
            ctx,
            subscription,
            buffer,
            expected,
            grace_end,
            skip_before,
        }
    }

    /// Returns the plan. If several records are due, it has only the most urgent one. Records that end open
    /// messages come before deliveries, because they make room under `outstanding_max`, the subscription's
    /// limit on open messages.
    pub fn plan(&self) -> Plan {
        let has_credit =
            self.expected.credit > 0 || self.subscription.workers.picker().pick(0).is_some();
        let is_overdue = self
            .buffer
            .first_published_at()
            .is_some_and(|time| self.is_past_retention(time))
            || self.subscription.cursor().offset < self.skip_before;
        let mut open_to_read = BTreeSet::new();
        let record = (self.skip_backlog())
            .or_else(|| self.expire_leases())
            .or_else(|| self.end_dead_messages(&mut open_to_read))
            .or_else(|| has_credit.then(|| self.assign(&mut open_to_read)).flatten())
            .or_else(|| self.move_cursor());
        let deadline = if record.is_none() {
            self.next_deadline()
        } else {
            None
        };
        let can_open = self.subscription.openable_count() + self.expected.openable_count > 0;
        let needs_refill =
            is_overdue || (has_credit && (can_open || has_spare_memory(self.ctx.budget)));
        Plan {
            record,
            open_to_read,
            needs_refill,
            deadline,
        }
    }

    /// Returns the time at which a message has been kept for the subscription's `retention_seconds`, and so
    /// expires. The gateway's downtime doesn't count, for two reasons. No worker could take the message
    /// meanwhile. And a gateway that starts with its wall clock wrongly ahead sees the error as downtime,
    /// which must not expire messages.
    fn retention_end(&self, published_at: Time) -> Time {
        let log = self.ctx.state.readable_log();
        let downtime_ms = log.map_or(0, |log| log.restarts.downtime_ms_since(published_at));
        published_at
            .plus_ms(downtime_ms)
            .plus_seconds(self.subscription.settings().retention_seconds.into())
    }

    /// Returns the upper 64 bits of the epoch in which a message was published. They are part of its delivery
    /// ids, by which workers recognise a repeated delivery, so they must not change with the log's epoch.
    fn epoch_prefix_of(&self, message: &QueuedMessage) -> u64 {
        let log = self.ctx.state.readable_log();
        let ended = log.and_then(|log| log.restarts.ended_epoch_of(message.origin.offset));
        ended.unwrap_or(self.ctx.epoch.prefix())
    }

    fn is_past_retention(&self, published_at: Time) -> bool {
        self.retention_end(published_at) <= self.ctx.now
    }

    /// Returns the reason why an open message is a dead letter now, or `None` if it is not one. A leased
    /// message never is, even if it is past the subscription's retention.
    fn dead_reason(&self, open: &OpenMessage) -> Option<DeadReason> {
        match open.state {
            OpenState::Dead(reason) => Some(reason),
            OpenState::Backoff { .. } if self.is_past_retention(open.published_at) => {
                Some(DeadReason::Expired)
            }
            OpenState::Backoff { .. } | OpenState::Leased { .. } => None,
        }
    }

    /// Returns the size up to which messages share a record, in bytes. It is lower than usual if the store
    /// accepts only small records.
    fn record_bytes_max(&self) -> usize {
        LEADER_RECORD_BYTES_MAX.min(self.ctx.config.response_bytes_max)
    }

    /// Returns the cursor to store in a record that leases or ends `messages`. Those may include any open
    /// messages. Any waiting messages among them must be the oldest waiting ones, with none left out.
    fn cursor_after(&self, messages: impl Iterator<Item = MessageRef>) -> MessageRef {
        let waiting = messages.filter(|message| *message >= self.subscription.cursor());
        self.buffer.cursor_after(waiting.count(), self.subscription)
    }

    /// Builds the body of an `Advanced` record that removes the messages in `ended` from the subscription,
    /// and moves its cursor as far as possible. The record expires no leases.
    fn advanced(&self, ended: Vec<MessageRef>) -> Box<Advanced> {
        let subscription = self.subscription.name().clone();
        let previous = self.subscription.previous();
        let cursor = self.cursor_after(ended.iter().copied());
        Box::new(Advanced {
            subscription,
            previous,
            expired_through: Time(0),
            ended,
            cursor,
        })
    }

    /// Returns an `Advanced` record that drops as many of `messages` as fit into one record, or `None` if
    /// `messages` is empty.
    fn skip(&self, messages: impl Iterator<Item = MessageRef>) -> Option<Body> {
        let count_max = (self.record_bytes_max() / size_of::<MessageRef>()).max(1);
        let ended: Vec<MessageRef> = messages.take(count_max).collect();
        (!ended.is_empty())
            .then(|| Body::Subscription(SubscriptionRecord::Advanced(self.advanced(ended))))
    }

    /// Returns the record that drops the messages before `skip_before`, even leased ones, if there are any.
    fn skip_backlog(&self) -> Option<Body> {
        let open = self.subscription.open().map(|open| open.delivery.message);
        let messages = open.chain(self.buffer.waiting().map(|message| message.origin));
        self.skip(messages.take_while(|message| message.offset < self.skip_before))
    }

    /// Returns the record that expires the leases which have run out, or `None` if there are none or
    /// `grace_end` has not been reached.
    fn expire_leases(&self) -> Option<Body> {
        let now = self.ctx.now;
        let has_run_out =
            |open: &OpenMessage| matches!(open.state, OpenState::Leased { until } if until <= now);
        (self.grace_end <= now && self.subscription.open().any(has_run_out)).then(|| {
            Body::Subscription(SubscriptionRecord::Advanced(Box::new(Advanced {
                expired_through: now,
                ..*self.advanced(Vec::new())
            })))
        })
    }

    /// Returns the record that ends dead letters, or `None` if there are none. They are the open messages
    /// that have a `dead_reason`, followed by the waiting messages that are past the subscription's
    /// retention.
    ///
    /// * If there is no dead letter group, or neither a subscription nor history keeps that group's messages,
    ///   the record drops them.
    /// * Otherwise it publishes them to that group, up to the first one that is not in memory.
    /// * If they are to be published and the very first is not in memory, returns `None`, and adds the open
    ///   ones to `open_to_read`.
    fn end_dead_messages(&self, open_to_read: &mut BTreeSet<MessageRef>) -> Option<Body> {
        let open: Vec<_> = self
            .subscription
            .open()
            .filter_map(|open| Some((open, self.dead_reason(open)?)))
            .collect();
        let mut waiting = self
            .buffer
            .waiting()
            .take_while(|message| self.is_past_retention(message.published_at))
            .peekable();
        if open.is_empty() && waiting.peek().is_none() {
            return None;
        }
        let origins = open.iter().map(|(open, _)| open.delivery.message);
        let subscriptions = self.ctx.state.subscriptions()?;
        let rules = &self.ctx.state.rules;
        let group = self.subscription.settings().dead_letter_group.as_ref();
        let Some(group) = group.filter(|group| subscriptions.is_stored(group, rules)) else {
            return self.skip(origins.chain(waiting.map(|message| message.origin)));
        };
        let open_letters = open.iter().map(|&(open, reason)| {
            let message = self.buffer.open_message(open.delivery.message)?;
            Some(DeadLetter {
                message,
                attempts: open.attempts,
                reason,
            })
        });
        let waiting_letters = waiting.map(|message| DeadLetter {
            message,
            attempts: 0,
            reason: DeadReason::Expired,
        });
        let record = self.publish(
            open_letters
                .chain(waiting_letters.map(Some))
                .map_while(|letter| letter),
            group,
        );
        if record.is_none() {
            open_to_read.extend(origins);
        }
        record
    }

    /// Returns a transaction that publishes as many of `letters` as one record can take, and removes them
    /// from the subscription. Returns `None` if `letters` is empty.
    fn publish(
        &self,
        letters: impl Iterator<Item = DeadLetter<'a>>,
        group: &GroupName,
    ) -> Option<Body> {
        let mut letters = letters.take(TRANSACTION_MESSAGES_MAX).peekable();
        // All messages of a transaction have the same user.
        let user_id = letters.peek()?.message.user_id.clone();
        let mut items = Vec::new();
        let mut ended = Vec::new();
        let mut bytes = 0;
        for letter in letters.take_while(|letter| letter.message.user_id == user_id) {
            let item = letter.to_item(self.subscription.name(), group, *self.ctx.epoch);
            bytes += item.message.content_bytes() + group.as_str().len() + DEAD_LETTER_BYTES;
            if bytes > self.record_bytes_max() && !items.is_empty() {
                break;
            }
            items.push(item);
            ended.push(letter.message.origin);
        }
        let advanced = Some(self.advanced(ended));
        Some(Body::Message(MessageRecord::Transaction(Transaction {
            user_id,
            items,
            advanced,
            ..Transaction::default()
        })))
    }

    /// Returns an `Assigned` record with the open messages that are due for another attempt, followed by
    /// waiting messages. Returns `None` if no message can be assigned. The record ends before the first
    /// message that:
    ///
    /// * no worker has credit for, or that would exceed `outstanding_max`, even with the `expected` capacity;
    /// * is past the subscription's retention;
    /// * would make the record too large;
    /// * was published in another epoch than the first message, because the record names only one epoch; or
    /// * is not in memory. If that is the first due open message, all due ones are added to `open_to_read`,
    ///   unless that set is already in use for dead letters.
    fn assign(&self, open_to_read: &mut BTreeSet<MessageRef>) -> Option<Body> {
        let is_due = |open: &&OpenMessage| {
            matches!(open.state, OpenState::Backoff { until } if until <= self.ctx.now)
                && self.dead_reason(open).is_none()
        };
        let due = || self.subscription.open().filter(is_due);
        let retries = due().map(|open| {
            Some((
                self.buffer.open_message(open.delivery.message)?,
                open.attempts + 1,
            ))
        });
        let waiting = self
            .buffer
            .waiting()
            .take(self.subscription.openable_count() + self.expected.openable_count);
        let waiting = waiting.take_while(|message| !self.is_past_retention(message.published_at));
        let mut picker = self.subscription.workers.picker();
        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut expected_credit = 0..self.expected.credit;
        let mut epoch_prefix = None;
        for candidate in retries.chain(waiting.map(|message| Some((message, 1)))) {
            let Some((message, attempt)) = candidate else {
                if messages.is_empty() && open_to_read.is_empty() {
                    open_to_read.extend(due().map(|open| open.delivery.message));
                }
                break;
            };
            let prefix = self.epoch_prefix_of(message);
            if *epoch_prefix.get_or_insert(prefix) != prefix {
                break;
            }
            bytes += message.encoded_bytes();
            let fits = bytes <= self.record_bytes_max() || messages.is_empty();
            if !fits
                || (picker.pick(lease_bytes(message)).is_none() && expected_credit.next().is_none())
            {
                break;
            }
            messages.push(QueuedMessage {
                attempt,
                ..message.clone()
            });
        }
        if messages.is_empty() {
            return None;
        }
        epoch_prefix.map(|epoch_prefix| {
            Body::Subscription(SubscriptionRecord::Assigned(Box::new(Assigned {
                subscription: self.subscription.name().clone(),
                previous: self.subscription.previous(),
                epoch_prefix,
                wait_seconds: self.subscription.settings().ack_wait_seconds,
                cursor: self.cursor_after(messages.iter().map(|message| message.origin)),
                messages,
            })))
        })
    }

    /// Returns a record that moves the cursor over a stretch of the log that has no message for the
    /// subscription, so that the stretch can be trimmed. The log start rises by whole spans, so a move within
    /// one span is not worth a record, unless it passes the newest message.
    fn move_cursor(&self) -> Option<Body> {
        let cursor = self.buffer.cursor_after(0, self.subscription);
        let log = self.ctx.state.readable_log()?;
        let old = self.subscription.cursor();
        let is_worthwhile =
            cursor > self.subscription.newest() || log.start_of_span_at(cursor.offset) > old.offset;
        (cursor > old && is_worthwhile)
            .then(|| Body::Subscription(SubscriptionRecord::Advanced(self.advanced(Vec::new()))))
    }

    fn next_deadline(&self) -> Option<Time> {
        let open = self.subscription.open().flat_map(|open| match open.state {
            OpenState::Leased { until } => [Some(until.max(self.grace_end)), None],
            OpenState::Backoff { until } => {
                [Some(until), Some(self.retention_end(open.published_at))]
            }
            OpenState::Dead(_) => [None, None],
        });
        let waiting = self
            .buffer
            .first_published_at()
            .map(|time| self.retention_end(time));
        open.chain([waiting])
            .flatten()
            .filter(|time| *time > self.ctx.now)
            .min()
    }
}

/// Returns the size of the backlog above which `BacklogPolicy::Skip` drops messages, in bytes.
///
/// That size is `backlog_bytes_max`, plus an allowance while any message is leased. The allowance is the size
/// of the leased messages plus `backlog_bytes_max / LEASE_ROOM_DIVISOR`, but at most `backlog_bytes_max`.
///
/// It is needed because the `Assigned` record that leases a message writes it to the log again, which
/// enlarges the backlog. Without the allowance, delivering the oldest message of a full backlog would take
/// the backlog over its limit. That very message would then be dropped, and workers could complete nothing.
fn skip_above_bytes(subscription: &Subscription) -> u64 {
    let limit = subscription.settings().backlog_bytes_max;
    let leases = subscription.open().filter(|open| open.is_leased());
    let leased_bytes = leases
        .map(|open| u64::from(open.bytes))
        .reduce(u64::saturating_add);
    let room = leased_bytes.map_or(0, |bytes| bytes + limit / LEASE_ROOM_DIVISOR);
    limit.saturating_add(room.min(limit))
}
