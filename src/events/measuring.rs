//! The metrics and the span of one call of a handler, with all its attempts.

use std::time::Instant;

use axum::http::StatusCode;

use super::request::{Event, Kind};
use crate::telemetry::{EventFailure, Measures, Reason as _};
use crate::traces::{self, Parent, Span, SpanKind};

/// The measurement of a handler call in flight.
pub(super) struct Measuring {
    /// The metric label. All user events share one, because clients choose their names.
    event: &'static str,
    begun: Instant,
    span: Option<Box<Span>>,
}

impl Measuring {
    pub(super) fn begin(event: &Event<'_>) -> Self {
        let label = match event.kind {
            Kind::System(event) => event.name(),
            Kind::User(_) => "user",
        };
        let span =
            traces::tracer().and_then(|tracer| tracer.begin(SpanKind::Client, || format!("handler {label}")));
        let span = span.map(|mut span| {
            span.set("oncewire.hub", event.hub.to_string());
            span.set("oncewire.connection_id", event.connection_id.to_string());
            span.error = Some("the call was given up");
            Box::new(span)
        });
        Self { event: label, begun: Instant::now(), span }
    }

    /// Returns the call's span as a parent, or `None` if the call is not sampled.
    pub(super) fn as_parent(&self) -> Option<Parent> {
        self.span.as_deref().map(Span::as_parent)
    }

    pub(super) fn end(self, measures: &Measures, outcome: Result<StatusCode, EventFailure>) {
        let error = match outcome {
            Ok(status) if status.is_success() => None,
            Ok(status) if status.is_client_error() => Some("refused"),
            Ok(_) => Some(EventFailure::Status.text()),
            Err(failure) => Some(failure.text()),
        };
        let labels = [("event", self.event), ("result", error.unwrap_or("success"))];
        measures.handler_seconds.get_or_create(&labels).observe(self.begun.elapsed().as_secs_f64());
        if let Some(mut span) = self.span {
            span.error = error;
            if let Ok(status) = outcome {
                span.set("http.response.status_code", i64::from(status.as_u16()));
            }
        }
    }
}
