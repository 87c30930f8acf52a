//! Rejoins and repeats, with the gateway's answers given by hand.

use std::collections::BTreeSet;
use std::sync::mpsc;

use oncewire_protocol::client::{Input, Output, SavedState};
use oncewire_protocol::wire::{
    ConnectionId, Downstream, ErrorName, Payload, RewindOutcome, Sender, ServerMessage,
};

use super::*;
use crate::settings::Settings;

fn name() -> GroupName {
    GroupName::new("g").unwrap()
}

/// Returns the ack of a join whose `rewound` messages follow the sequence id `after`.
fn ack(position: &str, rewound: u32, after: SequenceId) -> Result<Ack, Error> {
    let rewind = Some(RewindOutcome {
        rewound,
        is_complete: true,
        after: Some(after),
    });
    Ok(Ack {
        is_duplicate: false,
        position: Some(position.into()),
        rewind,
    })
}

fn forbidden() -> Result<Ack, Error> {
    Err(Error::Refused {
        name: ErrorName::Forbidden,
        message: String::new(),
        position: None,
    })
}

fn join(rewind: Option<&str>) -> Upstream {
    Upstream::JoinGroup {
        group: name(),
        ack_id: None,
        rewind: rewind.map(Into::into),
        metadata: member_metadata(),
    }
}

fn member_metadata() -> Metadata {
    Metadata::new([("name", "Ann")]).unwrap()
}

/// The groups of a client whose state machine has an open session throughout.
struct Fixture {
    groups: Groups,
    session: Session,
    events: mpsc::Receiver<Event>,
}

impl Fixture {
    /// Opens a session at revision 4, which starts in the groups `named`.
    fn new(named: &[GroupName]) -> Self {
        let (sender, events) = mpsc::channel();
        let on_event = Box::new(move |event: Event| drop(sender.send(event)));
        let mut session = Session::new(
            &Settings::default(),
            SavedState::default(),
            &BTreeSet::new(),
            Some(on_event),
            |_| None,
        );
        session.handle(Input::Start);
        let Some(Output::Connect { socket, .. }) = session.protocol.poll_output() else {
            panic!("no attempt to connect")
        };
        session.handle(Input::Opened { socket });
        let received = ServerMessage::Control(Downstream::Connected {
            connection_id: ConnectionId::new("c"),
            user_id: None,
            reconnection_token: None,
            position: None,
            message_bytes_max: None,
            groups: None,
        });
        session.handle(Input::Received { socket, received });
        let mut fixture = Self {
            groups: Groups::default(),
            session,
            events,
        };
        fixture.connect("e.4", named);
        fixture
    }

    /// Joins the group at revision 5.
    fn joined() -> Self {
        let mut fixture = Self::new(&[]);
        fixture.request(join(None));
        fixture.answer(ack("e.5", 0, 0));
        fixture
    }

    fn connect(&mut self, position: &str, named: &[GroupName]) {
        let fields = PositionFields {
            position: position.into(),
            rewind: None,
        };
        self.groups.on_connected(Some(&fields), named);
        self.groups.report_lost_groups(&mut self.session);
        self.groups.catch_up(&mut self.session);
    }

    fn lose_session(&mut self) {
        self.groups.on_socket_lost(&mut self.session);
        self.groups.on_session_lost();
    }

    /// Replaces the session with one that opens at revision 20.
    fn replace_session(&mut self) {
        self.lose_session();
        self.connect("e.20", &[]);
    }

    fn resume(&mut self) {
        self.groups.on_socket_lost(&mut self.session);
        self.groups.catch_up(&mut self.session);
    }

    fn restart(&mut self) {
        let stored = self.groups.stored(&Unprocessed::default(), 0);
        self.groups = Groups::restore(stored, false);
        self.resume();
    }

    /// Submits a request of the application.
    fn request(&mut self, request: Upstream) {
        self.groups.on_joining(&name());
        self.session.submit(request, Origin::Cleanup);
    }

    /// Answers the only outstanding request, and returns its rewind.
    #[track_caller]
    fn answer(&mut self, result: Result<Ack, Error>) -> String {
        let (groups, session) = (&mut self.groups, &mut self.session);
        assert_eq!(session.outstanding.len(), 1);
        let (_, outstanding) = session.outstanding.pop().unwrap();
        let Upstream::JoinGroup {
            rewind, metadata, ..
        } = outstanding.request.clone()
        else {
            groups.on_left(session, &name(), &result);
            return String::new();
        };
        match outstanding.origin {
            Origin::Rejoin => groups.on_rejoined(session, outstanding.request, result),
            _ => groups.on_joined(session, &name(), &metadata, true, &result),
        }
        rewind.as_deref().unwrap_or_default().to_owned()
    }

    /// Returns true if the message is for the application.
    fn receive(&mut self, sequence_id: SequenceId, revision: u64, part: u32) -> bool {
        let mut message = Message::new(Sender::Server, Payload::empty_text(), Metadata::default());
        message.revision = Some(revision);
        message.part = part;
        self.groups
            .accept(&mut self.session, &name(), sequence_id, &message)
    }

    /// Receives a message of each revision, with the sequence ids from `first_id` on. Returns the accepted ones.
    fn receive_all(&mut self, first_id: SequenceId, revisions: &[u64]) -> Vec<u64> {
        let mut accepted = Vec::new();
        for (sequence_id, &revision) in (first_id..).zip(revisions) {
            if self.receive(sequence_id, revision, 0) {
                accepted.push(revision);
            }
        }
        accepted
    }

    /// Returns the name of the error of each gap that has been reported since the last call.
    fn gaps(&self) -> Vec<Option<ErrorName>> {
        let gaps = self.events.try_iter().filter_map(|event| match event {
            Event::Gap { error, .. } => Some(error.and_then(|error| error.name())),
            _ => None,
        });
        gaps.collect()
    }
}

#[test]
fn a_rejoin_continues_after_the_join_the_last_empty_rejoin_or_the_last_message() {
    let mut fixture = Fixture::joined();
    fixture.replace_session();
    assert_eq!(fixture.answer(ack("e.8", 0, 0)), "e.5~e.5");
    fixture.replace_session();
    assert_eq!(fixture.answer(ack("e.12", 3, 0)), "e.8~e.8");
    assert!(fixture.receive(1, 9, 0) && fixture.receive(2, 9, 2));
    fixture.replace_session();
    assert!(matches!(
        &fixture.session.outstanding[0].request,
        Upstream::JoinGroup { metadata, .. } if *metadata == member_metadata()
    ));
    assert_eq!(fixture.answer(ack("e.21", 1, 0)), "e.9.2~e.9.2");
    assert_eq!(fixture.gaps(), []);
}

#[test]
fn a_message_is_new_if_its_revision_and_part_are_greater() {
    let mut fixture = Fixture::joined();
    let messages = [
        (1, 7, 1),
        (2, 7, 1),
        (3, 7, 0),
        (4, 6, 2),
        (5, 7, 2),
        (6, 8, 0),
    ];
    let is_new = messages.map(|(id, revision, part)| fixture.receive(id, revision, part));
    assert_eq!(is_new, [true, false, false, false, true, true]);
}

#[test]
fn a_member_gets_each_message_once_and_in_order_wherever_the_ack_overtakes() {
    // Revisions 21 and 22 arrive live, and then the rewind.
    let revisions = [21, 22, 7, 21, 22, 24];
    for ack_index in 0..=2 {
        let mut fixture = Fixture::new(&[name()]);
        fixture.lose_session();
        fixture.connect("e.20", &[name()]);
        assert!(fixture.receive_all(1, &revisions[..ack_index]).is_empty());
        assert_eq!(fixture.answer(ack("e.23", 3, 2)), "e.4~e.4");
        let accepted = fixture.receive_all(ack_index as u64 + 1, &revisions[ack_index..]);
        assert_eq!(accepted, [7, 21, 22, 24]);
        assert_eq!(fixture.gaps(), []);
    }
}

#[test]
fn a_rejoin_is_made_again_if_its_socket_ends_or_its_rewind_comes_before_its_ack() {
    for is_socket_lost in [true, false] {
        let mut fixture = Fixture::joined();
        fixture.replace_session();
        let first_ack_id = fixture.session.outstanding[0].request.ack_id();
        assert!(!fixture.receive(1, 7, 0));
        if is_socket_lost {
            fixture.resume();
        } else {
            fixture.answer(ack("e.21", 2, 0));
        }
        assert_ne!(
            fixture.session.outstanding[0].request.ack_id(),
            first_ack_id
        );
        assert_eq!(fixture.answer(ack("e.22", 2, 2)), "e.5~e.5");
        assert_eq!(fixture.receive_all(2, &[8, 7, 8]), [7, 8]);
        assert_eq!(fixture.gaps(), []);
    }
}

#[test]
fn a_restarted_client_continues_only_from_a_message_of_its_own() {
    for (revisions, rewind, gap_count) in [(&[][..], "0~e.0", 1), (&[8], "e.8.0~e.8.0", 0)] {
        let mut fixture = Fixture::joined();
        fixture.receive(1, 7, 0);
        fixture.restart();
        // This ack overtakes the messages that the earlier process has left.
        fixture.request(join(None));
        fixture.answer(ack("e.10", 0, 0));
        fixture.receive_all(2, revisions);
        fixture.replace_session();
        assert_eq!(fixture.answer(ack("e.21", 0, 0)), rewind);
        assert_eq!(fixture.gaps().len(), gap_count);
    }
}

#[test]
fn a_restarted_client_drops_what_the_earlier_one_would_have_dropped() {
    let mut fixture = Fixture::joined();
    fixture.replace_session();
    fixture.answer(ack("e.22", 2, 1));
    fixture.restart();
    assert_eq!(fixture.receive_all(1, &[21, 7, 21]), [7, 21]);

    fixture.replace_session();
    fixture.restart();
    assert!(fixture.receive_all(1, &[31, 30]).is_empty());
    assert_eq!(fixture.answer(ack("e.33", 0, 3)), "0~e.0");
    assert_eq!(fixture.receive_all(3, &[31, 34]), [34]);
    assert_eq!(fixture.gaps(), [None]);
}

#[test]
fn a_new_epoch_resets_the_place_with_its_first_message() {
    let mut fixture = Fixture::joined();
    fixture.receive(1, 30, 0);
    for _ in 0..2 {
        fixture.lose_session();
        fixture.connect("new.20", &[]);
        assert_eq!(fixture.answer(ack("new.21", 2, 0)), "e.30.0~e.30.0");
    }
    assert!(fixture.receive(1, 10, 0));
    fixture.lose_session();
    fixture.connect("new.25", &[]);
    assert_eq!(fixture.answer(ack("new.26", 1, 0)), "new.10.0~new.10.0");
}

#[test]
fn a_rollback_that_keeps_the_epoch_is_a_gap_and_hides_no_message() {
    let mut fixture = Fixture::joined();
    fixture.receive(1, 30, 0);
    fixture.replace_session();
    assert_eq!(fixture.answer(ack("e.21", 0, 0)), "0~e.0");
    assert!(fixture.receive(1, 22, 0));
    assert_eq!(fixture.gaps(), [None]);
}

#[test]
fn a_rewind_that_the_application_asks_for_is_not_dropped() {
    let mut fixture = Fixture::joined();
    fixture.receive(1, 7, 0);
    fixture.request(join(Some("2")));
    fixture.answer(ack("e.9", 2, 2));
    assert_eq!(fixture.receive_all(2, &[8, 7, 8]), [8, 7, 8]);

    // After a resume, the rewind comes before the ack.
    fixture.request(join(Some("2")));
    assert_eq!(fixture.receive_all(5, &[7, 8]), [7, 8]);

    // The new session executes it before the rejoin would be.
    fixture.replace_session();
    assert_eq!(fixture.answer(ack("e.21", 2, 0)), "2");
    assert_eq!(fixture.receive_all(1, &[7, 8]), [7, 8]);
    assert!(fixture.session.outstanding.is_empty());
    assert_eq!(fixture.gaps(), [None]);
}

#[test]
fn a_session_that_is_lost_before_the_asked_rewind_has_arrived_leaves_a_gap() {
    let mut fixture = Fixture::joined();
    fixture.request(join(Some("20")));
    fixture.answer(ack("e.9", 2, 1));
    fixture.receive(1, 8, 0);
    fixture.replace_session();
    fixture.answer(ack("e.21", 0, 0));
    assert_eq!(fixture.gaps(), [None]);
}

#[test]
fn a_group_is_rejoined_after_a_waiting_leave_only_if_that_is_refused() {
    for (result, rejoin_count) in [(Ok(Ack::default()), 0), (forbidden(), 1)] {
        let mut fixture = Fixture::joined();
        fixture.lose_session();
        fixture.request(Upstream::LeaveGroup {
            group: name(),
            ack_id: None,
        });
        fixture.connect("e.20", &[]);
        fixture.answer(result);
        assert_eq!(fixture.session.outstanding.len(), rejoin_count);
    }
}

#[test]
fn a_refused_rejoin_ends_the_group_unless_the_token_names_it() {
    for named in [&[][..], &[name()]] {
        let mut fixture = Fixture::joined();
        fixture.lose_session();
        fixture.connect("e.20", named);
        fixture.answer(forbidden());
        match fixture.events.try_recv().unwrap() {
            Event::Gap { error, .. } => assert!(error.is_some() && named.is_empty()),
            event => assert!(matches!(event, Event::Failed { .. }) && !named.is_empty()),
        }
        assert_eq!(fixture.session.outstanding.len(), named.len());
    }
}

#[test]
fn a_lost_group_has_a_gap_before_its_next_message_even_if_that_overtakes_the_ack() {
    let mut fixture = Fixture::joined();
    fixture.replace_session();
    fixture.answer(forbidden());
    fixture.request(join(None));
    fixture.answer(forbidden());
    assert_eq!(fixture.gaps(), [Some(ErrorName::Forbidden)]);

    fixture.request(join(None));
    assert!(fixture.receive(1, 22, 0));
    assert_eq!(fixture.gaps(), [None]);
    fixture.answer(ack("e.21", 0, 0));
    assert_eq!(fixture.gaps(), []);
}

#[test]
fn only_some_lost_groups_are_remembered() {
    let names = (0..=LOST_GROUPS_MAX).map(|number| GroupName::new(&number.to_string()).unwrap());
    let mut fixture = Fixture::new(&Vec::from_iter(names));
    fixture.replace_session();
    assert_eq!(fixture.gaps().len(), LOST_GROUPS_MAX + 1);
    assert_eq!(fixture.groups.groups.len(), LOST_GROUPS_MAX);
}

#[test]
fn only_some_groups_that_the_server_has_removed_are_remembered() {
    let names = (0..=LOST_GROUPS_MAX).map(|number| GroupName::new(&number.to_string()).unwrap());
    let mut fixture = Fixture::new(&[]);
    let session = &mut fixture.session;
    fixture
        .groups
        .on_removed(session, &Vec::from_iter(names), 5);
    assert_eq!(fixture.gaps().len(), LOST_GROUPS_MAX + 1);
    assert_eq!(fixture.groups.groups.len(), LOST_GROUPS_MAX);
}

#[test]
fn a_group_that_the_server_has_removed_is_rejoined_only_in_the_next_session() {
    let mut fixture = Fixture::joined();
    fixture.replace_session();
    fixture.groups.on_socket_lost(&mut fixture.session);
    fixture
        .groups
        .on_removed(&mut fixture.session, &[name()], 21);
    fixture.resume();
    assert!(fixture.session.outstanding.is_empty());
    assert_eq!(fixture.gaps(), [Some(ErrorName::Forbidden)]);

    fixture.replace_session();
    fixture.answer(ack("e.22", 0, 0));
    assert_eq!(fixture.gaps(), [None]);
}

#[test]
fn beyond_a_limit_the_gap_of_an_overtaken_leave_does_not_wait_for_a_join() {
    let mut fixture = Fixture::new(&[]);
    for number in 0..=LOST_GROUPS_MAX {
        assert_eq!(fixture.gaps(), []);
        let name = GroupName::new(&number.to_string()).unwrap();
        let session = &mut fixture.session;
        fixture.groups.on_left(session, &name, &ack("e.5", 0, 0));
        fixture.groups.on_messages_overtaken(session);
    }
    assert_eq!(fixture.gaps(), [None]);
    assert_eq!(fixture.groups.groups.len(), LOST_GROUPS_MAX);
}

#[test]
fn only_some_rejoins_wait_for_their_acks_at_a_time() {
    let names = (0..=REJOINS_MAX).map(|number| GroupName::new(&number.to_string()).unwrap());
    let names = Vec::from_iter(names);
    let mut fixture = Fixture::new(&names);
    fixture.lose_session();
    fixture.connect("e.20", &names);
    let Fixture {
        groups, session, ..
    } = &mut fixture;
    for waiting in [REJOINS_MAX, REJOINS_MAX, REJOINS_MAX - 1] {
        assert_eq!(session.outstanding.len(), waiting);
        let (_, first) = session.outstanding.shift_remove_index(0).unwrap();
        groups.on_rejoined(session, first.request, ack("e.21", 0, 0));
    }
}
