//! The metrics endpoint, in the OpenMetrics text format that Prometheus reads.
//!
//! The response is rebuilt at most once a second. Most values are running counters; `session_counts` and `system`
//! collect the rest during a scrape.

mod cached;
mod session_counts;
mod system;

use std::cmp::Reverse;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::HubName;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::config::Config;
use crate::engine::{Engine, HubClusterCounts, HubCounts, MembershipState, NodeCounts};
use crate::store;
use crate::telemetry::{self, Counters};
use cached::CachedMetric;
use session_counts::SessionCounts;
use system::SystemMetrics;

/// The path of the metrics endpoint.
pub const METRICS_PATH: &str = "/metrics";

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Time for which a response is cached.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Maximum number of hubs with their own series. The hubs with the most sessions are chosen.
const LABELLED_HUBS_MAX: usize = 1000;

/// Returns the router for `GET` [`METRICS_PATH`].
///
/// The endpoint needs no authentication, and it exposes hub names. `data_dir` is `None` unless the store is
/// on disk.
pub fn router(engine: Engine, config: &Config, data_dir: Option<PathBuf>) -> Router {
    let metrics = Arc::new(Mutex::new(Metrics::new(engine, config, data_dir)));
    Router::new().route(METRICS_PATH, get(scrape)).with_state(metrics)
}

struct Metrics {
    engine: Engine,
    memory_bytes_max: u64,
    data_dir: Option<PathBuf>,
    session_counts: CachedMetric<SessionCounts>,
    system: CachedMetric<SystemMetrics>,
    /// The cached response and the time it was built.
    cached_response: Option<(Instant, Bytes)>,
}

impl Metrics {
    fn new(engine: Engine, config: &Config, data_dir: Option<PathBuf>) -> Self {
        Self {
            engine,
            memory_bytes_max: config.message_memory_bytes_max,
            data_dir,
            session_counts: CachedMetric::default(),
            system: CachedMetric::default(),
            cached_response: None,
        }
    }

    async fn render(&mut self) -> Result<Bytes, fmt::Error> {
        if let Some((_, text)) =
            self.cached_response.as_ref().filter(|(built_at, _)| built_at.elapsed() < CACHE_TTL)
        {
            return Ok(text.clone());
        }
        let (registry, mut text) = (self.collect().await, String::new());
        encode(&mut text, &registry)?;
        Ok(self.cached_response.insert((Instant::now(), text.into())).1.clone())
    }

    async fn collect(&mut self) -> Registry {
        let (engine, data_dir) = (&self.engine, self.data_dir.clone());
        let (session_counts, system) = tokio::join!(
            self.session_counts.get(|| tokio::spawn(SessionCounts::collect(engine.clone()))),
            self.system.get(|| tokio::task::spawn_blocking(move || SystemMetrics::read(data_dir.as_deref()))),
        );
        let mut root = Registry::default();
        if let Some(system) = system {
            system.register(&mut root);
        }
        let registry = root.sub_registry_with_prefix("oncewire");
        registry.register(
            "build",
            "The gateway's version",
            Info::new([("version", env!("CARGO_PKG_VERSION"))]),
        );
        if let Some(session_counts) = session_counts {
            session_counts.register(registry);
        }
        register_hubs(registry, engine.hub_counts(), &engine.damaged_hubs());
        let is_full = ConstGauge::new(i64::from(engine.is_storage_full()));
        registry.register("storage_full", "1 while publishes are refused for lack of storage space", is_full);
        register_counters(registry, engine.counters());
        register_memory(registry, engine.memory_budget(), self.memory_bytes_max);
        if self.data_dir.is_some() {
            registry.register(
                "sync_duration_seconds",
                "Time of each sync of a file",
                store::sync_duration_histogram().clone(),
            );
        }
        if let Some(node) = engine.node_counts() {
            register_node(registry, &node);
        }
        root
    }
}

async fn scrape(State(metrics): State<Arc<Mutex<Metrics>>>) -> Response {
    match metrics.lock().await.render().await {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE), (header::CACHE_CONTROL, "no-store")], text)
            .into_response(),
        Err(error) => {
            tracing::error!(%error, "metrics can't be written");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

type Labels = Vec<(&'static str, String)>;

fn register_hubs(registry: &mut Registry, mut hubs: Vec<HubCounts>, damaged: &[HubName]) {
    registry.register("hubs", "Hubs that can be used, open or closed", ConstGauge::new(hubs.len()));
    hubs.sort_by_key(|counts| Reverse(counts.sessions));
    hubs.truncate(LABELLED_HUBS_MAX);
    let sessions = Family::<Labels, Gauge>::default();
    let sockets = Family::<Labels, Gauge>::default();
    let duplicates = Family::<Labels, Counter>::default();
    for HubCounts {
        hub,
        sessions: session_count,
        sockets: socket_count,
        duplicate_requests: requests_repeated,
        ..
    } in &hubs
    {
        let labels = vec![("hub", hub.to_string())];
        sessions.get_or_create(&labels).set(*session_count as i64);
        sockets.get_or_create(&labels).set(*socket_count as i64);
        duplicates.get_or_create(&labels).inc_by(*requests_repeated);
    }
    let is_damaged = Family::<Labels, Gauge>::default();
    for hub in damaged.iter().take(LABELLED_HUBS_MAX) {
        is_damaged.get_or_create(&vec![("hub", hub.to_string())]).set(1);
    }
    registry.register("sessions", "Sessions, those without a socket included", sessions);
    registry.register("sockets", "Sockets that have a session", sockets);
    let help = "Requests of the application that came again and were not executed again";
    registry.register("requests_repeated", help, duplicates);
    let help = "Hubs that could not be started because what is stored of them is damaged or not readable";
    registry.register("hub_damaged", help, is_damaged);
    if hubs.iter().any(|counts| counts.cluster.is_some()) {
        register_cluster_hubs(registry, &hubs);
    }
}

fn register_counters(registry: &mut Registry, counters: &Counters) {
    for telemetry::FamilySnapshot { name, help, label, counts } in counters.families() {
        let family = Family::<Labels, Counter>::default();
        for (reason, count) in counts {
            family.get_or_create(&vec![(label, reason.to_owned())]).inc_by(count);
        }
        registry.register(name, help, family);
    }
    counters.metrics.register(registry);
    let dropped = Counter::<u64>::default();
    dropped.inc_by(telemetry::dropped_log_lines());
    let help = "Lines of the log that were not written, since standard error did not take them fast enough";
    registry.register("log_lines_dropped", help, dropped);
}

fn register_memory(registry: &mut Registry, budget: &MemoryBudget, bytes_max: u64) {
    let charged = Family::<[(&str, &str); 1], Gauge>::default();
    for (kind, bytes) in [
        ("messages", budget.used_bytes()),
        ("sessions", budget.state_bytes()),
        ("half_messages", budget.partial_message_bytes()),
    ] {
        charged.get_or_create(&[("kind", kind)]).set(bytes as i64);
    }
    registry.register("memory_charged_bytes", "Memory that counts against the limit", charged);
    registry.register(
        "memory_limit_bytes",
        "The setting message_memory_bytes_max",
        ConstGauge::new(bytes_max as f64),
    );
}

fn register_node(registry: &mut Registry, node: &NodeCounts) {
    registry.register(
        "node",
        "This gateway's name in its cluster",
        Info::new(vec![("node", node.name.to_string())]),
    );
    let is_isolated = ConstGauge::new(i64::from(node.membership == MembershipState::Isolated));
    registry.register("isolated", "Whether this gateway is cut off from its cluster", is_isolated);
    registry.register("beats", "Own beats that came back from NATS", ConstCounter::new(node.heartbeats));
    let skew = ConstGauge::new(node.clock_skew_ms as f64 / 1000.0);
    registry.register("clock_skew_seconds", "How far this machine's clock is ahead of that of NATS", skew);
}

fn register_cluster_hubs(registry: &mut Registry, hubs: &[HubCounts]) {
    let mut gauge = |name: &str, help: &str, value: fn(&HubClusterCounts) -> usize| {
        let family = Family::<Labels, Gauge>::default();
        for (hub, cluster) in hubs.iter().filter_map(|counts| Some((&counts.hub, counts.cluster.as_ref()?))) {
            family.get_or_create(&vec![("hub", hub.to_string())]).set(value(cluster) as i64);
        }
        registry.register(name, help, family);
    };
    gauge("hub_nodes", "Live gateways, this one included", |cluster| cluster.nodes);
    gauge("hub_connected", "Whether this gateway is connected to NATS", |cluster| {
        cluster.is_connected.into()
    });
    gauge("hub_leader", "Whether this gateway leads", |cluster| cluster.is_leader.into());
    gauge("hub_lag_records", "Records that this gateway has not read yet", |cluster| {
        cluster.lag_records as usize
    });
    gauge("sessions_held", "Sessions that this gateway holds", |cluster| cluster.ownership.local);
    gauge("sessions_foreign", "Sessions that other gateways hold", |cluster| cluster.ownership.remote);
    gauge("sessions_orphaned", "Sessions whose gateway is gone", |cluster| cluster.ownership.orphans);
    let help = "Sessions whose requests wait for the gateway that held them before";
    gauge("sessions_awaiting_release", help, |cluster| cluster.ownership.awaiting_release);
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::log::BootId;

    use super::*;
    use crate::store::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn the_response_is_rebuilt_at_most_once_a_second() {
        let engine = Engine::new(Arc::default(), Arc::new(MemoryStore::default()), BootId(1));
        let mut metrics = Metrics::new(engine.clone(), &Config::default(), None);
        for (after_ms, expected) in [(0, 1), (999, 1), (1, 3), (1, 3)] {
            tokio::time::advance(Duration::from_millis(after_ms)).await;
            engine.counters().metrics.marks.inc();
            let text = metrics.render().await.unwrap();
            assert!(String::from_utf8_lossy(&text).contains(&format!("oncewire_marks_total {expected}\n")));
        }
    }

    #[test]
    fn only_the_hubs_with_the_most_sessions_get_their_own_series() {
        let counts = |sessions| HubCounts {
            hub: HubName::new(&format!("a[{sessions}]")).unwrap(),
            sessions,
            sockets: 1,
            duplicate_requests: 7,
            messages_in: 0,
            messages_out: 0,
            cluster: None,
        };
        let (mut registry, mut text) = (Registry::default(), String::new());
        register_hubs(
            &mut registry,
            (0..=LABELLED_HUBS_MAX).map(counts).collect(),
            &[HubName::new("old").unwrap()],
        );
        encode(&mut text, &registry).unwrap();
        for line in [
            "hubs 1001",
            r#"sessions{hub="a[1000]"} 1000"#,
            r#"sockets{hub="a[1]"} 1"#,
            r#"requests_repeated_total{hub="a[1]"} 7"#,
            r#"hub_damaged{hub="old"} 1"#,
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}");
        }
        assert!(!text.contains("a[0]"));
    }
}
