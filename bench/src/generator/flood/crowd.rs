//! A crowd: the description of sockets that behave alike, and of the evidence that they have had their effect.

use std::sync::Arc;
use std::time::Duration;

use crate::frame::{self, Opcode};

type OnRead = dyn Fn(usize, &[u8]) + Send;

/// The behaviour of some sockets.
pub struct Crowd {
    pub sockets: usize,
    /// Returns a socket's upgrade request, if any, given its index. Nothing else is sent before the response. In the
    /// HTTP transport, the request `open` takes that place.
    pub upgrade: Box<dyn Fn(usize) -> Option<String> + Send>,
    /// Returns a socket's next part, given its index and the number of parts sent, or `None` if it has none now.
    pub part: Box<dyn Fn(usize, u64) -> Option<Part> + Send>,
    /// The number of parts by which a socket may be ahead of its answers: refusals, and the goal's text.
    pub window: u64,
    /// False if the sockets read only the response to their upgrade.
    pub reads: bool,
    /// The least time between a socket's sequence acks.
    pub ack_interval: Duration,
    /// The time after its upgrade at which a WebSocket is dropped and replaced.
    pub lifetime: Option<Duration>,
    /// The text on whose arrival a socket is dropped and replaced.
    pub last_text: Option<&'static str>,
    /// Gets the socket's index and the bytes of each read.
    pub on_read: Box<OnRead>,
    /// True if a WebSocket that the server closes is replaced. Other sockets always are.
    pub returns: bool,
    pub goal: Goal,
}

/// The count that shows that a crowd has reached its subject, and was not merely rejected.
#[derive(Clone, Copy)]
pub struct Goal {
    pub count: u64,
    /// What is counted, in the plural.
    pub unit: &'static str,
    pub evidence: Evidence,
}

/// The source of a [`Goal`]'s count.
#[derive(Clone, Copy)]
pub enum Evidence {
    /// The occurrences of this text in what the sockets have read.
    Text(&'static str),
    /// The sockets that the server has closed.
    Closes,
    /// The value of this series of the gateway's metrics.
    Metric(&'static str),
    /// The most slow invocations that have run at once in the event handler.
    SlowCalls,
}

/// Bytes to send after a pause.
#[derive(Clone)]
pub struct Part {
    pub bytes: Arc<[u8]>,
    pub pause: Duration,
}

impl Crowd {
    /// Returns TCP connections that send nothing. Their goal is empty.
    pub fn silent(sockets: usize) -> Self {
        Self {
            sockets,
            upgrade: Box::new(|_| None),
            part: Box::new(|_, _| None),
            window: u64::MAX,
            reads: true,
            ack_interval: Duration::ZERO,
            lifetime: None,
            last_text: None,
            on_read: Box::new(|_, _| {}),
            returns: true,
            goal: Goal {
                count: 0,
                unit: "closed",
                evidence: Evidence::Closes,
            },
        }
    }

    /// Returns connections that pipeline `request` without end.
    pub fn http(sockets: usize, request: String) -> Self {
        let part = Part::new(request.into_bytes());
        Self::silent(sockets).sending(move |_| Some(part.clone()))
    }

    /// Returns WebSockets that send nothing. Their goal is that all are upgraded.
    pub fn clients(sockets: usize, upgrade: String) -> Self {
        let mut crowd = Self::silent(sockets);
        crowd.upgrade = Box::new(move |_| Some(upgrade.clone()));
        crowd.until(sockets as u64, "upgrades", Evidence::Text("HTTP/1.1 101"))
    }

    /// Makes each socket send these parts, which are numbered from 0.
    pub fn sending(mut self, part: impl Fn(u64) -> Option<Part> + Send + 'static) -> Self {
        self.part = Box::new(move |_, number| part(number));
        self
    }

    /// Makes each socket send `count` requests, given their ack ids from 1, and `per_write` of them at a time.
    pub fn requesting(
        self,
        count: u64,
        per_write: u64,
        request: impl Fn(u64) -> String + Send + 'static,
    ) -> Self {
        self.sending(move |number| {
            let first = number * per_write + 1;
            let last = count.min(first + per_write - 1);
            (first <= last).then(|| Part::frames((first..=last).map(&request)))
        })
    }

    /// Sets the goal.
    pub fn until(mut self, count: u64, unit: &'static str, evidence: Evidence) -> Self {
        self.goal = Goal {
            count,
            unit,
            evidence,
        };
        self
    }

    /// Sets the goal to `count` requests that have succeeded.
    pub fn until_acks(self, count: u64) -> Self {
        self.until(count, "acks", Evidence::Text(r#""success":true"#))
    }
}

impl Part {
    /// Creates a part without a pause.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self {
            bytes: bytes.into(),
            pause: Duration::ZERO,
        }
    }

    /// Creates a part with a text frame for each message.
    pub fn frames(messages: impl IntoIterator<Item = String>) -> Self {
        let mut bytes = Vec::new();
        for message in messages {
            frame::push_client_frame(Opcode::Text, message.as_bytes(), &mut bytes);
        }
        Self::new(bytes)
    }

    /// Sets the pause.
    pub fn after(self, pause: Duration) -> Self {
        Self { pause, ..self }
    }
}
