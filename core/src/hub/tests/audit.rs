//! The delivery audit. The models in `determinism` and `checkpoints` check it for random logs, and for
//! replays over chunks that already include some of the records.

use std::sync::Arc;

use super::cluster::*;
use super::harness::*;
use crate::hub::{ACK_FLOOR_DELAY_MS, Input, NewSession, REPORT_DELAY_MS};
use crate::log::{
    AckRecord, Body, ChunkCheckpoint, DeliveryCounts, PublishCounts, Record, Report, Rules,
};
use crate::session::testing::shared_message;
use crate::wire::{Subprotocol, Upstream};

/// Returns the balanced counts with these numbers of acknowledged, expired, waiting and ended messages.
fn balanced([acknowledged, expired, waiting, ended_unacknowledged]: [u64; 4]) -> DeliveryCounts {
    let owed = acknowledged + expired + waiting + ended_unacknowledged;
    DeliveryCounts {
        owed,
        delivered: owed,
        acknowledged,
        expired,
        waiting,
        ended_unacknowledged,
        imbalance: 0,
    }
}

fn short_lived(text: &str) -> Upstream {
    let mut request = publish(None, "g", text);
    if let Upstream::SendToGroup { ttl_seconds, .. } = &mut request {
        *ttl_seconds = 1;
    }
    request
}

fn log_ack_floors(world: &mut World) {
    world.handle(Input::Wakeup);
    world.wait_ms(ACK_FLOOR_DELAY_MS);
}

#[test]
fn a_session_is_owed_what_is_addressed_to_it_while_it_is_a_member() {
    let mut world = World::with_rules(Rules::default());
    let alice = world.open_in("alice", &["g"]);
    let bob = world.open("bob");
    world.send(
        &bob,
        [
            publish(1, "g", "before"),
            join(2, "g"),
            publish(3, "g", "1"),
            without_echo(publish(4, "g", "own")),
        ],
    );
    world.send(
        &bob,
        [
            transaction(5, &[("g", "2"), ("h", "nobody")], None),
            leave(6, "g"),
            publish(7, "g", "after"),
        ],
    );
    world.send(&bob, [join(8, "g"), user_event(9, "e")]);
    world.commit_all();
    world.reply_to_call("3");
    world.send_from_app(to_group("g"), "4");
    assert_eq!(
        world.hub.audit_session(&bob.id),
        Some(balanced([0, 0, 4, 0]))
    );
    assert_eq!(
        world.hub.audit_session(&alice.id),
        Some(balanced([0, 0, 6, 0]))
    );
    assert_eq!(
        world.hub.audit_hub(),
        PublishCounts {
            published: 7,
            suppressed: 0
        }
    );
}

#[test]
fn every_way_out_of_an_outbox_is_counted_and_survives_restarts() {
    let mut world = World::with_rules(Rules::default());
    let alice = world.open_in("alice", &["g"]);
    let bob = world.open_in("bob", &["g"]);
    world.send(
        &alice,
        [
            publish(None, "g", "a"),
            short_lived("b"),
            publish(None, "g", "c"),
            publish(None, "g", "d"),
        ],
    );
    world.commit_all();
    world.wait_ms(1_000);
    assert_eq!(world.read_frames(&alice), ["1 a", "3 c", "4 d"]);
    world.send(&alice, [acknowledge(3), join(1, "h")]);
    world.send(&bob, [acknowledge(1)]);
    world.close_normally(&bob);
    log_ack_floors(&mut world);
    world.commit_all();
    for restart in [
        |_: &mut World| (),
        World::restart,
        World::restart_from_checkpoint,
    ] {
        restart(&mut world);
        assert_eq!(
            world.hub.audit_session(&alice.id),
            Some(balanced([2, 1, 1, 0]))
        );
        assert_eq!(world.hub.audit_session(&bob.id), None);
        assert_eq!(audit_of(&world.hub), balanced([3, 1, 1, 3]));
        assert_eq!(world.hub.audit_hub().published, 4);
    }
}

#[test]
fn every_kind_of_duplicate_is_counted_once_before_and_after_it_is_logged() {
    let mut world = World::with_rules(Rules {
        retry_guard_seconds: 10,
        ..id_rules(60, 1_000)
    });
    let alice = world.open("alice");
    let send = || send_action(to_group("g"), "a");
    world.send(
        &alice,
        [
            publish(1, "g", "a"),
            publish(1, "g", "a"),
            publish(1, "g", "mismatch"),
        ],
    );
    world.send(
        &alice,
        [
            publish_with_id(2, "m", "b"),
            publish_with_id(3, "m", "b"),
            invoke("i", "a"),
            invoke("i", "a"),
        ],
    );
    world.reply_to_call("r");
    world.request(send(), request_key(1));
    (0..2).for_each(|_| _ = world.execute_with(send(), request_key(1), None));
    let alice = world.resume(&alice);
    world.send(
        &alice,
        [
            publish(4, "g", "a"),
            invoke("i", "a"),
            publish_with_id(5, "m", "conflict"),
        ],
    );
    world.commit_all();
    let expected = PublishCounts {
        published: 3,
        suppressed: 7,
    };
    assert_eq!(world.hub.audit_hub(), expected);
    world.wait_ms(REPORT_DELAY_MS);
    assert_eq!(
        (world.hub.audit_hub(), world.pending_record_count()),
        (expected, 1)
    );
    world.fail_but_store();
    world.wait_ms(100);
    world.commit_all();
    for restart in [
        |_: &mut World| (),
        World::restart,
        World::restart_from_checkpoint,
    ] {
        restart(&mut world);
        assert_eq!(world.hub.audit_hub(), expected);
    }
}

#[test]
fn a_stopping_gateway_logs_its_duplicates_at_once() {
    let mut world = World::with_rules(Rules::default());
    (0..2).for_each(|_| {
        _ = world.execute_with(send_action(to_group("g"), "a"), request_key(1), None)
    });
    assert!(!world.hub.is_idle());
    world.handle(Input::FlushAckFloors);
    world.commit_all();
    world.restart();
    assert_eq!(world.hub.audit_hub().suppressed, 1);
}

#[test]
fn every_gateway_balances_at_once_and_agrees_after_the_ack_floors() {
    let mut cluster = Cluster::new(2).with_rules(Rules::default());
    let alice = cluster.open(A, "alice");
    let unreliable = NewSession {
        groups: vec![group("g")],
        ..new_session_with_user("bob", Subprotocol::Json, "u")
    };
    let bob = cluster.open_with(A, unreliable);
    cluster[A].send(
        &alice,
        [
            short_lived("a"),
            publish(None, "g", "b"),
            publish(None, "g", "c"),
        ],
    );
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&bob), ["a", "b", "c"]);
    cluster.wait_ms(1_000);
    cluster[A].read_frames(&alice);
    cluster[A].send(&alice, [acknowledge(2)]);
    assert_eq!(audit_of(&cluster[A].hub), balanced([4, 1, 1, 0]));
    assert_eq!(audit_of(&cluster[B].hub), balanced([3, 0, 3, 0]));
    log_ack_floors(&mut cluster[A]);
    cluster.commit_all();
    assert_eq!(audit_of(&cluster[B].hub), balanced([4, 1, 1, 0]));
}

#[test]
fn a_doubled_and_a_skipped_delivery_do_not_cancel_out_and_outlive_their_sessions() {
    let mut world = World::with_rules(Rules::default());
    let alice = world.open("alice");
    let bob = world.open("bob");
    let _ = alice
        .attachment
        .outbox
        .lock()
        .deliver(&shared_message("doubled"));
    world.hub.sessions[bob.attachment.session.key].owed += 1;
    assert_eq!(audit_of(&world.hub).imbalance, 2);
    world.close_normally(&alice);
    world.restart_from_checkpoint();
    let counts = audit_of(&world.hub);
    assert_eq!((counts.owed, counts.delivered, counts.imbalance), (1, 1, 2));
}

#[test]
fn a_large_audit_takes_several_batches_and_counts_a_session_that_ends_in_between_once() {
    let mut world = World::with_rules(Rules::default());
    let names: Vec<_> = (0..99).map(|n| format!("g{n}")).collect();
    let groups: Vec<_> = names.iter().map(String::as_str).collect();
    let clients: Vec<_> = (0..150)
        .map(|n| world.open_in(&n.to_string(), &groups))
        .collect();
    world.send_from_app(to_group("g0"), "a");
    let (first, cursor) = world.hub.audit_sessions(0);
    clients
        .iter()
        .for_each(|client| world.close_normally(client));
    let (second, cursor) = world.hub.audit_sessions(cursor.unwrap());
    assert_eq!(
        (first.waiting + second.ended_unacknowledged, cursor),
        (150, None)
    );
}

#[test]
fn the_counts_take_at_most_20_bytes_per_session_in_a_checkpoint() {
    let counts = balanced([250_000_000, 100, 0, 0]);
    assert!(crate::cbor::to_vec(&counts).len() <= 20);
}

#[test]
fn damaged_counts_do_not_overflow() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    let alice = world.open_in("alice", &["g"]);
    world.write_checkpoint();
    let (_, bytes) = world
        .checkpoint
        .iter()
        .find(|(key, _)| key.starts_with("chunk/"))
        .unwrap()
        .1;
    let mut chunk = ChunkCheckpoint::decode(bytes.clone()).unwrap();
    chunk.sessions[0].counts = DeliveryCounts {
        acknowledged: u64::MAX,
        ..DeliveryCounts::default()
    };
    assert!(ChunkCheckpoint::decode(chunk.encode()).is_err());

    let (key, time) = world.hub.proposer.next_key(world.now, None);
    let body = Body::Ack(AckRecord::Report(Report {
        expiries: Vec::new(),
        suppressed: u64::MAX,
        confirmations: Vec::new(),
    }));
    world.log.push(Arc::new(Record {
        key,
        time,
        sequence_ack: None,
        producer: None,
        body,
        token: None,
        overtaken: Box::default(),
    }));
    world.send(
        &alice,
        [
            publish_with_id(1, "m", "a"),
            publish_with_id(2, "m", "a"),
            publish_with_id(1, "m", "a"),
        ],
    );
    world.commit_all();
    assert_eq!(world.hub.audit_hub().suppressed, u64::MAX);
}

#[test]
fn an_expired_message_that_a_transaction_passes_is_logged_as_expired() {
    let mut world = World::with_rules(Rules::default());
    let alice = world.open_in("alice", &["g"]);
    world.send(
        &alice,
        [
            publish(None, "g", "a"),
            short_lived("b"),
            publish(None, "g", "c"),
        ],
    );
    world.commit_all();
    world.wait_ms(1_000);
    assert_eq!(world.read_frames(&alice), ["1 a", "3 c"]);
    world.round_trip(&alice, transaction(1, &[], Some(3)));
    log_ack_floors(&mut world);
    world.commit_all();
    let last = &world.log.last().unwrap().body;
    assert!(
        matches!(last, crate::log::Body::Ack(AckRecord::Acked { ack_floors }) if ack_floors[0].expired == 1),
        "{last:?}"
    );
}
