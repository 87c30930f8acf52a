//! The groups that fill an ordered subscription are slowed down, and the others go on.

use super::order::{ordered, with_held_max};
use super::*;
use crate::hub::{BacklogLimit, GROUP_WAIT_MS};
use crate::log::Transaction;
use crate::wire::Upstream;

const HELD_MAX: usize = 2_000;

impl World {
    /// Publishes 20 jobs at a time to a group until it is refused. Returns the number that were taken.
    fn flood(&mut self, to: &str, bytes: usize) -> usize {
        self.flood_by(20, to, bytes)
    }

    /// Like `flood`, with transactions of `step` jobs.
    fn flood_by(&mut self, step: usize, to: &str, bytes: usize) -> usize {
        let items = vec![item(to, &numbered(0, bytes)); step];
        for count in (0..200_000).step_by(items.len()) {
            if is_refused(self.execute(Action::transact(items.clone(), Vec::new()))) {
                return count;
            }
        }
        panic!("{to} is never refused")
    }

    /// Checks that a job of a new group is taken, and is leased at once.
    #[track_caller]
    fn expect_room_for(&mut self, to: &str) {
        let before = self.status("q");
        assert!(!before.is_stalled);
        self.publish_to(to, "other");
        assert_eq!(self.status("q").leased, before.leased + 1);
    }

    fn acks_of(&mut self, client: &Client, request: Upstream) -> Vec<String> {
        let mut frames = self.round_trip(client, request);
        frames.retain(|frame| frame.starts_with("ack"));
        frames
    }
}

fn is_refused(result: CommandResult) -> bool {
    match result {
        Ok(_) => false,
        Err(CommandError::BacklogFull(full)) if full.limit == BacklogLimit::Group => true,
        Err(error) => panic!("{error:?}"),
    }
}

fn with_free_worker() -> World {
    let mut world = with_held_max(HELD_MAX);
    world.add_worker("w", 100, u64::MAX);
    world
}

fn with_count_max(count: u64) -> SubscriptionSettings {
    SubscriptionSettings {
        backlog_max: Some(count),
        ..ordered()
    }
}

fn with_bytes_max(backlog_bytes_max: u64) -> SubscriptionSettings {
    SubscriptionSettings {
        backlog_bytes_max,
        ..ordered()
    }
}

fn with_free_worker_and(settings: SubscriptionSettings) -> World {
    let mut world = world_with(settings);
    world.add_worker("w", 100, u64::MAX);
    world
}

fn without_ack(mut request: Upstream) -> Upstream {
    if let Upstream::SendToGroup { ack_id, .. } = &mut request {
        *ack_id = None;
    }
    request
}

#[test]
fn at_half_of_the_limit_only_the_flooded_group_is_refused() {
    let mut world = with_free_worker();
    assert_eq!(world.flood("a", 0), 1_020);
    world.expect_room_for("b");

    let ann = world.open("ann");
    let acks = world.acks_of(&ann, publish(1, "a", "x"));
    assert_eq!(acks, ["ack 1 TooManyRequests"]);
    let received = world.status("q").counts.received;
    world.round_trip(&ann, without_ack(publish(2, "a", "x")));
    assert_eq!(world.status("q").counts.received, received);
    assert_eq!(world.acks_of(&ann, publish(3, "b", "x")), ["ack 3"]);

    for _ in 0..25 {
        world.execute(world.complete_leases()).unwrap();
    }
    assert_eq!(world.acks_of(&ann, publish(1, "a", "x")), ["ack 1"]);
}

#[test]
#[ignore = "slow"]
fn by_default_a_group_is_refused_at_50_000_jobs_and_the_next_at_a_twentieth_of_the_rest() {
    let mut world = world_with(ordered());
    world.add_worker("w", 16, u64::MAX);
    assert_eq!(world.flood("a", 0), 50_020);
    assert_eq!(world.flood("b", 0), 2_380);
    world.expect_room_for("c");
}

#[test]
fn one_group_gets_half_of_backlog_max_and_the_others_go_on() {
    for (count_max, step) in [
        (2, 1),
        (3, 1),
        (10, 1),
        (101, 1),
        (1_000, 20),
        (50_000, 100),
    ] {
        let mut world = with_free_worker_and(with_count_max(count_max));
        let count = world.flood_by(step, "a", 0);
        assert_eq!(count as u64, count_max / 2);
        world.expect_room_for("b");
    }
}

#[test]
fn groups_that_fill_backlog_bytes_max_in_turn_leave_room() {
    for (bytes_max, job_bytes, step, group_count) in [
        (2 << 20, 20_000, 1, 14),
        (1 << 20, 20_000, 1, 14),
        (2 << 20, 20_000, 25, 14),
        (8 << 20, 20_000, 1, 50),
        (8 << 20, 200_000, 1, 14),
        (1 << 20, 100, 10, 90),
    ] {
        let mut world = with_free_worker_and(with_bytes_max(bytes_max));
        for number in 0..group_count {
            world.flood_by(step, &format!("flood{number}"), job_bytes);
        }
        world.publish_to("quiet", &numbered(0, job_bytes));
        world.expect_room_for("b");
    }
}

#[test]
fn groups_that_fill_backlog_max_in_turn_leave_room() {
    for (count_max, step, group_count) in [
        (10, 1, 4),
        (50, 1, 14),
        (50, 20, 14),
        (150, 100, 14),
        (1_000, 1, 60),
        (1_000, 100, 90),
    ] {
        let mut world = with_free_worker_and(with_count_max(count_max));
        for number in 0..group_count {
            world.flood_by(step, &format!("flood{number}"), 0);
        }
        world.expect_room_for("b");
    }
}

#[test]
fn large_jobs_of_any_number_of_groups_leave_room_for_small_ones() {
    let mut world = with_free_worker_and(with_bytes_max(1 << 20));
    for number in 0..90 {
        world.flood_by(1, &format!("flood{number}"), 100_000);
    }
    world.expect_room_for("b");
}

#[test]
fn each_group_of_a_transaction_has_its_own_share() {
    let mut world = with_free_worker_and(with_count_max(400));
    world.flood("a", 0);
    let to_each = |count| {
        let items = (0..count).map(|number| item(&format!("g{number}"), "x"));
        Action::transact(items.collect(), Vec::new())
    };
    for _ in 0..2 {
        assert!(!is_refused(world.execute(to_each(40))));
    }
    assert!(is_refused(world.execute(to_each(61))));
    assert!(!is_refused(world.execute(to_each(60))));
}

#[test]
fn a_transaction_above_the_limit_is_taken_once_the_subscription_is_empty() {
    let mut world = with_free_worker_and(with_count_max(10));
    world.publish_jobs("b1");
    assert_eq!(world.flood("a", 0), 0);
    world.execute(world.complete_leases()).unwrap();
    world.publish_run("a", 20);
}

#[test]
fn separate_messages_take_only_half_of_an_empty_subscription() {
    let mut world = with_free_worker_and(with_count_max(10));
    let separate = |count| {
        Action::from(Transaction {
            items: vec![item("a", "x"); count],
            is_separate: true,
            ..Transaction::default()
        })
    };
    assert!(is_refused(world.execute(separate(6))));
    assert!(!is_refused(world.execute(separate(5))));
}

#[test]
fn backlog_max_drops_no_publish_without_an_ack_id() {
    let mut world = with_free_worker_and(with_count_max(10));
    let ann = world.open("ann");
    for _ in 0..30 {
        world.round_trip(&ann, without_ack(publish(1, "a", "x")));
    }
    assert_eq!(world.status("q").counts.received, 30);
}

#[test]
fn an_unordered_subscription_has_no_shares() {
    let mut world = with_free_worker_and(SubscriptionSettings {
        ordered: false,
        ..with_count_max(200)
    });
    world.publish_run("a", 200);
}

#[test]
fn a_backlog_that_one_group_has_filled_without_a_worker_is_reported_as_a_stall() {
    for settings in [with_count_max(200), with_bytes_max(10_000)] {
        let mut world = world_with(settings);
        let job = || send_action(to_group("a"), "x");
        while world.execute(job()).is_ok() {}
        assert!(!world.status("q").is_stalled);

        world.add_worker("w", 16, u64::MAX);
        assert!(world.execute(send_action(to_group("b"), "x")).is_err());
        let degraded = world.hub.degraded_subscriptions();
        assert_eq!(degraded.len(), 1);
        assert_eq!(degraded[0].blocking_group, Some(group("a")));

        world.execute(purge_group("a")).unwrap();
        world.expect_room_for("b");
    }
}

#[test]
fn a_transaction_that_completes_a_job_may_publish_to_its_flooded_group() {
    let mut world = with_held_max(HELD_MAX);
    world.publish_jobs("a1");
    let job = world.pull_one("q");
    world.add_worker("w", 100, u64::MAX);
    world.flood("a", 0);
    for (outcome, expected) in [(Outcome::Renew, true), (Outcome::Complete, false)] {
        let action = Action::transact(vec![item("a", "next")], vec![job.settlement(outcome)]);
        assert_eq!(is_refused(world.execute(action)), expected);
    }
}

#[test]
fn shares_shrink_so_that_many_flooded_groups_leave_room() {
    let mut world = with_held_max(10_000);
    world.add_worker("w", 100, u64::MAX);
    for number in 0..16 {
        world.flood(&format!("flood{number}"), 0);
    }
    world.expect_room_for("b");
}

#[test]
fn a_flood_that_outruns_the_cursor_is_refused_before_any_of_it_is_held() {
    let mut world = with_free_worker();
    for _ in 0..200 {
        world.command(Action::transact(vec![item("a", "0"); 20], Vec::new()));
    }
    world.commit_all();
    assert!(world.status("q").counts.received < 1_100);
    world.expect_room_for("b");
}

#[test]
fn a_backlog_without_a_free_worker_is_not_refused() {
    let mut world = with_held_max(HELD_MAX);
    world.add_worker("w", 1, u64::MAX);
    world.publish_run("a", 2 * HELD_MAX);
    assert!(!world.status("q").is_stalled);
}

#[test]
fn a_flood_of_large_jobs_leaves_room_within_the_limit_on_bytes() {
    let mut world = with_free_worker_and(with_bytes_max(10 << 20));
    world.flood("a", 10 * KIB);
    world.expect_room_for("b");
}

#[test]
fn while_memory_is_short_a_group_is_refused_earlier() {
    let mut world = world_with(ordered());
    world.add_worker("w", 100, u64::MAX);
    world.budget.hub_state().set_capacity(4 << 20);
    assert!(world.flood("a", 0) < 12_000);
    world.expect_room_for("b");
}

#[test]
fn bursts_of_one_group_on_all_gateways_at_once_leave_room() {
    let mut cluster = Cluster::new(3);
    let create = put("q", with_count_max(100), SubscriptionStart::New);
    assert_eq!(cluster.execute(A, create), CREATED);
    cluster.execute(A, send_action(to_group("a"), "a")).unwrap();
    for _ in 0..2 {
        cluster[A].start_pull("q", 1);
        cluster.commit_all();
    }
    for node in 0..3 {
        for _ in 0..100 {
            cluster[node].command(send_action(to_group("a"), "a"));
        }
    }
    cluster.commit_all();
    assert!(cluster[A].status("q").counts.received < 60);
    cluster.execute(B, send_action(to_group("b"), "b")).unwrap();
    assert_eq!(cluster[A].status("q").leased, 2);
}

#[test]
fn a_gateway_that_does_not_lead_refuses_the_group_too() {
    let mut cluster = Cluster::new(2);
    let create = put("q", with_bytes_max(100_000), SubscriptionStart::New);
    assert_eq!(cluster.execute(B, create), CREATED);
    cluster.execute(A, send_action(to_group("a"), "a")).unwrap();
    cluster[B].start_pull("q", 1);
    cluster.commit_all();
    cluster[B].start_pull("q", 1);
    cluster.commit_all();
    let job = || send_action(to_group("a"), &numbered(0, 4 * KIB));
    while !is_refused(cluster.execute(A, job())) {}
    assert!(is_refused(cluster.execute(B, job())));
    cluster.execute(B, send_action(to_group("b"), "b")).unwrap();
    assert_eq!(cluster[B].status("q").leased, 2);
}

#[test]
fn a_worker_that_imports_jobs_into_its_own_group_is_only_slowed_down() {
    let mut world = world_with(with_bytes_max(2 << 20));
    let worker = world.open_extended("worker");
    world.add_worker("worker", 16, u64::MAX);
    for ack_id in 1..=400 {
        let request = || publish(ack_id, "a", &numbered(0, 10_000));
        let mut acks = world.acks_of(&worker, request());
        while acks == [format!("ack {ack_id} TooManyRequests")] {
            world.execute(world.complete_leases()).unwrap();
            acks = world.acks_of(&worker, request());
        }
        assert_eq!(acks, [format!("ack {ack_id}")]);
    }
    assert_eq!(world.status("q").counts.received, 400);
}

#[test]
fn a_client_that_always_retries_gets_a_final_error_once_one_job_has_blocked_its_group_for_long() {
    let mut world = with_held_max(HELD_MAX);
    world.change(SubscriptionSettings {
        ack_wait_seconds: 600,
        ..ordered()
    });
    let worker = world.open_extended("worker");
    world.add_worker("worker", 100, u64::MAX);
    world.flood("a", 0);
    let request = || publish(1, "a", "x");

    // The wait begins anew with each job of the group.
    for _ in 0..2 {
        world.execute(world.complete_leases()).unwrap();
        assert_eq!(world.acks_of(&worker, request()), ["ack 1 TooManyRequests"]);
        world.pass_ms(GROUP_WAIT_MS - 1);
        assert_eq!(world.acks_of(&worker, request()), ["ack 1 TooManyRequests"]);
    }
    world.pass_ms(1);
    assert_eq!(world.acks_of(&worker, request()), ["ack 1 BadRequest"]);
    assert_eq!(world.acks_of(&worker, publish(2, "b", "x")), ["ack 2"]);
}

#[test]
fn a_publish_that_is_too_large_for_the_room_does_not_wait_for_ever_for_its_own_job() {
    let mut world = world_with(SubscriptionSettings {
        ack_wait_seconds: 600,
        ..with_bytes_max(10_000)
    });
    let worker = world.open_extended("worker");
    world.add_worker("worker", 100, u64::MAX);
    world.publish_jobs("a1");
    let request = || publish(1, "a", &numbered(0, 6_000));
    assert_eq!(world.acks_of(&worker, request()), ["ack 1 TooManyRequests"]);
    world.pass_ms(GROUP_WAIT_MS);
    assert_eq!(world.acks_of(&worker, request()), ["ack 1 BadRequest"]);
}

#[test]
fn a_publisher_that_does_not_hold_the_lease_waits_for_a_long_job_and_its_import_stays_in_order() {
    for holder in ["session", "pull"] {
        let mut world = world_with(SubscriptionSettings {
            ack_wait_seconds: 600,
            ..with_count_max(100)
        });
        let importer = world.open_extended("importer");
        world.publish_to("a", "0");
        if holder == "pull" {
            world.pull_one("q");
        }
        world.add_worker("worker", 16, u64::MAX);

        // Each second, the client sends the jobs that are not stored yet. The first job takes 36 s.
        let mut next = 1;
        let mut order = Vec::new();
        for second in 0..120 {
            let unstored = next..80;
            for number in unstored {
                let request = publish(number, "a", &number.to_string());
                let acks = world.acks_of(&importer, request);
                if acks == [format!("ack {next}")] {
                    next += 1;
                } else {
                    assert_eq!(acks, [format!("ack {number} TooManyRequests")], "{holder}");
                }
            }
            world.pass_ms(1_000);
            let running = texts(&world.list(MessageState::Leased));
            if second < 36 {
                assert!(next < 80, "the group is refused");
            } else if !running.is_empty() {
                order.extend(running);
                world.execute(world.complete_leases()).unwrap();
            }
        }
        let expected = Vec::from_iter((0..80).map(|number| number.to_string()));
        assert_eq!(order, expected, "{holder}");
    }
}

#[test]
fn the_wait_of_another_publisher_does_not_count_for_the_session_that_holds_the_lease() {
    let mut world = world_with(SubscriptionSettings {
        ack_wait_seconds: 600,
        ..with_bytes_max(10_000)
    });
    let worker = world.open_extended("worker");
    let other = world.open_extended("other");
    world.add_worker("worker", 100, u64::MAX);
    world.publish_jobs("a1");
    let request = || publish(1, "a", &numbered(0, 6_000));
    assert_eq!(world.acks_of(&other, request()), ["ack 1 TooManyRequests"]);
    world.pass_ms(GROUP_WAIT_MS);
    assert_eq!(world.acks_of(&worker, request()), ["ack 1 TooManyRequests"]);
    world.pass_ms(GROUP_WAIT_MS);
    assert_eq!(world.acks_of(&worker, request()), ["ack 1 BadRequest"]);
    assert_eq!(world.acks_of(&other, request()), ["ack 1 TooManyRequests"]);
}

#[test]
fn the_wait_starts_anew_when_another_session_gets_the_lease() {
    let mut world = world_with(SubscriptionSettings {
        ack_wait_seconds: 600,
        ..with_bytes_max(10_000)
    });
    let first = world.open_extended("first");
    let second = world.open_extended("second");
    world.add_worker("first", 100, u64::MAX);
    world.publish_jobs("a1");
    let request = || publish(1, "a", &numbered(0, 6_000));
    assert_eq!(world.acks_of(&first, request()), ["ack 1 TooManyRequests"]);
    world.pass_ms(GROUP_WAIT_MS);
    world.add_worker("first", 0, u64::MAX);
    world.add_worker("second", 100, u64::MAX);
    let release = world.jobs_of(&first)[0].settle(Outcome::Release);
    world.execute(release).unwrap();
    world.pass_ms(2_000);
    assert_eq!(world.jobs_of(&second).len(), 1);
    assert_eq!(world.acks_of(&second, request()), ["ack 1 TooManyRequests"]);
    world.pass_ms(GROUP_WAIT_MS);
    assert_eq!(world.acks_of(&second, request()), ["ack 1 BadRequest"]);
}
