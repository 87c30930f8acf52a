//! A hub that has used settings which 0.1.0 lacks starts, adopts the defaults, and loses or repeats nothing.
//!
//! Commit c057a484 wrote `disk.tar.gz`, with `SETTINGS` and these in the hub `chat`:
//!
//! ```toml
//! message_id_metadata = "order"
//! idempotency = "strict"
//! presence = [{ groups = "room", suffix = ".who" }]
//! ```
//!
//! 1. Ann is in `room` and `room.who`, and acknowledges nothing. The application sends "1" with the id `order=1`.
//! 2. The gateway writes a checkpoint, and restarts. So the rest is folded again, and that needs the old rules.
//! 3. A transaction has "1" and "2", each as its own id. The fold leaves out the first.
//! 4. Bob joins `room`, which Ann learns through `room.who`. The application sends a message with a request id.
//! 5. Ann reads her messages into `notes.json`, and the gateway is killed.

use std::path::Path;

use serde_json::{Value, json};

use super::application::*;
use super::handler::Handler;
use super::release::Notes;
use super::storage::{Backend, Storage};
use crate::cluster::nodes::Node;
use crate::support::*;

const ARCHIVE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/upgrade/removed_settings/disk.tar.gz"
);
const SETTINGS: &str = "session_retention_seconds = 604800
message_id_window_seconds = 604800
history = [{ groups = '**', seconds = 604800 }]
hubs.chat.presence = [{ groups = 'room' }]";

/// Sends `id` as a message that also has it under the metadata `key`. Returns true if it is a duplicate.
async fn is_duplicate(application: &Application, key: &str, id: &str) -> bool {
    let request = application.request("POST", "groups/room/:send", json!(id));
    let request = request.header(&format!("x-webpubsub-metadata-{key}"), id);
    let response = request.send().await;
    assert_eq!(response.status, 202);
    response.has_header("x-oncewire-duplicate")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hub_with_removed_settings_adopts_the_defaults_and_keeps_its_data() {
    let notes: Notes = serde_json::from_str(include_str!("notes.json")).unwrap();
    let storage = Storage::unpack(Backend::Disk, Path::new(ARCHIVE));
    let mut command = storage.serve("new", SETTINGS, &Handler::start().await);
    command.env("ONCEWIRE_TEST_CLOCK_SECONDS", notes.stopped_at.to_string());
    let gateway = Node::start(&mut command).await;
    let application = Application::new(gateway.address, "chat", notes.stopped_at);
    let notes = &notes.hubs["chat"];

    let mut ann = application.resume(notes, "ann").await;
    let messages = read_through(&mut ann, json!({"data": "with a request id"})).await;
    assert_eq!(messages, notes.unacknowledged);
    let changes = "message_id_metadata: order -> (off), presence[0].suffix: .who -> (off)";
    gateway.wait_for_log(changes).await;

    for id in ["1", "2"] {
        assert!(is_duplicate(&application, "oncewire-message-id", id).await);
    }
    let response = application.send_with_request_id().await;
    assert_eq!(response.header("x-oncewire-duplicate"), "true");
    let history = application.get("groups/room/messages?last=10").await;
    let expected = json!([{"data": "1"}, {"data": "2"}, {"data": "with a request id"}]);
    assert_contains(&history["value"], &expected);

    // The old key is ordinary metadata now, and other content may share a request id.
    assert!(!is_duplicate(&application, "order", "1").await);
    let other = application.request("POST", "groups/room/:send", json!("other"));
    let other = other.header("x-ms-client-request-id", "request-1");
    assert_eq!(other.send().await.status, 202);
    let last_id = messages.last().unwrap()["sequenceId"].as_u64().unwrap();
    for (text, sequence_id) in [("1", last_id + 1), ("other", last_id + 2)] {
        let expected = json!({"data": text, "sequenceId": sequence_id});
        assert_contains(&ann.read().await, &expected);
    }

    ann.send(join("room!presence", 1)).await;
    let list = skip_to(&mut ann, json!({"group": "room!presence"})).await;
    let members = list["data"]["members"].as_array().unwrap();
    let mut users: Vec<&Value> = members.iter().map(|member| &member["userId"]).collect();
    users.sort_by_key(|user| user.as_str());
    assert_eq!(json!(users), json!(["ann", "bob"]));
    gateway.stop().await;
}

/// REST cuts ordinary metadata at commas. If the old key still counted, `a,9` and `b,9` would be one id.
#[tokio::test(flavor = "multi_thread")]
async fn a_hub_adopts_the_defaults_even_while_another_change_needs_an_operator() {
    let notes: Notes = serde_json::from_str(include_str!("notes.json")).unwrap();
    let storage = Storage::unpack(Backend::Disk, Path::new(ARCHIVE));
    let with_less_history = SETTINGS.replace("seconds = 604800 }", "seconds = 1 }");
    let mut command = storage.serve("new", &with_less_history, &Handler::start().await);
    command.env("ONCEWIRE_TEST_CLOCK_SECONDS", notes.stopped_at.to_string());
    let gateway = Node::start(&mut command).await;
    let application = Application::new(gateway.address, "chat", notes.stopped_at);

    for id in ["a,9", "b,9"] {
        assert!(!is_duplicate(&application, "order", id).await);
    }
    let history = application.get("groups/room/messages?last=10").await;
    assert_eq!(history["value"].as_array().unwrap().len(), 5);
    let mut ann = application.resume(&notes.hubs["chat"], "ann").await;
    assert_eq!(outcome(&mut ann, join("room!presence", 1)).await, "ok");
    gateway.stop().await;
}
