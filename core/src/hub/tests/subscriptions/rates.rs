//! The setting `deliveries_per_second`.

use super::order::{ordered, with_held_max};
use super::*;
use crate::log::DeliveryRate;

fn limit(settings: SubscriptionSettings, per_second: f64) -> SubscriptionSettings {
    SubscriptionSettings {
        deliveries_per_second: Some(DeliveryRate::new(per_second)),
        ack_wait_seconds: 43_200,
        outstanding_max: 1_000,
        ..settings
    }
}

fn limited_to(per_second: f64) -> SubscriptionSettings {
    limit(over("g"), per_second)
}

/// Returns a hub with 300 jobs, and two workers that have credit for all of them.
fn busy_world(per_second: f64) -> World {
    let mut world = world_with(limited_to(per_second));
    world.publish_many(300);
    world.add_worker("v", 150, u64::MAX);
    world.add_worker("w", 150, u64::MAX);
    world
}

impl World {
    fn delivered(&self) -> usize {
        self.status("q").counts.delivered as usize
    }

    /// Lets `duration_ms` pass from one timer to the next. Returns the time of each lease, in milliseconds from now.
    fn lease_times(&mut self, duration_ms: u64) -> Vec<u64> {
        let start = self.now;
        let end = start.plus_ms(duration_ms);
        let before = self.delivered();
        let mut times = Vec::new();
        while self.now < end {
            let next = self.hub.poll_timeout().unwrap_or(end).min(end);
            self.pass_ms(next.0.saturating_sub(self.now.0).max(1));
            times.resize(self.delivered() - before, self.now.0 - start.0);
        }
        times
    }
}

#[test]
fn a_rate_must_be_a_positive_number() {
    for rate in [0.0, -0.0, -1.0, f64::NAN, f64::INFINITY] {
        assert_eq!(limited_to(rate).validate(), Err(SettingsError::Rate));
    }
}

#[test]
fn the_leases_of_all_workers_are_spread_evenly() {
    assert_eq!(busy_world(4.0).lease_times(1_000), [250, 500, 750, 1_000]);
    assert_eq!(busy_world(0.4).lease_times(6_000), [2_500, 5_000]);
    assert_eq!(busy_world(2_500.0).lease_times(2), [1, 1, 2, 2, 2]);
    assert_eq!(busy_world(300.0).lease_times(500).len(), 150);
}

#[test]
fn the_lowest_and_the_highest_rates_work() {
    for (rate, count) in [(f64::MIN_POSITIVE, 0), (1.0 / 8_192.0, 1), (f64::MAX, 300)] {
        assert_eq!(limited_to(rate).validate(), Ok(()));
        assert_eq!(busy_world(rate).lease_times(8_192_000).len(), count);
    }
}

#[test]
fn a_quiet_time_saves_a_tenth_of_a_second_or_one_lease() {
    for (rate, saved) in [(0.5, 1), (9.0, 1), (19.0, 1), (200.0, 20)] {
        let mut world = world_with(limited_to(rate));
        world.publish_many(100);
        world.pass_ms(60_000);
        assert_eq!(world.pull("q", 100).len(), saved, "{rate}");
        assert!(world.pull("q", 100).is_empty(), "{rate}");
    }
}

#[test]
fn retries_and_released_jobs_count_and_a_pull_waits_for_its_turn() {
    for (outcome, again) in [(Outcome::Abandon, "0/2"), (Outcome::Release, "0/1")] {
        let mut world = world_with(limited_to(0.5));
        world.publish_numbers(0..2, 0);
        world.pass_ms(2_000);
        let job = world.pull_one("q");
        world.settle_job(&job, outcome);
        for expected in [again, "1/1"] {
            let pull = world.start_pull("q", 9);
            world.commit_all();
            assert_eq!(world.lease_times(2_000), [2_000]);
            assert_eq!(summaries(&world.pulled(pull).unwrap()), [expected]);
        }
    }
}

#[test]
fn a_change_of_the_rate_applies_at_once() {
    let mut world = busy_world(0.001);
    world.change(limited_to(10.0));
    assert_eq!(world.lease_times(200), [100, 200]);
    world.change(limited_to(1.0));
    assert_eq!(world.lease_times(1_500), [1_000]);
    // A worker that starts declares its subscription again.
    world.change(limited_to(1.0));
    assert_eq!(world.lease_times(1_000), [500]);
    world.change(over("g"));
    assert_eq!(world.status("q").leased, 100);
}

#[test]
fn a_lower_rate_drops_what_a_higher_one_has_saved() {
    let mut world = world_with(limited_to(1_000.0));
    world.publish_many(100);
    world.pass_ms(1_000);
    world.change(limited_to(20.0));
    assert_eq!(world.pull("q", 100).len(), 2);
}

#[test]
fn an_offer_that_leases_nothing_costs_nothing() {
    let mut cluster = cluster();
    let change = |paused| {
        let settings = SubscriptionSettings {
            paused,
            ..limited_to(1.0)
        };
        put("q", settings, SubscriptionStart::New)
    };
    cluster.execute(A, change(false)).unwrap();
    cluster.wait_ms(1_000);
    cluster.race_with_delivery(change(true));
    assert_eq!(cluster[A].delivered(), 0);
    cluster.execute(A, change(false)).unwrap();
    assert_eq!(cluster[A].delivered(), 1);
}

#[test]
fn a_restart_keeps_the_rate_and_nothing_that_was_saved() {
    let mut world = world_with(limited_to(50.0));
    world.publish_many(100);
    world.pass_ms(1_000);
    world.restart_from_checkpoint();
    world.add_worker("w", 100, u64::MAX);
    assert_eq!(world.delivered(), 0);
    assert_eq!(world.lease_times(50), [20, 40]);
}

#[test]
fn a_new_leader_starts_with_nothing_saved() {
    let mut cluster = cluster();
    let change = put("q", limited_to(1.0), SubscriptionStart::New);
    cluster.execute(A, change).unwrap();
    cluster.execute(A, send_action(to_group("g"), "a")).unwrap();
    cluster.wait_ms(2_000);
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    cluster[B].start_pull("q", 1);
    cluster[B].commit_all();
    assert_eq!(cluster[B].lease_times(2_000), [1_000]);
}

#[test]
fn holding_a_job_costs_nothing_and_leasing_a_held_one_counts() {
    let mut world = world_with(limit(ordered(), 10.0));
    world.publish_jobs("a1 a2 a3 b1 b2 c1");
    world.add_worker("w", 9, u64::MAX);
    assert_eq!(world.lease_times(300), [100, 200, 300]);
    world.execute(world.complete_leases()).unwrap();
    assert_eq!(world.lease_times(300), [100, 200]);
}

#[test]
fn held_jobs_that_wait_for_the_rate_are_no_stall() {
    let mut world = with_held_max(3);
    world.change(limit(ordered(), 10.0));
    world.publish_jobs("a1 a2 a3 a4 a5 b1");
    world.add_worker("w", 9, u64::MAX);
    assert_eq!(world.lease_times(300), [100]);
    assert!(world.status("q").is_stalled, "b1 waits for the group a");

    world.change(ordered());
    world.change(limit(ordered(), 10.0));
    world.execute(world.complete_leases()).unwrap();
    let status = world.status("q");
    assert_eq!((status.held, status.leased), (3, 0));
    assert!(!status.is_stalled);
}

#[test]
fn a_full_backlog_that_waits_for_the_rate_is_no_stall() {
    let mut world = world_with(SubscriptionSettings {
        backlog_max: Some(5),
        ..limit(ordered(), 10.0)
    });
    world.publish_jobs("a1 a2 b1 c1 d1");
    world.add_worker("w", 9, u64::MAX);
    assert_eq!(world.lease_times(200), [100, 200]);
    let status = world.status("q");
    assert_eq!(status.held, 1);
    assert!(!status.is_stalled);
}
