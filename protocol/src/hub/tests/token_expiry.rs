//! Sessions that end when their access token expires.

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::base::timer::Timer;
use crate::hub::{NewSession, OpenError};
use crate::log::EndReason;

/// Shorter than the retention period, so that only the token can end a session.
const LIFETIME_MS: u64 = 5000;

fn expiring(id: &str) -> NewSession {
    NewSession {
        token_lifetime_ms: Some(LIFETIME_MS),
        ..new_session(id)
    }
}

fn has_ended(world: &World) -> bool {
    world
        .record_summaries()
        .contains(&ended_summary("alice", EndReason::Expired))
}

fn is_closed_with_1008(world: &World, client: &Client) -> bool {
    world
        .read_frames(client)
        .last()
        .is_some_and(|frame| frame.contains("1008"))
}

#[test]
fn a_session_ends_when_its_token_expires_even_if_it_has_resumed() {
    let mut world = World::new();
    let alice = world.open_with(expiring("alice"));
    let bob = world.open("bob");
    world.wait_ms(LIFETIME_MS - 1);
    let alice = world.resume(&alice);
    assert_eq!(world.round_trip(&alice, join(1, "g")), ["ack 1"]);
    world.wait_ms(1);
    assert!(is_closed_with_1008(&world, &alice));
    assert_eq!(
        world.resume_error(&alice),
        OpenError::Refused,
        "even before the end is stored"
    );
    world.commit_all();
    assert!(has_ended(&world));
    assert_eq!(world.round_trip(&bob, join(1, "g")), ["ack 1"]);
}

#[test]
fn a_session_without_a_socket_ends_on_time_also_after_a_restart() {
    let interruptions: [fn(&mut World); 3] =
        [|_| {}, World::restart, World::restart_from_checkpoint];
    for interrupt in interruptions {
        let mut world = World::new();
        let alice = world.open_with(expiring("alice"));
        world.lose_socket(&alice);
        interrupt(&mut world);
        world.wait_ms(LIFETIME_MS - 1);
        world.commit_all();
        assert!(!has_ended(&world));
        world.wait_ms(1);
        world.commit_all();
        assert!(has_ended(&world));
    }
}

#[test]
fn a_session_that_ends_earlier_leaves_no_timer() {
    let mut world = World::new();
    let alice = world.open_with(expiring("alice"));
    let timer = Timer::TokenExpiry(world.hub.sessions.keys_where(|_| true)[0]);
    assert_eq!(world.hub.timers.count_of(timer), 1);
    world.close_normally(&alice);
    assert_eq!(world.hub.timers.count_of(timer), 0);
}

#[test]
fn a_session_that_is_moving_loses_its_socket_at_once_and_ends_after_the_move() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open_with(A, expiring("alice"));
    let open = cluster.request_resume(B, &alice);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    let moved = cluster.take_resumed_client(B, &alice, open);
    // A has not noticed the move, so its `Ended` record will be ignored.
    cluster.wait_ms(LIFETIME_MS);
    assert!(is_closed_with_1008(&cluster[B], &moved));
    cluster[B].send(&moved, [publish(1, "g", "late")]);
    cluster.commit_all();
    cluster.wait_ms(1000);
    cluster.commit_all();
    assert!(cluster[B].hub.sessions.keys_where(|_| true).is_empty());
    assert!(
        !cluster
            .record_summaries_since(0)
            .iter()
            .any(|record| record.contains("late"))
    );
}

#[test]
fn the_leader_ends_a_session_whose_gateway_is_declared_gone_after_the_expiry() {
    let mut cluster = Cluster::new(2);
    cluster.open_with(B, expiring("alice"));
    cluster[A].wait_ms(LIFETIME_MS);
    cluster.declare_gone(A, B);
    cluster.commit_all();
    cluster[A].wait_ms(1000);
    assert_eq!(
        cluster.store_next_append(A),
        [ended_summary("alice", EndReason::Expired)]
    );
}
