//! Encodes client and gateway messages as protobuf.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::generated::upstream_message::Message as Request;
use super::generated::{self as schema, downstream_message, message_data, system_message};
use super::is_any;
use crate::wire::group_state::items_of;
use crate::wire::limits::STREAM_IDLE_MS_DEFAULT;
use crate::wire::{
    AckError, AckId, ConnectionId, Delivery, Downstream, EventName, GroupName, GroupStateAction,
    Message, Metadata, Outcome, Payload, PayloadKind, PositionFields, ReconnectionToken, Sender,
    SequenceId, Settle, SharedBody, StreamAction, StreamId, StreamPart, Tombstone,
    TransactionMessage, Upstream, UserId,
};

/// Encodes the part of a published message that all receivers share, without a sequence id.
pub(in crate::wire) fn encode_message(message: &Message) -> SharedBody {
    if let Some((group, is_snapshot)) = message.group_states() {
        let items = group_state_items(group.to_string(), &message.payload.bytes);
        return SharedBody::protobuf_group_states(items.encode_to_vec().into(), is_snapshot);
    }
    let (from, group, user_id) = match &message.sender {
        Sender::Group { group, user_id } => ("group", Some(group.to_string()), user_id.as_ref()),
        Sender::Server => ("server", None, None),
    };
    let data = schema::DataMessage {
        from: from.into(),
        group,
        data: Some(data(&message.payload)),
        sequence_id: None,
        metadata: metadata(&message.metadata),
        stream: message.stream().map(stream_part),
        revision: message.revision,
        part: message.part,
        from_user_id: user_id.map(ToString::to_string),
        delivery: message.delivery().map(delivery),
    };
    SharedBody::protobuf(data.encode_to_vec().into())
}

/// Encodes a control message from the gateway.
pub(in crate::wire) fn encode_downstream(message: &Downstream) -> Bytes {
    use downstream_message::Message as DownstreamKind;
    use system_message::Message as System;
    let downstream = match message {
        Downstream::Connected {
            connection_id,
            user_id,
            reconnection_token,
            position,
            message_bytes_max,
            groups,
        } => {
            let connected = connected(
                connection_id,
                user_id.as_ref(),
                reconnection_token.as_ref(),
                position.as_deref(),
                *message_bytes_max,
                groups.as_deref().unwrap_or_default(),
            );
            system(System::Connected(connected))
        }
        Downstream::Ended(tombstone) => system(System::Ended(ended(tombstone))),
        Downstream::Disconnected { message } => {
            let reason = message.clone();
            system(System::Disconnected(system_message::Disconnected {
                reason,
            }))
        }
        Downstream::Renewed {
            groups,
            named,
            removals,
            interrupted,
        } => system(System::Renewed(system_message::Renewed {
            groups: group_names(groups),
            named: group_names(named.as_deref().unwrap_or_default()),
            removals: *removals,
            interrupted: group_names(interrupted),
        })),
        Downstream::Removed { groups, revision } => system(removed(groups, *revision)),
        Downstream::Added { groups, revision } => system(added(groups, *revision)),
        Downstream::Unsubscribed {
            subscription,
            error: cause,
        } => system(System::Unsubscribed(system_message::Unsubscribed {
            subscription: subscription.clone(),
            error: Some(error(cause)),
        })),
        Downstream::Ack {
            ack_id,
            error,
            position,
        } => DownstreamKind::Ack(ack(*ack_id, error.as_ref(), position.as_deref())),
        Downstream::Pong => DownstreamKind::Pong(schema::Pong {}),
        Downstream::InvokeResponse(response) => {
            DownstreamKind::InvokeResponse(schema::InvokeResponse {
                invocation_id: response.invocation_id.clone(),
                success: true,
                data: response.wire_payload().map(data),
                error: None,
                metadata: metadata(&response.metadata),
                duplicate: response.is_duplicate,
            })
        }
        Downstream::InvokeFailed {
            invocation_id,
            error: failure,
        } => DownstreamKind::InvokeResponse(schema::InvokeResponse {
            invocation_id: invocation_id.clone(),
            error: Some(error(failure)),
            ..schema::InvokeResponse::default()
        }),
        Downstream::StreamAck {
            stream_id,
            next_number,
        } => DownstreamKind::StreamAck(schema::StreamAck {
            stream_id: stream_id.to_string(),
            expected_sequence_id: *next_number,
        }),
        Downstream::StreamNack {
            stream_id,
            next_number,
            error,
        } => DownstreamKind::StreamNack(schema::StreamNack {
            stream_id: stream_id.to_string(),
            name: error.name.as_str().into(),
            message: error.message.clone(),
            expected_sequence_id: *next_number,
        }),
        Downstream::StreamClosed {
            stream_id,
            error: cause,
        } => DownstreamKind::StreamClosed(schema::StreamClosed {
            stream_id: stream_id.to_string(),
            error: cause.as_ref().map(error),
        }),
    };
    let message = Some(downstream);
    schema::DownstreamMessage { message }.encode_to_vec().into()
}

fn group_state_items(group: String, payload: &[u8]) -> schema::GroupStateItems {
    let items = items_of(payload)
        .into_iter()
        .map(|item| schema::GroupStateItem {
            connection_id: item.connection_id,
            user_id: item.user_id,
            state: item.state.map(|entries| schema::GroupState { entries }),
            updated_at: item.updated_at,
        });
    schema::GroupStateItems {
        group,
        items: items.collect(),
        sequence_id: None,
    }
}

fn group_state_request(group: String, action: &GroupStateAction, ack_id: Option<AckId>) -> Request {
    match action {
        GroupStateAction::Set(_) | GroupStateAction::SetInvalid => {
            let state = action
                .entries()
                .map(|entries| schema::GroupState { entries });
            Request::SetGroupState(schema::SetGroupState {
                group,
                ack_id,
                state,
            })
        }
        GroupStateAction::Subscribe => {
            Request::SubscribeGroupState(schema::SubscribeGroupState { group, ack_id })
        }
        GroupStateAction::Unsubscribe => {
            Request::UnsubscribeGroupState(schema::UnsubscribeGroupState { group, ack_id })
        }
    }
}

fn system(message: system_message::Message) -> downstream_message::Message {
    downstream_message::Message::System(schema::SystemMessage {
        message: Some(message),
    })
}

fn connected(
    connection_id: &ConnectionId,
    user_id: Option<&UserId>,
    token: Option<&ReconnectionToken>,
    fields: Option<&PositionFields>,
    message_bytes_max: Option<u32>,
    groups: &[GroupName],
) -> system_message::Connected {
    let (position, rewound, complete) = position_fields(fields);
    system_message::Connected {
        connection_id: connection_id.to_string(),
        user_id: user_id.map(ToString::to_string).unwrap_or_default(),
        reconnection_token: token.map(|token| token.0.clone()),
        position,
        rewound,
        complete,
        groups: group_names(groups),
        message_bytes_max,
    }
}

fn group_names(groups: &[GroupName]) -> Vec<String> {
    groups.iter().map(ToString::to_string).collect()
}

fn removed(groups: &[GroupName], revision: u64) -> system_message::Message {
    system_message::Message::Removed(system_message::Removed {
        groups: group_names(groups),
        revision,
    })
}

fn added(groups: &[GroupName], revision: u64) -> system_message::Message {
    system_message::Message::Added(system_message::Added {
        groups: group_names(groups),
        revision,
    })
}

fn ended(tombstone: &Tombstone) -> system_message::Ended {
    let ranges = tombstone.executed.iter();
    let executed = ranges.map(|range| system_message::Range {
        first: *range.start(),
        last: *range.end(),
    });
    system_message::Ended {
        known_from: tombstone.known_from,
        executed: executed.collect(),
    }
}

fn ack(ack_id: AckId, cause: Option<&AckError>, fields: Option<&PositionFields>) -> schema::Ack {
    let (position, rewound, complete) = position_fields(fields);
    schema::Ack {
        ack_id,
        success: cause.is_none(),
        error: cause.map(error),
        position,
        rewound,
        complete,
        rewound_after: fields.and_then(|fields| fields.rewind?.after),
    }
}

/// Encodes a message as a client sends it.
pub(in crate::wire) fn encode_upstream(message: &Upstream) -> Bytes {
    let message = Some(to_request(message));
    schema::UpstreamMessage { message }.encode_to_vec().into()
}

fn to_request(message: &Upstream) -> Request {
    match message {
        Upstream::JoinGroup {
            group,
            ack_id,
            rewind,
            metadata: entries,
        } => Request::JoinGroup(schema::JoinGroup {
            group: group.to_string(),
            ack_id: *ack_id,
            rewind: rewind.as_deref().map(Into::into),
            metadata: metadata(entries),
        }),
        Upstream::LeaveGroup { group, ack_id } => Request::LeaveGroup(schema::LeaveGroup {
            group: group.to_string(),
            ack_id: *ack_id,
        }),
        Upstream::SendToGroup {
            group,
            payload,
            metadata: entries,
            ack_id,
            no_echo,
            ttl_seconds,
            is_latest,
            age_seconds,
        } => Request::SendToGroup(schema::SendToGroup {
            group: group.to_string(),
            ack_id: *ack_id,
            data: Some(data(payload)),
            no_echo: no_echo.then_some(true),
            ttl_seconds: (*ttl_seconds != 0).then_some(u32::from(*ttl_seconds)),
            metadata: metadata(entries),
            stream: None,
            latest: is_latest.then_some(true),
            age_seconds: (*age_seconds != 0).then_some(u32::from(*age_seconds)),
        }),
        Upstream::Transaction {
            messages,
            sequence_id,
            settlements,
            ack_id,
        } => transaction(messages, *sequence_id, settlements, *ack_id),
        Upstream::Subscribe {
            subscription,
            credit,
            worker,
            ack_id,
        } => Request::Subscribe(schema::Subscribe {
            subscription: subscription.clone(),
            ack_id: *ack_id,
            credit: Some(*credit),
            worker: worker.clone(),
        }),
        Upstream::Unsubscribe {
            subscription,
            ack_id,
        } => Request::Unsubscribe(schema::Unsubscribe {
            subscription: subscription.clone(),
            ack_id: *ack_id,
        }),
        Upstream::Settle {
            settle: request,
            ack_id,
        } => Request::Settle(settle(request, *ack_id)),
        Upstream::Event {
            event,
            payload,
            metadata: entries,
            ack_id,
        } => user_event(event, payload, entries, *ack_id),
        Upstream::SequenceAck { sequence_id } => Request::SequenceAck(schema::SequenceAck {
            sequence_id: *sequence_id,
        }),
        Upstream::Ping => Request::Ping(schema::Ping {}),
        Upstream::Invoke {
            invocation_id,
            event,
            payload,
            metadata: entries,
        } => invoke(invocation_id, event, payload.as_ref(), entries),
        Upstream::CancelInvocation { invocation_id } => {
            Request::CancelInvocation(schema::CancelInvocation {
                invocation_id: invocation_id.clone(),
            })
        }
        Upstream::Stream {
            stream_id,
            action,
            ack_id,
        } => stream_request(stream_id, action, *ack_id),
        Upstream::GroupState {
            group,
            action,
            ack_id,
        } => group_state_request(group.to_string(), action, *ack_id),
        Upstream::Invalid { ack_id, .. } => Request::SendToGroup(schema::SendToGroup {
            ack_id: *ack_id,
            ..schema::SendToGroup::default()
        }),
    }
}

fn transaction(
    messages: &[TransactionMessage],
    sequence_id: Option<SequenceId>,
    settlements: &[Settle],
    ack_id: Option<AckId>,
) -> Request {
    let settlements = settlements.iter().map(|entry| settle(entry, None));
    Request::Transaction(schema::Transaction {
        ack_id,
        messages: messages.iter().map(transaction_item).collect(),
        sequence_id,
        settle: settlements.collect(),
    })
}

fn user_event(
    event: &EventName,
    payload: &Payload,
    entries: &Metadata,
    ack_id: Option<AckId>,
) -> Request {
    Request::Event(schema::Event {
        event: event.to_string(),
        data: Some(data(payload)),
        ack_id,
        metadata: metadata(entries),
        stream: None,
    })
}

fn invoke(id: &str, event: &EventName, payload: Option<&Payload>, entries: &Metadata) -> Request {
    Request::InvokeEvent(schema::InvokeEvent {
        event: event.to_string(),
        invocation_id: id.to_owned(),
        data: payload.map(data),
        metadata: metadata(entries),
        stream: None,
    })
}

/// Returns the values of the fields `position`, `rewound` and `complete`.
fn position_fields(fields: Option<&PositionFields>) -> (Option<String>, Option<u32>, Option<bool>) {
    let Some(PositionFields { position, rewind }) = fields else {
        return (None, None, None);
    };
    (
        Some(position.clone()),
        rewind.map(|rewind| rewind.rewound),
        rewind.map(|rewind| rewind.is_complete),
    )
}

fn stream_request(id: &StreamId, action: &StreamAction, ack_id: Option<AckId>) -> Request {
    let stream_id = id.to_string();
    match action {
        StreamAction::Start(options) => {
            let idle_timeout_ms = match options.idle_timeout_ms {
                STREAM_IDLE_MS_DEFAULT => None,
                ms => Some(ms),
            };
            let lease = options.lease.as_ref();
            Request::SendToGroup(schema::SendToGroup {
                group: options.group.to_string(),
                ack_id,
                data: None,
                no_echo: options.no_echo.then_some(true),
                latest: None,
                age_seconds: None,
                ttl_seconds: (options.ttl_seconds != 0).then_some(options.ttl_seconds.into()),
                metadata: metadata(&options.metadata),
                stream: Some(schema::StreamStart {
                    stream_id,
                    idle_timeout_ms,
                    subscription: lease.map(|lease| lease.subscription.clone()),
                    delivery: lease.map(|lease| lease.delivery.clone()),
                }),
            })
        }
        StreamAction::Part { number, payload } => Request::StreamData(schema::StreamData {
            stream_id,
            stream_sequence_id: Some(*number),
            data: Some(data(payload)),
        }),
        StreamAction::KeepAlive => Request::StreamData(schema::StreamData {
            stream_id,
            ..Default::default()
        }),
        StreamAction::End(error) => {
            let error = error.as_ref().map(|error| schema::stream_end::Error {
                message: Some(error.message.clone()),
                user_error_code: error.user_error_code.clone(),
            });
            Request::StreamEnd(schema::StreamEnd { stream_id, error })
        }
        StreamAction::UnsupportedStart => {
            let stream = Some(schema::StreamStart {
                stream_id,
                ..Default::default()
            });
            Request::Event(schema::Event {
                event: "stream".into(),
                ack_id,
                stream,
                ..Default::default()
            })
        }
    }
}

/// Converts a message's stream id and its number in that stream to protobuf.
fn stream_part(part: &StreamPart) -> schema::StreamPosition {
    schema::StreamPosition {
        stream_id: part.stream_id.to_string(),
        stream_sequence_id: part.number,
        end_of_stream: part.is_end.then_some(true),
        error: part
            .error
            .as_ref()
            .map(|error| schema::stream_position::Error {
                name: error.name.as_str().into(),
                message: error.message.clone(),
                user_error_code: error.user_error_code.clone(),
            }),
        parts: (part.parts > 1).then_some(part.parts),
        lease: part.lease,
    }
}

fn delivery(delivery: &Delivery) -> schema::Delivery {
    let Delivery {
        id,
        subscription,
        attempt,
        wait_seconds,
        position,
    } = delivery.clone();
    schema::Delivery {
        id,
        subscription,
        attempt,
        wait_seconds,
        position,
    }
}

fn settle(settle: &Settle, ack_id: Option<AckId>) -> schema::Settle {
    let Settle {
        subscription,
        delivery,
        outcome,
        delay_seconds,
        reason,
    } = settle.clone();
    let outcome = match outcome {
        Outcome::Complete => schema::settle::Outcome::Complete,
        Outcome::Abandon => schema::settle::Outcome::Abandon,
        Outcome::DeadLetter => schema::settle::Outcome::DeadLetter,
        Outcome::Renew => schema::settle::Outcome::Renew,
        Outcome::Release => schema::settle::Outcome::Release,
    };
    schema::Settle {
        subscription,
        delivery,
        outcome: outcome.into(),
        delay_seconds,
        ack_id,
        reason,
    }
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
    metadata
        .iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

fn error(error: &AckError) -> schema::Error {
    schema::Error {
        name: error.name.as_str().into(),
        message: error.message.clone(),
    }
}
