//! Turns notifications into messages for companion groups, and suspends and resumes groups. Runs on the
//! leader.
//!
//! The *directory* lists the members of the watched groups across all shards. Each shard first *fills* its
//! *part* of the directory with the members among its own sessions, and then enters each join and leave.
//!
//! The messages go into the log in `NotificationsSent` records. Each shard has at most one such record in
//! flight, and retries it until it is stored, so the messages about one session stay in order. The
//! notifications that arrive meanwhile share the next record.
//!
//! Messages of different shards may overtake each other. So that a watcher can order them, each message about
//! members carries an offset, `at`:
//!
//! * A message about a join or a leave has the offset of that change.
//! * A list of members includes all changes up to its `at`, which is never before the offset at which the
//!   list's recipient became a watcher.
//!
//! So a watcher learns of every change: of those up to the list's `at` from the list, and of later ones from
//! their own messages.

use std::collections::{BTreeMap, BTreeSet};

use super::directory::{Directory, DirectoryGuard, Part, member_json};
use super::queue::{Entry, Queue};
use crate::hub::timer::FeatureTimer;
use crate::hub::{LiveContext, Purpose, Timer};
use crate::log::{Body, NotificationsSent, Offset, PresenceKind, PresenceMessage, SessionIdentity};
use crate::wire::GroupName;

/// The maximum number of notifications in one record.
const NOTIFICATIONS_PER_RECORD_MAX: usize = 1_000;
/// An upper bound for the size of a message that lists a group's members, not counting the list, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 96;
/// An upper bound for the bytes that a notification adds to a record, apart from names and JSON.
const NOTIFICATION_OVERHEAD_BYTES: usize = 48;
/// The interval at which a shard checks if the other shards have caught up with it, in milliseconds.
const CATCH_UP_POLL_MS: u64 = 2;

/// One shard's state for sending presence messages.
#[derive(Debug, Default)]
pub struct MessageSender {
    directory: Directory,
    /// The offset at which this shard filled its part of the directory under the current rules. `None` if it
    /// has not, as on gateways other than the leader.
    filled_at: Option<Offset>,
    /// The offset of the last record that this shard has applied completely.
    applied: Offset,
    /// Suspended groups that may have become small enough to be resumed.
    resume_candidates: BTreeSet<GroupName>,
    /// True while a `NotificationsSent` record that this sender has proposed is in flight.
    is_appending: bool,
    /// True while the timer is set that checks if the other shards have caught up.
    has_timer: bool,
}

impl MessageSender {
    pub fn new(directory: Directory) -> Self {
        Self {
            directory,
            ..Self::default()
        }
    }

    /// Enters a join or leave of a watched group into the directory, and returns the group's new number of
    /// members. `is_suspended` is true if the group is suspended, in which case a leave makes it a candidate
    /// for resuming. Does nothing and returns `None` if this shard has not filled its part of the directory.
    pub fn on_membership(
        &mut self,
        group: &GroupName,
        member: &SessionIdentity,
        is_join: bool,
        is_suspended: bool,
    ) -> Option<usize> {
        self.filled_at?;
        if is_suspended && !is_join {
            self.consider_resuming(group);
        }
        let mut directory = self.directory.lock();
        if is_join {
            directory.own_part().insert(group, member);
        } else {
            directory.own_part().remove(group, &member.connection_id);
        }
        Some(directory.count(group))
    }

    /// Notes that a suspended group may have become small enough to be resumed. Its size is checked before
    /// the next record is built.
    pub fn consider_resuming(&mut self, group: &GroupName) {
        if self.filled_at.is_some() {
            self.resume_candidates.insert(group.clone());
        }
    }

    /// Marks this shard's part of the directory as outdated, because new rules may watch other groups.
    pub fn on_configured(&mut self) {
        self.filled_at = None;
    }

    /// Notes in the directory how far this shard has applied the log, and fills its part first if necessary.
    /// Filling the part also makes every suspended group a candidate for resuming.
    pub fn on_applied(&mut self, ctx: &LiveContext, applied: Offset) {
        self.applied = applied;
        if self.filled_at.is_none() {
            let mut part = Part::default();
            let rules = ctx.state.rules();
            for (group, members) in ctx.sessions.groups() {
                if rules.presence_rule(group.as_str()).is_some() {
                    members
                        .keys()
                        .for_each(|key| part.insert(group, &ctx.sessions[*key].identity));
                }
            }
            *self.directory.lock().own_part() = part;
            self.filled_at = Some(applied);
            self.resume_candidates = ctx.state.suspended_groups().iter().cloned().collect();
        }
        self.directory.lock().own_part().applied = Some(applied);
    }

    /// Notes that the record in flight is resolved, so that the next one may be proposed.
    pub fn on_resolved(&mut self) {
        self.is_appending = false;
    }

    pub fn on_timer(&mut self, ctx: &mut LiveContext, queue: &Queue) {
        self.has_timer = false;
        if ctx.role.leads(ctx.state) {
            self.send(ctx, queue);
        }
    }

    /// Proposes the next record, unless one is in flight or there is nothing to do. The record can be built
    /// only when all shards have updated the directory far enough. If one lags, sets a timer to try again.
    pub fn send(&mut self, ctx: &mut LiveContext, queue: &Queue) {
        let has_work = |sender: &Self| queue.len() > 0 || !sender.resume_candidates.is_empty();
        if self.is_appending || !has_work(self) {
            return;
        }
        if let Some(sent) = self.next_record(ctx, queue) {
            self.is_appending = true;
            ctx.propose(Body::NotificationsSent(sent), Purpose::Background);
        } else if has_work(self) && !std::mem::replace(&mut self.has_timer, true) {
            ctx.timers.set(
                ctx.now.plus_ms(CATCH_UP_POLL_MS),
                Timer::Feature(FeatureTimer::Presence),
            );
        }
    }

    /// Returns a record that resumes a group, or else one for the oldest notifications. Returns `None` if
    /// there is no such work, or if the directory is not up to date: some shard's part has not reached
    /// `filled_at`, or the offset of the oldest notification.
    fn next_record(&mut self, ctx: &LiveContext, queue: &Queue) -> Option<NotificationsSent> {
        let filled_at = self.filled_at?;
        let directory = self.directory.lock();
        // Without presence rules, the other shards may have stopped updating the directory. There is no need
        // to wait for them, because the record then has no messages and only removes notifications.
        let has_rules = !ctx.state.rules().current().presence.is_empty();
        let at = if has_rules {
            directory.applied().filter(|at| *at >= filled_at)?
        } else {
            self.applied
        };
        let bytes_max = ctx
            .config
            .response_bytes_max
            .min(ctx.config.outbox.bytes_max / 2);
        let builder = RecordBuilder {
            ctx,
            directory,
            at,
            bytes_max,
        };
        while let Some(group) = self.resume_candidates.pop_first() {
            if ctx.state.suspended_groups().contains(&group)
                && let Some(companion) = builder.companion_of(&group)
                && !builder.is_too_large(&group)
            {
                return Some(builder.suspension(group, companion, false));
            }
        }
        builder.record_for_oldest(queue)
    }
}

/// Builds a record from the locked directory.
struct RecordBuilder<'a> {
    ctx: &'a LiveContext<'a>,
    directory: DirectoryGuard<'a>,
    /// The offset up to which the directory reflects the log's records.
    at: Offset,
    /// The maximum size of a message, and of a record with several notifications, in bytes.
    bytes_max: usize,
}

impl RecordBuilder<'_> {
    /// Returns a group's companion group, or `None` if the group is not watched, or if its name plus the
    /// suffix is too long for a group name.
    fn companion_of(&self, group: &GroupName) -> Option<GroupName> {
        let rule = self.ctx.state.rules().presence_rule(group.as_str())?;
        GroupName::new(&format!("{group}{}", rule.suffix)).ok()
    }

    /// Returns true if a watched group must be suspended.
    fn is_too_large(&self, group: &GroupName) -> bool {
        let rule = self.ctx.state.rules().presence_rule(group.as_str());
        rule.is_some_and(|rule| self.directory.count(group) > rule.members_max as usize)
            || self.directory.list_bytes(group) + MESSAGE_OVERHEAD_BYTES > self.bytes_max
    }

    /// Returns the record that suspends a group if `is_suspended` is true, or else resumes it.
    fn suspension(
        &self,
        group: GroupName,
        companion: GroupName,
        is_suspended: bool,
    ) -> NotificationsSent {
        let json = status_json(if is_suspended { "suspended" } else { "resumed" }).into();
        let message = PresenceMessage {
            group,
            companion,
            recipients: Vec::new(),
            is_suspended,
            json,
        };
        NotificationsSent {
            messages: vec![message],
            changes_suspension: true,
            ..NotificationsSent::default()
        }
    }

    /// Returns a record that sends the messages for the oldest notifications, and removes those
    /// notifications. If the oldest one's group has become too large, returns the record that suspends that
    /// group instead. Returns `None` if the queue is empty, or if the directory does not reflect the oldest
    /// notification's record yet, because its offset is after `self.at`.
    fn record_for_oldest(&self, queue: &Queue) -> Option<NotificationsSent> {
        let mut sent = NotificationsSent::default();
        let mut bytes = 0;
        // For each group, the index in `sent.messages` of the message that lists its members. All watchers
        // that need the list become recipients of that one message.
        let mut lists: BTreeMap<&GroupName, usize> = BTreeMap::new();
        let entries = queue
            .iter_from(0)
            .map(|(_, entry)| entry)
            .take(NOTIFICATIONS_PER_RECORD_MAX);
        for entry in entries.take_while(|entry| entry.notification.offset <= self.at) {
            let key = entry.notification.key();
            let group = &entry.notification.group;
            let kind = entry.notification.kind;
            let is_first = sent.removed_for_watchers.is_empty();
            let is_suspended = self.ctx.state.suspended_groups().contains(group);
            // A `Suspended` notification is meant for a suspended group, and the other kinds for a group that
            // is not. If the group is now in the other state, the notification is outdated and gets no
            // message: the watchers are told when a group is suspended or resumed, and get a new list when it
            // is resumed.
            let is_outdated = is_suspended != (kind == PresenceKind::Suspended);
            let companion = self.companion_of(group).filter(|_| !is_outdated);
            if let Some(companion) = companion
                .clone()
                .filter(|_| !is_suspended && self.is_too_large(group))
            {
                if is_first {
                    return Some(self.suspension(group.clone(), companion, true));
                }
                break;
            }
            let list = lists
                .get(group)
                .copied()
                .filter(|_| kind == PresenceKind::Present);
            let message = companion
                .filter(|_| list.is_none())
                .and_then(|companion| self.message(entry, companion));
            bytes += NOTIFICATION_OVERHEAD_BYTES + 2 * key.connection_id.as_str().len();
            bytes += message.as_ref().map_or(0, |message| {
                message.json.len() + 2 * message.companion.as_str().len()
            });
            if bytes > self.bytes_max && !is_first {
                break;
            }
            if let Some(list) = list.and_then(|index| sent.messages.get_mut(index)) {
                list.recipients.push(key.connection_id.clone());
            } else if kind == PresenceKind::Present && message.is_some() {
                lists.insert(group, sent.messages.len());
            }
            sent.messages.extend(message);
            sent.removed_for_watchers.push(key);
        }
        for PresenceMessage { recipients, .. } in &mut sent.messages {
            // A watcher may have two notifications that ask for the list: one from its join, for example, and
            // one from a change of rules, after which every watcher gets a new list.
            recipients.sort_unstable();
            recipients.dedup();
        }
        (!sent.removed_for_watchers.is_empty()).then_some(sent)
    }

    /// Returns the message for a notification, or `None` if it would exceed `bytes_max`.
    ///
    /// That happens only for the join or leave of a session that has a very long user id and is no longer in
    /// the group. If the session were still a member, the list of members would be too large as well, and the
    /// caller would have suspended the group without calling this function.
    fn message(&self, entry: &Entry, companion: GroupName) -> Option<PresenceMessage> {
        let Entry {
            notification,
            members,
        } = entry;
        let group = &notification.group;
        let identity = &notification.subject.identity;
        let event = notification.kind.name();
        let own_id = || vec![identity.connection_id.clone()];
        let (json, recipients) = match notification.kind {
            PresenceKind::Joined | PresenceKind::Left => {
                let at = notification.offset.0;
                let member = member_json(identity);
                let members = members.unwrap_or_else(|| self.directory.count(group));
                (
                    format!(r#"{{"event":"{event}","at":{at},{member},"members":{members}}}"#),
                    Vec::new(),
                )
            }
            PresenceKind::Present => {
                let at = self.at.0;
                let list = self.directory.list(group);
                (
                    format!(r#"{{"event":"{event}","at":{at},"members":[{list}]}}"#),
                    own_id(),
                )
            }
            PresenceKind::Suspended => (status_json(event), own_id()),
        };
        let is_suspended = notification.kind == PresenceKind::Suspended;
        (json.len() <= self.bytes_max).then(|| PresenceMessage {
            group: group.clone(),
            companion,
            recipients,
            is_suspended,
            json: json.into(),
        })
    }
}

/// Returns the payload of a message that has nothing but its `event`.
fn status_json(event: &str) -> String {
    format!(r#"{{"event":"{event}"}}"#)
}
