//! Full, failing and read-only disks.

use std::process::Command;

use super::faulty_disk::{Faults, FaultyDisk};
use super::*;
use crate::store::conformance::CheckpointLookup;

/// A small file system that is unmounted on drop.
struct Mount {
    directory: TempDir,
    /// The directory of the backing image.
    _image: TempDir,
}

#[derive(Debug, Clone, Copy)]
enum FileSystem {
    Tmpfs,
    Ext4,
}

impl Mount {
    fn new(file_system: FileSystem) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let image = tempfile::tempdir().unwrap();
        let file = image.path().join("image");
        let mounted = match file_system {
            FileSystem::Tmpfs => command(
                "mount",
                &["-t", "tmpfs", "-o", "size=6m", "tmpfs"],
                &[directory.path()],
            ),
            FileSystem::Ext4 => std::fs::File::create(&file)
                .and_then(|image| image.set_len(8 << 20))
                .map_err(|error| error.to_string())
                .and_then(|()| command("mkfs.ext4", &["-q", "-m", "0"], &[&file]))
                .and_then(|()| {
                    command(
                        "mount",
                        &["-t", "ext4", "-o", "loop"],
                        &[&file, directory.path()],
                    )
                }),
        };
        mounted.unwrap();
        Self {
            directory,
            _image: image,
        }
    }

    fn remount(&self, options: &str) {
        command(
            "mount",
            &["-o", &format!("remount,{options}")],
            &[self.directory.path()],
        )
        .unwrap();
    }

    fn store(&self, limits: SegmentLimits) -> Result<EmbeddedStore, StoreError> {
        let environment = Environment {
            limits,
            ..Environment::system()
        };
        EmbeddedStore::open_with_environment(
            &self.directory.path().join("data"),
            environment,
            |_| Durability::Sync,
        )
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.directory.path()).status();
    }
}

fn command(program: &str, arguments: &[&str], paths: &[&Path]) -> Result<(), String> {
    let output = Command::new(program).args(arguments).args(paths).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!(
        "{program}: {}",
        String::from_utf8_lossy(&output.stderr)
    ))
}

fn assert_full(error: &StoreError) {
    assert!(matches!(error.cause, StoreErrorCause::Full(_)), "{error}");
    assert_eq!(
        error.certainty,
        oncewire_core::log::FailureCertainty::Definite,
        "{error}"
    );
    assert!(!error.is_fatal());
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_full_file_system_refuses_appends_until_space_is_freed() {
    for file_system in [FileSystem::Tmpfs, FileSystem::Ext4] {
        fill_and_free_space(&Mount::new(file_system)).await;
    }
}

async fn fill_and_free_space(mount: &Mount) {
    let limits = SegmentLimits {
        bytes_max: 1_000_000,
        trimmed_bytes_min: 1_000_000,
    };
    let store = mount.store(limits).unwrap();
    let log = store.open(&chat()).await.unwrap();
    let opened = OpenedHub { log, store };
    let mut tail = opened.log.tail(Offset(0));
    let mut accepted = Vec::new();
    let mut refused = 0;
    for number in 0..2000 {
        match opened.append(number..number + 1, 10_000).await {
            Ok(_) => accepted.push(number),
            Err(error) => {
                assert_full(&error);
                refused += 1;
            }
        }
        if refused == 50 {
            break;
        }
    }
    assert_eq!(refused, 50);
    assert!(
        accepted.len() > 150,
        "{} records of 10 KB in 6 MB",
        accepted.len()
    );
    // Fill the remaining space with smaller records.
    while let Ok(offsets) = opened
        .append(
            100_000 + accepted.len() as u64..100_001 + accepted.len() as u64,
            8,
        )
        .await
    {
        assert_eq!(offsets, [Offset(accepted.len() as u64)]);
        accepted.push(100_000 + accepted.len() as u64);
    }
    // Reads still work and return exactly the accepted records.
    let expected: Vec<_> = (0..).zip(accepted.iter().copied()).collect();
    assert_eq!(opened.numbers().await, expected);
    let mut tailed = 0;
    while tailed < accepted.len() {
        tailed += tail.next().await.unwrap().unwrap().len();
    }
    if let Err(error) = opened
        .log
        .checkpoint(Offset(0), vec![save("large", 1, 5_000_000)])
        .await
    {
        assert_full(&error);
    }
    assert_eq!(opened.log.list().await.unwrap(), [""; 0]);

    // Trimming frees space.
    opened
        .log
        .trim(Offset(accepted.len() as u64 - 20))
        .await
        .unwrap();
    let end = opened.log.bounds().await.unwrap().end.0;
    assert_eq!(
        opened.append(7..9, 10_000).await.unwrap(),
        [Offset(end), Offset(end + 1)]
    );
    opened
        .log
        .checkpoint(Offset(0), vec![save("small", 2, 100)])
        .await
        .unwrap();
    let numbers = opened.numbers().await;
    assert_eq!(numbers.last(), Some(&(end + 1, 8)));
    drop(opened);
    let store = mount.store(limits).unwrap();
    let log = store.open(&chat()).await.unwrap();
    let opened = OpenedHub { log, store };
    assert_eq!(opened.numbers().await, numbers);
    assert_eq!(opened.log.list().await.unwrap(), ["small"]);
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_log_on_a_full_file_system_opens_and_reads() {
    for file_system in [FileSystem::Tmpfs, FileSystem::Ext4] {
        open_when_full(&Mount::new(file_system)).await;
    }
}

async fn open_when_full(mount: &Mount) {
    let limits = SegmentLimits {
        bytes_max: 1_000_000,
        trimmed_bytes_min: 1_000_000,
    };
    let store = mount.store(limits).unwrap();
    let log = store.open(&chat()).await.unwrap();
    let opened = OpenedHub { log, store };
    for number in 0..150 {
        opened.append(number..number + 1, 10_000).await.unwrap();
    }
    let filler = mount.directory.path().join("filler");
    let _ = std::fs::write(&filler, vec![1; 6_000_000]);
    drop(opened);
    let store = mount.store(limits).unwrap();
    let log = store.open(&chat()).await.unwrap();
    let opened = OpenedHub { log, store };
    assert_eq!(opened.numbers().await.len(), 150);
    std::fs::remove_file(filler).unwrap();
    opened.append(150..151, 10_000).await.unwrap();
}

#[tokio::test]
async fn a_completely_full_disk_stays_readable_and_is_writable_once_space_is_freed() {
    let disk = FaultyDisk::default();
    let mut harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    opened.append(0..10, 300).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 1, 10)])
        .await
        .unwrap();
    disk.cut_power();
    drop(opened);
    let disk = FaultyDisk::with_faults(Faults {
        is_full: true,
        ..Faults::default()
    });
    harness.environment.disk = Arc::new(disk.clone());
    let opened = harness.open().await.unwrap();
    assert_eq!(opened.numbers().await.len(), 10);
    assert_eq!(opened.log.list().await.unwrap(), ["a"]);
    assert_full(&opened.append(10..11, 300).await.unwrap_err());
    assert_full(
        &opened
            .log
            .checkpoint(Offset(0), vec![save("b", 2, 10)])
            .await
            .unwrap_err(),
    );
    disk.set_faults(Faults::default());
    assert_eq!(opened.append(10..11, 300).await.unwrap(), [Offset(10)]);
    opened
        .log
        .checkpoint(Offset(0), vec![save("b", 2, 10)])
        .await
        .unwrap();
    drop(opened);
    let reopened = harness.open().await.unwrap();
    assert_eq!(
        reopened.numbers().await,
        (0..11).map(|n| (n, n)).collect::<Vec<_>>()
    );
    assert_eq!(reopened.log.list().await.unwrap(), ["a", "b"]);
}

#[tokio::test]
async fn a_write_to_a_full_disk_fails_definitely() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    opened.append(0..10, 300).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 1, 10)])
        .await
        .unwrap();
    disk.set_faults(Faults {
        is_full: true,
        ..Faults::default()
    });
    for number in 100..105 {
        assert_full(&opened.append(number..number + 1, 300).await.unwrap_err());
        assert_full(
            &opened
                .log
                .checkpoint(Offset(0), vec![save("b", 2, 10)])
                .await
                .unwrap_err(),
        );
    }
    assert_eq!(opened.numbers().await.len(), 10);
    assert_eq!(opened.log.list().await.unwrap(), ["a"]);
    disk.set_faults(Faults::default());
    assert_eq!(
        opened.append(10..12, 300).await.unwrap(),
        [Offset(10), Offset(11)]
    );
    opened
        .log
        .checkpoint(Offset(0), vec![save("b", 2, 10)])
        .await
        .unwrap();
    drop(opened);
    let reopened = harness.open().await.unwrap();
    assert_eq!(
        reopened.numbers().await,
        (0..12).map(|n| (n, n)).collect::<Vec<_>>()
    );
    assert_eq!(reopened.log.list().await.unwrap(), ["a", "b"]);
}

/// Fails each write of a commit in turn. The result of the append must match what is stored.
#[tokio::test]
async fn the_result_of_a_failed_write_matches_the_state_after_a_restart() {
    let mut kept = 0;
    let mut refused = 0;
    for after in 0..20 {
        let disk = FaultyDisk::default();
        let harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        opened.append(0..10, 300).await.unwrap();
        disk.set_faults(Faults {
            writes_fail_after: Some(after),
            ..Faults::default()
        });
        let mut end = 10;
        for number in 10..16 {
            match opened.append(end..end + 1, 5000).await {
                Ok(offsets) => {
                    assert_eq!(
                        offsets,
                        [Offset(end)],
                        "after {after} writes, record {number}"
                    );
                    end += 1;
                    kept += 1;
                }
                Err(error) => {
                    assert!(!error.is_fatal(), "{error}");
                    assert_eq!(
                        error.certainty,
                        oncewire_core::log::FailureCertainty::Definite,
                        "{error}"
                    );
                    refused += 1;
                }
            }
        }
        assert_eq!(
            opened.numbers().await.len() as u64,
            end,
            "after {after} writes"
        );
        disk.cut_power();
        drop(opened);
        disk.lose_unsynced(after);
        let mut harness = harness;
        harness.environment.disk = Arc::new(FaultyDisk::default());
        let reopened = harness.open().await.unwrap();
        assert_eq!(
            reopened.numbers().await,
            (0..end).map(|n| (n, n)).collect::<Vec<_>>(),
            "after {after} writes"
        );
    }
    assert!(kept > 20 && refused > 20, "{kept} kept, {refused} refused");
}

#[tokio::test]
async fn after_a_failed_sync_all_writes_are_refused() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    opened.append(0..10, 300).await.unwrap();
    disk.set_faults(Faults {
        syncs_fail: true,
        ..Faults::default()
    });
    let error = opened.append(10..11, 300).await.unwrap_err();
    assert!(error.is_fatal(), "{error}");
    assert_eq!(
        error.certainty,
        oncewire_core::log::FailureCertainty::Indefinite
    );
    assert!(error.to_string().contains("the disk is broken"), "{error}");
    disk.set_faults(Faults::default());
    let error = opened.append(11..12, 300).await.unwrap_err();
    assert!(error.is_fatal(), "{error}");
    assert!(
        opened
            .log
            .checkpoint(Offset(0), vec![save("a", 1, 10)])
            .await
            .unwrap_err()
            .is_fatal()
    );
    assert_eq!(opened.numbers().await.len(), 10, "reading goes on");
}

#[tokio::test]
async fn a_failed_checkpoint_sync_is_fatal_for_the_log_too() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    disk.set_faults(Faults {
        syncs_fail: true,
        ..Faults::default()
    });
    assert!(
        opened
            .log
            .checkpoint(Offset(0), vec![save("a", 1, 10)])
            .await
            .unwrap_err()
            .is_fatal()
    );
    disk.set_faults(Faults::default());
    assert!(opened.append(0..1, 300).await.unwrap_err().is_fatal());
}

/// Once the new segment has its final name, a restart treats it as the last one, so the old segment must not
/// be written to any more.
#[tokio::test]
async fn a_failed_directory_sync_for_a_new_segment_is_fatal() {
    let disk = FaultyDisk::default();
    let mut harness = Harness::with_disk(disk.clone());
    harness.environment.limits.bytes_max = 10_000;
    let opened = harness.open().await.unwrap();
    opened.append(0..5, 300).await.unwrap();
    disk.set_faults(Faults {
        directory_syncs_fail: true,
        ..Faults::default()
    });
    let mut acknowledged = 5;
    let failed = loop {
        match opened.append(acknowledged..acknowledged + 1, 3_000).await {
            Ok(_) => acknowledged += 1,
            Err(error) => break error,
        }
        assert!(
            acknowledged < 100,
            "appends continue in a segment that is not the last"
        );
    };
    assert!(failed.is_fatal(), "{failed}");
    disk.set_faults(Faults::default());
    drop(opened);
    let opened = harness.open().await.unwrap();
    let kept: Vec<_> = opened
        .numbers()
        .await
        .into_iter()
        .map(|(_, number)| number)
        .collect();
    assert!(
        kept.starts_with(&(0..acknowledged).collect::<Vec<_>>()),
        "{kept:?}"
    );
}

#[tokio::test]
async fn running_out_of_descriptors_is_not_fatal_and_loses_nothing() {
    // Run out of file descriptors at each step of creating a segment.
    for opens_left in 0..4 {
        let disk = FaultyDisk::default();
        let mut harness = Harness::with_disk(disk.clone());
        harness.environment.limits.bytes_max = 10_000;
        let opened = harness.open().await.unwrap();
        disk.set_faults(Faults {
            opens_left: Some(opens_left),
            ..Faults::default()
        });
        for number in 0..20 {
            opened.append(number..number + 1, 3_000).await.unwrap();
        }
        disk.set_faults(Faults::default());
        opened.append(20..30, 3_000).await.unwrap();
        opened.append(30..31, 3_000).await.unwrap();
        assert!(
            harness.segments().len() > 1,
            "once there are descriptors again, a new segment is begun"
        );
        drop(opened);
        let opened = harness.open().await.unwrap();
        let kept: Vec<_> = opened
            .numbers()
            .await
            .into_iter()
            .map(|(_, number)| number)
            .collect();
        assert_eq!(kept, (0..31).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn a_failed_commit_is_definite_even_without_free_descriptors() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    opened.append(0..5, 300).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 1, 10)])
        .await
        .unwrap();
    let full = Faults {
        is_full: true,
        opens_left: Some(0),
        ..Faults::default()
    };
    disk.set_faults(full);
    let error = opened.append(5..6, 300).await.unwrap_err();
    assert_eq!(
        (error.certainty, error.is_fatal()),
        (FailureCertainty::Definite, false),
        "{error}"
    );
    let error = opened
        .log
        .checkpoint(Offset(0), vec![save("b", 1, 10)])
        .await
        .unwrap_err();
    assert_eq!(
        (error.certainty, error.is_fatal()),
        (FailureCertainty::Definite, false),
        "{error}"
    );
    disk.set_faults(Faults::default());
    opened.append(5..6, 300).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("b", 1, 10)])
        .await
        .unwrap();
    assert_eq!(opened.numbers().await.len(), 6);
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_directory_that_cannot_be_written_to_is_refused_and_can_be_inspected() {
    let mount = Mount::new(FileSystem::Tmpfs);
    let store = mount.store(SegmentLimits::default()).unwrap();
    let log = store.open(&chat()).await.unwrap();
    let opened = OpenedHub { log, store };
    opened.append(0..10, 300).await.unwrap();
    drop(opened);
    mount.remount("ro");
    let error = mount.store(SegmentLimits::default()).err().unwrap();
    assert!(
        matches!(error.cause, StoreErrorCause::ReadOnly(_)),
        "{error}"
    );
    let offline = OfflineStore::open(&mount.directory.path().join("data")).unwrap();
    let report = offline.scan(&chat(), |_| {});
    assert_eq!(
        (report.problems.len(), report.segments[0].end),
        (0, Offset(10))
    );
}
