//! The state of one subscription, and the effect of records on it. This is hub-wide state.
//!
//! ```text
//!            Assigned           complete
//! waiting ------------> leased ----------> completed
//!    |                  ^  |  \
//!    |         Assigned |  |   `- deadLetter, or the last attempt fails --> dead
//!    |                  |  v abandon, or the lease runs out                  |
//!    |                 backoff                                               | Advanced
//!    |                     | retention                                       v
//!    `---- retention ------+--------------------------------> dead-lettered or skipped
//! ```
//!
//! `Assigned` and `Advanced` are records of the leader. `complete`, `abandon` and `deadLetter` are a worker's
//! settlements. "Retention" means that the message has become older than the subscription's
//! `retention_seconds`. A skipped message is dropped without being published as a dead letter.
//!
//! Waiting messages are not stored here, only counted. They are the matching messages in the log from the
//! cursor on.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::workers::Workers;
use crate::log::{
    Advanced, Assigned, DeadReason, DeliveryId, MessageRef, Offset, OpenMessage, OpenState,
    QueuedMessage, Settlement, SubscriptionCheckpoint, SubscriptionCounts, SubscriptionSettings,
    Time,
};
use crate::session::GroupPattern;
use crate::wire::{ConnectionId, GroupName, Outcome, SubscriptionName};

/// The approximate memory of a subscription without its patterns and open messages, in bytes.
const SUBSCRIPTION_BYTES: usize = 1_024;
/// The approximate memory of an open message, in bytes.
const OPEN_MESSAGE_BYTES: usize = 200;
/// The approximate ratio of a group pattern's memory to the length of its text. The memory includes the
/// parsed pattern, and its entry in the `PrefixIndex` that finds subscriptions by group name.
const PATTERN_SIZE_FACTOR: usize = 8;

/// The parsed patterns of a subscription's groups.
#[derive(Debug, Clone)]
pub struct Patterns(Arc<[GroupPattern]>);

impl Patterns {
    pub fn new(settings: &SubscriptionSettings) -> Self {
        Self(
            settings
                .groups
                .iter()
                .filter_map(|text| GroupPattern::parse(text))
                .collect(),
        )
    }

    pub fn matches(&self, group: &GroupName) -> bool {
        self.0
            .iter()
            .any(|pattern| pattern.matches_name(group.as_str()))
    }
}

/// The worker that a record has leased a message to.
#[derive(Debug, Clone)]
pub struct Lessee {
    /// The offset of the record with which the worker joined.
    pub worker: Offset,
    /// The session, or `None` for a pull.
    pub connection_id: Option<ConnectionId>,
}

/// A named queue over groups. [`SubscriptionCheckpoint`] describes the fields.
#[derive(Debug)]
pub struct Subscription {
    name: SubscriptionName,
    settings: SubscriptionSettings,
    patterns: Patterns,
    created: Offset,
    previous: Offset,
    cursor: MessageRef,
    newest: MessageRef,
    waiting: u64,
    counts: SubscriptionCounts,
    open: BTreeMap<MessageRef, OpenMessage>,
    pub(super) workers: Workers,
}

/// Returns the memory that a subscription reserves, in bytes. The amount covers `outstanding_max` open
/// messages, the most that the subscription may have, so that processing a backlog never needs more.
pub fn reserved_bytes(settings: &SubscriptionSettings) -> usize {
    let pattern_bytes: usize = settings.groups.iter().map(String::len).sum();
    SUBSCRIPTION_BYTES
        + pattern_bytes * PATTERN_SIZE_FACTOR
        + settings.outstanding_max as usize * OPEN_MESSAGE_BYTES
}

/// Returns the size of a message's payload and metadata, in bytes. While the message is leased, this size
/// counts against its worker's `bytes_max`.
pub fn lease_bytes(message: &QueuedMessage) -> u32 {
    u32::try_from(message.content_bytes()).unwrap_or(u32::MAX)
}

impl Subscription {
    /// Creates a subscription for the `Subscription` record at offset `created`. The subscription takes the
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
            cursor: if start < created {
                MessageRef::at(start)
            } else {
                MessageRef::after(created)
            },
            newest: MessageRef::at(created),
            waiting: 0,
            counts: SubscriptionCounts::default(),
            open: Vec::new(),
            workers: Vec::new(),
        })
    }

    pub fn restore(stored: SubscriptionCheckpoint) -> Self {
        let SubscriptionCheckpoint {
            name,
            settings,
            created,
            previous,
            cursor,
            newest,
            waiting,
            counts,
            ..
        } = stored;
        let mut workers = Workers::restore(&stored.workers);
        for open in stored.open.iter().filter(|open| open.is_leased()) {
            if let Some(id) = &open.connection_id {
                workers.add_lease(id, open.bytes);
            }
        }
        let open = stored
            .open
            .into_iter()
            .map(|open| (open.delivery.message, open))
            .collect();
        let patterns = Patterns::new(&settings);
        Self {
            name,
            settings,
            patterns,
            created,
            previous,
            cursor,
            newest,
            waiting,
            counts,
            open,
            workers,
        }
    }

    pub fn to_checkpoint(&self) -> SubscriptionCheckpoint {
        let Self {
            created,
            previous,
            cursor,
            newest,
            waiting,
            counts,
            ..
        } = *self;
        let name = self.name.clone();
        let settings = self.settings.clone();
        let open = self.open().cloned().collect();
        let workers = self.workers.iter().cloned().collect();
        SubscriptionCheckpoint {
            name,
            settings,
            created,
            previous,
            cursor,
            newest,
            waiting,
            counts,
            open,
            workers,
        }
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

    /// Returns the offset of the leader's last record for the subscription, or else of the record that
    /// created it. The leader's next record is ignored unless it names this offset.
    pub fn previous(&self) -> Offset {
        self.previous
    }

    pub fn cursor(&self) -> MessageRef {
        self.cursor
    }

    /// Returns the place of the newest message, or else of the record that created the subscription.
    pub fn newest(&self) -> MessageRef {
        self.newest
    }

    pub fn counts(&self) -> SubscriptionCounts {
        self.counts
    }

    /// Returns true if the cursor is past the newest message, so that no message waits. No record is then
    /// needed to advance the cursor: it jumps to the next matching message when that message is published.
    pub fn is_caught_up(&self) -> bool {
        self.cursor > self.newest
    }

    /// Returns the number of waiting messages, not counting those that were published before the subscription
    /// was created.
    ///
    /// Once the cursor is past the newest message, the result is 0 even if `self.waiting` is not. The two
    /// differ only if a bug has moved the cursor over a message. That message then counts as received, but
    /// not as waiting, open or ended, which `SubscriptionStatus::imbalance` detects.
    pub fn waiting(&self) -> u64 {
        if self.is_caught_up() { 0 } else { self.waiting }
    }

    /// Returns the number of waiting and open messages.
    pub fn backlog(&self) -> u64 {
        self.waiting() + self.open.len() as u64
    }

    /// Returns the open messages, oldest first.
    pub fn open(&self) -> impl Iterator<Item = &OpenMessage> {
        self.open.values()
    }

    /// Returns the number of further messages that `outstanding_max` allows to be open.
    pub fn openable_count(&self) -> usize {
        (self.settings.outstanding_max as usize).saturating_sub(self.open.len())
    }

    /// Returns the first offset that the subscription still needs, if it needs any.
    pub fn first_needed(&self) -> Option<Offset> {
        let cursor = (!self.is_caught_up()).then_some(&self.cursor);
        self.open.keys().next().or(cursor).map(|place| place.offset)
    }

    /// Returns the message of a delivery, if the message is still leased under that delivery. A lease that
    /// has run out stays current until a record expires it.
    pub fn leased(&self, delivery: DeliveryId) -> Option<&OpenMessage> {
        let open = self.open.get(&delivery.message)?;
        (open.delivery == delivery && open.is_leased()).then_some(open)
    }

    pub(super) fn set_settings(&mut self, settings: SubscriptionSettings) {
        self.settings = settings;
    }

    /// Postpones the end of every current lease by `extra_ms`.
    pub(super) fn extend_leases(&mut self, extra_ms: u64) {
        for open in self.open.values_mut() {
            if let OpenState::Leased { until } = &mut open.state {
                *until = until.plus_ms(extra_ms);
            }
        }
    }

    /// Counts a message that has been published to one of the subscription's groups.
    pub(super) fn receive(&mut self, message: MessageRef) {
        if self.is_caught_up() {
            self.cursor = message;
        }
        self.newest = message;
        self.waiting += 1;
        self.counts.received += 1;
    }

    /// Moves the cursor past `message`, the first waiting message. A message that was published before the
    /// subscription was created has not been counted yet, so it counts as received now.
    fn take_waiting(&mut self, message: MessageRef) {
        if message.offset > self.created {
            self.waiting = self.waiting.saturating_sub(1);
        } else {
            self.counts.received += 1;
        }
        self.cursor = message.next();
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
        let lessees = self.choose_workers(&assigned.messages);
        let until = time.plus_seconds(assigned.wait_seconds.into());
        for (message, Lessee { connection_id, .. }) in assigned.messages.iter().zip(&lessees) {
            let open = OpenMessage {
                delivery: assigned.delivery_id(message, offset),
                attempts: message.attempt,
                published_at: message.published_at,
                bytes: lease_bytes(message),
                connection_id: connection_id.clone(),
                state: OpenState::Leased { until },
            };
            if let Some(id) = &connection_id {
                self.workers.add_lease(id, open.bytes);
            }
            self.counts.delivered += 1;
            match self.open.insert(message.origin, open) {
                Some(_) => self.counts.redelivered += 1,
                None => self.take_waiting(message.origin),
            }
        }
        self.workers
            .mark_served(lessees.iter().map(|lessee| lessee.worker));
        if lessees.len() == assigned.messages.len() {
            self.cursor = self.cursor.max(assigned.cursor);
        }
        self.previous = offset;
        lessees
    }

    /// Chooses a worker for each message, up to the first that can't be leased.
    fn choose_workers(&self, messages: &[QueuedMessage]) -> Vec<Lessee> {
        let mut picker = self.workers.picker();
        let mut openable_count = self.openable_count();
        let mut last = None;
        let choose = |message: &QueuedMessage| {
            let is_available = match self.open.get(&message.origin) {
                Some(open) => matches!(open.state, OpenState::Backoff { .. }),
                None => {
                    openable_count = openable_count.checked_sub(1)?;
                    message.origin >= self.cursor
                }
            };
            let is_in_order = last.replace(message.origin) < Some(message.origin);
            let worker = picker.pick(lease_bytes(message))?;
            if !is_available || !is_in_order {
                return None;
            }
            Some(Lessee {
                worker: worker.joined,
                connection_id: worker.connection_id.clone(),
            })
        };
        messages.iter().map_while(choose).collect()
    }

    /// Applies a settlement whose lease is current.
    pub(super) fn settle(&mut self, settlement: &Settlement, time: Time) {
        let message = settlement.delivery.message;
        match settlement.outcome {
            Outcome::Complete => self.counts.completed += u64::from(self.close(message)),
            Outcome::Abandon => self.abandon(message, settlement.delay_seconds, time),
            Outcome::DeadLetter => self.set_state(message, OpenState::Dead(DeadReason::Rejected)),
            Outcome::Renew => {
                let until = time.plus_seconds(self.settings.ack_wait_seconds.into());
                self.set_state(message, OpenState::Leased { until });
            }
        }
    }

    /// Applies the leader's record at `offset`, which expires leases, ends messages and moves the cursor.
    /// `is_dead_lettered` is true if the record also publishes the ended messages as dead letters. Otherwise
    /// they count as skipped.
    pub(super) fn advance(
        &mut self,
        offset: Offset,
        advanced: &Advanced,
        is_dead_lettered: bool,
        time: Time,
    ) {
        let has_run_out = |open: &&OpenMessage| matches!(open.state, OpenState::Leased { until } if until <= advanced.expired_through);
        let expired: Vec<MessageRef> = self
            .open()
            .filter(has_run_out)
            .map(|open| open.delivery.message)
            .collect();
        self.counts.expired_leases += expired.len() as u64;
        for message in expired {
            self.abandon(message, None, time);
        }
        for &message in &advanced.ended {
            if message >= self.cursor {
                self.take_waiting(message);
            } else if !self.close(message) {
                // The message is no longer open: its worker completed it while the leader's record was in
                // flight.
                continue;
            }
            *if is_dead_lettered {
                &mut self.counts.dead_lettered
            } else {
                &mut self.counts.skipped
            } += 1;
        }
        self.cursor = self.cursor.max(advanced.cursor);
        self.previous = offset;
    }

    /// Ends a failed attempt. The message becomes a dead letter if it has had `deliveries_max` attempts.
    /// Otherwise its next attempt is due `delay_seconds` after `time`, or, if that is `None`, after the
    /// subscription's backoff.
    fn abandon(&mut self, message: MessageRef, delay_seconds: Option<u32>, time: Time) {
        let Some(&OpenMessage { attempts, .. }) = self.open.get(&message) else {
            return;
        };
        let state = if attempts >= self.settings.deliveries_max {
            OpenState::Dead(DeadReason::DeliveriesExceeded)
        } else {
            let delay = delay_seconds.unwrap_or_else(|| self.settings.backoff_after(attempts));
            OpenState::Backoff {
                until: time.plus_seconds(delay.into()),
            }
        };
        self.set_state(message, state);
    }

    /// Sets an open message's state. If that ends a lease, the lease no longer counts against its session's
    /// credit.
    fn set_state(&mut self, message: MessageRef, state: OpenState) {
        let Some(open) = self.open.get_mut(&message) else {
            return;
        };
        if !matches!(state, OpenState::Leased { .. }) {
            return_credit(&mut self.workers, open);
        }
        open.state = state;
    }

    /// Removes an open message. Returns false if it is not open.
    fn close(&mut self, message: MessageRef) -> bool {
        self.open
            .remove(&message)
            .inspect(|open| return_credit(&mut self.workers, open))
            .is_some()
    }
}

/// If a message is leased to a session, stops counting it against that session's credit.
fn return_credit(workers: &mut Workers, open: &OpenMessage) {
    if let (OpenState::Leased { .. }, Some(id)) = (open.state, &open.connection_id) {
        workers.remove_lease(id, open.bytes);
    }
}
