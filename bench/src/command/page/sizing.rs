//! The tables of `docs/operations/sizing.md`: estimates that are derived from the medians.

use super::tables::{
    FOLD_ACK_FLOORS, FOLD_HALL, FOLD_PUBLISH, HANDSHAKES, HUB_TASK, IN_HUB_TASK, RESUMES,
    WHOLE_PUBLISH, resume_row,
};
use crate::command::capacity::{ALONE, LARGE_GROUP, LEADER, ONE_TO_ONE};
use crate::command::growth::{self, Axis};
use crate::markdown::{NOT_MEASURED, Table, estimate, integer, number, two_digits};
use crate::report::Figures;

/// The label of each load, its name in `capacity`, and the table of `fold` that is most like it.
const LOADS: [(&str, &str, &str); 2] = [
    ("One to one", ONE_TO_ONE, FOLD_PUBLISH),
    ("To large groups", LARGE_GROUP, FOLD_HALL),
];

/// Azure's SDKs stop trying to resume a session after this time.
const RECOVERY_MS: f64 = 30_000.0;

/// The deliveries that a gateway on disk makes in a second of CPU time.
pub fn cpu(capacity: &Figures) -> String {
    let mut table = Table::new(["Messages", "Deliveries a second, for each core"]);
    for (label, load, _) in LOADS {
        let rate = median(capacity, load, ALONE).map(|cost| 1e6 / cost);
        table.add(label, [or_missing(rate, estimate)]);
    }
    table.finish()
}

/// What the task of one hub allows on a single gateway.
pub fn hub_task(figures: &Figures) -> String {
    let task_us = median(figures, HUB_TASK, IN_HUB_TASK);
    let whole_us = median(figures, HUB_TASK, WHOLE_PUBLISH);
    let cores = whole_us.zip(task_us).map(|(whole, task)| whole / task);
    let rate = task_us.map(|task| 1e6 / task);
    let mut table = Table::new(["One hub on disk", "Derived limit"]);
    table.add("Publishes a second", [or_missing(rate, estimate)]);
    table.add(
        "Cores that it can keep busy",
        [or_missing(cores, two_digits)],
    );
    table.finish()
}

/// The clients that one core lets back in before they give up, for each kind of handshake.
pub fn handshakes(recovery: &Figures) -> String {
    let mut table = Table::new(["A resume with", "Clients for a core in 30 s"]);
    for name in HANDSHAKES {
        let clients = median(recovery, RESUMES, &resume_row(name)).map(|ms| RECOVERY_MS / ms);
        table.add(name, [or_missing(clients, estimate)]);
    }
    table.finish()
}

/// The memory of an open hub.
pub fn hub_memory(growth: &Figures) -> String {
    let kib = or_missing(hub_kib(growth), number);
    format!(
        "Each open hub takes {kib} KiB, derived from the [memory of many hubs](../benchmarks.md#with-hubs)."
    )
}

/// The deliveries a second at which the work that every gateway repeats fills one core.
///
/// In a small hub, that is 1 s divided by the leader's cost. In a large one, it is
/// `(1 s - the ack floors of all sessions) / (the leader's cost + the growth of the fold's cost)`.
pub fn ceiling(capacity: &Figures, fold: &Figures) -> String {
    let Some([_, floors]) = first_and_last(fold, FOLD_ACK_FLOORS) else {
        return NOT_MEASURED.to_owned();
    };
    let large = format!("With {} sessions", integer(floors.step));
    let free_us = 1e6 - floors.value * floors.step as f64;
    let mut table = Table::new([
        "Deliveries a second (a model)",
        "With 1,000 sessions",
        &large,
    ]);
    for (label, load, fold_table) in LOADS {
        let leader = median(capacity, load, LEADER);
        let (Some(cost), Some([few, many])) = (leader, first_and_last(fold, fold_table)) else {
            return NOT_MEASURED.to_owned();
        };
        let fold_growth = (many.value - few.value).max(0.0);
        let rates = [1e6 / cost, free_us / (cost + fold_growth)];
        table.add(label, rates.map(estimate));
    }
    table.finish()
}

/// A step of a line, and the median there.
struct Point {
    step: u64,
    value: f64,
}

/// Returns the first and the last point of a table whose rows are steps.
fn first_and_last(figures: &Figures, table: &str) -> Option<[Point; 2]> {
    let steps = figures.rows(table);
    let point = |step: &str| {
        Some(Point {
            step: step.parse().ok()?,
            value: median(figures, table, step)?,
        })
    };
    Some([point(steps.first()?)?, point(steps.last()?)?])
}

fn hub_kib(growth: &Figures) -> Option<f64> {
    let [few, many] = first_and_last(growth, &Axis::Hubs.table(growth::IDLE_MIB))?;
    let hubs = many.step as f64 - few.step as f64;
    Some((many.value - few.value) * 1024.0 / hubs)
}

fn median(figures: &Figures, table: &str, row: &str) -> Option<f64> {
    Some(figures.summary(table, row).ok()?.median)
}

fn or_missing(value: Option<f64>, format: fn(f64) -> String) -> String {
    value.map_or(NOT_MEASURED.to_owned(), format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_hub_pays_for_its_ack_floors_and_its_slower_fold() {
        let mut capacity = Figures::default();
        capacity.add(ONE_TO_ONE, LEADER, 10.0);
        capacity.add(LARGE_GROUP, LEADER, 0.5);
        let mut fold = Figures::default();
        for (line, few, many) in [
            (FOLD_ACK_FLOORS, 1.0, 0.25),
            (FOLD_PUBLISH, 2.0, 7.0),
            (FOLD_HALL, 0.3, 0.2),
        ] {
            fold.add(line, "10000", few);
            fold.add(line, "1000000", many);
        }
        let text = ceiling(&capacity, &fold);
        for row in [
            "| With 1,000,000 sessions |",
            "| One to one | 100,000 | 50,000 |",
            "| To large groups | 2,000,000 | 1,500,000 |",
        ] {
            assert!(text.contains(row), "{row} is not in {text}");
        }
    }
}
