use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::filter::Filter;
use crate::log::{BootId, Confirmation, MessageIdRules};
use crate::wire::{Metadata, Outcome, Payload, PayloadKind, UserId};
use fixtures::read_fixture;

mod fixtures;

proptest! {
    #[test]
    fn records_round_trip(record in record()) {
        prop_assert_eq!(Record::decode(&record.encode()), Ok(record));
    }

    #[test]
    fn encode_to_appends_to_the_buffer(first in record(), second in record()) {
        let mut both = first.encode().to_vec();
        second.encode_to(&mut both);
        prop_assert_eq!(both, [first.encode(), second.encode()].concat());
    }

    #[test]
    fn the_size_estimate_is_close_to_the_encoded_size(record in record()) {
        let stored = record.encode().len();
        let estimate = record.encoded_bytes();
        prop_assert!(estimate.abs_diff(stored) <= 160 + stored / 4, "{} for {}", estimate, stored);
    }

    #[test]
    fn a_truncated_record_is_rejected(record in record()) {
        let stored = record.encode();
        for bytes in 0..stored.len() {
            prop_assert!(Record::decode(&stored[..bytes]).is_err(), "{} of {} bytes", bytes, stored.len());
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(mut bytes in vec(any::<u8>(), 0..200), has_valid_version in any::<bool>()) {
        if let Some(version) = bytes.first_mut().filter(|_| has_valid_version) {
            *version = 1;
        }
        if let Ok(record) = Record::decode(&bytes) {
            prop_assert_eq!(Record::decode(&record.encode()), Ok(record));
        }
    }

    #[test]
    fn decoding_a_corrupted_record_never_panics(
        record in record(),
        at in any::<prop::sample::Index>(),
        flipped in 1u8..,
    ) {
        let mut stored = record.encode().to_vec();
        let at = at.index(stored.len());
        stored[at] ^= flipped;
        let read = Record::decode(&stored);
        if at == 0 {
            let version = RECORD_VERSION ^ flipped;
            if !(1..=RECORD_VERSION).contains(&version) {
                prop_assert_eq!(read, Err(RecordError::UnknownVersion(version)));
            }
        } else if let Ok(read) = read {
            prop_assert_eq!(Record::decode(&read.encode()), Ok(read));
        }
    }
}

#[test]
fn fixtures_of_every_version_round_trip() {
    for (name, record) in fixtures::expected_records() {
        let stored = read_fixture(RECORD_VERSION, name);
        assert_eq!(Record::decode(&stored), Ok(record.clone()), "{name}");
        assert_eq!(record.encode(), stored, "{name}");
    }
}

#[test]
fn stored_numbers_never_change() {
    let subprotocols = [
        (1, Subprotocol::Json),
        (2, Subprotocol::JsonReliable),
        (3, Subprotocol::Raw),
        (4, Subprotocol::Protobuf),
        (5, Subprotocol::ProtobufReliable),
    ];
    for (number, subprotocol) in subprotocols {
        assert_eq!(
            (subprotocol.to_stored(), Subprotocol::from_stored(number)),
            (number, Ok(subprotocol))
        );
    }
    let kinds = [
        (1, PayloadKind::Text),
        (2, PayloadKind::Json),
        (3, PayloadKind::Binary),
        (4, PayloadKind::Any),
    ];
    for (number, kind) in kinds {
        assert_eq!(
            (kind.to_stored(), PayloadKind::from_stored(number)),
            (number, Ok(kind))
        );
    }
    for (number, permission) in [
        (1, Permission::JoinLeaveGroup),
        (2, Permission::SendToGroup),
    ] {
        assert_eq!(
            (permission.to_stored(), Permission::from_stored(number)),
            (number, Ok(permission))
        );
    }
    let reasons = [
        (1, EndReason::ClientClosed),
        (2, EndReason::ProtocolViolation),
        (3, EndReason::OutboxFull),
        (4, EndReason::Expired),
        (5, EndReason::Evicted),
        (6, EndReason::ClosedByApplication),
        (7, EndReason::Stopped),
    ];
    for (number, reason) in reasons {
        assert_eq!(
            (reason.to_stored(), EndReason::from_stored(number)),
            (number, Ok(reason))
        );
    }
    let outcomes = [
        Outcome::Complete,
        Outcome::Abandon,
        Outcome::DeadLetter,
        Outcome::Renew,
    ];
    for (number, outcome) in (1..).zip(outcomes) {
        assert_eq!(
            (outcome.to_stored(), Outcome::from_stored(number)),
            (number, Ok(outcome))
        );
    }
    let refusals = [
        (1, Refusal::UnknownConnection),
        (2, Refusal::UnknownUser),
        (3, Refusal::TooManyPermissionEntries),
        (4, Refusal::TooManyGroups),
    ];
    for (number, refusal) in refusals {
        assert_eq!(
            (refusal.to_stored(), Refusal::from_stored(number)),
            (number, Ok(refusal))
        );
    }
}

#[test]
fn a_full_log_accepts_only_the_listed_records() {
    let names_of = |class| -> BTreeSet<_> {
        let infos = fixtures::expected_records()
            .into_iter()
            .map(|(_, record)| record.body.info());
        infos
            .filter(|info| info.class == class)
            .map(|info| info.name)
            .collect()
    };
    let essential = [
        "advances of subscriptions",
        "boots",
        "changes of rules",
        "changes of subscriptions",
        "closes by the application",
        "deletions of history",
        "presence notifications",
        "log starts",
        "producer epochs",
        "reports",
        "disconnect notifications",
        "permissions revoked",
        "sequence acks",
        "sessions attached",
        "sessions ended",
        "sessions released",
        "stream ends",
        "workers left",
    ];
    let draining = [
        "deliveries to workers",
        "settlements and dead letters",
        "workers joined",
    ];
    assert_eq!(names_of(ReserveClass::Worker), draining.into());
    assert_eq!(names_of(ReserveClass::Essential), essential.into());
    assert_eq!(
        names_of(ReserveClass::Unconditional),
        ["gateways gone", "gateways started"].into()
    );
}

#[test]
fn an_empty_heartbeat_status_is_written_and_a_missing_one_is_read_as_empty() {
    let node = NodeName::new("n").unwrap();
    let heartbeat = Heartbeat {
        node,
        record_version: 2,
        number: 1,
        status: Default::default(),
    };
    let body = Body::Heartbeat(Box::new(heartbeat.clone()));
    assert!(
        fixtures::fixture_record(2, 1, None, None, body)
            .encode()
            .ends_with(&[0x22, 0])
    );
    let without_status = stored::Heartbeat {
        status: None,
        ..(&heartbeat).into()
    };
    assert_eq!(Heartbeat::try_from(without_status), Ok(heartbeat));
}

#[test]
fn empty_input_is_rejected() {
    assert_eq!(Record::decode(&[]), Err(RecordError::Empty));
}

#[test]
fn an_unknown_version_is_rejected() {
    for version in (0..=u8::MAX).filter(|version| !(1..=RECORD_VERSION).contains(version)) {
        let mut stored = read_fixture(1, "booted").to_vec();
        stored[0] = version;
        assert_eq!(
            Record::decode(&stored),
            Err(RecordError::UnknownVersion(version))
        );
    }
}

#[test]
fn the_error_names_the_missing_or_invalid_field() {
    let key = || Some(append_key());
    let bodies: Vec<(&str, Option<stored::AppendKey>, Option<StoredBody>)> = vec![
        (
            "key",
            None,
            Some(StoredBody::Booted(stored::Booted::default())),
        ),
        ("body", key(), None),
        (
            "invocation",
            key(),
            Some(StoredBody::Invoked(stored::Invoked::default())),
        ),
        (
            "message",
            key(),
            Some(StoredBody::Transaction(stored::Transaction {
                items: vec![Default::default()],
                ..Default::default()
            })),
        ),
        (
            "list of ack floors",
            key(),
            Some(StoredBody::Acked(stored::Acked::default())),
        ),
        (
            "subprotocol",
            key(),
            Some(StoredBody::Opened(stored::Opened::default())),
        ),
        (
            "subprotocol",
            key(),
            Some(StoredBody::Opened(stored::Opened {
                subprotocol: 6,
                ..stored::Opened::default()
            })),
        ),
        (
            "group",
            key(),
            Some(StoredBody::Opened(stored::Opened {
                subprotocol: 1,
                groups: groups_with_empty_name(),
                ..stored::Opened::default()
            })),
        ),
        (
            "group",
            key(),
            Some(StoredBody::Joined(stored::Membership {
                groups: groups_with_empty_name(),
                ..stored::Membership::default()
            })),
        ),
        (
            "group",
            key(),
            Some(StoredBody::Left(stored::Membership {
                groups: groups_with_empty_name(),
                ..stored::Membership::default()
            })),
        ),
        (
            "payload kind",
            key(),
            Some(StoredBody::Published(stored::Published::default())),
        ),
        (
            "payload kind",
            key(),
            Some(StoredBody::Published(stored::Published {
                payload_kind: 5,
                ..text_publish()
            })),
        ),
        (
            "group",
            key(),
            Some(StoredBody::Published(stored::Published {
                groups: groups_with_empty_name(),
                ..text_publish()
            })),
        ),
        (
            "ttl",
            key(),
            Some(StoredBody::Published(stored::Published {
                ttl_seconds: 0x1_0000,
                ..text_publish()
            })),
        ),
        (
            "metadata",
            key(),
            Some(StoredBody::Published(stored::Published {
                metadata: vec![stored::MetadataEntry::default()],
                ..text_publish()
            })),
        ),
        (
            "permission",
            key(),
            Some(StoredBody::Granted(stored::PermissionChange {
                permission: 0,
                ..permission()
            })),
        ),
        (
            "permission",
            key(),
            Some(StoredBody::Revoked(stored::PermissionChange {
                permission: 3,
                ..permission()
            })),
        ),
        (
            "group",
            key(),
            Some(StoredBody::Granted(stored::PermissionChange {
                group: String::new(),
                ..permission()
            })),
        ),
        (
            "reason",
            key(),
            Some(StoredBody::Ended(stored::Ended::default())),
        ),
        (
            "reason",
            key(),
            Some(StoredBody::Ended(stored::Ended {
                reason: 8,
                ..stored::Ended::default()
            })),
        ),
        (
            "payload kind",
            key(),
            Some(StoredBody::Sent(stored::Sent::default())),
        ),
        (
            "selection",
            key(),
            Some(StoredBody::Sent(stored::Sent {
                payload_kind: 1,
                ..stored::Sent::default()
            })),
        ),
        (
            "selection",
            key(),
            Some(StoredBody::Added(stored::BulkMembership::default())),
        ),
        (
            "group",
            key(),
            Some(StoredBody::Removed(stored::BulkMembership {
                groups: groups_with_empty_name(),
                ..membership_of_all()
            })),
        ),
        (
            "selection",
            key(),
            Some(StoredBody::Closed(closed(stored::Selection {
                group: some_string("g"),
                user_id: some_string("u"),
                ..select_all()
            }))),
        ),
        (
            "group",
            key(),
            Some(StoredBody::Closed(closed(stored::Selection {
                group: some_string(""),
                ..select_all()
            }))),
        ),
        (
            "filter",
            key(),
            Some(StoredBody::Closed(closed(stored::Selection {
                filter: some_string("userId"),
                ..select_all()
            }))),
        ),
    ];
    for (part, append_key, body) in bodies {
        let record = stored::Record {
            append_key,
            body,
            ..stored::Record::default()
        };
        assert_eq!(
            Record::decode(&encode_stored(&record)),
            Err(RecordError::Invalid(part)),
            "{record:?}"
        );
    }
}

#[test]
fn an_unknown_body_type_is_rejected() {
    let mut bytes = read_fixture(1, "booted").to_vec();
    let later_body = [0xE2, 0x03, 0x00]; // field 60
    bytes.truncate(bytes.len() - 2);
    bytes.extend_from_slice(&later_body);
    assert_eq!(Record::decode(&bytes), Err(RecordError::Invalid("body")));
}

#[test]
fn invalid_protobuf_is_reported_as_damaged() {
    for damaged in [
        &[1, 0xFF][..],
        &[1, 0x0A],
        &[1, 0x08],
        &[1, 0x22, 0x7F, 0x00],
        &[1, 0x52, 0x01],
    ] {
        let read = Record::decode(damaged);
        assert!(
            matches!(read, Err(RecordError::Damaged(_))),
            "{damaged:?}: {read:?}"
        );
    }
    let mut not_utf8 = read_fixture(1, "ended").to_vec();
    let id = not_utf8
        .windows(3)
        .position(|bytes| bytes == b"c-1")
        .unwrap();
    not_utf8[id] = 0xFF;
    assert!(matches!(
        Record::decode(&not_utf8),
        Err(RecordError::Damaged(_))
    ));
}

#[test]
fn errors_do_not_leak_the_payload() {
    let mut bytes = read_fixture(1, "published").to_vec();
    let user = bytes.windows(3).position(|bytes| bytes == b"ada").unwrap();
    bytes[user] = 0xFF;
    let error = Record::decode(&bytes).unwrap_err();
    let error_text = format!("{error} {error:?}");
    assert!(
        !error_text.contains("1.0") && !error_text.contains("trace"),
        "{error_text}"
    );
}

fn append_key() -> stored::AppendKey {
    stored::AppendKey {
        counter: 1,
        resolved_below: 1,
        ..stored::AppendKey::default()
    }
}

fn groups_with_empty_name() -> Vec<String> {
    vec!["a".to_owned(), String::new()]
}

fn some_string(text: &str) -> Option<String> {
    Some(text.to_owned())
}

fn select_all() -> stored::Selection {
    stored::Selection::default()
}

fn membership_of_all() -> stored::BulkMembership {
    stored::BulkMembership {
        selection: Some(select_all()),
        ..stored::BulkMembership::default()
    }
}

fn closed(selection: stored::Selection) -> stored::Closed {
    stored::Closed {
        selection: Some(selection),
        ..stored::Closed::default()
    }
}

fn text_publish() -> stored::Published {
    stored::Published {
        payload_kind: 1,
        ..stored::Published::default()
    }
}

fn permission() -> stored::PermissionChange {
    stored::PermissionChange {
        connection_id: "c-1".to_owned(),
        permission: 1,
        group: "lobby".to_owned(),
    }
}

fn encode_stored(record: &stored::Record) -> Bytes {
    let mut bytes = vec![RECORD_VERSION];
    record.encode_raw(&mut bytes);
    bytes.into()
}

fn group_name(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
}

fn record() -> impl Strategy<Value = Record> {
    let producer =
        any::<(u64, u64)>().prop_map(|(name_hash, offset)| ProducerEpoch { name_hash, offset });
    let body = prop_oneof![3 => body(), 1 => version_3_body()];
    (
        key(),
        any::<u64>(),
        option::of(any::<u64>()),
        option::weighted(0.1, producer),
        body,
    )
        .prop_map(|(key, time, sequence_ack, producer, body)| Record {
            key,
            time: Time(time),
            sequence_ack,
            producer,
            body,
        })
}

fn version_3_body() -> impl Strategy<Value = Body> {
    let message_ids = ("[a-z-]{1,20}", any::<u32>(), any::<u32>()).prop_map(
        |(metadata_key, window_seconds, messages_max)| MessageIdRules {
            metadata_key,
            window_seconds,
            messages_max,
        },
    );
    let confirmation =
        any::<(u64, u64, u64)>().prop_map(|(session, after, through)| Confirmation {
            session,
            after,
            through,
        });
    let item = (selection(), published()).prop_map(
        |(
            selection,
            Published {
                ttl_seconds,
                payload,
                metadata,
                no_echo,
                ..
            },
        )| {
            let selection = Selection::unfiltered(selection.audience);
            TransactionItem {
                message: Sent {
                    selection,
                    ttl_seconds,
                    payload,
                    metadata,
                },
                no_echo,
            }
        },
    );
    prop_oneof![
        (
            any::<u32>(),
            option::of(message_ids),
            option::of(any::<u64>())
        )
            .prop_map(|(retry_guard_seconds, message_ids, previous)| {
                Body::Configured {
                    rules: Rules {
                        retry_guard_seconds,
                        message_ids,
                        ..Rules::default()
                    },
                    previous: previous.map(Offset),
                }
            }),
        any::<(u64, bool)>().prop_map(|(name_hash, is_removed)| Body::Producer(Producer {
            name_hash,
            is_removed
        })),
        (any::<u64>(), vec(confirmation, 0..4)).prop_map(|(suppressed, confirmations)| {
            Body::Report(Report {
                suppressed,
                confirmations,
            })
        }),
        (connection_id(), any::<u64>()).prop_map(|(connection_id, original)| {
            Body::RetrySuppressed {
                connection_id,
                original: Offset(original),
            }
        }),
        (
            connection_id(),
            any::<(u64, u64, bool)>(),
            option::of(reply()),
            option::of(state())
        )
            .prop_map(
                |(connection_id, (ack_id, fingerprint, is_reply_dropped), reply, state)| {
                    let invocation = AckKey {
                        ack_id,
                        fingerprint: Fingerprint::from_stored(fingerprint),
                    };
                    Body::Invoked(Invoked {
                        connection_id,
                        invocation,
                        reply,
                        is_reply_dropped,
                        state,
                    })
                }
            ),
        (published(), vec(item, 0..3), option::of(any::<u64>())).prop_map(
            |(
                Published {
                    publisher, user_id, ..
                },
                items,
                sequence_id,
            )| {
                Body::Transaction(Transaction {
                    publisher,
                    user_id,
                    items,
                    sequence_id,
                    ..Transaction::default()
                })
            }
        ),
    ]
}

fn key() -> impl Strategy<Value = Key> {
    let ack = (any::<u64>(), any::<u64>()).prop_map(|(ack_id, fingerprint)| AckKey {
        ack_id,
        fingerprint: Fingerprint::from_stored(fingerprint),
    });
    let parts = (
        any::<u128>(),
        any::<u128>(),
        any::<u32>(),
        any::<u32>(),
        option::of(any::<u64>()),
    );
    let request = parts.prop_map(
        |(id, fingerprint, window_seconds, window_size, first_sent_at)| IdempotencyKey {
            digest: RequestDigest { id, fingerprint },
            window_seconds,
            window_size,
            first_sent_at,
            is_strict: window_seconds % 2 == 0,
        },
    );
    let keys = (option::of(ack), option::weighted(0.2, request));
    (any::<u128>(), any::<u64>(), any::<u64>(), keys).prop_map(
        |(boot, counter, resolved_below, (ack, request))| Key {
            append: AppendKey {
                boot: BootId(boot),
                counter,
                resolved_below,
            },
            ack,
            request,
        },
    )
}

fn refusal() -> impl Strategy<Value = Refusal> {
    use Refusal::*;
    select(vec![
        UnknownConnection,
        UnknownUser,
        TooManyPermissionEntries,
        TooManyGroups,
    ])
}

fn node_started() -> impl Strategy<Value = NodeStarted> {
    ("[a-z0-9.-]{1,20}", any::<u64>(), 1u8.., any::<bool>()).prop_map(
        |(node, observed_end, record_version, notify_disconnected)| NodeStarted {
            node: NodeName::new(&node).unwrap(),
            observed_end: Offset(observed_end),
            record_version,
            notify_disconnected,
        },
    )
}

fn body() -> impl Strategy<Value = Body> {
    prop_oneof![
        any::<(bool, bool, u64, Option<u64>)>().prop_map(
            |(notify_disconnected, ends_all_sessions, downtime_ms, ended_epoch_prefix)| {
                Body::Booted {
                    notify_disconnected,
                    ends_all_sessions,
                    downtime_ms,
                    ended_epoch_prefix,
                }
            }
        ),
        opened().prop_map(Body::Opened),
        (connection_id(), groups()).prop_map(|(connection_id, groups)| Body::Joined {
            connection_id,
            groups,
            rewind: None
        }),
        (connection_id(), groups()).prop_map(|(connection_id, groups)| Body::Left {
            connection_id,
            groups
        }),
        published().prop_map(Body::Published),
        (connection_id(), any_permission(), group()).prop_map(
            |(connection_id, permission, group)| {
                Body::Granted {
                    connection_id,
                    permission,
                    group,
                }
            }
        ),
        (connection_id(), any_permission(), group()).prop_map(
            |(connection_id, permission, group)| {
                Body::Revoked {
                    connection_id,
                    permission,
                    group,
                }
            }
        ),
        (
            connection_id(),
            reason(),
            option::of(any::<u64>()),
            option::of(any::<u64>())
        )
            .prop_map(
                |(connection_id, reason, disconnected_number, attach_offset)| {
                    let attach_offset = attach_offset.map(Offset);
                    Body::Ended {
                        connection_id,
                        reason,
                        disconnected_number,
                        attach_offset,
                    }
                }
            ),
        node_started().prop_map(Body::NodeStarted),
        any::<(u128, bool, bool)>().prop_map(|(boot, is_graceful, notify_disconnected)| {
            Body::NodeGone(NodeGone {
                boot: BootId(boot),
                is_graceful,
                notify_disconnected,
            })
        }),
        (connection_id(), subprotocol()).prop_map(|(connection_id, subprotocol)| Body::Attached {
            connection_id,
            subprotocol
        }),
        vec((connection_id(), any::<u64>()), 1..5).prop_map(|releases| {
            let release = |(connection_id, attach_offset)| Release {
                connection_id,
                attach_offset: Offset(attach_offset),
            };
            Body::Released {
                releases: releases.into_iter().map(release).collect(),
            }
        }),
        (connection_id(), option::of(reply()), option::of(state())).prop_map(
            |(connection_id, reply, state)| Body::Handled {
                connection_id,
                reply,
                state
            }
        ),
        vec(connection_id(), 0..4).prop_map(|connection_ids| Body::Notified { connection_ids }),
        vec((any::<u64>(), any::<u64>(), 0u64..2), 1..5).prop_map(|ack_floors| Body::Acked {
            ack_floors: to_ack_floors(&ack_floors)
        }),
        refusal().prop_map(Body::Refused),
        (selection(), published()).prop_map(|(selection, published)| {
            let Published {
                ttl_seconds,
                payload,
                metadata,
                ..
            } = published;
            Body::Sent(Sent {
                selection,
                ttl_seconds,
                payload,
                metadata,
            })
        }),
        (selection(), groups()).prop_map(|(selection, groups)| Body::Added {
            selection,
            groups,
            rewind: None
        }),
        (selection(), groups()).prop_map(|(selection, groups)| Body::Removed { selection, groups }),
        (selection(), any::<String>(), any::<bool>()).prop_map(
            |(selection, reason, notify_disconnected)| {
                Body::Closed {
                    selection,
                    reason,
                    notify_disconnected,
                }
            }
        ),
    ]
}

fn to_ack_floors(ack_floors: &[(u64, u64, u64)]) -> Vec<AckFloor> {
    let ack_floor = |&(session, sequence_id, expired)| AckFloor {
        session: Offset(session),
        sequence_id,
        expired,
    };
    ack_floors.iter().map(ack_floor).collect()
}

fn state() -> impl Strategy<Value = HandlerState> {
    vec(any::<u8>(), 0..20).prop_map(|bytes| HandlerState(bytes.into()))
}

fn reply() -> impl Strategy<Value = HandlerReply> {
    published().prop_map(
        |Published {
             payload, metadata, ..
         }| HandlerReply { payload, metadata },
    )
}

fn selection() -> impl Strategy<Value = Selection> {
    let audience = prop_oneof![
        Just(Audience::All),
        group().prop_map(Audience::Group),
        any::<String>().prop_map(|id| Audience::User(UserId::new(&id))),
        connection_id().prop_map(Audience::Connection),
    ];
    let filter = select(vec![
        "true",
        "userId eq 'ann'",
        "length(groups) gt 1 or 'a' in groups",
    ]);
    let filter = option::of(filter.prop_map(|text| Filter::parse(text).unwrap()));
    (audience, vec(connection_id(), 0..3), filter).prop_map(|(audience, excluded, filter)| {
        Selection {
            audience,
            excluded,
            filter,
        }
    })
}

fn subprotocol() -> impl Strategy<Value = Subprotocol> {
    use Subprotocol::*;
    select(vec![Json, JsonReliable, Raw, Protobuf, ProtobufReliable])
}

fn opened() -> impl Strategy<Value = Opened> {
    let user_id = option::of(any::<String>());
    let roles = vec(any::<String>(), 0..4);
    let handlers = (option::of(state()), option::of(any::<String>()));
    let identity = (connection_id(), user_id, subprotocol(), roles);
    (identity, groups(), any::<u32>(), any::<u32>(), handlers).prop_map(
        |(
            (connection_id, user_id, subprotocol, roles),
            groups,
            ack_window_size,
            retention_seconds,
            (state, custom_subprotocol),
        )| Opened {
            identity: SessionIdentity {
                connection_id,
                user_id: user_id.as_deref().map(UserId::new),
                subprotocol,
                custom_subprotocol,
            },
            roles: roles.into(),
            groups,
            ack_window_size,
            retention_seconds,
            state,
            rewind: None,
            token_expiry: crate::log::TokenExpiry::new(Time(
                u64::from(retention_seconds % 2) << 40,
            )),
        },
    )
}

fn published() -> impl Strategy<Value = Published> {
    let kind = select(vec![
        PayloadKind::Text,
        PayloadKind::Json,
        PayloadKind::Binary,
        PayloadKind::Any,
    ]);
    let payload = (kind, vec(any::<u8>(), 0..100));
    let metadata =
        prop::collection::btree_map("[!#$%&'*+.^_`|~0-9A-Za-z-]{1,20}", "[ -~]{0,20}", 0..4);
    let publisher = (option::of(connection_id()), option::of(any::<String>()));
    (
        publisher,
        groups(),
        any::<bool>(),
        any::<u16>(),
        payload,
        metadata,
    )
        .prop_map(
            |((publisher, user_id), groups, no_echo, ttl_seconds, (kind, bytes), entries)| {
                let metadata = Metadata::new(&entries).unwrap();
                Published {
                    publisher,
                    user_id: user_id.as_deref().map(UserId::new),
                    groups,
                    no_echo,
                    ttl_seconds,
                    payload: Payload {
                        kind,
                        bytes: bytes.into(),
                    },
                    metadata,
                }
            },
        )
}

#[test]
fn size_estimates_include_names_and_metadata() {
    let long = "g".repeat(1024);
    let groups = vec![GroupName::new(&long).unwrap(); 100];
    let keys: Vec<_> = (0..2048).map(|n| format!("{n:04}")).collect();
    let message = Published {
        publisher: Some(ConnectionId::new(&long)),
        user_id: Some(UserId::new(&long)),
        groups: groups.clone(),
        no_echo: false,
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::new(),
        },
        metadata: Metadata::new(keys.iter().map(|key| (key, ""))).unwrap(),
    };
    let joined = Body::Joined {
        connection_id: ConnectionId::new(&long),
        groups,
        rewind: None,
    };
    for body in [Body::Published(message), joined] {
        let record = fixtures::fixture_record(2, 1, None, None, body);
        let stored = record.encode().len();
        assert!(
            record.encoded_bytes().abs_diff(stored) < stored / 10,
            "{}",
            record.encoded_bytes()
        );
        assert!(record.memory_bytes() > stored);
    }
}

fn connection_id() -> impl Strategy<Value = ConnectionId> {
    any::<String>().prop_map(|id| ConnectionId::new(&id))
}

fn group() -> impl Strategy<Value = GroupName> {
    any::<String>().prop_filter_map("a blank group", |name| GroupName::new(&name).ok())
}

fn groups() -> impl Strategy<Value = Vec<GroupName>> {
    vec(group(), 0..4)
}

fn any_permission() -> impl Strategy<Value = Permission> {
    select(vec![Permission::JoinLeaveGroup, Permission::SendToGroup])
}

fn reason() -> impl Strategy<Value = EndReason> {
    select(
        (1..)
            .map_while(|number| EndReason::from_stored(number).ok())
            .collect::<Vec<_>>(),
    )
}
