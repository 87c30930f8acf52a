//! Pages: their pieces, their loss, and a store that is full.

use async_nats::{HeaderMap, header};
use oncewire_core::log::PageId;

use super::*;
use crate::store::conformance::{CheckpointLookup, save};
use crate::store::nats::client::space::Priority;
use crate::store::nats::pages::{SINGLE_LIST_MESSAGES_MAX, assemble, split};

const PAGES: &str = "OW_PAGES";

fn id(number: u64) -> PageId {
    PageId {
        planned_at: Offset(5),
        boot: BootId(1),
        number,
    }
}

fn content(bytes: usize) -> Bytes {
    Bytes::from_iter((0..bytes).map(|index| (index % 251) as u8))
}

async fn write(log: &NatsLog, number: u64, bytes: usize) -> Result<()> {
    log.write_pages(vec![(id(number), content(bytes))]).await
}

async fn has_page(log: &NatsLog, number: u64, bytes: usize) -> bool {
    log.read_page(id(number)).await.unwrap() == Some(content(bytes))
}

/// Writes pages until one is refused. Returns the number of stored ones, and the refusal.
async fn fill(log: &NatsLog) -> (u64, StoreError) {
    let mut count = 0;
    loop {
        match write(log, count, 100_000).await {
            Ok(()) => count += 1,
            Err(error) => return (count, error),
        }
    }
}

fn pages_request(nats: &Nats, operation: &str) -> Value {
    nats.request(&format!("$JS.API.STREAM.{operation}.{PAGES}"), "")
        .unwrap()
}

#[test]
fn pieces_have_the_documented_bytes() {
    assert_eq!(
        split(b"abc", 2),
        [
            &b"\x03\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0ab"[..],
            &b"\x03\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0c"[..]
        ]
    );
}

#[test]
fn a_page_is_assembled_from_the_pieces_of_any_attempts_but_never_with_a_gap() {
    let page = content(10);
    let large = split(&page, 4);
    let small = split(&page, 3);
    for missing in 0..large.len() {
        let mut pieces = large.clone();
        pieces.remove(missing);
        assert_eq!(assemble(&pieces), None);
        pieces.extend(pieces.clone());
        assert_eq!(assemble(&pieces), None, "copies fill no gap");
        pieces.extend(small.iter().rev().cloned());
        assert_eq!(assemble(&pieces), Some(page.clone()));
    }
    assert_eq!(assemble(&split(b"", 4)), Some(Bytes::new()));
    assert_eq!(assemble(&[]), None);
    assert_eq!(assemble(&[large[0].slice(..15)]), None);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_page_may_exceed_max_payload_and_be_written_again_after_an_interruption() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    let connection = log.fetcher.connection();
    let bytes = connection.client.max_payload() + 1;
    log.prepare_pages().await.unwrap();
    let subject = log.pages.subject_of(id(0));
    let piece = split(&content(bytes), 100_000).remove(1);
    let publish = || connection.publish(&subject, None, piece.clone(), LONG_TIMEOUTS.operation);
    publish().await.unwrap();
    assert_eq!(log.read_page(id(0)).await, Ok(None));
    assert_eq!(log.list_pages().await.unwrap(), [id(0)]);

    write(&log, 0, bytes).await.unwrap();
    publish().await.unwrap();
    assert!(has_page(&log, 0, bytes).await);
    log.delete_pages(vec![id(0)]).await.unwrap();
    assert_eq!(pages_request(&nats, "INFO")["state"]["messages"], 0);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn many_pages_are_listed_and_deleted() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    let mut ids = Vec::from_iter((0..=SINGLE_LIST_MESSAGES_MAX).map(id));
    let pages = Vec::from_iter(ids.iter().map(|id| (*id, content(1))));
    log.write_pages(pages).await.unwrap();
    assert_eq!(log.list_pages().await.unwrap(), ids);
    log.delete_pages(ids.split_off(100)).await.unwrap();
    assert_eq!(log.list_pages().await.unwrap(), ids);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn pages_belong_to_one_epoch_of_one_hub_and_are_removed_with_it() {
    let nats = Nats::start(1).unwrap();
    let store = connect(settings(&nats)).await;
    let log = open(&store).await;
    let other_hub = HubName::new("other").unwrap();
    let other = store.open_log(other_hub).await.unwrap();
    write(&log, 0, 10).await.unwrap();
    write(&other, 0, 20).await.unwrap();
    log.checkpoint(Offset(1), vec![save("hub", 0, "")])
        .await
        .unwrap();
    assert_eq!(log.list().await.unwrap(), ["hub"]);
    log.delete_checkpoints_before(Offset(2)).await.unwrap();
    assert!(has_page(&log, 0, 10).await);

    store.remove(&hub()).await.unwrap();
    assert_eq!(pages_request(&nats, "INFO")["state"]["messages"], 1);
    assert!(has_page(&other, 0, 20).await);
    assert!(write(&log, 1, 10).await.is_err());

    // This write was on its way when the hub was removed.
    log.pages.write(vec![(id(1), content(10))]).await.unwrap();
    let successor = open(&store).await;
    assert!(successor.list_pages().await.unwrap().is_empty());
    assert_eq!(successor.read_page(id(1)).await, Ok(None));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_stream_is_created_on_demand_and_its_deletion_leaves_missing_pages() {
    let nats = Nats::start(3).unwrap();
    let store = connect(settings(&nats)).await;
    let log = open(&store).await;
    let is_reported = async || {
        let report = store.cluster.report().await.unwrap();
        assert!(!report.problems.concat().contains("is gone"));
        report.streams.iter().any(|stream| stream.name == PAGES)
    };
    assert!(log.list_pages().await.unwrap().is_empty());
    assert!(!is_reported().await);
    write(&log, 0, 10).await.unwrap();
    assert!(is_reported().await);
    assert_eq!(pages_request(&nats, "INFO")["config"]["num_replicas"], 3);

    pages_request(&nats, "DELETE");
    eventually(async || (log.read_page(id(0)).await == Ok(None)).then_some(())).await;
    assert!(log.list_pages().await.unwrap().is_empty());
    log.delete_pages(vec![id(0)]).await.unwrap();
    write(&log, 1, 10).await.unwrap();
    assert_eq!(log.read_page(id(0)).await, Ok(None));
    assert_eq!(log.list_pages().await.unwrap(), [id(1)]);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_replica_that_lacks_pieces_does_not_make_a_page_missing() {
    let nats = Nats::start(1).unwrap();
    let log = connect_log(settings(&nats)).await;
    write(&log, 0, 600_000).await.unwrap();
    // The test replaces the server's direct reads, and serves only the last piece.
    let mut config = pages_request(&nats, "INFO")["config"].take();
    config["allow_direct"] = json!(false);
    let response = nats
        .request("$JS.API.STREAM.UPDATE.OW_PAGES", &config.to_string())
        .unwrap();
    assert!(response["error"].is_null(), "{response}");
    let client = log.fetcher.connection().client.clone();
    let mut reads = client
        .subscribe("$JS.API.DIRECT.GET.OW_PAGES")
        .await
        .unwrap();
    let last_piece = split(&content(600_000), 512 << 10).remove(1);
    tokio::spawn(async move {
        while let Some(inbox) = reads.next().await.and_then(|read| read.reply) {
            let mut headers = HeaderMap::new();
            headers.insert(header::NATS_SEQUENCE, "2");
            client
                .publish_with_headers(inbox.clone(), headers, last_piece.clone())
                .await
                .unwrap();
            // The server answers this with a status, which ends the batch.
            client
                .publish_with_reply("nobody", inbox, Bytes::new())
                .await
                .unwrap();
        }
    });
    assert!(has_page(&log, 0, 600_000).await);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_page_that_only_the_leader_has_lost_is_read_from_the_next_leader() {
    let mut nats = Nats::start(3).unwrap();
    let log = connect_log(settings(&nats)).await;
    write(&log, 0, 1_000).await.unwrap();
    let victim = nats.leader_of(PAGES).unwrap();
    let block = nats
        .data_directory(victim)
        .join("jetstream/$G/streams/OW_PAGES/msgs/1.blk");
    nats.stop(victim).unwrap();
    std::fs::write(&block, vec![0; std::fs::read(&block).unwrap().len()]).unwrap();
    nats.restart(victim).unwrap();
    nats.wait_until_healthy().unwrap();
    let placement = json!({ "placement": { "preferred": format!("n{victim}") } });
    eventually(async || {
        nats.request(
            "$JS.API.STREAM.LEADER.STEPDOWN.OW_PAGES",
            &placement.to_string(),
        )
        .unwrap();
        (nats.leader_of(PAGES).unwrap() == victim).then_some(())
    })
    .await;
    assert!(has_page(&log, 0, 1_000).await);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn pages_are_refused_after_publishes_and_before_checkpoints() {
    let limit = "jetstream { sync_interval: always, max_file_store: 6MB }";
    let nats = Nats::start_with(1, limit).unwrap();
    let store = connect(NatsSettings {
        monitor_urls: nats.monitor_urls(),
        ..settings(&nats)
    })
    .await;
    let log = open(&store).await;
    store.connection.space.measure_all().await;
    let (count, refusal) = fill(&log).await;
    assert!(
        refusal.is_full() && refusal.certainty == FailureCertainty::Definite,
        "{refusal}"
    );
    assert!(log.append(records(0..1)).await.unwrap_err().is_full());
    let space = &store.connection.space;
    assert_eq!(space.check(Priority::Checkpoint, 200_000), Ok(()));

    log.delete_pages(Vec::from_iter((0..count).map(id)))
        .await
        .unwrap();
    eventually(async || (store.check_space().await == StoragePressure::Normal).then_some(())).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_full_stream_of_pages_stops_neither_publishes_nor_checkpoints() {
    let accounts = "accounts { A { jetstream { max_bytes_required: true, max_file: 1024MB, \
                    disk_max_stream_bytes: 2MB }, users: [{ user: ann }] } }\nno_auth_user: ann";
    let nats = Nats::start_with(1, accounts).unwrap();
    let store = connect(settings(&nats)).await;
    let log = open(&store).await;
    assert_eq!(log.prepare_pages().await, Ok(2 << 20));
    let (count, refusal) = fill(&log).await;
    assert_eq!(count, 20);
    assert!(refusal.is_full() && refusal.to_string().contains(PAGES));
    assert_eq!(store.check_space().await, StoragePressure::Normal);
    log.append(records(0..1)).await.unwrap();
    log.checkpoint(Offset(1), vec![save("hub", 0, "")])
        .await
        .unwrap();
    assert!(has_page(&log, 0, 100_000).await);

    log.delete_pages(vec![id(0)]).await.unwrap();
    write(&log, count, 100_000).await.unwrap();
}
