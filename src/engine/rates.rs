//! Tells a shard its hub's rates: at its start, and after each reload.

use std::sync::Arc;

use oncewire_protocol::hub::Input;
use oncewire_protocol::wire::HubName;
use tokio::sync::watch;

use crate::config::{Config, Current};

/// See the module.
pub(super) struct RateChanges {
    hub: HubName,
    config: watch::Receiver<Arc<Config>>,
}

impl RateChanges {
    pub(super) fn new(hub: HubName, current: &Current) -> Self {
        let mut config = current.subscribe();
        config.mark_changed();
        Self { hub, config }
    }

    /// The rates, if the shard may not know them. It wakes nobody: they matter only when a request comes or is due.
    pub(super) fn take(&mut self) -> Option<Input> {
        let has_changed = self.config.has_changed().unwrap_or(false);
        has_changed
            .then(|| Input::Rates(Box::new(self.config.borrow_and_update().rate_limits(self.hub.as_str()))))
    }
}
