//! A log that was rolled back, which only a client's sequence ids reveal.

use std::sync::Arc;

use bytes::BytesMut;

use super::cluster::*;
use super::harness::*;
use crate::hub::{Action, AppendId, HubConfig, ResumeOptions};
use crate::log::Record;
use crate::session::testing::WakeCounter;
use crate::session::{CloseRequest, FIRST_ACK_WAIT_MS, OutboxLimits, TransmitStatus};
use crate::wire::{Close, Subprotocol};

const NO_FRAMES: [&str; 0] = [];

fn publish_many(world: &mut World, publisher: &Client, count: u64) {
    world.send(publisher, (0..count).map(|_| publish(None, "g", "x")));
    world.commit_all();
}

/// Returns a world, a subscriber that has seen 20 messages that the log has lost, and a publisher.
fn rolled_back() -> (World, Client, Client) {
    let mut world = World::new();
    let ann = world.open_in("ann", &["g"]);
    let bob = world.open("bob");
    let backup = world.log.clone();
    publish_many(&mut world, &bob, 20);
    assert_eq!(world.read_frames(&ann).len(), 20);
    world.log = backup;
    world.restart();
    let bob = world.resume(&bob);
    (world, ann, bob)
}

#[test]
fn the_ack_of_a_lost_id_ends_that_session_although_the_log_has_reached_the_id_again() {
    for resumes_first in [true, false] {
        let (mut world, ann, bob) = rolled_back();
        let early = resumes_first.then(|| world.resume(&ann));
        world.wait_ms(10 * FIRST_ACK_WAIT_MS);
        publish_many(&mut world, &bob, 25);
        let ann = early.unwrap_or_else(|| world.resume(&ann));
        assert_eq!(world.read_frames(&ann), ["1 x"]);
        assert_eq!(world.round_trip(&ann, acknowledge(20)), ["close 1008"]);
        assert_eq!(
            (
                world.hub.take_stats().ended_for_rollback,
                world.hub.session_count()
            ),
            (1, 1)
        );
        assert_eq!(world.round_trip(&bob, publish(1, "g", "on")), ["ack 1"]);
    }
}

#[test]
fn a_valid_ack_lets_the_new_messages_pass_and_ends_the_check() {
    let mut world = World::new();
    let ann = world.open_in("ann", &["g"]);
    publish_many(&mut world, &ann, 2);
    world.restart();
    let ann = world.resume(&ann);
    publish_many(&mut world, &ann, 2);
    assert_eq!(world.read_frames(&ann), ["1 x", "2 x"]);
    assert_eq!(world.round_trip(&ann, acknowledge(2)), ["3 x", "4 x"]);
    assert_eq!(world.round_trip(&ann, acknowledge(1_000)), NO_FRAMES);
}

#[test]
fn a_client_that_does_not_acknowledge_waits_once_and_is_still_checked() {
    let (mut world, ann, bob) = rolled_back();
    let ann = world.resume(&ann);
    publish_many(&mut world, &bob, 3);
    assert_eq!(world.read_frames(&ann), ["1 x"]);
    assert_eq!(
        ann.attachment.outbox.lock().withheld_until(),
        Some(world.now.plus_ms(FIRST_ACK_WAIT_MS))
    );
    world.wait_ms(FIRST_ACK_WAIT_MS - 1);
    assert_eq!(world.read_frames(&ann), NO_FRAMES);
    world.wait_ms(1);
    assert_eq!(world.read_frames(&ann), ["2 x", "3 x"]);
    assert_eq!(world.round_trip(&ann, acknowledge(4)), ["close 1008"]);
}

#[test]
fn the_wait_ends_when_the_outbox_is_half_full() {
    let outbox = OutboxLimits {
        messages_max: 6,
        ..settings().outbox
    };
    let mut world = World::with_config(
        HubConfig {
            outbox,
            ..settings()
        },
        usize::MAX,
    );
    let ann = world.open_in("ann", &["g"]);
    world.restart();
    let ann = world.resume(&ann);
    publish_many(&mut world, &ann, 3);
    assert_eq!(world.read_frames(&ann), ["1 x"]);
    publish_many(&mut world, &ann, 1);
    assert_eq!(world.read_frames(&ann), ["2 x", "3 x", "4 x"]);
}

#[test]
fn a_cluster_that_was_rolled_back_is_noticed_at_any_gateway() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open(A, "ann");
    (0..2).for_each(|node| cluster.start(node));
    let bob = cluster.open(B, "bob");
    cluster[B].send(&bob, (0..25).map(|_| publish(None, "g", "x")));
    cluster.commit_all();
    let ann = cluster.move_to(B, &ann);
    assert_eq!(cluster[B].read_frames(&ann), ["1 x"]);
    cluster[B].send(&ann, [acknowledge(20)]);
    cluster.commit_all();
    assert_eq!(
        (cluster[B].read_frames(&ann), cluster[A].hub.session_count()),
        (vec!["close 1008".to_owned()], 1)
    );
}

#[test]
fn a_move_between_running_gateways_withholds_nothing_and_is_checked() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open(A, "ann");
    let ann = cluster.move_to(B, &ann);
    cluster[B].send(&ann, (0..2).map(|_| publish(None, "g", "x")));
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&ann), ["1 x", "2 x"]);
    cluster[B].send(&ann, [acknowledge(3)]);
    assert_eq!(cluster[B].read_frames(&ann), ["close 1008"]);
}

#[test]
fn a_lagging_gateway_does_not_mistake_an_ack_from_another_gateway_for_a_rollback() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open(A, "ann");
    let ann = cluster.move_to(B, &ann);
    let open = cluster.request_resume(A, &ann);
    cluster.store_next_append(A);
    cluster.catch_up(A);
    let ann = cluster.take_resumed_client(A, &ann, open);
    let bob = cluster[A].request_open(new_session("bob"));
    cluster.store_next_append(A);
    cluster.catch_up(A);
    let attachment = cluster[A].open_results.remove(&bob).unwrap().unwrap();
    cluster[A].send(
        &Client {
            id: ann.id.clone(),
            attachment,
        },
        [publish(None, "g", "x")],
    );
    cluster.store_next_append(A);
    cluster.catch_up(A);
    assert_eq!(cluster[A].read_frames(&ann), ["1 x"]);

    let ann = cluster[B].resume(&ann);
    cluster[B].send(&ann, [acknowledge(1)]);
    assert_eq!(cluster[B].read_frames(&ann), NO_FRAMES);
    cluster.commit_all();
    let ann = cluster.move_to(B, &ann);
    cluster[B].send(&ann, [acknowledge(1)]);
    cluster.commit_all();
    assert_eq!(
        (
            cluster[B].hub.take_stats().ended_for_rollback,
            cluster[B].hub.session_count()
        ),
        (0, 2)
    );
}

#[test]
fn a_lagging_gateway_keeps_a_sequence_ack_until_it_has_applied_the_messages() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open(A, "ann");
    let ann = cluster.move_to(B, &ann);
    let open = cluster.request_resume(A, &ann);
    cluster.store_next_append(A);
    cluster.catch_up(A);
    let ann = cluster.take_resumed_client(A, &ann, open);
    cluster[A].command(send_action(to_group("g"), "x"));
    cluster.store_next_append(A);
    cluster.catch_up(A);
    assert_eq!(cluster[A].read_frames(&ann), ["1 x"]);

    let ann = cluster[B].resume(&ann);
    cluster[B].send(&ann, [acknowledge(1)]);
    cluster.commit_all();
    let counts = audit_of(&cluster[B].hub);
    assert_eq!((counts.acknowledged, counts.waiting), (1, 0));
}

/// Returns a cluster in which `ann` has an unconfirmed socket at `A`, and that socket's `Attached` record, which is
/// delayed. Meanwhile an attempt that the client gave up has moved the session to `B`, which has just started. Then a
/// message is published.
fn unconfirmed_at_former_holder() -> (Cluster, Client, (AppendId, Vec<Arc<Record>>)) {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open(A, "ann");
    cluster.start(B);
    cluster.request_resume(B, &ann);
    let ann = cluster[A].resume(&ann);
    let delayed = cluster[A].appends.pop_front().unwrap();
    cluster.store_next_append(B);
    cluster.execute(B, send_action(to_group("g"), "x")).unwrap();
    (cluster, ann, delayed)
}

#[test]
fn what_an_unconfirmed_socket_has_got_from_a_former_holder_is_no_rollback() {
    for is_in_url in [false, true] {
        let (mut cluster, ann, delayed) = unconfirmed_at_former_holder();
        let last_seen = cluster[A].read_frames(&ann).len() as u64;

        let options = ResumeOptions {
            received: is_in_url.then_some(last_seen),
            ..ResumeOptions::default()
        };
        let open = cluster[B].request_resume_with("ann", Subprotocol::JsonReliable, false, options);
        cluster.commit_all();
        let ann = cluster.take_resumed_client(B, &ann, open);
        cluster[B].send(&ann, [acknowledge(last_seen)]);
        cluster.commit_all();
        cluster[A].appends.push_back(delayed);
        cluster.commit_all();
        assert_eq!(cluster[B].hub.take_stats().ended_for_rollback, 0);
        assert_eq!(cluster[B].hub.session_count(), 1);
    }
}

#[test]
fn an_unconfirmed_socket_gets_its_messages_when_the_session_returns() {
    let (mut cluster, ann, delayed) = unconfirmed_at_former_holder();
    let (wakes, waker) = WakeCounter::new();
    let mut frames = BytesMut::new();
    let status = ann.attachment.outbox.lock().transmit(
        ann.attachment.session.attach_id,
        cluster[A].now,
        usize::MAX,
        &mut frames,
        &mut Vec::new(),
        &waker,
    );
    assert_eq!((status, frames.len()), (TransmitStatus::Idle, 0));

    cluster[A].appends.push_back(delayed);
    cluster.commit_all();
    assert_eq!(wakes.count(), 1);
    assert_eq!(cluster[A].read_frames(&ann), ["1 x"]);
}

#[test]
fn an_unconfirmed_socket_gets_its_messages_before_the_application_closes_it() {
    let (mut cluster, ann, _delayed) = unconfirmed_at_former_holder();
    let close = Action::Close {
        selection: to_group("g"),
        reason: String::new(),
    };
    cluster.execute(B, close).unwrap();
    let notice = "disconnected Application server closed the connection.";
    assert_eq!(cluster[A].read_frames(&ann), ["1 x", notice, "close 1000"]);
}

#[test]
fn a_close_that_flushes_waits_until_the_session_has_returned() {
    let (mut cluster, ann, delayed) = unconfirmed_at_former_holder();
    let close = CloseRequest::AfterFlush(Close::GOING_AWAY);
    let _ = ann.attachment.outbox.lock().close(close);
    assert_eq!(cluster[A].read_frames(&ann), NO_FRAMES);

    cluster[A].appends.push_back(delayed);
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&ann), ["1 x", "close 1001"]);
}
