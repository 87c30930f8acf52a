//! A temporary data directory, with its gateway, its `log` commands and its power supply.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use memchr::memmem;
use oncewire_harness::gateway::GatewayLog;
use oncewire_harness::hang_timeout;
use oncewire_harness::nats::Port;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::snapshot::{Snapshot, meta_file, seal};
use crate::gateway::{Gateway, GatewayCommand, send_signal};
use crate::rest::{RETRY_PAUSE, Request, get, health};
use crate::storage::{copy_directory, files};

/// Only a hang reaches this.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);
/// The limit on a file's size while segments are sealed. It is just below the largest message.
const SEALING_FILE_BYTES: usize = 1_000_000;
/// In `meta`, this precedes the kernel's boot id.
const BOOT_ID_KEY: &[u8] = br#""boot_id":""#;
/// The pause between two looks at the files that a command changes.
const WATCH_PAUSE: Duration = Duration::from_millis(3);

/// A data directory that is deleted on drop. All methods fail if a process or a file does not behave as described.
pub struct Site {
    /// Declared first, so that the process ends before its files are deleted.
    gateway: Option<Gateway>,
    log: GatewayLog,
    binary: PathBuf,
    admin_port: Port,
    directory: TempDir,
    /// The files as the last start left them.
    at_start: Option<Snapshot>,
    /// True if a stop leaves records after the checkpoint, as a crash does. Damage to those costs the most.
    skips_last_checkpoint: bool,
}

/// What an `oncewire log` command did.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code.
    pub code: i32,
    /// The standard output, followed by the standard error.
    pub text: String,
}

impl CommandOutput {
    /// Returns true if the output of `log repair` has this verdict on a hub, such as `repaired`.
    pub fn says(&self, hub: &str, verdict: &str) -> bool {
        let start = format!("hub {hub}: {verdict}");
        self.text.lines().any(|line| line.starts_with(&start))
    }
}

#[allow(clippy::missing_errors_doc, reason = "the type describes the errors")]
impl Site {
    /// Creates a site without data, whose gateways get this configuration file.
    pub fn new(binary: &Path, configuration: &str) -> Result<Self> {
        // `/tmp` may be in memory, where a sync is so quick that hubs never share one through the journal.
        let parent = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
        let directory = TempDir::with_prefix_in("oncewire-damage-", parent)?;
        let site = Self {
            gateway: None,
            log: GatewayLog::at(&directory.path().join("log"))?,
            binary: binary.to_owned(),
            admin_port: Port::free()?,
            directory,
            at_start: None,
            skips_last_checkpoint: true,
        };
        fs::write(site.path("oncewire.toml"), configuration)?;
        Ok(site)
    }

    /// Returns a site with a copy of the data and the configuration.
    pub fn copy(&self) -> Result<Self> {
        let configuration = fs::read_to_string(self.path("oncewire.toml"))?;
        let copy = Self::new(&self.binary, &configuration)?;
        copy_directory(&self.data(), &copy.data())?;
        Ok(copy)
    }

    /// Lets later gateways write a checkpoint when they stop, as they do outside of tests.
    pub fn allow_last_checkpoint(&mut self) {
        self.skips_last_checkpoint = false;
    }

    /// Returns the data directory.
    pub fn data(&self) -> PathBuf {
        self.path("data")
    }

    /// Returns a path beside the data directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Reads the data directory.
    pub fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot::take(&self.data())?)
    }

    /// Returns all that the gateways have logged at the level of warnings, and that the commands have printed.
    pub fn log(&self) -> &GatewayLog {
        &self.log
    }

    /// Starts the gateway, and waits until its hubs have loaded.
    pub async fn start(&mut self) -> Result<SocketAddr> {
        self.launch(None, None).await
    }

    /// Like [`Site::start`], but `hub` writes a checkpoint after every few records.
    pub async fn start_checkpointing(&mut self, hub: &'static str) -> Result<SocketAddr> {
        self.launch(Some(hub), None).await
    }

    /// Returns the exit code of a gateway whose start has failed.
    pub async fn exit_code(&mut self) -> Result<Option<i32>> {
        self.gateway()?.exit_code().await
    }

    /// Returns the status and the body of the admin listener's health check.
    pub async fn health(&self) -> Result<(u16, String)> {
        let address = self.admin_port.address;
        health(address).await.context("health does not answer")
    }

    /// Returns the value of a metric, summed over its labels.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let metrics = get(self.admin_port.address, "/metrics").await;
        let mut sum = 0.0;
        for line in metrics.context("no metrics")?.lines() {
            if line.split([' ', '{']).next() == Some(name) {
                sum += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
            }
        }
        Ok(sum)
    }

    /// Sends a signal to the gateway, such as `STOP`.
    pub fn signal(&mut self, name: &str) -> Result<()> {
        let id = self.gateway()?.process_id().context("no process")?;
        send_signal(name, id)
    }

    /// Stops the gateway with SIGTERM.
    pub async fn stop(&mut self) -> Result<()> {
        self.gateway()?.stop().await
    }

    /// Starts and stops the gateway, and has it begin a new segment in `hub`.
    ///
    /// A segment is full only at 128 MiB. But the store also seals one that can't grow, so this sends a message
    /// that exceeds the process's limit on the size of files. That message is refused.
    pub async fn seal_segment(&mut self, hub: &str) -> Result<()> {
        let address = self.launch(None, Some(SEALING_FILE_BYTES)).await?;
        let newest = self.snapshot()?.segments(hub).pop();
        let request = Request::new("POST", hub, "groups/nobody/:send");
        let request = request.body("text/plain", "x".repeat(SEALING_FILE_BYTES));
        let response = request.attempt(address).await;
        self.stop().await?;
        let is_sealed = self.snapshot()?.segments(hub).pop() != newest;
        ensure!(is_sealed, "{hub} has no new segment after {response:?}");
        Ok(())
    }

    /// Kills the gateway with SIGKILL.
    pub async fn kill(&mut self) -> Result<()> {
        self.gateway()?.kill().await
    }

    /// Leaves only what a killed gateway had synced, as seen by a kernel that has booted since.
    ///
    /// The batches that only the journal has made durable become zeros in their segments. The high-water marks,
    /// which are never synced, go back to the start. The boot id in each `meta` is changed, because the kernel's
    /// own can't be. No request may have been in progress, and `hubs` must be all hubs.
    pub fn cut_power(&self, hubs: &[&str]) -> Result<()> {
        let snapshot = self.snapshot()?;
        let at_start = self.at_start.as_ref().context("no start")?;
        for mark in at_start.files_in("high-water") {
            fs::write(self.data().join(&mark), at_start.bytes(&mark))?;
        }
        for hub in hubs {
            if let Some(first) = snapshot.unsynced_batches(hub).first() {
                let mut bytes = snapshot.bytes(&first.file).to_vec();
                bytes[first.bytes.start..].fill(0);
                fs::write(self.data().join(&first.file), bytes)?;
            }
            let meta = with_other_boot_id(&snapshot, hub)?;
            fs::write(self.data().join(meta_file(hub)), meta)?;
        }
        self.note("# the power is cut")
    }

    /// Runs `oncewire log` with these arguments on the data directory.
    pub async fn run(&self, arguments: &[&str]) -> Result<CommandOutput> {
        let output = timeout(hang_timeout(TIMEOUT), self.command(arguments)?.output()).await;
        let output = output.with_context(|| format!("log {arguments:?} hangs"))??;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        self.note(&format!("{text}# {}", output.status))?;
        let code = output.status.code().context("a signal ended a command")?;
        Ok(CommandOutput { code, text })
    }

    /// Runs `log backup` to a new directory. Also returns a site with the copy as its data.
    pub async fn back_up(&self) -> Result<(CommandOutput, Self)> {
        let configuration = fs::read_to_string(self.path("oncewire.toml"))?;
        let copy = Self::new(&self.binary, &configuration)?;
        let target = copy.data().display().to_string();
        Ok((self.run(&["backup", "--to", &target]).await?, copy))
    }

    /// Runs `oncewire log`, and kills it when the files have been seen to change `changes` times. Returns false if
    /// it ended before that.
    pub async fn run_and_kill(&self, arguments: &[&str], changes: u32) -> Result<bool> {
        let mut seen = self.file_times();
        let mut command = self.command(arguments)?;
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let mut remaining = changes;
        while remaining > 0 && child.try_wait()?.is_none() {
            sleep(WATCH_PAUSE).await;
            let current = self.file_times();
            remaining -= u32::from(current != seen);
            seen = current;
        }
        if child.try_wait()?.is_none() {
            child.start_kill()?;
        }
        let status = child.wait().await?;
        self.note(&format!("# {status}"))?;
        Ok(status.signal().is_some())
    }

    /// Adds a line to the log. It starts with `$` for a command, and otherwise with `#`.
    pub fn note(&self, line: &str) -> Result<()> {
        Ok(self.log.append(&format!("{line}\n"))?)
    }

    async fn launch(
        &mut self,
        checkpointed_hub: Option<&'static str>,
        file_bytes_max: Option<usize>,
    ) -> Result<SocketAddr> {
        self.note("$ oncewire serve")?;
        let mut command = GatewayCommand::on_disk(&self.binary, &self.data(), "sync");
        let configuration = format!("--config={}", self.path("oncewire.toml").display());
        let admin_listen = format!("--admin-listen={}", self.admin_port.address);
        command.arguments.extend([configuration, admin_listen]);
        let gateway = Gateway::new(command, self.log.clone(), checkpointed_hub)?;
        let gateway = self.gateway.insert(gateway);
        gateway.file_bytes_max = file_bytes_max;
        gateway.skips_last_checkpoint = self.skips_last_checkpoint;
        gateway.restart().await?;
        let address = gateway.address();
        let loaded = async {
            while self.health().await?.1.contains("starting") {
                sleep(RETRY_PAUSE).await;
            }
            anyhow::Ok(())
        };
        let loaded = timeout(hang_timeout(TIMEOUT), loaded).await;
        loaded.context("the hubs do not load")??;
        self.at_start = Some(self.snapshot()?);
        Ok(address)
    }

    fn gateway(&mut self) -> Result<&mut Gateway> {
        self.gateway.as_mut().context("no gateway was started")
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        self.note(&format!("$ oncewire log {}", arguments.join(" ")))?;
        let mut command = Command::new(&self.binary);
        command.arg("log").args(arguments);
        command.arg("--data-dir").arg(self.data());
        command.stdin(Stdio::null()).kill_on_drop(true);
        Ok(command)
    }

    /// Returns each file with its length and the time of its last change. A file may vanish meanwhile.
    fn file_times(&self) -> Vec<(PathBuf, u64, Option<SystemTime>)> {
        let mut times = Vec::new();
        for file in files(&self.data()).unwrap_or_default() {
            if let Ok(metadata) = fs::metadata(self.data().join(&file)) {
                times.push((file, metadata.len(), metadata.modified().ok()));
            }
        }
        times
    }
}

/// Returns a hub's `meta` as a kernel with another boot id would have written it.
fn with_other_boot_id(snapshot: &Snapshot, hub: &str) -> Result<Vec<u8>> {
    let file = meta_file(hub);
    let mut bytes = snapshot.bytes(&file).to_vec();
    for frame in snapshot.frames(&file) {
        let frame = &mut bytes[frame.bytes];
        if let Some(key) = memmem::find(frame, BOOT_ID_KEY) {
            // No boot id has this letter.
            frame[key + BOOT_ID_KEY.len()] = b'x';
            seal(frame);
        }
    }
    ensure!(bytes != snapshot.bytes(&file), "{hub} has no boot id");
    Ok(bytes)
}
