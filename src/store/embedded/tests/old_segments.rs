//! Scans of a log in which a sealed segment is missing or damaged.

use std::fs;

use super::faulty_disk::{FaultyDisk, overwrite};
use super::*;

const RECORDS: u64 = 5;
const RECORD_BYTES: usize = 200;

/// Returns a harness whose closed hub has a sealed segment for each record.
async fn harness_with_segments() -> Harness {
    let mut harness = Harness::new();
    harness.environment.limits.bytes_max = 1;
    let opened = harness.open().await.unwrap();
    for number in 0..RECORDS {
        let numbers = number..number + 1;
        opened.append(numbers, RECORD_BYTES).await.unwrap();
    }
    opened.close().await;
    harness
}

fn segment_path(harness: &Harness, number: u64) -> PathBuf {
    segments::path(&harness.hub_path(), Offset(number))
}

fn delete_segment(harness: &Harness, number: u64) {
    fs::remove_file(segment_path(harness, number)).unwrap();
}

/// Flips a bit in the payload of the record `number`.
fn flip_bit(harness: &Harness, number: u64) {
    let record = publish_record(number, RECORD_BYTES);
    let Body::Message(MessageRecord::Published(Published { payload, .. })) = &record.body else {
        panic!("{record:?}")
    };
    let path = segment_path(harness, number);
    let mut bytes = fs::read(&path).unwrap();
    let start = bytes
        .windows(payload.bytes.len())
        .position(|window| window == &payload.bytes[..])
        .unwrap();
    bytes[start] ^= 1;
    overwrite(&path, &bytes);
}

/// Puts an intact file with later records in the segment's place.
fn replace_with_next_segment(harness: &Harness, number: u64) {
    let next = fs::read(segment_path(harness, number + 1)).unwrap();
    overwrite(&segment_path(harness, number), &next);
}

/// Returns the number of the first record that a scan from `from` yields.
async fn scan(opened: &OpenedHub, from: u64) -> Result<u64, StoreError> {
    let mut runs = opened.log.scan(Offset(from), Offset(u64::MAX));
    let records = runs.next().await.unwrap()?;
    Ok(number(&records[0].1))
}

/// Checks that only the scan of the record `lost` fails, and that the log can be trimmed past it.
async fn assert_only_lost(opened: &OpenedHub, lost: u64) {
    use StoreErrorCause::{Hole, Trimmed};
    for from in 0..RECORDS {
        let result = scan(opened, from).await;
        if from == lost {
            let cause = result.unwrap_err().cause;
            assert!(matches!(cause, Hole { .. } | Trimmed { .. }), "{cause}");
        } else {
            assert_eq!(result, Ok(from));
        }
    }
    opened.log.trim(Offset(lost + 2)).await.unwrap();
    assert_eq!(opened.log.bounds().await.unwrap().first, Offset(lost + 2));
}

#[tokio::test]
async fn a_lost_segment_fails_only_its_own_scans_and_can_be_trimmed() {
    let faults: [fn(&Harness, u64); 3] = [delete_segment, flip_bit, replace_with_next_segment];
    for damage in faults {
        for lost in [0, 2] {
            let harness = harness_with_segments().await;
            damage(&harness, lost);
            assert_only_lost(&harness.open().await.unwrap(), lost).await;

            let harness = harness_with_segments().await;
            let opened = harness.open().await.unwrap();
            opened.numbers().await;
            damage(&harness, lost);
            assert_only_lost(&opened, lost).await;
        }
    }
}

#[tokio::test]
async fn a_damaged_segment_is_read_again_once_its_file_is_put_back() {
    let harness = harness_with_segments().await;
    let intact = harness.path().join("intact");
    fs::copy(segment_path(&harness, 1), &intact).unwrap();
    flip_bit(&harness, 1);
    let opened = harness.open().await.unwrap();
    assert!(scan(&opened, 1).await.unwrap_err().is_damaged());
    fs::rename(intact, segment_path(&harness, 1)).unwrap();
    assert_eq!(scan(&opened, 1).await, Ok(1));
}

#[tokio::test]
async fn the_index_leads_a_scan_past_the_earlier_part_of_a_segment() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    opened.append(0..1, RECORD_BYTES).await.unwrap();
    for number in 1..20 {
        opened.append(number..number + 1, 30_000).await.unwrap();
    }
    flip_bit(&harness, 0);
    assert!(scan(&opened, 0).await.unwrap_err().is_damaged());
    for from in 4..20 {
        assert_eq!(scan(&opened, from).await, Ok(from));
    }
}

#[tokio::test]
async fn a_scan_of_one_record_reads_little_more_than_an_interval_of_the_index() {
    const SCANS: u64 = 200;
    for batch_records in [1, 10, 100] {
        let disk = FaultyDisk::default();
        let harness = Harness::with_disk(disk.clone());
        let opened = harness.open().await.unwrap();
        for first in (0..400).step_by(batch_records) {
            let numbers = first..first + batch_records as u64;
            opened.append(numbers, 1_000).await.unwrap();
        }
        let before = disk.read_bytes();
        for offset in (0..SCANS).map(Offset) {
            assert_eq!(opened.log.scan(offset, offset).count().await, 1);
        }
        let bytes = (disk.read_bytes() - before) / SCANS;
        assert!((1_000..120_000).contains(&bytes), "{bytes} for each scan");
    }
}
