//! Makes sampling decisions and queues finished spans for export. Ending a span never waits for the
//! collector.

use std::borrow::Cow;
use std::num::NonZero;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::HeaderMap;
use opentelemetry::trace::{SpanContext, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue, Value};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor as _,
};
use tokio::sync::Semaphore;

use super::parent::SpanIds;
use crate::telemetry::{Counters, SpanResult};

/// The maximum number of spans waiting for export. Further spans are dropped and counted.
pub const QUEUED_SPANS_MAX: usize = 4096;
/// The maximum number of deliveries, each of one message to one client, that are traced concurrently. Further
/// deliveries get no span.
pub(super) const DELIVERIES_MAX: usize = 4096;
/// The maximum number of spans in one request to the collector.
const EXPORT_SPANS_MAX: usize = 512;
/// The interval at which queued spans are exported even if there are fewer than `EXPORT_SPANS_MAX`.
const EXPORT_DELAY: Duration = Duration::from_secs(1);
/// The longest time that shutdown waits for the collector.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates sampled spans and exports them in the background.
#[derive(Debug)]
pub struct Tracer {
    processor: BatchSpanProcessor,
    /// The free slots in the export queue of `processor`. They are tracked here so that dropped spans can be
    /// counted, because `processor` does not tell its caller when it drops one.
    queue_slots: Arc<Semaphore>,
    /// Limits the deliveries that are traced concurrently.
    pub(super) delivery_slots: Semaphore,
    /// Of the traces that start at this gateway, one in this many is sampled. Zero samples none.
    sample_one_in: u64,
    counters: Arc<Counters>,
}

impl Tracer {
    pub(super) fn new(
        exporter: impl SpanExporter + 'static,
        sample_one_in: u64,
        counters: Arc<Counters>,
    ) -> Self {
        let queue_slots = Arc::new(Semaphore::new(QUEUED_SPANS_MAX));
        let batch_config = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUED_SPANS_MAX)
            .with_max_export_batch_size(EXPORT_SPANS_MAX)
            .with_scheduled_delay(EXPORT_DELAY);
        let exporter = CountingExporter {
            exporter,
            queue_slots: Arc::clone(&queue_slots),
            counters: Arc::clone(&counters),
        };
        let processor = BatchSpanProcessor::new(exporter, batch_config.build());
        let delivery_slots = Semaphore::new(DELIVERIES_MAX);
        Self {
            processor,
            queue_slots,
            delivery_slots,
            sample_one_in,
            counters,
        }
    }

    /// Starts a new trace and returns its root span, or `None` if the trace is not sampled.
    pub fn start_trace(
        &'static self,
        kind: SpanKind,
        name: impl FnOnce() -> String,
    ) -> Option<Span> {
        self.sample(rand::random())
            .map(|ids| self.root_span(ids, kind, name()))
    }

    /// Starts the span of an incoming request, or returns `None` if the request is not sampled.
    ///
    /// If `headers` has a valid `traceparent`, the span joins that trace, and the header's sampled flag alone
    /// decides if the request is sampled. A caller can thus bypass the sampling rate, so use this only for
    /// requests from trusted callers. Without such a header, this is like `start_trace`.
    pub fn start_server_span(
        &'static self,
        headers: &HeaderMap,
        name: impl FnOnce() -> String,
    ) -> Option<Span> {
        let Some((caller, is_sampled)) = SpanIds::from_headers(headers) else {
            return self.start_trace(SpanKind::Server, name);
        };
        is_sampled.then(|| {
            let mut span = self.child_span(caller, name());
            span.kind = SpanKind::Server;
            span
        })
    }

    /// Returns the ids of a trace's root span, if the trace is sampled. The result depends only on the trace
    /// id and the sampling rate, so gateways with the same rate agree on it.
    pub(super) fn sample(&self, trace_id: u128) -> Option<SpanIds> {
        let is_sampled = (trace_id as u64).checked_rem(self.sample_one_in) == Some(0);
        is_sampled.then_some(SpanIds {
            trace_id,
            span_id: (trace_id >> 64) as u64 | 1,
        })
    }

    pub(super) fn root_span(
        &'static self,
        ids: SpanIds,
        kind: SpanKind,
        name: impl Into<Cow<'static, str>>,
    ) -> Span {
        Span {
            tracer: self,
            ids,
            parent_span_id: 0,
            kind,
            name: name.into(),
            started_at: SystemTime::now(),
            ended_at: None,
            attributes: Vec::new(),
            error: None,
        }
    }

    pub(super) fn child_span(
        &'static self,
        parent: SpanIds,
        name: impl Into<Cow<'static, str>>,
    ) -> Span {
        let ids = SpanIds {
            span_id: rand::random::<NonZero<u64>>().get(),
            ..parent
        };
        let mut span = self.root_span(ids, SpanKind::Internal, name);
        span.parent_span_id = parent.span_id;
        span
    }

    /// Exports the queued spans and stops exporting. Blocks for at most [`SHUTDOWN_TIMEOUT`].
    pub(super) fn shutdown(&self) {
        if let Err(error) = self.processor.shutdown_with_timeout(SHUTDOWN_TIMEOUT) {
            tracing::warn!(%error, "the last spans were not exported");
        }
    }

    /// Blocks until the queue is exported.
    #[cfg(test)]
    pub(super) fn flush(&self) {
        while self.processor.force_flush().is_err() {}
    }
}

/// A sampled span. It ends when it is dropped.
#[derive(Debug)]
pub struct Span {
    tracer: &'static Tracer,
    ids: SpanIds,
    /// The parent's span id, or 0 for a root span.
    parent_span_id: u64,
    kind: SpanKind,
    name: Cow<'static, str>,
    pub(super) started_at: SystemTime,
    /// The time at which the span ended. If `None`, the time of the drop is used.
    pub(super) ended_at: Option<SystemTime>,
    attributes: Vec<KeyValue>,
    /// The error description, if the span failed. It is a static string, so that it can't leak a secret.
    pub error: Option<&'static str>,
}

impl Span {
    /// Returns this span's ids, for creating child spans.
    pub fn as_parent(&self) -> SpanIds {
        self.ids
    }

    /// Adds an attribute. An earlier attribute with the same key is not replaced.
    pub fn set_attribute(&mut self, key: &'static str, value: impl Into<Value>) {
        self.attributes.push(KeyValue::new(key, value));
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let Ok(permit) = self.tracer.queue_slots.try_acquire() else {
            return self.tracer.counters.spans.inc(SpanResult::QueueFull);
        };
        permit.forget();
        let trace_id = self.ids.trace_id.into();
        let span_id = self.ids.span_id.into();
        self.tracer.processor.on_end(SpanData {
            span_context: SpanContext::new(
                trace_id,
                span_id,
                TraceFlags::SAMPLED,
                false,
                TraceState::NONE,
            ),
            parent_span_id: self.parent_span_id.into(),
            parent_span_is_remote: self.kind == SpanKind::Server && self.parent_span_id != 0,
            span_kind: self.kind.clone(),
            name: std::mem::take(&mut self.name),
            start_time: self.started_at,
            end_time: self
                .ended_at
                .unwrap_or_else(SystemTime::now)
                .max(self.started_at),
            attributes: std::mem::take(&mut self.attributes),
            dropped_attributes_count: 0,
            events: Default::default(),
            links: Default::default(),
            status: self.error.map_or(Status::Unset, Status::error),
            instrumentation_scope: InstrumentationScope::builder("oncewire").build(),
        });
    }
}

/// An exporter wrapper that counts the spans of each export as exported or failed, and frees their queue
/// slots.
#[derive(Debug)]
struct CountingExporter<E> {
    exporter: E,
    queue_slots: Arc<Semaphore>,
    counters: Arc<Counters>,
}

impl<E: SpanExporter> SpanExporter for CountingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let span_count = batch.len();
        let outcome = self.exporter.export(batch).await;
        self.queue_slots.add_permits(span_count);
        let result = if outcome.is_ok() {
            SpanResult::Exported
        } else {
            SpanResult::ExportFailed
        };
        self.counters.spans.add(result, span_count as u64);
        outcome
    }
}
