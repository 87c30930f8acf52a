//! Describes a run: its rounds, its disk, its servers and its faults.

use crate::markdown::{NOT_MEASURED, Table, integer, number, two_digits};
use crate::peers::ledger::Counts;
use crate::peers::outcome::Figure;
use crate::peers::results::{MEASURED_SECONDS_MIN, ROUNDS_MIN, Results};
use crate::peers::scenario::{LIGHT_RATE, Scenario};
use crate::peers::server::Server;
use crate::stats::Summary;

/// The difference in the memory of a connection that [`idle_cost`] should resolve, in bytes.
const RESOLUTION_BYTES: f64 = 64.0;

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
    format!("At {LIGHT_RATE} syncs a second, a sync of the disk took {time}.")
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
        let bytes = results.summary(Scenario::Burst1, Figure::DeliveryBytes, server);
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
