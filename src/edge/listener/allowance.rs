//! Keeps HTTP connections that send a lot from delaying all other tasks.
//!
//! The runtime runs the ready tasks in rounds, and a message needs several rounds to reach its members. If thousands
//! of connections that upload or pipeline were all ready, each round would take a large part of a second. So a connection
//! waits in line for a permit before each pipelined request, and before it reads more than a little. A listener has only
//! a few permits for each round. That does not limit the rate: if nothing else is ready, the next round starts at once.
//!
//! Writes never wait, because hyper drops an unwritten response to a request with `Upgrade` if it closes the connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::{Semaphore, oneshot};
use tokio::task::yield_now;

/// The bytes that a new or idle connection may read without a permit.
const FREE_BYTES: usize = 32 * 1024;
/// The bytes that a permit allows. The last read may exceed them.
const PERMIT_BYTES: usize = 64 * 1024;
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
    /// Returns a future that completes when it is the caller's turn. That fails only if the runtime is shutting down.
    pub(super) fn join_line(&self) -> oneshot::Receiver<()> {
        let permits = Arc::clone(&self.0);
        let (mut grant, turn) = oneshot::channel();
        // A task of its own holds the permit, because a connection that has asked may stop reading for a long time.
        tokio::spawn(async move {
            let _permit = tokio::select! {
                permit = permits.acquire() => permit,
                () = grant.closed() => return,
            };
            let _ = grant.send(());
            // Keep the permit until the next round.
            yield_now().await;
        });
        turn
    }
}

/// The bytes that a connection may read before it needs a permit.
pub(super) struct Allowance {
    bytes: usize,
    permits: Permits,
    /// Set while the connection waits in line.
    turn: Option<oneshot::Receiver<()>>,
}

impl Allowance {
    pub fn new(permits: Permits) -> Self {
        Self {
            bytes: FREE_BYTES,
            permits,
            turn: None,
        }
    }

    /// Waits until the connection may read.
    pub fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.bytes > 0 {
            return Poll::Ready(());
        }
        let turn = self.turn.get_or_insert_with(|| self.permits.join_line());
        let _ = ready!(Pin::new(turn).poll(context));
        self.turn = None;
        self.bytes = PERMIT_BYTES;
        Poll::Ready(())
    }

    /// Counts a read.
    pub fn spend(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Lets the next request start without a permit. Call it when the connection is idle, and has nothing to read.
    pub fn renew(&mut self) {
        self.bytes = self.bytes.max(FREE_BYTES);
    }
}
