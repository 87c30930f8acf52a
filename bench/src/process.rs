//! Runs the server under test as a child process, optionally pinned to a core.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use oncewire_harness::nats::Nats;
use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process, setrlimit};
#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity, set_current_timer_slack};

use crate::endpoint::Endpoint;
use crate::generator::Subject;

/// Key of the servers that are started here; they listen on loopback only, for as long as they are measured.
pub const ACCESS_KEY: &str = "oncewire-bench-key-that-guards-nothing";
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// A program to measure.
#[derive(Clone, Debug)]
pub enum Server {
    /// This program's own `baseline`.
    Baseline,
    /// The gateway's binary, with further arguments for its `serve`.
    Gateway {
        binary: PathBuf,
        arguments: Vec<String>,
    },
}

/// A gateway's durable store.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Store {
    Disk,
    Nats,
}

/// A server that is ready. Dropping it kills the process.
pub struct RunningServer {
    child: Child,
    /// The server's address and access key.
    pub endpoint: Endpoint,
}

impl Server {
    /// Starts the server on a free port, pinned to `core` if one is given, and waits until it says that it is ready.
    ///
    /// # Errors
    /// Fails if it can't be started, exits early, or prints no connection string within 30 seconds.
    pub fn start(&self, core: Option<usize>) -> Result<RunningServer> {
        self.start_limited(core, None)
    }

    /// Like [`Server::start`], with a hard limit on a gateway's open files.
    ///
    /// # Errors
    /// See [`Server::start`].
    pub fn start_limited(
        &self,
        core: Option<usize>,
        descriptors_max: Option<u32>,
    ) -> Result<RunningServer> {
        let mut command = match self {
            Self::Baseline => {
                let mut command = Command::new(std::env::current_exe()?);
                command.arg("baseline");
                command
            }
            Self::Gateway { binary, arguments } => {
                let mut command = Command::new(binary);
                if let Some(max) = descriptors_max {
                    command = Command::new("sh");
                    command
                        .args(["-c", &format!(r#"ulimit -n {max} && exec "$0" "$@""#)])
                        .arg(binary);
                }
                // A `--store` argument overrides this default.
                command
                    .arg("serve")
                    .args(arguments)
                    .env("ONCEWIRE_STORE", "memory");
                command.env("ONCEWIRE_PRINT_CONNECTION_STRING", "true");
                command
            }
        };
        command.args(["--listen", "127.0.0.1:0", "--access-key", ACCESS_KEY]);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child =
            spawn_on(core, || command.spawn()).with_context(|| format!("cannot start {self:?}"))?;
        let stdout = child.stdout.take();
        // From here on an error drops the handle, which ends the process.
        let endpoint = "Endpoint=http://0.0.0.0:0;AccessKey=;".parse()?;
        let mut running = RunningServer { child, endpoint };
        running.endpoint = await_ready(stdout.context("the child has no standard output")?)
            .with_context(|| format!("{self:?} did not become ready"))?;
        Ok(running)
    }
}

impl RunningServer {
    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGTERM, and waits until the process has ended.
    ///
    /// # Errors
    /// Fails unless the process exits with 0.
    pub fn stop(&mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = self.child.wait()?;
        anyhow::ensure!(status.success(), "the server ended with {status}");
        Ok(())
    }

    /// Returns the server as the subject of a load.
    pub fn subject(&self) -> Subject {
        Subject {
            endpoint: self.endpoint.clone(),
            pids: vec![self.pid()],
        }
    }
}

impl Drop for RunningServer {
    fn drop(&mut self) {
        // Both fail only if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A temporary directory that is removed on drop.
pub struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    /// Creates the directory below `parent`.
    pub fn create(parent: &Path, benchmark: &str) -> Result<Self> {
        let path = parent.join(format!("oncewire-bench-{benchmark}-{}", std::process::id()));
        fs::create_dir_all(&path).with_context(|| path.display().to_string())?;
        Ok(Self(path))
    }

    /// Writes a gateway's configuration file, and returns the argument that names it.
    pub fn configure(&self, settings: &str) -> Result<String> {
        let file = self.0.join("oncewire.toml");
        fs::write(&file, settings)?;
        Ok(format!("--config={}", file.display()))
    }

    /// Returns the arguments of a gateway whose disk store is in this directory.
    pub fn disk_arguments(&self) -> Vec<String> {
        let data = format!("--data-dir={}", self.0.join("data").display());
        vec!["--store=disk".to_owned(), data]
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Returns the arguments of gateway number `index` of a cluster. The gateways are spread over the NATS servers.
pub fn nats_arguments(nats: &Nats, prefix: &str, index: usize) -> Vec<String> {
    let urls = nats.urls();
    vec![
        "--store=nats".to_owned(),
        format!("--node-name=gw-{index}"),
        format!("--nats-prefix={prefix}"),
        format!("--nats-url={}", urls[index % urls.len()]),
        format!("--nats-monitor-url={}", nats.monitor_urls().join(",")),
    ]
}

/// Pins the calling thread to one core. Threads and processes that it starts later inherit this.
///
/// # Errors
/// There is no such core, or this process may not use it.
#[cfg(target_os = "linux")]
pub fn pin(core: usize) -> Result<()> {
    anyhow::ensure!(core < CpuSet::MAX_CPU, "there is no core {core}");
    let mut set = CpuSet::new();
    set.set(core);
    sched_setaffinity(None, &set).with_context(|| format!("cannot use core {core}"))
}

/// Fails, because only Linux can pin a thread to a core.
#[cfg(not(target_os = "linux"))]
pub fn pin(core: usize) -> Result<()> {
    bail!("cannot use core {core}: pinning needs Linux")
}

/// Raises the limit on open files to at least `count`, for this process and its future children.
///
/// # Errors
/// The hard limit is lower, and this process may not raise it.
pub fn allow_descriptors(count: u64) -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= count) {
        return Ok(());
    }
    limit.current = Some(count);
    limit.maximum = limit.maximum.map(|maximum| maximum.max(count));
    setrlimit(Resource::Nofile, limit)
        .with_context(|| format!("cannot have {count} open files: raise `ulimit -Hn`"))
}

/// Calls `spawn` on `core`. A child inherits its parent thread's affinity, so that is changed briefly.
///
/// # Errors
/// Fails if the core can't be used, or if `spawn` fails.
pub fn spawn_on<T>(core: Option<usize>, spawn: impl FnOnce() -> std::io::Result<T>) -> Result<T> {
    run_on(core, || Ok(spawn()?))
}

/// Moves the calling thread to `core`, if one is given, for as long as `work` runs.
///
/// # Errors
/// Fails if the core can't be used, or if `work` fails.
pub fn run_on<T>(core: Option<usize>, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let Some(core) = core else {
        return work();
    };
    #[cfg(target_os = "linux")]
    let own = sched_getaffinity(None)?;
    pin(core)?;
    let result = work();
    #[cfg(target_os = "linux")]
    sched_setaffinity(None, &own)?;
    result
}

/// Runs `work` without timer slack. By default, Linux lets each sleep last up to 50 µs longer than was asked.
/// `work` should start no server, because a child inherits the setting.
///
/// # Errors
/// Fails if `work` does.
pub fn without_timer_slack<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    #[cfg(target_os = "linux")]
    set_current_timer_slack(Some(std::num::NonZeroU64::MIN))?;
    let result = work();
    #[cfg(target_os = "linux")]
    set_current_timer_slack(None)?;
    result
}

/// Waits for the connection string on standard output. Later output is discarded, so the server never blocks.
fn await_ready(stdout: ChildStdout) -> Result<Endpoint> {
    let (ready, found) = mpsc::sync_channel(1);
    thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            if line.contains("connection string:") {
                // Fails only if the caller no longer waits.
                let _ = ready.try_send(line);
            }
        }
    });
    match found.recv_timeout(READY_TIMEOUT) {
        Ok(line) => line.parse(),
        Err(mpsc::RecvTimeoutError::Disconnected) => {
            bail!("it closed its standard output or ended")
        }
        Err(mpsc::RecvTimeoutError::Timeout) => {
            bail!("it printed no connection string within {READY_TIMEOUT:?}")
        }
    }
}
