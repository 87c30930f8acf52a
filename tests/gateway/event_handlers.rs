//! What an event handler sees of the gateway and its clients, and which users it may name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::support::*;

/// HTTP would change each of these in a header or a path.
const INVALID_USERS: [&str; 7] = ["admin ", " admin", "admin\t", "admin\u{a0}", " ", ".", ".."];
const VALID_USERS: [&str; 4] = ["Ann Lee", "...", ".a", "Zoë"];

/// A gateway whose hub admits anonymous clients, and its `connect` handler.
struct Application {
    site: Site,
    _handler: AbortOnDropHandle<std::io::Result<()>>,
}

impl Application {
    async fn start(settings: &str, handler: Router) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address: SocketAddr = listener.local_addr().unwrap();
        let handler = tokio::spawn(axum::serve(listener, handler).into_future());
        let settings = format!(
            "{settings}\n[hubs.{HUB}]\nanonymous = true\n[[hubs.{HUB}.event_handlers]]\n\
             url_template = 'http://{address}/'\nsystem_events = ['connect']\n"
        );
        Self {
            site: Site::start(Store::Memory, &settings).await,
            _handler: AbortOnDropHandle::new(handler),
        }
    }

    /// Starts with a handler that names the user who is in the client's query.
    async fn naming_users() -> Self {
        let connect = async |body: String| {
            let event: Value = serde_json::from_str(&body).unwrap();
            json!({"userId": event["query"]["name"][0]}).to_string()
        };
        let validate = async || [("webhook-allowed-origin", "*")];
        let handler = Router::new().route("/", post(connect).options(validate));
        Self::start("", handler).await
    }

    fn connector(&self) -> Connector {
        Connector::new(self.site.address()).offer(RELIABLE)
    }
}

#[tokio::test]
async fn a_user_that_http_would_change_is_refused_in_a_token_and_from_a_handler() {
    let application = Application::naming_users().await;
    let statuses = async |user: &str| {
        let with_token = application.connector().token(&Token::user(user));
        let from_handler = application.connector().query("name", user);
        (with_token.status().await, from_handler.status().await)
    };
    for user in INVALID_USERS {
        assert_eq!(statuses(user).await, (401, 500), "{user:?}");
    }
    for user in VALID_USERS {
        assert_eq!(statuses(user).await, (101, 101), "{user:?}");
    }
}

#[tokio::test]
async fn a_handler_finds_the_origin_of_each_event_in_its_own_list() {
    let urls = "public_urls = ['https://example.com:8443', 'http://gateway.default.svc:8080']";
    for (allowed, expected) in [
        ("example.com:8443", "example.com:8443"),
        ("other.net, Gateway.default.svc", "Gateway.default.svc"),
        ("*, example.com", "example.com"),
        ("*", "example.com,gateway.default.svc"),
    ] {
        let connect = async move |headers: HeaderMap| {
            if headers["webhook-request-origin"] == expected {
                StatusCode::NO_CONTENT
            } else {
                StatusCode::FORBIDDEN
            }
        };
        let validate = async move || [("webhook-allowed-origin", allowed)];
        let handler = Router::new().route("/", post(connect).options(validate));
        let application = Application::start(urls, handler).await;
        assert_eq!(application.connector().status().await, 101, "{allowed}");
    }
}

#[tokio::test]
async fn connection_ids_do_not_show_who_shares_an_address() {
    let application = Application::naming_users().await;
    let mut ids = Vec::new();
    for name in ["ada", "bob", "eve", "", "", ""] {
        let connector = application.connector().query("name", name);
        let mut socket = connector.open().await.unwrap();
        socket.read_connected().await;
        ids.push(socket.identity().connection_id);
    }
    for start in [0, 8, 16, 24] {
        let parts: BTreeSet<_> = ids.iter().map(|id| &id[start..start + 8]).collect();
        assert_eq!(parts.len(), ids.len(), "{ids:?}");
    }
}

/// Starts a gateway process with one handler, which has these `keys`.
async fn process_with_handler(handler: Router, keys: &str) -> (GatewayProcess, NamedTempFile) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, handler).into_future());
    let settings = format!(
        "[[event_handlers]]\nurl_template = 'http://{address}/'\nabuse_protection = false\n{keys}"
    );
    GatewayProcess::with_settings(&settings).await
}

#[tokio::test]
async fn notifications_are_sent_again_after_429_but_not_before_retry_after() {
    const SESSIONS: usize = 20;
    const RETRY_AFTER: Duration = Duration::from_secs(3);
    let attempts = Arc::new(Mutex::new(BTreeMap::<_, Vec<Instant>>::new()));
    let seen = Arc::clone(&attempts);
    let throttle = async move |headers: HeaderMap, _body: String| {
        let key = ["ce-connectionid", "ce-eventname"].map(|name| headers[name].clone());
        let mut seen = seen.lock();
        let times = seen.entry(key).or_default();
        times.push(Instant::now());
        let status = match times.len() {
            1 => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::OK,
        };
        (status, [("retry-after", RETRY_AFTER.as_secs())])
    };
    let keys =
        "system_events = ['connected', 'disconnected']\ngroup_presence_events = ['joined', 'left']";
    let (gateway, _file) = process_with_handler(Router::new().fallback(throttle), keys).await;
    for number in 0..SESSIONS {
        let token = Token::user(&format!("user{number}")).group("room");
        let connector = Connector::new(gateway.address);
        connector.session(RELIABLE, &token).await.close(1000).await;
    }
    wait_until(async || {
        let attempts = attempts.lock();
        attempts.values().filter(|times| times.len() == 2).count() == 4 * SESSIONS
    })
    .await;
    // A slow machine only makes the pauses longer.
    for (key, times) in attempts.lock().iter() {
        assert!(times[1] - times[0] >= RETRY_AFTER, "{key:?}");
    }
}

#[tokio::test]
async fn metadata_that_cannot_be_a_header_gets_bad_request_in_events_and_invocations() {
    let handler = Router::new().fallback(async |_body: String| StatusCode::NO_CONTENT);
    let (gateway, _file) = process_with_handler(handler, "user_event_pattern = '*'").await;
    let mut socket = gateway.reliable("ann").await.unwrap();
    let refused =
        ["a\nb", "a\r", "\0", "\u{1b}[0m", "\u{7f}"].map(|value| (value, json!("BadRequest")));
    let accepted = ["", "a b\tc"].map(|value| (value, Value::Null));
    for (id, (value, error)) in (1_u64..).zip(refused.into_iter().chain(accepted)) {
        let event = json!({"type": "event", "ackId": id});
        let invoke = json!({"type": "invoke", "invocationId": id.to_string(), "target": "event"});
        for mut request in [event, invoke] {
            request["event"] = json!("note");
            request["dataType"] = json!("text");
            request["data"] = json!("hi");
            request["metadata"] = json!({"title": value});
            socket.send(request).await;
            let response = socket.read().await;
            assert_eq!(response["error"]["name"], error, "{value:?}: {response}");
        }
    }
}
