//! `oncewire log` for a cluster. While gateways are running, logs can be read, but `repair` and `remove` work only on
//! lost hubs. Those are hubs whose logs have lost records (R12), so no gateway serves them.

use anyhow::{anyhow, bail};
use futures_util::stream::TryStreamExt;
use indicatif::{HumanBytes, HumanCount};
use oncewire::config::Config;
use oncewire::engine::HubUnavailable;
use oncewire::gateway::nats_settings;
use oncewire::store::{NatsStore, Store, StoreError};
use oncewire_protocol::wire::HubName;

use super::fold::{read_to_end, verify_hub};
use super::record_kinds::KindCounts;
use super::{Operation, RepairOptions};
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
            Operation::Verify => verify(&store, hub).await,
            Operation::Repair(options) => repair(&store, hub, options).await,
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

/// Empties a hub that is damaged or restored, if `options` allow that. Returns a summary line.
async fn repair(
    store: &NatsStore,
    hub: &HubName,
    options: RepairOptions,
) -> anyhow::Result<String> {
    let reason = if options.is_restored {
        "it is restored".to_owned()
    } else {
        match verify(store, hub).await {
            Ok(_) => return Ok("not damaged".to_owned()),
            Err(error) if is_damage(&error) => error.to_string(),
            Err(error) => return Err(error),
        }
    };
    if !options.may_discard {
        bail!(
            "{reason}\n  On NATS, the only repair is to empty the hub, with its sessions, messages and subscriptions. \
             Add --discard to do that"
        );
    }
    if options.is_dry_run {
        return Ok(format!("would be emptied: {reason}"));
    }
    // A gateway creates the hub again, in a new epoch, when a client next connects to it.
    remove(store, hub).await?;
    Ok("empty, in a new epoch; earlier sessions can't resume".to_owned())
}

/// Returns true if an error of `verify` means that no gateway can start the hub, whatever its version. A subscription's
/// lost messages don't count: a purge gives them up without emptying the hub.
fn is_damage(error: &anyhow::Error) -> bool {
    let cause = match error.downcast_ref::<StoreError>() {
        Some(error) => Some(HubUnavailable::from(error.clone())),
        None => error.downcast_ref::<HubUnavailable>().cloned(),
    };
    cause.is_some_and(|cause| cause.is_permanent() && !cause.is_newer_version())
}

/// Removes a hub, unless a gateway may be serving it.
async fn remove(store: &NatsStore, hub: &HubName) -> anyhow::Result<()> {
    if store.has_gateways().await && !has_lost_history(store, hub).await {
        bail!(
            "a gateway is connected to this cluster, and the hub has not lost history: stop all gateways first"
        );
    }
    Ok(store.remove(hub).await?)
}

async fn has_lost_history(store: &NatsStore, hub: &HubName) -> bool {
    let opened = store.open(hub).await;
    opened.is_err_and(|error| error.is_history_lost())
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
