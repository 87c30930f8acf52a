//! `oncewire dev`: runs a gateway on loopback with a publicly known key, and restarts it if it is killed.

mod greeting;
mod supervisor;

use std::fs::{self, DirBuilder};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use oncewire::config::{
    Config, ConfigWarning, DEVELOPMENT_KEY, DevMode, FlatConfig, Overrides, RuleArgs, Secret,
    StorageArgs, Store, Variables, parse_listen_address,
};
use oncewire::gateway::Gateway;
use oncewire::store::check_directory_version;
use oncewire::telemetry;
use tokio::process::Command;

use super::serve::describe_file;
use crate::args::LoggingArgs;
use crate::failure::{Failure, print, usage_failure};
use crate::process::lifecycle;
use crate::process::supervised::{self, SupervisorSocket};

/// The data directory of `dev`, unless the user gives one. The other commands' default, `data`, is often a folder of
/// the project in which `dev` runs.
pub const DATA_DIRECTORY: &str = ".oncewire";

/// The last section of `dev --help`.
pub const NOTES: &str = "\
The development key is public, so this gateway listens on loopback only.

Unless you give a data directory, the data is in ./.oncewire, which Git ignores. To look at it,
stop the gateway and run `oncewire log inspect --data-dir .oncewire`.

Without --config, all groups of every hub have history and presence. With it, the hubs have the
file's rules, and its access_key, admin_key, public_urls, allowed_origins, trusted_proxies and
client_address_from are ignored.

The environment variables of `serve` apply too, except those of these six settings.

As with `serve`, a hub keeps its earlier rules if the new ones would delete data. To change them
anyway, run `oncewire rules apply`.";

/// Arguments of `dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Configuration file in TOML, as for `serve`. The gateway reloads the file when it changes
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    config: Option<PathBuf>,

    /// Loopback address and port to listen on; port 0 picks a free port [default: 127.0.0.1:7080]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,

    /// Also serve HTTPS, with a self-signed certificate that is stored in the data directory. Your clients must
    /// trust this certificate
    #[arg(long, visible_alias = "tls")]
    tls_self_signed: bool,

    /// Loopback address and port for HTTPS; port 0 picks a free port [default: 127.0.0.1:8443]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
    tls_listen: Option<SocketAddr>,

    /// Loopback address and port of the admin dashboard [default: 127.0.0.1:7081, or a free port if you change
    /// --listen]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
    admin_listen: Option<SocketAddr>,

    #[command(flatten)]
    storage: StorageArgs,

    #[command(flatten)]
    rules: RuleArgs,

    #[command(flatten)]
    logging: LoggingArgs,

    /// Run the gateway itself. The supervisor passes this flag to its child process
    #[arg(long, hide = true)]
    supervised: bool,

    /// An address that the previous child process listened on. NAME is http, https or admin
    #[arg(
        long = "previous-listener",
        hide = true,
        value_name = "NAME=ADDRESS:PORT"
    )]
    previous_listeners: Vec<String>,
}

/// Runs the supervisor or, in the child process that it starts with `--supervised`, the gateway.
pub fn run(args: &DevArgs) -> Result<(), Failure> {
    // The supervisor builds the configuration too, so that invalid flags fail before it starts a child.
    let overrides = build_overrides(args)?;
    let config = load_config(args.config.as_deref(), &overrides)?;
    if args.supervised {
        return run_gateway(config, overrides, args);
    }
    check_data_directory(&config)?;
    let program = supervised::program()?;
    let build_command = |addresses: &[String]| {
        let mut command = Command::new(&program);
        command.args(std::env::args_os().skip(1));
        command.arg("--supervised");
        for address in addresses {
            command.args(["--previous-listener", address]);
        }
        command
    };
    match supervisor::supervise(build_command)? {
        0 => Ok(()),
        code => Err(Failure::ExitCode(code)),
    }
}

/// Returns the settings that override the file. After a restart, they include the previous child's ports.
fn build_overrides(args: &DevArgs) -> Result<Overrides, Failure> {
    let given = Overrides {
        listen: args.listen,
        tls_listen: args.tls_listen,
        ..Overrides::from_env()
    };
    let given = Config::load_for_lookup(None, given).map_err(usage_failure)?;
    let addresses = [given.listen, Some(given.tls_listen), args.admin_listen];
    if addresses
        .iter()
        .flatten()
        .any(|address| !address.ip().is_loopback())
    {
        return Err(usage_failure(
            "dev listens on loopback only, because its key is public; use serve",
        ));
    }
    let mut overrides = Overrides {
        listen: args.listen,
        tls_self_signed: args.tls_self_signed,
        tls_listen: args.tls_listen,
        admin_listen: args.admin_listen,
        access_key: Some(Secret::new(DEVELOPMENT_KEY)),
        log: args.logging.filter.clone(),
        dev_mode: Some(match args.config {
            Some(_) => DevMode::WithFile,
            None => DevMode::WithoutFile,
        }),
        rules: args.rules.clone(),
        storage: args.storage.clone(),
        ..Overrides::from_env()
    };
    let default_data_dir = &mut overrides.storage.defaults.default_data_dir;
    default_data_dir.get_or_insert_with(|| DATA_DIRECTORY.into());
    for listener in &args.previous_listeners {
        let (name, address) = listener.split_once('=').unwrap_or_default();
        let address = Some(address.parse().map_err(usage_failure)?);
        match name {
            "http" => overrides.listen = address,
            "https" => overrides.tls_listen = address,
            "admin" => overrides.admin_listen = address,
            _ => {}
        }
    }
    Ok(overrides)
}

fn load_config(file: Option<&Path>, overrides: &Overrides) -> Result<Config, Failure> {
    if file.is_some_and(|file| file.exists() && !file.is_file()) {
        return Err(usage_failure(
            "--config must be a regular file, because dev reads it at each restart",
        ));
    }
    // Look at the store first, so that nobody is asked to mend the settings of a cluster that won't run.
    let unchecked = Config::load_for_lookup(file, overrides.clone()).map_err(usage_failure)?;
    if unchecked.store == Store::Nats {
        return Err(usage_failure(
            "dev runs a single gateway; add --store disk, or for a cluster, use serve --store nats",
        ));
    }
    Config::load(file, overrides.clone()).map_err(usage_failure)
}

/// Fails if another version has written the data directory. The user may never have chosen it, so the error says where it is.
fn check_data_directory(config: &Config) -> Result<(), Failure> {
    if config.store == Store::Disk
        && let Err(error) = check_directory_version(&config.data_dir)
    {
        let path = std::path::absolute(&config.data_dir)?;
        return Err(usage_failure(format!(
            "{error}. To start without the data in {}, choose a new folder with --data-dir",
            path.display()
        )));
    }
    Ok(())
}

/// Creates `DATA_DIRECTORY` with a `.gitignore`. That file keeps the messages and the secret for reconnection tokens
/// out of commits. Tailwind obeys the file too, and would otherwise make Vite reload the page after each write.
fn create_ignored_directory() -> std::io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(DATA_DIRECTORY)?;
    let file = Path::new(DATA_DIRECTORY).join(".gitignore");
    if file.symlink_metadata().is_ok() {
        return Ok(());
    }
    fs::write(file, "*\n")
}

/// Logs the settings of `file` and of the environment that are not in effect. With a file, also logs what `serve`
/// would warn of.
fn warn_about_settings(file: Option<&Path>, config: &Config) -> Result<(), Failure> {
    let mut text = String::new();
    if let Some(file) = file {
        tracing::info!("{}", describe_file(Some(file)));
        for warning in config.warnings() {
            if warning != ConfigWarning::DemoEnabled {
                tracing::warn!("{warning}");
            }
        }
        text = Config::read_file(file).map_err(usage_failure)?;
    }
    let keys = FlatConfig::keys_in(&text);
    let variables = Variables::from_env();
    for key in DevMode::IGNORED_KEYS {
        let in_file = keys.contains(key).then_some(key);
        if let Some(name) = in_file.or(variables.name_of(key)) {
            tracing::warn!("dev ignores {name}: it has its own keys, and serves only this machine");
        }
    }
    let given = Config::load_for_lookup(file, Overrides::from_env()).map_err(usage_failure)?;
    for (listener, address) in given.listeners() {
        if address.is_some_and(|address| !address.ip().is_loopback()) {
            tracing::warn!(
                "dev moves {} to loopback, because its keys are public",
                listener.key
            );
        }
    }
    Ok(())
}

/// Runs the gateway in the supervised child process. After a restart, it does not print the greeting (the
/// addresses and commands to try) again.
fn run_gateway(config: Config, overrides: Overrides, args: &DevArgs) -> Result<(), Failure> {
    let supervisor = SupervisorSocket::open()?;
    exit_with_supervisor()?;
    telemetry::init(args.logging.format, &config.log).map_err(usage_failure)?;
    let file = args.config.as_deref();
    warn_about_settings(file, &config)?;
    if config.store == Store::Disk && config.data_dir == Path::new(DATA_DIRECTORY) {
        create_ignored_directory()
            .with_context(|| format!("can't create the data directory {DATA_DIRECTORY}"))?;
    }
    let reload_source = file.is_some().then_some((file, overrides));
    let prepare = |gateway: Gateway| gateway.with_supervisor(true);
    lifecycle::run(config, reload_source, prepare, |addresses, config| {
        let mut listeners = Vec::new();
        for (scheme, address) in addresses {
            listeners.push(format!("{scheme}={address}"));
        }
        if let Some(address) = config.admin_listen {
            listeners.push(format!("admin={address}"));
        }
        // Notify the supervisor first. The greeting invites the user to kill this process, and the supervisor
        // needs these addresses to restart the gateway on the same ports.
        supervisor.send(&listeners.join(" "))?;
        if args.previous_listeners.is_empty() {
            print(&greeting::format_greeting(addresses, config)?)?;
        }
        Ok(())
    })
}

/// Starts a thread that exits this process as soon as the supervisor is gone.
fn exit_with_supervisor() -> anyhow::Result<()> {
    let mut supervisor = SupervisorSocket::open()?;
    std::thread::Builder::new()
        .name("supervisor".to_owned())
        .spawn(move || {
            // The supervisor sends nothing, so this returns only when it is gone.
            supervisor.receive();
            tracing::error!("the supervisor is gone");
            telemetry::shutdown();
            std::process::exit(1);
        })?;
    Ok(())
}
