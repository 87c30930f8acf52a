//! Rejoins and repeats, with the gateway's answers given by hand.

use std::sync::mpsc;

use oncewire_common::client::SavedState;
use oncewire_common::wire::{
    MessageDetail, Payload, PayloadKind, RewindOutcome, Sender, StreamId, StreamPart,
};

use super::*;
use crate::settings::Settings;

fn joined_at(position: &str, rewound: u32) -> Ack {
    let rewind = Some(RewindOutcome {
        rewound,
        is_complete: true,
        after: Some(0),
    });
    Ack {
        is_duplicate: false,
        position: Some(position.into()),
        rewind,
    }
}

fn member_metadata() -> Metadata {
    Metadata::new([("name", "Ann")]).unwrap()
}

fn text_message(text: &str) -> Message {
    Message {
        sender: Sender::Server,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: text.to_owned().into(),
        },
        metadata: Metadata::default(),
        revision: None,
        part: 0,
        detail: None,
    }
}

struct Fixture {
    groups: Groups,
    session: Session,
    events: mpsc::Receiver<Event>,
}

impl Fixture {
    /// Joins a group at revision 5.
    fn new() -> Self {
        let (sender, events) = mpsc::channel();
        let on_event = Box::new(move |event: Event| drop(sender.send(event)));
        let session = Session::new(
            &Settings::default(),
            SavedState::default(),
            &BTreeSet::new(),
            Some(on_event),
            |_| None,
        );
        let mut groups = Groups::new(BTreeMap::new());
        let name = GroupName::new("g").unwrap();
        groups.on_request(&Upstream::JoinGroup {
            group: name.clone(),
            ack_id: None,
            rewind: None,
            metadata: Metadata::default(),
        });
        groups.on_joined(
            &session,
            &name,
            &member_metadata(),
            &Ok(joined_at("e.5", 0)),
        );
        Self {
            groups,
            session,
            events,
        }
    }

    /// Returns true if the message is for the application.
    fn receive(&mut self, revision: u64, sequence_id: SequenceId, text: &str) -> bool {
        let name = GroupName::new("g").unwrap();
        let message = &mut text_message(text);
        let checked = self
            .groups
            .on_message(&name, revision, sequence_id, message);
        checked.unwrap().novelty == Novelty::New
    }

    /// Receives the parts of a stream from `number` on, one for each letter. Returns those that are for
    /// the application, as `NUMBER+PARTS TEXT`.
    fn receive_parts(&mut self, revision: u64, id: SequenceId, number: u64, text: &str) -> String {
        let mut message = text_message(text);
        message.detail = Some(Box::new(MessageDetail::Stream(StreamPart {
            stream_id: StreamId::new("s"),
            number,
            is_end: false,
            error: None,
            parts: text.len() as u32,
        })));
        let name = GroupName::new("g").unwrap();
        let arrival = self.groups.on_message(&name, revision, id, &mut message);
        match arrival.unwrap().novelty {
            Novelty::New => {}
            Novelty::Repeat => return String::new(),
            Novelty::Inseparable => return "a gap".to_owned(),
        }
        let part = message.stream().unwrap();
        let text = std::str::from_utf8(&message.payload.bytes).unwrap();
        format!("{}+{} {text}", part.number, part.parts)
    }

    fn restart(&mut self) {
        self.groups = Groups::new(self.groups.stored(false));
    }

    fn lose_session(&mut self) {
        self.groups.on_session_lost();
        self.groups.rejoin(&mut self.session);
    }

    /// Answers the outstanding join, and returns its rewind.
    fn answer(&mut self, result: Result<Ack, Error>) -> Option<String> {
        let request = self.session.outstanding.pop().unwrap().1.request;
        let Upstream::JoinGroup {
            rewind, metadata, ..
        } = request.clone()
        else {
            panic!("{request:?}")
        };
        assert_eq!(metadata, member_metadata());
        self.groups.on_rejoined(&mut self.session, request, result);
        rewind.as_deref().map(str::to_owned)
    }

    fn pass_gap_check(&mut self) {
        let rewind = self.answer(Ok(joined_at("e.21", 0))).unwrap();
        assert!(rewind.starts_with("0~e."), "{rewind}");
    }

    /// Loses the session, and checks the rejoin's rewind and its report.
    #[track_caller]
    fn assert_rejoin(&mut self, rewind: &str, rewound: u32, expected: bool) {
        self.lose_session();
        assert_eq!(
            self.answer(Ok(joined_at("e.20", rewound))).as_deref(),
            Some(rewind)
        );
        if expected {
            self.pass_gap_check();
        }
        let event = self.events.try_recv().unwrap();
        assert!(matches!(event, Event::Rejoined { is_complete, .. } if is_complete == expected));
    }
}

#[test]
fn a_rejoin_continues_after_the_join_or_before_the_last_revision() {
    let mut fixture = Fixture::new();
    fixture.assert_rejoin("e.5", 0, true);
    fixture.receive(7, 1, "a");
    fixture.assert_rejoin("e.6", 1, true);
}

#[test]
fn a_joined_message_loses_the_parts_that_have_arrived() {
    let mut fixture = Fixture::new();
    fixture.receive_parts(6, 1, 1, "a");
    fixture.receive_parts(7, 2, 2, "b");
    fixture.assert_rejoin("e.6", 1, true);
    assert_eq!(fixture.receive_parts(9, 1, 2, "bcd"), "3+2 cd");
    // The client can't tell where revisions begin within a joined message.
    fixture.assert_rejoin("e.6", 1, true);
    assert_eq!(fixture.receive_parts(9, 1, 2, "bcd"), "");
    fixture.lose_session();
    fixture.groups.on_initial_rewind("e.20");
    for _ in 0..2 {
        fixture.restart();
        assert_eq!(fixture.receive_parts(10, 1, 1, "abcde"), "5+1 e");
    }
    // Another attempt under the same id.
    assert_eq!(fixture.receive_parts(12, 3, 1, "abcde"), "1+5 abcde");
}

#[test]
fn text_that_history_has_split_at_an_unknown_place_is_a_gap_and_no_repeat() {
    for has_later_message in [false, true] {
        let mut fixture = Fixture::new();
        for (number, text) in [(1, "a"), (2, "b"), (3, "c"), (4, "d")] {
            fixture.receive_parts(5 + number, number, number, text);
        }
        if has_later_message {
            fixture.receive(10, 5, "expires");
        }
        fixture.lose_session();
        fixture.groups.on_initial_rewind("e.20");
        // A rewind splits a stream like this once its text exceeds 1 MiB.
        assert_eq!(fixture.receive_parts(7, 1, 1, "ab"), "");
        assert_eq!(fixture.receive_parts(11, 2, 3, "cde"), "a gap");
        assert_eq!(fixture.receive_parts(21, 3, 6, "f"), "6+1 f");
    }
}

#[test]
fn text_is_not_repeated_whether_or_not_a_message_between_its_parts_has_expired() {
    for (number, text) in [(1, "abcde"), (3, "cde")] {
        let mut fixture = Fixture::new();
        fixture.receive_parts(6, 1, 1, "a");
        fixture.receive_parts(7, 2, 2, "b");
        fixture.receive(8, 3, "typing");
        fixture.receive_parts(9, 4, 3, "c");
        fixture.receive_parts(10, 5, 4, "d");
        fixture.lose_session();
        fixture.groups.on_initial_rewind("e.20");
        assert_eq!(fixture.receive_parts(11, 1, number, text), "5+1 e");
    }
}

#[test]
fn a_member_gets_each_message_once_and_in_order_wherever_the_ack_arrives() {
    // Revisions 8 and 9 arrive live, and then the rewind.
    let revisions = [8, 9, 7, 8, 9, 10];
    for ack_index in 0..revisions.len() {
        let mut fixture = Fixture::new();
        fixture.lose_session();
        let mut received = Vec::new();
        for (index, revision) in revisions.into_iter().enumerate() {
            if index == ack_index {
                let mut ack = joined_at("e.9", 3);
                ack.rewind.as_mut().unwrap().after = Some(2);
                fixture.answer(Ok(ack));
                if !fixture.session.outstanding.is_empty() {
                    fixture.pass_gap_check();
                }
            }
            if fixture.receive(revision, index as u64 + 1, "a") {
                received.push(revision);
            }
        }
        let Ok(Event::Rejoined { is_complete, .. }) = fixture.events.try_recv() else {
            panic!("no rejoin")
        };
        let first = if is_complete { 7 } else { 8 };
        assert_eq!(received, Vec::from_iter(first..=10), "{ack_index}");
        assert_eq!(is_complete, ack_index == 0);
    }
}

#[test]
fn a_rejoin_after_an_unanswered_one_is_not_complete() {
    let mut fixture = Fixture::new();
    fixture.lose_session();
    fixture.receive(9, 1, "a");
    fixture.answer(Err(Error::SessionLost(String::new())));
    fixture.assert_rejoin("e.8", 1, false);
}

#[test]
fn a_restarted_client_rewinds_only_what_no_earlier_process_can_have_had() {
    for (revisions, rewind, expected) in [
        (7..7, "0", false),
        (7..8, "e.7", false),
        (7..9, "e.7", true),
    ] {
        let mut fixture = Fixture::new();
        fixture.receive(7, 1, "a");
        fixture.restart();
        for revision in revisions {
            fixture.receive(revision, revision, "b");
        }
        fixture.assert_rejoin(rewind, 1, expected);
    }
}

#[test]
fn only_repeats_are_dropped_also_after_a_restart() {
    let mut fixture = Fixture::new();
    fixture.receive(7, 1, "expires");
    fixture.receive(7, 2, "a");
    fixture.assert_rejoin("e.6", 3, true);
    for _ in 0..2 {
        let is_new =
            [(1, "not echoed"), (2, "a"), (3, "a")].map(|(id, text)| fixture.receive(7, id, text));
        assert_eq!(is_new, [true, false, true]);
        fixture.restart();
    }
}

#[test]
fn the_rewind_of_a_new_sessions_initial_groups_repeats_nothing_of_the_same_epoch() {
    for (is_joined, epoch) in [(true, "e"), (false, "e"), (true, "other"), (false, "other")] {
        let mut fixture = Fixture::new();
        if !is_joined {
            fixture.groups = Groups::new(BTreeMap::new());
            fixture.groups.on_initial_rewind("e.5");
        }
        assert!(fixture.receive(6, 1, "a") && fixture.receive(7, 2, "b"));
        fixture.lose_session();
        fixture.groups.on_initial_rewind(&format!("{epoch}.20"));
        fixture.restart();
        let rewound = [(6, 1, "a"), (7, 2, "b"), (7, 3, "c"), (8, 4, "d")];
        let is_new = rewound.map(|(revision, id, text)| fixture.receive(revision, id, text));
        assert_eq!(is_new, [epoch != "e", epoch != "e", true, true]);
    }
}

#[test]
fn nothing_is_dropped_after_a_rollback_that_keeps_the_epoch() {
    for (position, is_rollback) in [("e.8", false), ("e.7", true), ("e.3", true)] {
        let mut fixture = Fixture::new();
        assert!(fixture.receive(6, 1, "a") && fixture.receive(7, 2, "b"));
        fixture.groups.on_session_lost();
        fixture.groups.on_initial_rewind(position);
        fixture.groups.rejoin(&mut fixture.session);
        assert_eq!(
            [fixture.receive(6, 1, "a"), fixture.receive(7, 2, "b")],
            [is_rollback; 2]
        );
        let rewind = fixture.answer(Ok(joined_at("e.20", 0)));
        assert_eq!(
            rewind.as_deref(),
            Some(if is_rollback { "0" } else { "e.6" })
        );
    }
}

#[test]
fn a_rewind_brings_the_messages_that_no_session_has_received() {
    let mut fixture = Fixture::new();
    // For each session, the revisions that arrive and those of them that are new.
    let sessions: [(&[u64], &[u64]); 5] = [
        (&[100], &[100]),
        (&[98, 99, 100], &[98, 99]),
        (&[99, 100, 101], &[101]),
        (&[110], &[110]),
        (&[105, 110, 111], &[105, 111]),
    ];
    for (revisions, expected) in sessions {
        let new = revisions
            .iter()
            .copied()
            .filter(|&revision| fixture.receive(revision, revision, "a"));
        assert_eq!(Vec::from_iter(new), expected);
        fixture.lose_session();
        fixture.groups.on_initial_rewind("e.200");
    }
}

#[test]
fn an_initial_rewind_does_not_repeat_what_an_earlier_process_has_received() {
    let mut fixture = Fixture::new();
    fixture.receive(6, 1, "a");
    fixture.restart();
    fixture.receive(7, 2, "b");
    fixture.lose_session();
    fixture.groups.on_initial_rewind("e.20");
    assert!(!fixture.receive(6, 1, "a") && !fixture.receive(7, 2, "b"));
}

#[test]
fn a_new_epoch_is_read_from_its_start_also_if_another_session_is_lost_first() {
    let mut fixture = Fixture::new();
    fixture.receive(30, 1, "a");
    fixture.lose_session();
    let refusal = Error::Refused {
        name: ErrorName::Compacted,
        message: String::new(),
        position: Some("new.1".into()),
    };
    assert_eq!(fixture.answer(Err(refusal)).as_deref(), Some("e.29"));
    for _ in 0..2 {
        let rewind = fixture.answer(Ok(joined_at("new.40", 2)));
        assert_eq!(rewind.as_deref(), Some("epoch"));
        fixture.lose_session();
    }
    assert!(fixture.receive(10, 1, "b") && fixture.receive(30, 2, "a"));
    fixture.answer(Ok(joined_at("new.50", 2)));
    fixture.lose_session();
    let rewind = fixture.answer(Ok(joined_at("new.60", 1)));
    assert_eq!(rewind.as_deref(), Some("new.29"));
}

#[test]
fn a_member_by_its_token_gets_no_message_of_a_new_epoch_twice() {
    let mut fixture = Fixture::new();
    fixture.receive(30, 1, "a");
    fixture.groups.on_session_lost();
    fixture.groups.on_initial_rewind("new.9");
    fixture.groups.rejoin(&mut fixture.session);
    assert!(fixture.receive(10, 1, "live"));
    let mut ack = joined_at("new.11", 1);
    ack.rewind.as_mut().unwrap().after = Some(1);
    assert_eq!(fixture.answer(Ok(ack)).as_deref(), Some("epoch"));
    assert!(!fixture.receive(10, 2, "live"));
}

#[test]
fn a_refused_rewind_is_followed_by_an_empty_one_and_only_then_by_none() {
    let mut fixture = Fixture::new();
    fixture.lose_session();
    for expected in [Some("e.5"), Some("0"), None] {
        let refusal = Error::Refused {
            name: ErrorName::BadRequest,
            message: String::new(),
            position: None,
        };
        assert_eq!(fixture.answer(Err(refusal)).as_deref(), expected);
    }
    assert!(fixture.session.outstanding.is_empty());
}
