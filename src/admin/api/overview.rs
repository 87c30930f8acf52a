//! The overview endpoint: totals, hubs and gateways. It reads running counters and queries no shard.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use oncewire_protocol::log::Time;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::answers::{Hub, List, Node, Overview, Sample};
use super::lists::ROWS_MAX;
use crate::admin::Health;
use crate::engine::{HubCounts, Meter, NodeReport, Throughput};

/// Number of throughput samples kept, one per second.
const SAMPLES_MAX: usize = 120;

pub(super) struct Observer {
    health: Health,
    started: Instant,
    history: Mutex<VecDeque<Sample>>,
    by_hub: Mutex<BTreeMap<HubName, (Meter, Throughput)>>,
}

pub(super) async fn answer(State(observer): State<Arc<Observer>>) -> Json<Overview> {
    Json(observer.overview())
}

impl Observer {
    pub(super) fn new(health: Health) -> Self {
        Self { health, started: Instant::now(), history: Mutex::default(), by_hub: Mutex::default() }
    }

    /// Takes a sample every second while an admin key is configured.
    pub(super) async fn run(self: Arc<Self>) {
        let mut meter = Meter::default();
        loop {
            if self.health.engine.current().get().admin_key.is_some() {
                self.take_sample(&mut meter);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    fn take_sample(&self, meter: &mut Meter) {
        let (engine, now) = (&self.health.engine, Time(self.started.elapsed().as_millis() as u64));
        let (hubs, measures) = (engine.counts(), &engine.counters().measures);
        let own = meter.read(now, measures.messages_in.get(), measures.messages_out.get());
        self.history.lock().truncate(SAMPLES_MAX - 1);
        self.history.lock().push_front(self.with_others(&hubs, own));
        let mut by_hub = self.by_hub.lock();
        let before = std::mem::take(&mut *by_hub);
        for HubCounts { hub, messages_in, messages_out, .. } in hubs {
            let (mut meter, _) = before.get(&hub).copied().unwrap_or_default();
            let throughput = meter.read(now, messages_in, messages_out);
            by_hub.insert(hub, (meter, throughput));
        }
    }

    /// Returns this gateway's figures plus those reported by the other gateways in the cluster.
    fn with_others(&self, hubs: &[HubCounts], own: Throughput) -> Sample {
        let mut sum = sample(hubs.iter().map(|hub| hub.sockets as u64).sum(), own);
        let name = self.name();
        for other in self.nodes().filter(|node| Some(&node.name) != name.as_ref()) {
            sum.sockets += other.now.sockets;
            sum.in_per_second += other.now.in_per_second;
            sum.out_per_second += other.now.out_per_second;
        }
        sum
    }

    fn overview(&self) -> Overview {
        let engine = &self.health.engine;
        let hubs = engine.counts();
        let history: Vec<_> = self.history.lock().iter().rev().copied().collect();
        let sockets = self.with_others(&hubs, Throughput::default()).sockets;
        Overview {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: self.name(),
            health: self.health.status().to_owned(),
            uptime_seconds: self.started.elapsed().as_secs(),
            memory_bytes: engine.memory_budget().used_bytes() as u64,
            memory_bytes_max: engine.current().get().message_memory_bytes_max,
            sessions: hubs.iter().map(|hub| hub.sessions as u64).sum(),
            now: Sample { sockets, ..history.last().copied().unwrap_or_default() },
            history,
            hubs: self.hubs(hubs),
            nodes: self.nodes().collect(),
        }
    }

    fn hubs(&self, mut served: Vec<HubCounts>) -> List<Hub> {
        served.sort_by_key(|hub| Reverse(hub.sessions));
        let damaged = self.health.engine.damaged_hubs();
        let total = damaged.len() + served.len();
        let damaged =
            damaged.iter().map(|name| Hub { name: name.to_string(), is_damaged: true, ..Hub::default() });
        let by_hub = self.by_hub.lock();
        let served = served.iter().map(|counts| Hub {
            name: counts.hub.to_string(),
            sessions: counts.sessions as u64,
            now: sample(
                counts.sockets as u64,
                by_hub.get(&counts.hub).map(|(_, throughput)| *throughput).unwrap_or_default(),
            ),
            is_damaged: false,
        });
        List { total, is_complete: true, rows: damaged.chain(served).take(ROWS_MAX).collect() }
    }

    fn name(&self) -> Option<String> {
        self.health.engine.node_counts().map(|node| node.name.to_string())
    }

    fn nodes(&self) -> impl Iterator<Item = Node> {
        self.health.engine.nodes().into_iter().map(node)
    }
}

fn node(NodeReport { name, status, throughput, is_silent }: NodeReport) -> Node {
    let (name, version) = (name.to_string(), status.version);
    if is_silent {
        let health = if status.health == "stopping" { "stopped" } else { "silent" };
        return Node { name, version, health: health.to_owned(), ..Node::default() };
    }
    Node {
        name,
        version,
        health: status.health,
        sessions: status.held,
        now: sample(status.sockets, throughput),
        lag_records: status.lag_records,
        clock_skew_ms: status.clock_skew_ms,
    }
}

fn sample(sockets: u64, Throughput { messages_in, messages_out }: Throughput) -> Sample {
    Sample { sockets, in_per_second: messages_in.round(), out_per_second: messages_out.round() }
}
