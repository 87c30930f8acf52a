//! Recovery after a lost socket.

use super::*;
use crate::wire::Subprotocol;

const RECOVER: &str = "connect to recover c1 with token-c1";

#[test]
fn a_client_does_nothing_before_it_is_started() {
    let mut harness = Harness::new(no_keepalive());
    harness.wait_ms(1_000_000);
    harness.expect(&[]);
    harness.input(Input::Start);
    harness.input(Input::Start);
    harness.expect(&["connect"]);
}

#[test]
fn the_session_is_resumed_immediately_after_a_socket_is_lost() {
    let mut harness = Harness::connected();
    harness.receive(&message(1, "a"));
    harness.expect(&["deliver 1 a"]);
    harness.drop_socket();
    harness.expect(&[RECOVER]);
    harness.open();
    harness.expect(&["recovered"]);
    harness.receive(&message(1, "a"));
    harness.receive(&message(2, "b"));
    harness.expect(&["deliver 2 b"]);
}

#[test]
fn every_close_code_but_1008_and_4001_is_followed_by_a_recovery() {
    for code in [1000, 1001, 1002, 1003, 1006, 1007, 1009, 1011, 1012, 4000] {
        let mut harness = Harness::connected();
        harness.close_with(code);
        harness.expect(&[RECOVER]);
    }
}

#[test]
fn close_code_1008_ends_the_session_at_once() {
    let mut harness = Harness::connected();
    harness.wait_ms(5_000);
    harness.close_with(1008);
    harness.expect(&["lost c1", "connect"]);
    harness.open();
    harness.receive(&connected("c2"));
    harness.expect(&["connected c2"]);
}

#[test]
fn close_code_4001_ends_the_session_at_once() {
    let mut harness = Harness::connected();
    harness.wait_ms(5_000);
    harness.close_with(4001);
    harness.expect(&["lost c1", "connect"]);
}

#[test]
fn a_refused_recovery_leads_to_a_new_session() {
    let mut harness = Harness::connected();
    harness.wait_ms(5_000);
    harness.drop_and_resume();
    harness.expect(&["recovered"]);
    harness.close_with(1008);
    harness.expect(&["lost c1", "connect"]);
}

#[test]
fn recovery_is_tried_each_second_for_30_seconds_and_then_a_new_session_is_opened() {
    let mut harness = Harness::connected();
    harness.drop_socket();
    harness.expect(&[RECOVER]);
    for _ in 1..30 {
        harness.fail_connect();
        harness.expect(&[]);
        harness.wait_ms(999);
        harness.expect(&[]);
        harness.wait_ms(1);
        harness.expect(&[RECOVER]);
    }
    harness.fail_connect();
    harness.wait_ms(1_000);
    harness.expect(&["lost c1", "connect"]);
    for _ in 0..100 {
        harness.fail_connect();
        harness.wait_ms(999);
        harness.expect(&[]);
        harness.wait_ms(1);
        harness.expect(&["connect"]);
    }
}

#[test]
fn a_late_recovery_keeps_the_session_and_resets_the_recovery_window() {
    let mut harness = Harness::connected();
    harness.drop_socket();
    for _ in 0..29 {
        harness.expect(&[RECOVER]);
        harness.fail_connect();
        harness.wait_ms(1_000);
    }
    harness.expect(&[RECOVER]);
    harness.open();
    harness.receive(&message(1, "a"));
    harness.expect(&["recovered", "deliver 1 a"]);
    harness.drop_socket();
    for _ in 0..29 {
        harness.expect(&[RECOVER]);
        harness.fail_connect();
        harness.wait_ms(1_000);
    }
    harness.expect(&[RECOVER]);
}

#[test]
fn sockets_that_close_right_after_opening_do_not_extend_the_recovery_window() {
    let mut harness = Harness::connected();
    harness.drop_socket();
    for _ in 0..30 {
        harness.expect(&[RECOVER]);
        harness.open();
        harness.expect(&["recovered"]);
        harness.drop_socket();
        harness.expect(&[]);
        harness.wait_ms(1_000);
    }
    harness.expect(&["lost c1", "connect"]);
}

#[test]
fn a_long_lived_idle_socket_resets_the_recovery_window() {
    let mut harness = Harness::connected();
    harness.drop_and_resume();
    harness.expect(&["recovered"]);
    harness.wait_ms(1_000_000);
    harness.drop_socket();
    harness.expect(&[RECOVER]);
}

#[test]
fn a_hanging_connection_attempt_times_out() {
    let mut harness = Harness::connected();
    harness.drop_socket();
    harness.expect(&[RECOVER]);
    harness.wait_ms(9_999);
    harness.expect(&[]);
    harness.wait_ms(1);
    harness.expect(&["close"]);
    harness.wait_ms(1_000);
    harness.expect(&[RECOVER]);
}

#[test]
fn a_new_socket_without_a_connected_message_times_out() {
    let mut harness = Harness::new(no_keepalive());
    harness.input(Input::Start);
    harness.expect(&["connect"]);
    harness.open();
    harness.wait_ms(10_000);
    harness.expect(&["close"]);
    harness.wait_ms(1_000);
    harness.expect(&["connect"]);
}

#[test]
fn a_session_that_is_closed_immediately_delays_the_next_by_a_second() {
    let mut harness = Harness::connected();
    harness.close_with(1008);
    harness.expect(&["lost c1"]);
    harness.wait_ms(999);
    harness.expect(&[]);
    harness.wait_ms(1);
    harness.expect(&["connect"]);
}

#[test]
fn input_from_an_older_socket_is_ignored() {
    let mut harness = Harness::connected();
    let old = harness.socket;
    harness.drop_and_resume();
    harness.expect(&["recovered"]);
    harness.receive_on(old, &message(1, "a"));
    harness.input(Input::Closed {
        socket: old,
        code: Some(1008),
    });
    harness.input(Input::ConnectFailed { socket: old });
    harness.input(Input::Opened { socket: old });
    harness.expect(&[]);
    harness.receive(&message(1, "a"));
    harness.expect(&["deliver 1 a"]);
}

#[test]
fn a_repeated_connected_message_only_replaces_the_token() {
    let mut harness = Harness::connected();
    harness.drop_and_resume();
    harness.receive(&message(1, "a"));
    harness.receive(
        r#"{"type":"system","event":"connected","connectionId":"c1","userId":"u","reconnectionToken":"newer"}"#,
    );
    harness.expect(&["recovered", "deliver 1 a"]);
    harness.receive(r#"{"type":"system","event":"connected","connectionId":"c1"}"#);
    harness.drop_socket();
    harness.expect(&["connect to recover c1 with newer"]);
}

#[test]
fn a_different_connection_id_after_a_resume_starts_a_new_session() {
    let mut harness = Harness::connected();
    harness.receive(&message(1, "a"));
    harness.expect(&["deliver 1 a"]);
    harness.drop_and_resume();
    harness.receive(&connected("c2"));
    harness.receive(&message(1, "b"));
    harness.expect(&["recovered", "lost c1", "connected c2", "deliver 1 b"]);
}

#[test]
fn without_a_reliable_subprotocol_each_socket_is_a_session() {
    let mut harness = Harness::connected_with(ClientSettings {
        subprotocol: Subprotocol::Json,
        ..no_keepalive()
    });
    harness.wait_ms(5_000);
    harness.drop_socket();
    harness.expect(&["lost c1", "connect"]);
}

#[test]
fn a_stopped_client_closes_and_does_not_reconnect_until_restarted() {
    let mut harness = Harness::connected();
    let old = harness.socket;
    harness.input(Input::Stop);
    harness.expect(&["close 1000", "lost c1"]);
    harness.input(Input::Closed {
        socket: old,
        code: Some(1000),
    });
    harness.wait_ms(100_000);
    harness.input(Input::Stop);
    harness.expect(&[]);
    harness.input(Input::Start);
    harness.expect(&["connect"]);
    harness.open();
    harness.receive(&connected("c2"));
    harness.expect(&["connected c2"]);
}

#[test]
fn a_client_can_be_stopped_during_and_between_connection_attempts() {
    let mut harness = Harness::connected_with(ClientSettings {
        stop_code: None,
        ..no_keepalive()
    });
    harness.drop_socket();
    harness.expect(&[RECOVER]);
    harness.input(Input::Stop);
    harness.expect(&["close", "lost c1"]);
    harness.input(Input::Start);
    harness.expect(&["connect"]);
    harness.fail_connect();
    harness.input(Input::Stop);
    harness.wait_ms(100_000);
    harness.expect(&[]);
}

#[test]
fn the_notice_to_a_former_worker_is_forwarded() {
    let mut harness = Harness::connected();
    harness.receive(
        r#"{"type":"system","event":"unsubscribed","subscription":"q","error":{"name":"Stale","message":"m"}}"#,
    );
    harness.expect(&[
        r#"Unsubscribed { subscription: "q", error: AckError { name: Stale, message: "m" } }"#,
    ]);
}
