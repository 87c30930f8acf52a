//! Power loss at every sync, and with a damaged end of the log.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::faulty_disk::{Faults, FaultyDisk, overwrite};
use super::*;
use crate::store::conformance::CheckpointLookup;

/// The writes that the store has acknowledged, and those that were attempted.
#[derive(Debug, Default)]
struct Acknowledged {
    records: u64,
    /// The offset of the last requested trim.
    trimmed: u64,
    checkpoint: u64,
    /// The end of the log if all attempted appends were stored.
    attempted: u64,
    attempted_checkpoint: u64,
    epoch: Option<oncewire_protocol::log::LogEpoch>,
}

/// Appends, saves, trims and rolls until the power fails, or to the end.
async fn run(harness: &Harness, acknowledged: &mut Acknowledged) -> Result<(), StoreError> {
    let opened = harness.open().await?;
    acknowledged.epoch = Some(opened.log.epoch().await.unwrap());
    for round in 0..8 {
        // Two concurrent appends, the second larger than a page.
        let start = acknowledged.records;
        acknowledged.attempted = start + 5;
        let one = opened.append(start..start + 2, 300);
        let other = opened.append(start + 2..start + 5, 9000);
        let (one, other) = futures_util::future::join(one, other).await;
        if one.is_ok() {
            acknowledged.records = start + 2;
        }
        other?;
        acknowledged.records = start + 5;
        acknowledged.attempted_checkpoint = round + 1;
        let change = vec![save("one", round + 1, 5000), save("other", round + 1, 10)];
        opened.log.checkpoint(Offset(0), change).await?;
        acknowledged.checkpoint = round + 1;
        acknowledged.trimmed = start;
        opened.log.trim(Offset(start)).await?;
    }
    opened.store.close().await
}

/// Checks that a restart finds all acknowledged writes, and at most the in-flight ones in addition.
async fn check(harness: &Harness, acknowledged: &Acknowledged, context: &str) {
    let opened = harness
        .open()
        .await
        .unwrap_or_else(|error| panic!("{context}: {error}"));
    let bounds = opened.log.bounds().await.unwrap();
    assert!(
        bounds.first.0 <= acknowledged.trimmed,
        "{context}: {bounds:?}"
    );
    assert!(
        (acknowledged.records..=acknowledged.attempted).contains(&bounds.end.0),
        "{context}: {bounds:?} {acknowledged:?}"
    );
    if let Some(epoch) = acknowledged.epoch {
        assert_eq!(opened.log.epoch().await.unwrap(), epoch, "{context}");
    }
    let expected: Vec<_> = (bounds.first.0..bounds.end.0).map(|n| (n, n)).collect();
    assert_eq!(opened.numbers().await, expected, "{context}");
    let one = opened
        .log
        .load("one")
        .await
        .unwrap()
        .map_or(0, |checkpoint| checkpoint.covered_offset.0);
    let other = opened
        .log
        .load("other")
        .await
        .unwrap()
        .map_or(0, |checkpoint| checkpoint.covered_offset.0);
    assert_eq!(one, other, "{context}: all or none");
    assert!(
        (acknowledged.checkpoint..=acknowledged.attempted_checkpoint).contains(&one),
        "{context}: {one} {acknowledged:?}"
    );
    let end = bounds.end.0;
    assert_eq!(
        opened.append(end..end + 1, 100).await.unwrap(),
        [bounds.end],
        "{context}"
    );
    opened
        .log
        .checkpoint(Offset(0), vec![save("one", 99, 1)])
        .await
        .unwrap();
    opened.close().await;
    let reopened = harness.open().await.unwrap();
    assert_eq!(
        reopened.numbers().await.len(),
        expected.len() + 1,
        "{context}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn acknowledged_writes_survive_a_power_failure_at_every_sync() {
    let mut lost = 0;
    let mut sync_count = 0;
    for after in 0.. {
        let mut reached_end = false;
        for seed in 0..4 {
            let disk = FaultyDisk::with_faults(Faults {
                power_fails_after_syncs: Some(after),
                ..Faults::default()
            });
            let mut harness = Harness::with_disk(disk.clone());
            harness.environment.limits = SegmentLimits {
                bytes_max: 60_000,
                trimmed_bytes_min: 60_000,
            };
            let mut acknowledged = Acknowledged::default();
            reached_end = run(&harness, &mut acknowledged).await.is_ok();
            sync_count = disk.sync_count();
            lost += disk.lose_unsynced(after * 1000 + seed);
            harness.environment.disk = Arc::new(FaultyDisk::default());
            check(
                &harness,
                &acknowledged,
                &format!("power lost after {after} syncs, seed {seed}"),
            )
            .await;
        }
        if reached_end {
            break;
        }
    }
    assert!(
        sync_count > 60,
        "{sync_count} syncs: the scenario has become too small"
    );
    assert!(
        lost > 500,
        "{lost} pages, lengths and names were lost: too few to mean anything"
    );
}

/// The bytes of the last, unacknowledged commit are mixed with old ones by sector, and some of its bits are flipped.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_unacknowledged_commit_loses_no_acknowledged_records() {
    let disk = FaultyDisk::default();
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    for n in 0..20 {
        opened.append(n * 3..n * 3 + 3, 1500).await.unwrap();
    }
    let path = harness.segments()[0].clone();
    let acknowledged = std::fs::read(&path).unwrap();
    let mark_path = harness.path().join("high-water/chat.mark");
    let mark = std::fs::read(&mark_path).unwrap();
    opened.append(60..75, 1500).await.unwrap();
    let newer = std::fs::read(&path).unwrap();
    disk.cut_power();
    drop(opened);
    let differing: Vec<usize> = (0..newer.len())
        .filter(|at| acknowledged.get(*at) != newer.get(*at))
        .collect();
    assert!(differing.len() > 10_000, "{}", differing.len());

    let mut harness = harness;
    let mut kept = 0;
    let mut dropped = 0;
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut damaged = newer.clone();
        if seed % 2 == 0 {
            for _ in 0..random.random_range(1..20) {
                damaged[differing[random.random_range(0..differing.len())]] ^=
                    1 << random.random_range(0..8);
            }
        } else {
            for (sector, old) in acknowledged.chunks(512).enumerate() {
                if random.random() {
                    damaged[sector * 512..sector * 512 + old.len()].copy_from_slice(old);
                }
            }
        }
        overwrite(&path, &damaged);
        // The high-water mark advances only after a commit has been synced.
        overwrite(&mark_path, &mark);
        harness.environment.disk = Arc::new(FaultyDisk::default());
        let opened = harness
            .open()
            .await
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let numbers = opened.numbers().await;
        match numbers.len() {
            60 => dropped += 1,
            75 => kept += 1,
            other => panic!("seed {seed}: {other} records"),
        }
        assert!(
            numbers.iter().all(|(offset, number)| offset == number),
            "seed {seed}"
        );
        drop(opened);
    }
    assert!(
        dropped > 100,
        "{dropped} commits were rolled back, {kept} kept"
    );
}
