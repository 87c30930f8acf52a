//! Records about the application's event handlers (webhooks), and the events that they receive.

use std::fmt;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::ReserveClass::{Essential, Ordinary};
use super::size::Size;
use super::{AckKey, BodyInfo, SessionIdentity};
use crate::cbor;
use crate::log::{Offset, Time};
use crate::wire::{AckId, ConnectionId, Metadata, Payload};

/// A record of a completed call of an event handler.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum WebhookRecord {
    /// An event handler has handled a user event of a session.
    #[n(0)]
    Handled {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The handler's reply to the session, if any.
        #[cbor(n(1), decode_with = "cbor::strict")]
        reply: Option<HandlerReply>,
        /// The session's new connection state. `None` leaves it unchanged.
        #[n(2)]
        state: Option<HandlerState>,
        /// The number of renewals that had replaced the state when the call began. `state` is ignored if there are more now.
        #[n(3)]
        state_renewals: u32,
    },
    /// An event handler has answered an invocation.
    #[n(1)]
    Invoked(#[n(0)] Invoked),
    /// The application has been notified that sessions have ended.
    #[n(2)]
    Notified {
        /// The sessions, at least one.
        #[n(0)]
        connection_ids: Vec<ConnectionId>,
    },
}

impl WebhookRecord {
    /// Returns the handler's reply, if the record has one.
    pub fn reply(&self) -> Option<&HandlerReply> {
        match self {
            Self::Handled { reply, .. } | Self::Invoked(Invoked { reply, .. }) => reply.as_ref(),
            Self::Notified { .. } => None,
        }
    }

    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Handled { connection_id, .. } => {
                BodyInfo::new("events handled", Ordinary).of(connection_id)
            }
            Self::Invoked(invoked) => {
                BodyInfo::new("invocations", Ordinary).of(&invoked.connection_id)
            }
            Self::Notified { .. } => BodyInfo::new("disconnect notifications", Essential),
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Handled {
                connection_id,
                reply,
                state,
                ..
            }
            | Self::Invoked(Invoked {
                connection_id,
                reply,
                state,
                ..
            }) => handled_size(connection_id, reply.as_ref(), state.as_ref()),
            Self::Notified { connection_ids } => Size::default().add_connection_ids(connection_ids),
        }
    }
}

/// The connection state that an event handler has set for a session (the HTTP header `ce-connectionState`).
/// The bytes are opaque and valid as an HTTP header value. `Debug` shows only the size.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct HandlerState(#[cbor(with = "cbor::bytes")] pub Bytes);

impl fmt::Debug for HandlerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HandlerState({} bytes)", self.0.len())
    }
}

/// The id of an event within its session (the HTTP header `ce-id`), the same for every delivery attempt.
/// `Display` gives the decimal integer that handlers see. It is unique within the session, provided that the
/// session passes through at most about a million boots, and has at most about a billion events in each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventId {
    /// An id that is the event's number (see `EventId::number`), below [`EventId::ACK_ID_BASE`]. 0 is the
    /// `connect` event.
    FromCounter(u64),
    /// An id derived from the client's ack id, so a resent event has the same id, even in another boot.
    FromAckId(AckId),
    /// An id derived from the XXH3-64 of an invocation id, so a repeated call has the same id.
    FromInvocation(u64),
    /// The id of a presence event. It is derived from the offset of the record that caused the event, and the
    /// event's index among the notifications that this record caused for the session.
    FromNotification(Offset, u32),
}

impl EventId {
    /// The id of the `connect` event, which precedes the session's first record.
    pub const CONNECT: Self = Self::FromCounter(0);
    /// The number that is added to an ack id to form its event's id.
    ///
    /// It is far below 2^53, so that a handler that parses the event id as a floating-point number gets the
    /// exact value, unless the ack id is very large.
    pub const ACK_ID_BASE: u64 = 1_000_000_000_000_000;
    /// The number that is added to the hash of an invocation id. The resulting event ids are above all those
    /// that are derived from ack ids.
    pub const INVOCATION_BASE: u128 = 100_000_000_000_000_000_000;
    /// The lowest id of a presence event, above all those that are derived from invocation ids.
    const NOTIFICATION_BASE: u128 = 1_000_000_000_000_000_000_000;
    /// The size of the block of presence event ids that each log offset has. An event whose index is below
    /// this has the id `NOTIFICATION_BASE + offset * IDS_PER_OFFSET + index`.
    const IDS_PER_OFFSET: u128 = 65_536;
    /// A session gets a new range of event numbers each time it passes to another boot, up to this many
    /// times. After that, it keeps the last range.
    pub const BOOTS_MAX: u32 = 999_999;
    /// The size of the range of event numbers that each boot has for one session.
    const IDS_PER_BOOT: u64 = 1_000_000_000;

    /// Returns the number of a session's event. `boot_count` is the number of times that the session has
    /// passed to another boot, and `event_count` counts its events in this boot.
    ///
    /// The event counts are not in the log, so a boot can't continue where the previous one stopped. Each
    /// boot therefore has its own range of numbers. The last number of a range is reserved for `last_number`.
    /// If the others run out, all further events get the second-to-last.
    pub fn number(boot_count: u32, event_count: u64) -> u64 {
        u64::from(boot_count.min(Self::BOOTS_MAX)) * Self::IDS_PER_BOOT
            + event_count.min(Self::IDS_PER_BOOT - 2)
    }

    /// Returns the last number in a boot's range. It is used for the `disconnected` event when the session's
    /// event count is not known, as on a gateway other than the holder.
    pub fn last_number(boot_count: u32) -> u64 {
        u64::from(boot_count.min(Self::BOOTS_MAX)) * Self::IDS_PER_BOOT + Self::IDS_PER_BOOT - 1
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FromCounter(number) => write!(f, "{number}"),
            Self::FromAckId(ack_id) => {
                write!(f, "{}", u128::from(Self::ACK_ID_BASE) + u128::from(*ack_id))
            }
            Self::FromInvocation(hash) => {
                write!(f, "{}", Self::INVOCATION_BASE + u128::from(*hash))
            }
            Self::FromNotification(offset, index) => {
                // Each offset has a block of `IDS_PER_OFFSET` ids in the range that starts at
                // `NOTIFICATION_BASE`. The next `IDS_PER_OFFSET` indexes use the offset's block in the range
                // that starts at `2 * NOTIFICATION_BASE`, and so on. Offsets stay below 2^53, so all blocks
                // of a range end before the next range starts.
                let index = u128::from(*index);
                let base = Self::NOTIFICATION_BASE * (1 + index / Self::IDS_PER_OFFSET);
                write!(
                    f,
                    "{}",
                    base + Self::IDS_PER_OFFSET * u128::from(offset.0)
                        + index % Self::IDS_PER_OFFSET
                )
            }
        }
    }
}

/// The details of a session that are sent to an event handler with each event.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct EventSubject {
    /// The session's identity.
    #[n(0)]
    pub identity: SessionIdentity,
    /// The connection state set by event handlers.
    #[n(1)]
    pub state: Option<HandlerState>,
}

impl EventSubject {
    /// Returns the total size of the variable-length fields, in bytes.
    pub fn size_bytes(&self) -> usize {
        let SessionIdentity {
            connection_id,
            user_id,
            custom_subprotocol,
            ..
        } = &self.identity;
        connection_id.as_str().len()
            + user_id.as_ref().map_or(0, |user_id| user_id.as_str().len())
            + custom_subprotocol.as_deref().map_or(0, str::len)
            + self.state.as_ref().map_or(0, |state| state.0.len())
    }
}

/// An event handler's reply to the session that sent the event.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct HandlerReply {
    /// The reply's payload.
    #[n(0)]
    pub payload: Payload,
    /// The metadata sent with the payload.
    #[n(1)]
    pub metadata: Metadata,
}

/// An event handler's successful response to an invocation.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Invoked {
    /// The session.
    #[n(0)]
    pub connection_id: ConnectionId,
    /// Identifies the invocation. The `ack_id` field holds the XXH3-64 of the id that the client gave it, and
    /// `fingerprint` a hash of the request's content.
    #[n(1)]
    pub invocation: AckKey,
    /// The body of the response. `None` if it had none, or if `is_reply_dropped` is true.
    #[cbor(n(2), decode_with = "cbor::strict")]
    pub reply: Option<HandlerReply>,
    /// True if the response had a body that was invalid or too large to store.
    #[n(3)]
    pub is_reply_dropped: bool,
    /// The session's new connection state. `None` leaves it unchanged.
    #[n(4)]
    pub state: Option<HandlerState>,
    /// As in [`WebhookRecord::Handled`].
    #[n(5)]
    pub state_renewals: u32,
}

/// A `disconnected` event, which notifies the event handler that a session has ended permanently.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Disconnected {
    /// The session's details when it ended.
    #[n(0)]
    pub subject: EventSubject,
    /// The event's number, which determines its id.
    #[n(1)]
    pub number: u64,
    /// The time at which the session ended.
    #[n(2)]
    pub time: Time,
    /// A human-readable reason. May be empty.
    #[n(3)]
    pub reason: String,
}

impl Disconnected {
    /// Returns the event's id, which is the same for every delivery attempt.
    pub fn id(&self) -> EventId {
        EventId::FromCounter(self.number)
    }
}

/// Returns the size of the variable-length fields of a `Handled` or `Invoked` record.
fn handled_size(
    id: &ConnectionId,
    reply: Option<&HandlerReply>,
    state: Option<&HandlerState>,
) -> Size {
    let size = state.iter().fold(Size::of(id.as_str()), |size, state| {
        size.add_field(state.0.len())
    });
    reply.iter().fold(size, |size, reply| {
        size.add_message(&reply.payload, &reply.metadata)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_ids_of_a_session_never_collide() {
        let largest_count = EventId::FromCounter(EventId::ACK_ID_BASE - 1).to_string();
        assert_eq!(largest_count, "999999999999999");
        assert_eq!(EventId::CONNECT.to_string(), "0");
        assert_eq!(EventId::FromAckId(0).to_string(), "1000000000000000");
        assert_eq!(EventId::FromAckId(7).to_string(), "1000000000000007");
        assert_eq!(
            EventId::FromAckId(u64::MAX).to_string(),
            "18447744073709551615"
        );
        assert_eq!(
            EventId::FromNotification(Offset(2), 3).to_string(),
            "1000000000000000131075"
        );
        assert_eq!(
            EventId::FromNotification(Offset(2), 65_539).to_string(),
            "2000000000000000131075"
        );
        let boundary_numbers = [
            EventId::number(0, 1),
            EventId::last_number(0),
            EventId::number(1, 0),
        ];
        assert_eq!(boundary_numbers, [1, 999_999_999, 1_000_000_000]);
        assert_ne!(EventId::number(0, u64::MAX), EventId::last_number(0));
        assert!(EventId::last_number(u32::MAX) < EventId::ACK_ID_BASE);
    }
}
