//! `oncewire dev`: runs a gateway on loopback with a publicly known key, and restarts it if it is killed.

mod greeting;
mod supervisor;

use std::net::SocketAddr;

use clap::Args;
use clap::builder::BoolishValueParser;
use oncewire::auth::DEVELOPMENT_KEY;
use oncewire::config::{
    Config, DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_ADMIN_PORT, Overrides, RuleArgs, Secret,
    StorageArgs, Store, parse_listen_address,
};
use oncewire::gateway::Gateway;
use oncewire::telemetry;
use oncewire_protocol::wire::HubName;
use tokio::process::Command;

use crate::access::{DEVELOPMENT_ADDRESS, DEVELOPMENT_HUB};
use crate::args::LoggingArgs;
use crate::failure::{Failure, print, usage_failure};
use crate::process::lifecycle;
use crate::process::supervised::{self, SupervisorSocket};

/// Arguments of `dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Loopback address and port to listen on; port 0 picks a free port
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        env = "ONCEWIRE_LISTEN",
        default_value = DEVELOPMENT_ADDRESS,
        value_parser = parse_listen_address
    )]
    listen: SocketAddr,

    /// Also serve HTTPS, with a self-signed certificate stored in the data directory. Clients must trust it
    #[arg(
        long,
        visible_alias = "tls",
        env = "ONCEWIRE_TLS_SELF_SIGNED",
        value_parser = BoolishValueParser::new()
    )]
    tls_self_signed: bool,

    /// Loopback address and port for HTTPS; port 0 picks a free port
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        env = "ONCEWIRE_TLS_LISTEN",
        default_value = "127.0.0.1:8443",
        value_parser = parse_listen_address
    )]
    tls_listen: SocketAddr,

    /// Loopback address and port of the admin page [default: 127.0.0.1:7081, or a free port if --listen is
    /// changed]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
    admin_listen: Option<SocketAddr>,

    #[command(flatten)]
    storage: StorageArgs,

    #[command(flatten)]
    rules: RuleArgs,

    /// Give all groups of this hub history (1,000 messages) and presence, as the demo's hub has. Can be
    /// repeated. A later start without the flag deletes that history [default hub: chat]
    #[arg(
        long,
        visible_alias = "presence",
        value_name = "HUB",
        num_args = 0..=1,
        default_missing_value = DEVELOPMENT_HUB,
        value_parser = HubName::new
    )]
    history: Vec<HubName>,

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
    let config = build_config(args)?;
    if args.supervised {
        return run_gateway(config, args);
    }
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

fn build_config(args: &DevArgs) -> Result<Config, Failure> {
    if !args.listen.ip().is_loopback() || !args.tls_listen.ip().is_loopback() {
        return Err(usage_failure(
            "dev listens on loopback only, because its key is public; use serve",
        ));
    }
    // A non-default --listen suggests that another `dev` is running, and has the default admin port. So use
    // port 0, which picks a free port, and the user need not pass --admin-listen as well.
    let admin_port = if args.listen.to_string() == DEVELOPMENT_ADDRESS {
        DEVELOPMENT_ADMIN_PORT
    } else {
        0
    };
    let overrides = Overrides {
        listen: Some(args.listen),
        tls_self_signed: args.tls_self_signed,
        tls_listen: Some(args.tls_listen),
        access_key: Some(Secret::new(DEVELOPMENT_KEY)),
        log: args.logging.filter.clone(),
        admin_listen: args
            .admin_listen
            .or(Some((args.listen.ip(), admin_port).into())),
        admin_key: Some(Secret::new(DEVELOPMENT_ADMIN_KEY)),
        demo: true,
        history_and_presence_hubs: args.history.iter().map(HubName::to_string).collect(),
        rules: args.rules.clone(),
        storage: args.storage.clone(),
        ..Overrides::default()
    };
    if args.storage.store == Some(Store::Nats) {
        return Err(usage_failure(
            "dev runs a single gateway; for a cluster, use serve --store nats",
        ));
    }
    let config = Config::from_toml("", overrides).map_err(usage_failure)?;
    Ok(Config {
        is_key_public: true,
        confirms_rule_changes: true,
        ..config
    })
}

/// Runs the gateway in the supervised child process. After a restart, it listens on the same ports as before,
/// and does not print the greeting (the addresses and commands to try) again.
fn run_gateway(mut config: Config, args: &DevArgs) -> Result<(), Failure> {
    let supervisor = SupervisorSocket::open()?;
    exit_with_supervisor()?;
    for listener in &args.previous_listeners {
        let (name, address) = listener.split_once('=').unwrap_or_default();
        let address = address.parse().map_err(usage_failure)?;
        match name {
            "http" => config.listen = Some(address),
            "https" => config.tls_listen = address,
            "admin" => config.admin_listen = Some(address),
            _ => {}
        }
    }
    telemetry::init(args.logging.format, &config.log).map_err(usage_failure)?;
    let prepare = |gateway: Gateway| gateway.with_supervisor(true);
    lifecycle::run(config, None, prepare, |addresses, config| {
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
