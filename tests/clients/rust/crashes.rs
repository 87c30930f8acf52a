//! Producers, consumers and gateways are killed with SIGKILL, and each message is still processed once.

use std::time::Duration;

use oncewire_proxy::Direction;

use super::support::{Hub, Process, Setup, numbers, texts_until_end};
use crate::support::{scaled_count, with_timeout};

scenarios!(
    producer_crash_before_send,
    producer_crash_before_the_ack_arrives,
    consumer_crash_before_processing,
    consumer_crash_between_processing_and_ack,
    network_drop_between_transmission_and_ack,
    cluster_failover,
    worker_crash_between_commit_and_ack,
    a_pipeline_whose_processes_are_killed_at_random,
);

async fn producer_crash_before_send(hub: &mut Hub) {
    let observer = hub.bystander(&["in"]).await;
    let mut producer = hub.spawn("producer 5 ready");
    producer.wait_for("ready").await;
    hub.stall(Direction::ClientToServer);
    producer.proceed().await;
    producer.wait_for("saved").await;
    producer.kill().await;
    hub.cut().await;
    hub.publish("in", ["end"]).await;
    assert_eq!(texts_until_end(&observer).await, [""; 0]);

    let mut producer = hub.spawn("producer 8");
    assert_eq!(
        [producer.line().await, producer.line().await],
        ["ready", "accepted 5"]
    );
    producer.succeeds().await;
    hub.publish("in", ["end"]).await;
    assert_eq!(texts_until_end(&observer).await, numbers(0..8));
}

async fn producer_crash_before_the_ack_arrives(hub: &mut Hub) {
    let observer = hub.bystander(&["in"]).await;
    let mut producer = hub.spawn("producer 5 ready");
    producer.wait_for("ready").await;
    hub.stall(Direction::ServerToClient);
    producer.proceed().await;
    for number in numbers(0..5) {
        assert_eq!(
            with_timeout(observer.next_message()).await.unwrap().text(),
            Some(&*number)
        );
    }
    producer.kill().await;
    hub.cut().await;
    hub.spawn("producer 8").succeeds().await;
    hub.publish("in", ["end"]).await;
    assert_eq!(texts_until_end(&observer).await, numbers(5..8));
}

/// Starts a consumer of ten messages, and returns it once it has paused at `step`.
async fn consumer_at(hub: &mut Hub, step: &str) -> Process {
    let mut consumer = hub.spawn(&format!("consumer {step}"));
    consumer.wait_for("ready").await;
    hub.publish("out", numbers(0..10)).await;
    consumer.wait_for(step).await;
    consumer
}

/// Lets the consumer catch up, and checks its database.
async fn assert_processed_once(hub: &Hub, mut consumer: Process, count: u64) {
    hub.publish("out", ["end"]).await;
    consumer.wait_for("committed end").await;
    assert_database(hub, count);
}

/// Asserts that the consumer's database has each of `count` numbers once, in order.
fn assert_database(hub: &Hub, count: u64) {
    let rows = std::fs::read_to_string(hub.site.path("database")).unwrap();
    let texts: Vec<_> = rows
        .lines()
        .map(|row| row.split_once(' ').unwrap().1)
        .collect();
    assert_eq!(texts, [numbers(0..count), vec!["end".to_owned()]].concat());
}

async fn consumer_crash_before_processing(hub: &mut Hub) {
    let consumer = consumer_at(hub, "received 5").await;
    // Give a client that acknowledges too early the time to do so. A correct one passes at any speed.
    tokio::time::sleep(Duration::from_millis(200)).await;
    consumer.kill().await;
    let consumer = hub.spawn("consumer");
    assert_processed_once(hub, consumer, 10).await;
}

async fn consumer_crash_between_processing_and_ack(hub: &mut Hub) {
    consumer_at(hub, "committed 5").await.kill().await;
    let consumer = hub.spawn("consumer");
    assert_processed_once(hub, consumer, 10).await;
}

async fn network_drop_between_transmission_and_ack(hub: &mut Hub) {
    let mut consumer = consumer_at(hub, "received 5").await;
    hub.stall(Direction::ClientToServer);
    consumer.proceed().await;
    consumer.wait_for("committed 9").await;
    hub.cut().await;
    assert_processed_once(hub, consumer, 10).await;
}

/// The consumer's machine fails with its gateway, and its acks are lost. A single gateway is restarted.
async fn cluster_failover(hub: &mut Hub) {
    let mut consumer = consumer_at(hub, "received 5").await;
    hub.stall(Direction::ClientToServer);
    consumer.proceed().await;
    consumer.wait_for("committed 9").await;
    hub.current_gateway().kill().await.unwrap();
    consumer.kill().await;
    hub.cut().await;
    let consumer = hub.spawn("consumer");
    if hub.setup != Setup::Cluster {
        hub.site.gateways[0].restart().await.unwrap();
    }
    assert_processed_once(hub, consumer, 10).await;
}

async fn worker_crash_between_commit_and_ack(hub: &mut Hub) {
    let observer = hub.bystander(&["out"]).await;
    let mut transformer = hub.spawn("transformer");
    transformer.wait_for("ready").await;
    hub.stall(Direction::ClientToServer);
    hub.publish("in", ["0", "1", "end"]).await;
    transformer.wait_for("received").await;
    hub.stall(Direction::ServerToClient);
    hub.resume(Direction::ClientToServer);
    assert_eq!(
        with_timeout(observer.next_message()).await.unwrap().text(),
        Some("0")
    );
    transformer.kill().await;
    hub.cut().await;
    let _transformer = hub.spawn("transformer");
    assert_eq!(texts_until_end(&observer).await, ["1"]);
}

/// A producer, a worker that uses transactions, and a consumer with a database.
async fn a_pipeline_whose_processes_are_killed_at_random(hub: &mut Hub) {
    let count = scaled_count(200, 1_000);
    let rounds = scaled_count(8, 100);
    let mut consumer = hub.spawn("consumer");
    let mut transformer = hub.spawn("transformer");
    consumer.wait_for("ready").await;
    transformer.wait_for("ready").await;
    for round in 1..=rounds {
        // The producer gets further in each round, and is killed with requests outstanding.
        let limit = count * round / rounds;
        let mut producer = hub.spawn(&format!("producer {limit}"));
        producer.wait_for(&format!("accepted {}", limit - 1)).await;
        tokio::time::sleep(Duration::from_micros(rand::random_range(0..20_000))).await;
        producer.kill().await;
        if round % 2 == 0 {
            consumer.kill().await;
            consumer = hub.spawn("consumer");
        } else {
            transformer.kill().await;
            transformer = hub.spawn("transformer");
        }
        if round % 5 == 0 {
            hub.site.crash_one(round as usize).await;
        }
    }
    hub.spawn(&format!("producer {count}")).succeeds().await;
    hub.publish("in", ["end"]).await;
    consumer.wait_for("committed end").await;
    assert_database(hub, count);
}
