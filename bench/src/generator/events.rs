//! A load of user events, and an event handler that echoes them.
//!
//! Each session has one event in flight. It sends the next after receiving the handler's reply and then the
//! ack.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::clients::{Clients, STALL_TIMEOUT};
use super::{Measurement, Meter, Subject, Window};
use crate::endpoint::ClientRole;
use crate::frame::{self, Opcode};
use crate::message::{self, Downstream, RELIABLE_JSON, Stamp, WriteRequest};

const HEADERS_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The parameters of the event load.
#[derive(Clone, Copy, Debug)]
pub struct EventPlan {
    pub sessions: u16,
    pub payload_bytes: usize,
    pub window: Window,
}

/// Applies the load to `subject` and counts events that were handled and acknowledged.
///
/// # Errors
/// Fails if the server refuses, closes or stalls, or if an event is not followed by its echo and then its
/// ack.
pub fn run(subject: &Subject, plan: &EventPlan) -> Result<Measurement> {
    run_with(subject, plan, message::write_event)
}

/// Like [`run`], with events or invocations. An invocation is complete with its response.
///
/// # Errors
/// See [`run`].
pub fn run_with(subject: &Subject, plan: &EventPlan, write: WriteRequest) -> Result<Measurement> {
    let mut sessions = Sessions {
        write,
        ..Sessions::open(subject, plan.sessions, plan.payload_bytes)?
    };
    let mut meter = Meter::new(subject, plan.window);
    (0..plan.sessions).try_for_each(|session| sessions.send(session))?;
    let mut progress = Instant::now();
    loop {
        let before = sessions.handled;
        for session in sessions.poll()? {
            sessions.send(session)?;
        }
        if sessions.handled > before {
            progress = Instant::now();
        }
        ensure!(
            progress.elapsed() < STALL_TIMEOUT,
            "no event was acknowledged for {STALL_TIMEOUT:?}"
        );
        if let Some(measurement) = meter.update(sessions.handled)? {
            return Ok(measurement);
        }
    }
}

/// Measures the latencies of events through `subject`, alternating with direct HTTP calls that send the same
/// body to the handler.
///
/// # Errors
/// See [`run`].
pub fn latencies(
    subject: &Subject,
    handler: SocketAddr,
    payload_bytes: usize,
    count: u32,
) -> Result<(Vec<Duration>, Vec<Duration>)> {
    let mut sessions = Sessions::open(subject, 1, payload_bytes)?;
    let mut bare = BareCalls::open(handler, payload_bytes)?;
    let mut of_events = Vec::new();
    let mut of_calls = Vec::new();
    for _ in 0..count {
        let started_at = Instant::now();
        sessions.send(0)?;
        while sessions.poll()?.is_empty() {
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "an event was not acknowledged for {STALL_TIMEOUT:?}"
            );
        }
        of_events.push(started_at.elapsed());
        let started_at = Instant::now();
        bare.call()?;
        of_calls.push(started_at.elapsed());
    }
    Ok((of_events, of_calls))
}

/// Sessions with keys from 0, each with at most one event in flight.
struct Sessions {
    clients: Clients,
    write: WriteRequest,
    payload_bytes: usize,
    /// The number of events sent, by session.
    sent: Vec<u64>,
    /// True if the handler's reply to the last event has arrived, by session.
    has_reply: Vec<bool>,
    handled: u64,
    text: Vec<u8>,
    frames: Vec<u8>,
}

impl Sessions {
    fn open(subject: &Subject, count: u16, payload_bytes: usize) -> Result<Self> {
        let mut clients = Clients::new()?;
        let target = subject.endpoint.client_target(ClientRole::Publish);
        clients.open_all(
            usize::from(count),
            &subject.endpoint,
            &target,
            RELIABLE_JSON,
        )?;
        let sent = vec![0; usize::from(count)];
        let has_reply = vec![false; usize::from(count)];
        let write = message::write_event;
        Ok(Self {
            clients,
            write,
            payload_bytes,
            sent,
            has_reply,
            handled: 0,
            text: Vec::new(),
            frames: Vec::new(),
        })
    }

    fn send(&mut self, session: u16) -> Result<()> {
        let sent = &mut self.sent[usize::from(session)];
        let stamp = Stamp {
            publisher: session,
            number: *sent,
        };
        *sent += 1;
        (self.write)(*sent, stamp, self.payload_bytes, &mut self.text);
        self.frames.clear();
        frame::push_client_frame(Opcode::Text, &self.text, &mut self.frames);
        self.clients.send(usize::from(session), &self.frames)
    }

    /// Reads and acknowledges the available messages. Returns the sessions whose event is complete.
    fn poll(&mut self) -> Result<Vec<u16>> {
        let mut done = Vec::new();
        let mut due = Vec::new();
        let Self {
            clients,
            sent,
            has_reply,
            handled,
            ..
        } = self;
        clients.poll(Duration::from_millis(100), |key, message| {
            match message {
                Downstream::Delivery { sequence_id, stamp } => {
                    let expected = Stamp {
                        publisher: u16::try_from(key)?,
                        number: sent[key] - 1,
                    };
                    ensure!(
                        stamp == expected && !has_reply[key],
                        "client {key} got an unexpected reply: {stamp:?}"
                    );
                    has_reply[key] = true;
                    due.push((key, sequence_id));
                }
                Downstream::Ack { ack_id } => {
                    ensure!(
                        ack_id == sent[key] && has_reply[key],
                        "client {key} got ack {ack_id} too early"
                    );
                    has_reply[key] = false;
                    *handled += 1;
                    done.push(u16::try_from(key)?);
                }
                Downstream::Response { stamp } => {
                    let expected = Stamp {
                        publisher: u16::try_from(key)?,
                        number: sent[key] - 1,
                    };
                    ensure!(
                        stamp == expected,
                        "client {key} got an unexpected response: {stamp:?}"
                    );
                    *handled += 1;
                    done.push(expected.publisher);
                }
                other => bail!("client {key} got {other:?}"),
            }
            Ok(())
        })?;
        for (key, sequence_id) in due {
            self.frames.clear();
            let ack = message::sequence_ack(sequence_id);
            frame::push_client_frame(Opcode::Text, ack.as_bytes(), &mut self.frames);
            self.clients.send(key, &self.frames)?;
        }
        Ok(done)
    }
}

/// Starts the handler, which runs until the process exits, with a thread for each connection. It echoes each
/// request's body as text, and allows every origin in webhook validation.
///
/// # Errors
/// Fails if it can't listen.
pub fn start_handler() -> Result<SocketAddr> {
    start_handler_with(|_| {})
}

/// Like [`start_handler`], but calls `on_request` with each request's head before it responds.
///
/// # Errors
/// Fails if it can't listen.
pub fn start_handler_with(
    on_request: impl Fn(&str) + Clone + Send + 'static,
) -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for socket in listener.incoming().map_while(std::io::Result::ok) {
            let on_request = on_request.clone();
            // Errors are ignored here, because the gateway reports a broken connection.
            thread::spawn(move || drop(echo(socket, on_request)));
        }
    });
    Ok(address)
}

fn echo(mut socket: TcpStream, on_request: impl Fn(&str)) -> Result<()> {
    socket.set_nodelay(true)?;
    let mut answer = Vec::new();
    let mut received = Vec::new();
    while let Some((head_bytes, body_bytes)) = read_request(&mut socket, &mut received)? {
        on_request(str::from_utf8(&received[..head_bytes])?);
        answer.clear();
        write!(
            answer,
            "HTTP/1.1 200 OK\r\nWebHook-Allowed-Origin: *\r\nContent-Type: text/plain\r\nContent-Length: {body_bytes}\r\n\r\n"
        )?;
        answer.extend_from_slice(&received[head_bytes..head_bytes + body_bytes]);
        socket.write_all(&answer)?;
        received.drain(..head_bytes + body_bytes);
    }
    Ok(())
}

/// Reads a complete request, and returns the lengths of its head and body. Returns `None` at end of stream.
fn read_request(socket: &mut TcpStream, received: &mut Vec<u8>) -> Result<Option<(usize, usize)>> {
    let mut buffer = [0; 16 * 1024];
    loop {
        if let Some((head_bytes, body_bytes)) = parse_request(received)?
            && received.len() >= head_bytes + body_bytes
        {
            return Ok(Some((head_bytes, body_bytes)));
        }
        ensure!(
            received.len() <= REQUEST_BYTES_MAX,
            "a request of more than {REQUEST_BYTES_MAX} bytes"
        );
        match socket.read(&mut buffer)? {
            0 => return Ok(None),
            bytes => received.extend_from_slice(&buffer[..bytes]),
        }
    }
}

/// Returns the lengths of a request's head and body, or `None` if the head is incomplete.
fn parse_request(bytes: &[u8]) -> Result<Option<(usize, usize)>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = request.parse(bytes)? else {
        return Ok(None);
    };
    Ok(Some((head_bytes, content_length(request.headers)?)))
}

fn content_length(headers: &[httparse::Header<'_>]) -> Result<usize> {
    match headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("content-length"))
    {
        Some(header) => Ok(std::str::from_utf8(header.value)?.parse()?),
        None => Ok(0),
    }
}

/// Calls of the handler without a gateway, over one connection.
struct BareCalls {
    socket: TcpStream,
    request: Vec<u8>,
    received: Vec<u8>,
}

impl BareCalls {
    fn open(handler: SocketAddr, payload_bytes: usize) -> Result<Self> {
        let socket = TcpStream::connect(handler)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(STALL_TIMEOUT))?;
        let head = format!(
            "POST /echo HTTP/1.1\r\nHost: {handler}\r\nContent-Type: text/plain\r\nContent-Length: {payload_bytes}\r\n\r\n"
        );
        let request = [head.as_bytes(), &vec![b'x'; payload_bytes]].concat();
        Ok(Self {
            socket,
            request,
            received: Vec::new(),
        })
    }

    fn call(&mut self) -> Result<()> {
        self.socket.write_all(&self.request)?;
        self.received.clear();
        let mut buffer = [0; 16 * 1024];
        loop {
            let bytes = self.socket.read(&mut buffer)?;
            ensure!(bytes > 0, "the handler closed a connection");
            self.received.extend_from_slice(&buffer[..bytes]);
            let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
            let mut response = httparse::Response::new(&mut headers);
            if let httparse::Status::Complete(head_bytes) = response.parse(&self.received)? {
                let body_bytes = content_length(response.headers)?;
                if self.received.len() >= head_bytes + body_bytes {
                    let status = response.code.context("an answer without a status")?;
                    ensure!(status == 200, "the handler answered {status}");
                    return Ok(());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_handler_echoes_the_request_body() {
        let handler = start_handler().unwrap();
        let mut calls = BareCalls::open(handler, 5).unwrap();
        for _ in 0..2 {
            calls.call().unwrap();
            assert!(calls.received.ends_with(b"\r\n\r\nxxxxx"));
        }
    }
}
