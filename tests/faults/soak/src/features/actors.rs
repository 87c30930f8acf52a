//! The actors. Each repeats one step, which ends only when its messages are acknowledged.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::hang_timeout;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::handler::REFUSED;
use super::oracle::Oracle;
use super::session::{Session, outcome};
use super::{END, FeatureRun, STEP_TIMEOUT};
use crate::connection::Stage;
use crate::rest::{RETRY_PAUSE, Request};

const SEND_ROLE: &str = "webpubsub.sendToGroup";
const EXECUTED: &[&str] = &["ok", "Duplicate"];
/// The number of recent ids that an actor uses again.
const RECENT_IDS: u64 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Publishes, and retries under the same ack id.
    Publisher,
    /// Publishes, and retries under a new ack id, as the official SDKs do.
    GuardedPublisher,
    /// Sends events, and retries under the same ack id. Its stream is the handler's replies.
    Events,
    /// The same under a new ack id.
    GuardedEvents,
    /// Sends and commits transactions over REST, and retries under the same request id.
    Rest,
    /// Publishes with message ids over WebSocket or REST, and starts over at earlier ids in new sessions.
    MessageIds,
    /// Invokes, and expects the same response for an earlier id.
    Invocations,
    /// Turns inputs into outputs by transactions, and restarts at any point.
    Worker,
    /// Replaces itself as a producer. Its previous epoch then tries to publish.
    Producer,
}

impl Role {
    pub const ALL: [Self; 9] = [
        Self::Publisher,
        Self::GuardedPublisher,
        Self::Events,
        Self::GuardedEvents,
        Self::Rest,
        Self::MessageIds,
        Self::Invocations,
        Self::Worker,
        Self::Producer,
    ];

    pub fn needs_guard(self) -> bool {
        matches!(self, Self::GuardedPublisher | Self::GuardedEvents)
    }
}

pub struct Actor<'a> {
    role: Role,
    run: &'a FeatureRun,
    hub: &'static str,
    /// The observer's group. It also makes ids unique to the run.
    group: &'a str,
    oracle: &'a RefCell<Oracle>,
    session: Session,
    /// The session that receives and transforms inputs.
    worker: Option<Session>,
    /// The producer's previous epoch.
    epoch: Option<String>,
    /// The first response to each invocation.
    responses: Vec<Value>,
    /// The number of acknowledged messages in its stream.
    next: u64,
    last_id: u64,
    random: SmallRng,
}

impl<'a> Actor<'a> {
    pub fn new(
        role: Role,
        run: &'a FeatureRun,
        hub: &'static str,
        group: &'a str,
        oracle: &'a RefCell<Oracle>,
    ) -> Self {
        let mut random = SmallRng::seed_from_u64(run.seed ^ role as u64);
        let session = Session::new(
            run.address,
            hub,
            json!({"role": [SEND_ROLE]}),
            random.random(),
        );
        let worker = None;
        let epoch = None;
        let responses = Vec::new();
        Self {
            role,
            run,
            hub,
            group,
            oracle,
            session,
            worker,
            epoch,
            responses,
            next: 0,
            last_id: 0,
            random,
        }
    }

    /// Takes steps until the stage is `Heal`, and at least one.
    pub async fn run(mut self) -> Result<()> {
        while self.next == 0 || *self.run.stage.borrow() == Stage::Faulty {
            let step = timeout(hang_timeout(STEP_TIMEOUT), self.step())
                .await
                .context("stuck")
                .and_then(|step| step);
            let count =
                step.with_context(|| format!("{:?}, at message {}", self.role, self.next))?;
            self.next += count;
            self.oracle
                .borrow_mut()
                .on_acknowledged(&format!("{:?}", self.role), count);
            sleep(self.run.pause(&mut self.random)).await;
        }
        Ok(())
    }

    pub async fn publish_end(mut self) -> Result<()> {
        self.request(vec![publish(self.group, END)], EXECUTED)
            .await
            .map(drop)
    }

    /// Returns the number of messages added to the stream.
    async fn step(&mut self) -> Result<u64> {
        let count = self.random.random_range(1..=4);
        match self.role {
            Role::Publisher | Role::GuardedPublisher => {
                let numbers = self.next..self.next + count;
                let requests = numbers
                    .map(|number| publish(self.group, &self.text(number)))
                    .collect();
                self.request(requests, EXECUTED).await.map(|_| count)
            }
            Role::Events | Role::GuardedEvents => self.send_event().await,
            Role::Rest => self.send_over_rest(count).await,
            Role::MessageIds => self.publish_with_ids(count).await,
            Role::Invocations => self.invoke().await,
            Role::Worker => self.transform(count).await,
            Role::Producer => self.replace_producer().await,
        }
    }

    async fn send_event(&mut self) -> Result<u64> {
        let event = json!({"type": "event", "event": "event", "dataType": "text", "data": self.text(self.next)});
        self.request(vec![event], EXECUTED).await?;
        // A second reply to this event would be taken for that of the next, and so be found.
        let reply = self.session.next_text().await?;
        self.oracle.borrow_mut().on_reply(&reply).map(|_| 1)
    }

    async fn send_over_rest(&mut self, count: u64) -> Result<u64> {
        let request = if count == 1 {
            self.rest_send(self.text(self.next))
        } else {
            let body = json!({"messages": self.items(self.next, count, "")});
            Request::new("POST", self.hub, ":transaction")
                .body("application/json", body.to_string())
        };
        let request = request.header(
            "x-ms-client-request-id",
            &format!("{}-{}", self.group, self.next),
        );
        if self.random.random_bool(0.3) {
            let patience = Duration::from_millis(self.random.random_range(0..10));
            let _abandoned = timeout(patience, request.attempt(self.run.address)).await;
        }
        self.expect_status(&request, 202).await.map(|_| count)
    }

    async fn publish_with_ids(&mut self, count: u64) -> Result<u64> {
        let mut first = self.next;
        if self.random.random_bool(0.2) {
            self.session = self.new_session(json!({"role": [SEND_ROLE]}));
            first = first.saturating_sub(self.random.random_range(0..RECENT_IDS));
        }
        let group = self.group;
        // REST callers and clients are different owners of ids, so a number always takes the same route.
        let is_over_rest = |number: u64| number % 25 >= 20;
        let id = |number: u64| format!("{group}-{number}");
        let identified = |number: u64, text: &str| {
            let mut request = publish(group, text);
            request["metadata"] = json!({"oncewire-message-id": id(number)});
            request
        };
        // Without a request id, so that only the message id protects the retries.
        let header = "x-webpubsub-metadata-oncewire-message-id";
        let numbers = Vec::from_iter(first..self.next + count);
        for run in numbers.chunk_by(|a, b| is_over_rest(*a) == is_over_rest(*b)) {
            let mut requests = Vec::new();
            for &number in run {
                let text = self.text(number);
                if is_over_rest(number) {
                    let request = self.rest_send(text).header(header, &id(number));
                    self.expect_status(&request, 202).await?;
                } else {
                    requests.push(identified(number, &text));
                }
            }
            self.request(requests, EXECUTED).await?;
        }
        if is_over_rest(self.next) {
            let request = self.rest_send(REFUSED.to_owned());
            let request = request.header(header, &id(self.next));
            self.expect_status(&request, 409).await?;
        } else {
            self.request(vec![identified(self.next, REFUSED)], &["PayloadMismatch"])
                .await?;
        }
        Ok(count)
    }

    async fn invoke(&mut self) -> Result<u64> {
        let first = self.call(self.next, &self.text(self.next)).await?;
        ensure!(first["success"] == true, "{first}");
        self.oracle
            .borrow_mut()
            .on_reply(first["data"].as_str().unwrap_or_default())?;
        self.responses.push(first["data"].clone());
        // An id is either replayed or misused, so that a late answer to one is not taken for the other's.
        let earlier = self
            .next
            .saturating_sub(self.random.random_range(0..RECENT_IDS));
        let is_replay = earlier.is_multiple_of(2);
        let response = self
            .call(
                earlier,
                &if is_replay {
                    self.text(earlier)
                } else {
                    REFUSED.to_owned()
                },
            )
            .await?;
        ensure!(
            outcome(&response) == if is_replay { "ok" } else { "PayloadMismatch" },
            "{response}"
        );
        self.count(if is_replay {
            "replayed"
        } else {
            "PayloadMismatch"
        });
        Ok(1)
    }

    /// Invokes until there is a definite response. Every success for a known id must equal its first.
    async fn call(&mut self, number: u64, text: &str) -> Result<Value> {
        let request = [json!({
            "type": "invoke", "invocationId": number.to_string(), "target": "event", "event": "invocation",
            "dataType": "text", "data": text,
        })];
        loop {
            self.session.send(&request).await?;
            while let Some(response) = self.session.response().await? {
                let id: usize = response["invocationId"]
                    .as_str()
                    .unwrap_or_default()
                    .parse()?;
                let is_success = response["success"] == true;
                if let Some(first) = self.responses.get(id).filter(|_| is_success) {
                    ensure!(
                        *first == response["data"],
                        "executed twice: {first}, and then {response}"
                    );
                }
                // A success may be the late answer to the first use of a misused id.
                if id as u64 != number || (is_success && text == REFUSED) {
                    continue;
                }
                if outcome(&response) != "InternalServerError" {
                    return Ok(response);
                }
                sleep(RETRY_PAUSE).await;
                break;
            }
        }
    }

    /// Publishes inputs, and works until the last has its two outputs.
    async fn transform(&mut self, count: u64) -> Result<u64> {
        let group = format!("{}-inputs", self.group);
        let mut worker = match self.worker.take() {
            Some(worker) => worker,
            None => self.new_session(json!({"role": [SEND_ROLE], "webpubsub.group": [group]})),
        };
        worker.connect().await?;
        let mut published = self.next / 2;
        let mut end = self.next / 2 + count;
        loop {
            let inputs = std::mem::replace(&mut published, end)..end;
            self.request(
                inputs
                    .map(|input| publish(&group, &input.to_string()))
                    .collect(),
                EXECUTED,
            )
            .await?;
            let (sequence_id, input) = worker.next_message().await?;
            let input = input.parse()?;
            match (
                self.commit(&mut worker, sequence_id, input).await?,
                input + 1 == end,
            ) {
                (true, true) => break,
                (true, false) => {}
                (false, is_last) => {
                    worker.restart();
                    // If the transaction took effect, the worker would wait for a redelivery that never comes.
                    end += u64::from(is_last);
                }
            }
        }
        self.worker = Some(worker);
        let inputs = end - self.next / 2;
        self.oracle.borrow_mut().on_published_elsewhere(inputs);
        Ok(2 * inputs)
    }

    /// Sends an input's transaction once. Returns true if it is known to be done.
    async fn commit(&mut self, worker: &mut Session, sequence_id: u64, input: u64) -> Result<bool> {
        // Only some attempts have the same outputs as the first.
        let variant = if self.random.random() {
            " heads"
        } else {
            " tails"
        };
        let ack_id = (1_u64 << 52) + sequence_id;
        let messages = self.items(2 * input, 2, variant);
        let request = json!({"type": "transaction", "ackId": ack_id, "messages": messages, "sequenceId": sequence_id});
        worker.send(&[request]).await?;
        while let Some(ack) = worker.response().await? {
            match outcome(&ack) {
                _ if ack["ackId"] != ack_id => {}
                name @ ("ok" | "Duplicate" | "PayloadMismatch") => {
                    self.count(name);
                    return Ok(true);
                }
                "InternalServerError" => break,
                _ => bail!("{ack}"),
            }
        }
        self.count("restarts");
        Ok(false)
    }

    async fn replace_producer(&mut self) -> Result<u64> {
        let fence = Request::new(
            "POST",
            self.hub,
            &format!("producers/p{}/:fence", self.group),
        );
        let (status, body) = fence.send(self.run.address).await;
        let epoch = body["producer"]
            .as_str()
            .with_context(|| format!("no epoch: {status} {body}"))?;
        if let Some(previous) = self.epoch.replace(epoch.to_owned()) {
            self.request(vec![publish(self.group, REFUSED)], &["Stale"])
                .await?;
            let request = self
                .rest_send(REFUSED.to_owned())
                .header("x-oncewire-producer", &previous);
            self.expect_status(&request, 409).await?;
        }
        self.session =
            self.new_session(json!({"role": [SEND_ROLE, format!("oncewire.producer.{epoch}")]}));
        // A fence that timed out may land late, and replace this epoch.
        let request = publish(self.group, &self.text(self.next));
        Ok(u64::from(
            self.request(vec![request], &["ok", "Duplicate", "Stale"])
                .await?
                != "Stale",
        ))
    }

    /// Sends requests, and repeats the open ones in order until each has one of the `expected` outcomes. Returns the
    /// last outcome.
    async fn request(&mut self, mut open: Vec<Value>, expected: &[&str]) -> Result<String> {
        let mut last = String::new();
        while !open.is_empty() {
            for request in open
                .iter_mut()
                .filter(|request| self.role.needs_guard() || request["ackId"].is_null())
            {
                self.last_id += 1;
                request["ackId"] = self.last_id.into();
            }
            self.session.send(&open).await?;
            let mut unanswered: Vec<_> = open
                .iter()
                .map(|request| request["ackId"].clone())
                .collect();
            while !unanswered.is_empty()
                && let Some(ack) = self.session.response().await?
            {
                let Some(index) = unanswered.iter().position(|ack_id| *ack_id == ack["ackId"])
                else {
                    continue;
                };
                unanswered.remove(index);
                if outcome(&ack) == "InternalServerError" {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                ensure!(
                    expected.contains(&outcome(&ack)),
                    "expected {expected:?}, but got {ack}"
                );
                open.retain(|request| request["ackId"] != ack["ackId"]);
                last = outcome(&ack).to_owned();
                self.count(&last);
            }
        }
        Ok(last)
    }

    async fn expect_status(&self, request: &Request, expected: u16) -> Result<()> {
        let (status, body) = request.send(self.run.address).await;
        ensure!(
            status == expected,
            "expected {expected}, but got {status} {body}"
        );
        Ok(())
    }

    fn rest_send(&self, text: String) -> Request {
        Request::new("POST", self.hub, &format!("groups/{}/:send", self.group))
            .body("text/plain", text)
    }

    /// Returns the `count` messages of a transaction, numbered from `first`.
    fn items(&self, first: u64, count: u64, suffix: &str) -> Vec<Value> {
        let item = |number| {
            let mark = if number + 1 < first + count {
                " continued"
            } else {
                ""
            };
            json!({"group": self.group, "dataType": "text", "data": self.text(number) + mark + suffix})
        };
        (first..first + count).map(item).collect()
    }

    fn text(&self, number: u64) -> String {
        format!("{:?} {number}", self.role)
    }

    fn new_session(&mut self, claims: Value) -> Session {
        Session::new(self.run.address, self.hub, claims, self.random.random())
    }

    fn count(&self, outcome: &str) {
        if outcome != "ok" {
            self.oracle
                .borrow_mut()
                .count(format!("{:?}/{outcome}", self.role));
        }
    }
}

fn publish(group: &str, text: &str) -> Value {
    json!({"type": "sendToGroup", "group": group, "dataType": "text", "data": text})
}
