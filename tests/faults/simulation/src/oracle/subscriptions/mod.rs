//! The oracle's subscriptions: naive queues that hold a copy of each of their messages.
//!
//! This file applies the records of operators, publishers and workers. `leader` checks and applies those of
//! the hub's leader, and `compare` compares the result with what gateways report.

mod compare;
mod fairness;
mod leader;
mod pace;
mod queue;

use std::collections::BTreeMap;

use oncewire_core::log::{
    Audience, Body, BootId, ClusterRecord, CommandRecord, DeathCause, DeliveryId, HistoryRecord,
    MessageKey, MessageRecord, MessageRef, MessageState, Offset, PurgeTarget, Purged,
    QueuedMessage, Record, Replayed, Revocation, Rules, Selection, Sent, Settlement,
    SubscriptionChange, SubscriptionRecord, SubscriptionStart, Time, Worker, WorkerChange,
};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, Message, Metadata, Outcome, Payload, SubscriptionName, UserId,
};

use crate::cluster::SKEW_MS_MAX;
use crate::coverage::Path;
use crate::log::EPOCH;
use queue::{Queue, Reason, State, Stored};

/// `Err` describes the invariant that a record violates.
type Check<T = ()> = Result<T, &'static str>;

const NO_SUBSCRIPTION: &str = "there is no such subscription";

/// The subscriptions of a hub, and its log start.
#[derive(Debug, Default)]
pub struct Subscriptions {
    queues: BTreeMap<SubscriptionName, Queue>,
    /// The log start, if the hub has log retention or a subscription.
    pub log_start: Option<Offset>,
    /// No page that was planned before this offset may be committed.
    page_barrier: Offset,
    /// The messages that a subscription would take, since there has been a log start.
    published: Vec<QueuedMessage>,
    /// The settlements that took effect, by their lease.
    settled: BTreeMap<DeliveryId, Vec<Settlement>>,
    /// The messages that were leased to pulls and have not reached the callers, by delivery id. Each has its
    /// pull's boot and the time at which it was published.
    pulled: BTreeMap<String, (BootId, Message, Time)>,
    /// The number of messages of each purge or replay whose answer has not reached the caller.
    counted: Vec<u64>,
    /// The time at which each boot began, by its own clock.
    started_at: BTreeMap<BootId, Time>,
    /// The amount by which a record's timestamp may be ahead of its proposer's clock, in milliseconds.
    skew_ms: u64,
    /// The coverage paths that have been taken, and have not been counted yet.
    pub paths: Vec<Path>,
}

/// A record that takes effect.
#[derive(Clone, Copy)]
pub struct Applied<'a> {
    pub offset: Offset,
    pub serial: u64,
    pub record: &'a Record,
    /// The parts of a transaction that are left out, because their ids are known.
    pub left_out: &'a [u32],
    /// The parts of a transaction whose ids have expired during its append.
    pub with_expired_id: &'a [u32],
    /// The hub's time.
    pub time: Time,
}

impl Applied<'_> {
    fn place(self, part: u32) -> MessageRef {
        MessageRef {
            offset: self.offset,
            part,
        }
    }

    fn key(self, part: u32) -> MessageKey {
        MessageKey {
            epoch_prefix: EPOCH.prefix(),
            serial: self.serial,
            part,
        }
    }
}

/// Returns true if a group's name matches a pattern. The only wildcard in these tests is a final `?`.
pub fn matches(pattern: &str, group: &GroupName) -> bool {
    let name = group.as_str();
    pattern.strip_suffix('?').map_or(name == pattern, |start| {
        name.len() == pattern.len() && name.starts_with(start)
    })
}

/// Returns the messages of a record that are sent to whole groups, and are not parts of a stream.
fn group_messages(applied: Applied) -> Vec<QueuedMessage> {
    let message = |part,
                   group: &GroupName,
                   user_id: &Option<UserId>,
                   payload: &Payload,
                   metadata: &Metadata| QueuedMessage {
        origin: applied.place(part),
        key: applied.key(part),
        published_at: applied.record.time,
        attempt: 1,
        group: group.clone(),
        user_id: user_id.clone(),
        payload: payload.clone(),
        metadata: metadata.clone(),
        lacks_position: false,
    };
    let of_sent = |part, sent: &Sent, user_id| match &sent.selection {
        Selection {
            audience: Audience::Group(group),
            filter: None,
            excluded,
            ..
        } if excluded.is_empty() || sent.is_job_despite_exclusions => {
            Some(message(part, group, user_id, &sent.payload, &sent.metadata))
        }
        _ => None,
    };
    match &applied.record.body {
        Body::Message(MessageRecord::Published(it)) => {
            let groups = (0..).zip(&it.groups);
            groups
                .map(|(part, group)| message(part, group, &it.user_id, &it.payload, &it.metadata))
                .collect()
        }
        Body::Message(MessageRecord::Sent(sent)) => Vec::from_iter(of_sent(0, sent, &None)),
        Body::Message(MessageRecord::Transaction(it)) => (0..)
            .zip(&it.items)
            .filter(|(part, _)| !applied.left_out.contains(part))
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

    pub fn names(&self) -> impl Iterator<Item = &SubscriptionName> {
        self.queues.keys()
    }

    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.queues.values().flat_map(|queue| &queue.workers)
    }

    /// Returns true if a settlement's lease is current.
    pub fn is_current(&self, settlement: &Settlement) -> bool {
        self.has_lease(&settlement.subscription, settlement.delivery)
    }

    pub fn has_lease(&self, name: &SubscriptionName, delivery: DeliveryId) -> bool {
        self.get(name)
            .is_some_and(|queue| queue.leases().any(|(_, lease)| lease.id == delivery))
    }

    pub fn has_settled(&self, settlement: &Settlement) -> bool {
        self.settled
            .get(&settlement.delivery)
            .is_some_and(|all| all.contains(settlement))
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

    /// Fails, with a coverage path if it has one, if the record at `offset` must be ignored because a
    /// condition on subscriptions does not hold.
    pub fn admit(&self, body: &Body, offset: Offset) -> Result<(), Option<Path>> {
        let require = |holds: bool, path: Option<Path>| if holds { Ok(()) } else { Err(path) };
        if let Body::Message(MessageRecord::Transaction(transaction)) = body {
            let are_current = transaction.settlements.iter().all(|it| self.is_current(it));
            return require(are_current, Some(Path::SettlementStale));
        }
        let Body::Subscription(record) = body else {
            return Ok(());
        };
        let require_next = |name: &SubscriptionName, previous: Offset| {
            let is_next = self
                .get(name)
                .is_some_and(|queue| queue.previous == previous);
            require(is_next, Some(Path::LeaderRecordOvertaken))
        };
        match record {
            SubscriptionRecord::Changed(change) => require(self.allows(change, offset), None),
            SubscriptionRecord::Worker(WorkerChange::Join { subscription, .. }) => {
                require(self.get(subscription).is_some(), None)
            }
            SubscriptionRecord::Purged(purged) => {
                require(self.get(&purged.subscription).is_some(), None)
            }
            SubscriptionRecord::Assigned(it) => require_next(&it.subscription, it.previous),
            SubscriptionRecord::Advanced(it) => require_next(&it.subscription, it.previous),
            SubscriptionRecord::Paged(paged) => require(
                paged.planned_at >= self.page_barrier,
                Some(Path::PagesOvertaken),
            ),
            SubscriptionRecord::Replayed(replayed) => {
                require(self.are_dead(replayed), Some(Path::ReplayOvertaken))
            }
            SubscriptionRecord::Worker(_)
            | SubscriptionRecord::Sealed
            | SubscriptionRecord::Checked(_) => Ok(()),
        }
    }

    fn allows(&self, change: &SubscriptionChange, offset: Offset) -> bool {
        let Some(settings) = &change.settings else {
            return true;
        };
        let Some(queue) = self.get(&change.name) else {
            return change.replaces.is_none() && self.start_of(change, offset).is_some();
        };
        queue.settings.groups == settings.groups
            && queue.settings.ordered == settings.ordered
            && change
                .replaces
                .as_ref()
                .is_none_or(|old| *old == queue.settings)
    }

    fn are_dead(&self, replayed: &Replayed) -> bool {
        let mut queues = self.queues.values();
        let Some(queue) = queues.find(|queue| queue.created == replayed.subscription) else {
            return false;
        };
        replayed.messages.iter().all(|message| {
            queue
                .messages
                .get(&message.origin)
                .is_some_and(|stored| stored.is_dead())
        })
    }

    /// Applies a record. `rules` are those after it. Returns the messages that it leases to sessions.
    pub fn apply(
        &mut self,
        applied: Applied,
        rules: &Rules,
    ) -> Check<Vec<(ConnectionId, Message)>> {
        let Applied {
            offset,
            record,
            time,
            ..
        } = applied;
        let mut leased = Vec::new();
        self.started_at
            .entry(record.key.append.boot)
            .or_insert(record.time);
        if let Body::Cluster(ClusterRecord::NodeStarted(_)) = &record.body {
            // Each clock also rounds to milliseconds.
            self.skew_ms = SKEW_MS_MAX + 10;
        }
        match &record.body {
            Body::Subscription(own) => match own {
                SubscriptionRecord::Changed(change) => self.change(change, offset),
                SubscriptionRecord::Worker(change) => self.change_worker(change, applied),
                SubscriptionRecord::Assigned(it) => {
                    leased = self.assign(it, offset, record.time, time)?
                }
                SubscriptionRecord::Advanced(it) => self.advance(it, offset, record, time)?,
                SubscriptionRecord::Sealed => {}
                SubscriptionRecord::Paged(paged) => self.commit_pages(paged, offset)?,
                SubscriptionRecord::Checked(checked) => self.check_lost_extents(checked)?,
                SubscriptionRecord::Replayed(replayed) => self.replay(replayed, applied)?,
                SubscriptionRecord::Purged(purged) => self.purge(purged, offset)?,
            },
            Body::Message(MessageRecord::Transaction(transaction)) => {
                let parts = transaction.items.len() as u32..;
                for (settlement, part) in transaction.settlements.iter().zip(parts) {
                    self.settle(settlement, applied.place(part), time)?;
                }
            }
            Body::Producer(producer) => self.remove_workers(Path::WorkerFenced, |worker| {
                worker
                    .producer
                    .is_some_and(|epoch| epoch.name_hash == producer.name_hash)
            }),
            Body::Command(CommandRecord::TokensRevoked { revocation, .. }) => {
                self.remove_revoked(*revocation)
            }
            Body::Command(CommandRecord::Emptied { .. }) => {
                self.queues.clear();
                self.published.clear();
                self.log_start = None;
            }
            // Only later subscriptions are affected.
            Body::History(HistoryRecord::HistoryDeleted(group)) => {
                self.published.retain(|message| message.group != *group)
            }
            Body::History(HistoryRecord::LogStart(start)) => self.raise_log_start(*start)?,
            Body::Cluster(ClusterRecord::Booted { .. }) => self.end_boots(offset, |_| true),
            _ => {}
        }
        if rules.log_retention.is_none() && self.queues.is_empty() {
            self.log_start = None;
            self.published.clear();
            return Ok(leased);
        }
        self.log_start.get_or_insert(Offset(offset.0 + 1));
        let messages = group_messages(applied);
        for queue in self.queues.values_mut() {
            queue.receive(applied, &messages, &mut self.paths)?;
        }
        self.published.extend(messages);
        Ok(leased)
    }

    /// A subscription with older messages may have been created while the record was in flight. The leader
    /// must have known of all other messages before `start`.
    fn raise_log_start(&mut self, mut start: Offset) -> Check {
        for import in self.queues.values().filter_map(|queue| queue.import) {
            start = start.min(import.offset);
        }
        self.log_start = self.log_start.map(|current| current.max(start));
        ensure(
            self.first_needed().is_none_or(|needed| start <= needed),
            "the log start passes a message or a reason that no page has",
        )
    }

    fn change(&mut self, change: &SubscriptionChange, offset: Offset) {
        let Some(settings) = &change.settings else {
            let removed = self.queues.remove(&change.name);
            return self
                .paths
                .extend(removed.map(|_| Path::SubscriptionDeleted));
        };
        if let Some(queue) = self.queues.get_mut(&change.name) {
            if settings.retention_seconds < queue.settings.retention_seconds {
                self.paths.push(Path::RetentionLowered);
            }
            let mut settings = settings.clone();
            if change.keeps_paused {
                settings.paused = queue.settings.paused;
                self.paths
                    .extend(settings.paused.then_some(Path::PauseKept));
            }
            if queue.settings.paused && !settings.paused && queue.has_backlog() {
                self.paths.push(Path::ResumedWithBacklog);
            }
            queue.set_settings(&settings);
            return self.paths.push(match change.replaces {
                Some(_) => Path::SubscriptionUpdated,
                None => Path::SubscriptionChanged,
            });
        }
        let start = self.start_of(change, offset).unwrap_or(offset);
        let mut queue = Queue::new(settings, offset, start);
        for message in &self.published {
            if message.origin.offset >= start && queue.takes(&message.group) {
                queue.add(message.clone());
            }
        }
        self.paths.push(if queue.messages.is_empty() {
            Path::SubscriptionCreated
        } else {
            Path::SubscriptionCreatedInPast
        });
        self.queues.insert(change.name.clone(), queue);
    }

    fn change_worker(&mut self, change: &WorkerChange, applied: Applied) {
        let Some(Queue { workers, .. }) = self.queues.get_mut(change.subscription()) else {
            return;
        };
        let session = change.connection_id();
        workers.retain(|worker| session.is_none() || worker.connection_id.as_ref() != session);
        match change {
            WorkerChange::Join {
                credit,
                bytes_max,
                name,
                ..
            } => workers.push(Worker {
                joined: applied.offset,
                boot: applied.record.key.append.boot,
                connection_id: session.cloned(),
                credit: *credit,
                bytes_max: *bytes_max,
                name: name.clone(),
                producer: applied.record.producer,
                unresponsive_since: None,
                token: applied.record.token,
                is_silent: false,
            }),
            WorkerChange::Leave { worker: joined, .. } => {
                workers.retain(|worker| worker.joined != *joined)
            }
            WorkerChange::Silence {
                worker: joined,
                is_silent,
                ..
            } => {
                if let Some(worker) = workers.iter_mut().find(|worker| worker.joined == *joined) {
                    worker.is_silent = *is_silent;
                    self.paths.push(if *is_silent {
                        Path::WorkerSilent
                    } else {
                        Path::WorkerHeard
                    });
                }
            }
            WorkerChange::Unsubscribe { .. } => {}
        }
    }

    /// Notes that the record at `offset` ends boots.
    pub fn end_boots(&mut self, offset: Offset, is_gone: impl Fn(BootId) -> bool) {
        self.page_barrier = offset;
        self.remove_workers(Path::WorkerLostWithGateway, |worker| is_gone(worker.boot));
    }

    fn remove_workers(&mut self, path: Path, is_removed: impl Fn(&Worker) -> bool) {
        for queue in self.queues.values_mut() {
            let removed = queue.workers.extract_if(.., |worker| is_removed(worker));
            self.paths.extend(removed.map(|_| path));
        }
    }

    /// A suspended session is no worker (R16).
    fn remove_revoked(&mut self, revocation: Revocation) {
        let is_revoked = |worker: &Worker| {
            worker.token.is_some_and(|token| {
                token.user == revocation.user && token.issued_at < Some(revocation.issued_before)
            })
        };
        self.remove_workers(Path::WorkerRevoked, is_revoked);
    }

    /// Applies the settlement at `place`.
    pub fn settle(&mut self, settlement: &Settlement, place: MessageRef, time: Time) -> Check {
        let queue = self
            .queues
            .get_mut(&settlement.subscription)
            .ok_or(NO_SUBSCRIPTION)?;
        let mut messages = queue.messages.values_mut();
        let stored = messages
            .find(|stored| {
                stored
                    .lease()
                    .is_some_and(|lease| lease.id == settlement.delivery)
            })
            .ok_or("a transaction settles a lease twice")?;
        if matches!(
            settlement.outcome,
            Outcome::Renew | Outcome::Complete | Outcome::Release
        ) && let Some(worker) = stored.lessee_among(&mut queue.workers)
        {
            worker.unresponsive_since = None;
        }
        if let Some(text) = &settlement.reason {
            stored.reason = Some(Reason {
                place,
                text: text.clone(),
                page: None,
            });
        }
        match settlement.outcome {
            Outcome::Complete => {
                let origin = stored.message.origin;
                queue.messages.remove(&origin);
                queue.counts.completed += 1;
                self.paths.push(Path::Completed);
            }
            Outcome::Abandon => {
                stored.abandon(
                    &queue.settings,
                    &mut queue.counts,
                    settlement.delay_seconds,
                    time,
                );
                self.paths.push(Path::Abandoned);
            }
            Outcome::Release => {
                let delay_seconds = settlement.delay_seconds.unwrap_or(1);
                stored.attempts -= 1;
                stored.is_released = true;
                stored.state = State::Delayed {
                    until: time.plus_seconds(delay_seconds.into()),
                };
                queue.counts.released += 1;
                self.paths.push(Path::JobReleased);
            }
            Outcome::DeadLetter => {
                stored.die(DeathCause::Rejected, &mut queue.counts, time);
                self.paths.push(Path::DeadLettered);
            }
            Outcome::Renew => {
                if let State::Leased(lease) = &mut stored.state {
                    lease.until = time.plus_seconds(lease.wait_seconds.into());
                }
                self.paths.push(Path::LeaseRenewed);
            }
        }
        self.settled
            .entry(settlement.delivery)
            .or_default()
            .push(settlement.clone());
        Ok(())
    }

    fn replay(&mut self, replayed: &Replayed, applied: Applied) -> Check {
        let mut queues = self.queues.values_mut();
        let queue = queues
            .find(|queue| queue.created == replayed.subscription)
            .ok_or(NO_SUBSCRIPTION)?;
        for (message, part) in replayed.messages.iter().zip(0..) {
            let dead = queue
                .messages
                .remove(&message.origin)
                .ok_or("a message is replayed twice")?;
            ensure(
                *message == dead.message,
                "a message is replayed with other content",
            )?;
            queue.counts.replayed += 1;
            let copy = QueuedMessage {
                origin: applied.place(part),
                key: applied.key(part),
                published_at: applied.record.time,
                lacks_position: true,
                ..dead.message
            };
            if queue.is_blocked(&copy) {
                self.paths.push(Path::ReplayedBehindGroup);
            }
            queue.add(copy);
            self.paths.push(Path::DeadLetterReplayed);
        }
        self.counted.push(replayed.messages.len() as u64);
        Ok(())
    }

    /// Notes that the pages which were planned before `offset` can't be committed.
    pub fn outdate_pages(&mut self, offset: Offset) {
        self.page_barrier = offset;
    }

    fn purge(&mut self, purged: &Purged, offset: Offset) -> Check {
        let queue = self
            .queues
            .get_mut(&purged.subscription)
            .ok_or(NO_SUBSCRIPTION)?;
        queue.outdate_plans(offset);
        if let PurgeTarget::Group(group) = &purged.target {
            let count = queue.purge_group(group);
            self.counted.push(count);
            self.paths
                .extend((count > 0).then_some(Path::GroupHeldPurged));
            return Ok(());
        }
        if let PurgeTarget::DeadLetters(places) = &purged.target {
            let before = queue.messages.len();
            queue.messages.retain(|place, stored| {
                !(places.contains(place) && stored.is_in(MessageState::Dead))
            });
            let count = (before - queue.messages.len()) as u64;
            queue.counts.skipped += count;
            self.counted.push(count);
            return Ok(());
        }
        // The store loses nothing, so any extents that a gateway has missed had only been moved.
        let PurgeTarget::State(state) = purged.target else {
            self.page_barrier = offset;
            self.counted.push(0);
            return Ok(());
        };
        let count = queue.messages_in(state).count() as u64;
        if queue.messages_in(state).any(Stored::is_held) {
            self.paths.push(Path::HeldPurged);
        }
        queue.messages.retain(|_, stored| !stored.is_in(state));
        if state == MessageState::Waiting {
            queue.messages.retain(|_, stored| !stored.is_new());
            queue.import = None;
        }
        queue.counts.skipped += count;
        self.counted.push(count);
        if count > 0 {
            self.paths.push(match state {
                MessageState::Waiting => Path::WaitingPurged,
                MessageState::Leased => Path::LeasedPurged,
                MessageState::Delayed => Path::DelayedPurged,
                MessageState::Dead => Path::DeadPurged,
            });
        }
        Ok(())
    }
}
