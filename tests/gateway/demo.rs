//! The demo page, its operations, and their access control.

use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use oncewire::demo::{BODY_BYTES_MAX, QUEUES_MAX};
use oncewire::engine::Action;
use oncewire_core::log::{SubscriptionSettings, SubscriptionStart};
use oncewire_protocol::wire::{HubName, SubscriptionName};
use serde_json::{Value, json};

use crate::gateway::tls::TlsFixture;
use crate::support::*;

const DEMO_HUB: &str = "demo";

async fn gateway() -> Gateway {
    Gateway::with(|config| config.demo = true).await
}

fn get(gateway: &Gateway, path: &str) -> HttpRequest {
    HttpRequest::new(gateway.address(), "GET", path)
}

/// Builds a POST as the demo page sends it.
fn post(gateway: &Gateway, path: &str, body: impl Into<String>) -> HttpRequest {
    HttpRequest::new(gateway.address(), "POST", path)
        .header("origin", &format!("http://{}", gateway.address()))
        .header("content-type", "application/json")
        .body(body)
}

/// Returns a well-formed request for each operation of the page.
fn posts(gateway: &Gateway) -> Vec<HttpRequest> {
    let bodies = [
        ("/demo/negotiate", r#"{"user":"ann"}"#),
        ("/demo/queue", "{}"),
        ("/demo/faults/cut", r#"{"connectionId":"c"}"#),
        (
            "/demo/faults/stall",
            r#"{"connectionId":"c","milliseconds":1}"#,
        ),
        ("/demo/faults/lose-next-ack", r#"{"connectionId":"c"}"#),
        ("/demo/restart", "{}"),
    ];
    bodies
        .map(|(path, body)| post(gateway, path, body))
        .to_vec()
}

/// Lists the files of the built page.
fn built_files() -> Vec<String> {
    fn collect(dir: &Path, files: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect(&path, files)
            } else {
                files.push(path)
            }
        }
    }
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("web-demo/dist");
    let mut files = Vec::new();
    collect(&dir, &mut files);
    files
        .iter()
        .map(|file| {
            file.strip_prefix(&dir)
                .unwrap()
                .to_str()
                .unwrap()
                .to_owned()
        })
        .collect()
}

#[tokio::test]
async fn without_the_demo_none_of_its_paths_exists() {
    let gateway = Gateway::start().await;
    let page = built_files().into_iter().map(|file| format!("/{file}"));
    for path in page.chain(["/demo/status".to_owned()]) {
        assert_eq!(get(&gateway, &path).send().await.status, 404, "{path}");
    }
    for ask in posts(&gateway) {
        assert_eq!(ask.send().await.status, 404);
    }
}

#[tokio::test]
async fn each_built_file_is_served_with_its_content_type() {
    let gateway = gateway().await;
    for file in built_files() {
        let path = if file == "index.html" {
            "/".to_owned()
        } else {
            format!("/{file}")
        };
        let answer = get(&gateway, &path).send().await;
        assert_eq!(answer.status, 200, "{path}");
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("web-demo/dist");
        assert!(
            answer.body == std::fs::read(dir.join(&file)).unwrap(),
            "{path}"
        );
        let kind = match file.rsplit_once('.').unwrap().1 {
            "html" => "text/html; charset=utf-8",
            "js" => "text/javascript; charset=utf-8",
            "css" => "text/css; charset=utf-8",
            "svg" => "image/svg+xml",
            "txt" => "text/plain; charset=utf-8",
            other => panic!("what is a {other} file served as?"),
        };
        assert_eq!(answer.header("content-type"), kind);
        assert_eq!(answer.header("x-content-type-options"), "nosniff");
        assert_eq!(
            answer.header("cache-control").contains("immutable"),
            file.starts_with("assets/"),
            "{path}"
        );
        let policy = answer.header("content-security-policy");
        assert!(
            policy.contains("default-src 'none'") && policy.contains("script-src 'self';"),
            "{policy}"
        );
        assert!(
            policy.contains(&format!(" ws://{};", gateway.address())) && !policy.contains("unsafe"),
            "{policy}"
        );
        let head = HttpRequest::new(gateway.address(), "HEAD", &path)
            .send()
            .await;
        assert_eq!((head.status, head.body.len()), (200, 0));
        assert_eq!(head.header("content-type"), kind);
    }
    for path in [
        "/assets/",
        "/assets/none.js",
        "/none",
        "/index.html",
        "/assets/../Cargo.toml",
        "/demo/none",
    ] {
        assert_eq!(get(&gateway, path).send().await.status, 404, "{path}");
    }
}

#[tokio::test]
async fn the_page_is_revalidated_and_sent_only_if_it_has_changed() {
    let gateway = gateway().await;
    let page = get(&gateway, "/").send().await;
    assert_eq!(page.header("cache-control"), "no-cache");
    let again = get(&gateway, "/")
        .header("if-none-match", page.header("etag"))
        .send()
        .await;
    assert_eq!((again.status, again.body.len()), (304, 0));
    assert_eq!(again.header("etag"), page.header("etag"));
    let other = get(&gateway, "/")
        .header("if-none-match", "\"another\"")
        .send()
        .await;
    assert_eq!((other.status, other.body.len()), (200, page.body.len()));
}

#[tokio::test]
async fn the_small_hub_shows_an_outbox_that_fills_until_its_session_ends() {
    let gateway = gateway().await;
    let ask = post(
        &gateway,
        "/demo/negotiate",
        r#"{"user":"ann","small":true}"#,
    );
    let negotiated = ask.send().await.json();
    assert_eq!(negotiated["outboxMessagesMax"], 100);
    assert_eq!(negotiated["retentionSeconds"], 3);
    let connector = gateway.connector().hub(negotiated["hub"].as_str().unwrap());
    let mut publisher = connector.clone().session(RELIABLE, &Token::user("p")).await;
    let reader = connector
        .session(RELIABLE, &Token::user("r").group("g"))
        .await;
    let path = format!("/demo/outbox?session={}", reader.identity().connection_id);
    let level = async || get(&gateway, &path).send().await.json()["messages"].clone();
    for ack_id in 1..=101 {
        assert_eq!(level().await, ack_id - 1);
        publisher.request_ok(publish("g", ack_id, "x")).await;
    }
    wait_until(async || level().await.is_null()).await;
}

#[tokio::test]
async fn a_negotiated_url_opens_a_session_only_in_the_demo_hub() {
    let gateway = gateway().await;
    for host in [
        gateway.address().to_string(),
        format!("localhost:{}", gateway.address().port()),
    ] {
        let ask = post(&gateway, "/demo/negotiate", r#"{"user":"ann & bob"}"#);
        let answer = ask
            .header("host", &host)
            .header("origin", &format!("http://{host}"))
            .send()
            .await;
        assert_eq!(answer.status, 200);
        assert_eq!(answer.header("cache-control"), "no-store");
        let negotiated = answer.json();
        assert_eq!(
            (&negotiated["hub"], &negotiated["userId"]),
            (&json!(DEMO_HUB), &json!("ann & bob"))
        );
        assert_eq!(negotiated.as_object().unwrap().len(), 5);
        let url = negotiated["url"].as_str().unwrap();
        let (base, token) = url.split_once("?access_token=").unwrap();
        assert_eq!(base, format!("ws://{host}/client/hubs/demo"));
        let connector = gateway
            .connector()
            .host(&host)
            .query("access_token", token)
            .offer(RELIABLE);
        assert_eq!(connector.clone().open().await.err(), Some(Refused(401)));
        let mut socket = connector.hub(DEMO_HUB).open().await.unwrap();
        socket.read_connected().await;
        assert_eq!(socket.user_id(), Some("ann & bob"));
        socket.request_ok(join("any room", 1)).await;
        socket
            .request_ok(publish("any other room", 2, "text"))
            .await;
    }
}

#[tokio::test]
async fn over_tls_the_negotiated_url_uses_tls() {
    let secured = TlsFixture::with(|config| config.demo = true).await;
    let tls = &secured.client;
    let address = secured.gateway.tls_address();
    let ask = HttpRequest::new(address, "POST", "/demo/negotiate")
        .with_tls(tls)
        .header("content-type", "application/json")
        .header("x-forwarded-proto", "http")
        .body(r#"{"user":"ann"}"#);
    let answer = ask
        .clone()
        .header("origin", &format!("https://{address}"))
        .send()
        .await;
    let url = answer.json()["url"].as_str().unwrap().to_owned();
    let (base, token) = url.split_once("?access_token=").unwrap();
    assert_eq!(base, format!("wss://{address}/client/hubs/demo"));
    let connector = secured
        .gateway
        .tls_connector(tls)
        .hub(DEMO_HUB)
        .query("access_token", token);
    connector
        .offer(RELIABLE)
        .open()
        .await
        .unwrap()
        .read_connected()
        .await;
    assert_eq!(
        ask.header("origin", &format!("http://{address}"))
            .send()
            .await
            .status,
        403
    );
    let page = HttpRequest::new(address, "GET", "/")
        .with_tls(tls)
        .send()
        .await;
    assert!(
        page.header("content-security-policy")
            .contains(&format!(" wss://{address};"))
    );
}

#[tokio::test]
async fn behind_a_proxy_the_negotiated_url_uses_the_public_url() {
    let public = "https://chat.example.com/wps";
    let gateway = Gateway::with(|config| {
        config.demo = true;
        config.public_urls = vec![public.parse().unwrap()];
    })
    .await;
    for path in ["/demo/negotiate", "/wps/demo/negotiate"] {
        let ask = post(&gateway, path, r#"{"user":"ann"}"#).header("host", "chat.example.com");
        let answer = ask
            .clone()
            .header("origin", "https://chat.example.com")
            .send()
            .await;
        let url = answer.json()["url"].as_str().unwrap().to_owned();
        assert!(
            url.starts_with("wss://chat.example.com/wps/client/hubs/demo?"),
            "{url}"
        );
        assert_eq!(
            ask.header("origin", "http://chat.example.com")
                .send()
                .await
                .status,
            403
        );
    }
    let moved = get(&gateway, "/wps")
        .header("host", "chat.example.com")
        .send()
        .await;
    assert_eq!((moved.status, moved.header("location")), (308, "/wps/"));
    for file in built_files() {
        let path = if file == "index.html" {
            "/wps/".to_owned()
        } else {
            format!("/wps/{file}")
        };
        let answer = get(&gateway, &path)
            .header("host", "chat.example.com")
            .send()
            .await;
        assert_eq!(answer.status, 200, "{path}");
    }
    let page = get(&gateway, "/wps/")
        .header("host", "chat.example.com")
        .send()
        .await;
    assert!(
        page.header("content-security-policy")
            .contains(" wss://chat.example.com;")
    );
}

#[tokio::test]
async fn the_status_reports_durability_and_the_current_boot() {
    let gateway = gateway().await;
    let first = get(&gateway, "/demo/status").send().await;
    assert_eq!(
        (first.status, first.header("cache-control")),
        (200, "no-store")
    );
    let status = first.json();
    let boot = status["boot"].as_str().unwrap();
    assert!(!boot.is_empty());
    assert_eq!(status["canRestart"], false);
    assert_eq!(status["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(
        (&status["store"], &status["durability"]),
        (&json!("disk"), &json!("sync"))
    );
    assert_eq!(get(&gateway, "/demo/status").send().await.json(), status);
    let other = Gateway::with(|config| {
        config.demo = true;
        config.store = oncewire::config::Store::Memory;
    })
    .await;
    let status = get(&other, "/demo/status").send().await.json();
    assert_eq!(
        (&status["store"], &status["durability"]),
        (&json!("memory"), &json!("memory"))
    );
    assert_ne!(status["boot"], boot);
}

/// Asks for a queue. Returns its name, and a session with its URL.
async fn open_queue(gateway: &Gateway) -> (String, Socket) {
    let queue = post(gateway, "/demo/queue", "{}").send().await.json();
    let url = queue["url"].as_str().unwrap();
    let (_, token) = url.split_once("?access_token=").unwrap();
    let connector = gateway.connector().query("access_token", token);
    let connector = connector.offer(RELIABLE).hub(DEMO_HUB);
    let mut socket = connector.open().await.unwrap();
    socket.read_connected().await;
    (queue["name"].as_str().unwrap().to_owned(), socket)
}

#[tokio::test]
async fn a_visitor_can_work_only_on_their_own_queue() {
    let gateway = gateway().await;
    let (name, mut socket) = open_queue(&gateway).await;
    let (other_name, _other_socket) = open_queue(&gateway).await;
    let subscribe = |name: &str, ack_id: u64| json!({"type": "subscribe", "subscription": name, "credit": 1, "ackId": ack_id});
    socket
        .request_refused(subscribe(&other_name, 1), "Forbidden")
        .await;
    socket.request_ok(subscribe(&name, 2)).await;
}

#[tokio::test]
async fn a_queue_refuses_jobs_after_a_few_kilobytes() {
    let gateway = gateway().await;
    let (name, mut socket) = open_queue(&gateway).await;
    let job = "x".repeat(3000);
    socket.request_ok(publish(&name, 1, job.as_str())).await;
    socket.request_ack(publish(&name, 2, job.as_str())).await;
    socket
        .request_refused(publish(&name, 3, job.as_str()), "TooManyRequests")
        .await;
}

#[tokio::test]
async fn queues_are_limited_and_only_expired_ones_are_deleted() {
    let gateway = gateway().await;
    let hub_name = HubName::new(DEMO_HUB).unwrap();
    let hub = gateway.engine().get_or_create_hub(&hub_name).await.unwrap();
    let [expired, foreign] =
        ["demo-queue-1-ab", "jobs"].map(|name| SubscriptionName::new(name).unwrap());
    for name in [&expired, &foreign] {
        let settings = SubscriptionSettings {
            groups: vec!["jobs".to_owned()],
            ..SubscriptionSettings::default()
        };
        let action = Action::put_subscription(name.clone(), settings, SubscriptionStart::New);
        hub.execute(action, None).await.unwrap();
    }

    let mut statuses = Vec::new();
    // In bursts, of which the last one crosses the limit.
    while statuses.len() <= QUEUES_MAX {
        let burst =
            (0..10).map(|_| async { post(&gateway, "/demo/queue", "{}").send().await.status });
        statuses.extend(join_all(burst).await);
    }
    statuses.sort();
    let (accepted, refused) = statuses.split_at(QUEUES_MAX);
    assert!(accepted.iter().all(|&status| status == 200), "{statuses:?}");
    assert!(refused.iter().all(|&status| status == 429), "{statuses:?}");
    assert!(hub.subscription(&expired).await.unwrap().is_none());
    assert!(hub.subscription(&foreign).await.unwrap().is_some());
    assert_eq!(hub.subscriptions().await.unwrap().len(), QUEUES_MAX + 1);
}

#[tokio::test]
async fn a_host_name_that_allows_dns_rebinding_is_refused() {
    let gateway = gateway().await;
    let reads = ["/", "/demo/status"].map(|path| get(&gateway, path));
    for ask in reads.into_iter().chain(posts(&gateway)) {
        for host in ["evil.example", "localhost.evil.example", "10.0.0.1:8080"] {
            let foreign = ask
                .clone()
                .header("host", host)
                .header("origin", &format!("http://{host}"));
            let answer = foreign.send().await;
            assert_eq!(answer.status, 403, "{host}");
            assert!(
                answer.json()["error"]
                    .as_str()
                    .unwrap()
                    .contains("public_urls")
            );
        }
    }
}

#[tokio::test]
async fn another_sites_page_can_read_nothing_and_change_nothing() {
    let gateway = gateway().await;
    for ask in posts(&gateway) {
        for origin in ["https://evil.example", "http://127.0.0.1:1", "null"] {
            assert_eq!(
                ask.clone().header("origin", origin).send().await.status,
                403,
                "{origin}"
            );
        }
        assert_eq!(ask.clone().without("origin").send().await.status, 403);
        let answer = ask.send().await;
        assert_ne!(answer.status, 403);
    }
    let status = get(&gateway, "/demo/status")
        .header("origin", "https://evil.example")
        .send()
        .await;
    let text = format!("{status:?}");
    assert!(!text.contains("access-control-allow"), "{text}");
}

#[tokio::test]
async fn requests_outside_the_demo_skip_its_origin_checks() {
    let gateway = gateway().await;
    for method in ["GET", "POST"] {
        let ask = HttpRequest::new(gateway.address(), method, "/nothing/here")
            .header("host", "elsewhere.example");
        assert_eq!(ask.send().await.status, 404, "{method}");
    }
}

#[tokio::test]
async fn a_body_must_be_small_well_formed_json() {
    let gateway = gateway().await;
    for ask in posts(&gateway) {
        for content_type in [
            "text/plain",
            "application/x-www-form-urlencoded",
            "application/jsonx",
            "",
        ] {
            assert_eq!(
                ask.clone()
                    .header("content-type", content_type)
                    .send()
                    .await
                    .status,
                415
            );
        }
        assert_eq!(ask.clone().without("content-type").send().await.status, 415);
        let with_charset = ask
            .clone()
            .header("content-type", "Application/JSON; charset=utf-8");
        assert_ne!(with_charset.send().await.status, 415);
        for body in ["", "{", "[]", r#"["ann"]"#, "null", r#"{"unknown":1}"#] {
            assert_eq!(ask.clone().body(body).send().await.status, 400, "{body}");
        }
        assert_eq!(
            ask.clone()
                .body(" ".repeat(BODY_BYTES_MAX))
                .send()
                .await
                .status,
            400
        );
        assert_eq!(
            ask.clone()
                .body(" ".repeat(BODY_BYTES_MAX + 1))
                .send()
                .await
                .status,
            413
        );
    }
    for path in [
        "negotiate",
        "restart",
        "faults/cut",
        "faults/stall",
        "faults/lose-next-ack",
    ] {
        assert_eq!(
            get(&gateway, &format!("/demo/{path}")).send().await.status,
            405,
            "{path}"
        );
    }
    assert_eq!(
        post(&gateway, "/demo/status", "{}").send().await.status,
        405
    );
}

#[tokio::test]
async fn an_unsupervised_process_is_not_killed() {
    let gateway = gateway().await;
    let answer = post(&gateway, "/demo/restart", "{}").send().await;
    assert_eq!(answer.status, 409);
    assert!(
        answer.json()["error"]
            .as_str()
            .unwrap()
            .contains("oncewire dev")
    );
    assert_eq!(
        get(&gateway, "/demo/status").send().await.json()["canRestart"],
        false
    );
}

#[tokio::test]
async fn a_users_name_is_neither_blank_nor_long() {
    const USER_BYTES_MAX: usize = 128;
    let gateway = gateway().await;
    let negotiate = async |user: Value| {
        post(
            &gateway,
            "/demo/negotiate",
            json!({ "user": user }).to_string(),
        )
        .send()
        .await
        .status
    };
    assert_eq!(negotiate(json!("x".repeat(USER_BYTES_MAX))).await, 200);
    for user in [
        json!("x".repeat(USER_BYTES_MAX + 1)),
        json!(""),
        json!(" "),
        json!(1),
        json!(null),
    ] {
        assert_eq!(negotiate(user.clone()).await, 400, "{user}");
    }
}
