//! The pools that hubs share: a flood is refused, and bystanders in its hub and in another are not.

use std::sync::Arc;

use super::harness::*;
use super::presence::presence_rules;
use super::presence_events::event_rules;
use crate::hub::{Action, AppendId, HubConfig, OpenError, SocketEnd};
use crate::log::{Rules, SubscriptionSettings, SubscriptionStart};
use crate::session::{Charge, HubId, MemoryBudget, Principal};
use crate::wire::limits::OPEN_STREAMS_MAX;
use crate::wire::{
    HubName, Metadata, StreamAction, StreamId, StreamOptions, Subprotocol, SubscriptionName,
    Upstream,
};

/// Returns two hubs of one process, whose pools for hub-wide state and notifications have their minimum size.
fn two_hubs(config: HubConfig, rules: Rules) -> [World; 2] {
    let budget = Arc::new(MemoryBudget::new(16 << 20));
    ["flooded", "other"].map(|name| {
        let mut world = World::before_first_start(config.clone(), 0);
        world.budget = budget.for_hub(HubId::of(&HubName::new(name).unwrap()));
        world.notify_disconnected = true;
        world.restart();
        world.configure(rules.clone());
        world
    })
}

/// Asserts that a new user and the application can do everything that takes hub-wide state.
#[track_caller]
fn assert_hub_state_is_available(world: &mut World) {
    let bob = world.open_as("bob", "bob");
    assert_eq!(
        world.round_trip(&bob, super::streams::start("s")),
        ["next s 1"]
    );
    assert_eq!(
        world.round_trip(&bob, transaction_with_ids(1, &[("m", "a")])),
        ["ack 1"]
    );
    assert_eq!(world.round_trip(&bob, join(2, "g")), ["ack 2"]);
    let settings = SubscriptionSettings {
        groups: vec!["jobs".to_owned()],
        ..SubscriptionSettings::default()
    };
    let name = SubscriptionName::new("q").unwrap();
    world
        .execute(Action::put_subscription(
            name,
            settings,
            SubscriptionStart::New,
        ))
        .unwrap();
}

/// Sends requests, and commits their batch but none of the records that the hub appends in reaction.
fn commit_only_batch(world: &mut World, client: &Client, requests: Vec<Upstream>) {
    let mut held_back = std::mem::take(&mut world.appends);
    world.send(client, requests);
    while let Some((append, _)) = world.appends.front() {
        if matches!(append, AppendId::Batch { .. }) {
            world.store();
            world.apply();
        } else {
            held_back.extend(world.appends.pop_front());
        }
    }
    world.appends = held_back;
}

#[test]
fn idle_streams_fill_the_pool_for_their_user_alone_until_they_end() {
    let [mut flooded, mut other] = two_hubs(settings(), presence_rules(10));
    let metadata = (0..8).map(|key| (key.to_string(), "x".repeat(1_000)));
    let mut options = StreamOptions::new(group("own"));
    options.metadata = Metadata::new(metadata).unwrap();
    let start = |number: usize| Upstream::Stream {
        stream_id: StreamId::new(&number.to_string()),
        action: StreamAction::Start(Box::new(options.clone())),
        ack_id: None,
    };
    let pool = Arc::clone(flooded.budget.hub_state());
    let mut sessions = Vec::new();
    while pool.used() < pool.capacity() {
        let mallory = flooded.open_as(&format!("m{}", sessions.len()), "mallory");
        flooded.send(&mallory, (0..OPEN_STREAMS_MAX).map(start));
        flooded.commit_all();
        sessions.push(mallory);
    }
    let mallory = flooded.open_as("mallory", "mallory");
    assert_eq!(
        flooded.round_trip(&mallory, start(0)),
        ["closed 0 InternalServerError"]
    );
    assert_hub_state_is_available(&mut flooded);
    assert_hub_state_is_available(&mut other);
    assert_eq!(
        flooded.hub.open_stream_count(),
        sessions.len() * OPEN_STREAMS_MAX + 1
    );
    for session in &sessions[..2] {
        flooded.close_normally(session);
    }
    assert_eq!(flooded.round_trip(&mallory, start(0)), ["next 0 1"]);
    drop((flooded, other));
    assert_eq!(pool.used(), 0);
}

#[test]
fn unsent_presence_messages_are_charged_to_the_user_who_joined() {
    let [mut flooded, mut other] = two_hubs(settings(), presence_rules(10));
    let mallory = flooded.open_as("mallory", "mallory");
    let bob = flooded.open_as("bob", "bob");
    let name = "g".repeat(900);
    for _ in 0..100 {
        let requests = vec![join(None, &name), leave(None, &name)];
        commit_only_batch(&mut flooded, &mallory, requests);
    }
    // Many users, each with less than Mallory, hold the rest of the pool.
    let pool = flooded.budget.hub_state();
    let share = (pool.capacity() - pool.used()).div_ceil(1_024);
    let _others: Vec<Charge> = (0..1_024)
        .map(|user| flooded.budget.account(Principal(user)))
        .map(|account| pool.charge(account, share))
        .collect();
    commit_only_batch(&mut flooded, &mallory, vec![join(1, "g")]);
    assert_eq!(flooded.read_frames(&mallory), ["ack 1 InternalServerError"]);
    commit_only_batch(&mut flooded, &bob, vec![join(1, "g")]);
    assert_eq!(flooded.read_frames(&bob), ["ack 1"]);
    assert_hub_state_is_available(&mut other);
}

#[test]
fn a_flood_of_presence_events_costs_only_its_own_user_a_disconnected_event() {
    let [mut flooded, mut other] = two_hubs(settings(), event_rules("**", true, true));
    let mallory = flooded.open_as("mallory", "mallory");
    let neighbour = flooded.open_as("neighbour", "neighbour");
    let pool = Arc::clone(flooded.budget.notifications());
    let name = "g".repeat(1_000);
    while pool.used() < pool.capacity() {
        let requests = vec![join(None, &name), leave(None, &name)];
        commit_only_batch(&mut flooded, &mallory, requests);
    }
    for number in 0..100 {
        let client = other.open_in(&format!("c{number}"), &["g"]);
        other.close_normally(&client);
    }
    assert_eq!(other.disconnected.len(), 100);
    assert_eq!(other.hub.pending_presence_events(), 200);
    for client in [&mallory, &neighbour] {
        flooded.close(client, SocketEnd::ClosedNormally);
    }
    flooded.commit_all();
    let events = flooded.disconnected.iter();
    let ids = Vec::from_iter(events.map(|event| &event.subject.identity.connection_id));
    assert_eq!(ids, [&neighbour.id]);
}

#[test]
fn sessions_of_invented_users_fill_the_pool_for_their_hub_alone() {
    let config = HubConfig {
        sessions_max: 40,
        ..settings()
    };
    let [mut flooded, mut other] = two_hubs(config, Rules::default());
    for number in 0..40 {
        let name = format!("u{number}");
        let client = flooded.open_as(&name, &name);
        flooded.lose_socket(&client);
    }
    let session = new_session_with_user("last", Subprotocol::JsonReliable, "last");
    assert_eq!(flooded.try_open(session).err(), Some(OpenError::AtCapacity));
    for number in 0..10 {
        let name = format!("u{number}");
        other.open_as(&name, &name);
    }
}

#[test]
fn the_sessions_of_one_user_fill_the_pool_for_that_user_alone() {
    let config = HubConfig {
        sessions_max: 40,
        ..settings()
    };
    let [mut flooded, mut other] = two_hubs(config, Rules::default());
    for number in 0..40 {
        flooded.open_as(&format!("m{number}"), "mallory");
    }
    let session = new_session_with_user("last", Subprotocol::JsonReliable, "mallory");
    assert_eq!(flooded.try_open(session).err(), Some(OpenError::AtCapacity));
    flooded.open_as("bob", "bob");
    other.open_as("carol", "carol");
}
