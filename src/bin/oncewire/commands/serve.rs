//! `oncewire serve`: runs the gateway, configured by flags, the environment and a file.

use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use clap::{Args, CommandFactory as _};
use oncewire::config::{Config, NodeArgs, Overrides, Secret, Variables};
use oncewire::gateway::Gateway;
use oncewire::telemetry;

use super::Cli;
use crate::access::{connection_string, endpoint, parse_access_keys, require_access_key};
use crate::args::LoggingArgs;
use crate::failure::{Failure, print, usage_failure};
use crate::process::lifecycle;

/// Arguments of `serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    #[command(flatten)]
    settings: Overrides,

    /// Let anyone who can reach the demo page kill this gateway. You need a process supervisor that restarts
    /// the gateway
    #[arg(long, requires = "demo")]
    demo_kill: bool,

    /// Print the connection string, which contains the access key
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
            log: self.logging.filter.clone(),
            cluster: self.node.clone(),
            variables: Variables::from_env(),
            ..self.settings.clone()
        }
    }
}

/// Loads the configuration, and serves until SIGTERM or SIGINT.
pub fn run(args: &ServeArgs) -> Result<(), Failure> {
    let (config, access_key) = load_config(args.config.as_deref(), args)?;
    telemetry::init(args.logging.format, &config.log).map_err(usage_failure)?;
    tracing::info!("{}", describe_file(args.config.as_deref()));
    for warning in warnings(&config) {
        tracing::warn!("{warning}");
    }
    let reload_source = Some((args.config.as_deref(), args.overrides()));
    let prepare = |gateway: Gateway| gateway.with_supervisor(args.demo_kill);
    lifecycle::run(config, reload_source, prepare, |addresses, config| {
        let endpoint = endpoint(addresses, config)?;
        // Even a terminal's output may be stored, as in the log of `docker run -t`.
        let ready_line = if args.print_connection_string {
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
    let mut config = Config::load(file, args.overrides()).map_err(usage_failure)?;
    let access_key =
        require_access_key(&config, "to try things out without one, use oncewire dev")?.clone();
    parse_access_keys(&access_key, config.secondary_access_key.as_ref())?;
    config.is_key_public = config.has_development_key();
    Ok((config, access_key))
}

/// Returns a line that says which configuration file was read, if any.
pub fn describe_file(file: Option<&Path>) -> String {
    let Some(file) = file else {
        return "read no configuration file: name one with --config or ONCEWIRE_CONFIG".to_owned();
    };
    let path = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    format!("read the configuration file {}", path.display())
}

/// Returns the configuration's warnings, plus one for each environment variable that looks misspelt.
pub fn warnings(config: &Config) -> Vec<String> {
    let mut warnings: Vec<_> = config.warnings().iter().map(ToString::to_string).collect();
    let command = Cli::command();
    for (name, suggestion) in Variables::from_env().misspellings(&flag_variables(&command)) {
        warnings.push(format!(
            "the environment variable {name} is unknown: did you mean {suggestion}?"
        ));
    }
    warnings
}

/// Returns the environment variables of the flags of `command` and of all its subcommands.
fn flag_variables(command: &clap::Command) -> Vec<&str> {
    let own = command
        .get_arguments()
        .filter_map(|argument| argument.get_env()?.to_str());
    own.chain(command.get_subcommands().flat_map(flag_variables))
        .collect()
}
