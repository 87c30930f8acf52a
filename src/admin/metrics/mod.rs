//! The metrics endpoint, in the OpenMetrics text format that Prometheus reads.
//!
//! The response is rebuilt at most once a second. Most values are running counters; `census` and `machine`
//! collect the rest during a scrape.

mod census;
mod machine;
mod reading;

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
use crate::engine::{Engine, HubCounts, HubShare, NodeCounts, Standing};
use crate::store;
use crate::telemetry::{self, Counters};
use census::Census;
use machine::Machine;
use reading::Reading;

/// The path of the metrics endpoint.
pub const METRICS_PATH: &str = "/metrics";

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Time for which a response is cached.
const FRESH: Duration = Duration::from_secs(1);

/// Maximum number of hubs with their own series. The hubs with the most sessions are chosen.
const LABELLED_HUBS_MAX: usize = 1000;

/// Returns the router for `GET` [`METRICS_PATH`].
///
/// The endpoint needs no authentication, and it exposes hub names. `data_dir` is `None` unless the store is
/// on disk.
pub fn router(engine: Engine, config: &Config, data_dir: Option<PathBuf>) -> Router {
    let metrics = Arc::new(Mutex::new(Metrics::new(engine, config, data_dir)));
    Router::new().route(METRICS_PATH, get(answer)).with_state(metrics)
}

struct Metrics {
    engine: Engine,
    memory_bytes_max: u64,
    data_dir: Option<PathBuf>,
    census: Reading<Census>,
    machine: Reading<Machine>,
    /// The cached response and the time it was built.
    last: Option<(Instant, Bytes)>,
}

impl Metrics {
    fn new(engine: Engine, config: &Config, data_dir: Option<PathBuf>) -> Self {
        Self {
            engine,
            memory_bytes_max: config.message_memory_bytes_max,
            data_dir,
            census: Reading::default(),
            machine: Reading::default(),
            last: None,
        }
    }

    async fn text(&mut self) -> Result<Bytes, fmt::Error> {
        if let Some((_, text)) = self.last.as_ref().filter(|(since, _)| since.elapsed() < FRESH) {
            return Ok(text.clone());
        }
        let (registry, mut text) = (self.collect().await, String::new());
        encode(&mut text, &registry)?;
        Ok(self.last.insert((Instant::now(), text.into())).1.clone())
    }

    async fn collect(&mut self) -> Registry {
        let (engine, data_dir) = (&self.engine, self.data_dir.clone());
        let (census, machine) = tokio::join!(
            self.census.get(|| tokio::spawn(Census::take(engine.clone()))),
            self.machine.get(|| tokio::task::spawn_blocking(move || Machine::read(data_dir.as_deref()))),
        );
        let mut all = Registry::default();
        if let Some(machine) = machine {
            machine.register(&mut all);
        }
        let registry = all.sub_registry_with_prefix("oncewire");
        registry.register(
            "build",
            "The gateway's version",
            Info::new([("version", env!("CARGO_PKG_VERSION"))]),
        );
        if let Some(census) = census {
            census.register(registry);
        }
        register_hubs(registry, engine.counts(), &engine.damaged_hubs());
        let is_full = ConstGauge::new(i64::from(engine.is_storage_full()));
        registry.register("storage_full", "1 while publishes are refused for lack of storage space", is_full);
        register_counters(registry, engine.counters());
        register_memory(registry, engine.memory_budget(), self.memory_bytes_max);
        if self.data_dir.is_some() {
            registry.register(
                "sync_duration_seconds",
                "Time of each sync of a file",
                store::sync_times().clone(),
            );
        }
        if let Some(node) = engine.node_counts() {
            register_node(registry, &node);
        }
        all
    }
}

async fn answer(State(metrics): State<Arc<Mutex<Metrics>>>) -> Response {
    match metrics.lock().await.text().await {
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
    let repeated = Family::<Labels, Counter>::default();
    for HubCounts { hub, sessions: all, sockets: attached, requests_repeated, .. } in &hubs {
        let labels = vec![("hub", hub.to_string())];
        sessions.get_or_create(&labels).set(*all as i64);
        sockets.get_or_create(&labels).set(*attached as i64);
        repeated.get_or_create(&labels).inc_by(*requests_repeated);
    }
    let is_damaged = Family::<Labels, Gauge>::default();
    for hub in damaged.iter().take(LABELLED_HUBS_MAX) {
        is_damaged.get_or_create(&vec![("hub", hub.to_string())]).set(1);
    }
    registry.register("sessions", "Sessions, those without a socket included", sessions);
    registry.register("sockets", "Sockets that have a session", sockets);
    let help = "Requests of the application that came again and were not executed again";
    registry.register("requests_repeated", help, repeated);
    let help = "Hubs that could not be started because what is stored of them is damaged or not readable";
    registry.register("hub_damaged", help, is_damaged);
    if hubs.iter().any(|counts| counts.share.is_some()) {
        register_shares(registry, &hubs);
    }
}

fn register_counters(registry: &mut Registry, counters: &Counters) {
    for telemetry::Family { name, help, label, counts } in counters.families() {
        let family = Family::<Labels, Counter>::default();
        for (reason, count) in counts {
            family.get_or_create(&vec![(label, reason.to_owned())]).inc_by(count);
        }
        registry.register(name, help, family);
    }
    counters.measures.register(registry);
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
        ("half_messages", budget.half_message_bytes()),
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
    let is_isolated = ConstGauge::new(i64::from(node.standing == Standing::Isolated));
    registry.register("isolated", "Whether this gateway is cut off from its cluster", is_isolated);
    registry.register("beats", "Own beats that came back from NATS", ConstCounter::new(node.beats));
    let skew = ConstGauge::new(node.clock_skew_ms as f64 / 1000.0);
    registry.register("clock_skew_seconds", "How far this machine's clock is ahead of that of NATS", skew);
}

fn register_shares(registry: &mut Registry, hubs: &[HubCounts]) {
    let mut gauge = |name: &str, help: &str, value: fn(&HubShare) -> usize| {
        let family = Family::<Labels, Gauge>::default();
        for (hub, share) in hubs.iter().filter_map(|counts| Some((&counts.hub, counts.share.as_ref()?))) {
            family.get_or_create(&vec![("hub", hub.to_string())]).set(value(share) as i64);
        }
        registry.register(name, help, family);
    };
    gauge("hub_nodes", "Live gateways, this one included", |share| share.nodes);
    gauge("hub_connected", "Whether this gateway is connected to NATS", |share| share.is_connected.into());
    gauge("hub_leader", "Whether this gateway leads", |share| share.leads.into());
    gauge("hub_lag_records", "Records that this gateway has not read yet", |share| {
        share.lag_records as usize
    });
    gauge("sessions_held", "Sessions that this gateway holds", |share| share.holds.here);
    gauge("sessions_foreign", "Sessions that other gateways hold", |share| share.holds.elsewhere);
    gauge("sessions_orphaned", "Sessions whose gateway is gone", |share| share.holds.orphans);
    let help = "Sessions whose requests wait for the gateway that held them before";
    gauge("sessions_awaiting_release", help, |share| share.holds.awaiting_release);
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::log::BootId;

    use super::*;
    use crate::store::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn an_answer_is_put_together_once_a_second_at_most() {
        let engine = Engine::new(Arc::default(), Arc::new(MemoryStore::default()), BootId(1));
        let mut metrics = Metrics::new(engine.clone(), &Config::default(), None);
        for (after_ms, shown) in [(0, 1), (999, 1), (1, 3), (1, 3)] {
            tokio::time::advance(Duration::from_millis(after_ms)).await;
            engine.counters().measures.marks.inc();
            let text = metrics.text().await.unwrap();
            assert!(String::from_utf8_lossy(&text).contains(&format!("oncewire_marks_total {shown}\n")));
        }
    }

    #[test]
    fn the_hubs_with_the_most_sessions_have_their_lines() {
        let counts = |sessions| HubCounts {
            hub: HubName::new(&format!("a[{sessions}]")).unwrap(),
            sessions,
            sockets: 1,
            requests_repeated: 7,
            messages_in: 0,
            messages_out: 0,
            share: None,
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
            assert!(text.lines().any(|found| found == line), "{line}");
        }
        assert!(!text.contains("a[0]"));
    }
}
