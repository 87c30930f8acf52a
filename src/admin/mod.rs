//! Health checks, metrics, backups and the admin API.
//!
//! Health checks and metrics need no authentication. The [`api`] needs the admin key, except on the
//! [`control`] socket.

pub mod api;
pub mod control;
pub mod metrics;

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;

use axum::Json;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use oncewire_core::cluster::LagState;
use oncewire_core::hub::{ClientState, SubscriptionStatus};
use oncewire_core::log::HealthStatus;
use oncewire_protocol::wire::HubName;
use serde::{Serialize, Serializer};
use tokio::sync::watch;

use crate::engine::{Engine, MembershipState};
use crate::rest::API_SUPPORTED_VERSIONS;

/// The path of the health check, as in Azure Web PubSub's REST API.
pub const HEALTH_PATH: &str = "/api/health";

/// The path of the liveness check. `GET` and `HEAD` return 200 regardless of the state of the store and the
/// hubs.
pub const LIVE_PATH: &str = "/livez";

/// Maximum number of damaged hubs, and of degraded subscriptions, named in a health response. The response's
/// `damagedHubCount` also counts the hubs that are not named.
const DAMAGED_NAMED_MAX: usize = 100;
/// The health check's advice for a subscription that its held messages have stalled.
const HELD_STALL_ADVICE: &str = "Stalled by the blocking group's backlog, which usually built up while no job could run, \
    from publishes without an ackId, or from transactions that complete jobs. \
    Let that group's jobs finish, or purge the group.";
/// The health check's advice for any other stalled subscription.
const FAILED_STALL_ADVICE: &str = "Stalled by too many dead letters or delayed jobs. \
    Fix the cause of the failures, and replay or purge the dead letters.";

/// The gateway's readiness to accept work. Clones share the state.
///
/// The gateway becomes ready once it has joined its cluster, if any, and every stored hub that was open is
/// serving or known to be damaged. It stays ready until shutdown starts.
#[derive(Debug, Clone)]
pub struct Readiness(Arc<watch::Sender<Stage>>);

/// The gateway's lifecycle stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Starting,
    Ready,
    Stopping,
}

impl Default for Readiness {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(Stage::Starting)))
    }
}

impl Readiness {
    /// Marks the gateway as ready, unless it is already stopping.
    pub fn mark_ready(&self) {
        self.0.send_if_modified(|stage| {
            let is_starting = *stage == Stage::Starting;
            if is_starting {
                *stage = Stage::Ready;
            }
            is_starting
        });
    }

    /// Marks the gateway as stopping.
    pub fn mark_stopping(&self) {
        self.0.send_replace(Stage::Stopping);
    }

    /// Waits until the gateway is ready. Never completes once the gateway is stopping, even if it was ready
    /// before.
    pub async fn wait_until_ready(&self) {
        let mut stages = self.0.subscribe();
        // This can't fail, because `self` has the sender.
        let _ = stages.wait_for(|stage| *stage == Stage::Ready).await;
    }
}

/// The inputs of the health check.
#[derive(Clone)]
pub struct Health {
    /// The gateway's readiness to accept work.
    pub readiness: Readiness,
    /// The engine, which runs the hubs. It reports the state of the hubs, the storage and the cluster.
    pub engine: Engine,
}

impl Health {
    /// Returns the status that the health check reports.
    pub fn status(&self) -> HealthStatus {
        self.check().status
    }

    /// Returns true if the health check responds with 503.
    pub fn fails(&self) -> bool {
        // Finding the damaged hubs looks at every hub. A single gateway may have very many, and none can fail its check.
        let damaged = match self.engine.membership() {
            Some(_) => self.engine.damaged_hubs(),
            None => Vec::new(),
        };
        self.evaluate(&damaged).code != StatusCode::OK
    }

    /// Returns the report without the degraded subscriptions, which don't affect its code.
    fn evaluate(&self, damaged: &[HubName]) -> HealthReport {
        let engine = &self.engine;
        let stage = *self.readiness.0.borrow();
        let mut report = evaluate_health(stage, engine.membership(), damaged);
        let is_alone = engine.membership().is_none();
        if report.status == HealthStatus::Damaged && (is_alone || engine.is_damage_cluster_wide()) {
            // No other gateway would serve the damaged hubs. With 503, the load balancer would only
            // take the healthy hubs offline too.
            report.code = StatusCode::OK;
        } else if report.status == HealthStatus::Ready && engine.is_storage_full() {
            // The check still passes. A load balancer must let clients resume, because their
            // sequence acks allow the logs to be trimmed, which frees space.
            report.status = HealthStatus::Full;
        } else if report.status != HealthStatus::Ready && engine.is_isolated_by_full_storage() {
            // NATS has no space for the heartbeats. Report that cause rather than the isolation.
            report.status = HealthStatus::Full;
        }
        let lag = engine.lag_state();
        if report.code == StatusCode::OK && lag != LagState::KeepingUp {
            report.status = HealthStatus::Lagging;
            // If all gateways of a cluster lag, late messages are better than none.
            if lag == LagState::Yielding || is_alone {
                report.code = StatusCode::SERVICE_UNAVAILABLE;
            }
        }
        report
    }

    fn check(&self) -> HealthReport {
        let engine = &self.engine;
        let mut report = self.evaluate(&engine.damaged_hubs());
        // The check still passes. All gateways see the same subscriptions, and their other clients are not
        // affected.
        let degraded = engine.degraded_subscriptions();
        if report.status == HealthStatus::Ready && !degraded.is_empty() {
            report.status = HealthStatus::Degraded;
        }
        for (hub, subscription) in degraded.iter().take(DAMAGED_NAMED_MAX) {
            let name = format!("{hub}/{}", subscription.name);
            if let Some(group) = &subscription.blocking_group {
                report
                    .blocking_groups
                    .insert(name.clone(), group.to_string());
                report.advice.insert(name.clone(), HELD_STALL_ADVICE);
            } else if subscription.is_stalled {
                report.advice.insert(name.clone(), FAILED_STALL_ADVICE);
            }
            report.degraded_subscriptions.push(name);
        }
        report
    }
}

/// Returns the router for `GET` and `HEAD` on [`HEALTH_PATH`] and [`LIVE_PATH`].
///
/// The health check returns 503 in these cases:
///
/// * The gateway is starting or stopping.
/// * It is isolated from its cluster, or its clock differs too much from the clock of NATS.
/// * It lags, unless it is in a cluster in which no other gateway keeps up.
/// * A hub is damaged here, and another gateway of its cluster may be able to serve that hub.
///
/// Otherwise it returns 200, even if a hub is damaged, storage is full, or a subscription has lost messages or is stalled.
///
/// The body gives only the status, because anybody may ask. It is empty when nothing is wrong.
pub fn public_router(health: Health) -> Router {
    Router::new()
        .route(HEALTH_PATH, get(get_status))
        .route(LIVE_PATH, get(get_liveness))
        .with_state(health)
}

/// Returns the router for the health check at `/`, which load balancers ask by default.
pub fn root_router(health: Health) -> Router {
    Router::new().route("/", get(get_status)).with_state(health)
}

/// Like [`public_router`], for the admin listener. The body also names any damaged hubs and degraded subscriptions.
pub fn private_router(health: Health) -> Router {
    Router::new()
        .route(HEALTH_PATH, get(get_report))
        .route(LIVE_PATH, get(get_liveness))
        .with_state(health)
}

/// Returns the router used before the store is open. [`LIVE_PATH`] returns 200, and every other path returns
/// 503 with the status `starting`.
pub fn starting_router() -> Router {
    Router::new()
        .route(LIVE_PATH, get(get_liveness))
        .fallback(async || evaluate_health(Stage::Starting, None, &[]))
}

async fn get_liveness() -> Response {
    ([(header::CACHE_CONTROL, "no-store")], "ok\n").into_response()
}

async fn get_status(State(health): State<Health>) -> HealthReport {
    let report = health.check();
    HealthReport::new(report.code, report.status)
}

async fn get_report(State(health): State<Health>) -> HealthReport {
    health.check()
}

/// The response of the health check.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct HealthReport {
    #[serde(skip)]
    code: StatusCode,
    #[serde(serialize_with = "serialize_status")]
    status: HealthStatus,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    damaged_hubs: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    damaged_hub_count: Option<NonZero<usize>>,
    /// The subscriptions that have lost messages or are stalled, each as `HUB/NAME`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    degraded_subscriptions: Vec<String>,
    /// For each of those that its held messages have stalled, the group with the most.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    blocking_groups: BTreeMap<String, String>,
    /// For each of those that is stalled, the cause and what to do.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    advice: BTreeMap<String, &'static str>,
}

impl HealthReport {
    /// Returns a report that names nothing.
    fn new(code: StatusCode, status: HealthStatus) -> Self {
        Self {
            code,
            status,
            damaged_hubs: Vec::new(),
            damaged_hub_count: None,
            degraded_subscriptions: Vec::new(),
            blocking_groups: BTreeMap::new(),
            advice: BTreeMap::new(),
        }
    }
}

fn serialize_status<S: Serializer>(
    status: &HealthStatus,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(status.as_str())
}

impl IntoResponse for HealthReport {
    fn into_response(self) -> Response {
        let headers = [
            ("api-supported-versions", API_SUPPORTED_VERSIONS),
            ("cache-control", "no-store"),
        ];
        if self.status == HealthStatus::Ready {
            return (self.code, headers).into_response();
        }
        (self.code, headers, Json(self)).into_response()
    }
}

/// Returns the result of the health check, before `Health::check` adjusts it for full storage and
/// for damage that no other gateway can make up for.
///
/// `membership` is `None` if the gateway is not in a cluster.
fn evaluate_health(
    stage: Stage,
    membership: Option<MembershipState>,
    damaged: &[HubName],
) -> HealthReport {
    let status = match (stage, membership) {
        (Stage::Starting, _) => HealthStatus::Starting,
        (Stage::Stopping, _) => HealthStatus::Stopping,
        (Stage::Ready, Some(MembershipState::Isolated)) => HealthStatus::Isolated,
        (Stage::Ready, Some(MembershipState::ClockSkewed)) => HealthStatus::ClockSkew,
        (Stage::Ready, _) if damaged.is_empty() => HealthStatus::Ready,
        (Stage::Ready, _) => HealthStatus::Damaged,
    };
    let code = if status == HealthStatus::Ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let named_hubs = damaged.iter().take(DAMAGED_NAMED_MAX);
    HealthReport {
        damaged_hubs: named_hubs.map(HubName::to_string).collect(),
        damaged_hub_count: NonZero::new(damaged.len()),
        ..HealthReport::new(code, status)
    }
}

/// Returns the name of a client state in metrics and in the admin API.
fn client_state_name(state: ClientState) -> &'static str {
    match state {
        ClientState::Connected => "connected",
        ClientState::Detached => "disconnected",
        ClientState::Remote => "remote",
        ClientState::Ending => "ending",
    }
}

/// Returns the size of a subscription's backlog divided by its `backlog_bytes_max`. The ratio can exceed 1.
fn backlog_fill_ratio(status: &SubscriptionStatus) -> f64 {
    status.backlog_bytes as f64 / status.settings.backlog_bytes_max.max(1) as f64
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::{Method, Request};
    use http_body_util::BodyExt;
    use oncewire_core::log::BootId;
    use tower::ServiceExt;

    use super::*;
    use crate::config::Config;
    use crate::store::MemoryStore;

    async fn send_request(
        readiness: &Readiness,
        method: Method,
        target: &str,
    ) -> (StatusCode, Vec<String>, String) {
        let request = Request::builder()
            .method(method)
            .uri(target)
            .body(Body::empty())
            .unwrap();
        let engine = Engine::new(
            Arc::new(Config::default()),
            Arc::new(MemoryStore::default()),
            BootId(1),
        );
        let health = Health {
            readiness: readiness.clone(),
            engine,
        };
        let response = public_router(health).oneshot(request).await.unwrap();
        let versions = response
            .headers()
            .get_all("api-supported-versions")
            .iter()
            .map(|value| value.to_str().unwrap().to_owned())
            .collect();
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, versions, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn health_is_200_while_ready_and_503_otherwise() {
        let readiness = Readiness::default();
        let expect = async |expected: StatusCode, body: &str| {
            for (method, body) in [(Method::HEAD, ""), (Method::GET, body)] {
                let (status, versions, actual_body) =
                    send_request(&readiness, method, "/api/health").await;
                assert_eq!((status, actual_body.as_str()), (expected, body));
                assert_eq!(versions, [API_SUPPORTED_VERSIONS]);
            }
        };
        expect(StatusCode::SERVICE_UNAVAILABLE, r#"{"status":"starting"}"#).await;
        readiness.mark_ready();
        readiness.wait_until_ready().await;
        expect(StatusCode::OK, "").await;
        readiness.mark_stopping();
        expect(StatusCode::SERVICE_UNAVAILABLE, r#"{"status":"stopping"}"#).await;
        readiness.mark_ready();
        expect(StatusCode::SERVICE_UNAVAILABLE, r#"{"status":"stopping"}"#).await;
    }

    #[test]
    fn damaged_hubs_are_named_up_to_a_limit() {
        let hubs: Vec<_> = (100..250)
            .map(|n| HubName::new(&format!("hub{n}")).unwrap())
            .collect();
        let json = |report: HealthReport| serde_json::to_string(&report).unwrap();
        let report = evaluate_health(Stage::Ready, None, &hubs[..2]);
        assert_eq!(
            json(report),
            r#"{"status":"damaged","damagedHubs":["hub100","hub101"],"damagedHubCount":2}"#
        );
        let report = evaluate_health(Stage::Starting, None, &hubs[..1]);
        assert_eq!(
            report.code,
            StatusCode::SERVICE_UNAVAILABLE,
            "other hubs may still be loading"
        );
        assert_eq!(report.status, HealthStatus::Starting);
        let report = evaluate_health(Stage::Ready, None, &hubs);
        assert_eq!(
            (report.damaged_hubs.len(), report.damaged_hub_count),
            (DAMAGED_NAMED_MAX, NonZero::new(150))
        );
    }

    #[tokio::test]
    async fn liveness_is_200_in_every_stage() {
        let readiness = Readiness::default();
        for stage in [Stage::Starting, Stage::Ready, Stage::Stopping] {
            readiness.0.send_replace(stage);
            let (status, _, body) = send_request(&readiness, Method::GET, LIVE_PATH).await;
            assert_eq!(
                (status, body.as_str()),
                (StatusCode::OK, "ok\n"),
                "{stage:?}"
            );
            assert_eq!(
                send_request(&readiness, Method::HEAD, LIVE_PATH).await.0,
                StatusCode::OK
            );
        }
    }

    #[tokio::test]
    async fn health_needs_no_token_and_takes_any_query() {
        let readiness = Readiness::default();
        readiness.mark_ready();
        for target in ["/api/health?api-version=2024-12-01", "/api/health?x"] {
            assert_eq!(
                send_request(&readiness, Method::GET, target).await.0,
                StatusCode::OK
            );
        }
        assert_eq!(
            send_request(&readiness, Method::POST, "/api/health")
                .await
                .0,
            StatusCode::METHOD_NOT_ALLOWED
        );
        assert_eq!(
            send_request(&readiness, Method::GET, "/api/other").await.0,
            StatusCode::NOT_FOUND
        );
    }
}
