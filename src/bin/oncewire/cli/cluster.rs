//! The flags of a cluster.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use oncewire::config::{ClusterOverrides, Config, ConfigError, Overrides, Secret, Store};

use super::parse_secret;

/// The commands about a cluster.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the gateways and the streams, what is wrong, and what to do. Exit code 1 if something is wrong.
    Status(ClusterArgs),
}

/// Which cluster a command is about.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    /// Configuration file of a gateway, to read the NATS settings from
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    config: Option<PathBuf>,

    #[command(flatten)]
    nats: NatsArgs,
}

impl ClusterArgs {
    /// The configuration of a gateway of that cluster.
    ///
    /// # Errors
    /// When it is wrong, or names no NATS server.
    pub fn load_config(&self) -> Result<Config, ConfigError> {
        let overrides =
            Overrides { store: Some(Store::Nats), cluster: self.nats.overrides(), ..Overrides::default() };
        Config::load_for_cluster(self.config.as_deref(), overrides)
    }
}

/// How NATS is reached.
#[derive(Debug, Args)]
pub struct NatsArgs {
    /// A NATS server, such as nats://n1:4222; repeat it, or separate with commas
    #[arg(
        long = "nats-url",
        value_name = "URL",
        env = "ONCEWIRE_NATS_URL",
        hide_env_values = true,
        value_delimiter = ','
    )]
    nats_urls: Vec<String>,

    /// Credentials file to log in to NATS with
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_NATS_CREDENTIALS")]
    nats_credentials: Option<PathBuf>,

    /// User to log in to NATS as
    #[arg(long, value_name = "USER", env = "ONCEWIRE_NATS_USER")]
    nats_user: Option<String>,

    /// That user's password. Other users can see a command line, so prefer the variable
    #[arg(long, value_name = "PASSWORD", env = "ONCEWIRE_NATS_PASSWORD", hide_env_values = true, value_parser = parse_secret)]
    nats_password: Option<Secret>,

    /// CA certificate for the NATS servers, in PEM
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_NATS_TLS_CA")]
    nats_tls_ca: Option<PathBuf>,

    /// How many NATS servers keep each stream [default: 3]
    #[arg(long, value_name = "COUNT", env = "ONCEWIRE_NATS_REPLICAS")]
    nats_replicas: Option<u8>,

    /// Accept --nats-replicas 1. Losing that one server then loses messages
    #[arg(long, env = "ONCEWIRE_ALLOW_SINGLE_REPLICA", value_parser = BoolishValueParser::new())]
    allow_single_replica: bool,

    /// What the cluster's subjects and streams begin with [default: ow]
    #[arg(long, value_name = "PREFIX", env = "ONCEWIRE_NATS_PREFIX")]
    nats_prefix: Option<String>,

    /// Monitoring port of a NATS server, such as http://n1:8222, to check that it syncs; can be repeated
    #[arg(
        long = "nats-monitor-url",
        value_name = "URL",
        env = "ONCEWIRE_NATS_MONITOR_URL",
        value_delimiter = ','
    )]
    nats_monitor_urls: Vec<String>,
}

impl NatsArgs {
    fn overrides(&self) -> ClusterOverrides {
        ClusterOverrides {
            nats_urls: self.nats_urls.clone(),
            nats_credentials: self.nats_credentials.clone(),
            nats_user: self.nats_user.clone(),
            nats_password: self.nats_password.clone(),
            nats_tls_ca: self.nats_tls_ca.clone(),
            nats_replicas: self.nats_replicas,
            allow_single_replica: self.allow_single_replica.then_some(true),
            nats_prefix: self.nats_prefix.clone(),
            nats_monitor_urls: self.nats_monitor_urls.clone(),
            ..ClusterOverrides::default()
        }
    }
}

/// How a gateway takes part in a cluster.
#[derive(Debug, Args)]
#[command(next_help_heading = "Cluster (with --store nats)")]
pub struct NodeArgs {
    /// Name of this gateway. It must be unique, and stay the same after a restart [default: the host's name]
    #[arg(long, value_name = "NAME", env = "ONCEWIRE_NODE_NAME")]
    node_name: Option<String>,

    #[command(flatten)]
    nats: NatsArgs,

    /// Start without --nats-monitor-url. A NATS server that does not sync then goes unnoticed
    #[arg(long, env = "ONCEWIRE_ALLOW_UNCHECKED_SYNC", value_parser = BoolishValueParser::new())]
    allow_unchecked_sync: bool,

    /// Secret for reconnection tokens, the same on all gateways [default: a random one, kept in the store]
    #[arg(long, value_name = "SECRET", env = "ONCEWIRE_RECONNECTION_SECRET", hide_env_values = true, value_parser = parse_secret)]
    reconnection_secret: Option<Secret>,

    /// Over how many seconds a stop sends the clients away [default: 20 in a cluster, else 0]
    #[arg(long, value_name = "SECONDS", env = "ONCEWIRE_DRAIN_SECONDS")]
    drain_seconds: Option<u64>,
}

impl NodeArgs {
    /// What flags and environment set, to be laid over the file.
    pub fn overrides(&self) -> ClusterOverrides {
        ClusterOverrides {
            node_name: self.node_name.clone(),
            allow_unchecked_sync: self.allow_unchecked_sync.then_some(true),
            reconnection_secret: self.reconnection_secret.clone(),
            drain_seconds: self.drain_seconds,
            ..self.nats.overrides()
        }
    }
}
