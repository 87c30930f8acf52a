//! A hub's rules, which a `Configured` record replaces.

use minicbor::{Decode, Encode};

use super::size::Size;
use super::{BodyInfo, ReserveClass};
use crate::cbor;
use crate::log::Offset;
pub use crate::wire::{MESSAGE_ID_KEY, PRESENCE_SUFFIX};

/// The settings that all gateways must apply to a hub in the same way. By default, only message ids are on.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Rules {
    /// The time after a resume in which retries under a new ack id are recognised, in seconds. 0 means off.
    #[n(0)]
    pub retry_guard_seconds: u32,
    /// Absent if messages are not deduplicated by id.
    #[n(1)]
    pub message_ids: Option<MessageIdRules>,
    /// The groups that keep history. The first rule that matches a group applies.
    #[n(2)]
    pub history: Vec<HistoryRule>,
    /// The maximum size of all history buffers together, in bytes. 0 if there is no history rule.
    #[n(3)]
    pub history_bytes_max: u64,
    /// Absent if the log is trimmed as far as checkpoints allow.
    #[n(4)]
    pub log_retention: Option<LogRetention>,
    /// The groups whose members are reported in presence messages. The first rule that matches applies.
    #[n(5)]
    pub presence: Vec<PresenceRule>,
    /// The changes of membership that event handlers are notified of. Any rule that matches applies.
    #[n(6)]
    pub presence_events: Vec<PresenceEventRule>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            retry_guard_seconds: 0,
            message_ids: Some(MessageIdRules::default()),
            history: Vec::new(),
            history_bytes_max: 0,
            log_retention: None,
            presence: Vec::new(),
            presence_events: Vec::new(),
        }
    }
}

/// The settings for deduplicating messages by id, which is the metadata [`MESSAGE_ID_KEY`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct MessageIdRules {
    /// The time for which an id is remembered, in seconds.
    #[n(0)]
    pub window_seconds: u32,
    /// The maximum number of remembered ids.
    #[n(1)]
    pub messages_max: u32,
}

impl Default for MessageIdRules {
    fn default() -> Self {
        Self {
            window_seconds: 300,
            messages_max: 100_000,
        }
    }
}

/// The amount of history that some groups keep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct HistoryRule {
    /// A wildcard pattern for the names of the groups.
    #[n(0)]
    pub groups: String,
    /// The maximum number of messages that each group keeps.
    #[n(1)]
    pub messages_max: u32,
    /// The time for which a message is kept, in seconds.
    #[n(2)]
    pub seconds: u32,
}

/// The amount of the log that stays readable. Records go when either limit is reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct LogRetention {
    /// The age limit, in seconds.
    #[n(0)]
    pub seconds: u32,
    /// The size limit, in bytes.
    #[n(1)]
    pub bytes_max: u64,
}

/// Reports the members of some groups, each to its companion group. Its name is theirs plus [`PRESENCE_SUFFIX`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct PresenceRule {
    /// A wildcard pattern for the names of the watched groups.
    #[n(0)]
    pub groups: String,
    /// Reporting is suspended while a watched group has more members than this.
    #[n(1)]
    pub members_max: u32,
}

/// Notifies the application's event handlers when sessions join or leave some groups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct PresenceEventRule {
    /// A wildcard pattern for the names of the groups.
    #[n(0)]
    pub groups: String,
    /// True if handlers are notified of joins.
    #[n(1)]
    pub joined: bool,
    /// True if handlers are notified of leaves.
    #[n(2)]
    pub left: bool,
}

/// A record that replaces the hub's rules.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Configured {
    /// The new rules.
    #[n(0)]
    pub rules: Rules,
    /// The offset of the latest `Configured` record that the proposer has seen, if any. If the log has a
    /// later one, this record is ignored, so nobody replaces rules that they have not seen.
    #[n(1)]
    pub previous: Option<Offset>,
}

impl Configured {
    pub(super) fn info(&self) -> BodyInfo<'_> {
        BodyInfo::new("changes of rules", ReserveClass::Essential)
    }

    pub(super) fn size(&self) -> Size {
        Size::default().add_field(cbor::to_vec(&self.rules).len())
    }
}
