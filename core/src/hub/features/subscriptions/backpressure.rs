//! Refuses publishes to a subscription's groups while its backlog is at a limit:
//!
//! | Limit | Counts | Applies to |
//! |---|---|---|
//! | `backlog_max` | waiting, leased and delayed messages | publishes whose sender can be told |
//! | `backlog_bytes_max` | the size of all messages, dead letters included | all publishes |
//! | `HubConfig::backlogs_bytes_max` | the same, for all hubs together | those to the larger backlogs of the largest hubs |
//! | a group's share | see [`crowding`](super::crowding) | publishes to that group of an `ordered` subscription |
//! | `HubConfig::space` | the pages that the messages in the logs will need | all publishes |
//!
//! A subscription that starts in the past is refused unless the pages of its import fit.
//!
//! The limits are checked only before the append (R4). A gateway counts its own appends in flight, but can't
//! see those of other gateways, so a backlog may exceed its limits.
//!
//! A publish is refused rather than delayed, because a delayed publish would block the settlements that its
//! session sends after it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::crowding::{Addition, Crowding};
use super::order::Total;
use super::queue::Subscription;
use super::read::queued_bytes;
use super::state::{Subscriptions, first_offset};
use crate::hub::base::config::HubConfig;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::space::{OwedPages, SpaceUse, page_bytes};
use crate::hub::features::HubState;
use crate::log::{
    Body, MessageRecord, Offset, PartSet, Proposer, ReserveClass, SubscriptionRecord, Time,
};
use crate::session::{Charge, MemoryBudget};
use crate::wire::{AckError, ConnectionId, ErrorName, GroupName, Outcome, SubscriptionName};

/// Stands for the subscriptions whose creation is in flight, which have no id yet.
const NEW_SUBSCRIPTIONS: Offset = Offset(u64::MAX);

/// The refusal of a publish because of a subscription's backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogFull {
    /// Identifies the subscription, by the offset of the record that created it.
    pub created: Offset,
    /// The limit that is reached.
    pub limit: BacklogLimit,
    /// True if the publish has several separate messages, of which the first few may fit.
    pub is_separable: bool,
}

/// One of the limits on a subscription's backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BacklogLimit {
    /// The number of messages, `backlog_max`.
    Messages,
    /// The size of the messages, `backlog_bytes_max`.
    Bytes,
    /// The size of all backlogs in the store, `HubConfig::backlogs_bytes_max`, or the store's room for pages.
    Store,
    /// The share of the remaining room that the message's group gets in an `ordered` subscription.
    Group,
}

impl BacklogLimit {
    /// Returns the text of the refusal, for the publisher.
    pub fn explain(self, subscription: &SubscriptionName) -> String {
        let limit = match self {
            Self::Messages => "its backlogMax",
            Self::Bytes => "its backlogBytesMax",
            Self::Store => "its share of the store",
            Self::Group => "the share of its backlog that this group may take",
        };
        format!(
            "The subscription '{subscription}' has reached {limit}. Send the message again later."
        )
    }

    /// Returns the error for a client's ack.
    pub(in crate::hub) fn to_ack_error(self, subscription: &SubscriptionName) -> AckError {
        AckError::new(ErrorName::TooManyRequests, self.explain(subscription))
    }
}

/// Returns the error for a publish that must not be retried: see [`Admission::may_be_deadlock`].
pub(in crate::hub) fn deadlock_error(subscription: &SubscriptionName) -> AckError {
    let message = format!(
        "The subscription '{subscription}' has reached the share of its backlog that this group may take, and waits for \
         the group's running job. A handler can publish to its own group in the transaction that completes its job."
    );
    AckError::new(ErrorName::BadRequest, message)
}

/// A hub's state for checking the limits.
#[derive(Debug)]
pub struct Backpressure {
    /// The hub's part of `HubConfig::backlogs`.
    charge: Charge,
    /// The pages that the hub's messages will need, including those in flight.
    owed: OwedPages,
    /// The messages that have passed `Admission::admit` and are being appended, oldest first. The fold may
    /// not count them yet. Each comes with the number of the last record in its append (`AppendKey::counter`).
    in_flight: VecDeque<(u64, Admitted)>,
    /// The admitted messages whose append has not begun.
    admitted: Vec<Admitted>,
    /// The sum of `in_flight` and `admitted` for each subscription.
    totals: BTreeMap<Offset, Total>,
    crowding: Crowding,
}

/// A message for one subscription.
#[derive(Debug, Clone, Copy)]
struct Admitted {
    /// The offset of the record that created the subscription.
    subscription: Offset,
    bytes: u64,
}

/// Checks the records of one append against the subscriptions' backlog limits.
pub struct Admission<'a, 'b> {
    backpressure: &'b mut Backpressure,
    subscriptions: &'a Subscriptions,
    /// The size from which a backlog refuses publishes, if the hub may take no more of the store.
    store_share_bytes: Option<u64>,
    /// The number of gateways that may append to the hub's log.
    gateway_count: u64,
}

/// The error of [`Admission::admit`].
pub struct LimitReached<'a> {
    pub subscription: &'a Subscription,
    pub limit: BacklogLimit,
    /// The group of the message that does not fit.
    pub group: GroupName,
}

impl<'a> LimitReached<'a> {
    fn new(subscription: &'a Subscription, limit: BacklogLimit, group: &GroupName) -> Self {
        Self {
            subscription,
            limit,
            group: group.clone(),
        }
    }
}

impl Backpressure {
    /// Creates the state of a hub whose backlogs are charged to the application.
    pub fn new(config: &HubConfig, budget: &MemoryBudget) -> Self {
        Self {
            charge: config.backlogs.charge(budget.application(), 0),
            owed: OwedPages::new(&config.space),
            in_flight: VecDeque::new(),
            admitted: Vec::new(),
            totals: BTreeMap::new(),
            crowding: Crowding::new(config.held_messages_max, budget),
        }
    }

    /// Charges the present size of the hub's backlogs. Call it after records have been applied, and after an
    /// append has failed.
    #[inline]
    pub fn update_charge(&mut self, state: &HubState, proposer: &Proposer) {
        if !state.subscriptions.is_used() && self.totals.is_empty() {
            return;
        }
        let bytes = state
            .subscriptions()
            .map_or(0, Subscriptions::backlog_bytes);
        self.charge.set(bytes as usize);
        self.crowding.remove_deleted(&state.subscriptions);
        self.forget_resolved(proposer);
        let in_flight_bytes = self.totals.values().map(|total| total.bytes).sum();
        let in_flight = page_bytes(in_flight_bytes, self.totals.len());
        self.owed.set(state.subscriptions.owed_bytes() + in_flight);
    }

    /// Starts checking the records of an append. Returns `None` if the hub has no subscriptions. Call
    /// [`Backpressure::on_append`] afterwards.
    #[inline]
    pub fn admission<'a>(
        &mut self,
        state: &'a HubState,
        proposer: &Proposer,
        config: &HubConfig,
    ) -> Option<Admission<'a, '_>> {
        let subscriptions = state.subscriptions()?;
        self.forget_resolved(proposer);
        Some(Admission {
            store_share_bytes: self.store_share_bytes(subscriptions, config),
            gateway_count: state.nodes().live_count().max(1) as u64,
            backpressure: self,
            subscriptions,
        })
    }

    /// Returns false if `body` creates a subscription whose import may not fit into the store. Otherwise sets that
    /// space aside. Call [`Backpressure::on_append`] afterwards.
    pub fn admit_import(&mut self, state: &HubState, config: &HubConfig, body: &Body) -> bool {
        let Body::Subscription(SubscriptionRecord::Changed(change)) = body else {
            return true;
        };
        let is_new = change.settings.is_some() && state.subscriptions.get(&change.name).is_none();
        if !is_new {
            return true;
        }
        let Some(log) = state.readable_log() else {
            return true;
        };
        let start = first_offset(change.start, log.end(), log.start());
        let bytes = log.bytes_between(start, log.end());
        if start < log.start() || bytes == 0 {
            return true;
        }
        let needed_bytes = page_bytes(bytes, 1);
        if needed_bytes > config.space.page_room(SpaceUse::Publish) {
            return false;
        }
        self.owed.add(needed_bytes);
        self.admitted.push(Admitted {
            subscription: NEW_SUBSCRIPTIONS,
            bytes,
        });
        self.add_to_totals(self.admitted.len() - 1);
        true
    }

    /// Counts the messages of `admitted` from the index `first` on.
    fn add_to_totals(&mut self, first: usize) {
        for admitted in &self.admitted[first..] {
            let total = self.totals.entry(admitted.subscription).or_default();
            total.count += 1;
            total.bytes += admitted.bytes;
        }
    }

    /// Counts the admitted messages as in flight until the last record of their append is resolved.
    /// `last_counter` is that record's `AppendKey::counter`.
    #[inline]
    pub fn on_append(&mut self, last_counter: u64) {
        if self.admitted.is_empty() {
            return;
        }
        for admitted in self.admitted.drain(..) {
            self.in_flight.push_back((last_counter, admitted));
        }
    }

    /// If the pool refuses the hub, returns an equal share of what the hub holds, for each subscription.
    fn store_share_bytes(&self, subscriptions: &Subscriptions, config: &HubConfig) -> Option<u64> {
        let usable_bytes = config.space.usable_bytes(config.backlogs.used() as u64);
        let bytes_max = config.backlogs_bytes_max.min(usable_bytes / 2);
        let capacity = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let account = self.charge.account();
        if config.backlogs.admits_within(capacity, account, 1) {
            return None;
        }
        let hub_bytes = subscriptions.backlog_bytes().min(bytes_max);
        hub_bytes.checked_div(subscriptions.len() as u64)
    }

    /// Sets aside the pages for the messages of `body`, which are those of `admitted` from the index `first` on.
    /// Returns false if they don't fit.
    fn reserve_pages(&mut self, body: &Body, first: usize) -> bool {
        let purpose = match body.info().class {
            ReserveClass::Ordinary => SpaceUse::Publish,
            ReserveClass::Worker | ReserveClass::Essential | ReserveClass::Unconditional => {
                SpaceUse::Output
            }
        };
        let mut bytes = 0;
        let mut subscriptions = BTreeSet::new();
        for admitted in &self.admitted[first..] {
            bytes += admitted.bytes;
            if !self.totals.contains_key(&admitted.subscription) {
                subscriptions.insert(admitted.subscription);
            }
        }
        self.owed
            .try_add(purpose, page_bytes(bytes, subscriptions.len()))
    }

    fn in_flight_to(&self, subscription: &Subscription) -> Total {
        let total = self.totals.get(&subscription.created());
        total.copied().unwrap_or_default()
    }

    fn forget_resolved(&mut self, proposer: &Proposer) {
        while let Some((_, admitted)) = self
            .in_flight
            .pop_front_if(|(counter, _)| proposer.is_resolved(*counter))
        {
            match self.totals.get_mut(&admitted.subscription) {
                Some(total) if total.count > 1 => {
                    total.count -= 1;
                    total.bytes -= admitted.bytes;
                }
                Some(_) | None => {
                    self.totals.remove(&admitted.subscription);
                }
            }
        }
    }
}

impl<'a> Admission<'a, '_> {
    /// Checks a record that is otherwise ready to be appended, and counts its messages if it is admitted. There
    /// are three exemptions:
    ///
    /// * The `known` messages of a transaction are not counted, because the fold leaves them out.
    /// * If `has_ack_id` is false, `backlog_max` does not apply, because the sender would not learn of the
    ///   refusal.
    /// * A transaction is exempt from the limits of each subscription in which it completes a delivery.
    ///   Otherwise a worker that queues follow-up work could never finish. Its pages must still fit, but
    ///   may use a part of the reserve.
    ///
    /// A record's messages all pass if the first does, unless they are separate. Then each counts for the next.
    pub fn admit(
        &mut self,
        body: &Body,
        known: PartSet,
        has_ack_id: bool,
    ) -> Result<(), LimitReached<'a>> {
        let earlier_count = self.backpressure.admitted.len();
        let result = self.add_messages(body, known, has_ack_id);
        match result {
            Ok(()) => self.backpressure.add_to_totals(earlier_count),
            Err(_) => self.backpressure.admitted.truncate(earlier_count),
        }
        result
    }

    /// Adds the messages of a record to `admitted`, up to the first limit that is reached.
    fn add_messages(
        &mut self,
        body: &Body,
        known: PartSet,
        has_ack_id: bool,
    ) -> Result<(), LimitReached<'a>> {
        let Some(source) = MessageSource::published_by(body) else {
            return Ok(());
        };
        let earlier_count = self.backpressure.admitted.len();
        let mut last_admitted = None;
        let mut additions = BTreeMap::new();
        let mut separate_totals: BTreeMap<Offset, Total> = BTreeMap::new();
        for (part, group) in source.queued_parts() {
            if known.contains(part) {
                continue;
            }
            for subscription in self.subscriptions.matching(group) {
                let in_flight = self.backpressure.in_flight_to(subscription);
                let bytes = queued_bytes(source, part).into();
                let mut ahead = in_flight;
                if source.is_separable() {
                    let total = separate_totals.entry(subscription.created()).or_default();
                    ahead += *total;
                    *total += Total { count: 1, bytes };
                }
                if let Some(limit) = self.reached_limit(subscription, ahead, has_ack_id)
                    && !completes(body, subscription)
                {
                    return Err(LimitReached::new(subscription, limit, group));
                }
                if subscription.settings().ordered {
                    let addition = additions.entry(subscription.created()).or_insert_with(|| {
                        Addition::new(subscription, in_flight, self.gateway_count)
                    });
                    addition.push(group, bytes);
                }
                self.backpressure.admitted.push(Admitted {
                    subscription: subscription.created(),
                    bytes,
                });
                last_admitted = Some((subscription, group));
            }
        }
        for addition in additions.values() {
            let subscription = addition.subscription;
            let crowding = &mut self.backpressure.crowding;
            if let Some(group) = crowding.refused_group(addition, has_ack_id, source.is_separable())
                && !completes(body, subscription)
            {
                return Err(LimitReached::new(subscription, BacklogLimit::Group, group));
            }
        }
        if let Some((subscription, group)) = last_admitted
            && !self.backpressure.reserve_pages(body, earlier_count)
        {
            return Err(LimitReached::new(subscription, BacklogLimit::Store, group));
        }
        for addition in additions.values() {
            self.backpressure.crowding.add_arrivals(addition);
        }
        Ok(())
    }

    /// Returns true if the session `publisher` may wait for ever if it retries a record that has just been
    /// refused with [`BacklogLimit::Group`].
    pub fn may_be_deadlock(
        &mut self,
        reached: &LimitReached,
        publisher: &ConnectionId,
        now: Time,
    ) -> bool {
        let crowding = &mut self.backpressure.crowding;
        crowding.may_be_deadlock(reached.subscription, &reached.group, publisher, now)
    }

    fn reached_limit(
        &self,
        subscription: &Subscription,
        in_flight: Total,
        has_ack_id: bool,
    ) -> Option<BacklogLimit> {
        let settings = subscription.settings();
        let bytes = subscription.backlog.bytes() + in_flight.bytes;
        if bytes >= settings.backlog_bytes_max {
            return Some(BacklogLimit::Bytes);
        }
        if self.store_share_bytes.is_some_and(|share| bytes >= share) {
            return Some(BacklogLimit::Store);
        }
        let count = subscription.unfinished_count() + in_flight.count;
        if has_ack_id && settings.backlog_max.is_some_and(|max| count >= max) {
            return Some(BacklogLimit::Messages);
        }
        None
    }
}

/// Returns true if the record completes a delivery of `subscription`.
fn completes(body: &Body, subscription: &Subscription) -> bool {
    let Body::Message(MessageRecord::Transaction(transaction)) = body else {
        return false;
    };
    transaction.settlements.iter().any(|settlement| {
        settlement.outcome == Outcome::Complete && settlement.subscription == *subscription.name()
    })
}
