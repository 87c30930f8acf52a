//! Online, offline and interrupted backups of a data directory.

use std::fs;

use bytes::Bytes;
use oncewire_core::log::PageId;

use super::super::disk::{DiskDirectory, DiskFile};
use super::faulty_disk::{Faults, FaultyDisk};
use super::*;
use crate::store::conformance::CheckpointLookup;

fn other_hub() -> HubName {
    HubName::new("other").unwrap()
}

/// A disk that calls a hook before each file is created, renamed or removed.
struct HookedDisk<F>(F);

impl<F> std::fmt::Debug for HookedDisk<F> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("HookedDisk")
    }
}

impl<F: Fn(&Path) + Send + Sync + 'static> Disk for HookedDisk<F> {
    fn create(&self, path: &Path) -> std::io::Result<Arc<dyn DiskFile>> {
        self.0(path);
        temp_disk().create(path)
    }
    fn open(&self, path: &Path) -> std::io::Result<Arc<dyn DiskFile>> {
        temp_disk().open(path)
    }
    fn open_read_only(&self, path: &Path) -> std::io::Result<Arc<dyn DiskFile>> {
        temp_disk().open_read_only(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.0(to);
        temp_disk().rename(from, to)
    }
    fn remove(&self, path: &Path) -> std::io::Result<()> {
        self.0(path);
        temp_disk().remove(path)
    }
    fn create_directory(&self, path: &Path) -> std::io::Result<()> {
        temp_disk().create_directory(path)
    }
    fn remove_directory(&self, path: &Path) -> std::io::Result<()> {
        temp_disk().remove_directory(path)
    }
    fn list(&self, path: &Path) -> std::io::Result<Vec<std::ffi::OsString>> {
        temp_disk().list(path)
    }
    fn open_directory(&self, path: &Path) -> std::io::Result<Arc<dyn DiskDirectory>> {
        temp_disk().open_directory(path)
    }
}

/// Replaces the disk of a harness.
fn with_disk(harness: Harness, disk: impl Disk) -> Harness {
    Harness {
        environment: Environment {
            disk: Arc::new(disk),
            ..harness.environment
        },
        ..harness
    }
}

fn use_small_segments(harness: &mut Harness) {
    harness.environment.limits = SegmentLimits {
        bytes_max: 200_000,
        trimmed_bytes_min: 200_000,
    };
}

/// Backs up a running store and returns the outcome for each hub.
async fn back_up(
    store: &Arc<EmbeddedStore>,
    to: &Path,
) -> Result<Vec<(HubName, HubBackupOutcome)>, StoreError> {
    let store = Arc::clone(store);
    let to = to.to_owned();
    let copied = tokio::task::spawn_blocking(move || {
        let mut outcomes = Vec::new();
        store.back_up(&to, &AtomicBool::new(false), |hub, copied| {
            outcomes.push((hub.clone(), copied))
        })?;
        Ok(outcomes)
    });
    copied.await.unwrap()
}

/// Returns a harness for the backup in `directory`.
fn harness_for_backup(directory: TempDir) -> Harness {
    Harness {
        directory,
        ..Harness::new()
    }
}

/// Returns a harness with one closed hub, which has a checkpoint, pages, and records 0 to 39 in several
/// segments.
async fn populated_harness() -> Harness {
    populated_harness_on(temp_disk()).await
}

async fn populated_harness_on(disk: impl Disk) -> Harness {
    let mut harness = Harness::with_disk(disk);
    use_small_segments(&mut harness);
    let opened = harness.open().await.unwrap();
    for n in 0..4 {
        opened.append(n * 10..n * 10 + 10, 8000).await.unwrap();
    }
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 3, 70_000), save("b", 4, 1)])
        .await
        .unwrap();
    opened.log.write_pages(populated_pages()).await.unwrap();
    opened.close().await;
    harness
}

/// Returns more pages than a backup copies at a time.
fn populated_pages() -> Vec<(PageId, Bytes)> {
    (0..17).map(|number| page(number, 100)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_all_data_and_is_flagged_as_a_backup() {
    for is_open in [true, false] {
        let harness = populated_harness().await;
        fs::write(harness.path().join("self-signed.pem"), "pair").unwrap();
        fs::write(harness.path().join("notes.txt"), "stray").unwrap();
        let secret = harness.store().unwrap().reconnection_secret().unwrap();
        let store = Arc::new(harness.store().unwrap());
        let epoch = {
            let log = store.open(&chat()).await.unwrap();
            log.epoch().await.unwrap()
        };
        if !is_open {
            store.close_hub(&chat(), Time(5)).await.unwrap();
        }
        let to = TempDir::new().unwrap();
        let outcomes = back_up(&store, to.path()).await.unwrap();
        assert_eq!(outcomes, [(chat(), HubBackupOutcome::Complete(40))]);
        assert_eq!(
            fs::read(to.path().join("self-signed.pem")).unwrap(),
            b"pair"
        );
        assert!(!to.path().join("notes.txt").exists() && !to.path().join("copying").exists());

        let report = OfflineStore::open(to.path()).unwrap().scan(&chat(), |_| {});
        assert_eq!(
            (report.is_backup, report.problems.len(), report.checkpoints),
            (true, 0, 2)
        );
        assert!(
            report.segments.len() > 1
                && OfflineStore::open(to.path())
                    .unwrap()
                    .scan(&chat(), |_| {})
                    .is_backup
        );
        let harness = harness_for_backup(to);
        let opened = harness.open().await.unwrap();
        assert!(opened.log.is_backup());
        assert_eq!(
            opened.log.epoch().await.unwrap(),
            epoch,
            "the epoch changes only after the sessions have ended"
        );
        assert_eq!(
            opened.numbers().await,
            (0..40).map(|n| (n, n)).collect::<Vec<_>>()
        );
        assert_eq!(
            opened.log.load("a").await.unwrap().unwrap().bytes.len(),
            70_000
        );
        assert_ne!(opened.store.reconnection_secret().unwrap(), secret);
        opened.append(40..41, 10).await.unwrap();
        opened.log.start_epoch().await.unwrap();
        let second_epoch = opened.log.epoch().await.unwrap();
        assert!(second_epoch != epoch && !opened.log.is_backup());
        drop(opened);
        let opened = harness.open().await.unwrap();
        assert_eq!(
            (opened.log.epoch().await.unwrap(), opened.log.is_backup()),
            (second_epoch, false)
        );
        assert_eq!(opened.numbers().await.len(), 41);
        assert_eq!(stored_pages(&*opened.log).await, populated_pages());
        // The original is unaffected.
        let log = store.open(&chat()).await.unwrap();
        assert_eq!(
            (
                log.epoch().await.unwrap(),
                log.is_backup(),
                log.bounds().await.unwrap().end
            ),
            (epoch, false, Offset(40))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_loses_all_segments_before_its_first_start_is_reported_as_damaged() {
    for is_open in [true, false] {
        let harness = populated_harness().await;
        let store = Arc::new(harness.store().unwrap());
        if is_open {
            store.open(&chat()).await.unwrap();
        }
        let target = TempDir::new().unwrap();
        back_up(&store, target.path()).await.unwrap();
        let backup = harness_for_backup(target);
        // This must be noticed even without the list of hubs, as in a directory that a restore has written.
        fs::write(backup.path().join("format"), DIRECTORY_VERSION.to_string()).unwrap();
        backup
            .segments()
            .iter()
            .for_each(|segment| fs::remove_file(segment).unwrap());

        let error = backup
            .open()
            .await
            .err()
            .expect("the backup started as if it were empty");
        assert!(
            error
                .to_string()
                .contains("all segments of the log are missing"),
            "{error}"
        );
        assert_eq!(
            OfflineStore::open(backup.path())
                .unwrap()
                .scan(&chat(), |_| {})
                .problems,
            [error.cause]
        );
    }
}

#[tokio::test]
async fn an_offline_directory_can_be_backed_up() {
    let harness = populated_harness().await;
    let to = TempDir::new().unwrap();
    let mut outcomes = Vec::new();
    let offline = OfflineStore::open(harness.path()).unwrap();
    offline
        .back_up(to.path(), |hub, copied| {
            outcomes.push((hub.clone(), copied))
        })
        .unwrap();
    assert_eq!(outcomes, [(chat(), HubBackupOutcome::Complete(40))]);
    // A backup of a backup is also marked as a backup.
    let reopened = TempDir::new().unwrap();
    OfflineStore::open(to.path())
        .unwrap()
        .back_up(reopened.path(), |_, _| {})
        .unwrap();
    let opened = harness_for_backup(reopened);
    let opened = opened.open().await.unwrap();
    assert_eq!(
        (opened.numbers().await.len(), opened.log.is_backup()),
        (40, true)
    );
}

/// The backup has all records acknowledged before it started, and may have later ones.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_taken_during_writes_is_a_prefix_of_the_log() {
    let mut harness = Harness::new();
    use_small_segments(&mut harness);
    let opened = harness.open().await.unwrap();
    let log = Arc::clone(&opened.log);
    let store = Arc::new(opened.store);
    let acknowledged = Arc::new(Mutex::new(0_u64));
    let should_stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let acknowledged = Arc::clone(&acknowledged);
        let should_stop = Arc::clone(&should_stop);
        async move {
            for n in 0_u64.. {
                if should_stop.load(Ordering::SeqCst) {
                    break;
                }
                log.append(vec![publish_record(n, 5000)]).await.unwrap();
                let last = Offset(log.fetch_end().await.unwrap().0 - 1);
                log.checkpoint(Offset(0), vec![save("newest", last.0, 100)])
                    .await
                    .unwrap();
                *acknowledged.lock() = last.0 + 1;
                // A running backup must keep the records that existed when it started.
                log.trim(Offset(last.0.saturating_sub(20))).await.unwrap();
            }
        }
    });
    for _ in 0..8 {
        while *acknowledged.lock() < 50 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let before = *acknowledged.lock();
        let to = TempDir::new().unwrap();
        back_up(&store, to.path()).await.unwrap();
        let harness = harness_for_backup(to);
        let opened = harness.open().await.unwrap();
        let numbers = opened.numbers().await;
        let first = opened.log.bounds().await.unwrap().first;
        assert_eq!(
            numbers,
            (first.0..opened.log.bounds().await.unwrap().end.0)
                .map(|n| (n, n))
                .collect::<Vec<_>>()
        );
        assert!(
            numbers.len() as u64 + first.0 >= before,
            "an acknowledged record is missing"
        );
        let covered_offset = opened
            .log
            .load("newest")
            .await
            .unwrap()
            .unwrap()
            .covered_offset;
        assert!(
            covered_offset.0 + 1 >= before
                && covered_offset < opened.log.bounds().await.unwrap().end,
            "{covered_offset:?}"
        );
        assert!(
            first.0 <= covered_offset.0.saturating_sub(20),
            "{first:?} is behind what was kept for {covered_offset:?}"
        );
    }
    should_stop.store(true, Ordering::SeqCst);
    writer.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trim_during_a_backup_is_deferred_until_the_backup_ends() {
    let harness = populated_harness().await;
    let log: Arc<Mutex<Option<Arc<dyn Log>>>> = Arc::default();
    let runtime = tokio::runtime::Handle::current();
    let hook = {
        let log = Arc::clone(&log);
        move |path: &Path| {
            // The first file of the hub that the backup writes.
            let is_first = path.ends_with("copy/hubs/chat/meta.tmp");
            let log = log.lock().clone();
            if is_first && let Some(log) = log {
                runtime.block_on(log.trim(Offset(40))).unwrap();
                runtime
                    .block_on(log.append(vec![publish_record(40, 10)]))
                    .unwrap();
            }
        }
    };
    let harness = with_disk(harness, HookedDisk(hook));
    let opened = harness.open().await.unwrap();
    *log.lock() = Some(Arc::clone(&opened.log));
    let store = Arc::new(opened.store);
    let temp_dir = TempDir::new().unwrap();
    let to = temp_dir.path().join("copy");
    back_up(&store, &to).await.unwrap();
    let report = OfflineStore::open(&to).unwrap().scan(&chat(), |_| {});
    assert_eq!(
        (report.problems, report.segments[0].first),
        (Vec::new(), Offset(0))
    );
    assert!(report.segments.last().unwrap().end >= Offset(40));
    let trimmed = async {
        while opened.log.bounds().await.unwrap().first == Offset(0) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), trimmed)
        .await
        .expect("the original keeps what was trimmed");
    log.lock().take();
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_that_are_deleted_during_a_backup_stay_until_it_has_copied_them() {
    let harness = populated_harness().await;
    let log: Arc<Mutex<Option<Arc<dyn Log>>>> = Arc::default();
    let runtime = tokio::runtime::Handle::current();
    let hook = {
        let log = Arc::clone(&log);
        move |path: &Path| {
            if !path.ends_with("copy/hubs/chat/00000000000000000000.seg.tmp") {
                return;
            }
            let log = log.lock().take().unwrap();
            runtime.block_on(async {
                let ids = log.list_pages().await.unwrap();
                log.delete_pages(ids).await.unwrap();
                // A new write cancels the deletion that waits.
                log.write_pages(vec![page(3, 100)]).await.unwrap();
            });
        }
    };
    let harness = with_disk(harness, HookedDisk(hook));
    let opened = harness.open().await.unwrap();
    *log.lock() = Some(Arc::clone(&opened.log));
    let store = Arc::new(opened.store);
    let temp_dir = TempDir::new().unwrap();
    let to = temp_dir.path().join("copy");
    back_up(&store, &to).await.unwrap();

    let copy = EmbeddedStore::open(&to, |_| Durability::Sync).unwrap();
    let copied_log = copy.open(&chat()).await.unwrap();
    assert_eq!(stored_pages(&*copied_log).await, populated_pages());
    // Closing waits for the work that the backup has queued.
    store.close().await.unwrap();
    assert_eq!(stored_pages(&*opened.log).await, [page(3, 100)]);
}

/// Each record commits the page with its number, and frees the page before.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_taken_while_pages_come_and_go_has_the_page_of_its_last_record() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    opened.log.write_pages(vec![page(0, 5000)]).await.unwrap();
    opened.append(0..1, 10).await.unwrap();
    let log = Arc::clone(&opened.log);
    let store = Arc::new(opened.store);
    let writer = tokio::spawn(async move {
        for number in 1..100 {
            log.write_pages(vec![page(number, 5000)]).await.unwrap();
            log.append(vec![publish_record(number, 10)]).await.unwrap();
            log.delete_pages(vec![page_id(number - 1)]).await.unwrap();
        }
    });
    loop {
        let to = TempDir::new().unwrap();
        back_up(&store, to.path()).await.unwrap();
        let backup = harness_for_backup(to);
        let restored = backup.open().await.unwrap();
        let last = restored.log.fetch_end().await.unwrap().0 - 1;
        let pages = stored_pages(&*restored.log).await;
        assert!(pages.contains(&page(last, 5000)), "page {last} is missing");
        if writer.is_finished() {
            break;
        }
    }
    writer.await.unwrap();
}

#[tokio::test]
async fn a_backup_target_must_be_empty_and_outside_the_source() {
    let harness = populated_harness().await;
    let offline = OfflineStore::open(harness.path()).unwrap();
    let temp_dir = TempDir::new().unwrap();
    fs::write(temp_dir.path().join("file"), "").unwrap();
    std::os::unix::fs::symlink(harness.path(), temp_dir.path().join("link")).unwrap();
    for (to, expected) in [
        (temp_dir.path().to_owned(), "it is not empty"),
        (temp_dir.path().join("file"), "it is not a directory"),
        (harness.path().join("copy"), "it is inside"),
        (harness.path().join("hubs/chat/a/b"), "it is inside"),
        (temp_dir.path().join("link/copy"), "it is inside"),
        (harness.path().to_owned(), "it is inside"),
    ] {
        let error = offline.back_up(&to, |_, _| {}).unwrap_err();
        let StoreErrorCause::BadBackupTarget { location, detail } = &error.cause else {
            panic!("{error}")
        };
        assert!(
            *location == to.display().to_string() && detail.starts_with(expected),
            "{error}"
        );
    }
    let before = fs::read_dir(harness.path()).unwrap().count();
    offline
        .back_up(&temp_dir.path().join("new/deep"), |_, _| {})
        .unwrap();
    assert_eq!(
        fs::read_dir(harness.path()).unwrap().count(),
        before,
        "the original is as it was"
    );
}

#[tokio::test]
async fn an_interrupted_backup_cannot_be_opened() {
    let harness = populated_harness().await;
    let temp_dir = TempDir::new().unwrap();
    let to = temp_dir.path().join("copy");
    let steps: Arc<Mutex<usize>> = Arc::default();
    // A snapshot before each step is what a kill at that point would leave.
    let hook = {
        let steps = Arc::clone(&steps);
        let to = to.clone();
        let kills = temp_dir.path().to_owned();
        move |path: &Path| {
            if path.starts_with(&to) {
                let mut steps = steps.lock();
                super::format::copy_directory(&to, &kills.join(format!("killed-{}", *steps)));
                *steps += 1;
            }
        }
    };
    let harness = with_disk(harness, HookedDisk(hook));
    back_up(&Arc::new(harness.store().unwrap()), &to)
        .await
        .unwrap();
    let steps = *steps.lock();
    assert!(steps > 10, "{steps} steps");
    let mut finished = 0;
    for step in 0..steps {
        let directory = temp_dir.path().join(format!("killed-{step}"));
        let is_finished = directory.join("format").exists();
        let has_files = fs::read_dir(&directory).unwrap().next().is_some();
        let opened = EmbeddedStore::open(&directory, |_| Durability::Sync);
        if is_finished {
            // The backup is complete, except that it is still marked as in progress.
            let store = opened.unwrap();
            assert!(store.open(&chat()).await.unwrap().is_backup());
            finished += 1;
        } else if has_files {
            let expected = StoreErrorCause::IncompleteBackup(directory.display().to_string());
            assert_eq!(opened.err().unwrap().cause, expected, "step {step}");
            assert_eq!(
                OfflineStore::open_damaged(&directory).unwrap_err().cause,
                expected
            );
            assert_eq!(OfflineStore::open(&directory).unwrap_err().cause, expected);
        } else {
            assert_eq!(
                opened.unwrap().hubs().await.unwrap(),
                [],
                "there was nothing in it yet"
            );
        }
    }
    assert_eq!(finished, 1);
}

#[tokio::test]
async fn a_backup_that_fills_the_disk_is_removed_and_the_source_keeps_working() {
    let disk = FaultyDisk::default();
    let harness = populated_harness_on(disk.clone()).await;
    let opened = harness.open().await.unwrap();
    let store = Arc::new(opened.store);
    let temp_dir = TempDir::new().unwrap();
    let to = temp_dir.path().join("copy");
    disk.set_faults(Faults {
        bytes_left: Some(200_000),
        ..Faults::default()
    });
    let error = back_up(&store, &to).await.unwrap_err();
    assert!(matches!(error.cause, StoreErrorCause::Full(_)), "{error}");
    assert!(!to.exists());
    disk.set_faults(Faults::default());
    opened
        .log
        .append(vec![publish_record(40, 10)])
        .await
        .unwrap();
    assert_eq!(
        back_up(&store, &to).await.unwrap(),
        [(chat(), HubBackupOutcome::Complete(41))]
    );
}

#[tokio::test]
async fn a_hub_that_cannot_be_opened_is_skipped_and_reported() {
    let harness = populated_harness().await;
    let opened = harness.open().await.unwrap();
    let other = opened.store.open(&other_hub()).await.unwrap();
    other.append(vec![publish_record(0, 10)]).await.unwrap();
    drop(other);
    opened.close().await;
    fs::write(harness.hub_path().join("meta"), "nonsense").unwrap();
    let store = Arc::new(harness.store().unwrap());
    let to = TempDir::new().unwrap();
    let outcomes = back_up(&store, to.path()).await.unwrap();
    assert!(
        matches!(&outcomes[..], [(hub, HubBackupOutcome::Skipped(StoreErrorCause::Damaged { .. })), (kept, HubBackupOutcome::Complete(1))]
            if *hub == chat() && *kept == other_hub()),
        "{outcomes:?}"
    );
    let copy = harness_for_backup(to);
    let store = copy.store().unwrap();
    assert!(store.open(&chat()).await.is_err());
    assert!(store.open(&other_hub()).await.is_ok());
}

#[tokio::test]
async fn a_backup_reports_damaged_records_and_copies_the_others() {
    let harness = populated_harness().await;
    let segment = harness.hub_path().join("00000000000000000000.seg");
    fs::write(segment, "nonsense").unwrap();
    let store = Arc::new(harness.store().unwrap());
    let log = store.open(&chat()).await.unwrap();
    let to = TempDir::new().unwrap();
    let outcomes = back_up(&store, to.path()).await.unwrap();
    assert_eq!(outcomes, [(chat(), HubBackupOutcome::Complete(40))]);
    assert_eq!(log.damage().borrow().len(), 1);
    let copy = OfflineStore::open(to.path()).unwrap();
    let report = copy.scan(&chat(), |_| {});
    assert_eq!(report.problems, []);
    assert_eq!(report.lost_records(), report.segments[1].first.0);
}

#[tokio::test]
async fn a_backup_omits_a_hub_with_unsynced_data_from_an_earlier_boot() {
    let mut harness = populated_harness().await;
    let mark = |harness: &Harness, boot: &str| {
        let path = harness.hub_path();
        let space = Arc::new(SpaceTracker::new(Arc::new(temp_disk()), &path));
        let stored = meta::StoredMeta::read(&temp_disk(), &path).unwrap();
        let meta = meta::Meta::resume(
            Arc::new(temp_disk()),
            &path,
            stored,
            &space,
            Default::default(),
        )
        .unwrap();
        let cache = WriteCache {
            boot_id: Some(boot.to_owned()),
            journal_id: None,
        };
        let update = |state: &mut meta::State| state.unsynced = Some(cache);
        meta.write(update, &[]).unwrap();
    };
    let loss = log::emptied::EmptiedHub::loss(&harness.hub_path()).cause;
    for (boot, expected) in [
        ("this", vec![(chat(), HubBackupOutcome::Complete(40))]),
        ("another", vec![(chat(), HubBackupOutcome::Emptied(loss))]),
    ] {
        mark(&harness, boot);
        harness.environment.boot_id = Some("this".to_owned());
        let to = TempDir::new().unwrap();
        assert_eq!(
            back_up(&Arc::new(harness.store().unwrap()), to.path())
                .await
                .unwrap(),
            expected
        );
        let report = OfflineStore::open(to.path()).unwrap().scan(&chat(), |_| {});
        assert!(!report.is_unsynced, "all of a copy is synced");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_backup_fails_and_is_removed() {
    let harness = populated_harness().await;
    let store = harness.store().unwrap();
    let temp_dir = TempDir::new().unwrap();
    let to = temp_dir.path().join("copy");
    let cancelled_backup =
        tokio::task::spawn_blocking(move || store.back_up(&to, &AtomicBool::new(true), |_, _| {}));
    assert_eq!(
        cancelled_backup.await.unwrap().unwrap_err().cause,
        StoreErrorCause::BackupCancelled
    );
    assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_backup_runs_at_a_time() {
    let harness = populated_harness().await;
    let store = Arc::new(harness.store().unwrap());
    let refusal: Arc<Mutex<Option<StoreErrorCause>>> = Arc::default();
    let temp_dir = TempDir::new().unwrap();
    let one = temp_dir.path().join("one");
    let two = temp_dir.path().join("two");
    let copying = tokio::task::spawn_blocking({
        let store = Arc::clone(&store);
        let refusal = Arc::clone(&refusal);
        move || {
            store.back_up(&one, &AtomicBool::new(false), |_, _| {
                let refused = store
                    .back_up(&two, &AtomicBool::new(false), |_, _| {})
                    .unwrap_err();
                *refusal.lock() = Some(refused.cause);
            })
        }
    });
    copying.await.unwrap().unwrap();
    assert_eq!(*refusal.lock(), Some(StoreErrorCause::BackupInProgress));
}

#[tokio::test]
async fn a_restored_hub_is_flagged_as_a_backup() {
    let harness = populated_harness().await;
    let opened = harness.open().await.unwrap();
    let epoch = opened.log.epoch().await.unwrap();
    opened.close().await;
    flag_as_restored(harness.path(), &chat());
    let opened = harness.open().await.unwrap();
    assert_eq!(
        (opened.log.is_backup(), opened.numbers().await.len()),
        (true, 40)
    );
    opened.log.start_epoch().await.unwrap();
    assert_ne!(opened.log.epoch().await.unwrap(), epoch);
    assert_eq!(stored_pages(&*opened.log).await, populated_pages());
}

#[tokio::test]
async fn empty_since_is_stored_until_the_next_append() {
    let harness = populated_harness().await;
    let opened = harness.open().await.unwrap();
    assert_eq!(opened.log.empty_since(), None);
    opened.store.close_hub(&chat(), Time(5)).await.unwrap();
    let error = opened.append(40..41, 10).await.unwrap_err();
    assert_eq!(
        error.cause,
        StoreErrorCause::Closed,
        "the old log rejects writes"
    );
    let error = opened.log.trim(Offset(30)).await.unwrap_err();
    assert_eq!(error.cause, StoreErrorCause::Closed);
    let reopened = opened.store.open(&chat()).await.unwrap();
    assert_eq!(reopened.empty_since(), Some(Time(5)));
    reopened.append(vec![publish_record(40, 10)]).await.unwrap();
    drop(reopened);
    opened.close().await;
    assert_eq!(harness.open().await.unwrap().log.empty_since(), None);
}
