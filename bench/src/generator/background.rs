//! A load on a thread of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::{Result, anyhow};

/// A load that goes on until it is stopped or dropped. Stopping it gives a `T`.
pub struct Background<T> {
    is_stopped: StopFlag,
    thread: JoinHandle<Result<T>>,
}

/// Set on drop, so that a load does not outlive a caller that fails.
struct StopFlag(Arc<AtomicBool>);

impl Drop for StopFlag {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<T: Send + 'static> Background<T> {
    /// Starts `load` on the cores of the calling thread. It must return soon after its flag is set.
    pub fn start(load: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static) -> Self {
        let is_stopped = StopFlag(Arc::default());
        let flag = Arc::clone(&is_stopped.0);
        let thread = thread::spawn(move || load(&flag));
        Self { is_stopped, thread }
    }

    /// Tells the load to stop, without waiting. Returns true if it has ended.
    pub fn ask_to_stop(&self) -> bool {
        self.is_stopped.0.store(true, Ordering::Relaxed);
        self.thread.is_finished()
    }

    /// Stops the load, and returns its result.
    ///
    /// # Errors
    /// The load failed or panicked.
    pub fn stop(self) -> Result<T> {
        self.ask_to_stop();
        self.thread.join().map_err(|_| anyhow!("a load panicked"))?
    }
}
