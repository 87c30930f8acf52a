//! Restores a hub from its checkpoints and folds its log as at gateway startup, without serving the hub.

use std::ops::Range;
use std::sync::Arc;

use indicatif::ProgressBar;
use oncewire::config::Config;
use oncewire::engine::shard_config;
use oncewire::store::{OfflineStore, ScanItem};
use oncewire_protocol::hub::{
    CheckpointConfig, CheckpointLoader, Input, MessageResolver, RestoredHub, Shard,
};
use oncewire_protocol::log::{BootId, CheckpointError, Offset, Record};
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::HubName;

/// Number of times [`sessions_after_fold`] reads a hub's files. Each pass advances the progress bar by their
/// size.
pub const FOLD_PASSES: u64 = 2;

/// Returns the number of sessions after the fold. `log` is the range of stored offsets.
///
/// # Errors
/// Fails if the gateway could not start from the checkpoints: one is unreadable, the log starts after them,
/// or a message that a session needs is neither in the log nor copied into a checkpoint.
pub fn sessions_after_fold(
    store: &OfflineStore,
    hub: &HubName,
    offsets: Range<Offset>,
    progress: &ProgressBar,
) -> anyhow::Result<usize> {
    let Range { start: first, end } = offsets;
    let mut restore = RestoreState::Loading(Box::default());
    let mut outcome = Ok(());
    store.scan(hub, |item| {
        let result = match item {
            ScanItem::Checkpoint(key, checkpoint) => {
                restore.load_checkpoint(key, checkpoint.covers, checkpoint.bytes)
            }
            ScanItem::Record(offset, record) => restore.read_record(hub, end, offset, &record),
            ScanItem::Progress(bytes) => return progress.inc(bytes),
        };
        if outcome.is_ok() {
            outcome = result;
        }
    });
    outcome?;
    let RestoredHub { shards, applied, .. } =
        restore.into_resolver(hub, end)?.finish(CheckpointConfig::default())?;
    let first_needed = applied.map_or(0, |applied| applied.0 + 1);
    anyhow::ensure!(
        first.0 <= first_needed,
        "they need the log from offset {first_needed}, but it begins at {}",
        first.0
    );
    let mut shards = shards;
    store.scan(hub, |item| match item {
        ScanItem::Record(offset, record) if Some(offset) > applied => {
            fold_record(&mut shards, offset, &Arc::from(record))
        }
        ScanItem::Progress(bytes) => progress.inc(bytes),
        ScanItem::Record(..) | ScanItem::Checkpoint(..) => {}
    });
    Ok(shards.iter().map(Shard::session_count).sum())
}

/// Folds one record into each shard.
pub fn fold_record(shards: &mut [Shard], offset: Offset, record: &Arc<Record>) {
    for shard in shards {
        shard.handle(record.time, Input::Records(vec![(offset, Arc::clone(record))]));
        while shard.has_pending_records() {
            shard.handle(record.time, Input::Continue);
        }
    }
}

/// The state of a restore. The store yields all checkpoints first (`Loading`), then the records
/// (`Resolving`).
enum RestoreState {
    Loading(Box<CheckpointLoader>),
    Resolving(Box<MessageResolver>),
    /// An error has been returned.
    Failed,
}

impl RestoreState {
    fn load_checkpoint(
        &mut self,
        key: &str,
        covered_offset: Offset,
        bytes: bytes::Bytes,
    ) -> Result<(), CheckpointError> {
        match self {
            Self::Loading(loader) => loader.load(key, covered_offset, bytes),
            Self::Resolving(_) | Self::Failed => Ok(()),
        }
    }

    fn read_record(
        &mut self,
        hub: &HubName,
        end: Offset,
        offset: Offset,
        record: &Record,
    ) -> Result<(), CheckpointError> {
        let mut resolver = match std::mem::replace(self, Self::Failed) {
            Self::Failed => return Ok(()),
            restore => restore.into_resolver(hub, end)?,
        };
        resolver.read(offset, record);
        *self = Self::Resolving(Box::new(resolver));
        Ok(())
    }

    fn into_resolver(self, hub: &HubName, end: Offset) -> Result<MessageResolver, CheckpointError> {
        let loader = match self {
            Self::Resolving(resolver) => return Ok(*resolver),
            Self::Loading(loader) => *loader,
            Self::Failed => CheckpointLoader::default(),
        };
        // The default settings suffice, because a fold enforces no limits (R5).
        let settings = shard_config(&Config::default(), hub);
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        loader.into_resolver(&settings, 1, BootId(0), &budget, end)
    }
}
