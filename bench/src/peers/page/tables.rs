//! The tables and plots of a comparison.

use super::cells::{Column, bar, beats, guarantee, value};
use super::layouts::{Layout, SECTIONS};
use crate::markdown::{NOT_MEASURED, Table, two_digits, with_range};
use crate::peers::results::Results;
use crate::peers::server::Server;
use crate::plot::{self, BarChart};

/// A build is marked as worse than the other if its figure is higher by more than this factor, and both
/// quartiles agree that it is higher.
const BUILD_RATIO_MAX: f64 = 1.05;

impl Layout {
    /// Returns the file name and the SVG of each plot that [`Layout::tables`] links to.
    pub fn plots(&self, results: &Results) -> Vec<(String, String)> {
        let mut plots = Vec::new();
        for (title, file, columns) in self.sections {
            let charts = columns.iter().map(|column| chart(results, title, *column));
            plots.push((format!("{file}.svg"), plot::bars(&Vec::from_iter(charts))));
        }
        plots
    }

    /// Returns all figures, in sections with a plot and a table each.
    pub fn tables(&self, results: &Results) -> String {
        let mut text = String::new();
        for (title, file, columns) in self.sections {
            let headings = columns.iter().map(|column| column.0);
            let mut table = Table::new(["Server"].into_iter().chain(headings));
            for &server in results.versions.keys() {
                let cells = columns.iter().map(|column| cell(results, *column, server));
                table.add(server.name(), cells);
            }
            text += &format!("\n### {title}\n\n");
            text += &format!("![Bar charts of the table below](benchmarks/{file}.svg)\n\n");
            text += &table.finish();
        }
        text
    }

    /// Returns a table of the main figures as ratios to the reference, which comes first.
    pub fn overview(&self, results: &Results) -> String {
        let headings = self.overview.iter().map(|column| column.0);
        let first_headings = ["Server", "Delivery, as configured"];
        let mut table = Table::new(first_headings.into_iter().chain(headings));
        let mut servers = Vec::from_iter(results.versions.keys().copied());
        servers.sort_by_key(|&server| server != self.reference);
        for server in servers {
            let mut cells = vec![guarantee(results, server)];
            for &column in self.overview {
                cells.push(self.ratio_cell(results, column, server));
            }
            table.add(server.name(), cells);
        }
        table.finish()
    }

    /// Returns the median and the quartiles of each round's ratio to the reference, in bold if another server wins.
    fn ratio_cell(&self, results: &Results, column: Column, server: Server) -> String {
        let (_, scenario, figure) = column;
        if let Err(reason) = value(results, column, server) {
            return reason.to_owned();
        }
        let Some(ratio) = results.ratio(scenario, figure, server, self.reference) else {
            return NOT_MEASURED.to_owned();
        };
        let [lower, median, upper] =
            [ratio.lower_quartile, ratio.median, ratio.upper_quartile].map(two_digits);
        let mut text = format!("{median}×");
        if beats(results, column, server, self.reference) {
            text = format!("**{text}**");
        }
        if lower != upper {
            text += &format!(" ({lower} to {upper})");
        }
        text
    }
}

/// Returns a table of each figure divided by that of the other build, or nothing if there is no other build.
pub fn builds(results: &Results) -> String {
    if !results
        .versions
        .keys()
        .any(|server| server.is_other_build())
    {
        return String::new();
    }
    let mut table = Table::new(["This build divided by the other", "Memory", "Disk"]);
    for &(heading, scenario, figure) in SECTIONS.iter().flat_map(|section| section.2) {
        let stores = [
            (Server::OncewireMemory, Server::OtherMemory),
            (Server::OncewireDisk, Server::OtherDisk),
        ];
        let cells =
            stores.map(
                |(this, other)| match results.ratio(scenario, figure, this, other) {
                    Some(ratio) if ratio.median > BUILD_RATIO_MAX && ratio.lower_quartile > 1.0 => {
                        with_range(ratio) + " **worse**"
                    }
                    Some(ratio) => with_range(ratio),
                    None => NOT_MEASURED.to_owned(),
                },
            );
        table.add(heading, cells);
    }
    table.finish()
}

/// Returns a server's figure, with a line for a loss of Oncewire and one for failed rounds.
fn cell(results: &Results, column: Column, server: Server) -> String {
    let mut lines = match value(results, column, server) {
        Ok(value) => vec![with_range(value)],
        Err(reason) => return reason.to_owned(),
    };
    lines.extend(loss(results, column, server));
    let rounds = results.rounds(column.1, server);
    let failures = rounds.iter().filter(|round| round.error.is_some()).count();
    if failures > 0 {
        lines.push(format!("{failures} of {} rounds failed", rounds.len()));
    }
    lines.join("<br>")
}

/// Says that `server` beats Oncewire. If it beats only one of the stores in the comparison, the text says which.
fn loss(results: &Results, column: Column, server: Server) -> Option<String> {
    let mut stores = vec![
        (Server::OncewireDisk, "on disk"),
        (Server::OncewireMemory, "in memory"),
    ];
    stores.retain(|(store, _)| results.versions.contains_key(store));
    let compared = stores.len();
    stores.retain(|&(store, _)| beats(results, column, server, store));
    let (_, place) = stores.first()?;
    if stores.len() == compared {
        return Some("**Oncewire loses**".to_owned());
    }
    Some(format!("**Oncewire loses {place}**"))
}

fn chart(results: &Results, title: &str, column: Column) -> BarChart {
    let servers = results.versions.keys();
    let bars = servers.map(|&server| bar(results, column, server));
    BarChart {
        title: format!("{title}: {}", column.0),
        bars: bars.collect(),
    }
}
