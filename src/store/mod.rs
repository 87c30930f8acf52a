//! Stores each hub's data, so that acknowledged messages and sessions can survive a restart.
//!
//! A hub writes every change to its log, as a record, before the change takes effect. A store orders and keeps those
//! records, but does not apply them. A [`Store`] opens one [`Log`] for each hub. There are three stores:
//!
//! | Store | Keeps the data | The data survives |
//! |---|---|---|
//! | [`EmbeddedStore`] | on the local disk | a crash, and by default a power failure |
//! | [`MemoryStore`] | in memory | no restart |
//! | [`NatsStore`] | in NATS JetStream, shared by several gateways | the loss of a machine, if NATS has replicas |
//!
//! The doc comments of [`Log`] are the contract. One conformance suite (`conformance.rs`) tests all stores against that
//! contract.
//!
//! # Example
//!
//! 1. A client publishes a message. The hub passes the message's record to [`Log::append`].
//! 2. The store makes the record durable. [`Log::tail`] then yields the record with its offset (its position in the
//!    log), say 1,001. Only now does the hub deliver and acknowledge the message (R3).
//! 3. Now and then, the hub saves a snapshot of its state with [`Log::checkpoint`]. Suppose that the latest snapshot
//!    covers the records up to 1,000. [`Log::trim`] can then discard those of them that the hub no longer needs.
//! 4. After a crash, the hub reads the snapshot with [`Log::load_checkpoints`]. The hub then applies the records from
//!    1,001 on. It also reads earlier records, for the messages that clients have not acknowledged.
//!
//! # Checkpoints and pages
//!
//! A snapshot is stored in parts. In this module, a [`Checkpoint`] is one such part with its own key, such as a chunk
//! (a subset) of the sessions. The parts together form a checkpoint set, which is the stored state of the hub.
//!
//! A job queue (subscription) may still need messages after the log is trimmed. Such messages are copied into pages. A
//! page is an immutable blob outside the log and the checkpoints, and is identified by a [`PageId`].
//!
//! # Exceptions
//!
//! * A failed append may have stored its records anyway. [`StoreError::certainty`] says whether that is possible.
//! * In the [`EmbeddedStore`], the setting `durability` can lower a hub's guarantee. With `os`, its data does not
//!   survive a power failure. With `memory`, its data does not survive the process.
//! * A store looks at the kind of a record or checkpoint for only three purposes. It decides which writes to accept
//!   when space is short. It tells whether a checkpoint set is complete. And it ends a file where a hub is emptied.

mod blocking;
mod checkpoint_format;
mod cluster;
#[cfg(test)]
pub(crate) mod conformance;
mod embedded;
mod error;
#[cfg(debug_assertions)]
mod fault_injection;
mod hub_list;
mod interceptor;
mod memory;
mod nats;
mod old_formats;
pub(crate) mod steps;

pub use blocking::BlockingPool;
pub use cluster::{
    Cluster, ClusterReport, ProbeResult, Relay, RelayHandler, ReplicaReport, StreamReport,
};
pub use embedded::{
    BackupWriter, CONTROL_SOCKET, DIRECTORY_VERSION, DiskRestore, EmbeddedStore, HUBS_DIRECTORY,
    HubBackupOutcome, HubReport, OfflineLog, OfflineStore, RepairSpace, RepairedHub, ScanItem,
    SegmentReport, check_directory_version, disk_usage, has_hubs, remove_hub,
    sync_duration_histogram,
};
pub use error::{StoreError, StoreErrorCause};
#[cfg(debug_assertions)]
pub use fault_injection::{FaultPlan, FaultPlanError, FaultyStore};
pub use hub_list::{RESTORE_COMMAND, RestoreState};
pub use interceptor::{Interceptor, intercept};
pub use memory::MemoryStore;
pub use nats::{
    NATS_LAYOUT_VERSION, NATS_VERSION_MIN, NatsSettings, NatsStore, Replacement, StagedHub,
    StoredHub,
};

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{self, BoxStream, StreamExt};
use oncewire_core::hub::{StoragePressure, StoreSpace};
use oncewire_core::log::{LogEpoch, Offset, PageId, Record, Time};
use oncewire_protocol::wire::HubName;
use tokio::sync::watch;

/// A storage backend that holds the logs of all hubs.
pub trait Store: Send + Sync + 'static {
    /// Opens a hub's log, creating it if needed. While the log is open and intact, further calls return the
    /// same log.
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>>;

    /// Closes the log of a hub that is not in use, and releases its threads and file descriptors. The next
    /// `open` reloads the log.
    ///
    /// Earlier appends are resolved first, and later ones are refused. `empty_since` is the time since which
    /// the hub has had no sessions and no activity; see [`Log::empty_since`]. Does nothing for an in-memory
    /// log.
    fn close_hub(&self, hub: &HubName, empty_since: Time) -> BoxFuture<'_, Result<(), StoreError>> {
        let _ = (hub, empty_since);
        ready(Ok(())).boxed()
    }

    /// Removes the log, checkpoints and pages of a hub that is not in use. Succeeds if the hub does not exist.
    ///
    /// After `Ok`, the hub never reappears by itself. After an error or a crash, the hub is unchanged or
    /// gone. In NATS it may also be partly deleted. It then counts as a lost hub, and fails to open until
    /// `remove` is called again.
    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Returns true if the hub has a log. Never creates one.
    ///
    /// Returning `false` for an existing hub would make its clients give up their sessions, so a store that
    /// is not certain must return an error (R10). If the hub belongs to another gateway set, this fails with
    /// `StoreErrorCause::OtherSet`.
    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool, StoreError>>;

    /// Returns the secret for reconnection tokens. It is random, lasts as long as the logs, and is the same
    /// for all gateways that share the store.
    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32], StoreError>>;

    /// Returns the interface to the other gateways, or `None` if the store is not shared.
    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        None
    }

    /// Lists the hubs that have a persistent log, including those from earlier runs and those created by
    /// other gateways.
    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>, StoreError>> {
        ready(Ok(Vec::new())).boxed()
    }

    /// Lists the hubs that seem not to have been opened since [`Store::close_hub`]. Writes and syncs nothing.
    ///
    /// The result is only a hint. It omits a hub that can't be read, and after a crash it may include one that was open.
    fn closed_hubs(&self) -> BoxFuture<'_, Result<HashSet<HubName>, StoreError>> {
        ready(Ok(HashSet::new())).boxed()
    }

    /// Returns how close the store is to being full. The engine calls this about once a second, so a store
    /// may also release space during the call. A store that cannot tell returns `Normal`, and counts as full
    /// only while it refuses writes.
    fn check_space(&self) -> BoxFuture<'_, StoragePressure> {
        ready(StoragePressure::Normal).boxed()
    }

    /// Returns the directory in which repairs keep the files that they replace, if the store has such a place. It may
    /// not exist.
    fn damaged_directory(&self) -> Option<PathBuf> {
        None
    }

    /// Waits for as long as a local volume holds back all writes, as a frozen one does. Changes nothing. The
    /// engine calls this a few times a second.
    fn wait_until_writable(&self) -> BoxFuture<'_, ()> {
        ready(()).boxed()
    }

    /// Returns the total size of the storage, used or free, in bytes. `u64::MAX` if it is unknown or has no
    /// limit.
    fn capacity_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Returns the account of free space that the persistent logs share, or `None` if the store keeps none. The
    /// store reports its free space there, and refuses publishes that would take what is owed to pages.
    fn space(&self) -> Option<Arc<StoreSpace>> {
        None
    }

    /// Returns the size of the largest message of a client or the application that a hub can store now, in
    /// bytes. It is below the gateway's configured limits on message size only on NATS: if `max_payload` was
    /// lowered after the gateway started, or if the hub's log is open and its stream is small.
    fn message_bytes_max(&self, _hub: &HubName) -> usize {
        usize::MAX
    }

    /// Closes all persistent logs cleanly. Earlier appends are resolved first, and later ones are refused.
    ///
    /// Appended records survive without this call, even if the store is dropped or the process is killed.
    fn close(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        ready(Ok(())).boxed()
    }
}

/// One hub's log: a totally ordered sequence of records.
pub trait Log: Send + Sync + 'static {
    /// Appends records in the given order, after those of all earlier calls.
    ///
    /// The records' offsets are not returned here, but reported by `tail`. Offsets increase strictly but may
    /// have gaps, and other writers' records may be interleaved. On `Ok`, the records are as durable as this
    /// log can make them. A crash during the call may leave any prefix of them.
    ///
    /// # Errors
    /// [`StoreError::certainty`] says whether the records may have been stored anyway. A shared log retries
    /// an uncertain attempt until it knows the outcome. It then returns `Ok`, or a `Definite` error if no
    /// attempt can have succeeded. The outcome of an append to a shared log stays uncertain only if the log
    /// itself is closed or fails.
    ///
    /// Returning `Ok` for records that were not stored would lose acknowledged messages. Returning `Definite`
    /// for records that were stored would let a retry publish them twice.
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Streams every record from `from` on, in order and in non-empty runs. New records follow as they
    /// become durable, and are visible no later than when their append returns.
    ///
    /// The stream yields an error if `from` has been trimmed.
    fn tail(&self, from: Offset) -> Tail;

    /// Like [`Log::tail`], for a reader of old records. The records that it has yet to read do not count in
    /// [`LogHealth::lag_records`].
    ///
    /// The stream ends with the first record at or after `last`, and the store reads little beyond that.
    ///
    /// Records that are lost or damaged are never skipped: the stream yields `Trimmed`, `Hole` or `Damaged`.
    fn scan(&self, from: Offset, last: Offset) -> Tail {
        end_with(self.tail(from), last)
    }

    /// Returns the log's first and end offsets, as far as this process knows them.
    fn bounds(&self) -> BoxFuture<'static, Result<Bounds, StoreError>>;

    /// Returns an up-to-date end offset. It is past every record that any process had read or successfully
    /// appended before this call.
    fn fetch_end(&self) -> BoxFuture<'static, Result<Offset, StoreError>>;

    /// Returns the approximate size of all records that the log still has, in bytes. Reads no record.
    fn stored_bytes(&self) -> BoxFuture<'static, Result<u64, StoreError>>;

    /// Returns true if other processes also append to this log.
    fn is_shared(&self) -> bool;

    /// Returns the size in bytes at which the log refuses publishes until it is trimmed, or `u64::MAX` if it
    /// has no such limit.
    fn bytes_max(&self) -> u64 {
        u64::MAX
    }

    /// Returns a receiver for the log's current health and its changes.
    fn health(&self) -> watch::Receiver<LogHealth>;

    /// Returns a receiver for the damage that has been found in the log's records and checkpoints since it was opened,
    /// oldest first. After a change, the caller must write a whole checkpoint, or the next start may fail. The list
    /// stays empty in a store whose replicas make up for damage.
    fn damage(&self) -> watch::Receiver<Vec<StoreError>> {
        watch::channel(Vec::new()).1
    }

    /// Allows the log to discard the records before `before`. An offset past the end covers all records.
    ///
    /// The log may keep some of these records. A tail from the first offset of [`Log::bounds`] still returns
    /// the ones that were kept.
    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Returns false if the log is so small that no trim would free any space.
    fn is_worth_trimming(&self) -> bool {
        true
    }

    /// Separates the records so far from later ones, so that a trim past the next record discards all of them. A store
    /// that discards only whole files starts a new file.
    fn seal(&self) -> BoxFuture<'static, Result<(), StoreError>> {
        ready(Ok(())).boxed()
    }

    /// Returns true if the store may still have the bytes of checkpoints that were replaced or deleted. In a shared log,
    /// only the set that this process writes counts.
    fn has_leftovers(&self) -> BoxFuture<'static, Result<bool, StoreError>> {
        ready(Ok(false)).boxed()
    }

    /// Discards the bytes that no read returns: replaced and deleted checkpoints, the sets before `term`, and second copies of
    /// records. Call it only after the set of `term` is complete. It changes nothing that can be read, even in a crash.
    ///
    /// # Errors
    /// Fails if there is no space for a copy of the checkpoints.
    fn erase_leftovers(&self, term: Offset) -> BoxFuture<'static, Result<(), StoreError>> {
        self.delete_checkpoints_before(term)
    }

    /// Applies changes to the checkpoints, in order and atomically. On `Ok`, they are as durable as this log
    /// can make them. After an error or a crash, either all or none are stored.
    ///
    /// The changes go into the checkpoint set of `term`, the offset from which the writer leads the hub. Each
    /// set must only ever be written by one process. A log that is not shared has a single set and ignores
    /// `term`.
    fn checkpoint(
        &self,
        term: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Deletes the checkpoint sets of all terms before `term`. Call it only after the set of `term` is
    /// complete, that is, has its hub part (`CheckpointKey::Hub`).
    fn delete_checkpoints_before(
        &self,
        term: Offset,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let _ = term;
        ready(Ok(())).boxed()
    }

    /// Streams the checkpoints whose keys start with `prefix`, sorted by key and in non-empty runs. The
    /// result is a consistent snapshot, taken between the call and the first run. Designed for hundreds of
    /// thousands of entries.
    ///
    /// A shared log reads the complete set with the highest term, or nothing if no set is complete.
    fn load_checkpoints(&self, prefix: &str) -> CheckpointStream;

    /// Stores pages, whose content is opaque to the store. An id may be written again, but only with the same
    /// content. On `Ok`, all are as durable as this log can make them. After an error or a crash, any of them
    /// may exist, each one whole.
    ///
    /// # Errors
    /// When space is short, pages are refused only after publishes, because they let the log be trimmed.
    fn write_pages(
        &self,
        pages: Vec<(PageId, Bytes)>,
    ) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Returns a page's content, which the caller must verify. Returns `None` only if it is certain that the
    /// page does not exist, because its messages then count as lost.
    fn read_page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>, StoreError>>;

    /// Returns, in no particular order, every page whose write has succeeded before the call and that is not
    /// deleted. It may list partly written ones too. Reads no content.
    fn list_pages(&self) -> BoxFuture<'static, Result<Vec<PageId>, StoreError>>;

    /// Deletes pages. Missing pages are no error. Works when the store is full.
    ///
    /// A deleted page may stay until a running backup ends, and may reappear after a crash.
    fn delete_pages(&self, ids: Vec<PageId>) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Sets up the storage for pages, so that a store that can't hold any fails before a backlog depends on it.
    /// Call it before a subscription is created or changed. Returns the size of that storage in bytes, which
    /// other logs may share, or `u64::MAX` if only [`Store::capacity_bytes`] limits it.
    fn prepare_pages(&self) -> BoxFuture<'static, Result<u64, StoreError>> {
        ready(Ok(u64::MAX)).boxed()
    }

    /// Tries to have other replicas serve the log and its checkpoints. Call it if the replicas that were read
    /// so far may be damaged. Does nothing if there is only one replica.
    fn switch_replicas(&self) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    /// Returns true if the log survives a process restart. A log that does not survive needs no checkpoints.
    fn is_persistent(&self) -> bool;

    /// Returns the log's epoch, which changes whenever the log may have lost records (R12).
    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch, StoreError>>;

    /// Returns true if the log was restored from a backup or repaired, and so may lack records that clients have seen.
    /// The caller must then end the hub's sessions, and call [`Log::start_epoch`] before it uses the log for
    /// anything else.
    fn is_backup(&self) -> bool {
        false
    }

    /// Atomically starts a new epoch, after which `is_backup` returns false. For a log that was restored from
    /// a backup, call it before issuing any reconnection token, because tokens are bound to the epoch. Does
    /// nothing in stores that have no backups.
    fn start_epoch(&self) -> BoxFuture<'static, Result<(), StoreError>> {
        ready(Ok(())).boxed()
    }

    /// Returns true if the log was created with data directory 12 or NATS layout 8. Such a log needs an `Upgraded` record
    /// before this build may use it. The answer stays the same after that record.
    fn began_in_old_format(&self) -> bool {
        false
    }

    /// Returns the `empty_since` time passed to [`Store::close_hub`], or `None` if records were appended
    /// since. Only logs on local disk keep this time; all others return `None`.
    fn empty_since(&self) -> Option<Time> {
        None
    }
}

/// The reads that restore a hub and its backlogs. Every [`Log`] offers them, and so does an [`OfflineLog`].
pub trait LogReader: Send + Sync {
    /// Returns all parts of the hub's checkpoint.
    fn checkpoints(&self) -> CheckpointStream;

    /// Returns the records from `from` on. At the end of the log, the stream may wait or end.
    fn records(&self, from: Offset) -> Tail;

    /// Like `records`, for a reader of old records: see [`Log::scan`].
    fn old_records(&self, from: Offset, last: Offset) -> Tail {
        end_with(self.records(from), last)
    }

    /// See [`Log::read_page`].
    fn page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>, StoreError>>;

    /// Returns the offset after the last record.
    fn end_offset(&self) -> BoxFuture<'static, Result<Offset, StoreError>>;
}

impl LogReader for Arc<dyn Log> {
    fn checkpoints(&self) -> CheckpointStream {
        self.load_checkpoints("")
    }

    fn records(&self, from: Offset) -> Tail {
        self.tail(from)
    }

    fn old_records(&self, from: Offset, last: Offset) -> Tail {
        self.scan(from, last)
    }

    fn page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>, StoreError>> {
        self.read_page(id)
    }

    fn end_offset(&self) -> BoxFuture<'static, Result<Offset, StoreError>> {
        self.fetch_end()
    }
}

/// A stream of a log's records, in non-empty runs.
pub type Tail = BoxStream<'static, Result<RecordRun, StoreError>>;

/// Ends `tail` with its first record at or after `last`.
fn end_with(tail: Tail, last: Offset) -> Tail {
    let next_run = move |tail: Option<Tail>| async move {
        let mut tail = tail?;
        let mut run = tail.next().await?;
        if let Ok(records) = &mut run
            && let Some(index) = records.iter().position(|(offset, _)| *offset >= last)
        {
            records.truncate(index + 1);
            return Some((run, None));
        }
        Some((run, Some(tail)))
    };
    stream::unfold(Some(tail), next_run).boxed()
}

/// A run of successive records of a log, each with its offset. The offsets may have gaps.
pub type RecordRun = Vec<(Offset, Arc<Record>)>;

/// A stream of checkpoints with their keys, in non-empty runs.
pub type CheckpointStream = BoxStream<'static, Result<Vec<(String, Checkpoint)>, StoreError>>;

/// The offset range of a log. `first` equals `end` if the log is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// The lowest offset that can still be read. No earlier record is kept.
    pub first: Offset,
    /// The offset directly after the last record, even if that record was trimmed. A starting hub has caught
    /// up once it has folded the record before this offset.
    pub end: Offset,
}

/// The connectivity and read lag of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogHealth {
    /// True if the log's storage is connected.
    pub is_connected: bool,
    /// The number of stored records that this process has not read yet, as far as it knows.
    pub lag_records: u64,
    /// An offset that a shared log is known to have reached, even if this process has not read so far yet.
    pub known_offset: Offset,
}

impl LogHealth {
    /// The health of an in-process log: connected and without lag.
    pub const LOCAL: Self = Self {
        is_connected: true,
        lag_records: 0,
        known_offset: Offset(0),
    };

    /// Returns a receiver that always holds `LOCAL`, for implementing [`Log::health`].
    pub fn local() -> watch::Receiver<Self> {
        watch::channel(Self::LOCAL).1
    }
}

/// One entry of a checkpoint set: an opaque part of the hub's state as of an offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The offset of the last record whose effect the checkpoint includes.
    pub covered_offset: Offset,
    /// The encoded content.
    pub bytes: Bytes,
}

/// A change to a log's checkpoints, with the same string keys that [`Log::load_checkpoints`] uses.
pub type CheckpointChange = oncewire_core::log::CheckpointChange<String>;
