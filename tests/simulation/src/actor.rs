//! Who acts in a world: honest clients, a malicious one and raw ones. An actor sees its sockets and nothing of the gateway.

use oncewire_protocol::client::ClientSettings;
use oncewire_protocol::wire::{GroupName, Subprotocol};

use crate::honest::{HonestClient, Role};
use crate::malicious::MaliciousClient;
use crate::pipe::RawFrame;
use crate::raw::RawClient;
use crate::world::{Event, World};

/// How many groups each hub has. They have the same names in both, so that a message that crosses is seen.
pub const GROUPS: usize = 5;

/// See the module.
pub enum Actor {
    /// Keeps the protocol.
    Honest(Box<HonestClient>),
    /// Does not.
    Malicious(Box<MaliciousClient>),
    /// Has no subprotocol.
    Raw(Box<RawClient>),
}

impl Actor {
    /// A socket of its is open.
    pub fn on_opened(&mut self, world: &mut World, conn: u64) {
        match self {
            Self::Honest(client) => client.on_opened(world, conn),
            Self::Malicious(client) => client.on_opened(world, conn),
            Self::Raw(client) => client.on_opened(world, conn),
        }
    }

    /// An attempt of its failed.
    pub fn on_failed(&mut self, world: &mut World, conn: u64) {
        match self {
            Self::Honest(client) => client.on_failed(world, conn),
            Self::Malicious(client) => client.on_failed(world, conn),
            Self::Raw(client) => client.on_failed(world, conn),
        }
    }

    /// A frame arrived.
    pub fn frame(&mut self, world: &mut World, conn: u64, frame: &RawFrame) {
        match self {
            Self::Honest(client) => client.frame(world, conn, frame),
            Self::Malicious(client) => client.frame(world, conn, frame),
            Self::Raw(client) => client.frame(world, conn, frame),
        }
    }

    /// A socket of its is gone.
    pub fn on_ended(&mut self, world: &mut World, conn: u64, code: Option<u16>) {
        match self {
            Self::Honest(client) => client.on_ended(world, conn, code),
            Self::Malicious(client) => client.on_ended(world, conn, code),
            Self::Raw(client) => client.on_ended(world, conn, code),
        }
    }

    /// The session that a client has in this hub, as far as it keeps the protocol.
    pub fn session_in(&self, hub: usize) -> Option<String> {
        match self {
            Self::Honest(client) if client.hub == hub => client.session().map(str::to_owned),
            Self::Honest(_) | Self::Malicious(_) | Self::Raw(_) => None,
        }
    }

    /// Its timer fires.
    pub fn on_timer(&mut self, world: &mut World) {
        if let Self::Honest(client) = self {
            client.on_timer(world);
        }
    }

    /// It is time to do something.
    pub fn act(&mut self, world: &mut World) {
        match self {
            Self::Honest(client) => client.act(world),
            Self::Malicious(client) => client.act(world),
            Self::Raw(client) => client.act(world),
        }
    }
}

impl World {
    /// Brings in all actors.
    pub(crate) fn add_actors(&mut self) {
        for hub in 0..self.hubs.len() {
            for number in 0..self.profile.clients {
                let mut settings = match number {
                    // One of each in a world where they have to keep up.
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
                let mut client = HonestClient::new(&mut self.random, &self.groups, actor, hub, settings);
                if self.profile.is_fast {
                    let role = if number == 0 { Role::Publisher } else { Role::Subscriber };
                    client.set_role(role, &self.groups[0]);
                }
                self.actors.push(Some(Actor::Honest(Box::new(client))));
                self.schedule_in((0, 300), Event::Act { actor });
            }
            if self.profile.has_malicious_client {
                let actor = self.actors.len();
                self.actors.push(Some(Actor::Malicious(Box::new(MaliciousClient::new(
                    actor,
                    hub,
                    self.groups[0].clone(),
                )))));
                self.schedule_in((0, 500), Event::Act { actor });
            }
            if self.has_raw {
                let actor = self.actors.len();
                let group = self.groups[hub].clone();
                self.actors.push(Some(Actor::Raw(Box::new(RawClient::new(actor, hub, group)))));
                self.schedule_in((0, 500), Event::Act { actor });
            }
        }
    }

    pub(crate) fn random_group(&mut self) -> GroupName {
        let index = self.random.index(self.groups.len());
        self.groups[index].clone()
    }
}
