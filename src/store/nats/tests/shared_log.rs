//! Several gateways on one log, and the limits of the batcher and the fetcher.

use super::*;
use crate::store::nats::client::stream::StoredMessage;
use crate::store::nats::records::batcher::{COPY_OVERHEAD_BYTES, QUEUE_BYTES_MAX};
use crate::store::nats::records::fetcher::BUFFER_BYTES_MAX;
use crate::store::nats::records::record_batch::{
    BATCH_RECORDS_MAX, BATCHERS_MAX, BatchHeader, ContinuityChecker, EncodedRecords, RecordBatch,
};
use oncewire_core::log::ClusterRecord;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn gateways_that_start_at_once_get_one_secret_one_log_and_one_order() {
    let nats = Nats::start(3).unwrap();
    let stores = join_all((0..3).map(|_| connect(settings(&nats)))).await;
    let secrets = try_join_all(stores.iter().map(Store::secret))
        .await
        .unwrap();
    assert_eq!(secrets, [secrets[0]; 3]);
    let logs = join_all(stores.iter().map(open)).await;
    let mut tails: Vec<_> = logs.iter().map(|log| log.tail(Offset(0))).collect();
    for round in 0..30 {
        try_join_all(
            logs.iter()
                .zip(0..)
                .map(|(log, n)| log.append(vec![record(n * 100 + round, 8)])),
        )
        .await
        .unwrap();
        let ends = try_join_all(logs.iter().map(|log| log.fetch_end()))
            .await
            .unwrap();
        let read = join_all(tails.iter_mut().map(|tail| read(tail, 3))).await;
        assert!(read.iter().all(|other| *other == read[0]), "{read:?}");
        assert_eq!(
            read[0].iter().map(|(_, number)| number).sum::<u64>(),
            300 + 3 * round
        );
        assert_eq!(ends, [Offset(read[0][2].0.0 + 1); 3]);
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn long_hub_names_with_punctuation_get_distinct_streams() {
    let mut nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    let mut hubs = Vec::from(
        ["_", "`", ",", ".", "[", "]"]
            .map(|odd| HubName::new(&format!("a{}", odd.repeat(127))).unwrap()),
    );
    for hub in &hubs {
        store
            .open(hub)
            .await
            .unwrap()
            .append(records(0..1))
            .await
            .unwrap();
    }
    nats.restart(0).unwrap();
    let mut listed = connect(settings(&nats)).await.hubs().await.unwrap();
    listed.sort();
    hubs.sort();
    assert_eq!(listed, hubs);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_long_append_is_split_and_a_message_whose_copy_could_exceed_max_payload_is_refused() {
    let nats = Nats::start_with(1, "max_payload: 2MB").unwrap();
    let writer = connect_log(settings(&nats)).await;
    let reader = connect_log(settings(&nats)).await;
    let bytes_max = (2 << 20) - COPY_OVERHEAD_BYTES;
    let error = writer
        .append(vec![record(7, 8), record(7, bytes_max)])
        .await
        .unwrap_err();
    assert!(matches!(
        error,
        StoreError {
            certainty: FailureCertainty::Definite,
            cause: StoreErrorCause::TooLarge { .. }
        }
    ));
    let count = BATCH_RECORDS_MAX as u64 + 1;
    writer.append(records(0..count)).await.unwrap();
    writer.append(Vec::new()).await.unwrap();
    writer
        .append(vec![record(count, bytes_max - 2048)])
        .await
        .unwrap();
    let read = read(&mut reader.tail(Offset(0)), count as usize + 1).await;
    assert!(read.iter().map(|(_, number)| *number).eq(0..=count));
    assert_eq!(
        read[BATCH_RECORDS_MAX - 1].0,
        Offset(2 * 4096 - 1),
        "the first batch is full"
    );
    assert_eq!(
        connect_log(settings(&nats))
            .await
            .fetch_end()
            .await
            .unwrap(),
        Offset(3 * 4096 + 1)
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn batcher_and_fetcher_stay_within_their_memory_limits_and_a_slow_tail_misses_nothing() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    let mut slow = log.tail(Offset(0));
    // Each queued record also counts its encoding. The batcher does not run until this task yields.
    let count = QUEUE_BYTES_MAX as u64 / (2 << 20);
    let appends: Vec<_> = (0..count)
        .map(|n| log.append(vec![record(n, 1 << 20)]))
        .collect();
    assert_eq!(
        log.append(records(0..1)).await,
        Err(definite(StoreErrorCause::Overloaded))
    );
    try_join_all(appends).await.unwrap();
    assert!(
        (BUFFER_BYTES_MAX / 2..=BUFFER_BYTES_MAX).contains(&log.fetcher.state.lock().buffer_bytes)
    );
    log.health()
        .wait_for(|health| health.lag_records == count)
        .await
        .unwrap();
    log.append(records(count..count + 1)).await.unwrap();
    expect_records(&mut slow, 0..count + 1).await;
    log.health()
        .wait_for(|health| health.lag_records == 0)
        .await
        .unwrap();
    assert_eq!(log.fetcher.state.lock().buffer_bytes, 0);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_full_append_queue_still_accepts_session_handoffs() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    let flood = log.append(vec![record(0, 1 << 20); QUEUE_BYTES_MAX / (2 << 20)]);
    let handoff = Record {
        body: Body::Cluster(ClusterRecord::HandedOff {
            handoffs: Vec::new(),
        }),
        ..Record::clone(&record(1, 0))
    };
    let outcomes = join_all([
        flood,
        log.append(records(0..1)),
        log.append(vec![handoff.into()]),
    ])
    .await;
    assert_eq!(
        outcomes,
        [Ok(()), Err(definite(StoreErrorCause::Overloaded)), Ok(())]
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn closing_resolves_pending_appends_and_refuses_later_ones() {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    let log = open(&store).await;
    drop(log.append(records(0..3)));
    store.close().await.unwrap();
    assert_eq!(
        log.append(records(3..4)).await,
        Err(definite(StoreErrorCause::Closed))
    );
    assert!(store.open(&hub()).await.is_err());
    expect_records(
        &mut connect_log(settings(&nats)).await.tail(Offset(0)),
        0..3,
    )
    .await;
}

#[test]
fn a_record_batch_has_the_documented_bytes_and_a_truncated_one_is_refused() {
    let encoded = record(5, 8).encode();
    let bytes = BatchHeader {
        batcher_id: 2,
        number: 3,
        previous_sequence: 4,
    }
    .encode(&[EncodedRecords::new(&[record(5, 8)]).as_bytes()]);
    let mut head = [0; 37];
    (head[0], head[1], head[17], head[25], head[33]) = (1, 2, 3, 4, encoded.len() as u8);
    assert_eq!(bytes, [&head[..], &encoded].concat());
    let decode = |length| {
        RecordBatch::decode(
            "s",
            &StoredMessage {
                sequence: 9,
                bytes: bytes.slice(..length),
            },
        )
    };
    assert_eq!(decode(bytes.len()).unwrap().records[..], [record(5, 8)]);
    assert!((0..bytes.len()).all(|length| decode(length).is_err()));
}

#[test]
fn a_lost_batch_is_detected_and_a_late_duplicate_is_not_a_loss() {
    let mut continuity = ContinuityChecker::starting_at(20);
    let mut is_continuous = |sequence, batcher_id, number, previous_sequence| {
        continuity
            .check(
                "s",
                sequence,
                BatchHeader {
                    batcher_id,
                    number,
                    previous_sequence,
                },
            )
            .is_ok()
    };
    assert!(is_continuous(20, 0, 3, 2), "a late copy");
    assert!(
        is_continuous(21, 0, 10, 19),
        "its predecessor is before what was read"
    );
    assert!(is_continuous(22, 0, 4, 3) && is_continuous(23, 0, 11, 21));
    assert!(!is_continuous(25, 0, 13, 24));
    assert!(
        !is_continuous(26, 1, 2, 22),
        "a batcher's first batch is lost"
    );
    assert!((2..=BATCHERS_MAX as u64).all(|batcher_id| is_continuous(
        30 + batcher_id,
        batcher_id.into(),
        1,
        0
    )));
    assert!(
        is_continuous(9000, 0, 99, 23),
        "a batcher that is no longer tracked is not reported as a loss"
    );
}
