//! The value that the client saves in its `Store`, and its encoding.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use oncewire_protocol::client::{Recovery, SavedState, SessionTerms};
use oncewire_protocol::wire::{
    AckId, ConnectionId, GroupName, ReconnectionToken, UserId, encode_upstream,
};
use prost::Message as _;
use uuid::Uuid;

use super::groups::{StoredGroup, StoredGroups};
use crate::settings::Protocol;
use crate::watermark::Watermark;

/// The version of the stored format. Raise it for a change that an older client must not ignore.
const FORMAT_VERSION: u32 = 3;

/// The state that a later process needs to continue the session.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Snapshot {
    /// The random id by which the client names itself in all of its sessions, and in its watermarks.
    pub client_id: Uuid,
    /// The text of the last watermark from another store. That loss has been reported.
    pub(super) foreign_watermark: Option<String>,
    pub protocol: Protocol,
    pub session: SavedState,
    /// The lost sessions whose tombstones the gateway has yet to forget, oldest first.
    pub(super) predecessors: Vec<Recovery>,
    pub(super) groups: StoredGroups,
    /// All companion groups that the client has joined, or is joining, to keep a roster (`Client::watch`),
    /// and has not left yet. These names end in `!presence`, unlike those of the watched groups. They are
    /// saved so that the next process does not pass their presence messages to the application as ordinary
    /// messages.
    pub(super) watched: Vec<GroupName>,
    /// Maps the delivery id of each unsettled job to the name of its subscription.
    pub(super) jobs: BTreeMap<String, String>,
    /// The sequence id of the session's last job.
    pub(super) last_job: u64,
    /// The application's own state.
    pub state: Option<Bytes>,
    /// The ack ids of the session's requests that were made with a state.
    pub(super) state_ack_ids: BTreeSet<AckId>,
    /// True if messages that were acknowledged unread have been neither read nor reported as dropped.
    pub has_passed_messages: bool,
    /// The session's messages up to this sequence id are possible repeats.
    pub(super) last_repeat: u64,
}

/// The protobuf form of a `Snapshot`.
#[derive(prost::Message)]
struct Stored {
    /// True if the session and `requests` use the protobuf encoding, and false for JSON.
    #[prost(bool, tag = 1)]
    is_protobuf: bool,
    #[prost(string, optional, tag = 2)]
    connection_id: Option<String>,
    #[prost(string, tag = 3)]
    reconnection_token: String,
    /// A sequence id, not a count: the session's messages up to and including this id are all processed.
    #[prost(uint64, tag = 4)]
    processed: u64,
    #[prost(uint64, tag = 5)]
    next_ack_id: u64,
    /// The frames of the outstanding requests.
    #[prost(bytes = "bytes", repeated, tag = 6)]
    requests: Vec<Bytes>,
    #[prost(btree_map = "string, message", tag = 7)]
    groups: BTreeMap<String, StoredGroup>,
    /// The names of all companion groups that were joined for a roster. See `Snapshot::watched`.
    #[prost(string, repeated, tag = 8)]
    watched: Vec<String>,
    /// The application's own state.
    #[prost(bytes = "bytes", optional, tag = 9)]
    state: Option<Bytes>,
    /// Maps the delivery id of each unsettled job to the name of its subscription.
    #[prost(btree_map = "string, string", tag = 10)]
    jobs: BTreeMap<String, String>,
    #[prost(bool, tag = 11)]
    has_passed_messages: bool,
    #[prost(uint64, tag = 12)]
    last_job: u64,
    /// The ack ids in `requests` that the application has chosen.
    #[prost(uint64, repeated, tag = 13)]
    chosen_ack_ids: Vec<u64>,
    #[prost(message, optional, tag = 14)]
    terms: Option<StoredTerms>,
    /// The ack ids in `requests` of the publishes that a later one has overtaken.
    #[prost(uint64, repeated, tag = 15)]
    overtaken_ack_ids: Vec<u64>,
    #[prost(uint64, repeated, tag = 16)]
    state_ack_ids: Vec<u64>,
    #[prost(message, repeated, tag = 17)]
    predecessors: Vec<StoredRecovery>,
    #[prost(bytes = "vec", tag = 18)]
    client_id: Vec<u8>,
    #[prost(string, optional, tag = 19)]
    foreign_watermark: Option<String>,
    #[prost(string, optional, tag = 20)]
    epoch: Option<String>,
    #[prost(bool, tag = 21)]
    has_direct_gap: bool,
    #[prost(uint64, tag = 22)]
    removal_revision: u64,
    #[prost(uint64, tag = 23)]
    last_repeat: u64,
    /// The format's version. This field has the highest tag, and so is written last. A value that was cut
    /// short lacks it.
    #[prost(uint32, tag = 100)]
    version: u32,
}

/// The protobuf form of `Recovery`.
#[derive(prost::Message)]
struct StoredRecovery {
    #[prost(string, tag = 1)]
    connection_id: String,
    #[prost(string, tag = 2)]
    reconnection_token: String,
}

impl From<Recovery> for StoredRecovery {
    fn from(recovery: Recovery) -> Self {
        Self {
            connection_id: recovery.connection_id.to_string(),
            reconnection_token: recovery.reconnection_token.0,
        }
    }
}

impl From<StoredRecovery> for Recovery {
    fn from(stored: StoredRecovery) -> Self {
        Self {
            connection_id: ConnectionId::new(&stored.connection_id),
            reconnection_token: ReconnectionToken(stored.reconnection_token),
        }
    }
}

/// The protobuf form of `SessionTerms`.
#[derive(prost::Message)]
struct StoredTerms {
    #[prost(string, optional, tag = 1)]
    user_id: Option<String>,
    #[prost(uint32, optional, tag = 2)]
    message_bytes_max: Option<u32>,
}

impl Snapshot {
    /// Returns the state of a client that has never run.
    pub fn new() -> Self {
        Self {
            client_id: Uuid::new_v4(),
            ..Self::default()
        }
    }

    /// Commit 4720bb16 stored only the connection id of a foreign watermark. That stands for `current`, the
    /// application's foreign watermark at this start, if it is of that session. Any later one is new.
    /// Returns true if the snapshot has changed.
    pub(super) fn migrate_foreign_watermark(&mut self, current: Option<&Watermark>) -> bool {
        let is_connection_id = |text: &mut String| text.parse::<Watermark>().is_err();
        let Some(connection_id) = self.foreign_watermark.take_if(is_connection_id) else {
            return false;
        };
        self.foreign_watermark = current
            .filter(|watermark| watermark.connection_id.to_string() == connection_id)
            .map(Watermark::to_string);
        true
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let SavedState {
            recovery,
            acknowledged,
            next_ack_id,
            requests,
            chosen_ack_ids,
            overtaken_ack_ids,
            terms,
        } = self.session;
        let encoding = self.protocol.subprotocol().encoding();
        let stored = Stored {
            is_protobuf: self.protocol == Protocol::Protobuf,
            connection_id: recovery
                .as_ref()
                .map(|recovery| recovery.connection_id.to_string()),
            reconnection_token: recovery
                .map(|recovery| recovery.reconnection_token.0)
                .unwrap_or_default(),
            processed: acknowledged,
            next_ack_id,
            requests: requests
                .iter()
                .map(|request| encode_upstream(encoding, request))
                .collect(),
            groups: self
                .groups
                .by_name
                .into_iter()
                .map(|(name, group)| (name.to_string(), group))
                .collect(),
            watched: self.watched.iter().map(GroupName::to_string).collect(),
            predecessors: self.predecessors.into_iter().map(Into::into).collect(),
            state: self.state,
            state_ack_ids: self.state_ack_ids.into_iter().collect(),
            jobs: self.jobs,
            last_job: self.last_job,
            has_passed_messages: self.has_passed_messages,
            has_direct_gap: self.groups.has_direct_gap,
            removal_revision: self.groups.removal_revision,
            last_repeat: self.last_repeat,
            chosen_ack_ids: chosen_ack_ids.into_iter().collect(),
            overtaken_ack_ids: overtaken_ack_ids.into_iter().collect(),
            terms: terms.map(|terms| StoredTerms {
                user_id: terms.user_id.map(|user_id| user_id.to_string()),
                message_bytes_max: terms.message_bytes_max,
            }),
            client_id: self.client_id.into(),
            foreign_watermark: self.foreign_watermark,
            epoch: self.groups.epoch,
            version: FORMAT_VERSION,
        };
        stored.encode_to_vec()
    }

    pub(super) fn decode(value: &[u8]) -> io::Result<Self> {
        let text = "its content is damaged, or was written by a client with another format";
        Self::try_decode(value).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, text))
    }

    fn try_decode(value: &[u8]) -> Option<Self> {
        let stored = Stored::decode(value)
            .ok()
            .filter(|stored| stored.version == FORMAT_VERSION)?;
        let protocol = if stored.is_protobuf {
            Protocol::Protobuf
        } else {
            Protocol::Json
        };
        let request = |frame| protocol.decode_request(frame).ok();
        let group =
            |(name, group): (String, StoredGroup)| Some((GroupName::new(&name).ok()?, group));
        let session = SavedState {
            recovery: stored.connection_id.map(|id| Recovery {
                connection_id: ConnectionId::new(&id),
                reconnection_token: ReconnectionToken(stored.reconnection_token),
            }),
            acknowledged: stored.processed,
            next_ack_id: stored.next_ack_id,
            requests: stored.requests.iter().map(request).collect::<Option<_>>()?,
            chosen_ack_ids: stored.chosen_ack_ids.into_iter().collect(),
            overtaken_ack_ids: stored.overtaken_ack_ids.into_iter().collect(),
            terms: stored.terms.map(|terms| SessionTerms {
                user_id: terms.user_id.as_deref().map(UserId::new),
                message_bytes_max: terms.message_bytes_max,
            }),
        };
        Some(Self {
            client_id: Uuid::from_slice(&stored.client_id).ok()?,
            foreign_watermark: stored.foreign_watermark,
            protocol,
            session,
            groups: StoredGroups {
                by_name: stored
                    .groups
                    .into_iter()
                    .map(group)
                    .collect::<Option<_>>()?,
                epoch: stored.epoch,
                has_direct_gap: stored.has_direct_gap,
                removal_revision: stored.removal_revision,
            },
            watched: stored
                .watched
                .iter()
                .map(|name| GroupName::new(name).ok())
                .collect::<Option<_>>()?,
            jobs: stored.jobs,
            last_job: stored.last_job,
            predecessors: stored.predecessors.into_iter().map(Into::into).collect(),
            state: stored.state,
            state_ack_ids: stored.state_ack_ids.into_iter().collect(),
            has_passed_messages: stored.has_passed_messages,
            last_repeat: stored.last_repeat,
        })
    }
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::wire::Upstream;

    use super::*;

    fn sample(protocol: Protocol) -> Snapshot {
        let group = GroupName::new("g").unwrap();
        let recovery = Recovery {
            connection_id: ConnectionId::new("c"),
            reconnection_token: ReconnectionToken("t".into()),
        };
        let requests = vec![Upstream::LeaveGroup {
            group: group.clone(),
            ack_id: Some(6),
        }];
        Snapshot {
            client_id: Uuid::from_bytes(*b"0123456789abcdef"),
            foreign_watermark: Some("f".into()),
            protocol,
            predecessors: vec![recovery.clone()],
            session: SavedState {
                recovery: Some(recovery),
                acknowledged: 41,
                next_ack_id: 7,
                requests,
                chosen_ack_ids: [6].into(),
                overtaken_ack_ids: [5].into(),
                terms: Some(SessionTerms {
                    user_id: Some(UserId::new("ann")),
                    message_bytes_max: Some(1000),
                }),
            },
            groups: StoredGroups {
                by_name: [(group.clone(), StoredGroup::default())].into(),
                epoch: Some("e".into()),
                ..StoredGroups::default()
            },
            watched: vec![group],
            jobs: [("delivery".into(), "subscription".into())].into(),
            last_job: 43,
            state: Some("state".into()),
            state_ack_ids: [6].into(),
            has_passed_messages: true,
            last_repeat: 0,
        }
    }

    #[test]
    fn a_value_is_read_back_and_each_truncation_is_refused() {
        for protocol in [Protocol::Json, Protocol::Protobuf] {
            let value = sample(protocol).encode();
            assert_eq!(Snapshot::decode(&value).unwrap(), sample(protocol));
            for length in 0..value.len() {
                assert!(
                    Snapshot::decode(&value[..length]).is_err(),
                    "{length} bytes"
                );
            }
        }
    }

    /// Never change these bytes: users have such values in their stores.
    #[test]
    fn a_value_of_version_0_1_0_is_read() {
        let fields: [&[u8]; 12] = [
            b"\x12\x01c\x1a\x01t\x20\x29\x28\x07",
            b"\x32\x2b",
            br#"{"type":"leaveGroup","group":"g","ackId":6}"#,
            b"\x3a\x03\x0a\x01g",
            b"\x42\x01g",
            b"\x4a\x05state",
            b"\x52\x18\x0a\x08delivery\x12\x0csubscription",
            b"\x58\x01\x60\x2b",
            b"\x6a\x01\x06\x72\x08\x0a\x03ann\x10\xe8\x07\x7a\x01\x05",
            b"\x82\x01\x01\x06\x8a\x01\x06\x0a\x01c\x12\x01t",
            b"\x92\x01\x100123456789abcdef\x9a\x01\x01f\xa2\x01\x01e",
            b"\xa0\x06\x03",
        ];
        let snapshot = Snapshot::decode(&fields.concat()).unwrap();
        assert_eq!(snapshot, sample(Protocol::Json));
    }

    #[test]
    fn an_earlier_or_newer_format_is_refused() {
        for version in [FORMAT_VERSION - 1, FORMAT_VERSION + 1] {
            let stored = Stored {
                version,
                ..Stored::decode(&Snapshot::new().encode()[..]).unwrap()
            };
            let error = Snapshot::decode(&stored.encode_to_vec()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
