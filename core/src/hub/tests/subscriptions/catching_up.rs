//! The bytes that are read from the store for each job, while workers catch up with a backlog.

use super::order::ordered;
use super::*;

const JOB_BYTES: usize = 1_000;
/// The most that may be read for a job, in bytes.
const READ_BYTES_MAX: usize = 30_000;

impl World {
    /// Publishes a job of `bytes` bytes to each of `groups`, in records of about 10 kB.
    fn publish_to_each(&mut self, groups: impl Iterator<Item = usize>, bytes: usize) {
        let text = numbered(0, bytes);
        let items = Vec::from_iter(groups.map(|group| item(&format!("g{group}"), &text)));
        for chunk in items.chunks((10_000 / bytes).max(1)) {
            self.execute(Action::transact(chunk.to_vec(), Vec::new()))
                .unwrap();
        }
    }

    /// Checks the bytes that have been read, for a backlog of `job_count` jobs.
    #[track_caller]
    fn expect_cheap_reads(&self, job_count: usize) {
        let per_job = self.store.borrow().bytes_read / job_count;
        assert!(per_job < READ_BYTES_MAX, "{per_job} for each job");
    }
}

/// The backlog of an ordered subscription, and its worker.
#[derive(Debug, Clone, Copy)]
struct Import {
    customers: usize,
    /// The number of jobs of each customer.
    jobs: usize,
    bytes: usize,
    credit: u32,
    /// The number of jobs that the worker completes at once.
    batch: usize,
    /// False if all jobs of a customer follow each other.
    is_interleaved: bool,
    is_paged: bool,
}

impl Import {
    /// Each customer has a page of jobs, and there are more of those than one read covers.
    const SMALL: Self = Self {
        customers: 40,
        jobs: 250,
        bytes: JOB_BYTES,
        credit: 40,
        batch: 100,
        is_interleaved: false,
        is_paged: true,
    };

    fn expect_cheap_reads(self) {
        let mut world = world_with(SubscriptionSettings {
            outstanding_max: self.credit.max(100),
            ..ordered()
        });
        let count = self.customers * self.jobs;
        let customer_of = |number| match self.is_interleaved {
            true => number % self.customers,
            false => number / self.jobs,
        };
        world.publish_to_each((0..count).map(customer_of), self.bytes);
        if self.is_paged {
            world.trim();
        }
        world.store.borrow_mut().bytes_read = 0;
        world.add_worker("w", self.credit, u64::MAX);
        for round in 0.. {
            if world.status("q").backlog_bytes == 0 {
                break;
            }
            assert!(round < 2 * count, "the worker gets no jobs");
            let Action::Append(Body::Message(MessageRecord::Transaction(all))) =
                world.complete_leases()
            else {
                unreachable!()
            };
            for some in all.settlements.chunks(self.batch) {
                world.command(Action::transact(Vec::new(), some.to_vec()));
                // A read takes as long as a write, so that the lines run out while it is in flight.
                world.write_once();
            }
            if all.settlements.is_empty() {
                world.write_once();
            }
        }
        world.expect_cheap_reads(count);
    }
}

#[test]
fn an_ordered_import_of_more_customers_than_one_read_covers_is_read_in_runs() {
    Import::SMALL.expect_cheap_reads();
}

#[test]
fn an_ordered_import_of_large_jobs_is_read_in_runs() {
    let import = Import {
        customers: 100,
        jobs: 30,
        bytes: 4 * JOB_BYTES,
        credit: 100,
        ..Import::SMALL
    };
    import.expect_cheap_reads();
}

#[test]
#[ignore = "slow"]
fn ordered_imports_of_other_shapes_are_read_in_runs() {
    for (customers, jobs, credit, batch, is_interleaved, is_paged) in [
        (32, 600, 32, 100, false, false),
        (500, 40, 1_000, 100, false, true),
        (500, 40, 1_000, 7, true, true),
    ] {
        let import = Import {
            customers,
            jobs,
            bytes: JOB_BYTES,
            credit,
            batch,
            is_interleaved,
            is_paged,
        };
        import.expect_cheap_reads();
    }
}

#[test]
fn retries_that_fall_due_one_by_one_share_the_reads_of_their_page() {
    const COUNT: usize = 100;
    let mut world = world_with(over("*"));
    world.publish_to_each(0..COUNT, JOB_BYTES);
    let mut settlements = Vec::new();
    for (job, seconds) in world.pull("q", COUNT as u32).iter().zip(1..) {
        settlements.push(Settlement {
            delay_seconds: Some(seconds),
            ..job.settlement(Outcome::Abandon)
        });
    }
    world
        .execute(Action::transact(Vec::new(), settlements))
        .unwrap();
    world.trim();
    world.store.borrow_mut().bytes_read = 0;
    for _ in 0..COUNT {
        world.pass_ms(1_000);
        let job = world.pull_one("q");
        world.settle_job(&job, Outcome::Complete);
    }
    world.expect_cheap_reads(COUNT);
}

/// Returns a hub with `count` subscriptions to a group each. Each has `jobs` jobs, which only the log has.
fn after_outage(count: usize, jobs: usize) -> World {
    let mut world = World::new();
    for number in 0..count {
        world.create(&format!("q{number}"), over(&format!("g{number}")));
    }
    world.publish_to_each((0..count * jobs).map(|number| number % count), JOB_BYTES);
    world.restart_from_checkpoint();
    world
}

#[test]
fn workers_of_many_subscriptions_that_return_one_by_one_do_not_each_read_the_whole_log() {
    let mut world = after_outage(64, 20);
    for number in 0..64 {
        assert_eq!(world.drain(&format!("q{number}")).len(), 20);
    }
    world.expect_cheap_reads(64 * 20);
}

#[test]
fn workers_of_many_subscriptions_that_return_at_once_do_not_each_read_the_whole_log() {
    for (count, jobs) in [(64, 20), (256, 5)] {
        let mut world = after_outage(count, jobs);
        let pulls = Vec::from_iter((0..count).map(|n| world.start_pull(&format!("q{n}"), 100)));
        world.commit_all();
        for pull in pulls {
            assert_eq!(world.pulled(pull).unwrap().len(), jobs);
        }
        world.expect_cheap_reads(count * jobs);
    }
}

#[test]
fn workers_of_many_subscriptions_get_their_jobs_from_the_log_if_no_page_can_be_written() {
    let mut world = after_outage(32, 10);
    world.store.borrow_mut().write_bytes_max = Some(0);
    for number in 0..32 {
        assert_eq!(world.drain(&format!("q{number}")).len(), 10);
    }
    assert_eq!(world.pages_in_use(), []);
}

#[test]
fn paused_subscriptions_do_not_make_another_wait_for_their_pages() {
    let mut world = World::new();
    for number in 0..32 {
        let settings = SubscriptionSettings {
            paused: number > 0,
            ..over(&format!("g{number}"))
        };
        world.create(&format!("q{number}"), settings);
    }
    world.publish_to_each((0..640).map(|number| number % 32), JOB_BYTES);
    world.restart_from_checkpoint();
    assert_eq!(world.drain("q0").len(), 20);
    assert_eq!(world.store.borrow().items_written, 0);
}

#[test]
fn no_page_is_written_early_for_a_few_subscriptions_or_for_those_that_share_their_jobs() {
    for (count, groups) in [(4, 32), (12, 1)] {
        let mut world = World::new();
        for number in 0..count {
            let pattern = format!("g{}", number % groups);
            world.create(&format!("q{number}"), over(&pattern));
        }
        world.publish_to_each((0..320).map(|number| number % groups), JOB_BYTES);
        world.restart_from_checkpoint();
        for number in 0..count {
            assert_eq!(world.drain(&format!("q{number}")).len(), 320 / groups);
        }
        assert_eq!(world.store.borrow().items_written, 0);
    }
}
