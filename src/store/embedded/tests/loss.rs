//! Files that were deleted, truncated, extended, corrupted or replaced by an older copy.

use std::fs;

use oncewire_core::log::LogEpoch;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::format::copy_directory;
use super::*;

const HIGH_WATER_FILE: &str = "high-water/chat.mark";
const FIRST_SEGMENT: &str = "hubs/chat/00000000000000000000.seg";

/// Returns a copy of the directory. While the store is open, that is what a kill would leave.
fn snapshot(harness: &Harness) -> Harness {
    let snapshot = Harness {
        durability: harness.durability,
        environment: harness.environment.clone(),
        ..Harness::new()
    };
    copy_directory(harness.path(), snapshot.path());
    snapshot
}

async fn append_each(opened: &OpenedHub, numbers: std::ops::Range<u64>) {
    for number in numbers {
        opened.append(number..number + 1, 3000).await.unwrap();
    }
}

/// Returns a killed store with records 0 to 9, whose only segment has been set back to record 4.
async fn rolled_back(durability: Durability) -> Harness {
    let harness = Harness {
        durability,
        ..Harness::new()
    };
    let opened = harness.open().await.unwrap();
    append_each(&opened, 0..5).await;
    let older = fs::read(harness.path().join(FIRST_SEGMENT)).unwrap();
    append_each(&opened, 5..10).await;
    let killed = snapshot(&harness);
    fs::write(killed.path().join(FIRST_SEGMENT), older).unwrap();
    killed
}

async fn assert_lost(harness: &Harness) {
    for _ in 0..3 {
        let error = harness.open().await.err().unwrap();
        assert!(
            matches!(error.cause, StoreErrorCause::HistoryLost { .. }),
            "{error}"
        );
        assert!(error.to_string().contains("oncewire log repair"), "{error}");
    }
    let offline = OfflineStore::open(harness.path()).unwrap();
    assert_eq!(offline.hubs(None).unwrap(), [chat()]);
    assert!(!offline.scan(&chat(), |_| {}).problems.is_empty());
    let mut copied = Vec::new();
    offline
        .back_up(TempDir::new().unwrap().path(), |_, outcome| {
            copied.push(outcome)
        })
        .unwrap();
    assert!(
        matches!(copied[..], [HubBackupOutcome::Skipped(_)]),
        "{copied:?}"
    );
}

#[tokio::test]
async fn a_loss_stays_detected_until_a_remedy_is_applied() {
    for (durability, remedy) in [
        (Durability::Sync, 0),
        (Durability::Os, 1),
        (Durability::Sync, 2),
    ] {
        let harness = rolled_back(durability).await;
        assert_lost(&harness).await;
        match remedy {
            0 => remove_hub(harness.path(), &chat()).unwrap(),
            1 => discard(harness.path(), &chat()),
            _ => flag_as_restored(harness.path(), &chat()),
        }
        let opened = harness.open().await.unwrap();
        assert_eq!(
            opened.numbers().await.len(),
            if remedy == 2 { 5 } else { 0 }
        );
        if opened.log.is_backup() {
            opened.log.start_epoch().await.unwrap();
        }
        opened.close().await;
        assert_eq!(
            OfflineStore::open(harness.path())
                .unwrap()
                .scan(&chat(), |_| {})
                .problems,
            []
        );
        harness.open().await.unwrap();
    }
}

#[tokio::test]
async fn a_deleted_hub_directory_is_a_loss() {
    for is_removed in [true, false] {
        let harness = rolled_back(Durability::Sync).await;
        fs::remove_dir_all(harness.hub_path()).unwrap();
        assert_lost(&snapshot(&harness)).await;
        if is_removed {
            remove_hub(harness.path(), &chat()).unwrap();
        } else {
            discard(harness.path(), &chat());
        }
        assert_eq!(harness.open().await.unwrap().numbers().await, []);
    }
}

#[tokio::test]
async fn a_file_of_an_earlier_epoch_is_a_loss_even_if_it_is_longer() {
    let harness = Harness::new();
    append_each(&harness.open().await.unwrap(), 0..10).await;
    let earlier = snapshot(&harness);
    discard(harness.path(), &chat());
    append_each(&harness.open().await.unwrap(), 100..103).await;
    for file in [FIRST_SEGMENT, "hubs/chat/meta"] {
        let harness = snapshot(&harness);
        fs::copy(earlier.path().join(file), harness.path().join(file)).unwrap();
        assert_lost(&harness).await;
    }
}

#[tokio::test]
async fn an_older_copy_of_the_checkpoints_is_a_loss() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    let older = fs::read(harness.hub_path().join("meta")).unwrap();
    let changes = vec![save("a", 0, 10)];
    opened.log.checkpoint(Offset(0), changes).await.unwrap();
    let killed = snapshot(&harness);
    fs::write(killed.hub_path().join("meta"), older).unwrap();
    assert_lost(&killed).await;
}

#[tokio::test]
async fn unsynced_records_lost_in_a_reboot_are_reported_and_do_not_close_the_hub() {
    let mut harness = Harness {
        durability: Durability::Os,
        ..Harness::new()
    };
    harness.environment.boot_id = Some("an earlier boot".to_owned());
    let opened = harness.open().await.unwrap();
    let older = fs::read(harness.path().join(FIRST_SEGMENT)).unwrap();
    append_each(&opened, 0..5).await;
    let harness = Harness {
        environment: Environment::system(),
        ..snapshot(&harness)
    };
    fs::write(harness.path().join(FIRST_SEGMENT), older).unwrap();
    assert_eq!(
        OfflineStore::open(harness.path())
            .unwrap()
            .scan(&chat(), |_| {})
            .problems,
        [log::emptied::EmptiedHub::loss(&harness.hub_path()).cause]
    );
    assert_eq!(harness.open().await.unwrap().numbers().await, []);
}

#[tokio::test]
async fn a_power_failure_during_an_epoch_change_loses_no_history() {
    use super::faulty_disk::{Faults, FaultyDisk};
    for seed in 0..12 {
        let disk = FaultyDisk::default();
        let mut harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        append_each(&opened, 0..2).await;
        disk.set_faults(Faults {
            power_fails_after_syncs: Some(disk.sync_count() + seed % 3),
            ..Faults::default()
        });
        let _ = opened.log.start_epoch().await;
        disk.lose_unsynced(seed);
        drop(opened);
        harness.environment = Environment::system();
        assert_eq!(
            harness.open().await.unwrap().numbers().await.len(),
            2,
            "seed {seed}"
        );
    }
}

/// Reads the whole log from offset 0, as a start without checkpoints does.
async fn read_all(harness: &Harness) -> Result<(LogEpoch, Vec<u64>), StoreError> {
    let OpenedHub { log, store: _store } = harness.open().await?;
    let mut tail = log.tail(Offset(0));
    let mut numbers = Vec::new();
    while (numbers.len() as u64) < log.fetch_end().await?.0 {
        numbers.extend(
            tail.next()
                .await
                .unwrap()?
                .iter()
                .map(|(_, record)| number(record)),
        );
    }
    Ok((log.epoch().await?, numbers))
}

#[tokio::test(flavor = "multi_thread")]
async fn any_fault_of_one_file_is_survived_or_reported() {
    const RECORDS: u64 = 50;
    const FAULTS: u64 = 6;
    let rounds =
        std::env::var("ONCEWIRE_TEST_FAULT_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    let mut harness = Harness::new();
    harness.environment.limits.bytes_max = 130_000;
    let opened = harness.open().await.unwrap();
    append_each(&opened, 0..5).await;
    let older = snapshot(&harness);
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 3, 100)])
        .await
        .unwrap();
    append_each(&opened, 5..RECORDS).await;
    let intact = (
        opened.log.epoch().await.unwrap(),
        (0..RECORDS).collect::<Vec<_>>(),
    );
    let killed = snapshot(&harness);
    opened.close().await;
    let segments = harness.segments();
    assert!(segments.len() > 1);
    let mut files = vec![Path::new(HIGH_WATER_FILE), Path::new("hubs/chat/meta")];
    files.extend(
        segments
            .iter()
            .map(|path| path.strip_prefix(harness.path()).unwrap()),
    );

    for seed in seeds(rounds * FAULTS) {
        let mut random = StdRng::seed_from_u64(seed);
        let fault = seed % FAULTS;
        for file in &files {
            let case = snapshot(if (seed / FAULTS).is_multiple_of(2) {
                &killed
            } else {
                &harness
            });
            let path = case.path().join(file);
            let mut bytes = fs::read(&path).unwrap();
            let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
            match fault {
                0 => bytes.truncate(random.random_range(0..bytes.len())),
                1 => bytes.extend(
                    (0..[7, 4096, 70_001][(seed / FAULTS % 3) as usize])
                        .map(|_| random.random::<u8>()),
                ),
                2 => {
                    bytes[used[random.random_range(0..used.len())]] ^=
                        1 << random.random_range(0..8)
                }
                // In the file's header, or the first frame.
                3 => {
                    bytes[random.random_range(0..used.len().min(320))] ^=
                        1 << random.random_range(0..8)
                }
                4 => bytes = fs::read(older.path().join(file)).unwrap_or(bytes),
                _ => fs::remove_file(&path).unwrap(),
            }
            if path.exists() {
                fs::write(&path, bytes).unwrap();
            }
            let context = format!("seed {seed}, fault {fault}, {}", file.display());
            for _ in 0..2 {
                match read_all(&case).await {
                    Ok(found) => assert_eq!(found, intact, "{context}"),
                    Err(error) => {
                        use StoreErrorCause::{Damaged, HistoryLost, Hole, Trimmed};
                        assert!(
                            matches!(
                                error.cause,
                                Damaged { .. } | Hole { .. } | HistoryLost { .. } | Trimmed { .. }
                            ),
                            "{context}: {error}"
                        );
                        assert!(
                            fault != 1 && *file != Path::new(HIGH_WATER_FILE),
                            "{context} must be survived: {error}"
                        );
                    }
                }
            }
        }
    }
}
