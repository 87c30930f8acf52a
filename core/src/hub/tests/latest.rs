//! A `latest` message replaces the same publisher's earlier one to the same group.

use super::cluster::*;
use super::harness::*;
use crate::hub::{Action, HubConfig, Input};
use crate::log::{Body, HistoryRule, MessageRecord, RECORD_VERSION, Rules, Selection};
use crate::session::OutboxLimits;
use crate::wire::{ConnectionId, Subprotocol, Upstream};

fn value(name: &str, text: &str) -> Upstream {
    let mut request = publish(None, name, text);
    if let Upstream::SendToGroup { is_latest, .. } = &mut request {
        *is_latest = true;
    }
    request
}

fn value_from_app(selection: Selection, text: &str) -> Action {
    let mut action = send_action(selection, text);
    if let Action::Append(Body::Message(MessageRecord::Sent(sent))) = &mut action {
        sent.is_latest = true;
    }
    action
}

impl World {
    fn publish_all(&mut self, client: &Client, requests: impl IntoIterator<Item = Upstream>) {
        self.send(client, requests);
        self.commit_all();
    }

    fn set_value(&mut self, name: &str, text: &str) {
        self.execute(value_from_app(to_group(name), text)).unwrap();
    }
}

#[test]
fn only_the_same_publishers_value_for_the_same_group_is_replaced() {
    let mut world = World::new();
    let reader = world.open_in("reader", &["g", "h"]);
    // A socket would keep the replaced values as spares.
    world.lose_socket(&reader);
    let [ann, bob] = ["ann", "bob"].map(|id| world.open(id));
    world.publish_all(&ann, [value("g", "a1"), value("h", "h1")]);
    world.publish_all(&bob, [value("g", "b1")]);
    world.set_value("g", "s1");
    world.publish_all(&ann, [publish(None, "g", "chat"), value("g", "a2")]);
    world.set_value("g", "s2");
    let reader = world.resume(&reader);
    assert_eq!(
        world.read_frames(&reader),
        ["2 h1", "3 b1", "5 chat", "6 a2", "7 s2"]
    );
    assert_eq!(world.hub.take_stats().replaced, 2);
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn a_value_that_was_sent_is_replaced_until_it_is_acknowledged() {
    let mut world = World::new();
    let reader = world.open_in("reader", &["g"]);
    world.set_value("g", "1");
    assert_eq!(world.read_frames(&reader), ["1 1"]);
    world.set_value("g", "2");
    assert_eq!(world.read_frames(&reader), ["2 2"]);
    assert_eq!(world.hub.take_stats().replaced, 0);
    let reader = world.resume(&reader);
    assert_eq!(world.read_frames(&reader), ["2 2"]);
}

#[test]
fn a_member_that_does_not_get_the_new_value_keeps_the_old_one() {
    let mut world = World::new();
    world.open_in("ann", &["g"]);
    world.open_in("bob", &["g"]);
    world.set_value("g", "1");
    let without_bob = Selection {
        excluded: vec![ConnectionId::new("bob")],
        ..to_group("g")
    };
    world.execute(value_from_app(without_bob, "2")).unwrap();
    assert_eq!(world.outbox_of("ann"), ["2"]);
    assert_eq!(world.outbox_of("bob"), ["1"]);
}

#[test]
fn values_never_fill_an_outbox_or_its_memory() {
    let outbox = OutboxLimits {
        messages_max: 4,
        bytes_max: 100,
    };
    let config = HubConfig {
        outbox,
        ..settings()
    };
    for subprotocol in [Subprotocol::JsonReliable, Subprotocol::Json] {
        let mut world = World::with_config(config.clone(), usize::MAX);
        let mut session = new_session_with_user("reader", subprotocol, "ada");
        session.groups = vec![group("g"), group("h")];
        let reader = world.open_with(session);
        world.send_from_app(to_group("g"), "first");
        let mut peaks = [0; 2];
        for number in 0..1_000 {
            world.set_value("g", &format!("g{number:03}"));
            world.set_value("h", &format!("h{number:03}"));
            let peak = &mut peaks[usize::from(number >= 100)];
            *peak = world.budget.used_bytes().max(*peak);
        }
        assert!(peaks[1] <= peaks[0], "{peaks:?}");
        let frames = world.read_frames(&reader);
        let texts = frames[1..]
            .iter()
            .map(|frame| frame.rsplit(' ').next().unwrap());
        assert_eq!(Vec::from_iter(texts), ["first", "g999", "h999"]);
        assert_eq!(audit_of(&world.hub).imbalance, 0);
    }
}

#[test]
fn a_restored_value_is_still_replaced_but_a_rewound_copy_never() {
    let rule = HistoryRule {
        groups: "g".to_owned(),
        messages_max: 10,
        seconds: 600,
    };
    let rules = Rules {
        history: vec![rule],
        history_bytes_max: 1 << 20,
        ..Rules::default()
    };
    for restart in [World::restart, World::restart_from_checkpoint] {
        let mut world = World::with_rules(rules.clone());
        world.open_in("early", &["g"]);
        world.set_value("g", "1");
        world.set_value("g", "2");
        let late = world.open("late");
        let join = Upstream::JoinGroup {
            group: group("g"),
            ack_id: Some(1),
            rewind: Some("10".into()),
            metadata: Default::default(),
        };
        world.round_trip(&late, join);
        restart(&mut world);
        assert_eq!(world.hub.take_stats().replaced, 0);
        world.set_value("g", "3");
        assert_eq!(world.outbox_of("early"), ["3"]);
        assert_eq!(world.outbox_of("late"), ["1", "2", "3"]);
        assert_eq!(audit_of(&world.hub).imbalance, 0);
    }
}

#[test]
fn a_cluster_replaces_values_once_all_gateways_can_read_that() {
    let mut cluster = Cluster::new(2);
    let mut session = new_session("reader");
    session.groups = vec![group("g")];
    cluster.open_with(B, session);
    let ann = cluster.open(A, "ann");
    let publish_twice = |cluster: &mut Cluster, text: &str| {
        for _ in 0..2 {
            cluster[A].send(&ann, [value("g", text)]);
            let action = value_from_app(to_group("g"), text);
            cluster.execute(A, action).unwrap();
        }
        cluster.expect_equal_folds();
    };
    publish_twice(&mut cluster, "old");
    cluster[A].handle(Input::SetClusterRecordVersion(RECORD_VERSION));
    publish_twice(&mut cluster, "new");
    assert_eq!(
        cluster[B].outbox_of("reader"),
        ["old", "old", "old", "old", "new", "new"]
    );
}
