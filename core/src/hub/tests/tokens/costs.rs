//! A renewal walks its outbox only if it may lose rights. Its user then pays for that, and nobody else waits.

use super::*;
use crate::hub::state::debts::STEP_COST;
use crate::hub::state::table::VISIT_STEPS;
use crate::hub::tests::presence::presence_rules;
use crate::hub::{HubConfig, LOAD_MAX, NOTIFICATIONS};

const WAITING: usize = 5_000;
const WORKER: &str = "oncewire.subscribe.jobs";

/// Returns sessions of ann with `token`, which must name `g`. Each has `WAITING` messages from there.
fn with_full_outboxes(count: usize, token: &NewToken) -> (World, Vec<Client>) {
    let mut world = World::new();
    let mut clients = Vec::new();
    for n in 0..count {
        clients.push(world.open_with(session_with(&format!("ann{n}"), token.clone())));
    }
    let publisher = world.open("publisher");
    world.send(&publisher, (0..WAITING).map(|_| publish(None, "g", "")));
    world.commit_all();
    (world, clients)
}

fn in_g(id: u64, roles: &[&str]) -> NewToken {
    naming(&["g"], token(id, roles))
}

#[test]
fn a_renewal_walks_its_outbox_once_if_it_may_lose_rights_and_otherwise_not_at_all() {
    let (mut world, clients) = with_full_outboxes(1, &in_g(1, &[JOIN_A, SEND]));
    for (new, walks) in [
        (in_g(2, &[JOIN_A, SEND]), 0),
        (in_g(3, &[JOIN_A]), 0),
        (in_g(4, &[JOIN_A, JOIN_B, WORKER]), 0),
        (in_g(5, &[JOIN_A, JOIN_B]), 1),
        (in_g(6, &[JOIN_A]), 1),
        (in_g(7, &["webpubsub.joinLeaveGroups.a*", JOIN_A]), 0),
        (in_g(8, &["webpubsub.joinLeaveGroups.a*", JOIN_A]), 0),
        (in_g(9, &[JOIN_A]), 1),
        (in_g(10, &[JOIN]), 0),
        (in_g(11, &[]), 1),
        (naming(&["g", "h"], token(12, &[])), 0),
        (naming(&["h"], token(13, &[])), 1),
    ] {
        let id = new.token.id;
        world.request_renewal(&clients[0], new);
        let steps = world.steps_of_next_append();
        assert_eq!(steps / (WAITING * VISIT_STEPS), walks, "token {id}");
        world.commit_all();
    }
    assert_eq!(world.outbox_of("ann0"), NOTHING);
}

#[test]
fn a_user_whose_renewals_walk_much_waits_and_another_user_does_not() {
    let (mut world, clients) = with_full_outboxes(1, &in_g(0, &[JOIN_A]));
    let bob = world.open_as("bob", "bob");
    let in_turn = |id: u64| in_g(id, &[[JOIN_A, JOIN_B][id as usize % 2]]);
    let allowed = (LOAD_MAX / (WAITING * VISIT_STEPS * STEP_COST)) as u64;
    for id in 1..=allowed + 1 {
        world.renew(&clients[0], in_turn(id));
    }
    let error = world.renewal_error(&clients[0], in_turn(allowed + 2));
    let Some(OpenError::Delayed { delay_ms }) = error else {
        panic!("{error:?}");
    };
    world.renew(&bob, token(1, &[]));
    world.wait_ms(delay_ms);
    world.renew(&clients[0], in_turn(allowed + 2));
    assert_eq!(world.outbox_of("ann0").len(), WAITING);
}

/// A renewal is charged only once it has been applied, so all of these would find their user without debt.
#[test]
fn of_a_users_simultaneous_long_walks_only_one_gets_into_the_log() {
    for (role, expected) in [(JOIN_B, 1), (JOIN_A, 5)] {
        let (mut world, clients) = with_full_outboxes(5, &in_g(1, &[JOIN_A]));
        for client in &clients {
            world.request_renewal(client, in_g(2, &[role]));
        }
        assert_eq!(world.pending_record_count(), expected, "{role}");
        world.commit_all();
        for client in &clients[expected..] {
            world.renew(client, in_g(2, &[role]));
        }
    }
}

#[test]
fn renewals_that_are_refused_pay_for_their_checks() {
    let config = HubConfig {
        groups_per_session_max: 1_000,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    let ann = world.open_ann(token(1, &[]));
    let too_many = NewToken {
        groups: (0..5_000).map(|n| group(&format!("g{n}"))).collect(),
        ..token(2, &[])
    };
    let mut errors = (0..30).map(|_| world.renewal_error(&ann, too_many.clone()));
    assert_eq!(errors.next(), Some(Some(OpenError::TooManyGroups)));
    assert!(errors.any(|error| matches!(error, Some(OpenError::Delayed { .. }))));
}

#[test]
fn what_waits_from_a_group_that_was_left_is_skipped_with_its_right() {
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[JOIN_A]));
    world.round_trip(&ann, join(1, "a"));
    world.send_each(&["a1"]);
    world.round_trip(&ann, leave(2, "a"));
    assert_eq!(world.outbox_of("ann"), ["a1"]);
    world.renew(&ann, token(2, &[]));
    assert_eq!(world.outbox_of("ann"), NOTHING);
}

#[test]
fn the_presence_changes_of_renewals_count_against_their_users_rate() {
    const GROUPS: u64 = 100;
    let mut world = World::with_rules(presence_rules(10));
    let ann = world.open_ann(token(0, &[]));
    // Each change of such a group counts as four notifications.
    let groups = Vec::from_iter((0..GROUPS).map(|n| group(&format!("g{n:0>800}"))));
    let in_turn = |id: u64| NewToken {
        groups: groups[..(id % 2 * GROUPS) as usize].to_vec(),
        ..token(id, &[])
    };
    let allowed = NOTIFICATIONS.burst / (4 * GROUPS);
    for id in 1..=allowed + 1 {
        world.renew(&ann, in_turn(id));
    }
    let error = world.renewal_error(&ann, in_turn(allowed + 2));
    assert!(matches!(error, Some(OpenError::Delayed { .. })));
}
