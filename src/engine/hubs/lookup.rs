//! Finds a hub by name. Depending on the caller, a hub that is closed or unknown is started or created.

use std::time::Instant;

use oncewire_core::log::LogEpoch;
use oncewire_core::session::Principal;
use oncewire_protocol::wire::HubName;

use super::{HubEntry, Phase, Transition};
use crate::engine::{CommandTarget, Engine, HubHandle, HubUnavailable};

/// The purpose of a hub lookup, which decides whether the hub is started or created.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LookupMode {
    /// Find existing sessions. A closed hub is not started.
    SkipClosed,
    /// Use the hub if it exists, and start it if it is closed.
    StartClosed,
    /// Use the hub, and create or start it if necessary.
    CreateOrStart,
}

/// The result of a hub lookup.
enum LookupResult {
    Live(HubHandle),
    /// The hub is being started, closed or removed. Await this, then look it up again.
    Busy(Transition),
    /// The hub is unknown or closed, so it has no sessions here.
    Empty,
}

impl Engine {
    /// Returns a hub, creating and starting it if necessary.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if it is new and the limit on hubs has been reached.
    pub async fn get_or_create_hub(&self, name: &HubName) -> Result<HubHandle, HubUnavailable> {
        self.find_hub(name, LookupMode::CreateOrStart)
            .await?
            .ok_or(HubUnavailable::Starting)
    }

    /// Like [`Engine::get_or_create_hub`], and charges the hub to `principal`: it counts towards that
    /// principal's fair share of the limits on hubs. Call `ensure_hub_capacity` just before, which checks
    /// that share.
    ///
    /// # Errors
    /// See [`Engine::get_or_create_hub`].
    pub(super) async fn get_or_create_hub_for(
        &self,
        name: &HubName,
        principal: Principal,
    ) -> Result<HubHandle, HubUnavailable> {
        // Charge the hub before it has started. Otherwise one principal could take all capacity with a burst
        // of concurrent starts.
        self.lookup(name, LookupMode::CreateOrStart)?;
        self.charge_hub(name, principal);
        let handle = self.get_or_create_hub(name).await?;
        // Charge it again: if the hub was closing during the first charge, the close erased that charge. The
        // hub can't be closed again while `handle` exists.
        self.charge_hub(name, principal);
        Ok(handle)
    }

    /// Returns a running hub, or `None` if the hub is closed or does not exist, and so has no sessions. Waits
    /// for a start or close in progress, and retries a start that failed. The hub does not count as used.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if the gateway can't find out whether it exists.
    pub async fn hub_with_sessions(
        &self,
        name: &HubName,
    ) -> Result<Option<HubHandle>, HubUnavailable> {
        self.find_hub(name, LookupMode::SkipClosed).await
    }

    /// Returns the hub in which to resume a session, or `None` if the session definitely does not exist. See also
    /// [`Engine::hub_with_tombstones`].
    ///
    /// A resume never creates a hub. The result is also `None` if the hub has lost history, or is damaged and
    /// no other gateway may serve it. The client then gets the close code 1008, which tells it not to retry
    /// (R10).
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or the store can't determine whether it exists.
    pub async fn hub_for_resume(
        &self,
        name: &HubName,
    ) -> Result<Option<HubHandle>, HubUnavailable> {
        match self.find_for_resume(name).await {
            Err(error) if self.are_sessions_lost(&error) => Ok(None),
            result => result,
        }
    }

    /// Starts a closed hub that has tombstones, for a resume that may ask for one. `is_genuine` gets the epoch of the
    /// hub's log, and verifies the reconnection token, so that strangers can't keep hubs open. Returns `None` if the hub
    /// has no tombstones or the token is not genuine.
    ///
    /// # Errors
    /// Fails if the hub can't be started now.
    pub async fn hub_with_tombstones(
        &self,
        name: &HubName,
        is_genuine: impl FnOnce(LogEpoch) -> bool,
    ) -> Result<Option<HubHandle>, HubUnavailable> {
        let epoch = match self.0.hubs.lock().entries.get(name) {
            Some(entry) if entry.permanent_failure().is_none() => entry.tombstone_epoch,
            _ => None,
        };
        if !epoch.is_some_and(is_genuine) {
            return Ok(None);
        }
        self.find_hub(name, LookupMode::StartClosed).await
    }

    /// Looks up a hub for a resume.
    ///
    /// * A single gateway waits only for a deferred hub. It fails if the hub is being started, closed or removed.
    /// * In a cluster it waits for such a hub. An unknown hub is looked up in the store, and the call fails
    ///   if too many such lookups are in progress.
    async fn find_for_resume(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        if self.is_deferred(name) {
            return self.hub_with_sessions(name).await;
        }
        let Some(node) = &self.0.node else {
            return self.try_get_hub(name);
        };
        let is_unknown = !self.0.hubs.lock().entries.contains_key(name);
        if !is_unknown {
            return self.hub_with_sessions(name).await;
        }
        let Ok(_permit) = node.unknown_hub_lookups.try_acquire() else {
            return Err(HubUnavailable::TooManyLookups);
        };
        self.hub_with_sessions(name).await
    }

    fn is_deferred(&self, name: &HubName) -> bool {
        let hubs = self.0.hubs.lock();
        let entry = hubs.entries.get(name);
        entry.is_some_and(|entry| matches!(entry.phase, Phase::Deferred))
    }

    /// Returns a running hub, without waiting. Returns `None` if it is closed or unknown to this gateway.
    ///
    /// # Errors
    /// Fails if the hub is deferred, has failed, or is being started, closed or removed. If it is deferred, or its
    /// start failed with a temporary error, the call also begins a start in the background.
    pub fn try_get_hub(&self, name: &HubName) -> Result<Option<HubHandle>, HubUnavailable> {
        match self.lookup(name, LookupMode::SkipClosed)? {
            LookupResult::Live(handle) => Ok(Some(handle)),
            LookupResult::Busy(_) => Err(HubUnavailable::Starting),
            LookupResult::Empty => Ok(None),
        }
    }

    /// Returns the hub on which to run an application command, or `NoHub` if it does not exist. Never creates
    /// a hub. A closed hub is started although it has no sessions, because the command may be a retry, which
    /// only the hub's log can recognize.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if the gateway can't find out whether it exists.
    pub async fn command_target(&self, name: &HubName) -> Result<CommandTarget, HubUnavailable> {
        let hub = self.find_hub(name, LookupMode::StartClosed).await?;
        Ok(hub.map_or(CommandTarget::NoHub, CommandTarget::Hub))
    }

    /// Checks that a hub is available or could be created, without creating it. The limits on sessions and on
    /// open hubs are not checked.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if it is new and the limit on hubs has been reached.
    pub async fn check_admission(&self, name: &HubName) -> Result<(), HubUnavailable> {
        if self.is_isolated() {
            return Err(HubUnavailable::Isolated);
        }
        if self.hub_with_sessions(name).await?.is_some() {
            return Ok(());
        }
        let outcome = {
            let hubs = self.0.hubs.lock();
            if hubs.entries.contains_key(name) {
                return Ok(());
            }
            hubs.check_limit()
        };
        outcome.inspect_err(|error| self.warn_if_at_hub_limit(name, error))
    }

    /// Looks up a hub, and waits while it is being started, closed or removed. Returns `None` if it is closed
    /// or unknown, and `mode` does not start or create it. A hub that another gateway of the cluster has
    /// created is started in every mode.
    async fn find_hub(
        &self,
        name: &HubName,
        mode: LookupMode,
    ) -> Result<Option<HubHandle>, HubUnavailable> {
        loop {
            match self.lookup(name, mode)? {
                LookupResult::Live(handle) => return Ok(Some(handle)),
                LookupResult::Busy(transition) => transition.await?,
                LookupResult::Empty => {
                    if !self.find_in_cluster(name).await? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Returns true if another gateway has created this locally unknown hub. In that case, also registers and
    /// starts it. Fails if this gateway is isolated or the store can't tell.
    async fn find_in_cluster(&self, hub: &HubName) -> Result<bool, HubUnavailable> {
        if self.is_isolated() {
            return Err(HubUnavailable::Isolated);
        }
        if self.0.node.is_none() || !self.0.store.exists(hub).await? {
            return Ok(false);
        }
        self.start_stored_hub(hub.clone());
        Ok(true)
    }

    /// Looks up a hub. Depending on `mode`, creates it or starts it if it is closed. Retries a failed start,
    /// unless the error is permanent or the gateway is shutting down.
    fn lookup(&self, name: &HubName, mode: LookupMode) -> Result<LookupResult, HubUnavailable> {
        let hubs = &mut *self.0.hubs.lock();
        if !hubs.entries.contains_key(name) {
            if mode != LookupMode::CreateOrStart {
                return Ok(LookupResult::Empty);
            }
            hubs.check_limit()?;
        }
        let entry = hubs
            .entries
            .entry(name.clone())
            .or_insert_with(|| HubEntry::new(self.0.boot, true));
        match &entry.phase {
            Phase::Live(handle) => {
                if mode != LookupMode::SkipClosed {
                    entry.last_used_at = Instant::now();
                }
                Ok(LookupResult::Live(handle.clone()))
            }
            Phase::Busy(transition) => Ok(LookupResult::Busy(transition.clone())),
            Phase::Closed if mode == LookupMode::SkipClosed => Ok(LookupResult::Empty),
            Phase::Deferred | Phase::Closed | Phase::Failed => {
                if hubs.is_shutting_down {
                    return Err(HubUnavailable::Starting);
                }
                if let Some(error) = entry.permanent_failure() {
                    return Err(error);
                }
                let transition = match mode {
                    LookupMode::CreateOrStart => {
                        hubs.open.insert(name);
                        self.spawn_start(name, entry, true)
                    }
                    LookupMode::StartClosed if matches!(entry.phase, Phase::Closed) => self
                        .spawn_transition(name, entry, |engine, name| {
                            engine.reopen_hub(name, true)
                        }),
                    LookupMode::StartClosed => self.spawn_start(name, entry, true),
                    LookupMode::SkipClosed => self.spawn_start(name, entry, false),
                };
                Ok(LookupResult::Busy(transition))
            }
        }
    }

    /// Waits for any start or close in progress, and returns the hub if it is then running.
    pub(super) async fn live_hub_after_transition(&self, name: &HubName) -> Option<HubHandle> {
        if let Ok(LookupResult::Busy(transition)) = self.lookup(name, LookupMode::SkipClosed) {
            // The task that starts or closes the hub logs its own errors.
            let _ = transition.await;
        }
        self.try_get_hub(name).ok().flatten()
    }
}
