//! The story that needs records of version 3. It has a store of its own, because the setting `retry_guard_seconds` of the
//! other stories turns receipts off. The hub `checkpointed` has the story as a checkpoint, and `logged` has it as records.
//!
//! | User | Leaves |
//! |---|---|
//! | gil | a group state, and the role to set it |
//! | sam | a subscription to group states, and an update that he has not read |
//! | ada | an `added` frame that she has not read |
//! | rita | receipts: a publish whose ack she has seen, and one whose ack was lost |

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::application::*;
use super::coverage::Contents;
use super::handler::Handler;
use super::release::{HubNotes, Notes, Release};
use super::storage::{Backend, Storage};
use super::{CHECKPOINTED, HUBS};
use crate::cluster::nodes::Node;
use crate::support::*;

const SETTINGS: &str = "session_retention_seconds = 604800\n\
                        websocket_ping_seconds = 120\n\
                        [[history]]\n\
                        groups = 'room'";
/// A client with this `User-Agent` gets receipts without a probe.
const PYTHON_SDK: &str = "azsdk-python-webpubsub-client/1.1.0";
const GET_STATES: &str = "webpubsub.getGroupState.stage";

fn store_name(backend: Backend) -> String {
    format!("third-version-{}", backend.name())
}

/// Adds the files of one store to `release`.
pub async fn write(backend: Backend, release: &Release) {
    let storage = Storage::empty(backend);
    let handler = Handler::start().await;
    let mut hubs = BTreeMap::new();
    for hub in HUBS {
        let mut command = if hub == CHECKPOINTED {
            storage.serve(hub, SETTINGS, &handler)
        } else {
            storage.serve_for_story(hub, SETTINGS, &handler)
        };
        let gateway = Node::start(&mut command).await;
        let application = Application::new(gateway.address, hub, now_unix_seconds());
        let mut notes = HubNotes::default();
        set_states(&application, &mut notes).await;
        add_to_group(&application, &mut notes).await;
        lose_acks(&application, &mut notes).await;
        queue_job_with_exclusions(&application).await;
        gateway.stop().await;
        hubs.insert(hub.to_owned(), notes);
    }
    let stopped_at = now_unix_seconds() + 1;
    release.save_notes(&store_name(backend), &Notes { stopped_at, hubs });
    storage.pack(&release.archive(&store_name(backend))).await;
}

async fn set_states(application: &Application, notes: &mut HubNotes) {
    let token = Token::user("gil").group("stage").role(GET_STATES);
    let token = token.role("webpubsub.setGroupState.stage");
    let mut gil = application.open(token).await;
    notes.add_session("gil", &gil);
    set_mood(&mut gil, 1, "first").await;

    let mut sam = application.open(Token::user("sam").role(GET_STATES)).await;
    notes.add_session("sam", &sam);
    subscribe(&mut sam, 1, "first").await;
    sam.cut();

    // Once Gil has this update, it is in Sam's outbox too.
    subscribe(&mut gil, 2, "first").await;
    gil.send(mood_request(3, "stored")).await;
    skip_to(&mut gil, moods("groupStateUpdate", "stored")).await;
    gil.cut();
}

fn mood_request(ack_id: u64, mood: &str) -> Value {
    json!({"type": "setGroupState", "group": "stage", "ackId": ack_id, "state": {"mood": mood}})
}

async fn set_mood(socket: &mut Socket, ack_id: u64, mood: &str) {
    assert_eq!(outcome(socket, mood_request(ack_id, mood)).await, "ok");
}

/// Returns a frame of this type with Gil's state.
fn moods(kind: &str, mood: &str) -> Value {
    json!({"type": kind, "group": "stage", "items": [{"userId": "gil", "state": {"mood": mood}}]})
}

/// Subscribes to the states, and waits for a snapshot in which Gil has this mood.
async fn subscribe(socket: &mut Socket, ack_id: u64, mood: &str) {
    let request = json!({"type": "subscribeGroupState", "group": "stage", "ackId": ack_id});
    socket.send(request).await;
    skip_to(socket, moods("groupStateSnapshot", mood)).await;
}

async fn add_to_group(application: &Application, notes: &mut HubNotes) {
    let connector = application.connector(Token::user("ada")).extended();
    let mut ada = connector.open().await.unwrap();
    ada.read_connected().await;
    notes.add_session("ada", &ada);
    ada.cut();
    application
        .call("PUT", "users/ada/groups/added", Value::Null)
        .await;
}

/// Rita does not retry her first publish, so the record of her second tells the retry guard to forget it.
async fn lose_acks(application: &Application, notes: &mut HubNotes) {
    let mut observer = application.open(Token::user("ann").group("room")).await;
    let connector = application.connector(Token::user("rita"));
    let connector = connector.header("user-agent", PYTHON_SDK);
    let mut rita = connector.open().await.unwrap();
    rita.read_connected().await;
    notes.add_session("rita", &rita);
    rita.send(publish("room", 1, "given up")).await;
    skip_to(&mut observer, json!({"data": "given up"})).await;
    rita.cut();

    let mut rita = resume_as_sdk(application, notes).await;
    rita.send(publish("room", 2, "seen")).await;
    let frames = read_through(&mut rita, json!({"type": "ack", "ackId": 2})).await;
    let receipt = frames[frames.len() - 2]["reconnectionToken"].as_str();
    let (_, token) = notes.sessions.get_mut("rita").unwrap();
    receipt.unwrap().clone_into(token);
    rita.send(publish("room", 3, "unseen")).await;
    skip_to(&mut observer, json!({"data": "unseen"})).await;
    rita.cut();
}

async fn resume_as_sdk(application: &Application, notes: &HubNotes) -> Socket {
    let connector = application.handshake().header("user-agent", PYTHON_SDK);
    connector.resume(&identity(notes, "rita")).await
}

async fn queue_job_with_exclusions(application: &Application) {
    let settings = json!({"groups": ["tasks"]});
    application
        .call("PUT", "subscriptions/tasks", settings)
        .await;
    let path = "groups/tasks/:send?excluded=nobody";
    application.call("POST", path, json!("task")).await;
}

/// Does nothing for a release from before version 3.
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
    for hub in HUBS {
        let application = Application::new(gateway.address, hub, notes.stopped_at);
        let notes = &notes.hubs[hub];
        continue_states(&application, notes).await;
        retry_publishes(&application, notes).await;

        let mut ada = application.resume(notes, "ada").await;
        skip_to(&mut ada, json!({"event": "added", "groups": ["added"]})).await;
        assert_eq!(application.pull("tasks", 1).await[0]["data"], "task");
    }
    gateway.stop().await;
}

async fn continue_states(application: &Application, notes: &HubNotes) {
    let mut newcomer = application.open(Token::user("new").role(GET_STATES)).await;
    subscribe(&mut newcomer, 1, "stored").await;

    let mut sam = application.resume(notes, "sam").await;
    skip_to(&mut sam, moods("groupStateUpdate", "stored")).await;
    let mut gil = application.resume(notes, "gil").await;
    set_mood(&mut gil, 100, "newest").await;
    assert_contains(&sam.read().await, &moods("groupStateUpdate", "newest"));
}

/// Only the publish whose ack was lost is taken for a retry.
async fn retry_publishes(application: &Application, notes: &HubNotes) {
    let mut rita = resume_as_sdk(application, notes).await;
    for (ack_id, text, expected) in [(4, "unseen", "Duplicate"), (5, "seen", "ok")] {
        let request = publish("room", ack_id, text);
        assert_eq!(outcome(&mut rita, request).await, expected, "{text}");
    }
    let history = application.get("groups/room/messages").await;
    let expected = ["given up", "seen", "unseen", "seen"].map(|text| json!({"data": text}));
    assert_contains(&history["value"], &json!(expected));
}
