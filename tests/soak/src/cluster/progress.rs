//! Progress output, and polling for conditions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail};

/// The interval between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A wait fails after this many polls, about three minutes. Counting polls instead of time tolerates a paused
/// machine.
const POLLS_MAX: u32 = 1_800;

/// Prints a line with the time of day in UTC, as the gateways' logs have it.
#[expect(
    clippy::print_stdout,
    reason = "a test captures only what the macro prints"
)]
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
/// Fails after [`POLLS_MAX`] polls.
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    for _ in 0..POLLS_MAX {
        if condition() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("timed out waiting until {description}")
}
