//! Compares a subscription with a naive queue, under random requests, waits, trims and restarts.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::log::Time;
use MessageState::{Dead, Delayed, Leased, Waiting};

const RETENTION_SECONDS: u64 = 60;
const BACKOFF_SECONDS: [u32; 2] = [0, 7];
const GROUPS: [&str; 3] = ["a", "b", "c"];
/// The size with which a reason counts without its text. A message counts its group's name too.
const ITEM_BYTES: usize = 48;

#[derive(Debug, Clone)]
enum Step {
    /// Publishes this many messages in one transaction, each of this size, to this group.
    Publish(usize, usize, &'static str),
    /// Sets `delay_seconds` and `paused`.
    Change(u32, bool),
    Pull(u32),
    /// Settles a recent delivery, with an optional delay in seconds and an optional reason.
    Settle(Index, Outcome, Option<u32>, Option<String>),
    /// Replays one dead letter, or all.
    Replay(Option<Index>),
    Purge(MessageState),
    PurgeGroup(&'static str),
    WaitSeconds(u64),
    Trim,
    /// Starts a copy and serves this many of its reads and writes, so that the next step races with it.
    StartCopy(usize),
    Restart {
        from_checkpoint: bool,
    },
    CompareListings,
}

fn step() -> impl Strategy<Value = Step> {
    let outcome = select(Outcome::ALL.to_vec());
    let sizes = select(vec![0, 0, 0, 0, 100_000, 300_000]);
    prop_oneof![
        8 => (1..4_usize, sizes, select(GROUPS.to_vec()))
            .prop_map(|(count, bytes, group)| Step::Publish(count, bytes, group)),
        2 => (select(vec![0, 0, 9]), prop::bool::weighted(0.2))
            .prop_map(|(delay_seconds, paused)| Step::Change(delay_seconds, paused)),
        12 => (1..4_u32).prop_map(Step::Pull),
        16 => (any::<Index>(), outcome, option::of(0..9_u32), option::of("[a-z]{0,9}"))
            .prop_map(|(index, outcome, delay, reason)| Step::Settle(index, outcome, delay, reason)),
        2 => option::of(any::<Index>()).prop_map(Step::Replay),
        1 => select(MessageState::ALL.to_vec()).prop_map(Step::Purge),
        1 => select(GROUPS.to_vec()).prop_map(Step::PurgeGroup),
        8 => (1..15_u64).prop_map(Step::WaitSeconds),
        8 => Just(Step::Trim),
        4 => (0..3_usize).prop_map(Step::StartCopy),
        3 => any::<bool>().prop_map(|from_checkpoint| Step::Restart { from_checkpoint }),
        3 => Just(Step::CompareListings),
    ]
}

#[derive(Debug)]
struct Task {
    /// The number in the message's text. A replayed message keeps it.
    number: usize,
    group: &'static str,
    /// The size of the text, in bytes.
    bytes: usize,
    published_at: Time,
    /// `None` once the message has ended.
    state: Option<MessageState>,
    /// The time at which its lease or delay ends, or at which it died.
    time: Time,
    attempts: u32,
    has_expired: bool,
    is_released: bool,
    reason: Option<String>,
    /// True if its group was purged while it waited. It counts as waiting until the cursor has passed it.
    is_purged: bool,
}

impl Task {
    fn new(number: usize, group: &'static str, bytes: usize, now: Time) -> Self {
        Self {
            number,
            group,
            bytes,
            published_at: now,
            state: Some(Waiting),
            time: now,
            attempts: 0,
            has_expired: false,
            is_released: false,
            reason: None,
            is_purged: false,
        }
    }

    fn enter(&mut self, state: MessageState, time: Time) {
        self.state = Some(state);
        self.time = time;
    }

    fn fail(&mut self, deliveries_max: u32, delay: Option<u32>, now: Time) {
        if self.attempts == deliveries_max {
            return self.enter(Dead, now);
        }
        let delay = delay.unwrap_or(BACKOFF_SECONDS[usize::from(self.attempts > 1)]);
        self.enter(Delayed, now.plus_seconds(delay.into()));
    }

    fn backlog_bytes(&self) -> usize {
        let reason_bytes = self
            .reason
            .as_ref()
            .map_or(0, |text| ITEM_BYTES + text.len());
        ITEM_BYTES + self.group.len() + self.bytes + reason_bytes
    }
}

/// A subscription, and the naive queue that it must behave like.
struct Model {
    world: World,
    settings: SubscriptionSettings,
    /// Every message ever published or replayed, in the order of the queue.
    tasks: Vec<Task>,
    /// Every delivery, with the index of its task.
    jobs: Vec<(usize, Job)>,
    was_last_lease_retry: bool,
    started_at: Time,
    completed: u64,
    skipped: u64,
}

impl Model {
    /// Returns the indexes of the tasks in `state`.
    fn indexes(&self, state: MessageState) -> Vec<usize> {
        let indexes = 0..self.tasks.len();
        indexes
            .filter(|index| self.tasks[*index].state == Some(state))
            .collect()
    }

    /// Returns the indexes of the tasks of which one must be delivered next.
    fn available(&self) -> Vec<usize> {
        let outstanding_max = self.settings.outstanding_max as usize;
        if self.settings.paused || self.indexes(Leased).len() == outstanding_max {
            return Vec::new();
        }
        let mut due = self.indexes(Delayed);
        let is_held = outstanding_max == 1 && !self.settings.ordered && !due.is_empty();
        due.retain(|index| self.tasks[*index].time <= self.world.now);
        let mut first_attempts = self.first_attempts();
        let is_turn_of_retries = !self.was_last_lease_retry && !due.is_empty();
        if is_held || is_turn_of_retries || first_attempts.is_empty() {
            return due;
        }
        // An exclusive lease need not wait for a turn, except after a release.
        for index in due {
            let task = &self.tasks[index];
            let is_last = task.attempts + 1 == self.settings.deliveries_max;
            if task.has_expired && is_last && !task.is_released {
                first_attempts.push(index);
            }
        }
        first_attempts
    }

    /// Returns the indexes of the waiting tasks that may have the next first attempt.
    fn first_attempts(&self) -> Vec<usize> {
        let mut waiting = self.indexes(Waiting);
        waiting.retain(|index| !self.tasks[*index].is_purged);
        let delay_seconds = self.settings.delay_seconds.into();
        waiting.retain(|index| {
            self.tasks[*index].published_at.plus_seconds(delay_seconds) <= self.world.now
        });
        if self.settings.ordered {
            waiting.retain(|index| self.is_first_of_group(*index));
        } else {
            waiting.truncate(1);
        }
        waiting
    }

    fn is_first_of_group(&self, index: usize) -> bool {
        let group = self.tasks[index].group;
        let mut earlier = self.tasks[..index].iter();
        earlier.all(|task| {
            task.group != group || task.is_purged || matches!(task.state, None | Some(Dead))
        })
    }

    fn change(&mut self, delay_seconds: u32, paused: bool) {
        self.settings.delay_seconds = delay_seconds;
        self.settings.paused = paused;
        self.world.change(self.settings.clone());
    }

    fn publish(&mut self, count: usize, bytes: usize, group: &'static str) {
        let mut items = Vec::new();
        for _ in 0..count {
            let number = self.tasks.len();
            let text = numbered(number, bytes);
            items.extend([item(group, &text), item("other", "x")]);
            self.tasks
                .push(Task::new(number, group, text.len(), self.world.now));
        }
        self.world
            .execute(Action::transact(items, Vec::new()))
            .unwrap();
    }

    /// A pull may get fewer messages than it asks for, but gets one if any is available.
    fn pull(&mut self, count_max: u32) {
        let jobs = self.world.pull("q", count_max);
        let count = jobs.len();
        assert!(count <= count_max as usize);
        assert_eq!(count == 0, self.available().is_empty());
        for job in jobs {
            let mut available = self.available().into_iter();
            let index = available.find(|index| self.tasks[*index].number == number_of(&job));
            let index = index.expect("a message that is available");
            let task = &mut self.tasks[index];
            self.was_last_lease_retry = task.state == Some(Delayed);
            task.attempts += 1;
            task.is_released = false;
            task.enter(Leased, self.world.now.plus_ms(ACK_WAIT_MS));
            assert_eq!(job.attempt(), task.attempts);
            let is_exclusive = task.has_expired && task.attempts == self.settings.deliveries_max;
            assert!(count == 1 || !is_exclusive);
            for (other, earlier) in &self.jobs {
                assert_eq!(earlier.key() == job.key(), *other == index);
                assert_eq!(earlier.key() < job.key(), *other < index);
            }
            self.jobs.push((index, job));
        }
    }

    fn settle(
        &mut self,
        pick: Index,
        outcome: Outcome,
        delay_seconds: Option<u32>,
        reason: Option<String>,
    ) {
        if self.jobs.is_empty() {
            return;
        }
        let now = self.world.now;
        let (index, job) = pick.get(&self.jobs[self.jobs.len().saturating_sub(5)..]);
        let settlement = Settlement {
            delay_seconds,
            reason: reason.clone(),
            ..job.settlement(outcome)
        };
        let result = self
            .world
            .execute(Action::transact(Vec::new(), vec![settlement]));
        let latest = self.jobs.iter().rfind(|(other, _)| other == index);
        let is_latest = latest.is_some_and(|(_, other)| other.0.delivery() == job.0.delivery());
        let task = &mut self.tasks[*index];
        if !is_latest || task.state != Some(Leased) {
            assert_eq!(result, STALE);
            return;
        }
        assert_eq!(result, Ok(CommandOutcome::Executed));
        task.reason = reason.or(task.reason.take());
        match outcome {
            Outcome::Complete => {
                task.state = None;
                self.completed += 1;
            }
            Outcome::DeadLetter => task.enter(Dead, now),
            Outcome::Renew => task.enter(Leased, now.plus_ms(ACK_WAIT_MS)),
            Outcome::Abandon => task.fail(self.settings.deliveries_max, delay_seconds, now),
            Outcome::Release => {
                task.attempts -= 1;
                task.is_released = true;
                task.enter(Delayed, now.plus_seconds(delay_seconds.unwrap_or(1).into()));
            }
        }
    }

    fn replay(&mut self, pick: Option<Index>) {
        let mut dead = self.indexes(Dead);
        let mut chosen = None;
        if let Some(pick) = pick
            && !dead.is_empty()
        {
            let at = pick.index(dead.len());
            chosen = Some(BTreeSet::from([keys(&self.world.list(Dead))[at]]));
            dead = vec![dead[at]];
        }
        assert_eq!(self.world.replay(chosen.as_ref()), dead.len() as u64);
        for index in dead {
            let old = &mut self.tasks[index];
            old.state = None;
            let new = Task::new(old.number, old.group, old.bytes, self.world.now);
            self.tasks.push(new);
        }
    }

    fn purge(&mut self, state: MessageState) {
        let purged = self.indexes(state);
        assert_eq!(
            count_of(self.world.execute(purge(state))),
            purged.len() as u64
        );
        for index in purged {
            self.tasks[index].state = None;
            self.skipped += 1;
        }
    }

    fn purge_group(&mut self, group: &str) {
        for task in &mut self.tasks {
            task.is_purged |= task.group == group && task.state == Some(Waiting);
        }
        self.world.execute(purge_group(group)).unwrap();
    }

    /// Ends the purged tasks that the subscription has dropped. It must drop those that no other waiting one precedes.
    fn pass_purged(&mut self) {
        let mut waiting = self.indexes(Waiting);
        if !waiting.iter().any(|index| self.tasks[*index].is_purged) {
            return;
        }
        let listed = self.world.list(Waiting).into_iter();
        let numbers = listed.map(|entry| number_of(&Job(entry.message.to_message())));
        let numbers = BTreeSet::from_iter(numbers);
        waiting.retain(|index| {
            let task = &mut self.tasks[*index];
            let is_dropped = task.is_purged && !numbers.contains(&task.number);
            if is_dropped {
                task.state = None;
                self.skipped += 1;
            }
            !is_dropped
        });
        let first = waiting.first();
        assert!(first.is_none_or(|index| !self.tasks[*index].is_purged));
    }

    fn start_copy(&mut self, io_count: usize) {
        self.world.allow_trim();
        for _ in 0..io_count {
            self.world.commit_appends();
            if !self.world.io.is_empty() {
                self.world.serve_io();
            }
        }
    }

    fn restart(&mut self, from_checkpoint: bool) {
        if from_checkpoint {
            self.world.restart_from_checkpoint();
        } else {
            self.world.restart();
        }
        self.world.commit_all();
        self.started_at = self.world.now;
    }

    fn expire(&mut self) {
        let now = self.world.now;
        let is_in_grace = now < self.started_at.plus_ms(ACK_WAIT_MS);
        for task in &mut self.tasks {
            if task.state == Some(Leased) && task.time <= now && !is_in_grace {
                task.has_expired = true;
                task.fail(self.settings.deliveries_max, None, now);
            }
            let is_old = task.published_at.plus_seconds(RETENTION_SECONDS) <= now;
            if is_old && !task.is_purged && matches!(task.state, Some(Waiting | Delayed)) {
                task.enter(Dead, now);
            }
            if task.state == Some(Dead) && task.time.plus_seconds(RETENTION_SECONDS) <= now {
                task.state = None;
                self.skipped += 1;
            }
        }
    }

    fn compare_listings(&self) {
        for state in MessageState::ALL {
            let mut listed = Vec::new();
            for entry in self.world.list_steps(state, 2).unwrap().concat() {
                let attempts = entry.open.map_or(0, |open| u32::from(open.attempts));
                listed.push((
                    number_of(&Job(entry.message.to_message())),
                    attempts,
                    entry.reason,
                ));
            }
            let tasks = self
                .indexes(state)
                .into_iter()
                .map(|index| &self.tasks[index]);
            let expected = tasks.map(|task| (task.number, task.attempts, task.reason.clone()));
            assert_eq!(listed, Vec::from_iter(expected), "{state:?}");
        }
    }

    fn compare_status(&self) {
        let status = self.world.status("q");
        assert_eq!(
            [status.waiting, status.leased, status.delayed, status.dead],
            MessageState::ALL.map(|state| self.indexes(state).len() as u64)
        );
        assert_eq!(status.counts.completed, self.completed);
        assert_eq!(status.counts.skipped, self.skipped);
        assert_eq!(status.lost, 0);
        let stored = self.tasks.iter().filter(|task| task.state.is_some());
        assert_eq!(
            status.backlog_bytes as usize,
            stored.map(Task::backlog_bytes).sum::<usize>()
        );
        let oldest = self.tasks.iter().find(|task| task.state == Some(Waiting));
        assert_eq!(status.oldest_waiting, oldest.map(|task| task.published_at));

        let stored = self.world.stored_pages();
        let in_use = self.world.pages_in_use();
        assert!(in_use.iter().all(|id| stored.contains(id)));
        assert!(
            stored == in_use || !self.world.hub.is_idle(),
            "an orphan stays"
        );
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Publish(count, bytes, group) => self.publish(count, bytes, group),
            Step::Change(delay_seconds, paused) => self.change(delay_seconds, paused),
            Step::Pull(count_max) => self.pull(count_max),
            Step::Settle(pick, outcome, delay, reason) => self.settle(pick, outcome, delay, reason),
            Step::Replay(pick) => self.replay(pick),
            Step::Purge(state) => self.purge(state),
            Step::PurgeGroup(group) => self.purge_group(group),
            Step::WaitSeconds(seconds) => self.world.pass_ms(seconds * 1_000),
            Step::Trim => self.world.trim(),
            Step::StartCopy(io_count) => self.start_copy(io_count),
            Step::Restart { from_checkpoint } => self.restart(from_checkpoint),
            Step::CompareListings => self.compare_listings(),
        }
        self.expire();
        self.pass_purged();
        self.compare_status();
    }
}

fn run(deliveries_max: u32, outstanding_max: u32, ordered: bool, steps: Vec<Step>) {
    let settings = SubscriptionSettings {
        deliveries_max,
        outstanding_max,
        ordered,
        backoff_seconds: BACKOFF_SECONDS.to_vec(),
        retention_seconds: RETENTION_SECONDS as u32,
        ..over("?")
    };
    let mut model = Model {
        world: world_with(settings.clone()),
        settings,
        tasks: Vec::new(),
        jobs: Vec::new(),
        was_last_lease_retry: false,
        started_at: START,
        completed: 0,
        skipped: 0,
    };
    // Its messages are copied in the same passes over the log.
    model.world.create("bystander", over("other"));
    for step in steps {
        model.apply(step);
    }
    model.apply(Step::Trim);
    model.compare_listings();
    for state in MessageState::ALL {
        model.apply(Step::Purge(state));
    }
    model
        .world
        .execute(Action::delete_subscription(name("bystander")))
        .unwrap();
    assert_eq!(model.world.swept_page_count(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "slow"]
    fn a_subscription_behaves_like_a_naive_queue(
        deliveries_max in 1..4_u32,
        outstanding_max in 1..6_u32,
        ordered in any::<bool>(),
        steps in vec(step(), 0..150),
    ) {
        run(deliveries_max, outstanding_max, ordered, steps);
    }
}
