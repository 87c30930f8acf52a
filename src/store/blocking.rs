//! A limit on the threads that one user of Tokio's blocking pool takes.

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, spawn_blocking};

/// The maximum number of functions that one [`BlockingPool`] runs at a time.
pub const BLOCKING_THREADS_MAX: usize = 8;

/// A share of Tokio's blocking pool, which by itself starts a thread for each task, up to hundreds. A limit on
/// that whole pool would let hanging DNS lookups hold up the disk.
#[derive(Debug)]
pub struct BlockingPool(Arc<Semaphore>);

impl Default for BlockingPool {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BLOCKING_THREADS_MAX)))
    }
}

impl BlockingPool {
    /// Runs `work` when a thread is free. Once the future has been polled, `work` runs even if it is dropped.
    ///
    /// To rule out deadlocks, `work` must not wait for an async task, or for work that this pool has yet to start.
    ///
    /// # Errors
    /// Fails if `work` panics, or the runtime shuts down.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> BoxFuture<'static, Result<T, JoinError>> {
        let threads = Arc::clone(&self.0);
        let run = async move {
            // The semaphore is never closed.
            let _permit = threads.acquire().await;
            spawn_blocking(work).await
        };
        // Without a task of its own, a caller that stops polling would keep its permit.
        async move { tokio::spawn(run).await? }.boxed()
    }
}
