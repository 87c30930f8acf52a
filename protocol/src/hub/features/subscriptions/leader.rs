//! Carries out the leader's duties for a hub's subscriptions: appends the records that [`Planner`] chooses,
//! and keeps the messages for them in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::buffer::{Buffer, has_spare_memory};
use super::forecast::{self, Forecast};
use super::plan::{Plan, Planner};
use super::queue::Subscription;
use super::scan::LogScan;
use super::state::Subscriptions;
use crate::hub::apply::messages::MessageSource;
use crate::hub::proposals::FeaturePurpose;
use crate::hub::timer::{APPEND_RETRY_MS, FeatureTimer};
use crate::hub::{LiveContext, Output, Purpose, Timer, ValidatedRecord};
use crate::log::{BacklogPolicy, Body, MessageRef, Offset, SubscriptionRecord, Time};

/// The maximum number of a hub's scans in flight.
pub const SCANS_MAX: usize = 4;
/// The total size of the leader's records in flight, in bytes, at which it appends no further record. One
/// message may be copied for a thousand subscriptions, which would otherwise fill the store's queue for all
/// writers.
const APPENDING_BYTES_MAX: usize = 8 << 20;
/// The limit on the memory of one subscription's buffer, in bytes. It is lower if the hub has many
/// subscriptions: see `HUB_BUFFER_BYTES_MAX`. A scan can make the buffer as large as 1.5 times the limit,
/// plus one message.
const BUFFER_BYTES_MAX: usize = 1 << 20;
/// The memory that the buffers of a hub's subscriptions share equally, in bytes.
const HUB_BUFFER_BYTES_MAX: usize = 8 << 20;
/// The maximum grace period, in seconds: the time in which no lease expires after a gateway has become the
/// leader, or after an outage. A subscription's grace period is its ack wait, up to this maximum. Workers
/// need that time to reconnect and renew their leases.
pub const EXPIRY_GRACE_SECONDS_MAX: u32 = 30;
/// Subscriptions with `BacklogPolicy::Skip` are checked against their `backlog_bytes_max` whenever the log
/// has grown by this many bytes.
const BACKLOG_CHECK_BYTES: u64 = 64 << 10;

/// The leader's state for all subscriptions of a hub. It is derived from the fold.
#[derive(Debug)]
pub struct Leader {
    /// The state for each subscription, by the subscription's id: the offset of the record that created it.
    entries: BTreeMap<Offset, LeaderEntry>,
    /// The subscriptions for which something has changed since they were last planned.
    changed: BTreeSet<Offset>,
    /// The subscriptions that wait for their turn to scan.
    scan_queue: VecDeque<Offset>,
    scans_in_flight: usize,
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
    /// The total size of the applied records (`HubState::applied_bytes`) when the subscriptions with
    /// `BacklogPolicy::Skip` were last checked.
    checked_bytes: u64,
}

/// The leader's state for one subscription.
#[derive(Debug)]
struct LeaderEntry {
    buffer: Buffer,
    /// The memory of `buffer` when the subscription was last planned, in bytes.
    counted_bytes: usize,
    forecast: Forecast,
    /// The start of the grace period: the time at which this entry was created, or the last time at which
    /// workers may have been unable to renew their leases.
    available_since: Time,
    /// True while the subscription is in `Leader::append_queue`.
    is_queued: bool,
    is_scanning: bool,
    /// After a failed append or scan, the time of the next try.
    paused_until: Time,
    /// The deadline of the subscription's timer, if it is set.
    deadline: Option<Time>,
}

impl LeaderEntry {
    fn new(subscription: &Subscription, now: Time) -> Self {
        Self {
            buffer: Buffer::new(subscription),
            counted_bytes: 0,
            forecast: Forecast::default(),
            available_since: now,
            is_queued: false,
            is_scanning: false,
            paused_until: Time(0),
            deadline: None,
        }
    }
}

impl Leader {
    pub fn new(subscriptions: &Subscriptions, now: Time) -> Self {
        let entries: BTreeMap<_, _> = subscriptions
            .iter()
            .map(|found| (found.created(), LeaderEntry::new(found, now)))
            .collect();
        Self {
            changed: entries.keys().copied().collect(),
            entries,
            scan_queue: VecDeque::new(),
            scans_in_flight: 0,
            appending: BTreeMap::new(),
            appending_bytes: 0,
            append_queue: VecDeque::new(),
            forecast_through: 0,
            resolved_through: 0,
            buffered_bytes: 0,
            checked_bytes: 0,
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.buffered_bytes + self.entries.len() * size_of::<LeaderEntry>()
    }

    pub fn is_scanning(&self) -> bool {
        self.scans_in_flight > 0
    }

    /// Notes the subscriptions that a record has changed, and buffers its messages for them.
    pub fn on_validated(&mut self, ctx: &LiveContext, validated: &ValidatedRecord) {
        let Some(subscriptions) = ctx.state.subscriptions() else {
            return self.changed.extend(self.entries.keys());
        };
        let record = &validated.record;
        let effects = subscriptions.last_record();
        if ctx.proposer.is_own_key(&record.key.append) {
            self.resolved_through = self.resolved_through.max(record.key.append.counter);
        }
        for &id in &effects.changed {
            if self.changed.insert(id)
                && let Some(subscription) = subscriptions.by_id(id)
            {
                self.entries
                    .entry(id)
                    .or_insert_with(|| LeaderEntry::new(subscription, ctx.now));
            }
        }
        // A lease runs from its record's timestamp. If the log stalled and more than half of the lease has
        // passed already, restart the grace period, so that the worker still has time to settle or renew.
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body
            && ctx.now
                > record
                    .time
                    .plus_ms(u64::from(assigned.wait_seconds) * 1_000 / 2)
            && let Some(entry) = effects
                .changed
                .first()
                .and_then(|id| self.entries.get_mut(id))
        {
            entry.available_since = ctx.now;
        }
        let Some(source) = MessageSource::published_by(&record.body) else {
            return;
        };
        for &(id, part) in &effects.received {
            let origin = MessageRef {
                offset: validated.offset,
                part,
            };
            if let Some(LeaderEntry { buffer, .. }) = self
                .entries
                .get_mut(&id)
                .filter(|entry| entry.buffer.accepts_new_messages())
                && let Some(subscription) = subscriptions.by_id(id)
                && let Some(message) = source.queued_message(origin, record.time)
            {
                buffer.free_unneeded(subscription);
                let fits = has_spare_memory(ctx.budget)
                    && buffer.bytes() + message.memory_bytes() <= buffer_bytes_max(subscriptions);
                // Even without enough memory, keep a message if the buffer is empty and a worker can take the
                // message now.
                let is_awaited = || {
                    buffer.bytes() == 0
                        && subscription.openable_count() > 0
                        && subscription.workers.picker().pick(0).is_some()
                };
                let is_kept = fits || is_awaited();
                buffer.push(message, is_kept);
            }
        }
    }

    /// Notes that the record in flight for the subscription `id` has been read back, or has definitely
    /// failed. The subscription's next record is not proposed before `retry_at`. Pass `Time(0)` for no delay.
    pub fn on_resolved(&mut self, id: Offset, retry_at: Time) {
        self.appending_bytes -= self.appending.remove(&id).unwrap_or(0);
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.paused_until = entry.paused_until.max(retry_at);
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
            forecast::predict(&record.body, subscriptions, |id, capacity| {
                if let Some(entry) = entries.get_mut(&id) {
                    entry.forecast.add(counter, capacity);
                }
                changed.insert(id);
            });
        }
    }

    /// Adds the messages of a scan that has ended to its subscription's buffer. Pauses the subscription's
    /// work for `APPEND_RETRY_MS` if the scan is incomplete, or has found none of the open messages that it
    /// looked for.
    pub fn on_scanned(&mut self, ctx: &LiveContext, mut scan: LogScan) {
        self.scans_in_flight = self.scans_in_flight.saturating_sub(1);
        let id = scan.subscription;
        let subscription = ctx
            .state
            .subscriptions()
            .and_then(|subscriptions| subscriptions.by_id(id));
        let Some((entry, subscription)) = self.entries.get_mut(&id).zip(subscription) else {
            return;
        };
        if !scan.is_complete() || (scan.wanted.is_some() && scan.messages.is_empty()) {
            entry.paused_until = ctx.now.plus_ms(APPEND_RETRY_MS);
        }
        // A subscription may start at an offset before its own creation. Leave out the messages whose group's
        // history was deleted after they were published and before the subscription was created.
        if let Some(log) = ctx.state.readable_log()
            && scan.wanted.is_none()
        {
            scan.messages.retain(|message| {
                !log.is_deleted_between(&message.group, message.origin.offset, id)
            });
        }
        entry.is_scanning = false;
        entry.buffer.fill(scan, subscription);
        self.changed.insert(id);
    }

    /// Proposes the records and starts the scans that are due, for the subscriptions that have changed or are
    /// queued. While `is_isolated`, no lease expires.
    pub fn run(&mut self, ctx: &mut LiveContext, is_isolated: bool) {
        self.update_forecasts(ctx);
        if let Some(subscriptions) = ctx.state.subscriptions()
            && ctx.state.applied_bytes() >= self.checked_bytes + BACKLOG_CHECK_BYTES
        {
            self.checked_bytes = ctx.state.applied_bytes();
            let may_skip =
                |found: &&Subscription| found.settings().on_backlog_full == BacklogPolicy::Skip;
            self.changed.extend(
                subscriptions
                    .iter()
                    .filter(may_skip)
                    .map(Subscription::created),
            );
        }
        while self.appending_bytes < APPENDING_BYTES_MAX
            && let Some(id) = self.append_queue.pop_front()
        {
            self.entries
                .entry(id)
                .and_modify(|entry| entry.is_queued = false);
            self.serve(ctx, id, is_isolated);
        }
        while self.scans_in_flight < SCANS_MAX
            && let Some(id) = self.scan_queue.pop_front()
        {
            self.serve(ctx, id, is_isolated);
        }
        while let Some(id) = self.changed.pop_first() {
            self.serve(ctx, id, is_isolated);
        }
    }

    /// Proposes the record and starts the scan that one subscription needs next, if any. If no record is due,
    /// sets the subscription's timer. Queues the subscription if the limit on appends or on scans is reached,
    /// and drops its entry if it has been deleted.
    fn serve(&mut self, ctx: &mut LiveContext, id: Offset, is_isolated: bool) {
        let state = ctx.state;
        let timer = Timer::Feature(FeatureTimer::Subscription(id));
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        self.buffered_bytes -= entry.counted_bytes;
        let found = state
            .subscriptions()
            .and_then(|all| Some((all, all.by_id(id)?, state.readable_log()?)));
        let Some((subscriptions, subscription, log)) = found else {
            if let Some(deadline) = entry.deadline {
                ctx.timers.cancel(deadline, timer);
            }
            self.entries.remove(&id);
            return;
        };
        entry.buffer.free_unneeded(subscription);
        entry.forecast.remove_through(self.resolved_through);
        entry.counted_bytes = entry.buffer.bytes();
        self.buffered_bytes += entry.counted_bytes;
        if entry.is_queued || self.appending.contains_key(&id) {
            return;
        }
        if ctx.now < entry.paused_until {
            return ctx
                .timers
                .set_earlier(&mut entry.deadline, entry.paused_until, timer);
        }
        if self.appending_bytes >= APPENDING_BYTES_MAX {
            entry.is_queued = true;
            return self.append_queue.push_back(id);
        }

        let grace = subscription
            .settings()
            .ack_wait_seconds
            .min(EXPIRY_GRACE_SECONDS_MAX);
        let grace_end = if is_isolated {
            Time(u64::MAX)
        } else {
            entry.available_since.plus_seconds(grace.into())
        };
        let Plan {
            record,
            open_to_read,
            needs_refill,
            deadline,
        } = Planner::new(
            ctx,
            subscription,
            &entry.buffer,
            entry.forecast.total(),
            grace_end,
        )
        .plan();
        if let Some(body) = record {
            let bytes = body.encoded_bytes();
            self.appending.insert(id, bytes);
            self.appending_bytes += bytes;
            ctx.propose(body, Purpose::Feature(FeaturePurpose::Subscription(id)));
        }
        if let Some(deadline) = deadline.filter(|deadline| *deadline < Time(u64::MAX)) {
            ctx.timers.set_earlier(&mut entry.deadline, deadline, timer);
        }

        // The gap is scanned either to refill the buffer, or just to search for the first waiting message.
        // The search is needed even without workers: that message's age decides when it becomes a dead
        // letter, and the log before it can be trimmed.
        let bytes_max = buffer_bytes_max(subscriptions) / 2;
        let is_refill = needs_refill && entry.buffer.is_low(bytes_max);
        let is_search = entry.buffer.is_low(1) && entry.buffer.first_published_at().is_none();
        if entry.is_scanning || (open_to_read.is_empty() && !is_refill && !is_search) {
            return;
        }
        if self.scans_in_flight >= SCANS_MAX {
            return self
                .scan_queue
                .extend(Some(id).filter(|id| !self.scan_queue.contains(id)));
        }
        let scan = match open_to_read
            .first()
            .copied()
            .zip(open_to_read.last().copied())
        {
            Some((first, last)) => {
                let mut scan = LogScan::new(subscription, log, first, last.offset, bytes_max);
                scan.wanted = Some(open_to_read);
                Some(scan)
            }
            None => entry
                .buffer
                .scan_gap(subscription, log, if is_refill { bytes_max } else { 0 }),
        };
        if let Some(scan) = scan {
            entry.is_scanning = true;
            self.scans_in_flight += 1;
            ctx.outputs.push_back(Output::Scan(Box::new(scan)));
        }
    }
}

fn buffer_bytes_max(subscriptions: &Subscriptions) -> usize {
    BUFFER_BYTES_MAX.min(HUB_BUFFER_BYTES_MAX / subscriptions.len().max(1))
}
