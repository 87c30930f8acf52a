//! The `floods` command: the effect of floods on bystanders, and on the gateway's memory and storage.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::nats::Nats;
use serde::Serialize;
use serde_json::{Value, json};

use crate::compare::{GatewayArgs, parse_seconds};
use crate::generator::flood::handler::Handler;
use crate::generator::flood::kind::{KINDS, Kind, Setup};
use crate::generator::flood::swarm::{Swarm, SwarmStats};
use crate::generator::flood::witness::{self, Testimony, Witness};
use crate::message::HUB;
use crate::process::{self, RunningServer, ScratchDirectory, Store};
use crate::procfs::{self, Machine};
use crate::report;

/// The hub that no flood reaches.
const OTHER_HUB: &str = "other";
/// The longest acceptable wait of a bystander in the flooded hub and in the other, in milliseconds.
const SAME_HUB_TARGET_MS: u128 = 500;
const OTHER_HUB_TARGET_MS: u128 = 250;
/// The pause between a flood's preparation and its start.
const SETTLING: Duration = Duration::from_millis(500);
/// The bystanders alone make the gateway write less than this.
const QUIET_BYTES_PER_SECOND: f64 = 4e6;
const MIB: u64 = 1 << 20;
const TITLES: &str = "\
| Flood | Same hub: wait, ms | Refused / lost | Other hub: wait, ms | Refused / lost | Peak, MiB | Written, MiB | Seconds | The flood got |
|---|---|---|---|---|---|---|---|---|";

/// Measure what floods do to bystanders, and to the gateway's memory and storage.
///
/// Each flood gets a new gateway with history, presence and an event handler. Its limits are the defaults,
/// except that floods of the memory budget get one of 128 MiB. A flood lasts until the gateway's responses or
/// metrics show that it has reached its subject, and then for --hold more. Otherwise its row says "not reached".
///
/// The flooded hub and one other have the same bystanders. One publishes 100 times a second, and another must
/// get each message. Visitors come one after another: each connects, joins a room, waits until a watcher has
/// seen that ("presence"), publishes, streams, invokes and leaves. In the end, each hub must still have its
/// history and ids, have passed on all events, and allow a new subscription and a new hub. "Unchecked" means
/// that the gateway was too slow for these checks.
///
/// A row has the bystanders' longest wait, in bold above 500 ms in the same hub and 250 ms in the other. Waits and
/// writes count from the flood's start, and the rest includes its preparation. "Peak" is the gateway's resident
/// memory. "Written" is what the machine has written to its disks, or what the gateway has sent to NATS. That
/// includes checkpoints, and the bystanders' share, which the flood "none" shows.
///
/// The table goes to standard error, and JSON with the details to standard output.
#[derive(clap::Args)]
pub struct FloodsArgs {
    /// The kinds of floods to run [default: all]
    #[arg(value_enum)]
    kinds: Vec<Kind>,
    #[command(flatten)]
    gateway: GatewayArgs,
    /// The gateway's store. NATS is one server on the generator's core: run `tests/run --only nats`, or set
    /// ONCEWIRE_NATS_SERVER.
    #[arg(long, value_enum, default_value = "disk")]
    store: Store,
    /// Seconds for which a flood goes on after it has reached its subject.
    #[arg(long, default_value = "3", value_parser = parse_seconds, value_name = "SECONDS")]
    hold: Duration,
    /// Seconds that each step may take: one of the preparation, reaching the subject, the writes that
    /// follow, and the final checks.
    #[arg(long, default_value = "15", value_parser = parse_seconds, value_name = "SECONDS")]
    deadline: Duration,
    /// The core that the gateway is pinned to.
    #[arg(long, default_value_t = 0)]
    server_core: usize,
    /// The core that the flood and the bystanders are pinned to. The flood runs at lower priority.
    #[arg(long, default_value_t = 1)]
    generator_core: usize,
    /// Directory for the gateway's temporary files.
    #[arg(long, default_value = "/tmp")]
    directory: PathBuf,
}

/// Runs the command.
///
/// # Errors
/// Fails after the last flood if one could not be measured, missed its subject, or caused a bystander a refusal
/// or a loss. A long wait is no failure.
pub fn run(args: &FloodsArgs) -> Result<()> {
    process::allow_descriptors(12_000)?;
    let machine = Machine::describe()?;
    process::pin(args.generator_core)?;
    let kinds = match &args.kinds[..] {
        [] => KINDS,
        kinds => kinds,
    };
    let mut out = io::stderr();
    writeln!(out, "{machine}\n\n{TITLES}")?;
    let mut floods = Vec::new();
    let mut failed = Vec::new();
    for kind in kinds {
        let name = kind.name;
        let result = measure(args, kind);
        if !result.as_ref().is_ok_and(|row| row.has_passed(kind)) {
            failed.push(name);
        }
        match result {
            Ok(row) => {
                writeln!(out, "| {name} | {} |", row.cells().join(" | "))?;
                floods.push(json!({"kind": name, "result": row}));
            }
            Err(error) => {
                writeln!(out, "| {name} | | | | | | | | **failed**: {error:#} |")?;
                floods.push(json!({"kind": name, "error": format!("{error:#}")}));
            }
        }
    }
    let command = report::command_line();
    report::print_json(
        &json!({"benchmark": "floods", "command": command, "machine": machine, "floods": floods}),
    )?;
    ensure!(failed.is_empty(), "see the JSON for {}", failed.join(", "));
    Ok(())
}

fn measure(args: &FloodsArgs, kind: &Kind) -> Result<Row> {
    let site = Site::start(args, kind.setup)?;
    let endpoint = &site.gateway.endpoint;
    let same_hub = Witness::start(endpoint, &site.handler, HUB, kind.setup)?;
    let other_hub = Witness::start(endpoint, &site.handler, OTHER_HUB, kind.setup)?;
    let mut swarms = Vec::new();
    let load = flood(args, kind, &site, [&same_hub, &other_hub], &mut swarms);
    same_hub.dismiss();
    other_hub.dismiss();
    // Without the gateway, every thread that still waits for it ends.
    drop(site);
    for swarm in swarms {
        swarm.stop()?;
    }
    Ok(Row {
        load: load?,
        same_hub: same_hub.stop()?,
        other_hub: other_hub.stop()?,
    })
}

/// Runs a flood until the witnesses have made their final checks. Adds its swarms to `swarms`, still running.
fn flood(
    args: &FloodsArgs,
    kind: &Kind,
    site: &Site,
    witnesses: [&Witness; 2],
    swarms: &mut Vec<Swarm>,
) -> Result<Load> {
    let endpoint = &site.gateway.endpoint;
    let mut crowds = (kind.crowds)(endpoint);
    let last = crowds.pop().context("no crowd")?;
    for crowd in crowds {
        let swarm = Swarm::start(endpoint, &site.handler, crowd);
        let is_ready = swarm.await_goal(args.deadline);
        ensure!(is_ready, "its preparation got only {}", swarm.progress());
        swarms.push(swarm);
    }
    thread::sleep(SETTLING);
    for witness in witnesses {
        witness.forget_waits();
    }
    let written_before = site.written_bytes()?;
    let started_at = Instant::now();
    let swarm = Swarm::start(endpoint, &site.handler, last);
    let is_reached = swarm.await_goal(args.deadline);
    if is_reached && kind.setup == Setup::Uploads {
        // The bystanders' uploads never let the gateway stop writing.
        thread::sleep(args.hold);
    } else if is_reached {
        hold(args, site, &swarm)?;
    }
    let held_until = Instant::now();
    while witnesses.map(Witness::wind_down).contains(&false) && held_until.elapsed() < args.deadline
    {
        thread::sleep(Duration::from_millis(20));
    }
    let load = Load {
        is_reached,
        seconds: started_at.elapsed().as_secs_f64(),
        written_bytes: site.written_bytes()? - written_before,
        peak_bytes: procfs::resident_bytes_max(site.gateway.pid()).context("the gateway ended")?,
        progress: swarm.progress(),
        sockets: swarm.stats(),
    };
    swarms.push(swarm);
    Ok(load)
}

/// Lets a flood go on. If it has sent everything, also waits while the gateway is still writing because of it.
fn hold(args: &FloodsArgs, site: &Site, swarm: &Swarm) -> Result<()> {
    let started_at = Instant::now();
    let mut pause = args.hold;
    while started_at.elapsed() < args.deadline {
        let parts = swarm.stats().parts;
        let written_before = site.written_bytes()?;
        thread::sleep(pause);
        let rate = (site.written_bytes()? - written_before) as f64 / pause.as_secs_f64();
        if swarm.stats().parts > parts || rate < QUIET_BYTES_PER_SECOND {
            return Ok(());
        }
        pause = Duration::from_secs(1);
    }
    bail!("cut short: the gateway was still writing at the deadline")
}

/// A gateway with its store and its event handler. Dropping it kills the processes.
struct Site {
    gateway: RunningServer,
    nats: Option<Nats>,
    handler: Arc<Handler>,
    _scratch: ScratchDirectory,
}

impl Site {
    fn start(args: &FloodsArgs, setup: Setup) -> Result<Self> {
        let scratch = ScratchDirectory::create(&args.directory, "floods")?;
        let mut settings = "metrics = true\nlog = 'off'\n".to_owned();
        let mut arguments = scratch.disk_arguments();
        let mut nats = None;
        if args.store == Store::Nats {
            arguments = process::nats_arguments(nats.insert(Nats::start(1)?), "floods", 0);
            settings += "nats_replicas = 1\n";
        }
        let mut descriptors_max = None;
        match setup {
            Setup::SmallBudget => settings += "message_memory_bytes_max = 134_217_728\n",
            Setup::FewSessions => settings += "sessions_max = 200\n",
            Setup::FewDescriptors => descriptors_max = Some(1024),
            Setup::Compression => settings += "compression = true\n",
            Setup::Demo => arguments.push("--demo".to_owned()),
            Setup::Default | Setup::Watchers | Setup::Uploads => {}
        }
        let handler = Handler::start()?;
        for hub in [HUB, OTHER_HUB] {
            settings += &witness::hub_settings(hub, &handler);
        }
        arguments.push(scratch.configure(&settings)?);
        let server = args.gateway.server(&arguments);
        Ok(Self {
            gateway: server.start_limited(Some(args.server_core), descriptors_max)?,
            nats,
            handler,
            _scratch: scratch,
        })
    }

    /// Returns the bytes that the gateway has written to its store so far.
    fn written_bytes(&self) -> Result<u64> {
        let Some(nats) = &self.nats else {
            return procfs::written_bytes();
        };
        let response = nats.monitor_page(0, "varz")?;
        let (_, body) = response.split_once("\r\n\r\n").context("no body")?;
        let counters: Value = serde_json::from_str(body)?;
        counters["in_bytes"].as_u64().context("no in_bytes")
    }
}

/// The results of one flood.
#[derive(Default, Serialize)]
struct Row {
    same_hub: Testimony,
    other_hub: Testimony,
    load: Load,
}

/// What a flood has achieved.
#[derive(Default, Serialize)]
struct Load {
    is_reached: bool,
    /// The final count of what its goal asks for.
    progress: String,
    seconds: f64,
    written_bytes: u64,
    peak_bytes: u64,
    sockets: SwarmStats,
}

impl Row {
    fn has_passed(&self, kind: &Kind) -> bool {
        let is_unharmed =
            |hub: &Testimony| hub.refusals.is_empty() && hub.losses.is_empty() && !hub.is_cut_short;
        let may_suffer = kind.setup == Setup::FewSessions;
        let is_fair = is_unharmed(&self.other_hub) && (may_suffer || is_unharmed(&self.same_hub));
        self.load.is_reached && is_fair
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = Vec::new();
        for (hub, target_ms) in [
            (&self.same_hub, SAME_HUB_TARGET_MS),
            (&self.other_hub, OTHER_HUB_TARGET_MS),
        ] {
            cells.push(match hub.waits_ms.iter().max_by_key(|(_, ms)| **ms) {
                Some((operation, ms)) if *ms > target_ms => format!("**{ms}** {operation}"),
                Some((_, ms)) => ms.to_string(),
                None => "-".to_owned(),
            });
            cells.push(match (hub.refusals.len(), hub.losses.len()) {
                (0, 0) if hub.is_cut_short => "**unchecked**".to_owned(),
                (0, 0) => "0".to_owned(),
                (refusals, losses) => format!("**{refusals} / {losses}**"),
            });
        }
        let load = &self.load;
        cells.push((load.peak_bytes / MIB).to_string());
        cells.push((load.written_bytes / MIB).to_string());
        cells.push(format!("{:.1}", load.seconds));
        let mut outcome = load.progress.clone();
        if load.sockets.refusals > 0 {
            outcome += &format!(", {} refused", load.sockets.refusals);
        }
        if !load.is_reached {
            outcome = format!("**not reached** in time: {outcome}");
        }
        cells.push(outcome);
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_marks_long_waits_harm_and_a_flood_that_missed_its_subject() {
        let mut row = Row::default();
        row.load.is_reached = true;
        row.same_hub.waits_ms = [("join", 3), ("presence", 500)].into();
        row.other_hub.waits_ms = [("connect", 251), ("join", 3)].into();
        assert_eq!(row.cells()[..4], ["500", "0", "**251** connect", "0"]);
        assert!(row.has_passed(&KINDS[0]));
        let harms: [fn(&mut Row); 4] = [
            |row| row.same_hub.is_cut_short = true,
            |row| row.same_hub.losses.push("1008".to_owned()),
            |row| row.other_hub.refusals.push("503".to_owned()),
            |row| row.load.is_reached = false,
        ];
        for harm in harms {
            let mut row = Row::default();
            row.load.is_reached = true;
            harm(&mut row);
            assert!(!row.has_passed(&KINDS[0]) && row.cells().concat().contains("**"));
        }
    }
}
