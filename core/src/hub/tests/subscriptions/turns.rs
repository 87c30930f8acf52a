//! First attempts and retries take turns. In the pattern of some leases, `F` is a job's first lease and `R` a later one.

use super::order::ordered;
use super::*;
use crate::log::DeliveryRate;

/// Returns the pattern of `jobs`, of which those with a number below `retry_count` have been leased before.
fn pattern(jobs: &[Job], retry_count: usize) -> String {
    let letter = |job| {
        if number_of(job) < retry_count {
            'R'
        } else {
            'F'
        }
    };
    jobs.iter().map(letter).collect()
}

/// Returns a hub in which the jobs below `retry_count` are due again, and `first_count` further jobs wait.
fn with_both_kinds(retry_count: usize, first_count: usize) -> World {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..retry_count + first_count, 0);
    let jobs = world.pull("q", retry_count as u32);
    world.execute(settle_all(&jobs, Outcome::Abandon)).unwrap();
    world
}

/// Runs a worker with 16 lanes. It releases the jobs below `refused_count` whenever it gets them, and
/// completes 20 others. Returns the pattern of the leases from the first of those 20 to the last.
fn run_with_refused_jobs(settings: SubscriptionSettings, refused_count: usize) -> String {
    let mut world = world_with(settings);
    let worker = world.open("worker");
    world.add_worker("worker", 16, u64::MAX);
    for number in 0..refused_count + 20 {
        world.publish_to(&format!("g{number}"), &numbered(number, 0));
    }
    let mut jobs = Vec::new();
    while world.status("q").counts.completed < 20 {
        assert!(jobs.len() < 200, "{}", pattern(&jobs, refused_count));
        world.pass_ms(50);
        for job in world.jobs_of(&worker).split_off(jobs.len()) {
            if number_of(&job) < refused_count {
                world.settle_job(&job, Outcome::Release);
            } else {
                world.settle_job(&job, Outcome::Complete);
            }
            jobs.push(job);
        }
    }
    pattern(&jobs, refused_count).trim_matches('R').to_owned()
}

#[test]
fn jobs_that_are_always_released_leave_half_of_a_rate_to_the_others() {
    for (rate, refused_count) in [(0.5, 1), (9.0, 12)] {
        for settings in [over("*"), ordered()] {
            let settings = SubscriptionSettings {
                deliveries_per_second: Some(DeliveryRate::new(rate)),
                ..settings
            };
            let leases = run_with_refused_jobs(settings, refused_count);
            assert_eq!(leases, "FR".repeat(19) + "F", "{rate}");
        }
    }
}

#[test]
fn a_job_that_is_due_again_at_once_leaves_a_single_lane_to_the_others_every_second_time() {
    let mut world = world_with(over("g"));
    let worker = world.open("worker");
    world.publish_numbers(0..4, 0);
    world.add_worker("worker", 1, u64::MAX);
    for index in 0..7 {
        let job = &world.jobs_of(&worker)[index];
        let mut settlement = job.settlement(Outcome::Complete);
        if number_of(job) == 0 {
            settlement.outcome = Outcome::Release;
            settlement.delay_seconds = Some(0);
        }
        let action = Action::transact(Vec::new(), vec![settlement]);
        world.execute(action).unwrap();
    }
    let numbers = Vec::from_iter(world.jobs_of(&worker).iter().map(number_of));
    assert_eq!(numbers, [0, 0, 1, 0, 2, 0, 3, 0]);
}

#[test]
fn the_kinds_take_turns_within_a_pull_and_between_pulls_until_one_has_no_job_left() {
    for messages_max in [1, 2, 3, 100] {
        for (retry_count, first_count, expected) in [(6, 3, "RFRFRFRRR"), (3, 6, "RFRFRFFFF")] {
            let mut world = with_both_kinds(retry_count, first_count);
            let mut jobs = Vec::new();
            for _ in 0..9 {
                jobs.extend(world.pull("q", messages_max));
            }
            assert_eq!(pattern(&jobs, retry_count), expected, "{messages_max}");
        }
    }
}

#[test]
fn a_restart_keeps_the_turn_although_no_job_is_in_memory() {
    let mut world = with_both_kinds(3, 3);
    let mut jobs = Vec::new();
    for _ in 0..6 {
        world.restart_from_checkpoint();
        jobs.push(world.pull_one("q"));
    }
    assert_eq!(pattern(&jobs, 3), "RFRFRF");
}

#[test]
fn a_first_attempt_keeps_its_turn_if_memory_is_too_short_to_read_it_in_advance() {
    let mut world = with_both_kinds(3, 3);
    assert_eq!(world.pull_one("q").text(), "0");
    world.restart_from_checkpoint();
    let capacity = world.budget.hub_state().capacity();
    let _filler = world.fill_hub_state(Principal::APPLICATION, capacity / 8 * 5);
    assert_eq!(world.pull_one("q").text(), "3");
}

#[test]
fn a_new_leader_keeps_the_turn() {
    let mut cluster = cluster();
    for number in 0..4 {
        let send = send_action(to_group("g"), &numbered(number, 0));
        cluster.execute(A, send).unwrap();
    }
    let pull = |cluster: &mut Cluster, count| {
        let id = cluster[A].start_pull("q", count);
        cluster.commit_all();
        cluster[A].pulled(id).unwrap()
    };
    let jobs = pull(&mut cluster, 2);
    let abandon = settle_all(&jobs, Outcome::Abandon);
    cluster.execute(A, abandon).unwrap();
    assert_eq!(summaries(&pull(&mut cluster, 1)), ["0/2"]);

    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.catch_up(B);
    assert_eq!(summaries(&cluster[B].pull("q", 9)), ["2/1", "1/2", "3/1"]);
}

#[test]
fn a_held_job_has_its_turn_but_never_overtakes_a_retry_of_its_group() {
    for is_restarted in [false, true] {
        let mut world = world_with(ordered());
        world.publish_jobs("a1 a2 b1 b2 c1 c2");
        let jobs = world.expect_jobs(&["a1/1", "b1/1", "c1/1"]);
        world.settle_job(&jobs[0], Outcome::Abandon);
        world.settle_job(&jobs[1], Outcome::Abandon);
        world.settle_job(&jobs[2], Outcome::Complete);
        let mut jobs = Vec::new();
        for _ in 0..4 {
            if is_restarted {
                world.restart_from_checkpoint();
            }
            jobs.extend(world.pull("q", 1));
        }
        assert_eq!(summaries(&jobs), ["a1/2", "c2/1", "b1/2"]);
    }
}

#[test]
fn with_one_lease_at_a_time_and_no_order_by_group_a_retry_has_every_turn() {
    let mut world = world_with(SubscriptionSettings {
        outstanding_max: 1,
        ..over("g")
    });
    world.publish_numbers(0..2, 0);
    for expected in ["0/1", "0/2", "0/3"] {
        let jobs = world.expect_jobs(&[expected]);
        world.settle_job(&jobs[0], Outcome::Abandon);
    }
}

/// Returns a hub in which the jobs below `count` have lost a lease, and are due for their last attempt.
fn with_last_attempts(settings: SubscriptionSettings, count: usize) -> World {
    let mut world = world_with(SubscriptionSettings {
        deliveries_max: 2,
        ..settings
    });
    for number in 0..count {
        world.publish_to(&format!("g{number}"), &numbered(number, 0));
    }
    assert_eq!(world.pull("q", 100).len(), count);
    world.pass_ms(ACK_WAIT_MS);
    world
}

#[test]
fn last_attempts_that_are_always_released_run_alone_and_leave_half_of_a_rate_to_the_others() {
    for (rate, refused_count, worker_count) in [(1.0, 2, 1), (1.0, 5, 3), (9.0, 12, 1)] {
        for settings in [over("*"), ordered()] {
            let mut world = with_last_attempts(settings, refused_count);
            world.change(SubscriptionSettings {
                deliveries_per_second: Some(DeliveryRate::new(rate)),
                ..world.status("q").settings
            });
            let mut workers = Vec::new();
            for number in 0..worker_count {
                let id = format!("worker{number}");
                workers.push((world.open(&id), 0));
                world.add_worker(&id, 16, u64::MAX);
            }
            for number in refused_count..refused_count + 20 {
                world.publish_to(&format!("g{number}"), &numbered(number, 0));
            }
            let mut leases = String::new();
            for _ in 0..1_200 {
                world.pass_ms(50);
                for (worker, seen_count) in &mut workers {
                    let jobs = world.jobs_of(worker).split_off(*seen_count);
                    *seen_count += jobs.len();
                    let kinds = pattern(&jobs, refused_count);
                    assert!(kinds == "R" || !kinds.contains('R'), "{kinds}");
                    leases += &kinds;
                    for job in jobs {
                        let is_refused = number_of(&job) < refused_count;
                        let outcome =
                            [Outcome::Complete, Outcome::Release][usize::from(is_refused)];
                        world.settle_job(&job, outcome);
                    }
                }
                if leases.matches('F').count() == 20 {
                    break;
                }
            }
            assert_eq!(leases.trim_matches('R'), "FR".repeat(19) + "F", "{rate}");
        }
    }
}

#[test]
fn released_last_attempts_take_turns_with_other_retries_too_and_across_restarts() {
    let mut world = with_last_attempts(over("*"), 2);
    let last_attempts = [world.pull_one("q"), world.pull_one("q")];
    world.publish_numbers(2..7, 0);
    let other = world.pull_one("q");
    let release = |world: &mut World, job: &Job| {
        world.settle_job(job, Outcome::Release);
        world.pass_ms(1_000);
    };
    for job in last_attempts.iter().chain([&other]) {
        release(&mut world, job);
    }
    let mut numbers = Vec::new();
    for _ in 0..8 {
        world.restart_from_checkpoint();
        let job = world.pull_one("q");
        numbers.push(number_of(&job));
        match number_of(&job) {
            0..3 => release(&mut world, &job),
            _ => world.settle_job(&job, Outcome::Complete),
        }
    }
    assert_eq!(numbers, [0, 3, 1, 4, 2, 5, 0, 6]);
}

#[test]
fn a_busy_worker_is_drained_for_the_turn_of_a_released_last_attempt() {
    let mut world = with_last_attempts(over("*"), 1);
    let worker = world.open("worker");
    world.add_worker("worker", 2, u64::MAX);
    world.publish_numbers(1..6, 0);
    world.settle_job(&world.jobs_of(&worker)[0], Outcome::Release);
    world.pass_ms(1_000);
    for index in 1..3 {
        assert_eq!(summaries(&world.jobs_of(&worker)[1..]), ["1/1", "2/1"]);
        world.settle_job(&world.jobs_of(&worker)[index], Outcome::Complete);
    }
    assert_eq!(summaries(&world.jobs_of(&worker)[3..]), ["0/2"]);
}
