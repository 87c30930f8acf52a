//! The difference between a torn last commit, which is cut off, and damage, which is reported.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::faulty_disk::{FaultyDisk, overwrite};
use super::*;

/// Without a high-water mark, as after a power failure, only the files themselves can show damage.
#[tokio::test]
async fn damage_before_the_last_frame_is_reported_and_not_cut_off() {
    for file in ["meta", "00000000000000000000.seg"] {
        let disk = FaultyDisk::default();
        let mut harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        for n in 0..2 {
            // Larger than what a reader fetches at a time.
            opened.append(n..n + 1, 200_000).await.unwrap();
            let changes = vec![save("a", n, 200_000)];
            opened.log.checkpoint(Offset(0), changes).await.unwrap();
        }
        disk.cut_power();
        drop(opened);
        std::fs::remove_file(harness.path().join("high-water/chat.mark")).unwrap();
        let path = harness.hub_path().join(file);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[1000..5000].fill(0xa5);
        overwrite(&path, &bytes);
        harness.environment = Environment::system();
        let error = harness.open().await.err().unwrap();
        assert!(error.is_damaged(), "{error}");
        assert!(std::fs::read(&path).unwrap() == bytes);
    }
}

#[tokio::test]
async fn a_backup_reports_the_loss_of_its_last_bytes() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    opened.append(0..1, 10).await.unwrap();
    let changes = vec![save("a", 0, 10)];
    opened.log.checkpoint(Offset(0), changes).await.unwrap();
    opened.close().await;
    for file in ["meta", "00000000000000000000.seg"] {
        let backup = Harness::new();
        let offline = OfflineStore::open(harness.path()).unwrap();
        offline.back_up(backup.path(), |_, _| {}).unwrap();
        let path = backup.hub_path().join(file);
        let bytes = std::fs::read(&path).unwrap();
        overwrite(&path, &bytes[..bytes.len() - 1]);
        let error = backup.open().await.err().unwrap();
        assert!(error.is_damaged() || error.is_history_lost(), "{error}");
    }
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
    let meta_path = harness.hub_path().join("meta");
    let meta = std::fs::read(&meta_path).unwrap();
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
        overwrite(&meta_path, &meta);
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
