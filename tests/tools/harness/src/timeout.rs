//! The timeouts that turn a hang into a failure.

use std::num::NonZeroU32;
use std::time::Duration;

const VARIABLE: &str = "ONCEWIRE_TEST_TIMEOUT_SECONDS";

/// Returns the time after which a wait counts as a hang: `ONCEWIRE_TEST_TIMEOUT_SECONDS` if that is set, and
/// otherwise `default`.
///
/// # Panics
/// Panics if the variable is not a positive integer.
pub fn hang_timeout(default: Duration) -> Duration {
    let Some(value) = std::env::var_os(VARIABLE) else {
        return default;
    };
    let Ok(seconds) = value.to_string_lossy().parse::<NonZeroU32>() else {
        panic!("{VARIABLE} must be a positive integer, not {value:?}");
    };
    Duration::from_secs(seconds.get().into())
}
