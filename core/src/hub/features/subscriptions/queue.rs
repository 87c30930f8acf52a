//! The state of one subscription, and the effect of records on it. This is hub-wide state.
//!
//! ```text
//!            Assigned           complete
//! waiting ------------> leased ----------> completed
//!  ^  |                 ^  |  \
//!  |  |        Assigned |  |   `- deadLetter, or the last attempt fails --.
//!  |  |                 |  v abandon, release, or the lease runs out      |
//!  |  |                delayed                                            |
//!  |  |                    | retention                                    v     retention
//!  |  `---- retention -----+-------------------------------------------> dead ------------> skipped
//!  |                                                                      |
//!  `------------------------------- Replayed -----------------------------'
//! ```
//!
//! If a message's group is busy, an `Assigned` record holds it first: waiting --> held --> leased, or dead by retention.
//!
//! `complete`, `abandon`, `release` and `deadLetter` are a worker's settlements. The leader ends leases and
//! retention with an `Advanced` record. A purge skips messages in any state.
//!
//! Leased, delayed and dead messages are called open, and each has a small entry here. Waiting messages are
//! only counted, by the [`Backlog`]. The exception are those that an [`Order`] holds: they are open too, although users
//! see them as waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;

use super::backlog::Backlog;
use super::index::Patterns;
use super::order::{ENTRY_BYTES, Order};
use super::parked::Parked;
use super::purged_groups::PurgedGroups;
use super::workers::{Attempt, Workers};
use crate::log::{
    Advanced, AgedMessage, Assigned, DeathCause, DeliveryId, EarlierRetention, Extent, ExtentId,
    HeldMessage, HeldPage, Item, Lease, Loss, MessageKey, MessageRef, MessageState,
    OPEN_MESSAGES_MAX, Offset, OpenMessage, OrderCheckpoint, PurgeTarget, QueuedMessage, ReasonRef,
    Settlement, SubscriptionCheckpoint, SubscriptionCounts, SubscriptionSettings, Time, Worker,
};
use crate::session::MemoryBudget;
use crate::wire::{ConnectionId, Outcome, SubscriptionName, WorkerName};

/// The number of held, delayed and dead messages that a subscription may have even if memory is short.
pub const PARKED_MESSAGES_RESERVED: usize = 1_000;
/// The delay of a released message whose settlement names none, in seconds. Changing it needs a new record version.
const RELEASE_DELAY_SECONDS: u32 = 1;

/// The approximate memory of a subscription without its patterns, messages and workers, in bytes.
const SUBSCRIPTION_BYTES: usize = 1_024;
/// The approximate memory of a lease, in bytes.
const LEASE_BYTES: usize = 256;
/// The approximate memory of a held, delayed or dead message, in bytes.
const PARKED_MESSAGE_BYTES: usize = 160;
/// The approximate memory of a held message with its place in its line, in bytes.
pub const HELD_MESSAGE_BYTES: usize = PARKED_MESSAGE_BYTES + ENTRY_BYTES;
/// The approximate memory of an extent's entry, in bytes.
const EXTENT_ENTRY_BYTES: usize = 256;
/// The approximate memory of a worker, in bytes.
const WORKER_BYTES: usize = 200;
/// The approximate ratio of a group pattern's memory to the length of its text. The memory includes the
/// parsed pattern, and its entry in the `PrefixIndex` that finds subscriptions by group name.
const PATTERN_SIZE_FACTOR: usize = 8;

/// The worker that a record has leased a message to.
#[derive(Debug, Clone)]
pub struct Lessee {
    /// The offset of the record with which the worker joined.
    pub worker: Offset,
    /// The session, or `None` for a pull.
    pub connection_id: Option<ConnectionId>,
    /// The worker's name, if it has given one.
    pub name: Option<WorkerName>,
}

/// A named queue over groups. [`SubscriptionCheckpoint`] describes the fields.
#[derive(Debug)]
pub struct Subscription {
    name: SubscriptionName,
    settings: SubscriptionSettings,
    patterns: Patterns,
    created: Offset,
    previous: Offset,
    earlier_retention: EarlierRetention,
    counts: SubscriptionCounts,
    pub(super) backlog: Backlog,
    pub(super) leases: BTreeMap<DeliveryId, Lease>,
    pub(super) delayed: Parked,
    pub(super) dead: Parked,
    pub(super) workers: Workers,
    pub(super) order: Order,
    pub(super) purged_groups: PurgedGroups,
    /// True if the latest lease was for a retry. It is then the turn of a first attempt.
    pub(super) was_last_lease_retry: bool,
    /// True if the last `Assigned` record has used all credit, and no worker has joined since. Nothing else tells
    /// whether workers that pull are busy. Only the status reads it, so it is not stored.
    pub(super) is_credit_used: bool,
    /// The messages whose leases the current record has ended, until `Subscriptions` takes them.
    pub(super) ended_leases: Vec<MessageKey>,
    /// The cause of the last death in the current record, until `Subscriptions` takes it.
    pub(super) last_death: Option<DeathCause>,
    /// The sizes of the messages that the current record has released, until `Subscriptions` takes them.
    pub(super) released_bytes: Vec<u32>,
}

/// Returns the memory that a subscription reserves, in bytes. The amount covers `outstanding_max` leases, so
/// that processing a backlog needs no more.
pub fn reserved_bytes(settings: &SubscriptionSettings) -> usize {
    let pattern_bytes: usize = settings.groups.iter().map(String::len).sum();
    SUBSCRIPTION_BYTES
        + pattern_bytes * PATTERN_SIZE_FACTOR
        + settings.outstanding_max as usize * LEASE_BYTES
}

impl Subscription {
    /// Creates a subscription for the `Changed` record at offset `created`. The subscription takes the
    /// messages from offset `start` on.
    pub fn new(
        name: SubscriptionName,
        settings: SubscriptionSettings,
        created: Offset,
        start: Offset,
    ) -> Self {
        Self::restore(SubscriptionCheckpoint {
            name,
            settings,
            created,
            previous: created,
            earlier_retention: EarlierRetention::default(),
            counts: SubscriptionCounts::default(),
            backlog: Backlog::initial(created, start),
            leases: BTreeMap::new(),
            delayed: BTreeMap::new(),
            dead: BTreeMap::new(),
            workers: Vec::new(),
            order: OrderCheckpoint::default(),
            purged_groups: BTreeMap::new(),
            was_last_lease_retry: false,
        })
    }

    pub fn restore(stored: SubscriptionCheckpoint) -> Self {
        let mut workers = Workers::restore(&stored.workers);
        for lease in stored.leases.values() {
            workers.add_lease(lease);
        }
        Self {
            name: stored.name,
            patterns: Patterns::new(&stored.settings),
            settings: stored.settings,
            created: stored.created,
            previous: stored.previous,
            earlier_retention: stored.earlier_retention,
            counts: stored.counts,
            backlog: Backlog::restore(stored.backlog, stored.created),
            leases: stored.leases,
            delayed: Parked::restore(stored.delayed),
            dead: Parked::restore(stored.dead),
            workers,
            order: Order::restore(stored.order),
            purged_groups: PurgedGroups::restore(stored.purged_groups),
            was_last_lease_retry: stored.was_last_lease_retry,
            is_credit_used: false,
            ended_leases: Vec::new(),
            last_death: None,
            released_bytes: Vec::new(),
        }
    }

    pub fn to_checkpoint(&self) -> SubscriptionCheckpoint {
        SubscriptionCheckpoint {
            name: self.name.clone(),
            settings: self.settings.clone(),
            created: self.created,
            previous: self.previous,
            earlier_retention: self.earlier_retention,
            counts: self.counts,
            backlog: self.backlog.to_checkpoint(),
            leases: self.leases.clone(),
            delayed: self.delayed.by_place().clone(),
            dead: self.dead.by_place().clone(),
            workers: self.workers.iter().cloned().collect(),
            order: self.order.to_checkpoint(self.created),
            purged_groups: self.purged_groups.to_checkpoint(),
            was_last_lease_retry: self.was_last_lease_retry,
        }
    }

    /// Returns the pages that `to_checkpoint` lists, each with its id.
    pub fn held_pages(&self) -> Vec<(u64, HeldPage)> {
        self.order.pages(self.created)
    }

    pub fn name(&self) -> &SubscriptionName {
        &self.name
    }

    pub fn settings(&self) -> &SubscriptionSettings {
        &self.settings
    }

    pub fn patterns(&self) -> &Patterns {
        &self.patterns
    }

    /// Returns the offset of the record that created the subscription. That offset serves as the
    /// subscription's id, because a name can be used again.
    pub fn created(&self) -> Offset {
        self.created
    }

    /// Returns the offset that the leader's next record must name: see [`Assigned::previous`].
    pub fn previous(&self) -> Offset {
        self.previous
    }

    pub fn counts(&self) -> SubscriptionCounts {
        self.counts
    }

    /// Returns the approximate memory of the subscription, in bytes.
    pub fn memory_bytes(&self) -> usize {
        reserved_bytes(&self.settings)
            + self.parked_count() * PARKED_MESSAGE_BYTES
            + self.backlog.extent_count() * EXTENT_ENTRY_BYTES
            + self.workers.len() * WORKER_BYTES
            + self.order.memory_bytes()
            + self.purged_groups.memory_bytes()
    }

    /// Returns the number of messages that no worker has had yet, including the held ones.
    pub fn waiting_count(&self) -> u64 {
        self.backlog.waiting() + self.order.held().len() as u64
    }

    /// Returns the number of messages that count against `backlog_max`: all but the dead letters.
    pub fn unfinished_count(&self) -> u64 {
        self.waiting_count() + (self.leases.len() + self.delayed.len()) as u64
    }

    /// Returns true if the subscription has unfinished messages that are due, and a worker that may get them.
    pub fn is_being_drained(&self, now: Time) -> bool {
        let first_waiting = self.backlog.first_published_at();
        let is_due = first_waiting.is_some_and(|time| self.settings.due_at(time) <= now);
        let has_started = self.unfinished_count() > self.backlog.waiting();
        (is_due || has_started) && self.workers.len() > 0 && !self.settings.paused
    }

    /// Returns the number of held, delayed and dead messages.
    pub fn parked_count(&self) -> usize {
        self.order.held().len() + self.delayed.len() + self.dead.len()
    }

    /// Returns the number of further leases that `outstanding_max` allows.
    pub fn lease_room(&self) -> usize {
        (self.settings.outstanding_max as usize).saturating_sub(self.leases.len())
    }

    /// Returns the length of the longest lease, in seconds, including those that are still to be given.
    pub fn longest_wait_seconds(&self) -> u32 {
        let waits = self.leases.values().map(|lease| lease.wait_seconds);
        waits.fold(self.settings.ack_wait_seconds, u32::max)
    }

    /// Returns the number of further messages that may be opened.
    pub fn open_room(&self) -> usize {
        OPEN_MESSAGES_MAX.saturating_sub(self.leases.len() + self.parked_count())
    }

    /// Returns true if no waiting message may be leased, because it would overtake a delayed one.
    pub fn waits_for_retry(&self) -> bool {
        self.settings.outstanding_max == 1 && !self.settings.ordered && self.delayed.len() > 0
    }

    /// Returns true if the subscription must open no further message, because too many are held, delayed or dead.
    /// The limit is lower unless the application fits into three quarters of the pool for hub-wide state, so
    /// that failing messages leave room for other state.
    pub fn lacks_open_room(&self, budget: &MemoryBudget) -> bool {
        let count = self.parked_count();
        let pool = budget.hub_state();
        count >= OPEN_MESSAGES_MAX
            || (count >= PARKED_MESSAGES_RESERVED
                && !pool.admits_within(pool.capacity() / 4 * 3, budget.application(), 1))
    }

    /// Returns true if a waiting message is to be dropped when the cursor passes it.
    pub fn is_purged(&self, message: &QueuedMessage) -> bool {
        self.purged_groups.covers(&message.group, message.origin)
    }

    /// Returns true if the next attempt of a delayed message needs a worker to itself. Its lease has run out
    /// before, so it may be what kills workers, or may have shared a worker with such a message. Its last
    /// attempt must tell which.
    pub fn needs_exclusive_lease(&self, message: &OpenMessage) -> bool {
        message.has_expired && u32::from(message.attempts) + 1 >= self.settings.deliveries_max
    }

    /// Returns the retention of the message at `place`, in seconds.
    pub fn retention_seconds_of(&self, place: MessageRef) -> u32 {
        let seconds = self.settings.retention_seconds;
        if place.offset < self.earlier_retention.before {
            return seconds.max(self.earlier_retention.seconds);
        }
        seconds
    }

    /// Returns all open messages with their places, in no particular order.
    pub fn open_messages(&self) -> impl Iterator<Item = (MessageRef, &OpenMessage)> {
        let held = self.order.held().iter();
        let held = held.map(|(place, message)| (*place, message));
        self.unheld_messages().chain(held)
    }

    /// Returns the leased, delayed and dead messages with their places. Only those can have reasons.
    fn unheld_messages(&self) -> impl Iterator<Item = (MessageRef, &OpenMessage)> {
        let leased = self.leases.values();
        let leased = leased.map(|lease| (lease.origin, &lease.message));
        let parked = self.delayed.by_place().iter().chain(self.dead.by_place());
        leased.chain(parked.map(|(place, message)| (*place, message)))
    }

    /// Returns the place and the size in bytes of each open message and of each of their reasons.
    pub fn open_items(&self) -> Vec<(MessageRef, u32)> {
        let mut items = Vec::new();
        for (place, message) in self.open_messages() {
            items.push((place, message.bytes));
            if let Some(reason) = message.reason {
                items.push((reason.place(), reason.bytes.get().into()));
            }
        }
        items
    }

    /// Returns the places of those `open_items` that lie in `range`, in order.
    pub fn open_places_in(&self, range: RangeInclusive<MessageRef>) -> Vec<MessageRef> {
        let held = self.order.held().range(range.clone());
        let mut places = Vec::from_iter(held.map(|(place, _)| *place));
        for (place, message) in self.unheld_messages() {
            let own = [Some(place), message.reason.map(ReasonRef::place)];
            places.extend(own.into_iter().flatten().filter(|it| range.contains(it)));
        }
        places.sort_unstable();
        places
    }

    /// Returns all extents of the backlog, in order.
    pub fn extents(&self) -> impl Iterator<Item = &Extent> {
        self.backlog.extents()
    }

    /// Returns true if a message at `place` is waiting, provided that its group matches.
    pub fn has_waiting_at(&self, place: MessageRef) -> bool {
        place >= self.backlog.cursor() && self.backlog.extent_of(place).is_some()
    }

    /// Returns the number of messages, in all states.
    pub fn message_count(&self) -> u64 {
        self.unfinished_count() + self.dead.len() as u64
    }

    /// Returns the number of messages in an extent, in all states.
    pub fn message_count_in(&self, extent: &Extent) -> u64 {
        let range = extent.id.first..=extent.id.last;
        let leased = self.leases.values();
        let open = leased.filter(|lease| range.contains(&lease.origin)).count()
            + self.delayed.by_place().range(range.clone()).count()
            + self.order.held().range(range.clone()).count()
            + self.dead.by_place().range(range).count();
        extent.waiting + open as u64
    }

    /// Replaces the settings, by the record at `offset`. The stored messages keep at least the retention
    /// that they had.
    pub(super) fn set_settings(&mut self, settings: SubscriptionSettings, offset: Offset) {
        if settings.retention_seconds < self.settings.retention_seconds {
            let oldest = self.backlog.extents().next();
            self.earlier_retention = EarlierRetention {
                before: offset,
                seconds: oldest.map_or(0, |extent| self.retention_seconds_of(extent.id.first)),
            };
        }
        self.settings = settings;
    }

    pub(super) fn add_worker(&mut self, worker: Worker) {
        self.workers.add(worker);
        self.is_credit_used = false;
    }

    /// Postpones the end of every current lease by `extra_ms`.
    pub(super) fn extend_leases(&mut self, extra_ms: u64) {
        for lease in self.leases.values_mut() {
            lease.message.time = lease.message.time.plus_ms(extra_ms);
        }
    }

    /// Adds a message to the end of the queue. `sealed_at` is as for [`Backlog::add_message`].
    pub(super) fn receive(&mut self, place: MessageRef, bytes: u32, time: Time, sealed_at: Offset) {
        self.backlog.add_message(place, bytes, time, sealed_at);
        self.counts.received += 1;
    }

    /// Adds messages from before the subscription's creation: see [`Backlog::advance_import`].
    pub(super) fn import(&mut self, pages: &[Extent], published_at: Time, next: MessageRef) {
        let waiting = self.backlog.waiting();
        self.backlog.advance_import(pages, published_at, next);
        self.counts.received += self.backlog.waiting().saturating_sub(waiting);
    }

    /// Applies the `Assigned` record at `offset`, and returns the worker of each message that is leased.
    /// Leasing stops at the first message that can't be leased, so the result corresponds to a prefix of the
    /// record's messages.
    pub(super) fn assign(
        &mut self,
        offset: Offset,
        assigned: &Assigned,
        time: Time,
    ) -> Vec<Lessee> {
        let credit = self.settings.ordered.then(|| self.workers.free_credit());
        let held_max = assigned.held_limit();
        let mut lessees = self.choose_workers(assigned);
        let mut leased_count = 0;
        let mut to_hold = assigned.held.as_slice();
        for (queued, lessee) in assigned.messages.iter().zip(&lessees) {
            if !self.hold_before(&mut to_hold, Some(queued.origin), held_max) {
                break;
            }
            let is_retry = self.delayed.by_place().contains_key(&queued.origin);
            let Some(mut message) = self.take_for_lease(queued, time, held_max) else {
                break;
            };
            self.was_last_lease_retry = is_retry;
            let is_exclusive = self.needs_exclusive_lease(&message);
            self.counts.delivered += 1;
            self.counts.redelivered += u64::from(message.attempts > 0);
            message.attempts = message.attempts.saturating_add(1);
            message.is_released = false;
            message.time = time.plus_seconds(assigned.wait_seconds.into());
            let lease = Lease {
                origin: queued.origin,
                message,
                is_exclusive,
                connection_id: lessee.connection_id.clone(),
                worker: lessee.name.clone(),
                wait_seconds: assigned.wait_seconds,
            };
            self.workers.add_lease(&lease);
            self.leases
                .insert(assigned.delivery_id(queued, offset), lease);
            leased_count += 1;
        }
        self.is_credit_used = credit == Some(leased_count);
        lessees.truncate(leased_count);
        self.workers
            .mark_served(lessees.iter().map(|lessee| lessee.worker));

        let cursor = self.backlog.cursor();
        let mut unleased = assigned.messages[leased_count..].iter();
        let first_waiting = unleased.find(|message| message.origin >= cursor);
        let mut first_waiting = first_waiting.map(AgedMessage::from);
        let end = first_waiting.map(|message| message.origin);
        if !self.hold_before(&mut to_hold, end, held_max) {
            first_waiting = to_hold.first().map(|refused| refused.message);
        }
        let first_waiting = first_waiting.map(|message| (message.origin, message.published_at));
        self.finish_leader_record(offset, first_waiting.or(assigned.next_waiting));
        lessees
    }

    /// Holds the first of `messages` up to the place `end`, or all, and removes those from the list. Returns false if
    /// one can't be held.
    fn hold_before(
        &mut self,
        messages: &mut &[HeldMessage],
        end: Option<MessageRef>,
        held_max: usize,
    ) -> bool {
        while let Some((held, rest)) = messages.split_first()
            && end.is_none_or(|end| held.message.origin < end)
        {
            if !self.hold(held, held_max) {
                return false;
            }
            *messages = rest;
        }
        true
    }

    /// Holds the first waiting message, or drops it if it is purged. Returns false if that is not possible.
    fn hold(&mut self, held: &HeldMessage, held_max: usize) -> bool {
        let HeldMessage { message, group } = held;
        let place = message.origin;
        if self.purged_groups.covers(group, place) {
            if !self
                .backlog
                .open(place, message.bytes, message.published_at)
            {
                return false;
            }
            self.backlog.free(place, message.bytes);
            self.counts.skipped += 1;
            return true;
        }
        if !self.settings.ordered || self.order.held().len() >= held_max {
            return false;
        }
        let Some(open) = self.open(*message) else {
            return false;
        };
        self.order.hold(group, place, open);
        true
    }

    /// Chooses a worker for each of a record's messages, up to the first that no worker can take.
    fn choose_workers(&self, assigned: &Assigned) -> Vec<Lessee> {
        let mut picker = self.workers.picker(assigned.spares_worker);
        let mut lessees = Vec::new();
        for queued in assigned.messages.iter().take(self.lease_room()) {
            let Some(worker) = picker.pick(queued.backlog_bytes(), self.next_attempt(queued))
            else {
                break;
            };
            lessees.push(Lessee {
                worker: worker.joined,
                connection_id: worker.connection_id.clone(),
                name: worker.name.clone(),
            });
        }
        lessees
    }

    /// Returns the kind of the next attempt of a delayed or waiting message.
    pub fn next_attempt(&self, queued: &QueuedMessage) -> Attempt {
        match self.delayed.by_place().get(&queued.origin) {
            Some(message) if self.needs_exclusive_lease(message) => Attempt::Exclusive,
            Some(message) if message.has_expired => Attempt::AfterExpiry,
            Some(_) | None => Attempt::Ordinary,
        }
    }

    /// Takes a delayed or held message, or else the first waiting one. Returns `None` if it may not be leased at `time`.
    fn take_for_lease(
        &mut self,
        queued: &QueuedMessage,
        time: Time,
        held_max: usize,
    ) -> Option<OpenMessage> {
        if self.settings.paused {
            return None;
        }
        if let Some(message) = self.delayed.remove(queued.origin) {
            return Some(message);
        }
        if time < self.settings.due_at(queued.published_at) || self.waits_for_retry() {
            return None;
        }
        if let Some(message) = self.order.take_ready(queued.origin) {
            return Some(message);
        }
        let is_busy = self.order.last_of(&queued.group).is_some();
        if is_busy || self.is_purged(queued) || self.order.held().len() >= held_max {
            return None;
        }
        let message = self.open(AgedMessage::from(queued))?;
        if self.settings.ordered {
            self.order.push(&queued.group, queued.origin);
        }
        Some(message)
    }

    /// Opens the first waiting message. Returns `None` if it is not waiting, or too many messages are open.
    fn open(&mut self, waiting: AgedMessage) -> Option<OpenMessage> {
        let AgedMessage {
            origin,
            published_at,
            bytes,
            ..
        } = waiting;
        if self.open_room() == 0 || !self.backlog.open(origin, bytes, published_at) {
            return None;
        }
        Some(waiting.into())
    }

    fn finish_leader_record(&mut self, offset: Offset, first_waiting: Option<(MessageRef, Time)>) {
        if let Some((place, published_at)) = first_waiting {
            self.backlog.set_first_waiting(place, published_at);
        }
        self.purged_groups.remove_finished(&self.backlog);
        self.previous = offset;
    }

    /// Applies a settlement whose lease is current. `place` is the settlement's place in the log, and
    /// `sealed_at` is as for [`Backlog::add_reason`].
    pub(super) fn settle(
        &mut self,
        settlement: &Settlement,
        place: MessageRef,
        time: Time,
        sealed_at: Offset,
    ) {
        let Some(mut lease) = self.end_lease(settlement.delivery) else {
            return;
        };
        if settlement.outcome != Outcome::Renew {
            self.ended_leases.push(settlement.delivery.key);
        }
        // An abandonment proves nothing, because the gateway makes one when a job's stream times out.
        if matches!(
            settlement.outcome,
            Outcome::Renew | Outcome::Complete | Outcome::Release
        ) {
            self.workers.mark_responsive(&lease);
        }
        if let Some(text) = &settlement.reason
            && settlement.outcome != Outcome::Complete
        {
            self.set_reason(&mut lease.message, text, place, sealed_at);
        }
        match settlement.outcome {
            Outcome::Complete => {
                self.free(lease.origin, &lease.message);
                self.counts.completed += 1;
            }
            Outcome::Abandon => self.abandon(lease, settlement.delay_seconds, time),
            Outcome::Release => self.release(lease, settlement.delay_seconds, time),
            Outcome::DeadLetter => {
                self.bury(lease.origin, lease.message, DeathCause::Rejected, time)
            }
            Outcome::Renew => {
                lease.message.time = time.plus_seconds(lease.wait_seconds.into());
                self.workers.add_lease(&lease);
                self.leases.insert(settlement.delivery, lease);
            }
        }
    }

    fn set_reason(
        &mut self,
        message: &mut OpenMessage,
        text: &str,
        place: MessageRef,
        sealed_at: Offset,
    ) {
        let Ok(part) = u16::try_from(place.part) else {
            return;
        };
        let Some(bytes) = NonZeroU16::new(Item::reason_bytes(text)) else {
            return;
        };
        self.free_reason(message);
        self.backlog
            .add_reason(place, bytes.get().into(), sealed_at);
        message.reason = Some(ReasonRef {
            offset: place.offset,
            part,
            bytes,
        });
    }

    /// Applies the `Advanced` record at `offset`.
    pub(super) fn advance(&mut self, offset: Offset, advanced: &Advanced, time: Time) {
        for &place in &advanced.aged_open {
            let held = self.order.held().get(&place).copied();
            if let Some(message) = self.delayed.remove(place).or(held) {
                self.bury(place, message, DeathCause::Expired, time);
            } else if let Some(message) = self.dead.remove(place) {
                self.free(place, &message);
                self.counts.skipped += 1;
            }
        }
        let mut next_waiting = advanced.next_waiting;
        for &aged in &advanced.aged_waiting {
            let Some(message) = self.open(aged) else {
                next_waiting = Some((aged.origin, aged.published_at));
                break;
            };
            self.bury(aged.origin, message, DeathCause::Expired, time);
        }
        for mut lease in self.end_leases(|lease| lease.message.time <= advanced.expired_through) {
            self.counts.expired_leases += 1;
            self.workers.mark_unresponsive(&lease, time);
            lease.message.has_expired = true;
            self.abandon(lease, None, time);
        }
        self.finish_leader_record(offset, next_waiting);
    }

    /// Ends a failed attempt. The message dies if it has had `deliveries_max` attempts. Otherwise its next
    /// attempt is due `delay_seconds` after `time`, or, if that is `None`, after the subscription's backoff.
    fn abandon(&mut self, lease: Lease, delay_seconds: Option<u32>, time: Time) {
        let mut message = lease.message;
        let attempts = u32::from(message.attempts);
        if attempts >= self.settings.deliveries_max {
            return self.bury(lease.origin, message, DeathCause::DeliveriesExceeded, time);
        }
        let delay = delay_seconds.unwrap_or_else(|| self.settings.backoff_after(attempts));
        message.time = time.plus_seconds(delay.into());
        self.delayed.insert(lease.origin, message);
    }

    /// Ends a lease without counting its attempt. The message is due again `delay_seconds` after `time`.
    fn release(&mut self, lease: Lease, delay_seconds: Option<u32>, time: Time) {
        let mut message = lease.message;
        let delay = delay_seconds.unwrap_or(RELEASE_DELAY_SECONDS);
        self.released_bytes.push(message.bytes);
        message.attempts = message.attempts.saturating_sub(1);
        message.is_released = true;
        message.time = time.plus_seconds(delay.into());
        self.delayed.insert(lease.origin, message);
        self.counts.released += 1;
    }

    /// Makes a message a dead letter.
    fn bury(&mut self, place: MessageRef, mut message: OpenMessage, cause: DeathCause, time: Time) {
        message.time = time;
        message.cause = Some(cause);
        self.order.remove(place);
        self.dead.insert(place, message);
        self.counts.dead_lettered += 1;
        self.last_death = Some(cause);
    }

    /// Removes a dead letter, because a copy of it is put at the end of the queue. A repair may have missed its
    /// death, and then finds it delayed or held.
    pub(super) fn remove_replayed(&mut self, place: MessageRef) {
        let parked = self.dead.remove(place).or(self.delayed.remove(place));
        if let Some(message) = parked.or(self.order.remove(place)) {
            self.free(place, &message);
            self.counts.replayed += 1;
        }
    }

    /// Applies the purge at `offset`, and returns the number of messages that it drops.
    pub(super) fn purge(&mut self, offset: Offset, target: &PurgeTarget) -> u64 {
        let count = match target {
            PurgeTarget::State(MessageState::Waiting) => {
                let held = self.order.held().clone();
                self.backlog.purge_waiting(offset) + self.free_all(&held)
            }
            PurgeTarget::State(MessageState::Leased) => self.drop_leases(|_| true),
            PurgeTarget::State(MessageState::Delayed) => {
                let delayed = std::mem::take(&mut self.delayed);
                self.free_all(delayed.by_place())
            }
            PurgeTarget::State(MessageState::Dead) => {
                let dead = std::mem::take(&mut self.dead);
                self.free_all(dead.by_place())
            }
            PurgeTarget::DeadLetters(places) => {
                let take = |place: &MessageRef| Some((*place, self.dead.remove(*place)?));
                let dead = places.iter().filter_map(take).collect();
                self.free_all(&dead)
            }
            PurgeTarget::Lost(losses) => self.give_up(losses),
            PurgeTarget::Group(group) => {
                self.purged_groups.add(group, offset);
                self.free_all(&self.order.held_of(group))
            }
        };
        self.purged_groups.remove_finished(&self.backlog);
        self.counts.skipped += count;
        self.previous = offset;
        count
    }

    /// Drops the messages that can't be read, and returns their number.
    fn give_up(&mut self, losses: &[Loss]) -> u64 {
        let count = self.message_count();
        let mut intact = Vec::new();
        for loss in losses {
            let extent = self.backlog.get(loss.extent);
            if extent.is_some_and(|extent| is_applicable(loss, extent)) {
                self.backlog.remove(loss.extent.first);
                intact.extend(&loss.intact);
            }
        }
        self.add_extents(&intact);
        count - self.message_count()
    }

    /// Replaces the extents `removed` by pages that a repair has written or adopted. Those have `added` messages that
    /// the subscription has not counted. Returns the number of messages that are dropped because they are in none.
    pub(super) fn replace_extents(
        &mut self,
        removed: &[ExtentId],
        pages: &[Extent],
        added: u64,
    ) -> u64 {
        let count = self.message_count() + added;
        for id in removed {
            self.backlog.remove(id.first);
        }
        self.add_extents(pages);
        let dropped = count.saturating_sub(self.message_count());
        self.counts.skipped += dropped;
        self.counts.received += added;
        dropped
    }

    /// Notes that `count` of the messages that `replace_extents` has dropped live on in their replays.
    pub(super) fn count_as_replayed(&mut self, count: u64) {
        self.counts.skipped -= count;
        self.counts.replayed += count;
    }

    /// Ends all leases, and makes their messages due at `time`. None becomes a dead letter.
    pub(super) fn revoke_leases(&mut self, time: Time) {
        for mut lease in self.end_leases(|_| true) {
            lease.message.time = time;
            self.delayed.insert(lease.origin, lease.message);
        }
    }

    /// Adds extents in the place of some that have been removed. Then drops the open messages and the reasons that
    /// lie in no extent.
    fn add_extents(&mut self, extents: &[Extent]) {
        let mut added = BTreeMap::new();
        for extent in extents {
            let open_bytes = 0;
            added.insert(
                extent.id.first,
                Extent {
                    open_bytes,
                    ..*extent
                },
            );
        }
        for (place, bytes) in self.open_items() {
            if let Some((_, extent)) = added.range_mut(..=place).next_back()
                && extent.id.contains(place)
            {
                extent.open_bytes += u64::from(bytes);
            }
        }
        for extent in added.into_values() {
            if extent.needed_bytes() > 0 {
                self.backlog.insert(extent);
            }
        }

        let mut missing = BTreeSet::new();
        for (place, _) in self.open_messages() {
            if self.backlog.extent_of(place).is_none() {
                missing.insert(place);
            }
        }
        self.drop_leases(|lease| missing.contains(&lease.origin));
        for place in missing {
            self.order.remove(place);
            let parked = self.delayed.remove(place).or(self.dead.remove(place));
            if let Some(message) = parked {
                self.free_reason(&message);
            }
        }

        // Messages in other extents may have had their reasons in these.
        let leased = self
            .leases
            .values_mut()
            .map(|lease| &mut lease.message.reason);
        for reason in leased
            .chain(self.delayed.reasons_mut())
            .chain(self.dead.reasons_mut())
        {
            reason.take_if(|stored| self.backlog.extent_of(stored.place()).is_none());
        }
    }

    fn drop_leases(&mut self, is_dropped: impl Fn(&Lease) -> bool) -> u64 {
        let leases = self.end_leases(is_dropped);
        for lease in &leases {
            self.free(lease.origin, &lease.message);
        }
        leases.len() as u64
    }

    fn end_lease(&mut self, delivery: DeliveryId) -> Option<Lease> {
        let lease = self.leases.remove(&delivery)?;
        self.workers.remove_lease(&lease);
        Some(lease)
    }

    fn end_leases(&mut self, is_ended: impl Fn(&Lease) -> bool) -> Vec<Lease> {
        let mut ended = Vec::new();
        for (delivery, lease) in self.leases.extract_if(.., |_, lease| is_ended(lease)) {
            self.ended_leases.push(delivery.key);
            self.workers.remove_lease(&lease);
            ended.push(lease);
        }
        ended
    }

    fn free_all(&mut self, messages: &BTreeMap<MessageRef, OpenMessage>) -> u64 {
        for (place, message) in messages {
            self.free(*place, message);
        }
        messages.len() as u64
    }

    /// Frees the stored items of a message that has ended, and its place in its group's line.
    fn free(&mut self, place: MessageRef, message: &OpenMessage) {
        self.order.remove(place);
        self.backlog.free(place, message.bytes);
        self.free_reason(message);
    }

    fn free_reason(&mut self, message: &OpenMessage) {
        if let Some(reason) = message.reason {
            self.backlog.free(reason.place(), reason.bytes.get().into());
        }
    }
}

/// Returns true if `extent` is as it was when `loss` was found, and the intact parts fit into it.
fn is_applicable(loss: &Loss, extent: &Extent) -> bool {
    let mut last = None;
    let mut waiting = 0_u64;
    let mut waiting_bytes = 0_u64;
    for part in &loss.intact {
        let ExtentId { first, page, .. } = part.id;
        let is_inside = extent.id.contains(first) && extent.id.contains(part.id.last);
        if !is_inside || page != extent.id.page || Some(first) <= last || first > part.id.last {
            return false;
        }
        last = Some(part.id.last);
        waiting = waiting.saturating_add(part.waiting);
        waiting_bytes = waiting_bytes.saturating_add(part.waiting_bytes);
    }
    loss.waiting == extent.waiting
        && waiting <= extent.waiting
        && waiting_bytes <= extent.waiting_bytes
}

impl From<&QueuedMessage> for AgedMessage {
    fn from(message: &QueuedMessage) -> Self {
        Self {
            origin: message.origin,
            serial: message.key.serial,
            published_at: message.published_at,
            bytes: message.backlog_bytes(),
        }
    }
}
