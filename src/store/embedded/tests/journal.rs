//! Hubs that share the syncs of the journal, and a journal that is full, broken, stale or damaged.

use std::fs;

use futures_util::future::join_all;

use super::super::directory::JOURNAL_FILES;
use super::super::journal::{FILE_BYTES_MAX, OverlayDisk, StoredJournal};
use super::super::log::committer::JOURNALED_BATCH_BYTES_MAX;
use super::cloud_disk::bytes_per_sync;
use super::faulty_disk::{Faults, FaultyDisk, overwrite};
use super::format::copy_directory;
use super::*;
use crate::store::LogReader as _;

const SEGMENT: &str = "00000000000000000000.seg";
const RECORD_BYTES: usize = 200;
/// The length of a journal file that has not grown.
const SMALL: u64 = 32 * 1024;

/// A store whose hubs commit in the same rounds.
struct Hubs {
    disk: FaultyDisk,
    store: EmbeddedStore,
    /// Holds up the committer while the others queue their appends.
    blocker: Arc<dyn Log>,
    logs: Vec<Arc<dyn Log>>,
    /// The number of records in each of `logs`.
    end: u64,
    harness: Harness,
}

fn name(index: usize) -> HubName {
    HubName::new(&format!("hub{index}")).unwrap()
}

impl Hubs {
    async fn new(count: usize) -> Self {
        Self::with_journal(count, 100_000, Faults::default()).await
    }

    async fn with_journal(count: usize, file_bytes_max: u64, faults: Faults) -> Self {
        let disk = FaultyDisk::with_faults(faults);
        let mut harness = Harness::with_disk(disk.clone());
        harness.environment.boot_id = Some("an earlier boot".to_owned());
        harness.environment.journal_file_bytes_max = file_bytes_max;
        let store = harness.store().unwrap();
        let mut logs = Vec::new();
        for index in 0..count {
            logs.push(store.open(&name(index)).await.unwrap());
        }
        Self {
            disk,
            blocker: store.open(&chat()).await.unwrap(),
            store,
            logs,
            end: 0,
            harness,
        }
    }

    /// Appends a record to each hub in one round.
    async fn try_round(&mut self, bytes: usize) -> Vec<Result<()>> {
        self.disk.block_syncs(true);
        let first = self.blocker.append(vec![publish_record(0, 10)]);
        self.disk.wait_for_blocked_sync().await;
        let append = |log: &Arc<dyn Log>| log.append(vec![publish_record(self.end, bytes)]);
        let appends = join_all(self.logs.iter().map(append));
        self.disk.block_syncs(false);
        first.await.unwrap();
        self.end += 1;
        appends.await
    }

    async fn rounds(&mut self, count: u64, bytes: usize) {
        for _ in 0..count {
            for outcome in self.try_round(bytes).await {
                outcome.unwrap();
            }
        }
    }

    fn journal_lengths(&self) -> [u64; 2] {
        JOURNAL_FILES.map(|file| self.harness.path().join(file).metadata().unwrap().len())
    }

    /// Returns the directory as a kill would leave it.
    fn killed(&self) -> Harness {
        let mut copy = Harness::new();
        let boot_id = &self.harness.environment.boot_id;
        copy.environment.boot_id.clone_from(boot_id);
        copy_directory(self.harness.path(), copy.path());
        copy
    }

    /// Returns the directory after a reboot in which `logs` have lost their marks and all their records.
    fn without_records(&self) -> Harness {
        let mut copy = self.killed();
        copy.environment = Environment::system();
        for index in 0..self.logs.len() {
            let segment = copy.path().join(format!("hubs/hub{index}/{SEGMENT}"));
            overwrite(&segment, &fs::read(&segment).unwrap()[..40]);
            fs::remove_file(copy.path().join(format!("high-water/hub{index}.mark"))).unwrap();
        }
        copy
    }

    /// Cuts the power, and checks that each hub then has its first `end` records.
    async fn assert_durable(self, end: u64) {
        self.disk.cut_power();
        let count = self.logs.len();
        drop((self.logs, self.blocker, self.store));
        self.disk.lose_unsynced(1);
        let mut harness = self.harness;
        harness.environment = Environment::system();
        let store = harness.store().unwrap();
        for index in 0..count {
            assert!(record_count(&store, index).await.unwrap() >= end);
        }
    }
}

async fn record_count(store: &EmbeddedStore, index: usize) -> Result<u64> {
    let numbers = read_numbers(&*store.open(&name(index)).await?).await;
    assert!(numbers.iter().all(|(offset, number)| offset == number));
    Ok(numbers.len() as u64)
}

#[tokio::test]
async fn hubs_that_commit_together_share_one_sync() {
    let mut hubs = Hubs::new(50).await;
    let before = hubs.disk.sync_count();
    hubs.rounds(1, RECORD_BYTES).await;
    assert_eq!(
        hubs.disk.sync_count() - before,
        2,
        "the blocker's, and theirs"
    );
    hubs.assert_durable(1).await;
}

#[tokio::test]
async fn large_batches_are_not_written_twice() {
    let mut hubs = Hubs::new(2).await;
    let before = hubs.disk.journal_sync_count();
    hubs.rounds(1, JOURNALED_BATCH_BYTES_MAX).await;
    assert_eq!(hubs.disk.journal_sync_count(), before);
    hubs.assert_durable(1).await;
}

#[tokio::test]
async fn the_journal_is_recycled_within_its_limit() {
    let mut hubs = Hubs::new(3).await;
    let before = hubs.disk.journal_sync_count();
    hubs.rounds(100, 3000).await;
    // Without recycling, it would have taken only 20 rounds.
    assert!(hubs.disk.journal_sync_count() - before > 40);
    for file in JOURNAL_FILES {
        let bytes = hubs.harness.path().join(file).metadata().unwrap().len();
        assert!(bytes <= 100_000, "{bytes}");
    }
    hubs.assert_durable(100).await;
}

#[tokio::test]
async fn busy_hubs_sync_no_segment_after_a_start_or_an_erasure() {
    let mut hubs = Hubs::with_journal(20, FILE_BYTES_MAX, Faults::default()).await;
    for _ in 0..2 {
        assert_eq!(hubs.journal_lengths(), [SMALL, SMALL]);
        hubs.disk.take_operations("/");
        hubs.rounds(10, 2000).await;
        let segment_syncs = bytes_per_sync(&hubs.disk.take_operations("/hubs/hub"));
        assert_eq!(segment_syncs.len(), 0);
        assert_eq!(hubs.journal_lengths(), [FILE_BYTES_MAX, SMALL]);

        hubs.logs[0].erase_leftovers(Offset(0)).await.unwrap();
        // An erasure does not sync its last write.
        hubs.rounds(1, RECORD_BYTES).await;
        let journal_syncs = bytes_per_sync(&hubs.disk.take_operations("/journal-"));
        let bytes: u64 = journal_syncs.iter().sum();
        assert!(bytes < FILE_BYTES_MAX / 8, "{bytes} bytes were written");
    }
    hubs.assert_durable(22).await;
}

#[tokio::test]
async fn the_journal_stays_small_for_one_hub_and_for_a_few_shared_syncs() {
    for (count, rounds) in [(1, 100), (2, 5)] {
        let mut hubs = Hubs::with_journal(count, FILE_BYTES_MAX, Faults::default()).await;
        hubs.rounds(rounds, 2000).await;
        assert_eq!(hubs.journal_lengths(), [SMALL, SMALL]);
    }
}

#[tokio::test]
async fn on_a_small_volume_a_journal_file_grows_to_a_64th_of_the_space() {
    const VOLUME_BYTES: u64 = 16 << 20;
    let faults = Faults {
        volume_bytes: Some((VOLUME_BYTES, 0)),
        ..Faults::default()
    };
    let mut hubs = Hubs::with_journal(20, FILE_BYTES_MAX, faults).await;
    hubs.rounds(2, 2000).await;
    assert_eq!(hubs.journal_lengths(), [VOLUME_BYTES / 64, SMALL]);
    hubs.assert_durable(2).await;
}

#[tokio::test]
async fn a_journal_that_is_cut_back_to_its_length_before_it_grew_is_damaged() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(6, 4000).await;
    assert_eq!(hubs.journal_lengths(), [100_000, SMALL]);
    let harness = hubs.without_records();
    let path = harness.path().join(JOURNAL_FILES[0]);
    overwrite(&path, &fs::read(&path).unwrap()[..SMALL as usize]);
    let store = harness.store().unwrap();
    let error = record_count(&store, 0).await.unwrap_err();
    assert!(error.is_history_lost(), "{error}");
}

#[tokio::test]
async fn hubs_sync_their_own_segments_while_the_journal_is_broken() {
    let mut hubs = Hubs::new(3).await;
    hubs.rounds(1, RECORD_BYTES).await;
    hubs.disk.set_faults(Faults {
        broken_files: Some("/journal-"),
        ..Faults::default()
    });
    hubs.rounds(5, RECORD_BYTES).await;
    hubs.assert_durable(6).await;
}

#[tokio::test]
async fn an_erasure_fails_and_stays_due_while_the_journal_is_broken() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(1, RECORD_BYTES).await;
    hubs.disk.set_faults(Faults {
        broken_files: Some("/journal-"),
        ..Faults::default()
    });
    let log = &hubs.logs[0];
    log.erase_leftovers(Offset(0)).await.unwrap_err();
    assert_eq!(log.has_leftovers().await, Ok(true));

    hubs.disk.set_faults(Faults::default());
    log.erase_leftovers(Offset(0)).await.unwrap();
    assert_eq!(log.has_leftovers().await, Ok(false));
}

#[tokio::test]
async fn the_journal_keeps_the_records_of_a_segment_whose_sync_has_failed() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(2, RECORD_BYTES).await;
    hubs.disk.set_faults(Faults {
        broken_files: Some("/hub0/"),
        ..Faults::default()
    });
    let error = hubs.store.close_hub(&name(0), Time(0)).await.unwrap_err();
    assert!(error.is_fatal(), "{error}");
    hubs.disk.set_faults(Faults::default());
    hubs.store.close().await.unwrap();
    let store = hubs.without_records();
    assert_eq!(record_count(&store.store().unwrap(), 0).await, Ok(2));
}

#[tokio::test]
async fn a_segment_that_cannot_be_replayed_stops_only_its_own_hub_and_loses_nothing() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(3, RECORD_BYTES).await;
    let mut harness = hubs.without_records();
    let disk = FaultyDisk::with_faults(Faults {
        broken_files: Some("/hub0/"),
        ..Faults::default()
    });
    harness.environment.disk = Arc::new(disk.clone());
    let store = harness.store().unwrap();
    assert_eq!(record_count(&store, 1).await, Ok(3));
    let error = record_count(&store, 0).await.unwrap_err();
    assert!(matches!(error.cause, StoreErrorCause::Io(_)), "{error}");
    disk.set_faults(Faults::default());
    assert_eq!(record_count(&store, 0).await, Ok(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_journal_keeps_the_records_of_a_segment_that_cannot_be_opened() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(3, RECORD_BYTES).await;
    let harness = hubs.without_records();
    let segment = harness.path().join("hubs/hub0").join(SEGMENT);
    let moved = harness.path().join("moved");
    fs::rename(&segment, &moved).unwrap();
    // Unlike missing permissions, a link to itself also stops the root user.
    std::os::unix::fs::symlink(&segment, &segment).unwrap();
    drop(harness.store().unwrap());
    let store = harness.store().unwrap();
    fs::rename(&moved, &segment).unwrap();
    let backup = Harness::new();
    let back_up = || store.back_up(backup.path(), &AtomicBool::new(false), |_, _| {});
    tokio::task::block_in_place(back_up).unwrap();
    assert_eq!(record_count(&backup.store().unwrap(), 0).await, Ok(3));
    assert_eq!(record_count(&store, 0).await, Ok(3));
}

#[tokio::test]
async fn offline_tools_do_not_replay_a_segment_again_for_each_read() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(1, RECORD_BYTES).await;
    let harness = hubs.without_records();
    let directory = DataDirectory::open_read_only(harness.path(), Arc::new(temp_disk())).unwrap();
    let disk = FaultyDisk::with_faults(Faults {
        opens_left: Some(1),
        ..Faults::default()
    });
    let overlay = OverlayDisk::new(Arc::new(disk), StoredJournal::read(&directory).unwrap());
    let segment = harness.path().join("hubs/hub0").join(SEGMENT);
    for _ in 0..2 {
        let file = overlay.open_read_only(&segment).unwrap();
        assert!(file.len().unwrap() > RECORD_BYTES as u64);
    }
}

#[tokio::test]
async fn offline_tools_see_the_records_that_only_the_journal_has_and_change_nothing() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(3, RECORD_BYTES).await;
    let harness = hubs.without_records();
    let offline = OfflineStore::open(harness.path()).unwrap();
    let report = offline.scan(&name(0), |_| {});
    assert_eq!(
        (&report.problems[..], report.segments[0].end),
        (&[][..], Offset(3))
    );
    let mut records = offline.log(&name(0), &report).records(Offset(1));
    assert_eq!(records.next().await.unwrap().unwrap().len(), 2);
    let backup = Harness::new();
    offline.back_up(backup.path(), |_, _| {}).unwrap();
    assert_eq!(record_count(&backup.store().unwrap(), 0).await, Ok(3));
    let segment = harness.path().join("hubs/hub0").join(SEGMENT);
    assert_eq!(segment.metadata().unwrap().len(), 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_is_replayed_only_into_the_file_that_it_was_written_to() {
    let mut hubs = Hubs::new(4).await;
    let backup = TempDir::new().unwrap();
    let back_up = || {
        hubs.store
            .back_up(backup.path(), &AtomicBool::new(false), |_, _| {})
    };
    tokio::task::block_in_place(back_up).unwrap();
    hubs.rounds(2, RECORD_BYTES).await;
    hubs.store.remove(&name(0)).await.unwrap();
    hubs.store.open(&name(0)).await.unwrap();
    let harness = hubs.without_records();
    discard(harness.path(), &name(1));
    copy_directory(
        &backup.path().join("hubs/hub2"),
        &harness.path().join("hubs/hub2"),
    );
    let store = harness.store().unwrap();
    for (index, expected) in [0, 0, 0, 2].into_iter().enumerate() {
        assert_eq!(
            record_count(&store, index).await,
            Ok(expected),
            "hub{index}"
        );
    }
}

#[tokio::test]
async fn damage_to_the_journal_is_reported_for_each_hub_that_may_have_lost_records() {
    let faults: [fn(&Path); 4] = [
        |path| fs::remove_file(path).unwrap(),
        |path| overwrite(path, &fs::read(path).unwrap()[..500]),
        |path| flip_bit(path, 10),
        |path| flip_bit(path, 200),
    ];
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(3, RECORD_BYTES).await;
    hubs.store.close_hub(&chat(), Time(0)).await.unwrap();
    for damage in faults {
        let killed = hubs.killed();
        damage(&killed.path().join(JOURNAL_FILES[0]));
        let count = record_count(&killed.store().unwrap(), 0).await;
        assert_eq!(
            count,
            Ok(3),
            "without a reboot, the segments have everything"
        );

        let harness = hubs.without_records();
        damage(&harness.path().join(JOURNAL_FILES[0]));
        for _ in 0..2 {
            let report = OfflineStore::open(harness.path())
                .unwrap()
                .scan(&name(0), |_| {});
            let problems = &report.problems;
            assert!(
                matches!(problems.last(), Some(StoreErrorCause::HistoryLost { .. })),
                "{problems:?}"
            );
            let opened = harness.open().await.unwrap();
            assert_eq!(opened.numbers().await.len(), 3, "this hub was closed");
            for index in 0..2 {
                let error = record_count(&opened.store, index).await.unwrap_err();
                assert!(error.is_history_lost(), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn the_error_for_an_unreadable_journal_names_a_remedy_that_works() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(3, RECORD_BYTES).await;
    let harness = hubs.killed();
    let file = harness.path().join(JOURNAL_FILES[0]);
    fs::remove_file(&file).unwrap();
    std::os::unix::fs::symlink(&file, &file).unwrap();
    let message = harness.store().err().unwrap().to_string();
    assert!(
        message.contains(JOURNAL_FILES[0]) && message.contains("delete it"),
        "{message}"
    );
    fs::remove_file(&file).unwrap();
    assert_eq!(record_count(&harness.store().unwrap(), 0).await, Ok(3));
}

/// The first record is synced in its segment, and only the journal has the others.
#[tokio::test]
async fn entries_are_replayed_although_the_bytes_before_them_are_damaged_and_the_hole_is_reported()
{
    let mut hubs = Hubs::new(2).await;
    for log in &hubs.logs {
        log.append(vec![publish_record(0, 2_000)]).await.unwrap();
    }
    hubs.end = 1;
    hubs.rounds(3, RECORD_BYTES).await;
    let stored = fs::read(hubs.harness.path().join("hubs/hub0").join(SEGMENT)).unwrap();
    let harness = hubs.without_records();
    overwrite(
        &harness.path().join("hubs/hub0").join(SEGMENT),
        &stored[..1_536],
    );
    for _ in 0..2 {
        let report = OfflineStore::open(harness.path())
            .unwrap()
            .scan(&name(0), |_| {});
        assert_eq!((report.records(), report.lost_records()), (3, 1));
        let error = record_count(&harness.store().unwrap(), 0)
            .await
            .unwrap_err();
        assert!(error.is_damaged(), "{error}");
    }
}

#[tokio::test]
async fn the_intact_entries_of_a_damaged_journal_are_kept() {
    let mut hubs = Hubs::new(2).await;
    hubs.rounds(3, RECORD_BYTES).await;
    for (position, records) in [(10, 3), (200, 2)] {
        let harness = hubs.without_records();
        flip_bit(&harness.path().join(JOURNAL_FILES[0]), position);
        let report = OfflineStore::open(harness.path())
            .unwrap()
            .scan(&name(0), |_| {});
        assert_eq!(report.records(), records);
    }
}

fn flip_bit(path: &Path, position: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[position] ^= 1;
    overwrite(path, &bytes);
}
