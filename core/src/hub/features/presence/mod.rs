//! Presence: tells a group's watchers, the members of its companion group, and the application's event
//! handlers who joins and leaves the group. Watchers also learn of its members' metadata, and of who is away.
//!
//! ```text
//! a membership changes --> notification --> leader --> `NotificationsSent` --> message to the watchers
//!                      `-> notification --> leader --> handler --> `NotificationsSent`
//! ```
//!
//! When a record is applied, each change of a member that the hub's rules select for presence makes a
//! notification. Notifications are part of the fold, and are stored in their session's chunk. So all
//! gateways have the same ones, and a new leader continues with those that are left. Only the leader sends
//! them. Its `NotificationsSent` records remove the notifications, and carry the messages for watchers.
//!
//! * `queue`: a queue of notifications. Companion groups and event handlers have one each.
//! * `messages`: sends them to companion groups, and suspends and resumes groups.
//! * `events`: sends them to event handlers.
//! * `members`: the leader's lists of the watched groups' members.
//! * `away`: decides when an unreachable session is away, and when it is back.
//! * `state`: the groups that are too large for presence messages.
//! * `delivery`: applies the messages of a `NotificationsSent` record.

pub mod away;
pub mod delivery;
pub mod events;
mod members;
mod messages;
mod queue;
mod state;

pub use queue::{NotificationEntry, Queue};
pub use state::SuspendedGroups;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::hooks::{AppliedBatch, Feature};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::hub::state::debts::Caused;
use crate::hub::state::session::Session;
use crate::log::{
    Audience, Body, ChunkCheckpoint, EventSubject, MemberState, NotificationKey, Offset,
    PresenceKind, PresenceNotification, SessionRecord,
};
use crate::session::{MemoryBudget, Principal};
use crate::wire::GroupName;
use away::AwayReporter;
use events::EventSender;
use messages::MessageSender;

/// The most notifications that a session's end is charged for, so that a client with very many groups can replace its
/// session without a long wait. Their joins have been charged in full.
const END_NOTIFICATIONS_MAX: usize = 1_000;

/// A hub's presence notifications, and the state of sending them.
#[derive(Debug)]
pub struct Presence {
    /// The notifications for companion groups.
    watcher_queue: Queue,
    /// The notifications for event handlers.
    handler_queue: Queue,
    message_sender: MessageSender,
    event_sender: EventSender,
    pub away: AwayReporter,
    /// True once the hub has had a notification or a presence rule. Until then, `after_batch` does nothing.
    is_used: bool,
    /// The offset of the last record that had been applied completely at the last `after_batch`.
    applied: Option<Offset>,
    /// The number of removed notifications for event handlers that had outlived an emptying of the hub.
    erasure_requests: u64,
}

impl Feature for Presence {
    fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            watcher_queue: Queue::new(budget.hub_state(), budget.hub()),
            handler_queue: Queue::new(budget.notifications(), budget.hub()),
            message_sender: MessageSender::default(),
            event_sender: EventSender::default(),
            away: AwayReporter::default(),
            is_used: false,
            applied: None,
            erasure_requests: 0,
        }
    }

    fn is_idle(&self) -> bool {
        self.watcher_queue.len() + self.handler_queue.len() == 0
    }

    /// Makes the notifications for the members that a record has changed, and for the sessions that it has opened
    /// or ended.
    #[inline]
    fn apply_session_changes(&mut self, ctx: &mut ApplyContext) {
        if ctx.sessions.has_membership_changes() || !ctx.changes().is_empty() {
            self.notify_of_memberships(ctx);
        }
    }

    /// Completes a record:
    ///
    /// * `Emptied` drops the notifications for watchers, so that no later watcher learns of the sessions that it has ended.
    /// * `NotificationsSent` removes the notifications that it lists from the queues. If the record resumes a
    ///   group, that group's watchers have missed changes, so they get a new list of members.
    #[inline]
    fn finish_record(&mut self, ctx: &mut ApplyContext) {
        if ctx.record.body.empties_hub() {
            self.watcher_queue.remove_up_to(ctx.offset);
            return;
        }
        let Body::NotificationsSent(sent) = &ctx.record.body else {
            return;
        };
        for key in &sent.removed_for_watchers {
            self.watcher_queue.remove(key);
        }
        for key in &sent.removed_for_handlers {
            if let Some(time) = self.handler_queue.time_of(key)
                && ctx.hub_state().is_emptied_since(time)
            {
                self.erasure_requests += 1;
            }
            self.handler_queue.remove(key);
        }
        if !sent.changes_suspension {
            return;
        }
        match sent.messages.first() {
            // The record suspends the group. Members may have left while the record was in flight, so the
            // group may already be small enough to be resumed.
            Some(message) if message.is_suspended => {
                self.message_sender.consider_resuming(&message.group)
            }
            Some(message) => self.refresh_watchers(ctx, &message.companion),
            None => {}
        }
    }

    fn add_chunks(&self, chunks: &mut BTreeSet<u16>) {
        chunks.extend(self.watcher_queue.chunks());
        chunks.extend(self.handler_queue.chunks());
    }

    /// Adds the notifications in `chunk` to that chunk's checkpoint.
    fn save_chunk(&self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        checkpoint.presence_messages = self.watcher_queue.in_chunk(chunk).cloned().collect();
        checkpoint.presence_events = self.handler_queue.in_chunk(chunk).cloned().collect();
    }

    /// Takes the notifications out of a chunk's checkpoint.
    fn restore_chunk(&mut self, _: u16, checkpoint: &mut ChunkCheckpoint) {
        for stored in checkpoint.presence_messages.drain(..) {
            self.watcher_queue.insert(stored, None);
        }
        for stored in checkpoint.presence_events.drain(..) {
            self.handler_queue.insert(stored, None);
        }
        self.is_used |= !self.is_idle();
    }

    #[inline]
    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        if let Change::Ended(ended) = change {
            away::cancel_timer(ctx, ended.key, ended.session.features.away_at.as_deref());
        } else if let Change::BootsChanged { .. } = change
            && !ctx.role.leads(ctx.state)
        {
            // If this boot has resigned, it may lead again, and must then start from the queues.
            self.message_sender.drop_lists();
            self.event_sender.restart();
        }
    }

    /// New rules may watch the groups of sessions that are unreachable.
    #[inline]
    fn on_applied(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if matches!(validated.record.body, Body::Configured(_)) && validated.takes_effect() {
            for key in ctx.sessions.keys_where(|session| !session.is_away) {
                away::review(ctx, key);
            }
        }
    }

    /// Handles a record that this gateway has proposed, once it has been read back. If it is a
    /// `NotificationsSent` record, the sender that proposed it, `event_sender` or `message_sender`, may
    /// propose its next one.
    #[inline]
    fn on_resolved(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if let Body::Session(SessionRecord::Away { connection_id, .. }) = &validated.record.body {
            return self.away.on_resolved(ctx, connection_id);
        }
        let Body::NotificationsSent(sent) = &validated.record.body else {
            return;
        };
        if !sent.removed_for_handlers.is_empty() {
            return self.event_sender.on_resolved();
        }
        self.message_sender.on_resolved();
        if validated.takes_effect() {
            ctx.stats.presence_messages += sent.messages.len() as u64;
            ctx.stats.presence_suspensions +=
                u64::from(matches!(sent.suspension(), Some((_, true))));
        }
    }

    /// Sends notifications, on the leader.
    #[inline]
    fn after_batch(&mut self, ctx: &mut LiveContext, batch: AppliedBatch) {
        if self.is_used || !ctx.state.rules.current().presence.is_empty() {
            self.away.after_batch(ctx);
            self.applied = batch.applied;
            self.send(ctx);
        }
    }
}

impl Presence {
    /// Returns the number of notifications for event handlers.
    pub fn pending_events(&self) -> usize {
        self.handler_queue.len()
    }

    pub fn erasure_requests(&self) -> u64 {
        self.erasure_requests
    }

    fn notify_of_memberships(&mut self, ctx: &mut ApplyContext) {
        let changes = ctx.sessions.take_membership_changes();
        if !ctx.rules().has_presence() {
            return;
        }
        let mut caused = Caused::default();
        let mut principal = None;
        let mut notify = |subject: &EventSubject, group: &GroupName, kind, member: MemberState| {
            let user_id = subject.identity.user_id.as_ref();
            let user_bytes = user_id.map_or(0, |user_id| user_id.as_str().len());
            let bytes = user_bytes + group.as_str().len() + member.metadata.bytes();
            if self.notify(ctx, subject, group, kind, member) {
                caused.add_notification(bytes);
                principal.get_or_insert_with(|| Principal::of_session(&subject.identity));
            }
        };
        for (subject, group, kind, member) in changes {
            notify(&subject, &group, kind, member);
        }
        for change in ctx.changes() {
            let (session, kind) = if let Change::Added(key) = change {
                (ctx.sessions.peek(*key), PresenceKind::Joined)
            } else if let Change::Ended(ended) = change {
                (Some(&ended.session), PresenceKind::Left)
            } else {
                continue;
            };
            let Some(session) = session else { continue };
            let subject = session.event_subject();
            for group in session.groups.iter() {
                notify(&subject, group, kind, session.member_state(group));
            }
        }
        // The other records that change members are the application's, or those of gateways. An outage makes all of
        // a user's sessions go away and come back, which it can't help.
        let body = &ctx.record.body;
        let is_by_client = if let Body::Session(record) = body {
            !matches!(record, SessionRecord::Away { .. })
        } else {
            body.renewal().is_some()
        };
        if let Some(principal) = principal
            && is_by_client
        {
            if matches!(body, Body::Session(SessionRecord::Ended { .. })) {
                caused.notifications = caused.notifications.min(END_NOTIFICATIONS_MAX);
            }
            ctx.report(Change::Caused(principal, caused));
        }
    }

    /// Makes the notifications for a change of one member of `group`:
    ///
    /// * One for event handlers, if it is a join or a leave, and the rules ask for this event.
    /// * If `group` is watched: one for its watchers, unless it is suspended. Suspended or not, the change is
    ///   also entered into its list of members.
    /// * If the session has joined a companion group: one for the session itself, as a new watcher. It will
    ///   get the list of the watched group's members, or be told that the watched group is suspended. If it
    ///   leaves before that, the notification is removed.
    ///
    /// A hidden session causes only the last kind. Returns true if it has made any.
    fn notify(
        &mut self,
        ctx: &ApplyContext,
        subject: &EventSubject,
        group: &GroupName,
        kind: PresenceKind,
        mut member: MemberState,
    ) -> bool {
        let count_before = self.watcher_queue.pushed_count() + self.handler_queue.pushed_count();
        let rules = ctx.rules();
        let is_join = kind == PresenceKind::Joined;
        let is_leave = kind == PresenceKind::Left;
        let is_shown = !subject.identity.is_hidden;
        if is_shown && (is_join || is_leave) && rules.has_presence_event(group.as_str(), is_join) {
            self.handler_queue
                .push(notification(ctx, subject.clone(), group, kind), None);
            self.is_used = true;
        }
        if is_shown && rules.presence_rule(group.as_str()).is_some() {
            let is_suspended = ctx.hub_state().presence.contains(group);
            let identity = &subject.identity;
            if is_join {
                self.away.on_joined(&identity.connection_id);
            } else if is_leave {
                member = MemberState::default();
            }
            let members =
                self.message_sender
                    .on_membership(group, identity, &member, kind, is_suspended);
            if !is_suspended {
                self.push_for_message(ctx, subject, group, kind, member, members);
            }
        } else if is_leave && let Some(watched) = watched_by(ctx, group) {
            self.watcher_queue
                .remove_list(&subject.identity.connection_id, &watched);
        } else if is_join && let Some(watched) = watched_by(ctx, group) {
            let is_suspended = ctx.hub_state().presence.contains(&watched);
            let kind = if is_suspended {
                PresenceKind::Suspended
            } else {
                PresenceKind::Present
            };
            self.push_for_message(ctx, subject, &watched, kind, MemberState::default(), None);
        }
        self.watcher_queue.pushed_count() + self.handler_queue.pushed_count() > count_before
    }

    /// Queues a notification for the watchers of `group`. For `Present` and `Suspended`, `subject` is the one
    /// watcher that gets the message. For the other kinds, it is the member that has changed, `member` is its new
    /// state, and `members` is the group's number of members afterwards, if this gateway knows it.
    fn push_for_message(
        &mut self,
        ctx: &ApplyContext,
        subject: &EventSubject,
        group: &GroupName,
        kind: PresenceKind,
        member: MemberState,
        members: Option<usize>,
    ) {
        // Messages don't use the connection state, which may be large.
        let subject = EventSubject {
            identity: subject.identity.clone(),
            state: None,
        };
        let notification = PresenceNotification {
            member,
            ..notification(ctx, subject, group, kind)
        };
        self.watcher_queue.push(notification, members);
        self.is_used = true;
    }

    /// Makes a notification for each watcher in `companion`, so that the watcher gets a new list of members.
    /// Does nothing if `companion` is not a companion group.
    fn refresh_watchers(&mut self, ctx: &ApplyContext, companion: &GroupName) {
        let Some(watched) = watched_by(ctx, companion) else {
            return;
        };
        // A suspended group has no list, and the notification would replace the one that tells a new watcher so.
        if ctx.hub_state().presence.contains(&watched) {
            return;
        }
        let watchers = ctx.sessions.keys_in(&Audience::Group(companion.clone()));
        for subject in watchers
            .iter()
            .filter_map(|key| ctx.sessions.peek(*key))
            .map(Session::event_subject)
        {
            let member = MemberState::default();
            self.push_for_message(ctx, &subject, &watched, PresenceKind::Present, member, None);
        }
    }

    /// Applies a change of rules. The change may have turned ordinary groups into companion groups, so every
    /// watcher gets a new list of members.
    pub fn apply_configured(&mut self, ctx: &ApplyContext) {
        self.message_sender.drop_lists();
        if !ctx.rules().current().presence.is_empty() {
            for group in ctx.sessions.group_names() {
                self.refresh_watchers(ctx, group);
            }
        }
    }

    /// Sends the lists that have waited for `principal` to be within its rate.
    pub fn on_timer(&mut self, ctx: &mut LiveContext, principal: Principal) {
        self.watcher_queue.end_deferral(principal);
        self.send(ctx);
    }

    fn send(&mut self, ctx: &mut LiveContext) {
        self.is_used = true;
        if let Some(applied) = self.applied
            && ctx.role.leads(ctx.state)
        {
            self.message_sender
                .send(ctx, &mut self.watcher_queue, applied);
            self.event_sender.send(ctx, &self.handler_queue);
        }
    }

    /// Notes that the events of these notifications are done, which means that they need no further
    /// attempt. Then starts further events, and proposes the removal of the done notifications. Does nothing
    /// unless this gateway is the leader.
    pub fn on_events_done(&mut self, ctx: &mut LiveContext, keys: Vec<NotificationKey>) {
        if ctx.role.leads(ctx.state) {
            for key in keys {
                self.event_sender.on_done(ctx, &self.handler_queue, key);
            }
            self.event_sender.send(ctx, &self.handler_queue);
        }
    }
}

/// Builds a notification that is caused by the record being applied. Its `index`, which numbers the
/// notifications that one record causes for one session, is set later by `Queue::push`.
fn notification(
    ctx: &ApplyContext,
    subject: EventSubject,
    group: &GroupName,
    kind: PresenceKind,
) -> PresenceNotification {
    PresenceNotification {
        subject,
        offset: ctx.offset,
        index: 0,
        time: ctx.time,
        kind,
        group: group.clone(),
        member: MemberState::default(),
    }
}

/// Returns the group that `companion` is the companion group of, if any.
fn watched_by(ctx: &ApplyContext, companion: &GroupName) -> Option<GroupName> {
    GroupName::new(ctx.rules().watched_by(companion.as_str())?).ok()
}
