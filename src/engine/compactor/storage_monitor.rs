//! Detects that storage is full, reports it, and makes the hubs trim their logs early.
//!
//! Full storage is detected from writes that were refused for lack of space, and from
//! [`Store::check_space`](crate::store::Store::check_space). The hubs are told the storage pressure:
//! normal, low on space, or full. Each hub has a compactor, which writes its checkpoints and trims its log.
//! Under pressure, it does both sooner.

use std::path::PathBuf;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use oncewire_core::hub::StoragePressure;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::engine::Engine;
use crate::store::{StoreError, StoreErrorCause};

/// The interval between checks of the store's free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Storage is reported as full for this long after it was last found full, so that the state does not flap.
const FULL_REPORT_PERIOD: Duration = Duration::from_secs(5);
/// Hubs trim early for this long after storage was last found full. It is long enough for a hub in a cluster
/// to write two complete checkpoints.
const EARLY_TRIM_PERIOD: Duration = Duration::from_secs(25);

/// Tracks whether a gateway's storage is full. Shared by all its hubs.
#[derive(Default)]
pub(crate) struct StorageMonitor {
    state: Mutex<State>,
    is_full: AtomicBool,
    /// See [`Store::damaged_directory`](crate::store::Store::damaged_directory).
    damaged_directory: Option<PathBuf>,
}

#[derive(Default)]
struct State {
    hubs: Vec<RegisteredHub>,
    /// The time until which all hubs trim early. It is set whenever the whole store is found full.
    trim_early_until: Option<Instant>,
    /// The time until which storage is reported as full. It is set whenever the store or any one log is found
    /// full.
    report_full_until: Option<Instant>,
}

struct RegisteredHub {
    pressure: Weak<watch::Sender<StoragePressure>>,
    /// The time until which this hub trims early. It is set whenever a write fails because the hub's log is
    /// at its own size limit.
    trim_early_until: Option<Instant>,
}

impl StorageMonitor {
    pub(crate) fn new(damaged_directory: Option<PathBuf>) -> Self {
        Self {
            damaged_directory,
            ..Self::default()
        }
    }

    /// Registers a hub. The returned channel has the hub's storage pressure for as long as it is kept.
    pub(super) fn register(&self) -> Arc<watch::Sender<StoragePressure>> {
        let mut state = self.state.lock();
        let pressure = Arc::<watch::Sender<_>>::default();
        if is_ongoing(state.trim_early_until) {
            set_pressure(&pressure, StoragePressure::Full);
        }
        state.hubs.push(RegisteredHub {
            pressure: Arc::downgrade(&pressure),
            trim_early_until: None,
        });
        pressure
    }

    /// Handles a failed write of the hub that `pressure` belongs to. Does nothing unless the cause is a lack
    /// of space. In that case, reports storage as full, and starts early trims:
    ///
    /// - in this hub only, if its log has reached its own size limit;
    /// - in all hubs, if the whole store is full.
    pub(super) fn on_write_error(
        &self,
        pressure: &watch::Sender<StoragePressure>,
        error: &StoreError,
    ) {
        if !error.is_full() {
            return;
        }
        let mut state = self.state.lock();
        let until = Instant::now() + EARLY_TRIM_PERIOD;
        self.report_full(&mut state, error);
        if matches!(error.cause, StoreErrorCause::LogFull { .. }) {
            // Trimming other hubs would not help this one.
            if let Some(hub) = state
                .hubs
                .iter_mut()
                .find(|hub| ptr::eq(hub.pressure.as_ptr(), pressure))
            {
                hub.trim_early_until = Some(until);
            }
            set_pressure(pressure, StoragePressure::Full);
            return;
        }
        let was_trimming_early = is_ongoing(state.trim_early_until);
        state.trim_early_until = Some(until);
        if !was_trimming_early {
            state.notify_hubs(StoragePressure::Full);
        }
    }

    /// Records the result of a periodic check, and passes the pressure on to the open hubs. Returns the
    /// store-wide pressure, which stays `Full` for `EARLY_TRIM_PERIOD` after the store was last full.
    fn update(&self, measured: StoragePressure) -> StoragePressure {
        let mut state = self.state.lock();
        if measured == StoragePressure::Full {
            state.trim_early_until = Some(Instant::now() + EARLY_TRIM_PERIOD);
            self.report_full(&mut state, &"only reserved space is left");
        } else if !is_ongoing(state.report_full_until)
            && self.is_full.swap(false, Ordering::Relaxed)
        {
            tracing::info!("storage is no longer full");
        }
        let pressure = if is_ongoing(state.trim_early_until) {
            StoragePressure::Full
        } else {
            measured
        };
        state.notify_hubs(pressure);
        pressure
    }

    /// Makes `Engine::is_storage_full` true for at least `FULL_REPORT_PERIOD`, and warns if it was false.
    fn report_full(&self, state: &mut State, cause: &dyn std::fmt::Display) {
        state.report_full_until = Some(Instant::now() + FULL_REPORT_PERIOD);
        if !self.is_full.swap(true, Ordering::Relaxed) {
            let advice = match &self.damaged_directory {
                Some(path) if path.exists() => {
                    format!(
                        ". The files that a repair has left in {}/ can be deleted",
                        path.display()
                    )
                }
                Some(_) | None => String::new(),
            };
            tracing::warn!(
                %cause,
                "storage is full: publishes and new sessions are refused until logs are trimmed or space is \
                 added{advice}"
            );
        }
    }
}

impl State {
    /// Sets the pressure of all open hubs, and unregisters closed ones.
    fn notify_hubs(&mut self, pressure: StoragePressure) {
        self.hubs.retain(|hub| {
            let Some(channel) = hub.pressure.upgrade() else {
                return false;
            };
            if is_ongoing(hub.trim_early_until) {
                set_pressure(&channel, StoragePressure::Full);
            } else {
                set_pressure(&channel, pressure);
            }
            true
        });
    }
}

/// Sets a hub's pressure, and wakes the hub only if that is a change.
fn set_pressure(channel: &watch::Sender<StoragePressure>, pressure: StoragePressure) {
    channel.send_if_modified(|current| std::mem::replace(current, pressure) != pressure);
}

/// Returns true if the deadline is set and has not passed.
fn is_ongoing(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() < deadline)
}

impl Engine {
    /// Returns true if the store or a hub's log is full, or was in the last few seconds.
    pub fn is_storage_full(&self) -> bool {
        self.0.storage.is_full.load(Ordering::Relaxed)
    }

    /// Checks the store's free space periodically, and sets the hubs' storage pressure. The store also counts
    /// as full while a hub has no space to start, or for pages. While it is full, and for a short time
    /// afterwards, closed hubs are reopened, so that they trim their logs. Never returns.
    pub async fn monitor_storage(self) {
        loop {
            let measured = self.0.store.check_space().await;
            let space = self.0.store.space();
            let has_refused = space.is_some_and(|space| space.take_refusal());
            let measured = if has_refused || self.has_hub_waiting_for_space() {
                StoragePressure::Full
            } else {
                measured
            };
            if self.0.storage.update(measured) == StoragePressure::Full {
                self.reopen_hubs_to_trim();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
