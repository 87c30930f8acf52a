//! The metrics endpoint, in the OpenMetrics text format that Prometheus reads.
//!
//! The response is rebuilt at most once a second. Most values come from counters that are always kept up to
//! date. The modules `session_counts`, `subscriptions` and `system` collect the rest during a scrape.

mod cached;
mod session_counts;
mod subscriptions;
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
use oncewire_core::cluster::LagState;
use oncewire_core::session::MemoryBudget;
use oncewire_protocol::wire::HubName;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::config::Config;
use crate::engine::{
    Engine, HubClusterCounts, HubCounts, LocalNodeStatus, MembershipState, ObservedRules,
};
use crate::store;
use crate::telemetry;
use cached::CachedMetric;
use session_counts::SessionCounts;
use subscriptions::SubscriptionMetrics;
use system::SystemMetrics;

/// The path of the metrics endpoint.
pub const METRICS_PATH: &str = "/metrics";

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Time for which a response is cached.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Maximum number of hubs with their own series in a metric. If there are more hubs, most metrics choose
/// those with the most sessions. The exceptions are:
///
/// * `hub_damaged` has only the damaged hubs.
/// * `log_retained_bytes` has only the hubs with a retained log.
/// * `audit_imbalance` prefers hubs whose last delivery audit did not balance.
/// * `hub_rules_differ` prefers hubs whose stored rules differ from the configuration.
const LABELLED_HUBS_MAX: usize = 1000;

/// Returns the router for `GET` [`METRICS_PATH`].
///
/// The endpoint needs no authentication, and it exposes hub names. `data_dir` is `None` unless the store is
/// on disk.
pub fn router(engine: Engine, config: &Config, data_dir: Option<PathBuf>) -> Router {
    let exporter = Arc::new(Mutex::new(Exporter::new(engine, config, data_dir)));
    Router::new()
        .route(METRICS_PATH, get(scrape))
        .with_state(exporter)
}

/// Collects the metrics and renders the response to a scrape.
struct Exporter {
    engine: Engine,
    /// The value of the setting `message_memory_bytes_max`.
    memory_bytes_max: u64,
    descriptors_max: Option<u64>,
    data_dir: Option<PathBuf>,
    session_counts: CachedMetric<SessionCounts>,
    subscriptions: CachedMetric<SubscriptionMetrics>,
    system: CachedMetric<SystemMetrics>,
    /// The cached response and the time when it was built.
    cached_response: Option<(Instant, Bytes)>,
}

impl Exporter {
    fn new(engine: Engine, config: &Config, data_dir: Option<PathBuf>) -> Self {
        Self {
            engine,
            memory_bytes_max: config.message_memory_bytes_max,
            descriptors_max: config.descriptors_max(crate::engine::descriptor_limit()),
            data_dir,
            session_counts: CachedMetric::default(),
            subscriptions: CachedMetric::default(),
            system: CachedMetric::default(),
            cached_response: None,
        }
    }

    /// Returns the response body, from the cache if it is younger than `CACHE_TTL`.
    async fn render(&mut self) -> Result<Bytes, fmt::Error> {
        if let Some((built_at, text)) = &self.cached_response
            && built_at.elapsed() < CACHE_TTL
        {
            return Ok(text.clone());
        }
        let registry = self.collect().await;
        let mut text = String::new();
        encode(&mut text, &registry)?;
        let text = Bytes::from(text);
        self.cached_response = Some((Instant::now(), text.clone()));
        Ok(text)
    }

    async fn collect(&mut self) -> Registry {
        let engine = &self.engine;
        let data_dir = self.data_dir.clone();
        let descriptors_max = self.descriptors_max;
        let read_system = move || SystemMetrics::read(data_dir.as_deref(), descriptors_max);
        let (session_counts, subscriptions, system) = tokio::join!(
            self.session_counts
                .get(|| tokio::spawn(SessionCounts::collect(engine.clone()))),
            self.subscriptions
                .get(|| tokio::spawn(SubscriptionMetrics::collect(engine.clone()))),
            self.system.get(|| tokio::task::spawn_blocking(read_system)),
        );
        let mut root = Registry::default();
        if let Some(system) = system {
            system.register(&mut root);
        }
        let registry = root.sub_registry_with_prefix("oncewire");
        let version = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "Version of the gateway", version);
        if let Some(session_counts) = session_counts {
            session_counts.register(registry);
        }
        if let Some(subscriptions) = subscriptions {
            subscriptions.register(registry);
        }
        register_hubs(registry, engine.hub_counts(), &engine.damaged_hubs());
        register_rules(registry, engine.hub_rules());
        let is_full = ConstGauge::new(i64::from(engine.is_storage_full()));
        registry.register(
            "storage_full",
            "1 while publishes are refused for lack of storage space",
            is_full,
        );
        register_lag(registry, engine);
        engine.counters().register(registry);
        let help = "Log lines lost because standard error was too slow or failed";
        registry.register(
            "log_lines_dropped",
            help,
            ConstCounter::new(telemetry::dropped_log_lines()),
        );
        register_memory(registry, engine.memory_budget(), self.memory_bytes_max);
        if self.data_dir.is_some() {
            let histogram = store::sync_duration_histogram().clone();
            registry.register(
                "sync_duration_seconds",
                "Duration of each file sync",
                histogram,
            );
        }
        if let Some(node) = engine.local_status() {
            register_node(registry, &node);
        }
        root
    }
}

async fn scrape(State(exporter): State<Arc<Mutex<Exporter>>>) -> Response {
    match exporter.lock().await.render().await {
        Ok(text) => (
            [
                (header::CONTENT_TYPE, CONTENT_TYPE),
                (header::CACHE_CONTROL, "no-store"),
            ],
            text,
        )
            .into_response(),
        Err(error) => {
            tracing::error!(%error, "could not encode the metrics");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HubLabel {
    hub: String,
}

type HubFamily<M> = Family<HubLabel, M>;

fn register_hubs(registry: &mut Registry, mut hubs: Vec<HubCounts>, damaged: &[HubName]) {
    registry.register(
        "hubs",
        "Usable hubs, open or closed",
        ConstGauge::new(hubs.len()),
    );
    hubs.sort_by_key(|counts| Reverse(counts.sessions));
    let (unbalanced, balanced): (Vec<_>, Vec<_>) =
        hubs.iter().partition(|counts| counts.audit_imbalance > 0);
    let audited = unbalanced
        .into_iter()
        .chain(balanced)
        .take(LABELLED_HUBS_MAX);
    let imbalance =
        gauge_per_hub(audited.map(|counts| (&counts.hub, counts.audit_imbalance as usize)));
    registry.register(
        "audit_imbalance",
        "Messages by which the last delivery audit did not balance",
        imbalance,
    );
    let retaining = hubs
        .iter()
        .filter(|counts| counts.retained_bytes > 0)
        .take(LABELLED_HUBS_MAX);
    let retained =
        gauge_per_hub(retaining.map(|counts| (&counts.hub, counts.retained_bytes as usize)));
    registry.register(
        "log_retained_bytes",
        "Size of the log that is kept for log retention",
        retained,
    );
    hubs.truncate(LABELLED_HUBS_MAX);
    let sessions = gauge_per_hub(hubs.iter().map(|counts| (&counts.hub, counts.sessions)));
    registry.register(
        "sessions",
        "Sessions, including those without a socket",
        sessions,
    );
    let sockets = gauge_per_hub(hubs.iter().map(|counts| (&counts.hub, counts.sockets)));
    registry.register("sockets", "Sockets attached to a session", sockets);
    let help = "Retried REST requests that were recognized as duplicates and not executed again";
    registry.register(
        "rest_requests_deduplicated",
        help,
        counter_per_hub(&hubs, |hub| hub.duplicate_requests),
    );
    let help = "Retries of clients that the retry guard kept from being executed again";
    registry.register(
        "retries_guarded",
        help,
        counter_per_hub(&hubs, |hub| hub.retries_guarded),
    );
    let damaged = gauge_per_hub(damaged.iter().take(LABELLED_HUBS_MAX).map(|hub| (hub, 1)));
    registry.register(
        "hub_damaged",
        "1 if the hub's stored data is damaged or unreadable",
        damaged,
    );
    if hubs.iter().any(|counts| counts.cluster.is_some()) {
        register_cluster_hubs(registry, &hubs);
    }
}

/// Registers each hub's flag for stored rules that differ from the configuration. If there are more than
/// `LABELLED_HUBS_MAX` hubs, those with differing rules are preferred.
fn register_rules(registry: &mut Registry, mut hubs: Vec<(HubName, ObservedRules)>) {
    hubs.sort_by_key(|(_, rules)| rules.difference.is_none());
    hubs.truncate(LABELLED_HUBS_MAX);
    let differences = gauge_per_hub(
        hubs.iter()
            .map(|(hub, rules)| (hub, rules.difference.is_some().into())),
    );
    let help = "1 while the hub keeps rules that differ from this gateway's configuration";
    registry.register("hub_rules_differ", help, differences);
}

fn counter_per_hub(hubs: &[HubCounts], value: fn(&HubCounts) -> u64) -> HubFamily<Counter> {
    let family = HubFamily::<Counter>::default();
    for counts in hubs {
        let hub = counts.hub.to_string();
        family
            .get_or_create(&HubLabel { hub })
            .inc_by(value(counts));
    }
    family
}

fn gauge_per_hub<'a>(values: impl Iterator<Item = (&'a HubName, usize)>) -> HubFamily<Gauge> {
    let family = HubFamily::<Gauge>::default();
    for (hub, value) in values {
        let hub = hub.to_string();
        family.get_or_create(&HubLabel { hub }).set(value as i64);
    }
    family
}

fn register_memory(registry: &mut Registry, budget: &MemoryBudget, bytes_max: u64) {
    let charged = Family::<[(&str, &str); 1], Gauge>::default();
    for (kind, bytes) in [
        ("messages", budget.used_bytes()),
        ("sessions", budget.state_bytes()),
        ("partial_messages", budget.partial_message_bytes()),
    ] {
        charged.get_or_create(&[("kind", kind)]).set(bytes as i64);
    }
    registry.register(
        "memory_charged_bytes",
        "Memory that counts against the limit",
        charged,
    );
    let limit = ConstGauge::new(bytes_max as f64);
    registry.register(
        "memory_limit_bytes",
        "Value of the setting message_memory_bytes_max",
        limit,
    );
    let used = Family::<[(&str, &str); 1], Gauge>::default();
    let capacity = Family::<[(&str, &str); 1], Gauge>::default();
    for (name, pool) in [
        ("hub_state", budget.hub_state()),
        ("history", budget.history()),
        ("notifications", budget.notifications()),
    ] {
        let label = [("pool", name)];
        used.get_or_create(&label).set(pool.used() as i64);
        capacity.get_or_create(&label).set(pool.capacity() as i64);
    }
    let help = "Memory in a shared pool, which does not count against the limit";
    registry.register("pool_bytes", help, used);
    registry.register("pool_limit_bytes", "Size at which a pool is full", capacity);
}

fn register_lag(registry: &mut Registry, engine: &Engine) {
    let help = "Time by which this gateway is behind in writing or in reading";
    let lag = ConstGauge::new(engine.lag().as_secs_f64());
    registry.register("lag_seconds", help, lag);
    let is_lagging = ConstGauge::new(i64::from(engine.lag_state() != LagState::KeepingUp));
    registry.register("lagging", "1 while this gateway lags", is_lagging);
}

/// Registers the metrics of this gateway as a member of its cluster.
fn register_node(registry: &mut Registry, node: &LocalNodeStatus) {
    let name = Info::new([("node", node.name.to_string())]);
    registry.register("node", "Name of this gateway in its cluster", name);
    let is_isolated = ConstGauge::new(i64::from(node.membership == MembershipState::Isolated));
    registry.register(
        "isolated",
        "1 while this gateway is cut off from its cluster",
        is_isolated,
    );
    let heartbeats = ConstCounter::new(node.heartbeats);
    registry.register(
        "heartbeats",
        "Heartbeats of this gateway that it read back from NATS",
        heartbeats,
    );
    let skew = ConstGauge::new(node.clock_skew_ms as f64 / 1000.0);
    registry.register(
        "clock_skew_seconds",
        "Local clock minus the clock of NATS",
        skew,
    );
}

/// Registers the per-hub metrics that exist only in a cluster.
fn register_cluster_hubs(registry: &mut Registry, hubs: &[HubCounts]) {
    let mut gauge = |name: &str, help: &str, value: fn(&HubClusterCounts) -> usize| {
        let values = hubs
            .iter()
            .filter_map(|counts| Some((&counts.hub, value(counts.cluster.as_ref()?))));
        registry.register(name, help, gauge_per_hub(values));
    };
    gauge(
        "hub_nodes",
        "Live gateways that serve the hub, including this one",
        |hub| hub.nodes,
    );
    gauge(
        "hub_connected",
        "1 while this gateway is connected to NATS",
        |hub| hub.is_connected.into(),
    );
    gauge("hub_leader", "1 while this gateway leads the hub", |hub| {
        hub.is_leader.into()
    });
    gauge(
        "hub_lag_records",
        "Records that this gateway has not read yet",
        |hub| hub.lag_records as usize,
    );
    gauge("sessions_local", "Sessions held by this gateway", |hub| {
        hub.ownership.local
    });
    gauge(
        "sessions_remote",
        "Sessions held by other gateways",
        |hub| hub.ownership.remote,
    );
    gauge(
        "sessions_orphaned",
        "Sessions whose gateway is gone",
        |hub| hub.ownership.orphans,
    );
    let help = "Sessions whose requests wait until their previous gateway hands them off";
    gauge("sessions_awaiting_handoff", help, |hub| {
        hub.ownership.awaiting_handoff
    });
}

#[cfg(test)]
mod tests {
    use oncewire_core::log::BootId;

    use super::*;
    use crate::store::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn the_response_is_rebuilt_at_most_once_a_second() {
        let engine = Engine::new(Arc::default(), Arc::new(MemoryStore::default()), BootId(1));
        let mut exporter = Exporter::new(engine.clone(), &Config::default(), None);
        for (after_ms, expected) in [(0, 1), (999, 1), (1, 3), (1, 3)] {
            tokio::time::advance(Duration::from_millis(after_ms)).await;
            engine.counters().metrics.ack_floor_updates.inc();
            let text = exporter.render().await.unwrap();
            assert!(
                String::from_utf8_lossy(&text)
                    .contains(&format!("oncewire_ack_floor_updates_total {expected}\n"))
            );
        }
    }

    #[test]
    fn only_the_hubs_with_the_most_sessions_get_their_own_series() {
        let counts = |sessions| HubCounts {
            hub: HubName::new(&format!("a[{sessions}]")).unwrap(),
            sessions,
            sockets: 1,
            duplicate_requests: 7,
            retries_guarded: 8,
            audit_imbalance: (sessions == 0).into(),
            retained_bytes: 0,
            messages_in: 0,
            messages_out: 0,
            cluster: None,
        };
        let mut registry = Registry::default();
        let mut text = String::new();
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
            r#"rest_requests_deduplicated_total{hub="a[1]"} 7"#,
            r#"retries_guarded_total{hub="a[1]"} 8"#,
            r#"audit_imbalance{hub="a[1000]"} 0"#,
            r#"hub_damaged{hub="old"} 1"#,
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}");
        }
        let unlabelled: Vec<_> = text.lines().filter(|line| line.contains("a[0]")).collect();
        assert_eq!(
            unlabelled,
            [r#"audit_imbalance{hub="a[0]"} 1"#],
            "only an imbalance gives it a series"
        );
        assert_eq!(text.matches("audit_imbalance{").count(), LABELLED_HUBS_MAX);
    }
}
