//! Producer fencing: once a producer has a new epoch, nothing of an older epoch is published.

use super::cluster::*;
use super::harness::*;
use crate::hub::output::CommandResult;
use crate::hub::{Action, CommandError, CommandOutcome, NewSession, PRODUCERS_MAX};
use crate::log::{Body, LogEpoch, Offset, Position, Producer, ProducerEpoch, ProducerName};
use crate::wire::Subprotocol;

const FEED: u64 = 7;

fn fence(name_hash: u64) -> Action {
    Action::Append(Body::Producer(Producer {
        name_hash,
        is_removed: false,
    }))
}

fn remove(name_hash: u64) -> Action {
    Action::Append(Body::Producer(Producer {
        name_hash,
        is_removed: true,
    }))
}

fn epoch_of(result: CommandResult) -> Option<ProducerEpoch> {
    let Ok(CommandOutcome::NewEpoch { serial, .. }) = result else {
        panic!("{result:?}")
    };
    Some(ProducerEpoch {
        name_hash: FEED,
        serial,
    })
}

/// Returns a world in which `alice` has the current epoch of a producer, and `bob` is in the group `g`.
fn world() -> (World, Client, Option<ProducerEpoch>) {
    let mut world = World::with_rules(id_rules(60, 1_000));
    world.open_in("bob", &["g"]);
    let producer = epoch_of(world.execute(fence(FEED)));
    let alice = world.open_with(NewSession {
        producer,
        ..new_session("alice")
    });
    world.read_frames(&alice);
    (world, alice, producer)
}

#[test]
fn a_replaced_producer_publishes_nothing_in_its_session_in_a_new_one_or_as_the_application() {
    let (mut world, alice, old) = world();
    assert_eq!(world.round_trip(&alice, publish(1, "g", "a")), ["ack 1"]);
    let new = epoch_of(world.execute(fence(FEED)));
    world.restart_from_checkpoint();
    let alice = world.resume(&alice);
    world.send(
        &alice,
        [
            publish(2, "g", "b"),
            publish(None, "g", "b"),
            publish(2, "g", "b"),
        ],
    );
    let answers = world.round_trip(&alice, transaction(3, &[("g", "b")], None));
    assert_eq!(answers, ["ack 2 Stale", "ack 2 Stale", "ack 3 Stale"]);
    let reconnected = world.open_with(NewSession {
        producer: old,
        ..new_session("carol")
    });
    assert_eq!(
        world.round_trip(&reconnected, publish(1, "g", "b")),
        ["connected", "ack 1 Stale"]
    );
    assert_eq!(
        world.execute_with(send_action(to_group("g"), "b"), None, old),
        Err(CommandError::ProducerFenced)
    );
    assert_eq!(
        world.execute_with(send_action(to_group("g"), "c"), None, new),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(world.outbox_of("bob"), ["a", "c"]);
    assert_eq!(world.hub.take_stats().publishes_fenced, 5);
}

#[test]
fn joins_events_and_invocations_are_not_fenced() {
    let (mut world, alice, _) = world();
    world.execute(fence(FEED)).unwrap();
    world.send(&alice, [user_event(1, "a"), invoke("i", "a"), join(2, "h")]);
    (0..2).for_each(|_| world.reply_to_call("r"));
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["response i r", "1 r", "ack 1", "ack 2"]
    );
}

#[test]
fn duplicates_are_recognised_before_the_fence() {
    let (mut world, alice, old) = world();
    let send = || send_action(to_group("g"), "b");
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    world.execute_with(send(), request_key(1), old).unwrap();
    let carol = world.open_with(NewSession {
        producer: old,
        ..new_session("carol")
    });
    world.send(&carol, [publish_with_id(1, "in flight", "c")]);
    world.command(fence(FEED));
    world.send(
        &alice,
        [publish_with_id(1, "m", "a"), publish_with_id(2, "m", "a")],
    );
    let answers = world.round_trip(&alice, publish_with_id(3, "in flight", "c"));
    assert_eq!(
        answers,
        ["ack 1 Duplicate", "ack 2 Duplicate", "ack 3 Duplicate"]
    );
    assert_eq!(
        world.execute_with(send(), request_key(1), old),
        Ok(CommandOutcome::Duplicate)
    );
}

#[test]
fn a_fenced_publish_leaves_no_id_in_any_window() {
    let (mut world, alice, old) = world();
    let new = epoch_of(world.execute(fence(FEED)));
    let send = || send_action(to_group("g"), "b");
    for _ in 0..2 {
        assert_eq!(
            world.round_trip(&alice, publish_with_id(1, "m", "a")),
            ["ack 1 Stale"]
        );
        assert_eq!(
            world.execute_with(send(), request_key(1), old),
            Err(CommandError::ProducerFenced)
        );
    }
    assert_eq!(world.hub.message_id_count(), 0);
    assert_eq!(
        world.execute_with(send(), request_key(1), new),
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn the_log_decides_for_a_gateway_that_has_not_read_the_fence() {
    let mut cluster = Cluster::new(2).with_rules(Default::default());
    let producer = epoch_of(cluster.execute(A, fence(FEED)));
    let zombie = cluster.open_with(
        B,
        NewSession {
            producer,
            groups: vec![group("g")],
            ..new_session("zombie")
        },
    );
    cluster[B].send(&zombie, [publish(1, "g", "in flight")]);
    let fenced = cluster[A].command(fence(FEED));
    cluster.store_next_append(A);
    cluster.catch_up(A);
    let producer = epoch_of(cluster[A].command_results[&fenced]);
    let id = crate::hub::CommandId(999);
    let action = send_action(to_group("g"), "new");
    cluster[B].handle(crate::hub::Input::Command(Box::new(crate::hub::Command {
        id,
        idempotency_key: None,
        producer,
        action,
    })));
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&zombie), ["ack 1 Stale", "1 new"]);
}

#[test]
fn a_fenced_raw_client_is_closed() {
    let (mut world, _, producer) = world();
    let raw = world.open_with(NewSession {
        producer,
        ..new_session_with_user("raw", Subprotocol::Raw, "u")
    });
    world.execute(fence(FEED)).unwrap();
    assert_eq!(
        world.round_trip(&raw, publish(None, "g", "a")),
        ["close 1008"]
    );
    assert_eq!(
        (world.outbox_of("bob").len(), world.hub.session_count()),
        (0, 2)
    );
}

#[test]
fn removing_a_producer_fences_it_and_lets_the_hub_be_removed() {
    let (mut world, alice, _) = world();
    assert!(world.hub.has_lasting_state(world.now));
    (0..2).for_each(|_| assert_eq!(world.execute(remove(FEED)), Ok(CommandOutcome::Executed)));
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "a")),
        ["ack 1 Stale"]
    );
    assert!(!world.hub.has_lasting_state(world.now));
}

#[test]
fn a_repeated_fence_gets_its_own_epoch_and_not_that_of_its_successor() {
    let (mut world, ..) = world();
    let [first, waiting] = [(); 2].map(|()| world.request(fence(FEED), request_key(1)));
    let successor = epoch_of(world.execute(fence(FEED)));
    let serial = epoch_of(world.command_results[&first]).unwrap().serial;
    let repeated = Ok(CommandOutcome::NewEpoch {
        serial,
        is_duplicate: true,
    });
    assert_eq!(world.command_results[&waiting], repeated);
    world.restart_from_checkpoint();
    assert_eq!(
        world.execute_with(fence(FEED), request_key(1), None),
        repeated
    );
    assert_eq!(
        world.execute_with(send_action(to_group("g"), "a"), None, successor),
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn a_fence_that_is_repeated_on_another_gateway_starts_one_epoch() {
    let mut cluster = Cluster::new(2).with_rules(Default::default());
    let commands = [A, B].map(|node| (node, cluster[node].request(fence(FEED), request_key(1))));
    cluster.commit_all();
    let [first, second] =
        commands.map(|(node, command)| epoch_of(cluster[node].command_results[&command]));
    assert_eq!(first, second);
}

#[test]
fn a_hub_has_a_limited_number_of_producers() {
    let (mut world, ..) = world();
    (1..PRODUCERS_MAX as u64).for_each(|n| _ = world.execute(fence(FEED + n)).unwrap());
    assert_eq!(world.execute(fence(1)), Err(CommandError::TooManyProducers));
    assert!(world.execute(fence(FEED)).is_ok() && world.execute(remove(FEED)).is_ok());
    assert!(world.execute(fence(1)).is_ok());
    assert_eq!(world.hub.producer_count(), PRODUCERS_MAX);
}

#[test]
fn a_role_that_is_malformed_ambiguous_or_from_another_log_is_fenced() {
    let log_epoch = LogEpoch(0xab << 64 | 1);
    let from_roles = |texts: &[&str]| {
        let roles = texts
            .iter()
            .map(|text| format!("oncewire.producer.{text}"))
            .chain(["other".to_owned()]);
        ProducerEpoch::from_roles(&roles.collect::<Vec<_>>(), log_epoch)
    };
    let valid = "feed@00000000000000ab.17";
    assert_eq!(
        format!("feed@{}", Position::new(log_epoch, Offset(17))),
        valid
    );
    let name_hash = ProducerName::new("feed").unwrap().to_hash();
    assert_eq!(
        from_roles(&[valid, valid]),
        Some(ProducerEpoch {
            name_hash,
            serial: 17
        })
    );
    assert_eq!(from_roles(&[]), None);
    for texts in [
        &["feed@00000000000000ac.17"][..],
        &["feed"],
        &["feed@17"],
        &["feed@ab.17"],
        &["feed@00000000000000ab.+17"],
        &["@00000000000000ab.17"],
        &[valid, "feed@00000000000000ab.18"],
    ] {
        assert_eq!(from_roles(texts), Some(ProducerEpoch::FENCED), "{texts:?}");
    }
}
