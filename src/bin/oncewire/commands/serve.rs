//! `oncewire serve`: runs the gateway, configured by flags, the environment and a file.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use clap::{Args, CommandFactory as _};
use oncewire::config::{
    AllowedOrigin, ClusterOverrides, Config, Overrides, Secret, parse_listen_address,
    parse_public_url, variable_advice,
};
use oncewire::gateway::Gateway;
use oncewire::telemetry;
use url::Url;

use super::Cli;
use crate::access::{
    check_development_key, connection_string, endpoint, parse_access_keys, require_access_key,
};
use crate::args::{LoggingArgs, NatsArgs, RuleArgs, StorageArgs, parse_secret};
use crate::failure::{Failure, print, usage_failure};
use crate::process::lifecycle;

/// Arguments of `serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Address and port for plain HTTP; port 0 picks a free port [default: 127.0.0.1:7080, none with TLS]
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_LISTEN", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,

    /// Certificate chain for HTTPS, in PEM. It is reloaded when the file changes
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_TLS_CERT")]
    tls_cert: Option<PathBuf>,

    /// Private key for --tls-cert, in PEM
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_TLS_KEY")]
    tls_key: Option<PathBuf>,

    /// Serve HTTPS with a self-signed certificate, stored in the data directory. Clients must trust it
    #[arg(long, env = "ONCEWIRE_TLS_SELF_SIGNED", value_parser = BoolishValueParser::new())]
    tls_self_signed: bool,

    /// Address and port for HTTPS; port 0 picks a free port [default: 127.0.0.1:8443]
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_TLS_LISTEN", value_parser = parse_listen_address)]
    tls_listen: Option<SocketAddr>,

    /// Address and port of a separate listener for health checks, metrics and the admin page; port 0 picks a
    /// free port [default: none]
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_ADMIN_LISTEN")]
    admin_listen: Option<SocketAddr>,

    /// Key that enables the admin page at --admin-listen, at least 32 bytes. Prefer the variable, because
    /// other users can see the command line
    #[arg(long, value_name = "KEY", env = "ONCEWIRE_ADMIN_KEY", hide_env_values = true, value_parser = parse_secret)]
    admin_key: Option<Secret>,

    /// Access key of at least 32 bytes, or {file:PATH}. Prefer the variable, because other users can see the
    /// command line
    #[arg(long, value_name = "KEY", env = "ONCEWIRE_ACCESS_KEY", hide_env_values = true, value_parser = parse_secret)]
    access_key: Option<Secret>,

    /// Second access key that is also accepted, for key rotation
    #[arg(long = "secondary-key", value_name = "KEY", env = "ONCEWIRE_SECONDARY_KEY", hide_env_values = true, value_parser = parse_secret)]
    secondary_access_key: Option<Secret>,

    #[command(flatten)]
    storage: StorageArgs,

    #[command(flatten)]
    rules: RuleArgs,

    /// URL at which clients reach this gateway. Repeat the flag or use commas for several
    #[arg(
        long = "public-url",
        value_name = "URL",
        env = "ONCEWIRE_PUBLIC_URL",
        value_delimiter = ',',
        value_parser = parse_public_url
    )]
    public_urls: Vec<Url>,

    /// Origin from which browsers may connect, or * for any. Repeat the flag or use commas for several
    /// [default: any origin with a token, only the gateway's own without]
    #[arg(
        long = "allowed-origin",
        value_name = "ORIGIN",
        env = "ONCEWIRE_ALLOWED_ORIGIN",
        value_delimiter = ','
    )]
    allowed_origins: Vec<AllowedOrigin>,

    /// Also serve the demo page at /. Anyone who can reach it gets access tokens for the demo's hubs
    #[arg(long, env = "ONCEWIRE_DEMO", value_parser = BoolishValueParser::new())]
    demo: bool,

    /// Let anyone who can reach the demo page kill this gateway. A process supervisor must restart it
    #[arg(long, requires = "demo")]
    demo_kill: bool,

    /// Report healthy even if some hubs are damaged. Those hubs are not served
    #[arg(long, env = "ONCEWIRE_START_WITH_DAMAGED_HUBS", value_parser = BoolishValueParser::new())]
    start_with_damaged_hubs: bool,

    /// Print the connection string, which contains the access key, even if standard output is not a terminal
    #[arg(long, env = "ONCEWIRE_PRINT_CONNECTION_STRING", value_parser = BoolishValueParser::new())]
    print_connection_string: bool,

    /// Configuration file in TOML
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    pub config: Option<PathBuf>,

    #[command(flatten)]
    logging: LoggingArgs,

    #[command(flatten)]
    node: NodeArgs,
}

impl ServeArgs {
    /// Returns the settings that override the configuration file.
    pub fn overrides(&self) -> Overrides {
        Overrides {
            listen: self.listen,
            admin_listen: self.admin_listen,
            admin_key: self.admin_key.clone(),
            tls_cert: self.tls_cert.clone(),
            tls_key: self.tls_key.clone(),
            tls_self_signed: self.tls_self_signed.then_some(true),
            tls_listen: self.tls_listen,
            access_key: self.access_key.clone(),
            secondary_access_key: self.secondary_access_key.clone(),
            public_urls: self.public_urls.clone(),
            allowed_origins: self.allowed_origins.clone(),
            log: self.logging.filter.clone(),
            demo: self.demo.then_some(true),
            start_with_damaged_hubs: self.start_with_damaged_hubs.then_some(true),
            retry_guard_seconds: self.rules.retry_guard_seconds(),
            message_id_metadata: self.rules.message_id_metadata.clone(),
            cluster: self.node.overrides(),
            ..self.storage.overrides()
        }
    }
}

/// The flags of a gateway that is part of a cluster.
#[derive(Debug, Args)]
#[command(next_help_heading = "Cluster (with --store nats)")]
struct NodeArgs {
    /// Name of this gateway. It must be unique, and stay the same across restarts [default: the host name]
    #[arg(long, value_name = "NAME", env = "ONCEWIRE_NODE_NAME")]
    node_name: Option<String>,

    #[command(flatten)]
    nats: NatsArgs,

    /// Start without --nats-monitor-url. A NATS server that does not sync to disk then goes unnoticed
    #[arg(long, env = "ONCEWIRE_ALLOW_UNCHECKED_SYNC", value_parser = BoolishValueParser::new())]
    allow_unchecked_sync: bool,

    /// Secret for reconnection tokens. It must be the same on all gateways [default: generated and kept in
    /// the store]
    #[arg(long, value_name = "SECRET", env = "ONCEWIRE_RECONNECTION_SECRET", hide_env_values = true, value_parser = parse_secret)]
    reconnection_secret: Option<Secret>,

    /// Period over which clients are disconnected at shutdown [default: 20 in a cluster, else 0]
    #[arg(long, value_name = "SECONDS", env = "ONCEWIRE_DRAIN_SECONDS")]
    drain_seconds: Option<u64>,
}

impl NodeArgs {
    /// Returns the settings that override the configuration file.
    fn overrides(&self) -> ClusterOverrides {
        ClusterOverrides {
            node_name: self.node_name.clone(),
            allow_unchecked_sync: self.allow_unchecked_sync.then_some(true),
            reconnection_secret: self.reconnection_secret.clone(),
            drain_seconds: self.drain_seconds,
            ..self.nats.overrides()
        }
    }
}

/// Loads the configuration, and serves until SIGTERM or SIGINT.
pub fn run(args: &ServeArgs) -> Result<(), Failure> {
    let (config, access_key) = load_config(args.config.as_deref(), args)?;
    telemetry::init(args.logging.format, &config.log).map_err(usage_failure)?;
    for warning in warnings(&config) {
        tracing::warn!("{warning}");
    }
    let reload_source = Some((args.config.as_deref(), args.overrides()));
    // By default, print the key only to a terminal. Output that goes elsewhere, such as to a container log,
    // is usually stored, which would leak the key.
    let shows_key = args.print_connection_string || std::io::stdout().is_terminal();
    let prepare = |gateway: Gateway| gateway.with_supervisor(args.demo_kill);
    lifecycle::run(config, reload_source, prepare, |addresses, config| {
        let endpoint = endpoint(addresses, config)?;
        let ready_line = if shows_key {
            connection_string(&endpoint, &access_key)
        } else {
            format!("ready: {endpoint}")
        };
        print(&ready_line)
    })
}

/// Loads and validates the configuration from `file` and from `args`, which takes precedence. Returns the
/// configuration and its access key.
pub fn load_config(file: Option<&Path>, args: &ServeArgs) -> Result<(Config, Secret), Failure> {
    let config = Config::load(file, args.overrides()).map_err(usage_failure)?;
    let access_key =
        require_access_key(&config, "to try things out without one, use oncewire dev")?.clone();
    parse_access_keys(&access_key, config.secondary_access_key.as_ref())?;
    Ok((check_development_key(config)?, access_key))
}

/// Returns the configuration's warnings, plus one for each environment variable that looks misspelt.
pub fn warnings(config: &Config) -> Vec<String> {
    let mut warnings: Vec<_> = config.warnings().iter().map(ToString::to_string).collect();
    let command = Cli::command();
    let arguments = command
        .get_subcommands()
        .flat_map(clap::Command::get_arguments);
    let known_variables: Vec<&str> = arguments
        .filter_map(|argument| argument.get_env()?.to_str())
        .collect();
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if let Some(suggestion) = variable_advice(&name, &known_variables) {
            warnings.push(format!(
                "the environment variable {name} is unknown: did you mean {suggestion}?"
            ));
        }
    }
    warnings
}
