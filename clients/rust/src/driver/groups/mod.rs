//! The groups that the application has joined or that the session's token names. After a session is lost, the next
//! one continues each group at its place, by a join of its own (a rejoin). The groups that the server has added the session
//! to are tracked too, but only to report their gaps.
//!
//! Places are kept only in memory. If they were saved, then after a crash they could lag behind the messages that
//! the application has already processed, and a rewind from there would repeat those. So a process continues only
//! from a message or a position that it has seen itself, and otherwise reports a gap.

mod group;
mod place;
#[cfg(test)]
mod tests;

pub(super) use group::StoredGroup;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use oncewire_protocol::wire::{
    ErrorName, GroupName, Message, Metadata, PositionFields, SequenceId, Upstream,
};

use super::inbox::Unprocessed;
use super::session::{Origin, Session};
use crate::command::Ack;
use crate::error::Error;
use crate::event::{Event, GapReason};
use group::{Group, State};
use place::Place;

/// The maximum number of rejoins that wait for their acks. With too many at once, their rewinds could fill the outbox.
const REJOINS_MAX: usize = 8;

/// The maximum number of lost or left groups that a session remembers, to report a gap when it is in one of them again.
const LOST_GROUPS_MAX: usize = 1000;

const NOT_NAMED: &str = "the new session's token does not name the group";
const SESSION_ENDED: &str = "the session that the server had added to the group is lost";
const NOT_IN_GROUP: &str = "the session is no longer in the group";
const REMOVED: &str = "the server has removed the session from the group";

/// What the client's store keeps of `Groups`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct StoredGroups {
    pub by_name: BTreeMap<GroupName, StoredGroup>,
    /// The log's epoch in the latest session.
    pub epoch: Option<String>,
    pub has_direct_gap: bool,
    /// The revision of the session's last `added` or `removed` frame, or 0 if the next process must handle such frames again.
    pub removal_revision: u64,
}

#[derive(Default)]
pub(super) struct Groups {
    /// The session's groups, those that the application is joining, and those that are kept after a leave or a loss.
    groups: BTreeMap<GroupName, Group>,
    /// The log's epoch. A new epoch ends all sessions, so this holds for all messages of the current one.
    epoch: Option<String>,
    /// Set if the application has yet to be told that direct messages may be missing.
    pub direct_gap: Option<GapReason>,
    /// The revision of the session's last `added` or `removed` frame, or 0. A resume can repeat such frames.
    notice_revision: u64,
    /// The sequence id of the last message before that frame.
    notice_after: SequenceId,
    /// The gap with which each group starts, if the application's watermark is from another store.
    first_gap: Option<GapReason>,
    /// The groups that the last session's token has named, from the next one's `connected` until their losses are reported.
    formerly_named: BTreeSet<GroupName>,
    /// The groups whose leaves were answered on this socket since its last message. Holds the latest `LOST_GROUPS_MAX`.
    recently_left: VecDeque<GroupName>,
    /// The groups that this socket's `renewed` has lacked, until a `removed` frame or a request explains that.
    absent: BTreeSet<GroupName>,
}

impl Groups {
    /// `stored` is what an earlier process has saved, if anything.
    pub fn restore(stored: StoredGroups, has_foreign_watermark: bool) -> Self {
        let groups = stored.by_name.into_iter();
        let groups = groups.map(|(name, group)| (name, Group::restore(group)));
        let mut restored = Self {
            groups: groups.collect(),
            epoch: stored.epoch,
            direct_gap: stored.has_direct_gap.then_some(GapReason::Restart),
            notice_revision: stored.removal_revision,
            first_gap: has_foreign_watermark.then_some(GapReason::Restart),
            ..Self::default()
        };
        if has_foreign_watermark {
            for group in restored.groups.values_mut() {
                group.note_gap(GapReason::Restart);
            }
        }
        restored
    }

    /// Notes a gap in all that the session reads, whatever history brings.
    pub fn note_gaps(&mut self, reason: GapReason) {
        self.direct_gap.get_or_insert(reason);
        for group in self.groups.values_mut() {
            if group.is_member() || group.is_added {
                group.note_gap(reason);
            }
        }
    }

    /// The application ends the session, and the next process starts without groups. It has a gap in each that it reads again.
    pub fn on_closed(&mut self) {
        self.on_session_lost();
        self.note_gaps(GapReason::Restart);
        self.groups.retain(|_, group| group.gap.is_some());
        for group in self.groups.values_mut() {
            *group = Group::lost(GapReason::Restart);
        }
    }

    /// Returns what to save in the client's store. The session's messages up to `processed` won't come again.
    ///
    /// The next process must report a gap for the `unprocessed` messages that it can't get, even in a group that the
    /// application has left.
    pub fn stored(&self, unprocessed: &Unprocessed, processed: SequenceId) -> StoredGroups {
        let mut by_name = BTreeMap::new();
        for (name, group) in &self.groups {
            by_name.insert(name.clone(), group.to_stored());
        }
        for name in unprocessed
            .lost
            .iter()
            .flatten()
            .chain(&unprocessed.current)
        {
            by_name
                .entry((*name).clone())
                .or_insert_with(|| Group::default().to_stored());
        }
        for (name, stored) in &mut by_name {
            stored.has_gap |= unprocessed.has_lost(Some(name));
            // Like a group that the server has added, a left one then has a gap if the session is lost.
            let is_member = self.groups.get(name).is_some_and(Group::is_member);
            stored.is_added |= !is_member && unprocessed.current.contains(name);
        }
        // If messages from before a removal come again, then so must its gap.
        let is_notice_done = processed >= self.notice_after;
        StoredGroups {
            by_name,
            epoch: self.epoch.clone(),
            has_direct_gap: self.direct_gap.is_some() || unprocessed.has_lost(None),
            removal_revision: if is_notice_done {
                self.notice_revision
            } else {
                0
            },
        }
    }

    /// Returns true if the session is out of the group, and probably has no permission to leave it. A group that the
    /// application has joined does not count after a removal, because an `added` frame may be on its way.
    pub fn is_out(&self, name: &GroupName) -> bool {
        let group = self.groups.get(name);
        group.is_some_and(|group| group.is_out && !group.is_joined)
    }

    /// Reports that direct messages may be missing, if that is due.
    pub fn report_direct_gap(&mut self, session: &mut Session) {
        if let Some(reason) = self.direct_gap.take() {
            session.is_dirty = true;
            session.report_gap(None, reason, None);
        }
    }

    /// Starts to track a group when its join is submitted. That can't wait for the ack, because after a resume the
    /// group's messages can arrive first.
    pub fn on_joining(&mut self, name: &GroupName) {
        self.entry(name);
    }

    /// Handles the first `connected` message of a session, which starts in the groups `named`.
    pub fn on_connected(&mut self, fields: Option<&PositionFields>, named: &[GroupName]) {
        let opened = fields.and_then(|fields| Place::of_position(&fields.position));
        self.epoch = opened.as_ref().map(|opened| opened.epoch.clone());
        for (name, group) in &mut self.groups {
            if std::mem::take(&mut group.is_named) {
                self.formerly_named.insert(name.clone());
            }
            group.is_added = false;
            if let Some(opened) = &opened {
                // An older copy of the log has been put back, and will use these revisions for other messages.
                group.place.take_if(|place| place.has_reached(opened));
            }
        }
        let rewind = fields.and_then(|fields| fields.rewind);
        let first_place = opened.filter(|_| rewind.is_none_or(|rewind| rewind.rewound == 0));
        for name in named {
            let group = self.entry(name);
            group.is_named = true;
            group.is_out = false;
            // Without a place or metadata, a rejoin would have nothing to restore.
            if group.place.is_none() && !group.is_joined {
                if group.state == State::Behind {
                    group.note_gap(GapReason::Session);
                }
                group.state = State::default();
                group.place.clone_from(&first_place);
            }
        }
    }

    /// Reports the lost session's groups that the new session is not in, and won't rejoin.
    pub fn report_lost_groups(&mut self, session: &mut Session) {
        let formerly_named = std::mem::take(&mut self.formerly_named);
        let mut lost_count = 0;
        self.groups.retain(|name, group| {
            if group.is_member() || session.is_joining_or_leaving(name) {
                return true;
            }
            let is_lost_now = group.state == State::Behind;
            if is_lost_now {
                let (reason, message) = if formerly_named.contains(name) {
                    (GapReason::Permission, NOT_NAMED)
                } else {
                    (GapReason::Session, SESSION_ENDED)
                };
                session.report_gap(Some(name), reason, Some(out_error(message)));
                *group = Group::lost(reason);
            }
            let Some(reason) = group.gap else {
                return false;
            };
            lost_count += 1;
            if lost_count > LOST_GROUPS_MAX && !is_lost_now {
                session.report_gap(Some(name), reason, None);
            }
            lost_count <= LOST_GROUPS_MAX
        });
    }

    /// Handles the groups that a resumed session is in. A missing one proves nothing yet: its last messages and its
    /// `removed` frame follow.
    pub fn on_renewed(&mut self, session: &mut Session, names: &[GroupName]) {
        for name in names {
            session.is_dirty |= self.entry(name).on_seen();
        }
        let expected = self.groups.iter().filter(|(_, group)| group.is_in());
        self.absent = expected.map(|(name, _)| name.clone()).collect();
        for name in names {
            self.absent.remove(name);
        }
    }

    /// Handles a socket that has fallen quiet. No `removed` frame will explain the absent groups now, as after a rollback.
    pub fn on_quiet(&mut self, session: &mut Session) {
        let mut names = Vec::from_iter(std::mem::take(&mut self.absent));
        names.retain(|name| self.groups.get(name).is_some_and(Group::is_in));
        names.retain(|name| !session.is_joining_or_leaving(name));
        self.put_out(session, &names, GapReason::Doubt, NOT_IN_GROUP);
    }

    /// Handles an `added` frame. No rejoin follows from it, but the loss of the session is now a gap with an error.
    pub fn on_added(&mut self, session: &mut Session, names: &[GroupName], revision: u64) {
        if !self.note_notice(session, revision) {
            return;
        }
        for name in names {
            self.absent.remove(name);
            let group = self.entry(name);
            group.on_seen();
            if matches!(group.state, State::Reading { .. }) {
                report_pending_gap(session, name, group);
            }
        }
    }

    /// Handles a `removed` frame. A group that the application has joined stays a member for the next session.
    pub fn on_removed(&mut self, session: &mut Session, names: &[GroupName], revision: u64) {
        if self.note_notice(session, revision) {
            self.put_out(session, names, GapReason::Removal, REMOVED);
        }
    }

    /// Reports that the session is out of these groups.
    fn put_out(
        &mut self,
        session: &mut Session,
        names: &[GroupName],
        reason: GapReason,
        message: &str,
    ) {
        let largest = session.protocol.largest_sequence_id();
        let lost = self.groups.values().filter(|group| group.is_out);
        let mut lost_count = lost.count();
        for name in names {
            session.report_gap(Some(name), reason, Some(out_error(message)));
            session.is_dirty = true;
            self.absent.remove(name);
            let group = self.entry(name);
            lost_count += usize::from(!group.is_out);
            group.is_added = false;
            group.is_out = true;
            group.gap = Some(reason);
            // A rejoin would undo the removal.
            if group.state == State::Behind {
                group.state = State::Reading { after: largest };
            }
            if lost_count > LOST_GROUPS_MAX && !group.is_member() {
                self.forget(session, name);
            }
        }
    }

    /// Returns false if an `added` or `removed` frame is a repeat.
    fn note_notice(&mut self, session: &mut Session, revision: u64) -> bool {
        if revision <= self.notice_revision {
            return false;
        }
        self.notice_revision = revision;
        self.notice_after = session.protocol.largest_sequence_id();
        session.is_dirty = true;
        true
    }

    /// Returns true if a received message goes to the application, and then advances its group's place.
    pub fn accept(
        &mut self,
        session: &mut Session,
        name: &GroupName,
        sequence_id: SequenceId,
        message: &Message,
    ) -> bool {
        self.recently_left.clear();
        let place = self.place_of(message);
        let group = self.entry(name);
        if group.drops(sequence_id) {
            return false;
        }
        session.is_dirty |= group.on_seen();
        // After a resume, a message can overtake the ack of the join that brings a lost group back.
        report_pending_gap(session, name, group);
        let Some(place) = place.filter(|_| sequence_id > group.asked_after) else {
            return true;
        };
        let is_repeat = group
            .place
            .as_ref()
            .is_some_and(|last| last.has_passed(&place));
        // After a resume, a rewind that the application has asked for can arrive before its ack.
        if is_repeat && !session.is_rewinding(name) {
            return false;
        }
        group.place = Some(place);
        true
    }

    /// Returns the position of a message that history keeps.
    pub fn position_of(&self, message: &Message) -> Option<String> {
        self.place_of(message).map(|place| place.to_string())
    }

    /// Handles the outcome of the application's join, which the caller has removed from `session.outstanding`.
    /// `is_own` is false if an earlier process has submitted it.
    pub fn on_joined(
        &mut self,
        session: &mut Session,
        name: &GroupName,
        metadata: &Metadata,
        is_own: bool,
        result: &Result<Ack, Error>,
    ) {
        let group = self.entry(name);
        let ack = match result {
            Ok(ack) => ack,
            Err(error) => {
                if !group.is_member() && group.state == State::Behind {
                    self.lose(session, name, error.clone());
                } else if !group.is_member() && !group.is_added && group.gap.is_none() {
                    self.forget(session, name);
                }
                return self.catch_up(session);
            }
        };
        if let Some(rewind) = ack.rewind.filter(|rewind| rewind.rewound > 0) {
            group.on_asked_rewind(
                rewind.after.unwrap_or_default(),
                session.protocol.largest_sequence_id(),
            );
        } else if is_own
            && !group.is_member()
            && group.state != State::Behind
            && let Some(position) = ack.position.as_deref().and_then(Place::of_position)
            && !group
                .place
                .as_ref()
                .is_some_and(|place| place.has_reached(&position))
        {
            // The group is read from this join on. That would not hold for an earlier process's join, or for a member's.
            group.place = Some(position);
        }
        group.is_joined = true;
        group.on_seen();
        group.metadata = metadata
            .iter()
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        self.absent.remove(name);
        self.catch_up(session);
    }

    /// Handles the outcome of a leave. Unless the gateway has refused it, no later session joins the group again.
    pub fn on_left(
        &mut self,
        session: &mut Session,
        name: &GroupName,
        result: &Result<Ack, Error>,
    ) {
        if !matches!(result, Err(Error::Refused { .. })) {
            self.forget(session, name);
            if self.recently_left.len() == LOST_GROUPS_MAX {
                self.recently_left.pop_front();
            }
            self.recently_left.push_back(name.clone());
        }
        self.catch_up(session);
    }

    /// Handles the end of a socket whose last acks may have overtaken messages. A group that was left continues from its
    /// next join, which would skip the messages from before the leave. So such a group gets a gap, even if that join
    /// comes later. If the client already remembers `LOST_GROUPS_MAX` groups that it is not in, it reports the gap at once.
    pub fn on_messages_overtaken(&mut self, session: &mut Session) {
        let outside = self.groups.values().filter(|group| !group.is_member());
        let mut outside_count = outside.count();
        for name in std::mem::take(&mut self.recently_left) {
            let is_new = !self.groups.contains_key(&name);
            if is_new && outside_count >= LOST_GROUPS_MAX {
                session.report_gap(Some(&name), GapReason::Doubt, None);
                continue;
            }
            outside_count += usize::from(is_new);
            self.entry(&name).note_gap(GapReason::Doubt);
        }
    }

    /// Gives up the unanswered rejoins. On the next socket, their rewinds could arrive before their acks, and so
    /// would be dropped.
    pub fn on_socket_lost(&mut self, session: &mut Session) {
        session.withdraw_rejoins();
        self.recently_left.clear();
        self.absent.clear();
        for group in self.groups.values_mut() {
            if group.is_rejoining() {
                group.state = State::Behind;
            }
        }
    }

    /// Marks each group for a rejoin. That continues after the last message received, not the last one processed,
    /// because messages that were received stay in memory, and still reach the application. A group that the server has
    /// added gets its rejoin only if the next session's token names it.
    pub fn on_session_lost(&mut self) {
        self.direct_gap.get_or_insert(GapReason::Session);
        self.notice_revision = 0;
        self.notice_after = 0;
        for group in self.groups.values_mut() {
            if group.is_member() || group.is_added {
                group.is_out = false;
                group.state = State::Behind;
                group.asked_after = 0;
            } else {
                *group = Group {
                    gap: group.gap,
                    is_out: group.is_out,
                    ..Group::default()
                };
            }
        }
    }

    /// Handles the outcome of a rejoin.
    pub fn on_rejoined(
        &mut self,
        session: &mut Session,
        request: Upstream,
        result: Result<Ack, Error>,
    ) {
        let Upstream::JoinGroup { group: name, .. } = &request else {
            return;
        };
        let name = name.clone();
        let Some(group) = self.groups.get_mut(&name) else {
            return;
        };
        let State::Rejoining { last_dropped } = group.state else {
            return;
        };
        group.state = State::Behind;
        match result {
            Ok(ack) => group.on_rejoined(&ack, last_dropped),
            Err(error @ Error::Refused { .. }) => {
                // In a named group, only the metadata needs a role. So the next rejoin goes without it.
                if group.is_named && !group.metadata.is_empty() {
                    group.metadata.clear();
                    let request = Box::new(request);
                    session.emit(Event::Failed { request, error });
                } else {
                    self.lose(session, &name, error);
                }
            }
            Err(_) => {}
        }
        self.catch_up(session);
    }

    /// Submits the rejoins that are due, and reports the gaps of the groups that need none.
    pub fn catch_up(&mut self, session: &mut Session) {
        if !session.protocol.can_send() {
            return;
        }
        let mut rejoin_count = self
            .groups
            .values()
            .filter(|group| group.is_rejoining())
            .count();
        for (name, group) in self
            .groups
            .iter_mut()
            .filter(|(_, group)| (group.is_member() || group.is_added) && !group.is_out)
        {
            match group.state {
                State::Reading { .. } => report_pending_gap(session, name, group),
                // A rejoin that came after the application's own request would undo it.
                State::Behind
                    if rejoin_count < REJOINS_MAX && !session.is_joining_or_leaving(name) =>
                {
                    session.submit(group.rejoin(name, self.epoch.as_deref()), Origin::Rejoin);
                    group.state = State::Rejoining { last_dropped: 0 };
                    rejoin_count += 1;
                }
                _ => {}
            }
        }
    }

    /// Reports that the client is out of a group against the application's will, and remembers the gap for its return.
    fn lose(&mut self, session: &mut Session, name: &GroupName, error: Error) {
        self.forget(session, name);
        let group = self.entry(name);
        group.gap = Some(GapReason::Permission);
        group.is_out = true;
        session.report_gap(Some(name), GapReason::Permission, Some(error));
    }

    /// Ends the membership of a group. Its entry stays if another join needs it, or if this session has rejoined the group
    /// or has yet to. The messages from before a rejoin's rewind must still be dropped, and a restart can bring them again.
    pub fn forget(&mut self, session: &Session, name: &GroupName) {
        let Some(old) = self.groups.remove(name) else {
            return;
        };
        let largest = session.protocol.largest_sequence_id();
        let (after, may_repeat) = match old.state {
            State::Reading { after } => (after, after > 0),
            State::Behind | State::Rejoining { .. } => (largest, true),
        };
        let has_next_request = session.is_joining_or_leaving(name);
        // After a resume, the messages of the next join can arrive before this ack. In any state but `Reading`, the
        // client has dropped those messages.
        let may_have_missed = old.gap.is_some() || !matches!(old.state, State::Reading { .. });
        if may_repeat || has_next_request {
            let group = self.entry(name);
            group.state = State::Reading { after };
            group.place = old.place;
            if has_next_request && may_have_missed {
                group.note_gap(old.gap.unwrap_or(GapReason::Doubt));
            }
        }
    }

    fn entry(&mut self, name: &GroupName) -> &mut Group {
        self.groups.entry(name.clone()).or_insert_with(|| Group {
            gap: self.first_gap,
            ..Group::default()
        })
    }

    fn place_of(&self, message: &Message) -> Option<Place> {
        Some(Place {
            revision: message.revision?,
            part: Some(message.part),
            epoch: self.epoch.clone()?,
        })
    }
}

fn report_pending_gap(session: &mut Session, name: &GroupName, group: &mut Group) {
    if let Some(reason) = group.gap.take() {
        session.is_dirty = true;
        session.report_gap(Some(name), reason, None);
    }
}

/// Returns the error of a gap for which the gateway has sent none.
fn out_error(message: &str) -> Error {
    Error::Refused {
        name: ErrorName::Forbidden,
        message: message.to_owned(),
        position: None,
    }
}
