//! `background-load`: the cost of a delivery in an in-memory hub while another hub writes to disk.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;

use super::fanout::LoadArgs;
use crate::compare::{GatewayArgs, ReportHeader, RoundsArgs};
use crate::generator::steady::{SteadyLoad, SteadyPlan};
use crate::generator::{Measurement, Subject, Window, fanout};
use crate::process::{self, ScratchDirectory};
use crate::procfs::{CpuTime, Machine};
use crate::report;
use crate::stats::Summary;

/// The hub that writes to disk. The hub of the fan-out is in memory.
const LOADED_HUB: &str = "loaded";
/// The warm-up of the background load, and the time over which its own cost is measured.
const LOAD_WARMUP: Duration = Duration::from_secs(1);
const LOAD_MEASURED: Duration = Duration::from_secs(3);

/// Measure the cost of a delivery in an in-memory hub while another hub of the same gateway writes to disk.
///
/// Each round runs the load of `fanout` twice in fresh processes: alone, and with a background publisher in a
/// hub with durability `sync`. The background publisher's own cost is measured first and subtracted. `ratio`
/// is deliveries per CPU-second with the background load, divided by those without it.
#[derive(clap::Args)]
pub struct BackgroundLoadArgs {
    /// Directory for temporary files. It must be on the disk that you want to measure.
    #[arg(long, default_value = ".", value_name = "DIRECTORY")]
    directory: PathBuf,
    #[command(flatten)]
    load: LoadArgs,
    /// Publishes that a publisher of the fan-out sends at once.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1024))]
    burst: u32,
    /// Background publishes per second.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(100..=100_000))]
    rate: u32,
    #[command(flatten)]
    gateway: GatewayArgs,
    #[command(flatten)]
    schedule: RoundsArgs,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    header: ReportHeader,
    /// Median and spread of the rounds' ratios: the result.
    ratio: Summary,
    alone_cpu_ns_per_delivery: Summary,
    loaded_cpu_ns_per_delivery: Summary,
    rounds: Vec<Round>,
}

/// One measurement without the background load and one with it, taken back to back.
#[derive(Clone, Copy, Debug, Serialize)]
struct Round {
    alone: Measurement,
    loaded: Measurement,
    load: Load,
}

/// The cost and rate of the background load.
#[derive(Clone, Copy, Debug, Serialize)]
struct Load {
    /// CPU time of the server for each publish, without the fan-out.
    cpu_ns_per_publish: f64,
    /// Acknowledged publishes per second during the fan-out.
    publishes_per_second: f64,
}

impl Round {
    fn alone_ns(&self) -> f64 {
        self.alone.cpu_ns_per_operation()
    }

    /// CPU time per delivery, without that of the loaded hub's publishes.
    fn loaded_ns(&self) -> f64 {
        let Load {
            cpu_ns_per_publish,
            publishes_per_second,
        } = self.load;
        let load_ns = cpu_ns_per_publish * publishes_per_second * self.loaded.wall_ns as f64 / 1e9;
        (self.loaded.cpu_ns as f64 - load_ns) / self.loaded.operations as f64
    }

    fn ratio(&self) -> f64 {
        self.alone_ns() / self.loaded_ns()
    }
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started or pinned, or if a load fails.
pub fn run(args: &BackgroundLoadArgs) -> Result<()> {
    process::allow_descriptors(args.load.descriptors())?;
    let machine = Machine::describe()?;
    let window = args.schedule.set_up_generator()?;
    let mut rounds = Vec::new();
    for index in 0..args.schedule.rounds {
        // Alternate the order, so that a drift in the machine's speed favours neither side.
        let round = if index % 2 == 0 {
            let (alone, _) = measure(args, window, false)?;
            let (loaded, load) = measure(args, window, true)?;
            Round {
                alone,
                loaded,
                load: load.context("no load")?,
            }
        } else {
            let (loaded, load) = measure(args, window, true)?;
            Round {
                alone: measure(args, window, false)?.0,
                loaded,
                load: load.context("no load")?,
            }
        };
        writeln!(
            io::stderr(),
            "round {}/{}: {:.0} ns alone, {:.0} ns with {:.0} background publishes per second; ratio {:.3}",
            index + 1,
            args.schedule.rounds,
            round.alone_ns(),
            round.loaded_ns(),
            round.load.publishes_per_second,
            round.ratio()
        )?;
        rounds.push(round);
    }
    let report = Report {
        header: args.schedule.header("background-load", "delivery", machine),
        ratio: Summary::of(rounds.iter().map(Round::ratio))?,
        alone_cpu_ns_per_delivery: Summary::of(rounds.iter().map(Round::alone_ns))?,
        loaded_cpu_ns_per_delivery: Summary::of(rounds.iter().map(Round::loaded_ns))?,
        rounds,
    };
    let mut out = io::stderr();
    report::write_titles(
        &mut out,
        "background-load: server CPU ns per delivery; ratio of rates",
        &report.header.machine,
    )?;
    report::write_row(
        &mut out,
        "delivery",
        "alone",
        &report.alone_cpu_ns_per_delivery,
        0,
    )?;
    report::write_row(
        &mut out,
        "",
        "loaded",
        &report.loaded_cpu_ns_per_delivery,
        0,
    )?;
    report::write_row(&mut out, "", "ratio", &report.ratio, 3)?;
    report::print_json(&report)
}

/// Measures the fan-out in a fresh process, with the background load if `is_loaded`.
fn measure(
    args: &BackgroundLoadArgs,
    window: Window,
    is_loaded: bool,
) -> Result<(Measurement, Option<Load>)> {
    let scratch = ScratchDirectory::for_run(&args.directory, "background-load");
    fs::create_dir_all(scratch.path())?;
    let config = scratch.path().join("gateway.toml");
    let hubs = format!(
        "[hubs.\"{}\"]\ndurability = \"memory\"\n[hubs.\"{LOADED_HUB}\"]\ndurability = \"sync\"\n",
        crate::message::HUB
    );
    fs::write(&config, hubs)?;
    let text = |path: PathBuf| {
        path.into_os_string()
            .into_string()
            .ok()
            .context("a path is not valid UTF-8")
    };
    let arguments = [
        "--config".to_owned(),
        text(config)?,
        "--store".to_owned(),
        "disk".to_owned(),
        "--data-dir".to_owned(),
        text(scratch.path().join("data"))?,
    ];
    let running = args
        .gateway
        .server(&arguments)
        .start(Some(args.schedule.server_core))?;
    let subject = Subject {
        endpoint: running.endpoint.clone(),
        pid: running.pid(),
    };
    let plan = args.load.plan(args.burst, window);
    if !is_loaded {
        return Ok((fanout::run(&subject, &plan)?, None));
    }
    let steady = SteadyPlan {
        hub: LOADED_HUB,
        rate: args.rate,
        payload_bytes: 200,
    };
    let load = SteadyLoad::start(&subject.endpoint, steady)?;
    std::thread::sleep(LOAD_WARMUP);
    let before = load.acknowledged();
    let cpu = CpuTime::of_process(subject.pid)?;
    std::thread::sleep(LOAD_MEASURED);
    let cpu_ns = CpuTime::of_process(subject.pid)?.since(&cpu).as_nanos() as f64;
    let published = load.acknowledged() - before;
    ensure!(
        published > 0,
        "no publish to the loaded hub was acknowledged"
    );
    let before = load.acknowledged();
    let started_at = Instant::now();
    let measurement = fanout::run(&subject, &plan)?;
    let publishes_per_second =
        (load.acknowledged() - before) as f64 / started_at.elapsed().as_secs_f64();
    load.stop()?;
    let load = Load {
        cpu_ns_per_publish: cpu_ns / published as f64,
        publishes_per_second,
    };
    Ok((measurement, Some(load)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cost_of_the_background_load_is_subtracted() {
        let alone = Measurement {
            operations: 1_000,
            cpu_ns: 1_000_000,
            wall_ns: 1_000_000_000,
        };
        let loaded = Measurement {
            cpu_ns: 1_250_000,
            ..alone
        };
        let load = Load {
            cpu_ns_per_publish: 50.0,
            publishes_per_second: 5_000.0,
        };
        assert_eq!(
            Round {
                alone,
                loaded,
                load
            }
            .ratio(),
            1.0
        );
    }
}
