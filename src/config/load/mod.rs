//! Loads and validates the configuration from a file and overrides.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use oncewire_protocol::wire::HubName;
use url::Url;

use super::addresses::are_in_conflict;
use super::cluster::ISOLATION_CLOSE_SECONDS_MIN;
use super::event_handlers;
use super::hub::{HubOverrides, HubSettings};
use super::proxies::ClientAddressFrom;
use super::rates::DEFAULT_BURST_SECONDS;
use super::redaction::{has_credentials, mask_value, redacted};
use super::unknown_key::advice;
use super::{AllowedOrigin, ClusterOverrides, Config, ConfigError, ConfigWarning, Durability, Secret, Store};

/// Settings from the command line and the environment. They take precedence over the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overrides {
    /// See [`Config::listen`].
    pub listen: Option<SocketAddr>,
    /// See [`Config::default_listen`].
    pub default_listen: Option<SocketAddr>,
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
    /// See [`Config::start_with_damaged_hubs`].
    pub start_with_damaged_hubs: Option<bool>,
    /// The cluster settings.
    pub cluster: ClusterOverrides,
}

impl Overrides {
    /// Rereads the secrets that come from files, and returns the updated overrides.
    pub fn with_reloaded_secrets(mut self) -> Self {
        let secrets = [
            &mut self.access_key,
            &mut self.secondary_access_key,
            &mut self.admin_key,
            &mut self.cluster.nats_password,
            &mut self.cluster.reconnection_secret,
        ];
        secrets.into_iter().flatten().for_each(Secret::reload);
        self
    }
}

impl Config {
    /// Reads the file, if any, applies `overrides` and the defaults, and validates the result.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or a value is invalid.
    pub fn load(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        let text = match file {
            None => String::new(),
            Some(path) => Self::read_file(path)?,
        };
        Self::from_toml(&text, overrides)
    }

    /// Loads the configuration for creating tokens. Checks only the access key's source and the public URLs,
    /// because other values, such as passwords, may exist only in the gateway's environment.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, the access key cannot be read, or a public URL is invalid.
    pub fn load_for_tokens(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        let mut config = parse(&file.map(Self::read_file).transpose()?.unwrap_or_default())?;
        config.apply(overrides);
        config.settings()?.check_secrets(|key| key == "access_key")?;
        config.check_public_urls()?;
        Ok(config)
    }

    /// Loads the configuration for calling the admin API. The admin key is the only secret that must be
    /// readable.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or the admin key cannot be read.
    pub fn load_for_admin(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        let mut config = parse(&file.map(Self::read_file).transpose()?.unwrap_or_default())?;
        config.apply(overrides);
        config.settings()?.check_secrets(|key| key == "admin_key")?;
        Ok(config)
    }

    /// Loads the configuration for inspecting a cluster. Only the NATS secrets must be readable.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or the cluster settings are invalid.
    pub fn load_for_cluster(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        let mut config = parse(&file.map(Self::read_file).transpose()?.unwrap_or_default())?;
        config.apply(overrides);
        config.reconnection_secret = None;
        // The sync check is not needed, because tools acknowledge no messages.
        config.allow_unchecked_sync = true;
        config.settings()?.check_secrets(|key| key.starts_with("nats_"))?;
        config.check_cluster()?;
        config.settings()?.check_credentials(|key| key.starts_with("nats_"))?;
        Ok(config)
    }

    /// Fills in the defaults that depend on other keys.
    pub fn with_derived_defaults(mut self) -> Self {
        self.listen = self.http_address();
        self.drain_seconds = Some(self.drain_duration().as_secs());
        self.rates.burst_seconds.get_or_insert(DEFAULT_BURST_SECONDS);
        match self.node() {
            Some(node) => {
                self.node_name = Some(node.to_string());
                self.isolation_close_seconds = Some(self.evacuation_seconds().0);
                self.hubs_max = Some(self.cluster_hubs_max());
            }
            None => self.durability = self.durability.or(Some(HubSettings::resolve(&self, None).durability)),
        }
        self
    }

    /// Reads a configuration file into a string.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read_file(path: &Path) -> Result<String, ConfigError> {
        std::fs::read_to_string(path)
            .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })
    }

    /// Like [`Config::load`], but takes the contents of the file.
    ///
    /// # Errors
    /// Fails if `text` cannot be parsed, or a value is invalid.
    pub fn from_toml(text: &str, overrides: Overrides) -> Result<Self, ConfigError> {
        let mut config = parse(text)?;
        config.hubs = lowercase_hub_names(config.hubs)?;
        config.apply(overrides);
        let settings = config.settings()?;
        settings.check_secrets(|_| true)?;
        config.check()?;
        // Other stores ignore the `nats_*` keys, and `config show` masks them.
        settings.check_credentials(|key| config.store == Store::Nats || !key.starts_with("nats_"))?;
        Ok(config)
    }

    fn apply(&mut self, overrides: Overrides) {
        let Overrides {
            listen,
            default_listen,
            admin_listen,
            admin_key,
            tls_cert,
            tls_key,
            tls_self_signed,
            tls_listen,
            access_key,
            secondary_access_key,
            public_urls,
            allowed_origins,
            log,
            store,
            data_dir,
            durability,
            demo,
            start_with_damaged_hubs,
            cluster,
        } = overrides;
        cluster.apply(self);
        self.listen = listen.or(self.listen);
        self.default_listen = default_listen.unwrap_or(self.default_listen);
        self.admin_listen = admin_listen.or(self.admin_listen);
        self.admin_key = admin_key.or(self.admin_key.take());
        self.tls_cert = tls_cert.or(self.tls_cert.take());
        self.tls_key = tls_key.or(self.tls_key.take());
        self.tls_self_signed = tls_self_signed.unwrap_or(self.tls_self_signed);
        self.tls_listen = tls_listen.unwrap_or(self.tls_listen);
        self.access_key = access_key.or(self.access_key.take());
        self.secondary_access_key = secondary_access_key.or(self.secondary_access_key.take());
        if !public_urls.is_empty() {
            self.public_urls = public_urls;
        }
        if !allowed_origins.is_empty() {
            self.allowed_origins = allowed_origins;
        }
        if let Some(log) = log {
            self.log = log;
        }
        self.store = store.unwrap_or(self.store);
        if let Some(data_dir) = data_dir {
            self.data_dir = data_dir;
        }
        self.durability = durability.or(self.durability);
        self.demo = demo.unwrap_or(self.demo);
        self.start_with_damaged_hubs = start_with_damaged_hubs.unwrap_or(self.start_with_damaged_hubs);
    }

    fn check_public_urls(&self) -> Result<(), ConfigError> {
        if self.public_urls.iter().all(is_base_url) { Ok(()) } else { Err(ConfigError::BadPublicUrl) }
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.check_public_urls()?;
        match (&self.tls_cert, &self.tls_key) {
            (Some(_), None) => return Err(ConfigError::NoTlsKey),
            (None, Some(_)) => return Err(ConfigError::NoTlsCertificate),
            (Some(_), Some(_)) if self.tls_self_signed => {
                return Err(ConfigError::ConflictingTlsCertificates);
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
        self.check_identity()?;
        self.check_listeners()?;
        if self.client_address_from != ClientAddressFrom::Connection && self.trusted_proxies.is_empty() {
            return Err(ConfigError::NoTrustedProxies);
        }
        self.check_admin_key()?;
        self.check_cluster()?;
        if !self.traces_url.as_ref().is_none_or(is_base_url) {
            return Err(ConfigError::BadTracesUrl);
        }
        for hub in self.hubs.keys() {
            HubName::new(hub).map_err(|error| ConfigError::BadHubName { hub: hub.clone(), error })?;
        }
        for (key, value, range) in self.numeric_settings() {
            if !range.contains(&value) {
                let (minimum, maximum) = (*range.start(), *range.end());
                return Err(ConfigError::OutOfRange { key, value, minimum, maximum });
            }
        }
        Ok(())
    }

    fn check_listeners(&self) -> Result<(), ConfigError> {
        let enabled_listeners =
            self.listeners().into_iter().filter_map(|(listener, address)| Some((listener, address?)));
        let enabled_listeners: Vec<_> = enabled_listeners.collect();
        for (index, &second) in enabled_listeners.iter().enumerate() {
            if let Some(&first) =
                enabled_listeners.iter().take(index).find(|first| are_in_conflict(first.1, second.1))
            {
                return Err(ConfigError::PortConflict(Box::new([first, second])));
            }
        }
        Ok(())
    }

    /// Returns the key, value and allowed range of each numeric setting.
    fn numeric_settings(&self) -> Vec<(String, u64, RangeInclusive<u64>)> {
        let general_settings = [
            ("websocket_message_bytes_max", self.websocket_message_bytes_max as u64, 1..=64 * MIB),
            ("websocket_read_buffer_bytes", self.websocket_read_buffer_bytes as u64, 64..=MIB),
            ("handshakes_pending_max", self.handshakes_pending_max as u64, 1..=1_000_000),
            ("http_connections_max", self.http_connections_max as u64, 1..=1_000_000),
            ("http_keep_alive_seconds", self.http_keep_alive_seconds, 1..=3600),
            ("http_write_timeout_seconds", self.http_write_timeout_seconds, 1..=300),
            (
                "connections_per_address_max",
                self.connections_per_address_max.unwrap_or(1) as u64,
                1..=10_000_000,
            ),
            ("header_read_timeout_seconds", self.header_read_timeout_seconds, 1..=300),
            ("handshake_timeout_seconds", self.handshake_timeout_seconds, 1..=300),
            ("request_timeout_seconds", self.request_timeout_seconds, 1..=300),
            ("http_body_bytes_max", self.http_body_bytes_max as u64, 0..=64 * MIB),
            ("connections_max", self.connections_max.unwrap_or(1) as u64, 1..=10_000_000),
            ("sessions_max", self.sessions_max.unwrap_or(1) as u64, 1..=100_000_000),
            ("sessions_per_user_max", self.sessions_per_user_max.unwrap_or(1) as u64, 1..=1_000_000),
            ("hubs_max", self.hubs_max.unwrap_or(1) as u64, 1..=1_000_000),
            ("message_memory_bytes_max", self.message_memory_bytes_max, MIB..=1024 * GIB),
            ("pending_requests_max", self.pending_requests_max as u64, 1..=10_000),
            ("pending_request_bytes_max", self.pending_request_bytes_max as u64, 1..=GIB),
            ("pending_reply_bytes_max", self.pending_reply_bytes_max as u64, 1..=64 * MIB),
            ("groups_per_session_max", self.groups_per_session_max as u64, 1..=1_000_000),
            ("hub_log_bytes_max", self.hub_log_bytes_max, MIB..=1024 * GIB),
            (
                "isolation_close_seconds",
                self.isolation_close_seconds.unwrap_or(ISOLATION_CLOSE_SECONDS_MIN),
                ISOLATION_CLOSE_SECONDS_MIN..=604_800,
            ),
            ("drain_seconds", self.drain_duration().as_secs(), 0..=3600),
            ("drain_delay_seconds", self.drain_delay_seconds, 0..=300),
            ("hub_shards", u64::from(self.hub_shards), 1..=64),
        ];
        let mut numeric_settings: Vec<_> =
            general_settings.into_iter().map(|(key, value, range)| (key.to_owned(), value, range)).collect();
        numeric_settings.extend(HubOverrides::general(self).numbers("", self));
        for (hub, hub_overrides) in &self.hubs {
            let prefix = hub_prefix(hub);
            numeric_settings.extend(hub_overrides.numbers(&prefix, self));
            for (index, handler) in hub_overrides.event_handlers.iter().enumerate() {
                numeric_settings.extend(event_handlers::numeric_settings(
                    &event_handlers::handler_prefix(&prefix, index),
                    handler,
                ));
            }
        }
        numeric_settings
    }
}

/// Returns the warnings for `config`.
pub(super) fn warnings(config: &Config) -> Vec<ConfigWarning> {
    let mut warnings = Vec::new();
    warnings.extend(config.demo.then_some(ConfigWarning::DemoEnabled));
    // The container image changes the IP address of both listeners, even without a certificate.
    let default_address = Config::default().tls_listen;
    let container_address = SocketAddr::new(config.default_listen.ip(), default_address.port());
    let is_tls_listen_unused =
        ![default_address, container_address].contains(&config.tls_listen) && !config.is_tls_on();
    warnings.extend(is_tls_listen_unused.then_some(ConfigWarning::HttpsWithoutCertificate));
    warnings.extend(config.has_client_certificate_bypass().then_some(ConfigWarning::ClientCertificateBypass));
    let trusts_all = config.trusted_proxies.iter().any(|range| range.contains_all());
    warnings.extend(trusts_all.then_some(ConfigWarning::AllProxiesTrusted));
    warnings.extend(config.lets_users_create_permanent_hubs().then_some(ConfigWarning::UsersCreateHubs));
    let mut check_section = |prefix: &str, hub_overrides: &HubOverrides| {
        let key = |name: &str| format!("{prefix}{name}");
        if hub_overrides.session_retention_seconds.is_some_and(|seconds| seconds < 30) {
            warnings.push(ConfigWarning::ShortRetention { key: key("session_retention_seconds") });
        }
        if hub_overrides.ack_window_ids.is_some_and(|ids| ids < 1000) {
            warnings.push(ConfigWarning::ShortAckWindow { key: key("ack_window_ids") });
        }
        let is_disk = matches!(hub_overrides.durability, Some(Durability::Sync | Durability::Os));
        if config.store == Store::Memory && is_disk {
            warnings.push(ConfigWarning::DurabilityIgnored { key: key("durability") });
        }
    };
    check_section("", &HubOverrides::general(config));
    for (hub, hub_overrides) in &config.hubs {
        check_section(&hub_prefix(hub), hub_overrides);
    }
    for (hub, hub_overrides) in &config.hubs {
        warnings.extend(event_handlers::warnings(&hub_prefix(hub), &hub_overrides.event_handlers));
    }
    warnings
}

const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;

fn hub_prefix(hub: &str) -> String {
    format!("hubs.{hub:?}.")
}

fn parse(text: &str) -> Result<Config, ConfigError> {
    let document = toml::Deserializer::parse(text).map_err(|error| to_config_error(&error, "", text))?;
    serde_path_to_error::deserialize(document)
        .map_err(|error| to_config_error(error.inner(), &error.path().to_string(), text))
}

/// Converts a TOML error into a `ConfigError` with only the message, key path and line number. The library's
/// own formatting quotes the line, which may contain an access key. Values from the file are masked in the
/// message.
fn to_config_error(error: &toml::de::Error, key: &str, text: &str) -> ConfigError {
    let start = error.span().map_or(0, |span| span.start);
    let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1;
    let message = error.message();
    if message.starts_with("unknown field") {
        let unknown_key = key.rsplit('.').next().unwrap_or_default();
        let advice = advice(unknown_key, message);
        return ConfigError::UnknownKey { line, key: redacted(key).to_owned(), advice };
    }
    let message = match key {
        "" | "." => message.to_owned(),
        key => {
            let (key, rejected_text) = (redacted(key), error.span().and_then(|span| text.get(span)));
            let mut values = Vec::new();
            collect_strings(rejected_text.and_then(|value| value.parse().ok()), &mut values);
            if values.is_empty() {
                // The span is not always that of a value.
                collect_strings(text.parse().ok().map(toml::Value::Table), &mut values);
            }
            // Mask longer values first, because they may contain shorter ones.
            values.sort_by_key(|value| std::cmp::Reverse(value.len()));
            let message = values
                .iter()
                .fold(simplify_message(key, message), |message, value| mask_value(&message, value));
            format!("{key}: {message}")
        }
    };
    ConfigError::Malformed { line, message }
}

fn collect_strings(value: Option<toml::Value>, strings: &mut Vec<String>) {
    match value {
        Some(toml::Value::String(text)) => strings.push(text),
        Some(toml::Value::Array(items)) => {
            items.into_iter().for_each(|item| collect_strings(Some(item), strings))
        }
        Some(toml::Value::Table(table)) => {
            for (key, item) in table {
                // If a table is given for an enum, the error quotes its key as the variant.
                strings.extend(has_credentials(&key).then_some(key));
                collect_strings(Some(item), strings);
            }
        }
        _ => {}
    }
}

/// Rewrites serde's "invalid ..., expected ..." messages in the user's terms. Omits the value, which may be a
/// secret.
fn simplify_message(key: &str, message: &str) -> String {
    let Some((actual, expected)) =
        message.strip_prefix("invalid ").and_then(|details| details.rsplit_once(", expected "))
    else {
        return message.to_owned();
    };
    let name = key.rsplit('.').next().unwrap_or_default();
    match expected {
        "u8" | "u16" | "u32" | "u64" | "usize" if actual.starts_with("value: integer") => {
            "the number is out of range".to_owned()
        }
        "u8" | "u16" | "u32" | "u64" | "usize" => {
            format!("it wants a whole number without quotes: {name} = 1")
        }
        "a boolean" => format!("it wants true or false, without quotes: {name} = true"),
        "a string" | "path string" => format!("it wants a text in quotes: {name} = \"…\""),
        "a sequence" => format!("it wants a list: {name} = [\"…\"]"),
        _ if expected.starts_with("struct ") || expected == "a map" => {
            "it must be a section, with keys of its own".to_owned()
        }
        _ => format!("it wants {expected}"),
    }
}

fn lowercase_hub_names(
    hubs: BTreeMap<String, HubOverrides>,
) -> Result<BTreeMap<String, HubOverrides>, ConfigError> {
    let mut lowercased = BTreeMap::new();
    for (name, hub_overrides) in hubs {
        let hub = name.to_ascii_lowercase();
        if lowercased.insert(hub.clone(), hub_overrides).is_some() {
            return Err(ConfigError::DuplicateHub { hub });
        }
    }
    Ok(lowercased)
}

fn is_base_url(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
        && url.username().is_empty()
        && url.password().is_none()
        && url.query().is_none()
        && url.fragment().is_none()
}
