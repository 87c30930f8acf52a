//! R9: over the memory budget, the largest principal is refused and evicted first.

use std::sync::Arc;
use std::task::{Context, Waker};

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::shedding::CENSUS_STEPS_MAX;
use crate::hub::{Action, Done, HubSettings, Input, NewSession, OpenError};
use crate::log::{Audience, Selection};
use crate::session::{HubId, MemoryBudget, OutboxLimits, tagged_connection_id};
use crate::wire::{HubName, Subprotocol};

const BUDGET_BYTES: usize = 1_000_000;

/// Hubs of one process.
fn hubs<const N: usize>() -> (Arc<MemoryBudget>, [World; N]) {
    let budget = Arc::new(MemoryBudget::new(BUDGET_BYTES));
    let hub = |n| {
        let mut world = World::before_first_start(settings(), 0);
        world.budget = budget.for_hub(HubId::of(&HubName::new(&format!("hub{n}")).unwrap()));
        world.restart();
        world
    };
    let hubs = std::array::from_fn(hub);
    (budget, hubs)
}

/// Serves the hubs that have been woken, until none is.
fn run(hubs: &mut [&mut World]) {
    let is_woken =
        |hub: &World| hub.shard.poll_acknowledged(&mut Context::from_waker(Waker::noop())).is_ready();
    while let Some(hub) = hubs.iter_mut().find(|hub| is_woken(hub)) {
        hub.handle(Input::Acknowledged);
        hub.settle();
    }
}

fn member(id: &str, user: &str, name: &str) -> NewSession {
    NewSession { groups: vec![group(name)], ..opening_on(id, Subprotocol::JsonReliable, user) }
}

fn to_group(name: &str) -> Selection {
    Selection::whole(Audience::Group(group(name)))
}

/// Leaves a session without a socket, with so many bytes waiting for it alone.
fn hoard(world: &mut World, session: NewSession, bytes: usize) {
    let client = world.open_with(session);
    world.lose(&client);
    world.sends(Selection::whole(Audience::Connection(client.id)), &"x".repeat(bytes));
}

fn evicted_users(world: &World) -> Vec<&str> {
    world.ended.iter().map(|ended| ended.user_id.as_ref().map_or("", |user| user.as_str())).collect()
}

#[test]
fn subscribers_that_shared_a_body_were_evicted_for_many_smaller_sessions() {
    for (readers, attackers) in [(20, 1), (1, 1), (20, 200), (1, 200)] {
        let (budget, [mut world]) = hubs();
        for n in 0..20 {
            world.open_with(member(&format!("r{n}"), &format!("reader{}", n % readers), "g"));
        }
        world.sends(to_group("g"), &"x".repeat(100_000));
        for n in 0..200 {
            hoard(&mut world, member(&format!("m{n}"), &format!("mallory{}", n % attackers), "own"), 10_000);
            assert!(budget.used_bytes() <= BUDGET_BYTES);
        }
        assert!(
            evicted_users(&world).iter().all(|user| user.starts_with("mallory")),
            "{readers} {attackers}"
        );
        assert!(budget.used_bytes() > BUDGET_BYTES * 7 / 8, "one tenant may use the whole budget");
    }
}

#[test]
fn sharing_its_messages_does_not_hide_a_principal() {
    let (budget, [mut world]) = hubs();
    hoard(&mut world, member("b", "bystander", "own"), 100_000);
    for name in (0..40).map(|n| format!("g{n}")) {
        (0..30).for_each(|n| drop(world.open_with(member(&format!("{name}-{n}"), "mallory", &name))));
        world.sends(to_group(&name), &"x".repeat(50_000));
        run(&mut [&mut world]);
        assert!(budget.used_bytes() <= BUDGET_BYTES);
    }
    assert!(!evicted_users(&world).contains(&"bystander"));
}

#[test]
fn an_idle_hub_with_many_small_principals_pays_for_a_busy_one() {
    let (budget, [mut idle, mut busy]) = hubs();
    (0..90).for_each(|n| hoard(&mut idle, member(&format!("m{n}"), &format!("m{n}"), "own"), 10_000));
    hoard(&mut busy, member("b", "bystander", "own"), 250_000);
    run(&mut [&mut idle, &mut busy]);
    assert!(busy.ended.is_empty() && budget.used_bytes() <= BUDGET_BYTES);
}

#[test]
fn a_user_in_many_hubs_is_one_principal() {
    let (budget, mut hubs) = hubs::<21>();
    hoard(&mut hubs[0], member("b", "bystander", "own"), 200_000);
    hubs[1..].iter_mut().for_each(|hub| hoard(hub, member("m", "mallory", "own"), 50_000));
    run(&mut hubs.each_mut());
    assert!(hubs[0].ended.is_empty() && budget.used_bytes() <= BUDGET_BYTES);
}

#[test]
fn an_address_is_still_one_principal_after_a_restart() {
    let (budget, [mut world]) = hubs();
    let from = |address, n: u128| opening(tagged_connection_id(n << 32, address).as_str());
    (0..80).for_each(|n| hoard(&mut world, from(1, n), 10_000));
    world.restart();
    world.shard.budget.take_back();
    hoard(&mut world, from(2, 0), 300_000);
    assert!(!world.ended.is_empty() && budget.used_bytes() <= BUDGET_BYTES);
    assert!(world.ended.iter().all(|ended| ended.connection_id.as_str().ends_with('1')));
}

#[test]
fn a_gateway_evicted_its_subscriber_for_small_sessions_that_another_gateway_held() {
    let mut cluster = Cluster::within(2, settings(), BUDGET_BYTES);
    cluster.open_with(A, member("b", "bystander", "g"));
    cluster[A].command(send(to_group("g"), &"x".repeat(100_000)));
    for n in 0..150 {
        let client = cluster.open_with(B, opening(tagged_connection_id(n << 32, 1).as_str()));
        cluster[B].command(send(Selection::whole(Audience::Connection(client.id)), &"x".repeat(10_000)));
        cluster.settle();
        cluster.nodes.iter_mut().for_each(|node| node.wait_ms(200));
    }
    assert!(cluster[A].ended.is_empty() && cluster[A].budget.used_bytes() < BUDGET_BYTES * 9 / 8);
}

#[test]
fn a_user_that_filled_the_budget_with_groups_locked_everybody_out() {
    let (budget, [mut flooded, mut other]) = hubs();
    let mut sessions = 0..;
    while let Ok(client) = flooded.try_open(member(&format!("m{:?}", sessions.next()), "mallory", "own")) {
        flooded.send(&client, (0..99).map(|n| join(n, &format!("{n:0>1000}"))));
        flooded.settle_across_pause();
        flooded.reads(&client);
    }
    assert!(budget.state_bytes() > BUDGET_BYTES * 99 / 100);
    for hub in [&mut flooded, &mut other] {
        let client = hub.open_with(member("b", "bystander", "g"));
        hub.send(&client, [join(1, "h"), publish(2, "h", "hello")]);
        hub.settle();
        assert_eq!(hub.reads(&client), ["connected", "ack 1", "1 hello", "ack 2"]);
        let selection = Selection::whole(Audience::Connection(client.id));
        let command = hub.command(Action::Add { selection, groups: vec![group("k")] });
        hub.settle();
        assert_eq!(hub.done[&command], Ok(Done::Executed));
    }
    assert_eq!(flooded.try_open(member("more", "mallory", "own")).map(|_| ()), Err(OpenError::Full));
    assert!(flooded.ended.is_empty(), "refusing is enough");

    hoard(&mut other, member("away", "bystander", "own"), 300_000);
    run(&mut [&mut flooded, &mut other]);
    assert!(other.ended.is_empty() && !flooded.ended.is_empty());
    assert!(evicted_users(&flooded).iter().all(|user| *user == "mallory"));
}

#[test]
fn a_large_census_is_taken_in_batches() {
    const MESSAGES: usize = 2_000;
    let outbox = OutboxLimits { messages_max: usize::MAX, bytes_max: usize::MAX };
    let mut world = World::with(HubSettings { outbox, ..settings() }, 8_000_000);
    for n in 0..CENSUS_STEPS_MAX / MESSAGES + 10 {
        world.open_with(member(&format!("r{n}"), &format!("r{n}"), "g"));
    }
    (0..MESSAGES).for_each(|_| world.sends(to_group("g"), ""));
    hoard(&mut world, member("z", "mallory", "own"), 6_000_000);
    assert!(world.ended.is_empty());
    world.wait_ms(1);
    world.settle();
    assert_eq!(evicted_users(&world), ["mallory"]);
}
