//! Leases, credit, and the number of writes that a delivery takes.

use super::*;
use crate::hub::CAUSED_COST;
use crate::log::{DeathCause, FailureCertainty};

#[test]
fn a_failed_attempt_is_repeated_after_its_backoff_until_the_message_is_dead() {
    let settings = SubscriptionSettings {
        deliveries_max: 4,
        backoff_seconds: vec![2, 5],
        ..over("g")
    };
    let mut world = world_with(settings);
    world.publish_to("g", "a");
    let mut job = world.pull_one("q");
    for (attempt, backoff_ms) in [(2, 2_000), (3, 5_000), (4, 5_000)] {
        world.execute(job.settle(Outcome::Abandon)).unwrap();
        world.pass_ms(backoff_ms - 1);
        let pull = world.start_pull("q", 1);
        world.commit_all();
        assert!(world.pulled(pull).is_none());
        world.pass_ms(1);
        job = world.pulled(pull).unwrap().remove(0);
        assert_eq!(job.attempt(), attempt);
    }
    world.pass_ms(ACK_WAIT_MS);
    let dead = world.list(MessageState::Dead)[0].open.unwrap();
    assert_eq!(dead.cause, Some(DeathCause::DeliveriesExceeded));
    assert_eq!(dead.attempts, 4);
    let counts = world.status("q").counts;
    assert_eq!(
        (
            counts.delivered,
            counts.redelivered,
            counts.expired_leases,
            counts.dead_lettered
        ),
        (4, 3, 1, 1)
    );
}

#[test]
fn a_release_uses_up_no_attempt_and_only_retention_ends_its_repeats() {
    let mut world = world_with(SubscriptionSettings {
        deliveries_max: 1,
        backoff_seconds: vec![30],
        retention_seconds: 60,
        outstanding_max: 1,
        ..over("g")
    });
    world.publish_to("g", "a");
    world.publish_to("g", "behind");
    let mut job = world.pull_one("q");
    for (delay_seconds, delay_ms) in [(None, 1_000), (Some(7), 7_000), (None, 1_000)] {
        let release = Settlement {
            delay_seconds,
            ..job.settlement(Outcome::Release)
        };
        world
            .execute(Action::transact(Vec::new(), vec![release]))
            .unwrap();
        world.restart_from_checkpoint();
        world.pass_ms(delay_ms - 1);
        assert!(world.pull("q", 1).is_empty());
        world.pass_ms(1);
        let next = world.pull_one("q");
        assert_eq!((next.key(), next.attempt()), (job.key(), 1));
        for outcome in Outcome::ALL {
            assert_eq!(world.execute(job.settle(outcome)), STALE);
        }
        job = next;
    }
    let counts = world.status("q").counts;
    assert_eq!((counts.released, counts.redelivered), (3, 0));

    while world.status("q").dead == 0 {
        world.execute(job.settle(Outcome::Release)).unwrap();
        world.pass_ms(1_000);
        job = world.pull("q", 1).pop().unwrap_or(job);
    }
    let dead = world.list(MessageState::Dead)[0].open.unwrap();
    assert_eq!((dead.cause, dead.attempts), (Some(DeathCause::Expired), 0));
}

#[test]
fn a_lease_keeps_the_length_with_which_it_was_given() {
    for ack_wait_seconds in [2, 20] {
        let mut world = world_with(over("g"));
        world.publish_to("g", "a");
        let job = world.pull_one("q");
        let changed = SubscriptionSettings {
            ack_wait_seconds,
            ..over("g")
        };
        world
            .execute(put("q", changed, SubscriptionStart::New))
            .unwrap();
        world.restart_from_checkpoint();
        for _ in 0..3 {
            world.pass_ms(ACK_WAIT_MS - 1);
            world.execute(job.settle(Outcome::Renew)).unwrap();
        }
        world.pass_ms(ACK_WAIT_MS);
        let next = world.pull_one("q");
        assert_eq!(next.0.delivery().unwrap().wait_seconds, ack_wait_seconds);
    }
}

#[test]
fn a_death_is_reported_once_with_its_cause() {
    let mut world = world_with(SubscriptionSettings {
        deliveries_max: 1,
        ..over("g")
    });
    world.publish_numbers(0..2, 0);
    let jobs = world.pull("q", 2);
    world.execute(jobs[0].settle(Outcome::DeadLetter)).unwrap();
    world.pass_ms(ACK_WAIT_MS);
    world.publish_to("g", "a");
    let causes = [DeathCause::Rejected, DeathCause::DeliveriesExceeded];
    assert_eq!(
        world.hub.take_stats().deaths,
        causes.map(|cause| (name("q"), cause))
    );
    world.restart();
    assert_eq!(world.hub.take_stats().deaths, []);
}

#[test]
fn a_worker_that_was_overtaken_publishes_nothing() {
    let mut world = world_with(over("g"));
    let watcher = world.open_in("watcher", &["out"]);
    world.publish_to("g", "a");
    world.publish_to("g", "b");
    let slow = world.pull_one("q");
    let other = world.pull_one("q");
    world.pass_ms(ACK_WAIT_MS - 1);
    world.execute(other.settle(Outcome::Renew)).unwrap();
    world.pass_ms(1);
    let fast = world.pull_one("q");
    let finish = |job: &Job, text| {
        Action::transact(
            vec![item("out", text)],
            vec![
                other.settlement(Outcome::Complete),
                job.settlement(Outcome::Complete),
            ],
        )
    };
    assert_eq!(
        world.execute_with(finish(&slow, "slow"), request_key(1), None),
        STALE
    );
    assert_eq!(
        world.status("q").leased,
        2,
        "the current lease is not settled either"
    );
    for outcome in [CommandOutcome::Executed, CommandOutcome::Duplicate] {
        assert_eq!(
            world.execute_with(finish(&fast, "fast"), request_key(1), None),
            Ok(outcome)
        );
    }
    assert_eq!(world.execute(finish(&fast, "again")), STALE);
    assert_eq!(world.read_frames(&watcher), ["1 fast"]);
}

#[test]
fn a_settlement_that_is_fenced_of_another_epoch_or_repeated_changes_nothing() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "a");
    let job = world.pull_one("q");
    let fenced = Some(crate::log::ProducerEpoch::FENCED);
    assert_eq!(
        world.execute_with(job.settle(Outcome::Complete), None, fenced),
        Err(CommandError::ProducerFenced)
    );
    let current = job.settlement(Outcome::Complete);
    let foreign = Settlement {
        delivery: DeliveryId {
            key: MessageKey {
                epoch_prefix: 1,
                ..current.delivery.key
            },
            ..current.delivery
        },
        ..current.clone()
    };
    for settlements in [vec![foreign], vec![current.clone(), current]] {
        assert_eq!(
            world.execute(Action::transact(Vec::new(), settlements)),
            STALE
        );
    }
    assert_eq!(world.status("q").leased, 1);
}

#[test]
fn sessions_take_turns_within_their_credit() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    let bob = world.open("bob");
    world.add_worker("alice", 3, u64::MAX);
    world.add_worker("bob", 2, u64::MAX);
    world.publish_to("g", "1");
    let items = (2..=7)
        .map(|number| item("g", &number.to_string()))
        .collect();
    world.execute(Action::transact(items, Vec::new())).unwrap();
    assert_eq!(summaries(&world.jobs_of(&alice)), ["1/1", "3/1", "5/1"]);
    assert_eq!(summaries(&world.jobs_of(&bob)), ["2/1", "4/1"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "assigned 4",
        "one record serves both"
    );

    world.add_worker("bob", 2, u64::MAX);
    assert_eq!(
        world.jobs_of(&bob).len(),
        2,
        "its earlier leases still count"
    );
    world
        .execute(world.jobs_of(&bob)[0].settle(Outcome::Complete))
        .unwrap();
    assert_eq!(summaries(&world.jobs_of(&bob)), ["2/1", "4/1", "6/1"]);
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn only_a_sessions_first_lease_may_exceed_its_byte_limit() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    for text in [numbered(0, 100).as_str(), "1", "23", "4"] {
        world.publish_to("g", text);
    }
    // A message counts as 49 bytes plus its text.
    world.add_worker("alice", 9, 101);
    assert_eq!(world.jobs_of(&alice).len(), 1);
    world
        .execute(world.jobs_of(&alice)[0].settle(Outcome::Complete))
        .unwrap();
    assert_eq!(summaries(&world.jobs_of(&alice)[1..]), ["1/1", "23/1"]);
}

#[test]
fn a_completion_and_the_next_delivery_share_a_write_and_need_no_read() {
    let mut world = world_with(SubscriptionSettings {
        outstanding_max: 1,
        ..over("g")
    });
    let alice = world.open("alice");
    world.add_worker("alice", 1, u64::MAX);
    (0..5).for_each(|number| world.publish_to("g", &number.to_string()));
    for number in 0..4 {
        world.command(world.jobs_of(&alice)[number].settle(Outcome::Complete));
        assert_eq!((world.appends.len(), world.io.len()), (2, 0));
        world.store();
        world.store();
        world.apply();
        assert_eq!(
            (world.jobs_of(&alice).len(), world.appends.len()),
            (number + 2, 0)
        );
    }
}

#[test]
fn a_pull_and_its_delivery_share_a_write() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "a");
    let pull = world.start_pull("q", 1);
    world.store();
    world.store();
    world.apply();
    assert_eq!(summaries(&world.pulled(pull).unwrap()), ["a/1"]);
    assert_eq!(world.status("q").workers, 0);
}

#[test]
fn a_delivery_behind_a_completion_that_failed_leases_nothing() {
    let mut world = world_with(SubscriptionSettings {
        outstanding_max: 1,
        ..over("g")
    });
    let alice = world.open("alice");
    world.add_worker("alice", 9, u64::MAX);
    ["a", "b"]
        .into_iter()
        .for_each(|text| world.publish_to("g", text));
    let complete = world.jobs_of(&alice)[0].settle(Outcome::Complete);
    world.command(complete.clone());
    world.fail(FailureCertainty::Definite);
    world.commit_all();
    assert_eq!(
        (summaries(&world.jobs_of(&alice)), world.status("q").waiting),
        (vec!["a/1".to_owned()], 1)
    );
    world.execute(complete).unwrap();
    assert_eq!(summaries(&world.jobs_of(&alice)), ["a/1", "b/1"]);
}

#[test]
fn a_delivery_that_is_not_stored_is_planned_again_and_one_stored_twice_counts_once() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.add_worker("alice", 9, u64::MAX);
    world.command(send_action(to_group("g"), "a"));
    world.store();
    world.apply();
    world.fail(FailureCertainty::Definite);
    assert_eq!(world.pending_record_count(), 0);
    world.wait_ms(100);
    world.fail_but_store();
    world.pass_ms(100);
    assert_eq!(
        world
            .record_summaries()
            .iter()
            .filter(|summary| *summary == "assigned 1")
            .count(),
        2
    );
    assert_eq!(summaries(&world.jobs_of(&alice)), ["a/1"]);
}

#[test]
fn leases_and_unacknowledged_deliveries_survive_a_restart_but_workers_do_not() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let mut world = world_with(over("g"));
        let alice = world.open("alice");
        world.add_worker("alice", 1, u64::MAX);
        ["a", "b"]
            .into_iter()
            .for_each(|text| world.publish_to("g", text));
        let job = world.jobs_of(&alice).remove(0);
        world.now = world.now.plus_ms(2 * ACK_WAIT_MS);
        restart(&mut world);
        assert_eq!(world.jobs_of(&alice)[0].0, job.0);
        assert_eq!(world.status("q").workers, 0);
        world.add_worker("alice", 1, u64::MAX);
        world.pass_ms(ACK_WAIT_MS - 1);
        assert_eq!(
            world.jobs_of(&alice).len(),
            1,
            "the lease takes its credit, and has not expired"
        );
        world.execute(job.settle(Outcome::Complete)).unwrap();
        assert_eq!(summaries(&world.jobs_of(&alice)), ["a/1", "b/1"]);
    }
}

#[test]
fn no_lease_expires_until_one_ack_wait_after_an_outage() {
    let isolate = |world: &mut World| {
        world.start_pull("q", 1);
        world.commit_all();
        world.handle(Input::SetIsolated(true));
        world.pass_ms(5 * ACK_WAIT_MS);
        world.handle(Input::SetIsolated(false));
    };
    let time_out = |world: &mut World| {
        world.pull_one("q");
        world.pass_ms(ACK_WAIT_MS - 1);
        world.command(send_action(to_group("other"), "x"));
        world.fail_but_store();
        world.apply();
    };
    let stall = |world: &mut World| {
        world.start_pull("q", 1);
        world.now = world.now.plus_ms(2 * ACK_WAIT_MS);
        world.commit_all();
    };
    for outage in [isolate, time_out, stall] {
        let mut world = world_with(over("g"));
        world.publish_to("g", "a");
        outage(&mut world);
        world.pass_ms(ACK_WAIT_MS - 1);
        assert_eq!(world.status("q").leased, 1);
        world.pass_ms(1);
        assert_eq!(world.status("q").leased, 0);
    }
}

#[test]
fn retention_ends_waiting_messages_and_those_in_backoff_but_not_leased_ones() {
    let settings = SubscriptionSettings {
        retention_seconds: 60,
        ack_wait_seconds: 600,
        backoff_seconds: vec![600],
        outstanding_max: 2,
        ..over("g")
    };
    for has_restarted in [false, true] {
        let mut world = world_with(settings.clone());
        ["leased", "backoff", "waiting"]
            .into_iter()
            .for_each(|text| world.publish_to("g", text));
        let jobs = world.pull("q", 2);
        world.execute(jobs[1].settle(Outcome::Abandon)).unwrap();
        world.pass_ms(59_999);
        world.publish_to("g", "new");
        if has_restarted {
            world.trim();
            world.restart_from_checkpoint();
            world.commit_all();
        }
        assert_eq!(world.status("q").counts.dead_lettered, 0);
        world.pass_ms(1);
        let letters = world.list(MessageState::Dead);
        assert_eq!(texts(&letters), ["backoff", "waiting"]);
        for letter in letters {
            assert_eq!(letter.open.unwrap().cause, Some(DeathCause::Expired));
        }
        world.execute(jobs[0].settle(Outcome::Complete)).unwrap();
        assert_eq!(summaries(&world.pull("q", 9)), ["new/1"]);
    }
}

/// Returns a hub whose subscription has one job of 1 MiB, which it allows many attempts.
fn world_with_large_job() -> World {
    let mut world = world_with(SubscriptionSettings {
        deliveries_max: 100,
        ..over("g")
    });
    world.publish_numbers(0..1, KIB * KIB);
    world
}

/// Settles the job without a delay for as long as it comes back at once, up to 20 times. Returns the count.
fn count_immediate_returns(world: &mut World, outcome: Outcome) -> u64 {
    let mut count = 0;
    while count < 20
        && let Some(job) = world.pull("q", 1).pop()
    {
        let settlement = Settlement {
            delay_seconds: Some(0),
            ..job.settlement(outcome)
        };
        world
            .execute(Action::transact(Vec::new(), vec![settlement]))
            .unwrap();
        count += 1;
    }
    count
}

#[test]
fn a_message_that_is_always_released_does_not_starve_other_retries() {
    let mut world = world_with_large_job();
    count_immediate_returns(&mut world, Outcome::Release);
    world.publish_to("g", "1");
    let other = world.pull_one("q");
    world.execute(other.settle(Outcome::Abandon)).unwrap();
    let mut numbers = Vec::new();
    while numbers.len() < 4 && !numbers.contains(&1) {
        world.pass_ms(500);
        let job = world.pull_one("q");
        numbers.push(number_of(&job));
        let release = Settlement {
            delay_seconds: Some(0),
            ..job.settlement(Outcome::Release)
        };
        let release = Action::transact(Vec::new(), vec![release]);
        world.execute(release).unwrap();
    }
    assert_eq!(numbers, [0, 1]);
}

#[test]
fn released_messages_come_back_at_a_rate_and_others_go_ahead_meanwhile() {
    let mut world = world_with_large_job();
    assert_eq!(
        count_immediate_returns(&mut world, Outcome::Release),
        1 + (CAUSED_COST.burst >> 20)
    );
    world.publish_to("g", "next");
    assert_eq!(summaries(&world.pull("q", 2)), ["next/1"]);

    let pull = world.start_pull("q", 1);
    world.commit_all();
    assert!(world.pulled(pull).is_none());
    world.pass_ms(500);
    assert_eq!(number_of(&world.pulled(pull).unwrap()[0]), 0);
    assert_eq!(count_immediate_returns(&mut world, Outcome::Release), 0);
}

#[test]
fn failed_attempts_have_no_rate() {
    let mut world = world_with_large_job();
    assert_eq!(count_immediate_returns(&mut world, Outcome::Abandon), 20);
}
