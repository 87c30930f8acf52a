//! Encodes client and gateway messages as protobuf.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::generated::{self as schema, downstream_message, message_data, system_message, upstream_message};
use super::is_any;
use crate::wire::{
    AckError, Downstream, Message, Metadata, Payload, PayloadKind, PositionFields, Sender, SharedBody,
    TransactionMessage, Upstream,
};

/// Encodes the part of a published message that all receivers share, without a sequence id. The protobuf
/// schema has no field for the publisher's user.
pub(in crate::wire) fn encode_message(message: &Message) -> SharedBody {
    let (from, group) = match &message.sender {
        Sender::Group { group, user_id: _ } => ("group", Some(group.to_string())),
        Sender::Server => ("server", None),
    };
    let data = schema::DataMessage {
        from: from.into(),
        group,
        data: Some(data(&message.payload)),
        sequence_id: None,
        metadata: metadata(&message.metadata),
        stream: None,
        revision: message.revision,
    };
    SharedBody::protobuf(data.encode_to_vec().into())
}

/// Encodes a control message from the gateway.
pub(in crate::wire) fn encode_downstream(message: &Downstream) -> Bytes {
    use downstream_message::Message as DownstreamKind;
    use system_message::Message as System;
    let downstream = match message {
        Downstream::Connected { connection_id, user_id, reconnection_token, position } => {
            let (position, rewound, complete) = position_fields(position.as_deref());
            DownstreamKind::System(schema::SystemMessage {
                message: Some(System::Connected(schema::system_message::Connected {
                    connection_id: connection_id.to_string(),
                    user_id: user_id.as_ref().map(ToString::to_string).unwrap_or_default(),
                    reconnection_token: reconnection_token.as_ref().map(|token| token.0.clone()),
                    position,
                    rewound,
                    complete,
                })),
            })
        }
        Downstream::Disconnected { message } => DownstreamKind::System(schema::SystemMessage {
            message: Some(System::Disconnected(schema::system_message::Disconnected {
                reason: message.clone(),
            })),
        }),
        Downstream::Ack { ack_id, error: ack_error, position } => {
            let (position, rewound, complete) = position_fields(position.as_deref());
            let (success, error) = (ack_error.is_none(), ack_error.as_ref().map(error));
            DownstreamKind::Ack(schema::Ack { ack_id: *ack_id, success, error, position, rewound, complete })
        }
        Downstream::Pong => DownstreamKind::Pong(schema::Pong {}),
        Downstream::InvokeResponse(response) => DownstreamKind::InvokeResponse(schema::InvokeResponse {
            invocation_id: response.invocation_id.clone(),
            success: true,
            data: response.wire_payload().map(data),
            error: None,
            metadata: metadata(&response.metadata),
            duplicate: response.is_duplicate,
        }),
        Downstream::InvokeFailed { invocation_id, error: failure } => {
            DownstreamKind::InvokeResponse(schema::InvokeResponse {
                invocation_id: invocation_id.clone(),
                error: Some(error(failure)),
                ..schema::InvokeResponse::default()
            })
        }
        Downstream::StreamClosed { stream_id, error: cause } => {
            DownstreamKind::StreamClosed(schema::StreamClosed {
                stream_id: stream_id.clone(),
                error: Some(error(cause)),
            })
        }
    };
    schema::DownstreamMessage { message: Some(downstream) }.encode_to_vec().into()
}

/// Encodes a message as a client sends it.
///
/// `Upstream::Stream` and `Upstream::GroupState` each represent several unsupported request types, so one
/// type is chosen. `Stream` becomes the start of a stream if it names a group, and otherwise the end of one.
/// `GroupState` becomes `SubscribeGroupState`.
pub(in crate::wire) fn encode_upstream(message: &Upstream) -> Bytes {
    use upstream_message::Message as Request;
    let request = match message {
        Upstream::JoinGroup { group, ack_id, rewind } => Request::JoinGroup(schema::JoinGroup {
            group: group.to_string(),
            ack_id: *ack_id,
            rewind: rewind.as_deref().map(Into::into),
        }),
        Upstream::LeaveGroup { group, ack_id } => {
            Request::LeaveGroup(schema::LeaveGroup { group: group.to_string(), ack_id: *ack_id })
        }
        Upstream::SendToGroup { group, payload, metadata: entries, ack_id, no_echo, ttl_seconds } => {
            Request::SendToGroup(schema::SendToGroup {
                group: group.to_string(),
                ack_id: *ack_id,
                data: Some(data(payload)),
                no_echo: no_echo.then_some(true),
                ttl_seconds: (*ttl_seconds != 0).then_some(u32::from(*ttl_seconds)),
                metadata: metadata(entries),
                stream: None,
            })
        }
        Upstream::Transaction { messages, sequence_id, settlements, ack_id } => {
            // `Upstream` keeps only the number of the unsupported `settle` entries, not their content.
            let placeholder = schema::Settle {
                subscription: "-".into(),
                delivery: "-".into(),
                outcome: schema::settle::Outcome::Renew as i32,
                ..schema::Settle::default()
            };
            Request::Transaction(schema::Transaction {
                ack_id: *ack_id,
                messages: messages.iter().map(transaction_item).collect(),
                sequence_id: *sequence_id,
                settle: vec![placeholder; *settlements],
            })
        }
        Upstream::Event { event, payload, metadata: entries, ack_id } => Request::Event(schema::Event {
            event: event.to_string(),
            data: Some(data(payload)),
            ack_id: *ack_id,
            metadata: metadata(entries),
            stream: None,
        }),
        Upstream::SequenceAck { sequence_id } => {
            Request::SequenceAck(schema::SequenceAck { sequence_id: *sequence_id })
        }
        Upstream::Ping => Request::Ping(schema::Ping {}),
        Upstream::Invoke { invocation_id, event, payload, metadata: entries } => {
            Request::InvokeEvent(schema::InvokeEvent {
                event: event.to_string(),
                invocation_id: invocation_id.clone(),
                data: payload.as_ref().map(data),
                metadata: metadata(entries),
                stream: None,
            })
        }
        Upstream::CancelInvocation { invocation_id } => {
            Request::CancelInvocation(schema::CancelInvocation { invocation_id: invocation_id.clone() })
        }
        Upstream::Stream { stream_id, group, ack_id } => match group {
            Some(group) => Request::SendToGroup(schema::SendToGroup {
                group: group.to_string(),
                ack_id: *ack_id,
                stream: Some(schema::StreamStart { stream_id: stream_id.clone(), idle_timeout_ms: None }),
                ..schema::SendToGroup::default()
            }),
            None => Request::StreamEnd(schema::StreamEnd { stream_id: stream_id.clone(), error: None }),
        },
        Upstream::GroupState { group, ack_id } => Request::SubscribeGroupState(schema::SubscribeGroupState {
            group: group.to_string(),
            ack_id: *ack_id,
        }),
    };
    schema::UpstreamMessage { message: Some(request) }.encode_to_vec().into()
}

/// Returns the values of the fields `position`, `rewound` and `complete`.
fn position_fields(fields: Option<&PositionFields>) -> (Option<String>, Option<u32>, Option<bool>) {
    let Some(PositionFields { position, rewind }) = fields else { return (None, None, None) };
    (Some(position.clone()), rewind.map(|rewind| rewind.rewound), rewind.map(|rewind| rewind.is_complete))
}

fn transaction_item(message: &TransactionMessage) -> schema::transaction::Item {
    schema::transaction::Item {
        group: message.group.to_string(),
        data: Some(data(&message.payload)),
        metadata: metadata(&message.metadata),
        no_echo: message.no_echo.then_some(true),
        ttl_seconds: (message.ttl_seconds != 0).then_some(u32::from(message.ttl_seconds)),
    }
}

/// Converts a payload to protobuf. A JSON client may have published a protobuf payload that is not a valid
/// `google.protobuf.Any`. Such a payload is sent as binary data, because receivers could otherwise not decode
/// the message at all.
fn data(payload: &Payload) -> schema::MessageData {
    use message_data::Data;
    let bytes = payload.bytes.clone();
    let data = match payload.kind {
        PayloadKind::Text => Data::Text(bytes),
        PayloadKind::Json => Data::Json(bytes),
        PayloadKind::Any if is_any(&bytes) => Data::Any(bytes),
        PayloadKind::Any | PayloadKind::Binary => Data::Binary(bytes),
    };
    schema::MessageData { data: Some(data) }
}

fn metadata(metadata: &Metadata) -> BTreeMap<String, String> {
    metadata.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn error(error: &AckError) -> schema::Error {
    schema::Error { name: error.name.as_str().into(), message: error.message.clone() }
}
