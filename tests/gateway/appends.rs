//! A running gateway with a slow or failing log.

use std::sync::Arc;

use serde_json::json;

use crate::support::*;

async fn gateway() -> (Gateway, PausableStore) {
    let store = PausableStore::default();
    (
        Gateway::with_store(Arc::new(store.clone()), |_| {}).await,
        store,
    )
}

/// Connects a publisher, and a subscriber of `g`.
async fn connect_pair(gateway: &Gateway) -> (Socket, Socket) {
    let subscriber = gateway
        .session(RELIABLE, &Token::user("s").group("g"))
        .await;
    (gateway.reliable("p").await, subscriber)
}

#[tokio::test]
async fn nothing_is_delivered_or_acknowledged_before_it_is_in_the_log() {
    let (gateway, store) = gateway().await;
    let (mut publisher, mut subscriber) = connect_pair(&gateway).await;
    store.pause();
    publisher.send(publish("g", 1, "x")).await;
    store.wait_for_paused_appends(1).await;
    wait_quiet_period().await;
    for socket in [&mut publisher, &mut subscriber] {
        socket.send(json!({"type": "ping"})).await;
        socket.expect(json!({"type": "pong"})).await;
    }
    store.resume();
    publisher.expect(success(1)).await;
    subscriber.expect(message(1, "g", "p", "x")).await;
}

#[tokio::test]
async fn connected_is_not_sent_before_the_session_is_in_the_log() {
    let (gateway, store) = gateway().await;
    let _first = gateway.reliable("a").await;
    store.pause();
    let opening = tokio::spawn(
        gateway
            .connector()
            .token(&Token::user("b"))
            .offer(RELIABLE)
            .open(),
    );
    store.wait_for_paused_appends(1).await;
    wait_quiet_period().await;
    assert!(!opening.is_finished());
    store.resume();
    opening.await.unwrap().unwrap().read_connected().await;
}

#[tokio::test]
async fn a_publish_sent_before_the_failure_was_read_does_not_overtake_the_retry() {
    let (gateway, store) = gateway().await;
    let (mut publisher, mut subscriber) = connect_pair(&gateway).await;
    store.fail_next(Failure::Definite);
    publisher
        .request_refused(publish("g", 1, "one"), "InternalServerError")
        .await;
    publisher
        .request_refused(publish("g", 2, "two"), "InternalServerError")
        .await;
    publisher.request_ok(publish("g", 1, "one")).await;
    publisher.request_ok(publish("g", 2, "two")).await;
    assert_eq!(
        subscriber.drain().await,
        [message(1, "g", "p", "one"), message(2, "g", "p", "two")]
    );
}

#[tokio::test]
async fn a_definite_failure_is_answered_and_the_same_ack_id_succeeds_later() {
    let (gateway, store) = gateway().await;
    let (mut publisher, mut subscriber) = connect_pair(&gateway).await;
    store.fail_next(Failure::Definite);
    publisher
        .request_refused(publish("g", 1, "once"), "InternalServerError")
        .await;
    let failed: Vec<_> = gateway.engine().counters().appends_failed.iter().collect();
    assert_eq!(failed, [("definite", 1), ("indefinite", 0)]);
    publisher.request_ok(publish("g", 1, "once")).await;
    publisher
        .request_refused(publish("g", 1, "once"), "Duplicate")
        .await;
    assert_eq!(subscriber.drain().await, [message(1, "g", "p", "once")]);
}

#[tokio::test]
async fn an_indefinite_failure_is_retried_by_the_gateway_and_there_is_one_copy() {
    for failure in [Failure::IndefiniteStored, Failure::IndefiniteLost] {
        let (gateway, store) = gateway().await;
        let (mut publisher, mut subscriber) = connect_pair(&gateway).await;
        store.fail_next(failure);
        publisher.request_ok(publish("g", 1, "once")).await;
        publisher
            .request_refused(publish("g", 1, "once"), "Duplicate")
            .await;
        assert_eq!(
            subscriber.drain().await,
            [message(1, "g", "p", "once")],
            "{failure:?}"
        );
    }
}

#[tokio::test]
async fn a_client_that_sends_again_while_the_outcome_is_unknown_makes_no_second_copy() {
    for failure in [
        Failure::IndefiniteStored,
        Failure::IndefiniteLost,
        Failure::Definite,
    ] {
        let (gateway, store) = gateway().await;
        let (mut publisher, mut subscriber) = connect_pair(&gateway).await;
        let identity = publisher.identity();
        store.pause();
        store.fail_next(failure);
        publisher.send(publish("g", 1, "once")).await;
        store.wait_for_paused_appends(1).await;
        publisher.cut();
        let mut publisher = gateway.recover(&identity).await;
        publisher.send(publish("g", 1, "once")).await;
        store.resume();
        let mut answers = vec![publisher.read().await, publisher.read().await];
        if answers.iter().all(|ack| ack["success"] == false) {
            answers.push(publisher.request_ack(publish("g", 1, "once")).await);
        }
        let is_executed =
            |ack: &serde_json::Value| ack["success"] == true || ack["error"]["name"] == "Duplicate";
        assert!(answers.iter().any(is_executed), "{failure:?}: {answers:?}");
        assert_eq!(
            subscriber.drain().await,
            [message(1, "g", "p", "once")],
            "{failure:?}"
        );
    }
}

#[tokio::test]
async fn requests_after_a_failed_one_keep_their_order() {
    let (gateway, store) = gateway().await;
    let (mut publisher, mut subscriber) = connect_pair(&gateway).await;
    store.pause();
    store.fail_next(Failure::IndefiniteLost);
    publisher.send(publish("g", 1, "1")).await;
    store.wait_for_paused_appends(1).await;
    publisher
        .send_together((2..=10).map(|n| publish("g", n, &n.to_string())))
        .await;
    store.resume();
    for n in 1..=10 {
        publisher.expect(success(n)).await;
        subscriber
            .expect(message(n, "g", "p", &n.to_string()))
            .await;
    }
}

#[tokio::test]
async fn a_socket_whose_session_can_not_be_stored_is_asked_to_retry() {
    let (gateway, store) = gateway().await;
    let _first = gateway.reliable("a").await;
    store.fail_next(Failure::Definite);
    assert_eq!(
        gateway
            .connector()
            .token(&Token::user("b"))
            .offer(RELIABLE)
            .status()
            .await,
        503
    );
    gateway.reliable("b").await.request_ok(join("g", 1)).await;
}

#[tokio::test]
async fn acks_wait_for_the_log_and_pings_do_not() {
    let (gateway, store) = gateway().await;
    let (mut publisher, _subscriber) = connect_pair(&gateway).await;
    store.pause();
    publisher.send(join("g", 1)).await;
    store.wait_for_paused_appends(1).await;
    for _ in 0..10 {
        publisher.send(json!({"type": "ping"})).await;
        publisher.expect(json!({"type": "pong"})).await;
    }
    store.resume();
    publisher.expect(success(1)).await;
}

#[tokio::test]
async fn a_recovery_needs_no_log() {
    let (gateway, store) = gateway().await;
    let (mut publisher, subscriber) = connect_pair(&gateway).await;
    publisher.request_ok(publish("g", 1, "x")).await;
    let identity = subscriber.identity();
    store.pause();
    subscriber.cut();
    let mut subscriber = gateway.recover(&identity).await;
    subscriber.expect(message(1, "g", "p", "x")).await;
    store.resume();
}

#[tokio::test]
async fn while_the_end_of_a_session_can_not_be_stored_a_recovery_is_503_and_then_1008() {
    let store = PausableStore::default();
    let change = |config: &mut oncewire::config::Config| config.outbox_messages_max = 1;
    let gateway = Gateway::with_store(Arc::new(store.clone()), change).await;
    let (mut publisher, mut subscriber) = connect_pair(&gateway).await;
    let identity = subscriber.identity();
    store.fail_session_ends(true);
    publisher.request_ok(publish("g", 1, "1")).await;
    publisher.request_ok(publish("g", 2, "2")).await;
    // The socket is always closed, but 1008 is correct only once the session's end is in the log.
    with_timeout(async { while let Event::Message(_) = subscriber.next().await {} }).await;
    let recover = || gateway.connector().recover(&identity).offer(RELIABLE);
    for _ in 0..3 {
        assert_eq!(recover().status().await, 503);
    }
    publisher.request_ok(publish("g", 3, "3")).await;
    store.fail_session_ends(false);
    with_timeout(async {
        loop {
            match recover().open().await {
                Ok(socket) => break socket.expect_close(1008).await,
                Err(_) => wait_quiet_period().await,
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_client_that_goes_away_while_its_session_is_being_stored_leaves_nothing_behind() {
    let (gateway, store) = gateway().await;
    let mut publisher = gateway.reliable("p").await;
    store.pause();
    let connector = gateway
        .connector()
        .token(&Token::user("gone").group("g"))
        .offer(RELIABLE);
    let opening = tokio::spawn(connector.open());
    store.wait_for_paused_appends(1).await;
    opening.abort();
    store.resume();
    publisher.request_ok(publish("g", 1, "x")).await;
    let mut subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    publisher.request_ok(publish("g", 2, "y")).await;
    subscriber.expect(message(1, "g", "p", "y")).await;
}
