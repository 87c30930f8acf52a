//! Opens the configured store and obtains the secret for reconnection tokens.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use oncewire_core::log::BootId;
use oncewire_protocol::wire::HubName;
use sha2::{Digest, Sha256};

use super::GatewayError;
use crate::config::{Config, Store as ConfiguredStore};
use crate::store::{EmbeddedStore, MemoryStore, NatsSettings, NatsStore, Store, has_hubs};

/// A gateway's store, with the secret and the directory that belong to it.
#[derive(Clone)]
pub struct Storage {
    /// The hubs' logs.
    pub(super) store: Arc<dyn Store>,
    /// The key for reconnection tokens. It must be kept for as long as the logs are.
    pub(super) reconnection_secret: [u8; 32],
    /// The data directory, if the store is on local disk.
    pub(super) directory: Option<PathBuf>,
    /// The same store as `store`, if it is on local disk. Used for online backups.
    pub(super) disk_store: Option<Arc<EmbeddedStore>>,
}

impl Storage {
    /// Wraps `store` with a random reconnection secret. Sessions can be resumed only on gateways that use the
    /// returned `Storage` or a clone of it.
    pub fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            reconnection_secret: rand::random(),
            directory: None,
            disk_store: None,
        }
    }

    /// Opens the configured store. The reconnection secret is derived from the secret in the configuration if
    /// there is one, and otherwise comes from the store. In a debug build, appends fail according to
    /// `ONCEWIRE_TEST_FAIL_APPENDS`, if that is set.
    pub(super) async fn open(config: &Arc<Config>, boot: BootId) -> Result<Self, GatewayError> {
        let (store, disk_store): (Arc<dyn Store>, _) = match config.store {
            ConfiguredStore::Memory => (Arc::new(MemoryStore::default()), None),
            ConfiguredStore::Disk => {
                let hub_config = Arc::clone(config);
                let durability = move |hub: &HubName| hub_config.hub(hub.as_str()).durability;
                let store = Arc::new(EmbeddedStore::open(&config.data_dir, durability)?);
                // Check the durability of each configured hub, and the default durability. The empty name
                // selects the default, because no hub can have that name.
                for hub in config.hubs.keys().map(String::as_str).chain([""]) {
                    store.check_durability(config.hub(hub).durability)?;
                }
                (store.clone(), Some(store))
            }
            ConfiguredStore::Nats => {
                warn_of_unused_hubs(&config.data_dir);
                let store = NatsStore::connect(nats_settings(config), boot).await?;
                (Arc::new(store), None)
            }
        };
        let reconnection_secret = match &config.reconnection_secret {
            Some(secret) => Sha256::digest(secret.expose()).into(),
            None => store.secret().await?,
        };
        let directory = disk_store.is_some().then(|| config.data_dir.clone());
        #[cfg(debug_assertions)]
        let store: Arc<dyn Store> = match std::env::var("ONCEWIRE_TEST_FAIL_APPENDS") {
            Ok(plan) => Arc::new(crate::store::FaultyStore::new(store, plan.parse()?)),
            Err(_) => store,
        };
        Ok(Self {
            store,
            reconnection_secret,
            directory,
            disk_store,
        })
    }
}

/// Warns if a gateway on NATS has hubs on its disk, as one does that has been a single gateway.
fn warn_of_unused_hubs(data_dir: &Path) {
    if has_hubs(data_dir) {
        let data_dir = data_dir.display();
        tracing::warn!(
            "the data directory has hubs, which a gateway on NATS does not use. To move them to NATS, stop all gateways \
             and run `oncewire log restore --config FILE --from {data_dir}`. Then move that directory away"
        );
    }
}

/// Extracts the settings of the NATS store from a configuration.
pub fn nats_settings(config: &Config) -> NatsSettings {
    NatsSettings {
        urls: config.nats_urls.clone(),
        credentials: config.nats_credentials.clone(),
        user_and_password: config.nats_user.clone().zip(config.nats_password.clone()),
        tls_ca: config.nats_tls_ca.clone(),
        tls_cert_and_key: config
            .nats_tls_cert
            .clone()
            .zip(config.nats_tls_key.clone()),
        replicas: config.nats_replicas,
        prefix: config.nats_prefix.clone(),
        gateway_sets: config.gateway_sets.clone(),
        monitor_urls: config.nats_monitor_urls.clone(),
        hub_log_bytes_max: config.hub_log_bytes_max,
        message_bytes_max: config.message_bytes_max,
        hubs_max: config.cluster_hubs_max(),
    }
}
