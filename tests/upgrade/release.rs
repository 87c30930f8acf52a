//! The folders in `releases`, and the list of checksums that keeps them from being written again.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use oncewire::store::{DIRECTORY_VERSION, NATS_LAYOUT_VERSION};
use oncewire_core::log::RECORD_VERSION;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::support::Socket;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrade/releases");
/// Lists each file of each release, in the format of `sha256sum`.
const CHECKSUMS: &str = "SHA256SUMS";
const SETTINGS: &str = "settings.toml";

/// What the clients and the application knew when a store was stopped. A new field needs a default.
#[derive(Serialize, Deserialize)]
pub struct Notes {
    /// The Unix time, in seconds.
    pub stopped_at: i64,
    pub hubs: BTreeMap<String, HubNotes>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HubNotes {
    /// Each user's connection id and reconnection token.
    pub sessions: BTreeMap<String, (String, String)>,
    /// The messages that Ann has received and not acknowledged.
    pub unacknowledged: Vec<Value>,
    /// The messages that each user of `killed.rs` has received and not acknowledged.
    pub received: BTreeMap<String, Vec<Value>>,
    /// Bob's requests, each with its ack.
    pub executed: Vec<(Value, Value)>,
    /// The responses to `GET` requests, by path, without the properties that change with time.
    pub responses: BTreeMap<String, Value>,
    /// The delivery of the job that is still leased.
    pub lease: String,
    /// The delivery of the job that many others wait for.
    pub first_in_line: String,
    pub fenced_producer: String,
    pub producer: String,
    /// The `Repeatability-First-Sent` of a request that was refused.
    pub first_sent: String,
    /// The `iat` of a token that has been revoked.
    pub revoked_token_time: i64,
    /// The log's first epoch. On disk, a restore has ended it.
    pub first_epoch: String,
}

impl HubNotes {
    pub fn add_session(&mut self, user: &str, socket: &Socket) {
        let identity = socket.identity();
        let session = (identity.connection_id, identity.reconnection_token);
        self.sessions.insert(user.to_owned(), session);
    }
}

/// The files of one released format.
pub struct Release {
    /// The folder's name, such as `directory-13-layout-9`.
    pub name: String,
    path: PathBuf,
}

impl Release {
    /// Returns the releases in the list of checksums.
    pub fn all() -> Vec<Self> {
        let mut names = listed_releases();
        names.dedup();
        assert_eq!(
            names[..4],
            [
                "directory-12-layout-8",
                "directory-13-layout-9",
                "directory-13-layout-9-records-2",
                "directory-13-layout-9-records-3"
            ]
        );
        names.iter().map(|name| Self::named(name)).collect()
    }

    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            path: Path::new(RELEASES).join(name),
        }
    }

    /// Begins the release of this build's format in a temporary folder. Panics if that format has ever been written.
    pub fn draft() -> Self {
        let name = format!(
            "directory-{DIRECTORY_VERSION}-layout-{NATS_LAYOUT_VERSION}-records-{RECORD_VERSION}"
        );
        assert!(
            !listed_releases().contains(&name) && !Path::new(RELEASES).join(&name).exists(),
            "the files of {name} are never written again"
        );
        let path = tempfile::tempdir().unwrap().keep();
        fs::write(path.join(SETTINGS), include_str!("settings.toml")).unwrap();
        Self { name, path }
    }

    /// Moves a draft into `releases`, and adds its checksums.
    pub fn publish(self) {
        let folder = Path::new(RELEASES).join(&self.name);
        fs::create_dir_all(&folder).unwrap();
        for name in file_names(&self.path) {
            fs::copy(self.path.join(&name), folder.join(name)).unwrap();
        }
        fs::remove_dir_all(self.path).unwrap();
        let list = listed_checksums() + &checksums_of(&self.name);
        fs::write(Path::new(RELEASES).join(CHECKSUMS), list).unwrap();
    }

    pub fn settings(&self) -> String {
        fs::read_to_string(self.path.join(SETTINGS)).unwrap()
    }

    pub fn archive(&self, store: &str) -> PathBuf {
        self.path.join(format!("{store}.tar.gz"))
    }

    pub fn notes(&self, store: &str) -> Notes {
        serde_json::from_slice(&fs::read(self.notes_path(store)).unwrap()).unwrap()
    }

    pub fn save_notes(&self, store: &str, notes: &Notes) {
        let text = serde_json::to_string(notes).unwrap();
        fs::write(self.notes_path(store), text + "\n").unwrap();
    }

    fn notes_path(&self, store: &str) -> PathBuf {
        self.path.join(format!("{store}.json"))
    }
}

/// Asserts that `releases` has exactly the files that are listed.
pub fn expect_unchanged() {
    let mut releases = Vec::new();
    let mut actual = String::new();
    for release in Release::all() {
        actual += &checksums_of(&release.name);
        releases.push(release.name);
    }
    assert_eq!(actual, listed_checksums(), "restore the files with git");
    for name in file_names(Path::new(RELEASES)) {
        assert!(name == CHECKSUMS || releases.contains(&name), "{name}");
    }
}

fn listed_checksums() -> String {
    fs::read_to_string(Path::new(RELEASES).join(CHECKSUMS)).unwrap_or_default()
}

/// Returns the release of each listed file.
fn listed_releases() -> Vec<String> {
    let mut releases = Vec::new();
    for line in listed_checksums().lines() {
        let (_, path) = line.split_once("  ").unwrap();
        let (release, _) = path.split_once('/').unwrap();
        releases.push(release.to_owned());
    }
    releases
}

fn checksums_of(release: &str) -> String {
    let folder = Path::new(RELEASES).join(release);
    let mut lines = String::new();
    for name in file_names(&folder) {
        let digest = Sha256::digest(fs::read(folder.join(&name)).unwrap());
        lines += &format!("{}  {release}/{name}\n", HEXLOWER.encode(&digest));
    }
    lines
}

/// Returns the sorted names in a folder, without hidden ones.
fn file_names(folder: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        names.push(entry.unwrap().file_name().into_string().unwrap());
    }
    names.retain(|name| !name.starts_with('.'));
    names.sort();
    names
}
