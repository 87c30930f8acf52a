//! All subscriptions of a hub, and the validation of their records. This is hub-wide state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::held_pages;
use super::index::PrefixIndex;
use super::queue::{Lessee, Subscription, reserved_bytes};
use super::read::queued_bytes;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::retention::retained_log::RetainedLog;
use crate::hub::features::state::{LogEntry, NewRecord, State, StoredState};
use crate::log::{
    Body, BootId, ClusterRecord, CommandRecord, DeathCause, DeliveryId, Extent, HubCheckpoint,
    MessageKey, MessageRecord, MessageRef, NewPage, Offset, PageId, Paged, PurgeTarget, Purged,
    Replayed, Revocation, Settlement, SubscriptionChange, SubscriptionDefinition,
    SubscriptionError, SubscriptionRecord, SubscriptionStart, SubscriptionsCheckpoint, Time,
    Transaction, Worker, WorkerChange,
};
use crate::session::Rejection;
use crate::wire::{ConnectionId, GroupName, Outcome, SubscriptionName};

/// The maximum number of subscriptions in a hub. All gateways must ignore the same records, so changing this
/// number needs a new record version.
pub const SUBSCRIPTIONS_MAX: usize = 1_000;

/// A hub's subscriptions. Each is identified by the offset of the record that created it.
#[derive(Debug, Default)]
pub struct Subscriptions {
    by_id: BTreeMap<Offset, Subscription>,
    ids: BTreeMap<SubscriptionName, Offset>,
    /// Finds the subscriptions whose patterns may match a group's name.
    index: PrefixIndex,
    /// True once the hub has had a subscription. Until then, records cause no work here.
    is_used: bool,
    /// See [`SubscriptionsCheckpoint::sealed_at`].
    sealed_at: Offset,
    /// See [`SubscriptionsCheckpoint::page_barrier`].
    page_barrier: Offset,
    /// The offset of the last `Changed` or `Emptied` record since this state was created or restored.
    changed_at: Option<Offset>,
    /// The sum of the subscriptions' `memory_bytes`.
    memory_bytes: usize,
    /// The sum of the sizes of their backlogs.
    backlog_bytes: u64,
    /// The sum of their backlogs' `owed_bytes`.
    owed_bytes: u64,
    /// The number of pages that have gone out of use since this state was created or restored.
    freed_pages: u64,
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
    /// The workers that the record has removed for good, and that must be told.
    pub dismissed: Vec<Dismissal>,
    /// The messages whose leases the record has ended, in any way.
    pub ended_leases: Vec<(SubscriptionName, MessageKey)>,
    /// The subscriptions in which the record has made dead letters, each with the cause of one.
    pub deaths: Vec<(SubscriptionName, DeathCause)>,
    /// For each message that the record has released, the id of its subscription and its size in bytes.
    pub releases: Vec<(Offset, u32)>,
    /// For a purge or a replay, the number of its messages.
    pub message_count: Option<u64>,
}

/// A worker whose subscription has been deleted, or whose producer epoch has been fenced.
#[derive(Debug)]
pub struct Dismissal {
    pub subscription: SubscriptionName,
    pub worker: Worker,
    pub cause: Rejection,
}

impl RecordEffects {
    fn clear(&mut self) {
        self.changed.clear();
        self.received.clear();
        self.lessees.clear();
        self.dismissed.clear();
        self.ended_leases.clear();
        self.deaths.clear();
        self.releases.clear();
        self.message_count = None;
    }

    fn dismiss(&mut self, subscription: &SubscriptionName, workers: Vec<Worker>, cause: Rejection) {
        for worker in workers {
            self.dismissed.push(Dismissal {
                subscription: subscription.clone(),
                worker,
                cause,
            });
        }
    }
}

impl From<SubscriptionError> for IgnoreReason {
    fn from(error: SubscriptionError) -> Self {
        Self::Rejected(Rejection::Subscription(error))
    }
}

impl State for Subscriptions {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.subscriptions = self.is_used.then(|| SubscriptionsCheckpoint {
            all: self.iter().map(Subscription::to_checkpoint).collect(),
            sealed_at: self.sealed_at,
            page_barrier: self.page_barrier,
        });
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let mut subscriptions = Self::default();
        let pages = &stored.pages.held;
        let Some(stored) = &stored.hub.subscriptions else {
            return Some(subscriptions);
        };
        subscriptions.is_used = true;
        subscriptions.sealed_at = stored.sealed_at;
        subscriptions.page_barrier = stored.page_barrier;
        for checkpoint in &stored.all {
            let mut checkpoint = checkpoint.clone();
            held_pages::merge(&mut checkpoint.order, pages)?;
            subscriptions.insert(Subscription::restore(checkpoint));
        }
        Some(subscriptions)
    }

    /// Creating or enlarging a subscription takes memory.
    #[inline]
    fn admit(state: &HubState, request: &NewRecord) -> Result<(), Rejection> {
        let body = request.body;
        let Body::Subscription(SubscriptionRecord::Changed(change)) = body else {
            return Ok(());
        };
        let old = state.subscriptions.get(&change.name);
        let old_bytes = old.map(|old| reserved_bytes(old.settings()));
        let new_bytes = change.settings.as_ref().map(reserved_bytes);
        // `None`, for a subscription that does not exist, is less than any size.
        if new_bytes > old_bytes {
            return request.require_memory();
        }
        Ok(())
    }

    #[inline]
    fn check(state: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        let all = &state.subscriptions;
        if let Body::Message(MessageRecord::Transaction(transaction)) = &entry.record.body {
            return all.check_transaction(transaction);
        }
        let Body::Subscription(record) = &entry.record.body else {
            return Ok(());
        };
        match record {
            SubscriptionRecord::Changed(change) => {
                all.check_change(entry.offset, change, log_start(state, entry))
            }
            SubscriptionRecord::Worker(change) => Ok(all.check_worker(change)?),
            SubscriptionRecord::Assigned(assigned) => {
                all.check_previous(&assigned.subscription, assigned.previous)
            }
            SubscriptionRecord::Advanced(advanced) => {
                all.check_previous(&advanced.subscription, advanced.previous)
            }
            SubscriptionRecord::Paged(paged) => all.check_pages(paged),
            SubscriptionRecord::Replayed(replayed) => all.check_replay(replayed),
            SubscriptionRecord::Purged(purged) => Ok(all.check_purge(purged)?),
            SubscriptionRecord::Sealed | SubscriptionRecord::Checked(_) => Ok(()),
        }
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        if state.subscriptions.is_used || matches!(entry.record.body, Body::Subscription(_)) {
            let log_start = log_start(state, entry);
            state
                .subscriptions
                .apply_record(entry, log_start, state.time());
        }
        if let Body::Subscription(SubscriptionRecord::Changed(_) | SubscriptionRecord::Paged(_)) =
            entry.record.body
        {
            measure_imports(state);
        }
    }

    fn on_ignored(state: &mut HubState, _: &LogEntry, _: IgnoreReason) {
        state.subscriptions.last_record.clear();
    }

    fn application_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.steps)
    }
}

fn require(condition: bool) -> Result<(), IgnoreReason> {
    if condition {
        return Ok(());
    }
    Err(IgnoreReason::ConditionFailed)
}

/// Returns the first offset that can be read, which is the earliest at which a new subscription may start.
fn log_start(state: &HubState, entry: &LogEntry) -> Offset {
    state
        .readable_log()
        .map_or(entry.offset, RetainedLog::start)
}

/// Sets the size of the imports that the last record has begun or advanced.
fn measure_imports(state: &mut HubState) {
    for id in state.subscriptions.last_record.changed.clone() {
        let subscription = state.subscriptions.by_id(id);
        if let Some(import) = subscription.and_then(|found| found.backlog.import())
            && let Some(log) = state.readable_log()
        {
            let bytes = log.bytes_between(import.id.first.offset, id);
            let subscriptions = &mut state.subscriptions;
            subscriptions.update_by_id(id, |found| found.backlog.set_import_bytes(bytes));
        }
    }
}

/// Returns the first offset of the subscription that the record at `offset` creates.
pub(super) fn first_offset(start: SubscriptionStart, offset: Offset, log_start: Offset) -> Offset {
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

    /// Returns true if a lease is current.
    pub fn has_lease(&self, (name, delivery): &(SubscriptionName, DeliveryId)) -> bool {
        let subscription = self.subscriptions.get(name);
        subscription.is_some_and(|found| found.leases.contains_key(delivery))
    }

    /// Settles a lease, if it is current, for the record at `offset` that is being applied.
    pub(in crate::hub::features) fn settle_lease(
        &mut self,
        (subscription, delivery): (SubscriptionName, DeliveryId),
        outcome: Outcome,
        offset: Offset,
    ) {
        let settlement = Settlement {
            subscription,
            delivery,
            outcome,
            delay_seconds: None,
            reason: None,
        };
        let time = self.time();
        let sealed_at = self.subscriptions.sealed_at;
        self.subscriptions
            .update(&settlement.subscription, |found| {
                found.settle(&settlement, MessageRef::at(offset), time, sealed_at)
            });
    }
}

impl Subscriptions {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns true if the hub has, or once had, a subscription.
    #[inline]
    pub fn is_used(&self) -> bool {
        self.is_used
    }

    pub fn sealed_at(&self) -> Offset {
        self.sealed_at
    }

    pub fn page_barrier(&self) -> Offset {
        self.page_barrier
    }

    #[inline]
    pub fn changed_at(&self) -> Option<Offset> {
        self.changed_at
    }

    pub fn backlog_bytes(&self) -> u64 {
        self.backlog_bytes
    }

    pub fn owed_bytes(&self) -> u64 {
        self.owed_bytes
    }

    pub fn freed_pages(&self) -> u64 {
        self.freed_pages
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

    /// Returns the first offset of the log that any subscription still needs. The log start never passes it
    /// (R13).
    pub fn first_needed(&self) -> Option<Offset> {
        self.iter()
            .filter_map(|found| found.backlog.first_needed())
            .min()
    }

    /// Like `first_needed`, but lost extents count too.
    pub fn first_in_log(&self) -> Option<Offset> {
        let firsts = self
            .iter()
            .filter_map(|found| found.backlog.in_log().next());
        firsts.map(|extent| extent.id.first.offset).min()
    }

    /// Returns true if an extent that is not sealed begins before `offset`.
    pub fn has_unsealed_before(&self, offset: Offset) -> bool {
        let mut firsts = self
            .iter()
            .filter_map(|found| found.backlog.first_in_log_after(self.sealed_at));
        firsts.any(|first| first < offset)
    }

    /// Returns the pages that the backlogs refer to.
    pub fn pages(&self) -> BTreeSet<PageId> {
        let pages = self.iter().flat_map(|found| found.backlog.pages());
        pages.collect()
    }

    /// Returns the subscriptions without their messages.
    pub fn definitions(&self) -> Vec<SubscriptionDefinition> {
        let mut definitions = Vec::new();
        for subscription in self.iter() {
            let created = subscription.created();
            let import = subscription.backlog.import();
            definitions.push(SubscriptionDefinition {
                name: subscription.name().clone(),
                settings: subscription.settings().clone(),
                created,
                start: import.map_or(created, |extent| extent.id.first.offset),
            });
        }
        definitions
    }

    /// Creates, updates and deletes subscriptions to match `definitions`, because `Changed` records before the offset
    /// `end` may be lost. Leaves out those created from `end` on. One that it creates imports the log again, if that
    /// is known from `log_start` on. Returns the id of each that it creates, with the offset at which its import starts.
    pub fn redefine(
        &mut self,
        definitions: &[SubscriptionDefinition],
        log_start: Offset,
        end: Offset,
    ) -> BTreeMap<Offset, Offset> {
        for old in self.definitions() {
            if !definitions.iter().any(|new| new.created == old.created) {
                self.delete(&old.name);
            }
        }
        let mut added = BTreeMap::new();
        for definition in definitions.iter().filter(|found| found.created < end) {
            let SubscriptionDefinition {
                name,
                settings,
                created,
                start,
            } = definition.clone();
            if self.by_id.contains_key(&created) {
                self.update_by_id(created, |found| found.set_settings(settings, end));
            } else {
                let start = start.max(log_start).min(created);
                self.insert(Subscription::new(name, settings, created, start));
                self.is_used = true;
                self.sealed_at = self.sealed_at.max(created);
                added.insert(created, start);
            }
        }
        added
    }

    /// Ends all leases, and makes their messages due at `time`.
    pub fn revoke_leases(&mut self, time: Time) {
        let ids: Vec<Offset> = self.by_id.keys().copied().collect();
        for id in ids {
            self.update_by_id(id, |found| found.revoke_leases(time));
        }
    }

    /// Returns the changes that the last validated record has made.
    pub fn last_record(&self) -> &RecordEffects {
        &self.last_record
    }

    /// Applies a record that takes effect. `time` is the fold's time.
    fn apply_record(&mut self, entry: &LogEntry, log_start: Offset, time: Time) {
        self.last_record.clear();
        let LogEntry { offset, record, .. } = *entry;
        // Messages come before settlements, because they have the lower places.
        if let Some(source) = MessageSource::published_by(&record.body) {
            self.receive(offset, source, record.time);
        }
        if let Body::Message(MessageRecord::Transaction(transaction)) = &record.body {
            self.settle(offset, transaction, time);
        }
        if let Body::Subscription(own) = &record.body {
            self.apply_own_record(entry, own, log_start, time);
        }
        if let Body::Producer(producer) = &record.body {
            self.fence(producer.name_hash);
        }
        if let Body::Command(CommandRecord::TokensRevoked { revocation, .. }) = record.body {
            self.remove_revoked(revocation);
        }
        if record.body.empties_hub() {
            self.delete_all(offset);
        }
        if let Some(downtime_ms) = entry.downtime_ms() {
            for subscription in self.by_id.values_mut() {
                subscription.extend_leases(downtime_ms);
            }
        }
        // This lets the successor's first sweep delete the pages that the former leader has not committed.
        if let Body::Cluster(ClusterRecord::Resigned { .. }) = record.body {
            self.page_barrier = offset;
        }
        if let Some(gone_boot) = entry.gone_boot {
            self.end_boots(offset, |other| other == gone_boot);
        }
        if let Body::Cluster(ClusterRecord::Booted { .. }) = record.body {
            self.end_boots(offset, |other| other != record.key.append.boot);
        }
    }

    /// Applies a record that concerns only subscriptions.
    fn apply_own_record(
        &mut self,
        entry: &LogEntry,
        record: &SubscriptionRecord,
        log_start: Offset,
        time: Time,
    ) {
        let offset = entry.offset;
        match record {
            SubscriptionRecord::Changed(change) => self.change(offset, change, log_start),
            SubscriptionRecord::Worker(change) => self.change_worker(entry, change),
            SubscriptionRecord::Assigned(assigned) => {
                let lessees = self.update(&assigned.subscription, |found| {
                    found.assign(offset, assigned, time)
                });
                self.last_record.lessees = lessees.unwrap_or_default();
            }
            SubscriptionRecord::Advanced(advanced) => {
                self.update(&advanced.subscription, |found| {
                    found.advance(offset, advanced, time)
                });
            }
            SubscriptionRecord::Sealed => self.sealed_at = offset,
            SubscriptionRecord::Paged(paged) => self.commit_pages(offset, paged),
            SubscriptionRecord::Checked(checked) => {
                self.update(&checked.subscription, |found| {
                    for extent in &checked.extents {
                        found.backlog.set_lost(*extent, checked.is_lost);
                    }
                });
            }
            SubscriptionRecord::Replayed(replayed) => {
                self.replay(offset, replayed, entry.record.time)
            }
            SubscriptionRecord::Purged(purged) => {
                self.last_record.message_count = self.update(&purged.subscription, |found| {
                    found.purge(offset, &purged.target)
                });
                if let PurgeTarget::Lost(_) = purged.target {
                    // A page in flight may have messages that are given up here.
                    self.page_barrier = offset;
                    // Seal the extents that remain, or one could grow to cover the messages that are given up.
                    self.sealed_at = offset;
                }
            }
        }
    }

    /// Checks the record at `offset`, which creates a subscription, replaces its settings or deletes it.
    fn check_change(
        &self,
        offset: Offset,
        change: &SubscriptionChange,
        log_start: Offset,
    ) -> Result<(), IgnoreReason> {
        let Some(settings) = &change.settings else {
            return Ok(());
        };
        if let Some(existing) = self.get(&change.name) {
            existing.settings().check_change_to(settings)?;
            return require(
                change
                    .replaces
                    .as_ref()
                    .is_none_or(|old| old == existing.settings()),
            );
        }
        if change.replaces.is_some() {
            return Err(SubscriptionError::NotFound.into());
        }
        if self.len() >= SUBSCRIPTIONS_MAX {
            return Err(SubscriptionError::TooManySubscriptions.into());
        }
        let start = first_offset(change.start, offset, log_start);
        if !(log_start..=offset).contains(&start) {
            return Err(SubscriptionError::Compacted.into());
        }
        Ok(())
    }

    /// Applies a record that has passed `check_change`.
    fn change(&mut self, offset: Offset, change: &SubscriptionChange, log_start: Offset) {
        self.changed_at = Some(offset);
        let Some(mut settings) = change.settings.clone() else {
            return self.delete(&change.name);
        };
        if let Some(existing) = self.get(&change.name) {
            if change.keeps_paused {
                settings.paused = existing.settings().paused;
            }
            self.update(&change.name, |found| found.set_settings(settings, offset));
            return;
        }
        let start = first_offset(change.start, offset, log_start);
        self.insert(Subscription::new(
            change.name.clone(),
            settings,
            offset,
            start,
        ));
        self.is_used = true;
        // The new subscription's import must take no further items.
        self.sealed_at = offset;
    }

    fn insert(&mut self, subscription: Subscription) {
        let id = subscription.created();
        self.index.insert(id, &subscription.settings().groups);
        self.memory_bytes += subscription.memory_bytes();
        self.backlog_bytes += subscription.backlog.bytes();
        self.owed_bytes += subscription.backlog.owed_bytes();
        self.ids.insert(subscription.name().clone(), id);
        self.by_id.insert(id, subscription);
        self.last_record.changed.push(id);
    }

    fn delete_all(&mut self, offset: Offset) {
        self.changed_at = Some(offset);
        for name in Vec::from_iter(self.ids.keys().cloned()) {
            self.delete(&name);
        }
    }

    fn delete(&mut self, name: &SubscriptionName) {
        let Some(mut subscription) = self.ids.remove(name).and_then(|id| self.by_id.remove(&id))
        else {
            return;
        };
        let id = subscription.created();
        self.index.remove(id, &subscription.settings().groups);
        self.memory_bytes -= subscription.memory_bytes();
        self.backlog_bytes -= subscription.backlog.bytes();
        self.owed_bytes -= subscription.backlog.owed_bytes();
        self.freed_pages += subscription.backlog.page_count() as u64;
        self.last_record.changed.push(id);
        for delivery in subscription.leases.keys() {
            let ended = (name.clone(), delivery.key);
            self.last_record.ended_leases.push(ended);
        }
        let workers = subscription.workers.remove_where(|_| true);
        let cause = Rejection::Subscription(SubscriptionError::NotFound);
        self.last_record.dismiss(name, workers, cause);
    }

    /// Like `update_by_id`, for the subscription with this name.
    fn update<T>(
        &mut self,
        name: &SubscriptionName,
        update: impl FnOnce(&mut Subscription) -> T,
    ) -> Option<T> {
        self.update_by_id(*self.ids.get(name)?, update)
    }

    /// Calls `update` on a subscription, keeps the sums up to date, and lists the subscription as changed in
    /// `last_record`. Returns `None` if it does not exist.
    pub(super) fn update_by_id<T>(
        &mut self,
        id: Offset,
        update: impl FnOnce(&mut Subscription) -> T,
    ) -> Option<T> {
        let subscription = self.by_id.get_mut(&id)?;
        self.memory_bytes -= subscription.memory_bytes();
        self.backlog_bytes -= subscription.backlog.bytes();
        self.owed_bytes -= subscription.backlog.owed_bytes();
        let result = update(subscription);
        self.memory_bytes += subscription.memory_bytes();
        self.backlog_bytes += subscription.backlog.bytes();
        self.owed_bytes += subscription.backlog.owed_bytes();
        self.freed_pages += subscription.backlog.take_freed_pages();
        self.last_record.changed.push(id);
        let name = subscription.name().clone();
        for key in subscription.ended_leases.drain(..) {
            self.last_record.ended_leases.push((name.clone(), key));
        }
        if let Some(cause) = subscription.last_death.take() {
            self.last_record.deaths.push((name, cause));
        }
        for bytes in subscription.released_bytes.drain(..) {
            self.last_record.releases.push((id, bytes));
        }
        Some(result)
    }

    /// Checks that pages are not outdated, and that their ranges and counts are possible.
    fn check_pages(&self, paged: &Paged) -> Result<(), IgnoreReason> {
        for NewPage { extent, .. } in &paged.pages {
            require(extent.id.first <= extent.id.last && extent.id.last.offset <= self.sealed_at)?;
            require(extent.waiting.max(extent.needed_bytes()) <= u32::MAX.into())?;
        }
        require(paged.planned_at >= self.page_barrier)
    }

    /// Applies the `Paged` record at `offset`.
    pub(super) fn commit_pages(&mut self, offset: Offset, paged: &Paged) {
        self.page_barrier = offset;
        if let Some(import) = &paged.import {
            let pages: Vec<Extent> = paged.pages.iter().map(|page| page.extent).collect();
            let imported = self.update_by_id(import.subscription, |found| {
                found.import(&pages, import.published_at, import.next)
            });
            self.freed_pages += u64::from(imported.is_none());
            return;
        }
        for page in &paged.pages {
            let merged =
                self.update_by_id(page.subscription, |found| found.backlog.merge(&page.extent));
            self.freed_pages += u64::from(merged.is_none());
        }
    }

    /// Checks that a replay names distinct dead letters.
    fn check_replay(&self, replayed: &Replayed) -> Result<(), IgnoreReason> {
        let subscription = self
            .by_id(replayed.subscription)
            .ok_or(SubscriptionError::NotFound)?;
        let dead = subscription.dead.by_place();
        let messages = &replayed.messages;
        require(messages.is_sorted_by(|a, b| a.origin < b.origin))?;
        require(
            messages
                .iter()
                .all(|message| dead.contains_key(&message.origin)),
        )
    }

    /// Applies the replay at `offset`, whose timestamp is `time`.
    fn replay(&mut self, offset: Offset, replayed: &Replayed, time: Time) {
        let id = replayed.subscription;
        for (message, part) in replayed.messages.iter().zip(0..) {
            self.update_by_id(id, |found| found.remove_replayed(message.origin));
            self.add_message(
                id,
                MessageRef { offset, part },
                message.backlog_bytes(),
                time,
            );
        }
        self.last_record.message_count = Some(replayed.messages.len() as u64);
    }

    fn check_purge(&self, purged: &Purged) -> Result<(), SubscriptionError> {
        let subscription = self
            .get(&purged.subscription)
            .ok_or(SubscriptionError::NotFound)?;
        if let PurgeTarget::Group(group) = &purged.target
            && !subscription.purged_groups.has_room_for(group)
        {
            return Err(SubscriptionError::TooManyPurges);
        }
        Ok(())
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

    /// Applies a `Worker` record, which adds, changes or removes a worker.
    fn change_worker(&mut self, entry: &LogEntry, change: &WorkerChange) {
        match change {
            WorkerChange::Join {
                subscription,
                connection_id,
                credit,
                bytes_max,
                name,
            } => {
                let worker = Worker {
                    joined: entry.offset,
                    boot: entry.record.key.append.boot,
                    connection_id: connection_id.clone(),
                    credit: *credit,
                    bytes_max: *bytes_max,
                    name: name.clone(),
                    producer: entry.record.producer,
                    unresponsive_since: None,
                    token: entry.record.token,
                    is_silent: false,
                };
                self.update(subscription, |found| found.add_worker(worker));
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
            WorkerChange::Silence {
                subscription,
                worker,
                is_silent,
            } => {
                self.update(subscription, |found| {
                    found.workers.set_silent(*worker, *is_silent)
                });
            }
        }
    }

    /// Removes the workers of the boots that the record at `offset` ends, and keeps those boots' pages from
    /// being committed. The workers' leases stay valid.
    fn end_boots(&mut self, offset: Offset, is_gone: impl Fn(BootId) -> bool) {
        self.page_barrier = offset;
        // If the log was damaged meanwhile, new messages must not be given up together with the lost ones.
        self.sealed_at = offset;
        let ids: Vec<Offset> = self.by_id.keys().copied().collect();
        for id in ids {
            self.update_by_id(id, |found| {
                found.workers.remove_where(|worker| is_gone(worker.boot))
            });
        }
    }

    /// Dismisses the workers of a producer that has a new epoch or is removed. They could settle nothing, and
    /// would only use up attempts.
    fn fence(&mut self, name_hash: u64) {
        let is_fenced = |worker: &Worker| {
            worker
                .producer
                .is_some_and(|epoch| epoch.name_hash == name_hash)
        };
        let affected = self
            .iter()
            .filter(|found| found.workers.iter().any(is_fenced));
        let names: Vec<SubscriptionName> = affected.map(|found| found.name().clone()).collect();
        for name in names {
            let workers = self.update(&name, |found| found.workers.remove_where(is_fenced));
            self.last_record
                .dismiss(&name, workers.unwrap_or_default(), Rejection::Fenced);
        }
    }

    /// Removes the workers whose token is revoked. Their leases stay valid, because their sessions may be renewed.
    fn remove_revoked(&mut self, revocation: Revocation) {
        let is_revoked = |worker: &Worker| worker.token.is_some_and(|it| revocation.covers(it));
        let mut affected = Vec::new();
        for (id, subscription) in &self.by_id {
            self.steps += 1 + subscription.workers.len();
            if subscription.workers.iter().any(is_revoked) {
                affected.push(*id);
            }
        }
        for id in affected {
            self.update_by_id(id, |found| found.workers.remove_where(is_revoked));
        }
    }

    /// Checks that a record of the leader is not outdated: see [`Assigned::previous`](crate::log::Assigned).
    fn check_previous(
        &self,
        name: &SubscriptionName,
        previous: Offset,
    ) -> Result<(), IgnoreReason> {
        require(
            self.get(name)
                .is_some_and(|found| found.previous() == previous),
        )
    }

    /// Checks that a transaction's settlements are well-formed, and that each names a current lease. A lease
    /// that has run out stays current until a record expires it.
    fn check_transaction(&self, transaction: &Transaction) -> Result<(), IgnoreReason> {
        let settlements = &transaction.settlements;
        let is_current = |settlement: &Settlement| {
            self.get(&settlement.subscription)
                .is_some_and(|found| found.leases.contains_key(&settlement.delivery))
        };
        if !settlements.iter().all(is_current) || Settlement::validate_all(settlements).is_err() {
            return Err(SubscriptionError::Stale.into());
        }
        Ok(())
    }

    /// Applies the settlements of the transaction at `offset`.
    fn settle(&mut self, offset: Offset, transaction: &Transaction, time: Time) {
        let sealed_at = self.sealed_at;
        let parts = transaction.items.len() as u32..;
        for (settlement, part) in transaction.settlements.iter().zip(parts) {
            self.update(&settlement.subscription, |found| {
                found.settle(settlement, MessageRef { offset, part }, time, sealed_at)
            });
        }
    }

    /// Adds the messages of the record at `offset`, whose timestamp is `time`, to the subscriptions that take
    /// them.
    fn receive(&mut self, offset: Offset, source: MessageSource<'_>, time: Time) {
        for (part, group) in source.queued_parts() {
            for id in self.index.candidates(group.as_str()) {
                let Some(subscription) = self.by_id.get(&id) else {
                    continue;
                };
                self.steps += subscription.settings().groups.len() * group.as_str().len();
                if subscription.patterns().matches(group) {
                    self.add_message(
                        id,
                        MessageRef { offset, part },
                        queued_bytes(source, part),
                        time,
                    );
                }
            }
        }
    }

    fn add_message(&mut self, id: Offset, place: MessageRef, bytes: u32, time: Time) {
        let sealed_at = self.sealed_at;
        self.update_by_id(id, |found| found.receive(place, bytes, time, sealed_at));
        self.last_record.received.push((id, place.part));
    }
}
