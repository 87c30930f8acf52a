//! Presence messages in companion groups.

use serde_json::{Value, json};

use super::cluster::*;
use super::harness::*;
use crate::hub::{AWAY_AFTER_MS, Action, CommandError, HubConfig, Input, NewSession, OpenError};
use crate::log::{Audience, FailureCertainty, PresenceRule, RECORD_VERSION, Rules, Selection};
use crate::session::Principal;
use crate::wire::limits::GROUP_NAME_UTF16_MAX;
use crate::wire::{StreamAction, StreamId, StreamOptions, Subprotocol, Upstream};

/// Returns rules that report the members of `g…` to `g…!`.
pub(super) fn presence_rules(members_max: u32) -> Rules {
    let rule = PresenceRule {
        groups: "g**".to_owned(),
        members_max,
    };
    Rules {
        presence: vec![rule],
        ..Rules::default()
    }
}

/// Gives the world's hub these rules.
pub(super) fn configured(mut world: World, rules: Rules) -> World {
    world.configure(rules);
    world
}

/// Returns the payloads of a client's unread presence messages.
pub(super) fn read_messages(world: &World, client: &Client) -> Vec<Value> {
    let frames = world.read_frames(client);
    frames
        .iter()
        .filter_map(|frame| serde_json::from_str(&frame[frame.find('{')?..]).ok())
        .collect()
}

/// Describes a message as in `joined alice 1`, `present alice bob` or `suspended 3`.
fn summary(message: &Value) -> String {
    let ids = message["members"]
        .as_array()
        .map_or(vec![message], |members| members.iter().collect());
    let ids = ids
        .iter()
        .filter_map(|member| member["connectionId"].as_str().map(str::to_owned));
    let count = message["members"].as_u64().map(|count| count.to_string());
    let words = [message["event"].as_str().unwrap().to_owned()]
        .into_iter()
        .chain(ids)
        .chain(count);
    words.collect::<Vec<_>>().join(" ")
}

pub(super) fn read(world: &World, client: &Client) -> Vec<String> {
    read_messages(world, client).iter().map(summary).collect()
}

/// Returns the summaries of all presence messages that a session has not acknowledged.
pub(super) fn outbox(world: &World, id: &str) -> Vec<String> {
    world
        .outbox_of(id)
        .iter()
        .map(|json| summary(&serde_json::from_str(json).unwrap()))
        .collect()
}

pub(super) fn session_in(id: &str, name: &str) -> NewSession {
    NewSession {
        groups: vec![group(name)],
        ..new_session(id)
    }
}

/// Returns a world with presence, and a session `w` that watches the empty group `g`.
pub(super) fn watched_world(members_max: u32) -> (World, Client) {
    let mut world = configured(World::new(), presence_rules(members_max));
    let watcher = world.open_with(session_in("w", "g!presence"));
    assert_eq!(read(&world, &watcher), ["present"]);
    (world, watcher)
}

fn everyone() -> Selection {
    Selection::unfiltered(Audience::All)
}

#[test]
fn a_watcher_gets_the_list_after_its_ack_and_then_each_change() {
    let mut world = configured(World::new(), presence_rules(10));
    let ann = new_session_with_user("ann", Subprotocol::JsonReliable, "A\"nn");
    world.open_with(NewSession {
        groups: vec![group("g")],
        ..ann
    });
    let watcher = world.open("w");
    let bob = world.open("bob");
    let at = world.log.len();
    let list = format!(
        r#"1 {{"event":"present","at":{at},"members":[{{"connectionId":"ann","userId":"A\"nn"}}]}}"#
    );
    assert_eq!(
        world.round_trip(&watcher, join(1, "g!presence")),
        ["ack 1", &list]
    );
    for (request, event, members) in [(join(1, "g"), "joined", 2), (leave(2, "g"), "left", 1)] {
        let at = world.log.len();
        world.round_trip(&bob, request);
        let expected = json!({"event": event, "at": at, "connectionId": "bob", "userId": null, "members": members});
        assert_eq!(read_messages(&world, &watcher), [expected]);
        assert_eq!(
            world.log.len(),
            at + 2,
            "one record for the change, and one for the message"
        );
    }
    assert!(world.outbox_of("ann").is_empty() && audit_of(&world.hub).imbalance == 0);
}

#[test]
fn a_watcher_that_is_owed_the_same_list_twice_gets_it_once() {
    let mut world = configured(World::new(), presence_rules(10));
    let watcher = world.open("w");
    world.send(
        &watcher,
        [
            join(1, "g!presence"),
            leave(2, "g!presence"),
            join(3, "g!presence"),
        ],
    );
    world.commit_all();
    assert_eq!(read(&world, &watcher), ["present"]);
}

#[test]
fn only_real_changes_of_watched_groups_cost_a_record() {
    let (mut world, watcher) = watched_world(10);
    let alice = world.open_in("alice", &["g"]);
    assert_eq!(read(&world, &watcher), ["joined alice 1"]);
    let requests = [join(1, "g"), leave(2, "g2"), join(3, "other")];
    let records = world.log.len() + requests.len();
    world.send(&alice, requests);
    world.commit_all();
    world.lose_socket(&alice);
    world.resume(&alice);
    assert_eq!((world.log.len(), world.appends.len()), (records, 0));
    assert_eq!(read(&world, &watcher), NOTHING);
}

#[test]
fn watching_needs_the_permission_for_the_companion_group() {
    let (mut world, _) = watched_world(10);
    let alice = world.open_with(new_session_with_roles(
        "alice",
        &["webpubsub.joinLeaveGroup.g"],
    ));
    assert_eq!(
        world.round_trip(&alice, join(1, "g!presence")),
        ["connected", "ack 1 Forbidden"]
    );
}

#[test]
fn no_way_leads_into_a_companion_group_that_no_rule_reports_to() {
    for (rules, name) in [
        (Rules::default(), "g!presence"),
        (presence_rules(10), "other!presence"),
        (presence_rules(10), "g!presence!presence"),
    ] {
        let mut world = World::with_rules(rules);
        let alice = world.open("alice");
        let records = world.log.len();
        assert_eq!(
            world.round_trip(&alice, join(1, name)),
            ["ack 1 BadRequest"]
        );
        let opened = world.try_open(session_in("bob", name));
        assert_eq!(opened.err(), Some(OpenError::NoPresenceRule));
        let added = world.execute(Action::Add {
            selection: everyone(),
            groups: vec![group("h"), group(name)],
            rewind: None,
        });
        assert_eq!(added, Err(CommandError::NoPresenceRule));
        assert_eq!(world.log.len(), records, "{name}");
    }
}

#[test]
fn a_watcher_outlasts_its_rule_and_can_leave() {
    let (mut world, watcher) = watched_world(10);
    let mut rules = presence_rules(10);
    rules.presence[0].groups = "h".to_owned();
    world.configure(rules.clone());
    world.configure(presence_rules(10));
    assert_eq!(read(&world, &watcher), ["present"]);
    world.configure(rules);
    assert_eq!(
        world.round_trip(&watcher, leave(1, "g!presence")),
        ["ack 1"]
    );
}

#[test]
fn every_way_into_and_out_of_a_group_is_reported() {
    let (mut world, watcher) = watched_world(10);
    let mut unreliable = session_in("d", "g");
    unreliable.identity.subprotocol = Subprotocol::Json;
    let [a, b, _, _] = [
        session_in("a", "g"),
        session_in("b", "g"),
        session_in("c", "g"),
        unreliable,
    ]
    .map(|session| world.open_with(session));
    world
        .execute(Action::Add {
            selection: everyone(),
            groups: vec![group("g")],
            rewind: None,
        })
        .unwrap();
    assert_eq!(
        read(&world, &watcher),
        [
            "joined a 1",
            "joined b 2",
            "joined c 3",
            "joined d 4",
            "joined w 5"
        ]
    );
    world
        .execute(Action::remove(to_group("g!presence"), vec![group("g")]))
        .unwrap();
    world.close_normally(&a);
    world.lose_socket(&b);
    world.wait_ms(AWAY_AFTER_MS);
    world.commit_all();
    world.wait_ms(RETENTION_MS);
    world.commit_all();
    let selection =
        Selection::unfiltered(Audience::Connection(crate::wire::ConnectionId::new("c")));
    world
        .execute(Action::Close {
            selection,
            reason: String::new(),
        })
        .unwrap();
    world.restart();
    world.commit_all();
    assert_eq!(
        outbox(&world, "w")[6..],
        [
            "left w 4", "left a 3", "away b 3", "left b 2", "left c 1", "left d 0"
        ]
    );
}

#[test]
fn changes_during_an_append_share_the_next_record_and_keep_their_order_across_failures() {
    let (mut world, watcher) = watched_world(10);
    let alice = world.open("alice");
    world.send(&alice, [join(1, "g")]);
    world.store();
    world.apply();
    world.fail(FailureCertainty::Definite);
    world.send(&alice, [leave(2, "g"), join(3, "g")]);
    world.commit_all();
    assert_eq!(read(&world, &watcher), NOTHING);
    world.wait_ms(100);
    world.fail_but_store();
    world.wait_ms(100);
    world.commit_all();
    assert_eq!(
        read(&world, &watcher),
        ["joined alice 1", "left alice 0", "joined alice 1"]
    );
    assert!(
        world
            .record_summaries()
            .ends_with(&["presence 1", "presence 1", "presence 2"].map(String::from))
    );
}

#[test]
fn a_crash_before_or_after_the_record_of_a_message_delivers_it_once() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        for is_stored in [false, true] {
            let (mut world, _) = watched_world(10);
            world.request_open(session_in("alice", "g"));
            for _ in 0..1 + usize::from(is_stored) {
                world.store();
                world.apply();
            }
            for _ in 0..2 {
                restart(&mut world);
                world.commit_all();
            }
            assert_eq!(outbox(&world, "w"), ["present", "joined alice 1"]);
        }
    }
}

#[test]
fn a_new_leader_sends_what_the_old_one_has_not_and_the_old_ones_late_record_is_ignored() {
    let mut cluster = Cluster::new(3).with_rules(presence_rules(10));
    let watcher = cluster.open_with(C, session_in("w", "g!presence"));
    let alice = cluster.open(B, "alice");
    let alice = cluster.move_to(C, &alice);
    cluster[C].send(&alice, [leave(1, "g")]);
    cluster.store_next_append(C);
    cluster.catch_up_all();
    assert_eq!([A, B, C].map(|node| cluster[node].appends.len()), [1, 0, 0]);
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.commit_all();
    assert!(
        cluster
            .record_summaries_since(0)
            .ends_with(&["presence 1", "presence 1"].map(String::from))
    );
    assert_eq!(
        read(&cluster[C], &watcher),
        ["joined alice 1", "left alice 0"]
    );
}

#[test]
fn a_late_record_of_a_leader_that_has_resigned_is_ignored_even_if_it_leads_again() {
    let mut cluster = Cluster::new(2).with_rules(presence_rules(10));
    let watcher = cluster.open_with(B, session_in("w", "g!presence"));
    let alice = cluster.open(B, "alice");
    cluster[B].send(&alice, [leave(1, "g")]);
    cluster.store_next_append(B);
    cluster.catch_up_all();
    cluster.resign(A, B);
    cluster.catch_up_all();
    assert_eq!(cluster.store_next_append(B), ["presence 1"]);
    cluster.resign(B, A);
    assert_eq!(cluster.store_next_append(A), ["presence 1"]);
    cluster.commit_all();
    cluster.open(B, "bob");
    assert_eq!(
        read(&cluster[B], &watcher),
        ["joined alice 1", "left alice 0", "joined bob 1"]
    );
}

#[test]
fn a_group_is_suspended_once_above_its_limit_and_resumed_with_a_list_below_it() {
    let (mut world, watcher) = watched_world(2);
    let [a, b, c, _] = ["a", "b", "c", "d"].map(|id| world.open_in(id, &["g"]));
    assert_eq!(
        read(&world, &watcher),
        ["joined a 1", "joined b 2", "suspended 3"]
    );
    let late = world.open_with(session_in("late", "g!presence"));
    assert_eq!(
        read_messages(&world, &late),
        [json!({"event": "suspended", "members": 4})]
    );
    let records = world.log.len();
    world.close_normally(&a);
    assert_eq!(
        world.log.len(),
        records + 1,
        "a suspended group costs no records"
    );

    world.restart_from_checkpoint();
    world.commit_all();
    for member in [b, c] {
        let member = world.resume(&member);
        world.close_normally(&member);
    }
    assert_eq!(
        outbox(&world, "w")[3..],
        ["suspended 3", "resumed", "present d"]
    );
    assert_eq!(
        outbox(&world, "late"),
        ["suspended 4", "resumed", "present d"]
    );
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "presence 1",
        "the watchers share one list"
    );
}

#[test]
fn new_watchers_learn_that_a_group_is_suspended_even_if_the_rules_change_first() {
    let (mut world, _) = watched_world(1);
    for id in ["a", "b", "c", "d"] {
        world.open_in(id, &["g"]);
    }
    let watchers = ["first", "second"].map(|id| world.open(id));
    for watcher in &watchers {
        world.send(watcher, [join(1, "g!presence")]);
    }
    world.configure(presence_rules(2));
    for watcher in &watchers {
        assert_eq!(read(&world, watcher), ["suspended 4"]);
    }
}

#[test]
fn a_group_that_shrinks_just_before_a_crash_is_resumed_by_the_next_boot() {
    let (mut world, _) = watched_world(1);
    let [a, _] = ["a", "b"].map(|id| world.open_in(id, &["g"]));
    world.send(&a, [leave(1, "g")]);
    world.store();
    world.restart();
    world.commit_all();
    assert_eq!(
        outbox(&world, "w")[2..],
        ["suspended 2", "resumed", "present b"]
    );
}

#[test]
fn a_group_whose_list_would_not_fit_a_message_is_suspended() {
    let world = World::with_config(
        HubConfig {
            response_bytes_max: 1_000,
            ..settings()
        },
        usize::MAX,
    );
    let mut world = configured(world, presence_rules(10));
    let watcher = world.open_with(session_in("w", "g!presence"));
    let large = world.open_with(new_session_with_user(
        "large",
        Subprotocol::JsonReliable,
        &"u".repeat(1_000),
    ));
    world.send(&large, [join(1, "g"), leave(2, "g")]);
    world.commit_all();
    assert_eq!(read(&world, &watcher), ["present"]);
    world.round_trip(&large, join(3, "g"));
    world.round_trip(&large, leave(4, "g"));
    assert_eq!(
        read(&world, &watcher),
        ["suspended 1", "resumed", "present"]
    );
}

#[test]
fn a_group_whose_companion_name_would_be_too_long_has_no_messages() {
    let (mut world, _) = watched_world(10);
    let alice = world.open_in("alice", &[&"g".repeat(GROUP_NAME_UTF16_MAX)]);
    assert_eq!(world.record_summaries().last().unwrap(), "presence 0");
    assert_eq!(world.round_trip(&alice, join(1, "g")), ["ack 1"]);
}

#[test]
fn new_rules_give_existing_watchers_a_list_and_removed_rules_leave_nothing_behind() {
    let (mut world, watcher) = watched_world(10);
    world.configure(Rules::default());
    let [a, _] = ["a", "b"].map(|id| world.open_in(id, &["g"]));
    for (members_max, expected) in [
        (2, "present a b"),
        (1, "suspended 2"),
        (3, "resumed"),
        (1, "suspended 2"),
    ] {
        world.configure(presence_rules(members_max));
        assert_eq!(read(&world, &watcher)[0], expected);
    }
    world.configure(Rules::default());
    world.close_normally(&a);
    assert_eq!(
        (read(&world, &watcher), world.budget.hub_state().used()),
        (Vec::new(), 0)
    );
}

#[test]
fn joins_are_refused_while_the_memory_for_presence_messages_is_full() {
    let mut world = configured(World::with_config(settings(), 64 << 20), presence_rules(10));
    let alice = world.open("alice");
    world.send(&alice, [join(1, "g")]);
    world.store();
    world.apply();
    // Alice and the application are the largest holders.
    let capacity = world.budget.hub_state().capacity();
    let _alice = world.fill_hub_state(Principal::ANONYMOUS, capacity / 2);
    let _application = world.fill_hub_state(Principal::APPLICATION, capacity);
    let add = world.command(Action::Add {
        selection: everyone(),
        groups: vec![group("g2")],
        rewind: None,
    });
    assert_eq!(world.command_results[&add], Err(CommandError::Unavailable));
    assert_eq!(
        world.round_trip(&alice, join(2, "g2")),
        ["ack 1", "ack 2 InternalServerError"]
    );
    assert_eq!(
        world.round_trip(&alice, join(2, "g2")),
        ["ack 2"],
        "the first message has been sent"
    );
}

#[test]
fn a_record_holds_at_most_1000_notifications() {
    let config = HubConfig {
        groups_per_session_max: 2_000,
        ..settings()
    };
    let mut world = configured(World::with_config(config, usize::MAX), presence_rules(10));
    let groups = (0..1_001)
        .map(|number| group(&format!("g{number}")))
        .collect();
    world.open_with(NewSession {
        groups,
        ..new_session("alice")
    });
    assert!(
        world
            .record_summaries()
            .ends_with(&["presence 1000", "presence 1"].map(String::from))
    );
}

#[test]
fn a_client_cannot_forge_presence_messages() {
    let (mut world, watcher) = watched_world(10);
    let forger = world.open("forger");
    assert_eq!(
        world.round_trip(&forger, publish(1, "g!presence", "x")),
        ["ack 1 Forbidden"]
    );
    let both = transaction(2, &[("g", "x"), ("g!presence", "x")], None);
    assert_eq!(world.round_trip(&forger, both), ["ack 2 Forbidden"]);
    let action = StreamAction::Start(Box::new(StreamOptions::new(group("g!presence"))));
    let start = Upstream::Stream {
        stream_id: StreamId::new("s"),
        action,
        ack_id: None,
    };
    assert_eq!(world.round_trip(&forger, start), ["closed s Forbidden"]);
    assert_eq!(
        world.round_trip(&forger, publish(3, "unwatched!presence", "x")),
        ["ack 3"]
    );

    let raw = world.open_with(new_session_with_user("raw", Subprotocol::Raw, "u"));
    assert!(
        world
            .round_trip(&raw, publish(None, "g!presence", "x"))
            .concat()
            .starts_with("close")
    );
    world.send_from_app(to_group("g!presence"), "from the application");
    assert_eq!(world.read_frames(&watcher), ["2 from the application"]);
}

#[test]
fn a_hidden_session_is_refused_while_a_gateway_would_show_it() {
    let hidden = || new_session_with_roles("hidden", &["oncewire.hidden"]);
    let mut cluster = Cluster::new(2);
    let open = cluster[A].request_open(hidden());
    cluster.commit_all();
    let refusal = cluster[A].open_results.remove(&open).unwrap().err();
    assert_eq!(refusal, Some(OpenError::Unavailable));

    cluster[A].handle(Input::SetClusterRecordVersion(RECORD_VERSION));
    cluster.open_with(A, hidden());
}

#[test]
fn a_hidden_session_gets_messages_and_may_watch_but_is_in_no_list() {
    let mut world = configured(World::new(), presence_rules(10));
    let watcher = world.open_with(NewSession {
        groups: vec![group("g!presence")],
        ..new_session("watcher")
    });
    world.open_in("ann", &["g"]);
    world.commit_all();
    world.read_frames(&watcher);
    let hidden = world.open_with(NewSession {
        groups: vec![group("g"), group("g!presence")],
        ..new_session_with_roles("hidden", &["oncewire.hidden"])
    });
    world.commit_all();
    assert_eq!(summary(&read_messages(&world, &hidden)[0]), "present ann");
    assert_eq!(read_messages(&world, &watcher), Vec::<Value>::new());

    world.restart_from_checkpoint();
    world.send_from_app(to_group("g"), "hello");
    assert!(world.outbox_of("hidden").contains(&"hello".to_owned()));
    assert_eq!(world.hub.list_members(&group("g"), None, 9).len(), 1);
    let late = world.open_with(NewSession {
        groups: vec![group("g!presence")],
        ..new_session("late")
    });
    world.commit_all();
    assert_eq!(summary(&read_messages(&world, &late)[0]), "present ann");
}
