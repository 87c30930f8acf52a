//! The checkpoint parts in `core/tests/fixtures`. Neighbouring fields have different values, so
//! that a swap shows.

use std::num::{NonZeroU16, NonZeroU64};
use std::sync::Arc;

use super::*;
use crate::log::tests::check;
use crate::log::{
    AckRange, AddressTag, ClientKey, CommandRefusal, DeliveryId, EndedStream, Extent, ExtentId,
    IssueTime, MemberState, MessageKey, OlderAcks, OpenStream, PageId, PartSet, PresenceKind,
    PresenceNotification, ProducerEpoch, RememberedStream, RequestDigest, Revocation, Rules,
    SessionToken, Stream, StreamMark, SubscriptionSettings, UserHash,
};
use crate::wire::{
    ConnectionId, Delivery, ErrorName, MessageDetail, Metadata, RewindOutcome, StreamError,
    StreamId, StreamOptions, StreamPart, SubscriptionName, WorkerName,
};

#[test]
fn the_encoding_of_the_hub_part_is_stable() {
    let bare = HubCheckpoint {
        chunk_offsets: hub().chunk_offsets,
        ..HubCheckpoint::default()
    };
    let emptied = HubCheckpoint {
        emptied_at: Some(Offset(2)),
        ..bare.clone()
    };
    let upgraded = HubCheckpoint {
        is_upgraded: true,
        ..bare.clone()
    };
    let mut evicted = bare.clone();
    evicted.history.evicted_through = Offset(5);
    evicted.history.evicted_time = Some(Time(6));
    let parts = [
        ("full", hub()),
        ("bare", bare),
        ("silent-worker", hub_with_silent_worker()),
        ("emptied", emptied),
        ("upgraded", upgraded),
        ("evicted", evicted),
    ];
    check(
        "hub-parts.txt",
        &parts,
        HubCheckpoint::encode,
        HubCheckpoint::decode,
    );
}

fn hub_with_silent_worker() -> HubCheckpoint {
    let mut hub = hub();
    let subscription = &mut hub.subscriptions.as_mut().unwrap().all[0];
    subscription.workers[0].is_silent = true;
    hub
}

#[test]
fn the_encoding_of_chunks_is_stable() {
    let parts = [
        ("full", chunk()),
        ("bare", ChunkCheckpoint::default()),
        ("tombstones", chunk_with_tombstones()),
        ("flagged", chunk_with_flag()),
        ("removals", chunk_with_removals()),
        ("removal-notice", chunk_with_removal_notice()),
        ("latest", chunk_with_latest()),
        ("hidden", chunk_with_hidden_session()),
        ("addition-notice", chunk_with_addition_notice()),
        ("third-version", chunk_of_third_version()),
    ];
    check(
        "chunks.txt",
        &parts,
        ChunkCheckpoint::encode,
        ChunkCheckpoint::decode,
    );
}

fn chunk_with_flag() -> ChunkCheckpoint {
    let mut chunk = chunk();
    let token = &mut chunk.sessions[0].token;
    token.state_renewals = 3;
    token.is_flagged = true;
    chunk
}

fn chunk_with_removal_notice() -> ChunkCheckpoint {
    let mut chunk = chunk();
    chunk.sessions[0].removals = vec![MembershipNotice {
        after: 1,
        offset: Offset(7),
        groups: vec![GroupName::new("a").unwrap()],
    }];
    chunk
}

fn chunk_with_latest() -> ChunkCheckpoint {
    let mut chunk = chunk();
    let publisher = crate::log::LatestPublisher::of_session(&ConnectionId::new("c1"));
    chunk.sessions[0].latest = vec![StoredLatest { id: 1, publisher }];
    chunk
}

fn chunk_with_hidden_session() -> ChunkCheckpoint {
    let mut chunk = chunk();
    chunk.sessions[0].identity.is_hidden = true;
    chunk
}

fn chunk_with_addition_notice() -> ChunkCheckpoint {
    let mut chunk = chunk_with_removal_notice();
    chunk.sessions[0].additions = std::mem::take(&mut chunk.sessions[0].removals);
    chunk
}

fn chunk_of_third_version() -> ChunkCheckpoint {
    let state = crate::wire::GroupState::new(&[("a".into(), "b".into())].into()).unwrap();
    let mut chunk = chunk();
    chunk.state_notifications = chunk.presence_messages.clone();
    chunk.state_notifications[0].member.group_state = Some(state.clone());
    let session = &mut chunk.sessions[0];
    session.receipts_confirmed = Some(Offset(9));
    session.state_roles = vec!["webpubsub.getGroupState".to_owned()];
    session.group_states = Some(GroupStatesCheckpoint {
        own: vec![(group("g"), state, Time(4))],
        subscribed: vec![group("h")],
        updated_at: Time(5),
    });
    chunk
}

fn chunk_with_removals() -> ChunkCheckpoint {
    let mut chunk = chunk();
    chunk.sessions[0].token.removals = Some(crate::log::Removals {
        count: 2,
        last_groups: vec![group("taken")],
    });
    chunk
}

#[test]
fn the_encoding_of_messages_is_stable() {
    let stream = MessageDetail::Stream(StreamPart {
        stream_id: StreamId::new("s"),
        number: 3,
        is_end: true,
        error: Some(stream_error()),
        parts: 2,
        lease: Some(7),
    });
    let delivery = MessageDetail::Delivery(Delivery {
        id: "d".to_owned(),
        subscription: "q".to_owned(),
        attempt: 2,
        wait_seconds: 30,
        position: None,
    });
    let from_server = Message {
        sender: Sender::Server,
        revision: None,
        part: 0,
        ..message()
    };
    let part = |message, expires_at| MessageCheckpoint {
        message,
        expires_at,
    };
    let parts = [
        ("from-group", part(message(), Some(Time(0)))),
        ("from-server", part(from_server, None)),
        ("stream", part(message().with_detail(stream), None)),
        ("delivery", part(message().with_detail(delivery), None)),
    ];
    check(
        "messages.txt",
        &parts,
        MessageCheckpoint::encode,
        MessageCheckpoint::decode,
    );
}

#[test]
fn the_encoding_of_request_pages_is_stable() {
    check(
        "request-pages.txt",
        &[("repeatable", requests())],
        |page| encode_requests(page),
        |bytes| decode_requests(RequestKind::Repeatable, bytes),
    );
}

#[test]
fn the_encoding_of_history_pages_is_stable() {
    let message = HistoryMessage {
        message_ref: place(7),
        message: message(),
        published_at: Time(8),
        expires_at_ms: NonZeroU64::new(9),
        time: Time(10),
        previous: mark(5),
        holder: 11,
        stream_offset: NonZeroU64::new(4),
        unechoed_by: Some(ClientKey::of(None, "client")),
    };
    let page = vec![
        Some(HistoryItem::Message(Arc::new(message))),
        None,
        Some(HistoryItem::EmptyBuffer(Arc::new((group("e"), mark(6))))),
    ];
    check(
        "history-pages.txt",
        &[("page", page)],
        |page| encode_history_page(page.iter().map(Option::as_ref)),
        decode_history_page,
    );
}

pub(super) fn hub() -> HubCheckpoint {
    let boot = BootId(1 << 64 | 2);
    let range = |first| RequestRange {
        first,
        next: first + 300,
    };
    let mut chunk_offsets = vec![Offset(700); usize::from(CHUNKS)];
    chunk_offsets[1] = Offset(690);
    let stream = Stream {
        connection_id: Some(ConnectionId::new("c")),
        user_id: Some(UserId::new("u")),
        id: StreamId::new("s"),
        options: StreamOptions::new(group("g")),
        remember_seconds: 2,
        client: None,
        address: None,
    };
    HubCheckpoint {
        time: Time(5),
        emptied_time: None,
        emptied_at: None,
        is_upgraded: false,
        proposers: vec![AppliedAppends {
            boot,
            resolved_below: 4,
            counters: vec![5, 7],
        }],
        requests: RequestsCheckpoint {
            plain: range(1),
            repeatable: range(2),
            message_ids: range(3),
            evicted_first_sent_at: Some(5),
            downtime_ms: 6,
        },
        chunk_offsets,
        chunk_hashes: vec![0; usize::from(CHUNKS)],
        nodes: vec![NodeCheckpoint {
            name: NodeName::new("n").unwrap(),
            boot,
            joined_offset: Offset(5),
            changed_offset: Offset(6),
            is_live: true,
            record_version: 2,
        }],
        suspended_groups: vec![group("g")],
        rules: RulesCheckpoint {
            rules: Rules {
                retry_guard_seconds: 5,
                ..Rules::default()
            },
            configured_offset: Some(6),
            last_retry_guard_seconds: 10,
        },
        retained_log: Some(RetainedLogCheckpoint {
            start: 1,
            spans: vec![LogSpan {
                end: 2,
                time: 3,
                bytes: 4,
            }],
            skipped: vec![
                OffsetRange {
                    start: 5,
                    end: 6,
                    parts: None,
                },
                OffsetRange {
                    start: 6,
                    end: 7,
                    parts: Some(parts(&[1, 99])),
                },
            ],
            deletions: [("a".to_owned(), 7)].into(),
            last_message: 8,
            earlier_deletions: [(9, "b".to_owned())].into(),
        }),
        producers: vec![ProducerEpoch {
            name_hash: 9,
            serial: 4,
        }],
        counts: PublishCounts {
            published: 8,
            suppressed: 2,
        },
        history: HistoryCheckpoint {
            default_pruned_mark: mark(1),
            last_message: mark(3),
            evicted_through: Offset(5),
            evicted_time: None,
            forgotten: None,
            pages: vec![(6, vec![0b101])],
            holes: [(group("h"), mark(7))].into(),
            kept_after: [("g*".to_owned(), mark(10))].into(),
            partial_sends: PartialSendsCheckpoint {
                by_group: [(12, Offset(9))].into(),
                forgotten_through: Offset(3),
            },
        },
        open_streams: vec![OpenStream {
            stream: Arc::new(stream),
            start_offset: Offset(3),
            next_number: 4,
            first_part: Some(Offset(5)),
            active_at: Time(6),
            closing: Some(ErrorName::Stale),
            part_hashes: vec![7, 8, 9],
        }],
        resignation: None,
        pending_cancels: vec![StreamMark {
            name: [1, 2],
            offset: Offset(3),
            expires_at: Time(4),
        }],
        finished_streams: vec![StreamMark {
            name: [5, 6],
            offset: Offset(7),
            expires_at: Time(8),
        }],
        stream_ends: vec![RememberedStream {
            key: [1, 2],
            expires_at: Time(3),
            idle_timeout_ms: 4,
            metadata_hash: 5,
            part_hashes: vec![6, 7],
            error: Some(stream_error()),
        }],
        subscriptions: Some(SubscriptionsCheckpoint {
            all: vec![subscription()],
            sealed_at: Offset(10),
            page_barrier: Offset(11),
        }),
        starts: vec![Start {
            offset: Offset(12),
            time: Time(13),
            shift: 14,
            downtime_ms: 15,
            ended_epoch_prefix: Some(16),
        }],
        revocations: RevocationsCheckpoint {
            users: vec![Revocation {
                user: UserHash::of(&UserId::new("ada")),
                issued_before: IssueTime(18),
            }],
            floor: IssueTime(17),
            pages: None,
        },
    }
}

pub(super) fn subscription() -> SubscriptionCheckpoint {
    let open = |cause| OpenMessage {
        serial: 1,
        published_at: Time(3),
        time: Time(9),
        bytes: 4,
        attempts: 2,
        has_expired: true,
        is_released: false,
        cause,
        reason: Some(ReasonRef {
            offset: Offset(5),
            part: 6,
            bytes: NonZeroU16::new(7).unwrap(),
        }),
    };
    let key = MessageKey {
        epoch_prefix: 3,
        serial: 4,
        part: 5,
    };
    let lease = Lease {
        origin: place(5),
        message: open(None),
        is_exclusive: true,
        wait_seconds: 30,
        connection_id: Some(ConnectionId::new("c")),
        worker: Some(WorkerName::new("w").unwrap()),
    };
    SubscriptionCheckpoint {
        name: SubscriptionName::new("q").unwrap(),
        settings: SubscriptionSettings::default(),
        created: Offset(1),
        previous: Offset(6),
        earlier_retention: EarlierRetention {
            before: Offset(7),
            seconds: 8,
        },
        counts: SubscriptionCounts {
            received: 1,
            delivered: 2,
            redelivered: 3,
            completed: 4,
            dead_lettered: 5,
            skipped: 6,
            expired_leases: 7,
            replayed: 8,
            released: 9,
        },
        backlog: backlog(),
        leases: [(DeliveryId { key, lease: 6 }, lease)].into(),
        delayed: [(place(6), open(None))].into(),
        order: OrderCheckpoint {
            lines: [(GroupName::new("g").unwrap(), [place(6), place(7)].into())].into(),
            held: [(place(7), open(None))].into(),
            pages: Vec::new(),
        },
        purged_groups: [].into(),
        was_last_lease_retry: true,
        dead: [
            (place(2), open(Some(DeathCause::Rejected))),
            (place(3), open(Some(DeathCause::DeliveriesExceeded))),
            (place(4), open(Some(DeathCause::Expired))),
        ]
        .into(),
        workers: vec![Worker {
            joined: Offset(2),
            boot: BootId(3),
            connection_id: None,
            credit: 4,
            bytes_max: 5,
            name: Some(WorkerName::new("w").unwrap()),
            producer: Some(ProducerEpoch {
                name_hash: 6,
                serial: 7,
            }),
            unresponsive_since: None,
            token: None,
            is_silent: false,
        }],
    }
}

fn backlog() -> BacklogCheckpoint {
    let extent = |first, page| Extent {
        id: ExtentId {
            first: place(first),
            last: place(first + 5),
            page,
        },
        stored_bytes: 9,
        waiting: 2,
        waiting_bytes: 3,
        open_bytes: 4,
    };
    let page = PageId {
        planned_at: Offset(10),
        boot: BootId(11),
        number: 12,
    };
    BacklogCheckpoint {
        cursor: place(7),
        first_published_at: Time(8),
        extents: vec![extent(2, Some(page)), extent(8, None)],
        lost: vec![place(2)],
    }
}

pub(super) fn chunk() -> ChunkCheckpoint {
    let subject = EventSubject {
        identity: identity("c2"),
        state: Some(HandlerState(Bytes::from_static(b"s"))),
    };
    let presence = |kind| PresenceNotification {
        subject: subject.clone(),
        offset: Offset(6),
        index: 7,
        time: Time(8),
        kind,
        group: group("g"),
        member: MemberState {
            metadata: Metadata::new([("name", "Bob")]).unwrap(),
            is_away: true,
            group_state: None,
        },
    };
    ChunkCheckpoint {
        state_notifications: Vec::new(),
        sessions: vec![session()],
        ended_counts: Some(DeliveryCounts {
            ended_unacknowledged: 6,
            imbalance: 7,
            ..DeliveryCounts::default()
        }),
        presence_messages: vec![presence(PresenceKind::Present)],
        presence_events: vec![presence(PresenceKind::Left)],
        pending_notifications: vec![Disconnected {
            subject,
            number: 3,
            time: Time(300),
            reason: "r".to_owned(),
        }],
        tombstones: Vec::new(),
    }
}

fn chunk_with_tombstones() -> ChunkCheckpoint {
    let mut session = session();
    session.gets_tombstone = true;
    session.older_acks.forgotten_max = Some(300);
    let provisional = TombstoneCheckpoint {
        connection_id: ConnectionId::new("c3"),
        principal: 1 << 60,
        ended_at: Time(400),
        last_sequence_id: 9,
        executed: ExecutedIds::new(2, vec![(3, 57), (59, 60)]),
        awaited: Some(Box::new(AwaitedHandoff {
            owner: BootId(5),
            end_offset: Offset(6),
        })),
    };
    let handed_off = TombstoneCheckpoint {
        connection_id: ConnectionId::new("c4"),
        awaited: None,
        ..provisional.clone()
    };
    ChunkCheckpoint {
        sessions: vec![session],
        tombstones: vec![provisional, handed_off],
        ..ChunkCheckpoint::default()
    }
}

fn session() -> SessionCheckpoint {
    let key = |ack_id| AckKey {
        ack_id,
        fingerprint: Fingerprint::from_stored(ack_id << 60),
    };
    let receipt = |rewind| Receipt {
        offset: Offset(300),
        rewind,
    };
    SessionCheckpoint {
        latest: Vec::new(),
        identity: identity("c1"),
        join_leave: AccessListCheckpoint {
            allows_all: true,
            patterns: vec!["p.*".to_owned()],
            allowed: vec![group("a")],
            denied: vec![group("d")],
            granted: vec![group("g")],
        },
        send: AccessListCheckpoint::default(),
        subscription_roles: vec!["r".to_owned()],
        groups: vec![group("lobby")],
        member_metadata: vec![(group("room"), Metadata::new([("name", "Ada")]).unwrap())],
        is_away: true,
        ack_window_size: 4,
        executed_acks: vec![key(5), key(4)],
        older_acks: OlderAcks {
            count: 300,
            ranges: vec![
                AckRange {
                    first: 7,
                    last: 200,
                    newest: 299,
                },
                AckRange {
                    first: u64::MAX,
                    last: u64::MAX,
                    newest: 12,
                },
            ],
            forgotten_max: None,
        },
        retention_seconds: 60,
        token: TokenCheckpoint {
            token: SessionToken {
                id: 11,
                subject: Some(UserHash::of(&UserId::new("ada"))),
                issued_at: Some(IssueTime(12)),
                expires_at: Some(Time(5_000)),
                stated_expiry: None,
            },
            groups: [group("named")].into(),
            is_revoked: true,
            is_renewed: false,
            by_grant: vec![group("g")],
            state_renewals: 0,
            is_flagged: false,
            removals: None,
        },
        sequence_ids: SequenceIdGenerator {
            last: 9,
            deliveries: 8,
            payload_bytes: 300,
        },
        unacknowledged: vec![
            StoredRun::single(8, MessageRef::at(Offset(1_000))),
            StoredRun::single(9, place(1_001)),
        ],
        end_reason: Some(EndReason::Evicted),
        state: Some(HandlerState(Bytes::from_static(b"state"))),
        boot_count: 2,
        opened_offset: Offset(300),
        ownership: Ownership {
            holder: Some(BootId(5)),
            attach_offset: Offset(302),
            owner: None,
            owner_since: Offset(301),
        },
        counts: DeliveryCounts {
            owed: 1,
            delivered: 2,
            acknowledged: 3,
            expired: 4,
            ..DeliveryCounts::default()
        },
        producer: Some(ProducerEpoch {
            name_hash: 9,
            serial: 300,
        }),
        unconfirmed: vec![(Offset(300), key(1)), (Offset(302), key(2))],
        invocations: vec![key(3)],
        responses: vec![(9, Some(MessageRef::at(Offset(300)))), (10, None)],
        has_revision: vec![true, false],
        receipts: ReceiptsCheckpoint {
            acks: vec![(1, receipt(None))],
            joins_without_ack: vec![receipt(Some(RewindOutcome {
                rewound: 2,
                is_complete: true,
                after: Some(3),
            }))],
        },
        ended_streams: vec![EndedStream {
            id: StreamId::new("s"),
            error: Some(stream_error()),
            time: Time(7),
            delivery: DeliveryId::parse("0000000000000001.2.3.4"),
        }],
        gets_tombstone: false,
        client: Some(ClientKey::of(None, "client")),
        overtaken: vec![3, 1],
        removals: Vec::new(),
        additions: Vec::new(),
        receipts_confirmed: None,
        state_roles: Vec::new(),
        group_states: None,
    }
}

fn parts(indexes: &[u32]) -> PartSet {
    let mut parts = PartSet::default();
    for index in indexes {
        parts.insert(*index);
    }
    parts
}

pub(super) fn requests() -> Vec<RememberedRequest> {
    let request = |number: u64, refusal| RememberedRequest {
        digest: RequestDigest {
            id: u128::from(number) << 100,
            fingerprint: 2,
        },
        time: Time(number),
        first_sent_at: Some(900),
        refusal,
        offset: Offset(300 + number),
        holder: 400 + number,
    };
    vec![
        request(1, None),
        request(2, Some(CommandRefusal::TooManyPermissionEntries)),
    ]
}

fn message() -> Message {
    Message {
        sender: Sender::Group {
            group: group("g"),
            user_id: Some(UserId::new("u")),
        },
        payload: Payload {
            kind: PayloadKind::Binary,
            bytes: Bytes::from_static(b"p"),
        },
        metadata: Metadata::new([("k", "v")]).unwrap(),
        revision: Some(7),
        part: 2,
        is_separate: false,
        detail: None,
    }
}

fn identity(connection_id: &str) -> SessionIdentity {
    SessionIdentity {
        connection_id: ConnectionId::new(connection_id),
        user_id: Some(UserId::new("u")),
        subprotocol: Subprotocol::JsonReliable,
        custom_subprotocol: Some("p".into()),
        address: Some(AddressTag::new(7)),
        is_hidden: false,
    }
}

fn stream_error() -> StreamError {
    StreamError {
        user_error_code: Some("c".to_owned()),
        ..StreamError::new(ErrorName::UserError, "m")
    }
}

fn group(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
}

fn place(offset: u64) -> MessageRef {
    MessageRef {
        offset: Offset(offset),
        part: 1,
    }
}

fn mark(offset: u64) -> Mark {
    Mark {
        offset: Offset(offset),
        time: Time(offset + 1),
        part: offset as u32 + 2,
    }
}
