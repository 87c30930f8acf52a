//! `oncewire serve`: runs the gateway, configured by flags, the environment and a file.

use std::io::IsTerminal as _;
use std::path::Path;

use clap::CommandFactory as _;
use oncewire::config::{Config, Secret, variable_advice};

use crate::access::{
    connection_string, endpoint, missing_access_key_error, parse_access_keys, refuse_public_key,
};
use crate::cli::{Cli, ServeArgs};
use crate::failure::{Failure, print, usage_failure};
use crate::process::lifecycle::{self, start_logging};

/// Loads the configuration, checks it, and serves until a signal comes.
pub fn run(arguments: &ServeArgs) -> Result<(), Failure> {
    let (config, access_key) = load_config(arguments.config.as_deref(), arguments)?;
    start_logging(&arguments.log, &config)?;
    for warning in warnings(&config) {
        tracing::warn!("{warning}");
    }
    let reload_source = Some((arguments.config.as_deref(), arguments.overrides()));
    // By default, print the key only to a terminal. Other output, such as a container log, is usually stored.
    let shows_key = arguments.print_connection_string || std::io::stdout().is_terminal();
    lifecycle::run(config, reload_source, arguments.demo_kill, |addresses, config| {
        let endpoint = endpoint(addresses, config)?;
        let ready_line =
            if shows_key { connection_string(&endpoint, &access_key) } else { format!("ready: {endpoint}") };
        print(&ready_line)
    })
}

/// Loads and validates the configuration, and returns it with its access key.
pub fn load_config(file: Option<&Path>, arguments: &ServeArgs) -> Result<(Config, Secret), Failure> {
    let config = Config::load(file, arguments.overrides()).map_err(usage_failure)?;
    let access_key = config
        .access_key
        .clone()
        .ok_or_else(|| missing_access_key_error("to try things out without one, use oncewire dev"))?;
    parse_access_keys(&access_key, config.secondary_access_key.as_ref())?;
    let config = refuse_public_key(config)?;
    Ok((config, access_key))
}

/// Returns the configuration's warnings, plus one for each environment variable that looks misspelt.
pub fn warnings(config: &Config) -> Vec<String> {
    let mut warnings: Vec<_> = config.warnings().iter().map(ToString::to_string).collect();
    let command = Cli::command();
    let arguments = command.get_subcommands().flat_map(clap::Command::get_arguments);
    let known_variables: Vec<&str> = arguments.filter_map(|argument| argument.get_env()?.to_str()).collect();
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if let Some(suggestion) = variable_advice(&name, &known_variables) {
            warnings.push(format!("the environment variable {name} is unknown: did you mean {suggestion}?"));
        }
    }
    warnings
}
