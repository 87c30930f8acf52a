//! The retry guard: a request that is retried under a new ack id after a resume is executed once.

use super::cluster::*;
use super::harness::*;
use crate::hub::features::retry_guard::session::RetryGuard;
use crate::hub::{GUARD_PING_INTERVAL_MS, HubConfig, Input, REPORT_DELAY_MS, UNCONFIRMED_MAX};
use crate::log::{AckKey, FailureCertainty, Fingerprint, Offset, Time};
use crate::session::{Ping, RateLimits, RequestLimits};
use crate::wire::{Subprotocol, Upstream};

const PERIOD_MS: u64 = 10_000;

/// Returns a world with the guard, in which `alice` publishes and `bob` is in the group `g`.
fn guarded_world_with(config: HubConfig) -> (World, Client) {
    let mut world = World::with_config(config, usize::MAX);
    world.configure(guard_rules(10));
    world.open_in("bob", &["g"]);
    let alice = world.open("alice");
    (world, alice)
}

fn guarded_world() -> (World, Client) {
    guarded_world_with(settings())
}

fn guarded_cluster() -> (Cluster, Client) {
    let mut cluster = Cluster::new(3).with_rules(guard_rules(10));
    cluster.open(A, "bob");
    let alice = cluster.open_with(A, new_session("alice"));
    (cluster, alice)
}

/// Returns a world in which `alice` has published `a`, has not confirmed its ack, and has resumed.
fn after_lost_ack() -> (World, Client) {
    let (mut world, alice) = guarded_world();
    assert_eq!(world.round_trip(&alice, publish(1, "g", "a")), ["ack 1"]);
    let alice = world.resume(&alice);
    (world, alice)
}

/// Waits for the next ping, which must be the client's only frame.
fn next_ping(world: &mut World, client: &Client) -> String {
    world.wait_ms(GUARD_PING_INTERVAL_MS);
    let [ping] = world.read_frames(client).try_into().unwrap();
    ping
}

fn confirm(world: &mut World, client: &Client) {
    let ping = next_ping(world, client);
    world.pong(client, &ping);
}

#[test]
fn a_retry_after_a_lost_ack_is_a_duplicate_and_each_suspect_absorbs_one() {
    let (mut world, alice) = guarded_world();
    world.send(
        &alice,
        [
            publish(1, "g", "a"),
            publish(2, "g", "a"),
            publish(3, "g", "b"),
        ],
    );
    world.commit_all();
    let alice = world.resume(&alice);
    world.send(
        &alice,
        [
            publish(4, "h", "a"),
            publish(5, "g", "a"),
            publish(6, "g", "a"),
            publish(7, "g", "a"),
        ],
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 4", "ack 5 Duplicate", "ack 6 Duplicate", "ack 7"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(5, "g", "a")),
        ["ack 5 Duplicate"],
        "its ack id is remembered"
    );
    assert_eq!(world.outbox_of("bob"), ["a", "a", "b", "a"]);
    assert_eq!(world.hub.take_stats().retries_guarded, 2);
}

#[test]
fn a_suppressed_retry_does_not_use_the_rate_but_a_further_equal_message_does() {
    let (mut world, alice) = guarded_world();
    let limits = RateLimits {
        messages_per_second: 1,
        burst_seconds: 2,
        ..RateLimits::default()
    };
    world.handle(Input::SetRateLimits(Box::new(limits)));
    world.send(&alice, [publish(1, "g", "a"), publish(2, "g", "a")]);
    world.commit_all();
    let alice = world.resume(&alice);
    world.send(&alice, (3..=5).map(|ack_id| publish(ack_id, "g", "a")));
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 3 Duplicate", "ack 4 Duplicate"]
    );
    world.wait_ms(1_000);
    world.commit_all();
    assert_eq!(world.outbox_of("bob"), ["a"; 3]);
}

#[test]
fn without_the_guard_a_retry_is_published_again_and_no_ping_is_sent() {
    let (mut world, alice) = guarded_world();
    world.configure(guard_rules(0));
    world.round_trip(&alice, publish(1, "g", "a"));
    let alice = world.resume(&alice);
    world.wait_ms(5_000);
    assert_eq!(world.round_trip(&alice, publish(2, "g", "a")), ["ack 2"]);
}

#[test]
fn suspects_outlive_turning_the_guard_off() {
    let (mut world, alice) = after_lost_ack();
    world.configure(guard_rules(0));
    world.wait_ms(PERIOD_MS);
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "a")),
        ["ack 2 Duplicate"]
    );
}

#[test]
fn equal_publishes_on_one_socket_are_all_executed() {
    let (mut world, alice) = guarded_world();
    (1..=3).for_each(|n| {
        assert_eq!(
            world.round_trip(&alice, publish(n, "g", "a")),
            [format!("ack {n}")]
        )
    });
}

#[test]
fn requests_without_an_ack_id_joins_and_unreliable_sessions_are_not_guarded() {
    let (mut world, alice) = guarded_world();
    let carol = world.open_with(new_session_with_user("carol", Subprotocol::Json, "u"));
    world.send(&alice, [publish(None, "g", "a"), join(1, "h")]);
    world.round_trip(&carol, publish(1, "g", "a"));
    world.wait_ms(5_000);
    assert_eq!(
        (world.read_frames(&alice), world.read_frames(&carol)),
        (vec!["ack 1".to_owned()], vec![])
    );
}

#[test]
fn a_pong_confirms_only_the_acks_before_its_ping() {
    let (mut world, alice) = guarded_world();
    world.round_trip(&alice, publish(1, "g", "a"));
    let ping = next_ping(&mut world, &alice);
    world.round_trip(&alice, publish(2, "g", "b"));
    world.pong(&alice, &ping);
    let alice = world.resume(&alice);
    assert_eq!(world.round_trip(&alice, publish(3, "g", "a")), ["ack 3"]);
    assert_eq!(
        world.round_trip(&alice, publish(4, "g", "b")),
        ["ack 4 Duplicate"]
    );
}

#[test]
fn a_ping_follows_the_acks_comes_once_a_second_and_stops_after_its_pong() {
    let (mut world, alice) = guarded_world();
    world.round_trip(&alice, join(1, "g"));
    world.send(&alice, [publish(2, "g", "a")]);
    world.commit_all();
    world.wait_ms(GUARD_PING_INTERVAL_MS);
    let frames = world.read_frames(&alice);
    assert!(
        frames.len() == 3 && frames[..2] == ["1 a", "ack 2"] && frames[2].starts_with("ping"),
        "{frames:?}"
    );
    world.wait_ms(GUARD_PING_INTERVAL_MS - 1);
    assert_eq!(world.read_frames(&alice), NOTHING);
    confirm(&mut world, &alice);
    world.wait_ms(5_000);
    assert_eq!(world.read_frames(&alice), NOTHING);
}

#[test]
fn an_unsolicited_pong_and_one_from_a_replaced_socket_confirm_nothing() {
    let (mut world, old) = guarded_world();
    world.round_trip(&old, publish(1, "g", "a"));
    world.pong(&old, &format!("ping {0} {0}", u64::MAX));
    let ping = next_ping(&mut world, &old);
    let alice = world.resume(&old);
    world.pong(&old, &ping);
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "a")),
        ["ack 2 Duplicate"]
    );
}

#[test]
fn a_pong_on_the_new_socket_spares_the_suspects_in_memory_and_in_the_log() {
    for restarts in [false, true] {
        let (mut world, mut alice) = after_lost_ack();
        world.round_trip(&alice, publish(2, "g", "b"));
        confirm(&mut world, &alice);
        if restarts {
            world.wait_ms(REPORT_DELAY_MS);
            world.commit_all();
            world.restart();
            alice = world.resume(&alice);
        }
        assert_eq!(world.round_trip(&alice, publish(3, "g", "b")), ["ack 3"]);
        assert_eq!(
            world.round_trip(&alice, publish(4, "g", "a")),
            ["ack 4 Duplicate"]
        );
    }
}

#[test]
fn a_lost_duplicate_ack_is_a_suspect_in_place_of_the_original() {
    let (mut world, mut alice) = after_lost_ack();
    for n in 2..5 {
        assert_eq!(
            world.round_trip(&alice, publish(n, "g", "a")),
            [format!("ack {n} Duplicate")]
        );
        alice = world.resume(&alice);
    }
    assert_eq!(
        world.round_trip(&alice, publish(5, "g", "a")),
        ["ack 5 Duplicate"]
    );
    assert_eq!(world.round_trip(&alice, publish(6, "g", "a")), ["ack 6"]);
}

#[test]
fn a_retry_may_have_lost_no_echo() {
    let (mut world, alice) = guarded_world();
    world.round_trip(&alice, without_echo(publish(1, "g", "a")));
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "a")),
        ["ack 2 Duplicate"]
    );
}

#[test]
fn a_resend_with_the_original_ack_id_uses_up_its_suspect_even_if_an_append_fails() {
    let (mut world, alice) = after_lost_ack();
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "a")),
        ["ack 1 Duplicate"]
    );
    world.send(&alice, [publish(2, "g", "a")]);
    world.fail(FailureCertainty::Definite);
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "a")),
        ["ack 2 InternalServerError", "ack 2"]
    );
    assert_eq!(world.outbox_of("bob"), ["a", "a"]);
}

#[test]
fn a_retry_waits_for_its_original_and_is_executed_only_if_that_failed() {
    for (is_stored, answers) in [
        (true, ["ack 1", "ack 2 Duplicate"]),
        (false, ["ack 1 InternalServerError", "ack 2"]),
    ] {
        let (mut world, alice) = guarded_world();
        world.send(&alice, [publish(1, "g", "a")]);
        let alice = world.resume(&alice);
        world.send(&alice, [publish(2, "g", "a")]);
        if !is_stored {
            world.fail(FailureCertainty::Definite);
        }
        world.commit_all();
        assert_eq!(world.read_frames(&alice), answers);
        assert_eq!(world.outbox_of("bob"), ["a"]);
    }
}

#[test]
fn a_retry_does_not_share_a_batch_with_its_queued_original() {
    let (mut world, alice) = guarded_world();
    world.send(&alice, [publish(1, "g", "a")]);
    world.send(&alice, [publish(2, "g", "b")]);
    let alice = world.resume(&alice);
    world.round_trip(&alice, publish(3, "g", "b"));
    assert_eq!(world.outbox_of("bob"), ["a", "b"]);
}

#[test]
fn a_failed_append_returns_the_suspect_and_restarts_the_period() {
    let (mut world, alice) = after_lost_ack();
    world.wait_ms(PERIOD_MS);
    world.send(&alice, [publish(2, "g", "a")]);
    world.fail(FailureCertainty::Definite);
    world.wait_ms(PERIOD_MS);
    assert_eq!(
        world.round_trip(&alice, publish(3, "g", "a")),
        ["ack 2 InternalServerError", "ack 3 Duplicate"]
    );
}

#[test]
fn the_retry_of_an_event_does_not_call_the_handler_again() {
    let (mut world, alice) = guarded_world();
    world.send(&alice, [user_event(1, "a")]);
    let alice = world.resume(&alice);
    world.send(&alice, [user_event(2, "a")]);
    world.reply_to_call("r");
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["1 r", "ack 1", "ack 2 Duplicate"]
    );
    assert!(world.calls.is_empty());
}

#[test]
fn a_transaction_is_guarded_but_equal_outputs_of_another_input_are_no_retry() {
    let (mut world, alice) = guarded_world();
    world.send(
        &alice,
        [
            join(1, "in"),
            publish(None, "in", "x"),
            publish(None, "in", "y"),
        ],
    );
    world.commit_all();
    world.round_trip(&alice, transaction(2, &[("g", "a")], Some(1)));
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, transaction(3, &[("g", "a")], Some(2))),
        ["ack 3"]
    );
    assert_eq!(
        world.round_trip(&alice, transaction(4, &[("g", "a")], Some(1))),
        ["ack 4 Duplicate"]
    );
    assert_eq!(world.outbox_of("bob"), ["a", "a"]);
}

#[test]
fn the_period_counts_from_the_last_resume() {
    for (delay_ms, answer) in [(PERIOD_MS, "ack 2 Duplicate"), (PERIOD_MS + 1, "ack 2")] {
        let (mut world, alice) = after_lost_ack();
        world.lose_socket(&alice);
        world.wait_ms(RETENTION_MS - 1);
        let alice = world.resume(&alice);
        world.wait_ms(delay_ms);
        assert_eq!(
            world
                .round_trip(&alice, publish(2, "g", "a"))
                .last()
                .unwrap(),
            answer
        );
    }
}

#[test]
fn suspects_leave_only_by_a_pong_after_the_period() {
    for (has_pong, answer) in [(false, "ack 2 Duplicate"), (true, "ack 2")] {
        let (mut world, alice) = after_lost_ack();
        world.wait_ms(PERIOD_MS);
        assert_eq!(world.read_frames(&alice), NOTHING);
        let ping = next_ping(&mut world, &alice);
        if has_pong {
            world.pong(&alice, &ping);
        }
        let alice = world.resume(&alice);
        assert_eq!(world.round_trip(&alice, publish(2, "g", "a")), [answer]);
    }
}

#[test]
fn a_retry_counts_by_its_arrival_however_long_it_waits_for_a_handler() {
    let (mut world, alice) = after_lost_ack();
    world.send(&alice, [user_event(2, "slow"), publish(3, "g", "a")]);
    world.wait_ms(PERIOD_MS - GUARD_PING_INTERVAL_MS + 1);
    confirm(&mut world, &alice);
    world.reply_to_call("r");
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["1 r", "ack 2", "ack 3 Duplicate"]
    );
}

#[test]
fn a_retry_counts_by_its_arrival_however_long_it_waits_for_a_rate() {
    let (mut world, alice) = after_lost_ack();
    world.wait_ms(PERIOD_MS - 1);
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        burst_seconds: 1,
        ..RateLimits::default()
    })));
    world.send(
        &alice,
        (2..7)
            .map(|n| publish(n, "h", "b"))
            .chain([publish(7, "g", "a")]),
    );
    let mut frames = Vec::new();
    for _ in 0..8 {
        world.commit_all();
        world.wait_ms(1_000);
        frames.extend(world.read_frames(&alice));
        frames
            .pop_if(|frame| frame.starts_with("ping"))
            .inspect(|ping| world.pong(&alice, ping));
    }
    assert_eq!(frames.last().unwrap(), "ack 7 Duplicate");
    assert!(world.hub.take_stats().throttled > 1);
}

#[test]
fn the_period_stands_still_while_reading_is_stopped() {
    let requests = RequestLimits {
        requests_max: 2,
        ..settings().requests
    };
    let (mut world, alice) = guarded_world_with(HubConfig {
        requests,
        ..settings()
    });
    world.round_trip(&alice, publish(1, "g", "a"));
    let alice = world.resume(&alice);
    world.send(&alice, [join(2, "h"), join(3, "i")]);
    (0..30).for_each(|_| world.wait_ms(1_000));
    world.commit_all();
    assert_eq!(
        world.round_trip(&alice, publish(4, "g", "a")),
        ["ack 2", "ack 3", "ack 4 Duplicate"]
    );
}

#[test]
fn suspects_survive_a_restart_including_one_that_was_never_answered() {
    let (mut world, alice) = guarded_world();
    world.round_trip(&alice, publish(1, "g", "a"));
    world.send(&alice, [publish(2, "g", "b")]);
    world.store();
    world.restart();
    world.restart_from_checkpoint();
    let alice = world.resume(&alice);
    world.send(
        &alice,
        [
            publish(3, "g", "a"),
            publish(4, "g", "b"),
            publish(5, "g", "c"),
        ],
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 3 Duplicate", "ack 4 Duplicate", "ack 5"]
    );
}

#[test]
fn a_retry_on_another_gateway_waits_for_the_original_in_flight_at_the_old_owner() {
    for (is_stored, answers) in [
        (true, &["ack 1", "ack 2 Duplicate"][..]),
        (false, &["ack 2"]),
    ] {
        let (mut cluster, alice) = guarded_cluster();
        cluster[A].send(&alice, [publish(1, "g", "a")]);
        let open = cluster.request_resume(B, &alice);
        cluster.store_next_append(B);
        cluster.catch_up_all();
        let alice = cluster.take_resumed_client(B, &alice, open);
        cluster[B].send(&alice, [publish(2, "g", "a")]);
        cluster.wait_ms(3 * PERIOD_MS);
        assert!(cluster[B].appends.is_empty());
        if !is_stored {
            cluster[A].fail(FailureCertainty::Definite);
        }
        cluster.commit_all();
        assert_eq!(cluster[B].read_frames(&alice), answers);
        assert_eq!(cluster[C].outbox_of("bob"), ["a"]);
    }
}

#[test]
fn suspects_survive_two_takeovers_and_the_old_owner_logs_its_confirmations_first() {
    let (mut cluster, alice) = guarded_cluster();
    for (ack_id, text) in [(1, "confirmed"), (2, "lost")] {
        cluster[A].send(&alice, [publish(ack_id, "g", text)]);
        cluster.commit_all();
        cluster[A].read_frames(&alice);
        if ack_id == 1 {
            confirm(&mut cluster[A], &alice);
        }
    }
    let alice = cluster.move_to(B, &alice);
    cluster.declare_gone(A, B);
    let alice = cluster.move_to(C, &alice);
    cluster[C].send(
        &alice,
        [publish(3, "g", "confirmed"), publish(4, "g", "lost")],
    );
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&alice), ["ack 3", "ack 4 Duplicate"]);
}

#[test]
fn the_oldest_suspect_is_dropped_at_the_limit_and_a_burst_after_the_resume_displaces_none() {
    let (mut world, alice) = guarded_world();
    let count = UNCONFIRMED_MAX as u64;
    world.send(&alice, (0..=count).map(|n| publish(n, "h", &n.to_string())));
    world.commit_all();
    let alice = world.resume(&alice);
    world.send(
        &alice,
        (count + 1..=2 * count + 1).map(|n| publish(n, "h", "burst")),
    );
    world.commit_all();
    world.read_frames(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(90_000, "h", "0")),
        ["ack 90000"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(90_001, "h", "1")),
        ["ack 90001 Duplicate"]
    );
}

#[test]
fn restarts_without_a_resume_do_not_let_the_list_grow() {
    let ack = AckKey {
        ack_id: 1,
        fingerprint: Fingerprint::of(&Upstream::Ping),
    };
    let mut guard = RetryGuard::default();
    let count = UNCONFIRMED_MAX as u64;
    for restart in 0..3 {
        (0..count).for_each(|n| guard.insert(Offset(restart * count + n), ack));
        guard = RetryGuard::restore(guard.to_checkpoint(), None);
    }
    let list = guard.to_checkpoint();
    assert_eq!(
        (list.len(), list[0].0),
        (2 * UNCONFIRMED_MAX, Offset(count))
    );
}

#[test]
fn a_damaged_offset_does_not_overflow() {
    let ack = AckKey {
        ack_id: 1,
        fingerprint: Fingerprint::of(&Upstream::Ping),
    };
    let guard = RetryGuard::restore(vec![(Offset(u64::MAX), ack)], None);
    assert_eq!(
        guard.confirmed_by(
            Ping {
                through: Offset(9),
                sent_at: Time(0)
            },
            None,
            PERIOD_MS
        ),
        None
    );
}
