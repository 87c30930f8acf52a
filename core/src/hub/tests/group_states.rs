//! Azure's group state: each subscriber's list becomes the truth, whatever happens in between.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::Value;

use super::cluster::{A, B, Cluster};
use super::harness::*;
use super::tokens::token;
use crate::hub::{Action, GROUP_STATES_MAX, HubConfig, Input, NewSession, STATE_SUBSCRIPTIONS_MAX};
use crate::log::{Audience, RECORD_VERSION, Selection};
use crate::wire::{GroupStateAction, Upstream};

const SET: &str = "webpubsub.setGroupState";
const GET: &str = "webpubsub.getGroupState";
const JOIN: &str = "webpubsub.joinLeaveGroup";

fn request(ack_id: u64, name: &str, action: GroupStateAction) -> Upstream {
    Upstream::GroupState {
        group: group(name),
        action,
        ack_id: Some(ack_id),
    }
}

fn set(ack_id: u64, text: &str) -> Upstream {
    let entries = [("v".to_owned(), text.to_owned())];
    request(ack_id, "g", GroupStateAction::set(entries.into()))
}

fn subscribe(ack_id: u64, name: &str) -> Upstream {
    request(ack_id, name, GroupStateAction::Subscribe)
}

fn member(id: &str) -> NewSession {
    NewSession {
        groups: vec![group("g")],
        ..new_session_with_roles(id, &[SET, GET, JOIN])
    }
}

/// What Azure's SDK keeps of the frames that it gets: by connection, the time and the value of the newest item.
#[derive(Default)]
struct List(BTreeMap<String, (u64, Option<String>)>);

impl List {
    fn of(frames: Vec<String>) -> Self {
        let mut list = Self::default();
        list.read(frames);
        list
    }

    fn read(&mut self, frames: Vec<String>) {
        for frame in frames.iter().filter(|frame| frame.contains("groupState")) {
            let frame: Value = serde_json::from_str(frame).unwrap();
            for item in frame["items"].as_array().unwrap() {
                let id = item["connectionId"].as_str().unwrap().to_owned();
                let time = item["updatedAt"].as_u64().unwrap();
                let value = item["state"]["v"].as_str().map(str::to_owned);
                let known = self.0.entry(id).or_default();
                if time > known.0 {
                    *known = (time, value);
                }
            }
        }
    }

    fn values(&self) -> BTreeMap<String, String> {
        let items = self.0.clone().into_iter();
        items
            .filter_map(|(id, (_, value))| Some((id, value?)))
            .collect()
    }
}

#[test]
fn a_request_needs_its_role_and_a_set_needs_membership() {
    let mut world = World::new();
    let roles = [
        JOIN,
        "webpubsub.setGroupState.g",
        "webpubsub.getGroupStates.room-*",
    ];
    let ann = world.open_with(new_session_with_roles("ann", &roles));
    world.restart_from_checkpoint();
    let ann = world.resume(&ann);
    let clear = |id, name| request(id, name, GroupStateAction::Set(None));
    let requests = [
        set(1, "a"),
        join(2, "g"),
        set(3, "a"),
        clear(4, "h"),
        subscribe(5, "g"),
    ];
    world.send(&ann, requests);
    world.commit_all();
    let acks = [
        "ack 1 BadRequest",
        "ack 2",
        "ack 3",
        "ack 4 Forbidden",
        "ack 5 Forbidden",
    ];
    assert_eq!(world.read_frames(&ann), acks);
    let snapshot = r#"{"sequenceId":1,"type":"groupStateSnapshot","group":"room-1","items":[]}"#;
    assert_eq!(
        world.round_trip(&ann, subscribe(6, "room-1")),
        ["ack 6", snapshot]
    );
}

#[test]
fn a_renewal_without_the_role_ends_the_subscription_and_one_without_the_group_does_not() {
    for (roles, expected) in [(&[GET][..], 1), (&[JOIN], 0)] {
        let mut world = World::new();
        let ann = world.open_ann(token(1, &[GET, JOIN]));
        world.send(&ann, [join(1, "g"), subscribe(2, "g")]);
        let bob = world.open_with(member("bob"));
        world.round_trip(&bob, set(1, "waiting"));
        let ann = world.renew(&ann, token(2, roles));
        assert_eq!(List::of(world.read_frames(&ann)).values().len(), expected);
        world.round_trip(&bob, set(2, "later"));
        assert_eq!(world.read_frames(&ann).len(), expected);
    }
}

#[test]
fn at_the_limits_a_request_is_refused_and_a_large_snapshot_comes_in_parts() {
    let config = HubConfig {
        response_bytes_max: 16 << 10,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    for number in 0..GROUP_STATES_MAX {
        let client = world.open_with(member(&format!("m{number}")));
        world.round_trip(&client, set(1, "a"));
    }
    let ann = world.open_with(member("ann"));
    world.read_frames(&ann);
    assert_eq!(world.round_trip(&ann, set(1, "a")), ["ack 1 BadRequest"]);
    let frames = world.round_trip(&ann, subscribe(2, "g"));
    assert!(frames.len() > 4 && frames.iter().all(|frame| frame.len() < 16 << 10));
    assert!(frames[1].contains("Snapshot") && frames[2].contains("Update"));
    assert_eq!(List::of(frames).values().len(), GROUP_STATES_MAX);

    for number in 1..STATE_SUBSCRIPTIONS_MAX as u64 {
        world.wait_ms(10);
        world.round_trip(&ann, subscribe(10 + number, &format!("g{number}")));
    }
    world.wait_ms(1_000);
    assert_eq!(
        world.round_trip(&ann, subscribe(3, "h")),
        ["ack 3 BadRequest"]
    );
}

#[test]
fn a_cluster_offers_it_once_all_gateways_can_and_a_new_leader_sends_what_is_left() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(B, member("ann"));
    cluster[B].send(&ann, [subscribe(1, "g")]);
    cluster.commit_all();
    assert!(
        cluster[B]
            .read_frames(&ann)
            .contains(&"ack 1 InternalServerError".to_owned())
    );
    for node in [A, B] {
        cluster[node].handle(Input::SetClusterRecordVersion(RECORD_VERSION));
    }
    cluster[B].send(&ann, [subscribe(2, "g"), set(3, "a")]);
    cluster.store_next_append(B);
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.commit_all();
    let list = List::of(cluster[B].read_frames(&ann));
    assert_eq!(list.values(), [("ann".into(), "a".into())].into());
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Set,
    Clear,
    Leave,
    Removal,
    End,
    Subscribe,
    Restart,
    Checkpoint,
}

/// A member, and its list if it has subscribed.
struct Actor {
    client: Client,
    list: Option<List>,
}

/// Takes each step with the member of that index. With the flag, the leader's messages are still unsent at the next step.
fn play(steps: Vec<(Step, usize, bool)>) {
    let mut world = World::new();
    let open = |world: &mut World| {
        let id = format!("m{}", world.next_id());
        let client = world.open_with(member(&id));
        Actor { client, list: None }
    };
    let mut actors: Vec<Actor> = (0..3).map(|_| open(&mut world)).collect();
    let mut truth = BTreeMap::new();
    for (number, (step, index, lags)) in (1..).zip(steps) {
        let client = &actors[index].client;
        let id = client.id.to_string();
        let ack_id = 2 * number;
        if let Step::Clear | Step::Leave | Step::Removal | Step::End = step {
            truth.remove(&id);
        }
        match step {
            Step::Set => {
                world.send(
                    client,
                    [join(ack_id, "g"), set(ack_id + 1, &number.to_string())],
                );
                truth.insert(id, number.to_string());
            }
            Step::Clear => world.send(client, [request(ack_id, "g", GroupStateAction::Set(None))]),
            Step::Leave => world.send(client, [leave(ack_id, "g")]),
            Step::Removal => {
                let only = Selection::unfiltered(Audience::Connection(client.id.clone()));
                world
                    .execute(Action::remove(only, vec![group("g")]))
                    .unwrap();
            }
            Step::End => {
                world.close_normally(client);
                actors[index] = open(&mut world);
            }
            Step::Subscribe => {
                world.send(client, [subscribe(ack_id, "g")]);
                actors[index].list.get_or_insert_default();
            }
            Step::Restart | Step::Checkpoint => {
                match step {
                    Step::Restart => world.restart(),
                    _ => world.restart_from_checkpoint(),
                }
                for actor in &mut actors {
                    actor.client = world.resume_after_wait(&actor.client);
                }
            }
        }
        world.commit_appends();
        if !lags {
            world.commit_all();
        }
    }
    // A restart holds new messages back for a while.
    for _ in 0..3 {
        world.commit_all();
        for Actor { client, list } in &mut actors {
            let frames = world.read_frames(client);
            if let Some(list) = list {
                list.read(frames);
            }
        }
        world.wait_ms(2_000);
    }
    for list in actors.iter().filter_map(|actor| actor.list.as_ref()) {
        assert_eq!(list.values(), truth);
    }
}

proptest! {
    #[test]
    fn each_list_becomes_the_truth(steps in prop::collection::vec((step(), 0..3usize, any::<bool>()), 0..30)) {
        play(steps);
    }
}

fn step() -> impl Strategy<Value = Step> {
    use Step::*;
    prop::sample::select(vec![
        Set, Set, Set, Clear, Leave, Removal, End, Subscribe, Subscribe, Restart, Checkpoint,
    ])
}
