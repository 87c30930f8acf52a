//! Exact metric values after a scripted exchange. `diagnostics` covers session ends and refusals, and
//! `tests/operations` uses a real Prometheus.

use std::net::SocketAddr;

use crate::gateway::diagnostics::{LoggedGateway, wait_for_metric_at};
use crate::support::*;

/// Waits for each of these metric lines, given without the `oncewire_` prefix.
async fn expect(address: SocketAddr, lines: &str) {
    for line in lines.lines() {
        wait_for_metric_at(address, &format!("oncewire_{}", line.trim())).await;
    }
}

#[tokio::test]
async fn traffic_is_counted_once() {
    let told =
        LoggedGateway::start("outbox_messages_max = 100\nsession_retention_seconds = 600").await;
    let address = told.address();
    let mut ann = told.session(JSON, &Token::user("ann")).await;
    let mut bob = told.session(RELIABLE, &Token::bare().group("g")).await;
    bob.request_refused(publish("g", 1, "x"), "Forbidden").await;
    ann.request_ok(publish("g", 1, "12345")).await;
    ann.request_refused(publish("g", 1, "12345"), "Duplicate")
        .await;
    ann.request_refused(publish("g", 1, "other"), "PayloadMismatch")
        .await;
    // Wait for the report of the duplicate, so that no two appends are in flight at once.
    expect(address, "append_duration_seconds_count 4").await;
    bob.read().await;
    let identity = bob.identity();
    bob.cut();
    expect(
        address,
        r#"clients{state="disconnected",subprotocol="json_reliable"} 1"#,
    )
    .await;

    let send = signed_at(
        address,
        "POST",
        "/api/hubs/chat/:send?api-version=2024-12-01",
    );
    let send = send.header("content-type", "text/plain").body("123");
    send.send().await;
    send.without("authorization").send().await;
    HttpRequest::new(address, "GET", "/api/made/up")
        .send()
        .await;
    // The appends are two sessions, two messages, and that report.
    let while_away = r#"outbox_messages 2
        outbox_bytes 8
        outbox_max_fill_ratio 0.02
        clients{state="connected",subprotocol="json"} 1
        messages_in_total 2
        messages_in_bytes_total 8
        messages_out_total 2
        acks_total{result="success"} 1
        acks_total{result="duplicate"} 1
        acks_total{result="payload_mismatch"} 1
        acks_total{result="forbidden"} 1
        append_duration_seconds_count 5
        append_queue_records_sum 5.0
        rest_requests_total{operation="send",status="202"} 1
        rest_requests_total{operation="send",status="401"} 1
        rest_requests_total{operation="unknown",status="404"} 1
        rest_request_duration_seconds_count{operation="send"} 2"#;
    expect(address, while_away).await;

    let recover = |hub| {
        Connector::new(address)
            .hub(hub)
            .recover(&identity)
            .offer(RELIABLE)
            .open()
    };
    recover("other").await.unwrap().expect_close(1008).await;
    let mut bob = recover(HUB).await.unwrap();
    bob.send(sequence_ack(2)).await;
    let afterwards = r#"ack_floor_updates_total 1
        outbox_messages 0
        messages_redelivered_total 2
        messages_out_total 4
        messages_out_bytes_total 16
        recoveries_total{result="recovered"} 1
        recoveries_total{result="refused"} 1"#;
    expect(address, afterwards).await;
    expect(
        address,
        concat!("build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1"),
    )
    .await;
}

#[tokio::test]
async fn a_restart_does_not_count_the_log_again() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let file = directory.path().join("oncewire.toml");
    std::fs::write(&file, "metrics = true").unwrap();
    let arguments = [
        "--config",
        file.to_str().unwrap(),
        "--data-dir",
        data.to_str().unwrap(),
    ];
    for _ in 0..2 {
        let served = GatewayProcess::start_on(None, "disk", &arguments).await;
        let mut ann = served.reliable("ann").await.unwrap();
        ann.request_ok(join("g", 1)).await;
        ann.send(publish("g", 2, "x")).await;
        ann.read().await;
        expect(served.address, "messages_in_total 1\nmessages_out_total 1").await;
        ann.cut();
        served.stop().await;
    }
}
