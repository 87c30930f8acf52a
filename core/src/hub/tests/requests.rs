//! R3, R4 and R7: execution and acknowledgement of client requests.

use super::harness::*;
use crate::hub::{CommandError, CommandOutcome, NewSession, SocketEnd};
use crate::log::{FailureCertainty, Permission};
use crate::wire::{Subprotocol, Upstream};

#[test]
fn r3_nothing_is_acknowledged_or_delivered_before_its_record_is_applied() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [join(1, "g"), publish(2, "g", "hi")]);
    assert_eq!(
        (world.read_frames(&alice), world.read_frames(&bob)),
        (vec![], vec![])
    );
    world.store();
    assert_eq!(
        (world.read_frames(&alice), world.read_frames(&bob)),
        (vec![], vec![]),
        "stored records have no effect until they are applied"
    );
    world.apply();
    assert_eq!(world.read_frames(&alice), ["ack 1", "1 hi", "ack 2"]);
    assert_eq!(world.read_frames(&bob), ["1 hi"]);
}

#[test]
fn r3_an_unreliable_session_also_waits_for_the_record_to_be_applied() {
    let mut world = World::new();
    let opening = NewSession {
        groups: vec![group("g")],
        ..new_session_with_user("plain", Subprotocol::Json, "u")
    };
    let plain = world.open_with(opening);
    assert_eq!(world.read_frames(&plain), ["connected"]);
    world.send(&plain, [publish(1, "g", "hi")]);
    world.store();
    assert_eq!(world.read_frames(&plain), Vec::<String>::new());
    world.apply();
    assert_eq!(world.read_frames(&plain), ["hi", "ack 1"]);
}

#[test]
fn r4_a_refused_request_is_not_appended_and_changes_nothing() {
    let mut world = World::new();
    let eve = world.open_with(new_session_with_roles("eve", &[]));
    let bob = world.open_in("bob", &["g"]);
    assert_eq!(world.read_frames(&eve), ["connected"]);
    let stored = world.log.len();
    world.send(
        &eve,
        [
            join(1, "g"),
            leave(2, "g"),
            publish(3, "g", "hi"),
            join(None, "g"),
            publish(None, "g", "hi"),
        ],
    );
    assert_eq!((world.pending_record_count(), world.log.len()), (0, stored));
    assert_eq!(
        world.read_frames(&eve),
        ["ack 1 Forbidden", "ack 2 Forbidden", "ack 3 Forbidden"]
    );
    world.round_trip(&bob, publish(1, "g", "for members"));
    assert_eq!(world.read_frames(&eve), Vec::<String>::new());
}

#[test]
fn useless_requests_get_an_error_and_do_not_end_the_session() {
    let mut world = World::new();
    let alice = world.open("alice");
    let cancel = Upstream::CancelInvocation {
        invocation_id: "i".to_owned(),
    };
    let state = Upstream::GroupState {
        group: group("g"),
        action: crate::wire::GroupStateAction::SetInvalid,
        ack_id: Some(2),
    };
    world.send(&alice, [state, cancel, Upstream::Ping]);
    assert_eq!(world.pending_record_count(), 0);
    let mut answers = world.read_frames(&alice);
    // A pong may overtake.
    answers.sort();
    assert_eq!(answers, ["ack 2 BadRequest", "pong"]);
    assert_eq!(world.round_trip(&alice, join(1, "g")), ["ack 1"]);
}

#[test]
fn r7_one_batch_is_in_flight_and_later_requests_form_the_next() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "a")]);
    world.send(&alice, [publish(2, "g", "b")]);
    world.send(&alice, [publish(3, "g", "c"), publish(4, "g", "d")]);
    assert_eq!(world.appends.len(), 1);
    world.store();
    assert_eq!(
        world.appends.len(),
        0,
        "stored records have no effect until they are applied"
    );
    world.apply();
    assert_eq!(world.appends.len(), 1);
    assert_eq!(world.store().1.len(), 3);
    world.apply();
    assert_eq!(
        world.read_frames(&alice),
        [
            "1 a", "ack 1", "2 b", "ack 2", "3 c", "ack 3", "4 d", "ack 4"
        ]
    );
}

#[test]
fn r7_sessions_do_not_wait_for_each_other() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open("bob");
    world.send(&alice, [join(1, "g")]);
    world.send(&bob, [join(1, "g")]);
    assert_eq!(world.appends.len(), 2);
}

#[test]
fn r7_answers_come_in_the_order_of_the_requests() {
    let mut world = World::new();
    let alice = world.open_with(new_session_with_roles("alice", &["webpubsub.sendToGroup"]));
    world.read_frames(&alice);
    world.send(
        &alice,
        [
            publish(1, "g", "a"),
            join(2, "g"),
            publish(3, "g", "b"),
            leave(4, "g"),
        ],
    );
    assert_eq!(world.pending_record_count(), 2);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1", "ack 2 Forbidden", "ack 3", "ack 4 Forbidden"]
    );
}

#[test]
fn r7_a_duplicate_waits_for_its_original() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [publish(1, "g", "hi"), publish(1, "g", "hi")]);
    world.send(&alice, [publish(1, "g", "hi")]);
    assert_eq!(
        (world.pending_record_count(), world.read_frames(&alice)),
        (1, vec![])
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1", "ack 1 Duplicate", "ack 1 Duplicate"]
    );
    assert_eq!(world.read_frames(&bob), ["1 hi"]);
}

#[test]
fn r7_a_retry_of_a_failed_request_is_not_a_duplicate() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [publish(1, "g", "hi"), publish(1, "g", "hi")]);
    world.fail(FailureCertainty::Definite);
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 InternalServerError", "ack 1 InternalServerError"]
    );
    assert_eq!(world.round_trip(&alice, publish(1, "g", "hi")), ["ack 1"]);
    assert_eq!(world.read_frames(&bob), ["1 hi"]);
}

#[test]
fn another_request_under_a_known_ack_id_is_a_mismatch_and_is_not_executed() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [publish(1, "g", "hi"), publish(1, "g", "ho")]);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1", "ack 1 PayloadMismatch"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(1, "h", "hi")),
        ["ack 1 PayloadMismatch"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "hi")),
        ["ack 1 Duplicate"]
    );
    assert_eq!(world.read_frames(&bob), ["1 hi"]);
}

#[test]
fn the_same_ack_id_twice_is_a_duplicate() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    assert_eq!(world.round_trip(&alice, publish(1, "g", "hi")), ["ack 1"]);
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "hi")),
        ["ack 1 Duplicate"]
    );
    assert_eq!(world.read_frames(&bob), ["1 hi"]);
}

#[test]
fn a_forbidden_request_does_not_use_up_its_ack_id() {
    let mut world = World::new();
    let alice = world.open_with(new_session_with_roles("alice", &[]));
    let bob = world.open_in("bob", &["g"]);
    world.read_frames(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "hi")),
        ["ack 1 Forbidden"]
    );
    let command = world.change_rule("alice", Permission::SendToGroup, "g", true);
    assert_eq!(
        world.command_results.get(&command),
        None,
        "no result before the record is applied"
    );
    world.commit_all();
    assert_eq!(
        world.command_results[&command],
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(world.round_trip(&alice, publish(1, "g", "hi")), ["ack 1"]);
    assert_eq!(world.read_frames(&bob), ["1 hi"]);
}

#[test]
fn a_leave_with_the_ack_id_of_a_join_is_not_executed() {
    let mut world = World::new();
    let alice = world.open("alice");
    assert_eq!(world.round_trip(&alice, join(5, "g")), ["ack 5"]);
    // A different request under a known ack id is a mismatch, not a duplicate.
    assert_eq!(
        world.round_trip(&alice, leave(5, "g")),
        ["ack 5 PayloadMismatch"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(6, "g", "still a member")),
        ["1 still a member", "ack 6"]
    );
}

#[test]
fn an_ack_id_is_remembered_after_a_resume_and_after_a_restart() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    assert_eq!(
        world.round_trip(&alice, publish(5, "g", "hi")),
        ["1 hi", "ack 5"]
    );
    world.lose_socket(&alice);
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(5, "g", "hi")),
        ["1 hi", "ack 5 Duplicate"]
    );
    world.restart();
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(5, "g", "hi")),
        ["1 hi", "ack 5 Duplicate"]
    );
}

#[test]
fn no_echo_excludes_only_the_sending_session() {
    let mut world = World::new();
    let in_g = |id| NewSession {
        groups: vec![group("g")],
        ..new_session_with_user(id, Subprotocol::JsonReliable, "ada")
    };
    let first = world.open_with(in_g("first"));
    let second = world.open_with(in_g("second"));
    world.read_frames(&second);
    world.send(&first, [without_echo(publish(1, "g", "hi"))]);
    world.commit_all();
    assert_eq!(world.read_frames(&first), ["connected", "ack 1"]);
    assert_eq!(world.read_frames(&second), ["1 hi"]);
}

#[test]
fn roles_match_literally_or_as_patterns() {
    let mut world = World::new();
    let roles = ["webpubsub.sendToGroup.*", "webpubsub.sendToGroups.a.*"];
    let alice = world.open_with(new_session_with_roles("alice", &roles));
    world.read_frames(&alice);
    world.send(
        &alice,
        [
            publish(1, "x", ""),
            publish(2, "*", ""),
            publish(3, "a.b", ""),
            publish(4, "a.b.c", ""),
        ],
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 Forbidden", "ack 2", "ack 3", "ack 4 Forbidden"]
    );
}

#[test]
fn ack_ids_may_be_0_and_in_any_order_and_requests_without_one_are_never_duplicates() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(
        &alice,
        [
            publish(u64::MAX, "g", "a"),
            publish(0, "g", "b"),
            publish(0, "g", "b"),
        ],
    );
    world.send(&alice, [publish(None, "g", "c"), publish(None, "g", "c")]);
    world.commit_all();
    let last = format!("ack {}", u64::MAX);
    assert_eq!(
        world.read_frames(&alice),
        [
            "1 a",
            &last,
            "2 b",
            "ack 0",
            "ack 0 Duplicate",
            "3 c",
            "4 c"
        ]
    );
}

#[test]
fn the_ack_window_evicts_the_oldest_id_at_its_limit() {
    let mut world = World::with_config(
        crate::hub::HubConfig {
            ack_window_ids: 2,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    for ack_id in [1, 2] {
        world.round_trip(&alice, join(ack_id, "g"));
    }
    assert_eq!(world.round_trip(&alice, join(1, "g")), ["ack 1 Duplicate"]);
    world.round_trip(&alice, join(3, "g"));
    assert_eq!(
        world.round_trip(&alice, join(1, "g")),
        ["ack 1"],
        "executed anew"
    );
    assert_eq!(world.round_trip(&alice, join(3, "g")), ["ack 3 Duplicate"]);
}

#[test]
fn joins_and_leaves_are_idempotent_and_take_effect_before_their_acks() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open("bob");
    world.send(&alice, [leave(1, "g"), join(2, "g"), join(3, "g")]);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["ack 1", "ack 2", "ack 3"]);
    world.round_trip(&bob, publish(1, "g", "for members"));
    assert_eq!(
        world.round_trip(&alice, leave(4, "g")),
        ["1 for members", "ack 4"]
    );
    world.round_trip(&bob, publish(2, "g", "too late"));
    assert_eq!(world.read_frames(&alice), Vec::<String>::new());
}

#[test]
fn a_sender_need_not_be_a_member_and_a_group_without_members_swallows_the_message() {
    let mut world = World::new();
    let alice = world.open("alice");
    assert_eq!(
        world.round_trip(&alice, publish(1, "nobody", "hi")),
        ["ack 1"]
    );
    let bob = world.open_in("bob", &["nobody"]);
    assert_eq!(world.read_frames(&bob), Vec::<String>::new());
}

#[test]
fn a_revocation_applies_from_its_record_on_and_keeps_memberships() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    let command = world.change_rule("alice", Permission::JoinLeaveGroup, "g", false);
    world.send(&alice, [join(1, "g")]);
    world.commit_all();
    assert_eq!(
        (world.command_results[&command], world.read_frames(&alice)),
        (Ok(CommandOutcome::Executed), vec!["ack 1".to_owned()])
    );
    assert_eq!(world.round_trip(&alice, leave(2, "g")), ["ack 2 Forbidden"]);
    assert_eq!(
        world.round_trip(&alice, publish(3, "g", "still in")),
        ["1 still in", "ack 3"]
    );
    world.restart();
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, join(4, "g")),
        ["1 still in", "ack 4 Forbidden"]
    );
}

#[test]
fn a_command_for_an_unknown_connection_is_refused() {
    let mut world = World::new();
    let command = world.change_rule("nobody", Permission::SendToGroup, "g", true);
    assert_eq!(
        (
            world.command_results[&command],
            world.pending_record_count()
        ),
        (Err(CommandError::UnknownConnection), 0)
    );
}

#[test]
fn requests_sent_before_a_normal_close_are_executed_before_the_session_ends() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [publish(1, "g", "a")]);
    world.send(&alice, [publish(2, "g", "b"), join(3, "g")]);
    world.close(&alice, SocketEnd::ClosedNormally);
    assert_eq!(world.pending_record_count(), 1);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), ["1 a", "2 b"]);
    let expected = [
        "alice published a",
        "alice published b",
        "alice joined g",
        "alice ended ClientClosed",
    ];
    assert_eq!(world.record_summaries()[3..], expected);
    assert_eq!(world.hub.session_count(), 1);
}
