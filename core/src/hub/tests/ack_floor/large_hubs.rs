//! R14: a large hub writes ack floors less often, without ending any session for it.

use super::super::cluster::{A, B, Cluster};
use super::*;
use crate::hub::{ACK_FLOOR_DELAY_MS_MAX, ack_floor_delay_ms};

/// Returns settings with which a hub is very large from five sessions on.
fn large_hub(messages_max: usize, bytes_max: usize) -> HubConfig {
    HubConfig {
        ack_floors_per_second: 1,
        outbox: OutboxLimits {
            messages_max,
            bytes_max,
        },
        ..settings()
    }
}

/// Returns a hub of `sessions` sessions, with a publisher and a member of `g` among them.
fn world_of(sessions: usize, budget_bytes: usize) -> (World, Client, Client) {
    let mut world = World::with_config(large_hub(10_000, usize::MAX), budget_bytes);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    for number in 2..sessions {
        world.open(&format!("idle{number}"));
    }
    (world, alice, bob)
}

/// Returns the time until the hub appends a record.
fn wait_for_append(world: &mut World) -> u64 {
    let start = world.now;
    while world.appends.is_empty() {
        let timeout = world.hub.poll_timeout().expect("a timer");
        world.wait_ms(timeout.0 - world.now.0);
    }
    world.now.0 - start.0
}

/// Returns a very large hub on two gateways, with a publisher and a member of `g` on A.
fn cluster_of(config: HubConfig, budget_bytes: usize) -> (Cluster, Client, Client) {
    let mut cluster = Cluster::with_budget(2, config, budget_bytes);
    let alice = cluster.open_with(A, new_session("alice"));
    let bob = cluster.open(A, "bob");
    for number in 0..3 {
        cluster.open_with(B, new_session(&format!("idle{number}")));
    }
    (cluster, alice, bob)
}

/// Stores and applies all appends. Unlike `Cluster::commit_all`, it does not compare the folds, which is slow.
fn commit(cluster: &mut Cluster) {
    for node in [A, B] {
        while !cluster[node].appends.is_empty() {
            cluster.store_next_append(node);
            cluster.catch_up_all();
        }
    }
}

/// Publishes a burst to `g` on A, which `member` acknowledges at once.
fn deliver(cluster: &mut Cluster, publisher: &Client, member: &Client, texts: &[&str]) {
    let requests = texts.iter().map(|text| publish(None, "g", text));
    cluster[A].send(publisher, requests);
    commit(cluster);
    let last_id = member.attachment.outbox.lock().sequence_ids().last;
    send_sequence_ack(&mut cluster[A], member, last_id);
    commit(cluster);
}

#[test]
fn the_delay_is_a_second_for_every_100_000_sessions_from_one_to_five() {
    for (sessions, delay_ms) in [
        (0, 1_000),
        (100_000, 1_000),
        (250_000, 2_500),
        (500_000, 5_000),
        (10_000_000, 5_000),
    ] {
        assert_eq!(
            ack_floor_delay_ms(&HubConfig::default(), sessions),
            delay_ms
        );
    }
}

#[test]
fn a_larger_hub_waits_longer_in_every_round() {
    for (sessions, delay_ms) in [(2, 2_000), (3, 3_000), (8, ACK_FLOOR_DELAY_MS_MAX)] {
        let (mut world, alice, bob) = world_of(sessions, 1_000_000);
        for id in 1..=2 {
            publish_each(&mut world, &alice, [id]);
            send_sequence_ack(&mut world, &bob, id);
            assert_eq!(wait_for_append(&mut world), delay_ms);
            world.commit_all();
        }
        assert_eq!(logged_ack_floors(&world).concat().len(), 2);
    }
}

#[test]
fn a_graceful_stop_ends_the_wait() {
    let (mut world, alice, bob) = world_of(5, usize::MAX);
    publish_each(&mut world, &alice, 1..=3);
    send_sequence_ack(&mut world, &bob, 2);
    world.wait_ms(2_500);
    assert_eq!(world.pending_record_count(), 0);
    world.handle(Input::FlushAckFloors);
    world.commit_all();
    assert!(world.hub.are_ack_floors_flushed());
    world.restart();
    assert_eq!(world.outbox_of("bob"), ["3"]);
}

#[test]
fn a_floor_whose_append_has_failed_waits_for_only_a_second() {
    let (mut world, alice, bob) = world_of(5, usize::MAX);
    publish_each(&mut world, &alice, 1..=3);
    send_sequence_ack(&mut world, &bob, 1);
    wait_for_append(&mut world);
    world.fail(Definite);
    assert_eq!(wait_for_append(&mut world), ACK_FLOOR_DELAY_MS);
    world.commit_all();

    send_sequence_ack(&mut world, &bob, 2);
    world.send(&bob, [join(None, "h")]);
    let (_, records) = world.fail(Definite);
    assert_eq!(records[0].sequence_ack, Some(2));
    assert_eq!(wait_for_append(&mut world), ACK_FLOOR_DELAY_MS);
    world.commit_all();

    send_sequence_ack(&mut world, &bob, 3);
    assert_eq!(wait_for_append(&mut world), ACK_FLOOR_DELAY_MS_MAX);
}

#[test]
fn another_gateway_keeps_at_most_a_quarter_of_an_outbox_that_was_acknowledged() {
    // The limits, the size of a burst, and the number of ten-byte messages in a quarter.
    for (messages_max, bytes_max, burst, quarter) in [
        (40, usize::MAX, 1, 10),
        (40, usize::MAX, 7, 10),
        (1, usize::MAX, 1, 0),
        (10_000, 200, 2, 5),
    ] {
        let config = large_hub(messages_max, bytes_max);
        let (mut cluster, alice, bob) = cluster_of(config, usize::MAX);
        for _ in 0..50 {
            deliver(&mut cluster, &alice, &bob, &vec!["0123456789"; burst]);
            assert!(cluster[B].outbox_of("bob").len() <= quarter);
            cluster.wait_ms(50);
        }
        assert_eq!(cluster[B].hub.session_count(), 5);
    }
}

#[test]
fn a_full_outbox_survives_a_move_or_a_crash_during_the_wait() {
    for is_crash in [false, true] {
        let (mut cluster, alice, bob) = cluster_of(large_hub(8, usize::MAX), usize::MAX);
        deliver(&mut cluster, &alice, &bob, &["acknowledged"; 2]);
        cluster.wait_ms(ACK_FLOOR_DELAY_MS_MAX - 1);
        cluster[A].send(&alice, (0..8).map(|_| publish(None, "g", "new")));
        commit(&mut cluster);
        assert_eq!(cluster[B].outbox_of("bob").len(), 10);
        if is_crash {
            cluster.declare_gone(B, A);
            commit(&mut cluster);
        }
        let bob = cluster.move_to(B, &bob);
        send_sequence_ack(&mut cluster[B], &bob, 10);
        cluster.commit_all();
        assert_eq!(cluster[B].hub.session_count(), 5);
        assert_eq!(cluster[B].outbox_of("bob"), NOTHING);
    }
}

#[test]
fn acknowledged_messages_do_not_exhaust_the_memory_of_another_gateway() {
    const BUDGET_BYTES: usize = 1_000_000;
    let text = "x".repeat(10_000);
    // Each second delivers a third of the budget, and A frees it at once.
    for burst in [1, 4] {
        let (mut cluster, alice, bob) = cluster_of(large_hub(10_000, usize::MAX), BUDGET_BYTES);
        for _ in 0..6 {
            for _ in 0..32 / burst {
                deliver(&mut cluster, &alice, &bob, &vec![text.as_str(); burst]);
            }
            assert!(cluster[B].budget.free_bytes() > BUDGET_BYTES / 2);
            cluster.wait_ms(1_000);
            commit(&mut cluster);
        }
    }
}

#[test]
fn the_outbox_entries_of_a_large_group_count_as_memory_too() {
    let (mut world, alice, bob) = world_of(5, 400_000);
    for number in 0..100 {
        world.open_in(&format!("m{number}"), &["g"]);
    }
    publish_each(&mut world, &alice, [1]);
    send_sequence_ack(&mut world, &bob, 1);
    // The messages take about 20 kB, and their entries 100 kB.
    publish_each(&mut world, &alice, 2..=42);
    assert_eq!(wait_for_append(&mut world), ACK_FLOOR_DELAY_MS);
}

#[test]
fn an_urgent_floor_neither_starts_a_long_round_nor_waits_for_one() {
    const MEMBERS: usize = ACK_FLOORS_PER_RECORD_MAX + 10;
    let mut world = World::with_config(large_hub(4, usize::MAX), usize::MAX);
    let alice = world.open("alice");
    let busy = world.open_in("busy", &["g"]);
    let members: Vec<Client> = (0..MEMBERS)
        .map(|number| world.open_in(&format!("m{number}"), &["hall"]))
        .collect();
    world.round_trip(&alice, publish(None, "hall", "hi"));
    for member in &members {
        world.send(member, [acknowledge(1)]);
    }
    process_acks(&mut world);
    publish_each(&mut world, &alice, 1..=4);
    world.wait_ms(ACK_FLOOR_DELAY_MS_MAX - 1);

    send_sequence_ack(&mut world, &busy, 2);
    // The round becomes due while that record is in flight, and the session becomes urgent again.
    world.wait_ms(1);
    send_sequence_ack(&mut world, &busy, 4);
    world.commit_all();

    let records = logged_ack_floors(&world);
    let lengths: Vec<usize> = records.iter().map(Vec::len).collect();
    assert_eq!(lengths, [1, ACK_FLOORS_PER_RECORD_MAX, 11]);
    assert_eq!(records[0][0].sequence_id, 2);
    assert_eq!(records[1][0].sequence_id, 4);
    assert!(world.hub.are_ack_floors_flushed());
}
