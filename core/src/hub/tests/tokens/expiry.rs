//! The expiry of a token that its session may not outlive.

use super::*;
use crate::hub::base::timer::Timer;

/// Shorter than the retention period.
const LIFETIME_MS: u64 = 5000;
const EXPIRED: OpenError = OpenError::Token(TokenRefusal::Expired);

/// Returns a token for the group `a` that expires `LIFETIME_MS` from now.
fn expiring(world: &World, issued_at: u64) -> NewToken {
    let mut new = naming(&["a"], token(issued_at, &[SEND]));
    new.token.expires_at = Some(world.now.plus_ms(LIFETIME_MS));
    new
}

#[test]
fn expiry_closes_the_socket_and_a_renewal_loses_nothing() {
    let mut world = World::new();
    let first = expiring(&world, 1);
    let ann = world.open_ann(first.clone());
    world.wait_ms(LIFETIME_MS - 1);
    let ann = world.resume(&ann);
    assert_eq!(world.round_trip(&ann, publish(1, "g", "x")), ["ack 1"]);
    world.wait_ms(1);
    world.send_each(&["a1"]);
    assert_eq!(world.read_frames(&ann), ["close 4001"]);
    assert_eq!(world.renewal_error(&ann, first), Some(EXPIRED));
    let ann = world.renew(&ann, expiring(&world, 2));
    assert_eq!(world.read_texts(&ann), ["renewed [a]", "a1"]);
    world.wait_ms(LIFETIME_MS);
    assert_eq!(world.read_frames(&ann), ["close 4001"]);
}

#[test]
fn a_renewal_replaces_the_expiry() {
    let mut world = World::new();
    let ann = world.open_ann(expiring(&world, 1));
    world.wait_ms(1);
    let ann = world.renew(&ann, expiring(&world, 2));
    world.wait_ms(LIFETIME_MS - 1);
    assert_eq!(world.read_frames(&ann), ["renewed [a]"]);
}

#[test]
fn a_resume_without_a_token_ends_the_session_also_after_a_restart() {
    for restart in RESTARTS {
        let mut world = World::new();
        let ann = world.open_ann(expiring(&world, 1));
        restart(&mut world);
        world.wait_ms(LIFETIME_MS);
        assert_eq!(world.resume_error(&ann), OpenError::Refused);
        world.commit_all();
        assert!(world.has_ended(EndReason::TokenExpired));
    }
}

#[test]
fn a_session_that_cannot_resume_ends() {
    let mut world = World::new();
    let mut session = session_with("ann", expiring(&world, 1));
    session.identity.subprotocol = Subprotocol::Json;
    let ann = world.open_with(session);
    world.wait_ms(LIFETIME_MS);
    assert_eq!(world.read_frames(&ann).last().unwrap(), "close 4001");
    world.commit_all();
    assert!(world.has_ended(EndReason::TokenExpired));
}

#[test]
fn a_session_that_ends_earlier_leaves_no_timer() {
    let mut world = World::new();
    let ann = world.open_ann(expiring(&world, 1));
    let timer = Timer::TokenExpiry(world.hub.sessions.keys_where(|_| true)[0]);
    assert_eq!(world.hub.timers.count_of(timer), 1);
    world.close_normally(&ann);
    assert_eq!(world.hub.timers.count_of(timer), 0);
}

#[test]
fn a_session_that_is_moving_loses_its_socket_on_time() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", expiring(&cluster[A], 1)));
    let open_id = cluster.request_resume(B, &ann);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    let moved = cluster.take_resumed_client(B, &ann, open_id);
    cluster.wait_ms(LIFETIME_MS);
    cluster[B].send(&moved, [publish(1, "g", "late")]);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&moved), ["close 4001"]);
    let records = cluster.record_summaries_since(0);
    assert!(!records.iter().any(|record| record.contains("late")));
}

#[test]
fn the_close_waits_for_the_ack_of_a_publish_in_flight() {
    for subprotocol in [Subprotocol::JsonReliable, Subprotocol::Json] {
        let mut world = World::new();
        let mut session = session_with("ann", expiring(&world, 1));
        session.identity.subprotocol = subprotocol;
        let ann = world.open_with(session);
        assert_eq!(world.read_frames(&ann), ["connected"]);
        world.send(&ann, [publish(1, "a", "in flight")]);
        world.wait_ms(LIFETIME_MS);
        assert!(world.read_frames(&ann).is_empty());
        world.commit_all();
        assert_eq!(world.read_frames(&ann), ["ack 1", "close 4001"]);
    }
}

#[test]
fn the_close_waits_for_the_ack_of_a_publish_that_the_previous_gateway_appends() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", expiring(&cluster[A], 1)));
    cluster[A].send(&ann, [publish(1, "a", "in flight")]);
    let open_id = cluster.request_resume(B, &ann);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    let moved = cluster.take_resumed_client(B, &ann, open_id);
    cluster.wait_ms(LIFETIME_MS);
    assert!(cluster[B].read_frames(&moved).is_empty());
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&moved), ["ack 1", "close 4001"]);
}
