//! Span context, propagated within a task or through the `traceparent` header (W3C Trace Context).

use axum::http::{HeaderMap, HeaderValue};

const HEADER: &str = "traceparent";

tokio::task_local! {
    static CURRENT: Option<Parent>;
}

/// A span's trace id and span id, used to create child spans.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    pub(super) trace: u128,
    pub(super) span: u64,
}

impl Parent {
    /// Parses the `traceparent` header into the caller's span and its sampled flag. Returns `None` if the
    /// header is missing or invalid.
    pub(super) fn read(headers: &HeaderMap) -> Option<(Self, bool)> {
        let mut fields = headers.get(HEADER)?.to_str().ok()?.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |field: &&str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(fields.next().filter(|field| field.len() == digits).filter(is_hex)?, 16).ok()
        };
        let (version, trace, span, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)?);
        // Later versions may have more fields.
        let is_known = version != 0xff && (version > 0 || fields.next().is_none());
        (is_known && trace != 0 && span != 0).then_some((Self { trace, span }, flags & 1 == 1))
    }

    /// Sets the `traceparent` header to this span, marked as sampled.
    pub fn write(self, headers: &mut HeaderMap) {
        if let Ok(value) = HeaderValue::try_from(format!("00-{:032x}-{:016x}-01", self.trace, self.span)) {
            headers.insert(HEADER, value);
        }
    }

    /// Runs `work` so that [`Parent::current`] returns `parent` inside it.
    pub fn scope<F: Future>(parent: Option<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(parent, work)
    }

    /// Returns the span of the request that this task is handling, if it is sampled.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|parent| *parent).ok().flatten()
    }
}
