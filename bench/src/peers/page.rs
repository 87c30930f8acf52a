//! Turns results into Markdown and SVG.

use super::ledger::Counts;
use super::results::{Figure, Results};
use super::scenario::Scenario;
use super::server::Server;
use crate::markdown::{NOT_MEASURED, Table, integer, number, with_range};
use crate::plot::{self, Bar, BarChart};
use crate::stats::Summary;

/// A build is marked as worse than the other if its figure is higher by more than this factor.
const BUILD_RATIO_MAX: f64 = 1.05;

/// A table column: its heading, including the unit, and the scenario and figure that it shows.
type Column = (&'static str, Scenario, Figure);

/// The title, the plot's file name and the columns of each table.
const SECTIONS: [(&str, &str, &[Column]); 4] = [
    (
        "CPU per delivery, in fan-out to 1,000 subscribers",
        "fanout",
        &[
            ("Bursts of 1, µs", Scenario::Burst1, Figure::CpuUs),
            ("Bursts of 8, µs", Scenario::Burst8, Figure::CpuUs),
            ("Bursts of 64, µs", Scenario::Burst64, Figure::CpuUs),
        ],
    ),
    (
        "CPU per delivery, in other loads",
        "loads",
        &[
            ("500 pairs, µs", Scenario::Pairs, Figure::CpuUs),
            ("Over 100 hubs, µs", Scenario::Hubs, Figure::CpuUs),
            ("2 KB payloads, µs", Scenario::Large, Figure::CpuUs),
            ("TLS, µs", Scenario::Tls, Figure::CpuUs),
        ],
    ),
    (
        "Latency, at 200 messages a second to 200 subscribers",
        "latency",
        &[
            ("p50, ms", Scenario::Latency, Figure::P50Ms),
            ("p99, ms", Scenario::Latency, Figure::P99Ms),
        ],
    ),
    (
        "Connections",
        "connections",
        &[
            (
                "Memory per connection, KiB",
                Scenario::Memory,
                Figure::ConnectionKib,
            ),
            (
                "Resume of 1,000 subscribers, ms",
                Scenario::Resume,
                Figure::ResumeMs,
            ),
        ],
    ),
];

const README_COLUMNS: [Column; 5] = [
    ("Fan-out, µs", Scenario::Burst1, Figure::CpuUs),
    ("In bursts of 64, µs", Scenario::Burst64, Figure::CpuUs),
    ("One to one, µs", Scenario::Pairs, Figure::CpuUs),
    ("Latency p50, ms", Scenario::Latency, Figure::P50Ms),
    (
        "KiB per connection",
        Scenario::Memory,
        Figure::ConnectionKib,
    ),
];

/// Returns the file name and the SVG of each plot that [`tables`] links to.
pub fn plots(results: &Results) -> Vec<(String, String)> {
    let mut plots = Vec::new();
    for (title, file, columns) in SECTIONS {
        let charts = columns.iter().map(|column| chart(results, title, *column));
        plots.push((format!("{file}.svg"), plot::bars(&Vec::from_iter(charts))));
    }
    plots
}

/// Returns the table of the servers, with their guarantees and what they did to the deliveries.
pub fn servers(results: &Results) -> String {
    let mut table = Table::new([
        "Server",
        "Version",
        "Delivery, as configured",
        "Bytes per delivery",
        "Deliveries",
        "Lost",
        "Duplicated",
        "Reordered",
    ]);
    for (&server, version) in &results.versions {
        let sum = |count: fn(Counts) -> u64| {
            let outcomes = results.outcomes_of(server);
            integer(outcomes.map(|outcome| count(outcome.counts)).sum())
        };
        let bytes = results.summary(Scenario::Burst8, Figure::DeliveryBytes, server);
        let cells = [
            version.clone(),
            server.guarantee().to_owned(),
            bytes.map_or(NOT_MEASURED.to_owned(), |bytes| number(bytes.median)),
            sum(|counts| counts.expected),
            sum(|counts| counts.lost),
            sum(|counts| counts.duplicated),
            sum(|counts| counts.reordered),
        ];
        table.add(server.name(), cells);
    }
    table.finish()
}

/// Returns all figures, in sections with a plot and a table each.
pub fn tables(results: &Results) -> String {
    let mut text = String::new();
    for (title, file, columns) in SECTIONS {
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

/// Returns the table of the README: the medians of the main figures, in bold where Oncewire loses.
pub fn overview(results: &Results) -> String {
    let headings = README_COLUMNS.map(|column| column.0);
    let mut table = Table::new(
        ["Server", "Delivery, as configured"]
            .into_iter()
            .chain(headings),
    );
    for &server in results.versions.keys() {
        let mut guarantee = server.guarantee().to_owned();
        let mut outcomes = results.outcomes_of(server);
        if outcomes.any(|outcome| outcome.error.is_some() || outcome.counts.faults() > 0) {
            guarantee += " ([faults in this run](docs/benchmarks.md))";
        }
        let mut cells = vec![guarantee];
        for column in README_COLUMNS {
            cells.push(match value(results, column, server) {
                Ok(own) if loss(results, column, server).is_some() => {
                    format!("**{}**", number(own.median))
                }
                Ok(own) => number(own.median),
                Err(reason) => reason.to_owned(),
            });
        }
        table.add(server.name(), cells);
    }
    table.finish()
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
                    Some(ratio) if ratio.median > BUILD_RATIO_MAX => {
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

fn cell(results: &Results, column: Column, server: Server) -> String {
    let mut lines = match value(results, column, server) {
        Ok(value) => vec![with_range(value)],
        Err(reason) => return reason.to_owned(),
    };
    lines.extend(loss(results, column, server).map(str::to_owned));
    let rounds = results.rounds(column.1, server);
    let failures = rounds.iter().filter(|round| round.error.is_some()).count();
    if failures > 0 {
        lines.push(format!("{failures} of {} rounds failed", rounds.len()));
    }
    lines.join("<br>")
}

fn chart(results: &Results, title: &str, column: Column) -> BarChart {
    let bars = results.versions.keys().map(|&server| Bar {
        label: server.name().to_owned(),
        value: value(results, column, server).map_err(str::to_owned),
        is_highlighted: server.is_oncewire(),
    });
    BarChart {
        title: format!("{title}: {}", column.0),
        bars: bars.collect(),
    }
}

/// Returns a server's figure, or the reason why it has none.
fn value(
    results: &Results,
    (_, scenario, figure): Column,
    server: Server,
) -> Result<Summary, &'static str> {
    results
        .summary(scenario, figure, server)
        .ok_or(match results.rounds(scenario, server) {
            _ if scenario == Scenario::Hubs && !scenario.suits(server) => "has no hubs",
            _ if !scenario.suits(server) => "can't resume",
            [] => NOT_MEASURED,
            _ => "failed",
        })
}

/// Says which of the gateway's stores have a higher median than another server, if any has.
fn loss(results: &Results, column: Column, server: Server) -> Option<&'static str> {
    if server.is_oncewire() {
        return None;
    }
    let theirs = value(results, column, server).ok()?.median;
    let loses = |store| value(results, column, store).is_ok_and(|ours| ours.median > theirs);
    match (loses(Server::OncewireMemory), loses(Server::OncewireDisk)) {
        (true, true) => Some("**Oncewire loses**"),
        (true, false) => Some("**Oncewire loses in memory**"),
        (false, true) => Some("**Oncewire loses on disk**"),
        (false, false) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn results() -> Results {
        let counts =
            |lost: u64| json!({ "expected": 1000, "lost": lost, "duplicated": 0, "reordered": 0 });
        let round = |cpu: f64| json!({ "figures": { "cpu_us": cpu }, "counts": counts(0) });
        let failed = json!({ "figures": {}, "counts": counts(7), "error": "stalled" });
        let results = json!({
            "versions": {
                "oncewire-memory": "1", "oncewire-disk": "1", "other-memory": "0", "other-disk": "0",
                "uwebsockets-bare": "2", "uwebsockets-same-bytes": "2", "centrifugo": "3", "socket-io": "4",
            },
            "outcomes": { "burst-1": {
                "oncewire-memory": [round(2.0), round(4.0)],
                "oncewire-disk": [round(4.0), round(6.0)],
                "other-memory": [round(2.0), round(2.0)],
                "other-disk": [round(4.0), round(6.0)],
                "uwebsockets-bare": [round(1.0), round(3.0)],
                "uwebsockets-same-bytes": [round(3.0), round(5.0)],
                "centrifugo": [failed, round(8.0)],
                "socket-io": [failed, failed],
            }},
        });
        serde_json::from_value(results).unwrap()
    }

    #[track_caller]
    fn assert_contains(text: &str, parts: &[&str]) {
        for part in parts {
            assert!(text.contains(part), "{part} is not in {text}");
        }
    }

    #[test]
    fn shows_lost_comparisons_failures_and_lost_messages() {
        let parts = [
            "| Oncewire, memory | 3.00 (2.00 to 4.00) | not measured |",
            "| uWebSockets, bare | 2.00 (1.00 to 3.00)<br>**Oncewire loses** |",
            "| uWebSockets, same bytes | 4.00 (3.00 to 5.00)<br>**Oncewire loses on disk** |",
            "| Centrifugo | 8.00<br>1 of 2 rounds failed |",
            "| Socket.IO | failed |",
            "| uWebSockets, bare | not measured | can't resume |",
            "| Centrifugo | not measured | has no hubs |",
        ];
        assert_contains(&tables(&results()), &parts);
        assert_contains(&servers(&results()), &["| 2,000 | 14 | 0 | 0 |"]);
    }

    #[test]
    fn the_overview_marks_lost_comparisons_and_faults() {
        let text = overview(&results());
        let row = "| uWebSockets, bare | at most once, no resume | **2.00** |";
        assert_contains(&text, &[row, "| **4.00** |", "| 8.00 |"]);
        assert_eq!(text.matches("faults in this run").count(), 2, "{text}");
    }

    #[test]
    fn the_other_build_is_compared_store_by_store_until_it_is_removed() {
        let mut results = results();
        let row = "| Bursts of 1, µs | 1.50 (1.00 to 2.00) **worse** | 1.00 |";
        assert_contains(&builds(&results), &[row]);
        results.remove_other_build();
        assert_eq!(builds(&results), "");
        assert!(!serde_json::to_string(&results).unwrap().contains("other"));
    }
}
