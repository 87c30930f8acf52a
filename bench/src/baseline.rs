//! The baseline: a minimal server that the gateway is measured against.
//!
//! It uses one thread, and no async runtime. Each publish is encoded once. For each subscriber, the
//! frame header, the sequence id and that body are copied into a reused buffer and sent with one nonblocking
//! write. All publishes of one read share that write. It has no queue, log, redelivery or token check, and
//! parses only what the load generator sends. Sequence acks are read and ignored.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::{Context as _, Result, bail, ensure};
use memchr::memmem;
use slab::Slab;

use crate::endpoint::names_a_group;
use crate::frame::{self, Opcode, Sender};
use crate::handshake;
use crate::message::GROUP;
use crate::poll::{Poller, ReadBuffer, Ready, Received, is_peer_gone};

/// Run the baseline server. It prints its connection string, and serves until the first error.
#[derive(clap::Args)]
pub struct BaselineArgs {
    /// Address to listen on; port 0 picks one.
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Key to print in the connection string. The baseline does not check tokens.
    #[arg(long, default_value = "unchecked")]
    access_key: String,
}

/// Runs the `baseline` command.
///
/// # Errors
/// Fails if the address can't be bound, or if [`serve`] fails.
pub fn run(args: &BaselineArgs) -> Result<Infallible> {
    let listener = TcpListener::bind(args.listen)?;
    let address = listener.local_addr()?;
    writeln!(
        io::stdout(),
        "connection string: Endpoint=http://{address};AccessKey={};Version=1.0;",
        args.access_key
    )?;
    serve(listener)
}

/// Serves until the first error.
///
/// # Errors
/// Fails if a peer breaks the protocol or a subscriber does not read. The load generator keeps only one burst
/// in flight, so a partial write indicates a mistake in the benchmark.
pub fn serve(listener: TcpListener) -> Result<Infallible> {
    listener.set_nonblocking(true)?;
    let poller = Poller::new()?;
    poller.add(&listener, LISTENER)?;
    let mut baseline = Baseline {
        listener: mio::net::TcpListener::from_std(listener),
        poller,
        connections: Slab::new(),
        buffer: ReadBuffer::new(),
        batch: Batch::default(),
        out: Vec::new(),
    };
    let mut ready = Vec::new();
    loop {
        baseline.poller.wait(None, &mut ready)?;
        for &event in &ready {
            match event.token {
                LISTENER => baseline.accept()?,
                _ => baseline.read(event)?,
            }
        }
    }
}

const LISTENER: usize = usize::MAX;

struct Baseline {
    listener: mio::net::TcpListener,
    poller: Poller,
    connections: Slab<Connection>,
    buffer: ReadBuffer,
    batch: Batch,
    out: Vec<u8>,
}

struct Connection {
    socket: TcpStream,
    remainder: Vec<u8>,
    stage: Stage,
}

enum Stage {
    Upgrading,
    Publisher,
    Subscriber { sequence_id: u64 },
}

/// The publishes of one read.
#[derive(Default)]
struct Batch {
    /// The bytes that follow the sequence id in each delivery.
    bodies: Vec<Vec<u8>>,
    /// The number of `bodies` in use. The rest keep their allocations for the next batch.
    len: usize,
    /// The ack frames for the publisher.
    acks: Vec<u8>,
}

impl Baseline {
    fn accept(&mut self) -> Result<()> {
        loop {
            let socket = match self.listener.accept() {
                Ok((socket, _)) => TcpStream::from(socket),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => return Err(error.into()),
            };
            socket.set_nodelay(true)?;
            let entry = self.connections.vacant_entry();
            self.poller.add(&socket, entry.key())?;
            entry.insert(Connection {
                socket,
                remainder: Vec::new(),
                stage: Stage::Upgrading,
            });
        }
    }

    fn read(&mut self, ready: Ready) -> Result<()> {
        let key = ready.token;
        let connection = &mut self.connections[key];
        let bytes = match self.buffer.receive(
            &self.poller,
            ready,
            &connection.socket,
            &mut connection.remainder,
        )? {
            Received::Bytes(bytes) => bytes,
            Received::Nothing => return Ok(()),
            Received::Closed => {
                self.connections.remove(key);
                return Ok(());
            }
        };
        if matches!(connection.stage, Stage::Upgrading) {
            return connection.upgrade(bytes);
        }
        self.batch.clear();
        let mut closing = false;
        let consumed = frame::decode(bytes, Sender::Client, |opcode, payload| {
            match opcode {
                Opcode::Text if payload.starts_with(br#"{"type":"sendToGroup""#) => {
                    self.batch.push(payload)?
                }
                Opcode::Text | Opcode::Pong => {}
                Opcode::Close => closing = true,
                Opcode::Binary | Opcode::Ping => {
                    bail!("the load generator sends no {opcode:?} frames")
                }
            }
            Ok(())
        })?;
        connection.remainder.extend_from_slice(&bytes[consumed..]);
        if closing {
            self.connections.remove(key);
        } else if self.batch.len > 0 {
            self.fan_out()?;
            write_once(&self.connections[key].socket, &self.batch.acks)?;
        }
        Ok(())
    }

    fn fan_out(&mut self) -> Result<()> {
        for (_, connection) in &mut self.connections {
            let Stage::Subscriber { sequence_id } = &mut connection.stage else {
                continue;
            };
            self.out.clear();
            for body in &self.batch.bodies[..self.batch.len] {
                *sequence_id += 1;
                push_delivery(*sequence_id, body, &mut self.out);
            }
            write_once(&connection.socket, &self.out)?;
        }
        Ok(())
    }
}

impl Connection {
    fn upgrade(&mut self, bytes: &[u8]) -> Result<()> {
        let Some(upgrade) = handshake::parse_request(bytes)? else {
            self.remainder.extend_from_slice(bytes);
            return Ok(());
        };
        ensure!(
            upgrade.head_bytes == bytes.len(),
            "the load generator waits for the answer before it sends more"
        );
        let subscribes = names_a_group(&upgrade.target);
        self.stage = if subscribes {
            Stage::Subscriber { sequence_id: 0 }
        } else {
            Stage::Publisher
        };
        let mut answer = handshake::response(&upgrade).into_bytes();
        let connected =
            br#"{"type":"system","event":"connected","userId":null,"connectionId":"baseline"}"#;
        frame::push_server_text_header(connected.len(), &mut answer);
        answer.extend_from_slice(connected);
        write_once(&self.socket, &answer)
    }
}

impl Batch {
    fn clear(&mut self) {
        self.len = 0;
        self.acks.clear();
    }

    /// Adds a publish in the format of [`crate::message::write_publish`], where `data` is the last field.
    fn push(&mut self, publish: &[u8]) -> Result<()> {
        let ack_id = after(publish, br#""ackId":"#)?;
        let ack_id = &ack_id[..ack_id
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count()];
        let data_to_end = after(publish, br#""data":"#)?;

        if self.len == self.bodies.len() {
            self.bodies.push(Vec::new());
        }
        let body = &mut self.bodies[self.len];
        self.len += 1;
        body.clear();
        body.extend_from_slice(br#","type":"message","from":"group","group":""#);
        body.extend_from_slice(GROUP.as_bytes());
        body.extend_from_slice(br#"","fromUserId":null,"dataType":"text","data":"#);
        body.extend_from_slice(data_to_end);

        let ack = [br#"{"type":"ack","ackId":"#, ack_id, br#","success":true}"#];
        frame::push_server_text_header(ack.iter().map(|part| part.len()).sum(), &mut self.acks);
        ack.iter()
            .for_each(|part| self.acks.extend_from_slice(part));
        Ok(())
    }
}

fn push_delivery(sequence_id: u64, body: &[u8], out: &mut Vec<u8>) {
    const PREFIX: &[u8] = br#"{"sequenceId":"#;
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(sequence_id).as_bytes();
    frame::push_server_text_header(PREFIX.len() + digits.len() + body.len(), out);
    out.extend_from_slice(PREFIX);
    out.extend_from_slice(digits);
    out.extend_from_slice(body);
}

fn write_once(mut socket: &TcpStream, bytes: &[u8]) -> Result<()> {
    match socket.write(bytes) {
        Ok(written) => {
            ensure!(
                written == bytes.len(),
                "a socket took {written} of {} bytes: its peer is too slow",
                bytes.len()
            );
            Ok(())
        }
        // The next poll reports the closed socket, which is then removed.
        Err(error) if is_peer_gone(&error) => Ok(()),
        Err(error) => Err(error).context("a socket took no bytes"),
    }
}

fn after<'a>(text: &'a [u8], marker: &[u8]) -> Result<&'a [u8]> {
    let start =
        memmem::find(text, marker).context("a publish that is not from the load generator")?;
    Ok(&text[start + marker.len()..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{self, Downstream, Stamp};

    #[test]
    fn a_delivery_carries_the_publish_and_an_ack_its_id() {
        let stamp = Stamp {
            publisher: 1,
            number: 40,
        };
        let mut publish = Vec::new();
        message::write_publish(GROUP, stamp, 128, &mut publish);
        let mut batch = Batch::default();
        batch.push(&publish).unwrap();
        batch.push(&publish).unwrap();

        let mut out = Vec::new();
        push_delivery(5, &batch.bodies[0], &mut out);
        out.append(&mut batch.acks.clone());
        let mut messages = Vec::new();
        frame::decode(&mut out, Sender::Server, |_, text| {
            serde_json::from_slice::<serde_json::Value>(text)?;
            messages.push(Downstream::parse(text)?);
            Ok(())
        })
        .unwrap();
        let ack = || Downstream::Ack { ack_id: 41 };
        assert_eq!(
            messages,
            [
                Downstream::Delivery {
                    sequence_id: 5,
                    stamp
                },
                ack(),
                ack()
            ]
        );
    }
}
