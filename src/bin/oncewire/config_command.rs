//! `oncewire config`: checks and shows the configuration that `serve` would use.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use clap::parser::ValueSource;
use oncewire::config::{Config, Settings, Store};
use oncewire::gateway::{Gateway, Storage};
use oncewire::store::MemoryStore;
use oncewire::telemetry::LogFilter;
use oncewire::traces;

use crate::cli::{AsServed, Cli, Configuration};
use crate::failure::{Failure, print, runtime_failure, usage};
use crate::serve_command;

/// The sample configuration. `docs/reference/generate.mjs` generates it from the keys' doc comments.
const SAMPLE: &str = include_str!("sample.toml");

/// Runs a `config` subcommand.
pub fn run(command: &Configuration) -> Result<(), Failure> {
    match command {
        Configuration::Check(arguments) => check(arguments),
        Configuration::Show(arguments) => show(arguments),
        Configuration::Sample => print(SAMPLE.trim_end()),
    }
}

fn check(arguments: &AsServed) -> Result<(), Failure> {
    let (config, _) = serve_command::load(arguments.file(), &arguments.serve)?;
    LogFilter::parse(&config.log).map_err(usage)?;
    for (key, path) in [("nats_credentials", &config.nats_credentials), ("nats_tls_ca", &config.nats_tls_ca)]
    {
        let Some(path) = path.as_ref().filter(|_| config.store == Store::Nats) else { continue };
        File::open(path)
            .map_err(|error| Failure::Usage(format!("{key}: can't read {}: {error}", path.display())))?;
    }
    let warnings = serve_command::warnings(&config);
    // Build a gateway without serving, so that the same files are read as at a real start.
    let runtime = crate::runtime::on_this_thread().map_err(runtime_failure)?;
    let _inside = runtime.enter();
    traces::check(&config).map_err(usage)?;
    Gateway::new(Config { store: Store::Memory, ..config }, Storage::new(Arc::new(MemoryStore::default())))
        .map_err(usage)?;
    for warning in warnings {
        print(&format!("warning: {warning}"))?;
    }
    print("the configuration is valid")
}

fn show(arguments: &AsServed) -> Result<(), Failure> {
    let text = arguments.file().map(Config::read_file).transpose().map_err(usage)?.unwrap_or_default();
    let config = Config::from_toml(&text, arguments.serve.overrides()).map_err(usage)?;
    let settings = config.with_derived_defaults().settings().map_err(usage)?;
    let (in_file, overridden) = (Settings::keys_in(&text), sources_of_flags());
    let mut shown: Vec<_> = settings.shown().collect();
    shown.sort_by_key(|(key, _)| key.starts_with("hubs."));
    for (key, value) in shown {
        let source = match overridden.get(key) {
            Some(source) => source,
            None if in_file.contains(key) => "file",
            None => "default",
        };
        match value {
            Some(value) => print(&format!("{:<59} # {source}", format!("{key} = {value}")))?,
            // A hub inherits unset keys from the general settings.
            None if key.starts_with("hubs.") => {}
            None => print(&format!("# {key} is not set"))?,
        }
    }
    Ok(())
}

/// Maps each overridden key to the flag or variable that sets it. Argument ids equal the key names.
fn sources_of_flags() -> BTreeMap<String, String> {
    let mut root = Cli::definition();
    let all = root.get_matches_mut();
    let (mut command, mut matches) = (&root, &all);
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        (command, matches) = (subcommand, inner);
    }
    let source = |argument: &clap::Arg| {
        let key = argument.get_id().as_str();
        // A boolean flag that is off does not override the file.
        if matches!(matches.try_get_one::<bool>(key), Ok(Some(false))) {
            return None;
        }
        let source = match matches.value_source(key)? {
            ValueSource::CommandLine => format!("flag --{}", argument.get_long()?),
            ValueSource::EnvVariable => format!("variable {}", argument.get_env()?.display()),
            _ => return None,
        };
        Some((key.to_owned(), source))
    };
    command.get_arguments().filter_map(source).collect()
}
