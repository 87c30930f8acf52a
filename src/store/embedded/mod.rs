//! The embedded store, which keeps each hub's log on local disk, or in memory if the hub's durability is
//! `memory`.
//!
//! It manages files, commits and durability. The meaning of records is left to `oncewire_core`. On disk,
//! durability `sync` syncs each commit, whereas `os` only hands it to the operating system. All hubs
//! share a few threads, and hubs that commit at the same time share one sync. See `log/committer.rs`.
//!
//! # Layout
//!
//! ```text
//! DATA-DIR/
//!   lock                          locked by the process that uses the directory; empty, except in a backup
//!   format                        text: the version of this layout, and the hubs of a backup; see `format.rs`
//!   copying                       marks a backup in progress, which is unusable until `format` exists
//!   restoring                     JSON: the hubs that a restore has taken out of service; see `restore.rs`
//!   control                       the control socket of a running gateway
//!   self-signed*.pem              the gateway's own certificate; the store only copies it to backups
//!   reconnection-secret           32 random bytes, readable only by the file's owner
//!   reconnection-secret.sha256    the secret's digest, 32 bytes
//!   ballast                       zeros; shrinks when the volume is full, see `space.rs`
//!   journal-0, journal-1          copies of recent batches whose segments may be unsynced; see `journal/mod.rs`
//!   damaged/TIME/                 the files that a repair has replaced; see `repair.rs`
//!   high-water/HUB.mark           the bounds of the hub's log; the layout is in `log/high_water.rs`
//!   hubs/HUB/                     one directory per hub, named in lower case
//!     meta                        epoch and checkpoints, see `meta.rs`; `removed` while the hub is being removed
//!     definitions                 a second copy of the rules, subscriptions and revocations; see `definitions.rs`
//!     00000000000000000000.seg    the segment that starts at offset 0; see `segments.rs`
//!     00000000000000070000.seg    the segment that starts at offset 70,000
//!     pages/ID                    one page of a subscription, exactly as the core encoded it; see `pages.rs`
//! ```
//!
//! The journal, `meta`, `definitions` and the segments are append-only files of checksummed frames, as drawn in `frames.rs`.
//! Files that must never be seen half written are created with a `.tmp` suffix, synced and then renamed.
//! Leftover temporary files are removed. Files that are not part of the store are ignored with a warning.
//! A symbolic link in the place of a file or directory is an error.
//!
//! # Failures
//!
//! | Failure | Result |
//! |---|---|
//! | the process is killed | an unfinished frame is cut off; nothing that was acknowledged is lost |
//! | the power fails | with durability `sync`, the journal is replayed, and nothing that was acknowledged is lost. With `os`, the changed kernel boot id is detected and the hub starts in a new epoch (R12), with only its rules, subscriptions and revocations |
//! | the log or `meta` ends before its high-water mark | [`StoreErrorCause::HistoryLost`], until the hub is repaired or removed, unless the fold needs nothing that is missing |
//! | the journal is damaged or missing | if the machine has also restarted, `HistoryLost` for each hub that was open |
//! | the journal can't be replayed into a segment | that hub stays closed; the others sync their own segments |
//! | the disk is full | publishes fail and are certainly not stored; reads, checkpoints, acks and session ends continue |
//! | a write fails for another reason | the frame is cut off again, so that the outcome is certain |
//! | the journal can't be written or synced | the segments are synced instead |
//! | `definitions` is damaged or missing, or can't be written | the next start or checkpoint writes it again |
//! | a page can't be written or synced | that write fails, and nothing else |
//! | records are damaged or missing | reads of them fail with `Trimmed` or `Hole`, and all others can be read. The log continues in a new segment. It can't be opened if its last segment has a hole after the checkpoint |
//! | another sync fails | the state on disk is unknown, so the log accepts no more writes ([`StoreError::is_fatal`]) |

mod backup;
mod backup_writer;
mod boot_id;
mod definitions;
mod directory;
mod disk;
mod errors;
mod findings;
mod format;
mod frames;
mod journal;
mod log;
mod meta;
mod offline;
mod offline_log;
mod pages;
mod pool;
mod record_batch;
mod repair;
mod restore;
mod segments;
mod space;
mod zeros;

pub use backup::HubBackupOutcome;
pub use backup_writer::BackupWriter;
pub use directory::{CONTROL_SOCKET, DIRECTORY_VERSION, HUBS_DIRECTORY, check_directory_version};
pub use disk::sync_duration_histogram;
pub use offline::{HubReport, OfflineStore, ScanItem, SegmentReport, has_hubs, remove_hub};
pub use offline_log::OfflineLog;
pub use repair::RepairedHub;
pub use restore::DiskRestore;
pub use space::{RepairSpace, disk_usage};

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::hub::{StoragePressure, StoreSpace};
use oncewire_core::log::Time;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::error::{Result, definite};
use super::{Log, MemoryStore, Store, StoreErrorCause};
use crate::config::Durability;
use backup::Backup;
use boot_id::kernel_boot_id;
use directory::{DAMAGED_DIRECTORY, DataDirectory};
use disk::{Disk, SystemDisk};
use journal::Journal;
use log::EmbeddedLog;
use log::appender::SegmentLimits;
use log::committer::Workers;
use log::files::{FileOptions, discard_hub};
use meta::{StoredMeta, WriteCache};
use space::SpaceTracker;

/// A store that keeps the hubs' logs in a local data directory.
pub struct EmbeddedStore {
    directory: Arc<DataDirectory>,
    space: Arc<SpaceTracker>,
    workers: Arc<Workers>,
    /// This run of the machine, and the journal.
    cache: WriteCache,
    environment: Environment,
    durability: Box<dyn Fn(&HubName) -> Durability + Send + Sync>,
    /// The logs of the hubs whose durability is `memory`.
    memory: Arc<MemoryStore>,
    /// The hubs that are open, or are about to be opened, closed, removed or backed up.
    slots: Mutex<HashMap<HubName, Arc<Slot>>>,
    is_closed: Arc<AtomicBool>,
    /// Held during a backup, so that only one runs at a time.
    backup_lock: Mutex<()>,
}

/// The store's entry for one hub: its log, if that is open, and the lock for opening and closing it.
#[derive(Default)]
struct Slot {
    /// Held while the hub is being opened, closed, removed or backed up.
    lifecycle_lock: Arc<tokio::sync::Mutex<()>>,
    log: Mutex<Option<OpenLog>>,
}

#[derive(Clone)]
enum OpenLog {
    Disk(Arc<EmbeddedLog>),
    Memory(Arc<dyn Log>),
}

/// The store's system dependencies and limits, grouped so that tests can replace them.
#[derive(Debug, Clone)]
struct Environment {
    disk: Arc<dyn Disk>,
    /// Returns the disk for a backup's directory.
    backup_disk: fn(&Self, &Path) -> Arc<dyn Disk>,
    /// The kernel's boot id, which changes when the machine restarts.
    boot_id: Option<String>,
    limits: SegmentLimits,
    journal_file_bytes_max: u64,
    compaction_slack_bytes: u64,
}

impl Environment {
    /// Returns the real environment of the data directory `path`.
    fn at(path: &Path) -> Self {
        Self {
            disk: Arc::new(SystemDisk::new(path)),
            backup_disk: |_, target| Arc::new(SystemDisk::new(target)),
            boot_id: kernel_boot_id(),
            limits: SegmentLimits::default(),
            journal_file_bytes_max: journal::FILE_BYTES_MAX,
            compaction_slack_bytes: meta::COMPACTION_SLACK_BYTES,
        }
    }
}

impl EmbeddedStore {
    /// Opens and exclusively locks a data directory, creating it if necessary. `durability` returns the
    /// durability setting of each hub.
    ///
    /// # Errors
    /// Fails if the directory is in use by another process, is not writable or has an unknown version, or if
    /// the journal cannot be read.
    pub fn open(
        path: &Path,
        durability: impl Fn(&HubName) -> Durability + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::open_with_environment(path, Environment::at(path), durability)
    }

    fn open_with_environment(
        path: &Path,
        environment: Environment,
        durability: impl Fn(&HubName) -> Durability + Send + Sync + 'static,
    ) -> Result<Self> {
        let directory = Arc::new(DataDirectory::open(path, Arc::clone(&environment.disk))?);
        directory.raise_version()?;
        directory.warn_about_unknown_files()?;
        directory.unlist_complete_hubs()?;
        let space = Arc::new(SpaceTracker::new(Arc::clone(&environment.disk), path));
        let journal = Journal::open(&directory, &space, environment.journal_file_bytes_max)?;
        let cache = WriteCache {
            boot_id: environment.boot_id.clone(),
            journal_id: journal.as_ref().map(|journal| journal.id),
        };
        Ok(Self {
            workers: Arc::new(Workers::start(Arc::clone(&directory), journal)?),
            directory,
            space,
            cache,
            environment,
            durability: Box::new(durability),
            memory: Arc::default(),
            slots: Mutex::default(),
            is_closed: Arc::default(),
            backup_lock: Mutex::default(),
        })
    }

    /// Checks that this system supports a durability.
    ///
    /// # Errors
    /// Fails for [`Durability::Os`] if the kernel has no boot id to distinguish a killed process from a power
    /// failure.
    pub fn check_durability(&self, durability: Durability) -> Result<()> {
        if durability == Durability::Os && self.environment.boot_id.is_none() {
            let detail = "durability = \"os\" needs the kernel's boot id to tell a crash from a power \
                        failure, and this system has none. Use durability = \"sync\"";
            return Err(definite(StoreErrorCause::Misconfigured(detail.to_owned())));
        }
        Ok(())
    }

    /// Backs up the data directory to `target` while its hubs are in use. `target` must be empty or not
    /// exist. `on_hub_done` receives each hub's result. A hub is left out without a result if it is only in
    /// memory. Blocks the calling thread; set
    /// `is_cancelled` to cancel.
    ///
    /// # Errors
    /// Fails on an I/O error, an unsuitable target or cancellation, or if another backup is running. The
    /// partial backup is removed.
    pub fn back_up(
        &self,
        target: &Path,
        is_cancelled: &AtomicBool,
        on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<()> {
        let Some(_backup_guard) = self.backup_lock.try_lock() else {
            return Err(definite(StoreErrorCause::BackupInProgress));
        };
        let backup = Backup {
            disk: (self.environment.backup_disk)(&self.environment, target),
            source: &self.directory,
            target,
            is_cancelled,
            cache: &self.cache,
        };
        let copy_hub = |hub: &HubName| {
            let slot = self.slot(hub);
            // Keep the hub from being opened, closed or removed during its backup.
            let guard = slot.lifecycle_lock.blocking_lock();
            let log = slot.log.lock().clone();
            let copied = match log {
                Some(OpenLog::Disk(log)) => backup.copy_open_hub(hub, &log).map(Some),
                _ if self.directory.has_hub(hub)? => {
                    let replayed = self.workers.finish_replay(hub);
                    replayed.and_then(|()| backup.copy_closed_hub(hub))
                }
                _ => Ok(None),
            };
            drop(guard);
            self.remove_slot_if_unused(hub, slot);
            copied
        };
        backup.run(copy_hub, on_hub_done)
    }

    fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        self.workers.queues.run_blocking(work)
    }

    fn slot(&self, hub: &HubName) -> Arc<Slot> {
        Arc::clone(self.slots.lock().entry(hub.clone()).or_default())
    }

    /// Returns the open logs that are on disk.
    fn open_logs(&self) -> Vec<Arc<EmbeddedLog>> {
        let slots: Vec<_> = self.slots.lock().values().cloned().collect();
        let logs = slots
            .into_iter()
            .filter_map(|slot| match &*slot.log.lock() {
                Some(OpenLog::Disk(log)) => Some(Arc::clone(log)),
                _ => None,
            });
        logs.collect()
    }

    /// Removes the slot of a hub that is not open, unless another task is using the slot. An unused slot has
    /// two references: the one in `slots`, and the argument.
    fn remove_slot_if_unused(&self, hub: &HubName, slot: Arc<Slot>) {
        let mut slots = self.slots.lock();
        if slot.log.lock().is_none() && Arc::strong_count(&slot) == 2 {
            slots.remove(hub);
        }
    }

    /// Runs blocking `work` on a hub's slot under its lifecycle lock. The blocking task owns the lock, so
    /// cancelling the caller does not release it early. Afterwards removes the slot if it is unused.
    async fn with_slot(
        &self,
        hub: HubName,
        work: impl FnOnce(&Slot) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let slot = self.slot(&hub);
        let guard = Arc::clone(&slot.lifecycle_lock).lock_owned().await;
        let task_slot = Arc::clone(&slot);
        let locked_work = move || {
            let _guard = guard;
            work(&task_slot)
        };
        let result = self.run_blocking(locked_work).await;
        self.remove_slot_if_unused(&hub, slot);
        result
    }

    /// Returns the hub's log, opening or creating it if necessary. Opening a hub whose durability is `memory`
    /// discards any log that it has on disk.
    async fn open_log(&self, hub: &HubName, slot: Arc<Slot>) -> Result<OpenLog> {
        let guard = Arc::clone(&slot.lifecycle_lock).lock_owned().await;
        if let Some(log) = slot.log.lock().clone() {
            return Ok(log);
        }
        self.directory.check_in_service(hub)?;
        let durability = (self.durability)(hub);
        self.check_durability(durability)?;
        let directory = Arc::clone(&self.directory);
        let options = FileOptions {
            sync_enabled: durability == Durability::Sync,
            cache: self.cache.clone(),
            compaction_slack_bytes: self.environment.compaction_slack_bytes,
            space: Arc::clone(&self.space),
        };
        let limits = self.environment.limits;
        let workers = Arc::clone(&self.workers);
        let is_closed = Arc::clone(&self.is_closed);
        let memory_log = if durability == Durability::Memory {
            Some(self.memory.open(hub).await?)
        } else {
            None
        };
        let hub = hub.clone();
        let open = move || {
            if is_closed.load(Ordering::SeqCst) {
                return Err(definite(StoreErrorCause::Closed));
            }
            let log = match memory_log {
                Some(log) => {
                    if directory.has_hub(&hub)? {
                        discard_hub(&directory, &hub, &options.space)?;
                    }
                    OpenLog::Memory(log)
                }
                None => {
                    let log = EmbeddedLog::open(&directory, &hub, &options, limits, workers)?;
                    OpenLog::Disk(Arc::new(log))
                }
            };
            *slot.log.lock() = Some(log.clone());
            // Check again now that the log is in its slot: a concurrent `close` of the store either finds the
            // log there, or has already set `is_closed`.
            if is_closed.load(Ordering::SeqCst) {
                slot.close(None)?;
                return Err(definite(StoreErrorCause::Closed));
            }
            // The blocking task owns the lock, so cancelling the caller cannot let a second writer in.
            drop(guard);
            Ok(log)
        };
        self.run_blocking(open).await
    }
}

impl Slot {
    /// Closes the log, if it is open and on disk. See [`EmbeddedLog::close`].
    fn close(&self, empty_since: Option<Time>) -> Result<()> {
        let log = self
            .log
            .lock()
            .take_if(|log| matches!(log, OpenLog::Disk(_)));
        if let Some(OpenLog::Disk(log)) = log {
            log.close(empty_since)
        } else {
            Ok(())
        }
    }
}

impl Store for EmbeddedStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>>> {
        let hub = hub.clone();
        async move {
            let slot = self.slot(&hub);
            let open_result = self.open_log(&hub, Arc::clone(&slot)).await;
            self.remove_slot_if_unused(&hub, slot);
            Ok(match open_result? {
                OpenLog::Disk(log) => log as Arc<dyn Log>,
                OpenLog::Memory(log) => log,
            })
        }
        .boxed()
    }

    fn close_hub(&self, hub: &HubName, empty_since: Time) -> BoxFuture<'_, Result<()>> {
        self.with_slot(hub.clone(), move |slot| slot.close(Some(empty_since)))
            .boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool>> {
        let directory = Arc::clone(&self.directory);
        let hub = hub.clone();
        async move {
            Ok(self.memory.exists(&hub).await?
                || self.run_blocking(move || directory.has_hub(&hub)).await?)
        }
        .boxed()
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32]>> {
        let directory = Arc::clone(&self.directory);
        self.run_blocking(move || directory.secret())
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<()>> {
        let memory = Arc::clone(&self.memory);
        let directory = Arc::clone(&self.directory);
        let name = hub.clone();
        let remove = move |slot: &Slot| {
            memory.remove_log(&name);
            slot.close(None)?;
            *slot.log.lock() = None;
            directory.remove_hub(&name)
        };
        self.with_slot(hub.clone(), remove).boxed()
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>>> {
        let directory = Arc::clone(&self.directory);
        self.run_blocking(move || directory.hubs())
    }

    fn closed_hubs(&self) -> BoxFuture<'_, Result<HashSet<HubName>>> {
        let directory = Arc::clone(&self.directory);
        self.run_blocking(move || {
            let mut closed = HashSet::new();
            for hub in directory.hubs()? {
                let meta = StoredMeta::read(&**directory.disk(), &directory.hub_path(&hub));
                if meta.is_ok_and(|meta| meta.state.is_closed_as_empty()) {
                    closed.insert(hub);
                }
            }
            Ok(closed)
        })
    }

    fn check_space(&self) -> BoxFuture<'_, StoragePressure> {
        let space = Arc::clone(&self.space);
        async move {
            let pressure = self
                .run_blocking(move || Ok(space.check()))
                .await
                .unwrap_or_default();
            if pressure != StoragePressure::Normal {
                for log in self.open_logs() {
                    log.seal_if_due();
                }
            }
            pressure
        }
        .boxed()
    }

    fn space(&self) -> Option<Arc<StoreSpace>> {
        Some(self.space.account())
    }

    fn damaged_directory(&self) -> Option<PathBuf> {
        Some(self.directory.path().join(DAMAGED_DIRECTORY))
    }

    fn wait_until_writable(&self) -> BoxFuture<'_, ()> {
        // There is no such file, but Linux waits for a frozen volume before it looks. The store's own threads are
        // not used, because waiting behind hubs that are being opened is no fault of the volume.
        let path = self.directory.path().join("write-probe");
        let removal = tokio::task::spawn_blocking(move || std::fs::remove_file(path));
        removal.map(drop).boxed()
    }

    fn capacity_bytes(&self) -> u64 {
        self.space.volume_bytes()
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        self.is_closed.store(true, Ordering::SeqCst);
        let logs = self.open_logs();
        let workers = Arc::clone(&self.workers);
        self.run_blocking(move || {
            // Close every log, even after a failure, and report the first error.
            let results: Vec<_> = logs.iter().map(|log| log.close(None)).collect();
            workers.empty_journal();
            results.into_iter().collect()
        })
    }
}

#[cfg(test)]
mod tests;
