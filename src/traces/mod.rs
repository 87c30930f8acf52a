//! OpenTelemetry tracing: sampling, the spans of a message, the `traceparent` header and OTLP export.
//!
//! Tracing is set up once per process, and is off unless a collector is configured. No span contains a
//! token, a key, a payload, or the name of a user, group or event.
//!
//! ```text
//! publish, or rest send (the root span: a client's publish, or a send through the REST API)
//! +- append
//! +- fold               one on each gateway
//!    +- deliver         for a few receivers
//!       +- sequence ack
//! ```
//! A message moves between tasks and machines, and each step handles it together with other messages. No
//! single scope therefore encloses the work on one message, so spans get their parents and times explicitly,
//! not from the scopes of the `tracing` crate.

mod collector;
mod delivery;
mod messages;
mod parent;
mod queue;
#[cfg(test)]
mod tests;
mod tracer;

use std::sync::{Arc, OnceLock};

use opentelemetry_sdk::trace::{Sampler, ShouldSample};

pub use collector::CollectorError;
pub use messages::MessageTracer;
pub use opentelemetry::trace::SpanKind;
pub use parent::SpanIds;
pub use queue::QUEUED_SPANS_MAX;
pub use tracer::{Span, Tracer};

use crate::config::{Config, read_env_var};
use crate::telemetry::Counters;
use queue::ExportQueue;

/// The share of traces that is sampled without `OTEL_TRACES_SAMPLER`. The SDK would sample all of
/// them, which costs several spans for each message.
const DEFAULT_SAMPLING_RATIO: f64 = 0.001;

static TRACER: OnceLock<Tracer> = OnceLock::new();

/// Starts tracing if the standard `OTEL_*` variables name a collector. Call it inside the runtime,
/// before the gateway starts serving.
///
/// # Errors
/// Fails if the collector's settings are invalid. An unreachable collector is not an error.
pub fn start(config: &Config, counters: &Arc<Counters>) -> Result<(), CollectorError> {
    if let Some(exporter) = collector::exporter(config)? {
        let queue = ExportQueue::new(exporter, Arc::clone(counters));
        TRACER.get_or_init(|| Tracer::new(queue, sampler()));
    }
    Ok(())
}

fn sampler() -> Box<dyn ShouldSample> {
    if read_env_var("OTEL_TRACES_SAMPLER").is_some() {
        // The SDK's default configuration reads the variables.
        return opentelemetry_sdk::trace::Config::default().sampler;
    }
    Sampler::parent_based(Sampler::TraceIdRatioBased(DEFAULT_SAMPLING_RATIO)).into()
}

/// Checks that [`start`] would succeed, without starting anything. Call it inside a runtime.
///
/// # Errors
/// The same as for [`start`].
pub fn check(config: &Config) -> Result<(), CollectorError> {
    collector::exporter(config).map(drop)
}

/// Returns the process's tracer, or `None` if tracing is off.
pub fn tracer() -> Option<&'static Tracer> {
    TRACER.get()
}

/// Exports the finished spans and shuts the tracer down. Waits at most two seconds.
pub async fn shutdown() {
    if let Some(tracer) = tracer() {
        // Ignore a failure, because the process is exiting.
        let _ = tokio::task::spawn_blocking(|| tracer.shutdown()).await;
    }
}
