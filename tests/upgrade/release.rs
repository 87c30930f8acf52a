//! The folders in `releases`, and the list of checksums that keeps them from being written again.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::storage::Backend;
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

/// The files of one version.
pub struct Release {
    version: String,
    path: PathBuf,
}

impl Release {
    /// Returns the releases in the list of checksums.
    pub fn all() -> Vec<Self> {
        let mut versions = listed_versions();
        versions.dedup();
        assert_eq!(versions.first().map(String::as_str), Some("directory-13-layout-9"));
        let release = |version| Self {
            path: Path::new(RELEASES).join(&version),
            version,
        };
        versions.into_iter().map(release).collect()
    }

    /// Begins a release in a temporary folder. Panics if that version has ever been written.
    pub fn draft(version: &str) -> Self {
        let is_listed = listed_versions().iter().any(|listed| listed == version);
        assert!(
            !is_listed && !Path::new(RELEASES).join(version).exists(),
            "the files of {version} are never written again: raise the version in Cargo.toml"
        );
        let path = tempfile::tempdir().unwrap().keep();
        fs::write(path.join(SETTINGS), include_str!("settings.toml")).unwrap();
        Self {
            version: version.to_owned(),
            path,
        }
    }

    /// Moves a draft into `releases`, and adds its checksums.
    pub fn publish(self) {
        let folder = Path::new(RELEASES).join(&self.version);
        fs::create_dir_all(&folder).unwrap();
        for name in file_names(&self.path) {
            fs::copy(self.path.join(&name), folder.join(name)).unwrap();
        }
        fs::remove_dir_all(self.path).unwrap();
        let list = listed_checksums() + &checksums_of(&self.version);
        fs::write(Path::new(RELEASES).join(CHECKSUMS), list).unwrap();
    }

    pub fn settings(&self) -> String {
        fs::read_to_string(self.path.join(SETTINGS)).unwrap()
    }

    pub fn archive(&self, backend: Backend) -> PathBuf {
        self.path.join(format!("{}.tar.gz", backend.name()))
    }

    pub fn notes(&self, backend: Backend) -> Notes {
        serde_json::from_slice(&fs::read(self.notes_path(backend)).unwrap()).unwrap()
    }

    pub fn save_notes(&self, backend: Backend, notes: &Notes) {
        let text = serde_json::to_string(notes).unwrap();
        fs::write(self.notes_path(backend), text + "\n").unwrap();
    }

    fn notes_path(&self, backend: Backend) -> PathBuf {
        self.path.join(format!("{}.json", backend.name()))
    }
}

/// Asserts that `releases` has exactly the files that are listed.
pub fn expect_unchanged() {
    let mut versions = Vec::new();
    let mut actual = String::new();
    for Release { version, .. } in Release::all() {
        actual += &checksums_of(&version);
        versions.push(version);
    }
    assert_eq!(actual, listed_checksums(), "restore the files with git");
    for name in file_names(Path::new(RELEASES)) {
        assert!(name == CHECKSUMS || versions.contains(&name), "{name}");
    }
}

fn listed_checksums() -> String {
    fs::read_to_string(Path::new(RELEASES).join(CHECKSUMS)).unwrap_or_default()
}

/// Returns the version of each listed file.
fn listed_versions() -> Vec<String> {
    let mut versions = Vec::new();
    for line in listed_checksums().lines() {
        let (_, path) = line.split_once("  ").unwrap();
        let (version, _) = path.split_once('/').unwrap();
        versions.push(version.to_owned());
    }
    versions
}

fn checksums_of(version: &str) -> String {
    let folder = Path::new(RELEASES).join(version);
    let mut lines = String::new();
    for name in file_names(&folder) {
        let digest = Sha256::digest(fs::read(folder.join(&name)).unwrap());
        lines += &format!("{}  {version}/{name}\n", HEXLOWER.encode(&digest));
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
