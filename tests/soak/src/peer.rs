//! A client that publishes, joins and leaves at random.

use std::time::Duration;

use anyhow::Result;
use oncewire_protocol::client::ClientSettings;
use oncewire_protocol::wire::{GroupName, Upstream};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::Instant;

use crate::line::{EVERYBODY, Line, Place, Run, Stage, Told};

/// Groups that clients join and leave.
const GROUPS: [&str; 4] = ["g0", "g1", "g2", "g3"];
/// Requests that one client has pending at most.
const PENDING_MAX: usize = 16;
/// How long a sequence id waits to be acknowledged, in milliseconds: shorter than the official clients let it wait, so that
/// each of many sockets that are cut soon sees acks.
const SEQUENCE_ACK_MS: u64 = 200;

/// What a peer does its own way.
#[derive(Debug, Clone, Copy)]
pub struct Manner {
    /// Less than so many milliseconds pass between two requests.
    pub pause_ms_max: u64,
    /// A message has less than so many bytes beside its marker.
    pub padding_bytes_max: usize,
    /// After so many milliseconds without an answer to its pings it tries another socket. None: as the official clients.
    pub silence_ms_max: Option<u64>,
}

/// See the module.
pub struct Peer {
    line: Line,
    random: SmallRng,
    manner: Manner,
    next_act: Instant,
    markers: u64,
}

impl Peer {
    /// A client with the habits of the JavaScript or the Python client, as the seed decides.
    pub fn new(place: Place, run: Run, manner: Manner, seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let habits =
            if random.random() { ClientSettings::like_javascript() } else { ClientSettings::like_python() };
        let habits = ClientSettings {
            sequence_ack_ms: SEQUENCE_ACK_MS,
            ping_ms: manner.silence_ms_max.map(|silence| silence / 3).or(habits.ping_ms),
            silence_ms_max: manner.silence_ms_max.or(habits.silence_ms_max),
            ..habits
        };
        Self { line: Line::new(place, run, habits), random, manner, next_act: Instant::now(), markers: 0 }
    }

    /// Runs until everybody's last message has arrived. `watch` hears all that the line tells.
    ///
    /// # Errors
    /// See [`Line::next`].
    pub async fn run(mut self, watch: impl FnMut(Told)) -> Result<()> {
        let name = self.line.name().to_owned();
        self.follow(watch).await.map_err(|error| error.context(format!("client {name}")))
    }

    async fn follow(&mut self, mut watch: impl FnMut(Told)) -> Result<()> {
        while !self.line.is_done() {
            match self.line.next(self.next_act).await? {
                Some(told) => watch(told),
                None => self.act(),
            }
        }
        Ok(())
    }

    fn act(&mut self) {
        let pause = Duration::from_millis(self.random.random_range(0..self.manner.pause_ms_max));
        self.next_act = Instant::now() + pause;
        if !self.line.may_ask(PENDING_MAX) {
            return;
        }
        match self.line.stage() {
            Stage::Storm => {
                let group = GROUPS[self.random.random_range(0..GROUPS.len())];
                let ask = |line: &mut Line, to_ask: fn(GroupName, Option<u64>) -> Upstream| {
                    line.ask(|ack_id| Ok(to_ask(GroupName::new(group)?, ack_id)));
                };
                match self.random.random_range(0..20) {
                    0..2 => ask(&mut self.line, |group, ack_id| Upstream::JoinGroup { group, ack_id }),
                    2 => ask(&mut self.line, |group, ack_id| Upstream::LeaveGroup { group, ack_id }),
                    3..6 => self.publish(EVERYBODY),
                    _ => self.publish(group),
                }
            }
            Stage::Heal => self.line.say_last(),
        }
    }

    fn publish(&mut self, group: &str) {
        self.markers += 1;
        let marker = format!("{}-{}", self.line.name(), self.markers);
        let padding = self.random.random_range(0..self.manner.padding_bytes_max);
        let no_echo = self.random.random_bool(0.1);
        self.line.publish(group, &marker, padding, no_echo);
    }
}
