//! The long waits of extended sessions under a rate limit, and the tokens of requests that are dropped meanwhile.

use proptest::prelude::*;

use super::cluster::*;
use super::harness::*;
use super::streams::{part, start_with};
use crate::hub::{Action, Input, NewSession};
use crate::log::{Audience, Selection};
use crate::session::{RATE_WAIT_MS_MAX, RateLimits};
use crate::wire::{Subprotocol, Upstream};

const BURST_SECONDS: u64 = 5;
/// At one message a second, `large` takes as long as 1 MiB at 16 KiB a second.
const LARGE_SECONDS: u64 = 64;
/// Our clients resume after this time without an ack.
const WATCHDOG_SECONDS: u64 = 30;

fn rate(messages_per_second: u64) -> Input {
    Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second,
        bytes_per_second: 0,
        burst_seconds: BURST_SECONDS,
    }))
}

fn world_with_rate(messages_per_second: u64) -> World {
    let mut world = World::new();
    world.handle(rate(messages_per_second));
    world
}

fn tab(id: &str) -> NewSession {
    extended(new_session_with_user(id, Subprotocol::JsonReliable, "ann"))
}

fn large(ack_id: u64) -> Upstream {
    transaction(ack_id, &[("g", "x"); LARGE_SECONDS as usize], None)
}

fn small(ack_id: u64) -> Upstream {
    publish(ack_id, "g", "x")
}

/// Returns the ack ids that have succeeded since the last call. There must be no refusal and no close.
fn acked(world: &mut World, client: &Client) -> Vec<u64> {
    world.commit_all();
    let mut ids = Vec::new();
    for frame in world.read_frames(client) {
        match frame.split(' ').collect::<Vec<_>>()[..] {
            ["connected" | "renewed" | "ping", ..] => {}
            ["ack", id] => ids.push(id.parse().unwrap()),
            ["ack", id, position, ..] if position.starts_with('@') => ids.push(id.parse().unwrap()),
            _ => panic!("{frame}"),
        }
    }
    ids
}

/// Returns the seconds until the client's next ack.
fn seconds_until_ack(world: &mut World, client: &Client) -> u64 {
    for seconds in 0..1_000 {
        if !acked(world, client).is_empty() {
            return seconds;
        }
        world.wait_ms(1_000);
    }
    panic!("no ack");
}

/// Opens a tab whose first large request has passed, and whose second one waits.
fn open_waiting(world: &mut World) -> Client {
    let client = world.open_with(tab("waiting"));
    world.send(&client, [large(1), large(2)]);
    assert_eq!(acked(world, &client), [1]);
    client
}

/// The wait of a small request behind one large request that has passed.
const SMALL_WAIT_SECONDS: u64 = LARGE_SECONDS - BURST_SECONDS + 1;

#[test]
fn eight_tabs_join_fifty_groups_each_at_the_allowed_rate() {
    let mut world = world_with_rate(20);
    let tabs = [0, 1, 2, 3, 4, 5, 6, 7].map(|n| world.open_with(tab(&n.to_string())));
    for tab in &tabs {
        world.send(tab, (1..=50).map(|n| join(n, &format!("g{n}"))));
    }
    let mut joined = 0;
    for step in 0..=300 {
        for tab in &tabs {
            joined += acked(&mut world, tab).len() as u64;
        }
        assert_eq!(joined, 20 * BURST_SECONDS + step);
        world.wait_ms(50);
    }
    assert_eq!(world.hub.session_count(), 8);
}

#[test]
fn pings_pass_512_waiting_requests_and_one_more_request_ends_the_session() {
    let mut world = world_with_rate(1);
    let ann = open_waiting(&mut world);
    world.send(&ann, (3..=513).map(small));
    world.wait_ms(2 * RATE_WAIT_MS_MAX);
    assert_eq!(world.round_trip(&ann, Upstream::Ping), ["pong"]);
    world.round_trip(&ann, small(514));
    assert_eq!(world.hub.take_stats().ended_for_rate, 1);
    assert_eq!(world.hub.session_count(), 0);
}

#[test]
fn a_closed_session_executes_only_what_waits_at_most_ten_seconds() {
    let mut world = world_with_rate(1);
    let ann = world.open_with(tab("ann"));
    world.send(&ann, (1..=30).map(small));
    world.close_normally(&ann);
    for _ in 0..RATE_WAIT_MS_MAX / 1_000 {
        world.wait_ms(1_000);
        world.commit_all();
    }
    let records = world.record_summaries();
    let published = records.iter().filter(|body| body.contains(" published "));
    assert_eq!((published.count(), world.hub.session_count()), (15, 0));
}

#[test]
fn a_dropped_request_returns_its_tokens() {
    let drops: [fn(&mut World, &Client); 5] = [
        |world, client| world.lose_socket(client),
        |world, client| drop(world.resume(client)),
        |world, client| world.close_normally(client),
        |world, client| world.send(client, (3..600).map(small)),
        |world, _| {
            let selection = Selection::unfiltered(Audience::All);
            let reason = String::new();
            world.execute(Action::Close { selection, reason }).unwrap();
        },
    ];
    for (index, drop_request) in drops.into_iter().enumerate() {
        let mut world = world_with_rate(1);
        let waiting = open_waiting(&mut world);
        drop_request(&mut world, &waiting);
        world.commit_all();
        let other = world.open_with(tab("other"));
        world.send(&other, [small(1)]);
        world.wait_ms(SMALL_WAIT_SECONDS * 1_000 - 1);
        assert_eq!(acked(&mut world, &other), [0; 0], "{index}");
        world.wait_ms(1);
        assert_eq!(acked(&mut world, &other), [1], "{index}");
    }
}

#[test]
fn a_session_that_moves_away_returns_its_tokens() {
    let mut cluster = Cluster::new(2);
    cluster[A].handle(rate(1));
    let waiting = cluster.open_with(A, tab("waiting"));
    let other = cluster.open_with(A, tab("other"));
    cluster[A].send(&waiting, [large(1), large(2)]);
    cluster.commit_all();
    cluster.move_to(B, &waiting);
    cluster[A].send(&other, [small(1)]);
    cluster.wait_ms(SMALL_WAIT_SECONDS * 1_000);
    cluster.commit_all();
    assert_eq!(acked(&mut cluster[A], &other), [1]);
}

#[test]
fn a_cancelled_invocation_returns_its_tokens() {
    let mut world = world_with_rate(1);
    let ann = world.open_with(tab("ann"));
    world.send(&ann, [large(1)]);
    assert_eq!(acked(&mut world, &ann), [1]);
    for _ in 0..10 {
        let invocation_id = "i".to_owned();
        world.send(&ann, [invoke(&invocation_id, "x")]);
        world.send(&ann, [Upstream::CancelInvocation { invocation_id }]);
    }
    world.send(&ann, [small(2)]);
    assert_eq!(seconds_until_ack(&mut world, &ann), SMALL_WAIT_SECONDS);
}

#[test]
fn a_request_moves_up_when_one_ahead_of_it_is_dropped() {
    let mut world = world_with_rate(1);
    let waiting = open_waiting(&mut world);
    let other = world.open_with(tab("other"));
    world.send(&other, [small(1)]);
    world.lose_socket(&waiting);
    assert_eq!(seconds_until_ack(&mut world, &other), SMALL_WAIT_SECONDS);
}

#[test]
fn a_higher_limit_ends_a_long_wait() {
    for messages_per_second in [0, 1_000] {
        let mut world = world_with_rate(1);
        let waiting = open_waiting(&mut world);
        world.handle(rate(messages_per_second));
        assert!(seconds_until_ack(&mut world, &waiting) <= RATE_WAIT_MS_MAX / 1_000);
    }
}

#[test]
fn a_tab_that_resumes_keeps_its_place_among_tabs_that_do_not() {
    let mut world = world_with_rate(1);
    let patient = open_waiting(&mut world);
    world.send(&patient, (3..=9).map(large));
    let mut ann = world.open_with(tab("ann"));
    world.send(&ann, (1..=2).map(large));
    let mut acked_at = Vec::new();
    for second in 1..=4 * LARGE_SECONDS {
        world.wait_ms(1_000);
        acked_at.extend(acked(&mut world, &ann).iter().map(|_| second));
        if second % WATCHDOG_SECONDS == 0 {
            ann = world.resume_after_wait(&ann);
            world.send(&ann, (acked_at.len() as u64 + 1..=2).map(large));
        }
    }
    assert_eq!(acked_at, [2 * LARGE_SECONDS, 4 * LARGE_SECONDS]);
}

#[test]
fn resent_parts_and_invocations_replace_those_that_wait() {
    let requests: [fn(u64) -> Upstream; 2] =
        [|n| part("s", n, "x"), |n| invoke(&n.to_string(), "x")];
    for request in requests {
        let mut world = world_with_rate(1);
        let mut ann = world.open_with(tab("ann"));
        world.send(&ann, [large(1)]);
        world.commit_all();
        for _ in 0..3 {
            world.send(&ann, (1..=100).map(request));
            assert_eq!(ann.attachment.outbox.lock().pending_requests(), 100);
            ann = world.resume_after_wait(&ann);
        }
    }
}

#[test]
fn a_stream_is_not_idle_when_a_resume_drops_its_waiting_part() {
    let mut world = world_with_rate(1);
    let ann = world.open_with(tab("ann"));
    let start = start_with("s", None, |options| options.idle_timeout_ms = 10_000);
    world.send(&ann, [start, large(1), part("s", 1, "x")]);
    world.commit_all();
    world.wait_ms(WATCHDOG_SECONDS * 1_000);
    world.commit_all();
    let ann = world.resume_after_wait(&ann);
    world.send(&ann, [large(1), part("s", 1, "x")]);
    let mut frames = Vec::new();
    while !frames.iter().any(|frame| frame == "next s 2") {
        world.wait_ms(1_000);
        world.commit_all();
        frames = world.read_frames(&ann);
        assert!(!frames.concat().contains("IdleTimeout"), "{frames:?}");
    }
}

proptest! {
    /// Each tab always has one request without an ack, and sends it again after each resume.
    #[test]
    fn no_pattern_of_resumes_exceeds_the_rate(
        steps in prop::collection::vec((0..4_usize, 0..4_u8, 0..40_u64), 0..80),
    ) {
        let mut world = world_with_rate(1);
        let mut tabs = [0, 1, 2, 3].map(|n| (true, world.open_with(tab(&n.to_string()))));
        let mut next_ids = [1; 4];
        for (_, client) in &tabs {
            world.send(client, [large(1)]);
        }
        let mut passed = 0;
        for (index, step, seconds) in [(0, 2, 0)].into_iter().chain(steps) {
            let (has_socket, client) = &mut tabs[index];
            if step == 0 && std::mem::take(has_socket) {
                world.lose_socket(client);
            } else if step == 1 && let Ok(resumed) = world.try_resume(client.id.as_str(), Subprotocol::JsonReliable) {
                (*has_socket, *client) = (true, resumed);
                world.send(client, [large(next_ids[index])]);
            } else if step > 1 {
                world.wait_ms(seconds * 1_000);
            }
            for ((has_socket, client), next_id) in tabs.iter().zip(&mut next_ids) {
                while *has_socket && acked(&mut world, client) == [*next_id] {
                    passed += 1;
                    *next_id += 1;
                    world.send(client, [large(*next_id)]);
                }
            }
            prop_assert!(passed <= 1 + (world.now.0 - START.0) / 1_000 / LARGE_SECONDS);
        }
    }
}
