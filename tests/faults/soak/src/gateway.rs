//! A gateway process that can be killed and restarted with the same address and data.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::gateway::{GatewayChild, GatewayLog};
use oncewire_harness::nats::Port;
use oncewire_harness::token::ACCESS_KEY;

use crate::features::QUEUE_HUB;

/// The environment variable that names a hub whose log the gateway trims every few records. A release build
/// ignores it, so long runs use the profile `sim`.
pub(crate) const TRIMMED_HUB_VARIABLE: &str = "ONCEWIRE_TEST_TRIMMED_HUB";

/// The environment variable that keeps a gateway from writing a checkpoint when it stops.
const NO_LAST_CHECKPOINT_VARIABLE: &str = "ONCEWIRE_TEST_NO_LAST_CHECKPOINT";

/// The command that starts a gateway.
#[derive(Debug, Clone)]
pub struct GatewayCommand {
    /// The program.
    pub binary: PathBuf,
    /// Extra arguments for `serve`.
    pub arguments: Vec<String>,
}

/// A gateway on a fixed address, whose process can be killed and restarted. It is killed on drop.
pub struct Gateway {
    command: GatewayCommand,
    port: Port,
    child: Option<GatewayChild>,
    log: GatewayLog,
    trimmed_hub: Option<&'static str>,
    /// The size that no file of later processes may exceed, in bytes.
    pub(crate) file_bytes_max: Option<usize>,
    /// True if later processes write no checkpoint when they stop.
    pub(crate) skips_last_checkpoint: bool,
}

impl Gateway {
    /// Starts a gateway on a free port, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if it can't be started, exits, or does not become ready in time.
    pub async fn start(command: GatewayCommand) -> Result<Self> {
        Self::start_with(command, GatewayLog::temporary()?, Some(QUEUE_HUB)).await
    }

    /// Like [`Gateway::start`], but appends the standard error of every start to `log`, and trims
    /// `trimmed_hub` every few records.
    pub(crate) async fn start_with(
        command: GatewayCommand,
        log: GatewayLog,
        trimmed_hub: Option<&'static str>,
    ) -> Result<Self> {
        let mut gateway = Self::new(command, log, trimmed_hub)?;
        gateway.restart().await?;
        Ok(gateway)
    }

    /// Like [`Gateway::start_with`], but leaves the start to [`Gateway::restart`].
    pub(crate) fn new(
        command: GatewayCommand,
        log: GatewayLog,
        trimmed_hub: Option<&'static str>,
    ) -> Result<Self> {
        Ok(Self {
            command,
            port: Port::free()?,
            child: None,
            log,
            trimmed_hub,
            file_bytes_max: None,
            skips_last_checkpoint: false,
        })
    }

    /// Replaces the arguments for later starts.
    pub fn set_arguments(&mut self, arguments: Vec<String>) {
        self.command.arguments = arguments;
    }

    /// Returns the address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.port.address
    }

    /// Returns the log of all its processes, at the level of warnings.
    pub fn log(&self) -> &GatewayLog {
        &self.log
    }

    /// The process's id, while there is one.
    pub fn process_id(&self) -> Option<u32> {
        let child = self.child.as_ref()?;
        (!child.has_ended()).then_some(child.id())
    }

    /// Starts the process, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if it can't be started, exits, or does not become ready in time.
    pub async fn restart(&mut self) -> Result<()> {
        let line = self.spawn()?.line().await;
        let line = line.context("the gateway does not get ready")?;
        if !line.is_some_and(|line| line.contains("connection string:")) {
            let status = self.exit_code().await?;
            bail!("the gateway ended with code {status:?} instead of getting ready");
        }
        Ok(())
    }

    /// Starts the process and kills it after a while, ready or not.
    ///
    /// # Errors
    /// When it can't be started, or ends by itself.
    pub async fn restart_and_kill_within(&mut self, delay: Duration) -> Result<()> {
        self.spawn()?;
        tokio::time::sleep(delay).await;
        self.kill().await
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// Fails if it has already exited.
    pub async fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else {
            bail!("the gateway is not running")
        };
        if let Some(status) = child.try_wait()? {
            bail!("the gateway ended by itself ({status})");
        }
        child.kill().context("cannot kill the gateway")
    }

    /// Sends SIGTERM, and waits until the process exits.
    ///
    /// # Errors
    /// Fails if it is not running, or does not exit with code 0 in time.
    pub async fn stop(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else {
            bail!("the gateway is not running")
        };
        Ok(child.stop().await?)
    }

    /// Waits for a process that ends by itself. Returns `None` if a signal ended it.
    pub(crate) async fn exit_code(&mut self) -> Result<Option<i32>> {
        let Some(child) = &mut self.child else {
            bail!("the gateway is not running")
        };
        Ok(child.wait().await?.code())
    }

    fn spawn(&mut self) -> Result<&GatewayChild> {
        let mut command = Command::new(&self.command.binary);
        if let Some(bytes) = self.file_bytes_max {
            // The limit is in blocks of 512 bytes.
            let script = format!(r#"ulimit -f {} && exec "$0" "$@""#, bytes / 512);
            command = Command::new("sh");
            command.args(["-c", &script]).arg(&self.command.binary);
        }
        if self.skips_last_checkpoint {
            command.env(NO_LAST_CHECKPOINT_VARIABLE, "1");
        }
        command
            .args([
                "serve",
                "--log",
                "warn",
                "--listen",
                &self.port.address.to_string(),
            ])
            .args(&self.command.arguments)
            .env("ONCEWIRE_PRINT_CONNECTION_STRING", "true")
            .env("ONCEWIRE_ACCESS_KEY", ACCESS_KEY)
            .envs(self.trimmed_hub.map(|hub| (TRIMMED_HUB_VARIABLE, hub)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let child = GatewayChild::spawn(&mut command, self.log.clone())
            .with_context(|| format!("cannot start {}", self.command.binary.display()))?;
        Ok(self.child.insert(child))
    }
}

impl GatewayCommand {
    /// Returns the command for a disk store in `data_dir`, with the given durability.
    pub fn on_disk(binary: &Path, data_dir: &Path, durability: &str) -> Self {
        let data_dir = data_dir.display().to_string();
        let arguments = [
            "--store",
            "disk",
            "--data-dir",
            &data_dir,
            "--durability",
            durability,
        ];
        Self {
            binary: binary.to_owned(),
            arguments: arguments.map(str::to_owned).to_vec(),
        }
    }
}

/// Allows the errors with which a gateway reports damage to what it has stored.
pub fn allow_errors_of_damage(log: &GatewayLog) {
    log.allow_error("a hub can't be started");
    log.allow_error("a hub is out of service");
    log.allow_error("a hub's log cannot be read any more");
    log.allow_error("every hub may have lost history");
}

/// Sends the signal with this name, such as `TERM`, to a process.
///
/// # Errors
/// Fails if there is no such signal or process.
pub fn send_signal(name: &str, pid: u32) -> Result<()> {
    // The shell's built-in, because a minimal system has no `kill` program.
    let status = Command::new("sh")
        .args(["-c", &format!("kill -s {name} {pid}")])
        .status()?;
    ensure!(status.success(), "cannot send {name} to process {pid}");
    Ok(())
}
