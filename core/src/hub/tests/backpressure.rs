//! The limits on a subscription's backlog, and workers in a full log.

use super::harness::*;
use super::workers::{put, settle, settling, status, subscribe, worker_session, world_with};
use crate::hub::{
    Action, BacklogFull, BacklogLimit, CommandError, HubConfig, Input, STRICT_RETRY_WAIT_MS,
};
use crate::log::{
    FailureCertainty, MessageState, Permission, PurgeTarget, ReserveClass, SubscriptionSettings,
};
use crate::session::{Account, HubId, RateLimits};
use crate::wire::{
    HubName, Outcome, StreamAction, StreamId, StreamOptions, SubscriptionName, Upstream,
};

const BYTES_MAX: u64 = 100_000;
/// The size with which an empty message to a group with a name of two bytes counts.
const MESSAGE_BYTES: usize = 50;

fn with_backlog_max(backlog_max: u64) -> (World, Client) {
    world_with(
        settings(),
        SubscriptionSettings {
            backlog_max: Some(backlog_max),
            ..Default::default()
        },
    )
}

/// Returns a world whose backlog takes one message, and an extended session in it.
fn with_strict_order() -> (World, Client) {
    let backlog = SubscriptionSettings {
        backlog_max: Some(1),
        ..Default::default()
    };
    let mut world = World::new();
    world.execute(put(backlog)).unwrap();
    let worker = world.open_with(extended(worker_session("worker")));
    (world, worker)
}

fn byte_limit(backlog_bytes_max: u64) -> SubscriptionSettings {
    SubscriptionSettings {
        backlog_bytes_max,
        ..Default::default()
    }
}

/// Returns a world whose subscription has two messages, which together are exactly at its limit.
fn at_the_byte_limit() -> (World, Client) {
    let (mut world, client) = world_with(settings(), byte_limit(BYTES_MAX));
    let text = "x".repeat(BYTES_MAX as usize / 2 - MESSAGE_BYTES);
    let requests = [publish(1, "in", &text), publish(2, "in", &text)];
    assert_eq!(acks(&mut world, &client, requests), ["ack 1", "ack 2"]);
    assert_eq!(status(&world).backlog_bytes, BYTES_MAX);
    (world, client)
}

fn jobs() -> SubscriptionName {
    SubscriptionName::new("jobs").unwrap()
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
        is_separable: false,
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
fn the_known_messages_of_a_transaction_need_no_room() {
    let (mut world, ann) = with_backlog_max(1);
    world.configure(id_rules(300, 1_000));
    let request = |ack_id, second_group: &str| {
        let mut request = transaction_with_ids(ack_id, &[("m", "a"), ("", "b")]);
        if let Upstream::Transaction { messages, .. } = &mut request {
            messages[0].group = group("in");
            messages[1].group = group(second_group);
        }
        request
    };
    assert_eq!(acks(&mut world, &ann, [request(1, "other")]), ["ack 1"]);
    assert_eq!(
        acks(&mut world, &ann, [request(2, "other"), request(3, "in")]),
        ["ack 2", "ack 3 TooManyRequests"]
    );
    assert_eq!(status(&world).waiting, 1);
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
    assert_eq!(status(&world).waiting + status(&world).outstanding(), 3);
}

#[test]
fn with_strict_order_nothing_overtakes_a_refused_publish() {
    let (mut world, ann) = with_strict_order();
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
fn with_strict_order_a_publish_that_waits_for_a_rate_limit_does_not_overtake() {
    let (mut world, ann) = with_strict_order();
    acks(&mut world, &ann, [publish(1, "in", "a")]);
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        bytes_per_second: 0,
        burst_seconds: 1,
    })));
    let requests = [
        transaction(2, &[("in", "b"), ("other", "b")], None),
        publish(3, "other", "c"),
    ];
    assert_eq!(acks(&mut world, &ann, requests), ["ack 2 TooManyRequests"]);
    world.wait_ms(2 * STRICT_RETRY_WAIT_MS);
    assert_eq!(acks(&mut world, &ann, []), ["ack 3 TooManyRequests"]);
}

#[test]
fn with_strict_order_a_publish_that_is_slow_to_arrive_does_not_overtake() {
    let (mut world, ann) = with_strict_order();
    acks(&mut world, &ann, [publish(1, "in", "a")]);
    let large = "x".repeat(700_000);
    // The client sends the same three publishes twice, at 20 kB/s.
    for _ in 0..2 {
        assert_eq!(
            acks(&mut world, &ann, [publish(2, "in", "b")]),
            ["ack 2 TooManyRequests"]
        );
        for ack_id in [3, 4] {
            world.wait_ms(35_000);
            assert_eq!(
                acks(&mut world, &ann, [publish(ack_id, "other", &large)]),
                [format!("ack {ack_id} TooManyRequests")]
            );
        }
    }

    // It gives up on the first. Retries of the others don't prolong the wait.
    world.wait_ms(STRICT_RETRY_WAIT_MS + 70_000 - 1);
    let retry = || [publish(3, "other", &large)];
    assert_eq!(acks(&mut world, &ann, retry()), ["ack 3 TooManyRequests"]);
    world.wait_ms(1);
    assert_eq!(acks(&mut world, &ann, retry()), ["ack 3"]);
}

#[test]
fn strict_order_does_not_wait_for_a_publish_that_is_forbidden_or_from_an_earlier_socket() {
    let (mut world, ann) = with_strict_order();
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
fn the_traffic_of_other_groups_does_not_count_against_the_byte_limit() {
    let (mut world, ann) = world_with(settings(), byte_limit(BYTES_MAX));
    world.round_trip(&ann, publish(1, "in", "a"));
    let bob = world.open("bob");
    for _ in 0..209 {
        world.send_from_app(to_group("chat"), &"x".repeat(10_000));
        world.send(&bob, [join(None, "room"), leave(None, "room")]);
    }
    assert_eq!(status(&world).backlog_bytes, MESSAGE_BYTES as u64 + 1);
    assert_eq!(acks(&mut world, &ann, [publish(2, "in", "b")]), ["ack 2"]);
}

#[test]
fn the_byte_limit_refuses_publishes_to_the_own_groups_only_also_without_an_ack_id() {
    let (mut world, ann) = at_the_byte_limit();
    let log_len = world.log.len();
    let requests = [
        publish(3, "in", "b"),
        publish(None, "in", "c"),
        transaction(4, &[("other", "d"), ("in", "d")], None),
    ];
    assert_eq!(
        acks(&mut world, &ann, requests),
        ["ack 3 TooManyRequests", "ack 4 TooManyRequests"]
    );
    let refused = world.execute(send_action(to_group("in"), "e"));
    assert_eq!(refused, Err(refusal(&world, BacklogLimit::Bytes)));
    assert_eq!(world.log.len(), log_len);

    let start = StreamAction::Start(Box::new(StreamOptions::new(group("in"))));
    let stream = Upstream::Stream {
        stream_id: StreamId::new("s"),
        action: start,
        ack_id: Some(6),
    };
    assert_eq!(
        acks(&mut world, &ann, [publish(5, "other", "f")]),
        ["ack 5"]
    );
    assert_eq!(acks(&mut world, &ann, [stream]), ["ack 6"]);
    world.send_from_app(to_group("other"), "g");
}

#[test]
fn the_worker_of_a_full_queue_sends_its_results_and_its_follow_up_work() {
    let (mut world, ann) = at_the_byte_limit();
    let requests = [subscribe(3, 1), publish(4, "out", "result")];
    assert_eq!(acks(&mut world, &ann, requests), ["ack 3", "ack 4"]);
    let follow_up = |outcome| settling(&world, transaction(5, &[("in", "c")], None), outcome);
    let requests = [follow_up(Outcome::Abandon), follow_up(Outcome::Complete)];
    assert_eq!(
        acks(&mut world, &ann, requests),
        ["ack 5 TooManyRequests", "ack 5"]
    );
    assert_eq!(acks(&mut world, &ann, [publish(6, "in", "d")]), ["ack 6"]);
}

#[test]
fn appends_in_flight_count_against_the_byte_limit() {
    for (bytes_max, second) in [(51, "ack 2 TooManyRequests"), (52, "ack 2")] {
        let (mut world, ann) = world_with(settings(), byte_limit(bytes_max));
        let requests = [publish(1, "in", "a"), publish(2, "in", "b")];
        assert_eq!(acks(&mut world, &ann, requests), ["ack 1", second]);
    }
}

#[test]
fn a_dead_letter_counts_against_the_byte_limit_but_not_against_the_number() {
    let limits = SubscriptionSettings {
        backlog_max: Some(1),
        ..byte_limit(102)
    };
    let (mut world, ann) = world_with(settings(), limits);
    acks(&mut world, &ann, [subscribe(1, 1)]);
    for ack_id in [2, 3] {
        world.send_from_app(to_group("in"), "a");
        world.round_trip(&ann, settle(&world, ack_id, Outcome::DeadLetter));
    }
    let refused = world.execute(send_action(to_group("in"), "b"));
    assert_eq!(refused, Err(refusal(&world, BacklogLimit::Bytes)));
}

#[test]
fn when_all_backlogs_fill_their_share_of_the_store_only_the_larger_ones_refuse() {
    let config = HubConfig {
        backlogs_bytes_max: 1_000,
        ..settings()
    };
    let (mut world, _) = world_with(config, SubscriptionSettings::default());
    let small = SubscriptionSettings {
        groups: vec!["sm".to_owned()],
        ..Default::default()
    };
    let name = SubscriptionName::new("small").unwrap();
    world
        .execute(Action::put_subscription(name, small, Default::default()))
        .unwrap();
    let text = "x".repeat(100 - MESSAGE_BYTES);
    for _ in 0..10 {
        world.send_from_app(to_group("in"), &text);
    }
    let refused = world.execute(send_action(to_group("in"), &text));
    assert_eq!(refused, Err(refusal(&world, BacklogLimit::Store)));

    world.restart_from_checkpoint();
    for _ in 0..5 {
        world.send_from_app(to_group("sm"), &text);
    }
    assert!(world.execute(send_action(to_group("sm"), &text)).is_err());
    world.execute(Action::delete_subscription(jobs())).unwrap();
    world.send_from_app(to_group("sm"), &text);
}

#[test]
fn the_hubs_of_a_store_share_its_limit_and_only_the_largest_is_refused() {
    let config = HubConfig {
        backlogs_bytes_max: 1_000,
        ..settings()
    };
    let pool = config.backlogs.clone();
    let other = Account::application(HubId::of(&HubName::new("other").unwrap()));
    let mut other_backlogs = pool.charge(other, 400);
    let (mut world, _) = world_with(config, SubscriptionSettings::default());
    let text = "x".repeat(100 - MESSAGE_BYTES);
    for _ in 0..6 {
        world.send_from_app(to_group("in"), &text);
    }
    let refused = world.execute(send_action(to_group("in"), &text));
    assert_eq!(refused, Err(refusal(&world, BacklogLimit::Store)));

    let purge = Action::purge(jobs(), PurgeTarget::State(MessageState::Waiting));
    world.execute(purge).unwrap();
    assert_eq!(pool.used(), 400);
    other_backlogs.set(1_000);
    world.send_from_app(to_group("in"), &text);
    assert_eq!(pool.used(), 1_100);
}

#[test]
fn the_byte_limit_holds_after_a_trim_and_a_restart_until_the_operator_acts() {
    for change in [
        put(byte_limit(BYTES_MAX + 1)),
        Action::purge(jobs(), PurgeTarget::State(MessageState::Waiting)),
        Action::delete_subscription(jobs()),
    ] {
        let (mut world, _) = at_the_byte_limit();
        world.trim();
        world.restart_from_checkpoint();
        assert!(world.execute(send_action(to_group("in"), "b")).is_err());
        world.execute(change).unwrap();
        world.send_from_app(to_group("in"), "b");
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
