//! Extended sessions: their invalid requests, and what they are told on each socket.

use super::cluster::{A, B, Cluster};
use super::harness::*;
use super::streams::start;
use crate::hub::{Action, GUARD_PING_INTERVAL_MS, Input, NewSession};
use crate::log::{Audience, ClientKey, Selection};
use crate::session::RateLimits;
use crate::wire::{DecodeError, RequestKind, Upstream, UserId};

fn invalid(ack_id: u64) -> Upstream {
    Upstream::Invalid {
        kind: RequestKind::SendToGroup,
        error: DecodeError::Property("data"),
        ack_id: Some(ack_id),
    }
}

fn ann_in(groups: &[&str]) -> NewSession {
    extended(NewSession {
        groups: groups.iter().map(|name| group(name)).collect(),
        ..new_session("ann")
    })
}

#[test]
fn an_invalid_request_is_refused_in_its_turn_and_holds_back_nothing() {
    let mut world = World::new();
    let ann = world.open_extended("ann");
    world.send(
        &ann,
        [publish(1, "g", "a"), invalid(2), publish(3, "g", "b")],
    );
    assert_eq!(world.read_frames(&ann), [""; 0]);
    assert_eq!(world.pending_record_count(), 2);
    world.commit_all();
    assert_eq!(
        world.read_frames(&ann),
        ["ack 1", "ack 2 BadRequest", "ack 3"]
    );

    let stats = world.hub.take_stats();
    let [refused] = stats.refusals.entries() else {
        panic!("{:?}", stats.refusals);
    };
    assert_eq!(refused.request.name, "sendToGroup");
    assert!(refused.error.message.contains("`data`"), "{refused:?}");
}

#[test]
fn an_invalid_request_uses_up_no_ack_id_and_hides_no_executed_one() {
    let mut world = World::new();
    let ann = world.open_extended("ann");
    assert_eq!(world.round_trip(&ann, invalid(1)), ["ack 1 BadRequest"]);
    assert_eq!(world.round_trip(&ann, publish(1, "g", "a")), ["ack 1"]);
    assert_eq!(
        world.round_trip(&ann, invalid(1)),
        ["ack 1 PayloadMismatch"]
    );
}

#[test]
fn an_invalid_publish_stays_refused_once_it_is_overtaken() {
    let mut world = World::new();
    let ann = world.open_extended("ann");
    world.send(&ann, [invalid(1), publish(2, "g", "second")]);
    world.commit_all();
    world.restart();
    let ann = world.resume(&ann);
    assert_eq!(
        world.round_trip(&ann, publish(1, "g", "corrected")),
        ["renewed []", "ack 1 Forbidden"]
    );
}

#[test]
fn invalid_requests_count_against_the_rate_limit() {
    let mut world = World::new();
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        bytes_per_second: 0,
        burst_seconds: 2,
    })));
    let ann = world.open_extended("ann");
    world.send(&ann, [invalid(1), invalid(2), invalid(3)]);
    assert_eq!(
        world.read_frames(&ann),
        ["ack 1 BadRequest", "ack 2 BadRequest"]
    );
    world.wait_ms(1_000);
    assert_eq!(world.read_frames(&ann), ["ack 3 BadRequest"]);
}

#[test]
fn connected_has_a_position_and_the_named_groups_also_without_history() {
    let mut world = World::new();
    let ann = world.open_with(ann_in(&["b", "a", "b"]));
    assert_eq!(world.read_frames(&ann), ["connected @1 named [a b]"]);
}

#[test]
fn every_resume_gets_renewed_first_also_after_restarts() {
    let mut world = World::new();
    let ann = world.open_with(ann_in(&["a", "b"]));
    world.send(&ann, [leave(1, "b"), join(2, "c"), publish(3, "a", "x")]);
    world.commit_all();
    for interrupt in [
        |_: &mut World| {},
        World::restart,
        World::restart_from_checkpoint,
    ] {
        interrupt(&mut world);
        let ann = world.resume_after_wait(&ann);
        assert_eq!(
            world.read_frames(&ann),
            ["renewed [a c] named [a b]", "1 x"]
        );
    }
}

#[test]
fn renewed_precedes_the_second_connected_of_a_writer() {
    let mut world = World::new();
    let ann = world.open_extended("ann");
    world.round_trip(&ann, start("s"));
    let ann = world.resume(&ann);
    assert_eq!(world.read_frames(&ann), ["renewed []", "connected"]);
}

#[test]
fn a_lagging_holder_catches_up_before_it_names_the_groups() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, ann_in(&["a", "b"]));
    let only_ann = Selection::unfiltered(Audience::Connection(ann.id.clone()));
    cluster[B].command(Action::remove(only_ann, vec![group("b")]));
    cluster.store_next_append(B);
    cluster.catch_up(B);

    let ann = cluster.move_to(A, &ann);
    assert_eq!(
        cluster[A].read_frames(&ann),
        ["renewed [a] named [a b]", "removed [b] @3"]
    );
}

#[test]
fn a_session_does_not_expire_while_its_resumes_wait_for_a_stalled_log() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, ann_in(&[]));
    cluster[A].lose_socket(&ann);
    cluster.commit_all();
    let retention_ms = u64::from(settings().session_retention_seconds) * 1_000;
    for _ in 0..3 {
        cluster.wait_ms(retention_ms / 2);
        cluster.request_resume(A, &ann);
    }
    assert_eq!(cluster[A].pending_record_count(), 1, "only `Attached`");
    let ann = cluster.move_to(A, &ann);
    assert_eq!(cluster[A].read_frames(&ann), ["renewed []"]);
}

#[test]
fn the_retry_guard_neither_pings_nor_mistakes_an_equal_message_for_a_retry() {
    let mut cluster = Cluster::new(2).with_rules(guard_rules(10));
    let ann = cluster.open_with(A, ann_in(&[]));
    cluster[A].send(&ann, [publish(1, "h", "a")]);
    cluster.commit_all();
    let ann = cluster.move_to(B, &ann);
    cluster[B].send(&ann, [publish(2, "h", "a"), publish(1, "h", "a")]);
    cluster.commit_all();
    cluster.wait_ms(GUARD_PING_INTERVAL_MS);
    assert_eq!(
        cluster[B].read_frames(&ann),
        ["renewed []", "ack 2", "ack 1 Duplicate"]
    );
}

#[test]
fn no_two_pairs_of_user_and_client_id_have_the_same_key() {
    let pairs = [
        (None, "3:annid"),
        (None, "id"),
        (Some(""), "id"),
        (Some("ann"), "id"),
        (Some("an"), "nid"),
        (Some("bob"), "id"),
    ];
    let keys = pairs.map(|(user, id)| ClientKey::of(user.map(UserId::new).as_ref(), id));
    for (index, key) in keys.iter().enumerate() {
        assert!(!keys[..index].contains(key), "{:?}", pairs[index]);
    }
}
