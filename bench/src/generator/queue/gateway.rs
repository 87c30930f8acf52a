//! A gateway's subscription as a [`Queue`], with workers over WebSocket or HTTP.

use std::collections::HashMap;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::Deserialize;
use serde_json::json;

use super::http::{Connection, RequestHead};
use super::{ACK_WAIT, Completions, FILL_WINDOW, PAYLOAD_BYTES, Queue, number_in};
use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode};
use crate::generator::clients::{Clients, STALL_TIMEOUT};
use crate::message::{self, Downstream, GROUP, HUB, RELIABLE_JSON, Stamp};

/// The name of the subscription.
const NAME: &str = "bench";
/// A WebSocket worker sends a sequence ack after this many deliveries, far below the outbox limit.
const ACKNOWLEDGE_EVERY: u64 = 128;

/// The number of messages or settlements in a full transaction.
pub const TRANSACTION_SIZE: u16 = 100;
/// The size of a message of other traffic, in bytes.
const TRAFFIC_MESSAGE_BYTES: usize = 1_000_000;
/// The number of unacknowledged requests if they are large.
const LARGE_WINDOW: u64 = 4;

/// How workers get and settle messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// One socket, whose credit is the number of outstanding messages.
    WebSocket,
    /// One connection for each outstanding message. Each alternates between `:pull` and `:settle`.
    Http,
}

/// A subscription to [`GROUP`].
pub struct Subscription<'a> {
    endpoint: &'a Endpoint,
    transport: Transport,
    outstanding: u16,
    /// The number of messages in all passes so far.
    completed: u64,
}

/// A subscription's counters, as the gateway reports them.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Counts {
    pub waiting: u64,
    outstanding: u64,
    completed: u64,
    redelivered: u64,
    pub dead_lettered: u64,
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

#[derive(Deserialize)]
struct Pulled<'a> {
    #[serde(borrow)]
    value: Vec<WorkerMessage<'a>>,
}

impl<'a> Subscription<'a> {
    /// Creates the subscription. If it exists, it must have completed no message.
    ///
    /// # Errors
    /// Fails if the gateway refuses.
    pub fn create(endpoint: &'a Endpoint, transport: Transport, outstanding: u16) -> Result<Self> {
        create(endpoint, GROUP, outstanding)?;
        Ok(Self {
            endpoint,
            transport,
            outstanding,
            completed: 0,
        })
    }

    /// Deletes the subscription.
    ///
    /// # Errors
    /// Fails if the gateway refuses.
    pub fn delete(self) -> Result<()> {
        call(self.endpoint, "DELETE", "").map(drop)
    }

    fn drain_over_websocket(&self, completions: &mut Completions) -> Result<Duration> {
        let mut socket = Socket::open(
            self.endpoint,
            &self.endpoint.target_with(&["oncewire.subscribe"], &[]),
        )?;
        // The number of the message that each unanswered settlement completes, by its ack id.
        let mut settling = HashMap::new();
        let mut last_ack_id = 1;
        let started_at = Instant::now();
        let subscribe = json!({"type": "subscribe", "subscription": NAME, "credit": self.outstanding, "ackId": 1});
        push_text(&subscribe.to_string(), &mut socket.output);
        while !completions.is_done() {
            socket.exchange(|text, output| {
                match serde_json::from_slice(text)? {
                    WorkerMessage { delivery: Some(Delivery { id }), data, sequence_id, .. } => {
                        last_ack_id += 1;
                        settling.insert(last_ack_id, number_in(data.as_bytes())?);
                        let settle = format!(
                            r#"{{"type":"settle","subscription":"{NAME}","delivery":"{id}","outcome":"complete","ackId":{last_ack_id}}}"#
                        );
                        push_text(&settle, output);
                        if sequence_id % ACKNOWLEDGE_EVERY == 0 {
                            push_text(&message::sequence_ack(sequence_id), output);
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
        push_text(&unsubscribe.to_string(), &mut socket.output);
        socket.exchange(|text, _| match Downstream::parse(text)? {
            Downstream::Ack { ack_id } if ack_id > last_ack_id => Ok(()),
            other => bail!("the worker got {other:?} after the last completion"),
        })?;
        Ok(elapsed)
    }

    fn drain_over_http(&self, completions: &mut Completions) -> Result<Duration> {
        let pull = RequestHead::new(
            self.endpoint,
            "POST",
            &path("/:pull"),
            "max=1&waitSeconds=20",
        )?;
        let settle = RequestHead::new(self.endpoint, "POST", &path("/:settle"), "")?;
        let connections = (0..self.outstanding).map(|_| Connection::open(self.endpoint));
        let connections = connections.collect::<Result<Vec<_>>>()?;
        let count = completions.missing;
        let pulls = AtomicU64::new(0);
        let start = Barrier::new(connections.len() + 1);
        let work = |mut connection: Connection| {
            let mut numbers = Vec::new();
            start.wait();
            // One pull for each message, so that none is left waiting at the end.
            while pulls.fetch_add(1, Ordering::Relaxed) < count {
                let body = connection.call(&pull, "")?;
                let Pulled { value } = serde_json::from_str(&body)?;
                let [
                    WorkerMessage {
                        delivery: Some(Delivery { id }),
                        data,
                        ..
                    },
                ] = &value[..]
                else {
                    bail!("a pull did not return one message: {body}")
                };
                connection.call(
                    &settle,
                    &format!(r#"{{"delivery":"{id}","outcome":"complete"}}"#),
                )?;
                numbers.push(number_in(data.as_bytes())?);
            }
            Ok(numbers)
        };
        thread::scope(|scope| {
            let workers: Vec<_> = connections
                .into_iter()
                .map(|connection| scope.spawn(|| work(connection)))
                .collect();
            let started_at = Instant::now();
            start.wait();
            for worker in workers {
                let numbers = worker.join().map_err(|_| anyhow!("a worker panicked"))??;
                numbers
                    .into_iter()
                    .try_for_each(|number| completions.add(number))?;
            }
            Ok(started_at.elapsed())
        })
    }
}

impl Queue for Subscription<'_> {
    fn fill(&mut self, count: u64) -> Result<()> {
        fill(self.endpoint, count)
    }

    fn drain(&mut self, count: u64) -> Result<Duration> {
        let mut completions = Completions::new(count);
        let elapsed = match self.transport {
            Transport::WebSocket => self.drain_over_websocket(&mut completions)?,
            Transport::Http => self.drain_over_http(&mut completions)?,
        };
        ensure!(
            completions.is_done(),
            "{} messages were not completed",
            completions.missing
        );
        self.completed += count;
        let actual = counts(self.endpoint)?;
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

/// Acknowledged publishes on one socket, in a hub without a subscription. They are measured like a queue,
/// with nothing to fill.
pub struct Publishes<'a> {
    pub endpoint: &'a Endpoint,
    /// The number of unacknowledged publishes.
    pub outstanding: u16,
}

impl Queue for Publishes<'_> {
    fn fill(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn drain(&mut self, count: u64) -> Result<Duration> {
        send_requests(self.endpoint, count, self.outstanding.into(), write_job)
    }
}

/// Creates the subscription, for the messages of `group`.
///
/// # Errors
/// Fails if the gateway refuses.
pub fn create(endpoint: &Endpoint, group: &str, outstanding: u16) -> Result<()> {
    let settings = json!({"groups": [group], "outstandingMax": outstanding, "ackWaitSeconds": ACK_WAIT.as_secs()});
    call(endpoint, "PUT", &settings.to_string()).map(drop)
}

/// Returns the subscription's counters. The gateway answers once it has applied the hub's whole log.
///
/// # Errors
/// Fails if the subscription does not exist.
pub fn counts(endpoint: &Endpoint) -> Result<Counts> {
    Ok(serde_json::from_str(&call(endpoint, "GET", "")?)?)
}

/// Publishes `count` messages to [`GROUP`], and waits for their acks.
///
/// # Errors
/// Fails if the gateway refuses one, or stalls.
pub fn fill(endpoint: &Endpoint, count: u64) -> Result<()> {
    send_requests(endpoint, count, FILL_WINDOW, write_job).map(drop)
}

/// Like [`fill`], but faster: it publishes transactions of equal messages.
///
/// # Errors
/// Fails if the gateway refuses one, or stalls.
pub fn fill_in_transactions(endpoint: &Endpoint, count: u64) -> Result<()> {
    let size = u64::from(TRANSACTION_SIZE);
    let job =
        json!({"group": GROUP, "dataType": "text", "data": "x".repeat(PAYLOAD_BYTES)}).to_string();
    let write = |Stamp { number, .. }, text: &mut Vec<u8>| {
        let jobs = vec![job.as_str(); size.min(count - number * size) as usize].join(",");
        let ack_id = number + 1;
        *text = format!(r#"{{"type":"transaction","ackId":{ack_id},"messages":[{jobs}]}}"#)
            .into_bytes();
    };
    send_requests(endpoint, count.div_ceil(size), LARGE_WINDOW, write).map(drop)
}

/// Publishes `megabytes` to a group that the subscription does not have, at up to `rate` megabytes a second.
/// Returns the time that took.
///
/// # Errors
/// Fails if the gateway refuses a message, or stalls.
pub fn publish_elsewhere(endpoint: &Endpoint, megabytes: u64, rate: u32) -> Result<Duration> {
    let started_at = Instant::now();
    let write = |stamp: Stamp, text: &mut Vec<u8>| {
        let due = Duration::from_secs(stamp.number) / rate;
        thread::sleep(due.saturating_sub(started_at.elapsed()));
        message::write_publish_to(
            "other",
            stamp.number + 1,
            stamp,
            TRAFFIC_MESSAGE_BYTES,
            text,
        );
    };
    send_requests(endpoint, megabytes, LARGE_WINDOW, write)
}

/// Makes dead letters of the `count` messages that wait in the subscription, each with a reason.
///
/// # Errors
/// Fails if the gateway refuses a request, or delivers too few messages.
pub fn reject(endpoint: &Endpoint, count: u64) -> Result<()> {
    let query = format!("max={TRANSACTION_SIZE}&waitSeconds=20");
    let pull = RequestHead::new(endpoint, "POST", &path("/:pull"), &query)?;
    let transact = RequestHead::new(
        endpoint,
        "POST",
        &format!("/api/hubs/{HUB}/:transaction"),
        "",
    )?;
    let reason = "x".repeat(PAYLOAD_BYTES);
    let mut connection = Connection::open(endpoint)?;
    let mut rejected = 0;
    while rejected < count {
        let body = connection.call(&pull, "")?;
        let Pulled { value } = serde_json::from_str(&body)?;
        ensure!(
            !value.is_empty(),
            "only {rejected} of {count} messages were delivered"
        );
        let mut settlements = Vec::new();
        for message in value {
            let Delivery { id } = message.delivery.context("a message without a delivery")?;
            settlements.push(json!({"subscription": NAME, "delivery": id, "outcome": "deadLetter", "reason": reason}));
            rejected += 1;
        }
        connection.call(&transact, &json!({"settle": settlements}).to_string())?;
    }
    Ok(())
}

/// Returns how many times a gateway with the disk store has synced a file.
///
/// # Errors
/// See [`metric`].
pub fn syncs(endpoint: &Endpoint) -> Result<u64> {
    metric(endpoint, "oncewire_sync_duration_seconds_count")
}

/// Returns the value of a metric without labels, which takes a second. The gateway must have `metrics = true`.
///
/// # Errors
/// Fails if the gateway does not serve that metric.
pub fn metric(endpoint: &Endpoint, name: &str) -> Result<u64> {
    // The gateway answers from a cache for a second after a scrape.
    thread::sleep(Duration::from_millis(1_050));
    let metrics = Connection::open(endpoint)?
        .call(&RequestHead::new(endpoint, "GET", "/metrics", "")?, "")?;
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value
        .with_context(|| format!("the gateway has no metric {name}"))?
        .parse()?)
}

fn write_job(stamp: Stamp, text: &mut Vec<u8>) {
    message::write_publish(stamp.number + 1, stamp, PAYLOAD_BYTES, text);
}

/// Sends `count` requests with at most `window` unacknowledged, and returns the time that took. `write` must give
/// each request the ack id that follows its stamp's number.
fn send_requests(
    endpoint: &Endpoint,
    count: u64,
    window: u64,
    write: impl Fn(Stamp, &mut Vec<u8>),
) -> Result<Duration> {
    let mut socket = Socket::open(endpoint, &endpoint.client_target(ClientRole::Publish))?;
    let started_at = Instant::now();
    let mut text = Vec::new();
    let mut sent = 0;
    let mut acknowledged = 0;
    while acknowledged < count {
        while sent < count.min(acknowledged + window) {
            let stamp = Stamp {
                publisher: 0,
                number: sent,
            };
            write(stamp, &mut text);
            frame::push_client_frame(Opcode::Text, &text, &mut socket.output);
            sent += 1;
        }
        socket.exchange(|text, _| {
            acknowledged += 1;
            let message = Downstream::parse(text)?;
            ensure!(
                message
                    == Downstream::Ack {
                        ack_id: acknowledged
                    },
                "got {message:?}, not ack {acknowledged}"
            );
            Ok(())
        })?;
    }
    Ok(started_at.elapsed())
}

fn call(endpoint: &Endpoint, method: &str, body: &str) -> Result<String> {
    Connection::open(endpoint)?.call(&RequestHead::new(endpoint, method, &path(""), "")?, body)
}

fn path(operation: &str) -> String {
    format!("/api/hubs/{HUB}/subscriptions/{NAME}{operation}")
}

fn push_text(text: &str, output: &mut Vec<u8>) {
    frame::push_client_frame(Opcode::Text, text.as_bytes(), output);
}

/// One reliable session.
struct Socket {
    clients: Clients,
    /// Frames that have not been sent yet.
    output: Vec<u8>,
}

impl Socket {
    fn open(endpoint: &Endpoint, target: &str) -> Result<Self> {
        let mut clients = Clients::new()?;
        clients.open_all(1, endpoint, target, RELIABLE_JSON)?;
        Ok(Self {
            clients,
            output: Vec::new(),
        })
    }

    /// Sends the output, and waits for at least one message. Calls `each` with every message and the next
    /// output.
    fn exchange(&mut self, mut each: impl FnMut(&[u8], &mut Vec<u8>) -> Result<()>) -> Result<()> {
        self.clients.send(0, &self.output)?;
        self.output.clear();
        let started_at = Instant::now();
        let mut has_message = false;
        while !has_message {
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "the gateway sent nothing for {STALL_TIMEOUT:?}"
            );
            self.clients.poll_text(STALL_TIMEOUT, |_, text| {
                has_message = true;
                each(text, &mut self.output)
            })?;
        }
        Ok(())
    }
}

impl Drop for Socket {
    /// Ends the session, so that it does not use memory in later measurements.
    fn drop(&mut self) {
        frame::push_client_frame(Opcode::Close, &1000_u16.to_be_bytes(), &mut self.output);
        let _ = self.clients.send(0, &self.output);
    }
}
