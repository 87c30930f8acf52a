//! The simulated clients: honest, malicious and raw ones, publishers, and those that run a workload.

use oncewire_protocol::client::ClientSettings;
use oncewire_protocol::wire::{GroupName, Subprotocol};

use crate::honest::{HonestClient, Role};
use crate::malicious::MaliciousClient;
use crate::pipe::RawFrame;
use crate::publisher::Publisher;
use crate::raw::RawClient;
use crate::workloads::WorkloadClient;
use crate::world::{Event, World};

/// The number of groups per hub. Both hubs use the same names, so that a message that crosses hubs is
/// detected.
pub const GROUPS: usize = 5;

/// A simulated client.
pub enum Actor {
    /// A client that follows the protocol.
    Honest(Box<HonestClient>),
    /// A client that violates the protocol.
    Malicious(Box<MaliciousClient>),
    /// A client without a subprotocol.
    Raw(Box<RawClient>),
    /// One of Oncewire's own clients, which publishes through lost sessions.
    Publisher(Box<Publisher>),
    /// A client that runs a workload.
    Workload(Box<WorkloadClient>),
}

impl Actor {
    /// Handles a successful upgrade.
    pub fn on_opened(&mut self, world: &mut World, conn: u64) {
        match self {
            Self::Honest(client) => client.on_opened(world, conn),
            Self::Malicious(client) => client.on_opened(world, conn),
            Self::Raw(client) => client.on_opened(world, conn),
            Self::Publisher(client) => client.on_opened(world, conn),
            Self::Workload(client) => client.on_opened(conn),
        }
    }

    /// Handles a failed connection attempt.
    pub fn on_failed(&mut self, world: &mut World, conn: u64) {
        match self {
            Self::Honest(client) => client.on_failed(world, conn),
            Self::Malicious(client) => client.on_failed(world, conn),
            Self::Raw(client) => client.on_failed(world, conn),
            Self::Publisher(client) => client.on_failed(world, conn),
            Self::Workload(client) => client.on_ended(world, conn, None),
        }
    }

    /// Handles a received frame.
    pub fn frame(&mut self, world: &mut World, conn: u64, frame: &RawFrame) {
        match self {
            Self::Honest(client) => client.frame(world, conn, frame),
            Self::Malicious(client) => client.frame(world, conn, frame),
            Self::Raw(client) => client.frame(world, conn, frame),
            Self::Publisher(client) => client.frame(world, conn, frame),
            Self::Workload(client) => client.frame(world, conn, frame),
        }
    }

    /// Handles the close of a socket.
    pub fn on_ended(&mut self, world: &mut World, conn: u64, code: Option<u16>) {
        match self {
            Self::Honest(client) => client.on_ended(world, conn, code),
            Self::Malicious(client) => client.on_ended(world, conn, code),
            Self::Raw(client) => client.on_ended(world, conn, code),
            Self::Publisher(client) => client.on_ended(world, conn, code),
            Self::Workload(client) => client.on_ended(world, conn, code),
        }
    }

    /// Returns the client's session, if it is an honest client of this hub.
    pub fn session_in(&self, hub: usize) -> Option<String> {
        match self {
            Self::Honest(client) if client.hub == hub => client.session().map(str::to_owned),
            Self::Honest(_)
            | Self::Malicious(_)
            | Self::Raw(_)
            | Self::Publisher(_)
            | Self::Workload(_) => None,
        }
    }

    /// Handles the client's timer.
    pub fn on_timer(&mut self, world: &mut World) {
        match self {
            Self::Honest(client) => client.on_timer(world),
            Self::Publisher(client) => client.on_timer(world),
            Self::Malicious(_) | Self::Raw(_) | Self::Workload(_) => {}
        }
    }

    /// Performs the client's next action.
    pub fn act(&mut self, world: &mut World) {
        match self {
            Self::Honest(client) => client.act(world),
            Self::Malicious(client) => client.act(world),
            Self::Raw(client) => client.act(world),
            Self::Publisher(client) => client.act(world),
            Self::Workload(client) => client.act(world),
        }
    }
}

impl World {
    /// Creates all actors.
    pub(crate) fn add_actors(&mut self) {
        for hub in 0..self.hubs.len() {
            for number in 0..self.profile.clients {
                let mut settings = match number {
                    // A fast world has one client of each SDK, since all of them must keep up.
                    1 if self.profile.is_fast => ClientSettings::like_javascript(),
                    2 if self.profile.is_fast => ClientSettings::like_python(),
                    3 if self.profile.is_fast => ClientSettings::like_java(),
                    _ => match self.random.below(10) {
                        0..5 => ClientSettings::like_javascript(),
                        5..8 => ClientSettings::like_python(),
                        _ => ClientSettings::like_java(),
                    },
                };
                let is_reliable = number > 0 || !self.profile.has_unreliable_client;
                settings.subprotocol = match (is_reliable, self.random.permille(300)) {
                    (true, false) => Subprotocol::JsonReliable,
                    (true, true) => Subprotocol::ProtobufReliable,
                    (false, false) => Subprotocol::Json,
                    (false, true) => Subprotocol::Protobuf,
                };
                let actor = self.actors.len();
                let mut client =
                    HonestClient::new(&mut self.random, &self.groups, actor, hub, settings);
                if self.profile.is_fast {
                    let role = if number == 0 {
                        Role::Publisher
                    } else {
                        Role::Subscriber
                    };
                    client.set_role(role, &self.groups[0]);
                }
                self.actors.push(Some(Actor::Honest(Box::new(client))));
                self.schedule_in((0, 300), Event::Act { actor });
            }
            if self.profile.has_malicious_client {
                let actor = self.actors.len();
                self.actors
                    .push(Some(Actor::Malicious(Box::new(MaliciousClient::new(
                        actor,
                        hub,
                        self.groups[0].clone(),
                    )))));
                self.schedule_in((0, 500), Event::Act { actor });
            }
            if self.profile.has_raw_client {
                let actor = self.actors.len();
                let group = self.groups[hub].clone();
                self.actors.push(Some(Actor::Raw(Box::new(RawClient::new(
                    actor, hub, group,
                )))));
                self.schedule_in((0, 500), Event::Act { actor });
            }
            for _ in 0..self.profile.publishers {
                let actor = self.actors.len();
                let publisher = Publisher::new(&mut self.random, actor, hub);
                self.actors
                    .push(Some(Actor::Publisher(Box::new(publisher))));
                self.schedule_in((0, 300), Event::Act { actor });
            }
        }
        self.add_workloads();
    }

    pub(crate) fn random_group(&mut self) -> GroupName {
        let index = self.random.index(self.groups.len());
        self.groups[index].clone()
    }
}
