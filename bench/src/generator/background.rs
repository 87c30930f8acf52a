//! A load on a thread of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::{Result, anyhow};

/// A load that goes on until it is stopped, and then gives a `T`.
pub struct Background<T> {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Result<T>>,
}

impl<T: Send + 'static> Background<T> {
    /// Starts `load` on the cores of the calling thread. It must return soon after its flag is set.
    pub fn start(load: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_stopped);
        let thread = thread::spawn(move || load(&flag));
        Self { is_stopped, thread }
    }

    /// Stops the load, and returns its result.
    ///
    /// # Errors
    /// The load failed or panicked.
    pub fn stop(self) -> Result<T> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("a load panicked"))?
    }
}
