//! Routes each event to its handler, according to one version of the configuration.

use std::collections::HashMap;
use std::sync::Arc;

use oncewire_protocol::log::PresenceNotification;
use oncewire_protocol::wire::HubName;

use super::WebhookConfigError;
use super::handler::Handler;
use super::request::SenderContext;
use crate::config::{Config, EventHandler, SystemEvent};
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
        let mut clients = ClientCache::default();
        let mut hubs = HashMap::new();
        for (name, hub_config) in &config.hubs {
            let hub =
                HubName::new(name).map_err(|_| WebhookConfigError::BadHub { hub: name.clone() })?;
            let mut handlers = Vec::new();
            for (index, settings) in hub_config.event_handlers.iter().enumerate() {
                handlers.push(match previous.find_by_settings(&hub, settings) {
                    Some(handler) => Arc::clone(handler),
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

    /// Returns the first handler that accepts the user event `name`.
    pub(super) fn user_event_handler(&self, hub: &HubName, name: &str) -> Option<Arc<Handler>> {
        self.handlers_of(hub)
            .iter()
            .find(|handler| handler.accepts_user_event(name))
            .cloned()
    }

    /// Returns the first handler that accepts this system event.
    pub(super) fn system_event_handler(
        &self,
        hub: &HubName,
        event: SystemEvent,
    ) -> Option<Arc<Handler>> {
        self.handlers_of(hub)
            .iter()
            .find(|handler| handler.accepts_system_event(event))
            .cloned()
    }

    /// Returns the first handler that accepts this presence event.
    pub(super) fn presence_handler(
        &self,
        hub: &HubName,
        event: &PresenceNotification,
    ) -> Option<Arc<Handler>> {
        self.handlers_of(hub)
            .iter()
            .find(|handler| handler.accepts_presence_event(event))
            .cloned()
    }

    /// Returns true if the hub has at least one handler.
    pub(super) fn has_handlers(&self, hub: &HubName) -> bool {
        !self.handlers_of(hub).is_empty()
    }

    fn handlers_of(&self, hub: &HubName) -> &[Arc<Handler>] {
        self.0.get(hub).map_or(&[], Vec::as_slice)
    }

    fn find_by_settings(&self, hub: &HubName, settings: &EventHandler) -> Option<&Arc<Handler>> {
        self.handlers_of(hub)
            .iter()
            .find(|handler| handler.has_settings(settings))
    }
}
