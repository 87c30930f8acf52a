//! Rewinds on gateways that share a log.

use super::*;
use crate::hub::tests::cluster::*;

/// Returns two gateways, whose log has three records.
fn cluster(rules: Rules) -> Cluster {
    Cluster::new(2).with_rules(rules)
}

#[test]
fn a_position_ahead_of_a_lagging_gateway_is_not_compacted() {
    let mut cluster = cluster(keep(10));
    let alice = cluster.open_with(B, new_session("alice"));
    for text in ["a", "b"] {
        cluster[A].command(send_action(to_group("g"), text));
        cluster.store_next_append(A);
    }
    cluster[B].send(&alice, [rewind(1, "g", at(4))]);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&alice), ["ack 1 @6 +1", "1 b@5"]);
    assert_eq!(
        (
            cluster[A].hub.take_stats().rewinds,
            cluster[B].hub.take_stats().rewinds
        ),
        (0, 1)
    );
}

#[test]
fn the_new_holder_acks_a_join_that_was_in_flight_before_its_messages() {
    let mut cluster = cluster(keep(10));
    cluster.execute(A, send_action(to_group("g"), "a")).unwrap();
    let alice = cluster.open_with(A, new_session("alice"));
    cluster[A].send(&alice, [rewind(1, "g", 5)]);
    let open = cluster.request_resume(B, &alice);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    let alice = cluster.take_resumed_client(B, &alice, open);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&alice), ["ack 1 @6 +1", "1 a@3"]);
    assert_eq!(
        cluster[B].round_trip(&alice, rewind(1, "g", 5)),
        ["ack 1 Duplicate @6 +1"]
    );
}

#[test]
fn the_fold_ignores_how_full_an_outbox_is_on_this_gateway() {
    let mut settings = settings();
    settings.outbox.messages_max = 8;
    let mut cluster = Cluster::with_config(2, settings).with_rules(keep(10));
    let alice = cluster.open(A, "alice");
    for name in ["g", "g2"].repeat(4) {
        cluster
            .execute(A, send_action(to_group(name), "x"))
            .unwrap();
    }
    cluster[A].command(add("alice", "g2", Some(Rewind::Last(4))));
    cluster[A].send(&alice, [acknowledge(4)]);
    cluster.commit_all();
    assert_eq!(
        (
            cluster[A].outbox_of("alice").len(),
            cluster[B].outbox_of("alice").len()
        ),
        (2, 6)
    );
}
