//! Publishes a hub's metrics and traces. Updates happen once per turn (an iteration of the hub task's
//! loop), per command, per append or per page of records read, never per delivery.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use oncewire_protocol::hub::{CommandId, Hub, Stats, StreamStats};
use oncewire_protocol::log::{AppendKey, FailureCertainty, Record, Time};
use oncewire_protocol::wire::ErrorName;

use crate::engine::stats::LiveCounts;
use crate::store::RecordPage;
use crate::telemetry::{
    AckResult, AppendFailure, Counters, InvocationResult, MessageIdEvent, StreamResult,
};
use crate::traces::{MessageTracer, SpanIds};

/// Records the metrics and traces of one hub.
pub(super) struct HubMetrics {
    counters: Arc<Counters>,
    counts: Arc<LiveCounts>,
    traces: Option<MessageTracer>,
    /// The number of records in the appends that are in flight.
    queued_records: usize,
    /// The amount that this hub has added to the metric `presence_events_pending`, which all hubs share.
    pending_presence_events: usize,
    /// This hub's share of the gauge of open streams.
    open_streams: usize,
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
        Self {
            counters,
            counts,
            traces,
            queued_records: 0,
            pending_presence_events: 0,
            open_streams: 0,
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
        TimedAppend {
            started_at: Instant::now(),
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
            self.counters.appends_failed.inc(match certainty {
                FailureCertainty::Definite => AppendFailure::Definite,
                FailureCertainty::Indefinite => AppendFailure::Indefinite,
            });
            if let Some(traces) = &self.traces {
                traces.on_append_failed(&append.sampled_keys, certainty);
            }
        }
        self.queued_records -= append.records;
        self.counters
            .metrics
            .append_seconds
            .observe(append.started_at.elapsed().as_secs_f64());
    }

    /// Observes the hub's lag: the age of the first record in a page that was just read from the log.
    pub(super) fn on_records(&self, now: Time, batch: &RecordPage) {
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
        self.set_pending_presence_events(hub.pending_presence_events());
        self.set_open_streams(hub.open_stream_count());
        let counts = &self.counts;
        counts
            .retained_bytes
            .store(hub.retained_bytes(), Ordering::Relaxed);
        counts
            .has_subscriptions
            .store(hub.subscription_count() > 0, Ordering::Relaxed);
    }

    fn set_pending_presence_events(&mut self, count: usize) {
        let old_count = std::mem::replace(&mut self.pending_presence_events, count);
        if count != old_count {
            self.counters
                .metrics
                .presence_events_pending
                .inc_by(count as i64 - old_count as i64);
        }
    }

    fn set_open_streams(&mut self, count: usize) {
        let old_count = std::mem::replace(&mut self.open_streams, count);
        if count != old_count {
            self.counters
                .metrics
                .streams_open
                .inc_by(count as i64 - old_count as i64);
        }
    }

    /// Adds the statistics that the hub collected during a turn to the metrics.
    pub(super) fn on_turn_end(&self, stats: Stats) {
        if stats == Stats::default() {
            return;
        }
        let Stats {
            incoming,
            outgoing,
            redelivered,
            ack_floors,
            throttled,
            ended_for_rate,
            ended_for_rollback,
            acks_succeeded,
            acks_failed,
            retries_guarded,
            message_id_duplicates,
            message_id_conflicts,
            message_ids_evicted_early,
            publishes_fenced,
            presence_messages,
            presence_suspensions,
            presence_events_dropped,
            transactions,
            invocations_executed,
            invocations_replayed,
            invocations_failed,
            rewinds,
            rewound_messages,
            rewinds_incomplete,
            rewinds_compacted,
            history_evicted,
            streams,
        } = stats;
        let Counters {
            metrics,
            acks,
            message_ids,
            invocations,
            ..
        } = &*self.counters;
        self.counts
            .add_messages(incoming.messages, outgoing.messages);
        metrics.messages_in.inc_by(incoming.messages);
        metrics.bytes_in.inc_by(incoming.bytes);
        metrics.messages_out.inc_by(outgoing.messages);
        metrics.bytes_out.inc_by(outgoing.bytes);
        if redelivered + ack_floors + throttled + ended_for_rate + ended_for_rollback > 0 {
            metrics.redelivered.inc_by(redelivered);
            metrics.ack_floor_updates.inc_by(ack_floors);
            metrics.throttled.inc_by(throttled);
            metrics.rate_limited.inc_by(ended_for_rate);
            metrics.rolled_back.inc_by(ended_for_rollback);
        }
        acks.add(AckResult::Success, acks_succeeded);
        for (error, count) in acks_failed {
            acks.add(ack_result(error), count);
        }
        if presence_messages + presence_events_dropped > 0 {
            metrics.presence_messages.inc_by(presence_messages);
            metrics.presence_suspensions.inc_by(presence_suspensions);
            metrics
                .presence_events_dropped
                .inc_by(presence_events_dropped);
        }
        if rewinds + rewinds_compacted + history_evicted > 0 {
            metrics.rewinds.inc_by(rewinds);
            metrics.rewound_messages.inc_by(rewound_messages);
            metrics.rewinds_incomplete.inc_by(rewinds_incomplete);
            metrics.rewinds_compacted.inc_by(rewinds_compacted);
            metrics.history_evicted.inc_by(history_evicted);
        }
        if streams != StreamStats::default() {
            self.add_stream_stats(streams);
        }
        let message_id_events =
            message_id_duplicates + message_id_conflicts + message_ids_evicted_early;
        let answered = invocations_executed + invocations_replayed + invocations_failed;
        // All hubs share the counters, so writes to them contend. Skip the rarely used ones if there is
        // nothing to add.
        if retries_guarded + message_id_events + publishes_fenced + transactions + answered == 0 {
            return;
        }
        self.counts
            .totals
            .retries_guarded
            .fetch_add(retries_guarded, Ordering::Relaxed);
        message_ids.add(MessageIdEvent::Duplicate, message_id_duplicates);
        message_ids.add(MessageIdEvent::PayloadMismatch, message_id_conflicts);
        message_ids.add(MessageIdEvent::EvictedEarly, message_ids_evicted_early);
        metrics.publishes_fenced.inc_by(publishes_fenced);
        metrics.transactions.inc_by(transactions);
        invocations.add(InvocationResult::Executed, invocations_executed);
        invocations.add(InvocationResult::Replayed, invocations_replayed);
        invocations.add(InvocationResult::Failed, invocations_failed);
    }

    fn add_stream_stats(&self, stats: StreamStats) {
        let Counters {
            metrics,
            streams_ended,
            ..
        } = &*self.counters;
        metrics.streams_started.inc_by(stats.started);
        metrics.stream_parts.inc_by(stats.parts);
        streams_ended.add(StreamResult::Completed, stats.completed);
        streams_ended.add(StreamResult::Aborted, stats.aborted);
        streams_ended.add(StreamResult::TimedOut, stats.timed_out);
        streams_ended.add(StreamResult::Cancelled, stats.cancelled);
        streams_ended.add(StreamResult::Failed, stats.failed);
    }
}

impl Drop for HubMetrics {
    fn drop(&mut self) {
        self.set_pending_presence_events(0);
        self.set_open_streams(0);
    }
}

/// Returns the metric label for an ack that carries `error`.
fn ack_result(error: ErrorName) -> AckResult {
    match error {
        ErrorName::Duplicate => AckResult::Duplicate,
        ErrorName::PayloadMismatch => AckResult::PayloadMismatch,
        ErrorName::Forbidden => AckResult::Forbidden,
        ErrorName::TooManyRequests => AckResult::TooManyRequests,
        ErrorName::BadRequest | ErrorName::StreamNotFound => AckResult::BadRequest,
        ErrorName::Compacted => AckResult::Compacted,
        ErrorName::Stale => AckResult::Stale,
        // Of these errors, only `InternalServerError` occurs in an ack. The others are for invocations and
        // streams.
        ErrorName::InternalServerError
        | ErrorName::NotKept
        | ErrorName::Cancelled
        | ErrorName::InvalidSequenceId
        | ErrorName::IdleTimeout
        | ErrorName::UserError => AckResult::InternalServerError,
    }
}
