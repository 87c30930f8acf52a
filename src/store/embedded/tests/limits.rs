//! Limits on queued work.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::super::log::appender::{COMMIT_BYTES_MAX, QUEUE_BYTES_MAX, QUEUE_RECORDS_MAX};
use super::super::log::commands::COMMANDS_MAX;
use super::faulty_disk::FaultyDisk;
use super::*;
use crate::store::blocking::BLOCKING_THREADS_MAX;

/// Returns a store whose committer is blocked in the sync of one record.
async fn store_with_blocked_commit() -> (
    Harness,
    FaultyDisk,
    OpenedHub,
    futures_util::future::BoxFuture<'static, Result<(), StoreError>>,
) {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    disk.block_syncs(true);
    let first = opened.log.append(vec![publish_record(0, 10)]);
    disk.wait_for_blocked_sync().await;
    (harness, disk, opened, first)
}

#[tokio::test]
async fn the_append_queue_is_limited_in_records() {
    let (_harness, disk, opened, first) = store_with_blocked_commit().await;
    let filler = publish_record(1, 10);
    let full_append = opened
        .log
        .append(vec![Arc::clone(&filler); QUEUE_RECORDS_MAX]);
    let error = opened
        .log
        .append(vec![Arc::clone(&filler)])
        .await
        .unwrap_err();
    assert_eq!(error.cause, StoreErrorCause::Overloaded);
    disk.block_syncs(false);
    first.await.unwrap();
    full_append.await.unwrap();
    assert_eq!(
        opened.log.fetch_end().await.unwrap(),
        Offset(QUEUE_RECORDS_MAX as u64 + 1)
    );
    opened.log.append(vec![filler]).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn the_append_queue_is_limited_in_bytes() {
    let (_harness, disk, opened, first) = store_with_blocked_commit().await;
    let filler = publish_record(1, QUEUE_BYTES_MAX / 8);
    let accepted_appends: Vec<_> = (0..7)
        .map(|_| opened.log.append(vec![Arc::clone(&filler)]))
        .collect();
    let error = opened
        .log
        .append(vec![Arc::clone(&filler)])
        .await
        .unwrap_err();
    assert_eq!(error.cause, StoreErrorCause::Overloaded);
    disk.block_syncs(false);
    first.await.unwrap();
    futures_util::future::try_join_all(accepted_appends)
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_queue_accepts_an_append_of_any_size() {
    let (_harness, disk, opened, first) = store_with_blocked_commit().await;
    let large = opened
        .log
        .append(vec![publish_record(1, QUEUE_BYTES_MAX / 2 + 1); 2]);
    disk.block_syncs(false);
    first.await.unwrap();
    large.await.unwrap();
}

#[tokio::test]
async fn queued_appends_share_a_commit_up_to_its_size_limit() {
    let (_harness, disk, opened, first) = store_with_blocked_commit().await;
    let small: Vec<_> = (0..100)
        .map(|n| opened.log.append(vec![publish_record(n, 100)]))
        .collect();
    let before = disk.sync_count();
    disk.block_syncs(false);
    first.await.unwrap();
    futures_util::future::try_join_all(small).await.unwrap();
    let sync_count = disk.sync_count() - before;
    assert!(
        sync_count <= 2,
        "{sync_count} syncs for 100 appends that waited together"
    );

    disk.block_syncs(true);
    let first = opened.log.append(vec![publish_record(0, 10)]);
    disk.wait_for_blocked_sync().await;
    let record_bytes = 10_000;
    let large = opened
        .log
        .append((0..300).map(|n| publish_record(n, record_bytes)).collect());
    disk.block_syncs(false);
    first.await.unwrap();
    large.await.unwrap();
    assert_eq!(opened.numbers().await.len(), 402);
    drop(opened);
    let report = OfflineStore::open(_harness.path())
        .unwrap()
        .scan(&chat(), |_| {});
    let expected = 300_usize.div_ceil(COMMIT_BYTES_MAX / (record_bytes + 100));
    let batches = report.segments[0].batches as usize;
    assert_eq!(batches, 3 + expected);
}

#[tokio::test]
async fn the_checkpoint_command_queue_is_limited() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    disk.block_syncs(true);
    let first = opened.log.checkpoint(Offset(0), vec![save("a", 1, 10)]);
    disk.wait_for_blocked_sync().await;
    let refused = AtomicUsize::new(0);
    let others: Vec<_> = (0..COMMANDS_MAX + 1)
        .map(|_| opened.log.checkpoint(Offset(0), Vec::new()))
        .filter_map(|command| match command.pending_or_refused() {
            Ok(command) => Some(command),
            Err(error) => {
                assert_eq!(error.cause, StoreErrorCause::Overloaded);
                refused.fetch_add(1, Ordering::Relaxed);
                None
            }
        })
        .collect();
    assert_eq!((others.len(), refused.into_inner()), (COMMANDS_MAX, 1));
    disk.block_syncs(false);
    first.await.unwrap();
    futures_util::future::try_join_all(others).await.unwrap();
}

#[tokio::test]
async fn a_hub_with_many_commands_takes_only_one_thread_from_the_others() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    let other = HubName::new("other").unwrap();
    let other = opened.store.open(&other).await.unwrap();
    disk.block_syncs(true);
    let checkpoint = |n| opened.log.checkpoint(Offset(0), vec![save("a", n, 10)]);
    let blocked: Vec<_> = (0..20).map(checkpoint).collect();
    disk.wait_for_blocked_sync().await;
    other.delete_pages(vec![page_id(1)]).await.unwrap();
    disk.block_syncs(false);
    futures_util::future::try_join_all(blocked).await.unwrap();
}

#[tokio::test]
async fn many_hubs_that_open_at_once_share_a_few_threads() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let store = harness.store().unwrap();
    disk.block_syncs(true);
    let open = |n| store.open(&HubName::new(&format!("hub{n}")).unwrap());
    let opens = futures_util::future::try_join_all((0..50).map(open));
    let count_threads = async {
        while disk.blocked_syncs() < BLOCKING_THREADS_MAX as u64 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Give surplus threads the time to appear.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let threads = disk.blocked_syncs();
        disk.block_syncs(false);
        threads
    };
    let (logs, threads) = tokio::join!(opens, count_threads);
    assert_eq!(logs.unwrap().len(), 50);
    assert_eq!(threads, BLOCKING_THREADS_MAX as u64);
}

#[tokio::test]
async fn readers_that_stop_polling_keep_no_thread_from_the_others() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    opened.append(0..10, 20).await.unwrap();
    let pages = (0..5).map(|n| save(&format!("chunk/{n}"), n, 1024 * 1024));
    let checkpoint = opened.log.checkpoint(Offset(0), pages.collect());
    checkpoint.await.unwrap();
    drop(opened);
    let opened = harness.open().await.unwrap();
    let read = async {
        let mut stalled = Vec::new();
        for _ in 0..=BLOCKING_THREADS_MAX {
            let mut tail = opened.log.tail(Offset(0));
            assert!(tail.next().now_or_never().is_none(), "it reads the disk");
            let mut load = opened.log.load_checkpoints("");
            load.next().await.unwrap().unwrap();
            stalled.push((tail, load));
        }
        opened.numbers().await
    };
    let numbers = tokio::time::timeout(Duration::from_secs(60), read).await;
    assert_eq!(numbers.unwrap().len(), 10);
}

/// Distinguishes a pending command from one that was refused immediately.
trait PendingCommand: Sized {
    fn pending_or_refused(self) -> Result<Self, StoreError>;
}

impl PendingCommand for futures_util::future::BoxFuture<'static, Result<(), StoreError>> {
    fn pending_or_refused(mut self) -> Result<Self, StoreError> {
        match futures_util::FutureExt::now_or_never(&mut self) {
            Some(Err(error)) => Err(error),
            Some(Ok(())) => panic!("the first command is blocked"),
            None => Ok(self),
        }
    }
}

#[tokio::test]
async fn a_lagging_tail_reads_the_same_records_from_disk() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    let mut slow_tail = opened.log.tail(Offset(0));
    let mut fast_tail = opened.log.tail(Offset(0));
    let count = super::super::log::tail_buffer::BUFFER_RECORDS_MAX as u64 + 5000;
    let mut fast_tail_count = 0;
    for start in (0..count).step_by(1000) {
        opened
            .append(start..(start + 1000).min(count), 20)
            .await
            .unwrap();
        while let Some(page) = futures_util::FutureExt::now_or_never(fast_tail.next()) {
            fast_tail_count += page.unwrap().unwrap().len() as u64;
        }
    }
    assert_eq!(
        fast_tail_count, count,
        "a tail that keeps up never waits for the disk"
    );
    let mut next = 0;
    while next < count {
        for (offset, record) in slow_tail.next().await.unwrap().unwrap() {
            assert_eq!((offset.0, number(&record)), (next, next));
            next += 1;
        }
    }
}
