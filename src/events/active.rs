//! The handlers that hubs have used recently.
//!
//! Any hub name can inherit the top-level handlers, so a hub's [`Handler`] is set up at its first event, and dropped
//! when the hub is idle. A handler with an event that is waiting or in flight is never dropped, so its limits hold.
//! Dropping one forgets only the result of its validation: the hub keeps the notifications that must be retried.

use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use oncewire_protocol::wire::HubName;
use tokio::time::Instant;

use super::handler::Handler;
use super::request::SenderContext;
use super::routes::{Route, Routes};

/// The time without an event after which a hub's handlers are dropped. It is longer than the backoff after a failed
/// validation, and than the time for which a successful one counts as fresh.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of hubs above which unused handlers are dropped before `IDLE_TIMEOUT`.
pub(super) const ACTIVE_HUBS_MAX: usize = 10_000;
/// The most hubs that one event drops. An event adds at most one, so the table shrinks after a flood.
const DROPS_PER_EVENT: usize = 4;

/// The handlers that are set up, by hub.
pub(super) struct ActiveHandlers {
    context: Arc<SenderContext>,
    hubs: LruCache<HubName, ActiveHub>,
}

struct ActiveHub {
    handlers: Vec<Arc<Handler>>,
    used_at: Instant,
}

impl ActiveHub {
    /// Returns true if an event holds one of the handlers.
    fn is_in_use(&self) -> bool {
        self.handlers
            .iter()
            .any(|handler| Arc::strong_count(handler) > 1)
    }
}

impl ActiveHandlers {
    pub(super) fn new(context: Arc<SenderContext>) -> Self {
        Self {
            context,
            hubs: LruCache::unbounded(),
        }
    }

    /// Returns the hub's handler for `route`, and sets it up if necessary. The caller must hold it for as long as
    /// its event counts against the handler's limits.
    pub(super) fn get_or_create(&mut self, hub: &HubName, route: &Route) -> Arc<Handler> {
        let now = Instant::now();
        let active = self.hubs.get_or_insert_mut_ref(hub, || ActiveHub {
            handlers: Vec::new(),
            used_at: now,
        });
        active.used_at = now;
        let has_settings = |handler: &&Arc<Handler>| handler.settings == route.settings;
        let handler = match active.handlers.iter().find(has_settings) {
            Some(handler) => Arc::clone(handler),
            None => {
                let handler = Handler::new(&route.settings, &route.client, hub, &self.context);
                let handler = Arc::new(handler);
                active.handlers.push(Arc::clone(&handler));
                handler
            }
        };
        self.drop_idle(now);
        handler
    }

    /// Drops the handlers that `routes` no longer has. The others keep their limits and their validation.
    pub(super) fn retain_configured(&mut self, routes: &Routes) {
        for (hub, active) in &mut self.hubs {
            active.handlers.retain(|handler| {
                let route = routes.find(hub, |settings| *settings == *handler.settings);
                route.is_some()
            });
        }
    }

    /// Drops some of the least recently used hubs, if they are idle or there are too many.
    fn drop_idle(&mut self, now: Instant) {
        for _ in 0..DROPS_PER_EVENT {
            let Some((_, oldest)) = self.hubs.peek_lru() else {
                return;
            };
            let is_idle = now.duration_since(oldest.used_at) >= IDLE_TIMEOUT;
            if !is_idle && self.hubs.len() <= ACTIVE_HUBS_MAX {
                return;
            }
            if let Some((hub, mut active)) = self.hubs.pop_lru()
                && active.is_in_use()
            {
                active.used_at = now;
                self.hubs.put(hub, active);
            }
        }
    }

    /// Returns the number of hubs that have handlers set up.
    #[cfg(test)]
    pub(super) fn hub_count(&self) -> usize {
        self.hubs.len()
    }
}
