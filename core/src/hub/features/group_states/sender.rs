//! Turns notifications into snapshots and updates. Runs on the leader.
//!
//! At most one record is in flight, so the messages stay in order. Groups take turns. A snapshot that is too large for one
//! record goes on in updates for its subscriber alone.

use std::ops::Bound;

use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::features::presence::{NotificationEntry, Queue};
use crate::hub::state::context::LiveContext;
use crate::hub::state::debts::{Caused, LOAD_MAX, delivery_cost};
use crate::log::{
    Body, GroupStatesMessage, GroupStatesSent, NotificationKey, Offset, PresenceKind,
    PresenceNotification, SessionIdentity, Time,
};
use crate::wire::{ConnectionId, GroupName, GroupState, UserId, encode_group_state_item};

/// The maximum number of notifications in one record.
const NOTIFICATIONS_PER_RECORD_MAX: usize = 1_000;
/// An upper bound for the bytes that a notification adds to a record, apart from its group's name and its items.
const NOTIFICATION_BYTES: usize = 192;

#[derive(Debug, Default)]
pub struct StateSender {
    /// True while a record of this sender is in flight.
    is_appending: bool,
    /// The group that has had the last turn.
    last_group: Option<GroupName>,
    /// The notification of a snapshot that is partly sent, and its last member so far.
    unfinished: Option<(NotificationKey, ConnectionId)>,
}

impl StateSender {
    /// Notes that the record in flight is resolved.
    pub fn on_resolved(&mut self, takes_effect: bool) {
        self.is_appending = false;
        if !takes_effect {
            self.unfinished = None;
        }
    }

    /// Proposes the next record, unless one is in flight or there is nothing to do. `applied` is the offset of the last
    /// record that has been applied completely.
    pub fn send(&mut self, ctx: &mut LiveContext, queue: &mut Queue, applied: Offset) {
        if self.is_appending {
            return;
        }
        let limit = ctx.config.response_bytes_max;
        let mut builder = RecordBuilder {
            // The last item may exceed it.
            bytes_max: limit.min(ctx.config.outbox.bytes_max / 2) / 2,
            ctx,
            sent: GroupStatesSent::default(),
            bytes: 0,
            fold_cost: 0,
        };
        let mut deferred = Vec::new();
        let unfinished = self.unfinished.take();
        let resumed = unfinished.and_then(|(key, last)| Some((queue.get(&key)?, last)));
        if let Some((entry, last)) = resumed {
            self.unfinished = builder.add_snapshot(entry, Some(last));
        } else {
            for (number, entry) in queue.in_turns(self.last_group.clone()) {
                let notification = &entry.notification;
                if builder.is_full() {
                    break;
                }
                // The record that caused it is only partly applied.
                if notification.offset > applied {
                    continue;
                }
                if notification.kind != PresenceKind::Present {
                    builder.add_update(entry);
                } else if builder.must_wait(entry) {
                    deferred.push(number);
                } else {
                    self.unfinished = builder.add_snapshot(entry, None);
                }
                self.last_group = Some(notification.group.clone());
            }
        }
        let sent = builder.sent;
        for number in deferred {
            queue.defer(number);
        }
        if sent != GroupStatesSent::default() {
            self.is_appending = true;
            ctx.stats.group_state_messages += sent.messages.len() as u64;
            ctx.propose_as_leader(Body::GroupStatesSent(sent), Purpose::Background);
        }
    }
}

struct RecordBuilder<'a, 'hub> {
    ctx: &'a mut LiveContext<'hub>,
    sent: GroupStatesSent,
    /// The size at which the record is full, and its size so far, in bytes.
    bytes_max: usize,
    bytes: usize,
    /// The cost of the deliveries so far.
    fold_cost: usize,
}

impl RecordBuilder<'_, '_> {
    fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
            || self.sent.removed.len() >= NOTIFICATIONS_PER_RECORD_MAX
            || self.fold_cost >= LOAD_MAX / 2
    }

    /// Returns true, and sets a timer, if the subscriber has caused too many bytes for another snapshot now.
    fn must_wait(&mut self, entry: &NotificationEntry) -> bool {
        let ready_at = self.ctx.debts.rates.caused_ready_at(entry.principal());
        let must_wait = ready_at > self.ctx.now;
        if must_wait {
            let timer = Timer::Feature(FeatureTimer::Lists(entry.principal()));
            self.ctx.timers.set(ready_at, timer);
        }
        must_wait
    }

    fn add_update(&mut self, entry: &NotificationEntry) {
        let PresenceNotification {
            subject,
            group,
            member,
            time,
            ..
        } = &entry.notification;
        self.remove(entry);
        // A session that subscribes later gets this state in its snapshot.
        let subscribers = self.ctx.sessions.state_index().subscribers.of(group).len();
        if subscribers > 0 {
            let item = item_of(&subject.identity, member.group_state.as_ref(), *time);
            self.bytes += item.len();
            self.push(entry, Vec::new(), false, &[item], subscribers);
        }
    }

    /// Adds a snapshot, or its members `after` one that was sent. Returns what remains if the record becomes full.
    fn add_snapshot(
        &mut self,
        entry: &NotificationEntry,
        after: Option<ConnectionId>,
    ) -> Option<(NotificationKey, ConnectionId)> {
        let group = &entry.notification.group;
        let key = entry.notification.key();
        let index = self.ctx.sessions.state_index();
        if !index.subscribers.of(group).contains_key(&key.connection_id) {
            self.remove(entry);
            return None;
        }
        let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut members = index
            .members
            .of(group)
            .range::<ConnectionId, _>((start, Bound::Unbounded));
        let mut items = Vec::new();
        let mut last = None;
        for (id, member) in members.by_ref() {
            let member = &self.ctx.sessions[*member];
            let states = member.features.group_states.as_ref();
            if let Some((state, time)) = states.and_then(|states| states.own().get(group)) {
                let item = item_of(&member.identity, Some(state), *time);
                self.bytes += item.len();
                items.push(item);
            }
            if self.bytes >= self.bytes_max {
                last = Some(id.clone());
                break;
            }
        }
        let last = last.filter(|_| members.next().is_some());
        let recipients = vec![key.connection_id.clone()];
        self.push(entry, recipients, after.is_none(), &items, 1);
        if last.is_none() {
            self.remove(entry);
        }
        Some((key, last?))
    }

    fn remove(&mut self, entry: &NotificationEntry) {
        self.bytes += NOTIFICATION_BYTES + entry.notification.group.as_str().len();
        self.sent.removed.push(entry.notification.key());
    }

    /// Adds a message for `receivers` sessions, and charges it to the notification's principal.
    fn push(
        &mut self,
        entry: &NotificationEntry,
        recipients: Vec<ConnectionId>,
        is_snapshot: bool,
        items: &[String],
        receivers: usize,
    ) {
        let items = format!("[{}]", items.join(","));
        let cost = delivery_cost(receivers);
        self.fold_cost += cost;
        let caused = Caused::cost(items.len() + cost);
        let rates = &mut self.ctx.debts.rates;
        rates.charge_caused(self.ctx.now, entry.principal(), caused);
        self.sent.messages.push(GroupStatesMessage {
            group: entry.notification.group.clone(),
            recipients,
            is_snapshot,
            items: items.into(),
        });
    }
}

fn item_of(member: &SessionIdentity, state: Option<&GroupState>, time: Time) -> String {
    let user_id = member.user_id.as_ref().map(UserId::as_str);
    encode_group_state_item(member.connection_id.as_str(), user_id, state, time.0)
}
