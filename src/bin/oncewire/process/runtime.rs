//! The async runtime for commands that need only one thread.

use tokio::runtime::{Builder, Runtime};

/// Builds a current-thread runtime with timers and I/O enabled.
pub fn current_thread() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}
