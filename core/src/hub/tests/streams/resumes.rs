//! Streams across resumes and restarts of one gateway.

use super::*;
use crate::hub::STREAM_PING_INTERVAL_MS;

/// Waits for the ping that confirms the reported ends, and answers it.
fn confirm(world: &mut World, client: &Client) {
    world.wait_ms(STREAM_PING_INTERVAL_MS);
    let ping = world.read_frames(client).pop().unwrap();
    world.pong(client, &ping);
}

#[test]
fn only_a_session_with_streams_gets_connected_again_and_before_its_messages() {
    let (mut world, alice, bob) = streaming();
    let carol = world.open_in("carol", &["g"]);
    exchange(&mut world, &carol, [start("t"), part("t", 1, "x")]);
    let bob = world.resume(&bob);
    let carol = world.resume(&carol);
    assert_eq!(world.read_frames(&carol), ["connected", "1 t#1 x"]);
    assert_eq!(
        world.round_trip(&bob, start("u")),
        ["1 s#1 a", "2 t#1 x", "next u 1"]
    );
    let alice = world.resume(&alice);
    assert_eq!(
        exchange(&mut world, &alice, [part("s", 1, "a"), part("s", 2, "b")]),
        ["connected", "next s 3"]
    );
}

#[test]
fn a_start_of_the_old_socket_that_lands_after_the_resume_brings_connected() {
    let (mut world, alice, _) = world();
    world.send(&alice, [start("s")]);
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, start("s")),
        ["connected", "next s 1", "next s 1"]
    );
}

#[test]
fn an_end_is_reported_on_each_socket_until_a_pong_confirms_it() {
    let (mut world, mut alice, _) = streaming();
    world.round_trip(&alice, abort("s", "no"));
    for _ in 0..2 {
        alice = world.resume(&alice);
        assert_eq!(
            world.read_frames(&alice),
            ["connected", "closed s UserError"]
        );
    }
    confirm(&mut world, &alice);
    world.wait_ms(STREAM_PING_INTERVAL_MS);
    assert_eq!(world.read_frames(&alice), NOTHING);
    let alice = world.resume(&alice);
    assert_eq!(
        exchange(&mut world, &alice, [end("s"), start("s")]),
        ["closed s UserError", "next s 1"]
    );
}

#[test]
fn a_pong_confirms_no_end_that_was_reported_after_its_ping() {
    let (mut world, alice, _) = streaming();
    exchange(&mut world, &alice, [start("t"), end("s")]);
    world.wait_ms(STREAM_PING_INTERVAL_MS);
    let frames = world.round_trip(&alice, end("t"));
    world.pong(&alice, &frames[0]);
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["connected", "closed t"]);
}

#[test]
fn a_whole_stream_that_is_sent_again_on_a_new_socket_is_published_once() {
    for is_stored_before_resume in [false, true] {
        let (mut world, alice, bob) = world();
        let stream = || [start("s"), part("s", 1, "a"), end("s")];
        world.send(&alice, stream());
        if is_stored_before_resume {
            world.commit_all();
        }
        let alice = world.resume(&alice);
        assert_eq!(
            exchange(&mut world, &alice, stream()).last().unwrap(),
            "closed s"
        );
        assert_eq!(world.read_frames(&bob), ["1 s#1 a", "2 s#2 end"]);
    }
}

#[test]
fn a_repeated_start_is_recognised_even_if_the_pong_overtakes_it() {
    let (mut world, alice, _) = streaming();
    world.round_trip(&alice, end("s"));
    let alice = world.resume(&alice);
    world.send(&alice, [publish(None, "other", "x")]);
    world.send(&alice, [start("s")]);
    confirm(&mut world, &alice);
    assert_eq!(exchange(&mut world, &alice, []), ["closed s"]);
    world.wait_ms(1);
    assert_eq!(world.round_trip(&alice, start("s")), ["next s 1"]);
}

#[test]
fn a_start_with_a_new_ack_id_is_a_new_stream_although_the_last_end_is_unconfirmed() {
    let (mut world, alice, bob) = streaming();
    world.round_trip(&alice, end("s"));
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["connected", "closed s"]);
    let second = || start_with("s", Some(1), |_| {});
    assert_eq!(world.round_trip(&alice, second()), ["next s 1", "ack 1"]);
    exchange(&mut world, &alice, [part("s", 1, "b"), end("s")]);
    assert_eq!(
        world.round_trip(&alice, second()),
        ["closed s", "ack 1 Duplicate"]
    );
    assert_eq!(
        world.read_frames(&bob),
        ["2 s#2 end", "3 s#1 b", "4 s#2 end"]
    );
}

#[test]
fn the_socket_that_ended_a_stream_may_use_its_id_at_once() {
    let (mut world, alice, _) = streaming();
    let alice = world.resume(&alice);
    assert_eq!(
        exchange(&mut world, &alice, [end("s"), start("s")]),
        ["connected", "closed s", "next s 1"]
    );
    let alice = world.resume(&alice);
    assert_eq!(
        world.read_frames(&alice),
        ["connected"],
        "the old end must not close the new stream"
    );
}

#[test]
fn streams_their_messages_and_their_ends_survive_a_restart() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let (mut world, alice, bob) = streaming();
        exchange(
            &mut world,
            &alice,
            [
                part("s", 2, "b"),
                part("s", 3, "c"),
                start("t"),
                abort("t", "no"),
            ],
        );
        world.send(&alice, [part("s", 4, "lost")]);
        restart(&mut world);
        let alice = world.resume(&alice);
        let bob = world.resume(&bob);
        let answers = exchange(
            &mut world,
            &alice,
            [part("s", 3, "c"), part("s", 4, "d"), start("t"), end("s")],
        );
        let closed = "closed t UserError";
        assert_eq!(
            answers,
            ["connected", closed, closed, "next s 5", "closed s"]
        );
        world.send(&bob, [acknowledge(1)]);
        let expected = [
            "2 s#2 b",
            "3 s#3 c",
            "4 t#1 end UserError",
            "5 s#4 d",
            "6 s#5 end",
        ];
        assert_eq!(world.read_frames(&bob), expected);
        assert_eq!(audit_of(&world.hub).imbalance, 0);
    }
}

#[test]
fn a_restart_takes_only_ends_within_the_retention_as_unconfirmed() {
    let (mut world, alice, _) = streaming();
    world.round_trip(&alice, end("s"));
    wait_and_commit(&mut world, RETENTION_MS + 1);
    world.restart();
    let alice = world.resume(&alice);
    assert_eq!(world.round_trip(&alice, end("s")), ["closed s"]);
}

#[test]
fn the_idle_timeout_starts_anew_after_a_restart() {
    let (mut world, alice, _) = streaming();
    world.wait_ms(IDLE_MS - 1);
    world.restart_from_checkpoint();
    let alice = world.resume(&alice);
    wait_and_commit(&mut world, IDLE_MS - 1);
    assert_eq!(world.read_frames(&alice), ["connected"]);
    wait_and_commit(&mut world, 1);
    assert_eq!(world.read_frames(&alice), ["closed s IdleTimeout"]);
}

#[test]
fn a_restart_cancels_the_streams_of_sessions_that_have_ended() {
    let (mut world, alice, _) = streaming();
    let carol = world.open_with(new_session_with_user("carol", Subprotocol::Json, "u"));
    world.round_trip(&carol, start("t"));
    world.close(&alice, SocketEnd::ClosedNormally);
    world.store();
    world.apply();
    world.restart_from_checkpoint();
    assert_eq!(world.hub.open_stream_count(), 2);
    world.commit_all();
    assert_eq!(
        (
            world.hub.open_stream_count(),
            world.hub.take_stats().streams.cancelled
        ),
        (0, 2)
    );
}
