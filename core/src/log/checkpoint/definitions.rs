//! The part of a checkpoint that repeats a hub's rules, the settings of its subscriptions, its starts and its revocations.

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{CheckpointError, RevocationsCheckpoint, RulesCheckpoint, decode_part, encode_part};
use crate::log::{Offset, Rules, Start, SubscriptionSettings};
use crate::wire::SubscriptionName;

/// A copy of a hub's rules, subscription settings, starts and revocations. It is saved soon after each change, for a
/// repair and for a hub that is emptied. Without this copy, the loss of one record could make all later messages belong to no queue and no
/// history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DefinitionsCheckpoint {
    /// The rules.
    #[n(0)]
    pub rules: RulesCheckpoint,
    /// The subscriptions, in the order of their creation.
    #[n(1)]
    pub subscriptions: Vec<SubscriptionDefinition>,
    /// The starts of gateways, from which the keys of messages are derived.
    #[n(2)]
    pub starts: Vec<Start>,
    /// The revocations of users' tokens.
    #[n(3)]
    pub revocations: RevocationsCheckpoint,
    /// The offset of the last record that has emptied the hub.
    #[n(4)]
    pub emptied_at: Option<Offset>,
}

/// A subscription without its messages.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SubscriptionDefinition {
    /// The subscription's name.
    #[n(0)]
    pub name: SubscriptionName,
    /// The settings in force.
    #[n(1)]
    pub settings: SubscriptionSettings,
    /// The offset of the record that created the subscription.
    #[n(2)]
    pub created: Offset,
    /// The first offset that it has yet to import, or else `created`.
    #[n(3)]
    pub start: Offset,
}

impl DefinitionsCheckpoint {
    /// Returns an offset that the log had passed when it got these definitions, and that later ones cover too. It is 0 only
    /// if they have no subscription, no revocation and the default rules.
    pub fn defined_end(&self) -> Offset {
        let mut defined_at = self.subscriptions.last().map(|newest| newest.created.0);
        if self.rules.rules != Rules::default() {
            defined_at = defined_at.max(self.rules.configured_offset);
        }
        if self.revocations != RevocationsCheckpoint::default() {
            defined_at = defined_at.max(Some(0));
        }
        Offset(defined_at.map_or(0, |offset| offset.saturating_add(1)))
    }

    /// Encodes the part.
    pub fn encode(&self) -> Bytes {
        encode_part(self)
    }

    /// Decodes the part.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version or damaged.
    pub fn decode(bytes: Bytes) -> Result<Self, CheckpointError> {
        decode_part(&bytes)
    }
}
