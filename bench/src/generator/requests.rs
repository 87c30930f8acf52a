//! A load of REST requests over keep-alive connections.
//!
//! In each turn, every connection sends one request. Then the responses are read, and then the clients'
//! deliveries.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::clients::{Clients, STALL_TIMEOUT};
use super::{Measurement, Meter, Subject, Window};
use crate::endpoint::Endpoint;
use crate::frame::{self, Opcode};
use crate::message::{self, Downstream};

/// A client acknowledges after this many deliveries, far below the gateway's outbox limit.
const ACKNOWLEDGE_EVERY: u32 = 256;
const HEAD_BYTES_MAX: usize = 4096;
const HEADERS_MAX: usize = 16;

/// One kind of request.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: &'static str,
    /// The percent-encoded path after the hub's name.
    pub path: &'static str,
    /// Percent-encoded; may be empty.
    pub query: &'static str,
    /// The text body, if the operation has one.
    pub body: Option<String>,
    /// The status of success.
    pub status: u16,
    /// The number of clients that receive a message.
    pub deliveries: u64,
}

/// The parameters of the REST load. The requests are sent in rotation.
#[derive(Clone, Debug)]
pub struct RequestPlan<'a> {
    pub hub: &'static str,
    pub requests: &'a [Request],
    pub connections: u16,
    pub window: Window,
}

/// Applies the load to `subject` and counts requests. `clients` holds `count` connected clients, with keys
/// from 0.
///
/// # Errors
/// The server refuses or stalls, or a client gets more or less than it should.
pub fn run(
    subject: &Subject,
    clients: &mut Clients,
    count: usize,
    plan: &RequestPlan<'_>,
) -> Result<Measurement> {
    let endpoint = &subject.endpoint;
    let connect = |_| Connection::open(endpoint);
    let mut connections = (0..plan.connections)
        .map(connect)
        .collect::<Result<Vec<_>>>()?;
    let prepared = plan
        .requests
        .iter()
        .map(|request| PreparedRequest::new(request, plan.hub, endpoint));
    let prepared = prepared.collect::<Result<Vec<_>>>()?;
    let mut meter = Meter::new(subject, plan.window);
    let mut inboxes = vec![Inbox::default(); count];
    let mut operations = 0_u64;
    let mut owed = 0_u64;
    loop {
        // All requests of a turn are of one kind, because the next kind may depend on their effect.
        let prepared =
            &prepared[(operations / u64::from(plan.connections)) as usize % prepared.len()];
        for connection in &mut connections {
            connection.send(prepared, operations)?;
            operations += 1;
            owed += prepared.deliveries;
        }
        for connection in &mut connections {
            connection.receive(prepared.status)?;
        }
        let started_at = Instant::now();
        while owed > 0 {
            let mut due = Vec::new();
            clients.poll(Duration::from_millis(100), |key, message| {
                let Downstream::Delivery { sequence_id, .. } = message else {
                    bail!("client {key} got {message:?}")
                };
                owed = owed
                    .checked_sub(1)
                    .context("a client got an unexpected delivery")?;
                if inboxes[key].count_delivery() {
                    due.push((key, sequence_id));
                }
                Ok(())
            })?;
            for (key, sequence_id) in due {
                let mut frames = Vec::new();
                frame::push_client_frame(
                    Opcode::Text,
                    message::sequence_ack(sequence_id).as_bytes(),
                    &mut frames,
                );
                clients.send(key, &frames)?;
            }
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "{owed} deliveries are missing"
            );
        }
        if let Some(measurement) = meter.update(operations)? {
            return Ok(measurement);
        }
    }
}

/// Counts a client's unacknowledged deliveries.
#[derive(Clone, Copy, Default)]
struct Inbox {
    unacknowledged: u32,
}

impl Inbox {
    /// Counts a delivery. Returns true if it is time to acknowledge.
    fn count_delivery(&mut self) -> bool {
        self.unacknowledged = (self.unacknowledged + 1) % ACKNOWLEDGE_EVERY;
        self.unacknowledged == 0
    }
}

/// A serialized request, split where the request id is inserted.
struct PreparedRequest {
    head: String,
    tail: String,
    status: u16,
    deliveries: u64,
}

impl PreparedRequest {
    fn new(request: &Request, hub: &str, endpoint: &Endpoint) -> Result<Self> {
        let Request {
            method,
            path,
            query,
            body,
            status,
            deliveries,
        } = request;
        let path = format!("/api/hubs/{hub}/{path}");
        let token = endpoint.rest_token(&path);
        let head = format!(
            "{method} {path}?api-version=2024-12-01&{query} HTTP/1.1\r\nHost: {}\r\nAuthorization: Bearer {token}\r\n\
             Accept: application/json\r\nx-ms-client-request-id: ",
            endpoint.address
        );
        let tail = match body {
            Some(body) => {
                format!(
                    "\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                )
            }
            None => "\r\nContent-Length: 0\r\n\r\n".to_owned(),
        };
        Ok(Self {
            head,
            tail,
            status: *status,
            deliveries: *deliveries,
        })
    }
}

/// An HTTP connection.
struct Connection {
    socket: TcpStream,
    sent: Vec<u8>,
    received: Vec<u8>,
}

impl Connection {
    fn open(endpoint: &Endpoint) -> Result<Self> {
        let socket = TcpStream::connect(endpoint.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(STALL_TIMEOUT))?;
        Ok(Self {
            socket,
            sent: Vec::new(),
            received: Vec::new(),
        })
    }

    fn send(&mut self, request: &PreparedRequest, number: u64) -> Result<()> {
        self.sent.clear();
        write!(self.sent, "{}{number:032x}{}", request.head, request.tail)?;
        Ok(self.socket.write_all(&self.sent)?)
    }

    /// Reads a response. Only error responses have a body here.
    fn receive(&mut self, expected: u16) -> Result<()> {
        self.received.clear();
        loop {
            let mut buffer = [0; 1024];
            let read = self.socket.read(&mut buffer)?;
            ensure!(read > 0, "the server closed an HTTP connection");
            self.received.extend_from_slice(&buffer[..read]);
            ensure!(
                self.received.len() <= HEAD_BYTES_MAX,
                "an answer of more than {HEAD_BYTES_MAX} bytes"
            );
            if let Some(status) = parse_status(&self.received)? {
                ensure!(
                    status == expected,
                    "{}",
                    String::from_utf8_lossy(&self.received)
                );
                return Ok(());
            }
        }
    }
}

/// Returns a response's status, or `None` if its head is incomplete.
fn parse_status(bytes: &[u8]) -> Result<Option<u16>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    if response.parse(bytes)?.is_partial() {
        return Ok(None);
    }
    response
        .code
        .context("an answer without a status")
        .map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_parsed_when_its_head_is_complete() {
        let answer = b"HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n";
        for cut in [0, 1, answer.len() - 1] {
            assert_eq!(parse_status(&answer[..cut]).unwrap(), None);
        }
        assert_eq!(parse_status(answer).unwrap(), Some(202));
        assert!(parse_status(b"no http\r\n\r\n").is_err());
    }

    #[test]
    fn a_client_acknowledges_periodically() {
        let mut inbox = Inbox::default();
        let acks = (0..3 * ACKNOWLEDGE_EVERY)
            .filter(|_| inbox.count_delivery())
            .count();
        assert_eq!(acks, 3);
    }
}
