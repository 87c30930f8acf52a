//! A suspended session gains nothing by the groups that its renewal takes away. Ann is in `a` and `b` by her roles.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::filter::Filter;
use crate::hub::TombstoneLookup;
use crate::log::{Body, ClockOffset, CommandRecord, Permission, Time};

const IN_A: &str = "'a' in groups";
const NOT_IN_A: &str = "not ('a' in groups)";
const ANN: &str = "userId eq 'ann'";
const INTERRUPTIONS: [fn(&mut World); 3] = [|_| {}, RESTARTS[0], RESTARTS[1]];

fn filtered(filter: &str) -> Selection {
    Selection {
        filter: Some(Filter::parse(filter).unwrap()),
        ..Selection::unfiltered(Audience::All)
    }
}

fn addition(filter: &str, name: &str) -> Action {
    Action::Add {
        selection: filtered(filter),
        groups: vec![group(name)],
        rewind: None,
    }
}

impl World {
    fn add_where(&mut self, filter: &str, name: &str) {
        self.execute(addition(filter, name)).unwrap();
    }

    fn remove_where(&mut self, filter: &str, name: &str) {
        let removal = Action::remove(filtered(filter), vec![group(name)]);
        self.execute(removal).unwrap();
    }

    fn open_member(&mut self, first: NewToken) -> Client {
        let ann = self.open_ann(first);
        self.round_trip(&ann, join(1, "a"));
        self.round_trip(&ann, join(2, "b"));
        ann
    }

    fn open_suspended(&mut self) -> Client {
        let ann = self.open_member(token(1, &[JOIN_A, JOIN_B]));
        self.revoke_before(2);
        ann
    }

    /// Renews the session, and returns what its new socket gets. Returns `None` if the session has ended instead.
    fn renewed_with(&mut self, ann: &Client, roles: &[&str]) -> Option<Vec<String>> {
        match self.try_renew(ann, token(2, roles)) {
            Ok(ann) => Some(self.read_texts(&ann)),
            Err(error) => {
                assert_eq!(error, OpenError::Refused);
                assert_eq!(self.hub.token_of(&ann.id), None);
                None
            }
        }
    }
}

/// Runs `steps` on a suspended session that the application has added to `x`. Returns true if a renewal that loses `a` ends
/// the session, also after a restart. Checks that one which loses nothing does not.
fn is_flagged_by(steps: impl Fn(&mut World)) -> bool {
    let renews = |interrupt: fn(&mut World), roles: &[&str]| {
        let mut world = World::new();
        let ann = world.open_suspended();
        world.add_where(ANN, "x");
        steps(&mut world);
        interrupt(&mut world);
        world.renewed_with(&ann, roles).is_some()
    };
    let is_flagged = !renews(INTERRUPTIONS[0], &[JOIN_B]);
    for interrupt in INTERRUPTIONS {
        assert!(renews(interrupt, &[JOIN_A, JOIN_B]));
        assert_eq!(renews(interrupt, &[JOIN_B]), !is_flagged);
    }
    is_flagged
}

#[test]
fn a_filter_on_groups_flags_the_session_that_it_selects() {
    for (filter, expected) in [
        (IN_A, true),
        ("'b' in groups", true),
        ("not ('m' in groups)", true),
        ("substring(userId, 0, 1) in groups", true),
        ("length(groups) gt 2", true),
        (NOT_IN_A, false),
        (ANN, false),
    ] {
        let send = |world: &mut World| world.send_from_app(filtered(filter), "text");
        assert_eq!(is_flagged_by(send), expected, "a send to {filter}");
        let add = |world: &mut World| world.add_where(filter, "y");
        assert_eq!(is_flagged_by(add), expected, "an addition of {filter}");
    }
}

#[test]
fn a_removal_by_a_filter_on_groups_flags_the_session_that_it_selects_or_spares() {
    for (filter, name, expected) in [
        (IN_A, "x", true),
        (NOT_IN_A, "x", true),
        ("'m' in groups", "x", true),
        (NOT_IN_A, "other", false),
        (ANN, "x", false),
        ("userId eq 'bob'", "x", false),
    ] {
        let remove = |world: &mut World| world.remove_where(filter, name);
        assert_eq!(is_flagged_by(remove), expected, "{filter} from {name}");
    }
}

/// Without `a`, the session would have been added to `muted`. So it would have missed the message, or left `x`.
#[test]
fn two_chained_negated_filters_end_the_session() {
    assert!(is_flagged_by(|world| {
        world.add_where(NOT_IN_A, "muted");
        world.send_from_app(filtered("not ('muted' in groups)"), "secret");
    }));
    assert!(is_flagged_by(|world| {
        world.add_where(NOT_IN_A, "muted");
        world.add_where("not ('muted' in groups)", "secret");
    }));
    assert!(is_flagged_by(|world| {
        world.add_where(NOT_IN_A, "muted");
        world.remove_where("'muted' in groups", "x");
    }));
}

#[test]
fn a_lost_right_ends_the_session_even_if_it_has_left_that_group_since() {
    let mut world = World::new();
    let ann = world.open_ann(naming(&["staff"], token(1, &[])));
    world.revoke_before(2);
    world.add_where("'staff' in groups", "secret");
    world.remove_where(ANN, "staff");
    assert_eq!(world.renewed_with(&ann, &[]), None);
    assert!(world.has_ended(EndReason::TokenRevoked));
}

#[test]
fn a_grant_that_was_taken_back_is_a_lost_right() {
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[]));
    world.change_rule("ann", Permission::JoinLeaveGroup, "a", true);
    world.commit_all();
    world.round_trip(&ann, join(1, "a"));
    world.change_rule("ann", Permission::JoinLeaveGroup, "a", false);
    world.revoke_before(2);
    world.add_where(IN_A, "secret");
    assert_eq!(world.renewed_with(&ann, &[]), None);
}

#[test]
fn the_session_that_ends_leaves_a_tombstone() {
    let mut world = World::new();
    let ann = world.open_with(extended(session_with(
        "ann",
        naming(&["a"], token(1, &[SEND])),
    )));
    world.round_trip(&ann, publish(Some(1), "g", "once"));
    world.revoke_before(2);
    world.add_where(IN_A, "secret");
    assert_eq!(world.renewed_with(&ann, &[SEND]), None);
    let lookup = world
        .hub
        .tombstone(&ann.id, Subprotocol::JsonReliable, None, world.now);
    assert!(matches!(lookup, TombstoneLookup::Found(_)), "{lookup:?}");
}

#[test]
fn a_renewal_that_loses_nothing_keeps_everything_and_clears_the_flag() {
    let mut world = World::new();
    let ann = world.open_suspended();
    world.add_where(IN_A, "x");
    world.send_each(&["x1"]);
    world.send_from_app(filtered(IN_A), "filtered");
    let frames = world.renewed_with(&ann, &[JOIN_A, JOIN_B, SEND]).unwrap();
    assert_eq!(frames, ["renewed [a b x]", "x1", "filtered"]);
    assert_eq!(world.renewal_error(&ann, token(3, &[JOIN_B])), None);
}

#[test]
fn what_filters_have_given_before_the_suspension_stays() {
    for interrupt in INTERRUPTIONS {
        let mut world = World::new();
        let ann = world.open_member(token(1, &[JOIN_A, JOIN_B]));
        world.add_where(IN_A, "x");
        world.send_from_app(filtered(IN_A), "filtered");
        world.revoke_before(2);
        world.send_each(&["a1", "x1"]);
        interrupt(&mut world);
        let frames = world.renewed_with(&ann, &[JOIN_B]).unwrap();
        assert_eq!(frames, ["renewed [b x]", "filtered", "x1"]);
    }
}

#[test]
fn a_token_expires_by_the_wall_clock_of_the_gateway_that_writes_the_record() {
    const AHEAD_MS: u64 = 1_000_000;
    let steps: [fn(&mut World); 3] = [
        |world| world.add_where(IN_A, "x"),
        |world| world.remove_where(NOT_IN_A, "b"),
        |world| world.send_from_app(filtered(IN_A), "filtered"),
    ];
    for step in steps {
        for (wait_ms, is_flagged) in [(4999, false), (5000, true)] {
            let mut world = World::new();
            let offset = ClockOffset::new(Time(AHEAD_MS), Time(0));
            world.handle(Input::SetClockOffset(offset));
            let mut first = token(1, &[JOIN_A, JOIN_B]);
            first.token.expires_at = Some(world.now.plus_ms(AHEAD_MS + 5000));
            let ann = world.open_member(first);
            world.wait_ms(wait_ms);
            step(&mut world);
            world.restart();
            assert_eq!(world.renewed_with(&ann, &[]).is_none(), is_flagged);
        }
    }
}

#[test]
fn the_flag_from_a_gateway_whose_clock_is_ahead_ends_a_session_that_has_a_socket() {
    let mut world = World::new();
    let mut first = token(1, &[JOIN_A, JOIN_B]);
    let expires_at = Some(world.now.plus_ms(1_000_000));
    first.token.expires_at = expires_at;
    let ann = world.open_member(first);
    let added = CommandRecord::Added {
        selection: Selection {
            groups_tested_at: expires_at,
            ..filtered(IN_A)
        },
        groups: vec![group("x")],
        rewind: None,
    };
    world.execute(Action::Append(Body::Command(added))).unwrap();
    assert_eq!(world.renewed_with(&ann, &[JOIN_B]), None);
    assert!(world.has_ended(EndReason::TokenExpired));
}

#[test]
fn a_flag_that_overtakes_the_renewal_ends_the_session() {
    let mut world = World::new();
    let ann = world.open_suspended();
    world.command(addition(IN_A, "x"));
    assert_eq!(world.renewed_with(&ann, &[JOIN_B]), None);
}

#[test]
fn a_gateway_that_has_not_seen_the_flag_ends_the_session() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", naming(&["a"], token(1, &[]))));
    cluster.execute(A, revoke("ann", 2)).unwrap();
    let open_id = cluster[B].request_renewal(&ann, token(2, &[]));
    cluster[A].command(addition(IN_A, "x"));
    assert_eq!(cluster.store_next_append(A), ["added x"]);
    cluster.catch_up(A);
    cluster.commit_all();
    cluster.expect_equal_folds();
    let result = cluster[B].open_results.remove(&open_id).unwrap();
    assert_eq!(result.err(), Some(OpenError::Refused));
    assert_eq!(cluster[A].hub.token_of(&ann.id), None);
}

#[test]
fn a_gateway_that_has_not_seen_the_flag_cleared_renews_the_session() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", naming(&["a"], token(1, &[]))));
    cluster.execute(A, revoke("ann", 2)).unwrap();
    cluster.execute(A, addition(IN_A, "x")).unwrap();
    cluster[A].request_renewal(&ann, naming(&["a"], token(2, &[])));
    let open_id = cluster[B].request_renewal(&ann, token(3, &[]));
    cluster.store_next_append(A);
    cluster.commit_all();
    cluster.expect_equal_folds();
    let ann = cluster.take_resumed_client(B, &ann, open_id);
    assert_eq!(cluster[B].read_frames(&ann), ["renewed [x]"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// The reference is a session that has been renewed at once.
    #[test]
    fn a_late_renewal_gives_nothing_that_an_immediate_one_does_not(
        steps in vec((0..5, 0..4usize, any::<bool>(), 2..4usize), 0..6),
    ) {
        const NAMES: [&str; 4] = ["a", "b", "x", "y"];
        let run = |is_late: bool| {
            let mut world = World::new();
            let ann = world.open_suspended();
            if !is_late {
                world.renew(&ann, token(2, &[JOIN_B]));
            }
            for (index, &(kind, tested, is_negated, target)) in steps.iter().enumerate() {
                let not = if is_negated { "not " } else { "" };
                let filter = format!("{not}('{}' in groups)", NAMES[tested]);
                match kind {
                    0 => world.add_where(&filter, NAMES[target]),
                    1 => world.remove_where(&filter, NAMES[target]),
                    2 => world.add_where(ANN, NAMES[target]),
                    3 => world.send_each(&[&format!("{}{index}", NAMES[tested])]),
                    _ => world.send_from_app(filtered(&filter), &format!("f{index}")),
                }
            }
            let frames = world.renewed_with(&ann, &[JOIN_B])?.join(" ");
            let words = frames.split([' ', '[', ']']).map(str::to_owned);
            Some(BTreeSet::from_iter(words))
        };
        if let Some(late) = run(true) {
            let immediate = run(false).unwrap();
            prop_assert!(late.is_subset(&immediate), "{late:?} against {immediate:?}");
        }
    }
}
