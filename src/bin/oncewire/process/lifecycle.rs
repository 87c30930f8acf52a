//! Startup, signal handling and shutdown, shared by the `serve`, `dev` and `fixture` subcommands.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use oncewire::config::{Config, Overrides, Scheme, Store};
use oncewire::edge::TlsError;
use oncewire::engine::FatalError;
use oncewire::gateway::{self, Gateway, GatewayError};
use oncewire::store::StoreErrorCause;
use oncewire::traces;
use sd_notify::NotifyState;
use tokio::sync::Notify;

use super::owner::become_owner;
use super::signals::{ReloadSignal, StopSignals};
use crate::failure::{Failure, usage_failure};
use crate::progress::PolledBar;

/// The time without work after which a thread of Tokio's blocking pool exits. On a busy machine, Tokio starts a
/// new thread whenever a finished thread is slow to become idle. Tokio then uses all threads in turn, and each thread
/// keeps about 2 MiB in the allocator. With Tokio's default of 10 s, a gateway that started 200 hubs had up to 60 such
/// threads.
const BLOCKING_THREAD_IDLE_TIME: Duration = Duration::from_millis(20);

/// Extra time requested from systemd at shutdown, beyond the drain (the period over which sockets are
/// closed). It lets the last clients leave and the hubs' logs close.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(40);

/// Binds the listeners, opens the gateway, and serves until a stop signal or a fatal error. Reports readiness
/// and shutdown to systemd.
///
/// - The first SIGTERM or SIGINT starts a graceful shutdown.
/// - A second one abandons that shutdown, and makes this function return an error at once. Signals within a
///   second of the first do not count.
/// - SIGHUP reloads the configuration, secrets and certificates.
///
/// `reload_source` says what a reload builds the new configuration from: the path of the configuration file,
/// if there is one, and the settings from flags and environment variables. If `reload_source` is `None`, the
/// configuration and secrets are never reloaded.
///
/// `prepare` is called before the gateway starts to serve, so that the subcommand can set its own options.
///
/// `on_ready` is called once the gateway is ready. It receives the bound HTTP and HTTPS addresses, and a copy
/// of `config` in which `admin_listen` is the bound admin address. If it fails, this function returns its
/// error at once.
pub fn run(
    config: Config,
    reload_source: Option<(Option<&Path>, Overrides)>,
    prepare: impl FnOnce(Gateway) -> Gateway,
    on_ready: impl FnOnce(&[(Scheme, SocketAddr)], &Config) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if (config.store == Store::Disk || config.tls_self_signed) && config.data_dir.exists() {
        become_owner(&config.data_dir, None)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_park(oncewire::idle_memory::collect_if_due)
        .thread_keep_alive(BLOCKING_THREAD_IDLE_TIME)
        .build()
        .context("can't start the runtime")?;
    let outcome = runtime.block_on(async {
        // Install the signal handlers first, because a signal may arrive at any time.
        let mut signals = StopSignals::listen().context("can't listen for signals")?;
        let mut reload_signal = ReloadSignal::listen().context("can't listen for signals")?;
        raise_descriptor_limit();
        let listeners = gateway::bind(&config).await?;
        let addresses = listeners.addresses()?;
        let admin_address = listeners.admin_address()?;
        let gateway = tokio::select! {
            biased;
            result = Gateway::open(config.clone()) => result.map_err(classify_error)?,
            _ = signals.next() => return Ok(()),
            error = listeners.serve_probes(&config), if config.store == Store::Nats => return Err(error.into()),
        };
        traces::start(&config, gateway.engine().counters()).map_err(usage_failure)?;
        let gateway = prepare(gateway);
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
            tracing::info!(%scheme, %address, pid = std::process::id(), "listening");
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
            notify_systemd(&[NotifyState::Ready]);
            match on_ready(&addresses, &Config { admin_listen: admin_address, ..config.clone() }) {
                Ok(()) => std::future::pending().await,
                Err(failure) => failure,
            }
        };
        // Starts the shutdown at the first stop signal, and completes at the second.
        let second_signal = async {
            signals.next().await;
            stop.notify_one();
            notify_systemd_stopping(&config);
            signals.next().await;
        };
        tokio::select! {
            result = serve_future => result.map_err(classify_error)?,
            failure = announce_ready => return Err(failure),
            () = second_signal => return Err(anyhow!("stopped immediately after a second signal").into()),
            () = reload_signal.reload_on_each_signal() => {}
        }
        traces::shutdown().await;
        tracing::info!("stopped");
        Ok(())
    });
    if outcome.is_err() {
        // Dropping the runtime would wait for its blocking tasks to finish, which could delay the exit.
        runtime.shutdown_background();
    }
    outcome
}

/// Maps a gateway error to the failure with the right exit code.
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
        GatewayError::Fatal(FatalError::DeclaredGone(_)) => {
            Failure::DeclaredGone(error.to_string())
        }
        error => error.into(),
    }
}

/// Raises the soft limit on open file descriptors to the hard limit. Each client needs a descriptor, and the
/// usual soft limit is only about 1,000.
fn raise_descriptor_limit() {
    match rlimit::increase_nofile_limit(u64::MAX) {
        Ok(descriptors) => tracing::debug!(descriptors, "file descriptor limit"),
        Err(error) => tracing::warn!(%error, "can't raise the file descriptor limit"),
    }
}

/// Notifies systemd that the drain is starting, and extends the stop timeout to cover it. The service's
/// systemd unit file therefore need not repeat the configured drain time.
fn notify_systemd_stopping(config: &Config) {
    let drain_time = Duration::from_secs(config.drain_delay_seconds) + config.drain_duration();
    let microseconds = u32::try_from((drain_time + SHUTDOWN_GRACE).as_micros()).unwrap_or(u32::MAX);
    notify_systemd(&[
        NotifyState::Stopping,
        NotifyState::ExtendTimeoutUsec(microseconds),
    ]);
}

/// Sends `states` to systemd. Does nothing unless `NOTIFY_SOCKET` is set.
fn notify_systemd(states: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "can't reach systemd at NOTIFY_SOCKET");
    }
}
