//! Span context, propagated within a task or through the `traceparent` header (W3C Trace Context).

use axum::http::HeaderMap;
use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState,
};
use opentelemetry_http::HeaderInjector;
use opentelemetry_sdk::propagation::TraceContextPropagator;

tokio::task_local! {
    /// The span of the request that this task is handling, or `None` if the request is not sampled.
    static CURRENT: Option<SpanIds>;
}

/// The ids of a sampled span, for creating child spans. Unlike a [`Context`], they are `Copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanIds {
    pub(super) trace_id: TraceId,
    pub(super) span_id: SpanId,
}

impl SpanIds {
    /// Returns a context whose active span is this one.
    pub(super) fn to_context(self) -> Context {
        let is_remote = false;
        let span = SpanContext::new(
            self.trace_id,
            self.span_id,
            TraceFlags::SAMPLED,
            is_remote,
            TraceState::NONE,
        );
        Context::new().with_remote_span_context(span)
    }

    /// Sets the `traceparent` header to this span.
    pub fn write_header(self, headers: &mut HeaderMap) {
        TraceContextPropagator::new()
            .inject_context(&self.to_context(), &mut HeaderInjector(headers));
        // The propagator writes this header although it is empty.
        headers.remove("tracestate");
    }

    /// Runs `future` so that [`SpanIds::current`] returns `parent` inside it.
    pub fn scope<F: Future>(parent: Option<Self>, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(parent, future)
    }

    /// Returns the span of the request that this task is handling, if it is sampled.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|parent| *parent).ok().flatten()
    }
}
