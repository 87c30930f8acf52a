//! The detection of dead sockets.

use super::*;
use crate::client::WatchdogSettings;
use crate::wire::EventName;

const PING: &str = r#"send {"type":"ping"}"#;
const PONG: &str = r#"{"type":"pong"}"#;
const REDIAL: [&str; 2] = ["close", "connect to recover c1 with token-c1"];

fn with_watchdog() -> Harness {
    let watchdog = Some(WatchdogSettings {
        silence_ms: 15_000,
        response_timeout_ms: 5_000,
        ack_timeout_ms: 30_000,
    });
    Harness::connected_with(ClientSettings {
        watchdog,
        ack_timeout_ms: None,
        ..no_keepalive()
    })
}

/// Asserts that nothing happens for `ms` milliseconds, and then `expected` does.
#[track_caller]
fn expect_after(harness: &mut Harness, ms: u64, expected: &[&str]) {
    harness.wait_ms(ms - 1);
    harness.expect(&[]);
    harness.wait_ms(1);
    harness.expect(expected);
}

fn answer_pings(harness: &mut Harness, count: usize) {
    for _ in 0..count {
        expect_after(harness, 5_000, &[PING]);
        harness.receive(PONG);
    }
}

#[test]
fn a_silent_socket_is_pinged_and_then_replaced() {
    let mut harness = with_watchdog();
    expect_after(&mut harness, 15_000, &[PING]);
    harness.receive(PONG);
    expect_after(&mut harness, 15_000, &[PING]);
    expect_after(&mut harness, 5_000, &REDIAL);
}

#[test]
fn a_late_ack_brings_the_ping_forward_and_the_request_is_resent_on_the_next_socket() {
    let mut harness = with_watchdog();
    harness.request(publish("a", 1));
    harness.expect(&[&sent_publish("a", 1)]);
    expect_after(&mut harness, 5_000, &[PING]);
    expect_after(&mut harness, 5_000, &REDIAL);
    harness.open();
    harness.expect(&["recovered", &sent_publish("a", 1)]);
}

#[test]
fn the_bytes_of_an_unfinished_frame_keep_the_socket() {
    let mut harness = with_watchdog();
    expect_after(&mut harness, 15_000, &[PING]);
    for _ in 0..10 {
        harness.wait_ms(4_999);
        harness.input(Input::Traffic {
            socket: harness.socket,
        });
    }
    harness.expect(&[]);
}

#[test]
fn a_gateway_that_answers_pings_but_no_publish_is_left_after_the_ack_timeout() {
    let mut harness = with_watchdog();
    harness.request(publish("a", 1));
    harness.request(publish("b", 2));
    harness.expect(&[&sent_publish("a", 1), &sent_publish("b", 2)]);
    answer_pings(&mut harness, 5);
    harness.receive(&success(1));
    harness.expect(&["1 done"]);
    answer_pings(&mut harness, 5);
    expect_after(&mut harness, 5_000, &REDIAL);
}

#[test]
fn the_ack_timeout_starts_when_a_long_transfer_ends() {
    let mut harness = with_watchdog();
    harness.request(publish("a", 1));
    harness.expect(&[&sent_publish("a", 1)]);
    for _ in 0..100 {
        harness.wait_ms(1_000);
        harness.input(Input::Progress {
            socket: harness.socket,
        });
    }
    answer_pings(&mut harness, 5);
    expect_after(&mut harness, 5_000, &REDIAL);
}

/// Delivers a message each second until the client replaces its socket, and returns the number of seconds.
fn seconds_until_redial(harness: &mut Harness) -> u64 {
    let socket = harness.socket;
    let mut seconds = 0;
    while harness.socket == socket {
        harness.receive(&message(1, "backlog"));
        harness.wait_ms(1_000);
        seconds += 1;
    }
    harness.open();
    seconds
}

#[test]
fn the_ack_timeout_doubles_while_the_ack_may_be_behind_messages() {
    let mut harness = with_watchdog();
    harness.request(publish("a", 1));
    harness.request(publish("b", 2));
    for seconds in [30, 60, 120, 240, 480, 960, 1_920, 1_920] {
        assert_eq!(seconds_until_redial(&mut harness), seconds);
    }
    harness.receive(&success(1));
    assert_eq!(seconds_until_redial(&mut harness), 30);
}

#[test]
fn a_slow_event_handler_causes_no_reconnect() {
    let mut harness = with_watchdog();
    let event = EventName::new("slow").unwrap();
    let metadata = Metadata::default();
    let payload = Payload::text("x".into()).unwrap();
    harness.request(Upstream::Event {
        event,
        payload,
        metadata,
        ack_id: Some(1),
    });
    harness.request(publish("a", 2));
    harness.drain();
    harness.outputs.clear();
    answer_pings(&mut harness, 20);
}
