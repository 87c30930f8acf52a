//! Startup, signal handling and shutdown, shared by `serve` and `dev`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use oncewire::config::{Config, Overrides, Scheme, Store};
use oncewire::edge::TlsError;
use oncewire::engine::FatalError;
use oncewire::gateway::{self, Gateway, GatewayError};
use oncewire::store::StoreErrorCause;
use oncewire::{telemetry, traces};
use tokio::sync::Notify;

use crate::cli::LoggingArgs;
use crate::failure::{Failure, runtime_failure, usage_failure};
use crate::process::signals::{ReloadSignal, StopSignals};
use crate::process::systemd;
use crate::progress::PolledBar;

/// Binds the listeners and serves until SIGTERM or SIGINT. A second signal stops at once, without waiting for
/// clients to leave. SIGHUP reloads the configuration, secrets and certificates.
///
/// `file` holds the configuration file and the overrides to use for reloading. `is_supervised` is true if
/// this process is restarted when killed. `on_ready` is called once the gateway is ready.
pub fn run(
    config: Config,
    reload_source: Option<(Option<&Path>, Overrides)>,
    is_supervised: bool,
    on_ready: impl FnOnce(&[(Scheme, SocketAddr)], &Config) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("can't start the runtime")
        .map_err(Failure::Runtime)?;
    let outcome = runtime.block_on(async {
        // Install the signal handlers first, because a signal may arrive at any time.
        let mut signals = StopSignals::listen().context("can't listen for signals").map_err(Failure::Runtime)?;
        let mut reload_signal = ReloadSignal::listen().context("can't listen for signals").map_err(Failure::Runtime)?;
        raise_descriptor_limit();
        let listeners = gateway::bind(&config).await.map_err(runtime_failure)?;
        let addresses = listeners.addresses().map_err(runtime_failure)?;
        let admin_address = listeners.admin_address().map_err(runtime_failure)?;
        let gateway = tokio::select! {
            biased;
            result = Gateway::open(config.clone()) => result.map_err(classify_error)?,
            _ = signals.next() => return Ok(()),
            error = listeners.serve_probes(&config), if config.store == Store::Nats => {
                return Err(runtime_failure(error));
            }
        };
        traces::start(&config, gateway.engine().counters()).map_err(usage_failure)?;
        let gateway = gateway.with_supervisor(is_supervised);
        let gateway = match reload_source {
            Some((file, overrides)) => gateway.with_config_reload(file, overrides),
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
        let stop_requested = Arc::clone(&stop).notified_owned();
        let readiness = gateway.readiness();
        let replays = gateway.engine().replay_progress();
        let progress = PolledBar::new("restoring hubs", move || replays.progress());
        let serve_future = gateway.serve(listeners, Box::pin(stop_requested));
        let announce_ready = async {
            readiness.wait_until_ready().await;
            drop(progress);
            tracing::info!("ready");
            systemd::notify_ready();
            match on_ready(&addresses, &Config { admin_listen: admin_address, ..config.clone() }) {
                Ok(()) => std::future::pending().await,
                Err(failure) => failure,
            }
        };
        let second_signal = async {
            signals.next().await;
            stop.notify_one();
            systemd::notify_stopping(&config);
            signals.next().await;
        };
        tokio::select! {
            result = serve_future => result.map_err(classify_error)?,
            failure = announce_ready => return Err(failure),
            () = second_signal => return Err(Failure::Runtime(anyhow::anyhow!("stopped at once, because a second signal came"))),
            () = reload_signal.reload_on_each() => {}
        }
        traces::shutdown().await;
        tracing::info!("stopped");
        Ok(())
    });
    if outcome.is_err() {
        // Do not wait for tasks that are still running.
        runtime.shutdown_background();
    }
    outcome
}

fn classify_error(error: GatewayError) -> Failure {
    match error {
        GatewayError::Tls(TlsError::Certificate(error)) => usage_failure(error),
        GatewayError::Events(error) => usage_failure(error),
        GatewayError::Store(error) if matches!(error.cause, StoreErrorCause::Misconfigured(_)) => {
            usage_failure(error)
        }
        GatewayError::Fatal(
            FatalError::NameTaken(_) | FatalError::ClockSkew(_) | FatalError::VersionTooOld(..),
        ) => usage_failure(error),
        GatewayError::Fatal(FatalError::DeclaredGone(_)) => Failure::DeclaredGone(error.to_string()),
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
pub fn start_logging(log: &LoggingArgs, config: &Config) -> Result<(), Failure> {
    telemetry::init(log.format, &config.log).map_err(usage_failure)
}
