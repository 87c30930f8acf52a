//! Raw clients. They get no acks, so the gateway reports a failed request by closing the socket.

use std::task::Waker;

use super::harness::*;
use crate::hub::{Attachment, EventError, HubConfig, Input, NewSession, SocketEnd};
use crate::log::{FailureCertainty, Permission};
use crate::session::RequestLimits;
use crate::wire::{EventName, Metadata, Payload, PayloadKind, Subprotocol, Upstream};

const SEND_ROLE: &str = "webpubsub.sendToGroup";

fn raw_session(id: &str, roles: &[&str], groups: &[&str]) -> NewSession {
    NewSession {
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        groups: groups.iter().map(|name| group(name)).collect(),
        ..new_session_with_user(id, Subprotocol::Raw, "u")
    }
}

/// Returns a world in which a single pending request pauses reading from its socket.
fn strict_world() -> World {
    let requests = RequestLimits {
        requests_max: 1,
        ..settings().requests
    };
    World::with_config(
        HubConfig {
            requests,
            ..settings()
        },
        usize::MAX,
    )
}

fn has_nothing_pending(client: &Client) -> bool {
    let Attachment { session, outbox } = &client.attachment;
    outbox.lock().may_read(session.attach_id, Waker::noop())
}

fn raw_publish(text: &str) -> Upstream {
    publish(None, "g", text)
}

#[test]
fn a_raw_event_that_nobody_handles_closes_with_1011_after_what_was_sent_before_it() {
    let mut world = World::new();
    let raw = world.open_with(new_session_with_user("raw", Subprotocol::Raw, "u"));
    let bob = world.open_in("bob", &["g"]);
    let event = Upstream::Event {
        event: EventName::raw(),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: "x".into(),
        },
        metadata: Metadata::default(),
        ack_id: None,
    };
    world.send(
        &raw,
        [
            publish(None, "g", "before"),
            event,
            publish(None, "g", "after"),
        ],
    );
    world.commit_all();
    let (call, _) = world.calls.pop_front().unwrap();
    world.handle(Input::CallDone {
        call,
        response: Err(EventError::NoHandler),
    });
    assert_eq!(world.read_frames(&raw), ["close 1011"]);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), ["1 before"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "raw ended ProtocolViolation"
    );
}

#[test]
fn a_raw_client_publishes_and_receives_only_payloads() {
    let mut world = World::new();
    let raw = world.open_with(raw_session("raw", &[SEND_ROLE], &["g"]));
    let bob = world.open_in("bob", &["g"]);
    world.send(&raw, [raw_publish("a"), without_echo(raw_publish("b"))]);
    assert_eq!(
        world.read_frames(&raw),
        Vec::<String>::new(),
        "nothing is delivered before its record is applied"
    );
    world.commit_all();
    assert_eq!(world.read_frames(&raw), ["a"]);
    assert_eq!(world.read_frames(&bob), ["1 a", "2 b"]);
}

#[test]
fn a_raw_publish_without_permission_closes_with_1008_and_drops_later_requests() {
    let mut world = strict_world();
    let bob = world.open_in("bob", &["g", "h"]);
    let raw = world.open_with(raw_session("raw", &["webpubsub.sendToGroup.g"], &[]));
    world.send(
        &raw,
        [
            raw_publish("before"),
            publish(None, "h", "forbidden"),
            raw_publish("after"),
        ],
    );
    world.send(&raw, [raw_publish("long after")]);
    assert_eq!(world.read_frames(&raw), ["close 1008"]);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), ["1 before"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "raw ended ProtocolViolation"
    );
    assert!(has_nothing_pending(&raw));
    assert_eq!(world.hub.session_count(), 1);
}

#[test]
fn the_permission_of_a_raw_client_is_checked_for_each_frame() {
    let mut world = World::new();
    let bob = world.open_in("bob", &["g"]);
    let raw = world.open_with(raw_session("raw", &[SEND_ROLE], &[]));
    world.round_trip(&raw, raw_publish("1"));
    world.change_rule("raw", Permission::SendToGroup, "g", false);
    world.commit_all();
    assert_eq!(world.round_trip(&raw, raw_publish("2")), ["close 1008"]);
    assert_eq!(world.read_frames(&bob), ["1 1"]);
}

#[test]
fn a_raw_publish_that_is_not_stored_closes_with_1011_and_nothing_after_it_is_executed() {
    let mut world = strict_world();
    let bob = world.open_in("bob", &["g"]);
    let raw = world.open_with(raw_session("raw", &[SEND_ROLE], &[]));
    world.send(&raw, [raw_publish("1"), raw_publish("2")]);
    world.send(&raw, [raw_publish("3")]);
    world.fail(FailureCertainty::Definite);
    assert_eq!(world.read_frames(&raw), ["close 1011"]);
    world.send(&raw, [raw_publish("4")]);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), Vec::<String>::new());
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "raw ended ProtocolViolation"
    );
    assert!(has_nothing_pending(&raw));
}

#[test]
fn a_raw_publish_in_doubt_is_retried_and_does_not_close() {
    let mut world = World::new();
    let bob = world.open_in("bob", &["g"]);
    let raw = world.open_with(raw_session("raw", &[SEND_ROLE], &[]));
    world.send(&raw, [raw_publish("1")]);
    world.fail_but_store();
    world.send(&raw, [raw_publish("2")]);
    world.wait_ms(1000);
    world.commit_all();
    assert_eq!(world.read_frames(&raw), Vec::<String>::new());
    assert_eq!(world.read_frames(&bob), ["1 1", "2 2"]);
}

#[test]
fn requests_sent_just_before_a_raw_client_disconnects_are_executed() {
    for end in [SocketEnd::Lost, SocketEnd::ClosedNormally] {
        let mut world = World::new();
        let bob = world.open_in("bob", &["g"]);
        let raw = world.open_with(raw_session("raw", &[SEND_ROLE], &[]));
        world.send(&raw, [raw_publish("1")]);
        world.send(&raw, [raw_publish("2")]);
        world.close(&raw, end);
        world.commit_all();
        assert_eq!(world.read_frames(&bob), ["1 1", "2 2"], "{end:?}");
        assert_eq!(
            world.record_summaries().last().unwrap(),
            "raw ended ClientClosed"
        );
    }
}

#[test]
fn a_lost_raw_client_whose_publish_fails_leaves_nothing_behind() {
    let mut world = World::new();
    let bob = world.open_in("bob", &["g"]);
    let raw = world.open_with(raw_session("raw", &[SEND_ROLE], &["g"]));
    world.send(&raw, [raw_publish("1")]);
    world.send(&raw, [raw_publish("2")]);
    world.lose_socket(&raw);
    world.fail(FailureCertainty::Definite);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), Vec::<String>::new());
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "raw ended ClientClosed"
    );
    assert_eq!(world.hub.session_count(), 1);
}
