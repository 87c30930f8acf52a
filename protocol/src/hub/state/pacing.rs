//! Pauses the sessions of a principal that would otherwise crowd out the hub's other clients. Unlike the rate
//! limits, this is always on, and never refuses a request or ends a session.
//!
//! * Changes of membership are cheap to send, and costly to pass on to watchers and event handlers. So those
//!   that are passed on, or that rewind, have a rate for each principal. That includes the groups that a session
//!   starts and ends in.
//! * The batches in flight are a pool, because a request waits behind all of them, in the store and in the fold.
//!   A rewind takes time already when it is checked, even if it is then refused. So it stays charged for a while.
//!   So does a batch while its hub exceeds the memory budget, or a flood would outrun eviction.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::session::Session;
use super::table::Group;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::{Timer, Timers};
use crate::hub::features::HubRules;
use crate::log::{Audience, Body, MessageRecord, SessionIdentity, Time};
use crate::session::{Account, BATCH_WEIGHT_MAX, Charge, Holdings, Pool, Principal, Request};
use crate::wire::{GroupName, Upstream};

/// The number of changes that a principal may make at once. That is twice a session's default limit on groups,
/// and two thirds of a watcher's default outbox.
pub const MEMBERSHIP_BURST: u64 = 20_000;
/// The rate after a burst. The burst and a minute at this rate still fit into a watcher's default outbox.
pub const MEMBERSHIPS_PER_SECOND: u64 = 150;
/// A change counts once more for every this many bytes of its user's id and its request, or else its group's name.
const MEMBERSHIP_BYTES: usize = 256;
const MEMBERSHIP_US: u64 = 1_000_000 / MEMBERSHIPS_PER_SECOND;
/// The most leaves that a session's end is charged for, so that a client with very many groups can replace its
/// session without a long wait. Their joins have been charged in full.
pub const LEAVES_PER_END_MAX: usize = 1_000;

/// The weight of a hub's batches in flight at which their largest holder waits: some tens of milliseconds of work.
pub const BATCHES_WEIGHT_MAX: usize = 4 * BATCH_WEIGHT_MAX;
/// Lighter batches are not charged, which keeps the usual request cheap.
const BATCH_WEIGHT_MIN: usize = 4 << 10;
/// The weight of a message, or of a record without messages, apart from its bytes.
pub const MESSAGE_WEIGHT: usize = 1 << 10;
/// The weight of delivering a message to one member.
pub const DELIVERY_WEIGHT: usize = 16;
/// The weight of a kept message or part that a rewind looks at, when it is checked and again in the fold.
pub const VISIT_WEIGHT: usize = 64;
/// While a hub exceeds the memory budget, each batch also gets a lasting charge of this many times its weight.
pub const SHORTAGE_FACTOR: usize = 4;
/// The duration of a lasting charge, in milliseconds. One principal's rewinds can fill the pool only once in this
/// time, so they leave most of it to others.
pub const LASTING_CHARGE_MS: u64 = 100;

/// A hub's state for pausing sessions. It is local to this gateway.
#[derive(Debug)]
pub struct Pacing {
    /// For each principal, the time at which it may make a whole burst again, in microseconds.
    refilled_at: BTreeMap<Principal, u64>,
    /// The length of `refilled_at` at which its past times are removed.
    sweep_len: usize,
    batches: Arc<Pool>,
    /// The lasting charges, oldest first, each with the time at which it ends.
    lasting: VecDeque<(Time, Charge)>,
    /// The sessions that wait for room in `batches`, oldest first.
    waiting: VecDeque<(SessionKey, Principal)>,
    /// The number of each principal's sessions in `waiting`.
    waiting_counts: Holdings,
    /// The session that `pop_waiting` has just returned. `admit_batch` must not queue it again.
    next: Option<SessionKey>,
}

impl Default for Pacing {
    fn default() -> Self {
        Self {
            refilled_at: BTreeMap::new(),
            sweep_len: 0,
            batches: Pool::new(BATCHES_WEIGHT_MAX),
            lasting: VecDeque::new(),
            waiting: VecDeque::new(),
            waiting_counts: Holdings::default(),
            next: None,
        }
    }
}

impl Pacing {
    /// Charges `cost` changes of membership. If that exceeds the principal's allowance, returns the time until
    /// which the session must pause before it makes them. A session waits for one request at a time, so the
    /// sessions of a principal take turns.
    pub fn charge_changes(&mut self, now: Time, principal: Principal, cost: u64) -> Option<Time> {
        let now_us = now.0.saturating_mul(1_000);
        if self.refilled_at.len() >= self.sweep_len {
            self.refilled_at.retain(|_, time| *time > now_us);
            self.sweep_len = 2 * self.refilled_at.len() + 1;
        }
        let refilled_at = self.refilled_at.entry(principal).or_default();
        *refilled_at = now_us
            .max(*refilled_at)
            .saturating_add(cost * MEMBERSHIP_US);
        let delay_ms = self.delay_ms(now, principal)?;
        Some(now.plus_ms(delay_ms))
    }

    /// Returns the time until the changes charged so far are within the principal's allowance, if they exceed it.
    fn delay_ms(&self, now: Time, principal: Principal) -> Option<u64> {
        let now_us = now.0.saturating_mul(1_000);
        let burst_end = now_us.saturating_add(MEMBERSHIP_BURST * MEMBERSHIP_US);
        let delay_us = self.refilled_at.get(&principal)?.saturating_sub(burst_end);
        (delay_us > 0).then(|| delay_us.div_ceil(1_000))
    }

    /// Returns true if the session may start a batch. Otherwise it must pause until `pop_waiting` returns it.
    #[inline]
    pub fn admit_batch(&mut self, key: SessionKey, account: Account) -> bool {
        if self.next.take() == Some(key) {
            return true;
        }
        let Account { principal, .. } = account;
        let would_overtake = !self.waiting.is_empty() && self.waiting_counts.get(principal) > 0;
        if !would_overtake && self.batches.admits(account, 1) {
            return true;
        }
        self.waiting.push_back((key, principal));
        self.waiting_counts.add(principal, 1);
        false
    }

    /// Returns the charge to keep while a batch of this weight is in flight.
    #[inline]
    pub fn charge_batch(&self, account: Account, weight: usize) -> Option<Charge> {
        (weight >= BATCH_WEIGHT_MIN).then(|| self.batches.charge(account, weight))
    }

    /// Charges `weight` until `LASTING_CHARGE_MS` after `now`.
    #[inline]
    pub fn charge_lasting(
        &mut self,
        now: Time,
        timers: &mut Timers,
        account: Account,
        weight: usize,
    ) {
        if let Some(charge) = self.charge_batch(account, weight) {
            let end = now.plus_ms(LASTING_CHARGE_MS);
            self.lasting.push_back((end, charge));
            timers.set(end, Timer::LastingCharges);
        }
    }

    /// Ends the lasting charges that are due at `now`.
    pub fn release_lasting(&mut self, now: Time) {
        while self.lasting.front().is_some_and(|(end, _)| *end <= now) {
            self.lasting.pop_front();
        }
    }

    /// Returns the time for which a new session must wait, if its groups have a rate, in milliseconds.
    pub fn opening_delay_ms(&self, now: Time, account: Account) -> Option<u64> {
        let pool_delay_ms = (!self.batches.admits(account, 1)).then_some(LASTING_CHARGE_MS);
        self.delay_ms(now, account.principal).max(pool_delay_ms)
    }

    /// Returns the session that has waited longest, if there is room for its batch now.
    #[inline]
    pub fn pop_waiting(&mut self) -> Option<SessionKey> {
        if self.waiting.is_empty() || self.batches.used() >= BATCHES_WEIGHT_MAX {
            return None;
        }
        let (key, principal) = self.waiting.pop_front()?;
        self.waiting_counts.remove(principal, 1);
        self.next = Some(key);
        Some(key)
    }
}

/// Returns the weight of a client's record, without its bytes. `groups` are the groups that have members.
pub fn record_weight(groups: &BTreeMap<GroupName, Group>, body: &Body) -> usize {
    let message_weight = |group: &GroupName| {
        let members = groups.get(group).map_or(0, |members| members.len());
        MESSAGE_WEIGHT + members * DELIVERY_WEIGHT
    };
    let Body::Message(record) = body else {
        return MESSAGE_WEIGHT;
    };
    match record {
        MessageRecord::Published(published) => published.groups.iter().map(message_weight).sum(),
        MessageRecord::Streamed(streamed) => {
            streamed.message_count().max(1) * message_weight(&streamed.stream.options.group)
        }
        MessageRecord::Transaction(transaction) => {
            let mut weight = MESSAGE_WEIGHT;
            for item in &transaction.items {
                if let Audience::Group(group) = &item.message.selection.audience {
                    weight += message_weight(group);
                }
            }
            weight
        }
        // Only the application sends these, and its commands form no batches.
        MessageRecord::Sent(_) => MESSAGE_WEIGHT,
    }
}

/// Returns the number of changes that a request counts as, or `None` unless it is a join or leave that is passed
/// on or rewinds. `identity` is that of its session.
#[inline]
pub fn membership_cost(
    rules: &HubRules,
    identity: &SessionIdentity,
    request: &Request,
) -> Option<u64> {
    let has_rate = if let Upstream::JoinGroup { group, rewind, .. } = &request.message {
        is_costly_join(rules, group, rewind.is_some())
    } else if let Upstream::LeaveGroup { group, .. } = &request.message {
        is_passed_on(rules, group, false)
    } else {
        false
    };
    has_rate.then(|| cost_of(request.bytes + user_bytes(identity)))
}

/// Returns the number of changes that joining a new session's groups counts as, or `None` if neither joining nor
/// leaving them has a rate.
pub fn opening_cost(
    rules: &HubRules,
    identity: &SessionIdentity,
    groups: &[GroupName],
    asks_for_rewind: bool,
) -> Option<u64> {
    let cost = groups
        .iter()
        .filter(|group| is_costly_join(rules, group, asks_for_rewind))
        .map(|group| cost_without_request(identity, group))
        .sum();
    let has_rate = cost > 0 || groups.iter().any(|group| is_passed_on(rules, group, false));
    has_rate.then_some(cost)
}

/// Returns the number of changes that the end of a session counts as.
pub fn ending_cost(rules: &HubRules, session: &Session) -> u64 {
    if !rules.has_presence() {
        return 0;
    }
    session
        .groups
        .iter()
        .filter(|group| is_passed_on(rules, group, false))
        .take(LEAVES_PER_END_MAX)
        .map(|group| cost_without_request(&session.identity, group))
        .sum()
}

fn is_costly_join(rules: &HubRules, group: &GroupName, asks_for_rewind: bool) -> bool {
    let rewinds = rules
        .history_rule(group.as_str())
        .is_some_and(|rule| asks_for_rewind || !rule.rewind_on_join.is_empty());
    rewinds || is_passed_on(rules, group, true)
}

fn is_passed_on(rules: &HubRules, group: &GroupName, is_join: bool) -> bool {
    let group = group.as_str();
    rules.presence_rule(group).is_some()
        || rules.watched_by(group).is_some()
        || rules.has_presence_event(group, is_join)
}

fn cost_without_request(identity: &SessionIdentity, group: &GroupName) -> u64 {
    cost_of(group.as_str().len() + user_bytes(identity))
}

fn user_bytes(identity: &SessionIdentity) -> usize {
    let user_id = identity.user_id.as_ref();
    user_id.map_or(0, |user_id| user_id.as_str().len())
}

fn cost_of(bytes: usize) -> u64 {
    1 + (bytes / MEMBERSHIP_BYTES) as u64
}
