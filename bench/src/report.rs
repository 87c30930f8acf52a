//! Writes results: JSON on standard output, and tables on standard error.

use std::io::{self, Write};

use anyhow::Result;
use indexmap::IndexMap;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::procfs::Machine;
use crate::stats::Summary;

/// The values of all rounds, by table and row, in the order in which they first occurred.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Series>", into = "Vec<Series>")]
pub struct Figures(IndexMap<String, IndexMap<String, Vec<f64>>>);

/// A row of [`Figures`] in JSON. They form a list, because an object would lose their order.
#[derive(Serialize, Deserialize)]
struct Series {
    table: String,
    row: String,
    values: Vec<f64>,
}

impl From<Vec<Series>> for Figures {
    fn from(list: Vec<Series>) -> Self {
        let mut figures = Self::default();
        for Series { table, row, values } in list {
            figures.0.entry(table).or_default().insert(row, values);
        }
        figures
    }
}

impl From<Figures> for Vec<Series> {
    fn from(figures: Figures) -> Self {
        let mut list = Vec::new();
        for (table, rows) in figures.0 {
            for (row, values) in rows {
                let table = table.clone();
                list.push(Series { table, row, values });
            }
        }
        list
    }
}

impl Figures {
    /// Adds one round's value.
    pub fn add(&mut self, table: &str, row: &str, value: f64) {
        let rows = self.0.entry(table.to_owned()).or_default();
        rows.entry(row.to_owned()).or_default().push(value);
    }

    /// Returns the names of the tables.
    pub fn tables(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the names of a table's rows, or nothing if there is no such table.
    pub fn rows(&self, table: &str) -> Vec<&str> {
        let rows = self.0.get(table).into_iter().flatten();
        rows.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the median and spread of a row.
    ///
    /// # Errors
    /// There is no such row.
    pub fn summary(&self, table: &str, row: &str) -> Result<Summary> {
        let values = self.0.get(table).and_then(|rows| rows.get(row));
        Summary::of(values.into_iter().flatten().copied())
    }

    /// Writes the median and spread of each row, as tables and as JSON. The JSON also has each round's value.
    ///
    /// # Errors
    /// Standard output or standard error is closed.
    pub fn report(&self, benchmark: &str, about: &str, machine: &Machine) -> Result<()> {
        let mut out = io::stderr();
        let mut figures = json!({});
        write_titles(&mut out, &format!("{benchmark}: {about}"), machine)?;
        for (table, rows) in &self.0 {
            writeln!(out, "{table}")?;
            for row in rows.keys() {
                let summary = self.summary(table, row)?;
                let decimals = if summary.median < 100.0 { 3 } else { 0 };
                write_row(&mut out, &format!("  {row}"), "", &summary, decimals)?;
                figures[table][row] = json!(summary);
            }
        }
        print_json(&json!({
            "benchmark": benchmark,
            "command": command_line(),
            "machine": machine,
            "figures": figures,
            "values": self,
        }))
    }
}

/// Returns this process's command line.
pub fn command_line() -> String {
    std::env::args().collect::<Vec<_>>().join(" ")
}

/// Prints `report` as JSON on standard output.
///
/// # Errors
/// Standard output is closed.
pub fn print_json(report: &impl Serialize) -> Result<()> {
    let mut out = io::stdout().lock();
    serde_json::to_writer_pretty(&mut out, report)?;
    Ok(writeln!(out)?)
}

/// Writes a table's title, a description of the machine, and the column headings.
///
/// # Errors
/// `out` is closed.
pub fn write_titles(out: &mut impl Write, about: &str, machine: &Machine) -> Result<()> {
    writeln!(out, "\n{about}\n{machine}")?;
    write!(out, "{:<16}{:<9}", "", "")?;
    let titles = ["minimum", "quartile", "median", "quartile", "maximum"];
    titles
        .iter()
        .try_for_each(|title| write!(out, "{title:>10}"))?;
    Ok(writeln!(out)?)
}

/// Writes one row of a table.
///
/// # Errors
/// `out` is closed.
pub fn write_row(
    out: &mut impl Write,
    name: &str,
    side: &str,
    summary: &Summary,
    decimals: usize,
) -> Result<()> {
    write!(out, "{:<25}", format!("{name:<16}{side}"))?;
    let Summary {
        minimum,
        lower_quartile,
        median,
        upper_quartile,
        maximum,
    } = summary;
    for value in [minimum, lower_quartile, median, upper_quartile, maximum] {
        write!(out, "{value:>10.decimals$}")?;
    }
    Ok(writeln!(out)?)
}
