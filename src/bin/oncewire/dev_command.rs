//! `oncewire dev`: runs a gateway on loopback with a publicly known key, and restarts it if it is killed.

use anyhow::Context as _;
use oncewire::config::{Config, DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_ADMIN_PORT, Overrides, Secret, Store};

use crate::access::DEVELOPMENT_KEY;
use crate::cli::{DEV_ADDRESS, Dev};
use crate::failure::{Failure, print, usage};
use crate::running::start_logging;
use crate::{greeting, running, supervisor};

/// Runs the gateway with the development key.
pub fn run(arguments: &Dev) -> Result<(), Failure> {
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
    let config = Config::from_toml("", overrides).map_err(usage)?;
    let config = Config { is_key_public: true, ..config };
    dev_with(config, arguments, &access_key)
}

/// Runs the supervisor or, in the child process that it starts with `--supervised`, the gateway.
fn dev_with(mut config: Config, arguments: &Dev, access_key: &Secret) -> Result<(), Failure> {
    if !arguments.supervised {
        let command = supervisor::this_program().map_err(Failure::Runtime)?;
        return match supervisor::supervise(command).map_err(Failure::Runtime)? {
            0 => Ok(()),
            code => Err(Failure::Said(code)),
        };
    }
    let lifeline = supervisor::Lifeline::hold().context("no supervisor").map_err(Failure::Runtime)?;
    for place in &arguments.again {
        match place.split_once('=') {
            Some(("http", address)) => config.listen = Some(address.parse().map_err(usage)?),
            Some(("https", address)) => config.tls_listen = address.parse().map_err(usage)?,
            Some(("admin", address)) => config.admin_listen = Some(address.parse().map_err(usage)?),
            _ => {}
        }
    }
    start_logging(&arguments.log, &config)?;
    running::run(config, None, true, |addresses, config| {
        let mut places: Vec<_> =
            addresses.iter().map(|(scheme, address)| format!("{scheme}={address}")).collect();
        places.extend(config.admin_listen.map(|address| format!("admin={address}")));
        // Notify the supervisor before the greeting invites the user to kill this process.
        lifeline.ready(&places).context("the supervisor is gone").map_err(Failure::Runtime)?;
        if arguments.again.is_empty() {
            let process = std::process::id();
            print(&greeting::development(addresses, config, access_key, process)?)?;
        }
        Ok(())
    })
}
