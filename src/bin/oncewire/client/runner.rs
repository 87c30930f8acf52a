//! Runs a command with a session, and closes the session however the command ends.

use tokio::sync::oneshot;

use super::session::Session;
use super::socket::CLOSE_WAIT;
use crate::cli::client::Connection;
use crate::failure::{Failure, runtime_failure};
use crate::signals::Signals;

/// What SIGINT and SIGTERM do.
#[derive(PartialEq)]
pub enum OnSignal {
    /// Close the session, and exit with 128 plus the signal's number.
    Close,
    /// Kill the process. A shell then restores the terminal that a line editor has left raw.
    Die,
}

/// Runs `work` until it ends or a signal comes.
///
/// # Errors
/// When the flags are wrong, `work` fails, or a signal comes.
pub fn run(
    flags: &Connection,
    on_signal: OnSignal,
    work: impl AsyncFnOnce(&mut Session) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // The worker hears signals while this thread is blocked on a full pipe.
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
    // Does not wait for a name lookup that hangs.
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
