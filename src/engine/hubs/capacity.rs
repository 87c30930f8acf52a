//! Enforces the limits on hubs, and evicts an open hub so that another can open.
//!
//! There are two limits: `hubs_max`, on the hubs that exist, and one on the hubs that are open, which is
//! derived from memory and file descriptors. Hubs are evicted only for the second, and never in a cluster.
//!
//! Both limits are shared fairly. A hub is charged to the principals that use it, and a principal with many
//! hubs must leave some capacity free for the others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use oncewire_core::log::{Audience, Selection};
use oncewire_core::session::Principal;
use oncewire_protocol::wire::HubName;

use super::close::{CloseReason, Keep};
use super::open_hubs::{EvictionCandidate, is_within_fair_share};
use super::{HubEntry, HubRegistry, Phase, Transition};
use crate::engine::{Action, Engine, HubHandle, HubUnavailable, KeyedPermit};
use crate::telemetry::Eviction;

/// The `Retry-After` value, in seconds, for a request that is refused because of a limit on hubs.
pub const TOO_MANY_HUBS_RETRY_SECONDS: u64 = 60;
/// The most hubs that one client tries to evict before it is refused.
const EVICTION_ATTEMPTS_MAX: usize = 8;
/// The time allowed for the sessions of an evicted hub to end. If it expires, the hub stays open.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The reason that the clients of an evicted hub are given.
const EVICTION_REASON: &str = "The gateway has too many open hubs.";

impl Engine {
    /// Returns a hub for a request of `principal`. If the hub is not open, waits until the principal may
    /// start another hub, evicts a hub if too many are open, and then creates or starts the hub and charges
    /// it to the principal.
    ///
    /// `reserve_descriptors` lets the caller set aside file descriptors for the hub, or refuse the request.
    /// It is called before the hub starts, with the number of descriptors that opening the hub will take,
    /// which is 0 if the hub is already open.
    ///
    /// # Errors
    /// Fails if `reserve_descriptors` does, or with [`HubUnavailable`] if the hub can't be opened.
    pub async fn open_hub_for<E: From<HubUnavailable>>(
        &self,
        name: &HubName,
        principal: Principal,
        reserve_descriptors: impl FnOnce(usize) -> Result<(), E>,
    ) -> Result<HubHandle, E> {
        let _permit = self.take_turn_to_start(name, principal).await?;
        let warn = |error: &HubUnavailable| self.warn_if_at_hub_limit(name, error);
        let capacity = self.ensure_hub_capacity(name, principal).await;
        reserve_descriptors(capacity.inspect_err(warn)?)?;
        let hub = self.get_or_create_hub_for(name, principal).await;
        Ok(hub.inspect_err(warn)?)
    }

    /// Logs a throttled warning if `error` says that a limit on hubs refuses the hub `name`.
    pub(super) fn warn_if_at_hub_limit(&self, name: &HubName, error: &HubUnavailable) {
        if let HubUnavailable::TooMany(limit) = error
            && self.0.hub_limit_throttle.should_log(Instant::now())
        {
            let hubs = self.known_hub_count();
            tracing::warn!(
                hub = %name, hubs, limit,
                "refusing a hub: hubs_max, memory or the open file limit (ulimit -n) allows no more hubs. One \
                 user, address or application gets at most eight ninths of the limit"
            );
        }
    }

    /// Waits until `principal` may start another hub. Returns `None` if the hub needs no opening: it is
    /// running, is already changing state (such as opening or closing), or has failed permanently. Hold the
    /// turn until [`Engine::get_or_create_hub_for`] has returned.
    ///
    /// # Errors
    /// [`HubUnavailable::Starting`] if too many clients of the principal are waiting.
    async fn take_turn_to_start(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<Option<KeyedPermit>, HubUnavailable> {
        let starts = {
            let hubs = self.0.hubs.lock();
            if !hubs.needs_opening(name) {
                return Ok(None);
            }
            Arc::clone(&hubs.starts)
        };
        let permit = starts.acquire(principal).await;
        permit.ok_or(HubUnavailable::Starting).map(Some)
    }

    /// Records that `principal` uses a hub, so that the hub counts towards that principal's fair share of the
    /// limits on hubs. Closing the hub erases the charge against the limit on open hubs. To prevent a
    /// concurrent close, hold a handle of the hub during the call.
    pub fn charge_hub(&self, name: &HubName, principal: Principal) {
        self.0.hubs.lock().charge(name, principal);
    }

    /// Returns the number of file descriptors that are set aside for the open hubs.
    pub fn hub_descriptors(&self) -> usize {
        self.0.hubs.lock().open.descriptors()
    }

    /// Checks that `principal` may open a hub, and closes another hub if there is no room for it. A hub is
    /// closed only if it has no sessions, or if each principal that uses it has more hubs than `principal`.
    /// Returns the number of file descriptors that opening the requested hub will take, which is 0 if it is
    /// already open.
    ///
    /// # Errors
    /// [`HubUnavailable::TooMany`] if the remaining capacity is reserved for principals with fewer hubs, or
    /// no hub can be closed.
    async fn ensure_hub_capacity(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<usize, HubUnavailable> {
        let mut evictions = 0;
        loop {
            let eviction = {
                let mut hubs = self.0.hubs.lock();
                if !hubs.needs_opening(name) {
                    return Ok(0);
                }
                if !hubs.entries.contains_key(name) {
                    self.check_fair_share(&hubs, principal)?;
                }
                if hubs.open.has_capacity(Some(principal)) {
                    return Ok(hubs.open.descriptors_per_hub());
                }
                let too_many = HubUnavailable::TooMany(hubs.open.max());
                if evictions == EVICTION_ATTEMPTS_MAX {
                    return Err(too_many);
                }
                self.start_eviction(&mut hubs, Some(principal))
                    .ok_or(too_many)?
            };
            evictions += 1;
            eviction.await?;
        }
    }

    /// Checks that `principal` may create another hub under `hubs_max`, the limit on the hubs that exist.
    /// Always succeeds if there is no such limit. Otherwise it fails in these cases:
    ///
    /// * The limit is nearly reached, and `principal` has created so many hubs that the rest is reserved for
    ///   others.
    /// * The configured `hubs_max` is reached.
    /// * The gateway is shutting down.
    ///
    /// Evicting a hub would not help with this limit, because an evicted hub with a persistent log still
    /// exists.
    fn check_fair_share(
        &self,
        hubs: &HubRegistry,
        principal: Principal,
    ) -> Result<(), HubUnavailable> {
        let config = &self.0.config;
        let max = if self.0.node.is_some() {
            Some(config.cluster_hubs_max())
        } else {
            config.hubs_max
        };
        let Some(max) = max else { return Ok(()) };
        let free = max.saturating_sub(hubs.entries.len());
        let created_count = || {
            hubs.entries
                .values()
                .filter(|entry| entry.creator == Some(principal))
                .count()
        };
        // With nothing free, skip the fairness check and leave the decision to `check_limit` and the store.
        // In a cluster, another gateway may have created this hub already, so that it needs no new capacity.
        //
        // The second condition is a shortcut that avoids counting: if a principal that had created all hubs
        // would be within its share, every principal is.
        let is_allowed = free == 0
            || is_within_fair_share(hubs.entries.len(), free)
            || is_within_fair_share(created_count(), free);
        if is_allowed {
            hubs.check_limit()
        } else {
            Err(HubUnavailable::TooMany(max))
        }
    }

    /// Counts a stored hub as open. If the limit on open hubs is reached, first tries to make room by closing
    /// hubs that have no sessions, and by waiting for other hubs that are starting or closing. Returns at
    /// once if the hub already counts as open, as it does when it is started for a new session.
    ///
    /// `may_have_sessions` decides what happens if no room can be made. If it is true, the hub exceeds the
    /// limit, so that the clients of any sessions in its log can resume. If it is false, the call fails.
    pub(super) async fn wait_for_capacity(
        &self,
        name: &HubName,
        may_have_sessions: bool,
    ) -> Result<(), HubUnavailable> {
        let queue = {
            let hubs = self.0.hubs.lock();
            if hubs.open.contains(name) {
                return Ok(());
            }
            Arc::clone(&hubs.start_queue)
        };
        let _guard = queue.lock().await;
        let mut evictions = 0;
        loop {
            let transition = {
                let mut hubs = self.0.hubs.lock();
                let has_capacity = hubs.open.has_capacity(None);
                let mut transition = None;
                if !has_capacity && !hubs.is_shutting_down && evictions < EVICTION_ATTEMPTS_MAX {
                    transition = self.start_eviction(&mut hubs, None);
                    if transition.is_some() {
                        evictions += 1;
                    } else {
                        transition = hubs.any_transition();
                    }
                }
                match transition {
                    Some(transition) => transition,
                    None if has_capacity || may_have_sessions => {
                        hubs.open.insert(name);
                        return Ok(());
                    }
                    None => return Err(HubUnavailable::TooMany(hubs.open.max())),
                }
            };
            // The task that starts or closes the other hub logs its own errors.
            let _ = transition.await;
        }
    }

    /// Starts to close a hub so that `principal` can open one, and returns a future for the outcome. Without
    /// a `principal`, only a hub without sessions is chosen. Returns `None` if no hub may be closed, which is
    /// always so in a cluster and during shutdown.
    fn start_eviction(
        &self,
        hubs: &mut HubRegistry,
        principal: Option<Principal>,
    ) -> Option<Transition> {
        if hubs.is_shutting_down || self.0.node.is_some() {
            return None;
        }
        let candidate = |name: &HubName| hubs.entries.get(name)?.eviction_candidate();
        let (name, victim) = hubs.open.select_victim(principal, candidate)?;
        let has_sessions = !victim.is_empty;
        let entry = hubs.entries.get_mut(&name)?;
        let handle = entry.live_handle()?.clone();
        if has_sessions {
            self.0.counters.evictions.inc(Eviction::Hub);
            if hubs.eviction_throttle.should_log(Instant::now()) {
                tracing::warn!(
                    hub = %name,
                    "a hub is evicted: too many hubs are open, and its users hold the most hubs"
                );
            }
        }
        Some(self.spawn_transition(&name, entry, |engine, name| {
            engine.evict_hub(name, handle, has_sessions)
        }))
    }

    /// Ends a hub's sessions if `has_sessions` is true, and then closes the hub, or removes it if its log is
    /// in memory. `hub` must be its only handle, so that no request is using it.
    ///
    /// The hub stays open if it does not become empty within `EVICTION_TIMEOUT`. It also stays open if it has
    /// subscriptions, or lasting state in an in-memory log ([`Keep::Open`]).
    async fn evict_hub(
        self,
        name: HubName,
        hub: HubHandle,
        has_sessions: bool,
    ) -> Result<(), HubUnavailable> {
        let close_sessions = async {
            if self.check_what_to_keep(&name, &hub).await == Keep::Open {
                return false;
            }
            if has_sessions {
                let close = Action::Close {
                    selection: Selection::unfiltered(Audience::All),
                    reason: EVICTION_REASON.to_owned(),
                };
                if hub.execute(close, None).await.is_err() {
                    return false;
                }
            }
            hub.wait_until_empty().await
        };
        let is_empty = tokio::time::timeout(EVICTION_TIMEOUT, close_sessions)
            .await
            .unwrap_or(false);
        if (has_sessions || !is_empty)
            && let Some(entry) = self.0.hubs.lock().entries.get_mut(&name)
        {
            // If the hub stays open, this makes the next eviction try another one.
            entry.last_used_at = Instant::now();
        }
        if is_empty {
            return self.close_empty_hub(name, hub, CloseReason::Evicted).await;
        }
        self.set_phase(&name, Phase::Live(hub));
        Ok(())
    }
}

impl HubEntry {
    /// Returns the hub's state if it may be evicted now.
    fn eviction_candidate(&self) -> Option<EvictionCandidate> {
        let handle = self.live_handle()?;
        if !handle.is_only_handle() || handle.has_subscriptions() {
            return None;
        }
        if self.has_lasting_state && !handle.0.is_persistent {
            return None;
        }
        Some(EvictionCandidate {
            is_empty: !handle.0.counts.has_sessions(),
            last_used_at: self.last_used_at,
        })
    }
}
