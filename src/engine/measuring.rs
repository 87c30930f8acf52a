//! Publishes a shard's metrics and traces. Updates happen once per turn, append or batch of records, never
//! per delivery.

use std::sync::Arc;
use std::time::Instant;

use oncewire_protocol::hub::{CommandId, Shard, Tally};
use oncewire_protocol::log::{BootKey, Certainty, Record, Time};
use oncewire_protocol::wire::ErrorName;

use super::counts::LiveCounts;
use crate::store::Portion;
use crate::telemetry::{AckResult, Counters};
use crate::traces::{MessageTraces, Parent};

/// Records the metrics and traces of one shard.
pub(super) struct ShardMeter {
    counters: Arc<Counters>,
    hub: Arc<LiveCounts>,
    traces: Option<MessageTraces>,
    /// The number of records in the appends that are in flight.
    queued_records: usize,
}

/// The measurement of an append in flight.
pub(super) struct TimedAppend {
    begun: Instant,
    records: usize,
    sampled: Vec<BootKey>,
}

impl ShardMeter {
    pub(super) fn new(counters: Arc<Counters>, hub: Arc<LiveCounts>, traces: Option<MessageTraces>) -> Self {
        Self { counters, hub, traces, queued_records: 0 }
    }

    /// Links the record that the shard just proposed for `command` to the span of its request.
    pub(super) fn commanded(&self, shard: &Shard, command: CommandId, span: Option<Parent>) {
        if let Some((traces, span)) = self.traces.as_ref().zip(span)
            && let Some(key) = shard.just_proposed(command)
        {
            traces.requested(&key, span);
        }
    }

    pub(super) fn append_begins(&mut self, records: &[Arc<Record>]) -> TimedAppend {
        self.queued_records += records.len();
        self.counters.measures.append_queue.observe(self.queued_records as f64);
        let sampled = self.traces.as_ref().map(|traces| traces.append_begins(records)).unwrap_or_default();
        TimedAppend { begun: Instant::now(), records: records.len(), sampled }
    }

    pub(super) fn append_ended(&mut self, append: TimedAppend, outcome: Result<(), Certainty>) {
        if let (Some(traces), Err(certainty)) = (&self.traces, outcome) {
            traces.append_failed(&append.sampled, certainty);
        }
        self.queued_records -= append.records;
        self.counters.measures.append_seconds.observe(append.begun.elapsed().as_secs_f64());
    }

    pub(super) fn folds(&self, now: Time, portion: &Portion) {
        if let Some((_, first)) = portion.first() {
            let lag_ms = now.0.saturating_sub(first.time.0);
            self.counters.measures.fold_lag_seconds.observe(lag_ms as f64 / 1000.0);
        }
    }

    pub(super) fn turn_ended(&self, tally: Tally) {
        if tally == Tally::default() {
            return;
        }
        let Tally {
            incoming,
            outgoing,
            redelivered,
            marks,
            throttled,
            too_fast,
            rolled_back,
            acks_succeeded,
            acks_failed,
        } = tally;
        let Counters { measures, acks, .. } = &*self.counters;
        self.hub.add_messages(incoming.messages, outgoing.messages);
        measures.messages_in.inc_by(incoming.messages);
        measures.bytes_in.inc_by(incoming.bytes);
        measures.messages_out.inc_by(outgoing.messages);
        measures.bytes_out.inc_by(outgoing.bytes);
        measures.redelivered.inc_by(redelivered);
        measures.marks.inc_by(marks);
        measures.throttled.inc_by(throttled);
        measures.too_fast.inc_by(too_fast);
        measures.rolled_back.inc_by(rolled_back);
        acks.add(AckResult::Success, acks_succeeded);
        for (error, count) in acks_failed {
            acks.add(ack_result(error), count);
        }
    }
}

fn ack_result(error: ErrorName) -> AckResult {
    match error {
        ErrorName::Duplicate => AckResult::Duplicate,
        ErrorName::PayloadMismatch => AckResult::PayloadMismatch,
        ErrorName::Forbidden => AckResult::Forbidden,
        ErrorName::TooManyRequests => AckResult::TooManyRequests,
        ErrorName::BadRequest => AckResult::BadRequest,
        ErrorName::InternalServerError => AckResult::InternalServerError,
    }
}
