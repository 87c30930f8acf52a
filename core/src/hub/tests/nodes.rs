//! Several gateways on one log: sessions that move between them, and gateways that are declared gone.

use std::sync::Arc;

use super::cluster::*;
use super::harness::*;
use crate::hub::{
    ACK_FLOOR_DELAY_MS, CommandOutcome, EventError, HandlerResponse, Hub, HubConfig, Input,
    NewSession, OpenError,
};
use crate::log::{
    Audience, Body, BootId, ClusterRecord, EndReason, EventId, FailureCertainty, IdempotencyKey,
    Offset, RequestDigest, Selection,
};
use crate::session::OutboxLimits;
use crate::wire::{ConnectionId, EventName, Metadata, Payload, PayloadKind, Subprotocol, Upstream};

fn frames_of(node: &World, client: &Client) -> Vec<String> {
    node.read_frames(client)
}

#[test]
fn a_moved_client_receives_immediately_but_its_requests_wait_for_the_handoff() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(A, "bob");
    let open = cluster.request_resume(B, &alice);
    assert!(
        !cluster[B].open_results.contains_key(&open),
        "the resume waits for its record"
    );
    assert_eq!(cluster.store_next_append(B), ["alice attached"]);
    cluster.catch_up(B);
    let moved = cluster.take_resumed_client(B, &alice, open);
    cluster[B].send(&moved, [publish(1, "g", "from b")]);
    assert!(
        cluster[B].appends.is_empty(),
        "A has not handed off the session"
    );
    cluster[A].send(&bob, [publish(1, "g", "from a")]);
    cluster.store_next_append(A);
    cluster.catch_up(B);
    assert_eq!(
        frames_of(&cluster[B], &moved),
        ["1 from a"],
        "messages are delivered before the handoff"
    );
    cluster.catch_up(A);
    assert_eq!(cluster[A].read_frames(&alice), ["cut"]);
    assert_eq!(cluster.store_next_append(A), ["handed off alice"]);
    cluster.catch_up(B);
    assert_eq!(cluster.store_next_append(B), ["alice published from b"]);
    cluster.commit_all();
    assert_eq!(frames_of(&cluster[B], &moved), ["2 from b", "ack 1"]);
    assert_eq!(
        frames_of(&cluster[A], &bob),
        ["1 from a", "ack 1", "2 from b"]
    );
}

/// A gateway that starts from a checkpoint can know an ack that no record has.
#[test]
fn a_new_holder_logs_an_ack_floor_that_only_it_knows() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    cluster[A].send(&alice, [publish(1, "g", "one")]);
    cluster.commit_all();
    let sessions = &cluster[B].hub.sessions;
    sessions[sessions.by_connection_id()["alice"]]
        .outbox
        .lock()
        .acknowledge(1);
    cluster.move_to(B, &alice);
    assert_eq!(cluster[A].outbox_of("alice").len(), 1);
    cluster[B].handle(Input::Wakeup);
    cluster.wait_ms(ACK_FLOOR_DELAY_MS);
    cluster.commit_all();
    assert_eq!(cluster[A].outbox_of("alice").len(), 0);
}

#[test]
fn a_moved_sessions_batch_is_resolved_before_the_handoff() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    cluster[A].send(&alice, [publish(1, "g", "one")]);
    cluster[A].send(&alice, [publish(2, "g", "never")]);
    let moved = {
        let open = cluster.request_resume(B, &alice);
        cluster.store_next_append(B);
        cluster.catch_up(B);
        cluster.take_resumed_client(B, &alice, open)
    };
    // The client sends again what was not acknowledged.
    cluster[B].send(&moved, [publish(1, "g", "one"), publish(2, "g", "two")]);
    cluster.catch_up(A);
    assert_eq!(
        cluster[A].pending_record_count(),
        1,
        "what waited is dropped, what is in flight lands"
    );
    assert_eq!(cluster.store_next_append(A), ["alice published one"]);
    cluster.catch_up(A);
    assert_eq!(cluster.store_next_append(A), ["handed off alice"]);
    cluster.commit_all();
    let read = frames_of(&cluster[B], &moved);
    // A executed the first attempt, whose ack goes to the socket at B. B reports the resend as a duplicate.
    assert_eq!(
        read,
        ["1 one", "ack 1", "ack 1 Duplicate", "2 two", "ack 2"]
    );
}

#[test]
fn records_of_a_gone_gateway_are_ignored_and_its_sessions_survive() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    cluster[A].send(&alice, [publish(1, "g", "late")]);
    cluster.declare_gone(B, A);
    assert_eq!(
        cluster.store_next_append(B),
        [format!("gone {}", cluster[A].boot_id().0)]
    );
    cluster.store_next_append(A);
    cluster.catch_up(B);
    let open = cluster.request_resume(B, &alice);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    let moved = cluster.take_resumed_client(B, &alice, open);
    assert_eq!(
        frames_of(&cluster[B], &bob),
        Vec::<String>::new(),
        "the record of a gone boot is ignored"
    );
    cluster[B].send(&moved, [publish(1, "g", "late")]);
    assert_eq!(
        cluster.store_next_append(B),
        ["alice published late"],
        "nobody has to hand it off"
    );
    cluster.catch_up_all();
    assert_eq!(frames_of(&cluster[B], &moved), ["1 late", "ack 1"]);
    assert_eq!(frames_of(&cluster[B], &bob), ["1 late"]);
    assert!(cluster[A].is_declared_gone);
    assert_eq!(
        cluster[A].read_frames(&alice),
        ["cut"],
        "and acknowledges nothing"
    );
    cluster[A].send(&alice, [publish(2, "g", "zombie")]);
    assert!(cluster[A].appends.is_empty());
    assert_eq!(
        cluster[A].try_open(new_session("new")).map(|_| ()),
        Err(OpenError::Unavailable)
    );
}

#[test]
fn the_holder_becomes_owner_when_the_previous_owner_is_gone() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let open = cluster.request_resume(B, &alice);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    let moved = cluster.take_resumed_client(B, &alice, open);
    cluster[B].send(&moved, [publish(1, "g", "hi")]);
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    assert_eq!(cluster.store_next_append(B), ["alice published hi"]);
    cluster.catch_up(B);
    assert_eq!(frames_of(&cluster[B], &moved), ["1 hi", "ack 1"]);
}

#[test]
fn a_handoff_for_an_older_attachment_is_ignored() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let first = cluster.request_resume(B, &alice);
    cluster.store_next_append(B);
    cluster.catch_up_all();
    let at_b = cluster.take_resumed_client(B, &alice, first);
    // While A's handoff is in flight, the client returns to A and then moves to B again.
    let second = cluster.request_resume(A, &at_b);
    assert_eq!(cluster[A].pending_record_count(), 2);
    let handoff = cluster[A].appends.pop_front().unwrap();
    assert_eq!(cluster.store_next_append(A), ["alice attached"]);
    cluster.catch_up(A);
    let at_a = cluster.take_resumed_client(A, &alice, second);
    cluster[A].send(&at_a, [publish(1, "g", "from a")]);
    cluster.catch_up(B);
    let third = cluster.request_resume(B, &at_b);
    cluster.store_next_append(B);
    cluster.log.extend(handoff.1.iter().cloned());
    cluster.catch_up(B);
    let again_at_b = cluster.take_resumed_client(B, &alice, third);
    cluster[B].send(&again_at_b, [publish(1, "g", "from a")]);
    assert!(
        cluster[B].appends.is_empty(),
        "the handoff answered the first attachment"
    );
    cluster.commit_all();
    let published = cluster
        .record_summaries_since(0)
        .iter()
        .filter(|body| *body == "alice published from a")
        .count();
    assert_eq!(published, 1);
    let read = frames_of(&cluster[B], &again_at_b);
    assert!(
        read.contains(&"ack 1".to_owned()) && read.contains(&"1 from a".to_owned()),
        "{read:?}"
    );
}

#[test]
fn of_two_concurrent_resumes_the_later_in_the_log_wins() {
    let mut cluster = Cluster::new(3);
    let alice = cluster.open(A, "alice");
    let at_b = cluster.request_resume(B, &alice);
    let at_c = cluster.request_resume(C, &alice);
    cluster.store_next_append(C);
    cluster.store_next_append(B);
    cluster.catch_up_all();
    let client_b = cluster.take_resumed_client(B, &alice, at_b);
    let client_c = cluster.take_resumed_client(C, &alice, at_c);
    assert_eq!(cluster[C].read_frames(&client_c), ["cut"]);
    cluster.commit_all();
    cluster[B].send(&client_b, [publish(1, "g", "hi")]);
    cluster.commit_all();
    assert_eq!(frames_of(&cluster[B], &client_b), ["1 hi", "ack 1"]);
}

#[test]
fn of_two_sockets_that_wait_for_one_session_the_newer_gets_it() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let older = cluster.request_resume(B, &alice);
    let newer = cluster.request_resume(B, &alice);
    assert_eq!(cluster[B].pending_record_count(), 1, "one record is enough");
    let refused = cluster[B].open_results.remove(&older).unwrap();
    assert_eq!(refused.map(|_| ()), Err(OpenError::Unavailable));
    cluster.commit_all();
    cluster.take_resumed_client(B, &alice, newer);
}

#[test]
fn r10_a_lagging_gateway_does_not_refuse_a_session_it_has_not_seen() {
    let mut cluster = Cluster::new(2);
    let open = cluster[A].request_open(new_session("alice"));
    cluster.store_next_append(A);
    cluster.catch_up(A);
    let attachment = cluster[A].open_results.remove(&open).unwrap().unwrap();
    let alice = Client {
        id: ConnectionId::new("alice"),
        attachment,
    };
    // B has not yet read the record that opened the session.
    let open = cluster.request_resume(B, &alice);
    cluster.commit_all();
    cluster.take_resumed_client(B, &alice, open);
    for (id, subprotocol) in [
        ("nobody", Subprotocol::JsonReliable),
        ("alice", Subprotocol::ProtobufReliable),
    ] {
        let open = cluster[A].request_resume(id, subprotocol, false);
        cluster.commit_all();
        let outcome = cluster[A].open_results.remove(&open).unwrap();
        assert_eq!(
            outcome.map(|_| ()),
            Err(OpenError::Refused),
            "{id}: refused after reading the log"
        );
    }
}

#[test]
fn a_failed_attached_record_returns_unavailable_not_refused() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let open = cluster.request_resume(B, &alice);
    cluster[B].fail(FailureCertainty::Definite);
    let outcome = cluster[B].open_results.remove(&open).unwrap();
    assert_eq!(outcome.map(|_| ()), Err(OpenError::Unavailable));
    cluster.move_to(B, &alice);
}

#[test]
fn unreliable_sessions_end_with_their_gateway_and_queue_nothing_on_others() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let new = NewSession {
        groups: vec![group("g")],
        ..new_session_with_user("bob", Subprotocol::Json, "bob")
    };
    let bob = cluster.open_with(B, new);
    cluster[A].send(&alice, [publish(1, "g", "hi")]);
    cluster.commit_all();
    assert_eq!(frames_of(&cluster[B], &bob), ["hi"]);
    let (_, key) = cluster[A]
        .hub
        .sessions
        .by_connection_id()
        .iter()
        .find(|(id, _)| id.as_str() == "bob")
        .unwrap();
    assert_eq!(
        cluster[A].hub.sessions[*key].outbox.lock().message_count(),
        0
    );
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.handle(Input::SetNotifyDisconnected(true)));
    cluster.declare_gone(A, B);
    cluster.commit_all();
    assert_eq!(cluster[A].hub.session_count(), 1);
    let notification: Vec<_> = cluster[A]
        .disconnected
        .iter()
        .map(|entry| entry.subject.identity.connection_id.as_str())
        .collect();
    assert_eq!(notification, ["bob"], "the leader tells the application");
}

#[test]
fn a_leader_resigns_to_a_live_boot_and_the_oldest_leads_when_that_is_gone() {
    let mut cluster = Cluster::new(3);
    let leader = |cluster: &Cluster| cluster[B].hub.leader().unwrap();
    let [a, b, c] = [A, B, C].map(|node| cluster[node].boot_id());
    cluster[A].handle(Input::Resign(a));
    cluster[B].handle(Input::Resign(c));
    assert!(cluster[A].appends.is_empty() && cluster[B].appends.is_empty());
    cluster.resign(A, C);
    cluster[A].handle(Input::Resign(b));
    assert!(cluster[A].appends.is_empty(), "one is in flight");
    cluster.commit_all();
    assert_eq!(leader(&cluster), c);
    cluster.declare_gone(B, C);
    cluster.commit_all();
    assert_eq!(leader(&cluster), a);

    cluster.start(C);
    cluster.commit_all();
    cluster.declare_gone(B, C);
    cluster.store_next_append(B);
    cluster.resign(A, C);
    cluster.commit_all();
    assert_eq!(leader(&cluster), a, "the successor was gone first");
}

#[test]
fn a_leader_that_has_resigned_expires_no_orphan() {
    let mut cluster = Cluster::new(3);
    cluster.open(C, "alice");
    cluster.declare_gone(A, C);
    cluster.commit_all();
    cluster.resign(A, B);
    cluster[A].wait_ms(RETENTION_MS);
    assert_eq!(
        cluster.store_next_append(A),
        [ended_summary("alice", EndReason::Expired)]
    );
    cluster.commit_all();
    assert_eq!(cluster[B].hub.session_count(), 1);
    cluster.wait_ms(2 * RETENTION_MS);
    assert_eq!([A, B].map(|node| cluster[node].appends.len()), [0, 1]);
    cluster.commit_all();
    assert_eq!(cluster[A].hub.session_count(), 0);
}

#[test]
fn the_leader_expires_orphans_and_its_successor_takes_over() {
    let mut cluster = Cluster::new(3);
    let alice = cluster.open(C, "alice");
    cluster.declare_gone(A, C);
    cluster.commit_all();
    let timers: Vec<_> = (A..=B)
        .map(|node| cluster[node].hub.poll_timeout().is_some())
        .collect();
    assert_eq!(timers, [true, false], "only the deciding node sets a timer");
    cluster.declare_gone(B, A);
    cluster.commit_all();
    assert!(cluster[B].hub.poll_timeout().is_some());
    cluster[B].wait_ms(RETENTION_MS);
    assert_eq!(
        cluster.store_next_append(B),
        [ended_summary("alice", EndReason::Expired)]
    );
    cluster.catch_up(B);
    assert_eq!(cluster[B].hub.session_count(), 0);
    let open = cluster.request_resume(B, &alice);
    cluster.commit_all();
    assert_eq!(
        cluster[B].open_results.remove(&open).unwrap().map(|_| ()),
        Err(OpenError::Refused)
    );
}

#[test]
fn a_resume_stored_before_the_expiry_record_keeps_the_session() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    cluster[A].lose_socket(&alice);
    cluster[A].wait_ms(RETENTION_MS);
    assert_eq!(cluster[A].pending_record_count(), 1);
    let open = cluster.request_resume(B, &alice);
    cluster.store_next_append(B);
    assert_eq!(
        cluster.store_next_append(A),
        [ended_summary("alice", EndReason::Expired)]
    );
    cluster[B].send(&bob, [publish(1, "g", "meanwhile")]);
    cluster.commit_all();
    let moved = cluster.take_resumed_client(B, &alice, open);
    assert_eq!(frames_of(&cluster[B], &moved), ["1 meanwhile"]);
    cluster[B].send(&moved, [publish(1, "g", "alive")]);
    cluster.commit_all();
    assert_eq!(
        frames_of(&cluster[B], &moved),
        ["2 alive", "ack 1"],
        "A has handed it off"
    );
    let returned = cluster.move_to(A, &moved);
    assert_eq!(
        frames_of(&cluster[A], &returned),
        ["1 meanwhile", "2 alive"],
        "and has kept its messages"
    );
}

#[test]
fn a_client_close_ends_the_session_whichever_gateway_holds_it() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    cluster[A].close(&alice, crate::hub::SocketEnd::ClosedNormally);
    let open = cluster.request_resume(B, &alice);
    cluster.store_next_append(B);
    cluster.commit_all();
    assert!(
        cluster[B].open_results.remove(&open).unwrap().is_ok(),
        "it was there when B attached it"
    );
    assert_eq!(
        cluster[B].hub.session_count(),
        0,
        "and is over all the same"
    );
}

#[test]
fn after_a_takeover_outbox_limits_are_doubled_until_the_client_acknowledges() {
    let limits = OutboxLimits {
        messages_max: 2,
        bytes_max: 1 << 20,
    };
    let mut cluster = Cluster::with_config(
        2,
        HubConfig {
            outbox: limits,
            ..settings()
        },
    );
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    let publish_one = |cluster: &mut Cluster, n: u64| {
        cluster[B].send(&bob, [publish(n, "g", "x")]);
        cluster.commit_all();
        cluster[B].send(&bob, [acknowledge(n)]);
    };
    publish_one(&mut cluster, 1);
    publish_one(&mut cluster, 2);
    // The sequence ack that alice sends to A is not in the log yet.
    cluster[A].send(&alice, [acknowledge(2)]);
    let moved = cluster.move_to(B, &alice);
    publish_one(&mut cluster, 3);
    assert_eq!(frames_of(&cluster[B], &moved), ["1 x", "2 x", "3 x"]);
    cluster[B].send(&moved, [acknowledge(3)]);
    for n in 4..=6 {
        publish_one(&mut cluster, n);
    }
    assert_eq!(
        cluster[B].hub.session_count(),
        1,
        "the normal limit applies again"
    );
}

#[test]
fn a_stale_start_record_is_ignored_and_a_fresh_one_takes_effect() {
    let mut cluster = Cluster::new(2);
    let boot = cluster[A].boot_id();
    cluster.declare_gone(B, A);
    cluster.commit_all();
    assert!(cluster[A].is_declared_gone);
    // A duplicate of the start record of the boot that is gone.
    assert_eq!(cluster[A].stale_start_records, 0);
    let copy = Arc::clone(&cluster.log[0]);
    cluster.log.push(copy);
    cluster.catch_up_all();
    assert!(!cluster[B].hub.state.nodes().is_live(boot));
    // Two processes start under the same name. The one that has read less of the log must retry.
    cluster.boots += 1;
    let boot = cluster.boots;
    cluster[A].start_as(boot);
    cluster.catch_up(A);
    let seen = cluster.log.len() as u64;
    cluster.log.push(Arc::new(Hub::node_started_record(
        BootId(99),
        node_name(A),
        Offset(seen),
        START,
        false,
    )));
    cluster.append_start_record(A, seen);
    assert_eq!(
        (cluster[A].stale_start_records, cluster[A].hub.is_live()),
        (1, false)
    );
    let seen = cluster.log.len() as u64;
    cluster.append_start_record(A, seen);
    assert!(cluster[A].hub.is_live());
    cluster.catch_up(B);
    assert!(
        !cluster[B].hub.state.nodes().is_live(BootId(99)),
        "and takes the other's place"
    );
}

#[test]
fn a_restarted_gateways_sessions_can_be_resumed() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    cluster.start(A);
    cluster.commit_all();
    let open = cluster.request_resume(A, &alice);
    cluster.commit_all();
    let returned = cluster.take_resumed_client(A, &alice, open);
    cluster[A].send(&returned, [publish(1, "g", "hi")]);
    cluster.commit_all();
    assert_eq!(frames_of(&cluster[A], &returned), ["1 hi", "ack 1"]);
}

#[test]
fn one_request_of_the_application_at_two_gateways_is_executed_once() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let request = IdempotencyKey {
        digest: RequestDigest {
            id: 7,
            fingerprint: 1,
        },
        window_seconds: 60,
        window_size: 100,
        first_sent_at: None,
    };
    let all = Selection::unfiltered(Audience::All);
    let commands: Vec<_> = (A..=B)
        .map(|node| cluster[node].request(send_action(all.clone(), "once"), Some(request)))
        .collect();
    cluster.commit_all();
    assert_eq!(
        cluster[A].command_results[&commands[A]],
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        cluster[B].command_results[&commands[B]],
        Ok(CommandOutcome::Duplicate)
    );
    assert_eq!(frames_of(&cluster[A], &alice), ["1 once"]);
}

#[test]
fn a_handler_call_is_dropped_on_handoff_and_retried_with_the_same_id() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let event = || Upstream::Event {
        event: EventName::new("e").unwrap(),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: bytes::Bytes::new(),
        },
        metadata: Metadata::default(),
        ack_id: Some(5),
    };
    cluster[A].send(&alice, [event()]);
    let (call, first) = cluster[A].calls.pop_front().unwrap();
    let moved = cluster.move_to(B, &alice);
    cluster[A].handle(Input::CallDone {
        call,
        response: Ok(HandlerResponse::default()),
    });
    assert!(
        cluster[A].appends.is_empty(),
        "the handler's response is dropped"
    );
    cluster[B].send(&moved, [event()]);
    let (call, second) = cluster[B].calls.pop_front().unwrap();
    assert_eq!(
        (first.id, second.id),
        (EventId::FromAckId(5), EventId::FromAckId(5))
    );
    cluster[B].handle(Input::CallDone {
        call,
        response: Err(EventError::Failed),
    });
    let counted = |cluster: &mut Cluster, node: usize, client: &Client| {
        let Upstream::Event {
            event,
            payload,
            metadata,
            ..
        } = event()
        else {
            unreachable!()
        };
        cluster[node].send(
            client,
            [Upstream::Event {
                event,
                payload,
                metadata,
                ack_id: None,
            }],
        );
        let (call, event) = cluster[node].calls.pop_front().unwrap();
        cluster[node].handle(Input::CallDone {
            call,
            response: Ok(HandlerResponse::default()),
        });
        cluster.commit_all();
        event.id
    };
    let at_b = counted(&mut cluster, B, &moved);
    let returned = cluster.move_to(A, &moved);
    let at_a = counted(&mut cluster, A, &returned);
    let again = cluster.move_to(B, &returned);
    let again_at_b = counted(&mut cluster, B, &again);
    assert!(
        at_b != at_a && at_a != again_at_b && at_b != again_at_b,
        "numbers never repeat"
    );
}

#[test]
fn a_record_version_is_allowed_only_while_the_hub_and_the_cluster_can_read_it() {
    let mut cluster = Cluster::new(2);
    let restart_with = |cluster: &mut Cluster, node: usize, version: u8| {
        cluster.boots += 1;
        let boot = cluster.boots;
        cluster[node].start_as(boot);
        cluster.catch_up(node);
        let end = Offset(cluster.log.len() as u64);
        let now = cluster[node].now;
        let mut record = Hub::node_started_record(BootId(boot), node_name(node), end, now, false);
        let Body::Cluster(ClusterRecord::NodeStarted(started)) = &mut record.body else {
            unreachable!();
        };
        started.record_version = version;
        cluster.log.push(Arc::new(record));
        cluster.catch_up_all();
    };
    restart_with(&mut cluster, A, 3);
    restart_with(&mut cluster, B, 2);
    assert_eq!(cluster[A].hub.record_version(), 1, "the cluster is unknown");
    cluster[A].handle(Input::SetClusterRecordVersion(3));
    assert_eq!(cluster[A].hub.record_version(), 2);
    restart_with(&mut cluster, B, 1);
    assert_eq!(cluster[A].hub.record_version(), 1, "B was rolled back");
    cluster.declare_gone(A, B);
    cluster.commit_all();
    assert_eq!(cluster[A].hub.record_version(), 3);
    cluster[A].handle(Input::SetClusterRecordVersion(2));
    assert_eq!(cluster[A].hub.record_version(), 2, "one has yet to join");
}
