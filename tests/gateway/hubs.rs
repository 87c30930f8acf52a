//! The requests that create a hub, and the limit on the number of hubs.

use std::sync::Arc;

use oncewire::config::Durability;
use oncewire::store::EmbeddedStore;
use tempfile::TempDir;

use super::startup::{log_output, serve};
use crate::support::*;

const VERSION: &str = "api-version=2024-12-01";

/// Starts a gateway on `directory`, with an optional limit on hubs.
async fn on_disk(directory: &TempDir, hubs_max: Option<usize>) -> Gateway {
    let store = EmbeddedStore::open(directory.path(), |_| Durability::Os).unwrap();
    Gateway::with_store(Arc::new(store), |config| {
        config.hubs_max = hubs_max;
        config.limits.groups_per_session_max = 1;
    })
    .await
}

fn hubs(directory: &TempDir) -> Vec<String> {
    let entries = std::fs::read_dir(directory.path().join("hubs")).unwrap();
    let mut hubs: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    hubs.sort();
    hubs
}

fn signed(gateway: &Gateway, method: &'static str, target: &str) -> HttpRequest {
    let token = Token::bare().sign(&format!("http://{}{target}", gateway.address()));
    HttpRequest::new(gateway.address(), method, target)
        .header("authorization", &format!("Bearer {token}"))
        .header("content-length", "0")
}

#[tokio::test]
async fn the_rest_api_creates_no_hub() {
    let directory = TempDir::new().unwrap();
    let gateway = on_disk(&directory, None).await;
    for (method, path, status) in [
        ("POST", "users/a/:send", 202),
        ("POST", "groups/g/:send", 202),
        ("POST", "connections/c/:send", 202),
        ("POST", ":send", 202),
        ("POST", ":closeConnections", 204),
        ("POST", "groups/g/:closeConnections", 204),
        ("POST", "users/u/:closeConnections", 204),
        ("DELETE", "connections/c", 204),
        ("HEAD", "connections/c", 404),
        ("HEAD", "users/u", 404),
        ("HEAD", "groups/g", 404),
        ("PUT", "groups/g/connections/c", 404),
        ("DELETE", "groups/g/connections/c", 204),
        ("PUT", "users/u/groups/g", 404),
        ("DELETE", "users/u/groups/g", 204),
        ("DELETE", "users/u/groups", 204),
        ("DELETE", "connections/c/groups", 204),
        (
            "PUT",
            "permissions/sendToGroup/connections/c?targetName=g",
            404,
        ),
        (
            "DELETE",
            "permissions/sendToGroup/connections/c?targetName=g",
            204,
        ),
        (
            "HEAD",
            "permissions/sendToGroup/connections/c?targetName=g",
            404,
        ),
        ("GET", "groups/g/connections", 200),
        ("POST", ":generateToken", 200),
    ] {
        let sign = if path.contains('?') { '&' } else { '?' };
        let ask = signed(
            &gateway,
            method,
            &format!("/api/hubs/new/{path}{sign}{VERSION}"),
        );
        let ask = ask
            .header("x-ms-client-request-id", path)
            .header("content-type", "text/plain");
        let answer = ask
            .body(if path.ends_with(":send") { "hi" } else { "" })
            .send()
            .await;
        assert_eq!(
            answer.status,
            status,
            "{method} {path}: {}",
            String::from_utf8_lossy(&answer.body)
        );
    }
    for path in [":addToGroups", ":removeFromGroups"] {
        let ask = signed(&gateway, "POST", &format!("/api/hubs/new/{path}?{VERSION}"));
        let answer = ask
            .header("content-type", "application/json")
            .body("{\"groups\":[\"g\"]}")
            .send()
            .await;
        assert_eq!(answer.status, 200, "{path}");
    }
    assert_eq!(hubs(&directory), [""; 0]);
    assert!(gateway.engine().hub_counts().is_empty());
    gateway.shut_down().await;
}

#[tokio::test]
async fn a_client_that_is_refused_leaves_no_hub() {
    let directory = TempDir::new().unwrap();
    let gateway = on_disk(&directory, None).await;
    let connector = || gateway.connector().hub("new").offer(RELIABLE);
    assert_eq!(connector().status().await, 401);
    assert_eq!(
        connector()
            .token(&Token::bare().key("another key of thirty-two bytes!"))
            .status()
            .await,
        401
    );
    assert_eq!(
        connector()
            .token(&Token::bare().group("one").group("two"))
            .status()
            .await,
        400
    );
    let identity = gateway.reliable("a").await.identity();
    connector()
        .recover(&identity)
        .open()
        .await
        .unwrap()
        .expect_close(1008)
        .await;
    assert_eq!(hubs(&directory), [HUB]);
    connector()
        .token(&Token::bare().group("one"))
        .open()
        .await
        .unwrap();
    assert_eq!(hubs(&directory).len(), 2);
    gateway.shut_down().await;
}

#[tokio::test]
async fn a_hub_over_the_limit_is_503_with_retry_after() {
    let directory = TempDir::new().unwrap();
    let gateway = on_disk(&directory, Some(1)).await;
    let mut client = gateway.reliable("a").await;
    let token = Token::bare().sign(&format!("http://{}/client/hubs/new", gateway.address()));
    let ask = HttpRequest::new(
        gateway.address(),
        "GET",
        &format!("/client/hubs/new?access_token={token}"),
    );
    let ask = ask
        .header("connection", "Upgrade")
        .header("upgrade", "websocket");
    let ask = ask
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==");
    let answer = ask.send().await;
    assert_eq!((answer.status, answer.header("retry-after")), (503, "60"));
    // A recovery doesn't create the hub, and is definitely refused.
    let identity = client.identity();
    gateway
        .connector()
        .hub("new")
        .recover(&identity)
        .offer(RELIABLE)
        .open()
        .await
        .unwrap()
        .expect_close(1008)
        .await;
    assert_eq!(hubs(&directory), [HUB]);
    gateway.reliable("b").await;
    let send = signed(
        &gateway,
        "POST",
        &format!("/api/hubs/{HUB}/:send?{VERSION}"),
    );
    assert_eq!(
        send.header("content-type", "text/plain")
            .body("hi")
            .send()
            .await
            .status,
        202
    );
    assert_eq!(client.drain().await.len(), 1);
    gateway.shut_down().await;
}

/// After a restart, all stored hubs are served even if they exceed the limit.
#[tokio::test]
async fn existing_hubs_are_served_even_over_the_limit() {
    let directory = TempDir::new().unwrap();
    let gateway = on_disk(&directory, None).await;
    let mut identities = Vec::new();
    for hub in ["one", "two"] {
        let mut socket = gateway
            .connector()
            .hub(hub)
            .token(&Token::user("a"))
            .offer(RELIABLE)
            .open()
            .await
            .unwrap();
        socket.read_connected().await;
        identities.push((hub, socket.identity()));
    }
    gateway.shut_down().await;
    let store = with_timeout(async {
        loop {
            match EmbeddedStore::open(directory.path(), |_| Durability::Os) {
                Ok(store) => return store,
                Err(_) => wait_quiet_period().await,
            }
        }
    })
    .await;
    let gateway = Gateway::with_store(Arc::new(store), |config| config.hubs_max = Some(1)).await;
    for hub in ["one", "two"] {
        with_timeout(async {
            while gateway
                .connector()
                .hub(hub)
                .token(&Token::user("b"))
                .offer(RELIABLE)
                .status()
                .await
                != 101
            {
                wait_quiet_period().await;
            }
        })
        .await;
    }
    assert_eq!(
        gateway
            .connector()
            .hub("three")
            .token(&Token::user("b"))
            .offer(RELIABLE)
            .status()
            .await,
        503
    );
}

for_each_store!(
    each_way_to_create_a_hub_names_logs_and_counts_hubs_max,
    refuse_hubs
);

/// With 18, the application is refused its 17th hub, because the rest is left to others.
async fn refuse_hubs(store: Store) {
    const WAYS: [(&str, &str); 2] = [
        ("POST", "users/ann/:revokeTokens"),
        ("PUT", "subscriptions/jobs"),
    ];
    let site = Site::start(store, "hubs_max = 18\nmetrics = true").await;
    let address = site.address();
    let create = async |hub: &str, (method, path): (&'static str, &str)| {
        let request = signed_at(address, method, &format!("/api/hubs/{hub}/{path}"));
        if method == "POST" {
            return request.send().await;
        }
        let request = request.header("content-type", "application/json");
        request.body(r#"{"groups": ["in"]}"#).send().await
    };
    let connect = |hub: &str, user: &str| {
        let connector = Connector::new(address).hub(hub);
        connector.token(&Token::user(user)).offer(RELIABLE)
    };
    let expect_refusals = async || {
        for way in WAYS {
            let response = create("excess", way).await;
            let text = String::from_utf8_lossy(&response.body);
            assert!(
                response.status == 503 && text.contains("hubs_max"),
                "{text}"
            );
        }
    };
    for number in 0..16 {
        assert_eq!(create(&format!("h{number}"), WAYS[0]).await.status, 204);
    }
    expect_refusals().await;
    let _ann = connect("first", "ann").open().await.unwrap();
    let _bob = connect("second", "bob").open().await.unwrap();
    expect_refusals().await;
    assert_eq!(connect("excess", "cy").status().await, 503);

    let counts = [
        r#"oncewire_rest_requests_refused_total{reason="hubs_max"} 4"#,
        r#"oncewire_upgrades_refused_total{reason="hubs_max"} 1"#,
    ];
    wait_until(async || {
        let metrics = HttpRequest::new(address, "GET", "/metrics").send().await;
        let metrics = String::from_utf8(metrics.body).unwrap();
        counts.iter().all(|count| metrics.contains(count))
    })
    .await;
}

#[tokio::test]
async fn a_hub_that_hubs_max_refuses_to_the_rest_api_is_logged_once() {
    let directory = TempDir::new().unwrap();
    let config = directory.path().join("oncewire.toml");
    std::fs::write(&config, "hubs_max = 1").unwrap();
    let argument = format!("--config={}", config.display());
    let (process, address) = serve(&directory.path().join("data"), &[&argument]).await;
    for (hub, status) in [("first", 204), ("excess", 503), ("excess", 503)] {
        let path = format!("/api/hubs/{hub}/users/ann/:revokeTokens");
        let response = signed_at(address, "POST", &path).send().await;
        assert_eq!(response.status, status);
    }
    let log = log_output(process).await;
    let is_warning = |line: &&str| line.contains("hubs_max") && line.contains("excess");
    assert_eq!(log.lines().filter(is_warning).count(), 1, "{log}");
}
