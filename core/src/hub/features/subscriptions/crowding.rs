//! Slows down the groups that fill an `ordered` subscription, so that there stays room for the others.
//!
//! One rule applies to `backlog_max`, `backlog_bytes_max` and the limit on held, delayed and dead messages: **a publish
//! may take half of the room that is left, and once half of the limit is used, a group with unfinished messages may hold
//! a twentieth of that room.** With a `backlog_max` of 1,000, one group gets 500 messages, the next 24, and the tenth 17.
//!
//! An empty subscription takes any publish that can't be split, so that a large one is not refused for ever. And the rule
//! leaves a group without held messages alone while the cursor stands still, because nothing tells which groups fill the backlog then.
//!
//! A flood can be faster than the cursor. So while the cursor moves, a gateway also counts the arrivals of each group:
//! the messages that it has admitted to a crowded subscription, and that the cursor has not passed. A subscription is
//! crowded once half of a limit is used.
//!
//! All this is local state, and is checked before the append (R4). A gateway can't see what the others are appending, so
//! it assumes that each has as much in flight as it has itself.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::order::Total;
use super::queue::{HELD_MESSAGE_BYTES, PARKED_MESSAGES_RESERVED, Subscription};
use super::state::Subscriptions;
use crate::log::{MessageRef, Offset, Time};
use crate::session::{Account, MemoryBudget, Pool};
use crate::wire::{ConnectionId, GroupName};

/// The ratio of the room that is left to a busy group's share.
const ROOM_SHARES: u64 = 20;
/// The maximum number of a subscription's arrivals. Beyond it, the oldest are forgotten.
const ARRIVALS_MAX: usize = 10_000;
/// The time for which a session may retry a publish to a group whose running job it holds itself, in milliseconds.
pub const GROUP_WAIT_MS: u64 = 30_000;

/// What a gateway knows about the crowded subscriptions of a hub.
#[derive(Debug)]
pub struct Crowding {
    /// The state of each crowded subscription, by its id.
    crowds: BTreeMap<Offset, Crowd>,
    /// By subscription, and by the first message of a refused group's line: the session that holds that message's lease,
    /// and the time at which that session was first refused.
    awaited_since: BTreeMap<Offset, BTreeMap<MessageRef, (ConnectionId, Time)>>,
    /// See `HubConfig::held_messages_max`.
    held_max: usize,
    /// The pool for hub-wide state, and the account to which it charges held messages.
    pool: Arc<Pool>,
    account: Account,
}

#[derive(Debug, Default)]
struct Crowd {
    /// Oldest first.
    arrivals: VecDeque<GroupArrival>,
    /// The sum of `arrivals` for each group.
    arrived: BTreeMap<GroupName, Total>,
    /// The number of messages in `arrivals`.
    count: u64,
}

/// The messages of one record for one group.
#[derive(Debug)]
struct GroupArrival {
    /// The expected value of the subscription's count `received` once the record has reached it.
    received: u64,
    group: GroupName,
    total: Total,
}

/// The messages that one record adds to a subscription.
pub struct Addition<'a, 'b> {
    pub subscription: &'a Subscription,
    /// What this gateway is appending to the subscription before the record.
    in_flight: Total,
    /// The estimate of `in_flight` for all gateways together.
    all_in_flight: Total,
    total: Total,
    by_group: BTreeMap<&'b GroupName, Total>,
}

/// One of a subscription's limits, and its use.
struct Limit {
    max: u64,
    used: u64,
    /// Selects the unit of `max` and `used`: messages or bytes.
    measure: fn(Total) -> u64,
}

impl<'a, 'b> Addition<'a, 'b> {
    pub fn new(subscription: &'a Subscription, in_flight: Total, gateway_count: u64) -> Self {
        Self {
            subscription,
            in_flight,
            all_in_flight: Total {
                count: in_flight.count * gateway_count,
                bytes: in_flight.bytes * gateway_count,
            },
            total: Total::default(),
            by_group: BTreeMap::new(),
        }
    }

    /// Adds a message of `bytes` bytes.
    pub fn push(&mut self, group: &'b GroupName, bytes: u64) {
        let message = Total { count: 1, bytes };
        self.total += message;
        *self.by_group.entry(group).or_default() += message;
    }
}

impl Limit {
    fn is_crowded(&self) -> bool {
        self.used >= self.max / 2
    }

    fn room(&self) -> u64 {
        self.max.saturating_sub(self.used)
    }

    fn allows_publish(&self, publish: Total) -> bool {
        (self.measure)(publish) <= self.room().div_ceil(2)
    }

    fn allows_busy_group(&self, held: Total) -> bool {
        !self.is_crowded() || (self.measure)(held) <= self.room() / ROOM_SHARES
    }
}

impl Crowding {
    pub fn new(held_max: usize, budget: &MemoryBudget) -> Self {
        Self {
            crowds: BTreeMap::new(),
            awaited_since: BTreeMap::new(),
            held_max,
            pool: Arc::clone(budget.hub_state()),
            account: budget.application(),
        }
    }

    /// Forgets the subscriptions that have been deleted.
    pub fn remove_deleted(&mut self, subscriptions: &Subscriptions) {
        self.crowds
            .retain(|id, _| subscriptions.by_id(*id).is_some());
        self.awaited_since
            .retain(|id, _| subscriptions.by_id(*id).is_some());
    }

    /// Returns a group for which `addition` must be refused, if any. `backlog_max` applies only if `has_ack_id` is true.
    pub fn refused_group<'b>(
        &mut self,
        addition: &Addition<'_, 'b>,
        has_ack_id: bool,
        is_separable: bool,
    ) -> Option<&'b GroupName> {
        let subscription = addition.subscription;
        let id = subscription.created();
        let parked_max = self.parked_max(subscription);
        let is_moving = is_cursor_moving(subscription, parked_max);
        let mut crowd = self.crowds.remove(&id).unwrap_or_default();
        crowd.forget_passed(addition, is_moving);

        let unfinished = Limit {
            max: subscription.settings().backlog_max.unwrap_or(u64::MAX),
            used: subscription.unfinished_count() + addition.all_in_flight.count,
            measure: |total| total.count,
        };
        let is_empty = unfinished.used == 0;
        let bytes = bytes_limit(addition);
        let parked = parked_limit(addition, parked_max, crowd.count);
        let all = [&bytes, &parked, &unfinished];
        let limits: &[&Limit] = if has_ack_id { &all } else { &[&bytes, &parked] };
        let mut refused = None;
        if !is_empty || is_separable {
            refused = crowd.refused_group(addition, limits, is_moving);
        }
        if all.into_iter().any(Limit::is_crowded) {
            self.crowds.insert(id, crowd);
        }
        refused
    }

    /// Notes an addition that has been admitted, if `refused_group` has found its subscription crowded.
    pub fn add_arrivals(&mut self, addition: &Addition) {
        let subscription = addition.subscription;
        let Some(crowd) = self.crowds.get_mut(&subscription.created()) else {
            return;
        };
        let received =
            subscription.counts().received + addition.in_flight.count + addition.total.count;
        for (&group, &total) in &addition.by_group {
            if crowd.arrivals.len() == ARRIVALS_MAX {
                crowd.forget_oldest();
            }
            crowd.count += total.count;
            *crowd.arrived.entry(group.clone()).or_default() += total;
            crowd.arrivals.push_back(GroupArrival {
                received,
                group: group.clone(),
                total,
            });
        }
    }

    /// Returns true if a publish of `publisher` to `group`, which has just been refused, may be waiting for itself.
    ///
    /// A group only shrinks when its first message ends, and the publish may come from the handler of that message.
    /// That is assumed once the session that holds its lease has waited `GROUP_WAIT_MS`. Any other publisher must go on
    /// waiting: if its publish failed for good, its later ones would be stored without it.
    pub fn may_be_deadlock(
        &mut self,
        subscription: &Subscription,
        group: &GroupName,
        publisher: &ConnectionId,
        now: Time,
    ) -> bool {
        let order = &subscription.order;
        let first = order.first_of(group);
        let mut leases = subscription.leases.values();
        let Some(lease) = leases.find(|lease| Some(lease.origin) == first) else {
            return false;
        };
        if lease.connection_id.as_ref() != Some(publisher) {
            return false;
        }
        let awaited = self
            .awaited_since
            .entry(subscription.created())
            .or_default();
        if let Some((holder, since)) = awaited.get(&lease.origin)
            && holder == publisher
        {
            return since.plus_ms(GROUP_WAIT_MS) <= now;
        }
        awaited.retain(|place, _| order.count_before(*place).is_some());
        awaited.insert(lease.origin, (publisher.clone(), now));
        false
    }

    /// Returns the number of held, delayed and dead messages at which the subscription is expected to stall.
    fn parked_max(&self, subscription: &Subscription) -> u64 {
        let parked = subscription.parked_count();
        let mut limit = self.held_max;
        // A subscription stalls at 6/8 of the pool. Plan with 5/8, because the leader also keeps its buffers in its
        // pool, and this gateway may not be the leader.
        let capacity = self.pool.capacity() / 8 * 5;
        let needed_bytes = limit.saturating_sub(parked) * HELD_MESSAGE_BYTES;
        let fits = self
            .pool
            .admits_within(capacity, self.account, needed_bytes);
        if !fits {
            let free_bytes = capacity.saturating_sub(self.pool.used());
            limit = limit.min(parked + free_bytes / HELD_MESSAGE_BYTES);
        }
        limit.max(PARKED_MESSAGES_RESERVED) as u64
    }
}

fn bytes_limit(addition: &Addition) -> Limit {
    let subscription = addition.subscription;
    Limit {
        max: subscription.settings().backlog_bytes_max,
        used: subscription.backlog.bytes() + addition.all_in_flight.bytes,
        measure: |total| total.bytes,
    }
}

/// Returns the limit on held, delayed and dead messages.
///
/// The messages that the cursor has not reached count only up to half of the limit, because most of them may never be
/// held. Beyond that, only parked messages and arrivals count.
fn parked_limit(addition: &Addition, max: u64, arrived_count: u64) -> Limit {
    let parked = addition.subscription.parked_count() as u64;
    let unreached = addition.subscription.backlog.waiting() + addition.all_in_flight.count;
    Limit {
        max,
        used: (parked + unreached).min(parked.max(max / 2) + arrived_count),
        measure: |total| total.count,
    }
}

/// Returns true if the cursor passes new messages as fast as it can, in search of one for a free worker.
fn is_cursor_moving(subscription: &Subscription, parked_max: u64) -> bool {
    let settings = subscription.settings();
    let open_count = subscription.parked_count() + subscription.leases.len();
    let has_free_worker = subscription.lease_room() > 0 && subscription.workers.has_credit();
    has_free_worker
        && !settings.paused
        && settings.delay_seconds == 0
        && (open_count as u64) < parked_max
}

impl Crowd {
    /// Returns a group for which `addition` breaks the rule under one of `limits`, if any.
    fn refused_group<'b>(
        &self,
        addition: &Addition<'_, 'b>,
        limits: &[&Limit],
        is_cursor_moving: bool,
    ) -> Option<&'b GroupName> {
        let order = &addition.subscription.order;
        for (&group, &added) in &addition.by_group {
            let mut held = order.total_of(group);
            held += self.arrived.get(group).copied().unwrap_or_default();
            if held.count == 0 && !is_cursor_moving {
                continue;
            }
            let is_busy = held.count > 0 || order.first_of(group).is_some();
            held += added;
            for limit in limits {
                let exceeds_share = is_busy && !limit.allows_busy_group(held);
                if exceeds_share || !limit.allows_publish(addition.total) {
                    return Some(group);
                }
            }
        }
        None
    }

    /// Forgets the arrivals that the cursor has passed, or all if it does not move.
    fn forget_passed(&mut self, addition: &Addition, is_cursor_moving: bool) {
        let subscription = addition.subscription;
        let waiting = subscription.backlog.waiting();
        if waiting + addition.in_flight.count == 0 || !is_cursor_moving {
            *self = Self::default();
        }
        let passed = subscription.counts().received.saturating_sub(waiting);
        while let Some(oldest) = self.arrivals.front()
            && oldest.received <= passed
        {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let Some(oldest) = self.arrivals.pop_front() else {
            return;
        };
        self.count -= oldest.total.count;
        match self.arrived.get_mut(&oldest.group) {
            Some(total) if total.count > oldest.total.count => {
                total.count -= oldest.total.count;
                total.bytes -= oldest.total.bytes;
            }
            Some(_) | None => {
                self.arrived.remove(&oldest.group);
            }
        }
    }
}
