//! Finds the configured handler for each event, according to one version of the configuration.

use std::collections::HashMap;
use std::sync::Arc;

use oncewire_core::session::Pool;
use oncewire_protocol::wire::HubName;

use super::WebhookConfigError;
use super::handler::HandlerUrls;
use super::request::SenderContext;
use crate::config::{Config, EventHandler, SystemEvent};
use crate::engine::ConnectQueue;
use crate::http::{ClientCache, HttpClient};

/// The hub name with which the URLs of the top-level handlers are checked.
const SAMPLE_HUB: &str = "hub";
/// The capacity of one handler's pool of `disconnected` events in flight for sessions that never opened. In a crowd, many
/// clients leave during their `connect` calls. More of these events at once would slow the other calls, and more
/// clients would leave.
const UNOPENED_DISCONNECTS_MAX: usize = 4;

/// A configured handler whose settings have been checked. All hubs that inherit it share it.
pub(super) struct Route {
    pub settings: Arc<EventHandler>,
    pub client: HttpClient,
    /// The `connect` calls in flight, and the clients that wait to make one. `None` if the handler takes no `connect` events.
    pub connects: Option<Arc<ConnectQueue>>,
    /// Counts the `disconnected` events in flight for sessions that never opened.
    pub unopened_disconnects: Arc<Pool>,
}

impl PartialEq for Route {
    fn eq(&self, other: &Self) -> bool {
        self.settings == other.settings
    }
}

/// The lists of handlers, each in configuration order. Immutable: a reload builds a new table.
#[derive(Default, PartialEq)]
pub(super) struct Routes {
    /// The top-level handlers.
    general: Vec<Route>,
    /// The handlers of the hubs that don't inherit `general`.
    by_hub: HashMap<HubName, Vec<Route>>,
}

impl Routes {
    /// Builds the routes for `config`. A handler whose settings are unchanged keeps its HTTP client from
    /// `previous`, the table that is being replaced, and so its connections. One whose URL is unchanged keeps
    /// its limits, because it still works on the earlier calls.
    pub(super) fn build(
        config: &Config,
        context: &SenderContext,
        previous: &Self,
    ) -> Result<Self, WebhookConfigError> {
        let mut builder = ListBuilder {
            context,
            clients: ClientCache::with_idle_max(context.connections.idle_per_origin_max(config)),
        };
        let general = builder.build(&config.event_handlers, "", SAMPLE_HUB, &previous.general)?;
        let mut by_hub = HashMap::new();
        for name in config.named_hubs() {
            let hub = HubName::new(name).map_err(|_| WebhookConfigError::BadHub {
                hub: name.to_owned(),
            })?;
            let Some(handlers) = config.own_event_handlers(name) else {
                continue;
            };
            let prefix = format!("hubs.{name:?}.");
            let routes = builder.build(handlers, &prefix, name, previous.routes_of(&hub))?;
            by_hub.insert(hub, routes);
        }
        Ok(Self { general, by_hub })
    }

    /// Returns the hub's first handler whose settings satisfy `is_match`.
    pub(super) fn find(
        &self,
        hub: &HubName,
        is_match: impl Fn(&EventHandler) -> bool,
    ) -> Option<&Route> {
        self.routes_of(hub)
            .iter()
            .find(|route| is_match(&route.settings))
    }

    /// Returns the hub's first handler that accepts this system event.
    pub(super) fn find_system(&self, hub: &HubName, event: SystemEvent) -> Option<&Route> {
        self.find(hub, |handler| handler.system_events.contains(&event))
    }

    /// Returns true if no hub has a handler.
    pub(super) fn is_empty(&self) -> bool {
        self.general.is_empty() && self.by_hub.values().all(Vec::is_empty)
    }

    /// Returns true if the hub has at least one handler.
    pub(super) fn has_handlers(&self, hub: &HubName) -> bool {
        !self.routes_of(hub).is_empty()
    }

    fn routes_of(&self, hub: &HubName) -> &[Route] {
        self.by_hub.get(hub).unwrap_or(&self.general)
    }
}

/// Checks lists of handlers, and gives them HTTP clients that they share.
struct ListBuilder<'a> {
    context: &'a SenderContext,
    clients: ClientCache,
}

impl ListBuilder<'_> {
    /// Returns the routes of one list. `prefix` is the start of its keys' paths in errors, and `hub` the name
    /// with which its URLs are checked.
    fn build(
        &mut self,
        handlers: &[EventHandler],
        prefix: &str,
        hub: &str,
        previous: &[Route],
    ) -> Result<Vec<Route>, WebhookConfigError> {
        let mut routes = Vec::new();
        for (index, settings) in handlers.iter().enumerate() {
            let key = format!("{prefix}event_handlers[{index}]");
            let Some(urls) = HandlerUrls::new(settings, hub) else {
                return Err(WebhookConfigError::BadUrl { key });
            };
            let client = match previous.iter().find(|route| *route.settings == *settings) {
                Some(route) => route.client.clone(),
                None => self
                    .clients
                    .get_or_create(urls.is_https(), self.context.ca_file.as_deref())
                    .map_err(|source| WebhookConfigError::Client { key, source })?,
            };
            let has_url = |route: &&Route| route.settings.url_template == settings.url_template;
            let earlier = previous.iter().find(has_url);
            let unopened_disconnects = match earlier {
                Some(route) => Arc::clone(&route.unopened_disconnects),
                None => Pool::new(UNOPENED_DISCONNECTS_MAX),
            };
            let mut connects = None;
            if settings.system_events.contains(&SystemEvent::Connect) {
                let mut with_url = previous.iter().filter(has_url);
                let kept = with_url.find_map(|route| route.connects.clone());
                connects = Some(kept.unwrap_or_else(|| self.new_connect_queue()));
            }
            routes.push(Route {
                settings: Arc::new(settings.clone()),
                client,
                connects,
                unopened_disconnects,
            });
        }
        Ok(routes)
    }

    fn new_connect_queue(&self) -> Arc<ConnectQueue> {
        let metrics = &self.context.counters.metrics;
        ConnectQueue::new(
            self.context.connect_calls_max,
            self.context.connect_times,
            metrics.connects_waiting.clone(),
            &metrics.connect_calls_limit,
        )
    }
}
