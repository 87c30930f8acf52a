//! Records that carry a message from a client or from the application.

use minicbor::{Decode, Encode};
use xxhash_rust::xxh3::xxh3_64;

use super::size::Size;
use super::{ClientKey, Selection};
use crate::cbor;
use crate::wire::{ConnectionId, GroupName, Metadata, Payload, UserId};

/// The publisher of a `latest` message: a session, or the application as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct LatestPublisher(pub u64);

impl LatestPublisher {
    /// All of the application's servers.
    pub const APPLICATION: Self = Self(0);

    /// Returns the publisher for a session. A fast hash will do, because the gateway chooses the id.
    pub fn of_session(id: &ConnectionId) -> Self {
        Self(xxh3_64(id.as_str().as_bytes()))
    }
}

/// A message that a client publishes to groups.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Published {
    /// The publishing session. The format allows `None`, but a gateway always sets it.
    #[n(0)]
    pub publisher: Option<ConnectionId>,
    /// The publisher's user.
    #[n(1)]
    pub user_id: Option<UserId>,
    /// The receiving groups. A session in several of them receives the message once per group.
    #[n(2)]
    pub groups: Vec<GroupName>,
    /// If true, the publishing session does not receive the message.
    #[n(3)]
    pub no_echo: bool,
    /// The time-to-live in seconds, counted from the record's timestamp. 0 means no limit.
    #[n(4)]
    pub ttl_seconds: u16,
    /// The message's payload.
    #[n(5)]
    pub payload: Payload,
    /// The metadata sent with the payload.
    #[n(6)]
    pub metadata: Metadata,
    /// The publisher's client, if its session is extended and `no_echo` is set.
    #[n(7)]
    pub client: Option<ClientKey>,
    /// If true, the message replaces the publisher's earlier such message to the same group, in the outbox of each
    /// session that receives it. Since version 2.
    #[cbor(n(8), skip_if = "cbor::is_false")]
    pub is_latest: bool,
    /// If true, a receipt precedes the ack, and the retry guard tracks the publish. Since version 3.
    #[cbor(n(9), skip_if = "cbor::is_false")]
    pub has_receipt: bool,
    /// If true, the client has gone on to a new message, so the retry guard forgets its earlier ones. Since version 3.
    #[cbor(n(10), skip_if = "cbor::is_false")]
    pub clears_suspects: bool,
}

impl Published {
    pub(super) fn size(&self) -> Size {
        Size::of(self.publisher.as_ref().map_or("", ConnectionId::as_str))
            .add_text(self.user_id.as_ref().map_or("", UserId::as_str))
            .add_groups(&self.groups)
            .add_message(&self.payload, &self.metadata)
    }
}

/// A message sent by the application.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Sent {
    /// The receiving sessions.
    #[n(0)]
    pub selection: Selection,
    /// The time-to-live in seconds, counted from the record's timestamp. 0 means no limit.
    #[n(1)]
    pub ttl_seconds: u16,
    /// The message's payload.
    #[n(2)]
    pub payload: Payload,
    /// The metadata sent with the payload.
    #[n(3)]
    pub metadata: Metadata,
    /// If true, the message replaces the publisher's earlier such message to the same group, in the outbox of each
    /// session that receives it. Since version 2.
    #[cbor(n(4), skip_if = "cbor::is_false")]
    pub is_latest: bool,
    /// If true, the group's subscriptions take the message although it excludes connections. Since version 3.
    #[cbor(n(5), skip_if = "cbor::is_false")]
    pub is_job_despite_exclusions: bool,
}

impl Sent {
    /// Returns the size of payload and metadata, in bytes.
    pub fn content_bytes(&self) -> usize {
        self.payload.content_bytes(&self.metadata)
    }

    pub(super) fn size(&self) -> Size {
        self.selection
            .size()
            .add_message(&self.payload, &self.metadata)
    }
}
