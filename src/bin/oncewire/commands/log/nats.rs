//! `oncewire log` for a cluster. While gateways are running, logs can be read, but `repair` and `remove` work only on
//! lost hubs. Those are hubs whose logs have lost records (R12), so no gateway serves them.

use anyhow::anyhow;
use futures_util::stream::TryStreamExt;
use indicatif::{HumanBytes, HumanCount};
use oncewire::config::Config;
use oncewire::gateway::nats_settings;
use oncewire::store::{NatsStore, Store};
use oncewire_protocol::wire::HubName;

use super::fold::{read_to_end, verify_stream};
use super::nats_repair::require_out_of_use;
use super::record_kinds::KindCounts;
use super::{Operation, nats_repair};
use crate::failure::{Failure, print};

/// Runs `operation` on the hub `hub_filter`, or on all hubs.
pub(super) async fn run(
    config: &Config,
    hub_filter: Option<&HubName>,
    operation: Operation,
) -> Result<(), Failure> {
    let store = NatsStore::connect_as_tool(nats_settings(config)).await?;
    let mut hubs = store.hubs().await?;
    hubs.retain(|hub| hub_filter.is_none_or(|hub_filter| hub == hub_filter));
    if hubs.is_empty() {
        let Some(hub) = hub_filter else {
            return print("there are no hubs");
        };
        return Err(anyhow!("there is no hub {hub} in NATS").into());
    }
    let mut failures = 0;
    for hub in &hubs {
        let outcome = match operation {
            Operation::Inspect => inspect(&store, hub).await,
            Operation::Verify => verify_stream(&store, hub).await,
            Operation::Repair(options) => {
                return nats_repair::run(config, store, &hubs, options).await;
            }
            Operation::Remove => remove(&store, hub).await,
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

async fn remove(store: &NatsStore, hub: &HubName) -> anyhow::Result<String> {
    require_out_of_use(store, hub).await?;
    store.remove(hub).await?;
    Ok("removed".to_owned())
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
