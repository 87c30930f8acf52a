//! Gateway processes on one of the stores, which a test can kill and restart.

use std::cell::Cell;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures_util::future::join_all;
use oncewire_harness::nats::Nats;
use oncewire_soak::{Gateway, GatewayCommand};
use tempfile::TempDir;

use super::{BINARY, Connector, Identity, RELIABLE, Socket, Token, patient};

/// Defines a module with one test for each store. `$run` takes the store and returns a future.
macro_rules! for_each_store {
    ($name:ident, $run:expr) => {
        mod $name {
            use super::*;

            #[tokio::test]
            async fn in_memory() {
                let run = $run;
                run(Store::Memory).await;
            }

            #[tokio::test]
            async fn on_disk() {
                let run = $run;
                run(Store::Disk).await;
            }

            #[tokio::test]
            #[ignore = "needs nats-server"]
            async fn across_three_gateways() {
                let run = $run;
                run(Store::Nats).await;
            }
        }
    };
}
pub(crate) use for_each_store;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Memory,
    Disk,
    /// Three gateways on one NATS server.
    Nats,
}

/// Gateway processes that keep their addresses across restarts. They are killed on drop.
pub struct Site {
    pub store: Store,
    pub gateways: Vec<Gateway>,
    addresses_given: Cell<usize>,
    _nats: Option<Nats>,
    /// Holds the configuration file and the data directory.
    directory: TempDir,
}

impl Site {
    /// Starts the gateways with `settings`, and waits until they are ready. `ONCEWIRE_BIN_DIR` selects
    /// another build.
    pub async fn start(store: Store, settings: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let nats = (store == Store::Nats).then(|| Nats::start(1).unwrap());
        let storage = match &nats {
            Some(nats) => format!(
                "store = 'nats'\nnats_urls = {:?}\nnats_monitor_urls = {:?}\nnats_replicas = 1\n\
                 nats_prefix = 'ow'\nhub_log_bytes_max = 268435456",
                nats.urls(),
                nats.monitor_urls()
            ),
            None if store == Store::Disk => {
                format!("data_dir = {:?}", directory.path().join("data"))
            }
            None => "store = 'memory'".to_owned(),
        };
        let file = directory.path().join("oncewire.toml");
        fs::write(&file, patient(&format!("{storage}\n{settings}"))).unwrap();

        let start = async |number| {
            let mut arguments = vec![format!("--config={}", file.display())];
            if store == Store::Nats {
                arguments.push(format!("--node-name=gw-{number}"));
            }
            let binary = match std::env::var_os("ONCEWIRE_BIN_DIR") {
                Some(directory) => Path::new(&directory).join("oncewire"),
                None => BINARY.into(),
            };
            Gateway::start(GatewayCommand { binary, arguments })
                .await
                .unwrap()
        };
        let count = if store == Store::Nats { 3 } else { 1 };
        Self {
            store,
            gateways: join_all((0..count).map(start)).await,
            addresses_given: Cell::new(0),
            _nats: nats,
            directory,
        }
    }

    /// Returns the address of each gateway in turn, so that in a cluster every resume is a takeover.
    pub fn address(&self) -> SocketAddr {
        let number = self.addresses_given.get();
        self.addresses_given.set(number + 1);
        self.gateways[number % self.gateways.len()].address()
    }

    /// Returns the `admin_listen` of the settings.
    pub fn admin_address(&self) -> SocketAddr {
        let settings = fs::read_to_string(self.path("oncewire.toml")).unwrap();
        let (_, rest) = settings.split_once("admin_listen = '").unwrap();
        let (address, _) = rest.split_once('\'').unwrap();
        address.parse().unwrap()
    }

    /// Returns a path in a directory that is deleted with the site.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the data directory of the disk store.
    pub fn data_dir(&self) -> PathBuf {
        self.path("data")
    }

    /// Opens a reliable session and reads its `connected` message.
    pub async fn reliable(&self, token: &Token) -> Socket {
        let connector = Connector::new(self.address());
        connector.session(RELIABLE, token).await
    }

    /// Opens a socket that resumes a session. A refusal arrives on it as a close frame.
    pub async fn resume(&self, identity: &Identity) -> Socket {
        Connector::new(self.address()).resume(identity).await
    }

    /// Asserts that resuming the session is refused.
    pub async fn expect_unrecoverable(&self, identity: &Identity) {
        self.resume(identity).await.expect_close(1008).await;
    }

    /// Kills all gateways with SIGKILL.
    pub async fn kill(&mut self) {
        for result in join_all(self.gateways.iter_mut().map(Gateway::kill)).await {
            result.unwrap();
        }
    }

    /// Starts all gateways again, and waits until they are ready.
    pub async fn restart(&mut self) {
        for result in join_all(self.gateways.iter_mut().map(Gateway::restart)).await {
            result.unwrap();
        }
    }

    /// Kills and restarts all gateways. Does nothing with the memory store, which would forget
    /// everything.
    pub async fn crash(&mut self) {
        if self.store != Store::Memory {
            self.kill().await;
            self.restart().await;
        }
    }

    /// Kills and restarts one gateway. `number` wraps around.
    pub async fn crash_one(&mut self, number: usize) {
        let index = number % self.gateways.len();
        self.gateways[index].kill().await.unwrap();
        self.gateways[index].restart().await.unwrap();
    }

    /// Kills all gateways, and restarts them on an empty store.
    pub async fn wipe(&mut self) {
        self.kill().await;
        match self.store {
            Store::Memory => {}
            Store::Disk => fs::remove_dir_all(self.data_dir()).unwrap(),
            Store::Nats => {
                let file = self.path("oncewire.toml");
                let settings = fs::read_to_string(&file).unwrap();
                fs::write(file, settings.replace("prefix = 'ow", "prefix = 'owx")).unwrap();
            }
        }
        self.restart().await;
    }

    /// Backs up the disk store, and returns the backup's path.
    pub fn back_up(&self) -> PathBuf {
        let backup = self.path("backup");
        let output = Command::new(BINARY)
            .args(["log", "backup", "--data-dir"])
            .arg(self.data_dir())
            .arg("--to")
            .arg(&backup)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        backup
    }

    /// Kills the gateway, and restarts it on a backup.
    pub async fn restore(&mut self, backup: &Path) {
        self.kill().await;
        fs::remove_dir_all(self.data_dir()).unwrap();
        fs::rename(backup, self.data_dir()).unwrap();
        self.restart().await;
    }
}
