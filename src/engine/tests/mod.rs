//! Tests of the engine with slow and failing logs, without network sockets.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::StreamExt;
use oncewire_core::hub::{Attachment, Hub, OpenError, SocketEnd};
use oncewire_core::log::{
    Body, FailureCertainty, MessageRecord, Offset, Permission, Record, SessionIdentity,
};
use oncewire_core::session::{Request, SharedOutbox, TransmitStatus};
use oncewire_protocol::wire::{
    AckError, ConnectionId, Downstream, ErrorName, FrameKind, GroupName, Message, Metadata,
    Payload, PayloadKind, ReconnectionToken, SequenceId, ServerMessage, Subprotocol, Upstream,
    decode_downstream,
};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::task::INBOX_INPUTS_MAX;
use super::*;
use crate::store::{Interceptor, Log, MemoryStore, StoreErrorCause, Tail, intercept};

mod backlog;
mod closed_hubs;
mod commands;
mod handler_calls;
mod hubs;
mod replays;
mod restart;
mod rules;
mod stored_hubs;

/// A store whose appends wait for permits and fail on demand.
struct TestStore {
    inner: MemoryStore,
    control: Arc<FaultControl>,
}

struct FaultControl {
    permits: Semaphore,
    /// The number of appends that have been started.
    append_count: AtomicU64,
    /// Failures to inject into the next appends that contain a publish.
    faults: Mutex<Vec<FailureCertainty>>,
    /// If true, reading the log's tail fails.
    is_unreadable: AtomicBool,
    /// If true, injected failures are fatal for the store.
    is_fatal: AtomicBool,
}

impl Store for TestStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        let inner = self.inner.open(hub);
        let control = Arc::clone(&self.control);
        async move { Ok(intercept(inner.await?, TestAppends(control))) }.boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.inner.exists(hub)
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32], StoreError>> {
        self.inner.secret()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.remove(hub)
    }
}

struct TestAppends(Arc<FaultControl>);

impl Interceptor for TestAppends {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        self.0.append_count.fetch_add(1, Ordering::Relaxed);
        let has_publish = records
            .iter()
            .any(|record| matches!(record.body, Body::Message(MessageRecord::Published(_))));
        let fault = if has_publish {
            self.0.faults.lock().pop()
        } else {
            None
        };
        let log = Arc::clone(log);
        let control = Arc::clone(&self.0);
        async move {
            control
                .permits
                .acquire()
                .await
                .expect("never closed")
                .forget();
            let is_fatal = control.is_fatal.load(Ordering::Relaxed);
            let cause = if is_fatal {
                StoreErrorCause::Fatal("a sync".to_owned())
            } else {
                StoreErrorCause::Injected
            };
            let error = |certainty| StoreError { certainty, cause };
            match fault {
                None => log.append(records).await,
                Some(FailureCertainty::Definite) => Err(error(FailureCertainty::Definite)),
                Some(FailureCertainty::Indefinite) => log
                    .append(records)
                    .await
                    .and(Err(error(FailureCertainty::Indefinite))),
            }
        }
        .boxed()
    }

    fn tail(&self, log: &Arc<dyn Log>, from: Offset) -> Tail {
        let control = Arc::clone(&self.0);
        let error = StoreError {
            certainty: FailureCertainty::Definite,
            cause: StoreErrorCause::Injected,
        };
        let inject_failure = move |batch| {
            if control.is_unreadable.load(Ordering::Relaxed) {
                Err(error.clone())
            } else {
                batch
            }
        };
        log.tail(from).map(inject_failure).boxed()
    }
}

struct TestEngine {
    control: Arc<FaultControl>,
    engine: Engine,
}

impl TestEngine {
    fn new() -> Self {
        let control = Arc::new(FaultControl {
            permits: Semaphore::new(1_000_000),
            append_count: AtomicU64::new(0),
            faults: Mutex::default(),
            is_unreadable: AtomicBool::new(false),
            is_fatal: AtomicBool::new(false),
        });
        let store = TestStore {
            inner: MemoryStore::default(),
            control: Arc::clone(&control),
        };
        let config = Config::default();
        Self {
            control,
            engine: Engine::new(Arc::new(config), Arc::new(store), BootId(1)),
        }
    }

    async fn hub(&self) -> HubHandle {
        self.engine.get_or_create_hub(&hub_name()).await.unwrap()
    }

    /// Makes appends wait until the guard is dropped.
    fn block_appends(&self) -> BlockedAppends<'_> {
        BlockedAppends(
            &self.control.permits,
            self.control.permits.forget_permits(usize::MAX),
        )
    }

    fn fail_next_publish(&self, certainty: FailureCertainty) {
        self.control.faults.lock().push(certainty);
    }
}

struct BlockedAppends<'a>(&'a Semaphore, usize);

impl Drop for BlockedAppends<'_> {
    fn drop(&mut self) {
        self.0.add_permits(self.1);
    }
}

fn hub_name() -> HubName {
    HubName::new("chat").unwrap()
}

fn group(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
}

fn session(id: &str, groups: &[&str]) -> NewSession {
    NewSession {
        identity: SessionIdentity {
            connection_id: ConnectionId::new(id),
            user_id: None,
            subprotocol: Subprotocol::JsonReliable,
            custom_subprotocol: None,
            address: None,
            is_hidden: false,
        },
        roles: vec!["webpubsub.sendToGroup.room".to_owned()],
        groups: groups.iter().map(|name| group(name)).collect(),
        reconnection_token: Some(ReconnectionToken("proof".to_owned())),
        state: None,
        producer: None,
        token: Default::default(),
        client: None,
    }
}

fn publish(text: &'static str, ack_id: u64) -> Upstream {
    Upstream::SendToGroup {
        group: group("room"),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from_static(text.as_bytes()),
        },
        metadata: Metadata::default(),
        ack_id: Some(ack_id),
        no_echo: false,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    }
}

async fn submit(socket: &AttachedSocket, message: Upstream) {
    socket
        .submit(vec![Request {
            message,
            bytes: 100,
        }])
        .await;
}

/// Returns the next messages that the socket's writer would write.
async fn transmit(socket: &AttachedSocket) -> Vec<ServerMessage> {
    let attachment = socket.attachment();
    let mut out = BytesMut::new();
    let mut sent = Vec::new();
    poll_fn(|context| {
        let mut outbox = attachment.outbox.lock();
        let epoch = attachment.session.attach_id;
        match outbox.transmit(
            epoch,
            socket.clock().now(),
            1 << 20,
            &mut out,
            &mut sent,
            context.waker(),
        ) {
            TransmitStatus::Idle => Poll::Pending,
            TransmitStatus::Frames | TransmitStatus::LastFrames => Poll::Ready(()),
            other => panic!("{other:?}"),
        }
    })
    .await;
    let mut start = 0;
    let frames = sent.iter().map(|item| {
        let mut frame = &out[start..item.end];
        start = item.end;
        frame.advance(if frame[1] == 126 { 4 } else { 2 });
        decode_downstream(
            Subprotocol::JsonReliable.encoding(),
            FrameKind::Text,
            &Bytes::copy_from_slice(frame),
        )
        .unwrap()
    });
    frames.collect()
}

/// Opens a session and consumes its `connected` message.
async fn open(hub: &HubHandle, id: &str, groups: &[&str]) -> AttachedSocket {
    let socket = hub.open(session(id, groups)).await.unwrap();
    let first = transmit(&socket).await;
    assert!(
        matches!(&first[..], [ServerMessage::Control(Downstream::Connected { connection_id, reconnection_token: Some(_), .. })]
            if connection_id.as_str() == id)
    );
    socket
}

fn text(received: &ServerMessage) -> (&str, SequenceId) {
    match received {
        ServerMessage::Message {
            message:
                Message {
                    payload:
                        Payload {
                            kind: PayloadKind::Text,
                            bytes,
                        },
                    ..
                },
            sequence_id: Some(id),
        } => (std::str::from_utf8(bytes).unwrap(), *id),
        other => panic!("{other:?}"),
    }
}

fn ack(received: &ServerMessage) -> (u64, Option<ErrorName>) {
    match received {
        ServerMessage::Control(Downstream::Ack { ack_id, error, .. }) => {
            (*ack_id, error.as_ref().map(|AckError { name, .. }| *name))
        }
        other => panic!("{other:?}"),
    }
}

/// Receives at least `count` messages.
async fn receive(socket: &AttachedSocket, count: usize) -> Vec<ServerMessage> {
    let mut received = Vec::new();
    while received.len() < count {
        received.extend(transmit(socket).await);
    }
    received
}

impl HubHandle {
    /// Resumes a session without a token or options.
    async fn resume(
        &self,
        connection_id: ConnectionId,
        subprotocol: Subprotocol,
    ) -> Result<AttachedSocket, OpenError> {
        let token = oncewire_protocol::wire::ReconnectionToken(String::new());
        self.resume_with(
            connection_id,
            subprotocol,
            token,
            false,
            Default::default(),
            None,
        )
        .await
    }
}

#[tokio::test]
async fn messages_arrive_before_the_publishers_own_ack() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let sockets: Vec<AttachedSocket> = futures_util::future::join_all((0..8).map(|n| {
        let hub = hub.clone();
        async move { open(&hub, &format!("s{n}"), &["room"]).await }
    }))
    .await;
    submit(&sockets[0], publish("one", 1)).await;
    submit(&sockets[0], publish("two", 2)).await;
    let publisher_frames = receive(&sockets[0], 4).await;
    let position = |predicate: &dyn Fn(&ServerMessage) -> bool| {
        publisher_frames.iter().position(predicate).unwrap()
    };
    let is_text = |expected: &'static str| {
        move |received: &ServerMessage| {
            matches!(received, ServerMessage::Message { .. }) && text(received).0 == expected
        }
    };
    let is_ack = |expected| {
        move |received: &ServerMessage| {
            matches!(received, ServerMessage::Control(_)) && ack(received) == (expected, None)
        }
    };
    assert!(position(&is_text("one")) < position(&is_ack(1)));
    assert!(position(&is_text("two")) < position(&is_ack(2)));
    assert!(position(&is_ack(1)) < position(&is_ack(2)));
    for socket in &sockets[1..] {
        let received = receive(socket, 2).await;
        assert_eq!(
            received.iter().map(text).collect::<Vec<_>>(),
            [("one", 1), ("two", 2)]
        );
    }
}

#[tokio::test]
async fn nothing_is_sent_or_acknowledged_before_it_is_in_the_log() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let publisher = open(&hub, "publisher", &[]).await;
    let subscriber = open(&hub, "subscriber", &["room"]).await;
    let append_block = fixture.block_appends();
    submit(&publisher, publish("hi", 1)).await;
    for _ in 0..100 {
        tokio::task::yield_now().await;
        assert!(transmit(&subscriber).now_or_never().is_none());
        assert!(transmit(&publisher).now_or_never().is_none());
    }
    drop(append_block);
    assert_eq!(text(&transmit(&subscriber).await[0]), ("hi", 1));
    assert_eq!(ack(&transmit(&publisher).await[0]), (1, None));
}

#[tokio::test]
async fn a_publish_whose_append_definitely_failed_gets_an_error_and_can_be_retried() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let publisher = open(&hub, "publisher", &[]).await;
    let subscriber = open(&hub, "subscriber", &["room"]).await;
    fixture.fail_next_publish(FailureCertainty::Definite);
    submit(&publisher, publish("hi", 1)).await;
    assert_eq!(
        ack(&transmit(&publisher).await[0]),
        (1, Some(ErrorName::InternalServerError))
    );
    submit(&publisher, publish("hi", 1)).await;
    assert_eq!(ack(&transmit(&publisher).await[0]), (1, None));
    submit(&publisher, publish("hi", 1)).await;
    assert_eq!(
        ack(&transmit(&publisher).await[0]),
        (1, Some(ErrorName::Duplicate))
    );
    submit(&publisher, publish("ho", 1)).await;
    assert_eq!(
        ack(&transmit(&publisher).await[0]),
        (1, Some(ErrorName::PayloadMismatch))
    );
    submit(&publisher, publish("end", 2)).await;
    let received = receive(&subscriber, 2).await;
    assert_eq!(
        received.iter().map(text).collect::<Vec<_>>(),
        [("hi", 1), ("end", 2)]
    );
}

#[tokio::test]
async fn an_append_in_doubt_is_resolved_without_a_duplicate() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let publisher = open(&hub, "publisher", &[]).await;
    let subscriber = open(&hub, "subscriber", &["room"]).await;
    fixture.fail_next_publish(FailureCertainty::Indefinite);
    submit(&publisher, publish("hi", 1)).await;
    assert_eq!(ack(&transmit(&publisher).await[0]), (1, None));
    // Wait long enough for an unwanted retry to show up.
    tokio::time::sleep(Duration::from_millis(300)).await;
    submit(&publisher, publish("end", 2)).await;
    let received = receive(&subscriber, 2).await;
    assert_eq!(
        received.iter().map(text).collect::<Vec<_>>(),
        [("hi", 1), ("end", 2)]
    );
}

#[tokio::test]
async fn a_dropped_socket_can_be_resumed_and_misses_nothing() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let publisher = open(&hub, "publisher", &[]).await;
    let subscriber = open(&hub, "subscriber", &["room"]).await;
    submit(&publisher, publish("one", 1)).await;
    assert_eq!(text(&transmit(&subscriber).await[0]), ("one", 1));
    drop(subscriber);
    submit(&publisher, publish("two", 2)).await;
    assert_eq!(ack(&receive(&publisher, 2).await[1]), (2, None));
    let resumed = hub
        .resume(ConnectionId::new("subscriber"), Subprotocol::JsonReliable)
        .await
        .unwrap();
    let received = receive(&resumed, 2).await;
    assert_eq!(
        received.iter().map(text).collect::<Vec<_>>(),
        [("one", 1), ("two", 2)]
    );

    resumed.close(SocketEnd::ClosedNormally).await;
    let refused = hub
        .resume(ConnectionId::new("subscriber"), Subprotocol::JsonReliable)
        .await;
    assert_eq!(refused.err(), Some(OpenError::Refused));
}

#[tokio::test]
async fn a_session_whose_open_was_cancelled_ends() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let append_block = fixture.block_appends();
    let mut opening = Box::pin(hub.open(session("impatient", &["room"])));
    assert!(opening.as_mut().now_or_never().is_none());
    drop(opening);
    drop(append_block);
    let publisher = open(&hub, "publisher", &[]).await;
    submit(&publisher, publish("hi", 1)).await;
    assert_eq!(ack(&transmit(&publisher).await[0]), (1, None));
    assert_eq!(hub.query(|hub| hub.session_count()).await, Ok(1));
}

async fn change_rule(
    hub: &HubHandle,
    connection_id: ConnectionId,
    permission: Permission,
    name: &str,
    allow: bool,
) -> Result<CommandOutcome, CommandError> {
    hub.execute(
        Action::change_permission(connection_id, permission, group(name), allow),
        None,
    )
    .await
}

#[tokio::test]
async fn a_forbidden_request_can_be_retried_after_a_grant() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let client = open(&hub, "client", &[]).await;
    let join = || Upstream::JoinGroup {
        group: group("ops"),
        ack_id: Some(7),
        rewind: None,
        metadata: Metadata::default(),
    };
    submit(&client, join()).await;
    assert_eq!(
        ack(&transmit(&client).await[0]),
        (7, Some(ErrorName::Forbidden))
    );
    let id = || ConnectionId::new("client");
    change_rule(&hub, id(), Permission::JoinLeaveGroup, "ops", true)
        .await
        .unwrap();
    submit(&client, join()).await;
    assert_eq!(ack(&transmit(&client).await[0]), (7, None));
    change_rule(&hub, id(), Permission::JoinLeaveGroup, "ops", false)
        .await
        .unwrap();
    submit(
        &client,
        Upstream::LeaveGroup {
            group: group("ops"),
            ack_id: Some(8),
        },
    )
    .await;
    assert_eq!(
        ack(&transmit(&client).await[0]),
        (8, Some(ErrorName::Forbidden))
    );
    let unknown = change_rule(
        &hub,
        ConnectionId::new("nobody"),
        Permission::SendToGroup,
        "ops",
        true,
    )
    .await;
    assert_eq!(unknown, Err(CommandError::UnknownConnection));
}

#[tokio::test]
async fn the_log_is_trimmed_up_to_the_offset_that_the_hub_has_applied() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let publisher = open(&hub, "publisher", &[]).await;
    for ack_id in 0..3000 {
        submit(&publisher, publish("hi", ack_id)).await;
    }
    let mut acks = 0;
    while acks < 3000 {
        acks += transmit(&publisher).await.len();
    }
    let log = fixture.engine.0.store.open(&hub_name()).await.unwrap();
    let trimmed = async {
        while log.bounds().await.unwrap().first.0 < 3000 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), trimmed)
        .await
        .expect("the log was not trimmed");
}

#[tokio::test]
async fn an_unreadable_log_stops_the_hub_and_is_fatal() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let publisher = open(&hub, "publisher", &[]).await;
    fixture.control.is_unreadable.store(true, Ordering::Relaxed);
    submit(&publisher, publish("hi", 1)).await;
    let opening = hub.open(session("late", &[]));
    let opened = tokio::time::timeout(Duration::from_secs(60), opening)
        .await
        .expect("the hub is still running");
    assert_eq!(opened.err(), Some(OpenError::Unavailable));
    let failed = tokio::time::timeout(
        Duration::from_secs(60),
        fixture.engine.wait_for_fatal_error(),
    );
    failed.await.expect("the engine reported no fatal error");
}

#[tokio::test]
async fn hubs_are_created_on_first_use_and_are_independent() {
    let fixture = TestEngine::new();
    assert!(fixture.engine.try_get_hub(&hub_name()).unwrap().is_none());
    let hub = fixture.hub().await;
    assert_eq!(
        fixture
            .engine
            .try_get_hub(&hub_name())
            .unwrap()
            .unwrap()
            .epoch(),
        hub.epoch()
    );
    let other = fixture
        .engine
        .get_or_create_hub(&HubName::new("other").unwrap())
        .await
        .unwrap();
    assert_ne!(other.epoch(), hub.epoch());
    open(&hub, "client", &[]).await;
    let elsewhere = other
        .resume(ConnectionId::new("client"), Subprotocol::JsonReliable)
        .await;
    assert_eq!(elsewhere.err(), Some(OpenError::Refused));
}

/// A caller may be cancelled (by a handshake timeout or a broken connection) after the reply was sent but
/// before reading it.
#[tokio::test]
async fn a_socket_is_reported_lost_if_its_open_is_cancelled_after_the_reply() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let id = ConnectionId::new("client");
    let mut new_session = session("client", &[]);
    new_session.identity.subprotocol = Subprotocol::Json;
    let grant = || change_rule(&hub, id.clone(), Permission::SendToGroup, "room", true);
    let mut opening = Box::pin(hub.open(new_session));
    assert!(opening.as_mut().now_or_never().is_none());
    while grant().await == Err(CommandError::UnknownConnection) {
        tokio::task::yield_now().await;
    }
    assert_eq!(
        grant().await,
        Ok(CommandOutcome::Executed),
        "the session exists, and its socket is unclaimed"
    );
    drop(opening);
    let session_ended = async {
        while grant().await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), session_ended)
        .await
        .expect("the session was never detached");
    assert_eq!(grant().await, Err(CommandError::UnknownConnection));
}

/// The runtime has one thread, so the hub's task can't run while the test does, and its inbox fills up.
#[tokio::test]
async fn a_full_inbox_makes_senders_wait_and_loses_nothing() {
    let fixture = TestEngine::new();
    let hub = fixture.hub().await;
    let socket = open(&hub, "a", &[]).await;
    let publish_one = |ack_id: usize| submit(&socket, publish("x", ack_id as u64));
    let accepted = (1..=INBOX_INPUTS_MAX)
        .take_while(|n| publish_one(*n).now_or_never().is_some())
        .count();
    assert_eq!(accepted, INBOX_INPUTS_MAX);
    let mut late = Box::pin(publish_one(INBOX_INPUTS_MAX + 1));
    assert!(
        late.as_mut().now_or_never().is_none(),
        "the next sender waits"
    );
    late.await;
    let received = receive(&socket, INBOX_INPUTS_MAX + 1).await;
    let acks: Vec<_> = received.iter().map(ack).collect();
    assert_eq!(
        acks,
        (1..=INBOX_INPUTS_MAX as u64 + 1)
            .map(|n| (n, None))
            .collect::<Vec<_>>()
    );
}

/// Records the number of messages in the outbox each time the writer is woken.
struct WakeRecorder(SharedOutbox, Mutex<Vec<usize>>);

impl std::task::Wake for WakeRecorder {
    fn wake(self: Arc<Self>) {
        self.1.lock().push(self.0.lock().message_count());
    }
}

#[tokio::test]
async fn writers_are_woken_after_a_limited_number_of_inputs() {
    for inputs in [task::ITERATION_INPUTS_MAX, task::ITERATION_INPUTS_MAX + 1] {
        let fixture = TestEngine::new();
        let hub = fixture.hub().await;
        let subscriber = open(&hub, "s", &["room"]).await;
        let publisher = open(&hub, "p", &[]).await;
        let Attachment { session, outbox } = subscriber.attachment();
        let recorder = Arc::new(WakeRecorder(Arc::clone(outbox), Mutex::default()));
        let waker = std::task::Waker::from(Arc::clone(&recorder));
        let idle = outbox.lock().transmit(
            session.attach_id,
            subscriber.clock().now(),
            1,
            &mut BytesMut::new(),
            &mut Vec::new(),
            &waker,
        );
        assert_eq!(idle, TransmitStatus::Idle);
        for ack_id in 1..=inputs {
            submit(&publisher, publish("x", ack_id as u64)).await;
        }
        receive(&publisher, inputs).await;
        assert_eq!(
            recorder.1.lock().first(),
            Some(&task::ITERATION_INPUTS_MAX),
            "of {inputs}"
        );
        assert_eq!(outbox.lock().message_count(), inputs);
    }
}
