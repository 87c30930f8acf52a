//! Decides the leader's next record for a subscription. The decision uses the fold, the time, and state that
//! any leader builds for itself, such as the buffered messages. So a new leader needs no handover.

use std::collections::BTreeSet;

use super::buffer::{Buffer, has_spare_memory};
use super::forecast::Capacity;
use super::held::HeldCopies;
use super::offer::{Offer, Room};
use super::pacer::Pacer;
use super::queue::Subscription;
use super::settings::OUTSTANDING_MAX;
use crate::hub::base::config::HubConfig;
use crate::hub::state::context::LiveContext;
use crate::log::{Advanced, AgedMessage, Assigned, MessageRef, SubscriptionRecord, Time};

/// The size up to which messages share a record, in bytes. A larger message gets a record of its own.
const RECORD_BYTES_MAX: usize = 256 << 10;
/// The maximum number of delayed messages, and of held ones, that one plan looks at (R15).
pub const EXAMINED_MAX: usize = 2 * OUTSTANDING_MAX as usize;
/// The fold's age of the first waiting message is corrected once it is wrong by this many milliseconds.
const AGE_ERROR_MS: u64 = 1_000;
/// The time after which a subscription is planned again if it is stalled, or may be sparing a worker, in
/// milliseconds. Either can end without a record.
const STALL_CHECK_MS: u64 = 1_000;
/// See `Planner::is_time_to_spare`.
const SPARE_PERIODS: u64 = 10;

/// Returns the size up to which messages share a record, in bytes. It is lower than usual if the store accepts
/// only small records.
pub fn record_bytes_max(config: &HubConfig) -> usize {
    RECORD_BYTES_MAX.min(config.response_bytes_max)
}

/// Determines the work that is due for one subscription.
pub struct Planner<'a> {
    pub ctx: &'a LiveContext<'a>,
    pub subscription: &'a Subscription,
    pub buffer: &'a Buffer,
    pub held: &'a HeldCopies,
    pub pacer: &'a Pacer,
    /// The further leases that this gateway's records in flight are expected to make possible.
    pub expected: Capacity,
    /// The messages that those records complete, if the subscription is `ordered`.
    pub completing: BTreeSet<MessageRef>,
    /// No lease expires before this time.
    pub grace_end: Time,
    /// No delayed message is due before this time.
    pub retries_from: Time,
}

/// The result of planning.
#[derive(Debug, Default)]
pub struct Plan {
    /// The record to append, if any.
    pub record: Option<SubscriptionRecord>,
    /// Delayed messages that are needed now and must be read, in the order in which they are to be leased.
    pub retries_to_read: Vec<MessageRef>,
    /// Held messages that are needed now or next, and are not in memory.
    pub held_to_read: Vec<MessageRef>,
    /// True if the buffer should be filled with more waiting messages, because they are being delivered or
    /// are dying.
    pub needs_refill: bool,
    /// The next time at which a lease, a delay, a message's retention or a wait for the pacer ends. If `record` is set,
    /// it may be later or missing, because the subscription is planned again after that record.
    pub deadline: Option<Time>,
}

impl Plan {
    fn wake_at(&mut self, time: Time) {
        self.deadline = Some(self.deadline.map_or(time, |other| other.min(time)));
    }
}

/// The delayed messages to deliver next.
#[derive(Default)]
struct Retries {
    /// The places of the messages, in the order of delivery.
    places: Vec<MessageRef>,
    /// The number of urgent messages, which are at the start of `places` so that they get the idle workers. A message is
    /// urgent if it needs an exclusive lease, unless it has been released. A release uses up no attempt, so such a
    /// message could otherwise go first for ever.
    urgent_count: usize,
    /// Set if a further message is due, but needs an exclusive lease and finds no idle worker: the time
    /// since which it is due.
    waiting_since: Option<Time>,
}

impl Planner<'_> {
    /// Returns the plan. If several records are due, it has only the most urgent one.
    pub fn plan(&self) -> Plan {
        let mut plan = Plan::default();
        let has_credit = self.expected.credit > 0 || self.subscription.workers.has_credit();
        let may_lease = has_credit && !self.subscription.settings().paused;
        plan.record = self.advance();
        if plan.record.is_none() && may_lease {
            plan.record = self.assign(&mut plan);
            if let Some(time) = self.pacer.blocked_until() {
                plan.wake_at(time);
            }
        }
        let has_purges = !self.subscription.purged_groups.is_empty();
        if plan.record.is_none() && has_purges {
            plan.record = self.drop_purged();
        }
        if plan.record.is_none()
            && let Some(deadline) = self.next_deadline()
        {
            plan.wake_at(deadline);
        }
        let is_overdue = self
            .waiting_retention_end()
            .is_some_and(|end| end <= self.ctx.now);
        let has_room = self.lease_room() > 0 || has_spare_memory(self.ctx.budget);
        plan.needs_refill = is_overdue || has_purges || (may_lease && has_room);
        plan
    }

    fn lease_room(&self) -> usize {
        self.subscription.lease_room() + self.expected.lease_room
    }

    /// Returns the number of waiting messages that may be leased or may die.
    fn open_room(&self) -> usize {
        if self.subscription.lacks_open_room(self.ctx.budget) {
            return 0;
        }
        self.subscription.open_room() + self.expected.lease_room
    }

    /// Returns the time at which the retention of the message at `place` ends, counted from `since`. The
    /// gateway's downtime doesn't count, for two reasons. No worker could take the message meanwhile. And a
    /// gateway that starts with its wall clock wrongly ahead sees the error as downtime, which must not expire
    /// messages.
    fn retention_end(&self, place: MessageRef, since: Time) -> Time {
        let seconds = self.subscription.retention_seconds_of(place);
        self.ctx.state.starts.after_uptime(since, seconds)
    }

    fn is_past_retention(&self, place: MessageRef, since: Time) -> bool {
        self.retention_end(place, since) <= self.ctx.now
    }

    /// Returns the time at which the first waiting message dies, or an earlier one if that message is not in
    /// memory. Returns `None` if there is none, or no room for it.
    fn waiting_retention_end(&self) -> Option<Time> {
        if self.open_room() == 0 {
            return None;
        }
        if let Some(first) = self.buffer.waiting().next() {
            return Some(self.retention_end(first.origin, first.published_at));
        }
        let backlog = &self.subscription.backlog;
        Some(self.retention_end(backlog.cursor(), backlog.first_published_at()?))
    }

    /// Returns the place and the time of the waiting message after the first `count`, if it is in memory.
    fn waiting_after(&self, count: usize) -> Option<(MessageRef, Time)> {
        let message = self.buffer.waiting().nth(count)?;
        Some((message.origin, message.published_at))
    }

    /// Returns the record that ends the leases and the retention that have run out, or corrects the age of
    /// the first waiting message. Returns `None` if there is nothing to do.
    fn advance(&self) -> Option<SubscriptionRecord> {
        let subscription = self.subscription;
        let now = self.ctx.now;
        let count_max = (record_bytes_max(self.ctx.config) / 4 / size_of::<AgedMessage>()).max(1);
        let aged_open = self.aged_open(count_max);
        let aged_waiting = self.aged_waiting(count_max);
        let mut leases = subscription.leases.values();
        let has_run_out = self.grace_end <= now && leases.any(|lease| lease.message.time <= now);
        let next_waiting = self.waiting_after(aged_waiting.len());
        let is_age_wrong = next_waiting
            .zip(subscription.backlog.first_published_at())
            .is_some_and(|((_, actual), stored)| actual.0.abs_diff(stored.0) >= AGE_ERROR_MS);
        if !has_run_out && !is_age_wrong && aged_open.is_empty() && aged_waiting.is_empty() {
            return None;
        }
        Some(SubscriptionRecord::Advanced(Box::new(Advanced {
            subscription: subscription.name().clone(),
            previous: subscription.previous(),
            expired_through: if has_run_out { now } else { Time(0) },
            aged_open,
            aged_waiting,
            next_waiting,
        })))
    }

    /// Returns up to `count_max` delayed messages, and as many held and dead ones, whose retention has ended.
    fn aged_open(&self, count_max: usize) -> Vec<MessageRef> {
        let mut aged = Vec::new();
        for messages in [
            self.subscription.delayed.by_place(),
            self.subscription.order.held(),
        ] {
            for (&place, message) in messages.iter().take(count_max) {
                if !self.is_past_retention(place, message.published_at) {
                    break;
                }
                aged.push(place);
            }
        }
        for (died_at, place) in self.subscription.dead.by_time().take(count_max) {
            if !self.is_past_retention(place, died_at) {
                break;
            }
            aged.push(place);
        }
        aged
    }

    /// Returns up to `count_max` of the first waiting messages, whose retention has ended.
    fn aged_waiting(&self, count_max: usize) -> Vec<AgedMessage> {
        let mut aged = Vec::new();
        for message in self.buffer.waiting().take(count_max.min(self.open_room())) {
            // A purged message must not become a dead letter, which could be replayed.
            let is_aged = self.is_past_retention(message.origin, message.published_at);
            if !is_aged || self.subscription.is_purged(message) {
                break;
            }
            aged.push(AgedMessage::from(message));
        }
        aged
    }

    /// Returns the delayed messages that are due, as many as may be leased. Those that are lost are left out.
    fn due_retries(&self) -> Retries {
        let subscription = self.subscription;
        let backlog = &subscription.backlog;
        let mut retries = Retries::default();
        if self.ctx.now < self.retries_from {
            return retries;
        }
        // Counted only if needed, because that visits every worker.
        let mut idle_count = None;
        for (due_at, place) in subscription.delayed.by_time().take(EXAMINED_MAX) {
            if due_at > self.ctx.now || retries.places.len() >= self.lease_room() {
                break;
            }
            if !backlog.is_readable(place) {
                continue;
            }
            let message = subscription.delayed.by_place().get(&place);
            let Some(message) = message.filter(|it| subscription.needs_exclusive_lease(it)) else {
                retries.places.push(place);
                continue;
            };
            let idle = *idle_count.get_or_insert_with(|| subscription.workers.idle_count());
            // A released message takes turns with the first attempts. A worker is spared for it only if none is idle.
            if message.is_released && idle > 0 {
                retries.places.push(place);
                continue;
            }
            if retries.urgent_count >= idle {
                retries.waiting_since.get_or_insert(due_at);
                continue;
            }
            retries.places.insert(retries.urgent_count, place);
            retries.urgent_count += 1;
        }
        retries
    }

    /// Returns true if a worker is to be spared now for a message that has been due since `due_at`. That is
    /// done for one ack wait in every `SPARE_PERIODS`, because a worker that keeps renewing a lease does not
    /// become idle, and must still get other messages.
    fn is_time_to_spare(&self, due_at: Time) -> bool {
        let period_ms = u64::from(self.subscription.settings().ack_wait_seconds.max(1)) * 1_000;
        (self.ctx.now.0.saturating_sub(due_at.0) / period_ms).is_multiple_of(SPARE_PERIODS)
    }

    /// Returns an `Assigned` record, or `None` if no message can be assigned.
    ///
    /// Due retries take turns with first attempts, which are the held and then the waiting messages. Either kind keeps
    /// its turn while its next message is being read. If the first due retry is not in memory, this assigns nothing,
    /// and fills `plan.retries_to_read`.
    fn assign(&self, plan: &mut Plan) -> Option<SubscriptionRecord> {
        let subscription = self.subscription;
        let retries = self.due_retries();
        if let Some(&first) = retries.places.first()
            && self.buffer.retry(first).is_none()
        {
            // No other message may take the idle worker that an exclusive lease has waited for.
            plan.retries_to_read = match retries.urgent_count {
                0 => retries.places,
                _ => vec![first],
            };
            return None;
        }
        let spares_worker = retries
            .waiting_since
            .is_some_and(|since| self.is_time_to_spare(since));
        let mut offer = Offer::new(subscription, self.offer_room(&retries), spares_worker);
        for &place in &retries.places {
            offer.queue_retry(self.buffer.retry(place));
        }
        for _ in 0..self.leading_retry_count(&retries) {
            offer.lease_retry();
        }
        let mut passed_count = 0;
        if !subscription.waits_for_retry() {
            let leased_count = self.offer_held(&mut offer, plan);
            passed_count = self.offer_waiting(&mut offer, plan, leased_count);
        }
        // The remaining retries take the rest of the room, unless a first attempt only waits for a read.
        if !self.awaits_first_attempt(plan, passed_count) {
            while offer.lease_retry() {}
        }
        self.record_of(offer, spares_worker, passed_count)
    }

    /// Returns the number of retries that go before the next first attempt. Urgent ones don't wait for a turn.
    fn leading_retry_count(&self, retries: &Retries) -> usize {
        if self.subscription.waits_for_retry() {
            return retries.places.len();
        }
        if self.subscription.was_last_lease_retry {
            return retries.urgent_count;
        }
        retries.urgent_count.max(1)
    }

    /// Returns true if the next first attempt has yet to be read from the store. That is a held message that is ready,
    /// or the waiting message after the `passed_count` that the offer has taken.
    ///
    /// A message that is lost, or a held one whose read has just failed, does not count: it would stop the retries too.
    fn awaits_first_attempt(&self, plan: &Plan, passed_count: usize) -> bool {
        let subscription = self.subscription;
        let is_ready = |place: &MessageRef| {
            subscription.order.is_ready(*place) && subscription.backlog.is_readable(*place)
        };
        if self.held.retry_at <= self.ctx.now && plan.held_to_read.iter().any(is_ready) {
            return true;
        }
        self.waiting_after(passed_count).is_none()
            && self.buffer.has_gap()
            && subscription.backlog.is_first_waiting_readable()
    }

    /// Returns the record that drops the first waiting messages, if those are purged. That needs no worker.
    fn drop_purged(&self) -> Option<SubscriptionRecord> {
        let room = Room {
            // Nothing is leased here, but with 0 the offer would be closed from the start.
            leases: 1,
            expected_credit: 0,
            bytes: record_bytes_max(self.ctx.config),
        };
        let mut offer = Offer::new(self.subscription, room, false);
        for message in self.buffer.waiting() {
            if !self.subscription.is_purged(message) || !offer.hold(message) {
                break;
            }
        }
        let passed_count = offer.held.len();
        self.record_of(offer, false, passed_count)
    }

    /// Returns the record for an offer that has `passed_count` of the waiting messages, unless it is empty.
    fn record_of(
        &self,
        mut offer: Offer,
        spares_worker: bool,
        passed_count: usize,
    ) -> Option<SubscriptionRecord> {
        let subscription = self.subscription;
        if offer.is_empty() {
            return None;
        }
        for message in &mut offer.messages {
            message.lacks_position |= message.key.epoch_prefix != self.ctx.epoch.prefix();
        }
        let state = self.ctx.state;
        let held_max = u32::try_from(self.ctx.config.held_messages_max).unwrap_or(u32::MAX);
        Some(SubscriptionRecord::Assigned(Box::new(Assigned {
            subscription: subscription.name().clone(),
            previous: subscription.previous(),
            shift: state.starts.shift_at(state.applied()?),
            wait_seconds: subscription.settings().ack_wait_seconds,
            messages: offer.messages,
            spares_worker,
            next_waiting: self.waiting_after(passed_count),
            held: offer.held,
            held_max,
        })))
    }

    fn offer_room(&self, retries: &Retries) -> Room {
        // A pull that got other messages as it joins would never be seen idle.
        let expected_credit = match retries.waiting_since {
            Some(_) => 0,
            None => self.expected.credit,
        };
        let mut leases = self.lease_room().min(self.pacer.allowed_leases());
        // Messages are held only to reach one that a worker can take.
        if self.subscription.settings().ordered {
            leases = leases.min(self.subscription.workers.free_credit() + expected_credit);
        }
        Room {
            leases,
            expected_credit,
            bytes: record_bytes_max(self.ctx.config),
        }
    }

    /// Offers the held messages that are the first of their lines, or will be after the completions in flight.
    /// Returns their number. Those that are not in memory go to `plan.held_to_read`, and others overtake them.
    fn offer_held(&self, offer: &mut Offer, plan: &mut Plan) -> usize {
        let order = &self.subscription.order;
        let completing = self.completing.iter();
        let successors = completing.filter_map(|place| order.next_after(*place));
        let mut count = 0;
        for place in order.ready().chain(successors).take(EXAMINED_MAX) {
            if offer.is_closed() {
                break;
            }
            let held = order.held().get(&place);
            if !held.is_some_and(|message| self.is_due(message.published_at, plan)) {
                continue;
            }
            let Some(message) = self.held.get(place) else {
                plan.held_to_read.push(place);
                continue;
            };
            if !offer.lease_first_attempt(message) {
                break;
            }
            count += 1;
            // The next of the line is read while a worker has this one.
            let next = order.next_after(place);
            plan.held_to_read
                .extend(next.filter(|next| self.held.get(*next).is_none()));
        }
        count
    }

    /// Offers the next waiting messages that are due, or holds them if their groups are busy. Returns their number.
    /// `leased_count` is the number of held messages that the record leases before.
    fn offer_waiting(&self, offer: &mut Offer, plan: &mut Plan, leased_count: usize) -> usize {
        let order = &self.subscription.order;
        let is_ordered = self.subscription.settings().ordered;
        let held_max = self.ctx.config.held_messages_max;
        let held_room = (held_max + leased_count).saturating_sub(order.held().len());
        let mut offered_groups = BTreeSet::new();
        let mut count = 0;
        for message in self.buffer.waiting().take(self.open_room()) {
            let must_stop = offer.is_closed() || offer.held.len() >= held_room;
            if must_stop || !self.is_due(message.published_at, plan) {
                break;
            }
            if self.subscription.is_purged(message) {
                count += usize::from(offer.hold(message));
                continue;
            }
            let last = order.last_of(&message.group);
            let has_line = last.is_some_and(|place| !self.completing.contains(&place));
            let is_busy = has_line || offered_groups.contains(&message.group);
            if is_ordered {
                offered_groups.insert(&message.group);
            }
            let is_taken = if is_busy {
                offer.hold(message)
            } else {
                offer.lease_first_attempt(message)
            };
            count += usize::from(is_taken);
        }
        count
    }

    /// Returns true if a message's first attempt is due. Otherwise sets the plan's deadline for it.
    fn is_due(&self, published_at: Time, plan: &mut Plan) -> bool {
        let due_at = self.subscription.settings().due_at(published_at);
        if due_at <= self.ctx.now {
            return true;
        }
        plan.wake_at(due_at);
        false
    }

    fn next_deadline(&self) -> Option<Time> {
        let subscription = self.subscription;
        let now = self.ctx.now;
        let leases = subscription.leases.values();
        let lease_end = leases.map(|lease| lease.message.time).min();
        let oldest_delayed = subscription.delayed.by_place().first_key_value();
        let oldest_held = subscription.order.held().first_key_value();
        let oldest_dead = subscription.dead.by_time().next();
        let is_stalled = subscription.lacks_open_room(self.ctx.budget);
        let first_due = subscription.delayed.by_time().next();
        let may_be_sparing = lease_end.is_some() && first_due.is_some_and(|(time, _)| time <= now);
        let deadlines = [
            lease_end.map(|time| time.max(self.grace_end)),
            subscription.delayed.next_time_after(now),
            Some(self.retries_from),
            oldest_delayed.map(|(place, message)| self.retention_end(*place, message.published_at)),
            oldest_held.map(|(place, message)| self.retention_end(*place, message.published_at)),
            oldest_dead.map(|(died_at, place)| self.retention_end(place, died_at)),
            self.waiting_retention_end(),
            (is_stalled || may_be_sparing).then(|| now.plus_ms(STALL_CHECK_MS)),
        ];
        deadlines
            .into_iter()
            .flatten()
            .filter(|time| now < *time && *time < Time(u64::MAX))
            .min()
    }
}
