//! The floods of the HTTP transport. Each socket has one connection, on which it sends a request after each response.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::crowd::Evidence::{Metric, Text};
use super::crowd::{Crowd, Evidence, Part};
use super::requests::{self, ATTACKER, GROUP};
use crate::endpoint::Endpoint;
use crate::generator::queue::http::content_length;
use crate::message::{HUB, RELIABLE_JSON};

/// More than the default of `http_connections_max`.
const HELD_POLLS: usize = 2_500;
const WAIT_SECONDS_MAX: u64 = 25;
const PUBLISHES_PER_SEND: u64 = 64;
const OPEN_SOCKETS: Evidence = Metric("oncewire_http_sockets");
/// The first poll of a socket brings this, and the next one is held.
const CONNECTED: Evidence = Text(r#""event":"connected""#);

/// A request of an open socket.
enum Step {
    Poll { wait_seconds: u64 },
    Send(Part),
}

/// Returns sockets that each hold a poll.
pub fn held_polls(endpoint: &Endpoint) -> Vec<Crowd> {
    vec![holders(endpoint, HELD_POLLS)]
}

/// Returns sockets that hold a poll, and further ones that cancel theirs after a second and are replaced.
pub fn cancelled_polls(endpoint: &Endpoint) -> Vec<Crowd> {
    let mut quitters = crowd(endpoint, 100, long_poll);
    quitters.lifetime = Some(Duration::from_secs(1));
    let quitters = quitters.until(500, "sessions", CONNECTED);
    vec![holders(endpoint, 500), quitters]
}

/// Returns sockets that poll without waiting.
pub fn empty_polls(endpoint: &Endpoint) -> Vec<Crowd> {
    let pollers = crowd(endpoint, 500, |_| Some(Step::Poll { wait_seconds: 0 }));
    vec![pollers.until(10_000, "responses", Text("HTTP/1.1 200"))]
}

/// Returns sockets that send empty publishes and poll, in turn.
pub fn publishes(endpoint: &Endpoint) -> Vec<Crowd> {
    let publishers = crowd(endpoint, 500, |number| {
        if number % 2 == 1 {
            return Some(Step::Poll { wait_seconds: 0 });
        }
        let first = number / 2 * PUBLISHES_PER_SEND + 1;
        let ack_ids = first..first + PUBLISHES_PER_SEND;
        let frames = Part::frames(ack_ids.map(|id| requests::publish("nobody", 0, id)));
        Some(Step::Send(frames))
    });
    vec![publishers.until_acks(50_000)]
}

/// Returns members of [`GROUP`] that never poll.
pub fn absent_members(endpoint: &Endpoint, sockets: usize) -> Crowd {
    crowd(endpoint, sockets, |_| None).until(sockets as u64, "sockets", OPEN_SOCKETS)
}

fn holders(endpoint: &Endpoint, sockets: usize) -> Crowd {
    crowd(endpoint, sockets, long_poll).until(sockets as u64, "sessions", CONNECTED)
}

fn long_poll(_: u64) -> Option<Step> {
    Some(Step::Poll {
        wait_seconds: WAIT_SECONDS_MAX,
    })
}

/// Returns sockets of [`ATTACKER`] in [`GROUP`] that take these steps, which are numbered from 0. A socket that the
/// gateway has dropped is replaced.
fn crowd(endpoint: &Endpoint, sockets: usize, step: fn(u64) -> Option<Step>) -> Crowd {
    let host = endpoint.address.to_string();
    let target = endpoint.target_as(Some(ATTACKER), &["webpubsub.sendToGroup"], &[GROUP]);
    let query = format!("oncewire_http=open&oncewire_subprotocol={RELIABLE_JSON}");
    let open = head(&host, &format!("{target}&{query}"), 0);
    let states = Arc::new(Mutex::new(vec![HttpSocket::default(); sockets]));

    let mut crowd = Crowd::silent(sockets);
    // The swarm's acks would be bare frames, outside a request.
    crowd.ack_interval = Duration::MAX;
    crowd.last_text = Some("HTTP/1.1 410");
    let shared = Arc::clone(&states);
    crowd.upgrade = Box::new(move |index| {
        shared.lock()[index] = HttpSocket::default();
        Some(open.clone())
    });
    let shared = Arc::clone(&states);
    crowd.on_read = Box::new(move |index, bytes| shared.lock()[index].read(bytes));
    crowd.part = Box::new(move |index, number| {
        let socket = &mut states.lock()[index];
        if socket.awaited.is_some() {
            return None;
        }
        Some(socket.request(&host, step(number)?))
    });
    crowd
}

fn head(host: &str, target: &str, body_bytes: usize) -> String {
    format!("POST {target} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {body_bytes}\r\n\r\n")
}

/// The kind of a request.
#[derive(Clone, Copy)]
enum Verb {
    Open,
    Poll,
    Send,
}

/// What a client must remember of a socket. It starts with an unanswered `open`.
#[derive(Clone)]
struct HttpSocket {
    /// The request whose response is not complete.
    awaited: Option<Verb>,
    /// What has come of that response.
    response: Vec<u8>,
    key: String,
    polled_bytes: usize,
    sent_bytes: usize,
}

impl Default for HttpSocket {
    fn default() -> Self {
        Self {
            awaited: Some(Verb::Open),
            response: Vec::new(),
            key: String::new(),
            polled_bytes: 0,
            sent_bytes: 0,
        }
    }
}

impl HttpSocket {
    /// Takes further bytes of the awaited response.
    fn read(&mut self, bytes: &[u8]) {
        self.response.extend_from_slice(bytes);
        let Some(body) = whole_body(&self.response) else {
            return;
        };
        match self.awaited.take() {
            Some(Verb::Open) => self.key = String::from_utf8_lossy(body).trim_end().to_owned(),
            Some(Verb::Poll) => self.polled_bytes += body.len(),
            Some(Verb::Send) | None => {}
        }
        self.response.clear();
    }

    /// Returns the request for a step, and awaits its response.
    fn request(&mut self, host: &str, step: Step) -> Part {
        let key = &self.key;
        let (name, body) = match step {
            Step::Poll { wait_seconds } => {
                self.awaited = Some(Verb::Poll);
                let line = format!("{key} {} {wait_seconds}\n", self.polled_bytes);
                ("poll", line.into_bytes())
            }
            Step::Send(frames) => {
                self.awaited = Some(Verb::Send);
                let line = format!("{key} {}\n", self.sent_bytes);
                self.sent_bytes += frames.bytes.len();
                ("send", [line.as_bytes(), &frames.bytes].concat())
            }
        };
        let target = format!("/client/hubs/{HUB}?oncewire_http={name}");
        Part::new([head(host, &target, body.len()).as_bytes(), &body].concat())
    }
}

/// Returns the body of a response, once all of it has come.
fn whole_body(response: &[u8]) -> Option<&[u8]> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut parsed = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = parsed.parse(response).ok()? else {
        return None;
    };
    response[head_bytes..].get(..content_length(parsed.headers).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_count_the_bodies_wherever_reads_end() {
        for read_bytes in [1, 7, 100] {
            let mut socket = HttpSocket::default();
            let answer = |socket: &mut HttpSocket, body: &str| {
                let length = body.len();
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
                for read in response.as_bytes().chunks(read_bytes) {
                    assert!(socket.awaited.is_some());
                    socket.read(read);
                }
                assert!(socket.awaited.is_none());
            };
            answer(&mut socket, "KEY\n");
            let poll = || Step::Poll { wait_seconds: 9 };
            let send = || Step::Send(Part::new(b"abc".to_vec()));
            for (step, body, response) in [
                (poll(), "KEY 0 9\n", "12345"),
                (send(), "KEY 0\nabc", ""),
                (poll(), "KEY 5 9\n", ""),
                (send(), "KEY 3\nabc", ""),
            ] {
                let request = socket.request("host", step).bytes;
                let end = format!("Content-Length: {}\r\n\r\n{body}", body.len());
                assert!(request.ends_with(end.as_bytes()), "{body}");
                answer(&mut socket, response);
            }
        }
    }
}
