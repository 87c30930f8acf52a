//! A rewind's work is charged before its record is appended, so that many at once hold up only their own user.

use super::*;
use crate::hub::LOAD_MAX;
use crate::hub::features::history::check::VISIT_COST;
use crate::hub::tests::streams::appends::parts;
use crate::wire::Subprotocol;

const PARTS: usize = 16_384;
/// The number of rewinds of the long stream whose checks make the hub busy.
const REWINDS_MAX: usize = LOAD_MAX / (PARTS * VISIT_COST);
/// The time in which the check of one is paid off.
const REWIND_MS: u64 = 16;

/// Returns a hub in which `g` has a stream of `PARTS` parts, and sessions of one user: enough to make it busy three times.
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
fn the_long_rewinds_of_one_user_take_turns_and_another_user_goes_first() {
    let request = rewind(1, "g", 1);
    let (mut world, clients) = with_long_stream(keep(1));
    let bob = [world.open_as("bob", "bob")];
    for client in &clients {
        world.send(client, [request.clone()]);
    }
    let mut count = answered(&mut world, &clients);
    assert!((REWINDS_MAX..=REWINDS_MAX + 1).contains(&count), "{count}");
    world.send(&bob[0], [request]);
    world.wait_ms(REWIND_MS);
    assert_eq!(answered(&mut world, &bob), 1);
    for _ in 0..2 * REWINDS_MAX + 1 {
        let more = answered(&mut world, &clients);
        assert!(more <= 2, "{more}");
        count += more;
        world.wait_ms(REWIND_MS);
    }
    assert_eq!(count + answered(&mut world, &clients), clients.len());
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
    let refusals = world.read_frames(&clients[0]).len();
    assert!(world.appends.is_empty());
    // The large parts make each rewind a little more than twice as costly.
    assert_eq!(refusals, REWINDS_MAX / 2);
}

#[test]
fn new_sessions_that_rewind_are_delayed_while_their_user_is_above_the_rate() {
    let (mut world, _) = with_long_stream(keep(1));
    let open = |world: &mut World, id: &str, user| {
        let session = new_session_with_user(id, Subprotocol::JsonReliable, user);
        world.open_rewound(session, &["g"], "1")
    };
    // Applying such a rewind costs about as much as checking it.
    for n in 0..=REWINDS_MAX / 2 {
        open(&mut world, &format!("n{n}"), "mallory").unwrap();
    }
    let Err(OpenError::Delayed { delay_ms }) = open(&mut world, "late", "mallory") else {
        panic!("the session is not delayed");
    };
    open(&mut world, "bob", "bob").unwrap();
    world.wait_ms(delay_ms);
    open(&mut world, "late", "mallory").unwrap();
}
