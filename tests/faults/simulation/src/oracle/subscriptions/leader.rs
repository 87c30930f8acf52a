//! Checks and applies the leader's records, which lease messages, end leases and retention, and commit pages.
//!
//! A gateway's fold trusts the leader to name the right messages, because it keeps none. These queues don't:
//! each record of the leader must name the next messages with their true content, at the right time and for
//! a valid reason.
//!
//! These queues have no lines of groups. A message waits until it is the first of its group, and may be leased
//! only then. If a gateway leases another, or refuses that one, its leases differ from the oracle's.

use std::collections::{BTreeMap, VecDeque};

use oncewire_core::log::{
    Advanced, AgedMessage, Assigned, Checked, DeathCause, DeliveryId, HeldMessage, Import,
    MessageRef, MessageState, Offset, Paged, QueuedMessage, Record, SubscriptionSettings, Time,
    Worker,
};
use oncewire_protocol::wire::{ConnectionId, Delivery, Message, MessageDetail, Sender};

use super::fairness::Given;
use super::queue::{Lease, Queue, State, Stored};
use super::{Check, NO_SUBSCRIPTION, Subscriptions, ensure};
use crate::coverage::Path;

impl Subscriptions {
    /// Applies an `Assigned` record with the timestamp `planned_at`. Returns the messages for sessions.
    pub(super) fn assign(
        &mut self,
        assigned: &Assigned,
        offset: Offset,
        planned_at: Time,
        time: Time,
    ) -> Check<Vec<(ConnectionId, Message)>> {
        let queue = self
            .queues
            .get_mut(&assigned.subscription)
            .ok_or(NO_SUBSCRIPTION)?;
        for held in &assigned.held {
            queue.check_held(held)?;
        }
        queue.check_offer(assigned, planned_at)?;
        let number = offset.0 + assigned.shift;
        ensure(
            queue.last_lease < number,
            "the numbers of leases don't rise",
        )?;
        queue.last_lease = number;
        let mut turns = Turns::new(queue, assigned.spares_worker);
        if turns.spared.is_some() {
            self.paths.push(Path::WorkerSpared);
        }
        // A delay may not have ended by the leader's own clock.
        let leader_time_min = Time(planned_at.0.saturating_sub(self.skew_ms));
        let was_due = queue.has_first_attempt_due(assigned, leader_time_min);
        let mut given = Given::default();
        let mut delivered = Vec::new();
        let mut served = Vec::new();
        for queued in &assigned.messages {
            queue.pass_before(assigned, Some(queued.origin), &mut self.paths);
            let stored = &queue.messages[&queued.origin];
            let is_stopped = stored.is_unreached() && !queue.is_next(stored, assigned);
            if is_stopped || !queue.may_lease(stored, time) {
                self.paths.push(Path::OfferPartlyTaken);
                break;
            }
            let is_exclusive =
                stored.has_expired && queued.attempt >= queue.settings.deliveries_max;
            let Some(worker) = turns.choose(queue, stored, is_exclusive) else {
                self.paths.push(Path::OfferPartlyTaken);
                break;
            };
            given.has_first_attempt |= stored.is_new();
            given.has_ordinary_retry |= !stored.is_new() && !is_exclusive;
            self.paths.push(match queued.attempt {
                1 => Path::Leased,
                _ if is_exclusive => Path::LeasedExclusively,
                _ => Path::LeasedAgain,
            });
            if queue.workers.first().is_some_and(|next| next.is_silent) {
                self.paths.push(Path::SilentWorkerPassedOver);
            }
            if stored.page.is_some() {
                self.paths.push(Path::LeasedFromPage);
            }
            if stored.is_held() {
                self.paths.push(match stored.page {
                    Some(_) => Path::HeldLeasedFromPage,
                    None => Path::HeldLeased,
                });
            }
            if stored.is_new() && queue.settings.delay_seconds > 0 {
                self.paths.push(Path::LeasedAfterDelay);
            }
            let (id, message) = delivery(assigned, queued, number);
            if let Some(session) = &worker.connection_id {
                delivered.push((session.clone(), message));
            } else {
                self.pulled
                    .insert(id, (worker.boot, message, queued.published_at));
            }
            served.push(worker.joined);
            let lease = Lease {
                id: DeliveryId {
                    key: queued.key,
                    lease: number,
                },
                worker,
                until: time.plus_seconds(assigned.wait_seconds.into()),
                is_exclusive,
                wait_seconds: assigned.wait_seconds,
            };
            queue.grant(queued, lease);
        }
        self.paths
            .extend(queue.check_pace(served.len(), planned_at, self.skew_ms)?);
        self.paths.extend(queue.check_fairness(was_due, given)?);
        let mut offered = assigned.messages.iter().map(|queued| queued.origin);
        let first_unleased = offered.find(|place| queue.messages[place].is_unreached());
        queue.pass_before(assigned, first_unleased, &mut self.paths);
        let is_answered =
            |worker: &Worker| worker.connection_id.is_none() && served.contains(&worker.joined);
        queue.workers.retain(|worker| !is_answered(worker));
        queue.outdate_plans(offset);
        Ok(delivered)
    }

    /// Applies an `Advanced` record.
    pub(super) fn advance(
        &mut self,
        advanced: &Advanced,
        offset: Offset,
        record: &Record,
        time: Time,
    ) -> Check {
        let queue = self
            .queues
            .get_mut(&advanced.subscription)
            .ok_or(NO_SUBSCRIPTION)?;
        let planned_at = record.time;
        for &place in &advanced.aged_open {
            self.paths.extend(queue.age_open(place, planned_at, time)?);
        }
        for aged in &advanced.aged_waiting {
            queue.age_waiting(aged, planned_at, time)?;
            self.paths.push(Path::RetentionEnded);
        }

        ensure(
            advanced.expired_through <= planned_at,
            "leases are ended before their time",
        )?;
        let started_at = self.started_at[&record.key.append.boot];
        let has_waited =
            queue.had(|it| started_at.plus_seconds(it.ack_wait_seconds.into()) <= planned_at);
        ensure(
            has_waited || advanced.expired_through == Time(0),
            "workers had no time to renew after a start",
        )?;
        for stored in queue.messages.values_mut() {
            if stored
                .lease()
                .is_some_and(|lease| lease.until <= advanced.expired_through)
            {
                if let Some(worker) = stored.lessee_among(&mut queue.workers) {
                    worker.unresponsive_since.get_or_insert(time);
                }
                stored.has_expired = true;
                stored.abandon(&queue.settings, &mut queue.counts, None, time);
                queue.counts.expired_leases += 1;
                self.paths.push(Path::LeaseExpired);
            }
        }
        queue.outdate_plans(offset);
        Ok(())
    }

    /// Checks a report of unreadable extents. The simulated store loses nothing, so no extent that is still needed may be
    /// in it. But a leader that lags can report an extent that another gateway has dropped, and trimmed from the log.
    pub(super) fn check_lost_extents(&self, checked: &Checked) -> Check {
        let Some(queue) = self.get(&checked.subscription) else {
            return Ok(());
        };
        for extent in &checked.extents {
            for (place, stored) in &queue.messages {
                let has_message = extent.contains(*place) && extent.page == stored.page;
                ensure(!has_message, "messages are reported as lost")?;
                if let Some(reason) = &stored.reason {
                    let has_reason = extent.contains(reason.place) && extent.page == reason.page;
                    ensure(!has_reason, "reasons are reported as lost")?;
                }
            }
        }
        Ok(())
    }

    /// Applies the `Paged` record at `offset`.
    pub(super) fn commit_pages(&mut self, paged: &Paged, offset: Offset) -> Check {
        self.page_barrier = offset;
        for queue in self.queues.values_mut() {
            for page in &paged.pages {
                if page.subscription != queue.created {
                    continue;
                }
                let range = page.extent.id;
                for (place, stored) in &mut queue.messages {
                    if range.contains(*place) {
                        let was_paged = std::mem::replace(&mut stored.page, range.page).is_some();
                        self.paths.push(if was_paged {
                            Path::MessagePagedAgain
                        } else {
                            Path::MessagePaged
                        });
                    }
                    if let Some(reason) = &mut stored.reason
                        && range.contains(reason.place)
                    {
                        reason.page = range.page;
                        self.paths.push(Path::ReasonPaged);
                    }
                }
            }
            if let Some(import) = &paged.import
                && import.subscription == queue.created
            {
                queue.advance_import(import)?;
            }
        }
        Ok(())
    }
}

/// Returns the delivery id and the message that a worker gets with the lease `number`.
fn delivery(assigned: &Assigned, queued: &QueuedMessage, number: u64) -> (String, Message) {
    let key = queued.key;
    let id = format!(
        "{:016x}.{}.{}.{number}",
        key.epoch_prefix, key.serial, key.part
    );
    let MessageRef { offset, part } = queued.origin;
    let position = format!("{:016x}.{}.{part}", key.epoch_prefix, offset.0);
    let detail = Delivery {
        id: id.clone(),
        subscription: assigned.subscription.to_string(),
        attempt: queued.attempt,
        wait_seconds: assigned.wait_seconds,
        position: (!queued.lacks_position).then_some(position),
    };
    let sender = Sender::Group {
        group: queued.group.clone(),
        user_id: queued.user_id.clone(),
    };
    let mut message = Message::new(sender, queued.payload.clone(), queued.metadata.clone());
    message.revision = Some(queued.origin.offset.0);
    message.part = queued.origin.part;
    (id, message.with_detail(MessageDetail::Delivery(detail)))
}

/// The round robin over the workers, for one record.
struct Turns {
    /// A worker that can't take its turn gets no further one. A silent worker has none.
    workers: VecDeque<Worker>,
    /// The worker that may get only an exclusive lease.
    spared: Option<Offset>,
}

impl Turns {
    fn new(queue: &Queue, spares_worker: bool) -> Self {
        let mut workers = VecDeque::from(queue.workers.clone());
        workers.retain(|worker| !worker.is_silent);
        let mut spared = None;
        if spares_worker {
            let sessions = workers
                .iter()
                .filter(|worker| worker.connection_id.is_some());
            spared = sessions.min_by_key(|worker| (queue.leases_of(worker).count(), worker.joined));
        }
        Self {
            spared: spared.map(|worker| worker.joined),
            workers,
        }
    }

    /// Returns the worker that gets a message, if any can take it.
    fn choose(&mut self, queue: &Queue, stored: &Stored, is_exclusive: bool) -> Option<Worker> {
        if is_exclusive {
            return self
                .workers
                .iter()
                .filter(|worker| queue.leases_of(worker).next().is_none())
                .min_by_key(|worker| worker.unresponsive_since.is_some())
                .cloned();
        }
        let is_responsive = |worker: &Worker| worker.unresponsive_since.is_none();
        loop {
            let mut index = 0;
            if stored.has_expired {
                index = self.workers.iter().position(is_responsive).unwrap_or(0);
            }
            let worker = self.workers.remove(index)?;
            if self.spared != Some(worker.joined) && queue.has_credit(&worker, &stored.message) {
                self.workers.push_back(worker.clone());
                return Some(worker);
            }
        }
    }
}

impl Queue {
    /// Returns true if any of the recent settings meet a condition.
    pub(super) fn had(&self, condition: impl Fn(&SubscriptionSettings) -> bool) -> bool {
        self.recent_settings.iter().any(condition)
    }

    /// Returns true if the settings allow a lease on a message at `time`.
    pub(super) fn may_lease(&self, stored: &Stored, time: Time) -> bool {
        let settings = &self.settings;
        if settings.paused || self.leases().count() >= settings.outstanding_max as usize {
            return false;
        }
        if self.is_blocked(&stored.message) {
            return false;
        }
        if !stored.is_new() {
            return true;
        }
        let published_at = stored.message.published_at;
        let is_due = published_at.plus_seconds(settings.delay_seconds.into()) <= time;
        let is_serial = settings.outstanding_max == 1 && !settings.ordered;
        let would_overtake = is_serial && self.messages_in(MessageState::Delayed).next().is_some();
        is_due && !would_overtake
    }

    /// Checks a message that the leader asks to hold, or to drop because it is purged.
    fn check_held(&self, held: &HeldMessage) -> Check {
        let stored = self
            .messages
            .get(&held.message.origin)
            .filter(|stored| stored.is_in(MessageState::Waiting) && !stored.is_passed)
            .ok_or("a held message is not waiting")?;
        ensure(
            self.settings.ordered || stored.is_purged,
            "a message is held without order",
        )?;
        ensure(
            held.message == stored.to_aged() && held.group == stored.message.group,
            "a message is held with other content",
        )
    }

    /// Returns true if the cursor is at a message, and the record's limit of held messages lets it go on.
    pub(super) fn is_next(&self, stored: &Stored, assigned: &Assigned) -> bool {
        let mut earlier = self.messages.range(..stored.message.origin);
        let has_room = stored.is_purged || self.held_count() < assigned.held_limit();
        has_room && !earlier.any(|(_, other)| other.is_unreached())
    }

    /// Holds or drops the record's `held` messages before the place `end`, or all, as far as the cursor gets.
    fn pass_before(&mut self, assigned: &Assigned, end: Option<MessageRef>, paths: &mut Vec<Path>) {
        for held in &assigned.held {
            let place = held.message.origin;
            let Some(stored) = self.messages.get(&place) else {
                continue;
            };
            if end.is_some_and(|end| end < place) || !self.is_next(stored, assigned) {
                continue;
            }
            if stored.is_purged {
                self.messages.remove(&place);
                self.counts.skipped += 1;
                paths.push(Path::PurgedPassed);
            } else if let Some(stored) = self.messages.get_mut(&place)
                && !stored.is_passed
            {
                stored.is_passed = true;
                paths.push(Path::MessageHeld);
                if self.held_count() == assigned.held_limit() {
                    paths.push(Path::HeldLimitReached);
                }
            }
        }
    }

    /// Checks that the leader offers only messages that are due again or held, and the next waiting ones.
    fn check_offer(&self, assigned: &Assigned, planned_at: Time) -> Check {
        ensure(
            self.had(|it| it.ack_wait_seconds == assigned.wait_seconds),
            "a lease has the wrong duration",
        )?;
        let mut unoffered: BTreeMap<&MessageRef, &Stored> = self.messages.iter().collect();
        let is_to_hold = |stored: &Stored| {
            let mut held = assigned.held.iter();
            held.any(|held| held.message.origin == stored.message.origin)
        };
        let mut waiting = self
            .messages
            .values()
            .filter(|stored| stored.is_unreached() && !is_to_hold(stored));
        for offered in &assigned.messages {
            let stored = unoffered
                .remove(&offered.origin)
                .ok_or("an offered message has ended, or is offered twice")?;
            ensure(!stored.is_purged, "a purged message is offered")?;
            match stored.state {
                State::Waiting if stored.is_passed => {}
                State::Waiting => ensure(
                    waiting
                        .next()
                        .is_some_and(|next| next.message.origin == offered.origin),
                    "an offered message is not the next one",
                )?,
                State::Delayed { until } => ensure(
                    until <= planned_at,
                    "a message is offered again before it is due",
                )?,
                State::NotImported | State::Leased(_) | State::Dead { .. } => {
                    return Err("an offered message is neither waiting nor delayed");
                }
            }
            let expected = QueuedMessage {
                attempt: stored.attempts + 1,
                ..stored.message.clone()
            };
            ensure(
                *offered == expected,
                "a message is offered with other content",
            )?;
        }
        Ok(())
    }

    /// Iterates over a worker's leases. Those of a session outlast its worker.
    fn leases_of(&self, worker: &Worker) -> impl Iterator<Item = (&Stored, &Lease)> {
        self.leases()
            .filter(move |(_, lease)| match worker.connection_id {
                Some(_) => lease.worker.connection_id == worker.connection_id,
                None => lease.worker.joined == worker.joined,
            })
    }

    /// Returns true if a worker may get an ordinary lease on `message`.
    fn has_credit(&self, worker: &Worker, message: &QueuedMessage) -> bool {
        let mut count = 0;
        let mut bytes = u64::from(message.backlog_bytes());
        for (stored, lease) in self.leases_of(worker) {
            if lease.is_exclusive {
                return false;
            }
            count += 1;
            bytes += u64::from(stored.message.backlog_bytes());
        }
        count == 0 || (count < worker.credit && bytes <= worker.bytes_max)
    }

    /// Leases a message, and moves its worker to the back.
    fn grant(&mut self, queued: &QueuedMessage, lease: Lease) {
        self.workers
            .retain(|worker| worker.joined != lease.worker.joined);
        self.workers.push(lease.worker.clone());
        self.counts.delivered += 1;
        self.counts.redelivered += u64::from(queued.attempt > 1);
        if let Some(stored) = self.messages.get_mut(&queued.origin) {
            stored.attempts = queued.attempt;
            stored.is_released = false;
            stored.state = State::Leased(lease);
        }
    }

    /// Ends the retention of a delayed or held message, or of a dead letter.
    fn age_open(&mut self, place: MessageRef, planned_at: Time, time: Time) -> Check<Option<Path>> {
        // A dead letter may be replayed while the record is in flight.
        let Some(stored) = self.messages.get_mut(&place) else {
            return Ok(None);
        };
        if let State::Dead { since, .. } = stored.state {
            stored.check_aged(since, planned_at)?;
            self.messages.remove(&place);
            self.counts.skipped += 1;
            return Ok(Some(Path::DeadLetterDropped));
        }
        ensure(
            stored.is_in(MessageState::Delayed) || stored.is_held(),
            "an aged message is neither delayed, held nor dead",
        )?;
        stored.check_aged(stored.message.published_at, planned_at)?;
        stored.die(DeathCause::Expired, &mut self.counts, time);
        Ok(Some(Path::RetentionEnded))
    }

    /// Ends the retention of the first waiting message that is not held.
    fn age_waiting(&mut self, aged: &AgedMessage, planned_at: Time, time: Time) -> Check {
        let mut messages = self.messages.values_mut();
        let stored = messages
            .find(|stored| stored.is_unreached())
            .ok_or("no message waits")?;
        ensure(!stored.is_purged, "a purged message becomes a dead letter")?;
        ensure(
            *aged == stored.to_aged(),
            "an aged message is not the next one",
        )?;
        stored.check_aged(aged.published_at, planned_at)?;
        stored.die(DeathCause::Expired, &mut self.counts, time);
        Ok(())
    }

    fn advance_import(&mut self, import: &Import) -> Check {
        // A purge may have ended the import while the record was in flight.
        if self.import.is_none() {
            return Ok(());
        }
        self.import = (import.next.offset < self.created).then_some(import.next);
        for (_, stored) in self.messages.range_mut(..import.next) {
            if matches!(stored.state, State::NotImported) {
                ensure(stored.page.is_some(), "an import passes a message")?;
                stored.state = State::Waiting;
                self.counts.received += 1;
            }
        }
        Ok(())
    }
}

impl Stored {
    fn to_aged(&self) -> AgedMessage {
        AgedMessage {
            origin: self.message.origin,
            serial: self.message.key.serial,
            published_at: self.message.published_at,
            bytes: self.message.backlog_bytes(),
        }
    }

    fn check_aged(&self, since: Time, planned_at: Time) -> Check {
        ensure(
            since.plus_seconds(self.retention_seconds.into()) <= planned_at,
            "a message's retention is ended before its time",
        )
    }
}
