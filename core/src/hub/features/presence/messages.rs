//! Turns notifications into messages for companion groups, and suspends and resumes groups. Runs on the
//! leader.
//!
//! The messages go into the log in `NotificationsSent` records. At most one such record is in flight, and it
//! is retried until it is stored, so the messages stay in order. The notifications that arrive meanwhile
//! share the next record. Groups take turns, so one with much to send delays the others by one record. Each message is
//! charged to the principal that caused it, and a list waits while that is above its rate (see `debts`).
//!
//! A list of members may already include changes whose own messages follow it. So each message about members
//! carries an offset, `at`:
//!
//! * A message about one member has the offset of that change, and the member's whole state.
//! * A list of members includes all changes up to its `at`, which is never before the offset at which the
//!   list's recipient became a watcher.
//!
//! So a watcher learns of every change: of those up to the list's `at` from the list, and of later ones from
//! their own messages.

use std::collections::{BTreeMap, BTreeSet};

use super::members::{MemberLists, member_json};
use super::queue::{NotificationEntry, Queue};
use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::state::context::LiveContext;
use crate::hub::state::debts::{Caused, LOAD_MAX, delivery_cost};
use crate::log::{
    Body, MemberState, NotificationsSent, Offset, PRESENCE_SUFFIX, PresenceKind, PresenceMessage,
    SessionIdentity,
};
use crate::wire::GroupName;

/// The maximum number of notifications in one record.
const NOTIFICATIONS_PER_RECORD_MAX: usize = 1_000;
/// An upper bound for the size of a message that lists a group's members, not counting the list, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 96;
/// An upper bound for the bytes that a notification adds to a record, apart from names and JSON.
const NOTIFICATION_OVERHEAD_BYTES: usize = 48;
/// A suspended group is resumed at this percentage of its limits. At the limits themselves, one member that
/// comes and goes would cost every watcher a whole list each time.
const RESUME_PERCENT: usize = 90;

/// The state for sending presence messages.
#[derive(Debug, Default)]
pub struct MessageSender {
    /// `None` on gateways other than the leader, and from a change of rules until the next call of `send`.
    members: Option<MemberLists>,
    /// Suspended groups that may have become small enough to be resumed.
    resume_candidates: BTreeSet<GroupName>,
    /// True while a `NotificationsSent` record that this sender has proposed is in flight.
    is_appending: bool,
    /// The group that has had the last turn.
    last_group: Option<GroupName>,
}

impl MessageSender {
    /// Enters a change of a watched group's member into its list, and returns the group's new number of
    /// members. `is_suspended` is true if the group is suspended, in which case the change makes it a candidate
    /// for resuming. Does nothing and returns `None` if there are no lists.
    pub fn on_membership(
        &mut self,
        group: &GroupName,
        member: &SessionIdentity,
        state: &MemberState,
        kind: PresenceKind,
        is_suspended: bool,
    ) -> Option<usize> {
        let members = self.members.as_mut()?;
        if kind == PresenceKind::Left {
            members.remove(group, &member.connection_id);
        } else {
            members.insert(group, member, state);
        }
        if is_suspended {
            self.resume_candidates.insert(group.clone());
        }
        Some(members.count(group))
    }

    /// Notes that a suspended group may have become small enough to be resumed. Its size is checked before
    /// the next record is built.
    pub fn consider_resuming(&mut self, group: &GroupName) {
        if self.members.is_some() {
            self.resume_candidates.insert(group.clone());
        }
    }

    /// Drops the lists of members, because new rules may watch other groups, or this gateway has resigned.
    pub fn drop_lists(&mut self) {
        self.members = None;
    }

    /// Notes that the record in flight is resolved, so that the next one may be proposed.
    pub fn on_resolved(&mut self) {
        self.is_appending = false;
    }

    /// Proposes the next record, unless one is in flight or there is nothing to do. `applied` is the offset
    /// of the last record that has been applied completely.
    pub fn send(&mut self, ctx: &mut LiveContext, queue: &mut Queue, applied: Offset) {
        if self.members.is_none() {
            self.members = Some(list_members(ctx));
            self.resume_candidates = ctx.state.presence.iter().cloned().collect();
        }
        if self.is_appending {
            return;
        }
        if let Some(sent) = self.next_record(ctx, queue, applied) {
            self.is_appending = true;
            ctx.propose_as_leader(Body::NotificationsSent(sent), Purpose::Background);
        }
    }

    /// Returns a record that resumes a group, or else one for the next notifications. Returns `None` if
    /// there is no such work.
    fn next_record(
        &mut self,
        ctx: &mut LiveContext,
        queue: &mut Queue,
        at: Offset,
    ) -> Option<NotificationsSent> {
        let bytes_max = ctx
            .config
            .response_bytes_max
            .min(ctx.config.outbox.bytes_max / 2);
        let mut builder = RecordBuilder {
            ctx,
            members: self.members.as_ref()?,
            at,
            bytes_max,
            deferred: Vec::new(),
        };
        while let Some(group) = self.resume_candidates.pop_first() {
            if builder.ctx.state.presence.contains(&group)
                && let Some(companion) = builder.companion_of(&group)
                && !builder.exceeds(&group, RESUME_PERCENT)
            {
                return Some(builder.suspension(group, companion, false));
            }
        }
        let sent = builder.record_in_turn(queue, &mut self.last_group);
        for number in builder.deferred {
            queue.defer(number);
        }
        sent
    }
}

/// Lists the current members of all watched groups.
fn list_members(ctx: &LiveContext) -> MemberLists {
    let mut lists = MemberLists::default();
    for (group, members) in ctx.sessions.groups().iter() {
        if ctx.state.rules.presence_rule(group.as_str()).is_none() {
            continue;
        }
        for key in members.keys() {
            let session = &ctx.sessions[*key];
            if !session.identity.is_hidden {
                lists.insert(group, &session.identity, &session.member_state(group));
            }
        }
    }
    lists
}

/// Builds a `NotificationsSent` record.
struct RecordBuilder<'a, 'hub> {
    ctx: &'a mut LiveContext<'hub>,
    members: &'a MemberLists,
    /// The offset of the last record that has been applied completely.
    at: Offset,
    /// The maximum size of a message, and of a record with several notifications, in bytes.
    bytes_max: usize,
    /// The numbers of the notifications that must wait for their principal's rate.
    deferred: Vec<u64>,
}

impl RecordBuilder<'_, '_> {
    /// Returns a group's companion group, or `None` if the group is not watched, or if its name plus the
    /// suffix is too long for a group name.
    fn companion_of(&self, group: &GroupName) -> Option<GroupName> {
        self.ctx.state.rules.presence_rule(group.as_str())?;
        GroupName::new(&format!("{group}{PRESENCE_SUFFIX}")).ok()
    }

    /// Returns true if a watched group's members, or the bytes of their list, exceed `percent` of their limit.
    /// One member is never too many, or a group with a limit of 1 would stay suspended until it is empty.
    fn exceeds(&self, group: &GroupName, percent: usize) -> bool {
        let share = |limit: usize| (limit.saturating_mul(percent) / 100).max(1);
        let rule = self.ctx.state.rules.presence_rule(group.as_str());
        rule.is_some_and(|rule| self.members.count(group) > share(rule.members_max as usize))
            || self.members.list_bytes(group) + MESSAGE_OVERHEAD_BYTES > share(self.bytes_max)
    }

    fn suspended_json(&self, group: &GroupName) -> String {
        let members = self.members.count(group);
        format!(r#"{{"event":"suspended","members":{members}}}"#)
    }

    /// Returns the record that suspends a group if `is_suspended` is true, or else resumes it.
    fn suspension(
        &self,
        group: GroupName,
        companion: GroupName,
        is_suspended: bool,
    ) -> NotificationsSent {
        let json = if is_suspended {
            self.suspended_json(&group).into()
        } else {
            r#"{"event":"resumed"}"#.into()
        };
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

    /// Returns a record that sends the messages for the next notifications, starting with the group after `last_group`, and
    /// removes those notifications. If the first one's group has become too large, returns the record that suspends that
    /// group instead. Returns `None` if no notification is ready.
    fn record_in_turn(
        &mut self,
        queue: &Queue,
        last_group: &mut Option<GroupName>,
    ) -> Option<NotificationsSent> {
        let mut sent = NotificationsSent::default();
        let mut bytes = 0;
        let mut fold_cost = 0;
        // The record's messages, keyed by the numbers of their notifications. They are chosen in a round robin over
        // the groups, but the record must list them in the order in which the notifications were queued.
        let mut messages: BTreeMap<u64, PresenceMessage> = BTreeMap::new();
        // For each group, the number of the message that lists its members. All watchers that need the list become
        // recipients of that one message.
        let mut list_numbers: BTreeMap<&GroupName, u64> = BTreeMap::new();
        for (number, entry) in queue.in_turns(last_group.clone()) {
            if sent.removed_for_watchers.len() == NOTIFICATIONS_PER_RECORD_MAX
                || fold_cost >= LOAD_MAX / 2
            {
                break;
            }
            // The record that caused it is only partly applied.
            if entry.notification.offset > self.at {
                continue;
            }
            let key = entry.notification.key();
            let group = &entry.notification.group;
            let kind = entry.notification.kind;
            let is_first = sent.removed_for_watchers.is_empty();
            let is_suspended = self.ctx.state.presence.contains(group);
            // A `Suspended` notification is meant for a suspended group, and the other kinds for a group that
            // is not. If the group is now in the other state, the notification is outdated and gets no
            // message: the watchers are told when a group is suspended or resumed, and get a new list when it
            // is resumed.
            let is_outdated = is_suspended != (kind == PresenceKind::Suspended);
            let companion = if is_outdated {
                None
            } else {
                self.companion_of(group)
            };
            if let Some(companion) = &companion
                && !is_suspended
                && self.exceeds(group, 100)
            {
                if is_first {
                    return Some(self.suspension(group.clone(), companion.clone(), true));
                }
                break;
            }

            let wants_list = kind == PresenceKind::Present;
            let existing_list = if wants_list {
                list_numbers
                    .get(group)
                    .and_then(|list| messages.get_mut(list))
            } else {
                None
            };
            let needs_new_list = wants_list && companion.is_some() && existing_list.is_none();
            if needs_new_list && self.defer_if_above_rate(number, entry) {
                continue;
            }
            let message = match companion {
                Some(companion) if existing_list.is_none() => self.message(entry, companion),
                Some(_) | None => None,
            };

            bytes += NOTIFICATION_OVERHEAD_BYTES + 2 * key.connection_id.as_str().len();
            if let Some(message) = &message {
                bytes += message.json.len() + 2 * message.companion.as_str().len();
            }
            if bytes > self.bytes_max && !is_first {
                break;
            }

            if let Some(list) = existing_list {
                list.recipients.push(key.connection_id.clone());
            } else if let Some(message) = message {
                if wants_list {
                    list_numbers.insert(group, number);
                }
                fold_cost += self.charge(entry, &message);
                messages.insert(number, message);
            }
            sent.removed_for_watchers.push(key);
            *last_group = Some(group.clone());
        }
        sent.messages = messages.into_values().collect();
        (!sent.removed_for_watchers.is_empty()).then_some(sent)
    }

    /// Charges the bytes and deliveries of a notification's message to its principal. Returns the cost of the deliveries.
    fn charge(&mut self, entry: &NotificationEntry, message: &PresenceMessage) -> usize {
        let mut recipients = message.recipients.len();
        if recipients == 0 {
            let watchers = self.ctx.sessions.groups().get(&message.companion);
            recipients = watchers.map_or(0, |watchers| watchers.len());
        }
        let cost = delivery_cost(recipients);
        let caused = Caused::cost(message.json.len() + cost);
        self.ctx
            .debts
            .rates
            .charge_caused(self.ctx.now, entry.principal(), caused);
        cost
    }

    /// Defers a notification, and returns true, if its principal has caused too many bytes.
    fn defer_if_above_rate(&mut self, number: u64, entry: &NotificationEntry) -> bool {
        let ready_at = self.ctx.debts.rates.caused_ready_at(entry.principal());
        if ready_at <= self.ctx.now {
            return false;
        }
        self.deferred.push(number);
        let timer = Timer::Feature(FeatureTimer::Lists(entry.principal()));
        self.ctx.timers.set(ready_at, timer);
        true
    }

    /// Returns the message for a notification, or `None` if it would exceed `bytes_max`.
    ///
    /// That happens only for a very long user id or metadata that the list of members no longer has,
    /// because of a later change. Otherwise the list of members would be too large as well, and the
    /// caller would have suspended the group without calling this function.
    fn message(&self, entry: &NotificationEntry, companion: GroupName) -> Option<PresenceMessage> {
        let NotificationEntry {
            notification,
            members,
        } = entry;
        let group = &notification.group;
        let identity = &notification.subject.identity;
        let event = notification.kind.name();
        let json = match notification.kind {
            PresenceKind::Joined
            | PresenceKind::Left
            | PresenceKind::Updated
            | PresenceKind::Away
            | PresenceKind::Back => {
                let at = notification.offset.0;
                let member = member_json(identity, &notification.member);
                let members = members.unwrap_or_else(|| self.members.count(group));
                format!(r#"{{"event":"{event}","at":{at},{member},"members":{members}}}"#)
            }
            PresenceKind::Present => {
                let at = self.at.0;
                let list = self.members.list(group);
                format!(r#"{{"event":"{event}","at":{at},"members":[{list}]}}"#)
            }
            PresenceKind::Suspended => self.suspended_json(group),
        };
        let is_suspended = notification.kind == PresenceKind::Suspended;
        let mut recipients = Vec::new();
        if is_suspended || notification.kind == PresenceKind::Present {
            recipients.push(identity.connection_id.clone());
        }
        (json.len() <= self.bytes_max).then(|| PresenceMessage {
            group: group.clone(),
            companion,
            recipients,
            is_suspended,
            json: json.into(),
        })
    }
}
