//! Once a revocation has been answered, an older token allows nothing.

use super::*;
use crate::hub::features::tokens::revocations::REVOKED_USERS_MAX;
use crate::log::{Revocation, RevocationsCheckpoint, UserHash};

#[test]
fn a_revocation_closes_only_the_sockets_of_that_users_older_tokens() {
    let mut world = World::new();
    let old = world.open_ann(naming(&["a"], token(9, &[])));
    let new = world.open_with(session_with("new", naming(&["a"], token(10, &[]))));
    let bob = world.open_as("bob", "bob");
    world.revoke_before(10);
    world.send_each(&["a1"]);
    assert_eq!(world.read_frames(&old), ["close 4001"]);
    assert_eq!(world.read_frames(&new), ["connected", "1 a1"]);
    assert_eq!(world.round_trip(&bob, join(1, "a")), ["ack 1"]);
}

#[test]
fn two_revocations_a_microsecond_apart_both_count_and_an_earlier_time_undoes_nothing() {
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[]));
    world.revoke_before(2);
    assert_eq!(world.read_frames(&ann), ["close 4001"]);
    let new = world.open_with(session_with("new", token(2, &[])));
    world.revoke_before(2);
    assert_eq!(world.read_frames(&new), ["connected"]);
    world.revoke_before(3);
    assert_eq!(world.read_frames(&new), ["close 4001"]);
    world.revoke_before(1);
    assert_eq!(world.opening_error(2), Some(REVOKED));
    assert_eq!(world.opening_error(3), None);
}

#[test]
fn a_token_without_an_issue_time_counts_as_oldest_and_the_error_says_so() {
    let mut world = World::new();
    let undated = |id| session_with(id, NewToken::default());
    let ann = world.open_with(undated("ann"));
    world.revoke_before(1);
    assert_eq!(world.read_frames(&ann).last().unwrap(), "close 4001");
    assert_eq!(
        world.try_open(undated("again")).err(),
        Some(OpenError::Token(TokenRefusal::Undated))
    );
}

#[test]
fn a_restart_forgets_neither_the_revocation_nor_the_suspension() {
    for restart in RESTARTS {
        let mut world = World::new();
        let ann = world.open_ann(token(1, &[]));
        world.revoke_before(5);
        restart(&mut world);
        assert_eq!(world.opening_error(4), Some(REVOKED));
        assert_eq!(world.renewal_error(&ann, token(1, &[])), Some(REVOKED));
        assert_eq!(world.renewal_error(&ann, token(4, &[])), Some(REVOKED));
        assert_eq!(world.renewal_error(&ann, token(5, &[])), None);
    }
}

#[test]
fn a_resume_without_a_token_ends_a_suspended_session() {
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[]));
    world.revoke_before(2);
    world.lose_socket(&ann);
    assert_eq!(world.resume_error(&ann), OpenError::Refused);
    world.commit_all();
    assert!(world.has_ended(EndReason::TokenRevoked));
}

#[test]
fn a_suspended_session_waits_its_usual_time() {
    let mut world = World::new();
    let ann = world.open_ann(token(1, &[]));
    world.revoke_before(2);
    world.lose_socket(&ann);
    world.wait_ms(RETENTION_MS - 1);
    assert_eq!(world.renewal_error(&ann, token(1, &[])), Some(REVOKED));
    assert!(world.ended.is_empty());
    world.wait_ms(1);
    world.commit_all();
    assert!(world.has_ended(EndReason::TokenRevoked));
}

#[test]
fn a_session_that_cannot_resume_ends_with_the_revocation() {
    let mut world = World::new();
    let mut session = session_with("ann", token(1, &[]));
    session.identity.subprotocol = Subprotocol::Json;
    let ann = world.open_with(session);
    world.revoke_before(2);
    assert_eq!(world.read_frames(&ann).last().unwrap(), "close 4001");
    assert_eq!(world.ended[0].reason, Some(EndReason::TokenRevoked));
}

#[test]
fn a_lagging_gateway_opens_no_session_with_the_old_token() {
    let mut cluster = Cluster::new(2);
    cluster[A].command(revoke("ann", 2));
    assert_eq!(cluster.store_next_append(A), ["tokens revoked"]);
    let open_id = cluster[B].request_open(session_with("ann", token(1, &[])));
    assert_eq!(cluster.store_next_append(B), ["ann opened"]);
    cluster.commit_all();
    let result = cluster[B].open_results.remove(&open_id).unwrap();
    assert_eq!(result.err(), Some(REVOKED));
    assert!(cluster[B].hub.sessions.keys_where(|_| true).is_empty());
}

#[test]
fn a_session_that_opens_just_before_the_revocation_is_suspended_although_its_author_did_not_know_it()
 {
    let mut cluster = Cluster::new(2);
    cluster[A].command(revoke("ann", 2));
    let session = session_with("ann", naming(&["a"], token(1, &[])));
    let open_id = cluster[B].request_open(session);
    cluster.store_next_append(B);
    cluster.store_next_append(A);
    cluster[A].command(send_action(to_group("a"), "later"));
    cluster.store_next_append(A);
    cluster.commit_all();
    let attachment = cluster[B].open_results.remove(&open_id).unwrap().unwrap();
    let ann = Client {
        id: crate::wire::ConnectionId::new("ann"),
        attachment,
    };
    let frames = cluster[B].read_frames(&ann);
    assert_eq!(frames.last().unwrap(), "close 4001");
    assert!(!frames.iter().any(|frame| frame.contains("later")));
}

#[test]
fn publishes_that_a_lagging_gateway_appends_are_ignored_and_count_once_in_order_after_a_renewal() {
    let mut cluster = Cluster::new(2);
    let bob = cluster.open(A, "bob");
    let ann = cluster.open_with(B, session_with("ann", token(1, &[SEND])));
    let requests = || [publish(1, "g", "one"), publish(2, "g", "two")];
    cluster[A].command(revoke("ann", 2));
    cluster.store_next_append(A);
    cluster[B].send(&ann, requests());
    assert_eq!(cluster.store_next_append(B).len(), 2);
    cluster.commit_all();
    assert!(cluster[A].read_frames(&bob).is_empty());
    assert_eq!(cluster[B].read_frames(&ann), ["close 4001"]);

    let open_id = cluster[A].request_renewal(&ann, token(2, &[SEND]));
    cluster.commit_all();
    let ann = cluster.take_resumed_client(A, &ann, open_id);
    cluster[A].send(&ann, requests());
    cluster.commit_all();
    assert_eq!(
        cluster[A].read_frames(&ann),
        ["renewed []", "ack 1", "ack 2"]
    );
    assert_eq!(cluster[A].read_texts(&bob), ["one", "two"]);
}

#[test]
fn a_lagging_gateway_renews_nothing_with_a_revoked_token_and_takes_over_nothing() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", naming(&["a"], token(9, &[]))));
    cluster[A].command(revoke("ann", 5));
    cluster.store_next_append(A);
    let open_id = cluster[B].request_renewal(&ann, token(4, &[JOIN]));
    assert_eq!(cluster.store_next_append(B), ["ann renewed"]);
    cluster.commit_all();
    let result = cluster[B].open_results.remove(&open_id).unwrap();
    assert_eq!(result.err(), Some(REVOKED));
    cluster
        .execute(B, send_action(to_group("a"), "a1"))
        .unwrap();
    assert_eq!(cluster[A].read_frames(&ann), ["1 a1"]);
}

#[test]
fn a_lagging_gateway_that_takes_the_revoked_token_for_the_current_one_takes_over_nothing() {
    // The first gateway lags either as a stranger to the session, or as its former holder.
    for opener in [A, B] {
        let mut cluster = Cluster::new(2);
        let ann = cluster.open_with(opener, session_with("ann", token(1, &[])));
        cluster[B].command(revoke("ann", 2));
        cluster.store_next_append(B);
        let renewal = cluster[B].request_renewal(&ann, naming(&["a"], token(2, &[])));
        cluster.store_next_append(B);
        cluster.catch_up(B);
        let renewed = cluster.take_resumed_client(B, &ann, renewal);
        cluster[A].request_renewal(&ann, token(1, &[]));
        assert_eq!(cluster.store_next_append(A), ["ann attached"]);
        cluster
            .execute(B, send_action(to_group("a"), "a1"))
            .unwrap();
        assert_eq!(cluster[B].read_texts(&renewed), ["renewed [a]", "a1"]);
    }
}

#[test]
fn a_lagging_gateway_does_not_end_a_session_that_has_been_renewed_elsewhere() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", token(1, &[])));
    cluster.execute(A, revoke("ann", 2)).unwrap();
    cluster[B].request_renewal(&ann, token(2, &[]));
    cluster.store_next_append(B);
    let open_id = cluster.request_resume(A, &ann);
    cluster.commit_all();
    assert!(cluster[A].open_results[&open_id].is_ok());
}

/// Makes the hub remember as many users as it can. Ann's revocation, of the tokens before 10, is the oldest.
fn fill_revocations(world: &mut World) {
    world.revoke_before(10);
    let mut others = RevocationsCheckpoint::default();
    for number in 1..REVOKED_USERS_MAX {
        others.users.push(Revocation {
            user: UserHash::of(&UserId::new(&number.to_string())),
            issued_before: IssueTime(20),
        });
    }
    world.hub.state.tokens.merge(&others);
}

#[test]
fn a_forgotten_revocation_is_a_floor_for_new_sessions_that_closes_no_socket() {
    let of_bob = |id: &str, token| {
        let mut session = session_with(id, token);
        session.identity.user_id = Some(UserId::new("bob"));
        session
    };
    let mut world = World::new();
    fill_revocations(&mut world);
    let bob = world.open_with(of_bob("bob", token(9, &[SEND])));
    world.execute(revoke("one more", 30)).unwrap();
    assert_eq!(world.hub.state.tokens.len(), REVOKED_USERS_MAX);
    let frames = world.round_trip(&bob, publish(1, "g", "x"));
    assert_eq!(frames, ["connected", "ack 1"]);

    world.restart_from_checkpoint();
    assert_eq!(world.opening_error(9), Some(REVOKED));
    assert_eq!(world.opening_error(10), None);
    assert_eq!(
        world.try_open(of_bob("old", token(9, &[]))).err(),
        Some(REVOKED)
    );
    assert!(
        world
            .try_open(of_bob("undated", NewToken::default()))
            .is_ok()
    );
    assert_eq!(world.renewal_error(&bob, token(9, &[SEND])), None);
}

#[test]
fn the_acks_of_stored_publishes_precede_the_close_but_no_waiting_message_does() {
    for subprotocol in [Subprotocol::JsonReliable, Subprotocol::Json] {
        let mut world = World::new();
        let mut session = session_with("ann", naming(&["a"], token(1, &[SEND])));
        session.identity.subprotocol = subprotocol;
        let ann = world.open_with(session);
        assert_eq!(world.read_frames(&ann), ["connected"]);
        world.send_each(&["a1"]);
        world.send(&ann, [publish(1, "a", "stored")]);
        world.command(revoke("ann", 2));
        world.send(&ann, [publish(2, "a", "ignored")]);
        world.commit_all();
        assert_eq!(world.read_frames(&ann), ["ack 1", "close 4001"]);
    }
}
