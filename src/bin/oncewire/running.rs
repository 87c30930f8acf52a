//! Startup, signal handling and shutdown, shared by `serve` and `dev`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use oncewire::config::{Config, Overrides, Scheme, Store};
use oncewire::edge::TlsError;
use oncewire::engine::Fatal;
use oncewire::gateway::{self, Gateway, GatewayError};
use oncewire::store::StoreErrorCause;
use oncewire::{telemetry, traces};
use tokio::sync::Notify;

use crate::cli::Logging;
use crate::failure::{Failure, runtime_failure, usage};
use crate::progress::Watched;
use crate::signals::{HangUps, Signals};
use crate::systemd;

/// Binds the listeners and serves until SIGTERM or SIGINT. A second signal stops at once, without waiting for
/// clients to leave. SIGHUP reloads the configuration, secrets and certificates.
///
/// `file` holds the configuration file and the overrides to use for reloading. `is_supervised` is true if
/// this process is restarted when killed. `greet` is called once the gateway is ready.
pub fn run(
    config: Config,
    file: Option<(Option<&Path>, Overrides)>,
    is_supervised: bool,
    greet: impl FnOnce(&[(Scheme, SocketAddr)], &Config) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("can't start the runtime")
        .map_err(Failure::Runtime)?;
    let outcome = runtime.block_on(async {
        // Install the signal handlers first, because a signal may arrive at any time.
        let mut signals = Signals::listen().context("can't listen for signals").map_err(Failure::Runtime)?;
        let mut hang_ups = HangUps::listen().context("can't listen for signals").map_err(Failure::Runtime)?;
        raise_descriptor_limit();
        let listeners = gateway::bind(&config).await.map_err(runtime_failure)?;
        let addresses = listeners.addresses().map_err(runtime_failure)?;
        let admin_address = listeners.admin_address().map_err(runtime_failure)?;
        let gateway = tokio::select! {
            biased;
            opened = Gateway::open(config.clone()) => opened.map_err(failure_of)?,
            _ = signals.next() => return Ok(()),
            error = listeners.answer_probes(&config), if config.store == Store::Nats => {
                return Err(runtime_failure(error));
            }
        };
        traces::start(&config, gateway.engine().counters()).map_err(usage)?;
        let gateway = gateway.supervised(is_supervised);
        let gateway = match file {
            Some((file, overrides)) => gateway.reloading(file, overrides),
            None => gateway,
        };
        tracing::info!(
            message_memory_bytes_max = config.message_memory_bytes_max,
            machine_memory_bytes = oncewire::config::machine_memory_bytes(),
            "memory budget"
        );
        for (scheme, address) in &addresses {
            tracing::info!(%scheme, %address, process = std::process::id(), "listening");
        }
        if let Some(address) = admin_address {
            tracing::info!(%address, "listening for health checks, metrics and the admin API");
        }
        let stop = Arc::new(Notify::new());
        let stopped = Arc::clone(&stop).notified_owned();
        let readiness = gateway.readiness();
        let replays = gateway.engine().replays();
        let progress = Watched::new("restoring hubs", move || replays.progress());
        let serving = gateway.serve(listeners, Box::pin(stopped));
        let greeting = async {
            readiness.reached().await;
            drop(progress);
            tracing::info!("ready");
            systemd::ready();
            match greet(&addresses, &Config { admin_listen: admin_address, ..config.clone() }) {
                Ok(()) => std::future::pending().await,
                Err(failure) => failure,
            }
        };
        let impatience = async {
            signals.next().await;
            stop.notify_one();
            systemd::stopping(&config);
            signals.next().await;
        };
        tokio::select! {
            served = serving => served.map_err(failure_of)?,
            failure = greeting => return Err(failure),
            () = impatience => return Err(Failure::Runtime(anyhow::anyhow!("stopped at once, because a second signal came"))),
            () = hang_ups.reload() => {}
        }
        traces::finish().await;
        tracing::info!("stopped");
        Ok(())
    });
    if outcome.is_err() {
        // Do not wait for tasks that are still running.
        runtime.shutdown_background();
    }
    outcome
}

fn failure_of(error: GatewayError) -> Failure {
    match error {
        GatewayError::Tls(TlsError::Certificate(error)) => usage(error),
        GatewayError::Events(error) => usage(error),
        GatewayError::Store(error) if matches!(error.cause, StoreErrorCause::Unfit(_)) => usage(error),
        GatewayError::Fatal(Fatal::NameTaken(_) | Fatal::ClockApart(_) | Fatal::TooOld(..)) => usage(error),
        GatewayError::Fatal(Fatal::Gone(_)) => Failure::Gone(error.to_string()),
        error => runtime_failure(error),
    }
}

/// Raises the soft limit on open file descriptors to the hard limit. Each client needs a descriptor, and the
/// usual soft limit is only about 1,000.
fn raise_descriptor_limit() {
    match rlimit::increase_nofile_limit(u64::MAX) {
        Ok(descriptors) => tracing::debug!(descriptors, "limit of open descriptors"),
        Err(error) => tracing::warn!(%error, "the limit of open descriptors can't be raised"),
    }
}

/// Initialises logging with the configured format and filter.
pub fn start_logging(log: &Logging, config: &Config) -> Result<(), Failure> {
    telemetry::init(log.format, &config.log).map_err(usage)
}
