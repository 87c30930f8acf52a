//! Starts hubs in the background, and records the outcome in the registry, the engine's table of all known
//! hubs.
//!
//! Each stored hub that was open has had one attempt to start before the gateway is ready. Those that were closed are
//! deferred. They start too, because only a start finds what the sweep and the erasure need to know. But they go last and a
//! few at a time, and each is closed again at once, so that a restart holds no more hubs open than running did.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use oncewire_core::log::Time;
use oncewire_protocol::wire::HubName;
use tokio::sync::oneshot;

use super::{HubEntry, Phase, Transition};
use crate::engine::{Engine, FatalError, HubHandle, HubUnavailable};
use crate::store::StoreError;

/// The advice that is logged for a hub that can't start because it is damaged.
const DAMAGED_HUB_ADVICE: &str = "`oncewire log repair --dry-run` shows what a repair would keep";
/// The maximum number of hubs that one call of `reopen_hubs_to_trim` starts.
const REOPENED_HUBS_MAX: usize = 8;
/// The delay before retrying a stored hub whose start failed with a transient error.
const START_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The most deferred hubs that start at the same time, besides those that are asked for.
pub const DEFERRED_STARTS_MAX: usize = 4;

/// The stored hubs that are being started, except for the deferred ones.
pub struct StartingHubs(oneshot::Receiver<()>);

impl StartingHubs {
    /// Waits until each hub is running or its first attempt to start has failed.
    pub async fn wait(self) {
        // The task signals by dropping its sender, so the result doesn't matter.
        let _ = self.0.await;
    }
}

impl Engine {
    /// Starts all stored hubs in the background. Call it before accepting sockets: until it returns, the
    /// registry lacks these hubs, and would treat them as nonexistent.
    ///
    /// # Errors
    /// Fails if the store can't list its hubs.
    pub async fn start_stored_hubs(&self) -> Result<StartingHubs, StoreError> {
        let closed = self.0.store.closed_hubs().await?;
        let mut starts = Vec::new();
        let mut deferred = Vec::new();
        for hub in self.0.store.hubs().await? {
            if !closed.contains(&hub) {
                starts.extend(self.start_stored_hub(hub));
            } else if self.register_stored_hub(&hub) {
                deferred.push(hub);
            }
        }
        let engine = self.clone();
        let (started_tx, started_rx) = oneshot::channel();
        tokio::spawn(async move {
            join_all(starts).await;
            drop(started_tx);
            stream::iter(deferred)
                .for_each_concurrent(DEFERRED_STARTS_MAX, |hub| engine.visit_deferred_hub(hub))
                .await;
        });
        Ok(StartingHubs(started_rx))
    }

    /// Opens a hub if it is closed, and closes it again unless it is in use.
    pub(in crate::engine) async fn visit_closed_hub(&self, name: HubName) {
        if self.is_shutting_down() {
            return;
        }
        let reopening = match self.0.hubs.lock().entries.get_mut(&name) {
            Some(entry) if matches!(entry.phase, Phase::Closed) => {
                self.spawn_transition(&name, entry, |engine, name| engine.reopen_hub(name, false))
            }
            _ => return,
        };
        // The transition logs its own errors.
        let _ = reopening.await;
        self.close_without_sweep(&name).await;
    }

    /// Starts a deferred hub, unless a lookup has done so, and closes it again unless it is in use.
    async fn visit_deferred_hub(&self, hub: HubName) {
        if self.is_shutting_down() {
            return;
        }
        let _ = self.start_with_retries(hub.clone()).await;
        self.close_without_sweep(&hub).await;
    }

    /// Registers a stored hub, and starts it like `start_with_retries`. Returns `None` if the hub is already known.
    pub(in crate::engine) fn start_stored_hub(
        &self,
        hub: HubName,
    ) -> Option<oneshot::Receiver<()>> {
        if !self.register_stored_hub(&hub) {
            return None;
        }
        // Begin the start before returning. A deferred hub is listed as having no sessions, and this one may have some.
        drop(self.try_get_hub(&hub));
        Some(self.start_with_retries(hub))
    }

    /// Starts a registered hub in the background, retrying after transient errors. Returns a receiver that
    /// completes after the first attempt.
    fn start_with_retries(&self, hub: HubName) -> oneshot::Receiver<()> {
        let engine = self.clone();
        let (started_tx, started_rx) = oneshot::channel();
        tokio::spawn(async move {
            // This lookup waits for the start, retries one that failed, and does not reset the hub's idle
            // time.
            let mut outcome = engine.hub_with_sessions(&hub).await.map(drop);
            drop(started_tx);
            while outcome.is_err_and(|error| error.is_transient()) {
                tokio::time::sleep(START_RETRY_DELAY).await;
                outcome = engine.hub_with_sessions(&hub).await.map(drop);
            }
        });
        started_rx
    }

    /// Registers a hub that is already in the store, as a deferred one. Returns false if the hub was already known.
    fn register_stored_hub(&self, name: &HubName) -> bool {
        let mut hubs = self.0.hubs.lock();
        if hubs.entries.contains_key(name) {
            return false;
        }
        let entry = HubEntry {
            phase: Phase::Deferred,
            ..HubEntry::new(self.0.boot, false)
        };
        hubs.entries.insert(name.clone(), entry);
        true
    }

    /// Returns true if a hub could not be started for lack of storage space.
    pub(in crate::engine) fn has_hub_waiting_for_space(&self) -> bool {
        self.0
            .hubs
            .lock()
            .entries
            .values()
            .any(HubEntry::is_waiting_for_space)
    }

    /// Starts up to `REOPENED_HUBS_MAX` hubs so that they free storage space: only an open hub can trim its
    /// log. The candidates are:
    ///
    /// * Closed hubs, except those that an earlier call has reopened and that have not been used since.
    /// * Hubs whose last start failed for lack of space.
    pub(in crate::engine) fn reopen_hubs_to_trim(&self) {
        let mut hubs = self.0.hubs.lock();
        if hubs.is_shutting_down {
            return;
        }
        let candidates = hubs
            .entries
            .iter_mut()
            .filter(|(_, entry)| match entry.phase {
                Phase::Closed => entry.reopened_at.is_none_or(|at| at < entry.last_used_at),
                Phase::Failed => entry.is_waiting_for_space(),
                Phase::Deferred | Phase::Busy(_) | Phase::Live(_) => false,
            });
        for (name, entry) in candidates.take(REOPENED_HUBS_MAX) {
            entry.reopened_at = Some(Instant::now());
            drop(self.spawn_start(name, entry, false));
        }
    }

    /// Starts a closed hub in the background if it may have something to erase. Returns true if the caller should look
    /// the hub up again, and false if it stays closed or does not exist.
    pub(in crate::engine) fn reopen_hub_to_erase(&self, name: &HubName) -> bool {
        let hubs = &mut *self.0.hubs.lock();
        let Some(entry) = hubs.entries.get_mut(name) else {
            return false;
        };
        if !matches!(entry.phase, Phase::Closed) {
            return true;
        }
        if hubs.is_shutting_down || entry.erase_at.is_none_or(|time| time > Instant::now()) {
            return false;
        }
        drop(self.spawn_transition(name, entry, |engine, name| engine.reopen_hub(name, false)));
        true
    }

    /// Starts a hub in the background. If `is_used` is true, the start resets its idle time.
    pub(super) fn spawn_start(
        &self,
        name: &HubName,
        entry: &mut HubEntry,
        is_used: bool,
    ) -> Transition {
        self.spawn_transition(name, entry, |engine, name| engine.start_hub(name, is_used))
    }

    /// Starts a closed hub. Fails, and leaves it closed, if no room can be made under the limit on open hubs.
    /// If `is_used` is true, the start resets its idle time.
    pub(super) async fn reopen_hub(
        self,
        name: HubName,
        is_used: bool,
    ) -> Result<(), HubUnavailable> {
        if let Err(error) = self.wait_for_capacity(&name, false).await {
            self.set_phase(&name, Phase::Closed);
            return Err(error);
        }
        self.start_hub(name, is_used).await
    }

    /// Starts a hub, and records the outcome in its registry entry. If `is_used` is true, the start resets
    /// its idle time. Otherwise the idle time continues from before the hub was closed, if the log has stored
    /// it.
    ///
    /// It first tries to make room under the limit on open hubs, and exceeds the limit if it can't. The limit
    /// is shared fairly among principals, so the hub is charged to each principal that has a session in it,
    /// or to nobody if they are many or unknown.
    ///
    /// A new hub that fails with a temporary error is removed from the registry. A failure that affects more
    /// than this hub is also raised as fatal.
    async fn start_hub(self, name: HubName, is_used: bool) -> Result<(), HubUnavailable> {
        self.close_hubs_for_history().await;
        self.wait_for_capacity(&name, true).await?;
        let boot = match self.0.hubs.lock().entries.get(&name) {
            Some(entry) => entry.boot,
            None => return Err(HubUnavailable::Starting),
        };
        let (handle, empty_since) = match self.launch_hub(&name, boot).await {
            Ok(launched) => launched,
            Err(error) => {
                self.on_start_failed(&name, &error);
                return Err(error);
            }
        };
        let principals = handle.principals().await;
        let mut hubs = self.0.hubs.lock();
        match principals {
            Some(principals) => {
                for principal in principals {
                    hubs.charge(&name, principal);
                }
            }
            None => hubs.open.mark_uncharged(&name),
        }
        let Some(entry) = hubs.entries.get_mut(&name) else {
            return Err(HubUnavailable::Starting);
        };
        entry.is_new = false;
        entry.failure = None;
        entry.last_used_at = match empty_since {
            Some(empty_since) if !is_used => self.idle_since(&name, &handle, empty_since),
            _ => Instant::now(),
        };
        entry.phase = Phase::Live(handle);
        Ok(())
    }

    /// Returns the start of the idle time of a hub that has had no sessions since `empty_since`, by its clock.
    fn idle_since(&self, name: &HubName, handle: &HubHandle, empty_since: Time) -> Instant {
        let idle_ms = handle.0.clock.now().0.saturating_sub(empty_since.0);
        // The idle time is too long if the wall clock has jumped forward. Removing the hub too early would
        // forget the ids of recent requests, and their retries would be executed again. So keep the hub for at
        // least one more idempotency window.
        let window = self.idempotency_window(name);
        let idle_max = self.removal_delay(name).saturating_sub(window);
        let idle = Duration::from_millis(idle_ms).min(idle_max);
        let now = Instant::now();
        // The subtraction can fail if the machine's uptime is shorter than `idle`.
        now.checked_sub(idle).unwrap_or(now)
    }

    fn on_start_failed(&self, name: &HubName, error: &HubUnavailable) {
        self.raise_if_fatal(name, error);
        let mut hubs = self.0.hubs.lock();
        hubs.open.remove(name);
        let Some(entry) = hubs.entries.get_mut(name) else {
            return;
        };
        entry.phase = Phase::Failed;
        if error.is_shutdown() {
            return;
        }
        if !entry.is_new || error.is_permanent() {
            entry.record_failure(name, error);
            return;
        }
        if self.0.start_failure_throttle.should_log(Instant::now()) {
            tracing::warn!(hub = %name, %error, "a hub can't be started");
        } else {
            tracing::debug!(hub = %name, %error, "a hub can't be started");
        }
        hubs.remove(name);
    }

    /// Reports a failed start as fatal if its cause affects more than this hub.
    fn raise_if_fatal(&self, name: &HubName, error: &HubUnavailable) {
        if self.0.node.is_some() && error.is_newer_version() {
            self.0
                .fatal_errors
                .raise(FatalError::VersionTooOld(name.clone(), error.to_string()));
        } else if let HubUnavailable::Log(error) = error {
            self.0.fatal_errors.report_if_fatal(error);
        }
    }
}

impl HubEntry {
    fn is_waiting_for_space(&self) -> bool {
        self.failure
            .as_ref()
            .is_some_and(HubUnavailable::is_storage_full)
    }

    /// Records a failed start. Only the first of consecutive failures is logged as an error.
    fn record_failure(&mut self, hub: &HubName, error: &HubUnavailable) {
        if self.failure.replace(error.clone()).is_none() {
            let advice = if error.is_history_lost() {
                "see the error for the remedy"
            } else if error.is_newer_version() {
                "it is not damaged, and needs the newer version of Oncewire that wrote it"
            } else if error.is_permanent() {
                DAMAGED_HUB_ADVICE
            } else {
                "the start will be retried"
            };
            tracing::error!(%hub, %error, "a hub can't be started, and its clients are refused: {advice}");
        } else {
            tracing::debug!(%hub, %error, "a hub still can't be started");
        }
    }
}
