//! Compares the oracle's subscriptions with what gateways, pulls and the store report.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use oncewire_core::hub::{Hub, ListedMessage, SubscriptionDetails};
use oncewire_core::log::{
    BootId, DeliveryId, Item, Lease, MessageState, Offset, OpenMessage, PageId, ReasonRef, Time,
};
use oncewire_protocol::wire::{Message, SubscriptionName};

use super::Subscriptions;
use super::queue::{Queue, Reason, State, Stored};
use crate::log::EPOCH;

impl Subscriptions {
    /// Checks a message that a pull has returned.
    pub fn take_pulled(&mut self, message: &Message, published_at: Time) -> Result<(), String> {
        match message
            .delivery()
            .and_then(|delivery| self.pulled.remove(&delivery.id))
        {
            Some((_, expected, time)) if (&expected, time) == (message, published_at) => Ok(()),
            expected => Err(format!(
                "a pull returned {message:?} of {published_at:?}, not {expected:?}"
            )),
        }
    }

    /// Checks that a boot has returned all messages of its pulls, and removed their workers. Call it when
    /// the boot has no pull in flight.
    pub fn check_pulls_answered(&self, boot: BootId) -> Result<(), String> {
        if let Some((id, _)) = self.pulled.iter().find(|(_, (of, ..))| *of == boot) {
            return Err(format!("no pull has returned the delivery {id}"));
        }
        let pull = self
            .workers()
            .find(|worker| worker.boot == boot && worker.connection_id.is_none());
        pull.map_or(Ok(()), |worker| {
            Err(format!("{worker:?} has outlived its pull"))
        })
    }

    /// Checks the number of messages that a purge or a replay was answered with.
    pub fn take_count(&mut self, count: u64) -> Result<(), String> {
        let Some(index) = self.counted.iter().position(|other| *other == count) else {
            return Err(format!("no purge or replay had {count} messages"));
        };
        self.counted.swap_remove(index);
        Ok(())
    }

    /// Describes a subscription other than `unread` with a message for its workers, if any.
    pub fn describe_backlog(&self, unread: &str) -> Option<String> {
        let mut queues = self.queues.iter();
        let (name, queue) =
            queues.find(|(name, queue)| name.as_str() != unread && queue.has_backlog())?;
        let first = queue.messages.values().find(|stored| !stored.is_dead())?;
        Some(format!(
            "{name} has {:?}, which is {:?}, and {:?}",
            first.message.origin, first.state, queue.workers
        ))
    }

    /// Returns the pages that have a message or a reason which is still needed.
    pub fn pages_in_use(&self) -> BTreeSet<PageId> {
        let items = self.queues.values().flat_map(Queue::items);
        items.filter_map(|(_, page)| page).collect()
    }

    /// Returns the offset of the oldest message or reason that is still needed, in a page or not.
    pub fn first_stored(&self) -> Option<Offset> {
        let items = self.queues.values().flat_map(Queue::items);
        items.map(|(place, _)| place.offset).min()
    }

    /// Returns the first offset that a subscription needs from the log, if any.
    pub fn first_needed(&self) -> Option<Offset> {
        let items = self.queues.values().flat_map(Queue::items);
        let in_log = items.filter_map(|(place, page)| page.is_none().then_some(place));
        let imports = self.queues.values().filter_map(|queue| queue.import);
        in_log.chain(imports).map(|place| place.offset).min()
    }

    /// Returns what an operator must see of a subscription's messages in `state`.
    pub fn list(&self, name: &SubscriptionName, state: MessageState) -> Vec<ListedMessage> {
        let Some(queue) = self.get(name) else {
            return Vec::new();
        };
        queue.messages_in(state).map(Stored::to_listed).collect()
    }

    /// Compares these subscriptions with those of a hub that has applied the same records.
    pub fn compare(&self, hub: &Hub) -> Result<(), String> {
        let own = (hub.subscription_count(), hub.log_start());
        let expected = (self.queues.len(), self.log_start);
        if own != expected {
            return Err(format!(
                "the number of subscriptions and the log start are {own:?}, not {expected:?}"
            ));
        }
        for (name, queue) in &self.queues {
            let Some(details) = hub.subscription_details(name, hub.time()) else {
                return Err(format!("{name} does not exist"));
            };
            if let Err(what) = queue.compare(&details, hub.time()) {
                return Err(format!("{name} must have {what},\nbut is {details:?}"));
            }
        }
        Ok(())
    }
}

impl Queue {
    fn compare(&self, details: &SubscriptionDetails, now: Time) -> Result<(), String> {
        let status = &details.status;
        expect("the settings", &status.settings, &self.settings)?;
        expect("the id", status.created, self.created)?;
        expect("the totals", status.counts, self.counts)?;
        expect("the workers", &details.workers, &self.workers)?;

        let counts = MessageState::ALL.map(|state| self.messages_in(state).count() as u64);
        let own_counts = [status.waiting, status.leased, status.delayed, status.dead];
        expect("the numbers of messages", own_counts, counts)?;
        expect("the held messages", status.held, self.held_count() as u64)?;
        let is_due = |it: &&Stored| matches!(it.state, State::Delayed { until } if until <= now);
        let due_retries = self.messages.values().filter(is_due).count() as u64;
        expect("the due retries", status.due_retries, due_retries)?;
        expect("the imbalance", status.imbalance(), 0)?;
        expect(
            "an oldest waiting message",
            status.oldest_waiting.is_some(),
            status.waiting > 0,
        )?;

        let mut bytes = 0;
        let mut leases = Vec::new();
        for stored in self.messages.values() {
            if !matches!(stored.state, State::NotImported) {
                let reason_bytes = stored
                    .reason
                    .as_ref()
                    .map_or(0, |it| Item::reason_bytes(&it.text));
                bytes += u64::from(stored.message.backlog_bytes()) + u64::from(reason_bytes);
            }
            leases.extend(stored.to_lease());
        }
        leases.sort_by_key(|(id, _)| *id);
        expect("the size", status.backlog_bytes, bytes)?;
        expect("the leases", &details.leases, &leases)?;

        let ended = status.position.offset_in(EPOCH);
        match self.messages.values().find(|stored| !stored.is_dead()) {
            Some(first) if ended.is_none_or(|ended| ended >= first.message.origin.offset) => {
                Err(format!("a position before {:?}", first.message.origin))
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn expect<T: PartialEq + std::fmt::Debug>(
    what: &str,
    actual: T,
    expected: T,
) -> Result<(), String> {
    if actual == expected {
        return Ok(());
    }
    Err(format!("{what} {expected:?}"))
}

impl Stored {
    fn to_listed(&self) -> ListedMessage {
        ListedMessage {
            message: self.message.clone(),
            open: self.to_open(),
            lease: self.to_lease().map(|(_, lease)| lease),
            reason: self.reason.as_ref().map(|reason| reason.text.clone()),
        }
    }

    fn to_lease(&self) -> Option<(DeliveryId, Lease)> {
        let lease = self.lease()?;
        let reported = Lease {
            origin: self.message.origin,
            message: self.to_open()?,
            is_exclusive: lease.is_exclusive,
            connection_id: lease.worker.connection_id.clone(),
            worker: lease.worker.name.clone(),
            wait_seconds: lease.wait_seconds,
        };
        Some((lease.id, reported))
    }

    fn to_open(&self) -> Option<OpenMessage> {
        let (time, cause) = match self.state {
            State::NotImported | State::Waiting => return None,
            State::Leased(ref lease) => (lease.until, None),
            State::Delayed { until } => (until, None),
            State::Dead { since, cause } => (since, Some(cause)),
        };
        Some(OpenMessage {
            serial: self.message.key.serial,
            published_at: self.message.published_at,
            time,
            bytes: self.message.backlog_bytes(),
            attempts: self.attempts as u8,
            has_expired: self.has_expired,
            is_released: self.is_released,
            cause,
            reason: self.reason.as_ref().and_then(Reason::to_ref),
        })
    }
}

impl Reason {
    fn to_ref(&self) -> Option<ReasonRef> {
        Some(ReasonRef {
            offset: self.place.offset,
            part: self.place.part as u16,
            bytes: NonZeroU16::new(Item::reason_bytes(&self.text))?,
        })
    }
}
