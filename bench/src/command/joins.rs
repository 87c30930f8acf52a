//! The `joins` command: the cost of a join for a client that is in many groups.

use std::io::{self, Write as _};

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::compare::{GatewayArgs, ReportHeader, RoundsArgs};
use crate::generator::joins::{self, JoinsPlan};
use crate::generator::{Measurement, Subject};
use crate::procfs::Machine;
use crate::report;
use crate::stats::Summary;

/// Measure server CPU time per join and leave, depending on how many groups the client is in.
///
/// Each round measures every group count in a fresh process. `ratio` is the cost divided by the cost for the
/// first group count in the same round.
#[derive(clap::Args)]
pub struct JoinsArgs {
    /// Groups that the client is in, including the one that it joins and leaves. The default limit is 10,000.
    #[arg(long, value_delimiter = ',', default_value = "1,100,10000",
          value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    groups: Vec<u32>,
    /// Pairs of a join and a leave that are sent at once.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    burst: u32,
    #[command(flatten)]
    gateway: GatewayArgs,
    #[command(flatten)]
    schedule: RoundsArgs,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    header: ReportHeader,
    burst: u32,
    cells: Vec<Cell>,
}

#[derive(Serialize)]
struct Cell {
    groups: u32,
    /// The cost divided by that of the first cell in the same round.
    ratio: Summary,
    cpu_ns_per_pair: Summary,
    rounds: Vec<Measurement>,
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started or pinned, or if it refuses a request.
pub fn run(args: &JoinsArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let window = args.schedule.set_up_generator()?;
    let mut rounds: Vec<Vec<Measurement>> = vec![Vec::new(); args.groups.len()];
    for index in 0..args.schedule.rounds {
        // Alternate the order, so that a drift in the machine's speed favours no cell.
        let mut order: Vec<usize> = (0..args.groups.len()).collect();
        if index % 2 == 1 {
            order.reverse();
        }
        for cell in order {
            let running = args
                .gateway
                .server(&[])
                .start(Some(args.schedule.server_core))?;
            let subject = Subject {
                endpoint: running.endpoint.clone(),
                pid: running.pid(),
            };
            let plan = JoinsPlan {
                groups: args.groups[cell],
                burst: args.burst,
                window,
            };
            rounds[cell].push(joins::run(&subject, &plan)?);
        }
        writeln!(io::stderr(), "round {}/{}", index + 1, args.schedule.rounds)?;
    }
    let first = rounds.first().context("no number of groups")?.clone();
    let cells = args
        .groups
        .iter()
        .zip(rounds)
        .map(|(groups, rounds)| Cell::from_rounds(*groups, &first, rounds));
    let report = Report {
        header: args.schedule.header("joins", "join and leave", machine),
        burst: args.burst,
        cells: cells.collect::<Result<_>>()?,
    };
    let mut out = io::stderr();
    let about = "joins: server CPU ns per join and leave; ratio to the first number of groups";
    report::write_titles(&mut out, about, &report.header.machine)?;
    for cell in &report.cells {
        report::write_row(
            &mut out,
            &format!("{} groups", cell.groups),
            "ns",
            &cell.cpu_ns_per_pair,
            0,
        )?;
        report::write_row(&mut out, "", "ratio", &cell.ratio, 3)?;
    }
    report::print_json(&report)
}

impl Cell {
    fn from_rounds(groups: u32, first: &[Measurement], rounds: Vec<Measurement>) -> Result<Self> {
        let cost = Measurement::cpu_ns_per_operation;
        Ok(Self {
            groups,
            ratio: Summary::of(
                rounds
                    .iter()
                    .zip(first)
                    .map(|(one, first)| cost(one) / cost(first)),
            )?,
            cpu_ns_per_pair: Summary::of(rounds.iter().map(cost))?,
            rounds,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_is_computed_per_round() {
        let from_rounds = |cpu_ns| Measurement {
            operations: 10,
            cpu_ns,
            wall_ns: 1,
        };
        let cell = Cell::from_rounds(
            100,
            &[from_rounds(100), from_rounds(200)],
            vec![from_rounds(150), from_rounds(300)],
        )
        .unwrap();
        assert_eq!((cell.ratio.minimum, cell.ratio.maximum), (1.5, 1.5));
        assert_eq!(
            (cell.cpu_ns_per_pair.minimum, cell.cpu_ns_per_pair.maximum),
            (15.0, 30.0)
        );
    }
}
