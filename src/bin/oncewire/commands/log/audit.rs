//! `oncewire log audit`: folds the log of each stored hub, and prints its delivery audit.

use std::path::Path;

use anyhow::anyhow;
use oncewire::config::Config;
use oncewire::engine::DeliveryAudit;
use oncewire::gateway::nats_settings;
use oncewire::store::{NatsStore, OfflineStore, ScanItem, Store};
use oncewire_core::hub::{Hub, SubscriptionStatus};
use oncewire_protocol::wire::HubName;

use super::fold::fold_hub;
use super::verify::reading_bar;
use crate::failure::{Failure, print, usage_failure};
use crate::process::block_on;

/// Audits the hub `hub_filter`, or all hubs, in a data directory.
pub(super) fn on_disk(directory: &Path, hub_filter: Option<&HubName>) -> Result<(), Failure> {
    // Report a wrong directory or hub name as a usage error (exit code 2), because exit code 1 means that an
    // audit failed.
    let store = OfflineStore::open(directory).map_err(usage_failure)?;
    let hubs = store.hubs(hub_filter).map_err(usage_failure)?;
    let progress = reading_bar(&store, &hubs)?;
    let mut results = Vec::new();
    for hub in &hubs {
        let report = store.scan(hub, |item| {
            if let ScanItem::Progress(bytes) = item {
                progress.inc(bytes);
            }
        });
        let folded = match report.problems.first() {
            Some(problem) => Err(anyhow!("{problem}")),
            None => block_on(fold_hub(&store.log(hub, &report))),
        };
        results.push(progress.suspend(|| print_audit(hub, folded))?);
    }
    progress.finish_and_clear();
    finish(&results)
}

/// Audits the hub `hub_filter`, or all hubs, in a cluster.
pub(super) async fn in_nats(config: &Config, hub_filter: Option<&HubName>) -> Result<(), Failure> {
    let store = NatsStore::connect_as_tool(nats_settings(config)).await?;
    let mut hubs = store.hubs().await?;
    let mut results = Vec::new();
    hubs.retain(|hub| hub_filter.is_none_or(|hub_filter| hub == hub_filter));
    if let Some(hub) = hub_filter
        && hubs.is_empty()
    {
        return Err(usage_failure(format!("there is no hub {hub} in NATS")));
    }
    for hub in &hubs {
        let folded = match store.open(hub).await {
            Ok(log) => fold_hub(&log).await,
            Err(error) => Err(error.into()),
        };
        results.push(print_audit(hub, folded)?);
        store.close_hub(hub, Default::default()).await?;
    }
    finish(&results)
}

/// Prints the sums of a hub's delivery audit. `folded` is the result of folding the hub. Returns false if the
/// fold failed or the sums do not balance.
fn print_audit(hub: &HubName, folded: anyhow::Result<Hub>) -> Result<bool, Failure> {
    let (is_ok, text) = match folded {
        Err(error) => (false, format!("can't be read: {error}")),
        Ok(folded) => {
            let audit = DeliveryAudit::of_hub(&folded);
            let verdict = match audit.imbalance() {
                0 => "balanced".to_owned(),
                imbalance => format!("NOT balanced, by {imbalance}"),
            };
            let sums = audit.sums().map(|(name, sum)| format!("\n  {name}: {sum}"));
            let subscriptions = folded.subscriptions(None, usize::MAX, folded.time());
            let subscriptions: String = subscriptions.iter().map(format_subscription).collect();
            (
                audit.is_balanced(),
                verdict + &sums.concat() + &subscriptions,
            )
        }
    };
    print(&format!("hub {hub}: {text}")).map(|()| is_ok)
}

/// Formats a subscription's line: the messages that it has received, and what has become of them.
fn format_subscription(status: &SubscriptionStatus) -> String {
    let SubscriptionStatus {
        name,
        waiting,
        leased,
        delayed,
        dead,
        counts,
        ..
    } = status;
    format!(
        "\n  subscription {name}: received {}, waiting {waiting}, leased {leased}, delayed {delayed}, \
         dead {dead}, completed {}, replayed {}, skipped {}",
        counts.received, counts.completed, counts.replayed, counts.skipped
    )
}

/// Returns the command's result, which is a failure if any hub failed its audit. `results` has one entry per
/// hub, which is true if the hub passed.
fn finish(results: &[bool]) -> Result<(), Failure> {
    match results.iter().filter(|is_ok| !**is_ok).count() {
        0 if results.is_empty() => print("there are no hubs"),
        0 => Ok(()),
        failures => Err(anyhow!("hubs that failed the audit: {failures}").into()),
    }
}
