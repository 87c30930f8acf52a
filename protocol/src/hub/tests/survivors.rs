//! Behaviour that `tests/mutants` could change without any test failing.

use bytes::Bytes;

use super::events::event;
use super::harness::*;
use crate::hub::{Handled, HubSettings, Input, MARK_MS, NewSession};
use crate::log::{Audience, HandlerReply, Permission, Selection};
use crate::session::{OutboxLimits, Permissions};
use crate::wire::{Metadata, Payload, PayloadKind, Upstream, UserId};

#[test]
fn a_checkpoint_keeps_what_is_granted_apart_from_what_is_revoked() {
    let mut before = Permissions::from_roles(&["webpubsub.sendToGroups.a*".to_owned()]);
    before.grant(Permission::SendToGroup, &group("granted"));
    before.revoke(Permission::SendToGroup, &group("a-revoked"));
    let [join, send] =
        [Permission::JoinLeaveGroup, Permission::SendToGroup].map(|of| before.to_checkpoint(of));
    let after = Permissions::restore(join, send);
    let allowed =
        ["granted", "a-revoked", "a-other"].map(|name| after.allows(Permission::SendToGroup, &group(name)));
    assert_eq!(allowed, [true, false, true]);
}

#[test]
fn a_sequence_ack_is_not_marked_before_its_record_is_back() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.ask_for(&alice, publish(1, "g", "hello"));
    world.send(&alice, [Upstream::SequenceAck { sequence_id: 1 }]);
    world.handle(Input::Acknowledged);
    assert!(!world.shard.is_marked());
    world.wait_ms(MARK_MS);
    assert!(!world.shard.is_marked());
    world.settle();
    assert!(world.shard.is_marked());
}

#[test]
fn a_shard_with_a_session_is_not_idle_and_knows_its_user() {
    let mut world = World::new();
    assert!(world.shard.is_idle() && world.shard.has_room_for_untold());
    let mut session: NewSession = opening("alice");
    session.identity.user_id = Some(UserId::new("ann"));
    let alice = world.open_with(session);
    assert!(!world.shard.is_idle());
    assert_eq!(world.shard.user_of(alice.attachment.session), Some(UserId::new("ann")));
}

#[test]
fn a_reply_whose_metadata_would_overflow_the_outbox_is_not_appended() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.send(&alice, [event(1, "ask")]);
    let payload =
        Payload { kind: PayloadKind::Binary, bytes: Bytes::from(vec![0; settings().outbox.bytes_max]) };
    let reply = Some(HandlerReply { payload, metadata: Metadata::new([("k", "v")]).unwrap() });
    let (call, _) = world.calls.pop_front().unwrap();
    world.handle(Input::Called { call, answer: Ok(Handled { reply, state: None }) });
    assert_eq!(world.waiting(), 0);
}

#[test]
fn sequence_ids_jump_after_four_mebibytes_in_few_messages() {
    let outbox = OutboxLimits { messages_max: 100, bytes_max: 8 << 20 };
    let mut world = World::with(HubSettings { outbox, ..settings() }, usize::MAX);
    let alice = world.open("alice");
    for _ in 0..5 {
        world.sends(Selection::whole(Audience::All), &"x".repeat(1 << 20));
    }
    let last = alice.attachment.outbox.lock().unacknowledged().map(|(id, _)| id).last();
    assert_eq!(last, Some(305));
}
