//! The tables of the page, apart from the comparison with other servers.

use serde::Deserialize;

use crate::command::capacity::{self, ALONE, LARGE_GROUP, LEADER, NATS, ONE_TO_ONE, WITH_CLIENTS};
use crate::command::growth::Axis;
use crate::command::memory;
use crate::markdown::{NOT_MEASURED, Table, integer, with_range};
use crate::report::Figures;

/// The label and the row of each state of a session.
const SESSION_STATES: [(&str, &str); 3] = [
    ("An idle session", memory::IDLE),
    (
        "One that publishes 5 messages a second with ack ids",
        memory::BUSY,
    ),
    (
        "The same, five minutes after its last publish",
        memory::RESTED,
    ),
];

/// Tables of `fold`. Their rows are numbers of sessions.
const FOLD_BYTES: &str = "bytes per session";
pub const FOLD_PUBLISH: &str = "publish to one session";
pub const FOLD_HALL: &str = "delivery in a hall";
pub const FOLD_ACK_FLOORS: &str = "ack floors, per session and second";

/// The table of `bench/measure-recovery` that has the resumes, and its names for the kinds of handshake.
pub const RESUMES: &str = "connections";
pub const HANDSHAKES: [&str; 5] = [
    "no TLS",
    "ECDSA P-256",
    "ECDSA P-256, key exchange P-384",
    "RSA-2048",
    "RSA-4096",
];

/// The table and the rows of `bench/measure-hub-task`.
pub const HUB_TASK: &str = "pairs";
pub const WHOLE_PUBLISH: &str = "CPU for a publish, µs";
pub const IN_HUB_TASK: &str = "in the hub's task, µs";

/// The CPU time per delivery over a checkpoint interval, and the length of that interval.
pub fn capacity(figures: &Figures) -> String {
    let loads = [ONE_TO_ONE, LARGE_GROUP];
    let mut table = Table::new(["CPU per delivery, µs"].into_iter().chain(loads));
    for process in [ALONE, WITH_CLIENTS, LEADER, NATS] {
        let cells = loads.map(|load| {
            let whole = figures.summary(load, process);
            let slices = figures.summary(&capacity::slices_of(load), process);
            let (Ok(whole), Ok(mut slices)) = (whole, slices) else {
                return NOT_MEASURED.to_owned();
            };
            // The median of the slices would leave out the checkpoint.
            slices.median = whole.median;
            with_range(slices)
        });
        table.add(process, cells);
    }
    for (label, writer) in [
        ("*Seconds counted, on disk*", ALONE),
        ("*Seconds counted, in the cluster*", LEADER),
    ] {
        let cells = loads.map(|load| cell(figures, &capacity::seconds_of(load), writer));
        table.add(label, cells);
    }
    table.finish()
}

/// The memory of a session in each state.
pub fn memory(figures: &Figures) -> String {
    let mut table = Table::new(["Session", "KiB"]);
    for (label, row) in SESSION_STATES {
        table.add(label, [cell(figures, memory::TABLE, row)]);
    }
    table.finish()
}

/// The memory of a message for each session that waits for it.
pub fn waiting_delivery(recovery: &Figures) -> String {
    cell(recovery, "deliveries", "a waiting delivery, bytes")
}

/// The CPU time of a resume with each kind of handshake.
pub fn handshakes(recovery: &Figures) -> String {
    let mut table = Table::new(["A resume with", "CPU time, ms"]);
    for name in HANDSHAKES {
        table.add(name, [cell(recovery, RESUMES, &resume_row(name))]);
    }
    table.finish()
}

/// Returns the row of [`RESUMES`] that has the CPU time of a kind of handshake.
pub fn resume_row(handshake: &str) -> String {
    format!("{handshake}: a resume, ms of CPU")
}

/// The CPU time of a publish in the hub's task.
pub fn hub_task(figures: &Figures) -> String {
    cell(figures, HUB_TASK, IN_HUB_TASK)
}

/// The costs of the fold, for each number of sessions.
pub fn fold(figures: &Figures) -> String {
    let lines = [
        ("Memory of a session, bytes", FOLD_BYTES),
        ("Opening a session, µs", "open a session"),
        ("A publish to one session, µs", FOLD_PUBLISH),
        ("A delivery in a group of 10, µs", "delivery in a room"),
        ("A delivery in a group of 10,000, µs", FOLD_HALL),
        (
            "Ack floors of a session that gets a message a second, µs a second",
            FOLD_ACK_FLOORS,
        ),
    ];
    by_step(figures, "Sessions", &lines)
}

/// The lines of one axis of `growth`.
pub fn growth(figures: &Figures, axis: Axis) -> String {
    let prefix = axis.table("");
    let mut lines = Vec::new();
    for table in figures.tables() {
        if let Some(label) = table.strip_prefix(&prefix) {
            lines.push((label, table));
        }
    }
    by_step(figures, &format!("{axis:?}"), &lines)
}

/// Returns a row for each label and table in `lines`. The rows of those tables are counts, and become the columns.
fn by_step(figures: &Figures, heading: &str, lines: &[(&str, &str)]) -> String {
    let steps = lines
        .first()
        .map_or(Vec::new(), |(_, table)| figures.rows(table));
    if steps.is_empty() {
        return NOT_MEASURED.to_owned();
    }
    let mut headings = vec![heading.to_owned()];
    for &step in &steps {
        headings.push(step.parse().map_or(step.to_owned(), integer));
    }
    let mut table = Table::new(headings.iter().map(String::as_str));
    for (label, name) in lines {
        table.add(label, steps.iter().map(|step| cell(figures, name, step)));
    }
    table.finish()
}

/// The rate of publishes with each feature, as a share of the rate without it.
pub fn exactly_once(figures: &Figures) -> String {
    let mut table = Table::new(["Publishes with", "Share of the rate"]);
    for (label, row) in [
        ("a message id, compared with a hub that ignores ids", "ids"),
        (
            "a message id, compared with publishes without metadata",
            "ids + metadata",
        ),
        ("the retry guard", "retry guard"),
    ] {
        table.add(label, [cell(figures, "rate", row)]);
    }
    table.finish()
}

/// The completions of a subscription, beside JetStream's.
pub fn subscriptions(figures: &Figures) -> String {
    let mut table = Table::new([
        "Store",
        "Completions a second",
        "Ratio to `limits`",
        "Ratio to `workqueue`",
    ]);
    for (label, store) in [("Disk", "disk"), ("NATS", "nats")] {
        for (outstanding, worker) in [(1, "ws"), (1, "ws, ordered"), (64, "ws")] {
            let title = format!("{store}, {outstanding} outstanding");
            let (note, ratios) = match worker {
                "ws" => ("", format!("{title}: ws divided by")),
                _ => (", `ordered`", format!("{title}: ordered divided by")),
            };
            let cells = [
                cell(figures, &format!("{title}: per second"), worker),
                rate_ratio(figures, &ratios, "JetStream, limits"),
                rate_ratio(figures, &ratios, "JetStream, workqueue"),
            ];
            table.add(&format!("{label}, {outstanding} outstanding{note}"), cells);
        }
    }
    table.finish()
}

/// The completions of a subscription with `ordered`, beside those without.
pub fn ordered(figures: &Figures) -> String {
    let mut table = Table::new([
        "Consecutive jobs of one group",
        "Completions a second",
        "Share of the rate without `ordered`",
    ]);
    for burst in [1, 4] {
        let title = format!("1000 groups, bursts of {burst}");
        let cells = ["ordered", "ratio"].map(|row| cell(figures, &title, row));
        table.add(&burst.to_string(), cells);
    }
    table.finish()
}

/// Formats a row's median and range.
fn cell(figures: &Figures, table: &str, row: &str) -> String {
    let summary = figures.summary(table, row);
    summary.map_or(NOT_MEASURED.to_owned(), with_range)
}

/// Formats our rate divided by another server's, and says so if we lose.
fn rate_ratio(figures: &Figures, table: &str, row: &str) -> String {
    match figures.summary(table, row) {
        Ok(ratio) if ratio.median < 1.0 => with_range(ratio) + "<br>**Oncewire loses**",
        _ => cell(figures, table, row),
    }
}

/// The results of `bench/deltas`, which makes its own tables.
#[derive(Default, Deserialize)]
pub struct Deltas {
    tables: Option<String>,
}

/// Returns the tables of the bytes and the CPU time of `latest` values.
pub fn deltas(results: Deltas) -> String {
    results.tables.unwrap_or_else(|| NOT_MEASURED.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slower_subscription_is_reported_as_lost() {
        let mut figures = Figures::default();
        let ratios = "disk, 1 outstanding: ws divided by";
        figures.add(ratios, "JetStream, limits", 0.99);
        figures.add(ratios, "JetStream, workqueue", 1.0);
        let text = subscriptions(&figures);
        let row = "| Disk, 1 outstanding | not measured | 0.99<br>**Oncewire loses** | 1.00 |";
        assert!(text.contains(row), "{text}");
    }

    #[test]
    fn the_cost_of_a_delivery_includes_the_slice_with_the_checkpoint() {
        let mut figures = Figures::default();
        for slice in [1.0, 1.0, 7.0] {
            figures.add(&capacity::slices_of(ONE_TO_ONE), ALONE, slice);
        }
        figures.add(ONE_TO_ONE, ALONE, 3.0);
        let text = capacity(&figures);
        assert!(text.contains("| 3.00 (1.00 to 7.00) |"), "{text}");
    }
}
