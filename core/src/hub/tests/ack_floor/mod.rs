//! R14: sequence acks are recorded in the log, so a restart does not redeliver acknowledged messages.

mod large_hubs;

use super::harness::*;
use crate::hub::{ACK_FLOOR_DELAY_MS, ACK_FLOORS_PER_RECORD_MAX, HubConfig, Input, OpenError};
use crate::log::FailureCertainty::{Definite, Indefinite};
use crate::log::{AckFloor, AckRecord, Body, EndReason, Offset};
use crate::session::OutboxLimits;
use crate::wire::Upstream;

fn with_messages_max(messages_max: usize) -> World {
    let outbox = OutboxLimits {
        messages_max,
        bytes_max: usize::MAX,
    };
    World::with_config(
        HubConfig {
            outbox,
            ..settings()
        },
        usize::MAX,
    )
}

/// Passes pending sequence acks to the hub, as the driver would.
fn process_acks(world: &mut World) {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    while world.hub.poll_wakeup(&mut context).is_ready() {
        world.handle(Input::Wakeup);
    }
}

fn send_sequence_ack(world: &mut World, client: &Client, id: u64) {
    world.send(client, [acknowledge(id)]);
    process_acks(world);
}

fn publish_each(world: &mut World, client: &Client, texts: impl IntoIterator<Item = u64>) {
    for text in texts {
        world.round_trip(client, publish(None, "g", &text.to_string()));
    }
}

/// Waits for the ack floor delay and commits all pending appends.
fn ack_floor(world: &mut World) {
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    world.commit_all();
}

fn logged_ack_floors(world: &World) -> Vec<Vec<AckFloor>> {
    let of_record = |body: &Body| match body {
        Body::Ack(AckRecord::Acked { ack_floors }) => Some(ack_floors.clone()),
        _ => None,
    };
    world
        .log
        .iter()
        .filter_map(|record| of_record(&record.body))
        .collect()
}

fn texts_of(read: &[String]) -> Vec<&str> {
    read.iter()
        .filter_map(|line| line.split_once(' '))
        .map(|(_, text)| text)
        .collect()
}

#[test]
fn acknowledged_messages_are_not_redelivered_after_any_restart() {
    let mut world = World::new();
    let alice = world.open("alice");
    let mut bob = world.open_in("bob", &["g"]);
    publish_each(&mut world, &alice, 1..=5);
    send_sequence_ack(&mut world, &bob, 3);
    ack_floor(&mut world);
    for _ in 0..3 {
        world.restart();
        bob = world.resume(&bob);
        assert_eq!(texts_of(&world.read_frames(&bob)), ["4", "5"]);
        world.lose_socket(&bob);
    }
}

#[test]
fn an_ack_floor_is_written_after_a_second_and_identifies_the_session_by_offset() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    publish_each(&mut world, &alice, 1..=3);
    send_sequence_ack(&mut world, &bob, 1);
    world.wait_ms(ACK_FLOOR_DELAY_MS - 1);
    assert_eq!(world.pending_record_count(), 0);
    send_sequence_ack(&mut world, &bob, 2);
    world.wait_ms(1);
    world.commit_all();
    let number = world
        .log
        .iter()
        .position(|record| record_summary(record) == "bob opened");
    let session = Offset(number.expect("bob's session") as u64);
    assert_eq!(
        logged_ack_floors(&world),
        [[AckFloor {
            session,
            sequence_id: 2,
            expired: 0
        }]]
    );
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    assert_eq!(
        (
            world.pending_record_count(),
            world.hub.are_ack_floors_flushed()
        ),
        (0, true),
        "no ack floor has changed"
    );
    send_sequence_ack(&mut world, &bob, 2);
    assert_eq!(
        world.hub.poll_timeout(),
        None,
        "an ack that frees nothing sets no timer"
    );
}

#[test]
fn an_ack_floor_is_capped_at_the_last_assigned_id() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    publish_each(&mut world, &alice, 1..=3);
    send_sequence_ack(&mut world, &bob, u64::MAX);
    ack_floor(&mut world);
    assert_eq!(logged_ack_floors(&world)[0][0].sequence_id, 3);
    publish_each(&mut world, &alice, [4]);
    world.restart();
    let bob = world.resume(&bob);
    assert_eq!(
        world.read_frames(&bob),
        ["4 4"],
        "what came later is not freed"
    );
}

#[test]
fn messages_that_expired_unsent_are_not_restored() {
    let mut world = with_messages_max(8);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    for n in 0..100 {
        let mut request = publish(None, "g", &n.to_string());
        if let Upstream::SendToGroup { ttl_seconds, .. } = &mut request {
            *ttl_seconds = 1;
        }
        world.round_trip(&alice, request);
        world.wait_ms(2_000);
        assert_eq!(
            world.read_frames(&bob),
            [""; 0],
            "it is over when it could be sent"
        );
        process_acks(&mut world);
        world.commit_all();
    }
    ack_floor(&mut world);
    world.restart();
    world.commit_all();
    let bob = world.resume(&bob);
    assert_eq!(world.read_frames(&bob), [""; 0]);
    assert!(
        logged_ack_floors(&world)
            .iter()
            .flatten()
            .all(|ack_floor| ack_floor.sequence_id < 1_000)
    );
}

#[test]
fn a_sessions_own_record_carries_its_ack_floor() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    publish_each(&mut world, &alice, 1..=3);
    send_sequence_ack(&mut world, &alice, 2);
    world.send(&alice, [publish(1, "h", "x"), publish(2, "h", "y")]);
    let acks: Vec<_> = world.appends[0]
        .1
        .iter()
        .map(|record| record.sequence_ack)
        .collect();
    assert_eq!(acks, [Some(2), None]);
    world.commit_all();
    ack_floor(&mut world);
    assert!(logged_ack_floors(&world).is_empty() && world.hub.are_ack_floors_flushed());
    world.restart();
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["3 3"]);
}

#[test]
fn an_ack_whose_batch_has_failed_goes_into_the_log_later() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    publish_each(&mut world, &alice, 1..=3);
    send_sequence_ack(&mut world, &alice, 2);
    world.send(&alice, [publish(1, "h", "x")]);
    world.fail(Definite);
    process_acks(&mut world);
    ack_floor(&mut world);
    world.restart();
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["3 3"]);
}

#[test]
fn acking_over_a_quarter_of_the_limit_writes_the_ack_floor_immediately() {
    let mut world = with_messages_max(100);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    publish_each(&mut world, &alice, 1..=60);
    send_sequence_ack(&mut world, &bob, 25);
    assert_eq!(world.pending_record_count(), 0);
    send_sequence_ack(&mut world, &bob, 26);
    assert_eq!(world.pending_record_count(), 1);
    send_sequence_ack(&mut world, &bob, 55);
    assert_eq!(world.pending_record_count(), 1, "one is in flight");
    world.commit_all();
    assert_eq!(
        logged_ack_floors(&world).len(),
        2,
        "the next follows at once"
    );
    assert_eq!(world.hub.poll_timeout(), None);
}

#[test]
fn one_ack_floor_record_is_in_flight_and_a_failed_one_is_superseded() {
    for certainty in [Definite, Indefinite] {
        let mut world = World::new();
        let alice = world.open("alice");
        let bob = world.open_in("bob", &["g"]);
        publish_each(&mut world, &alice, 1..=5);
        send_sequence_ack(&mut world, &bob, 1);
        world.wait_ms(ACK_FLOOR_DELAY_MS);
        send_sequence_ack(&mut world, &bob, 3);
        world.wait_ms(10 * ACK_FLOOR_DELAY_MS);
        assert_eq!(
            world.pending_record_count(),
            1,
            "the first has no outcome yet"
        );
        let (_, late) = world.fail(certainty);
        world.wait_ms(ACK_FLOOR_DELAY_MS - 1);
        assert_eq!(world.pending_record_count(), 0, "it is not tried again");
        world.wait_ms(1);
        world.commit_all();
        assert_eq!(logged_ack_floors(&world).concat().len(), 1);
        assert_eq!(
            logged_ack_floors(&world)[0][0].sequence_id,
            3,
            "the next record has a higher floor"
        );
        if certainty == Indefinite {
            world.log.extend(late);
            world.apply();
        }
        world.restart();
        let bob = world.resume(&bob);
        assert_eq!(texts_of(&world.read_frames(&bob)), ["4", "5"]);
    }
}

#[test]
fn a_record_has_at_most_4096_ack_floors() {
    let mut world = World::new();
    let alice = world.open("alice");
    let count = ACK_FLOORS_PER_RECORD_MAX + 1;
    let members: Vec<Client> = (0..count)
        .map(|n| world.open_in(&format!("m{n}"), &["g"]))
        .collect();
    publish_each(&mut world, &alice, [1]);
    members
        .iter()
        .for_each(|member| world.send(member, [acknowledge(1)]));
    process_acks(&mut world);
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    assert_eq!(world.pending_record_count(), 1, "one batch at a time");
    world.commit_all();
    let lengths: Vec<usize> = logged_ack_floors(&world).iter().map(Vec::len).collect();
    assert_eq!(lengths, [ACK_FLOORS_PER_RECORD_MAX, 1]);
    assert!(
        logged_ack_floors(&world)
            .iter()
            .all(|ack_floors| ack_floors.is_sorted())
    );
}

#[test]
fn on_shutdown_ack_floors_are_written_immediately_and_not_retried() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    publish_each(&mut world, &alice, 1..=5);
    send_sequence_ack(&mut world, &bob, 1);
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    send_sequence_ack(&mut world, &bob, 4);
    world.handle(Input::FlushAckFloors);
    assert!(!world.hub.are_ack_floors_flushed());
    world.commit_all();
    assert_eq!(
        (
            logged_ack_floors(&world).len(),
            world.hub.are_ack_floors_flushed()
        ),
        (2, true)
    );
    send_sequence_ack(&mut world, &bob, 5);
    assert_eq!(
        world.pending_record_count(),
        1,
        "also what comes after that"
    );
    world.fail(Definite);
    assert_eq!(
        (
            world.pending_record_count(),
            world.hub.are_ack_floors_flushed()
        ),
        (0, true)
    );
}

#[test]
fn an_ending_session_gets_no_ack_floor() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    publish_each(&mut world, &alice, 1..=2);
    send_sequence_ack(&mut world, &bob, 1);
    world.close(&bob, crate::hub::SocketEnd::ClosedNormally);
    ack_floor(&mut world);
    assert!(logged_ack_floors(&world).is_empty());
    assert_eq!(
        (
            world.hub.session_count(),
            world.hub.sessions.by_opened_offset().len()
        ),
        (1, 1)
    );
}

#[test]
fn unreliable_sessions_have_no_ack_floors() {
    let mut world = World::new();
    let alice = world.open("alice");
    let session = new_session_with_user("plain", crate::wire::Subprotocol::Json, "u");
    let plain = world.open_with(crate::hub::NewSession {
        groups: vec![group("g")],
        ..session
    });
    publish_each(&mut world, &alice, 1..=5);
    assert_eq!(world.read_frames(&plain).len(), 6);
    world.read_frames(&plain);
    assert_eq!(
        (
            world.hub.poll_timeout(),
            world.hub.sessions.by_opened_offset().len()
        ),
        (None, 1)
    );
}

/// Returns a restarted world whose detached subscriber has `unacked` messages above its ack floor.
fn restarted(messages_max: usize, unacked: u64) -> (World, Client, Client) {
    let mut world = with_messages_max(messages_max);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    publish_each(&mut world, &alice, 1..=unacked);
    world.restart();
    let alice = world.resume(&alice);
    (world, alice, bob)
}

#[test]
fn messages_restored_by_a_restart_do_not_overflow_an_outbox() {
    let mut world = with_messages_max(8);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    // The process is killed before these sequence acks reach the log.
    for n in 1..=12 {
        publish_each(&mut world, &alice, [n]);
        world.send(&bob, [acknowledge(n)]);
    }
    publish_each(&mut world, &alice, 13..=16);
    for _ in 0..3 {
        world.restart();
        world.commit_all();
        assert_eq!(
            world.hub.session_count(),
            2,
            "{:?}",
            world.record_summaries()
        );
    }
    let bob = world.resume(&bob);
    assert_eq!(world.read_frames(&bob).len(), 16);
    send_sequence_ack(&mut world, &bob, 16);
    let alice = world.resume(&alice);
    publish_each(&mut world, &alice, 17..=24);
    assert_eq!(world.hub.session_count(), 2);
    publish_each(&mut world, &alice, [25]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull),
        "the normal limit applies again"
    );
}

#[test]
fn after_a_restart_an_outbox_holds_at_most_twice_its_limit() {
    let (mut world, alice, bob) = restarted(8, 8);
    publish_each(&mut world, &alice, 9..=16);
    assert_eq!(world.hub.session_count(), 2);
    publish_each(&mut world, &alice, [17]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull)
    );
    assert_eq!(world.resume_error(&bob), OpenError::Refused);
}

/// A client that acknowledges messages one by one also does so for redelivered messages.
#[test]
fn the_doubled_limit_lasts_until_all_restored_messages_are_acknowledged() {
    let (mut world, alice, bob) = restarted(8, 8);
    let bob = world.resume(&bob);
    publish_each(&mut world, &alice, 9..=12);
    send_sequence_ack(&mut world, &bob, 1);
    publish_each(&mut world, &alice, [13]);
    assert_eq!(world.hub.session_count(), 2, "12 messages are queued");
    send_sequence_ack(&mut world, &bob, 8);
    publish_each(&mut world, &alice, 14..=16);
    assert_eq!(world.hub.session_count(), 2, "8 messages are queued");
    publish_each(&mut world, &alice, [17]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull)
    );
}

#[test]
fn restored_messages_cause_no_eviction_for_one_retention_period() {
    let setup = |budget_bytes| {
        let mut world = World::with_config(settings(), budget_bytes);
        let alice = world.open("alice");
        let bob = world.open_in("bob", &["g"]);
        publish_each(&mut world, &alice, 1..=60);
        (world, alice, bob)
    };
    let budget_bytes = setup(usize::MAX).0.budget.used_bytes() + 1_000;
    let (mut world, ..) = setup(budget_bytes);
    world.restart();
    let [alice, bob] = ["alice", "bob"].map(|id| {
        world
            .try_resume(id, crate::wire::Subprotocol::JsonReliable)
            .expect("an attachment")
    });
    publish_each(&mut world, &alice, 61..=100);
    assert!(world.budget.used_bytes() > budget_bytes);
    assert_eq!(world.hub.session_count(), 2);
    world.wait_ms(RETENTION_MS);
    world.commit_all();
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::Evicted)
    );
    assert_eq!(world.read_frames(&bob).last().unwrap(), "close 1008");
}

#[test]
fn an_ack_floor_is_not_flushed_until_its_record_is_applied() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.round_trip(&alice, publish(1, "g", "hello"));
    world.send(&alice, [Upstream::SequenceAck { sequence_id: 1 }]);
    world.handle(Input::Wakeup);
    assert!(!world.hub.are_ack_floors_flushed());
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    assert!(!world.hub.are_ack_floors_flushed());
    world.commit_all();
    assert!(world.hub.are_ack_floors_flushed());
}
