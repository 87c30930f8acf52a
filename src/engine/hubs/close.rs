//! Closes hubs that are idle and empty, and removes hubs that have long been unused. Closing stops a hub's
//! task and keeps its log; removing deletes the log.
//!
//! A hub has lasting state if it has producers, subscriptions or revocations, or if it has message ids, history or
//! messages in its retained log that have not expired. Such a hub is never removed. A hub with subscriptions
//! is not even closed. Tombstones keep a hub like lasting state, except that an in-memory hub may be evicted with
//! them. A transition is the task that starts, closes or removes a hub. Lookups of the hub
//! wait for it.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use oncewire_core::hub::Hub;
use oncewire_core::log::Time;
use oncewire_protocol::wire::HubName;

use super::Phase;
use crate::engine::{Engine, HubHandle, HubUnavailable};
use crate::store::StoreError;

/// The interval between sweeps for hubs to close or remove.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// The interval at which `close_without_sweep` asks a hub whether it is idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The multiple of its capacity at which the pool for history is overfull. New messages alone never bring it there.
const OVERFULL_CAPACITIES: usize = 2;
/// The maximum number of hubs that one sweep closes or removes. The rest wait for the next sweep.
pub const HUBS_PER_SWEEP_MAX: usize = 256;

/// The idle times after which unused hubs are closed and removed.
#[derive(Debug, Clone, Copy)]
pub struct HubRetention {
    /// The idle time after which a hub without sessions is closed. A hub with an in-memory log stays open
    /// until it is removed, and a hub with subscriptions is never closed.
    pub close_after: Duration,
    /// The idle time after which a hub without sessions is removed. The hub is kept longer if its
    /// idempotency window, the time for which it recognizes duplicate requests, is longer. A hub that has
    /// producers, subscriptions or revocations, or unexpired message ids, history, retained messages or tombstones, is not
    /// removed.
    pub remove_after: Duration,
}

impl Default for HubRetention {
    fn default() -> Self {
        Self {
            close_after: Duration::from_secs(60),
            remove_after: Duration::from_secs(24 * 60 * 60),
        }
    }
}

/// The state that must be kept for a hub that has no sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    /// The hub may be removed.
    Nothing,
    /// The hub has tombstones, and no lasting state. A stored hub may be closed. One in memory stays open unless it is
    /// evicted.
    Tombstones,
    /// The hub has lasting state. It may be closed, but not removed.
    Log,
    /// The hub must stay open. It has lasting state in an in-memory log, or it has subscriptions, whose
    /// leases expire and whose backlog is monitored only while the hub runs.
    Open,
}

/// The reason for stopping a hub that has no sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// It has been idle for [`HubRetention::close_after`].
    Idle,
    /// It has been idle for long enough to be removed.
    Unused,
    /// Another hub needs its place.
    Evicted,
}

impl Engine {
    /// Periodically closes idle, empty hubs and removes those that have long been unused. Never returns.
    pub async fn run_hub_sweeper(self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.sweep_hubs().await;
        }
    }

    /// Runs one sweep, which closes or removes up to `HUBS_PER_SWEEP_MAX` hubs. A closed hub that is due for
    /// removal but had lasting state is reopened instead, to check that state again. The sweep does not block
    /// hubs in use, and does nothing in a cluster or during shutdown.
    pub async fn sweep_hubs(&self) {
        let retention = self.0.hub_retention;
        let mut closes = Vec::new();
        let mut removals = Vec::new();
        {
            let mut hubs = self.0.hubs.lock();
            if hubs.is_shutting_down || self.0.node.is_some() {
                return;
            }
            for (name, entry) in &mut hubs.entries {
                if closes.len() + removals.len() == HUBS_PER_SWEEP_MAX {
                    break;
                }
                let idle_time = entry.last_used_at.elapsed();
                // A running hub's lasting state may have expired since `has_lasting_state` was set, so clear
                // that flag. The next attempt to evict or close the hub checks again.
                if entry.live_handle().is_some() {
                    entry.has_lasting_state = false;
                }
                match &entry.phase {
                    Phase::Live(handle) if handle.has_subscriptions() => {}
                    // An in-memory log is dropped with its task, so its hub stays open until it is due for
                    // removal.
                    Phase::Live(handle)
                        if !handle.0.is_persistent && idle_time < self.removal_delay(name) => {}
                    Phase::Live(handle)
                        if idle_time >= retention.close_after && handle.is_only_handle() =>
                    {
                        closes.push(self.close_if_idle(
                            name.clone(),
                            handle.clone(),
                            entry.last_used_at,
                        ));
                    }
                    Phase::Closed if idle_time < self.removal_delay(name) => {}
                    // Reopen the hub, because only its state can tell if it still has lasting state. A later
                    // sweep closes or removes it.
                    Phase::Closed if entry.has_lasting_state || entry.tombstone_epoch.is_some() => {
                        removals.push(self.spawn_transition(name, entry, |engine, name| {
                            engine.reopen_hub(name, false)
                        }));
                    }
                    Phase::Closed => {
                        removals.push(self.spawn_transition(name, entry, Self::remove_hub))
                    }
                    _ => {}
                }
            }
        }
        join_all(closes).await;
        join_all(removals).await;
    }

    /// Closes a hub as soon as its background work is done, unless it has sessions or is used first. After
    /// `SWEEP_INTERVAL`, leaves the hub to the sweeps. Does so at once while storage is full, because a hub that can't
    /// write its checkpoint never becomes idle.
    pub(super) async fn close_without_sweep(&self, name: &HubName) {
        let started_at = Instant::now();
        while started_at.elapsed() < SWEEP_INTERVAL {
            if self.is_shutting_down() || self.is_storage_full() {
                return;
            }
            let Some((handle, last_used_at)) = self.closable_hub(name) else {
                return;
            };
            if last_used_at > started_at {
                return;
            }
            self.close_if_idle(name.clone(), handle, last_used_at).await;
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        }
    }

    /// Closes the hubs that nobody is using at the moment, if the history of the open hubs is far beyond its pool.
    /// Call it before a hub opens. Reading many hubs in a row would otherwise fill memory with their history, and
    /// the next message would drop much of it.
    pub(super) async fn close_hubs_for_history(&self) {
        let pool = self.0.budget.history();
        let is_overfull = pool.used() / OVERFULL_CAPACITIES > pool.capacity();
        if !is_overfull || self.0.node.is_some() {
            return;
        }
        let names = self.hub_names().into_iter();
        let hubs = names.filter_map(|name| Some((self.closable_hub(&name)?, name)));
        let closes = hubs.map(|((hub, used_at), name)| self.close_if_idle(name, hub, used_at));
        join_all(closes).await;
    }

    /// Returns a live hub and the time of its last use. Returns `None` for a hub that must stay open, because its log is
    /// in memory or it has subscriptions.
    fn closable_hub(&self, name: &HubName) -> Option<(HubHandle, Instant)> {
        let hubs = self.0.hubs.lock();
        let entry = hubs.entries.get(name)?;
        let handle = entry.live_handle()?;
        if !handle.0.is_persistent || handle.has_subscriptions() {
            return None;
        }
        Some((handle.clone(), entry.last_used_at))
    }

    /// Returns the idle time after which a hub is removed. It is at least the hub's idempotency window.
    pub(super) fn removal_delay(&self, name: &HubName) -> Duration {
        let remove_after = self.0.hub_retention.remove_after;
        remove_after.max(self.idempotency_window(name))
    }

    /// Returns the time for which a hub remembers the ids of REST requests.
    pub(super) fn idempotency_window(&self, name: &HubName) -> Duration {
        let window = self.current_config().get().request_id_window(name.as_str());
        Duration::from_secs(window.seconds.into())
    }

    /// Returns the time since the hub was last used.
    fn idle_time(&self, name: &HubName) -> Duration {
        match self.0.hubs.lock().entries.get(name) {
            Some(entry) => entry.last_used_at.elapsed(),
            None => Duration::ZERO,
        }
    }

    /// Closes a hub if it has no sessions, no work in flight and no other handle, and has not been used since
    /// `last_used_at`. Otherwise the hub stays open:
    ///
    /// * If it has sessions, its idle time restarts.
    /// * If it only has background work, such as the checkpoint after a start, its idle time keeps running,
    ///   so the next sweep tries again.
    async fn close_if_idle(&self, name: HubName, handle: HubHandle, last_used_at: Instant) {
        // Check before starting the transition: most candidates are not idle, and a transition would make
        // their lookups wait.
        let is_idle = handle.is_idle().await;
        let has_sessions = !is_idle && handle.query(Hub::session_count).await != Ok(0);
        drop(handle);
        let transition = {
            let mut hubs = self.0.hubs.lock();
            let is_shutting_down = hubs.is_shutting_down;
            let Some(entry) = hubs.entries.get_mut(&name) else {
                return;
            };
            if has_sessions {
                entry.last_used_at = Instant::now();
                return;
            }
            if !is_idle || entry.last_used_at != last_used_at || is_shutting_down {
                return;
            }
            let handle = match entry.live_handle() {
                Some(handle) if handle.is_only_handle() => handle.clone(),
                _ => return,
            };
            self.spawn_transition(&name, entry, |engine, name| engine.close_hub(name, handle))
        };
        // The transition logs its own errors.
        let _ = transition.await;
    }

    /// Closes a hub that has no other handle, if it still has no sessions and no work in flight. Removes it
    /// instead if it has been unused for `removal_delay` and has no lasting state. It stays open if
    /// `Keep::Open` applies.
    async fn close_hub(self, name: HubName, handle: HubHandle) -> Result<(), HubUnavailable> {
        let is_due = self.idle_time(&name) >= self.removal_delay(&name);
        let reason = if is_due {
            CloseReason::Unused
        } else {
            CloseReason::Idle
        };
        if !handle.is_idle().await {
            self.set_phase(&name, Phase::Live(handle));
            return Ok(());
        }
        self.close_empty_hub(name, handle, reason).await
    }

    /// Asks a hub what must be kept of it, and notes in its registry entry whether it has lasting state. If
    /// its task has ended and can't be asked, it counts as having lasting state.
    pub(super) async fn check_what_to_keep(&self, name: &HubName, handle: &HubHandle) -> Keep {
        let now = handle.0.clock.now();
        let query = move |hub: &Hub| {
            let has_subscriptions = hub.subscription_count() > 0;
            (
                hub.has_lasting_state(now),
                has_subscriptions,
                hub.has_tombstones(now),
            )
        };
        let (has_lasting_state, has_subscriptions, has_tombstones) =
            handle.query(query).await.unwrap_or((true, false, true));
        if let Some(entry) = self.0.hubs.lock().entries.get_mut(name) {
            entry.has_lasting_state = has_lasting_state;
            entry.tombstone_epoch = has_tombstones.then(|| handle.epoch());
        }
        if has_subscriptions || (has_lasting_state && !handle.0.is_persistent) {
            Keep::Open
        } else if has_lasting_state {
            Keep::Log
        } else if has_tombstones {
            Keep::Tombstones
        } else {
            Keep::Nothing
        }
    }

    /// Stops the task of an empty hub, and closes its log. Removes the hub instead if nothing must be kept, and it is
    /// unused or has its log in memory. If that log must be kept, or [`Keep::Open`] applies, the hub stays in service and
    /// its idle time restarts.
    pub(super) async fn close_empty_hub(
        self,
        name: HubName,
        handle: HubHandle,
        reason: CloseReason,
    ) -> Result<(), HubUnavailable> {
        let is_in_memory = !handle.0.is_persistent;
        let keep = match self.check_what_to_keep(&name, &handle).await {
            Keep::Tombstones if is_in_memory && reason == CloseReason::Evicted => Keep::Nothing,
            Keep::Tombstones if is_in_memory => Keep::Open,
            keep => keep,
        };
        if keep == Keep::Open {
            if let Some(entry) = self.0.hubs.lock().entries.get_mut(&name) {
                entry.phase = Phase::Live(handle);
                entry.last_used_at = Instant::now();
            }
            return Ok(());
        }
        let erase_at = handle.next_erasure().await;
        if let Some(entry) = self.0.hubs.lock().entries.get_mut(&name) {
            entry.erase_at = erase_at;
        }
        let idle_ms = self.idle_time(&name).as_millis() as u64;
        let empty_since = Time(handle.0.clock.now().0.saturating_sub(idle_ms));
        handle.stop().await;
        if keep == Keep::Nothing && (is_in_memory || reason == CloseReason::Unused) {
            return self.remove_hub(name).await;
        }
        match self.0.store.close_hub(&name, empty_since).await {
            Ok(()) => {
                tracing::info!(hub = %name, "hub closed: it has no session");
                self.set_phase(&name, Phase::Closed);
            }
            Err(error) => {
                self.report_store_error(&name, &error, "a hub was not closed cleanly");
                self.set_phase(&name, Phase::Failed);
            }
        }
        Ok(())
    }

    /// Deletes a hub's log and unregisters the hub. If the deletion fails, the hub stays registered as
    /// closed.
    async fn remove_hub(self, name: HubName) -> Result<(), HubUnavailable> {
        match self.0.store.remove(&name).await {
            Ok(()) => {
                tracing::info!(hub = %name, "removed an unused hub");
                self.0.hubs.lock().remove(&name);
            }
            Err(error) => {
                self.report_store_error(&name, &error, "a hub could not be removed");
                // The removal is retried after another full `removal_delay`.
                self.set_phase(&name, Phase::Closed);
            }
        }
        Ok(())
    }

    /// Logs a store error. If the error is fatal, also reports it so that the process stops.
    fn report_store_error(&self, name: &HubName, error: &StoreError, message: &str) {
        tracing::warn!(hub = %name, %error, "{message}");
        self.0.fatal_errors.report_if_fatal(error);
    }
}
