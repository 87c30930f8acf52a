//! Sends notifications to the application's event handlers, as `joined` and `left` events. Runs on the
//! leader.
//!
//! A session has at most one event in flight, which keeps its events in order. An event is done once the
//! driver needs no further attempt to send it. Only then does a record remove its notification, so a new
//! leader may repeat the last events. If too many notifications wait, the oldest are dropped unsent.

use std::collections::{BTreeMap, BTreeSet};

use super::queue::{Entry, Queue};
use crate::hub::{LiveContext, Output, Purpose};
use crate::log::{Body, NotificationKey, NotificationsSent};
use crate::wire::ConnectionId;

/// The limit on the number of a hub's notifications whose events are not done. Above it, the oldest that
/// are not in flight are dropped.
pub const PENDING_PRESENCE_EVENTS_MAX: usize = 100_000;
/// The maximum number of events that a hub has passed to its driver, and that are not done.
pub const PRESENCE_EVENTS_IN_FLIGHT_MAX: usize = 4_096;
/// The maximum number of notifications that one record removes.
const NOTIFICATIONS_PER_RECORD_MAX: usize = 1_000;
/// While the memory for notifications is full, each record that this sender proposes drops the oldest
/// waiting notifications: those whose events are neither in flight nor done. It drops one in `DROP_DIVISOR`
/// of them, rounded up, but at most `NOTIFICATIONS_PER_RECORD_MAX`.
const DROP_DIVISOR: usize = 8;

/// A hub's state for sending presence events.
#[derive(Debug, Default)]
pub struct EventSender {
    /// The number, in the queue's order, of the notification at which `send` continues. Each earlier
    /// notification is done, is in flight, or waits behind an event of its session that is in flight.
    next_number: u64,
    /// For each session with an event in flight, the key of that event's notification.
    in_flight: BTreeMap<ConnectionId, NotificationKey>,
    /// The notifications whose events are done, and that the next record removes.
    done: BTreeSet<NotificationKey>,
    /// True while a `NotificationsSent` record that this sender has proposed is in flight.
    is_appending: bool,
}

impl EventSender {
    /// Starts the events that may be sent now. Then proposes the removal of the notifications that are done
    /// or must be dropped, unless such a record is in flight.
    pub fn send(&mut self, ctx: &mut LiveContext, queue: &Queue) {
        for (number, entry) in queue.iter_from(self.next_number) {
            if self.in_flight.len() >= PRESENCE_EVENTS_IN_FLIGHT_MAX {
                break;
            }
            self.next_number = number + 1;
            if !self
                .in_flight
                .contains_key(&entry.notification.subject.identity.connection_id)
            {
                self.start(ctx, entry);
            }
        }
        if self.is_appending {
            return;
        }
        let mut removed_for_handlers = self.select_dropped(ctx, queue);
        let room = NOTIFICATIONS_PER_RECORD_MAX - removed_for_handlers.len();
        removed_for_handlers.extend(std::iter::from_fn(|| self.done.pop_first()).take(room));
        if !removed_for_handlers.is_empty() {
            self.is_appending = true;
            let sent = NotificationsSent {
                removed_for_handlers,
                ..NotificationsSent::default()
            };
            ctx.propose(Body::NotificationsSent(sent), Purpose::Background);
        }
    }

    /// Notes that an event is done. Starts the session's next event if that was waiting for this one.
    pub fn on_done(&mut self, ctx: &mut LiveContext, queue: &Queue, key: NotificationKey) {
        if self.in_flight.get(&key.connection_id) != Some(&key) {
            return;
        }
        self.in_flight.remove(&key.connection_id);
        if let Some((_, next)) = queue
            .next_of_session(&key)
            .filter(|(number, _)| *number < self.next_number)
        {
            self.start(ctx, next);
        }
        self.done.insert(key);
    }

    /// Notes that this sender's `NotificationsSent` record has been read back, so the next may be proposed.
    pub fn on_resolved(&mut self) {
        self.is_appending = false;
    }

    fn start(&mut self, ctx: &mut LiveContext, entry: &Entry) {
        let key = entry.notification.key();
        self.in_flight.insert(key.connection_id.clone(), key);
        ctx.outputs
            .push_back(Output::PresenceEvent(Box::new(entry.notification.clone())));
    }

    /// Returns the keys of the oldest waiting notifications if there are too many or their memory is full,
    /// and counts them as dropped in the statistics. They stay in the queue until a record removes them.
    fn select_dropped(&self, ctx: &mut LiveContext, queue: &Queue) -> Vec<NotificationKey> {
        let pending = queue.len().saturating_sub(self.done.len());
        let mut count = pending.saturating_sub(PENDING_PRESENCE_EVENTS_MAX);
        if pending > self.in_flight.len() && !ctx.budget.has_capacity_for_notification() {
            count = count.max((pending - self.in_flight.len()).div_ceil(DROP_DIVISOR));
        }
        let keys = queue
            .iter_from(0)
            .map(|(_, entry)| entry.notification.key());
        let waiting = keys.filter(|key| {
            !self.done.contains(key) && self.in_flight.get(&key.connection_id) != Some(key)
        });
        let dropped: Vec<_> = waiting
            .take(count.min(NOTIFICATIONS_PER_RECORD_MAX))
            .collect();
        ctx.stats.presence_events_dropped += dropped.len() as u64;
        dropped
    }
}
