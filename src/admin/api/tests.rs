//! Listings of many sessions, on a paused clock. `tests/operations` tests the API of a real process.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ConnectInfo;
use axum::http::{Method, Request};
use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use oncewire_core::hub::LIST_PAGE_MAX;
use oncewire_core::log::{Audience, BootId, Selection, Sent, SessionIdentity};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, HubName, Metadata, Payload, Subprotocol, UserId,
};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::*;
use crate::auth::{AccessKeys, ContinuationTokens};
use crate::config::{Config, Secret};
use crate::engine::{Action, AttachedSocket, Engine, HubHandle, NewSession};
use crate::store::MemoryStore;

struct Fixture {
    router: Router,
    hub: HubHandle,
    sockets: Vec<AttachedSocket>,
}

impl Fixture {
    /// Session `c{n}` of user `u{n}` is in the groups `all` and `g{n / 2}`.
    async fn new(sessions: usize) -> Self {
        let admin_key = Some(Secret::new("key"));
        let config = Config {
            admin_key,
            message_memory_bytes_max: 1 << 32,
            ..Config::default()
        };
        let engine = Engine::new(
            Arc::new(config),
            Arc::new(MemoryStore::default()),
            BootId(1),
        );
        let hub = engine
            .get_or_create_hub(&HubName::new("chat").unwrap())
            .await
            .unwrap();
        let mut sockets = Vec::new();
        for n in 0..sessions {
            let identity = SessionIdentity {
                connection_id: ConnectionId::new(&format!("c{n}")),
                user_id: Some(UserId::new(&format!("u{n}"))),
                subprotocol: Subprotocol::Json,
                custom_subprotocol: None,
                address: None,
                is_hidden: false,
            };
            let groups = ["all", &format!("g{}", n / 2)]
                .map(|name| GroupName::new(name).unwrap())
                .to_vec();
            let session = NewSession {
                identity,
                roles: Vec::new(),
                groups,
                reconnection_token: None,
                state: None,
                producer: None,
                token: Default::default(),
                client: None,
            };
            sockets.push(hub.open(session).await.unwrap());
        }
        let keys = AccessKeys::new("a key of at least thirty-two bytes", None).unwrap();
        let rest = RestApi {
            config: engine.current_config().get(),
            identity: keys.into(),
            continuation_tokens: ContinuationTokens::new([1; 32]),
            engine: engine.clone(),
        };
        let health = Health {
            readiness: Default::default(),
            engine,
        };
        let (router, sampler) = router(health, Arc::new(rest));
        tokio::spawn(sampler);
        Self {
            router,
            hub,
            sockets,
        }
    }

    async fn get(&self, path: &str) -> Value {
        self.request(Method::GET, path).await
    }

    async fn request(&self, method: Method, path: &str) -> Value {
        let request = Request::builder()
            .method(method)
            .uri(format!("/admin/api/{path}"))
            .header("authorization", "Bearer key");
        let request = request.extension(ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 1))));
        let response = self
            .router
            .clone()
            .oneshot(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_large_hub_serves_other_requests_between_the_batches_of_a_list() {
    let is_full_size = std::env::var_os("ONCEWIRE_FULL_SIZE").is_some();
    let sessions = if is_full_size { 100_000 } else { 10_000 };
    let groups = sessions / 2 + 1;
    let fixture = Fixture::new(sessions).await;
    for (path, scanned, total) in [
        ("connections", sessions, sessions),
        ("connections?group=g7", sessions, 2),
        ("groups", groups, groups),
    ] {
        let mut served = 0;
        let other_requests = async {
            while fixture.hub.has_sessions(Audience::All).await.unwrap() {
                served += 1;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let list = tokio::select! { list = fixture.get(path) => list, () = other_requests => unreachable!() };
        assert_eq!(
            (&list["total"], &list["isComplete"]),
            (&json!(total), &json!(true)),
            "{path}"
        );
        assert!(served >= scanned / LIST_PAGE_MAX - 1, "{path}: {served}");
    }
}

#[tokio::test(start_paused = true)]
async fn groups_and_connections_are_listed_across_batches() {
    let fixture = Fixture::new(6000).await;
    let groups = fixture.get("groups?limit=2").await;
    assert_eq!(groups["total"], 3001);
    let row = |name, members| json!({"hub": "chat", "name": name, "members": members});
    assert_eq!(groups["rows"], json!([row("all", 6000), row("g0", 2)]));
    let connections = fixture
        .get(&format!("connections?limit={}", lists::ROWS_MAX))
        .await;
    let mut users: Vec<_> = (0..6000).map(|n| format!("u{n}")).collect();
    users.sort();
    let listed = connections["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row["user"].as_str().unwrap());
    assert_eq!(listed.collect::<Vec<_>>(), users[..lists::ROWS_MAX]);
}

#[tokio::test(start_paused = true)]
async fn an_audit_in_several_batches_counts_each_session_once() {
    let fixture = Fixture::new(9000).await;
    let payload = Payload::text("x".into()).unwrap();
    let metadata = Metadata::default();
    let sent = Sent {
        selection: Selection::unfiltered(Audience::All),
        ttl_seconds: 0,
        payload,
        metadata,
        is_job_despite_exclusions: false,
        is_latest: false,
    };
    fixture.hub.execute(Action::send(sent), None).await.unwrap();
    let row = json!({"hub": "chat", "published": 1, "suppressed": 0, "owed": 9000, "delivered": 9000,
                     "acknowledged": 0, "expired": 0, "waiting": 9000, "endedUnacknowledged": 0, "balanced": true});
    assert_eq!(
        fixture.get("audits").await,
        json!({"total": 1, "isComplete": true, "rows": [row]})
    );
    assert_eq!(fixture.get("audits?hub=other").await["total"], 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_above_the_concurrency_limit_is_refused() {
    let fixture = Fixture::new(1).await;
    let responses = join_all((0..=access::REQUESTS_MAX).map(|_| fixture.get("connections"))).await;
    assert_eq!(
        responses
            .iter()
            .filter(|response| response["code"] == "Error.ServiceUnavailable")
            .count(),
        1
    );
    assert_eq!(fixture.get("connections").await["total"], 1);
}

#[tokio::test(start_paused = true)]
async fn ended_sessions_and_samples_stop_growing_at_their_limits() {
    let mut fixture = Fixture::new(102).await;
    fixture.sockets.pop();
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!(
        fixture.get("overview").await["history"]
            .as_array()
            .unwrap()
            .len(),
        120
    );
    let close = Action::Close {
        selection: Selection::unfiltered(Audience::All),
        reason: String::new(),
    };
    fixture.hub.execute(close, None).await.unwrap();
    assert_eq!(
        fixture
            .get("ended-sessions?reason=closed_by_application")
            .await["total"],
        100
    );
    assert_eq!(
        fixture.get("ended-sessions?reason=client_closed").await["rows"][0]["user"],
        "u101",
        "rare reasons are kept"
    );
}

#[tokio::test]
async fn the_admin_key_does_not_allow_a_backup() {
    let fixture = Fixture::new(0).await;
    let response = fixture.request(Method::POST, "backups?to=/nowhere").await;
    assert_eq!(response["code"], "Error.NotFound");
}
