//! The limits on a subscription's backlog, as publishers see them.

use serde_json::json;

use super::client::outcome;
use super::deployment::Deployment;
use super::workers::{commit, create, settle, subscribe, wait_for, worker_token};
use crate::support::*;

/// Sends a text to `group` over REST, once every gateway has applied the log.
async fn send(deployment: &Deployment, group: &str) -> HttpResponse {
    deployment.audits().await;
    let target = format!(
        "/api/hubs/{}/groups/{group}/:send",
        deployment.encoding.hub()
    );
    let request = signed_at(deployment.site.gateways[0].address(), "POST", &target);
    request
        .header("content-type", "text/plain")
        .body("by REST")
        .send()
        .await
}

async fn reach_the_message_limit(deployment: &mut Deployment) {
    create(deployment, json!({"backlogMax": 2})).await;
    let mut producer = deployment.open(&worker_token()).await;
    for ack_id in 1..=3 {
        producer
            .send(publish("in", ack_id, &ack_id.to_string()))
            .await;
    }
    for expected in ["ok", "ok", "TooManyRequests"] {
        assert_eq!(outcome(&producer.response().await), expected);
    }
    let producer = producer.cut();
    deployment.site.crash().await;

    let mut producer = deployment.resume(&producer).await;
    producer.expect(publish("in", 2, "2"), "Duplicate").await;
    producer
        .expect(publish("in", 3, "3"), "TooManyRequests")
        .await;
    producer.expect(publish("elsewhere", 4, "x"), "ok").await;
    let refused = send(deployment, "in").await;
    assert_eq!((refused.status, refused.header("retry-after")), (429, "1"));
    assert!(
        refused.json()["message"]
            .as_str()
            .unwrap()
            .contains("'jobs'"),
        "{}",
        refused.json()
    );

    // A refused session still settles, and may replace its task with another.
    producer.expect(subscribe(5, 1), "ok").await;
    let first = producer.message().await;
    producer
        .send(json!({"type": "sequenceAck", "sequenceId": first["sequenceId"]}))
        .await;
    producer.expect(commit(6, &first, "in"), "ok").await;
    let second = producer.message().await;
    producer
        .expect(publish("in", 3, "3"), "TooManyRequests")
        .await;
    producer.expect(settle(7, &second, "complete"), "ok").await;
    producer.expect(publish("in", 3, "3"), "ok").await;
}

on_every_store!(
    a_full_backlog_refuses_publishes_to_its_groups_and_nothing_else,
    reach_the_message_limit
);

async fn follow_a_slow_worker(deployment: &mut Deployment) {
    let count = scaled_count(20, 500);
    create(deployment, json!({"backlogMax": 3, "outstandingMax": 1})).await;
    let mut producer = deployment.open_extended(&Token::user("producer")).await;
    let mut worker = deployment.open(&worker_token()).await;
    let produce = async {
        let mut refused = Vec::from_iter(0..count);
        while !refused.is_empty() {
            for number in &refused {
                producer
                    .send(publish("in", *number, &number.to_string()))
                    .await;
                tokio::task::yield_now().await;
            }
            for number in std::mem::take(&mut refused) {
                match outcome(&producer.response().await) {
                    "TooManyRequests" => refused.push(number),
                    outcome => assert_eq!((outcome, refused.len()), ("ok", 0), "message {number}"),
                }
            }
        }
    };
    let work = async {
        worker.expect(subscribe(0, 1), "ok").await;
        for number in 0..count {
            let message = worker.message().await;
            assert_eq!(message["data"], number.to_string());
            worker
                .expect(settle(1 + number, &message, "complete"), "ok")
                .await;
        }
    };
    tokio::join!(produce, work);
    wait_for(deployment, "completed", count).await;
}

on_every_store!(
    a_producer_with_strict_order_follows_a_slow_worker_in_order,
    follow_a_slow_worker
);

async fn reach_the_byte_limit(deployment: &mut Deployment) {
    create(deployment, json!({"backlogBytesMax": 25_000})).await;
    let mut client = deployment.open(&worker_token()).await;
    let large = |group, ack_id| publish(group, ack_id, &"x".repeat(10_000));
    for ack_id in 1..=4 {
        client.send(large("in", ack_id)).await;
    }
    for _ in 1..=3 {
        assert_eq!(outcome(&client.response().await), "ok");
    }
    let refusal = client.response().await;
    assert_eq!(outcome(&refusal), "TooManyRequests");
    let refused = send(deployment, "in").await;
    assert_eq!(refused.status, 429);
    for message in [&refusal["error"]["message"], &refused.json()["message"]] {
        let text = message.as_str().unwrap();
        assert!(
            text.contains("'jobs'") && text.contains("backlogBytesMax"),
            "{text}"
        );
    }
    let client = client.cut();
    deployment.site.crash().await;

    let mut client = deployment.resume(&client).await;
    client.expect(large("in", 4), "TooManyRequests").await;
    let without_ack_id =
        json!({"type": "sendToGroup", "group": "in", "dataType": "text", "data": "x"});
    client.send(without_ack_id).await;
    client.expect(large("elsewhere", 5), "ok").await;
    assert_eq!(send(deployment, "elsewhere").await.status, 202);

    // A worker may replace its job with another. A dead letter frees no space, but a completion does.
    client.expect(subscribe(6, 1), "ok").await;
    let first = client.message().await;
    client.expect(commit(7, &first, "in"), "ok").await;
    let second = client.message().await;
    client.expect(settle(8, &second, "deadLetter"), "ok").await;
    let third = client.message().await;
    client.expect(large("in", 4), "TooManyRequests").await;
    client.expect(settle(9, &third, "complete"), "ok").await;
    let fourth = client.message().await;
    assert_eq!(
        fourth["data"], first["data"],
        "the publish without an ack id was refused"
    );
    client.expect(large("in", 4), "ok").await;
}

on_every_store!(
    a_backlog_at_its_byte_limit_refuses_only_publishes_that_would_enlarge_it,
    reach_the_byte_limit
);
