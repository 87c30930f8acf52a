//! A data directory or a NATS server, and the archive of its files.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use oncewire::config::{Config, Overrides};
use oncewire_harness::nats::Nats;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use super::HUBS;
use super::handler::Handler;
use crate::support::{ACCESS_KEY, BINARY, wait_until};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    Disk,
    Nats,
}

impl Backend {
    pub fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Nats => "nats",
        }
    }
}

pub struct Storage {
    nats: Option<Nats>,
    /// Holds the configuration file, and the data directory if there is one.
    directory: TempDir,
}

impl Storage {
    pub fn empty(backend: Backend) -> Self {
        Self {
            nats: (backend == Backend::Nats).then(|| Nats::start(1).unwrap()),
            directory: tempfile::tempdir().unwrap(),
        }
    }

    /// Returns a store with a copy of the files in `archive`.
    pub fn unpack(backend: Backend, archive: &Path) -> Self {
        let mut storage = Self::empty(backend);
        if let Some(nats) = &mut storage.nats {
            nats.wipe(0).unwrap();
        }
        fs::create_dir(storage.files()).unwrap();
        tar("-xozf", archive, &storage.files(), &[]);
        if let Some(nats) = &mut storage.nats {
            nats.restart_all().unwrap();
        }
        storage
    }

    /// Stops NATS, and writes the files to `archive`. No gateway may be running.
    pub async fn pack(mut self, archive: &Path) {
        if let Some(nats) = &mut self.nats {
            expire_heartbeats(nats).await;
            nats.stop(0).unwrap();
        }
        // The ballast is up to 256 MiB of zeros, which a gateway writes again.
        tar(
            "-czf",
            archive,
            &self.files(),
            &["--exclude", "ballast", "."],
        );
    }

    /// Writes a backup of the store to `archive`.
    pub fn pack_backup(&self, archive: &Path) {
        tar("-czf", archive, &self.back_up(), &["."]);
    }

    /// Backs up the store, and returns the backup's directory.
    fn back_up(&self) -> PathBuf {
        let backup = self.directory.path().join("backup");
        let mut command = self.log_command("backup");
        expect_success(command.arg("--to").arg(&backup));
        backup
    }

    /// Restores a backup into this empty store, at the Unix time `now_seconds`.
    pub fn restore(&self, backup: &Path, now_seconds: i64) {
        let mut command = self.log_command("restore");
        command.env("ONCEWIRE_TEST_CLOCK_SECONDS", now_seconds.to_string());
        // By the real clock of NATS, the backup's messages expired long ago.
        command.env("ONCEWIRE_TEST_NATS_CLOCK_SECONDS", now_seconds.to_string());
        expect_success(command.args(["--create", "--from"]).arg(backup));
    }

    pub fn log_command(&self, name: &str) -> std::process::Command {
        let mut command = std::process::Command::new(BINARY);
        command.args(["log", name, "--config"]);
        command.arg(self.write_config(""));
        command
    }

    /// Replaces the data directory with a backup of it.
    pub fn restore_from_backup(&self) {
        let backup = self.back_up();
        fs::remove_dir_all(self.files()).unwrap();
        fs::rename(backup, self.files()).unwrap();
        // A gateway's first start drops the backup's list of hubs. With the list, `lose_pages` would look like an
        // incomplete copy, which is refused.
        let format = format!("{}\n", oncewire::store::DIRECTORY_VERSION).repeat(2);
        fs::write(self.files().join("format"), format).unwrap();
    }

    /// Deletes the pages of all subscriptions.
    pub fn lose_pages(&self) {
        if let Some(nats) = &self.nats {
            let response = nats.request("$JS.API.STREAM.PURGE.OW_PAGES", "");
            assert_eq!(response.unwrap()["error"], Value::Null);
            return;
        }
        for hub in HUBS {
            fs::remove_dir_all(self.files().join(format!("hubs/{hub}/pages"))).unwrap();
        }
    }

    pub fn nats_address(&self) -> Option<SocketAddr> {
        self.nats.as_ref().map(|nats| nats.address(0))
    }

    pub fn backend(&self) -> Backend {
        match self.nats {
            Some(_) => Backend::Nats,
            None => Backend::Disk,
        }
    }

    /// Returns the directory of the stored files.
    pub fn files(&self) -> PathBuf {
        match &self.nats {
            Some(nats) => nats.data_directory(0),
            None => self.directory.path().join("data"),
        }
    }

    /// Returns the configuration with which a tool reaches the store.
    pub fn config(&self) -> Config {
        Config::load(Some(&self.write_config("")), Overrides::default()).unwrap()
    }

    /// Returns the command that runs a gateway on the store. `name` is its name in a cluster.
    pub fn serve(&self, name: &str, settings: &str, handler: &Handler) -> Command {
        let settings = settings.replace("HANDLER", &handler.address().to_string());
        let mut command = Command::new(BINARY);
        command.arg("serve").kill_on_drop(true);
        command.arg("--config").arg(self.write_config(&settings));
        if self.nats.is_some() {
            command.args(["--node-name", name]);
        }
        command
    }

    /// Like `serve`, but only the log's growth causes a checkpoint. Otherwise no hub would keep its story as records.
    pub fn serve_for_story(&self, name: &str, settings: &str, handler: &Handler) -> Command {
        let mut command = self.serve(name, settings, handler);
        command.env("ONCEWIRE_TEST_NO_LAST_CHECKPOINT", "1");
        command
    }

    fn write_config(&self, settings: &str) -> PathBuf {
        let store = match &self.nats {
            Some(nats) => format!(
                "store = 'nats'\nnats_urls = {:?}\nnats_monitor_urls = {:?}\nnats_replicas = 1\n\
                 hub_log_bytes_max = 268435456\ndrain_seconds = 0",
                nats.urls(),
                nats.monitor_urls()
            ),
            None => format!("data_dir = {:?}", self.files()),
        };
        let text =
            format!("listen = '127.0.0.1:0'\naccess_key = '{ACCESS_KEY}'\n{store}\n{settings}");
        let path = self.directory.path().join("oncewire.toml");
        fs::write(&path, text).unwrap();
        path
    }
}

fn tar(operation: &str, archive: &Path, directory: &Path, arguments: &[&str]) {
    let mut command = std::process::Command::new("tar");
    command.arg(operation).arg(archive);
    expect_success(command.arg("-C").arg(directory).args(arguments));
}

fn expect_success(command: &mut std::process::Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// Lets the heartbeats expire now. NATS would delete them after an hour by its own clock, which no test can set, and the
/// files must mean the same on every day. No other stream has an age limit.
async fn expire_heartbeats(nats: &Nats) {
    let info = || nats.request("$JS.API.STREAM.INFO.OW_CLUSTER", "").unwrap();
    let update = |config: &Value| {
        let response = nats.request("$JS.API.STREAM.UPDATE.OW_CLUSTER", &config.to_string());
        assert_eq!(response.unwrap()["error"], Value::Null);
    };
    let config = info()["config"].take();
    let mut brief = config.clone();
    let age_ns = Duration::from_secs(1).as_nanos() as u64;
    brief["max_age"] = age_ns.into();
    brief["duplicate_window"] = age_ns.into();
    update(&brief);
    wait_until(async || info()["state"]["messages"] == 0).await;
    update(&config);
}
