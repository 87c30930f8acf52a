//! Tests of the embedded store: conformance, and disk and machine failures.

mod backup;
mod cloud_disk;
mod crashes;
mod damage;
mod epoch;
mod faulty_disk;
mod format;
mod full_disk;
mod hubs;
mod interruptions;
mod journal;
mod kill;
mod limits;
mod loss;
mod old_segments;
mod page_cache;
mod pages;
mod reserve;
mod torn_tails;

use std::path::PathBuf;
use std::time::Duration;

use futures_util::stream::StreamExt as _;
use oncewire_core::log::{
    Body, BootId, FailureCertainty, MessageRecord, Offset, Proposer, Published, Record, Time,
};
use oncewire_protocol::wire::{Metadata, Payload, PayloadKind};
use tempfile::TempDir;

use super::*;
use crate::store::conformance::{CheckpointLookup, page, page_id, stored_pages};
use crate::store::{Bounds, CheckpointChange, StoreError};

impl EmbeddedStore {
    /// Like [`Store::secret`], but blocks.
    fn reconnection_secret(&self) -> Result<[u8; 32]> {
        self.directory.secret()
    }
}

/// A store in a directory of its own.
struct Harness {
    directory: TempDir,
    environment: Environment,
    durability: Durability,
}

/// Returns the real disk for all temporary directories.
fn temp_disk() -> SystemDisk {
    SystemDisk::new(&std::env::temp_dir())
}

impl Environment {
    /// Returns an environment for any temporary directory, whose disk also takes the backups.
    fn system() -> Self {
        Self {
            backup_disk: |environment, _| Arc::clone(&environment.disk),
            ..Self::at(&std::env::temp_dir())
        }
    }
}

impl Harness {
    fn new() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            environment: Environment::system(),
            durability: Durability::Sync,
        }
    }

    fn with_disk(disk: impl Disk) -> Self {
        let mut harness = Self::new();
        harness.environment.disk = Arc::new(disk);
        harness
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn hub_path(&self) -> PathBuf {
        self.path().join("hubs/chat")
    }

    fn store(&self) -> Result<EmbeddedStore, StoreError> {
        let durability = self.durability;
        EmbeddedStore::open_with_environment(self.path(), self.environment.clone(), move |_| {
            durability
        })
    }

    async fn open(&self) -> Result<OpenedHub, StoreError> {
        let store = self.store()?;
        let log = store.open(&chat()).await?;
        Ok(OpenedHub { log, store })
    }

    fn page_path(&self, number: u64) -> PathBuf {
        self.hub_path().join(format!("pages/{}", page_id(number)))
    }

    /// The number of files in the hub's directory of pages, including temporary ones.
    fn page_file_count(&self) -> usize {
        std::fs::read_dir(self.hub_path().join("pages")).map_or(0, Iterator::count)
    }

    /// The files of the hub's segments.
    fn segments(&self) -> Vec<PathBuf> {
        let mut segments: Vec<_> = std::fs::read_dir(self.hub_path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| !path.ends_with("meta") && !path.ends_with("pages"))
            .filter(|path| !path.ends_with("definitions"))
            .collect();
        segments.sort();
        segments
    }
}

/// Returns the seeds of a random test with `count` cases. `ONCEWIRE_SEED` selects the first.
fn seeds(count: u64) -> std::ops::Range<u64> {
    let first = std::env::var("ONCEWIRE_SEED").map_or(0, |seed| seed.parse().unwrap());
    first..first + count
}

/// A store and the log of its only hub.
struct OpenedHub {
    log: Arc<dyn Log>,
    store: EmbeddedStore,
}

impl OpenedHub {
    /// Appends records and returns their offsets. Must not race with other appends.
    async fn append(
        &self,
        numbers: std::ops::Range<u64>,
        bytes: usize,
    ) -> Result<Vec<Offset>, StoreError> {
        let count = numbers.end - numbers.start;
        self.log
            .append(
                numbers
                    .map(|number| publish_record(number, bytes))
                    .collect(),
            )
            .await?;
        let end = self.log.fetch_end().await?.0;
        Ok((end - count..end).map(Offset).collect())
    }

    async fn numbers(&self) -> Vec<(u64, u64)> {
        read_numbers(&*self.log).await
    }

    async fn close(self) {
        self.store.close().await.unwrap();
    }
}

/// Discards a hub's log, as the durability `memory` does.
fn discard(path: &Path, hub: &HubName) {
    let directory = DataDirectory::open(path, Arc::new(temp_disk())).unwrap();
    let space = SpaceTracker::new(Arc::new(temp_disk()), path);
    discard_hub(&directory, hub, &Arc::new(space)).unwrap();
}

fn flag_as_restored(path: &Path, hub: &HubName) {
    OfflineStore::open(path)
        .unwrap()
        .flag_as_restored(hub)
        .unwrap();
}

/// Returns the offset and number of every record in a log.
async fn read_numbers(log: &dyn Log) -> Vec<(u64, u64)> {
    let bounds = log.bounds().await.unwrap();
    let mut tail = log.tail(bounds.first);
    let mut read = Vec::new();
    while (read.len() as u64) < bounds.end.0 - bounds.first.0 {
        for (offset, record) in tail.next().await.unwrap().unwrap() {
            read.push((offset.0, number(&record)));
        }
    }
    read
}

fn chat() -> HubName {
    HubName::new("Chat").unwrap()
}

/// Returns a record with an incompressible payload of about `bytes` bytes.
fn publish_record(number: u64, bytes: usize) -> Arc<Record> {
    let mut payload = number.to_le_bytes().to_vec();
    let mut noise = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    while payload.len() < bytes {
        noise ^= noise << 13;
        noise ^= noise >> 7;
        noise ^= noise << 17;
        payload.extend_from_slice(&noise.to_le_bytes());
    }
    Arc::new(Record {
        key: Proposer::first_key(BootId(1)),
        time: Time(number),
        sequence_ack: None,
        body: Body::Message(MessageRecord::Published(Published {
            publisher: None,
            user_id: None,
            groups: Vec::new(),
            no_echo: false,
            ttl_seconds: 0,
            payload: Payload {
                kind: PayloadKind::Binary,
                bytes: payload.into(),
            },
            metadata: Metadata::default(),
            client: None,
            is_latest: false,
            has_receipt: false,
            clears_suspects: false,
        })),
        producer: None,
        token: None,
        overtaken: Box::default(),
    })
}

/// Returns the number of a record, after checking that its payload is intact.
fn number(record: &Record) -> u64 {
    let Body::Message(MessageRecord::Published(Published { payload, .. })) = &record.body else {
        panic!("{record:?}")
    };
    let expected = publish_record(record.time.0, payload.bytes.len());
    assert_eq!(
        record, &*expected,
        "the record differs from what was written"
    );
    record.time.0
}

fn save(key: &str, covered_offset: u64, bytes: usize) -> CheckpointChange {
    let bytes = vec![covered_offset as u8; bytes].into();
    CheckpointChange::Save {
        key: key.to_owned(),
        covered_offset: Offset(covered_offset),
        bytes,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_embedded_store_passes_the_conformance_suite() {
    for durability in [Durability::Sync, Durability::Os, Durability::Memory] {
        let directories = Mutex::new(Vec::new());
        crate::store::conformance::run(|| async {
            let directory = tempfile::tempdir().unwrap();
            let store = EmbeddedStore::open(directory.path(), move |_| durability).unwrap();
            directories.lock().push(directory);
            Arc::new(store) as Arc<dyn Store>
        })
        .await;
    }
}

#[tokio::test]
async fn records_checkpoints_epoch_and_secret_survive_a_restart() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    let epoch = opened.log.epoch().await.unwrap();
    let secret = opened.store.reconnection_secret().unwrap();
    opened.append(0..100, 200).await.unwrap();
    opened.append(100..101, 3_000_000).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 5, 70_000), save("b", 6, 1)])
        .await
        .unwrap();
    drop(opened);
    let reopened = harness.open().await.unwrap();
    assert_eq!(reopened.log.epoch().await.unwrap(), epoch);
    assert_eq!(reopened.store.reconnection_secret().unwrap(), secret);
    assert_eq!(
        reopened.numbers().await,
        (0..101).map(|n| (n, n)).collect::<Vec<_>>()
    );
    assert_eq!(reopened.log.list().await.unwrap(), ["a", "b"]);
    assert_eq!(
        reopened.log.load("a").await.unwrap().unwrap().bytes.len(),
        70_000
    );
    assert_eq!(reopened.append(101..102, 10).await.unwrap(), [Offset(101)]);
    assert_eq!(reopened.store.hubs().await.unwrap(), [chat()]);
}

#[tokio::test]
async fn a_closed_log_refuses_writes_but_can_be_read() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    let late = opened.append(0..10, 200);
    late.await.unwrap();
    opened.store.close().await.unwrap();
    opened.store.close().await.unwrap();
    let error = opened.append(10..11, 200).await.unwrap_err();
    assert_eq!(error.cause, StoreErrorCause::Closed);
    let error = opened
        .log
        .checkpoint(Offset(0), vec![save("a", 1, 1)])
        .await
        .unwrap_err();
    assert_eq!(error.cause, StoreErrorCause::Closed);
    assert_eq!(opened.numbers().await.len(), 10);
    assert_eq!(opened.log.list().await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn segments_roll_when_full_and_are_removed_when_trimmed() {
    let mut harness = Harness::new();
    harness.environment.limits = SegmentLimits {
        bytes_max: 400_000,
        trimmed_bytes_min: 400_000,
    };
    let opened = harness.open().await.unwrap();
    for n in 0..40 {
        opened.append(n * 10..n * 10 + 10, 8000).await.unwrap();
    }
    let segment_count = harness.segments().len();
    assert!(segment_count >= 5, "{segment_count} segments for 3.2 MB");
    assert_eq!(opened.numbers().await.len(), 400);
    opened.log.trim(Offset(200)).await.unwrap();
    let first = opened.log.bounds().await.unwrap().first;
    assert!(first.0 > 100 && first.0 <= 200, "{first:?}");
    assert!(harness.segments().len() < segment_count);
    let numbers = opened.numbers().await;
    assert_eq!(numbers, (first.0..400).map(|n| (n, n)).collect::<Vec<_>>());
    drop(opened);
    let reopened = harness.open().await.unwrap();
    assert_eq!(reopened.log.bounds().await.unwrap().first, first);
    assert_eq!(reopened.numbers().await, numbers);
}

#[tokio::test]
async fn a_continuously_trimmed_log_stays_small() {
    let mut harness = Harness::new();
    harness.environment.limits = SegmentLimits {
        bytes_max: 64_000_000,
        trimmed_bytes_min: 400_000,
    };
    let opened = harness.open().await.unwrap();
    for n in 0..200 {
        let offsets = opened.append(n * 10..n * 10 + 10, 8000).await.unwrap();
        opened.log.trim(offsets[0]).await.unwrap();
    }
    // The committer may be rolling a segment, and then renames the new segment's temporary file.
    let bytes: u64 = harness
        .segments()
        .iter()
        .map(|path| path.metadata().map_or(0, |file| file.len()))
        .sum();
    assert!(
        bytes < 3_000_000,
        "{bytes} bytes for the last 10 of 2,000 records with 16 MB"
    );
    opened.log.trim(Offset(u64::MAX)).await.unwrap();
    // The committer rolls the segment, so the next append completes after the roll.
    opened.append(2000..2001, 10).await.unwrap();
    opened.log.trim(Offset(2000)).await.unwrap();
    assert_eq!(opened.numbers().await, [(2000, 2000)]);
    drop(opened);
    assert_eq!(
        harness
            .open()
            .await
            .unwrap()
            .log
            .bounds()
            .await
            .unwrap()
            .end,
        Offset(2001)
    );
}

#[tokio::test]
async fn a_checkpoint_file_is_rewritten_after_most_content_is_deleted() {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    let epoch = opened.log.epoch().await.unwrap();
    let large = (0..400)
        .map(|n| save(&format!("chunk/{n}"), n, 65_000))
        .collect();
    opened.log.checkpoint(Offset(0), large).await.unwrap();
    let meta = harness.hub_path().join("meta");
    let before = meta.metadata().unwrap().len();
    assert!(before > 26_000_000, "{before}");
    let deletes = (1..400)
        .map(|n| CheckpointChange::Delete {
            key: format!("chunk/{n}"),
        })
        .collect();
    opened.log.checkpoint(Offset(0), deletes).await.unwrap();
    let after = meta.metadata().unwrap().len();
    assert!(after < 1_000_000, "{after} of {before}");
    opened
        .log
        .checkpoint(Offset(0), vec![save("last", 1, 10)])
        .await
        .unwrap();
    drop(opened);
    let reopened = harness.open().await.unwrap();
    assert_eq!(reopened.log.epoch().await.unwrap(), epoch);
    assert_eq!(reopened.log.list().await.unwrap(), ["chunk/0", "last"]);
}

#[tokio::test]
async fn a_checkpoint_file_stays_within_twice_its_content_and_a_load_outlasts_compactions() {
    const ENTRIES: u64 = 40;
    const ENTRY_BYTES: u64 = 100_000;
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    let write = |n: u64| {
        let change = save(&format!("chunk/{}", n % ENTRIES), n, ENTRY_BYTES as usize);
        opened.log.checkpoint(Offset(0), vec![change])
    };
    for n in 0..ENTRIES {
        write(n).await.unwrap();
    }
    let mut load = opened.log.load_checkpoints("");
    let mut loaded = load.next().await.unwrap().unwrap();
    for n in ENTRIES..4 * ENTRIES {
        write(n).await.unwrap();
        let bytes = harness.hub_path().join("meta").metadata().unwrap().len();
        let bytes_max = 2 * ENTRIES * (ENTRY_BYTES + 100) + meta::COMPACTION_SLACK_BYTES;
        // A quarter more may be reserved.
        assert!(bytes <= bytes_max * 5 / 4, "{bytes}");
    }
    while let Some(page) = load.next().await {
        loaded.extend(page.unwrap());
    }
    assert_eq!(loaded.len() as u64, ENTRIES);
    assert!(loaded.iter().all(|(_, old)| old.covered_offset.0 < ENTRIES));
}

#[tokio::test]
async fn a_directory_serves_one_store_at_a_time() {
    let harness = Harness::new();
    let first = harness.store().unwrap();
    let in_use = StoreErrorCause::Locked(harness.path().display().to_string());
    assert_eq!(harness.store().err().unwrap().cause, in_use);
    assert_eq!(
        OfflineStore::open(harness.path()).unwrap_err().cause,
        in_use
    );
    assert_eq!(
        OfflineStore::open_damaged(harness.path())
            .unwrap_err()
            .cause,
        in_use
    );
    std::fs::remove_file(harness.path().join("lock")).unwrap();
    assert_eq!(
        OfflineStore::open(harness.path()).unwrap_err().cause,
        in_use
    );
    assert_eq!(harness.store().err().unwrap().cause, in_use);
    drop(first);
    harness.store().unwrap();
}

#[tokio::test]
async fn only_the_file_owner_can_read_the_secret() {
    use std::os::unix::fs::PermissionsExt as _;
    let harness = Harness::new();
    let secret = harness.store().unwrap().reconnection_secret().unwrap();
    let path = harness.path().join("reconnection-secret");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(
        harness.store().unwrap().reconnection_secret().unwrap(),
        secret
    );
    assert_ne!(
        Harness::new()
            .store()
            .unwrap()
            .reconnection_secret()
            .unwrap(),
        secret
    );
    std::fs::write(&path, b"short").unwrap();
    let error = harness.store().unwrap().reconnection_secret().unwrap_err();
    assert!(
        matches!(error.cause, StoreErrorCause::Damaged { .. }),
        "{error}"
    );
}
