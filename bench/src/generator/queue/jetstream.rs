//! A JetStream pull consumer as a [`Queue`].
//!
//! It is driven like a WebSocket worker. One connection to the consumer's leader asks for all messages in one
//! pull, so only `max_ack_pending` limits the server. Acks are pipelined, and each asks for a confirmation.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::nats::Nats;
use serde_json::{Value, json};

use super::{ACK_WAIT, Completions, FILL_WINDOW, PAYLOAD_BYTES, Queue, number_in};
use crate::generator::clients::STALL_TIMEOUT;
use crate::message::Stamp;

/// When a stream deletes a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Not when it is acknowledged. An ack changes only the consumer's state.
    Limits,
    /// When it is acknowledged.
    WorkQueue,
}

/// A stream with file storage, and a replica on each server.
pub struct Stream<'a> {
    nats: &'a Nats,
    /// The stream's name, which is also its subject.
    pub name: String,
    retention: Retention,
    /// The number of messages in the stream.
    stored: u64,
    /// The number of consumers created so far.
    consumers: u64,
}

/// A stream's consumers with a given `max_ack_pending`. Each pass has a new one.
pub struct Consumer<'a, 'nats> {
    pub stream: &'a mut Stream<'nats>,
    pub outstanding: u16,
}

impl<'a> Stream<'a> {
    /// Creates an empty stream.
    ///
    /// # Errors
    /// Fails if NATS refuses.
    pub fn create(nats: &'a Nats, retention: Retention) -> Result<Self> {
        let name = format!("{retention:?}").to_lowercase();
        let replicas = nats.urls().len();
        let config = json!({"name": name, "subjects": [name], "retention": name, "storage": "file", "num_replicas": replicas});
        request(nats, &format!("STREAM.CREATE.{name}"), &config.to_string())?;
        Ok(Self {
            nats,
            name,
            retention,
            stored: 0,
            consumers: 0,
        })
    }

    /// Creates a durable consumer, and returns its name as `STREAM.CONSUMER`.
    fn create_consumer(&mut self, outstanding: u16) -> Result<String> {
        self.consumers += 1;
        let name = format!("worker{}", self.consumers);
        let config = json!({
            "durable_name": name,
            "ack_policy": "explicit",
            "ack_wait": ACK_WAIT.as_secs() * 1_000_000_000,
            "max_ack_pending": outstanding,
        });
        let consumer = format!("{}.{name}", self.name);
        let body = json!({"stream_name": self.name, "config": config});
        request(
            self.nats,
            &format!("CONSUMER.CREATE.{consumer}"),
            &body.to_string(),
        )?;
        Ok(consumer)
    }

    /// Returns a consumer's state, once it has a leader and no unacknowledged messages.
    fn idle_state(&self, consumer: &str) -> Result<Value> {
        let started_at = Instant::now();
        loop {
            let info = request(self.nats, &format!("CONSUMER.INFO.{consumer}"), "")?;
            let has_leader = self.nats.urls().len() == 1 || info["cluster"]["leader"].is_string();
            if has_leader && info["num_ack_pending"] == 0 {
                return Ok(info);
            }
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "the consumer is not idle: {info}"
            );
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Queue for Consumer<'_, '_> {
    /// Publishes only the messages that the stream lacks. NATS syncs each one, which takes long.
    fn fill(&mut self, count: u64) -> Result<()> {
        let Stream {
            nats, name, stored, ..
        } = &mut *self.stream;
        let mut connection = Connection::open(nats.address(nats.leader_of(name)?))?;
        let mut sent = *stored;
        while *stored < count {
            while sent < count.min(*stored + FILL_WINDOW) {
                let payload = Stamp {
                    publisher: 0,
                    number: sent,
                }
                .to_payload(PAYLOAD_BYTES);
                connection.publish(name, sent, &payload)?;
                sent += 1;
            }
            let ack: Value = serde_json::from_slice(&connection.receive()?.payload)?;
            ensure!(ack["error"].is_null(), "NATS refused a message: {ack}");
            *stored += 1;
        }
        Ok(())
    }

    fn drain(&mut self, count: u64) -> Result<Duration> {
        let stream = &mut *self.stream;
        let consumer = stream.create_consumer(self.outstanding)?;
        // Connect to the server that delivers and takes the acks, which saves a hop. Servers are named nINDEX.
        let info = stream.idle_state(&consumer)?;
        let leader = info["cluster"]["leader"]
            .as_str()
            .and_then(|name| name.strip_prefix('n')?.parse().ok());
        let mut connection = Connection::open(stream.nats.address(leader.unwrap_or(0)))?;

        let mut completions = Completions::new(count);
        let started_at = Instant::now();
        let pull = json!({"batch": count}).to_string();
        connection.publish(
            &format!("$JS.API.CONSUMER.MSG.NEXT.{consumer}"),
            count,
            &pull,
        )?;
        while !completions.is_done() {
            match connection.receive()? {
                Message {
                    reply_to: Some(subject),
                    payload,
                    ..
                } => {
                    connection.publish(&subject, number_in(&payload)?, "+ACK")?;
                }
                Message { request, .. } => {
                    completions.add(request.context("a message without an ack subject")?)?
                }
            }
        }
        let elapsed = started_at.elapsed();

        let info = stream.idle_state(&consumer)?;
        let is_exact = info["delivered"]["consumer_seq"] == count
            && info["ack_floor"]["consumer_seq"] == count;
        ensure!(
            is_exact,
            "the consumer did not deliver and complete {count} messages: {info}"
        );
        if stream.retention == Retention::WorkQueue {
            stream.stored = 0;
            // NATS deletes messages after it has confirmed their acks. Keep that work out of the next
            // measurement. A replica that loses the consumer first would keep them for ever.
            let info = format!("STREAM.INFO.{}", stream.name);
            while request(stream.nats, &info, "")?["state"]["messages"] != 0 {
                ensure!(
                    started_at.elapsed() - elapsed < STALL_TIMEOUT,
                    "acknowledged messages stay in the stream"
                );
                thread::sleep(Duration::from_millis(10));
            }
        }
        request(stream.nats, &format!("CONSUMER.DELETE.{consumer}"), "")?;
        Ok(elapsed)
    }
}

/// Calls JetStream's API.
fn request(nats: &Nats, operation: &str, body: &str) -> Result<Value> {
    let response = nats.request(&format!("$JS.API.{operation}"), body)?;
    ensure!(
        response["error"].is_null(),
        "NATS refused {operation}: {response}"
    );
    Ok(response)
}

/// A NATS connection that pipelines requests. The reply to request `N` arrives on the subject `INBOX.N`.
struct Connection {
    socket: BufReader<TcpStream>,
    /// Unique among the connections that are open.
    inbox: String,
    /// Commands that have not been sent yet.
    output: Vec<u8>,
}

/// A message from the server.
struct Message {
    /// The number of the request that it replies to. A stream's message has none.
    request: Option<u64>,
    /// The subject on which a stream's message is acknowledged.
    reply_to: Option<String>,
    payload: Vec<u8>,
}

impl Connection {
    fn open(server: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(server)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(STALL_TIMEOUT))?;
        let inbox = format!("_INBOX.{}-{}.", server.port(), socket.local_addr()?.port());
        let mut socket = BufReader::with_capacity(64 << 10, socket);
        let greeting = format!("CONNECT {{\"verbose\":false}}\r\nSUB {inbox}* 1\r\nPING\r\n");
        socket.get_mut().write_all(greeting.as_bytes())?;
        let mut line = String::new();
        while line != "PONG\r\n" {
            line.clear();
            ensure!(
                socket.read_line(&mut line)? > 0,
                "NATS closed the connection"
            );
        }
        Ok(Self {
            socket,
            inbox,
            output: Vec::new(),
        })
    }

    /// Queues a request. It is sent when `receive` has to wait.
    fn publish(&mut self, subject: &str, request: u64, payload: &str) -> Result<()> {
        Ok(write!(
            self.output,
            "PUB {subject} {}{request} {}\r\n{payload}\r\n",
            self.inbox,
            payload.len()
        )?)
    }

    fn receive(&mut self) -> Result<Message> {
        loop {
            if self.socket.buffer().is_empty() {
                self.socket.get_mut().write_all(&self.output)?;
                self.output.clear();
            }
            let mut line = String::new();
            self.socket
                .read_line(&mut line)
                .context("NATS sent nothing")?;
            match &line.split_whitespace().collect::<Vec<_>>()[..] {
                ["INFO", ..] => {}
                ["PING"] => self.output.extend_from_slice(b"PONG\r\n"),
                ["MSG", subject, _subscription, reply_to @ .., bytes] => {
                    let mut payload = vec![0; bytes.parse::<usize>()? + "\r\n".len()];
                    self.socket.read_exact(&mut payload)?;
                    return Ok(Message {
                        request: subject
                            .strip_prefix(&self.inbox)
                            .and_then(|number| number.parse().ok()),
                        reply_to: reply_to.first().map(|subject| (*subject).to_owned()),
                        payload,
                    });
                }
                _ => bail!("NATS sent {line:?}"),
            }
        }
    }
}
