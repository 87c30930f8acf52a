//! Detects when a request is waiting for the client to send its body, and whether the body was read to its end. At a
//! connection limit, the listener may close a waiting connection to make room for another.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as _, Frame, SizeHint};

/// Wraps `body`. `on_wait` is called the first time that a read of the body has to wait for data. The guard
/// that `on_wait` returns is dropped when the body has ended or is dropped. `is_unread` is true until a read
/// finds the end of the body.
pub fn watch_body<F, G>(body: Body, is_unread: &Arc<AtomicBool>, on_wait: F) -> Body
where
    F: FnOnce() -> G + Send + Unpin + 'static,
    G: Send + Unpin + 'static,
{
    if body.is_end_stream() {
        return body;
    }
    is_unread.store(true, Ordering::Relaxed);
    Body::new(WatchedBody {
        body,
        is_unread: Arc::clone(is_unread),
        on_wait: Some(on_wait),
        guard: None,
    })
}

/// The body that [`watch_body`] returns.
struct WatchedBody<F, G> {
    body: Body,
    is_unread: Arc<AtomicBool>,
    /// The callback, until it has been called.
    on_wait: Option<F>,
    /// The value that `on_wait` returned, kept until the body ends.
    guard: Option<G>,
}

impl<F: FnOnce() -> G + Unpin, G: Unpin> hyper::body::Body for WatchedBody<F, G> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let result = Pin::new(&mut self.body).poll_frame(context);
        match &result {
            Poll::Pending => {
                if let Some(on_wait) = self.on_wait.take() {
                    self.guard = Some(on_wait());
                }
            }
            Poll::Ready(Some(Ok(_))) if !self.body.is_end_stream() => {}
            Poll::Ready(Some(Err(_))) => self.guard = None,
            Poll::Ready(_) => {
                self.guard = None;
                self.is_unread.store(false, Ordering::Relaxed);
            }
        }
        result
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
