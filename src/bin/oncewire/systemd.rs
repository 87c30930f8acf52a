//! Tells systemd when the gateway is ready and when it stops. Without `NOTIFY_SOCKET` it does nothing.

use std::time::Duration;

use oncewire::config::Config;
use sd_notify::NotifyState;

/// How long a stop may take after the drain: the last clients leave, and the logs are closed.
const AFTER_DRAIN: Duration = Duration::from_secs(40);

/// The gateway takes work: `systemctl start` returns now.
pub fn ready() {
    notify(&[NotifyState::Ready]);
}

/// The drain begins. This asks for the time that it needs, so the unit need not repeat the configuration.
pub fn stopping(config: &Config) {
    let needed = Duration::from_secs(config.drain_delay_seconds) + config.drain() + AFTER_DRAIN;
    let microseconds = u32::try_from(needed.as_micros()).unwrap_or(u32::MAX);
    notify(&[NotifyState::Stopping, NotifyState::ExtendTimeoutUsec(microseconds)]);
}

fn notify(states: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "can't reach systemd at NOTIFY_SOCKET");
    }
}
