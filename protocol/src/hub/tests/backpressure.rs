//! The limits on a subscription's backlog, and workers in a full log.

use super::harness::*;
use super::workers::{put, settle, settling, status, subscribe, world_with};
use crate::hub::{Action, BacklogFull, BacklogLimit, CommandError};
use crate::log::{BacklogPolicy, FailureCertainty, Permission, ReserveClass, SubscriptionSettings};
use crate::session::STRICT_RETRY_WAIT_MS;
use crate::wire::{Outcome, StreamAction, StreamId, StreamOptions, SubscriptionName, Upstream};

const BYTES_MAX: u64 = 100_000;

fn with_backlog_max(backlog_max: u64) -> (World, Client) {
    world_with(
        settings(),
        SubscriptionSettings {
            backlog_max: Some(backlog_max),
            ..Default::default()
        },
    )
}

/// Returns a world whose subscription has one message, and behind it more log than it may keep.
fn at_the_byte_limit() -> (World, Client) {
    let settings_of_jobs = SubscriptionSettings {
        backlog_bytes_max: BYTES_MAX,
        ..Default::default()
    };
    let (mut world, client) = world_with(settings(), settings_of_jobs);
    world.round_trip(&client, publish(1, "in", "a"));
    assert_eq!(
        acks(
            &mut world,
            &client,
            [publish(2, "other", &"x".repeat(BYTES_MAX as usize))]
        ),
        ["ack 2"]
    );
    (world, client)
}

/// Sends requests in one read, and returns their acks.
fn acks(
    world: &mut World,
    client: &Client,
    requests: impl IntoIterator<Item = Upstream>,
) -> Vec<String> {
    world.send(client, requests);
    world.commit_all();
    world
        .read_frames(client)
        .into_iter()
        .filter(|frame| frame.starts_with("ack"))
        .collect()
}

fn complete_one(world: &mut World, client: &Client, ack_id: u64) {
    acks(world, client, [subscribe(ack_id, 1)]);
    let request = settle(world, ack_id + 1, Outcome::Complete);
    assert_eq!(
        acks(world, client, [request]),
        [format!("ack {}", ack_id + 1)]
    );
}

fn refusal(world: &World, limit: BacklogLimit) -> CommandError {
    CommandError::BacklogFull(BacklogFull {
        created: status(world).created,
        limit,
    })
}

#[test]
fn appends_in_flight_count_until_they_are_applied_or_fail() {
    let (mut world, ann) = with_backlog_max(3);
    let bob = world.open("bob");
    world.send(&ann, [publish(1, "in", "a")]);
    world.command(send_action(to_group("in"), "b"));
    world.send(&bob, [publish(1, "in", "c"), publish(2, "in", "d")]);
    let refused = world.command(send_action(to_group("in"), "e"));
    assert_eq!(
        world.command_results[&refused],
        Err(refusal(&world, BacklogLimit::Messages))
    );

    world.fail(FailureCertainty::Definite);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), ["ack 1", "ack 2 TooManyRequests"]);
    let retries = [
        publish(2, "in", "d"),
        publish(3, "in", "f"),
        publish(4, "other", "g"),
    ];
    assert_eq!(
        acks(&mut world, &bob, retries),
        ["ack 2", "ack 3 TooManyRequests", "ack 4"]
    );
    assert_eq!(status(&world).waiting, 3);
}

#[test]
fn a_refused_transaction_publishes_and_counts_nothing() {
    let (mut world, ann) = with_backlog_max(1);
    let other = SubscriptionSettings {
        groups: vec!["free".to_owned()],
        backlog_max: Some(1),
        ..Default::default()
    };
    let name = SubscriptionName::new("free").unwrap();
    world
        .execute(Action::put_subscription(name, other, Default::default()))
        .unwrap();
    let requests = [
        publish(1, "in", "a"),
        transaction(2, &[("free", "b"), ("in", "c")], None),
        publish(3, "free", "d"),
    ];
    assert_eq!(
        acks(&mut world, &ann, requests),
        ["ack 1", "ack 2 TooManyRequests", "ack 3"]
    );
}

#[test]
fn duplicates_are_recognised_first() {
    let (mut world, ann) = with_backlog_max(2);
    world.configure(id_rules(300, 1_000));
    let with_id = |ack_id| {
        let mut request = publish_with_id(ack_id, "m-1", "a");
        if let Upstream::SendToGroup { group: name, .. } = &mut request {
            *name = group("in");
        }
        request
    };
    let send = |world: &mut World| {
        world.execute_with(send_action(to_group("in"), "b"), request_key(1), None)
    };
    send(&mut world).unwrap();
    assert_eq!(acks(&mut world, &ann, [with_id(1)]), ["ack 1"]);
    assert_eq!(
        acks(&mut world, &ann, [with_id(1), with_id(2)]),
        ["ack 1 Duplicate", "ack 2 Duplicate"]
    );
    send(&mut world).unwrap();
}

#[test]
fn a_publish_without_ack_id_and_the_output_of_a_completion_are_exempt() {
    let (mut world, ann) = with_backlog_max(1);
    acks(
        &mut world,
        &ann,
        [
            publish(1, "in", "a"),
            publish(None, "in", "b"),
            subscribe(2, 1),
        ],
    );
    let follow_up = |outcome| {
        settling(
            &world,
            transaction(3, &[("in", "c"), ("in", "d")], None),
            outcome,
        )
    };
    let renewing = follow_up(Outcome::Renew);
    let completing = follow_up(Outcome::Complete);
    assert_eq!(
        acks(&mut world, &ann, [renewing, completing]),
        ["ack 3 TooManyRequests", "ack 3"]
    );
    assert_eq!(status(&world).waiting + status(&world).outstanding, 3);
}

#[test]
fn with_strict_order_nothing_overtakes_a_refused_publish() {
    let (mut world, ann) = with_backlog_max(1);
    ann.attachment.require_strict_order();
    let first = acks(
        &mut world,
        &ann,
        [publish(1, "in", "a"), publish(2, "in", "same")],
    );
    assert_eq!(first, ["ack 1", "ack 2 TooManyRequests"]);
    complete_one(&mut world, &ann, 100);
    let later = || [publish(3, "in", "same"), publish(4, "other", "c")];
    assert_eq!(
        acks(&mut world, &ann, later()),
        ["ack 3 TooManyRequests", "ack 4 TooManyRequests"]
    );

    let retries = [publish(2, "in", "same")].into_iter().chain(later());
    assert_eq!(
        acks(&mut world, &ann, retries),
        ["ack 2", "ack 3 TooManyRequests", "ack 4 TooManyRequests"]
    );
    complete_one(&mut world, &ann, 200);
    assert_eq!(acks(&mut world, &ann, later()), ["ack 3", "ack 4"]);

    assert_eq!(
        acks(&mut world, &ann, [publish(5, "in", "given up")]),
        ["ack 5 TooManyRequests"]
    );
    world.wait_ms(STRICT_RETRY_WAIT_MS - 1);
    assert_eq!(
        acks(&mut world, &ann, [publish(6, "other", "d")]),
        ["ack 6 TooManyRequests"]
    );
    world.wait_ms(1);
    assert_eq!(
        acks(&mut world, &ann, [publish(6, "other", "d")]),
        ["ack 6"]
    );
}

#[test]
fn strict_order_does_not_wait_for_a_publish_that_is_forbidden_or_from_an_earlier_socket() {
    let (mut world, ann) = with_backlog_max(1);
    ann.attachment.require_strict_order();
    acks(
        &mut world,
        &ann,
        [publish(1, "in", "a"), publish(2, "in", "b")],
    );
    let ann = world.resume(&ann);
    let requests = || [publish(4, "in", "d"), publish(5, "other", "e")];
    assert_eq!(
        acks(&mut world, &ann, [publish(3, "other", "c")]),
        ["ack 3"]
    );
    assert_eq!(
        acks(&mut world, &ann, requests()),
        ["ack 4 TooManyRequests", "ack 5 TooManyRequests"]
    );
    world.change_rule("worker", Permission::SendToGroup, "in", false);
    world.commit_all();
    assert_eq!(
        acks(&mut world, &ann, requests()),
        ["ack 4 Forbidden", "ack 5"]
    );
}

#[test]
fn the_order_after_a_failure_holds_if_the_retry_finds_the_backlog_full() {
    let (mut world, ann) = with_backlog_max(1);
    world.send(&ann, [publish(1, "in", "a"), publish(2, "other", "b")]);
    world.fail(FailureCertainty::Definite);
    world.read_frames(&ann);
    world.execute(send_action(to_group("in"), "x")).unwrap();
    let retries = [publish(1, "in", "a"), publish(2, "other", "b")];
    assert_eq!(
        acks(&mut world, &ann, retries),
        ["ack 1 TooManyRequests", "ack 2 TooManyRequests"]
    );
}

#[test]
fn the_byte_limit_refuses_all_publishes_until_a_worker_catches_up() {
    let (mut world, ann) = at_the_byte_limit();
    let log_len = world.log.len();
    let requests = [
        publish(3, "other", "b"),
        publish(None, "other", "c"),
        transaction(4, &[("other", "d")], None),
    ];
    assert_eq!(
        acks(&mut world, &ann, requests),
        ["ack 3 InternalServerError", "ack 4 InternalServerError"]
    );
    let start = StreamAction::Start(Box::new(StreamOptions::new(group("other"))));
    let stream = Upstream::Stream {
        stream_id: StreamId::new("s"),
        action: start,
        ack_id: Some(5),
    };
    assert_eq!(
        acks(&mut world, &ann, [stream]),
        ["ack 5 InternalServerError"]
    );
    let refused = world.execute(send_action(to_group("other"), "e"));
    assert_eq!(
        (refused, world.log.len()),
        (Err(refusal(&world, BacklogLimit::Bytes)), log_len)
    );

    assert_eq!(acks(&mut world, &ann, [subscribe(6, 1)]), ["ack 6"]);
    let commit = settling(
        &world,
        transaction(7, &[("out", "result")], None),
        Outcome::Complete,
    );
    assert_eq!(acks(&mut world, &ann, [commit]), ["ack 7"]);
    let retries = [publish(8, "other", "overtakes"), publish(3, "other", "b")];
    assert_eq!(
        acks(&mut world, &ann, retries),
        ["ack 8 InternalServerError", "ack 3"]
    );
}

#[test]
fn the_byte_limit_holds_after_a_restart_and_ends_with_a_change_of_the_subscription() {
    let skipping = SubscriptionSettings {
        backlog_bytes_max: BYTES_MAX,
        on_backlog_full: BacklogPolicy::Skip,
        ..Default::default()
    };
    let delete = Action::delete_subscription(SubscriptionName::new("jobs").unwrap());
    for change in [put(SubscriptionSettings::default()), put(skipping), delete] {
        let (mut world, _) = at_the_byte_limit();
        world.restart_from_checkpoint();
        assert!(world.execute(send_action(to_group("other"), "b")).is_err());
        world.execute(change).unwrap();
        world.execute(send_action(to_group("other"), "b")).unwrap();
    }
}

#[test]
fn a_worker_drains_a_full_log_although_its_own_publishes_fail() {
    let (mut world, ann) = world_with(settings(), SubscriptionSettings::default());
    acks(&mut world, &ann, [publish(1, "in", "a"), subscribe(2, 1)]);
    let commit = settling(
        &world,
        transaction(4, &[("out", "result")], None),
        Outcome::Complete,
    );
    for expected in ["ack 4 InternalServerError", "ack 4"] {
        world.send(&ann, [publish(3, "other", "b"), commit.clone()]);
        while let Some((_, records)) = world.appends.front() {
            if ReserveClass::of_all(records) == ReserveClass::Ordinary {
                world.fail(FailureCertainty::Definite);
            } else {
                world.store();
                world.apply();
            }
        }
        assert_eq!(
            world.read_frames(&ann),
            ["ack 3 InternalServerError", expected]
        );
    }
}
