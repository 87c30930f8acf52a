//! A fuzz target that runs a short world of the simulation, with all of its checks.

use oncewire_simulation::{Trace, run_input};

/// Runs the world whose first random choices `data` makes.
pub fn hub(data: &[u8]) {
    let outcome = run_input(data, Trace::default());
    let failure = outcome.failure.map(|failure| failure.to_string());
    assert_eq!(failure, None);
}
