//! Collects the results of `growth`, and writes them into the documentation.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::plot::{self, LineChart, Spread, number};
use crate::procfs::Machine;
use crate::report;
use crate::stats::Summary;

/// The name of the plotted line for the baseline, a minimal server that only writes to sockets.
pub const BASELINE: &str = "baseline";
/// The name of the plotted line for the mean over a set's gateways.
pub const EACH_GATEWAY: &str = "each gateway";
/// A cost is marked if it exceeds that of the first step by more than this factor.
const GROWTH_MAX: f64 = 1.5;

/// A plotted quantity. Its *steps* are the values on the horizontal axis, such as numbers of subscribers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Chart {
    Delivery,
    DeliveryInBursts,
    Publish,
    GatewayCpu,
    GatewayMemory,
    GatewayRate,
    Isolation,
    IsolationRate,
}

impl Chart {
    /// Returns the title and the label of the horizontal axis.
    fn labels(self) -> (&'static str, &'static str) {
        const OFFERED: &str = "publishes per second offered to the other hub";
        match self {
            Self::Delivery => ("CPU per delivery, one message at a time, µs", "subscribers"),
            Self::DeliveryInBursts => ("CPU per delivery, in bursts of 8, µs", "subscribers"),
            Self::Publish => ("CPU per publish and its delivery, µs", "groups"),
            Self::GatewayCpu => ("CPU, % of a core", "gateways"),
            Self::GatewayMemory => ("Resident memory, MiB", "gateways"),
            Self::GatewayRate => ("Publishes per second", "gateways"),
            Self::Isolation => (
                "CPU of each gateway of the measured set, % of a core",
                OFFERED,
            ),
            Self::IsolationRate => (
                "Publishes per second that the other hub acknowledged",
                OFFERED,
            ),
        }
    }

    /// Returns true if less is better. The other charts show rates.
    fn is_cost(self) -> bool {
        !matches!(self, Self::GatewayRate | Self::IsolationRate)
    }
}

/// The values of all rounds, and the measurements that failed.
#[derive(Default, Serialize)]
pub struct Results {
    /// By chart, line and step.
    values: BTreeMap<Chart, BTreeMap<&'static str, BTreeMap<u32, Vec<f64>>>>,
    pub failures: Vec<String>,
}

impl Results {
    /// Adds one round's value.
    pub fn record(&mut self, chart: Chart, line: &'static str, step: u32, value: f64) {
        self.values
            .entry(chart)
            .or_default()
            .entry(line)
            .or_default()
            .entry(step)
            .or_default()
            .push(value);
    }

    /// Runs a measurement and reports it on standard error. If it fails, records that.
    pub fn attempt(&mut self, name: &str, measure: impl FnOnce(&mut Self) -> Result<()>) {
        let started_at = Instant::now();
        let failure = measure(self)
            .err()
            .map(|error| format!("{name}: {error:#}"));
        // A failure to print progress must not stop the run.
        let _ = writeln!(
            io::stderr(),
            "{} ({:.1?})",
            failure.as_deref().unwrap_or(name),
            started_at.elapsed()
        );
        self.failures.extend(failure);
    }

    /// Returns a chart with the steps that all its lines have, or `None` if there are none.
    fn line_chart(&self, chart: Chart) -> Option<LineChart> {
        let lines = self.values.get(&chart)?;
        let mut steps: Vec<_> = lines.values().next()?.keys().collect();
        steps.retain(|step| lines.values().all(|line| line.contains_key(step)));
        let spreads = |line: &BTreeMap<u32, Vec<f64>>| {
            steps
                .iter()
                .filter_map(|step| spread(&line[step]))
                .collect()
        };
        let (title, axis) = chart.labels();
        (!steps.is_empty()).then(|| LineChart {
            title: title.to_owned(),
            axis: axis.to_owned(),
            steps: steps
                .iter()
                .map(|step| {
                    if **step < 100 {
                        step.to_string()
                    } else {
                        number(f64::from(**step))
                    }
                })
                .collect(),
            lines: lines
                .iter()
                .map(|(name, line)| ((*name).to_owned(), spreads(line)))
                .collect(),
        })
    }

    /// Returns the points of the [`EACH_GATEWAY`] line, as (number of gateways, median over the rounds).
    fn per_gateway(&self, chart: Chart) -> Vec<(f64, f64)> {
        let steps = self
            .values
            .get(&chart)
            .and_then(|lines| lines.get(EACH_GATEWAY))
            .into_iter()
            .flatten();
        steps
            .filter_map(|(count, values)| Some((f64::from(*count), spread(values)?.median)))
            .collect()
    }
}

fn spread(values: &[f64]) -> Option<Spread> {
    Summary::of(values.iter().copied()).ok().map(Spread::from)
}

/// Writes `reference/growth.md` and its plots below `docs`, and the capacity into `operations/sizing.md`.
/// `load` describes the load on a set of gateways.
///
/// # Errors
/// A file can't be written, or `sizing.md` has no place for the capacity.
pub fn write(docs: &Path, results: &Results, machine: &Machine, load: &str) -> Result<()> {
    let mut page = format!(
        "# Growth\n\n`oncewire-bench growth` wrote this page, for version {}. Machine: {machine}.\n\n\
         A figure is the median of the rounds, followed by their range. Messages have 128 bytes, and clients use the reliable JSON\n\
         subprotocol. *Growth* is the highest cost of a row divided by its first, so it is 1.00 if the cost falls.\n\
         It is **marked** above {GROWTH_MAX}.\n",
        env!("CARGO_PKG_VERSION")
    );
    for failure in &results.failures {
        page += &format!("\n**Failed:** `{failure}`\n");
    }
    for (heading, text, charts) in sections(load) {
        let drawn: Vec<_> = charts
            .iter()
            .filter_map(|chart| Some((*chart, results.line_chart(*chart)?)))
            .collect();
        let picture = format!("growth-{}.svg", heading.to_lowercase());
        page += &format!("\n## {heading}\n\n{text}\n\n![Plots of the tables below]({picture})\n");
        page.extend(
            drawn
                .iter()
                .map(|(chart, values)| table(values, chart.is_cost())),
        );
        // The rates of fixed loads only confirm that the load was sustained, so they are not plotted.
        let plotted = drawn.into_iter().filter(|(chart, _)| chart.is_cost());
        let svg = plot::lines(&plotted.map(|(_, values)| values).collect::<Vec<_>>());
        fs::write(docs.join("reference").join(picture), svg).context("cannot write a plot")?;
    }
    fs::write(docs.join("reference/growth.md"), page)?;
    let Some(capacity) = capacity(results) else {
        return Ok(());
    };
    let text = format!("{load} Machine: {machine}.\n\n{capacity}");
    report::replace_section(&docs.join("operations/sizing.md"), "growth", &text)
}

/// Returns each section's heading, text and charts.
fn sections(load: &str) -> [(&'static str, String, &'static [Chart]); 4] {
    [
        (
            "Subscribers",
            "One client publishes to one group, on the memory store. The server and the load have one core each. The baseline only\n\
             writes each message to each socket, so its growth is that of the kernel and the processor's caches."
                .to_owned(),
            &[Chart::Delivery, Chart::DeliveryInBursts],
        ),
        (
            "Groups",
            "One client publishes to each group in turn. Each group has one member, who acknowledges at once. With a session per group,\n\
             one message is sent at a time. With one session in all groups, the number of sockets stays the same."
                .to_owned(),
            &[Chart::Publish],
        ),
        (
            "Gateways",
            format!(
                "{load} Three NATS servers sync to disk. All processes share the machine.\n\
                 [Sizing](../operations/sizing.md#the-capacity-of-a-cluster) has the resulting model."
            ),
            &[Chart::GatewayCpu, Chart::GatewayMemory, Chart::GatewayRate],
        ),
        (
            "Sets",
            "A set of two gateways has the load above, without the idle sessions. Another hub on the same NATS servers gets more and\n\
             more publishes. That hub is in [another set](../operations/sets.md) or, for comparison, in the same one."
                .to_owned(),
            &[Chart::Isolation, Chart::IsolationRate],
        ),
    ]
}

fn table(chart: &LineChart, is_cost: bool) -> String {
    let LineChart {
        title,
        axis,
        steps,
        lines,
    } = chart;
    let (growth, columns) = if is_cost {
        (" Growth |", steps.len() + 2)
    } else {
        ("", steps.len() + 1)
    };
    let mut table = format!(
        "\n{title}:\n\n| {axis} | {} |{growth}\n|{}\n",
        steps.join(" | "),
        "---|".repeat(columns)
    );
    for (name, values) in lines {
        table += &format!("| {name} |");
        for Spread {
            minimum,
            median,
            maximum,
        } in values
        {
            table += &format!(
                " {} ({} to {}) |",
                number(*median),
                number(*minimum),
                number(*maximum)
            );
        }
        if let Some(first) = values.first().filter(|_| is_cost) {
            let growth = values
                .iter()
                .map(|value| value.median / first.median)
                .fold(1.0, f64::max);
            table += &if growth > GROWTH_MAX {
                format!(" **{growth:.2}, grows** |")
            } else {
                format!(" {growth:.2} |")
            };
        }
        table.push('\n');
    }
    table
}

/// Returns the table of what a gateway needs in sets of each size, with the model that fits it best.
fn capacity(results: &Results) -> Option<String> {
    let cpu = results.per_gateway(Chart::GatewayCpu);
    let memory = results.per_gateway(Chart::GatewayMemory);
    let counts: String = cpu
        .iter()
        .flat_map(|(count, _)| [" ".to_owned(), format!("{count} |")])
        .collect();
    let mut table = format!(
        "| Gateways |{counts} Best fit | Ceiling |\n|{}\n",
        "---|".repeat(cpu.len() + 3)
    );
    for (name, points) in [
        ("CPU of each, % of a core", cpu),
        ("Memory of each, MiB", memory),
    ] {
        let (repeated, divided) = fit(&points)?;
        let ceiling = if repeated > 0.0 {
            format!("{:.1} times", 1.0 + divided / repeated)
        } else {
            "not found".to_owned()
        };
        table += &format!("| {name} |");
        table.extend(
            points
                .iter()
                .map(|(_, value)| format!(" {} |", number(*value))),
        );
        table += &format!(" {repeated:.1} + {divided:.1} / *n* | {ceiling} |\n");
    }
    Some(table)
}

/// Fits `repeated + divided / n` to the points `(n, value)` by least squares. Each of `n` gateways pays
/// `repeated` in full, and they share `divided`. Returns `None` without two different `n`.
fn fit(points: &[(f64, f64)]) -> Option<(f64, f64)> {
    let mean = |term: &dyn Fn(f64, f64) -> f64| {
        points
            .iter()
            .map(|(count, value)| term(1.0 / count, *value))
            .sum::<f64>()
            / points.len() as f64
    };
    let mean_x = mean(&|x, _| x);
    let mean_y = mean(&|_, y| y);
    let divided = mean(&|x, y| (x - mean_x) * (y - mean_y)) / mean(&|x, _| (x - mean_x).powi(2));
    divided
        .is_finite()
        .then_some((mean_y - divided * mean_x, divided))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cost_that_grows_by_more_than_half_is_marked() {
        let mut results = Results::default();
        for (line, values) in [("flat", [2.0, 3.0, 1.0]), ("hump", [2.0, 3.2, 2.0])] {
            for (step, value) in [1, 100, 10_000].into_iter().zip(values) {
                results.record(Chart::Publish, line, step, value);
            }
        }
        let table = table(&results.line_chart(Chart::Publish).unwrap(), true);
        for part in [
            "| 1 | 100 | 10,000 | Growth |",
            "1.00) | 1.50 |",
            "2.00) | **1.60, grows** |",
        ] {
            assert!(table.contains(part), "{part} is not in {table}");
        }
    }

    #[test]
    fn the_capacity_separates_repeated_from_divided_costs() {
        let mut results = Results::default();
        for count in [1, 2, 4, 8] {
            assert_eq!(capacity(&results).is_some(), count > 2);
            results.record(
                Chart::GatewayCpu,
                EACH_GATEWAY,
                count,
                3.0 + 24.0 / f64::from(count),
            );
            results.record(Chart::GatewayMemory, EACH_GATEWAY, count, 20.0);
        }
        let table = capacity(&results).unwrap();
        assert!(
            table.contains("| 3.0 + 24.0 / *n* | 9.0 times |") && table.contains("| 1.0 times |"),
            "{table}"
        );
    }
}
