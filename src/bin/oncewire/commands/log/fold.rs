//! Restores a hub from its checkpoints and folds its log as at gateway startup, without serving the hub.

use std::sync::Arc;

use indicatif::ProgressBar;
use oncewire::config::Config;
use oncewire::engine::hub_config;
use oncewire::store::{HubReport, OfflineStore, ScanItem};
use oncewire_protocol::hub::{CheckpointConfig, CheckpointLoader, Hub, Input, RestoredHub};
use oncewire_protocol::log::{BootId, CheckpointError, Offset, Record};
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::HubName;

/// Number of times [`fold_hub`] reads a hub's files. It reads them once to restore the checkpoints, and once
/// to fold the log. Each pass advances the progress bar by the size of the files.
pub const FOLD_PASSES: u64 = 2;

/// Restores a hub, folds its log, and returns it. `report` is the result of an earlier `OfflineStore::scan`
/// of the hub, and gives the offsets at which the log begins and ends.
///
/// # Errors
/// Fails if a gateway could not start from this data. That happens if a checkpoint is unreadable, if records
/// are missing between the checkpoints and the first stored record, or if a message in a session's outbox is
/// neither in the log nor copied into a checkpoint.
pub fn fold_hub(
    store: &OfflineStore,
    hub: &HubName,
    report: &HubReport,
    progress: &ProgressBar,
) -> anyhow::Result<Hub> {
    let end = report
        .segments
        .last()
        .map_or(Offset(0), |segment| segment.end);
    let RestoredHub {
        hub: mut folded,
        applied,
        ..
    } = restore(store, hub, end, progress)?;
    let first = report.segments.first().map_or(0, |segment| segment.first.0);
    let first_needed = applied.map_or(0, |applied| applied.0 + 1);
    anyhow::ensure!(
        first <= first_needed,
        "the log starts at offset {first}, but {first_needed} is needed"
    );
    store.scan(hub, |item| match item {
        ScanItem::Record(offset, record) if Some(offset) > applied => {
            fold_record(&mut folded, offset, &Arc::from(record))
        }
        ScanItem::Progress(bytes) => progress.inc(bytes),
        ScanItem::Record(..) | ScanItem::Checkpoint(..) => {}
    });
    Ok(folded)
}

/// Folds one record.
pub fn fold_record(hub: &mut Hub, offset: Offset, record: &Arc<Record>) {
    hub.handle(
        record.time,
        Input::Records(vec![(offset, Arc::clone(record))]),
    );
    while hub.has_pending_records() {
        hub.handle(record.time, Input::Continue);
    }
}

/// Restores a hub from its checkpoints. `end` is the offset after the log's last record.
///
/// For most messages in a session's outbox, a checkpoint stores only the place in the log. So this works in
/// two steps: a loader collects the checkpoints, and then becomes a resolver, which picks those messages
/// out of the log's records.
fn restore(
    store: &OfflineStore,
    hub: &HubName,
    end: Offset,
    progress: &ProgressBar,
) -> Result<RestoredHub, CheckpointError> {
    // The default configuration suffices, because applying a record enforces no configured limit (R5).
    let config = hub_config(&Config::default(), hub);
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    let into_resolver =
        |loader: CheckpointLoader| loader.into_resolver(&config, BootId(0), &budget, end);
    let mut loader = CheckpointLoader::default();
    let mut resolver = None;
    let mut outcome = Ok(());
    store.scan(hub, |item| match item {
        ScanItem::Progress(bytes) => progress.inc(bytes),
        _ if outcome.is_err() => {}
        ScanItem::Checkpoint(key, checkpoint) => {
            outcome = loader.load(key, checkpoint.covered_offset, checkpoint.bytes)
        }
        ScanItem::Record(offset, record) => {
            // The store yields all checkpoints before the first record, so at the first record the loader is
            // complete and can become the resolver.
            if let Ok(resolver) =
                resolver.get_or_insert_with(|| into_resolver(std::mem::take(&mut loader)))
            {
                resolver.read(offset, &record);
            }
        }
    });
    outcome?;
    resolver
        .unwrap_or_else(|| into_resolver(loader))?
        .finish(CheckpointConfig::default())
}
