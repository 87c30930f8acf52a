//! Publisher acks: a request is executed at most once per ack id.

use std::time::Duration;

use oncewire::engine::Action;
use oncewire_core::hub::FingerprintLimits;
use oncewire_core::log::Permission;
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName};
use serde_json::json;

use crate::support::*;

#[tokio::test]
async fn the_second_of_two_equal_requests_is_a_duplicate_and_receivers_get_one_message() {
    let gateway = Gateway::start().await;
    for mut publisher in [gateway.reliable("p").await, gateway.json("p").await] {
        let mut subscriber = gateway.reliable("s").await;
        subscriber.request_ok(join("g", 1)).await;
        publisher.request_ok(publish("g", 5, "once")).await;
        publisher
            .request_refused(publish("g", 5, "once"), "Duplicate")
            .await;
        publisher
            .request_refused(publish("g", 5, "once"), "Duplicate")
            .await;
        assert_eq!(subscriber.drain().await, [message(1, "g", "p", "once")]);
    }
}

#[tokio::test]
async fn a_request_that_was_forbidden_is_executed_under_the_same_ack_id_once_permitted() {
    let gateway = Gateway::start().await;
    let mut publisher = gateway.session(RELIABLE, &Token::bare().named("p")).await;
    let mut subscriber = gateway.reliable("s").await;
    subscriber.request_ok(join("g", 1)).await;
    publisher
        .request_refused(publish("g", 5, "hi"), "Forbidden")
        .await;

    let hub = gateway
        .engine()
        .get_or_create_hub(&HubName::new(HUB).unwrap())
        .await
        .unwrap();
    let connection_id = ConnectionId::new(&publisher.identity().connection_id);
    let group = GroupName::new("g").unwrap();
    let rule = |allow| {
        let connection_id = connection_id.clone();
        let group = group.clone();
        Action::change_permission(connection_id, Permission::SendToGroup, group, allow)
    };
    hub.execute(rule(true), None).await.unwrap();
    publisher.request_ok(publish("g", 5, "hi")).await;
    publisher
        .request_refused(publish("g", 5, "hi"), "Duplicate")
        .await;
    publisher
        .request_refused(publish("other", 6, "hi"), "Forbidden")
        .await;

    hub.execute(rule(false), None).await.unwrap();
    publisher
        .request_refused(publish("g", 7, "no more"), "Forbidden")
        .await;
    publisher
        .request_refused(publish("g", 5, "hi"), "Duplicate")
        .await;
    assert_eq!(subscriber.drain().await, [message(1, "g", "p", "hi")]);
}

#[tokio::test]
async fn grants_survive_a_recovery() {
    let gateway = Gateway::start().await;
    let publisher = gateway.session(RELIABLE, &Token::bare().named("p")).await;
    let identity = publisher.identity();
    let hub = gateway
        .engine()
        .get_or_create_hub(&HubName::new(HUB).unwrap())
        .await
        .unwrap();
    let connection_id = ConnectionId::new(&identity.connection_id);
    let group = GroupName::new("g").unwrap();
    let permission = Permission::JoinLeaveGroup;
    hub.execute(
        Action::change_permission(connection_id, permission, group, true),
        None,
    )
    .await
    .unwrap();
    publisher.cut();
    let mut publisher = gateway.recover(&identity).await;
    publisher.request_ok(join("g", 1)).await;
    publisher.request_refused(join("h", 2), "Forbidden").await;
}

#[tokio::test]
async fn requests_that_differ_in_any_significant_field_are_not_duplicates() {
    let gateway = Gateway::start().await;
    let mut socket = gateway.reliable("a").await;
    let request = json!({
        "type": "sendToGroup", "group": "g", "ackId": 1, "dataType": "text", "data": "x",
        "noEcho": true, "ttlSeconds": 60, "metadata": {"k": "v", "l": "w"},
    });
    socket.request_ok(request.clone()).await;
    for (field, value) in [
        ("group", json!("h")),
        ("data", json!("y")),
        ("dataType", json!("json")),
        ("noEcho", json!(false)),
        ("ttlSeconds", json!(61)),
        ("metadata", json!({"k": "v", "l": "x"})),
        ("metadata", json!({"k": "v"})),
    ] {
        let mut other = request.clone();
        other[field] = value;
        socket.request_refused(other, "PayloadMismatch").await;
    }
    socket
        .send_text(
            r#"{"metadata":{"l":"w","k":"v"},"ttlSeconds":60,"noEcho":true,"data":"\u0078","dataType":"Text","ackId":1,"group":"g","type":"sendtogroup"}"#,
        )
        .await;
    let ack = socket.read().await;
    assert_eq!(
        ack["error"]["name"], "Duplicate",
        "the same request, serialized differently: {ack}"
    );
}

#[tokio::test]
async fn ack_ids_of_different_sessions_are_independent() {
    let gateway = Gateway::start().await;
    let mut first = gateway.reliable("same").await;
    let mut second = gateway.reliable("same").await;
    first.request_ok(publish("g", 5, "x")).await;
    second.request_ok(publish("g", 5, "x")).await;
}

#[tokio::test]
async fn at_least_1000_ack_ids_are_remembered_in_any_order() {
    let gateway = Gateway::start().await;
    let mut socket = gateway.reliable("a").await;
    let ids = || (0..1000_u64).map(|n| (n * 7919) % 1009 * 1_000_003);
    socket
        .send_together(ids().map(|ack_id| publish("g", ack_id, "x")))
        .await;
    for ack_id in ids() {
        socket.expect(success(ack_id)).await;
    }
    socket
        .send_together(ids().map(|ack_id| publish("g", ack_id, "x")))
        .await;
    for ack_id in ids() {
        let ack = socket.read().await;
        assert_eq!(
            (&ack["ackId"], &ack["error"]["name"]),
            (&json!(ack_id), &json!("Duplicate")),
            "{ack}"
        );
    }
}

#[tokio::test]
async fn the_ack_id_window_drops_the_oldest() {
    let gateway = Gateway::with(|config| config.limits.ack_window_ids = 10).await;
    let mut socket = gateway.reliable("a").await;
    for ack_id in 1..=11 {
        socket.request_ok(publish("g", ack_id, "x")).await;
    }
    socket
        .request_refused(publish("g", 2, "x"), "Duplicate")
        .await;
    socket.request_ok(publish("g", 1, "x")).await;
}

#[tokio::test]
async fn an_ack_id_whose_fingerprint_has_expired_is_already_used() {
    let limits = FingerprintLimits {
        newest: 1,
        age_ms: 8,
    };
    let gateway = Gateway::with(|config| config.limits.fingerprints = limits).await;
    let mut subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    let mut socket = gateway.reliable("p").await;
    socket.request_ok(publish("g", 1, "a")).await;
    socket.request_ok(publish("g", 3, "c")).await;
    with_timeout(async {
        while socket.request_ack(publish("g", 1, "a")).await["error"]["name"] == "Duplicate" {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    for text in ["a", "other"] {
        socket
            .request_refused(publish("g", 1, text), "AlreadyUsed")
            .await;
    }
    socket
        .request_refused(publish("g", 3, "c"), "Duplicate")
        .await;
    socket.request_ok(publish("g", 2, "b")).await;
    assert_eq!(subscriber.drain().await.len(), 3);
}

#[tokio::test]
async fn another_request_under_the_ack_id_of_a_pending_one_is_refused() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(std::sync::Arc::new(store.clone()), |_| {}).await;
    let mut subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    let mut publisher = gateway.reliable("p").await;
    store.pause();
    publisher.send(publish("g", 5, "a")).await;
    store.wait_for_paused_appends(1).await;
    publisher.send(publish("g", 5, "b")).await;
    publisher
        .send_together([publish("g", 6, "c"), publish("g", 6, "d")])
        .await;
    store.resume();
    for (ack_id, is_first) in [(5, true), (5, false), (6, true), (6, false)] {
        let ack = publisher.read().await;
        assert_eq!(ack["ackId"], ack_id, "{ack}");
        assert_eq!(ack["success"], is_first, "{ack}");
        assert!(
            is_first || ack["error"]["name"] == "PayloadMismatch",
            "{ack}"
        );
    }
    let heard = subscriber.drain().await;
    assert_eq!(
        heard,
        [message(1, "g", "p", "a"), message(2, "g", "p", "c")]
    );
}
