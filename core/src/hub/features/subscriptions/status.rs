//! Describes subscriptions to the application and to operators, and judges whether they are stalled.

use super::queue::Subscription;
use crate::hub::features::HubState;
use crate::log::{
    DeliveryId, Lease, LogEpoch, Offset, Position, SubscriptionCounts, SubscriptionSettings, Time,
    Worker,
};
use crate::session::MemoryBudget;
use crate::wire::{GroupName, SubscriptionName};

/// A subscription's settings and counts, as one gateway has folded them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionStatus {
    /// The subscription's name.
    pub name: SubscriptionName,
    /// The settings in force.
    pub settings: SubscriptionSettings,
    /// The offset of the record that created the subscription.
    pub created: Offset,
    /// A position up to and including which all of the subscription's messages are completed, dead or
    /// skipped.
    pub position: Position,
    /// The number of messages that no worker has got yet. Those that were published before the subscription
    /// was created count once the leader has copied them.
    pub waiting: u64,
    /// The number of waiting messages that the cursor has passed, because their groups were busy.
    pub held: u64,
    /// The hub's time at which the oldest waiting message was published, if one waits.
    pub oldest_waiting: Option<Time>,
    /// The age of the oldest waiting message, in seconds, or 0 if none waits.
    pub oldest_waiting_seconds: u64,
    /// The number of messages that workers have now.
    pub leased: u64,
    /// The number of messages that wait for their next attempt.
    pub delayed: u64,
    /// The number of delayed messages whose backoff or release delay is over.
    pub due_retries: u64,
    /// The longest time for which a waiting or delayed message has been due, in seconds, or 0 if none is.
    pub oldest_due_seconds: u64,
    /// The number of dead letters.
    pub dead: u64,
    /// The number of messages, among all those, that are known to be unreadable. It is at least 1 while any
    /// part of the backlog is.
    pub lost: u64,
    /// True if the subscription starts no further message, because too many are held, delayed or dead, or held ones
    /// fill its backlog. Held messages don't stall it while its workers are all busy, or wait for its rate.
    pub is_stalled: bool,
    /// The group with the most held messages, if those have stalled the subscription.
    pub blocking_group: Option<GroupName>,
    /// The number of subscribed sessions and waiting pulls.
    pub workers: u64,
    /// The totals since the subscription's creation.
    pub counts: SubscriptionCounts,
    /// The size of the messages and of their reasons, in bytes. Its limit is `settings.backlog_bytes_max`.
    pub backlog_bytes: u64,
}

/// A subscription that needs an operator: it has lost messages, or is stalled.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DegradedSubscription {
    /// The subscription's name.
    pub name: SubscriptionName,
    /// See [`SubscriptionStatus::is_stalled`].
    pub is_stalled: bool,
    /// See [`SubscriptionStatus::blocking_group`].
    pub blocking_group: Option<GroupName>,
}

/// A subscription's status, with its leases and its workers. Tests compare it with their models.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionDetails {
    /// The settings and counts.
    pub status: SubscriptionStatus,
    /// The leases, in the order of their ids.
    pub leases: Vec<(DeliveryId, Lease)>,
    /// The workers, starting with the one that has waited longest.
    pub workers: Vec<Worker>,
}

impl SubscriptionStatus {
    pub(in crate::hub) fn new(
        subscription: &Subscription,
        state: &HubState,
        epoch: LogEpoch,
        budget: &MemoryBudget,
        held_max: usize,
        now: Time,
    ) -> Self {
        let backlog = &subscription.backlog;
        let mut lost = 0;
        for extent in backlog.lost() {
            lost += subscription.message_count_in(extent);
            // An import, or an extent with only reasons, counts no message.
            lost = lost.max(1);
        }
        let ended_through = match first_unfinished(subscription) {
            Some(offset) => Offset(offset.0.saturating_sub(1)),
            None => state.applied().unwrap_or_default(),
        };
        let held = subscription.order.held();
        let oldest_held = held.values().next().map(|message| message.published_at);
        let oldest_waiting = oldest_held.or(backlog.first_published_at());
        let first_due_at = first_due_at(subscription, oldest_waiting);
        let seconds_since = |time: Time| now.0.saturating_sub(time.0) / 1_000;
        Self {
            name: subscription.name().clone(),
            settings: subscription.settings().clone(),
            created: subscription.created(),
            position: Position::new(epoch, ended_through),
            waiting: subscription.waiting_count(),
            held: held.len() as u64,
            oldest_waiting,
            oldest_waiting_seconds: oldest_waiting.map_or(0, seconds_since),
            leased: subscription.leases.len() as u64,
            delayed: subscription.delayed.len() as u64,
            due_retries: subscription.delayed.count_through(now) as u64,
            oldest_due_seconds: first_due_at.map_or(0, seconds_since),
            dead: subscription.dead.len() as u64,
            lost,
            is_stalled: is_stalled(subscription, budget, held_max),
            blocking_group: blocking_group(subscription, budget, held_max).cloned(),
            workers: subscription.workers.len() as u64,
            counts: subscription.counts(),
            backlog_bytes: backlog.bytes(),
        }
    }

    /// Returns the number of messages that are leased or delayed.
    pub fn outstanding(&self) -> u64 {
        self.leased + self.delayed
    }

    /// Returns the number of messages by which the counts fail to balance. It is 0 if each message that the
    /// subscription has received is in exactly one of these states: waiting, leased, delayed, dead, completed,
    /// replayed or skipped.
    pub fn imbalance(&self) -> u64 {
        let counts = self.counts;
        let stored = self.waiting + self.outstanding() + self.dead;
        let ended = counts.completed + counts.replayed + counts.skipped;
        counts.received.abs_diff(stored + ended)
    }
}

/// Returns true if a limit stops the cursor, or if held messages fill the backlog, so that all publishes are refused.
/// If most of what fills the limit is held and all workers are busy or wait for the rate, that is a healthy backlog
/// and no stall. `held_max` is `HubConfig::held_messages_max`.
pub fn is_stalled(subscription: &Subscription, budget: &MemoryBudget, held_max: usize) -> bool {
    if !is_mostly_held(subscription) {
        return subscription.lacks_open_room(budget);
    }
    let is_cursor_stopped = subscription.lacks_open_room(budget)
        || subscription.open_room() == 0
        || subscription.order.held().len() >= held_max;
    let is_stopped = is_cursor_stopped || is_backlog_full(subscription);
    is_stopped
        && !are_workers_busy(subscription)
        && !waits_for_rate(subscription, is_cursor_stopped)
}

/// Returns true if the subscription has a rate, workers, and a message to go on with. Only the leader knows when the
/// next lease is allowed, but nothing else keeps such a message from a free worker.
fn waits_for_rate(subscription: &Subscription, is_cursor_stopped: bool) -> bool {
    if subscription.settings().deliveries_per_second.is_none() {
        return false;
    }
    // A worker that pulls is only known by its leases while it works.
    let has_workers = subscription.workers.len() > 0 || !subscription.leases.is_empty();
    let has_ready = subscription.order.ready().next().is_some();
    let can_move_cursor = !is_cursor_stopped && subscription.backlog.waiting() > 0;
    has_workers && (has_ready || can_move_cursor)
}

fn is_backlog_full(subscription: &Subscription) -> bool {
    let settings = subscription.settings();
    let count_max = settings.backlog_max.unwrap_or(u64::MAX);
    subscription.unfinished_count() >= count_max
        || subscription.backlog.bytes() >= settings.backlog_bytes_max
}

fn is_mostly_held(subscription: &Subscription) -> bool {
    subscription.order.held().len() * 2 > subscription.parked_count()
}

/// Returns true if the workers have no room beyond the held messages that are ready, so that moving the cursor
/// would start nothing more.
fn are_workers_busy(subscription: &Subscription) -> bool {
    let mut demand = subscription.lease_room();
    if subscription.workers.len() > 0 {
        demand = demand.min(subscription.workers.free_credit());
    } else if subscription.leases.is_empty() {
        return false;
    } else if subscription.is_credit_used {
        return true;
    }
    demand <= subscription.order.ready().len()
}

/// Returns true if the subscription needs an operator: it has lost messages, or is stalled.
pub fn is_degraded(subscription: &Subscription, budget: &MemoryBudget, held_max: usize) -> bool {
    is_stalled(subscription, budget, held_max) || subscription.backlog.lost().next().is_some()
}

/// Returns the group with the most held messages, if those are most of what has stalled the subscription.
pub fn blocking_group<'a>(
    subscription: &'a Subscription,
    budget: &MemoryBudget,
    held_max: usize,
) -> Option<&'a GroupName> {
    if is_mostly_held(subscription) && is_stalled(subscription, budget, held_max) {
        return subscription.order.longest_group();
    }
    None
}

/// Returns the earliest time, past or future, at which a waiting or delayed message is due.
fn first_due_at(subscription: &Subscription, oldest_waiting: Option<Time>) -> Option<Time> {
    let delay_seconds = subscription.settings().delay_seconds.into();
    let first_attempt = oldest_waiting.map(|time| time.plus_seconds(delay_seconds));
    let retry = subscription.delayed.by_time().next().map(|(time, _)| time);
    [first_attempt, retry].into_iter().flatten().min()
}

/// Returns an offset before which no message is waiting, held, leased or delayed, or `None` if none is.
fn first_unfinished(subscription: &Subscription) -> Option<Offset> {
    let backlog = &subscription.backlog;
    let is_waiting = backlog.waiting() > 0 || backlog.import().is_some();
    let extent = backlog.extents_from(backlog.cursor()).next();
    let first_waiting = extent.map(|extent| extent.id.first.max(backlog.cursor()));
    let places = [
        is_waiting.then_some(first_waiting).flatten(),
        subscription.leases.values().map(|lease| lease.origin).min(),
        subscription.delayed.by_place().keys().next().copied(),
        subscription.order.held().keys().next().copied(),
    ];
    places.into_iter().flatten().min().map(|place| place.offset)
}

impl SubscriptionDetails {
    pub(in crate::hub) fn new(subscription: &Subscription, status: SubscriptionStatus) -> Self {
        Self {
            status,
            leases: subscription.leases.clone().into_iter().collect(),
            workers: subscription.workers.iter().cloned().collect(),
        }
    }
}
