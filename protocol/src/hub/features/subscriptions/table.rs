//! All subscriptions of a hub, and the validation of their records. This is hub-wide state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::index::PrefixIndex;
use super::queue::{Lessee, Patterns, Subscription, reserved_bytes};
use crate::hub::IgnoreReason;
use crate::hub::apply::messages::MessageSource;
use crate::hub::features::rules::HubRules;
use crate::log::{
    Advanced, Assigned, Body, BootId, MessageRef, Offset, Record, Settlement, SubscriptionChange,
    SubscriptionCheckpoint, SubscriptionError, SubscriptionSettings, SubscriptionStart, Time,
    Transaction, Worker, WorkerChange,
};
use crate::session::Rejection;
use crate::wire::{ConnectionId, GroupName, SubscriptionName};

/// The maximum number of subscriptions in a hub. All gateways must ignore the same records, so changing this
/// number needs a new record version.
pub const SUBSCRIPTIONS_MAX: usize = 1_000;

/// The approximate memory of a worker, in bytes.
const WORKER_BYTES: usize = 160;

/// A hub's subscriptions. Each is identified by the offset of the record that created it.
#[derive(Debug, Default)]
pub struct Subscriptions {
    by_id: BTreeMap<Offset, Subscription>,
    ids: BTreeMap<SubscriptionName, Offset>,
    /// Finds the subscriptions whose patterns may match a group's name.
    index: PrefixIndex,
    reserved_bytes: usize,
    worker_count: usize,
    last_record: RecordEffects,
    /// The work of matching group names against patterns since the last call of `take_steps`, in *steps*, the
    /// unit in which a hub counts its work.
    steps: usize,
}

/// The changes that one record has made to the subscriptions.
#[derive(Debug, Default)]
pub struct RecordEffects {
    /// The ids of the subscriptions that the record has created, deleted or changed. An id may be listed
    /// repeatedly.
    pub changed: Vec<Offset>,
    /// The messages that the record has added to subscriptions. Each entry is a subscription's id and the
    /// message's index in the record.
    pub received: Vec<(Offset, u32)>,
    /// For an `Assigned` record, the worker that each message was leased to, in order. If the list is shorter
    /// than the record's messages, the remaining messages were not leased.
    pub lessees: Vec<Lessee>,
}

impl From<SubscriptionError> for IgnoreReason {
    fn from(error: SubscriptionError) -> Self {
        Self::Rejected(Rejection::Subscription(error))
    }
}

impl Subscriptions {
    /// Restores the state from a checkpoint. Returns `None` if there are no subscriptions.
    pub fn restore(stored: &[SubscriptionCheckpoint]) -> Option<Box<Self>> {
        let mut subscriptions = Box::<Self>::default();
        stored
            .iter()
            .for_each(|stored| subscriptions.insert(Subscription::restore(stored.clone())));
        (!stored.is_empty()).then_some(subscriptions)
    }

    pub fn to_checkpoint(&self) -> Vec<SubscriptionCheckpoint> {
        self.iter().map(Subscription::to_checkpoint).collect()
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the subscriptions in the order of their creation.
    pub fn iter(&self) -> impl Iterator<Item = &Subscription> {
        self.by_id.values()
    }

    /// Returns the subscriptions whose names follow `after`, in the order of their names. Returns all of them
    /// if `after` is `None`.
    pub fn named_after(
        &self,
        after: Option<&SubscriptionName>,
    ) -> impl Iterator<Item = &Subscription> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.ids
            .range::<SubscriptionName, _>((start, Bound::Unbounded))
            .filter_map(|(_, id)| self.by_id(*id))
    }

    pub fn get(&self, name: &SubscriptionName) -> Option<&Subscription> {
        self.by_id(*self.ids.get(name)?)
    }

    pub fn by_id(&self, id: Offset) -> Option<&Subscription> {
        self.by_id.get(&id)
    }

    /// Returns the subscriptions that take a group's messages.
    pub fn matching(&self, group: &GroupName) -> impl Iterator<Item = &Subscription> {
        let candidates = self
            .index
            .candidates(group.as_str())
            .into_iter()
            .filter_map(|id| self.by_id(id));
        candidates.filter(move |subscription| subscription.patterns().matches(group))
    }

    /// Returns a session's workers, each with its subscription.
    pub fn workers_of(
        &self,
        id: &ConnectionId,
    ) -> impl Iterator<Item = (&SubscriptionName, &Worker)> {
        self.iter().filter_map(move |subscription| {
            Some((subscription.name(), subscription.workers.of_session(id)?))
        })
    }

    /// Returns true if a group's messages are kept, because a subscription takes them or the group has a
    /// history rule.
    pub fn is_stored(&self, group: &GroupName, rules: &HubRules) -> bool {
        self.matching(group).next().is_some() || rules.history_rule(group.as_str()).is_some()
    }

    /// Returns the first offset that any subscription still needs. The log start never passes it (R13).
    pub fn first_needed(&self) -> Option<Offset> {
        self.iter().filter_map(Subscription::first_needed).min()
    }

    /// Returns the approximate memory of this state, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.reserved_bytes + self.worker_count * WORKER_BYTES
    }

    /// Returns the changes that the last validated record has made.
    pub fn last_record(&self) -> &RecordEffects {
        &self.last_record
    }

    /// Forgets the changes of the last record. Call it before each record.
    pub fn begin_record(&mut self) {
        let RecordEffects {
            changed,
            received,
            lessees,
        } = &mut self.last_record;
        changed.clear();
        received.clear();
        lessees.clear();
    }

    /// Returns the steps spent on matching group names since the last call.
    pub fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.steps)
    }

    /// Applies a record that concerns only subscriptions. `log_start` is the first offset that can be read,
    /// and so the earliest at which a new subscription may start. `time` is the fold's time. Fails if the
    /// record must be ignored.
    pub fn apply(
        &mut self,
        offset: Offset,
        record: &Record,
        log_start: Offset,
        rules: &HubRules,
        time: Time,
    ) -> Result<(), IgnoreReason> {
        match &record.body {
            Body::Subscription(change) => Ok(self.change(offset, change, log_start, rules)?),
            Body::Worker(change) => {
                Ok(self.change_worker(offset, record.key.append.boot, change)?)
            }
            Body::Assigned(assigned) => self.assign(offset, assigned, time),
            Body::Advanced(advanced) => self.advance(offset, advanced, time),
            _ => Ok(()),
        }
    }

    /// Applies a record that publishes and takes effect: adds its messages to the subscriptions that take
    /// them. If it is a transaction, it must have passed `check_transaction`, and `apply_transaction` runs
    /// first.
    pub fn apply_publish(&mut self, offset: Offset, body: &Body, time: Time) {
        if let Body::Transaction(transaction) = body {
            self.apply_transaction(offset, transaction, time);
        }
        MessageSource::published_by(body)
            .into_iter()
            .for_each(|source| self.receive(offset, source));
    }

    /// Applies the `Subscription` record at `offset`, which creates a subscription, replaces its settings or
    /// deletes it.
    fn change(
        &mut self,
        offset: Offset,
        change: &SubscriptionChange,
        log_start: Offset,
        rules: &HubRules,
    ) -> Result<(), SubscriptionError> {
        let Some(settings) = &change.settings else {
            self.remove(&change.name);
            return Ok(());
        };
        let existing = self.get(&change.name);
        if existing.is_some_and(|existing| !has_same_groups(existing.settings(), settings)) {
            return Err(SubscriptionError::GroupsChanged);
        }
        if settings
            .dead_letter_group
            .as_ref()
            .is_some_and(|group| !self.is_stored(group, rules))
        {
            return Err(SubscriptionError::DeadLettersNotKept);
        }
        if self.has_dead_letter_cycle(settings) {
            return Err(SubscriptionError::DeadLetterCycle);
        }
        if let Some(mut subscription) = self.remove(&change.name) {
            subscription.set_settings(settings.clone());
            self.insert(subscription);
            return Ok(());
        }
        if self.len() >= SUBSCRIPTIONS_MAX {
            return Err(SubscriptionError::TooManySubscriptions);
        }
        let start = match change.start {
            SubscriptionStart::New => offset,
            SubscriptionStart::First => log_start,
            SubscriptionStart::After(after) => Offset(after.0.saturating_add(1)),
        };
        if !(log_start..=offset).contains(&start) {
            return Err(SubscriptionError::Compacted);
        }
        self.insert(Subscription::new(
            change.name.clone(),
            settings.clone(),
            offset,
            start,
        ));
        Ok(())
    }

    /// Returns true if a subscription with these settings could get its own dead letters back, directly or as
    /// the dead letters of other subscriptions. Such messages would circle for ever, and multiply wherever
    /// two subscriptions take them. The backlog limits would not stop that, because they don't apply to the
    /// publishing of dead letters.
    fn has_dead_letter_cycle(&self, settings: &SubscriptionSettings) -> bool {
        let patterns = Patterns::new(settings);
        let mut seen = BTreeSet::new();
        let mut groups: Vec<&GroupName> = settings.dead_letter_group.iter().collect();
        while let Some(group) = groups.pop() {
            if patterns.matches(group) {
                return true;
            }
            let next = self
                .matching(group)
                .filter_map(|other| other.settings().dead_letter_group.as_ref());
            groups.extend(next.filter(|group| seen.insert(*group)));
        }
        false
    }

    fn insert(&mut self, subscription: Subscription) {
        let id = subscription.created();
        self.index.insert(id, &subscription.settings().groups);
        self.reserved_bytes += reserved_bytes(subscription.settings());
        self.worker_count += subscription.workers.len();
        self.ids.insert(subscription.name().clone(), id);
        self.by_id.insert(id, subscription);
        self.last_record.changed.push(id);
    }

    fn remove(&mut self, name: &SubscriptionName) -> Option<Subscription> {
        let id = self.ids.remove(name)?;
        let subscription = self.by_id.remove(&id)?;
        self.index.remove(id, &subscription.settings().groups);
        self.reserved_bytes -= reserved_bytes(subscription.settings());
        self.worker_count -= subscription.workers.len();
        self.last_record.changed.push(id);
        Some(subscription)
    }

    /// Calls `update` on a subscription, and lists the subscription as changed in `last_record`. Returns
    /// `None` if it does not exist.
    fn update<T>(
        &mut self,
        name: &SubscriptionName,
        update: impl FnOnce(&mut Subscription) -> T,
    ) -> Option<T> {
        let subscription = self.by_id.get_mut(self.ids.get(name)?)?;
        self.worker_count -= subscription.workers.len();
        let result = update(subscription);
        self.worker_count += subscription.workers.len();
        self.last_record.changed.push(subscription.created());
        Some(result)
    }

    /// Applies the `Worker` record that `boot` has appended at `offset`, which adds or removes a worker. Only
    /// adding can fail.
    fn change_worker(
        &mut self,
        offset: Offset,
        boot: BootId,
        change: &WorkerChange,
    ) -> Result<(), SubscriptionError> {
        match change {
            &WorkerChange::Join {
                ref subscription,
                ref connection_id,
                credit,
                bytes_max,
            } => {
                let worker = Worker {
                    joined: offset,
                    boot,
                    connection_id: connection_id.clone(),
                    credit,
                    bytes_max,
                };
                self.update(subscription, |found| found.workers.add(worker))
                    .ok_or(SubscriptionError::NotFound)??;
            }
            WorkerChange::Unsubscribe {
                subscription,
                connection_id,
            } => {
                let is_removed =
                    |worker: &Worker| worker.connection_id.as_ref() == Some(connection_id);
                self.update(subscription, |found| found.workers.remove_where(is_removed));
            }
            WorkerChange::Leave {
                subscription,
                worker,
            } => {
                self.update(subscription, |found| {
                    found.workers.remove_where(|other| other.joined == *worker)
                });
            }
        }
        Ok(())
    }

    /// Removes the workers that were added by boots which are gone. The workers' leases stay valid.
    pub fn remove_workers(&mut self, is_gone: impl Fn(BootId) -> bool) {
        self.by_id
            .values_mut()
            .for_each(|found| found.workers.remove_where(|worker| is_gone(worker.boot)));
        self.worker_count = self
            .iter()
            .map(|subscription| subscription.workers.len())
            .sum();
    }

    /// Makes all current leases last longer.
    pub fn extend_leases(&mut self, extra_ms: u64) {
        self.by_id
            .values_mut()
            .for_each(|found| found.extend_leases(extra_ms));
    }

    /// Checks that a record of the leader is not outdated. Each such record names, as `previous`, the offset
    /// of the leader's last record for the subscription, or of the subscription's creation if there was none.
    /// Fails if the subscription does not exist, or if another record of the leader has taken effect for it
    /// since `previous`. The record was then planned from an old state, and must be ignored (R14).
    fn check_previous(
        &self,
        name: &SubscriptionName,
        previous: Offset,
    ) -> Result<(), IgnoreReason> {
        let is_current = self
            .get(name)
            .is_some_and(|subscription| subscription.previous() == previous);
        if is_current {
            Ok(())
        } else {
            Err(IgnoreReason::ConditionFailed)
        }
    }

    /// Applies the `Assigned` record at `offset`, with which the leader leases messages to workers.
    fn assign(
        &mut self,
        offset: Offset,
        assigned: &Assigned,
        time: Time,
    ) -> Result<(), IgnoreReason> {
        self.check_previous(&assigned.subscription, assigned.previous)?;
        let lessees = self.update(&assigned.subscription, |found| {
            found.assign(offset, assigned, time)
        });
        self.last_record.lessees = lessees.unwrap_or_default();
        Ok(())
    }

    /// Applies the `Advanced` record at `offset`, with which the leader ends leases that have run out, drops
    /// messages and moves the cursor.
    fn advance(
        &mut self,
        offset: Offset,
        advanced: &Advanced,
        time: Time,
    ) -> Result<(), IgnoreReason> {
        self.check_previous(&advanced.subscription, advanced.previous)?;
        self.update(&advanced.subscription, |found| {
            found.advance(offset, advanced, false, time)
        });
        Ok(())
    }

    /// Checks a transaction's conditions on subscriptions:
    ///
    /// * Its settlements must be well-formed, and each must name a lease that is still current.
    /// * If it has `advanced`, it is the leader's transaction for publishing dead letters, and must pass
    ///   `check_previous`.
    ///
    /// This changes nothing, because another of the transaction's conditions may still fail.
    pub fn check_transaction(&self, transaction: &Transaction) -> Result<(), IgnoreReason> {
        let Transaction {
            settlements,
            advanced,
            ..
        } = transaction;
        let is_current = |Settlement {
                              subscription,
                              delivery,
                              ..
                          }: &Settlement| {
            self.get(subscription)
                .is_some_and(|subscription| subscription.leased(*delivery).is_some())
        };
        if !settlements.iter().all(is_current) || Settlement::validate_all(settlements).is_err() {
            return Err(SubscriptionError::Stale.into());
        }
        advanced
            .iter()
            .try_for_each(|advanced| self.check_previous(&advanced.subscription, advanced.previous))
    }

    /// Applies the settlements of a transaction that takes effect. If the transaction publishes dead letters,
    /// also removes those messages from the subscription in which they died.
    fn apply_transaction(&mut self, offset: Offset, transaction: &Transaction, time: Time) {
        for settlement in &transaction.settlements {
            self.update(&settlement.subscription, |found| {
                found.settle(settlement, time)
            });
        }
        if let Some(advanced) = &transaction.advanced {
            self.update(&advanced.subscription, |found| {
                found.advance(offset, advanced, true, time)
            });
        }
    }

    /// Adds the messages of the record at `offset` to the subscriptions that take them.
    fn receive(&mut self, offset: Offset, source: MessageSource<'_>) {
        for (part, group) in source.queued_parts() {
            for id in self.index.candidates(group.as_str()) {
                let Some(subscription) = self.by_id.get_mut(&id) else {
                    continue;
                };
                self.steps += subscription.settings().groups.len() * group.as_str().len();
                if subscription.patterns().matches(group) {
                    subscription.receive(MessageRef { offset, part });
                    self.last_record.changed.push(id);
                    self.last_record.received.push((id, part));
                }
            }
        }
    }
}

/// Returns true if both settings have the same group patterns, in any order.
fn has_same_groups(old: &SubscriptionSettings, new: &SubscriptionSettings) -> bool {
    old.groups.iter().all(|text| new.groups.contains(text))
        && new.groups.iter().all(|text| old.groups.contains(text))
}
