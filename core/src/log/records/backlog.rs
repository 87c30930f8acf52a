//! The records that move, replay or drop the stored messages of subscriptions.

use minicbor::{Decode, Encode};

use super::QueuedMessage;
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use crate::log::{Extent, ExtentId, MessageRef, Offset, Time};
use crate::wire::{GroupName, SubscriptionName};

/// The approximate encoded size of an extent, in bytes.
pub const ENCODED_EXTENT_BYTES: usize = 16 * ENCODED_NUMBERS_BYTES;

/// The leader commits pages that it has stored.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Paged {
    /// The offset up to which the leader had applied the log when it chose the pages' content. The record
    /// is ignored if, since then, another `Paged` record has taken effect, lost messages have been given up, or
    /// a boot has ended. So a page that was planned before such a record, and is not in use, can be deleted.
    #[n(0)]
    pub planned_at: Offset,
    /// The pages.
    #[n(1)]
    pub pages: Vec<NewPage>,
    /// Set if the pages have messages from before their subscription's creation, which it has not counted.
    #[n(2)]
    pub import: Option<Import>,
}

/// A page that replaces all extents within its range.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct NewPage {
    /// The offset of the record that created the subscription.
    #[n(0)]
    pub subscription: Offset,
    /// The page, its range and its size. Its counts are used only in an import. Otherwise it gets those of
    /// the extents that it replaces, because workers may have finished messages meanwhile.
    #[n(1)]
    pub extent: Extent,
}

/// The progress of a subscription that takes the messages from before its creation.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Import {
    /// The offset of the record that created the subscription.
    #[n(0)]
    pub subscription: Offset,
    /// The time at which the first message in the pages was published.
    #[n(1)]
    pub published_at: Time,
    /// The first place that has yet to be read.
    #[n(2)]
    pub next: MessageRef,
}

/// The leader has found that extents can't be read, or that they can be read again.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Checked {
    /// The subscription.
    #[n(0)]
    pub subscription: SubscriptionName,
    /// The extents. Those that no longer exist in this form are skipped.
    #[n(1)]
    pub extents: Vec<ExtentId>,
    /// True if they can't be read.
    #[n(2)]
    pub is_lost: bool,
}

/// The application puts dead letters at the end of their subscription, as new messages. The record is
/// ignored unless all of them are still dead.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Replayed {
    /// The offset of the record that created the subscription.
    #[n(0)]
    pub subscription: Offset,
    /// The dead letters, in the order of their places. Each gets its index in this record as its new place.
    #[n(1)]
    pub messages: Vec<QueuedMessage>,
}

/// The application drops messages of a subscription.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Purged {
    /// The subscription.
    #[n(0)]
    pub subscription: SubscriptionName,
    /// The messages to drop.
    #[n(1)]
    pub target: PurgeTarget,
}

/// The messages that a purge drops.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum PurgeTarget {
    /// All messages in this state.
    #[n(0)]
    State(#[n(0)] MessageState),
    /// The messages that can't be read.
    #[n(1)]
    Lost(#[n(0)] Vec<Loss>),
    /// The waiting messages of this group: the held ones at once, and the others as the cursor passes them.
    #[n(2)]
    Group(#[n(0)] GroupName),
    /// The dead letters at these places. Those that are no longer dead are skipped. Since version 2.
    #[n(3)]
    DeadLetters(#[n(0)] Vec<MessageRef>),
}

/// An extent that lacks items, and the parts of it that can be read. These replace it, so the missing items stay
/// given up even if their file is put back. A loss is skipped if the extent has changed since it was read.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Loss {
    /// The extent.
    #[n(0)]
    pub extent: ExtentId,
    /// The number of its waiting messages when it was read.
    #[n(1)]
    pub waiting: u64,
    /// The parts that lack nothing, in order. The fold counts their `open_bytes` itself.
    #[n(2)]
    pub intact: Vec<Extent>,
}

/// The state of a message in its subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MessageState {
    /// No worker has got the message yet.
    #[n(0)]
    Waiting,
    /// A worker has a lease on the message.
    #[n(1)]
    Leased,
    /// An attempt has failed, and the message waits for the next one.
    #[n(2)]
    Delayed,
    /// The message is a dead letter: no worker gets it unless it is replayed.
    #[n(3)]
    Dead,
}

impl MessageState {
    /// All states.
    pub const ALL: [Self; 4] = [Self::Waiting, Self::Leased, Self::Delayed, Self::Dead];

    /// Returns the name as it appears in the REST API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Leased => "leased",
            Self::Delayed => "delayed",
            Self::Dead => "dead",
        }
    }

    /// Parses the result of `as_str`.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.as_str() == name)
    }
}

/// Returns the size of a record that lists `count` extents.
pub(super) fn extents_size(count: usize) -> Size {
    Size::default().add_field(count * ENCODED_EXTENT_BYTES)
}

impl Purged {
    /// Returns true if the first version of records can't express this one.
    pub fn needs_second_version(&self) -> bool {
        matches!(self.target, PurgeTarget::DeadLetters(_))
    }

    pub(super) fn size(&self) -> Size {
        let size = match &self.target {
            PurgeTarget::State(_) => extents_size(0),
            PurgeTarget::Lost(losses) => {
                extents_size(losses.iter().map(|loss| 1 + loss.intact.len()).sum())
            }
            PurgeTarget::Group(group) => Size::of(group.as_str()),
            // A place is smaller than an extent.
            PurgeTarget::DeadLetters(places) => extents_size(places.len()),
        };
        size.add_text(self.subscription.as_str())
    }
}
