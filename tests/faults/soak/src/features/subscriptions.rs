//! Competing workers of a durable subscription, over HTTP and over WebSocket, to which a producer publishes the
//! tasks 0, 1, 2 and so on as fast as backpressure lets it.
//!
//! A worker completes a task in a transaction whose output names the delivery. Workers also abandon, renew,
//! reject and outlast their leases. At the end, the dead letters are listed and replayed. An observer must see one
//! output for each task that was not purged.
//!
//! An ordered subscription has several groups, which get the tasks in turns. [`Order`] checks each group's leases
//! and outputs.
//!
//! The hub's log is trimmed every few records, so dead letters and the tasks of a subscription that lags are in
//! pages.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::future::try_join_all;
use oncewire_harness::hang_timeout;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::order::{Order, Rank};
use super::session::{Session, outcome};
use super::{END, FeatureCounts, FeatureRun, STEP_TIMEOUT};
use crate::connection::Stage;
use crate::rest::{
    RETRY_PAUSE, Request, SubscriptionCounts, page_reads, pull, read_list, subscription_counts,
    transact,
};

pub const HUB: &str = "queues";
const ACK_WAIT: Duration = Duration::from_secs(2);
/// The number of tasks that a backlog may have in addition to its lag.
const BACKLOG_MAX: u64 = 20;
/// Workers abandon one in this many tasks at each attempt, so that it runs out of attempts.
const FAILING_TASK_INTERVAL: u64 = 17;
/// The number of tasks between two purges, if there are any.
const PURGE_INTERVAL: u64 = 15;
/// The size of a message that makes the log grow enough for a trim, in bytes.
const FILLER_BYTES: usize = 8_000;

/// The load on one subscription.
#[derive(Clone, Copy)]
pub struct Kind {
    name: &'static str,
    outstanding_max: u32,
    /// The number of groups that get tasks. A subscription with several is `ordered`.
    groups: u64,
    is_purged: bool,
    /// The number of tasks that the workers leave waiting until the end.
    lag: u64,
    padding_bytes: usize,
}

impl Kind {
    fn is_ordered(self) -> bool {
        self.groups > 1
    }
}

const PARALLEL: Kind = Kind {
    name: "parallel",
    outstanding_max: 8,
    groups: 1,
    is_purged: false,
    lag: 0,
    padding_bytes: 0,
};

pub const KINDS: [Kind; 5] = [
    Kind {
        name: "serial",
        outstanding_max: 1,
        ..PARALLEL
    },
    PARALLEL,
    // The lag fills several pages, and is more than the leader keeps in memory.
    Kind {
        name: "lagging",
        lag: 100,
        padding_bytes: 12_000,
        ..PARALLEL
    },
    Kind {
        name: "ordered",
        groups: 3,
        is_purged: true,
        ..PARALLEL
    },
    Kind {
        name: "ordered-lagging",
        groups: 3,
        lag: 20,
        padding_bytes: 4_000,
        ..PARALLEL
    },
];

/// Returns the hub's section of the gateway's configuration file.
pub fn configuration() -> String {
    format!("[hubs.{HUB}]\nsession_retention_seconds = 600\n")
}

struct Queue<'a> {
    run: &'a FeatureRun,
    kind: Kind,
    /// The subscription's name. Its groups are `NAME.outputs`, `NAME.tasks0`, `NAME.tasks1` and so on.
    name: String,
    /// The number of tasks that were acknowledged.
    published: Cell<u64>,
    /// True while the workers must keep the lag.
    is_lagging: Cell<bool>,
    ledger: RefCell<Ledger>,
    counts: RefCell<FeatureCounts>,
}

/// Runs a subscription until the stage is `Heal` and all its tasks are completed.
pub async fn run(run: &FeatureRun, round: &str, kind: Kind) -> Result<FeatureCounts> {
    let keeps_order = kind.is_ordered() || kind.outstanding_max == 1;
    let ledger = RefCell::new(Ledger {
        order: keeps_order.then(|| Order::new(kind.groups)),
        ..Ledger::default()
    });
    let queue = Queue {
        run,
        kind,
        name: format!("{}-{round}", kind.name),
        published: Cell::new(0),
        is_lagging: Cell::new(kind.lag > 0),
        ledger,
        counts: RefCell::default(),
    };
    queue
        .run()
        .await
        .with_context(|| format!("subscription {}", queue.name))?;
    Ok(queue.counts.take())
}

impl Queue<'_> {
    async fn run(&self) -> Result<()> {
        let Kind {
            outstanding_max,
            groups,
            lag,
            ..
        } = self.kind;
        let variety = u64::from(outstanding_max) ^ lag ^ (groups << 8);
        let mut random = SmallRng::seed_from_u64(self.run.seed ^ variety);
        // An ordered subscription refuses its busy groups from half of the limit on, and the lag must fit below that.
        let lag_room = if self.kind.is_ordered() { 2 * lag } else { lag };
        let settings = json!({
            "groups": [self.group("tasks*")], "ordered": self.kind.is_ordered(),
            "deliveriesMax": 5, "ackWaitSeconds": ACK_WAIT.as_secs(),
            "backoffSeconds": [], "outstandingMax": outstanding_max, "backlogMax": BACKLOG_MAX + lag_room,
        });
        let put = self.request("PUT", "").json(&settings);
        let (status, body) = put.send(self.run.address).await;
        ensure!([200, 201].contains(&status), "PUT got {status} {body}");

        let groups = json!({"webpubsub.group": [self.group("outputs")]});
        let mut observer = Session::new(self.run.address, HUB, groups, random.random());
        observer.connect().await?;
        // A worker with a socket can't lag, because the gateway pushes tasks to it.
        let workers = [false, false, lag == 0, lag == 0]
            .map(|has_socket| self.work(has_socket, random.random()));
        tokio::select! {
            result = async { tokio::try_join!(self.produce(random.random()), self.observe(observer)) } => result?,
            result = try_join_all(workers) => bail!("a worker has stopped: {result:?}"),
        };

        let tasks = self.published.get();
        self.ledger.borrow().finish(tasks)?;
        let completed = self.ledger.borrow().outputs.len() as u64;
        let dead = self.ledger.borrow().dead.len() as u64;
        let expected = SubscriptionCounts {
            completed,
            skipped: tasks - completed,
            dead_lettered: dead,
            replayed: dead,
            ..SubscriptionCounts::default()
        };
        for gateway in &self.run.gateways {
            let counts = subscription_counts(*gateway, HUB, &self.name).await?;
            ensure!(
                counts == expected,
                "{gateway} has {counts:?} instead of {expected:?}"
            );
        }
        self.count("Completed", completed);
        self.count("Purged", tasks - completed);
        if self.kind.is_ordered() {
            self.count("Ordered", completed);
        }
        self.count("Replayed", dead);
        let delete = self.request("POST", "/:deleteSubscription");
        let (status, body) = delete.send(self.run.address).await;
        ensure!(status == 204, ":deleteSubscription got {status} {body}");
        Ok(())
    }

    /// Publishes tasks until the stage is `Heal`, has them all completed, and ends the observer.
    async fn produce(&self, seed: u64) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut session = Session::new(
            self.run.address,
            HUB,
            json!({"role": ["webpubsub.sendToGroup"]}),
            seed,
        );
        let publish = |group: &str, ack_id: u64, data: Value| json!({"type": "sendToGroup", "group": self.group(group), "ackId": ack_id, "dataType": "json", "data": data});
        while self.published.get() == 0 || *self.run.stage.borrow() != Stage::Heal {
            let task = self.published.get();
            let group = format!("tasks{}", task % self.kind.groups);
            let ack = session
                .request(publish(&group, task, self.data_of(task)))
                .await?;
            match outcome(&ack) {
                "ok" | "Duplicate" => {
                    self.published.set(task + 1);
                    if self.kind.is_purged && (task + 1).is_multiple_of(PURGE_INTERVAL) {
                        self.purge(&mut random).await?;
                    }
                }
                "TooManyRequests" => self.count("Backpressure", 1),
                _ => bail!("task {task} got {ack}"),
            }
            sleep(self.run.pause(&mut random) / 2).await;
        }
        if self.is_lagging.get() {
            timeout(hang_timeout(STEP_TIMEOUT), self.wait_for_page())
                .await
                .context("no gateway has read a page")??;
            self.is_lagging.set(false);
        }
        self.wait_until_drained().await?;
        self.replay().await?;
        self.wait_until_drained().await?;
        let ack = session
            .request(publish("outputs", u32::MAX.into(), END.into()))
            .await?;
        ensure!(["ok", "Duplicate"].contains(&outcome(&ack)), "{ack}");
        Ok(())
    }

    /// Drops the tasks in a random state.
    async fn purge(&self, random: &mut SmallRng) -> Result<()> {
        let states = ["waiting", "leased", "leased", "delayed", "delayed"];
        let state = states[random.random_range(0..states.len())];
        let id = format!("{:032x}", rand::random::<u128>());
        let request = self.request("POST", &format!("/:purge?state={state}"));
        let request = request.header("x-ms-client-request-id", &id);
        let (status, body) = request.send(self.run.address).await;
        ensure!(status == 200, "a purge got {status} {body}");
        self.ledger.borrow_mut().purged_below = self.published.get();
        Ok(())
    }

    /// Waits until a gateway reports that it has read a page. A restart resets that count, so this causes trims
    /// and reads the oldest task meanwhile.
    async fn wait_for_page(&self) -> Result<()> {
        let path = format!("groups/{}/:send", self.group("nobody"));
        let filler = Request::new("POST", HUB, &path).body("text/plain", "x".repeat(FILLER_BYTES));
        let oldest = self.request("GET", "/messages?state=waiting&maxpagesize=1");
        loop {
            let (status, body) = filler.send(self.run.address).await;
            ensure!(status == 202, "a publish got {status} {body}");
            let (status, body) = oldest.send(self.run.address).await;
            ensure!(status == 200, "the waiting tasks got {status} {body}");
            for gateway in &self.run.gateways {
                if page_reads(*gateway).await.is_some_and(|count| count > 0) {
                    return Ok(());
                }
            }
            sleep(4 * RETRY_PAUSE).await;
        }
    }

    /// Waits until every task is completed or dead.
    async fn wait_until_drained(&self) -> Result<()> {
        let drained = async {
            loop {
                let counts = subscription_counts(self.run.address, HUB, &self.name).await?;
                ensure!(counts.lost == 0, "tasks are lost: {counts:?}");
                if counts.backlog == 0 {
                    return anyhow::Ok(());
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        timeout(hang_timeout(STEP_TIMEOUT), drained)
            .await
            .context("the backlog is stuck")?
    }

    /// Checks the dead letters, and replays them.
    async fn replay(&self) -> Result<()> {
        let path = format!("subscriptions/{}/messages", self.name);
        let letters = read_list(self.run.address, HUB, &path, "state=dead&maxpagesize=7")
            .await?
            .map_err(|status| anyhow!("the dead letters got {status}"))?;
        for letter in letters {
            let task = self.task_in(&letter)?;
            let key = letter["key"].as_str().context("a letter without a key")?;
            let is_explained = match letter["cause"].as_str() {
                Some("deadLetter") => letter["reason"] == reason_for(task, "deadLetter"),
                Some("deliveriesMax") => {
                    let reason = &letter["reason"];
                    reason.is_null() || *reason == reason_for(task, "abandon")
                }
                _ => false,
            };
            ensure!(
                is_explained,
                "task {task} has died of {} with the reason {}",
                letter["cause"],
                letter["reason"]
            );
            self.ledger.borrow_mut().on_dead(task, key)?;
        }
        let (status, body) = self
            .request("POST", "/:replay")
            .send(self.run.address)
            .await;
        ensure!(status == 200, "the replay got {status} {body}");
        Ok(())
    }

    async fn observe(&self, mut observer: Session) -> Result<()> {
        loop {
            let message = observer.next_frame().await?;
            let data = &message["data"];
            if data == END {
                observer.close().await;
                return Ok(());
            }
            let parsed = data["task"].as_u64().zip(data["delivery"].as_str());
            let (task, delivery) = parsed.with_context(|| format!("unexpected {message}"))?;
            let output = (task, delivery.to_owned());
            self.ledger.borrow_mut().outputs.push(output);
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
            let waiting = self
                .published
                .get()
                .saturating_sub(self.ledger.borrow().keys.len() as u64);
            if self.is_lagging.get() && waiting <= self.kind.lag {
                sleep(RETRY_PAUSE).await;
                continue;
            }
            let Some(message) = worker.next_delivery().await? else {
                continue;
            };
            let task = self.task_in(&message)?;
            let delivery = message["delivery"]["id"].as_str();
            let delivery = delivery.with_context(|| format!("task {task} has no delivery id"))?;
            self.ledger.borrow_mut().on_delivered(task, delivery)?;
            // A replayed task must not die again.
            let was_dead = self.ledger.borrow().dead.contains_key(&task);
            let choice = random.random_range(0..100);
            let outcome = match choice {
                _ if was_dead => "complete",
                _ if task % FAILING_TASK_INTERVAL == FAILING_TASK_INTERVAL - 1 => "abandon",
                0..10 => "abandon",
                10..13 => "deadLetter",
                25..28 if self.kind.is_ordered() => "release",
                _ => "complete",
            };
            match choice {
                13..15 if !was_dead => sleep(ACK_WAIT.mul_f64(random.random_range(0.9..1.5))).await,
                15..25 => _ = worker.settle(task, delivery, "renew").await?,
                _ => {}
            }
            let is_superseded = self.ledger.borrow().is_superseded(task, delivery)?;
            let is_accepted = worker.settle(task, delivery, outcome).await?;
            ensure!(
                !(is_accepted && is_superseded),
                "the lease {delivery} of task {task} was still valid after its group's next one"
            );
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

    fn data_of(&self, task: u64) -> Value {
        json!({"task": task, "padding": "x".repeat(self.kind.padding_bytes)})
    }

    /// Returns the task in a delivery or a dead letter, whose data must be intact.
    fn task_in(&self, message: &Value) -> Result<u64> {
        let task = message["data"]["task"].as_u64();
        task.filter(|task| message["data"] == self.data_of(*task))
            .with_context(|| format!("unexpected {message}"))
    }

    /// Creates a request for a path below the subscription's.
    fn request(&self, method: &str, path: &str) -> Request {
        Request::new(method, HUB, &format!("subscriptions/{}{path}", self.name))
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

fn reason_for(task: u64, outcome: &str) -> String {
    format!("{outcome} of task {task}")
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

    /// Settles the delivery in a transaction, which publishes an output if it completes the task. Returns false
    /// if the lease was stale.
    async fn settle(&mut self, task: u64, delivery: &str, result: &str) -> Result<bool> {
        let Queue { run, name, .. } = self.queue;
        let mut settle = json!([{"subscription": name, "delivery": delivery, "outcome": result}]);
        let mut messages = Vec::new();
        if result == "complete" {
            let data = json!({"task": task, "delivery": delivery});
            messages.push(
                json!({"group": self.queue.group("outputs"), "dataType": "json", "data": data}),
            );
        } else if ["abandon", "deadLetter"].contains(&result) {
            settle[0]["reason"] = reason_for(task, result).into();
        }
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

/// Compares what the workers were given and told with the dead letters, and with what the observer has seen.
#[derive(Default)]
struct Ledger {
    /// Set if the subscription must keep the order of each group.
    order: Option<Order>,
    /// The tasks from this one on were published after the last purge.
    purged_below: u64,
    /// The idempotency key of each task that was delivered, and whether that was after its replay.
    keys: BTreeMap<(u64, bool), String>,
    /// The task of each key.
    tasks: BTreeMap<String, u64>,
    /// For each delivery whose settlement was answered, true if it has published an output.
    answers: BTreeMap<String, bool>,
    /// The key with which each dead letter was listed.
    dead: BTreeMap<u64, String>,
    /// The task and the delivery of each output, in the observer's order.
    outputs: Vec<(u64, String)>,
}

impl Ledger {
    fn on_delivered(&mut self, task: u64, delivery: &str) -> Result<()> {
        let (key, lease) = parse_delivery(delivery)?;
        self.on_key(task, key)?;
        let is_replayed = self.is_replayed(task, key);
        if let Some(order) = &mut self.order {
            order.on_lease(lease, Rank { is_replayed, task })?;
        }
        ensure!(
            !self.answers.contains_key(delivery),
            "the lease {delivery} was given twice"
        );
        Ok(())
    }

    /// Returns true if a delivery's lease must have ended, because a later one of its group was delivered.
    fn is_superseded(&self, task: u64, delivery: &str) -> Result<bool> {
        let (_, lease) = parse_delivery(delivery)?;
        let order = self.order.as_ref();
        Ok(order.is_some_and(|order| order.has_lease_after(task, lease)))
    }

    fn is_replayed(&self, task: u64, key: &str) -> bool {
        self.dead.get(&task).is_some_and(|old| old != key)
    }

    fn on_dead(&mut self, task: u64, key: &str) -> Result<()> {
        ensure!(!self.dead.contains_key(&task), "task {task} is dead twice");
        self.on_key(task, key)?;
        self.dead.insert(task, key.to_owned());
        Ok(())
    }

    /// Checks that a task has one key of its own, and at most one more after its replay.
    fn on_key(&mut self, task: u64, key: &str) -> Result<()> {
        let is_replayed = self.is_replayed(task, key);
        let first_key = self
            .keys
            .entry((task, is_replayed))
            .or_insert_with(|| key.to_owned());
        ensure!(
            first_key == key,
            "task {task} has the keys {first_key} and {key}"
        );
        let first_task = *self.tasks.entry(key.to_owned()).or_insert(task);
        ensure!(
            first_task == task,
            "the tasks {first_task} and {task} share the key {key}"
        );
        Ok(())
    }

    /// Checks that exactly the first `tasks` have one output each, unless they may have been purged, and that no
    /// worker was misinformed.
    fn finish(&self, tasks: u64) -> Result<()> {
        let mut ranks = Vec::new();
        let mut ended = Vec::new();
        let mut deliveries = Vec::new();
        for (task, delivery) in &self.outputs {
            let (key, _) = parse_delivery(delivery)?;
            ensure!(
                self.dead.get(task).map(String::as_str) != Some(key),
                "task {task} was both dead and completed as {delivery}"
            );
            ranks.push(Rank {
                is_replayed: self.is_replayed(*task, key),
                task: *task,
            });
            ended.push(*task);
            deliveries.push(delivery);
        }
        if let Some(order) = &self.order {
            order.check_outputs(&ranks)?;
        }
        ended.sort_unstable();
        let is_due = |task: &u64| *task >= self.purged_below || ended.binary_search(task).is_ok();
        ensure!(
            ended.iter().copied().eq((0..tasks).filter(is_due)),
            "of {tasks} tasks, these have ended: {ended:?}"
        );
        deliveries.sort_unstable();
        for (delivery, was_published) in &self.answers {
            let is_published = deliveries.binary_search(&delivery).is_ok();
            ensure!(
                is_published == *was_published,
                "the answer to {delivery} contradicts the outputs"
            );
        }
        Ok(())
    }
}

/// Returns the idempotency key and the number of the lease in a delivery id.
fn parse_delivery(delivery: &str) -> Result<(&str, u64)> {
    let (key, lease) = delivery
        .rsplit_once('.')
        .with_context(|| format!("the id {delivery}"))?;
    Ok((key, lease.parse()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks two tasks with these outputs. Task 0 has died with the key `a`.
    fn check(outputs: &[(u64, &str)]) -> Result<()> {
        let mut ledger = Ledger {
            order: Some(Order::new(1)),
            answers: [("b.1".to_owned(), false), ("b.2".to_owned(), true)].into(),
            ..Ledger::default()
        };
        ledger.on_dead(0, "a")?;
        for (task, delivery) in outputs {
            ledger.outputs.push((*task, (*delivery).to_owned()));
        }
        ledger.finish(2)
    }

    #[test]
    fn only_one_output_for_each_task_in_order_and_as_answered_passes() {
        let plain = (1, "b.2");
        let replayed = (0, "c.1");
        check(&[plain, replayed]).unwrap();
        let violations: [(&[_], &str); 5] = [
            (&[plain, replayed, (0, "c.2")], "these have ended"),
            (&[plain], "these have ended"),
            (&[replayed, plain], "out of order"),
            (&[plain, (0, "a.1")], "both dead and completed"),
            (&[(1, "b.1"), replayed], "contradicts"),
        ];
        for (outputs, expected) in violations {
            let error = check(outputs).unwrap_err();
            assert!(error.to_string().contains(expected), "{outputs:?}: {error}");
        }
    }

    #[test]
    fn only_a_replay_changes_a_key() {
        let mut ledger = Ledger::default();
        ledger.on_delivered(0, "a.1").unwrap();
        ledger.on_dead(0, "b").unwrap_err();
        ledger.on_dead(0, "a").unwrap();
        ledger.on_delivered(0, "c.1").unwrap();
        ledger.on_delivered(0, "d.1").unwrap_err();
        ledger.on_delivered(1, "c.2").unwrap_err();
    }
}
