//! The conformance suite for all stores. Each check gets a fresh store from the factory and tests one
//! guarantee of [`Log`](super::Log).

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::stream::{StreamExt, TryStreamExt};
use oncewire_core::hub::Hub;
use oncewire_core::log::{Body, BootId, Offset, PageId, Record, Time, WebhookRecord};
use oncewire_protocol::wire::{ConnectionId, HubName};

use super::{
    Bounds, Checkpoint, CheckpointChange, Log, LogHealth, Store, StoreError, StoreErrorCause, Tail,
};

/// Runs the whole suite. `factory` creates an empty store.
pub async fn run<F: Future<Output = Arc<dyn Store>>>(factory: impl Fn() -> F) {
    checkpoints_are_replaced_listed_and_deleted(&*factory().await).await;
    checkpoint_changes_are_applied_in_order(&*factory().await).await;
    checkpoints_are_loaded_by_key_prefix(&*factory().await).await;
    a_log_reports_whether_it_is_shared_and_connected(&*factory().await).await;
    a_reopened_hub_keeps_its_records_epoch_and_checkpoints(&*factory().await).await;
    a_hub_exists_from_its_opening_to_its_removal(&*factory().await).await;
    each_store_has_its_own_stable_secret(&*factory().await, &*factory().await).await;
    appended_records_come_back_in_order(&*factory().await).await;
    concurrent_appends_keep_each_callers_order(&*factory().await).await;
    a_tail_waits_for_later_appends(&*factory().await).await;
    a_scan_ends_with_the_first_record_at_or_after_its_last_offset(&*factory().await).await;
    a_record_is_visible_when_its_append_returns(&*factory().await).await;
    many_tails_see_the_same_order(&*factory().await).await;
    a_trimmed_offset_cannot_be_tailed(&*factory().await).await;
    trimming_past_the_end_never_reuses_offsets(&*factory().await).await;
    a_log_knows_its_size_also_when_it_is_reopened(&*factory().await).await;
    hubs_have_separate_logs(&*factory().await).await;
    the_same_hub_has_the_same_log_and_epoch(&*factory().await).await;
    a_removed_hub_restarts_empty_and_its_old_log_handle_has_no_effect(&*factory().await).await;
    pages_are_written_read_listed_and_deleted(&*factory().await).await;
    a_write_may_have_many_pages_and_large_ones(&*factory().await).await;
    pages_outlast_trims_and_the_closing_of_their_hub(&*factory().await).await;
    pages_belong_to_their_hub_and_are_removed_with_it(&*factory().await).await;
}

async fn open(store: &dyn Store) -> Arc<dyn Log> {
    store.open(&HubName::new("chat").unwrap()).await.unwrap()
}

/// Returns a record that is identified by its time.
fn record(time: u64) -> Arc<Record> {
    Arc::new(Hub::booted_record(BootId(1), Time(time), false))
}

fn records(times: std::ops::Range<u64>) -> Vec<Arc<Record>> {
    times.map(record).collect()
}

/// Reads `count` records, and returns their offsets and times. A tail yields several records at a time;
/// panics if that results in more than `count`.
pub async fn read(tail: &mut Tail, count: usize) -> Vec<(Offset, u64)> {
    let mut read = Vec::new();
    while read.len() < count {
        let page = tail.next().await.unwrap().unwrap();
        assert!(!page.is_empty(), "a page holds at least one record");
        read.extend(
            page.into_iter()
                .map(|(offset, record)| (offset, record.time.0)),
        );
    }
    assert_eq!(read.len(), count, "no more than was appended");
    read
}

/// Appends records and returns their offsets.
async fn append_and_get_offsets(log: &dyn Log, records: Vec<Arc<Record>>) -> Vec<Offset> {
    let count = records.len();
    let end = log.fetch_end().await.unwrap();
    log.append(records).await.unwrap();
    read(&mut log.tail(end), count)
        .await
        .into_iter()
        .map(|(offset, _)| offset)
        .collect()
}

/// Test helpers built on [`Log::load_checkpoints`].
pub trait CheckpointLookup {
    /// Returns the checkpoint stored under `key`.
    async fn load(&self, key: &str) -> Result<Option<Checkpoint>, StoreError>;

    /// Returns all checkpoint keys, sorted.
    async fn list(&self) -> Result<Vec<String>, StoreError>;
}

impl<L: Log + ?Sized> CheckpointLookup for L {
    async fn load(&self, key: &str) -> Result<Option<Checkpoint>, StoreError> {
        let checkpoints = self.load_checkpoints(key).try_concat().await?;
        Ok(checkpoints
            .into_iter()
            .find(|(stored_key, _)| stored_key == key)
            .map(|(_, checkpoint)| checkpoint))
    }

    async fn list(&self) -> Result<Vec<String>, StoreError> {
        Ok(self
            .load_checkpoints("")
            .try_concat()
            .await?
            .into_iter()
            .map(|(key, _)| key)
            .collect())
    }
}

fn times(read: &[(Offset, u64)]) -> Vec<u64> {
    read.iter().map(|(_, time)| *time).collect()
}

async fn appended_records_come_back_in_order(store: &dyn Store) {
    let log = open(store).await;
    let mut offsets = append_and_get_offsets(&*log, records(0..3)).await;
    offsets.extend(append_and_get_offsets(&*log, records(3..2000)).await);
    assert!(
        offsets.is_sorted_by(|a, b| a < b),
        "offsets increase strictly"
    );
    let read = read(&mut log.tail(Offset(0)), 2000).await;
    assert_eq!(times(&read), (0..2000).collect::<Vec<_>>());
    assert_eq!(
        read.iter().map(|(offset, _)| *offset).collect::<Vec<_>>(),
        offsets
    );
    assert_eq!(
        log.bounds().await.unwrap().end,
        Offset(offsets[1999].0 + 1),
        "right behind the last one"
    );
    assert_eq!(log.fetch_end().await.unwrap(), Offset(offsets[1999].0 + 1));
    let from_middle = self::read(&mut log.tail(offsets[1500]), 500).await;
    assert_eq!(times(&from_middle), (1500..2000).collect::<Vec<_>>());
}

async fn concurrent_appends_keep_each_callers_order(store: &dyn Store) {
    let log = open(store).await;
    let writers = (0..8).map(|writer| {
        let log = Arc::clone(&log);
        tokio::spawn(async move {
            // Start all appends before awaiting any, so that only the order of the calls orders them.
            let appends: Vec<_> = (0..50)
                .map(|n| log.append(vec![record(writer * 1000 + n)]))
                .collect();
            futures_util::future::try_join_all(appends).await.unwrap();
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    let read = times(&read(&mut log.tail(Offset(0)), 400).await);
    for writer in 0..8 {
        let writer_times: Vec<_> = read.iter().filter(|time| **time / 1000 == writer).collect();
        assert_eq!(writer_times.len(), 50);
        assert!(writer_times.is_sorted());
    }
}

async fn a_scan_ends_with_the_first_record_at_or_after_its_last_offset(store: &dyn Store) {
    let log = open(store).await;
    let mut offsets = Vec::new();
    for first in [0, 3, 6] {
        offsets.extend(append_and_get_offsets(&*log, records(first..first + 3)).await);
    }
    for (from, last) in [(0, 0), (1, 1), (1, 4), (2, 3), (4, 8)] {
        // If the offsets have a gap before the last record, this one lies in it.
        let after_previous = offsets[..last].last().map(|offset| Offset(offset.0 + 1));
        for end in after_previous.into_iter().chain([offsets[last]]) {
            let run = log.scan(offsets[from], end).try_concat().await.unwrap();
            let scanned = Vec::from_iter(run.iter().map(|(offset, _)| *offset));
            assert_eq!(scanned, offsets[from..=last]);
        }
    }
}

async fn a_tail_waits_for_later_appends(store: &dyn Store) {
    let log = open(store).await;
    let mut tail = log.tail(log.bounds().await.unwrap().end);
    assert!(tail.next().now_or_never().is_none());
    let reader = tokio::spawn(async move { times(&read(&mut tail, 2).await) });
    log.append(vec![record(7)]).await.unwrap();
    log.append(vec![record(8)]).await.unwrap();
    assert_eq!(reader.await.unwrap(), [7, 8]);
}

async fn a_record_is_visible_when_its_append_returns(store: &dyn Store) {
    let log = open(store).await;
    let mut tail = log.tail(Offset(0));
    for n in 0..20 {
        log.append(vec![record(n)]).await.unwrap();
        let page = tail
            .next()
            .now_or_never()
            .expect("visible at once")
            .unwrap()
            .unwrap();
        assert_eq!(page.len(), 1);
    }
}

async fn many_tails_see_the_same_order(store: &dyn Store) {
    let log = open(store).await;
    let readers: Vec<_> = (0..3)
        .map(|_| {
            let mut tail = log.tail(Offset(0));
            tokio::spawn(async move { read(&mut tail, 300).await })
        })
        .collect();
    let appends: Vec<_> = (0..100)
        .map(|n| log.append(records(n * 3..n * 3 + 3)))
        .collect();
    futures_util::future::try_join_all(appends).await.unwrap();
    let mut reads = Vec::new();
    for reader in readers {
        reads.push(reader.await.unwrap());
    }
    assert_eq!(reads[0], reads[1]);
    assert_eq!(reads[0], reads[2]);
}

async fn a_trimmed_offset_cannot_be_tailed(store: &dyn Store) {
    let log = open(store).await;
    let offsets = append_and_get_offsets(&*log, records(0..10)).await;
    log.trim(offsets[6]).await.unwrap();
    assert!(
        log.bounds().await.unwrap().first <= offsets[6],
        "nothing is trimmed that was to be kept"
    );
    assert_eq!(
        times(&read(&mut log.tail(offsets[6]), 4).await),
        [6, 7, 8, 9]
    );
    let end = log.bounds().await.unwrap().end;
    log.trim(end).await.unwrap();
    let first = log.bounds().await.unwrap().first;
    if first > offsets[0] {
        let error = log.tail(offsets[0]).next().await.unwrap().unwrap_err();
        assert_eq!(error.cause, StoreErrorCause::Trimmed { first: first.0 });
    }
}

async fn a_log_knows_its_size_also_when_it_is_reopened(store: &dyn Store) {
    let log = open(store).await;
    assert!(log.stored_bytes().await.unwrap() < 1_000);
    let connection_ids = vec![ConnectionId::new(&"x".repeat(10_000))];
    let large_record = Arc::new(Record {
        body: Body::Webhook(WebhookRecord::Notified { connection_ids }),
        ..Hub::booted_record(BootId(1), Time(0), false)
    });
    let half = vec![large_record; 5];
    log.append(half.clone()).await.unwrap();
    log.seal().await.unwrap();
    log.append(half).await.unwrap();
    drop(log);
    let hub = HubName::new("chat").unwrap();
    store.close_hub(&hub, Time(0)).await.unwrap();
    let bytes = open(store).await.stored_bytes().await.unwrap();
    assert!((100_000..110_000).contains(&bytes), "{bytes}");
}

async fn trimming_past_the_end_never_reuses_offsets(store: &dyn Store) {
    let log = open(store).await;
    let last = append_and_get_offsets(&*log, records(0..5)).await[4];
    log.trim(Offset(u64::MAX)).await.unwrap();
    let Bounds { end, .. } = log.bounds().await.unwrap();
    assert_eq!(end, Offset(last.0 + 1), "trimmed ones count");
    let next = append_and_get_offsets(&*log, vec![record(5)]).await[0];
    assert!(next > last, "an offset is never used twice");
    assert_eq!(times(&read(&mut log.tail(end), 1).await), [5]);
}

async fn checkpoints_are_replaced_listed_and_deleted(store: &dyn Store) {
    let log = open(store).await;
    assert_eq!(log.load("hub").await.unwrap(), None);
    log.checkpoint(Offset(0), vec![save("b", 1, "one")])
        .await
        .unwrap();
    log.checkpoint(Offset(0), vec![save("hub", 2, "two"), save("b", 3, "")])
        .await
        .unwrap();
    assert_eq!(log.list().await.unwrap(), ["b", "hub"]);
    assert_eq!(log.load("b").await.unwrap(), Some(checkpoint(3, "")));
    log.checkpoint(Offset(0), vec![delete("b")]).await.unwrap();
    log.checkpoint(Offset(0), vec![delete("b")]).await.unwrap();
    log.checkpoint(Offset(0), Vec::new()).await.unwrap();
    assert_eq!(log.load("b").await.unwrap(), None);
    assert_eq!(log.list().await.unwrap(), ["hub"]);
}

async fn checkpoint_changes_are_applied_in_order(store: &dyn Store) {
    let log = open(store).await;
    let changes = vec![
        save("a", 1, "one"),
        delete("a"),
        save("hub", 1, "one"),
        save("hub", 2, "two"),
        delete("c"),
    ];
    log.checkpoint(Offset(0), changes).await.unwrap();
    assert_eq!(log.list().await.unwrap(), ["hub"]);
    assert_eq!(log.load("hub").await.unwrap(), Some(checkpoint(2, "two")));
    assert_eq!(
        log.bounds().await.unwrap().first,
        log.bounds().await.unwrap().end,
        "checkpoints take no offsets"
    );
}

async fn checkpoints_are_loaded_by_key_prefix(store: &dyn Store) {
    let log = open(store).await;
    let count = 5000;
    let changes = (0..count)
        .map(|n| save(&format!("session/{n:05}"), n, &n.to_string()))
        .collect();
    log.checkpoint(Offset(0), changes).await.unwrap();
    log.checkpoint(
        Offset(0),
        vec![
            save("sessioo", 1, "other"),
            save("s", 1, "other"),
            save("hub", 1, ""),
            delete("session/00000"),
        ],
    )
    .await
    .unwrap();
    let mut pages = log.load_checkpoints("session/");
    let mut loaded = Vec::new();
    while let Some(page) = pages.next().await {
        let page = page.unwrap();
        assert!(!page.is_empty(), "a page is never empty");
        loaded.extend(page);
    }
    let expected = (1..count).map(|n| (format!("session/{n:05}"), checkpoint(n, &n.to_string())));
    assert!(loaded.into_iter().eq(expected));
    assert!(log.load_checkpoints("t").next().await.is_none());
}

fn checkpoint(covered_offset: u64, text: &str) -> Checkpoint {
    Checkpoint {
        covered_offset: Offset(covered_offset),
        bytes: Bytes::copy_from_slice(text.as_bytes()),
    }
}

/// Returns a change that saves `text` under `key`.
pub fn save(key: &str, covered_offset: u64, text: &str) -> CheckpointChange {
    let Checkpoint {
        covered_offset,
        bytes,
    } = checkpoint(covered_offset, text);
    CheckpointChange::Save {
        key: key.to_owned(),
        covered_offset,
        bytes,
    }
}

/// Returns a change that deletes `key`.
pub fn delete(key: &str) -> CheckpointChange {
    CheckpointChange::Delete {
        key: key.to_owned(),
    }
}

async fn a_log_reports_whether_it_is_shared_and_connected(store: &dyn Store) {
    let log = open(store).await;
    assert_eq!(log.is_shared(), store.cluster().is_some());
    let mut health = log.health();
    log.append(records(0..5)).await.unwrap();
    if log.is_shared() {
        health.wait_for(|health| health.is_connected).await.unwrap();
    } else {
        assert_eq!(*health.borrow(), LogHealth::LOCAL);
    }
}

async fn a_hub_exists_from_its_opening_to_its_removal(store: &dyn Store) {
    let hub = HubName::new("chat").unwrap();
    for _ in 0..2 {
        assert!(
            !store.exists(&hub).await.unwrap(),
            "checking does not create the hub"
        );
    }
    open(store).await.append(vec![record(1)]).await.unwrap();
    store.close_hub(&hub, Time(1)).await.unwrap();
    assert!(store.exists(&hub).await.unwrap());
    store.remove(&hub).await.unwrap();
    assert!(!store.exists(&hub).await.unwrap());
}

async fn each_store_has_its_own_stable_secret(first: &dyn Store, other: &dyn Store) {
    let secret = first.secret().await.unwrap();
    assert_eq!(first.secret().await.unwrap(), secret);
    assert_ne!(other.secret().await.unwrap(), secret);
}

async fn hubs_have_separate_logs(store: &dyn Store) {
    let first = open(store).await;
    let other = store.open(&HubName::new("other").unwrap()).await.unwrap();
    first.append(vec![record(1)]).await.unwrap();
    assert_eq!(
        other.bounds().await.unwrap().first,
        other.bounds().await.unwrap().end
    );
    assert_ne!(first.epoch().await.unwrap(), other.epoch().await.unwrap());
}

async fn the_same_hub_has_the_same_log_and_epoch(store: &dyn Store) {
    let first = open(store).await;
    first.append(vec![record(1)]).await.unwrap();
    let reopened = open(store).await;
    assert_eq!(
        first.epoch().await.unwrap(),
        reopened.epoch().await.unwrap()
    );
    assert_eq!(times(&read(&mut reopened.tail(Offset(0)), 1).await), [1]);
}

async fn a_reopened_hub_keeps_its_records_epoch_and_checkpoints(store: &dyn Store) {
    let hub = HubName::new("chat").unwrap();
    store.close_hub(&hub, Time(1)).await.unwrap();
    let first = open(store).await;
    let offset = append_and_get_offsets(&*first, vec![record(1)]).await[0];
    first
        .checkpoint(Offset(0), vec![save("hub", offset.0, "one")])
        .await
        .unwrap();
    let epoch = first.epoch().await.unwrap();
    drop(first);
    for _ in 0..2 {
        store.close_hub(&hub, Time(1)).await.unwrap();
    }
    let reopened = open(store).await;
    assert_eq!(reopened.epoch().await.unwrap(), epoch);
    assert_eq!(
        reopened.load("hub").await.unwrap(),
        Some(checkpoint(offset.0, "one"))
    );
    let next = append_and_get_offsets(&*reopened, vec![record(2)]).await[0];
    assert!(next > offset);
    assert_eq!(times(&read(&mut reopened.tail(offset), 2).await), [1, 2]);
}

async fn a_removed_hub_restarts_empty_and_its_old_log_handle_has_no_effect(store: &dyn Store) {
    let hub = HubName::new("chat").unwrap();
    store.remove(&hub).await.unwrap();
    let first = open(store).await;
    first.append(vec![record(1)]).await.unwrap();
    store.remove(&hub).await.unwrap();
    let reopened = open(store).await;
    assert_ne!(
        reopened.epoch().await.unwrap(),
        first.epoch().await.unwrap()
    );
    assert_eq!(
        reopened.bounds().await.unwrap().first,
        reopened.bounds().await.unwrap().end
    );
    // Writes to the old log may succeed or fail, but must not affect the new one.
    let _ = first.append(vec![record(2)]).await;
    let _ = first
        .checkpoint(Offset(0), vec![save("hub", 1, "one")])
        .await;
    reopened.append(vec![record(3)]).await.unwrap();
    assert_eq!(
        times(
            &read(
                &mut reopened.tail(reopened.bounds().await.unwrap().first),
                1
            )
            .await
        ),
        [3]
    );
    assert_eq!(reopened.list().await.unwrap(), [""; 0]);
}

/// Returns the id of the page `number`. The ids sort like their numbers.
pub fn page_id(number: u64) -> PageId {
    PageId {
        planned_at: Offset(7),
        boot: BootId(u128::MAX),
        number,
    }
}

/// Returns a page of `bytes` bytes, whose content depends on its number.
pub fn page(number: u64, bytes: u64) -> (PageId, Bytes) {
    let content = (0..bytes).map(|index| ((number + index) % 251) as u8);
    (page_id(number), content.collect())
}

/// Lists and reads all pages of a log, and returns them sorted by id.
pub async fn stored_pages(log: &dyn Log) -> Vec<(PageId, Bytes)> {
    let mut ids = log.list_pages().await.unwrap();
    ids.sort();
    let mut pages = Vec::new();
    for id in ids {
        let bytes = log.read_page(id).await.unwrap();
        pages.push((id, bytes.expect("a listed page can be read")));
    }
    pages
}

async fn pages_are_written_read_listed_and_deleted(store: &dyn Store) {
    let log = open(store).await;
    assert_eq!(log.read_page(page_id(1)).await.unwrap(), None);
    log.delete_pages(vec![page_id(1)]).await.unwrap();
    log.write_pages(Vec::new()).await.unwrap();
    assert_eq!(stored_pages(&*log).await, []);

    // Each id differs from the first in one field.
    let other_boot = PageId {
        boot: BootId(1),
        ..page_id(1)
    };
    let other_offset = PageId {
        planned_at: Offset(u64::MAX),
        ..page_id(1)
    };
    let mut pages = vec![
        page(1, 100),
        page(10, 1),
        (other_boot, Bytes::from_static(b"boot")),
        (other_offset, Bytes::from_static(b"offset")),
    ];
    pages.sort();
    for _ in 0..2 {
        log.write_pages(pages.clone()).await.unwrap();
        assert_eq!(stored_pages(&*log).await, pages);
    }

    log.delete_pages(Vec::new()).await.unwrap();
    let one_missing = vec![page_id(2), page_id(1)];
    log.delete_pages(one_missing).await.unwrap();
    assert_eq!(log.read_page(page_id(1)).await.unwrap(), None);
    pages.retain(|(id, _)| *id != page_id(1));
    assert_eq!(stored_pages(&*log).await, pages);
    let Bounds { first, end } = log.bounds().await.unwrap();
    assert_eq!(first, end, "pages take no offsets");
    assert_eq!(log.list().await.unwrap(), [""; 0], "or checkpoint keys");
}

async fn a_write_may_have_many_pages_and_large_ones(store: &dyn Store) {
    let log = open(store).await;
    let mut pages: Vec<_> = (0..1023).map(|number| page(number, 100)).collect();
    // Larger than a message in NATS.
    pages.push(page(1023, 3_000_000));
    log.write_pages(pages.clone()).await.unwrap();
    assert!(stored_pages(&*log).await == pages);
    let ids = pages.iter().map(|(id, _)| *id).collect();
    log.delete_pages(ids).await.unwrap();
    assert_eq!(log.list_pages().await.unwrap(), []);
}

async fn pages_outlast_trims_and_the_closing_of_their_hub(store: &dyn Store) {
    let log = open(store).await;
    log.append(records(0..10)).await.unwrap();
    log.write_pages(vec![page(1, 100)]).await.unwrap();
    log.trim(Offset(u64::MAX)).await.unwrap();
    drop(log);
    let hub = HubName::new("chat").unwrap();
    store.close_hub(&hub, Time(1)).await.unwrap();
    assert_eq!(stored_pages(&*open(store).await).await, [page(1, 100)]);
}

async fn pages_belong_to_their_hub_and_are_removed_with_it(store: &dyn Store) {
    let removed = open(store).await;
    let other = store.open(&HubName::new("other").unwrap()).await.unwrap();
    removed.write_pages(vec![page(1, 100)]).await.unwrap();
    other.write_pages(vec![page(2, 100)]).await.unwrap();
    assert_eq!(other.read_page(page_id(1)).await.unwrap(), None);

    store.remove(&HubName::new("chat").unwrap()).await.unwrap();
    let reopened = open(store).await;
    reopened.write_pages(vec![page(3, 100)]).await.unwrap();
    // Changes through the old log may succeed or fail, but must not affect the new one.
    let _ = removed.write_pages(vec![page(4, 100)]).await;
    let _ = removed.delete_pages(vec![page_id(3)]).await;
    assert_eq!(stored_pages(&*reopened).await, [page(3, 100)]);
    assert_eq!(stored_pages(&*other).await, [page(2, 100)]);
}
