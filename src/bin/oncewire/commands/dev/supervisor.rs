//! Restarts the gateway of `oncewire dev` when it is killed, and forwards SIGTERM and SIGINT to it.
//!
//! Once the gateway is ready, it sends its listen addresses. The supervisor passes them to the next
//! child, so that a restart keeps the same ports.

use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::{Instant, sleep_until};

use crate::process::block_on;
use crate::process::signals::StopSignals;
use crate::process::supervised::GatewayProcess;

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
            let gateway = GatewayProcess::start(build_command(&addresses))?;
            let exit = wait(gateway, &mut signals, is_restart).await?;
            if exit.is_signal_forwarded || exit.status.signal() != Some(Signal::KILL.as_raw()) {
                return exit.code();
            }
            match exit.addresses {
                Some(ready_addresses) => {
                    addresses = ready_addresses;
                    failed_starts = 0;
                }
                None => failed_starts += 1,
            }
            if failed_starts == FAILED_STARTS_MAX {
                bail!(
                    "the gateway was killed {FAILED_STARTS_MAX} times before it was ready; giving up"
                );
            }
            tokio::select! {
                () = sleep_until(started_at + START_INTERVAL_MIN) => {}
                _ = signals.next() => return Ok(0),
            }
        }
    })
}

/// Forwards signals until the child ends. With `is_restart`, prints a notice once it is ready.
async fn wait(
    mut gateway: GatewayProcess,
    signals: &mut StopSignals,
    is_restart: bool,
) -> Result<ChildExit> {
    let mut is_signal_forwarded = false;
    let mut addresses = None;
    // The socket ends with the child.
    loop {
        tokio::select! {
            line = gateway.receive() => {
                let Some(line) = line else { break };
                addresses = Some(line.split(' ').map(str::to_owned).collect());
                if is_restart {
                    let pid = gateway.process.id().unwrap_or_default();
                    // Standard output may be closed.
                    let _ = writeln!(io::stdout(), "gateway restarted: process {pid}");
                }
            }
            signal = signals.next() => {
                is_signal_forwarded = true;
                gateway.signal(signal);
            }
        }
    }
    Ok(ChildExit {
        status: gateway.process.wait().await?,
        is_signal_forwarded,
        addresses,
    })
}

/// The outcome of a child process.
struct ChildExit {
    status: ExitStatus,
    /// True if SIGTERM or SIGINT was forwarded to the child.
    is_signal_forwarded: bool,
    /// The child's listen addresses, if it became ready.
    addresses: Option<Vec<String>>,
}

impl ChildExit {
    /// Returns the exit code for the supervisor. Fails if the child died of a signal, other than a
    /// forwarded one.
    fn code(&self) -> Result<u8> {
        if let Some(code) = self.status.code() {
            return Ok(u8::try_from(code).unwrap_or(1));
        }
        let signal = self.status.signal().and_then(Signal::from_named_raw);
        if self.is_signal_forwarded && matches!(signal, Some(Signal::TERM | Signal::INT)) {
            // The signal arrived before the child had installed its handlers.
            return Ok(0);
        }
        bail!("the gateway process ended: {}", self.status)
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
