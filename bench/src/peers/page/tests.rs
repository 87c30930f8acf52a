use serde_json::json;

use super::*;
use crate::peers::outcome::{Figure, Outcome};
use crate::peers::results::Results;
use crate::peers::scenario::Scenario;
use crate::peers::server::Server;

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
fn a_loss_says_which_store_loses_unless_both_do() {
    let results = long_results();
    let parts = [
        "| Oncewire, memory | 3.00 (2.00 to 4.00) |",
        "| uWebSockets, bare | 2.00 (1.00 to 3.00)<br>**Oncewire loses** |",
        "| uWebSockets, same bytes | 4.00 (3.00 to 5.00)<br>**Oncewire loses on disk** |",
        "| Centrifugo | 8.00<br>4 of 8 rounds failed |",
    ];
    assert_contains(&PLAIN.tables(&results), &parts);
    assert_contains(&rounds(&results), &["8 rounds of 2 s"]);
}

#[test]
fn the_overview_shows_only_ratios_to_the_disk_store_and_marks_its_losses() {
    let mut results = long_results();
    results.remove_other_build();
    let text = PLAIN.overview(&results);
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
        ("Oncewire, memory", "0.58× (0.50 to 0.67)"),
        ("uWebSockets, bare", "**0.38×** (0.25 to 0.50)"),
        ("uWebSockets, same bytes", "**0.79×** (0.75 to 0.83)"),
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
    let text = readme_table(&results, &Results::default());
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
        ("Centrifugo, synced Redis", "not measured"),
    ];
    assert_eq!(rows, expected);
    assert_eq!(text.matches("faults in this run").count(), 2, "{text}");
}

#[test]
fn the_readme_shows_the_better_durable_peer_and_compares_it_within_its_own_rounds() {
    let last_row = |centrifugo: f64, jetstream: f64| {
        let mut durable = Results {
            measured_seconds: 2.0,
            ..Results::default()
        };
        for (server, value) in Server::DURABLE
            .into_iter()
            .zip([2.0, centrifugo, jetstream])
        {
            let mut outcome = Outcome::default();
            outcome
                .figures
                .extend([(Figure::CpuUs, value), (Figure::P50Ms, value)]);
            for _ in 0..7 {
                durable.add(Scenario::Paced200, server, outcome.clone());
                durable.add(Scenario::Pairs, server, outcome.clone());
            }
        }
        let text = readme_table(&long_results(), &durable);
        text.lines().last().unwrap().to_owned()
    };
    assert_contains(
        &last_row(3.0, 4.0),
        &["| Centrifugo, synced Redis |", "| 3.0 |"],
    );
    assert_contains(
        &last_row(3.0, 1.0),
        &["| JetStream, synced files |", "| **1.0** |"],
    );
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
    let text = PLAIN.tables(&results) + &PLAIN.overview(&results);
    for mark in ["loses", "*"] {
        assert!(!text.contains(mark), "{mark} is in {text}");
    }
    assert_contains(&rounds(&results), &["2 rounds", "no winner"]);
}

#[test]
fn shows_failures_and_lost_messages() {
    let parts = [
        "| Oncewire, memory | 3.00 (2.00 to 4.00) | not measured |",
        "| Centrifugo | 8.00<br>1 of 2 rounds failed |",
        "| Socket.IO | failed |",
        "| uWebSockets, bare | not measured | not measured | can't resume |",
        "| Centrifugo | not measured | has no hubs |",
    ];
    assert_contains(&PLAIN.tables(&results()), &parts);
    assert_contains(&servers(&results()), &["| 2,000 | 14 | 0 | 0 |"]);
}

#[test]
fn the_overview_marks_faults() {
    let text = PLAIN.overview(&results());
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
