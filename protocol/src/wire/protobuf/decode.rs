//! Decodes client and gateway messages from protobuf.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{self, DecodeContext};

use super::generated::upstream_message::Message as Request;
use super::generated::{self as schema, downstream_message, message_data, system_message};
use super::is_any;
use crate::wire::limits::{
    CLIENT_OPERATION_ID_BYTES_MAX, CREDIT_DEFAULT, STREAM_IDLE_MS_DEFAULT,
    TRANSACTION_MESSAGES_MAX, TRANSACTION_SETTLEMENTS_MAX, TTL_SECONDS_MAX,
};
use crate::wire::payload::should_share_frame;
use crate::wire::{
    AckError, AckId, ConnectionId, DecodeError, Delivery, Downstream, ErrorName, EventName,
    GroupName, GroupStateAction, InvokeResponse, Message, MessageDetail, Metadata, MetadataBuilder,
    Outcome, Payload, PayloadKind, PositionFields, ReconnectionToken, RequestKind, Sender,
    ServerMessage, Settle, StreamAction, StreamError, StreamId, StreamLease, StreamOptions,
    StreamPart, Tombstone, TransactionMessage, Upstream, UserId, json,
};

/// The field number of `transaction` in `UpstreamMessage`.
const TRANSACTION_FIELD: u32 = 1001;

/// Decodes a message from a client.
pub(in crate::wire) fn decode_upstream(frame: &Bytes) -> Result<Upstream, DecodeError> {
    let mut items = TransactionItems::default();
    let request = parse(frame, &mut items)?;
    to_upstream(frame, request, items)
}

/// Returns the kind and the ack id of a request, whatever its other fields are.
pub(in crate::wire) fn identify(frame: &Bytes) -> Option<(RequestKind, AckId)> {
    let (kind, ack_id) = match parse(frame, &mut TransactionItems::default()).ok()? {
        Request::SendToGroup(request) => (RequestKind::SendToGroup, request.ack_id),
        Request::Transaction(request) => (RequestKind::Transaction, request.ack_id),
        Request::JoinGroup(request) => (RequestKind::JoinGroup, request.ack_id),
        Request::LeaveGroup(request) => (RequestKind::LeaveGroup, request.ack_id),
        Request::Event(request) => (RequestKind::Event, request.ack_id),
        Request::Subscribe(request) => (RequestKind::Subscribe, request.ack_id),
        Request::Unsubscribe(request) => (RequestKind::Unsubscribe, request.ack_id),
        Request::Settle(request) => (RequestKind::Settle, request.ack_id),
        Request::SetGroupState(request) => (RequestKind::GroupState, request.ack_id),
        Request::SubscribeGroupState(request) => (RequestKind::GroupState, request.ack_id),
        Request::UnsubscribeGroupState(request) => (RequestKind::GroupState, request.ack_id),
        Request::SequenceAck(_)
        | Request::Ping(_)
        | Request::InvokeEvent(_)
        | Request::CancelInvocation(_)
        | Request::StreamData(_)
        | Request::StreamEnd(_) => return None,
    };
    Some((kind, ack_id?))
}

/// Parses a frame field by field, so that a transaction's messages and settlements can be moved to `items` one at a
/// time, which limits their memory.
#[inline(always)]
fn parse(frame: &Bytes, items: &mut TransactionItems) -> Result<Request, DecodeError> {
    let mut decoded = schema::UpstreamMessage::default();
    let mut fields = frame.clone();
    while !fields.is_empty() {
        let (number, wire_type) = encoding::decode_key(&mut fields).map_err(malformed)?;
        let context = DecodeContext::default();
        if number != TRANSACTION_FIELD {
            decoded
                .merge_field(number, wire_type, &mut fields, context)
                .map_err(malformed)?;
            continue;
        }
        let mut body = Bytes::new();
        encoding::bytes::merge(wire_type, &mut body, &mut fields, context).map_err(malformed)?;
        // The kinds of request are the members of a protobuf oneof, so follow its rules: this transaction is
        // merged into the frame's previous request if that is a transaction too, and replaces it otherwise.
        let mut transaction = if let Some(Request::Transaction(earlier)) = decoded.message.take() {
            earlier
        } else {
            *items = TransactionItems::default();
            schema::Transaction::default()
        };
        items.merge(frame, body, &mut transaction)?;
        decoded.message = Some(Request::Transaction(transaction));
    }
    decoded.message.ok_or(DecodeError::UnknownType)
}

/// Validates a request that was decoded from `frame`. `items` belong to it if it is a transaction.
#[inline]
fn to_upstream(
    frame: &Bytes,
    request: Request,
    items: TransactionItems,
) -> Result<Upstream, DecodeError> {
    match request {
        Request::Transaction(transaction) => items.into_request(&transaction),
        Request::Subscribe(schema::Subscribe {
            subscription,
            ack_id,
            credit,
            worker,
        }) => Ok(Upstream::Subscribe {
            subscription,
            credit: credit.unwrap_or(CREDIT_DEFAULT),
            worker,
            ack_id,
        }),
        Request::Unsubscribe(schema::Unsubscribe {
            subscription,
            ack_id,
        }) => Ok(Upstream::Unsubscribe {
            subscription,
            ack_id,
        }),
        Request::Settle(request) => Ok(Upstream::Settle {
            ack_id: request.ack_id,
            settle: settle(request)?,
        }),
        Request::JoinGroup(join) => Ok(Upstream::JoinGroup {
            group: group_name(&join.group)?,
            ack_id: join.ack_id,
            rewind: join.rewind.map(Into::into),
            metadata: MetadataBuilder::for_member()
                .build_with(&join.metadata)
                .unwrap_or_else(|_| Metadata::invalid()),
        }),
        Request::LeaveGroup(leave) => Ok(Upstream::LeaveGroup {
            group: group_name(&leave.group)?,
            ack_id: leave.ack_id,
        }),
        Request::SendToGroup(send) => send_to_group(frame, send),
        Request::Event(event) => user_event(frame, event),
        Request::SequenceAck(ack) => Ok(Upstream::SequenceAck {
            sequence_id: ack.sequence_id,
        }),
        Request::Ping(schema::Ping {}) => Ok(Upstream::Ping),
        Request::InvokeEvent(invoke) => {
            if let Some(stream) = invoke.stream {
                return stream_request(stream.stream_id, StreamAction::UnsupportedStart, None);
            }
            Ok(Upstream::Invoke {
                invocation_id: operation_id(invoke.invocation_id, "invocation_id")?,
                event: event_name(&invoke.event)?,
                payload: payload(frame, invoke.data)?,
                metadata: Metadata::new(&invoke.metadata)?,
            })
        }
        Request::CancelInvocation(cancel) => Ok(Upstream::CancelInvocation {
            invocation_id: operation_id(cancel.invocation_id, "invocation_id")?,
        }),
        Request::StreamData(data) => stream_data(frame, data),
        Request::StreamEnd(end) => {
            let error = end.error.map(|error| StreamError {
                name: ErrorName::UserError,
                message: error.message.unwrap_or_default(),
                user_error_code: error.user_error_code,
            });
            stream_request(end.stream_id, StreamAction::End(error.map(Box::new)), None)
        }
        Request::SetGroupState(set) => {
            let action = match set.state {
                Some(state) => GroupStateAction::set(state.entries),
                None => GroupStateAction::Set(None),
            };
            group_state_request(&set.group, action, set.ack_id)
        }
        Request::SubscribeGroupState(request) => {
            group_state_request(&request.group, GroupStateAction::Subscribe, request.ack_id)
        }
        Request::UnsubscribeGroupState(request) => group_state_request(
            &request.group,
            GroupStateAction::Unsubscribe,
            request.ack_id,
        ),
    }
}

fn group_state_request(
    group: &str,
    action: GroupStateAction,
    ack_id: Option<AckId>,
) -> Result<Upstream, DecodeError> {
    Ok(Upstream::GroupState {
        group: group_name(group)?,
        action,
        ack_id,
    })
}

fn user_event(frame: &Bytes, event: schema::Event) -> Result<Upstream, DecodeError> {
    if let Some(stream) = event.stream {
        return stream_request(
            stream.stream_id,
            StreamAction::UnsupportedStart,
            event.ack_id,
        );
    }
    let (payload, metadata) = content(frame, event.data, &event.metadata)?;
    Ok(Upstream::Event {
        event: event_name(&event.event)?,
        payload,
        metadata,
        ack_id: event.ack_id,
    })
}

fn stream_data(frame: &Bytes, data: schema::StreamData) -> Result<Upstream, DecodeError> {
    let action = match (data.stream_sequence_id, payload(frame, data.data)?) {
        (Some(number), Some(payload)) => StreamAction::Part { number, payload },
        (None, None) => StreamAction::KeepAlive,
        (Some(_), None) => return Err(DecodeError::Property("data")),
        (None, Some(_)) => return Err(DecodeError::Property("stream_sequence_id")),
    };
    stream_request(data.stream_id, action, None)
}

/// A transaction's messages and settlements, which are validated and collected one at a time. The generated
/// decoder would collect all of them before any limit is checked. An item of 2 bytes on the wire takes about
/// 100 bytes of memory, so one frame could then allocate 50 times its size.
#[derive(Default)]
struct TransactionItems {
    /// At most one more than `TRANSACTION_MESSAGES_MAX`, which is enough to refuse the request.
    messages: Vec<TransactionMessage>,
    /// At most one more than `TRANSACTION_SETTLEMENTS_MAX`, for the same reason.
    settlements: Vec<Settle>,
    /// The error of the first invalid item. Parsing goes on after it, because the ack id may follow.
    error: Option<DecodeError>,
}

impl TransactionItems {
    /// Decodes an encoded transaction, one field at a time. `fields` is the slice of `frame` that holds it.
    ///
    /// The ack id and the sequence id are stored in `transaction`, and the messages and settlements in `self`.
    fn merge(
        &mut self,
        frame: &Bytes,
        mut fields: Bytes,
        transaction: &mut schema::Transaction,
    ) -> Result<(), DecodeError> {
        while !fields.is_empty() {
            let (number, wire_type) = encoding::decode_key(&mut fields).map_err(malformed)?;
            let context = DecodeContext::default();
            transaction
                .merge_field(number, wire_type, &mut fields, context)
                .map_err(malformed)?;
            if let Err(error) = self.take_item(frame, transaction) {
                self.error.get_or_insert(error);
            }
        }
        Ok(())
    }

    /// Validates the message or settlement in `transaction`, if any, and moves it to its list. Drops it if that list is
    /// already above its limit.
    fn take_item(
        &mut self,
        frame: &Bytes,
        transaction: &mut schema::Transaction,
    ) -> Result<(), DecodeError> {
        if let Some(item) = transaction.messages.pop() {
            let message = transaction_message(frame, item)?;
            if self.messages.len() <= TRANSACTION_MESSAGES_MAX {
                self.messages.push(message);
            }
        }
        if let Some(entry) = transaction.settle.pop() {
            let settlement = settle(entry)?;
            if self.settlements.len() <= TRANSACTION_SETTLEMENTS_MAX {
                self.settlements.push(settlement);
            }
        }
        Ok(())
    }

    fn into_request(self, transaction: &schema::Transaction) -> Result<Upstream, DecodeError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        Ok(Upstream::Transaction {
            messages: self.messages,
            sequence_id: transaction.sequence_id,
            settlements: self.settlements,
            ack_id: transaction.ack_id,
        })
    }
}

fn transaction_message(
    frame: &Bytes,
    item: schema::transaction::Item,
) -> Result<TransactionMessage, DecodeError> {
    let group = group_name(&item.group)?;
    let (payload, metadata) = content(frame, item.data, &item.metadata)?;
    let no_echo = item.no_echo.unwrap_or(false);
    Ok(TransactionMessage {
        group,
        payload,
        metadata,
        no_echo,
        ttl_seconds: ttl_seconds(item.ttl_seconds)?,
    })
}

/// Converts a `settle` request, or an entry of a transaction's `settle` list. The ack id is left out.
fn settle(entry: schema::Settle) -> Result<Settle, DecodeError> {
    let outcome = match entry.outcome() {
        schema::settle::Outcome::Complete => Outcome::Complete,
        schema::settle::Outcome::Abandon => Outcome::Abandon,
        schema::settle::Outcome::DeadLetter => Outcome::DeadLetter,
        schema::settle::Outcome::Renew => Outcome::Renew,
        schema::settle::Outcome::Release => Outcome::Release,
        // `outcome()` also returns this for an unknown enum value.
        schema::settle::Outcome::None => return Err(DecodeError::Property("outcome")),
    };
    let schema::Settle {
        subscription,
        delivery,
        delay_seconds,
        reason,
        ..
    } = entry;
    Ok(Settle {
        subscription,
        delivery,
        outcome,
        delay_seconds,
        reason,
    })
}

fn ttl_seconds(seconds: Option<u32>) -> Result<u16, DecodeError> {
    match seconds.unwrap_or(0) {
        seconds @ 0..=TTL_SECONDS_MAX => Ok(seconds as u16),
        _ => Err(DecodeError::Property("ttl_seconds")),
    }
}

fn malformed(_: prost::DecodeError) -> DecodeError {
    DecodeError::Malformed
}

/// Decodes a message from the gateway, as a client does. Message types that `ServerMessage` has no variant
/// for become `Unknown`.
pub(in crate::wire) fn decode_downstream(frame: &Bytes) -> Result<ServerMessage, DecodeError> {
    use downstream_message::Message as DownstreamKind;
    let decoded = schema::DownstreamMessage::decode(frame.clone()).map_err(malformed)?;
    let control = match decoded.message {
        Some(DownstreamKind::Data(data)) => return message(frame, data),
        Some(DownstreamKind::System(schema::SystemMessage {
            message: Some(system),
        })) => system_event(system)?,
        Some(DownstreamKind::Ack(ack)) => Downstream::Ack {
            ack_id: ack.ack_id,
            error: if ack.success {
                None
            } else {
                Some(required_error(ack.error)?)
            },
            position: PositionFields::decode(
                ack.position,
                ack.rewound,
                ack.complete,
                ack.rewound_after,
            ),
        },
        Some(DownstreamKind::Pong(schema::Pong {})) => Downstream::Pong,
        Some(DownstreamKind::InvokeResponse(response)) if !response.success => {
            Downstream::InvokeFailed {
                invocation_id: response.invocation_id,
                error: required_error(response.error)?,
            }
        }
        Some(DownstreamKind::InvokeResponse(response)) => {
            Downstream::InvokeResponse(Box::new(InvokeResponse {
                invocation_id: response.invocation_id,
                payload: payload(frame, response.data)?,
                metadata: Metadata::new(&response.metadata)?,
                is_duplicate: response.duplicate,
            }))
        }
        Some(DownstreamKind::StreamAck(ack)) => Downstream::StreamAck {
            stream_id: stream_id(ack.stream_id)?,
            next_number: ack.expected_sequence_id,
        },
        Some(DownstreamKind::StreamNack(nack)) => Downstream::StreamNack {
            stream_id: stream_id(nack.stream_id)?,
            next_number: nack.expected_sequence_id,
            error: AckError {
                name: ErrorName::from_wire(&nack.name),
                message: nack.message,
            },
        },
        Some(DownstreamKind::StreamClosed(closed)) => Downstream::StreamClosed {
            stream_id: stream_id(closed.stream_id)?,
            error: required_error(closed.error).ok(),
        },
        _ => return Ok(ServerMessage::Unknown),
    };
    Ok(ServerMessage::Control(control))
}

fn system_event(message: system_message::Message) -> Result<Downstream, DecodeError> {
    use system_message::Message as System;
    Ok(match message {
        System::Connected(connected) => {
            let user_id = (!connected.user_id.is_empty()).then(|| UserId::new(&connected.user_id));
            Downstream::Connected {
                connection_id: ConnectionId::new(&connected.connection_id),
                user_id,
                reconnection_token: connected.reconnection_token.map(ReconnectionToken),
                position: PositionFields::decode(
                    connected.position,
                    connected.rewound,
                    connected.complete,
                    None,
                ),
                message_bytes_max: connected.message_bytes_max,
                groups: optional_group_list(&connected.groups)?,
            }
        }
        System::Ended(ended) => Downstream::Ended(tombstone(&ended)?),
        System::Disconnected(disconnected) => Downstream::Disconnected {
            message: disconnected.reason,
        },
        System::Unsubscribed(unsubscribed) => Downstream::Unsubscribed {
            subscription: unsubscribed.subscription,
            error: required_error(unsubscribed.error)?,
        },
        System::Renewed(renewed) => Downstream::Renewed {
            groups: group_list(&renewed.groups)?,
            named: optional_group_list(&renewed.named)?,
            removals: renewed.removals,
            interrupted: group_list(&renewed.interrupted)?,
        },
        System::Removed(removed) => Downstream::Removed {
            groups: group_list(&removed.groups)?,
            revision: removed.revision,
        },
        System::Added(added) => Downstream::Added {
            groups: group_list(&added.groups)?,
            revision: added.revision,
        },
    })
}

fn tombstone(ended: &system_message::Ended) -> Result<Tombstone, DecodeError> {
    let executed = ended.executed.iter().map(|range| range.first..=range.last);
    Tombstone::decode(ended.known_from, executed.collect()).ok_or(DecodeError::Property("executed"))
}

/// Decodes a publish, or the start of a stream if the request has a `stream` field.
fn send_to_group(frame: &Bytes, send: schema::SendToGroup) -> Result<Upstream, DecodeError> {
    let group = group_name(&send.group)?;
    let is_latest = send.latest.unwrap_or(false);
    if let Some(stream) = send.stream {
        let options = StreamOptions {
            group,
            no_echo: send.no_echo.unwrap_or(false),
            ttl_seconds: ttl_seconds(send.ttl_seconds)?,
            metadata: Metadata::new(&send.metadata)?,
            idle_timeout_ms: stream.idle_timeout_ms.unwrap_or(STREAM_IDLE_MS_DEFAULT),
            lease: StreamLease::decode(stream.subscription, stream.delivery),
        };
        let has_data = payload(frame, send.data)?.is_some_and(|payload| !payload.bytes.is_empty());
        let action = if has_data || is_latest {
            StreamAction::UnsupportedStart
        } else {
            StreamAction::Start(Box::new(options))
        };
        return stream_request(stream.stream_id, action, send.ack_id);
    }
    let (payload, metadata) = content(frame, send.data, &send.metadata)?;
    Ok(Upstream::SendToGroup {
        group,
        payload,
        metadata,
        ack_id: send.ack_id,
        no_echo: send.no_echo.unwrap_or(false),
        ttl_seconds: ttl_seconds(send.ttl_seconds)?,
        is_latest,
        age_seconds: send.age_seconds.unwrap_or(0).try_into().unwrap_or(u16::MAX),
    })
}

fn stream_request(
    id: String,
    action: StreamAction,
    ack_id: Option<AckId>,
) -> Result<Upstream, DecodeError> {
    Ok(Upstream::Stream {
        stream_id: stream_id(id)?,
        action,
        ack_id,
    })
}

fn group_name(name: &str) -> Result<GroupName, DecodeError> {
    GroupName::new(name).map_err(DecodeError::group)
}

fn event_name(name: &str) -> Result<EventName, DecodeError> {
    EventName::new(name).map_err(DecodeError::event)
}

fn stream_id(id: String) -> Result<StreamId, DecodeError> {
    Ok(StreamId::new(&operation_id(id, "stream_id")?))
}

fn stream_part(position: schema::StreamPosition) -> Result<StreamPart, DecodeError> {
    let error = position.error.map(|error| StreamError {
        name: ErrorName::from_wire(&error.name),
        message: error.message,
        user_error_code: error.user_error_code,
    });
    Ok(StreamPart {
        stream_id: stream_id(position.stream_id)?,
        number: position.stream_sequence_id,
        is_end: position.end_of_stream.unwrap_or(false),
        error,
        parts: position.parts.unwrap_or(1).max(1),
        lease: position.lease,
    })
}

fn delivery(
    schema::Delivery {
        id,
        subscription,
        attempt,
        wait_seconds,
        position,
    }: schema::Delivery,
) -> Delivery {
    Delivery {
        id,
        subscription,
        attempt,
        wait_seconds,
        position,
    }
}

/// Decodes a published message, as a client receives it.
fn message(frame: &Bytes, data: schema::DataMessage) -> Result<ServerMessage, DecodeError> {
    let sender = match data.from.as_str() {
        "group" => Sender::Group {
            group: group_name(data.group.as_deref().unwrap_or_default())?,
            user_id: data.from_user_id.as_deref().map(UserId::new),
        },
        "server" => Sender::Server,
        _ => return Ok(ServerMessage::Unknown),
    };
    let message = Message {
        sender,
        payload: payload(frame, data.data)?.ok_or(DecodeError::Property("data"))?,
        metadata: Metadata::new(&data.metadata)?,
        revision: data.revision,
        part: data.part,
        is_separate: false,
        detail: MessageDetail::decode(
            data.stream.map(stream_part).transpose()?,
            data.delivery.map(delivery),
        ),
    };
    Ok(ServerMessage::Message {
        message,
        sequence_id: data.sequence_id,
    })
}

/// Returns `id`, a client's id for an invocation or a stream, unless it is empty or too long. `property` is
/// the name of its field, for the error.
fn operation_id(id: String, property: &'static str) -> Result<String, DecodeError> {
    if id.is_empty() || id.len() > CLIENT_OPERATION_ID_BYTES_MAX {
        return Err(DecodeError::Property(property));
    }
    Ok(id)
}

fn group_list(names: &[String]) -> Result<Vec<GroupName>, DecodeError> {
    let mut groups = Vec::with_capacity(names.len());
    for name in names {
        groups.push(group_name(name)?);
    }
    Ok(groups)
}

fn optional_group_list(names: &[String]) -> Result<Option<Vec<GroupName>>, DecodeError> {
    if names.is_empty() {
        return Ok(None);
    }
    group_list(names).map(Some)
}

/// Converts the error of a failed response. Fails if the response lacks its error field.
fn required_error(error: Option<schema::Error>) -> Result<AckError, DecodeError> {
    let error = error.ok_or(DecodeError::Property("error"))?;
    Ok(AckError {
        name: ErrorName::from_wire(&error.name),
        message: error.message,
    })
}

/// Reads a request's payload and metadata, at least one of which must be present. A missing payload becomes
/// empty text.
fn content(
    frame: &Bytes,
    data: Option<schema::MessageData>,
    entries: &BTreeMap<String, String>,
) -> Result<(Payload, Metadata), DecodeError> {
    match payload(frame, data)? {
        Some(payload) => Ok((payload, Metadata::new(entries)?)),
        None if entries.is_empty() => Err(DecodeError::Property("data")),
        None => Ok((Payload::empty_text(), Metadata::new(entries)?)),
    }
}

/// Validates and converts a message's data. Returns `None` if the message has no `data` field.
fn payload(
    frame: &Bytes,
    data: Option<schema::MessageData>,
) -> Result<Option<Payload>, DecodeError> {
    use message_data::Data;
    let Some(data) = data else { return Ok(None) };
    let (kind, bytes) = match data.data {
        Some(Data::Text(text)) if std::str::from_utf8(&text).is_ok() => (PayloadKind::Text, text),
        Some(Data::Binary(bytes)) => (PayloadKind::Binary, bytes),
        Some(Data::Any(any)) if is_any(&any) => (PayloadKind::Any, any),
        Some(Data::Json(text)) if json::is_payload(&text) => (PayloadKind::Json, text),
        _ => return Err(DecodeError::Property("data")),
    };
    // The decoded bytes are a slice of the frame, and would keep all of it alive. So copy them, unless they
    // are large and fill at least half of it.
    let bytes = if should_share_frame(bytes.len(), frame.len()) {
        bytes
    } else {
        Bytes::copy_from_slice(&bytes)
    };
    Ok(Some(Payload { kind, bytes }))
}
