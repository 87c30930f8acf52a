//! The setting `delay_seconds`.

use super::*;

fn delayed_by(delay_seconds: u32) -> SubscriptionSettings {
    SubscriptionSettings {
        delay_seconds,
        ..over("g")
    }
}

#[test]
fn a_delay_must_be_below_the_retention() {
    let settings = |delay_seconds| SubscriptionSettings {
        retention_seconds: 60,
        ..delayed_by(delay_seconds)
    };
    assert_eq!(settings(59).validate(), Ok(()));
    assert_eq!(settings(60).validate(), Err(SettingsError::DelayTooLong));
}

#[test]
fn a_job_waits_for_its_delay_while_members_get_the_message_at_once() {
    let mut world = world_with(delayed_by(3));
    let member = world.open_in("member", &["g"]);
    let pull = world.start_pull("q", 9);
    world.publish_to("g", "a");
    world.pass_ms(1);
    world.publish_to("g", "b");
    assert_eq!(world.jobs_of(&member).len(), 2);
    world.pass_ms(2_998);
    let status = world.status("q");
    assert_eq!((status.waiting, status.delayed, status.leased), (2, 0, 0));
    world.pass_ms(1);
    let jobs = world.pulled(pull).unwrap();
    assert_eq!(summaries(&jobs), ["a/1"]);
    world.execute(jobs[0].settle(Outcome::Abandon)).unwrap();
    assert_eq!(summaries(&world.pull("q", 9)), ["a/2"], "only once");
}

#[test]
fn a_change_of_the_delay_applies_to_the_waiting_jobs() {
    let mut world = world_with(delayed_by(600));
    world.add_worker("w", 9, u64::MAX);
    world.publish_to("g", "a");
    world.pass_ms(5_000);
    world.change(delayed_by(6));
    assert_eq!(world.status("q").leased, 0);
    world.pass_ms(1_000);
    assert_eq!(world.status("q").leased, 1);
}

#[test]
fn a_delivery_that_reaches_the_log_after_a_longer_delay_leases_nothing() {
    let mut cluster = cluster();
    cluster.race_with_delivery(put("q", delayed_by(3), SubscriptionStart::New));
    assert_eq!(cluster[A].status("q").leased, 0);
    cluster.wait_ms(3_000);
    cluster.commit_all();
    assert_eq!(cluster[A].status("q").leased, 1);
}

#[test]
fn a_replayed_job_is_delayed_again() {
    let mut world = world_with(delayed_by(3));
    world.publish_to("g", "a");
    world.pass_ms(3_000);
    world.reject_all();
    assert_eq!(world.replay(None), 1);
    world.pass_ms(2_999);
    assert!(world.pull("q", 1).is_empty());
    world.pass_ms(1);
    assert_eq!(summaries(&world.pull("q", 1)), ["a/1"]);
}

/// Checks that `count` jobs which are not due take little memory, and cause no work until the first is.
fn expect_idle_with_jobs_that_are_not_due(count: usize, bytes_max: usize) {
    let mut world = world_with(delayed_by(3_600));
    world.add_worker("w", 9, u64::MAX);
    for _ in 0..10 {
        world.publish_many(count / 10);
        world.trim();
    }
    assert_eq!(world.status("q").waiting, count as u64);
    let bytes = world.budget.hub_state().used();
    assert!(bytes <= bytes_max, "{bytes}");

    world.pass_ms(60_000);
    let work = |world: &World| {
        let store = world.store.borrow();
        (world.log_end(), store.pages_read, store.records_read)
    };
    let before = work(&world);
    let due_at = START.plus_seconds(3_600);
    assert_eq!(world.hub.poll_timeout(), Some(due_at));
    world.pass_ms(due_at.0 - world.now.0 - 1);
    assert_eq!(work(&world), before);
    world.pass_ms(1);
    assert_eq!(world.status("q").leased, 9);
}

#[test]
fn the_leader_sleeps_until_the_first_job_is_due() {
    expect_idle_with_jobs_that_are_not_due(20_000, 1_536 * KIB);
}

#[test]
#[ignore = "takes half a minute"]
fn manual_a_million_jobs_that_are_not_due_take_at_most_10_mib() {
    expect_idle_with_jobs_that_are_not_due(1_000_000, 10_240 * KIB);
}

#[test]
fn the_status_counts_each_kind_of_job_from_the_time_at_which_it_is_due() {
    let mut world = world_with(SubscriptionSettings {
        backoff_seconds: vec![5],
        ..delayed_by(3)
    });
    let due_after = |world: &mut World, ms| {
        world.pass_ms(ms);
        let status = world.status("q");
        (status.due_retries, status.oldest_due_seconds)
    };
    world.publish_numbers(0..2, 0);
    assert_eq!(due_after(&mut world, 2_000), (0, 0));
    assert_eq!(due_after(&mut world, 3_000), (0, 2));

    let jobs = world.pull("q", 2);
    world.execute(jobs[0].settle(Outcome::Abandon)).unwrap();
    world.execute(jobs[1].settle(Outcome::Release)).unwrap();
    world.publish_to("g", "new");
    assert_eq!(due_after(&mut world, 999), (0, 0));
    assert_eq!(due_after(&mut world, 1), (1, 0));
    assert_eq!(due_after(&mut world, 5_000), (2, 5), "the released job");
    world.pull_one("q");
    assert_eq!(due_after(&mut world, 0), (1, 3), "the new job");
    world.pull("q", 2);
    assert_eq!(due_after(&mut world, 0), (0, 0));
}
