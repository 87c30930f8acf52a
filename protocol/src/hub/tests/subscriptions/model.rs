//! Compares a subscription with a naive queue, under random requests, waits and restarts.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::log::Time;

const RETENTION_SECONDS: u64 = 60;
const BACKOFF_SECONDS: [u32; 2] = [0, 7];

#[derive(Debug, Clone)]
enum Step {
    /// Publishes this many messages in one transaction, each of this size.
    Publish(usize, usize),
    Pull(u32),
    /// Settles any delivery so far, with an optional delay in seconds.
    Settle(Index, Outcome, Option<u32>),
    WaitSeconds(u64),
    Restart {
        from_checkpoint: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let outcome = select(vec![
        Outcome::Complete,
        Outcome::Abandon,
        Outcome::DeadLetter,
        Outcome::Renew,
    ]);
    prop_oneof![
        4 => (1..4_usize, select(vec![0, 0, 0, 300_000])).prop_map(|(count, bytes)| Step::Publish(count, bytes)),
        6 => (1..4_u32).prop_map(Step::Pull),
        8 => (any::<Index>(), outcome, proptest::option::of(0..9_u32))
            .prop_map(|(index, outcome, delay)| Step::Settle(index, outcome, delay)),
        4 => (1..15_u64).prop_map(Step::WaitSeconds),
        1 => any::<bool>().prop_map(|from_checkpoint| Step::Restart { from_checkpoint }),
    ]
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Waiting,
    LeasedUntil(Time),
    DueAt(Time),
    Completed,
    Dead,
}

#[derive(Debug)]
struct Task {
    published_at: Time,
    attempts: u32,
    state: State,
}

/// Every message ever published, by number.
struct NaiveQueue {
    tasks: Vec<Task>,
    deliveries_max: u32,
    outstanding_max: usize,
    started_at: Time,
}

impl NaiveQueue {
    fn count(&self, is_counted: impl Fn(State) -> bool) -> u64 {
        self.tasks
            .iter()
            .filter(|task| is_counted(task.state))
            .count() as u64
    }

    fn outstanding(&self) -> u64 {
        self.count(|state| matches!(state, State::LeasedUntil(_) | State::DueAt(_)))
    }

    /// Returns the numbers of the messages that can be delivered, in order.
    fn available(&self, now: Time) -> Vec<usize> {
        let numbers = || 0..self.tasks.len();
        let due = numbers().filter(
            |number| matches!(self.tasks[*number].state, State::DueAt(time) if time <= now),
        );
        let waiting = numbers().filter(|number| self.tasks[*number].state == State::Waiting);
        due.chain(waiting.take(self.outstanding_max - self.outstanding() as usize))
            .collect()
    }

    fn fail(&mut self, number: usize, delay: Option<u32>, now: Time) {
        let task = &mut self.tasks[number];
        let delay = delay.unwrap_or(BACKOFF_SECONDS[usize::from(task.attempts > 1)]);
        let is_last = task.attempts == self.deliveries_max;
        task.state = if is_last {
            State::Dead
        } else {
            State::DueAt(now.plus_seconds(delay.into()))
        };
    }

    fn expire(&mut self, now: Time) {
        for number in 0..self.tasks.len() {
            let is_in_grace = now < self.started_at.plus_ms(ACK_WAIT_MS);
            if matches!(self.tasks[number].state, State::LeasedUntil(time) if time <= now && !is_in_grace)
            {
                self.fail(number, None, now);
            }
            let task = &mut self.tasks[number];
            let is_old = task.published_at.plus_seconds(RETENTION_SECONDS) <= now;
            if is_old && matches!(task.state, State::Waiting | State::DueAt(_)) {
                task.state = State::Dead;
            }
        }
    }
}

fn number_of(job: &Job) -> usize {
    job.text().trim_end().parse().unwrap()
}

fn run(deliveries_max: u32, outstanding_max: u32, steps: Vec<Step>) {
    let mut world = World::new();
    world.create(
        "dead",
        SubscriptionSettings {
            outstanding_max: 1_000,
            ..over("dead")
        },
    );
    let backoff_seconds = BACKOFF_SECONDS.to_vec();
    let retention_seconds = RETENTION_SECONDS as u32;
    let settings = SubscriptionSettings {
        deliveries_max,
        outstanding_max,
        backoff_seconds,
        retention_seconds,
        ..with_dead_letters()
    };
    world.create("q", settings);
    let mut queue = NaiveQueue {
        tasks: Vec::new(),
        deliveries_max,
        outstanding_max: outstanding_max as usize,
        started_at: world.now,
    };
    let mut jobs: Vec<Job> = Vec::new();
    for step in steps {
        let now = world.now;
        let lease_end = world.now.plus_ms(ACK_WAIT_MS);
        match step {
            Step::Publish(count, bytes) => {
                let texts = (queue.tasks.len()..)
                    .take(count)
                    .map(|number| format!("{number}{}", " ".repeat(bytes)));
                let items = texts
                    .flat_map(|text| [item("g", &text), item("other", "x")])
                    .collect();
                world.execute(Action::transact(items, Vec::new())).unwrap();
                queue.tasks.extend((0..count).map(|_| Task {
                    published_at: now,
                    attempts: 0,
                    state: State::Waiting,
                }));
            }
            Step::Pull(count_max) => {
                // A pull may get fewer messages than it asks for, but gets one if any is available.
                let available = queue.available(now);
                let pulled = world.pull("q", count_max);
                let numbers: Vec<usize> = pulled.iter().map(number_of).collect();
                assert!(
                    available.starts_with(&numbers) && numbers.len() <= count_max as usize,
                    "{numbers:?} {available:?}"
                );
                assert_eq!(numbers.is_empty(), available.is_empty());
                for job in &pulled {
                    let task = &mut queue.tasks[number_of(job)];
                    (task.attempts, task.state) =
                        (task.attempts + 1, State::LeasedUntil(lease_end));
                    assert_eq!(job.attempt(), task.attempts);
                }
                jobs.extend(pulled);
            }
            Step::Settle(index, outcome, delay_seconds) if !jobs.is_empty() => {
                let job = index.get(&jobs[jobs.len().saturating_sub(5)..]);
                let number = number_of(job);
                let settlement = Settlement {
                    delay_seconds,
                    ..job.settlement(outcome)
                };
                let task = &mut queue.tasks[number];
                let is_current =
                    task.attempts == job.attempt() && matches!(task.state, State::LeasedUntil(_));
                let result = world.execute(Action::transact(Vec::new(), vec![settlement]));
                assert_eq!(
                    result,
                    if is_current {
                        Ok(CommandOutcome::Executed)
                    } else {
                        STALE
                    }
                );
                match outcome {
                    _ if !is_current => {}
                    Outcome::Complete => task.state = State::Completed,
                    Outcome::DeadLetter => task.state = State::Dead,
                    Outcome::Renew => task.state = State::LeasedUntil(lease_end),
                    Outcome::Abandon => queue.fail(number, delay_seconds, now),
                }
            }
            Step::Settle(..) => {}
            Step::WaitSeconds(seconds) => world.pass_ms(seconds * 1_000),
            Step::Restart { from_checkpoint } => {
                if from_checkpoint {
                    world.restart_from_checkpoint()
                } else {
                    world.restart()
                }
                world.commit_all();
                queue.started_at = now;
            }
        }
        queue.expire(world.now);
        let status = world.status("q");
        let expected = [State::Waiting, State::Completed, State::Dead]
            .map(|state| queue.count(|other| other == state));
        assert_eq!(
            [
                status.waiting,
                status.counts.completed,
                status.counts.dead_lettered
            ],
            expected
        );
        assert_eq!(
            (status.outstanding, status.counts.skipped),
            (queue.outstanding(), 0)
        );
    }
    let pulls = std::iter::repeat_with(|| world.pull("dead", 100))
        .take_while(|letters| !letters.is_empty());
    let mut dead: Vec<usize> = pulls.flatten().map(|letter| number_of(&letter)).collect();
    dead.sort_unstable();
    assert_eq!(
        dead,
        (0..queue.tasks.len())
            .filter(|number| queue.tasks[*number].state == State::Dead)
            .collect::<Vec<_>>()
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "slow"]
    fn a_subscription_behaves_like_a_naive_queue(
        deliveries_max in 1..4_u32,
        outstanding_max in 1..6_u32,
        steps in vec(step(), 0..100),
    ) {
        run(deliveries_max, outstanding_max, steps);
    }
}
