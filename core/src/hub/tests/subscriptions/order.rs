//! The setting `ordered`. A job's text is its group, a letter, followed by its number there.

use super::*;
use crate::hub::HubConfig;
use crate::hub::features::HubState;
use crate::log::Assigned;

pub(super) fn ordered() -> SubscriptionSettings {
    SubscriptionSettings {
        ordered: true,
        ..over("*")
    }
}

/// Returns a hub with the ordered subscription `q`, whose cursor stops at this number of held jobs.
pub(super) fn with_held_max(held_messages_max: usize) -> World {
    let config = HubConfig {
        held_messages_max,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    world.create("q", ordered());
    world
}

impl World {
    /// Publishes this number of tiny jobs to a group, in few records.
    pub(super) fn publish_run(&mut self, to: &str, count: usize) {
        for chunk in vec![item(to, "0"); count].chunks(100) {
            self.execute(Action::transact(chunk.to_vec(), Vec::new()))
                .unwrap();
        }
    }

    pub(super) fn publish_jobs(&mut self, texts: &str) {
        for text in texts.split(' ') {
            self.publish_to(&text[..1], text);
        }
    }

    /// Pulls the jobs that are available, and checks their summaries.
    #[track_caller]
    pub(super) fn expect_jobs(&mut self, expected: &[&str]) -> Vec<Job> {
        let jobs = self.pull("q", 100);
        assert_eq!(summaries(&jobs), expected);
        jobs
    }

    pub(super) fn settle_job(&mut self, job: &Job, outcome: Outcome) {
        self.execute(job.settle(outcome)).unwrap();
    }

    /// Returns the action that completes all leases.
    pub(super) fn complete_leases(&self) -> Action {
        let mut settlements = Vec::new();
        for (delivery, _) in self
            .hub
            .subscription_details(&name("q"), self.now)
            .unwrap()
            .leases
        {
            settlements.push(Settlement {
                subscription: name("q"),
                delivery,
                outcome: Outcome::Complete,
                delay_seconds: None,
                reason: None,
            });
        }
        Action::transact(Vec::new(), settlements)
    }

    /// Stores and applies the pending appends with one write, and serves the pending I/O meanwhile.
    pub(super) fn write_once(&mut self) {
        let io_count = self.io.len();
        while !self.appends.is_empty() {
            self.store();
        }
        self.apply();
        for _ in 0..io_count {
            self.serve_io();
        }
    }
}

/// Returns a hub in which `a1` is leased, and `a2` and `a3` are held.
fn with_held_jobs(settings: SubscriptionSettings) -> (World, Job) {
    let mut world = world_with(settings);
    world.publish_jobs("a1 a2 a3");
    let job = world.expect_jobs(&["a1/1"]).remove(0);
    assert_eq!(world.status("q").held, 2);
    (world, job)
}

#[test]
fn ordered_is_fixed_at_creation() {
    for (old, new) in [(ordered(), over("*")), (over("*"), ordered())] {
        let result = world_with(old).execute(put("q", new, SubscriptionStart::New));
        assert_eq!(result, Err(SubscriptionError::OrderChanged.into()));
    }
}

#[test]
fn each_group_has_one_lease_at_a_time_and_groups_run_in_parallel() {
    let mut world = world_with(ordered());
    world.publish_jobs("a1 a2 b1 a3 b2 c1");
    let jobs = world.expect_jobs(&["a1/1", "b1/1", "c1/1"]);
    world.expect_jobs(&[]);
    world.settle_job(&jobs[1], Outcome::Complete);
    world.expect_jobs(&["b2/1"]);
    world.settle_job(&jobs[0], Outcome::Complete);
    world.expect_jobs(&["a2/1"]);
    assert_eq!(world.store.borrow().records_read, 0);
}

#[test]
fn a_job_that_waits_for_its_next_attempt_blocks_only_its_group() {
    for (outstanding_max, outcome, retry) in [
        (100, Outcome::Abandon, "a1/2"),
        (100, Outcome::Release, "a1/1"),
        (1, Outcome::Abandon, "a1/2"),
    ] {
        let mut world = world_with(SubscriptionSettings {
            outstanding_max,
            backoff_seconds: vec![1],
            ..ordered()
        });
        world.publish_jobs("a1 a2");
        let job = world.pull_one("q");
        world.settle_job(&job, outcome);
        world.publish_jobs("b1");
        let jobs = world.expect_jobs(&["b1/1"]);
        world.settle_job(&jobs[0], Outcome::Complete);
        world.pass_ms(1_000);
        world.expect_jobs(&[retry]);
    }
}

#[test]
fn a_dead_letter_unblocks_its_group_and_its_replay_goes_last() {
    let (mut world, job) = with_held_jobs(ordered());
    world.settle_job(&job, Outcome::DeadLetter);
    assert_eq!(world.replay(None), 1);
    for expected in ["a2/1", "a3/1", "a1/1"] {
        let jobs = world.expect_jobs(&[expected]);
        world.settle_job(&jobs[0], Outcome::Complete);
    }
}

#[test]
fn held_jobs_are_waiting_jobs_to_an_operator() {
    let (mut world, job) = with_held_jobs(ordered());
    world.pass_ms(2_000);
    world.publish_jobs("b1");
    let status = world.status("q");
    assert_eq!((status.waiting, status.oldest_waiting), (3, Some(START)));
    assert_eq!(
        texts(&world.list(MessageState::Waiting)),
        ["a2", "a3", "b1"]
    );
    assert_eq!(count_of(world.execute(purge(MessageState::Waiting))), 3);
    world.publish_jobs("a4");
    world.expect_jobs(&[]);
    world.settle_job(&job, Outcome::Complete);
    world.expect_jobs(&["a4/1"]);
}

#[test]
fn a_held_job_dies_at_the_end_of_its_retention() {
    let (mut world, _) = with_held_jobs(SubscriptionSettings {
        ack_wait_seconds: 600,
        retention_seconds: 60,
        ..ordered()
    });
    world.pass_ms(59_999);
    assert_eq!(world.status("q").dead, 0);
    world.pass_ms(1);
    assert_eq!(texts(&world.list(MessageState::Dead)), ["a2", "a3"]);
    world.publish_jobs("a4");
    world.expect_jobs(&[]);
}

#[test]
fn a_longer_delay_applies_to_held_jobs() {
    let (mut world, job) = with_held_jobs(ordered());
    world.change(SubscriptionSettings {
        delay_seconds: 2,
        ..ordered()
    });
    world.settle_job(&job, Outcome::Complete);
    world.add_worker("w", 9, u64::MAX);
    assert_eq!(world.status("q").leased, 0);
    world.pass_ms(2_000);
    assert_eq!(world.status("q").leased, 1);
}

#[test]
fn other_groups_go_on_while_a_held_job_is_read_from_its_page_and_if_that_fails() {
    let (mut world, job) = with_held_jobs(ordered());
    world.trim();
    world.restart_from_checkpoint();
    world.commit_all();
    world.settle_job(&job, Outcome::Complete);
    for (text, expected) in [("b", "b/1"), ("c", "c/1")] {
        let pull = world.start_pull("q", 9);
        world.command(send_action(to_group(text), text));
        world.commit_appends();
        assert_eq!(summaries(&world.pulled(pull).unwrap()), [expected]);
        if text == "b" {
            assert_eq!(world.pending_read_count(), 1);
            world.fail_io();
        }
    }
    world.pass_ms(1_000);
    let jobs = world.expect_jobs(&["a2/1"]);
    let pages_read = world.store.borrow().pages_read;
    world.settle_job(&jobs[0], Outcome::Complete);
    world.expect_jobs(&["a3/1"]);
    assert_eq!(world.store.borrow().pages_read, pages_read, "read with a2");
}

#[test]
fn a_held_job_that_is_lost_blocks_its_group_until_it_is_given_up() {
    let (mut world, job) = with_held_jobs(ordered());
    world.settle_job(&job, Outcome::Complete);
    world.trim();
    world.store.borrow_mut().pages.clear();
    world.restart_from_checkpoint();
    world.publish_jobs("a4 b1");
    world.pass_ms(1_000);
    world.expect_jobs(&["b1/1"]);
    assert_eq!(world.give_up(), 2);
    world.expect_jobs(&["a4/1"]);
}

#[test]
fn the_fold_leases_no_job_out_of_turn() {
    let (mut world, _) = with_held_jobs(ordered());
    world.publish_jobs("a4");
    for listed in world.list(MessageState::Waiting) {
        world.join_worker("w", 9, u64::MAX);
        let subscription = world.hub.state.subscriptions.get(&name("q")).unwrap();
        let previous = subscription.previous();
        let assigned = Assigned {
            subscription: name("q"),
            previous,
            shift: 0,
            wait_seconds: 10,
            messages: vec![listed.message],
            spares_worker: false,
            next_waiting: None,
            held: Vec::new(),
            held_max: 10_000,
        };
        world.store_foreign(Body::Subscription(SubscriptionRecord::Assigned(Box::new(
            assigned,
        ))));
        world.apply();
        let subscription = world.hub.state.subscriptions.get(&name("q")).unwrap();
        assert!(subscription.previous() > previous, "it has taken effect");
        assert_eq!(world.status("q").leased, 1);
    }
}

#[test]
fn a_completion_and_the_next_lease_of_its_group_share_one_write() {
    let mut world = world_with(ordered());
    world.publish_jobs("a1 a2 a3");
    // With a credit of 1 the next job is still waiting, and with more it is held.
    for (credit, held, delivered) in [(1, 0, 2), (2, 1, 3)] {
        world.add_worker("w", credit, u64::MAX);
        assert_eq!(world.status("q").held, held);
        world.command(world.complete_leases());
        world.write_once();
        assert_eq!(world.status("q").counts.delivered, delivered);
    }
}

#[test]
fn each_job_of_a_long_backlog_in_one_group_takes_one_write() {
    // With a credit of 1 the jobs wait, and with more they are held. The large ones don't all fit into memory.
    for (count, bytes, credit) in [
        (200, 100, 1),
        (200, 100, 9),
        (2_000, 5 * KIB, 1),
        (5_000, 3 * KIB, 9),
    ] {
        let mut world = world_with(ordered());
        let items = vec![item("g", &numbered(0, bytes)); 50];
        for _ in 0..count / items.len() {
            world
                .execute(Action::transact(items.clone(), Vec::new()))
                .unwrap();
        }
        world.trim();
        world.add_worker("w", credit, u64::MAX);
        let pages_read = world.store.borrow().pages_read;
        for job in 0..count {
            assert_eq!(world.status("q").leased, 1, "job {job} of {count}");
            world.command(world.complete_leases());
            world.write_once();
        }
        assert_eq!(world.status("q").backlog_bytes, 0);
        assert_eq!(world.store.borrow().pages_read > pages_read, bytes > KIB);
    }
}

#[test]
fn another_group_passes_12_000_held_jobs_but_the_fold_stops_at_the_limit_in_the_records() {
    let mut world = world_with(ordered());
    world.publish_many(12_000);
    world.publish_jobs("b1");
    world.add_worker("w", 16, u64::MAX);
    let status = world.status("q");
    assert_eq!((status.leased, status.held), (2, 11_999));
    assert!(!status.is_stalled);

    let mut state = HubState::new(BootId(0));
    for (offset, record) in (0..).map(Offset).zip(&world.log) {
        let mut record = Record::clone(record);
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &mut record.body {
            assigned.held_max = 10_000;
        }
        state.fold(offset, &mut Arc::new(record));
    }
    let subscription = state.subscriptions.get(&name("q")).unwrap();
    assert_eq!(subscription.parked_count(), 10_000);
    assert_eq!(subscription.counts().delivered, 1);
}

#[test]
fn held_jobs_do_not_stall_a_subscription_whose_workers_are_all_busy() {
    let mut world = with_held_max(3);
    world.publish_jobs("a1 a2 a3 a4 a5 b1");
    let job = world.expect_jobs(&["a1/1"]).remove(0);
    assert!(world.status("q").is_stalled, "the pull could take more");

    world.settle_job(&job, Outcome::Abandon);
    let job = world.pull_one("q");
    let status = world.status("q");
    assert_eq!((status.held, status.is_stalled), (3, false));

    world.settle_job(&job, Outcome::Abandon);
    for (credit, is_stalled) in [(1, false), (2, true)] {
        world.add_worker("w", credit, u64::MAX);
        let status = world.status("q");
        assert_eq!((status.held, status.is_stalled), (3, is_stalled));
        assert_eq!(status.blocking_group.is_some(), is_stalled);
        assert_eq!(
            world.hub.degraded_subscriptions().len(),
            usize::from(is_stalled)
        );
    }
}

#[test]
#[ignore = "slow"]
fn at_100_000_open_jobs_the_status_names_the_group_and_its_purge_ends_the_stall() {
    let mut world = world_with(ordered());
    world.publish_many(101_000);
    world.publish_jobs("b1");
    world.add_worker("w", 16, u64::MAX);
    let status = world.status("q");
    assert_eq!((status.leased, status.held), (1, 99_999));
    assert_eq!(status.blocking_group, Some(group("g")));
    world.restart_from_checkpoint();
    assert_eq!(count_of(world.execute(purge_group("g"))), 99_999);
    world.expect_jobs(&["b1/1"]);
    assert_eq!(world.status("q").counts.skipped, 100_999);
}

#[test]
fn the_cursor_stops_at_the_limit_of_held_jobs_and_the_status_names_the_group() {
    const HELD_MAX: usize = 500;
    let mut world = with_held_max(HELD_MAX);
    world.publish_jobs("a1 a2");
    world.publish_many(HELD_MAX - 1);
    world.publish_jobs("b1");
    let first = world.expect_jobs(&["a1/1", "0/1", "b1/1"]);
    let status = world.status("q");
    assert_eq!((status.held, status.is_stalled), (499, false));
    assert_eq!(world.hub.degraded_subscriptions(), []);

    world.publish_jobs("g1 c1");
    world.expect_jobs(&[]);
    world.restart_from_checkpoint();
    world.expect_jobs(&[]);
    let status = world.status("q");
    assert_eq!((status.held, status.is_stalled), (500, true));
    assert_eq!(status.blocking_group, Some(group("g")));
    let degraded = world.hub.degraded_subscriptions();
    assert_eq!(degraded[0].blocking_group, Some(group("g")));
    assert!(world.budget.hub_state().used() > HELD_MAX * 200);

    world.settle_job(&first[0], Outcome::Complete);
    world.expect_jobs(&["a2/1", "c1/1"]);
    assert_eq!(world.status("q").blocking_group, None);
}

#[test]
fn fewer_held_jobs_stall_a_subscription_if_memory_is_short_and_the_status_names_the_group() {
    let mut world = world_with(ordered());
    world.publish_many(1_001);
    world.expect_jobs(&["0/1"]);
    assert_eq!(world.status("q").blocking_group, None);
    let pool = world.budget.hub_state();
    let _filler = pool.charge(world.budget.application(), pool.capacity());
    let status = world.status("q");
    assert_eq!((status.held, status.is_stalled), (1_000, true));
    assert_eq!(status.blocking_group, Some(group("g")));
}

/// A backlog over 1,000 groups, and a worker that takes 100 jobs at a time.
struct Load {
    /// The number of consecutive jobs of each group.
    run: usize,
    bytes: usize,
    /// The duration of a job, in writes to the log.
    writes_per_job: usize,
}

impl Load {
    /// Returns the time that the worker needs for the backlog, in durations of a job.
    fn time_with(&self, settings: SubscriptionSettings) -> usize {
        let mut world = world_with(settings);
        for group in 0..1_000 {
            let items = vec![item(&group.to_string(), &numbered(0, self.bytes)); self.run];
            world.execute(Action::transact(items, Vec::new())).unwrap();
        }
        world.trim();
        world.join_worker("w", 100, u64::MAX);
        let mut time = 0;
        while world.status("q").backlog_bytes > 0 {
            if world.status("q").leased > 0 {
                world.command(world.complete_leases());
            }
            for _ in 0..self.writes_per_job {
                world.write_once();
            }
            time += 1;
            assert!(time < 1_000 * self.run);
        }
        time
    }

    fn expect_most_of_the_rate_without_order(&self) {
        let without = self.time_with(over("*"));
        let with = self.time_with(ordered());
        assert!(with * 7 <= without * 10, "{with} and {without}");
    }
}

#[test]
fn order_keeps_a_worker_busy_in_a_backlog_with_consecutive_jobs() {
    let load = Load {
        run: 5,
        bytes: 100,
        writes_per_job: 1,
    };
    load.expect_most_of_the_rate_without_order();
}

#[test]
#[ignore = "slow"]
fn order_keeps_a_worker_busy_if_the_held_jobs_do_not_fit_into_memory() {
    // A subscription has one `Assigned` record in flight. Holding this many jobs takes several, so completions find
    // one in flight, and their leases need the next write. From then on two sets of groups take turns.
    let load = Load {
        run: 50,
        bytes: KIB,
        writes_per_job: 2,
    };
    load.expect_most_of_the_rate_without_order();
}
