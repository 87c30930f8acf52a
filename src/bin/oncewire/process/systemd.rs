//! Notifies systemd of readiness and shutdown. Does nothing unless `NOTIFY_SOCKET` is set.

use std::time::Duration;

use oncewire::config::Config;
use sd_notify::NotifyState;

/// Time allowed after the drain for the last clients to leave and the logs to close.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(40);

/// Notifies systemd that the gateway is ready, which lets `systemctl start` return.
pub fn notify_ready() {
    notify(&[NotifyState::Ready]);
}

/// Notifies systemd that the drain is starting, and extends the stop timeout to cover it. The unit file
/// therefore need not repeat the configured drain time.
pub fn notify_stopping(config: &Config) {
    let stop_timeout =
        Duration::from_secs(config.drain_delay_seconds) + config.drain_duration() + SHUTDOWN_GRACE;
    let microseconds = u32::try_from(stop_timeout.as_micros()).unwrap_or(u32::MAX);
    notify(&[NotifyState::Stopping, NotifyState::ExtendTimeoutUsec(microseconds)]);
}

fn notify(states: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "can't reach systemd at NOTIFY_SOCKET");
    }
}
