//! Opens each store in `tests/upgrade/clients`, with the data of the gateway that it was written with. The module
//! `writer` says what each store holds.

#[path = "../../upgrade/clients/writers/rust.rs"]
#[allow(dead_code, reason = "it is compiled here to stay fit for a release")]
mod writer;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use oncewire_client::{
    Acknowledge, Builder, Client, Event, FileStore, Protocol, Request, Watermark,
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::sync::mpsc;

use super::support::builder;
use crate::cluster::nodes::Node;
use crate::support::{BINARY, HUB, HttpRequest, Token, wait_until, with_timeout};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrade/clients");

fn releases() -> Vec<PathBuf> {
    let paths = fs::read_dir(ROOT)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let releases: Vec<_> = paths
        .filter(|path| path.join("notes.json").exists())
        .collect();
    assert!(!releases.is_empty());
    releases
}

/// A gateway with a release's data, and a copy of one of its stores.
struct Scene {
    gateway: Node,
    access_key: String,
    /// What the store's writer has noted.
    notes: Value,
    directory: TempDir,
}

impl Scene {
    async fn start(release: &Path, name: &str) -> Self {
        let notes = fs::read(release.join("notes.json")).unwrap();
        let notes: Value = serde_json::from_slice(&notes).unwrap();
        let access_key = notes["accessKey"].as_str().unwrap().to_owned();
        let directory = tempfile::tempdir().unwrap();
        let [store, data] = ["store", "data"].map(|name| directory.path().join(name));
        fs::create_dir(&store).unwrap();
        let original = release.join("rust").join(name).join("session");
        fs::copy(original, store.join("session")).unwrap();
        fs::create_dir(&data).unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xozf").arg(release.join("gateway.tar.gz"));
        assert!(tar.current_dir(&data).status().await.unwrap().success());

        let mut command = Command::new(BINARY);
        command
            .args(["serve", "--listen=127.0.0.1:0", "--access-key", &access_key])
            .arg(format!("--config={ROOT}/settings.toml"))
            .arg(format!("--data-dir={}", data.display()))
            .env(
                "ONCEWIRE_TEST_CLOCK_SECONDS",
                notes["openAtSeconds"].to_string(),
            );
        Self {
            gateway: Node::start(&mut command).await,
            access_key,
            notes: notes["rust"][name].clone(),
            directory,
        }
    }

    fn note(&self, name: &str) -> &str {
        self.notes[name].as_str().unwrap()
    }

    fn group(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.note("prefix"))
    }

    fn builder(&self) -> Builder {
        let token = Token::user("ann").key(&self.access_key);
        let url = token.client_url(self.gateway.address, HUB);
        builder(vec![url], Protocol::Json)
    }

    fn consumer(&self, watermark: Option<Watermark>) -> Builder {
        self.builder()
            .store(FileStore::open(self.directory.path().join("store")).unwrap())
            .acknowledge(Acknowledge::Processed)
            .watermark(watermark)
    }

    async fn end_session(&self) {
        let address = self.gateway.address;
        let target = format!("/api/hubs/{HUB}/connections/{}", self.note("connectionId"));
        let token = Token::bare().key(&self.access_key);
        let bearer = format!(
            "Bearer {}",
            token.sign(&format!("http://{address}{target}"))
        );
        let status = async |method| {
            let request = HttpRequest::new(address, method, &target);
            let request = request.header("authorization", &bearer).body("");
            request.send_until_served().await.status
        };
        assert_eq!(status("DELETE").await, 204);
        wait_until(async || status("HEAD").await == 404).await;
    }
}

/// Returns the group and the text of each message before the text `end`.
async fn read_until_end(client: &Client) -> Vec<(String, String)> {
    let mut messages = Vec::new();
    loop {
        let message = with_timeout(client.next_message()).await.unwrap();
        let (group, text) = (message.group().unwrap(), message.text().unwrap());
        if text == "end" {
            return messages;
        }
        messages.push((group.to_owned(), text.to_owned()));
        message.processed();
    }
}

/// Asserts that the group has each of the store's publishes once and in order, and then the text `end`.
async fn expect_publishes(observer: &Client, group: &str, name: &str) {
    let join = observer.join_with_rewind(group, "100");
    with_timeout(join).await.unwrap();
    let expected = [
        ("text", "executed"),
        ("text", "text é"),
        ("json", r#"{"order":[7,null]}"#),
        ("binary", "AP8="),
        ("text", "one"),
        ("text", "two"),
        ("text", "last"),
        ("text", "end"),
    ];
    for (data_type, data) in expected {
        let message = with_timeout(observer.next_message()).await.unwrap();
        let frame: Value = serde_json::from_slice(message.frame()).unwrap();
        let actual = match &frame["data"] {
            Value::String(text) => text.clone(),
            json => json.to_string(),
        };
        assert_eq!((&frame["dataType"], &*actual), (&data_type.into(), data));
        if data == "text é" {
            assert_eq!(message.id(), Some(&*format!("{name}-1")));
            assert_eq!(frame["metadata"]["trace"], "7");
        }
    }
}

async fn check(release: &Path, name: &str, is_resumed: bool) {
    println!("the store {name} of {}", release.display());
    let scene = Scene::start(release, name).await;
    if !is_resumed {
        scene.end_session().await;
    }
    let (sender, mut events) = mpsc::unbounded_channel();
    let consumer = scene
        .consumer(Some(scene.note("watermark").parse().unwrap()))
        .on_event(move |event| drop(sender.send(event)));
    let client = with_timeout(consumer.connect()).await.unwrap();
    assert_eq!(client.is_resumed(), is_resumed);
    assert_eq!(client.restored_state(), Some(&"final".into()));

    let [input, late, out] = ["in", "late", "out"].map(|suffix| scene.group(suffix));
    with_timeout(client.publish(&out, "end")).await.unwrap();
    let observer = with_timeout(scene.builder().connect()).await.unwrap();
    expect_publishes(&observer, &out, name).await;

    // The client keeps no places, so a new session starts with a gap. So does a client with a foreign watermark.
    let mut reports = BTreeSet::new();
    let mut expected_reports = BTreeSet::new();
    if !is_resumed || name == "lost" {
        expected_reports.insert(format!("gap in {input}"));
    }
    if !is_resumed {
        expected_reports.insert("direct gap".to_owned());
    }
    let mut expected = Vec::new();
    if is_resumed {
        expected.push((input.clone(), "2".to_owned()));
    }
    if scene.notes["hasRewind"] == true && is_resumed {
        expected.push((late, "earlier".to_owned()));
    } else if scene.notes["hasRewind"] == true {
        // An unanswered join ends with its session.
        expected_reports.insert(format!("failed to join {late}"));
    }
    while !reports.is_superset(&expected_reports) {
        reports.extend(report_of(with_timeout(events.recv()).await.unwrap()));
    }
    with_timeout(observer.publish(&input, "end")).await.unwrap();
    assert_eq!(read_until_end(&client).await, expected);
    while let Ok(event) = events.try_recv() {
        reports.extend(report_of(event));
    }
    assert_eq!(reports, expected_reports);
}

/// Describes a gap or a failed request.
fn report_of(event: Event) -> Option<String> {
    match event {
        Event::Gap {
            group: Some(group), ..
        } => Some(format!("gap in {group}")),
        Event::Gap { group: None, .. } => Some("direct gap".to_owned()),
        Event::Failed { request, error } => Some(match *request {
            Request::JoinGroup { group, .. } => format!("failed to join {group}"),
            request => format!("{request:?}: {error}"),
        }),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_store_resumes_its_session() {
    for release in releases() {
        for name in ["json", "protobuf"] {
            check(&release, name, true).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_store_goes_on_after_its_session_has_ended() {
    for release in releases() {
        for name in ["json", "protobuf", "lost"] {
            check(&release, name, false).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_store_keeps_its_session_for_a_foreign_watermark_that_it_has_reported() {
    for release in releases() {
        check(&release, "lost", true).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_store_gives_up_its_session_if_the_other_store_takes_over_again() {
    for release in releases() {
        let scene = Scene::start(&release, "lost").await;
        let mut watermark: Watermark = scene.note("watermark").parse().unwrap();
        for is_resumed in [true, false] {
            let consumer = scene.consumer(Some(watermark.clone()));
            let client = with_timeout(consumer.connect()).await.unwrap();
            assert_eq!(client.is_resumed(), is_resumed);
            with_timeout(client.suspend()).await.unwrap();
            watermark.sequence_id += 1;
        }
    }
}
