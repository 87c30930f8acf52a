//! Detects that storage is full, reports it, and makes the hubs trim their logs early.
//!
//! There are two sources: writes that were refused for lack of space, and
//! [`Store::check_space`](crate::store::Store::check_space).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use oncewire_protocol::hub::StoragePressure;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Engine;
use crate::store::{StoreError, StoreErrorCause};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Storage is reported as full for this long after it was last found full, so that the state does not flap.
const FULL_REPORT_PERIOD: Duration = Duration::from_secs(5);
/// Hubs trim early for this long after storage was last found full. This covers two checkpoint rounds of a
/// shared log.
const EARLY_TRIM_PERIOD: Duration = Duration::from_secs(25);

/// Trims the log of one hub.
pub(super) trait Trimmer: Send + Sync {
    /// Sets the storage pressure, which decides how early the log is trimmed.
    fn set_pressure(&self, pressure: StoragePressure);
}

/// The "full" state of a gateway, shared by all its hubs.
#[derive(Default)]
pub(super) struct StorageMonitor {
    state: Mutex<State>,
    is_full: AtomicBool,
}

#[derive(Default)]
struct State {
    hubs: Vec<RegisteredHub>,
    /// The last time that the whole store was full.
    store_full_at: Option<Instant>,
    /// The last time that the store or any one log was full.
    any_full_at: Option<Instant>,
}

struct RegisteredHub {
    trimmer: Weak<dyn Trimmer>,
    /// The last time that this hub's log was at its own size limit.
    log_full_at: Option<Instant>,
}

impl StorageMonitor {
    /// Passes storage pressure on to a hub for as long as the hub is open.
    pub(super) fn register(&self, trimmer: &Arc<dyn Trimmer>) {
        let mut state = self.state.lock();
        if is_within(state.store_full_at, EARLY_TRIM_PERIOD) {
            trimmer.set_pressure(StoragePressure::Full);
        }
        state.hubs.push(RegisteredHub { trimmer: Arc::downgrade(trimmer), log_full_at: None });
    }

    /// Records a failed write of a hub. Errors other than a lack of space are ignored.
    pub(super) fn on_write_error(&self, trimmer: &dyn Trimmer, error: &StoreError) {
        if !error.is_full() {
            return;
        }
        let (mut state, now) = (self.state.lock(), Instant::now());
        self.report_full(&mut state, error);
        if matches!(error.cause, StoreErrorCause::LogFull { .. }) {
            // Trimming other hubs would not help this one.
            if let Some(hub) =
                state.hubs.iter_mut().find(|hub| std::ptr::addr_eq(hub.trimmer.as_ptr(), trimmer))
            {
                hub.log_full_at = Some(now);
            }
            trimmer.set_pressure(StoragePressure::Full);
        } else if !is_within(state.store_full_at.replace(now), EARLY_TRIM_PERIOD) {
            state.notify_hubs(StoragePressure::Full);
        }
    }

    /// Records the result of a periodic check. Returns the pressure that now applies to all hubs.
    fn update(&self, measured_pressure: StoragePressure) -> StoragePressure {
        let mut state = self.state.lock();
        if measured_pressure == StoragePressure::Full {
            state.store_full_at = Some(Instant::now());
            self.report_full(&mut state, &"only reserved space is left");
        } else if !is_within(state.any_full_at, FULL_REPORT_PERIOD)
            && self.is_full.swap(false, Ordering::Relaxed)
        {
            tracing::info!("storage is no longer full");
        }
        let pressure = if is_within(state.store_full_at, EARLY_TRIM_PERIOD) {
            StoragePressure::Full
        } else {
            measured_pressure
        };
        state.notify_hubs(pressure);
        pressure
    }

    fn report_full(&self, state: &mut State, cause: &dyn std::fmt::Display) {
        state.any_full_at = Some(Instant::now());
        if !self.is_full.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %cause,
                "storage is full: publishes and new sessions are refused until logs are trimmed or space is \
                 added"
            );
        }
    }
}

impl State {
    /// Sets the pressure of all open hubs, and forgets closed ones.
    fn notify_hubs(&mut self, pressure: StoragePressure) {
        self.hubs.retain(|hub| {
            let Some(trimmer) = hub.trimmer.upgrade() else { return false };
            let is_log_full = is_within(hub.log_full_at, EARLY_TRIM_PERIOD);
            trimmer.set_pressure(if is_log_full { StoragePressure::Full } else { pressure });
            true
        });
    }
}

fn is_within(time: Option<Instant>, period: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < period)
}

impl Engine {
    /// Returns true if the store or a hub's log is full, or was in the last few seconds.
    pub fn is_storage_full(&self) -> bool {
        self.0.storage.is_full.load(Ordering::Relaxed)
    }

    /// Checks the store's free space periodically. Never returns.
    pub async fn monitor_storage(self) {
        loop {
            let measured_pressure = self.0.store.check_space().await;
            let measured_pressure =
                if self.has_hub_waiting_for_space() { StoragePressure::Full } else { measured_pressure };
            if self.0.storage.update(measured_pressure) == StoragePressure::Full {
                self.reopen_hubs_to_trim();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
