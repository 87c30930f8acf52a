//! The configuration in force, and which keys a running gateway can change.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Config, ConfigError, HubOverrides};

/// The configuration in force: that of the start, with the newest values of the keys that reload. Copies share it.
#[derive(Debug, Clone)]
pub struct Current(watch::Sender<Arc<Config>>);

impl Current {
    /// Begins with the configuration of the start.
    pub fn new(config: Arc<Config>) -> Self {
        Self(watch::Sender::new(config))
    }

    /// What is in force now. Take it anew for each request.
    pub fn get(&self) -> Arc<Config> {
        Arc::clone(&self.0.borrow())
    }

    /// Tells of each reload.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Config>> {
        self.0.subscribe()
    }

    /// Puts [`Reload::config`] in force.
    pub fn set(&self, config: Config) {
        self.0.send_replace(Arc::new(config));
    }
}

/// What a running gateway makes of a changed configuration.
#[derive(Debug)]
pub struct Reload {
    /// What is in force afterwards.
    pub config: Config,
    /// The keys that change.
    pub changed: Vec<String>,
    /// The keys that keep their old value until the next start.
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

// Whoever uses one of these keys must read it from `Current`. docs/reference/generate.mjs reads the lists.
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
    /// Takes from `wanted` what a gateway that runs with this configuration can change.
    ///
    /// # Errors
    /// When the new values do not go with the old ones that stay.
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
            // With the development key the listeners check origins too, and they keep the list of the start.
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
