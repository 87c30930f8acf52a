//! The command line. Each subcommand, except `completions` and `man`, has a module with its
//! arguments and a `run` function. `send` and `listen` are in `client`.
//!
//! To add a subcommand, add its module, a variant of [`Command`], and an arm in [`run`]. The doc comments of
//! the argument types are the `--help` texts.

mod about;
mod admin_client;
mod client;
mod cluster;
mod config;
mod dev;
mod empty;
mod fixture;
mod health;
mod log;
mod rest_client;
mod revoke;
mod rules;
mod serve;
mod subscription;
mod table;
mod token;

use std::any::TypeId;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::builder::{PathBufValueParser, TypedValueParser as _};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, CommandFactory, FromArgMatches, Parser, Subcommand};
use oncewire::config::{Variables, check_path, has_credentials, mask_value};

use crate::failure::{Failure, print};
use client::{listen, send};

/// Parses the command line and runs the subcommand.
pub fn run() -> Result<(), Failure> {
    if std::env::args_os().len() == 1 {
        let _ = writeln!(std::io::stderr(), "{}", about::FIRST_STEPS);
        return Err(Failure::ExitCode(2));
    }
    match Cli::parse_or_exit().command {
        Command::Dev(args) => dev::run(&args),
        Command::Serve(args) => serve::run(&args),
        Command::Fixture(args) => fixture::run(&args),
        Command::Send(args) => send::run(&args),
        Command::Listen(args) => listen::run(&args),
        Command::Token(args) => token::run(&args),
        Command::Revoke(args) => revoke::run(&args),
        Command::Empty(args) => empty::run(&args),
        Command::Subscription(command) => subscription::run(&command),
        Command::Config(command) => config::run(&command),
        Command::Rules(command) => rules::run(&command),
        Command::Health(args) => health::run(&args),
        Command::Log(command) => log::run(&command),
        Command::Cluster(command) => cluster::run(&command),
        Command::Completions { shell } => print_completions(shell),
        Command::Man { directory } => write_man_pages(&directory),
    }
}

/// A self-hosted publish/subscribe gateway that speaks the Azure Web PubSub protocols, with exactly-once
/// sessions.
#[derive(Debug, Parser)]
#[command(name = "oncewire", version, long_version = about::LONG_VERSION.as_str(), after_help = about::EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// The subcommands. Their doc comments are the help texts.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run a gateway for development, with a demo page and no setup.
    #[command(after_help = dev::NOTES)]
    Dev(dev::DevArgs),
    /// Run a gateway for production, until SIGTERM or SIGINT.
    #[command(after_help = "When the gateway is ready, it prints its endpoint.\n\n\
                      Each top-level setting with a plain value or a list is also an environment\n\
                      variable: ONCEWIRE_ and its name in capitals, such as ONCEWIRE_DATA_DIR.\n\
                      Flags override environment variables, which override the configuration file.")]
    Serve(Box<serve::ServeArgs>),
    /// Run a gateway for one test. The Python and npm packages call this.
    #[command(hide = true)]
    Fixture(fixture::FixtureArgs),
    /// Send messages to a group.
    Send(send::SendArgs),
    /// Join groups and print their messages.
    Listen(listen::ListenArgs),
    /// Print a client URL with an access token.
    #[command(after_help = token::EXAMPLES)]
    Token(token::TokenArgs),
    /// Revoke a user's access tokens.
    #[command(after_help = revoke::NOTES)]
    Revoke(revoke::RevokeArgs),
    /// Empty a hub: end its sessions and streams, and delete its job queues and messages.
    #[command(after_help = empty::NOTES)]
    Empty(empty::EmptyArgs),
    /// Manage job queues (subscriptions), and list, replay or purge their messages.
    #[command(subcommand, after_help = subscription::EXAMPLES)]
    Subscription(Box<subscription::SubscriptionCommand>),
    /// Check or show the configuration, or print a sample.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Confirm a change of settings that deletes stored data (hub rules).
    #[command(subcommand)]
    Rules(Box<rules::RulesCommand>),
    /// Check whether a gateway is ready. The exit code is 0 if it is, and 1 if not.
    Health(health::HealthArgs),
    /// Back up, restore, inspect, verify, audit, repair or remove stored hubs.
    #[command(subcommand)]
    Log(Box<log::LogCommand>),
    /// Inspect a cluster of gateways through NATS.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Print a completion script for a shell.
    #[command(after_help = "Example, for ~/.bashrc:\n  source <(oncewire completions bash)")]
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write the man pages into a directory.
    #[command(after_help = "Example:\n  oncewire man ~/.local/share/man/man1")]
    Man {
        /// Output directory, created if needed
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

impl Cli {
    /// Parses the command line and the environment. Prints a message and exits on a usage error, `--help` or
    /// `--version`.
    fn parse_or_exit() -> Self {
        let matches = Self::definition()
            .try_get_matches()
            .unwrap_or_else(|error| exit_without_secrets(&error));
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }

    /// Returns the command definition, adjusted so that it checks paths, ignores empty environment variables, and
    /// leaves the values of variables that hold credentials out of `--help`.
    fn definition() -> clap::Command {
        sanitize_args(Self::command())
    }
}

/// Like [`clap::Error::exit`], but masks the argument that the error quotes, because it may be a secret. An
/// argument that looks like a misspelt flag, subcommand or choice is not masked. If a variable has the
/// rejected value, the message names that variable, because clap names only the flag.
fn exit_without_secrets(error: &clap::Error) -> ! {
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    let Some(ContextValue::String(rejected)) = error.get(context) else {
        error.exit()
    };
    let is_name_byte = |byte: u8| byte.is_ascii_lowercase() || byte == b'-';
    let is_misspelled_name = match context {
        ContextKind::InvalidArg => rejected.starts_with('-') && !has_credentials(rejected),
        ContextKind::InvalidSubcommand => rejected.bytes().all(is_name_byte),
        _ => error.get(ContextKind::SuggestedValue).is_some() && rejected.bytes().all(is_name_byte),
    };
    let variables = Variables::from_env();
    let is_typed = std::env::args_os().any(|argument| argument == rejected.as_str());
    let variable = variables.name_with_value(rejected).filter(|_| !is_typed);
    if is_misspelled_name && variable.is_none() {
        error.exit();
    }
    // Render without colours, because `mask_value` looks for the value in quotes, and escape codes would come
    // between the quotes and the value.
    let mut message = mask_value(&error.render().to_string(), rejected);
    if let Some(name) = variable {
        message = format!("{name}: {message}");
    }
    let _ = std::io::stderr().write_all(message.as_bytes());
    std::process::exit(error.exit_code())
}

/// Applies [`sanitize_env_arg`] and [`check_path_arg`] to every argument of every subcommand.
fn sanitize_args(command: clap::Command) -> clap::Command {
    command
        .mut_args(|argument| check_path_arg(sanitize_env_arg(argument)))
        .mut_subcommands(sanitize_args)
}

/// Makes an argument of the type `PathBuf` refuse the paths that [`check_path`] refuses.
fn check_path_arg(argument: Arg) -> Arg {
    if argument.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
        return argument;
    }
    argument
        .value_parser(PathBufValueParser::new().try_map(|path| check_path(&path).map(|()| path)))
}

/// Treats an empty environment variable as unset, because Docker Compose files pass undefined variables as
/// empty ones. Hides a variable's value from `--help` if it appears to contain credentials.
fn sanitize_env_arg(argument: Arg) -> Arg {
    let Some(value) = argument.get_env().and_then(std::env::var_os) else {
        return argument;
    };
    if value.is_empty() {
        return argument.env(None);
    }
    if has_credentials(&value.to_string_lossy()) {
        return argument.hide_env_values(true);
    }
    argument
}

fn print_completions(shell: clap_complete::Shell) -> Result<(), Failure> {
    // Buffer the script, because `clap_complete` panics when writing to a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "oncewire", &mut script);
    print(String::from_utf8_lossy(&script).trim_end())
}

/// Writes one man page per command into `directory`, which is created if needed.
fn write_man_pages(directory: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command().long_version(None), directory))
        .with_context(|| format!("can't write man pages to {}", directory.display()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definitions_are_consistent() {
        Cli::command().debug_assert();
    }
}
