//! The engine's calls to event handlers, with responses scripted by the test.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use oncewire_core::hub::{ConnectedEvent, EventError, HandlerResponse, UserEvent};
use oncewire_core::log::PresenceNotification;
use oncewire_core::log::{Disconnected, HandlerReply};
use oncewire_protocol::wire::{EventName, UserId};
use tokio::sync::watch;

use super::*;
use crate::engine::task::handler_calls::NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX;
use crate::engine::task::handler_calls::REPLIES_BYTES_MAX;
use crate::engine::{ConnectError, ConnectRequest, ConnectResponse, ConnectTurn, EventHandlers};

/// Long enough for any step on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Event handlers that forward every call to the test.
struct ScriptedHandlers {
    changes: watch::Sender<u64>,
    has_disconnected_handler: AtomicBool,
    calls: mpsc::UnboundedSender<HandlerCall>,
}

enum HandlerCall {
    Event(
        UserEvent,
        oneshot::Sender<Result<HandlerResponse, EventError>>,
    ),
    Connected(ConnectedEvent),
    /// The response says whether the handler accepted the event.
    Disconnected(Disconnected, oneshot::Sender<bool>),
}

impl EventHandlers for ScriptedHandlers {
    fn config_changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn has_connect_handler(&self, _: &HubName) -> bool {
        false
    }

    fn has_disconnected_handler(&self, _: &HubName) -> bool {
        self.has_disconnected_handler.load(Ordering::Relaxed)
    }

    fn connect(
        &self,
        _: ConnectRequest,
        _: Option<ConnectTurn>,
    ) -> BoxFuture<'static, Result<ConnectResponse, ConnectError>> {
        std::future::ready(Err(ConnectError::Failed)).boxed()
    }

    fn connected(&self, _: &HubName, connected: ConnectedEvent) {
        let _ = self.calls.send(HandlerCall::Connected(connected));
    }

    fn presence_event(&self, _: &HubName, _: PresenceNotification) -> BoxFuture<'static, bool> {
        std::future::ready(true).boxed()
    }

    fn user_event(
        &self,
        _: &HubName,
        event: UserEvent,
    ) -> BoxFuture<'static, Result<HandlerResponse, EventError>> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let _ = self.calls.send(HandlerCall::Event(event, reply_tx));
        async { reply_rx.await.unwrap_or(Err(EventError::Failed)) }.boxed()
    }

    fn disconnected(&self, _: &HubName, disconnected: Disconnected) -> BoxFuture<'static, bool> {
        let (result_tx, result_rx) = oneshot::channel();
        let _ = self
            .calls
            .send(HandlerCall::Disconnected(disconnected, result_tx));
        async {
            match result_rx.await {
                Ok(is_notified) => is_notified,
                // If the test drops the sender, the call never completes.
                Err(_) => std::future::pending().await,
            }
        }
        .boxed()
    }
}

/// Receives the calls to a hub's handlers, in order.
pub(super) struct FakeApplication {
    handlers: Arc<ScriptedHandlers>,
    calls: mpsc::UnboundedReceiver<HandlerCall>,
}

impl FakeApplication {
    pub(super) fn new(has_disconnected_handler: bool) -> Self {
        let (calls, receiver) = mpsc::unbounded_channel();
        let has_disconnected_handler = AtomicBool::new(has_disconnected_handler);
        let handlers = Arc::new(ScriptedHandlers {
            changes: watch::Sender::new(0),
            has_disconnected_handler,
            calls,
        });
        Self {
            handlers,
            calls: receiver,
        }
    }

    pub(super) fn handlers(&self) -> Arc<dyn EventHandlers> {
        Arc::clone(&self.handlers) as Arc<dyn EventHandlers>
    }

    pub(super) fn engine(&self, store: Arc<dyn Store>, boot: u128) -> Engine {
        let config = Arc::new(Config::default());
        let options = EngineOptions {
            event_handlers: self.handlers(),
            ..EngineOptions::default()
        };
        Engine::with_options(config, store, BootId(boot), options)
    }

    async fn next_call(&mut self) -> HandlerCall {
        let next = tokio::time::timeout(TEST_TIMEOUT, self.calls.recv());
        next.await
            .expect("nothing is asked")
            .expect("no handler was called")
    }

    async fn next_user_event(
        &mut self,
    ) -> (
        UserEvent,
        oneshot::Sender<Result<HandlerResponse, EventError>>,
    ) {
        loop {
            if let HandlerCall::Event(event, reply_tx) = self.next_call().await {
                return (event, reply_tx);
            }
        }
    }

    pub(super) async fn next_disconnected(&mut self) -> (Disconnected, oneshot::Sender<bool>) {
        loop {
            if let HandlerCall::Disconnected(disconnected, result_tx) = self.next_call().await {
                return (disconnected, result_tx);
            }
        }
    }
}

fn event(text: &'static str, ack_id: u64) -> Upstream {
    Upstream::Event {
        event: EventName::new("say").unwrap(),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from_static(text.as_bytes()),
        },
        metadata: Metadata::default(),
        ack_id: Some(ack_id),
    }
}

fn reply(text: &'static str) -> Result<HandlerResponse, EventError> {
    let payload = Payload {
        kind: PayloadKind::Text,
        bytes: Bytes::from_static(text.as_bytes()),
    };
    let reply = Some(HandlerReply {
        payload,
        metadata: Metadata::default(),
    });
    Ok(HandlerResponse { reply, state: None })
}

#[tokio::test(start_paused = true)]
async fn large_replies_wait_for_the_store_but_not_behind_those_of_a_larger_holder() {
    const REPLY_BYTES: usize = 512 << 10;
    const IN_FLIGHT_MAX: usize = REPLIES_BYTES_MAX / REPLY_BYTES;
    let mut application = FakeApplication::new(false);
    let TestEngine { control, .. } = TestEngine::new();
    let store = TestStore {
        inner: MemoryStore::default(),
        control: Arc::clone(&control),
    };
    let engine = application.engine(Arc::new(store), 1);
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let mut sockets = Vec::new();
    for number in 0..=3 * IN_FLIGHT_MAX {
        let user = if number < 3 * IN_FLIGHT_MAX {
            "mallory"
        } else {
            "bob"
        };
        let mut new_session = session(&format!("c{number}"), &[]);
        new_session.identity.user_id = Some(UserId::new(user));
        sockets.push(hub.open(new_session).await.unwrap());
    }
    control.permits.forget_permits(usize::MAX);
    let appends_before = control.append_count.load(Ordering::Relaxed);
    let text: &str = "x".repeat(REPLY_BYTES).leak();
    for socket in &sockets {
        submit(socket, event("large", 1)).await;
        let (_, reply_tx) = application.next_user_event().await;
        reply_tx.send(reply(text)).unwrap();
        // The clock is paused, so this ends when all other tasks are idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let appends = control.append_count.load(Ordering::Relaxed) - appends_before;
    assert_eq!(
        appends,
        IN_FLIGHT_MAX as u64 + 1,
        "mallory's share, and bob's"
    );
    control.permits.add_permits(1_000_000);
    for socket in &sockets {
        while socket.attachment().outbox.lock().message_count() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test]
async fn a_slow_handler_delays_only_later_requests_of_the_same_session() {
    let mut application = FakeApplication::new(false);
    let hub = application
        .engine(Arc::new(MemoryStore::default()), 1)
        .get_or_create_hub(&hub_name())
        .await
        .unwrap();
    let slow = open(&hub, "slow", &["room"]).await;
    let HandlerCall::Connected(connected) = application.next_call().await else {
        panic!("expected a connected event")
    };
    assert_eq!(
        (
            connected.subject.identity.connection_id.as_str(),
            connected.id.to_string().as_str()
        ),
        ("slow", "1")
    );
    let other = open(&hub, "other", &["room"]).await;
    submit(&slow, event("long", 1)).await;
    let (long, reply_tx) = application.next_user_event().await;
    assert_eq!(
        (
            long.subject.identity.connection_id.as_str(),
            &long.payload.bytes[..]
        ),
        ("slow", &b"long"[..])
    );
    submit(&slow, publish("behind", 2)).await;
    submit(&other, event("short", 1)).await;
    let (_, short) = application.next_user_event().await;
    short.send(reply("done")).unwrap();
    let received = receive(&other, 2).await;
    assert_eq!(
        (text(&received[0]), ack(&received[1])),
        (("done", 1), (1, None))
    );
    submit(&other, publish("meanwhile", 2)).await;
    assert_eq!(text(&receive(&slow, 1).await[0]), ("meanwhile", 1));
    reply_tx.send(reply("done at last")).unwrap();
    let received = receive(&slow, 4).await;
    assert_eq!(
        (text(&received[0]), ack(&received[1])),
        (("done at last", 2), (1, None))
    );
    assert_eq!(text(&received[2]), ("behind", 3));
}

#[tokio::test]
async fn an_undelivered_disconnected_event_is_sent_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut first = FakeApplication::new(true);
    let engine = first.engine(Arc::new(restart::store(directory.path()).await), 1);
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let socket = open(&hub, "s", &[]).await;
    socket.close(SocketEnd::ClosedNormally).await;
    let (first_notification, _result_tx) = first.next_disconnected().await;
    drop((hub, engine));
    let mut second = FakeApplication::new(true);
    let engine = second.engine(Arc::new(restart::store(directory.path()).await), 2);
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let (notification, result_tx) = second.next_disconnected().await;
    assert_eq!(notification, first_notification);
    result_tx.send(true).unwrap();
    open(&hub, "later", &[])
        .await
        .close(SocketEnd::ClosedNormally)
        .await;
    assert_eq!(
        second
            .next_disconnected()
            .await
            .0
            .subject
            .identity
            .connection_id
            .as_str(),
        "later"
    );
}

#[tokio::test]
async fn a_config_change_enables_disconnected_events() {
    let mut application = FakeApplication::new(false);
    let hub = application
        .engine(Arc::new(MemoryStore::default()), 1)
        .get_or_create_hub(&hub_name())
        .await
        .unwrap();
    open(&hub, "before", &[])
        .await
        .close(SocketEnd::ClosedNormally)
        .await;
    open(&hub, "between", &[]).await;
    application
        .handlers
        .has_disconnected_handler
        .store(true, Ordering::Relaxed);
    application
        .handlers
        .changes
        .send_modify(|change| *change += 1);
    // The hub checks for handler changes on each iteration. The event of a session that ends later shows that it
    // has seen the change.
    let mut sessions = 0;
    let notification = loop {
        sessions += 1;
        open(&hub, &format!("after-{sessions}"), &[])
            .await
            .close(SocketEnd::ClosedNormally)
            .await;
        let next = tokio::time::timeout(Duration::from_millis(50), application.next_disconnected());
        if let Ok((notification, _)) = next.await {
            break notification;
        }
    };
    assert!(
        notification
            .subject
            .identity
            .connection_id
            .as_str()
            .starts_with("after-")
    );
}

#[tokio::test]
async fn shutdown_with_an_in_memory_log_sends_disconnected_events() {
    let mut application = FakeApplication::new(true);
    let engine = application.engine(Arc::new(MemoryStore::default()), 1);
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let _socket = open(&hub, "s", &[]).await;
    let closing = tokio::spawn(async move { engine.close().await });
    let (notification, result_tx) = application.next_disconnected().await;
    assert_eq!(
        (
            notification.subject.identity.connection_id.as_str(),
            notification.reason.as_str()
        ),
        ("s", "The gateway was stopped.")
    );
    assert!(!closing.is_finished(), "closing waits for the application");
    result_tx.send(true).unwrap();
    closing.await.unwrap().unwrap();
}

#[tokio::test]
async fn disconnected_events_in_flight_are_limited() {
    let mut application = FakeApplication::new(true);
    let hub = application
        .engine(Arc::new(MemoryStore::default()), 1)
        .get_or_create_hub(&hub_name())
        .await
        .unwrap();
    let sessions = NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX + 3;
    for n in 0..sessions {
        open(&hub, &format!("s{n}"), &[])
            .await
            .close(SocketEnd::ClosedNormally)
            .await;
    }
    let mut result_senders = Vec::new();
    while result_senders.len() < NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX {
        result_senders.push(application.next_disconnected().await.1);
    }
    while let Ok(call) = application.calls.try_recv() {
        assert!(
            matches!(call, HandlerCall::Connected(_)),
            "one more event is sent"
        );
    }
    for result_tx in result_senders {
        result_tx.send(true).unwrap();
    }
    for _ in NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX..sessions {
        application.next_disconnected().await;
    }
}

#[tokio::test(start_paused = true)]
async fn failing_disconnected_events_do_not_block_others() {
    let mut application = FakeApplication::new(true);
    let hub = application
        .engine(Arc::new(MemoryStore::default()), 1)
        .get_or_create_hub(&hub_name())
        .await
        .unwrap();
    let sessions = NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX + 1;
    for n in 0..sessions {
        open(&hub, &format!("s{n}"), &[])
            .await
            .close(SocketEnd::ClosedNormally)
            .await;
    }
    let last_id = format!("s{}", sessions - 1);
    let is_refused = |disconnected: &Disconnected| {
        disconnected.subject.identity.connection_id.as_str() != last_id
    };
    let mut attempts = 0;
    let (last, result_tx) = loop {
        match application.next_disconnected().await {
            (disconnected, result_tx) if is_refused(&disconnected) => {
                result_tx.send(false).unwrap()
            }
            notification => break notification,
        }
        attempts += 1;
    };
    assert!(
        attempts <= NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX,
        "the new event is sent before the retries"
    );
    result_tx.send(true).unwrap();
    assert_eq!(last.reason, "");
    let (retried, result_tx) = application.next_disconnected().await;
    assert!(is_refused(&retried), "the other events are retried");
    result_tx.send(true).unwrap();
}

#[tokio::test]
async fn a_busy_inbox_does_not_starve_handler_responses() {
    let mut application = FakeApplication::new(false);
    let hub = application
        .engine(Arc::new(MemoryStore::default()), 1)
        .get_or_create_hub(&hub_name())
        .await
        .unwrap();
    let caller = open(&hub, "asking", &[]).await;
    submit(&caller, event("x", 1)).await;
    let (_, reply_tx) = application.next_user_event().await;
    let flood = {
        let hub = hub.clone();
        async move {
            loop {
                let queries = (0..2 * crate::engine::task::ITERATION_INPUTS_MAX)
                    .map(|_| hub.has_sessions(oncewire_core::log::Audience::All));
                futures_util::future::join_all(queries).await;
            }
        }
    };
    let round_trip = async {
        reply_tx.send(reply("done")).unwrap();
        receive(&caller, 2).await
    };
    tokio::select! {
        biased;
        () = flood => unreachable!("it does not end"),
        received = round_trip => assert_eq!(ack(&received[1]), (1, None)),
    }
}
