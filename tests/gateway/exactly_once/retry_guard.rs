//! The retry guard, with real pings and pongs. A client answers pings only while it reads its socket, so a client
//! that does not read has lost its acks.

use serde_json::json;

use super::client::{outcome, with};
use super::deployment::Deployment;
use crate::support::*;

async fn retry_under_new_ack_ids(deployment: &mut Deployment) {
    let mut member = deployment.open(&Token::user("member").group("g")).await;
    let mut publisher = deployment.open(&Token::user("publisher")).await;
    publisher.expect(publish("g", 1, "confirmed"), "ok").await;
    publisher.answer_ping().await;
    let mut publisher = deployment.resume(&publisher.cut()).await;
    publisher.expect(publish("g", 2, "confirmed"), "ok").await;

    let event = |ack_id| json!({"type": "event", "event": "echo", "ackId": ack_id, "dataType": "text", "data": "event"});
    let item = json!({"group": "g", "dataType": "text", "data": "item"});
    let transaction = |ack_id| json!({"type": "transaction", "ackId": ack_id, "messages": [item]});
    publisher
        .send(with(publish("g", 3, "twice"), "noEcho", true))
        .await;
    publisher.send(publish("g", 4, "twice")).await;
    publisher.send(event(5)).await;
    publisher.send(transaction(6)).await;
    for text in ["confirmed", "confirmed", "twice", "twice", "item"] {
        assert_eq!(member.message().await["data"], text);
    }
    let member = member.cut();
    let publisher = publisher.cut();
    deployment.site.crash().await;

    // One socket ends before any retry, and the next one loses the answers to some retries.
    deployment.resume(&publisher).await.cut();
    let mut lossy = deployment.resume(&publisher).await;
    lossy.send(publish("g", 7, "twice")).await;
    lossy.send(transaction(8)).await;
    wait_quiet_period().await;
    let mut publisher = deployment.resume(&lossy.cut()).await;
    let mut responses = Vec::new();
    let retries = [
        publish("g", 9, "twice"),
        publish("g", 10, "twice"),
        event(11),
        transaction(12),
    ];
    for request in retries.into_iter().chain([publish("g", 13, "twice")]) {
        publisher.send(request).await;
    }
    while responses.len() < 5 {
        // On a slow machine the answers to the lossy socket's requests arrive here.
        let ack = publisher.response().await;
        responses.extend((ack["ackId"].as_u64() > Some(8)).then(|| outcome(&ack).to_owned()));
    }
    assert_eq!(
        responses,
        ["Duplicate", "Duplicate", "Duplicate", "Duplicate", "ok"]
    );
    assert_eq!(publisher.texts().await, ["event #1"]);
    assert_eq!(deployment.handler.calls().len(), 1);
    assert_eq!(
        deployment.texts(&member).await,
        ["confirmed", "confirmed", "twice", "twice", "item", "twice"]
    );
}

on_every_store!(
    each_unconfirmed_request_absorbs_one_retry_under_a_new_ack_id,
    retry_under_new_ack_ids,
    "retry_guard_seconds = 60"
);

/// Publishes a message whose ack is lost, resumes, and publishes it again. Asserts that both are delivered.
async fn expect_two_copies(deployment: &Deployment, waits_for_ping: bool) {
    let mut member = deployment.open(&Token::user("member").group("g")).await;
    let mut publisher = deployment.open(&Token::user("publisher")).await;
    publisher.send(publish("g", 1, "equal")).await;
    member.message().await;
    let mut publisher = deployment.resume(&publisher.cut()).await;
    if waits_for_ping {
        // A session that has only suspects is pinged when the guard period has ended.
        publisher.answer_ping().await;
        publisher = deployment.resume(&publisher.cut()).await;
    }
    publisher.expect(publish("g", 2, "equal"), "ok").await;
    assert_eq!(member.texts().await, ["equal"]);
}

#[tokio::test]
async fn a_pong_after_the_guard_period_clears_the_suspects() {
    let scenario = async |deployment: &mut Deployment| expect_two_copies(deployment, true).await;
    Deployment::run_with(Store::Memory, "retry_guard_seconds = 1", scenario).await;
}

#[tokio::test]
async fn the_guard_is_off_by_default() {
    Deployment::run(Store::Memory, async |deployment| {
        expect_two_copies(deployment, false).await
    })
    .await;
}
