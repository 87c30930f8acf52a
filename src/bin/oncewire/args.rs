//! Flags that several commands share.
//!
//! Values that can also come from the configuration file are validated in `oncewire::config`, not here.

use std::path::PathBuf;

use clap::Args;
use oncewire::config::{Config, ConfigError, NatsArgs, Overrides, Store, Variables};
use oncewire::telemetry::LogFormat;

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
    #[arg(id = "log", long, value_name = "FILTER")]
    pub filter: Option<String>,
}

/// The flags with which an administrative command connects to a cluster.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    /// Configuration file of a gateway. The command reads from this file where the gateway stores its data. It
    /// also reads the gateway's environment variables, such as ONCEWIRE_NATS_URLS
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
        let mut overrides = Overrides::from_env();
        overrides.storage.store = Some(Store::Nats);
        overrides.cluster.nats = self.nats.clone();
        Config::load_for_cluster(self.config.as_deref(), overrides)
    }

    /// Returns true if `--nats-prefix` or its environment variable is set.
    pub fn has_prefix(&self) -> bool {
        self.nats.nats_prefix.is_some() || Variables::from_env().name_of("nats_prefix").is_some()
    }
}
