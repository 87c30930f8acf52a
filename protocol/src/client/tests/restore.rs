//! A client that outlives its process: the saved state, acks after processing, and exact outcomes.

use super::*;
use crate::client::{INPUT_ACK_ID_BASE, Recovery, SavedState};
use crate::wire::{self, ConnectionId, ReconnectionToken, Settle};

fn settings() -> ClientSettings {
    ClientSettings {
        confirm_resume: true,
        acknowledge_on_receipt: false,
        ack_timeout_ms: None,
        first_retry_ms: Some(250),
        retry_too_many_requests: true,
        ..no_keepalive()
    }
}

/// Returns a client whose socket for resuming the saved session `c1` has just opened.
fn restored() -> Harness {
    let reconnection_token = ReconnectionToken("token-c1".into());
    let recovery = Some(Recovery {
        connection_id: ConnectionId::new("c1"),
        reconnection_token,
    });
    let saved = SavedState {
        recovery,
        acknowledged: 4,
        next_ack_id: 9,
        requests: vec![publish("old", 7)],
        ..SavedState::default()
    };
    let mut harness = Harness::new(settings());
    harness.client = Client::restore(settings(), harness.now, saved);
    harness.input(Input::Start);
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.open();
    let ack_id = harness.client.allocate_ack_id();
    harness.request(publish("new", ack_id));
    harness.expect(&[]);
    harness
}

#[test]
fn a_restored_client_resends_in_order_and_skips_what_was_processed() {
    let mut harness = restored();
    harness.receive(RENEWED);
    harness.receive(&message(4, "processed"));
    harness.receive(&message(5, "next"));
    harness.expect(&[
        "recovered",
        &sent_publish("old", 7),
        &sent_publish("new", 9),
        "deliver 5 next",
    ]);
    harness.wait_ms(1_000);
    harness.expect(&[&sent_sequence_ack(4)]);
}

#[test]
fn a_resume_without_renewed_times_out() {
    let mut harness = restored();
    harness.receive(r#"{"type":"pong"}"#);
    harness.wait_ms(settings().connect_timeout_ms);
    harness.expect(&["close", "connect to recover c1 with token-c1"]);
}

#[test]
fn a_withdrawn_request_is_not_resent_and_gets_no_outcome() {
    let mut harness = restored();
    harness.client.withdraw(7);
    harness.receive(RENEWED);
    harness.receive(&success(7));
    harness.expect(&["recovered", &sent_publish("new", 9)]);
}

#[test]
fn a_refused_resume_makes_only_the_sent_requests_unknown() {
    let mut harness = restored();
    harness.receive(r#"{"type":"system","event":"disconnected","message":"gone"}"#);
    harness.close_with(1008);
    harness.wait_ms(1_000);
    harness.expect(&["told: gone", "7 unknown", "lost c1", "connect"]);
    harness.open();
    harness.receive(&connected("c2"));
    harness.expect(&["connected c2", &sent_publish("new", 9)]);
}

#[test]
fn only_processed_messages_are_acknowledged() {
    let mut harness = Harness::connected_with(settings());
    harness.receive(&message(1, "a"));
    harness.receive(&message(400, "after a jump"));
    harness.wait_ms(10_000);
    harness.expect(&["deliver 1 a", "deliver 400 after a jump"]);
    harness.client.acknowledge(harness.now, 1);
    harness.wait_ms(1_000);
    harness.expect(&[&sent_sequence_ack(1)]);
}

#[test]
fn a_transaction_with_an_input_is_not_sent_in_another_session() {
    let mut harness = Harness::connected_with(settings());
    harness.drop_socket();
    let ack_id = INPUT_ACK_ID_BASE + 3;
    let messages = Vec::new();
    let settlements = Vec::new();
    harness.request(Upstream::Transaction {
        messages,
        sequence_id: Some(3),
        settlements,
        ack_id: Some(ack_id),
    });
    assert_eq!(harness.client.next_ack_id(), 1);
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.open();
    harness.close_with(1008);
    harness.expect(&[&format!("{ack_id} notexecuted"), "lost c1"]);
}

#[test]
fn a_full_backlog_is_retried_with_backoff_and_does_not_hold_up_settlements() {
    let mut harness = Harness::connected_with(settings());
    harness.request(publish("a", 1));
    for pause_ms in [250, 500, 1_000, 1_000, 1_000] {
        harness.expect(&[&sent_publish("a", 1)]);
        harness.receive(&failure(1, "TooManyRequests"));
        harness.wait_ms(pause_ms - 1);
        harness.expect(&[]);
        harness.wait_ms(1);
    }
    harness.expect(&[&sent_publish("a", 1)]);
    harness.receive(&failure(1, "TooManyRequests"));
    harness.request(publish("b", 2));
    let subscription = "s".to_owned();
    let delivery = "d".to_owned();
    let settle = Settle {
        subscription,
        delivery,
        outcome: wire::Outcome::Complete,
        delay_seconds: None,
        reason: None,
    };
    harness.request(Upstream::Settle {
        settle,
        ack_id: Some(3),
    });
    harness.drain();
    assert!(
        matches!(&harness.outputs[..], [sent] if sent.contains("settle")),
        "{:?}",
        harness.outputs
    );
}
