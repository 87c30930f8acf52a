//! Lists over many sessions, on a paused clock. `tests/operations` has the API of a real process.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ConnectInfo;
use axum::http::Request;
use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use oncewire_protocol::hub::SURVEY_PORTION_MAX;
use oncewire_protocol::log::{Audience, BootId, Selection, SessionIdentity};
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName, Subprotocol, UserId};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::*;
use crate::config::{Config, Secret};
use crate::engine::{Action, AttachedSocket, Engine, HubHandle, NewSession};
use crate::store::MemoryStore;

struct Crowd {
    router: Router,
    hub: HubHandle,
    sockets: Vec<AttachedSocket>,
}

impl Crowd {
    /// Session `c{n}` of user `u{n}` is in the groups `all` and `g{n / 2}`.
    async fn new(sessions: usize, hub_shards: u16) -> Self {
        let admin_key = Some(Secret::new("key"));
        let config = Config { admin_key, hub_shards, message_memory_bytes_max: 1 << 32, ..Config::default() };
        let engine = Engine::new(Arc::new(config), Arc::new(MemoryStore::default()), BootId(1));
        let hub = engine.hub_to_join(&HubName::new("chat").unwrap()).await.unwrap();
        let mut sockets = Vec::new();
        for n in 0..sessions {
            let identity = SessionIdentity {
                connection_id: ConnectionId::new(&format!("c{n}")),
                user_id: Some(UserId::new(&format!("u{n}"))),
                subprotocol: Subprotocol::Json,
                custom_subprotocol: None,
            };
            let groups = ["all", &format!("g{}", n / 2)].map(|name| GroupName::new(name).unwrap()).to_vec();
            let session =
                NewSession { identity, roles: Vec::new(), groups, reconnection_token: None, state: None };
            sockets.push(hub.open(session).await.unwrap());
        }
        let (router, sampling) =
            router(Health { readiness: Default::default(), engine, start_with_damaged_hubs: false });
        tokio::spawn(sampling);
        Self { router, hub, sockets }
    }

    async fn get(&self, path: &str) -> Value {
        let request = Request::get(format!("/admin/api/{path}")).header("authorization", "Bearer key");
        let request = request.extension(ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 1))));
        let response = self.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_with_100_000_sessions_serves_others_between_the_portions_of_a_list() {
    let crowd = Crowd::new(100_000, 1).await;
    for (path, looked_at, total) in
        [("connections", 100_000, 100_000), ("connections?group=g7", 100_000, 2), ("groups", 50_001, 50_001)]
    {
        let mut served = 0;
        let others = async {
            while crowd.hub.has(Audience::All).await.unwrap() {
                served += 1;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let list = tokio::select! { list = crowd.get(path) => list, () = others => unreachable!() };
        assert_eq!((&list["total"], &list["isComplete"]), (&json!(total), &json!(true)), "{path}");
        assert!(served >= looked_at / SURVEY_PORTION_MAX - 1, "{path}: {served}");
    }
}

#[tokio::test(start_paused = true)]
async fn groups_are_summed_over_shards_whose_portions_end_at_different_names() {
    let crowd = Crowd::new(6000, 3).await;
    let groups = crowd.get("groups?limit=2").await;
    assert_eq!(groups["total"], 3001);
    let row = |name, members| json!({"hub": "chat", "name": name, "members": members});
    assert_eq!(groups["rows"], json!([row("all", 6000), row("g0", 2)]));
    let connections = crowd.get(&format!("connections?limit={}", lists::ROWS_MAX)).await;
    let mut users: Vec<_> = (0..6000).map(|n| format!("u{n}")).collect();
    users.sort();
    let listed = connections["rows"].as_array().unwrap().iter().map(|row| row["user"].as_str().unwrap());
    assert_eq!(listed.collect::<Vec<_>>(), users[..lists::ROWS_MAX]);
}

#[tokio::test(start_paused = true)]
async fn one_request_too_many_is_refused() {
    let crowd = Crowd::new(1, 1).await;
    let answers = join_all((0..=access::REQUESTS_MAX).map(|_| crowd.get("connections"))).await;
    assert_eq!(answers.iter().filter(|answer| answer["code"] == "busy").count(), 1);
    assert_eq!(crowd.get("connections").await["total"], 1);
}

#[tokio::test(start_paused = true)]
async fn ends_and_history_stop_growing_at_their_limits() {
    let mut crowd = Crowd::new(102, 1).await;
    crowd.sockets.pop();
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!(crowd.get("overview").await["history"].as_array().unwrap().len(), 120);
    let close = Action::Close { selection: Selection::whole(Audience::All), reason: String::new() };
    crowd.hub.ask(close, None).await.unwrap();
    assert_eq!(crowd.get("ends?reason=closed_by_application").await["total"], 100);
    assert_eq!(crowd.get("ends?reason=client_closed").await["rows"][0]["user"], "u101", "a rare end stays");
}
