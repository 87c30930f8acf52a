//! Flags and value parsers that several commands share.
//!
//! Values that can also come from the configuration file are validated in `oncewire::config`, not here.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::BoolishValueParser;
use oncewire::config::{
    ClusterOverrides, Config, ConfigError, Defaults, Durability, Overrides,
    RETRY_GUARD_FLAG_SECONDS, Secret, Store, parse_listen_address,
};
use oncewire::telemetry::LogFormat;

/// The environment variables with which a container image changes the defaults of some settings. Every
/// command that reads those settings includes these hidden flags.
#[derive(Debug, Args)]
pub struct DefaultArgs {
    /// Address and port for plain HTTP if nothing else sets one and TLS is off
    #[arg(long, env = "ONCEWIRE_DEFAULT_LISTEN", value_parser = parse_listen_address, hide = true)]
    default_listen: Option<SocketAddr>,

    /// Address and port for HTTPS if nothing else sets one
    #[arg(long, env = "ONCEWIRE_DEFAULT_TLS_LISTEN", value_parser = parse_listen_address, hide = true)]
    default_tls_listen: Option<SocketAddr>,

    /// Address and port of the admin listener if nothing else sets one
    #[arg(long, env = "ONCEWIRE_DEFAULT_ADMIN_LISTEN", value_parser = parse_listen_address, hide = true)]
    default_admin_listen: Option<SocketAddr>,

    /// Directory of the disk store if nothing else sets one
    #[arg(long, env = "ONCEWIRE_DEFAULT_DATA_DIR", hide = true)]
    default_data_dir: Option<PathBuf>,
}

impl DefaultArgs {
    /// Returns the defaults. Each applies only if its setting gets no value from its ordinary flag or
    /// environment variable, or from the configuration file.
    pub fn defaults(&self) -> Defaults {
        Defaults {
            listen: self.default_listen,
            tls_listen: self.default_tls_listen,
            admin_listen: self.default_admin_listen,
            data_dir: self.default_data_dir.clone(),
        }
    }
}

/// The flags that select and configure the store.
#[derive(Debug, Args)]
pub struct StorageArgs {
    /// Storage for sessions and messages [default: disk]
    #[arg(long, value_enum, value_name = "STORE", env = "ONCEWIRE_STORE")]
    store: Option<Store>,

    /// Directory of the disk store, created if needed [default: ./data]
    #[arg(long, value_name = "DIR", env = "ONCEWIRE_DATA_DIR")]
    data_dir: Option<PathBuf>,

    /// How durable a message must be before it is acknowledged, with the disk store [default: sync]
    #[arg(long, value_enum, value_name = "LEVEL", env = "ONCEWIRE_DURABILITY")]
    durability: Option<Durability>,

    #[command(flatten)]
    defaults: DefaultArgs,
}

impl StorageArgs {
    /// Returns the settings that override the configuration file.
    pub fn overrides(&self) -> Overrides {
        Overrides {
            store: self.store,
            data_dir: self.data_dir.clone(),
            durability: self.durability,
            defaults: self.defaults.defaults(),
            ..Overrides::default()
        }
    }
}

/// The flags that set the rules of all hubs.
#[derive(Debug, Args)]
pub struct RuleArgs {
    /// Publish a message only once if an SDK sends it again after a lost ack. An identical message that is
    /// sent on purpose right after a reconnect can be dropped. Sets retry_guard_seconds to 10
    #[arg(
        id = "retry_guard_seconds",
        long = "retry-guard",
        env = "ONCEWIRE_RETRY_GUARD"
    )]
    #[arg(value_parser = BoolishValueParser::new())]
    retry_guard: bool,
    /// Publish a message only once for each value of this metadata key, such as message-id
    #[arg(long, env = "ONCEWIRE_MESSAGE_ID_METADATA", value_name = "KEY")]
    pub message_id_metadata: Option<String>,
}

impl RuleArgs {
    /// Returns the value that `--retry-guard` gives the configuration's top-level `retry_guard_seconds`, or
    /// `None` without that flag.
    pub fn retry_guard_seconds(&self) -> Option<u32> {
        self.retry_guard.then_some(RETRY_GUARD_FLAG_SECONDS)
    }
}

/// The flags that configure logging.
#[derive(Debug, Args)]
pub struct LoggingArgs {
    /// Format of the log on standard error
    #[arg(
        long = "log-format",
        value_enum,
        value_name = "FORMAT",
        env = "ONCEWIRE_LOG_FORMAT",
        default_value = "text"
    )]
    pub format: LogFormat,

    /// Log level, or a filter such as info,oncewire::edge=debug [default: info]
    #[arg(id = "log", long, value_name = "FILTER", env = "ONCEWIRE_LOG")]
    pub filter: Option<String>,
}

/// The flags with which an administrative command connects to a cluster.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    /// Configuration file of a gateway, to read the settings of its store from
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    pub config: Option<PathBuf>,

    #[command(flatten)]
    nats: NatsArgs,
}

impl ClusterArgs {
    /// Loads the configuration that a gateway of this cluster would use.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or names no NATS server.
    pub fn load_config(&self) -> Result<Config, ConfigError> {
        let overrides = Overrides {
            store: Some(Store::Nats),
            cluster: self.nats.overrides(),
            ..Overrides::default()
        };
        Config::load_for_cluster(self.config.as_deref(), overrides)
    }

    /// Returns true if `--nats-prefix` or its environment variable is set.
    pub fn has_prefix(&self) -> bool {
        self.nats.nats_prefix.is_some()
    }
}

/// The flags for the NATS connection and streams.
#[derive(Debug, Args)]
pub struct NatsArgs {
    /// URL of a NATS server, such as nats://n1:4222. Repeat the flag or use commas for several
    #[arg(
        long = "nats-url",
        value_name = "URL",
        env = "ONCEWIRE_NATS_URL",
        hide_env_values = true,
        value_delimiter = ','
    )]
    nats_urls: Vec<String>,

    /// Credentials file for NATS
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_NATS_CREDENTIALS")]
    nats_credentials: Option<PathBuf>,

    /// User name for NATS
    #[arg(long, value_name = "USER", env = "ONCEWIRE_NATS_USER")]
    nats_user: Option<String>,

    /// Password for --nats-user. Prefer the variable, because other users can see the command line
    #[arg(long, value_name = "PASSWORD", env = "ONCEWIRE_NATS_PASSWORD", hide_env_values = true, value_parser = parse_secret)]
    nats_password: Option<Secret>,

    /// CA certificate for the NATS servers, in PEM
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_NATS_TLS_CA")]
    nats_tls_ca: Option<PathBuf>,

    /// Client certificate chain for NATS, in PEM
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_NATS_TLS_CERT")]
    nats_tls_cert: Option<PathBuf>,

    /// Private key for --nats-tls-cert, in PEM
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_NATS_TLS_KEY")]
    nats_tls_key: Option<PathBuf>,

    /// Number of NATS servers that store each stream [default: 3]
    #[arg(long, value_name = "COUNT", env = "ONCEWIRE_NATS_REPLICAS")]
    nats_replicas: Option<u8>,

    /// Prefix of the cluster's NATS subjects and streams [default: ow]
    #[arg(long, value_name = "PREFIX", env = "ONCEWIRE_NATS_PREFIX")]
    nats_prefix: Option<String>,

    /// Monitoring URL of a NATS server, such as http://n1:8222, used to check that it syncs to disk; can be
    /// repeated
    #[arg(
        long = "nats-monitor-url",
        value_name = "URL",
        env = "ONCEWIRE_NATS_MONITOR_URL",
        value_delimiter = ','
    )]
    nats_monitor_urls: Vec<String>,
}

impl NatsArgs {
    /// Returns the settings that override the configuration file.
    pub fn overrides(&self) -> ClusterOverrides {
        ClusterOverrides {
            nats_urls: self.nats_urls.clone(),
            nats_credentials: self.nats_credentials.clone(),
            nats_user: self.nats_user.clone(),
            nats_password: self.nats_password.clone(),
            nats_tls_ca: self.nats_tls_ca.clone(),
            nats_tls_cert: self.nats_tls_cert.clone(),
            nats_tls_key: self.nats_tls_key.clone(),
            nats_replicas: self.nats_replicas,
            nats_prefix: self.nats_prefix.clone(),
            nats_monitor_urls: self.nats_monitor_urls.clone(),
            ..ClusterOverrides::default()
        }
    }
}

/// Parses a secret, or a reference to one such as `{file:PATH}`.
///
/// This never fails. If a reference cannot be resolved, the returned `Secret` holds the error, and
/// `Secret::problem` returns it.
pub fn parse_secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::resolve(text))
}
