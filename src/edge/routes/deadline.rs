//! The time limit of an HTTP request, which a body on a slow link extends.
//!
//! Each piece of the body adds the time that a slow link needs for it. So a client that drips its body gains almost
//! nothing. The deadline is never more than the timeout away, so a client can't save up time and then stall.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use http_body_util::BodyExt as _;
use oncewire_core::session::slow_transfer_ms;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// A body that is known to be no larger does not extend the deadline, which saves its request two allocations.
const SMALL_BODY_BYTES: u64 = 4096;

/// Runs `handle` with `request`. Returns `None` if it does not finish in time.
pub(super) async fn run<F: Future>(
    timeout: Duration,
    mut request: Request,
    handle: impl FnOnce(Request) -> F,
) -> Option<F::Output> {
    let mut deadline = Instant::now() + timeout;
    let mut extended = None;
    let bytes_max = request.body().size_hint().upper();
    if bytes_max.is_none_or(|bytes| bytes > SMALL_BODY_BYTES) {
        let shared = Arc::new(Mutex::new(deadline));
        request = request.map(|body| extending(body, Arc::clone(&shared), timeout));
        extended = Some(shared);
    }
    let mut handling = pin!(handle(request));
    loop {
        if let Ok(output) = timeout_at(deadline, &mut handling).await {
            return Some(output);
        }
        deadline = *extended.as_ref()?.lock();
        if deadline <= Instant::now() {
            return None;
        }
    }
}

/// Returns a body that moves `deadline` as it is read.
fn extending(body: Body, deadline: Arc<Mutex<Instant>>, timeout: Duration) -> Body {
    Body::new(body.map_frame(move |frame| {
        let bytes = frame.data_ref().map_or(0, |data| data.len());
        let earned = Duration::from_millis(slow_transfer_ms(bytes));
        let mut deadline = deadline.lock();
        *deadline = (*deadline + earned).min(Instant::now() + timeout);
        frame
    }))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{StreamExt as _, stream};
    use tokio::time::sleep;

    use super::*;

    /// Sends a body whose pieces have these sizes, one a second, to a handler that reads it. Returns whether the
    /// request succeeded, and the seconds after which it ended.
    async fn upload(sizes: Vec<usize>) -> (bool, u64) {
        let pieces = stream::iter(sizes).then(|bytes| async move {
            sleep(Duration::from_secs(1)).await;
            Ok::<_, Infallible>(vec![0_u8; bytes])
        });
        let request = Request::new(Body::from_stream(pieces));
        let started_at = Instant::now();
        let read = |request: Request| request.into_body().collect();
        let outcome = run(Duration::from_secs(30), request, read).await;
        (outcome.is_some(), started_at.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_on_a_slow_link_outlasts_the_timeout() {
        assert_eq!(upload(vec![10_000; 105]).await, (true, 105));
    }

    #[tokio::test(start_paused = true)]
    async fn a_dripping_body_gains_almost_nothing() {
        assert_eq!(upload(vec![100; 100]).await, (false, 30));
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_start_saves_up_no_time() {
        let mut sizes = vec![0; 100];
        sizes[0] = 1_000_000;
        assert_eq!(upload(sizes).await, (false, 31));
    }
}
