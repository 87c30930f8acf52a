//! A change of a hub's rules waits for a confirmation only if data would go.

use std::fs;

use serde_json::{Value, json};

use crate::support::*;

const ROOMS: &str = "{ groups = 'room.*' }";

/// Returns a gateway whose group `room.1` keeps two messages.
async fn start() -> Site {
    let site = Site::start(Store::Disk, &format!("history = [{ROOMS}]")).await;
    let mut socket = site.reliable(&Token::user("ada")).await;
    for ack_id in [1, 2] {
        socket.request_ok(publish("room.1", ack_id, "hi")).await;
    }
    site
}

/// Restarts the gateway with other history rules, and returns the ack of a join with a rewind.
async fn rewind_under(site: &mut Site, rules: &str, group: &str) -> Value {
    let file = site.path("oncewire.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace(ROOMS, rules)).unwrap();
    site.crash().await;
    let mut socket = site.reliable(&Token::user("bob")).await;
    let request = json!({"type": "joinGroup", "group": group, "ackId": 1, "rewind": "10"});
    socket.send(request).await;
    socket.read().await
}

#[tokio::test]
async fn a_change_that_costs_no_message_needs_no_confirmation() {
    for rules in [
        "{ groups = 'news', seconds = 60 }, { groups = 'room.*' }",
        "{ groups = 'room.*', messages_max = 2 }, { groups = 'news' }",
        "{ groups = '**' }",
    ] {
        let ack = rewind_under(&mut start().await, rules, "news").await;
        assert_eq!(ack["success"], true, "{rules}: {ack}");
    }
}

#[tokio::test]
async fn a_change_that_costs_a_message_waits_and_a_join_says_so() {
    for rules in [
        "{ groups = 'room.1', seconds = 600 }, { groups = '**' }",
        "{ groups = 'room.*', messages_max = 1 }, { groups = 'news' }",
        "{ groups = 'news' }",
    ] {
        let ack = rewind_under(&mut start().await, rules, "news").await;
        let message = ack["error"]["message"].as_str().unwrap();
        assert!(message.contains("rules is waiting"), "{rules}: {ack}");
    }
    let ack = rewind_under(&mut start().await, ROOMS, "news").await;
    let message = ack["error"]["message"].as_str().unwrap();
    assert!(message.contains("add a [[hubs"), "{ack}");
}
