//! The metrics and the trace span of one call of an event handler, with all its attempts.

use std::time::Instant;

use axum::http::StatusCode;

use super::request::{Event, EventKind};
use crate::telemetry::{EventFailure, HandlerLabels, LabelValue as _, Metrics};
use crate::traces::{self, Span, SpanIds, SpanKind};

/// The start time and span of a handler call in flight.
pub(super) struct CallMetrics {
    /// The value of the metric label `event`. All events sent by clients share the value `user`, because
    /// clients could choose any number of names.
    event_label: &'static str,
    started_at: Instant,
    span: Option<Box<Span>>,
}

impl CallMetrics {
    /// Starts timing a call, and starts its span if the call is traced. If the returned value is dropped
    /// without a call of `finish`, the span reports that the call was cancelled.
    pub(super) fn start(event: &Event<'_>) -> Self {
        let label = match event.kind {
            EventKind::System(event) => event.name(),
            EventKind::Presence(kind) => kind.name(),
            EventKind::User(_) => "user",
        };
        let span = traces::tracer()
            .and_then(|tracer| tracer.start_trace(SpanKind::Client, || format!("handler {label}")));
        let span = span.map(|mut span| {
            span.set_attribute("oncewire.hub", event.hub.to_string());
            span.set_attribute("oncewire.connection_id", event.connection_id.to_string());
            span.error = Some("the call was cancelled");
            Box::new(span)
        });
        Self {
            event_label: label,
            started_at: Instant::now(),
            span,
        }
    }

    /// Returns the ids of the call's span, which the handler receives as the parent of its own spans. Returns
    /// `None` if the call is not traced.
    pub(super) fn as_parent(&self) -> Option<SpanIds> {
        self.span.as_deref().map(Span::as_parent)
    }

    /// Records the call's duration and result, and ends its span.
    pub(super) fn finish(self, metrics: &Metrics, outcome: Result<StatusCode, EventFailure>) {
        let error = match outcome {
            Ok(status) if status.is_success() => None,
            Ok(status) if status.is_client_error() => Some("refused"),
            Ok(_) => Some(EventFailure::Status.as_str()),
            Err(failure) => Some(failure.as_str()),
        };
        let labels = HandlerLabels {
            event: self.event_label,
            result: error.unwrap_or("success"),
        };
        metrics
            .handler_seconds
            .get_or_create(&labels)
            .observe(self.started_at.elapsed().as_secs_f64());
        if let Some(mut span) = self.span {
            span.error = error;
            if let Ok(status) = outcome {
                span.set_attribute("http.response.status_code", i64::from(status.as_u16()));
            }
        }
    }
}
