//! A gateway's subscription as a [`Queue`]. Its worker is one socket, whose credit is the number of outstanding
//! messages.

use std::collections::HashMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::json;

use super::http::Connection;
use super::{ACK_WAIT, Completions, FILL_WINDOW, PAYLOAD_BYTES, Queue, number_in};
use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode};
use crate::generator::clients::Clients;
use crate::generator::publisher::Publisher;
use crate::message::{self, Downstream, GROUP, HUB};

/// The name of the subscription.
const NAME: &str = "bench";
/// A WebSocket worker sends a sequence ack after this many deliveries, far below the outbox limit.
const ACKNOWLEDGE_EVERY: u64 = 128;

/// The groups of a subscription. They get its messages in turns.
#[derive(Clone, Copy)]
pub struct Groups {
    /// The number of groups; at least 1.
    pub count: u64,
    /// The number of messages in a turn; at least 1.
    pub burst: u64,
    /// The subscription's setting `ordered`.
    pub is_ordered: bool,
}

impl Groups {
    /// A single group, without order.
    pub const ONE: Self = Self {
        count: 1,
        burst: 1,
        is_ordered: false,
    };

    /// A single group, in order.
    pub const ONE_ORDERED: Self = Self {
        is_ordered: true,
        ..Self::ONE
    };

    /// Returns the index of the group that gets the message with this number.
    fn index_of(self, number: u64) -> u64 {
        number / self.burst % self.count
    }
}

/// A subscription to the groups whose names are [`GROUP`] and an index.
pub struct Subscription<'a> {
    endpoint: &'a Endpoint,
    outstanding: u16,
    groups: Groups,
    /// The number of messages in all passes so far.
    completed: u64,
}

/// A subscription's counters, as the gateway reports them.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Counts {
    waiting: u64,
    outstanding: u64,
    completed: u64,
    redelivered: u64,
    dead_lettered: u64,
    skipped: u64,
}

/// A message for a worker, or the ack of a request.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WorkerMessage<'a> {
    #[serde(borrow)]
    delivery: Option<Delivery<'a>>,
    #[serde(default)]
    data: &'a str,
    #[serde(default)]
    sequence_id: u64,
    ack_id: Option<u64>,
    success: Option<bool>,
}

#[derive(Deserialize)]
struct Delivery<'a> {
    id: &'a str,
}

impl<'a> Subscription<'a> {
    /// Creates the subscription. If it exists, it must have completed no message.
    ///
    /// # Errors
    /// Fails if the gateway refuses.
    pub fn create(endpoint: &'a Endpoint, outstanding: u16, groups: Groups) -> Result<Self> {
        let settings = json!({
            "groups": [format!("{GROUP}*")],
            "ordered": groups.is_ordered,
            "outstandingMax": outstanding,
            "ackWaitSeconds": ACK_WAIT.as_secs(),
        });
        call(endpoint, "PUT", "", &settings.to_string())?;
        Ok(Self {
            endpoint,
            outstanding,
            groups,
            completed: 0,
        })
    }

    /// Deletes the subscription.
    ///
    /// # Errors
    /// Fails if the gateway refuses.
    pub fn delete(self) -> Result<()> {
        call(self.endpoint, "POST", "/:deleteSubscription", "").map(drop)
    }

    /// Completes messages until `completions` is done, and returns the time that took.
    fn work(&self, completions: &mut Completions) -> Result<Duration> {
        let target = self.endpoint.target_with(&["oncewire.subscribe"], &[]);
        let mut clients = Clients::connect(1, self.endpoint, &target)?;
        let mut output = Vec::new();
        // The number of the message that each unanswered settlement completes, by its ack id.
        let mut settling = HashMap::new();
        // The number of each group's latest message, by the group's index.
        let mut latest = vec![None; self.groups.count as usize];
        let mut last_ack_id = 1;
        let started_at = Instant::now();
        let subscribe = json!({"type": "subscribe", "subscription": NAME, "credit": self.outstanding, "ackId": 1});
        clients.send_text(0, &subscribe.to_string())?;
        while !completions.is_done() {
            clients.receive_text(1, |_, text| {
                match serde_json::from_slice(text)? {
                    WorkerMessage { delivery: Some(Delivery { id }), data, sequence_id, .. } => {
                        let number = number_in(data.as_bytes())?;
                        let previous = latest[self.groups.index_of(number) as usize].replace(number);
                        ensure!(
                            !self.groups.is_ordered || previous < Some(number),
                            "message {number} was overtaken in its group"
                        );
                        last_ack_id += 1;
                        settling.insert(last_ack_id, number);
                        let settle = format!(
                            r#"{{"type":"settle","subscription":"{NAME}","delivery":"{id}","outcome":"complete","ackId":{last_ack_id}}}"#
                        );
                        push_text(&settle, &mut output);
                        if sequence_id % ACKNOWLEDGE_EVERY == 0 {
                            push_text(&message::sequence_ack(sequence_id), &mut output);
                        }
                    }
                    WorkerMessage { ack_id: Some(1), success: Some(true), .. } => {}
                    WorkerMessage { ack_id: Some(id), success: Some(true), .. } => {
                        completions.add(settling.remove(&id).context("an ack for no request")?)?;
                    }
                    _ => bail!("the worker got {}", String::from_utf8_lossy(text)),
                }
                Ok(())
            })?;
            clients.send(0, &output)?;
            output.clear();
        }
        let elapsed = started_at.elapsed();
        ensure!(
            settling.is_empty(),
            "{} messages were delivered twice",
            settling.len()
        );
        // Otherwise the gateway could assign messages of the next pass to this worker.
        let unsubscribe =
            json!({"type": "unsubscribe", "subscription": NAME, "ackId": last_ack_id + 1});
        clients.send_text(0, &unsubscribe.to_string())?;
        clients.receive(1, |_, message| match message {
            Downstream::Ack { ack_id } if ack_id > last_ack_id => Ok(()),
            other => bail!("the worker got {other:?} after the last completion"),
        })?;
        clients.send_close(0)?;
        Ok(elapsed)
    }
}

impl Queue for Subscription<'_> {
    fn fill(&mut self, count: u64) -> Result<()> {
        let target = self.endpoint.client_target(ClientRole::Publish);
        let mut clients = Clients::connect(1, self.endpoint, &target)?;
        let mut publisher = Publisher::new(0, 0, PAYLOAD_BYTES);
        while publisher.published() < count || publisher.in_flight() > 0 {
            while publisher.published() < count && publisher.in_flight() < FILL_WINDOW {
                let index = self.groups.index_of(publisher.published());
                publisher.push(&format!("{GROUP}{index}"));
            }
            publisher.flush(&clients)?;
            clients.receive(1, |_, message| publisher.acknowledge(&message))?;
        }
        clients.send_close(0)
    }

    fn drain(&mut self, count: u64) -> Result<Duration> {
        let elapsed = self.work(&mut Completions::new(count))?;
        self.completed += count;
        let actual: Counts = serde_json::from_str(&call(self.endpoint, "GET", "", "")?)?;
        let expected = Counts {
            completed: self.completed,
            ..Counts::default()
        };
        ensure!(
            actual == expected,
            "the gateway counts {actual:?}, not {expected:?}"
        );
        Ok(elapsed)
    }
}

/// Returns how many times a gateway with the disk store has synced a file. It takes a second.
///
/// # Errors
/// Fails unless the gateway has `metrics = true`.
pub fn syncs(endpoint: &Endpoint) -> Result<u64> {
    // The gateway answers from a cache for a second after a scrape.
    thread::sleep(Duration::from_millis(1_050));
    let metrics = Connection::open(endpoint)?.call("GET", "/metrics", "")?;
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("oncewire_sync_duration_seconds_count "));
    Ok(value.context("the gateway counts no syncs")?.parse()?)
}

fn call(endpoint: &Endpoint, method: &str, path_suffix: &str, body: &str) -> Result<String> {
    let path = format!("/api/hubs/{HUB}/subscriptions/{NAME}{path_suffix}");
    Connection::open(endpoint)?.call(method, &path, body)
}

fn push_text(text: &str, output: &mut Vec<u8>) {
    frame::push_client_frame(Opcode::Text, text.as_bytes(), output);
}
