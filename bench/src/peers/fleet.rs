//! The clients of one scenario: equally large groups of subscribers, and one publisher for each group.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::adapter::{Adapter, Event, Output, Payload, Role};
use super::ledger::{Counts, Ledger};
use super::server::Server;
use crate::endpoint::Endpoint;
use crate::generator::clients::{Clients, HANDSHAKES_IN_FLIGHT_MAX, Incoming};
use crate::generator::{Measurement, Meter, Subject, Window};
use crate::message::{HUB, Stamp};
use crate::sample;
use crate::tls::Connector;

/// A scenario fails if nothing that it waits for arrives for this long. The missing deliveries count as lost.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time that a poll blocks. It is short, so that [`Adapter::on_second`] calls don't bunch up.
const POLL_TIMEOUT: Duration = Duration::from_millis(5);

/// The size of a fleet and of its messages.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The number of hubs that the groups are spread over.
    pub hubs: usize,
    pub groups: u16,
    pub group_size: usize,
    pub payload_bytes: usize,
}

impl Shape {
    /// Returns the name of the hub that has the group with this index.
    pub fn hub_of(&self, group: usize) -> String {
        format!("{HUB}{}", group % self.hubs)
    }
}

/// All clients of a scenario, by index: first the subscribers, group by group, then the publishers.
pub struct Fleet {
    shape: Shape,
    endpoint: Endpoint,
    sockets: Clients,
    adapters: Vec<Box<dyn Adapter>>,
    /// The key of each client's socket, if it has one.
    keys: Vec<Option<usize>>,
    /// The index of each socket's client, by the socket's key.
    owners: Vec<usize>,
    ledger: Ledger,
    /// The number of clients that have a socket and have not yet reported [`Event::Ready`].
    connecting: usize,
    /// The number of publishes that await an ack.
    publishing: u64,
    started_at: Instant,
    /// The number of [`Adapter::on_second`] calls due so far. They are spread evenly over each second.
    turns: usize,
    /// If true, payloads are JSON states instead of filler.
    sends_json: bool,
    /// The latest of those payloads.
    latest_json: Option<(Stamp, Rc<str>)>,
    /// The payload bytes of all WebSocket messages to subscribers.
    pub received_bytes: u64,
    /// If set, collects the stamp and arrival time of each delivery.
    pub arrivals: Option<Vec<(Stamp, Instant)>>,
}

impl Fleet {
    /// Creates the clients, without sockets.
    ///
    /// # Errors
    /// Fails if file descriptors run out.
    pub fn new(
        server: Server,
        endpoint: &Endpoint,
        shape: Shape,
        tls: Option<Connector>,
    ) -> Result<Self> {
        let groups = usize::from(shape.groups);
        let subscribers =
            (0..groups * shape.group_size).map(|index| (index / shape.group_size, true));
        let roles = subscribers.chain((0..groups).map(|group| (group, false)));
        let roles = roles.map(|(group, is_subscriber)| Role {
            hub: shape.hub_of(group),
            group: format!("g{group}"),
            is_subscriber,
        });
        let adapters: Vec<_> = roles
            .enumerate()
            .map(|(index, role)| server.adapter(endpoint, role, index))
            .collect::<Result<_>>()?;
        let mut sockets = Clients::new()?;
        if let Some(connector) = tls {
            sockets.use_tls(connector);
        }
        Ok(Self {
            shape,
            endpoint: endpoint.clone(),
            sockets,
            keys: vec![None; adapters.len()],
            owners: vec![0; adapters.len()],
            adapters,
            ledger: Ledger::new(shape.groups, shape.group_size),
            connecting: 0,
            publishing: 0,
            started_at: Instant::now(),
            turns: 0,
            sends_json: false,
            latest_json: None,
            received_bytes: 0,
            arrivals: None,
        })
    }

    /// Creates the clients of a gateway, and waits until all are connected.
    ///
    /// # Errors
    /// See [`Fleet::new`] and [`Fleet::connect`].
    pub fn connect_to_gateway(endpoint: &Endpoint, shape: Shape) -> Result<Self> {
        let mut fleet = Self::new(Server::OncewireDisk, endpoint, shape, None)?;
        fleet.connect(0..fleet.adapters.len())?;
        fleet.settle()?;
        Ok(fleet)
    }

    /// See [`Clients::use_quick_acks`].
    pub fn use_quick_acks(&mut self) {
        self.sockets.use_quick_acks();
    }

    /// Makes the clients offer `permessage-deflate`, and publish JSON that shrinks as that of an application does.
    pub fn use_compression(&mut self) {
        self.sockets.offer_deflate(true);
        self.sends_json = true;
    }

    /// Returns the bytes of all frames that the subscribers have received on their current sockets.
    pub fn wire_bytes(&self) -> u64 {
        let keys = self.keys[..self.subscribers()].iter().flatten();
        keys.map(|key| self.sockets.wire_bytes(*key)).sum()
    }

    /// Returns the number of groups, which is also that of the publishers.
    pub fn groups(&self) -> u16 {
        self.shape.groups
    }

    /// Returns the number of subscribers.
    pub fn subscribers(&self) -> usize {
        usize::from(self.shape.groups) * self.shape.group_size
    }

    /// Returns the counts so far. Deliveries that are under way count as lost.
    pub fn counts(&self) -> Counts {
        self.ledger.counts()
    }

    /// Opens a socket for each of these clients, with a limited number of handshakes in flight. The last
    /// handshakes may still be in flight when it returns.
    ///
    /// # Errors
    /// Fails if the server refuses a client or stalls. The same holds for the methods below.
    pub fn connect(&mut self, clients: std::ops::Range<usize>) -> Result<()> {
        for index in clients {
            self.wait_for("handshakes", |fleet| {
                (fleet.connecting + 1).saturating_sub(HANDSHAKES_IN_FLIGHT_MAX) as u64
            })?;
            let adapter = &self.adapters[index];
            let key =
                self.sockets
                    .open(&self.endpoint, &adapter.target(), adapter.subprotocol())?;
            (self.keys[index], self.owners[key]) = (Some(key), index);
            self.connecting += 1;
        }
        Ok(())
    }

    /// Closes every subscriber's socket with a TCP reset.
    pub fn cut_subscribers(&mut self) -> Result<()> {
        let subscribers = self.subscribers();
        self.keys[..subscribers]
            .iter_mut()
            .filter_map(Option::take)
            .try_for_each(|key| self.sockets.reset(key))
    }

    /// Makes each publisher send `burst` messages in one write.
    pub fn publish(&mut self, burst: u32) -> Result<()> {
        for group in 0..self.shape.groups {
            self.publish_to(group, burst)?;
        }
        Ok(())
    }

    /// Makes the publisher of one group send `burst` messages in one write.
    pub fn publish_to(&mut self, group: u16, burst: u32) -> Result<()> {
        let index = self.subscribers() + usize::from(group);
        let mut out = Output::default();
        for _ in 0..burst {
            let stamp = self.ledger.publish(group);
            let adapter = &mut self.adapters[index];
            if self.sends_json {
                let json = sample::state(stamp, self.shape.payload_bytes);
                adapter.publish(stamp.number + 1, Payload::Json(&json), &mut out);
                self.latest_json = Some((stamp, json.into()));
            } else {
                let text = stamp.to_payload(self.shape.payload_bytes);
                adapter.publish(stamp.number + 1, Payload::Text(&text), &mut out);
            }
        }
        // A protocol without acks reports `Published` at once, so those publishes are not pending.
        self.publishing += u64::from(burst) - out.events.len() as u64;
        self.send(index, &out.frames)
    }

    /// Publishes for the length of `window`, and measures the server's CPU time and the deliveries. Each burst is
    /// sent once the previous one is delivered and acknowledged.
    pub fn measure(
        &mut self,
        subject: &Subject,
        window: Window,
        burst: u32,
    ) -> Result<Measurement> {
        let mut meter = Meter::new(subject, window);
        loop {
            self.publish(burst)?;
            self.settle()?;
            if let Some(measurement) = meter.update(self.counts().expected)? {
                return Ok(measurement);
            }
        }
    }

    /// Fails unless each subscriber has got each message exactly once and in order.
    pub fn ensure_no_faults(&self) -> Result<()> {
        let counts = self.counts();
        ensure!(counts.faults() == 0, "deliveries went wrong: {counts:?}");
        Ok(())
    }

    /// Waits until every client that has a socket is ready, and every publish is complete and delivered.
    pub fn settle(&mut self) -> Result<()> {
        self.wait_for("handshakes", |fleet| fleet.connecting as u64)?;
        self.wait_for("deliveries", |fleet| fleet.counts().lost)?;
        self.wait_for_acks()
    }

    /// Waits until every publish is complete.
    pub fn wait_for_acks(&mut self) -> Result<()> {
        self.wait_for("acks", |fleet| fleet.publishing)
    }

    /// Handles incoming messages and runs the clients' timers until `deadline`. It sleeps in between, so it can
    /// share a core with the server.
    pub fn run_until(&mut self, deadline: Instant) -> Result<()> {
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            self.sockets.sleep(left.min(POLL_TIMEOUT))?;
            self.poll(Duration::ZERO)?;
        }
        Ok(())
    }

    fn wait_for(&mut self, what: &str, missing: impl Fn(&Self) -> u64) -> Result<()> {
        let mut left = missing(self);
        let mut progress = Instant::now();
        while left > 0 {
            self.poll(POLL_TIMEOUT)?;
            if missing(self) < left {
                (left, progress) = (missing(self), Instant::now());
            }
            ensure!(
                progress.elapsed() < STALL_TIMEOUT,
                "{left} {what} are missing after {STALL_TIMEOUT:?}"
            );
        }
        Ok(())
    }

    fn poll(&mut self, timeout: Duration) -> Result<()> {
        let subscribers = self.subscribers();
        let mut out = Output {
            expected: self.latest_json.clone(),
            ..Output::default()
        };
        let mut replies = Vec::new();
        self.sockets.poll_incoming(timeout, |key, incoming| {
            let index = self.owners[key];
            match incoming {
                Incoming::Upgrade => self.adapters[index].on_open(&mut out),
                Incoming::Message(message) => {
                    self.received_bytes += if index < subscribers {
                        message.len() as u64
                    } else {
                        0
                    };
                    self.adapters[index].on_message(std::str::from_utf8(message)?, &mut out)?;
                }
            }
            for event in out.events.drain(..) {
                match event {
                    Event::Ready => self.connecting = self.connecting.saturating_sub(1),
                    Event::Published => self.publishing = self.publishing.saturating_sub(1),
                    Event::Delivery(stamp) => {
                        self.ledger.deliver(index, stamp)?;
                        if let Some(arrivals) = &mut self.arrivals {
                            arrivals.push((stamp, Instant::now()));
                        }
                    }
                }
            }
            if !out.frames.is_empty() {
                replies.push((index, std::mem::take(&mut out.frames)));
            }
            Ok(())
        })?;
        replies
            .iter()
            .try_for_each(|(index, frames)| self.send(*index, frames))?;
        self.run_timers()
    }

    fn run_timers(&mut self) -> Result<()> {
        let clients = self.adapters.len();
        let due = (self.started_at.elapsed().as_secs_f64() * clients as f64) as usize;
        for turn in self.turns.max(due.saturating_sub(clients))..due {
            let index = turn % clients;
            // A client must not send frames before its WebSocket handshake is complete.
            if self.keys[index].is_some_and(|key| self.sockets.is_upgraded(key)) {
                let mut out = Output::default();
                self.adapters[index].on_second(&mut out);
                self.send(index, &out.frames)?;
            }
        }
        self.turns = due;
        Ok(())
    }

    fn send(&self, index: usize, frames: &[u8]) -> Result<()> {
        self.keys[index].map_or(Ok(()), |key| self.sockets.send(key, frames))
    }
}
