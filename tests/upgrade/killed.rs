//! The story of a gateway that was killed with a full history, and of a backup of its store. No checkpoint was written, so
//! the next start replays the eviction and the rewinds.
//!
//! The messages in `room` are the oldest, and come from the smallest publisher. So directory 12 has kept them, but a later
//! build drops them in its replay.
//!
//! | User | Has joined `room` |
//! |---|---|
//! | early | with a rewind, before the history was full |
//! | plain | without a rewind |
//! | late | with a rewind, after the history was full |

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::process::Command;

use super::application::*;
use super::handler::Handler;
use super::release::{HubNotes, Notes, Release};
use super::storage::{Backend, Storage};
use crate::cluster::nodes::Node;
use crate::support::*;

const HUB: &str = "killed";
pub const SETTINGS: &str = "session_retention_seconds = 604800\n\
                        history_bytes_max = 1048576\n\
                        [[history]]\n\
                        groups = '**'\n\
                        messages_max = 1000";
/// Together they fill the history, and none of them holds an eighth of it.
const PUBLISHERS: usize = 12;
const MESSAGES_PER_PUBLISHER: u64 = 320;
/// The release whose history dropped other messages.
const OLD_RELEASE: &str = "directory-12-layout-8";
/// An upgrade first changes the store's version, and then appends a record to the hub's log.
const UPGRADE_STEPS: u32 = 2;

fn store_name(backend: Backend) -> String {
    format!("killed-{}", backend.name())
}

fn backup_name(backend: Backend) -> String {
    format!("backup-{}", backend.name())
}

/// Adds the files of one store, and those of its backup, to `release`.
pub async fn write(backend: Backend, release: &Release) {
    let storage = Storage::empty(backend);
    let handler = Handler::start().await;
    let gateway = Node::start(&mut storage.serve_for_story("first", SETTINGS, &handler)).await;
    let application = Application::new(gateway.address, HUB, now_unix_seconds());
    for text in ["a", "b", "c"] {
        application.send("groups/room", text).await;
    }
    let early = open_with_rewind(&application, "early").await;
    fill_history(&application, "first").await;
    let plain = application.open(Token::user("plain").group("room")).await;
    let late = open_with_rewind(&application, "late").await;
    assert!(!application.send_with_message_id("remembered").await);
    application.send("groups/room", "last").await;

    let mut notes = HubNotes::default();
    for (user, mut socket) in [("early", early), ("plain", plain), ("late", late)] {
        note_messages(&mut notes, user, &mut socket, "last").await;
        socket.cut();
    }
    gateway.kill().await;

    let notes = Notes {
        stopped_at: now_unix_seconds() + 1,
        hubs: BTreeMap::from([(HUB.to_owned(), notes)]),
    };
    release.save_notes(&store_name(backend), &notes);
    storage.pack_backup(&release.archive(&backup_name(backend)));
    storage.pack(&release.archive(&store_name(backend))).await;
}

/// Opens an extended session that joins `room` with a rewind, under the ack id 1.
async fn open_with_rewind(application: &Application, user: &str) -> Socket {
    let connector = application.connector(Token::user(user)).extended();
    let mut socket = connector.open_until_served().await.unwrap();
    socket.read_connected().await;
    let join = json!({"type": "joinGroup", "group": "room", "rewind": "10", "ackId": 1});
    assert_eq!(outcome(&mut socket, join).await, "ok");
    socket
}

pub async fn fill_history(application: &Application, prefix: &str) {
    for number in 0..PUBLISHERS {
        let name = format!("{prefix}-{number}");
        let mut socket = application.open(Token::user(&name)).await;
        let requests = (1..=MESSAGES_PER_PUBLISHER).map(|ack_id| publish(&name, ack_id, "x"));
        socket.send_together(requests).await;
        let last_ack = json!({"ackId": MESSAGES_PER_PUBLISHER, "success": true});
        skip_to(&mut socket, last_ack).await;
        socket.close(1000).await;
    }
}

/// Notes a session, and the messages that it receives up to `last`.
async fn note_messages(notes: &mut HubNotes, user: &str, socket: &mut Socket, last: &str) {
    notes.add_session(user, socket);
    let messages = read_through(socket, json!({"data": last})).await;
    notes.received.insert(user.to_owned(), messages);
}

/// Asserts that a session gets the noted messages again, with the same sequence ids.
async fn expect_same_messages(application: &Application, notes: &HubNotes, user: &str) {
    let expected = &notes.received[user];
    let mut socket = application.resume(notes, user).await;
    let last = json!({"data": expected[expected.len() - 1]["data"]});
    let mut messages = read_through(&mut socket, last).await;
    messages.retain(|frame| frame["type"] == "message");
    assert_contains(&json!(messages), &json!(expected));
    socket.cut();
}

/// A copy of a release's killed store.
struct KilledStore {
    storage: Storage,
    handler: Handler,
    stopped_at: i64,
    notes: HubNotes,
    is_old: bool,
}

impl KilledStore {
    async fn unpack(backend: Backend, release: &Release) -> Self {
        let name = store_name(backend);
        let mut notes = release.notes(&name);
        Self {
            storage: Storage::unpack(backend, &release.archive(&name)),
            handler: Handler::start().await,
            stopped_at: notes.stopped_at,
            notes: notes.hubs.remove(HUB).unwrap(),
            is_old: release.name == OLD_RELEASE,
        }
    }

    fn serve_as(&self, name: &str) -> Command {
        let mut command = self.storage.serve(name, SETTINGS, &self.handler);
        command.env("ONCEWIRE_TEST_CLOCK_SECONDS", self.stopped_at.to_string());
        command
    }

    async fn start(&self) -> (Node, Application) {
        let gateway = Node::start(&mut self.serve_as("new")).await;
        let application = Application::new(gateway.address, HUB, self.stopped_at);
        (gateway, application)
    }

    async fn check_sessions(&self, application: &Application) {
        expect_same_messages(application, &self.notes, "early").await;
        expect_same_messages(application, &self.notes, "plain").await;
        assert!(application.send_with_message_id("remembered").await);
        if !self.is_old {
            return expect_same_messages(application, &self.notes, "late").await;
        }
        assert_eq!(self.notes.received["late"].len(), 4, "it saw a, b and c");
        let mut late = application.resume(&self.notes, "late").await;
        let tombstone = json!({"event": "ended", "executed": [[1, 1]]});
        assert_contains(&late.read().await, &tombstone);
        late.expect_close(1008).await;
    }
}

/// Also shows that only the first start ends sessions, whether the later ones replay the upgrade or load a checkpoint.
async fn go_on_after_a_kill(backend: Backend) {
    for release in Release::all() {
        let mut store = KilledStore::unpack(backend, &release).await;
        let (gateway, application) = store.start().await;
        store.check_sessions(&application).await;
        let mut next = open_with_rewind(&application, "next").await;
        application.send("groups/room", "newer").await;
        note_messages(&mut store.notes, "next", &mut next, "newer").await;
        gateway.kill().await;

        for _ in 0..2 {
            let (gateway, application) = store.start().await;
            store.check_sessions(&application).await;
            expect_same_messages(&application, &store.notes, "next").await;
            assert_eq!(application.get("audit").await["balanced"], true);
            gateway.stop().await;
        }
    }
}

async fn crash_at_each_step_of_the_upgrade(backend: Backend) {
    let release = Release::named(OLD_RELEASE);
    for step in 1..=UPGRADE_STEPS {
        let store = KilledStore::unpack(backend, &release).await;
        let mut command = store.serve_as("new");
        command.env("ONCEWIRE_ABORT_AT_STEP", step.to_string());
        let output = with_timeout(command.output()).await.unwrap();
        assert_eq!(output.status.signal(), Some(libc::SIGABRT), "{output:?}");

        let (gateway, application) = store.start().await;
        store.check_sessions(&application).await;
        gateway.stop().await;
    }
}

/// Checks a store that has got the backup of the story.
async fn check_restored(storage: &Storage, notes: &Notes) {
    let handler = Handler::start().await;
    let mut command = storage.serve("new", SETTINGS, &handler);
    command.env("ONCEWIRE_TEST_CLOCK_SECONDS", notes.stopped_at.to_string());
    let gateway = Node::start(&mut command).await;
    let application = Application::new(gateway.address, HUB, notes.stopped_at);
    let history = application.get("groups/room/messages").await;
    let newest = history["value"].as_array().unwrap().last();
    assert_eq!(newest.unwrap_or(&Value::Null)["data"], "last");
    assert!(application.send_with_message_id("remembered").await);
    let plain = application.resume(&notes.hubs[HUB], "plain").await;
    plain.expect_close(1008).await;
    gateway.stop().await;
}

/// Restores the backups of both kinds of store into `target`.
async fn restore_each_backup(target: Backend) {
    for release in Release::all() {
        for source in [Backend::Disk, Backend::Nats] {
            let notes = release.notes(&store_name(source));
            let backup = Storage::unpack(Backend::Disk, &release.archive(&backup_name(source)));
            let storage = Storage::empty(target);
            storage.restore(&backup.files(), notes.stopped_at);
            check_restored(&storage, &notes).await;
            if target == Backend::Disk {
                // A backup is also a data directory.
                check_restored(&backup, &notes).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_goes_on_from_the_killed_gateway_of_each_release() {
    go_on_after_a_kill(Backend::Disk).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn a_cluster_goes_on_from_the_killed_gateway_of_each_release() {
    go_on_after_a_kill(Backend::Nats).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upgrade_of_a_data_directory_survives_a_crash_at_each_step() {
    crash_at_each_step_of_the_upgrade(Backend::Disk).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn the_upgrade_of_a_cluster_survives_a_crash_at_each_step() {
    crash_at_each_step_of_the_upgrade(Backend::Nats).await;
}

#[test]
fn a_refused_command_leaves_an_old_directory_to_the_old_build() {
    let release = Release::named(OLD_RELEASE);
    let unpack = |name: String| Storage::unpack(Backend::Disk, &release.archive(&name));
    let storage = unpack(store_name(Backend::Disk));
    let backup = unpack(backup_name(Backend::Disk));
    let mut remove = storage.log_command("remove");
    remove.args(["--hub", "missing"]);
    let mut restore = storage.log_command("restore");
    restore.arg("--from").arg(backup.files());
    for mut command in [remove, restore] {
        assert!(!command.output().unwrap().status.success(), "{command:?}");
        let format = std::fs::read_to_string(storage.files().join("format")).unwrap();
        assert_eq!(format, "12\n12\n", "{command:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn gateways_that_upgrade_a_hub_at_the_same_time_keep_the_same_sessions() {
    let store = KilledStore::unpack(Backend::Nats, &Release::named(OLD_RELEASE)).await;
    let mut commands = ["a", "b", "c"].map(|name| store.serve_as(name));
    for gateway in join_all(commands.iter_mut().map(Node::start)).await {
        let application = Application::new(gateway.address, HUB, store.stopped_at);
        store.check_sessions(&application).await;
        gateway.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_of_each_release_are_restored_to_disk() {
    restore_each_backup(Backend::Disk).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn the_backups_of_each_release_are_restored_to_nats() {
    restore_each_backup(Backend::Nats).await;
}
