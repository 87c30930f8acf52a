//! The limits on a subscription's backlog, as publishers see them.

use std::time::Duration;

use serde_json::{Value, json};

use super::client::{Client, outcome};
use super::deployment::Deployment;
use super::workers::{commit, create, settle, subscribe, wait_for, worker_token};
use crate::support::*;

/// Sends a request until it succeeds, for a gateway that may not have seen the last settlement yet.
async fn retry(client: &mut Client, request: Value) {
    with_timeout(async {
        while outcome(&client.request(request.clone()).await) != "ok" {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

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
    let token = Token::user("producer");
    let encoding = deployment.encoding;
    let strict = |connector: Connector| {
        connector
            .token(&token)
            .offer(encoding.reliable())
            .query("oncewire_order", "strict")
    };
    let mut producer = Client::open(deployment.try_connect(strict).await.unwrap(), encoding).await;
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
    create(deployment, json!({})).await;
    let mut client = deployment.open(&worker_token()).await;
    client.expect(publish("in", 0, "forgotten"), "ok").await;
    let large = |ack_id| publish("elsewhere", ack_id, &"x".repeat(200_000));
    let mut ack_id = 1;
    let refusal = loop {
        match client.request(large(ack_id)).await {
            ack if outcome(&ack) == "ok" && ack_id < 20 => ack_id += 1,
            ack => break ack,
        }
    };
    assert_eq!(
        (outcome(&refusal), ack_id),
        ("InternalServerError", 12),
        "the limit is 2 MiB"
    );
    let refused = send(deployment, "elsewhere").await;
    assert_eq!(refused.status, 503);
    for message in [&refusal["error"]["message"], &refused.json()["message"]] {
        assert!(message.as_str().unwrap().contains("'jobs'"), "{message}");
    }
    let client = client.cut();
    deployment.site.crash().await;

    let mut client = deployment.resume(&client).await;
    client.expect(large(ack_id), "InternalServerError").await;
    client.expect(subscribe(100, 1), "ok").await;
    let message = client.message().await;
    client.expect(commit(101, &message, "out"), "ok").await;
    retry(&mut client, large(ack_id)).await;
    assert_eq!(send(deployment, "elsewhere").await.status, 202);
}

on_every_store!(
    a_forgotten_subscription_stops_all_publishes_and_is_named,
    reach_the_byte_limit,
    "log_retention_bytes_max = 1048576"
);
