//! Supervises one gateway of a cluster: restarts it when it exits, and polls its health.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use oncewire_harness::gateway::{GatewayChild, GatewayLog};
use oncewire_harness::nats::Port;
use oncewire_harness::token::ACCESS_KEY;
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::link::Link;
use super::progress::{log_progress, wait_until};
use crate::features::QUEUE_HUB;
use crate::gateway::{GatewayCommand, TRIMMED_HUB_VARIABLE};

/// The exit code of a gateway that the cluster has declared gone.
const GONE_EXIT_CODE: i32 = 3;
/// Part of the error of a gateway whose position in the log was trimmed while it was away.
const BEHIND_TRIM_MESSAGE: &str = "the log begins at offset";
/// Parts of the errors that a gateway may log while it can't reach NATS, or after it was away.
const ERRORS_OF_FAULTS: [&str; 3] = [
    BEHIND_TRIM_MESSAGE,
    "the start will be retried",
    "NATS did not store the list in gateway_sets",
];
/// The delay before a gateway that exited is restarted. Its clients move to another one meanwhile.
const RESTART_PAUSE: Duration = Duration::from_millis(1_500);
const HEALTH_INTERVAL: Duration = Duration::from_millis(400);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// A supervised gateway process.
pub struct Node {
    /// Its name in the cluster.
    pub name: String,
    /// The address that it listens on.
    pub address: SocketAddr,
    /// Its link to NATS.
    pub link: Link,
    command: GatewayCommand,
    log: GatewayLog,
    state: Mutex<State>,
    _port: Port,
}

/// The exits of a gateway that was neither killed nor stopped.
#[derive(Debug, Default)]
pub struct Exits {
    /// Exits because the cluster had declared it gone.
    pub declared_gone: u64,
    /// Exits because it had fallen behind a trim.
    pub behind_trim: u64,
    /// Exits before it was ready, for example because NATS was unreachable.
    pub failed_starts: u64,
    /// A description of the first exit that no fault explains.
    pub unexpected: Option<String>,
}

#[derive(Default)]
struct State {
    instance: Option<Instance>,
    down_until: Option<Instant>,
    exits: Exits,
}

/// One start of the gateway.
struct Instance {
    process: GatewayChild,
    is_ready: bool,
    was_ready: bool,
    is_stopping: bool,
}

impl Node {
    /// A gateway that logs into a file in `directory`. [`Node::supervise`] starts it.
    ///
    /// # Errors
    /// No port is free, or the file can't be created.
    pub fn new(
        name: String,
        command: GatewayCommand,
        link: Link,
        directory: &Path,
    ) -> Result<Self> {
        let port = Port::free()?;
        let address = (link.gateway_host(), port.address.port()).into();
        let log = GatewayLog::at(&directory.join(format!("{name}.log")))?;
        for text in ERRORS_OF_FAULTS {
            log.allow_error(text);
        }
        Ok(Self {
            name,
            address,
            link,
            command,
            log,
            state: Mutex::default(),
            _port: port,
        })
    }

    /// Keeps the gateway running until the future is dropped.
    ///
    /// # Errors
    /// The program can't be started.
    pub async fn supervise(self: Arc<Self>) -> Result<()> {
        loop {
            self.poll_process()?;
            let is_ready = matches!(
                timeout(HEALTH_TIMEOUT, self.check_health()).await,
                Ok(Ok(true))
            );
            if let Some(instance) = &mut self.state.lock().instance {
                if is_ready && !instance.was_ready {
                    log_progress(&format!(
                        "  {} is ready at {}, process {}",
                        self.name,
                        self.address,
                        instance.process.id()
                    ));
                }
                instance.is_ready = is_ready;
                instance.was_ready |= is_ready;
            }
            sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Returns true if it passed its last health check and is not stopping.
    pub fn is_ready(&self) -> bool {
        self.state
            .lock()
            .instance
            .as_ref()
            .is_some_and(|instance| instance.is_ready && !instance.is_stopping)
    }

    /// Returns true if it has exited in a way that no fault explains.
    pub fn has_failed(&self) -> bool {
        self.state.lock().exits.unexpected.is_some()
    }

    /// Returns the log of all its starts.
    pub fn log(&self) -> &GatewayLog {
        &self.log
    }

    /// Returns its exits since the last call.
    pub fn take_exits(&self) -> Exits {
        std::mem::take(&mut self.state.lock().exits)
    }

    /// Kills it with SIGKILL, and keeps it down for a while.
    pub fn kill(&self, down: Duration) {
        let mut state = self.state.lock();
        (state.instance, state.down_until) = (None, Some(Instant::now() + down));
    }

    /// Sends a signal, if it runs.
    ///
    /// # Errors
    /// Fails if the signal can't be sent.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        if let Some(instance) = &mut self.state.lock().instance {
            instance.is_stopping |= signal == Signal::TERM;
            instance.process.signal(signal)?;
        }
        Ok(())
    }

    /// Waits until it is ready.
    ///
    /// # Errors
    /// Fails after three minutes.
    pub async fn wait_until_ready(&self) -> Result<()> {
        wait_until(&format!("{} is ready", self.name), || self.is_ready())
            .await
            .with_context(|| self.log_tail())
    }

    /// Records an exit of the process, or restarts it if its downtime is over.
    fn poll_process(&self) -> Result<()> {
        let state = &mut *self.state.lock();
        if let Some(instance) = &mut state.instance {
            if let Some(status) = instance.process.try_wait()? {
                self.record_exit(instance, status, &mut state.exits);
                (state.instance, state.down_until) = (None, Some(Instant::now() + RESTART_PAUSE));
            }
        } else if state.down_until.is_none_or(|until| until <= Instant::now()) {
            state.instance = Some(Instance {
                process: self.start()?,
                is_ready: false,
                was_ready: false,
                is_stopping: false,
            });
        }
        Ok(())
    }

    fn record_exit(&self, instance: &Instance, status: ExitStatus, exits: &mut Exits) {
        let words = if status.code().is_some_and(|code| code != 0) {
            self.log_tail()
        } else {
            String::new()
        };
        let text = format!("{} ended with {status}. {words}", self.name);
        log_progress(&format!("  {text}"));
        match status.code() {
            Some(0) if instance.is_stopping => {}
            Some(GONE_EXIT_CODE) => exits.declared_gone += 1,
            Some(1) if words.contains(BEHIND_TRIM_MESSAGE) => exits.behind_trim += 1,
            Some(1 | 2) if !instance.was_ready => exits.failed_starts += 1,
            _ => exits.unexpected = exits.unexpected.take().or(Some(text)),
        }
    }

    fn log_tail(&self) -> String {
        self.log
            .text()
            .lines()
            .last()
            .unwrap_or_default()
            .to_owned()
    }

    fn start(&self) -> Result<GatewayChild> {
        let mut command = self.link.command(&self.command.binary);
        command.args(["serve", "--store", "nats", "--node-name", &self.name]);
        command.args([
            "--listen",
            &self.address.to_string(),
            "--nats-url",
            &self.link.urls().join(","),
        ]);
        command
            .args(&self.command.arguments)
            .env("ONCEWIRE_ACCESS_KEY", ACCESS_KEY)
            .env(TRIMMED_HUB_VARIABLE, QUEUE_HUB)
            .process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        GatewayChild::spawn(&mut command, self.log.clone())
            .with_context(|| format!("cannot start {}", self.command.binary.display()))
    }

    async fn check_health(&self) -> Result<bool> {
        let mut socket = TcpStream::connect(self.address).await?;
        socket
            .write_all(b"HEAD /api/health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .await?;
        let mut answer = Vec::new();
        socket.read_to_end(&mut answer).await?;
        Ok(answer.starts_with(b"HTTP/1.1 200"))
    }
}
