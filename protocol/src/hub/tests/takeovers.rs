//! What went wrong when sessions, or the lead, passed from one gateway to another.

use super::cluster::*;
use super::harness::*;
use crate::hub::holding::RELEASES_PER_RECORD_MAX;
use crate::hub::{Action, CommandError, Done, Holds, HubSettings, Input};
use crate::log::{Audience, Body, Certainty, EndReason, IdempotencyKey, RequestName, Selection};
use crate::session::OutboxLimits;

fn with_handlers(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    cluster.nodes.iter_mut().for_each(|node| node.handle(Input::TakesDisconnected(true)));
    cluster
}

fn ends_told(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.disconnected.len()).collect()
}

/// A client comes to B, and A has not read of it.
fn move_unnoticed(cluster: &mut Cluster, client: &Client) -> Client {
    let open = cluster.come(B, client);
    cluster.land(B);
    cluster.read(B);
    cluster.attached(B, client, open)
}

#[test]
fn a_gateway_that_lagged_let_a_request_overtake_one_of_an_older_socket() {
    let mut cluster = Cluster::new(2);
    let (alice, bob) = (cluster.open(A, "alice"), cluster.open(B, "bob"));
    let at_b = move_unnoticed(&mut cluster, &alice);
    cluster[B].send(&at_b, [publish(1, "g", "first")]);
    let back = cluster[A].resume(&alice);
    cluster[A].send(&back, [publish(2, "g", "second")]);
    cluster.settle();
    assert_eq!(cluster[B].reads(&at_b), ["cut"]);
    assert_eq!(cluster[A].reads(&back), ["1 second", "ack 2"]);
    assert_eq!(cluster[B].reads(&bob), ["1 second"], "the request of the older socket is not executed");
}

#[test]
fn simultaneous_resumes_leave_exactly_one_socket_in_any_order() {
    const RESUMES: usize = 4;
    for seed in 0..2_000 {
        let mut rolls = (0_u64..).map(|n| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed));
        let mut below = |bound: u64| (rolls.next().unwrap() % bound) as usize;
        let mut cluster = Cluster::new(3);
        let alice = cluster.open(A, "alice");
        let mut opens = Vec::new();
        while opens.len() < RESUMES {
            match (below(3), below(4)) {
                (node, 0) => opens.push((node, cluster.come(node, &alice))),
                (node, 1) if cluster[node].waiting() > 0 => drop(cluster.land(node)),
                (node, _) => cluster.read(node),
            }
        }
        cluster.settle();
        let mut alive = 0;
        for (node, open) in opens {
            let Ok(attachment) = cluster[node].opened.remove(&open).unwrap() else { continue };
            let socket = Client { id: alice.id.clone(), attachment };
            if cluster[node].reads(&socket) != ["cut"] {
                alive += 1;
                cluster[node].send(&socket, [publish(1, "g", "alive")]);
                cluster.settle();
                assert_eq!(cluster[node].reads(&socket), ["1 alive", "ack 1"], "seed {seed}");
            }
        }
        assert_eq!(alive, 1, "seed {seed}");
    }
}

#[test]
fn an_unconfirmed_socket_does_not_repeat_an_ack_that_another_gateway_gave() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    cluster[A].send(&alice, [publish(1, "other", "once")]);
    let at_b = move_unnoticed(&mut cluster, &alice);
    cluster.land(A);
    cluster.read(B);
    assert_eq!(cluster[B].reads(&at_b), ["ack 1"]);
    let back = cluster[A].resume(&alice);
    cluster[A].send(&back, [publish(2, "other", "next")]);
    cluster.settle();
    assert_eq!(cluster[A].reads(&back), ["ack 2"]);
}

#[test]
fn an_unconfirmed_socket_is_cut_if_its_record_fails() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let at_a = cluster[A].resume(&alice);
    cluster[A].send(&at_a, [publish(1, "g", "dropped")]);
    let at_b = move_unnoticed(&mut cluster, &alice);
    cluster.read(A);
    cluster[A].fail(Certainty::Definite);
    cluster[B].send(&at_b, [publish(2, "g", "here")]);
    cluster.settle();
    assert_eq!(cluster[A].reads(&at_a), ["cut"]);
    assert_eq!(cluster[B].reads(&at_b), ["1 here", "ack 2"]);
}

#[test]
fn an_unconfirmed_socket_is_cut_if_a_later_request_was_executed_elsewhere() {
    let mut cluster = Cluster::new(3);
    let (alice, bob) = (cluster.open(C, "alice"), cluster.open(C, "bob"));
    cluster.come(A, &alice);
    cluster.land(A);
    cluster.read(A);
    let at_a = cluster[A].resume(&alice);
    cluster[A].send(&at_a, [publish(1, "g", "earlier")]);
    let at_b = move_unnoticed(&mut cluster, &alice);
    cluster[B].send(&at_b, [publish(2, "g", "later")]);
    cluster.read(C);
    for node in [C, B] {
        cluster.land(node);
        cluster.read_all();
    }
    cluster.settle();
    assert_eq!(cluster[A].reads(&at_a), ["cut"]);
    assert_eq!(cluster[C].reads(&bob), ["1 later"]);
}

#[test]
fn a_resume_at_the_holder_is_served_while_the_log_stands_still() {
    let mut cluster = Cluster::new(2);
    let (alice, bob) = (cluster.open(A, "alice"), cluster.open(B, "bob"));
    cluster[B].send(&bob, [publish(1, "g", "kept")]);
    cluster.settle();
    let back = cluster[A].resume(&alice);
    cluster[A].send(&back, [publish(1, "g", "later")]);
    assert_eq!(cluster[A].reads(&back), ["1 kept"]);
    cluster.settle();
    assert_eq!(cluster[A].reads(&back), ["2 later", "ack 1"]);
}

#[test]
fn nobody_told_of_a_session_that_was_closed_while_it_waited_for_its_release() {
    let mut cluster = with_handlers(2);
    let alice = cluster.open(A, "alice");
    move_unnoticed(&mut cluster, &alice);
    assert_eq!(cluster[B].shard.holds(), Holds { here: 1, awaiting_release: 1, ..Holds::default() });
    assert_eq!(cluster[B].shard.longest_awaited().map(|(boot, _)| boot), Some(cluster[A].shard_boot()));
    cluster[B].command(Action::Close { selection: Selection::whole(Audience::All), reason: String::new() });
    cluster.land(B);
    cluster.settle();
    assert_eq!(ends_told(&cluster), [0, 1]);
    assert_eq!(cluster[B].shard.holds(), Holds::default());
}

#[test]
fn an_end_is_told_again_when_its_teller_is_gone_and_not_when_the_leader_is() {
    let mut cluster = with_handlers(3);
    let alice = cluster.open(C, "alice");
    cluster[C].close(&alice, crate::hub::SocketEnd::ClosedForGood);
    cluster.settle();
    cluster.declare_gone(B, A);
    cluster.settle();
    assert_eq!(ends_told(&cluster), [0, 0, 1]);
    cluster.declare_gone(B, C);
    cluster.settle();
    assert_eq!(cluster[B].disconnected, cluster[C].disconnected);
}

#[test]
fn the_end_of_an_orphan_had_the_event_id_of_its_beginning() {
    let mut cluster = with_handlers(2);
    cluster.open(B, "alice");
    cluster.declare_gone(A, B);
    cluster.settle();
    cluster[A].wait_ms(RETENTION_MS);
    cluster.settle();
    assert_ne!(cluster[A].disconnected[0].id(), cluster[B].connected[0].id);
}

#[test]
fn orphans_expired_at_once_when_the_end_of_their_gateway_had_waited_long_for_the_log() {
    let mut cluster = Cluster::new(2);
    cluster.open(B, "alice");
    cluster.declare_gone(A, B);
    cluster[A].wait_ms(RETENTION_MS);
    cluster.settle();
    cluster[A].wait_ms(RETENTION_MS - 1);
    cluster.settle();
    assert_eq!(cluster[A].shard.holds().orphans, 1);
}

#[test]
fn an_outbox_that_passed_its_bound_before_the_release_grew_for_ever() {
    let outbox = OutboxLimits { messages_max: 1, bytes_max: 1 << 20 };
    let mut cluster = Cluster::with(2, HubSettings { outbox, ..settings() });
    let alice = cluster.open(A, "alice");
    move_unnoticed(&mut cluster, &alice);
    for _ in 0..3 {
        cluster[B].command(send(Selection::whole(Audience::All), "more"));
        cluster.land(B);
    }
    cluster.settle();
    assert_eq!(cluster.bodies_since(cluster.log.len() - 1), [ended("alice", EndReason::OutboxFull)]);
}

#[test]
fn a_gateway_that_lagged_ended_a_session_that_had_moved() {
    for (messages_max, budget, reason) in
        [(2, usize::MAX, EndReason::OutboxFull), (9, 25_000, EndReason::Shed)]
    {
        let outbox = OutboxLimits { messages_max, bytes_max: 1 << 20 };
        let mut cluster = Cluster::within(2, HubSettings { outbox, ..settings() }, budget);
        let alice = cluster.open(A, "alice");
        for _ in 0..3 {
            cluster[B].command(to_all(&"x".repeat(10_000)));
            cluster.land(B);
        }
        cluster.read(A);
        let moved = move_unnoticed(&mut cluster, &alice);
        assert_eq!(cluster[B].reads(&moved).len(), 3);
        cluster[B].send(&moved, [acknowledge(3)]);
        assert_eq!(cluster.land(A), [ended("alice", reason)]);
        cluster[B].send(&moved, [publish(1, "g", "well")]);
        cluster.settle();
        assert_eq!(cluster[B].reads(&moved), ["4 well", "ack 1"]);
        let back = cluster.move_to(A, &moved);
        assert_eq!(cluster[A].reads(&back), ["4 well"]);
    }
}

#[test]
fn a_client_that_kept_moving_escaped_the_bound_of_its_outbox() {
    let outbox = OutboxLimits { messages_max: 1, bytes_max: 1 << 20 };
    let mut cluster = Cluster::with(2, HubSettings { outbox, ..settings() });
    let alice = cluster.open(A, "alice");
    cluster[A].lose(&alice);
    for _ in 0..3 {
        cluster[B].command(to_all("never acknowledged"));
        cluster.land(B);
    }
    cluster.read_all();
    for (from, to) in [(A, B), (B, A), (A, B)] {
        assert_eq!(cluster[to].shard.sessions(), 1);
        cluster.come(to, &alice);
        cluster.land(to);
        while cluster[from].waiting() > 0 {
            cluster.land(from);
            cluster.read_all();
        }
    }
    assert_eq!(cluster[B].shard.sessions(), 0);
}

#[test]
fn sessions_expired_while_no_gateway_could_take_their_clients() {
    for isolated_ms in [RETENTION_MS - 1, 3 * RETENTION_MS] {
        let mut cluster = Cluster::new(2);
        let (away, _stays, _orphan) =
            (cluster.open(A, "away"), cluster.open(A, "stays"), cluster.open(B, "orphan"));
        cluster.declare_gone(A, B);
        cluster.settle();
        cluster[A].lose(&away);
        for (is_isolated, ms, left) in [(true, isolated_ms, 3), (false, RETENTION_MS - 1, 3), (false, 1, 1)] {
            cluster[A].handle(Input::Isolated(is_isolated));
            cluster[A].wait_ms(ms);
            cluster.settle();
            assert_eq!(cluster[A].shard.sessions(), left);
        }
    }
}

#[test]
fn many_sessions_are_released_in_records_of_bounded_size() {
    let mut cluster = Cluster::new(2);
    let names: Vec<_> = (0..=RELEASES_PER_RECORD_MAX).map(|n| format!("c{n}")).collect();
    for name in &names {
        cluster[A].ask(opening(name));
        cluster.land(A);
    }
    cluster.settle();
    for name in &names {
        cluster[B].ask_to_resume(name, crate::wire::Subprotocol::JsonReliable, false);
        cluster.land(B);
    }
    cluster.settle();
    let sizes = cluster.log.iter().filter_map(|record| match &record.body {
        Body::Released { releases } => Some(releases.len()),
        _ => None,
    });
    assert_eq!(sizes.collect::<Vec<_>>(), [RELEASES_PER_RECORD_MAX, 1]);
    assert_eq!(cluster[B].shard.holds(), Holds { here: names.len(), ..Holds::default() });
}

fn key(id: u128, fingerprint: u128, first_sent: Option<u64>) -> Option<IdempotencyKey> {
    let name = RequestName { id, fingerprint };
    Some(IdempotencyKey { name, window_seconds: 60, window_requests: 1, first_sent, is_strict: false })
}

fn to_all(text: &str) -> Action {
    send(Selection::whole(Audience::All), text)
}

#[test]
fn of_two_requests_under_one_strict_id_at_two_gateways_the_first_in_the_log_is_executed() {
    for (is_strict, outcome, heard) in
        [(true, Err(CommandError::OtherRequest), 1), (false, Ok(Done::Executed), 2)]
    {
        let mut cluster = Cluster::new(2);
        let alice = cluster.open(A, "alice");
        cluster[A].request(to_all("one"), key(7, 1, None), is_strict);
        let other = cluster[B].request(to_all("other"), key(7, 2, None), is_strict);
        cluster.settle();
        assert_eq!((cluster[B].done[&other], cluster[A].reads(&alice).len()), (outcome, heard));
    }
}

#[test]
fn a_repeatable_request_that_landed_after_its_twin_was_forgotten_was_executed_again() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let late = cluster[B].request(to_all("once"), key(7, 1, Some(5)), true);
    cluster[A].request(to_all("once"), key(7, 1, Some(5)), true);
    cluster[A].request(to_all("next"), key(8, 1, Some(6)), true);
    cluster.settle();
    assert_eq!(cluster[B].done[&late], Err(CommandError::PerhapsForgotten));
    assert_eq!(cluster[A].reads(&alice), ["1 once", "2 next"]);
}

#[test]
fn a_small_session_was_shed_for_a_large_one_at_another_gateway() {
    // While its own gateway does nothing about the large one, the small one lasts up to 1.5 times the budget.
    for (messages, left) in [(7, 1), (12, 0)] {
        let outbox = OutboxLimits { messages_max: 100, bytes_max: 1 << 20 };
        let mut cluster = Cluster::within(2, HubSettings { outbox, ..settings() }, 100_000);
        let (small, large) = (cluster.open(A, "small"), cluster.open(B, "large"));
        for (client, messages) in [(small, 5), (large, messages)] {
            for _ in 0..messages {
                let to = Selection::whole(Audience::Connection(client.id.clone()));
                cluster[A].command(send(to, &"x".repeat(10_000)));
            }
        }
        while cluster[A].waiting() > 0 {
            cluster.land(A);
        }
        cluster.settle();
        assert_eq!(cluster[A].shard.holds(), Holds { here: left, ..Holds::default() });
    }
}
