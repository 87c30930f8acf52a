//! The `growth` command: how costs change with the number of subscribers, groups, threads and gateways.

mod cluster;
mod page;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::cluster::subject;
use crate::compare::{GatewayArgs, parse_seconds};
use crate::generator::fanout::{self, FanoutPlan};
use crate::generator::groups::{self, GroupsPlan};
use crate::generator::inbound::{self, InboundPlan};
use crate::generator::{Measurement, Subject, Window};
use crate::process::{self, Server};
use crate::procfs::Machine;
use crate::report;
use page::{Chart, Results};

const PAYLOAD_BYTES: usize = 128;

/// Measure how costs grow with subscribers, groups, threads and gateways, and write a page with plots.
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

    fn fanout_plan(&self, subscribers: u32, burst: u32) -> FanoutPlan {
        let subscribers = subscribers as usize;
        FanoutPlan {
            subscribers,
            publishers: 1,
            burst,
            payload_bytes: PAYLOAD_BYTES,
            window: self.window(),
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
        measure_threads(args, machine.cores, &mut results);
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
                results.attempt(
                    &format!("{line}, {subscribers} subscribers, bursts of {burst}"),
                    |results| {
                        let plan = args.fanout_plan(subscribers, burst);
                        let measurement =
                            apply(&server, &[0], 1, |subject| fanout::run(subject, &plan))?;
                        results.record(
                            chart,
                            line,
                            subscribers,
                            measurement.cpu_ns_per_operation() / 1e3,
                        );
                        Ok(())
                    },
                );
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
                let measurement = apply(&args.server(), &[0], 1, |subject| {
                    groups::run(subject, &plan)
                })?;
                results.record(
                    Chart::Publish,
                    line,
                    step,
                    measurement.cpu_ns_per_operation() / 1e3,
                );
                Ok(())
            });
        }
    }
}

fn measure_threads(args: &GrowthArgs, cores: usize, results: &mut Results) {
    let deliveries = args.fanout_plan(1000, 8);
    let publishes = InboundPlan {
        publishers: 64,
        burst: 16,
        payload_bytes: PAYLOAD_BYTES,
        window: args.window(),
    };
    // The gateway starts one thread for each core that it may use.
    for (threads, server_cores) in [(1, &[0][..]), (2, &[0, 1])] {
        for (line, is_fanout) in [("deliveries", true), ("publishes", false)] {
            results.attempt(&format!("{line} on {threads} thread(s)"), |results| {
                let measurement =
                    apply(&args.server(), server_cores, cores.min(3) - 1, |subject| {
                        if is_fanout {
                            fanout::run(subject, &deliveries)
                        } else {
                            inbound::run(subject, &publishes)
                        }
                    })?;
                results.record(
                    Chart::Throughput,
                    line,
                    threads,
                    measurement.operations_per_second() / 1e3,
                );
                results.record(
                    Chart::ThreadCost,
                    line,
                    threads,
                    measurement.cpu_ns_per_operation() / 1e3,
                );
                Ok(())
            });
        }
    }
}

/// Starts `server` on `server_cores`, and runs `load` against it on `generator_core`.
fn apply(
    server: &Server,
    server_cores: &[usize],
    generator_core: usize,
    load: impl FnOnce(&Subject) -> Result<Measurement>,
) -> Result<Measurement> {
    process::pin_to_cores(server_cores)?;
    let running = server.start(None)?;
    process::pin(generator_core)?;
    load(&subject(&running))
}
