//! The async runtime of commands that need only one thread.

use tokio::runtime::{Builder, Runtime};

/// With timers and I/O.
pub fn on_this_thread() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}
