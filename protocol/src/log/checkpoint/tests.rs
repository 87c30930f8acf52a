use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::chunk::BootTable;
use super::*;
use crate::log::{
    AckKey, BootId, DeliveryCounts, Disconnected, EndReason, EventId, EventSubject, Fingerprint,
    HandlerState, NodeName, Ownership, ProducerEpoch, RequestDigest, RulesCheckpoint,
    SessionIdentity, Time, generated as stored,
};
use crate::wire::{
    GroupName, Message, MetadataBuilder, Payload, PayloadKind, Sender, Subprotocol, Upstream,
    UserId,
};

proptest! {
    #[test]
    fn chunks_round_trip(sessions in vec(session(), 0..4), pending_notifications in vec(disconnected_event(), 0..2)) {
        let chunk = ChunkCheckpoint { sessions, pending_notifications, ..Default::default() };
        prop_assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));
    }

    #[test]
    fn hub_parts_round_trip(hub in hub(), applied in any::<u64>()) {
        prop_assert_eq!(HubCheckpoint::decode(hub.encode(Offset(applied)), Offset(applied)), Ok(hub));
    }

    #[test]
    fn messages_round_trip_without_copying_the_payload(message in message()) {
        let stored = message.encode();
        let read = MessageCheckpoint::decode(stored.clone()).unwrap();
        let payload = &read.message.payload.bytes;
        prop_assert!(payload.is_empty() || stored.as_ptr_range().contains(&payload.as_ptr()));
        prop_assert_eq!(read, message);
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(mut bytes in vec(any::<u8>(), 0..200), has_valid_version in any::<bool>()) {
        if let Some(version) = bytes.first_mut().filter(|_| has_valid_version) {
            *version = 1;
        }
        let stored = Bytes::from(bytes);
        if let Ok(chunk) = ChunkCheckpoint::decode(stored.clone()) {
            prop_assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));
        }
        if let Ok(message) = MessageCheckpoint::decode(stored.clone()) {
            prop_assert_eq!(MessageCheckpoint::decode(message.encode()), Ok(message));
        }
        prop_assert!(HubCheckpoint::decode(stored, Offset(7)).is_err(), "too short to list every chunk");
    }

    #[test]
    fn decoding_a_corrupted_chunk_never_panics(
        session in session(),
        at in any::<prop::sample::Index>(),
        flipped in 1u8..,
    ) {
        let mut stored = ChunkCheckpoint { sessions: vec![session], ..Default::default() }.encode().to_vec();
        let at = at.index(stored.len());
        stored[at] ^= flipped;
        let version = stored[0];
        let read = ChunkCheckpoint::decode(stored.into());
        if !(1..=CHECKPOINT_VERSION).contains(&version) {
            prop_assert_eq!(read, Err(CheckpointError::UnknownVersion(version)));
        } else if let Ok(read) = read {
            prop_assert_eq!(ChunkCheckpoint::decode(read.encode()), Ok(read));
        }
    }
}

fn group() -> impl Strategy<Value = GroupName> {
    select(vec!["a", "gruppe-ü", "*"]).prop_map(|name| GroupName::new(name).unwrap())
}

fn rules() -> impl Strategy<Value = PermissionRulesCheckpoint> {
    (
        any::<bool>(),
        vec("[a-z*?.]{1,9}", 0..3),
        vec(group(), 0..3),
        vec(group(), 0..3),
    )
        .prop_map(
            |(allows_all, patterns, allowed, denied)| PermissionRulesCheckpoint {
                allows_all,
                patterns,
                allowed,
                denied,
            },
        )
}

fn session() -> impl Strategy<Value = SessionCheckpoint> {
    let subprotocol = select(vec![
        Subprotocol::Json,
        Subprotocol::JsonReliable,
        Subprotocol::Raw,
        Subprotocol::Protobuf,
        Subprotocol::ProtobufReliable,
    ]);
    let end_reason = option::of(select(vec![
        EndReason::ClientClosed,
        EndReason::ProtocolViolation,
        EndReason::OutboxFull,
        EndReason::Expired,
        EndReason::Evicted,
        EndReason::ClosedByApplication,
        EndReason::Stopped,
    ]));
    let identity = (
        any::<String>(),
        option::of(any::<String>()),
        subprotocol,
        end_reason,
    );
    let ack_ids = vec((any::<u64>(), any::<u64>()), 0..5);
    let messages = vec(
        (
            1u64..1 << 40,
            any::<u64>(),
            prop_oneof![Just(0u32), any::<u32>()],
        ),
        0..6,
    );
    let opened_offset = prop_oneof![Just(0), any::<u64>()].prop_map(Offset);
    let rules = (rules(), rules());
    (
        identity,
        rules,
        vec(group(), 0..3),
        ack_ids,
        messages,
        (any::<(u32, u32, u64)>(), opened_offset, ownership()),
        handler_fields(),
    )
        .prop_map(
            |(
                (id, user_id, subprotocol, end_reason),
                (join_leave, send),
                groups,
                ack_ids,
                messages,
                (numbers, opened_offset, ownership),
                handler_fields,
            )| {
                let (state, custom_subprotocol, boots) = handler_fields;
                let mut last = 0;
                let unacknowledged = messages.into_iter().map(|(step, offset, part)| {
                    last += step;
                    (
                        last,
                        MessageRef {
                            offset: Offset(offset),
                            part,
                        },
                    )
                });
                let unacknowledged: Vec<_> = unacknowledged.collect();
                let executed = ack_ids.into_iter().map(|(ack_id, group_number)| {
                    let group = GroupName::new(&format!("g{group_number}")).unwrap();
                    let fingerprint = Fingerprint::of(&Upstream::JoinGroup {
                        group,
                        ack_id: None,
                        rewind: None,
                    });
                    AckKey {
                        ack_id,
                        fingerprint,
                    }
                });
                let (deliveries, retention_seconds, payload_bytes) = numbers;
                SessionCheckpoint {
                    has_revision: Vec::new(),
                    receipts: ReceiptsCheckpoint::default(),
                    identity: SessionIdentity {
                        connection_id: ConnectionId::new(&id),
                        user_id: user_id.as_deref().map(UserId::new),
                        subprotocol,
                        custom_subprotocol,
                    },
                    join_leave,
                    subscription_roles: Vec::new(),
                    send,
                    groups,
                    ack_window_size: 5,
                    executed_acks: executed.collect(),
                    retention_seconds,
                    sequence_ids: SequenceIdsCheckpoint {
                        last,
                        deliveries,
                        payload_bytes,
                    },
                    unacknowledged,
                    end_reason,
                    state,
                    boot_count: boots,
                    opened_offset,
                    ownership,
                    counts: Default::default(),
                    invocations: Default::default(),
                    producer: None,
                    responses: Default::default(),
                    unconfirmed: Default::default(),
                    ended_streams: Vec::new(),
                    token_expiry: None,
                }
            },
        )
}

/// Uses few boots, so that sessions share them.
fn ownership() -> impl Strategy<Value = Ownership> {
    // `None` stands for a boot that is gone.
    let boot = || (0u128..3).prop_map(|boot| Some(BootId(boot << 100)).filter(|_| boot > 0));
    (boot(), boot(), any::<u64>(), any::<u64>()).prop_map(
        |(holder, owner, attach_offset, since)| Ownership {
            holder,
            attach_offset: Offset(attach_offset),
            owner,
            owner_since: Offset(since),
        },
    )
}

/// Generates the connection state, custom subprotocol and boot count. The first two are mostly absent.
fn handler_fields() -> impl Strategy<Value = (Option<HandlerState>, Option<String>, u32)> {
    let state = option::weighted(0.2, vec(any::<u8>(), 0..9))
        .prop_map(|state| state.map(|s| HandlerState(s.into())));
    (
        state,
        option::weighted(0.1, any::<String>()),
        0..=EventId::BOOTS_MAX,
    )
}

fn disconnected_event() -> impl Strategy<Value = Disconnected> {
    (session(), any::<u64>(), any::<u64>(), any::<String>()).prop_map(
        |(session, number, time, reason)| Disconnected {
            subject: EventSubject {
                identity: SessionIdentity {
                    connection_id: session.identity.connection_id,
                    user_id: session.identity.user_id,
                    subprotocol: session.identity.subprotocol,
                    custom_subprotocol: session.identity.custom_subprotocol,
                },
                state: session.state,
            },
            number,
            time: Time(time),
            reason,
        },
    )
}

fn hub() -> impl Strategy<Value = HubCheckpoint> {
    let proposer = (any::<u128>(), any::<u64>(), vec(any::<u64>(), 0..4)).prop_map(
        |(boot, resolved_below, counters)| AppliedAppends {
            boot: BootId(boot),
            resolved_below,
            counters,
        },
    );
    let chunk_offsets = vec(any::<u64>().prop_map(Offset), usize::from(CHUNKS));
    let numbers = || any::<(u64, u64)>().prop_map(|(first, next)| RequestRange { first, next });
    let requests = (numbers(), numbers(), option::of(any::<u64>())).prop_map(
        |(plain, repeatable, evicted_first_sent_at)| RequestsCheckpoint {
            plain,
            repeatable,
            evicted_first_sent_at,
            message_ids: Default::default(),
            downtime_ms: 0,
        },
    );
    let parts = (
        any::<u64>(),
        vec(proposer, 0..3),
        requests,
        chunk_offsets,
        vec(node(), 0..3),
    );
    parts.prop_map(
        |(time, proposers, requests, chunk_offsets, nodes)| HubCheckpoint {
            subscriptions: Vec::new(),
            history: HistoryCheckpoint::default(),
            chunk_hashes: (0..u64::from(CHUNKS))
                .filter(|_| !nodes.is_empty())
                .collect(),
            time: Time(time),
            proposers,
            requests,
            chunk_offsets,
            nodes,
            suspended_groups: Vec::new(),
            counts: Default::default(),
            producers: Default::default(),
            retained_log: None,
            open_streams: Vec::new(),
            rules: None,
        },
    )
}

fn node() -> impl Strategy<Value = NodeCheckpoint> {
    (
        "[a-z0-9.-]{1,20}",
        any::<u128>(),
        any::<(u64, u64, bool)>(),
        1u8..,
    )
        .prop_map(
            |(name, boot, (since, changed, is_live), record_version)| NodeCheckpoint {
                name: NodeName::new(&name).unwrap(),
                boot: BootId(boot),
                joined_offset: Offset(since),
                changed_offset: Offset(changed),
                is_live,
                record_version,
            },
        )
}

fn message() -> impl Strategy<Value = MessageCheckpoint> {
    let sender = prop_oneof![
        Just(Sender::Server),
        (group(), option::of(any::<String>())).prop_map(|(group, user)| Sender::Group {
            group,
            user_id: user.as_deref().map(UserId::new)
        }),
    ];
    let kinds = vec![
        PayloadKind::Text,
        PayloadKind::Json,
        PayloadKind::Binary,
        PayloadKind::Any,
    ];
    let metadata = vec("[a-z]{1,8}", 0..3).prop_map(|keys| {
        let mut metadata = MetadataBuilder::default();
        // A duplicate key is refused, and the first entry stays.
        for key in &keys {
            let _ = metadata.insert(key, "value");
        }
        metadata.build()
    });
    let expires_at = option::of(any::<u64>().prop_map(Time));
    (
        sender,
        select(kinds),
        vec(any::<u8>(), 0..40),
        metadata,
        expires_at,
    )
        .prop_map(|(sender, kind, bytes, metadata, expires_at)| {
            let payload = Payload {
                kind,
                bytes: bytes.into(),
            };
            MessageCheckpoint {
                message: Message::new(sender, payload, metadata),
                expires_at,
            }
        })
}

/// Compares an encoded session with bytes written by hand from `log.proto`.
#[test]
fn session_encoding_is_stable() {
    let group = |name: &str| GroupName::new(name).unwrap();
    let session = SessionCheckpoint {
        token_expiry: None,
        has_revision: Vec::new(),
        receipts: ReceiptsCheckpoint::default(),
        identity: SessionIdentity {
            connection_id: ConnectionId::new("c1"),
            user_id: Some(UserId::new("u")),
            subprotocol: Subprotocol::JsonReliable,
            custom_subprotocol: None,
        },
        subscription_roles: Vec::new(),
        join_leave: PermissionRulesCheckpoint {
            allows_all: true,
            denied: vec![group("x")],
            ..PermissionRulesCheckpoint::default()
        },
        send: PermissionRulesCheckpoint::default(),
        groups: vec![group("g")],
        ack_window_size: 3,
        executed_acks: [(5, 1), (4, 2)]
            .map(|(ack_id, stored)| AckKey {
                ack_id,
                fingerprint: Fingerprint::from_stored(stored),
            })
            .to_vec(),
        retention_seconds: 60,
        sequence_ids: SequenceIdsCheckpoint {
            last: 9,
            deliveries: 9,
            payload_bytes: 300,
        },
        unacknowledged: [(8, 1000, 0), (9, 1001, 1)]
            .map(|(id, offset, part)| {
                (
                    id,
                    MessageRef {
                        offset: Offset(offset),
                        part,
                    },
                )
            })
            .to_vec(),
        end_reason: Some(EndReason::Evicted),
        state: None,
        boot_count: 0,
        opened_offset: Offset(300),
        ownership: Ownership::new(BootId(5), Offset(301)),
        counts: Default::default(),
        invocations: Default::default(),
        producer: None,
        responses: Default::default(),
        unconfirmed: Default::default(),
        ended_streams: Vec::new(),
    };
    let fields: [&[u8]; 18] = [
        &[0x0a, 2, b'c', b'1'],
        &[0x12, 1, b'u'],
        &[0x18, 2],
        &[0x22, 5, 0x08, 1, 0x22, 1, b'x'],
        &[0x32, 1, b'g'],
        &[0x38, 3],
        // Zigzag: 5, then 1 less.
        &[0x42, 2, 10, 1],
        &[0x4a, 16, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0],
        &[0x50, 60],
        &[0x58, 9],
        &[0x60, 9],
        &[0x68, 0xac, 0x02],
        &[0x72, 2, 8, 1],
        &[0x7a, 3, 0xe8, 0x07, 1],
        &[0x82, 0x01, 2, 0, 1],
        &[0x88, 0x01, 5],
        &[0xa8, 0x01, 0xac, 0x02],
        &[0xb8, 0x01, 0xad, 0x02],
    ];
    let boots = [0x1a, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5];
    let fields = fields.concat();
    let expected = [&[1, 0x0a, fields.len() as u8][..], &fields, &boots].concat();
    assert_eq!(
        ChunkCheckpoint {
            sessions: vec![session],
            ..Default::default()
        }
        .encode(),
        expected
    );
}

#[test]
fn an_unknown_version_is_rejected() {
    for version in (0..=u8::MAX).filter(|version| !(1..=CHECKPOINT_VERSION).contains(version)) {
        let unknown = Err(CheckpointError::UnknownVersion(version));
        let stored = Bytes::copy_from_slice(&[version]);
        assert_eq!(ChunkCheckpoint::decode(stored.clone()), unknown);
        assert_eq!(
            MessageCheckpoint::decode(stored).map(|_| ChunkCheckpoint::default()),
            unknown
        );
    }
}

#[test]
fn inconsistent_checkpoints_are_rejected() {
    let base = stored::Session {
        subprotocol: 2,
        ack_window_size: 1,
        last_sequence_id: 9,
        unacknowledged_ids: vec![9],
        unacknowledged_offsets: vec![1],
        executed_ack_ids: vec![1],
        executed_fingerprints: vec![1],
        ..stored::Session::default()
    };
    let read = |session: stored::Session| {
        ChunkCheckpoint::decode(encode_part(
            1,
            &stored::ChunkPart {
                sessions: vec![session],
                pending_notifications: vec![],
                boots: vec![Bytes::from_static(&[0; 16])],
                ..Default::default()
            },
        ))
    };
    assert!(read(base.clone()).is_ok());
    for (broken, field) in [
        (
            stored::Session {
                subprotocol: 0,
                ..base.clone()
            },
            "subprotocol",
        ),
        (
            stored::Session {
                ack_window_size: 0,
                ..base.clone()
            },
            "ack window",
        ),
        (
            stored::Session {
                executed_fingerprints: vec![],
                ..base.clone()
            },
            "ack window",
        ),
        (
            stored::Session {
                unacknowledged_offsets: vec![],
                ..base.clone()
            },
            "list of messages",
        ),
        (
            stored::Session {
                unacknowledged_parts: vec![1, 1],
                ..base.clone()
            },
            "list of messages",
        ),
        (
            stored::Session {
                last_sequence_id: 8,
                ..base.clone()
            },
            "sequence id",
        ),
        (
            stored::Session {
                unacknowledged_ids: vec![9, 0],
                unacknowledged_offsets: vec![1, 1],
                ..base.clone()
            },
            "sequence id",
        ),
        (
            stored::Session {
                unconfirmed_offsets: vec![1],
                ..base.clone()
            },
            "list of unconfirmed requests",
        ),
        (
            stored::Session {
                end_reason: 99,
                ..base.clone()
            },
            "reason",
        ),
        (
            stored::Session {
                groups: vec![String::new()],
                ..base
            },
            "group",
        ),
    ] {
        assert_eq!(read(broken), Err(CheckpointError::Invalid(field)));
    }
    let hub = HubCheckpoint {
        chunk_offsets: vec![Offset(1); usize::from(CHUNKS) - 1],
        ..HubCheckpoint::default()
    };
    assert_eq!(
        HubCheckpoint::decode(hub.encode(Offset(1)), Offset(1)),
        Err(CheckpointError::Invalid("list of chunks"))
    );
    assert_eq!(
        ChunkCheckpoint::decode(Bytes::new()),
        Err(CheckpointError::Empty)
    );
}

#[test]
fn hub_encoding_is_stable() {
    let hub = HubCheckpoint {
        subscriptions: Vec::new(),
        retained_log: None,
        history: HistoryCheckpoint::default(),
        time: Time(5),
        proposers: Vec::new(),
        requests: RequestsCheckpoint {
            plain: RequestRange {
                first: 1,
                next: 300,
            },
            repeatable: RequestRange { first: 0, next: 2 },
            evicted_first_sent_at: Some(5),
            message_ids: Default::default(),
            downtime_ms: 0,
        },
        chunk_hashes: Vec::new(),
        chunk_offsets: vec![Offset(7); usize::from(CHUNKS)],
        nodes: Vec::new(),
        suspended_groups: Vec::new(),
        counts: Default::default(),
        producers: Default::default(),
        open_streams: Vec::new(),
        rules: None,
    };
    let expected = [
        &[1, 0x08, 5][..],
        &[0x1a, 0x80, 0x08],
        &[0; CHUNKS as usize],
        &[0x20, 1],
        &[0x28, 0xac, 0x02],
        &[0x38, 2],
        &[0x40, 5],
    ];
    assert_eq!(hub.encode(Offset(7)), expected.concat());
}

#[test]
fn event_handler_data_encoding_is_stable() {
    let empty = stored::Session {
        subprotocol: 3,
        ..stored::Session::default()
    };
    let mut session = empty.into_checkpoint(&BootTable(vec![BootId(5)])).unwrap();
    session.state = Some(HandlerState(Bytes::from_static(b"s")));
    session.identity.custom_subprotocol = Some("p".to_owned());
    session.boot_count = 2;
    let disconnected = Disconnected {
        subject: EventSubject {
            identity: SessionIdentity {
                connection_id: ConnectionId::new("c"),
                user_id: Some(UserId::new("u")),
                subprotocol: Subprotocol::JsonReliable,
                custom_subprotocol: None,
            },
            state: Some(HandlerState::default()),
        },
        number: 3,
        time: Time(300),
        reason: "r".to_owned(),
    };
    let session_fields = [
        &[0x18, 3][..],
        &[0x92, 0x01, 1, b's'],
        &[0x9a, 0x01, 1, b'p'],
        &[0xa0, 0x01, 2],
    ];
    let disconnected_fields = [
        &[0x0a, 1, b'c'][..],
        &[0x12, 1, b'u'],
        &[0x18, 2],
        &[0x2a, 0],
        &[0x30, 3],
        &[0x38, 0xac, 0x02],
        &[0x42, 1, b'r'],
    ];
    let session_fields = session_fields.concat();
    let disconnected_fields = disconnected_fields.concat();
    let expected = [
        &[1, 0x0a, session_fields.len() as u8][..],
        &session_fields,
        &[0x12, disconnected_fields.len() as u8],
        &disconnected_fields,
        &[0x1a, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5],
    ];
    let chunk = ChunkCheckpoint {
        sessions: vec![session],
        pending_notifications: vec![disconnected],
        ..Default::default()
    };
    assert_eq!(chunk.encode(), expected.concat());
}

#[test]
fn keys_round_trip_and_their_strings_sort_numerically() {
    let message = |offset, part| {
        CheckpointKey::Message(MessageRef {
            offset: Offset(offset),
            part,
        })
    };
    let keys = [
        (CheckpointKey::Chunk(7), "chunk/0007"),
        (CheckpointKey::Chunk(1023), "chunk/1023"),
        (CheckpointKey::History(12), "history/00000000000000000012"),
        (CheckpointKey::Hub, "hub"),
        (message(12, 0), "message/00000000000000000012.0"),
        (message(u64::MAX, 11), "message/18446744073709551615.11"),
        (
            CheckpointKey::Requests(RequestPage {
                kind: RequestKind::MessageId,
                number: 3,
            }),
            "requests/message-id/00000000000000000003",
        ),
    ];
    assert!(keys.is_sorted_by_key(|(_, text)| *text));
    for (key, text) in keys {
        assert_eq!(
            (key.to_string().as_str(), CheckpointKey::parse(text)),
            (text, Some(key))
        );
    }
}

#[test]
fn malformed_keys_are_rejected() {
    let keys = [
        "",
        "hubs",
        "chunk/",
        "chunk/1024",
        "chunk/7",
        "chunk/+007",
        "message/12.0",
        "message/00000000000000000012",
    ];
    for key in keys {
        assert_eq!(CheckpointKey::parse(key), None, "{key}");
    }
}

#[test]
fn chunk_assignment_is_stable() {
    let chunks = ["", "alice", "bob"].map(|id| chunk_of(&ConnectionId::new(id)));
    // XXH3-64 of the id modulo 1024, by the hash's reference implementation.
    assert_eq!(chunks, [194, 688, 229]);
}

#[test]
fn node_and_proposer_encoding_is_stable() {
    let boot = BootId(1 << 64 | 2);
    let hub = HubCheckpoint {
        proposers: vec![AppliedAppends {
            boot,
            resolved_below: 4,
            counters: vec![5, 7],
        }],
        chunk_offsets: vec![Offset(7); usize::from(CHUNKS)],
        chunk_hashes: vec![0; usize::from(CHUNKS)],
        nodes: vec![NodeCheckpoint {
            name: NodeName::new("n").unwrap(),
            boot,
            joined_offset: Offset(5),
            changed_offset: Offset(6),
            is_live: true,
            record_version: 2,
        }],
        ..HubCheckpoint::default()
    };
    let high = 1_u64.to_le_bytes();
    let low = 2_u64.to_le_bytes();
    let expected = [
        &[2, 0x12, 24, 0x09][..],
        &high,
        &[0x11],
        &low,
        &[0x20, 4, 0x2a, 2, 5, 2],
        &[0x1a, 0x80, 0x08],
        &[0; CHUNKS as usize],
        &[0x4a, 29, 0x0a, 1, b'n', 0x11],
        &high,
        &[0x19],
        &low,
        &[0x20, 5, 0x28, 6, 0x30, 1, 0x38, 2],
        &[0x52, 0x80, 0x40],
        &[0; 8 * CHUNKS as usize],
    ];
    assert_eq!(hub.encode(Offset(7)), expected.concat());
}

#[test]
fn message_encoding_is_stable() {
    let message = Message {
        sender: Sender::Group {
            group: GroupName::new("g").unwrap(),
            user_id: Some(UserId::new("u")),
        },
        payload: Payload {
            kind: PayloadKind::Binary,
            bytes: Bytes::from_static(b"p"),
        },
        metadata: crate::wire::Metadata::new([("k", "v")]).unwrap(),
        revision: None,
        detail: None,
    };
    let expected = [
        &[1, 0x0a, 1, b'g'][..],
        &[0x12, 1, b'u'],
        &[0x18, 3],
        &[0x22, 1, b'p'],
        &[0x2a, 6, 0x0a, 1, b'k', 0x12, 1, b'v'],
        &[0x30, 0],
    ];
    assert_eq!(
        MessageCheckpoint {
            message,
            expires_at: Some(Time(0))
        }
        .encode(),
        expected.concat()
    );
}

#[test]
fn version_3_chunk_encoding_is_stable() {
    let empty = stored::Session {
        subprotocol: 2,
        ..stored::Session::default()
    };
    let key = |ack_id| AckKey {
        ack_id,
        fingerprint: Fingerprint::from_stored(9),
    };
    let counts = DeliveryCounts {
        owed: 1,
        delivered: 2,
        acknowledged: 3,
        expired: 4,
        ..Default::default()
    };
    let session = SessionCheckpoint {
        counts: Some(counts),
        producer: Some(ProducerEpoch {
            name_hash: 9,
            offset: 300,
        }),
        unconfirmed: vec![(Offset(300), key(1)), (Offset(302), key(2))],
        ended_streams: Vec::new(),
        invocations: vec![key(3)],
        responses: vec![
            (
                9,
                Some(MessageRef {
                    offset: Offset(300),
                    part: 0,
                }),
            ),
            (9, None),
        ],
        ..empty.into_checkpoint(&BootTable(vec![BootId(5)])).unwrap()
    };
    let nine = 9_u64.to_le_bytes();
    let fields = [
        &[0x18, 2][..],
        &[0xd2, 0x01, 8, 0x08, 1, 0x10, 2, 0x18, 3, 0x20, 4],
        &[0xda, 0x01, 12, 0x09],
        &nine,
        &[0x10, 0xac, 0x02],
        &[0xe2, 0x01, 11, 0x08, 1, 0x11],
        &nine,
        &[0xe2, 0x01, 11, 0x08, 2, 0x11],
        &nine,
        &[0xea, 0x01, 3, 0xac, 0x02, 2],
        &[0xf2, 0x01, 11, 0x08, 3, 0x11],
        &nine,
        &[0xfa, 0x01, 12, 0x09],
        &nine,
        &[0x10, 0xac, 0x02],
        &[0xfa, 0x01, 9, 0x09],
        &nine,
    ]
    .concat();
    let expected = [
        &[3, 0x0a, fields.len() as u8][..],
        &fields,
        &[0x1a, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5],
        &[0x22, 4, 0x30, 6, 0x38, 7],
    ];
    let ended_counts = Some(DeliveryCounts {
        ended_unacknowledged: 6,
        imbalance: 7,
        ..Default::default()
    });
    let chunk = ChunkCheckpoint {
        sessions: vec![session],
        ended_counts,
        ..Default::default()
    };
    assert_eq!(chunk.encode(), expected.concat());
    assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));
}

#[test]
fn the_encoding_of_a_subscription_is_stable() {
    let place = |offset| MessageRef {
        offset: Offset(offset),
        part: 1,
    };
    let open = |state| OpenMessage {
        delivery: crate::log::DeliveryId {
            epoch_prefix: 0,
            message: place(5),
            lease: Offset(6),
        },
        attempts: 2,
        published_at: Time(3),
        bytes: 4,
        connection_id: Some(ConnectionId::new("c")),
        state,
    };
    let states = [
        OpenState::Leased { until: Time(9) },
        OpenState::Backoff { until: Time(9) },
        OpenState::Dead(DeadReason::DeliveriesExceeded),
    ];
    let subscription = SubscriptionCheckpoint {
        name: crate::wire::SubscriptionName::new("q").unwrap(),
        settings: crate::log::SubscriptionSettings::default(),
        created: Offset(1),
        previous: Offset(6),
        cursor: place(7),
        newest: place(8),
        waiting: 2,
        counts: crate::log::SubscriptionCounts {
            received: 1,
            delivered: 2,
            redelivered: 3,
            completed: 4,
            dead_lettered: 5,
            skipped: 6,
            expired_leases: 7,
        },
        open: states.map(open).to_vec(),
        workers: vec![Worker {
            joined: Offset(2),
            boot: BootId(3),
            connection_id: None,
            credit: 4,
            bytes_max: 5,
        }],
    };
    let hub = HubCheckpoint {
        chunk_offsets: vec![Offset(9); usize::from(CHUNKS)],
        rules: Some(RulesCheckpoint::default()),
        subscriptions: vec![subscription],
        ..HubCheckpoint::default()
    };
    let open = [
        0x4a, 21, 0x0a, 8, 0x12, 4, 0x08, 5, 0x10, 1, 0x18, 6, 0x10, 2, 0x18, 3, 0x20, 4, 0x2a, 1,
        b'c',
    ];
    let expected = [
        &[5, 0x1a, 0x80, 0x08][..],
        &[0; CHUNKS as usize],
        &[0x5a, 2, 0x08, 5],
        &[0xda, 0x01, 0x94, 0x01, 0x0a, 1, b'q'],
        &[
            0x12, 23, 0x10, 30, 0x18, 10, 0x22, 3, 1, 5, 30, 0x28, 100, 0x38, 0x80, 0xf5, 0x24,
        ],
        &[0x48, 0x80, 0x80, 0x80, 0x80, 0x08, 0x50, 1],
        &[
            0x18, 1, 0x20, 6, 0x2a, 4, 0x08, 7, 0x10, 1, 0x32, 4, 0x08, 8, 0x10, 1, 0x38, 2,
        ],
        &[
            0x42, 14, 0x08, 1, 0x10, 2, 0x18, 3, 0x20, 4, 0x28, 5, 0x30, 6, 0x38, 7,
        ],
        &[&open[..], &[0x30, 9], &open, &[0x38, 9], &open, &[0x40, 2]].concat(),
        &[
            0x52, 15, 0x08, 2, 0x19, 3, 0, 0, 0, 0, 0, 0, 0, 0x28, 4, 0x30, 5,
        ],
    ];
    assert_eq!(hub.encode(Offset(9)), expected.concat());
    assert_eq!(
        HubCheckpoint::decode(hub.encode(Offset(9)), Offset(9)),
        Ok(hub)
    );
}

#[test]
fn the_encoding_of_presence_state_is_stable() {
    use crate::log::{PresenceKind, PresenceNotification};
    let group = GroupName::new("g").unwrap();
    let identity = SessionIdentity {
        connection_id: crate::wire::ConnectionId::new("c"),
        user_id: Some(UserId::new("u")),
        subprotocol: Subprotocol::Json,
        custom_subprotocol: Some("p".to_owned()),
    };
    let subject = EventSubject {
        identity,
        state: Some(HandlerState(Bytes::from_static(b"s"))),
    };
    let offset = Offset(6);
    let time = Time(8);
    let kind = PresenceKind::Left;
    let list = vec![PresenceNotification {
        subject,
        offset,
        index: 7,
        time,
        kind,
        group: group.clone(),
    }];
    let chunk = ChunkCheckpoint {
        presence_messages: list.clone(),
        presence_events: list,
        ..Default::default()
    };
    let fields =
        b"\x0a\x01c\x12\x01u\x18\x01\x22\x01p\x2a\x01s\x30\x06\x38\x07\x40\x08\x48\x02\x52\x01g";
    assert_eq!(
        chunk.encode(),
        [&[4, 0x2a, 25][..], fields, &[0x32, 25], fields].concat()
    );
    assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));

    let chunk_offsets = vec![Offset(7); usize::from(CHUNKS)];
    let hub = HubCheckpoint {
        chunk_offsets,
        suspended_groups: vec![group],
        ..HubCheckpoint::default()
    };
    assert!(hub.encode(Offset(7)).ends_with(&[0xd2, 0x01, 1, b'g']));
    assert_eq!(
        HubCheckpoint::decode(hub.encode(Offset(7)), Offset(7)),
        Ok(hub)
    );
}

#[test]
fn the_encoding_of_a_page_with_offsets_is_stable() {
    let digest = RequestDigest {
        id: 0,
        fingerprint: 0,
    };
    let page = [300, 302].map(|offset| RememberedRequest {
        digest,
        time: Time(1),
        first_sent_at: None,
        refusal: None,
        offset: Offset(offset),
    });
    let expected = [
        &[1, 0x0a, 64][..],
        &[0; 64],
        &[0x12, 2, 1, 0],
        &[0x2a, 3, 0xac, 0x02, 2],
    ];
    assert_eq!(encode_requests(&page), expected.concat());
    assert_eq!(
        decode_requests(RequestKind::MessageId, encode_requests(&page)),
        Ok(page.to_vec())
    );
}
