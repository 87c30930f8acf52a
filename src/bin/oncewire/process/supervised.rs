//! A gateway in a child process, as `oncewire dev` and `oncewire fixture` run it. Its parent, the
//! supervisor, survives when the gateway is killed, and can start it again.
//!
//! The two exchange lines of text over a Unix socket, which is the child's standard input. End of
//! file tells the child that the supervisor is gone, however the supervisor has ended.

use std::io::{self, BufRead as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, Command};

/// Returns the path of this executable. Call it early: the path is unavailable once the file is
/// replaced, for example by a rebuild.
pub fn program() -> Result<PathBuf> {
    std::env::current_exe().context("can't find the path of this executable")
}

/// The supervisor's handle to the gateway. Dropping it kills the gateway.
pub struct GatewayProcess {
    pub process: Child,
    socket: Lines<BufReader<tokio::net::UnixStream>>,
}

impl GatewayProcess {
    /// Runs `command`, which must open the [`SupervisorSocket`].
    pub fn start(mut command: Command) -> Result<Self> {
        let (parent_end, child_end) = UnixStream::pair()?;
        parent_end.set_nonblocking(true)?;
        let process = command
            .stdin(OwnedFd::from(child_end))
            // In a process group of its own, the child gets Ctrl-C only through the supervisor. It
            // can also clean up if the supervisor's whole group is killed.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context("can't start the gateway process")?;
        let socket = BufReader::new(tokio::net::UnixStream::from_std(parent_end)?).lines();
        Ok(Self { process, socket })
    }

    /// Sends a line to the gateway.
    pub async fn send(&mut self, line: &str) -> io::Result<()> {
        let socket = self.socket.get_mut();
        socket.write_all(format!("{line}\n").as_bytes()).await
    }

    /// Returns the gateway's next line, or `None` if the gateway has ended. Cancel safe.
    pub async fn receive(&mut self) -> Option<String> {
        self.socket.next_line().await.ok()?
    }

    /// Sends `signal` to the gateway, unless it has already exited.
    pub fn signal(&self, signal: Signal) {
        if let Some(id) = self.process.id()
            && let Some(pid) = Pid::from_raw(id.cast_signed())
        {
            let _ = kill_process(pid, signal);
        }
    }
}

/// The gateway's end of the socket to its supervisor.
pub struct SupervisorSocket(io::BufReader<UnixStream>);

impl SupervisorSocket {
    /// Opens the socket on standard input. Only one of the returned values may receive.
    ///
    /// # Errors
    /// Fails if standard input is not a connected Unix socket.
    pub fn open() -> Result<Self> {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        socket.peer_addr().context("no supervisor")?;
        Ok(Self(io::BufReader::new(socket)))
    }

    /// Sends a line to the supervisor.
    pub fn send(&self, line: &str) -> Result<()> {
        let mut socket = self.0.get_ref();
        socket
            .write_all(format!("{line}\n").as_bytes())
            .context("the supervisor is gone")
    }

    /// Blocks until the supervisor's next line. Returns `None` if the supervisor is gone.
    pub fn receive(&mut self) -> Option<String> {
        (&mut self.0).lines().next()?.ok()
    }
}
