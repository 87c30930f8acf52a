//! Decodes client and gateway messages from JSON.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::data_type;
use super::object::{Object, Property, unescape, unescape_lossy};
use crate::wire::limits::{
    CLIENT_OPERATION_ID_BYTES_MAX, CREDIT_DEFAULT, GROUP_STATE_BYTES_MAX, STREAM_IDLE_MS_DEFAULT,
    TRANSACTION_MESSAGES_MAX, TRANSACTION_SETTLEMENTS_MAX, TTL_SECONDS_MAX,
};
use crate::wire::payload::should_share_frame;
use crate::wire::{
    AckError, AckId, ConnectionId, DecodeError, Delivery, Downstream, ErrorName, EventName,
    GroupName, GroupStateAction, InvokeResponse, Message, MessageDetail, Metadata, MetadataBuilder,
    Outcome, Payload, PayloadKind, PositionFields, ReconnectionToken, RequestKind, Sender,
    ServerMessage, Settle, StreamAction, StreamError, StreamId, StreamLease, StreamOptions,
    StreamPart, Tombstone, TransactionMessage, Upstream, UserId,
};

/// Decodes a message from a client.
pub(in crate::wire) fn decode_upstream(frame: &Bytes) -> Result<Upstream, DecodeError> {
    let mut object = Object::default();
    object.parse_request(frame)?;
    let kind = message_type(&object)?;
    match RequestKind::from_type(&kind) {
        RequestKind::JoinGroup => {
            // A `rewind` that is not a string becomes an empty string, which is not a valid rewind either.
            // Only the join is then refused, when it is validated. A decoding error would end the whole
            // session.
            let rewind = object
                .string(Property::Rewind)
                .unwrap_or(Some("".into()))
                .map(Into::into);
            Ok(Upstream::JoinGroup {
                group: group(&object)?,
                ack_id: ack_id(&object)?,
                rewind,
                metadata: object
                    .metadata_with(Property::Metadata, MetadataBuilder::for_member())
                    .map_or_else(|_| Metadata::invalid(), Option::unwrap_or_default),
            })
        }
        RequestKind::LeaveGroup => Ok(Upstream::LeaveGroup {
            group: group(&object)?,
            ack_id: ack_id(&object)?,
        }),
        RequestKind::SendToGroup => send_to_group(frame, &object),
        RequestKind::Transaction => transaction(frame, &object),
        RequestKind::Subscribe => Ok(Upstream::Subscribe {
            subscription: subscription(&object)?,
            credit: object
                .saturating_u32(Property::Credit)?
                .unwrap_or(CREDIT_DEFAULT),
            worker: free_text(&object, Property::Worker)?,
            ack_id: ack_id(&object)?,
        }),
        RequestKind::Unsubscribe => Ok(Upstream::Unsubscribe {
            subscription: subscription(&object)?,
            ack_id: ack_id(&object)?,
        }),
        RequestKind::Settle => Ok(Upstream::Settle {
            settle: settle(&object)?,
            ack_id: ack_id(&object)?,
        }),
        RequestKind::Event => event(frame, &object),
        RequestKind::SequenceAck => sequence_ack(&object),
        // An early draft of the reliable subprotocol used the type `ack` for sequence acks.
        RequestKind::Ack if object.non_null_text(Property::AckId).is_none() => {
            sequence_ack(&object)
        }
        RequestKind::Ack | RequestKind::Unknown => Err(DecodeError::UnknownType),
        RequestKind::Ping => Ok(Upstream::Ping),
        RequestKind::Invoke => invoke(frame, &object),
        RequestKind::CancelInvocation => Ok(Upstream::CancelInvocation {
            invocation_id: operation_id(&object, Property::InvocationId)?,
        }),
        RequestKind::StreamData => stream_request(&object, stream_data(frame, &object)?, None),
        RequestKind::StreamEnd => {
            let error = match object.object(Property::Error)? {
                Some(error) => Some(Box::new(stream_error(&error, ErrorName::UserError)?)),
                None => None,
            };
            stream_request(&object, StreamAction::End(error), None)
        }
        RequestKind::GroupState => Ok(Upstream::GroupState {
            group: group(&object)?,
            action: group_state_action(&kind, &object),
            ack_id: ack_id(&object)?,
        }),
    }
}

/// Returns what a request of group state with the type `kind` asks for.
fn group_state_action(kind: &str, object: &Object<'_>) -> GroupStateAction {
    for action in [GroupStateAction::Subscribe, GroupStateAction::Unsubscribe] {
        if kind.eq_ignore_ascii_case(action.name()) {
            return action;
        }
    }
    let Some(text) = object.non_null_text(Property::State) else {
        return GroupStateAction::Set(None);
    };
    // Escapes and white space don't make a valid state this long, so it need not be parsed.
    if text.len() > 32 * GROUP_STATE_BYTES_MAX {
        return GroupStateAction::SetInvalid;
    }
    serde_json::from_str(text).map_or(GroupStateAction::SetInvalid, GroupStateAction::set)
}

/// Returns the kind and the ack id of a request, whatever its other properties are.
pub(in crate::wire) fn identify(frame: &Bytes) -> Option<(RequestKind, AckId)> {
    let mut object = Object::default();
    object.scan(frame).ok()?;
    let ack_id = ack_id(&object).ok()??;
    let name = message_type(&object).unwrap_or_default();
    Some((RequestKind::from_type(&name), ack_id))
}

/// Decodes a message from the gateway, as a client does.
pub(in crate::wire) fn decode_downstream(frame: &Bytes) -> Result<ServerMessage, DecodeError> {
    let mut object = Object::default();
    object.parse(frame)?;
    let kind = message_type(&object)?;
    match &*kind {
        "message" => message(frame, &object),
        "system" => system(&object),
        "ack" => Ok(ServerMessage::Control(Downstream::Ack {
            ack_id: object.required_integer(Property::AckId)?,
            error: if succeeded(&object)? {
                None
            } else {
                Some(required_error(&object)?)
            },
            position: position(&object)?,
        })),
        "pong" => Ok(ServerMessage::Control(Downstream::Pong)),
        "invokeResponse" if !succeeded(&object)? => {
            Ok(ServerMessage::Control(Downstream::InvokeFailed {
                invocation_id: object.required_string(Property::InvocationId)?.into_owned(),
                error: required_error(&object)?,
            }))
        }
        "invokeResponse" => Ok(ServerMessage::Control(Downstream::InvokeResponse(
            Box::new(InvokeResponse {
                invocation_id: object.required_string(Property::InvocationId)?.into_owned(),
                payload: payload(frame, &object)?,
                metadata: object.metadata(Property::Metadata)?.unwrap_or_default(),
                is_duplicate: object.boolean(Property::Duplicate)?.unwrap_or(false),
            }),
        ))),
        "streamAck" => Ok(ServerMessage::Control(Downstream::StreamAck {
            stream_id: stream_id(&object)?,
            next_number: object.required_integer(Property::ExpectedSequenceId)?,
        })),
        "streamNack" => Ok(ServerMessage::Control(Downstream::StreamNack {
            stream_id: stream_id(&object)?,
            next_number: object.required_integer(Property::ExpectedSequenceId)?,
            error: ack_error(&object)?,
        })),
        "streamClosed" => Ok(ServerMessage::Control(Downstream::StreamClosed {
            stream_id: stream_id(&object)?,
            error: object
                .object(Property::Error)?
                .as_ref()
                .map(ack_error)
                .transpose()?,
        })),
        _ => Ok(ServerMessage::Unknown),
    }
}

fn send_to_group(frame: &Bytes, object: &Object<'_>) -> Result<Upstream, DecodeError> {
    let group = group(object)?;
    let ack_id = ack_id(object)?;
    if let Some(stream) = object.object(Property::Stream)? {
        return stream_request(&stream, stream_start(object, &stream, group)?, ack_id);
    }
    let age_seconds = object.integer(Property::AgeSeconds)?.unwrap_or(0);
    let age_seconds = age_seconds.try_into().unwrap_or(u16::MAX);
    Ok(publish(frame, object, group)?.into_request(ack_id, is_latest(object)?, age_seconds))
}

fn is_latest(object: &Object<'_>) -> Result<bool, DecodeError> {
    Ok(object.boolean(Property::Latest)?.unwrap_or(false))
}

/// Reads the payload, metadata, `noEcho` and `ttlSeconds` of a `sendToGroup` request, or of a message in a
/// transaction.
fn publish(
    frame: &Bytes,
    object: &Object<'_>,
    group: GroupName,
) -> Result<TransactionMessage, DecodeError> {
    let (payload, metadata) = content(frame, object)?;
    let ttl_seconds = ttl_seconds(object)?;
    let no_echo = object.boolean(Property::NoEcho)?.unwrap_or(false);
    Ok(TransactionMessage {
        group,
        payload,
        metadata,
        no_echo,
        ttl_seconds,
    })
}

/// Decodes the payload, the metadata and the time-to-live (in seconds) of a JSON object that has the same
/// properties for them as a `sendToGroup` request. The payload may share the buffer of `message`.
///
/// # Errors
///
/// Fails if `message` is not a JSON object, or one of those properties is invalid.
pub fn decode_json_content(message: &Bytes) -> Result<(Payload, Metadata, u16), DecodeError> {
    let mut object = Object::default();
    object.parse(message)?;
    let (payload, metadata) = content(message, &object)?;
    Ok((payload, metadata, ttl_seconds(&object)?))
}

/// Reads `ttlSeconds`. Returns 0, which means that the message never expires, if the property is absent.
fn ttl_seconds(object: &Object<'_>) -> Result<u16, DecodeError> {
    let seconds = object.integer(Property::TtlSeconds)?.unwrap_or(0);
    if seconds > u64::from(TTL_SECONDS_MAX) {
        return Err(Property::TtlSeconds.invalid());
    }
    Ok(seconds as u16)
}

fn transaction(frame: &Bytes, object: &Object<'_>) -> Result<Upstream, DecodeError> {
    let mut messages = Vec::new();
    object.for_each_object(Property::Messages, |item| {
        if is_latest(item)? {
            return Err(Property::Latest.invalid());
        }
        let message = publish(frame, item, group(item)?)?;
        // Keep one message more than the limit, so that the request is later refused as too long.
        if messages.len() <= TRANSACTION_MESSAGES_MAX {
            messages.push(message);
        }
        Ok(())
    })?;
    let mut settlements = Vec::new();
    object.for_each_object(Property::Settle, |entry| {
        let settlement = settle(entry)?;
        if settlements.len() <= TRANSACTION_SETTLEMENTS_MAX {
            settlements.push(settlement);
        }
        Ok(())
    })?;
    let sequence_id = object.integer(Property::SequenceId)?;
    Ok(Upstream::Transaction {
        messages,
        sequence_id,
        settlements,
        ack_id: ack_id(object)?,
    })
}

/// Reads a `settle` request, or an entry of a transaction's `settle` array.
fn settle(object: &Object<'_>) -> Result<Settle, DecodeError> {
    Ok(Settle {
        subscription: subscription(object)?,
        delivery: object.required_string(Property::Delivery)?.into_owned(),
        outcome: Outcome::from_wire(&object.required_string(Property::Outcome)?)
            .ok_or(Property::Outcome.invalid())?,
        delay_seconds: object.saturating_u32(Property::DelaySeconds)?,
        reason: free_text(object, Property::Reason)?,
    })
}

/// Reads an optional text for people to read. A client that has cut it to length may have split a surrogate
/// pair, which should not end the session.
fn free_text(object: &Object<'_>, property: Property) -> Result<Option<String>, DecodeError> {
    let Some(text) = object.non_null_text(property) else {
        return Ok(None);
    };
    let text = unescape_lossy(text).ok_or(property.invalid())?;
    Ok(Some(text.into_owned()))
}

fn subscription(object: &Object<'_>) -> Result<String, DecodeError> {
    Ok(object.required_string(Property::Subscription)?.into_owned())
}

/// Reads the property `delivery` of a published message.
fn delivery(object: &Object<'_>) -> Result<Option<Delivery>, DecodeError> {
    let Some(delivery) = object.object(Property::Delivery)? else {
        return Ok(None);
    };
    let number = |property: Property| delivery.saturating_u32(property)?.ok_or(property.invalid());
    Ok(Some(Delivery {
        id: delivery.required_string(Property::Id)?.into_owned(),
        subscription: subscription(&delivery)?,
        attempt: number(Property::Attempt)?,
        wait_seconds: number(Property::WaitSeconds)?,
        position: delivery.string(Property::Position)?.map(Cow::into_owned),
    }))
}

/// Builds a request for the stream whose id is in the `streamId` property of `stream`.
fn stream_request(
    stream: &Object<'_>,
    action: StreamAction,
    ack_id: Option<u64>,
) -> Result<Upstream, DecodeError> {
    Ok(Upstream::Stream {
        stream_id: stream_id(stream)?,
        action,
        ack_id,
    })
}

/// Reads the start of a stream. `object` is a `sendToGroup` request, and `stream` is the value of its
/// `stream` property. A start may not have a payload, so the result is `UnsupportedStart` if the request has
/// `data` other than `null` or an empty string, or has `latest`.
fn stream_start(
    object: &Object<'_>,
    stream: &Object<'_>,
    group: GroupName,
) -> Result<StreamAction, DecodeError> {
    let idle_timeout_ms = match stream.non_null_text(Property::IdleTimeoutMs) {
        None => STREAM_IDLE_MS_DEFAULT,
        // A number that is negative, fractional or huge becomes 0, an invalid timeout. The stream is then
        // refused later, whereas a decoding error would end the whole session.
        Some(text) if text.parse::<f64>().is_ok() => text.parse().unwrap_or(0),
        Some(_) => return Err(Property::IdleTimeoutMs.invalid()),
    };
    let options = StreamOptions {
        group,
        no_echo: object.boolean(Property::NoEcho)?.unwrap_or(false),
        ttl_seconds: ttl_seconds(object)?,
        metadata: object.metadata(Property::Metadata)?.unwrap_or_default(),
        idle_timeout_ms,
        lease: StreamLease::decode(
            stream.string(Property::Subscription)?.map(Cow::into_owned),
            stream.string(Property::Delivery)?.map(Cow::into_owned),
        ),
    };
    let has_data = object
        .non_null_text(Property::Data)
        .is_some_and(|data| data != r#""""#);
    Ok(if has_data || is_latest(object)? {
        StreamAction::UnsupportedStart
    } else {
        StreamAction::Start(Box::new(options))
    })
}

fn stream_data(frame: &Bytes, object: &Object<'_>) -> Result<StreamAction, DecodeError> {
    match (
        object.integer(Property::StreamSequenceId)?,
        payload(frame, object)?,
    ) {
        (Some(number), Some(payload)) => Ok(StreamAction::Part { number, payload }),
        (None, None) => Ok(StreamAction::KeepAlive),
        (Some(_), None) => Err(Property::Data.invalid()),
        (None, Some(_)) => Err(Property::StreamSequenceId.invalid()),
    }
}

/// Reads the property `stream` of a published message.
fn stream_part(object: &Object<'_>) -> Result<Option<StreamPart>, DecodeError> {
    let Some(stream) = object.object(Property::Stream)? else {
        return Ok(None);
    };
    let error = stream
        .object(Property::Error)?
        .map(|error| stream_error(&error, ack_error(&error)?.name));
    Ok(Some(StreamPart {
        stream_id: stream_id(&stream)?,
        number: stream.required_integer(Property::StreamSequenceId)?,
        is_end: stream.boolean(Property::EndOfStream)?.unwrap_or(false),
        error: error.transpose()?,
        parts: stream.saturating_u32(Property::Parts)?.unwrap_or(1).max(1),
        lease: stream.integer(Property::Lease)?,
    }))
}

fn stream_error(error: &Object<'_>, name: ErrorName) -> Result<StreamError, DecodeError> {
    let message = error
        .string(Property::Message)?
        .unwrap_or_default()
        .into_owned();
    Ok(StreamError {
        name,
        message,
        user_error_code: error.string(Property::UserErrorCode)?.map(Cow::into_owned),
    })
}

fn stream_id(object: &Object<'_>) -> Result<StreamId, DecodeError> {
    Ok(StreamId::new(&operation_id(object, Property::StreamId)?))
}

fn event(frame: &Bytes, object: &Object<'_>) -> Result<Upstream, DecodeError> {
    if let Some(stream) = object.object(Property::Stream)? {
        return stream_request(&stream, StreamAction::UnsupportedStart, ack_id(object)?);
    }
    let (payload, metadata) = content(frame, object)?;
    Ok(Upstream::Event {
        event: event_name(object)?,
        payload,
        metadata,
        ack_id: ack_id(object)?,
    })
}

fn sequence_ack(object: &Object<'_>) -> Result<Upstream, DecodeError> {
    Ok(Upstream::SequenceAck {
        sequence_id: object.required_integer(Property::SequenceId)?,
    })
}

fn invoke(frame: &Bytes, object: &Object<'_>) -> Result<Upstream, DecodeError> {
    if let Some(stream) = object.object(Property::Stream)? {
        return stream_request(&stream, StreamAction::UnsupportedStart, None);
    }
    if object.required_string(Property::Target)? != "event" {
        return Err(Property::Target.invalid());
    }
    Ok(Upstream::Invoke {
        invocation_id: operation_id(object, Property::InvocationId)?,
        event: event_name(object)?,
        payload: payload(frame, object)?,
        metadata: object.metadata(Property::Metadata)?.unwrap_or_default(),
    })
}

/// Decodes a published message, as a client receives it.
fn message(frame: &Bytes, object: &Object<'_>) -> Result<ServerMessage, DecodeError> {
    let user_id = user_id(object, Property::FromUserId)?;
    let sender = match &*object.required_string(Property::From)? {
        "group" => Sender::Group {
            group: group(object)?,
            user_id,
        },
        "server" => Sender::Server,
        _ => return Ok(ServerMessage::Unknown),
    };
    let message = Message {
        sender,
        payload: payload(frame, object)?.ok_or(Property::Data.invalid())?,
        metadata: object.metadata(Property::Metadata)?.unwrap_or_default(),
        revision: object.integer(Property::Revision)?,
        part: object.saturating_u32(Property::Part)?.unwrap_or(0),
        is_separate: false,
        detail: MessageDetail::decode(stream_part(object)?, delivery(object)?),
    };
    Ok(ServerMessage::Message {
        message,
        sequence_id: object.integer(Property::SequenceId)?,
    })
}

/// Decodes a system message.
fn system(object: &Object<'_>) -> Result<ServerMessage, DecodeError> {
    let message = match &*object.required_string(Property::Event)? {
        "connected" => Downstream::Connected {
            connection_id: ConnectionId::new(&object.required_string(Property::ConnectionId)?),
            user_id: user_id(object, Property::UserId)?,
            reconnection_token: object
                .string(Property::ReconnectionToken)?
                .map(|token| ReconnectionToken(token.into_owned())),
            position: position(object)?,
            message_bytes_max: object.saturating_u32(Property::MessageBytesMax)?,
            groups: group_list(object, Property::Groups)?,
        },
        "ended" => Downstream::Ended(tombstone(object)?),
        "disconnected" => Downstream::Disconnected {
            message: object
                .string(Property::Message)?
                .unwrap_or_default()
                .into_owned(),
        },
        "renewed" => Downstream::Renewed {
            groups: group_list(object, Property::Groups)?.unwrap_or_default(),
            named: group_list(object, Property::Named)?,
            removals: object.saturating_u32(Property::Removals)?.unwrap_or(0),
            interrupted: group_list(object, Property::Interrupted)?.unwrap_or_default(),
        },
        "removed" => Downstream::Removed {
            groups: group_list(object, Property::Groups)?.unwrap_or_default(),
            revision: object.integer(Property::Revision)?.unwrap_or(0),
        },
        "added" => Downstream::Added {
            groups: group_list(object, Property::Groups)?.unwrap_or_default(),
            revision: object.integer(Property::Revision)?.unwrap_or(0),
        },
        "unsubscribed" => Downstream::Unsubscribed {
            subscription: subscription(object)?,
            error: required_error(object)?,
        },
        _ => return Ok(ServerMessage::Unknown),
    };
    Ok(ServerMessage::Control(message))
}

fn tombstone(object: &Object<'_>) -> Result<Tombstone, DecodeError> {
    let known_from = object.required_integer(Property::KnownFrom)?;
    let invalid = || Property::Executed.invalid();
    let text = object.text(Property::Executed).ok_or_else(invalid)?;
    let pairs: Vec<[u64; 2]> = serde_json::from_str(text).map_err(|_| invalid())?;
    let executed = pairs.into_iter().map(|[first, last]| first..=last);
    Tombstone::decode(known_from, executed.collect()).ok_or_else(invalid)
}

fn position(object: &Object<'_>) -> Result<Option<Box<PositionFields>>, DecodeError> {
    let rewound = object
        .integer(Property::Rewound)?
        .map(u32::try_from)
        .transpose();
    Ok(PositionFields::decode(
        object.string(Property::Position)?.map(Cow::into_owned),
        rewound.map_err(|_| Property::Rewound.invalid())?,
        object.boolean(Property::Complete)?,
        object.integer(Property::RewoundAfter)?,
    ))
}

fn group_list(
    object: &Object<'_>,
    property: Property,
) -> Result<Option<Vec<GroupName>>, DecodeError> {
    let Some(text) = object.non_null_text(property) else {
        return Ok(None);
    };
    let names: Vec<String> = serde_json::from_str(text).map_err(|_| property.invalid())?;
    let mut groups = Vec::with_capacity(names.len());
    for name in &names {
        groups.push(GroupName::new(name).map_err(|_| property.invalid())?);
    }
    Ok(Some(groups))
}

fn message_type<'a>(object: &Object<'a>) -> Result<Cow<'a, str>, DecodeError> {
    object.required_string(Property::Type)
}

fn group(object: &Object<'_>) -> Result<GroupName, DecodeError> {
    GroupName::new(&object.required_string(Property::Group)?).map_err(DecodeError::group)
}

fn event_name(object: &Object<'_>) -> Result<EventName, DecodeError> {
    EventName::new(&object.required_string(Property::Event)?).map_err(DecodeError::event)
}

/// Reads a user id. `null`, an empty string and a missing property all mean no user.
fn user_id(object: &Object<'_>, property: Property) -> Result<Option<UserId>, DecodeError> {
    let user_id = object
        .string(property)?
        .filter(|user_id| !user_id.is_empty());
    Ok(user_id.map(|user_id| UserId::new(&user_id)))
}

fn ack_id(object: &Object<'_>) -> Result<Option<u64>, DecodeError> {
    object.integer(Property::AckId)
}

/// Reads an id, such as that of an invocation or a stream, which must not be empty or too long.
fn operation_id(object: &Object<'_>, property: Property) -> Result<String, DecodeError> {
    let id = object.required_string(property)?;
    if id.is_empty() || id.len() > CLIENT_OPERATION_ID_BYTES_MAX {
        return Err(property.invalid());
    }
    Ok(id.into_owned())
}

fn succeeded(object: &Object<'_>) -> Result<bool, DecodeError> {
    object
        .boolean(Property::Success)?
        .ok_or(Property::Success.invalid())
}

fn required_error(object: &Object<'_>) -> Result<AckError, DecodeError> {
    ack_error(
        &object
            .object(Property::Error)?
            .ok_or(Property::Error.invalid())?,
    )
}

fn ack_error(error: &Object<'_>) -> Result<AckError, DecodeError> {
    let name = error.required_string(Property::Name)?;
    Ok(AckError {
        name: ErrorName::from_wire(&name),
        message: error
            .string(Property::Message)?
            .unwrap_or_default()
            .into_owned(),
    })
}

/// Reads a request's payload and metadata, at least one of which must be present. A missing payload becomes
/// empty text.
fn content(frame: &Bytes, object: &Object<'_>) -> Result<(Payload, Metadata), DecodeError> {
    match (
        payload(frame, object)?,
        object.metadata(Property::Metadata)?,
    ) {
        (Some(payload), metadata) => Ok((payload, metadata.unwrap_or_default())),
        (None, Some(metadata)) => Ok((Payload::empty_text(), metadata)),
        (None, None) => Err(Property::Data.invalid()),
    }
}

/// Reads `data` according to `dataType`, which defaults to JSON. Returns `None` if there is no `data`. A JSON
/// payload of `null` is refused, because the official JavaScript client drops such messages on arrival.
fn payload(frame: &Bytes, object: &Object<'_>) -> Result<Option<Payload>, DecodeError> {
    let kind = match object.string(Property::DataType)? {
        Some(name) => kind_from_name(&name).ok_or(Property::DataType.invalid())?,
        None => PayloadKind::Json,
    };
    let Some(data) = object.text(Property::Data) else {
        return Ok(None);
    };
    let invalid = Property::Data.invalid();
    let bytes = match kind {
        PayloadKind::Json if data == "null" => return Err(invalid),
        PayloadKind::Json => share_or_copy(frame, data),
        PayloadKind::Text => match unescape_lossy(data).ok_or(invalid)? {
            Cow::Borrowed(text) => share_or_copy(frame, text),
            Cow::Owned(text) => text.into(),
        },
        PayloadKind::Binary | PayloadKind::Any => {
            let text = unescape(data).ok_or(invalid.clone())?;
            STANDARD.decode(&*text).map_err(|_| invalid)?.into()
        }
    };
    Ok(Some(Payload { kind, bytes }))
}

fn kind_from_name(name: &str) -> Option<PayloadKind> {
    [
        PayloadKind::Text,
        PayloadKind::Json,
        PayloadKind::Binary,
        PayloadKind::Any,
    ]
    .into_iter()
    .find(|kind| data_type(*kind).eq_ignore_ascii_case(name))
}

/// Converts `part`, which must be a slice of `frame`, to `Bytes`. The result shares the frame's buffer if
/// `part` is large and fills at least half of it. Otherwise `part` is copied, so that it does not keep the
/// whole frame in memory.
fn share_or_copy(frame: &Bytes, part: &str) -> Bytes {
    if should_share_frame(part.len(), frame.len()) {
        frame.slice_ref(part.as_bytes())
    } else {
        Bytes::copy_from_slice(part.as_bytes())
    }
}
