//! Runs this program as a child process, and restarts it when it is killed.
//!
//! ```text
//! supervisor --starts, forwards signals--> child process
//!            <--listen addresses--- lifeline ---end of file when the supervisor is gone-->
//! ```
//! The lifeline is a Unix socket passed as the child's standard input. The child sends its listen addresses
//! over it, and the supervisor passes them unchanged to the next child.
//!
//! Only a child killed by SIGKILL is restarted. If the child exits, the supervisor exits with the same code.
//! A child never outlives its supervisor, however the supervisor ends.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use oncewire::telemetry;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader as AsyncBufReader, Lines};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep_until};

use crate::signals::Signals;

/// Minimum interval between two starts.
const STARTS_APART: Duration = Duration::from_millis(300);
/// The supervisor gives up after this many children in a row are killed before they are ready.
const STARTS_IN_VAIN_MAX: u32 = 5;

/// Runs child processes until one exits, and returns its exit code.
///
/// `command` builds the command from the listen addresses of the last child that became ready, if any.
///
/// # Errors
/// Fails if a child cannot be started, dies of a signal other than SIGKILL, or is repeatedly killed before it
/// is ready.
pub fn supervise(command: impl Fn(&[String]) -> Command) -> Result<u8> {
    let runtime = crate::runtime::on_this_thread()?;
    runtime.block_on(async {
        let mut signals = Signals::listen().context("can't listen for signals")?;
        let mut places = Vec::new();
        let mut starts_in_vain = 0;
        loop {
            let started_at = Instant::now();
            let is_restart = !places.is_empty();
            let mut served = Served::start(command(&places))?;
            let (end, ready) = served.watch(&mut signals, is_restart).await?;
            starts_in_vain = if ready.is_some() { 0 } else { starts_in_vain + 1 };
            if !end.is_killed() || end.is_told_to {
                return end.exit_code();
            }
            if starts_in_vain == STARTS_IN_VAIN_MAX {
                bail!("the process was killed {STARTS_IN_VAIN_MAX} times before it was ready; giving up");
            }
            places = ready.unwrap_or(places);
            tokio::select! {
                () = sleep_until(started_at + STARTS_APART) => {}
                _ = signals.next() => return Ok(0),
            }
        }
    })
}

/// Returns a function that builds the child's command: this executable with the same arguments, plus
/// `--supervised` and one `--again` per listen address.
///
/// # Errors
/// Fails if the path of this executable cannot be determined.
pub fn this_program() -> Result<impl Fn(&[String]) -> Command> {
    // Look up the path now. It is unavailable once the file is replaced, for example by a rebuild.
    let program = std::env::current_exe().context("can't tell which program this is")?;
    Ok(move |places: &[String]| {
        let mut command = Command::new(&program);
        command.args(std::env::args_os().skip(1)).arg("--supervised");
        for place in places {
            command.args(["--again", place]);
        }
        command
    })
}

/// The outcome of a child process.
struct End {
    status: ExitStatus,
    /// True if a signal was forwarded to the child.
    is_told_to: bool,
}

impl End {
    fn is_killed(&self) -> bool {
        self.status.signal() == Some(Signal::KILL.as_raw())
    }

    fn exit_code(&self) -> Result<u8> {
        let forwarded = [Signal::TERM, Signal::INT].map(|signal| Some(signal.as_raw()));
        match self.status.code() {
            Some(code) => Ok(u8::try_from(code).unwrap_or(1)),
            // The forwarded signal arrived before the child had installed its handlers.
            None if self.is_told_to && forwarded.contains(&self.status.signal()) => Ok(0),
            None => bail!("the process that served has ended: {}", self.status),
        }
    }
}

/// A handle to the child process. Dropping it kills the child.
struct Served {
    process: Child,
    lifeline: Lines<AsyncBufReader<tokio::net::UnixStream>>,
}

impl Served {
    fn start(mut command: Command) -> Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let process = command
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            // Use a new process group, so that terminal signals reach the child once, via the supervisor.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context("can't start the process that serves")?;
        let lifeline = AsyncBufReader::new(tokio::net::UnixStream::from_std(ours)?).lines();
        Ok(Self { process, lifeline })
    }

    /// Forwards signals until the child ends. Also returns its listen addresses if it became ready.
    async fn watch(&mut self, signals: &mut Signals, is_restart: bool) -> Result<(End, Option<Vec<String>>)> {
        let (mut is_told_to, mut ready, mut is_silent) = (false, None, false);
        let status = loop {
            tokio::select! {
                // Read the lifeline first, so that a line sent just before the exit is not lost.
                biased;
                said = said(&mut self.lifeline), if !is_silent => {
                    is_silent = true;
                    ready = said;
                    if ready.is_some() && is_restart {
                        self.announce();
                    }
                }
                signal = signals.next() => {
                    is_told_to = true;
                    self.forward(signal);
                }
                status = self.process.wait() => break status?,
            }
        };
        Ok((End { status, is_told_to }, ready))
    }

    fn announce(&self) {
        let process = self.process.id().unwrap_or_default();
        // Standard output may be closed.
        let _ = writeln!(io::stdout(), "killed and started again: process {process}");
    }

    /// Sends `signal` to the child, unless it has already exited.
    fn forward(&self, signal: Signal) {
        let id = self.process.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        if let Some(id) = id {
            let _ = kill_process(id, signal);
        }
    }
}

/// Reads the child's listen addresses from the lifeline. Returns `None` if the child ends first.
async fn said<R: AsyncRead + Unpin>(lifeline: &mut Lines<AsyncBufReader<R>>) -> Option<Vec<String>> {
    let line = lifeline.next_line().await.ok()??;
    Some(line.split(' ').map(str::to_owned).collect())
}

/// The child's end of the lifeline socket.
pub struct Lifeline(UnixStream);

impl Lifeline {
    /// Takes the lifeline from standard input, and starts a thread that exits this process as soon as the
    /// supervisor is gone.
    ///
    /// # Errors
    /// Fails if standard input is not a connected Unix socket.
    pub fn hold() -> io::Result<Self> {
        let lifeline = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        lifeline.peer_addr()?;
        let mut held = lifeline.try_clone()?;
        std::thread::Builder::new().name("lifeline".to_owned()).spawn(move || {
            // The supervisor never writes, so this returns only when its end is closed.
            let _ = held.read(&mut [0]);
            tracing::error!("the supervisor is gone");
            telemetry::finish();
            std::process::exit(1);
        })?;
        Ok(Self(lifeline))
    }

    /// Sends this process's listen addresses to the supervisor.
    ///
    /// # Errors
    /// Fails if the supervisor is gone.
    pub fn ready(&self, places: &[String]) -> io::Result<()> {
        (&self.0).write_all(format!("{}\n", places.join(" ")).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Supervises a shell script. Returns the result, and one line for each time the script was started.
    fn supervise_script(script: &str) -> (Result<u8>, Vec<String>) {
        let directory = tempfile::tempdir().unwrap();
        let starts = directory.path().join("starts");
        let result = supervise(|places| {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("echo \"start $*\" >> \"$0\"; {script}")]).arg(&starts).args(places);
            command
        });
        let starts = std::fs::read_to_string(&starts).unwrap();
        (result, starts.lines().map(str::to_owned).collect())
    }

    #[test]
    fn a_process_that_ends_by_itself_is_not_started_again_and_its_code_counts() {
        for code in [0, 1, 2, 77] {
            let (result, starts) = supervise_script(&format!("exit {code}"));
            assert_eq!((result.unwrap(), starts.len()), (code, 1));
        }
        let (result, starts) = supervise_script("kill -TERM $$");
        assert!(result.unwrap_err().to_string().contains("signal"));
        assert_eq!(starts.len(), 1);
    }

    #[test]
    fn one_that_is_killed_is_started_again_where_it_served_before() {
        let script = "if [ \"$(wc -l < \"$0\")\" -lt 3 ]; then echo 'a=1 b=2' >&0; kill -KILL $$; fi; exit 7";
        let (result, starts) = supervise_script(script);
        assert_eq!(result.unwrap(), 7);
        assert_eq!(starts, ["start ", "start a=1 b=2", "start a=1 b=2"]);
    }

    #[test]
    fn one_that_is_always_killed_before_it_serves_is_given_up() {
        let (result, starts) = supervise_script("kill -KILL $$");
        assert!(result.unwrap_err().to_string().contains("giving up"));
        assert_eq!(starts.len(), STARTS_IN_VAIN_MAX as usize);
        // With one failed start fewer, the supervisor keeps going.
        let killed = STARTS_IN_VAIN_MAX - 1;
        let script = format!("if [ \"$(wc -l < \"$0\")\" -le {killed} ]; then kill -KILL $$; fi; exit 3");
        let (result, starts) = supervise_script(&script);
        assert_eq!((result.unwrap(), starts.len()), (3, STARTS_IN_VAIN_MAX as usize));
    }
}
