//! Runs a command with a session, and closes the session when the command succeeds, fails or is interrupted.

use std::time::Duration;

use tokio::sync::oneshot;

use super::connector::Connector;
use super::target::ConnectionArgs;
use crate::failure::Failure;
use crate::process::signals::StopSignals;

/// The time that an interrupted command has to close its session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `command` until it finishes or SIGINT or SIGTERM arrives, and then closes the session that
/// it opened with the `Connector`.
///
/// # Errors
/// Fails if the flags are invalid, `command` fails, or a signal arrives.
pub fn run(
    args: &ConnectionArgs,
    command: impl AsyncFnOnce(&mut Connector) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // The runtime's worker threads keep the session alive and handle signals, even while this thread is
    // blocked writing to a full pipe. There are two, because one of them may block too, when it prints a
    // notice to standard error.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async {
        let mut connector = Connector::new(args)?;
        let (interrupt_tx, interrupt_rx) = oneshot::channel();
        tokio::spawn(exit_on_signal(StopSignals::listen()?, interrupt_tx));
        let outcome = tokio::select! {
            // An interrupted command must not take another step, such as completing its stream.
            biased;
            Ok(code) = interrupt_rx => Err(Failure::ExitCode(code)),
            outcome = command(&mut connector) => outcome,
        };
        connector.close().await;
        outcome
    });
    // Dropping the runtime would wait for its blocking tasks, and one of those may be a DNS lookup that
    // hangs.
    runtime.shutdown_background();
    outcome
}

/// Waits for SIGINT or SIGTERM, and sends the exit code (128 plus the signal's number) to `run` through
/// `interrupt_tx`. `run` then interrupts the command and closes the session. If `run` has not returned after
/// `CLOSE_TIMEOUT`, for example because printing blocks, this function exits the process.
async fn exit_on_signal(mut signals: StopSignals, interrupt_tx: oneshot::Sender<u8>) {
    let code = 128 + signals.next().await.as_raw() as u8;
    if interrupt_tx.send(code).is_ok() {
        tokio::time::sleep(CLOSE_TIMEOUT).await;
        std::process::exit(code.into());
    }
}
