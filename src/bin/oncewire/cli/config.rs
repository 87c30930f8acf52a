//! The arguments of `oncewire config`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::ServeArgs;

/// The commands about the configuration.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check the configuration, its secrets and its certificates as a start does. Exit code 2 if something is wrong.
    Check(ConfigArgs),
    /// Print every setting with its value and its source. Secrets are masked.
    Show(ConfigArgs),
    /// Print a configuration file that explains every key.
    Sample,
}

/// The configuration that `serve` would have.
#[derive(Debug, Args)]
#[command(
    mut_args(|argument| if argument.is_positional() { argument } else { argument.hide(true) }),
    after_help = "It also takes all flags and environment variables of `oncewire serve`. It opens no port and no store, so it \
                  is safe beside a running gateway."
)]
pub struct ConfigArgs {
    /// Configuration file in TOML [default: that of --config or ONCEWIRE_CONFIG]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,

    /// What is laid over the file.
    #[command(flatten)]
    pub serve: Box<ServeArgs>,
}

impl ConfigArgs {
    /// The configuration file, if there is one.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref().or(self.serve.config.as_deref())
    }
}
