//! The kinds of request, and their names.

/// The kind of a request: its `type` in JSON, or its member of the oneof in protobuf.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// `joinGroup`.
    JoinGroup,
    /// `leaveGroup`.
    LeaveGroup,
    /// `sendToGroup`, which may start a stream.
    SendToGroup,
    /// `transaction`.
    Transaction,
    /// `subscribe`.
    Subscribe,
    /// `unsubscribe`.
    Unsubscribe,
    /// `settle`.
    Settle,
    /// `event`.
    Event,
    /// `sequenceAck`.
    SequenceAck,
    /// `ack`, an older name for `sequenceAck`.
    Ack,
    /// `ping`.
    Ping,
    /// `invoke`.
    Invoke,
    /// `cancelInvocation`.
    CancelInvocation,
    /// `streamData`.
    StreamData,
    /// `streamEnd`.
    StreamEnd,
    /// Azure's requests to set a group's state, and to start or stop watching that state.
    GroupState,
    /// The type is missing, or not part of the subprotocol.
    Unknown,
}

const TYPES: [(&str, RequestKind); 18] = [
    ("sendToGroup", RequestKind::SendToGroup),
    ("sequenceAck", RequestKind::SequenceAck),
    ("joinGroup", RequestKind::JoinGroup),
    ("leaveGroup", RequestKind::LeaveGroup),
    ("event", RequestKind::Event),
    ("ping", RequestKind::Ping),
    ("ack", RequestKind::Ack),
    ("transaction", RequestKind::Transaction),
    ("settle", RequestKind::Settle),
    ("subscribe", RequestKind::Subscribe),
    ("unsubscribe", RequestKind::Unsubscribe),
    ("invoke", RequestKind::Invoke),
    ("cancelInvocation", RequestKind::CancelInvocation),
    ("streamData", RequestKind::StreamData),
    ("streamEnd", RequestKind::StreamEnd),
    ("setGroupState", RequestKind::GroupState),
    ("subscribeGroupState", RequestKind::GroupState),
    ("unsubscribeGroupState", RequestKind::GroupState),
];

impl RequestKind {
    /// Returns the kind with this `type`, which is case-insensitive.
    #[inline]
    pub(super) fn from_type(name: &str) -> Self {
        TYPES
            .into_iter()
            .find(|(type_name, _)| type_name.eq_ignore_ascii_case(name))
            .map_or(Self::Unknown, |(_, kind)| kind)
    }

    /// Returns the kind's `type`, or `unknown`.
    pub fn name(self) -> &'static str {
        TYPES
            .into_iter()
            .find(|(_, kind)| *kind == self)
            .map_or("unknown", |(type_name, _)| type_name)
    }
}
