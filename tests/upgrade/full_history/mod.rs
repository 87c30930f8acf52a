//! The records of an older build evict the same history as they did in that build, although it knew users by another hash.
//! Otherwise a rewind would be folded into other messages than its client has received.
//!
//! Commit c057a484 wrote `disk.tar.gz`, with `SETTINGS`. Each message has 50,000 bytes.
//!
//! 1. Bob publishes 8 messages to the group `b`, and Ann 12 to `a`. That fills the hub's history.
//! 2. The gateway writes a checkpoint, and restarts.
//! 3. Ann publishes 12 more. She has the most, so only her messages are evicted.
//! 4. Cat joins `b` with a rewind, gets all of Bob's messages, and acknowledges none. The gateway is killed.

use std::path::Path;

use serde_json::json;

use super::application::*;
use super::handler::Handler;
use super::release::Notes;
use super::storage::{Backend, Storage};
use crate::cluster::nodes::Node;

const ARCHIVE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/upgrade/full_history/disk.tar.gz"
);
const SETTINGS: &str = "session_retention_seconds = 604800
history_bytes_max = 1048576
history = [{ groups = '**', seconds = 604800 }]";

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_from_a_full_history_keeps_its_messages_across_an_upgrade() {
    let notes: Notes = serde_json::from_str(include_str!("notes.json")).unwrap();
    let storage = Storage::unpack(Backend::Disk, Path::new(ARCHIVE));
    let mut command = storage.serve("new", SETTINGS, &Handler::start().await);
    command.env("ONCEWIRE_TEST_CLOCK_SECONDS", notes.stopped_at.to_string());
    let gateway = Node::start(&mut command).await;
    let application = Application::new(gateway.address, "chat", notes.stopped_at);

    let mut cat = application.resume(&notes.hubs["chat"], "cat").await;
    for number in 1..=8 {
        let message = skip_to(&mut cat, json!({"sequenceId": number})).await;
        let text = message["data"].as_str().unwrap();
        assert_eq!(text.trim_end(), format!("b{number}"));
    }
    application.send("groups/b", "live").await;
    assert_contains(&cat.read().await, &json!({"data": "live", "sequenceId": 9}));
    gateway.stop().await;
}
