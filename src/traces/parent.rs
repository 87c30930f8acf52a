//! The ids by which a span becomes the parent of others, in this process or behind a `traceparent` header (W3C Trace Context).

use axum::http::{HeaderMap, HeaderValue};

const HEADER: &str = "traceparent";

tokio::task_local! {
    static CURRENT: Option<Parent>;
}

/// The ids of a span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    pub(super) trace: u128,
    pub(super) span: u64,
}

impl Parent {
    /// The caller's span, and whether it is sampled. None without a valid header.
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

    /// Names this span in the headers of a request.
    pub fn write(self, headers: &mut HeaderMap) {
        if let Ok(value) = HeaderValue::try_from(format!("00-{:032x}-{:016x}-01", self.trace, self.span)) {
            headers.insert(HEADER, value);
        }
    }

    /// Runs `work` with this answer of [`Parent::current`].
    pub fn scope<F: Future>(parent: Option<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(parent, work)
    }

    /// The span of the request that this task works on, if that is sampled.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|parent| *parent).ok().flatten()
    }
}
