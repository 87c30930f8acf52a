//! The file descriptors of the connections to all event handlers. Each event in flight counts as one
//! connection. Idle connections belong to nobody, so they have a fixed limit.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use oncewire_core::session::{Account, Charge, Pool};
use url::Url;

use crate::config::Config;
use crate::engine::SpareDescriptors;

/// The pool's capacity is at least the descriptor limit divided by this. As many connections may be idle.
const CAPACITY_MIN_DIVISOR: usize = 64;
/// The pool's capacity is at most the descriptor limit divided by this.
const CAPACITY_MAX_DIVISOR: usize = 4;

/// The pool of connections in use. Its capacity is half of the descriptors that sockets and hubs leave,
/// because a pool can reach twice its capacity.
pub(super) struct Connections {
    pool: Arc<Pool>,
    capacity_min: usize,
    capacity_max: usize,
    /// Unset until the gateway serves clients.
    pub spare: OnceLock<SpareDescriptors>,
}

impl Connections {
    /// Creates the pool for a process with this descriptor limit, which is `None` if there is none.
    pub(super) fn new(descriptors_max: Option<u64>) -> Self {
        let max = descriptors_max.and_then(|max| usize::try_from(max).ok());
        let max = max.unwrap_or(usize::MAX);
        let capacity_min = max.div_ceil(CAPACITY_MIN_DIVISOR);
        Self {
            pool: Pool::new(capacity_min),
            capacity_min,
            capacity_max: max / CAPACITY_MAX_DIVISOR,
            spare: OnceLock::new(),
        }
    }

    /// Returns the descriptors that sockets must leave to the idle connections and to the pool.
    pub(super) fn descriptors(&self) -> usize {
        self.capacity_min + self.pool.used().max(2 * self.capacity_min)
    }

    /// Divides the limit on idle connections among the origins of the configured handlers.
    pub(super) fn idle_per_origin_max(&self, config: &Config) -> usize {
        let mut origins = HashSet::new();
        let sections = config.hubs.values();
        let own_lists = sections.filter_map(|hub| hub.event_handlers.as_ref());
        for handler in own_lists.flatten().chain(&config.event_handlers) {
            // A URL's origin has no placeholders.
            if let Ok(url) = handler.url_template.for_hub("any")
                && let Ok(url) = Url::parse(&url.for_event("any"))
            {
                origins.insert(url.origin());
            }
        }
        self.capacity_min.div_ceil(origins.len().max(1))
    }

    /// Charges `account` for a connection, or returns `None` if the pool refuses that.
    pub(super) fn try_reserve(&self, account: Account) -> Option<Charge> {
        self.update_capacity();
        self.pool.try_charge(account, 1)
    }

    /// Waits until the pool admits a connection for `account`, and charges it.
    pub(super) async fn reserve(&self, account: Account) -> Charge {
        self.update_capacity();
        self.pool.acquire(account, 1).await
    }

    fn update_capacity(&self) {
        // Counting the spare descriptors takes locks, and any capacity admits this much.
        if self.pool.used() < self.capacity_min {
            return;
        }
        let spare = self.spare.get().map_or(usize::MAX, |spare| spare());
        let half = spare.saturating_add(self.pool.used()) / 2;
        let capacity = half.min(self.capacity_max).max(self.capacity_min);
        self.pool.set_capacity(capacity);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use oncewire_core::session::HubId;
    use oncewire_protocol::wire::HubName;

    use super::*;
    use crate::config::Overrides;

    fn account(hub: &str) -> Account {
        Account::application(HubId::of(&HubName::new(hub).unwrap()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_takes_only_spare_descriptors_and_leaves_some_to_others() {
        for (spare, expected, descriptors) in [(800, 256, 272), (0, 16, 48)] {
            let connections = Connections::new(Some(1024));
            connections.spare.get_or_init(|| Box::new(move || spare));
            let flood: Vec<_> =
                std::iter::from_fn(|| connections.try_reserve(account("a"))).collect();
            assert_eq!(flood.len(), expected);
            assert_eq!(connections.descriptors(), descriptors);
            assert!(connections.try_reserve(account("b")).is_some());
            let mut notification = std::pin::pin!(connections.reserve(account("a")));
            assert!(notification.as_mut().now_or_never().is_none());
            drop(flood);
            notification.await;
        }
    }

    #[test]
    fn origins_share_the_idle_connections() {
        let text = "[[hubs.a.event_handlers]]\nurl_template = 'http://one/a'\n\
                    [[hubs.b.event_handlers]]\nurl_template = 'http://one/b'\n\
                    [[event_handlers]]\nurl_template = 'http://two/c'";
        let config = Config::from_toml(text, Overrides::default()).unwrap();
        assert_eq!(Connections::new(Some(1024)).idle_per_origin_max(&config), 8);
    }
}
