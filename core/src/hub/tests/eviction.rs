//! R9: over the memory budget, the largest principal is refused and evicted first.

use std::sync::Arc;
use std::task::{Context, Waker};

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::sessions::eviction::USAGE_SCAN_STEPS_MAX;
use crate::hub::{Action, CommandOutcome, HubConfig, Input, NewSession, OpenError};
use crate::log::AddressTag;
use crate::log::{Audience, Selection};
use crate::session::{HubId, MemoryBudget, MemoryCharge, OutboxLimits};
use crate::wire::{HubName, Subprotocol};

const BUDGET_BYTES: usize = 1_000_000;

/// Creates hubs that share one memory budget.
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

/// Runs the hubs that have been woken until all are idle.
fn run_until_idle(hubs: &mut [&mut World]) {
    let is_woken = |hub: &World| {
        hub.hub
            .poll_wakeup(&mut Context::from_waker(Waker::noop()))
            .is_ready()
    };
    while let Some(hub) = hubs.iter_mut().find(|hub| is_woken(hub)) {
        hub.handle(Input::Wakeup);
        hub.commit_all();
    }
}

fn member(id: &str, user: &str, name: &str) -> NewSession {
    NewSession {
        groups: vec![group(name)],
        ..new_session_with_user(id, Subprotocol::JsonReliable, user)
    }
}

fn to_group(name: &str) -> Selection {
    Selection::unfiltered(Audience::Group(group(name)))
}

/// Creates a detached session with a backlog of `bytes` that no other session shares.
fn open_detached_with_backlog(world: &mut World, session: NewSession, bytes: usize) {
    let client = world.open_with(session);
    world.lose_socket(&client);
    world.send_from_app(
        Selection::unfiltered(Audience::Connection(client.id)),
        &"x".repeat(bytes),
    );
}

fn evicted_users(world: &World) -> Vec<&str> {
    world
        .ended
        .iter()
        .map(|ended| ended.user_id.as_ref().map_or("", |user| user.as_str()))
        .collect()
}

#[test]
fn subscribers_sharing_a_body_are_not_evicted_for_many_smaller_sessions() {
    for (readers, attackers) in [(20, 1), (1, 1), (20, 200), (1, 200)] {
        let (budget, [mut world]) = hubs();
        for n in 0..20 {
            world.open_with(member(
                &format!("r{n}"),
                &format!("reader{}", n % readers),
                "g",
            ));
        }
        world.send_from_app(to_group("g"), &"x".repeat(100_000));
        for n in 0..200 {
            open_detached_with_backlog(
                &mut world,
                member(
                    &format!("m{n}"),
                    &format!("mallory{}", n % attackers),
                    "own",
                ),
                10_000,
            );
            assert!(budget.used_bytes() <= BUDGET_BYTES);
        }
        assert!(
            evicted_users(&world)
                .iter()
                .all(|user| user.starts_with("mallory")),
            "{readers} {attackers}"
        );
        assert!(
            budget.used_bytes() > BUDGET_BYTES * 7 / 8,
            "one tenant may use the whole budget"
        );
    }
}

#[test]
fn a_principal_cannot_avoid_eviction_by_sharing_messages() {
    let (budget, [mut world]) = hubs();
    open_detached_with_backlog(&mut world, member("b", "bystander", "own"), 100_000);
    for name in (0..40).map(|n| format!("g{n}")) {
        (0..30)
            .for_each(|n| drop(world.open_with(member(&format!("{name}-{n}"), "mallory", &name))));
        world.send_from_app(to_group(&name), &"x".repeat(50_000));
        run_until_idle(&mut [&mut world]);
        assert!(budget.used_bytes() <= BUDGET_BYTES);
    }
    assert!(!evicted_users(&world).contains(&"bystander"));
}

#[test]
fn absent_members_of_a_flooded_group_are_evicted_before_a_smaller_bystander() {
    let (budget, [mut world]) = hubs();
    world.open_with(member("b", "bystander", "own"));
    world.send_from_app(to_group("own"), &"x".repeat(BUDGET_BYTES / 100));
    for n in 0..30 {
        let absent = member(&format!("m{n}"), &format!("member{n}"), "lobby");
        open_detached_with_backlog(&mut world, absent, 1);
    }
    for _ in 0..30 {
        world.send_from_app(to_group("lobby"), &"x".repeat(BUDGET_BYTES / 20));
        run_until_idle(&mut [&mut world]);
    }
    assert!(budget.used_bytes() <= BUDGET_BYTES);
    let evicted = evicted_users(&world);
    assert!(!evicted.is_empty() && !evicted.contains(&"bystander"));
}

#[test]
fn many_small_principals_of_an_idle_hub_are_evicted_before_a_busy_hubs_session() {
    let (budget, [mut idle, mut busy]) = hubs();
    (0..90).for_each(|n| {
        open_detached_with_backlog(
            &mut idle,
            member(&format!("m{n}"), &format!("m{n}"), "own"),
            10_000,
        )
    });
    open_detached_with_backlog(&mut busy, member("b", "bystander", "own"), 250_000);
    run_until_idle(&mut [&mut idle, &mut busy]);
    assert!(busy.ended.is_empty() && budget.used_bytes() <= BUDGET_BYTES);
}

#[test]
fn a_user_in_many_hubs_is_one_principal() {
    let (budget, mut hubs) = hubs::<21>();
    open_detached_with_backlog(&mut hubs[0], member("b", "bystander", "own"), 200_000);
    hubs[1..]
        .iter_mut()
        .for_each(|hub| open_detached_with_backlog(hub, member("m", "mallory", "own"), 50_000));
    run_until_idle(&mut hubs.each_mut());
    assert!(hubs[0].ended.is_empty() && budget.used_bytes() <= BUDGET_BYTES);
}

/// Returns a session without a user, that was opened from `address`.
fn session_from(address: u32, number: u32) -> NewSession {
    let mut session = new_session(&format!("{number}-{address}"));
    session.identity.address = Some(AddressTag::new(address));
    session
}

#[test]
fn an_address_is_still_one_principal_after_a_restart() {
    let (budget, [mut world]) = hubs();
    (0..80).for_each(|n| open_detached_with_backlog(&mut world, session_from(1, n), 10_000));
    world.restart();
    world.hub.budget.reset_limit();
    open_detached_with_backlog(&mut world, session_from(2, 0), 300_000);
    assert!(!world.ended.is_empty() && budget.used_bytes() <= BUDGET_BYTES);
    assert!(
        world
            .ended
            .iter()
            .all(|ended| ended.connection_id.as_str().ends_with('1'))
    );
}

#[test]
fn a_local_subscriber_is_not_evicted_for_small_sessions_on_another_gateway() {
    let mut cluster = Cluster::with_budget(2, settings(), BUDGET_BYTES);
    cluster.open_with(A, member("b", "bystander", "g"));
    cluster[A].command(send_action(to_group("g"), &"x".repeat(100_000)));
    for n in 0..150 {
        let client = cluster.open_with(B, session_from(1, n));
        cluster[B].command(send_action(
            Selection::unfiltered(Audience::Connection(client.id)),
            &"x".repeat(10_000),
        ));
        cluster.commit_all();
        cluster.nodes.iter_mut().for_each(|node| node.wait_ms(200));
    }
    assert!(cluster[A].ended.is_empty() && cluster[A].budget.used_bytes() < BUDGET_BYTES * 9 / 8);
}

#[test]
fn a_user_that_fills_the_budget_with_groups_does_not_lock_out_others() {
    let (budget, [mut flooded, mut other]) = hubs();
    let mut sessions = 0..;
    while let Ok(client) =
        flooded.try_open(member(&format!("m{:?}", sessions.next()), "mallory", "own"))
    {
        flooded.send(&client, (0..99).map(|n| join(n, &format!("{n:0>1000}"))));
        flooded.commit_all();
        flooded.read_frames(&client);
    }
    assert!(budget.state_bytes() > BUDGET_BYTES * 99 / 100);
    for hub in [&mut flooded, &mut other] {
        let client = hub.open_with(member("b", "bystander", "g"));
        hub.send(&client, [join(1, "h"), publish(2, "h", "hello")]);
        hub.commit_all();
        assert_eq!(
            hub.read_frames(&client),
            ["connected", "ack 1", "1 hello", "ack 2"]
        );
        let selection = Selection::unfiltered(Audience::Connection(client.id));
        let command = hub.command(Action::Add {
            selection,
            groups: vec![group("k")],
            rewind: None,
        });
        hub.commit_all();
        assert_eq!(hub.command_results[&command], Ok(CommandOutcome::Executed));
    }
    assert_eq!(
        flooded
            .try_open(member("more", "mallory", "own"))
            .map(|_| ()),
        Err(OpenError::AtCapacity)
    );
    assert!(flooded.ended.is_empty(), "refusing is enough");

    open_detached_with_backlog(&mut other, member("away", "bystander", "own"), 300_000);
    run_until_idle(&mut [&mut flooded, &mut other]);
    assert!(other.ended.is_empty() && !flooded.ended.is_empty());
    assert!(
        evicted_users(&flooded)
            .iter()
            .all(|user| *user == "mallory")
    );
}

#[test]
fn a_fan_out_past_the_hard_limit_refuses_only_the_user_with_the_many_sessions() {
    let (budget, [mut world]) = hubs();
    for n in 0..100 {
        let name = "g".repeat(1_000);
        world.open_with(member(&format!("m{n}"), "mallory", &name));
    }
    // The outboxes of a fan-out, which eviction has not freed yet.
    let mut outboxes = MemoryCharge::new(&world.budget);
    outboxes.set(2 * BUDGET_BYTES);
    let refused = world.try_open(member("more", "mallory", "own"));
    assert_eq!(refused.err(), Some(OpenError::AtCapacity));
    let bystander = world.open_as("b", "bystander");
    assert_eq!(world.round_trip(&bystander, join(1, "g")), ["ack 1"]);
    assert!(budget.used_bytes() >= 2 * BUDGET_BYTES);
}

#[test]
fn a_large_usage_scan_runs_in_batches() {
    const MESSAGES: usize = 2_000;
    let outbox = OutboxLimits {
        messages_max: usize::MAX,
        bytes_max: usize::MAX,
    };
    let mut world = World::with_config(
        HubConfig {
            outbox,
            ..settings()
        },
        8_000_000,
    );
    for n in 0..USAGE_SCAN_STEPS_MAX / MESSAGES + 10 {
        world.open_with(member(&format!("r{n}"), &format!("r{n}"), "g"));
    }
    (0..MESSAGES).for_each(|_| world.send_from_app(to_group("g"), ""));
    open_detached_with_backlog(&mut world, member("z", "mallory", "own"), 6_000_000);
    assert!(world.ended.is_empty());
    world.wait_ms(1);
    world.commit_all();
    assert_eq!(evicted_users(&world), ["mallory"]);
}
