//! Sequence ids, their acknowledgement, echo, and time-to-live.

use std::time::Duration;

use serde_json::json;

use crate::support::*;

#[tokio::test]
async fn sequence_ids_start_at_1_and_only_reliable_sessions_get_them() {
    let gateway = Gateway::start().await;
    let mut reliable = gateway.reliable("r").await;
    let mut plain = gateway.json("j").await;
    for socket in [&mut reliable, &mut plain] {
        socket.request_ok(join("g", 1)).await;
        socket.send(json!({"type": "ping"})).await;
        socket.expect(json!({"type": "pong"})).await;
    }
    reliable.send(publish("g", 2, "a")).await;
    reliable.expect(message(1, "g", "r", "a")).await;
    reliable.expect(success(2)).await;
    plain.expect(unsequenced("g", "r", "a")).await;
    reliable
        .request_refused(publish("g", 2, "a"), "Duplicate")
        .await;
    plain.send(publish("g", 2, "b")).await;
    plain.expect(unsequenced("g", "j", "b")).await;
    plain.expect(success(2)).await;
    reliable.expect(message(2, "g", "j", "b")).await;
}

#[tokio::test]
async fn ids_count_over_all_groups_of_a_session() {
    let gateway = Gateway::start().await;
    let mut subscriber = gateway
        .session(RELIABLE, &Token::bare().group("a").group("b"))
        .await;
    let mut publisher = gateway.reliable("p").await;
    for (ack_id, group) in (1..).zip(["a", "b", "c", "a"]) {
        publisher.request_ok(publish(group, ack_id, "x")).await;
    }
    for (sequence_id, group) in (1..).zip(["a", "b", "a"]) {
        subscriber
            .expect(message(sequence_id, group, "p", "x"))
            .await;
    }
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn ids_jump_by_301_after_128_deliveries_so_that_clients_acknowledge() {
    let gateway = Gateway::start().await;
    let mut subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    let mut publisher = gateway.reliable("p").await;
    publisher
        .send_together((1..=400).map(|ack_id| publish("g", ack_id, "x")))
        .await;
    let mut last = 0;
    let mut jumps = 0;
    for n in 1..=400 {
        let id = subscriber.read().await["sequenceId"].as_u64().unwrap();
        match id - last {
            1 => {}
            301 => jumps += 1,
            other => panic!("message {n}: a step of {other}"),
        }
        last = id;
    }
    assert_eq!(jumps, 3);
}

#[tokio::test]
async fn sequence_acks_of_0_of_earlier_and_of_future_ids() {
    let gateway = Gateway::start().await;
    let mut subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    let identity = subscriber.identity();
    let mut publisher = gateway.reliable("p").await;
    for n in 1..=5 {
        publisher.request_ok(publish("g", n, "x")).await;
        subscriber.expect(message(n, "g", "p", "x")).await;
    }
    for id in [3, 0, 2] {
        subscriber.send(sequence_ack(id)).await;
    }
    subscriber.expect_quiet().await;
    subscriber.cut();
    let mut subscriber = gateway.recover(&identity).await;
    subscriber.expect(message(4, "g", "p", "x")).await;
    subscriber.expect(message(5, "g", "p", "x")).await;
    subscriber.expect_quiet().await;

    subscriber.send(sequence_ack(1_000_000)).await;
    subscriber.expect_quiet().await;
    subscriber.cut();
    let mut subscriber = gateway.recover(&identity).await;
    publisher.request_ok(publish("g", 6, "new")).await;
    subscriber.expect(message(6, "g", "p", "new")).await;
    subscriber.cut();
    let mut subscriber = gateway.recover(&identity).await;
    subscriber.expect(message(6, "g", "p", "new")).await;
}

#[tokio::test]
async fn a_sequence_ack_may_be_spelled_as_the_first_draft_had_it() {
    let gateway = Gateway::start().await;
    let mut subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    let identity = subscriber.identity();
    let mut publisher = gateway.reliable("p").await;
    for n in 1..=2 {
        publisher.request_ok(publish("g", n, "x")).await;
        subscriber.expect(message(n, "g", "p", "x")).await;
    }
    subscriber
        .send(json!({"type": "ack", "sequenceId": 1}))
        .await;
    subscriber.expect_quiet().await;
    subscriber.cut();
    let mut subscriber = gateway.recover(&identity).await;
    subscriber.expect(message(2, "g", "p", "x")).await;
}

#[tokio::test]
async fn a_sequence_ack_of_a_session_without_ids_is_ignored() {
    let gateway = Gateway::start().await;
    let mut plain = gateway.json("j").await;
    plain.send(sequence_ack(7)).await;
    plain.request_ok(join("g", 1)).await;
}

#[tokio::test]
async fn no_echo_leaves_out_the_sending_session_only() {
    let gateway = Gateway::start().await;
    let mut sender = gateway.reliable("ada").await;
    sender.request_ok(join("g", 1)).await;
    let mut request = publish("g", 2, "hi");
    request["noEcho"] = json!(true);
    sender.request_ok(request).await;
    sender.expect_quiet().await;
    sender.send(publish("g", 3, "echo")).await;
    sender.expect(message(1, "g", "ada", "echo")).await;
    sender.expect(success(3)).await;
}

#[tokio::test]
async fn a_message_past_its_time_to_live_is_not_redelivered_and_its_id_stays_used() {
    let gateway = Gateway::start().await;
    let subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    let identity = subscriber.identity();
    subscriber.cut();
    let mut publisher = gateway.reliable("p").await;
    let mut short = publish("g", 1, "short");
    short["ttlSeconds"] = json!(1);
    publisher.request_ok(short).await;
    publisher.request_ok(publish("g", 2, "long")).await;
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let mut subscriber = gateway.recover(&identity).await;
    subscriber.expect(message(2, "g", "p", "long")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn a_subscriber_that_went_away_does_not_fail_the_publisher() {
    let gateway = Gateway::start().await;
    let subscriber = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    let plain = gateway.session(JSON, &Token::bare().group("g")).await;
    subscriber.cut();
    plain.cut();
    let mut publisher = gateway.reliable("p").await;
    for n in 1..=10 {
        publisher.request_ok(publish("g", n, "x")).await;
    }
}
