//! The `idle-memory` command: the memory used by an idle session.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::compare::{GatewayArgs, parse_seconds};
use crate::endpoint::ClientRole;
use crate::generator::clients::Clients;
use crate::message::Downstream;
use crate::process;
use crate::procfs::{Machine, resident_bytes};
use crate::report::Figures;

/// Measure the server's resident memory per idle reliable session.
///
/// The sessions are in one group, and send nothing but replies to pings. Memory is read before the first
/// session opens, and again after --hold. The default is longer than two ping intervals, because a session
/// may allocate memory when it first sends. The kernel's socket memory is not included.
#[derive(clap::Args)]
pub struct IdleMemoryArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// How many sessions to open.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=200_000))]
    sessions: u32,
    /// Seconds to hold all sessions before the memory is read.
    #[arg(long, default_value = "45", value_parser = parse_seconds, value_name = "SECONDS")]
    hold: Duration,
}

/// Runs the command.
///
/// # Errors
/// The server cannot be started, a handshake fails, or the server closes a session.
pub fn run(args: &IdleMemoryArgs) -> Result<()> {
    process::allow_descriptors(u64::from(args.sessions) + 256)?;
    let machine = Machine::describe()?;
    let running = args.gateway.server(&[]).start(None)?;
    let target = running.endpoint.client_target(ClientRole::Subscribe);
    let before_bytes = resident_bytes(running.pid())?;

    let mut clients = Clients::connect(args.sessions as usize, &running.endpoint, &target)?;
    let opened_bytes = resident_bytes(running.pid())?;

    let opened_at = Instant::now();
    while opened_at.elapsed() < args.hold {
        clients.poll(Duration::from_millis(500), |key, message| {
            anyhow::ensure!(
                message == Downstream::Other,
                "client {key} got {message:?} while all are idle"
            );
            Ok(())
        })?;
    }
    let held_bytes = resident_bytes(running.pid())?;
    let mut figures = Figures::default();
    for (row, bytes) in [
        ("before", before_bytes),
        ("opened", opened_bytes),
        ("held", held_bytes),
    ] {
        figures.add("resident MB", row, bytes as f64 / 1e6);
    }
    let each = bytes_per_session(before_bytes, held_bytes, args.sessions);
    figures.add("KB per session", "held", each / 1e3);
    let about = format!("{} idle sessions", args.sessions);
    figures.report("idle-memory", &about, &machine)
}

fn bytes_per_session(before_bytes: u64, after_bytes: u64, sessions: u32) -> f64 {
    (after_bytes as f64 - before_bytes as f64) / f64::from(sessions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_may_also_shrink() {
        assert_eq!(bytes_per_session(1_000, 51_000, 10), 5_000.0);
        assert_eq!(bytes_per_session(2_000, 1_000, 10), -100.0);
    }
}
