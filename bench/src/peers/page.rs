//! Turns results into Markdown and SVG.

use std::fs;
use std::path::Path;

use anyhow::Result;

use super::ledger::Counts;
use super::results::{Figure, Outcome, REFERENCE, Results};
use super::scenario::{CLIENTS_MAX, Scenario};
use super::server::Server;
use crate::plot::{self, Bar, BarChart, number};
use crate::report::replace_section;
use crate::stats::Summary;

/// Names the markers around generated text (`<!-- peers: begin -->`) and the plots' directory in `docs`.
const NAME: &str = "peers";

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

/// Writes the tables of `README.md` and `docs/benchmarks.md`, the plots and the raw results below `repository`.
///
/// # Errors
/// Fails if a file can't be written, or a page lacks its markers.
pub fn write(results: &Results, repository: &Path) -> Result<()> {
    replace_section(&repository.join("README.md"), NAME, &readme(results))?;
    replace_section(
        &repository.join("docs/benchmarks.md"),
        NAME,
        &markdown(results),
    )?;
    let directory = repository.join("docs").join(NAME);
    fs::create_dir_all(&directory)?;
    for (title, file, columns) in SECTIONS {
        let charts: Vec<_> = columns
            .iter()
            .map(|column| chart(results, title, *column))
            .collect();
        fs::write(directory.join(format!("{file}.svg")), plot::bars(&charts))?;
    }
    Ok(fs::write(
        directory.join("results.json"),
        serde_json::to_string(results)? + "\n",
    )?)
}

/// Returns the full comparison.
pub fn markdown(results: &Results) -> String {
    let Results {
        machine,
        warmup_seconds,
        measured_seconds,
        ..
    } = results;
    let mut text = format!(
        "{} The machine ran Linux {}, with a load average of {} at the start. CPU time was counted for \
         {measured_seconds} s after a warm-up of {warmup_seconds} s. [Raw results]({NAME}/results.json).\n\n",
        provenance(results),
        machine.kernel,
        machine.load_average,
    );
    let headings = [
        "Version",
        "Delivery, as configured",
        "Bytes per delivery",
        "Deliveries",
        "Lost",
        "Duplicated",
        "Reordered",
    ];
    text += &table(results, &headings, |server| {
        let sum = |count: fn(&Counts) -> u64| {
            let sum: u64 = results
                .outcomes_of(server)
                .map(|outcome| count(&outcome.counts))
                .sum();
            if sum < 100 {
                sum.to_string()
            } else {
                number(sum as f64)
            }
        };
        let bytes = results.summary(Scenario::Burst8, Figure::DeliveryBytes, server);
        vec![
            results.versions[&server].clone(),
            server.guarantee().to_owned(),
            bytes.map_or("not measured".to_owned(), |bytes| number(bytes.median)),
            sum(|counts| counts.expected),
            sum(|counts| counts.lost),
            sum(|counts| counts.duplicated),
            sum(|counts| counts.reordered),
        ]
    });
    text += "\nLower is better everywhere. A cell has the median and the range of the rounds. Its second line is the \
             ratio to Oncewire with the memory store in the same round. **Oncewire loses** marks a median ratio \
             below 1. If the range of a ratio includes 1, the rounds disagree on the winner. \
             A median ratio can differ from the ratio of two medians. A thin line in a plot shows the range.\n";
    for (title, file, columns) in SECTIONS {
        let headings: Vec<_> = columns.iter().map(|column| column.0).collect();
        text +=
            &format!("\n### {title}\n\n![Bar charts of the table below]({NAME}/{file}.svg)\n\n");
        text += &table(results, &headings, |server| {
            columns
                .iter()
                .map(|column| cell(results, *column, server))
                .collect()
        });
    }
    text + "\n### Relative cost\n\n" + &relative_costs(results)
}

/// Returns a table that compares the gateway with uWebSockets and with itself, for each store.
fn relative_costs(results: &Results) -> String {
    let mut builds = Vec::new();
    for server in results.versions.keys() {
        if server.is_oncewire() {
            builds.push(*server);
        }
    }
    let names: Vec<_> = builds.iter().map(|server| server.name()).collect();
    let mut text = format!(
        "| Figure | {} |\n|---|{}\n",
        names.join(" | "),
        "---|".repeat(names.len())
    );
    let mut add_row = |label: &str, summarize: &dyn Fn(Server) -> Option<Summary>| {
        text += &format!("| {label} |");
        for server in &builds {
            match summarize(*server) {
                Some(summary) => text += &format!(" {} |", with_range(summary, "")),
                None => text += " |",
            }
        }
        text += "\n";
    };
    for (label, scenario) in [
        (
            "CPU, divided by uWebSockets' with the same bytes: bursts of 1",
            Scenario::Burst1,
        ),
        ("The same: bursts of 8", Scenario::Burst8),
        ("The same: bursts of 64", Scenario::Burst64),
        ("The same: 500 pairs", Scenario::Pairs),
    ] {
        add_row(label, &|server| {
            let runs = [(scenario, server), (scenario, Server::UwebsocketsSameBytes)];
            results.compare(Figure::CpuUs, runs, |own, peer| own / peer)
        });
    }
    add_row(
        "CPU of 500 pairs over 100 hubs, divided by one hub's",
        &|server| {
            let runs = [(Scenario::Hubs, server), (Scenario::Pairs, server)];
            results.compare(Figure::CpuUs, runs, |many, one| many / one)
        },
    );
    add_row("Median latency that the disk adds, ms", &|server| {
        let memory = match server {
            Server::OncewireDisk => Server::OncewireMemory,
            Server::OtherDisk => Server::OtherMemory,
            _ => return None,
        };
        let runs = [(Scenario::Latency, server), (Scenario::Latency, memory)];
        results.compare(Figure::P50Ms, runs, |disk, memory| disk - memory)
    });
    text
}

fn readme(results: &Results) -> String {
    let headings = [
        &["Delivery, as configured"],
        &README_COLUMNS.map(|column| column.0)[..],
    ]
    .concat();
    let beats_a_store = |column: Column, server: Server, own: Summary| {
        let stores = [Server::OncewireMemory, Server::OncewireDisk]
            .map(|store| value(results, column, store));
        !server.is_oncewire()
            && stores
                .iter()
                .flatten()
                .any(|store| own.median < store.median)
    };
    let table = table(results, &headings, |server| {
        let cells = README_COLUMNS.map(|column| match value(results, column, server) {
            Ok(own) if beats_a_store(column, server, own) => format!("**{}**", number(own.median)),
            Ok(value) => number(value.median),
            Err(reason) => reason.to_owned(),
        });
        let has_faults = results
            .outcomes_of(server)
            .any(|Outcome { error, counts, .. }| {
                error.is_some() || counts.lost + counts.duplicated + counts.reordered > 0
            });
        let note = if has_faults {
            " ([faults in this run](docs/benchmarks.md))"
        } else {
            ""
        };
        [&[format!("{}{note}", server.guarantee())], &cells[..]].concat()
    });
    format!(
        "{table}\nLower is better, and **bold** marks a server that beats one or both of our stores. Microseconds are \
         CPU time per delivery.\nFan-out is to 1,000 subscribers, and latency to 200. *Same bytes* pads each message to \
         the size of ours.\n{} `oncewire-bench peers` repeats it: see the [ranges, plots and method](docs/benchmarks.md).",
        provenance(results)
    )
}

fn provenance(results: &Results) -> String {
    let Results {
        machine,
        commit,
        subscribers_max,
        ..
    } = results;
    let rounds = results
        .outcomes
        .values()
        .flat_map(|servers| servers.values())
        .map(Vec::len)
        .max()
        .unwrap_or(0);
    let mut text = format!(
        "Medians of {rounds} interleaved rounds at commit `{commit}`, on {} cores ({}).",
        machine.cores, machine.cpu_model
    );
    if *subscribers_max < CLIENTS_MAX {
        text += &format!(" **This was a trial with at most {subscribers_max} subscribers.**");
    }
    text
}

/// Returns a table with a row for each server.
fn table(results: &Results, headings: &[&str], row: impl Fn(Server) -> Vec<String>) -> String {
    let mut text = format!(
        "| Server | {} |\n|---|{}\n",
        headings.join(" | "),
        "---|".repeat(headings.len())
    );
    for server in results.versions.keys() {
        text += &format!("| {} | {} |\n", server.name(), row(*server).join(" | "));
    }
    text
}

fn cell(results: &Results, column: Column, server: Server) -> String {
    let (_, scenario, figure) = column;
    let mut lines = match value(results, column, server) {
        Ok(value) => vec![with_range(value, "")],
        Err(reason) => return reason.to_owned(),
    };
    if server != REFERENCE {
        lines.extend(
            results
                .ratio(scenario, figure, server)
                .map(|ratio| with_range(ratio, "×")),
        );
    }
    if beats_oncewire(results, column, server) {
        lines.push("**Oncewire loses**".to_owned());
    }
    let rounds = results.rounds(scenario, server);
    let failures = rounds.iter().filter(|round| round.error.is_some()).count();
    if failures > 0 {
        lines.push(format!("{failures} of {} rounds failed", rounds.len()));
    }
    lines.join("<br>")
}

fn with_range(summary: Summary, unit: &str) -> String {
    format!(
        "{}{unit} ({} to {})",
        number(summary.median),
        number(summary.minimum),
        number(summary.maximum)
    )
}

fn chart(results: &Results, title: &str, column: Column) -> BarChart {
    let bars = results.versions.keys().map(|&server| Bar {
        label: server.name().to_owned(),
        value: value(results, column, server)
            .map(Into::into)
            .map_err(str::to_owned),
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
            [] => "not measured",
            _ => "failed",
        })
}

fn beats_oncewire(results: &Results, (_, scenario, figure): Column, server: Server) -> bool {
    !server.is_oncewire()
        && results
            .ratio(scenario, figure, server)
            .is_some_and(|ratio| ratio.median < 1.0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::process::ScratchDirectory;

    fn results() -> Results {
        let counts =
            |lost: u64| json!({ "expected": 1000, "lost": lost, "duplicated": 0, "reordered": 0 });
        let round = |cpu: f64| json!({ "figures": { "cpu_us": cpu }, "counts": counts(0) });
        let failed = json!({ "figures": {}, "counts": counts(7), "error": "stalled" });
        let results = json!({
            "machine": { "cpu_model": "Fast One", "cores": 2, "kernel": "6", "load_average": "0" },
            "commit": "abc", "warmup_seconds": 1, "measured_seconds": 1, "subscribers_max": CLIENTS_MAX,
            "versions": { "oncewire-memory": "1", "uwebsockets-bare": "2", "uwebsockets-same-bytes": "2",
                "centrifugo": "3", "socket-io": "4" },
            "outcomes": { "burst-1": {
                "oncewire-memory": [round(2.0), round(4.0)],
                "uwebsockets-bare": [round(1.0), round(3.0)],
                "uwebsockets-same-bytes": [round(1.0), round(4.0)],
                "centrifugo": [failed, round(8.0)],
                "socket-io": [failed, failed],
            },
            "pairs": { "oncewire-memory": [round(10.0), round(20.0)] },
            "hubs": { "oncewire-memory": [round(30.0), round(40.0)] }},
        });
        serde_json::from_value(results).unwrap()
    }

    #[test]
    fn shows_lost_comparisons_failures_and_lost_messages() {
        let page = markdown(&results());
        for part in [
            "| Oncewire, memory | 3.00 (2.00 to 4.00) | not measured |",
            "| uWebSockets, bare | 2.00 (1.00 to 3.00)<br>0.62× (0.50 to 0.75)<br>**Oncewire loses** |",
            "| Centrifugo | 8.00 (8.00 to 8.00)<br>2.00× (2.00 to 2.00)<br>1 of 2 rounds failed |",
            "| Socket.IO | failed |",
            "| uWebSockets, bare | not measured | can't resume |",
            "| 2,000 | 14 | 0 | 0 |",
            "| Centrifugo | not measured | has no hubs |",
            "bursts of 1 | 1.50 (1.00 to 2.00) |",
            "divided by one hub's | 2.50 (2.00 to 3.00) |",
        ] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
    }

    #[test]
    fn replaces_only_the_marked_text_of_the_real_pages() {
        let scratch = ScratchDirectory::create(&std::env::temp_dir(), "page").unwrap();
        fs::create_dir_all(scratch.path().join("docs")).unwrap();
        let original = include_str!("../../../README.md");
        fs::write(scratch.path().join("README.md"), original).unwrap();
        fs::write(
            scratch.path().join("docs/benchmarks.md"),
            include_str!("../../../docs/benchmarks.md"),
        )
        .unwrap();
        write(&results(), scratch.path()).unwrap();
        let written = fs::read_to_string(scratch.path().join("README.md")).unwrap();
        assert!(
            written.contains("| uWebSockets, bare | at most once, no resume | **2.00** |"),
            "{written}"
        );
        assert_eq!(
            written.matches("faults in this run").count(),
            2,
            "{written}"
        );
        assert!(written.starts_with(original.split_once("<!-- peers: begin -->").unwrap().0));
        assert!(written.ends_with(original.split_once("<!-- peers: end -->").unwrap().1));
    }
}
