//! The `memory` command: the memory of a session that is idle, that publishes, and that has stopped.

use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::compare::{GatewayArgs, parse_seconds};
use crate::endpoint::ClientRole;
use crate::generator::clients::{Clients, await_hub};
use crate::generator::publisher::Publisher;
use crate::message::HUB;
use crate::process::{self, ScratchDirectory};
use crate::procfs::{Machine, resident_bytes};
use crate::report::Figures;

/// The table of the [`Figures`], and its rows.
pub const TABLE: &str = "KiB per session";
pub const IDLE: &str = "idle";
pub const BUSY: &str = "busy";
pub const RESTED: &str = "rested";

/// The publishes of a busy session in a second.
const RATE: f64 = 5.0;
/// The run fails if the gateway acknowledges less than this share of [`RATE`].
const RATE_SHARE_MIN: f64 = 0.98;
/// After a stall, acks are read between batches of this many publishes.
const CATCH_UP_MAX: usize = 256;
const PAYLOAD_BYTES: usize = 128;
/// The memory is read this many times in the last tenth of each phase.
const READINGS: u32 = 5;
const IDLE_TIME: Duration = Duration::from_secs(1);

/// Measure the resident memory of a gateway on disk, per reliable session.
///
/// The sessions are first `idle`. Then they are `busy`: each publishes five messages a second with ack ids, to an
/// empty group. Then they only answer pings, and are `rested` in the end. A figure is the growth of the whole
/// process since before the first session, so it includes a share of the hub's buffers, and what the allocator
/// keeps. The kernel's socket memory is not included.
#[derive(clap::Args)]
pub struct MemoryArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// How many sessions to open.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u16).range(1..))]
    sessions: u16,
    /// Seconds of publishing. A session is at its largest after 135.
    #[arg(long, default_value = "150", value_parser = parse_seconds, value_name = "SECONDS")]
    busy: Duration,
    /// Seconds of rest after the last publish.
    #[arg(long, default_value = "300", value_parser = parse_seconds, value_name = "SECONDS")]
    rest: Duration,
}

/// Runs the command.
///
/// # Errors
/// The gateway can't be started, refuses a publish, closes a session, or is too slow for the load.
pub fn run(args: &MemoryArgs) -> Result<()> {
    process::allow_descriptors(u64::from(args.sessions) + 256)?;
    let machine = Machine::describe()?;
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "memory")?;
    let mut arguments = scratch.disk_arguments();
    arguments.push("--log=error".to_owned());
    let running = args.gateway.server(&arguments).start(None)?;
    await_hub(&running.endpoint, HUB)?;
    let before = resident_bytes(running.pid())? as f64;

    let target = running.endpoint.client_target(ClientRole::Publish);
    let publisher = |index: u16| Publisher::new(index.into(), index, PAYLOAD_BYTES);
    let mut sessions = Sessions {
        clients: Clients::connect(args.sessions.into(), &running.endpoint, &target)?,
        publishers: (0..args.sessions).map(publisher).collect(),
        pid: running.pid(),
    };
    let mut figures = Figures::default();
    for (phase, duration, rate) in [
        (IDLE, IDLE_TIME, 0.0),
        (BUSY, args.busy, RATE),
        (RESTED, args.rest, 0.0),
    ] {
        for bytes in sessions.run(duration, rate)? {
            let each = (bytes as f64 - before) / f64::from(args.sessions);
            figures.add(TABLE, phase, each / 1024.0);
        }
        writeln!(io::stderr(), "memory: the {phase} sessions are measured")?;
    }
    figures.report("memory", &format!("{} sessions", args.sessions), &machine)
}

struct Sessions {
    clients: Clients,
    publishers: Vec<Publisher>,
    /// The gateway's process.
    pid: u32,
}

impl Sessions {
    /// Lets the sessions publish in turns, each `rate` times a second. Returns the readings of the gateway's
    /// resident bytes.
    fn run(&mut self, duration: Duration, rate: f64) -> Result<Vec<u64>> {
        let count = self.publishers.len();
        let due_after = |time: Duration| (time.as_secs_f64() * rate * count as f64) as usize;
        let timeout = Duration::from_millis(if rate > 0.0 { 5 } else { 100 });
        let started_at = Instant::now();
        let mut published = 0;
        let mut acknowledged = 0;
        let mut readings = Vec::new();
        for remaining in (0..READINGS).rev() {
            let read_after = duration - duration / 10 / READINGS * remaining;
            while started_at.elapsed() < read_after {
                let due = due_after(started_at.elapsed()).min(published + CATCH_UP_MAX);
                while published < due {
                    self.publishers[published % count].publish(&self.clients, 1)?;
                    published += 1;
                }
                self.clients.poll(timeout, |key, message| {
                    acknowledged += 1;
                    self.publishers[key].acknowledge(&message)
                })?;
            }
            readings.push(resident_bytes(self.pid)?);
        }
        let expected = due_after(duration);
        ensure!(
            acknowledged as f64 >= expected as f64 * RATE_SHARE_MIN,
            "only {acknowledged} of {expected} publishes were acknowledged in time"
        );
        Ok(readings)
    }
}
