//! A high-rate load: steady publishers, and a few subscribers that acknowledge as the official clients do.
//!
//! They use a separate hub with small outboxes, which would soon overflow without the subscribers' acks. A
//! publisher waits when a third of the outbox limit is unacknowledged, so a busy machine slows the load down but
//! can't overflow an outbox. A refused session is therefore the gateway's fault.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use oncewire_protocol::client::ClientSettings;
use oncewire_protocol::wire::AckId;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use crate::connection::{COMMON_GROUP, ClientEvent, ClientSpec, Connection, RunContext, Stage};
use crate::ledger::{AckStyle, Ledger, SubscriberId};

/// The hub of the high-rate load.
pub const FAST_HUB: &str = "fast";
/// The size of an eager subscriber's outbox, in seconds of messages at the official clients' ack interval.
const OUTBOX_SECONDS: u32 = 3;
/// An eager subscriber acknowledges this many times as often as a slow one, and gets as many times the
/// messages.
const SLOW_ACK_FACTOR: u32 = 5;
/// The interval at which a publisher sends the messages that are due.
const TICK: Duration = Duration::from_millis(10);
/// The maximum number of ticks that a late publisher catches up on.
const TICKS_MAX: u32 = 5;
/// The maximum number of unacknowledged publishes.
const PENDING_MAX: usize = 256;
/// The maximum pause between two publishes of a subscriber, in milliseconds.
const PAUSE_MS_MAX: u64 = 2_000;

/// The parameters of the high-rate load.
#[derive(Debug, Clone, Copy)]
pub struct FastLoad {
    /// The number of subscribers. They acknowledge like the JavaScript, Python and Java clients, in turn.
    pub subscribers: usize,
    /// The publish rate to the JavaScript-like and Python-like subscribers. The Java-like ones get a fifth of
    /// it.
    pub publishes_per_second: u32,
    /// The factor by which they acknowledge more often than the official clients. Outboxes shrink in
    /// proportion.
    pub ack_speedup: u32,
}

impl FastLoad {
    /// Returns the hub's outbox limit: three seconds of messages, divided by `ack_speedup`.
    pub fn outbox_limit(&self) -> u64 {
        u64::from(OUTBOX_SECONDS * self.publishes_per_second / self.ack_speedup)
    }

    /// Returns the hub's section of the gateway's configuration file.
    pub fn configuration(&self) -> String {
        format!(
            "[hubs.\"{FAST_HUB}\"]\noutbox_messages_max = {}\n",
            self.outbox_limit()
        )
    }

    /// Returns a subscriber's ack style and client settings.
    fn subscriber_settings(&self, index: usize) -> (AckStyle, ClientSettings) {
        let (ack_style, settings) = match index % 3 {
            0 => (AckStyle::Eager, ClientSettings::like_javascript()),
            1 => (AckStyle::Eager, ClientSettings::like_python()),
            _ => (AckStyle::Slow, ClientSettings::like_java()),
        };
        let sequence_ack_ms = settings.sequence_ack_ms / u64::from(self.ack_speedup);
        (
            ack_style,
            ClientSettings {
                sequence_ack_ms,
                ..settings
            },
        )
    }

    fn subscribers_with(&self, ack_style: AckStyle) -> usize {
        (0..self.subscribers)
            .filter(|index| self.subscriber_settings(*index).0 == ack_style)
            .count()
    }

    /// Returns the role, name and token groups of each client of the hub.
    pub fn clients(&self) -> Vec<(Client, String, Vec<&'static str>)> {
        let feeds = [AckStyle::Eager, AckStyle::Slow].map(|ack_style| {
            (
                Client::Publisher(ack_style),
                group_of(ack_style).to_owned(),
                vec![COMMON_GROUP],
            )
        });
        let subscribers = (0..self.subscribers).map(|index| {
            let (ack_style, _) = self.subscriber_settings(index);
            (
                Client::Subscriber(index),
                format!("f{index}"),
                vec![COMMON_GROUP, group_of(ack_style)],
            )
        });
        feeds.into_iter().chain(subscribers).collect()
    }
}

/// The role of a client in the high-rate load.
#[derive(Debug, Clone, Copy)]
pub enum Client {
    /// The publisher for the subscribers with this ack style.
    Publisher(AckStyle),
    /// The subscriber with this number.
    Subscriber(usize),
}

/// Returns the group of the subscribers with an ack style, which is also the name of their publisher.
fn group_of(ack_style: AckStyle) -> &'static str {
    match ack_style {
        AckStyle::Eager => "eager",
        AckStyle::Slow => "patient",
    }
}

/// Runs one of the clients until everybody's last message has arrived.
///
/// # Errors
/// See [`Connection::next`].
pub async fn run(
    client: Client,
    fast: FastLoad,
    place: ClientSpec,
    run: RunContext,
    ledger: Rc<RefCell<Ledger>>,
    seed: u64,
) -> Result<()> {
    let name = place.name.clone();
    let ended = match client {
        Client::Publisher(ack_style) => {
            let connection = Connection::new(place, run, ClientSettings::like_javascript());
            Publisher {
                connection,
                fast,
                ack_style,
                ledger,
                number: 0,
                sent: BTreeMap::new(),
            }
            .run_loop()
            .await
        }
        Client::Subscriber(index) => {
            let (ack_style, habits) = fast.subscriber_settings(index);
            let connection = Connection::new(place, run, habits);
            let random = SmallRng::seed_from_u64(seed);
            Subscriber {
                connection,
                ack_style,
                account: None,
                ledger,
                random,
                markers: 0,
            }
            .run_loop()
            .await
        }
    };
    ended.map_err(|error| error.context(format!("client {name}")))
}

struct Publisher {
    connection: Connection,
    fast: FastLoad,
    ack_style: AckStyle,
    ledger: Rc<RefCell<Ledger>>,
    /// The number of messages published so far.
    number: u64,
    /// The send times of the unacknowledged publishes.
    sent: BTreeMap<AckId, Instant>,
}

impl Publisher {
    async fn run_loop(&mut self) -> Result<()> {
        let rate = match self.ack_style {
            AckStyle::Eager => self.fast.publishes_per_second,
            AckStyle::Slow => self.fast.publishes_per_second / SLOW_ACK_FACTOR,
        };
        let per_tick = f64::from(rate) * TICK.as_secs_f64();
        let mut due = 0.0;
        let mut tick = Instant::now();
        while !self.connection.is_done() {
            match self.connection.next(tick).await? {
                Some(ClientEvent::Done(ack_id)) => {
                    if let Some(sent_at) = self.sent.remove(&ack_id) {
                        self.ledger.borrow_mut().published(sent_at, Instant::now());
                    }
                }
                Some(_) => {}
                None => {
                    let now = Instant::now();
                    let ticks = (now - tick).as_secs_f64() / TICK.as_secs_f64() + 1.0;
                    due += per_tick * ticks.min(f64::from(TICKS_MAX));
                    tick = now + TICK;
                    while due >= 1.0 && self.may_publish() {
                        due -= 1.0;
                        self.publish();
                    }
                    // Drop the backlog of messages that could not be published in time.
                    due = due.min(per_tick.max(1.0));
                    if self.connection.stage() == Stage::Heal
                        && self.connection.can_request(PENDING_MAX)
                    {
                        self.connection.send_last_message();
                    }
                }
            }
        }
        Ok(())
    }

    fn may_publish(&self) -> bool {
        let subscribers = self.fast.subscribers_with(self.ack_style);
        let reached = self.ledger.borrow().reached(self.ack_style, subscribers);
        self.connection.stage() == Stage::Faulty
            && self.connection.can_request(PENDING_MAX)
            && reached.is_some_and(|reached| self.number - reached < self.fast.outbox_limit() / 3)
    }

    fn publish(&mut self) {
        self.number += 1;
        let marker = format!("{}-{}", group_of(self.ack_style), self.number);
        if let Some(ack_id) = self
            .connection
            .publish(group_of(self.ack_style), &marker, 100, false)
        {
            self.sent.insert(ack_id, Instant::now());
        }
    }
}

struct Subscriber {
    connection: Connection,
    ack_style: AckStyle,
    /// Its entry in the ledger, created when its session starts.
    account: Option<SubscriberId>,
    ledger: Rc<RefCell<Ledger>>,
    random: SmallRng,
    markers: u64,
}

impl Subscriber {
    async fn run_loop(&mut self) -> Result<()> {
        let mut next_act = Instant::now();
        while !self.connection.is_done() {
            match self.connection.next(next_act).await? {
                Some(client_event) => self.on_event(client_event),
                None => {
                    let pause = match self.connection.stage() {
                        Stage::Faulty => self.random.random_range(0..PAUSE_MS_MAX),
                        Stage::Heal => TICK.as_millis() as u64,
                    };
                    next_act = Instant::now() + Duration::from_millis(pause);
                    self.act();
                }
            }
        }
        Ok(())
    }

    fn on_event(&mut self, client_event: ClientEvent) {
        let mut ledger = self.ledger.borrow_mut();
        let account = *self
            .account
            .get_or_insert_with(|| ledger.open(self.ack_style));
        match client_event {
            ClientEvent::Received(id) => ledger.received(account, id),
            ClientEvent::Delivered(marker) => {
                if let Some((name, number)) = marker.split_once('-')
                    && name == group_of(self.ack_style)
                    && let Ok(number) = number.parse()
                {
                    ledger.delivered(account, number);
                }
            }
            ClientEvent::Acknowledged(id) => {
                ledger.acknowledged(account, id, Instant::now());
                self.connection.ping();
            }
            ClientEvent::Pinged => ledger.pinged(account),
            ClientEvent::Ponged => ledger.ponged(account, Instant::now()),
            ClientEvent::Disconnected => ledger.disconnected(account),
            ClientEvent::Connected
            | ClientEvent::Done(_)
            | ClientEvent::Broken
            | ClientEvent::Resumed(_)
            | ClientEvent::Failed => {}
        }
    }

    /// Publishes a message. Subscribers do so occasionally, because a session's own records carry its
    /// sequence ack.
    fn act(&mut self) {
        if !self.connection.can_request(PENDING_MAX) {
            return;
        }
        match self.connection.stage() {
            Stage::Faulty => {
                self.markers += 1;
                let marker = format!("{}-{}", self.connection.name(), self.markers);
                self.connection.publish(COMMON_GROUP, &marker, 0, false);
            }
            Stage::Heal => self.connection.send_last_message(),
        }
    }
}
