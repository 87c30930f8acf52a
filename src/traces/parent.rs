//! Span context, propagated within a task or through the `traceparent` header (W3C Trace Context).

use axum::http::{HeaderMap, HeaderValue};

const HEADER: &str = "traceparent";

tokio::task_local! {
    /// The span of the request that this task is handling, or `None` if the request is not sampled.
    static CURRENT: Option<SpanIds>;
}

/// A span's trace id and span id, used to create child spans.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanIds {
    pub(super) trace_id: u128,
    pub(super) span_id: u64,
}

impl SpanIds {
    /// Parses the `traceparent` header into the ids of the remote caller's span, and a flag that is true if
    /// that caller samples the trace. Returns `None` if the header is missing or invalid.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<(Self, bool)> {
        let mut fields = headers.get(HEADER)?.to_str().ok()?.split('-');
        let mut next_hex_field = |digits: usize| {
            let is_hex = |field: &&str| {
                field
                    .bytes()
                    .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
            };
            u128::from_str_radix(
                fields
                    .next()
                    .filter(|field| field.len() == digits)
                    .filter(is_hex)?,
                16,
            )
            .ok()
        };
        let version = next_hex_field(2)?;
        let trace_id = next_hex_field(32)?;
        let span_id = next_hex_field(16)? as u64;
        let flags = next_hex_field(2)?;
        // Header versions after 0 may have more fields. Version 0xff is invalid.
        let is_valid_version = version != 0xff && (version > 0 || fields.next().is_none());
        (is_valid_version && trace_id != 0 && span_id != 0)
            .then_some((Self { trace_id, span_id }, flags & 1 == 1))
    }

    /// Sets the `traceparent` header to this span, marked as sampled.
    pub fn write_header(self, headers: &mut HeaderMap) {
        let value = format!("00-{:032x}-{:016x}-01", self.trace_id, self.span_id);
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(HEADER, value);
        }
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
