//! Regression tests for moving sessions, or the leadership, from one gateway to another.

use super::cluster::*;
use super::harness::*;
use crate::hub::state::context::HANDOFFS_PER_RECORD_MAX;
use crate::hub::{
    Action, CommandError, CommandOutcome, HolderCounts, HubConfig, Input, RETRY_WAIT_MS, SocketEnd,
};
use crate::log::{
    Audience, Body, ClusterRecord, EndReason, FailureCertainty, IdempotencyKey, RequestDigest,
    Selection,
};
use crate::session::OutboxLimits;
use crate::wire::Close;

fn cluster_with_handlers(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.handle(Input::SetNotifyDisconnected(true)));
    cluster
}

fn disconnected_counts(cluster: &Cluster) -> Vec<usize> {
    cluster
        .nodes
        .iter()
        .map(|node| node.disconnected.len())
        .collect()
}

/// Resumes a session on B without letting A read the record.
fn move_unnoticed(cluster: &mut Cluster, client: &Client) -> Client {
    let open = cluster.request_resume(B, client);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    cluster.take_resumed_client(B, client, open)
}

#[test]
fn a_resume_at_a_lagging_gateway_drops_the_older_sockets_request() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    let at_b = move_unnoticed(&mut cluster, &alice);
    cluster[B].send(&at_b, [publish(1, "g", "first")]);
    let returned = cluster[A].resume(&alice);
    cluster[A].send(&returned, [publish(2, "g", "second")]);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&at_b), ["cut"]);
    assert_eq!(cluster[A].read_frames(&returned), ["1 second", "ack 2"]);
    assert_eq!(
        cluster[B].read_frames(&bob),
        ["1 second"],
        "the request of the older socket is not executed"
    );
}

#[test]
#[ignore = "slow"]
fn simultaneous_resumes_leave_exactly_one_socket_in_any_order() {
    const RESUMES: usize = 4;
    for seed in 0..2_000 {
        let mut rolls =
            (0_u64..).map(|n| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed));
        let mut random_below = |bound: u64| (rolls.next().unwrap() % bound) as usize;
        let mut cluster = Cluster::new(3);
        let alice = cluster.open(A, "alice");
        let mut opens = Vec::new();
        while opens.len() < RESUMES {
            match (random_below(3), random_below(4)) {
                (node, 0) => opens.push((node, cluster.request_resume(node, &alice))),
                (node, 1) if cluster[node].pending_record_count() > 0 => {
                    drop(cluster.store_next_append(node))
                }
                (node, _) => cluster.catch_up(node),
            }
        }
        cluster.commit_all();
        let mut alive = 0;
        for (node, open) in opens {
            let Ok(attachment) = cluster[node].open_results.remove(&open).unwrap() else {
                continue;
            };
            let socket = Client {
                id: alice.id.clone(),
                attachment,
            };
            if cluster[node].read_frames(&socket) != ["cut"] {
                alive += 1;
                cluster[node].send(&socket, [publish(1, "g", "alive")]);
                cluster.commit_all();
                assert_eq!(
                    cluster[node].read_frames(&socket),
                    ["1 alive", "ack 1"],
                    "seed {seed}"
                );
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
    cluster.store_next_append(A);
    cluster.catch_up(B);
    assert_eq!(cluster[B].read_frames(&at_b), ["ack 1"]);
    let returned = cluster[A].resume(&alice);
    cluster[A].send(&returned, [publish(2, "other", "next")]);
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&returned), ["ack 2"]);
}

#[test]
fn an_unconfirmed_socket_is_cut_if_its_record_fails() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let at_a = cluster[A].resume(&alice);
    cluster[A].send(&at_a, [publish(1, "g", "dropped")]);
    let at_b = move_unnoticed(&mut cluster, &alice);
    cluster.catch_up(A);
    cluster[A].fail(FailureCertainty::Definite);
    cluster[B].send(&at_b, [publish(2, "g", "here")]);
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&at_a), ["cut"]);
    assert_eq!(cluster[B].read_frames(&at_b), ["1 here", "ack 2"]);
}

#[test]
fn an_unconfirmed_socket_is_cut_if_a_later_request_was_executed_elsewhere() {
    let mut cluster = Cluster::new(3);
    let alice = cluster.open(C, "alice");
    let bob = cluster.open(C, "bob");
    cluster.request_resume(A, &alice);
    cluster.store_next_append(A);
    cluster.catch_up(A);
    let at_a = cluster[A].resume(&alice);
    cluster[A].send(&at_a, [publish(1, "g", "earlier")]);
    let at_b = move_unnoticed(&mut cluster, &alice);
    cluster[B].send(&at_b, [publish(2, "g", "later")]);
    cluster.catch_up(C);
    for node in [C, B] {
        cluster.store_next_append(node);
        cluster.catch_up_all();
    }
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&at_a), ["cut"]);
    assert_eq!(cluster[C].read_frames(&bob), ["1 later"]);
}

#[test]
fn a_resume_at_the_holder_is_served_while_the_log_is_stalled() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    cluster[B].send(&bob, [publish(1, "g", "kept")]);
    cluster.commit_all();
    let returned = cluster[A].resume(&alice);
    cluster[A].send(&returned, [publish(1, "g", "later")]);
    assert_eq!(cluster[A].read_frames(&returned), ["1 kept"]);
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&returned), ["2 later", "ack 1"]);
}

#[test]
fn the_holder_sends_disconnected_for_a_session_closed_before_its_handoff() {
    let mut cluster = cluster_with_handlers(2);
    let alice = cluster.open(A, "alice");
    move_unnoticed(&mut cluster, &alice);
    assert_eq!(
        cluster[B].hub.holder_counts(),
        HolderCounts {
            local: 1,
            awaiting_handoff: 1,
            ..HolderCounts::default()
        }
    );
    assert_eq!(
        cluster[B]
            .hub
            .oldest_awaited_handoff()
            .map(|(boot, _)| boot),
        Some(cluster[A].boot_id())
    );
    cluster[B].command(Action::Close {
        selection: Selection::unfiltered(Audience::All),
        reason: String::new(),
    });
    cluster.store_next_append(B);
    cluster.commit_all();
    assert_eq!(disconnected_counts(&cluster), [0, 1]);
    assert_eq!(cluster[B].hub.holder_counts(), HolderCounts::default());
}

#[test]
fn disconnected_is_resent_when_its_notifier_is_gone_but_not_when_the_leader_is() {
    let mut cluster = cluster_with_handlers(3);
    let alice = cluster.open(C, "alice");
    cluster[C].close(&alice, crate::hub::SocketEnd::ClosedNormally);
    cluster.commit_all();
    cluster.declare_gone(B, A);
    cluster.commit_all();
    assert_eq!(disconnected_counts(&cluster), [0, 0, 1]);
    cluster.declare_gone(B, C);
    cluster.commit_all();
    assert_eq!(cluster[B].disconnected, cluster[C].disconnected);
}

#[test]
fn an_orphans_disconnected_and_connected_events_have_different_ids() {
    let mut cluster = cluster_with_handlers(2);
    cluster.open(B, "alice");
    cluster.declare_gone(A, B);
    cluster.commit_all();
    cluster[A].wait_ms(RETENTION_MS);
    cluster.commit_all();
    assert_ne!(cluster[A].disconnected[0].id(), cluster[B].connected[0].id);
}

#[test]
fn an_orphans_retention_starts_when_the_node_gone_record_is_applied() {
    let mut cluster = Cluster::new(2);
    cluster.open(B, "alice");
    cluster.declare_gone(A, B);
    cluster[A].wait_ms(RETENTION_MS);
    cluster.commit_all();
    cluster[A].wait_ms(RETENTION_MS - 1);
    cluster.commit_all();
    assert_eq!(cluster[A].hub.holder_counts().orphans, 1);
}

#[test]
fn an_outbox_that_overflows_before_the_handoff_still_ends_its_session() {
    let outbox = OutboxLimits {
        messages_max: 1,
        bytes_max: 1 << 20,
    };
    let mut cluster = Cluster::with_config(
        2,
        HubConfig {
            outbox,
            ..settings()
        },
    );
    let alice = cluster.open(A, "alice");
    move_unnoticed(&mut cluster, &alice);
    for _ in 0..3 {
        cluster[B].command(send_action(Selection::unfiltered(Audience::All), "more"));
        cluster.store_next_append(B);
    }
    cluster.commit_all();
    assert_eq!(
        cluster.record_summaries_since(cluster.log.len() - 1),
        [ended_summary("alice", EndReason::OutboxFull)]
    );
}

#[test]
fn a_lagging_gateway_cannot_end_a_session_that_has_moved() {
    for (messages_max, budget, reason) in [
        (2, usize::MAX, EndReason::OutboxFull),
        (9, 25_000, EndReason::Evicted),
    ] {
        let outbox = OutboxLimits {
            messages_max,
            bytes_max: 1 << 20,
        };
        let mut cluster = Cluster::with_budget(
            2,
            HubConfig {
                outbox,
                ..settings()
            },
            budget,
        );
        let alice = cluster.open(A, "alice");
        for _ in 0..3 {
            cluster[B].command(to_all(&"x".repeat(10_000)));
            cluster.store_next_append(B);
        }
        cluster.catch_up(A);
        let moved = move_unnoticed(&mut cluster, &alice);
        assert_eq!(cluster[B].read_frames(&moved).len(), 3);
        cluster[B].send(&moved, [acknowledge(3)]);
        assert_eq!(
            cluster.store_next_append(A),
            [ended_summary("alice", reason)]
        );
        cluster[B].send(&moved, [publish(1, "g", "well")]);
        cluster.commit_all();
        assert_eq!(cluster[B].read_frames(&moved), ["4 well", "ack 1"]);
        let returned = cluster.move_to(A, &moved);
        assert_eq!(cluster[A].read_frames(&returned), ["4 well"]);
    }
}

/// Returns a cluster in which a session has survived an overflow, because its own `Attached` record was stored
/// before its `Ended` record. Its last publish has failed, and its socket ended with `end` while it was ending.
fn cluster_with_cancelled_end(end: SocketEnd) -> (Cluster, Client) {
    let outbox = OutboxLimits {
        messages_max: 2,
        bytes_max: 1 << 20,
    };
    let mut cluster = Cluster::with_config(
        2,
        HubConfig {
            outbox,
            ..settings()
        },
    );
    let alice = cluster.open(A, "alice");
    cluster[A].send(&alice, [publish(1, "h", "first")]);
    cluster[A].fail(FailureCertainty::Definite);
    let alice = cluster[A].resume(&alice);
    for _ in 0..3 {
        cluster[B].command(to_all("more"));
        cluster.store_next_append(B);
        cluster.catch_up(A);
        cluster[A].read_frames(&alice);
    }
    cluster[A].send(&alice, [acknowledge(2)]);
    cluster[A].close(&alice, end);
    cluster.commit_all();
    assert!(
        cluster
            .record_summaries_since(0)
            .contains(&ended_summary("alice", EndReason::OutboxFull))
    );
    assert_eq!(cluster[A].hub.session_count(), 1);
    (cluster, alice)
}

#[test]
fn a_session_expires_after_a_cancelled_end_however_its_socket_ended() {
    for end in [SocketEnd::Lost, SocketEnd::Violation(Close::BROKEN_FRAMING)] {
        let (mut cluster, _) = cluster_with_cancelled_end(end);
        cluster[A].wait_ms(RETENTION_MS);
        cluster.commit_all();
        assert_eq!(cluster[A].hub.session_count(), 0, "{end:?}");
    }
}

#[test]
fn the_wait_for_a_retry_pauses_after_a_cancelled_end() {
    let (mut cluster, alice) = cluster_with_cancelled_end(SocketEnd::Lost);
    cluster[A].wait_ms(RETRY_WAIT_MS);
    let resumed = cluster.move_to(A, &alice);
    cluster[A].send(&resumed, [publish(2, "h", "second")]);
    cluster.commit_all();
    assert_eq!(
        cluster[A].read_frames(&resumed),
        ["3 more", "ack 2 InternalServerError"]
    );
}

#[test]
fn a_client_cannot_escape_its_outbox_limit_by_moving_repeatedly() {
    let outbox = OutboxLimits {
        messages_max: 1,
        bytes_max: 1 << 20,
    };
    let mut cluster = Cluster::with_config(
        2,
        HubConfig {
            outbox,
            ..settings()
        },
    );
    let alice = cluster.open(A, "alice");
    cluster[A].lose_socket(&alice);
    for _ in 0..3 {
        cluster[B].command(to_all("never acknowledged"));
        cluster.store_next_append(B);
    }
    cluster.catch_up_all();
    for (from, to) in [(A, B), (B, A), (A, B)] {
        assert_eq!(cluster[to].hub.session_count(), 1);
        cluster.request_resume(to, &alice);
        cluster.store_next_append(to);
        while cluster[from].pending_record_count() > 0 {
            cluster.store_next_append(from);
            cluster.catch_up_all();
        }
    }
    assert_eq!(cluster[B].hub.session_count(), 0);
}

#[test]
fn sessions_do_not_expire_while_the_gateway_is_isolated() {
    for isolated_ms in [RETENTION_MS - 1, 3 * RETENTION_MS] {
        let mut cluster = Cluster::new(2);
        let away = cluster.open(A, "away");
        let _stays = cluster.open(A, "stays");
        let _orphan = cluster.open(B, "orphan");
        cluster.declare_gone(A, B);
        cluster.commit_all();
        cluster[A].lose_socket(&away);
        for (is_isolated, ms, remaining) in [
            (true, isolated_ms, 3),
            (false, RETENTION_MS - 1, 3),
            (false, 1, 1),
        ] {
            cluster[A].handle(Input::SetIsolated(is_isolated));
            cluster[A].wait_ms(ms);
            cluster.commit_all();
            assert_eq!(cluster[A].hub.session_count(), remaining);
        }
    }
}

#[test]
fn many_sessions_are_handed_off_in_records_of_bounded_size() {
    let mut cluster = Cluster::new(2);
    let names: Vec<_> = (0..=HANDOFFS_PER_RECORD_MAX)
        .map(|n| format!("c{n}"))
        .collect();
    for name in &names {
        cluster[A].request_open(new_session(name));
        cluster.store_next_append(A);
    }
    cluster.commit_all();
    for name in &names {
        cluster[B].request_resume(name, crate::wire::Subprotocol::JsonReliable, false);
        cluster.store_next_append(B);
    }
    cluster.commit_all();
    let sizes = cluster.log.iter().filter_map(|record| match &record.body {
        Body::Cluster(ClusterRecord::HandedOff { handoffs }) => Some(handoffs.len()),
        _ => None,
    });
    assert_eq!(sizes.collect::<Vec<_>>(), [HANDOFFS_PER_RECORD_MAX, 1]);
    assert_eq!(
        cluster[B].hub.holder_counts(),
        HolderCounts {
            local: names.len(),
            ..HolderCounts::default()
        }
    );
}

fn key(id: u128, fingerprint: u128, first_sent: Option<u64>) -> Option<IdempotencyKey> {
    let name = RequestDigest { id, fingerprint };
    Some(IdempotencyKey {
        digest: name,
        window_seconds: 60,
        window_size: 1,
        first_sent_at: first_sent,
    })
}

fn to_all(text: &str) -> Action {
    send_action(Selection::unfiltered(Audience::All), text)
}

#[test]
fn of_two_requests_under_one_repeatable_id_at_two_gateways_the_first_in_the_log_is_executed() {
    for (first_sent, outcome, received) in [
        (Some(5), Err(CommandError::IdConflict), 1),
        (None, Ok(CommandOutcome::Executed), 2),
    ] {
        let mut cluster = Cluster::new(2);
        let alice = cluster.open(A, "alice");
        cluster[A].request(to_all("one"), key(7, 1, first_sent));
        let other = cluster[B].request(to_all("other"), key(7, 2, first_sent));
        cluster.commit_all();
        assert_eq!(
            (
                cluster[B].command_results[&other],
                cluster[A].read_frames(&alice).len()
            ),
            (outcome, received)
        );
    }
}

#[test]
fn a_repeatable_request_stored_after_its_original_was_evicted_is_not_executed_again() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let late = cluster[B].request(to_all("once"), key(7, 1, Some(5)));
    cluster[A].request(to_all("once"), key(7, 1, Some(5)));
    cluster[A].request(to_all("next"), key(8, 1, Some(6)));
    cluster.commit_all();
    assert_eq!(
        cluster[B].command_results[&late],
        Err(CommandError::OutcomeUnknown)
    );
    assert_eq!(cluster[A].read_frames(&alice), ["1 once", "2 next"]);
}

#[test]
fn a_small_session_is_spared_for_a_large_remote_one_until_far_over_budget() {
    // The small session survives up to 1.5 times the budget while the large one's gateway does not evict it.
    for (messages, remaining) in [(7, 1), (12, 0)] {
        let outbox = OutboxLimits {
            messages_max: 100,
            bytes_max: 1 << 20,
        };
        let mut cluster = Cluster::with_budget(
            2,
            HubConfig {
                outbox,
                ..settings()
            },
            100_000,
        );
        let small = cluster.open(A, "small");
        let large = cluster.open(B, "large");
        for (client, messages) in [(small, 5), (large, messages)] {
            for _ in 0..messages {
                let to = Selection::unfiltered(Audience::Connection(client.id.clone()));
                cluster[A].command(send_action(to, &"x".repeat(10_000)));
            }
        }
        while cluster[A].pending_record_count() > 0 {
            cluster.store_next_append(A);
        }
        cluster.commit_all();
        assert_eq!(
            cluster[A].hub.holder_counts(),
            HolderCounts {
                local: remaining,
                ..HolderCounts::default()
            }
        );
    }
}
