//! `oncewire health`: a health check for container images that have no curl.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use oncewire::admin::{HEALTH_PATH, LIVE_PATH};
use oncewire::config::{parse_listen_address, reachable_ip};
use oncewire::http::{HttpClient, Limits};

use crate::failure::{Failure, print};
use crate::process::block_on;

/// Limits for the health request. The timeout is below the 30 s that Docker allows a health check by default.
/// The body limit fits a response that names 100 damaged hubs.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(20), body_bytes_max: 64 * 1024 };

/// Arguments of `health`.
#[derive(Debug, clap::Args)]
pub struct HealthArgs {
    /// Address and port of the gateway's admin listener or plain HTTP listener
    #[arg(env = "ONCEWIRE_ADMIN_LISTEN", default_value = "127.0.0.1:7081", value_parser = parse_listen_address)]
    address: SocketAddr,

    /// Only check that the process is alive
    #[arg(long)]
    live: bool,
}

/// Runs the health check. Fails with the gateway's reason unless the response has a success status.
pub fn run(args: &HealthArgs) -> Result<(), Failure> {
    let (path, state) = if args.live { (LIVE_PATH, "alive") } else { (HEALTH_PATH, "ready") };
    // If given a wildcard listen address, such as 0.0.0.0, connect to loopback.
    let address = SocketAddr::new(reachable_ip(args.address.ip()), args.address.port());
    block_on(probe(address, path)).with_context(|| format!("not {state}"))?;
    print(state)
}

async fn probe(address: SocketAddr, path: &str) -> anyhow::Result<()> {
    let url = format!("http://{address}{path}").parse()?;
    let response = HttpClient::new(false, None)?.get(&url, LIMITS).await;
    let response = response
        .with_context(|| format!("no response from {address} (is that the gateway's admin_listen?)"))?;
    let (status, body) = (response.status(), String::from_utf8_lossy(response.body()));
    anyhow::ensure!(status.is_success(), "{status} {body}");
    Ok(())
}
