//! The flags that override settings. The comments on their fields are the help texts.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::BoolishValueParser;
use url::Url;

use super::{DevMode, Variables};
use crate::config::{
    AllowedOrigin, Config, ConfigError, Durability, RETRY_GUARD_FLAG_SECONDS, Secret, Store,
    parse_listen_address, parse_public_url,
};

/// Settings from the command line and the environment. Both take precedence over the configuration file, and
/// flags over `variables`. A field that is `None`, false or empty overrides nothing. The commands fill in the
/// skipped fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct Overrides {
    /// Address and port for plain HTTP; port 0 picks a free port [default: 127.0.0.1:7080, none with TLS]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
    pub listen: Option<SocketAddr>,

    /// Certificate chain for HTTPS, in PEM. The gateway reloads the file when it changes
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,

    /// Private key for --tls-cert, in PEM
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// Serve HTTPS with a self-signed certificate that is stored in the data directory. Your clients must trust
    /// this certificate
    #[arg(long)]
    pub tls_self_signed: bool,

    /// Address and port for HTTPS; port 0 picks a free port [default: 127.0.0.1:8443]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
    pub tls_listen: Option<SocketAddr>,

    /// Address and port of a separate listener for health checks, metrics and the admin dashboard; port 0 picks
    /// a free port [default: none]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub admin_listen: Option<SocketAddr>,

    /// Key that turns on and protects the admin dashboard at --admin-listen. It must have at least 32 bytes.
    /// Prefer ONCEWIRE_ADMIN_KEY, because other users of the machine can see the command line
    #[arg(long, value_name = "KEY", value_parser = parse_secret)]
    pub admin_key: Option<Secret>,

    /// The secret key that signs access tokens (at least 32 bytes), or {file:PATH} to read the key from a file.
    /// Prefer ONCEWIRE_ACCESS_KEY, because other users of the machine can see the command line
    #[arg(long, value_name = "KEY", value_parser = parse_secret)]
    pub access_key: Option<Secret>,

    /// A second access key that the gateway also accepts, so that you can rotate keys
    #[arg(long = "secondary-key", value_name = "KEY", value_parser = parse_secret)]
    pub secondary_access_key: Option<Secret>,

    /// The store.
    #[command(flatten)]
    pub storage: StorageArgs,

    /// The rules of all hubs.
    #[command(flatten)]
    pub rules: RuleArgs,

    /// URL at which clients reach this gateway. Repeat the flag or use commas for several
    #[arg(
        long = "public-url",
        value_name = "URL",
        value_delimiter = ',',
        value_parser = parse_public_url
    )]
    pub public_urls: Vec<Url>,

    /// Origin from which browsers may connect, or * for any origin. Repeat the flag or use commas for several
    /// [default: any origin for clients with a token, and only the gateway's own origin for clients without
    /// one]
    #[arg(long = "allowed-origin", value_name = "ORIGIN", value_delimiter = ',')]
    pub allowed_origins: Vec<AllowedOrigin>,

    /// Also serve the demo page at /. Anyone who can reach it gets access tokens for the demo's hubs
    #[arg(long, env = "ONCEWIRE_DEMO", value_parser = BoolishValueParser::new())]
    pub demo: bool,

    /// See [`Config::log`].
    #[arg(skip)]
    pub log: Option<String>,

    /// Set by the `dev` command.
    #[arg(skip)]
    pub dev_mode: Option<DevMode>,

    /// The cluster settings.
    #[arg(skip)]
    pub cluster: NodeArgs,

    /// The settings in environment variables.
    #[arg(skip)]
    pub variables: Variables,
}

impl Overrides {
    /// Returns the overrides that consist of this process's environment variables.
    pub fn from_env() -> Self {
        Self {
            variables: Variables::from_env(),
            ..Self::default()
        }
    }

    /// Rereads the secrets that were given as references, such as `{file:PATH}`, and returns the updated
    /// overrides.
    pub fn with_reloaded_secrets(mut self) -> Self {
        let secrets = [
            &mut self.access_key,
            &mut self.secondary_access_key,
            &mut self.admin_key,
            &mut self.cluster.nats.nats_password,
            &mut self.cluster.reconnection_secret,
        ];
        for secret in secrets.into_iter().flatten() {
            secret.reload();
        }
        self
    }

    /// Replaces the values in `config` with the overrides that are set. `text` is the contents of the file
    /// that `config` was parsed from.
    ///
    /// # Errors
    /// Fails if a variable can't be parsed.
    pub(super) fn apply(self, config: &mut Config, text: &str) -> Result<(), ConfigError> {
        let file: toml::Table = text.parse().unwrap_or_default();
        self.storage.defaults.apply(config, &file);
        if self.dev_mode.is_some() && !file.contains_key("deltas") {
            config.deltas = true;
        }
        self.variables.apply(config)?;
        replace(&mut config.listen, self.listen);
        replace(&mut config.admin_listen, self.admin_listen);
        replace(&mut config.admin_key, self.admin_key);
        replace(&mut config.tls_cert, self.tls_cert);
        replace(&mut config.tls_key, self.tls_key);
        replace(&mut config.tls_listen, self.tls_listen);
        replace(&mut config.access_key, self.access_key);
        replace(&mut config.secondary_access_key, self.secondary_access_key);
        replace_list(&mut config.public_urls, self.public_urls);
        replace_list(&mut config.allowed_origins, self.allowed_origins);
        replace(&mut config.log, self.log);
        config.tls_self_signed |= self.tls_self_signed;
        config.demo |= self.demo;
        replace(&mut config.store, self.storage.store);
        replace(&mut config.data_dir, self.storage.data_dir);
        replace(&mut config.durability, self.storage.durability);
        self.rules.apply(config);
        self.cluster.apply(config);
        if let Some(mode) = self.dev_mode {
            mode.apply(config);
        }
        Ok(())
    }
}

/// The flags that select and configure the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct StorageArgs {
    /// Where the gateway stores sessions and messages [default: disk]
    #[arg(long, value_enum, value_name = "STORE")]
    pub store: Option<Store>,

    /// Directory in which the gateway stores its data on disk. It is created if needed [default: ./data, or
    /// ./.oncewire for dev]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// How safely the gateway stores a message before it acknowledges the message. Applies to the disk store
    /// [default: sync]
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub durability: Option<Durability>,

    /// The values for keys that no flag, variable or file sets.
    #[command(flatten)]
    pub defaults: DefaultArgs,
}

/// The environment variables with which a container image changes the defaults of some settings. Every
/// command that reads those settings includes these hidden flags.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct DefaultArgs {
    /// Address and port for plain HTTP if nothing else sets one and TLS is off
    #[arg(long, env = "ONCEWIRE_DEFAULT_LISTEN", value_parser = parse_listen_address, hide = true)]
    pub default_listen: Option<SocketAddr>,

    /// Address and port for HTTPS if nothing else sets one
    #[arg(long, env = "ONCEWIRE_DEFAULT_TLS_LISTEN", value_parser = parse_listen_address, hide = true)]
    pub default_tls_listen: Option<SocketAddr>,

    /// Address and port of the admin listener if nothing else sets one
    #[arg(long, env = "ONCEWIRE_DEFAULT_ADMIN_LISTEN", value_parser = parse_listen_address, hide = true)]
    pub default_admin_listen: Option<SocketAddr>,

    /// Directory of the disk store if nothing else sets one
    #[arg(long, env = "ONCEWIRE_DEFAULT_DATA_DIR", hide = true)]
    pub default_data_dir: Option<PathBuf>,
}

impl DefaultArgs {
    /// Returns the overrides that consist of these defaults and this process's environment variables.
    pub fn with_env(&self) -> Overrides {
        let mut overrides = Overrides::from_env();
        overrides.storage.defaults = self.clone();
        overrides
    }

    /// Applies these defaults to `config`, except for the keys that the configuration `file` sets.
    fn apply(self, config: &mut Config, file: &toml::Table) {
        replace(&mut config.default_listen, self.default_listen);
        if !file.contains_key("tls_listen") {
            replace(&mut config.tls_listen, self.default_tls_listen);
        }
        if !file.contains_key("admin_listen") {
            replace(&mut config.admin_listen, self.default_admin_listen);
        }
        if !file.contains_key("data_dir") {
            replace(&mut config.data_dir, self.default_data_dir);
        }
    }
}

/// The flags that set the rules of all hubs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct RuleArgs {
    /// Recognize every retry of Azure's SDKs by its content, also in protobuf and for events. The gateway may
    /// then also drop an identical message that a client sends on purpose right after a reconnect. Sets
    /// retry_guard_seconds to 10, unless that is higher
    #[arg(
        id = "retry_guard_seconds",
        long = "retry-guard",
        env = "ONCEWIRE_RETRY_GUARD"
    )]
    #[arg(value_parser = BoolishValueParser::new())]
    pub retry_guard: bool,
}

impl RuleArgs {
    fn apply(self, config: &mut Config) {
        if self.retry_guard {
            config.retry_guard_seconds = config
                .retry_guard_seconds
                .max(Some(RETRY_GUARD_FLAG_SECONDS));
        }
    }
}

/// The flags of a gateway that is part of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Cluster (with --store nats)")]
pub struct NodeArgs {
    /// Name of this gateway. The name must be unique in the cluster, and stay the same across restarts
    /// [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub node_name: Option<String>,

    /// The connection to NATS.
    #[command(flatten)]
    pub nats: NatsArgs,

    /// Allow the gateway to start without --nats-monitor-url. The gateway then can't detect a NATS server that
    /// does not sync to disk
    #[arg(long)]
    pub allow_unchecked_sync: bool,

    /// Secret that signs reconnection tokens, with which clients resume their sessions. All gateways must have
    /// the same secret [default: generated, and kept in the gateway's store]
    #[arg(long, value_name = "SECRET", value_parser = parse_secret)]
    pub reconnection_secret: Option<Secret>,

    /// Time over which the gateway gradually disconnects its clients when it shuts down [default: 20 in a
    /// cluster, else 0]
    #[arg(long, value_name = "SECONDS")]
    pub drain_seconds: Option<u64>,
}

impl NodeArgs {
    fn apply(self, config: &mut Config) {
        replace(&mut config.node_name, self.node_name);
        replace(&mut config.reconnection_secret, self.reconnection_secret);
        replace(&mut config.drain_seconds, self.drain_seconds);
        config.allow_unchecked_sync |= self.allow_unchecked_sync;
        self.nats.apply(config);
    }
}

/// The flags for the NATS connection and streams.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct NatsArgs {
    /// URL of a NATS server, such as nats://n1:4222. Repeat the flag or use commas for several
    #[arg(long = "nats-url", value_name = "URL", value_delimiter = ',')]
    pub nats_urls: Vec<String>,

    /// Credentials file for NATS
    #[arg(long, value_name = "FILE")]
    pub nats_credentials: Option<PathBuf>,

    /// User name for NATS
    #[arg(long, value_name = "USER")]
    pub nats_user: Option<String>,

    /// Password for --nats-user. Prefer ONCEWIRE_NATS_PASSWORD, because other users of the machine can see
    /// the command line
    #[arg(long, value_name = "PASSWORD", value_parser = parse_secret)]
    pub nats_password: Option<Secret>,

    /// CA certificate for the NATS servers, in PEM
    #[arg(long, value_name = "FILE")]
    pub nats_tls_ca: Option<PathBuf>,

    /// Client certificate chain for NATS, in PEM
    #[arg(long, value_name = "FILE")]
    pub nats_tls_cert: Option<PathBuf>,

    /// Private key for --nats-tls-cert, in PEM
    #[arg(long, value_name = "FILE")]
    pub nats_tls_key: Option<PathBuf>,

    /// Number of NATS servers that store each stream [default: 3]
    #[arg(long, value_name = "COUNT")]
    pub nats_replicas: Option<u8>,

    /// Prefix of the cluster's NATS subjects and streams [default: ow]
    #[arg(long, value_name = "PREFIX")]
    pub nats_prefix: Option<String>,

    /// Monitoring URL of a NATS server, such as http://n1:8222. The gateway uses the URL to check that the
    /// server syncs to disk. Repeat the flag or use commas for several
    #[arg(long = "nats-monitor-url", value_name = "URL", value_delimiter = ',')]
    pub nats_monitor_urls: Vec<String>,
}

impl NatsArgs {
    fn apply(self, config: &mut Config) {
        replace_list(&mut config.nats_urls, self.nats_urls);
        replace(&mut config.nats_credentials, self.nats_credentials);
        replace(&mut config.nats_user, self.nats_user);
        replace(&mut config.nats_password, self.nats_password);
        replace(&mut config.nats_tls_ca, self.nats_tls_ca);
        replace(&mut config.nats_tls_cert, self.nats_tls_cert);
        replace(&mut config.nats_tls_key, self.nats_tls_key);
        replace(&mut config.nats_replicas, self.nats_replicas);
        replace(&mut config.nats_prefix, self.nats_prefix);
        replace_list(&mut config.nats_monitor_urls, self.nats_monitor_urls);
    }
}

/// Parses a secret, or a reference to one such as `{file:PATH}`.
///
/// This never fails. If a reference cannot be resolved, the returned `Secret` holds the error, and
/// `Secret::problem` returns it.
pub fn parse_secret(text: &str) -> Result<Secret, Infallible> {
    // What `oncewire token` prints ends in a line break, and can be a client's `--connect`.
    Ok(Secret::resolve(text.trim_end_matches(['\r', '\n'])))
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
