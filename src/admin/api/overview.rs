//! The overview endpoint: totals, hubs and gateways. It only reads counters that are always kept up to date,
//! and queries no hub.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use oncewire_core::log::{HealthStatus, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::lists::ROWS_MAX;
use super::responses::{Hub, List, Node, Overview, Sample};
use crate::admin::Health;
use crate::engine::{HubCounts, NodeReport, Throughput, ThroughputMeter};

/// Number of throughput samples kept, one per second.
const SAMPLES_MAX: usize = 120;

/// Samples sockets and throughput once a second, and builds the overview.
pub(super) struct Sampler {
    /// Gives access to the gateway's health status and to its engine, which runs the hubs.
    health: Health,
    started_at: Instant,
    /// The recent samples, newest first.
    history: Mutex<VecDeque<Sample>>,
    /// Each hub's throughput on this gateway: the meter that computes it, and its latest value.
    by_hub: Mutex<BTreeMap<HubName, (ThroughputMeter, Throughput)>>,
}

/// Handles `GET /admin/api/overview`.
pub(super) async fn show(State(sampler): State<Arc<Sampler>>) -> Json<Overview> {
    Json(sampler.overview())
}

impl Sampler {
    pub(super) fn new(health: Health) -> Self {
        Self {
            health,
            started_at: Instant::now(),
            history: Mutex::default(),
            by_hub: Mutex::default(),
        }
    }

    /// Takes a sample every second, but skips it while no admin key is configured. Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        let mut meter = ThroughputMeter::default();
        loop {
            let config = self.health.engine.current_config();
            if config.get().admin_key.is_some() {
                self.take_sample(&mut meter);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Adds a sample of the whole cluster to `history`, dropping the oldest if it is full, and updates
    /// `by_hub`. `meter` computes this gateway's throughput over all hubs from the message counts at the
    /// previous call, so the caller must pass the same one each time.
    fn take_sample(&self, meter: &mut ThroughputMeter) {
        let engine = &self.health.engine;
        let now = Time(self.started_at.elapsed().as_millis() as u64);
        let hubs = engine.hub_counts();
        let metrics = &engine.counters().metrics;
        let local_throughput =
            meter.update(now, metrics.messages_in.get(), metrics.messages_out.get());
        self.history.lock().truncate(SAMPLES_MAX - 1);
        self.history
            .lock()
            .push_front(self.cluster_sample(&hubs, local_throughput));
        let mut by_hub = self.by_hub.lock();
        let previous = std::mem::take(&mut *by_hub);
        for counts in hubs {
            let (mut meter, _) = previous.get(&counts.hub).copied().unwrap_or_default();
            let throughput = meter.update(now, counts.messages_in, counts.messages_out);
            by_hub.insert(counts.hub, (meter, throughput));
        }
    }

    /// Returns this gateway's sockets and throughput plus those reported by the other gateways in the
    /// cluster.
    fn cluster_sample(&self, hubs: &[HubCounts], local_throughput: Throughput) -> Sample {
        let mut sum = sample(
            hubs.iter().map(|hub| hub.sockets as u64).sum(),
            local_throughput,
        );
        let local_name = self.node_name();
        for other_node in self.nodes() {
            if Some(&other_node.name) == local_name.as_ref() {
                continue;
            }
            sum.sockets += other_node.current.sockets;
            sum.in_per_second += other_node.current.in_per_second;
            sum.out_per_second += other_node.current.out_per_second;
        }
        sum
    }

    fn overview(&self) -> Overview {
        let engine = &self.health.engine;
        let hubs = engine.hub_counts();
        let history: Vec<_> = self.history.lock().iter().rev().copied().collect();
        let sockets = self.cluster_sample(&hubs, Throughput::default()).sockets;
        Overview {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: self.node_name(),
            health: self.health.status().as_str(),
            lag_seconds: engine.lag().as_secs_f64(),
            uptime_seconds: self.started_at.elapsed().as_secs(),
            memory_bytes: engine.memory_budget().used_bytes() as u64,
            memory_bytes_max: engine.current_config().get().message_memory_bytes_max,
            sessions: hubs.iter().map(|hub| hub.sessions as u64).sum(),
            current: Sample {
                sockets,
                ..history.last().copied().unwrap_or_default()
            },
            history,
            hubs: self.hub_list(hubs),
            nodes: self.nodes().collect(),
        }
    }

    /// Lists up to `ROWS_MAX` hubs: the damaged ones, and then the healthy ones with the most sessions.
    fn hub_list(&self, mut healthy: Vec<HubCounts>) -> List<Hub> {
        healthy.sort_by_key(|hub| Reverse(hub.sessions));
        let damaged = self.health.engine.damaged_hubs();
        let total = damaged.len() + healthy.len();
        let damaged = damaged.iter().map(|name| Hub {
            name: name.to_string(),
            is_damaged: true,
            ..Hub::default()
        });
        let by_hub = self.by_hub.lock();
        let healthy = healthy.iter().map(|counts| {
            let (_, throughput) = by_hub.get(&counts.hub).copied().unwrap_or_default();
            let current = sample(counts.sockets as u64, throughput);
            Hub {
                name: counts.hub.to_string(),
                sessions: counts.sessions as u64,
                current,
                is_damaged: false,
            }
        });
        List {
            total,
            is_complete: true,
            rows: damaged.chain(healthy).take(ROWS_MAX).collect(),
        }
    }

    fn node_name(&self) -> Option<String> {
        self.health
            .engine
            .local_status()
            .map(|node| node.name.to_string())
    }

    /// Returns a row for each gateway of the cluster, or none without a cluster.
    fn nodes(&self) -> impl Iterator<Item = Node> {
        self.health.engine.nodes().into_iter().map(node_row)
    }
}

/// Converts the last status that a gateway has reported to a row of the overview. For a gateway whose
/// heartbeats have ceased, all counts are 0.
fn node_row(report: NodeReport) -> Node {
    let NodeReport {
        name,
        status,
        throughput,
        is_silent,
    } = report;
    let name = name.to_string();
    let version = status.version;
    if is_silent {
        let health = if status.health == HealthStatus::Stopping {
            "stopped"
        } else {
            "unresponsive"
        };
        return Node {
            name,
            version,
            health,
            ..Node::default()
        };
    }
    Node {
        name,
        version,
        health: status.health.as_str(),
        sessions: status.held_sessions,
        current: sample(status.sockets, throughput),
        lag_seconds: status.lag_ms as f64 / 1000.0,
        clock_skew_ms: status.clock_skew_ms,
    }
}

fn sample(sockets: u64, throughput: Throughput) -> Sample {
    Sample {
        sockets,
        in_per_second: throughput.messages_in.round(),
        out_per_second: throughput.messages_out.round(),
    }
}
