//! Routes each event to its handler, according to one version of the configuration.

use std::collections::HashMap;
use std::sync::Arc;

use oncewire_protocol::wire::HubName;

use super::WebhookConfigError;
use super::handler::Handler;
use super::request::SenderContext;
use crate::config::{Config, EventHandler};
use crate::http::ClientCache;

/// The handlers of each hub, in configuration order. Immutable: a reload builds a new table.
#[derive(Default)]
pub(super) struct Routes(HashMap<HubName, Vec<Arc<Handler>>>);

impl Routes {
    /// Builds the routes for `config`. A handler whose settings are unchanged is reused from `previous`, the
    /// table that is being replaced. Its requests in flight then still count against its limits, and it keeps
    /// the result of its webhook validation (the check that it accepts events from this gateway).
    pub(super) fn build(
        config: &Config,
        context: &Arc<SenderContext>,
        previous: &Self,
    ) -> Result<Self, WebhookConfigError> {
        let mut clients =
            ClientCache::with_idle_max(context.connections.idle_per_origin_max(config));
        let mut hubs = HashMap::new();
        for (name, hub_config) in &config.hubs {
            let hub =
                HubName::new(name).map_err(|_| WebhookConfigError::BadHub { hub: name.clone() })?;
            let mut handlers = Vec::new();
            for (index, settings) in hub_config.event_handlers.iter().enumerate() {
                handlers.push(match previous.find(&hub, |old| old == settings) {
                    Some(handler) => handler,
                    None => {
                        let key = format!("hubs.{name:?}.event_handlers[{index}]");
                        Arc::new(Handler::new(settings, &hub, &key, context, &mut clients)?)
                    }
                });
            }
            if !handlers.is_empty() {
                hubs.insert(hub, handlers);
            }
        }
        Ok(Self(hubs))
    }

    /// Returns true if both tables have the same handler instances in the same order.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.0.len() == other.0.len()
            && self.0.iter().all(|(hub, handlers)| {
                let other_handlers = other.handlers_of(hub);
                handlers.len() == other_handlers.len()
                    && handlers
                        .iter()
                        .zip(other_handlers)
                        .all(|(handler, other)| Arc::ptr_eq(handler, other))
            })
    }

    /// Returns the hub's first handler whose settings satisfy `is_match`.
    pub(super) fn find(
        &self,
        hub: &HubName,
        is_match: impl Fn(&EventHandler) -> bool,
    ) -> Option<Arc<Handler>> {
        self.handlers_of(hub)
            .iter()
            .find(|handler| is_match(&handler.settings))
            .cloned()
    }

    /// Returns true if no hub has a handler.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if the hub has at least one handler.
    pub(super) fn has_handlers(&self, hub: &HubName) -> bool {
        !self.handlers_of(hub).is_empty()
    }

    fn handlers_of(&self, hub: &HubName) -> &[Arc<Handler>] {
        self.0.get(hub).map_or(&[], Vec::as_slice)
    }
}
