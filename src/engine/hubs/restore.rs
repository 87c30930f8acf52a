//! Restores a hub from its checkpoints, ready to fold the rest of its log.

use std::sync::Arc;

use futures_util::stream::StreamExt;
use oncewire_protocol::hub::{CheckpointConfig, CheckpointLoader, HubConfig, RestoredHub};
use oncewire_protocol::log::{BootId, CheckpointError};
use oncewire_protocol::session::MemoryBudget;

use crate::engine::HubUnavailable;
use crate::store::Log;

/// Restores a hub to the state in its checkpoints. For most messages in outboxes, a checkpoint stores only
/// the offset, so those messages are read from the log. `limits` sets the frequency and size of the hub's
/// future checkpoints.
///
/// # Errors
/// Fails if the log can't be read or the checkpoints do not match it.
pub async fn restore(
    log: &dyn Log,
    config: &HubConfig,
    boot: BootId,
    budget: &Arc<MemoryBudget>,
    limits: CheckpointConfig,
) -> Result<RestoredHub, HubUnavailable> {
    let mut loader = CheckpointLoader::default();
    let mut checkpoints = log.load_checkpoints("");
    while let Some(batch) = checkpoints.next().await {
        for (key, checkpoint) in batch? {
            loader.load(&key, checkpoint.covered_offset, checkpoint.bytes)?;
        }
    }
    let config = config.clone();
    let budget = Arc::clone(budget);
    let end = log.fetch_end().await?;
    let mut resolver =
        run_blocking(move || loader.into_resolver(&config, boot, &budget, end)).await?;
    if let Some(first) = resolver.first_missing_offset() {
        let mut tail = log.tail(first);
        while let Some(missing_offset) = resolver.first_missing_offset() {
            let Some(batch) = tail.next().await else {
                break;
            };
            let batch = batch?;
            batch
                .iter()
                .for_each(|(offset, record)| resolver.read(*offset, record));
            let is_past_missing = batch
                .last()
                .is_some_and(|(last, _)| *last >= missing_offset);
            if is_past_missing && resolver.first_missing_offset() == Some(missing_offset) {
                // The read is already past the offset of a record that a checkpoint needs, so reading further
                // can't find that record.
                break;
            }
        }
    }
    run_blocking(move || resolver.finish(limits)).await
}

/// Runs `work` on the blocking pool. With many sessions it takes seconds, which would stall other tasks.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CheckpointError> + Send + 'static,
) -> Result<T, HubUnavailable> {
    let result = tokio::task::spawn_blocking(work).await;
    Ok(result.map_err(|_| HubUnavailable::Starting)??)
}
