//! `oncewire cluster status`: collects gateway heartbeats, queries the NATS streams, and reports problems.
//!
//! It connects only to NATS, and is read-only.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::StreamExt;
use indicatif::{HumanBytes, HumanCount};
use oncewire::config::Config;
use oncewire::engine::CLOCK_SKEW_MS_WARNING;
use oncewire::gateway::nats_settings;
use oncewire::store::{ClusterReport, Log, NatsStore, Store, StoreError, StreamReport};
use oncewire_protocol::cluster::BEAT_MS;
use oncewire_protocol::log::{Body, NodeName, NodeStatus};

use crate::cli::Cluster;
use crate::failure::{Failure, print, runtime_failure, usage};

/// Time spent collecting heartbeats. Each gateway sends at least two in this time.
const LISTEN: Duration = Duration::from_millis(BEAT_MS * 5 / 2);
/// A gateway with more unread records than this is reported as a problem.
const LAG_RECORDS_MAX: u64 = 100_000;

type Gateways = BTreeMap<NodeName, NodeStatus>;

/// Prints the cluster's status. Fails if there are any problems.
pub fn run(Cluster::Status(access): &Cluster) -> Result<(), Failure> {
    let config = access.config().map_err(usage)?;
    let runtime = crate::runtime::on_this_thread().map_err(runtime_failure)?;
    let (gateways, report) = runtime.block_on(observe(&config)).map_err(Failure::Runtime)?;
    let problems = [report.problems.clone(), problems_of(&gateways, report.full.as_deref())].concat();
    print(&text(&config.nats_prefix, &gateways, &report, &problems))?;
    if problems.is_empty() { Ok(()) } else { Err(Failure::Said(1)) }
}

async fn observe(config: &Config) -> anyhow::Result<(Gateways, ClusterReport)> {
    let store = NatsStore::observe(nats_settings(config)).await?;
    let cluster = store.cluster().ok_or_else(|| anyhow::anyhow!("this store has no cluster"))?;
    let log = cluster.log();
    Ok(tokio::try_join!(listen(&*log), cluster.report())?)
}

/// Collects heartbeats for `LISTEN`, and returns each gateway's latest status.
async fn listen(log: &dyn Log) -> Result<Gateways, StoreError> {
    let mut tail = log.tail(log.end_now().await?).take_until(Box::pin(tokio::time::sleep(LISTEN)));
    let mut gateways = Gateways::new();
    while let Some(portion) = tail.next().await {
        for (_, record) in portion? {
            if let Body::Beat(beat) = &record.body {
                gateways.insert(beat.node.clone(), beat.status.clone());
            }
        }
    }
    Ok(gateways)
}

/// Returns the problems evident from the heartbeats. `full` names the NATS limit that was reached, if any.
fn problems_of(gateways: &Gateways, full: Option<&str>) -> Vec<String> {
    let mut problems = Vec::new();
    let reported = gateways.values().any(|status| status.health == "full");
    if let Some(limit) = full.or(reported.then_some("the gateways' logs name the limit")) {
        problems
            .push(format!("storage is full, and publishes are refused until the logs are trimmed: {limit}"));
    } else if !gateways.values().any(|status| ["ready", "damaged"].contains(&status.health.as_str())) {
        problems.push("no gateway is ready: start one, or look at the logs of those that run. Without a quorum of NATS servers none can be heard".to_owned());
    }
    let missed: BTreeSet<_> = gateways.values().flat_map(|status| &status.misses).collect();
    for name in missed {
        problems.push(format!(
            "gateway {name} has stopped answering, and is about to be declared gone: check its machine and its link to NATS"
        ));
    }
    let mut by_secret = BTreeMap::<_, Vec<_>>::new();
    for (name, status) in gateways.iter().filter(|(_, status)| status.secret_fingerprint.is_some()) {
        by_secret.entry(status.secret_fingerprint).or_default().push(name.as_str());
    }
    if by_secret.len() > 1 {
        let mut sides: Vec<_> = by_secret.values().map(|names| names.join(", ")).collect();
        sides.sort_unstable();
        problems.push(format!(
            "sessions can't move between ({}): give all gateways the same reconnection_secret, or none, and restart them",
            sides.join(") and (")
        ));
    }
    for (name, status) in gateways {
        if status.clock_skew_ms.unsigned_abs() > CLOCK_SKEW_MS_WARNING {
            problems.push(format!(
                "the clock of gateway {name} is {} off: run NTP there and on the NATS servers",
                skew(status)
            ));
        }
        if status.health == "damaged" {
            problems.push(format!("gateway {name} can't start a hub: its log says which, and what to do"));
        }
        if status.lag_records > LAG_RECORDS_MAX {
            problems.push(format!(
                "gateway {name} does not keep up with the log: check its CPU and its link to NATS"
            ));
        }
    }
    problems
}

fn text(prefix: &str, gateways: &Gateways, report: &ClusterReport, problems: &[String]) -> String {
    let mut parts = vec![format!(
        "Cluster \"{prefix}\", seen through NATS server {} ({})",
        report.server, report.version
    )];
    if !gateways.is_empty() {
        let head =
            ["GATEWAY", "HEALTH", "VERSION", "HUBS LED", "SOCKETS", "SESSIONS", "MOVING", "LAG", "CLOCK"];
        parts.push(table(head, gateways.iter().map(gateway_row)));
    }
    let orphans: u64 = gateways.values().map(|status| status.orphans).sum();
    if orphans > 0 {
        parts.push(format!(
            "Sessions that lost their gateway and wait for their clients: {}",
            HumanCount(orphans)
        ));
    }
    parts.push(table(
        ["STREAM", "LEADER", "FOLLOWERS", "MESSAGES", "SIZE"],
        report.streams.iter().map(stream_row),
    ));
    parts.push(match problems {
        [] => "All is well.".to_owned(),
        _ => format!("What is wrong:\n  - {}", problems.join("\n  - ")),
    });
    parts.join("\n\n")
}

fn gateway_row((name, status): (&NodeName, &NodeStatus)) -> [String; 9] {
    let count = |count| HumanCount(count).to_string();
    [
        name.to_string(),
        status.health.clone(),
        status.version.clone(),
        format!("{} of {}", status.hubs_led, status.hubs),
        count(status.sockets),
        count(status.held),
        count(status.awaiting_release),
        count(status.lag_records),
        skew(status),
    ]
}

fn skew(status: &NodeStatus) -> String {
    format!("{:+.1} s", status.clock_skew_ms as f64 / 1000.0)
}

fn stream_row(stream: &StreamReport) -> [String; 5] {
    let followers = stream.replicas.iter().map(|replica| match (replica.is_offline, replica.is_current) {
        (true, _) => format!("{} (down)", replica.name),
        (false, false) => format!("{} (behind)", replica.name),
        (false, true) => replica.name.clone(),
    });
    let bound = stream.bytes_max.map(|bytes| format!(" of {}", HumanBytes(bytes))).unwrap_or_default();
    [
        stream.name.clone(),
        stream.leader.clone().unwrap_or_else(|| "none".to_owned()),
        followers.reduce(|all, next| format!("{all}, {next}")).unwrap_or_else(|| "none".to_owned()),
        HumanCount(stream.messages).to_string(),
        format!("{}{bound}", HumanBytes(stream.bytes)),
    ]
}

fn table<const COLUMNS: usize>(
    head: [&str; COLUMNS],
    rows: impl Iterator<Item = [String; COLUMNS]>,
) -> String {
    let rows: Vec<_> = std::iter::once(head.map(str::to_owned)).chain(rows).collect();
    let widths: [_; COLUMNS] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or_default());
    let line = |row: &[String; COLUMNS]| {
        let cells: Vec<_> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_trouble_of_a_gateway_is_one_problem_and_a_rolling_restart_is_none() {
        let with = |health: &str| NodeStatus { health: health.to_owned(), ..NodeStatus::default() };
        for (status, said) in [
            (with("stopping"), None),
            (with("full"), Some("storage is full")),
            (with("damaged"), Some("b can't start a hub")),
            (NodeStatus { clock_skew_ms: -2_000, lag_records: LAG_RECORDS_MAX, ..with("starting") }, None),
            (NodeStatus { clock_skew_ms: -2_100, ..with("ready") }, Some("b is -2.1 s off")),
            (NodeStatus { lag_records: LAG_RECORDS_MAX + 1, ..with("ready") }, Some("b does not keep up")),
            (NodeStatus { misses: vec!["c".to_owned()], ..with("ready") }, Some("c has stopped answering")),
        ] {
            let gateways = [("a", with("ready")), ("b", status)]
                .map(|(name, status)| (NodeName::new(name).unwrap(), status));
            let problems = problems_of(&gateways.into(), None);
            assert_eq!(problems.len(), said.iter().len(), "{problems:?}");
            assert!(said.is_none_or(|said| problems[0].contains(said)), "{problems:?}");
        }
    }
}
