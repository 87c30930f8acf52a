//! R9 while the log stands still: what records will make sessions keep counts from when they are proposed.

use super::harness::*;
use crate::hub::{Action, CommandError, Done, NewSession, OpenError};
use crate::log::{Audience, Certainty, Permission, Selection};
use crate::wire::{GroupName, Upstream};

const BUDGET_BYTES: usize = 200_000;

fn world() -> World {
    World::with(settings(), BUDGET_BYTES)
}

/// Groups that take about a tenth of the budget for each session.
fn groups(set: usize) -> Vec<GroupName> {
    (0..16).map(|n| group(&format!("{set}-{n:0>1000}"))).collect()
}

fn joins(set: usize) -> impl Iterator<Item = Upstream> {
    groups(set).into_iter().map(|group| Upstream::JoinGroup { group, ack_id: None })
}

fn add_all(set: usize) -> Action {
    Action::Add { selection: Selection::whole(Audience::All), groups: groups(set) }
}

fn expect_nothing_reserved(world: &World) {
    let room = BUDGET_BYTES - world.budget.state_bytes();
    assert!(world.budget.has_room_for_state(room) && !world.budget.has_room_for_state(room + 1));
}

/// The log goes on. The budget was used, it was kept, and nobody had to be ended for that.
fn expect_full(world: &mut World) {
    world.settle();
    let bytes = world.budget.state_bytes();
    assert!((BUDGET_BYTES * 3 / 4..=BUDGET_BYTES).contains(&bytes), "{bytes}");
    assert_eq!(world.ended.len(), 0);
    expect_nothing_reserved(world);
}

#[test]
fn clients_that_joined_while_the_log_stood_still_all_saw_the_same_room() {
    let mut world = world();
    let clients: Vec<Client> = (0..40).map(|n| world.open(&format!("c{n}"))).collect();
    let late = world.open("late");
    clients.iter().for_each(|client| world.send(client, joins(0)));
    let name = "g".repeat(1_024);
    world.send(&late, [join(1, &name)]);
    assert_eq!(world.reads(&late), ["ack 1 InternalServerError"]);
    expect_full(&mut world);
    world.leave(&clients[0]);
    assert_eq!(world.ask_for(&late, join(1, &name)), ["ack 1"]);
}

#[test]
fn sessions_that_began_in_groups_while_the_log_stood_still_all_saw_the_same_room() {
    let mut world = world();
    let new = |n| NewSession { groups: groups(n), ..opening(&format!("c{n}")) };
    let opens: Vec<_> = (0..40).map(|n| world.ask(new(n))).collect();
    assert_eq!(world.opened[&opens[39]].as_ref().unwrap_err(), &OpenError::Full);
    expect_full(&mut world);
}

#[test]
fn requests_for_groups_while_the_log_stood_still_all_saw_the_same_room() {
    let mut world = world();
    world.open("alice");
    world.open("bob");
    let commands: Vec<_> = (0..10).map(|set| world.command(add_all(set))).collect();
    assert_eq!(world.done[&commands[9]], Err(CommandError::Unavailable));
    expect_full(&mut world);
}

#[test]
fn a_request_for_groups_did_not_count_sessions_that_were_being_opened() {
    let mut world = world();
    for n in 0..40 {
        world.ask(opening(&format!("c{n}")));
    }
    let command = world.command(add_all(0));
    assert_eq!(world.done[&command], Err(CommandError::Unavailable));
}

#[test]
fn grants_stop_at_the_bound_and_revocations_do_not() {
    let mut world = world();
    world.open_with(opening_as("alice", &[]));
    let mut change =
        |n: usize, allow| world.change_rule("alice", Permission::SendToGroup, &format!("{n:0>1000}"), allow);
    let grants: Vec<_> = (0..400).map(|n| change(n, true)).collect();
    let revocation = change(0, false);
    expect_full(&mut world);
    assert_eq!(world.done[&grants[399]], Err(CommandError::Unavailable));
    assert_eq!(world.done[&revocation], Ok(Done::Executed));
}

#[test]
fn room_is_given_back_when_an_append_has_certainly_failed_and_not_before() {
    for certainty in [Certainty::Definite, Certainty::Indefinite] {
        let mut world = world();
        let alice = world.open("alice");
        world.send(&alice, joins(0));
        world.command(add_all(1));
        world.ask(NewSession { groups: groups(2), ..opening("bob") });
        for _ in 0..3 {
            world.fail(certainty);
        }
        assert_eq!(world.budget.has_room_for_state(BUDGET_BYTES * 3 / 4), certainty == Certainty::Definite);
        world.wait_ms(5_000);
        world.settle();
        expect_nothing_reserved(&world);
    }
}
