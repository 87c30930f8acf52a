//! R15: a hub knows the totals over its sessions without visiting them. The harness also compares them with a
//! recount in all other tests.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::ClientState::{Connected, Detached, Ending, Remote};
use crate::hub::{ClientState, HubConfig, SocketEnd};
use crate::session::OutboxLimits;
use crate::wire::Subprotocol;

fn small_outboxes() -> HubConfig {
    let outbox = OutboxLimits {
        messages_max: 100,
        bytes_max: 3_000,
    };
    HubConfig {
        outbox,
        ..settings()
    }
}

/// Returns the messages and bytes in all outboxes, and the level of the fullest.
fn outboxes(world: &World) -> (usize, usize, u16) {
    let totals = world.hub.session_totals();
    let fullest = totals.fullest_outbox_thousandths;
    (totals.outbox_messages, totals.outbox_bytes, fullest)
}

fn states(world: &World) -> Vec<(ClientState, usize)> {
    let mut states = Vec::new();
    for ((state, subprotocol), count) in world.hub.session_totals().clients {
        assert_eq!(subprotocol, Subprotocol::JsonReliable);
        states.push((state, count));
    }
    states
}

#[test]
fn reading_the_totals_touches_no_outbox() {
    let mut world = World::with_config(small_outboxes(), usize::MAX);
    let alice = world.open_in("alice", &["g"]);
    world.round_trip(&alice, publish(None, "g", "hi"));
    let outbox = &alice.attachment.outbox;
    let (locked, is_locked) = mpsc::channel();
    let (read, is_read) = mpsc::channel();
    thread::scope(|scope| {
        let holder = scope.spawn(move || {
            let _guard = outbox.lock();
            locked.send(()).unwrap();
            // Ends the deadlock if the hub waits for the outbox.
            is_read.recv_timeout(Duration::from_secs(120))
        });
        is_locked.recv().unwrap();
        assert_eq!(outboxes(&world), (1, 2, 10));
        read.send(()).unwrap();
        holder.join().unwrap().unwrap();
    });
}

#[test]
fn the_fullest_outbox_is_the_next_one_once_it_is_acknowledged() {
    let mut world = World::with_config(small_outboxes(), usize::MAX);
    let alice = world.open_in("alice", &["many"]);
    let bob = world.open_in("bob", &["large"]);
    for _ in 0..5 {
        world.round_trip(&alice, publish(None, "many", "x"));
    }
    world.round_trip(&alice, publish(None, "large", &"x".repeat(2_000)));
    assert_eq!(outboxes(&world), (6, 2_005, 666), "by bob's bytes");
    world.send(&bob, [acknowledge(1)]);
    assert_eq!(outboxes(&world), (5, 5, 50), "by alice's messages");
    world.send(&alice, [acknowledge(2)]);
    assert_eq!(outboxes(&world), (3, 3, 30));
    world.close_normally(&alice);
    assert_eq!(outboxes(&world), (0, 0, 0));
}

#[test]
fn an_outbox_counts_on_the_gateway_that_holds_its_session() {
    let mut cluster = Cluster::with_config(2, small_outboxes());
    let alice = cluster.open(A, "alice");
    cluster[A].send(&alice, [publish(None, "g", "hi")]);
    cluster.commit_all();
    assert_eq!(states(&cluster[A]), [(Connected, 1)]);
    assert_eq!(states(&cluster[B]), [(Remote, 1)]);
    assert_eq!(outboxes(&cluster[A]), (1, 2, 10));
    assert_eq!(outboxes(&cluster[B]), (0, 0, 0));

    let alice = cluster.move_to(B, &alice);
    assert_eq!(states(&cluster[A]), [(Remote, 1)]);
    assert_eq!(outboxes(&cluster[A]), (0, 0, 0));
    assert_eq!(outboxes(&cluster[B]), (1, 2, 10));

    cluster.declare_gone(A, B);
    cluster.commit_all();
    assert_eq!(states(&cluster[A]), [(Detached, 1)]);
    assert_eq!(outboxes(&cluster[A]), (1, 2, 10));

    let alice = cluster.move_to(A, &alice);
    cluster[A].close(&alice, SocketEnd::ClosedNormally);
    assert_eq!(states(&cluster[A]), [(Ending, 1)]);
    cluster.commit_all();
    assert_eq!(cluster[A].hub.session_totals(), Default::default());
}
