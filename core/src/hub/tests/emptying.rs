//! Nothing from the sessions that an `Emptied` record ends enters the hub afterwards (R17).

use super::cluster::*;
use super::harness::*;
use super::presence::{outbox, presence_rules, session_in};
use super::streams::{part, start};
use crate::hub::{Action, Input};
use crate::log::{HistoryRule, Offset, Rules};
use crate::wire::Upstream;

fn rules() -> Rules {
    Rules {
        history: vec![HistoryRule {
            groups: "g".to_owned(),
            messages_max: 1_000,
            seconds: 3_600,
        }],
        history_bytes_max: 1 << 30,
        ..id_rules(3_600, 1_000)
    }
}

fn history(world: &World) -> Vec<String> {
    let view = world.hub.history(&group("g"), world.now).unwrap();
    view.messages()
        .map(|kept| String::from_utf8_lossy(&kept.message.payload.bytes).into_owned())
        .collect()
}

fn late_requests() -> [Upstream; 5] {
    [
        publish(1, "g", "late"),
        publish_with_id(2, "id", "late"),
        transaction_with_ids(3, &[("other", "late")]),
        start("s"),
        part("s", 1, "late"),
    ]
}

/// Asserts that the hub has no trace of `late_requests`, and that `client` has been told of no success.
fn expect_no_trace(world: &World, client: &Client) {
    assert_eq!(history(world), [""; 0]);
    assert_eq!(world.hub.open_stream_count(), 0);
    let frames = world.read_frames(client);
    assert!(!frames.iter().any(|it| it.contains("ack")), "{frames:?}");
}

#[test]
fn requests_that_the_record_overtakes_are_ignored_and_erased_also_after_a_restart() {
    let mut world = World::with_rules(rules());
    let alice = world.open("alice");
    world.send(&alice, late_requests());
    world.command(Action::Empty);
    world.appends.rotate_right(1);
    world.store();
    world.apply();
    world.write_checkpoint();
    let erasure_requests = world.hub.erasure_requests();

    world.commit_appends();
    expect_no_trace(&world, &alice);
    assert!(world.hub.erasure_requests() > erasure_requests);
    world.restart_from_stored_checkpoint();
    expect_no_trace(&world, &alice);

    let bob = world.open("bob");
    world.round_trip(&bob, publish_with_id(1, "id", "new"));
    assert_eq!(history(&world), ["new"]);
    world.restart();
    assert_eq!(history(&world), ["new"]);
}

#[test]
fn requests_that_a_lagging_gateway_takes_after_the_record_are_ignored() {
    let mut cluster = Cluster::new(2).with_rules(rules());
    for id in ["alice", "bob"] {
        let client = cluster.open(B, id);
        cluster[A].command(Action::Empty);
        cluster.store_next_append(A);
        cluster.catch_up(A);

        cluster[B].send(&client, late_requests());
        cluster.store_next_append(B);
        cluster.commit_all();
        expect_no_trace(&cluster[B], &client);
        cluster.expect_equal_folds();
    }
}

#[test]
fn requests_that_arrive_while_the_record_is_applied_are_ignored() {
    let mut world = World::with_rules(rules());
    let clients = Vec::from_iter((0..10).map(|id| world.open(&id.to_string())));
    world.command(Action::Empty);
    let offset = Offset(world.log.len() as u64);
    let (_, records) = world.store();
    world.applied += 1;
    world.hub.set_fold_steps_max(1);
    let batch = vec![(offset, records[0].clone())];
    world.hub.handle(world.now, Input::Records(batch));
    while world.hub.session_count() == clients.len() {
        world.hub.handle(world.now, Input::Continue);
    }

    let is_live = |client: &&Client| world.hub.sessions.key_of(&client.id).is_some();
    let survivor = clients.iter().rfind(is_live).unwrap();
    world.send(survivor, late_requests());
    world.commit_all();
    let mut late = world.log[offset.0 as usize..].iter();
    assert!(late.any(|record| record.body.published().is_some()));
    expect_no_trace(&world, survivor);
}

#[test]
fn a_new_session_and_a_send_that_the_record_overtakes_are_kept() {
    let mut cluster = Cluster::new(2).with_rules(rules());
    cluster[B].request_open(session_in("alice", "g"));
    cluster[B].command(send_action(to_group("g"), "sent"));
    cluster[A].command(Action::Empty);
    cluster.store_next_append(A);
    cluster.commit_all();
    assert_eq!(cluster[B].outbox_of("alice"), ["sent"]);
    assert_eq!(history(&cluster[A]), ["sent"]);
}

#[test]
fn a_later_watcher_learns_nothing_of_the_sessions_that_have_ended() {
    let mut cluster = Cluster::new(2).with_rules(presence_rules(10));
    let alice = cluster.open_with(B, new_session("alice"));
    cluster[B].send(&alice, [join(1, "g")]);
    cluster.store_next_append(B);
    // The leader proposes the message about the join, and then stalls.
    cluster.catch_up_all();
    assert!(!cluster[A].appends.is_empty());
    cluster[B].command(Action::Empty);
    cluster[B].request_open(session_in("watcher", "g!presence"));
    while !cluster[B].appends.is_empty() {
        cluster.store_next_append(B);
    }

    cluster.commit_all();
    assert_eq!(outbox(&cluster[B], "watcher"), ["present"]);
    cluster.expect_equal_folds();
}
