//! Rate limits of sessions and users. In these tests each frame has 10 bytes.

use std::ops::RangeInclusive;

use proptest::prelude::*;

use super::cluster::*;
use super::harness::*;
use crate::hub::{HubConfig, Input, SocketEnd};
use crate::session::{RATE_WAIT_MS_MAX, RateLimits, RequestLimits};
use crate::wire::{Subprotocol, Upstream};

const UNLIMITED: RateLimits = RateLimits {
    messages_per_second: 0,
    bytes_per_second: 0,
    burst_seconds: 2,
};
const ONE_MESSAGE: RateLimits = RateLimits {
    messages_per_second: 1,
    ..UNLIMITED
};
const NO_FRAMES: [&str; 0] = [];

fn rates(limits: RateLimits) -> Input {
    Input::SetRateLimits(Box::new(limits))
}

fn rate_limited_world(limits: RateLimits) -> World {
    let mut world = World::new();
    world.handle(rates(limits));
    world
}

fn open_for_user(world: &mut World, id: &str, user: &str) -> Client {
    let client = world.open_with(new_session_with_user(id, Subprotocol::JsonReliable, user));
    world.read_frames(&client);
    client
}

fn open(world: &mut World, id: &str, user: Option<&str>) -> Client {
    match user {
        Some(user) => open_for_user(world, id, user),
        None => world.open(id),
    }
}

fn message(n: u64) -> Upstream {
    publish(n, "g", &n.to_string())
}

fn acks(ids: RangeInclusive<u64>, error: &str) -> Vec<String> {
    ids.map(|n| format!("ack {n} {error}").trim_end().to_owned())
        .collect()
}

fn read_after(world: &mut World, ms: u64, client: &Client) -> Vec<String> {
    world.wait_ms(ms);
    world.commit_all();
    world.read_frames(client)
}

fn published(world: &World) -> Vec<u64> {
    world
        .record_summaries()
        .iter()
        .filter_map(|body| body.split_once(" published ")?.1.parse().ok())
        .collect()
}

#[test]
fn each_rate_lets_its_burst_through_and_then_one_request_at_a_time() {
    let churn = |n: u64| if n < 4 { leave(n, "h") } else { join(n, "h") };
    let kinds = [
        (
            RateLimits {
                messages_per_second: 2,
                ..UNLIMITED
            },
            message as fn(u64) -> Upstream,
        ),
        (
            RateLimits {
                bytes_per_second: 20,
                ..UNLIMITED
            },
            message,
        ),
        (
            RateLimits {
                messages_per_second: 2,
                ..UNLIMITED
            },
            churn,
        ),
    ];
    for (rate, request) in kinds {
        for has_users in [false, true] {
            let mut world = rate_limited_world(rate);
            let [ann, bob] = ["ann", "bob"].map(|id| open(&mut world, id, has_users.then_some(id)));
            world.send(&ann, (1..=6).map(request));
            assert_eq!(read_after(&mut world, 0, &ann), acks(1..=4, ""), "{rate:?}");
            assert_eq!(world.hub.take_stats().throttled, 2);
            assert_eq!(world.round_trip(&bob, request(1)), ["ack 1"]);
            assert_eq!(read_after(&mut world, 499, &ann), NO_FRAMES);
            assert_eq!(read_after(&mut world, 1, &ann), ["ack 5"]);
            assert_eq!(read_after(&mut world, 500, &ann), ["ack 6"]);
            world.wait_ms(3_600_000);
            world.send(&ann, (7..=11).map(request));
            assert_eq!(
                read_after(&mut world, 0, &ann),
                acks(7..=10, ""),
                "a long rest saves up one burst"
            );
        }
    }
}

#[test]
fn only_pings_and_sequence_acks_overtake_a_request_that_waits() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open_in("ann", &["g"]);
    world.send(
        &ann,
        [
            message(1),
            message(2),
            join(3, "h"),
            message(4),
            leave(5, "g"),
        ],
    );
    assert_eq!(
        read_after(&mut world, 0, &ann),
        ["1 1", "ack 1", "2 2", "ack 2", "ack 3"]
    );
    world.send(&ann, [Upstream::Ping, acknowledge(2)]);
    assert_eq!(world.read_frames(&ann), ["pong"]);
    assert!(
        ann.attachment
            .outbox
            .lock()
            .first_unacknowledged()
            .is_none()
    );
    assert_eq!(
        read_after(&mut world, 1_000, &ann),
        ["3 4", "ack 4", "ack 5"]
    );
}

#[test]
fn a_request_larger_than_the_burst_passes_and_the_next_waits_for_its_debt() {
    let mut world = rate_limited_world(RateLimits {
        bytes_per_second: 2,
        ..UNLIMITED
    });
    let ann = world.open("ann");
    world.send(&ann, (1..=2).map(message));
    assert_eq!(read_after(&mut world, 4_999, &ann), ["ack 1"]);
    assert_eq!(read_after(&mut world, 1, &ann), ["ack 2"]);
}

#[test]
fn a_request_that_would_wait_too_long_ends_the_session_and_duplicates_are_still_acked() {
    let last = 2 + RATE_WAIT_MS_MAX / 1_000;
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open("ann");
    world.send(
        &ann,
        (1..=last + 1)
            .map(message)
            .chain([message(last), join(99, "h")]),
    );
    let read: Vec<_> = (0..last)
        .flat_map(|_| read_after(&mut world, 1_000, &ann))
        .collect();
    let refused = [
        "ack 13 TooManyRequests",
        "ack 12 Duplicate",
        "ack 99 TooManyRequests",
        "close 1008",
    ];
    assert_eq!(read[..12], acks(1..=last, ""));
    assert_eq!(read[12..16], refused);
    assert_eq!(published(&world), Vec::from_iter(1..=last));
    assert_eq!(
        (
            world.hub.session_count(),
            world.hub.take_stats().ended_for_rate
        ),
        (0, 1)
    );
}

#[test]
fn throttled_requests_beyond_half_the_pending_limit_end_the_session() {
    let usual = settings().requests;
    for requests in [
        RequestLimits {
            requests_max: 8,
            ..usual
        },
        RequestLimits {
            request_bytes_max: 80,
            ..usual
        },
    ] {
        let mut world = World::with_config(
            HubConfig {
                requests,
                ..settings()
            },
            usize::MAX,
        );
        world.handle(rates(ONE_MESSAGE));
        let ann = world.open("ann");
        world.send(&ann, (1..=6).map(message));
        assert_eq!(read_after(&mut world, 0, &ann), acks(1..=2, ""));
        let refused = [
            acks(3..=7, "TooManyRequests"),
            vec!["close 1008".to_owned()],
        ];
        assert_eq!(world.round_trip(&ann, message(7)), refused.concat());
        assert_eq!(published(&world), [1, 2]);
    }
}

#[test]
fn a_raw_client_that_is_too_fast_is_closed() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open_with(new_session_with_user("a", Subprotocol::Raw, "ann"));
    world.send(&ann, (1..=600).map(|n| publish(None, "g", &n.to_string())));
    assert_eq!(read_after(&mut world, 1_000, &ann), ["close 1008"]);
    assert_eq!(published(&world), [1, 2]);
}

#[test]
fn a_resume_does_not_refill_the_allowance_and_duplicates_do_not_use_it() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open("ann");
    world.send(&ann, (1..=2).map(message));
    world.lose_socket(&ann);
    world.commit_all();
    let ann = world.resume(&ann);
    world.send(&ann, (1..=3).map(message));
    assert_eq!(read_after(&mut world, 999, &ann), acks(1..=2, "Duplicate"));
    assert_eq!(read_after(&mut world, 1, &ann), ["ack 3"]);
}

#[test]
fn the_resends_of_a_client_that_was_offline_pass_however_its_socket_ended() {
    let rate = RateLimits {
        messages_per_second: 20,
        bytes_per_second: 200,
        ..UNLIMITED
    };
    for user in [None, Some("ann")] {
        for end in ["lost", "unnoticed", "restart"] {
            let mut world = rate_limited_world(rate);
            let [ann, other] = ["a", "b"].map(|id| open(&mut world, id, user));
            world.round_trip(&ann, message(0));
            if end == "lost" {
                world.lose_socket(&ann);
            }
            for _ in 0..50 {
                world.wait_ms(1_000);
                world.round_trip(&other, publish(None, "g", "another tab"));
            }
            if end == "restart" {
                world.restart();
                world.handle(rates(rate));
            }
            let ann = world.resume(&ann);
            world.send(&ann, (1..=750).map(message));
            assert_eq!(
                read_after(&mut world, 0, &ann),
                acks(1..=750, ""),
                "{end} {user:?}"
            );
        }
    }
}

#[test]
fn a_resume_gives_only_the_allowance_that_went_unused_and_the_sessions_of_a_user_share_it() {
    for (user, sessions) in [(None, 1), (Some("ann"), 3)] {
        for (silent_seconds, passed) in [(25, 2 + 25), (3_600, 2 + RETENTION_MS / 1_000)] {
            let mut world = rate_limited_world(ONE_MESSAGE);
            let clients: Vec<_> = (0..sessions)
                .map(|n| open(&mut world, &n.to_string(), user))
                .collect();
            world.wait_ms(silent_seconds * 1_000);
            for (round, client) in (0..6).zip(clients.iter().cycle()) {
                let client = world.resume(client);
                world.send(&client, (round * 100..round * 100 + 100).map(message));
                world.commit_all();
            }
            assert_eq!(published(&world).len() as u64, passed);
        }
    }
}

#[test]
fn a_client_that_was_online_gets_no_extra_allowance_on_resume() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open("ann");
    for n in 1..=2 {
        world.wait_ms(30_000);
        world.round_trip(&ann, message(n));
    }
    let ann = world.resume(&ann);
    world.send(&ann, (3..=9).map(message));
    assert_eq!(read_after(&mut world, 0, &ann), ["ack 3"]);
}

#[test]
fn a_throttled_request_is_not_executed_twice_when_resent_with_a_new_ack_id() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open("ann");
    world.send(&ann, (1..=3).map(message));
    world.commit_all();
    let ann = world.resume(&ann);
    world.send(&ann, [publish(4, "g", "3")]);
    assert_eq!(read_after(&mut world, 5_000, &ann), ["ack 4"]);
    assert_eq!(published(&world), [1, 2, 3]);
}

#[test]
fn a_duplicate_about_to_leave_the_ack_window_is_rate_limited() {
    let mut world = World::with_config(
        HubConfig {
            ack_window_ids: 1,
            ..settings()
        },
        usize::MAX,
    );
    world.handle(rates(ONE_MESSAGE));
    let ann = world.open("ann");
    world.round_trip(&ann, message(1));
    world.send(&ann, [message(2)]);
    assert_eq!(world.round_trip(&ann, message(1)), ["ack 2"]);
}

#[test]
fn the_sessions_of_a_user_take_turns_and_a_new_one_refills_nothing() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let first = open_for_user(&mut world, "a", "ann");
    world.send(&first, (1..=2).map(message));
    world.close_normally(&first);
    let second = open_for_user(&mut world, "b", "ann");
    let third = open_for_user(&mut world, "c", "ann");
    world.send(&second, [3, 5].map(message));
    world.send(&third, [4, 6].map(message));
    for last in 3..=6 {
        read_after(&mut world, 1_000, &second);
        assert_eq!(published(&world), Vec::from_iter(1..=last));
    }
    let nobody = world.open("without a user");
    world.send(&nobody, (1..=2).map(message));
    assert_eq!(read_after(&mut world, 0, &nobody), acks(1..=2, ""));
}

#[test]
fn throttled_requests_are_still_executed_at_the_rate_after_a_normal_close() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open("ann");
    world.send(&ann, (1..=3).map(message));
    world.close(&ann, SocketEnd::ClosedNormally);
    read_after(&mut world, 999, &ann);
    assert_eq!(published(&world), [1, 2]);
    read_after(&mut world, 1, &ann);
    assert_eq!(
        (published(&world), world.hub.session_count()),
        (vec![1, 2, 3], 0)
    );
}

#[test]
fn a_stalled_log_does_not_count_against_a_clients_rate() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open("ann");
    for n in 1..=30 {
        world.send(&ann, [message(n)]);
        world.wait_ms(1_000);
    }
    assert_eq!(read_after(&mut world, 0, &ann), acks(1..=30, ""));
}

#[test]
fn rates_change_for_sessions_that_exist_and_keep_no_state_while_off() {
    let mut world = World::new();
    let ann = world.open("ann");
    world.round_trip(&ann, message(0));
    assert!(
        world
            .hub
            .sessions
            .values()
            .all(|session| session.local.throttle.is_none())
    );
    world.handle(rates(ONE_MESSAGE));
    world.send(&ann, (1..=4).map(message));
    world.handle(rates(UNLIMITED));
    assert_eq!(world.round_trip(&ann, message(5)), acks(1..=2, ""));
    assert_eq!(read_after(&mut world, 1_000, &ann), acks(3..=5, ""));
}

#[test]
fn gateways_with_different_rates_fold_alike_and_a_move_leaves_nothing_behind() {
    let mut cluster = Cluster::new(2);
    cluster[A].handle(rates(ONE_MESSAGE));
    let ann = cluster.open(A, "ann");
    cluster[A].send(&ann, (1..=4).map(message));
    cluster.commit_all();
    let ann = cluster.move_to(B, &ann);
    cluster[B].send(&ann, (2..=6).map(message));
    cluster.commit_all();
    let ann = cluster.move_to(A, &ann);
    assert_eq!(ann.attachment.outbox.lock().pending_requests(), 0);
    cluster[A].send(&ann, (7..=600).map(message));
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&ann).last().unwrap(), "close 1008");
    assert_eq!(
        (published(&cluster[B]), cluster[B].hub.session_count()),
        (Vec::from_iter(1..=6), 0)
    );
    cluster.expect_equal_folds();
}

#[test]
fn throttled_requests_without_an_ack_id_survive_a_socket_close() {
    let mut world = rate_limited_world(ONE_MESSAGE);
    let ann = world.open("ann");
    world.send(
        &ann,
        (1..=6).map(|n| publish((n == 5).then_some(n), "g", &n.to_string())),
    );
    world.close(&ann, SocketEnd::Closed);
    for _ in 0..5 {
        read_after(&mut world, 1_000, &ann);
    }
    assert_eq!(published(&world), [1, 2, 3, 4]);
}

#[test]
fn reusing_an_executed_ack_id_does_not_bypass_the_rate_limit() {
    for (text, free) in [("1", settings().requests.requests_max), ("another", 0)] {
        let mut world = rate_limited_world(ONE_MESSAGE);
        let ann = world.open("ann");
        world.send(&ann, (1..=2).map(message));
        read_after(&mut world, 0, &ann);
        world.send(&ann, (0..=free).map(|_| publish(1, "g", text)));
        assert_eq!(read_after(&mut world, 0, &ann).len(), free);
        assert_eq!(read_after(&mut world, 1_000, &ann).len(), 1);
    }
}

proptest! {
    /// The client resends unacknowledged requests after each resume.
    #[test]
    fn the_log_has_exactly_the_acked_prefix_of_requests_within_the_rate(
        steps in prop::collection::vec((0..5_u8, 1..8_u64), 0..60),
    ) {
        let mut world = rate_limited_world(ONE_MESSAGE);
        let mut ann = world.open("ann");
        let mut sent = 0;
        let mut acked = 0;
        let mut is_closed = false;
        for (step, amount) in steps.into_iter().chain([(2, 5), (3, 0)].repeat(20)) {
            match step {
                0 | 1 => {
                    world.send(&ann, (sent + 1..=sent + amount).map(message));
                    sent += amount;
                }
                2 => world.wait_ms(amount * 300),
                3 => world.commit_all(),
                _ if is_closed => {}
                _ => {
                    ann = world.resume_after_wait(&ann);
                    world.send(&ann, (acked + 1..=sent).map(message));
                }
            }
            for read in world.read_frames(&ann) {
                match read.split(' ').collect::<Vec<_>>()[..] {
                    ["ack", n] | ["ack", n, "Duplicate"] => acked = n.parse::<u64>().unwrap().max(acked),
                    ["ack", n, "TooManyRequests"] => prop_assert!(n.parse::<u64>().unwrap() > acked),
                    _ => is_closed = true,
                }
            }
            prop_assert!(published(&world).len() as u64 <= 2 + (world.now.0 - START.0) / 1_000);
        }
        prop_assert_eq!(published(&world), Vec::from_iter(1..=acked));
        prop_assert!(is_closed || acked == sent);
        prop_assert!(is_closed || ann.attachment.outbox.lock().pending_requests() == 0);
    }
}
