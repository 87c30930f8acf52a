//! `oncewire log` for a cluster. While gateways are running, logs can be read, but `new-epoch` and `remove`
//! work only on lost hubs. Those are hubs whose logs have lost records (R12), so no gateway serves them.

use anyhow::{anyhow, bail};
use futures_util::stream::TryStreamExt;
use indicatif::{HumanBytes, HumanCount};
use oncewire::config::Config;
use oncewire::gateway::nats_settings;
use oncewire::store::{NatsStore, Store};
use oncewire_protocol::wire::HubName;

use super::fold::{read_to_end, verify_hub};
use super::record_kinds::KindCounts;
use super::{NEW_EPOCH_MESSAGE, Operation};
use crate::failure::{Failure, print, usage_failure};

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
            Operation::Verify => verify(&store, hub).await,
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
    let mut record_count = 0;
    let end = read_to_end(&log, first, |_, record| {
        record_count += 1;
        kinds.add(&record);
    })
    .await?;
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

/// Reads all of a hub's records, folds its log, and reads its backlogs. Returns a summary line.
async fn verify(store: &NatsStore, hub: &HubName) -> anyhow::Result<String> {
    let log = store.open(hub).await?;
    let first = log.bounds().await?.first;
    let mut records = 0;
    read_to_end(&log, first, |_, _| records += 1).await?;
    let (sessions, losses) = verify_hub(hub, &log).await?;
    if !losses.is_empty() {
        bail!("{}", losses.join("\n  "));
    }
    Ok(format!(
        "{} records, {} sessions: ok",
        HumanCount(records),
        HumanCount(sessions)
    ))
}
