//! Progress output, and polling for conditions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail};
use oncewire_harness::hang_timeout;

/// The interval between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Only a hang reaches this.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Prints a line with the time of day in UTC, as the gateways' logs have it.
pub fn log_progress(text: &str) {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let seconds = now.as_secs();
    let millis = now.subsec_millis();
    println!(
        "{:02}:{:02}:{:02}.{millis:03} {text}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60
    );
}

/// Waits until a condition holds.
///
/// # Errors
/// Fails after [`TIMEOUT`].
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    // Counting polls instead of time tolerates a paused machine.
    let polls_max = hang_timeout(TIMEOUT).as_millis() / POLL_INTERVAL.as_millis();
    for _ in 0..polls_max {
        if condition() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("timed out waiting until {description}")
}
