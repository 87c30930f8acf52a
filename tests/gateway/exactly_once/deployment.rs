//! Gateway processes on one of the stores, with an event handler.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use oncewire_soak::{Gateway, GatewayCommand};
use oncewire_test_nats::Nats;
use serde_json::Value;
use tempfile::TempDir;

use super::client::{Client, Encoding};
use super::handler::Handler;
use crate::gateway::rest::signed_at;
use crate::support::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Memory,
    Disk,
    /// Three gateways. Each connection goes to the next one, so every resume is a takeover.
    Nats,
}

pub struct Deployment {
    pub store: Store,
    /// The encoding of the current run, which has a hub of its own.
    pub encoding: Encoding,
    pub handler: Handler,
    pub gateways: Vec<Gateway>,
    connections: Cell<usize>,
    _nats: Option<Nats>,
    /// Holds the configuration file and the data directory.
    directory: TempDir,
}

impl Deployment {
    /// Runs `scenario` once in each encoding, with message ids on, and checks the audit afterwards.
    pub async fn run(store: Store, scenario: impl AsyncFn(&mut Self)) {
        Self::run_with(store, "", scenario).await;
    }

    /// Like `run`, with additional settings.
    pub async fn run_with(store: Store, settings: &str, scenario: impl AsyncFn(&mut Self)) {
        let mut this = Self::start(store, settings).await;
        for encoding in Encoding::ALL {
            this.encoding = encoding;
            this.handler.reset();
            scenario(&mut this).await;
            for audit in this.audits().await {
                assert_eq!(audit["balanced"], true, "{audit}");
            }
        }
    }

    /// Starts the gateways, for a test that needs only the JSON encoding.
    pub async fn start(store: Store, settings: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let nats = (store == Store::Nats).then(|| Nats::start(1).unwrap());
        let handler = Handler::start().await;
        let storage = match &nats {
            Some(nats) => format!(
                "store = 'nats'\nnats_urls = {:?}\nnats_monitor_urls = {:?}\nnats_replicas = 1\n\
                 nats_prefix = 'ow'\nallow_single_replica = true\nhub_log_bytes_max = 268435456",
                nats.urls(),
                nats.monitor_urls()
            ),
            None if store == Store::Disk => {
                format!("data_dir = {:?}", directory.path().join("data"))
            }
            None => "store = 'memory'".to_owned(),
        };
        let handlers = Encoding::ALL
            .map(|encoding| handler.configuration(encoding.hub()))
            .concat();
        let file = directory.path().join("oncewire.toml");
        let common = "session_retention_seconds = 600\nwebsocket_ping_seconds = 120\nmessage_id_metadata = 'message-id'";
        std::fs::write(
            &file,
            format!("{storage}\n{common}\n{settings}\n{handlers}"),
        )
        .unwrap();

        let start = async |number| {
            let mut arguments = vec![
                format!("--config={}", file.display()),
                format!("--access-key={ACCESS_KEY}"),
            ];
            arguments.extend(nats.is_some().then(|| format!("--node-name=gw-{number}")));
            let binary = env!("CARGO_BIN_EXE_oncewire").into();
            Gateway::start(GatewayCommand { binary, arguments })
                .await
                .unwrap()
        };
        let gateways = join_all((0..if nats.is_some() { 3 } else { 1 }).map(start)).await;
        let encoding = Encoding::Json;
        let connections = Cell::new(0);
        Self {
            store,
            encoding,
            handler,
            gateways,
            connections,
            _nats: nats,
            directory,
        }
    }

    /// Kills all gateways with SIGKILL and restarts them. Does nothing with the memory store.
    pub async fn crash(&mut self) {
        if self.store != Store::Memory {
            self.restart_after(|_| {}).await;
        }
    }

    /// Kills all gateways, and restarts them on an empty store.
    pub async fn wipe(&mut self) {
        self.restart_after(|directory| {
            let file = directory.join("oncewire.toml");
            let settings = std::fs::read_to_string(&file)
                .unwrap()
                .replace("prefix = 'ow", "prefix = 'owx");
            std::fs::write(file, settings).unwrap();
            // Only the disk store has this directory.
            let _ = std::fs::remove_dir_all(directory.join("data"));
        })
        .await;
    }

    /// Backs up the disk store, and returns the backup's path.
    pub fn back_up(&self) -> PathBuf {
        let data = self.directory.path().join("data");
        let backup = self.directory.path().join("backup");
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_oncewire"));
        let output = command
            .args(["log", "backup", "--data-dir"])
            .arg(data)
            .arg("--to")
            .arg(&backup)
            .output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        backup
    }

    /// Kills the gateway, and restarts it on a backup.
    pub async fn restore(&mut self, backup: &Path) {
        self.restart_after(|directory| {
            std::fs::remove_dir_all(directory.join("data")).unwrap();
            std::fs::rename(backup, directory.join("data")).unwrap();
        })
        .await;
    }

    async fn restart_after(&mut self, change_files: impl FnOnce(&Path)) {
        join_all(
            self.gateways
                .iter_mut()
                .map(async |gateway| gateway.kill().await.unwrap()),
        )
        .await;
        change_files(self.directory.path());
        join_all(
            self.gateways
                .iter_mut()
                .map(async |gateway| gateway.restart().await.unwrap()),
        )
        .await;
    }

    /// Opens a reliable session.
    pub async fn open(&self, token: &Token) -> Client {
        self.open_as(self.encoding.reliable(), token).await
    }

    pub async fn open_as(&self, subprotocol: &str, token: &Token) -> Client {
        let socket = self
            .connect(|connector| connector.token(token).offer(subprotocol))
            .await;
        Client::open(socket, self.encoding).await
    }

    /// Opens a reliable session in `group` and cuts its socket. Its messages wait for [`Self::texts`].
    pub async fn absent_member(&self, group: &str) -> Identity {
        self.open(&Token::user("member").group(group)).await.cut()
    }

    pub async fn resume(&self, identity: &Identity) -> Client {
        let socket = self
            .connect(|connector| connector.recover(identity).offer(self.encoding.reliable()))
            .await;
        Client::resumed(socket, self.encoding, identity.clone())
    }

    /// Resumes a session with more query parameters.
    pub async fn resume_with(
        &self,
        identity: &Identity,
        query: &[(&str, &str)],
    ) -> Result<Client, Refused> {
        let configure = |connector: Connector| {
            let connector = connector.recover(identity).offer(self.encoding.reliable());
            query.iter().fold(connector, |connector, (name, value)| {
                connector.query(name, value)
            })
        };
        Ok(Client::resumed(
            self.try_connect(configure).await?,
            self.encoding,
            identity.clone(),
        ))
    }

    /// Resumes a session and returns the texts of its unacknowledged messages.
    pub async fn texts(&self, identity: &Identity) -> Vec<String> {
        self.resume(identity).await.texts().await
    }

    /// Returns the hub's audit as each gateway reports it.
    pub async fn audits(&self) -> Vec<Value> {
        let target = format!("/api/hubs/{}/audit", self.encoding.hub());
        let audit = async |gateway: &Gateway| loop {
            let response = signed_at(gateway.address(), "GET", &target).send().await;
            if response.status != 503 {
                return response.json();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        with_timeout(join_all(self.gateways.iter().map(audit))).await
    }

    /// Sends a REST request for the hub to the next gateway, and retries while the hub is starting there.
    pub async fn rest(
        &self,
        method: &'static str,
        path: &str,
        configure: impl FnOnce(HttpRequest) -> HttpRequest,
    ) -> HttpResponse {
        let target = format!("/api/hubs/{}/{path}", self.encoding.hub());
        let request = configure(signed_at(self.next_address(), method, &target));
        with_timeout(async {
            loop {
                match request.send().await {
                    response if response.status != 503 => return response,
                    _ => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        })
        .await
    }

    async fn connect(&self, configure: impl Fn(Connector) -> Connector) -> Socket {
        self.try_connect(configure).await.unwrap()
    }

    /// Connects to the next gateway, and retries while the hub is starting there.
    pub async fn try_connect(
        &self,
        configure: impl Fn(Connector) -> Connector,
    ) -> Result<Socket, Refused> {
        let connector = configure(Connector::new(self.next_address()).hub(self.encoding.hub()));
        with_timeout(async {
            loop {
                match connector.clone().open().await {
                    Err(Refused(503)) => {}
                    result => return result,
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
    }

    fn next_address(&self) -> SocketAddr {
        let number = self.connections.replace(self.connections.get() + 1);
        self.gateways[number % self.gateways.len()].address()
    }
}
