//! A user at `sessions_per_user_max` whose sessions are spread over a cluster.

use super::cluster::*;
use super::harness::*;
use crate::hub::{HubConfig, Input, OpenError};
use crate::wire::{ConnectionId, Subprotocol, UserId};

/// Returns two gateways and a user at the limit of two sessions, both on the first gateway.
fn cluster_at_user_limit() -> (Cluster, [Client; 2]) {
    let node = |_| {
        World::before_first_start(
            HubConfig {
                sessions_per_user_max: Some(2),
                ..settings()
            },
            usize::MAX,
        )
    };
    let mut cluster = Cluster {
        nodes: (0..2).map(node).collect(),
        log: Vec::new(),
        boots: 0,
    };
    (0..2).for_each(|node| cluster.start(node));
    cluster.commit_all();
    let clients = ["first", "second"].map(|id| {
        cluster.open_with(
            A,
            new_session_with_user(id, Subprotocol::JsonReliable, "ada"),
        )
    });
    (cluster, clients)
}

fn oldest_evictable(world: &World) -> Option<ConnectionId> {
    world.hub.oldest_evictable(&UserId::new("ada"))
}

#[test]
fn any_gateway_evicts_the_oldest_session_without_a_socket() {
    for node in [A, B] {
        let (mut cluster, [first, second]) = cluster_at_user_limit();
        cluster[node].handle(Input::Evict(first.id.clone()));
        assert_eq!(
            (
                oldest_evictable(&cluster[node]),
                cluster[node].pending_record_count()
            ),
            (None, 0)
        );
        for client in [&second, &first] {
            cluster[A].lose_socket(client);
            cluster.commit_all();
            assert_eq!(oldest_evictable(&cluster[node]), Some(client.id.clone()));
        }
        cluster[node].handle(Input::Evict(first.id.clone()));
        cluster.open_with(
            node,
            new_session_with_user("third", Subprotocol::JsonReliable, "ada"),
        );
        assert_eq!(
            (
                cluster[A].ended.len(),
                cluster[B].ended.len(),
                cluster[A].hub.session_count()
            ),
            (1, 0, 2)
        );
        cluster.move_to(A, &second);
        assert_eq!(oldest_evictable(&cluster[node]), None);
    }
}

#[test]
fn a_resume_that_overtakes_the_eviction_keeps_the_session_and_its_place() {
    let (mut cluster, [first, _]) = cluster_at_user_limit();
    cluster[A].lose_socket(&first);
    cluster.commit_all();
    cluster[B].handle(Input::Evict(first.id.clone()));
    let first = cluster[A].resume(&first);
    cluster.store_next_append(A);
    cluster.commit_all();
    assert!(cluster[A].read_frames(&first).is_empty());
    let third = cluster[B].try_open(new_session_with_user(
        "third",
        Subprotocol::JsonReliable,
        "ada",
    ));
    assert_eq!(third.map(|_| ()), Err(OpenError::UserAtCapacity));
}
