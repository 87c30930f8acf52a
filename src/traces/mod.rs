//! Traces by OpenTelemetry. Like the log, they are set up once for the process. They are off unless `traces_url` is set.
//!
//! Knows: what is sampled, the spans of a message, the `traceparent` header, OTLP. Does not know: sockets, stores, or what
//! a request means. No span holds a token, a key, a payload, or the name of a user, group or event.
//!
//! ```text
//! publish, or rest send
//! +- append
//! +- fold               one for each shard, on each gateway
//!    +- deliver         for a few receivers
//!       +- sequence ack
//! ```
//! A message changes tasks and machines on its way, and shares each step with other messages. So spans get their parents
//! and times explicitly, and not from the scopes of `tracing`.
//!
//! | file | holds |
//! |---|---|
//! | `tracer.rs` | sampling, spans, and their queue |
//! | `parent.rs` | a span's ids, and `traceparent` |
//! | `collector.rs` | the export by OTLP over HTTP |
//! | `messages.rs` | a message from its append through the fold |
//! | `delivery.rs` | a message from an outbox to its sequence ack |

mod collector;
mod delivery;
mod messages;
mod parent;
#[cfg(test)]
mod tests;
mod tracer;

use std::sync::{Arc, OnceLock};

pub use collector::CollectorError;
pub use messages::MessageTraces;
pub use opentelemetry::trace::SpanKind;
pub use parent::Parent;
pub use tracer::{QUEUED_SPANS_MAX, Span, Tracer};

use crate::config::Config;
use crate::telemetry::Counters;
use collector::Collector;

static TRACER: OnceLock<Tracer> = OnceLock::new();

/// Switches traces on if the configuration asks for them. Call it inside the runtime, before the gateway serves.
///
/// # Errors
/// When no request to the collector could be made. One that is not reachable is no error.
pub fn start(config: &Config, counters: &Arc<Counters>) -> Result<(), CollectorError> {
    let Some(url) = &config.traces_url else { return Ok(()) };
    let collector = Collector::new(url, config, Arc::clone(counters))?;
    TRACER.get_or_init(|| Tracer::new(collector, config.traces_sample_one_in, Arc::clone(counters)));
    Ok(())
}

/// Tells whether [`start`] would succeed, and starts nothing. Call it inside a runtime.
///
/// # Errors
/// Those of [`start`].
pub fn check(config: &Config) -> Result<(), CollectorError> {
    config.traces_url.iter().try_for_each(|url| Collector::new(url, config, Arc::default()).map(drop))
}

/// The tracer of this process; none while traces are off.
pub fn tracer() -> Option<&'static Tracer> {
    TRACER.get()
}

/// Exports the spans that have ended. It waits two seconds at most.
pub async fn finish() {
    if let Some(tracer) = tracer() {
        // The process ends either way.
        let _ = tokio::task::spawn_blocking(|| tracer.shut_down()).await;
    }
}
