//! A refused publish never takes effect behind a later one, unless its client has seen the refusal.

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::features::overtaken::session::REFUSALS_MAX;
use crate::hub::{Action, NewSession};
use crate::log::{FailureCertainty, Permission};
use crate::wire::ConnectionId;

fn without_roles() -> NewSession {
    new_session_with_roles("ann", &[])
}

fn grant() -> Action {
    let id = ConnectionId::new("ann");
    Action::change_permission(id, Permission::SendToGroup, group("g"), true)
}

fn resume(world: &mut World, client: &Client) -> Client {
    let client = world.resume(client);
    assert_eq!(world.read_frames(&client), ["renewed []"]);
    client
}

/// Returns a hub that has refused the ack ids from 1 to `count`, and then granted the right.
fn after_refusals(count: u64) -> (World, Client) {
    let mut world = World::new();
    let ann = world.open_with(extended(without_roles()));
    assert_eq!(world.read_frames(&ann), ["connected @1"]);
    for ack_id in 1..=count {
        let frames = world.round_trip(&ann, publish(ack_id, "g", "first"));
        assert_eq!(frames, [format!("ack {ack_id} Forbidden")]);
    }
    world.execute(grant()).unwrap();
    (world, ann)
}

#[test]
fn the_resend_is_refused_on_each_later_socket_also_after_restarts() {
    let (mut world, ann) = after_refusals(1);
    assert_eq!(world.round_trip(&ann, publish(2, "g", "second")), ["ack 2"]);
    for interrupt in [
        |_: &mut World| {},
        World::restart,
        World::restart_from_checkpoint,
    ] {
        interrupt(&mut world);
        let ann = resume(&mut world, &ann);
        assert_eq!(
            world.round_trip(&ann, publish(1, "g", "first")),
            ["ack 1 Forbidden"]
        );
        assert_eq!(
            world.round_trip(&ann, publish(2, "g", "second")),
            ["ack 2 Duplicate"]
        );
    }
}

#[test]
fn another_gateway_refuses_the_resend_too() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, extended(without_roles()));
    let first = || transaction(1, &[("g", "first")], None);
    cluster[A].send(&ann, [first()]);
    cluster.execute(B, grant()).unwrap();
    cluster[A].send(&ann, [publish(2, "g", "second")]);
    cluster.commit_all();

    let ann = cluster.move_to(B, &ann);
    cluster[B].send(&ann, [first()]);
    cluster.commit_all();
    assert_eq!(
        cluster[B].read_frames(&ann),
        ["renewed []", "ack 1 Forbidden"]
    );
    cluster.expect_equal_folds();
}

#[test]
fn the_resend_succeeds_if_no_later_publish_was_stored() {
    let (mut world, ann) = after_refusals(1);
    world.send(&ann, [publish(2, "g", "second")]);
    world.fail(FailureCertainty::Definite);
    let ann = resume(&mut world, &ann);
    assert_eq!(world.round_trip(&ann, publish(1, "g", "first")), ["ack 1"]);
}

#[test]
fn a_client_that_has_seen_the_refusal_may_try_again() {
    let (mut world, ann) = after_refusals(2);
    world.round_trip(&ann, publish(3, "g", "second"));
    assert_eq!(world.round_trip(&ann, publish(1, "g", "first")), ["ack 1"]);

    let ann = resume(&mut world, &ann);
    for expected in ["ack 2 Forbidden", "ack 2"] {
        assert_eq!(world.round_trip(&ann, publish(2, "g", "first")), [expected]);
    }
}

#[test]
fn only_the_newest_refusals_are_remembered() {
    let (mut world, ann) = after_refusals(REFUSALS_MAX as u64 + 1);
    world.round_trip(&ann, publish(1_000, "g", "second"));
    world.round_trip(&ann, publish(1_001, "g", "third"));
    assert!(world.log.last().unwrap().overtaken.is_empty());

    let ann = resume(&mut world, &ann);
    assert_eq!(world.round_trip(&ann, publish(1, "g", "first")), ["ack 1"]);
    assert_eq!(
        world.round_trip(&ann, publish(2, "g", "first")),
        ["ack 2 Forbidden"]
    );
}

#[test]
fn a_session_that_is_not_extended_remembers_nothing() {
    let mut world = World::new();
    let ann = world.open_with(without_roles());
    world.round_trip(&ann, publish(1, "g", "first"));
    world.execute(grant()).unwrap();
    world.round_trip(&ann, publish(2, "g", "second"));
    let ann = world.resume(&ann);
    assert_eq!(world.round_trip(&ann, publish(1, "g", "first")), ["ack 1"]);
}
