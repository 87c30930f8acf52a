//! A rewind's work is charged before its record is appended, so that many at once hold up only their own user.

use super::*;
use crate::hub::tests::streams::appends::parts;
use crate::hub::{BATCHES_WEIGHT_MAX, LASTING_CHARGE_MS, VISIT_WEIGHT};
use crate::wire::Subprotocol;

const PARTS: usize = 16_384;
/// The number of rewinds of the long stream that fill the pool.
const REWINDS_MAX: usize = BATCHES_WEIGHT_MAX / (PARTS * VISIT_WEIGHT);

/// Returns a hub in which `g` has a stream of `PARTS` parts, and sessions of one user: enough to fill the pool three times.
fn with_long_stream(rules: Rules) -> (World, Vec<Client>) {
    const PARTS_PER_APPEND: usize = 64;
    let mut world = hub(rules);
    let texts = ["x"; PARTS_PER_APPEND].join(" ");
    for from in (1..=PARTS as u64).step_by(PARTS_PER_APPEND) {
        world.append(&parts(from, &texts)).unwrap();
    }
    let clients = (0..3 * REWINDS_MAX).map(|n| world.open_as(&format!("m{n}"), "mallory"));
    let clients = clients.collect();
    (world, clients)
}

/// Returns the number of clients that have got something since the last call.
fn answered(world: &mut World, clients: &[Client]) -> usize {
    world.commit_all();
    let is_answered = |client: &&Client| !world.read_frames(client).is_empty();
    clients.iter().filter(is_answered).count()
}

#[test]
fn the_long_rewinds_of_one_user_take_turns_and_another_user_does_not_wait() {
    for (rules, request) in [
        (keep(1), rewind(1, "g", 1)),
        (keep_and_rewind(1, "1"), join(1, "g")),
    ] {
        let (mut world, clients) = with_long_stream(rules);
        let bob = world.open_as("bob", "bob");
        for client in &clients {
            world.send(client, [request.clone()]);
        }
        assert_eq!(answered(&mut world, &clients), REWINDS_MAX);
        assert_eq!(world.round_trip(&bob, request).len(), 2);
        for _ in 0..2 {
            world.wait_ms(LASTING_CHARGE_MS - 1);
            assert_eq!(answered(&mut world, &clients), 0);
            world.wait_ms(1);
            assert_eq!(answered(&mut world, &clients), REWINDS_MAX);
        }
    }
}

#[test]
fn refused_rewinds_are_charged_too() {
    let (mut world, clients) = with_long_stream(keep(1));
    let large = "x".repeat(1 << 20);
    // More than half an outbox, so that a rewind from the start is too large.
    let from = PARTS as u64 + 1;
    for number in 0..9 {
        world.append(&parts(from + number, &large)).unwrap();
    }
    let requests = (0..10 * REWINDS_MAX as u64).map(|n| rewind(n, "g", at(0)));
    world.send(&clients[0], requests);
    let mut refusals = 0;
    for _ in 1..LASTING_CHARGE_MS {
        world.wait_ms(1);
        refusals += world.read_frames(&clients[0]).len();
    }
    assert!(world.appends.is_empty());
    // The large parts make each rewind a little more than twice as heavy.
    assert_eq!(refusals, REWINDS_MAX / 2);
}

#[test]
fn new_sessions_that_rewind_are_delayed_while_their_user_fills_the_pool() {
    let (mut world, _) = with_long_stream(keep_and_rewind(1, "1"));
    let session = |id: &str, user| NewSession {
        groups: vec![group("g")],
        ..new_session_with_user(id, Subprotocol::JsonReliable, user)
    };
    for n in 0..REWINDS_MAX {
        world.open_with(session(&format!("n{n}"), "mallory"));
    }
    let delay_ms = LASTING_CHARGE_MS;
    let outcome = world.try_open(session("late", "mallory"));
    assert_eq!(outcome.err(), Some(OpenError::Delayed { delay_ms }));
    world.open_with(session("bob", "bob"));
    world.wait_ms(delay_ms);
    world.open_with(session("late", "mallory"));
}
