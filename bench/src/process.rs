//! Runs the server under test as a child process, optionally pinned to a core.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process, setrlimit};
#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::endpoint::Endpoint;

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

    /// Stops the server with SIGTERM, and waits until it has exited.
    ///
    /// # Errors
    /// Fails if the server exits with an error.
    pub fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = self.child.wait()?;
        ensure!(
            status.success(),
            "the server did not stop cleanly: {status}"
        );
        Ok(())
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
    /// Chooses a path below `parent`. Does not create the directory.
    pub fn for_run(parent: &Path, benchmark: &str) -> Self {
        Self(parent.join(format!("oncewire-bench-{benchmark}-{}", std::process::id())))
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Pins the calling thread to one core. Threads and processes that it starts later inherit this.
///
/// # Errors
/// There is no such core, or this process may not use it.
pub fn pin(core: usize) -> Result<()> {
    pin_to_cores(&[core])
}

/// Like [`pin`], for several cores.
///
/// # Errors
/// This process may use none of them.
#[cfg(target_os = "linux")]
pub fn pin_to_cores(cores: &[usize]) -> Result<()> {
    let mut set = CpuSet::new();
    for &core in cores {
        ensure!(
            core < CpuSet::MAX_CPU,
            "core {core}: at most {} are supported",
            CpuSet::MAX_CPU
        );
        set.set(core);
    }
    sched_setaffinity(None, &set).with_context(|| format!("cannot use the cores {cores:?}"))
}

/// Fails, because only Linux can pin a thread to a core.
#[cfg(not(target_os = "linux"))]
pub fn pin_to_cores(cores: &[usize]) -> Result<()> {
    bail!("cannot use the cores {cores:?}: pinning needs Linux")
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
    let Some(core) = core else {
        return Ok(spawn()?);
    };
    #[cfg(target_os = "linux")]
    let own = sched_getaffinity(None)?;
    pin(core)?;
    let child = spawn();
    #[cfg(target_os = "linux")]
    sched_setaffinity(None, &own)?;
    Ok(child?)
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
