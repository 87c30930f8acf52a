//! The groups that the application has joined, and how far it has read each. After a session is lost, the
//! next session joins them again (a rejoin), and gets the missed messages from their history.
//!
//! A session can also start as a member of some groups, for example those in its access token. These are its
//! initial groups. The client's URL can ask for a rewind of them, which each new session then gets.
//! Messages that such a rewind repeats are dropped here.
//!
//! The client can save its state in a store, from which a later process continues the session. But how far
//! a group was read is kept only in memory. If it were saved, then after a crash it could lag behind the
//! messages that the application has already processed, and a rewind from there would repeat them. So a
//! process rewinds only from a message or a join that it has seen itself.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use oncewire_common::wire::{ErrorName, GroupName, Message, Metadata, SequenceId, Upstream};

use super::repeats::{Novelty, Replay, Tail, checksum};
use super::session::{Origin, Session};
use crate::command::Ack;
use crate::error::Error;
use crate::event::Event;

/// The rewind that asks for no earlier messages. A join that names no rewind would get the gateway's default
/// for the group (the setting `rewind_on_join`), which could repeat messages.
const NO_MESSAGES: &str = "0";

/// The rewind that asks for the messages of the log's current epoch, without those that a restore has brought back.
const WHOLE_EPOCH: &str = "epoch";

/// Followed by a position, the rewind that brings no messages, and is incomplete if the group has had a send with a filter
/// or exclusions since.
const GAP_CHECK: &str = "0~";

/// How far the client has read a group: the revision of the last message received, or of the join if no
/// message has arrived yet. It is 0 at the start of a new epoch.
struct GroupCursor {
    revision: u64,
    /// The checksums of the received messages that have this revision. The messages of a transaction share
    /// one revision, so a session can be lost after only some of them have arrived.
    checksums: Vec<u32>,
    /// True if `checksums` is known to list every message of this revision that the session has received.
    /// That is the case if this process has seen an earlier revision of the group, or if the revision is that
    /// of the join. Otherwise an earlier process may have received the first messages of this revision, and
    /// `checksums` would lack those.
    is_exact: bool,
    tail: Tail,
}

impl GroupCursor {
    fn new(revision: u64, is_exact: bool) -> Self {
        Self {
            revision,
            checksums: Vec::new(),
            is_exact,
            tail: Tail::at(revision),
        }
    }

    /// Returns the rewind that continues from here.
    fn rewind(&self, epoch: &str) -> String {
        match self.tail.base {
            0 => WHOLE_EPOCH.to_owned(),
            base => format!("{epoch}.{base}"),
        }
    }
}

/// A message that the lost session has already delivered, and that the rewind of the rejoin will deliver
/// again. It is recognised by its checksum. Skipping a fixed number of messages would not work, because a
/// rewind omits expired messages, and includes the messages that this client has published with `no_echo`.
#[derive(Clone, PartialEq, prost::Message)]
struct Repeat {
    #[prost(uint64, tag = 1)]
    revision: u64,
    #[prost(fixed32, tag = 2)]
    checksum: u32,
    /// The message's sequence id in the current session, once it has arrived again. From then on, only a
    /// message with this id matches. So an equal message of the same revision is not dropped too, but the
    /// repeat is dropped again if the gateway resends it after a restart of the client.
    #[prost(uint64, optional, tag = 3)]
    sequence_id: Option<u64>,
}

/// The state of a group that is saved in the client's store.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Group {
    /// True once a join has succeeded, in any session.
    #[prost(bool, tag = 1)]
    is_joined: bool,
    /// True from the loss of a session until a new session has joined the group again.
    #[prost(bool, tag = 2)]
    needs_rejoin: bool,
    /// The `EPOCH` of the group's positions (`EPOCH.REVISION`), if it keeps history.
    #[prost(string, optional, tag = 4)]
    epoch: Option<String>,
    /// The messages that the rejoin's rewind may deliver a second time, and that must not reach the
    /// application again.
    #[prost(message, repeated, tag = 8)]
    repeats: Vec<Repeat>,
    /// Earlier sessions have delivered the revisions from this one up to `first_new_revision`. A session that
    /// starts in the group, such as by its token, may get them again through `rewind_on_join` or its URL.
    #[prost(uint64, tag = 11)]
    first_known_revision: u64,
    /// The first later revision that earlier sessions have not delivered in full, or 0 to drop nothing.
    #[prost(uint64, tag = 9)]
    first_new_revision: u64,
    /// The start of the group's range in `Groups::received`, once the current session has had a message. Later
    /// messages of this session extend that range, also in a later process.
    #[prost(uint64, optional, tag = 12)]
    received_start: Option<u64>,
    /// True if the session is in the group although the application has not asked to join it, as with an
    /// initial group. Such a group is tracked only to drop repeated messages.
    #[prost(bool, tag = 10)]
    is_implicit: bool,
    /// The metadata of the last successful join, which a rejoin repeats.
    #[prost(btree_map = "string, string", tag = 13)]
    metadata: BTreeMap<String, String>,
    /// Like `repeats`, for the parts of a stream.
    #[prost(message, optional, tag = 14)]
    lost_tail: Option<Tail>,
    /// Set if the current session has rejoined from a position.
    #[prost(message, optional, tag = 15)]
    replay: Option<Replay>,
}

impl Group {
    fn clear_repeats(&mut self) {
        self.repeats.clear();
        self.lost_tail = None;
    }

    /// Forgets what was received, because revisions of different epochs can't be compared.
    fn set_new_epoch(&mut self, epoch: Option<&str>) {
        self.epoch = epoch.map(str::to_owned);
        self.received_start = None;
        self.clear_repeats();
    }

    /// Checks whether the application has had the message. If it has had only some of its parts, removes them.
    fn check(&mut self, revision: u64, sequence_id: SequenceId, message: &mut Message) -> Novelty {
        if let Some(replay) = &mut self.replay
            && replay.is_repeat(revision, sequence_id)
        {
            return Novelty::Repeat;
        }
        if (self.first_known_revision..self.first_new_revision).contains(&revision) {
            return Novelty::Repeat;
        }
        if let Some(tail) = &mut self.lost_tail {
            let novelty = tail.trim(revision, sequence_id, message);
            if novelty != Novelty::New {
                return novelty;
            }
        }
        if message.stream().is_some() {
            return Novelty::New;
        }
        let Some(repeat) = self.repeats.iter_mut().find(|repeat| {
            repeat.revision == revision
                && repeat.sequence_id.is_none_or(|id| id == sequence_id)
                && repeat.checksum == checksum(&message.payload.bytes)
        }) else {
            return Novelty::New;
        };
        repeat.sequence_id = Some(sequence_id);
        Novelty::Repeat
    }

    /// Submits a rejoin. `rewind` is the position after which to get the group's messages, `WHOLE_EPOCH` or
    /// `NO_MESSAGES`. With `None`, the gateway's default for the group applies.
    fn submit_rejoin(&mut self, session: &mut Session, name: &GroupName, rewind: Option<&str>) {
        // An earlier try in this session has noted the messages that have arrived.
        let earlier = self.replay.take();
        let base = match rewind {
            Some(WHOLE_EPOCH) => Some(0),
            _ => rewind.and_then(parse_position).map(|(_, base)| base),
        };
        self.replay = match base {
            Some(base) => Some(earlier.unwrap_or_else(|| Replay::new(base))),
            None => earlier.filter(Replay::has_begun),
        };
        let join = Upstream::JoinGroup {
            group: name.clone(),
            ack_id: None,
            rewind: rewind.map(Into::into),
            metadata: Metadata::new(&self.metadata).unwrap_or_default(),
        };
        session.submit(join, Origin::Rejoin);
    }
}

/// Splits a position, `EPOCH.REVISION`, into its epoch and revision.
fn parse_position(position: &str) -> Option<(&str, u64)> {
    let (epoch, revision) = position.split_once('.')?;
    Some((epoch, revision.parse().ok()?))
}

fn epoch_of(position: &str) -> &str {
    position
        .split_once('.')
        .map_or(position, |(epoch, _)| epoch)
}

/// The result of checking a received message against the state of its group.
pub(super) struct CheckedMessage {
    /// The message's position (`EPOCH.REVISION`), if the group's epoch is known.
    pub position: Option<String>,
    pub novelty: Novelty,
}

/// Tracks the client's groups, rejoins them in a new session, and detects repeated messages.
pub(super) struct Groups {
    /// The groups that the application has joined or is joining, and those with `is_implicit` set.
    groups: BTreeMap<GroupName, Group>,
    /// How far each group has been read. A group has no entry while this process does not know that.
    cursors: BTreeMap<GroupName, GroupCursor>,
    /// For each group, the latest range of revisions that has arrived without a gap. A new session continues
    /// the range only if its first message is within it.
    received: BTreeMap<GroupName, Range<u64>>,
    /// The groups whose next rejoin can be reported as complete (`Event::Rejoined`): it rewinds to exactly
    /// where the lost session stopped, and no earlier rejoin may have left a gap unreported. Each has the
    /// last revision that the lost session has had.
    exact_rejoins: BTreeMap<GroupName, u64>,
    /// The groups whose first join an earlier process has submitted, without saving its outcome.
    restored_joins: BTreeSet<GroupName>,
    /// The log's epoch, if the current session began with a rewind of its initial groups.
    initial_epoch: Option<String>,
}

impl Groups {
    /// Creates the tracker. `groups` is what an earlier process has saved in the store, if anything.
    pub fn new(groups: BTreeMap<GroupName, Group>) -> Self {
        let joining = groups
            .iter()
            .filter(|(_, group)| !group.is_joined && !group.is_implicit);
        let restored_joins = joining.map(|(name, _)| name.clone()).collect();
        Self {
            groups,
            cursors: BTreeMap::new(),
            received: BTreeMap::new(),
            exact_rejoins: BTreeMap::new(),
            restored_joins,
            initial_epoch: None,
        }
    }

    /// Returns the groups to save in the client's store.
    ///
    /// `has_unprocessed_messages` is true if the application has yet to process messages of a lost session.
    /// Those messages exist only in this process, so a crash would lose them. Each joined group is then saved
    /// as needing a rejoin, even if it has been rejoined already, so that the next process gets an
    /// `Event::Rejoined` which says that messages may be missing.
    pub fn stored(&self, has_unprocessed_messages: bool) -> BTreeMap<GroupName, Group> {
        let mut groups = self.groups.clone();
        for group in groups.values_mut() {
            group.needs_rejoin |= has_unprocessed_messages && group.is_joined;
        }
        groups
    }

    /// Starts or stops tracking a group when its join or leave is submitted. This can't wait for the ack,
    /// because after a resume a group's messages can arrive before the join's ack.
    pub fn on_request(&mut self, request: &Upstream) {
        match request {
            Upstream::JoinGroup { group, .. } => {
                let entry = self.groups.entry(group.clone()).or_default();
                if std::mem::take(&mut entry.is_implicit) {
                    self.cursors.remove(group);
                }
            }
            Upstream::LeaveGroup { group, .. } => self.remove(group),
            _ => {}
        }
    }

    /// Handles the outcome of the application's join, which the caller has removed from
    /// `session.outstanding`. If the join has failed, the group is forgotten, unless it was joined before or
    /// another join of it is outstanding.
    pub fn on_joined(
        &mut self,
        session: &Session,
        name: &GroupName,
        metadata: &Metadata,
        result: &Result<Ack, Error>,
    ) {
        let Some(group) = self.groups.get_mut(name).filter(|group| !group.is_implicit) else {
            return;
        };
        let is_joining = || {
            let mut requests = session
                .outstanding
                .values()
                .map(|outstanding| &outstanding.request);
            requests.any(
                |request| matches!(request, Upstream::JoinGroup { group, .. } if group == name),
            )
        };
        match result {
            Ok(ack) => {
                let is_first = !group.is_joined;
                let entries = metadata
                    .iter()
                    .map(|(key, value)| (key.into(), value.into()));
                group.metadata = entries.collect();
                if ack.rewind.is_some_and(|rewind| rewind.rewound > 0) {
                    // The application has asked for this rewind, so don't drop its messages as repeats, even
                    // if they were received before.
                    group.first_new_revision = 0;
                    group.replay = None;
                    group.clear_repeats();
                }
                if is_first {
                    self.on_join_ack(name, ack);
                }
            }
            Err(_) if !group.is_joined && !is_joining() => self.remove(name),
            Err(_) => {}
        }
    }

    /// Prepares to drop the messages that the rewind of a new session's initial groups will repeat.
    /// `position` is the log position in the session's `connected` message. Nothing is dropped in a group
    /// that was read in another epoch, because revisions of different epochs can't be compared.
    /// Only revisions before `position` are dropped, so a live message never is.
    pub fn on_initial_rewind(&mut self, position: &str) {
        let Some((epoch, opened_revision)) = parse_position(position) else {
            return;
        };
        self.initial_epoch = Some(epoch.to_owned());
        for (name, group) in &mut self.groups {
            let received = self.received.get(name);
            let cursor = self.cursors.get(name);
            let is_same_epoch = group.epoch == self.initial_epoch;
            // An older copy of the log has been put back, and will use these revisions for other messages.
            let may_show_rollback = is_same_epoch
                && (received.is_some_and(|range| range.end > opened_revision)
                    || cursor.is_some_and(|cursor| cursor.revision >= opened_revision));
            if may_show_rollback || !is_same_epoch {
                group.clear_repeats();
                self.received.remove(name);
                if may_show_rollback || group.is_implicit {
                    group.epoch.clone_from(&self.initial_epoch);
                    self.cursors.remove(name);
                    self.exact_rejoins.remove(name);
                } else if group.epoch.is_some() && cursor.is_some() {
                    group.set_new_epoch(Some(epoch));
                    self.cursors
                        .insert(name.clone(), GroupCursor::new(0, false));
                    self.exact_rejoins.remove(name);
                }
            } else if let Some(&Range { start, end }) = received {
                // The last revision may be incomplete. `repeats` then has the messages that did arrive.
                group.first_known_revision = start;
                group.first_new_revision = match group.repeats.first() {
                    Some(repeat) if repeat.revision == end - 1 => repeat.revision,
                    _ => end,
                };
            }
        }
    }

    /// Checks whether a received message is a repeat. If it is not, removes any parts that are, and advances
    /// its group's cursor. Returns `None` if the group is not tracked.
    pub fn on_message(
        &mut self,
        name: &GroupName,
        revision: u64,
        sequence_id: SequenceId,
        message: &mut Message,
    ) -> Option<CheckedMessage> {
        if self.initial_epoch.is_some() && !self.groups.contains_key(name) {
            let group = Group {
                is_implicit: true,
                epoch: self.initial_epoch.clone(),
                ..Group::default()
            };
            self.groups.insert(name.clone(), group);
        }
        let group = self.groups.get_mut(name)?;
        let position = match &group.epoch {
            Some(epoch) if !group.is_implicit => Some(format!("{epoch}.{revision}")),
            _ => None,
        };
        let received = self.received.entry(name.clone()).or_default();
        let end = revision.saturating_add(1);
        *received = match group.received_start {
            Some(start) if start <= revision => start..end.max(received.end),
            None if received.contains(&revision) => received.clone(),
            _ => revision..end,
        };
        group.received_start = Some(received.start);
        let novelty = group.check(revision, sequence_id, message);
        if novelty != Novelty::New {
            return Some(CheckedMessage { position, novelty });
        }
        let first = || GroupCursor::new(revision, false);
        let cursor = self.cursors.entry(name.clone()).or_insert_with(first);
        if revision < cursor.revision {
            *cursor = first();
        } else if revision > cursor.revision {
            cursor.revision = revision;
            cursor.checksums.clear();
            cursor.is_exact = true;
        }
        cursor.checksums.push(checksum(&message.payload.bytes));
        cursor.tail.push(revision, message);
        Some(CheckedMessage { position, novelty })
    }

    /// Marks each joined group for a rejoin, and notes the messages that the rejoin will repeat. The rejoin
    /// continues after the last message received, not the last one processed, because messages that were
    /// received but not processed stay in memory, and still reach the application.
    pub fn on_session_lost(&mut self) {
        self.exact_rejoins.clear();
        self.initial_epoch = None;
        self.groups
            .retain(|name, group| !group.is_implicit || self.received.contains_key(name));
        self.cursors
            .retain(|name, _| self.groups.contains_key(name));
        for (name, group) in &mut self.groups {
            group.first_new_revision = 0;
            group.received_start = None;
            group.repeats.clear();
            group.replay = None;
            group.lost_tail = self.cursors.get(name).map(|cursor| cursor.tail.clone());
            if let Some(GroupCursor {
                revision,
                checksums,
                is_exact: true,
                ..
            }) = self.cursors.get(name)
            {
                let repeat = |&checksum: &u32| Repeat {
                    revision: *revision,
                    checksum,
                    sequence_id: None,
                };
                group.repeats.extend(checksums.iter().map(repeat));
                // If `needs_rejoin` is still set, the session was lost before its own rejoin was answered.
                // That rejoin's rewind may have skipped messages and still advanced the cursor. The next
                // rejoin would not bring those, so it must not be reported as complete.
                if group.is_joined && !group.needs_rejoin && group.epoch.is_some() {
                    self.exact_rejoins.insert(name.clone(), *revision);
                }
            }
            group.needs_rejoin = group.is_joined;
        }
    }

    /// Submits a rejoin for each group that needs one and has none outstanding.
    pub fn rejoin(&mut self, session: &mut Session) {
        let has_rejoins = session
            .outstanding
            .values()
            .any(|request| matches!(request.origin, Origin::Rejoin));
        for (name, group) in self
            .groups
            .iter_mut()
            .filter(|(_, group)| group.needs_rejoin)
        {
            let is_outstanding = has_rejoins
                && session.outstanding.values().any(|outstanding| {
                    matches!(outstanding.origin, Origin::Rejoin)
                        && matches!(&outstanding.request, Upstream::JoinGroup { group, .. } if group == name)
                });
            if !is_outstanding {
                let rewind = group
                    .epoch
                    .as_ref()
                    .map(|epoch| match self.cursors.get(name) {
                        Some(cursor) => cursor.rewind(epoch),
                        None => NO_MESSAGES.to_owned(),
                    });
                group.submit_rejoin(session, name, rewind.as_deref());
            }
        }
    }

    /// Handles the outcome of a rejoin:
    ///
    /// * A success is reported as `Event::Rejoined`. If it seems complete, a `GAP_CHECK` decides that.
    /// * If the rewind was refused because the log has a new epoch, the rejoin asks for that epoch's messages.
    /// * If the rewind was refused, because its position is no longer in the history (`Compacted`) or it is
    ///   invalid or too large (`BadRequest`), the rejoin is submitted again with a shorter rewind or none.
    /// * Any other refusal is reported as `Event::Failed`, and the group is forgotten.
    /// * After any other error, such as the loss of the session, the group still needs a rejoin.
    pub fn on_rejoined(
        &mut self,
        session: &mut Session,
        request: Upstream,
        result: Result<Ack, Error>,
    ) {
        let Upstream::JoinGroup {
            group: name,
            rewind,
            ..
        } = &request
        else {
            return;
        };
        let Some(group) = self.groups.get_mut(name).filter(|group| group.needs_rejoin) else {
            return;
        };
        let seen = self.exact_rejoins.remove(name);
        match result {
            Ok(ack)
                if rewind
                    .as_deref()
                    .is_some_and(|text| text.starts_with(GAP_CHECK)) =>
            {
                group.needs_rejoin = false;
                session.emit(Event::Rejoined {
                    group: name.clone(),
                    is_complete: ack.rewind.is_some_and(|rewind| rewind.is_complete),
                });
            }
            Ok(ack) => {
                let mut has_all = false;
                if let Some(replay) = &mut group.replay
                    && let Some(rewind) = ack.rewind
                    && let Some(after) = rewind.after
                {
                    has_all = replay.on_ack(after) && rewind.is_complete;
                }
                has_all &= ack.position.as_deref().map(epoch_of) == group.epoch.as_deref();
                self.on_join_ack(name, &ack);
                match seen {
                    Some(seen) if has_all => self.check_for_gap(session, name, seen),
                    _ => session.emit(Event::Rejoined {
                        group: name.clone(),
                        is_complete: false,
                    }),
                }
            }
            Err(Error::Refused {
                name: ErrorName::Compacted,
                position: Some(position),
                ..
            }) if group.epoch.as_deref() != Some(epoch_of(&position)) => {
                group.set_new_epoch(Some(epoch_of(&position)));
                group.replay = None;
                self.received.remove(name);
                self.cursors
                    .insert(name.clone(), GroupCursor::new(0, false));
                group.submit_rejoin(session, name, Some(WHOLE_EPOCH));
            }
            Err(Error::Refused {
                name: ErrorName::Compacted | ErrorName::BadRequest,
                position,
                ..
            }) if rewind.is_some() => {
                group.clear_repeats();
                self.cursors.remove(name);
                // Choose the next rewind. The first of these that applies is used:
                //
                // * The oldest position that the history still has, which a `Compacted` refusal names. This
                //   needs `seen`, which is set only for the first try, because the group was removed
                //   from `exact_rejoins` above. More tries might never end: a busy group may prune its oldest
                //   message before each rejoin arrives.
                // * `NO_MESSAGES`, unless that is what was refused.
                // * No rewind.
                let oldest = position.as_deref().filter(|_| seen.is_some());
                let empty = (rewind.as_deref() != Some(NO_MESSAGES)).then_some(NO_MESSAGES);
                group.submit_rejoin(session, name, oldest.or(empty));
            }
            Err(error @ Error::Refused { .. }) => {
                self.remove(name);
                session.emit(Event::Failed {
                    request: Box::new(request),
                    error,
                });
            }
            // The session was lost or the outcome is unknown. `needs_rejoin` stays set, so the rejoin is sent
            // again when the next socket is established.
            Err(_) => {}
        }
    }

    /// Asks whether the group has had a send that history does not keep, after the revision `seen`.
    fn check_for_gap(&mut self, session: &mut Session, name: &GroupName, seen: u64) {
        if let Some(group) = self.groups.get_mut(name)
            && let Some(epoch) = &group.epoch
        {
            let rewind = format!("{GAP_CHECK}{epoch}.{seen}");
            group.needs_rejoin = true;
            group.submit_rejoin(session, name, Some(&rewind));
        }
    }

    /// Marks a group as joined after a successful join or rejoin, and takes its epoch from the ack.
    fn on_join_ack(&mut self, name: &GroupName, ack: &Ack) {
        let Some(group) = self.groups.get_mut(name) else {
            return;
        };
        let position = ack.position.as_deref().and_then(parse_position);
        group.is_joined = true;
        group.needs_rejoin = false;
        let epoch = position.map(|(epoch, _)| epoch);
        if group.epoch.is_some() && group.epoch.as_deref() != epoch {
            group.set_new_epoch(epoch);
            self.received.remove(name);
        }
        group.epoch = epoch.map(str::to_owned);
        // If the group has no cursor, start one at the join's position, except in two cases in which that is
        // not how far the group has been read:
        //
        // * An earlier process sent the join, and may have received later messages.
        // * The join's rewind is about to deliver earlier messages.
        if !self.restored_joins.remove(name)
            && let Some((_, revision)) = position
            && ack.rewind.is_none_or(|rewind| rewind.rewound == 0)
            && self
                .cursors
                .get(name)
                .is_none_or(|cursor| cursor.revision == 0)
        {
            let cursor = GroupCursor::new(revision, true);
            self.cursors.insert(name.clone(), cursor);
        }
    }

    fn remove(&mut self, name: &GroupName) {
        self.groups.remove(name);
        self.received.remove(name);
        self.cursors.remove(name);
        self.exact_rejoins.remove(name);
    }
}

#[cfg(test)]
mod tests;
