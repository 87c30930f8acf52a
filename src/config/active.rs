//! The active configuration, and how a reload changes it.
//!
//! A reload rereads the configuration while the gateway runs. It changes only the reloadable keys, which
//! are marked as such in their declarations. All other keys need a restart.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::keys::Table as _;
use super::{Config, ConfigError, HubOverrides};

/// The active configuration: the startup configuration with the latest values of the reloadable keys. Clones
/// share it.
#[derive(Debug, Clone)]
pub struct ActiveConfig {
    config: watch::Sender<Arc<Config>>,
    /// A cache: the active configuration and its [`Config::rules_hash`], the hash of the hub settings that
    /// are stored in the hubs' logs. Computing the hash is slow if many hubs are configured.
    rules_hash: Arc<Mutex<(Arc<Config>, u64)>>,
}

impl ActiveConfig {
    /// Creates a handle holding the startup configuration.
    pub fn new(config: Arc<Config>) -> Self {
        let rules_hash = Arc::new(Mutex::new((Arc::clone(&config), config.rules_hash())));
        Self {
            config: watch::Sender::new(config),
            rules_hash,
        }
    }

    /// Returns the active configuration. Call this for each request instead of caching the result.
    pub fn get(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    /// Returns a receiver that is notified whenever `set` replaces the configuration.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Config>> {
        self.config.subscribe()
    }

    /// Makes `config` the active configuration. It should come from [`ReloadOutcome::config`].
    pub fn set(&self, config: Config) {
        let hash = config.rules_hash();
        let config = Arc::new(config);
        *self.rules_hash.lock() = (Arc::clone(&config), hash);
        self.config.send_replace(config);
    }

    /// Returns [`Config::rules_hash`] of `config`. The result comes from a cache if `config` was returned by
    /// `get` and is still the active configuration. Otherwise it is computed.
    pub fn rules_hash(&self, config: &Config) -> u64 {
        let (latest, hash) = self.rules_hash.lock().clone();
        if std::ptr::eq(config, &*latest) {
            hash
        } else {
            config.rules_hash()
        }
    }
}

/// The result of applying a changed configuration to a running gateway.
#[derive(Debug)]
pub struct ReloadOutcome {
    /// The configuration to activate.
    pub config: Config,
    /// The changed keys that take effect now.
    pub applied_keys: Vec<String>,
    /// The changed keys that keep their old value until a restart.
    pub restart_keys: Vec<String>,
}

impl Config {
    /// Computes the result of a reload: a copy of this configuration in which the reloadable keys have their
    /// values from `new_config`. Also lists the changed keys, divided into those that take effect now and
    /// those that need a restart.
    ///
    /// # Errors
    /// Fails if the new values conflict with old values that only a restart can change.
    pub fn reload(&self, mut new_config: Self) -> Result<ReloadOutcome, ConfigError> {
        if let (Some(old), Some(new)) = (&self.nats_password, &mut new_config.nats_password)
            && old.has_same_source(new)
        {
            // The NATS store reads the password again at each reconnect, so a new one needs no restart.
            new.clone_from(old);
        }
        // A hub may have a `[hubs."name"]` section in only one of the two configurations. Add an empty
        // section to the other, so that they can be compared key by key.
        let mut old_config = self.clone();
        for hub in self.hubs.keys() {
            new_config.hubs.entry(hub.clone()).or_default();
        }
        let mut config = self.clone();
        config.copy_reloadable_keys(&new_config);
        for (hub, hub_overrides) in &new_config.hubs {
            old_config.hubs.entry(hub.clone()).or_default();
            config
                .hubs
                .entry(hub.clone())
                .or_default()
                .copy_reloadable_keys(hub_overrides);
        }
        if self.is_key_public {
            // An access key is the publicly known one of `oncewire dev`. In that case, the listeners check
            // each request's origin against `allowed_origins` as it was at startup, although that setting is
            // normally reloadable. Restore the old list, so that a change is reported as needing a restart.
            config.allowed_origins.clone_from(&self.allowed_origins);
        }
        let merged = config.flatten()?;
        config
            .hubs
            .retain(|_, hub_overrides| *hub_overrides != HubOverrides::default());
        let applied_keys = merged.differing_keys(&old_config.flatten()?);
        let restart_keys = merged.differing_keys(&new_config.flatten()?);
        config.check().map_err(|error| ConfigError::NeedsRestart {
            keys: restart_keys.join(", "),
            error: Box::new(error),
        })?;
        Ok(ReloadOutcome {
            config,
            applied_keys,
            restart_keys,
        })
    }
}
