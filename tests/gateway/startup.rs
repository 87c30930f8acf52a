//! Readiness: a gateway is ready when each stored hub is live again or known to be damaged.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oncewire::store::{Log, MemoryStore, Store, StoreError, StoreErrorCause};
use oncewire_core::log::FailureCertainty;
use oncewire_protocol::wire::HubName;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::support::*;

/// A store with three existing hubs: one that opens on a signal, one that is damaged, and one that is
/// healthy.
struct StoreWithHubs {
    memory: MemoryStore,
    may_open: watch::Receiver<bool>,
}

const SLOW: &str = "slow";
const DAMAGED: &str = "damaged";

impl Store for StoreWithHubs {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        let (hub, opening, mut may_open) = (
            hub.to_string(),
            self.memory.open(hub),
            self.may_open.clone(),
        );
        async move {
            match hub.as_str() {
                DAMAGED => {
                    let cause = StoreErrorCause::Damaged {
                        location: "here".into(),
                        detail: "a bit".into(),
                    };
                    return Err(StoreError {
                        certainty: FailureCertainty::Definite,
                        cause,
                    });
                }
                SLOW => drop(may_open.wait_for(|may_open| *may_open).await),
                _ => {}
            }
            opening.await
        }
        .boxed()
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>, StoreError>> {
        let names = [SLOW, DAMAGED, HUB].map(|name| HubName::new(name).unwrap());
        std::future::ready(Ok(names.to_vec())).boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.memory.exists(hub)
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32], StoreError>> {
        self.memory.secret()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<(), StoreError>> {
        self.memory.remove(hub)
    }
}

/// Starts a gateway on that store. Also returns the sender that lets the slow hub open.
async fn start_with_stored_hubs() -> (Gateway, watch::Sender<bool>) {
    let (let_it, may_open) = watch::channel(false);
    let store = Arc::new(StoreWithHubs {
        memory: MemoryStore::default(),
        may_open,
    });
    let gateway = Gateway::with_store(store, |config| {
        config.request_timeout_seconds = 1;
        config.metrics = true;
    })
    .await;
    gateway.log().allow_error("hub=damaged");
    (gateway, let_it)
}

async fn health(gateway: &Gateway) -> (u16, HttpResponse) {
    let head = HttpRequest::new(gateway.address(), "HEAD", "/api/health")
        .send()
        .await;
    assert!(head.body.is_empty());
    let answer = HttpRequest::new(gateway.address(), "GET", "/api/health")
        .send()
        .await;
    assert_eq!(head.status, answer.status);
    (answer.status, answer)
}

fn unknown_identity() -> Identity {
    Identity {
        connection_id: "a".repeat(32),
        reconnection_token: "x".to_owned(),
    }
}

async fn recovery(gateway: &Gateway, hub: &str) -> u16 {
    gateway
        .connector()
        .hub(hub)
        .recover(&unknown_identity())
        .offer(RELIABLE)
        .status()
        .await
}

#[tokio::test]
async fn the_gateway_is_not_ready_while_a_stored_hub_is_still_being_folded() {
    let (gateway, let_it) = start_with_stored_hubs().await;
    // Serving a client shows that the listener is up.
    gateway.reliable("a").await.request_ok(join("g", 1)).await;
    let (status, answer) = health(&gateway).await;
    assert_eq!(status, 503);
    assert_eq!(answer.json()["status"], "starting");
    assert!(
        gateway
            .readiness()
            .wait_until_ready()
            .now_or_never()
            .is_none()
    );
    assert_eq!(
        recovery(&gateway, SLOW).await,
        503,
        "the hub is still starting"
    );
    let newcomer = gateway
        .connector()
        .hub(SLOW)
        .token(&Token::user("n"))
        .offer(RELIABLE);
    assert_eq!(newcomer.status().await, 503);
    let_it.send_replace(true);
    with_timeout(gateway.readiness().wait_until_ready()).await;
    assert_eq!(health(&gateway).await.0, 200);
    assert_eq!(
        recovery(&gateway, SLOW).await,
        101,
        "the recovery is now refused with 1008"
    );
}

#[tokio::test]
async fn a_damaged_hub_stops_neither_the_start_nor_the_traffic_of_the_others() {
    let (gateway, let_it) = start_with_stored_hubs().await;
    let_it.send_replace(true);
    with_timeout(gateway.readiness().wait_until_ready()).await;
    let (status, answer) = health(&gateway).await;
    assert_eq!((status, answer.json()), (200, json!({"status": "damaged"})));
    assert_eq!(
        recovery(&gateway, DAMAGED).await,
        101,
        "its sessions have ended, so the socket closes with 1008"
    );
    let newcomer = gateway
        .connector()
        .hub(DAMAGED)
        .token(&Token::user("n"))
        .offer(RELIABLE);
    assert_eq!(newcomer.status().await, 503);
    let empty = signed_at(gateway.address(), "POST", "/api/hubs/damaged/:empty");
    assert_eq!(empty.send().await.status, 503);
    gateway.reliable("a").await.request_ok(join("g", 1)).await;
    let metrics = HttpRequest::new(gateway.address(), "GET", "/metrics")
        .send()
        .await;
    let metrics = String::from_utf8(metrics.body).unwrap();
    assert!(
        metrics.contains("oncewire_hub_damaged{hub=\"damaged\"} 1\n"),
        "{metrics}"
    );
}

#[tokio::test]
async fn a_503_closes_its_connection_only_while_the_health_check_fails() {
    let (gateway, let_it) = start_with_stored_hubs().await;
    let address = gateway.address();
    let rest = signed_at(address, "HEAD", "/api/hubs/damaged/users/u").keep_alive();
    let token = Token::user("u").sign(&format!("http://{address}/client/hubs/damaged"));
    let upgrade = HttpRequest::new(address, "GET", "/client/hubs/damaged")
        .header("authorization", &format!("Bearer {token}"))
        .header("connection", "upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
        .keep_alive();
    let liveness = HttpRequest::new(address, "GET", "/livez").keep_alive();

    for request in [&rest, &upgrade] {
        let response = request.send().await;
        assert_eq!(response.status, 503);
        assert_eq!(response.header("connection"), "close");
    }
    let response = liveness.send().await;
    assert_eq!(response.status, 200);
    assert!(!response.has_header("connection"));

    let_it.send_replace(true);
    with_timeout(gateway.readiness().wait_until_ready()).await;
    for request in [&rest, &upgrade] {
        let response = request.send().await;
        assert_eq!(response.status, 503);
        assert!(!response.has_header("connection"));
    }
}

/// Overwrites the contents of a hub's segments.
fn damage(data: &Path, hub: &str) {
    let folder = data.join("hubs").join(hub);
    let files = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let segments: Vec<PathBuf> = files
        .filter(|path| path.extension().is_some_and(|suffix| suffix == "seg"))
        .collect();
    assert!(!segments.is_empty());
    for segment in segments {
        let mut bytes = std::fs::read(&segment).unwrap();
        assert!(bytes.len() > 4096);
        bytes[4096..].fill(0xa5);
        std::fs::write(&segment, bytes).unwrap();
    }
}

/// Starts `oncewire serve` on a data directory and reads its first line.
pub async fn serve(data: &Path, arguments: &[&str]) -> (GatewayProcess, SocketAddr) {
    let mut command = Command::new(BINARY);
    command
        .args(["serve", "--listen", "127.0.0.1:0", "--data-dir"])
        .arg(data)
        .args(arguments)
        .env("ONCEWIRE_PRINT_CONNECTION_STRING", "true")
        .env("ONCEWIRE_ACCESS_KEY", ACCESS_KEY)
        // A hub starts despite damage to records that a checkpoint covers.
        .env("ONCEWIRE_TEST_NO_LAST_CHECKPOINT", "1");
    let process = GatewayProcess::read_greeting(spawn_gateway(&mut command)).await;
    let address = process.address;
    (process, address)
}

/// Like `serve`. Also returns the status of the admin listener's health check, and the damaged hubs that it names.
pub async fn serve_damaged(
    data: &Path,
    arguments: &[&str],
) -> (GatewayProcess, SocketAddr, (u16, Value)) {
    let admin = oncewire_harness::nats::free_address().unwrap();
    let admin_argument = format!("--admin-listen={admin}");
    let (process, address) = serve(data, &[arguments, &[&admin_argument]].concat()).await;
    process.log().allow_error("a hub can't be started");
    let health = HttpRequest::new(admin, "GET", "/api/health").send().await;
    let damaged_hubs = health.json()["damagedHubs"].take();
    (process, address, (health.status, damaged_hubs))
}

pub async fn log_output(process: GatewayProcess) -> String {
    let (_, log) = process.stop().await;
    log
}

#[tokio::test]
async fn a_hub_that_is_damaged_on_the_disk_is_named_once_and_the_others_are_served() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let (process, address) = serve(&data, &[]).await;
    let open = async |address, hub: &str| {
        let connector = Connector::new(address)
            .hub(hub)
            .token(&Token::user("u"))
            .offer(RELIABLE);
        let mut socket = connector.open().await.unwrap();
        socket.read_connected().await;
        for ack_id in 1..=20 {
            socket
                .request_ok(publish("g", ack_id, &"x".repeat(1_000)))
                .await;
        }
        socket.identity()
    };
    let lost = open(address, "lost").await;
    let start_with_stored_hubs = open(address, HUB).await;
    log_output(process).await;
    damage(&data, "lost");

    let (process, address, health) = serve_damaged(&data, &[]).await;
    assert_eq!(health, (200, json!(["lost"])));
    for _ in 0..3 {
        let recovery = Connector::new(address)
            .hub("lost")
            .recover(&lost)
            .offer(RELIABLE);
        recovery.open().await.unwrap().drain_until_close(1008).await;
    }
    let mut socket = Connector::new(address)
        .recover(&start_with_stored_hubs)
        .offer(RELIABLE)
        .open()
        .await
        .unwrap();
    socket.request_ok(publish("g", 21, "on")).await;
    let log = log_output(process).await;
    let errors: Vec<_> = log.lines().filter(|line| line.contains("ERROR")).collect();
    assert!(errors.len() == 1 && errors[0].contains("lost"), "{log}");
}

/// The health endpoint responds as soon as the port accepts connections, and 200 means that sessions can be
/// resumed.
#[tokio::test]
async fn when_health_is_200_every_session_can_be_resumed() {
    let mut gateway = Site::start(crate::support::Store::Disk, "").await;
    let mut sessions = Vec::new();
    for number in 0..5 {
        let hub = format!("hub{number}");
        let connector = Connector::new(gateway.address()).hub(&hub);
        let mut socket = connector
            .session(RELIABLE, &Token::user("u").group("g"))
            .await;
        for ack_id in 0..200 {
            socket.send(publish("g", ack_id, &"y".repeat(2_000))).await;
        }
        socket.drain().await;
        sessions.push((hub, socket.identity()));
    }
    for _ in 0..5 {
        gateway.crash().await;
        // The gateway is ready, so no response may be 503.
        let health = HttpRequest::new(gateway.address(), "HEAD", "/api/health")
            .send()
            .await;
        assert_eq!(health.status, 200);
        for (hub, identity) in &sessions {
            let recovery = Connector::new(gateway.address())
                .hub(hub)
                .recover(identity)
                .offer(RELIABLE);
            recovery
                .open()
                .await
                .unwrap_or_else(|refused| panic!("{hub}: {refused:?}"))
                .cut();
        }
    }
}
