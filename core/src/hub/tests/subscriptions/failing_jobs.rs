//! Jobs that fail or kill their workers, and the good jobs beside them.

use super::*;
use crate::log::OPEN_MESSAGES_MAX;

fn with_deliveries_max(deliveries_max: u32) -> World {
    world_with(SubscriptionSettings {
        deliveries_max,
        ..over("g")
    })
}

/// Returns a world in which this number of messages have died of old age.
fn with_dead(count: usize) -> World {
    let mut world = world_with(SubscriptionSettings {
        retention_seconds: 60,
        backoff_seconds: vec![5],
        ..over("g")
    });
    world.publish_many(count);
    world.pass_ms(60_000);
    assert_eq!(world.status("q").dead, count as u64);
    world
}

#[test]
fn delayed_messages_hold_up_the_next_one_only_if_the_subscription_is_ordered() {
    for (outstanding_max, failing, good) in [(100, 100, 1), (2, 100, 1), (1, 1, 0)] {
        let mut world = world_with(SubscriptionSettings {
            outstanding_max,
            backoff_seconds: vec![3_600],
            ..over("g")
        });
        world.publish_numbers(0..failing + 1, 0);
        for _ in 0..failing {
            let job = world.pull_one("q");
            world.execute(job.settle(Outcome::Abandon)).unwrap();
        }
        assert_eq!(world.drain("q").len(), good);
        world.trim();
        world.pass_ms(3_600_000);
        assert_eq!(world.drain("q"), Vec::from_iter(0..failing + 1 - good));
    }
}

#[test]
fn at_the_limit_of_open_messages_a_subscription_starts_none_drops_none_and_says_so() {
    assert_eq!(OPEN_MESSAGES_MAX, 100_000);
    let mut world = with_dead(OPEN_MESSAGES_MAX - 1);
    assert!(!world.status("q").is_stalled);
    world.publish_numbers(1..3, 0);
    let jobs = world.pull("q", 9);
    assert_eq!(summaries(&jobs), ["1/1"]);
    world.execute(jobs[0].settle(Outcome::Abandon)).unwrap();
    assert!(world.pull("q", 9).is_empty());
    let status = world.status("q");
    assert!(status.is_stalled);
    assert_eq!((status.waiting, status.counts.skipped), (1, 0));
    assert!(world.budget.hub_state().used() < OPEN_MESSAGES_MAX * 200);

    world.pass_ms(5_000);
    assert_eq!(world.drain("q"), [1, 2]);
    assert!(!world.status("q").is_stalled);
}

#[test]
fn while_memory_is_short_a_subscription_stalls_at_a_thousand_dead_letters() {
    for (dead, is_stalled) in [(999, false), (1_000, true)] {
        let mut world = with_dead(dead);
        let alice = world.open("alice");
        world.add_worker("alice", 1, u64::MAX);
        let capacity = world.budget.hub_state().capacity();
        let filler = world.fill_hub_state(Principal::APPLICATION, capacity / 4 * 3);
        world.publish_to("g", "a");
        world.pass_ms(5_000);
        assert_eq!(world.status("q").is_stalled, is_stalled);
        assert_eq!(world.jobs_of(&alice).is_empty(), is_stalled);

        drop(filler);
        world.pass_ms(5_000);
        assert_eq!(world.jobs_of(&alice)[0].text(), "a");
    }
}

/// Completes the jobs and returns true, unless job 0 is among them. That one kills the worker first.
fn survives(world: &mut World, jobs: &[Job]) -> bool {
    if jobs.iter().any(|job| number_of(job) == 0) {
        return false;
    }
    for job in jobs {
        world.execute(job.settle(Outcome::Complete)).unwrap();
    }
    true
}

#[track_caller]
fn expect_only_the_killer_dead(world: &World) {
    assert_eq!(texts(&world.list(MessageState::Dead)), ["0"]);
    assert_eq!(world.status("q").counts.completed, 20);
}

/// Starts a worker with a credit of 8. Returns its client, and the number of jobs that it has handled.
fn start_worker(world: &mut World) -> (Client, usize) {
    let id = format!("worker-{}", world.next_id());
    let client = world.open(&id);
    world.add_worker(&id, 8, u64::MAX);
    (client, 0)
}

#[test]
fn a_job_that_kills_its_workers_dies_alone() {
    for worker_count in [1, 2, 5] {
        let mut world = with_deliveries_max(3);
        world.publish_numbers(0..21, 0);
        let mut workers = Vec::from_iter((0..worker_count).map(|_| start_worker(&mut world)));
        for _ in 0..60 {
            for worker in &mut workers {
                let jobs = world.jobs_of(&worker.0).split_off(worker.1);
                worker.1 += jobs.len();
                if !survives(&mut world, &jobs) {
                    let leave = WorkerChange::Unsubscribe {
                        subscription: name("q"),
                        connection_id: worker.0.id.clone(),
                    };
                    world.store_foreign(Body::Subscription(SubscriptionRecord::Worker(leave)));
                    *worker = start_worker(&mut world);
                }
            }
            world.pass_ms(1_000);
        }
        expect_only_the_killer_dead(&world);
    }
}

#[test]
fn a_job_that_kills_those_who_pull_it_dies_alone() {
    let mut world = with_deliveries_max(3);
    world.publish_numbers(0..21, 0);
    for _ in 0..60 {
        let jobs = world.pull("q", 8);
        survives(&mut world, &jobs);
        world.trim();
        world.pass_ms(1_000);
    }
    expect_only_the_killer_dead(&world);
}

#[test]
fn one_worker_is_drained_for_a_last_attempt_and_gets_nothing_else_while_the_others_go_on() {
    let mut world = with_deliveries_max(2);
    let alice = world.open("alice");
    let bob = world.open("bob");
    world.publish_to("g", "0");
    world.pull_one("q");
    world.pass_ms(ACK_WAIT_MS / 2);
    world.add_worker("alice", 9, u64::MAX);
    world.add_worker("bob", 9, u64::MAX);
    world.publish_numbers(1..4, 0);
    world.pass_ms(ACK_WAIT_MS / 2);
    world.publish_numbers(4..6, 0);
    assert_eq!(summaries(&world.jobs_of(&bob)), ["2/1"]);

    world
        .execute(world.jobs_of(&bob)[0].settle(Outcome::Complete))
        .unwrap();
    world
        .execute(world.jobs_of(&bob)[1].settle(Outcome::Renew))
        .unwrap();
    world.restart_from_checkpoint();
    world.add_worker("bob", 9, u64::MAX);
    world.add_worker("alice", 9, u64::MAX);
    world.publish_numbers(6..8, 0);
    assert_eq!(summaries(&world.jobs_of(&bob)), ["2/1", "0/2"]);
    assert_eq!(
        summaries(&world.jobs_of(&alice)),
        ["1/1", "3/1", "4/1", "5/1", "6/1", "7/1"]
    );

    world
        .execute(world.jobs_of(&bob)[1].settle(Outcome::Complete))
        .unwrap();
    world.publish_to("g", "8");
    assert_eq!(summaries(&world.jobs_of(&bob)), ["2/1", "0/2", "8/1"]);
}

#[test]
fn the_only_worker_gets_its_last_attempts_although_only_another_retry_is_in_memory() {
    let mut world = with_deliveries_max(2);
    world.publish_numbers(0..4, 0);
    let jobs = world.pull("q", 4);
    world
        .execute(settle_all(&jobs[2..], Outcome::Abandon))
        .unwrap();
    // The leader reads both retries for this pull, and keeps the second.
    let job = world.pull_one("q");
    world.execute(job.settle(Outcome::Complete)).unwrap();
    world.pass_ms(ACK_WAIT_MS);

    let alice = world.open("alice");
    world.add_worker("alice", 9, u64::MAX);
    for (index, expected) in ["0/2", "1/2", "3/2"].into_iter().enumerate() {
        let jobs = world.jobs_of(&alice).split_off(index);
        assert_eq!(summaries(&jobs), [expected]);
        world.execute(jobs[0].settle(Outcome::Complete)).unwrap();
    }
}

#[test]
fn a_last_attempt_does_not_keep_the_only_worker_waiting_for_a_long_job() {
    let mut world = with_deliveries_max(2);
    let alice = world.open("alice");
    world.publish_to("g", "0");
    world.pull_one("q");
    world.pass_ms(ACK_WAIT_MS / 2);
    world.add_worker("alice", 9, u64::MAX);
    world.publish_to("g", "long");
    world.pass_ms(ACK_WAIT_MS / 2);
    world.publish_to("g", "short");
    for _ in 0..2 {
        assert_eq!(summaries(&world.jobs_of(&alice)), ["long/1"]);
        let renewal = world.jobs_of(&alice)[0].settle(Outcome::Renew);
        world.execute(renewal).unwrap();
        world.pass_ms(ACK_WAIT_MS / 2);
    }
    let jobs = world.jobs_of(&alice);
    assert_eq!(summaries(&jobs), ["long/1", "short/1"]);

    world.execute(settle_all(&jobs, Outcome::Complete)).unwrap();
    assert_eq!(summaries(&world.jobs_of(&alice)[2..]), ["0/2"]);
}

#[test]
fn a_last_attempt_gets_the_next_pull_however_long_it_has_been_due() {
    let mut world = with_deliveries_max(2);
    world.publish_numbers(0..3, 0);
    world.pull_one("q");
    world.pass_ms(ACK_WAIT_MS);
    world.pass_ms(ACK_WAIT_MS);
    assert_eq!(summaries(&world.pull("q", 9)), ["0/2"]);
}

#[test]
fn a_last_attempt_gets_the_next_pull_to_itself_although_messages_wait() {
    let mut world = with_deliveries_max(2);
    world.publish_numbers(0..4, 0);
    world.pull("q", 2);
    world.pass_ms(ACK_WAIT_MS);
    assert_eq!(summaries(&world.pull("q", 9)), ["0/2"]);
    assert_eq!(summaries(&world.pull("q", 9)), ["1/2"]);
    assert_eq!(summaries(&world.pull("q", 9)), ["2/1", "3/1"]);
}

#[test]
fn earlier_attempts_and_those_of_messages_whose_leases_never_ran_out_share_a_worker() {
    let mut expired = with_deliveries_max(3);
    expired.publish_numbers(0..3, 0);
    expired.pull("q", 2);
    expired.pass_ms(ACK_WAIT_MS);

    let mut abandoned = with_deliveries_max(2);
    abandoned.publish_numbers(0..3, 0);
    let jobs = abandoned.pull("q", 2);
    abandoned
        .execute(settle_all(&jobs, Outcome::Abandon))
        .unwrap();

    for mut world in [expired, abandoned] {
        assert_eq!(summaries(&world.pull("q", 9)), ["0/2", "2/1", "1/2"]);
    }
}

#[test]
fn retries_avoid_a_frozen_worker_although_it_is_its_turn() {
    // With 2, the retry is the last attempt, and needs an exclusive lease.
    for deliveries_max in [2, 5] {
        let mut world = with_deliveries_max(deliveries_max);
        let frozen = world.open("frozen");
        let healthy = world.open("healthy");
        world.add_worker("frozen", 9, u64::MAX);
        world.add_worker("healthy", 9, u64::MAX);
        world.publish_numbers(0..2, 0);
        let finished = world.jobs_of(&healthy);
        world
            .execute(settle_all(&finished, Outcome::Complete))
            .unwrap();

        world.pass_ms(ACK_WAIT_MS);
        assert_eq!(summaries(&world.jobs_of(&frozen)), ["0/1"]);
        assert_eq!(summaries(&world.jobs_of(&healthy)), ["1/1", "0/2"]);
    }
}

#[test]
fn a_worker_whose_lease_ran_out_gets_the_retries_that_no_other_can_take() {
    let mut world = with_deliveries_max(5);
    let slow = world.open("slow");
    let other = world.open("other");
    world.add_worker("slow", 9, u64::MAX);
    world.publish_numbers(0..3, 0);
    world.add_worker("other", 2, u64::MAX);

    world.pass_ms(ACK_WAIT_MS);
    assert_eq!(summaries(&world.jobs_of(&other)), ["0/2", "1/2"]);
    assert_eq!(summaries(&world.jobs_of(&slow)[3..]), ["2/2"]);
}

#[test]
fn a_worker_is_avoided_until_it_renews_completes_or_releases_a_lease() {
    for (outcome, retries) in [
        (Outcome::Renew, 1),
        (Outcome::Complete, 1),
        (Outcome::Release, 1),
        (Outcome::DeadLetter, 0),
    ] {
        let mut world = with_deliveries_max(5);
        let slow = world.open("slow");
        world.open("other");
        world.add_worker("slow", 9, u64::MAX);
        world.publish_to("g", "0");
        world.pass_ms(ACK_WAIT_MS);
        let retry = world.jobs_of(&slow)[1].settle(outcome);
        world.execute(retry).unwrap();
        world.execute(purge(MessageState::Leased)).unwrap();
        world.execute(purge(MessageState::Delayed)).unwrap();

        // This lease runs out at a pull, while it is the turn of `slow`.
        world.start_pull("q", 1);
        world.commit_all();
        world.publish_numbers(1..3, 0);
        let first = world.jobs_of(&slow)[2].settle(Outcome::DeadLetter);
        world.execute(first).unwrap();
        world.add_worker("other", 9, u64::MAX);
        world.pass_ms(ACK_WAIT_MS);
        assert_eq!(world.jobs_of(&slow)[3..].len(), retries, "{outcome:?}");
    }
}
