//! The `growth` command: how costs change with the number of members, groups, hubs and gateways.

mod cluster;

use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::compare::{GatewayArgs, parse_seconds};
use crate::generator::Window;
use crate::generator::fanout::{self, FanoutPlan};
use crate::generator::groups::{self, GroupsPlan};
use crate::peers::fleet::{Fleet, Shape};
use crate::process::{self, ScratchDirectory, Server};
use crate::procfs::{Machine, resident_bytes};
use crate::report::Figures;

/// A line of [`Axis::Hubs`].
pub const IDLE_MIB: &str = "Memory before the first publish, MiB";

const PAYLOAD_BYTES: usize = 128;
const MIB: f64 = (1 << 20) as f64;
const SERVER_CORE: Option<usize> = Some(0);
const GENERATOR_CORE: usize = 1;

/// Measure how costs grow with members, groups, hubs and gateways. `fold` does so for sessions.
///
/// docs/benchmarks.md explains each load. A measurement that fails lets the others run, and then fails the command.
///
/// Needs two cores, and nats-server: run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER.
#[derive(clap::Args)]
pub struct GrowthArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// How many times each figure is measured, with fresh processes each time.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each load that are counted. A warm-up takes a third of that. Clusters get twice as long.
    #[arg(long, default_value = "0.75", value_parser = parse_seconds, value_name = "SECONDS")]
    measured: Duration,
    /// Members of the one group whose deliveries are measured.
    #[arg(long, value_delimiter = ',', default_value = "100,1000,10000", value_parser = clap::value_parser!(u32).range(1..))]
    members: Vec<u32>,
    /// Groups that are published to in turn.
    #[arg(long, value_delimiter = ',', default_value = "1,100,10000", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    groups: Vec<u32>,
    /// Hubs that 500 pairs of clients are spread over.
    #[arg(long, value_delimiter = ',', default_value = "1,10,100", value_parser = clap::value_parser!(u32).range(1..=500))]
    hubs: Vec<u32>,
    #[command(flatten)]
    cluster: cluster::LoadArgs,
}

/// What is varied. Its values are *steps*, and the figures that are measured at each step are *lines*.
#[derive(Clone, Copy, Debug)]
pub enum Axis {
    Members,
    Groups,
    Hubs,
    Gateways,
}

impl Axis {
    /// Returns the name of a line's table in the [`Figures`]. Its rows are the steps.
    pub fn table(self, line: &str) -> String {
        format!("{self:?}: {line}")
    }
}

impl GrowthArgs {
    fn window(&self) -> Window {
        Window {
            warmup: self.measured / 3,
            measured: self.measured,
        }
    }

    fn server(&self, mut arguments: Vec<String>) -> Server {
        arguments.push("--log=error".to_owned());
        self.gateway.server(&arguments)
    }
}

/// The name and value of each line at one step.
type Lines = Vec<(&'static str, f64)>;

/// The values of all rounds, and the measurements that failed.
#[derive(Default)]
struct Results {
    figures: Figures,
    failures: Vec<String>,
}

impl Results {
    /// Measures one step, and records its lines or its failure.
    fn attempt(&mut self, axis: Axis, step: u32, measure: impl FnOnce() -> Result<Lines>) {
        let started_at = Instant::now();
        let step = step.to_string();
        match measure() {
            Ok(lines) => {
                for (line, value) in lines {
                    self.figures.add(&axis.table(line), &step, value);
                }
            }
            Err(error) => self.failures.push(format!("{axis:?} {step}: {error:#}")),
        }
        // A failure to print progress must not stop the run.
        let _ = writeln!(
            io::stderr(),
            "{axis:?} {step}: {:.1?}",
            started_at.elapsed()
        );
    }
}

/// Runs the command.
///
/// # Errors
/// Fails if a measurement does.
pub fn run(args: &GrowthArgs) -> Result<()> {
    let steps = args.members.iter().chain(&args.groups).copied();
    let sockets = steps.fold(args.cluster.sockets(), u32::max);
    process::allow_descriptors(u64::from(sockets) * 9 / 8 + 2048)?;
    let machine = Machine::describe()?;
    let mut results = Results::default();
    // Clusters need all cores, so they come before this process is pinned: children inherit that.
    cluster::measure(args, &mut results)?;
    process::pin(GENERATOR_CORE)?;
    for _ in 0..args.rounds {
        for &step in &args.members {
            results.attempt(Axis::Members, step, || measure_members(args, step as usize));
        }
        for &step in &args.groups {
            results.attempt(Axis::Groups, step, || measure_groups(args, step as usize));
        }
        for &step in &args.hubs {
            results.attempt(Axis::Hubs, step, || measure_hubs(args, step as usize));
        }
    }
    let Results { figures, failures } = results;
    figures.report("growth", "costs at each step", &machine)?;
    ensure!(
        failures.is_empty(),
        "measurements failed: {}",
        failures.join("; ")
    );
    Ok(())
}

fn measure_members(args: &GrowthArgs, subscribers: usize) -> Result<Lines> {
    let plan = FanoutPlan {
        subscribers,
        publishers: 1,
        burst: 1,
        payload_bytes: PAYLOAD_BYTES,
        window: args.window(),
    };
    let mut lines = Vec::new();
    for (line, server) in [
        ("CPU per delivery, µs", args.server(Vec::new())),
        ("The same for the baseline", Server::Baseline),
    ] {
        let running = server.start(SERVER_CORE)?;
        let measurement = fanout::run(&running.subject(), &plan)?;
        lines.push((line, measurement.cpu_ns_per_operation() / 1e3));
    }
    Ok(lines)
}

fn measure_groups(args: &GrowthArgs, groups: usize) -> Result<Lines> {
    let mut lines = Vec::new();
    for (line, members, burst) in [
        (
            "CPU per message, with a session for each group, µs",
            groups,
            1,
        ),
        (
            "The same, with one session that is in every group, in bursts of 16",
            1,
            16,
        ),
    ] {
        let plan = GroupsPlan {
            groups,
            members,
            burst,
            payload_bytes: PAYLOAD_BYTES,
            window: args.window(),
        };
        let running = args.server(Vec::new()).start(SERVER_CORE)?;
        let measurement = groups::run(&running.subject(), &plan)?;
        lines.push((line, measurement.cpu_ns_per_operation() / 1e3));
    }
    Ok(lines)
}

fn measure_hubs(args: &GrowthArgs, hubs: usize) -> Result<Lines> {
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "growth")?;
    let running = args.server(scratch.disk_arguments()).start(SERVER_CORE)?;
    let shape = Shape {
        hubs,
        groups: 500,
        group_size: 1,
        payload_bytes: PAYLOAD_BYTES,
    };
    let mut fleet = Fleet::connect_to_gateway(&running.endpoint, shape)?;
    let idle_bytes = resident_bytes(running.pid())?;
    let measurement = fleet.measure(&running.subject(), args.window(), 1)?;
    fleet.ensure_no_faults()?;
    Ok(vec![
        (
            "CPU per message, µs",
            measurement.cpu_ns_per_operation() / 1e3,
        ),
        (IDLE_MIB, idle_bytes as f64 / MIB),
    ])
}
