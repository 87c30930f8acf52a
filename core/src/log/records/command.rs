//! The records of the application's requests for any number of sessions.

use minicbor::{Decode, Encode};

use super::ReserveClass::{Essential, Ordinary};
use super::size::Size;
use super::{BodyInfo, CommandRefusal, Revocation, RewindPlan, Selection};
use crate::cbor;
use crate::wire::{GroupName, StreamId};

/// A record with which the application changes the sessions that it selects, or is refused.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum CommandRecord {
    /// The application adds sessions to groups.
    #[n(0)]
    Added {
        /// The sessions.
        #[n(0)]
        selection: Selection,
        /// The groups to join, at least one.
        #[n(1)]
        groups: Vec<GroupName>,
        /// Selects the earlier messages to deliver from the groups' history. `None` if no group keeps any.
        #[cbor(n(2), decode_with = "cbor::strict")]
        rewind: Option<Box<RewindPlan>>,
    },
    /// The application removes sessions from groups.
    #[n(1)]
    Removed {
        /// The sessions.
        #[n(0)]
        selection: Selection,
        /// The groups to leave. Empty means all groups.
        #[n(1)]
        groups: Vec<GroupName>,
    },
    /// The application ends sessions permanently.
    #[n(2)]
    Closed {
        /// The sessions.
        #[n(0)]
        selection: Selection,
        /// The reason sent to the clients. May be empty.
        #[n(1)]
        reason: String,
        /// If true, the application is notified of each session that ends.
        #[n(2)]
        notify_disconnected: bool,
    },
    /// A repeatable application request was refused. The only effect is that a retry gets the same refusal.
    #[n(3)]
    Refused(#[n(0)] CommandRefusal),
    /// The application cancels a group's open streams that have an id, and completes the jobs that they answer.
    /// If there is no such stream, the record is ignored, unless the hub keeps it for the next one.
    #[n(4)]
    StreamsCancelled {
        /// The group.
        #[n(0)]
        group: GroupName,
        /// The streams' id.
        #[n(1)]
        id: StreamId,
        /// The time for which the cancel waits for its stream to open, in seconds. It does not wait if this is 0,
        /// or if the stream is known to be complete or cancelled.
        #[n(2)]
        pending_seconds: u32,
    },
    /// The application revokes a user's tokens. A session with such a token is suspended, or ends if it can't resume.
    #[n(5)]
    TokensRevoked {
        /// The user's sessions.
        #[n(0)]
        selection: Selection,
        /// The tokens.
        #[n(1)]
        revocation: Revocation,
        /// If true, the application is notified of each session that ends.
        #[n(2)]
        notify_disconnected: bool,
    },
    /// The application empties the hub. All sessions end, and the hub drops its open streams, subscriptions, history,
    /// retained log, message ids and tombstones (R17).
    #[n(6)]
    Emptied {
        /// If true, the application is notified of each session that ends.
        #[n(0)]
        notify_disconnected: bool,
    },
}

impl CommandRecord {
    /// The reason that clients are given when their sessions end because the hub is emptied.
    pub const EMPTIED_REASON: &str = "The hub is being emptied.";

    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Added { .. } => BodyInfo::new("additions to groups", Ordinary),
            Self::Removed { .. } => BodyInfo::new("removals from groups", Ordinary),
            Self::Closed { .. } => BodyInfo::new("closes by the application", Essential),
            Self::StreamsCancelled { .. } => BodyInfo::new("cancelled streams", Essential),
            Self::TokensRevoked { .. } => BodyInfo::new("revocations of tokens", Essential),
            Self::Emptied { .. } => BodyInfo::new("requests to empty the hub", Essential),
            Self::Refused(_) => BodyInfo::new("refused requests", Ordinary),
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Added {
                selection, groups, ..
            }
            | Self::Removed {
                selection, groups, ..
            } => selection.size().add_groups(groups),
            Self::Closed {
                selection, reason, ..
            } => selection.size().add_text(reason),
            Self::StreamsCancelled { group, id, .. } => {
                Size::of(group.as_str()).add_text(id.as_str())
            }
            Self::TokensRevoked { selection, .. } => selection.size(),
            Self::Refused(_) | Self::Emptied { .. } => Size::default(),
        }
    }
}
