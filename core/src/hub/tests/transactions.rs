//! Transactions: several publishes and the acknowledgement of their input, all or nothing.

use std::sync::Arc;

use super::cluster::*;
use super::harness::*;
use crate::hub::{ACK_FLOOR_DELAY_MS, Action, CommandOutcome, Input, NewSession};
use crate::log::{
    Audience, FailureCertainty, Offset, ProducerEpoch, Rules, Selection, Sent, TransactionItem,
};
use crate::session::RateLimits;
use crate::wire::limits::TRANSACTION_MESSAGES_MAX;
use crate::wire::{ConnectionId, Metadata, Subprotocol, Upstream, UserId};

/// Returns a world in which a worker has read the inputs `x` and `y`, and `bob` is in the groups `g` and `h`.
fn world_with(worker: NewSession) -> (World, Client) {
    let mut world = World::with_rules(Rules::default());
    world.open_in("bob", &["g", "h"]);
    let worker = world.open_with(NewSession {
        groups: vec![group("in")],
        ..worker
    });
    ["x", "y"]
        .iter()
        .for_each(|input| world.send_from_app(to_group("in"), input));
    world.read_frames(&worker);
    (world, worker)
}

fn world() -> (World, Client) {
    world_with(new_session("worker"))
}

fn assert_nothing_happened(world: &World) {
    assert_eq!(world.outbox_of("bob"), NOTHING);
    assert_eq!(world.outbox_of("worker"), ["x", "y"]);
}

#[test]
fn the_outputs_and_the_acknowledgement_take_effect_together_in_one_record() {
    let (mut world, worker) = world();
    world.send(
        &worker,
        [transaction(
            1,
            &[("g", "a"), ("h", "b"), ("g", "c")],
            Some(1),
        )],
    );
    assert_eq!(world.pending_record_count(), 1);
    assert_nothing_happened(&world);
    world.store();
    for restart in [World::restart, World::restart_from_checkpoint] {
        restart(&mut world);
        assert_eq!(world.outbox_of("bob"), ["a", "b", "c"]);
        assert_eq!(world.outbox_of("worker"), ["y"]);
    }
}

#[test]
fn a_second_attempt_is_a_duplicate_or_a_mismatch_and_publishes_nothing() {
    let (mut world, worker) = world();
    let attempt = |output, input| transaction(1 << 52, &[("g", output)], Some(input));
    world.send(
        &worker,
        [
            attempt("a", 1),
            attempt("a", 1),
            attempt("b", 1),
            attempt("a", 2),
        ],
    );
    world.commit_all();
    let answers = ["", " Duplicate", " PayloadMismatch", " PayloadMismatch"]
        .map(|error| format!("ack {}{error}", 1_u64 << 52));
    assert_eq!(world.read_frames(&worker), answers);
    assert_eq!(world.round_trip(&worker, attempt("a", 1)), answers[1..2]);
    assert_eq!(
        (world.outbox_of("bob"), world.outbox_of("worker")),
        (vec!["a".to_owned()], vec!["y".to_owned()])
    );
}

#[test]
fn a_worker_that_moves_during_its_transaction_produces_one_output() {
    let mut cluster = Cluster::new(2).with_rules(Rules::default());
    let worker = cluster.open(A, "worker");
    cluster.execute(A, send_action(to_group("g"), "x")).unwrap();
    cluster[A].send(&worker, [transaction(1, &[("g", "a")], Some(1))]);
    let open = cluster.request_resume(B, &worker);
    cluster.store_next_append(B);
    cluster.catch_up_all();
    let worker = cluster.take_resumed_client(B, &worker, open);
    assert_eq!(cluster[B].read_frames(&worker), ["1 x"]);
    cluster[B].send(&worker, [transaction(1, &[("g", "a")], Some(1))]);
    cluster.commit_all();
    assert_eq!(
        cluster[B].read_frames(&worker),
        ["2 a", "ack 1", "ack 1 Duplicate"]
    );
    assert_eq!(cluster[A].outbox_of("worker"), ["a"]);
}

#[test]
fn no_echo_applies_to_each_item_and_the_ack_follows_the_messages() {
    let (mut world, worker) = world();
    let mut request = transaction(1, &[("in", "hidden"), ("in", "echoed")], None);
    if let Upstream::Transaction { messages, .. } = &mut request {
        messages[0].no_echo = true;
    }
    assert_eq!(world.round_trip(&worker, request), ["3 echoed", "ack 1"]);
}

#[test]
fn in_small_batches_the_messages_stay_contiguous_and_the_input_is_acknowledged_last() {
    let (mut world, worker) = world();
    world.send(
        &worker,
        [transaction(
            1,
            &[("g", "a"), ("h", "b"), ("g", "c")],
            Some(1),
        )],
    );
    world.command(send_action(to_group("g"), "later"));
    let first = world.log.len() as u64;
    let records = [world.store(), world.store()]
        .into_iter()
        .flat_map(|(_, records)| records);
    let records: Vec<(_, Arc<_>)> = (first..).map(Offset).zip(records).collect();
    world.hub.set_fold_steps_max(1);
    world.hub.handle(world.now, Input::Records(records));
    for delivered in 0..3 {
        assert_eq!(
            (
                world.outbox_of("bob").len(),
                world.outbox_of("worker").len()
            ),
            (delivered, 2)
        );
        assert_eq!(
            (world.hub.applied_offset(), world.read_frames(&worker).len()),
            (Some(Offset(first - 1)), 0)
        );
        assert!(
            world.hub.comparable_state().is_none(),
            "no checkpoint may be taken"
        );
        assert_eq!(audit_of(&world.hub).imbalance, 0);
        world.hub.handle(world.now, Input::Continue);
    }
    world.handle(Input::Continue);
    assert_eq!(world.outbox_of("bob"), ["a", "b", "c", "later"]);
    assert_eq!(
        (world.read_frames(&worker), world.outbox_of("worker").len()),
        (vec!["ack 1".to_owned()], 1)
    );
}

#[test]
fn a_failed_transaction_acknowledges_nothing_and_no_later_one_covers_its_input() {
    let (mut world, worker) = world();
    let requests = [
        transaction(1, &[("g", "a")], Some(1)),
        transaction(2, &[], Some(2)),
    ];
    world.send(&worker, [requests[0].clone()]);
    world.send(&worker, [requests[1].clone()]);
    world.fail(FailureCertainty::Definite);
    world.handle(Input::Wakeup);
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    world.commit_all();
    assert_eq!(
        world.read_frames(&worker),
        ["ack 1 InternalServerError", "ack 2 InternalServerError"]
    );
    assert_nothing_happened(&world);
    world.send(&worker, requests);
    world.commit_all();
    assert_eq!(
        (world.outbox_of("bob"), world.outbox_of("worker")),
        (vec!["a".to_owned()], vec![])
    );
}

#[test]
fn an_ignored_transaction_has_its_carried_ack_floor_logged_again_but_not_its_own() {
    let (mut world, worker) = world_with(NewSession {
        producer: Some(ProducerEpoch::FENCED),
        ..new_session("worker")
    });
    world.send(
        &worker,
        [acknowledge(1), transaction(1, &[("g", "a")], Some(2))],
    );
    assert_eq!(world.appends[0].1[0].sequence_ack, Some(1));
    world.commit_all();
    assert_eq!(world.read_frames(&worker), ["ack 1 Stale"]);
    world.handle(Input::Wakeup);
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    world.commit_all();
    world.restart();
    assert_eq!(
        (world.outbox_of("bob"), world.outbox_of("worker")),
        (vec![], vec!["y".to_owned()])
    );
}

#[test]
fn a_transaction_logs_the_ack_floor_that_it_carries() {
    let (mut world, worker) = world();
    world.send(
        &worker,
        [acknowledge(1), transaction(1, &[("g", "a")], None)],
    );
    world.store();
    world.restart();
    assert_eq!(world.outbox_of("worker"), ["y"]);
}

#[test]
fn one_missing_permission_refuses_everything() {
    let (mut world, worker) = world_with(new_session_with_roles(
        "worker",
        &["webpubsub.sendToGroup.g"],
    ));
    assert_eq!(
        world.round_trip(&worker, transaction(1, &[("g", "a"), ("h", "b")], Some(1))),
        ["ack 1 Forbidden"]
    );
    assert_nothing_happened(&world);
}

#[test]
fn a_malformed_transaction_is_a_bad_request_and_leaves_its_ack_id_unused() {
    let (mut world, worker) = world();
    let mut settling = transaction(1, &[("g", "a")], None);
    if let Upstream::Transaction { settlements, .. } = &mut settling {
        let subscription = "s".to_owned();
        let delivery = "not a delivery id".to_owned();
        let outcome = crate::wire::Outcome::Complete;
        settlements.push(crate::wire::Settle {
            subscription,
            delivery,
            outcome,
            delay_seconds: None,
            reason: None,
        });
    }
    for request in [
        transaction(1, &[], None),
        transaction(1, &[("g", "a"); TRANSACTION_MESSAGES_MAX + 1], None),
        transaction(1, &[("g", "a")], Some(3)),
        settling,
    ] {
        assert_eq!(world.round_trip(&worker, request), ["ack 1 BadRequest"]);
    }
    let unreliable = world.open_with(new_session_with_user("carol", Subprotocol::Json, "u"));
    assert_eq!(
        world.round_trip(&unreliable, transaction(1, &[("g", "a")], Some(0))),
        ["connected", "ack 1 BadRequest"]
    );
    assert_nothing_happened(&world);
    assert_eq!(
        world.round_trip(
            &worker,
            transaction(1, &[("g", "a"); TRANSACTION_MESSAGES_MAX], Some(2))
        ),
        ["ack 1"]
    );
    assert_eq!(world.outbox_of("bob").len(), TRANSACTION_MESSAGES_MAX);
}

#[test]
fn r12_after_a_restart_a_transaction_may_not_acknowledge_what_the_client_cannot_have_received() {
    let (mut world, worker) = world();
    world.restart();
    world.send_from_app(to_group("in"), "new");
    let worker = world.resume(&worker);
    world.send(&worker, [transaction(1, &[("g", "a")], Some(3))]);
    assert_eq!(world.read_frames(&worker), ["close 1008"]);
    world.commit_all();
    assert_eq!(world.outbox_of("bob"), NOTHING);
}

#[test]
fn each_item_counts_as_a_message_and_an_empty_transaction_as_one() {
    let (mut world, worker) = world();
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        burst_seconds: 4,
        ..RateLimits::default()
    })));
    world.send(
        &worker,
        [
            transaction(1, &[("g", "a"); 3], None),
            transaction(2, &[], Some(1)),
        ],
    );
    assert_eq!(
        world.round_trip(&worker, publish(3, "g", "b")),
        ["ack 1", "ack 2"]
    );
}

#[test]
fn the_application_reaches_every_kind_of_audience_once() {
    let (mut world, _) = world_with(new_session_with_user(
        "worker",
        Subprotocol::JsonReliable,
        "u",
    ));
    let audiences = [
        ("all", Audience::All),
        ("group", Audience::Group(group("g"))),
        ("user", Audience::User(UserId::new("u"))),
        ("connection", Audience::Connection(ConnectionId::new("bob"))),
        ("nobody", Audience::Connection(ConnectionId::new("unknown"))),
    ];
    let items = audiences.map(|(text, audience)| {
        let selection = Selection::unfiltered(audience);
        let payload = text_payload(text);
        TransactionItem {
            message: Sent {
                selection,
                ttl_seconds: 0,
                payload,
                metadata: Metadata::default(),
                is_job_despite_exclusions: false,
                is_latest: false,
            },
            no_echo: false,
        }
    });
    for outcome in [CommandOutcome::Executed, CommandOutcome::Duplicate] {
        assert_eq!(
            world.execute_with(
                Action::transact(items.to_vec(), Vec::new()),
                request_key(1),
                None
            ),
            Ok(outcome)
        );
    }
    assert_eq!(world.outbox_of("bob"), ["all", "group", "connection"]);
    assert_eq!(world.outbox_of("worker"), ["x", "y", "all", "user"]);
}
