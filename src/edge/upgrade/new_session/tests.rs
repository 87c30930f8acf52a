use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::log::BootId;
use oncewire_core::log::PresenceNotification;
use oncewire_protocol::wire::{GroupName, UserId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};

use super::*;
use crate::auth::{AccessKeys, ReconnectionTokens};
use crate::config::{Config, HubOverrides, Limits, Store};
use crate::edge::shared::DISCONNECT_EVENTS_MAX;
use crate::edge::{Admission, Edge, HttpRoutes, Listeners, listen, serve};
use crate::engine::{
    ConnectError, ConnectRequest, ConnectTurn, ConnectedEvent, Engine, EngineOptions, EventError,
    EventHandlers, HandlerResponse, UserEvent,
};
use crate::store::MemoryStore;

type ConnectResult = Result<ConnectResponse, ConnectError>;

/// Handles `connect` for the hub `asked` only, and lets the test respond.
struct FakeHandlers {
    calls: mpsc::UnboundedSender<(ConnectRequest, oneshot::Sender<ConnectResult>)>,
    disconnects: mpsc::UnboundedSender<Disconnected>,
    changes: watch::Sender<u64>,
}

impl EventHandlers for FakeHandlers {
    fn config_changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn has_connect_handler(&self, hub: &HubName) -> bool {
        hub.as_str() == "asked"
    }

    fn has_disconnected_handler(&self, _: &HubName) -> bool {
        true
    }

    fn connect(
        &self,
        connecting: ConnectRequest,
        _: Option<ConnectTurn>,
    ) -> BoxFuture<'static, ConnectResult> {
        let (reply, response) = oneshot::channel();
        self.calls.send((connecting, reply)).unwrap();
        response
            .map(|response| response.unwrap_or(Err(ConnectError::Failed)))
            .boxed()
    }

    fn connected(&self, _: &HubName, _: ConnectedEvent) {}

    fn presence_event(&self, _: &HubName, _: PresenceNotification) -> BoxFuture<'static, bool> {
        std::future::ready(true).boxed()
    }

    fn user_event(
        &self,
        _: &HubName,
        _: UserEvent,
    ) -> BoxFuture<'static, Result<HandlerResponse, EventError>> {
        std::future::ready(Err(EventError::NoHandler)).boxed()
    }

    /// Never completes, so the notification stays in flight.
    fn disconnected(&self, _: &HubName, disconnected: Disconnected) -> BoxFuture<'static, bool> {
        self.disconnects.send(disconnected).unwrap();
        std::future::pending().boxed()
    }
}

/// The calls that the fake handlers have received.
struct HandlerEvents {
    calls: mpsc::UnboundedReceiver<(ConnectRequest, oneshot::Sender<ConnectResult>)>,
    disconnects: mpsc::UnboundedReceiver<Disconnected>,
}

impl HandlerEvents {
    async fn next_call(&mut self) -> (ConnectRequest, oneshot::Sender<ConnectResult>) {
        self.calls.recv().await.unwrap()
    }
}

/// Returns an edge whose hubs allow anonymous clients, and the calls that its handlers receive.
fn edge(mut config: Config) -> (Edge, HandlerEvents) {
    for hub in ["asked", "other"] {
        config.hubs.insert(
            hub.to_owned(),
            HubOverrides {
                anonymous: true,
                ..HubOverrides::default()
            },
        );
    }
    let (calls, calls_rx) = mpsc::unbounded_channel();
    let (disconnects_tx, disconnects_rx) = mpsc::unbounded_channel();
    let application = FakeHandlers {
        calls,
        disconnects: disconnects_tx,
        changes: watch::Sender::new(0),
    };
    let config = Arc::new(config);
    let store = Arc::new(MemoryStore::default());
    let options = EngineOptions {
        event_handlers: Arc::new(application),
        ..EngineOptions::default()
    };
    let engine = Engine::with_options(Arc::clone(&config), store, BootId(1), options);
    let edge = Edge {
        config,
        identity: AccessKeys::new("a key of at least thirty-two bytes", None)
            .unwrap()
            .into(),
        reconnection_tokens: Arc::new(ReconnectionTokens::new([1; 32])),
        engine,
        faults: None,
    };
    (
        edge,
        HandlerEvents {
            calls: calls_rx,
            disconnects: disconnects_rx,
        },
    )
}

/// An edge that listens on a local port.
struct TestServer {
    port: u16,
    events: HandlerEvents,
    stop: Option<oneshot::Sender<()>>,
}

impl TestServer {
    fn start(config: Config) -> Self {
        let (edge, events) = edge(config);
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let port = listener.local_addr().unwrap().port();
        let (stop, stopped) = oneshot::channel::<()>();
        let listeners = Listeners {
            http: Some(listener),
            https: None,
            admission: Admission::new(&edge.config, Arc::default()),
        };
        tokio::spawn(serve(
            edge,
            listeners,
            HttpRoutes::default(),
            stopped.map(drop),
        ));
        Self {
            port,
            events,
            stop: Some(stop),
        }
    }

    /// Connects and sends an upgrade request.
    async fn send_upgrade(&self, target: &str, extra_headers: &str) -> TcpStream {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        let request = format!(
            "GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{extra_headers}\r\n"
        );
        socket.write_all(request.as_bytes()).await.unwrap();
        socket
    }
}

/// Reads a response. Returns its head in lower case, and its body.
async fn read_response(socket: &mut TcpStream) -> (String, String) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
    let length = head
        .split("content-length: ")
        .nth(1)
        .and_then(|rest| rest.split("\r\n").next());
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    socket.read_exact(&mut body).await.unwrap();
    (head, String::from_utf8(body).unwrap())
}

async fn status(socket: &mut TcpStream) -> u16 {
    read_response(socket).await.0[9..12].parse().unwrap()
}

fn accepted() -> ConnectResponse {
    ConnectResponse {
        user_id: None,
        roles: Vec::new(),
        groups: Vec::new(),
        subprotocol: None,
        state: None,
    }
}

const HUB_WITH_HANDLER: &str = "/client/hubs/asked";
const HUB_WITHOUT_HANDLER: &str = "/client/hubs/other";
const RELIABLE: &str = "Sec-WebSocket-Protocol: json.reliable.webpubsub.azure.v1\r\n";

#[tokio::test]
async fn a_session_opens_with_the_user_that_the_handler_returns() {
    let mut server = TestServer::start(Config::default());
    let mut socket = server
        .send_upgrade(&format!("{HUB_WITH_HANDLER}?room=7"), RELIABLE)
        .await;
    let (connecting, reply) = server.events.next_call().await;
    assert_eq!(
        connecting.query,
        [("room".to_owned(), vec!["7".to_owned()])]
    );
    assert_eq!(
        connecting.subprotocols,
        ["json.reliable.webpubsub.azure.v1"]
    );
    let ann = ConnectResponse {
        user_id: Some(UserId::new("ann")),
        ..accepted()
    };
    reply.send(Ok(ann)).unwrap();
    let (head, _) = read_response(&mut socket).await;
    assert!(head.starts_with("http/1.1 101 "), "{head}");
    let mut first = vec![0; 512];
    let read = socket.read(&mut first).await.unwrap();
    let first = String::from_utf8_lossy(&first[..read]);
    assert!(first.contains(r#""userId":"ann""#), "{first}");
    assert!(first.contains(connecting.connection_id.as_str()), "{first}");
}

#[tokio::test]
async fn handler_refusals_and_failures_map_to_http_statuses() {
    let mut server = TestServer::start(Config::default());
    for (refused, expected) in [
        (ConnectError::Refused(403), "403"),
        (ConnectError::Refused(401), "401"),
        (ConnectError::Refused(429), "429"),
        (ConnectError::Failed, "500"),
        (ConnectError::FailedWithStatus(502), "502"),
        (ConnectError::Busy, "503"),
    ] {
        let mut socket = server.send_upgrade(HUB_WITH_HANDLER, RELIABLE).await;
        server
            .events
            .next_call()
            .await
            .1
            .send(Err(refused))
            .unwrap();
        let (head, body) = read_response(&mut socket).await;
        assert!(head.starts_with(&format!("http/1.1 {expected} ")), "{head}");
        assert!(head.contains("content-type: text/plain"), "{head}");
        let is_failure = matches!(
            refused,
            ConnectError::Failed | ConnectError::FailedWithStatus(_)
        );
        let expected_text = if is_failure {
            "the application's connect handler failed"
        } else {
            "the application "
        };
        assert!(body.starts_with(expected_text), "{body}");
        assert_eq!(head.contains("www-authenticate: bearer"), expected == "401");
    }
    assert!(
        server.events.disconnects.try_recv().is_err(),
        "a refused client causes no `disconnected` event"
    );
}

#[tokio::test]
async fn a_handler_may_choose_any_subprotocol_that_is_offered() {
    let mut server = TestServer::start(Config::default());
    let offer = "Sec-WebSocket-Protocol: mine, json.webpubsub.azure.v1, JSON.reliable.webpubsub.azure.v1\r\n";
    // An unreliable session ends with its socket.
    let mut open = Vec::new();
    for (chosen, expected) in [
        (None, Some("json.webpubsub.azure.v1")),
        (Some(""), Some("json.webpubsub.azure.v1")),
        (Some("mine"), Some("mine")),
        (
            Some("json.reliable.webpubsub.azure.v1"),
            Some("json.reliable.webpubsub.azure.v1"),
        ),
        (Some("theirs"), None),
    ] {
        let mut socket = server.send_upgrade(HUB_WITH_HANDLER, offer).await;
        let chosen = ConnectResponse {
            subprotocol: chosen.map(str::to_owned),
            ..accepted()
        };
        let (connecting, reply) = server.events.next_call().await;
        reply.send(Ok(chosen)).unwrap();
        let (head, _) = read_response(&mut socket).await;
        match expected {
            Some(name) => assert!(
                head.contains(&format!("sec-websocket-protocol: {name}\r\n")),
                "{head}"
            ),
            None => {
                assert!(head.starts_with("http/1.1 500 "), "{head}");
                let disconnected =
                    timeout(Duration::from_secs(60), server.events.disconnects.recv()).await;
                let disconnected = disconnected
                    .expect("the handler has accepted the client")
                    .unwrap();
                assert_eq!(
                    disconnected.subject.identity.connection_id,
                    connecting.connection_id
                );
            }
        }
        open.push(socket);
    }
    let mut without = server.send_upgrade(HUB_WITH_HANDLER, "").await;
    server
        .events
        .next_call()
        .await
        .1
        .send(Ok(ConnectResponse {
            subprotocol: Some("mine".into()),
            ..accepted()
        }))
        .unwrap();
    assert_eq!(status(&mut without).await, 500);
}

#[tokio::test]
async fn other_checks_come_before_the_handler() {
    let mut server = TestServer::start(Config::default());
    for (query, expected) in [("?access_token=x", 401), ("?webpubsub_mode=nonsense", 400)] {
        let mut socket = server
            .send_upgrade(&format!("{HUB_WITH_HANDLER}{query}"), RELIABLE)
            .await;
        assert_eq!(status(&mut socket).await, expected);
    }
    let recovery = format!("{HUB_WITH_HANDLER}?awps_connection_id=c&awps_reconnection_token=t");
    assert_eq!(
        status(&mut server.send_upgrade(&recovery, RELIABLE).await).await,
        101,
        "and then 1008"
    );
    assert!(server.events.calls.try_recv().is_err());
}

#[tokio::test]
async fn waiting_for_a_handler_does_not_count_against_the_handshake_limit() {
    let mut server = TestServer::start(Config {
        limits: Limits {
            handshakes_max: Some(1),
            ..Limits::default()
        },
        ..Config::default()
    });
    let mut slow = server.send_upgrade(HUB_WITH_HANDLER, RELIABLE).await;
    let (_, reply) = server.events.next_call().await;
    assert_eq!(
        status(&mut server.send_upgrade(HUB_WITHOUT_HANDLER, RELIABLE).await).await,
        101
    );
    reply.send(Ok(accepted())).unwrap();
    assert_eq!(status(&mut slow).await, 101);
}

#[tokio::test]
async fn waiting_for_a_handler_counts_against_the_socket_limit() {
    let mut server = TestServer::start(Config {
        limits: Limits {
            socket_slots: Some(1),
            ..Limits::default()
        },
        store: Store::Memory,
        ..Config::default()
    });
    let mut slow = server.send_upgrade(HUB_WITH_HANDLER, RELIABLE).await;
    let (_, reply) = server.events.next_call().await;
    assert_eq!(
        status(&mut server.send_upgrade(HUB_WITHOUT_HANDLER, RELIABLE).await).await,
        503
    );
    reply.send(Err(ConnectError::Refused(403))).unwrap();
    assert_eq!(status(&mut slow).await, 403);
    assert_eq!(
        status(&mut server.send_upgrade(HUB_WITHOUT_HANDLER, RELIABLE).await).await,
        101
    );
}

#[tokio::test(start_paused = true)]
async fn the_handshake_timeout_excludes_the_wait_for_the_handler() {
    let mut server = TestServer::start(Config::default());
    let mut socket = server.send_upgrade(HUB_WITH_HANDLER, RELIABLE).await;
    let (_, reply) = server.events.next_call().await;
    tokio::time::sleep(Duration::from_secs(
        10 * Config::default().request_timeout_seconds,
    ))
    .await;
    reply.send(Ok(accepted())).unwrap();
    assert_eq!(status(&mut socket).await, 101);
}

#[tokio::test]
async fn a_stopping_gateway_waits_for_no_handler() {
    let mut server = TestServer::start(Config::default());
    let mut socket = server.send_upgrade(HUB_WITH_HANDLER, RELIABLE).await;
    let (_, reply) = server.events.next_call().await;
    server.stop.take().unwrap().send(()).unwrap();
    assert_eq!(status(&mut socket).await, 503);
    assert!(reply.is_closed());
}

fn shared(edge: Edge) -> Arc<Shared> {
    let admission = crate::edge::Admission::new(&edge.config, Arc::default());
    Shared::new(edge, admission)
}

async fn pending_session(shared: &Arc<Shared>) -> PendingSession {
    let params = NewSessionParams {
        hub: HubName::new("asked").unwrap(),
        user_id: None,
        roles: Vec::new(),
        groups: Vec::new(),
        rewind: None,
        raw_target: None,
        token: Default::default(),
        client_id: None,
    };
    let selected = SubprotocolSelection {
        subprotocol: Subprotocol::JsonReliable,
        offered_name: None,
    };
    PendingSession::new(shared, params, selected, None, SlotKind::WebSocket)
        .await
        .unwrap()
}

fn request() -> request::Parts {
    axum::http::Request::new(()).into_parts().0
}

/// Lets the handler accept a client with too many groups, so that opening the session fails.
async fn accept_then_fail_to_open(
    shared: &Arc<Shared>,
    events: &mut HandlerEvents,
) -> (ConnectRequest, Option<UpgradeError>) {
    let pending_session = pending_session(shared).await;
    let request = request();
    let groups = ["a", "b"]
        .map(|group| GroupName::new(group).unwrap())
        .to_vec();
    let respond = async {
        let (connecting, reply) = events.next_call().await;
        reply
            .send(Ok(ConnectResponse {
                groups,
                ..accepted()
            }))
            .unwrap();
        connecting
    };
    let (connecting, result) =
        tokio::join!(respond, pending_session.call_connect_handler(&request));
    (connecting, result.ok().unwrap().open(false).await.err())
}

#[tokio::test]
async fn a_handler_can_replace_the_producer_role_of_the_token_but_not_drop_it() {
    let shared = shared(edge(Config::default()).0);
    let old = "oncewire.producer.p@0000000000000001.5";
    let new = "oncewire.producer.p@0000000000000001.9";
    for (returned, expected) in [
        (vec![], vec![old]),
        (vec!["b"], vec!["b", old]),
        (vec![new], vec![new]),
    ] {
        let mut session = pending_session(&shared).await;
        session.params.roles = vec!["a".to_owned(), old.to_owned()];
        let response = ConnectResponse {
            roles: returned.into_iter().map(str::to_owned).collect(),
            ..accepted()
        };
        let mut session = session.apply_handler_response(response, "").ok().unwrap();
        session.acceptance.take().unwrap().disconnect_guard.disarm();
        assert_eq!(session.params.roles, expected);
    }
}

#[tokio::test]
async fn the_handler_gets_disconnected_for_an_accepted_client_that_already_left() {
    let (edge, mut events) = edge(Config::default());
    let shared = shared(edge);
    let pending_session = pending_session(&shared).await;
    let request = request();
    let handler_call = pending_session.call_connect_handler(&request);
    let (connecting, reply) = tokio::select! {
        call = events.next_call() => call,
        _ = handler_call => unreachable!("nobody has answered"),
    };
    let state = Some(HandlerState("noted".into()));
    let ann = Some(UserId::new("ann"));
    reply
        .send(Ok(ConnectResponse {
            user_id: ann.clone(),
            state: state.clone(),
            ..accepted()
        }))
        .unwrap();
    let disconnected = events.disconnects.recv().await.unwrap();
    assert_eq!(disconnected.id().to_string(), "1");
    assert_eq!(
        disconnected.subject.identity.connection_id,
        connecting.connection_id
    );
    assert_eq!(
        (
            disconnected.subject.identity.user_id,
            disconnected.subject.state
        ),
        (ann, state)
    );
}

#[tokio::test(start_paused = true)]
async fn the_call_of_a_client_that_left_goes_on_until_it_has_a_result() {
    let (edge, mut events) = edge(Config {
        limits: Limits {
            socket_slots: Some(1),
            ..Limits::default()
        },
        store: Store::Memory,
        ..Config::default()
    });
    let shared = shared(edge);
    let pending_session = pending_session(&shared).await;
    let request = request();
    let handler_call = pending_session.call_connect_handler(&request);
    let (_, reply) = tokio::select! {
        call = events.next_call() => call,
        _ = handler_call => unreachable!("nobody has answered"),
    };
    let owner = shared.account_of(&HubName::new("asked").unwrap(), None, None);
    assert!(
        shared.sockets.reserve(owner).is_none(),
        "the handler may still answer"
    );
    tokio::time::sleep(Duration::from_secs(60)).await;
    reply.send(Err(ConnectError::Failed)).unwrap();
    shared.tasks.close();
    shared.tasks.wait().await;
    assert!(shared.sockets.reserve(owner).is_some());
}

#[tokio::test]
async fn the_handler_gets_disconnected_for_an_accepted_session_that_fails_to_open() {
    let (edge, mut events) = edge(Config {
        limits: Limits {
            groups_per_session_max: 1,
            ..Limits::default()
        },
        ..Config::default()
    });
    let shared = shared(edge);
    let (connecting, refusal) = accept_then_fail_to_open(&shared, &mut events).await;
    assert_eq!(
        refusal,
        Some(UpgradeError::Handler(ConnectError::Failed)),
        "the groups were the handler's, not the token's"
    );
    assert_eq!(
        events
            .disconnects
            .recv()
            .await
            .unwrap()
            .subject
            .identity
            .connection_id,
        connecting.connection_id
    );
}

#[tokio::test]
async fn disconnected_events_for_unopened_sessions_are_limited_for_the_largest_holder() {
    let (edge, mut events) = edge(Config::default());
    let shared = shared(edge);
    let abandon_as = async |user: &str| {
        let response = ConnectResponse {
            user_id: Some(UserId::new(user)),
            ..accepted()
        };
        let session = pending_session(&shared).await;
        drop(session.apply_handler_response(response, ""));
    };
    for _ in 0..DISCONNECT_EVENTS_MAX {
        abandon_as("mallory").await;
        events.disconnects.recv().await.unwrap();
    }
    abandon_as("mallory").await;
    assert_eq!(shared.disconnect_events.used(), DISCONNECT_EVENTS_MAX);
    abandon_as("ann").await;
    let event = timeout(Duration::from_secs(60), events.disconnects.recv()).await;
    let event = event.expect("the bystander's event is sent").unwrap();
    assert_eq!(event.subject.identity.user_id, Some(UserId::new("ann")));
    let counters = shared.edge.engine.counters();
    assert!(
        counters
            .events_failed
            .iter()
            .any(|count| count == ("busy", 1)),
        "the failure is counted"
    );
    shared.shutdown_token.cancel();
    shared.tasks.close();
    shared.tasks.wait().await;
    assert!(events.disconnects.try_recv().is_err(), "one too many");
    assert_eq!(shared.disconnect_events.used(), 0);
}

#[tokio::test]
async fn a_refused_client_creates_no_hub() {
    let (edge, mut events) = edge(Config {
        limits: Limits {
            groups_per_session_max: 1,
            ..Limits::default()
        },
        ..Config::default()
    });
    let engine = edge.engine.clone();
    let shared = shared(edge);
    let pending_session = pending_session(&shared).await;
    let request = request();
    let refusing = async {
        let (_, reply) = events.next_call().await;
        reply.send(Err(ConnectError::Refused(403))).unwrap();
    };
    let ((), result) = tokio::join!(refusing, pending_session.call_connect_handler(&request));
    assert_eq!(
        result.err(),
        Some(UpgradeError::Handler(ConnectError::Refused(403)))
    );
    accept_then_fail_to_open(&shared, &mut events).await;
    assert!(engine.hub_counts().is_empty());
}
