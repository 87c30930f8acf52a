//! Sequence ids and their acknowledgement.

use super::*;
use crate::wire::Subprotocol;

#[test]
fn the_largest_id_is_acknowledged_within_a_second() {
    let mut harness = Harness::connected();
    harness.receive(&message(1, "a"));
    harness.wait_ms(600);
    harness.receive(&message(2, "b"));
    harness.wait_ms(399);
    harness.expect(&["deliver 1 a", "deliver 2 b"]);
    harness.wait_ms(1);
    harness.expect(&[&sent_sequence_ack(2)]);
    harness.wait_ms(100_000);
    harness.expect(&[]);
}

#[test]
fn duplicate_messages_are_dropped_and_acknowledged_again() {
    let mut harness = Harness::connected();
    harness.receive(&message(1, "a"));
    harness.receive(&message(2, "b"));
    harness.wait_ms(1_000);
    harness.expect(&["deliver 1 a", "deliver 2 b", &sent_sequence_ack(2)]);
    harness.receive(&message(1, "a"));
    harness.wait_ms(1_000);
    harness.expect(&[&sent_sequence_ack(2)]);
}

#[test]
fn gaps_are_accepted() {
    let mut harness = Harness::connected();
    harness.receive(&message(3, "a"));
    harness.receive(&message(7, "b"));
    harness.receive(&message(5, "late"));
    harness.expect(&["deliver 3 a", "deliver 7 b"]);
}

#[test]
fn a_jump_of_more_than_300_is_acknowledged_at_once() {
    let mut harness = Harness::connected();
    harness.receive(&message(300, "a"));
    harness.receive(&message(600, "b"));
    harness.expect(&["deliver 300 a", "deliver 600 b"]);
    harness.receive(&message(901, "c"));
    harness.expect(&["deliver 901 c", &sent_sequence_ack(901)]);
    harness.wait_ms(100_000);
    harness.expect(&[]);
}

#[test]
fn without_the_quick_ack_a_jump_waits_like_any_other_id() {
    let mut harness = Harness::connected_with(ClientSettings {
        quick_ack: false,
        ..no_keepalive()
    });
    harness.receive(&message(1, "a"));
    harness.receive(&message(1_000, "b"));
    harness.expect(&["deliver 1 a", "deliver 1000 b"]);
    harness.wait_ms(1_000);
    harness.expect(&[&sent_sequence_ack(1_000)]);
}

#[test]
fn an_ack_that_is_due_while_disconnected_is_sent_on_the_next_socket() {
    let mut harness = Harness::connected();
    harness.receive(&message(1, "a"));
    harness.expect(&["deliver 1 a"]);
    harness.drop_socket();
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.wait_ms(2_000);
    harness.expect(&[]);
    harness.open();
    harness.expect(&["recovered"]);
    harness.wait_ms(0);
    harness.expect(&[&sent_sequence_ack(1)]);
}

#[test]
fn the_java_preset_restarts_its_ack_timer_on_each_socket() {
    let mut harness = Harness::connected_with(ClientSettings::like_java());
    harness.receive(&message(1, "a"));
    harness.expect(&["deliver 1 a"]);
    for _ in 0..3 {
        harness.wait_ms(4_999);
        harness.drop_and_resume();
        harness.expect(&["recovered"]);
    }
    harness.receive(&message(1_000, "b"));
    harness.wait_ms(4_999);
    harness.expect(&["deliver 1000 b"]);
    harness.wait_ms(1);
    harness.expect(&[&sent_sequence_ack(1_000)]);
    harness.drop_and_resume();
    harness.wait_ms(100_000);
    harness.expect(&["recovered"]);
}

#[test]
fn sequence_ids_restart_in_a_new_session() {
    let mut harness = Harness::connected();
    harness.receive(&message(5, "a"));
    harness.expect(&["deliver 5 a"]);
    assert_eq!(harness.client.largest_sequence_id(), 5);
    harness.close_with(1008);
    harness.wait_ms(1_000);
    harness.open();
    harness.receive(&connected("c2"));
    harness.expect(&["lost c1", "connect", "connected c2"]);
    assert_eq!(harness.client.largest_sequence_id(), 0);
    harness.receive(&message(1, "b"));
    harness.wait_ms(1_000);
    harness.expect(&["deliver 1 b", &sent_sequence_ack(1)]);
}

#[test]
fn messages_without_ids_are_delivered_and_not_acknowledged() {
    let mut harness = Harness::connected_with(ClientSettings {
        subprotocol: Subprotocol::Json,
        ..no_keepalive()
    });
    for _ in 0..2 {
        harness.receive(r#"{"type":"message","from":"server","dataType":"json","data":{"n":1}}"#);
    }
    harness.wait_ms(10_000);
    harness.expect(&[r#"deliver {"n":1}"#, r#"deliver {"n":1}"#]);
}
