//! Measures the gateway and the baseline alternately, and compares them.
//!
//! The speed of a shared machine varies from minute to minute, so absolute figures are unreliable. In each
//! round both servers run the same load back to back, and the result is the ratio within the round.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::generator::{Measurement, Subject, Window};
use crate::process::{self, Server};
use crate::procfs::Machine;
use crate::report;
use crate::stats::Summary;

/// The flags that say how to start the gateway.
#[derive(clap::Args, Clone, Debug)]
pub struct GatewayArgs {
    /// The gateway's binary; it is run as `BINARY serve --listen 127.0.0.1:0 --access-key KEY`.
    #[arg(long, default_value = "target/release/oncewire", value_name = "BINARY")]
    pub gateway: PathBuf,
    /// Extra argument for the gateway's `serve`; can be repeated.
    #[arg(
        long = "gateway-arg",
        value_name = "ARGUMENT",
        allow_hyphen_values = true
    )]
    pub gateway_arguments: Vec<String>,
}

/// The flags that select the server to compare with the baseline.
#[derive(clap::Args, Clone, Debug)]
pub struct ServerArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// Measure the baseline in place of the gateway. The ratio's distance from 1 shows this machine's noise.
    #[arg(long)]
    baseline_against_itself: bool,
}

/// The flags of a comparison with the baseline.
#[derive(clap::Args, Clone, Debug)]
pub struct CompareArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    schedule: RoundsArgs,
}

/// The flags for the number and length of the rounds, and for the cores to use.
#[derive(clap::Args, Clone, Debug)]
pub struct RoundsArgs {
    /// How many times each side is measured, with a fresh process each time.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Seconds of load before counting begins.
    #[arg(long, default_value = "1", value_parser = parse_seconds, value_name = "SECONDS")]
    pub warmup: Duration,
    /// Seconds of load that are counted.
    #[arg(long, default_value = "3", value_parser = parse_seconds, value_name = "SECONDS")]
    pub measured: Duration,
    /// The core that the servers are pinned to.
    #[arg(long, default_value_t = 0)]
    pub server_core: usize,
    /// The core that the load generator is pinned to.
    #[arg(long, default_value_t = 1)]
    generator_core: usize,
    /// Niceness of the generator and the servers. Negative values need privileges, and help on a shared
    /// machine.
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    nice: i32,
}

impl GatewayArgs {
    /// Returns the gateway to start. `arguments` precede those given with `--gateway-arg`.
    pub fn server(&self, arguments: &[String]) -> Server {
        let arguments = [arguments, &self.gateway_arguments].concat();
        Server::Gateway {
            binary: self.gateway.clone(),
            arguments,
        }
    }

    /// Writes `settings` to `file`, and starts the gateway with that configuration. It logs only errors.
    ///
    /// # Errors
    /// Fails if the file can't be written, or the gateway can't be started or pinned.
    pub fn start_with(
        &self,
        file: &std::path::Path,
        settings: &str,
        arguments: &[String],
        schedule: &RoundsArgs,
    ) -> Result<(process::RunningServer, Subject)> {
        std::fs::write(file, settings)?;
        let arguments = [
            arguments,
            &[
                format!("--config={}", file.display()),
                "--log=error".to_owned(),
            ],
        ]
        .concat();
        let running = self.server(&arguments).start(Some(schedule.server_core))?;
        let subject = Subject {
            endpoint: running.endpoint.clone(),
            pid: running.pid(),
        };
        Ok((running, subject))
    }
}

impl RoundsArgs {
    /// Sets the generator's niceness, pins it to its core, and returns the measurement window.
    ///
    /// # Errors
    /// Fails if the core or the niceness is not permitted.
    pub fn set_up_generator(&self) -> Result<Window> {
        rustix::process::setpriority_process(None, self.nice)
            .with_context(|| format!("cannot set niceness {}", self.nice))?;
        process::pin(self.generator_core)?;
        Ok(Window {
            warmup: self.warmup,
            measured: self.measured,
        })
    }

    /// Builds the header of a report on these rounds.
    pub fn header(
        &self,
        benchmark: &'static str,
        operation: &'static str,
        machine: Machine,
    ) -> ReportHeader {
        ReportHeader {
            benchmark,
            operation,
            command: report::command_line(),
            machine,
            warmup_seconds: self.warmup.as_secs_f64(),
            measured_seconds: self.measured.as_secs_f64(),
        }
    }
}

/// The fields common to all reports on rounds.
#[derive(Serialize)]
pub struct ReportHeader {
    benchmark: &'static str,
    operation: &'static str,
    command: String,
    /// The state of the machine before the first round.
    pub machine: Machine,
    warmup_seconds: f64,
    measured_seconds: f64,
}

/// A comparison: one kind of operation, and the values of the one setting that is varied.
pub struct Comparison<'a> {
    /// The command's name.
    pub benchmark: &'static str,
    /// The name of the operation that is counted.
    pub operation: &'static str,
    /// The setting that is varied, and its values.
    pub setting: (&'static str, &'a [u32]),
    /// All other settings.
    pub load: serde_json::Value,
}

impl ServerArgs {
    /// The program to compare with the baseline.
    pub fn server(&self) -> Server {
        if self.baseline_against_itself {
            return Server::Baseline;
        }
        self.gateway.server(&[])
    }
}

impl Comparison<'_> {
    /// Runs all rounds and reports: JSON on standard output, progress and a table on standard error.
    ///
    /// # Errors
    /// A server cannot be started or pinned, or `measure` fails.
    pub fn run(
        &self,
        args: &CompareArgs,
        mut measure: impl FnMut(&Subject, Window, u32) -> Result<Measurement>,
    ) -> Result<()> {
        let machine = Machine::describe()?;
        let CompareArgs {
            server: compared,
            schedule,
        } = args;
        let window = schedule.set_up_generator()?;
        let (name, values) = self.setting;
        let mut cells: Vec<(u32, Vec<Round>)> =
            values.iter().map(|value| (*value, Vec::new())).collect();
        for index in 0..schedule.rounds {
            for (value, rounds) in &mut cells {
                let mut one = |server: Server| -> Result<Measurement> {
                    let running = server.start(Some(schedule.server_core))?;
                    let subject = Subject {
                        endpoint: running.endpoint.clone(),
                        pid: running.pid(),
                    };
                    measure(&subject, window, *value)
                        .with_context(|| format!("{server:?}, {name} {value}"))
                };
                // Alternate the order, so that a drift in the machine's speed favours neither side.
                let round = if index % 2 == 0 {
                    let baseline = one(Server::Baseline)?;
                    Round {
                        baseline,
                        subject: one(compared.server())?,
                    }
                } else {
                    let subject = one(compared.server())?;
                    Round {
                        subject,
                        baseline: one(Server::Baseline)?,
                    }
                };
                writeln!(
                    io::stderr(),
                    "round {}/{}, {name} {value}: ratio {:.3}",
                    index + 1,
                    schedule.rounds,
                    round.ratio()
                )?;
                rounds.push(round);
            }
        }
        let cells = cells
            .into_iter()
            .map(|(value, rounds)| Cell::from_rounds(name, value, rounds));
        let report = Report {
            header: schedule.header(self.benchmark, self.operation, machine),
            subject: if compared.baseline_against_itself {
                "baseline"
            } else {
                "gateway"
            },
            load: &self.load,
            cells: cells.collect::<Result<_>>()?,
        };
        report.write_table(&mut io::stderr())?;
        report::print_json(&report)
    }
}

/// Both servers under the same load, one shortly after the other.
#[derive(Clone, Copy, Debug, Serialize)]
struct Round {
    baseline: Measurement,
    subject: Measurement,
}

impl Round {
    /// The subject's operations per CPU-second relative to the baseline's.
    fn ratio(&self) -> f64 {
        self.subject.operations_per_cpu_second() / self.baseline.operations_per_cpu_second()
    }

    /// The subject's operations per wall-clock second relative to the baseline's.
    fn ratio_per_second(&self) -> f64 {
        self.subject.operations_per_second() / self.baseline.operations_per_second()
    }
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    header: ReportHeader,
    subject: &'static str,
    load: &'a serde_json::Value,
    cells: Vec<Cell>,
}

/// All rounds of one value of the setting that is varied.
#[derive(Serialize)]
struct Cell {
    setting: &'static str,
    value: u32,
    /// Median and spread of the rounds' ratios, not the ratio of the medians.
    ratio: Summary,
    /// Like `ratio`, for wall-clock rates.
    ratio_per_second: Summary,
    baseline: Side,
    subject: Side,
    rounds: Vec<Round>,
}

#[derive(Serialize)]
struct Side {
    cpu_ns_per_operation: Summary,
    operations_per_cpu_second: Summary,
    /// The wall-clock rate. For a CPU-bound server, this is the throughput of one core.
    operations_per_second: Summary,
    /// The share of its core that the server used. Below 1, it waited for the generator or other processes.
    core_share: Summary,
}

impl Cell {
    fn from_rounds(setting: &'static str, value: u32, rounds: Vec<Round>) -> Result<Self> {
        Ok(Self {
            setting,
            value,
            ratio: Summary::of(rounds.iter().map(Round::ratio))?,
            ratio_per_second: Summary::of(rounds.iter().map(Round::ratio_per_second))?,
            baseline: Side::from_measurements(|| rounds.iter().map(|round| round.baseline))?,
            subject: Side::from_measurements(|| rounds.iter().map(|round| round.subject))?,
            rounds,
        })
    }
}

impl Side {
    fn from_measurements<I: Iterator<Item = Measurement>>(
        measurements: impl Fn() -> I,
    ) -> Result<Self> {
        Ok(Self {
            cpu_ns_per_operation: Summary::of(
                measurements().map(|one| one.cpu_ns_per_operation()),
            )?,
            operations_per_cpu_second: Summary::of(
                measurements().map(|one| one.operations_per_cpu_second()),
            )?,
            operations_per_second: Summary::of(
                measurements().map(|one| one.operations_per_second()),
            )?,
            core_share: Summary::of(
                measurements().map(|one| one.cpu_ns as f64 / one.wall_ns as f64),
            )?,
        })
    }
}

impl Report<'_> {
    fn write_table(&self, out: &mut impl io::Write) -> Result<()> {
        let Self {
            header:
                ReportHeader {
                    benchmark,
                    operation,
                    machine,
                    ..
                },
            subject,
            ..
        } = self;
        let about = format!(
            "{benchmark}: {subject} against baseline, server CPU ns per {operation}; ratio of rates; {}",
            self.load
        );
        report::write_titles(out, &about, machine)?;
        for cell in &self.cells {
            let name = format!("{} {}", cell.setting, cell.value);
            report::write_row(
                out,
                &name,
                "baseline",
                &cell.baseline.cpu_ns_per_operation,
                0,
            )?;
            report::write_row(out, "", subject, &cell.subject.cpu_ns_per_operation, 0)?;
            report::write_row(out, "", "ratio", &cell.ratio, 3)?;
            report::write_row(
                out,
                "per second",
                "baseline",
                &cell.baseline.operations_per_second,
                0,
            )?;
            report::write_row(out, "", subject, &cell.subject.operations_per_second, 0)?;
            report::write_row(out, "", "ratio", &cell.ratio_per_second, 3)?;
        }
        Ok(())
    }
}

/// Parses a flag's value as a number of seconds.
///
/// # Errors
/// Fails if it is not a number, is negative, or is too large.
pub fn parse_seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(baseline_ns: u64, subject_ns: u64) -> Round {
        let one = |cpu_ns| Measurement {
            operations: 1_000,
            cpu_ns,
            wall_ns: 4_000_000,
        };
        Round {
            baseline: one(baseline_ns),
            subject: one(subject_ns),
        }
    }

    #[test]
    fn ratio_is_below_one_when_the_subject_needs_more_cpu() {
        assert_eq!(round(1_000_000, 1_250_000).ratio(), 0.8);
    }

    #[test]
    fn a_cell_takes_the_median_of_the_ratios() {
        // The second round is slower for both sides. The ratio of the medians would be 1.
        let rounds = vec![round(100, 200), round(1_000, 2_000), round(300, 200)];
        let cell = Cell::from_rounds("burst", 1, rounds).unwrap();
        assert_eq!(
            (cell.ratio.minimum, cell.ratio.median, cell.ratio.maximum),
            (0.5, 0.5, 1.5)
        );
        assert_eq!(cell.baseline.cpu_ns_per_operation.median, 0.3);
        assert_eq!(cell.baseline.core_share.maximum, 0.000_25);
    }

    #[test]
    fn seconds_may_be_fractions() {
        assert_eq!(parse_seconds("0.5").unwrap(), Duration::from_millis(500));
        assert!(parse_seconds("-1").is_err());
    }
}
