//! Limits the hubs that one principal starts at the same time.
//!
//! Starting a hub takes milliseconds of CPU and several disk syncs. A hundred starts at once would stall
//! every other client. So a client needs a permit from its principal's semaphore to start a hub.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::Semaphore;

use crate::engine::Principal;

/// The most hubs that one principal starts at the same time.
const STARTS_MAX: usize = 4;
/// The most clients of one principal that hold or wait for a permit. Each of these clients has an unfinished
/// WebSocket handshake. The listener limits the number of such handshakes, and one principal must not use up
/// that limit.
const CLIENTS_MAX: usize = 512;

/// One semaphore for each principal that is starting a hub.
#[derive(Default)]
pub(super) struct StartPermits(HashMap<Principal, Weak<Semaphore>>);

impl StartPermits {
    /// Returns the principal's semaphore, creating it if necessary, or `None` if `CLIENTS_MAX` of its clients
    /// already have it. The caller counts as one such client until it drops the `Arc` and any permit.
    pub(super) fn semaphore_for(&mut self, principal: Principal) -> Option<Arc<Semaphore>> {
        if let Some(semaphore) = self.0.get(&principal).and_then(Weak::upgrade) {
            return (Arc::strong_count(&semaphore) <= CLIENTS_MAX).then_some(semaphore);
        }
        self.0.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(STARTS_MAX));
        self.0.insert(principal, Arc::downgrade(&semaphore));
        Some(semaphore)
    }
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::wire::UserId;

    use super::*;

    #[test]
    fn a_principal_at_its_limits_does_not_delay_another() {
        let [first, second] = ["a", "b"].map(|name| Principal::new(Some(&UserId::new(name)), None));
        let mut permits = StartPermits::default();
        let clients: Vec<_> = std::iter::from_fn(|| permits.semaphore_for(first)).collect();
        let starts: Vec<_> = clients
            .iter()
            .filter_map(|client| client.try_acquire().ok())
            .collect();
        assert_eq!((clients.len(), starts.len()), (CLIENTS_MAX, STARTS_MAX));
        assert!(permits.semaphore_for(second).unwrap().try_acquire().is_ok());
        drop(starts);
        drop(clients);
        assert!(permits.semaphore_for(first).is_some());
        assert_eq!(permits.0.len(), 1, "idle principals are forgotten");
    }
}
