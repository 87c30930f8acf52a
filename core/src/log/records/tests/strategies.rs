//! Generates arbitrary records.

use std::num::NonZeroU32;

use proptest::collection::vec;
use proptest::option;
use proptest::sample::select;

use super::*;

pub(super) fn record() -> impl Strategy<Value = Record> {
    let producer =
        any::<(u64, u64)>().prop_map(|(name_hash, serial)| ProducerEpoch { name_hash, serial });
    // Unboxed, these strategies overflow a test thread's stack.
    let body = prop_oneof![
        3 => body().boxed(),
        1 => extension_body().boxed(),
        1 => subscriptions::body().boxed(),
    ];
    (
        key(),
        any::<u64>(),
        option::of(any::<u64>()),
        option::weighted(0.1, producer),
        option::of(token()),
        body,
    )
        .prop_map(|(key, time, sequence_ack, producer, token, body)| Record {
            key,
            time: Time(time),
            sequence_ack,
            producer,
            token: token.and_then(|token| TokenStamp::new(Some(&UserId::new("ada")), &token)),
            body,
            overtaken: Box::default(),
        })
}

fn extension_body() -> impl Strategy<Value = Body> {
    let message_ids =
        any::<(u32, u32)>().prop_map(|(window_seconds, messages_max)| MessageIdRules {
            window_seconds,
            messages_max,
        });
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
                    is_job_despite_exclusions: false,
                    is_latest: false,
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
                Body::Configured(Configured {
                    rules: Rules {
                        retry_guard_seconds,
                        message_ids,
                        ..Rules::default()
                    },
                    previous: previous.map(Offset),
                })
            }),
        any::<(u64, bool)>().prop_map(|(name_hash, is_removed)| Body::Producer(Producer {
            name_hash,
            is_removed
        })),
        (any::<u64>(), vec(confirmation, 0..4), vec(expiry(), 0..3)).prop_map(
            |(suppressed, confirmations, expiries)| {
                Body::Ack(AckRecord::Report(Report {
                    suppressed,
                    confirmations,
                    expiries,
                }))
            }
        ),
        (connection_id(), any::<u64>()).prop_map(|(connection_id, original)| {
            Body::Ack(AckRecord::RetrySuppressed {
                connection_id,
                original: Offset(original),
            })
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
                    Body::Webhook(WebhookRecord::Invoked(Invoked {
                        connection_id,
                        invocation,
                        reply,
                        is_reply_dropped,
                        state,
                        state_renewals: 0,
                    }))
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
                Body::Message(MessageRecord::Transaction(Transaction {
                    publisher,
                    user_id,
                    items,
                    sequence_id,
                    ..Transaction::default()
                }))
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
        },
    );
    let keys = (
        option::of(ack),
        option::weighted(0.2, request),
        option::weighted(0.2, any::<u64>()),
        option::weighted(0.2, any::<u64>()),
    );
    (any::<u128>(), any::<u64>(), any::<u64>(), keys).prop_map(
        |(boot, counter, resolved_below, (ack, request, term, emptied_at))| Key {
            append: AppendKey {
                boot: BootId(boot),
                counter,
                resolved_below,
            },
            ack,
            request,
            term: term.map(Offset),
            emptied_at: emptied_at.map(Offset),
        },
    )
}

fn refusal() -> impl Strategy<Value = CommandRefusal> {
    use CommandRefusal::*;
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
        any::<([bool; 2], u64, Option<u64>)>().prop_map(
            |(flags, downtime_ms, ended_epoch_prefix)| {
                let [notify_disconnected, ends_all_sessions] = flags;
                Body::Cluster(ClusterRecord::Booted {
                    notify_disconnected,
                    ends_all_sessions,
                    downtime_ms,
                    ended_epoch_prefix,
                })
            }
        ),
        opened().prop_map(|value| Body::Session(SessionRecord::Opened(value))),
        (connection_id(), groups()).prop_map(|(connection_id, groups)| Body::Session(
            SessionRecord::Joined {
                connection_id,
                groups,
                rewind: None,
                metadata: None,
            }
        )),
        (connection_id(), groups()).prop_map(|(connection_id, groups)| Body::Session(
            SessionRecord::Left {
                connection_id,
                groups
            }
        )),
        published().prop_map(|value| Body::Message(MessageRecord::Published(value))),
        (connection_id(), any_permission(), group()).prop_map(
            |(connection_id, permission, group)| {
                Body::Session(SessionRecord::Granted {
                    connection_id,
                    permission,
                    group,
                })
            }
        ),
        (connection_id(), any_permission(), group()).prop_map(
            |(connection_id, permission, group)| {
                Body::Session(SessionRecord::Revoked {
                    connection_id,
                    permission,
                    group,
                })
            }
        ),
        (
            connection_id(),
            reason(),
            option::of(any::<u64>()),
            option::of(any::<u64>()),
            any::<Option<Box<str>>>()
        )
            .prop_map(
                |(connection_id, reason, disconnected_number, attach_offset, close_reason)| {
                    let attach_offset = attach_offset.map(Offset);
                    Body::Session(SessionRecord::Ended {
                        connection_id,
                        reason,
                        disconnected_number,
                        attach_offset,
                        close_reason,
                        may_show_rollback: false,
                    })
                }
            ),
        node_started().prop_map(|value| Body::Cluster(ClusterRecord::NodeStarted(value))),
        any::<bool>().prop_map(
            |notify_disconnected| Body::Cluster(ClusterRecord::Upgraded {
                notify_disconnected
            })
        ),
        any::<u128>().prop_map(|boot| Body::Cluster(ClusterRecord::Resigned {
            successor: BootId(boot)
        })),
        any::<(u128, bool, bool)>().prop_map(|(boot, is_graceful, notify_disconnected)| {
            Body::Cluster(ClusterRecord::NodeGone(NodeGone {
                boot: BootId(boot),
                is_graceful,
                notify_disconnected,
            }))
        }),
        (connection_id(), subprotocol(), option::of(renewal())).prop_map(
            |(connection_id, subprotocol, renewal)| Body::Cluster(ClusterRecord::Attached {
                connection_id,
                subprotocol,
                renewal,
            })
        ),
        vec((connection_id(), any::<u64>()), 1..5).prop_map(|handoffs| {
            let handoff = |(connection_id, attach_offset)| Handoff {
                connection_id,
                attach_offset: Offset(attach_offset),
            };
            Body::Cluster(ClusterRecord::HandedOff {
                handoffs: handoffs.into_iter().map(handoff).collect(),
            })
        }),
        (connection_id(), option::of(reply()), option::of(state())).prop_map(
            |(connection_id, reply, state)| Body::Webhook(WebhookRecord::Handled {
                connection_id,
                reply,
                state,
                state_renewals: 0,
            })
        ),
        vec(connection_id(), 0..4)
            .prop_map(|connection_ids| Body::Webhook(WebhookRecord::Notified { connection_ids })),
        vec((any::<u64>(), any::<u64>(), 0u64..2), 1..5).prop_map(|ack_floors| Body::Ack(
            AckRecord::Acked {
                ack_floors: to_ack_floors(&ack_floors)
            }
        )),
        refusal().prop_map(|value| Body::Command(CommandRecord::Refused(value))),
        (selection(), published()).prop_map(|(selection, published)| {
            let Published {
                ttl_seconds,
                payload,
                metadata,
                ..
            } = published;
            Body::Message(MessageRecord::Sent(Sent {
                selection,
                ttl_seconds,
                payload,
                metadata,
                is_job_despite_exclusions: false,
                is_latest: false,
            }))
        }),
        (selection(), groups()).prop_map(|(selection, groups)| Body::Command(
            CommandRecord::Added {
                selection,
                groups,
                rewind: None,
            }
        )),
        (selection(), groups()).prop_map(|(selection, groups)| Body::Command(
            CommandRecord::Removed { selection, groups }
        )),
        (selection(), any::<String>(), any::<bool>()).prop_map(
            |(selection, reason, notify_disconnected)| {
                Body::Command(CommandRecord::Closed {
                    selection,
                    reason,
                    notify_disconnected,
                })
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
    published().prop_map(|published| HandlerReply {
        payload: published.payload,
        metadata: published.metadata,
    })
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
            groups_tested_at: None,
        }
    })
}

fn subprotocol() -> impl Strategy<Value = Subprotocol> {
    use Subprotocol::*;
    select(vec![Json, JsonReliable, Raw, Protobuf, ProtobufReliable])
}

fn token() -> impl Strategy<Value = SessionToken> {
    any::<(u64, Option<String>, Option<u64>, Option<u64>)>().prop_map(
        |(id, subject, issued_at, expires_at)| SessionToken {
            id,
            subject: subject.map(|id| UserHash::of(&UserId::new(&id))),
            issued_at: issued_at.map(IssueTime),
            expires_at: expires_at.map(Time),
            stated_expiry: NonZeroU32::new(id as u32),
        },
    )
}

fn renewal() -> impl Strategy<Value = Box<Renewal>> {
    let roles = vec(any::<String>(), 0..4);
    (token(), roles, groups(), option::of(state())).prop_map(|(token, roles, groups, state)| {
        Box::new(Renewal {
            token,
            roles: roles.into(),
            groups,
            state,
            is_required: token.id % 2 == 0,
            state_renewals: (token.id % 3 == 0).then_some(1),
        })
    })
}

fn opened() -> impl Strategy<Value = Opened> {
    let user_id = option::of(any::<String>());
    let roles = vec(any::<String>(), 0..4);
    let handlers = (option::of(state()), option::of(any::<String>()));
    let identity = (connection_id(), user_id, subprotocol(), roles, token());
    (identity, groups(), any::<u32>(), any::<u32>(), handlers).prop_map(
        |(
            (connection_id, user_id, subprotocol, roles, token),
            groups,
            ack_window_size,
            retention_seconds,
            (state, custom_subprotocol),
        )| Opened {
            identity: SessionIdentity {
                connection_id,
                user_id: user_id.as_deref().map(UserId::new),
                subprotocol,
                custom_subprotocol: custom_subprotocol.map(Box::from),
                address: None,
                is_hidden: false,
            },
            roles: roles.into(),
            groups,
            ack_window_size,
            retention_seconds,
            state,
            rewind: None,
            token: Box::new(token),
            gets_tombstone: false,
            client: None,
        },
    )
}

pub(super) fn published() -> impl Strategy<Value = Published> {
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
                    client: None,
                    is_latest: false,
                    has_receipt: false,
                    clears_suspects: false,
                }
            },
        )
}

pub(super) fn connection_id() -> impl Strategy<Value = ConnectionId> {
    any::<String>().prop_map(|id| ConnectionId::new(&id))
}

pub(super) fn group() -> impl Strategy<Value = GroupName> {
    any::<String>().prop_filter_map("a blank group", |name| GroupName::new(&name).ok())
}

fn groups() -> impl Strategy<Value = Vec<GroupName>> {
    vec(group(), 0..4)
}

fn any_permission() -> impl Strategy<Value = Permission> {
    select(vec![Permission::JoinLeaveGroup, Permission::SendToGroup])
}

fn reason() -> impl Strategy<Value = EndReason> {
    select(END_REASONS.to_vec())
}

fn expiry() -> impl Strategy<Value = FingerprintExpiry> {
    (connection_id(), any::<u64>()).prop_map(|(connection_id, before)| FingerprintExpiry {
        connection_id,
        before,
    })
}
