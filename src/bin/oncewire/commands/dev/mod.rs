//! `oncewire dev`: runs a gateway on loopback with a publicly known key, and restarts it if it is killed.

mod greeting;
mod supervisor;

use anyhow::Context as _;
use oncewire::config::{Config, DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_ADMIN_PORT, Overrides, Secret, Store};

use crate::access::DEVELOPMENT_KEY;
use crate::cli::{DEV_ADDRESS, DevArgs};
use crate::failure::{Failure, print, usage_failure};
use crate::process::lifecycle;
use crate::process::lifecycle::start_logging;

/// Runs the gateway with the development key.
pub fn run(arguments: &DevArgs) -> Result<(), Failure> {
    if !arguments.listen.ip().is_loopback() || !arguments.tls_listen.ip().is_loopback() {
        return Err(Failure::Usage(
            "dev listens on loopback only, since everybody knows its key; use serve".to_owned(),
        ));
    }
    let access_key = Secret::new(DEVELOPMENT_KEY);
    // With a non-default --listen, pick any free admin port, so that a second `dev` needs no other flag.
    let admin_port = if arguments.listen.to_string() == DEV_ADDRESS { DEVELOPMENT_ADMIN_PORT } else { 0 };
    let overrides = Overrides {
        listen: Some(arguments.listen),
        tls_self_signed: arguments.tls_self_signed.then_some(true),
        tls_listen: Some(arguments.tls_listen),
        access_key: Some(access_key.clone()),
        log: arguments.log.filter.clone(),
        admin_listen: arguments.admin_listen.or(Some((arguments.listen.ip(), admin_port).into())),
        admin_key: Some(Secret::new(DEVELOPMENT_ADMIN_KEY)),
        demo: Some(true),
        ..arguments.storage.overrides()
    };
    if overrides.store == Some(Store::Nats) {
        return Err(Failure::Usage(
            "dev runs one gateway alone; for a cluster use serve --store nats".to_owned(),
        ));
    }
    let config = Config::from_toml("", overrides).map_err(usage_failure)?;
    let config = Config { is_key_public: true, ..config };
    run_supervisor_or_gateway(config, arguments, &access_key)
}

/// Runs the supervisor or, in the child process that it starts with `--supervised`, the gateway.
fn run_supervisor_or_gateway(
    mut config: Config,
    arguments: &DevArgs,
    access_key: &Secret,
) -> Result<(), Failure> {
    if !arguments.supervised {
        let build_command = supervisor::child_command_builder().map_err(Failure::Runtime)?;
        return match supervisor::supervise(build_command).map_err(Failure::Runtime)? {
            0 => Ok(()),
            code => Err(Failure::ExitCode(code)),
        };
    }
    let lifeline = supervisor::Lifeline::from_stdin().context("no supervisor").map_err(Failure::Runtime)?;
    for listener in &arguments.again {
        match listener.split_once('=') {
            Some(("http", address)) => config.listen = Some(address.parse().map_err(usage_failure)?),
            Some(("https", address)) => config.tls_listen = address.parse().map_err(usage_failure)?,
            Some(("admin", address)) => config.admin_listen = Some(address.parse().map_err(usage_failure)?),
            _ => {}
        }
    }
    start_logging(&arguments.log, &config)?;
    lifecycle::run(config, None, true, |addresses, config| {
        let mut listeners: Vec<_> =
            addresses.iter().map(|(scheme, address)| format!("{scheme}={address}")).collect();
        listeners.extend(config.admin_listen.map(|address| format!("admin={address}")));
        // Notify the supervisor before the greeting invites the user to kill this process.
        lifeline.send_ready(&listeners).context("the supervisor is gone").map_err(Failure::Runtime)?;
        if arguments.again.is_empty() {
            let pid = std::process::id();
            print(&greeting::dev_greeting(addresses, config, access_key, pid)?)?;
        }
        Ok(())
    })
}
