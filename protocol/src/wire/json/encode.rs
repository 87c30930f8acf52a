//! Encodes client and gateway messages as JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};

use super::data_type;
use crate::wire::limits::STREAM_IDLE_MS_DEFAULT;
use crate::wire::{
    AckError, AckId, Delivery, Downstream, Message, MessageDetail, Metadata, Opcode, Payload,
    PayloadKind, PositionFields, Sender, Settle, SharedBody, StreamAction, StreamError, StreamId,
    StreamPart, Upstream, write_frame_header,
};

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
    parts
        .iter()
        .for_each(|part| out.extend_from_slice(part.as_bytes()));
}

/// Encodes the part of a published message that all receivers share, without a sequence id.
pub(in crate::wire) fn encode_message(message: &Message) -> SharedBody {
    let payload_bytes = match message.payload.kind {
        PayloadKind::Text | PayloadKind::Json => message.payload.bytes.len(),
        PayloadKind::Binary | PayloadKind::Any => message.payload.bytes.len().div_ceil(3) * 4,
    };
    let mut object = ObjectWriter::new("message", payload_bytes + 2 * message.metadata.bytes());
    match &message.sender {
        Sender::Group { group, user_id } => {
            object
                .string("from", "group")
                .string("group", group.as_str());
            if let Some(user_id) = user_id {
                object.string("fromUserId", user_id.as_str());
            }
        }
        Sender::Server => {
            object.string("from", "server");
        }
    }
    SharedBody::json(object.content(message).finish())
}

/// Encodes a message as an element of a REST page of history, or of the response to a pull. `time` is the
/// time of its publication, already formatted.
pub fn encode_rest_message(message: &Message, time: &str) -> Bytes {
    let mut object = ObjectWriter { out: vec![b'{'] };
    object.string("time", time);
    // Only a subscription's message, which has a delivery, names its group. A page of history is about one
    // group, whereas a subscription may have many.
    if let (Sender::Group { group, .. }, Some(_)) = (&message.sender, message.delivery()) {
        object.string("group", group.as_str());
    }
    if let Sender::Group {
        user_id: Some(user_id),
        ..
    } = &message.sender
    {
        object.string("fromUserId", user_id.as_str());
    }
    object.content(message).finish()
}

/// Encodes a control message from the gateway, such as an ack.
pub(in crate::wire) fn encode_downstream(message: &Downstream) -> Bytes {
    match message {
        Downstream::Connected {
            connection_id,
            user_id,
            reconnection_token,
            position,
        } => {
            let mut object = ObjectWriter::new("system", 0);
            object.string("event", "connected");
            match user_id {
                Some(user_id) => object.string("userId", user_id.as_str()),
                None => object.json("userId", b"null"),
            };
            object.string("connectionId", connection_id.as_str());
            if let Some(token) = reconnection_token {
                object.string("reconnectionToken", &token.0);
            }
            object.position(position.as_deref()).finish()
        }
        Downstream::Disconnected { message } => ObjectWriter::new("system", 0)
            .string("event", "disconnected")
            .string("message", message)
            .finish(),
        Downstream::Ack {
            ack_id,
            error,
            position,
        } => ObjectWriter::new("ack", 0)
            .integer("ackId", *ack_id)
            .outcome(error.as_ref())
            .position(position.as_deref())
            .finish(),
        Downstream::Pong => ObjectWriter::new("pong", 0).finish(),
        Downstream::InvokeResponse(response) => {
            let payload = response.wire_payload();
            let mut object = ObjectWriter::new(
                "invokeResponse",
                payload.map_or(0, |payload| payload.bytes.len()),
            );
            object
                .string("invocationId", &response.invocation_id)
                .outcome(None);
            if let Some(payload) = payload {
                object.payload(payload);
            }
            if response.is_duplicate {
                object.boolean("duplicate", true);
            }
            object.metadata(&response.metadata).finish()
        }
        Downstream::InvokeFailed {
            invocation_id,
            error,
        } => ObjectWriter::new("invokeResponse", 0)
            .string("invocationId", invocation_id)
            .outcome(Some(error))
            .finish(),
        Downstream::StreamAck {
            stream_id,
            next_number,
        } => ObjectWriter::new("streamAck", 0)
            .stream_id(stream_id)
            .integer("expectedSequenceId", *next_number)
            .finish(),
        Downstream::StreamNack {
            stream_id,
            next_number,
            error,
        } => ObjectWriter::new("streamNack", 0)
            .stream_id(stream_id)
            .integer("expectedSequenceId", *next_number)
            .string("name", error.name.as_str())
            .string("message", &error.message)
            .finish(),
        Downstream::StreamClosed { stream_id, error } => {
            let mut object = ObjectWriter::new("streamClosed", 0);
            error
                .iter()
                .fold(object.stream_id(stream_id), ObjectWriter::error)
                .finish()
        }
    }
}

/// Encodes a request as a client sends it.
pub(in crate::wire) fn encode_upstream(message: &Upstream) -> Bytes {
    match message {
        Upstream::JoinGroup {
            group,
            ack_id,
            rewind,
        } => {
            let mut object = ObjectWriter::new("joinGroup", 0);
            object.string("group", group.as_str()).ack_id(*ack_id);
            if let Some(rewind) = rewind {
                object.string("rewind", rewind);
            }
            object.finish()
        }
        Upstream::LeaveGroup { group, ack_id } => ObjectWriter::new("leaveGroup", 0)
            .string("group", group.as_str())
            .ack_id(*ack_id)
            .finish(),
        Upstream::SendToGroup {
            group,
            payload,
            metadata,
            ack_id,
            no_echo,
            ttl_seconds,
        } => {
            let mut object = ObjectWriter::new("sendToGroup", payload.bytes.len());
            object
                .string("group", group.as_str())
                .ack_id(*ack_id)
                .payload(payload);
            object
                .publish_options(*no_echo, *ttl_seconds)
                .metadata(metadata)
                .finish()
        }
        Upstream::Transaction {
            messages,
            sequence_id,
            settlements,
            ack_id,
        } => {
            let mut object = ObjectWriter::new("transaction", 0);
            object
                .ack_id(*ack_id)
                .array("messages", messages, |item, message| {
                    item.string("group", message.group.as_str())
                        .payload(&message.payload);
                    item.publish_options(message.no_echo, message.ttl_seconds)
                        .metadata(&message.metadata);
                });
            if let Some(sequence_id) = sequence_id {
                object.integer("sequenceId", *sequence_id);
            }
            object.array("settle", settlements, |entry, settle| {
                _ = entry.settle(settle)
            });
            object.finish()
        }
        Upstream::Subscribe {
            subscription,
            credit,
            ack_id,
        } => ObjectWriter::new("subscribe", 0)
            .string("subscription", subscription)
            .integer("credit", (*credit).into())
            .ack_id(*ack_id)
            .finish(),
        Upstream::Unsubscribe {
            subscription,
            ack_id,
        } => ObjectWriter::new("unsubscribe", 0)
            .string("subscription", subscription)
            .ack_id(*ack_id)
            .finish(),
        Upstream::Settle { settle, ack_id } => ObjectWriter::new("settle", 0)
            .settle(settle)
            .ack_id(*ack_id)
            .finish(),
        Upstream::Event {
            event,
            payload,
            metadata,
            ack_id,
        } => ObjectWriter::new("event", payload.bytes.len())
            .string("event", event.as_str())
            .ack_id(*ack_id)
            .payload(payload)
            .metadata(metadata)
            .finish(),
        Upstream::SequenceAck { sequence_id } => ObjectWriter::new("sequenceAck", 0)
            .integer("sequenceId", *sequence_id)
            .finish(),
        Upstream::Ping => ObjectWriter::new("ping", 0).finish(),
        Upstream::Invoke {
            invocation_id,
            event,
            payload,
            metadata,
        } => {
            let mut object = ObjectWriter::new("invoke", 0);
            object
                .string("invocationId", invocation_id)
                .string("target", "event")
                .string("event", event.as_str());
            if let Some(payload) = payload {
                object.payload(payload);
            }
            object.metadata(metadata).finish()
        }
        Upstream::CancelInvocation { invocation_id } => ObjectWriter::new("cancelInvocation", 0)
            .string("invocationId", invocation_id)
            .finish(),
        Upstream::Stream {
            stream_id,
            action,
            ack_id,
        } => stream_request(stream_id, action, *ack_id),
        Upstream::GroupState { group, ack_id } => ObjectWriter::new("subscribeGroupState", 0)
            .string("group", group.as_str())
            .ack_id(*ack_id)
            .finish(),
    }
}

fn stream_request(id: &StreamId, action: &StreamAction, ack_id: Option<AckId>) -> Bytes {
    match action {
        StreamAction::Start(options) => ObjectWriter::new("sendToGroup", 0)
            .string("group", options.group.as_str())
            .ack_id(ack_id)
            .publish_options(options.no_echo, options.ttl_seconds)
            .metadata(&options.metadata)
            .nested("stream", |stream| match options.idle_timeout_ms {
                STREAM_IDLE_MS_DEFAULT => stream.stream_id(id),
                ms => stream.stream_id(id).integer("idleTimeoutMs", ms.into()),
            })
            .finish(),
        StreamAction::Part { number, payload } => {
            ObjectWriter::new("streamData", payload.bytes.len())
                .stream_id(id)
                .integer("streamSequenceId", *number)
                .payload(payload)
                .finish()
        }
        StreamAction::KeepAlive => ObjectWriter::new("streamData", 0).stream_id(id).finish(),
        StreamAction::End(None) => ObjectWriter::new("streamEnd", 0).stream_id(id).finish(),
        StreamAction::End(Some(error)) => ObjectWriter::new("streamEnd", 0)
            .stream_id(id)
            .nested("error", |object| object.stream_error_texts(error))
            .finish(),
        StreamAction::UnsupportedStart => ObjectWriter::new("event", 0)
            .string("event", "stream")
            .ack_id(ack_id)
            .nested("stream", |stream| stream.stream_id(id))
            .finish(),
    }
}

/// Writes a JSON object property by property. Property names are written without escaping. They are
/// literals or metadata keys, and neither contains a character that needs it.
struct ObjectWriter {
    out: Vec<u8>,
}

impl ObjectWriter {
    /// The initial capacity for everything but the payload and metadata, in bytes. It is enough for most
    /// messages.
    const ENVELOPE_BYTES: usize = 128;

    /// Starts an object whose `type` is `kind`. `content_bytes` is the expected size of payload and metadata.
    fn new(kind: &str, content_bytes: usize) -> Self {
        let mut object = Self {
            out: Vec::with_capacity(Self::ENVELOPE_BYTES + content_bytes),
        };
        object.out.push(b'{');
        object.string("type", kind);
        object
    }

    /// Closes the object and returns its text. Frees unused capacity, because a message may stay in outboxes
    /// for a long time.
    fn finish(&mut self) -> Bytes {
        let mut out = std::mem::take(&mut self.out);
        out.push(b'}');
        out.shrink_to_fit();
        out.into()
    }

    /// Writes a property's name and colon, after a comma if needed.
    fn name(&mut self, name: &str) {
        if self.out.last() != Some(&b'{') {
            self.out.push(b',');
        }
        self.out.push(b'"');
        self.out.extend_from_slice(name.as_bytes());
        self.out.extend_from_slice(b"\":");
    }

    /// Writes a property whose value is already JSON text.
    fn json(&mut self, name: &str, text: &[u8]) -> &mut Self {
        self.name(name);
        self.out.extend_from_slice(text);
        self
    }

    fn string(&mut self, name: &str, value: &str) -> &mut Self {
        self.name(name);
        escape(value.as_bytes(), &mut self.out);
        self
    }

    fn integer(&mut self, name: &str, value: u64) -> &mut Self {
        self.json(name, itoa::Buffer::new().format(value).as_bytes())
    }

    fn boolean(&mut self, name: &str, value: bool) -> &mut Self {
        self.json(name, if value { b"true" } else { b"false" })
    }

    /// Writes a property whose value is an object. `content` writes that object's properties.
    fn nested(&mut self, name: &str, content: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        self.json(name, b"{");
        content(self).out.push(b'}');
        self
    }

    /// Writes an array with one object for each element, or nothing if there are no elements.
    fn array<T>(
        &mut self,
        name: &str,
        elements: impl IntoIterator<Item = T>,
        content: impl Fn(&mut Self, T),
    ) {
        let mut is_empty = true;
        for element in elements {
            if std::mem::take(&mut is_empty) {
                self.json(name, b"[{");
            } else {
                self.out.extend_from_slice(b"},{");
            }
            content(self, element);
        }
        if !is_empty {
            self.out.extend_from_slice(b"}]");
        }
    }

    /// Writes `noEcho` and `ttlSeconds`, unless they have their default values.
    fn publish_options(&mut self, no_echo: bool, ttl_seconds: u16) -> &mut Self {
        if no_echo {
            self.boolean("noEcho", true);
        }
        if ttl_seconds != 0 {
            self.integer("ttlSeconds", u64::from(ttl_seconds));
        }
        self
    }

    fn ack_id(&mut self, ack_id: Option<AckId>) -> &mut Self {
        match ack_id {
            Some(ack_id) => self.integer("ackId", ack_id),
            None => self,
        }
    }

    /// Writes `success`, and `error` if there is one.
    fn outcome(&mut self, error: Option<&AckError>) -> &mut Self {
        match error {
            Some(error) => self.boolean("success", false).error(error),
            None => self.boolean("success", true),
        }
    }

    /// Writes `position`, and also `rewound` and `complete` if `fields` has the outcome of a rewind. Writes
    /// nothing for `None`.
    fn position(&mut self, fields: Option<&PositionFields>) -> &mut Self {
        let Some(PositionFields { position, rewind }) = fields else {
            return self;
        };
        self.string("position", position);
        let Some(rewind) = rewind else { return self };
        self.integer("rewound", rewind.rewound.into())
            .boolean("complete", rewind.is_complete)
    }

    fn error(&mut self, error: &AckError) -> &mut Self {
        self.nested("error", |object| {
            object
                .string("name", error.name.as_str())
                .string("message", &error.message)
        })
    }

    fn stream_id(&mut self, id: &StreamId) -> &mut Self {
        self.string("streamId", id.as_str())
    }

    fn stream_part(&mut self, part: &StreamPart) -> &mut Self {
        self.stream_id(&part.stream_id)
            .integer("streamSequenceId", part.number);
        if part.is_end {
            self.boolean("endOfStream", true);
        }
        let Some(error) = &part.error else {
            return self;
        };
        self.nested("error", |object| {
            object
                .string("name", error.name.as_str())
                .stream_error_texts(error)
        })
    }

    /// Writes the error's `message`, and its `userErrorCode` if it has one.
    fn stream_error_texts(&mut self, error: &StreamError) -> &mut Self {
        self.string("message", &error.message);
        error
            .user_error_code
            .iter()
            .fold(self, |object, code| object.string("userErrorCode", code))
    }

    /// Writes all properties of a message except those of its sender.
    #[inline]
    fn content(&mut self, message: &Message) -> &mut Self {
        if let Some(revision) = message.revision {
            self.integer("revision", revision);
        }
        self.payload(&message.payload).metadata(&message.metadata);
        match message.detail.as_deref() {
            None => self,
            Some(MessageDetail::Stream(part)) => {
                self.nested("stream", |stream| stream.stream_part(part))
            }
            Some(MessageDetail::Delivery(lease)) => {
                self.nested("delivery", |object| object.delivery(lease))
            }
        }
    }

    fn delivery(
        &mut self,
        Delivery {
            id,
            subscription,
            attempt,
            wait_seconds,
        }: &Delivery,
    ) -> &mut Self {
        self.string("id", id).string("subscription", subscription);
        self.integer("attempt", (*attempt).into())
            .integer("waitSeconds", (*wait_seconds).into())
    }

    fn settle(
        &mut self,
        Settle {
            subscription,
            delivery,
            outcome,
            delay_seconds,
        }: &Settle,
    ) -> &mut Self {
        self.string("subscription", subscription)
            .string("delivery", delivery);
        self.string("outcome", outcome.as_str());
        let Some(seconds) = *delay_seconds else {
            return self;
        };
        self.integer("delaySeconds", seconds.into())
    }

    fn payload(&mut self, payload: &Payload) -> &mut Self {
        self.string("dataType", data_type(payload.kind));
        match payload.kind {
            PayloadKind::Json => return self.json("data", &payload.bytes),
            PayloadKind::Text => {
                self.name("data");
                escape(&payload.bytes, &mut self.out);
            }
            PayloadKind::Binary | PayloadKind::Any => {
                self.string("data", &STANDARD.encode(&payload.bytes));
            }
        }
        self
    }

    fn metadata(&mut self, metadata: &Metadata) -> &mut Self {
        if metadata.is_empty() {
            return self;
        }
        self.nested("metadata", |object| {
            for (key, value) in metadata.iter() {
                object.string(key, value);
            }
            object
        })
    }
}

/// Appends UTF-8 text as a JSON string.
fn escape(text: &[u8], out: &mut Vec<u8>) {
    const HEX: [u8; 16] = *b"0123456789abcdef";
    out.push(b'"');
    let mut flushed_bytes = 0;
    for (position, &byte) in text.iter().enumerate() {
        if byte >= b' ' && byte != b'"' && byte != b'\\' {
            continue;
        }
        out.extend_from_slice(&text[flushed_bytes..position]);
        flushed_bytes = position + 1;
        match byte {
            b'"' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            _ => {
                out.extend_from_slice(b"\\u00");
                out.extend_from_slice(&[HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 0xF)]]);
            }
        }
    }
    out.extend_from_slice(&text[flushed_bytes..]);
    out.push(b'"');
}
