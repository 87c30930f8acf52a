//! Pings, idle timeouts, and other messages from the gateway.

use super::*;

const PING: &str = r#"send {"type":"ping"}"#;
const PONG: &str = r#"{"type":"pong"}"#;

#[test]
fn a_client_pings_every_20_seconds() {
    let mut harness = Harness::connected_with(ClientSettings::default());
    for _ in 0..10 {
        harness.wait_ms(19_999);
        harness.expect(&[]);
        harness.wait_ms(1);
        harness.expect(&[PING]);
        harness.receive(PONG);
    }
}

#[test]
fn a_socket_idle_for_120_seconds_is_closed_and_the_session_resumed() {
    let mut harness = Harness::connected_with(ClientSettings::default());
    harness.wait_ms(119_999);
    harness.expect(&[PING; 5]);
    harness.wait_ms(1);
    harness.expect(&["close", "connect to recover c1 with token-c1"]);
}

#[test]
fn any_incoming_frame_resets_the_idle_timeout() {
    let mut harness = Harness::connected_with(ClientSettings {
        ping_interval_ms: None,
        ..ClientSettings::default()
    });
    for text in [PONG, r#"{"type":"news"}"#, &success(77), "no JSON"] {
        harness.wait_ms(119_999);
        harness.receive(text);
    }
    harness.wait_ms(119_999);
    harness.expect(&["undecodable: malformed message"]);
    harness.wait_ms(1);
    harness.expect(&["close", "connect to recover c1 with token-c1"]);
}

#[test]
fn a_client_without_keepalive_has_no_timer() {
    let harness = Harness::connected();
    assert_eq!(harness.client.poll_timeout(), None);
    assert_eq!(
        Harness::connected_with(ClientSettings::like_python())
            .client
            .poll_timeout(),
        None
    );
}

#[test]
fn unknown_messages_are_ignored() {
    let mut harness = Harness::connected();
    harness.receive(r#"{"type":"groupStateUpdate","group":"g","items":[]}"#);
    harness.receive(PONG);
    harness.expect(&[]);
}

#[test]
fn the_disconnect_reason_is_forwarded() {
    let mut harness = Harness::connected();
    harness.receive(r#"{"type":"system","event":"disconnected","message":"maintenance"}"#);
    harness.expect(&["told: maintenance"]);
}

#[test]
fn invocation_and_stream_responses_are_forwarded() {
    let mut harness = Harness::connected();
    harness.receive(
        r#"{"type":"streamClosed","streamId":"s","error":{"name":"BadRequest","message":"m"}}"#,
    );
    harness
        .expect(&[r#"StreamClosed { stream_id: StreamId("s"), error: Some(AckError { name: BadRequest, message: "m" }) }"#]);
}

#[test]
fn debug_shows_neither_payloads_nor_tokens() {
    let mut harness = Harness::connected();
    harness.request(publish("secret", 1));
    harness.drop_socket();
    let mut outputs = Vec::new();
    while let Some(output) = harness.client.poll_output() {
        outputs.push(output);
    }
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::Send { .. }))
    );
    let debug_output = format!("{outputs:?} {:?}", harness.client);
    assert!(
        !debug_output.contains("secret") && !debug_output.contains("token-c1"),
        "{debug_output}"
    );
}
