//! Azure's group state: a member sets a map of strings, and the group's subscribers get a snapshot, and then each change.
//!
//! It works like presence, with a queue of its own. The fold turns each change into a notification, and the leader turns
//! the notifications into messages:
//!
//! ```text
//! set, leave or end --> `Updated` --> leader --> `GroupStatesSent` --> update, to all subscribers
//! subscribe         --> `Present` --> leader --> `GroupStatesSent` --> snapshot, to that subscriber
//! ```
//!
//! A snapshot may already include changes whose updates follow it. A client tells by their `updatedAt`.

pub mod requests;
mod sender;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::hooks::{AppliedBatch, Feature};
use super::presence::Queue;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::hub::state::debts::Caused;
use crate::hub::state::session::Session;
use crate::log::{
    Body, ChunkCheckpoint, EventSubject, GroupStateChange, MemberState, Offset, PresenceKind,
    PresenceNotification, SessionIdentity, SessionRecord, Time,
};
use crate::session::{MemoryBudget, Principal, StatePermission};
use crate::wire::{GroupName, GroupState, Sender};
use sender::StateSender;

/// A hub's unsent snapshots and updates.
#[derive(Debug)]
pub struct GroupStates {
    queue: Queue,
    sender: StateSender,
    /// The offset of the last record that had been applied completely at the last `after_batch`.
    applied: Option<Offset>,
}

impl Feature for GroupStates {
    fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            queue: Queue::new(budget.hub_state(), budget.hub()),
            sender: StateSender::default(),
            applied: None,
        }
    }

    fn is_idle(&self) -> bool {
        self.queue.len() == 0
    }

    /// Clears the states of the members that a record has taken out of their groups.
    #[inline]
    fn apply_session_changes(&mut self, ctx: &mut ApplyContext) {
        if ctx.sessions.has_membership_changes() || !ctx.changes().is_empty() {
            self.clear_states_of_leavers(ctx);
        }
    }

    #[inline]
    fn finish_record(&mut self, ctx: &mut ApplyContext) {
        if let Body::GroupStatesSent(sent) = &ctx.record.body {
            sent.removed.iter().for_each(|key| self.queue.remove(key));
        } else if ctx.record.body.empties_hub() {
            self.queue.remove_up_to(ctx.offset);
        }
    }

    fn add_chunks(&self, chunks: &mut BTreeSet<u16>) {
        chunks.extend(self.queue.chunks());
    }

    fn save_chunk(&self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        checkpoint.state_notifications = self.queue.in_chunk(chunk).cloned().collect();
    }

    fn restore_chunk(&mut self, _: u16, checkpoint: &mut ChunkCheckpoint) {
        for stored in checkpoint.state_notifications.drain(..) {
            self.queue.insert(stored, None);
        }
    }

    #[inline]
    fn on_resolved(&mut self, _: &mut LiveContext, validated: &ValidatedRecord) {
        if let Body::GroupStatesSent(_) = validated.record.body {
            self.sender.on_resolved(validated.takes_effect());
        }
    }

    #[inline]
    fn after_batch(&mut self, ctx: &mut LiveContext, batch: AppliedBatch) {
        if !self.is_idle() {
            self.applied = batch.applied;
            self.send(ctx);
        }
    }
}

impl GroupStates {
    /// Applies a request of the record's session.
    pub fn apply(&mut self, ctx: &mut ApplyContext, group: &GroupName, change: &GroupStateChange) {
        let Some(key) = ctx.session else {
            return;
        };
        let Some(mut session) = ctx.sessions.get(key) else {
            return;
        };
        let identity = session.identity.clone();
        match change {
            GroupStateChange::Set(state) => {
                if session.groups.contains(group) {
                    self.set(ctx, key, group, state.clone());
                }
            }
            GroupStateChange::Subscribe(_) => {
                session.set_state_subscribed(group, true);
                let notification = update_of(ctx, &identity, group, None, ctx.time);
                let kind = PresenceKind::Present;
                self.queue.push(
                    PresenceNotification {
                        kind,
                        ..notification
                    },
                    None,
                );
            }
            GroupStateChange::Unsubscribe => {
                // After a resume, the SDK would take an old update for one of its next subscription.
                skip_waiting(&session, |other| other == group);
                session.set_state_subscribed(group, false);
            }
        }
        let mut caused = Caused::default();
        caused.add_notification(group.as_str().len() + change.state_bytes());
        ctx.report(Change::Caused(Principal::of_session(&identity), caused));
    }

    /// Sends the snapshots that have waited for `principal` to be within its rate.
    pub fn on_timer(&mut self, ctx: &mut LiveContext, principal: Principal) {
        self.queue.end_deferral(principal);
        self.send(ctx);
    }

    fn send(&mut self, ctx: &mut LiveContext) {
        if let Some(applied) = self.applied
            && ctx.role.leads(ctx.state)
        {
            self.sender.send(ctx, &mut self.queue, applied);
        }
    }

    /// Replaces or clears a session's state, and tells the subscribers.
    fn set(
        &mut self,
        ctx: &mut ApplyContext,
        key: SessionKey,
        group: &GroupName,
        state: Option<GroupState>,
    ) {
        let now = ctx.time;
        let Some(mut session) = ctx.sessions.get(key) else {
            return;
        };
        let Some(time) = session.set_group_state(group, state.clone(), now) else {
            return;
        };
        let identity = session.identity.clone();
        let update = update_of(ctx, &identity, group, state, time);
        self.queue.push(update, None);
    }

    fn clear_states_of_leavers(&mut self, ctx: &mut ApplyContext) {
        for (key, group) in ctx.sessions.leavers_with_state() {
            self.set(ctx, key, &group, None);
        }
        for change in ctx.changes() {
            if let Change::Ended(ended) = change
                && let Some(states) = &ended.session.features.group_states
            {
                let time = states.next_time(ctx.time);
                for group in states.own().keys() {
                    let update = update_of(ctx, &ended.session.identity, group, None, time);
                    self.queue.push(update, None);
                }
            }
        }
    }
}

fn update_of(
    ctx: &ApplyContext,
    identity: &SessionIdentity,
    group: &GroupName,
    group_state: Option<GroupState>,
    time: Time,
) -> PresenceNotification {
    PresenceNotification {
        subject: EventSubject {
            identity: identity.clone(),
            state: None,
        },
        offset: ctx.offset,
        index: 0,
        time,
        kind: PresenceKind::Updated,
        group: group.clone(),
        member: MemberState {
            group_state,
            ..MemberState::default()
        },
    }
}

/// Delivers the messages of a `GroupStatesSent` record from index `next_part` on, until the batch has no steps left, and
/// updates `next_part`. Returns true once no message is left.
pub fn advance(ctx: &mut ApplyContext, next_part: &mut u32) -> bool {
    let Body::GroupStatesSent(sent) = &ctx.record.body else {
        return true;
    };
    while let Some(message) = sent.messages.get(*next_part as usize) {
        if !ctx.sessions.has_steps_left() {
            return false;
        }
        let subscribers = ctx.sessions.state_index().subscribers.of(&message.group);
        let keys: Vec<SessionKey> = if message.recipients.is_empty() {
            subscribers.values().copied().collect()
        } else {
            let named = message.recipients.iter();
            named
                .filter_map(|id| subscribers.get(id).copied())
                .collect()
        };
        ctx.deliver(
            MessageSource::GroupStates(&sent.messages),
            *next_part,
            &keys,
        );
        for key in keys {
            if let Some(session) = ctx.sessions.get(key)
                && let Some(writer) = session
                    .outbox
                    .lock()
                    .on_states_delivered(message.items.len())
            {
                writer.wake();
            }
        }
        *next_part += 1;
    }
    true
}

/// Ends the subscriptions that the session's new token does not allow, and skips what waits from them.
pub fn apply_renewal(ctx: &mut ApplyContext, key: SessionKey) {
    let Some(mut session) = ctx.sessions.get(key) else {
        return;
    };
    let Some(states) = &session.features.group_states else {
        return;
    };
    let permissions = &session.permissions;
    let is_lost = |group: &GroupName| !permissions.allows_state(StatePermission::Get, group);
    let lost: Vec<GroupName> = states
        .subscribed()
        .iter()
        .filter(|group| is_lost(group))
        .cloned()
        .collect();
    skip_waiting(&session, is_lost);
    for group in &lost {
        session.set_state_subscribed(group, false);
    }
}

/// Skips the unacknowledged snapshots and updates of some groups.
fn skip_waiting(session: &Session, is_skipped: impl Fn(&GroupName) -> bool) {
    session.outbox.lock().skip(|waiting| {
        let message = waiting.message();
        message.is_group_states()
            && matches!(&message.sender, Sender::Group { group, .. } if is_skipped(group))
    });
}

/// Returns true if `body` is a subscription that a renewal has overtaken, and that the new token does not allow.
#[inline]
pub fn forbids_subscription(session: &Session, body: &Body) -> bool {
    let Body::Session(SessionRecord::GroupState {
        group,
        change: GroupStateChange::Subscribe(token_id),
        ..
    }) = body
    else {
        return false;
    };
    // Only a renewal's roles are the same on every gateway, because an older build's checkpoint lacks these.
    session.features.token.current().id != *token_id
        && !session
            .permissions
            .allows_state(StatePermission::Get, group)
}
