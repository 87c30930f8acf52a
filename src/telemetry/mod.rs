//! Logging and metrics: structured events on standard error, the audit log, and counters.
//!
//! Logging never blocks on standard error, except that a debug build waits up to a second for an ERROR to be
//! written. Repeated warnings can be throttled with `LogThrottle`.
//!
//! ERROR means that something is broken and needs an operator, and WARN that it will need one. INFO covers
//! the process lifecycle, DEBUG individual connections, and TRACE individual messages. No level may include
//! an access key, a token or a payload.

mod audit;
mod counters;
mod log_throttle;
mod log_writer;
mod metrics;
mod share;
mod terminal;

use std::sync::OnceLock;
use std::time::Duration;
use std::{io, thread};

use tracing::Level;
use tracing_subscriber::filter::{EnvFilter, FilterExt, LevelFilter, ParseError, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{Layer, Registry, fmt, reload};

pub use audit::{AuditEntry, truncate_with_ellipsis};
pub use counters::{
    AckResult, CounterVec, Counters, Direction, EventFailure, Eviction, InvocationResult,
    KeyFetchResult, LabelValue, MessageIdEvent, RecoveryDelay, RecoveryRefusal, RecoveryResult,
    Rejection, RequestAbort, RestRefusal, SessionEnd, SocketEnd, SpanResult, StreamResult,
    TokenRefusal, UpgradeRefusal,
};
pub use log_throttle::{KeyedLogThrottle, LogThrottle};
pub use log_writer::LOG_BYTES_MAX;
use log_writer::LossyWriter;
pub use metrics::{HandlerLabels, Metrics, RestLabels, RestOperationLabel, duration_histogram};
pub(crate) use share::GaugeShare;
pub use terminal::progress_bar;

/// The longest time that `flush` and `shutdown` wait for the buffered lines to be written to standard error.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The names of the levels. `EnvFilter` also takes numbers, of which 0 and 1 would hide warnings.
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// The places that a filter can come from, for error messages.
const FILTER_SOURCES: &str = "ONCEWIRE_LOG, --log or log";

/// The process's buffer of log lines, set by `init`.
static LOG: OnceLock<LossyWriter> = OnceLock::new();

/// The handle for replacing the log filter at runtime.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// An error from setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The filter is not a list of `target=level`.
    #[error("invalid log filter: {0} ({FILTER_SOURCES})")]
    BadFilter(#[from] ParseError),
    /// The filter is empty, or has an item that is not a level, an `oncewire` target or `target=level`.
    #[error(
        "invalid log filter: {0:?} is not a level. Use off, error, warn, info, debug or trace, \
         or set the level of one module, as in info,oncewire::edge=debug ({FILTER_SOURCES})"
    )]
    UnknownLevel(String),
    /// Logging is already set up in this process.
    #[error(transparent)]
    AlreadyInitialized(#[from] TryInitError),
    /// The writer thread could not be spawned.
    #[error("could not start the logging thread: {0}")]
    SpawnThread(#[from] io::Error),
}

/// Starts logging to standard error for the whole process. `filter` is a level, or a list such as
/// `info,oncewire::edge=trace`.
///
/// A dedicated thread writes the lines. Up to [`LOG_BYTES_MAX`] bytes are buffered for it, and further lines
/// are dropped and counted.
///
/// # Errors
/// Fails if the filter is invalid, logging is already set up, or the thread can't be spawned.
pub fn init(format: LogFormat, filter: &str) -> Result<(), TelemetryError> {
    let (filter, handle) = reload::Layer::new(LogFilter::parse(filter)?.0);
    let filter = filter.and(library_level_caps());
    let log = LossyWriter::default();
    let thread_log = log.clone();
    let layer = fmt::layer().with_writer(log.clone());
    let layer: Box<dyn Layer<Registry> + Send + Sync> = match format {
        LogFormat::Text => layer
            .with_ansi(console::colors_enabled_stderr())
            .with_filter(filter)
            .boxed(),
        LogFormat::Json => layer.json().with_filter(filter).boxed(),
    };
    tracing_subscriber::registry().with(layer).try_init()?;
    thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || thread_log.run(terminal::StderrAboveBars))?;
    // These can't fail, because `try_init` succeeds only once.
    let _ = LOG.set(log);
    let _ = FILTER.set(handle);
    Ok(())
}

/// A parsed filter that selects the lines to log.
pub struct LogFilter(EnvFilter);

impl LogFilter {
    /// Parses a level, or a list such as `info,oncewire::edge=trace`. Spaces around the list's parts are
    /// ignored. A list without a general level has `info`.
    ///
    /// # Errors
    /// Fails if the filter is empty or invalid.
    pub fn parse(filter: &str) -> Result<Self, TelemetryError> {
        let items = filter.split(',').map(str::trim);
        let mut directives = Vec::new();
        for item in items.filter(|item| !item.is_empty()) {
            directives.push(to_directive(item)?);
        }
        if directives.is_empty() {
            return Err(TelemetryError::UnknownLevel(filter.to_owned()));
        }
        // `EnvFilter` would log nothing of the other targets, not even errors.
        if !directives.iter().any(|directive| is_level(directive)) {
            directives.push("info".to_owned());
        }
        Ok(Self(EnvFilter::builder().parse(directives.join(","))?))
    }

    /// Replaces the process's log filter. Does nothing if logging is not set up.
    pub fn install(self) {
        if let Some(filter) = FILTER.get() {
            // This fails only if the subscriber has been dropped.
            let _ = filter.reload(self.0);
        }
    }
}

/// Returns one item of a filter in the form that `EnvFilter` needs. That would take a misspelt level, or a level
/// with a space, for the name of a target.
fn to_directive(item: &str) -> Result<String, TelemetryError> {
    // Leave the syntax for spans and fields to `EnvFilter`.
    if item.contains('[') || is_level(item) {
        return Ok(item.to_owned());
    }
    let (target, level) = match item.split_once('=') {
        Some((target, level)) => (target.trim(), level.trim()),
        None if item.starts_with("oncewire") => (item, "trace"),
        None => return Err(TelemetryError::UnknownLevel(item.to_owned())),
    };
    let is_target_char = |c: char| c.is_ascii_alphanumeric() || "_:-".contains(c);
    if target.is_empty() || !target.chars().all(is_target_char) || !is_level(level) {
        return Err(TelemetryError::UnknownLevel(item.to_owned()));
    }
    Ok(format!("{target}={level}"))
}

fn is_level(word: &str) -> bool {
    LEVELS.iter().any(|level| level.eq_ignore_ascii_case(word))
}

/// Logs the summaries of warnings that are still being throttled, and waits up to a second for all lines to
/// be written. Call it before the process exits.
///
/// Returns false if standard error is stalled, in which case a direct write to it could block forever.
pub fn shutdown() -> bool {
    log_throttle::log_all_episodes();
    flush()
}

/// Waits up to a second for all buffered lines to be written. Returns false on timeout.
pub fn flush() -> bool {
    LOG.get().is_none_or(|log| log.flush(FLUSH_TIMEOUT))
}

/// Returns the number of log lines lost because the buffer was full or a write failed.
pub fn dropped_log_lines() -> u64 {
    LOG.get().map_or(0, LossyWriter::dropped_lines)
}

/// Limits libraries to INFO and more severe levels, regardless of the filter. At DEBUG and TRACE, HTTP and
/// WebSocket libraries log whole frames and headers, including payloads and tokens. The NATS client is
/// silenced, because it logs every failed connection attempt as an error. The store reports those itself, and
/// throttles them.
fn library_level_caps() -> Targets {
    Targets::new()
        .with_target("oncewire", Level::TRACE)
        .with_target("async_nats", LevelFilter::OFF)
        .with_default(Level::INFO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_cannot_log_at_debug_or_trace_level() {
        let targets = library_level_caps();
        for target in ["oncewire", "oncewire::edge", "oncewire_core::hub"] {
            assert!(targets.would_enable(target, &Level::TRACE), "{target}");
        }
        for library in [
            "hyper::proto::h1::io",
            "tungstenite::protocol",
            "axum::serve",
            "once",
        ] {
            assert!(targets.would_enable(library, &Level::INFO), "{library}");
            assert!(!targets.would_enable(library, &Level::DEBUG), "{library}");
            assert!(!targets.would_enable(library, &Level::TRACE), "{library}");
        }
    }

    #[test]
    fn a_bad_filter_is_refused() {
        assert!(matches!(
            init(LogFormat::Text, "[x]=loud"),
            Err(TelemetryError::BadFilter(_))
        ));
    }

    #[test]
    fn a_misspelt_level_is_refused() {
        for bad in ["", "warning", "verbose", "info,debg", "info;debug", "hyper"] {
            assert!(
                matches!(
                    init(LogFormat::Text, bad),
                    Err(TelemetryError::UnknownLevel(_))
                ),
                "{bad}"
            );
        }
        for good in [
            "off",
            "WARN",
            "info,oncewire::edge=debug",
            "oncewire",
            "info, hyper=warn",
            "error,[x]=debug",
        ] {
            assert!(LogFilter::parse(good).is_ok(), "{good}");
        }
    }
}
