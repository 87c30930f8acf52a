//! Files that were deleted, truncated, extended, corrupted or replaced by an older copy.

use std::fs;

use oncewire_protocol::log::LogEpoch;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::format::copy;
use super::*;

const MARK: &str = "high-water/chat.mark";
const FIRST_SEGMENT: &str = "hubs/chat/00000000000000000000.redb";

/// Returns a copy of the directory. While the store is open, that is what a kill would leave.
fn snapshot(bench: &Bench) -> Bench {
    let snapshot =
        Bench { durability: bench.durability, environment: bench.environment.clone(), ..Bench::new() };
    copy(bench.path(), snapshot.path());
    snapshot
}

async fn append_each(opened: &Opened, numbers: std::ops::Range<u64>) {
    for number in numbers {
        opened.append(number..number + 1, 3000).await.unwrap();
    }
}

/// Returns a killed store with records 0 to 9, whose only segment has been set back to record 4.
async fn rolled_back(durability: Durability) -> Bench {
    let bench = Bench { durability, ..Bench::new() };
    let opened = bench.open().await.unwrap();
    append_each(&opened, 0..5).await;
    let older = fs::read(bench.path().join(FIRST_SEGMENT)).unwrap();
    append_each(&opened, 5..10).await;
    let killed = snapshot(&bench);
    fs::write(killed.path().join(FIRST_SEGMENT), older).unwrap();
    killed
}

async fn assert_lost(bench: &Bench) {
    for _ in 0..3 {
        let error = bench.open().await.err().unwrap();
        assert!(matches!(error.cause, StoreErrorCause::Lost { .. }), "{error}");
        assert!(error.to_string().contains("oncewire log new-epoch"), "{error}");
    }
    let offline = OfflineStore::open(bench.path()).unwrap();
    assert_eq!(offline.hubs(None).unwrap(), [chat()]);
    assert!(!offline.read(&chat(), |_| {}).damages.is_empty());
    let mut copied = Vec::new();
    offline.copy(TempDir::new().unwrap().path(), |_, outcome| copied.push(outcome)).unwrap();
    assert!(matches!(copied[..], [HubCopied::LeftOut(_)]), "{copied:?}");
}

#[tokio::test]
async fn a_loss_stays_detected_until_a_remedy_is_applied() {
    for (durability, remedy) in [(Durability::Sync, 0), (Durability::Os, 1), (Durability::Sync, 2)] {
        let bench = rolled_back(durability).await;
        assert_lost(&bench).await;
        match remedy {
            0 => remove_hub(bench.path(), &chat()).unwrap(),
            _ => drop(new_epoch(bench.path(), Some(&chat()), remedy == 2).unwrap()),
        }
        let opened = bench.open().await.unwrap();
        assert_eq!(opened.numbers().await.len(), if remedy == 2 { 5 } else { 0 });
        if opened.log.is_copy() {
            opened.log.begin_epoch().await.unwrap();
        }
        opened.close().await;
        assert_eq!(OfflineStore::open(bench.path()).unwrap().read(&chat(), |_| {}).damages, []);
        bench.open().await.unwrap();
    }
}

#[tokio::test]
async fn a_deleted_hub_directory_is_a_loss() {
    for is_removed in [true, false] {
        let bench = rolled_back(Durability::Sync).await;
        fs::remove_dir_all(bench.hub_path()).unwrap();
        assert_lost(&snapshot(&bench)).await;
        if is_removed {
            remove_hub(bench.path(), &chat()).unwrap();
        } else {
            new_epoch(bench.path(), None, false).unwrap();
        }
        assert_eq!(bench.open().await.unwrap().numbers().await, []);
    }
}

#[tokio::test]
async fn a_file_of_an_earlier_epoch_is_a_loss_even_if_it_is_longer() {
    let bench = Bench::new();
    append_each(&bench.open().await.unwrap(), 0..10).await;
    let earlier = snapshot(&bench);
    new_epoch(bench.path(), None, false).unwrap();
    append_each(&bench.open().await.unwrap(), 100..103).await;
    for file in [FIRST_SEGMENT, "hubs/chat/meta.redb"] {
        let bench = snapshot(&bench);
        fs::copy(earlier.path().join(file), bench.path().join(file)).unwrap();
        assert_lost(&bench).await;
    }
}

#[tokio::test]
async fn unsynced_records_that_a_reboot_took_are_no_loss_to_report() {
    let mut bench = Bench { durability: Durability::Os, ..Bench::new() };
    bench.environment.boot_id = Some("an earlier boot".to_owned());
    let opened = bench.open().await.unwrap();
    let older = fs::read(bench.path().join(FIRST_SEGMENT)).unwrap();
    append_each(&opened, 0..5).await;
    let bench = Bench { environment: Environment::system(), ..snapshot(&bench) };
    fs::write(bench.path().join(FIRST_SEGMENT), older).unwrap();
    assert_eq!(OfflineStore::open(bench.path()).unwrap().read(&chat(), |_| {}).damages, []);
    assert_eq!(bench.open().await.unwrap().numbers().await, []);
}

#[tokio::test]
async fn a_power_failure_while_the_epoch_changes_is_no_loss() {
    use super::faulty_disk::{Faults, FaultyDisk};
    for seed in 0..12 {
        let disk = FaultyDisk::default();
        let mut bench = Bench::with_disk(disk.clone());
        let opened = bench.open().await.unwrap();
        append_each(&opened, 0..2).await;
        disk.set(Faults { power_fails_after_syncs: Some(disk.syncs() + seed % 3), ..Faults::default() });
        let _ = opened.log.begin_epoch().await;
        disk.lose_unsynced(seed);
        drop(opened);
        bench.environment = Environment::system();
        assert_eq!(bench.open().await.unwrap().numbers().await.len(), 2, "seed {seed}");
    }
}

/// Reads the whole log from offset 0, as a start without checkpoints does.
async fn read_all(bench: &Bench) -> Result<(LogEpoch, Vec<u64>), StoreError> {
    let Opened { log, store: _store } = bench.open().await?;
    let (mut tail, mut numbers) = (log.tail(Offset(0)), Vec::new());
    while (numbers.len() as u64) < log.end_now().await?.0 {
        numbers.extend(tail.next().await.unwrap()?.iter().map(|(_, record)| number(record)));
    }
    Ok((log.epoch().await?, numbers))
}

#[tokio::test(flavor = "multi_thread")]
async fn any_fault_of_one_file_is_survived_or_reported() {
    const RECORDS: u64 = 50;
    const FAULTS: u64 = 6;
    let rounds = std::env::var("ONCEWIRE_TEST_FAULT_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    let mut bench = Bench::new();
    bench.environment.limits.bytes_max = 130_000;
    let opened = bench.open().await.unwrap();
    append_each(&opened, 0..5).await;
    let older = snapshot(&bench);
    opened.log.checkpoint(Offset(0), vec![save("a", 3, 100)]).await.unwrap();
    append_each(&opened, 5..RECORDS).await;
    let intact = (opened.log.epoch().await.unwrap(), (0..RECORDS).collect::<Vec<_>>());
    let killed = snapshot(&bench);
    opened.close().await;
    let segments = bench.segments();
    assert!(segments.len() > 1);
    let mut files = vec![Path::new(MARK), Path::new("hubs/chat/meta.redb")];
    files.extend(segments.iter().map(|path| path.strip_prefix(bench.path()).unwrap()));

    for seed in 0..rounds * FAULTS {
        let (mut random, fault) = (StdRng::seed_from_u64(seed), seed % FAULTS);
        for file in &files {
            let case = snapshot(if (seed / FAULTS).is_multiple_of(2) { &killed } else { &bench });
            let path = case.path().join(file);
            let mut bytes = fs::read(&path).unwrap();
            let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
            match fault {
                0 => bytes.truncate(random.random_range(0..bytes.len())),
                1 => bytes.extend(
                    (0..[7, 4096, 70_001][(seed / FAULTS % 3) as usize]).map(|_| random.random::<u8>()),
                ),
                2 => bytes[used[random.random_range(0..used.len())]] ^= 1 << random.random_range(0..8),
                // In redb's header.
                3 => bytes[random.random_range(0..used.len().min(320))] ^= 1 << random.random_range(0..8),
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
                        use StoreErrorCause::{Damaged, Lost, Trimmed};
                        assert!(
                            matches!(error.cause, Damaged { .. } | Lost { .. } | Trimmed { .. }),
                            "{context}: {error}"
                        );
                        assert!(
                            fault != 1 && *file != Path::new(MARK),
                            "{context} must be survived: {error}"
                        );
                    }
                }
            }
        }
    }
}
