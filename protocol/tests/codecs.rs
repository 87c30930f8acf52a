//! Property tests of the codecs: messages round-trip, field order and unknown fields don't matter, and
//! arbitrary input is handled safely. Every kind of frame round-trips with all of its fields in both JSON and protobuf,
//! so the two carry the same facts.

#![allow(
    clippy::unwrap_used,
    reason = "test code outside the test functions themselves"
)]

use bytes::{Bytes, BytesMut};
use oncewire_protocol::wire::limits::{
    EVENT_NAME_CHARS_MAX, GROUP_NAME_UTF16_MAX, TTL_SECONDS_MAX,
};
use oncewire_protocol::wire::{
    AckError, AckId, ConnectionId, Delivery, Downstream, Encoding, ErrorName, EventName, FrameKind,
    GroupName, GroupStateAction, InvokeResponse, Message, MessageDetail, Metadata, MetadataBuilder,
    Outcome, Payload, PayloadKind, PositionFields, ReconnectionToken, RewindOutcome, Sender,
    ServerMessage, Settle, StreamAction, StreamError, StreamId, StreamOptions, StreamPart,
    Tombstone, TransactionMessage, Upstream, UserId, decode_downstream, decode_upstream,
    encode_downstream, encode_message, encode_upstream,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

/// The encodings that can represent every message.
const ENVELOPE_ENCODINGS: [Encoding; 2] = [Encoding::Json, Encoding::Protobuf];
const ENCODINGS: [Encoding; 3] = [Encoding::Json, Encoding::Protobuf, Encoding::Raw];

proptest! {
    #[test]
    fn requests_round_trip(request in upstream()) {
        for encoding in ENVELOPE_ENCODINGS {
            let frame = encode_upstream(encoding, &request);
            prop_assert_eq!(decode_upstream(encoding, kind(encoding), &frame), Ok(request.clone()));
        }
    }

    #[test]
    fn control_messages_round_trip(message in downstream()) {
        for encoding in ENVELOPE_ENCODINGS {
            let mut sent = BytesMut::new();
            encode_downstream(encoding, &message, &mut sent);
            let received = decode_downstream(encoding, kind(encoding), &frame_payload(&sent));
            prop_assert_eq!(received, Ok(ServerMessage::Control(message.clone())));
        }
    }

    #[test]
    fn messages_round_trip_with_their_sequence_id(message in message(), sequence_id in option::of(any::<u64>())) {
        for encoding in ENVELOPE_ENCODINGS {
            let body = encode_message(encoding, &message);
            let mut sent = BytesMut::from(&b"earlier frames"[..]);
            body.write_message(sequence_id, &mut sent);
            let sent = sent.split_off(b"earlier frames".len());
            let received = decode_downstream(encoding, kind(encoding), &frame_payload(&sent));
            let message = message.clone();
            prop_assert_eq!(received, Ok(ServerMessage::Message { message, sequence_id }));
        }
    }

    #[test]
    fn raw_receivers_get_the_payload_alone(message in message(), sequence_id in option::of(any::<u64>())) {
        let mut sent = BytesMut::new();
        encode_message(Encoding::Raw, &message).write_message(sequence_id, &mut sent);
        prop_assert_eq!(frame_payload(&sent), message.payload.bytes);
        let is_text = matches!(message.payload.kind, PayloadKind::Text | PayloadKind::Json);
        prop_assert_eq!(sent[0] & 0xF, if is_text { 1 } else { 2 });
    }

    #[test]
    fn property_order_and_unknown_properties_do_not_affect_decoding(
        request in upstream(),
        unknown in vec(("[a-zA-Z]{0,3}[XYZ]", json()), 0..4),
        order in any::<u64>(),
    ) {
        let text = encode_upstream(Encoding::Json, &request);
        let mut properties = properties_of(std::str::from_utf8(&text).unwrap());
        properties.extend(unknown);
        properties.sort_by_key(|(name, _)| shuffle_key(name, order));
        let body: Vec<_> = properties.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
        let frame = Bytes::from(format!("{{{}}}", body.join(",")));
        prop_assert_eq!(decode_upstream(Encoding::Json, FrameKind::Text, &frame), Ok(request));
    }

    #[test]
    fn any_bytes_are_decoded_or_refused(bytes in vec(any::<u8>(), 0..200)) {
        let bytes = Bytes::from(bytes);
        for encoding in ENCODINGS {
            for kind in [FrameKind::Text, FrameKind::Binary] {
                let _ = decode_upstream(encoding, kind, &bytes);
                let _ = decode_downstream(encoding, kind, &bytes);
            }
        }
    }

    #[test]
    fn corrupted_requests_are_refused_or_round_trip(
        request in upstream(),
        damage in vec(damage(), 1..6),
    ) {
        for encoding in ENVELOPE_ENCODINGS {
            let frame = apply_damage(&encode_upstream(encoding, &request), &damage);
            if let Ok(other) = decode_upstream(encoding, kind(encoding), &frame) {
                let reencoded = encode_upstream(encoding, &other);
                prop_assert_eq!(decode_upstream(encoding, kind(encoding), &reencoded), Ok(other));
            }
        }
    }

    #[test]
    fn corrupted_messages_are_refused_or_round_trip(
        message in message(),
        sequence_id in option::of(any::<u64>()),
        damage in vec(damage(), 1..6),
    ) {
        for encoding in ENVELOPE_ENCODINGS {
            let mut sent = BytesMut::new();
            encode_message(encoding, &message).write_message(sequence_id, &mut sent);
            let frame = apply_damage(&frame_payload(&sent), &damage);
            let received = decode_downstream(encoding, kind(encoding), &frame);
            if let Ok(ServerMessage::Message { message, sequence_id }) = &received {
                let mut reencoded = BytesMut::new();
                encode_message(encoding, message).write_message(*sequence_id, &mut reencoded);
                prop_assert_eq!(decode_downstream(encoding, kind(encoding), &frame_payload(&reencoded)), received);
            }
        }
    }
}

fn kind(encoding: Encoding) -> FrameKind {
    match encoding {
        Encoding::Json | Encoding::Raw => FrameKind::Text,
        Encoding::Protobuf => FrameKind::Binary,
    }
}

/// Reassembles the payload of one message from its frames.
fn frame_payload(mut sent: &[u8]) -> Bytes {
    let mut message = BytesMut::new();
    loop {
        let (header_bytes, payload_bytes) = match sent[1] {
            126 => (4, usize::from(u16::from_be_bytes([sent[2], sent[3]]))),
            127 => (
                10,
                u64::from_be_bytes(sent[2..10].try_into().unwrap()) as usize,
            ),
            short => (2, usize::from(short)),
        };
        let (frame, rest) = sent.split_at(header_bytes + payload_bytes);
        message.extend_from_slice(&frame[header_bytes..]);
        if frame[0] & 0x80 != 0 {
            assert!(rest.is_empty(), "nothing follows the last frame");
            return message.freeze();
        }
        sent = rest;
    }
}

fn properties_of(object: &str) -> Vec<(String, String)> {
    let properties: std::collections::BTreeMap<String, Box<serde_json::value::RawValue>> =
        serde_json::from_str(object).unwrap();
    properties
        .into_iter()
        .map(|(name, value)| (name, value.get().to_owned()))
        .collect()
}

/// Returns a sort key that orders names differently for each seed.
fn shuffle_key(name: &str, seed: u64) -> u64 {
    name.bytes().fold(seed, |hash, byte| {
        (hash ^ u64::from(byte))
            .wrapping_mul(0x0000_0100_0000_01b3)
            .rotate_left(23)
    })
}

#[derive(Debug, Clone)]
enum Damage {
    Replace(Index, u8),
    Insert(Index, &'static str),
    Remove(Index, usize),
    Repeat(Index, usize),
}

fn damage() -> impl Strategy<Value = Damage> {
    let piece = select(vec![
        "\"",
        "\\",
        "{",
        "}",
        "[",
        "]",
        ",",
        ":",
        "null",
        "0",
        "-",
        "1e9",
        " ",
        "\u{0}",
        "é",
        "\\u0061",
        "\\ud800",
        "\"type\":",
        "\"ack\"",
        "\"data\":null,",
        "\"group\":\"\",",
        "true",
    ]);
    prop_oneof![
        (any::<Index>(), any::<u8>()).prop_map(|(position, byte)| Damage::Replace(position, byte)),
        (any::<Index>(), piece).prop_map(|(position, piece)| Damage::Insert(position, piece)),
        (any::<Index>(), 1..20_usize)
            .prop_map(|(position, length)| Damage::Remove(position, length)),
        (any::<Index>(), 1..40_usize)
            .prop_map(|(position, length)| Damage::Repeat(position, length)),
    ]
}

fn apply_damage(frame: &[u8], damages: &[Damage]) -> Bytes {
    let mut bytes = frame.to_vec();
    for damage in damages {
        if bytes.is_empty() {
            break;
        }
        let range_end = |position: usize, length: usize| (position + length).min(bytes.len());
        match damage {
            Damage::Replace(position, byte) => {
                let position = position.index(bytes.len());
                bytes[position] = *byte;
            }
            Damage::Insert(position, piece) => {
                let position = position.index(bytes.len());
                bytes.splice(position..position, piece.bytes());
            }
            Damage::Remove(position, length) => {
                let position = position.index(bytes.len());
                bytes.drain(position..range_end(position, *length));
            }
            Damage::Repeat(position, length) => {
                let position = position.index(bytes.len());
                let part = bytes[position..range_end(position, *length)].to_vec();
                bytes.splice(position..position, part);
            }
        }
    }
    bytes.into()
}

fn group_state_action() -> impl Strategy<Value = GroupStateAction> {
    let entries = proptest::collection::btree_map(".{0,8}", ".{0,8}", 0..3);
    prop_oneof![
        entries.prop_map(GroupStateAction::set),
        Just(GroupStateAction::Set(None)),
        Just(GroupStateAction::SetInvalid),
        Just(GroupStateAction::Subscribe),
        Just(GroupStateAction::Unsubscribe),
    ]
}

fn group() -> impl Strategy<Value = GroupName> {
    prop_oneof![any::<String>(), Just("g".repeat(GROUP_NAME_UTF16_MAX))]
        .prop_filter_map("a blank group", |name| GroupName::new(&name).ok())
}

fn event() -> impl Strategy<Value = EventName> {
    prop_oneof![
        "[a-zA-Z][a-zA-Z0-9_.-]{0,20}",
        Just("e".repeat(EVENT_NAME_CHARS_MAX))
    ]
    .prop_map(|name| EventName::new(&name).unwrap())
}

fn user() -> impl Strategy<Value = Option<UserId>> {
    option::of("\\PC{1,20}").prop_map(|user| user.map(|id| UserId::new(&id)))
}

fn operation_id() -> impl Strategy<Value = String> {
    prop_oneof!["[0-9]{1,4}", "\\PC{1,30}"]
}

fn ack_id() -> impl Strategy<Value = Option<AckId>> {
    option::of(prop_oneof![any::<AckId>(), 0..100_u64, Just(AckId::MAX)])
}

fn metadata() -> impl Strategy<Value = Metadata> {
    vec(
        ("[!#$%&'*+.^_`|~0-9A-Za-z-]{1,20}", "[\\x00-\\x7f]{0,20}"),
        0..4,
    )
    .prop_map(|entries| {
        let mut metadata = MetadataBuilder::default();
        for (key, value) in entries {
            // Duplicate keys are ignored.
            let _ = metadata.insert(&key, &value);
        }
        metadata.build()
    })
}

/// Generates JSON text other than `null`, with whitespace and spellings that re-serializing would change.
fn json() -> impl Strategy<Value = String> {
    let leaf = prop_oneof![
        select(vec![
            "true",
            "false",
            "0",
            "-0.0",
            "1E+5",
            "12345678901234567890123",
            "\"\\ud800\\/\"",
            "[ ]",
            "{ }"
        ])
        .prop_map(str::to_owned),
        any::<String>().prop_map(|text| serde_json::to_string(&text).unwrap()),
    ];
    leaf.prop_recursive(4, 32, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(|items| format!("[{}]", items.join(" , "))),
            vec(inner, 0..4).prop_map(|items| {
                let entries: Vec<_> = items
                    .iter()
                    .map(|item| format!("\"same key\" :\t{item}"))
                    .collect();
                format!("{{\n{}}}", entries.join(","))
            }),
        ]
    })
}

fn payload() -> impl Strategy<Value = Payload> {
    prop_oneof![
        any::<String>().prop_map(|text| (PayloadKind::Text, Bytes::from(text))),
        json().prop_map(|text| (PayloadKind::Json, Bytes::from(text))),
        vec(any::<u8>(), 0..100).prop_map(|bytes| (PayloadKind::Binary, Bytes::from(bytes))),
        (5000..70_000_usize).prop_map(|bytes| (PayloadKind::Text, Bytes::from("x".repeat(bytes)))),
        Just((
            PayloadKind::Any,
            Bytes::from_static(b"\x0a\x01a\x12\x02\x08\x01")
        )),
    ]
    .prop_map(|(kind, bytes)| Payload { kind, bytes })
}

fn transaction_message() -> impl Strategy<Value = TransactionMessage> {
    (
        group(),
        payload(),
        metadata(),
        any::<bool>(),
        0..=TTL_SECONDS_MAX as u16,
    )
        .prop_map(
            |(group, payload, metadata, no_echo, ttl_seconds)| TransactionMessage {
                group,
                payload,
                metadata,
                no_echo,
                ttl_seconds,
            },
        )
}

fn upstream() -> impl Strategy<Value = Upstream> {
    prop_oneof![
        (group(), ack_id(), metadata()).prop_map(|(group, ack_id, metadata)| Upstream::JoinGroup {
            group,
            ack_id,
            rewind: None,
            metadata,
        }),
        (group(), ack_id()).prop_map(|(group, ack_id)| Upstream::LeaveGroup { group, ack_id }),
        (
            group(),
            payload(),
            metadata(),
            ack_id(),
            any::<bool>(),
            0..=TTL_SECONDS_MAX as u16
        )
            .prop_map(|(group, payload, metadata, ack_id, no_echo, ttl_seconds)| {
                Upstream::SendToGroup {
                    group,
                    payload,
                    metadata,
                    ack_id,
                    no_echo,
                    ttl_seconds,
                    age_seconds: 0,
                    is_latest: false,
                }
            }),
        (event(), payload(), metadata(), ack_id()).prop_map(
            |(event, payload, metadata, ack_id)| {
                Upstream::Event {
                    event,
                    payload,
                    metadata,
                    ack_id,
                }
            }
        ),
        any::<u64>().prop_map(|sequence_id| Upstream::SequenceAck { sequence_id }),
        Just(Upstream::Ping),
        (
            vec(transaction_message(), 0..4),
            option::of(any::<u64>()),
            vec(settle(), 0..3),
            ack_id()
        )
            .prop_map(|(messages, sequence_id, settlements, ack_id)| {
                Upstream::Transaction {
                    messages,
                    sequence_id,
                    settlements,
                    ack_id,
                }
            }),
        (operation_id(), event(), option::of(payload()), metadata()).prop_map(
            |(invocation_id, event, payload, metadata)| Upstream::Invoke {
                invocation_id,
                event,
                payload,
                metadata
            }
        ),
        operation_id().prop_map(|invocation_id| Upstream::CancelInvocation { invocation_id }),
        stream_request(),
        worker_request(),
        (group(), group_state_action(), ack_id()).prop_map(|(group, action, ack_id)| {
            Upstream::GroupState {
                group,
                action,
                ack_id,
            }
        }),
    ]
}

fn settle() -> impl Strategy<Value = Settle> {
    (
        any::<String>(),
        any::<String>(),
        select(Outcome::ALL.to_vec()),
        option::of(any::<u32>()),
        option::of(any::<String>()),
    )
        .prop_map(
            |(subscription, delivery, outcome, delay_seconds, reason)| Settle {
                subscription,
                delivery,
                outcome,
                delay_seconds,
                reason,
            },
        )
}

fn worker_request() -> impl Strategy<Value = Upstream> {
    prop_oneof![
        (any::<(String, u32, Option<String>)>(), ack_id()).prop_map(
            |((subscription, credit, worker), ack_id)| {
                Upstream::Subscribe {
                    subscription,
                    credit,
                    worker,
                    ack_id,
                }
            }
        ),
        (any::<String>(), ack_id()).prop_map(|(subscription, ack_id)| Upstream::Unsubscribe {
            subscription,
            ack_id
        }),
        (settle(), ack_id()).prop_map(|(settle, ack_id)| Upstream::Settle { settle, ack_id }),
    ]
}

fn stream_id() -> impl Strategy<Value = StreamId> {
    operation_id().prop_map(|id| StreamId::new(&id))
}

fn user_error() -> impl Strategy<Value = StreamError> {
    (any::<String>(), option::of(any::<String>())).prop_map(|(message, user_error_code)| {
        StreamError {
            name: ErrorName::UserError,
            message,
            user_error_code,
        }
    })
}

fn stream_request() -> impl Strategy<Value = Upstream> {
    let start = (group(), any::<bool>(), 0..=300u16, metadata(), any::<u32>()).prop_map(
        |(group, no_echo, ttl_seconds, metadata, idle_timeout_ms)| {
            StreamAction::Start(Box::new(StreamOptions {
                group,
                no_echo,
                ttl_seconds,
                metadata,
                idle_timeout_ms,
                lease: None,
            }))
        },
    );
    let steps = prop_oneof![
        (start, ack_id()),
        (Just(StreamAction::UnsupportedStart), ack_id()),
        (any::<u64>(), payload())
            .prop_map(|(number, payload)| (StreamAction::Part { number, payload }, None)),
        Just((StreamAction::KeepAlive, None)),
        option::of(user_error()).prop_map(|error| (StreamAction::End(error.map(Box::new)), None)),
    ];
    (stream_id(), steps).prop_map(|(stream_id, (action, ack_id))| Upstream::Stream {
        stream_id,
        action,
        ack_id,
    })
}

fn detail() -> impl Strategy<Value = MessageDetail> {
    let part = (
        stream_id(),
        any::<u64>(),
        any::<bool>(),
        option::of(user_error()),
        1..3u32,
        any::<Option<u64>>(),
    )
        .prop_map(
            |(stream_id, number, is_end, error, parts, lease)| StreamPart {
                stream_id,
                number,
                is_end,
                error,
                parts,
                lease,
            },
        );
    let delivery = any::<(String, String, u32, u32, Option<String>)>().prop_map(
        |(id, subscription, attempt, wait_seconds, position)| Delivery {
            id,
            subscription,
            attempt,
            wait_seconds,
            position,
        },
    );
    prop_oneof![
        part.prop_map(MessageDetail::Stream),
        delivery.prop_map(MessageDetail::Delivery)
    ]
}

fn ack_error() -> impl Strategy<Value = AckError> {
    let name = select(vec![
        ErrorName::Duplicate,
        ErrorName::Forbidden,
        ErrorName::InternalServerError,
        ErrorName::PayloadMismatch,
        ErrorName::AlreadyUsed,
        ErrorName::BadRequest,
        ErrorName::Stale,
        ErrorName::NotFound,
        ErrorName::NotKept,
        ErrorName::Expired,
        ErrorName::Cancelled,
        ErrorName::Compacted,
        ErrorName::StreamNotFound,
        ErrorName::InvalidSequenceId,
        ErrorName::IdleTimeout,
    ]);
    (name, any::<String>()).prop_map(|(name, message)| AckError { name, message })
}

/// Protobuf can't tell an empty list from none, and both mean the same. So this never gives an empty one.
fn named_groups() -> impl Strategy<Value = Option<Vec<GroupName>>> {
    option::of(vec(group(), 1..3))
}

fn position_fields(
    after: impl Strategy<Value = Option<u64>>,
) -> impl Strategy<Value = Option<Box<PositionFields>>> {
    let outcome = (any::<u32>(), any::<bool>(), after).prop_map(|(rewound, is_complete, after)| {
        RewindOutcome {
            rewound,
            is_complete,
            after,
        }
    });
    let fields = (any::<String>(), option::of(outcome))
        .prop_map(|(position, rewind)| Box::new(PositionFields { position, rewind }));
    option::of(fields)
}

fn connected() -> impl Strategy<Value = Downstream> {
    let identity = (any::<String>(), user(), option::of(any::<String>()));
    let limit = option::of(any::<u32>());
    (identity, position_fields(Just(None)), limit, named_groups()).prop_map(
        |((id, user_id, token), position, message_bytes_max, groups)| Downstream::Connected {
            connection_id: ConnectionId::new(&id),
            user_id,
            reconnection_token: token.map(ReconnectionToken),
            position,
            message_bytes_max,
            groups,
        },
    )
}

fn renewed() -> impl Strategy<Value = Downstream> {
    let removals = prop_oneof![Just(0), any::<u32>()];
    (
        vec(group(), 0..3),
        named_groups(),
        removals,
        vec(group(), 0..3),
    )
        .prop_map(
            |(groups, named, removals, interrupted)| Downstream::Renewed {
                groups,
                named,
                removals,
                interrupted,
            },
        )
}

fn ended() -> impl Strategy<Value = Downstream> {
    (any::<AckId>(), vec(1..1_000_u64, 0..4)).prop_map(|(known_from, lengths)| {
        let mut executed = Vec::new();
        let mut first = 1;
        for length in lengths {
            executed.push(first..=first + length - 1);
            first += length + 1;
        }
        Downstream::Ended(Tombstone {
            known_from,
            executed,
        })
    })
}

fn notice() -> impl Strategy<Value = Downstream> {
    (vec(group(), 1..4), any::<u64>(), any::<bool>()).prop_map(|(groups, revision, is_addition)| {
        if is_addition {
            Downstream::Added { groups, revision }
        } else {
            Downstream::Removed { groups, revision }
        }
    })
}

fn ack() -> impl Strategy<Value = Downstream> {
    let position = position_fields(option::of(any::<u64>()));
    (any::<AckId>(), option::of(ack_error()), position).prop_map(|(ack_id, error, position)| {
        Downstream::Ack {
            ack_id,
            error,
            position,
        }
    })
}

fn downstream() -> impl Strategy<Value = Downstream> {
    prop_oneof![
        connected(),
        notice(),
        renewed(),
        ended(),
        ack(),
        any::<String>().prop_map(|message| Downstream::Disconnected { message }),
        (any::<String>(), ack_error()).prop_map(|(subscription, error)| Downstream::Unsubscribed {
            subscription,
            error
        }),
        Just(Downstream::Pong),
        (
            operation_id(),
            option::of(payload()),
            metadata(),
            any::<bool>()
        )
            .prop_map(|(invocation_id, payload, metadata, is_duplicate)| {
                let response = InvokeResponse {
                    invocation_id,
                    payload,
                    metadata,
                    is_duplicate,
                };
                Downstream::InvokeResponse(Box::new(response))
            }),
        (operation_id(), ack_error()).prop_map(|(invocation_id, error)| Downstream::InvokeFailed {
            invocation_id,
            error
        }),
        (stream_id(), any::<u64>()).prop_map(|(stream_id, next_number)| Downstream::StreamAck {
            stream_id,
            next_number
        }),
        (stream_id(), any::<u64>(), ack_error()).prop_map(|(stream_id, next_number, error)| {
            Downstream::StreamNack {
                stream_id,
                next_number,
                error,
            }
        }),
        (stream_id(), option::of(ack_error()))
            .prop_map(|(stream_id, error)| Downstream::StreamClosed { stream_id, error }),
    ]
}

fn message() -> impl Strategy<Value = Message> {
    let sender = prop_oneof![
        (group(), user()).prop_map(|(group, user_id)| Sender::Group { group, user_id }),
        Just(Sender::Server),
    ];
    (
        sender,
        payload(),
        metadata(),
        option::of(detail().prop_map(Box::new)),
        option::of(any::<u64>()),
        prop_oneof![Just(0), any::<u32>()],
    )
        .prop_map(
            |(sender, payload, metadata, detail, revision, part)| Message {
                detail,
                revision,
                part,
                ..Message::new(sender, payload, metadata)
            },
        )
}
