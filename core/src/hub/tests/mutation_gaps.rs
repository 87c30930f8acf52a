//! Behaviour that `tests/mutants` could change without any test failing.

use bytes::Bytes;

use super::harness::*;
use super::webhooks::event;
use crate::hub::{ACK_FLOOR_DELAY_MS, HandlerResponse, HubConfig, Input, NewSession};
use crate::log::{Audience, HandlerReply, Permission, Selection};
use crate::session::{OutboxLimits, Permissions};
use crate::wire::{Metadata, Payload, PayloadKind, Upstream, UserId};

#[test]
fn a_checkpoint_keeps_grants_and_revocations_apart() {
    let mut before = Permissions::from_roles(&["webpubsub.sendToGroups.a*".to_owned()]);
    before.grant(Permission::SendToGroup, &group("granted"));
    before.revoke(Permission::SendToGroup, &group("a-revoked"));
    let [join, send] = [Permission::JoinLeaveGroup, Permission::SendToGroup]
        .map(|permission| before.to_checkpoint(permission));
    let after = Permissions::restore(join, send, &[]);
    let allowed = ["granted", "a-revoked", "a-other"]
        .map(|name| after.allows(Permission::SendToGroup, &group(name)));
    assert_eq!(allowed, [true, false, true]);
}

#[test]
fn an_ack_floor_is_not_flushed_until_its_record_is_applied() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.round_trip(&alice, publish(1, "g", "hello"));
    world.send(&alice, [Upstream::SequenceAck { sequence_id: 1 }]);
    world.handle(Input::Wakeup);
    assert!(!world.hub.are_ack_floors_flushed());
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    assert!(!world.hub.are_ack_floors_flushed());
    world.commit_all();
    assert!(world.hub.are_ack_floors_flushed());
}

#[test]
fn a_hub_with_a_session_is_not_idle_and_knows_its_user() {
    let mut world = World::new();
    assert!(world.hub.is_idle() && world.hub.has_notification_capacity());
    let mut session: NewSession = new_session("alice");
    session.identity.user_id = Some(UserId::new("ann"));
    let alice = world.open_with(session);
    assert!(!world.hub.is_idle());
    assert_eq!(
        world.hub.user_of(alice.attachment.session),
        Some(UserId::new("ann"))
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

#[test]
fn sequence_ids_jump_after_four_mebibytes_in_few_messages() {
    let outbox = OutboxLimits {
        messages_max: 100,
        bytes_max: 8 << 20,
    };
    let mut world = World::with_config(
        HubConfig {
            outbox,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    for _ in 0..5 {
        world.send_from_app(Selection::unfiltered(Audience::All), &"x".repeat(1 << 20));
    }
    let last = alice
        .attachment
        .outbox
        .lock()
        .unacknowledged()
        .map(|(id, _)| id)
        .last();
    assert_eq!(last, Some(305));
}
