//! Checks and applies the leader's records, which lease messages and end them.
//!
//! A gateway's fold trusts the leader to name the right messages, because it keeps none. These queues don't:
//! each record of the leader must name the next messages with their true content, at the right time and for
//! a valid reason. A message that has ended is gone, so it can end only once.

use oncewire_protocol::log::{
    Advanced, Assigned, Audience, BacklogPolicy, DeadReason, DeliveryId, MessageRef, Offset,
    OpenMessage, OpenState, QueuedMessage, Record, Selection, Sent, SubscriptionSettings, Time,
    Transaction, Worker,
};
use oncewire_protocol::wire::{ConnectionId, Delivery, Message, MessageDetail, Sender};

use super::queue::{Queue, abandon, is_leased};
use super::{Check, Event, Subscriptions, ensure};

impl Subscriptions {
    /// Applies an `Assigned` record with the timestamp `planned_at`.
    pub(super) fn assign(
        &mut self,
        assigned: &Assigned,
        offset: Offset,
        planned_at: Time,
        time: Time,
    ) -> Check<Vec<(ConnectionId, Message)>> {
        let Assigned {
            subscription,
            epoch_prefix,
            wait_seconds,
            messages,
            ..
        } = assigned;
        let queue = self
            .queues
            .get_mut(subscription)
            .ok_or("there is no such subscription")?;
        queue.check_offer(assigned, planned_at)?;
        let mut leased = Vec::new();
        let mut passed_over = 0;
        let mut served = Vec::new();
        let mut cursor = assigned.cursor;
        for queued in messages {
            let is_new = queued.attempt == 1;
            let bytes = queued.payload.bytes.len() + queued.metadata.bytes();
            let has_room = !is_new || queue.open.len() < queue.settings.outstanding_max as usize;
            let has_credit = |worker: &Worker| {
                let count = served
                    .iter()
                    .filter(|joined| **joined == worker.joined)
                    .count();
                if worker.connection_id.is_some() {
                    queue.has_credit(worker, bytes)
                } else {
                    count < worker.credit as usize
                }
            };
            let Some(index) = queue.workers[passed_over..]
                .iter()
                .position(has_credit)
                .filter(|_| has_room)
            else {
                self.events.push(Event::PartlyTaken);
                cursor = queue.cursor;
                break;
            };
            passed_over += index;
            let worker = queue.workers.remove(passed_over);
            let delivery = DeliveryId {
                epoch_prefix: *epoch_prefix,
                message: queued.origin,
                lease: offset,
            };
            if is_new {
                queue.take_waiting();
            }
            let open = OpenMessage {
                delivery,
                attempts: queued.attempt,
                published_at: queued.published_at,
                bytes: bytes as u32,
                connection_id: worker.connection_id.clone(),
                state: OpenState::Leased {
                    until: time.plus_seconds((*wait_seconds).into()),
                },
            };
            queue.open.insert(queued.origin, (open, queued.clone()));
            queue.counts.delivered += 1;
            queue.counts.redelivered += u64::from(!is_new);
            self.events.push(if is_new {
                Event::Leased
            } else {
                Event::LeasedAgain
            });
            self.leases.push((subscription.clone(), delivery));

            let MessageRef {
                offset: Offset(revision),
                part,
            } = queued.origin;
            let id = format!("{epoch_prefix:016x}.{revision}.{part}.{}", offset.0);
            let subscription = subscription.to_string();
            let attempt = queued.attempt;
            let detail = Delivery {
                id: id.clone(),
                subscription,
                attempt,
                wait_seconds: *wait_seconds,
            };
            let sender = Sender::Group {
                group: queued.group.clone(),
                user_id: queued.user_id.clone(),
            };
            let mut message = Message::new(sender, queued.payload.clone(), queued.metadata.clone());
            message.revision = Some(revision);
            let message = message.with_detail(MessageDetail::Delivery(detail));
            match &worker.connection_id {
                Some(session) => leased.push((session.clone(), message)),
                None => {
                    _ = self
                        .pulled
                        .insert(id, (worker.boot, message, queued.published_at))
                }
            }
            served.push(worker.joined);
            queue.workers.push(worker);
        }
        queue
            .workers
            .retain(|worker| worker.connection_id.is_some() || !served.contains(&worker.joined));
        queue.finish_leader_record(offset, cursor)?;
        Ok(leased)
    }

    /// Applies an `Advanced` record, or the transaction that contains it.
    pub(super) fn advance(
        &mut self,
        advanced: &Advanced,
        letters: Option<&Transaction>,
        offset: Offset,
        record: &Record,
        time: Time,
    ) -> Check {
        let queue = self
            .queues
            .get_mut(&advanced.subscription)
            .ok_or("there is no such subscription")?;
        let planned_at = record.time;
        let started_at = self.started_at[&record.key.append.boot];
        ensure(
            advanced.expired_through <= planned_at,
            "leases are ended before their time",
        )?;
        let has_waited =
            queue.had(|it| started_at.plus_seconds(it.ack_wait_seconds.into()) <= planned_at);
        ensure(
            has_waited || advanced.expired_through == Time(0),
            "workers had no time to renew after a start",
        )?;
        for (open, _) in queue.open.values_mut() {
            if matches!(open.state, OpenState::Leased { until } if until <= advanced.expired_through)
            {
                abandon(open, &queue.settings, None, time);
                queue.counts.expired_leases += 1;
                self.events.push(Event::LeaseExpired);
            }
        }
        ensure(
            letters.is_none_or(|it| it.items.len() == advanced.ended.len()),
            "a dead letter is missing",
        )?;
        let may_skip =
            letters.is_none() && queue.had(|it| it.on_backlog_full == BacklogPolicy::Skip);
        for (index, &origin) in advanced.ended.iter().enumerate() {
            if queue
                .waiting
                .front()
                .is_some_and(|next| next.origin == origin)
            {
                let message = queue.take_waiting().ok_or("no message waits")?;
                let reason = queue
                    .is_past_retention(&message, planned_at)
                    .then_some(DeadReason::Expired);
                queue.end(
                    advanced,
                    (message, 0, reason),
                    letters.map(|it| (it, index)),
                    may_skip,
                    &mut self.events,
                )?;
            } else if let Some((open, message)) = queue.open.get(&origin).cloned() {
                let reason = match open.state {
                    OpenState::Dead(reason) => Some(reason),
                    OpenState::Backoff { .. } => queue
                        .is_past_retention(&message, planned_at)
                        .then_some(DeadReason::Expired),
                    OpenState::Leased { .. } => None,
                };
                let dead = (message, open.attempts, reason);
                queue.end(
                    advanced,
                    dead,
                    letters.map(|it| (it, index)),
                    may_skip,
                    &mut self.events,
                )?;
            } else {
                // A worker may complete a message while the record that skips it is in flight.
                ensure(
                    may_skip && origin < queue.cursor,
                    "a message is ended that is neither open nor next",
                )?;
            }
        }
        queue.finish_leader_record(offset, advanced.cursor)
    }
}

impl Queue {
    /// Returns true if any of the recent settings meet a condition.
    fn had(&self, condition: impl Fn(&SubscriptionSettings) -> bool) -> bool {
        self.recent_settings.iter().any(condition)
    }

    fn is_past_retention(&self, message: &QueuedMessage, time: Time) -> bool {
        self.had(|settings| {
            message
                .published_at
                .plus_seconds(settings.retention_seconds.into())
                <= time
        })
    }

    fn take_waiting(&mut self) -> Option<QueuedMessage> {
        let message = self.waiting.pop_front()?;
        self.cursor = MessageRef {
            part: message.origin.part + 1,
            ..message.origin
        };
        self.counts.received += u64::from(message.origin.offset < self.created);
        Some(message)
    }

    /// Checks that the leader offers messages that are due again, and then the next waiting ones.
    fn check_offer(&self, assigned: &Assigned, planned_at: Time) -> Check {
        ensure(
            self.had(|it| it.ack_wait_seconds == assigned.wait_seconds),
            "a lease has the wrong duration",
        )?;
        ensure(
            assigned.messages.is_sorted_by(|a, b| a.origin < b.origin),
            "messages are offered out of order",
        )?;
        let mut waiting = self.waiting.iter();
        assigned
            .messages
            .iter()
            .try_for_each(|offered| match self.open.get(&offered.origin) {
                Some((open, message)) => {
                    let is_due =
                        matches!(open.state, OpenState::Backoff { until } if until <= planned_at);
                    ensure(is_due, "a message is offered again before it is due")?;
                    let expected = QueuedMessage {
                        attempt: open.attempts + 1,
                        ..message.clone()
                    };
                    ensure(
                        *offered == expected,
                        "a message is offered again with other content",
                    )
                }
                None => ensure(
                    waiting.next() == Some(offered),
                    "an offered message is not the next one",
                ),
            })
    }

    /// Ends a message, given with its attempts and the reason why it is dead, if it is. `letter` is the
    /// transaction that publishes it, and its index there.
    fn end(
        &mut self,
        advanced: &Advanced,
        (message, attempts, reason): (QueuedMessage, u32, Option<DeadReason>),
        letter: Option<(&Transaction, usize)>,
        may_skip: bool,
        events: &mut Vec<Event>,
    ) -> Check {
        self.close(message.origin);
        events.extend((reason == Some(DeadReason::Expired)).then_some(Event::RetentionEnded));
        let Some((transaction, index)) = letter else {
            let is_dropped = reason.is_some() && self.may_drop;
            self.counts.skipped += 1;
            events.push(if is_dropped {
                Event::Dropped
            } else {
                Event::Skipped
            });
            return ensure(is_dropped || may_skip, "a message is skipped for no reason");
        };
        self.counts.dead_lettered += 1;
        events.push(Event::DeadLettered);
        let Sent {
            selection,
            payload,
            metadata,
            ..
        } = &transaction.items[index].message;
        let is_to = |group| *selection == Selection::unfiltered(Audience::Group(group));
        let attempts = attempts.to_string();
        let added = [
            (
                "reason",
                reason.ok_or("a dead letter is not dead")?.as_str(),
            ),
            ("subscription", advanced.subscription.as_str()),
            ("source-group", message.group.as_str()),
            ("attempts", &attempts),
        ];
        let is_copy = (payload, &transaction.user_id) == (&message.payload, &message.user_id)
            && message
                .metadata
                .iter()
                .chain(added)
                .all(|(key, value)| metadata.get_ignoring_case(key) == Some(value));
        ensure(is_copy, "a dead letter differs from its message")?;
        ensure(
            self.had(|it| it.dead_letter_group.clone().is_some_and(is_to)),
            "a dead letter goes astray",
        )
    }

    /// Moves the cursor at the end of the leader's record at `offset`.
    fn finish_leader_record(&mut self, offset: Offset, cursor: MessageRef) -> Check {
        (self.previous, self.cursor) = (offset, self.cursor.max(cursor));
        (self.recent_settings, self.may_drop) = (vec![self.settings.clone()], false);
        ensure(
            self.waiting
                .front()
                .is_none_or(|next| self.cursor <= next.origin),
            "the cursor passes a message",
        )
    }

    /// Returns true if a session's worker may get another message of `bytes`.
    fn has_credit(&self, worker: &Worker, bytes: usize) -> bool {
        let open = self.open.values().map(|(open, _)| open);
        let own = open.filter(|open| is_leased(open) && open.connection_id == worker.connection_id);
        let (count, sum) = own.fold((0, bytes as u64), |(count, sum), open| {
            (count + 1, sum + u64::from(open.bytes))
        });
        count == 0 || (count < worker.credit && sum <= worker.bytes_max)
    }
}
