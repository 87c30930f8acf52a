//! R9 while the log is stalled: the memory that a record will need is reserved when it is proposed.

use super::harness::*;
use crate::hub::{Action, CommandError, CommandOutcome, NewSession, OpenError};
use crate::log::{Audience, FailureCertainty, Permission, Selection};
use crate::wire::{GroupName, Upstream};

const BUDGET_BYTES: usize = 200_000;

fn world() -> World {
    World::with_config(settings(), BUDGET_BYTES)
}

/// Groups that take about a tenth of the budget for each session.
fn groups(set: usize) -> Vec<GroupName> {
    (0..16)
        .map(|n| group(&format!("{set}-{n:0>1000}")))
        .collect()
}

fn joins(set: usize) -> impl Iterator<Item = Upstream> {
    groups(set).into_iter().map(|group| Upstream::JoinGroup {
        group,
        ack_id: None,
        rewind: None,
        metadata: Default::default(),
    })
}

fn add_all(set: usize) -> Action {
    Action::Add {
        selection: Selection::unfiltered(Audience::All),
        groups: groups(set),
        rewind: None,
    }
}

fn expect_nothing_reserved(world: &World) {
    let free_bytes = BUDGET_BYTES - world.budget.state_bytes();
    assert!(
        world.budget.has_capacity_for_state(free_bytes)
            && !world.budget.has_capacity_for_state(free_bytes + 1)
    );
}

/// Commits all appends, then asserts that the budget is nearly full, not exceeded, and that no session was
/// ended.
fn expect_full(world: &mut World) {
    world.commit_all();
    let bytes = world.budget.state_bytes();
    assert!(
        (BUDGET_BYTES * 3 / 4..=BUDGET_BYTES).contains(&bytes),
        "{bytes}"
    );
    assert_eq!(world.ended.len(), 0);
    expect_nothing_reserved(world);
}

#[test]
fn joins_reserve_memory_while_the_log_is_stalled() {
    let mut world = world();
    let clients: Vec<Client> = (0..40).map(|n| world.open(&format!("c{n}"))).collect();
    let late = world.open("late");
    clients
        .iter()
        .for_each(|client| world.send(client, joins(0)));
    let name = "g".repeat(1_024);
    world.send(&late, [join(1, &name)]);
    assert_eq!(world.read_frames(&late), ["ack 1 InternalServerError"]);
    expect_full(&mut world);
    world.close_normally(&clients[0]);
    assert_eq!(world.round_trip(&late, join(1, &name)), ["ack 1"]);
}

#[test]
fn initial_groups_reserve_memory_while_the_log_is_stalled() {
    let mut world = world();
    let new = |n| NewSession {
        groups: groups(n),
        ..new_session(&format!("c{n}"))
    };
    let opens: Vec<_> = (0..40).map(|n| world.request_open(new(n))).collect();
    assert_eq!(
        world.open_results[&opens[39]].as_ref().unwrap_err(),
        &OpenError::AtCapacity
    );
    expect_full(&mut world);
}

#[test]
fn add_commands_reserve_memory_while_the_log_is_stalled() {
    let mut world = world();
    world.open("alice");
    world.open("bob");
    let commands: Vec<_> = (0..10).map(|set| world.command(add_all(set))).collect();
    assert_eq!(
        world.command_results[&commands[9]],
        Err(CommandError::Unavailable)
    );
    expect_full(&mut world);
}

#[test]
fn an_add_command_counts_sessions_that_are_being_opened() {
    let mut world = world();
    for n in 0..40 {
        world.request_open(new_session(&format!("c{n}")));
    }
    let command = world.command(add_all(0));
    assert_eq!(
        world.command_results[&command],
        Err(CommandError::Unavailable)
    );
}

#[test]
fn grants_stop_at_the_memory_budget_and_revocations_do_not() {
    let mut world = world();
    world.open_with(new_session_with_roles("alice", &[]));
    let mut change = |n: usize, allow| {
        world.change_rule(
            "alice",
            Permission::SendToGroup,
            &format!("{n:0>1000}"),
            allow,
        )
    };
    let grants: Vec<_> = (0..400).map(|n| change(n, true)).collect();
    let revocation = change(0, false);
    expect_full(&mut world);
    assert_eq!(
        world.command_results[&grants[399]],
        Err(CommandError::Unavailable)
    );
    assert_eq!(
        world.command_results[&revocation],
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn a_reservation_is_released_on_a_definite_failure_but_not_an_indefinite_one() {
    for certainty in [FailureCertainty::Definite, FailureCertainty::Indefinite] {
        let mut world = world();
        let alice = world.open("alice");
        world.send(&alice, joins(0));
        world.command(add_all(1));
        world.request_open(NewSession {
            groups: groups(2),
            ..new_session("bob")
        });
        for _ in 0..3 {
            world.fail(certainty);
        }
        assert_eq!(
            world.budget.has_capacity_for_state(BUDGET_BYTES * 3 / 4),
            certainty == FailureCertainty::Definite
        );
        world.wait_ms(5_000);
        world.commit_all();
        expect_nothing_reserved(&world);
    }
}
