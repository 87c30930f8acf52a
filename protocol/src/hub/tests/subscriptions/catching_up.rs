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
