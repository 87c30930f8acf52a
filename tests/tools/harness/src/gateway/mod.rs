//! Gateway processes that fail their test if they panic, or log an ERROR that the test has not allowed.
//!
//! Every launcher of the tests and of the soak starts its process as a [`GatewayChild`].

mod log;

pub use log::{GatewayLog, LogFaults};

use std::io::{self, BufRead as _, BufReader, PipeReader};
use std::process::{ChildStdin, Command, ExitStatus};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use crate::hang_timeout;
use crate::nats::Process;

/// Only a hang reaches this, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The pause between two looks at a process.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// What the gateway of `oncewire dev` logs when its supervisor is killed.
const SUPERVISOR_GONE: &str = "the supervisor is gone";

/// An `oncewire` process whose standard error goes to a [`GatewayLog`].
///
/// It is killed on drop, and when this process dies. Each wait fails with `TimedOut` after the [`hang_timeout`].
pub struct GatewayChild {
    /// Declared before the log, so that the process has ended when the log is checked.
    process: Process,
    id: u32,
    has_ended: bool,
    lines: Mutex<Receiver<String>>,
    log: GatewayLog,
}

impl GatewayChild {
    /// Spawns `command`. To read its lines, the caller sets its standard output to `Stdio::piped()`.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn spawn(command: &mut Command, log: GatewayLog) -> io::Result<Self> {
        command.stderr(log.writer()?);
        Self::start(command, log)
    }

    /// Like [`GatewayChild::spawn`], but standard error is the returned pipe, which stalls if nobody reads it.
    /// The caller appends what it reads to the log.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn spawn_with_log_pipe(mut command: Command) -> io::Result<(Self, PipeReader)> {
        let (reader, writer) = io::pipe()?;
        command.stderr(writer);
        let child = Self::start(&mut command, GatewayLog::temporary()?)?;
        Ok((child, reader))
    }

    fn start(command: &mut Command, log: GatewayLog) -> io::Result<Self> {
        let mut process = Process::start(command)?;
        let (sender, lines) = mpsc::channel();
        if let Some(stdout) = process.child().stdout.take() {
            std::thread::spawn(move || {
                for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                    // This fails only after the `GatewayChild` was dropped.
                    let _ = sender.send(line);
                }
            });
        }
        Ok(Self {
            id: process.child().id(),
            has_ended: false,
            process,
            lines: Mutex::new(lines),
            log,
        })
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Returns true once a wait or a kill has seen the process end. Its id may then belong to another process.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the log.
    pub fn log(&self) -> &GatewayLog {
        &self.log
    }

    /// Takes the standard input, if the command has made it a pipe.
    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.process.child().stdin.take()
    }

    /// Returns the next line of standard output, or `None` once that is closed.
    ///
    /// # Errors
    /// No line comes in time.
    pub async fn line(&self) -> io::Result<Option<String>> {
        let deadline = Deadline::new("a line of output");
        loop {
            let received = self.lines.lock().recv_timeout(Duration::ZERO);
            match received {
                Ok(line) => return Ok(Some(line)),
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
                Err(RecvTimeoutError::Timeout) => deadline.check()?,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`GatewayChild::line`], but blocks the thread.
    ///
    /// # Errors
    /// No line comes in time.
    pub fn blocking_line(&self) -> io::Result<Option<String>> {
        match self.lines.lock().recv_timeout(hang_timeout(TIMEOUT)) {
            Ok(line) => Ok(Some(line)),
            Err(RecvTimeoutError::Disconnected) => Ok(None),
            Err(RecvTimeoutError::Timeout) => Err(timed_out("a line of output")),
        }
    }

    /// Returns the rest of standard output, once every process that shares it has closed it.
    ///
    /// # Errors
    /// It is not closed in time.
    pub async fn remaining_output(&self) -> io::Result<String> {
        let mut output = String::new();
        while let Some(line) = self.line().await? {
            output += &line;
            output.push('\n');
        }
        Ok(output)
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// The process is gone.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = Pid::from_raw(self.id.cast_signed()).ok_or(io::ErrorKind::NotFound)?;
        Ok(kill_process(pid, signal)?)
    }

    /// Kills the process with SIGKILL if it runs, and waits until it is gone.
    ///
    /// # Errors
    /// The operating system refuses.
    pub fn kill(&mut self) -> io::Result<()> {
        self.process.child().kill()?;
        self.process.child().wait()?;
        self.has_ended = true;
        Ok(())
    }

    /// Returns the exit status, or `None` while the process runs.
    ///
    /// # Errors
    /// The operating system refuses.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.process.child().try_wait()?;
        self.has_ended = status.is_some();
        Ok(status)
    }

    /// Waits until the process ends.
    ///
    /// # Errors
    /// It does not end in time.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let deadline = Deadline::new("the end of the process");
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            deadline.check()?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`GatewayChild::wait`], but blocks the thread.
    ///
    /// # Errors
    /// It does not end in time.
    pub fn blocking_wait(&mut self) -> io::Result<ExitStatus> {
        let deadline = Deadline::new("the end of the process");
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            deadline.check()?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends SIGTERM, and waits until the process ends.
    ///
    /// # Errors
    /// It has ended before, or does not exit with code 0 in time.
    pub async fn stop(&mut self) -> io::Result<()> {
        if let Some(status) = self.try_wait()? {
            let text = format!("the gateway has ended by itself, with {status}");
            return Err(io::Error::other(text));
        }
        self.signal(Signal::TERM)?;
        let status = self.wait().await?;
        if !status.success() {
            return Err(io::Error::other(format!("the gateway ended with {status}")));
        }
        Ok(())
    }
}

impl Drop for GatewayChild {
    fn drop(&mut self) {
        // The process is about to be killed. If it is the supervisor of `oncewire dev`, its gateway logs this ERROR.
        if matches!(self.try_wait(), Ok(None)) {
            self.log.allow_error(SUPERVISOR_GONE);
        }
    }
}

/// The time at which a wait counts as a hang.
struct Deadline {
    awaited: &'static str,
    time: Instant,
}

impl Deadline {
    fn new(awaited: &'static str) -> Self {
        let time = Instant::now() + hang_timeout(TIMEOUT);
        Self { awaited, time }
    }

    fn check(&self) -> io::Result<()> {
        if Instant::now() >= self.time {
            return Err(timed_out(self.awaited));
        }
        Ok(())
    }
}

fn timed_out(awaited: &str) -> io::Error {
    let text = format!("timed out waiting for {awaited}");
    io::Error::new(io::ErrorKind::TimedOut, text)
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    /// Starts a stand-in for a gateway, which writes `log` to standard error and then hangs.
    fn start_logging(log: &str) -> GatewayChild {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo "$0" >&2; echo ready; exec sleep 1000"#, log]);
        command.stdout(Stdio::piped());
        let child = GatewayChild::spawn(&mut command, GatewayLog::temporary().unwrap()).unwrap();
        assert_eq!(child.blocking_line().unwrap().unwrap(), "ready");
        child
    }

    #[test]
    #[should_panic(expected = "the writer is broken")]
    fn a_panic_fails_the_test_although_the_gateway_is_killed() {
        let mut child = start_logging("thread 'w' panicked at src/a.rs:1:1:\nthe writer is broken");
        child.kill().unwrap();
    }

    #[test]
    #[should_panic(expected = "a hub is out of service")]
    fn an_error_fails_the_test_although_the_gateway_is_only_dropped() {
        start_logging("2027-01-01T00:00:00Z ERROR oncewire: a hub is out of service");
    }

    #[test]
    fn an_error_may_be_allowed_after_it_was_logged() {
        let child = start_logging("2027-01-01T00:00:00Z ERROR oncewire: a hub is out of service");
        child.log().allow_error("out of service");
    }
}
