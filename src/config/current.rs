//! The active configuration, and the keys that can be reloaded without a restart.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Config, ConfigError, HubOverrides};

/// The active configuration: the startup configuration with the latest values of the reloadable keys. Clones
/// share it.
#[derive(Debug, Clone)]
pub struct Current(watch::Sender<Arc<Config>>);

impl Current {
    /// Creates a handle holding the startup configuration.
    pub fn new(config: Arc<Config>) -> Self {
        Self(watch::Sender::new(config))
    }

    /// Returns the active configuration. Call this for each request instead of caching the result.
    pub fn get(&self) -> Arc<Config> {
        Arc::clone(&self.0.borrow())
    }

    /// Returns a receiver that is notified of each reload.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Config>> {
        self.0.subscribe()
    }

    /// Makes `config` the active configuration. It should come from [`Reload::config`].
    pub fn set(&self, config: Config) {
        self.0.send_replace(Arc::new(config));
    }
}

/// The result of applying a changed configuration to a running gateway.
#[derive(Debug)]
pub struct Reload {
    /// The configuration to activate.
    pub config: Config,
    /// The changed keys that take effect now.
    pub changed: Vec<String>,
    /// The changed keys that keep their old value until a restart.
    pub need_restart: Vec<String>,
}

macro_rules! reloaded_keys {
    ($section:ty: $($key:ident),* $(,)?) => {
        impl $section {
            fn take_reloaded_keys(&mut self, wanted: &Self) {
                $(self.$key.clone_from(&wanted.$key);)*
            }
        }
    };
}

// Code that uses these keys must read them from `Current`. docs/reference/generate.mjs parses these lists.
reloaded_keys!(Config:
    access_key,
    secondary_access_key,
    admin_key,
    allowed_origins,
    log,
    rates,
);
reloaded_keys!(HubOverrides:
    anonymous,
    event_handlers,
    rates,
);

impl Config {
    /// Combines this configuration with the reloadable keys of `wanted`, and lists the differences.
    ///
    /// # Errors
    /// Fails if the new values conflict with old values that only a restart can change.
    pub fn reload(&self, mut wanted: Self) -> Result<Reload, ConfigError> {
        // A hub without a section is compared as one with an empty section.
        let mut before = self.clone();
        for hub in self.hubs.keys() {
            wanted.hubs.entry(hub.clone()).or_default();
        }
        let mut config = self.clone();
        config.take_reloaded_keys(&wanted);
        for (hub, own) in &wanted.hubs {
            before.hubs.entry(hub.clone()).or_default();
            config.hubs.entry(hub.clone()).or_default().take_reloaded_keys(own);
        }
        if self.is_key_public {
            // With the development key, the listeners also check origins, and they keep the startup list.
            config.allowed_origins.clone_from(&self.allowed_origins);
        }
        let after = config.settings()?;
        config.hubs.retain(|_, own| *own != HubOverrides::default());
        let (changed, need_restart) =
            (after.differences(&before.settings()?), after.differences(&wanted.settings()?));
        config.check().map_err(|error| ConfigError::NeedsRestart {
            keys: need_restart.join(", "),
            error: Box::new(error),
        })?;
        Ok(Reload { config, changed, need_restart })
    }
}
