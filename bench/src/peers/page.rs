//! Turns results into Markdown and SVG.

use super::ledger::Counts;
use super::results::{Figure, MEASURED_SECONDS_MIN, ROUNDS_MIN, Results};
use super::scenario::{LIGHT_RATE, Scenario};
use super::server::Server;
use crate::markdown::{NOT_MEASURED, Table, integer, number, two_digits, with_range};
use crate::plot::{self, Bar, BarChart};
use crate::stats::Summary;

/// A build is marked as worse than the other if its figure is higher by more than this factor, and both
/// quartiles agree that it is higher.
const BUILD_RATIO_MAX: f64 = 1.05;

/// The difference in the memory of a connection that [`idle_cost`] should resolve, in bytes.
const RESOLUTION_BYTES: f64 = 64.0;

/// A table column: its heading, including the unit, and the scenario and figure that it shows.
type Column = (&'static str, Scenario, Figure);

/// The title, the plot's file name and the columns of a table.
type Section = (&'static str, &'static str, &'static [Column]);

/// The tables and plots of a comparison.
pub struct Layout {
    sections: &'static [Section],
    /// The servers that the others are compared with, and their names in a ratio.
    references: &'static [(Server, &'static str)],
}

/// The comparison without compression.
pub const PLAIN: Layout = Layout {
    sections: &SECTIONS,
    references: &[
        (Server::OncewireMemory, "memory"),
        (Server::OncewireDisk, "disk"),
    ],
};

/// The comparison with compression.
pub const COMPRESSED: Layout = Layout {
    sections: &COMPRESSED_SECTIONS,
    references: &[(Server::OncewireMemory, "ours")],
};

const SECTIONS: [Section; 6] = [
    (
        "100 paced pairs over wss, at 200 messages a second",
        "paced-200",
        &[
            ("CPU at 200, µs", Scenario::Paced200, Figure::CpuUs),
            ("p50 at 200, ms", Scenario::Paced200, Figure::P50Ms),
            ("p99 at 200, ms", Scenario::Paced200, Figure::P99Ms),
        ],
    ),
    (
        "100 paced pairs over wss, at 2,000 messages a second",
        "paced-2000",
        &[
            ("CPU at 2,000, µs", Scenario::Paced2000, Figure::CpuUs),
            ("p50 at 2,000, ms", Scenario::Paced2000, Figure::P50Ms),
            ("p99 at 2,000, ms", Scenario::Paced2000, Figure::P99Ms),
        ],
    ),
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
            ("500 saturated pairs, µs", Scenario::Pairs, Figure::CpuUs),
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
                "The same over wss, KiB",
                Scenario::TlsMemory,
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

const COMPRESSED_SECTIONS: [Section; 3] = [
    (
        "CPU per delivery, with compression",
        "compression-cpu",
        &[
            ("2 kB, µs", Scenario::SmallJson, Figure::CpuUs),
            ("20 kB, µs", Scenario::LargeJson, Figure::CpuUs),
        ],
    ),
    (
        "Bytes on the wire per delivery",
        "compression-bytes",
        &[
            ("2 kB, bytes", Scenario::SmallJson, Figure::WireBytes),
            ("20 kB, bytes", Scenario::LargeJson, Figure::WireBytes),
        ],
    ),
    (
        "Memory per connection, with compression",
        "compression-memory",
        &[
            ("Idle, KiB", Scenario::JsonMemory, Figure::IdleKib),
            (
                "After a message, KiB",
                Scenario::JsonMemory,
                Figure::ConnectionKib,
            ),
        ],
    ),
];

/// The columns of [`overview`].
const OVERVIEW_COLUMNS: [Column; 6] = [
    ("Paced pairs, wss: CPU", Scenario::Paced200, Figure::CpuUs),
    (
        "Paced pairs, wss: median latency",
        Scenario::Paced200,
        Figure::P50Ms,
    ),
    (
        "Idle, wss: memory",
        Scenario::TlsMemory,
        Figure::ConnectionKib,
    ),
    ("Saturated pairs, ws: CPU", Scenario::Pairs, Figure::CpuUs),
    ("Fan-out, ws: CPU", Scenario::Burst1, Figure::CpuUs),
    (
        "Fan-out, ws: median latency",
        Scenario::Latency,
        Figure::P50Ms,
    ),
];

/// The server that the overview and the README compare the others with: the gateway with its default store.
const DEFAULT_GATEWAY: Server = Server::OncewireDisk;

const README_SERVERS: [Server; 5] = [
    DEFAULT_GATEWAY,
    Server::OncewireMemory,
    Server::UwebsocketsBare,
    Server::Centrifugo,
    Server::SocketIo,
];

/// The README explains these names of the loads.
const README_COLUMNS: [Column; 5] = [
    (
        "CPU time for a delivery at a light load, µs",
        Scenario::Paced200,
        Figure::CpuUs,
    ),
    (
        "CPU time for a delivery at a saturated load, µs",
        Scenario::Pairs,
        Figure::CpuUs,
    ),
    (
        "Median latency at a light load, ms",
        Scenario::Paced200,
        Figure::P50Ms,
    ),
    (
        "p99 latency at a medium load, ms",
        Scenario::Paced2000,
        Figure::P99Ms,
    ),
    (
        "Memory for an idle wss connection, KiB",
        Scenario::TlsMemory,
        Figure::ConnectionKib,
    ),
];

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
                let cells = columns
                    .iter()
                    .map(|column| self.cell(results, *column, server));
                table.add(server.name(), cells);
            }
            text += &format!("\n### {title}\n\n");
            text += &format!("![Bar charts of the table below](benchmarks/{file}.svg)\n\n");
            text += &table.finish();
        }
        text
    }

    fn cell(&self, results: &Results, column: Column, server: Server) -> String {
        let mut lines = match value(results, column, server) {
            Ok(value) => vec![with_range(value)],
            Err(reason) => return reason.to_owned(),
        };
        if self
            .references
            .iter()
            .all(|reference| reference.0 != server)
        {
            for &reference in self.references {
                lines.extend(comparison(results, column, server, reference));
            }
        }
        let rounds = results.rounds(column.1, server);
        let failures = rounds.iter().filter(|round| round.error.is_some()).count();
        if failures > 0 {
            lines.push(format!("{failures} of {} rounds failed", rounds.len()));
        }
        lines.join("<br>")
    }
}

/// Says how many rounds were run, and whether that is enough to name a winner.
pub fn rounds(results: &Results) -> String {
    let count = results.round_count();
    if results.is_enough(count) {
        let seconds = results.measured_seconds;
        return format!("These are the medians of {count} rounds of {seconds} s or more.");
    }
    format!(
        "These are the medians of {count} rounds. **They name no winner**, which takes \
         {ROUNDS_MIN} rounds of at least {MEASURED_SECONDS_MIN} s."
    )
}

/// Says how long the disk took to sync, which each publish to the disk store waits for.
pub fn sync_time(results: &Results) -> String {
    let time = match Summary::of(results.sync_ms.iter().copied()) {
        Ok(milliseconds) => format!("{} ms", two_digits(milliseconds.median)),
        Err(_) => NOT_MEASURED.to_owned(),
    };
    format!(
        "To survive a power failure, each publish waits for a sync of the disk. At {LIGHT_RATE} syncs a second, a sync took {time}."
    )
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

/// Says how many deliveries were checked, and how many went wrong.
pub fn faults(results: &Results) -> String {
    let mut expected = 0;
    let mut faults = 0;
    for &server in results.versions.keys() {
        for outcome in results.outcomes_of(server) {
            expected += outcome.counts.expected;
            faults += outcome.counts.faults();
        }
    }
    let [expected, faults] = [expected, faults].map(integer);
    format!("Of {expected} deliveries, {faults} were lost, duplicated or reordered.")
}

/// Says how much more memory an idle connection takes with compression, and whether the rounds can resolve that.
pub fn idle_cost(results: &Results) -> String {
    let pairs = results.pairs(
        Scenario::IdleMemory,
        Figure::IdleKib,
        Server::OncewireMemory,
        Server::OncewirePlain,
    );
    let differences = pairs
        .iter()
        .map(|(with, without)| (with - without) * 1024.0);
    let Ok(bytes) = Summary::of(differences) else {
        return String::new();
    };
    let Summary {
        lower_quartile,
        median,
        upper_quartile,
        ..
    } = bytes;
    let mut text = format!(
        "Among 5,000 idle connections, compression changes the memory of each by {median:+.0} bytes, \
         with quartiles of {lower_quartile:+.0} and {upper_quartile:+.0}."
    );
    if pairs.len() < ROUNDS_MIN || upper_quartile - lower_quartile > RESOLUTION_BYTES {
        text += &format!(" These rounds can't resolve a difference of {RESOLUTION_BYTES} bytes.");
    }
    text
}

/// Returns the table of the README: the main figures of a few servers, in bold where one beats the default gateway.
pub fn readme_table(results: &Results) -> String {
    let headings = README_COLUMNS.map(|column| column.0);
    let first_headings = ["Server", "What it guarantees, as we ran it"];
    let mut table = Table::new(first_headings.into_iter().chain(headings));
    for server in README_SERVERS {
        let mut cells = vec![guarantee(results, server)];
        for column in README_COLUMNS {
            let cell = match value(results, column, server) {
                Ok(value) => mark_loss(two_digits(value.median), results, column, server),
                Err(reason) => reason.to_owned(),
            };
            cells.push(cell);
        }
        table.add(server.name(), cells);
    }
    table.finish()
}

/// Returns the SVG of the README's chart, which shows the figures of [`readme_table`].
pub fn readme_plot(results: &Results) -> String {
    let mut charts = Vec::new();
    for column in README_COLUMNS {
        // One slow round can have a hundred times the usual p99, and its range would shrink all bars to nothing.
        if column.2 == Figure::P99Ms {
            continue;
        }
        charts.push(BarChart {
            title: format!("{} (lower is better)", column.0),
            bars: Vec::from(README_SERVERS.map(|server| bar(results, column, server))),
        });
    }
    plot::bars(&charts)
}

/// Returns a table of the main figures as ratios to the disk store, which comes first.
pub fn overview(results: &Results) -> String {
    let headings = OVERVIEW_COLUMNS.map(|column| column.0);
    let mut table = Table::new(
        ["Server", "Delivery, as configured"]
            .into_iter()
            .chain(headings),
    );
    let mut servers = Vec::from_iter(results.versions.keys().copied());
    servers.sort_by_key(|&server| server != DEFAULT_GATEWAY);
    for server in servers {
        let mut cells = vec![guarantee(results, server)];
        for column in OVERVIEW_COLUMNS {
            cells.push(overview_cell(results, column, server));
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

/// Returns the median of each round's ratio to the disk store, in bold if another server wins.
fn overview_cell(results: &Results, column: Column, server: Server) -> String {
    let (_, scenario, figure) = column;
    if let Err(reason) = value(results, column, server) {
        return reason.to_owned();
    }
    let Some(ratio) = results.ratio(scenario, figure, server, DEFAULT_GATEWAY) else {
        return NOT_MEASURED.to_owned();
    };
    let text = format!("{}×", two_digits(ratio.median));
    mark_loss(text, results, column, server)
}

/// Puts a cell's text in bold if `server` is not Oncewire, and consistently beats the default gateway.
fn mark_loss(text: String, results: &Results, column: Column, server: Server) -> String {
    let (_, scenario, figure) = column;
    let winner = results.winner(scenario, figure, server, DEFAULT_GATEWAY);
    if winner == Some(server) && !server.is_oncewire() {
        return format!("**{text}**");
    }
    text
}

/// Returns what a server guarantees, with a remark if a round failed or had a wrong delivery.
fn guarantee(results: &Results, server: Server) -> String {
    let mut text = server.guarantee().to_owned();
    let mut outcomes = results.outcomes_of(server);
    if outcomes.any(|outcome| outcome.error.is_some() || outcome.counts.faults() > 0) {
        text += " (faults in this run)";
    }
    text
}

fn chart(results: &Results, title: &str, column: Column) -> BarChart {
    let servers = results.versions.keys();
    let bars = servers.map(|&server| bar(results, column, server));
    BarChart {
        title: format!("{title}: {}", column.0),
        bars: bars.collect(),
    }
}

fn bar(results: &Results, column: Column, server: Server) -> Bar {
    Bar {
        label: server.name().to_owned(),
        value: value(results, column, server).map_err(str::to_owned),
        is_highlighted: server.is_oncewire(),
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

/// Returns the ratio of a server's figure to that of one of our stores, with its quartiles and any winner.
fn comparison(
    results: &Results,
    (_, scenario, figure): Column,
    server: Server,
    (store, name): (Server, &str),
) -> Option<String> {
    let ratio = results.ratio(scenario, figure, server, store)?;
    let [lower, median, upper] =
        [ratio.lower_quartile, ratio.median, ratio.upper_quartile].map(number);
    let verdict = match results.winner(scenario, figure, server, store) {
        _ if server.is_oncewire() => "",
        Some(winner) if winner == server => ": **Oncewire loses**",
        Some(_) => ": Oncewire wins",
        None => "",
    };
    Some(format!("{median}× {name} ({lower} to {upper}){verdict}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::peers::results::Outcome;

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

    /// Returns eight rounds of 2 s, which repeat those of [`results`].
    fn long_results() -> Results {
        let mut results = results();
        results.measured_seconds = 2.0;
        for servers in results.outcomes.values_mut() {
            for rounds in servers.values_mut() {
                *rounds = rounds.iter().cycle().take(8).cloned().collect();
            }
        }
        results
    }

    #[test]
    fn names_the_winner_for_each_store() {
        let results = long_results();
        let parts = [
            "<br>0.62× memory (0.50 to 0.75): **Oncewire loses**<br>0.38× disk (0.25 to 0.50): **Oncewire loses** |",
            "<br>1.38× memory (1.25 to 1.50): Oncewire wins<br>0.79× disk (0.75 to 0.83): **Oncewire loses** |",
            "<br>1.33× disk (1.33 to 1.33)<br>4 of 8 rounds failed |",
        ];
        assert_contains(&PLAIN.tables(&results), &parts);
        assert_contains(&rounds(&results), &["8 rounds of 2 s"]);
    }

    #[test]
    fn the_overview_shows_only_ratios_to_the_disk_store_and_marks_its_losses() {
        let mut results = long_results();
        results.remove_other_build();
        let text = overview(&results);
        let mut headings = text.split('|').map(str::trim);
        let fan_out = headings
            .position(|heading| heading == "Fan-out, ws: CPU")
            .unwrap();
        let mut rows = Vec::new();
        for line in text.lines().skip(2) {
            let cells = Vec::from_iter(line.split('|').map(str::trim));
            rows.push((cells[1], cells[fan_out]));
        }
        let expected = [
            ("Oncewire, disk", "1.0×"),
            // The ratio of the two medians would be 0.60.
            ("Oncewire, memory", "0.58×"),
            ("uWebSockets, bare", "**0.38×**"),
            ("uWebSockets, same bytes", "**0.79×**"),
            ("Centrifugo", "1.3×"),
            ("Socket.IO", "failed"),
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn the_readme_shows_absolute_figures_and_marks_its_losses() {
        let mut results = long_results();
        let rounds = results.outcomes[&Scenario::Burst1].clone();
        results.outcomes.insert(Scenario::Pairs, rounds);
        let text = readme_table(&results);
        let mut rows = Vec::new();
        for line in text.lines().skip(2) {
            let cells = Vec::from_iter(line.split('|').map(str::trim));
            rows.push((cells[1], cells[4]));
        }
        let expected = [
            ("Oncewire, disk", "5.0"),
            ("Oncewire, memory", "3.0"),
            ("uWebSockets, bare", "**2.0**"),
            ("Centrifugo", "8.0"),
            ("Socket.IO", "failed"),
        ];
        assert_eq!(rows, expected);
        assert_eq!(text.matches("faults in this run").count(), 2, "{text}");
    }

    #[test]
    fn the_cost_of_an_idle_connection_admits_noise() {
        let text = |differences: &[f64]| {
            let mut results = Results::default();
            for (round, bytes) in differences.iter().enumerate() {
                let without = 3.0 + round as f64;
                let with = without + bytes / 1024.0;
                for (server, kib) in [
                    (Server::OncewireMemory, with),
                    (Server::OncewirePlain, without),
                ] {
                    let mut outcome = Outcome::default();
                    outcome.figures.insert(Figure::IdleKib, kib);
                    results.add(Scenario::IdleMemory, server, outcome);
                }
            }
            idle_cost(&results)
        };
        let steady = text(&[-8.0, -8.0, -8.0, 16.0, 32.0, 32.0, 900.0]);
        assert!(
            steady.ends_with("by +16 bytes, with quartiles of -8 and +32."),
            "{steady}"
        );
        let noisy = text(&[-8.0, -8.0, -8.0, 16.0, 64.0, 64.0, 64.0]);
        assert_contains(&noisy, &["can't resolve"]);
        assert_contains(&text(&[16.0]), &["can't resolve"]);
    }

    #[test]
    fn a_short_run_names_no_winner() {
        let results = results();
        let text = PLAIN.tables(&results) + &overview(&results);
        for mark in ["wins", "loses", "*"] {
            assert!(!text.contains(mark), "{mark} is in {text}");
        }
        assert_contains(&rounds(&results), &["2 rounds", "no winner"]);
    }

    #[test]
    fn shows_failures_and_lost_messages() {
        let parts = [
            "| Oncewire, memory | 3.00 (2.00 to 4.00) | not measured |",
            "| Centrifugo | 8.00<br>2.00× memory",
            "<br>1 of 2 rounds failed |",
            "| Socket.IO | failed |",
            "| uWebSockets, bare | not measured | not measured | can't resume |",
            "| Centrifugo | not measured | has no hubs |",
        ];
        assert_contains(&PLAIN.tables(&results()), &parts);
        assert_contains(&servers(&results()), &["| 2,000 | 14 | 0 | 0 |"]);
    }

    #[test]
    fn the_overview_marks_faults() {
        let text = overview(&results());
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
