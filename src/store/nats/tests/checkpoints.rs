//! Sets of checkpoints, trims, and a log that is full.

use oncewire_core::log::{
    Assigned, ClusterRecord, HistoryRecord, NodeGone, SubscriptionRecord, WebhookRecord,
    WorkerChange,
};
use oncewire_protocol::wire::SubscriptionName;

use super::*;
use crate::store::conformance::{CheckpointLookup, delete, save};
use crate::store::nats::checkpoints::COMPACTION_SLACK_BYTES;
use crate::store::nats::checkpoints::format::{CheckpointSet, PIECE_BYTES, encode_pieces};
use crate::store::nats::layout::{LogLimit, RESERVE_BYTES};
use crate::store::nats::records::batcher::fits_reserve;

fn checkpoints_state(nats: &Nats) -> Value {
    nats.request("$JS.API.STREAM.INFO.OW_CHECKPOINTS", "")
        .unwrap()["state"]
        .take()
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_newest_complete_set_is_loaded_despite_writes_by_a_former_leader() {
    let nats = Nats::start(1).unwrap();
    let old = connect_log(settings(&nats)).await;
    let new = connect_log(settings(&nats)).await;
    old.checkpoint(Offset(9), vec![save("old", 1, "")])
        .await
        .unwrap();
    assert_eq!(new.list().await.unwrap(), [""; 0]);
    old.checkpoint(Offset(9), vec![save("hub", 1, "")])
        .await
        .unwrap();
    new.checkpoint(Offset(10), vec![save("new", 2, "")])
        .await
        .unwrap();
    assert_eq!(new.list().await.unwrap(), ["hub", "old"]);
    new.checkpoint(Offset(10), vec![save("hub", 2, "")])
        .await
        .unwrap();
    assert_eq!(old.list().await.unwrap(), ["hub", "new"]);
    new.delete_checkpoints_before(Offset(10)).await.unwrap();
    assert_eq!(checkpoints_state(&nats)["num_subjects"], 1);

    let late = old.checkpoint(Offset(9), vec![save("hub", 3, "")]).await;
    assert!(
        fails_with(late, "missing or damaged"),
        "a round does not succeed when its earlier writes are gone"
    );
    old.delete_checkpoints_before(Offset(9)).await.unwrap();
    assert_eq!(old.list().await.unwrap(), ["hub", "new"]);

    let store = connect(settings(&nats)).await;
    open(&store)
        .await
        .checkpoint(Offset(10), vec![delete("new")])
        .await
        .unwrap();
    assert_eq!(
        old.list().await.unwrap(),
        ["hub"],
        "a log that is opened again goes on with its set"
    );
    nats.request("$JS.API.STREAM.PURGE.OW_CHECKPOINTS", r#"{"keep":1}"#)
        .unwrap();
    assert!(fails_with(old.list().await, "missing or damaged"));
    store.remove(&hub()).await.unwrap();
    assert_eq!(checkpoints_state(&nats)["messages"], 0);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_repeatedly_written_set_is_compacted_and_stays_complete() {
    let nats = Nats::start(1).unwrap();
    let writer = connect_log(settings(&nats)).await;
    let reader = connect_log(settings(&nats)).await;
    writer
        .checkpoint(
            Offset(1),
            vec![save("kept", 0, "once"), save("gone", 0, "")],
        )
        .await
        .unwrap();
    let large = "x".repeat(PIECE_BYTES + 1);
    let mut rewrites = 0;
    let mut first = json!(1);
    for round in 0..(3 * COMPACTION_SLACK_BYTES / PIECE_BYTES) as u64 {
        writer
            .checkpoint(Offset(1), vec![save("hub", round, &large), delete("gone")])
            .await
            .unwrap();
        let now = checkpoints_state(&nats)["first_seq"].take();
        if std::mem::replace(&mut first, now.clone()) != now {
            rewrites += 1;
            assert_eq!(reader.list().await.unwrap(), ["hub", "kept"]);
            let part = reader.load("hub").await.unwrap().unwrap();
            assert!(part.covered_offset == Offset(round) && part.bytes == large);
        }
    }
    assert_eq!(rewrites, 2);
}

#[test]
fn a_write_applies_atomically_and_once_and_a_missing_one_is_detected() {
    let first = encode_pieces(1, false, [save("a", 1, "one"), save("b", 1, "one")], 10);
    let second = encode_pieces(2, false, [save("a", 2, "two"), delete("b")], 10);
    let base = encode_pieces(3, true, [save("c", 3, "")], 10);
    let read = |messages: &[&[Bytes]]| {
        let mut set = CheckpointSet::default();
        messages
            .concat()
            .into_iter()
            .try_for_each(|piece| set.add_piece(piece))?;
        set.has_no_gaps().then(|| {
            set.parts
                .iter()
                .map(|(key, part)| format!("{key}{}", part.covered_offset.0))
                .collect::<String>()
        })
    };
    for killed_at in 0..second.len() {
        assert_eq!(
            read(&[&first, &second[..killed_at], &second[..killed_at]]).unwrap(),
            "a1b1"
        );
    }
    assert_eq!(
        read(&[&first, &second[1..], &first, &second[..1], &first]).unwrap(),
        "a2",
        "late copies"
    );
    assert_eq!(read(&[&first[1..], &second]), None);
    assert_eq!(read(&[&first, &base[1..]]), None);
    assert_eq!(read(&[&second, &base, &first]).unwrap(), "c3");
    assert_eq!(read(&[&first, &base]).unwrap(), "c3");
    let mut flipped = first[0].to_vec();
    *flipped.last_mut().unwrap() ^= 1;
    assert_eq!(read(&[&[flipped.into()], &first[1..]]), None);
}

#[test]
fn a_write_has_the_documented_bytes() {
    let write = b"\x01\x01\0\0\0a\x01\x05\0\0\0\0\0\0\0\x01\0\0\0x\x01\0\0\0b\0";
    let hash = xxhash_rust::xxh3::xxh3_64(write).to_le_bytes();
    let piece = [
        &b"\x07\0\0\0\0\0\0\0"[..],
        &hash,
        b"\0\0\0\0\x01\0\0\0",
        write,
    ]
    .concat();
    assert_eq!(
        encode_pieces(7, true, [save("a", 5, "x"), delete("b")], 100),
        [piece]
    );
}

#[test]
fn each_kind_of_record_may_end_only_within_its_share_of_the_reserve() {
    let subscription = || SubscriptionName::new("jobs").unwrap();
    let assigned = Body::Subscription(SubscriptionRecord::Assigned(Box::new(Assigned {
        subscription: subscription(),
        previous: Offset(0),
        shift: 0,
        wait_seconds: 1,
        messages: Vec::new(),
        spares_worker: false,
        next_waiting: None,
        held_max: 10_000,
        held: Vec::new(),
    })));
    let joined = Body::Subscription(SubscriptionRecord::Worker(WorkerChange::Join {
        name: None,
        subscription: subscription(),
        connection_id: None,
        credit: 1,
        bytes_max: 1,
    }));
    let limit = LogLimit::new(u64::MAX, 8 << 20);
    let published = &record(1, 0).body;
    for (body, kibibytes) in [
        (published, 448),
        (&assigned, 1_568),
        (&joined, 1_792),
        (&Body::History(HistoryRecord::LogStart(Offset(1))), 3_584),
    ] {
        let end = (4 << 20) + (kibibytes << 10);
        assert!(
            limit.admits(body, 0, end) && !limit.admits(body, 0, end + 1),
            "{body:?}"
        );
    }
    assert!(
        limit.admits(published, (4 << 20) - 1, 4 << 20)
            && !limit.admits(published, 4 << 20, 4 << 20)
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_full_log_accepts_only_records_that_move_or_end_sessions_until_trimmed() {
    let nats = Nats::start(1).unwrap();
    let small = NatsSettings {
        hub_log_bytes_max: 100_000,
        ..settings(&nats)
    };
    let leader = connect_log(small.clone()).await;
    let other = connect_log(small).await;
    for n in 0..2 {
        leader.append(vec![record(n, 60_000)]).await.unwrap();
    }
    other.fetch_end().await.unwrap();
    assert_eq!(
        other.append(records(9..10)).await,
        Err(definite(StoreErrorCause::LogFull { bytes_max: 100_000 }))
    );
    let notified = Body::Webhook(WebhookRecord::Notified {
        connection_ids: vec![oncewire_protocol::wire::ConnectionId::new("ann")],
    });
    other
        .append(vec![Arc::new(Record {
            body: notified.clone(),
            ..Record::clone(&record(2, 0))
        })])
        .await
        .unwrap();

    let end = leader.fetch_end().await.unwrap();
    leader.trim(Offset(u64::MAX)).await.unwrap();
    let fresh = connect_log(settings(&nats)).await;
    assert_eq!(fresh.fetch_end().await.unwrap(), end);
    let trimmed = fresh.tail(Offset(0)).next().await.unwrap().unwrap_err();
    assert_eq!(trimmed.cause, StoreErrorCause::Trimmed { first: end.0 - 1 });
    eventually(async || other.append(records(3..4)).await.ok()).await;
    expect_records(&mut fresh.tail(fresh.bounds().await.unwrap().first), 2..4).await;

    let node_gone = Body::Cluster(ClusterRecord::NodeGone(NodeGone {
        boot: BootId(1),
        is_graceful: false,
        notify_disconnected: false,
    }));
    assert!(fits_reserve(&notified, RESERVE_BYTES - 1) && !fits_reserve(&notified, RESERVE_BYTES));
    assert!(fits_reserve(&node_gone, u64::MAX));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn message_copies_are_refused_when_full_and_deleting_them_frees_space() {
    let nats = Nats::start_with(
        1,
        "jetstream { sync_interval: always, max_file_store: 6MB }",
    )
    .unwrap();
    let store = connect(NatsSettings {
        monitor_urls: nats.monitor_urls(),
        ..settings(&nats)
    })
    .await;
    let log = open(&store).await;
    let text = "x".repeat(250_000);
    store.connection.space.measure_all().await;
    let key = |number| format!("message/{number:020}.0");
    let mut copies = 0;
    let refusal = loop {
        match log
            .checkpoint(Offset(1), vec![save(&key(copies), 0, &text)])
            .await
        {
            Ok(()) => copies += 1,
            Err(error) => break error,
        }
    };
    assert!(
        refusal.is_full() && refusal.certainty == FailureCertainty::Definite,
        "{refusal}"
    );
    assert_eq!(store.check_space().await, StoragePressure::Full);
    assert!(log.append(records(0..1)).await.unwrap_err().is_full());
    let handoff = Record {
        body: Body::Cluster(ClusterRecord::HandedOff {
            handoffs: Vec::new(),
        }),
        ..Record::clone(&record(1, 0))
    };
    log.append(vec![handoff.into()]).await.unwrap();

    log.checkpoint(Offset(1), vec![save(&key(copies), 0, "of an idle session")])
        .await
        .unwrap();
    log.checkpoint(
        Offset(1),
        (0..copies).map(|number| delete(&key(number))).collect(),
    )
    .await
    .unwrap();
    log.checkpoint(Offset(1), vec![save("hub", 0, "")])
        .await
        .unwrap();
    eventually(async || (store.check_space().await == StoragePressure::Normal).then_some(())).await;
    log.append(records(2..3)).await.unwrap();
}
