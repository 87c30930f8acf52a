//! A client that publishes, joins and leaves at random.

use std::time::Duration;

use anyhow::Result;
use oncewire_protocol::client::ClientSettings;
use oncewire_protocol::wire::{GroupName, Upstream};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use crate::connection::{COMMON_GROUP, ClientEvent, ClientSpec, Connection, RunContext, Stage};

/// Groups that clients join and leave.
const GROUPS: [&str; 4] = ["g0", "g1", "g2", "g3"];
/// The maximum number of pending requests per client.
const PENDING_MAX: usize = 16;
/// The delay before a sequence ack, in milliseconds. It is shorter than in the official clients, so that
/// short-lived sockets carry acks too.
const SEQUENCE_ACK_MS: u64 = 200;

/// The settings of a peer.
#[derive(Debug, Clone, Copy)]
pub struct PeerConfig {
    /// The exclusive maximum of the pause between two requests, in milliseconds.
    pub pause_ms_max: u64,
    /// The exclusive maximum of the padding after a message's marker, in bytes.
    pub padding_bytes_max: usize,
    /// The peer reconnects after this many milliseconds of silence. With `None` it behaves like the official
    /// clients.
    pub silence_ms_max: Option<u64>,
}

/// A client that makes random requests.
pub struct Peer {
    connection: Connection,
    random: SmallRng,
    config: PeerConfig,
    next_action_at: Instant,
    markers: u64,
}

impl Peer {
    /// Creates a peer that behaves like the JavaScript or the Python client, by the parity of `index`.
    pub fn new(
        index: usize,
        spec: ClientSpec,
        run: RunContext,
        config: PeerConfig,
        seed: u64,
    ) -> Self {
        let random = SmallRng::seed_from_u64(seed);
        let settings = if index.is_multiple_of(2) {
            ClientSettings::like_javascript()
        } else {
            ClientSettings::like_python()
        };
        let settings = ClientSettings {
            sequence_ack_ms: SEQUENCE_ACK_MS,
            ping_interval_ms: config
                .silence_ms_max
                .map(|silence| silence / 3)
                .or(settings.ping_interval_ms),
            idle_timeout_ms: config.silence_ms_max.or(settings.idle_timeout_ms),
            ..settings
        };
        Self {
            connection: Connection::new(spec, run, settings),
            random,
            config,
            next_action_at: Instant::now(),
            markers: 0,
        }
    }

    /// Runs until every client's last message has arrived, and calls `on_event` for each event.
    ///
    /// # Errors
    /// See [`Connection::next`].
    pub async fn run(mut self, on_event: impl FnMut(ClientEvent)) -> Result<()> {
        let name = self.connection.name().to_owned();
        self.run_loop(on_event)
            .await
            .map_err(|error| error.context(format!("client {name}")))
    }

    async fn run_loop(&mut self, mut on_event: impl FnMut(ClientEvent)) -> Result<()> {
        while !self.connection.is_done() {
            match self.connection.next(self.next_action_at).await? {
                Some(client_event) => on_event(client_event),
                None => self.act(),
            }
        }
        Ok(())
    }

    fn act(&mut self) {
        let pause = Duration::from_millis(self.random.random_range(0..self.config.pause_ms_max));
        self.next_action_at = Instant::now() + pause;
        if !self.connection.can_request(PENDING_MAX) {
            return;
        }
        match self.connection.stage() {
            Stage::Faulty => {
                let group = GROUPS[self.random.random_range(0..GROUPS.len())];
                let ask =
                    |connection: &mut Connection,
                     to_ask: fn(GroupName, Option<u64>) -> Upstream| {
                        connection.submit(|ack_id| Ok(to_ask(GroupName::new(group)?, ack_id)));
                    };
                match self.random.random_range(0..20) {
                    0..2 => ask(&mut self.connection, |group, ack_id| Upstream::JoinGroup {
                        group,
                        ack_id,
                        rewind: None,
                        metadata: Default::default(),
                    }),
                    2 => ask(&mut self.connection, |group, ack_id| Upstream::LeaveGroup {
                        group,
                        ack_id,
                    }),
                    3..6 => self.publish(COMMON_GROUP),
                    _ => self.publish(group),
                }
            }
            Stage::Heal => self.connection.send_last_message(),
        }
    }

    fn publish(&mut self, group: &str) {
        self.markers += 1;
        let marker = format!("{}-{}", self.connection.name(), self.markers);
        let padding = self.random.random_range(0..self.config.padding_bytes_max);
        let no_echo = self.random.random_bool(0.1);
        self.connection.publish(group, &marker, padding, no_echo);
    }
}
