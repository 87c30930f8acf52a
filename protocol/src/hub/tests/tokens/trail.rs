//! A suspended session gains nothing by the groups that its renewal takes away. Ann is in `a` and `b` by her roles.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::filter::Filter;
use crate::hub::features::tokens::session::ClockOffset;
use crate::hub::features::tokens::trail::TRAIL_BYTES_MAX;
use crate::hub::tests::presence;
use crate::log::{Body, CommandRecord, HistoryRule, Rules, Time};

const IN_A: &str = "'a' in groups";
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

    /// Renews the session, and returns what its new socket gets.
    fn renewed_with(&mut self, ann: &Client, roles: &[&str]) -> Vec<String> {
        let ann = self.renew(ann, token(2, roles));
        self.read_texts(&ann)
    }
}

#[test]
fn a_chain_of_joins_that_rests_on_a_lost_group_is_undone_with_its_messages() {
    let cases: [(&[&str], &[&str]); 2] = [
        (&[JOIN_B], &["renewed [b z]", "z1"]),
        (
            &[JOIN_A, JOIN_B],
            &["renewed [a b x y z]", "x1", "y1", "z1", "filtered"],
        ),
    ];
    for interrupt in INTERRUPTIONS {
        for (roles, expected) in cases {
            let mut world = World::new();
            let ann = world.open_suspended();
            world.add_where(IN_A, "x");
            interrupt(&mut world);
            world.add_where("'x' in groups", "y");
            world.add_where("'y' in groups or 'b' in groups", "z");
            world.send_each(&["x1", "y1", "z1"]);
            world.send_from_app(filtered("'y' in groups"), "filtered");
            interrupt(&mut world);
            assert_eq!(world.renewed_with(&ann, roles), expected);
        }
    }
}

#[test]
fn a_join_stays_if_the_token_was_valid_or_the_new_one_gives_the_group() {
    let mut world = World::new();
    let ann = world.open_member(token(1, &[JOIN_A, JOIN_B]));
    world.add_where(IN_A, "x");
    world.revoke_before(2);
    world.add_where(IN_A, "x");
    world.add_where(IN_A, "y");
    world.send_each(&["x1", "y1"]);
    let ann = world.renew(&ann, naming(&["y"], token(2, &[])));
    assert_eq!(world.read_texts(&ann), ["renewed [x y]", "x1", "y1"]);
}

#[test]
fn only_the_messages_from_the_time_of_an_undone_membership_are_skipped() {
    let mut world = World::new();
    let ann = world.open_suspended();
    world.add_where(ANN, "x");
    world.send_each(&["x1"]);
    world.remove_where(ANN, "x");
    world.add_where(IN_A, "x");
    world.remove_where(ANN, "a");
    world.send_each(&["x2"]);
    world.add_where(ANN, "x");
    world.send_each(&["x3"]);
    assert_eq!(world.renewed_with(&ann, &[]), ["renewed [x]", "x1", "x3"]);
}

#[test]
fn a_removal_that_a_lost_group_has_averted_takes_effect() {
    for (roles, expected) in [
        (&[JOIN_B][..], &["renewed [b]", "x1"][..]),
        (&[JOIN_A], &["renewed [a x]", "x1", "x2"]),
    ] {
        let mut world = World::new();
        let ann = world.open_suspended();
        world.add_where(ANN, "x");
        world.send_each(&["x1"]);
        world.remove_where("not ('a' in groups)", "x");
        world.send_each(&["x2"]);
        assert_eq!(world.renewed_with(&ann, roles), expected);
    }
}

#[test]
fn a_filter_that_excludes_another_lost_group_gives_no_message() {
    let mut world = World::new();
    let ann = world.open_member(token(1, &[JOIN]));
    world.revoke_before(2);
    world.send_from_app(filtered("'a' in groups and not ('m' in groups)"), "secret");
    assert_eq!(world.renewed_with(&ann, &[]), ["renewed []"]);
}

#[test]
fn the_rewind_of_an_undone_join_is_skipped() {
    for (role, expected) in [
        (JOIN_B, &["renewed [b]"][..]),
        (JOIN_A, &["renewed [a x]", "x1@2"]),
    ] {
        let mut world = World::new();
        world.configure(Rules {
            history: vec![HistoryRule {
                groups: "x".to_owned(),
                messages_max: 10,
                seconds: 30,
                rewind_on_join: "10".to_owned(),
            }],
            history_bytes_max: 1 << 20,
            ..Rules::default()
        });
        world.execute(send_action(to_group("x"), "x1")).unwrap();
        let ann = world.open_suspended();
        world.add_where(IN_A, "x");
        assert_eq!(world.outbox_of("ann"), ["x1"]);
        assert_eq!(world.renewed_with(&ann, &[role]), expected);
    }
}

#[test]
fn watchers_see_an_undone_join_end_and_an_undone_watcher_sees_nothing() {
    let (mut world, watcher) = presence::watched_world(10);
    let ann = world.open_suspended();
    world.add_where(IN_A, "g");
    world.add_where(IN_A, "g!presence");
    assert_eq!(presence::read(&world, &watcher), ["joined ann 1"]);
    assert_eq!(world.renewed_with(&ann, &[]), ["renewed []"]);
    assert_eq!(presence::read(&world, &watcher), ["left ann 0"]);
}

#[test]
fn a_token_expires_by_the_wall_clock_of_the_gateway_that_adds() {
    const AHEAD_MS: u64 = 1_000_000;
    let mut world = World::new();
    let offset = ClockOffset::new(Time(AHEAD_MS), Time(0));
    world.handle(Input::SetClockOffset(offset));
    let mut first = token(1, &[JOIN_A, JOIN_B]);
    first.token.expires_at = Some(world.now.plus_ms(AHEAD_MS + 5000));
    let ann = world.open_member(first);
    world.wait_ms(4999);
    world.add_where(IN_A, "x");
    world.wait_ms(1);
    world.add_where(IN_A, "y");
    world.restart();
    assert_eq!(world.renewed_with(&ann, &[]), ["renewed [x]"]);
}

#[test]
fn a_trail_follows_the_client_and_a_gateway_whose_clock_is_behind() {
    const JOIN_C: &str = "webpubsub.joinLeaveGroup.c";
    for interrupt in INTERRUPTIONS {
        let mut world = World::new();
        let mut first = token(1, &[JOIN_A, JOIN_B, JOIN_C]);
        let expires_at = Some(world.now.plus_ms(1_000_000));
        first.token.expires_at = expires_at;
        let ann = world.open_member(first);
        // The trail begins with the record of another gateway, by whose clock the token has expired.
        let added = CommandRecord::Added {
            selection: filtered(ANN),
            groups: vec![group("w")],
            rewind: None,
            wall_time: expires_at,
        };
        world.execute(Action::Append(Body::Command(added))).unwrap();
        world.round_trip(&ann, join(3, "c"));
        world.round_trip(&ann, leave(4, "b"));
        world.add_where("'c' in groups", "x");
        world.add_where("not ('b' in groups)", "y");
        world.add_where(IN_A, "z");
        world.send_each(&["x1", "y1", "z1"]);
        interrupt(&mut world);
        let frames = world.renewed_with(&ann, &[JOIN_B, JOIN_C]);
        assert_eq!(frames, ["renewed [c w x y]", "x1", "y1"]);
    }
}

#[test]
fn a_gateway_that_has_not_seen_the_join_renews_without_it() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", naming(&["a"], token(1, &[]))));
    cluster.execute(A, revoke("ann", 2)).unwrap();
    let open_id = cluster[B].request_renewal(&ann, token(2, &[]));
    cluster[A].command(addition(IN_A, "x"));
    assert_eq!(cluster.store_next_append(A), ["added x"]);
    cluster.catch_up(A);
    cluster.commit_all();
    cluster.expect_equal_folds();
    let ann = cluster.take_resumed_client(B, &ann, open_id);
    assert_eq!(cluster[B].read_frames(&ann), ["renewed []"]);
}

#[test]
fn the_join_in_a_record_of_an_older_build_stays() {
    let mut world = World::new();
    let ann = world.open_suspended();
    let added = CommandRecord::Added {
        selection: filtered(IN_A),
        groups: vec![group("x")],
        rewind: None,
        wall_time: None,
    };
    world.execute(Action::Append(Body::Command(added))).unwrap();
    assert_eq!(world.renewed_with(&ann, &[]), ["renewed [x]"]);
}

#[test]
fn a_session_whose_trail_overflows_cannot_be_renewed() {
    let filter = format!("{IN_A} or userId eq '{}'", "u".repeat(16_000));
    let fitting = TRAIL_BYTES_MAX / (filter.len() + 96 + 32 + 1);
    for (count, error) in [(fitting, None), (fitting + 1, Some(OpenError::Refused))] {
        let mut world = World::new();
        let ann = world.open_suspended();
        for _ in 0..count {
            world.add_where(&filter, "x");
        }
        world.restart_from_checkpoint();
        assert_eq!(world.renewal_error(&ann, token(2, &[])), error);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The reference is a session that has been renewed at once. No step here can favour it.
    #[test]
    fn a_late_renewal_gives_what_an_immediate_one_does(steps in vec((0..6, 0..4usize, 0..4usize, 2..4usize), 0..16)) {
        const NAMES: [&str; 4] = ["a", "b", "x", "y"];
        let run = |is_late: bool| {
            let mut world = World::new();
            let ann = world.open_suspended();
            if !is_late {
                world.renew(&ann, token(2, &[JOIN_B]));
            }
            for (index, &(kind, first, second, target)) in steps.iter().enumerate() {
                let operator = ["and", "or"][index % 2];
                let filter = format!("'{}' in groups {operator} '{}' in groups", NAMES[first], NAMES[second]);
                match kind {
                    0 | 1 => world.add_where(&filter, NAMES[target]),
                    2 => world.remove_where(&format!("not ({filter})"), NAMES[target]),
                    3 => world.remove_where(ANN, NAMES[first]),
                    4 => world.send_each(&[&format!("{}{index}", NAMES[first])]),
                    _ => world.send_from_app(filtered(&filter), &format!("f{index}")),
                }
            }
            world.renewed_with(&ann, &[JOIN_B])
        };
        prop_assert_eq!(run(true), run(false));
    }
}
