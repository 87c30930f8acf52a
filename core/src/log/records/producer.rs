//! The names and epochs of producers. A producer is a named publisher of which only the newest instance may
//! publish.
//!
//! Each instance has a producer epoch: the serial number of the `Producer` record that started it.
//! Applications write a producer epoch as `NAME@POSITION`: the producer's name, and that number in the form of
//! a position.

use std::fmt;

use minicbor::{Decode, Encode};
use xxhash_rust::xxh3::xxh3_64;

use super::{BodyInfo, ReserveClass};
use crate::log::{LogEpoch, Position};
use crate::wire::{EventName, NameError};

/// The name of a producer. The same length and characters are allowed as in an event name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerName(EventName);

impl ProducerName {
    /// Validates a producer name.
    ///
    /// # Errors
    /// Fails if the name is empty, is too long, or has an invalid character.
    pub fn new(name: &str) -> Result<Self, NameError> {
        EventName::new(name).map(Self)
    }

    /// Returns the hash that stands for the name in the log.
    pub fn to_hash(&self) -> u64 {
        xxh3_64(self.0.as_str().as_bytes())
    }
}

impl fmt::Display for ProducerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Starts a new epoch of a producer, or removes the producer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Producer {
    /// The XXH3-64 of the producer's name.
    #[n(0)]
    pub name_hash: u64,
    /// True if the producer is removed.
    #[n(1)]
    pub is_removed: bool,
}

/// One epoch of a producer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProducerEpoch {
    /// The XXH3-64 of the producer's name.
    #[n(0)]
    pub name_hash: u64,
    /// The serial number of the `Producer` record that started the epoch.
    #[n(1)]
    pub serial: u64,
}

impl ProducerEpoch {
    /// A producer epoch that is never current, so every publish that carries it is refused. Its serial number
    /// is 0, and a log never starts with a `Producer` record.
    pub const FENCED: Self = Self {
        name_hash: 0,
        serial: 0,
    };

    /// The prefix of the role that makes a session publish under a producer epoch. A role is a permission
    /// string, as in a client's access token.
    pub const ROLE_PREFIX: &str = "oncewire.producer.";

    /// Returns true if `text` has the form `NAME@POSITION`.
    pub fn is_well_formed(text: &str) -> bool {
        Self::parse(text, LogEpoch(0)).is_some()
    }

    /// Parses `NAME@POSITION` for the log whose epoch is `log_epoch`. Returns `None` if the text is
    /// malformed, and [`Self::FENCED`] if the position is from another epoch of the log.
    pub fn parse(text: &str, log_epoch: LogEpoch) -> Option<Self> {
        let (name, position) = text.split_once('@')?;
        let name_hash = ProducerName::new(name).ok()?.to_hash();
        let offset = Position::parse(position)?.offset_in(log_epoch);
        Some(offset.map_or(Self::FENCED, |offset| Self {
            name_hash,
            serial: offset.0,
        }))
    }

    /// Returns the producer epoch named by a role of the form `oncewire.producer.NAME@POSITION`, or `None` if
    /// no role has that prefix. A malformed role, or roles that disagree, give [`Self::FENCED`]: ignoring
    /// them would let a replaced instance of the producer publish.
    pub fn from_roles(roles: &[String], log_epoch: LogEpoch) -> Option<Self> {
        let texts = roles
            .iter()
            .filter_map(|role| role.strip_prefix(Self::ROLE_PREFIX));
        let epochs = texts.map(|text| Self::parse(text, log_epoch).unwrap_or(Self::FENCED));
        epochs.reduce(|first, other| if first == other { first } else { Self::FENCED })
    }
}

impl Producer {
    pub(super) fn info(&self) -> BodyInfo<'_> {
        BodyInfo::new("producer epochs", ReserveClass::Essential)
    }
}
