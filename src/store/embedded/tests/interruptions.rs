//! Operations that are interrupted at each of their steps. These failures are too rare for the random cases of
//! `crashes.rs` to find reliably.

use oncewire_core::log::{CheckpointKey, DefinitionsCheckpoint, IssueTime};

use super::super::journal::StoredJournal;
use super::cloud_disk::{BareJournal, BareSegment};
use super::faulty_disk::{Faults, FaultyDisk};
use super::page_cache::Survival;
use super::*;

/// The number of random power failures at each step, where the order of the surviving changes matters.
const SEEDS: u64 = 16;

fn stop_after(steps: u64) -> Faults {
    Faults {
        steps_left: Some(steps),
        ..Faults::default()
    }
}

/// Loses all unsynced changes, and opens the hub after a reboot.
async fn reboot(harness: &mut Harness, disk: &FaultyDisk, opened: OpenedHub) -> Result<OpenedHub> {
    disk.cut_power();
    drop(opened);
    disk.lose(Survival::NONE);
    disk.restart(Faults::default());
    harness.environment.boot_id = Some("a later boot".to_owned());
    harness.open().await
}

/// Opens the hub, writes to it, and checks that it is unchanged after a power failure.
async fn assert_next_writes_are_durable(mut harness: Harness, disk: &FaultyDisk, context: &str) {
    disk.restart(Faults::default());
    let opened = harness.open().await.unwrap();
    opened.append(100..101, 10).await.unwrap();
    let changes = vec![save("last", 100, 10)];
    opened.log.checkpoint(Offset(0), changes).await.unwrap();
    let numbers = opened.numbers().await;
    let keys = opened.log.list().await.unwrap();
    let opened = reboot(&mut harness, disk, opened).await;
    let opened = opened.unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(opened.numbers().await, numbers, "{context}");
    assert_eq!(opened.log.list().await.unwrap(), keys, "{context}");
}

/// The first start, a roll and a compaction each rename a file.
#[tokio::test]
async fn what_a_killed_process_has_left_unsynced_is_synced_before_the_next_writes() {
    for steps in 0.. {
        let disk = FaultyDisk::with_faults(stop_after(steps));
        let mut harness = Harness::with_disk(disk.clone());
        harness.environment.limits.bytes_max = 2000;
        harness.environment.compaction_slack_bytes = 2000;
        let work = async {
            let OpenedHub { log, store } = harness.open().await?;
            for change in [save("a", 1, 5000), save("a", 2, 10)] {
                log.checkpoint(Offset(0), vec![change]).await?;
            }
            log.append(vec![publish_record(0, 3000)]).await?;
            store.close().await
        };
        let is_finished = work.await.is_ok();
        assert_next_writes_are_durable(harness, &disk, &format!("after {steps} steps")).await;
        if is_finished {
            return;
        }
    }
}

#[tokio::test]
async fn a_write_whose_sync_has_failed_is_not_trusted_after_a_restart() {
    for file in [".seg", "/meta"] {
        let disk = FaultyDisk::default();
        let harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        disk.set_faults(Faults {
            broken_files: Some(file),
            lossy_files: Some(file),
            ..Faults::default()
        });
        let appended = opened.append(0..1, 10).await;
        let saved = opened
            .log
            .checkpoint(Offset(0), vec![save("a", 1, 10)])
            .await;
        assert!(appended.and(saved).unwrap_err().is_fatal());
        drop(opened);
        assert_next_writes_are_durable(harness, &disk, file).await;
    }
}

#[tokio::test]
async fn a_power_failure_during_a_removal_leaves_the_hub_whole_or_empty() {
    for steps in 0.. {
        let disk = FaultyDisk::default();
        let mut harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        opened.append(0..1, 10).await.unwrap();
        opened.log.write_pages(vec![page(1, 10)]).await.unwrap();
        disk.set_faults(stop_after(steps));
        let is_removed = opened.store.remove(&chat()).await.is_ok();
        let opened = reboot(&mut harness, &disk, opened).await.unwrap();
        let records = opened.numbers().await.len();
        assert_eq!(harness.page_file_count(), records, "after {steps} steps");
        if is_removed {
            assert_eq!(records, 0);
            return;
        }
    }
}

#[tokio::test]
async fn a_power_failure_while_a_hub_is_reset_brings_nothing_back() {
    for steps in 0.. {
        let mut is_finished = false;
        for seed in 0..SEEDS {
            let disk = FaultyDisk::default();
            let mut harness = Harness::with_disk(disk.clone());
            harness.durability = Durability::Os;
            let opened = harness.open().await.unwrap();
            opened.append(0..1, 10).await.unwrap();
            opened.log.write_pages(vec![page(1, 10)]).await.unwrap();
            // It keeps the directory of pages from being removed.
            std::fs::write(harness.hub_path().join("pages/unknown"), "").unwrap();
            disk.cut_power();
            drop(opened);
            disk.lose(Survival::ALL);
            harness.environment.boot_id = Some("a later boot".to_owned());
            disk.restart(stop_after(steps));
            is_finished = harness.open().await.is_ok();
            disk.lose_unsynced(seed);
            disk.restart(Faults::default());
            let opened = harness.open().await.unwrap();
            let context = format!("after {steps} steps, seed {seed}");
            assert_eq!(opened.numbers().await, [], "{context}");
            assert_eq!(opened.log.list_pages().await.unwrap(), [], "{context}");
        }
        if is_finished {
            return;
        }
    }
}

#[tokio::test]
async fn a_power_failure_while_a_hub_is_emptied_loses_none_of_its_definitions() {
    let mut definitions = DefinitionsCheckpoint::default();
    definitions.revocations.floor = IssueTime(7);
    let key = CheckpointKey::Definitions.to_string();
    let change = CheckpointChange::Save {
        key: key.clone(),
        covered_offset: Offset(2),
        bytes: definitions.encode(),
    };
    for steps in 0.. {
        let mut is_finished = false;
        for seed in 0..SEEDS / 4 {
            let disk = FaultyDisk::default();
            let mut harness = Harness::with_disk(disk.clone());
            harness.durability = Durability::Os;
            let opened = harness.open().await.unwrap();
            let epoch = opened.log.epoch().await.unwrap();
            opened.append(0..5, 10).await.unwrap();
            let saved = opened.log.checkpoint(Offset(0), vec![change.clone()]);
            saved.await.unwrap();
            disk.cut_power();
            drop(opened);
            disk.lose_unsynced(seed);
            harness.environment.boot_id = Some("a later boot".to_owned());
            disk.restart(stop_after(steps));
            is_finished = harness.open().await.is_ok();
            disk.lose_unsynced(seed);
            disk.restart(Faults::default());
            harness.environment.boot_id = Some("a third boot".to_owned());
            let opened = harness.open().await.unwrap();
            let context = format!("after {steps} steps, seed {seed}");
            assert_eq!(opened.numbers().await, [], "{context}");
            assert_ne!(opened.log.epoch().await.unwrap(), epoch, "{context}");
            let mut parts = opened.log.load_checkpoints(&key);
            let (_, kept) = parts.next().await.unwrap().unwrap().remove(0);
            assert_eq!(kept.bytes, definitions.encode(), "{context}");
            assert_eq!(opened.append(0..1, 10).await.unwrap(), [Offset(3)]);
        }
        if is_finished {
            return;
        }
    }
}

#[test]
fn a_kill_and_then_a_power_failure_during_the_first_start_leave_a_usable_directory() {
    // The first start ends before it has synced `format`. The second also syncs each ancestor.
    let ancestors = std::env::temp_dir().ancestors().count() as u64;
    for first_steps in 0..6 {
        for second_steps in 0..ancestors + 5 {
            for seed in 0..SEEDS {
                let disk = FaultyDisk::default();
                let root = TempDir::new().unwrap();
                let open = || DataDirectory::open(root.path(), Arc::new(disk.clone()));
                for steps in [first_steps, second_steps] {
                    disk.restart(stop_after(steps));
                    drop(open());
                }
                disk.lose_unsynced(seed);
                disk.restart(Faults::default());
                if let Err(error) = open() {
                    panic!("after {first_steps} and {second_steps} steps, seed {seed}: {error}");
                }
            }
        }
    }
}

/// Otherwise each open hub would report lost history.
#[test]
fn a_power_failure_while_the_journal_grows_or_shrinks_does_not_damage_it() {
    let only_blocks = Survival {
        blocks: 1.0,
        ..Survival::NONE
    };
    let only_lengths = Survival {
        lengths: 1.0,
        ..Survival::NONE
    };
    for survival in [only_blocks, only_lengths, Survival::NONE] {
        for steps in 0.. {
            let disk = FaultyDisk::default();
            let bare = BareJournal::new(&disk, 500_000);
            let segment = BareSegment::new();
            assert!(bare.commit(&segment, 1000));
            let syncs_before = segment.sync_count();
            disk.set_faults(stop_after(steps));
            let has_grown = bare.commit(&segment, 40_000);
            if !disk.is_power_off() {
                bare.journal.empty();
            }
            let is_finished = !disk.is_power_off();
            disk.lose(survival);
            let context = format!("{survival:?} after {steps} steps");
            let stored = StoredJournal::read(&bare.directory).unwrap();
            assert_eq!(stored.id, Some(bare.journal.id), "{context}");
            if segment.sync_count() == syncs_before {
                let path = segments::path(&bare.directory.hub_path(&chat()), Offset(0));
                let acknowledged = 1 + usize::from(has_grown);
                assert!(stored.entries(&path).len() >= acknowledged, "{context}");
            }
            if is_finished {
                assert!(has_grown);
                break;
            }
        }
    }
}
