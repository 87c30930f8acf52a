//! The protocol's messages, independent of their encoding.

use minicbor::{Decode, Encode};

use super::{
    AckError, AckId, ConnectionId, DecodeError, Delivery, ErrorName, EventName, GroupName,
    GroupStateAction, Metadata, Payload, PayloadKind, RequestKind, Settle, StreamAction, StreamId,
    StreamPart, Tombstone, UserId,
};
use crate::cbor;

/// The id of a message among one session's deliveries: from 1, strictly increasing, below 2^53 (R2).
pub type SequenceId = u64;

/// A message from a client to the gateway.
#[derive(Debug, Clone, PartialEq)]
pub enum Upstream {
    /// Joins a group.
    JoinGroup {
        /// The group to join.
        group: GroupName,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
        /// The earlier messages that the client wants, as text: a count (`20`), a time (`90s`) or a position.
        /// It is parsed only when the request is validated, so that an invalid one does not end the session.
        /// An Oncewire extension.
        rewind: Option<Box<str>>,
        /// The member's state, which watchers of the group's presence get. An Oncewire extension.
        metadata: Metadata,
    },
    /// Leaves a group.
    LeaveGroup {
        /// The group to leave.
        group: GroupName,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// Publishes a message to a group.
    SendToGroup {
        /// The group to publish to.
        group: GroupName,
        /// The message's content.
        payload: Payload,
        /// Key-value pairs sent with the payload.
        metadata: Metadata,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
        /// If true, the message is not delivered to the sending session.
        no_echo: bool,
        /// The time after which the message is no longer sent or resent to receivers, in seconds, up to 300.
        /// With the default of 0 the message does not expire.
        ttl_seconds: u16,
        /// If true, the message replaces the session's earlier such message to this group, for each receiver that has not
        /// acknowledged that one. An Oncewire extension.
        is_latest: bool,
        /// How much of `ttl_seconds` has passed before this attempt, in seconds. An Oncewire extension.
        age_seconds: u16,
    },
    /// Publishes several messages, settles deliveries from subscriptions, and acknowledges messages that the
    /// client has received, all or nothing. An Oncewire extension.
    Transaction {
        /// The messages, in order. Decoding keeps at most one more than
        /// [`TRANSACTION_MESSAGES_MAX`](super::limits::TRANSACTION_MESSAGES_MAX), which is enough to refuse
        /// the request.
        messages: Vec<TransactionMessage>,
        /// Acknowledges all messages up to and including this id, if the transaction succeeds.
        sequence_id: Option<SequenceId>,
        /// The deliveries to settle. Decoding keeps at most one more than
        /// [`TRANSACTION_SETTLEMENTS_MAX`](super::limits::TRANSACTION_SETTLEMENTS_MAX), which is enough to
        /// refuse the request.
        settlements: Vec<Settle>,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// Makes the session a worker of a durable subscription, until it unsubscribes, its socket ends, or it
    /// gets [`Downstream::Unsubscribed`]. An Oncewire extension.
    Subscribe {
        /// The subscription's name.
        subscription: String,
        /// The number of leases that the session may hold at once. Decoding does not check its range.
        credit: u32,
        /// The worker's name, for operators. Decoding does not check that it is a valid
        /// [`WorkerName`](super::WorkerName).
        worker: Option<String>,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// Stops new deliveries from a subscription. The session's leases remain. An Oncewire extension.
    Unsubscribe {
        /// The subscription's name.
        subscription: String,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// Reports the outcome of a delivery from a subscription. An Oncewire extension.
    Settle {
        /// The delivery and its outcome.
        settle: Settle,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// A user event for the application's event handler.
    Event {
        /// The event's name.
        event: EventName,
        /// The event's content.
        payload: Payload,
        /// Key-value pairs sent with the payload.
        metadata: Metadata,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// Acknowledges all messages up to and including a sequence id.
    SequenceAck {
        /// The largest sequence id that the client has received.
        sequence_id: SequenceId,
    },
    /// Requests a `Downstream::Pong`. This is a message of the subprotocol, not a WebSocket ping frame.
    Ping,
    /// Calls the event handler and expects its response.
    Invoke {
        /// The client's id for the call.
        invocation_id: String,
        /// The event's name.
        event: EventName,
        /// The event's content, if any.
        payload: Option<Payload>,
        /// Key-value pairs sent with the payload.
        metadata: Metadata,
    },
    /// Cancels an invocation. This request has no response of its own.
    CancelInvocation {
        /// The client's id for the call.
        invocation_id: String,
    },
    /// Starts, continues or ends a stream.
    Stream {
        /// The client's id for the stream.
        stream_id: StreamId,
        /// The requested step.
        action: StreamAction,
        /// Set if the message starts the stream and the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// Sets, subscribes to or unsubscribes from a group's state.
    GroupState {
        /// The group.
        group: GroupName,
        /// Which of the three it is.
        action: GroupStateAction,
        /// Set if the client wants an ack.
        ack_id: Option<AckId>,
    },
    /// A request that could not be decoded, and that the gateway refuses with `BadRequest`. It comes from
    /// [`decode_invalid`](super::decode_invalid). Its original frame is not kept, so it is encoded as another invalid
    /// one: a `sendToGroup` without a group.
    Invalid {
        /// The kind of request that the client has tried to send.
        kind: RequestKind,
        /// What is wrong with it.
        error: DecodeError,
        /// The id for the ack.
        ack_id: Option<AckId>,
    },
}

/// One publish of an [`Upstream::Transaction`].
#[derive(Debug, Clone, PartialEq)]
pub struct TransactionMessage {
    /// The group to publish to.
    pub group: GroupName,
    /// The message's content.
    pub payload: Payload,
    /// Key-value pairs sent with the payload.
    pub metadata: Metadata,
    /// If true, the message is not delivered to the sending session.
    pub no_echo: bool,
    /// The time-to-live in seconds, as in [`Upstream::SendToGroup`].
    pub ttl_seconds: u16,
}

impl TransactionMessage {
    /// Returns the request that publishes this message on its own, outside a transaction.
    pub fn into_request(
        self,
        ack_id: Option<AckId>,
        is_latest: bool,
        age_seconds: u16,
    ) -> Upstream {
        Upstream::SendToGroup {
            group: self.group,
            payload: self.payload,
            metadata: self.metadata,
            ack_id,
            no_echo: self.no_echo,
            ttl_seconds: self.ttl_seconds,
            is_latest,
            age_seconds,
        }
    }
}

impl Upstream {
    /// Returns true if the request subscribes, unsubscribes, or settles a delivery.
    pub fn is_from_worker(&self) -> bool {
        matches!(
            self,
            Self::Subscribe { .. } | Self::Unsubscribe { .. } | Self::Settle { .. }
        ) || matches!(self, Self::Transaction { settlements, .. } if !settlements.is_empty())
    }

    /// Returns true for a `sendToGroup` or a transaction, whether or not it is valid.
    pub fn is_publish(&self) -> bool {
        matches!(
            self,
            Self::SendToGroup { .. }
                | Self::Transaction { .. }
                | Self::Invalid {
                    kind: RequestKind::SendToGroup | RequestKind::Transaction,
                    ..
                }
        )
    }

    /// Returns the request's ack id, if the client wants an ack.
    pub fn ack_id(&self) -> Option<AckId> {
        match self {
            Self::JoinGroup { ack_id, .. }
            | Self::LeaveGroup { ack_id, .. }
            | Self::SendToGroup { ack_id, .. }
            | Self::Transaction { ack_id, .. }
            | Self::Subscribe { ack_id, .. }
            | Self::Unsubscribe { ack_id, .. }
            | Self::Settle { ack_id, .. }
            | Self::Event { ack_id, .. }
            | Self::Stream { ack_id, .. }
            | Self::GroupState { ack_id, .. }
            | Self::Invalid { ack_id, .. } => *ack_id,
            Self::SequenceAck { .. }
            | Self::Ping
            | Self::Invoke { .. }
            | Self::CancelInvocation { .. } => None,
        }
    }

    /// Returns the request's field for an ack id, or `None` if its kind can't have one.
    pub fn ack_id_mut(&mut self) -> Option<&mut Option<AckId>> {
        match self {
            Self::JoinGroup { ack_id, .. }
            | Self::LeaveGroup { ack_id, .. }
            | Self::SendToGroup { ack_id, .. }
            | Self::Transaction { ack_id, .. }
            | Self::Subscribe { ack_id, .. }
            | Self::Unsubscribe { ack_id, .. }
            | Self::Settle { ack_id, .. }
            | Self::Event { ack_id, .. }
            | Self::Stream { ack_id, .. }
            | Self::GroupState { ack_id, .. }
            | Self::Invalid { ack_id, .. } => Some(ack_id),
            Self::SequenceAck { .. }
            | Self::Ping
            | Self::Invoke { .. }
            | Self::CancelInvocation { .. } => None,
        }
    }
}

/// A control message from the gateway to one client. Control messages have no sequence id.
#[derive(Debug, Clone, PartialEq)]
pub enum Downstream {
    /// The first message of a new session. After a resume, it is sent again only if the session is publishing
    /// a stream, or its client may have missed the end of one.
    Connected {
        /// The session's id.
        connection_id: ConnectionId,
        /// The session's user.
        user_id: Option<UserId>,
        /// The secret needed to resume the session. Set only on reliable subprotocols.
        reconnection_token: Option<ReconnectionToken>,
        /// Set in the first `connected` of an extended session. For other sessions, set if a group that the session
        /// starts in has history, or if the client's URL asked for a rewind.
        position: Option<Box<PositionFields>>,
        /// The largest message that the gateway accepts from the client, in bytes. Set in the first
        /// `connected` of an extended session.
        message_bytes_max: Option<u32>,
        /// The groups that the token or the `connect` handler names, sorted. Set in the first `connected` of an
        /// extended session, but protobuf decodes an empty list as `None`.
        groups: Option<Vec<GroupName>>,
    },
    /// Answers the resume of a session that has ended and left a tombstone. The gateway then closes the socket
    /// with 1008. An Oncewire extension.
    Ended(Tombstone),
    /// Announces that the gateway is about to close the connection.
    Disconnected {
        /// A human-readable reason.
        message: String,
    },
    /// Reports that the session is no longer a worker of a subscription, and can't settle the leases that it
    /// holds there. An Oncewire extension.
    Unsubscribed {
        /// The subscription's name.
        subscription: String,
        /// The reason: `NotFound` if the subscription was deleted, or `Stale` if the session's producer epoch
        /// was fenced.
        error: AckError,
    },
    /// The first message after a resume, if the session is extended or the resume names an access token. An Oncewire
    /// extension.
    Renewed {
        /// All groups that the session is in, sorted.
        groups: Vec<GroupName>,
        /// The groups that the token or the `connect` handler names, sorted. Set if the session is extended, but
        /// protobuf decodes an empty list as `None`.
        named: Option<Vec<GroupName>>,
        /// The number of groups that renewals have taken from the session. It is 0 unless the resume has asked for it
        /// with `oncewire_removals`.
        removals: u32,
        /// Those of `groups` that the session may have been out of since it had the count in `oncewire_removals`.
        interrupted: Vec<GroupName>,
    },
    /// The application has removed an extended session from groups. It comes in order with the messages, and again after a
    /// resume, until the client has acknowledged a later message. An Oncewire extension.
    Removed {
        /// The groups that the session has left.
        groups: Vec<GroupName>,
        /// Greater for each later removal or addition, so that a client can recognise a repeat.
        revision: u64,
    },
    /// The application has added an extended session to groups. It is sent and repeated like `Removed`.
    Added {
        /// The groups of the addition, also those that the session was in already.
        groups: Vec<GroupName>,
        /// As in `Removed`.
        revision: u64,
    },
    /// The outcome of a request that has an ack id.
    Ack {
        /// The request's ack id.
        ack_id: AckId,
        /// The error, or `None` on success.
        error: Option<AckError>,
        /// Set for a join or a publish in a group with history. Also set if the error is `Compacted`.
        position: Option<Box<PositionFields>>,
    },
    /// The response to `Upstream::Ping`.
    Pong,
    /// The response to a successful invocation.
    InvokeResponse(Box<InvokeResponse>),
    /// The response to a failed invocation.
    InvokeFailed {
        /// The client's id for the call.
        invocation_id: String,
        /// The reason for the failure.
        error: AckError,
    },
    /// Confirms a stream's start, and all of its parts so far.
    StreamAck {
        /// The client's id for the stream.
        stream_id: StreamId,
        /// The number that the stream's next part must have.
        next_number: u64,
    },
    /// Refuses a part of a stream. The stream stays open.
    StreamNack {
        /// The client's id for the stream.
        stream_id: StreamId,
        /// The number of the part from which the client must send again.
        next_number: u64,
        /// The reason for the refusal.
        error: AckError,
    },
    /// Reports that a stream has ended or was never opened.
    StreamClosed {
        /// The client's id for the stream.
        stream_id: StreamId,
        /// The reason, or `None` if the stream ended normally.
        error: Option<AckError>,
    },
}

impl Downstream {
    /// Returns true if this is an ack with the error `Duplicate`.
    pub fn is_duplicate_ack(&self) -> bool {
        let Self::Ack {
            error: Some(error), ..
        } = self
        else {
            return false;
        };
        error.name == ErrorName::Duplicate
    }

    /// Creates the ack of a request that has failed.
    pub fn error_ack(ack_id: AckId, error: AckError) -> Self {
        Self::Ack {
            ack_id,
            error: Some(error),
            position: None,
        }
    }
}

/// The fields that an ack or a `connected` message has in groups with history. An Oncewire extension.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PositionFields {
    /// The position at which the request took effect, or at which the session was opened. There are two
    /// exceptions:
    ///
    /// * With the error `Duplicate`, it is the position of the original request or message.
    /// * With the error `Compacted`, it is the position right before the oldest message that the group's
    ///   history still has.
    pub position: String,
    /// The outcome of the rewind. Set for a join that took effect, and in a `connected` message if one of the
    /// session's groups has history.
    pub rewind: Option<RewindOutcome>,
}

impl PositionFields {
    /// Combines the fields as they are decoded from the wire. Returns `None` if there is no position.
    pub(super) fn decode(
        position: Option<String>,
        rewound: Option<u32>,
        complete: Option<bool>,
        after: Option<SequenceId>,
    ) -> Option<Box<Self>> {
        let rewind = rewound.map(|rewound| RewindOutcome {
            rewound,
            is_complete: complete == Some(true),
            after,
        });
        Some(Box::new(Self {
            position: position?,
            rewind,
        }))
    }
}

/// The result of a join's rewind: the delivery of the group's earlier messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RewindOutcome {
    /// The number of earlier messages that were delivered.
    #[n(0)]
    pub rewound: u32,
    /// False if some of the messages that the rewind asked for may be missing.
    #[n(1)]
    pub is_complete: bool,
    /// The sequence id after which the rewind starts. From there on, the group's messages have no gap or repeat.
    /// Set only if the `joinGroup` request of a reliable session asked for the rewind.
    #[n(2)]
    pub after: Option<SequenceId>,
}

/// The event handler's response to an invocation.
#[derive(Debug, Clone, PartialEq)]
pub struct InvokeResponse {
    /// The client's id for the call.
    pub invocation_id: String,
    /// The response's content, if any. JSON `null` is sent as no content.
    pub payload: Option<Payload>,
    /// Key-value pairs sent with the payload.
    pub metadata: Metadata,
    /// True if the response is replayed from an earlier call with the same id. An Oncewire extension.
    pub is_duplicate: bool,
}

impl InvokeResponse {
    /// Returns the payload to encode, or `None` if there is none or it is JSON `null`. The official
    /// JavaScript client drops a response whose data is JSON `null`, and its call then hangs.
    pub(super) fn wire_payload(&self) -> Option<&Payload> {
        let is_null = |payload: &Payload| {
            payload.kind == PayloadKind::Json && payload.bytes.trim_ascii() == b"null"
        };
        self.payload.as_ref().filter(|payload| !is_null(payload))
    }
}

/// The secret with which a client resumes its session. It is sent only to that client, and `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct ReconnectionToken(pub String);

impl std::fmt::Debug for ReconnectionToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReconnectionToken(..)")
    }
}

/// The origin of a message, as its receivers see it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum Sender {
    /// Published to a group.
    #[n(0)]
    Group {
        /// The group.
        #[n(0)]
        group: GroupName,
        /// The publisher's user. `None` if the publisher has no user or is the application.
        #[n(1)]
        user_id: Option<UserId>,
    },
    /// Sent by the application to all connections, a user or one connection.
    #[n(1)]
    Server,
}

/// A published message, the same for each of its receivers.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Message {
    /// The message's origin.
    #[n(0)]
    pub sender: Sender,
    /// The message's content.
    #[n(1)]
    pub payload: Payload,
    /// Key-value pairs sent with the payload.
    #[n(2)]
    pub metadata: Metadata,
    /// The offset of the record that published the message, in the hub's log. Set if the message's group
    /// keeps history, if the message comes from a subscription, or if it is read from the retained log. An
    /// Oncewire extension.
    #[n(3)]
    pub revision: Option<u64>,
    /// Set if the message belongs to a stream or comes from a subscription. Boxed, because most don't.
    #[cbor(n(4), decode_with = "cbor::strict")]
    pub detail: Option<Box<MessageDetail>>,
    /// The message's index in the record that `revision` names, counted from 0 over all groups. Only a transaction
    /// or a stream has several messages in one record. It is 0 without a revision. An Oncewire extension.
    #[n(5)]
    pub part: u32,
    /// True if the message shares its record with others only to save time, so that a page of history may end after
    /// it. Set only in history, and never sent.
    #[cbor(n(6), skip_if = "cbor::is_false")]
    pub is_separate: bool,
}

/// The fields that only some kinds of message have.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum MessageDetail {
    /// The message is a part of a stream, or the message that ends it.
    #[n(0)]
    Stream(#[n(0)] StreamPart),
    /// The message comes from a subscription, and is for one worker only.
    #[n(1)]
    Delivery(#[n(0)] Delivery),
    /// The message tells a subscriber of its group's states. Its payload is a JSON array of the items.
    #[n(2)]
    GroupStates {
        /// False for an update.
        #[n(0)]
        is_snapshot: bool,
    },
}

impl MessageDetail {
    /// Builds the detail from a message's decoded fields, or returns `None` if it has neither. No message has
    /// both, because subscriptions don't queue the messages of streams.
    pub(crate) fn decode(
        stream: Option<StreamPart>,
        delivery: Option<Delivery>,
    ) -> Option<Box<Self>> {
        stream
            .map(Self::Stream)
            .or(delivery.map(Self::Delivery))
            .map(Box::new)
    }

    /// Returns the length of the ids, names, positions and error texts, in bytes.
    pub fn text_bytes(&self) -> usize {
        match self {
            Self::Stream(part) => part.text_bytes(),
            Self::GroupStates { .. } => 0,
            Self::Delivery(delivery) => {
                let position_bytes = delivery.position.as_ref().map_or(0, String::len);
                delivery.id.len() + delivery.subscription.len() + position_bytes
            }
        }
    }
}

impl Message {
    /// Creates a message that has no revision and no detail.
    pub fn new(sender: Sender, payload: Payload, metadata: Metadata) -> Self {
        Self {
            sender,
            payload,
            metadata,
            revision: None,
            detail: None,
            part: 0,
            is_separate: false,
        }
    }

    /// Sets the message's place in the hub's log.
    pub fn set_place(&mut self, revision: u64, part: u32) {
        self.revision = Some(revision);
        self.part = part;
    }

    /// Returns the message with this detail.
    #[must_use]
    pub fn with_detail(self, detail: MessageDetail) -> Self {
        Self {
            detail: Some(Box::new(detail)),
            ..self
        }
    }

    /// Returns the message's stream id and part number, if it belongs to a stream.
    pub fn stream(&self) -> Option<&StreamPart> {
        match self.detail.as_deref()? {
            MessageDetail::Stream(part) => Some(part),
            MessageDetail::Delivery(_) | MessageDetail::GroupStates { .. } => None,
        }
    }

    /// Returns true if this message and `previous`, its neighbour in a group, are consecutive text parts of a
    /// stream, which [`Message::join`] may join.
    pub fn continues(&self, previous: &Self) -> bool {
        let Some((part, before)) = self.stream().zip(previous.stream()) else {
            return false;
        };
        part.stream_id == before.stream_id
            && part.lease == before.lease
            && before.number.checked_add(before.parts.into()) == Some(part.number)
            && !part.is_end
            && !before.is_end
            && self.payload.kind == PayloadKind::Text
            && previous.payload.kind == PayloadKind::Text
            && self.sender == previous.sender
            && self.metadata == previous.metadata
    }

    /// Joins messages of which each [`continues`](Self::continues) the one before. The result has the first one's
    /// number, and the last one's revision and part. Returns `None` if `parts` is empty.
    pub fn join(parts: &[&Self]) -> Option<Self> {
        let mut joined = Self::clone(parts.first()?);
        if parts.len() == 1 {
            return Some(joined);
        }
        let texts: Vec<&[u8]> = parts.iter().map(|part| &*part.payload.bytes).collect();
        joined.payload.bytes = texts.concat().into();
        let last = parts.last()?;
        joined.revision = last.revision;
        joined.part = last.part;
        if let Some(MessageDetail::Stream(stream)) = joined.detail.as_deref_mut() {
            let counts = parts.iter().filter_map(|part| Some(part.stream()?.parts));
            stream.parts = counts.sum();
        }
        Some(joined)
    }

    /// Returns the message's lease, if it comes from a subscription.
    pub fn delivery(&self) -> Option<&Delivery> {
        match self.detail.as_deref()? {
            MessageDetail::Delivery(delivery) => Some(delivery),
            MessageDetail::Stream(_) | MessageDetail::GroupStates { .. } => None,
        }
    }

    /// Returns true for a snapshot or an update of group states.
    pub fn is_group_states(&self) -> bool {
        self.group_states().is_some()
    }

    /// For a message of group states, returns the group, and whether it is a snapshot.
    pub(super) fn group_states(&self) -> Option<(&GroupName, bool)> {
        match (self.detail.as_deref()?, &self.sender) {
            (MessageDetail::GroupStates { is_snapshot }, Sender::Group { group, .. }) => {
                Some((group, *is_snapshot))
            }
            _ => None,
        }
    }

    /// Returns the size of payload and metadata, in bytes.
    pub fn content_bytes(&self) -> usize {
        self.payload.bytes.len() + self.metadata.bytes()
    }

    /// Returns the size of the message's texts other than payload and metadata, in bytes: the names of its
    /// group and user, and the texts of its detail.
    pub fn name_bytes(&self) -> usize {
        let detail_bytes = self.detail.as_ref().map_or(0, |detail| detail.text_bytes());
        let Sender::Group { group, user_id } = &self.sender else {
            return detail_bytes;
        };
        group.as_str().len()
            + user_id.as_ref().map_or(0, |user_id| user_id.as_str().len())
            + detail_bytes
    }
}

/// A message from the gateway, as decoded by a client.
#[derive(Debug, Clone, PartialEq)]
pub enum ServerMessage {
    /// A published message.
    Message {
        /// The message.
        message: Message,
        /// The message's sequence id. Set only on reliable subprotocols.
        sequence_id: Option<SequenceId>,
    },
    /// A control message.
    Control(Downstream),
    /// A message of an unknown type, which the client should ignore.
    Unknown,
}
