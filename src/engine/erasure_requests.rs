//! Passes a record's request for an erasure from its hub's task to `erasure`.

use std::collections::BTreeSet;

use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The hubs whose records have requested an immediate erasure.
#[derive(Default)]
pub(super) struct ErasureRequests {
    hubs: Mutex<BTreeSet<HubName>>,
    added: Notify,
}

impl ErasureRequests {
    pub(super) fn add(&self, hub: &HubName) {
        self.hubs.lock().insert(hub.clone());
        self.added.notify_one();
    }

    /// Waits for a request, and then returns all that have arrived.
    pub(super) async fn take(&self) -> BTreeSet<HubName> {
        self.added.notified().await;
        std::mem::take(&mut *self.hubs.lock())
    }
}
