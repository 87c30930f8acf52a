//! Prometheus counters, gauges and histograms for traffic and latency. Users' dashboards and alerts depend on
//! the exported names. All label values come from fixed sets, so no client can add a series.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// The upper bounds of the buckets of all duration histograms, in seconds.
const DURATION_BUCKETS: [f64; 14] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0,
];

/// The labels of an event handler call.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct HandlerLabels {
    /// The name of a system or presence event, or `user`.
    pub event: &'static str,
    /// `success`, `refused`, or the reason for a failure.
    pub result: &'static str,
}

/// The labels of a completed REST request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RestLabels {
    /// The operation, such as `send`.
    pub operation: &'static str,
    /// The HTTP status of the response.
    pub status: u16,
}

/// The label of a REST request's duration.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RestOperationLabel {
    /// The operation, such as `send`.
    pub operation: &'static str,
}

/// Returns an empty histogram for durations in seconds.
pub fn duration_histogram() -> Histogram {
    Histogram::new(DURATION_BUCKETS)
}

/// Converts a doc comment to a metric's help text. Removes the final period, because the registry adds one.
pub(super) fn help_text(doc_comment: &str) -> &str {
    doc_comment.trim().trim_end_matches('.')
}

/// Defines [`Metrics`]. Each entry is `field: Type = initial value => "exported name"`.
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
            pub(super) fn register(&self, registry: &mut Registry) {
                $(registry.register($name, help_text($help), self.$field.clone());)*
            }
        }
    };
}

metrics! {
    /// Messages published through this gateway by clients and REST callers.
    messages_in: Counter = Counter::default() => "messages_in",
    /// Payload and metadata bytes of published messages.
    bytes_in: Counter = Counter::default() => "messages_in_bytes",
    /// Messages queued for the sockets of this gateway, counted once per recipient.
    messages_out: Counter = Counter::default() => "messages_out",
    /// Payload and metadata bytes of the messages queued for sockets.
    bytes_out: Counter = Counter::default() => "messages_out_bytes",
    /// Messages that were unacknowledged when their session was resumed.
    redelivered: Counter = Counter::default() => "messages_redelivered",
    /// Times that a message was deflated, which is once for all its receivers with the same format.
    compressions: Counter = Counter::default() => "compressions",
    /// Deltas that were computed, each once for all receivers with the same format and the same previous value.
    deltas_computed: Counter = Counter::default() => "deltas_computed",
    /// Bytes of the `latest` values that travelled as deltas, as whole messages.
    delta_plain_bytes: Counter = Counter::default() => "delta_plain_bytes",
    /// Bytes of the `latest` values that travelled as deltas, as they travelled.
    delta_sent_bytes: Counter = Counter::default() => "delta_sent_bytes",
    /// Open sockets that use the HTTP transport instead of a WebSocket.
    http_sockets: Gauge = Gauge::default() => "http_sockets",
    /// Polls and sends of the HTTP transport that this gateway has received from clients.
    http_socket_requests: Counter = Counter::default() => "http_socket_requests",
    /// Requests of the HTTP transport that this gateway has forwarded to the gateway that has their socket.
    http_socket_forwards: Counter = Counter::default() => "http_socket_forwards",
    /// Polls and sends of the HTTP transport that have failed, after which the client resumes.
    http_socket_failures: Counter = Counter::default() => "http_socket_failures",
    /// Transactions of clients and REST callers that took effect.
    transactions: Counter = Counter::default() => "transactions",
    /// Tombstones of ended sessions in the open hubs. Some may have expired.
    tombstones: Gauge = Gauge::default() => "tombstones",
    /// Resumes that were answered with the tombstone of their session.
    tombstones_sent: Counter = Counter::default() => "tombstones_sent",
    /// Streams that have started and not ended.
    streams_open: Gauge = Gauge::default() => "streams_open",
    /// Cancels that are kept until their stream opens.
    stream_cancels_pending: Gauge = Gauge::default() => "stream_cancels_pending",
    /// Streams that clients have started.
    streams_started: Counter = Counter::default() => "streams_started",
    /// Parts that were published in streams. Parts that a client sends again are not counted.
    stream_parts: Counter = Counter::default() => "stream_parts",
    /// Resumes that replaced their session's access token.
    token_renewals: Counter = Counter::default() => "token_renewals",
    /// Revocations of a user's tokens that were stored through this gateway.
    token_revocations: Counter = Counter::default() => "token_revocations",
    /// Publishes and transactions refused because their producer was replaced or removed.
    publishes_fenced: Counter = Counter::default() => "publishes_fenced",
    /// Presence messages that this gateway sent to companion groups as a hub's leader.
    presence_messages: Counter = Counter::default() => "presence_messages",
    /// Snapshots and updates of group states that this gateway sent as a hub's leader.
    group_state_messages: Counter = Counter::default() => "group_state_messages",
    /// Groups whose presence messages this gateway suspended because they had too many members.
    presence_suspensions: Counter = Counter::default() => "presence_suspensions",
    /// Joined and left events that have not reached an event handler yet.
    presence_events_pending: Gauge = Gauge::default() => "presence_events_pending",
    /// Joined and left events that were dropped because too many were pending.
    presence_events_dropped: Counter = Counter::default() => "presence_events_dropped",
    /// Joins that rewound.
    rewinds: Counter = Counter::default() => "rewinds",
    /// Joins that got fewer earlier messages than they asked for, because some are gone or did not fit.
    rewinds_incomplete: Counter = Counter::default() => "rewinds_incomplete",
    /// Rewinds refused because the messages after their position are gone.
    rewinds_compacted: Counter = Counter::default() => "rewinds_compacted",
    /// Messages that rewinds delivered.
    rewound_messages: Counter = Counter::default() => "messages_rewound",
    /// Messages dropped from history early because of history_bytes_max, or the memory for all hubs' history.
    history_evicted: Counter = Counter::default() => "history_evicted",
    /// Latest values that newer ones replaced before they were sent, counted for each session.
    replaced: Counter = Counter::default() => "messages_replaced",
    /// Client requests delayed by a rate limit.
    throttled: Counter = Counter::default() => "requests_throttled",
    /// Times that a session waited for its turn in a busy hub, or for the rate of what its user causes.
    paused: Counter = Counter::default() => "session_pauses",
    /// Sessions ended for exceeding a rate limit.
    rate_limited: Counter = Counter::default() => "sessions_rate_limited",
    /// Sessions ended because their client acknowledged a sequence id that the log never assigned.
    rolled_back: Counter = Counter::default() => "sessions_rolled_back",
    /// Ack floor updates (sequence acks) written to a log in dedicated records.
    ack_floor_updates: Counter = Counter::default() => "ack_floor_updates",
    /// Time from the start of an append until its hub receives the result.
    append_seconds: Histogram = duration_histogram() => "append_duration_seconds",
    /// A hub's records in flight to the log, sampled at each append and including it.
    append_queue: Histogram = Histogram::new(exponential_buckets(1.0, 4.0, 9)) => "append_queue_records",
    /// Age of the first record of each batch when a hub reads it from the log.
    apply_lag_seconds: Histogram = duration_histogram() => "apply_lag_seconds",
    /// Duration of each checkpoint write. One checkpoint can take several writes.
    checkpoint_seconds: Histogram = duration_histogram() => "checkpoint_write_duration_seconds",
    /// Checkpoint writes that failed.
    checkpoint_failures: Counter = Counter::default() => "checkpoint_writes_failed",
    /// Completed checkpoints.
    checkpoints: Counter = Counter::default() => "checkpoints",
    /// Completed erasures, each of one hub.
    erasures: Counter = Counter::default() => "erasures",
    /// Erasures that failed, and will be tried again.
    erasure_failures: Counter = Counter::default() => "erasures_failed",
    /// Bytes of old records that were read from logs for REST pages of history.
    history_scanned_bytes: Counter = Counter::default() => "history_scanned_bytes",
    /// Pages of subscriptions' backlogs that were read from the store.
    page_reads: Counter = Counter::default() => "page_reads",
    /// Pages of subscriptions' backlogs that were written to the store.
    page_writes: Counter = Counter::default() => "page_writes",
    /// Findings of damaged bytes in a hub's log, checkpoint or pages.
    storage_damage: Counter = Counter::default() => "storage_damage",
    /// Refused reloads that are not fixed yet: 1 each for the configuration, the TLS certificate and the client CA.
    reload_refused: Gauge = Gauge::default() => "reload_refused",
    /// Unix time at which the TLS certificate in use or its intermediate expires, or 0 without TLS.
    certificate_expiry: Gauge = Gauge::default() => "tls_certificate_expiry_timestamp_seconds",
    /// New sessions and renewals that wait for their turn to call a connect handler.
    connects_waiting: Gauge = Gauge::default() => "connects_waiting",
    /// Current limit on concurrent connect calls, summed over the connect handlers.
    connect_calls_limit: Gauge = Gauge::default() => "connect_calls_limit",
    /// Duration of each event handler call, including retries.
    handler_seconds: Family<HandlerLabels, Histogram> = Family::new_with_constructor(duration_histogram) => "handler_call_duration_seconds",
    /// Completed REST API requests.
    rest_requests: Family<RestLabels, Counter> = Family::default() => "rest_requests",
    /// Time from receiving a REST request's headers until its response.
    rest_seconds: Family<RestOperationLabel, Histogram> = Family::new_with_constructor(duration_histogram) => "rest_request_duration_seconds",
}
