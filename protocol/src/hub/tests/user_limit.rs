//! A user at `sessions_per_user_max` whose sessions are spread over a cluster.

use super::cluster::*;
use super::harness::*;
use crate::hub::{HubSettings, Input, OpenError};
use crate::session::{SessionLimits, UserSessions};
use crate::wire::{ConnectionId, Subprotocol, UserId};

/// Two gateways, and both sessions that the user may have at the first.
fn full() -> (Cluster, [Client; 2]) {
    let node = |_| {
        let sessions = SessionLimits { per_user: Some(UserSessions::new(2)), ..SessionLimits::default() };
        World::before_first_start(HubSettings { sessions, ..settings() }, usize::MAX)
    };
    let mut cluster = Cluster { nodes: (0..2).map(node).collect(), log: Vec::new(), boots: 0 };
    (0..2).for_each(|node| cluster.start(node));
    cluster.settle();
    let clients =
        ["first", "second"].map(|id| cluster.open_with(A, opening_on(id, Subprotocol::JsonReliable, "ada")));
    (cluster, clients)
}

fn oldest(world: &World) -> Option<ConnectionId> {
    world.shard.oldest_evictable(&UserId::new("ada")).map(|(_, id)| id)
}

#[test]
fn any_gateway_evicts_the_oldest_session_without_a_socket() {
    for node in [A, B] {
        let (mut cluster, [first, second]) = full();
        cluster[node].handle(Input::Evict(first.id.clone()));
        assert_eq!((oldest(&cluster[node]), cluster[node].waiting()), (None, 0));
        for client in [&second, &first] {
            cluster[A].lose(client);
            cluster.settle();
            assert_eq!(oldest(&cluster[node]), Some(client.id.clone()));
        }
        cluster[node].handle(Input::Evict(first.id.clone()));
        cluster.open_with(node, opening_on("third", Subprotocol::JsonReliable, "ada"));
        assert_eq!((cluster[A].ended.len(), cluster[B].ended.len(), cluster[A].shard.sessions()), (1, 0, 2));
        cluster.move_to(A, &second);
        assert_eq!(oldest(&cluster[node]), None);
    }
}

#[test]
fn a_resume_that_overtakes_the_eviction_keeps_the_session_and_its_place() {
    let (mut cluster, [first, _]) = full();
    cluster[A].lose(&first);
    cluster.settle();
    cluster[B].handle(Input::Evict(first.id.clone()));
    let first = cluster[A].resume(&first);
    cluster.land(A);
    cluster.settle();
    assert!(cluster[A].reads(&first).is_empty());
    let third = cluster[B].try_open(opening_on("third", Subprotocol::JsonReliable, "ada"));
    assert_eq!(third.map(|_| ()), Err(OpenError::UserFull));
}
