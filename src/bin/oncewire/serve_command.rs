//! `oncewire serve`: runs the gateway, configured by flags, the environment and a file.

use std::io::IsTerminal as _;
use std::path::Path;

use clap::CommandFactory as _;
use oncewire::config::{Config, Secret, variable_advice};

use crate::access::{access_keys, connection_string, endpoint, no_access_key, refuse_public_key};
use crate::cli::{Cli, Serve};
use crate::failure::{Failure, print, usage};
use crate::running::{self, start_logging};

/// Loads the configuration, checks it, and serves until a signal comes.
pub fn run(arguments: &Serve) -> Result<(), Failure> {
    let (config, access_key) = load(arguments.config.as_deref(), arguments)?;
    start_logging(&arguments.log, &config)?;
    for warning in warnings(&config) {
        tracing::warn!("{warning}");
    }
    let file = Some((arguments.config.as_deref(), arguments.overrides()));
    // By default, print the key only to a terminal. Other output, such as a container log, is usually stored.
    let shows_key = arguments.print_connection_string || std::io::stdout().is_terminal();
    running::run(config, file, arguments.demo_kill, |addresses, config| {
        let endpoint = endpoint(addresses, config)?;
        let ready =
            if shows_key { connection_string(&endpoint, &access_key) } else { format!("ready: {endpoint}") };
        print(&ready)
    })
}

/// Loads and validates the configuration, and returns it with its access key.
pub fn load(file: Option<&Path>, arguments: &Serve) -> Result<(Config, Secret), Failure> {
    let config = Config::load(file, arguments.overrides()).map_err(usage)?;
    let access_key = config
        .access_key
        .clone()
        .ok_or_else(|| no_access_key("to try things out without one, use oncewire dev"))?;
    access_keys(&access_key, config.secondary_access_key.as_ref())?;
    let config = refuse_public_key(config)?;
    Ok((config, access_key))
}

/// Returns the configuration's warnings, plus one for each environment variable that looks misspelt.
pub fn warnings(config: &Config) -> Vec<String> {
    let mut warnings: Vec<_> = config.warnings().iter().map(ToString::to_string).collect();
    let command = Cli::command();
    let arguments = command.get_subcommands().flat_map(clap::Command::get_arguments);
    let known: Vec<&str> = arguments.filter_map(|argument| argument.get_env()?.to_str()).collect();
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if let Some(meant) = variable_advice(&name, &known) {
            warnings.push(format!("the environment variable {name} is unknown: did you mean {meant}?"));
        }
    }
    warnings
}
