//! One subscription of the oracle. It has a copy of each message, and knows nothing of extents.

use std::collections::BTreeMap;

use oncewire_core::log::{
    Body, BootId, DeathCause, DeliveryId, MessageRecord, MessageRef, MessageState, Offset, PageId,
    QueuedMessage, SubscriptionCounts, SubscriptionSettings, Time, Worker,
};
use oncewire_protocol::wire::GroupName;

use super::{Applied, Check, ensure, matches};
use crate::coverage::Path;

/// One subscription.
#[derive(Debug)]
pub struct Queue {
    pub created: Offset,
    pub(super) settings: SubscriptionSettings,
    /// The offset of the last record that outdates the leader's plans, or else `created`.
    pub(super) previous: Offset,
    /// The settings since `previous`, from any of which the leader may have planned its next record.
    pub(super) recent_settings: Vec<SubscriptionSettings>,
    /// The first place before `created` that the leader has yet to read, if any.
    pub(super) import: Option<MessageRef>,
    /// The messages that have not ended, by their places.
    pub(super) messages: BTreeMap<MessageRef, Stored>,
    /// Starts with the worker that has waited longest.
    pub(super) workers: Vec<Worker>,
    /// The last number of the latest delivery id.
    pub(super) last_lease: u64,
    /// The timestamp and the number of leases of each record since `deliveries_per_second` was changed.
    pub(super) paced_leases: Vec<(Time, usize)>,
    /// The number of records in a row whose retries have passed over a waiting message.
    pub(super) passes: u32,
    pub(super) counts: SubscriptionCounts,
    /// The counter of each boot's first record since the settings were changed. Once that is resolved, the
    /// boot knows the settings.
    first_counters: BTreeMap<BootId, u64>,
}

/// A message that has not ended.
#[derive(Debug, Clone)]
pub(super) struct Stored {
    pub message: QueuedMessage,
    pub state: State,
    pub attempts: u32,
    /// True if one of its leases has run out.
    pub has_expired: bool,
    /// True from a release until the next lease.
    pub is_released: bool,
    /// True if it has been held, so that messages of other groups may overtake it. It still waits.
    pub is_passed: bool,
    /// True if its group was purged before the cursor reached it. It waits until the cursor passes it.
    pub is_purged: bool,
    pub reason: Option<Reason>,
    /// The last page that was committed for it, or `None` while only the log has it.
    pub page: Option<PageId>,
    /// The highest retention that the leader must know it to have had, in seconds.
    pub retention_seconds: u32,
    /// The boot and the counter of its record, if that boot let it pass although it knew the settings.
    admitted: Option<(BootId, u64)>,
}

#[derive(Debug, Clone)]
pub(super) enum State {
    /// It is older than its subscription, which does not count it yet.
    NotImported,
    Waiting,
    Leased(Lease),
    Delayed {
        until: Time,
    },
    Dead {
        since: Time,
        cause: DeathCause,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Lease {
    pub id: DeliveryId,
    pub worker: Worker,
    pub until: Time,
    pub is_exclusive: bool,
    pub wait_seconds: u32,
}

/// The last reason that a worker has given for a message.
#[derive(Debug, Clone)]
pub(super) struct Reason {
    pub place: MessageRef,
    pub text: String,
    /// Like [`Stored::page`].
    pub page: Option<PageId>,
}

impl Queue {
    pub(super) fn new(settings: &SubscriptionSettings, created: Offset, start: Offset) -> Self {
        Self {
            created,
            settings: settings.clone(),
            previous: created,
            recent_settings: vec![settings.clone()],
            import: (start < created).then_some(MessageRef::at(start)),
            messages: BTreeMap::new(),
            workers: Vec::new(),
            last_lease: 0,
            paced_leases: Vec::new(),
            passes: 0,
            counts: SubscriptionCounts::default(),
            first_counters: BTreeMap::new(),
        }
    }

    /// Returns true if one of its messages is neither dead nor has ended.
    pub fn has_backlog(&self) -> bool {
        self.messages.values().any(|stored| !stored.is_dead())
    }

    /// Returns true if it is ordered, and a group other than `group` has a message that is not dead.
    pub fn has_other_ordered_group(&self, group: &GroupName) -> bool {
        let mut unfinished = self.messages.values().filter(|stored| !stored.is_dead());
        self.settings.ordered && unfinished.any(|stored| stored.message.group != *group)
    }

    /// Returns true if it is ordered, and an earlier message of the same group is neither dead nor has ended.
    pub(super) fn is_blocked(&self, message: &QueuedMessage) -> bool {
        let mut earlier = self.messages.range(..message.origin);
        self.settings.ordered
            && earlier.any(|(_, other)| other.message.group == message.group && !other.is_dead())
    }

    /// Iterates over the messages that are in `state`, in the order of their places.
    pub(super) fn messages_in(&self, state: MessageState) -> impl Iterator<Item = &Stored> {
        self.messages
            .values()
            .filter(move |stored| stored.is_in(state))
    }

    pub(super) fn held_count(&self) -> usize {
        let held = self.messages.values().filter(|stored| stored.is_held());
        held.count()
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = (&Stored, &Lease)> {
        self.messages
            .values()
            .filter_map(|stored| Some((stored, stored.lease()?)))
    }

    /// Iterates over the places of the messages and reasons that it counts, each with its page, if any.
    pub(super) fn items(&self) -> impl Iterator<Item = (MessageRef, Option<PageId>)> {
        let all = self.messages.values();
        let counted = all.filter(|stored| !matches!(stored.state, State::NotImported));
        counted.flat_map(|stored| {
            let reason = stored
                .reason
                .as_ref()
                .map(|reason| (reason.place, reason.page));
            [Some((stored.message.origin, stored.page)), reason]
                .into_iter()
                .flatten()
        })
    }

    pub(super) fn takes(&self, group: &GroupName) -> bool {
        let patterns = &self.settings.groups;
        patterns.iter().any(|pattern| matches(pattern, group))
    }

    pub(super) fn set_settings(&mut self, settings: &SubscriptionSettings) {
        if settings.deliveries_per_second != self.settings.deliveries_per_second {
            self.paced_leases.clear();
        }
        self.settings = settings.clone();
        self.recent_settings.push(settings.clone());
        self.first_counters.clear();
        for stored in self.messages.values_mut() {
            stored.admitted = None;
        }
    }

    /// Notes that the leader's later records must be planned from the state at `offset`, or a later one.
    pub(super) fn outdate_plans(&mut self, offset: Offset) {
        self.previous = offset;
        self.recent_settings = vec![self.settings.clone()];
        for stored in self.messages.values_mut() {
            stored.retention_seconds = stored
                .retention_seconds
                .max(self.settings.retention_seconds);
        }
    }

    /// Drops a group's held messages, and returns their number. Marks its other waiting ones.
    pub(super) fn purge_group(&mut self, group: &GroupName) -> u64 {
        let count = self.messages.len();
        self.messages
            .retain(|_, stored| !stored.is_held() || stored.message.group != *group);
        for stored in self.messages.values_mut() {
            stored.is_purged |= stored.is_new() && stored.message.group == *group;
        }
        let dropped = (count - self.messages.len()) as u64;
        self.counts.skipped += dropped;
        dropped
    }

    pub(super) fn add(&mut self, message: QueuedMessage) -> &mut Stored {
        let is_older = message.origin.offset < self.created;
        self.counts.received += u64::from(!is_older);
        self.messages.entry(message.origin).or_insert(Stored {
            message,
            state: if is_older {
                State::NotImported
            } else {
                State::Waiting
            },
            attempts: 0,
            has_expired: false,
            is_released: false,
            is_passed: false,
            is_purged: false,
            reason: None,
            page: None,
            retention_seconds: self.settings.retention_seconds,
            admitted: None,
        })
    }

    /// Adds the matching messages of a record.
    pub(super) fn receive(
        &mut self,
        applied: Applied,
        messages: &[QueuedMessage],
        paths: &mut Vec<Path>,
    ) -> Check {
        let record = applied.record;
        let key = record.key.append;
        let first_counter = *self.first_counters.entry(key.boot).or_insert(key.counter);
        let can_be_refused = match &record.body {
            Body::Message(MessageRecord::Transaction(it)) if !it.settlements.is_empty() => false,
            body => record.key.ack.is_some() || body.connection_id().is_none(),
        };
        let was_checked = can_be_refused && first_counter < key.resolved_below;
        let mut has_checked_message = false;
        for message in messages {
            if !self.takes(&message.group) {
                continue;
            }
            let stored = self.add(message.clone());
            // The limits don't apply to a message whose id the gateway knows.
            if was_checked && !applied.with_expired_id.contains(&message.origin.part) {
                stored.admitted = Some((key.boot, key.counter));
                has_checked_message = true;
            }
        }
        if has_checked_message {
            return self.check_limits(key.boot, paths);
        }
        Ok(())
    }

    /// A gateway can't know of others' appends in flight, so this only checks that its own messages alone
    /// had not filled the backlog.
    fn check_limits(&self, boot: BootId, paths: &mut Vec<Path>) -> Check {
        let own = self.messages.values().filter_map(|stored| {
            let (proposer, counter) = stored.admitted?;
            (proposer == boot).then_some((stored, counter))
        });
        // A gateway admits records in the order of their counters, but a retried append can land after a
        // later one. So check the record that was admitted last, which need not be the log's last.
        let last = own.clone().map(|(_, counter)| counter).max();
        let mut count = 0;
        let mut bytes = 0;
        for (stored, counter) in own {
            if Some(counter) < last {
                count += u64::from(!stored.is_dead());
                bytes += u64::from(stored.message.backlog_bytes());
            }
        }
        if self.settings.backlog_max == Some(count + 1) {
            paths.push(Path::BacklogLimitReached);
        }
        ensure(
            self.settings.backlog_max.is_none_or(|max| count < max),
            "a publish has passed backlog_max",
        )?;
        ensure(
            bytes < self.settings.backlog_bytes_max,
            "a publish has passed backlog_bytes_max",
        )
    }
}

impl Stored {
    pub fn is_in(&self, state: MessageState) -> bool {
        match self.state {
            State::NotImported => false,
            State::Waiting => state == MessageState::Waiting,
            State::Leased(_) => state == MessageState::Leased,
            State::Delayed { .. } => state == MessageState::Delayed,
            State::Dead { .. } => state == MessageState::Dead,
        }
    }

    pub fn is_dead(&self) -> bool {
        self.is_in(MessageState::Dead)
    }

    /// Returns true if no worker has got it, and it is not dead.
    pub fn is_new(&self) -> bool {
        matches!(self.state, State::NotImported | State::Waiting)
    }

    /// Returns true if it waits, and the cursor has passed it.
    pub fn is_held(&self) -> bool {
        self.is_new() && self.is_passed
    }

    /// Returns true if it waits, and the cursor has not passed it.
    pub fn is_unreached(&self) -> bool {
        self.is_new() && !self.is_passed
    }

    pub fn lease(&self) -> Option<&Lease> {
        let State::Leased(lease) = &self.state else {
            return None;
        };
        Some(lease)
    }

    /// Returns the present worker of the session that has its lease, if any.
    pub fn lessee_among<'a>(&self, workers: &'a mut [Worker]) -> Option<&'a mut Worker> {
        let session = self.lease()?.worker.connection_id.as_ref()?;
        workers
            .iter_mut()
            .find(|worker| worker.connection_id.as_ref() == Some(session))
    }

    /// Ends a failed attempt.
    pub fn abandon(
        &mut self,
        settings: &SubscriptionSettings,
        counts: &mut SubscriptionCounts,
        delay_seconds: Option<u32>,
        time: Time,
    ) {
        if self.attempts >= settings.deliveries_max {
            return self.die(DeathCause::DeliveriesExceeded, counts, time);
        }
        let backoff = settings
            .backoff_seconds
            .iter()
            .take(self.attempts as usize)
            .next_back();
        let delay_seconds = delay_seconds.or(backoff.copied()).unwrap_or(0);
        self.state = State::Delayed {
            until: time.plus_seconds(delay_seconds.into()),
        };
    }

    pub fn die(&mut self, cause: DeathCause, counts: &mut SubscriptionCounts, time: Time) {
        self.state = State::Dead { since: time, cause };
        counts.dead_lettered += 1;
    }
}
