//! One subscription of the oracle.

use std::collections::{BTreeMap, VecDeque};

use oncewire_protocol::log::{
    Body, BootId, DeadReason, MessageRecord, MessageRef, Offset, OpenMessage, OpenState,
    QueuedMessage, Record, SubscriptionCounts, SubscriptionSettings, Time, Worker,
};
use oncewire_protocol::wire::GroupName;

use super::{Check, Event, ensure, matches};

/// One subscription.
#[derive(Debug)]
pub struct Queue {
    pub created: Offset,
    pub(super) settings: SubscriptionSettings,
    /// The offset of the leader's last record, or else `created`.
    pub(super) previous: Offset,
    /// The settings since `previous`, from any of which the leader may have planned its next record.
    pub(super) recent_settings: Vec<SubscriptionSettings>,
    /// True if nothing would have stored a dead letter at some time since `previous`.
    pub(super) may_drop: bool,
    /// The place from which the leader has yet to read.
    pub(super) cursor: MessageRef,
    pub(super) waiting: VecDeque<QueuedMessage>,
    pub(super) open: BTreeMap<MessageRef, (OpenMessage, QueuedMessage)>,
    /// Starts with the worker that has waited longest.
    pub(super) workers: Vec<Worker>,
    pub(super) counts: SubscriptionCounts,
    /// The counter of each boot's first record since the settings were changed. Once that is resolved, the
    /// boot knows the settings.
    pub(super) first_counters: BTreeMap<BootId, u64>,
    /// The messages that a boot has let pass although it knew the settings, with their records' counters.
    pub(super) admitted: BTreeMap<MessageRef, (BootId, u64)>,
}

impl Queue {
    pub(super) fn new(settings: &SubscriptionSettings, created: Offset, start: Offset) -> Self {
        Self {
            created,
            settings: settings.clone(),
            previous: created,
            recent_settings: vec![settings.clone()],
            may_drop: false,
            cursor: MessageRef {
                offset: if start < created {
                    start
                } else {
                    Offset(created.0 + 1)
                },
                part: 0,
            },
            waiting: VecDeque::new(),
            open: BTreeMap::new(),
            workers: Vec::new(),
            counts: SubscriptionCounts::default(),
            first_counters: BTreeMap::new(),
            admitted: BTreeMap::new(),
        }
    }

    /// Returns true if one of its messages has not ended.
    pub fn has_backlog(&self) -> bool {
        !self.waiting.is_empty() || !self.open.is_empty()
    }

    pub(super) fn takes(&self, group: &GroupName) -> bool {
        self.settings
            .groups
            .iter()
            .any(|pattern| matches(pattern, group))
    }

    /// Returns true if the leader has read all of the log that may have a message for the queue.
    fn is_read(&self) -> bool {
        self.waiting.is_empty()
            && self.cursor
                > MessageRef {
                    offset: self.created,
                    part: 0,
                }
    }

    pub(super) fn first_needed(&self) -> Option<Offset> {
        self.open
            .keys()
            .next()
            .or((!self.is_read()).then_some(&self.cursor))
            .map(|place| place.offset)
    }

    /// Adds the matching messages of a record. A gateway can't know of others' appends in flight, so this only
    /// checks that its own messages alone have not filled the backlog.
    pub(super) fn receive(
        &mut self,
        record: &Record,
        messages: &[QueuedMessage],
        events: &mut Vec<Event>,
    ) -> Check {
        let key = record.key.append;
        let proposer = key.boot;
        let knows_settings =
            *self.first_counters.entry(proposer).or_insert(key.counter) < key.resolved_below;
        let can_be_refused = match &record.body {
            Body::Message(MessageRecord::Transaction(it))
                if it.advanced.is_some() || !it.settlements.is_empty() =>
            {
                false
            }
            body => record.key.ack.is_some() || body.connection_id().is_none(),
        };
        let limit = self
            .settings
            .backlog_max
            .filter(|_| knows_settings && can_be_refused);
        let messages: Vec<_> = messages
            .iter()
            .filter(|message| self.takes(&message.group))
            .collect();
        if let Some(limit) = limit.filter(|_| !messages.is_empty()) {
            self.admitted.extend(
                messages
                    .iter()
                    .map(|message| (message.origin, (proposer, key.counter))),
            );
            // A gateway admits records in the order of their counters, but a retried append can land after a
            // later one. So check the record that was admitted last, which need not be this one.
            let counters = self
                .admitted
                .values()
                .filter(|it| it.0 == proposer)
                .map(|it| it.1);
            let last = counters.clone().fold(key.counter, u64::max);
            let own = counters.filter(|counter| *counter < last).count() as u64;
            ensure(own < limit, "a publish has passed a full backlog")?;
            events.extend((own + 1 == limit).then_some(Event::BacklogFilled));
        }
        for message in messages {
            if self.is_read() {
                self.cursor = message.origin;
            }
            self.waiting.push_back(message.clone());
            self.counts.received += 1;
        }
        Ok(())
    }

    pub(super) fn close(&mut self, origin: MessageRef) {
        self.open.remove(&origin);
        self.admitted.remove(&origin);
    }
}

pub(super) fn is_leased(open: &OpenMessage) -> bool {
    matches!(open.state, OpenState::Leased { .. })
}

/// Ends a failed attempt.
pub(super) fn abandon(
    open: &mut OpenMessage,
    settings: &SubscriptionSettings,
    delay_seconds: Option<u32>,
    time: Time,
) {
    let backoff = settings
        .backoff_seconds
        .iter()
        .take(open.attempts as usize)
        .next_back();
    let delay_seconds = delay_seconds.or(backoff.copied()).unwrap_or(0);
    open.state = if open.attempts < settings.deliveries_max {
        OpenState::Backoff {
            until: time.plus_seconds(delay_seconds.into()),
        }
    } else {
        OpenState::Dead(DeadReason::DeliveriesExceeded)
    };
}
