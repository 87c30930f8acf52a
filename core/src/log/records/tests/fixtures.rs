//! The records in `core/tests/fixtures/records.txt`.

mod extensions;

use super::*;
use extensions::{extension_records, history_records, presence_records, stream_records};

/// Returns each fixture's name and the record that it encodes.
pub(super) fn expected_records() -> Vec<(&'static str, Record)> {
    [
        client_records(),
        application_records(),
        event_handler_records(),
        vec![(
            "log-start",
            fixture_record(
                2,
                1,
                None,
                None,
                Body::History(HistoryRecord::LogStart(Offset(300))),
            ),
        )],
        latest_records(),
        other_records(),
        node_records(),
        presence_records(),
        extension_records(),
        history_records(),
        stream_records(),
        token_records(),
        suspension_records(),
        subscriptions::expected_records(),
        third_version_records(),
    ]
    .concat()
}

fn session_token() -> SessionToken {
    SessionToken {
        id: 11,
        subject: Some(UserHash::of(&UserId::new("ada"))),
        issued_at: Some(IssueTime(1_764_284_400_123_456)),
        expires_at: Some(Time(5_000)),
        stated_expiry: None,
    }
}

/// A revocation, and a renewal with its stamp.
fn token_records() -> Vec<(&'static str, Record)> {
    let ada = UserId::new("ada");
    let revoked = Body::Command(CommandRecord::TokensRevoked {
        selection: Selection::unfiltered(Audience::User(ada.clone())),
        revocation: Revocation {
            user: UserHash::of(&ada),
            issued_before: IssueTime(1_764_284_400_123_000),
        },
        notify_disconnected: true,
    });
    let renewal = Renewal {
        token: session_token(),
        roles: ["webpubsub.sendToGroup".to_owned()].into(),
        groups: vec![group_name("a"), group_name("b")],
        state: Some(HandlerState(Bytes::from_static(b"state"))),
        is_required: false,
        state_renewals: Some(2),
    };
    let renewed = Body::Cluster(ClusterRecord::Attached {
        connection_id: ConnectionId::new("c-1"),
        subprotocol: Subprotocol::JsonReliable,
        renewal: Some(Box::new(renewal)),
    });
    let renewed = Record {
        token: TokenStamp::new(Some(&ada), &session_token()),
        ..fixture_record(2, 1, None, None, renewed)
    };
    vec![
        ("tokens-revoked", fixture_record(2, 1, None, None, revoked)),
        ("renewed", renewed),
    ]
}

/// The records with the fields that keep a suspended session from gaining anything.
fn suspension_records() -> Vec<(&'static str, Record)> {
    let by_groups = Selection {
        filter: Filter::parse("'staff' in groups").ok(),
        groups_tested_at: Some(Time(6_000)),
        ..Selection::unfiltered(Audience::All)
    };
    let added = CommandRecord::Added {
        selection: by_groups.clone(),
        groups: vec![group_name("a")],
        rewind: None,
    };
    let removed = CommandRecord::Removed {
        selection: by_groups,
        groups: vec![group_name("a")],
    };
    let handled = WebhookRecord::Handled {
        connection_id: ConnectionId::new("c-1"),
        reply: None,
        state: Some(HandlerState(Bytes::from_static(b"state"))),
        state_renewals: 3,
    };
    let record = |body| fixture_record(2, 1, None, None, body);
    vec![
        ("added-at", record(Body::Command(added))),
        ("removed-at", record(Body::Command(removed))),
        ("handled-after-renewals", record(Body::Webhook(handled))),
    ]
}

/// Client requests, and the start and end of sessions.
fn client_records() -> Vec<(&'static str, Record)> {
    let c1 = || ConnectionId::new("c-1");
    let lobby = || group_name("lobby");
    let plain_record = |body| fixture_record(2, 1, None, None, body);
    let metadata = Metadata::new([("trace", "a1"), ("id", "7")]).unwrap();
    let opened = Opened {
        identity: SessionIdentity {
            connection_id: c1(),
            user_id: Some(UserId::new("ada")),
            subprotocol: Subprotocol::JsonReliable,
            custom_subprotocol: None,
            address: None,
            is_hidden: false,
        },
        roles: [
            "webpubsub.sendToGroup".to_owned(),
            "webpubsub.joinLeaveGroups.a.*".to_owned(),
        ]
        .into(),
        groups: vec![lobby(), group_name("grün")],
        ack_window_size: 10_000,
        retention_seconds: 60,
        state: None,
        rewind: None,
        token: Box::new(session_token()),
        gets_tombstone: false,
        client: None,
    };
    let opened_with_tombstone = Opened {
        gets_tombstone: true,
        client: Some(ClientKey::of(None, "client")),
        ..opened.clone()
    };
    let opened = fixture_record(
        300,
        299,
        None,
        None,
        Body::Session(SessionRecord::Opened(opened)),
    );
    let opened_bare = Opened {
        identity: SessionIdentity {
            connection_id: ConnectionId::new("c-2"),
            user_id: None,
            subprotocol: Subprotocol::Raw,
            custom_subprotocol: None,
            address: None,
            is_hidden: false,
        },
        roles: Box::default(),
        groups: vec![],
        ack_window_size: 0,
        retention_seconds: 0,
        state: None,
        rewind: None,
        token: Default::default(),
        gets_tombstone: false,
        client: None,
    };
    let published = Published {
        publisher: Some(c1()),
        user_id: Some(UserId::new("ada")),
        groups: vec![lobby(), group_name("a.b")],
        no_echo: true,
        ttl_seconds: 300,
        payload: Payload {
            kind: PayloadKind::Json,
            bytes: Bytes::from_static(b"{\"n\": 1.0}"),
        },
        metadata,
        client: Some(ClientKey::of(None, "client")),
        is_latest: false,
        has_receipt: false,
        clears_suspects: false,
    };
    let published_bare = Published {
        publisher: None,
        user_id: None,
        groups: vec![lobby()],
        no_echo: false,
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::new(),
        },
        metadata: Metadata::default(),
        client: None,
        is_latest: false,
        has_receipt: false,
        clears_suspects: false,
    };
    let several_groups = vec![group_name("a"), group_name("b"), group_name("c.d")];
    vec![
        (
            "booted",
            fixture_record(
                0,
                0,
                None,
                None,
                Body::Cluster(ClusterRecord::Booted {
                    notify_disconnected: false,
                    ends_all_sessions: false,
                    downtime_ms: 0,
                    ended_epoch_prefix: None,
                }),
            ),
        ),
        ("opened", opened),
        (
            "opened-bare",
            fixture_record(
                1,
                1,
                None,
                None,
                Body::Session(SessionRecord::Opened(opened_bare)),
            ),
        ),
        (
            "joined",
            fixture_record(
                2,
                1,
                None,
                Some((0, 0x1122_3344_5566_7788)),
                Body::Session(SessionRecord::Joined {
                    connection_id: c1(),
                    groups: vec![lobby()],
                    rewind: None,
                    metadata: None,
                }),
            ),
        ),
        (
            "joined-several",
            fixture_record(
                2,
                1,
                Some(17),
                None,
                Body::Session(SessionRecord::Joined {
                    connection_id: c1(),
                    groups: several_groups,
                    rewind: None,
                    metadata: None,
                }),
            ),
        ),
        (
            "joined-with-metadata",
            plain_record(Body::Session(SessionRecord::Joined {
                connection_id: c1(),
                groups: vec![lobby()],
                rewind: None,
                metadata: Some(Metadata::new([("name", "Ada")]).unwrap()),
            })),
        ),
        (
            "away",
            plain_record(Body::Session(SessionRecord::Away {
                connection_id: c1(),
                is_away: true,
                attach_offset: Offset(300),
            })),
        ),
        (
            "left",
            plain_record(Body::Session(SessionRecord::Left {
                connection_id: c1(),
                groups: vec![lobby()],
            })),
        ),
        (
            "published",
            fixture_record(
                70_000,
                69_990,
                Some((1 << 53) - 1),
                Some((u64::MAX, u64::MAX)),
                Body::Message(MessageRecord::Published(published)),
            ),
        ),
        (
            "published-bare",
            plain_record(Body::Message(MessageRecord::Published(published_bare))),
        ),
        (
            "granted",
            plain_record(Body::Session(SessionRecord::Granted {
                connection_id: c1(),
                permission: Permission::SendToGroup,
                group: lobby(),
            })),
        ),
        (
            "revoked",
            plain_record(Body::Session(SessionRecord::Revoked {
                connection_id: c1(),
                permission: Permission::JoinLeaveGroup,
                group: lobby(),
            })),
        ),
        (
            "opened-tombstone",
            plain_record(Body::Session(SessionRecord::Opened(opened_with_tombstone))),
        ),
        (
            "ended-rolled-back",
            plain_record(Body::Session(SessionRecord::Ended {
                connection_id: c1(),
                reason: EndReason::ProtocolViolation,
                disconnected_number: None,
                attach_offset: None,
                close_reason: None,
                may_show_rollback: true,
            })),
        ),
        (
            "ended",
            plain_record(Body::Session(SessionRecord::Ended {
                connection_id: c1(),
                reason: EndReason::Expired,
                disconnected_number: None,
                attach_offset: None,
                close_reason: None,
                may_show_rollback: false,
            })),
        ),
    ]
}

/// Requests of the application.
fn application_records() -> Vec<(&'static str, Record)> {
    let plain_record = |body| fixture_record(2, 1, None, None, body);
    let metadata = Metadata::new([("trace", "a1")]).unwrap();
    let selection = Selection {
        audience: Audience::Group(group_name("lobby")),
        excluded: vec![ConnectionId::new("c-1"), ConnectionId::new("c,2")],
        filter: Some(Filter::parse("userId eq null").unwrap()),
        groups_tested_at: None,
    };
    let sent = Sent {
        selection,
        ttl_seconds: 300,
        payload: Payload {
            kind: PayloadKind::Json,
            bytes: Bytes::from_static(b"{\"n\": 1.0}"),
        },
        metadata,
        is_job_despite_exclusions: false,
        is_latest: false,
    };
    let mut sent = plain_record(Body::Message(MessageRecord::Sent(sent)));
    sent.key.request = Some(IdempotencyKey {
        digest: RequestDigest {
            id: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff,
            fingerprint: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10,
        },
        window_seconds: 300,
        window_size: 100_000,
        first_sent_at: None,
    });
    let sent_bare = Sent {
        selection: Selection::unfiltered(Audience::All),
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::new(),
        },
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: false,
    };
    let user = || Selection::unfiltered(Audience::User(UserId::new("ada")));
    let connection = || Selection::unfiltered(Audience::Connection(ConnectionId::new("c-1")));
    let groups = vec![group_name("lobby"), group_name("a.b")];
    vec![
        ("sent", sent),
        (
            "sent-bare",
            plain_record(Body::Message(MessageRecord::Sent(sent_bare))),
        ),
        (
            "added",
            plain_record(Body::Command(CommandRecord::Added {
                selection: user(),
                groups: groups.clone(),
                rewind: None,
            })),
        ),
        (
            "removed",
            plain_record(Body::Command(CommandRecord::Removed {
                selection: connection(),
                groups,
            })),
        ),
        (
            "removed-from-all",
            plain_record(Body::Command(CommandRecord::Removed {
                selection: user(),
                groups: Vec::new(),
            })),
        ),
        (
            "closed",
            plain_record(Body::Command(CommandRecord::Closed {
                selection: connection(),
                reason: "maintenance".to_owned(),
                notify_disconnected: false,
            })),
        ),
    ]
}

/// Records that involve event handlers.
fn event_handler_records() -> Vec<(&'static str, Record)> {
    let c1 = || ConnectionId::new("c-1");
    let plain_record = |body| fixture_record(2, 1, None, None, body);
    let state = || Some(HandlerState(Bytes::from_static(b"eyJhIjoxfQ==")));
    let metadata = Metadata::new([("trace", "a1")]).unwrap();
    let opened = Opened {
        identity: SessionIdentity {
            connection_id: c1(),
            user_id: None,
            subprotocol: Subprotocol::Raw,
            custom_subprotocol: Some("chat.v1".into()),
            address: Some(AddressTag::new(7)),
            is_hidden: false,
        },
        roles: Box::default(),
        groups: vec![],
        ack_window_size: 10_000,
        retention_seconds: 60,
        state: state(),
        rewind: None,
        token: Default::default(),
        gets_tombstone: false,
        client: None,
    };
    let reply = HandlerReply {
        payload: Payload {
            kind: PayloadKind::Json,
            bytes: Bytes::from_static(b"{\"n\": 1.0}"),
        },
        metadata,
    };
    let handled = Body::Webhook(WebhookRecord::Handled {
        connection_id: c1(),
        reply: Some(reply),
        state: state(),
        state_renewals: 0,
    });
    let handled = fixture_record(2, 1, None, Some((7, 0x1122_3344_5566_7788)), handled);
    let empty_state = Some(HandlerState::default());
    let selection = Selection::unfiltered(Audience::All);
    vec![
        (
            "booted-notify",
            fixture_record(
                0,
                0,
                None,
                None,
                Body::Cluster(ClusterRecord::Booted {
                    notify_disconnected: true,
                    ends_all_sessions: false,
                    downtime_ms: 0,
                    ended_epoch_prefix: None,
                }),
            ),
        ),
        (
            "opened-with-state",
            plain_record(Body::Session(SessionRecord::Opened(opened))),
        ),
        (
            "ended-notify",
            plain_record(Body::Session(SessionRecord::Ended {
                connection_id: c1(),
                reason: EndReason::Expired,
                disconnected_number: Some(3),
                attach_offset: None,
                close_reason: None,
                may_show_rollback: false,
            })),
        ),
        (
            "closed-notify",
            plain_record(Body::Command(CommandRecord::Closed {
                selection,
                reason: String::new(),
                notify_disconnected: true,
            })),
        ),
        ("handled", handled),
        (
            "handled-bare",
            plain_record(Body::Webhook(WebhookRecord::Handled {
                connection_id: c1(),
                reply: None,
                state: empty_state,
                state_renewals: 0,
            })),
        ),
        (
            "notified",
            plain_record(Body::Webhook(WebhookRecord::Notified {
                connection_ids: vec![c1(), ConnectionId::new("c-2")],
            })),
        ),
    ]
}

/// Ack floors, a boot from a backup, and a refusal.
fn other_records() -> Vec<(&'static str, Record)> {
    let ack_floor = |session, sequence_id| AckFloor {
        session: Offset(session),
        sequence_id,
        expired: 0,
    };
    let ack_floors = vec![ack_floor(3, 17), ack_floor(300, 0), ack_floor(301, 1 << 40)];
    let booted = Body::Cluster(ClusterRecord::Booted {
        notify_disconnected: true,
        ends_all_sessions: true,
        downtime_ms: 9_000,
        ended_epoch_prefix: Some(0xab),
    });
    let mut refused = fixture_record(
        2,
        1,
        None,
        None,
        Body::Command(CommandRecord::Refused(CommandRefusal::UnknownUser)),
    );
    refused.key.request = Some(IdempotencyKey {
        digest: RequestDigest {
            id: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff,
            fingerprint: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10,
        },
        window_seconds: 300,
        window_size: 100_000,
        first_sent_at: Some(1_764_284_400),
    });
    vec![
        (
            "acked",
            fixture_record(2, 1, None, None, Body::Ack(AckRecord::Acked { ack_floors })),
        ),
        ("booted-backup", fixture_record(0, 0, None, None, booted)),
        ("refused", refused),
    ]
}

/// Records of gateways that share a log.
fn node_records() -> Vec<(&'static str, Record)> {
    let c1 = ConnectionId::new("c-1");
    let c2 = ConnectionId::new("c-2");
    let plain_record = |body| fixture_record(2, 1, None, None, body);
    let started = NodeStarted {
        node: NodeName::new("gw-1").unwrap(),
        observed_end: Offset(300),
        record_version: 2,
        notify_disconnected: true,
    };
    let gone = NodeGone {
        boot: BootId(0xffee_ddcc_bbaa_9988_7766_5544_3322_1100),
        is_graceful: true,
        notify_disconnected: true,
    };
    let successor = gone.boot;
    let mut resigned = plain_record(Body::Cluster(ClusterRecord::Resigned { successor }));
    resigned.key.term = Some(Offset(290));
    let handoff = |connection_id: &ConnectionId, attach_offset| Handoff {
        connection_id: connection_id.clone(),
        attach_offset: Offset(attach_offset),
    };
    let handoffs = vec![handoff(&c1, 300), handoff(&c2, 310)];
    let subprotocol = Subprotocol::JsonReliable;
    let ended = Body::Session(SessionRecord::Ended {
        connection_id: c1.clone(),
        reason: EndReason::Expired,
        disconnected_number: None,
        attach_offset: Some(Offset(300)),
        close_reason: None,
        may_show_rollback: false,
    });
    let status = crate::log::NodeStatus {
        version: "1".to_owned(),
        health: crate::log::HealthStatus::Ready,
        hubs: 3,
        hubs_led: 2,
        sockets: 5,
        held_sessions: 6,
        awaiting_handoff: 1,
        orphans: 4,
        lag_ms: 9,
        clock_skew_ms: -8,
        silent_peers: vec!["b".to_owned()],
        messages_in: 10,
        messages_out: 11,
        secret_fingerprint: 12,
        rules_hash: 13,
        rules_differences: vec!["d".to_owned()],
        record_version: 2,
    };
    let heartbeat = crate::log::Heartbeat {
        node: started.node.clone(),
        number: 7,
        status,
    };
    let upgraded = ClusterRecord::Upgraded {
        notify_disconnected: true,
    };
    vec![
        ("upgraded", plain_record(Body::Cluster(upgraded))),
        (
            "history-cut",
            plain_record(Body::History(HistoryRecord::HistoryCut(70_000))),
        ),
        (
            "heartbeat",
            plain_record(Body::Cluster(ClusterRecord::Heartbeat(Box::new(heartbeat)))),
        ),
        (
            "node-started",
            fixture_record(
                0,
                0,
                None,
                None,
                Body::Cluster(ClusterRecord::NodeStarted(started)),
            ),
        ),
        (
            "node-gone",
            plain_record(Body::Cluster(ClusterRecord::NodeGone(gone))),
        ),
        (
            "attached",
            plain_record(Body::Cluster(ClusterRecord::Attached {
                connection_id: c1,
                subprotocol,
                renewal: None,
            })),
        ),
        (
            "released",
            plain_record(Body::Cluster(ClusterRecord::HandedOff { handoffs })),
        ),
        ("resigned", resigned),
        ("ended-attachment", plain_record(ended)),
    ]
}

pub(super) fn fixture_record(
    counter: u64,
    resolved_below: u64,
    sequence_ack: Option<u64>,
    ack: Option<(u64, u64)>,
    body: Body,
) -> Record {
    let boot = BootId(0x0123_4567_89ab_cdef_fedc_ba98_7654_3210);
    let ack = ack.map(|(ack_id, fingerprint)| AckKey {
        ack_id,
        fingerprint: Fingerprint::from_stored(fingerprint),
    });
    let key = Key {
        append: AppendKey {
            boot,
            counter,
            resolved_below,
        },
        ack,
        request: None,
        term: None,
        emptied_at: None,
    };
    Record {
        key,
        time: Time(1_764_284_400_123),
        sequence_ack,
        body,
        producer: None,
        token: None,
        overtaken: Box::default(),
    }
}

fn latest_records() -> Vec<(&'static str, Record)> {
    let published = Published {
        publisher: Some(ConnectionId::new("c1")),
        user_id: None,
        groups: vec![GroupName::new("lobby").unwrap()],
        no_echo: false,
        ttl_seconds: 0,
        payload: Payload::empty_text(),
        metadata: Metadata::default(),
        client: None,
        is_latest: true,
        has_receipt: false,
        clears_suspects: false,
    };
    let sent = Sent {
        selection: Selection::unfiltered(Audience::Group(GroupName::new("lobby").unwrap())),
        ttl_seconds: 0,
        payload: Payload::empty_text(),
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: true,
    };
    let record = |message| fixture_record(2, 1, None, None, Body::Message(message));
    vec![
        (
            "published-latest",
            record(MessageRecord::Published(published)),
        ),
        ("sent-latest", record(MessageRecord::Sent(sent))),
    ]
}

fn third_version_records() -> Vec<(&'static str, Record)> {
    let record = |body| fixture_record(2, 1, None, None, body);
    let connection_id = ConnectionId::new("c1");
    let group = GroupName::new("lobby").unwrap();
    let state_record = |change| {
        record(Body::Session(SessionRecord::GroupState {
            connection_id: connection_id.clone(),
            group: group.clone(),
            change,
        }))
    };
    let state = crate::wire::GroupState::new(&[("a".into(), "b".into())].into());
    let published = Published {
        publisher: Some(connection_id.clone()),
        user_id: None,
        groups: vec![group.clone()],
        no_echo: false,
        ttl_seconds: 0,
        payload: Payload::empty_text(),
        metadata: Metadata::default(),
        client: None,
        is_latest: false,
        has_receipt: true,
        clears_suspects: true,
    };
    let sent = GroupStatesSent {
        messages: vec![GroupStatesMessage {
            group: group.clone(),
            recipients: vec![connection_id.clone()],
            is_snapshot: true,
            items: "[]".into(),
        }],
        removed: vec![NotificationKey {
            connection_id: connection_id.clone(),
            offset: Offset(7),
            index: 1,
        }],
    };
    let excluding = Sent {
        selection: Selection {
            excluded: vec![connection_id.clone()],
            ..Selection::unfiltered(Audience::Group(group.clone()))
        },
        ttl_seconds: 0,
        payload: Payload::empty_text(),
        metadata: Metadata::default(),
        is_latest: false,
        is_job_despite_exclusions: true,
    };
    vec![
        (
            "sent-as-job-despite-exclusions",
            record(Body::Message(MessageRecord::Sent(excluding))),
        ),
        (
            "published-with-receipt",
            record(Body::Message(MessageRecord::Published(published))),
        ),
        (
            "group-state-set",
            state_record(GroupStateChange::Set(state)),
        ),
        (
            "group-state-cleared",
            state_record(GroupStateChange::Set(None)),
        ),
        (
            "group-state-subscribed",
            state_record(GroupStateChange::Subscribe(11)),
        ),
        (
            "group-state-unsubscribed",
            state_record(GroupStateChange::Unsubscribe),
        ),
        ("group-states-sent", record(Body::GroupStatesSent(sent))),
    ]
}
