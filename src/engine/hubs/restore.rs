//! Restores a hub from its checkpoints, ready to fold the rest of its log.

use std::sync::Arc;

use futures_util::stream::StreamExt;
use oncewire_core::hub::{
    CheckpointConfig, CheckpointLoader, HubConfig, MessageResolver, RestoredHub,
};
use oncewire_core::log::{BootId, CheckpointError};
use oncewire_core::session::MemoryBudget;

use crate::engine::HubUnavailable;
use crate::store::{BlockingPool, LogReader, StoreError};

/// Restores a hub to the state in its checkpoints. For most messages in outboxes, a checkpoint stores only
/// the offset, so those messages are read from the log. `limits` sets the frequency and size of the hub's
/// future checkpoints. The steps that can take seconds with many sessions run in `pool`.
///
/// # Errors
/// Fails if the log can't be read or the checkpoints do not match it.
pub async fn restore(
    log: &dyn LogReader,
    config: &HubConfig,
    boot: BootId,
    budget: &Arc<MemoryBudget>,
    limits: CheckpointConfig,
    pool: &BlockingPool,
) -> Result<RestoredHub, HubUnavailable> {
    let resolver = read_checkpoints(log, config, boot, budget, pool).await?;
    fill_outboxes(log, resolver, limits, pool, || {}).await
}

/// The first step of [`restore`], which reads nothing from the log's records.
pub async fn read_checkpoints(
    log: &dyn LogReader,
    config: &HubConfig,
    boot: BootId,
    budget: &Arc<MemoryBudget>,
    pool: &BlockingPool,
) -> Result<MessageResolver, HubUnavailable> {
    let mut loader = CheckpointLoader::default();
    let mut checkpoints = log.checkpoints();
    while let Some(batch) = checkpoints.next().await {
        for (key, checkpoint) in batch? {
            loader.load(&key, checkpoint.covered_offset, checkpoint.bytes)?;
        }
    }
    let config = config.clone();
    let budget = Arc::clone(budget);
    let end = log.end_offset().await?;
    run_blocking(pool, move || {
        loader.into_resolver(&config, boot, &budget, end)
    })
    .await
}

/// The second step of [`restore`], which reads the outboxes' messages from the log. Calls `on_progress` after each page
/// of records.
pub async fn fill_outboxes(
    log: &dyn LogReader,
    mut resolver: MessageResolver,
    limits: CheckpointConfig,
    pool: &BlockingPool,
    on_progress: impl Fn(),
) -> Result<RestoredHub, HubUnavailable> {
    read_missing_messages(log, &mut resolver, on_progress).await?;
    run_blocking(pool, move || resolver.finish(limits)).await
}

/// Passes records to the resolver until it has all messages, or one of them can't be found any more.
async fn read_missing_messages(
    log: &dyn LogReader,
    resolver: &mut MessageResolver,
    on_progress: impl Fn(),
) -> Result<(), StoreError> {
    let Some(first) = resolver.first_missing_offset() else {
        return Ok(());
    };
    let mut pages = log.records(first);
    while let Some(page) = pages.next().await {
        let page = match page {
            Ok(page) => page,
            Err(error) => {
                // A hole matters only if it had one of the messages.
                match error.hole().zip(resolver.first_missing_offset()) {
                    Some((hole, missing)) if hole.end <= missing => pages = log.records(missing),
                    Some(_) | None => return Err(error),
                }
                continue;
            }
        };
        on_progress();
        for (offset, record) in page {
            resolver.read(offset, &record);
            if resolver
                .first_missing_offset()
                .is_none_or(|missing| missing <= offset)
            {
                return Ok(());
            }
        }
    }
    Ok(())
}

async fn run_blocking<T: Send + 'static>(
    pool: &BlockingPool,
    work: impl FnOnce() -> Result<T, CheckpointError> + Send + 'static,
) -> Result<T, HubUnavailable> {
    let result = pool.run(work).await;
    Ok(result.map_err(|_| HubUnavailable::Starting)??)
}
