//! Keeps HTTP connections that transfer a lot from delaying all other tasks.
//!
//! The runtime runs the ready tasks in rounds, and a message needs several rounds to reach its members. If thousands
//! of connections that upload or pipeline were all ready, each round would take a large part of a second. So a connection
//! may transfer only a little at once. For more, it waits in line for a permit, and a listener has only a few permits for
//! each round. That does not limit the rate: if nothing else is ready, the next round starts at once.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::{Semaphore, oneshot};
use tokio::task::yield_now;

/// The bytes that a request and its response may take without a permit.
const FREE_BYTES: usize = 32 * 1024;
/// The bytes that a permit allows.
const PERMIT_BYTES: usize = 64 * 1024;
/// A shorter read or write counts as this many bytes, because it stands for the work of a request.
const TRANSFER_BYTES_MIN: usize = 8 * 1024;
/// The number of a listener's permits. Together they allow some milliseconds of work.
pub(super) const PERMITS_PER_ROUND: usize = 16;

/// The permits that a listener's connections share.
#[derive(Clone)]
pub(in crate::edge) struct Permits(Arc<Semaphore>);

impl Default for Permits {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PERMITS_PER_ROUND)))
    }
}

impl Permits {
    /// Joins the line. The result completes when it is the caller's turn.
    fn request(&self) -> oneshot::Receiver<()> {
        let permits = Arc::clone(&self.0);
        let (mut grant, granted) = oneshot::channel();
        // A task of its own holds the permit, because a connection that has asked may stop reading for a long time.
        tokio::spawn(async move {
            let _permit = tokio::select! {
                permit = permits.acquire() => permit,
                () = grant.closed() => return,
            };
            let _ = grant.send(());
            yield_now().await;
        });
        granted
    }
}

/// The bytes that a connection may transfer before it needs a permit.
pub(super) struct Allowance {
    bytes: usize,
    permits: Permits,
    /// The connection's place in the line, while it waits.
    request: Option<oneshot::Receiver<()>>,
}

impl Allowance {
    pub fn new(permits: Permits) -> Self {
        Self {
            bytes: FREE_BYTES,
            permits,
            request: None,
        }
    }

    /// Waits until the connection may read or write.
    pub fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.bytes > 0 {
            return Poll::Ready(());
        }
        let request = self.request.get_or_insert_with(|| self.permits.request());
        // This fails only if the runtime is shutting down.
        let _ = ready!(Pin::new(request).poll(context));
        self.request = None;
        self.bytes = PERMIT_BYTES;
        Poll::Ready(())
    }

    /// Counts a read or a write.
    pub fn spend(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes.max(TRANSFER_BYTES_MIN));
    }

    /// Lets the next request start without a permit. Call it when the connection is idle, and has nothing to read.
    pub fn renew(&mut self) {
        self.bytes = self.bytes.max(FREE_BYTES);
    }
}
