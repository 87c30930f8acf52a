//! Lets tests kill a backup, a restore or a repair between any two of its writes.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts a step. A debug build aborts at the step whose number is in `ONCEWIRE_ABORT_AT_STEP`, counted from 1.
pub fn reach() {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    static LAST: LazyLock<Option<u64>> =
        LazyLock::new(|| std::env::var("ONCEWIRE_ABORT_AT_STEP").ok()?.parse().ok());
    if cfg!(debug_assertions) && *LAST == Some(COUNT.fetch_add(1, Ordering::Relaxed) + 1) {
        std::process::abort();
    }
}
