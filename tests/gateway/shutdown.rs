//! Clients are notified when the gateway shuts down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;

use crate::support::*;

/// What a gateway logs if it gives up waiting for its connections.
const SHUTDOWN_TIMEOUT_WARNING: &str = "did not disconnect before the shutdown timeout";

#[tokio::test]
async fn sockets_are_closed_with_1001_and_nobody_is_accepted_any_more() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    let reliable = gateway.reliable("a").await;
    let plain = gateway.json("b").await;
    let stopped = gateway.start_shutdown();
    tokio::join!(
        stopped,
        reliable.expect_close(1001),
        plain.expect_close(1001)
    );
    assert!(TcpStream::connect(address).await.is_err());
}

#[tokio::test]
async fn what_was_acknowledged_before_goes_out_before_the_close() {
    let gateway = Gateway::start().await;
    let mut subscriber = gateway
        .session(RELIABLE, &Token::user("s").group("g"))
        .await;
    let mut publisher = gateway.reliable("p").await;
    for n in 1..=100 {
        publisher.request_ok(publish("g", n, "x")).await;
    }
    let reading = async {
        for n in 1..=100 {
            subscriber.expect(message(n, "g", "p", "x")).await;
        }
        subscriber.expect_close(1001).await;
    };
    tokio::join!(
        gateway.start_shutdown(),
        reading,
        publisher.expect_close(1001)
    );
}

#[tokio::test]
async fn a_publish_in_flight_gets_its_ack_before_the_close() {
    repeat_until_conclusive(shut_down_with_a_publish_in_flight).await;
}

async fn shut_down_with_a_publish_in_flight() -> bool {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(Arc::new(store.clone()), |_| {}).await;
    let mut publisher = gateway.reliable("p").await;
    let idle = gateway.reliable("i").await;
    store.pause();
    publisher.send(publish("g", 1, "x")).await;
    store.wait_for_paused_appends(1).await;
    let began = Instant::now();
    let stopped = gateway.start_shutdown();
    idle.expect_close(1001).await;
    store.resume();
    let is_acknowledged = match publisher.next_frame_or_close().await {
        Ok(RawFrame::Text(ack)) => {
            assert_eq!(
                serde_json::from_str::<serde_json::Value>(&ack).unwrap(),
                success(1)
            );
            publisher.expect_close(1001).await;
            true
        }
        // Acceptable only if the machine stalled for the whole drain timeout.
        other => {
            assert!(began.elapsed() >= Duration::from_secs(2), "{other:?}");
            false
        }
    };
    stopped.await;
    is_acknowledged
}

#[tokio::test]
async fn during_the_drain_delay_only_the_health_check_fails() {
    let (served, _file) = GatewayProcess::with_settings("drain_delay_seconds = 300").await;
    let mut before = served.reliable("a").await.unwrap();
    served.signal("TERM");
    with_timeout(async {
        while HttpRequest::new(served.address, "GET", "/api/health")
            .send()
            .await
            .status
            != 503
        {}
    })
    .await;
    served
        .reliable("b")
        .await
        .unwrap()
        .request_ok(join("g", 1))
        .await;
    before.request_ok(join("g", 1)).await;
}

#[tokio::test]
async fn a_client_that_does_not_answer_delays_shutdown_by_seconds_only() {
    let gateway = Gateway::start().await;
    let silent = gateway.reliable("a").await;
    gateway.shut_down().await;
    drop(silent);
}

#[tokio::test]
async fn a_connection_without_a_request_does_not_delay_shutdown() {
    let gateway = Gateway::start().await;
    let log = gateway.log().clone();
    let idle = TcpStream::connect(gateway.address()).await.unwrap();
    // Serving a later connection proves that the earlier one was accepted.
    let health = HttpRequest::new(gateway.address(), "GET", "/api/health");
    health.send().await;
    gateway.shut_down().await;
    assert!(!log.text().contains(SHUTDOWN_TIMEOUT_WARNING));
    drop(idle);
}
