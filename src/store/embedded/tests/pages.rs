//! The pages of subscriptions on disks that fail, and in offline operations.

use std::fs;

use super::super::pages::FILE_BYTES_MAX;
use super::faulty_disk::{Faults, FaultyDisk};
use super::*;
use crate::store::LogReader as _;

/// Several blocks, so that a power failure can tear a page.
const PAGE_BYTES: u64 = 20_000;

/// Returns a harness whose closed hub has a record, and the pages 0 and 1.
async fn harness_with_pages() -> Harness {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    opened.append(0..1, 10).await.unwrap();
    write_pages(&opened, 0..2).await.unwrap();
    opened.close().await;
    harness
}

async fn write_pages(opened: &OpenedHub, numbers: std::ops::Range<u64>) -> Result<(), StoreError> {
    let pages = numbers.map(|number| page(number, PAGE_BYTES)).collect();
    opened.log.write_pages(pages).await
}

/// Returns the sorted numbers of all pages, after checking that each page is whole.
async fn page_numbers(opened: &OpenedHub) -> Vec<u64> {
    let mut numbers = Vec::new();
    for (id, bytes) in stored_pages(&*opened.log).await {
        assert!(bytes == page(id.number, PAGE_BYTES).1, "{id} is not whole");
        numbers.push(id.number);
    }
    numbers
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_failure_at_any_sync_keeps_acknowledged_pages_and_leaves_no_partial_ones() {
    let mut lost = 0;
    for syncs in 0.. {
        let mut is_acknowledged = false;
        for seed in 0..4 {
            let disk = FaultyDisk::default();
            let mut harness = Harness::with_disk(disk.clone());
            let opened = harness.open().await.unwrap();
            write_pages(&opened, 0..2).await.unwrap();
            disk.set_faults(Faults {
                power_fails_after_syncs: Some(disk.sync_count() + syncs),
                ..Faults::default()
            });
            // This writes page 1 again, as a retry does.
            is_acknowledged = write_pages(&opened, 1..4).await.is_ok();
            disk.cut_power();
            drop(opened);
            lost += disk.lose_unsynced(syncs * 1000 + seed);

            harness.environment.disk = Arc::new(FaultyDisk::default());
            let reopened = harness.open().await.unwrap();
            let numbers = page_numbers(&reopened).await;
            let context = format!("after {syncs} syncs, seed {seed}: {numbers:?}");
            assert!(numbers.starts_with(&[0, 1]), "{context}");
            assert!(!is_acknowledged || numbers.len() == 4, "{context}");
            assert_eq!(harness.page_file_count(), numbers.len(), "{context}");
        }
        if is_acknowledged {
            break;
        }
    }
    assert!(lost > 20, "only {lost} blocks, lengths and names were lost");
}

#[tokio::test]
async fn a_failed_write_of_pages_is_not_fatal_and_leaves_no_temporary_file() {
    let cases = [
        Faults {
            is_full: true,
            ..Faults::default()
        },
        Faults {
            writes_fail_after: Some(1),
            ..Faults::default()
        },
        Faults {
            syncs_fail: true,
            ..Faults::default()
        },
        Faults {
            directory_syncs_fail: true,
            ..Faults::default()
        },
        Faults {
            opens_left: Some(1),
            ..Faults::default()
        },
    ];
    for faults in cases {
        let disk = FaultyDisk::default();
        let harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        write_pages(&opened, 0..1).await.unwrap();
        disk.set_faults(faults);
        let error = write_pages(&opened, 0..3).await.unwrap_err();
        assert!(!error.is_fatal(), "{error}");
        assert_eq!(error.is_full(), faults.is_full, "{error}");

        disk.set_faults(Faults::default());
        let numbers = page_numbers(&opened).await;
        assert!(numbers.contains(&0), "{faults:?}");
        assert_eq!(harness.page_file_count(), numbers.len(), "{faults:?}");
        opened.append(0..1, 10).await.unwrap();
        write_pages(&opened, 0..3).await.unwrap();
        assert_eq!(page_numbers(&opened).await, [0, 1, 2]);
    }
}

#[tokio::test]
async fn pages_can_be_read_and_deleted_on_a_full_disk() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    write_pages(&opened, 0..2).await.unwrap();
    disk.set_faults(Faults {
        is_full: true,
        volume_bytes: Some((1 << 20, 1 << 20)),
        ..Faults::default()
    });
    assert_eq!(opened.store.check_space().await, StoragePressure::Full);
    opened.log.delete_pages(vec![page_id(0)]).await.unwrap();
    assert_eq!(page_numbers(&opened).await, [1]);
}

#[tokio::test]
async fn a_page_that_cannot_be_read_is_not_reported_as_missing() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    write_pages(&opened, 0..1).await.unwrap();
    disk.set_faults(Faults {
        opens_left: Some(0),
        ..Faults::default()
    });
    let error = opened.log.read_page(page_id(0)).await.unwrap_err();
    assert!(matches!(error.cause, StoreErrorCause::Io(_)), "{error}");
}

#[tokio::test]
async fn a_file_that_is_too_large_for_a_page_is_damaged() {
    let harness = harness_with_pages().await;
    let file = fs::File::create(harness.page_path(0)).unwrap();
    file.set_len(FILE_BYTES_MAX + 1).unwrap();
    let opened = harness.open().await.unwrap();
    let error = opened.log.read_page(page_id(0)).await.unwrap_err();
    assert!(
        matches!(error.cause, StoreErrorCause::Damaged { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn a_page_that_cannot_be_deleted_does_not_keep_the_others() {
    let harness = harness_with_pages().await;
    fs::remove_file(harness.page_path(0)).unwrap();
    fs::create_dir(harness.page_path(0)).unwrap();
    let opened = harness.open().await.unwrap();
    let ids = vec![page_id(0), page_id(1)];
    opened.log.delete_pages(ids).await.unwrap_err();
    assert!(!harness.page_path(1).exists());
}

#[tokio::test]
async fn unknown_files_among_the_pages_are_neither_listed_nor_removed() {
    let harness = harness_with_pages().await;
    let stray = harness.hub_path().join("pages/notes.tmp");
    fs::write(&stray, "mine").unwrap();
    let opened = harness.open().await.unwrap();
    assert_eq!(page_numbers(&opened).await, [0, 1]);
    opened.store.remove(&chat()).await.unwrap();
    assert!(!opened.store.exists(&chat()).await.unwrap());
    assert_eq!(harness.page_file_count(), 1);
    assert!(stray.exists());
}

#[tokio::test]
async fn removing_a_hub_that_has_lost_its_other_files_removes_its_pages() {
    let harness = harness_with_pages().await;
    for segment in harness.segments() {
        fs::remove_file(segment).unwrap();
    }
    fs::remove_file(harness.hub_path().join("meta")).unwrap();
    remove_hub(harness.path(), &chat()).unwrap();
    assert_eq!(harness.page_file_count(), 0);
}

#[tokio::test]
async fn pages_are_counted_and_can_be_read_offline() {
    let harness = harness_with_pages().await;
    let offline = OfflineStore::open(harness.path()).unwrap();
    let report = offline.scan(&chat(), |_| {});
    assert_eq!(report.pages, 2);
    assert_eq!(report.page_bytes, 2 * PAGE_BYTES);
    let log = offline.log(&chat(), &report);
    let (id, bytes) = page(1, PAGE_BYTES);
    assert_eq!(log.page(id).await.unwrap(), Some(bytes));
    assert_eq!(log.page(page_id(2)).await.unwrap(), None);

    let usage_with_pages = disk_usage(harness.path());
    fs::remove_dir_all(harness.hub_path().join("pages")).unwrap();
    assert!(disk_usage(harness.path()) < usage_with_pages);
    assert_eq!(log.page(id).await.unwrap(), None);
}
