//! The optional parameters of a resume: a sequence ack, and the last id received.

use super::cluster::*;
use super::harness::*;
use crate::hub::{OpenId, ResumeOptions};
use crate::wire::Subprotocol;

fn acknowledging(id: u64) -> ResumeOptions {
    ResumeOptions {
        acknowledged: Some(id),
        ..ResumeOptions::default()
    }
}

fn request(world: &mut World, client: &Client, options: ResumeOptions) -> OpenId {
    world.request_resume_with(
        client.id.as_str(),
        Subprotocol::JsonReliable,
        false,
        options,
    )
}

fn resume(world: &mut World, client: &Client, options: ResumeOptions) -> Client {
    let open = request(world, client, options);
    Client {
        id: client.id.clone(),
        attachment: world.open_results.remove(&open).unwrap().unwrap(),
    }
}

fn move_to(cluster: &mut Cluster, node: usize, client: &Client, options: ResumeOptions) -> Client {
    let open = request(&mut cluster[node], client, options);
    cluster.commit_all();
    cluster.take_resumed_client(node, client, open)
}

fn send(world: &mut World, texts: &[&str]) {
    texts
        .iter()
        .for_each(|text| world.send_from_app(to_group("g"), text));
}

#[test]
fn acknowledged_messages_are_not_sent_again_and_new_ones_do_not_wait() {
    let mut world = World::new();
    let ann = world.open_in("ann", &["g"]);
    send(&mut world, &["a", "b", "c"]);
    world.restart();
    send(&mut world, &["d", "e"]);
    let ann = resume(
        &mut world,
        &ann,
        ResumeOptions {
            received: Some(3),
            ..acknowledging(2)
        },
    );
    assert_eq!(world.read_frames(&ann), ["3 c", "4 d", "5 e"]);
    assert_eq!(world.hub.take_stats().redelivered, 3);

    world.handle(crate::hub::Input::FlushAckFloors);
    world.commit_all();
    world.restart();
    assert_eq!(
        world.outbox_of("ann"),
        ["c", "d", "e"],
        "the ack is in the log"
    );
}

#[test]
fn an_id_that_was_never_assigned_ends_the_session() {
    let mut world = World::new();
    let ann = world.open_in("ann", &["g"]);
    send(&mut world, &["a"]);
    let ann = resume(&mut world, &ann, acknowledging(2));
    assert_eq!(world.read_frames(&ann), ["close 1008"]);
    world.commit_all();
    assert_eq!(
        (
            world.hub.take_stats().ended_for_rollback,
            world.hub.session_count()
        ),
        (1, 0)
    );
}

#[test]
fn a_rollback_is_noticed_although_the_log_has_reached_the_id_again() {
    for options in [
        acknowledging(2),
        ResumeOptions {
            received: Some(2),
            ..acknowledging(1)
        },
    ] {
        let mut world = World::new();
        let ann = world.open_in("ann", &["g"]);
        send(&mut world, &["a"]);
        let backup = world.log.clone();
        send(&mut world, &["lost"]);
        world.log = backup;
        world.restart();
        send(&mut world, &["b", "c"]);
        let ann = resume(&mut world, &ann, options);
        assert_eq!(world.read_frames(&ann), ["close 1008"]);
    }
}

#[test]
fn a_takeover_acknowledges_or_ends_the_session() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open(A, "ann");
    for text in ["a", "b"] {
        cluster
            .execute(A, send_action(to_group("g"), text))
            .unwrap();
    }
    let ann = move_to(&mut cluster, B, &ann, acknowledging(1));
    assert_eq!(cluster[B].read_frames(&ann), ["2 b"]);
    let ann = move_to(&mut cluster, A, &ann, acknowledging(3));
    assert_eq!(cluster[A].read_frames(&ann), ["close 1008"]);
    assert_eq!(cluster[B].hub.session_count(), 0);
}

#[test]
fn a_lagging_holder_catches_up_before_it_judges_an_id() {
    for (id, expected) in [(1, "2 b"), (3, "close 1008")] {
        let mut cluster = Cluster::new(2);
        let ann = cluster.open(A, "ann");
        cluster.request_resume(B, &ann);
        for text in ["a", "b"] {
            cluster[B].command(send_action(to_group("g"), text));
        }
        (0..3).for_each(|_| drop(cluster.store_next_append(B)));
        cluster.catch_up(B);

        let open = request(&mut cluster[A], &ann, acknowledging(id));
        assert!(!cluster[A].open_results.contains_key(&open));
        cluster.commit_all();
        let ann = cluster.take_resumed_client(A, &ann, open);
        assert_eq!(cluster[A].read_frames(&ann), [expected]);
    }
}

#[test]
fn a_holder_that_knows_the_id_does_not_wait_for_the_log() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open(A, "ann");
    for text in ["a", "b"] {
        cluster
            .execute(B, send_action(to_group("g"), text))
            .unwrap();
    }
    let ann = resume(&mut cluster[A], &ann, acknowledging(1));
    assert_eq!(cluster[A].read_frames(&ann), ["2 b"]);
}
