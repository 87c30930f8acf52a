//! The table of `bench/interfaces/run`: the CPU time of each interface beside that of its peer.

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

impl Row {
    /// Returns our CPU time, and its ratio to the peer's, which is in bold if we lose.
    fn cells(&self) -> Option<[String; 2]> {
        let [ours, peer] = self.sides.as_slice() else {
            return None;
        };
        let cpu = Summary::of(ours.cpu_us.iter().copied()).ok()?;
        let rounds = ours.cpu_us.iter().zip(&peer.cpu_us);
        let ratio = Summary::of(rounds.map(|(ours, peer)| ours / peer)).ok()?;
        let mut text = with_range(ratio);
        if ratio.median > 1.0 {
            text = format!("**{text}**");
        }
        for (side, whose) in [(ours, "our"), (peer, "the peer's")] {
            if side.failures > 0 {
                text += &format!("<br>{} of {whose} calls failed", integer(side.failures));
            }
        }
        Some([number(cpu.median), text])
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
}
