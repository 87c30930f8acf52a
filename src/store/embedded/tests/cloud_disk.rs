//! Patterns of writes and syncs that cost nothing on a local disk, but stall the hubs on a cloud volume.

use super::super::frames::{FrameBuffer, FrameWriter};
use super::faulty_disk::{Faults, FaultyDisk, Operation};
use super::*;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
/// The size of the records and checkpoint entries in a large hub.
const ITEM_BYTES: usize = 100_000;

/// Returns the number of bytes that each sync had to store.
fn bytes_per_sync(operations: &[Operation]) -> Vec<u64> {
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
