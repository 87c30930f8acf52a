//! Runs a command with a session, and closes the session when the command succeeds, fails or is interrupted.

use tokio::sync::oneshot;

use super::session::Session;
use super::socket::CLOSE_TIMEOUT;
use super::target::ConnectionArgs;
use crate::failure::Failure;
use crate::process::signals::StopSignals;

/// The reaction to SIGINT and SIGTERM.
#[derive(PartialEq)]
pub enum OnSignal {
    /// Close the session, and exit with 128 plus the signal's number.
    CloseSession,
    /// Let the signal kill the process, without closing the session. This is for the interactive prompt,
    /// whose line editor puts the terminal in raw mode. A shell restores the terminal after a process is
    /// killed by a signal.
    Terminate,
}

/// Runs `command` until it finishes or a signal arrives.
///
/// # Errors
/// Fails if the flags are invalid, `command` fails, or a signal arrives.
pub fn run(
    args: &ConnectionArgs,
    on_signal: OnSignal,
    command: impl AsyncFnOnce(&mut Session) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // The worker thread handles signals even while this thread is blocked on a full pipe.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let outcome = runtime.block_on(async {
        let mut session = Session::new(args)?;
        let (interrupt_tx, interrupt_rx) = oneshot::channel();
        if on_signal == OnSignal::CloseSession {
            tokio::spawn(exit_on_signal(StopSignals::listen()?, interrupt_tx));
        }
        let outcome = tokio::select! {
            outcome = command(&mut session) => outcome,
            Ok(code) = interrupt_rx => Err(Failure::ExitCode(code)),
        };
        session.close().await;
        outcome
    });
    // Do not wait for a hung DNS lookup.
    runtime.shutdown_background();
    outcome
}

/// Waits for a signal, and sends its exit code to `run`, which interrupts the command. `run` then has up to
/// `CLOSE_TIMEOUT` to close the session. If the process is still running after twice that time, for example
/// because printing blocks, this function exits it.
async fn exit_on_signal(mut signals: StopSignals, interrupt_tx: oneshot::Sender<u8>) {
    let code = 128 + signals.next().await.as_raw() as u8;
    if interrupt_tx.send(code).is_ok() {
        tokio::time::sleep(2 * CLOSE_TIMEOUT).await;
        std::process::exit(code.into());
    }
}
