//! R6 and R10: attaching, taking over, losing and resuming sockets.

use super::harness::*;
use crate::hub::{NewSession, OpenError, SocketEnd};
use crate::log::EndReason;
use crate::wire::{Close, Subprotocol, Upstream, UserId};

#[test]
fn connected_is_the_first_message_of_a_session_and_of_no_other_socket() {
    let mut world = World::new();
    let bob = world.open("bob");
    let open = world.request_open(NewSession {
        groups: vec![group("g")],
        ..new_session("alice")
    });
    world.send(&bob, [publish(1, "g", "hi")]);
    world.store();
    world.store();
    world.apply();
    let attachment = world.open_results.remove(&open).unwrap().unwrap();
    let alice = Client {
        id: crate::wire::ConnectionId::new("alice"),
        attachment,
    };
    assert_eq!(world.read_frames(&alice), ["connected", "1 hi"]);
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["1 hi"]);
}

#[test]
fn requests_may_come_before_the_client_has_read_connected() {
    let mut world = World::new();
    let alice = world.open_with(new_session("alice"));
    world.send(
        &alice,
        [Upstream::Ping, join(1, "g"), publish(2, "g", "hi")],
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["connected", "pong", "ack 1", "1 hi", "ack 2"]
    );
}

#[test]
fn r1_redelivery_after_a_drop_and_after_a_restart_repeats_the_ids() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    for n in 1..=10 {
        world.round_trip(&alice, publish(n, "g", &format!("m{n}")));
    }
    assert_eq!(world.read_frames(&bob).len(), 10);
    world.send(&bob, [acknowledge(4)]);
    world.lose_socket(&bob);
    for n in 11..=13 {
        world.round_trip(&alice, publish(n, "g", &format!("m{n}")));
    }
    let bob = world.resume(&bob);
    let replay: Vec<String> = (5..=13).map(|n| format!("{n} m{n}")).collect();
    assert_eq!(world.read_frames(&bob), replay);
    world.round_trip(&alice, publish(14, "g", "live"));
    assert_eq!(world.read_frames(&bob), ["14 live"]);
    world.restart();
    let bob = world.resume(&bob);
    let again = world.read_frames(&bob);
    assert_eq!(
        again[4..13],
        replay,
        "what the client has seen comes again under the same ids"
    );
    assert_eq!(again[13], "14 live");
}

#[test]
fn r6_the_newest_socket_wins_at_once_and_the_older_is_cut() {
    let mut world = World::new();
    let first = world.open_in("alice", &["g"]);
    let second = world.resume(&first);
    let third = world.resume(&first);
    assert_eq!(
        (world.read_frames(&first), world.read_frames(&second)),
        (vec!["cut".into()], vec!["cut".into()])
    );
    assert_eq!(
        world.round_trip(&third, publish(1, "g", "hi")),
        ["1 hi", "ack 1"]
    );
    assert_eq!(world.hub.session_count(), 1);
}

#[test]
fn r6_input_from_an_older_socket_after_a_takeover_is_ignored() {
    let mut world = World::new();
    let old = world.open_in("alice", &["g"]);
    world.round_trip(&old, publish(1, "g", "hi"));
    let new = world.resume(&old);
    assert_eq!(world.read_frames(&new), ["1 hi"]);
    world.send(
        &old,
        [
            acknowledge(1),
            Upstream::Ping,
            publish(2, "g", "stale"),
            leave(3, "g"),
        ],
    );
    assert_eq!(
        (world.pending_record_count(), world.read_frames(&new)),
        (0, vec![])
    );
    for end in [
        SocketEnd::Lost,
        SocketEnd::ClosedNormally,
        SocketEnd::Violation(Close::INVALID_JSON_MESSAGE),
    ] {
        world.close(&old, end);
        assert_eq!(
            (
                world.pending_record_count(),
                world.hub.poll_timeout(),
                world.read_frames(&new)
            ),
            (0, None, vec![])
        );
    }
    let third = world.resume(&new);
    assert_eq!(
        world.read_frames(&third),
        ["1 hi"],
        "the stale ack freed nothing"
    );
}

#[test]
fn r6_a_record_that_an_older_socket_had_appended_counts_and_its_ack_goes_to_the_new_one() {
    let mut world = World::new();
    let old = world.open_in("alice", &["g"]);
    world.send(&old, [publish(1, "g", "in flight")]);
    world.send(&old, [publish(2, "g", "waiting")]);
    let new = world.resume(&old);
    world.commit_all();
    assert_eq!(world.read_frames(&old), ["cut"]);
    assert_eq!(
        world.read_frames(&new),
        ["1 in flight", "ack 1", "2 waiting", "ack 2"]
    );
}

#[test]
fn r6_stale_requests_do_not_count_against_the_new_sockets_limit() {
    let mut world = World::new();
    let limits = settings().requests;
    let old = world.open("alice");
    let new = world.resume(&old);
    for _ in 0..limits.requests_max {
        world.send(&old, [join(1, "g")]);
    }
    let outbox = &new.attachment.outbox;
    assert!(
        outbox
            .lock()
            .may_read(new.attachment.session.attach_id, std::task::Waker::noop())
    );
}

#[test]
fn resolved_requests_free_capacity_for_new_ones() {
    let mut world = World::new();
    let limits = settings().requests;
    let alice = world.open("alice");
    let may_read = || {
        alice
            .attachment
            .outbox
            .lock()
            .may_read(alice.attachment.session.attach_id, std::task::Waker::noop())
    };
    world.send(
        &alice,
        (0..limits.requests_max as u64 - 1).map(|n| join(n, "g")),
    );
    assert!(may_read());
    world.send(&alice, [join(None, "g")]);
    assert!(!may_read());
    world.fail(crate::log::FailureCertainty::Indefinite);
    assert!(!may_read());
    world.wait_ms(1_000);
    world.commit_all();
    world.read_frames(&alice);
    assert!(may_read());
}

#[test]
fn r10_a_resume_that_can_never_succeed_is_refused() {
    let mut world = World::new();
    let nobody = world
        .try_resume("nobody", Subprotocol::JsonReliable)
        .map(|_| ());
    assert_eq!(nobody, Err(OpenError::Refused));
    let plain = world.open_with(new_session_with_user("plain", Subprotocol::Json, "u"));
    for subprotocol in [Subprotocol::Json, Subprotocol::JsonReliable] {
        assert_eq!(
            world.try_resume("plain", subprotocol).map(|_| ()),
            Err(OpenError::Refused)
        );
    }
    assert_eq!(
        world.read_frames(&plain),
        ["connected"],
        "a refused attempt does nothing to the session"
    );
    let alice = world.open("alice");
    for subprotocol in [Subprotocol::Json, Subprotocol::Raw] {
        assert_eq!(
            world.try_resume("alice", subprotocol).map(|_| ()),
            Err(OpenError::Refused)
        );
    }
    assert_eq!(world.read_frames(&alice), Vec::<String>::new());
}

#[test]
fn a_resume_after_the_retention_period_is_refused() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS);
    assert_eq!(
        world.resume_error(&alice),
        OpenError::Unavailable,
        "its end is not stored yet"
    );
    world.commit_all();
    assert_eq!(world.resume_error(&alice), OpenError::Refused);
    assert_eq!(
        world.record_summaries()[2..],
        [ended_summary("alice", EndReason::Expired)],
        "once"
    );
}

#[test]
fn a_resume_after_a_close_with_1000_is_refused() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.close(&alice, SocketEnd::ClosedNormally);
    assert_eq!(world.resume_error(&alice), OpenError::Refused);
    world.commit_all();
    assert_eq!(world.resume_error(&alice), OpenError::Refused);
    assert_eq!(
        world.record_summaries()[2..],
        [ended_summary("alice", EndReason::ClientClosed)]
    );
}

#[test]
fn a_resume_after_a_lost_socket_succeeds() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.lose_socket(&alice);
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "still a member")),
        ["1 still a member", "ack 1"]
    );
}

#[test]
fn a_violation_closes_at_once_and_ends_the_session_after_what_came_before_it() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [publish(1, "g", "before")]);
    world.close(&alice, SocketEnd::Violation(Close::INVALID_JSON_MESSAGE));
    assert_eq!(world.read_frames(&alice), ["close 1007"]);
    assert_eq!(world.resume_error(&alice), OpenError::Refused);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["close 1007"]);
    assert_eq!(world.read_frames(&bob), ["1 before"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("alice", EndReason::ProtocolViolation)
    );
}

#[test]
fn a_session_that_is_not_reliable_ends_with_its_socket() {
    let mut world = World::new();
    for (id, subprotocol) in [("plain", Subprotocol::Json), ("raw", Subprotocol::Raw)] {
        let client = world.open_with(new_session_with_user(id, subprotocol, "u"));
        world.lose_socket(&client);
        world.commit_all();
        assert_eq!(
            world.record_summaries().last().unwrap(),
            &ended_summary(id, EndReason::ClientClosed)
        );
    }
    assert_eq!(
        (world.hub.session_count(), world.hub.poll_timeout()),
        (0, None)
    );
}

#[test]
fn a_session_expires_only_while_detached_and_not_before_its_retention_is_over() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.wait_ms(100 * RETENTION_MS);
    assert_eq!(
        (world.pending_record_count(), world.hub.poll_timeout()),
        (0, None)
    );
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS - 1);
    assert_eq!(world.pending_record_count(), 0);
    let alice = world.resume(&alice);
    world.wait_ms(100 * RETENTION_MS);
    assert_eq!(world.pending_record_count(), 0, "a resume stops the clock");
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS - 1);
    assert_eq!(world.pending_record_count(), 0, "and it starts anew");
    world.wait_ms(1);
    assert_eq!(world.pending_record_count(), 1);
}

#[test]
fn a_resume_at_the_last_moment_wins_over_a_timer_that_has_not_fired() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.lose_socket(&alice);
    world.now = world.now.plus_ms(RETENTION_MS);
    let alice = world.resume(&alice);
    world.wait_ms(0);
    assert_eq!(
        (world.pending_record_count(), world.hub.poll_timeout()),
        (0, None)
    );
    assert_eq!(world.round_trip(&alice, join(1, "g")), ["ack 1"]);
}

#[test]
fn a_detached_session_keeps_receiving_and_loses_only_unsent_replies() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "own"), Upstream::Ping]);
    world.lose_socket(&alice);
    world.commit_all();
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["1 own"]);
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "own")),
        ["ack 1 Duplicate"]
    );
}

#[test]
fn a_socket_lost_during_open_leaves_a_session_that_expires() {
    let mut world = World::new();
    let alice = world.open_with(new_session("alice"));
    world.lose_socket(&alice);
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS);
    world.commit_all();
    assert_eq!(world.hub.session_count(), 0);
}

#[test]
fn a_client_in_a_reconnect_loop_must_back_off() {
    let mut world = World::new();
    let alice = world.open("alice");
    let mut bob = world.open_in("bob", &["g"]);
    world.round_trip(&alice, publish(1, "g", "too large for it"));
    for _ in 0..4 {
        world.close(&bob, SocketEnd::Closed);
        bob = world.resume(&bob);
        world.now = world.now.plus_ms(10);
        assert_eq!(world.read_frames(&bob), ["1 too large for it"]);
    }
    world.close(&bob, SocketEnd::Closed);
    let wait = OpenError::TooEarly {
        delay_ms: 500,
        is_first: true,
        first_message_bytes: 16,
    };
    world.now = world.now.plus_ms(RETENTION_MS - 1);
    assert_eq!(world.resume_error(&bob), wait);
    world.wait_ms(499);
    bob = world.resume_after_wait(&bob);
    assert_eq!(
        world.read_frames(&bob),
        ["1 too large for it"],
        "its retention did not run while it waited"
    );
    world.send(&bob, [acknowledge(1)]);
    world.lose_socket(&bob);
    bob = world.resume(&bob);
    world.round_trip(&alice, publish(2, "g", "m"));
    assert_eq!(
        world.read_frames(&bob),
        ["2 m"],
        "a client that acknowledges resumes without a delay"
    );
}

#[test]
fn a_hub_knows_the_user_of_a_socket_and_is_idle_only_without_sessions() {
    let mut world = World::new();
    assert!(world.hub.is_idle());
    let client = world.open_with(new_session_with_user("a", Subprotocol::JsonReliable, "ada"));
    assert_eq!(
        world
            .hub
            .user_of(client.attachment.session)
            .unwrap()
            .as_str(),
        "ada"
    );
    assert!(!world.hub.is_idle());
    world.close_normally(&client);
    assert!(world.hub.is_idle());
    world.request_open(new_session("b"));
    assert!(!world.hub.is_idle(), "a session is being opened");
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
