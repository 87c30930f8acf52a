//! The servers that are compared: their names, their guarantees and their clients.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::adapter::centrifugo::Centrifugo;
use super::adapter::nats::Nats;
use super::adapter::oncewire::Oncewire;
use super::adapter::socket_io::SocketIo;
use super::adapter::uwebsockets::UWebSockets;
use super::adapter::{Adapter, Role};
use crate::endpoint::Endpoint;

/// A server under comparison: a program in one configuration.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Server {
    OncewireMemory,
    OncewireDisk,
    /// The memory store without compression, in the scenarios in which all others have it.
    OncewirePlain,
    /// The build in --other-gateway, with the memory store.
    OtherMemory,
    /// The same with the disk store.
    OtherDisk,
    UwebsocketsBare,
    UwebsocketsSameBytes,
    Centrifugo,
    NatsCore,
    Jetstream,
    SocketIo,
    /// Centrifugo with its Redis engine, on a Redis that syncs each write before it answers.
    CentrifugoRedis,
    /// JetStream with a stream in files, which it syncs before it acknowledges a publish.
    JetstreamFiles,
}

impl Server {
    /// The servers that sync each message to disk before they acknowledge it.
    pub const DURABLE: [Self; 3] = [
        Self::OncewireDisk,
        Self::CentrifugoRedis,
        Self::JetstreamFiles,
    ];

    /// Returns the name in tables and plots.
    pub fn name(self) -> &'static str {
        match self {
            Self::OncewireMemory => "Oncewire, memory",
            Self::OncewireDisk => "Oncewire, disk",
            Self::OncewirePlain => "Oncewire, no compression",
            Self::OtherMemory => "Other build, memory",
            Self::OtherDisk => "Other build, disk",
            Self::UwebsocketsBare => "uWebSockets, bare",
            Self::UwebsocketsSameBytes => "uWebSockets, same bytes",
            Self::Centrifugo => "Centrifugo",
            Self::NatsCore => "NATS core",
            Self::Jetstream => "NATS JetStream",
            Self::SocketIo => "Socket.IO",
            Self::CentrifugoRedis => "Centrifugo, synced Redis",
            Self::JetstreamFiles => "JetStream, synced files",
        }
    }

    /// Returns the delivery guarantee in this configuration.
    pub fn guarantee(self) -> &'static str {
        match self {
            Self::OncewireMemory | Self::OncewirePlain | Self::OtherMemory => {
                "exactly once, until a restart"
            }
            Self::OncewireDisk | Self::OtherDisk => "exactly once, survives a power failure",
            Self::UwebsocketsBare | Self::UwebsocketsSameBytes | Self::NatsCore => {
                "at most once, no resume"
            }
            Self::Centrifugo | Self::SocketIo => {
                "resumes from a history in memory; a browser's retry can duplicate"
            }
            Self::Jetstream => "at least once, resumes from a stream in memory",
            Self::CentrifugoRedis => {
                "resumes from a history that survives a power failure; a browser's retry can duplicate"
            }
            Self::JetstreamFiles => "at least once, survives a power failure",
        }
    }

    /// Returns true for any build of the gateway, with either store.
    pub fn is_oncewire(self) -> bool {
        matches!(
            self,
            Self::OncewireMemory | Self::OncewireDisk | Self::OncewirePlain
        ) || self.is_other_build()
    }

    /// Returns true for a second build of the gateway, with which the first is compared.
    pub fn is_other_build(self) -> bool {
        matches!(self, Self::OtherMemory | Self::OtherDisk)
    }

    /// Returns true for JetStream, with either storage.
    pub fn is_jetstream(self) -> bool {
        matches!(self, Self::Jetstream | Self::JetstreamFiles)
    }

    /// Returns true for the cheapest configuration of each program, and for the gateway without compression.
    pub fn is_compared_with_compression(self) -> bool {
        matches!(
            self,
            Self::OncewireMemory
                | Self::OncewirePlain
                | Self::UwebsocketsBare
                | Self::Centrifugo
                | Self::NatsCore
                | Self::SocketIo
        )
    }

    /// Returns true if a client can get the messages that it missed while it had no socket.
    pub fn can_resume(self) -> bool {
        !matches!(
            self,
            Self::UwebsocketsBare | Self::UwebsocketsSameBytes | Self::NatsCore
        )
    }

    /// Creates a client. No two clients may have the same `id`.
    ///
    /// # Errors
    /// Fails if the system clock is before 1970.
    pub fn adapter(self, endpoint: &Endpoint, role: Role, id: usize) -> Result<Box<dyn Adapter>> {
        Ok(match self {
            Self::OncewireMemory
            | Self::OncewireDisk
            | Self::OncewirePlain
            | Self::OtherMemory
            | Self::OtherDisk => Box::new(Oncewire::new(endpoint, role)?),
            Self::UwebsocketsBare => Box::new(UWebSockets {
                role,
                has_envelope: false,
            }),
            Self::UwebsocketsSameBytes => Box::new(UWebSockets {
                role,
                has_envelope: true,
            }),
            Self::Centrifugo | Self::CentrifugoRedis => Box::new(Centrifugo::new(endpoint, role)?),
            Self::NatsCore | Self::Jetstream | Self::JetstreamFiles => {
                Box::new(Nats::new(role, self.is_jetstream(), id))
            }
            Self::SocketIo => Box::new(SocketIo::new(role)),
        })
    }
}
