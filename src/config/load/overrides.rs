//! The settings that flags and environment variables can override.

use std::net::SocketAddr;
use std::path::PathBuf;

use url::Url;

use crate::config::{AllowedOrigin, Config, Durability, Secret, Store};

/// Settings from the command line and the environment. They take precedence over the configuration file. A
/// field that is `None` or empty overrides nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overrides {
    /// See [`Config::listen`].
    pub listen: Option<SocketAddr>,
    /// The values for keys that neither these overrides nor the file set.
    pub defaults: Defaults,
    /// See [`Config::admin_listen`].
    pub admin_listen: Option<SocketAddr>,
    /// See [`Config::admin_key`].
    pub admin_key: Option<Secret>,
    /// See [`Config::tls_cert`].
    pub tls_cert: Option<PathBuf>,
    /// See [`Config::tls_key`].
    pub tls_key: Option<PathBuf>,
    /// See [`Config::tls_self_signed`].
    pub tls_self_signed: Option<bool>,
    /// See [`Config::tls_listen`].
    pub tls_listen: Option<SocketAddr>,
    /// See [`Config::access_key`].
    pub access_key: Option<Secret>,
    /// See [`Config::secondary_access_key`].
    pub secondary_access_key: Option<Secret>,
    /// See [`Config::public_urls`]. A non-empty list replaces the list in the file.
    pub public_urls: Vec<Url>,
    /// See [`Config::allowed_origins`]. A non-empty list replaces the list in the file.
    pub allowed_origins: Vec<AllowedOrigin>,
    /// See [`Config::log`].
    pub log: Option<String>,
    /// See [`Config::store`].
    pub store: Option<Store>,
    /// See [`Config::data_dir`].
    pub data_dir: Option<PathBuf>,
    /// See [`Config::durability`].
    pub durability: Option<Durability>,
    /// See [`Config::demo`].
    pub demo: Option<bool>,
    /// See [`Config::history_and_presence_hubs`].
    pub history_and_presence_hubs: Vec<String>,
    /// See [`Config::start_with_damaged_hubs`].
    pub start_with_damaged_hubs: Option<bool>,
    /// See [`Config::retry_guard_seconds`].
    pub retry_guard_seconds: Option<u32>,
    /// See [`Config::message_id_metadata`].
    pub message_id_metadata: Option<String>,
    /// The cluster settings.
    pub cluster: ClusterOverrides,
}

/// Replacements for some built-in defaults. A container image uses them, for example to listen on all
/// interfaces. Unlike overrides, they apply only to keys that the configuration file does not set. A field
/// that is `None` keeps the built-in default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Defaults {
    /// See [`Config::default_listen`].
    pub listen: Option<SocketAddr>,
    /// See [`Config::tls_listen`].
    pub tls_listen: Option<SocketAddr>,
    /// See [`Config::admin_listen`].
    pub admin_listen: Option<SocketAddr>,
    /// See [`Config::data_dir`].
    pub data_dir: Option<PathBuf>,
}

impl Defaults {
    /// Applies these defaults to `config`, except for the keys that the configuration file sets. `text` is
    /// the contents of that file.
    fn apply(self, config: &mut Config, text: &str) {
        let file: toml::Table = text.parse().unwrap_or_default();
        replace(&mut config.default_listen, self.listen);
        if !file.contains_key("tls_listen") {
            replace(&mut config.tls_listen, self.tls_listen);
        }
        if !file.contains_key("admin_listen") {
            replace(&mut config.admin_listen, self.admin_listen);
        }
        if !file.contains_key("data_dir") {
            replace(&mut config.data_dir, self.data_dir);
        }
    }
}

/// Cluster settings from the command line and the environment. A non-empty list replaces the list in the
/// file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterOverrides {
    /// See [`Config::node_name`].
    pub node_name: Option<String>,
    /// See [`Config::nats_urls`].
    pub nats_urls: Vec<String>,
    /// See [`Config::nats_credentials`].
    pub nats_credentials: Option<PathBuf>,
    /// See [`Config::nats_user`].
    pub nats_user: Option<String>,
    /// See [`Config::nats_password`].
    pub nats_password: Option<Secret>,
    /// See [`Config::nats_tls_ca`].
    pub nats_tls_ca: Option<PathBuf>,
    /// See [`Config::nats_tls_cert`].
    pub nats_tls_cert: Option<PathBuf>,
    /// See [`Config::nats_tls_key`].
    pub nats_tls_key: Option<PathBuf>,
    /// See [`Config::nats_replicas`].
    pub nats_replicas: Option<u8>,
    /// See [`Config::nats_prefix`].
    pub nats_prefix: Option<String>,
    /// See [`Config::nats_monitor_urls`].
    pub nats_monitor_urls: Vec<String>,
    /// See [`Config::allow_unchecked_sync`].
    pub allow_unchecked_sync: Option<bool>,
    /// See [`Config::reconnection_secret`].
    pub reconnection_secret: Option<Secret>,
    /// See [`Config::drain_seconds`].
    pub drain_seconds: Option<u64>,
}

impl Overrides {
    /// Rereads the secrets that were given as references, such as `{file:PATH}`, and returns the updated
    /// overrides.
    pub fn with_reloaded_secrets(mut self) -> Self {
        let secrets = [
            &mut self.access_key,
            &mut self.secondary_access_key,
            &mut self.admin_key,
            &mut self.cluster.nats_password,
            &mut self.cluster.reconnection_secret,
        ];
        for secret in secrets.into_iter().flatten() {
            secret.reload();
        }
        self
    }

    /// Replaces the values in `config` with the overrides that are set. `text` is the contents of the file
    /// that `config` was parsed from.
    pub(super) fn apply(self, config: &mut Config, text: &str) {
        self.defaults.apply(config, text);
        replace(&mut config.listen, self.listen);
        replace(&mut config.admin_listen, self.admin_listen);
        replace(&mut config.admin_key, self.admin_key);
        replace(&mut config.tls_cert, self.tls_cert);
        replace(&mut config.tls_key, self.tls_key);
        replace(&mut config.tls_self_signed, self.tls_self_signed);
        replace(&mut config.tls_listen, self.tls_listen);
        replace(&mut config.access_key, self.access_key);
        replace(&mut config.secondary_access_key, self.secondary_access_key);
        replace_list(&mut config.public_urls, self.public_urls);
        replace_list(&mut config.allowed_origins, self.allowed_origins);
        replace(&mut config.log, self.log);
        replace(&mut config.store, self.store);
        replace(&mut config.data_dir, self.data_dir);
        replace(&mut config.durability, self.durability);
        replace(&mut config.demo, self.demo);
        replace_list(
            &mut config.history_and_presence_hubs,
            self.history_and_presence_hubs,
        );
        replace(
            &mut config.start_with_damaged_hubs,
            self.start_with_damaged_hubs,
        );
        replace(&mut config.retry_guard_seconds, self.retry_guard_seconds);
        replace(
            &mut config.message_id_metadata,
            self.message_id_metadata.map(Some),
        );
        replace(&mut config.node_name, self.cluster.node_name);
        replace_list(&mut config.nats_urls, self.cluster.nats_urls);
        replace(&mut config.nats_credentials, self.cluster.nats_credentials);
        replace(&mut config.nats_user, self.cluster.nats_user);
        replace(&mut config.nats_password, self.cluster.nats_password);
        replace(&mut config.nats_tls_ca, self.cluster.nats_tls_ca);
        replace(&mut config.nats_tls_cert, self.cluster.nats_tls_cert);
        replace(&mut config.nats_tls_key, self.cluster.nats_tls_key);
        replace(&mut config.nats_replicas, self.cluster.nats_replicas);
        replace(&mut config.nats_prefix, self.cluster.nats_prefix);
        replace_list(
            &mut config.nats_monitor_urls,
            self.cluster.nats_monitor_urls,
        );
        replace(
            &mut config.allow_unchecked_sync,
            self.cluster.allow_unchecked_sync,
        );
        replace(
            &mut config.reconnection_secret,
            self.cluster.reconnection_secret,
        );
        replace(&mut config.drain_seconds, self.cluster.drain_seconds);
    }
}

/// Overwrites `setting` if `new_value` is `Some`.
fn replace<T>(setting: &mut T, new_value: Option<impl Into<T>>) {
    if let Some(value) = new_value {
        *setting = value.into();
    }
}

/// Overwrites `setting` unless `new_list` is empty.
fn replace_list<T>(setting: &mut Vec<T>, new_list: Vec<T>) {
    if !new_list.is_empty() {
        *setting = new_list;
    }
}
