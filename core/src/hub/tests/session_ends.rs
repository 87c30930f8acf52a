//! The reports of ended sessions that observers receive.

use super::harness::*;
use crate::hub::{Action, EventError, Input, SessionEnded, SocketEnd};
use crate::log::{Audience, EndReason, Selection};
use crate::session::{OutboxLimits, TransmitStatus};
use crate::wire::{
    Close, ConnectionId, EventName, Metadata, Payload, PayloadKind, Subprotocol, Upstream, UserId,
};

fn take_ended(world: &mut World) -> Vec<(String, Option<EndReason>)> {
    let ended = std::mem::take(&mut world.ended);
    ended
        .into_iter()
        .map(|ended| (ended.connection_id.as_str().to_owned(), ended.reason))
        .collect()
}

#[test]
fn each_end_is_reported_once_with_its_reason_and_not_again_on_replay() {
    let limits = OutboxLimits {
        messages_max: 1,
        ..settings().outbox
    };
    let mut world = World::with_config(
        crate::hub::HubConfig {
            outbox: limits,
            ..settings()
        },
        usize::MAX,
    );
    let [leaves, breaks, slow, late, closed] =
        ["leaves", "breaks", "slow", "late", "closed"].map(|id| world.open(id));
    world.close(&leaves, SocketEnd::ClosedNormally);
    world.commit_all();
    assert_eq!(
        take_ended(&mut world),
        [("leaves".to_owned(), Some(EndReason::ClientClosed))]
    );
    world.close(&breaks, SocketEnd::Violation(Close::BROKEN_FRAMING));
    world.commit_all();
    assert_eq!(
        take_ended(&mut world),
        [("breaks".to_owned(), Some(EndReason::ProtocolViolation))]
    );
    for text in ["one", "two"] {
        world.send_from_app(
            Selection::unfiltered(Audience::Connection(slow.id.clone())),
            text,
        );
    }
    world.commit_all();
    assert_eq!(
        take_ended(&mut world),
        [("slow".to_owned(), Some(EndReason::OutboxFull))]
    );
    let selection = Selection::unfiltered(Audience::Connection(closed.id.clone()));
    world.command(Action::Close {
        selection,
        reason: String::new(),
    });
    world.commit_all();
    assert_eq!(
        take_ended(&mut world),
        [("closed".to_owned(), Some(EndReason::ClosedByApplication))]
    );
    world.lose_socket(&late);
    world.wait_ms(RETENTION_MS);
    assert_eq!(
        take_ended(&mut world),
        [],
        "a session ends only when its record is in the log"
    );
    world.commit_all();
    assert_eq!(
        take_ended(&mut world),
        [("late".to_owned(), Some(EndReason::Expired))]
    );
    world.restart();
    assert_eq!(take_ended(&mut world), []);
}

#[test]
fn a_boot_reports_the_sessions_that_it_ends_with_their_users() {
    let mut world = World::new();
    world.open_with(new_session_with_user("plain", Subprotocol::Json, "ada"));
    world.open("reliable");
    world.restart();
    let user_id = Some(UserId::new("ada"));
    let expected = SessionEnded {
        connection_id: ConnectionId::new("plain"),
        user_id,
        reason: None,
        undelivered: 0,
    };
    assert_eq!(std::mem::take(&mut world.ended), [expected]);
    world.restart();
    assert_eq!(take_ended(&mut world), []);
}

#[test]
fn a_raw_client_gets_the_event_error_in_its_close_frame() {
    for (error, expected) in [
        (EventError::NoHandler, Close::NO_EVENT_HANDLER),
        (EventError::Busy, Close::EVENT_HANDLER_BUSY),
        (EventError::Failed, Close::EVENT_FAILED),
    ] {
        let mut world = World::new();
        let raw = world.open_with(new_session_with_user("raw", Subprotocol::Raw, "u"));
        let event = Upstream::Event {
            event: EventName::raw(),
            payload: Payload {
                kind: PayloadKind::Text,
                bytes: "x".into(),
            },
            metadata: Metadata::default(),
            ack_id: None,
        };
        world.send(&raw, [event]);
        world.commit_all();
        let (call, _) = world.calls.pop_front().unwrap();
        world.handle(Input::CallDone {
            call,
            response: Err(error),
        });
        let (_, progress) = crate::session::testing::drain(
            &mut raw.attachment.outbox.lock(),
            raw.attachment.session.attach_id,
            world.now,
        );
        assert_eq!(progress, TransmitStatus::Close(expected));
    }
}
