//! Lets tests kill or signal a backup, a restore, a repair or an upgrade between any two of its writes.

use std::io::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts a step, from 1. A debug build aborts at the step whose number is in `ONCEWIRE_ABORT_AT_STEP`. At the one in
/// `ONCEWIRE_PAUSE_AT_STEP`, it prints `paused` and waits for a line of input.
pub fn reach() {
    static COUNT: AtomicU64 = AtomicU64::new(1);
    if !cfg!(debug_assertions) {
        return;
    }
    let step = COUNT.fetch_add(1, Ordering::Relaxed).to_string();
    let is_named_in = |variable: &str| std::env::var(variable).is_ok_and(|value| value == step);
    if is_named_in("ONCEWIRE_ABORT_AT_STEP") {
        std::process::abort();
    }
    if is_named_in("ONCEWIRE_PAUSE_AT_STEP") {
        let _ = writeln!(io::stderr(), "paused");
        let _ = io::stdin().read_line(&mut String::new());
    }
}
