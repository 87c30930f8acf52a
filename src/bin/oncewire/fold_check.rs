//! Restores a hub from its checkpoints and folds its log as at gateway startup, without serving the hub.

use std::ops::Range;
use std::sync::Arc;

use indicatif::ProgressBar;
use oncewire::config::Config;
use oncewire::engine::hub_settings;
use oncewire::store::{Found, OfflineStore};
use oncewire_protocol::hub::{CheckpointBounds, Input, Resolving, Restored, Restoring, Shard};
use oncewire_protocol::log::{BootId, CheckpointError, Offset, Record};
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::HubName;

/// Number of times [`sessions_after_fold`] reads a hub's files. Each pass advances the progress bar by their
/// size.
pub const FOLD_READS: u64 = 2;

/// Returns the number of sessions after the fold. `log` is the range of stored offsets.
///
/// # Errors
/// Fails if the gateway could not start from the checkpoints: one is unreadable, the log starts after them,
/// or a message that a session needs is neither in the log nor copied into a checkpoint.
pub fn sessions_after_fold(
    store: &OfflineStore,
    name: &HubName,
    log: Range<Offset>,
    progress: &ProgressBar,
) -> anyhow::Result<usize> {
    let Range { start: first, end } = log;
    let mut parts = Parts::Loading(Box::default());
    let mut outcome = Ok(());
    store.read(name, |found| {
        let step = match found {
            Found::Checkpoint(key, checkpoint) => parts.load(key, checkpoint.covers, checkpoint.bytes),
            Found::Record(offset, record) => parts.read(name, end, offset, &record),
            Found::Progress(bytes) => return progress.inc(bytes),
        };
        if outcome.is_ok() {
            outcome = step;
        }
    });
    outcome?;
    let Restored { shards, applied, .. } = parts.resolving(name, end)?.finish(CheckpointBounds::default())?;
    let from = applied.map_or(0, |applied| applied.0 + 1);
    anyhow::ensure!(first.0 <= from, "they need the log from offset {from}, but it begins at {}", first.0);
    let mut shards = shards;
    store.read(name, |found| match found {
        Found::Record(offset, record) if Some(offset) > applied => {
            fold(&mut shards, offset, &Arc::from(record))
        }
        Found::Progress(bytes) => progress.inc(bytes),
        Found::Record(..) | Found::Checkpoint(..) => {}
    });
    Ok(shards.iter().map(Shard::sessions).sum())
}

/// Folds one record into each shard.
pub fn fold(shards: &mut [Shard], offset: Offset, record: &Arc<Record>) {
    for shard in shards {
        shard.handle(record.time, Input::Records(vec![(offset, Arc::clone(record))]));
        while shard.has_waiting() {
            shard.handle(record.time, Input::GoOn);
        }
    }
}

/// The state of a restore. The store yields all checkpoints first (`Loading`), then the records
/// (`Resolving`).
enum Parts {
    Loading(Box<Restoring>),
    Resolving(Box<Resolving>),
    /// An error has been returned.
    Failed,
}

impl Parts {
    fn load(&mut self, key: &str, covers: Offset, bytes: bytes::Bytes) -> Result<(), CheckpointError> {
        match self {
            Self::Loading(restoring) => restoring.load(key, covers, bytes),
            Self::Resolving(_) | Self::Failed => Ok(()),
        }
    }

    fn read(
        &mut self,
        name: &HubName,
        end: Offset,
        offset: Offset,
        record: &Record,
    ) -> Result<(), CheckpointError> {
        let mut resolving = match std::mem::replace(self, Self::Failed) {
            Self::Failed => return Ok(()),
            parts => parts.resolving(name, end)?,
        };
        resolving.read(offset, record);
        *self = Self::Resolving(Box::new(resolving));
        Ok(())
    }

    fn resolving(self, name: &HubName, end: Offset) -> Result<Resolving, CheckpointError> {
        let restoring = match self {
            Self::Resolving(resolving) => return Ok(*resolving),
            Self::Loading(restoring) => *restoring,
            Self::Failed => Restoring::default(),
        };
        // The default settings suffice, because a fold enforces no limits (R5).
        let settings = hub_settings(&Config::default(), name);
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        restoring.resolve(&settings, 1, BootId(0), &budget, end)
    }
}
