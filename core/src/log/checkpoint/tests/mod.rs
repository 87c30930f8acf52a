use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::log::tests::replace;
use crate::log::{
    AckKey, BootId, Disconnected, EndReason, EventId, EventSubject, Fingerprint, HandlerState,
    NodeName, Ownership, SessionIdentity, Time,
};
use crate::wire::{
    GroupName, Message, MetadataBuilder, Payload, PayloadKind, Sender, Subprotocol, Upstream,
    UserId,
};

mod fixtures;

proptest! {
    #[test]
    fn chunks_round_trip(sessions in vec(session(), 0..4), pending_notifications in vec(disconnected_event(), 0..2)) {
        let chunk = ChunkCheckpoint { sessions, pending_notifications, ..Default::default() };
        prop_assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));
    }

    #[test]
    fn hub_parts_round_trip(hub in hub()) {
        prop_assert_eq!(HubCheckpoint::decode(hub.encode()), Ok(hub));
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
        prop_assert!(HubCheckpoint::decode(stored).is_err(), "too short to list every chunk");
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

fn rules() -> impl Strategy<Value = AccessListCheckpoint> {
    (
        any::<bool>(),
        vec("[a-z*?.]{1,9}", 0..3),
        vec(group(), 0..3),
        vec(group(), 0..3),
    )
        .prop_map(
            |(allows_all, patterns, allowed, denied)| AccessListCheckpoint {
                allows_all,
                patterns,
                allowed,
                denied,
                granted: Vec::new(),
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
                    let run = StoredRun {
                        first_id: last + step,
                        first: MessageRef {
                            offset: Offset(offset),
                            part,
                        },
                        followers: (!offset).min(step % 3) as u8,
                    };
                    last = run.first_id + u64::from(run.followers);
                    run
                });
                let unacknowledged: Vec<_> = unacknowledged.collect();
                let executed = ack_ids.into_iter().map(|(ack_id, group_number)| {
                    let group = GroupName::new(&format!("g{group_number}")).unwrap();
                    let fingerprint = Fingerprint::of(&Upstream::JoinGroup {
                        group,
                        ack_id: None,
                        rewind: None,
                        metadata: Default::default(),
                    });
                    AckKey {
                        ack_id,
                        fingerprint,
                    }
                });
                let (deliveries, retention_seconds, payload_bytes) = numbers;
                SessionCheckpoint {
                    latest: Vec::new(),
                    has_revision: Vec::new(),
                    receipts: ReceiptsCheckpoint::default(),
                    identity: SessionIdentity {
                        connection_id: ConnectionId::new(&id),
                        user_id: user_id.as_deref().map(UserId::new),
                        subprotocol,
                        custom_subprotocol: custom_subprotocol.map(Box::from),
                        address: None,
                        is_hidden: false,
                    },
                    join_leave,
                    subscription_roles: Vec::new(),
                    send,
                    groups,
                    ack_window_size: 5,
                    executed_acks: executed.collect(),
                    older_acks: Default::default(),
                    retention_seconds,
                    sequence_ids: SequenceIdGenerator {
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
                    member_metadata: Vec::new(),
                    is_away: false,
                    token: Default::default(),
                    gets_tombstone: false,
                    client: None,
                    overtaken: Vec::new(),
                    removals: Vec::new(),
                    additions: Vec::new(),
                    receipts_confirmed: None,
                    state_roles: Vec::new(),
                    group_states: None,
                }
            },
        )
}

/// Uses few boots, so that sessions share them.
fn ownership() -> impl Strategy<Value = Ownership> {
    // `None` stands for a boot that is gone.
    let boot = || (0u128..3).prop_map(|boot| (boot > 0).then_some(BootId(boot << 100)));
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
                    address: None,
                    is_hidden: false,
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
        option::of(subscriptions()),
        vec(start(), 0..3),
    );
    parts.prop_map(
        |(time, proposers, requests, chunk_offsets, nodes, subscriptions, starts)| HubCheckpoint {
            subscriptions,
            starts,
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
            stream_ends: Vec::new(),
            resignation: None,
            emptied_at: None,
            is_upgraded: false,
            pending_cancels: Vec::new(),
            finished_streams: Vec::new(),
            rules: Default::default(),
            revocations: Default::default(),
            emptied_time: if time % 2 == 0 {
                Some(Time(time / 2))
            } else {
                None
            },
        },
    )
}

fn start() -> impl Strategy<Value = Start> {
    any::<([u64; 4], Option<u64>)>().prop_map(
        |([offset, time, shift, downtime_ms], ended_epoch_prefix)| Start {
            offset: Offset(offset),
            time: Time(time),
            shift,
            downtime_ms,
            ended_epoch_prefix,
        },
    )
}

fn open_message() -> impl Strategy<Value = OpenMessage> {
    let causes = vec![
        DeathCause::Rejected,
        DeathCause::DeliveriesExceeded,
        DeathCause::Expired,
    ];
    let reason = (any::<(u64, u16)>(), 1_u16..).prop_map(|((offset, part), bytes)| ReasonRef {
        offset: Offset(offset),
        part,
        bytes: bytes.try_into().unwrap(),
    });
    (
        any::<([u64; 3], u32, u8, bool)>(),
        option::of(select(causes)),
        option::of(reason),
        any::<bool>(),
    )
        .prop_map(|(numbers, cause, reason, is_released)| {
            let ([serial, published_at, time], bytes, attempts, has_expired) = numbers;
            OpenMessage {
                serial,
                published_at: Time(published_at),
                time: Time(time),
                bytes,
                attempts,
                has_expired,
                cause,
                reason,
                is_released,
            }
        })
}

fn subscriptions() -> impl Strategy<Value = SubscriptionsCheckpoint> {
    let place = any::<u64>().prop_map(|offset| MessageRef::at(Offset(offset)));
    let subscription = prop::collection::btree_map(place, open_message(), 0..4).prop_map(|dead| {
        SubscriptionCheckpoint {
            dead,
            ..fixtures::subscription()
        }
    });
    (vec(subscription, 0..3), any::<(u64, u64)>()).prop_map(|(all, (sealed_at, page_barrier))| {
        SubscriptionsCheckpoint {
            all,
            sealed_at: Offset(sealed_at),
            page_barrier: Offset(page_barrier),
        }
    })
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
    type Change = fn(&mut SessionCheckpoint);
    let cases: [(Change, &str); 12] = [
        (|session| session.ack_window_size = 1, "ack window"),
        (|session| session.ack_window_size = 3, "ack window"),
        (|session| session.older_acks.count = 299, "ack window"),
        (|session| session.older_acks.count = 1 << 63, "ack window"),
        (
            |session| session.older_acks.ranges[0].last = 6,
            "ack window",
        ),
        (
            |session| session.older_acks.ranges[1].first = 201,
            "ack window",
        ),
        (
            |session| session.has_revision = vec![true],
            "list of messages",
        ),
        (|session| session.sequence_ids.last = 8, "sequence id"),
        (
            |session| session.unacknowledged[0].first_id = 9,
            "sequence id",
        ),
        (
            |session| session.unacknowledged[0].followers = 1,
            "sequence id",
        ),
        (
            |session| session.unacknowledged[1].followers = 255,
            "sequence id",
        ),
        (
            |session| session.counts.expired = 1 << 53,
            "count of messages",
        ),
    ];
    for (change, field) in cases {
        let mut chunk = fixtures::chunk();
        change(&mut chunk.sessions[0]);
        assert_eq!(
            ChunkCheckpoint::decode(chunk.encode()),
            Err(CheckpointError::Invalid(field))
        );
    }
    let mut few_offsets = fixtures::hub();
    few_offsets.chunk_offsets.pop();
    let mut few_hashes = fixtures::hub();
    few_hashes.chunk_hashes.pop();
    for hub in [few_offsets, few_hashes] {
        assert_eq!(
            HubCheckpoint::decode(hub.encode()),
            Err(CheckpointError::Invalid("list of chunks"))
        );
    }
    assert_eq!(
        ChunkCheckpoint::decode(Bytes::new()),
        Err(CheckpointError::Empty)
    );
}

#[test]
fn invalid_and_unknown_values_are_rejected() {
    let chunk = fixtures::chunk().encode();
    let page = encode_requests(&fixtures::requests());
    let read_chunk =
        |old: &[u8], new: &[u8]| ChunkCheckpoint::decode(replace(&chunk, old, new)).unwrap_err();
    let unknown_refusal = replace(&page, b"\x03\x84\x02", b"\x03\x84\x09");
    for (error, text) in [
        (
            read_chunk(b"c1\x61u\x01", b"c1\x61u\x05"),
            "unknown enum variant 5",
        ),
        (
            read_chunk(b"\x04\x45state", b"\x09\x45state"),
            "unknown enum variant 9",
        ),
        (read_chunk(b"\x65lobby", b"\x60"), "invalid group"),
        // The second unacknowledged message gets the index -1.
        (
            read_chunk(b"\x03\xe8\x00\x01\x01\x01", b"\x03\xe8\x00\x01\x01\x20"),
            "invalid list of differences",
        ),
        (
            decode_requests(RequestKind::Repeatable, unknown_refusal).unwrap_err(),
            "unknown enum variant 9",
        ),
    ] {
        assert!(
            matches!(&error, CheckpointError::Damaged(detail) if detail.contains(text)),
            "{text}: {error}"
        );
    }
}

#[test]
fn an_unacknowledged_message_takes_a_few_bytes() {
    let mut chunk = fixtures::chunk();
    let bytes_before = chunk.encode().len();
    let session = &mut chunk.sessions[0];
    session.has_revision.clear();
    session.sequence_ids.last = u64::MAX;
    for n in 0..1_000 {
        let message = MessageRef::at(Offset((1 << 40) + 2 * n));
        session
            .unacknowledged
            .push(StoredRun::single(100_000 + n, message));
    }
    assert!(chunk.encode().len() < bytes_before + 3_100);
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
        (CheckpointKey::Definitions, "definitions"),
        (
            CheckpointKey::RevocationsCopy(3),
            "definitions/00000000000000000003",
        ),
        (CheckpointKey::Held(7), "held/00000000000000000007"),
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
        (
            CheckpointKey::Revocations(3),
            "revocations/00000000000000000003",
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
fn a_new_kind_of_part_from_a_newer_build_is_not_taken_for_damage() {
    let newer = CHECKPOINT_VERSION + 1;
    assert_eq!(
        CheckpointKey::of_part("alarms", &[newer]),
        Err(CheckpointError::UnknownVersion(newer))
    );
    assert_eq!(
        CheckpointKey::of_part("alarms", &[CHECKPOINT_VERSION]),
        Err(CheckpointError::Invalid("key"))
    );
}

#[test]
fn chunk_assignment_is_stable() {
    let chunks = ["", "alice", "bob"].map(|id| chunk_of(&ConnectionId::new(id)));
    // XXH3-64 of the id modulo 1024, by the hash's reference implementation.
    assert_eq!(chunks, [194, 688, 229]);
}
