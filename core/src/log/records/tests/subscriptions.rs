//! The fixtures and strategies for the records of subscriptions, and the tests of the page format.

use proptest::option;
use proptest::sample::{Index, select};

use super::fixtures::fixture_record;
use super::strategies::{connection_id, group, published};
use super::*;
use crate::log::{Extent, ExtentId, Item, MessageRef, Page, PageId};
use crate::wire::{SubscriptionName, WorkerName};

const PAGE_ID: PageId = PageId {
    planned_at: Offset(300),
    boot: BootId(7),
    number: 2,
};
const KEY: MessageKey = MessageKey {
    epoch_prefix: 0xab,
    serial: 1_764_284_400_123_017,
    part: 2,
};

fn name() -> SubscriptionName {
    SubscriptionName::new("q").unwrap()
}

fn place(offset: u64, part: u32) -> MessageRef {
    MessageRef {
        offset: Offset(offset),
        part,
    }
}

fn queued() -> QueuedMessage {
    QueuedMessage {
        origin: place(17, 2),
        published_at: Time(1_000),
        attempt: 3,
        group: group_name("jobs.a"),
        user_id: Some(UserId::new("ada")),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: "hi".into(),
        },
        metadata: Metadata::new([("k", "v")]).unwrap(),
        key: KEY,
        lacks_position: false,
    }
}

fn held(message: &QueuedMessage) -> HeldMessage {
    HeldMessage {
        message: AgedMessage::from(message),
        group: message.group.clone(),
    }
}

fn settings() -> SubscriptionSettings {
    SubscriptionSettings {
        groups: vec!["jobs.*".to_owned()],
        ack_wait_seconds: 300,
        deliveries_max: 3,
        backoff_seconds: vec![30, 120],
        outstanding_max: 64,
        retention_seconds: 600,
        backlog_max: Some(1_000),
        backlog_bytes_max: 4_096,
        delay_seconds: 90,
        paused: true,
        ordered: true,
        deliveries_per_second: None,
    }
}

fn settling(settlement: Settlement) -> Body {
    Body::Message(MessageRecord::Transaction(Transaction {
        settlements: vec![settlement],
        ..Transaction::default()
    }))
}

fn purged(target: PurgeTarget) -> SubscriptionRecord {
    SubscriptionRecord::Purged(Box::new(Purged {
        subscription: name(),
        target,
    }))
}

/// Returns each fixture's name and the record that it encodes.
pub(super) fn expected_records() -> Vec<(&'static str, Record)> {
    let plain_record = |body| fixture_record(2, 1, None, None, body);
    let mut records = Vec::new();
    for (name, record) in [changes(), deliveries(), backlog_records()].concat() {
        records.push((name, plain_record(Body::Subscription(record))));
    }
    let settlement = Settlement {
        subscription: name(),
        delivery: DeliveryId {
            key: KEY,
            lease: 40,
        },
        outcome: Outcome::Abandon,
        delay_seconds: Some(60),
        reason: Some("no".to_owned()),
    };
    records.push(("transaction-settlement", plain_record(settling(settlement))));
    records
}

/// Changes of subscriptions and of their workers.
fn changes() -> Vec<(&'static str, SubscriptionRecord)> {
    let change = |settings, start, replaces| {
        SubscriptionRecord::Changed(Box::new(SubscriptionChange {
            name: name(),
            settings,
            start,
            replaces,
            keeps_paused: start == SubscriptionStart::First,
        }))
    };
    let join = WorkerChange::Join {
        subscription: name(),
        connection_id: Some(ConnectionId::new("c-1")),
        credit: 8,
        bytes_max: 1_024,
        name: Some(WorkerName::new("w-1").unwrap()),
    };
    let unsubscribe = WorkerChange::Unsubscribe {
        subscription: name(),
        connection_id: ConnectionId::new("c-1"),
    };
    let leave = WorkerChange::Leave {
        subscription: name(),
        worker: Offset(300),
    };
    let silence = WorkerChange::Silence {
        subscription: name(),
        worker: Offset(300),
        is_silent: true,
    };
    let old = Some(SubscriptionSettings::default());
    let limited = Some(SubscriptionSettings {
        deliveries_per_second: Some(DeliveryRate::new(2.5)),
        ..settings()
    });
    vec![
        (
            "subscription",
            change(Some(settings()), SubscriptionStart::After(Offset(7)), None),
        ),
        (
            "subscription-first",
            change(Some(settings()), SubscriptionStart::First, None),
        ),
        (
            "subscription-updated",
            change(Some(settings()), SubscriptionStart::New, old),
        ),
        (
            "subscription-deleted",
            change(None, SubscriptionStart::New, None),
        ),
        ("worker-join", SubscriptionRecord::Worker(join)),
        (
            "worker-unsubscribe",
            SubscriptionRecord::Worker(unsubscribe),
        ),
        ("worker-silence", SubscriptionRecord::Worker(silence)),
        ("worker-leave", SubscriptionRecord::Worker(leave)),
        (
            "subscription-rate",
            change(limited, SubscriptionStart::New, None),
        ),
    ]
}

fn deliveries() -> Vec<(&'static str, SubscriptionRecord)> {
    let assigned = Assigned {
        subscription: name(),
        previous: Offset(300),
        shift: 5_000,
        wait_seconds: 30,
        messages: vec![queued()],
        spares_worker: true,
        held: vec![held(&queued())],
        held_max: 10_000,
        next_waiting: Some((MessageRef::at(Offset(30)), Time(1_500))),
    };
    let mut without_position = assigned.clone();
    without_position.messages[0].lacks_position = true;
    let advanced = Advanced {
        subscription: name(),
        previous: Offset(300),
        expired_through: Time(2_000),
        aged_open: vec![place(16, 1)],
        aged_waiting: vec![AgedMessage {
            origin: place(17, 2),
            serial: 5_017,
            published_at: Time(1_000),
            bytes: 60,
        }],
        next_waiting: Some((MessageRef::at(Offset(30)), Time(1_500))),
    };
    vec![
        ("assigned", SubscriptionRecord::Assigned(Box::new(assigned))),
        (
            "assigned-without-position",
            SubscriptionRecord::Assigned(Box::new(without_position)),
        ),
        ("advanced", SubscriptionRecord::Advanced(Box::new(advanced))),
    ]
}

fn backlog_records() -> Vec<(&'static str, SubscriptionRecord)> {
    let in_log = ExtentId {
        first: place(17, 2),
        last: place(18, 3),
        page: None,
    };
    let in_page = ExtentId {
        page: Some(PAGE_ID),
        ..in_log
    };
    let page = NewPage {
        subscription: Offset(40),
        extent: Extent {
            id: in_page,
            stored_bytes: 900,
            waiting: 4,
            waiting_bytes: 500,
            open_bytes: 200,
        },
    };
    let paged = |import| {
        SubscriptionRecord::Paged(Box::new(Paged {
            planned_at: Offset(300),
            pages: vec![page.clone()],
            import,
        }))
    };
    let import = Import {
        subscription: Offset(40),
        published_at: Time(1_000),
        next: place(19, 0),
    };
    let checked = Checked {
        subscription: name(),
        extents: vec![in_log, in_page],
        is_lost: true,
    };
    let loss = Loss {
        extent: in_page,
        waiting: 5,
        intact: vec![page.extent],
    };
    let replayed = Replayed {
        subscription: Offset(40),
        messages: vec![queued()],
    };
    vec![
        ("sealed", SubscriptionRecord::Sealed),
        ("paged", paged(None)),
        ("paged-import", paged(Some(import))),
        ("checked", SubscriptionRecord::Checked(Box::new(checked))),
        ("replayed", SubscriptionRecord::Replayed(Box::new(replayed))),
        ("purged", purged(PurgeTarget::State(MessageState::Dead))),
        ("purged-group", purged(PurgeTarget::Group(queued().group))),
        ("purged-lost", purged(PurgeTarget::Lost(vec![loss]))),
    ]
}

/// Generates the records of subscriptions, and settlements.
pub(super) fn body() -> impl Strategy<Value = Body> {
    let records = prop_oneof![any_change(), any_delivery(), any_backlog_record()];
    let outcome = select(Outcome::ALL.to_vec());
    let settlement = (
        any_key(),
        outcome,
        any::<(u64, Option<u32>, Option<String>)>(),
    )
        .prop_map(
            |(key, outcome, (lease, delay_seconds, reason))| Settlement {
                subscription: name(),
                delivery: DeliveryId { key, lease },
                outcome,
                delay_seconds,
                reason,
            },
        );
    prop_oneof![9 => records.prop_map(Body::Subscription), 1 => settlement.prop_map(settling)]
}

fn any_change() -> impl Strategy<Value = SubscriptionRecord> {
    let any_settings = || {
        option::of(
            any::<(u64, Option<u64>)>().prop_map(|(backlog_bytes_max, backlog_max)| {
                SubscriptionSettings {
                    backlog_bytes_max,
                    backlog_max,
                    ..settings()
                }
            }),
        )
    };
    let change =
        (any_settings(), any_offset(), any_settings()).prop_map(|(settings, after, replaces)| {
            SubscriptionRecord::Changed(Box::new(SubscriptionChange {
                name: name(),
                settings,
                start: SubscriptionStart::After(after),
                replaces,
                keeps_paused: after.0 % 2 == 0,
            }))
        });
    let join = (
        option::of(connection_id()),
        any::<(u32, u64)>(),
        option::of("[ -~]{1,128}"),
    )
        .prop_map(|(connection_id, (credit, bytes_max), worker)| {
            SubscriptionRecord::Worker(WorkerChange::Join {
                subscription: name(),
                connection_id,
                credit,
                bytes_max,
                name: worker.map(|text| WorkerName::new(&text).unwrap()),
            })
        });
    prop_oneof![change, join]
}

fn any_delivery() -> impl Strategy<Value = SubscriptionRecord> {
    let assigned = (
        any_offset(),
        any::<(u64, u32, bool)>(),
        vec(any_message(), 0..3),
        option::of((any_place(), any_time())),
    );
    let assigned = assigned.prop_map(
        |(previous, (shift, wait_seconds, spares_worker), messages, next_waiting)| {
            SubscriptionRecord::Assigned(Box::new(Assigned {
                subscription: name(),
                previous,
                shift,
                wait_seconds,
                held: messages.iter().map(held).collect(),
                held_max: wait_seconds / 2,
                messages,
                spares_worker,
                next_waiting,
            }))
        },
    );
    let aged = any_message().prop_map(|message| AgedMessage::from(&message));
    let advanced = (
        any_offset(),
        any_time(),
        vec(any_place(), 0..3),
        vec(aged, 0..3),
        option::of((any_place(), any_time())),
    );
    let advanced = advanced.prop_map(
        |(previous, expired_through, aged_open, aged_waiting, next_waiting)| {
            SubscriptionRecord::Advanced(Box::new(Advanced {
                subscription: name(),
                previous,
                expired_through,
                aged_open,
                aged_waiting,
                next_waiting,
            }))
        },
    );
    prop_oneof![assigned, advanced]
}

fn any_loss() -> impl Strategy<Value = Loss> {
    let intact = any_extent_id().prop_map(|id| Extent {
        id,
        ..Extent::default()
    });
    (any_extent_id(), any::<u64>(), vec(intact, 0..2)).prop_map(|(extent, waiting, intact)| Loss {
        extent,
        waiting,
        intact,
    })
}

fn any_backlog_record() -> impl Strategy<Value = SubscriptionRecord> {
    let page = (any_offset(), any_extent_id(), any::<[u64; 4]>()).prop_map(
        |(subscription, id, [stored_bytes, waiting, waiting_bytes, open_bytes])| NewPage {
            subscription,
            extent: Extent {
                id,
                stored_bytes,
                waiting,
                waiting_bytes,
                open_bytes,
            },
        },
    );
    let import =
        (any_offset(), any_time(), any_place()).prop_map(|(subscription, published_at, next)| {
            Import {
                subscription,
                published_at,
                next,
            }
        });
    prop_oneof![
        Just(SubscriptionRecord::Sealed),
        (any_offset(), vec(page, 0..3), option::of(import)).prop_map(
            |(planned_at, pages, import)| {
                SubscriptionRecord::Paged(Box::new(Paged {
                    planned_at,
                    pages,
                    import,
                }))
            }
        ),
        (vec(any_extent_id(), 0..2), any::<bool>()).prop_map(|(extents, is_lost)| {
            SubscriptionRecord::Checked(Box::new(Checked {
                subscription: name(),
                extents,
                is_lost,
            }))
        }),
        (any_offset(), vec(any_message(), 0..3)).prop_map(|(subscription, messages)| {
            SubscriptionRecord::Replayed(Box::new(Replayed {
                subscription,
                messages,
            }))
        }),
        select(MessageState::ALL.to_vec()).prop_map(|state| purged(PurgeTarget::State(state))),
        any_message().prop_map(|message| purged(PurgeTarget::Group(message.group))),
        any_message().prop_map(|message| purged(PurgeTarget::DeadLetters(vec![message.origin]))),
        vec(any_loss(), 0..2).prop_map(|losses| purged(PurgeTarget::Lost(losses))),
    ]
}

fn any_offset() -> impl Strategy<Value = Offset> {
    any::<u64>().prop_map(Offset)
}

fn any_time() -> impl Strategy<Value = Time> {
    any::<u64>().prop_map(Time)
}

fn any_place() -> impl Strategy<Value = MessageRef> {
    any::<(u64, u32)>().prop_map(|(offset, part)| place(offset, part))
}

fn any_key() -> impl Strategy<Value = MessageKey> {
    any::<(u64, u64, u32)>().prop_map(|(epoch_prefix, serial, part)| MessageKey {
        epoch_prefix,
        serial,
        part,
    })
}

fn any_page_id() -> impl Strategy<Value = PageId> {
    (any_offset(), any::<(u128, u64)>()).prop_map(|(planned_at, (boot, number))| PageId {
        planned_at,
        boot: BootId(boot),
        number,
    })
}

fn any_extent_id() -> impl Strategy<Value = ExtentId> {
    (any_place(), any_place(), option::of(any_page_id())).prop_map(|(first, last, page)| ExtentId {
        first,
        last,
        page,
    })
}

fn any_message() -> impl Strategy<Value = QueuedMessage> {
    (
        any_place(),
        any_time(),
        any::<u32>(),
        group(),
        published(),
        any_key(),
        any::<bool>(),
    )
        .prop_map(
            |(origin, published_at, attempt, group, content, key, lacks_position)| QueuedMessage {
                origin,
                published_at,
                attempt,
                group,
                user_id: content.user_id,
                payload: content.payload,
                metadata: content.metadata,
                key,
                lacks_position,
            },
        )
}

fn any_page() -> impl Strategy<Value = Page> {
    let item = prop_oneof![
        any_message().prop_map(Item::Message),
        (any_place(), any::<String>()).prop_map(|(place, text)| Item::Reason(place, text)),
    ];
    (any_page_id(), any_offset(), vec(item, 0..4)).prop_map(|(id, subscription, items)| Page {
        id,
        subscription,
        items,
    })
}

/// Decodes a page that has no damage.
fn decode_whole(id: PageId, bytes: &[u8]) -> Option<Page> {
    let decoded = Page::decode(id, bytes)?;
    decoded.holes.is_empty().then_some(decoded.page)
}

proptest! {
    #[test]
    fn a_page_round_trips_only_under_its_own_id(page in any_page()) {
        let stored = page.encode();
        let other = PageId { number: page.id.number ^ 1, ..page.id };
        prop_assert_eq!(Page::decode(other, &stored), None);
        prop_assert_eq!(decode_whole(page.id, &stored), Some(page));
    }

    #[test]
    fn a_page_with_a_flipped_bit_is_rejected(page in any_page(), at in any::<Index>(), bit in 0..8_u8) {
        let mut stored = page.encode().to_vec();
        let at = at.index(stored.len());
        stored[at] ^= 1 << bit;
        prop_assert_eq!(decode_whole(page.id, &stored), None);
    }

    #[test]
    fn page_ids_and_keys_round_trip_as_text(id in any_page_id(), key in any_key()) {
        prop_assert_eq!(PageId::parse(&id.to_string()), Some(id));
        prop_assert_eq!(MessageKey::parse(&key.to_string()), Some(key));
    }
}

#[test]
fn the_encoding_of_pages_is_stable() {
    let page = Page {
        id: PAGE_ID,
        subscription: Offset(40),
        items: vec![
            Item::Message(queued()),
            Item::Reason(place(18, 3), "no".to_owned()),
        ],
    };
    check("pages.txt", &[("page", page)], Page::encode, |bytes| {
        decode_whole(PAGE_ID, &bytes).ok_or("damaged")
    });
}

#[test]
fn damage_anywhere_in_a_page_costs_one_block_and_is_marked_where_it_is() {
    let reason = |number| Item::Reason(place(number, 0), "x".repeat(1_000));
    let page = Page {
        id: PAGE_ID,
        subscription: Offset(40),
        items: (0..12).map(reason).collect(),
    };
    let stored = page.encode();
    for at in 0..stored.len() {
        let mut damaged = stored.to_vec();
        damaged[at] ^= 1;
        let decoded = Page::decode(PAGE_ID, &damaged).unwrap();
        let [hole] = decoded.holes[..] else {
            panic!("byte {at}: {:?}", decoded.holes)
        };
        let mut expected = page.items.clone();
        expected.drain(hole..hole + 4);
        assert!(decoded.page.items == expected, "byte {at}");
    }
}

#[test]
fn a_page_id_has_one_spelling() {
    let text = "00000000000000000300-00000000000000000000000000000007-2";
    assert_eq!(PAGE_ID.to_string(), text);
    for bad in [
        String::new(),
        "300-7-2".to_owned(),
        text.replace("-2", ""),
        text.replace("-2", "-02"),
        text.replace("7-", "A-"),
        format!("{text}-1"),
        format!("{text}.tmp"),
    ] {
        assert_eq!(PageId::parse(&bad), None, "{bad}");
    }
}
