//! The supervisor of `oncewire dev`. It runs the gateway in a child process, and starts a new child when that
//! one is killed.
//!
//! The supervisor forwards the *stop signals*, SIGTERM and SIGINT, to the child. The two are connected by a
//! Unix socket passed as the child's standard input. Once the child is *ready* to serve clients, it sends its
//! listen addresses over the socket. The supervisor passes them to the next child, so that a restart keeps
//! the same ports. End of file on the socket tells the child that the supervisor is gone.
//!
//! A child is restarted only if SIGKILL ended it and no stop was requested. If the child exits by itself, the
//! supervisor exits with the same code. A child exits as soon as its supervisor is gone, however the
//! supervisor ends.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use oncewire::telemetry;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep_until};

use crate::process::block_on;
use crate::process::signals::StopSignals;

/// Minimum interval between the starts of two child processes.
const START_INTERVAL_MIN: Duration = Duration::from_millis(300);
/// The supervisor gives up after this many children in a row are killed before they are ready.
const FAILED_STARTS_MAX: u32 = 5;

/// Runs the gateway in a child process, and returns the exit code for the supervisor. What happens when a
/// child ends depends on the cause:
///
/// - It exits with a code: returns that code.
/// - SIGKILL ends it, and no stop signal has been forwarded to it: starts a new child. If a stop signal
///   arrives before that start, returns 0.
/// - A forwarded stop signal ends it, because it has not installed its signal handlers yet: returns 0.
/// - A signal ends it in any other case: fails.
///
/// `build_command` builds each child's command. Its argument is the listen addresses of the last child that
/// became ready, and is empty until one has.
///
/// # Errors
/// Besides the last case above, fails if a child cannot be started, or if `FAILED_STARTS_MAX` children in a
/// row are killed before they are ready.
pub fn supervise(build_command: impl Fn(&[String]) -> Command) -> Result<u8> {
    block_on(async {
        let mut signals = StopSignals::listen().context("can't listen for signals")?;
        let mut addresses = Vec::new();
        let mut failed_starts = 0;
        loop {
            let started_at = Instant::now();
            let is_restart = !addresses.is_empty();
            let mut child = ChildProcess::start(build_command(&addresses))?;
            let (exit, ready_addresses) = child.wait(&mut signals, is_restart).await?;
            failed_starts = if ready_addresses.is_some() {
                0
            } else {
                failed_starts + 1
            };
            if !exit.is_killed() || exit.is_signal_forwarded {
                return exit.exit_code();
            }
            if failed_starts == FAILED_STARTS_MAX {
                bail!(
                    "the gateway was killed {FAILED_STARTS_MAX} times before it was ready; giving up"
                );
            }
            addresses = ready_addresses.unwrap_or(addresses);
            tokio::select! {
                () = sleep_until(started_at + START_INTERVAL_MIN) => {}
                _ = signals.next() => return Ok(0),
            }
        }
    })
}

/// Returns a function that builds the child's command: this executable with the same arguments, plus
/// `--supervised` and one `--previous-listener` per listen address.
///
/// # Errors
/// Fails if the path of this executable cannot be determined.
pub fn child_command_builder() -> Result<impl Fn(&[String]) -> Command> {
    // Look up the path now. It is unavailable once the file is replaced, for example by a rebuild.
    let program = std::env::current_exe().context("can't find the path of this executable")?;
    Ok(move |addresses: &[String]| {
        let mut command = Command::new(&program);
        command
            .args(std::env::args_os().skip(1))
            .arg("--supervised");
        for address in addresses {
            command.args(["--previous-listener", address]);
        }
        command
    })
}

/// The outcome of a child process.
struct ChildExit {
    status: ExitStatus,
    /// True if a stop signal (SIGTERM or SIGINT) was forwarded to the child.
    is_signal_forwarded: bool,
}

impl ChildExit {
    fn is_killed(&self) -> bool {
        self.status.signal() == Some(Signal::KILL.as_raw())
    }

    /// Returns the exit code for the supervisor. Fails if the child died of a signal, other than a forwarded
    /// stop signal.
    fn exit_code(&self) -> Result<u8> {
        let stop_signals = [Signal::TERM, Signal::INT].map(|signal| Some(signal.as_raw()));
        match self.status.code() {
            Some(code) => Ok(u8::try_from(code).unwrap_or(1)),
            // The forwarded signal arrived before the child had installed its handlers.
            None if self.is_signal_forwarded && stop_signals.contains(&self.status.signal()) => {
                Ok(0)
            }
            None => bail!("the gateway process ended: {}", self.status),
        }
    }
}

/// A handle to the child process. Dropping it kills the child.
struct ChildProcess {
    process: Child,
    socket: Lines<BufReader<tokio::net::UnixStream>>,
}

impl ChildProcess {
    fn start(mut command: Command) -> Result<Self> {
        let (parent_end, child_end) = UnixStream::pair()?;
        parent_end.set_nonblocking(true)?;
        let process = command
            .stdin(Stdio::from(OwnedFd::from(child_end)))
            // Use a new process group, so that Ctrl-C reaches the child only through the supervisor, and not
            // a second time from the terminal.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context("can't start the gateway process")?;
        let socket = BufReader::new(tokio::net::UnixStream::from_std(parent_end)?).lines();
        Ok(Self { process, socket })
    }

    /// Forwards signals until the child ends. Returns its outcome, and its listen addresses if it became
    /// ready. With `is_restart`, prints a notice once the child is ready.
    async fn wait(
        &mut self,
        signals: &mut StopSignals,
        is_restart: bool,
    ) -> Result<(ChildExit, Option<Vec<String>>)> {
        let mut is_signal_forwarded = false;
        let mut ready_addresses = None;
        let mut is_socket_read = false;
        let status = loop {
            tokio::select! {
                // Read the socket first, so that a line sent just before the exit is not lost.
                biased;
                line = self.socket.next_line(), if !is_socket_read => {
                    is_socket_read = true;
                    ready_addresses = line.ok().flatten().map(|line| line.split(' ').map(str::to_owned).collect());
                    if ready_addresses.is_some() && is_restart {
                        self.print_restart_notice();
                    }
                }
                signal = signals.next() => {
                    is_signal_forwarded = true;
                    self.forward_signal(signal);
                }
                status = self.process.wait() => break status?,
            }
        };
        Ok((
            ChildExit {
                status,
                is_signal_forwarded,
            },
            ready_addresses,
        ))
    }

    fn print_restart_notice(&self) {
        let pid = self.process.id().unwrap_or_default();
        // Ignore errors, because standard output may be closed.
        let _ = writeln!(io::stdout(), "gateway restarted: process {pid}");
    }

    /// Sends `signal` to the child, unless it has already exited.
    fn forward_signal(&self, signal: Signal) {
        if let Some(pid) = self
            .process
            .id()
            .and_then(|id| Pid::from_raw(id.try_into().ok()?))
        {
            let _ = kill_process(pid, signal);
        }
    }
}

/// The child's end of the socket to its supervisor.
pub struct SupervisorSocket(UnixStream);

impl SupervisorSocket {
    /// Takes the socket from standard input, and starts a thread that exits this process as soon as the
    /// supervisor is gone.
    ///
    /// # Errors
    /// Fails if standard input is not a connected Unix socket.
    pub fn from_stdin() -> io::Result<Self> {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        socket.peer_addr()?;
        let mut reader = socket.try_clone()?;
        std::thread::Builder::new()
            .name("supervisor".to_owned())
            .spawn(move || {
                // The supervisor never writes, so this returns only when its end is closed.
                let _ = reader.read(&mut [0]);
                tracing::error!("the supervisor is gone");
                telemetry::shutdown();
                std::process::exit(1);
            })?;
        Ok(Self(socket))
    }

    /// Tells the supervisor that this process is ready, by sending its listen addresses. Each has the form
    /// `NAME=ADDRESS:PORT`.
    ///
    /// # Errors
    /// Fails if the supervisor is gone.
    pub fn send_ready(&self, addresses: &[String]) -> io::Result<()> {
        (&self.0).write_all(format!("{}\n", addresses.join(" ")).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Supervises a shell script. Returns the result, and one line for each time the script was started.
    fn supervise_script(script: &str) -> (Result<u8>, Vec<String>) {
        let directory = tempfile::tempdir().unwrap();
        let starts = directory.path().join("starts");
        let result = supervise(|addresses| {
            let mut command = Command::new("sh");
            command
                .args(["-c", &format!("echo \"start $*\" >> \"$0\"; {script}")])
                .arg(&starts)
                .args(addresses);
            command
        });
        let starts = std::fs::read_to_string(&starts).unwrap();
        (result, starts.lines().map(str::to_owned).collect())
    }

    #[test]
    fn a_child_that_exits_is_not_restarted_and_its_exit_code_is_returned() {
        for code in [0, 1, 2, 77] {
            let (result, starts) = supervise_script(&format!("exit {code}"));
            assert_eq!((result.unwrap(), starts.len()), (code, 1));
        }
        let (result, starts) = supervise_script("kill -TERM $$");
        assert!(result.unwrap_err().to_string().contains("signal"));
        assert_eq!(starts.len(), 1);
    }

    #[test]
    fn a_killed_child_is_restarted_on_the_same_addresses() {
        let script = "if [ \"$(wc -l < \"$0\")\" -lt 3 ]; then echo 'a=1 b=2' >&0; kill -KILL $$; fi; exit 7";
        let (result, starts) = supervise_script(script);
        assert_eq!(result.unwrap(), 7);
        assert_eq!(starts, ["start ", "start a=1 b=2", "start a=1 b=2"]);
    }

    #[test]
    fn the_supervisor_gives_up_on_a_child_that_is_always_killed_before_it_is_ready() {
        let (result, starts) = supervise_script("kill -KILL $$");
        assert!(result.unwrap_err().to_string().contains("giving up"));
        assert_eq!(starts.len(), FAILED_STARTS_MAX as usize);
        // With one failed start fewer, the supervisor keeps going.
        let kill_count = FAILED_STARTS_MAX - 1;
        let script = format!(
            "if [ \"$(wc -l < \"$0\")\" -le {kill_count} ]; then kill -KILL $$; fi; exit 3"
        );
        let (result, starts) = supervise_script(&script);
        assert_eq!(
            (result.unwrap(), starts.len()),
            (3, FAILED_STARTS_MAX as usize)
        );
    }
}
