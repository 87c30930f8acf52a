//! Writes results: JSON on standard output, and tables on standard error.

use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::procfs::Machine;
use crate::stats::Summary;

/// One result of a benchmark.
#[derive(Serialize)]
pub struct Figure {
    pub name: &'static str,
    pub unit: &'static str,
    pub summary: Summary,
}

/// Writes a table of figures to standard error.
///
/// # Errors
/// Standard error is closed.
pub fn write_figures(about: &str, machine: &Machine, figures: &[Figure]) -> Result<()> {
    let mut out = io::stderr();
    write_titles(&mut out, about, machine)?;
    for figure in figures {
        write_row(&mut out, figure.name, figure.unit, &figure.summary, 2)?;
    }
    Ok(())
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
    let Machine {
        cpu_model,
        cores,
        kernel,
        load_average,
    } = machine;
    writeln!(out, "\n{about}")?;
    writeln!(
        out,
        "{cpu_model}, {cores} cores, Linux {kernel}, load {load_average}"
    )?;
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

/// Replaces the lines between `<!-- NAME: begin -->` and `<!-- NAME: end -->` in a Markdown file.
///
/// # Errors
/// Fails if the file can't be read or written, or lacks a marker.
pub fn replace_section(file: &Path, name: &str, text: &str) -> Result<()> {
    let begin = format!("<!-- {name}: begin -->");
    let end = format!("<!-- {name}: end -->");
    let page =
        std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let missing = |marker: &str| format!("{} has no {marker}", file.display());
    let (before, rest) = page.split_once(&begin).with_context(|| missing(&begin))?;
    let (_, after) = rest.split_once(&end).with_context(|| missing(&end))?;
    Ok(std::fs::write(
        file,
        format!("{before}{begin}\n\n{}\n\n{end}{after}", text.trim()),
    )?)
}
