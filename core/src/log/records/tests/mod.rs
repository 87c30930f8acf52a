use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::filter::Filter;
use crate::log::tests::{check, replace};
use crate::log::{BootId, DeathCause, Offset};
use crate::wire::{Metadata, Outcome, Payload, PayloadKind, Subprotocol, UserId};
use strategies::record;

mod fixtures;
mod strategies;
mod subscriptions;

const END_REASONS: [EndReason; 9] = [
    EndReason::ClientClosed,
    EndReason::ProtocolViolation,
    EndReason::OutboxFull,
    EndReason::Expired,
    EndReason::Evicted,
    EndReason::ClosedByApplication,
    EndReason::Stopped,
    EndReason::TokenRevoked,
    EndReason::TokenExpired,
];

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
        if !(1..=RECORD_VERSION).contains(&stored[0]) {
            prop_assert_eq!(read, Err(RecordError::UnknownVersion(stored[0])));
        } else if let Ok(read) = read {
            prop_assert_eq!(Record::decode(&read.encode()), Ok(read));
        }
    }
}

#[test]
fn the_encoding_of_records_is_stable() {
    check(
        "records.txt",
        &fixtures::expected_records(),
        Record::encode,
        |bytes| Record::decode(&bytes),
    );
}

#[test]
fn stored_numbers_never_change() {
    fn assert_numbered_in_order(variants: &[impl Encode<()>]) {
        for (number, variant) in (0..).zip(variants) {
            assert_eq!(cbor::to_vec(variant), [number]);
        }
    }
    assert_numbered_in_order(&[
        Subprotocol::Json,
        Subprotocol::JsonReliable,
        Subprotocol::Protobuf,
        Subprotocol::ProtobufReliable,
        Subprotocol::Raw,
    ]);
    assert_numbered_in_order(&[
        PayloadKind::Text,
        PayloadKind::Json,
        PayloadKind::Binary,
        PayloadKind::Any,
    ]);
    assert_numbered_in_order(&[Permission::JoinLeaveGroup, Permission::SendToGroup]);
    assert_numbered_in_order(&END_REASONS);
    assert_numbered_in_order(&[
        Outcome::Complete,
        Outcome::Abandon,
        Outcome::DeadLetter,
        Outcome::Renew,
        Outcome::Release,
    ]);
    assert_numbered_in_order(&[
        CommandRefusal::UnknownConnection,
        CommandRefusal::UnknownUser,
        CommandRefusal::TooManyPermissionEntries,
        CommandRefusal::TooManyGroups,
    ]);
    assert_numbered_in_order(&MessageState::ALL);
    assert_numbered_in_order(&[
        DeathCause::Rejected,
        DeathCause::DeliveriesExceeded,
        DeathCause::Expired,
    ]);
    assert_numbered_in_order(&[
        PresenceKind::Joined,
        PresenceKind::Left,
        PresenceKind::Present,
        PresenceKind::Suspended,
        PresenceKind::Updated,
        PresenceKind::Away,
        PresenceKind::Back,
    ]);
}

#[test]
fn a_full_log_accepts_only_the_listed_records() {
    let names_of = |class| -> BTreeSet<_> {
        let records = fixtures::expected_records();
        let infos = records.iter().map(|(_, record)| record.body.info());
        infos
            .filter(|info| info.class == class)
            .map(|info| info.name)
            .collect()
    };
    let essential = [
        "advances of subscriptions",
        "boots",
        "cancelled streams",
        "changes of rules",
        "changes of subscriptions",
        "closes by the application",
        "deletions of history",
        "cuts of history",
        "presence notifications",
        "log starts",
        "producer epochs",
        "purges of subscriptions",
        "reports",
        "requests to empty the hub",
        "revocations of tokens",
        "disconnect notifications",
        "permissions revoked",
        "sequence acks",
        "sessions attached",
        "sessions ended",
        "sessions handed off",
        "silences of workers",
        "stream ends",
        "upkeep of backlogs",
        "workers left",
    ];
    let draining = [
        "answers to jobs",
        "deliveries to workers",
        "settlements",
        "workers joined",
    ];
    assert_eq!(names_of(ReserveClass::Worker), draining.into());
    assert_eq!(names_of(ReserveClass::Essential), essential.into());
    assert_eq!(
        names_of(ReserveClass::Unconditional),
        [
            "gateways gone",
            "gateways started",
            "leaders resigned",
            "upgrades"
        ]
        .into()
    );
}

#[test]
fn empty_input_is_rejected() {
    assert_eq!(Record::decode(&[]), Err(RecordError::Empty));
}

#[test]
fn an_unknown_version_is_rejected() {
    for version in (0..=u8::MAX).filter(|version| !(1..=RECORD_VERSION).contains(version)) {
        let mut stored = encoded("booted").to_vec();
        stored[0] = version;
        assert_eq!(
            Record::decode(&stored),
            Err(RecordError::UnknownVersion(version))
        );
    }
}

#[test]
fn the_error_names_the_invalid_value() {
    // In CBOR, 0x60 + n starts a string of n bytes, and 0x80 + n an array of n elements.
    let cases: &[(&str, &[u8], &[u8], &str)] = &[
        ("opened", b"\x65lobby", b"\x60", "invalid group"),
        ("joined", b"\x65lobby", b"\x60", "invalid group"),
        ("left", b"\x65lobby", b"\x60", "invalid group"),
        ("published", b"\x65lobby", b"\x60", "invalid group"),
        ("granted", b"\x65lobby", b"\x60", "invalid group"),
        ("removed", b"\x65lobby", b"\x60", "invalid group"),
        ("sent", b"\x65lobby", b"\x60", "invalid group"),
        (
            "sent",
            b"\x6euserId eq null",
            b"\x66userId",
            "invalid filter",
        ),
        ("published", b"\x65trace", b"\x60", "invalid metadata"),
        ("published", b"\x65trace", b"\x62id", "invalid metadata"),
        (
            "published",
            b"\x19\x01\x2c",
            b"\x1a\0\x01\0\0",
            "65536 overflows",
        ),
        (
            "published",
            b"\x82\x01\x4a{",
            b"\x82\x04\x4a{",
            "unknown enum variant 4",
        ),
        (
            "published",
            b"\x82\x01\x4a{",
            b"\x81\x01\x4a{",
            "Payload::bytes",
        ),
        (
            "handled",
            b"\x82\x01\x4a{",
            b"\x82\x04\x4a{",
            "unknown enum variant 4",
        ),
        ("opened", b"ada\x01", b"ada\x05", "unknown enum variant 5"),
        ("revoked", b"c-1\x00", b"c-1\x02", "unknown enum variant 2"),
        ("ended", b"c-1\x03", b"c-1\x09", "unknown enum variant 9"),
        ("ended", b"c-1", b"\xff-1", "invalid utf-8"),
        (
            "joined-rewind-last",
            b"\x82\x00\x14",
            b"\x82\x04\x14",
            "unknown enum variant 4",
        ),
        (
            "purged",
            b"q\x82\x00\x03",
            b"q\x82\x00\x04",
            "unknown enum variant 4",
        ),
        ("worker-join", b"\x63w-1", b"\x60", "invalid worker"),
        ("worker-leave", b"\x61q", b"\x61-", "invalid subscription"),
        ("node-started", b"gw-1", b"gw 1", "invalid node"),
        (
            "node-gone",
            b"\x50\xff\xee",
            b"\x4f\xee",
            "invalid 128-bit number",
        ),
        (
            "acked",
            b"\x89\x03",
            b"\x88\x03",
            "invalid list of differences",
        ),
    ];
    for (name, old, new, text) in cases {
        assert_damaged(&replace(&encoded(name), old, new), text);
    }
    let started = NodeStarted {
        node: NodeName::new("n").unwrap(),
        observed_end: Offset(0),
        record_version: 0,
        notify_disconnected: false,
    };
    for (body, text) in [
        (
            Body::Ack(AckRecord::Acked { ack_floors: vec![] }),
            "invalid list of ack floors",
        ),
        (
            Body::Cluster(ClusterRecord::HandedOff { handoffs: vec![] }),
            "invalid list of handoffs",
        ),
        (
            Body::Cluster(ClusterRecord::NodeStarted(started)),
            "invalid record version",
        ),
    ] {
        assert_damaged(
            &fixtures::fixture_record(2, 1, None, None, body).encode(),
            text,
        );
    }
}

#[test]
fn a_missing_key_and_a_missing_or_unknown_body_are_rejected() {
    let Record { key, time, .. } = fixture("booted");
    let none = None::<u8>;
    assert_damaged(&[RECORD_VERSION, 0x80], "Record::key");
    assert_damaged(&with_version(&(key, time)), "Record::body");
    assert_damaged(
        &with_version(&(key, time, none, none, [600])),
        "unknown enum variant 600",
    );
}

#[test]
fn unknown_fields_are_ignored() {
    let record = fixture("booted");
    let none = None::<u8>;
    let newer = with_version(&(
        record.key,
        record.time,
        none,
        none,
        &record.body,
        none,
        [0_u64; 0],
        ["new"],
    ));
    assert_eq!(Record::decode(&newer), Ok(record));
}

#[test]
fn a_huge_length_allocates_nothing() {
    let huge = |major_type: u8| [&[major_type | 27][..], &(3_u64 << 61).to_be_bytes()].concat();
    let cases: [(&str, &[u8], u8); 5] = [
        ("published", b"\x82\x65lobby", 0x80),
        ("published", b"\x65lobby", 0x60),
        ("published", b"\x4a{", 0x40),
        ("published", b"\xa2\x62id", 0xa0),
        ("acked", b"\x89\x03", 0x80),
    ];
    for (name, old, major_type) in cases {
        let new = [&huge(major_type), &old[1..]].concat();
        assert_damaged(&replace(&encoded(name), old, &new), "");
    }
}

#[test]
fn errors_do_not_leak_the_payload() {
    let bytes = replace(&encoded("published"), b"ada", b"\xffda");
    let error = Record::decode(&bytes).unwrap_err();
    let error_text = format!("{error} {error:?}");
    assert!(
        !error_text.contains("1.0") && !error_text.contains("trace"),
        "{error_text}"
    );
}

#[track_caller]
fn assert_damaged(bytes: &[u8], text: &str) {
    let read = Record::decode(bytes);
    assert!(
        matches!(&read, Err(RecordError::Damaged(detail)) if detail.contains(text)),
        "{text}: {read:?}"
    );
}

fn fixture(name: &str) -> Record {
    let mut records = fixtures::expected_records().into_iter();
    records.find(|(other, _)| *other == name).unwrap().1
}

fn encoded(name: &str) -> Bytes {
    fixture(name).encode()
}

fn with_version(value: &impl Encode<()>) -> Vec<u8> {
    [vec![RECORD_VERSION], cbor::to_vec(value)].concat()
}

fn group_name(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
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
        client: None,
        is_latest: false,
        has_receipt: false,
        clears_suspects: false,
    };
    let joined = Body::Session(SessionRecord::Joined {
        connection_id: ConnectionId::new(&long),
        groups,
        rewind: None,
        metadata: None,
    });
    for body in [Body::Message(MessageRecord::Published(message)), joined] {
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
