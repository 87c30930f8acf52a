//! The order of a session's publishes after one of them could not be stored.

use super::harness::*;
use crate::hub::{RETRIES_MAX, RETRY_WAIT_MS};
use crate::log::FailureCertainty::Definite;
use crate::wire::Upstream;

/// Returns a world, a publisher whose requests have failed, and a subscriber.
fn world_with_failed_requests(
    requests: impl IntoIterator<Item = Upstream>,
) -> (World, Client, Client) {
    let mut world = World::new();
    let ann = world.open("ann");
    let bob = world.open_in("bob", &["g"]);
    world.send(&ann, requests);
    world.fail(Definite);
    world.read_frames(&ann);
    (world, ann, bob)
}

fn is_refused(world: &mut World, client: &Client, ack_id: u64, text: &str) -> bool {
    world.round_trip(client, publish(ack_id, "g", text))
        == [format!("ack {ack_id} InternalServerError")]
}

#[test]
fn failed_and_refused_publishes_must_be_retried_in_order_with_any_ack_id() {
    let (mut world, ann, bob) =
        world_with_failed_requests([without_echo(publish(1, "g", "a")), publish(2, "g", "b")]);
    for (ack_id, text, refused) in [
        (3, "c", true),
        (4, "b", true),
        (5, "a", false),
        (3, "c", true),
        (6, "d", true),
        (2, "b", false),
        (7, "c", false),
        (6, "d", false),
        (8, "e", false),
    ] {
        assert_eq!(
            is_refused(&mut world, &ann, ack_id, text),
            refused,
            "{ack_id} {text}"
        );
    }
    assert_eq!(world.read_frames(&bob), ["1 a", "2 b", "3 c", "4 d", "5 e"]);
}

#[test]
fn a_retry_that_fails_again_stays_first_and_equal_messages_each_keep_a_place() {
    let (mut world, ann, bob) = world_with_failed_requests([publish(1, "g", "a")]);
    world.send(
        &ann,
        [
            publish(2, "g", "b"),
            publish(3, "g", "b"),
            publish(1, "g", "a"),
        ],
    );
    world.fail(Definite);
    world.read_frames(&ann);
    assert!(is_refused(&mut world, &ann, 2, "b"));
    world.send(
        &ann,
        [
            publish(1, "g", "a"),
            publish(2, "g", "b"),
            publish(4, "g", "c"),
        ],
    );
    world.send(&ann, [publish(3, "g", "b"), publish(4, "g", "c")]);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), ["1 a", "2 b", "3 b", "4 c"]);
}

#[test]
fn a_client_that_never_retries_is_blocked_only_until_the_timeout() {
    let (mut world, ann, _) = world_with_failed_requests([publish(1, "g", "a")]);
    assert_eq!(world.round_trip(&ann, join(2, "h")), ["ack 2"]);
    world.wait_ms(RETRY_WAIT_MS - 1);
    assert!(is_refused(&mut world, &ann, 3, "b"));
    world.wait_ms(1);
    assert!(!is_refused(&mut world, &ann, 4, "c"));
}

#[test]
fn a_client_that_never_retries_and_repeats_a_few_texts_does_not_stay_blocked() {
    let (mut world, ann, _) = world_with_failed_requests([publish(0, "g", "0")]);
    let step_ms = 20;
    let refusals: Vec<_> = (1..1_000_u64)
        .map(|ack_id| {
            world.wait_ms(step_ms);
            let text = xxhash_rust::xxh3::xxh3_64(&ack_id.to_le_bytes()) % 12;
            is_refused(&mut world, &ann, ack_id, &text.to_string())
        })
        .collect();
    assert!(!refusals[(2 * RETRY_WAIT_MS / step_ms) as usize..].contains(&true));
}

#[test]
fn a_client_that_keeps_retrying_under_new_ack_ids_keeps_its_order() {
    let (mut world, ann, bob) = world_with_failed_requests([publish(0, "g", "0")]);
    let mut ack_ids = 1..;
    let mut is_refused = |world: &mut World, text: u64| {
        is_refused(world, &ann, ack_ids.next().unwrap(), &text.to_string())
    };
    for text in 0..20 {
        // The first attempt, and as many retries as the official clients make.
        assert!((0..4).all(|_| is_refused(&mut world, text + 1)));
        world.wait_ms(RETRY_WAIT_MS - 1);
        assert!(!is_refused(&mut world, text));
    }
    assert_eq!(world.read_frames(&bob).len(), 20);
}

#[test]
fn the_timeout_restarts_when_a_slow_retry_is_stored() {
    let (mut world, ann, bob) =
        world_with_failed_requests([publish(1, "g", "a"), publish(2, "g", "b")]);
    world.send(&ann, [publish(1, "g", "a")]);
    world.now = world.now.plus_ms(2 * RETRY_WAIT_MS);
    world.commit_all();
    assert_eq!(world.read_frames(&ann), ["ack 1"]);
    assert!(is_refused(&mut world, &ann, 3, "c"));
    assert!(!is_refused(&mut world, &ann, 2, "b"));
    assert_eq!(world.read_frames(&bob), ["1 a", "2 b"]);
}

#[test]
fn the_timeout_is_paused_without_a_socket() {
    let (mut world, ann, _) = world_with_failed_requests([publish(1, "g", "a")]);
    world.wait_ms(RETRY_WAIT_MS - 1);
    world.lose_socket(&ann);
    world.wait_ms(25_000);
    let ann = world.resume(&ann);
    assert!(is_refused(&mut world, &ann, 2, "b"));
    world.wait_ms(1);
    assert!(!is_refused(&mut world, &ann, 2, "b"));
}

#[test]
fn the_number_of_awaited_retries_is_limited() {
    let publishes = |count: usize| (0..count as u64).map(|n| publish(n, "g", &n.to_string()));
    let (mut world, ann, bob) = world_with_failed_requests(publishes(RETRIES_MAX + 1));
    assert!(is_refused(&mut world, &ann, 10_000, "beyond"));
    world.send(
        &ann,
        publishes(RETRIES_MAX).chain([publish(10_001, "g", "new")]),
    );
    world.commit_all();
    assert_eq!(world.read_frames(&bob).len(), RETRIES_MAX + 1);
}
