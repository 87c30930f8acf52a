//! Several gateways on one log, and the limits of lane and feed.

use super::*;
use crate::store::nats::feed::KEPT_BYTES_MAX;
use crate::store::nats::group::{Continuity, EncodedRecords, GROUP_RECORDS_MAX, Group, Header, LANES_MAX};
use crate::store::nats::lane::QUEUE_BYTES_MAX;
use crate::store::nats::stream::Stored;

#[tokio::test]
async fn gateways_that_start_at_once_get_one_secret_one_log_and_one_order() {
    let nats = Nats::start(3).unwrap();
    let stores = join_all((0..3).map(|_| connect(settings(&nats)))).await;
    let secrets = try_join_all(stores.iter().map(Store::secret)).await.unwrap();
    assert_eq!(secrets, [secrets[0]; 3]);
    let logs = join_all(stores.iter().map(open)).await;
    let mut tails: Vec<_> = logs.iter().map(|log| log.tail(Offset(0))).collect();
    for round in 0..30 {
        try_join_all(logs.iter().zip(0..).map(|(log, n)| log.append(vec![record(n * 100 + round, 8)])))
            .await
            .unwrap();
        let ends = try_join_all(logs.iter().map(|log| log.end_now())).await.unwrap();
        let read = join_all(tails.iter_mut().map(|tail| read(tail, 3))).await;
        assert!(read.iter().all(|other| *other == read[0]), "{read:?}");
        assert_eq!(read[0].iter().map(|(_, number)| number).sum::<u64>(), 300 + 3 * round);
        assert_eq!(ends, [Offset(read[0][2].0.0 + 1); 3]);
    }
}

#[tokio::test]
async fn the_longest_and_oddest_hub_names_have_streams_of_their_own() {
    let mut nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    let mut hubs = Vec::from(
        ["_", "`", ",", ".", "[", "]"].map(|odd| HubName::new(&format!("a{}", odd.repeat(127))).unwrap()),
    );
    for hub in &hubs {
        store.open(hub).await.unwrap().append(records(0..1)).await.unwrap();
    }
    nats.restart(0).unwrap();
    let mut listed = connect(settings(&nats)).await.hubs().await.unwrap();
    listed.sort();
    hubs.sort();
    assert_eq!(listed, hubs);
}

#[tokio::test]
async fn a_long_append_is_split_and_a_record_over_max_payload_is_refused() {
    let nats = Nats::start_with(1, "max_payload: 2MB").unwrap();
    let (writer, reader) = (gateway(settings(&nats)).await, gateway(settings(&nats)).await);
    let error = writer.append(vec![record(7, 8), record(7, 2 << 20)]).await.unwrap_err();
    assert!(matches!(
        error,
        StoreError { certainty: Certainty::Definite, cause: StoreErrorCause::TooLarge { .. } }
    ));
    let count = GROUP_RECORDS_MAX as u64 + 1;
    writer.append(records(0..count)).await.unwrap();
    writer.append(Vec::new()).await.unwrap();
    writer.append(vec![record(count, (2 << 20) - 2048)]).await.unwrap();
    let read = read(&mut reader.tail(Offset(0)), count as usize + 1).await;
    assert!(read.iter().map(|(_, number)| *number).eq(0..=count));
    assert_eq!(read[GROUP_RECORDS_MAX - 1].0, Offset(2 * 4096 - 1), "the first group is full");
    assert_eq!(gateway(settings(&nats)).await.end_now().await.unwrap(), Offset(3 * 4096 + 1));
}

#[tokio::test]
async fn the_lane_and_the_feed_stay_within_their_memory_and_a_slow_tail_misses_nothing() {
    let nats = Nats::start(1).unwrap();
    let log = gateway(settings(&nats)).await;
    let mut slow = log.tail(Offset(0));
    // Each waits as a record and as its encoding. The lane does not run before this task waits.
    let count = QUEUE_BYTES_MAX as u64 / (2 << 20);
    let appends: Vec<_> = (0..count).map(|n| log.append(vec![record(n, 1 << 20)])).collect();
    assert_eq!(log.append(records(0..1)).await, Err(definite(StoreErrorCause::Overloaded)));
    try_join_all(appends).await.unwrap();
    assert!((KEPT_BYTES_MAX / 2..=KEPT_BYTES_MAX).contains(&log.feed.state.lock().kept_bytes));
    log.health().wait_for(|health| health.lag_records == count).await.unwrap();
    log.append(records(count..count + 1)).await.unwrap();
    expect(&mut slow, 0..count + 1).await;
    log.health().wait_for(|health| health.lag_records == 0).await.unwrap();
    assert_eq!(log.feed.state.lock().kept_bytes, 0);
}

#[tokio::test]
async fn publishers_that_filled_the_lane_kept_sessions_from_moving() {
    let nats = Nats::start(1).unwrap();
    let log = gateway(settings(&nats)).await;
    let flood = log.append(vec![record(0, 1 << 20); QUEUE_BYTES_MAX / (2 << 20)]);
    let release = Record { body: Body::Released { releases: Vec::new() }, ..Record::clone(&record(1, 0)) };
    let outcomes = join_all([flood, log.append(records(0..1)), log.append(vec![release.into()])]).await;
    assert_eq!(outcomes, [Ok(()), Err(definite(StoreErrorCause::Overloaded)), Ok(())]);
}

#[tokio::test]
async fn closing_settles_what_was_appended_and_refuses_the_rest() {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    let log = open(&store).await;
    drop(log.append(records(0..3)));
    store.close().await.unwrap();
    assert_eq!(log.append(records(3..4)).await, Err(definite(StoreErrorCause::Closed)));
    assert!(store.open(&hub()).await.is_err());
    expect(&mut gateway(settings(&nats)).await.tail(Offset(0)), 0..3).await;
}

#[test]
fn a_group_has_the_documented_bytes_and_a_cut_one_is_refused() {
    let encoded = record(5, 8).encode();
    let bytes =
        Header { lane: 2, number: 3, previous: 4 }.encode(&[EncodedRecords::of(&[record(5, 8)]).as_bytes()]);
    let mut head = [0; 37];
    (head[0], head[1], head[17], head[25], head[33]) = (1, 2, 3, 4, encoded.len() as u8);
    assert_eq!(bytes, [&head[..], &encoded].concat());
    let decode = |length| Group::decode("s", &Stored { sequence: 9, bytes: bytes.slice(..length) });
    assert_eq!(decode(bytes.len()).unwrap().records[..], [record(5, 8)]);
    assert!((0..bytes.len()).all(|length| decode(length).is_err()));
}

#[test]
fn a_lost_group_is_found_and_a_late_copy_is_not_taken_for_one() {
    let mut continuity = Continuity::since(20);
    let mut is_fine = |sequence, lane, number, previous| {
        continuity.check("s", sequence, Header { lane, number, previous }).is_ok()
    };
    assert!(is_fine(20, 0, 3, 2), "a late copy");
    assert!(is_fine(21, 0, 10, 19), "its predecessor is before what was read");
    assert!(is_fine(22, 0, 4, 3) && is_fine(23, 0, 11, 21));
    assert!(!is_fine(25, 0, 13, 24));
    assert!(!is_fine(26, 1, 2, 22), "a lane's first group is lost");
    assert!((2..=LANES_MAX as u64).all(|lane| is_fine(30 + lane, lane.into(), 1, 0)));
    assert!(is_fine(9000, 0, 99, 23), "a forgotten lane raises no alarm");
}
