//! All subscriptions of a hub, and the validation of their records. This is hub-wide state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::index::PrefixIndex;
use super::queue::{Lessee, Patterns, Subscription, reserved_bytes};
use crate::hub::apply::messages::MessageSource;
use crate::hub::features::retention::retained_log::{RetainedLog, SKIPPED_RANGES_MAX};
use crate::hub::features::rules::HubRules;
use crate::hub::features::state::{Entry, State, StoredState, require_memory};
use crate::hub::{HubState, IgnoreReason};
use crate::log::{
    Body, BootId, ClusterRecord, HubCheckpoint, MessageRecord, MessageRef, Offset, Settlement,
    SubscriptionChange, SubscriptionError, SubscriptionRecord, SubscriptionSettings,
    SubscriptionStart, Time, Transaction, Worker, WorkerChange,
};
use crate::session::{MemoryBudget, Rejection};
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
    /// The steps spent on matching group names against patterns since the last call of `take_steps`.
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

impl RecordEffects {
    fn clear(&mut self) {
        self.changed.clear();
        self.received.clear();
        self.lessees.clear();
    }
}

impl From<SubscriptionError> for IgnoreReason {
    fn from(error: SubscriptionError) -> Self {
        Self::Rejected(Rejection::Subscription(error))
    }
}

impl State for Subscriptions {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.subscriptions = self.iter().map(Subscription::to_checkpoint).collect();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let mut subscriptions = Self::default();
        for checkpoint in &stored.hub.subscriptions {
            subscriptions.insert(Subscription::restore(checkpoint.clone()));
        }
        Some(subscriptions)
    }

    /// Creating or enlarging a subscription takes memory.
    #[inline]
    fn admit(
        state: &HubState,
        body: &Body,
        _: Time,
        budget: &MemoryBudget,
    ) -> Result<(), Rejection> {
        let Body::Subscription(SubscriptionRecord::Changed(change)) = body else {
            return Ok(());
        };
        let old = state.subscriptions.get(&change.name);
        let old_bytes = old.map(|old| reserved_bytes(old.settings()));
        let new_bytes = change.settings.as_ref().map(reserved_bytes);
        // `None`, for a subscription that does not exist, is less than any size.
        if new_bytes > old_bytes {
            return require_memory(budget);
        }
        Ok(())
    }

    #[inline]
    fn check(state: &HubState, entry: &Entry) -> Result<(), IgnoreReason> {
        let all = &state.subscriptions;
        if let Body::Message(MessageRecord::Transaction(transaction)) = &entry.record.body {
            return all.check_transaction(transaction);
        }
        let Body::Subscription(record) = &entry.record.body else {
            return Ok(());
        };
        match record {
            SubscriptionRecord::Changed(change) => {
                Ok(all.check_change(entry.offset, change, log_start(state, entry), &state.rules)?)
            }
            SubscriptionRecord::Worker(change) => Ok(all.check_worker(change)?),
            SubscriptionRecord::Assigned(assigned) => {
                all.check_previous(&assigned.subscription, assigned.previous)
            }
            SubscriptionRecord::Advanced(advanced) => {
                all.check_previous(&advanced.subscription, advanced.previous)
            }
        }
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &Entry) {
        if state.subscriptions().is_some() || matches!(entry.record.body, Body::Subscription(_)) {
            let log_start = log_start(state, entry);
            state
                .subscriptions
                .apply_record(entry, log_start, state.time());
        }
    }

    fn on_ignored(state: &mut HubState, _: &Entry, _: IgnoreReason) {
        state.subscriptions.last_record.clear();
    }

    fn share_bytes(&self) -> usize {
        self.reserved_bytes + self.worker_count * WORKER_BYTES
    }

    fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.steps)
    }
}

/// Returns the first offset that can be read, which is the earliest at which a new subscription may start.
fn log_start(state: &HubState, entry: &Entry) -> Offset {
    state
        .readable_log()
        .map_or(entry.offset, RetainedLog::start)
}

/// Returns the first offset of the subscription that the record at `offset` creates.
fn first_offset(start: SubscriptionStart, offset: Offset, log_start: Offset) -> Offset {
    match start {
        SubscriptionStart::New => offset,
        SubscriptionStart::First => log_start,
        SubscriptionStart::After(after) => Offset(after.0.saturating_add(1)),
    }
}

impl HubState {
    /// Returns the subscriptions, or `None` if the hub has none.
    #[inline]
    pub fn subscriptions(&self) -> Option<&Subscriptions> {
        (self.subscriptions.len() > 0).then_some(&self.subscriptions)
    }

    /// Returns the size of a subscription's backlog, as counted against its `backlog_bytes_max`. This is the
    /// larger of two amounts, both for the part of the log that the subscription keeps from being trimmed:
    ///
    /// * The approximate size of that part, in bytes. If `is_log_in_memory`, each record has an overhead.
    /// * A charge for each range of ignored records in that part. The skip list keeps these ranges in memory,
    ///   and the charge makes the backlog limit bound their number too. `SKIPPED_RANGES_MAX` ranges are
    ///   charged half of `backlog_bytes_max`.
    pub fn backlog_bytes(&self, subscription: &Subscription, is_log_in_memory: bool) -> u64 {
        let Some((log, offset)) = self.readable_log().zip(subscription.first_needed()) else {
            return 0;
        };
        let range_bytes = subscription
            .settings()
            .backlog_bytes_max
            .div_ceil(2 * SKIPPED_RANGES_MAX as u64);
        let skip_list_bytes = range_bytes.saturating_mul(log.skipped_ranges_from(offset) as u64);
        log.bytes_from(offset, is_log_in_memory)
            .max(skip_list_bytes)
    }
}

impl Subscriptions {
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

    /// Returns the changes that the last validated record has made.
    pub fn last_record(&self) -> &RecordEffects {
        &self.last_record
    }

    /// Applies a record that takes effect. `time` is the fold's time.
    fn apply_record(&mut self, entry: &Entry, log_start: Offset, time: Time) {
        self.last_record.clear();
        let Entry { offset, record, .. } = *entry;
        let boot = record.key.append.boot;
        if let Body::Subscription(record) = &record.body {
            self.apply_own_record(offset, boot, record, log_start, time);
        }
        if let Body::Message(MessageRecord::Transaction(transaction)) = &record.body {
            self.apply_transaction(offset, transaction, time);
        }
        if let Some(source) = MessageSource::published_by(&record.body) {
            self.receive(offset, source);
        }
        if let Some(downtime_ms) = entry.downtime_ms() {
            for subscription in self.by_id.values_mut() {
                subscription.extend_leases(downtime_ms);
            }
        }
        if let Some(gone_boot) = entry.gone_boot {
            self.remove_workers(|other| other == gone_boot);
        }
        if let Body::Cluster(ClusterRecord::Booted { .. }) = record.body {
            self.remove_workers(|other| other != boot);
        }
    }

    /// Applies a record that concerns only subscriptions, and that `boot` has appended at `offset`.
    fn apply_own_record(
        &mut self,
        offset: Offset,
        boot: BootId,
        record: &SubscriptionRecord,
        log_start: Offset,
        time: Time,
    ) {
        match record {
            SubscriptionRecord::Changed(change) => self.change(offset, change, log_start),
            SubscriptionRecord::Worker(change) => self.change_worker(offset, boot, change),
            SubscriptionRecord::Assigned(assigned) => {
                let lessees = self.update(&assigned.subscription, |found| {
                    found.assign(offset, assigned, time)
                });
                self.last_record.lessees = lessees.unwrap_or_default();
            }
            SubscriptionRecord::Advanced(advanced) => {
                self.update(&advanced.subscription, |found| {
                    found.advance(offset, advanced, false, time)
                });
            }
        }
    }

    /// Checks the record at `offset`, which creates a subscription, replaces its settings or deletes it.
    fn check_change(
        &self,
        offset: Offset,
        change: &SubscriptionChange,
        log_start: Offset,
        rules: &HubRules,
    ) -> Result<(), SubscriptionError> {
        let Some(settings) = &change.settings else {
            return Ok(());
        };
        let existing = self.get(&change.name);
        if existing.is_some_and(|existing| !has_same_groups(existing.settings(), settings)) {
            return Err(SubscriptionError::GroupsChanged);
        }
        if let Some(group) = &settings.dead_letter_group
            && !self.is_stored(group, rules)
        {
            return Err(SubscriptionError::DeadLettersNotKept);
        }
        if self.has_dead_letter_cycle(settings) {
            return Err(SubscriptionError::DeadLetterCycle);
        }
        if existing.is_some() {
            return Ok(());
        }
        if self.len() >= SUBSCRIPTIONS_MAX {
            return Err(SubscriptionError::TooManySubscriptions);
        }
        let start = first_offset(change.start, offset, log_start);
        if !(log_start..=offset).contains(&start) {
            return Err(SubscriptionError::Compacted);
        }
        Ok(())
    }

    /// Applies a record that has passed `check_change`.
    fn change(&mut self, offset: Offset, change: &SubscriptionChange, log_start: Offset) {
        let existing = self.remove(&change.name);
        let Some(settings) = change.settings.clone() else {
            return;
        };
        if let Some(mut subscription) = existing {
            subscription.set_settings(settings);
            self.insert(subscription);
        } else {
            let start = first_offset(change.start, offset, log_start);
            self.insert(Subscription::new(
                change.name.clone(),
                settings,
                offset,
                start,
            ));
        }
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

    /// Checks that a worker can join. Leaving never fails.
    fn check_worker(&self, change: &WorkerChange) -> Result<(), SubscriptionError> {
        let WorkerChange::Join {
            subscription,
            connection_id,
            ..
        } = change
        else {
            return Ok(());
        };
        let subscription = self.get(subscription).ok_or(SubscriptionError::NotFound)?;
        if !subscription.workers.has_room_for(connection_id.as_ref()) {
            return Err(SubscriptionError::TooManyWorkers);
        }
        Ok(())
    }

    /// Applies the `Worker` record that `boot` has appended at `offset`, which adds or removes a worker.
    fn change_worker(&mut self, offset: Offset, boot: BootId, change: &WorkerChange) {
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
                self.update(subscription, |found| found.workers.add(worker));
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
    }

    /// Removes the workers that were added by boots which are gone. The workers' leases stay valid.
    fn remove_workers(&mut self, is_gone: impl Fn(BootId) -> bool) {
        for found in self.by_id.values_mut() {
            found.workers.remove_where(|worker| is_gone(worker.boot));
        }
        self.worker_count = self
            .iter()
            .map(|subscription| subscription.workers.len())
            .sum();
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
        match self.get(name) {
            Some(subscription) if subscription.previous() == previous => Ok(()),
            Some(_) | None => Err(IgnoreReason::ConditionFailed),
        }
    }

    /// Checks a transaction's conditions on subscriptions:
    ///
    /// * Its settlements must be well-formed, and each must name a lease that is still current.
    /// * If it has `advanced`, it is the leader's transaction for publishing dead letters, and must pass
    ///   `check_previous`.
    fn check_transaction(&self, transaction: &Transaction) -> Result<(), IgnoreReason> {
        let settlements = &transaction.settlements;
        let is_current = |settlement: &Settlement| {
            self.get(&settlement.subscription)
                .is_some_and(|subscription| subscription.leased(settlement.delivery).is_some())
        };
        if !settlements.iter().all(is_current) || Settlement::validate_all(settlements).is_err() {
            return Err(SubscriptionError::Stale.into());
        }
        match &transaction.advanced {
            Some(advanced) => self.check_previous(&advanced.subscription, advanced.previous),
            None => Ok(()),
        }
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
