//! Passes a hub's rate limits to a shard at its start and after each configuration reload.

use std::sync::Arc;

use oncewire_protocol::hub::Input;
use oncewire_protocol::wire::HubName;
use tokio::sync::watch;

use crate::config::{ActiveConfig, Config};

/// Watches the configuration for changes to a hub's rate limits.
pub(super) struct RateLimitWatcher {
    hub: HubName,
    config: watch::Receiver<Arc<Config>>,
}

impl RateLimitWatcher {
    pub(super) fn new(hub: HubName, current_config: &ActiveConfig) -> Self {
        let mut config = current_config.subscribe();
        config.mark_changed();
        Self { hub, config }
    }

    /// Returns the rate limits if they may have changed since the last call. A change does not wake the
    /// shard, because the limits matter only when a request arrives or becomes due.
    pub(super) fn poll_change(&mut self) -> Option<Input> {
        let has_changed = self.config.has_changed().unwrap_or(false);
        has_changed.then(|| {
            Input::SetRateLimits(Box::new(self.config.borrow_and_update().rate_limits(self.hub.as_str())))
        })
    }
}
