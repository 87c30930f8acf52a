//! The events `joined` and `left` for event handlers.

use super::cluster::*;
use super::harness::*;
use super::presence::{configured, presence_rules};
use crate::hub::{Action, Input, NewSession, PRESENCE_EVENTS_IN_FLIGHT_MAX};
use crate::log::{Audience, PresenceEventRule, PresenceNotification, Rules, Selection};
use crate::session::Principal;
use crate::wire::Subprotocol;

pub(super) fn event_rules(groups: &str, joined: bool, left: bool) -> Rules {
    let rule = PresenceEventRule {
        groups: groups.to_owned(),
        joined,
        left,
    };
    Rules {
        presence_events: vec![rule],
        ..Rules::default()
    }
}

fn summary(event: &PresenceNotification) -> String {
    format!(
        "{} {} {}",
        event.subject.identity.connection_id,
        event.kind.name(),
        event.group
    )
}

/// Completes the events in flight, and returns their summaries.
fn complete_events(world: &mut World) -> Vec<String> {
    let events = std::mem::take(&mut world.presence_events);
    world.handle(Input::PresenceEventsDone(
        events.iter().map(PresenceNotification::key).collect(),
    ));
    events.iter().map(summary).collect()
}

/// Completes events and commits appends until none is left. Returns the summaries of the events.
fn complete_all(world: &mut World) -> Vec<String> {
    let mut summaries = Vec::new();
    world.commit_all();
    while !world.presence_events.is_empty() {
        summaries.extend(complete_events(world));
        world.commit_all();
    }
    summaries
}

#[test]
fn a_session_has_one_event_in_flight_and_does_not_delay_other_sessions() {
    let mut world = configured(World::new(), event_rules("**", true, true));
    let alice = world.open_in("alice", &["b", "a"]);
    world.open_in("bob", &["a"]);
    world.close_normally(&alice);
    assert!(world.hub.pending_presence_events() == 5);
    assert_eq!(
        complete_events(&mut world),
        ["alice joined a", "bob joined a"]
    );
    for expected in ["alice joined b", "alice left a", "alice left b"] {
        assert_eq!(complete_events(&mut world), [expected]);
    }
    world.commit_all();
    assert_eq!(world.hub.pending_presence_events(), 0);
}

#[test]
fn only_the_events_in_the_rules_are_stored_and_never_those_of_companion_groups() {
    for (rules, expected) in [
        (
            event_rules("**", true, false),
            &["alice joined g", "alice joined h"][..],
        ),
        (event_rules("g**", false, true), &["alice left g"]),
    ] {
        let mut world = configured(
            World::new(),
            Rules {
                presence: presence_rules(10).presence,
                ..rules
            },
        );
        let groups = ["g", "g!presence", "h"].map(group).to_vec();
        let alice = world.open_with(NewSession {
            groups,
            ..new_session("alice")
        });
        world.close_normally(&alice);
        assert!(
            !world.hub.is_idle(),
            "a hub with pending events must not be closed"
        );
        assert_eq!(complete_all(&mut world), expected);
        assert!(world.hub.is_idle());
    }
}

#[test]
fn an_event_is_repeated_with_the_same_id_until_its_completion_is_in_the_log() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let mut world = configured(World::new(), event_rules("**", true, true));
        let offset = world.log.len() as u128;
        world.open_in("alice", &["a", "b"]);
        let first = world.presence_events.clone();
        complete_events(&mut world);
        let second = world.presence_events.clone();
        let ids = [&first, &second].map(|events| events[0].event_id().to_string());
        assert_eq!(
            ids,
            [0, 1].map(|index| (10_u128.pow(21) + 65_536 * offset + index).to_string())
        );
        restart(&mut world);
        assert_eq!(world.presence_events, first);
        complete_events(&mut world);
        world.commit_all();
        restart(&mut world);
        assert_eq!(world.presence_events, second);
    }
}

#[test]
fn ids_do_not_depend_on_the_batches_in_which_a_record_is_applied() {
    let events = |steps_max| {
        let mut world = configured(World::new(), event_rules("**", false, true));
        world.hub.set_fold_steps_max(steps_max);
        for id in ["alice", "bob"] {
            world.open_in(id, &["a", "b", "c"]);
        }
        let selection = Selection::unfiltered(Audience::All);
        world
            .execute(Action::Close {
                selection,
                reason: String::new(),
            })
            .unwrap();
        let (_, chunks) = world.hub.comparable_state().unwrap();
        chunks
            .into_iter()
            .flat_map(|chunk| chunk.presence_events)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        Vec::from_iter(events(1).iter().map(|event| event.index)),
        [0, 1, 2, 0, 1, 2]
    );
    assert_eq!(events(1), events(usize::MAX));
}

#[test]
fn only_the_leader_sends_events_and_a_new_leader_continues() {
    let mut cluster = Cluster::new(3).with_rules(event_rules("**", true, true));
    let alice = cluster.open(C, "alice");
    cluster.move_to(B, &alice);
    assert_eq!(
        [A, B, C].map(|node| cluster[node].presence_events.len()),
        [1, 0, 0]
    );
    cluster.declare_gone(C, A);
    cluster.commit_all();
    assert_eq!(cluster[B].presence_events, cluster[A].presence_events);
    complete_events(&mut cluster[A]);
    assert!(cluster[A].appends.is_empty() && cluster[C].presence_events.is_empty());
    complete_events(&mut cluster[B]);
    cluster.commit_all();
    assert_eq!(cluster[C].hub.pending_presence_events(), 0);
}

#[test]
fn the_events_in_flight_are_limited() {
    let mut world = configured(World::new(), event_rules("**", true, false));
    for number in 0..=PRESENCE_EVENTS_IN_FLIGHT_MAX {
        world.open_in(&format!("c{number}"), &["g"]);
    }
    assert_eq!(
        complete_events(&mut world).len(),
        PRESENCE_EVENTS_IN_FLIGHT_MAX
    );
    assert_eq!(
        complete_all(&mut world),
        [format!("c{PRESENCE_EVENTS_IN_FLIGHT_MAX} joined g")]
    );
}

#[test]
fn only_the_largest_holder_loses_events_and_those_are_its_oldest_that_wait() {
    let mut world = configured(World::new(), event_rules("**", true, false));
    world.open_with(NewSession {
        groups: vec![group("a"), group("b")],
        ..new_session_with_user("bob", Subprotocol::JsonReliable, "bob")
    });
    let alice = world.open_in("alice", &["0", "1", "2", "3"]);
    let pool = world.budget.notifications();
    let account = world.budget.account(Principal::ANONYMOUS);
    let _filler = pool.charge(account, pool.capacity() - pool.used() - 1);
    assert_eq!(world.hub.take_stats().presence_events_dropped, 0);
    world.round_trip(&alice, join(1, "4"));
    assert_eq!(world.hub.take_stats().presence_events_dropped, 1);
    let mut events = complete_all(&mut world);
    events.sort();
    let expected = [
        "alice joined 0",
        "alice joined 2",
        "alice joined 3",
        "alice joined 4",
        "bob joined a",
        "bob joined b",
    ];
    assert_eq!(events, expected);
}

#[test]
fn the_oldest_events_are_dropped_while_their_memory_is_full() {
    let mut world = configured(
        World::with_config(settings(), 16 << 20),
        event_rules("**", true, true),
    );
    let alice = world.open("alice");
    let name = "g".repeat(1_000);
    for _ in 0..2_000 {
        world.send(&alice, [join(None, &name), leave(None, &name)]);
        world.commit_all();
    }
    let dropped = world.hub.take_stats().presence_events_dropped as usize;
    let pool = world.budget.notifications();
    assert!(dropped > 0 && pool.used() < pool.capacity());
    assert_eq!(complete_all(&mut world).len() + dropped, 4_000);
}
