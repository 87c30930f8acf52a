//! Telling what happens, and waiting for it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail};

/// How often a condition is looked at.
pub const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// A run fails after so many looks in vain: three minutes. Looks are counted, so a machine that stands still uses none up.
const LOOKS_MAX: u32 = 1_800;

/// Prints a line with the time of day in UTC, as the gateways' logs have it.
#[expect(clippy::print_stdout, reason = "a test captures only what the macro prints")]
pub fn say(text: &str) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let (seconds, millis) = (now.as_secs(), now.subsec_millis());
    println!("{:02}:{:02}:{:02}.{millis:03} {text}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
}

/// Waits until a condition holds.
///
/// # Errors
/// It does not within [`LOOKS_MAX`].
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    for _ in 0..LOOKS_MAX {
        if holds() {
            return Ok(());
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
    bail!("waited in vain until {what}")
}
