//! Compares what a hub has after a damage with what its clients were told before.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_checker::Event;
use serde_json::{Value, json};

use super::allowance::Allowance;
use super::hub::{
    Hub, JobState, SUBSCRIPTION, delivery_id, expect_success, numbers_in, send, settlement,
};
use crate::rest::{Request, pull, subscription_counts};
use crate::storage::client::{GROUP, Interrupted};

/// The most messages in a transaction or a pull.
const MESSAGES_MAX: usize = 100;
/// A subscription is stuck if it has waiting jobs after this many pulls without one.
const EMPTY_PULLS_MAX: u32 = 10;

/// The numbers of things that a hub has lost, all of them excused by its allowance.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Losses {
    pub jobs: usize,
    pub history: usize,
    pub ids: usize,
    /// Settlements that were undone.
    pub repeats: usize,
}

/// The checks of one hub of a running gateway. Each fails on a loss that the allowance does not excuse.
pub struct Checks<'a> {
    pub address: SocketAddr,
    pub hub: &'a mut Hub,
    pub allowance: &'a Allowance,
    /// True if `log repair` has changed the hub.
    pub is_repaired: bool,
}

impl Checks<'_> {
    /// Resumes the session. Returns false if it has ended. Otherwise it must get every message once and in order.
    pub async fn session(&mut self) -> Result<bool> {
        let mut member = self.hub.member.fork();
        let mut events = Vec::new();
        if let Err(error) = member.resume(self.address, &mut events).await {
            let has_ended = matches!(error.downcast_ref(), Some(Interrupted::Ended));
            ensure!(has_ended, "a resume fails: {error}");
            return Ok(false);
        }
        ensure!(!self.is_repaired, "a session has outlived the repair");
        self.hub.publish(self.address, 1).await?;
        let last = self.hub.published;
        member.receive_until(last, &mut events).await?;
        let mut received = Vec::new();
        for event in events {
            if let Event::Delivered(message) = event {
                received.extend(numbers_in(self.hub.name, message.message.as_bytes()));
            }
        }
        // Only a tail that was cut off can be missing, and the caller judges that by the jobs.
        let excused = &self.allowance.jobs & &self.allowance.behind_hole;
        self.count_missing("the session", &received, &excused)?;
        Ok(true)
    }

    /// Reads the history. Returns the number of missing messages, and false if a page said that it lacks some.
    pub async fn history(&self) -> Result<(usize, bool)> {
        let path = format!("groups/{GROUP}/messages");
        let pages = self.pages(&path, "since=2000-01-01T00:00:00Z").await;
        let pages = pages.context("history")?;
        let numbers = self.numbers(&pages)?;
        let missing = self.count_missing("history", &numbers, &self.allowance.history)?;
        Ok((missing, pages.iter().all(|page| page["complete"] != false)))
    }

    /// Checks everything but the session, and uses up the jobs.
    pub async fn all(&mut self) -> Result<Losses> {
        let mut losses = Losses::default();
        self.producer().await.context("the producer")?;
        self.stream().await.context("the stream")?;
        losses.history = self.history().await?.0;
        self.jobs(&mut losses).await.context("jobs")?;
        losses.ids = self.ids().await.context("message ids")?;
        Ok(losses)
    }

    async fn producer(&self) -> Result<()> {
        let is_accepted = async |epoch: &str| {
            let request = Request::new("POST", self.hub.name, "groups/nobody/:send")
                .header("x-oncewire-producer", epoch)
                .json(&json!(1));
            let (status, body) = send(self.address, &request).await?;
            ensure!([202, 409].contains(&status), "it got {status} {body}");
            Ok(status == 202)
        };
        let has_returned = is_accepted(&self.hub.old_producer).await?;
        ensure!(!has_returned, "a fenced epoch is accepted");
        self.check_survival(is_accepted(&self.hub.producer).await?)
    }

    async fn stream(&self) -> Result<()> {
        let (status, body) = send(self.address, &self.hub.stream_part(2)).await?;
        self.check_survival(status < 300 && body["expected"] == 3)
    }

    /// A producer, a stream or a lease must outlive all but a repair, and must not outlive that of a hole.
    fn check_survival(&self, is_alive: bool) -> Result<()> {
        ensure!(is_alive || self.is_repaired, "it has ended");
        let must_end = self.is_repaired && self.allowance.has_hole;
        ensure!(!is_alive || !must_end, "it has outlived a hole");
        Ok(())
    }

    async fn jobs(&self, losses: &mut Losses) -> Result<()> {
        let found = self.find_jobs().await?;
        for number in 1..=self.hub.published {
            let attempt = self.hub.attempts.get(&number);
            let state = attempt.map_or(JobState::Waiting, |attempt| attempt.state);
            let output = attempt.and_then(|attempt| attempt.output);
            let may_repeat = output.is_some_and(|it| self.allowance.behind_hole.contains(&it));
            match (state, found.get(&number).copied()) {
                (JobState::Completed, None) => {}
                (_, None) if self.allowance.jobs.contains(&number) => losses.jobs += 1,
                (JobState::Leased, Some(JobState::Leased)) => {
                    self.check_survival(true).context("a lease")?;
                }
                (JobState::Leased, Some(JobState::Waiting | JobState::Delayed)) => {
                    self.check_survival(false).context("a lease")?;
                }
                (_, Some(now)) if now == state => {}
                (_, Some(JobState::Waiting | JobState::Delayed)) if may_repeat => {
                    losses.repeats += 1;
                }
                (_, None) => bail!("job {number} was {state:?} and intact, but is gone"),
                (_, Some(now)) => bail!("job {number} was {state:?}, but is {now:?}"),
            }
            if let Some(attempt) = attempt
                && found.get(&number) == Some(&JobState::Leased)
                && !self.is_repaired
            {
                let settle = [settlement(&attempt.delivery, JobState::Completed)];
                let transaction = json!({"settle": settle});
                self.hub.transact(self.address, &transaction).await?;
            }
        }
        Ok(())
    }

    /// Returns the state of each job. Those that are waiting get completed, and must come in order.
    async fn find_jobs(&self) -> Result<BTreeMap<u64, JobState>> {
        let mut pulled = self.drain().await?;
        let mut jobs: Vec<_> = pulled.iter().map(|job| (*job, JobState::Waiting)).collect();
        pulled.retain(|job| !self.hub.attempts.contains_key(job));
        ensure!(pulled.is_sorted(), "they are out of order: {pulled:?}");
        for state in [JobState::Leased, JobState::Delayed, JobState::Dead] {
            let path = format!("subscriptions/{SUBSCRIPTION}/messages");
            let query = format!("state={state:?}").to_lowercase();
            let numbers = self.numbers(&self.pages(&path, &query).await?)?;
            jobs.extend(numbers.into_iter().map(|job| (job, state)));
        }
        let mut found = BTreeMap::new();
        for (job, state) in jobs {
            ensure!(found.insert(job, state).is_none(), "job {job} is doubled");
        }
        Ok(found)
    }

    /// Completes all jobs that a worker can get, and returns them in the order of their delivery.
    async fn drain(&self) -> Result<Vec<u64>> {
        let name = self.hub.name;
        let status = Request::new("GET", name, &format!("subscriptions/{SUBSCRIPTION}"));
        let mut numbers = Vec::new();
        let mut empty_pulls = 0;
        while expect_success(self.address, &status).await?["waiting"] != 0 {
            let counts = subscription_counts(self.address, name, SUBSCRIPTION).await?;
            let is_stuck = counts.lost > 0 || empty_pulls == EMPTY_PULLS_MAX;
            ensure!(!is_stuck, "the subscription is stuck with {counts:?}");
            let mut settle = Vec::new();
            for job in pull(self.address, name, SUBSCRIPTION, MESSAGES_MAX as u64).await? {
                numbers.push(self.hub.number_of(&job)?);
                settle.push(settlement(&delivery_id(&job)?, JobState::Completed));
            }
            if settle.is_empty() {
                empty_pulls += 1;
                continue;
            }
            let transaction = json!({"settle": settle});
            self.hub.transact(self.address, &transaction).await?;
        }
        Ok(numbers)
    }

    /// Publishes every message again, and a new one. Returns how many of the old ones become jobs.
    async fn ids(&self) -> Result<usize> {
        let new = self.hub.published + 1;
        let messages: Vec<_> = (1..=new).map(|number| self.hub.message(number)).collect();
        for messages in messages.chunks(MESSAGES_MAX) {
            let transaction = json!({"messages": messages});
            self.hub.transact(self.address, &transaction).await?;
        }
        let path = format!("subscriptions/{SUBSCRIPTION}/messages");
        let mut forgotten = self.numbers(&self.pages(&path, "state=waiting").await?)?;
        ensure!(forgotten.pop() == Some(new), "a new job is not queued");
        let count = forgotten.len();
        forgotten.retain(|number| !self.allowance.ids.contains(number));
        ensure!(forgotten.is_empty(), "{forgotten:?} are forgotten");
        Ok(count)
    }

    /// Returns how many messages `numbers` lacks. It must have all others once and in order.
    fn count_missing(&self, what: &str, numbers: &[u64], excused: &BTreeSet<u64>) -> Result<usize> {
        let is_ordered = numbers.is_sorted_by(|a, b| a < b);
        ensure!(is_ordered, "{what} repeats or reorders: {numbers:?}");
        let mut missing: Vec<_> = (1..=self.hub.published).collect();
        missing.retain(|number| !numbers.contains(number));
        let count = missing.len();
        missing.retain(|number| !excused.contains(number));
        ensure!(missing.is_empty(), "{what} lacks the intact {missing:?}");
        Ok(count)
    }

    async fn pages(&self, path: &str, query: &str) -> Result<Vec<Value>> {
        let mut query = query.to_owned();
        let mut pages = Vec::new();
        loop {
            let request = Request::new("GET", self.hub.name, &format!("{path}?{query}"));
            let page = expect_success(self.address, &request).await?;
            let link = page["nextLink"].as_str().unwrap_or_default().to_owned();
            pages.push(page);
            match link.split_once('?') {
                Some((_, next)) => next.clone_into(&mut query),
                None => return Ok(pages),
            }
        }
    }

    fn numbers(&self, pages: &[Value]) -> Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for page in pages {
            for message in page["value"].as_array().context("a page without a list")? {
                numbers.push(self.hub.number_of(message)?);
            }
        }
        Ok(numbers)
    }
}
