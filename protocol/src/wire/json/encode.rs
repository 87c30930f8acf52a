//! Encodes client and gateway messages as JSON.

use std::num::NonZero;

use std::io;
use std::num::NonZeroU16;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::ser::{CharEscape, CompactFormatter, Formatter};

use super::data_type;
use crate::wire::group_state::items_of;
use crate::wire::limits::STREAM_IDLE_MS_DEFAULT;
use crate::wire::{
    AckError, AckId, Delivery, Downstream, EventName, GroupName, GroupStateAction, Message,
    Metadata, Opcode, Payload, PayloadKind, PositionFields, Sender, Settle, SharedBody,
    StreamAction, StreamError, StreamId, StreamOptions, StreamPart, Tombstone, TransactionMessage,
    Upstream, UserId, write_frame_header,
};

/// The initial capacity for everything but the payload and metadata, in bytes. It is enough for most
/// messages.
const ENVELOPE_BYTES: usize = 128;

/// Appends the frame of a successful ack without a position to `out`. Nearly every reply is such an ack, so
/// it is written directly, without a temporary buffer.
pub(in crate::wire) fn write_success_ack(ack_id: AckId, out: &mut BytesMut) {
    let mut digits = itoa::Buffer::new();
    let parts = [
        r#"{"type":"ack","ackId":"#,
        digits.format(ack_id),
        r#","success":true}"#,
    ];
    write_frame_header(Opcode::Text, parts.iter().map(|part| part.len()).sum(), out);
    for part in parts {
        out.extend_from_slice(part.as_bytes());
    }
}

/// Encodes the part of a published message that all receivers share, without a sequence id.
pub(in crate::wire) fn encode_message(message: &Message) -> SharedBody {
    let payload_bytes = match message.payload.kind {
        PayloadKind::Text | PayloadKind::Json => message.payload.bytes.len(),
        PayloadKind::Binary | PayloadKind::Any => message.payload.bytes.len().div_ceil(3) * 4,
    };
    SharedBody::json(encode(
        message,
        payload_bytes + 2 * message.metadata.bytes(),
    ))
}

/// Encodes a message as an element of a REST page of history, or of the response to a pull. `time` is the
/// time of its publication, already formatted.
pub fn encode_rest_message(message: &Message, time: &str) -> Bytes {
    encode(&RestMessage { message, time }, message.payload.bytes.len())
}

/// Encodes a control message from the gateway, such as an ack.
pub(in crate::wire) fn encode_downstream(message: &Downstream) -> Bytes {
    encode(message, 0)
}

/// Encodes a request as a client sends it.
pub(in crate::wire) fn encode_upstream(message: &Upstream) -> Bytes {
    let payload_bytes = match message {
        Upstream::SendToGroup { payload, .. } | Upstream::Event { payload, .. } => {
            payload.bytes.len()
        }
        _ => 0,
    };
    encode(message, payload_bytes)
}

/// Encodes `value` as an object. `content_bytes` is the expected size of payload and metadata.
fn encode(value: &impl Properties, content_bytes: usize) -> Bytes {
    let mut out = Vec::with_capacity(ENVELOPE_BYTES + content_bytes);
    let mut serializer = serde_json::Serializer::with_formatter(&mut out, WireFormatter);
    let result = Object(value).serialize(&mut serializer);
    assert!(result.is_ok(), "writing to a vector can't fail");
    // A message may stay in outboxes for a long time.
    out.shrink_to_fit();
    out.into()
}

/// A value that is written as the properties of a JSON object.
trait Properties {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error>;
}

impl Properties for Message {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        if let Some((group, is_snapshot)) = self.group_states() {
            let kind = if is_snapshot {
                "groupStateSnapshot"
            } else {
                "groupStateUpdate"
            };
            object.serialize_entry("type", kind)?;
            object.serialize_entry("group", group.as_str())?;
            return object.serialize_entry("items", &items_of(&self.payload.bytes));
        }
        object.serialize_entry("type", "message")?;
        match &self.sender {
            Sender::Group { group, user_id } => {
                object.serialize_entry("from", "group")?;
                object.serialize_entry("group", group.as_str())?;
                optional(object, "fromUserId", user_id.as_ref().map(UserId::as_str))?;
            }
            Sender::Server => object.serialize_entry("from", "server")?,
        }
        content(object, self)?;
        optional(object, "delivery", self.delivery().map(Object))
    }
}

struct RestMessage<'a> {
    message: &'a Message,
    time: &'a str,
}

impl Properties for RestMessage<'_> {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        object.serialize_entry("time", self.time)?;
        if let Sender::Group { group, user_id } = &self.message.sender {
            // A page of history is about one group, whereas a subscription may have many.
            if self.message.delivery().is_some() {
                object.serialize_entry("group", group.as_str())?;
            }
            optional(object, "fromUserId", user_id.as_ref().map(UserId::as_str))?;
        }
        content(object, self.message)?;
        let Some(delivery) = self.message.delivery() else {
            return Ok(());
        };
        optional(object, "position", delivery.position.as_ref())?;
        object.serialize_entry("delivery", &Object(&Lease(delivery)))
    }
}

impl Properties for Downstream {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        match self {
            Self::Connected {
                connection_id,
                user_id,
                reconnection_token,
                position,
                message_bytes_max,
                groups,
            } => {
                system_event(object, "connected")?;
                object.serialize_entry("userId", &user_id.as_ref().map(UserId::as_str))?;
                object.serialize_entry("connectionId", connection_id.as_str())?;
                if let Some(token) = reconnection_token {
                    object.serialize_entry("reconnectionToken", &token.0)?;
                }
                optional(object, "messageBytesMax", *message_bytes_max)?;
                optional(object, "groups", groups.as_deref().map(group_names))?;
                position_fields(object, position.as_deref())
            }
            Self::Ended(tombstone) => ended(object, tombstone),
            Self::Disconnected { message } => {
                system_event(object, "disconnected")?;
                object.serialize_entry("message", message)
            }
            Self::Renewed {
                groups,
                named,
                removals,
                interrupted,
            } => renewed(object, groups, named.as_deref(), *removals, interrupted),
            Self::Removed { groups, revision } => notice(object, "removed", groups, *revision),
            Self::Added { groups, revision } => notice(object, "added", groups, *revision),
            Self::Unsubscribed {
                subscription,
                error,
            } => {
                system_event(object, "unsubscribed")?;
                object.serialize_entry("subscription", subscription)?;
                object.serialize_entry("error", &Object(error))
            }
            Self::Ack {
                ack_id,
                error,
                position,
            } => {
                object.serialize_entry("type", "ack")?;
                object.serialize_entry("ackId", ack_id)?;
                object.serialize_entry("success", &error.is_none())?;
                optional(object, "error", error.as_ref().map(Object))?;
                position_fields(object, position.as_deref())
            }
            Self::Pong => object.serialize_entry("type", "pong"),
            Self::InvokeResponse(response) => {
                object.serialize_entry("type", "invokeResponse")?;
                object.serialize_entry("invocationId", &response.invocation_id)?;
                object.serialize_entry("success", &true)?;
                if let Some(payload) = response.wire_payload() {
                    payload.write(object)?;
                }
                flag(object, "duplicate", response.is_duplicate)?;
                metadata_field(object, &response.metadata)
            }
            Self::InvokeFailed {
                invocation_id,
                error,
            } => {
                object.serialize_entry("type", "invokeResponse")?;
                object.serialize_entry("invocationId", invocation_id)?;
                object.serialize_entry("success", &false)?;
                object.serialize_entry("error", &Object(error))
            }
            Self::StreamAck {
                stream_id,
                next_number,
            } => {
                object.serialize_entry("type", "streamAck")?;
                stream_id.write(object)?;
                object.serialize_entry("expectedSequenceId", next_number)
            }
            Self::StreamNack {
                stream_id,
                next_number,
                error,
            } => {
                object.serialize_entry("type", "streamNack")?;
                stream_id.write(object)?;
                object.serialize_entry("expectedSequenceId", next_number)?;
                error.write(object)
            }
            Self::StreamClosed { stream_id, error } => {
                object.serialize_entry("type", "streamClosed")?;
                stream_id.write(object)?;
                optional(object, "error", error.as_ref().map(Object))
            }
        }
    }
}

impl Properties for Upstream {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        match self {
            Self::JoinGroup {
                group,
                ack_id,
                rewind,
                metadata,
            } => {
                group_request(object, "joinGroup", group, *ack_id)?;
                optional(object, "rewind", rewind.as_ref())?;
                metadata_field(object, metadata)
            }
            Self::LeaveGroup { group, ack_id } => {
                group_request(object, "leaveGroup", group, *ack_id)
            }
            Self::SendToGroup {
                group,
                payload,
                metadata,
                ack_id,
                no_echo,
                ttl_seconds,
                is_latest,
                age_seconds,
            } => {
                group_request(object, "sendToGroup", group, *ack_id)?;
                payload.write(object)?;
                flag(object, "latest", *is_latest)?;
                optional(object, "ageSeconds", NonZero::new(*age_seconds))?;
                publish_options(object, *no_echo, *ttl_seconds, metadata)
            }
            Self::Transaction {
                messages,
                sequence_id,
                settlements,
                ack_id,
            } => {
                object.serialize_entry("type", "transaction")?;
                optional(object, "ackId", *ack_id)?;
                array(object, "messages", messages)?;
                optional(object, "sequenceId", *sequence_id)?;
                array(object, "settle", settlements)
            }
            Self::Subscribe {
                subscription,
                credit,
                worker,
                ack_id,
            } => subscribe_request(object, subscription, *credit, worker.as_deref(), *ack_id),
            Self::Unsubscribe {
                subscription,
                ack_id,
            } => {
                object.serialize_entry("type", "unsubscribe")?;
                object.serialize_entry("subscription", subscription)?;
                optional(object, "ackId", *ack_id)
            }
            Self::Settle { settle, ack_id } => {
                object.serialize_entry("type", "settle")?;
                settle.write(object)?;
                optional(object, "ackId", *ack_id)
            }
            Self::Event {
                event,
                payload,
                metadata,
                ack_id,
            } => event_request(object, event, payload, metadata, *ack_id),
            Self::SequenceAck { sequence_id } => {
                object.serialize_entry("type", "sequenceAck")?;
                object.serialize_entry("sequenceId", sequence_id)
            }
            Self::Ping => object.serialize_entry("type", "ping"),
            Self::Invoke {
                invocation_id,
                event,
                payload,
                metadata,
            } => invoke_request(object, invocation_id, event, payload.as_ref(), metadata),
            Self::CancelInvocation { invocation_id } => {
                object.serialize_entry("type", "cancelInvocation")?;
                object.serialize_entry("invocationId", invocation_id)
            }
            Self::Stream {
                stream_id,
                action,
                ack_id,
            } => stream_request(object, stream_id, action, *ack_id),
            Self::GroupState {
                group,
                action,
                ack_id,
            } => state_request(object, group, action, *ack_id),
            Self::Invalid { ack_id, .. } => {
                object.serialize_entry("type", "sendToGroup")?;
                optional(object, "ackId", *ack_id)
            }
        }
    }
}

fn ended<M: SerializeMap>(object: &mut M, tombstone: &Tombstone) -> Result<(), M::Error> {
    system_event(object, "ended")?;
    object.serialize_entry("knownFrom", &tombstone.known_from)?;
    let ranges = tombstone.executed.iter();
    let pairs = Vec::from_iter(ranges.map(|range| [range.start(), range.end()]));
    object.serialize_entry("executed", &pairs)
}

fn subscribe_request<M: SerializeMap>(
    object: &mut M,
    subscription: &str,
    credit: u32,
    worker: Option<&str>,
    ack_id: Option<AckId>,
) -> Result<(), M::Error> {
    object.serialize_entry("type", "subscribe")?;
    object.serialize_entry("subscription", subscription)?;
    object.serialize_entry("credit", &credit)?;
    optional(object, "worker", worker)?;
    optional(object, "ackId", ack_id)
}

fn state_request<M: SerializeMap>(
    object: &mut M,
    group: &GroupName,
    action: &GroupStateAction,
    ack_id: Option<AckId>,
) -> Result<(), M::Error> {
    group_request(object, action.name(), group, ack_id)?;
    optional(object, "state", action.entries())
}

fn event_request<M: SerializeMap>(
    object: &mut M,
    event: &EventName,
    payload: &Payload,
    metadata: &Metadata,
    ack_id: Option<AckId>,
) -> Result<(), M::Error> {
    object.serialize_entry("type", "event")?;
    object.serialize_entry("event", event.as_str())?;
    optional(object, "ackId", ack_id)?;
    payload.write(object)?;
    metadata_field(object, metadata)
}

fn invoke_request<M: SerializeMap>(
    object: &mut M,
    invocation_id: &str,
    event: &EventName,
    payload: Option<&Payload>,
    metadata: &Metadata,
) -> Result<(), M::Error> {
    object.serialize_entry("type", "invoke")?;
    object.serialize_entry("invocationId", invocation_id)?;
    object.serialize_entry("target", "event")?;
    object.serialize_entry("event", event.as_str())?;
    if let Some(payload) = payload {
        payload.write(object)?;
    }
    metadata_field(object, metadata)
}

fn stream_request<M: SerializeMap>(
    object: &mut M,
    id: &StreamId,
    action: &StreamAction,
    ack_id: Option<AckId>,
) -> Result<(), M::Error> {
    match action {
        StreamAction::Start(options) => {
            group_request(object, "sendToGroup", &options.group, ack_id)?;
            publish_options(
                object,
                options.no_echo,
                options.ttl_seconds,
                &options.metadata,
            )?;
            object.serialize_entry("stream", &Object(&StreamStart(id, options)))
        }
        StreamAction::Part { number, payload } => {
            object.serialize_entry("type", "streamData")?;
            id.write(object)?;
            object.serialize_entry("streamSequenceId", number)?;
            payload.write(object)
        }
        StreamAction::KeepAlive => {
            object.serialize_entry("type", "streamData")?;
            id.write(object)
        }
        StreamAction::End(error) => {
            object.serialize_entry("type", "streamEnd")?;
            id.write(object)?;
            let texts = error.as_deref().map(StreamErrorTexts);
            optional(object, "error", texts.as_ref().map(Object))
        }
        StreamAction::UnsupportedStart => {
            object.serialize_entry("type", "event")?;
            object.serialize_entry("event", "stream")?;
            optional(object, "ackId", ack_id)?;
            object.serialize_entry("stream", &Object(id))
        }
    }
}

impl Properties for Payload {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        object.serialize_entry("dataType", data_type(self.kind))?;
        match self.kind {
            PayloadKind::Json => object.serialize_entry("data", &Verbatim(&self.bytes)),
            // `from_utf8` is several times faster than the lossy conversion.
            PayloadKind::Text => match std::str::from_utf8(&self.bytes) {
                Ok(text) => object.serialize_entry("data", &Text(text)),
                Err(_) => object.serialize_entry("data", &String::from_utf8_lossy(&self.bytes)),
            },
            PayloadKind::Binary | PayloadKind::Any => {
                object.serialize_entry("data", &Text(&STANDARD.encode(&self.bytes)))
            }
        }
    }
}

impl Properties for Metadata {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        for (key, value) in self.iter() {
            object.serialize_entry(key, value)?;
        }
        Ok(())
    }
}

impl Properties for TransactionMessage {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        let Self {
            group,
            payload,
            metadata,
            no_echo,
            ttl_seconds,
        } = self;
        object.serialize_entry("group", group.as_str())?;
        payload.write(object)?;
        publish_options(object, *no_echo, *ttl_seconds, metadata)
    }
}

impl Properties for AckError {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        object.serialize_entry("name", self.name.as_str())?;
        object.serialize_entry("message", &self.message)
    }
}

impl Properties for Delivery {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        Lease(self).write(object)?;
        optional(object, "position", self.position.as_ref())
    }
}

/// A delivery without its position, which a pull has on the message.
struct Lease<'a>(&'a Delivery);

impl Properties for Lease<'_> {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        object.serialize_entry("id", &self.0.id)?;
        object.serialize_entry("subscription", &self.0.subscription)?;
        object.serialize_entry("attempt", &self.0.attempt)?;
        object.serialize_entry("waitSeconds", &self.0.wait_seconds)
    }
}

impl Properties for Settle {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        let Self {
            subscription,
            delivery,
            outcome,
            delay_seconds,
            reason,
        } = self;
        object.serialize_entry("subscription", subscription)?;
        object.serialize_entry("delivery", delivery)?;
        object.serialize_entry("outcome", outcome.as_str())?;
        optional(object, "delaySeconds", *delay_seconds)?;
        optional(object, "reason", reason.as_ref())
    }
}

impl Properties for StreamId {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        object.serialize_entry("streamId", self.as_str())
    }
}

struct StreamStart<'a>(&'a StreamId, &'a StreamOptions);

impl Properties for StreamStart<'_> {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        let Self(id, options) = self;
        let StreamOptions {
            idle_timeout_ms,
            lease,
            // These are properties of the request around this object.
            group: _,
            metadata: _,
            no_echo: _,
            ttl_seconds: _,
        } = options;
        id.write(object)?;
        if *idle_timeout_ms != STREAM_IDLE_MS_DEFAULT {
            object.serialize_entry("idleTimeoutMs", idle_timeout_ms)?;
        }
        if let Some(lease) = lease {
            object.serialize_entry("subscription", &lease.subscription)?;
            object.serialize_entry("delivery", &lease.delivery)?;
        }
        Ok(())
    }
}

impl Properties for StreamPart {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        self.stream_id.write(object)?;
        object.serialize_entry("streamSequenceId", &self.number)?;
        if self.parts > 1 {
            object.serialize_entry("parts", &self.parts)?;
        }
        optional(object, "lease", self.lease)?;
        flag(object, "endOfStream", self.is_end)?;
        optional(object, "error", self.error.as_ref().map(Object))
    }
}

impl Properties for StreamError {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        object.serialize_entry("name", self.name.as_str())?;
        StreamErrorTexts(self).write(object)
    }
}

/// A stream's error without its name, as a publisher sends it.
struct StreamErrorTexts<'a>(&'a StreamError);

impl Properties for StreamErrorTexts<'_> {
    fn write<M: SerializeMap>(&self, object: &mut M) -> Result<(), M::Error> {
        object.serialize_entry("message", &self.0.message)?;
        optional(object, "userErrorCode", self.0.user_error_code.as_ref())
    }
}

/// Writes all properties of a message except its delivery and those of its sender.
fn content<M: SerializeMap>(object: &mut M, message: &Message) -> Result<(), M::Error> {
    optional(object, "revision", message.revision)?;
    if message.part > 0 {
        object.serialize_entry("part", &message.part)?;
    }
    message.payload.write(object)?;
    metadata_field(object, &message.metadata)?;
    optional(object, "stream", message.stream().map(Object))
}

fn system_event<M: SerializeMap>(object: &mut M, event: &str) -> Result<(), M::Error> {
    object.serialize_entry("type", "system")?;
    object.serialize_entry("event", event)
}

fn renewed<M: SerializeMap>(
    object: &mut M,
    groups: &[GroupName],
    named: Option<&[GroupName]>,
    removals: u32,
    interrupted: &[GroupName],
) -> Result<(), M::Error> {
    system_event(object, "renewed")?;
    object.serialize_entry("groups", &group_names(groups))?;
    optional(object, "named", named.map(group_names))?;
    if removals > 0 {
        object.serialize_entry("removals", &removals)?;
    }
    if !interrupted.is_empty() {
        object.serialize_entry("interrupted", &group_names(interrupted))?;
    }
    Ok(())
}

fn notice<M: SerializeMap>(
    object: &mut M,
    event: &str,
    groups: &[GroupName],
    revision: u64,
) -> Result<(), M::Error> {
    system_event(object, event)?;
    object.serialize_entry("groups", &group_names(groups))?;
    object.serialize_entry("revision", &revision)
}

fn group_names(groups: &[GroupName]) -> Vec<&str> {
    groups.iter().map(GroupName::as_str).collect()
}

fn group_request<M: SerializeMap>(
    object: &mut M,
    kind: &str,
    group: &GroupName,
    ack_id: Option<AckId>,
) -> Result<(), M::Error> {
    object.serialize_entry("type", kind)?;
    object.serialize_entry("group", group.as_str())?;
    optional(object, "ackId", ack_id)
}

/// Writes `noEcho`, `ttlSeconds` and `metadata`, unless they have their default values.
fn publish_options<M: SerializeMap>(
    object: &mut M,
    no_echo: bool,
    ttl_seconds: u16,
    metadata: &Metadata,
) -> Result<(), M::Error> {
    flag(object, "noEcho", no_echo)?;
    optional(object, "ttlSeconds", NonZeroU16::new(ttl_seconds))?;
    metadata_field(object, metadata)
}

fn metadata_field<M: SerializeMap>(object: &mut M, metadata: &Metadata) -> Result<(), M::Error> {
    if metadata.is_empty() {
        return Ok(());
    }
    object.serialize_entry("metadata", &Object(metadata))
}

fn position_fields<M: SerializeMap>(
    object: &mut M,
    fields: Option<&PositionFields>,
) -> Result<(), M::Error> {
    let Some(PositionFields { position, rewind }) = fields else {
        return Ok(());
    };
    object.serialize_entry("position", position)?;
    if let Some(rewind) = rewind {
        object.serialize_entry("rewound", &rewind.rewound)?;
        object.serialize_entry("complete", &rewind.is_complete)?;
        optional(object, "rewoundAfter", rewind.after)?;
    }
    Ok(())
}

/// Writes a property, unless its value is `None`.
fn optional<M: SerializeMap>(
    object: &mut M,
    name: &str,
    value: Option<impl Serialize>,
) -> Result<(), M::Error> {
    match value {
        Some(value) => object.serialize_entry(name, &value),
        None => Ok(()),
    }
}

/// Writes a property, unless its value is false.
fn flag<M: SerializeMap>(object: &mut M, name: &str, value: bool) -> Result<(), M::Error> {
    optional(object, name, value.then_some(true))
}

/// Writes an array of objects, unless it is empty.
fn array<M: SerializeMap>(
    object: &mut M,
    name: &str,
    elements: &[impl Properties],
) -> Result<(), M::Error> {
    if elements.is_empty() {
        return Ok(());
    }
    object.serialize_entry(name, &Vec::from_iter(elements.iter().map(Object)))
}

/// Serializes as the object with the value's properties.
struct Object<'a, T>(&'a T);

impl<T: Properties> Serialize for Object<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        self.0.write(&mut object)?;
        object.end()
    }
}

/// JSON text that [`WireFormatter`] writes unchanged. A `RawValue` would parse it again, and drop the
/// white space around it.
struct Verbatim<'a>(&'a [u8]);

impl Serialize for Verbatim<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// A string that may be long. `serde_json` takes about 10 instructions for each byte, so text that needs no escapes is
/// copied instead.
struct Text<'a>(&'a str);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let bytes = self.0.as_bytes();
        if needs_escapes(bytes) {
            return serializer.serialize_str(self.0);
        }
        let quoted = [b"\"", bytes, b"\""].concat();
        Verbatim(&quoted).serialize(serializer)
    }
}

/// Returns true if `text` has a quote, a backslash or a control character (RFC 8259, section 7).
fn needs_escapes(text: &[u8]) -> bool {
    // The loop never returns early, so that the compiler can vectorise it.
    let mut is_found = false;
    for &byte in text {
        is_found |= byte < 0x20 || byte == b'"' || byte == b'\\';
    }
    is_found
}

/// The compact format, with support for [`Verbatim`], and without the short escapes `\b` and `\f`.
struct WireFormatter;

impl Formatter for WireFormatter {
    fn write_byte_array<W: io::Write + ?Sized>(
        &mut self,
        out: &mut W,
        json: &[u8],
    ) -> io::Result<()> {
        out.write_all(json)
    }

    fn write_char_escape<W: io::Write + ?Sized>(
        &mut self,
        out: &mut W,
        escape: CharEscape,
    ) -> io::Result<()> {
        let escape = match escape {
            CharEscape::Backspace => CharEscape::AsciiControl(0x08),
            CharEscape::FormFeed => CharEscape::AsciiControl(0x0c),
            other => other,
        };
        CompactFormatter.write_char_escape(out, escape)
    }
}
