//! `oncewire config`: checks and shows the configuration that `serve` would use.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::parser::ValueSource;
use clap::{Args, Subcommand};
use oncewire::config::{Config, FlatConfig, Store, Variables};
use oncewire::gateway::{Gateway, Storage, nats_settings};
use oncewire::store::MemoryStore;
use oncewire::telemetry::LogFilter;
use oncewire::{pem, traces};

use super::Cli;
use super::serve::{self, ServeArgs};
use crate::failure::{Failure, print, usage_failure};
use crate::process::block_on;

/// The subcommands of `config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check the configuration, its secrets and its certificates, as the gateway does at startup. The exit code
    /// is 2 if the configuration is invalid.
    Check(ConfigArgs),
    /// Print every setting with its value, and where that value comes from. Secrets are masked.
    Show(ConfigArgs),
    /// Print a configuration file with the ten keys that most deployments set.
    Sample {
        /// Print and explain every key
        #[arg(long)]
        all: bool,
    },
    /// Print the JSON Schema of the configuration file, for editors.
    Schema,
}

/// Arguments of `config check` and `config show`: those of `serve`, plus a positional file.
#[derive(Debug, Args)]
#[command(
    mut_args(|argument| if argument.is_positional() { argument } else { argument.hide(true) }),
    after_help = "This command accepts all flags and environment variables of `oncewire serve`. It opens no port and no \
                  store, so it is safe to use while a gateway is running."
)]
pub struct ConfigArgs {
    /// Configuration file in TOML [default: --config or ONCEWIRE_CONFIG]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,

    #[command(flatten)]
    serve: Box<ServeArgs>,
}

impl ConfigArgs {
    /// Returns the path of the configuration file, if one was given.
    fn file(&self) -> Option<&Path> {
        self.file.as_deref().or(self.serve.config.as_deref())
    }
}

/// Runs a `config` subcommand.
pub fn run(command: &ConfigCommand) -> Result<(), Failure> {
    match command {
        ConfigCommand::Check(args) => block_on(check(args)),
        ConfigCommand::Show(args) => show(args),
        ConfigCommand::Sample { all: false } => print(Config::sample().trim_end()),
        ConfigCommand::Sample { all: true } => print(Config::full_sample().trim_end()),
        ConfigCommand::Schema => print(&format!("{:#}", Config::schema())),
    }
}

/// Validates the configuration. This is async because building a gateway needs a runtime.
async fn check(args: &ConfigArgs) -> Result<(), Failure> {
    let (config, _) = serve::load_config(args.file(), &args.serve)?;
    LogFilter::parse(&config.log).map_err(usage_failure)?;
    if config.store == Store::Nats {
        if let Some(path) = &config.nats_credentials {
            pem::read(path)
                .map_err(|error| Failure::Usage(format!("nats_credentials: {error}")))?;
        }
        nats_settings(&config)
            .check_tls_files()
            .map_err(usage_failure)?;
    }
    let mut warnings = serve::warnings(&config);
    // Check the trace settings, and build a gateway without starting it. This reads the files that a real
    // start reads, such as certificates. The gateway gets a memory store, so that the configured store is not
    // opened.
    traces::check(&config).map_err(usage_failure)?;
    let storage = Storage::new(Arc::new(MemoryStore::default()));
    let gateway = Gateway::new(
        Config {
            store: Store::Memory,
            ..config
        },
        storage,
    )
    .map_err(usage_failure)?;
    warnings.extend(gateway.certificate_warning());
    for warning in warnings {
        print(&format!("warning: {warning}"))?;
    }
    print(&serve::describe_file(args.file()))?;
    match args.file() {
        Some(_) => print("the configuration is valid"),
        None => print("the flags and environment variables are valid"),
    }
}

/// Prints each setting with its value and its source: a flag, a variable, the file or the default.
fn show(args: &ConfigArgs) -> Result<(), Failure> {
    let text = args
        .file()
        .map(Config::read_file)
        .transpose()
        .map_err(usage_failure)?
        .unwrap_or_default();
    let config = Config::from_toml(&text, args.serve.overrides()).map_err(usage_failure)?;
    let settings = config
        .with_derived_defaults()
        .flatten()
        .map_err(usage_failure)?;
    let file_keys = FlatConfig::keys_in(&text);
    let override_sources_by_key = override_sources();
    let variables = Variables::from_env();
    let mut entries: Vec<_> = settings.display_entries().collect();
    entries.sort_by_key(|(key, _)| key.starts_with("hubs."));
    for (key, value) in entries {
        let source = match (override_sources_by_key.get(key), variables.name_of(key)) {
            (Some(source), _) => source.clone(),
            (None, Some(name)) => format!("variable {name}"),
            (None, None) if file_keys.contains(key) => "file".to_owned(),
            (None, None) => "default".to_owned(),
        };
        match value {
            Some(value) => print(&format!("{:<59} # {source}", format!("{key} = {value}")))?,
            // Skip a hub's unset keys. The hub uses the top-level values, which have been printed already.
            None if key.starts_with("hubs.") => {}
            None => print(&format!("# {key} is not set"))?,
        }
    }
    Ok(())
}

/// Parses this process's command line again, and maps each configuration key that a flag or a flag's own
/// variable sets to a description of that source, such as `flag --listen`. This relies on each clap argument
/// having the name of its configuration key as its id.
fn override_sources() -> BTreeMap<String, String> {
    let mut root = Cli::definition();
    let root_matches = root.get_matches_mut();
    let mut command = &root;
    let mut matches = &root_matches;
    while let Some((name, subcommand_matches)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        command = subcommand;
        matches = subcommand_matches;
    }
    let key_and_source = |argument: &clap::Arg| {
        let key = argument.get_id().as_str();
        // A boolean flag that is off does not override the file.
        if matches!(matches.try_get_one::<bool>(key), Ok(Some(false))) {
            return None;
        }
        // The hidden `--default-*` flags, which a container image sets through variables, override nothing.
        // They only change the defaults of other keys.
        if key.starts_with("default_") {
            return None;
        }
        let source = match matches.value_source(key)? {
            ValueSource::CommandLine => format!("flag --{}", argument.get_long()?),
            ValueSource::EnvVariable => format!("variable {}", argument.get_env()?.display()),
            _ => return None,
        };
        Some((key.to_owned(), source))
    };
    command.get_arguments().filter_map(key_and_source).collect()
}
