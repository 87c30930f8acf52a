//! Measures the gateway and the baseline alternately, and compares them.
//!
//! The speed of a shared machine varies from minute to minute, so absolute figures are unreliable. In each
//! round both servers run the same load back to back, and the result is the ratio within the round.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::generator::{Measurement, Subject, Window};
use crate::process::{self, Server};
use crate::procfs::Machine;
use crate::report::Figures;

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

/// The flags of a comparison with the baseline.
#[derive(clap::Args, Clone, Debug)]
pub struct CompareArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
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
}

impl RoundsArgs {
    /// Sets the generator's niceness, pins it to its core, and returns the measurement window.
    ///
    /// # Errors
    /// Fails if the core or the niceness is not permitted.
    pub fn set_up_generator(&self) -> Result<Window> {
        process::pin(self.generator_core)?;
        self.set_up_unpinned_generator()
    }

    /// Like [`Self::set_up_generator`], but leaves the generator and its children free to use all cores.
    ///
    /// # Errors
    /// Fails if the niceness is not permitted.
    pub fn set_up_unpinned_generator(&self) -> Result<Window> {
        rustix::process::setpriority_process(None, self.nice)
            .with_context(|| format!("cannot set niceness {}", self.nice))?;
        Ok(Window {
            warmup: self.warmup,
            measured: self.measured,
        })
    }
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
        let CompareArgs { gateway, schedule } = args;
        let window = schedule.set_up_generator()?;
        let gateway = gateway.server(&[]);
        let (name, values) = self.setting;
        let mut figures = Figures::default();
        for round in 1..=schedule.rounds {
            for &value in values {
                let title = format!("{name} {value}");
                let mut one = |server: &Server| {
                    let running = server.start(Some(schedule.server_core))?;
                    measure(&running.subject(), window, value)
                        .with_context(|| format!("{server:?}, {title}"))
                };
                // Alternate the order, so that a drift in the machine's speed favours neither side.
                let (baseline, gateway) = if round % 2 == 1 {
                    (one(&Server::Baseline)?, one(&gateway)?)
                } else {
                    let gateway = one(&gateway)?;
                    (one(&Server::Baseline)?, gateway)
                };
                record(&mut figures, &title, baseline, gateway);
            }
            writeln!(io::stderr(), "round {round}/{}", schedule.rounds)?;
        }
        let about = format!(
            "gateway against baseline, per {}; ratio of rates; {}",
            self.operation, self.load
        );
        figures.report(self.benchmark, &about, &machine)
    }
}

/// Adds the figures of one round. Ratios are taken here, so their median is not the ratio of the medians.
fn record(figures: &mut Figures, title: &str, baseline: Measurement, gateway: Measurement) {
    let cpu = format!("{title}: CPU ns");
    let rate = format!("{title}: per second");
    for (row, side) in [("baseline", baseline), ("gateway", gateway)] {
        figures.add(&cpu, row, side.cpu_ns_per_operation());
        figures.add(&rate, row, side.operations_per_second());
    }
    let ratio = gateway.operations_per_cpu_second() / baseline.operations_per_cpu_second();
    figures.add(&cpu, "ratio", ratio);
    let ratio = gateway.operations_per_second() / baseline.operations_per_second();
    figures.add(&rate, "ratio", ratio);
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
    use crate::stats::Summary;

    /// Returns a row of the CPU times of rounds in which the baseline and the gateway needed these nanoseconds.
    fn summarize(rounds: &[(u64, u64)], row: &str) -> Summary {
        let one = |cpu_ns| Measurement {
            operations: 1_000,
            cpu_ns,
            wall_ns: 4_000_000,
        };
        let mut figures = Figures::default();
        for &(baseline, gateway) in rounds {
            record(&mut figures, "burst 1", one(baseline), one(gateway));
        }
        figures.summary("burst 1: CPU ns", row).unwrap()
    }

    #[test]
    fn ratio_is_below_one_when_the_gateway_needs_more_cpu() {
        assert_eq!(summarize(&[(1_000_000, 1_250_000)], "ratio").median, 0.8);
    }

    #[test]
    fn the_ratio_is_the_median_of_the_rounds_ratios() {
        // The second round is slower for both sides. The ratio of the medians would be 1.
        let rounds = [(100, 200), (1_000, 2_000), (300, 200)];
        let ratio = summarize(&rounds, "ratio");
        assert_eq!(
            (ratio.minimum, ratio.median, ratio.maximum),
            (0.5, 0.5, 1.5)
        );
        assert_eq!(summarize(&rounds, "baseline").median, 0.3);
    }

    #[test]
    fn seconds_may_be_fractions() {
        assert_eq!(parse_seconds("0.5").unwrap(), Duration::from_millis(500));
        assert!(parse_seconds("-1").is_err());
    }
}
