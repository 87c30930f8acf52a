//! `oncewire log` for a cluster. While gateways are running, logs can be read, but a hub's log can be changed
//! only if it has lost history.

use std::sync::Arc;

use futures_util::stream::{StreamExt, TryStreamExt};
use indicatif::{HumanBytes, HumanCount};
use oncewire::config::Config;
use oncewire::engine::{hub_settings, restore};
use oncewire::gateway::nats_settings;
use oncewire::store::{Log, NatsStore, Store};
use oncewire_protocol::hub::{CheckpointBounds, Restored, Shard};
use oncewire_protocol::log::{BootId, Offset, Record};
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::HubName;

use crate::failure::{Failure, print, runtime_failure};
use crate::fold_check::fold;
use crate::progress;
use crate::record_kinds::Kinds;

/// Timeout for the next batch of records. `Log::tail` has no timeout of its own.
const READ_WAIT: std::time::Duration = std::time::Duration::from_secs(60);

/// The operation to run on each hub.
#[derive(Clone, Copy)]
pub enum Work {
    /// Summarises the hub's contents.
    Inspect,
    /// Folds the hub's log as at gateway startup.
    Verify,
    /// Removes the hub and prints this message. The next session recreates the hub in a new epoch.
    Remove(&'static str),
}

/// Runs `work` on the hub `only`, or on all hubs.
#[tokio::main(flavor = "current_thread")]
pub async fn run(config: &Config, only: Option<&HubName>, work: Work) -> Result<(), Failure> {
    let refuse = |text: String| Err(Failure::Runtime(anyhow::anyhow!(text)));
    let store = NatsStore::observe(nats_settings(config)).await.map_err(runtime_failure)?;
    let mut hubs = store.hubs().await.map_err(runtime_failure)?;
    hubs.retain(|hub| only.is_none_or(|only| hub == only));
    if hubs.is_empty() {
        return only.map_or_else(
            || print("there is no hub"),
            |hub| refuse(format!("there is no hub {hub} in NATS")),
        );
    }
    if matches!(work, Work::Remove(_)) && store.has_gateways().await && !are_lost(&store, &hubs).await {
        let message = "a gateway is connected to this cluster: stop all gateways first, or name a hub that \
                       has lost history with --hub";
        return refuse(message.to_owned());
    }
    let mut failures = 0;
    for hub in &hubs {
        let outcome = match work {
            Work::Inspect => inspect(&store, hub).await,
            Work::Verify => verify(&store, config, hub).await,
            Work::Remove(done) => store.remove(hub).await.map(|()| done.to_owned()).map_err(Into::into),
        };
        failures += usize::from(outcome.is_err());
        print(&format!("hub {hub}: {}", outcome.unwrap_or_else(|error| format!("failed: {error}"))))?;
        store.close_hub(hub, Default::default()).await.map_err(runtime_failure)?;
    }
    if failures > 0 { refuse(format!("hubs that failed: {failures}")) } else { Ok(()) }
}

/// Returns true if all these hubs have lost history, so that no gateway can serve them.
async fn are_lost(store: &NatsStore, hubs: &[HubName]) -> bool {
    for hub in hubs {
        if !store.open(hub).await.is_err_and(|error| error.is_lost()) {
            return false;
        }
    }
    true
}

async fn inspect(store: &NatsStore, hub: &HubName) -> anyhow::Result<String> {
    let log = store.open(hub).await?;
    let parts = log.load_all("").try_concat().await?;
    let (first, mut kinds) = (log.bounds().await?.first, Kinds::default());
    let (records, end) = read(&*log, first, |_, record| kinds.count(&record)).await?;
    Ok(format!(
        "ok\n  epoch {:032x}\n  checkpoints: {}, {}\n  records: {}{kinds}\n  offsets {} to before {}",
        log.epoch().await?.0,
        HumanCount(parts.len() as u64),
        HumanBytes(parts.iter().map(|(_, part)| part.bytes.len() as u64).sum()),
        HumanCount(records),
        first.0,
        end.0
    ))
}

async fn verify(store: &NatsStore, config: &Config, hub: &HubName) -> anyhow::Result<String> {
    let (log, budget) = (store.open(hub).await?, Arc::new(MemoryBudget::new(usize::MAX)));
    let Restored { mut shards, applied, .. } =
        restore(&*log, &hub_settings(config, hub), 1, BootId(0), &budget, CheckpointBounds::default())
            .await?;
    // Read all retained records. If the fold needs earlier ones, the tail fails.
    let needed = applied.map_or(Offset(0), |applied| Offset(applied.0 + 1));
    let (records, _) = read(&*log, needed.min(log.bounds().await?.first), |offset, record| {
        if offset >= needed {
            fold(&mut shards, offset, &record);
        }
    })
    .await?;
    let sessions: usize = shards.iter().map(Shard::sessions).sum();
    Ok(format!("{} records, {} sessions: ok", HumanCount(records), HumanCount(sessions as u64)))
}

/// Reads from `from` to at least the current end of the log. Returns the record count and the next offset.
async fn read(
    log: &dyn Log,
    from: Offset,
    mut each: impl FnMut(Offset, Arc<Record>),
) -> anyhow::Result<(u64, Offset)> {
    let (end, mut tail, mut next, mut records) = (log.end_now().await?, log.tail(from), from, 0);
    let progress = progress::bar("reading", end.0.saturating_sub(from.0));
    while next < end {
        progress.set_position(next.0 - from.0);
        let portion = tokio::time::timeout(READ_WAIT, tail.next()).await.ok().flatten();
        for (offset, record) in portion.ok_or_else(|| anyhow::anyhow!("NATS stopped answering"))?? {
            (next, records) = (Offset(offset.0 + 1), records + 1);
            each(offset, record);
        }
    }
    Ok((records, next))
}
