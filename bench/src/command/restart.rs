//! The `restart` command: the memory of a gateway with full outboxes, before and after a restart.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::compare::GatewayArgs;
use crate::endpoint::ClientRole;
use crate::generator::clients::Clients;
use crate::generator::publisher::Publisher;
use crate::generator::queue::http::{Connection, metric};
use crate::message::HUB;
use crate::process::{self, RunningServer, ScratchDirectory};
use crate::procfs::{Machine, resident_bytes_max};
use crate::report::Figures;

const MIB: u64 = 1 << 20;
/// The time for evictions to end, and for the metrics to show them.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Measure what a restart costs a gateway on disk whose outboxes are full.
///
/// The members of a group lose their sockets, and one client publishes to them. The gateway is then stopped with
/// SIGTERM, so that it writes a checkpoint, and started again. The command fails if a session is lost. The peak is that
/// of the process that this command starts, so it says nothing about a gateway in a container.
#[derive(clap::Args)]
pub struct RestartArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// How many members the group has.
    #[arg(long, default_value_t = 2000)]
    members: u16,
    /// How many messages are published.
    #[arg(long, default_value_t = 20_000)]
    messages: u32,
    /// How many of them are published at a time.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    burst: u32,
    /// The size of a message, in bytes.
    #[arg(long, default_value_t = 128)]
    payload_bytes: usize,
    /// The gateway's `message_memory_bytes_max`, in MiB.
    #[arg(long, default_value_t = 256)]
    limit_mib: u32,
    /// Kill the gateway instead of stopping it, so that the start replays the log.
    #[arg(long)]
    kill: bool,
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started or stopped, refuses a publish, or loses a session.
pub fn run(args: &RestartArgs) -> Result<()> {
    process::allow_descriptors(u64::from(args.members) + 256)?;
    let machine = Machine::describe()?;
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "restart")?;
    let limit_bytes = u64::from(args.limit_mib) * MIB;
    let mut arguments = scratch.disk_arguments();
    arguments.push(scratch.configure(&format!(
        "metrics = true\nlog = 'error'\nsession_retention_seconds = 3600\n\
         message_memory_bytes_max = {limit_bytes}"
    ))?);
    let server = args.gateway.server(&arguments);
    let mut figures = Figures::default();

    let mut running = server.start(None)?;
    fill_outboxes(args, &running)?;
    let sessions_before = measure(&running, "before", &mut figures)?;
    if !args.kill {
        running.stop()?;
    }
    drop(running);

    let mut running = server.start(None)?;
    let sessions_after = measure(&running, "after the restart", &mut figures)?;
    running.stop()?;
    let about = format!("{} members, {} messages", args.members, args.messages);
    figures.report("restart", &about, &machine)?;
    ensure!(sessions_after == sessions_before, "sessions were lost");
    Ok(())
}

fn fill_outboxes(args: &RestartArgs, running: &RunningServer) -> Result<()> {
    let endpoint = &running.endpoint;
    let target = endpoint.client_target(ClientRole::Subscribe);
    drop(Clients::connect(args.members.into(), endpoint, &target)?);

    let target = endpoint.client_target(ClientRole::Publish);
    let mut clients = Clients::connect(1, endpoint, &target)?;
    let mut publisher = Publisher::new(0, 0, args.payload_bytes);
    let mut remaining = args.messages;
    while remaining > 0 {
        let count = remaining.min(args.burst);
        publisher.publish(&clients, count)?;
        clients.receive(count as usize, |_, ack| publisher.acknowledge(&ack))?;
        remaining -= count;
    }
    Ok(())
}

/// Adds the gateway's charge, peak and sessions to `table`. Returns the number of sessions.
fn measure(running: &RunningServer, table: &str, figures: &mut Figures) -> Result<u64> {
    let endpoint = &running.endpoint;
    // An audit is answered once the hub has started.
    let audit = format!("/api/hubs/{HUB}/audit");
    Connection::open(endpoint)?.call("GET", &audit, "")?;
    thread::sleep(SETTLE_TIME);
    let messages = metric(
        endpoint,
        r#"oncewire_memory_charged_bytes{kind="messages"}"#,
    )?;
    let state = metric(
        endpoint,
        r#"oncewire_memory_charged_bytes{kind="sessions"}"#,
    )?;
    let peak = resident_bytes_max(running.pid())?;
    let sessions = metric(endpoint, r#"oncewire_sessions{hub="bench"}"#)?;
    figures.add(
        table,
        "charged, MiB",
        (messages + state) as f64 / MIB as f64,
    );
    figures.add(table, "peak of the process, MiB", peak as f64 / MIB as f64);
    figures.add(table, "sessions", sessions as f64);
    Ok(sessions)
}
