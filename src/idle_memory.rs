//! Makes idle threads return their free memory to the system.
//!
//! The executable's allocator, mimalloc, gives each thread pages of its own, and tidies them only while that thread
//! allocates. After a burst, each idle thread would keep some megabytes. With another allocator, this module has no effect.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The minimum time between two collections by [`collect_if_due`] on one thread.
const COLLECT_INTERVAL: Duration = Duration::from_secs(10);

thread_local! {
    static COLLECTED_AT: Cell<Instant> = Cell::new(Instant::now());
}

/// Returns the calling thread's free pages to the system.
pub fn collect() {
    mimalloc::collect(true);
}

/// Calls [`collect`] at most every 10 seconds. It is for a thread that is about to sleep, but can't know for how long.
/// What becomes free after a collection stays with the thread until it wakes again.
pub fn collect_if_due() {
    let now = Instant::now();
    if now >= COLLECTED_AT.get() + COLLECT_INTERVAL {
        COLLECTED_AT.set(now);
        collect();
    }
}
