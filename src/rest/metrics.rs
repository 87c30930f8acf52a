//! Metrics and tracing for REST requests.

use std::time::Duration;

use axum::http::{StatusCode, request};

use super::route::{Call, OperationKind};
use crate::telemetry::{Metrics, RestLabels, RestOperationLabel};
use crate::traces::{self, Span, SpanIds};

/// The operation and trace span of a request in progress.
#[derive(Default)]
pub(super) struct RequestMetrics {
    /// The request's operation. `None` until the request is routed, and if its method and path match no
    /// operation.
    pub(super) kind: Option<OperationKind>,
    span: Option<Span>,
}

impl RequestMetrics {
    /// Starts the request's span and returns its ids, or returns `None` if tracing is off or the request is
    /// not sampled. Call this only after authentication: a `traceparent` header can force sampling, so anyone
    /// could otherwise flood the trace collector.
    pub(super) fn start_span(&mut self, head: &request::Parts, call: &Call) -> Option<SpanIds> {
        let span = traces::tracer()?.start_server_span(&head.headers, || {
            format!("rest {}", operation_name(call.kind))
        })?;
        let span = self.span.insert(span);
        span.set_attribute("oncewire.hub", call.hub.to_string());
        span.set_attribute("http.request.method", head.method.to_string());
        // `finish` replaces this error, so the span reports it only if the request is dropped unfinished.
        span.error = Some("the request was cancelled");
        Some(span.as_parent())
    }

    /// Counts the request, records its duration, and ends its span.
    pub(super) fn finish(self, metrics: &Metrics, status: StatusCode, elapsed: Duration) {
        let operation = self.kind.map_or("unknown", operation_name);
        let labels = RestLabels {
            operation,
            status: status.as_u16(),
        };
        metrics.rest_requests.get_or_create(&labels).inc();
        metrics
            .rest_seconds
            .get_or_create(&RestOperationLabel { operation })
            .observe(elapsed.as_secs_f64());
        if let Some(mut span) = self.span {
            span.set_attribute("http.response.status_code", i64::from(status.as_u16()));
            span.error = if status.is_server_error() {
                status.canonical_reason()
            } else {
                None
            };
        }
    }
}

fn operation_name(kind: OperationKind) -> &'static str {
    match kind {
        OperationKind::Send => "send",
        OperationKind::Close => "close",
        OperationKind::Exists => "exists",
        OperationKind::AddToGroup => "add_to_group",
        OperationKind::RemoveFromGroup => "remove_from_group",
        OperationKind::RemoveFromAllGroups => "remove_from_all_groups",
        OperationKind::BulkAddToGroups => "add_to_groups",
        OperationKind::BulkRemoveFromGroups => "remove_from_groups",
        OperationKind::GrantPermission => "grant_permission",
        OperationKind::RevokePermission => "revoke_permission",
        OperationKind::CheckPermission => "check_permission",
        OperationKind::ListConnections => "list_connections",
        OperationKind::ListPresence => "list_presence",
        OperationKind::ReadHistory => "read_history",
        OperationKind::DeleteHistory => "delete_history",
        OperationKind::GenerateToken => "generate_token",
        OperationKind::Transaction => "transaction",
        OperationKind::AppendToStream => "append_to_stream",
        OperationKind::CancelStream => "cancel_stream",
        OperationKind::FenceProducer => "fence_producer",
        OperationKind::RemoveProducer => "remove_producer",
        OperationKind::RevokeTokens => "revoke_tokens",
        OperationKind::Audit => "audit",
        OperationKind::EmptyHub => "empty_hub",
        OperationKind::PutSubscription => "put_subscription",
        OperationKind::PatchSubscription => "patch_subscription",
        OperationKind::GetSubscription => "get_subscription",
        OperationKind::ListSubscriptions => "list_subscriptions",
        OperationKind::DeleteSubscription => "delete_subscription",
        OperationKind::ListMessages => "list_messages",
        OperationKind::Replay => "replay",
        OperationKind::Purge => "purge",
        OperationKind::Pull => "pull",
        OperationKind::Settle => "settle",
    }
}
