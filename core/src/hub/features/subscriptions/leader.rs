//! Carries out the leader's duties for a hub's subscriptions: appends the records that [`Planner`] chooses,
//! and keeps the messages for them in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::backlog::EXTENT_BYTES;
use super::buffer::{Buffer, has_spare_memory};
use super::forecast;
use super::forecast::Forecast;
use super::held::HeldCopies;
use super::pacer::Pacer;
use super::paging::Paging;
use super::plan::{EXAMINED_MAX, Plan, Planner, record_bytes_max};
use super::queue::Subscription;
use super::read::{BacklogRead, Destination, OneRead, Source, messages_of, queued_message};
use super::releases::ReleaseDebt;
use super::state::Subscriptions;
use crate::hub::base::proposals::{FeaturePurpose, Purpose};
use crate::hub::base::timer::{APPEND_RETRY_MS, FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::output::Output;
use crate::hub::state::context::LiveContext;
use crate::log::{
    Body, Checked, ENCODED_EXTENT_BYTES, ExtentId, MessageRef, Offset, Record, SubscriptionRecord,
    Time,
};

/// The maximum number of a hub's reads for workers in flight.
pub const READS_MAX: usize = 4;
/// The total size of the leader's records in flight, in bytes, at which it appends no further record. One
/// message may be copied for a thousand subscriptions, which would otherwise fill the store's queue for all
/// writers.
const APPENDING_BYTES_MAX: usize = 8 << 20;
/// The limit on the memory of one subscription's buffer, in bytes. It is lower if the hub has many
/// subscriptions: see `HUB_BUFFER_BYTES_MAX`. A read can make the buffer as large as 1.5 times the limit,
/// plus one message. See `waiting_bytes_max` for `ordered` subscriptions.
const BUFFER_BYTES_MAX: usize = 1 << 20;
/// The memory that the buffers of a hub's subscriptions share equally, in bytes.
const HUB_BUFFER_BYTES_MAX: usize = 8 << 20;
/// The ratio of the limit on a subscription's copies of held messages to that on its buffer. One read adds a buffer's
/// worth.
const HELD_BUFFERS: usize = 4;
/// The maximum grace period, in seconds: the time in which no lease expires after a gateway has become the
/// leader, or after an outage. A subscription's grace period is the length of its leases, up to this maximum.
/// Workers need that time to reconnect and renew their leases.
pub const EXPIRY_GRACE_SECONDS_MAX: u32 = 30;
/// The time between two attempts to read a lost extent, in milliseconds. An operator may have put it back.
const RECHECK_MS: u64 = 30_000;
/// The number of passes over the log that subscriptions may make to catch up, each for its own messages. Beyond that,
/// one pass that copies their messages into pages is cheaper.
const PASSES_MAX: usize = 8;

/// The leader's state for all subscriptions of a hub. It is derived from the fold.
#[derive(Debug)]
pub struct Leader {
    /// The term for which this state was created. It starts no work in another.
    pub term: Offset,
    pub paging: Paging,
    /// The state for each subscription, by the subscription's id: the offset of the record that created it.
    entries: BTreeMap<Offset, LeaderEntry>,
    /// The subscriptions for which something has changed since they were last planned.
    changed: BTreeSet<Offset>,
    /// The subscriptions that wait for their turn to read.
    read_queue: VecDeque<Offset>,
    reads_in_flight: usize,
    /// While this is set, the waiting messages before this offset are not read from the log, because they are being
    /// copied into pages.
    copying_before: Option<Offset>,
    /// The size of each subscription's record in flight, in bytes. A subscription has at most one, because
    /// the next record is planned from the result of the previous one.
    appending: BTreeMap<Offset, usize>,
    /// The sum of `appending`.
    appending_bytes: usize,
    /// The subscriptions that wait for `appending_bytes` to fall below its limit.
    append_queue: VecDeque<Offset>,
    /// The counter of the newest record that has been added to the forecasts. A hub numbers the records
    /// that it proposes with an increasing counter (`AppendKey::counter`). A forecast predicts the
    /// further leases that the hub's records in flight will make possible.
    forecast_through: u64,
    /// This gateway's records up to this counter have been read back or may have failed, so the forecasts no
    /// longer include them.
    resolved_through: u64,
    /// The sum of the entries' `counted_bytes`.
    buffered_bytes: usize,
}

/// The leader's state for one subscription.
#[derive(Debug)]
struct LeaderEntry {
    buffer: Buffer,
    held: HeldCopies,
    /// The memory of `buffer` and `held` when the subscription was last planned, in bytes.
    counted_bytes: usize,
    forecast: Forecast,
    release_debt: ReleaseDebt,
    pacer: Pacer,
    /// The start of the grace period: the time at which this entry was created, or the last time at which
    /// workers may have been unable to renew their leases.
    available_since: Time,
    /// True while the subscription is in `Leader::append_queue`.
    is_queued: bool,
    /// The read in flight, if any, apart from that of `held`.
    read: Option<ReadKind>,
    /// True once a plan has asked for waiting messages. The buffer then keeps at least the first one.
    is_active: bool,
    /// The extents that have been found lost (true) or readable again (false), until the log shows that too.
    findings: Vec<(ExtentId, bool)>,
    /// The extents in which the log has a hole, until a read has shown whether they lack items.
    suspects: Vec<ExtentId>,
    /// The time at which the first lost extent is read again.
    recheck_at: Time,
    /// After a failed append or read, the time of the next try.
    retry_at: Time,
    /// The deadline of the subscription's timer, if it is set.
    deadline: Option<Time>,
}

/// The purpose of a subscription's read.
#[derive(Debug, Clone, Copy)]
enum ReadKind {
    /// Gets the next waiting messages that the buffer lacks.
    Gap,
    /// Gets delayed messages that are due.
    Retries,
    /// Finds out if a lost extent can be read again.
    Recheck(ExtentId),
    /// Finds out if a hole in the log has cost an extent any item.
    Suspect(ExtentId),
    /// A purge has made the result useless.
    Outdated,
}

impl LeaderEntry {
    fn new(now: Time) -> Self {
        Self {
            buffer: Buffer::default(),
            held: HeldCopies::default(),
            counted_bytes: 0,
            forecast: Forecast::default(),
            release_debt: ReleaseDebt::default(),
            pacer: Pacer::default(),
            available_since: now,
            is_queued: false,
            read: None,
            is_active: false,
            findings: Vec::new(),
            suspects: Vec::new(),
            recheck_at: now,
            retry_at: Time(0),
            deadline: None,
        }
    }

    /// Notes a record of this subscription that has taken effect. `time` is the record's timestamp.
    fn on_record(&mut self, record: &SubscriptionRecord, time: Time, now: Time) {
        // A lease runs from its record's timestamp. If the log stalled and more than half of the lease has
        // passed already, restart the grace period, so that the worker still has time to settle or renew.
        if let SubscriptionRecord::Assigned(assigned) = record
            && now > time.plus_ms(u64::from(assigned.wait_seconds) * 1_000 / 2)
        {
            self.available_since = now;
        }
        if let SubscriptionRecord::Purged(_) = record {
            self.buffer = Buffer::default();
            if self.read.is_some() {
                self.read = Some(ReadKind::Outdated);
            }
        }
    }

    /// Frees the messages that are no longer needed, and moves those that have been held out of the buffer.
    fn update_messages(&mut self, ctx: &LiveContext, subscription: &Subscription) {
        let mut bytes_max = 0;
        if subscription.settings().ordered {
            bytes_max = held_bytes_max(ctx);
        }
        let keep = |message| self.held.keep(subscription, message, bytes_max);
        self.buffer.update(subscription, self.read.is_some(), keep);
        self.counted_bytes = self.buffer.bytes() + self.held.bytes();
    }

    /// Returns the record that reports the first findings, and forgets those that the log shows already.
    fn report(
        &mut self,
        ctx: &LiveContext,
        subscription: &Subscription,
    ) -> Option<SubscriptionRecord> {
        let backlog = &subscription.backlog;
        self.findings.retain(|(id, is_lost)| {
            backlog
                .get(*id)
                .is_some_and(|extent| backlog.is_lost(extent) != *is_lost)
        });
        let &(_, is_lost) = self.findings.first()?;
        let count_max = (record_bytes_max(ctx.config) / ENCODED_EXTENT_BYTES).max(1);
        let alike = self.findings.iter().filter(|(_, other)| *other == is_lost);
        Some(SubscriptionRecord::Checked(Box::new(Checked {
            subscription: subscription.name().clone(),
            extents: alike.take(count_max).map(|(id, _)| *id).collect(),
            is_lost,
        })))
    }

    /// Returns the read that the subscription needs next, if any. It collects `bytes_max` of messages.
    fn plan_read(
        &self,
        ctx: &LiveContext,
        subscription: &Subscription,
        plan: &Plan,
        bytes_max: usize,
    ) -> Option<(ReadKind, BacklogRead)> {
        let new_read = |bytes_max| BacklogRead::new(ctx.state, *ctx.epoch, bytes_max);
        if !plan.retries_to_read.is_empty() {
            let places = retry_places(ctx, subscription, plan, bytes_max);
            // A read goes by place, so a limit could end it before the message that all others wait for.
            let mut read = new_read(usize::MAX);
            read.add_open(ctx.state, subscription, &places);
            return Some((ReadKind::Retries, read));
        }
        // If memory allows, an active subscription has its first waiting message in memory, to know its age.
        let needs_first = self.is_active && has_spare_memory(ctx.budget) && self.buffer.is_low(1);
        let needs_more = plan.needs_refill && self.buffer.is_low(bytes_max);
        if needs_first || needs_more {
            let mut read = new_read(bytes_max);
            self.buffer.read_gap(&mut read, ctx.state, subscription);
            if !read.is_empty() {
                return Some((ReadKind::Gap, read));
            }
        }
        for &id in &self.suspects {
            if let Some(extent) = subscription.backlog.get(id) {
                let mut read = new_read(usize::MAX);
                read.add_whole(ctx.state, subscription, &[*extent]);
                return Some((ReadKind::Suspect(id), read));
            }
        }
        let lost = subscription.backlog.lost().next()?;
        if ctx.now < self.recheck_at {
            return None;
        }
        let mut read = new_read(usize::MAX);
        read.add_whole(ctx.state, subscription, &[*lost]);
        Some((ReadKind::Recheck(lost.id), read))
    }

    /// Returns the read of held messages that the subscription needs next, if any.
    fn plan_held_read(
        &self,
        ctx: &LiveContext,
        subscription: &Subscription,
        plan: &Plan,
    ) -> Option<BacklogRead> {
        if plan.held_to_read.is_empty() || self.held.is_reading || ctx.now < self.held.retry_at {
            return None;
        }
        let places = self.held.places_to_read(
            subscription,
            &plan.held_to_read,
            buffer_bytes_max(&ctx.state.subscriptions),
            held_bytes_max_after_read(ctx),
        );
        let mut read = BacklogRead::new(ctx.state, *ctx.epoch, usize::MAX);
        read.add_open(ctx.state, subscription, &places);
        (!read.is_empty()).then_some(read)
    }

    /// Takes the result of a read from `plan_read`. A failure pauses the subscription's work for `APPEND_RETRY_MS`.
    fn on_read(&mut self, now: Time, subscription: &Subscription, mut read: BacklogRead) {
        let has_failed = would_fail_again(&read, subscription);
        match self.read.take() {
            Some(ReadKind::Gap) => self.buffer.fill_gap(messages_of(read.take_items())),
            Some(ReadKind::Retries) => self.buffer.set_retries(messages_of(read.take_items())),
            Some(ReadKind::Recheck(_)) if has_failed => {
                self.recheck_at = now.plus_ms(RECHECK_MS);
                return;
            }
            Some(ReadKind::Recheck(extent)) => {
                self.findings.retain(|(other, _)| *other != extent);
                self.findings.push((extent, false));
            }
            Some(ReadKind::Suspect(extent)) if read.next_source().is_none() => {
                self.suspects.retain(|other| *other != extent);
                return;
            }
            Some(ReadKind::Suspect(_) | ReadKind::Outdated) | None => {}
        }
        if has_failed {
            self.retry_at = now.plus_ms(APPEND_RETRY_MS);
        }
    }

    /// Takes the result of a read from `plan_held_read`. A failure pauses only such reads.
    fn on_held_read(
        &mut self,
        ctx: &LiveContext,
        subscription: &Subscription,
        mut read: BacklogRead,
    ) {
        self.held.is_reading = false;
        if would_fail_again(&read, subscription) {
            self.held.retry_at = ctx.now.plus_ms(APPEND_RETRY_MS);
        }
        let messages = messages_of(read.take_items()).collect();
        let bytes_max = held_bytes_max_after_read(ctx);
        self.held.fill(subscription, messages, bytes_max);
    }
}

impl Leader {
    pub fn new(ctx: &LiveContext) -> Self {
        let mut entries = BTreeMap::new();
        for subscription in ctx.state.subscriptions.iter() {
            entries.insert(subscription.created(), LeaderEntry::new(ctx.now));
        }
        Self {
            term: ctx.role.term(),
            paging: Paging::new(ctx),
            changed: entries.keys().copied().collect(),
            entries,
            read_queue: VecDeque::new(),
            reads_in_flight: 0,
            copying_before: None,
            appending: BTreeMap::new(),
            appending_bytes: 0,
            append_queue: VecDeque::new(),
            forecast_through: 0,
            resolved_through: 0,
            buffered_bytes: 0,
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.buffered_bytes + self.entries.len() * size_of::<LeaderEntry>()
    }

    pub fn is_idle(&self) -> bool {
        self.reads_in_flight == 0 && self.paging.is_idle()
    }

    /// Returns true if the result of a read, an append or a job on pages is still to come.
    pub fn has_work_in_flight(&self) -> bool {
        self.reads_in_flight > 0 || !self.appending.is_empty() || self.paging.has_job()
    }

    /// Notes the subscriptions that a record has changed, and buffers its messages for them.
    pub fn on_validated(&mut self, ctx: &LiveContext, validated: &ValidatedRecord) {
        let subscriptions = &ctx.state.subscriptions;
        let record = &validated.record;
        let effects = subscriptions.last_record();
        if ctx.proposer.is_own_key(&record.key.append) {
            self.resolved_through = self.resolved_through.max(record.key.append.counter);
        }
        for &id in &effects.changed {
            if self.changed.insert(id) {
                self.entries
                    .entry(id)
                    .or_insert_with(|| LeaderEntry::new(ctx.now));
            }
        }
        if let Body::Subscription(own) = &record.body
            && let Some(id) = effects.changed.first()
            && let Some(entry) = self.entries.get_mut(id)
        {
            entry.on_record(own, record.time, ctx.now);
            entry.pacer.on_leased(effects.lessees.len());
            if let Some(subscription) = subscriptions.by_id(*id) {
                entry.held.on_record(subscription, own);
            }
        }
        for (id, bytes) in &effects.releases {
            if let Some(entry) = self.entries.get_mut(id) {
                entry.release_debt.on_released(*bytes);
            }
        }
        for &(id, part) in &effects.received {
            let offset = validated.offset;
            self.buffer_message(ctx, id, MessageRef { offset, part }, record);
        }
        self.paging.on_validated(validated);
    }

    /// Buffers a message that `record` has just added to the subscription `id`, if that saves a read.
    fn buffer_message(
        &mut self,
        ctx: &LiveContext,
        id: Offset,
        origin: MessageRef,
        record: &Record,
    ) {
        let subscriptions = &ctx.state.subscriptions;
        let Some((entry, subscription)) = self.entries.get_mut(&id).zip(subscriptions.by_id(id))
        else {
            return;
        };
        let buffer = &mut entry.buffer;
        if buffer.has_gap() && entry.read.is_none() {
            return;
        }
        let key = ctx.state.starts.key_of(origin, *ctx.epoch);
        let Some(message) = queued_message(record, origin, key) else {
            return;
        };
        let fits = has_spare_memory(ctx.budget)
            && buffer.bytes() + message.memory_bytes()
                <= waiting_bytes_max(subscriptions, subscription);
        // Even without enough memory, keep a message if the buffer is empty and a worker can take the message
        // now.
        if fits
            || (buffer.bytes() == 0
                && subscription.lease_room() > 0
                && subscription.workers.has_credit())
        {
            buffer.push(message);
        }
    }

    /// Notes that the record in flight for the subscription `id` has been read back, or has definitely
    /// failed. The subscription's next record is not proposed before `retry_at`. Pass `Time(0)` for no delay.
    pub fn on_resolved(&mut self, id: Offset, retry_at: Time) {
        self.appending_bytes -= self.appending.remove(&id).unwrap_or(0);
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.retry_at = entry.retry_at.max(retry_at);
            self.changed.insert(id);
        }
    }

    pub fn on_timer(&mut self, id: Offset) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.deadline = None;
            self.changed.insert(id);
        }
    }

    /// Restarts the grace period, in which no lease expires. Call it when workers may have been unable to
    /// renew their leases.
    pub fn restart_grace(&mut self, now: Time) {
        for entry in self.entries.values_mut() {
            entry.available_since = now;
        }
        self.changed.extend(self.entries.keys());
    }

    /// Drops the forecasts for the records in flight, because those records may have failed.
    pub fn discard_forecasts(&mut self) {
        self.resolved_through = self.resolved_through.max(self.forecast_through);
    }

    /// Updates the forecasts with the records that this gateway has proposed since the last call.
    fn update_forecasts(&mut self, ctx: &LiveContext) {
        let Some(subscriptions) = ctx.state.subscriptions() else {
            return;
        };
        let Self {
            entries,
            changed,
            forecast_through,
            ..
        } = self;
        let known = *forecast_through;
        let newest_first = ctx.outputs.iter().rev().flat_map(|output| {
            let Output::Append { records, .. } = output else {
                return [].iter().rev();
            };
            records.iter().rev()
        });
        for record in newest_first.take_while(|record| record.key.append.counter > known) {
            let counter = record.key.append.counter;
            *forecast_through = counter.max(*forecast_through);
            forecast::predict(&record.body, subscriptions, |id, gain| {
                if let Some(entry) = entries.get_mut(&id) {
                    entry.forecast.add(counter, gain);
                }
                changed.insert(id);
            });
        }
    }

    /// Notes that an extent of the subscription `id` could not be read. The log is told, unless the extent has
    /// been moved or dropped since.
    pub fn on_lost(&mut self, now: Time, id: Offset, extent: ExtentId) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.findings.retain(|(other, _)| *other != extent);
            entry.findings.push((extent, true));
            entry.recheck_at = now.plus_ms(RECHECK_MS);
            self.changed.insert(id);
        }
    }

    /// Notes that the log has a hole within an extent of the subscription `id`.
    pub fn on_suspect(&mut self, id: Offset, extent: ExtentId) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.suspects.push(extent);
            self.changed.insert(id);
        }
    }

    /// Takes the result of one of the leader's reads.
    pub fn on_read(&mut self, ctx: &mut LiveContext, read: BacklogRead) {
        let Some(destination) = read.owner else {
            return self.paging.on_read(ctx, read);
        };
        self.reads_in_flight = self.reads_in_flight.saturating_sub(1);
        self.copy_if_cheaper(ctx, &read);
        let (Destination::Buffer(id) | Destination::Held(id)) = destination;
        let subscription = ctx.state.subscriptions.by_id(id);
        let Some((entry, subscription)) = self.entries.get_mut(&id).zip(subscription) else {
            return;
        };
        self.changed.insert(id);
        match destination {
            Destination::Buffer(_) => entry.on_read(ctx.now, subscription, read),
            Destination::Held(_) => entry.on_held_read(ctx, subscription, read),
        }
    }

    /// Starts to copy all extents in the log into pages, if `read` needed only a small part of the records that it
    /// scanned, and more than `PASSES_MAX` subscriptions that are not paused have yet to read the log.
    ///
    /// After an outage, each of those would otherwise read the whole log to find its own few messages. They wait for
    /// the pages instead. If the copy fails or lacks space, they read the log after all.
    fn copy_if_cheaper(&mut self, ctx: &LiveContext, read: &BacklogRead) {
        if read.scanned_bytes <= EXTENT_BYTES.max(read.collected_bytes * PASSES_MAX as u64) {
            return;
        }
        let mut reader_count = 0;
        for subscription in ctx.state.subscriptions.iter() {
            let entry = self.entries.get(&subscription.created());
            let has_gap = entry.is_some_and(|entry| entry.buffer.has_gap());
            let needs_log = has_gap && subscription.backlog.first_needed().is_some();
            reader_count += usize::from(needs_log && !subscription.settings().paused);
        }
        if reader_count > PASSES_MAX
            && let Some(applied) = ctx.state.applied()
        {
            self.paging.set_trimmable(applied);
            self.copying_before = Some(applied);
        }
    }

    /// Proposes the records and starts the reads that are due, for the subscriptions that have changed or are
    /// queued, and then the next job on pages. While `is_isolated`, no lease expires.
    pub fn run(&mut self, ctx: &mut LiveContext, is_isolated: bool) {
        self.update_forecasts(ctx);
        while self.appending_bytes < APPENDING_BYTES_MAX
            && let Some(id) = self.append_queue.pop_front()
        {
            self.entries
                .entry(id)
                .and_modify(|entry| entry.is_queued = false);
            self.serve(ctx, id, is_isolated);
        }
        while self.reads_in_flight < READS_MAX
            && let Some(id) = self.read_queue.pop_front()
        {
            self.serve(ctx, id, is_isolated);
        }
        while let Some(id) = self.changed.pop_first() {
            self.serve(ctx, id, is_isolated);
        }
        self.paging.run(ctx);
        // Let the subscriptions read again once the copy has ended, or pauses after a failure or for lack of space.
        if !self.paging.has_job() && self.copying_before.take().is_some() {
            self.changed.extend(self.entries.keys());
            self.run(ctx, is_isolated);
        }
    }

    /// Proposes the record and starts the read that one subscription needs next, if any. If no record is due,
    /// sets the subscription's timer. Queues the subscription if the limit on appends or on reads is reached,
    /// and drops its entry if it has been deleted.
    fn serve(&mut self, ctx: &mut LiveContext, id: Offset, is_isolated: bool) {
        let state = ctx.state;
        let timer = Timer::Feature(FeatureTimer::Subscription(id));
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        self.buffered_bytes -= entry.counted_bytes;
        let Some(subscription) = state.subscriptions.by_id(id) else {
            if let Some(deadline) = entry.deadline {
                ctx.timers.cancel(deadline, timer);
            }
            self.entries.remove(&id);
            return;
        };
        entry.update_messages(ctx, subscription);
        entry.forecast.remove_through(self.resolved_through);
        self.buffered_bytes += entry.counted_bytes;
        if entry.is_queued || self.appending.contains_key(&id) {
            return;
        }
        if ctx.now < entry.retry_at {
            return ctx
                .timers
                .set_earlier(&mut entry.deadline, entry.retry_at, timer);
        }
        if self.appending_bytes >= APPENDING_BYTES_MAX {
            entry.is_queued = true;
            return self.append_queue.push_back(id);
        }

        let grace = subscription
            .longest_wait_seconds()
            .min(EXPIRY_GRACE_SECONDS_MAX);
        let grace_end = if is_isolated {
            Time(u64::MAX)
        } else {
            entry.available_since.plus_seconds(grace.into())
        };
        let rate = subscription.settings().deliveries_per_second;
        entry.pacer.refill(ctx.now, rate);
        let planner = Planner {
            ctx,
            subscription,
            buffer: &entry.buffer,
            held: &entry.held,
            pacer: &entry.pacer,
            expected: entry.forecast.total(),
            completing: entry.forecast.completing(),
            grace_end,
            retries_from: entry.release_debt.ready_at(),
        };
        let mut plan = planner.plan();
        entry.is_active |= plan.needs_refill;
        let report = entry.report(ctx, subscription);
        if let Some(record) = report.or(plan.record.take()) {
            let body = Body::Subscription(record);
            let bytes = body.encoded_bytes();
            let total_bytes = (self.appending_bytes + bytes) as u64;
            if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &body {
                if !self.paging.admits_deliveries(ctx, total_bytes) {
                    let retry_at = ctx.now.plus_ms(APPEND_RETRY_MS);
                    entry.retry_at = retry_at;
                    return ctx.timers.set_earlier(&mut entry.deadline, retry_at, timer);
                }
                let debt = &mut entry.release_debt;
                debt.on_assigned(ctx.now, subscription, assigned);
            }
            self.appending.insert(id, bytes);
            self.appending_bytes += bytes;
            ctx.propose_as_leader(body, Purpose::Feature(FeaturePurpose::Subscription(id)));
        }
        if let Some(deadline) = plan.deadline {
            ctx.timers.set_earlier(&mut entry.deadline, deadline, timer);
        }
        if ctx.now < entry.recheck_at && subscription.backlog.lost().next().is_some() {
            ctx.timers
                .set_earlier(&mut entry.deadline, entry.recheck_at, timer);
        }
        if ctx.now < entry.held.retry_at {
            ctx.timers
                .set_earlier(&mut entry.deadline, entry.held.retry_at, timer);
        }
        self.start_reads(ctx, subscription, &plan);
    }

    /// Starts the reads that a subscription needs next, or queues it if the limit on reads is reached.
    fn start_reads(&mut self, ctx: &mut LiveContext, subscription: &Subscription, plan: &Plan) {
        let id = subscription.created();
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        if !entry.findings.is_empty() {
            return;
        }
        let mut start = |ctx: &mut LiveContext, mut read: BacklogRead, owner| {
            if self.reads_in_flight >= READS_MAX {
                if !self.read_queue.contains(&id) {
                    self.read_queue.push_back(id);
                }
                return false;
            }
            read.owner = Some(owner);
            self.reads_in_flight += 1;
            ctx.outputs.push_back(Output::Read(Box::new(read)));
            true
        };
        let bytes_max = waiting_bytes_max(&ctx.state.subscriptions, subscription) / 2;
        if entry.read.is_none()
            && let Some((kind, read)) = entry.plan_read(ctx, subscription, plan, bytes_max)
            && !awaits_copy(kind, &read, self.copying_before)
            && start(ctx, read, Destination::Buffer(id))
        {
            entry.read = Some(kind);
        }
        if let Some(read) = entry.plan_held_read(ctx, subscription, plan) {
            entry.held.is_reading = start(ctx, read, Destination::Held(id));
        }
    }
}

/// Returns true if a read would take waiting messages from the log that are being copied into pages.
fn awaits_copy(kind: ReadKind, read: &BacklogRead, copying_before: Option<Offset>) -> bool {
    let (ReadKind::Gap, Some(Source::Log { from, .. })) = (kind, read.next_source()) else {
        return false;
    };
    copying_before.is_some_and(|before| from < before)
}

/// Chooses the delayed messages for a read of `bytes_max`: the first of those that `plan` needs. If memory allows, adds
/// later ones that the store has to read anyway. Otherwise, retries that fall due one by one would each read a page.
fn retry_places(
    ctx: &LiveContext,
    subscription: &Subscription,
    plan: &Plan,
    bytes_max: usize,
) -> Vec<MessageRef> {
    let delayed = subscription.delayed.by_place();
    let mut read = OneRead::new(subscription, bytes_max);
    for &place in &plan.retries_to_read {
        if let Some(message) = delayed.get(&place)
            && !read.add(place, message)
        {
            break;
        }
    }
    if has_spare_memory(ctx.budget) {
        for (_, place) in subscription.delayed.by_time().take(EXAMINED_MAX) {
            if let Some(message) = delayed.get(&place) {
                read.add_if_passed(place, message);
            }
        }
    }
    read.into_places()
}

/// Returns true if a read has failed, and not just because its extents were moved or dropped while it ran.
fn would_fail_again(read: &BacklogRead, subscription: &Subscription) -> bool {
    let lost = read.lost_extents();
    let is_still_needed = |id| subscription.backlog.get(id).is_some();
    read.next_source().is_some() || lost.into_iter().any(|(_, id)| is_still_needed(id))
}

/// Returns the limit on the memory of one subscription's copies of held messages, in bytes.
fn held_bytes_max(ctx: &LiveContext) -> usize {
    if !has_spare_memory(ctx.budget) {
        return 0;
    }
    HELD_BUFFERS * buffer_bytes_max(&ctx.state.subscriptions)
}

/// Like `held_bytes_max`, but there is room for one read even if memory is short.
fn held_bytes_max_after_read(ctx: &LiveContext) -> usize {
    held_bytes_max(ctx).max(buffer_bytes_max(&ctx.state.subscriptions))
}

/// Returns the limit on the memory of a subscription's buffered waiting messages, in bytes.
///
/// The cursor of an `ordered` subscription passes the messages of busy groups without a worker, one buffer for each
/// append. It must keep up with a group that floods it, or the other groups would wait behind that one.
fn waiting_bytes_max(subscriptions: &Subscriptions, subscription: &Subscription) -> usize {
    if subscription.settings().ordered {
        return equal_share_bytes(subscriptions);
    }
    buffer_bytes_max(subscriptions)
}

fn buffer_bytes_max(subscriptions: &Subscriptions) -> usize {
    BUFFER_BYTES_MAX.min(equal_share_bytes(subscriptions))
}

fn equal_share_bytes(subscriptions: &Subscriptions) -> usize {
    HUB_BUFFER_BYTES_MAX / subscriptions.len().max(1)
}
