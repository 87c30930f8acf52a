//! Damage to bytes that the fold does not need, and the files that a repair writes.

use std::fs;

use oncewire_core::log::LogEpoch;

use super::faulty_disk::{Faults, FaultyDisk, overwrite};
use super::format::copy_directory;
use super::*;

const SEGMENT: &str = "00000000000000000000.seg";
const RECORDS: u64 = 6;

/// Returns a closed hub with one batch for each record, and a hub part that covers the first `covered` of them.
async fn with_checkpoint(covered: u64) -> Harness {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    for number in 0..RECORDS {
        opened.append(number..number + 1, 600).await.unwrap();
    }
    let changes = vec![save("hub", covered - 1, 10)];
    opened.log.checkpoint(Offset(0), changes).await.unwrap();
    opened.close().await;
    harness
}

fn copy_of(harness: &Harness) -> Harness {
    let copy = Harness::new();
    copy_directory(harness.path(), copy.path());
    copy
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    overwrite(path, &bytes);
}

/// Flips a bit in the batch of the record `number`.
fn damage_record(harness: &Harness, number: usize) {
    change(&harness.hub_path().join(SEGMENT), |bytes| {
        bytes[400 + 680 * number] ^= 1
    });
}

/// Returns the numbers of the records that can be read, going on after each hole.
async fn intact_numbers(log: &dyn Log) -> Vec<u64> {
    let Bounds { mut first, end } = log.bounds().await.unwrap();
    let mut numbers = Vec::new();
    while first < end {
        match log.scan(first, end).next().await.unwrap() {
            Ok(page) => {
                numbers.extend(page.iter().map(|(_, record)| number(record)));
                first.0 += page.len() as u64;
            }
            Err(error) => first = error.hole().unwrap().end,
        }
    }
    numbers
}

#[tokio::test]
async fn a_hole_before_the_checkpoint_is_a_finding_and_one_after_it_keeps_the_hub_closed() {
    let intact = with_checkpoint(3).await;
    for lost in 0..RECORDS {
        let harness = copy_of(&intact);
        damage_record(&harness, lost as usize);
        let outcome = harness.open().await;
        assert_eq!(outcome.is_ok(), lost < 3, "record {lost}");
        let Ok(opened) = outcome else { continue };
        assert_eq!(opened.log.damage().borrow().len(), 1);
        assert_eq!(opened.append(6..7, 10).await.unwrap(), [Offset(6)]);
        assert_eq!(harness.segments().len(), 2);
        let expected = Vec::from_iter((0..7).filter(|number| *number != lost));
        assert_eq!(intact_numbers(&*opened.log).await, expected);
        assert_eq!(opened.log.damage().borrow().len(), 1, "it is reported once");
    }
}

#[tokio::test]
async fn a_segment_that_the_checkpoint_covers_may_lose_its_header_its_end_or_everything() {
    type Damage = fn(&Path);
    let damages: [(Damage, &[u64]); 6] = [
        (
            |path| change(path, |bytes| bytes[10] ^= 1),
            &[0, 1, 2, 3, 4, 5],
        ),
        (
            |path| change(path, |bytes| bytes[..512].fill(0)),
            &[1, 2, 3, 4, 5],
        ),
        (
            |path| change(path, |bytes| *bytes.last_mut().unwrap() ^= 1),
            &[0, 1, 2, 3, 4],
        ),
        (|path| change(path, |bytes| bytes.truncate(1_000)), &[0]),
        (|path| change(path, Vec::clear), &[]),
        (|path| fs::remove_file(path).unwrap(), &[]),
    ];
    let intact = with_checkpoint(RECORDS).await;
    for (damage, expected) in damages {
        let harness = copy_of(&intact);
        damage(&harness.hub_path().join(SEGMENT));
        let opened = harness.open().await.unwrap();
        assert!(!opened.log.damage().borrow().is_empty());
        assert_eq!(intact_numbers(&*opened.log).await, expected);
        assert_eq!(opened.append(6..7, 10).await.unwrap(), [Offset(6)]);
        opened.close().await;
        harness.open().await.unwrap();
    }
}

#[tokio::test]
async fn a_running_log_that_finds_damage_reports_it_and_seals_the_segment_with_the_next_checkpoint()
{
    let harness = with_checkpoint(1).await;
    let opened = harness.open().await.unwrap();
    let mut damage = opened.log.damage();
    damage_record(&harness, 2);
    assert_eq!(intact_numbers(&*opened.log).await, [0, 1, 3, 4, 5]);
    assert!(damage.has_changed().unwrap());
    assert_eq!(damage.borrow_and_update().len(), 1);
    opened
        .log
        .checkpoint(Offset(0), vec![save("hub", 5, 10)])
        .await
        .unwrap();
    opened.close().await;
    assert_eq!(harness.segments().len(), 2);
    assert!(
        harness
            .open()
            .await
            .unwrap()
            .log
            .damage()
            .borrow()
            .is_empty()
    );
}

#[tokio::test]
async fn damage_in_meta_keeps_the_hub_closed_only_if_it_hits_a_live_entry() {
    let intact = Harness::new();
    let opened = intact.open().await.unwrap();
    for change in [
        save("a", 0xa1, 100),
        save("b", 0xb1, 100),
        save("a", 0xa2, 100),
    ] {
        opened
            .log
            .checkpoint(Offset(0), vec![change])
            .await
            .unwrap();
    }
    opened.close().await;
    let stored = fs::read(intact.hub_path().join("meta")).unwrap();
    let entry = |byte| memchr::memmem::find(&stored, &[byte; 100]).unwrap();
    let header = 10;
    let last_frame = stored.len() - 1;
    for (at, is_live) in [
        (header, false),
        (entry(0xa1), false),
        (last_frame, false),
        (entry(0xb1), true),
        (entry(0xa2), true),
    ] {
        let harness = copy_of(&intact);
        change(&harness.hub_path().join("meta"), |bytes| bytes[at] ^= 1);
        let outcome = harness.open().await;
        assert_eq!(outcome.is_err(), is_live, "byte {at}");
        let Ok(opened) = outcome else { continue };
        assert_eq!(opened.log.damage().borrow().len(), 1);
        assert_eq!(
            opened.log.load("a").await.unwrap().unwrap().covered_offset,
            Offset(0xa2)
        );
        opened.close().await;
        let report = OfflineStore::open(harness.path())
            .unwrap()
            .scan(&chat(), |_| {});
        assert_eq!(report.problems, []);
    }
}

#[tokio::test]
async fn a_newest_segment_that_is_missing_after_a_power_failure_is_reported() {
    for seed in 0..10 {
        let disk = FaultyDisk::default();
        let mut harness = Harness::with_disk(disk.clone());
        harness.environment.boot_id = Some("an earlier boot".to_owned());
        harness.environment.limits.bytes_max = 1_000;
        let opened = harness.open().await.unwrap();
        opened.append(0..1, 2_000).await.unwrap();
        opened.append(1..2, 10).await.unwrap();
        disk.cut_power();
        drop(opened);
        disk.lose_unsynced(seed);
        fs::remove_file(&harness.segments()[1]).unwrap();
        harness.environment = Environment::system();
        assert!(
            harness.open().await.err().unwrap().is_history_lost(),
            "seed {seed}"
        );
    }
}

#[tokio::test]
async fn an_oldest_segment_that_is_missing_but_was_not_trimmed_is_a_hole() {
    let mut harness = Harness::new();
    harness.environment.limits.bytes_max = 1_000;
    let opened = harness.open().await.unwrap();
    for number in 0..4 {
        opened.append(number..number + 1, 2_000).await.unwrap();
    }
    opened.log.trim(Offset(1)).await.unwrap();
    opened.close().await;
    let scan = || {
        let store = OfflineStore::open(harness.path()).unwrap();
        store.scan(&chat(), |_| {})
    };
    assert_eq!((scan().first(), scan().problems), (Offset(1), Vec::new()));

    fs::remove_file(&harness.segments()[0]).unwrap();
    assert_eq!((scan().lost_records(), scan().problems.len()), (1, 1));
    let opened = harness.open().await.unwrap();
    assert_eq!(opened.log.damage().borrow().len(), 1);
    opened.log.trim(Offset(2)).await.unwrap();
    opened.close().await;
    assert_eq!(scan().problems, []);
}

#[tokio::test]
async fn a_message_that_imitates_a_frame_is_not_taken_for_one_when_the_header_is_lost() {
    let other = with_checkpoint(1).await;
    let mut forged = publish_record(0, 10);
    let Body::Message(MessageRecord::Published(published)) = &mut Arc::make_mut(&mut forged).body
    else {
        panic!()
    };
    published.payload.bytes = [
        vec![1; 600],
        fs::read(other.hub_path().join(SEGMENT)).unwrap(),
    ]
    .concat()
    .into();
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    opened.log.append(vec![forged]).await.unwrap();
    opened.append(77..78, 10).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("hub", 1, 10)])
        .await
        .unwrap();
    opened.close().await;
    change(&harness.hub_path().join(SEGMENT), |bytes| {
        bytes[..512].fill(0)
    });
    assert_eq!(
        intact_numbers(&*harness.open().await.unwrap().log).await,
        [77]
    );
}

/// Stores a repair whose checkpoint covers the whole log.
fn store_repaired(store: &OfflineStore) -> Result<()> {
    let report = store.scan(&chat(), |_| {});
    let repaired = RepairedHub {
        epoch: LogEpoch(7),
        checkpoint: vec![save("hub", report.end.0 - 1, 10)],
        damaged_pages: Vec::new(),
    };
    store.store_repaired(&chat(), &report, &repaired, &store.aside_path(Time(1)))
}

#[tokio::test]
async fn a_repair_that_loses_power_at_any_step_can_be_run_again_and_keeps_the_damaged_file() {
    let damaged = with_checkpoint(1).await;
    damage_record(&damaged, 2);
    damage_record(&damaged, 5);
    let original = fs::read(damaged.hub_path().join(SEGMENT)).unwrap();
    for syncs in 0.. {
        let harness = copy_of(&damaged);
        let disk = FaultyDisk::with_faults(Faults {
            power_fails_after_syncs: Some(syncs),
            ..Faults::default()
        });
        let mut store = OfflineStore::open(harness.path()).unwrap();
        store.directory.set_disk(Arc::new(disk.clone()));
        let is_complete = store_repaired(&store).is_ok();
        drop(store);
        if !is_complete {
            disk.lose_unsynced(syncs);
            store_repaired(&OfflineStore::open(harness.path()).unwrap()).unwrap();
        }
        let report = OfflineStore::open(harness.path())
            .unwrap()
            .scan(&chat(), |_| {});
        assert_eq!(
            (&report.problems[..], report.lost_records()),
            (&[][..], 2),
            "{syncs} syncs"
        );
        let aside = harness.path().join("damaged/1/hubs/chat").join(SEGMENT);
        assert!(fs::read(aside).unwrap() == original);
        let opened = harness.open().await.unwrap();
        assert!(opened.log.is_backup());
        assert_eq!(intact_numbers(&*opened.log).await, [0, 1, 3, 4]);
        assert!(opened.log.damage().borrow().is_empty());
        if is_complete {
            break;
        }
    }
}
