//! Streams across gateways.

use super::*;
use crate::hub::Input;
use crate::hub::tests::cluster::*;

/// Opens `alice` on node `publisher`, with the stream `s` open after its first part, and `bob` on `member`.
fn streaming_on(cluster: Cluster, publisher: usize, member: usize) -> (Cluster, Client, Client) {
    let mut cluster = cluster.with_rules(Default::default());
    let alice = cluster.open_with(publisher, new_session("alice"));
    let bob = cluster.open(member, "bob");
    cluster[publisher].send(&alice, [start("s"), part("s", 1, "a")]);
    cluster.commit_all();
    assert_eq!(
        cluster[publisher].read_frames(&alice),
        ["next s 1", "next s 2"]
    );
    assert_eq!(cluster[member].read_frames(&bob), ["1 s#1 a"]);
    (cluster, alice, bob)
}

/// Resumes `alice` on a node without storing the appends of other nodes.
fn attach(cluster: &mut Cluster, node: usize, alice: &Client) -> Client {
    let open = cluster.request_resume(node, alice);
    cluster.store_next_append(node);
    cluster.catch_up_all();
    cluster.take_resumed_client(node, alice, open)
}

#[test]
fn a_new_holder_answers_only_after_the_old_owners_parts() {
    let (mut cluster, alice, bob) = streaming_on(Cluster::new(3), A, C);
    cluster[A].send(&alice, [part("s", 2, "b")]);
    let alice = attach(&mut cluster, B, &alice);
    cluster[B].send(&alice, [part("s", 2, "b"), part("s", 3, "c"), end("s")]);
    assert_eq!(cluster[B].read_frames(&alice), ["connected"]);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&alice), ["next s 4", "closed s"]);
    assert_eq!(
        cluster[C].read_frames(&bob),
        ["2 s#2 b", "3 s#3 c", "4 s#4 end"]
    );
}

#[test]
fn a_stream_that_the_old_owner_stores_after_the_move_is_reported_and_not_repeated() {
    let (mut cluster, _, bob) = streaming_on(Cluster::new(3), A, C);
    let carol = cluster.open_with(A, new_session("carol"));
    let stream = || [start("t"), part("t", 1, "x"), end("t")];
    cluster[A].send(&carol, stream());
    let carol = attach(&mut cluster, B, &carol);
    cluster[B].send(&carol, stream());
    assert_eq!(cluster[B].read_frames(&carol), NOTHING);
    cluster.commit_all();
    assert_eq!(
        cluster[B].read_frames(&carol)[..4],
        ["connected", "next t 1", "closed t", "closed t"]
    );
    assert_eq!(cluster[C].read_frames(&bob), ["2 t#1 x", "3 t#2 end"]);
}

#[test]
fn parts_that_the_old_owner_fails_to_store_are_taken_from_the_new_socket() {
    let (mut cluster, alice, bob) = streaming_on(Cluster::new(3), A, C);
    cluster[A].send(&alice, [part("s", 2, "b")]);
    let alice = attach(&mut cluster, B, &alice);
    cluster[A].fail(FailureCertainty::Definite);
    cluster[B].send(&alice, [part("s", 2, "b"), end("s")]);
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&bob), ["2 s#2 b", "3 s#3 end"]);
}

#[test]
fn an_unconfirmed_socket_gets_connected_at_once_and_its_ends_later() {
    let (mut cluster, alice, _) = streaming_on(Cluster::new(2), A, B);
    cluster[A].send(&alice, [end("s")]);
    cluster.commit_all();
    let alice = cluster.move_to(B, &alice);
    let alice = cluster[B].resume(&alice);
    assert_eq!(cluster[B].read_frames(&alice), ["connected"]);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&alice), ["closed s"]);
}

#[test]
fn the_idle_timeout_starts_anew_after_a_move_and_after_isolation() {
    let (mut cluster, alice, bob) = streaming_on(Cluster::new(3), A, C);
    cluster.wait_ms(IDLE_MS - 1);
    cluster.move_to(B, &alice);
    cluster.wait_ms(IDLE_MS - 1);
    cluster[B].handle(Input::SetIsolated(true));
    (0..2).for_each(|_| cluster.wait_ms(IDLE_MS - 1));
    cluster[B].handle(Input::SetIsolated(false));
    cluster.wait_ms(IDLE_MS - 1);
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&bob), NOTHING);
    cluster.wait_ms(1);
    assert_eq!([A, B, C].map(|node| cluster[node].appends.len()), [0, 1, 0]);
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&bob), ["2 s#2 end IdleTimeout"]);
}

#[test]
fn the_leader_runs_the_idle_timeout_of_an_orphan() {
    let (mut cluster, alice, bob) = streaming_on(Cluster::new(3), A, C);
    cluster[A].send(
        &alice,
        [start_with("t", None, |options| {
            options.idle_timeout_ms = 1_000
        })],
    );
    cluster.commit_all();
    cluster.declare_gone(B, A);
    cluster.commit_all();
    cluster.wait_ms(1_000);
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&bob), ["2 t#1 end IdleTimeout"]);
    let alice = cluster.move_to(C, &alice);
    assert_eq!(
        cluster[C].read_frames(&alice),
        ["connected", "closed t IdleTimeout"]
    );
}

#[test]
fn a_new_leader_cancels_the_streams_that_the_old_one_did_not() {
    let (mut cluster, alice, bob) = streaming_on(Cluster::new(3), C, C);
    cluster[C].close(&alice, SocketEnd::ClosedNormally);
    cluster.store_next_append(C);
    cluster.catch_up_all();
    assert_eq!([A, B, C].map(|node| cluster[node].appends.len()), [1, 0, 0]);
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&bob), ["2 s#2 end Cancelled"]);
}
