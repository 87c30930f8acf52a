//! `oncewire health`: a health check for images that have no curl.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use oncewire::admin::{HEALTH_PATH, LIVE_PATH};
use oncewire::config::parse_listen_address;
use oncewire::http::{HttpClient, Limits};

use crate::failure::{Failure, print, runtime_failure};

/// Allows for a body that names 100 damaged hubs, and times out before Docker's 30 s health check timeout.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(20), body_bytes_max: 64 * 1024 };

/// Which gateway to ask, and what.
#[derive(Debug, clap::Args)]
pub struct HealthArgs {
    /// Address and port of the gateway's admin listener, or of its plain http listener
    #[arg(env = "ONCEWIRE_ADMIN_LISTEN", default_value = "127.0.0.1:7081", value_parser = parse_listen_address)]
    address: SocketAddr,

    /// Only ask whether the process is alive
    #[arg(long)]
    live: bool,
}

/// Runs the health check. Fails with the gateway's reason unless the response has a success status.
pub fn run(arguments: &HealthArgs) -> Result<(), Failure> {
    let (path, state) = if arguments.live { (LIVE_PATH, "alive") } else { (HEALTH_PATH, "ready") };
    let runtime = crate::process::runtime::current_thread().map_err(runtime_failure)?;
    let result = runtime.block_on(probe(connect_address(arguments.address), path));
    result.with_context(|| format!("not {state}")).map_err(Failure::Runtime)?;
    print(state)
}

async fn probe(address: SocketAddr, path: &str) -> anyhow::Result<()> {
    let url = format!("http://{address}{path}").parse()?;
    let response = HttpClient::new(false, None)?.get(&url, LIMITS).await;
    let response = response
        .with_context(|| format!("no answer from {address} (is that the gateway's admin_listen?)"))?;
    anyhow::ensure!(
        response.status().is_success(),
        "{} {}",
        response.status(),
        String::from_utf8_lossy(response.body())
    );
    Ok(())
}

/// Returns the address to connect to. A wildcard address becomes loopback.
fn connect_address(listen_address: SocketAddr) -> SocketAddr {
    SocketAddr::new(oncewire::config::reachable_ip(listen_address.ip()), listen_address.port())
}
