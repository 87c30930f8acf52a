//! The `growth` command: how costs change with the number of subscribers, groups, gateways and hubs.

mod cluster;
mod page;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::compare::{GatewayArgs, parse_seconds};
use crate::generator::fanout::{self, FanoutPlan};
use crate::generator::groups::{self, GroupsPlan};
use crate::generator::{Measurement, Subject, Window};
use crate::process::{self, Server};
use crate::procfs::Machine;
use crate::report;
use page::{Chart, Results};

const PAYLOAD_BYTES: usize = 128;

/// Measure how costs grow with subscribers, groups, gateways and hubs, and write a page with plots.
///
/// The page explains each load, and marks every cost per unit that grows by more than half. A measurement that
/// fails is listed there, and fails the command after the others have run. The JSON has every round's value.
///
/// Needs two cores and nats-server: run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER. With the
/// defaults it takes about five minutes.
#[derive(clap::Args)]
pub struct GrowthArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// The documentation to write into: `reference/growth.md` with its plots, and the capacity of a set of
    /// gateways in `operations/sizing.md`.
    #[arg(long, default_value = "docs", value_name = "DIRECTORY")]
    docs: PathBuf,
    /// How many times each figure is measured, with fresh gateways each time.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each load that are counted. A warm-up takes a third of that. Clusters get twice as long.
    #[arg(long, default_value = "1", value_parser = parse_seconds, value_name = "SECONDS")]
    measured: Duration,
    /// Members of the one group whose deliveries are measured.
    #[arg(long, value_delimiter = ',', default_value = "100,1000,10000", value_parser = clap::value_parser!(u32).range(1..))]
    subscribers: Vec<u32>,
    /// Groups that are published to in turn.
    #[arg(long, value_delimiter = ',', default_value = "1,100,10000", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    groups: Vec<u32>,
    #[command(flatten)]
    cluster: cluster::LoadArgs,
}

impl GrowthArgs {
    fn window(&self) -> Window {
        Window {
            warmup: self.measured / 3,
            measured: self.measured,
        }
    }

    fn server(&self) -> Server {
        self.gateway.server(&["--log=error".to_owned()])
    }
}

/// Runs the command.
///
/// # Errors
/// Fails if a measurement does, or if the documentation can't be written.
pub fn run(args: &GrowthArgs) -> Result<()> {
    let sockets = args
        .subscribers
        .iter()
        .chain(&args.groups)
        .fold(args.cluster.sockets(), |a, b| a.max(*b));
    process::allow_descriptors(u64::from(sockets) * 9 / 8 + 1024)?;
    let machine = Machine::describe()?;
    let mut results = Results::default();
    // Clusters need all cores, so measure them before `apply` pins this process: children inherit that.
    results.attempt("clusters", |results| cluster::measure(args, results));
    for _ in 0..args.rounds {
        measure_subscribers(args, &mut results);
        measure_groups(args, &mut results);
    }
    let command = report::command_line();
    report::print_json(
        &json!({ "benchmark": "growth", "command": command, "machine": machine, "results": results }),
    )?;
    page::write(&args.docs, &results, &machine, &args.cluster.describe())?;
    ensure!(
        results.failures.is_empty(),
        "measurements failed: {}",
        results.failures.join("; ")
    );
    Ok(())
}

fn measure_subscribers(args: &GrowthArgs, results: &mut Results) {
    for (chart, burst) in [(Chart::Delivery, 1), (Chart::DeliveryInBursts, 8)] {
        for &subscribers in &args.subscribers {
            for (line, server) in [
                ("Oncewire", args.server()),
                (page::BASELINE, Server::Baseline),
            ] {
                let plan = FanoutPlan {
                    subscribers: subscribers as usize,
                    publishers: 1,
                    burst,
                    payload_bytes: PAYLOAD_BYTES,
                    window: args.window(),
                };
                let name = format!("{line}, {subscribers} subscribers, bursts of {burst}");
                results.attempt(&name, |results| {
                    let cost = apply(&server, |subject| fanout::run(subject, &plan))?;
                    results.record(chart, line, subscribers, cost);
                    Ok(())
                });
            }
        }
    }
}

fn measure_groups(args: &GrowthArgs, results: &mut Results) {
    for &step in &args.groups {
        let groups = step as usize;
        let window = args.window();
        for (line, members, burst) in [
            ("a session per group", groups, 1),
            ("one session, bursts of 16", 1, 16),
        ] {
            results.attempt(&format!("{groups} groups, {line}"), |results| {
                let plan = GroupsPlan {
                    groups,
                    members,
                    burst,
                    payload_bytes: PAYLOAD_BYTES,
                    window,
                };
                let cost = apply(&args.server(), |subject| groups::run(subject, &plan))?;
                results.record(Chart::Publish, line, step, cost);
                Ok(())
            });
        }
    }
}

/// Starts `server` on one core, and runs `load` against it on another. Returns the server's CPU time per operation,
/// in microseconds.
fn apply(server: &Server, load: impl FnOnce(&Subject) -> Result<Measurement>) -> Result<f64> {
    process::pin(1)?;
    let running = server.start(Some(0))?;
    Ok(load(&running.subject())?.cpu_ns_per_operation() / 1e3)
}
