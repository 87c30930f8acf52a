//! Runs a command with a session, and closes the session however the command ends.

use tokio::sync::oneshot;

use super::session::Session;
use super::socket::CLOSE_WAIT;
use crate::cli::client::Connection;
use crate::failure::{Failure, runtime_failure};
use crate::signals::Signals;

/// The reaction to SIGINT and SIGTERM.
#[derive(PartialEq)]
pub enum OnSignal {
    /// Close the session, and exit with 128 plus the signal's number.
    Close,
    /// Let the signal kill the process. The shell then restores a terminal that was left in raw mode.
    Die,
}

/// Runs `work` until it finishes or a signal arrives.
///
/// # Errors
/// Fails if the flags are invalid, `work` fails, or a signal arrives.
pub fn run(
    flags: &Connection,
    on_signal: OnSignal,
    work: impl AsyncFnOnce(&mut Session) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // The worker thread handles signals even while this thread is blocked on a full pipe.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(runtime_failure)?;
    let outcome = runtime.block_on(async {
        let mut session = Session::new(flags)?;
        let (interrupt, interrupted) = oneshot::channel();
        if on_signal == OnSignal::Close {
            tokio::spawn(exit_at_signal(Signals::listen().map_err(runtime_failure)?, interrupt));
        }
        let outcome = tokio::select! {
            outcome = work(&mut session) => outcome,
            Ok(code) = interrupted => Err(Failure::Said(code)),
        };
        session.close().await;
        outcome
    });
    // Do not wait for a hung DNS lookup.
    runtime.shutdown_background();
    outcome
}

async fn exit_at_signal(mut signals: Signals, interrupt: oneshot::Sender<u8>) {
    let code = 128 + signals.next().await.as_raw() as u8;
    if interrupt.send(code).is_ok() {
        tokio::time::sleep(2 * CLOSE_WAIT).await;
        std::process::exit(code.into());
    }
}
