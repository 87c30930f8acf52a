//! Traces the sampled records of one hub from their append through the fold.
//!
//! The log stores no trace data. The trace id of a client's publish is a hash of its record's
//! `AppendKey`. So all gateways sample the same publishes and derive
//! the same ids. A REST request has its own trace, whose id only the gateway that received the request knows.

use std::num::NonZero;
use std::sync::Arc;

use lru::LruCache;
use oncewire_core::hub::{FoldObserver, Observer};
use oncewire_core::log::{
    AppendKey, Body, FailureCertainty, MessageRecord, Record, SessionIdentity,
};
use oncewire_core::session::DeliveryObserver;
use oncewire_protocol::wire::HubName;
use opentelemetry::trace::{SpanBuilder, SpanKind};
use parking_lot::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::delivery;
use super::parent::SpanIds;
use super::tracer::{Span, Tracer};

/// The maximum number of sampled records tracked per hub. Beyond that the oldest is forgotten, and its open
/// spans end with an error.
pub(super) const RECORDS_MAX: usize = 1024;

/// The initial error of a record's spans. It is cleared when the record is read back from the log, so only a
/// span that ends before that reports it.
const NOT_READ_BACK: Option<&str> = Some("the record was not read back from the log");

/// The message tracer of one hub. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MessageTracer {
    tracer: &'static Tracer,
    hub: HubName,
    /// The seed for hashing record keys. It is derived from the hub's name, because different hubs use the
    /// same keys, and their records must not get the same trace ids.
    seed: u64,
    /// The latest sampled records that this gateway has appended or is about to append, by the hash of their
    /// key.
    records: Arc<Mutex<LruCache<u128, TracedRecord>>>,
}

#[derive(Debug)]
struct TracedRecord {
    /// The parent of the record's append and fold spans: a client's publish or a REST request.
    parent: SpanIds,
    /// The root span of a client's publish. Open until the publisher's gateway has folded the record, or the
    /// append has definitely failed. `None` after that, and for the record of a REST request.
    publish: Option<Span>,
    /// The append span. Open from the start of the append until the hub folds the record, or the append
    /// fails. `None` at all other times.
    append: Option<Span>,
}

impl MessageTracer {
    /// Creates the message tracer for `hub`.
    pub fn new(tracer: &'static Tracer, hub: &HubName) -> Self {
        // Unlike `LruCache::new`, this does not preallocate the table.
        let mut records = LruCache::unbounded();
        records.resize(NonZero::new(RECORDS_MAX).unwrap_or(NonZero::<usize>::MIN));
        let seed = xxh3_64(hub.as_str().as_bytes());
        Self {
            tracer,
            hub: hub.clone(),
            seed,
            records: Arc::new(Mutex::new(records)),
        }
    }

    /// Links the record with this key to the span of the sampled REST request that produced it.
    pub fn link_request(&self, key: &AppendKey, parent: SpanIds) {
        self.records.lock().put(
            self.hash(key),
            TracedRecord {
                parent,
                publish: None,
                append: None,
            },
        );
    }

    /// Call it just before `records` are appended. Starts an append span for each sampled record, that is,
    /// each of these:
    ///
    /// * A client's publish that `sample_publish` selects. Its root span is started too, unless an earlier
    ///   attempt to append the record has done so.
    /// * A record that was passed to `link_request`.
    ///
    /// Returns the keys of the sampled records, to pass to `on_append_failed` if the append fails.
    pub fn on_append_start(&self, records: &[Arc<Record>]) -> Vec<AppendKey> {
        let mut traced_records = self.records.lock();
        let mut sampled_keys = Vec::new();
        for record in records {
            let hash = self.hash(&record.key.append);
            let traced = match self.sample_publish(record, hash) {
                Some(ids) => Some(
                    traced_records.get_or_insert_mut(hash, || self.start_publish_span(ids, record)),
                ),
                None => traced_records.peek_mut(&hash),
            };
            let Some(traced) = traced else { continue };
            let append = traced
                .append
                .insert(self.tracer.child_span(traced.parent, "append"));
            append.set_attribute("oncewire.append.records", records.len() as i64);
            append.error = NOT_READ_BACK;
            sampled_keys.push(record.key.append);
        }
        sampled_keys
    }

    /// Ends the append spans of the records with these `keys` with an error. If the records were definitely
    /// not stored, ends their publish spans with an error too. Otherwise those stay open, because the append
    /// is retried.
    pub fn on_append_failed(&self, keys: &[AppendKey], certainty: FailureCertainty) {
        let mut traced_records = self.records.lock();
        for key in keys {
            let Some(traced) = traced_records.peek_mut(&self.hash(key)) else {
                continue;
            };
            take_span(&mut traced.append, Some("the append failed"));
            if certainty == FailureCertainty::Definite {
                take_span(&mut traced.publish, Some("the message was not stored"));
            }
        }
    }

    /// Starts the root span of a client's publish, and returns a `TracedRecord` that holds it.
    fn start_publish_span(&self, ids: SpanIds, record: &Record) -> TracedRecord {
        let builder = SpanBuilder::from_name("publish").with_kind(SpanKind::Server);
        let mut span = self.tracer.root_span(ids, builder);
        span.error = NOT_READ_BACK;
        span.set_attribute("oncewire.hub", self.hub.to_string());
        span.set_attribute(
            "oncewire.message.bytes",
            record.body.published().map_or(0, |(_, bytes)| bytes as i64),
        );
        if let Some(publisher) = record.body.connection_id() {
            span.set_attribute("oncewire.connection_id", publisher.to_string());
        }
        TracedRecord {
            parent: ids,
            publish: Some(span),
            append: None,
        }
    }

    /// Returns the ids of the root span if `record` is a client's publish and is sampled. `hash` is the hash
    /// of the record's key, and becomes the trace id.
    fn sample_publish(&self, record: &Record, hash: u128) -> Option<SpanIds> {
        if !matches!(record.body, Body::Message(MessageRecord::Published(_))) {
            return None;
        }
        self.tracer.sample(hash)
    }

    fn hash(&self, key: &AppendKey) -> u128 {
        let numbers = [key.boot.0, key.counter.into()];
        xxh3_128_with_seed(
            numbers.map(|number| number.to_le_bytes()).as_flattened(),
            self.seed,
        )
    }
}

impl Observer for MessageTracer {
    fn on_apply(&self, record: &Record, is_own: bool) -> Option<Box<dyn FoldObserver>> {
        let hash = self.hash(&record.key.append);
        let mut publish = None;
        let parent = match self.records.lock().peek_mut(&hash) {
            Some(traced) => {
                take_span(&mut traced.append, None);
                if is_own {
                    publish = take_span(&mut traced.publish, None);
                }
                traced.parent
            }
            None => self.sample_publish(record, hash)?,
        };
        let span = self.tracer.child_span(parent, "fold");
        Some(Box::new(FoldSpan {
            tracer: self.tracer,
            span,
            _publish: publish,
        }))
    }
}

/// Takes the span out of `slot`, if there is one, and replaces its error with `error`, where `None` means
/// success. The span ends when the caller drops it.
fn take_span(slot: &mut Option<Span>, error: Option<&'static str>) -> Option<Span> {
    slot.as_mut()?.error = error;
    slot.take()
}

/// The span of one gateway's fold of a record. It is the parent of the record's `deliver` spans.
struct FoldSpan {
    tracer: &'static Tracer,
    span: Span,
    /// Held so that the publish span ends right after the fold span.
    _publish: Option<Span>,
}

impl FoldObserver for FoldSpan {
    fn on_deliver(&self, receiver: &SessionIdentity) -> Option<Box<dyn DeliveryObserver>> {
        delivery::trace_delivery(self.tracer, self.span.as_parent(), receiver)
    }
}
