//! What becomes of unanswered requests when their session has ended.

use super::*;
use crate::client::{INPUT_ACK_ID_BASE, Recovery, SavedState, SessionTerms};
use crate::wire::{self, ConnectionId, EventName, ReconnectionToken, Settle, UserId};

const ASK: &str = "connect to recover c1 with token-c1";

fn settings() -> ClientSettings {
    ClientSettings {
        use_tombstones: true,
        confirm_resume: true,
        ack_timeout_ms: None,
        retry_too_many_requests: true,
        auto_rejoin: false,
        ..no_keepalive()
    }
}

fn ended(known_from: AckId, executed: &str) -> String {
    format!(r#"{{"type":"system","event":"ended","knownFrom":{known_from},"executed":{executed}}}"#)
}

fn settle(outcome: wire::Outcome) -> Settle {
    Settle {
        subscription: "s".into(),
        delivery: "d".into(),
        outcome,
        delay_seconds: None,
        reason: None,
    }
}

fn transaction(ack_id: AckId, sequence_id: Option<u64>, settlements: Vec<Settle>) -> Upstream {
    Upstream::Transaction {
        messages: Vec::new(),
        sequence_id,
        settlements,
        ack_id: Some(ack_id),
    }
}

fn completion(ack_id: AckId) -> Upstream {
    transaction(ack_id, None, vec![settle(wire::Outcome::Complete)])
}

/// Returns a client that has sent `requests` in the session `c1`, and got no answer.
fn unanswered(requests: impl IntoIterator<Item = Upstream>) -> Harness {
    let mut harness = Harness::connected_with(settings());
    harness.wait_ms(1_000);
    for request in requests {
        harness.request(request);
    }
    harness.skip();
    harness
}

fn abc() -> Harness {
    unanswered([publish("a", 1), publish("b", 2), publish("c", 3)])
}

impl Harness {
    /// Discards the outputs so far.
    fn skip(&mut self) {
        self.drain();
        self.outputs.clear();
    }

    /// Refuses the resume that the client is about to make, with a tombstone. Discards earlier outputs.
    fn refuse_resume(&mut self, known_from: AckId, executed: &str) {
        self.skip();
        self.open();
        self.receive(&ended(known_from, executed));
        self.expect(&[]);
        self.close_with(1008);
    }

    fn lose_session(&mut self, executed: &str) {
        self.drop_socket();
        self.refuse_resume(1, executed);
    }

    /// Opens the session that the client is about to ask for, and lets it grow old enough to be replaced without
    /// a pause. Discards earlier outputs.
    fn open_session(&mut self, id: &str) {
        self.skip();
        self.open();
        self.receive(&connected(id));
        self.wait_ms(1_000);
    }
}

#[test]
fn listed_publishes_are_done_and_the_others_go_first_in_their_order() {
    let mut harness = abc();
    harness.drop_socket();
    harness.request(publish("while asking", 4));
    harness.refuse_resume(1, "[[1,1]]");
    harness.expect(&[
        "1 done",
        "2 is now 5",
        "3 is now 6",
        "4 is now 7",
        "lost c1",
        "connect",
    ]);
    harness.request(publish("afterwards", 8));
    harness.open_session("c2");
    harness.expect(&[
        "connected c2",
        &sent_publish("b", 5),
        &sent_publish("c", 6),
        &sent_publish("while asking", 7),
        &sent_publish("afterwards", 8),
    ]);
    harness.receive(&success(5));
    harness.expect(&["5 done"]);
}

#[test]
fn a_publish_that_a_later_one_has_overtaken_fails() {
    for later in [publish("b", 2), transaction(2, None, Vec::new())] {
        let mut harness = unanswered([publish("a", 1), later, publish("c", 3)]);
        harness.lose_session("[[2,2]]");
        harness.expect(&["2 done", "1 unknown", "3 is now 4", "lost c1", "connect"]);
    }
}

#[test]
fn an_acknowledged_publish_has_overtaken_too_also_for_the_next_process() {
    let mut harness = abc();
    harness.receive(&failure(1, "InternalServerError"));
    harness.receive(&success(2));
    let saved = SavedState {
        recovery: harness.client.recovery(),
        next_ack_id: 4,
        requests: vec![publish("a", 1), publish("c", 3)],
        overtaken_ack_ids: harness.client.overtaken_ack_ids(),
        ..SavedState::default()
    };
    harness.lose_session("[[2,2]]");
    harness.expect(&["1 unknown", "3 is now 4", "lost c1", "connect"]);

    harness.client = Client::restore(settings(), harness.now, saved);
    harness.input(Input::Start);
    harness.refuse_resume(1, "[[2,2]]");
    harness.expect(&["1 unknown", "3 is now 4", "lost c1"]);
}

#[test]
fn a_listed_ack_id_that_the_caller_chose_overtakes_nothing() {
    let mut harness = unanswered([publish("a", 2)]);
    let result = harness
        .client
        .request_with_chosen_id(harness.now, publish("again", 1));
    assert_eq!(result, Ok(()));
    harness.lose_session("[[1,1]]");
    harness.expect(&["1 unknown", "2 is now 3", "lost c1", "connect"]);
}

#[test]
fn a_later_join_or_settlement_overtakes_no_publish() {
    let mut harness = unanswered([publish("a", 1), join("g", 2), completion(3)]);
    harness.lose_session("[[2,3]]");
    harness.expect(&["3 done", "2 unknown", "1 is now 4", "lost c1", "connect"]);
}

#[test]
fn a_settlement_that_is_not_listed_is_refused() {
    let request = |outcome, ack_id| Upstream::Settle {
        settle: settle(outcome),
        ack_id: Some(ack_id),
    };
    let mut harness = unanswered([
        completion(1),
        request(wire::Outcome::Complete, 2),
        request(wire::Outcome::Renew, 3),
    ]);
    harness.lose_session("[]");
    harness.expect(&[
        "1 refused: Stale",
        "2 refused: Stale",
        "3 unknown",
        "lost c1",
        "connect",
    ]);
}

#[test]
fn a_publish_below_known_from_is_unknown() {
    let mut harness = abc();
    harness.drop_socket();
    harness.refuse_resume(3, "[]");
    harness.expect(&["1 unknown", "2 unknown", "3 is now 4", "lost c1", "connect"]);
}

#[test]
fn without_a_tombstone_the_outcomes_are_unknown() {
    let mut harness = abc();
    harness.close_with(1008);
    harness.expect(&[ASK]);
    harness.open();
    harness.close_with(1008);
    harness.expect(&["1 unknown", "2 unknown", "3 unknown", "lost c1", "connect"]);
}

#[test]
fn a_chosen_ack_id_is_unknown_whether_or_not_it_is_listed() {
    let mut harness = unanswered([]);
    for ack_id in [1, 2] {
        let request = publish("chosen", ack_id);
        let result = harness.client.request_with_chosen_id(harness.now, request);
        assert_eq!(result, Ok(()));
    }
    assert_eq!(harness.client.chosen_ack_ids(), [1, 2].into());
    harness.lose_session("[[1,1]]");
    harness.expect(&["1 unknown", "2 unknown", "lost c1", "connect"]);
}

#[test]
fn other_requests_are_unknown_whether_or_not_they_are_listed() {
    let input_id = INPUT_ACK_ID_BASE + 1;
    for executed in ["[]", "[[1,3]]"] {
        let event = Upstream::Event {
            event: EventName::new("e").unwrap(),
            payload: Payload::empty_text(),
            metadata: Metadata::default(),
            ack_id: Some(3),
        };
        let with_input = transaction(input_id, Some(1), Vec::new());
        let mut harness = unanswered([join("g", 1), leave("g", 2), event, with_input]);
        harness.lose_session(executed);
        let input = format!("{input_id} unknown");
        harness.expect(&[
            "1 unknown",
            "2 unknown",
            "3 unknown",
            &input,
            "lost c1",
            "connect",
        ]);
    }
}

#[test]
fn the_client_asks_however_a_live_socket_is_closed() {
    for code in [1000, 1003, 1007, 1008, 1009, 4001] {
        let mut harness = unanswered([publish("a", 1)]);
        harness.receive(r#"{"type":"system","event":"disconnected","message":"bye"}"#);
        harness.close_with(code);
        harness.expect(&["told: bye", ASK]);
        harness.refuse_resume(1, "[[1,1]]");
        harness.expect(&["1 done", "lost c1", "connect"]);
    }
}

#[test]
fn the_client_asks_with_nothing_unanswered_too() {
    for code in [1008, 4001] {
        let mut harness = unanswered([]);
        harness.close_with(code);
        harness.expect(&[ASK]);
        harness.refuse_resume(1, "[]");
        harness.expect(&["lost c1", "connect"]);
    }
}

#[test]
fn a_resume_whose_session_ends_before_its_first_frame_is_followed_by_one_more() {
    let mut harness = unanswered([publish("a", 1)]);
    harness.drop_and_resume();
    harness.close_with(1008);
    harness.wait_ms(1_000);
    harness.expect(&[ASK]);
    harness.refuse_resume(1, "[[1,1]]");
    harness.expect(&["1 done", "lost c1", "connect"]);
}

#[test]
fn if_the_end_is_cancelled_the_session_goes_on_and_is_asked_for_again() {
    let mut harness = unanswered([publish("a", 1)]);
    for _ in 0..2 {
        harness.close_with(1008);
        harness.expect(&[ASK]);
        harness.open();
        harness.receive(RENEWED);
        harness.expect(&["recovered", &sent_publish("a", 1)]);
    }
}

#[test]
fn a_suspended_session_is_asked_for_until_it_has_expired() {
    let mut harness = unanswered([publish("a", 1)]);
    harness.close_with(4001);
    for _ in 0..3 {
        harness.expect(&[ASK]);
        harness.open();
        harness.close_with(4001);
        harness.expect(&[]);
        harness.wait_ms(1_000);
    }
    harness.refuse_resume(1, "[]");
    harness.expect(&["1 is now 2", "lost c1", "connect"]);
}

#[test]
fn failed_attempts_are_repeated_beyond_the_recovery_window() {
    let mut harness = unanswered([publish("a", 1)]);
    harness.close_with(1008);
    harness.skip();
    for _ in 0..100 {
        harness.fail_connect();
        harness.wait_ms(1_000);
    }
    harness.outputs.retain(|output| output != ASK);
    harness.expect(&["overdue"]);
    harness.refuse_resume(1, "[[1,1]]");
    harness.expect(&["1 done", "lost c1", "connect"]);
}

#[test]
fn a_tombstone_counts_even_if_no_close_frame_follows() {
    let mut harness = unanswered([publish("a", 1)]);
    harness.drop_and_resume();
    harness.receive(&ended(1, "[[1,1]]"));
    harness.drop_socket();
    harness.expect(&["1 done", "lost c1", "connect"]);
}

#[test]
fn stopping_while_asking_reports_what_is_known() {
    let mut harness = unanswered([publish("a", 1)]);
    harness.close_with(1008);
    harness.request(publish("b", 2));
    harness.input(Input::Stop);
    harness.expect(&[ASK, "close 1000", "1 unknown", "2 notexecuted", "lost c1"]);

    let mut harness = unanswered([publish("a", 1), publish("b", 2)]);
    harness.drop_and_resume();
    harness.receive(&ended(1, "[[1,1]]"));
    harness.input(Input::Stop);
    harness.expect(&["close 1000", "1 done", "2 notexecuted", "lost c1"]);
}

#[test]
fn resent_publishes_have_no_gaps_so_that_the_next_tombstone_covers_them() {
    let pairs = (0..20).flat_map(|pair| [publish("p", 2 * pair + 1), join("g", 2 * pair + 2)]);
    let mut harness = unanswered(pairs);
    harness.lose_session("[]");
    harness.open_session("c2");
    harness.lose_session("[[41,59]]");
    let done = Vec::from_iter((41..60).map(|ack_id| format!("{ack_id} done")));
    let mut expected = Vec::from_iter(done.iter().map(String::as_str));
    expected.extend(["60 is now 61", "lost c2", "connect"]);
    harness.expect(&expected);
}

#[test]
fn a_publish_outlasts_any_number_of_lost_sessions() {
    let mut harness = unanswered([publish("a", 1)]);
    for ack_id in 2..50 {
        harness.close_with(1008);
        harness.refuse_resume(1, "[]");
        harness.open_session("c1");
        harness.expect(&["connected c1", &sent_publish("a", ack_id)]);
    }
}

#[test]
fn a_publish_that_waits_for_its_retry_keeps_its_place() {
    for error in ["InternalServerError", "TooManyRequests"] {
        let mut harness = abc();
        harness.receive(&failure(1, error));
        harness.request(publish("held back", 4));
        harness.lose_session("[]");
        harness.open_session("c2");
        harness.expect(&[
            "connected c2",
            &sent_publish("a", 5),
            &sent_publish("b", 6),
            &sent_publish("c", 7),
            &sent_publish("held back", 8),
        ]);

        let mut harness = abc();
        harness.receive(&failure(1, error));
        harness.lose_session("[[2,3]]");
        harness.expect(&["2 done", "3 done", "1 unknown", "lost c1", "connect"]);
    }
}

#[test]
fn after_a_bad_frame_the_requests_that_were_sent_and_not_executed_fail() {
    for code in [1003, 1007, 1009] {
        let mut harness = abc();
        harness.receive(&failure(2, "TooManyRequests"));
        harness.close_with(code);
        harness.request(publish("unsent", 4));
        harness.refuse_resume(1, "[[1,1]]");
        harness.expect(&[
            "1 done",
            "2 refused: BadRequest",
            "3 refused: BadRequest",
            "4 is now 5",
            "lost c1",
            "connect",
        ]);
        harness.open_session("c2");
        harness.expect(&["connected c2", &sent_publish("unsent", 5)]);
    }
}

#[test]
fn after_a_bad_frame_a_request_that_the_tombstone_does_not_cover_is_unknown() {
    let mut harness = unanswered([publish("a", 1), join("g", 2)]);
    harness.close_with(1007);
    harness.refuse_resume(2, "[]");
    harness.expect(&["1 unknown", "2 unknown", "lost c1", "connect"]);
}

#[test]
fn a_session_of_another_user_gets_none_of_the_requests() {
    let mut harness = unanswered([publish("a", 1)]);
    harness.lose_session("[]");
    harness.request(join("g", 3));
    harness.skip();
    harness.open();
    harness.receive(&connected("c2").replace("null", r#""bob""#));
    harness.expect(&[
        "user changed",
        "2 notexecuted",
        "3 notexecuted",
        "connected c2",
    ]);
}

#[test]
fn a_request_above_the_limit_of_the_new_session_fails_unsent() {
    let mut harness = unanswered([publish("long", 1), publish("fit", 2)]);
    harness.lose_session("[]");
    harness.skip();
    harness.open();
    let limit = sent_publish("fit", 4).len() - "send ".len();
    let field = format!(r#"null,"messageBytesMax":{limit}"#);
    harness.receive(&connected("c2").replace("null", &field));
    let failure = format!("3 toolarge {{ bytes: {}, limit: {limit} }}", limit + 1);
    harness.expect(&[&failure, "connected c2", &sent_publish("fit", 4)]);
}

#[test]
fn a_restored_client_asks_first_and_remembers_chosen_ids_and_its_user() {
    let saved = SavedState {
        recovery: Some(Recovery {
            connection_id: ConnectionId::new("c1"),
            reconnection_token: ReconnectionToken("token-c1".into()),
        }),
        acknowledged: 0,
        next_ack_id: 4,
        requests: vec![publish("a", 1), publish("chosen", 2), publish("c", 3)],
        chosen_ack_ids: [2].into(),
        overtaken_ack_ids: [].into(),
        terms: Some(SessionTerms {
            user_id: Some(UserId::new("ann")),
            message_bytes_max: None,
        }),
    };
    let mut harness = Harness::new(settings());
    harness.client = Client::restore(settings(), harness.now, saved);
    harness.input(Input::Start);
    harness.expect(&[ASK]);
    harness.refuse_resume(1, "[[1,1]]");
    harness.wait_ms(1_000);
    harness.expect(&["1 done", "2 unknown", "3 is now 4", "lost c1", "connect"]);
    harness.open_session("c2");
    harness.expect(&["user changed", "4 notexecuted", "connected c2"]);
}
