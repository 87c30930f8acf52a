//! `oncewire log` for a cluster. While gateways are running, logs can be read, but `new-epoch` and `remove`
//! work only on lost hubs. Those are hubs whose logs have lost records (R12), so no gateway serves them.

use std::sync::Arc;

use anyhow::anyhow;
use futures_util::stream::{StreamExt, TryStreamExt};
use indicatif::{HumanBytes, HumanCount};
use oncewire::config::Config;
use oncewire::engine::{hub_config, restore};
use oncewire::gateway::nats_settings;
use oncewire::store::{Log, NatsStore, Store};
use oncewire_protocol::hub::{CheckpointConfig, Hub, RestoredHub};
use oncewire_protocol::log::{BootId, Offset, Record};
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::HubName;

use super::fold::fold_record;
use super::record_kinds::KindCounts;
use super::{NEW_EPOCH_MESSAGE, Operation};
use crate::failure::{Failure, print, usage_failure};
use crate::progress;

/// Maximum time to wait for more records from NATS. `Log::tail` has no timeout of its own.
const READ_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Runs `operation` on the hub `hub_filter`, or on all hubs.
pub(super) async fn run(
    config: &Config,
    hub_filter: Option<&HubName>,
    operation: Operation,
) -> Result<(), Failure> {
    if matches!(operation, Operation::NewEpoch { keep_data: true }) {
        return Err(usage_failure("--keep works only on a data directory"));
    }
    let store = NatsStore::connect_as_tool(nats_settings(config)).await?;
    let mut hubs = store.hubs().await?;
    hubs.retain(|hub| hub_filter.is_none_or(|hub_filter| hub == hub_filter));
    if hubs.is_empty() {
        let Some(hub) = hub_filter else {
            return print("there are no hubs");
        };
        return Err(anyhow!("there is no hub {hub} in NATS").into());
    }
    if operation.is_destructive()
        && store.has_gateways().await
        && !have_all_lost_history(&store, &hubs).await
    {
        let message = "a gateway is connected to this cluster: stop all gateways first, or name a hub that \
                       has lost history with --hub";
        return Err(anyhow!(message).into());
    }
    let mut failures = 0;
    for hub in &hubs {
        let outcome = match operation {
            Operation::Inspect => inspect(&store, hub).await,
            Operation::Verify => verify(&store, config, hub).await,
            // Removing the hub is enough: a gateway creates it again, in a new epoch, when a client next
            // connects to it.
            Operation::NewEpoch { .. } => remove(&store, hub)
                .await
                .map(|()| NEW_EPOCH_MESSAGE.to_owned()),
            Operation::Remove => remove(&store, hub).await.map(|()| "removed".to_owned()),
        };
        failures += usize::from(outcome.is_err());
        print(&format!(
            "hub {hub}: {}",
            outcome.unwrap_or_else(|error| format!("failed: {error}"))
        ))?;
        store.close_hub(hub, Default::default()).await?;
    }
    if failures > 0 {
        Err(anyhow!("hubs that failed: {failures}").into())
    } else {
        Ok(())
    }
}

/// Returns true if all these hubs have lost history, so that no gateway can serve them.
async fn have_all_lost_history(store: &NatsStore, hubs: &[HubName]) -> bool {
    for hub in hubs {
        if !store
            .open(hub)
            .await
            .is_err_and(|error| error.is_history_lost())
        {
            return false;
        }
    }
    true
}

async fn remove(store: &NatsStore, hub: &HubName) -> anyhow::Result<()> {
    Ok(store.remove(hub).await?)
}

/// Reads a hub, and describes its epoch, checkpoints and records.
async fn inspect(store: &NatsStore, hub: &HubName) -> anyhow::Result<String> {
    let log = store.open(hub).await?;
    let checkpoints = log.load_checkpoints("").try_concat().await?;
    let first = log.bounds().await?.first;
    let mut kinds = KindCounts::default();
    let (record_count, end) = read_to_end(&*log, first, |_, record| kinds.add(&record)).await?;
    Ok(format!(
        "ok\n  epoch {:032x}\n  checkpoints: {}, {}\n  records: {}{kinds}\n  offsets {}..{}",
        log.epoch().await?.0,
        HumanCount(checkpoints.len() as u64),
        HumanBytes(
            checkpoints
                .iter()
                .map(|(_, checkpoint)| checkpoint.bytes.len() as u64)
                .sum()
        ),
        HumanCount(record_count),
        first.0,
        end.0
    ))
}

/// Folds a hub's log. Returns a summary line.
async fn verify(store: &NatsStore, config: &Config, hub: &HubName) -> anyhow::Result<String> {
    let (folded, record_count) = fold_hub(store, config, hub).await?;
    let sessions = folded.session_count();
    Ok(format!(
        "{} records, {} sessions: ok",
        HumanCount(record_count),
        HumanCount(sessions as u64)
    ))
}

/// Restores a hub and folds its log as at gateway startup. Returns it and the number of records read.
pub(super) async fn fold_hub(
    store: &NatsStore,
    config: &Config,
    hub: &HubName,
) -> anyhow::Result<(Hub, u64)> {
    let log = store.open(hub).await?;
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    let RestoredHub {
        hub: mut folded,
        applied,
        ..
    } = restore(
        &*log,
        &hub_config(config, hub),
        BootId(0),
        &budget,
        CheckpointConfig::default(),
    )
    .await?;
    // Read all stored records to check that they are readable, but fold only those from `first_needed` on,
    // which the checkpoints don't cover. If `first_needed` has already been trimmed from the log, the read
    // starts there anyway, so that it fails and the gap is reported.
    let first_needed = applied.map_or(Offset(0), |applied| Offset(applied.0 + 1));
    let from = first_needed.min(log.bounds().await?.first);
    let (record_count, _) = read_to_end(&*log, from, |offset, record| {
        if offset >= first_needed {
            fold_record(&mut folded, offset, &record);
        }
    })
    .await?;
    Ok((folded, record_count))
}

/// Calls `on_record` for each record from `from` up to the current end of the log, and possibly for some that
/// are appended meanwhile. Returns the number of records read, and the offset after the last one.
async fn read_to_end(
    log: &dyn Log,
    from: Offset,
    mut on_record: impl FnMut(Offset, Arc<Record>),
) -> anyhow::Result<(u64, Offset)> {
    let end = log.fetch_end().await?;
    let mut tail = log.tail(from);
    let mut next_offset = from;
    let mut record_count = 0;
    let progress = progress::new_bar("reading", end.0.saturating_sub(from.0));
    while next_offset < end {
        progress.set_position(next_offset.0 - from.0);
        let batch = tokio::time::timeout(READ_TIMEOUT, tail.next())
            .await
            .ok()
            .flatten();
        for (offset, record) in batch.ok_or_else(|| anyhow!("NATS stopped responding"))?? {
            next_offset = Offset(offset.0 + 1);
            record_count += 1;
            on_record(offset, record);
        }
    }
    Ok((record_count, next_offset))
}
