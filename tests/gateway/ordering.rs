//! The ordering guarantees for clients.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::support::*;

/// Returns the text data of `messages`.
fn texts(messages: &[Value]) -> Vec<&str> {
    messages
        .iter()
        .filter_map(|message| message["data"].as_str())
        .collect()
}

#[tokio::test]
async fn acks_follow_the_order_of_requests_whatever_their_outcome() {
    let gateway = Gateway::start().await;
    let mut socket = gateway
        .session(RELIABLE, &Token::bare().role("webpubsub.joinLeaveGroup.g"))
        .await;
    let mut requests = Vec::new();
    for ack_id in 0..100 {
        requests.push(match ack_id % 4 {
                0 => join("g", ack_id),
                1 => join("forbidden", ack_id),
                2 => leave("g", ack_id),
                _ => json!({"type": "event", "event": "e", "ackId": ack_id, "dataType": "text", "data": ""}),
            });
    }
    socket.send_together(requests).await;
    for ack_id in 0..100 {
        let ack = socket.read().await;
        assert_eq!(ack["ackId"], ack_id, "{ack}");
        assert_eq!(ack["success"], ack_id % 2 == 0, "{ack}");
    }
}

#[tokio::test]
async fn requests_of_a_session_are_executed_one_after_the_other() {
    let gateway = Gateway::start().await;
    let mut socket = gateway.reliable("a").await;
    let requests = (0..50).flat_map(|n| {
        [
            publish("g", 4 * n, "not a member"),
            join("g", 4 * n + 1),
            publish("g", 4 * n + 2, "a member"),
            leave("g", 4 * n + 3),
        ]
    });
    socket.send_together(requests).await;
    let heard = socket.drain().await;
    assert_eq!(texts(&heard), ["a member"; 50]);
    let acks: Vec<_> = heard
        .iter()
        .filter_map(|message| message["ackId"].as_u64())
        .collect();
    assert_eq!(acks, (0..200).collect::<Vec<_>>());
}

#[tokio::test]
async fn one_publishers_messages_reach_each_subscriber_in_its_order() {
    let gateway = Gateway::start().await;
    let mut subscribers = Vec::new();
    for n in 0..6 {
        let subprotocol = if n % 2 == 0 { RELIABLE } else { JSON };
        subscribers.push(
            gateway
                .session(subprotocol, &Token::bare().group("g"))
                .await,
        );
    }
    let mut publishers = Vec::new();
    for user in ["x", "y", "z"] {
        publishers.push(gateway.reliable(user).await);
    }
    join_all(publishers.iter_mut().map(async |publisher| {
        publisher
            .send_together((1..=300).map(|n| publish("g", n, &n.to_string())))
            .await;
        for n in 1..=300 {
            publisher.expect(success(n)).await;
        }
    }))
    .await;
    for subscriber in &mut subscribers {
        let heard = subscriber.drain().await;
        assert_eq!(heard.len(), 900);
        for user in ["x", "y", "z"] {
            let numbers = heard.iter().filter(|message| message["fromUserId"] == user);
            let numbers: Vec<_> = numbers
                .map(|message| message["data"].as_str().unwrap())
                .collect();
            assert_eq!(
                numbers,
                (1..=300).map(|n| n.to_string()).collect::<Vec<_>>(),
                "{user}"
            );
        }
        let ids: Vec<_> = heard
            .iter()
            .filter_map(|message| message["sequenceId"].as_u64())
            .collect();
        assert!(ids.is_sorted_by(|a, b| a < b), "{ids:?}");
    }
}

#[tokio::test]
async fn an_acknowledged_message_is_on_its_way_to_every_member() {
    let gateway = Gateway::start().await;
    let mut publisher = gateway.reliable("p").await;
    let mut subscribers = Vec::new();
    for _ in 0..20 {
        subscribers.push(gateway.session(RELIABLE, &Token::bare().group("g")).await);
    }
    for n in 1..=20 {
        publisher.request_ok(publish("g", n, "x")).await;
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.drain().await, [message(n, "g", "p", "x")]);
        }
    }
}
