//! Collects the events and panics of gateways that run in the tests' own process.
//!
//! All tests share the process's logger and panic hook. But each test has its own tokio runtime, so the current
//! runtime tells to which test a line belongs.

use std::io::{self, Write};
use std::sync::Once;

use oncewire_harness::gateway::GatewayLog;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// One entry for each [`LogCapture`]. Entries with the same runtime share a log.
static CAPTURES: Mutex<Vec<(runtime::Id, GatewayLog)>> = Mutex::new(Vec::new());

/// Captures the lines of the current runtime until it is dropped. It then fails the test as a [`GatewayLog`] does.
///
/// The gateways of one test share a log.
pub struct LogCapture {
    runtime: runtime::Id,
    log: GatewayLog,
}

impl LogCapture {
    /// Starts to capture. A test needs this only if it runs an `Engine` without a `Gateway`.
    pub fn start() -> Self {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| {
            install_logger();
            install_panic_hook();
        });
        let runtime = Handle::current().id();
        let mut captures = CAPTURES.lock();
        let log = match captures.iter().find(|(id, _)| *id == runtime) {
            Some((_, log)) => log.clone(),
            None => GatewayLog::temporary().unwrap(),
        };
        captures.push((runtime, log.clone()));
        Self { runtime, log }
    }

    /// Returns the log, which has the levels from INFO up.
    pub fn log(&self) -> &GatewayLog {
        &self.log
    }
}

impl Drop for LogCapture {
    fn drop(&mut self) {
        let mut captures = CAPTURES.lock();
        if let Some(index) = captures.iter().position(|(id, _)| *id == self.runtime) {
            captures.swap_remove(index);
        }
    }
}

fn install_logger() {
    // The gateway silences the NATS client too, because it logs each failed attempt to connect as an error.
    let levels = Targets::new()
        .with_default(LevelFilter::INFO)
        .with_target("async_nats", LevelFilter::OFF);
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(|| CaptureWriter);
    let subscriber = tracing_subscriber::registry().with(lines).with(levels);
    subscriber.init();
}

fn install_panic_hook() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // A failed assertion is not the gateway's fault.
        let file = panic.location().map_or("", |location| location.file());
        if !file.starts_with("tests/") {
            record(&format!("{panic}\n"));
        }
        previous_hook(panic);
    }));
}

/// Appends `text` to the log of the current runtime. A thread outside a runtime, such as one of the disk store,
/// may belong to any test, so its text goes to all logs.
fn record(text: &str) {
    let current = Handle::try_current().ok().map(|handle| handle.id());
    for (runtime, log) in CAPTURES.lock().iter() {
        if current == Some(*runtime) {
            let _ = log.append(text);
            return;
        }
        if current.is_none() {
            let _ = log.append(text);
        }
    }
}

struct CaptureWriter;

impl Write for CaptureWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        record(&String::from_utf8_lossy(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
#[should_panic(expected = "logged on another thread")]
async fn an_error_fails_the_test() {
    let _capture = LogCapture::start();
    let logging = tokio::task::spawn_blocking(|| tracing::error!("logged on another thread"));
    logging.await.unwrap();
}

#[tokio::test]
#[should_panic(expected = "the gateway has panicked")]
async fn a_panic_outside_the_tests_fails_the_test_although_it_is_caught() {
    let _capture = LogCapture::start();
    // The library panics at a line of its own.
    let task = tokio::spawn(async { bytes::Bytes::new().split_off(1) });
    assert!(task.await.unwrap_err().is_panic());
}
