//! Patterns of writes and syncs that cost nothing on a local disk, but stall the hubs on a cloud volume.

use std::collections::BTreeSet;
use std::time::Instant;

use super::super::directory::JOURNAL_FILES;
use super::super::frames::{FrameBuffer, FrameWriter};
use super::super::journal::{FILE_BYTES_MAX, JournalEntry};
use super::super::pool::ThreadPool;
use super::faulty_disk::{Faults, FaultyDisk, Operation};
use super::*;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
/// The size of the records and checkpoint entries in a large hub.
const ITEM_BYTES: usize = 100_000;

/// Returns the number of bytes that each sync had to store.
pub(super) fn bytes_per_sync(operations: &[Operation]) -> Vec<u64> {
    let mut sizes = Vec::new();
    let mut bytes = 0;
    for operation in operations {
        match operation {
            Operation::Write(range) => bytes += range.end - range.start,
            Operation::Sync => sizes.push(std::mem::take(&mut bytes)),
        }
    }
    sizes
}

/// Opens a hub with 3.5 MB of records, and as much in its checkpoint.
async fn open_large_hub(harness: &Harness) -> OpenedHub {
    let opened = harness.open().await.unwrap();
    for number in 0..35 {
        opened.append(number..number + 1, ITEM_BYTES).await.unwrap();
        let changes = vec![save(&format!("chunk/{number}"), number, ITEM_BYTES)];
        opened.log.checkpoint(Offset(0), changes).await.unwrap();
    }
    opened
}

/// Checks the syncs of a copy of 3.5 MB: one after each MiB, and one at the end.
fn assert_synced_in_steps(operations: &[Operation]) {
    let sizes = bytes_per_sync(operations);
    assert_eq!(sizes.len(), 4, "{sizes:?}");
    let bytes_max = MIB + ITEM_BYTES as u64;
    assert!(sizes.iter().all(|bytes| *bytes <= bytes_max), "{sizes:?}");
}

#[tokio::test]
async fn a_compaction_syncs_after_each_mib_and_later_checkpoints_sync_once() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = open_large_hub(&harness).await;
    let replacement = vec![save("chunk/0", 1, ITEM_BYTES)];
    opened.log.checkpoint(Offset(0), replacement).await.unwrap();
    disk.take_operations("/meta");
    opened.log.erase_leftovers(Offset(0)).await.unwrap();
    assert_synced_in_steps(&disk.take_operations("/meta"));

    let large = vec![save("large", 1, 2 * MIB as usize)];
    opened.log.checkpoint(Offset(0), large).await.unwrap();
    assert_eq!(bytes_per_sync(&disk.take_operations("/meta")).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_syncs_after_each_mib_and_survives_a_power_failure() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let OpenedHub { log, store } = open_large_hub(&harness).await;
    disk.take_operations("/");
    let backup = Harness::new();
    let back_up = || store.back_up(backup.path(), &AtomicBool::new(false), |_, _| {});
    tokio::task::block_in_place(back_up).unwrap();
    assert_synced_in_steps(&disk.take_operations("/meta"));
    assert_synced_in_steps(&disk.take_operations(".seg"));

    disk.cut_power();
    drop((log, store));
    disk.lose(page_cache::Survival::NONE);
    let restored = backup.open().await.unwrap();
    assert_eq!(restored.numbers().await.len(), 35);
    assert_eq!(restored.log.list().await.unwrap().len(), 35);
}

/// The kernel may drop the writes of a failed sync, and report success for the next one.
#[test]
fn a_copy_is_given_up_if_one_of_its_syncs_fails() {
    let disk = FaultyDisk::default();
    let root = TempDir::new().unwrap();
    let fill = |writer: &mut FrameWriter| {
        let mut buffer = FrameBuffer::new(1, 0);
        buffer.bytes.extend(vec![1; MIB as usize]);
        disk.set_faults(Faults {
            syncs_fail: true,
            ..Faults::default()
        });
        let outcome = writer.write(&mut buffer);
        disk.set_faults(Faults::default());
        outcome.map(drop)
    };
    let created = FrameWriter::create(&disk, &root.path().join("copy"), [0; 2], 0, fill);
    let error = created.err().unwrap();
    assert!(!error.is_fatal(), "the original is intact: {error}");
    assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 0);
}

/// A journal without a store. Its full files are never recycled, because no thread serves its pool.
pub(super) struct BareJournal {
    pub(super) journal: Arc<Journal>,
    pub(super) directory: DataDirectory,
    _root: TempDir,
}

/// A segment on a disk of its own, so that a test can block its syncs alone.
pub(super) struct BareSegment {
    disk: FaultyDisk,
    writer: FrameWriter,
    _root: TempDir,
}

impl BareJournal {
    pub(super) fn new(disk: &FaultyDisk, file_bytes_max: u64) -> Self {
        let root = TempDir::new().unwrap();
        let directory = DataDirectory::open(root.path(), Arc::new(disk.clone())).unwrap();
        let space = Arc::new(SpaceTracker::new(Arc::new(disk.clone()), root.path()));
        let journal = Journal::open(&directory, &space, file_bytes_max).unwrap();
        Self {
            journal: Arc::new(journal.unwrap()),
            directory,
            _root: root,
        }
    }

    /// Returns true if the journal has made a batch of `bytes` durable.
    pub(super) fn commit(&self, segment: &BareSegment, bytes: usize) -> bool {
        let entry = JournalEntry {
            hub: chat(),
            base: Offset(0),
            position: 0,
            batch: vec![1; bytes].into(),
        };
        let batches = [(&entry, &segment.writer.syncer)];
        self.journal.commit(&batches, &ThreadPool::default())
    }

    fn empty_in_background(&self) -> tokio::task::JoinHandle<()> {
        let journal = Arc::clone(&self.journal);
        tokio::task::spawn_blocking(move || journal.empty())
    }
}

impl BareSegment {
    pub(super) fn new() -> Self {
        let disk = FaultyDisk::default();
        let root = TempDir::new().unwrap();
        let path = root.path().join("segment");
        Self {
            writer: FrameWriter::create(&disk, &path, [0; 2], 0, |_| Ok(())).unwrap(),
            disk,
            _root: root,
        }
    }

    pub(super) fn sync_count(&self) -> u64 {
        self.disk.sync_count()
    }
}

#[test]
fn the_journal_grows_only_into_space_that_publishes_could_use() {
    // The reserve and its margin take all of the 5 MiB that are free. Otherwise, a file could grow to 80 KiB.
    let disk = FaultyDisk::with_faults(Faults {
        volume_bytes: Some((100 * MIB, 95 * MIB)),
        ..Faults::default()
    });
    let bare = BareJournal::new(&disk, FILE_BYTES_MAX);
    let segment = BareSegment::new();
    assert!(bare.commit(&segment, 1000));
    assert!(!bare.commit(&segment, 40_000));
    for file in JOURNAL_FILES {
        let path = bare.directory.path().join(file);
        assert_eq!(path.metadata().unwrap().len(), 32 * KIB);
    }
}

#[tokio::test]
async fn the_journal_takes_commits_while_several_hubs_are_erased() {
    let bare = BareJournal::new(&FaultyDisk::default(), FILE_BYTES_MAX);
    let segments = [(); 3].map(|()| BareSegment::new());
    for segment in &segments {
        segment.disk.block_syncs(true);
    }
    let mut commits = vec![bare.commit(&segments[0], 100)];
    let mut erasures = vec![bare.empty_in_background()];
    segments[0].disk.wait_for_blocked_sync().await;
    commits.push(bare.commit(&segments[1], 100));
    erasures.push(bare.empty_in_background());
    segments[0].disk.block_syncs(false);
    segments[1].disk.wait_for_blocked_sync().await;
    commits.push(bare.commit(&segments[2], 100));
    erasures.push(bare.empty_in_background());
    // This gives the third erasure time to take the last free file, which it must not do.
    tokio::time::sleep(Duration::from_millis(50)).await;
    commits.push(bare.commit(&segments[2], 100));

    for segment in &segments {
        segment.disk.block_syncs(false);
    }
    for erasure in erasures {
        erasure.await.unwrap();
    }
    assert_eq!(commits, [true; 4]);
    assert!(!bare.journal.has_leftovers());
}

#[test]
fn erasures_that_wait_together_empty_the_journal_once() {
    let bare = BareJournal::new(&FaultyDisk::default(), FILE_BYTES_MAX);
    let segment = BareSegment::new();
    let syncs_before = segment.sync_count();
    let requested_at = Instant::now();
    for _ in 0..3 {
        assert!(bare.commit(&segment, 100));
        bare.journal.empty_once_after(requested_at);
    }
    assert_eq!(segment.sync_count() - syncs_before, 1);

    bare.journal.empty_once_after(Instant::now());
    assert_eq!(segment.sync_count() - syncs_before, 2);
}

/// Returns the number of syncs that store a block for the first time. On ext4, those also commit the file system's journal.
fn slow_syncs(operations: &[Operation]) -> usize {
    const BLOCK_BYTES: u64 = 4 * KIB;
    let mut blocks = BTreeSet::new();
    let mut synced_blocks = 0;
    let mut count = 0;
    for operation in operations {
        match operation {
            Operation::Write(range) => {
                blocks.extend(range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES));
            }
            Operation::Sync => {
                count += usize::from(blocks.len() > synced_blocks);
                synced_blocks = blocks.len();
            }
        }
    }
    count
}

/// Returns the size of each write, in bytes.
fn write_sizes(operations: &[Operation]) -> Vec<u64> {
    let mut sizes = Vec::new();
    for operation in operations {
        if let Operation::Write(range) = operation {
            sizes.push(range.end - range.start);
        }
    }
    sizes
}

/// Appends records one at a time, and returns the operations on the segments.
async fn append_singly(
    opened: &OpenedHub,
    disk: &FaultyDisk,
    numbers: std::ops::Range<u64>,
    bytes: usize,
) -> Vec<Operation> {
    disk.take_operations(".seg");
    for number in numbers {
        opened.append(number..number + 1, bytes).await.unwrap();
    }
    disk.take_operations(".seg")
}

#[tokio::test]
async fn small_commits_go_to_blocks_that_were_filled_with_zeros_256_kib_at_a_time() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    // The segment then has 750 kB of reserved space.
    opened.append(0..1, 3_000_000).await.unwrap();
    let operations = append_singly(&opened, &disk, 1..301, 2000).await;
    assert_eq!(bytes_per_sync(&operations).len(), 300);
    assert_eq!(slow_syncs(&operations), 3);
    let mut sizes = write_sizes(&operations);
    sizes.retain(|bytes| *bytes > 3000);
    assert_eq!(sizes[..2], [256 * KIB, 256 * KIB]);
}

#[test]
fn the_journal_gets_zeros_ahead_again_after_it_has_shrunk() {
    let disk = FaultyDisk::default();
    let bare = BareJournal::new(&disk, FILE_BYTES_MAX);
    let segment = BareSegment::new();
    for _ in 0..2 {
        disk.take_operations("/journal-");
        for _ in 0..100 {
            assert!(bare.commit(&segment, 4000));
        }
        let count = slow_syncs(&disk.take_operations("/journal-"));
        assert!(count <= 10, "{count} slow syncs");
        bare.journal.empty();
    }
}

#[tokio::test]
async fn zeros_stay_within_the_reserved_space_and_a_close_cuts_them_off() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    let sizes = write_sizes(&append_singly(&opened, &disk, 0..1, 100).await);
    assert_eq!(sizes[1..], [32 * KIB]);
    let length = || harness.segments()[0].metadata().unwrap().len();
    let open_length = length();
    opened.close().await;
    assert_eq!(length(), open_length - 32 * KIB);
}

#[tokio::test]
async fn only_frames_under_64_kib_get_zeros() {
    let mut frame_bytes = Vec::new();
    for payload_bytes in (65_400..65_536).step_by(8) {
        let disk = FaultyDisk::default();
        let harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        let sizes = write_sizes(&append_singly(&opened, &disk, 0..1, payload_bytes).await);
        assert_eq!(sizes.len() > 1, sizes[0] < 64 * KIB, "{sizes:?}");
        frame_bytes.push(sizes[0]);
    }
    assert!(frame_bytes[0] < 64 * KIB && frame_bytes.last() > Some(&(64 * KIB)));
}

#[tokio::test]
async fn a_hub_that_does_not_sync_gets_no_zeros() {
    let disk = FaultyDisk::default();
    let mut harness = Harness::with_disk(disk.clone());
    harness.durability = Durability::Os;
    let opened = harness.open().await.unwrap();
    let operations = append_singly(&opened, &disk, 0..50, 2000).await;
    assert_eq!(write_sizes(&operations).len(), 50);
}

#[tokio::test]
async fn no_zeros_are_written_while_space_is_low() {
    let volume = |foreign_bytes| Faults {
        volume_bytes: Some((64 * MIB, foreign_bytes)),
        ..Faults::default()
    };
    let disk = FaultyDisk::with_faults(volume(0));
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    disk.set_faults(volume(24 * MIB));
    assert_eq!(opened.store.check_space().await, StoragePressure::Low);
    let operations = append_singly(&opened, &disk, 0..50, 2000).await;
    assert_eq!(write_sizes(&operations).len(), 50);

    disk.set_faults(volume(0));
    assert_eq!(opened.store.check_space().await, StoragePressure::Normal);
    let operations = append_singly(&opened, &disk, 50..51, 2000).await;
    assert_eq!(write_sizes(&operations).len(), 2);
}

#[tokio::test]
async fn a_commit_succeeds_if_its_zeros_do_not_fit() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    disk.set_faults(Faults {
        bytes_left: Some(20_000),
        ..Faults::default()
    });
    append_singly(&opened, &disk, 0..5, 2000).await;
    assert_eq!(opened.numbers().await.len(), 5);
}

#[tokio::test]
async fn a_power_failure_while_zeros_are_written_loses_no_acknowledged_record() {
    // Each commit has up to five steps, and every second one writes zeros.
    for steps in 0..20 {
        for seed in 0..4 {
            let disk = FaultyDisk::default();
            let mut harness = Harness::with_disk(disk.clone());
            let opened = harness.open().await.unwrap();
            disk.set_faults(Faults {
                steps_left: Some(steps),
                ..Faults::default()
            });
            let mut end = 0;
            while opened.append(end..end + 1, 20_000).await.is_ok() {
                end += 1;
            }
            drop(opened);
            disk.lose_unsynced(steps * 4 + seed);
            disk.restart(Faults::default());
            harness.environment.boot_id = Some("a later boot".to_owned());
            let opened = harness.open().await.unwrap();
            let kept = opened.numbers().await.len() as u64;
            assert!(kept == end || kept == end + 1, "{kept} of {end} records");
            opened.append(kept..kept + 1, 2000).await.unwrap();
            let expected = Vec::from_iter((0..=kept).map(|number| (number, number)));
            assert_eq!(opened.numbers().await, expected);
        }
    }
}
