//! Translates between the JSON and the protobuf form of the messages that these tests use. It shares no code with
//! the gateway, so it also checks the field numbers. Payloads are text.

use prost::Message;
use serde_json::{Value, json};

use crate::support::protobuf::{field, integer};

const SETTLE: &[(u8, &str)] = &[
    (1, "subscription"),
    (2, "delivery"),
    (3, "outcome"),
    (4, "delaySeconds"),
    (5, "ackId"),
    (6, "reason"),
];

/// Encodes a request.
pub fn encode(request: &Value) -> Vec<u8> {
    let (case, fields): (u32, &[(u8, &str)]) = match request["type"].as_str().unwrap() {
        "sendToGroup" => (
            1,
            &[
                (1, "group"),
                (2, "ackId"),
                (3, "data"),
                (4, "noEcho"),
                (5, "ttlSeconds"),
                (6, "metadata"),
                (7, "stream"),
            ],
        ),
        "event" => (5, &[(1, "event"), (2, "data"), (3, "ackId"), (5, "stream")]),
        "joinGroup" => (6, &[(1, "group"), (2, "ackId")]),
        "leaveGroup" => (7, &[(1, "group"), (2, "ackId")]),
        "sequenceAck" => (8, &[(1, "sequenceId")]),
        "ping" => (9, &[]),
        "invoke" => (
            10,
            &[
                (1, "event"),
                (2, "invocationId"),
                (3, "data"),
                (4, "metadata"),
            ],
        ),
        "cancelInvocation" => (11, &[(1, "invocationId")]),
        "streamData" => (13, &[(1, "streamId"), (2, "streamSequenceId"), (3, "data")]),
        "streamEnd" => (14, &[(1, "streamId"), (2, "error")]),
        "transaction" => (
            1001,
            &[
                (1, "ackId"),
                (2, "messages"),
                (3, "sequenceId"),
                (4, "settle"),
            ],
        ),
        "subscribe" => (
            1002,
            &[
                (1, "subscription"),
                (2, "ackId"),
                (3, "credit"),
                (4, "worker"),
            ],
        ),
        "unsubscribe" => (1003, &[(1, "subscription"), (2, "ackId")]),
        "settle" => (1004, SETTLE),
        other => panic!("cannot encode {other}"),
    };
    let mut bytes = Vec::new();
    let mut content = encode_object(request, fields);
    if let Value::String(rewind) = &request["rewind"] {
        prost::encoding::string::encode(1001, rewind, &mut content);
    }
    prost::encoding::bytes::encode(case, &content, &mut bytes);
    bytes
}

fn encode_object(object: &Value, fields: &[(u8, &str)]) -> Vec<u8> {
    fields
        .iter()
        .flat_map(|(number, name)| encode_field(*number, name, &object[name]))
        .collect()
}

fn encode_field(number: u8, name: &str, value: &Value) -> Vec<u8> {
    const ITEM: &[(u8, &str)] = &[
        (1, "group"),
        (2, "data"),
        (3, "metadata"),
        (4, "noEcho"),
        (5, "ttlSeconds"),
    ];
    const OUTCOMES: [&str; 6] = [
        "none",
        "complete",
        "abandon",
        "deadLetter",
        "renew",
        "release",
    ];
    match (name, value) {
        (_, Value::Null) => Vec::new(),
        (_, Value::Bool(flag)) => integer(number, u64::from(*flag)),
        (_, Value::Number(value)) => integer(number, value.as_u64().unwrap()),
        ("outcome", outcome) => integer(
            number,
            OUTCOMES.iter().position(|name| outcome == name).unwrap() as u64,
        ),
        ("stream", stream) => {
            let mut content = encode_object(stream, &[(1, "streamId"), (2, "idleTimeoutMs")]);
            for (extension, name) in [(1001, "subscription"), (1002, "delivery")] {
                if let Value::String(text) = &stream[name] {
                    prost::encoding::string::encode(extension, text, &mut content);
                }
            }
            field(number, &content)
        }
        ("error", error) => field(
            number,
            &encode_object(error, &[(1, "message"), (2, "userErrorCode")]),
        ),
        ("data", Value::String(text)) => field(number, &field(1, text.as_bytes())),
        (_, Value::String(text)) => field(number, text.as_bytes()),
        (_, Value::Array(items)) => {
            let fields = if name == "settle" { SETTLE } else { ITEM };
            items
                .iter()
                .flat_map(|item| field(number, &encode_object(item, fields)))
                .collect()
        }
        (_, Value::Object(entries)) => {
            let entries = entries
                .iter()
                .map(|(key, value)| json!({"key": key, "value": value}));
            entries
                .flat_map(|entry| {
                    field(number, &encode_object(&entry, &[(1, "key"), (2, "value")]))
                })
                .collect()
        }
    }
}

/// Decodes a message from the gateway.
pub fn decode(bytes: &[u8]) -> Value {
    let error = |error: Option<Error>| {
        error.map(|Error { name, message }| json!({"name": name, "message": message}))
    };
    let metadata = |entries: Vec<Entry>| {
        (!entries.is_empty()).then(|| {
            entries
                .into_iter()
                .map(|entry| (entry.key, entry.value))
                .collect::<Value>()
        })
    };
    match Downstream::decode(bytes).unwrap() {
        Downstream { ack: Some(ack), .. } => json!({
            "type": "ack", "ackId": ack.ack_id, "success": ack.success, "error": error(ack.error),
            "position": ack.position, "rewound": ack.rewound, "complete": ack.complete,
            "rewoundAfter": ack.rewound_after,
        }),
        Downstream {
            message: Some(message),
            ..
        } => json!({
            "type": "message", "group": message.group, "sequenceId": message.sequence_id,
            "revision": message.revision, "part": message.part, "fromUserId": message.from_user_id,
            "data": message.data.map(|data| data.text), "metadata": metadata(message.metadata),
            "stream": message.stream.map(StreamInfo::into_json),
            "delivery": message.delivery.map(|Delivery { id, subscription, attempt, wait_seconds, position }| json!({
                "id": id, "subscription": subscription, "attempt": attempt, "waitSeconds": wait_seconds,
                "position": position,
            })),
        }),
        Downstream {
            system:
                Some(System {
                    connected: Some(connected),
                    ..
                }),
            ..
        } => json!({
            "connectionId": connected.connection_id, "reconnectionToken": connected.reconnection_token,
            "position": connected.position, "rewound": connected.rewound, "complete": connected.complete,
            "groups": connected.groups, "messageBytesMax": connected.message_bytes_max,
        }),
        Downstream {
            system:
                Some(System {
                    unsubscribed: Some(notice),
                    ..
                }),
            ..
        } => json!({
            "type": "system", "event": "unsubscribed", "subscription": notice.subscription,
            "error": error(notice.error),
        }),
        Downstream {
            system:
                Some(System {
                    renewed: Some(renewed),
                    ..
                }),
            ..
        } => {
            let mut frame = json!({"type": "system", "event": "renewed", "groups": renewed.groups});
            if !renewed.named.is_empty() {
                frame["named"] = json!(renewed.named);
            }
            if renewed.removals > 0 {
                frame["removals"] = json!(renewed.removals);
            }
            if !renewed.interrupted.is_empty() {
                frame["interrupted"] = json!(renewed.interrupted);
            }
            frame
        }
        Downstream {
            system: Some(System {
                ended: Some(ended), ..
            }),
            ..
        } => {
            let executed =
                Vec::from_iter(ended.executed.iter().map(|range| [range.first, range.last]));
            json!({"type": "system", "event": "ended", "knownFrom": ended.known_from, "executed": executed})
        }
        Downstream { pong: Some(()), .. } => json!({"type": "pong"}),
        Downstream {
            response: Some(response),
            ..
        } => json!({
            "type": "invokeResponse", "invocationId": response.invocation_id, "success": response.success,
            "data": response.data.map(|data| data.text), "error": error(response.error),
            "metadata": metadata(response.metadata), "duplicate": response.duplicate.then_some(true),
        }),
        Downstream {
            stream_ack: Some(StreamAck { id, expected }),
            ..
        } => {
            json!({"type": "streamAck", "streamId": id, "expectedSequenceId": expected})
        }
        Downstream {
            stream_nack: Some(StreamNack { id, name, expected }),
            ..
        } => {
            json!({"type": "streamNack", "streamId": id, "name": name, "expectedSequenceId": expected})
        }
        Downstream {
            stream_closed: Some(closed),
            ..
        } => {
            json!({"type": "streamClosed", "streamId": closed.id, "error": error(closed.error)})
        }
        _ => panic!("cannot decode {bytes:02x?}"),
    }
}

#[derive(Message)]
struct Downstream {
    #[prost(message, optional, tag = "1")]
    ack: Option<Ack>,
    #[prost(message, optional, tag = "2")]
    message: Option<DataMessage>,
    #[prost(message, optional, tag = "3")]
    system: Option<System>,
    #[prost(message, optional, tag = "4")]
    pong: Option<()>,
    #[prost(message, optional, tag = "5")]
    response: Option<InvokeResponse>,
    #[prost(message, optional, tag = "6")]
    stream_ack: Option<StreamAck>,
    #[prost(message, optional, tag = "7")]
    stream_nack: Option<StreamNack>,
    #[prost(message, optional, tag = "8")]
    stream_closed: Option<StreamClosed>,
}

#[derive(Message)]
struct Ack {
    #[prost(uint64, tag = "1")]
    ack_id: u64,
    #[prost(bool, tag = "2")]
    success: bool,
    #[prost(message, optional, tag = "3")]
    error: Option<Error>,
    #[prost(string, optional, tag = "1001")]
    position: Option<String>,
    #[prost(uint32, optional, tag = "1002")]
    rewound: Option<u32>,
    #[prost(bool, optional, tag = "1003")]
    complete: Option<bool>,
    #[prost(uint64, optional, tag = "1004")]
    rewound_after: Option<u64>,
}

#[derive(Message)]
struct DataMessage {
    #[prost(string, optional, tag = "2")]
    group: Option<String>,
    #[prost(message, optional, tag = "3")]
    data: Option<Data>,
    #[prost(uint64, optional, tag = "4")]
    sequence_id: Option<u64>,
    #[prost(message, optional, tag = "6")]
    stream: Option<StreamInfo>,
    #[prost(message, repeated, tag = "5")]
    metadata: Vec<Entry>,
    #[prost(uint64, optional, tag = "1001")]
    revision: Option<u64>,
    #[prost(message, optional, tag = "1002")]
    delivery: Option<Delivery>,
    #[prost(uint32, optional, tag = "1003")]
    part: Option<u32>,
    #[prost(string, optional, tag = "1004")]
    from_user_id: Option<String>,
}

#[derive(Message)]
struct Delivery {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    subscription: String,
    #[prost(uint32, tag = "3")]
    attempt: u32,
    #[prost(uint32, tag = "4")]
    wait_seconds: u32,
    #[prost(string, optional, tag = "5")]
    position: Option<String>,
}

#[derive(Message)]
struct System {
    #[prost(message, optional, tag = "1")]
    connected: Option<Connected>,
    #[prost(message, optional, tag = "1001")]
    unsubscribed: Option<Unsubscribed>,
    #[prost(message, optional, tag = "1002")]
    renewed: Option<Renewed>,
    #[prost(message, optional, tag = "1003")]
    ended: Option<Ended>,
}

#[derive(Message)]
struct Ended {
    #[prost(uint64, tag = "1")]
    known_from: u64,
    #[prost(message, repeated, tag = "2")]
    executed: Vec<IdRange>,
}

#[derive(Message)]
struct IdRange {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(uint64, tag = "2")]
    last: u64,
}

#[derive(Message)]
struct Renewed {
    #[prost(string, repeated, tag = "1")]
    groups: Vec<String>,
    #[prost(uint32, tag = "2")]
    removals: u32,
    #[prost(string, repeated, tag = "3")]
    interrupted: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    named: Vec<String>,
}

#[derive(Message)]
struct Unsubscribed {
    #[prost(string, tag = "1")]
    subscription: String,
    #[prost(message, optional, tag = "2")]
    error: Option<Error>,
}

#[derive(Message)]
struct Connected {
    #[prost(string, tag = "1")]
    connection_id: String,
    #[prost(string, tag = "3")]
    reconnection_token: String,
    #[prost(string, optional, tag = "1001")]
    position: Option<String>,
    #[prost(uint32, optional, tag = "1002")]
    rewound: Option<u32>,
    #[prost(bool, optional, tag = "1003")]
    complete: Option<bool>,
    #[prost(string, repeated, tag = "1005")]
    groups: Vec<String>,
    #[prost(uint32, optional, tag = "1006")]
    message_bytes_max: Option<u32>,
}

#[derive(Message)]
struct InvokeResponse {
    #[prost(string, tag = "1")]
    invocation_id: String,
    #[prost(bool, tag = "2")]
    success: bool,
    #[prost(message, optional, tag = "3")]
    data: Option<Data>,
    #[prost(message, optional, tag = "4")]
    error: Option<Error>,
    #[prost(message, repeated, tag = "5")]
    metadata: Vec<Entry>,
    #[prost(bool, tag = "1001")]
    duplicate: bool,
}

#[derive(Message)]
struct Error {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    message: String,
}

#[derive(Message)]
struct Data {
    #[prost(string, tag = "1")]
    text: String,
}

#[derive(Message)]
struct Entry {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct StreamAck {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(uint64, tag = "2")]
    expected: u64,
}

#[derive(Message)]
struct StreamNack {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, tag = "4")]
    expected: u64,
}

#[derive(Message)]
struct StreamClosed {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(message, optional, tag = "2")]
    error: Option<Error>,
}

#[derive(Message)]
struct StreamInfo {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(bool, optional, tag = "3")]
    is_end: Option<bool>,
    #[prost(message, optional, tag = "4")]
    error: Option<StreamError>,
}

#[derive(Message)]
struct StreamError {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(string, optional, tag = "3")]
    code: Option<String>,
}

impl StreamInfo {
    fn into_json(self) -> Value {
        let error = self
            .error
            .map(|e| json!({"name": e.name, "message": e.message, "userErrorCode": e.code}));
        json!({"streamId": self.id, "streamSequenceId": self.number, "endOfStream": self.is_end, "error": error})
    }
}
