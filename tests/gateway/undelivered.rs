//! What the operator learns of the messages that a session takes with it.

use oncewire_harness::nats::free_address;
use serde_json::Value;

use super::startup::{log_output, serve};
use crate::support::*;

const ADMIN_KEY: &str = "Zq7hT2mVx9Lc4RbW8nKd3FsY6uPa1GeJ";

#[tokio::test]
async fn an_expired_session_s_undelivered_messages_are_logged_and_listed() {
    let directory = tempfile::tempdir().unwrap();
    let admin = free_address().unwrap();
    let config = directory.path().join("oncewire.toml");
    let settings = format!(
        "session_retention_seconds = 1\nadmin_listen = '{admin}'\nadmin_key = '{ADMIN_KEY}'"
    );
    std::fs::write(&config, settings).unwrap();
    let argument = format!("--config={}", config.display());
    let (process, address) = serve(&directory.path().join("data"), &[&argument]).await;
    let open = async |token: Token| Connector::new(address).session(RELIABLE, &token).await;
    let away = open(Token::user("away").group("g")).await;
    let mut leaves = open(Token::user("leaves").group("g")).await;
    let mut publisher = open(Token::user("publisher")).await;
    for ack_id in 1..=3 {
        publisher.request_ok(publish("g", ack_id, "text")).await;
    }
    let connection_id = away.identity().connection_id;
    away.cut();
    publisher.cut();
    leaves.drain().await;
    leaves.close(1000).await;

    let request = HttpRequest::new(admin, "GET", "/admin/api/ended-sessions")
        .header("authorization", &format!("Bearer {ADMIN_KEY}"));
    let rows = async || -> Vec<Value> {
        let list = request.send().await.json();
        list["rows"].as_array().unwrap().clone()
    };
    wait_until(async || rows().await.len() == 3).await;
    for row in rows().await {
        let count = if row["user"] == "publisher" { 0 } else { 3 };
        assert_eq!(row["undelivered"], count, "{row}");
    }
    let log = log_output(process).await;
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("undelivered")));
    assert_eq!(lines.len(), 1, "{log}");
    let line = lines[0].replace('"', "").replace(':', "=");
    for text in ["INFO", HUB, "user=away", &connection_id, "undelivered=3"] {
        assert!(line.contains(text), "{line}");
    }
}
