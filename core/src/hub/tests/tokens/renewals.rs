//! A renewal takes what the new token does not allow, and nothing else.

use super::*;
use crate::hub::HandlerResponse;
use crate::hub::tests::presence;
use crate::hub::tests::webhooks::event;
use crate::log::{FailureCertainty, HandlerState, Permission, ReserveClass};

fn state(text: &'static str) -> Option<HandlerState> {
    Some(HandlerState(text.into()))
}

fn state_of(world: &World, client: &Client) -> Option<HandlerState> {
    let (state, _) = world.hub.connection_state(&client.id)?;
    Some(state)
}

fn add_ann(world: &mut World, name: &str) {
    let add = Action::Add {
        selection: Selection::unfiltered(Audience::User(UserId::new("ann"))),
        groups: vec![group(name)],
        rewind: None,
    };
    world.execute(add).unwrap();
}

/// Returns a suspended session that has joined `a` and `b`. One message of each was published after the revocation.
fn suspended() -> (World, Client) {
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[JOIN_A, JOIN_B]));
    world.round_trip(&ann, join(1, "a"));
    world.round_trip(&ann, join(2, "b"));
    world.revoke_before(2);
    world.send_each(&["a1", "b1"]);
    assert_eq!(world.read_frames(&ann), ["close 4001"]);
    (world, ann)
}

#[test]
fn what_waits_from_a_lost_group_is_skipped_and_the_rest_arrives() {
    let (mut world, ann) = suspended();
    let ann = world.renew(&ann, token(2, &[JOIN_B]));
    world.send_each(&["a2", "b2"]);
    assert_eq!(world.read_texts(&ann), ["renewed [b]", "b1", "b2"]);
    assert_eq!(world.round_trip(&ann, join(3, "a")), ["ack 3 Forbidden"]);
}

#[test]
fn a_kill_between_the_record_and_its_answer_changes_nothing() {
    for restart in RESTARTS {
        let (mut world, ann) = suspended();
        let open_id = world.request_renewal(&ann, token(2, &[JOIN_B]));
        assert!(!world.open_results.contains_key(&open_id));
        world.commit_all();
        restart(&mut world);
        let logged = world.log.len();
        let ann = world.renew(&ann, token(2, &[JOIN_B]));
        assert_eq!(world.read_texts(&ann), ["renewed [b]", "b1"]);
        assert_eq!(world.log.len(), logged, "an unchanged token renews nothing");
    }
}

#[test]
fn a_renewal_that_cannot_be_stored_leaves_the_old_socket_and_roles() {
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[JOIN_A]));
    let open_id = world.request_renewal(&ann, token(2, &[JOIN_B]));
    world.fail(FailureCertainty::Definite);
    let result = world.open_results.remove(&open_id).unwrap();
    assert_eq!(result.err(), Some(OpenError::Unavailable));
    assert_eq!(world.round_trip(&ann, join(1, "a")), ["ack 1"]);
}

#[test]
fn a_full_log_accepts_only_the_renewal_of_a_suspended_session() {
    let (mut world, ann) = suspended();
    for (issued_at, class) in [(2, ReserveClass::Essential), (3, ReserveClass::Ordinary)] {
        world.renew(&ann, token(issued_at, &[]));
        assert_eq!(world.log.last().unwrap().body.info().class, class);
    }
}

#[test]
fn the_groups_that_tokens_name_are_joined_and_left_and_the_applications_stay() {
    let mut world = World::new();
    let ann = world.open_ann(naming(&["a", "b"], token(1, &[])));
    add_ann(&mut world, "s");
    let ann = world.renew(&ann, naming(&["b", "c"], token(2, &[])));
    world.send_each(&["a1", "b1", "c1", "s1"]);
    assert_eq!(
        world.read_texts(&ann),
        ["renewed [b c s]", "b1", "c1", "s1"]
    );
}

#[test]
fn a_group_that_the_client_has_left_is_not_joined_again_by_a_token_that_still_names_it() {
    let mut world = World::new();
    let ann = world.open_ann(naming(&["a"], token(1, &[JOIN_A])));
    world.round_trip(&ann, leave(1, "a"));
    let ann = world.renew(&ann, naming(&["a"], token(2, &[JOIN_A])));
    assert_eq!(world.read_frames(&ann), ["renewed []"]);
}

#[test]
fn grants_and_denials_of_the_application_outlast_tokens() {
    for restart in RESTARTS {
        let mut world = World::new();
        let ann = world.open_ann(token(1, &[]));
        world.change_rule("ann", Permission::JoinLeaveGroup, "a", true);
        world.change_rule("ann", Permission::JoinLeaveGroup, "b", false);
        world.commit_all();
        world.round_trip(&ann, join(1, "a"));
        restart(&mut world);
        let ann = world.renew(&ann, token(2, &[JOIN]));
        let frames = world.round_trip(&ann, join(2, "b"));
        assert_eq!(frames, ["renewed [a]", "ack 2 Forbidden"]);
        let ann = world.renew(&ann, token(3, &[]));
        assert_eq!(
            world.round_trip(&ann, join(3, "a")),
            ["renewed [a]", "ack 3"]
        );
    }
}

#[test]
fn a_membership_that_rests_on_a_grant_ends_with_the_first_renewal_after_the_grant() {
    for first_roles in [&[][..], &[JOIN_A]] {
        let mut world = World::new();
        let ann = world.open_ann(token(1, first_roles));
        world.change_rule("ann", Permission::JoinLeaveGroup, "a", true);
        add_ann(&mut world, "s");
        world.round_trip(&ann, join(1, "a"));
        let ann = world.renew(&ann, token(2, &[]));
        assert_eq!(world.read_frames(&ann), ["renewed [a s]"]);

        for name in ["a", "s"] {
            world.change_rule("ann", Permission::JoinLeaveGroup, name, false);
        }
        world.revoke_before(3);
        world.send_each(&["a1", "s1"]);
        world.restart_from_checkpoint();
        let ann = world.renew(&ann, token(3, &[]));
        assert_eq!(world.read_texts(&ann), ["renewed [s]", "s1"]);
    }
}

#[test]
fn a_join_that_a_renewal_overtakes_keeps_no_right() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", token(1, &[JOIN_A])));
    cluster[A].send(&ann, [join(1, "a")]);
    let open_id = cluster[B].request_renewal(&ann, token(2, &[]));
    cluster.store_next_append(B);
    assert_eq!(cluster.store_next_append(A), ["ann joined a"]);
    cluster.commit_all();
    let ann = cluster.take_resumed_client(B, &ann, open_id);
    cluster
        .execute(A, send_action(to_group("a"), "a1"))
        .unwrap();
    assert_eq!(cluster[B].read_frames(&ann), ["renewed []"]);
}

#[test]
fn presence_sees_only_real_leaves() {
    let (mut world, watcher) = presence::watched_world(10);
    let ann = world.open_ann(naming(&["g"], token(1, &[])));
    assert_eq!(presence::read(&world, &watcher), ["joined ann 1"]);
    world.revoke_before(2);
    let ann = world.renew(&ann, naming(&["g"], token(2, &[])));
    assert!(presence::read(&world, &watcher).is_empty());
    world.renew(&ann, token(3, &[]));
    assert_eq!(presence::read(&world, &watcher), ["left ann 0"]);
}

#[test]
fn a_watcher_that_loses_its_right_gets_no_more_presence() {
    let (mut world, _) = presence::watched_world(10);
    let ann = world.open_with(session_with("ann", naming(&["g!presence"], token(1, &[]))));
    world.revoke_before(2);
    world.open_in("bob", &["g"]);
    let ann = world.renew(&ann, token(2, &[]));
    world.open_in("cy", &["g"]);
    assert_eq!(world.read_frames(&ann), ["renewed []"]);
}

#[test]
fn a_token_may_name_as_many_groups_as_a_new_session_has() {
    let named = |issued_at, count| NewToken {
        groups: (0..count).map(|n| group(&format!("g{n}"))).collect(),
        ..token(issued_at, &[])
    };
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[]));
    let limit = settings().groups_per_session_max;
    let error = world.renewal_error(&ann, named(2, limit + 1));
    assert_eq!(error, Some(OpenError::TooManyGroups));
    assert_eq!(world.renewal_error(&ann, named(3, limit)), None);
}

#[test]
fn an_event_that_a_renewal_overtakes_sets_its_state_only_if_the_renewal_has_set_none() {
    let interruptions: [fn(&mut World); 3] = [|_| {}, RESTARTS[0], RESTARTS[1]];
    for interrupt in interruptions {
        for (renewed, expected) in [(None, state("old rights")), (state("new"), state("new"))] {
            let mut world = World::new();
            let ann = world.open_ann(token(1, &[]));
            world.send(&ann, [event(Some(1), "e")]);
            let new = NewToken {
                state: renewed,
                ..token(2, &[])
            };
            world.request_renewal(&ann, new);
            world.complete_call(Ok(HandlerResponse {
                reply: None,
                state: state("old rights"),
            }));
            world.commit_all();
            interrupt(&mut world);
            assert_eq!(state_of(&world, &ann), expected);

            let ann = world.resume(&ann);
            world.send(&ann, [event(Some(2), "e")]);
            world.complete_call(Ok(HandlerResponse {
                reply: None,
                state: state("later"),
            }));
            world.commit_all();
            world.restart();
            assert_eq!(state_of(&world, &ann), state("later"));
        }
    }
}

/// Returns a session whose connection state is `admin`.
fn admin() -> NewSession {
    NewSession {
        state: state("admin"),
        ..session_with("ann", token(1, &[]))
    }
}

#[test]
fn only_the_renewal_after_a_revocation_starts_the_state_anew() {
    for restart in RESTARTS {
        for renewed in [None, state("guest"), state("admin")] {
            let mut world = World::new();
            let ann = world.open_with(admin());
            world.renew(&ann, token(2, &[]));
            assert_eq!(state_of(&world, &ann), state("admin"));

            world.revoke_before(3);
            restart(&mut world);
            assert_eq!(state_of(&world, &ann), None);
            let new = NewToken {
                state: renewed.clone(),
                ..token(3, &[])
            };
            world.renew(&ann, new);
            restart(&mut world);
            assert_eq!(state_of(&world, &ann), renewed);
        }
    }
}

#[test]
fn a_response_to_an_event_from_before_the_revocation_sets_no_state() {
    for (first, is_before_renewal) in [(None, false), (state("admin"), false), (None, true)] {
        let mut world = World::new();
        let ann = world.open_with(NewSession {
            state: first,
            ..admin()
        });
        world.send(&ann, [event(Some(1), "e")]);
        world.revoke_before(2);
        if !is_before_renewal {
            world.renew(&ann, token(2, &[]));
        }
        world.complete_call(Ok(HandlerResponse {
            reply: None,
            state: state("admin"),
        }));
        world.commit_all();
        world.renew(&ann, token(2, &[]));
        assert_eq!(state_of(&world, &ann), None);
    }
}

#[test]
fn a_renewal_whose_handler_has_seen_the_state_from_before_the_revocation_is_ignored() {
    for is_renewed_meanwhile in [false, true] {
        let mut cluster = Cluster::new(2);
        let ann = cluster.open_with(A, admin());
        cluster[A].command(revoke("ann", 2));
        cluster.store_next_append(A);
        let (seen, state_renewals) = cluster[B].hub.connection_state(&ann.id).unzip();
        assert_eq!(seen, state("admin"));
        if is_renewed_meanwhile {
            cluster.catch_up(A);
            cluster[A].request_renewal(&ann, token(3, &[]));
            cluster.store_next_append(A);
        }
        let from_old_state = NewToken {
            state: seen,
            state_renewals,
            ..token(2, &[JOIN_A])
        };
        let open_id = cluster[B].request_renewal(&ann, from_old_state);
        cluster.commit_all();
        let result = cluster[B].open_results.remove(&open_id).unwrap();
        assert_eq!(result.err(), Some(OpenError::Unavailable));

        let open_id = cluster[B].request_renewal(&ann, token(2, &[]));
        cluster.commit_all();
        cluster.expect_equal_folds();
        let ann = cluster.take_resumed_client(B, &ann, open_id);
        assert_eq!(state_of(&cluster[B], &ann), None);
    }
}

#[test]
fn a_revocation_suspends_a_renewed_session_and_its_unchanged_token_starts_the_state_anew() {
    let interruptions: [fn(&mut World); 3] = [|_| {}, RESTARTS[0], RESTARTS[1]];
    for interrupt in interruptions {
        for renewed in [None, state("guest")] {
            let mut world = World::new();
            let ann = world.open_with(admin());
            let newer = naming(&["a"], token(3, &[]));
            let ann = world.renew(&ann, newer.clone());
            assert_eq!(world.read_frames(&ann), ["renewed [a]"]);
            assert!(world.hub.keeps_token(&ann.id, 3));

            world.revoke_before(2);
            world.send_each(&["a1"]);
            assert_eq!(world.read_frames(&ann), ["close 4001"]);
            interrupt(&mut world);
            assert_eq!(state_of(&world, &ann), None);
            assert!(!world.hub.keeps_token(&ann.id, 3));
            assert_eq!(world.renewal_error(&ann, token(1, &[])), Some(REVOKED));

            let unchanged = NewToken {
                state: renewed.clone(),
                ..newer
            };
            let ann = world.renew(&ann, unchanged);
            assert_eq!(world.read_texts(&ann), ["renewed [a]", "a1"]);
            assert_eq!(state_of(&world, &ann), renewed);
            assert!(world.hub.keeps_token(&ann.id, 3));
        }
    }
}

#[test]
fn a_renewal_in_flight_carries_no_state_past_a_revocation_that_spares_both_tokens() {
    for is_renewal_first in [false, true] {
        let mut cluster = Cluster::new(2);
        let ann = cluster.open_with(A, admin());
        cluster[A].request_renewal(&ann, token(3, &[]));
        cluster.commit_all();

        let (seen, state_renewals) = cluster[B].hub.connection_state(&ann.id).unzip();
        assert_eq!(seen, state("admin"));
        let from_old_state = NewToken {
            state: seen,
            state_renewals,
            ..token(4, &[])
        };
        let open_id = cluster[B].request_renewal(&ann, from_old_state);
        if is_renewal_first {
            cluster.store_next_append(B);
        }
        cluster[A].command(revoke("ann", 2));
        assert_eq!(cluster.store_next_append(A), ["tokens revoked"]);
        cluster.commit_all();
        assert_eq!(state_of(&cluster[B], &ann), None);
        if !is_renewal_first {
            let result = cluster[B].open_results.remove(&open_id).unwrap();
            assert_eq!(result.err(), Some(OpenError::Unavailable));
        }

        let open_id = cluster[B].request_renewal(&ann, token(4, &[]));
        cluster.commit_all();
        cluster.expect_equal_folds();
        let ann = cluster.take_resumed_client(B, &ann, open_id);
        assert_eq!(cluster[B].read_frames(&ann), ["renewed []"]);
        assert_eq!(state_of(&cluster[B], &ann), None);
    }
}

#[test]
fn a_publish_in_flight_counts_once_if_the_revocation_suspends_its_session_but_spares_its_token() {
    let mut cluster = Cluster::new(2);
    let bob = cluster.open(A, "bob");
    let ann = cluster.open_with(B, admin());
    let open_id = cluster[B].request_renewal(&ann, token(3, &[SEND]));
    cluster.commit_all();
    let ann = cluster.take_resumed_client(B, &ann, open_id);
    assert_eq!(cluster[B].read_frames(&ann), ["renewed []"]);

    cluster[A].command(revoke("ann", 2));
    cluster.store_next_append(A);
    cluster[B].send(&ann, [publish(1, "g", "one")]);
    cluster[B].send(&ann, [publish(2, "g", "two")]);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&ann), ["ack 1", "close 4001"]);

    let open_id = cluster[A].request_renewal(&ann, token(3, &[SEND]));
    cluster.commit_all();
    let ann = cluster.take_resumed_client(A, &ann, open_id);
    cluster[A].send(&ann, [publish(1, "g", "one"), publish(2, "g", "two")]);
    cluster.commit_all();
    assert_eq!(cluster[A].read_texts(&bob), ["one", "two"]);
}
