//! The tables of `bench/interfaces/run`: the CPU time of each interface beside that of its peer.

use indexmap::{IndexMap, IndexSet};
use serde::Deserialize;

use crate::markdown::{NOT_MEASURED, Table, integer, number, with_range};
use crate::stats::Summary;

/// The results of one case with one size of message.
#[derive(Deserialize)]
pub struct Row {
    case: String,
    at_once: u64,
    bytes: u64,
    peer: String,
    /// Ours and the peer's, or nothing if the row has failed.
    sides: Vec<Side>,
}

#[derive(Deserialize)]
struct Side {
    /// The CPU time of an operation in each round.
    cpu_us: Vec<f64>,
    /// The same in the server.
    #[serde(default)]
    server_cpu_us: Vec<f64>,
    /// The median latency in each round. Only cases over HTTP have any.
    #[serde(default)]
    latency_us: Vec<f64>,
    /// The HTTP requests for a message in each round. Only cases over HTTP have any.
    #[serde(default)]
    requests: Vec<f64>,
    /// The number of calls that failed in all rounds.
    failures: u64,
}

/// Returns a line for each case, with two columns for each size of message.
pub fn table(rows: &[Row]) -> String {
    if rows.is_empty() {
        return NOT_MEASURED.to_owned();
    }
    let sizes: IndexSet<u64> = rows.iter().map(|row| row.bytes).collect();
    let mut headings = Vec::from(["Case", "At once", "Peer"].map(str::to_owned));
    for &size in &sizes {
        headings.push(format!("{} bytes: CPU, µs", integer(size)));
        headings.push("Ratio to the peer".to_owned());
    }
    let mut cases: IndexMap<&str, Vec<&Row>> = IndexMap::new();
    for row in rows {
        cases.entry(&row.case).or_default().push(row);
    }
    let mut table = Table::new(headings.iter().map(String::as_str));
    for (case, rows) in cases {
        let mut cells = vec![integer(rows[0].at_once), rows[0].peer.clone()];
        for &size in &sizes {
            let row = rows.iter().find(|row| row.bytes == size);
            let figures = row.and_then(|row| row.cells());
            cells.extend(figures.unwrap_or([NOT_MEASURED; 2].map(str::to_owned)));
        }
        table.add(case, cells);
    }
    table.finish()
}

/// Returns a line for each case over HTTP and each size of message.
pub fn http_table(rows: &[Row]) -> String {
    if rows.is_empty() {
        return NOT_MEASURED.to_owned();
    }
    let mut table = Table::new([
        "Case",
        "At once",
        "Bytes",
        "Client's CPU, µs",
        "Server's CPU, µs",
        "Latency, µs",
        "Requests",
    ]);
    for row in rows {
        let mut cells = vec![integer(row.at_once), integer(row.bytes)];
        let figures = row.http_cells();
        cells.extend(figures.unwrap_or([NOT_MEASURED; 4].map(str::to_owned)));
        table.add(&row.case, cells);
    }
    table.finish()
}

/// Formats the ratios of the rounds, in bold if we lose.
fn ratio(ours: &[f64], peer: &[f64]) -> Option<String> {
    let rounds = ours.iter().zip(peer);
    let ratio = Summary::of(rounds.map(|(ours, peer)| ours / peer)).ok()?;
    let text = with_range(ratio);
    if ratio.median > 1.0 {
        return Some(format!("**{text}**"));
    }
    Some(text)
}

fn median(rounds: &[f64]) -> Option<String> {
    Some(number(Summary::of(rounds.iter().copied()).ok()?.median))
}

fn medians(ours: &[f64], peer: &[f64]) -> Option<String> {
    Some(format!("{} / {}", median(ours)?, median(peer)?))
}

fn medians_and_ratio(ours: &[f64], peer: &[f64]) -> Option<String> {
    Some(format!(
        "{}<br>{}",
        medians(ours, peer)?,
        ratio(ours, peer)?
    ))
}

/// Returns a further line of a cell for each side that had failures.
fn failures(ours: &Side, peer: &Side) -> String {
    let mut text = String::new();
    for (side, whose) in [(ours, "our"), (peer, "the peer's")] {
        if side.failures > 0 {
            text += &format!("<br>{} of {whose} calls failed", integer(side.failures));
        }
    }
    text
}

impl Row {
    /// Returns our CPU time, and its ratio to the peer's, which is in bold if we lose.
    fn cells(&self) -> Option<[String; 2]> {
        let [ours, peer] = self.sides.as_slice() else {
            return None;
        };
        let text = ratio(&ours.cpu_us, &peer.cpu_us)? + &failures(ours, peer);
        Some([median(&ours.cpu_us)?, text])
    }

    /// Returns both sides' CPU time in the client and in the server, their latency, and their requests.
    fn http_cells(&self) -> Option<[String; 4]> {
        let [ours, peer] = self.sides.as_slice() else {
            return None;
        };
        Some([
            medians_and_ratio(&ours.cpu_us, &peer.cpu_us)? + &failures(ours, peer),
            medians_and_ratio(&ours.server_cpu_us, &peer.server_cpu_us)?,
            medians_and_ratio(&ours.latency_us, &peer.latency_us)?,
            medians(&ours.requests, &peer.requests)?,
        ])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_case_has_one_line_that_shows_its_losses_and_failures() {
        let side =
            |cpu_us: [f64; 3], failures: u64| json!({ "cpu_us": cpu_us, "failures": failures });
        let row = |case: &str, bytes: u64, sides: &[Value]| json!({ "case": case, "at_once": 1, "bytes": bytes, "peer": "P", "sides": sides });
        let rows = json!([
            row("A", 100, &[side([1.0; 3], 0), side([2.0; 3], 0)]),
            row(
                "A",
                1000,
                &[side([2.0, 6.0, 8.0], 0), side([1.0, 2.0, 2.0], 0)]
            ),
            row("B", 100, &[side([1.0; 3], 4), side([1.0; 3], 0)]),
            row("B", 1000, &[]),
        ]);
        let text = table(&Vec::deserialize(rows).unwrap());
        let expected = [
            "| A | 1 | P | 1.00 | 0.50 | 6.00 | **3.00 (2.00 to 4.00)** |",
            "| B | 1 | P | 1.00 | 1.00<br>4 of our calls failed | not measured | not measured |",
        ];
        assert_eq!(Vec::from_iter(text.lines().skip(2)), expected);
    }

    #[test]
    fn a_case_over_http_shows_both_sides_and_each_loss() {
        let ours = json!({ "cpu_us": [1], "server_cpu_us": [6], "latency_us": [8], "requests": [2], "failures": 0 });
        let peer = json!({ "cpu_us": [2], "server_cpu_us": [3], "latency_us": [8], "requests": [0], "failures": 5 });
        let row = |sides: &[Value]| json!({ "case": "A", "at_once": 1, "bytes": 100, "peer": "P", "sides": sides });
        let rows = json!([row(&[ours, peer]), row(&[])]);
        let text = http_table(&Vec::deserialize(rows).unwrap());
        let expected = [
            "| A | 1 | 100 | 1.00 / 2.00<br>0.50<br>5 of the peer's calls failed | 6.00 / 3.00<br>**2.00** \
             | 8.00 / 8.00<br>1.00 | 2.00 / 0.00 |",
            "| A | 1 | 100 | not measured | not measured | not measured | not measured |",
        ];
        assert_eq!(Vec::from_iter(text.lines().skip(2)), expected);
    }
}
