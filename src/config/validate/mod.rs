//! Validates a parsed configuration: the range of each number, and the constraints that involve several keys.

mod admin_key;
mod cluster;
mod development_keys;
mod identity;

use std::net::SocketAddr;

use oncewire_protocol::wire::HubName;
use serde_json::Value;

use super::keys::Table as _;
use super::values::address::is_base_url;
use super::{ClientAddressFrom, Config, ConfigError, Listener, check_path};
pub use admin_key::{AdminKeyError, DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_ADMIN_PORT};
pub use cluster::ClusterConfigError;
pub use development_keys::DEVELOPMENT_KEY;
pub use identity::IdentityConfigError;

impl Config {
    pub(super) fn check_paths(&self) -> Result<(), ConfigError> {
        for (key, path) in self.paths() {
            check_path(path).map_err(|problem| ConfigError::Path { key, problem })?;
        }
        Ok(())
    }

    pub(super) fn check_public_urls(&self) -> Result<(), ConfigError> {
        if self.public_urls.iter().all(is_base_url) {
            Ok(())
        } else {
            Err(ConfigError::BadPublicUrl)
        }
    }

    /// Returns the first error in the configuration, if any. It does not look for secrets that cannot be read
    /// or that were put in the wrong key. `FlatConfig::check_secrets` and `FlatConfig::check_credentials` do
    /// that.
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
        if self.client_address_from != ClientAddressFrom::Connection
            && self.trusted_proxies.is_empty()
        {
            return Err(ConfigError::NoTrustedProxies);
        }
        self.check_development_keys()?;
        self.check_admin_key()?;
        self.check_cluster()?;
        for hub in self.hubs.keys() {
            HubName::new(hub).map_err(|error| ConfigError::BadHubName {
                hub: hub.clone(),
                error,
            })?;
        }
        let values = serde_json::to_value(self).map_err(|_| ConfigError::PathNotUtf8)?;
        check_against_schema("", &values, Self::schema())?;
        self.check_rule_order()?;
        self.check_history_memory()
    }

    /// Checks that no two enabled listeners need the same port.
    fn check_listeners(&self) -> Result<(), ConfigError> {
        let mut earlier: Vec<(Listener, SocketAddr)> = Vec::new();
        for (listener, address) in self.listeners() {
            let Some(address) = address else {
                continue;
            };
            for &(other, other_address) in &earlier {
                if are_in_conflict(other_address, address) {
                    let both = [(other, other_address), (listener, address)];
                    return Err(ConfigError::PortConflict(Box::new(both)));
                }
            }
            earlier.push((listener, address));
        }
        Ok(())
    }
}

/// Checks each number and the length of each list in `value` against the limits in `schema`, the JSON Schema
/// of `value`. `key` is the path of `value` in the configuration file, and is empty for the top level.
fn check_against_schema(key: &str, value: &Value, schema: &Value) -> Result<(), ConfigError> {
    let limit = |keyword: &str| schema[keyword].as_u64();
    match value {
        Value::Number(number) => {
            let minimum = limit("minimum").unwrap_or(0);
            let maximum = limit("maximum").unwrap_or(u64::MAX);
            if let Some(value) = number.as_u64()
                && !(minimum..=maximum).contains(&value)
            {
                let key = key.to_owned();
                return Err(ConfigError::OutOfRange {
                    key,
                    value,
                    minimum,
                    maximum,
                });
            }
        }
        Value::Array(items) => {
            if let Some(maximum) = limit("maxItems")
                && items.len() as u64 > maximum
            {
                let key = key.to_owned();
                return Err(ConfigError::TooManyEntries { key, maximum });
            }
            for (index, item) in items.iter().enumerate() {
                check_against_schema(&format!("{key}[{index}]"), item, &schema["items"])?;
            }
        }
        Value::Object(table) if schema["type"] == "object" => {
            for (name, entry) in table {
                let (path, entry_schema) = match schema["properties"].get(name) {
                    Some(entry_schema) => (format!("{key}.{name}"), entry_schema),
                    // The name is not in the schema but chosen by the user, such as a hub's name, so quote it.
                    None => (format!("{key}.{name:?}"), &schema["additionalProperties"]),
                };
                check_against_schema(path.trim_start_matches('.'), entry, entry_schema)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns true if the two addresses cannot be bound at the same time.
fn are_in_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port()
        && a.port() != 0
        && (a.ip() == b.ip() || a.is_ipv4() == b.is_ipv4() && has_wildcard)
}
