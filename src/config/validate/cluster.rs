//! Validation and defaults for the cluster settings. [`Config`] documents each key.

use std::path::PathBuf;
use std::time::Duration;

use oncewire_protocol::log::{NodeName, NodeNameError};
use url::Url;

use super::{Config, Secret, Store};

const RECONNECTION_SECRET_BYTES_MIN: usize = 32;
const PREFIX_BYTES_MAX: usize = 32;
const DEFAULT_DRAIN_SECONDS: u64 = 20;
/// In less time than this, a gateway cannot distinguish isolation from a NATS leader election.
pub(super) const ISOLATION_CLOSE_SECONDS_MIN: u64 = 12;
/// The part of the session retention time reserved for an isolated gateway's clients to find another gateway.
const DEFAULT_FAILOVER_SECONDS: u64 = 20;
/// Default for [`Config::hubs_max`] in a cluster. Each hub is a NATS stream with its own leader elections,
/// and is never closed.
const DEFAULT_CLUSTER_HUBS_MAX: usize = 256;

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
    /// See [`Config::nats_replicas`].
    pub nats_replicas: Option<u8>,
    /// See [`Config::allow_single_replica`].
    pub allow_single_replica: Option<bool>,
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

/// An error in the cluster settings. Messages never quote a URL, because it may contain a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterConfigError {
    /// `nats_urls` is empty.
    #[error("the nats store needs nats_urls (--nats-url), such as nats://n1:4222: name every server")]
    NoServers,
    /// `nats_urls` is set, but the store is not `nats`.
    #[error(
        "nats_urls is set, but store is not \"nats\", so this gateway would share nothing: set store = \"nats\" \
         (--store nats), or remove nats_urls"
    )]
    StoreNotNats,
    /// A URL in `nats_urls` is invalid.
    #[error(
        "nats_urls: each must look like nats://host:4222 or tls://host:4222; a user and a password go into nats_user and \
         nats_password"
    )]
    BadServerUrl,
    /// A URL in `nats_monitor_urls` is invalid.
    #[error("nats_monitor_urls: each must look like http://host:8222")]
    BadMonitorUrl,
    /// A credentials file is combined with a user or password, or only one of user and password is set.
    #[error("log in to NATS either with nats_credentials, or with both nats_user and nats_password")]
    BadLogin,
    /// `nats_replicas` is not 1, 3 or 5.
    #[error("nats_replicas must be 3 or 5, or 1 with allow_single_replica")]
    BadReplicas,
    /// `nats_replicas` is 1 without `allow_single_replica`.
    #[error(
        "with nats_replicas = 1 the loss of one NATS server loses acknowledged messages: use 3, or accept that with \
         allow_single_replica = true (--allow-single-replica)"
    )]
    SingleReplica,
    /// A server's `sync_interval` cannot be checked, and the operator has not opted out.
    #[error(
        "NATS loses acknowledged messages in a power failure unless it runs with `sync_interval: always`. To \
         have that checked, list the monitoring port of every server in nats_monitor_urls \
         (--nats-monitor-url), such as http://n1:8222. To skip the check, set allow_unchecked_sync = true \
         (--allow-unchecked-sync)"
    )]
    UncheckedSync,
    /// `nats_prefix` is not valid in subjects and stream names.
    #[error("nats_prefix must be 1 to {PREFIX_BYTES_MAX} of the letters a to z and the digits 0 to 9")]
    BadPrefix,
    /// `node_name`, or the host name that is its default, is invalid.
    #[error("node_name (--node-name, by default the host's name): {0}")]
    BadNodeName(#[from] NodeNameError),
    /// A durability is set, which the NATS store does not support. Contains the key.
    #[error(
        "{0} does not go with the nats store, where a majority of the servers syncs every record: remove it"
    )]
    DurabilityNotSupported(String),
    /// `reconnection_secret` is too short.
    #[error(
        "reconnection_secret must have at least {RECONNECTION_SECRET_BYTES_MIN} bytes: make one with openssl rand -base64 48"
    )]
    ShortSecret,
}

impl ClusterOverrides {
    pub(super) fn apply(self, config: &mut Config) {
        config.node_name = self.node_name.or(config.node_name.take());
        config.nats_credentials = self.nats_credentials.or(config.nats_credentials.take());
        config.nats_user = self.nats_user.or(config.nats_user.take());
        config.nats_password = self.nats_password.or(config.nats_password.take());
        config.nats_tls_ca = self.nats_tls_ca.or(config.nats_tls_ca.take());
        config.nats_replicas = self.nats_replicas.unwrap_or(config.nats_replicas);
        config.allow_single_replica = self.allow_single_replica.unwrap_or(config.allow_single_replica);
        config.allow_unchecked_sync = self.allow_unchecked_sync.unwrap_or(config.allow_unchecked_sync);
        config.reconnection_secret = self.reconnection_secret.or(config.reconnection_secret.take());
        config.drain_seconds = self.drain_seconds.or(config.drain_seconds);
        if let Some(prefix) = self.nats_prefix {
            config.nats_prefix = prefix;
        }
        if !self.nats_urls.is_empty() {
            config.nats_urls = self.nats_urls;
        }
        if !self.nats_monitor_urls.is_empty() {
            config.nats_monitor_urls = self.nats_monitor_urls;
        }
    }
}

impl Config {
    /// Returns this gateway's node name, or `None` outside a cluster or if the name is invalid.
    /// [`Config::load`] refuses invalid names.
    pub fn node(&self) -> Option<NodeName> {
        self.resolve_node_name().ok().filter(|_| self.store == Store::Nats)
    }

    /// Returns [`Config::drain_seconds`] or its default.
    pub fn drain_duration(&self) -> Duration {
        let default = if self.store == Store::Nats { DEFAULT_DRAIN_SECONDS } else { 0 };
        Duration::from_secs(self.drain_seconds.unwrap_or(default))
    }

    /// Returns the start and end of the period in which an isolated gateway disconnects its clients, in
    /// seconds.
    ///
    /// The start is [`Config::isolation_close_seconds`] or its default. The end is the longest session
    /// retention of any hub.
    pub fn evacuation_seconds(&self) -> (u64, u64) {
        let general_retention = self.session_retention_seconds;
        let hub_retentions =
            || self.hubs.values().filter_map(|hub_overrides| hub_overrides.session_retention_seconds);
        let default =
            hub_retentions().fold(general_retention, u64::min).saturating_sub(DEFAULT_FAILOVER_SECONDS);
        let close_seconds = self.isolation_close_seconds.unwrap_or(default.max(ISOLATION_CLOSE_SECONDS_MIN));
        (close_seconds, hub_retentions().fold(general_retention, u64::max))
    }

    /// Returns [`Config::hubs_max`] or its default for a cluster.
    pub fn cluster_hubs_max(&self) -> usize {
        self.hubs_max.unwrap_or(DEFAULT_CLUSTER_HUBS_MAX)
    }

    fn resolve_node_name(&self) -> Result<NodeName, NodeNameError> {
        match &self.node_name {
            Some(name) => NodeName::new(name),
            None => NodeName::new(&rustix::system::uname().nodename().to_string_lossy()),
        }
    }

    pub(super) fn check_cluster(&self) -> Result<(), ClusterConfigError> {
        use ClusterConfigError as Error;
        let require = |condition: bool, error| if condition { Ok(()) } else { Err(error) };
        let is_long_enough = |secret: &Secret| secret.expose().len() >= RECONNECTION_SECRET_BYTES_MIN;
        require(self.reconnection_secret.as_ref().is_none_or(is_long_enough), Error::ShortSecret)?;
        if self.store != Store::Nats {
            return require(self.nats_urls.is_empty(), Error::StoreNotNats);
        }
        require(!self.nats_urls.is_empty(), Error::NoServers)?;
        require(self.nats_urls.iter().all(|url| is_server_url(url, &["nats", "tls"])), Error::BadServerUrl)?;
        require(
            self.nats_monitor_urls.iter().all(|url| is_server_url(url, &["http"])),
            Error::BadMonitorUrl,
        )?;
        let login = (&self.nats_credentials, &self.nats_user, &self.nats_password);
        require(matches!(login, (_, None, None) | (None, Some(_), Some(_))), Error::BadLogin)?;
        require(matches!(self.nats_replicas, 1 | 3 | 5), Error::BadReplicas)?;
        require(self.nats_replicas > 1 || self.allow_single_replica, Error::SingleReplica)?;
        require(is_valid_prefix(&self.nats_prefix), Error::BadPrefix)?;
        self.resolve_node_name()?;
        require(self.durability.is_none(), Error::DurabilityNotSupported("durability".to_owned()))?;
        match self.hubs.iter().find(|(_, hub_overrides)| hub_overrides.durability.is_some()) {
            Some((hub, _)) => Err(Error::DurabilityNotSupported(format!("hubs.{hub:?}.durability"))),
            None => {
                let is_checked = self.nats_monitor_urls.len() >= self.nats_urls.len();
                require(is_checked || self.allow_unchecked_sync, Error::UncheckedSync)
            }
        }
    }
}

fn is_server_url(text: &str, schemes: &[&str]) -> bool {
    Url::parse(text).is_ok_and(|url| {
        schemes.contains(&url.scheme())
            && url.has_host()
            && url.username().is_empty()
            && url.password().is_none()
    })
}

fn is_valid_prefix(text: &str) -> bool {
    (1..=PREFIX_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Overrides;

    const NATS: &str = "store = 'nats'\nnats_urls = ['nats://n1:4222']\nallow_unchecked_sync = true\n";

    fn read(extra_keys: &str) -> Config {
        Config::from_toml(&format!("{NATS}{extra_keys}"), Overrides::default()).unwrap()
    }

    #[test]
    fn defaults_depend_on_the_store() {
        let (standalone, node) = (Config::default(), read("node_name = 'gw-1'"));
        assert_eq!((standalone.node(), standalone.drain_duration()), (None, Duration::ZERO));
        assert_eq!((node.node().unwrap().as_str(), node.drain_duration().as_secs()), ("gw-1", 20));
        assert_eq!((node.nats_replicas, node.nats_prefix.as_str()), (3, "ow"));
    }

    #[test]
    fn an_isolated_gateway_leaves_the_clients_of_every_hub_time_to_move() {
        assert_eq!(read("").evacuation_seconds(), (40, 60));
        assert_eq!(read("[hubs.a]\nsession_retention_seconds = 30").evacuation_seconds(), (12, 60));
        assert_eq!(
            read("isolation_close_seconds = 15\n[hubs.a]\nsession_retention_seconds = 90")
                .evacuation_seconds(),
            (15, 90)
        );
    }

    #[test]
    fn flags_override_only_their_own_keys() {
        let urls = vec!["tls://n2:4222".to_owned()];
        let cluster =
            ClusterOverrides { nats_urls: urls.clone(), drain_seconds: Some(0), ..Default::default() };
        let text = format!("{NATS}drain_seconds = 5\nnats_prefix = 'own'");
        let config = Config::from_toml(&text, Overrides { cluster, ..Overrides::default() }).unwrap();
        assert_eq!(
            (&config.nats_urls, config.drain_duration(), &*config.nats_prefix),
            (&urls, Duration::ZERO, "own")
        );
    }

    #[test]
    fn conflicting_settings_are_refused_by_key_without_showing_secrets() {
        let with = |extra_keys: &str| format!("{NATS}{extra_keys}");
        for (text, expected) in [
            ("store = 'nats'".to_owned(), "needs nats_urls"),
            ("nats_urls = ['nats://n1']".to_owned(), "--store nats"),
            ("store = 'nats'\nnats_urls = ['nats://ann:hush@n1']".to_owned(), "nats_password"),
            ("store = 'nats'\nnats_urls = ['n1:4222']".to_owned(), "nats://host:4222"),
            (with("nats_monitor_urls = ['n1:8222']"), "http://host:8222"),
            (with("nats_password = 'hush'"), "both nats_user"),
            (with("nats_credentials = 'f'\nnats_user = 'ann'\nnats_password = 'hush'"), "either"),
            (with("nats_replicas = 2"), "3 or 5"),
            (with("nats_replicas = 1"), "--allow-single-replica"),
            (with("nats_prefix = 'a.b'"), "nats_prefix"),
            (with(&format!("nats_prefix = '{}'", "a".repeat(PREFIX_BYTES_MAX + 1))), "nats_prefix"),
            (with("node_name = 'a b'"), "node_name"),
            (with("durability = 'os'"), "durability does not go"),
            (with("[hubs.chat]\ndurability = 'memory'"), "hubs.\"chat\".durability"),
            (with("reconnection_secret = 'hush'"), "at least 32 bytes"),
        ] {
            let refusal = Config::from_toml(&text, Overrides::default()).unwrap_err().to_string();
            assert!(refusal.contains(expected) && !refusal.contains("hush"), "{text}: {refusal}");
        }
        read("nats_replicas = 1\nallow_single_replica = true\nnats_user = 'ann'\nnats_password = 'hush'");
    }
}
