//! Measures how far this gateway is behind in writing or in reading. `LagDetector` draws the conclusions.
//!
//! A sample is the age of the oldest of these, by the monotonic clock:
//!
//! * An append of a running hub that is in flight.
//! * A record that a shared log is known to have, and that its running hub has not applied.
//! * The heartbeat that has not been read back. It shows a slow link, which also delays the news of records.
//! * A probe of the local volume. It shows a frozen volume even if no hub is running.

use std::time::{Duration, Instant};

use futures_util::future::FutureExt;
use oncewire_core::cluster::{LAG_MS_MAX, LAG_SAMPLE_INTERVAL_MS, LagState};

use super::Engine;

impl Engine {
    /// Returns the time by which this gateway is behind in writing or in reading. Waits for no hub or store.
    pub fn lag(&self) -> Duration {
        Duration::from_millis(self.0.lag.lock().lag_ms())
    }

    /// Returns whether this gateway lags. A standalone gateway never yields.
    pub fn lag_state(&self) -> LagState {
        self.0.lag.lock().state()
    }

    /// If this gateway is behind, returns a sentence that says so, to explain a request that it refuses.
    pub fn lag_description(&self) -> Option<String> {
        let lag = self.lag();
        if lag <= Duration::from_millis(LAG_MS_MAX) {
            return None;
        }
        let work = match self.0.node {
            Some(_) => "writing to or reading from NATS",
            None => "writing to its storage",
        };
        let seconds = lag.as_secs_f64();
        Some(format!("The gateway is {seconds:.1} s behind in {work}."))
    }

    /// Samples the lag, and logs each change of its state. Never returns.
    pub async fn monitor_lag(self) {
        let mut probe = self.0.store.wait_until_writable();
        let mut probed_at = Instant::now();
        loop {
            tokio::time::sleep(Duration::from_millis(LAG_SAMPLE_INTERVAL_MS)).await;
            if probe.as_mut().now_or_never().is_some() {
                probe = self.0.store.wait_until_writable();
                probed_at = Instant::now();
            }
            let age = self.oldest_work_of_hubs().max(probed_at.elapsed());
            let now = self.0.clock.now();
            let mut age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            if let Some(node) = &self.0.node {
                age_ms = age_ms.max(node.heartbeat_age_ms(now));
            }
            let previous = self.lag_state();
            self.0.lag.lock().on_sample(now, age_ms);
            if self.lag_state() != previous {
                self.log_lag_state();
            }
        }
    }

    fn log_lag_state(&self) {
        let lag_seconds = self.lag().as_secs_f64();
        match self.lag_state() {
            LagState::KeepingUp => tracing::info!("no longer lagging"),
            LagState::Lagging if self.0.node.is_none() => tracing::warn!(
                lag_seconds,
                "lagging, and not ready: writes to the data directory hang or are slow. Check its volume"
            ),
            LagState::Lagging => tracing::warn!(
                lag_seconds,
                "lagging in writing to or reading from NATS, and no other gateway is known to keep up"
            ),
            LagState::Yielding => tracing::warn!(
                lag_seconds,
                "lagging, and not ready: other gateways keep up with NATS. Check this one's link and CPU"
            ),
        }
    }
}
