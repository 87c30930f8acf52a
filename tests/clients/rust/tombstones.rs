//! Publishes take effect once and in order although their session is lost, and the terms of the next session apply.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use oncewire_client::wire::{GroupName, Metadata, Payload};
use oncewire_client::{
    Client, Content, Error, ErrorName, Event, FileStore, PendingAck, Request, Store,
};
use oncewire_proxy::Direction;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use super::support::{Events, Hub, Setup, numbers, run, run_with, texts_until_end};
use crate::support::{Token, now_unix_seconds, with_timeout};

scenarios!(publishes_outlast_one_lost_session_after_another);

/// Publishes `range` to `g`, with the next number as the state. Returns once the frames have left the client.
async fn enqueue(client: &Client, range: Range<u64>) -> Vec<PendingAck> {
    let mut acks = Vec::new();
    for number in range {
        let content = Content::text(number.to_string()).state((number + 1).to_string());
        acks.push(with_timeout(client.enqueue("g", content)).await.unwrap());
    }
    with_timeout(client.save()).await.unwrap();
    acks
}

async fn expect_texts(observer: &Client, range: Range<u64>) {
    for number in numbers(range) {
        let message = with_timeout(observer.next_message()).await.unwrap();
        assert_eq!(message.text(), Some(&*number));
    }
}

/// Publishes ten numbers, none of which is answered. The first five are executed, and the others never arrive.
async fn publish_into_silence(
    hub: &Hub,
    client: &Client,
    observer: &Client,
    first: u64,
) -> Vec<PendingAck> {
    hub.stall(Direction::ServerToClient);
    let mut acks = enqueue(client, first..first + 5).await;
    expect_texts(observer, first..first + 5).await;
    hub.stall(Direction::ClientToServer);
    acks.extend(enqueue(client, first + 5..first + 10).await);
    acks
}

async fn assert_all_succeed(acks: Vec<PendingAck>) {
    for result in with_timeout(join_all(acks)).await {
        result.unwrap();
    }
}

/// Asserts that `range` is all that the observer has yet to get.
async fn assert_rest(hub: &Hub, observer: &Client, range: Range<u64>) {
    hub.publish("g", ["end"]).await;
    assert_eq!(texts_until_end(observer).await, numbers(range));
}

async fn publishes_outlast_one_lost_session_after_another(hub: &mut Hub) {
    let observer = hub.bystander(&["g"]).await;
    let (client, mut events) = Events::connect(hub.builder()).await;
    for first in [0, 20, 40] {
        let connection_id = events.connection_id().await;
        let mut acks = publish_into_silence(hub, &client, &observer, first).await;
        hub.end_session(&connection_id).await;
        hub.cut().await;
        acks.extend(enqueue(&client, first + 10..first + 20).await);
        assert_all_succeed(acks).await;
        assert_rest(hub, &observer, first + 5..first + 20).await;
    }
}

#[test]
fn a_client_whose_token_is_revoked_asks_before_it_opens_a_session_with_the_next() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let token = Arc::new(Mutex::new(Token::user("bob")));
        let current = Arc::clone(&token);
        let (client, mut events) =
            Events::connect(hub.builder_with(move || current.lock().clone())).await;
        hub.stall(Direction::ClientToServer);
        let acks = enqueue(&client, 0..5).await;
        *token.lock() = Token::user("bob").claim("iat", json!(now_unix_seconds() + 200));
        hub.rest("POST", "users/bob/:revokeTokens", "").await;
        events
            .wait_for(
                |event| matches!(event, Event::Disconnected { reason } if reason.contains("4001")),
            )
            .await;
        hub.cut().await;
        assert_all_succeed(acks).await;
        assert_rest(hub, &observer, 0..5).await;
    });
}

#[test]
fn what_can_not_be_sent_again_fails_with_what_is_known() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        hub.rest("PUT", "subscriptions/jobs", r#"{"groups":["in"]}"#)
            .await;
        hub.publish("in", ["job"]).await;
        let token = Token::bare()
            .role("webpubsub.sendToGroup.g")
            .role("oncewire.subscribe");
        let (client, mut events) = Events::connect(hub.builder_for(&token)).await;
        let mut jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
        let job = with_timeout(jobs.next()).await.unwrap();

        hub.stall(Direction::ServerToClient);
        let overtaken = client.try_publish("forbidden", "x").unwrap();
        let mut transaction = Box::pin(client.transaction().publish("g", "0").commit());
        assert!(futures_util::poll!(&mut transaction).is_pending());
        expect_texts(&observer, 0..1).await;
        hub.stall(Direction::ClientToServer);
        let mut settlement = Box::pin(
            client
                .transaction()
                .publish("g", "x")
                .complete(&job)
                .commit(),
        );
        assert!(futures_util::poll!(&mut settlement).is_pending());
        client.save().await.unwrap();
        hub.end_session(&events.connection_id().await).await;
        hub.cut().await;

        let overtaken = with_timeout(overtaken).await;
        assert!(
            matches!(overtaken, Err(Error::OutcomeUnknown(_))),
            "{overtaken:?}"
        );
        with_timeout(transaction).await.unwrap();
        let refusal = with_timeout(settlement).await.unwrap_err();
        assert_eq!(refusal.name(), Some(ErrorName::Stale), "{refusal}");
        assert_rest(hub, &observer, 0..0).await;
    });
}

#[test]
fn another_user_sends_nothing_that_was_waiting_for_an_ack_a_socket_or_capacity() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let user = Arc::new(Mutex::new("ann"));
        let current = Arc::clone(&user);
        let builder = hub.builder_with(move || Token::user(&current.lock()));
        let (client, mut events) = Events::connect(builder.max_outstanding(2)).await;
        hub.stall(Direction::ClientToServer);
        let unanswered = enqueue(&client, 0..1).await.remove(0);
        *user.lock() = "bob";
        hub.end_session(&events.connection_id().await).await;
        events
            .wait_for(|event| matches!(event, Event::Disconnected { .. }))
            .await;
        let (unanswered, invocation, blocked, ()) = with_timeout(futures_util::future::join4(
            unanswered,
            client.invoke("echo", "x"),
            client.publish("g", "x"),
            hub.cut(),
        ))
        .await;
        for error in [unanswered.err(), invocation.err(), blocked.err()] {
            assert!(matches!(error, Some(Error::SessionLost(_))), "{error:?}");
        }
        assert_all_succeed(enqueue(&client, 1..2).await).await;
        assert_rest(hub, &observer, 1..2).await;
    });
}

/// A store whose process dies during a write. Nothing that waits for that write happens.
#[derive(Clone)]
struct DyingStore {
    value: Arc<Mutex<Option<Vec<u8>>>>,
    /// The number of writes that are stored.
    writes_left: usize,
    /// The number of those that are also confirmed.
    confirmations_left: usize,
    death: Arc<Notify>,
}

impl Store for DyingStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.value.lock().clone())
    }

    fn save(&mut self, value: &[u8]) -> io::Result<()> {
        if self.writes_left > 0 {
            self.writes_left -= 1;
            *self.value.lock() = Some(value.to_vec());
        }
        if self.confirmations_left == 0 {
            self.death.notify_one();
            return Err(io::Error::other("killed"));
        }
        self.confirmations_left -= 1;
        Ok(())
    }
}

#[test]
fn a_producer_that_dies_at_any_write_of_the_recovery_publishes_each_message_once() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let builder = |store| hub.builder_for(&Token::user("bob")).store(store);
        // After the write that checks the store, the recovery forgets the old session, saves the new one, and
        // forgets the publishes that this has answered. A slow write may combine steps.
        for (confirmations, writes) in [(1, 1), (1, 2), (2, 2), (2, 3), (3, 3), (3, 4)] {
            let lasting = DyingStore {
                value: Arc::default(),
                writes_left: usize::MAX,
                confirmations_left: usize::MAX,
                death: Arc::default(),
            };
            let (client, mut events) = Events::connect(builder(lasting.clone())).await;
            publish_into_silence(hub, &client, &observer, 0).await;
            with_timeout(client.suspend()).await.unwrap();
            hub.end_session(&events.connection_id().await).await;
            hub.cut().await;

            let dying = DyingStore {
                writes_left: writes,
                confirmations_left: confirmations,
                ..lasting.clone()
            };
            let process = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            let connecting = builder(dying).connect();
            process.spawn(async move {
                let client = connecting.await.unwrap();
                // These need more writes, in case the recovery had too few.
                client.flush().await.unwrap();
                loop {
                    client.leave("h").await.unwrap();
                }
            });
            with_timeout(lasting.death.notified()).await;
            tokio::task::spawn_blocking(move || drop(process))
                .await
                .unwrap();

            // The dead process's new session is lost too.
            hub.rest("POST", "users/bob/:closeConnections", "").await;
            let client = with_timeout(builder(lasting).connect()).await.unwrap();
            assert_eq!(client.restored_state(), Some(&"10".into()));
            with_timeout(client.flush()).await.unwrap();
            assert_rest(hub, &observer, 5..10).await;
        }
    });
}

#[test]
fn the_next_process_asks_after_the_session_has_expired_and_the_gateway_has_crashed() {
    run_with(
        Setup::Protobuf,
        "session_retention_seconds = 1",
        async |hub| {
            let observer = hub.bystander(&["g"]).await;
            let builder = |hub: &Hub| {
                hub.builder()
                    .store(FileStore::open(hub.site.path("store")).unwrap())
            };
            let giving_up = builder(hub)
                .stop_on_session_loss()
                .reconnect_timeout(Duration::from_millis(1));
            let (client, mut events) = Events::connect(giving_up).await;
            let connection_id = events.connection_id().await;
            publish_into_silence(hub, &client, &observer, 0).await;
            let chosen = Request::SendToGroup {
                group: GroupName::new("g").unwrap(),
                payload: Payload::empty_text(),
                metadata: Metadata::default(),
                ack_id: Some(100),
                no_echo: false,
                ttl_seconds: 0,
                age_seconds: 0,
                is_latest: false,
            };
            let last = client.try_request(chosen.clone()).unwrap();
            client.save().await.unwrap();
            // A client that gives up leaves the question to the next process.
            hub.set_refusing(true);
            hub.inject(oncewire_proxy::Action::CutRst);
            let result = with_timeout(last).await;
            assert!(
                matches!(result, Err(Error::OutcomeUnknown(_))),
                "{result:?}"
            );
            hub.wait_until_ended(&connection_id).await;
            observer.close().await.unwrap();
            hub.site.crash().await;
            hub.cut().await;

            let observer = hub.bystander(&["g"]).await;
            let (client, mut events) = Events::connect(builder(hub)).await;
            assert!(!client.is_resumed());
            let unknown = events.find(|event| match event {
                Event::SessionLost { unknown, .. } => Some(unknown),
                _ => None,
            });
            assert_eq!(unknown.await, [chosen]);
            with_timeout(client.flush()).await.unwrap();
            assert_rest(hub, &observer, 5..10).await;
        },
    );
}

#[test]
fn the_limit_comes_with_the_session_and_a_publish_above_a_lowered_one_fails_what_was_sent_with_it()
{
    const RAISED: &str = "message_bytes_max = 3000000";
    run_with(Setup::Json, RAISED, async |hub| {
        let paste = "x".repeat(2_000_000);
        let builder = |hub: &Hub| {
            hub.builder()
                .store(FileStore::open(hub.site.path("store")).unwrap())
        };
        for is_resumed in [false, true] {
            let client = with_timeout(builder(hub).connect()).await.unwrap();
            assert_eq!(client.is_resumed(), is_resumed);
            with_timeout(client.publish("h", paste.as_str()))
                .await
                .unwrap();
            let error = client.publish("h", paste.repeat(2)).await.unwrap_err();
            assert!(
                error.to_string().ends_with("message_bytes_max is 3000000"),
                "{error}"
            );
            with_timeout(client.suspend()).await.unwrap();
        }

        let file = hub.site.path("oncewire.toml");
        let settings = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, settings.replace(RAISED, "message_bytes_max = 1000")).unwrap();
        hub.site.crash().await;
        let observer = hub.bystander(&["g"]).await;
        let client = with_timeout(builder(hub).connect()).await.unwrap();
        let executed = enqueue(&client, 0..2).await;
        // The resumed session still has the old limit, so this ends it with 1009.
        let large = client.try_publish("g", "x".repeat(1000)).unwrap();
        let next = client.try_publish("g", "sent with it").unwrap();
        for result in with_timeout(join_all([large, next])).await {
            assert_eq!(result.unwrap_err().name(), Some(ErrorName::BadRequest));
        }
        assert_all_succeed(executed).await;
        assert_all_succeed(enqueue(&client, 2..4).await).await;
        let result = client.publish("g", "x".repeat(1000)).await;
        assert!(
            matches!(result, Err(Error::TooLarge { limit: 1000, .. })),
            "{result:?}"
        );
        assert_rest(hub, &observer, 0..4).await;
    });
}

/// Keeps each value that is saved.
#[derive(Clone, Default)]
struct CopyingStore(Arc<Mutex<Vec<Vec<u8>>>>);

impl CopyingStore {
    fn holding(value: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(vec![value])))
    }
}

impl Store for CopyingStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().last().cloned())
    }

    fn save(&mut self, value: &[u8]) -> io::Result<()> {
        self.0.lock().push(value.to_vec());
        Ok(())
    }
}

#[test]
fn no_older_copy_of_the_store_publishes_anything_again() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let store = CopyingStore::default();
        let (client, mut events) = Events::connect(hub.builder().store(store.clone())).await;
        let mut acks = publish_into_silence(hub, &client, &observer, 0).await;
        hub.end_session(&events.connection_id().await).await;
        hub.cut().await;
        acks.extend(enqueue(&client, 10..12).await);
        assert_all_succeed(acks).await;
        with_timeout(client.suspend()).await.unwrap();
        assert_rest(hub, &observer, 5..12).await;
        assert_no_copy_publishes(hub, &observer, &store).await;
    });
}

/// Starts a client from each value that `store` has had. Returns how many unknown outcomes they report.
async fn assert_no_copy_publishes(hub: &Hub, observer: &Client, store: &CopyingStore) -> usize {
    let unknown_count = Arc::new(Mutex::new(0));
    let copies = store.0.lock().clone();
    for copy in copies {
        let count = Arc::clone(&unknown_count);
        let builder = hub.builder().on_event(move |event| {
            if let Event::SessionLost { unknown, .. } = event {
                *count.lock() += unknown.len();
            }
        });
        let connecting = builder.store(CopyingStore::holding(copy)).connect();
        let client = with_timeout(connecting).await.unwrap();
        with_timeout(client.flush()).await.unwrap();
        with_timeout(client.suspend()).await.unwrap();
        assert_rest(hub, observer, 0..0).await;
    }
    *unknown_count.lock()
}

/// Returns a client that has given up a session which the gateway still has. It is offline until `Hub::cut`.
async fn give_up_session(hub: &Hub, store: &CopyingStore) -> Client {
    let builder = hub.builder().reconnect_timeout(Duration::from_millis(1));
    let (client, mut events) = Events::connect(builder.store(store.clone())).await;
    hub.set_refusing(true);
    hub.inject(oncewire_proxy::Action::CutRst);
    events
        .wait_for(|event| matches!(event, Event::SessionLost { .. }))
        .await;
    client
}

#[test]
fn no_copy_of_the_store_from_after_a_reconnect_timeout_publishes_anything_again() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let store = CopyingStore::default();
        let client = give_up_session(hub, &store).await;
        let acks = enqueue(&client, 0..3).await;
        hub.cut().await;
        assert_all_succeed(acks).await;
        with_timeout(client.suspend()).await.unwrap();
        assert_rest(hub, &observer, 0..3).await;

        let unknown_count = assert_no_copy_publishes(hub, &observer, &store).await;
        assert!(unknown_count >= 3, "{unknown_count}");
    });
}

#[test]
fn the_next_process_publishes_what_was_queued_after_a_reconnect_timeout() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let store = CopyingStore::default();
        let client = give_up_session(hub, &store).await;
        enqueue(&client, 0..3).await;
        with_timeout(client.suspend()).await.unwrap();
        hub.cut().await;

        let connecting = hub.builder().store(store.clone()).connect();
        let client = with_timeout(connecting).await.unwrap();
        assert!(!client.is_resumed());
        with_timeout(client.flush()).await.unwrap();
        with_timeout(client.suspend()).await.unwrap();
        assert_rest(hub, &observer, 0..3).await;
        assert_no_copy_publishes(hub, &observer, &store).await;
    });
}

#[test]
fn a_client_stops_at_32_predecessors_and_the_next_process_goes_on() {
    /// The store's protobuf field for a predecessor whose id and token are `x`.
    const PREDECESSOR: &[u8] = b"\x8a\x01\x06\x0a\x01x\x12\x01x";
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        for count in [31, 32] {
            let mut store = CopyingStore::default();
            let (client, mut events) = Events::connect(hub.builder().store(store.clone())).await;
            publish_into_silence(hub, &client, &observer, 0).await;
            with_timeout(client.suspend()).await.unwrap();
            hub.end_session(&events.connection_id().await).await;
            hub.cut().await;
            let mut value = PREDECESSOR.repeat(count - 1);
            value.extend(store.load().unwrap().unwrap());
            store.save(&value).unwrap();

            let connect = || with_timeout(hub.builder().store(store.clone()).connect());
            if count == 32 {
                assert!(matches!(connect().await, Err(Error::SessionLost(_))));
            }
            let client = connect().await.unwrap();
            with_timeout(client.flush()).await.unwrap();
            with_timeout(client.close()).await.unwrap();
            assert_rest(hub, &observer, 5..10).await;
        }
    });
}

#[test]
fn close_keeps_the_unanswered_publishes_that_have_a_state() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let store = CopyingStore::default();
        let connect = || with_timeout(hub.builder().store(store.clone()).connect());
        let client = connect().await.unwrap();
        publish_into_silence(hub, &client, &observer, 0).await;
        with_timeout(client.close()).await.unwrap();
        hub.cut().await;

        let client = connect().await.unwrap();
        assert_eq!(client.restored_state(), Some(&"10".into()));
        with_timeout(client.flush()).await.unwrap();
        assert_rest(hub, &observer, 5..10).await;
    });
}

#[test]
fn a_forbidden_publish_does_not_follow_a_later_one_after_a_grant() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["g"]).await;
        let token = Token::bare().role("webpubsub.sendToGroup.signal");
        let signals = hub.bystander(&["signal"]).await;
        let (client, mut events) = Events::connect(hub.builder_for(&token)).await;
        let connection_id = events.connection_id().await;

        hub.stall(Direction::ServerToClient);
        let first = client.try_publish("g", "first").unwrap();
        let _signal = client.try_publish("signal", "refused").unwrap();
        with_timeout(signals.next_message()).await.unwrap();
        let path = format!("permissions/sendToGroup/connections/{connection_id}?targetName=g");
        hub.rest("PUT", &path, "").await;
        let second = enqueue(&client, 0..1).await;
        expect_texts(&observer, 0..1).await;
        hub.cut().await;

        let refusal = with_timeout(first).await.unwrap_err();
        assert_eq!(refusal.name(), Some(ErrorName::Forbidden), "{refusal}");
        assert_all_succeed(second).await;
        assert_rest(hub, &observer, 0..0).await;
    });
}

#[test]
fn a_rejoin_is_incomplete_after_a_send_that_history_does_not_keep() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(hub.builder()).await;
        with_timeout(client.join("kept.a")).await.unwrap();
        hub.set_refusing(true);
        hub.end_session(&events.connection_id().await).await;
        hub.rest("POST", "groups/kept.a/:send?excluded=nobody", "1")
            .await;
        hub.cut().await;

        assert_eq!(events.gap().await, ("kept.a".into(), None));
    });
}
