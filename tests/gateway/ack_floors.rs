//! Acknowledged messages are not redelivered after the gateway is killed or stopped and then restarted.

use serde_json::{Value, json};

use crate::gateway::crashes::pair;
use crate::support::*;

/// The maximum number of messages in an outbox.
const OUTBOX_LIMIT: u64 = 20;
/// Messages between two sequence acks. More than a quarter of the limit, so that each ack floor is appended
/// without delay.
const BETWEEN_ACKS: u64 = 8;

/// Starts a gateway with small outboxes.
async fn start_with_small_outboxes() -> Site {
    Site::start(
        Store::Disk,
        &format!("outbox_messages_max = {OUTBOX_LIMIT}"),
    )
    .await
}

/// A subscriber, a publisher, and the number of messages published so far.
struct Pair {
    subscriber: Socket,
    publisher: Socket,
    subscriber_identity: Identity,
    publisher_identity: Identity,
    published: u64,
}

impl Pair {
    async fn open(site: &Site) -> Self {
        let (subscriber, publisher) = pair(site).await;
        let subscriber_identity = subscriber.identity();
        let publisher_identity = publisher.identity();
        Self {
            subscriber,
            publisher,
            subscriber_identity,
            publisher_identity,
            published: 0,
        }
    }

    /// Publishes `messages` messages and expects each to arrive.
    async fn publish_and_receive(&mut self, messages: u64) {
        for _ in 0..messages {
            self.published += 1;
            self.publisher
                .request_ok(publish("g", self.published, &self.published.to_string()))
                .await;
            let arrived = self.subscriber.read().await;
            assert_eq!(arrived, numbered(self.published));
        }
    }

    /// Acknowledges all messages and waits until the gateway has processed the ack.
    async fn acknowledge_all(&mut self) {
        self.subscriber.send(sequence_ack(self.published)).await;
        self.subscriber.send(json!({"type": "ping"})).await;
        self.subscriber.expect(json!({"type": "pong"})).await;
    }

    /// Publishes several times the outbox limit, acknowledging along the way.
    async fn publish_beyond_the_limit(&mut self) {
        for _ in 0..3 * OUTBOX_LIMIT / BETWEEN_ACKS {
            self.publish_and_receive(BETWEEN_ACKS).await;
            self.acknowledge_all().await;
        }
    }

    async fn resume(&mut self, site: &Site) {
        self.subscriber = site.resume(&self.subscriber_identity).await;
        self.publisher = site.resume(&self.publisher_identity).await;
    }

    /// Stops the gateway gracefully, restarts it, and resumes both sessions.
    async fn restart_gracefully(self, site: &mut Site) -> Self {
        let Self {
            subscriber,
            publisher,
            subscriber_identity,
            publisher_identity,
            published,
        } = self;
        let (stopped, (), ()) = tokio::join!(
            site.gateways[0].stop(),
            subscriber.expect_close(1001),
            publisher.expect_close(1001)
        );
        stopped.unwrap();
        site.restart().await;
        let subscriber = site.resume(&subscriber_identity).await;
        let publisher = site.resume(&publisher_identity).await;
        Self {
            subscriber,
            publisher,
            subscriber_identity,
            publisher_identity,
            published,
        }
    }
}

/// Returns message `number`, which is also its sequence id as long as the ids don't jump.
fn numbered(number: u64) -> Value {
    assert!(number < 128);
    message(number, "g", "p", &number.to_string())
}

#[tokio::test]
async fn acknowledged_messages_are_not_redelivered_after_sigterm() {
    let mut site = Site::start(Store::Disk, "").await;
    let mut pair = Pair::open(&site).await;
    for _ in 0..3 {
        pair.publish_and_receive(5).await;
        pair.acknowledge_all().await;
        pair = pair.restart_gracefully(&mut site).await;
        pair.subscriber.expect_quiet().await;
    }
    pair.publish_and_receive(1).await;
}

/// Python's `websocket-client` package, which the official SDK uses, answers every close with 1000.
#[tokio::test]
async fn a_client_that_answers_the_close_of_a_stop_with_1000_gets_its_session_back() {
    let mut site = Site::start(Store::Disk, "").await;
    let Pair {
        mut subscriber,
        publisher,
        subscriber_identity,
        ..
    } = Pair::open(&site).await;
    let answer = async {
        subscriber.expect_close_frame_unanswered(1001).await;
        subscriber.answer_close(1000).await;
    };
    let (stopped, (), ()) = tokio::join!(
        site.gateways[0].stop(),
        answer,
        publisher.expect_close(1001)
    );
    stopped.unwrap();
    site.restart().await;
    site.resume(&subscriber_identity).await;
}

#[tokio::test]
async fn a_session_that_acknowledged_more_than_its_outbox_limit_resumes_after_kill_9() {
    let mut site = start_with_small_outboxes().await;
    let mut pair = Pair::open(&site).await;
    for _ in 0..2 {
        pair.publish_beyond_the_limit().await;
        let published = pair.published;
        site.crash().await;
        pair.resume(&site).await;
        // The last ack floors may not have reached the log.
        let again = pair.subscriber.drain().await;
        let all: Vec<_> = (1..=published).map(numbered).collect();
        assert!(
            all.ends_with(&again) && again.len() as u64 <= OUTBOX_LIMIT,
            "{again:?}"
        );
    }
    pair.publish_and_receive(1).await;
}

#[tokio::test]
async fn a_session_that_acknowledged_more_than_its_outbox_limit_resumes_after_sigterm() {
    let mut site = start_with_small_outboxes().await;
    let mut pair = Pair::open(&site).await;
    for _ in 0..2 {
        pair.publish_beyond_the_limit().await;
        pair.publish_and_receive(2).await;
        let published = pair.published;
        pair = pair.restart_gracefully(&mut site).await;
        let again = pair.subscriber.drain().await;
        assert_eq!(
            again,
            [numbered(published - 1), numbered(published)],
            "only the unacknowledged messages"
        );
        pair.acknowledge_all().await;
    }
}
