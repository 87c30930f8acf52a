//! Hubs that are out of service: those whose stored data is damaged, and those whose log has lost history.
//! Also the subscriptions that are degraded.

use std::sync::Arc;

use oncewire_core::hub::DegradedSubscription;
use oncewire_protocol::wire::HubName;

use super::{HubEntry, Phase};
use crate::engine::stats::LiveCounts;
use crate::engine::{Engine, HubUnavailable};
use crate::store::StoreError;

impl Engine {
    /// Returns the sorted names of the hubs that are out of service because their stored data is damaged or
    /// unreadable.
    pub fn damaged_hubs(&self) -> Vec<HubName> {
        // A single gateway counts every failure except a full store as damage, but a cluster counts only
        // permanent failures. Damaged hubs affect the health check, so a brief NATS outage could otherwise
        // take all gateways out of the load balancer at once.
        self.failed_hubs(|error| {
            (self.0.node.is_none() && !error.is_storage_full()) || error.is_permanent()
        })
    }

    /// Returns the sorted subscriptions that have lost messages or are stalled, each with its hub.
    /// Waits for no hub.
    pub fn degraded_subscriptions(&self) -> Vec<(HubName, DegradedSubscription)> {
        let mut degraded = Vec::new();
        for (hub, entry) in &self.0.hubs.lock().entries {
            let Some(handle) = entry.live_handle() else {
                continue;
            };
            for subscription in handle.0.counts.degraded_subscriptions.lock().iter() {
                degraded.push((hub.clone(), subscription.clone()));
            }
        }
        degraded.sort_unstable();
        degraded
    }

    /// Returns true if the gateway is in a cluster and has damaged hubs, and no gateway can resume the
    /// sessions of any of them.
    pub fn is_damage_cluster_wide(&self) -> bool {
        if self.0.node.is_none() {
            return false;
        }
        let hubs = self.0.hubs.lock();
        let errors: Vec<_> = hubs
            .entries
            .values()
            .filter_map(HubEntry::permanent_failure)
            .collect();
        drop(hubs);
        !errors.is_empty() && errors.iter().all(|error| self.are_sessions_lost(error))
    }

    /// Returns true if no gateway can resume the sessions of a hub that failed with `error`.
    ///
    /// * If the log has lost history, the result is true.
    /// * If the error is temporary, it is false.
    /// * If the data is in a newer format, it is false, because an upgraded gateway can read the data.
    /// * After any other permanent error it is true, unless another gateway of the cluster may still serve
    ///   the hub. That is assumed if one reports more hubs than this gateway, or if this gateway has not
    ///   heard from all of them yet.
    pub(super) fn are_sessions_lost(&self, error: &HubUnavailable) -> bool {
        if error.is_history_lost() {
            return true;
        }
        if !error.is_permanent() || error.is_newer_version() {
            return false;
        }
        match &self.0.node {
            Some(node) => !node.may_lack_hubs(self.0.clock.now()),
            None => true,
        }
    }

    /// Takes a running hub out of service because its log has lost history. `loss` is the error that showed
    /// this.
    ///
    /// Does nothing if the hub has stopped or been restarted since it got the error. To detect a restart, the
    /// caller passes the `counts` of the hub that got the error: each start creates a new `LiveCounts`.
    pub(in crate::engine) async fn mark_hub_lost(
        &self,
        name: &HubName,
        counts: &Arc<LiveCounts>,
        loss: StoreError,
    ) {
        let transition = self
            .0
            .hubs
            .lock()
            .entries
            .get(name)
            .and_then(HubEntry::transition);
        if let Some(transition) = transition {
            // The transition logs its own errors.
            let _ = transition.await;
        }
        let hubs = &mut *self.0.hubs.lock();
        if let Some(entry) = hubs.entries.get_mut(name)
            && entry
                .live_handle()
                .is_some_and(|handle| Arc::ptr_eq(&handle.0.counts, counts))
        {
            tracing::error!(hub = %name, error = %loss, "a hub is out of service, and its sessions are closed");
            entry.phase = Phase::Failed;
            entry.failure = Some(loss.into());
            hubs.open.remove(name);
        }
    }

    /// Returns the hubs that are out of service because their logs have lost history.
    pub(in crate::engine) fn lost_hubs(&self) -> Vec<HubName> {
        self.failed_hubs(HubUnavailable::is_history_lost)
    }

    /// Unregisters one of [`Engine::lost_hubs`] after its log has been removed.
    pub(in crate::engine) fn remove_lost_hub(&self, name: &HubName) {
        self.0.hubs.lock().remove(name);
    }

    /// Returns the sorted names of the hubs that are out of service with an error that matches `predicate`.
    fn failed_hubs(&self, predicate: impl Fn(&HubUnavailable) -> bool) -> Vec<HubName> {
        let mut names = Vec::new();
        for (name, entry) in &self.0.hubs.lock().entries {
            if entry.failure.as_ref().is_some_and(&predicate) {
                names.push(name.clone());
            }
        }
        names.sort_unstable();
        names
    }
}
