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
use oncewire::store::{
    Cluster, ClusterReport, NatsStore, ProbeResult, Store, StoreError, StreamReport,
};
use oncewire_core::cluster::{HEARTBEAT_INTERVAL_MS, LAG_MS_MAX};
use oncewire_core::log::{Body, ClusterRecord, HealthStatus, NodeName, NodeStatus};

use super::table::format_table;
use crate::args::ClusterArgs;
use crate::failure::{Failure, print, usage_failure};
use crate::process::block_on;

/// Time spent collecting heartbeats. A healthy gateway sends at least two in this time.
const COLLECT_DURATION: Duration = Duration::from_millis(HEARTBEAT_INTERVAL_MS * 5 / 2);

type GatewayStatuses = BTreeMap<NodeName, NodeStatus>;

/// The subcommands of `cluster`.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Show the cluster's gateways, its NATS streams and any problems. The exit code is 1 if there are
    /// problems.
    Status(ClusterArgs),
}

/// Prints the cluster's status. Fails if there are any problems.
pub fn run(ClusterCommand::Status(args): &ClusterCommand) -> Result<(), Failure> {
    let config = args.load_config().map_err(usage_failure)?;
    let (gateways, report) = block_on(fetch_status(&config))?;
    let mut problems = report.problems.clone();
    problems.extend(find_problems(&gateways, report.full_reason.as_deref()));
    print(&format_status(
        &config.nats_prefix,
        &gateways,
        &report,
        &problems,
    ))?;
    if problems.is_empty() {
        Ok(())
    } else {
        Err(Failure::ExitCode(1))
    }
}

/// Returns each gateway's latest status, and a report on the NATS servers and streams.
async fn fetch_status(config: &Config) -> anyhow::Result<(GatewayStatuses, ClusterReport)> {
    let store = NatsStore::connect_as_tool(nats_settings(config)).await?;
    let cluster = store
        .cluster()
        .ok_or_else(|| anyhow::anyhow!("this store has no cluster"))?;
    Ok(tokio::try_join!(
        collect_heartbeats(&*cluster),
        cluster.report()
    )?)
}

/// Returns the latest status of each gateway that sends a heartbeat during the next `COLLECT_DURATION`. A gateway
/// that is behind sends fewer, so its last one counts for as long as it is connected.
async fn collect_heartbeats(cluster: &dyn Cluster) -> Result<GatewayStatuses, StoreError> {
    let log = cluster.log();
    let end = log.fetch_end().await?;
    let mut tail = log
        .tail(end)
        .take_until(Box::pin(tokio::time::sleep(COLLECT_DURATION)));
    let mut earlier = BTreeMap::new();
    for (boot, heartbeat) in cluster.recent_heartbeats().await? {
        earlier.insert(heartbeat.node, (boot, heartbeat.status));
    }
    let mut gateways = GatewayStatuses::new();
    while let Some(batch) = tail.next().await {
        for (_, record) in batch? {
            if let Body::Cluster(ClusterRecord::Heartbeat(heartbeat)) = &record.body {
                earlier.remove(&heartbeat.node);
                gateways.insert(heartbeat.node.clone(), heartbeat.status.clone());
            }
        }
    }
    for (name, (boot, status)) in earlier {
        let is_behind = status.lag_ms > LAG_MS_MAX;
        if is_behind && cluster.probe(boot).await != ProbeResult::NoResponders {
            gateways.insert(name, status);
        }
    }
    Ok(gateways)
}

/// Returns a message for each problem that the gateways' heartbeats show. `exceeded_limit` describes the NATS
/// storage limit that was reached, if any, which is reported as a problem too.
fn find_problems(gateways: &GatewayStatuses, exceeded_limit: Option<&str>) -> Vec<String> {
    let mut problems = Vec::new();
    let any_gateway_is = |health| gateways.values().any(|status| status.health == health);
    if exceeded_limit.is_some() || any_gateway_is(HealthStatus::Full) {
        let limit = exceeded_limit.unwrap_or("the gateways' logs name the limit");
        problems.push(format!(
            "storage is full, and publishes are refused until the logs are trimmed: {limit}"
        ));
    } else if ![
        HealthStatus::Ready,
        HealthStatus::Damaged,
        HealthStatus::Degraded,
        HealthStatus::Lagging,
    ]
    .into_iter()
    .any(any_gateway_is)
    {
        let problem = "no gateway is ready: start one, or check the logs of the running ones. \
                       Heartbeats also stop without a quorum of NATS servers";
        problems.push(problem.to_owned());
    }
    let mut unresponsive_gateways: BTreeSet<_> = gateways
        .values()
        .flat_map(|status| &status.silent_peers)
        .collect();
    for (name, status) in gateways {
        if status.health == HealthStatus::Lagging {
            unresponsive_gateways.remove(&name.to_string());
            problems.push(format!(
                "gateway {name} is lagging, now by {}: check its CPU, its connection to NATS, and NATS",
                format_lag(status)
            ));
        }
    }
    for name in unresponsive_gateways {
        problems.push(format!(
            "gateway {name} has stopped sending heartbeats, and is about to be declared gone: check its machine and its connection to NATS"
        ));
    }
    let mut gateways_by_secret = BTreeMap::<_, Vec<_>>::new();
    for (name, status) in gateways {
        let names = gateways_by_secret
            .entry(status.secret_fingerprint)
            .or_default();
        names.push(name.as_str());
    }
    if gateways_by_secret.len() > 1 {
        let mut gateway_groups: Vec<_> = gateways_by_secret
            .values()
            .map(|names| names.join(", "))
            .collect();
        gateway_groups.sort_unstable();
        problems.push(format!(
            "sessions can't move between ({}): give all gateways the same reconnection_secret, or none, and restart them",
            gateway_groups.join(") and (")
        ));
    }
    for (name, status) in gateways {
        if status.clock_skew_ms.unsigned_abs() > CLOCK_SKEW_MS_WARNING {
            problems.push(format!(
                "the clock of gateway {name} is {} off: run NTP there and on the NATS servers",
                format_clock_skew(status)
            ));
        }
        if status.health == HealthStatus::Damaged {
            problems.push(format!(
                "gateway {name} can't start a hub: see its log for details"
            ));
        }
        if status.health == HealthStatus::Degraded {
            problems.push(format!(
                "a subscription has lost messages or is stalled: the health check on the admin listener of gateway {name} names it"
            ));
        }
        for difference in &status.rules_differences {
            problems.push(format!(
                "the rules in the log differ from those of gateway {name}, in {difference}"
            ));
        }
    }
    problems
}

fn format_status(
    prefix: &str,
    gateways: &GatewayStatuses,
    report: &ClusterReport,
    problems: &[String],
) -> String {
    let ClusterReport {
        server, version, ..
    } = report;
    let mut sections = vec![format!(
        "Cluster \"{prefix}\", seen through NATS server {server} ({version})"
    )];
    if !gateways.is_empty() {
        let header = [
            "GATEWAY", "HEALTH", "VERSION", "HUBS LED", "SOCKETS", "SESSIONS", "MOVING", "LAG",
            "CLOCK",
        ];
        sections.push(format_table(header, gateways.iter().map(gateway_row)));
    }
    let orphans: u64 = gateways.values().map(|status| status.orphans).sum();
    if orphans > 0 {
        sections.push(format!(
            "Sessions that lost their gateway and are waiting for their clients: {}",
            HumanCount(orphans)
        ));
    }
    let header = ["STREAM", "LEADER", "FOLLOWERS", "MESSAGES", "SIZE"];
    sections.push(format_table(header, report.streams.iter().map(stream_row)));
    sections.push(match problems {
        [] => "No problems found.".to_owned(),
        _ => format!("Problems:\n  - {}", problems.join("\n  - ")),
    });
    sections.join("\n\n")
}

fn gateway_row((name, status): (&NodeName, &NodeStatus)) -> [String; 9] {
    let count = |count| HumanCount(count).to_string();
    [
        name.to_string(),
        status.health.as_str().to_owned(),
        status.version.clone(),
        format!("{} of {}", status.hubs_led, status.hubs),
        count(status.sockets),
        count(status.held_sessions),
        count(status.awaiting_handoff),
        format_lag(status),
        format_clock_skew(status),
    ]
}

fn format_lag(status: &NodeStatus) -> String {
    format!("{:.1} s", status.lag_ms as f64 / 1000.0)
}

fn format_clock_skew(status: &NodeStatus) -> String {
    format!("{:+.1} s", status.clock_skew_ms as f64 / 1000.0)
}

fn stream_row(stream: &StreamReport) -> [String; 5] {
    let mut followers = Vec::new();
    for replica in &stream.replicas {
        let note = if replica.is_offline {
            " (down)"
        } else if !replica.is_current {
            " (behind)"
        } else {
            ""
        };
        followers.push(format!("{}{note}", replica.name));
    }
    if followers.is_empty() {
        followers.push("none".to_owned());
    }
    let size = match stream.bytes_max {
        Some(bytes_max) => format!("{} of {}", HumanBytes(stream.bytes), HumanBytes(bytes_max)),
        None => HumanBytes(stream.bytes).to_string(),
    };
    [
        stream.name.clone(),
        stream.leader.as_deref().unwrap_or("none").to_owned(),
        followers.join(", "),
        HumanCount(stream.messages).to_string(),
        size,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gateway_fault_is_one_problem_and_a_rolling_restart_is_no_problem() {
        let with_health = |health| NodeStatus {
            health,
            ..NodeStatus::default()
        };
        for (status, expected) in [
            (with_health(HealthStatus::Stopping), None),
            (with_health(HealthStatus::Full), Some("storage is full")),
            (
                with_health(HealthStatus::Damaged),
                Some("b can't start a hub"),
            ),
            (
                NodeStatus {
                    clock_skew_ms: -2_000,
                    lag_ms: 9_000,
                    ..with_health(HealthStatus::Starting)
                },
                None,
            ),
            (
                NodeStatus {
                    clock_skew_ms: -2_100,
                    ..with_health(HealthStatus::Ready)
                },
                Some("b is -2.1 s off"),
            ),
            (
                NodeStatus {
                    lag_ms: 3_000,
                    silent_peers: vec!["b".to_owned()],
                    ..with_health(HealthStatus::Lagging)
                },
                Some("b is lagging, now by 3.0 s"),
            ),
            (
                NodeStatus {
                    silent_peers: vec!["c".to_owned()],
                    ..with_health(HealthStatus::Ready)
                },
                Some("c has stopped sending heartbeats"),
            ),
        ] {
            let gateways = [("a", with_health(HealthStatus::Ready)), ("b", status)]
                .map(|(name, status)| (NodeName::new(name).unwrap(), status));
            let problems = find_problems(&gateways.into(), None);
            assert_eq!(problems.len(), expected.iter().len(), "{problems:?}");
            assert!(
                expected.is_none_or(|expected| problems[0].contains(expected)),
                "{problems:?}"
            );
        }
    }
}
