//! R15: expensive permission checks run in batches, and other sessions are served between them.

use super::harness::*;
use crate::hub::base::timer::PAUSE_MS;
use crate::hub::{NewSession, SocketEnd};

/// Opens a session with ten wildcard roles, each made of `letters` letters and a different digit.
fn open_with_wildcard_roles(world: &mut World, id: &str, letters: usize) -> Client {
    let roles = (0..10)
        .map(|n| format!("webpubsub.sendToGroups.*{}{n}*", "a".repeat(letters)))
        .collect();
    let client = world.open_with(NewSession {
        roles,
        ..new_session(id)
    });
    world.read_frames(&client);
    client
}

#[test]
fn sessions_with_long_wildcard_roles_are_paused_in_turn() {
    let mut world = World::new();
    let clients = ["a", "b", "c"].map(|id| open_with_wildcard_roles(&mut world, id, 1_000));
    let bystander = world.open("bystander");
    for client in &clients {
        // Send them one by one: small reads must not bypass the pause.
        (1..=12).for_each(|n| world.send(client, [publish(n, &"a".repeat(1_024), "m")]));
    }
    assert_eq!(
        world.round_trip(&bystander, publish(1, "g", "m")),
        ["ack 1"]
    );
    for answered in [
        [4, 4, 4],
        [4, 0, 0],
        [0, 4, 0],
        [0, 0, 4],
        [4, 0, 0],
        [0, 4, 0],
        [0, 0, 4],
        [0, 0, 0],
    ] {
        assert_eq!(
            clients
                .each_ref()
                .map(|client| world.read_frames(client).len()),
            answered
        );
        world.wait_ms(PAUSE_MS);
    }
}

#[test]
fn paused_requests_are_executed_in_order_even_if_their_client_has_left() {
    let mut world = World::new();
    let name = "a".repeat(1_000) + "9";
    let alice = open_with_wildcard_roles(&mut world, "alice", 1_000);
    let bob = world.open_in("bob", &[&name]);
    world.send(
        &alice,
        (1..=10).map(|n| publish(n, &name, &format!("m{n}"))),
    );
    assert_eq!(world.pending_record_count(), 4);
    world.close(&alice, SocketEnd::ClosedNormally);
    for _ in 0..3 {
        world.wait_ms(PAUSE_MS);
        world.commit_all();
    }
    assert_eq!(
        world.read_frames(&bob),
        (1..=10).map(|n| format!("{n} m{n}")).collect::<Vec<_>>()
    );
    assert_eq!(world.hub.session_count(), 1);
}

#[test]
fn usual_wildcard_roles_never_pause() {
    let mut world = World::new();
    // The longest pattern that causes no pause, and one that is a letter longer.
    for (letters, pauses) in [(77, false), (78, true)] {
        let client = open_with_wildcard_roles(&mut world, &format!("c{letters}"), letters);
        world.send(
            &client,
            (1..=100).map(|n| publish(n, &"a".repeat(100), "m")),
        );
        assert_eq!(world.read_frames(&client).len() < 100, pauses);
    }
}

#[test]
fn pipelined_joins_pause_and_single_ones_never_do() {
    let mut world = World::new();
    let [bulk, single] = ["bulk", "single"].map(|id| world.open(id));
    world.send(&bulk, (1..=600).map(|n| join(n, "g")));
    for n in 1..=600 {
        assert_eq!(
            world.round_trip(&single, join(n, "g")),
            [format!("ack {n}")]
        );
    }
    for answered in [32, 250, 250, 68] {
        world.commit_all();
        assert_eq!(world.read_frames(&bulk).len(), answered);
        world.wait_ms(PAUSE_MS);
    }
}
