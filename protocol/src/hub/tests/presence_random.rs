//! Random joins and leaves, on gateways that lag behind the log by random amounts.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::Value;

use super::cluster::*;
use super::harness::*;
use super::presence::{presence_rules, read_messages};

const MEMBERS_MAX: usize = 3;
const CLIENTS: usize = 6;

#[derive(Debug, Clone)]
enum Step {
    /// A client joins or leaves the watched group or, if the first flag is set, its companion group.
    Request(usize, bool, bool),
    Store(usize),
    CatchUp(usize),
    Wait,
    /// The first gateway of a cluster is declared gone.
    LoseLeader,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => (0..CLIENTS, prop::bool::weighted(0.3), prop::bool::weighted(0.6))
            .prop_map(|(client, is_companion, is_join)| Step::Request(client, is_companion, is_join)),
        30 => (0..3_usize).prop_map(Step::Store),
        30 => (0..3_usize).prop_map(Step::CatchUp),
        8 => Just(Step::Wait),
        1 => Just(Step::LoseLeader),
    ]
}

/// Returns the members that a watcher knows after these messages, or `None` if the group is suspended. This
/// is the algorithm that the guide gives to clients.
fn known_members(messages: &[Value]) -> Option<BTreeSet<String>> {
    let id = |member: &Value| member["connectionId"].as_str().unwrap().to_owned();
    let mut list_at = 0;
    let mut latest = BTreeMap::new();
    let mut is_suspended = false;
    for message in messages {
        let at = message["at"].as_u64().unwrap_or_default();
        match message["event"].as_str().unwrap() {
            "suspended" => is_suspended = true,
            "resumed" => is_suspended = false,
            "present" if at >= list_at => {
                (list_at, is_suspended) = (at, false);
                latest.retain(|_, (changed_at, _)| *changed_at > at);
                for member in message["members"].as_array().unwrap() {
                    latest.entry(id(member)).or_insert((at, true));
                }
            }
            "present" => is_suspended = false,
            event if at > list_at => drop(latest.insert(id(message), (at, event == "joined"))),
            _ => {}
        }
    }
    (!is_suspended).then(|| {
        latest
            .into_iter()
            .filter(|(_, (_, is_in))| *is_in)
            .map(|(id, _)| id)
            .collect()
    })
}

fn run(cluster: Cluster, steps: Vec<Step>) {
    let mut cluster = cluster.with_rules(presence_rules(MEMBERS_MAX as u32));
    let nodes = cluster.nodes.len();
    let is_shared = cluster[A].hub.is_shared();
    let open = |number: usize| {
        let id = format!("c{number}");
        let node = B + number % 2;
        (node, cluster.open_with(node, new_session(&id)))
    };
    let clients: Vec<_> = (0..CLIENTS).map(open).collect();
    let mut members = BTreeSet::new();
    let mut watchers = BTreeSet::new();
    for step in steps {
        match step {
            Step::Request(number, is_companion, is_join) => {
                let (node, client) = &clients[number];
                let (name, set) = if is_companion {
                    ("g!", &mut watchers)
                } else {
                    ("g", &mut members)
                };
                cluster[*node].send(
                    client,
                    [if is_join {
                        join(None, name)
                    } else {
                        leave(None, name)
                    }],
                );
                let _ = if is_join {
                    set.insert(client.id.to_string())
                } else {
                    set.remove(client.id.as_str())
                };
            }
            Step::Store(node) if cluster[node % nodes].appends.is_empty() => {}
            Step::Store(node) => drop(cluster.store_next_append(node % nodes)),
            Step::CatchUp(node) => cluster.catch_up(node % nodes),
            Step::Wait => cluster.wait_ms(10),
            Step::LoseLeader if is_shared => cluster.declare_gone(C, A),
            Step::LoseLeader => {}
        }
    }
    for _ in 0..20 {
        cluster.commit_all();
        cluster.wait_ms(10);
    }
    for (node, client) in clients
        .iter()
        .filter(|(_, client)| watchers.contains(client.id.as_str()))
    {
        let messages = read_messages(&cluster[*node], client);
        let expected = (members.len() <= MEMBERS_MAX).then(|| members.clone());
        assert_eq!(
            known_members(&messages),
            expected,
            "{}: {messages:?}",
            client.id
        );
        let changes: Vec<_> = messages
            .iter()
            .filter(|message| message["connectionId"].is_string())
            .collect();
        assert_eq!(
            BTreeSet::from_iter(changes.iter().map(|change| change["at"].as_u64())).len(),
            changes.len()
        );
    }
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| node.hub.features.presence.is_idle())
    );
}

proptest! {

    #[test]
    fn watchers_know_the_members_across_three_gateways(steps in vec(step(), 0..200)) {
        run(Cluster::new(3), steps);
    }
}
