//! The oracle's subscriptions: naive queues that hold a copy of each of their messages. The fuzz targets use
//! them too.
//!
//! A gateway's fold trusts the leader to name the right messages, because it keeps none. These queues don't:
//! each record of the leader must name the next messages with their true content, at the right time and for
//! a valid reason. A message that has ended is gone, so it can end only once.

use std::collections::{BTreeMap, VecDeque};

use oncewire_protocol::hub::{Hub, SubscriptionDetails};
use oncewire_protocol::log::{
    Advanced, Assigned, Audience, BacklogPolicy, Body, BootId, DeadReason, DeliveryId, LogEpoch,
    MessageRef, Offset, OpenMessage, OpenState, QueuedMessage, Record, Rules, Selection, Sent,
    Settlement, SubscriptionChange, SubscriptionCounts, SubscriptionSettings, SubscriptionStart,
    Time, Transaction, Worker, WorkerChange,
};
use oncewire_protocol::wire::{
    ConnectionId, Delivery, GroupName, Message, MessageDetail, Metadata, Outcome, Payload, Sender,
    SubscriptionName, UserId,
};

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

/// One subscription.
#[derive(Debug)]
pub struct Queue {
    pub created: Offset,
    settings: SubscriptionSettings,
    /// The offset of the leader's last record, or else `created`.
    previous: Offset,
    /// The settings since `previous`, from any of which the leader may have planned its next record.
    recent_settings: Vec<SubscriptionSettings>,
    /// True if nothing would have stored a dead letter at some time since `previous`.
    may_drop: bool,
    /// The place from which the leader has yet to read.
    cursor: MessageRef,
    waiting: VecDeque<QueuedMessage>,
    open: BTreeMap<MessageRef, (OpenMessage, QueuedMessage)>,
    /// Starts with the worker that has waited longest.
    workers: Vec<Worker>,
    counts: SubscriptionCounts,
    /// The counter of each boot's first record since the settings were changed. Once that is resolved, the
    /// boot knows the settings.
    first_counters: BTreeMap<BootId, u64>,
    /// The messages that a boot has let pass although it knew the settings, with their records' counters.
    admitted: BTreeMap<MessageRef, (BootId, u64)>,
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
        Body::Published(it) => {
            let groups = (0..).zip(&it.groups);
            groups
                .map(|(part, group)| message(part, group, &it.user_id, &it.payload, &it.metadata))
                .collect()
        }
        Body::Sent(sent) => Vec::from_iter(of_sent(0, sent, &None)),
        Body::Transaction(it) => (0..)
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
            Body::Subscription(change) => return self.admit_settings(change, offset, rules),
            Body::Worker(WorkerChange::Join { subscription, .. }) => {
                return self.get(subscription).is_some();
            }
            Body::Transaction(it)
                if !it
                    .settlements
                    .iter()
                    .all(|settlement| self.is_current(settlement)) =>
            {
                self.events.push(Event::Stale);
                return false;
            }
            Body::Assigned(assigned) => (&assigned.subscription, assigned.previous),
            Body::Advanced(advanced)
            | Body::Transaction(Transaction {
                advanced: Some(advanced),
                ..
            }) => (&advanced.subscription, advanced.previous),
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
            Body::Subscription(change) => self.change(change, offset),
            Body::Worker(change) => self.change_worker(change, offset, record.key.append.boot),
            Body::Assigned(assigned) => {
                leased = self.assign(assigned, offset, record.time, time)?
            }
            Body::Advanced(advanced) => self.advance(advanced, None, offset, record, time)?,
            Body::Transaction(transaction) => {
                transaction
                    .settlements
                    .iter()
                    .try_for_each(|settlement| self.settle(settlement, time))?;
                if let Some(advanced) = &transaction.advanced {
                    self.advance(advanced, Some(transaction), offset, record, time)?;
                }
            }
            // Only later subscriptions are affected.
            Body::HistoryDeleted(group) => self.published.retain(|message| message.group != *group),
            Body::Booted { .. } => self.remove_workers(|_| true),
            Body::LogStart(start) => {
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

    /// Applies an `Assigned` record with the timestamp `planned_at`.
    fn assign(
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

    /// Applies an `Advanced` record, or the transaction that contains it.
    fn advance(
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

    /// Checks a message that a pull has returned.
    pub fn take_pulled(&mut self, message: &Message, published_at: Time) -> Result<(), String> {
        match message
            .delivery()
            .and_then(|delivery| self.pulled.remove(&delivery.id))
        {
            Some((_, expected, time)) if (&expected, time) == (message, published_at) => Ok(()),
            expected => Err(format!(
                "a pull returned {message:?} of {published_at:?}, not {expected:?}"
            )),
        }
    }

    /// Checks that a boot has returned all messages of its pulls, and removed their workers. Call it when
    /// the boot has no pull in flight.
    pub fn check_pulls_answered(&self, boot: BootId) -> Result<(), String> {
        if let Some((id, _)) = self.pulled.iter().find(|(_, (of, ..))| *of == boot) {
            return Err(format!("no pull has returned the delivery {id}"));
        }
        let pull = self
            .workers()
            .find(|worker| worker.boot == boot && worker.connection_id.is_none());
        pull.map_or(Ok(()), |worker| {
            Err(format!("{worker:?} has outlived its pull"))
        })
    }

    /// Describes a subscription with a message that has not ended, if any.
    pub fn describe_backlog(&self) -> Option<String> {
        let (name, queue) = self.queues.iter().find(|(_, queue)| queue.has_backlog())?;
        let open: Vec<_> = queue.open.values().map(|(open, _)| open).take(3).collect();
        Some(format!(
            "{name} has {} waiting messages, {open:?} and {:?}",
            queue.waiting.len(),
            queue.workers
        ))
    }

    /// Returns a subscription that could lease a waiting message or end a dead one, if any.
    #[allow(dead_code, reason = "only the fuzz targets use it")]
    pub fn find_stalled(&self) -> Option<&SubscriptionName> {
        let is_stalled = |queue: &Queue| {
            let has_room = queue.open.len() < queue.settings.outstanding_max as usize;
            let bytes = queue
                .waiting
                .front()
                .map(|next| next.payload.bytes.len() + next.metadata.bytes());
            let has_worker = |bytes| {
                queue
                    .workers
                    .iter()
                    .any(|worker| queue.has_credit(worker, bytes))
            };
            let has_dead = queue
                .open
                .values()
                .any(|(open, _)| matches!(open.state, OpenState::Dead(_)));
            has_dead || (has_room && bytes.is_some_and(has_worker))
        };
        self.queues
            .iter()
            .find(|(_, queue)| is_stalled(queue))
            .map(|(name, _)| name)
    }

    /// Compares these subscriptions with those of a hub that has applied the same records.
    pub fn compare(&self, hub: &Hub, epoch: LogEpoch) -> Result<(), String> {
        let own = (hub.subscription_count(), hub.log_start());
        let expected = (self.queues.len(), self.log_start);
        if own != expected {
            return Err(format!(
                "the number of subscriptions and the log start are {own:?}, not {expected:?}"
            ));
        }
        for (name, queue) in &self.queues {
            let details = hub.subscription_details(name);
            if !details
                .as_ref()
                .is_some_and(|details| queue.is_described_by(details, epoch))
            {
                let Queue {
                    counts, workers, ..
                } = queue;
                let open = Vec::from_iter(queue.open.values().map(|(open, _)| open));
                let waiting = queue.waiting.len();
                return Err(format!(
                    "{name} is {details:?},\nnot {counts:?}, {waiting} waiting, {open:?}, {workers:?}"
                ));
            }
        }
        Ok(())
    }
}

fn is_leased(open: &OpenMessage) -> bool {
    matches!(open.state, OpenState::Leased { .. })
}

/// Ends a failed attempt.
fn abandon(
    open: &mut OpenMessage,
    settings: &SubscriptionSettings,
    delay_seconds: Option<u32>,
    time: Time,
) {
    let backoff = settings
        .backoff_seconds
        .iter()
        .take(open.attempts as usize)
        .next_back();
    let delay_seconds = delay_seconds.or(backoff.copied()).unwrap_or(0);
    open.state = if open.attempts < settings.deliveries_max {
        OpenState::Backoff {
            until: time.plus_seconds(delay_seconds.into()),
        }
    } else {
        OpenState::Dead(DeadReason::DeliveriesExceeded)
    };
}

impl Queue {
    fn new(settings: &SubscriptionSettings, created: Offset, start: Offset) -> Self {
        Self {
            created,
            settings: settings.clone(),
            previous: created,
            recent_settings: vec![settings.clone()],
            may_drop: false,
            cursor: MessageRef {
                offset: if start < created {
                    start
                } else {
                    Offset(created.0 + 1)
                },
                part: 0,
            },
            waiting: VecDeque::new(),
            open: BTreeMap::new(),
            workers: Vec::new(),
            counts: SubscriptionCounts::default(),
            first_counters: BTreeMap::new(),
            admitted: BTreeMap::new(),
        }
    }

    /// Returns true if one of its messages has not ended.
    pub fn has_backlog(&self) -> bool {
        !self.waiting.is_empty() || !self.open.is_empty()
    }

    fn takes(&self, group: &GroupName) -> bool {
        self.settings
            .groups
            .iter()
            .any(|pattern| matches(pattern, group))
    }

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

    /// Returns true if the leader has read all of the log that may have a message for the queue.
    fn is_read(&self) -> bool {
        self.waiting.is_empty()
            && self.cursor
                > MessageRef {
                    offset: self.created,
                    part: 0,
                }
    }

    fn first_needed(&self) -> Option<Offset> {
        self.open
            .keys()
            .next()
            .or((!self.is_read()).then_some(&self.cursor))
            .map(|place| place.offset)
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

    /// Adds the matching messages of a record. A gateway can't know of others' appends in flight, so this only
    /// checks that its own messages alone have not filled the backlog.
    fn receive(
        &mut self,
        record: &Record,
        messages: &[QueuedMessage],
        events: &mut Vec<Event>,
    ) -> Check {
        let key = record.key.append;
        let proposer = key.boot;
        let knows_settings =
            *self.first_counters.entry(proposer).or_insert(key.counter) < key.resolved_below;
        let can_be_refused = match &record.body {
            Body::Transaction(it) if it.advanced.is_some() || !it.settlements.is_empty() => false,
            body => record.key.ack.is_some() || body.connection_id().is_none(),
        };
        let limit = self
            .settings
            .backlog_max
            .filter(|_| knows_settings && can_be_refused);
        let messages: Vec<_> = messages
            .iter()
            .filter(|message| self.takes(&message.group))
            .collect();
        if let Some(limit) = limit.filter(|_| !messages.is_empty()) {
            self.admitted.extend(
                messages
                    .iter()
                    .map(|message| (message.origin, (proposer, key.counter))),
            );
            // A gateway admits records in the order of their counters, but a retried append can land after a
            // later one. So check the record that was admitted last, which need not be this one.
            let counters = self
                .admitted
                .values()
                .filter(|it| it.0 == proposer)
                .map(|it| it.1);
            let last = counters.clone().fold(key.counter, u64::max);
            let own = counters.filter(|counter| *counter < last).count() as u64;
            ensure(own < limit, "a publish has passed a full backlog")?;
            events.extend((own + 1 == limit).then_some(Event::BacklogFilled));
        }
        for message in messages {
            if self.is_read() {
                self.cursor = message.origin;
            }
            self.waiting.push_back(message.clone());
            self.counts.received += 1;
        }
        Ok(())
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

    fn close(&mut self, origin: MessageRef) {
        self.open.remove(&origin);
        self.admitted.remove(&origin);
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

    fn is_described_by(
        &self,
        SubscriptionDetails {
            status,
            open,
            workers,
        }: &SubscriptionDetails,
        epoch: LogEpoch,
    ) -> bool {
        let older = self
            .waiting
            .partition_point(|message| message.origin.offset < self.created);
        let oldest = self
            .open
            .keys()
            .next()
            .or(self.waiting.front().map(|message| &message.origin));
        (&status.settings, status.created, status.counts)
            == (&self.settings, self.created, self.counts)
            && (status.waiting, status.imbalance()) == ((self.waiting.len() - older) as u64, 0)
            && oldest.is_none_or(|oldest| {
                status
                    .position
                    .offset_in(epoch)
                    .is_some_and(|ended| ended < oldest.offset)
            })
            && open.iter().eq(self.open.values().map(|(open, _)| open))
            && *workers == self.workers
    }
}
