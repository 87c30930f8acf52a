//! The clients of one hub, and all that they have been told.
//!
//! Every message is at once a job, a history entry, a message id, and unacknowledged by a session. Messages are
//! numbered from 1 in the order of the log, and carry their number as text, so they can be found in any file.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use memchr::memmem;
use oncewire_harness::token::Token;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::dial::HOST;
use crate::rest::{RETRY_PAUSE, Request, pull};
use crate::storage::client::{Client, GROUP, MARKER_PREFIX};

pub const SUBSCRIPTION: &str = "worker";
/// A message is larger than this, so that a few of them fill a sector or a block of a page.
const PADDING_BYTES: usize = 400;
/// The length of leases and delays. None ends during a campaign.
const WAIT_SECONDS: u64 = 43_200;
/// The time for which a request that gets a server error is repeated.
const RETRY_PERIOD: Duration = Duration::from_secs(20);

/// Where a job is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobState {
    Waiting,
    Leased,
    Delayed,
    Dead,
    Completed,
}

/// A job that a worker has had.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub state: JobState,
    pub delivery: String,
    /// The message that was published in the transaction that settled it, unless it is still leased.
    pub output: Option<u64>,
}

pub struct Hub {
    pub name: &'static str,
    /// The number of the last message that was acknowledged.
    pub published: u64,
    /// By the number of the job. All other jobs are waiting.
    pub attempts: BTreeMap<u64, Attempt>,
    /// A member that has acknowledged nothing.
    pub member: Client,
    /// The epoch of a producer that was fenced.
    pub old_producer: String,
    /// The epoch that replaced it.
    pub producer: String,
}

impl Hub {
    /// Opens a session, fences a producer twice, and opens a stream with one part.
    pub async fn open(address: SocketAddr, name: &'static str) -> Result<Self> {
        let url = Token::user("member")
            .groups(&[GROUP])
            .client_url(HOST, name);
        let member = Client::open(address, name, url, true, &mut Vec::new()).await?;
        let fence = async || {
            let request = Request::new("POST", name, "producers/billing/:fence");
            let body = expect_success(address, &request).await?;
            anyhow::Ok(body["producer"].as_str().context("no epoch")?.to_owned())
        };
        let hub = Self {
            name,
            published: 0,
            attempts: BTreeMap::new(),
            member: member.fork(),
            old_producer: fence().await?,
            producer: fence().await?,
        };
        expect_success(address, &hub.stream_part(1)).await?;
        Ok(hub)
    }

    /// Returns clients that know the same, and have no sockets.
    pub fn fork(&self) -> Self {
        Self {
            attempts: self.attempts.clone(),
            member: self.member.fork(),
            old_producer: self.old_producer.clone(),
            producer: self.producer.clone(),
            ..*self
        }
    }

    /// Creates the subscription. It also takes the earlier messages, which the log must still have.
    pub async fn subscribe(&self, address: SocketAddr) -> Result<()> {
        let settings = json!({
            "groups": [GROUP], "from": if self.published > 0 { "first" } else { "new" },
            "ackWaitSeconds": WAIT_SECONDS, "backoffSeconds": [0],
        });
        let request = Request::new("PUT", self.name, &format!("subscriptions/{SUBSCRIPTION}"));
        expect_success(address, &request.json(&settings)).await?;
        Ok(())
    }

    /// Publishes messages, each in a batch of its own.
    pub async fn publish(&mut self, address: SocketAddr, count: u64) -> Result<()> {
        for _ in 0..count {
            let messages = [self.message(self.published + 1)];
            self.transact(address, &json!({"messages": messages}))
                .await?;
            self.published += 1;
        }
        Ok(())
    }

    /// Publishes a message that nobody needs.
    pub async fn pad(&self, address: SocketAddr, bytes: usize) -> Result<()> {
        let request = Request::new("POST", self.name, "groups/nobody/:send");
        expect_success(address, &request.body("text/plain", "x".repeat(bytes))).await?;
        Ok(())
    }

    /// Takes the next four jobs, and leaves one each completed, dead, delayed and leased.
    pub async fn work(&mut self, address: SocketAddr) -> Result<()> {
        use JobState::{Completed, Dead, Delayed, Leased};
        for state in [Completed, Dead, Delayed, Leased] {
            let mut jobs = Vec::new();
            while jobs.is_empty() {
                jobs = pull(address, self.name, SUBSCRIPTION, 1).await?;
            }
            let delivery = delivery_id(&jobs[0])?;
            let mut output = None;
            if state != Leased {
                let messages = [self.message(self.published + 1)];
                let settle = [settlement(&delivery, state)];
                self.transact(address, &json!({"messages": messages, "settle": settle}))
                    .await?;
                self.published += 1;
                output = Some(self.published);
            }
            let attempt = Attempt {
                state,
                delivery,
                output,
            };
            self.attempts.insert(self.number_of(&jobs[0])?, attempt);
        }
        Ok(())
    }

    pub async fn transact(&self, address: SocketAddr, transaction: &Value) -> Result<()> {
        let request = Request::new("POST", self.name, ":transaction").json(transaction);
        expect_success(address, &request).await?;
        Ok(())
    }

    /// Returns a message as a transaction takes it.
    pub fn message(&self, number: u64) -> Value {
        json!({
            "group": GROUP, "dataType": "text", "data": self.text(number),
            "metadata": {"oncewire-message-id": format!("id-{number}")},
        })
    }

    /// Returns the request that appends a part to the open stream.
    pub fn stream_part(&self, number: u64) -> Request {
        let parts = [json!({"dataType": "text", "data": "part"})];
        let append = json!({"from": number, "parts": parts, "idleTimeoutMs": 3_600_000});
        Request::new("POST", self.name, "groups/answers/streams/open/:append").json(&append)
    }

    /// Returns the number of a message that the gateway has sent. Fails unless it is as it was published.
    pub fn number_of(&self, message: &Value) -> Result<u64> {
        let text = message["data"].as_str().unwrap_or_default();
        let number = numbers_in(self.name, text.as_bytes()).pop_first();
        let number = number.filter(|number| text == self.text(*number));
        number.with_context(|| format!("a message has changed: {message}"))
    }

    fn text(&self, number: u64) -> String {
        let padding = "x".repeat(PADDING_BYTES);
        format!("{MARKER_PREFIX}{}-{number} {padding}", self.name)
    }
}

/// Returns the numbers of a hub's messages that begin in `bytes`.
pub fn numbers_in(hub: &str, bytes: &[u8]) -> BTreeSet<u64> {
    let prefix = format!("{MARKER_PREFIX}{hub}-");
    let mut numbers = BTreeSet::new();
    for start in memmem::find_iter(bytes, &prefix) {
        let rest = &bytes[start + prefix.len()..];
        let digits = rest.split(|byte| *byte == b' ').next().unwrap_or_default();
        numbers.extend(String::from_utf8_lossy(digits).parse::<u64>());
    }
    numbers
}

pub fn delivery_id(job: &Value) -> Result<String> {
    let id = job["delivery"]["id"].as_str();
    Ok(id.context("a job without a delivery")?.to_owned())
}

/// Returns the entry of a transaction that puts a leased job into `state`.
pub fn settlement(delivery: &str, state: JobState) -> Value {
    let mut entry = json!({"subscription": SUBSCRIPTION, "delivery": delivery});
    match state {
        JobState::Completed => entry["outcome"] = json!("complete"),
        JobState::Dead => entry["outcome"] = json!("deadLetter"),
        JobState::Leased => entry["outcome"] = json!("renew"),
        JobState::Waiting => entry["outcome"] = json!("abandon"),
        JobState::Delayed => {
            entry["outcome"] = json!("abandon");
            entry["delaySeconds"] = json!(WAIT_SECONDS);
        }
    }
    entry
}

/// Returns the first response that is no server error.
pub async fn send(address: SocketAddr, request: &Request) -> Result<(u16, Value)> {
    let deadline = Instant::now() + RETRY_PERIOD;
    loop {
        match request.attempt(address).await {
            Some(response) if response.0 < 500 => return Ok(response),
            response if Instant::now() > deadline => bail!("a request keeps getting {response:?}"),
            _ => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Returns the body of a response, which must have a status of 2xx.
pub async fn expect_success(address: SocketAddr, request: &Request) -> Result<Value> {
    let (status, body) = send(address, request).await?;
    ensure!(status < 300, "a request got {status} {body}");
    Ok(body)
}
