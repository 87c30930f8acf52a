//! Publishes a hub's metrics and traces. Updates happen once per iteration of the hub task's loop, per command, per
//! append or per run of records read, never per delivery.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use oncewire_core::hub::{CommandId, Hub, Stats};
use oncewire_core::log::{AppendKey, FailureCertainty, Record, Time};
use oncewire_protocol::wire::ErrorName;
use prometheus_client::metrics::counter::Counter;

use crate::engine::stats::LiveCounts;
use crate::store::RecordRun;
use crate::telemetry::{
    AckResult, Counters, GaugeShare, InvocationResult, MessageIdEvent, StreamResult,
};
use crate::traces::{MessageTracer, SpanIds};

/// Records the metrics and traces of one hub.
pub(super) struct HubMetrics {
    counters: Arc<Counters>,
    counts: Arc<LiveCounts>,
    traces: Option<MessageTracer>,
    /// The number of records in the appends that are in flight.
    queued_records: usize,
    presence_events: GaugeShare,
    open_streams: GaugeShare,
    pending_cancels: GaugeShare,
    tombstones: GaugeShare,
}

/// The start time and size of an append in flight.
pub(super) struct TimedAppend {
    started_at: Instant,
    records: usize,
    /// The keys of those of its records that were sampled for tracing.
    sampled_keys: Vec<AppendKey>,
}

impl HubMetrics {
    pub(super) fn new(
        counters: Arc<Counters>,
        counts: Arc<LiveCounts>,
        traces: Option<MessageTracer>,
    ) -> Self {
        let metrics = &counters.metrics;
        Self {
            presence_events: GaugeShare::new(&metrics.presence_events_pending),
            open_streams: GaugeShare::new(&metrics.streams_open),
            pending_cancels: GaugeShare::new(&metrics.stream_cancels_pending),
            tombstones: GaugeShare::new(&metrics.tombstones),
            counters,
            counts,
            traces,
            queued_records: 0,
        }
    }

    /// Links the record that the hub has just proposed for `command` to `span`, the trace span of the
    /// application's request. Does nothing if the request is not traced, or the command has no record.
    pub(super) fn on_command(&self, hub: &Hub, command: CommandId, span: Option<SpanIds>) {
        if let Some((traces, span)) = self.traces.as_ref().zip(span)
            && let Some(key) = hub.last_proposed_key(command)
        {
            traces.link_request(&key, span);
        }
    }

    pub(super) fn on_append_start(&mut self, records: &[Arc<Record>]) -> TimedAppend {
        self.queued_records += records.len();
        self.counters
            .metrics
            .append_queue
            .observe(self.queued_records as f64);
        let sampled_keys = self
            .traces
            .as_ref()
            .map(|traces| traces.on_append_start(records))
            .unwrap_or_default();
        let started_at = Instant::now();
        self.counts.progress.on_append_start(started_at);
        TimedAppend {
            started_at,
            records: records.len(),
            sampled_keys,
        }
    }

    pub(super) fn on_append_end(
        &mut self,
        append: TimedAppend,
        outcome: Result<(), FailureCertainty>,
    ) {
        if let Err(certainty) = outcome {
            self.counters.appends_failed.inc(certainty);
            if let Some(traces) = &self.traces {
                traces.on_append_failed(&append.sampled_keys, certainty);
            }
        }
        self.queued_records -= append.records;
        self.counts.progress.on_append_end(append.started_at);
        self.counters
            .metrics
            .append_seconds
            .observe(append.started_at.elapsed().as_secs_f64());
    }

    /// Observes the hub's lag: the age of the first record in a run that was just read from the log.
    pub(super) fn on_records(&self, now: Time, batch: &RecordRun) {
        if let Some((_, first)) = batch.first() {
            let lag_ms = now.0.saturating_sub(first.time.0);
            self.counters
                .metrics
                .apply_lag_seconds
                .observe(lag_ms as f64 / 1000.0);
        }
    }

    /// Updates the gauges and counts that describe the hub's state.
    pub(super) fn observe(&mut self, hub: &Hub) {
        self.presence_events.set(hub.pending_presence_events());
        self.open_streams.set(hub.open_stream_count());
        self.pending_cancels.set(hub.pending_cancel_count());
        self.tombstones.set(hub.tombstone_count());

        let counts = &self.counts;
        if let Some(applied) = hub.applied_offset() {
            counts.progress.set_applied(applied);
        }
        counts
            .retained_bytes
            .store(hub.retained_bytes(), Ordering::Relaxed);
        if hub.subscription_count() > 0 || counts.has_subscriptions.load(Ordering::Relaxed) {
            let degraded = hub.degraded_subscriptions();
            *counts.degraded_subscriptions.lock() = degraded;
            counts
                .has_subscriptions
                .store(hub.subscription_count() > 0, Ordering::Relaxed);
        }
    }

    /// Adds the statistics that the hub collected during an iteration to the metrics.
    pub(super) fn on_iteration_end(&self, stats: Stats) {
        if stats == Stats::default() {
            return;
        }
        self.counts
            .add_messages(stats.incoming.messages, stats.outgoing.messages);
        if stats.retries_guarded > 0 {
            let total = &self.counts.totals.retries_guarded;
            total.fetch_add(stats.retries_guarded, Ordering::Relaxed);
        }

        let metrics = &self.counters.metrics;
        add(&metrics.messages_in, stats.incoming.messages);
        add(&metrics.bytes_in, stats.incoming.bytes);
        add(&metrics.messages_out, stats.outgoing.messages);
        add(&metrics.bytes_out, stats.outgoing.bytes);
        add(&metrics.redelivered, stats.redelivered);
        add(&metrics.ack_floor_updates, stats.ack_floors);
        add(&metrics.throttled, stats.throttled);
        add(&metrics.paused, stats.paused);
        add(&metrics.rate_limited, stats.ended_for_rate);
        add(&metrics.rolled_back, stats.ended_for_rollback);
        add(&metrics.presence_messages, stats.presence_messages);
        add(&metrics.group_state_messages, stats.group_state_messages);
        add(&metrics.presence_suspensions, stats.presence_suspensions);
        add(
            &metrics.presence_events_dropped,
            stats.presence_events_dropped,
        );
        add(&metrics.rewinds, stats.rewinds);
        add(&metrics.rewound_messages, stats.rewound_messages);
        add(&metrics.rewinds_incomplete, stats.rewinds_incomplete);
        add(&metrics.rewinds_compacted, stats.rewinds_compacted);
        add(&metrics.replaced, stats.replaced);
        add(&metrics.history_evicted, stats.history_evicted);
        add(&metrics.token_renewals, stats.renewals);
        add(&metrics.token_revocations, stats.revocations);
        add(&metrics.publishes_fenced, stats.publishes_fenced);
        add(&metrics.transactions, stats.transactions);
        add(&metrics.streams_started, stats.streams.started);
        add(&metrics.stream_parts, stats.streams.parts);

        let acks = &self.counters.acks;
        acks.add(AckResult::Success, stats.acks_succeeded);
        for (error, count) in stats.acks_failed {
            acks.add(ack_result(error), count);
        }

        let ids = &self.counters.message_ids;
        ids.add(MessageIdEvent::Duplicate, stats.message_id_duplicates);
        ids.add(MessageIdEvent::PayloadMismatch, stats.message_id_conflicts);
        ids.add(
            MessageIdEvent::EvictedEarly,
            stats.message_ids_evicted_early,
        );

        let invocations = &self.counters.invocations;
        invocations.add(InvocationResult::Executed, stats.invocations_executed);
        invocations.add(InvocationResult::Replayed, stats.invocations_replayed);
        invocations.add(InvocationResult::Failed, stats.invocations_failed);

        let streams_ended = &self.counters.streams_ended;
        streams_ended.add(StreamResult::Completed, stats.streams.completed);
        streams_ended.add(StreamResult::Aborted, stats.streams.aborted);
        streams_ended.add(StreamResult::TimedOut, stats.streams.timed_out);
        streams_ended.add(StreamResult::Cancelled, stats.streams.cancelled);
        streams_ended.add(StreamResult::Failed, stats.streams.failed);
    }
}

/// Adds `count` to `counter`. All hubs share the counters, so writes contend, and a zero is not written.
fn add(counter: &Counter, count: u64) {
    if count > 0 {
        counter.inc_by(count);
    }
}

/// Returns the metric label for an ack that carries `error`.
fn ack_result(error: ErrorName) -> AckResult {
    match error {
        ErrorName::Duplicate => AckResult::Duplicate,
        ErrorName::PayloadMismatch => AckResult::PayloadMismatch,
        ErrorName::AlreadyUsed => AckResult::AlreadyUsed,
        ErrorName::Forbidden => AckResult::Forbidden,
        ErrorName::TooManyRequests => AckResult::TooManyRequests,
        ErrorName::BadRequest | ErrorName::NotFound | ErrorName::StreamNotFound => {
            AckResult::BadRequest
        }
        ErrorName::Compacted => AckResult::Compacted,
        ErrorName::Stale => AckResult::Stale,
        ErrorName::Expired => AckResult::Expired,
        // Of these errors, the gateway puts only `InternalServerError` into an ack.
        ErrorName::InternalServerError
        | ErrorName::NotKept
        | ErrorName::Cancelled
        | ErrorName::InvalidSequenceId
        | ErrorName::IdleTimeout
        | ErrorName::UserError
        | ErrorName::Other => AckResult::InternalServerError,
    }
}
