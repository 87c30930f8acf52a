//! The expiry of fingerprints: an old ack id is `AlreadyUsed`, and an honest retry still gets `Duplicate`.

use std::ops::RangeInclusive;

use super::cluster::*;
use super::harness::*;
use crate::hub::{Input, REPORT_DELAY_MS};
use crate::log::{AckRecord, Body, FailureCertainty, Fingerprint, HistoryRule, Rules};
use crate::wire::{Subprotocol, Upstream};

fn message(ack_id: u64) -> Upstream {
    publish(ack_id, "g", &ack_id.to_string())
}

fn publish_all(world: &mut World, client: &Client, ack_ids: RangeInclusive<u64>) {
    for ack_id in ack_ids {
        world.send(client, [message(ack_id)]);
        world.commit_all();
        read_and_pong(world, client);
    }
}

/// Returns a world in which `ann` has published with the ack ids 1 to 200.
fn busy_world() -> (World, Client) {
    let mut world = World::new();
    let ann = world.open("ann");
    publish_all(&mut world, &ann, 1..=200);
    (world, ann)
}

/// Answers the pings among the client's frames, and returns their number.
fn read_and_pong(world: &mut World, client: &Client) -> usize {
    let mut pings = world.read_frames(client);
    pings.retain(|frame| frame.starts_with("ping"));
    for ping in &pings {
        world.pong(client, ping);
    }
    pings.len()
}

/// Lets time pass for a client that answers pings, and returns their number.
fn stay(world: &mut World, client: &Client, seconds: u64) -> usize {
    let mut pings = 0;
    for _ in 0..seconds * 1_000 / REPORT_DELAY_MS {
        world.wait_ms(REPORT_DELAY_MS);
        pings += read_and_pong(world, client);
        world.commit_all();
    }
    pings
}

/// Lets time pass while no client reads.
fn wait(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        world.wait_ms(1_000);
        world.commit_all();
    }
}

/// Sends a request, and returns the name of its ack's error, or "ok".
fn outcome(world: &mut World, client: &Client, request: Upstream) -> String {
    let frames = world.round_trip(client, request);
    let ack = frames.iter().find(|frame| frame.starts_with("ack"));
    ack.unwrap().split(' ').nth(2).unwrap_or("ok").to_owned()
}

fn retry(world: &mut World, client: &Client, ack_id: u64) -> String {
    outcome(world, client, message(ack_id))
}

fn state_bytes(world: &World) -> usize {
    let sessions = world.hub.sessions.values();
    sessions.map(|session| session.state_bytes()).sum()
}

#[test]
fn after_two_minutes_only_the_newest_64_ids_have_a_fingerprint() {
    for count in [65, 100, 200, 900] {
        let mut world = World::new();
        let ann = world.open("ann");
        publish_all(&mut world, &ann, 1..=count);
        stay(&mut world, &ann, 119);
        assert_eq!(retry(&mut world, &ann, 1), "Duplicate");
        stay(&mut world, &ann, 17);
        let records = world.log.len();
        for ack_id in [1, count - 64] {
            assert_eq!(retry(&mut world, &ann, ack_id), "AlreadyUsed");
            let other = join(ack_id, "other");
            assert_eq!(outcome(&mut world, &ann, other), "AlreadyUsed");
        }
        assert_eq!(world.log.len(), records);
        stay(&mut world, &ann, 600);
        assert_eq!(retry(&mut world, &ann, count - 63), "Duplicate");
        let other = join(count - 63, "other");
        assert_eq!(outcome(&mut world, &ann, other), "PayloadMismatch");
    }
}

#[test]
fn an_id_that_failed_between_expired_ones_can_still_be_executed() {
    let (mut world, ann) = busy_world();
    world.send(&ann, [join(201, "g")]);
    world.fail(FailureCertainty::Definite);
    publish_all(&mut world, &ann, 202..=400);
    stay(&mut world, &ann, 140);
    assert_eq!(retry(&mut world, &ann, 200), "AlreadyUsed");
    assert_eq!(retry(&mut world, &ann, 202), "AlreadyUsed");
    assert_eq!(outcome(&mut world, &ann, join(201, "g")), "ok");
}

#[test]
fn the_fingerprints_of_an_unreliable_session_expire_too() {
    let mut world = World::new();
    let ann = world.open_with(new_session_with_user("ann", Subprotocol::Json, "ann"));
    publish_all(&mut world, &ann, 1..=200);
    stay(&mut world, &ann, 121);
    assert_eq!(retry(&mut world, &ann, 1), "AlreadyUsed");
}

#[test]
fn time_without_a_socket_does_not_count_and_time_on_each_socket_does() {
    let (mut world, mut ann) = busy_world();
    for _ in 0..7 {
        stay(&mut world, &ann, 15);
        world.lose_socket(&ann);
        wait(&mut world, 55);
        ann = world.resume(&ann);
    }
    stay(&mut world, &ann, 14);
    let other = join(1, "other");
    assert_eq!(outcome(&mut world, &ann, other), "PayloadMismatch");
    stay(&mut world, &ann, 17);
    assert_eq!(retry(&mut world, &ann, 1), "AlreadyUsed");
}

#[test]
fn time_on_a_half_open_socket_does_not_count() {
    let (mut world, ann) = busy_world();
    wait(&mut world, 600);
    let ann = world.resume(&ann);
    stay(&mut world, &ann, 119);
    assert_eq!(retry(&mut world, &ann, 1), "Duplicate");
}

#[test]
fn time_for_which_the_client_is_silent_does_not_count() {
    let mut world = World::new();
    let ann = world.open("ann");
    publish_all(&mut world, &ann, 1..=100);
    let session = ann.attachment.session;
    for is_silent in [true, false] {
        let outbox = &ann.attachment.outbox;
        outbox.lock().set_silent(session.attach_id, is_silent);
        world.handle(Input::SilenceChanged(session.key));
        wait(&mut world, 50);
    }
    stay(&mut world, &ann, 69);
    assert_eq!(retry(&mut world, &ann, 1), "Duplicate");
}

#[test]
fn the_downtime_of_the_gateway_does_not_count() {
    let (mut world, ann) = busy_world();
    world.now = world.now.plus_seconds(600);
    world.restart_from_checkpoint();
    let ann = world.resume(&ann);
    stay(&mut world, &ann, 119);
    assert_eq!(retry(&mut world, &ann, 1), "Duplicate");
    stay(&mut world, &ann, 17);
    assert_eq!(retry(&mut world, &ann, 1), "AlreadyUsed");
}

#[test]
fn a_slow_replay_after_a_resume_gets_duplicates_to_its_end() {
    let (mut world, ann) = busy_world();
    let ann = world.resume(&ann);
    for ack_id in 1..=200 {
        assert_eq!(retry(&mut world, &ann, ack_id), "Duplicate", "{ack_id}");
        stay(&mut world, &ann, 5);
    }
    stay(&mut world, &ann, 140);
    assert_eq!(retry(&mut world, &ann, 1), "AlreadyUsed");
}

#[test]
fn a_retry_that_waits_behind_a_slow_handler_is_a_duplicate() {
    let (mut world, ann) = busy_world();
    world.send(&ann, [user_event(201, "slow"), message(1)]);
    stay(&mut world, &ann, 600);
    world.complete_call(Ok(Default::default()));
    world.commit_all();
    assert_eq!(world.read_frames(&ann), ["ack 201", "ack 1 Duplicate"]);
}

#[test]
fn the_retry_guard_and_invocations_keep_their_own_fingerprints() {
    let mut world = World::with_rules(guard_rules(3_600));
    let ann = world.open("ann");
    for number in 0..100 {
        world.send(&ann, [invoke(&number.to_string(), "question")]);
        world.reply_to_call("answer");
        world.commit_all();
    }
    publish_all(&mut world, &ann, 1..=200);
    let ann = world.resume(&ann);
    stay(&mut world, &ann, 600);
    let other = join(1, "other");
    assert_eq!(outcome(&mut world, &ann, other), "AlreadyUsed");
    assert_eq!(retry(&mut world, &ann, 1), "Duplicate");
    assert_eq!(
        outcome(&mut world, &ann, publish(201, "g", "2")),
        "Duplicate"
    );
    let replay = world.round_trip(&ann, invoke("0", "question"));
    assert_eq!(replay, ["replay 0 answer"]);
}

#[test]
fn a_replay_of_the_log_and_a_checkpoint_both_restore_the_expiries() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let (mut world, ann) = busy_world();
        stay(&mut world, &ann, 140);
        restart(&mut world);
        let ann = world.resume(&ann);
        assert_eq!(retry(&mut world, &ann, 136), "AlreadyUsed");
        publish_all(&mut world, &ann, 201..=400);
        assert_eq!(retry(&mut world, &ann, 137), "Duplicate");
        stay(&mut world, &ann, 160);
        assert_eq!(retry(&mut world, &ann, 336), "AlreadyUsed");
        assert_eq!(retry(&mut world, &ann, 337), "Duplicate");
    }
}

#[test]
fn every_gateway_frees_the_memory_also_after_the_session_has_moved() {
    let mut cluster = Cluster::new(3);
    let ann = cluster.open_with(A, new_session("ann"));
    cluster[A].send(&ann, (1..=900).map(message));
    cluster.commit_all();
    assert!(cluster.nodes.iter().all(|node| state_bytes(node) > 20_000));
    let ann = cluster.move_to(B, &ann);
    for _ in 0..140 {
        cluster.wait_ms(1_000);
        read_and_pong(&mut cluster[B], &ann);
        cluster.commit_all();
    }
    cluster.expect_equal_folds();
    assert!(cluster.nodes.iter().all(|node| state_bytes(node) < 3_000));
    let ann = cluster.move_to(C, &ann);
    cluster[C].send(&ann, [message(836), message(837)]);
    let frames = cluster[C].read_frames(&ann);
    assert_eq!(frames, ["ack 836 AlreadyUsed", "ack 837 Duplicate"]);
}

#[test]
fn a_report_is_full_at_512_expiries_or_at_50_000_entries() {
    for (sessions, ids, expected) in [(513, 65, [512, 1]), (51, 1_000, [50, 1])] {
        let mut world = World::new();
        let clients: Vec<_> = (0..sessions).map(|n| world.open(&n.to_string())).collect();
        for client in &clients {
            let window = &mut world.hub.sessions[client.attachment.session.key].ack_window;
            for ack_id in 1..ids {
                window.insert(ack_id, Fingerprint::from_stored(0));
            }
            publish_all(&mut world, client, ids..=ids);
        }
        for _ in 0..9 {
            world.wait_ms(15_000);
            for client in &clients {
                read_and_pong(&mut world, client);
            }
            world.commit_all();
        }
        let sizes = world.log.iter().filter_map(|record| match &record.body {
            Body::Ack(AckRecord::Report(report)) => Some(report.expiries.len()),
            _ => None,
        });
        assert_eq!(sizes.collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_session_takes_32_kib_at_five_publishes_a_second_and_8_kib_afterwards() {
    // An idle session takes this much beyond its accounted state.
    const IDLE_BYTES: usize = 3 << 10;
    // In a group with history, each publish also leaves a receipt.
    let rule = HistoryRule {
        groups: "g".to_owned(),
        messages_max: 1,
        seconds: 3_600,
    };
    let mut world = World::with_rules(Rules {
        history: vec![rule],
        history_bytes_max: 1 << 20,
        ..guard_rules(10)
    });
    let ann = world.open("ann");
    for ack_id in 1..=3_000 {
        world.wait_ms(200);
        publish_all(&mut world, &ann, ack_id..=ack_id);
        let bytes = IDLE_BYTES + state_bytes(&world);
        assert!(bytes <= 32 << 10, "{bytes} bytes after {ack_id}");
    }
    assert_eq!(retry(&mut world, &ann, 2_401), "Duplicate");
    stay(&mut world, &ann, 140);
    let bytes = IDLE_BYTES + state_bytes(&world);
    assert!(bytes <= 8 << 10, "{bytes} bytes");
}

#[test]
fn a_slow_publisher_gets_a_ping_every_two_minutes_and_an_idle_one_has_no_timer() {
    let (mut world, ann) = busy_world();
    stay(&mut world, &ann, 140);
    assert_eq!(world.hub.poll_timeout(), None);
    let mut pings = 0;
    for ack_id in 201..=220 {
        publish_all(&mut world, &ann, ack_id..=ack_id);
        pings += stay(&mut world, &ann, 30);
    }
    assert!((4..=5).contains(&pings), "{pings}");
    stay(&mut world, &ann, 250);
    assert_eq!(world.hub.poll_timeout(), None);
    assert_eq!(retry(&mut world, &ann, 156), "AlreadyUsed");
}

#[test]
fn a_session_that_has_ended_leaves_no_timer() {
    let (mut world, ann) = busy_world();
    world.close_normally(&ann);
    wait(&mut world, 2);
    assert_eq!(world.hub.session_count(), 0);
    assert_eq!(world.hub.poll_timeout(), None);
}
