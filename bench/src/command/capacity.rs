//! The `capacity` command: the CPU time of a delivery, counted for long enough to include a checkpoint.

use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use oncewire_harness::nats::Nats;

use crate::compare::GatewayArgs;
use crate::endpoint::Endpoint;
use crate::generator::clients::await_hub;
use crate::generator::queue::http;
use crate::peers::fleet::{Fleet, Shape};
use crate::process::{self, ScratchDirectory};
use crate::procfs::{CpuTime, Machine};
use crate::report::Figures;

/// The loads, which name the tables of the [`Figures`].
pub const ONE_TO_ONE: &str = "One to one";
pub const LARGE_GROUP: &str = "To large groups";
/// The processes, which name the rows.
pub const ALONE: &str = "A gateway on disk";
pub const WITH_CLIENTS: &str = "In a cluster, the gateway with all clients";
pub const LEADER: &str = "The leader, which has no clients";
pub const NATS: &str = "The three NATS servers together";

const NATS_SERVERS: usize = 3;
const SETTINGS: &str = "metrics = true\nlog = 'error'";
const CHECKPOINTS: &str = "oncewire_checkpoints_total ";
/// The time between two readings of the CPU time and of [`CHECKPOINTS`].
const SLICE: Duration = Duration::from_secs(3);
/// A hub that gets any real load writes a checkpoint much earlier.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(180);

/// Measure the CPU time per delivery over a whole checkpoint interval, on disk and in a cluster.
///
/// A hub writes a checkpoint after 64 MiB of log or after a minute, and on NATS at most every 30 seconds. Each
/// load starts on an empty hub, and lasts until the gateway's metrics count a checkpoint. That takes about three
/// minutes in all. Publishers send their next message when all members have the last one.
///
/// The cluster has three NATS servers and two gateways. One has all clients. The other is the leader, and shows
/// what every gateway pays for the clients of the others, plus the checkpoints.
///
/// Needs nats-server: run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER. All data goes to TMPDIR.
#[derive(clap::Args)]
pub struct CapacityArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// Pairs of a publisher and a subscriber in the one-to-one load.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    pairs: u16,
    /// Members of each of the two large groups. With many more, a minute's log is too small for a checkpoint.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    members: u16,
    /// Bytes of text in each publish.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(16..=16_384))]
    payload_bytes: u32,
}

/// Returns the name of the table that has the figures of a load for each [`SLICE`].
pub fn slices_of(load: &str) -> String {
    format!("{load}, by slice")
}

/// Returns the name of the table that says how long a load lasted, in the row of the gateway that wrote the
/// checkpoint.
pub fn seconds_of(load: &str) -> String {
    format!("{load}, seconds")
}

/// Runs the command.
///
/// # Errors
/// Fails if a server can't be started, if a delivery goes wrong, or if no checkpoint is written.
pub fn run(args: &CapacityArgs) -> Result<()> {
    process::allow_descriptors(2 * u64::from(args.pairs.max(args.members)) + 1024)?;
    let machine = Machine::describe()?;
    let load = |name, groups, group_size: u16| Load {
        name,
        shape: Shape {
            hubs: 1,
            groups,
            group_size: group_size.into(),
            payload_bytes: args.payload_bytes as usize,
        },
    };
    let loads = [
        load(ONE_TO_ONE, args.pairs, 1),
        load(LARGE_GROUP, 2, args.members),
    ];
    let mut figures = Figures::default();
    for load in &loads {
        let outcome = load.measure_cluster(&args.gateway, &mut figures);
        outcome.with_context(|| format!("{}, in a cluster", load.name))?;
    }
    // Only now, because children inherit it.
    process::pin(1)?;
    for load in &loads {
        let outcome = load.measure_disk(&args.gateway, &mut figures);
        outcome.with_context(|| format!("{}, on disk", load.name))?;
    }
    figures.report("capacity", "CPU µs per delivery", &machine)
}

struct Load {
    name: &'static str,
    shape: Shape,
}

/// The CPU time of some processes.
struct Account {
    name: &'static str,
    /// The id and the latest reading of each process.
    readings: Vec<(u32, CpuTime)>,
    total: Duration,
}

impl Load {
    fn measure_disk(&self, gateway: &GatewayArgs, figures: &mut Figures) -> Result<()> {
        let scratch = ScratchDirectory::create(&std::env::temp_dir(), "capacity")?;
        let mut arguments = scratch.disk_arguments();
        arguments.push(scratch.configure(SETTINGS)?);
        let running = gateway.server(&arguments).start(Some(0))?;
        let fleet = Fleet::connect_to_gateway(&running.endpoint, self.shape)?;
        let accounts = vec![Account::open(ALONE, [running.pid()])?];
        let seconds = self.apply(fleet, &running.endpoint, accounts, figures)?;
        figures.add(&seconds_of(self.name), ALONE, seconds);
        Ok(())
    }

    fn measure_cluster(&self, gateway: &GatewayArgs, figures: &mut Figures) -> Result<()> {
        let scratch = ScratchDirectory::create(&std::env::temp_dir(), "capacity")?;
        let nats = Nats::start(NATS_SERVERS)?;
        let start = |index| {
            let mut arguments = process::nats_arguments(&nats, "capacity", index);
            arguments.push(scratch.configure(SETTINGS)?);
            let running = gateway.server(&arguments).start(None)?;
            await_hub(&running.endpoint, &self.shape.hub_of(0))?;
            anyhow::Ok(running)
        };
        // The gateway that opens a hub first becomes its leader.
        let leader = start(0)?;
        let with_clients = start(1)?;
        let fleet = Fleet::connect_to_gateway(&with_clients.endpoint, self.shape)?;
        let accounts = vec![
            Account::open(WITH_CLIENTS, [with_clients.pid()])?,
            Account::open(LEADER, [leader.pid()])?,
            Account::open(NATS, (0..NATS_SERVERS).filter_map(|index| nats.pid(index)))?,
        ];
        let seconds = self.apply(fleet, &leader.endpoint, accounts, figures)?;
        figures.add(&seconds_of(self.name), LEADER, seconds);
        Ok(())
    }

    /// Publishes until `leader` has completed a checkpoint, and returns the seconds that this took.
    fn apply(
        &self,
        mut fleet: Fleet,
        leader: &Endpoint,
        mut accounts: Vec<Account>,
        figures: &mut Figures,
    ) -> Result<f64> {
        let started_at = Instant::now();
        let checkpoints = http::metric(leader, CHECKPOINTS)?;
        loop {
            let deliveries = publish_for_a_slice(&mut fleet)?;
            for account in &mut accounts {
                let cost = microseconds_each(account.update()?, deliveries);
                figures.add(&slices_of(self.name), account.name, cost);
            }
            if http::metric(leader, CHECKPOINTS)? > checkpoints {
                break;
            }
            ensure!(
                started_at.elapsed() < CHECKPOINT_TIMEOUT,
                "no checkpoint was written in {CHECKPOINT_TIMEOUT:?}"
            );
        }
        fleet.ensure_no_faults()?;
        for account in &accounts {
            let cost = microseconds_each(account.total, fleet.counts().expected);
            figures.add(self.name, account.name, cost);
        }
        let seconds = started_at.elapsed().as_secs_f64();
        writeln!(
            io::stderr(),
            "{}: a checkpoint within {seconds:.0} s",
            self.name
        )?;
        Ok(seconds)
    }
}

impl Account {
    fn open(name: &'static str, pids: impl IntoIterator<Item = u32>) -> Result<Self> {
        let mut readings = Vec::new();
        for pid in pids {
            readings.push((pid, CpuTime::of_process(pid)?));
        }
        Ok(Self {
            name,
            readings,
            total: Duration::ZERO,
        })
    }

    /// Returns the CPU time since the last reading, and adds it to the total.
    fn update(&mut self) -> Result<Duration> {
        let mut used = Duration::ZERO;
        for (pid, reading) in &mut self.readings {
            let now = CpuTime::of_process(*pid)?;
            used += now.since(reading);
            *reading = now;
        }
        self.total += used;
        Ok(used)
    }
}

/// Returns the number of deliveries.
fn publish_for_a_slice(fleet: &mut Fleet) -> Result<u64> {
    let started_at = Instant::now();
    let before = fleet.counts().expected;
    while started_at.elapsed() < SLICE {
        fleet.publish(1)?;
        fleet.settle()?;
    }
    Ok(fleet.counts().expected - before)
}

fn microseconds_each(time: Duration, count: u64) -> f64 {
    time.as_secs_f64() * 1e6 / count as f64
}
