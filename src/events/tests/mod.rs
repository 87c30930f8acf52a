//! Tests of webhooks against real HTTP servers on loopback. Tests that depend on time use the runtime's
//! paused clock, which advances only when all tasks are idle.

mod active;
mod cookies;
mod delivery;
mod disconnected;
mod limits;
mod reload;
mod tls;
mod validation;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::hub::UserEvent;
use oncewire_core::log::{Disconnected, EventId, EventSubject, SessionIdentity, Time};
use oncewire_core::session::{Account, Principal};
use oncewire_protocol::wire::{
    ConnectionId, EventName, GroupName, HubName, Metadata, Payload, PayloadKind, Subprotocol,
    UserId,
};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::Webhooks;
use crate::auth::AccessKeys;
use crate::config::{Config, Overrides};
use crate::engine::ConnectRequest;

impl Webhooks {
    fn reload(&self, config: &Config) -> Result<bool, super::WebhookConfigError> {
        self.reload_with(config, || ())
    }
}

const KEY: &str = "0123456789abcdef0123456789abcdef";
/// Turns a hang into a test failure.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A request that the application received.
#[derive(Debug, Clone)]
struct RecordedRequest {
    method: Method,
    version: Version,
    /// Path and query.
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

impl RecordedRequest {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

/// An application with event handlers.
struct FakeApplication {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
}

impl FakeApplication {
    /// Starts a server that allows every origin and responds to events with `respond`.
    async fn start(respond: impl Fn(&RecordedRequest) -> Response + Send + Sync + 'static) -> Self {
        Self::serve(move |request| {
            let response = match request.method {
                Method::OPTIONS => allow_any_origin().into_response(),
                _ => respond(&request),
            };
            std::future::ready(response).boxed()
        })
        .await
    }

    /// Starts a server that responds to all requests, including validation, with `respond`.
    async fn serve(
        respond: impl Fn(RecordedRequest) -> BoxFuture<'static, Response> + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let requests = Arc::<Mutex<Vec<RecordedRequest>>>::default();
        let router = router(Arc::clone(&requests), respond);
        tokio::spawn(async move { axum::serve(listener, router).await });
        Self { address, requests }
    }

    /// Returns the events received so far.
    fn events(&self) -> Vec<RecordedRequest> {
        self.requests_with_method(&Method::POST)
    }

    fn requests_with_method(&self, method: &Method) -> Vec<RecordedRequest> {
        self.requests
            .lock()
            .iter()
            .filter(|request| request.method == *method)
            .cloned()
            .collect()
    }

    /// Returns webhooks that send all events to this server, with `extra_config` appended to the
    /// configuration.
    fn handlers(&self, extra_config: &str) -> Webhooks {
        webhooks(&handler_config(self.address, extra_config))
    }

    /// Like `handlers`, with a limit on the events in flight. It must be even.
    fn handlers_with_requests_max(&self, requests_max: usize) -> Webhooks {
        let limit = format!("http_connections_max = {}\n", requests_max / 2);
        webhooks(&(limit + &handler_config(self.address, "")))
    }
}

fn router(
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    respond: impl Fn(RecordedRequest) -> BoxFuture<'static, Response> + Send + Sync + 'static,
) -> Router {
    let respond = Arc::new(respond);
    Router::new().fallback(move |request: Request| {
        let requests = Arc::clone(&requests);
        let respond = Arc::clone(&respond);
        async move {
            let (parts, body) = request.into_parts();
            let request = RecordedRequest {
                method: parts.method,
                version: parts.version,
                path: parts.uri.path_and_query().unwrap().to_string(),
                headers: parts.headers,
                body: to_bytes(body, usize::MAX).await.unwrap(),
            };
            requests.lock().push(request.clone());
            respond(request).await
        }
    })
}

/// Returns a validation response that allows every origin.
fn allow_any_origin() -> impl IntoResponse {
    [("WebHook-Allowed-Origin", "*")]
}

/// Returns the configuration of a handler for all events of the hub `chat`.
fn handler_config(address: SocketAddr, extra_config: &str) -> String {
    format!(
        "[[hubs.chat.event_handlers]]\nurl_template = \"http://{address}/{{event}}\"\nuser_event_pattern = \"*\"\n\
         system_events = [\"connect\", \"connected\", \"disconnected\"]\n{extra_config}\n"
    )
}

fn config(text: &str) -> Config {
    Config::from_toml(text, Overrides::default()).unwrap()
}

fn webhooks(text: &str) -> Webhooks {
    let config = config(&format!(
        "public_urls = [\"https://gateway.example.net:8443/wps\"]\n{text}"
    ));
    Webhooks::new(&config, AccessKeys::new(KEY, None).unwrap(), Arc::default()).unwrap()
}

fn hub() -> HubName {
    HubName::new("chat").unwrap()
}

fn subject(id: &str) -> EventSubject {
    EventSubject {
        identity: SessionIdentity {
            connection_id: ConnectionId::new(id),
            user_id: Some(UserId::new("ann")),
            subprotocol: Subprotocol::JsonReliable,
            custom_subprotocol: None,
            address: None,
            is_hidden: false,
        },
        state: None,
    }
}

fn user_event(id: &str, text: &str) -> UserEvent {
    UserEvent {
        subject: subject(id),
        id: EventId::FromAckId(1),
        time: Time(0),
        event: EventName::new("message").unwrap(),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::copy_from_slice(text.as_bytes()),
        },
        metadata: Metadata::default(),
    }
}

fn disconnected(id: &str) -> Disconnected {
    Disconnected {
        subject: subject(id),
        number: 5,
        time: Time(0),
        reason: "gone \"home\"".to_owned(),
    }
}

fn account(user: &str) -> Account {
    Account::new(&hub(), Principal::user(&UserId::new(user)))
}

fn connect_request(id: &str) -> ConnectRequest {
    ConnectRequest {
        account: account("ann"),
        certificate: None,
        client_left: Default::default(),
        state: None,
        hub: hub(),
        connection_id: ConnectionId::new(id),
        user_id: Some(UserId::new("ann")),
        roles: vec!["webpubsub.joinLeaveGroup".to_owned()],
        groups: vec![GroupName::new("token").unwrap()],
        claims: vec![("sub".to_owned(), vec!["ann".to_owned()])],
        query: Vec::new(),
        headers: Vec::new(),
        subprotocols: vec!["json.webpubsub.azure.v1".to_owned()],
    }
}

/// Waits until `condition` holds.
async fn eventually(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::task::yield_now().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait)
        .await
        .expect("the condition never became true");
}

fn status(code: u16) -> Response {
    Response::builder()
        .status(StatusCode::from_u16(code).unwrap())
        .body(Body::empty())
        .unwrap()
}
