//! `oncewire health`: a health check for container images that have no curl.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use oncewire::admin::{HEALTH_PATH, LIVE_PATH};
use oncewire::config::{Config, DefaultArgs, parse_listen_address};
use oncewire::http::{HttpClient, Limits};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::failure::{Failure, print, usage_failure};
use crate::process::block_on;

/// Limits for the health request. The timeout is below the 30 s that Docker allows a health check by default.
/// The body limit fits the largest response, which names 100 damaged hubs.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(20),
    body_bytes_max: 64 * 1024,
};
/// The time limit for each trial connection in `reachable_address`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The port to check if no address is given or configured.
const DEFAULT_PORT: u16 = 7081;

/// Arguments of `health`.
#[derive(Debug, clap::Args)]
pub struct HealthArgs {
    /// Address and port of the gateway's admin listener or plain HTTP listener [default: admin_listen from
    /// --config, else port 7081 on loopback]
    #[arg(env = "ONCEWIRE_ADMIN_LISTEN", value_parser = parse_listen_address)]
    address: Option<SocketAddr>,

    /// Configuration file of the gateway. The command reads admin_listen from this file
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    config: Option<PathBuf>,

    #[command(flatten)]
    defaults: DefaultArgs,

    /// Only check that the gateway's process is alive, not that the gateway is ready
    #[arg(long)]
    live: bool,
}

/// Runs the health check. Fails with the gateway's reason unless the response has a success status.
pub fn run(args: &HealthArgs) -> Result<(), Failure> {
    let (path, state) = if args.live {
        (LIVE_PATH, "alive")
    } else {
        (HEALTH_PATH, "ready")
    };
    let address = match args.address {
        Some(address) => address,
        None => Config::load_for_lookup(args.config.as_deref(), args.defaults.with_env())
            .map_err(usage_failure)?
            .admin_listen
            .unwrap_or((Ipv4Addr::UNSPECIFIED, DEFAULT_PORT).into()),
    };
    let body = block_on(probe(address, path)).with_context(|| format!("not {state}"))?;
    if args.live || body.is_empty() {
        return print(state);
    }
    // The command still succeeds, because a container runtime may restart a gateway whose check fails.
    print(&format!("serving, but needs attention: {body}"))
}

/// Returns the address at which to reach a listener that is bound to `listen`.
///
/// A wildcard address (`0.0.0.0` or `::`) is replaced by IPv4 loopback, or by IPv6 loopback if only that
/// accepts a connection. The IP version of `listen` is ignored, because it may be wrong: a container may
/// support only one version, and a flag of `oncewire serve`, which the health check can't see, may have
/// overridden the configured address.
async fn reachable_address(listen: SocketAddr) -> SocketAddr {
    if !listen.ip().is_unspecified() {
        return listen;
    }
    let ipv4 = SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port()));
    let ipv6 = SocketAddr::from((Ipv6Addr::LOCALHOST, listen.port()));
    let accepts = async |address| {
        matches!(
            timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await,
            Ok(Ok(_))
        )
    };
    if !accepts(ipv4).await && accepts(ipv6).await {
        ipv6
    } else {
        ipv4
    }
}

/// Requests `path` from the listener that is bound to `listen`. Returns the response's body, or fails
/// unless it has a success status.
async fn probe(listen: SocketAddr, path: &str) -> anyhow::Result<String> {
    let address = reachable_address(listen).await;
    let url = format!("http://{address}{path}").parse()?;
    let response = HttpClient::new(false, None)?.get(&url, LIMITS).await;
    let response = response.with_context(|| {
        format!("no response from {address} (is that the gateway's admin_listen?)")
    })?;
    let status = response.status();
    let body = String::from_utf8_lossy(response.body());
    anyhow::ensure!(status.is_success(), "{status} {body}");
    Ok(body.into_owned())
}
