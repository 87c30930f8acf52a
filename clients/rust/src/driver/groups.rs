//! The groups that the application has joined, and how far it has read each. After a lost session, the next
//! one joins them again, and continues from their history.

use std::collections::BTreeMap;

use oncewire_protocol::wire::{ErrorName, GroupName, Upstream};

use super::session::{Origin, Session};
use crate::command::Ack;
use crate::error::Error;
use crate::event::Event;

/// The rewind that asks for no earlier messages.
const NO_MESSAGES: &str = "0";

/// A place in a group's history.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Cursor {
    #[prost(uint64, tag = 1)]
    revision: u64,
    /// The number of messages with this revision that were received, or 0 if the place is after all of them.
    /// The messages of a transaction share a revision, so a session can be lost in the middle of one.
    #[prost(uint32, tag = 2)]
    message_count: u32,
    /// The number of those messages that the rewind of a rejoin has yet to deliver again. They are dropped.
    #[prost(uint32, tag = 3)]
    repeats_left: u32,
}

/// The stored state of a group.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Group {
    /// True once a join has succeeded, in any session.
    #[prost(bool, tag = 1)]
    is_joined: bool,
    #[prost(bool, tag = 2)]
    needs_rejoin: bool,
    /// The application's rewind, which a rejoin repeats until there is a cursor.
    #[prost(string, optional, tag = 3)]
    rewind: Option<String>,
    /// The `EPOCH` of the group's positions (`EPOCH.REVISION`), if it keeps history.
    #[prost(string, optional, tag = 4)]
    epoch: Option<String>,
    /// The place after the last message that was processed.
    #[prost(message, optional, tag = 5)]
    processed: Option<Cursor>,
    /// The number of rewinds that the gateway has refused for the current rejoin.
    #[prost(uint32, tag = 6)]
    refused_rewinds: u32,
    /// The number of messages, already received, that the rewind of the current rejoin must deliver again
    /// first.
    #[prost(uint32, tag = 7)]
    expected_repeats: u32,
}

impl Group {
    fn rejoin_rewind(&self) -> Option<String> {
        let Some((epoch, cursor)) = self.epoch.as_ref().zip(self.processed) else {
            return self.rewind.clone();
        };
        Some(format!("{epoch}.{}", cursor.revision.saturating_sub(u64::from(cursor.message_count > 0))))
    }

    /// Continues after `position`, or without history if there is none.
    fn restart_at(&mut self, position: Option<&str>) {
        let parsed = position.and_then(parse_position);
        self.epoch = parsed.map(|(epoch, _)| epoch.to_owned());
        self.processed = parsed.map(|(_, revision)| Cursor { revision, message_count: 0, repeats_left: 0 });
        self.rewind = None;
    }
}

fn parse_position(position: &str) -> Option<(&str, u64)> {
    let (epoch, revision) = position.split_once('.')?;
    Some((epoch, revision.parse().ok()?))
}

/// The place of a received message in its group's history.
pub(super) struct Arrival {
    pub position: Option<String>,
    /// The group's cursor once the message is processed.
    pub cursor: Cursor,
    /// True if the previous session has delivered the message.
    pub is_repeat: bool,
}

pub(super) struct Groups {
    groups: BTreeMap<GroupName, Group>,
    /// The place after the last message that was received, where that is ahead of `Group::processed`.
    received: BTreeMap<GroupName, Cursor>,
}

impl Groups {
    pub fn new(groups: BTreeMap<GroupName, Group>) -> Self {
        Self { groups, received: BTreeMap::new() }
    }

    pub fn stored(&self) -> BTreeMap<GroupName, Group> {
        self.groups.clone()
    }

    /// Notes a request before it is sent. After a resume, a group's messages can arrive before the join's
    /// ack.
    pub fn on_request(&mut self, request: &Upstream) {
        match request {
            Upstream::JoinGroup { group, rewind, .. } => {
                let new = || Group { rewind: rewind.as_deref().map(str::to_owned), ..Group::default() };
                self.groups.entry(group.clone()).or_insert_with(new);
            }
            Upstream::LeaveGroup { group, .. } => self.remove(group),
            _ => {}
        }
    }

    /// Notes the outcome of the application's join, which is no longer outstanding.
    pub fn on_joined(&mut self, session: &Session, name: &GroupName, result: &Result<Ack, Error>) {
        let Some(group) = self.groups.get_mut(name) else { return };
        let is_joining = || {
            let mut requests = session.outstanding.values().map(|outstanding| &outstanding.request);
            requests.any(|request| matches!(request, Upstream::JoinGroup { group, .. } if group == name))
        };
        match result {
            Ok(ack) if !group.is_joined => {
                group.is_joined = true;
                note_position(group, ack);
            }
            Err(_) if !group.is_joined && !is_joining() => self.remove(name),
            _ => {}
        }
    }

    /// Advances a group's cursor. Returns `None` if the application has not joined the group.
    pub fn on_message(&mut self, name: &GroupName, revision: u64) -> Option<Arrival> {
        let group = self.groups.get(name)?;
        let previous = self.received.get(name).copied().or(group.processed);
        let (cursor, is_repeat) = match previous.filter(|cursor| cursor.revision == revision) {
            Some(cursor) if cursor.repeats_left > 0 => {
                (Cursor { repeats_left: cursor.repeats_left - 1, ..cursor }, true)
            }
            Some(cursor) => (Cursor { message_count: cursor.message_count + 1, ..cursor }, false),
            None => (Cursor { revision, message_count: 1, repeats_left: 0 }, false),
        };
        self.received.insert(name.clone(), cursor);
        let position = group.epoch.as_ref().map(|epoch| format!("{epoch}.{revision}"));
        Some(Arrival { position, cursor, is_repeat })
    }

    pub fn on_processed(&mut self, name: &GroupName, cursor: Cursor) {
        if let Some(group) = self.groups.get_mut(name) {
            group.processed = Some(cursor);
        }
    }

    /// Continues each group after its last *received* message, since the application still gets those.
    pub fn on_session_lost(&mut self) {
        for (name, group) in &mut self.groups {
            let cursor = self.received.remove(name).or(group.processed);
            group.processed = cursor.map(|cursor| Cursor { repeats_left: cursor.message_count, ..cursor });
            group.expected_repeats = cursor.map_or(0, |cursor| cursor.message_count);
            group.needs_rejoin = group.is_joined;
        }
    }

    /// Sends the rejoins that are due and not outstanding.
    pub fn rejoin(&self, session: &mut Session) {
        let has_rejoins =
            session.outstanding.values().any(|request| matches!(request.origin, Origin::Rejoin));
        for (name, group) in self.groups.iter().filter(|(_, group)| group.needs_rejoin) {
            let is_outstanding = has_rejoins
                && session.outstanding.values().any(|outstanding| {
                    matches!(outstanding.origin, Origin::Rejoin)
                        && matches!(&outstanding.request, Upstream::JoinGroup { group, .. } if group == name)
                });
            if !is_outstanding {
                submit_rejoin(session, name, group);
            }
        }
    }

    /// Reports a rejoin, or tries it again with as much history as is left.
    pub fn on_rejoined(&mut self, session: &mut Session, request: Upstream, result: Result<Ack, Error>) {
        let Upstream::JoinGroup { group: name, rewind, .. } = &request else { return };
        let Some(group) = self.groups.get_mut(name).filter(|group| group.needs_rejoin) else { return };
        match result {
            Ok(ack) => {
                // A session that is in the group already gets no rewind, so those messages are then missing.
                let has_all = rewind.is_some()
                    && ack
                        .rewind
                        .is_some_and(|rewind| rewind.is_complete && rewind.rewound >= group.expected_repeats);
                let is_complete = has_all && group.refused_rewinds == 0;
                (group.needs_rejoin, group.refused_rewinds) = (false, 0);
                note_position(group, &ack);
                session.emit(Event::Rejoined { group: name.clone(), is_complete });
            }
            Err(Error::Refused { name: ErrorName::Compacted | ErrorName::BadRequest, position, .. })
                if rewind.is_some() =>
            {
                // Try the oldest kept position only once. A busy group may prune it before each rejoin
                // arrives.
                group.restart_at(position.as_deref().filter(|_| group.refused_rewinds == 0));
                // Without a rewind, the group's `rewind_on_join` could repeat messages.
                if group.epoch.is_none() && rewind.as_deref() != Some(NO_MESSAGES) {
                    group.rewind = Some(NO_MESSAGES.to_owned());
                }
                group.refused_rewinds += 1;
                submit_rejoin(session, name, group);
            }
            Err(error @ Error::Refused { .. }) => {
                self.remove(name);
                session.emit(Event::Failed { request: Box::new(request), error });
            }
            // The next session tries again.
            Err(_) => {}
        }
    }

    fn remove(&mut self, name: &GroupName) {
        self.groups.remove(name);
        self.received.remove(name);
    }
}

/// Takes the epoch from a join's ack. The ack's position is a cursor only if no earlier messages follow.
fn note_position(group: &mut Group, ack: &Ack) {
    let Some((epoch, revision)) = ack.position.as_deref().and_then(parse_position) else { return };
    group.epoch = Some(epoch.to_owned());
    if ack.rewind.is_none_or(|rewind| rewind.rewound == 0) && group.processed.is_none() {
        group.processed = Some(Cursor { revision, message_count: 0, repeats_left: 0 });
    }
}

fn submit_rejoin(session: &mut Session, name: &GroupName, group: &Group) {
    let rewind = group.rejoin_rewind().map(Into::into);
    session.submit(Upstream::JoinGroup { group: name.clone(), ack_id: None, rewind }, Origin::Rejoin);
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use oncewire_protocol::client::SavedState;
    use oncewire_protocol::wire::RewindOutcome;

    use super::*;
    use crate::settings::Settings;

    fn joined_at(position: &str, rewound: u32) -> Ack {
        let rewind = Some(RewindOutcome { rewound, is_complete: true });
        Ack { is_duplicate: false, position: Some(position.into()), rewind }
    }

    /// Starts to rejoin a group whose last message had revision 7.
    fn rejoining() -> (Groups, Session, mpsc::Receiver<Event>) {
        let (sender, events) = mpsc::channel();
        let on_event = Box::new(move |event: Event| drop(sender.send(event)));
        let mut session = Session::new(&Settings::default(), SavedState::default(), Some(on_event), |_| None);
        let (mut groups, name) = (Groups::new(BTreeMap::new()), GroupName::new("g").unwrap());
        groups.on_request(&Upstream::JoinGroup { group: name.clone(), ack_id: None, rewind: None });
        groups.on_joined(&session, &name, &Ok(joined_at("e.5", 0)));
        groups.on_message(&name, 7);
        groups.on_session_lost();
        groups.rejoin(&mut session);
        (groups, session, events)
    }

    /// Answers the outstanding join, and returns its rewind.
    fn answer(groups: &mut Groups, session: &mut Session, result: Result<Ack, Error>) -> Option<String> {
        let request = session.outstanding.pop().unwrap().1.request;
        let Upstream::JoinGroup { rewind, .. } = request.clone() else { panic!("{request:?}") };
        groups.on_rejoined(session, request, result);
        rewind.as_deref().map(str::to_owned)
    }

    #[test]
    fn a_rejoin_is_complete_only_if_it_repeats_the_last_message() {
        for (rewound, expected) in [(0, false), (1, true)] {
            let (mut groups, mut session, events) = rejoining();
            answer(&mut groups, &mut session, Ok(joined_at("e.9", rewound)));
            let event = events.try_recv().unwrap();
            assert!(matches!(event, Event::Rejoined { is_complete, .. } if is_complete == expected));
        }
    }

    #[test]
    fn a_refused_rewind_is_followed_by_an_empty_one_and_only_then_by_none() {
        let (mut groups, mut session, _events) = rejoining();
        for expected in [Some("e.6"), Some("0"), None] {
            let refusal =
                Error::Refused { name: ErrorName::BadRequest, message: String::new(), position: None };
            assert_eq!(answer(&mut groups, &mut session, Err(refusal)).as_deref(), expected);
        }
        assert!(session.outstanding.is_empty());
    }
}
