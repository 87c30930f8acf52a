//! Random work on several hubs, with kills, failed syncs and power failures at any step, even during
//! recovery. See `page_cache.rs` for what survives.
//!
//! `ONCEWIRE_TEST_CRASH_CASES` sets the number of cases. A case's seed decides its work and its failures, but
//! not the order of the store's threads, so it may not repeat exactly.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use futures_util::future::join_all;
use oncewire_core::log::{CheckpointKey, LogEpoch};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::faulty_disk::{Faults, FaultyDisk};
use super::*;

const DEFAULT_CASES: u64 = 150;
/// The last one has durability `os`.
const HUBS: [&str; 4] = ["a", "b", "c", "os"];
/// The files that may drop their writes if the disk stops at their sync. The hub `os` promises nothing then.
const LOSSY_FILES: [&str; 4] = ["/hubs/a/", "/hubs/b/", "/hubs/c/", "/journal-"];
const PAGE_BYTES: u64 = 1500;

/// What a hub must and may have after a crash.
#[derive(Debug, Default)]
struct Expected {
    /// `None` until the hub has been opened, and while it starts a new epoch.
    epoch: Option<LogEpoch>,
    /// The numbers of the records that were acknowledged or read, by offset.
    records: Vec<u64>,
    /// The records of the append in flight.
    attempted_records: Vec<u64>,
    /// The highest offset that a trim was given.
    trimmed: u64,
    /// The version of the checkpoint, whose entries are always written together.
    checkpoint: u64,
    attempted_checkpoint: u64,
    /// The pages that were acknowledged and never deleted.
    pages: BTreeSet<u64>,
    /// True if the hub may instead be empty, in a new epoch.
    may_be_reset: bool,
    /// An epoch that must never come back.
    removed_epoch: Option<LogEpoch>,
    /// True from the attempt to open the hub until it is closed.
    is_open: bool,
}

/// Evidence that the cases reach what they should.
#[derive(Debug, Default)]
struct Coverage {
    lost_changes: usize,
    failed_recoveries: u64,
    journal_syncs: u64,
    acknowledged_records: u64,
}

struct Case<'a> {
    seed: u64,
    random: StdRng,
    disk: FaultyDisk,
    harness: Harness,
    hubs: [Expected; HUBS.len()],
    /// Gives each record, checkpoint and page its own number.
    last_number: u64,
    coverage: &'a mut Coverage,
}

#[tokio::test]
async fn acknowledged_writes_survive_kills_and_power_failures_at_any_step() {
    let cases = std::env::var("ONCEWIRE_TEST_CRASH_CASES");
    let cases = cases.map_or(DEFAULT_CASES, |cases| cases.parse().unwrap());
    let mut coverage = Coverage::default();
    for seed in seeds(cases) {
        Case::new(seed, &mut coverage).run().await;
    }
    println!("{cases} cases: {coverage:?}");
    assert!(coverage.lost_changes as u64 > 10 * cases, "{coverage:?}");
    assert!(coverage.failed_recoveries > cases / 4, "{coverage:?}");
    assert!(coverage.journal_syncs > 2 * cases, "{coverage:?}");
    assert!(coverage.acknowledged_records > 20 * cases, "{coverage:?}");
}

impl<'a> Case<'a> {
    fn new(seed: u64, coverage: &'a mut Coverage) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let disk = FaultyDisk::default();
        let mut harness = Harness::with_disk(disk.clone());
        let environment = &mut harness.environment;
        environment.limits.bytes_max = random.random_range(2_000..30_000);
        environment.journal_file_bytes_max = random.random_range(6_000..60_000);
        environment.compaction_slack_bytes = random.random_range(500..8_000);
        environment.boot_id = Some("first".to_owned());
        Self {
            seed,
            random,
            disk,
            harness,
            hubs: Default::default(),
            last_number: 0,
            coverage,
        }
    }

    async fn run(mut self) {
        // Most of the short lives end during recovery.
        for steps in [0..500, 0..60, 0..200] {
            self.live(steps).await;
            if self.random.random_ratio(2, 3) {
                self.reboot();
            }
        }
        self.disk.restart(Faults::default());
        let recovered = self.recover().await;
        recovered.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
    }

    /// Recovers and works until the disk stops, after a number of steps from the range.
    async fn live(&mut self, steps: std::ops::Range<u64>) {
        self.disk.restart(Faults {
            steps_left: Some(self.random.random_range(steps)),
            lossy_files: LOSSY_FILES.choose(&mut self.random).copied(),
            ..Faults::default()
        });
        let error = match self.recover().await {
            Ok((store, mut logs)) => loop {
                if let Err(error) = self.work(&store, &mut logs).await {
                    break error;
                }
            },
            Err(error) => {
                self.coverage.failed_recoveries += u64::from(self.last_number > 0);
                error
            }
        };
        let is_caused_by_disk = !error.is_damaged() && !error.is_history_lost();
        let seed = self.seed;
        assert!(
            self.disk.is_power_off() && is_caused_by_disk,
            "seed {seed}: {error}"
        );
    }

    fn reboot(&mut self) {
        self.coverage.lost_changes += self.disk.lose_unsynced(self.random.random());
        self.harness.environment.boot_id = Some(self.random.random::<u64>().to_string());
        let os_hub = &mut self.hubs[HUBS.len() - 1];
        os_hub.may_be_reset |= os_hub.is_open;
    }

    /// Opens the store and all hubs, and checks their contents.
    async fn recover(&mut self) -> Result<(EmbeddedStore, Vec<Arc<dyn Log>>)> {
        let durability = |hub: &HubName| match hub.as_str() {
            "os" => Durability::Os,
            _ => Durability::Sync,
        };
        let path = self.harness.path().join("new/data");
        let environment = self.harness.environment.clone();
        let store = EmbeddedStore::open_with_environment(&path, environment, durability)?;
        let mut logs = Vec::new();
        for hub in 0..HUBS.len() {
            logs.push(self.open(&store, hub).await?);
        }
        Ok((store, logs))
    }

    /// Opens a hub and checks its contents. Whatever it has must survive from then on, as clients may see it.
    async fn open(&mut self, store: &EmbeddedStore, hub: usize) -> Result<Arc<dyn Log>> {
        let expected = &mut self.hubs[hub];
        expected.is_open = true;
        let log = store.open(&name(hub)).await?;
        let epoch = log.epoch().await?;
        let context = format!("seed {}, hub {}: {expected:?}", self.seed, HUBS[hub]);
        assert_ne!(Some(epoch), expected.removed_epoch, "{context}");
        let Bounds { first, end } = log.bounds().await?;
        let is_empty = end == Offset(0) && log.list().await?.is_empty();
        if expected.may_be_reset && expected.epoch != Some(epoch) && is_empty {
            *expected = Expected {
                is_open: true,
                ..Expected::default()
            };
        }
        expected.may_be_reset = false;
        assert_eq!(*expected.epoch.get_or_insert(epoch), epoch, "{context}");

        assert!(
            first.0 <= expected.trimmed,
            "{context}: starts at {first:?}"
        );
        let acknowledged = expected.records.len();
        expected.records.append(&mut expected.attempted_records);
        let ends = acknowledged..=expected.records.len();
        assert!(
            ends.contains(&(end.0 as usize)),
            "{context}: ends at {end:?}"
        );
        expected.records.truncate(end.0 as usize);
        let numbers = Vec::from_iter(read_numbers(&*log).await.iter().map(|(_, number)| *number));
        assert_eq!(numbers, expected.records[first.0 as usize..], "{context}");

        let version = checkpoint_version(&*log, "one").await;
        let versions = [expected.checkpoint, expected.attempted_checkpoint];
        assert!(
            versions.contains(&version),
            "{context}: checkpoint {version}"
        );
        assert_eq!(
            checkpoint_version(&*log, second_key(hub)).await,
            version,
            "{context}"
        );
        let directory = store.directory.hub_path(&name(hub));
        if second_key(hub) == definitions::KEY_PREFIX && !self.disk.is_power_off() {
            assert_eq!(copy_version(&directory), version, "{context}");
        }
        expected.checkpoint = version;
        expected.attempted_checkpoint = version;

        let mut missing_pages = expected.pages.clone();
        for (id, bytes) in stored_pages(&*log).await {
            assert!(
                bytes == page(id.number, PAGE_BYTES).1,
                "{context}: {id} is torn"
            );
            missing_pages.remove(&id.number);
        }
        assert_eq!(missing_pages, BTreeSet::new(), "{context}");
        Ok(log)
    }

    /// Does one random thing.
    async fn work(&mut self, store: &EmbeddedStore, logs: &mut [Arc<dyn Log>]) -> Result<()> {
        let hub = self.random.random_range(0..HUBS.len());
        let log = Arc::clone(&logs[hub]);
        self.last_number += 1;
        let number = self.last_number;
        let expected = &mut self.hubs[hub];
        match self.random.random_range(0..43) {
            0..16 => self.append(logs, 0..=HUBS.len() - 1).await?,
            16..20 => self.append(logs, hub..=hub).await?,
            20..27 => {
                expected.attempted_checkpoint = number;
                let bytes = self.random.random_range(0..5000);
                let changes = vec![
                    save("one", number, bytes),
                    save(second_key(hub), number, 10),
                ];
                log.checkpoint(Offset(0), changes).await?;
                expected.checkpoint = number;
            }
            27..31 => {
                let end = expected.records.len() as u64;
                expected.trimmed = self.random.random_range(expected.trimmed..=end);
                log.trim(Offset(expected.trimmed)).await?;
            }
            31..34 => {
                log.write_pages(vec![page(number, PAGE_BYTES)]).await?;
                expected.pages.insert(number);
            }
            34 => {
                let ids = Vec::from_iter(expected.pages.pop_first().map(page_id));
                log.delete_pages(ids).await?;
            }
            35 => {
                let old_epoch = expected.epoch.take();
                log.start_epoch().await?;
                expected.removed_epoch = old_epoch;
                expected.epoch = Some(log.epoch().await?);
            }
            36..38 => {
                store.close_hub(&name(hub), Time(number)).await?;
                expected.is_open = false;
                // A failure may come while the hub is closed.
                let other = (hub + 1) % HUBS.len();
                self.append(logs, other..=other).await?;
                logs[hub] = self.open(store, hub).await?;
            }
            38..41 => {
                log.seal().await?;
                log.erase_leftovers(Offset(0)).await?;
            }
            _ => {
                expected.may_be_reset = true;
                store.remove(&name(hub)).await?;
                *expected = Expected {
                    removed_epoch: expected.epoch,
                    ..Expected::default()
                };
                logs[hub] = self.open(store, hub).await?;
            }
        }
        Ok(())
    }

    /// Appends to several hubs at once.
    async fn append(&mut self, logs: &[Arc<dyn Log>], hubs: RangeInclusive<usize>) -> Result<()> {
        let journal_syncs = self.disk.journal_sync_count();
        // The first append holds up the committer, so that the others share a round.
        self.disk.block_syncs(true);
        let mut appends = Vec::new();
        for hub in hubs.clone() {
            let mut records = Vec::new();
            for _ in 0..self.random.random_range(1..=2) {
                self.last_number += 1;
                self.hubs[hub].attempted_records.push(self.last_number);
                let bytes = self.random.random_range(8..1500);
                records.push(publish_record(self.last_number, bytes));
            }
            appends.push(logs[hub].append(records));
        }
        self.disk.block_syncs(false);
        let outcomes = join_all(appends).await;
        self.coverage.journal_syncs += self.disk.journal_sync_count() - journal_syncs;
        for (expected, outcome) in self.hubs[hubs].iter_mut().zip(&outcomes) {
            match outcome {
                Ok(()) => {
                    self.coverage.acknowledged_records += expected.attempted_records.len() as u64;
                    expected.records.append(&mut expected.attempted_records);
                }
                Err(error) if error.certainty == FailureCertainty::Definite => {
                    expected.attempted_records.clear();
                }
                Err(_) => {}
            }
        }
        outcomes.into_iter().collect()
    }
}

fn name(hub: usize) -> HubName {
    HubName::new(HUBS[hub]).unwrap()
}

/// Returns the key of a hub's second checkpoint entry. A reboot makes the hub `os` decode its definitions, so it gets none.
fn second_key(hub: usize) -> &'static str {
    match HUBS[hub] {
        "os" => "other",
        _ => definitions::KEY_PREFIX,
    }
}

/// Returns the version of the second copy of a hub's definitions, or 0 if there is none.
fn copy_version(directory: &Path) -> u64 {
    let copy = definitions::read_copy(&SystemDisk::new(directory), directory).unwrap();
    let Some(copy) = copy else { return 0 };
    copy.covered_end(CheckpointKey::Definitions).unwrap().0 - 1
}

/// Returns the version of a checkpoint entry, or 0 if there is none.
async fn checkpoint_version(log: &dyn Log, key: &str) -> u64 {
    let checkpoint = log.load(key).await.unwrap();
    checkpoint.map_or(0, |checkpoint| checkpoint.covered_offset.0)
}
