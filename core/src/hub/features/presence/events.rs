//! Sends notifications to the application's event handlers, as `joined` and `left` events. Runs on the
//! leader.
//!
//! A session has at most one event in flight, which keeps its events in order. An event is done once the
//! driver needs no further attempt to send it. Only then does a record remove its notification, so a new
//! leader may repeat the last events. When the pool for notifications is full, its largest holder's oldest are
//! dropped unsent.

use std::collections::{BTreeMap, BTreeSet};

use super::queue::{NotificationEntry, Queue};
use crate::hub::base::proposals::Purpose;
use crate::hub::output::Output;
use crate::hub::state::context::LiveContext;
use crate::log::{Body, NotificationKey, NotificationsSent};
use crate::wire::ConnectionId;

/// The maximum number of events that a hub has passed to its driver, and that are not done.
pub const PRESENCE_EVENTS_IN_FLIGHT_MAX: usize = 4_096;
/// The maximum number of notifications that one record removes.
const NOTIFICATIONS_PER_RECORD_MAX: usize = 1_000;
/// While the pool for notifications is full, each record that this sender proposes drops at most one in this many
/// of the waiting notifications: those whose events are neither in flight nor done.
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
            ctx.propose_as_leader(Body::NotificationsSent(sent), Purpose::Background);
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

    /// Forgets the events that have been started, so that `send` begins with the oldest notification.
    pub fn restart(&mut self) {
        self.next_number = 0;
        self.in_flight.clear();
        self.done.clear();
    }

    fn start(&mut self, ctx: &mut LiveContext, entry: &NotificationEntry) {
        let key = entry.notification.key();
        self.in_flight.insert(key.connection_id.clone(), key);
        ctx.outputs
            .push_back(Output::PresenceEvent(Box::new(entry.notification.clone())));
    }

    /// If the pool refuses the queue's largest holder, returns the keys of the oldest waiting notifications of
    /// the principals that it refuses, and counts them as dropped in the statistics. They stay in the queue until
    /// a record removes them.
    fn select_dropped(&self, ctx: &mut LiveContext, queue: &Queue) -> Vec<NotificationKey> {
        let budget = ctx.budget;
        let is_refused = |principal| !budget.notifications().admits(budget.account(principal), 1);
        let mut dropped = Vec::new();
        if !queue
            .largest_holder()
            .is_some_and(|(principal, _)| is_refused(principal))
        {
            return dropped;
        }
        let waiting = queue
            .len()
            .saturating_sub(self.done.len() + self.in_flight.len());
        let count = waiting
            .div_ceil(DROP_DIVISOR)
            .min(NOTIFICATIONS_PER_RECORD_MAX);
        for (_, entry) in queue.iter_from(0) {
            if dropped.len() == count {
                break;
            }
            let key = entry.notification.key();
            let is_waiting =
                !self.done.contains(&key) && self.in_flight.get(&key.connection_id) != Some(&key);
            if is_waiting && is_refused(entry.principal()) {
                dropped.push(key);
            }
        }
        ctx.stats.presence_events_dropped += dropped.len() as u64;
        dropped
    }
}
