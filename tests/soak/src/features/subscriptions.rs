//! Competing workers of a durable subscription, over HTTP and over WebSocket, to which a producer publishes the
//! tasks 0, 1, 2 and so on as fast as backpressure lets it.
//!
//! A worker completes a task in a transaction whose output names the delivery. Workers also abandon, renew,
//! reject and outlast their leases. An observer must see each task end once: as an output or as a dead letter.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::session::{Session, outcome};
use super::{END, FeatureCounts, FeatureRun, STEP_TIMEOUT};
use crate::connection::Stage;
use crate::rest::{RETRY_PAUSE, Request, pull, subscription_counts, transact};

pub const HUB: &str = "queues";
const ACK_WAIT: Duration = Duration::from_secs(2);
const BACKLOG_MAX: u64 = 20;
/// Workers abandon one in this many tasks at each attempt, so that it runs out of attempts.
const FAILING_TASK_INTERVAL: u64 = 17;

/// Returns the hub's section of the gateway's configuration file. History keeps the dead letters.
pub fn configuration() -> String {
    format!(
        "[hubs.{HUB}]\nsession_retention_seconds = 600\nhistory_bytes_max = 1048576\n\
         [[hubs.{HUB}.history]]\ngroups = \"*.dead\"\n"
    )
}

struct Queue<'a> {
    run: &'a FeatureRun,
    /// The subscription's name. Its groups are `NAME.tasks`, `NAME.outputs` and `NAME.dead`.
    name: String,
    ledger: RefCell<Ledger>,
    counts: RefCell<FeatureCounts>,
}

/// Runs a subscription with this `outstandingMax` until the stage is `Heal` and all its tasks have ended.
pub async fn run(run: &FeatureRun, round: &str, outstanding_max: u32) -> Result<FeatureCounts> {
    let name = format!("q{outstanding_max}-{round}");
    let ledger = RefCell::new(Ledger {
        is_ordered: outstanding_max == 1,
        ..Ledger::default()
    });
    let queue = Queue {
        run,
        name,
        ledger,
        counts: RefCell::default(),
    };
    queue
        .run(outstanding_max)
        .await
        .with_context(|| format!("subscription {}", queue.name))?;
    Ok(queue.counts.take())
}

impl Queue<'_> {
    async fn run(&self, outstanding_max: u32) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(self.run.seed ^ u64::from(outstanding_max));
        let settings = json!({
            "groups": [self.group("tasks")], "deadLetterGroup": self.group("dead"), "deliveriesMax": 5,
            "ackWaitSeconds": ACK_WAIT.as_secs(), "backoffSeconds": [], "outstandingMax": outstanding_max,
            "backlogMax": BACKLOG_MAX,
        });
        let request = |method| Request::new(method, HUB, &format!("subscriptions/{}", self.name));
        let (status, body) = request("PUT").json(&settings).send(self.run.address).await;
        ensure!([200, 201].contains(&status), "PUT got {status} {body}");

        let groups = json!({"webpubsub.group": [self.group("outputs"), self.group("dead")]});
        let mut observer = Session::new(self.run.address, HUB, groups, random.random());
        observer.connect().await?;
        let workers =
            [false, false, true, true].map(|has_socket| self.work(has_socket, random.random()));
        let tasks = tokio::select! {
            result = async { tokio::try_join!(self.produce(random.random()), self.observe(observer)) } => result?.0,
            result = try_join_all(workers) => bail!("a worker has stopped: {result:?}"),
        };

        let (completed, dead) = self.ledger.borrow().finish(tasks)?;
        for gateway in &self.run.gateways {
            let counts = subscription_counts(*gateway, HUB, &self.name).await?;
            ensure!(
                (
                    counts.backlog,
                    counts.completed,
                    counts.dead_lettered,
                    counts.skipped
                ) == (0, completed, dead, 0),
                "{gateway} has {counts:?} after {completed} outputs and {dead} dead letters"
            );
        }
        self.count("Completed", completed);
        self.count("DeadLettered", dead);
        ensure!(
            request("DELETE").send(self.run.address).await.0 == 204,
            "DELETE was refused"
        );
        Ok(())
    }

    /// Publishes tasks until the stage is `Heal`, waits for their end, and ends the observer. Returns their number.
    async fn produce(&self, seed: u64) -> Result<u64> {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut session = Session::new(
            self.run.address,
            HUB,
            json!({"role": ["webpubsub.sendToGroup"]}),
            seed,
        );
        let publish = |group, ack_id: u64, data: Value| json!({"type": "sendToGroup", "group": self.group(group), "ackId": ack_id, "dataType": "json", "data": data});
        let mut tasks = 0;
        while tasks == 0 || *self.run.stage.borrow() != Stage::Heal {
            let ack = session
                .request(publish("tasks", tasks, tasks.into()))
                .await?;
            match outcome(&ack) {
                "ok" | "Duplicate" => tasks += 1,
                "TooManyRequests" => self.count("Backpressure", 1),
                _ => bail!("task {tasks} got {ack}"),
            }
            sleep(self.run.pause(&mut random) / 2).await;
        }
        let drained = async {
            while subscription_counts(self.run.address, HUB, &self.name)
                .await?
                .backlog
                > 0
            {
                sleep(RETRY_PAUSE).await;
            }
            anyhow::Ok(())
        };
        timeout(STEP_TIMEOUT, drained)
            .await
            .context("the backlog is stuck")??;
        let ack = session
            .request(publish("outputs", u32::MAX.into(), END.into()))
            .await?;
        ensure!(["ok", "Duplicate"].contains(&outcome(&ack)), "{ack}");
        Ok(tasks)
    }

    async fn observe(&self, mut observer: Session) -> Result<()> {
        loop {
            let message = observer.next_frame().await?;
            let data = &message["data"];
            if data == END {
                observer.close().await;
                return Ok(());
            }
            // An output names its task and its delivery. A dead letter is the task itself.
            let task = data["task"]
                .as_u64()
                .or(data.as_u64())
                .with_context(|| format!("unexpected {message}"))?;
            self.ledger
                .borrow_mut()
                .on_ended(task, data["delivery"].as_str())?;
        }
    }

    /// Works until it fails.
    async fn work(&self, has_socket: bool, seed: u64) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(seed);
        let claims = json!({"role": ["oncewire.subscribe", "webpubsub.sendToGroup"]});
        let session = has_socket.then(|| Session::new(self.run.address, HUB, claims, seed));
        let mut worker = Worker {
            queue: self,
            session,
            subscribed_socket: None,
            ack_id: 0,
        };
        loop {
            let Some(message) = worker.next_delivery().await? else {
                continue;
            };
            let parsed = message["data"]
                .as_u64()
                .zip(message["delivery"]["id"].as_str());
            let (task, delivery) = parsed.with_context(|| format!("unexpected {message}"))?;
            self.ledger.borrow_mut().on_delivered(task, delivery)?;
            let choice = random.random_range(0..100);
            let outcome = match choice {
                _ if task % FAILING_TASK_INTERVAL == FAILING_TASK_INTERVAL - 1 => "abandon",
                0..10 => "abandon",
                10..13 => "deadLetter",
                _ => "complete",
            };
            match choice {
                13..15 => sleep(ACK_WAIT.mul_f64(random.random_range(0.9..1.5))).await,
                15..25 => _ = worker.settle(delivery, "renew", Vec::new()).await?,
                _ => {}
            }
            let data = json!({"task": task, "delivery": delivery});
            let output = json!({"group": self.group("outputs"), "dataType": "json", "data": data});
            let outputs = Vec::from_iter((outcome == "complete").then_some(output));
            let is_accepted = worker.settle(delivery, outcome, outputs).await?;
            self.ledger
                .borrow_mut()
                .answers
                .insert(delivery.to_owned(), is_accepted && outcome == "complete");
            self.count(
                if is_accepted {
                    if has_socket { "WebSocket" } else { "Http" }
                } else {
                    "Stale"
                },
                1,
            );
        }
    }

    fn group(&self, kind: &str) -> String {
        format!("{}.{kind}", self.name)
    }

    fn count(&self, what: &str, count: u64) {
        self.counts
            .borrow_mut()
            .count(format!("Subscription/{what}"), count);
    }
}

/// The transport of a worker: WebSocket if it has a session, otherwise HTTP.
struct Worker<'a> {
    queue: &'a Queue<'a>,
    session: Option<Session>,
    /// The number of the socket on which the session has last subscribed.
    subscribed_socket: Option<u64>,
    ack_id: u64,
}

impl Worker<'_> {
    /// Returns the next delivery, or `None` if the pull or the socket has ended without one.
    async fn next_delivery(&mut self) -> Result<Option<Value>> {
        let Queue { run, name, .. } = self.queue;
        let Some(session) = &mut self.session else {
            return Ok(pull(run.address, HUB, name, 1).await?.pop());
        };
        session.connect().await?;
        if self.subscribed_socket.replace(session.socket_number()) == Some(session.socket_number())
        {
            return session.next_frame_of_socket().await;
        }
        self.ack_id += 1;
        let subscribe =
            json!({"type": "subscribe", "subscription": name, "credit": 2, "ackId": self.ack_id});
        let ack = session.request(subscribe).await?;
        ensure!(
            ["ok", "Duplicate"].contains(&outcome(&ack)),
            "subscribe got {ack}"
        );
        Ok(None)
    }

    /// Settles the delivery and publishes `messages` in one transaction. Returns false if the lease was stale.
    async fn settle(&mut self, delivery: &str, result: &str, messages: Vec<Value>) -> Result<bool> {
        let Queue { run, name, .. } = self.queue;
        let settle = json!([{"subscription": name, "delivery": delivery, "outcome": result}]);
        let Some(session) = &mut self.session else {
            return transact(
                run.address,
                HUB,
                &json!({"messages": messages, "settle": settle}),
            )
            .await;
        };
        self.ack_id += 1;
        let request = json!({"type": "transaction", "ackId": self.ack_id, "messages": messages, "settle": settle});
        let ack = session.request(request).await?;
        ensure!(
            ["ok", "Duplicate", "Stale"].contains(&outcome(&ack)),
            "{result} got {ack}"
        );
        Ok(outcome(&ack) != "Stale")
    }
}

/// Compares what the workers were given and told with what the observer has seen.
#[derive(Default)]
struct Ledger {
    is_ordered: bool,
    /// The idempotency key of each task that was delivered, and the other way round.
    keys: BTreeMap<u64, String>,
    tasks: BTreeMap<String, u64>,
    /// For each delivery whose settlement was answered, true if it has published an output.
    answers: BTreeMap<String, bool>,
    /// For each task that has ended, the delivery that its output names, or `None` for a dead letter.
    ends: BTreeMap<u64, Option<String>>,
}

impl Ledger {
    fn on_delivered(&mut self, task: u64, delivery: &str) -> Result<()> {
        let (key, _lease) = delivery
            .rsplit_once('.')
            .with_context(|| format!("the id {delivery}"))?;
        let first_key = self.keys.entry(task).or_insert_with(|| key.to_owned());
        ensure!(
            first_key == key,
            "task {task} has the keys {first_key} and {key}"
        );
        let first_task = *self.tasks.entry(key.to_owned()).or_insert(task);
        ensure!(
            first_task == task,
            "the tasks {first_task} and {task} share the key {key}"
        );
        ensure!(
            !self.answers.contains_key(delivery),
            "the lease {delivery} was given twice"
        );
        Ok(())
    }

    fn on_ended(&mut self, task: u64, delivery: Option<&str>) -> Result<()> {
        let next = self.ends.len() as u64;
        ensure!(
            self.ends
                .insert(task, delivery.map(str::to_owned))
                .is_none(),
            "task {task} has ended twice"
        );
        ensure!(
            !self.is_ordered || task == next,
            "task {task} has ended before task {next}"
        );
        Ok(())
    }

    /// Checks that exactly the first `tasks` have ended, and that no worker was misinformed. Returns the number
    /// of outputs and of dead letters.
    fn finish(&self, tasks: u64) -> Result<(u64, u64)> {
        let ended = self.ends.keys().copied();
        ensure!(
            ended.clone().eq(0..tasks),
            "of {tasks} tasks, these have ended: {:?}",
            Vec::from_iter(ended)
        );
        let mut outputs: Vec<_> = self.ends.values().flatten().collect();
        outputs.sort();
        for (delivery, was_published) in &self.answers {
            let is_published = outputs.binary_search(&delivery).is_ok();
            ensure!(
                is_published == *was_published,
                "the answer to {delivery} contradicts the outputs"
            );
        }
        Ok((outputs.len() as u64, tasks - outputs.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_end_for_each_task_in_order_and_as_answered_passes() {
        let check = |ends: &[(u64, Option<&str>)]| {
            let answers = [("a.1".to_owned(), false), ("a.2".to_owned(), true)].into();
            let mut ledger = Ledger {
                is_ordered: true,
                answers,
                ..Ledger::default()
            };
            ends.iter()
                .try_for_each(|(task, delivery)| ledger.on_ended(*task, *delivery))?;
            ledger.finish(2)
        };
        let output = (0, Some("a.2"));
        assert_eq!(check(&[output, (1, None)]).unwrap(), (1, 1));
        let violations: [(&[_], &str); 5] = [
            (&[output, (0, None), (1, None)], "twice"),
            (&[(1, None), output], "before"),
            (&[output], "these have ended"),
            (&[(0, Some("a.1")), (1, None)], "contradicts"),
            (&[(0, None), (1, None)], "contradicts"),
        ];
        for (ends, expected) in violations {
            assert!(
                check(ends).unwrap_err().to_string().contains(expected),
                "{ends:?}"
            );
        }
    }
}
