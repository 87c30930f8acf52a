//! Metrics and tracing for REST requests.

use std::time::Duration;

use axum::http::{StatusCode, request};

use super::route::{Call, Kind};
use crate::telemetry::Measures;
use crate::traces::{self, Parent, Span};

/// The operation and trace span of a request in progress.
#[derive(Default)]
pub(super) struct Measuring {
    /// `None` if the method and path match no operation.
    pub(super) kind: Option<Kind>,
    span: Option<Span>,
}

impl Measuring {
    /// Starts the request's span if it is sampled. Call this only after authentication, or anyone could flood
    /// the trace collector.
    pub(super) fn trace(&mut self, head: &request::Parts, call: &Call) -> Option<Parent> {
        let span = traces::tracer()?.serve(&head.headers, || format!("rest {}", operation(call.kind)))?;
        let span = self.span.insert(span);
        span.set("oncewire.hub", call.hub.to_string());
        span.set("http.request.method", head.method.to_string());
        span.error = Some("the request was given up");
        Some(span.as_parent())
    }

    pub(super) fn answered(self, measures: &Measures, status: StatusCode, took: Duration) {
        let operation = [("operation", self.kind.map_or("unknown", operation))];
        measures.rest_requests.get_or_create(&(operation, [("status", status.as_u16())])).inc();
        measures.rest_seconds.get_or_create(&operation).observe(took.as_secs_f64());
        if let Some(mut span) = self.span {
            span.set("http.response.status_code", i64::from(status.as_u16()));
            span.error = status.canonical_reason().filter(|_| status.is_server_error());
        }
    }
}

fn operation(kind: Kind) -> &'static str {
    match kind {
        Kind::Send => "send",
        Kind::Close => "close",
        Kind::Exists => "exists",
        Kind::Add => "add_to_group",
        Kind::Remove => "remove_from_group",
        Kind::RemoveFromAll => "remove_from_all_groups",
        Kind::AddSelected => "add_to_groups",
        Kind::RemoveSelected => "remove_from_groups",
        Kind::Grant => "grant_permission",
        Kind::Revoke => "revoke_permission",
        Kind::Check => "check_permission",
        Kind::List => "list_connections",
        Kind::GenerateToken => "generate_token",
    }
}
