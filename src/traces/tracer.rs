//! Starts sampled spans with the OpenTelemetry SDK's tracer.

use std::time::{Duration, SystemTime};

use axum::http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanId, SpanKind, Status, TraceContextExt as _, TraceId, Tracer as _,
    TracerProvider as _,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    IdGenerator, RandomIdGenerator, SamplingDecision, SdkTracer, SdkTracerProvider, ShouldSample,
};
use tokio::sync::Semaphore;

use super::parent::SpanIds;
use super::queue::ExportQueue;

/// The maximum number of deliveries, each of one message to one client, that are traced
/// concurrently. Further deliveries get no span.
pub(super) const DELIVERIES_MAX: usize = 4096;
/// The longest time that shutdown waits for the collector.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates sampled spans and exports them in the background.
#[derive(Debug)]
pub struct Tracer {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    /// A copy of the provider's sampler, to decide on a trace before any span is built.
    sampler: Box<dyn ShouldSample>,
    /// Limits the deliveries that are traced concurrently.
    pub(super) delivery_slots: Semaphore,
}

impl Tracer {
    pub(super) fn new(queue: ExportQueue, sampler: Box<dyn ShouldSample>) -> Self {
        let provider = SdkTracerProvider::builder()
            .with_span_processor(queue)
            .with_sampler(sampler.clone())
            .with_id_generator(PresetIds)
            .build();
        Self {
            tracer: provider.tracer("oncewire"),
            provider,
            sampler,
            delivery_slots: Semaphore::new(DELIVERIES_MAX),
        }
    }

    /// Starts a new trace and returns its root span, or `None` if the trace is not sampled.
    pub fn start_trace(&self, kind: SpanKind, name: impl FnOnce() -> String) -> Option<Span> {
        let ids = self.sample(rand::random())?;
        Some(self.root_span(ids, SpanBuilder::from_name(name()).with_kind(kind)))
    }

    /// Starts the span of an incoming request, or returns `None` if the request is not sampled.
    ///
    /// If `headers` has a valid `traceparent`, the span joins that trace, and a parent-based sampler
    /// follows the header's flag. A caller can thus bypass the sampling rate, so use this only for
    /// requests from trusted callers. Without such a header, this is like `start_trace`.
    pub fn start_server_span(
        &self,
        headers: &HeaderMap,
        name: impl FnOnce() -> String,
    ) -> Option<Span> {
        let caller = TraceContextPropagator::new().extract(&HeaderExtractor(headers));
        if !caller.has_active_span() || !has_strict_traceparent(headers) {
            return self.start_trace(SpanKind::Server, name);
        }
        let builder = SpanBuilder::from_name(name()).with_kind(SpanKind::Server);
        let span = self.start(builder, &caller);
        span.inner.is_recording().then_some(span)
    }

    /// Returns the ids of a trace's root span, if the trace is sampled. The result depends only on
    /// the trace id and the sampler, so gateways with the same settings agree on it.
    pub(super) fn sample(&self, trace_id: u128) -> Option<SpanIds> {
        let ids = SpanIds {
            trace_id: trace_id.into(),
            span_id: SpanId::from((trace_id >> 64) as u64 | 1),
        };
        let result =
            self.sampler
                .should_sample(None, ids.trace_id, "", &SpanKind::Server, &[], &[]);
        (result.decision == SamplingDecision::RecordAndSample).then_some(ids)
    }

    /// Starts a root span with the `ids` that [`Tracer::sample`] has returned.
    pub(super) fn root_span(&self, ids: SpanIds, builder: SpanBuilder) -> Span {
        let _preset = Context::new().with_value(ids).attach();
        self.start(builder, &Context::new())
    }

    pub(super) fn child_span(&self, parent: SpanIds, name: &'static str) -> Span {
        self.start(SpanBuilder::from_name(name), &parent.to_context())
    }

    pub(super) fn start(&self, builder: SpanBuilder, parent: &Context) -> Span {
        Span {
            inner: self.tracer.build_with_context(builder, parent),
            error: None,
        }
    }

    /// Exports the queued spans and stops exporting. Blocks for at most [`SHUTDOWN_TIMEOUT`].
    pub(super) fn shutdown(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT) {
            tracing::warn!(%error, "the last spans were not exported");
        }
    }

    /// Blocks until the queue is exported.
    #[cfg(test)]
    pub(super) fn flush(&self) {
        while self.provider.force_flush().is_err() {}
    }
}

/// Generates the [`SpanIds`] in the current context, or else random ids. The SDK has no other way
/// to choose a span's ids, and all gateways must derive the same ones for a publish.
#[derive(Debug)]
struct PresetIds;

impl IdGenerator for PresetIds {
    fn new_trace_id(&self) -> TraceId {
        match Context::current().get::<SpanIds>() {
            Some(ids) => ids.trace_id,
            None => RandomIdGenerator::default().new_trace_id(),
        }
    }

    fn new_span_id(&self) -> SpanId {
        match Context::current().get::<SpanIds>() {
            Some(ids) => ids.span_id,
            None => RandomIdGenerator::default().new_span_id(),
        }
    }
}

/// A sampled span. It ends when it is dropped.
#[derive(Debug)]
pub struct Span {
    inner: opentelemetry_sdk::trace::Span,
    /// The error description, if the span failed. Unlike the SDK's status, it can be cleared again.
    /// It is a static string, so that it can't leak a secret.
    pub error: Option<&'static str>,
}

impl Span {
    /// Returns this span's ids, for creating child spans.
    pub fn as_parent(&self) -> SpanIds {
        let context = self.inner.span_context();
        SpanIds {
            trace_id: context.trace_id(),
            span_id: context.span_id(),
        }
    }

    /// Adds an attribute. An earlier attribute with the same key is not replaced.
    pub fn set_attribute(&mut self, key: &'static str, value: impl Into<Value>) {
        self.inner.set_attribute(KeyValue::new(key, value));
    }

    /// Ends the span at `time`, without an error.
    pub(super) fn succeed_at(mut self, time: SystemTime) {
        self.inner.end_with_timestamp(time);
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(error) = self.error {
            self.inner.set_status(Status::error(error));
        }
    }
}

/// Checks the fields of `traceparent` as W3C Trace Context defines them. The SDK's propagator also accepts
/// signs and additional zeros.
fn has_strict_traceparent(headers: &HeaderMap) -> bool {
    let Some(header) = headers.get("traceparent") else {
        return false;
    };
    let fields = header.as_bytes().split(|byte| *byte == b'-');
    fields
        .zip([2, 32, 16, 2])
        .all(|(field, digits)| field.len() == digits && field.iter().all(u8::is_ascii_hexdigit))
}
