//! Event handlers: the calls and notifications that they receive, and the effects of their responses.

use bytes::Bytes;

use super::super::*;
use super::harness::*;
use crate::log::{
    Audience, Disconnected, EndReason, FailureCertainty, HandlerReply, HandlerState, Selection,
};
use crate::session::{OutboxLimits, RequestLimits};
use crate::wire::{EventName, Metadata, Payload, PayloadKind, Subprotocol, Upstream, UserId};

pub(super) fn event(ack_id: impl Into<Option<u64>>, text: &str) -> Upstream {
    Upstream::Event {
        event: EventName::new("say").unwrap(),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::copy_from_slice(text.as_bytes()),
        },
        metadata: Metadata::default(),
        ack_id: ack_id.into(),
    }
}

fn response_with_reply(text: &str) -> HandlerResponse {
    let payload = Payload {
        kind: PayloadKind::Text,
        bytes: Bytes::copy_from_slice(text.as_bytes()),
    };
    HandlerResponse {
        reply: Some(HandlerReply {
            payload,
            metadata: Metadata::default(),
        }),
        state: None,
    }
}

fn response_with_state(state: &'static str) -> HandlerResponse {
    HandlerResponse {
        reply: None,
        state: Some(HandlerState(Bytes::from_static(state.as_bytes()))),
    }
}

fn no_frames() -> Vec<String> {
    Vec::new()
}

/// Returns the connection state that an event carries to its handler.
fn state_of(event: &UserEvent) -> Option<&[u8]> {
    event.subject.state.as_ref().map(|state| &state.0[..])
}

impl World {
    /// Creates a world whose application handles `disconnected` events.
    fn with_disconnected_handler() -> Self {
        let mut world = Self::new();
        world.notify_disconnected = true;
        world.handle(Input::SetNotifyDisconnected(true));
        world
    }

    /// Completes the oldest handler call, commits the resulting records and returns the call's event.
    fn answer(&mut self, answer: Result<HandlerResponse, EventError>) -> UserEvent {
        let (call, event) = self.calls.pop_front().expect("a call");
        self.handle(Input::CallDone {
            call,
            response: answer,
        });
        self.commit_all();
        event
    }

    fn take_disconnected(&mut self) -> Disconnected {
        assert_eq!(self.disconnected.len(), 1, "{:?}", self.disconnected);
        self.disconnected.remove(0)
    }
}

#[test]
fn the_reply_comes_before_the_ack_and_the_event_is_not_handled_twice() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(1, "hi")]);
    assert_eq!(
        (world.pending_record_count(), world.read_frames(&alice)),
        (0, no_frames()),
        "the handler is awaited"
    );
    let event_seen = world.answer(Ok(response_with_reply("hello")));
    assert_eq!(
        (event_seen.event.as_str(), &event_seen.payload.bytes[..]),
        ("say", &b"hi"[..])
    );
    assert_eq!(world.read_frames(&alice), ["1 hello", "ack 1"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "alice handled hello"
    );
    assert_eq!(
        world.round_trip(&alice, event(1, "hi")),
        ["ack 1 Duplicate"]
    );
    assert_eq!(
        world.round_trip(&alice, event(1, "other")),
        ["ack 1 PayloadMismatch"]
    );
    assert!(world.calls.is_empty());
}

#[test]
fn an_event_that_failed_may_be_sent_again_and_has_the_same_id() {
    let mut world = World::new();
    let alice = world.open("alice");
    for error in [EventError::Failed, EventError::Busy, EventError::NoHandler] {
        world.send(&alice, [event(7, "hi")]);
        assert_eq!(world.answer(Err(error)).id.to_string(), "1000000000000007");
        assert_eq!(world.read_frames(&alice), ["ack 7 InternalServerError"]);
    }
    world.send(&alice, [event(7, "hi")]);
    assert_eq!(
        world.answer(Ok(HandlerResponse::default())).id.to_string(),
        "1000000000000007"
    );
    assert_eq!(world.read_frames(&alice), ["ack 7"]);
}

#[test]
fn a_resent_event_waits_for_the_original_in_flight() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(1, "hi"), event(1, "hi")]);
    world.send(&alice, [event(1, "hi")]);
    assert_eq!(world.calls.len(), 1);
    world.answer(Ok(HandlerResponse::default()));
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1", "ack 1 Duplicate", "ack 1 Duplicate"]
    );
    assert!(world.calls.is_empty());
    world.send(&alice, [event(2, "hi"), event(2, "hi")]);
    world.answer(Err(EventError::Failed));
    assert_eq!(
        world.calls.len(),
        1,
        "its original failed, so the resend counts"
    );
    world.answer(Ok(HandlerResponse::default()));
    assert_eq!(
        world.read_frames(&alice),
        ["ack 2 InternalServerError", "ack 2"]
    );
}

#[test]
fn requests_keep_their_order_around_an_event_and_other_sessions_do_not_wait() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    let bob = world.open_in("bob", &["g"]);
    world.send(
        &alice,
        [
            publish(1, "g", "before"),
            event(2, "x"),
            publish(3, "g", "after"),
            event(4, "y"),
        ],
    );
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["1 before", "ack 1"]);
    assert_eq!(
        world.round_trip(&bob, publish(1, "g", "meanwhile")),
        ["1 before", "2 meanwhile", "ack 1"]
    );
    world.send(&alice, [Upstream::Ping, acknowledge(1)]);
    assert_eq!(
        world.read_frames(&alice),
        ["pong", "2 meanwhile"],
        "deliveries and pings do not wait"
    );
    world.answer(Ok(HandlerResponse::default()));
    assert_eq!(world.read_frames(&alice), ["ack 2", "3 after", "ack 3"]);
    world.answer(Ok(HandlerResponse::default()));
    assert_eq!(world.read_frames(&alice), ["ack 4"]);
}

#[test]
fn events_waiting_for_a_handler_count_as_pending_requests() {
    let requests = RequestLimits {
        requests_max: 3,
        ..settings().requests
    };
    let mut world = World::with_config(
        HubConfig {
            requests,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    let may_read = |world: &World| {
        let Attachment { session, outbox } = &alice.attachment;
        let may_read = outbox
            .lock()
            .may_read(session.attach_id, std::task::Waker::noop());
        (may_read, world.calls.len())
    };
    world.send(&alice, [event(1, "x"), event(2, "x")]);
    assert_eq!(may_read(&world), (true, 1));
    world.send(&alice, [event(3, "x")]);
    assert_eq!(may_read(&world), (false, 1), "at the bound");
    world.answer(Ok(HandlerResponse::default()));
    assert_eq!(may_read(&world), (true, 1));
}

#[test]
fn a_reply_is_redelivered_and_the_handler_is_not_called_again() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(1, "hi")]);
    world.lose_socket(&alice);
    let alice = world.resume(&alice);
    world.send(&alice, [event(1, "hi")]);
    assert_eq!(world.calls.len(), 1);
    world.answer(Ok(response_with_reply("hello")));
    assert_eq!(
        world.read_frames(&alice),
        ["1 hello", "ack 1", "ack 1 Duplicate"]
    );
    world.lose_socket(&alice);
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["1 hello"]);
    world.restart();
    let alice = world.resume(&alice);
    assert_eq!(
        world.read_frames(&alice),
        ["1 hello"],
        "also by another process"
    );
    assert!(world.calls.is_empty());
}

#[test]
fn a_call_interrupted_by_a_crash_is_retried_with_the_same_id() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(5, "hi")]);
    let first = world.calls[0].1.id;
    world.restart();
    let alice = world.resume(&alice);
    world.send(&alice, [event(5, "hi"), event(None, "uncounted before")]);
    assert_eq!(world.answer(Ok(HandlerResponse::default())).id, first);
    let counted = world.answer(Ok(HandlerResponse::default())).id.to_string();
    assert_eq!(
        counted, "1000000001",
        "event numbers of an earlier boot are not reused"
    );
}

#[test]
fn a_handler_response_that_cannot_be_stored_fails_the_event() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(1, "hi")]);
    let (call, _) = world.calls.pop_front().unwrap();
    world.handle(Input::CallDone {
        call,
        response: Ok(response_with_reply("hello")),
    });
    world.fail(FailureCertainty::Definite);
    assert_eq!(world.read_frames(&alice), ["ack 1 InternalServerError"]);
    world.send(&alice, [event(1, "hi")]);
    let (call, _) = world.calls.pop_front().unwrap();
    world.handle(Input::CallDone {
        call,
        response: Ok(response_with_reply("hello")),
    });
    world.fail_but_store();
    world.wait_ms(1000);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["1 hello", "ack 1"],
        "stored twice, it takes effect once"
    );
}

#[test]
fn only_successful_responses_change_the_handler_state() {
    let mut world = World::new();
    let state = Some(HandlerState(Bytes::from_static(b"from connect")));
    let alice = world.open_with(NewSession {
        state,
        ..new_session("alice")
    });
    assert_eq!(
        world.connected[0].subject.state,
        Some(HandlerState(Bytes::from_static(b"from connect")))
    );
    let call_handler = |world: &mut World, answer| {
        world.send(&alice, [event(None, "x")]);
        let event = world.answer(answer);
        state_of(&event).map(<[u8]>::to_vec)
    };
    assert_eq!(
        call_handler(&mut world, Ok(HandlerResponse::default())).as_deref(),
        Some(&b"from connect"[..])
    );
    assert_eq!(
        call_handler(&mut world, Ok(response_with_state("second"))).as_deref(),
        Some(&b"from connect"[..])
    );
    assert_eq!(
        call_handler(&mut world, Err(EventError::Failed)).as_deref(),
        Some(&b"second"[..])
    );
    assert_eq!(
        call_handler(&mut world, Ok(response_with_state(""))).as_deref(),
        Some(&b"second"[..])
    );
    assert_eq!(
        call_handler(&mut world, Ok(response_with_state("third"))).as_deref(),
        Some(&b""[..]),
        "empty is a state"
    );
    world.restart();
    let alice = world
        .try_resume("alice", Subprotocol::JsonReliable)
        .unwrap();
    world.send(&alice, [event(None, "x")]);
    assert_eq!(state_of(&world.calls[0].1), Some(&b"third"[..]));
}

#[test]
fn all_event_kinds_share_one_counter_starting_at_connected() {
    let mut world = World::with_disconnected_handler();
    let alice = world.open_with(new_session_with_user("alice", Subprotocol::Json, "ann"));
    assert_eq!(world.connected.len(), 1);
    let ConnectedEvent { subject, id, time } = &world.connected[0];
    assert_eq!((id.to_string().as_str(), *time), ("1", START));
    assert_eq!(
        (
            subject.identity.connection_id.as_str(),
            subject.identity.user_id.as_ref()
        ),
        ("alice", Some(&UserId::new("ann")))
    );
    world.send(&alice, [event(None, "x")]);
    assert_eq!(
        world.answer(Ok(HandlerResponse::default())).id.to_string(),
        "2"
    );
    world.close(&alice, SocketEnd::ClosedNormally);
    world.commit_all();
    assert_eq!(world.take_disconnected().id().to_string(), "3");
}

#[test]
fn a_resume_triggers_no_event() {
    let mut world = World::with_disconnected_handler();
    let alice = world.open("alice");
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS / 2);
    let alice = world.resume(&alice);
    world.commit_all();
    assert_eq!((world.connected.len(), world.disconnected.len()), (1, 0));
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS);
    world.commit_all();
    let notification = world.take_disconnected();
    assert_eq!(
        notification.reason,
        "The connection recovery timeout expired."
    );
    assert_eq!(
        notification.subject.identity.connection_id.as_str(),
        "alice"
    );
}

#[test]
fn disconnected_is_resent_with_the_same_id_until_confirmed() {
    let mut world = World::with_disconnected_handler();
    let alice = world.open("alice");
    world.close(&alice, SocketEnd::ClosedNormally);
    assert!(world.disconnected.is_empty(), "not before it is in the log");
    world.commit_all();
    let first = world.take_disconnected();
    world.restart();
    let second = world.take_disconnected();
    assert_eq!(first, second);
    world.handle(Input::Notified(vec![second.subject.identity.connection_id]));
    world.fail(FailureCertainty::Definite);
    world.wait_ms(1000);
    world.commit_all();
    assert_eq!(world.record_summaries().last().unwrap(), "notified alice");
    world.restart();
    assert!(world.disconnected.is_empty());
    assert_eq!(world.hub.pending_notifications(), 0);
}

#[test]
fn the_next_boot_sends_disconnected_for_sessions_ended_by_a_crash() {
    let mut world = World::with_disconnected_handler();
    world.open("reliable");
    world.open_with(new_session_with_user("simple", Subprotocol::Json, "ann"));
    world.restart();
    let notification = world.take_disconnected();
    assert_eq!(
        (
            notification.subject.identity.connection_id.as_str(),
            notification.number
        ),
        ("simple", 999_999_999)
    );
    assert_eq!(notification.reason, "The gateway was restarted.");
    world.restart();
    assert_eq!(
        world.take_disconnected(),
        notification,
        "the notification survives further restarts"
    );
}

#[test]
fn disconnected_is_sent_for_each_session_that_the_application_closes() {
    let mut world = World::with_disconnected_handler();
    let alice = world.open("alice");
    world.lose_socket(&alice);
    world.open("bob");
    let reason = "maintenance".to_owned();
    world.command(Action::Close {
        selection: Selection::unfiltered(Audience::All),
        reason,
    });
    world.commit_all();
    let notification: Vec<_> = world
        .disconnected
        .iter()
        .map(|notification| notification.subject.identity.connection_id.to_string())
        .collect();
    assert_eq!(notification.len(), 2);
    assert!(notification.contains(&"alice".to_owned()) && notification.contains(&"bob".to_owned()));
    assert_eq!(
        world.disconnected[0].reason,
        "Application server closed the connection. Reason: maintenance"
    );
}

#[test]
fn disconnected_is_sent_for_sessions_ended_by_a_shutdown() {
    let mut world = World::with_disconnected_handler();
    world.open("reliable");
    world.handle(Input::EndAllSessions);
    world.commit_all();
    assert_eq!(world.take_disconnected().reason, "The gateway was stopped.");
    assert_eq!(world.hub.session_count(), 0);
}

#[test]
fn without_a_disconnected_handler_no_notification_is_kept() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.open_with(new_session_with_user("simple", Subprotocol::Json, "ann"));
    world.close(&alice, SocketEnd::ClosedNormally);
    world.commit_all();
    world.restart();
    assert!(world.disconnected.is_empty());
    assert_eq!(world.hub.pending_notifications(), 0);
}

#[test]
fn pending_notifications_are_limited_to_a_quarter_of_the_memory_budget() {
    const BUDGET_BYTES: usize = 20_000_000;
    let mut world = World::with_config(settings(), BUDGET_BYTES);
    world.notify_disconnected = true;
    world.handle(Input::SetNotifyDisconnected(true));
    let user = "u".repeat(30_000);
    let mut ended = 0;
    while world.budget.notifications().used() < BUDGET_BYTES / 4 {
        let client = world.open_with(new_session_with_user(
            &format!("c{ended}"),
            Subprotocol::JsonReliable,
            &user,
        ));
        world.close(&client, SocketEnd::ClosedNormally);
        world.commit_all();
        ended += 1;
    }
    assert_eq!(world.hub.pending_notifications(), ended);
    assert!(
        (160..=167).contains(&ended),
        "{ended}: a quarter of the budget, and one beyond it"
    );
    let client = world.open_with(new_session_with_user(
        "last",
        Subprotocol::JsonReliable,
        &user,
    ));
    world.close(&client, SocketEnd::ClosedNormally);
    world.commit_all();
    assert_eq!(
        world.hub.pending_notifications(),
        ended,
        "the application is not told of it"
    );
    let notifications: Vec<_> = std::iter::from_fn(|| world.disconnected.pop()).collect();
    let ids = notifications
        .iter()
        .map(|notification| notification.subject.identity.connection_id.clone())
        .collect();
    world.handle(Input::Notified(ids));
    world.commit_all();
    assert_eq!(world.hub.pending_notifications(), 0);
    assert_eq!(world.budget.notifications().used(), 0);
}

#[test]
fn a_failed_event_closes_a_raw_client_with_1011() {
    let mut world = World::new();
    let raw = world.open_with(new_session_with_user("raw", Subprotocol::Raw, "u"));
    world.send(&raw, [event(None, "x")]);
    world.answer(Ok(response_with_reply("hello")));
    assert_eq!(world.read_frames(&raw), ["hello"]);
    world.send(&raw, [event(None, "x"), event(None, "behind")]);
    world.answer(Err(EventError::Failed));
    assert_eq!(
        (world.read_frames(&raw), world.calls.len()),
        (vec!["close 1011".to_owned()], 0)
    );
}

#[test]
fn the_application_gets_the_reason_of_the_close_frame_that_ends_the_session() {
    let mut world = World::with_disconnected_handler();
    let alice = world.open("alice");
    world.handle(Input::CloseReason {
        session: alice.attachment.session,
        reason: "bye".into(),
    });
    world.close_normally(&alice);
    assert_eq!(world.take_disconnected().reason, "bye");

    let bob = world.open("bob");
    world.handle(Input::CloseReason {
        session: bob.attachment.session,
        reason: "back soon".into(),
    });
    world.close(&bob, SocketEnd::Closed);
    world.wait_ms(3_600_000);
    world.commit_all();
    assert_eq!(
        world.take_disconnected().reason,
        "The connection recovery timeout expired."
    );
}

#[test]
fn a_closed_session_ends_without_waiting_for_its_handler_call() {
    for (subprotocol, end) in [
        (Subprotocol::Raw, SocketEnd::Lost),
        (Subprotocol::Json, SocketEnd::Lost),
        (Subprotocol::JsonReliable, SocketEnd::ClosedNormally),
    ] {
        let mut world = World::with_disconnected_handler();
        let gone = world.open_with(new_session_with_user("gone", subprotocol, "u"));
        world.send(
            &gone,
            [
                publish(None, "g", "before"),
                event(None, "x"),
                event(None, "behind"),
            ],
        );
        world.close(&gone, end);
        assert!(world.calls.is_empty(), "what came before is not stored");
        world.commit_all();
        assert_eq!(world.calls.len(), 1);
        assert_eq!(
            world.record_summaries().last().unwrap(),
            &ended_summary("gone", EndReason::ClientClosed)
        );
        world.take_disconnected();
        let stored = world.log.len();
        world.answer(Ok(response_with_reply("late")));
        assert_eq!((world.log.len(), world.calls.len()), (stored, 0));
    }
}

#[test]
fn a_reply_larger_than_the_outbox_fails_the_event() {
    let outbox = OutboxLimits {
        bytes_max: 5,
        ..settings().outbox
    };
    let mut world = World::with_config(
        HubConfig {
            outbox,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    world.send(&alice, [event(1, "x")]);
    world.answer(Ok(response_with_reply("123456")));
    assert_eq!(world.read_frames(&alice), ["ack 1 InternalServerError"]);
    world.send(&alice, [event(1, "x")]);
    world.answer(Ok(response_with_reply("12345")));
    assert_eq!(world.read_frames(&alice), ["1 12345", "ack 1"]);
}

#[test]
fn if_configured_a_failed_event_closes_the_socket_after_the_ack() {
    let settings = HubConfig {
        closes_on_event_failure: true,
        ..settings()
    };
    let mut world = World::with_config(settings, usize::MAX);
    let alice = world.open("alice");
    world.send(&alice, [event(1, "x"), publish(2, "g", "behind")]);
    world.answer(Err(EventError::Failed));
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 InternalServerError", "close 1011"]
    );
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("alice", EndReason::ProtocolViolation)
    );
    assert_eq!(world.resume_error(&alice), OpenError::Refused);
}

#[test]
fn a_handler_response_for_an_ended_session_is_ignored() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(1, "x")]);
    let selection = Selection::unfiltered(Audience::All);
    world.command(Action::Close {
        selection,
        reason: String::new(),
    });
    world.commit_all();
    let stored = world.log.len();
    world.answer(Ok(response_with_reply("late")));
    assert_eq!(world.log.len(), stored);
    let bob = world.open("bob");
    world.send(&bob, [event(1, "x")]);
    world.close(&bob, SocketEnd::ClosedNormally);
    world.commit_all();
    world.answer(Ok(response_with_state("late")));
    assert_eq!(
        world.record_summaries()[stored + 1..],
        ["bob ended ClientClosed"]
    );
}

#[test]
fn a_reply_whose_metadata_would_overflow_the_outbox_is_not_appended() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(1, "ask")]);
    let payload = Payload {
        kind: PayloadKind::Binary,
        bytes: Bytes::from(vec![0; settings().outbox.bytes_max]),
    };
    let reply = Some(HandlerReply {
        payload,
        metadata: Metadata::new([("k", "v")]).unwrap(),
    });
    let (call, _) = world.calls.pop_front().unwrap();
    world.handle(Input::CallDone {
        call,
        response: Ok(HandlerResponse { reply, state: None }),
    });
    assert_eq!(world.pending_record_count(), 0);
}
