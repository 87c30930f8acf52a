//! Listeners for the signals that stop a command or reload the configuration.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use oncewire::reload;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// SIGXFSZ on Linux and macOS, sent when a file would exceed the process's size limit (`ulimit -f`). It kills
/// the process by default. With a handler installed, the write fails as on a full disk instead.
const FILE_SIZE_SIGNAL: i32 = 25;

/// Stop signals within this time count as one. systemd and `dumb-init` signal a whole process group, and a
/// launcher in that group, such as `uv run`, passes the signal on as well.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// A listener for the signals that stop a command: SIGTERM and SIGINT.
pub struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    /// A signal before this time only repeats the previous one.
    repeats_until: Instant,
}

impl StopSignals {
    /// Installs the handlers, after which SIGTERM and SIGINT no longer kill the process. Also keeps SIGXFSZ
    /// from killing the process (see `FILE_SIZE_SIGNAL`).
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        // Tokio keeps the handler installed after its listener is dropped.
        drop(signal(SignalKind::from_raw(FILE_SIZE_SIGNAL))?);
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            repeats_until: Instant::now(),
        })
    }

    /// Waits for the next SIGTERM or SIGINT, and skips those within `REPEAT_WINDOW` of the last one that it
    /// returned. It is cancel safe.
    pub async fn next(&mut self) -> Signal {
        loop {
            let signal = tokio::select! {
                _ = self.terminate.recv() => Signal::TERM,
                _ = self.interrupt.recv() => Signal::INT,
            };
            let now = Instant::now();
            if now >= self.repeats_until {
                self.repeats_until = now + REPEAT_WINDOW;
                return signal;
            }
        }
    }
}

/// Turns a stop signal into an error, for a command that must clean up before it ends.
#[derive(Clone, Default)]
pub struct StopRequest {
    flag: Arc<AtomicBool>,
    token: CancellationToken,
}

/// The error of work that a stop signal has ended.
#[derive(Debug, thiserror::Error)]
#[error("stopped by a signal")]
pub struct Stopped;

impl StopRequest {
    /// Listens in a task. If the command blocks its own thread, the runtime needs a worker thread for that.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        let mut signals = StopSignals::listen()?;
        let request = Self::default();
        let shared = request.clone();
        tokio::spawn(async move {
            signals.next().await;
            shared.flag.store(true, Ordering::SeqCst);
            shared.token.cancel();
            let _ = writeln!(io::stderr(), "stopping");
        });
        Ok(request)
    }

    /// Returns a flag that the signal sets, for blocking code.
    pub fn flag(&self) -> &AtomicBool {
        &self.flag
    }

    /// Fails if a signal has arrived.
    pub fn check(&self) -> Result<(), Stopped> {
        if self.flag.load(Ordering::SeqCst) {
            return Err(Stopped);
        }
        Ok(())
    }

    /// Runs `work`, and drops it when a signal arrives. Any failure after a signal is reported as [`Stopped`].
    pub async fn run<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let outcome = tokio::select! {
            biased;
            () = self.token.cancelled() => Err(Stopped.into()),
            outcome = work => outcome,
        };
        if outcome.is_err() {
            self.check()?;
        }
        outcome
    }
}

/// A listener for SIGHUP, which triggers a reload. Without this listener, SIGHUP would kill the process.
pub struct ReloadSignal(unix::Signal);

impl ReloadSignal {
    /// Installs the SIGHUP handler.
    ///
    /// # Errors
    /// Fails if the handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        Ok(Self(signal(SignalKind::hangup())?))
    }

    /// On each SIGHUP, makes the gateway check its configuration, secret and certificate files at once, and
    /// reload those that changed. Never returns.
    pub async fn reload_on_each_signal(&mut self) {
        while self.0.recv().await.is_some() {
            let watched_files = reload::poll_now();
            tracing::info!(
                watched_files,
                "SIGHUP: reloading the configuration, secrets and certificates"
            );
        }
        std::future::pending().await
    }
}
