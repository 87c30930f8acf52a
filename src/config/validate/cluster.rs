//! Validation of the cluster settings.

use oncewire_core::log::NodeNameError;
use url::Url;

use crate::config::keys::hub_key;
use crate::config::values::address::has_login;
use crate::config::{Config, GatewaySet, GatewaySetError, Store};

const RECONNECTION_SECRET_BYTES_MIN: usize = 32;
/// The maximum length of `nats_prefix`.
const PREFIX_BYTES_MAX: usize = 32;

/// An error in the cluster settings. Messages never quote a URL, because it may contain a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterConfigError {
    /// The store is `nats`, but `nats_urls` is empty.
    #[error(
        "the nats store needs nats_urls (--nats-url), such as nats://n1:4222: list every server"
    )]
    NoServers,
    /// `nats_urls` is set, but the store is not `nats`.
    #[error(
        "nats_urls is set, but store is not \"nats\", so this gateway would not join a cluster: set store = \"nats\" \
         (--store nats), or remove nats_urls"
    )]
    StoreNotNats,
    /// A URL in `nats_urls` is invalid.
    #[error(
        "nats_urls: each must look like nats://host:4222 or tls://host:4222; put the user and password in nats_user and \
         nats_password"
    )]
    BadServerUrl,
    /// A URL in `nats_monitor_urls` is invalid.
    #[error("nats_monitor_urls: each must look like http://host:8222")]
    BadMonitorUrl,
    /// A credentials file is combined with a user or password, or only one of user and password is set.
    #[error(
        "log in to NATS either with nats_credentials, or with both nats_user and nats_password"
    )]
    BadLogin,
    /// Only one of `nats_tls_cert` and `nats_tls_key` is set.
    #[error("a client certificate for NATS needs both nats_tls_cert and nats_tls_key")]
    IncompleteCertificate,
    /// `nats_replicas`, the number of NATS servers that store each log, is not 1, 3 or 5.
    #[error("nats_replicas must be 3 or 5, or 1 for trying things out")]
    BadReplicas,
    /// `nats_monitor_urls` has fewer entries than `nats_urls`, and `allow_unchecked_sync` is off. The gateway
    /// needs each server's monitoring URL to check that the server syncs every write to disk.
    #[error(
        "NATS loses acknowledged messages in a power failure unless it runs with `sync_interval: always`. To \
         have that checked, list the monitoring port of every server in nats_monitor_urls \
         (--nats-monitor-url), such as http://n1:8222. To skip the check, set allow_unchecked_sync = true \
         (--allow-unchecked-sync)"
    )]
    UncheckedSync,
    /// `nats_prefix`, which starts the names of the cluster's NATS subjects and streams, is empty, too long,
    /// or has characters other than lowercase letters and digits. This also covers the prefixes in
    /// `gateway_sets`.
    #[error("nats_prefix must be 1 to {PREFIX_BYTES_MAX} lowercase letters (a to z) or digits")]
    BadPrefix,
    /// `gateway_sets` is set, but the store is not `nats`.
    #[error("gateway_sets needs store = \"nats\"")]
    SetsWithoutNats,
    /// `gateway_sets` is invalid.
    #[error("gateway_sets: {0}")]
    BadSets(#[from] GatewaySetError),
    /// `node_name`, or the host name that is its default, is invalid.
    #[error("node_name (--node-name, by default the host name): {0}")]
    BadNodeName(#[from] NodeNameError),
    /// `durability` is set, which the NATS store does not support. The field is the path of the key, such as
    /// `hubs."chat".durability`.
    #[error(
        "{0} is not supported by the nats store, where a majority of the servers syncs every record: remove it"
    )]
    DurabilityNotSupported(String),
    /// `reconnection_secret`, which signs reconnection tokens, is too short.
    #[error(
        "reconnection_secret must have at least {RECONNECTION_SECRET_BYTES_MIN} bytes: generate one with openssl rand -base64 48"
    )]
    ShortSecret,
}

impl Config {
    /// Checks the cluster settings. If the store is not NATS, checks only the length of
    /// `reconnection_secret`, and that `nats_urls` and `gateway_sets` are empty.
    pub(in crate::config) fn check_cluster(&self) -> Result<(), ClusterConfigError> {
        use ClusterConfigError as Error;
        if let Some(secret) = &self.reconnection_secret
            && secret.expose().len() < RECONNECTION_SECRET_BYTES_MIN
        {
            return Err(Error::ShortSecret);
        }
        if self.store == Store::Nats {
            return self.check_nats();
        }
        if !self.gateway_sets.is_empty() {
            return Err(Error::SetsWithoutNats);
        }
        if !self.nats_urls.is_empty() {
            return Err(Error::StoreNotNats);
        }
        Ok(())
    }

    fn check_nats(&self) -> Result<(), ClusterConfigError> {
        use ClusterConfigError as Error;
        if self.nats_urls.is_empty() {
            return Err(Error::NoServers);
        }
        if !are_server_urls(&self.nats_urls, &["nats", "tls"]) {
            return Err(Error::BadServerUrl);
        }
        if !are_server_urls(&self.nats_monitor_urls, &["http"]) {
            return Err(Error::BadMonitorUrl);
        }
        let login = (&self.nats_credentials, &self.nats_user, &self.nats_password);
        if !matches!(login, (_, None, None) | (None, Some(_), Some(_))) {
            return Err(Error::BadLogin);
        }
        if self.nats_tls_cert.is_some() != self.nats_tls_key.is_some() {
            return Err(Error::IncompleteCertificate);
        }
        if !matches!(self.nats_replicas, 1 | 3 | 5) {
            return Err(Error::BadReplicas);
        }
        if !is_valid_prefix(&self.nats_prefix) {
            return Err(Error::BadPrefix);
        }
        for set in &self.gateway_sets {
            if !is_valid_prefix(&set.nats_prefix) {
                return Err(Error::BadPrefix);
            }
        }
        GatewaySet::check(&self.gateway_sets, &self.nats_prefix)?;
        self.resolve_node_name()?;
        if self.durability.is_some() {
            return Err(Error::DurabilityNotSupported("durability".to_owned()));
        }
        for (name, hub) in &self.hubs {
            if hub.durability.is_some() {
                return Err(Error::DurabilityNotSupported(hub_key(name, "durability")));
            }
        }
        let monitors_every_server = self.nats_monitor_urls.len() >= self.nats_urls.len();
        if !monitors_every_server && !self.allow_unchecked_sync {
            return Err(Error::UncheckedSync);
        }
        Ok(())
    }
}

/// Returns true if each of `urls` uses one of `schemes`, has a host, and has no user name or password.
fn are_server_urls(urls: &[String], schemes: &[&str]) -> bool {
    let is_server_url =
        |url: Url| schemes.contains(&url.scheme()) && url.has_host() && !has_login(&url);
    urls.iter()
        .all(|text| Url::parse(text).is_ok_and(is_server_url))
}

fn is_valid_prefix(text: &str) -> bool {
    (1..=PREFIX_BYTES_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigWarning, Overrides};

    const NATS: &str =
        "store = 'nats'\nnats_urls = ['nats://n1:4222']\nallow_unchecked_sync = true\n";

    fn read(extra_keys: &str) -> Config {
        Config::from_toml(&format!("{NATS}{extra_keys}"), Overrides::default()).unwrap()
    }

    #[test]
    fn conflicting_settings_are_refused_by_key_without_showing_secrets() {
        let with = |extra_keys: &str| format!("{NATS}{extra_keys}");
        for (text, expected) in [
            ("store = 'nats'".to_owned(), "needs nats_urls"),
            ("nats_urls = ['nats://n1']".to_owned(), "--store nats"),
            (
                "store = 'nats'\nnats_urls = ['nats://ann:hush@n1']".to_owned(),
                "nats_password",
            ),
            (
                "store = 'nats'\nnats_urls = ['n1:4222']".to_owned(),
                "nats://host:4222",
            ),
            (with("nats_monitor_urls = ['n1:8222']"), "http://host:8222"),
            (with("nats_password = 'hush'"), "both nats_user"),
            (
                with("nats_credentials = 'f'\nnats_user = 'ann'\nnats_password = 'hush'"),
                "either",
            ),
            (with("nats_tls_cert = 'f'"), "nats_tls_key"),
            (with("nats_replicas = 2"), "3 or 5"),
            (with("nats_prefix = 'a.b'"), "nats_prefix"),
            (
                with(&format!(
                    "nats_prefix = '{}'",
                    "a".repeat(PREFIX_BYTES_MAX + 1)
                )),
                "nats_prefix",
            ),
            (with("[[gateway_sets]]\nnats_prefix = 'A'"), "lowercase"),
            (
                with("[[gateway_sets]]\nnats_prefix = 'ow'"),
                "gateway_sets: one set must",
            ),
            (
                "[[gateway_sets]]\nnats_prefix = 'ow'".to_owned(),
                "gateway_sets needs store",
            ),
            (with("node_name = 'a b'"), "node_name"),
            (with("durability = 'os'"), "durability is not supported"),
            (
                with("[hubs.chat]\ndurability = 'memory'"),
                "hubs.\"chat\".durability",
            ),
            (with("reconnection_secret = 'hush'"), "at least 32 bytes"),
        ] {
            let refusal = Config::from_toml(&text, Overrides::default())
                .unwrap_err()
                .to_string();
            assert!(
                refusal.contains(expected) && !refusal.contains("hush"),
                "{text}: {refusal}"
            );
        }
        read("nats_user = 'ann'\nnats_password = 'hush'");
    }

    #[test]
    fn a_single_replica_gets_a_warning() {
        assert_eq!(read("").warnings(), []);
        assert_eq!(
            read("nats_replicas = 1").warnings(),
            [ConfigWarning::SingleReplica]
        );
    }
}
