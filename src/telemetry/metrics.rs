//! Prometheus metrics for traffic, results and latencies, which complement the counters by reason. The names
//! are stable. All label values come from the code, so no client can add a series.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// The upper bounds of the buckets of all duration histograms, in seconds.
const DURATION_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0];

/// A label's name and value.
type Label = (&'static str, &'static str);
/// A family of duration histograms with `LABELS` labels.
type DurationFamily<const LABELS: usize> = Family<[Label; LABELS], Histogram>;
/// The operation and the status of a REST request.
type RestLabels = ([Label; 1], [(&'static str, u16); 1]);

/// Returns an empty histogram for durations in seconds.
pub fn duration_histogram() -> Histogram {
    Histogram::new(DURATION_BUCKETS)
}

macro_rules! metrics {
    ($(#[doc = $help:literal] $field:ident: $type:ty = $new:expr => $name:literal,)*) => {
        /// The gateway's traffic and latency metrics. Each field's doc comment is also its help text.
        #[derive(Debug)]
        pub struct Metrics {
            $(#[doc = $help] pub $field: $type,)*
        }

        impl Default for Metrics {
            fn default() -> Self {
                Self { $($field: $new,)* }
            }
        }

        impl Metrics {
            /// Adds all metrics to `registry`.
            pub fn register(&self, registry: &mut Registry) {
                $(registry.register($name, $help.trim().trim_end_matches('.'), self.$field.clone());)*
            }
        }
    };
}

metrics! {
    /// Messages that clients and the application published through this gateway.
    messages_in: Counter = Counter::default() => "messages_in",
    /// Payload and metadata of the messages that came in.
    bytes_in: Counter = Counter::default() => "messages_in_bytes",
    /// Messages that were queued for a socket of this gateway, once for each receiver.
    messages_out: Counter = Counter::default() => "messages_out",
    /// Payload and metadata of the messages that went out.
    bytes_out: Counter = Counter::default() => "messages_out_bytes",
    /// Messages that were unacknowledged when their session was recovered.
    redelivered: Counter = Counter::default() => "messages_redelivered",
    /// Requests of clients that had to wait for a rate limit.
    throttled: Counter = Counter::default() => "requests_throttled",
    /// Sessions that were ended for being too far ahead of a rate limit.
    too_fast: Counter = Counter::default() => "sessions_too_fast",
    /// Sessions that were ended because their client acknowledged a sequence id that the log never assigned.
    rolled_back: Counter = Counter::default() => "sessions_rolled_back",
    /// Sequence acks that were written to a log as marks.
    marks: Counter = Counter::default() => "marks",
    /// Time from an append to a log until its hub has seen the outcome.
    append_seconds: Histogram = duration_histogram() => "append_duration_seconds",
    /// Records of a shard that were on their way into the log at each append, its own included.
    append_queue: Histogram = Histogram::new(exponential_buckets(1.0, 4.0, 9)) => "append_queue_records",
    /// Age of the first record of each portion that a shard took from its log.
    fold_lag_seconds: Histogram = duration_histogram() => "fold_lag_seconds",
    /// Time of each write of a part of a checkpoint.
    checkpoint_seconds: Histogram = duration_histogram() => "checkpoint_write_duration_seconds",
    /// Writes of a part of a checkpoint that failed.
    checkpoint_failures: Counter = Counter::default() => "checkpoint_writes_failed",
    /// Checkpoints that were completed.
    checkpoints: Counter = Counter::default() => "checkpoints",
    /// Time of each call of an event handler, with all its attempts.
    handler_seconds: DurationFamily<2> = Family::new_with_constructor(duration_histogram) => "handler_call_duration_seconds",
    /// Requests of the REST API that were answered.
    rest_requests: Family<RestLabels, Counter> = Family::default() => "rest_requests",
    /// Time from the head of a REST request to its answer.
    rest_seconds: DurationFamily<1> = Family::new_with_constructor(duration_histogram) => "rest_request_duration_seconds",
}
