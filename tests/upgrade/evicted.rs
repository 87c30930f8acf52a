//! The story of a gateway that was stopped with a full history, so that its checkpoint records an eviction. The messages
//! in `room` were the oldest, and are gone.

use std::collections::BTreeMap;

use serde_json::json;

use super::application::*;
use super::coverage::Contents;
use super::handler::Handler;
use super::killed::{SETTINGS, fill_history};
use super::release::{HubNotes, Notes, Release};
use super::storage::{Backend, Storage};
use crate::cluster::nodes::Node;
use crate::support::*;

const HUB: &str = "evicted";

fn store_name(backend: Backend) -> String {
    format!("evicted-{}", backend.name())
}

/// Adds the files of one store to `release`.
pub async fn write(backend: Backend, release: &Release) {
    let storage = Storage::empty(backend);
    let handler = Handler::start().await;
    let gateway = Node::start(&mut storage.serve("first", SETTINGS, &handler)).await;
    let application = Application::new(gateway.address, HUB, now_unix_seconds());
    application.send("groups/room", "evicted").await;
    fill_history(&application, "first").await;
    application.send("groups/room", "kept").await;
    gateway.stop().await;

    let notes = Notes {
        stopped_at: now_unix_seconds() + 1,
        hubs: BTreeMap::from([(HUB.to_owned(), HubNotes::default())]),
    };
    release.save_notes(&store_name(backend), &notes);
    storage.pack(&release.archive(&store_name(backend))).await;
}

/// Does nothing for a release from before `0528abf9`.
pub async fn read(backend: Backend, release: &Release, contents: &mut Contents) {
    let archive = release.archive(&store_name(backend));
    if !archive.exists() {
        return;
    }
    let storage = Storage::unpack(backend, &archive);
    let notes = release.notes(&store_name(backend));
    contents.add(&storage, notes.hubs.keys()).await;

    let handler = Handler::start().await;
    let mut command = storage.serve("new", SETTINGS, &handler);
    command.env("ONCEWIRE_TEST_CLOCK_SECONDS", notes.stopped_at.to_string());
    let gateway = Node::start(&mut command).await;
    let application = Application::new(gateway.address, HUB, notes.stopped_at);
    let mut ann = application.open(Token::user("ann")).await;
    let join = json!({"type": "joinGroup", "group": "room", "rewind": "10", "ackId": 1});
    let ack = ack_of(&mut ann, join).await;
    assert_contains(&ack, &json!({"rewound": 1, "complete": false}));
    let history = application.get("groups/room/messages").await;
    assert_contains(&history["value"], &json!([{"data": "kept"}]));
    gateway.stop().await;
}
