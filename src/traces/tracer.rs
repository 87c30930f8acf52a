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

use super::parent::Parent;
use crate::telemetry::{Counters, SpanResult};

/// The maximum number of spans waiting for export. Further spans are dropped and counted.
pub const QUEUED_SPANS_MAX: usize = 4096;
/// The maximum number of deliveries traced concurrently. Further deliveries get no span.
pub(super) const DELIVERIES_MAX: usize = 4096;
/// The maximum number of spans in one request to the collector.
const EXPORT_SPANS_MAX: usize = 512;
/// The time after which a partial batch is exported.
const EXPORT_DELAY: Duration = Duration::from_secs(1);
/// The time that shutdown waits for the collector.
const LAST_EXPORT_WAIT: Duration = Duration::from_secs(2);

/// Creates sampled spans and exports them in the background.
#[derive(Debug)]
pub struct Tracer {
    processor: BatchSpanProcessor,
    /// The free slots in the processor's queue. They are tracked here so that dropped spans can be counted.
    places: Arc<Semaphore>,
    pub(super) deliveries: Semaphore,
    sample_one_in: u64,
    counters: Arc<Counters>,
}

impl Tracer {
    pub(super) fn new(
        exporter: impl SpanExporter + 'static,
        sample_one_in: u64,
        counters: Arc<Counters>,
    ) -> Self {
        let places = Arc::new(Semaphore::new(QUEUED_SPANS_MAX));
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUED_SPANS_MAX)
            .with_max_export_batch_size(EXPORT_SPANS_MAX)
            .with_scheduled_delay(EXPORT_DELAY);
        let processor =
            BatchSpanProcessor::new(FreeingPlaces { exporter, places: Arc::clone(&places) }, batches.build());
        Self { processor, places, deliveries: Semaphore::new(DELIVERIES_MAX), sample_one_in, counters }
    }

    /// Starts a new trace and returns its root span, or `None` if the trace is not sampled.
    pub fn begin(&'static self, kind: SpanKind, name: impl FnOnce() -> String) -> Option<Span> {
        self.sample(rand::random()).map(|ids| self.root(ids, kind, name()))
    }

    /// Starts the server span of a request, if it is sampled. A `traceparent` header decides the sampling, so
    /// use this only for trusted callers.
    pub fn serve(&'static self, headers: &HeaderMap, name: impl FnOnce() -> String) -> Option<Span> {
        let Some((caller, is_sampled)) = Parent::read(headers) else {
            return self.begin(SpanKind::Server, name);
        };
        is_sampled.then(|| {
            let mut span = self.child(caller, name());
            span.kind = SpanKind::Server;
            span
        })
    }

    /// Returns the ids of a trace's root span, if the trace is sampled. The result depends only on the trace
    /// id.
    pub(super) fn sample(&self, trace: u128) -> Option<Parent> {
        let is_sampled = (trace as u64).checked_rem(self.sample_one_in) == Some(0);
        is_sampled.then_some(Parent { trace, span: (trace >> 64) as u64 | 1 })
    }

    pub(super) fn root(
        &'static self,
        ids: Parent,
        kind: SpanKind,
        name: impl Into<Cow<'static, str>>,
    ) -> Span {
        Span {
            tracer: self,
            ids,
            parent_span: 0,
            kind,
            name: name.into(),
            begun: SystemTime::now(),
            ended: None,
            attributes: Vec::new(),
            error: None,
        }
    }

    pub(super) fn child(&'static self, parent: Parent, name: impl Into<Cow<'static, str>>) -> Span {
        let ids = Parent { span: rand::random::<NonZero<u64>>().get(), ..parent };
        let mut span = self.root(ids, SpanKind::Internal, name);
        span.parent_span = parent.span;
        span
    }

    /// Blocks until the queue is exported, or for [`LAST_EXPORT_WAIT`].
    pub(super) fn shut_down(&self) {
        if let Err(error) = self.processor.shutdown_with_timeout(LAST_EXPORT_WAIT) {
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
    ids: Parent,
    /// The parent's span id, or 0 for a root span.
    parent_span: u64,
    kind: SpanKind,
    name: Cow<'static, str>,
    pub(super) begun: SystemTime,
    /// The end time, if it is earlier than the drop.
    pub(super) ended: Option<SystemTime>,
    attributes: Vec<KeyValue>,
    /// The error description, if the span failed. It is a static string, so that it can't leak a secret.
    pub error: Option<&'static str>,
}

impl Span {
    /// Returns this span's ids, for creating child spans.
    pub fn as_parent(&self) -> Parent {
        self.ids
    }

    /// Adds an attribute.
    pub fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        self.attributes.push(KeyValue::new(key, value));
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let Ok(place) = self.tracer.places.try_acquire() else {
            return self.tracer.counters.spans.count(SpanResult::QueueFull);
        };
        place.forget();
        let Parent { trace, span } = self.ids;
        self.tracer.processor.on_end(SpanData {
            span_context: SpanContext::new(
                trace.into(),
                span.into(),
                TraceFlags::SAMPLED,
                false,
                TraceState::NONE,
            ),
            parent_span_id: self.parent_span.into(),
            parent_span_is_remote: self.kind == SpanKind::Server && self.parent_span != 0,
            span_kind: self.kind.clone(),
            name: std::mem::take(&mut self.name),
            start_time: self.begun,
            end_time: self.ended.unwrap_or_else(SystemTime::now).max(self.begun),
            attributes: std::mem::take(&mut self.attributes),
            dropped_attributes_count: 0,
            events: Default::default(),
            links: Default::default(),
            status: self.error.map_or(Status::Unset, Status::error),
            instrumentation_scope: InstrumentationScope::builder("oncewire").build(),
        });
    }
}

/// An exporter wrapper that frees the spans' queue slots when their export finishes.
#[derive(Debug)]
struct FreeingPlaces<E> {
    exporter: E,
    places: Arc<Semaphore>,
}

impl<E: SpanExporter> SpanExporter for FreeingPlaces<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        let outcome = self.exporter.export(batch).await;
        self.places.add_permits(spans);
        outcome
    }
}
