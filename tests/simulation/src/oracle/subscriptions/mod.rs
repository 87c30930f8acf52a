//! The oracle's subscriptions: naive queues that hold a copy of each of their messages.
//!
//! This file applies the records of operators, publishers and workers. `leader` checks and applies those of
//! the hub's leader, and `compare` compares the result with what gateways report.

mod compare;
mod leader;
mod queue;

use std::collections::BTreeMap;

use oncewire_protocol::log::{
    Audience, Body, BootId, ClusterRecord, DeadReason, DeliveryId, HistoryRecord, MessageRecord,
    MessageRef, Offset, OpenState, QueuedMessage, Record, Rules, Selection, Sent, Settlement,
    SubscriptionChange, SubscriptionRecord, SubscriptionStart, Time, Transaction, Worker,
    WorkerChange,
};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, Message, Metadata, Outcome, Payload, SubscriptionName, UserId,
};

use queue::{Queue, abandon, is_leased};

/// `Err` describes the invariant that a record violates.
type Check<T = ()> = Result<T, &'static str>;

/// Something that happened to a subscription, for coverage counters.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    Created,
    CreatedInPast,
    Changed,
    Deleted,
    Overtaken,
    PartlyTaken,
    Leased,
    LeasedAgain,
    Renewed,
    LeaseExpired,
    Completed,
    Abandoned,
    Stale,
    DeadLettered,
    Dropped,
    RetentionEnded,
    Skipped,
    BacklogFilled,
    WorkerLost,
}

/// The subscriptions of a hub, and its log start.
#[derive(Debug, Default)]
pub struct Subscriptions {
    queues: BTreeMap<SubscriptionName, Queue>,
    /// The log start, if the hub has log retention or a subscription.
    pub log_start: Option<Offset>,
    /// The messages that a subscription would take, since there has been a log start.
    published: Vec<QueuedMessage>,
    /// All leases that were ever granted, oldest first.
    pub leases: Vec<(SubscriptionName, DeliveryId)>,
    /// The settlements that took effect, by their lease.
    settled: BTreeMap<DeliveryId, Vec<Settlement>>,
    /// The messages that were leased to pulls and have not reached the callers, by delivery id. Each has its
    /// pull's boot and the time at which it was published.
    pulled: BTreeMap<String, (BootId, Message, Time)>,
    /// The time at which each boot began, by its own clock.
    started_at: BTreeMap<BootId, Time>,
    pub events: Vec<Event>,
}

/// Returns true if a group's name matches a pattern. The only wildcard in these tests is a final `?`.
pub fn matches(pattern: &str, group: &GroupName) -> bool {
    let name = group.as_str();
    pattern.strip_suffix('?').map_or(name == pattern, |start| {
        name.len() == pattern.len() && name.starts_with(start)
    })
}

/// Returns the messages of a record that are sent to whole groups, and are not parts of a stream.
fn group_messages(offset: Offset, record: &Record) -> Vec<QueuedMessage> {
    let message = |part,
                   group: &GroupName,
                   user_id: &Option<UserId>,
                   payload: &Payload,
                   metadata: &Metadata| {
        let origin = MessageRef { offset, part };
        let published_at = record.time;
        let group = group.clone();
        let user_id = user_id.clone();
        let payload = payload.clone();
        let metadata = metadata.clone();
        QueuedMessage {
            origin,
            published_at,
            attempt: 1,
            group,
            user_id,
            payload,
            metadata,
        }
    };
    let of_sent = |part, sent: &Sent, user_id| match &sent.selection {
        Selection {
            audience: Audience::Group(group),
            filter: None,
            excluded,
        } if excluded.is_empty() => {
            Some(message(part, group, user_id, &sent.payload, &sent.metadata))
        }
        _ => None,
    };
    match &record.body {
        Body::Message(MessageRecord::Published(it)) => {
            let groups = (0..).zip(&it.groups);
            groups
                .map(|(part, group)| message(part, group, &it.user_id, &it.payload, &it.metadata))
                .collect()
        }
        Body::Message(MessageRecord::Sent(sent)) => Vec::from_iter(of_sent(0, sent, &None)),
        Body::Message(MessageRecord::Transaction(it)) => (0..)
            .zip(&it.items)
            .filter_map(|(part, item)| of_sent(part, &item.message, &it.user_id))
            .collect(),
        _ => Vec::new(),
    }
}

fn ensure(holds: bool, violation: &'static str) -> Check {
    if holds { Ok(()) } else { Err(violation) }
}

impl Subscriptions {
    pub fn get(&self, name: &SubscriptionName) -> Option<&Queue> {
        self.queues.get(name)
    }

    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.queues.values().flat_map(|queue| &queue.workers)
    }

    /// Returns true if a settlement's lease is current.
    pub fn is_current(
        &self,
        Settlement {
            subscription,
            delivery,
            ..
        }: &Settlement,
    ) -> bool {
        let open = self
            .get(subscription)
            .and_then(|queue| queue.open.get(&delivery.message));
        open.is_some_and(|(open, _)| open.delivery == *delivery && is_leased(open))
    }

    pub fn has_settled(&self, settlement: &Settlement) -> bool {
        self.settled
            .get(&settlement.delivery)
            .is_some_and(|all| all.contains(settlement))
    }

    fn is_stored(&self, group: &GroupName, rules: &Rules) -> bool {
        self.queues.values().any(|queue| queue.takes(group))
            || rules
                .history
                .iter()
                .any(|rule| matches(&rule.groups, group))
    }

    /// Returns the first offset of a subscription that is created at `offset`, unless the hub lacks it.
    fn start_of(&self, change: &SubscriptionChange, offset: Offset) -> Option<Offset> {
        let log_start = self.log_start.unwrap_or(offset);
        let start = match change.start {
            SubscriptionStart::New => offset,
            SubscriptionStart::First => log_start,
            SubscriptionStart::After(after) => Offset(after.0 + 1),
        };
        (log_start..=offset).contains(&start).then_some(start)
    }

    /// Returns false if the record at `offset` must be ignored, because a condition on subscriptions fails.
    pub fn admit(&mut self, body: &Body, offset: Offset, rules: &Rules) -> bool {
        let (name, previous) = match body {
            Body::Subscription(SubscriptionRecord::Changed(change)) => {
                return self.admit_settings(change, offset, rules);
            }
            Body::Subscription(SubscriptionRecord::Worker(WorkerChange::Join {
                subscription,
                ..
            })) => {
                return self.get(subscription).is_some();
            }
            Body::Message(MessageRecord::Transaction(it))
                if !it
                    .settlements
                    .iter()
                    .all(|settlement| self.is_current(settlement)) =>
            {
                self.events.push(Event::Stale);
                return false;
            }
            Body::Subscription(SubscriptionRecord::Assigned(assigned)) => {
                (&assigned.subscription, assigned.previous)
            }
            Body::Subscription(SubscriptionRecord::Advanced(advanced))
            | Body::Message(MessageRecord::Transaction(Transaction {
                advanced: Some(advanced),
                ..
            })) => (&advanced.subscription, advanced.previous),
            _ => return true,
        };
        let is_next = self
            .get(name)
            .is_some_and(|queue| queue.previous == previous);
        self.events.extend((!is_next).then_some(Event::Overtaken));
        is_next
    }

    fn admit_settings(&self, change: &SubscriptionChange, offset: Offset, rules: &Rules) -> bool {
        let Some(settings) = &change.settings else {
            return true;
        };
        settings
            .dead_letter_group
            .as_ref()
            .is_none_or(|group| self.is_stored(group, rules))
            && match self.get(&change.name) {
                Some(queue) => queue.settings.groups == settings.groups,
                None => self.start_of(change, offset).is_some(),
            }
    }

    /// Applies a record that takes effect, at the hub's `time`. `rules` are those after the record. Returns
    /// the messages that it leases to sessions.
    pub fn apply(
        &mut self,
        offset: Offset,
        record: &Record,
        time: Time,
        rules: &Rules,
    ) -> Check<Vec<(ConnectionId, Message)>> {
        let mut leased = Vec::new();
        self.started_at
            .entry(record.key.append.boot)
            .or_insert(record.time);
        match &record.body {
            Body::Subscription(SubscriptionRecord::Changed(change)) => self.change(change, offset),
            Body::Subscription(SubscriptionRecord::Worker(change)) => {
                self.change_worker(change, offset, record.key.append.boot)
            }
            Body::Subscription(SubscriptionRecord::Assigned(assigned)) => {
                leased = self.assign(assigned, offset, record.time, time)?
            }
            Body::Subscription(SubscriptionRecord::Advanced(advanced)) => {
                self.advance(advanced, None, offset, record, time)?
            }
            Body::Message(MessageRecord::Transaction(transaction)) => {
                transaction
                    .settlements
                    .iter()
                    .try_for_each(|settlement| self.settle(settlement, time))?;
                if let Some(advanced) = &transaction.advanced {
                    self.advance(advanced, Some(transaction), offset, record, time)?;
                }
            }
            // Only later subscriptions are affected.
            Body::History(HistoryRecord::HistoryDeleted(group)) => {
                self.published.retain(|message| message.group != *group)
            }
            Body::Cluster(ClusterRecord::Booted { .. }) => self.remove_workers(|_| true),
            Body::History(HistoryRecord::LogStart(start)) => {
                let start = self
                    .queues
                    .values()
                    .filter_map(Queue::first_needed)
                    .fold(*start, Offset::min);
                self.log_start = self.log_start.map(|current| current.max(start));
            }
            _ => {}
        }
        if rules.log_retention.is_none() && self.queues.is_empty() {
            self.log_start = None;
            self.published.clear();
            return Ok(leased);
        }
        self.log_start.get_or_insert(Offset(offset.0 + 1));
        let messages = group_messages(offset, record);
        for queue in self.queues.values_mut() {
            queue.receive(record, &messages, &mut self.events)?;
        }
        self.published.extend(messages);
        let is_dropping = |queue: &Queue| {
            !queue
                .settings
                .dead_letter_group
                .as_ref()
                .is_some_and(|group| self.is_stored(group, rules))
        };
        let dropping: Vec<bool> = self.queues.values().map(is_dropping).collect();
        self.queues
            .values_mut()
            .zip(dropping)
            .for_each(|(queue, is_dropping)| queue.may_drop |= is_dropping);
        Ok(leased)
    }

    fn change(&mut self, change: &SubscriptionChange, offset: Offset) {
        let start = self.start_of(change, offset).unwrap_or(offset);
        match (&change.settings, self.queues.get_mut(&change.name)) {
            (None, _) => self
                .events
                .extend(self.queues.remove(&change.name).map(|_| Event::Deleted)),
            (Some(settings), Some(queue)) => {
                queue.settings = settings.clone();
                queue.recent_settings.push(settings.clone());
                queue.first_counters.clear();
                queue.admitted.clear();
                self.events.push(Event::Changed);
            }
            (Some(settings), None) => {
                let mut queue = Queue::new(settings, offset, start);
                let older = self
                    .published
                    .iter()
                    .filter(|it| it.origin.offset >= start && queue.takes(&it.group));
                queue.waiting = older.cloned().collect();
                self.events.push(if queue.waiting.is_empty() {
                    Event::Created
                } else {
                    Event::CreatedInPast
                });
                self.queues.insert(change.name.clone(), queue);
            }
        }
    }

    fn change_worker(&mut self, change: &WorkerChange, offset: Offset, boot: BootId) {
        let Some(Queue { workers, .. }) = self.queues.get_mut(change.subscription()) else {
            return;
        };
        let session = change.connection_id();
        workers.retain(|worker| session.is_none() || worker.connection_id.as_ref() != session);
        match *change {
            WorkerChange::Join {
                credit, bytes_max, ..
            } => {
                workers.push(Worker {
                    joined: offset,
                    boot,
                    connection_id: session.cloned(),
                    credit,
                    bytes_max,
                });
            }
            WorkerChange::Leave { worker: joined, .. } => {
                workers.retain(|worker| worker.joined != joined)
            }
            WorkerChange::Unsubscribe { .. } => {}
        }
    }

    /// Removes the workers of the boots that are gone.
    pub fn remove_workers(&mut self, is_gone: impl Fn(BootId) -> bool) {
        for queue in self.queues.values_mut() {
            let lost = queue.workers.extract_if(.., |worker| is_gone(worker.boot));
            self.events.extend(lost.map(|_| Event::WorkerLost));
        }
    }

    fn settle(&mut self, settlement: &Settlement, time: Time) -> Check {
        ensure(
            self.is_current(settlement),
            "a transaction settles a lease twice",
        )?;
        let queue = self
            .queues
            .get_mut(&settlement.subscription)
            .ok_or("there is no such subscription")?;
        let origin = settlement.delivery.message;
        let (open, _) = queue
            .open
            .get_mut(&origin)
            .ok_or("the message is not open")?;
        match settlement.outcome {
            Outcome::Complete => {
                queue.close(origin);
                queue.counts.completed += 1;
                self.events.push(Event::Completed);
            }
            Outcome::Abandon => {
                abandon(open, &queue.settings, settlement.delay_seconds, time);
                self.events.push(Event::Abandoned);
            }
            Outcome::DeadLetter => open.state = OpenState::Dead(DeadReason::Rejected),
            Outcome::Renew => {
                open.state = OpenState::Leased {
                    until: time.plus_seconds(queue.settings.ack_wait_seconds.into()),
                };
                self.events.push(Event::Renewed);
            }
        }
        self.settled
            .entry(settlement.delivery)
            .or_default()
            .push(settlement.clone());
        Ok(())
    }
}
